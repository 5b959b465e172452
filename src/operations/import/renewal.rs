//! Certificate renewal on import: how a new certificate affects the key's other certificates and a pending rotation.
//!
//! A certificate for the same key and subject is a renewal, and replaces the old one. An expired or not yet valid
//! certificate never replaces a valid one. It is stored under a separate label, so that searches by label, and Java's
//! alias, still find the valid one. Importing it again once it is valid activates it.

use super::{find_stored, label_of};
use crate::key::names;
use crate::key::namesakes::{is_own, select_own};
use crate::key::state::{self, AttributeReader};
use cryptoki_sys::*;
use std::time::SystemTime;
use strongroom_base::error::Error;
use strongroom_client::admin::Session;
use strongroom_keyfile::x509::can_replace_certificate;
use strongroom_model::object::attribute::CKA_STRONGROOM_RETIRED;
use strongroom_model::object::certificate::{CertificateStatus, strip_validity_suffix};
use strongroom_model::object::{Value, text};
use strongroom_model::token::Handle;
use strongroom_model::x509::names::{MAX_COMMON_NAME_LENGTH, extract_label_from_subject};
use strongroom_model::x509::{Certificate, may_be_ca};
use strongroom_protocol::admin::report::{Failure, failure};
use strongroom_protocol::admin::wording::format_timestamp;

const IMPORT_AGAIN_ADVICE: &str = " Import it again when it is valid.";

/// An unfinished key rotation, in which the imported certificate is for the pending key version.
struct PendingRotation {
    active: Handle,
    pending: Handle,
}

/// A key rotation that was completed by importing a certificate for the new key version.
#[derive(serde::Serialize)]
pub struct FinishedRotation {
    key: String,
    old: String,
    /// The last day on which the old version signs, as YYYY-MM-DD in UTC.
    old_until: String,
}

/// What importing one certificate does to the key's stored certificates and to a pending key rotation. It is computed
/// before anything is stored, and applied afterwards.
pub(crate) struct Renewal {
    status: CertificateStatus,
    /// The beginning and the end of the certificate's validity, as RFC 3339.
    pub dates: [String; 2],
    /// The handle of the imported certificate, if it is already in the token.
    stored_copy: Option<Handle>,
    /// The stored certificates that the imported certificate replaces.
    replaced: Vec<Handle>,
    /// The other stored certificates for the same key, which are kept.
    kept: Vec<Handle>,
    /// The label that the imported certificate takes over from a stored certificate with the same key and subject,
    /// without any expired or not-yet-valid suffix.
    pub(crate) inherited_label: Option<String>,
    /// The label of the certificate's key. Set only if the subject contains that label, as the default subject of
    /// `certificate request` does.
    pub key_label: Option<String>,
    /// Whether a stored CA certificate with the same key and subject is kept because the imported certificate is not a
    /// CA certificate.
    keeps_ca_certificate: bool,
    /// Whether the imported file also contains a valid certificate with the same key and subject.
    has_valid_in_file: bool,
    rotation: Option<PendingRotation>,
    /// The label under which the certificate is stored.
    label: String,
}

