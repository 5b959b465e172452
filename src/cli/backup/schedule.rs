//! `strongroom backup schedule` and `backup prune`: periodic backups through systemd or cron, and their retention.

use super::local::{backup_directory, format_pruned_message};
use super::secrets::parse_recovery_keys;
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure};
use crate::unit_command::UnitCommand;
use serde_json::json;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use strongroom_base::directory::HeldPath;
use strongroom_base::error::{Code, Error};
use strongroom_base::notices::{note_change, queue_notice};
use strongroom_daemon::systemd::{
    HARDENING_LINES, format_exec_start, format_seal_credential_lines, format_token_directories,
    format_user_line,
};
use strongroom_token::Token;
use strongroom_token::backup::{BackupSchedule, DEFAULT_KEEP_DAYS, KEEP_DAYS_RANGE};

const HOUR: Duration = Duration::from_secs(3600);
const DEFAULT_INTERVAL_HOURS: u32 = 24;
const MAX_INTERVAL_HOURS: u32 = 31 * 24;
const UNIT_NAME: &str = "strongroom-backup";

#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct ScheduleArgs {
    #[command(subcommand)]
    command: Option<ScheduleCommand>,
    #[arg(long, value_parser = hours, help = format!(
        "The interval between backups: 1h to 31days, in whole hours [default: as scheduled, or {DEFAULT_INTERVAL_HOURS}h]"
    ))]
    every: Option<u32>,
    #[arg(long, value_parser = build_keep_days_parser(), help = format!(
        "How long backups are kept: {} to {} days [default: as scheduled, or {DEFAULT_KEEP_DAYS}]",
        KEEP_DAYS_RANGE.start(),
        KEEP_DAYS_RANGE.end()
    ))]
    keep_days: Option<u32>,
    /// The destination directory [default: as scheduled, or `backups` beside the token's file].
    #[arg(long)]
    folder: Option<PathBuf>,
    /// A recovery public key to encrypt the backups for. May be repeated. These replace the scheduled ones.
    #[arg(long, value_name = "PUBLIC KEY", required = true)]
    recipient: Vec<String>,
    /// Write the systemd units to this directory [default: print them].
    #[arg(long, value_name = "FOLDER")]
    systemd: Option<PathBuf>,
}

#[derive(clap::Subcommand)]
enum ScheduleCommand {
    /// Show the schedule. Needs no login.
    Show,
    /// Remove the backup schedule.
    Off,
}

#[derive(clap::Args)]
pub(crate) struct Prune {
    #[arg(long, value_parser = build_keep_days_parser(), help = format!(
        "Remove backups that are older than this, in days [default: {DEFAULT_KEEP_DAYS}, or the schedule's if that is more]"
    ))]
    keep_days: Option<u32>,
    /// The folder [default: the schedule's, or `backups` beside the token's file].
    #[arg(long)]
    folder: Option<PathBuf>,
}

fn build_keep_days_parser() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(i64::from(*KEEP_DAYS_RANGE.start())..=i64::from(*KEEP_DAYS_RANGE.end()))
}

fn hours(text: &str) -> Result<u32, String> {
    let wrong = || "the interval must be 1h to 31days, in whole hours".to_owned();
    let every = humantime::parse_duration(text).map_err(|_| wrong())?;
    let hours = u32::try_from(every.as_secs() / HOUR.as_secs()).map_err(|_| wrong())?;
    let whole = every == HOUR * hours;
    if whole && (1..=MAX_INTERVAL_HOURS).contains(&hours) { Ok(hours) } else { Err(wrong()) }
}

impl Run for ScheduleArgs {
    fn run(&self, context: &mut Context) -> CommandResult {
        match self.command {
            Some(ScheduleCommand::Show) => show_schedule(context),
            Some(ScheduleCommand::Off) => {
                let officer = context.log_in_officer(false)?;
                let token = context.require_ready_token()?;
                let present = token.backup_schedule();
                token.set_backup_schedule(officer.access(), None)?;
                present.iter().flatten().for_each(|before| note_changes(before, None));
                if matches!(present, Ok(None)) {
                    return Ok(Output::message("No backups were scheduled.", json!({ "scheduled": false })));
                }
                Ok(Output::message(
                    format!(
                        "The backup schedule was removed. Stop the timer: `systemctl disable --now {UNIT_NAME}.timer`."
                    ),
                    json!({ "scheduled": false }),
                ))
            }
            None => self.set_schedule(context),
        }
    }
}

