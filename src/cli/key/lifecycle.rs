//! Key lifecycle commands: versions, validity dates, suspension and deletion.

use super::attributes;
use super::refusal::explain_key_change_error;
use super::rotate::Rotate;
use super::versions::{OtherHalves, SelectedVersions, VersionScope};
use crate::confirmation::Confirmation;
use crate::output::{CommandResult, Failure, Output, failure};
use crate::prompt;
use cryptoki_sys::*;
use serde::Serialize;
use serde_json::json;
use strongroom_base::error::{Code, Error, printable};
use strongroom_base::hint::{Hint, hint};
use strongroom_base::notices::note_change;
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_model::Id;
use strongroom_model::key_change::KeyChange;
use strongroom_model::object::attribute::{
    AttributeType, CKA_STRONGROOM_MADE_AT, CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SERIES,
    CKA_STRONGROOM_SUSPENDED, CKA_STRONGROOM_VERSION,
};
use strongroom_model::object::family::{KeyFamily, KeyVersion};
use strongroom_model::object::{Value, validity};
use strongroom_model::token::Handle;
use strongroom_operations::key::find::{find_key_to_give_up, find_private_or_secret};
use strongroom_operations::key::names::argument;
use strongroom_operations::key::state::{
    KeyState, STATE_ATTRIBUTES, compute_key_state, date_days_from_now, format_date, read_text_attribute,
    warn_of_limit_in_state, warn_of_remaining_limit,
};

#[derive(clap::Subcommand)]
pub(crate) enum LifecycleCommand {
    /// Create a new version of a key of yours.
    ///
    /// The new version, LABEL.next, is shared with the same users. It is pending: programs still use the old version.
    /// The command fails for a secret key that already has a pending version.
    ///
    /// The new version becomes active, and gets the key's label and CKA_ID, when you import a certificate for it or use
    /// --finish. The old version is then renamed LABEL.v1. It remains fully usable until the end of the next day; after
    /// that it can only verify, decrypt, unwrap and derive. If a key pair has no certificate in the token and you are
    /// at a terminal, the command asks whether its public key is known elsewhere. If not, all earlier versions stop
    /// signing at once.
    Rotate(Rotate),
    /// List the versions of a key.
    Versions {
        /// The key's label or its id.
        key: String,
    },
    /// Suspend all versions of a key of yours: nobody can use it, not even you.
    Suspend {
        /// The key's label or its id.
        key: String,
        #[command(flatten)]
        only: VersionScope,
    },
    /// End the suspension of a key of yours.
    Resume {
        /// The key's label or its id.
        key: String,
        #[command(flatten)]
        only: VersionScope,
    },
    /// Set the first and the last day (UTC) on which a key of yours may be used, with all its versions.
    ///
    /// Before the first day, the key cannot be used at all. After the last day, it can still verify, decrypt and
    /// unwrap.
    SetValidity {
        /// The key's label or its id.
        key: String,
        /// The first day, as YYYY-MM-DD, or none.
        #[arg(long, value_name = "DATE", value_parser = date)]
        from: Option<Date>,
        /// The last day, as YYYY-MM-DD, or none.
        #[arg(long, value_name = "DATE", value_parser = date, required_unless_present = "from")]
        until: Option<Date>,
        /// Also set the dates on the matching public keys that you own.
        #[arg(long)]
        with_public: bool,
        #[command(flatten)]
        only: VersionScope,
    },
    /// Permanently delete a key of yours, with all its versions, from the token file and from every process.
    ///
    /// An officer, named with --user, may delete any key that is a public object.
    Delete {
        /// The key's label or its id.
        key: String,
        /// Also delete the matching public keys that you own. Otherwise they still verify, and encrypt what nobody can decrypt.
        #[arg(long)]
        with_public: bool,
        /// The class of the key [default: private or secret]. Use public for a public key without a private key.
        #[arg(long, value_parser = attributes::class, conflicts_with = "with_public")]
        class: Option<u64>,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        only: VersionScope,
    },
}

/// A key's start or end date, or none.
#[derive(Clone, Copy)]
pub(crate) struct Date(Option<[u8; 8]>);

fn date(text: &str) -> Result<Date, String> {
    if text == "none" {
        return Ok(Date(None));
    }
    let digits: Vec<u8> = text.bytes().filter(|byte| *byte != b'-').collect();
    let date = digits.try_into().ok().filter(|date| validity::day(date).is_some());
    date.map(|date| Date(Some(date))).ok_or_else(|| "expected a date as YYYY-MM-DD, or none".to_owned())
}

