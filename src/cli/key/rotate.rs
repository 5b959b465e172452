//! `strongroom key rotate`: asks the token to create or activate a new version of a key, and prints the outcome. In the
//! JSON, `key` is the new version and `old` the previous one.

use super::refusal::build_key_change_error;
use crate::output::{CommandResult, Failure, Output, failure};
use crate::prompt;
use serde_json::json;
use std::time::SystemTime;
use strongroom_base::error::{Code, Error};
use strongroom_base::format::hex;
use strongroom_base::hint::{Hint, hint};
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_model::object::certificate::CertificateStatus;
use strongroom_model::object::version::{has_numbered_pending_suffix, strip_version_suffix};
use strongroom_model::rotation::{NewVersionState, RotationMode, RotationOutcome, RotationReport};
use strongroom_model::token::Handle;
use strongroom_model::x509::may_be_ca;
use strongroom_operations::certificate::lookup::find_certificate_of_key;
use strongroom_operations::certificate::validity::expiry_date;
use strongroom_operations::key::approvers::read_approvers;
use strongroom_operations::key::find::find_private_or_secret;
use strongroom_operations::key::names::argument;
use strongroom_operations::key::state::format_date;

#[derive(clap::Args)]
pub(crate) struct Rotate {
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
    pub(crate) fn run(&self, session: &Session) -> CommandResult {
        let mode = match self {
            Rotate { retire_now: true, .. } => RotationMode::RetireNow,
            Rotate { finish: true, .. } => RotationMode::Finish,
            // If there is no terminal to ask the user, assume that others rely on the old public key, so that the old
            // version stays active for now.
            _ => RotationMode::Routine { is_public_key_in_use: (!prompt::is_interactive()).then_some(true) },
        };
        let key = find_private_or_secret(session, &self.key)?;
        self.warn_if_ca(session, key);
        self.request_rotation(session, key, mode)
    }

    /// Warns at every step, because importing a certificate can finish the rotation too.
    fn warn_if_ca(&self, session: &Session, key: Handle) {
        let Ok(Some(der)) = find_certificate_of_key(session, key) else { return };
        if !may_be_ca(&der) || CertificateStatus::of(&der, SystemTime::now()) != CertificateStatus::Valid {
            return;
        }
        let remedy = match read_approvers(session, key) {
            _ if self.retire_now => ".",
            Ok(Some(_)) => {
                " after the next day, unless its approvers extend that: `strongroom approval request key \
                set-validity KEY.vN --until DATE`."
            }
            _ => " after the next day. To keep it signing, create a separate key for the new CA instead.",
        };
        queue_notice(format!(
            "Warning: {} has a CA certificate that is valid until {}. Once retired, this version signs no revocation \
             list{remedy}",
            self.key,
            expiry_date(&der)
        ));
    }

    fn request_rotation(&self, session: &Session, handle: Handle, mode: RotationMode) -> CommandResult {
        let (key, key_argument) = (&self.key, argument(&self.key));
        let outcome = session.rotate_key(handle, mode).map_err(|error| self.explain_error(error))?;
        // A service sends the token's reason only with an error, and this refusal arrives as an outcome.
        let refusal = (matches!(outcome, RotationOutcome::KeyIsRetired) && !self.finish)
            .then(|| Error::ActionProhibited.because("a newer version has replaced this one"));
        let (reason, advice) = match outcome {
            RotationOutcome::Rotated(report) => {
                let is_closed = || matches!(read_approvers(session, handle), Ok(Some(_)));
                return Ok(format_rotation_report(&report, is_closed));
            }
            RotationOutcome::NeedsPublicKeyUse => {
                let is_public_key_in_use = Some(self.ask_if_public_key_is_in_use()?);
                return self.request_rotation(
                    session,
                    handle,
                    RotationMode::Routine { is_public_key_in_use },
                );
            }
            RotationOutcome::KeyIsKmsCredential { store } => (
                format!("AWS KMS uses this key to sign its requests to the key store {store}"),
                hint!("create new credentials with `strongroom kms rotate-credentials {store}`.", store),
            ),
            RotationOutcome::KeyIsRetired => (
                format!("{key} is a retired version"),
                hint!(
                    "rotate the active version, or the newest one if none is active: `strongroom key versions \
                     {key_argument}`.",
                    key_argument
                ),
            ),
            RotationOutcome::KeyIsPending { active } => (
                format!("{key} is the pending version of {active}"),
                hint!("`strongroom key rotate {active} --finish` activates it.", active = argument(&active)),
            ),
            RotationOutcome::NoPendingVersion => (
                format!("{key} has no pending version"),
                hint!("create a new version with `strongroom key rotate {key_argument}`.", key_argument),
            ),
            RotationOutcome::HasPendingVersion { pending } => (
                format!("{key} has a pending version already, {pending}"),
                hint!(
                    "`strongroom key rotate {key_argument} --finish` activates it. A script that rotates in one step \
                     uses --retire-now.",
                    key_argument
                ),
            ),
        };
        Err(refusal
            .into_iter()
            .fold(failure!("{reason}; nothing was changed.").hint(advice), Failure::caused_by))
    }

