//! `strongroom audit`: reads, exports, verifies and prunes the audit log. Reading needs an officer. Anyone who can open
//! the token's file can verify the log, and anyone can verify an export.

use crate::Run;
use crate::context::{self, Context, unusable};
use crate::draft::{Contents, create_new};
use crate::output::{Answer, Failure, Outcome, check_written, notice, print, tell};
use clap::builder::PossibleValue;
use serde::Serialize;
use serde_json::json;
use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use strongroom_base::error::Error;
use strongroom_base::text::escape_json;
use strongroom_keyfile::pem;
use strongroom_token::audit::chain::{Findings, check_export};
use strongroom_token::audit::{Entry, Event, Person, time};
use strongroom_token::{Access, Filter, Named, Token};

/// How often `follow` polls for new entries.
const LOOK: Duration = Duration::from_millis(250);

fn events() -> Vec<PossibleValue> {
    Event::ALL.iter().map(|event| PossibleValue::new(event.name()).help(event.meaning())).collect()
}

#[derive(clap::Args)]
pub struct Wanted {
    /// Only entries from this time on, in UTC: today, yesterday, 2026-11-28, 2026-11-28T02:00:00Z, or how long ago:
    /// 30min, 12h, 7d.
    #[arg(long)]
    since: Option<String>,
    /// Only this event. The names with CN_ are those of AWS CloudHSM.
    #[arg(long, value_parser = events())]
    event: Option<String>,
    /// Only entries about this user, under all former names: what the user did, and what was done to the user.
    #[arg(long, value_name = "NAME")]
    about: Option<String>,
    /// Only what was done to or with this object: its CKA_UNIQUE_ID.
    #[arg(long)]
    object: Option<String>,
}

#[derive(clap::Subcommand)]
pub enum Command {
    /// Show the audit log, the newest entry last; with --json a line each, as it is stored. Needs an officer.
    List {
        #[command(flatten)]
        wanted: Wanted,
        /// How many entries, counted from the newest [default: all].
        #[arg(long)]
        last: Option<usize>,
    },
    /// Show new entries as they are recorded, until you stop it; --json as for `list`. Needs an officer.
    Follow {
        #[command(flatten)]
        wanted: Wanted,
    },
    /// Sign the audit log and write it out as it is stored, for keeping elsewhere. Needs an officer.
    Export {
        /// A new file [default: standard output].
        #[arg(long = "out", alias = "output", value_name = "FILE")]
        output: Option<PathBuf>,
        /// The first entry: one more than the last of an earlier export.
        #[arg(long, default_value_t = 1)]
        from: u64,
    },
    /// Verify the audit log: detects removed, altered, reordered and forged entries.
    Verify {
        /// An exported file [default: the token's own audit log].
        export: Option<PathBuf>,
        /// The public key for it (`audit key`), if the token is not at hand.
        #[arg(long = "audit-key", alias = "key", value_name = "FILE", requires = "export")]
        key: Option<PathBuf>,
        /// An earlier export, which the token's audit log must continue.
        #[arg(long, value_name = "FILE", conflicts_with = "export")]
        against: Option<PathBuf>,
    },
    /// Remove old entries that have been exported, up to a checkpoint. Needs an officer.
    Prune {
        /// Remove what is older than this: 2026-01-01T00:00:00Z, or 90d for ninety days ago.
        #[arg(long)]
        before: String,
        /// The export that keeps the removed entries.
        #[arg(long, value_name = "FILE")]
        exported: PathBuf,
    },
    /// Print the public key that the audit log is signed with, as PEM: keep it apart from the token.
    Key,
}

/// The result of `audit verify`.
#[derive(Serialize)]
struct Verified {
    entries: u64,
    first: u64,
    last: u64,
    checkpoints: u64,
    /// The last entry that a signature covers; 0 if there is none.
    signed: u64,
    faults: Vec<String>,
}

impl From<Findings> for Verified {
    fn from(found: Findings) -> Verified {
        Verified {
            entries: found.entries,
            first: found.first,
            last: found.tip.sequence,
            checkpoints: found.checkpoints,
            signed: found.signed,
            faults: found.faults,
        }
    }
}