impl Renewal {
    /// Decides which stored certificates the new certificate replaces. `file` holds all certificates from the same
    /// source. If `keep_existing` is set, nothing is replaced.
    pub(super) fn plan(
        session: &Session,
        new: &Certificate,
        file: &[&[u8]],
        keep_existing: bool,
    ) -> Result<Renewal, Failure> {
        let der = &new.der[..];
        let same_key_terms = [(CKA_PUBLIC_KEY_INFO, Value::Bytes(new.public_key_info.clone()))];
        let mut plan = Renewal {
            status: certificate_status(der),
            dates: [new.not_before, new.not_after]
                .map(|time| format_timestamp(time.try_into().unwrap_or_default())),
            stored_copy: None,
            replaced: Vec::new(),
            kept: Vec::new(),
            inherited_label: None,
            key_label: key_label_in_subject(session, new)?,
            keeps_ca_certificate: false,
            has_valid_in_file: file.iter().any(|other| is_valid_alternative_to(other, new)),
            rotation: find_pending_rotation(session, new)?,
            label: String::new(),
        };
        let mut labels = Vec::new();
        for found in find_stored(session, CKO_CERTIFICATE, &same_key_terms)? {
            let value = AttributeReader { session, key: found }.bytes(CKA_VALUE);
            if value == der {
                plan.stored_copy.get_or_insert(found);
                continue;
            }
            let old = Certificate::parse_prefix(&value);
            // The default subject of `certificate request` contains the key's label. Treat two such subjects as the
            // same if their labels match, even if their host names differ.
            let has_same_label = |old: &Certificate| {
                plan.key_label.is_some()
                    && !may_be_ca(&value)
                    && extract_label_from_subject(&old.subject) == plan.key_label
            };
            let old = old.filter(|old| !keep_existing && (old.has_same_subject(new) || has_same_label(old)));
            plan.keeps_ca_certificate |= old.is_some() && may_be_ca(&value) && !new.is_ca();
            let old = old.filter(|_| can_replace_certificate(&value, der));
            let is_replaced = old.as_ref().is_some_and(|old| {
                let ends_earlier = old.not_after < new.not_after;
                match (plan.status, certificate_status(&value)) {
                    (CertificateStatus::Valid, CertificateStatus::Valid) => {
                        ends_earlier || !file.contains(&&value[..])
                    }
                    (_, CertificateStatus::Expired) => ends_earlier,
                    _ => false,
                }
            });
            labels.extend(old.map(|_| label_of(session, found)));
            if is_replaced { &mut plan.replaced } else { &mut plan.kept }.push(found);
        }
        plan.inherited_label = labels.first().map(|label| strip_validity_suffix(label).to_owned());
        // Another user's copy of the renewal does not replace the importer's certificate.
        if let Some(copy) = plan.stored_copy
            && !select_own(session, &[&plan.replaced[..], &plan.kept].concat())?.is_empty()
            && !is_own(session, copy)?
        {
            plan.stored_copy = None;
        }
        if plan.stored_copy.is_some() && !plan.has_become_valid(session) {
            plan.replaced.clear();
        }
        plan.check_service_validates_dates(session)?;
        Ok(plan)
    }

    /// Returns whether the importer must store the certificate, whoever else has, because their own come first.
    pub(super) fn needs_own_copy(&self) -> bool {
        self.stored_copy.is_none() && !(self.replaced.is_empty() && self.kept.is_empty())
    }

    /// Returns whether the imported certificate is already stored with a not-yet-valid label suffix, and has since
    /// become valid.
    fn has_become_valid(&self, session: &Session) -> bool {
        let has_suffix = |stored_copy| {
            label_of(session, stored_copy).ends_with(CertificateStatus::NotYetValid.label_suffix())
        };
        self.status == CertificateStatus::Valid && self.stored_copy.is_some_and(has_suffix)
    }

    /// Fails if importing an expired or not yet valid certificate would finish a key rotation, which cannot be undone.
    /// This happens only with an old `strongroom serve` that does not check certificate dates.
    fn check_service_validates_dates(&self, session: &Session) -> Result<(), Failure> {
        if self.status == CertificateStatus::Valid || self.rotation.is_none() || self.stored_copy.is_some() {
            return Ok(());
        }
        match session.checks_certificate_dates() {
            Err(error) if error == Error::FunctionNotSupported => Err(failure!(
                "The certificate {}, but this service would finish its key's rotation; nothing was imported.",
                self.describe_invalidity()
            )
            .hint("import a certificate that is valid today, or update the service.")),
            result => Ok(result?),
        }
    }

    fn describe_invalidity(&self) -> String {
        match self.status {
            CertificateStatus::NotYetValid => format!("is not valid before {}", self.dates[0]),
            _ => format!("expired at {}", self.dates[1]),
        }
    }

    /// Chooses the imported certificate's label. An expired or not yet valid certificate gets a suffix if a search for
    /// the `requested` label could otherwise find it instead of a valid one.
    pub(crate) fn choose_label(&mut self, session: &Session, requested: String) -> String {
        let is_valid_with_same_label = |other: &Handle| {
            label_of(session, *other) == requested
                && certificate_status(&AttributeReader { session, key: *other }.bytes(CKA_VALUE))
                    == CertificateStatus::Valid
        };
        let pending_label = self.rotation.as_ref().map(|rotation| label_of(session, rotation.pending));
        self.label = match pending_label.filter(|label| !label.is_empty()) {
            _ if self.status == CertificateStatus::Valid => requested,
            Some(label) => label + self.status.label_suffix(),
            None if self.rotation.is_some()
                || self.has_valid_in_file
                || self.kept.iter().any(is_valid_with_same_label) =>
            {
                requested + self.status.label_suffix()
            }
            None => requested,
        };
        self.label.clone()
    }