impl LifecycleCommand {
    /// With `is_requesting`, nothing will be changed, so nothing needs confirmation.
    pub(crate) fn run(&self, session: &Session, is_requesting: bool) -> CommandResult {
        match self {
            LifecycleCommand::Rotate(rotate) => rotate.run(session),
            LifecycleCommand::Versions { key } => list_versions(session, key),
            LifecycleCommand::Suspend { key, only } => set_suspended(session, key, true, *only),
            LifecycleCommand::Resume { key, only } => set_suspended(session, key, false, *only),
            LifecycleCommand::SetValidity { key, from, until, with_public, only } => {
                let dates = [(CKA_START_DATE, from), (CKA_END_DATE, until)];
                let dates = dates.into_iter().filter_map(|(kind, date)| Some((kind, (*date)?)));
                set_validity(session, key, &dates.collect::<Vec<_>>(), *with_public, *only)
            }
            LifecycleCommand::Delete { key, class, with_public, yes, only } => {
                let found = match class {
                    Some(class) => find_key_to_give_up(session, key, &[*class])?,
                    None => find_key_to_give_up(session, key, &[CKO_PRIVATE_KEY, CKO_SECRET_KEY])?,
                };
                delete_key(
                    session,
                    key,
                    &only.select(session, key, found)?,
                    *with_public,
                    *yes || is_requesting,
                )
            }
        }
    }
}

#[derive(Serialize)]
struct VersionRow {
    version: u64,
    label: String,
    state: KeyState,
    /// The creation time, in RFC 3339 format and UTC.
    made_at: String,
    id: String,
    #[serde(skip)]
    handle: Handle,
    #[serde(skip)]
    is_retired: bool,
}

impl VersionRow {
    /// Returns this key version's label, or its unique ID if the label is empty.
    fn name(&self) -> &str {
        if self.label.is_empty() { &self.id } else { &self.label }
    }
}

fn list_versions(session: &Session, key: &str) -> CommandResult {
    let rows = build_version_rows(session, find_private_or_secret(session, key)?)?;
    Ok(Output::rows("versions", rows))
}

/// Returns all versions of a key, oldest first.
fn build_version_rows(session: &Session, key: Handle) -> Result<Vec<VersionRow>, Failure> {
    let (mut rows, mut family) = (Vec::new(), KeyFamily::default());
    for version in session.versions(key)? {
        let kinds = [
            CKA_STRONGROOM_VERSION,
            CKA_STRONGROOM_RETIRED,
            CKA_LABEL,
            CKA_STRONGROOM_MADE_AT,
            CKA_UNIQUE_ID,
        ];
        let values = session.attributes(version, [&kinds[..], &STATE_ATTRIBUTES].concat())?;
        let value = |at: usize| values.get(at).cloned().unwrap_or(Err(Error::GeneralError));
        let text = |at| {
            value(at).map(|value| String::from_utf8_lossy(value.bytes().unwrap_or_default()).into_owned())
        };
        let is_retired = value(1)? == Value::Bool(true);
        let number = if let Value::Ulong(number) = value(0)? { number } else { 0 };
        let id = Id::parse(text(4)?.as_bytes()).unwrap_or_default().0;
        let this = KeyVersion { id, number: Some(number), is_marked_retired: is_retired };
        // Versions are listed oldest first.
        family.active = family.active.or(KeyFamily::of([this]).active);
        rows.push(VersionRow {
            handle: version,
            is_retired,
            version: number,
            label: text(2)?,
            state: match compute_key_state(
                values.get(kinds.len()..).unwrap_or_default(),
                date_days_from_now(0),
            ) {
                KeyState::InUse if family.is_pending(this) => KeyState::Pending,
                other => other,
            },
            made_at: text(3)?,
            id: text(4)?,
        });
    }
    Ok(rows)
}

fn set_suspended(session: &Session, key: &str, suspended: bool, only: VersionScope) -> CommandResult {
    let found = find_private_or_secret(session, key)?;
    let selected = only.select(session, key, found)?;
    let change = KeyChange::Modify(vec![(CKA_STRONGROOM_SUSPENDED, Value::Bool(suspended))]);
    let changed = if suspended { selected.revoke(session, change) } else { selected.change(session, change) };
    let explain = |error| explain_key_change_error(session, found, error, key);
    let data = json!({ "key": key, "suspended": suspended });
    if !suspended {
        changed.map_err(explain)?;
        let is_limited = warn_of_remaining_limit(session, found, key);
        let result = if is_limited { "is no longer suspended" } else { "can be used again" };
        return Ok(selected.add_versions_to_output(Output::message(format!("{key} {result}."), data)));
    }
    let confirmation = Confirmation::wait(&changed, || session.unconfirmed_members()).map_err(explain)?;
    OtherHalves::find(session, &selected.keys, &selected.class, |_| true)
        .report(" A public key still verifies and encrypts.");
    let sentence = hint!(
        "{key} is suspended: it cannot be used until you run `strongroom key resume {quoted_key}`.",
        key,
        quoted_key = argument(key)
    );
    let output = selected.add_versions_to_output(confirmation.message(sentence, data));
    confirmation.finish(output)
}