impl Run for Command {
    fn run(&self, context: &mut Context) -> Outcome {
        match self {
            Command::List { wanted, last } => list(context, wanted, *last),
            Command::Follow { wanted } => follow(context, wanted),
            Command::Export { output, from } => {
                let officer = context.officer(false)?;
                export(context.ready_token()?, officer.access(), *from, output.as_deref())
            }
            Command::Verify { export: Some(path), key, .. } => {
                let key = match key {
                    Some(path) => pem::read(path)?,
                    None => public_key(context.present_token()?)?,
                };
                shown_verified(check(path, key)?.into())
            }
            Command::Verify { against, .. } => {
                shown_verified(verify(context.present_token()?, against.as_deref())?)
            }
            Command::Prune { before, exported } => prune(context, before, exported),
            Command::Key => Ok(Answer::text(pem::write(&public_key(context.present_token()?)?))),
        }
    }
}

fn public_key(token: &Token) -> Result<[u8; 32], Failure> {
    let key = token.audit_key().map_err(|error| unusable(token, error))?;
    key.ok_or_else(|| {
        Failure::new("This host joined a cluster and has not read the token's key yet.")
            .next("start its agent; `strongroom cluster status` shows when it is in step.")
    })
}

/// Parses an absolute or relative time. Days begin at midnight UTC, because the audit log uses UTC throughout.
fn moment(text: &str) -> Result<SystemTime, Failure> {
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    let (now, trimmed) = (SystemTime::now(), text.trim());
    let today = || humantime::parse_rfc3339(&format!("{}T00:00:00Z", time(now).get(..10)?)).ok();
    let ago = |text: &str| now.checked_sub(humantime::parse_duration(text).ok()?);
    // The time of day, or its seconds, may be left out.
    let absolute = || {
        let without_zone = trimmed.trim_end_matches('Z');
        let forms = [trimmed.to_owned(), format!("{without_zone}:00"), format!("{trimmed}T00:00:00")];
        forms.iter().find_map(|form| humantime::parse_rfc3339_weak(form).ok())
    };
    let moment = match trimmed.to_ascii_lowercase().as_str() {
        "now" => Some(now),
        "today" => today(),
        "yesterday" => today().and_then(|today| today.checked_sub(DAY)),
        _ => ago(trimmed.trim_end_matches(" ago")).or_else(absolute),
    };
    moment.ok_or_else(|| {
        Failure::usage(format!(
            "{text} is not a valid time; use today, yesterday, 2026-11-28, 2026-11-28T02:00:00Z, or 12h for \
             twelve hours ago."
        ))
    })
}

fn prune(context: &mut Context, before: &str, exported: &Path) -> Outcome {
    let before = time(moment(before)?);
    let file = File::open(exported).map_err(|e| Failure::new(format!("{}: {e}.", exported.display())))?;
    let officer = context.officer(false)?;
    let pruned = context.ready_token()?.audit_prune(officer.access(), &before, BufReader::new(file));
    let pruned = pruned.map_err(|error| match error {
        Error::ActionProhibited => Failure::new("The audit log was not pruned.")
            .next("export the entries first with `strongroom audit export --out FILE`; they can then be removed."),
        other => other.into(),
    })?;
    let sentence =
        format!("{} entries were removed; the audit log begins with entry {}.", pruned.removed, pruned.first);
    Ok(Answer::done(sentence, json!({ "removed": pruned.removed, "first": pruned.first })))
}

/// Logs in an officer and builds the entry filter from the options.
fn filter(context: &mut Context, wanted: &Wanted) -> Result<(Filter, context::Person), Failure> {
    let since = wanted.since.as_deref().map(moment).transpose()?.map(time);
    let officer = context.officer(false)?;
    let token = context.ready_token()?;
    let people = |name: &String| token.audit_people(officer.access(), name).map_err(unreadable);
    let user = wanted.about.as_ref().map(people).transpose()?;
    Ok((Filter { since, event: wanted.event.clone(), user, object: wanted.object.clone() }, officer))
}