    /// Returns whether the certificate is already stored, and re-importing it either finishes a key rotation or removes
    /// its not-yet-valid label suffix.
    pub(crate) fn activates_stored_certificate(&self, session: &Session) -> bool {
        let finishes_rotation =
            self.stored_copy.is_some() && self.status == CertificateStatus::Valid && self.rotation.is_some();
        finishes_rotation || self.has_become_valid(session)
    }

    /// Applies the renewal after the certificate is stored, and appends notices for the user to `notes`. Returns the
    /// key rotation that the import finished, if any.
    pub(super) fn apply(
        &self,
        session: &Session,
        notes: &mut Vec<String>,
    ) -> Result<Option<FinishedRotation>, Failure> {
        let mut label = self.label.clone();
        if let Some(stored_copy) = self.stored_copy {
            if !self.activates_stored_certificate(session) {
                return Ok(None);
            }
            // If a key rotation is pending, finish it; this also removes the not-yet-valid suffix from the
            // certificate's label. Unlike relabelling the certificate directly, it works even if another user owns the
            // certificate.
            match &self.rotation {
                Some(rotation) if !is_retired(session, rotation.active)? => {
                    session.finish_rotation(rotation.active)?;
                }
                Some(_) => {}
                None => {
                    let stored_label = label_of(session, stored_copy);
                    label = self
                        .inherited_label
                        .as_deref()
                        .unwrap_or(strip_validity_suffix(&stored_label))
                        .to_owned();
                    session.modify(stored_copy, [text(CKA_LABEL, &label)])?;
                    notes.push(format!(
                        "The stored certificate {stored_label} is valid now, and is called {label}."
                    ));
                }
            }
        }
        // One at a time, so that another user's certificate does not keep the importer's own in place.
        for old in &self.replaced {
            let label = label_of(session, *old);
            notes.push(match session.destroy([*old]).inspect_err(Error::log) {
                Ok(()) => {
                    format!("The new certificate replaces the certificate {label} (--beside keeps both).")
                }
                Err(_) => {
                    format!("The old certificate {label} stays: its importer or an officer can delete it.")
                }
            });
        }
        if self.status == CertificateStatus::Valid && self.rotation.is_none() {
            self.relabel_invalid_certificates(session, &label, notes);
        }
        if self.status != CertificateStatus::Valid {
            notes.push(self.describe_invalid_certificate());
        } else if self.keeps_ca_certificate {
            notes.push(
                "It is not a CA certificate, so it does not replace the key's CA certificate: both are kept. To renew a \
                 CA, sign with --ca."
                    .into(),
            );
        } else if let Some(other) = self.kept.iter().find(|other| has_regular_label(session, **other)) {
            notes.push(format!(
                "Its key has another certificate, too, so Java may show the key under another alias. `strongroom \
                 certificate delete {}` deletes that one.",
                state::read_text_attribute(session, *other, CKA_UNIQUE_ID)?
            ));
        }
        self.report_finished_rotation(session, notes)
    }

    /// Renames the key's expired and not yet valid certificates that are labelled `label`, by appending a suffix. A
    /// search for `label` then finds only the valid certificate.
    fn relabel_invalid_certificates(&self, session: &Session, label: &str, notes: &mut Vec<String>) {
        for &other in self.kept.iter().filter(|other| label_of(session, **other) == label) {
            let status = certificate_status(&AttributeReader { session, key: other }.bytes(CKA_VALUE));
            let state = match status {
                CertificateStatus::Valid => continue,
                CertificateStatus::NotYetValid => "is not yet valid",
                CertificateStatus::Expired => "has expired",
                CertificateStatus::Unreadable => "cannot be read",
            };
            let renamed = format!("{label}{}", status.label_suffix());
            // Ignore a failure to relabel, which happens if another user owns the certificate. `apply` then warns that
            // the key has two certificates.
            if session.modify(other, [text(CKA_LABEL, &renamed)]).inspect_err(Error::log).is_ok() {
                let advice = if status == CertificateStatus::NotYetValid { IMPORT_AGAIN_ADVICE } else { "" };
                notes.push(format!("The key's certificate that {state} is called {renamed} now.{advice}"));
            }
        }
    }