/// Returns the user's public keys that belong to these keys.
fn public_keys_of(session: &Session, keys: &[Handle]) -> Result<Vec<Handle>, Failure> {
    let mut public_keys = Vec::new();
    for key in keys {
        public_keys.extend(session.public_keys_of(*key)?);
    }
    crate::ignored::warn_unless_used(
        !public_keys.is_empty(),
        "--with-public",
        "you own no matching public key",
    );
    Ok(public_keys)
}

/// Formats the start and end date among the values of [`STATE_ATTRIBUTES`]. A date that is not set gives an empty text.
fn format_validity(state: &[Result<Value, Error>]) -> [String; 2] {
    [CKA_START_DATE, CKA_END_DATE].map(|wanted| {
        match STATE_ATTRIBUTES.iter().zip(state).find(|(kind, _)| **kind == wanted) {
            Some((_, Ok(Value::Date(Some(date))))) => format_date(date),
            _ => String::new(),
        }
    })
}

fn set_validity(
    session: &Session,
    key: &str,
    dates: &[(AttributeType, Date)],
    with_public: bool,
    only: VersionScope,
) -> CommandResult {
    let found = find_private_or_secret(session, key)?;
    let selected = only.select(session, key, found)?;
    let public_keys = if with_public { public_keys_of(session, &selected.keys)? } else { Vec::new() };
    let [former_from, former_until] = format_validity(&session.attributes(found, STATE_ATTRIBUTES)?);
    let changes: Vec<_> = dates.iter().map(|(kind, date)| (*kind, Value::Date(date.0))).collect();
    selected.change(session, KeyChange::Modify(changes.clone())).map_err(|error| {
        error.explain(|code| {
            match code {
        Code::TemplateInconsistent => {
            Failure::new("Nothing was changed: the start date is after the end date.")
                .hint("specify both --from and --until.")
        }
        Code::AttributeReadOnly => failure!("Nothing was changed: {key} is a transport key, or a newer version has replaced it.")
            .because(
                "The end date of a transport key can only be moved earlier. So can that of a replaced version, unless the key has \
                 approvers.",
            ),
        _ => explain_key_change_error(session, found, Error::new(code), key),
    }
        })
    })?;
    for public_key in public_keys {
        session.modify(public_key, changes.clone()).map_err(|error| {
            error.explain(|code| match code {
                Code::Pending => code.into(),
                _ => failure!(
                    "The dates of {key} were changed, but not those of a public key. ({})",
                    code.name()
                )
                .hint("correct the cause, and repeat the command."),
            })
        })?;
    }
    if !with_public {
        OtherHalves::find(session, &selected.keys, &selected.class, |_| true)
            .report(" --with-public includes public keys.");
    }
    let state = session.attributes(found, STATE_ATTRIBUTES)?;
    let [from, until] = format_validity(&state);
    note_change("the start date", &former_from, &from);
    note_change("the end date", &former_until, &until);
    warn_of_limit_in_state(&state, key);
    let sentence = match (&*from, &*until) {
        ("", "") => format!("{key} has no start or end date."),
        (from, "") => format!("{key} may be used from {from} on."),
        ("", until) => format!("{key} may be used until {until}."),
        (from, until) => format!("{key} may be used from {from} until {until}."),
    };
    let data = json!({ "key": key, "from": from, "until": until });
    let output = selected.add_versions_to_output(Output::message(sentence, data));
    if selected.keys.len() > 1 && dates.iter().any(|(kind, _)| *kind == CKA_END_DATE) {
        return Ok(output.append_line("A replaced version keeps its end date if that is earlier."));
    }
    Ok(output)
}

/// Asks for confirmation at the terminal. Scripts pass --yes instead.
fn confirm_deletion(what: &str, warnings: &[String]) -> Result<(), Failure> {
    if !prompt::is_interactive() {
        return Err(Failure::new("Nothing was deleted: there is no terminal to ask for confirmation.")
            .hint("pass --yes to confirm."));
    }
    let warnings: String = warnings.iter().map(|warning| format!("{warning}\n")).collect();
    let question = format!(
        "{warnings}Delete {what} permanently? Data that it encrypted can no longer be decrypted. Type yes: "
    );
    match &*prompt::prompt_line(question) {
        "yes" => Ok(()),
        _ => Err(Failure::new("Nothing was deleted.")),
    }
}

/// Returns a warning for each of these keys that an officer trusts.
fn describe_lasting_trust(session: &Session, keys: &[Handle]) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    for key in keys {
        if session.attributes(*key, vec![CKA_TRUSTED])?.first() == Some(&Ok(Value::Bool(true))) {
            let id = read_text_attribute(session, *key, CKA_UNIQUE_ID)?;
            warnings.push(format!(
                "Copies of the trusted key {id} stay trusted after its deletion. An officer ends that, also afterwards, with \
                 `strongroom key set-attribute {id} --name trusted --value false`."
            ));
        }
    }
    Ok(warnings)
}