/// Returns the ID of a different user with the requested name, if this entry mentions one.
fn namesake(named: &Named, entry: &Entry) -> Option<String> {
    let same = |person: &&Person| person.name == named.name && !named.means(person);
    entry.people().find(same).map(|person| person.id.clone())
}

fn unreadable(error: Error) -> Failure {
    Failure::new(format!("The audit log cannot be read further ({error})."))
        .next("`strongroom audit verify` says what is wrong with it.")
}

fn list(context: &mut Context, wanted: &Wanted, last: Option<usize>) -> Outcome {
    let (filter, officer) = filter(context, wanted)?;
    let (json, token) = (context.options.json, context.ready_token()?);
    let (mut kept, mut namesakes) = (VecDeque::new(), BTreeSet::new());
    // Output is buffered. If the pipe is closed (`| head`), the next write fails and ends the listing.
    let mut out = BufWriter::new(std::io::stdout().lock());
    let mut whole = true;
    let read = token.audit_lines(officer.access(), 1, |entry, line| {
        namesakes.extend(filter.user.as_ref().and_then(|named| namesake(named, &entry)));
        if filter.wants(&entry) {
            let text = shown(&entry, line, json);
            match last {
                None => whole = check_written(writeln!(out, "{text}")),
                Some(last) => {
                    kept.push_back(text);
                    if kept.len() > last {
                        kept.pop_front();
                    }
                }
            }
        }
        whole
    });
    check_written(kept.iter().try_for_each(|text| writeln!(out, "{text}")).and_then(|()| out.flush()));
    drop(out);
    read.map_err(unreadable)?;
    if let Some(named) = &filter.user {
        for id in namesakes {
            notice(format!(
                "Another user was previously named {}: `strongroom audit list --about {id}` shows that user's \
                 entries.",
                named.name
            ));
        }
    }
    Ok(Answer::silence())
}

fn follow(context: &mut Context, wanted: &Wanted) -> Outcome {
    let (filter, officer) = filter(context, wanted)?;
    let (json, token) = (context.options.json, context.ready_token()?);
    let mut next = 1;
    // Entries from before the start are skipped, unless --since asks for them.
    let mut passed = wanted.since.is_some();
    loop {
        let mut whole = true;
        next = token
            .audit_lines(officer.access(), next, |entry, line| {
                if passed && filter.wants(&entry) {
                    whole = print(format!("{}\n", shown(&entry, line, json)).as_bytes());
                }
                whole
            })
            .map_err(unreadable)?;
        if !whole {
            return Ok(Answer::silence());
        }
        passed = true;
        std::thread::sleep(LOOK);
    }
}

fn export(token: &Token, access: Access<'_>, from: u64, output: Option<&Path>) -> Outcome {
    let name = |path: &Path| path.display().to_string();
    match token.audit_checkpoint(access) {
        Ok(()) => {}
        Err(Error::TokenWriteProtected) => {
            tell(format_args!(
                "strongroom: the token's file cannot be written: the end of this export is not signed\n"
            ));
        }
        Err(error) => {
            return Err(Failure::new(format!(
                "The audit log cannot be signed ({error}); nothing was exported."
            ))
            .next(error.remedy()));
        }
    }
    let (place, mut out): (String, Box<dyn Write>) = match output {
        Some(path) => {
            // Only officers may read the audit log.
            let file = create_new(path, Contents::Secret)?;
            (name(path), Box::new(BufWriter::new(file)))
        }
        None => ("standard output".into(), Box::new(BufWriter::new(std::io::stdout()))),
    };
    let mut failed = None;
    let read = token.audit_lines(access, from, |_, line| {
        let written = out.write_all(line).and_then(|()| out.write_all(b"\n"));
        failed = written.err();
        failed.is_none()
    });
    read.map_err(unreadable)?;
    match failed.map_or_else(|| out.flush(), Err) {
        Ok(()) => Ok(Answer::silence()),
        Err(error) => Err(Failure::new(format!("{place}: {error}; the export is not complete."))),
    }
}

