//! `strongroom audit`: reads, exports, verifies and prunes the audit log. The host selects entries and verifies its own
//! log. Exports are written and verified here, and are never sent to the host.

mod all_members;
mod export;
mod lines;
mod list;
mod verify;

use crate::Run;
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output, usage};
use clap::builder::PossibleValue;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use strongroom_keyfile::pem;
use strongroom_model::audit::{Event, format_audit_timestamp};
use strongroom_protocol::admin::requests::audit::{AuditSelection, FollowAuditLog, ListAuditEntries};

fn list_event_values() -> Vec<PossibleValue> {
    Event::ALL.iter().map(|event| PossibleValue::new(event.name()).help(event.description())).collect()
}

#[derive(clap::Args)]
pub(crate) struct FilterOptions {
    /// Only entries from this time on, in UTC: today, yesterday, 2026-11-28, 2026-11-28T02:00:00Z, or how long ago:
    /// 30min, 12h, 7d.
    #[arg(long)]
    since: Option<String>,
    /// Only this event. The names with CN_ are those of AWS CloudHSM.
    #[arg(long, value_parser = list_event_values())]
    event: Option<String>,
    /// Only entries about this user, under all former names: what the user did, and what was done to the user.
    #[arg(long, value_name = "NAME")]
    about: Option<String>,
    /// Only entries about the object with this CKA_UNIQUE_ID.
    #[arg(long)]
    object: Option<String>,
    /// Only the entries of the administrative request with this ID, which a command names if it loses its connection.
    #[arg(long, value_name = "ID")]
    request: Option<String>,
}

impl FilterOptions {
    fn to_selection(&self) -> Result<AuditSelection, Failure> {
        Ok(AuditSelection {
            since: self.since.as_deref().map(parse_time).transpose()?,
            event: self.event.clone(),
            about: self.about.clone(),
            object: self.object.clone(),
            request: self.request.clone(),
        })
    }
}

#[derive(clap::Subcommand)]
pub(crate) enum AuditCommand {
    /// Show the audit log, oldest entry first. With --json, print each entry as one line, as it is stored. Needs an
    /// officer or an auditor.
    List {
        #[command(flatten)]
        wanted: FilterOptions,
        /// Show only this many of the newest entries [default: all].
        #[arg(long)]
        last: Option<usize>,
        /// On a client, merge the logs of all members of the cluster by time. Each entry then names its member.
        #[arg(long)]
        all_members: bool,
    },
    /// Show new entries as they are recorded, until interrupted. With --json, the format is that of `list`. Needs an
    /// officer or an auditor.
    Follow {
        #[command(flatten)]
        wanted: FilterOptions,
    },
    /// Sign the audit log and export it in its stored format, for archiving. Needs an officer or an auditor.
    Export {
        /// The file to create [default: standard output].
        #[arg(long = "out", alias = "output", value_name = "FILE")]
        output: Option<PathBuf>,
        /// The number of the first entry to export. To continue an earlier export, add one to its last entry number.
        #[arg(long, default_value_t = 1)]
        from: u64,
        /// On a client, export the log of each member of the cluster to MEMBER.jsonl, in the directory that --out names.
        #[arg(long, requires = "output", conflicts_with = "from")]
        all_members: bool,
    },
    /// Verify the audit log: detects removed, altered, reordered and forged entries.
    Verify {
        /// An exported file [default: the token's own audit log].
        export: Option<PathBuf>,
        /// The public key that verifies the export, as printed by `audit key`. Needed if the token is not available.
        #[arg(long = "audit-key", alias = "key", value_name = "FILE", requires = "export")]
        key: Option<PathBuf>,
        /// An earlier export. Checks that the token's audit log is a continuation of it.
        #[arg(long, value_name = "FILE", conflicts_with = "export")]
        against: Option<PathBuf>,
        /// On a client, verify the log of each member of the cluster. --against then names a directory of exports.
        #[arg(long, conflicts_with = "export")]
        all_members: bool,
    },
    /// Remove old entries that have been exported, up to a checkpoint. Needs an officer.
    Prune {
        /// Remove what is older than this: 2026-01-01T00:00:00Z, or 90d for ninety days ago.
        #[arg(long)]
        before: String,
        /// An export file that contains the entries to be removed.
        #[arg(long, value_name = "FILE")]
        exported: PathBuf,
    },
    /// Print the public key that verifies the audit log, as PEM. Store it separately from the token.
    Key,
}

