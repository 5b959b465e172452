//! `strongroom key rotate`: creates a new version of a key, and decides when it becomes active.
//!
//! Programs hold data that the old version encrypted, and others know a key pair by its certificate or public key,
//! which may be in a file outside the token. So by default the old version stays active and the new one is pending. In
//! the JSON, `key` is the new version and `old` the previous one.

use super::find::find_private_or_secret;
use super::key_stores;
use super::list::describe_key;
use super::names::argument;
use super::refusal::key_change_error;
use super::state::{date_in_days, format_date, read, text, text_bytes};
use crate::ask;
use crate::output::{CommandResult, Failure, Output};
use cryptoki_sys::*;
use serde_json::json;
use strongroom_base::error::Error;
use strongroom_base::format::hex;
use strongroom_client::admin::Session;
use strongroom_model::object::Value;
use strongroom_model::object::attribute::{CKA_STRONGROOM_RETIRED, CKA_STRONGROOM_SUSPENDED};
use strongroom_model::object::version::strip_version_suffix;
use strongroom_model::token::{Handle, RotatedKey};

#[derive(clap::Args)]
pub struct Rotate {
    /// The key's label or its id.
    key: String,
    /// Activate the pending version now, because it has its certificate or needs none.
    ///
    /// Use this if the certificate is in a file outside the token; importing a certificate into the token activates the
    /// version automatically. For a secret key, use it once no program needs the data that the old version encrypted.
    /// The old version works until the end of the next day (UTC), for programs that have it open.
    #[arg(long)]
    finish: bool,
    /// Retire the old version at once, even if it has a certificate. Use this for a stolen key.
    ///
    /// A secret key's CKA_ID stays with the old version, so that programs can still find it for decryption.
    #[arg(long, conflicts_with = "finish")]
    retire_now: bool,
}

impl Rotate {
    pub fn run(&self, session: &Session) -> CommandResult {
        let found = find_private_or_secret(session, &self.key)?;
        key_stores::reject_kms_credentials(session, found)?;
        if has_flag(session, found, CKA_STRONGROOM_RETIRED)? {
            return self.rotate_retired(session, found);
        }
        if let Some(before) = session.predecessor(found)? {
            let (key, before) = (&self.key, text(session, before, CKA_LABEL)?);
            return Err(Failure::new(format!(
                "{key} is the pending version of {before}; nothing was changed."
            ))
            .next(format!("`strongroom key rotate {} --finish` activates it.", argument(&before))));
        }
        let pending_version = session.successor(found)?;
        let rotate: fn(&Session, Handle) -> Result<RotatedKey, Error> = match pending_version {
            _ if self.retire_now => Session::rotate,
            None if self.finish => {
                return Err(Failure::new(format!(
                    "{} has no pending version; nothing was changed.",
                    self.key
                ))
                .next(format!("`strongroom key rotate {}` creates one.", argument(&self.key))));
            }
            Some(_) if self.finish => Session::finish_rotation,
            Some(next) if read(session, found, CKA_CLASS)? == Value::Ulong(CKO_SECRET_KEY) => {
                return Err(self.already_pending_error(&describe_key(session, next)?.label));
            }
            // The new version stays pending even if the token has a certificate for it, because any user can create a
            // certificate.
            Some(_) => Session::prepare_rotation,
            None if self.needs_pending_version(session, found)? => Session::prepare_rotation,
            None => rotate_routinely,
        };
        let rotated = rotate(session, found).map_err(|error| self.failure(error))?;
        rotation_output(session, found, &rotated, true)
    }

    /// Rotates a retired version. The token allows this only for the newest version, and only if the active version was
    /// deleted.
    fn rotate_retired(&self, session: &Session, retired: Handle) -> CommandResult {
        let rotated = match self {
            Rotate { finish: true, .. } => Err(Error::ActionProhibited),
            Rotate { retire_now: true, .. } => session.rotate(retired),
            _ => rotate_routinely(session, retired),
        };
        let key = &self.key;
        match rotated {
            Ok(rotated) => rotation_output(session, retired, &rotated, false),
            Err(Error::ActionProhibited) => {
                Err(Failure::new(format!("{key} is a retired version; nothing was changed.")).next(format!(
                    "rotate the active version, or the newest one if none is active: `strongroom key versions {}`.", argument(key)
                )))
            }
            Err(error) => Err(self.failure(error)),
        }
    }

    /// Builds the error for a secret key that already has a pending version. This is an error so that a scheduled job
    /// that repeats the command notices that nothing was rotated.
    fn already_pending_error(&self, pending: &str) -> Failure {
        let key = &self.key;
        Failure::new(format!("{key} has a pending version already, {pending}; nothing was changed.")).next(format!(
            "`strongroom key rotate {} --finish` activates it. A script that rotates in one step uses --retire-now.",
            argument(key)
        ))
    }

    /// Returns whether the new version must start as pending. For a signing key without a certificate in the token,
    /// asks the user at the terminal.
    fn needs_pending_version(&self, session: &Session, key: Handle) -> Result<bool, Failure> {
        if read(session, key, CKA_CLASS)? != Value::Ulong(CKO_PRIVATE_KEY) {
            // The AWS KMS proxy decrypts with the version that encrypted, so its keys can be rotated at once.
            return Ok(!key_stores::is_used_by_kms(session, key)?);
        }
        let is_unknown = has_flag(session, key, CKA_SIGN)? && !session.is_certified(key)?;
        Ok(!is_unknown || !ask::is_interactive() || self.ask_if_public_key_is_known()?)
    }