/// Verifies an exported file with the token's public key.
fn check(path: &Path, key: [u8; 32]) -> Result<Findings, Failure> {
    let unread = |e: std::io::Error| Failure::new(format!("{}: {e}.", path.display()));
    let mut found = check_export(BufReader::new(File::open(path).map_err(unread)?), key).map_err(unread)?;
    if found.entries > 0 {
        // An export ends with a checkpoint. Anybody could have written entries that no signature covers.
        if found.signed + 1 < found.tip.sequence || found.checkpoints == 0 {
            found.faults.push(format!(
                "entries {} to {} are not signed: the end of the export is missing, or they were forged",
                found.first.max(found.signed + 1),
                found.tip.sequence
            ));
        }
        return Ok(found);
    }
    Err(Failure::new(format!("{} holds no entries.", path.display())))
}

fn verify(token: &Token, against: Option<&Path>) -> Result<Verified, Failure> {
    let remembered = against.map(|path| check(path, public_key(token)?)).transpose()?;
    let tip = remembered.as_ref().map(|found| found.tip);
    let verification = token.audit_verify(tip).map_err(|error| unusable(token, error))?;
    let mut verified = Verified::from(verification.found);
    if let Some(remembered) = remembered {
        let faults = remembered.faults.into_iter().map(|fault| format!("the earlier export: {fault}"));
        verified.faults.extend(faults);
        if verification.holds == Some(false) {
            verified.faults.push(format!(
                "the earlier export ends with an entry {} that this log does not have: the log was truncated, \
                 forked or restored from an older copy",
                remembered.tip.sequence
            ));
        }
    }
    Ok(verified)
}

fn shown_verified(verified: Verified) -> Outcome {
    let sentence = format!(
        "{} entries, {} to {}; {} checkpoints, signed up to {}; {} faults",
        verified.entries,
        verified.first,
        verified.last,
        verified.checkpoints,
        verified.signed,
        verified.faults.len()
    );
    if verified.faults.is_empty() {
        return Ok(Answer::done(sentence, verified));
    }
    let failure = Failure::new(format!("The audit log failed verification: {sentence}."))
        .next("compare it with an earlier export or the system's log.");
    Err(verified.faults.iter().fold(failure, |failure, fault| failure.because(format!("FAULT  {fault}"))))
}

fn shown(entry: &Entry, line: &[u8], json: bool) -> String {
    if json {
        // Entries of earlier releases are stored unescaped.
        return escape_json(&String::from_utf8_lossy(line)).into_owned();
    }
    // The user name of a failed login and the program name are untrusted. Escape them so that they cannot inject
    // fields.
    let word = |text: &str| visible(text).replace(' ', "\\u{20}").replace('=', "\\u{3d}");
    let who = |person: &Option<Person>| person.as_ref().map_or("-".to_owned(), |person| word(&person.name));
    let process = &entry.process;
    let (program, place) = match &process.client {
        Some(client) => (client, process.program.clone()),
        None => (&process.program, process.pid.to_string()),
    };
    let mut text = format!(
        "{:>6}  {}  {:<17} {:<12} {}[{}]",
        entry.sequence,
        entry.time,
        visible(&entry.event),
        who(&entry.actor),
        visible(program).replace('=', "\\u{3d}"),
        visible(&place)
    );
    if entry.user.is_some() {
        text += &format!("  user={}", who(&entry.user));
    }
    for object in &entry.objects {
        text += &format!("  object={}", visible(object));
    }
    for (name, value) in entry.details.iter().filter(|(name, _)| !matches!(&***name, "signature" | "key")) {
        text += &format!("  {}={}", visible(name), visible(value));
    }
    text
}

/// Escapes untrusted text, so that it cannot move the terminal's cursor or change the text direction.
fn visible(text: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || (c.is_ascii() && !c.is_ascii_control()) || c == '…';
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if plain(c) { shown.push(c) } else { shown.extend(c.escape_unicode()) }
    }
    shown
}
