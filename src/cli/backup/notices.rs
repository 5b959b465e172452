//! Formats the warnings that follow a restore: keys whose active version changed, dropped objects, locked users, and
//! keys that stay untrusted.

use super::restore::MAX_LISTED_OBJECTS;
use crate::output::Output;
use serde_json::json;
use strongroom_token::backup::{RestoreNotices, RestoredKeyNotice};

pub(crate) fn add_notice_fields(output: Output, notices: &RestoreNotices) -> Output {
    let RestoreNotices { keys, dropped, locked, untrusted } = notices;
    let output = output.with("keys", json!(keys)).with("dropped", json!(dropped));
    output.with("locked", json!(locked)).with("untrusted", json!(untrusted))
}

pub(crate) fn format_notice_lines(notices: &RestoreNotices) -> Vec<String> {
    let RestoreNotices { keys, dropped, locked, untrusted } = notices;
    // A key is unusable after the restore if it is suspended or has no active version. List all such keys, even if
    // there are more than `MAX_LISTED_OBJECTS`.
    let (unusable, working): (Vec<_>, Vec<_>) =
        keys.iter().partition(|key| key.active.is_none() || !key.suspended.is_empty());
    let mut lines: Vec<_> =
        unusable.iter().chain(working.iter().take(MAX_LISTED_OBJECTS)).map(|key| describe_key(key)).collect();
    if working.len() > MAX_LISTED_OBJECTS {
        let more = working.len() - MAX_LISTED_OBJECTS;
        lines.push(format!("{more} more keys have a different active version: --json lists them all."));
    }
    if !dropped.is_empty() {
        lines.push(format!(
            "These objects were removed because they are not in the backup: {}. Only a later backup can restore \
             them, or recover data encrypted with any of those keys.",
            format_id_list(dropped)
        ));
    }
    for name in locked {
        lines.push(format!("{name} stays locked. The password restored from the backup may have been stolen: replace it with \
         `strongroom user set-password {name}`, or keep it with `strongroom user unlock {name}`."));
    }
    if !untrusted.is_empty() {
        lines.push(format!(
            "These keys stay untrusted, because an officer has revoked their trust: {}.",
            format_id_list(untrusted)
        ));
    }
    lines
}

fn format_id_list(ids: &[String]) -> String {
    match ids.split_at_checked(MAX_LISTED_OBJECTS) {
        Some((named, rest @ [_, ..])) => {
            format!("{} and {} more (--json lists them all)", named.join(", "), rest.len())
        }
        _ => ids.join(", "),
    }
}

fn describe_key(RestoredKeyNotice { key, label, active, previous, suspended }: &RestoredKeyNotice) -> String {
    let name = label.as_ref().map_or_else(|| key.clone(), |label| format!("{label:?} ({key})"));
    let Some(active) = active else {
        return format!(
            "Key {name} has no active version: only retired versions are left. To create one, its owner runs \
             `strongroom key rotate KEY.vN` on the newest retired version."
        );
    };
    let previous = previous.as_ref().filter(|previous| *previous != active);
    let instead = previous.map_or_else(String::new, |previous| format!(", instead of {previous}"));
    let mut line = format!("Key {name}: version {active} is active{instead}.");
    if !suspended.is_empty() {
        line += &format!(
            " It was rotated with --retire-now after the backup and may be stolen, so this restore suspended {}. Its owner \
             replaces it with `strongroom key rotate {active} --retire-now`, and then runs `strongroom key resume` on the \
             new version.",
            suspended.join(", ")
        );
    }
    line
}