/// Returns one ID for each key, because a restore brings all its versions back. It is that of the oldest version, which every
/// backup of the others has too.
fn list_ids_for_restore(session: &Session, versions: &[Handle]) -> Result<Vec<String>, Failure> {
    let mut oldest: Vec<(_, u64, String)> = Vec::new();
    for version in versions {
        let kinds = vec![CKA_CLASS, CKA_STRONGROOM_SERIES, CKA_STRONGROOM_VERSION, CKA_UNIQUE_ID];
        let values = session.attributes(*version, kinds)?;
        let value = |at: usize| values.get(at).cloned().and_then(Result::ok);
        let text = |at| {
            Some(String::from_utf8_lossy(value(at)?.bytes()?).into_owned()).filter(|text| !text.is_empty())
        };
        let id = text(3).unwrap_or_default();
        let key = (value(0), text(1).unwrap_or_else(|| id.clone()));
        let number = if let Some(Value::Ulong(number)) = value(2) { number } else { 1 };
        match oldest.iter_mut().find(|(other, ..)| *other == key) {
            Some(known) if number < known.1 => *known = (key, number, id),
            Some(_) => {}
            None => oldest.push((key, number, id)),
        }
    }
    Ok(oldest.into_iter().map(|(.., id)| id).collect())
}

fn delete_key(
    session: &Session,
    key: &str,
    selected: &SelectedVersions,
    with_public: bool,
    yes: bool,
) -> CommandResult {
    let public_keys = if with_public { public_keys_of(session, &selected.keys)? } else { Vec::new() };
    let keys = [&selected.keys[..], &public_keys].concat();
    let trust_warnings = describe_lasting_trust(session, &keys)?;
    if !yes {
        confirm_deletion(&selected.display_names(key), &trust_warnings)?;
    }
    let (destroyed, remaining): (Vec<_>, Vec<_>) = build_version_rows(session, selected.keys[0])?
        .into_iter()
        .partition(|row| selected.keys.contains(&row.handle));
    let is_public = selected.class == Value::Ulong(CKO_PUBLIC_KEY);
    let halves =
        OtherHalves::find(session, &selected.keys, &selected.class, |half| !public_keys.contains(&half));
    let ids = list_ids_for_restore(session, &keys)?;
    let deleted = selected.revoke(session, KeyChange::Destroy(keys.clone()));
    let confirmation = Confirmation::wait(&deleted, || session.unconfirmed_members())
        .map_err(|error| explain_key_change_error(session, selected.keys[0], error, key))?;
    queue_notice(format!("Deleted IDs, which `backup restore --only-key` takes: {}.", ids.join(", ")));
    trust_warnings.into_iter().filter(|_| yes).for_each(queue_notice);
    halves.report(" A public key still verifies and encrypts.");
    let public = match public_keys.len() {
        0 => String::new(),
        1 => ", and its public key".to_owned(),
        more => format!(", and its {more} public keys"),
    };
    let data = json!({ "key": key, "objects": keys.len(), "destroyed": destroyed });
    let mut output =
        selected.add_labels_to_output(confirmation.message(format!("{key} is deleted{public}."), data));
    if !remaining.is_empty() || destroyed.iter().any(|row| row.version > 1 || row.is_retired) {
        for VersionRow { version, label, id, .. } in &destroyed {
            output = output.append_line(format!("Destroyed version {version}: {} ({id}).", printable(label)));
        }
    }
    if !remaining.is_empty() {
        let names: Vec<_> = remaining.iter().map(VersionRow::name).collect();
        output = output
            .append_line(format!("These other versions are unchanged: {}.", printable(&names.join(", "))));
    }
    let note = describe_after_active_deletion(&destroyed, &remaining).filter(|_| !is_public);
    confirmation.finish(note.into_iter().fold(output, Output::append_line))
}

/// Returns a note on which version is active after the key's active version was deleted on its own. Returns `None` if
/// the active version was not deleted.
fn describe_after_active_deletion(destroyed: &[VersionRow], remaining: &[VersionRow]) -> Option<Hint> {
    let deleted = destroyed.iter().find(|row| !row.is_retired)?;
    match remaining.iter().find(|row| !row.is_retired) {
        Some(active) if active.version <= deleted.version => None,
        Some(pending) => Some(format!(
            "The pending version is active now, but keeps its label {} and its CKA_ID. Deleting it without \
             --only deletes all versions.",
            printable(pending.name())).into()),
        None => Some(hint!(
            "The key has no active version now. `strongroom key rotate {name}` creates one.",
            name = argument(remaining.last()?.name())
        )),
    }
}