impl Run for AuditCommand {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self {
            AuditCommand::List { wanted, last, all_members: true } => {
                list::merge_members(context, &wanted.to_selection()?, *last)
            }
            AuditCommand::List { wanted, last, .. } => list::print_entries(
                context,
                ListAuditEntries { selection: wanted.to_selection()?, last: *last },
            ),
            AuditCommand::Follow { wanted } => {
                list::print_entries(context, FollowAuditLog { selection: wanted.to_selection()? })
            }
            AuditCommand::Export { output: Some(directory), all_members: true, .. } => {
                export::export_members(context, directory)
            }
            AuditCommand::Export { output, from, .. } => {
                export::export_log(context, *from, output.as_deref())
            }
            AuditCommand::Verify { export: Some(path), key, .. } => {
                verify::verify_file(context, path, key.as_deref())
            }
            AuditCommand::Verify { against, all_members: true, .. } => {
                verify::verify_members(context, against.as_deref())
            }
            AuditCommand::Verify { against, .. } => verify::verify_log(context, against.as_deref()),
            AuditCommand::Prune { before, exported } => {
                export::prune_log(context, parse_time(before)?, exported)
            }
            AuditCommand::Key => {
                Ok(Output::text(pem::encode_ed25519_public_key(&verify::describe_log(context)?.key)))
            }
        }
    }
}

/// Converts an absolute or relative time to the format of audit entries. Days begin at midnight UTC, because the
/// audit log uses UTC throughout.
fn parse_time(text: &str) -> Result<String, Failure> {
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    let (now, trimmed) = (SystemTime::now(), text.trim());
    let today =
        || humantime::parse_rfc3339(&format!("{}T00:00:00Z", format_audit_timestamp(now).get(..10)?)).ok();
    let ago = |text: &str| now.checked_sub(humantime::parse_duration(text).ok()?);
    // The time of day, or its seconds, may be left out.
    let absolute = || {
        let (local, offset) = split_utc_offset(trimmed)?;
        let forms =
            [local.to_owned(), format!("{}:00", local.trim_end_matches('Z')), format!("{local}T00:00:00")];
        let time = forms.iter().find_map(|form| humantime::parse_rfc3339_weak(form).ok())?;
        let shift = Duration::from_secs(offset.unsigned_abs());
        if offset < 0 { time.checked_add(shift) } else { time.checked_sub(shift) }
    };
    let moment = match trimmed.to_ascii_lowercase().as_str() {
        "now" => Some(now),
        "today" => today(),
        "yesterday" => today().and_then(|today| today.checked_sub(DAY)),
        _ => ago(trimmed.trim_end_matches(" ago")).or_else(absolute),
    };
    moment.map(format_audit_timestamp).ok_or_else(|| {
        usage!(
            "{text} is not a valid time; use today, yesterday, 2026-11-28, 2026-11-28T02:00:00Z, or 12h for \
             twelve hours ago."
        )
    })
}

/// Splits a time from its offset (`+02:00`, `+0200` or `+02`), which is returned in seconds east of UTC.
fn split_utc_offset(text: &str) -> Option<(&str, i64)> {
    let Some(at) = text.rfind(['+', '-']).filter(|at| *at > "YYYY-MM-DD".len()) else {
        return Some((text, 0));
    };
    let (local, zone) = text.split_at(at);
    let digits = zone[1..].replacen(':', "", 1);
    let number: i64 = format!("{digits:0<4}").parse().ok()?;
    let (hours, minutes) = (number / 100, number % 100);
    let sign = if zone.starts_with('-') { -1 } else { 1 };
    (matches!(digits.len(), 2 | 4) && hours < 24 && minutes < 60 && !local.contains(['+', 'Z']))
        .then(|| (local.trim_end(), sign * (hours * 60 + minutes) * 60))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utc_offset_is_applied() {
        for text in
            ["2026-11-28T09:00:00.0+09:00", "2026-11-27 18:30 -0530", "2026-11-28T01:00:00+01", "2026-11-28"]
        {
            assert!(parse_time(text).is_ok_and(|time| time.starts_with("2026-11-28T00:00:00")), "{text}");
        }
        assert!(parse_time("2026-11-28T09:00:00.0+9").is_err());
        assert!(parse_time("1970-01-01T00:00:00+01").is_ok() && parse_time("9999-12-31T23:59:59-01").is_ok());
    }
}