    fn describe_invalid_certificate(&self) -> String {
        let has_other = self.has_valid_in_file || !self.kept.is_empty();
        let mut note = format!("The certificate {} {}.", self.label, self.describe_invalidity());
        if self.rotation.is_some() {
            note += " It is stored, but does not finish the rotation: the old key stays active.";
        } else if has_other {
            note += " It is stored beside the key's other certificate, and does not replace it.";
        }
        if self.status == CertificateStatus::NotYetValid && (self.rotation.is_some() || has_other) {
            note += IMPORT_AGAIN_ADVICE;
        }
        note
    }

    fn report_finished_rotation(
        &self,
        session: &Session,
        notes: &mut Vec<String>,
    ) -> Result<Option<FinishedRotation>, Failure> {
        let Some(PendingRotation { active, pending }) = self.rotation else { return Ok(None) };
        if !is_retired(session, active)? {
            return Ok(None);
        }
        let name = |key| session.display_name(key);
        let (key, old) = (name(pending)?, name(active)?);
        let old_until = match state::read_attribute(session, active, CKA_END_DATE)? {
            Value::Date(Some(day)) => state::format_date(&day),
            _ => state::format_date(&state::date_days_from_now(0)),
        };
        notes.push(format!(
            "This finished the rotation: {key} is the new version now. The last day of the old key, {old}, is \
             {old_until} (UTC): restart the programs that still use it."
        ));
        Ok(Some(FinishedRotation { key, old, old_until }))
    }
}

fn certificate_status(der: &[u8]) -> CertificateStatus {
    CertificateStatus::of(der, SystemTime::now())
}

/// Returns the key label that the default subject of `certificate request` embeds in a certificate. Returns `None`
/// unless the certificate's key is in the token and has that label.
fn key_label_in_subject(session: &Session, certificate: &Certificate) -> Result<Option<String>, Failure> {
    let Some(label) = extract_label_from_subject(&certificate.subject) else { return Ok(None) };
    let Ok(validated_key) = super::validate_public_key(&certificate.public_key_info) else { return Ok(None) };
    for key in find_stored(session, CKO_PRIVATE_KEY, &[validated_key.search_attribute])? {
        let key_label = names::display_name_when_active(session, key)?;
        if key_label.chars().take(MAX_COMMON_NAME_LENGTH).eq(label.chars()) {
            return Ok(Some(label));
        }
    }
    Ok(None)
}

/// Returns whether `der` is a currently valid certificate that has the same key and subject as `new`, and that `new`
/// could replace.
fn is_valid_alternative_to(der: &[u8], new: &Certificate) -> bool {
    let Some(other) = Certificate::parse_prefix(der) else { return false };
    other.public_key_info == new.public_key_info
        && certificate_status(der) == CertificateStatus::Valid
        && other.has_same_subject(new)
        && can_replace_certificate(der, &new.der)
}

/// Whether a certificate has its regular label, without a suffix for being expired or not yet valid.
fn has_regular_label(session: &Session, certificate: Handle) -> bool {
    let label = label_of(session, certificate);
    strip_validity_suffix(&label) == label
}

fn is_retired(session: &Session, key: Handle) -> Result<bool, Failure> {
    Ok(state::read_attribute(session, key, CKA_STRONGROOM_RETIRED)? == Value::Bool(true))
}

/// Finds the user's pending rotation that this certificate would finish.
fn find_pending_rotation(
    session: &Session,
    certificate: &Certificate,
) -> Result<Option<PendingRotation>, Failure> {
    let info = &certificate.public_key_info;
    let unindexed = || (CKA_PUBLIC_KEY_INFO, Value::Bytes(info.to_vec()));
    let term = super::validate_public_key(info)
        .map_or_else(|_| unindexed(), |validated_key| validated_key.search_attribute);
    for pending in find_stored(session, CKO_PRIVATE_KEY, &[term])? {
        if let Some(active) = session.predecessor(pending)? {
            return Ok(Some(PendingRotation { active, pending }));
        }
    }
    Ok(None)
}