fn show_schedule(context: &mut Context) -> CommandResult {
    match context.require_ready_token()?.backup_schedule()? {
        Some(schedule) => Ok(Output::record(schedule)),
        None => Ok(Output::message("No backups are scheduled.", json!({ "scheduled": false }))),
    }
}

impl ScheduleArgs {
    fn set_schedule(&self, context: &mut Context) -> CommandResult {
        let recipients = parse_recovery_keys(&self.recipient)?.iter().map(ToString::to_string).collect();
        let officer = context.log_in_officer(false)?;
        let token = context.require_ready_token()?;
        // An omitted option keeps its value, because a shorter retention deletes backups. A schedule that cannot be
        // decoded must still be replaceable.
        let present = token.backup_schedule().inspect_err(Error::log).ok().flatten();
        let every_hours =
            self.every.or(present.as_ref().map(|old| old.every_hours)).unwrap_or(DEFAULT_INTERVAL_HOURS);
        let keep_days =
            self.keep_days.or(present.as_ref().map(|old| old.keep_days)).unwrap_or(DEFAULT_KEEP_DAYS);
        let folder = backup_directory(token, self.folder.as_deref());
        // Store an absolute path, because the scheduled job runs in a different working directory.
        let absolute = std::path::absolute(&folder);
        let folder = absolute.map_err(|e| failure!("{}: {e}.", folder.display()))?;
        let schedule = BackupSchedule { every_hours, keep_days, folder, recipients };
        let folders = format_token_directories(context.config()?, "")?;
        let command = UnitCommand::without_login(context, &["backup", "create", "--scheduled"])?;
        let account = format_user_line(token.path())? + &format_seal_credential_lines(&[context.slot()?]);
        token.set_backup_schedule(officer.access(), Some(&schedule))?;
        present.iter().for_each(|before| note_changes(before, Some(&schedule)));
        warn_of_expiring_backups(token, &schedule);
        let start = format_exec_start(command.words());
        let name =
            self.systemd.as_deref().map_or(UNIT_NAME.to_owned(), |folder| choose_unit_name(folder, &start));
        let units = render_units(&name, every_hours, &start, &account, &folders);
        let mut message = format!(
            "Scheduled a backup every {every_hours} hours into {}, kept for {keep_days} days. The schedule is \
             stored in the token, but backups run only if you install a timer.\n",
            schedule.folder.display()
        );
        match &self.systemd {
            Some(folder) => write_units(folder, &name, &units, &mut message)?,
            None => units.iter().for_each(|(name, text)| {
                let _ = write!(message, "\n# {name}\n{text}");
            }),
        }
        if let Some(line) = format_crontab_line(every_hours, command.words()) {
            let _ = write!(message, "\n# or in a crontab\n{line}\n");
        }
        Ok(Output::message(message, schedule))
    }
}

fn note_changes(before: &BackupSchedule, after: Option<&BackupSchedule>) {
    let describe = |schedule: &BackupSchedule| {
        [
            format!("{}h", schedule.every_hours),
            format!("{} days", schedule.keep_days),
            schedule.folder.display().to_string(),
            schedule.recipients.join(", "),
        ]
    };
    let values = describe(before).into_iter().zip(after.map(describe).unwrap_or_default());
    for (setting, (before, after)) in
        ["the interval", "the retention", "the directory", "the recipients"].into_iter().zip(values)
    {
        note_change(setting, before, after);
    }
}

fn warn_of_expiring_backups(token: &Token, schedule: &BackupSchedule) {
    let interval = Some(HOUR * schedule.every_hours);
    let expired =
        token.list_expired_backups(&schedule.folder, schedule.keep_days, interval, SystemTime::now());
    // The scheduled backup reports a directory that it cannot read.
    let count = expired.unwrap_or_default().len();
    if count > 0 {
        queue_notice(format!(
            "Warning: the next scheduled backup will remove at least {count} of the backups in {}, because they are \
             older than --keep-days {}.",
            schedule.folder.display(),
            schedule.keep_days
        ));
    }
}

/// Chooses a name for the systemd backup units that does not overwrite the units of another token or configuration in
/// `folder`.
fn choose_unit_name(folder: &Path, command: &str) -> String {
    // When comparing `ExecStart` commands, ignore the executable's path and `--durability`, because neither identifies
    // the token.
    let words = |command: &str| {
        let (_, words) = command.split_once(' ')?;
        Some(words.replace("--durability local ", "").replace("--durability quorum ", ""))
    };
    let is_free = |name: &String| {
        let Ok(text) = fs::read_to_string(folder.join(format!("{name}.service"))) else { return true };
        text.lines().find_map(|line| line.strip_prefix("ExecStart=")).and_then(words) == words(command)
    };
    let others = (2..).map(|number| format!("{UNIT_NAME}-{number}"));
    std::iter::once(UNIT_NAME.to_owned()).chain(others).find(is_free).unwrap_or_default()
}