    fn ask_if_public_key_is_known(&self) -> Result<bool, Failure> {
        let key = &self.key;
        let answer = ask::prompt_line(format_args!(
            "Does {key} have a certificate outside the token, or does anyone else rely on its public key?\nIf so, \
             {key} keeps signing until you confirm that the new public key has been distributed. [yes/no] "
        ));
        match &*answer {
            "yes" | "y" => Ok(true),
            "no" | "n" => Ok(false),
            _ => Err(Failure::new("Nothing was changed: the answer must be yes or no.")),
        }
    }

    fn failure(&self, error: Error) -> Failure {
        match error {
            Error::KeySizeRange => Failure::new(
                "Nothing was changed: keys of this size can still be used, but no longer generated.",
            )
            .next("generate a longer key with another label, and migrate your programs to it."),
            other => key_change_error(other, &self.key),
        }
    }
}

fn rotate_routinely(session: &Session, key: Handle) -> Result<RotatedKey, Error> {
    match session.rotate_routinely(key) {
        Err(Error::FunctionNotSupported) => session.rotate(key),
        result => result,
    }
}

fn has_flag(session: &Session, key: Handle, kind: u64) -> Result<bool, Failure> {
    Ok(read(session, key, kind)? == Value::Bool(true))
}

/// Returns whether a retired version can still sign, encrypt, wrap or encapsulate, for programs that have it open.
fn is_in_grace_period(session: &Session, key: Handle) -> Result<bool, Failure> {
    let uses = [CKA_SIGN, CKA_SIGN_RECOVER, CKA_ENCRYPT, CKA_WRAP, CKA_ENCAPSULATE];
    Ok(session.attributes(key, uses)?.contains(&Ok(Value::Bool(true))))
}

/// Describes which version has which CKA_ID. Each version is passed as its label and CKA_ID.
fn describe_key_ids(
    (label, id): (&str, &[u8]),
    (old, old_id): (&str, &[u8]),
    is_pair: bool,
    was_active: bool,
) -> String {
    let has = |id: &[u8]| if id.is_empty() { "no CKA_ID".to_owned() } else { format!("CKA_ID {}", hex(id)) };
    let locations = format!("{label} has {}, and {old} has {}.", has(id), has(old_id));
    let has_moved = strip_version_suffix(old_id) == Some(id);
    match has_moved {
        _ if is_pair || old_id.is_empty() => locations,
        true => locations + " The key's CKA_ID now finds the new version, which does not decrypt older data.",
        false if !was_active => {
            locations + " The new version's CKA_ID is new: update programs that encrypt by CKA_ID."
        }
        false => {
            locations
                + " The key's CKA_ID stays with the old version: programs that encrypt by it need the new one."
        }
    }
}

/// Builds the output of a rotation. `was_active` is false if `before` was already retired.
fn rotation_output(
    session: &Session,
    before: Handle,
    rotated: &RotatedKey,
    was_active: bool,
) -> CommandResult {
    let (label, old) = (describe_key(session, rotated.key)?.label, describe_key(session, before)?.label);
    let version = rotated.version;
    let is_pending = !has_flag(session, before, CKA_STRONGROOM_RETIRED)?;
    let is_pair = read(session, before, CKA_CLASS)? == Value::Ulong(CKO_PRIVATE_KEY);
    let finish = format!("`strongroom key rotate {} --finish`", argument(&old));
    let pending = format!("Version {version}, {label}, is pending: programs still use {old}.");
    let sentence = match is_pending {
        true if is_pair && session.is_certified(rotated.key)? => format!(
            "{pending}\nThe token has a certificate for it, which another user imported, or which was not valid \
             at import: `strongroom certificate list`. If that is the right one, {finish} activates both."
        ),
        true if is_pair => {
            format!("{pending}\nTo activate it, import a certificate for it, or run {finish}.")
        }
        true => {
            format!("{pending}\nWhen no program needs the data that {old} encrypted, {finish} activates it.")
        }
        false => {
            let last = match read(session, before, CKA_END_DATE)? {
                Value::Date(Some(last))
                    if last >= date_in_days(0) && is_in_grace_period(session, before)? =>
                {
                    format!("works until the end of {} (UTC): restart what still uses it", format_date(&last))
                }
                _ => "no longer signs, encrypts or wraps".to_owned(),
            };
            format!("{label} is version {version} now. The previous version, {old}, is retired and {last}.")
        }
    };
    let id = text(session, rotated.key, CKA_UNIQUE_ID)?;
    let (key_id, old_key_id) =
        (text_bytes(session, rotated.key, CKA_ID)?, text_bytes(session, before, CKA_ID)?);
    let mut output = Output::message(
        sentence,
        json!({
            "key": label, "version": version, "id": id, "old": old, "waits": is_pending,
            "key_id": hex(&key_id), "old_key_id": hex(&old_key_id),
        }),
    );
    if !is_pending {
        output =
            output.append_line(describe_key_ids((&label, &key_id), (&old, &old_key_id), is_pair, was_active));
    }
    if has_flag(session, rotated.key, CKA_STRONGROOM_SUSPENDED)? {
        output = output.append_line(format!(
            "It is suspended, as the key was: `strongroom key resume {}`.",
            argument(&label)
        ));
    }
    if let (Value::Date(Some(last)), Value::Date(None)) =
        (read(session, before, CKA_END_DATE)?, read(session, rotated.key, CKA_END_DATE)?)
        && last < date_in_days(0)
    {
        output = output.append_line("The old version has expired; the new one has no end date.");
    }
    if has_flag(session, before, CKA_TRUSTED).unwrap_or(false) {
        output = output.append_line(format!(
            "It is not trusted yet: it cannot wrap keys that require a trusted wrapping key until an officer runs \
             `strongroom key set-attribute {id} --name trusted --value true`."
        ));
    }
    Ok(output)
}
