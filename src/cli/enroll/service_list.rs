//! Rewrites where a configured slot's hosts are: its `service` and `service_slot`. The rest of the configuration file
//! keeps its text, comments and encoding.

use serde::Deserialize;
use std::io;
use std::ops::Range;
use std::path::Path;
use strongroom_base::notices::queue_notice;
use strongroom_base::text;
use strongroom_files::configuration::{encode_like_file, format_service};
use strongroom_files::output::{create_temporary_file, replace_content};
use strongroom_model::config::{Config, RemoteSlot};
use toml::{Spanned, Value};

#[derive(Deserialize)]
struct ConfigFile {
    slot: Vec<SlotTable>,
}

#[derive(Deserialize)]
struct SlotTable {
    id: Option<u64>,
    service: Option<Spanned<Value>>,
    service_slot: Option<Spanned<u64>>,
}

/// Makes the configuration file say `wanted` instead of `configured`. If that fails, warns and returns `false`: the
/// caller has already replaced the identity file, and another tool may manage the configuration.
pub(super) fn rewrite(file: &Path, configured: &RemoteSlot, wanted: &RemoteSlot) -> bool {
    let Err(error) = (if configured == wanted { Ok(()) } else { write(file, wanted) }) else { return true };
    let mut settings = format!("service = {}", format_service(&wanted.service));
    if wanted.service_slot != configured.service_slot {
        settings += &format!(" and service_slot = {}", wanted.service_slot);
    }
    queue_notice(format!(
        "Warning: {} cannot be changed: {error}. Set {settings} in slot {}.",
        file.display(),
        wanted.id
    ));
    false
}

fn write(file: &Path, wanted: &RemoteSlot) -> io::Result<()> {
    let unsupported = || io::Error::other("its layout is not supported");
    let before = text::read_small(file)?;
    let edited = text::text(&before).ok().and_then(|text| edit(text, wanted)).ok_or_else(unsupported)?;
    let marks: [&[u8]; 3] = [b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff"];
    let mark = marks.into_iter().find(|mark| before.starts_with(mark)).unwrap_or_default();
    let after = [mark, &encode_like_file(&before, &edited.replace("\r\n", "\n"))].concat();
    let trial = create_temporary_file(file, &after)?;
    let has_slot = |config: Config| config.remote.contains(wanted);
    if !Config::read(trial.path()).is_ok_and(has_slot) {
        return Err(unsupported());
    }
    drop(trial);
    replace_content(file, &after)
}

fn edit(mut text: String, wanted: &RemoteSlot) -> Option<String> {
    let tables = toml::from_str::<ConfigFile>(&text).ok()?.slot;
    let (_, table) =
        (0..).zip(tables).find(|(position, table)| table.id.unwrap_or(*position) == wanted.id)?;
    let service = table.service?.span();
    let end_of_line =
        text[service.end..].find(['\r', '\n']).map_or(text.len(), |length| service.end + length);
    let mut edits: Vec<(Range<usize>, String)> = vec![(service, format_service(&wanted.service))];
    match (table.service_slot, wanted.service_slot) {
        (Some(old), new) => edits.push((old.span(), new.to_string())),
        (None, 0) => {}
        (None, new) => edits.push((end_of_line..end_of_line, format!("\nservice_slot = {new}"))),
    }
    edits.sort_by_key(|(span, _)| span.start);
    edits.into_iter().rev().for_each(|(span, value)| text.replace_range(span, &value));
    Some(text)
}