fn render_units(
    name: &str,
    every_hours: u32,
    command: &str,
    user: &str,
    folders: &str,
) -> [(String, String); 2] {
    let service = format!(
        "[Unit]\nDescription=Backup of a Strongroom token\nRequiresMountsFor={folders}\n\n\
         [Service]\nType=oneshot\n{user}UMask=0077\nNice=10\nIOSchedulingClass=idle\nExecStart={command}\n\
         RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6\n{HARDENING_LINES}"
    );
    // Prefer `OnCalendar`, which also counts the time that the machine is suspended. Fall back to `OnUnitActiveSec`,
    // which ignores that time, for intervals that `OnCalendar` cannot express.
    let when = match every_hours {
        ..24 => format!("OnCalendar=*-*-* 00/{every_hours}:00:00"),
        24..=720 if every_hours.is_multiple_of(24) => {
            format!("OnCalendar=*-*-01/{} 02:00:00", every_hours / 24)
        }
        _ => format!("OnUnitActiveSec={every_hours}h"),
    };
    let timer = format!(
        "[Unit]\nDescription=Backups of a Strongroom token\n\n[Timer]\nOnBootSec=10min\n{when}\n\
         RandomizedDelaySec=5min\n\n[Install]\nWantedBy=timers.target\n"
    );
    [(format!("{name}.service"), service), (format!("{name}.timer"), timer)]
}

/// Returns a crontab line that runs `command` at this interval, or `None` if cron cannot express the interval.
fn format_crontab_line(every_hours: u32, command: &[String]) -> Option<String> {
    let command = shlex::try_join(command.iter().map(String::as_str)).ok()?.replace('%', "\\%");
    match every_hours {
        1 => Some(format!("0 * * * * {command}")),
        24 => Some(format!("0 2 * * * {command}")),
        hours if hours < 24 && 24 % hours == 0 => Some(format!("0 */{hours} * * * {command}")),
        _ => None,
    }
}

fn write_units(
    folder: &Path,
    unit: &str,
    units: &[(String, String)],
    message: &mut String,
) -> Result<(), Failure> {
    for (name, text) in units {
        let path = folder.join(name);
        let file = HeldPath::of_target(&path)
            .and_then(|held| held.open(fs::File::options().write(true).create(true).truncate(true)));
        file.and_then(|mut file| std::io::Write::write_all(&mut file, text.as_bytes())).map_err(|e| {
            failure!(
                "{}: {e}; the schedule was saved, but its systemd timer was not written.",
                path.display()
            )
            .hint("specify a writable directory, or use the crontab line.")
        })?;
        let _ = writeln!(message, "Wrote {}.", path.display());
    }
    let _ = writeln!(message, "Next: `systemctl daemon-reload && systemctl enable --now {unit}.timer`.");
    Ok(())
}

impl Run for Prune {
    fn run(&self, context: &mut Context) -> CommandResult {
        let officer = context.log_in_officer(false)?;
        let token = context.require_ready_token()?;
        let folder = backup_directory(token, self.folder.as_deref());
        if self.folder.is_some() && matches!(folder.try_exists(), Ok(false)) {
            return Err(failure!("There is no directory {}; nothing was removed.", folder.display())
                .hint("correct --folder, or omit it."));
        }
        let keep_days = match self.keep_days {
            Some(days) => days,
            None => token.backup_schedule()?.map_or(0, |schedule| schedule.keep_days).max(DEFAULT_KEEP_DAYS),
        };
        let pruned = token.prune_backups(officer.access(), &folder, keep_days, SystemTime::now());
        let pruned = pruned.map_err(|error| {
            error.explain(|code| match code {
                Code::UserNotLoggedIn => Failure::from(code),
                _ => failure!("{}: not all old backups were removed.", folder.display()).hint(code.remedy()),
            })
        })?;
        let names: Vec<_> = pruned.iter().map(|path| path.display().to_string()).collect();
        let message = match pruned.is_empty() {
            true => format!(
                "Nothing was removed: {} has no backup of this token that is older than {} days, apart from the \
                 last good backup, which is always kept.",
                folder.display(),
                keep_days
            ),
            false => format_pruned_message(&pruned),
        };
        Ok(Output::message(message, json!({ "removed": names })))
    }
}
