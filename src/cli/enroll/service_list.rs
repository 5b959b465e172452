//! Rewrites where a configured slot's hosts are: its `service` and `service_slot`. The rest of the configuration file
//! keeps its text, comments and encoding.

use std::io;
use std::path::Path;
use strongroom_base::notices::queue_notice;
use strongroom_base::text;
use strongroom_files::configuration::{encode_replacement, format_service, set_service};
use strongroom_files::output::{create_temporary_file, replace_content};
use strongroom_model::config::{Config, RemoteSlot};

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
    let edited =
        text::text(&before).ok().and_then(|text| set_service(&text, wanted)).ok_or_else(unsupported)?;
    let after = encode_replacement(&before, &edited);
    let trial = create_temporary_file(file, &after)?;
    let has_slot = |config: Config| config.remote.contains(wanted);
    if !Config::read(trial.path()).is_ok_and(has_slot) {
        return Err(unsupported());
    }
    drop(trial);
    replace_content(file, &after)
}