    fn ask_if_public_key_is_in_use(&self) -> Result<bool, Failure> {
        let key = &self.key;
        let answer = prompt::prompt_line(format_args!(
            "Does {key} have a certificate outside the token, or does anyone else rely on its public key?\nIf so, \
             {key} keeps signing until you confirm that the new public key has been distributed.\nIf not, all its \
             versions so far stop signing at once. [yes/no] "
        ));
        match &*answer {
            "yes" | "y" => Ok(true),
            "no" | "n" => Ok(false),
            _ => Err(Failure::new("Nothing was changed: the answer must be yes or no.")),
        }
    }

    fn explain_error(&self, error: Error) -> Failure {
        error.explain(|code| match code {
            Code::KeySizeRange => Failure::new(
                "Nothing was changed: keys of this size can still be used, but no longer generated.",
            )
            .hint("generate a longer key with another label, and migrate your programs to it."),
            Code::TemplateIncomplete => {
                Failure::new("Nothing was changed: this key can have no new version.")
                    .hint("create a new key, such as a transport key with `strongroom key transport create`.")
            }
            _ => build_key_change_error(Error::new(code), &self.key),
        })
    }
}

fn format_rotation_report(report: &RotationReport, is_closed: impl Fn() -> bool) -> Output {
    let RotationReport { old, new, version, .. } = report;
    let mut output = Output::message(
        describe_new_version(report, is_closed),
        json!({
            "key": new.display_name, "version": version, "id": new.unique_id, "old": old.display_name,
            "waits": matches!(report.state, NewVersionState::Pending { .. }),
            "key_id": hex(&new.key_id), "old_key_id": hex(&old.key_id),
        }),
    );
    if let NewVersionState::Active { replaces_active_version, .. } = report.state {
        output = output.append_line(describe_key_ids(report, replaces_active_version));
    }
    if matches!(report.state, NewVersionState::Pending { .. })
        && has_numbered_pending_suffix(new.display_name.as_bytes())
    {
        queue_notice(format!(
            "Warning: the label {}.next is taken, perhaps by the public key of a cancelled rotation. Use {} for the new version.",
            report.old.display_name, report.new.display_name
        ));
    }
    if report.is_suspended {
        output = output.append_line(hint!(
            "The new version is suspended. To resume it, run `strongroom key resume {display_name}`.",
            display_name = argument(&new.display_name)
        ));
    }
    if report.replaces_expired_version {
        output = output.append_line("The old version has expired; the new one has no end date.");
    }
    if report.was_trusted {
        output = output.append_line(hint!(
            "It is not trusted yet: it cannot wrap keys that require a trusted wrapping key until an officer runs \
             `strongroom key set-attribute {unique_id} --name trusted --value true`.",
            unique_id = new.unique_id
        ));
    }
    output
}

/// Says whether the new version is pending or active, and what the user has to do next.
fn describe_new_version(report: &RotationReport, is_closed: impl Fn() -> bool) -> Hint {
    let (label, old, version) = (&report.new.display_name, &report.old.display_name, report.version);
    let finish = hint!("`strongroom key rotate {old} --finish`", old = argument(old));
    let pending = format!("Version {version}, {label}, is pending: programs still use {old}.");
    match report.state {
        NewVersionState::Pending { .. } if report.is_key_pair && is_closed() => hint!(
            "{pending}\nIts activation needs approval too: `strongroom approval request key rotate {old} --finish`.",
            pending,
            old = argument(old)
        ),
        NewVersionState::Pending { has_certificate: true } => {
            hint!(
                "{pending}\nThe token has a certificate for it, which another user imported, or which was not valid \
             at import: `strongroom certificate list`. If that is the right one, ",
                pending
            ) + finish
                + " activates both."
        }
        NewVersionState::Pending { .. } if report.is_key_pair => {
            hint!("{pending}\nTo activate it, import a certificate for it, or run ", pending) + finish + "."
        }
        NewVersionState::Pending { .. } => {
            hint!("{pending}\nWhen no program needs the data that {old} encrypted, ", pending, old)
                + finish
                + " activates it."
        }
        NewVersionState::Active { grace_period_end, .. } => {
            let old_use = match grace_period_end {
                Some(end) => {
                    format!("works until the end of {} (UTC): restart what still uses it", format_date(&end))
                }
                None => "no longer signs, encrypts or wraps".to_owned(),
            };
            format!(
                "{label} is version {version} now. The previous version, {old}, is retired and {old_use}."
            )
            .into()
        }
    }
}

/// Describes the `CKA_ID` of the old and the new key version, and the effect on programs that look up a secret key by
/// `CKA_ID`.
fn describe_key_ids(report: &RotationReport, replaces_active_version: bool) -> String {
    let RotationReport { old, new, .. } = report;
    let [new_id, old_id] = [&new.key_id, &old.key_id]
        .map(|id| if id.is_empty() { "no CKA_ID".to_owned() } else { format!("CKA_ID {}", hex(id)) });
    let consequence = if report.is_key_pair || old.key_id.is_empty() {
        ""
    } else if strip_version_suffix(&old.key_id) == Some(&new.key_id) {
        " The key's CKA_ID now finds the new version, which does not decrypt older data."
    } else if replaces_active_version {
        " The key's CKA_ID stays with the old version: programs that encrypt by it need the new one."
    } else {
        " The new version's CKA_ID is new: update programs that encrypt by CKA_ID."
    };
    format!("{} has {new_id}, and {} has {old_id}.{consequence}", new.display_name, old.display_name)
}
