//! Plans and performs the import of one file. Its items are validated and compared with the token's objects, and the
//! new objects are then created atomically.

#[cfg(unix)]
pub mod copies;
mod existing;
mod naming;
mod renewal;
pub mod repeats;
mod secret;
mod unwrap;

pub use unwrap::plan_unwrap;

use crate::key::approvers::ApproverChoice;
use crate::key::state::AttributeReader;
use crate::key::template;
use crate::parameters::Bytes;
use cryptoki_sys::*;
use renewal::{FinishedRotation, Renewal};
use strongroom_base::error::{Cause, Error};
use strongroom_base::format::format_names;
use strongroom_base::hint::hint;
use strongroom_client::admin::Session;
use strongroom_crypto::Hash;
use strongroom_crypto::pkcs8::PrivateKey;
use strongroom_keyfile::read::{KeyFileContent, KeyFileItem};
use strongroom_keyfile::validation::{
    ValidatedPublicKey, extract_public_key_info, parse_rsa_pss_public_key, validate_private_key,
    validate_public_key,
};
use strongroom_model::config::AllowSwitch;
use strongroom_model::mechanism::{self, Mechanism};
use strongroom_model::object::{AttributeEntry, Template, Value, text};
use strongroom_model::token::Handle;
use strongroom_model::x509::{Certificate, CertificateHead, has_unreadable_dates, may_be_ca};
use strongroom_protocol::admin::report::{Failure, failure};

/// The options of `key import`, whose help describes them.
pub struct ImportSettings<'a> {
    pub label: Option<String>,
    pub id: Option<Bytes>,
    pub attributes: &'a [AttributeEntry],
    pub share_with: &'a [String],
    pub closing: ApproverChoice<'a>,
    pub beside: bool,
    pub skip_existing: bool,
    /// Learns whether an option had an effect, its name, and otherwise why not.
    pub note_option: fn(bool, &str, &str),
}

impl ImportSettings<'_> {
    /// Completes the template of a private or secret key.
    pub fn key_template(&self, session: &Session, base: Template) -> Result<Template, Failure> {
        Ok(template([base, self.closing.attributes(session)?].concat(), self.attributes, self.share_with))
    }
}

/// CKA_ALLOWED_MECHANISMS of a key that may sign with PSS only.
pub fn pss_only_mechanisms() -> Value {
    let is_pss = |row: &&Mechanism| row.name.ends_with("RSA_PKCS_PSS");
    Value::Mechanisms(mechanism::all().filter(is_pss).map(|row| row.id).collect())
}

/// Why an import failed: the source is invalid, the key is not extractable, or this token rejects it.
pub enum ImportError {
    Source(Failure),
    NotExtractable(Failure),
    Token(Error),
}

impl From<Failure> for ImportError {
    fn from(failure: Failure) -> ImportError {
        ImportError::Source(failure)
    }
}

impl From<Error> for ImportError {
    fn from(error: Error) -> ImportError {
        ImportError::Token(error)
    }
}

/// The result of importing one source: a file, or a key of another token.
#[derive(Default)]
pub struct ImportResult {
    pub label: String,
    pub id: Vec<u8>,
    /// Descriptions of the created objects: `private RSA-3072`, `certificate`.
    pub created: Vec<String>,
    /// Whether a private or secret key is among the created objects.
    pub has_new_key: bool,
    /// Whether the token already had every object of the imported file, so that nothing was created.
    pub present: bool,
    /// The start and end of the validity period of the source's first certificate, in RFC 3339 format.
    pub dates: Option<[String; 2]>,
    /// The pending key rotations that this import completed. Importing a certificate for a pending key version
    /// activates that version.
    pub finished: Vec<FinishedRotation>,
    /// Notices for the user.
    pub notes: Vec<String>,
}

/// Collects the objects to create for one imported file, or for one object of another token.
struct ImportPlanner<'a> {
    session: &'a Session,
    options: &'a ImportSettings<'a>,
    /// The label for unnamed objects: the name of their file or token.
    fallback_label: &'a str,
    /// The templates of the objects to create.
    new_objects: Vec<Template>,
    /// Search templates that matched no object during planning. The token checks them again when it creates the new
    /// objects, to detect a concurrent import of the same keys.
    absent_templates: Vec<Template>,
    created: Vec<String>,
    /// Whether a private or secret key is among the new objects.
    has_new_key: bool,
    has_new_public_key: bool,
    /// The public keys planned so far, each as (SubjectPublicKeyInfo, label, `CKA_ID`).
    processed_keys: Vec<(Vec<u8>, String, Vec<u8>)>,
    /// The labels of the file's private and secret keys that the token already has.
    existing_key_labels: Vec<String>,
    /// The labels of the file's public keys and certificates that the token already has.
    existing_public_labels: Vec<String>,
    /// The label and `CKA_ID` of the file's first object, whether new or already in the token.
    first_object: Option<(String, Vec<u8>)>,
    /// The object that the import's result row describes: the first new private or secret key. For a file without
    /// private or secret keys, it is the first new public key or certificate.
    reported: Option<ShownObject>,
    /// One plan per imported certificate: which stored certificates it replaces, and which key rotation it finishes.
    renewals: Vec<Renewal>,
    /// Labels of the certificates to store.
    new_certificates: Vec<String>,
    /// Labels of the certificates that the token has already.
    known_certificates: Vec<String>,
    /// Stored certificates whose `CKA_ID` must be changed to match their key, each with the new ID.
    id_updates: Vec<(Handle, Vec<u8>)>,
    notes: Vec<String>,
}

/// The label, ID and dates of the one object that is shown in the result row for an imported source.
struct ShownObject {
    label: String,
    id: Vec<u8>,
    /// The start and end of the validity period, if the object is a certificate.
    dates: Option<[String; 2]>,
}

/// Builds a search template for token objects of a class with these attributes.
fn search_template(class: u64, terms: &[AttributeEntry]) -> Template {
    [terms, &[(CKA_CLASS, Value::Ulong(class)), (CKA_TOKEN, Value::Bool(true))]].concat()
}

fn find_stored(session: &Session, class: u64, terms: &[AttributeEntry]) -> Result<Vec<Handle>, Failure> {
    Ok(session.find(search_template(class, terms))?)
}

fn label_of(session: &Session, object: Handle) -> String {
    String::from_utf8_lossy(&AttributeReader { session, key: object }.bytes(CKA_LABEL)).into_owned()
}

impl<'a> ImportPlanner<'a> {
    fn new(
        session: &'a Session,
        options: &'a ImportSettings<'a>,
        fallback_label: &'a str,
    ) -> ImportPlanner<'a> {
        ImportPlanner {
            session,
            options,
            fallback_label,
            new_objects: Vec::new(),
            absent_templates: Vec::new(),
            created: Vec::new(),
            has_new_key: false,
            has_new_public_key: false,
            processed_keys: Vec::new(),
            existing_key_labels: Vec::new(),
            existing_public_labels: Vec::new(),
            first_object: None,
            reported: None,
            renewals: Vec::new(),
            notes: Vec::new(),
            id_updates: Vec::new(),
            new_certificates: Vec::new(),
            known_certificates: Vec::new(),
        }
    }

    /// Makes this object the one that the import's result row describes, unless an earlier object was already chosen.
    fn report_if_first(&mut self, label: &str, id: &[u8], dates: Option<[String; 2]>) {
        self.reported.get_or_insert_with(|| ShownObject { label: label.into(), id: id.to_vec(), dates });
    }

    fn base_template(class: u64, key_type: u64, label: &str, id: &[u8]) -> Vec<AttributeEntry> {
        let mut base = vec![(CKA_CLASS, Value::Ulong(class)), (CKA_KEY_TYPE, Value::Ulong(key_type))];
        base.push(text(CKA_LABEL, label));
        if !id.is_empty() {
            base.push((CKA_ID, Value::Bytes(id.to_vec())));
        }
        base
    }

    /// Plans the import of a private key and its public key. `restrictions` holds the attributes that enforce
    /// restrictions stated in the key file, such as signing with PSS only.
    fn plan_private_key(
        &mut self,
        key: &PrivateKey,
        name: Option<&String>,
        restrictions: &[AttributeEntry],
    ) -> Result<(), Failure> {
        let material = validate_private_key(key)?;
        let validated_key = validate_public_key(&extract_public_key_info(&material))?;
        if self.processed_keys.iter().any(|(info, ..)| *info == validated_key.info) {
            return Ok(());
        }
        let (id, mut label) = (
            self.choose_key_id(CKO_PRIVATE_KEY, &validated_key)?,
            self.unique_label(self.choose_label(name)),
        );
        match self.find_existing_private_key(&validated_key)? {
            Some(existing) => {
                // The certificate gets the label of the existing key.
                if self.options.label.is_none() {
                    label.clone_from(&existing);
                }
                self.existing_key_labels.push(existing);
            }
            None => {
                let base = Self::base_template(CKO_PRIVATE_KEY, validated_key.key_type, &label, &id);
                let base = [&base[..], &material, restrictions].concat();
                self.new_objects.push(self.options.key_template(self.session, base)?);
                self.has_new_key = true;
                self.created.push(format!("private {}", validated_key.description));
                self.report_if_first(&label, &id, None);
            }
        }
        self.first_object.get_or_insert((label.clone(), id.clone()));
        self.plan_public_key(validated_key, label, id, &[])
    }

    fn plan_public_key(
        &mut self,
        validated_key: ValidatedPublicKey,
        label: String,
        id: Vec<u8>,
        overrides: &[AttributeEntry],
    ) -> Result<(), Failure> {
        if self.processed_keys.iter().any(|(info, ..)| *info == validated_key.info) {
            return Ok(());
        }
        match self.find_existing_public_key(&validated_key, &label)? {
            Some(existing) => self.existing_public_labels.push(existing),
            None => {
                let base = [
                    Self::base_template(CKO_PUBLIC_KEY, validated_key.key_type, &label, &id),
                    validated_key.attributes,
                ]
                .concat();
                self.new_objects.push(template(base, overrides, &[]));
                self.has_new_public_key = true;
                self.created.push(format!("public {}", validated_key.description));
                if self.existing_key_labels.is_empty() {
                    self.report_if_first(&label, &id, None);
                }
            }
        }
        self.first_object.get_or_insert((label.clone(), id.clone()));
        self.processed_keys.push((validated_key.info, label, id));
        Ok(())
    }

    /// Plans the import of a certificate. `file` holds all certificates from the same source.
    fn plan_certificate(&mut self, der: &[u8], name: Option<&String>, file: &[&[u8]]) -> Result<(), Failure> {
        let certificate = Certificate::parse(der).ok_or_else(|| {
            let detail = if has_unreadable_dates(der) { ": its validity dates cannot be read" } else { "" };
            failure!("A certificate in the file is damaged{detail}.")
        })?;
        let validated_key = validate_public_key(&certificate.public_key_info).ok();
        let matching_key = validated_key
            .as_ref()
            .and_then(|validated_key| {
                self.processed_keys.iter().find(|(info, ..)| *info == validated_key.info)
            })
            .cloned();
        let common_name = certificate.common_names().next().flatten().map(str::to_owned);
        let mut renewal = Renewal::plan(self.session, &certificate, file, self.options.beside)?;
        let (label, id) = match (matching_key, validated_key) {
            (Some((_, label, id)), _) => (label, id),
            (None, validated_key) => {
                let explicit_label = self.options.label.as_ref().filter(|_| self.first_object.is_none());
                let default_label = renewal
                    .inherited_label
                    .as_ref()
                    .or(name)
                    .or(renewal.key_label.as_ref())
                    .or(common_name.as_ref());
                let label = explicit_label.or(default_label).map_or(self.fallback_label, |name| name);
                // `--id` is not for the issuers in a chain, whose certificates belong to other keys.
                let has_issued = |other: CertificateHead<'_>| {
                    other.issuer == certificate.subject && other.subject != certificate.subject
                };
                let has_leaf = || file.iter().any(|other| !may_be_ca(other));
                let is_issuer = || {
                    certificate.is_ca() && has_leaf()
                        || file.iter().filter_map(|other| CertificateHead::parse(other)).any(has_issued)
                };
                let explicit_id =
                    self.options.id.as_ref().filter(|_| self.processed_keys.is_empty() && !is_issuer());
                let id = match (&validated_key, explicit_id) {
                    (_, Some(Bytes(id))) => id.clone(),
                    (Some(validated_key), None) => self.default_key_id(CKO_CERTIFICATE, validated_key)?,
                    (None, None) => Hash::Sha1.digest(&certificate.public_key_bits).to_vec(),
                };
                (label.to_owned(), id)
            }
        };
        let label = renewal.choose_label(self.session, label);
        let terms = [
            (CKA_SUBJECT, Value::Bytes(certificate.subject.clone())),
            (CKA_VALUE, Value::Bytes(der.to_vec())),
        ];
        let value = &terms[1];
        if let Some(existing) = self.find_existing_certificate(&certificate, &renewal, &terms, &id)? {
            if !self.known_certificates.contains(&existing) {
                self.known_certificates.push(existing.clone());
            }
            self.existing_public_labels.push(existing);
            self.link_to_key(&terms, &id)?;
            self.renewals.push(renewal);
        } else if !self.new_objects.iter().any(|template| template.contains(value)) {
            self.new_objects.push(vec![
                (CKA_CLASS, Value::Ulong(CKO_CERTIFICATE)),
                (CKA_CERTIFICATE_TYPE, Value::Ulong(CKC_X_509)),
                (CKA_TOKEN, Value::Bool(true)),
                (CKA_PRIVATE, Value::Bool(false)),
                text(CKA_LABEL, &label),
                (CKA_ID, Value::Bytes(id.clone())),
                value.clone(),
            ]);
            self.created.push("certificate".into());
            self.new_certificates.push(label.clone());
            if self.existing_key_labels.is_empty() {
                self.report_if_first(&label, &id, Some(renewal.dates.clone()));
            }
            self.renewals.push(renewal);
        }
        self.first_object.get_or_insert((label, id));
        Ok(())
    }
}

fn already_exists_error(label: &str) -> Failure {
    failure!("It is there already, as {label}.").hint(
        "add --skip-existing to treat an existing object as success, or run `strongroom key list` to see the \
         object.",
    )
}

/// Converts an error from creating the imported objects, and adds advice if the token rejected a weak RSA key.
fn map_object_creation_error(error: Error) -> ImportError {
    if !error.is(Cause::WeakRsaKey) {
        return error.into();
    }
    let option = AllowSwitch::WeakRsaKeys.name();
    let next = hint!(
        "generate a new key; or set `{option} = true` in the token's [slot.allow], and import it again, but then {price}.",
        option,
        price = AllowSwitch::WeakRsaKeys.attack()
    );
    Failure::new("The RSA key is weak; nothing was imported.").caused_by(error).hint(next).into()
}

fn certificates(items: &[KeyFileItem]) -> impl Iterator<Item = (&[u8], Option<&String>)> {
    items.iter().filter_map(|item| match &item.kind {
        KeyFileContent::Certificate(der) => Some((&der[..], item.name.as_ref())),
        _ => None,
    })
}

fn has_no_private_or_secret_key(items: &[KeyFileItem]) -> bool {
    items.iter().all(|item| matches!(item.kind, KeyFileContent::Public(_) | KeyFileContent::Certificate(_)))
}

impl ImportPlanner<'_> {
    /// Decides which objects to create, without changing the token. Keys are planned before certificates, because a
    /// certificate takes its label and `CKA_ID` from its key.
    fn plan(&mut self, items: &[KeyFileItem]) -> Result<(), Failure> {
        let pss_only = [(CKA_ALLOWED_MECHANISMS, pss_only_mechanisms())];
        for item in items {
            match &item.kind {
                KeyFileContent::Private(key) => self.plan_private_key(key, item.name.as_ref(), &[])?,
                KeyFileContent::PssPrivate(key) => {
                    self.plan_private_key(key, item.name.as_ref(), &pss_only)?
                }
                KeyFileContent::Secret(kind, value) => {
                    self.plan_secret_key(*kind, value, item.name.as_ref())?
                }
                _ => {}
            }
        }
        for label in &self.existing_key_labels {
            self.options.closing.check_existing_key(self.session, label)?;
        }
        let attributes = if has_no_private_or_secret_key(items) { self.options.attributes } else { &[] };
        for item in items {
            if let KeyFileContent::Public(info) = &item.kind {
                let mut validated_key = validate_public_key(info)?;
                if parse_rsa_pss_public_key(info).is_some() {
                    validated_key.attributes.extend(pss_only.clone());
                }
                let (id, label) = (
                    self.choose_key_id(CKO_PUBLIC_KEY, &validated_key)?,
                    self.choose_label(item.name.as_ref()),
                );
                self.plan_public_key(validated_key, label, id, attributes)?;
            }
        }
        let file: Vec<_> = certificates(items).map(|(der, _)| der).collect();
        certificates(items).try_for_each(|(der, name)| self.plan_certificate(der, name, &file))?;
        let has_lone_public_key = self.has_new_public_key && has_no_private_or_secret_key(items);
        let no_key = "no private or secret key was imported";
        (self.options.note_option)(self.has_new_key, "--share-with", no_key);
        for option in ["--approvers", "--needs"] {
            (self.options.note_option)(!has_no_private_or_secret_key(items), option, no_key);
        }
        (self.options.note_option)(
            self.has_new_key || has_lone_public_key,
            "--attributes",
            "the import created no key to which the attributes could apply",
        );
        Ok(())
    }

    /// Builds the result to report for the planned import. Fails if the token already has every object, unless
    /// `--skip-existing` is set.
    fn build_result(&self) -> Result<ImportResult, Failure> {
        let reported = self.reported.as_ref();
        let named = reported.map(|reported| (reported.label.clone(), reported.id.clone()));
        let (label, id) = named.or_else(|| self.first_object.clone()).unwrap_or_default();
        let dates = reported.and_then(|reported| reported.dates.clone());
        let dates = dates.or_else(|| self.renewals.first().map(|renewal| renewal.dates.clone()));
        let (created, notes, has_new_key) = (self.created.clone(), self.notes.clone(), self.has_new_key);
        let mut imported =
            ImportResult { label, id, created, has_new_key, dates, notes, ..ImportResult::default() };
        let activates_certificate = |renewal: &Renewal| renewal.activates_stored_certificate(self.session);
        let has_work = !self.new_objects.is_empty() || self.renewals.iter().any(activates_certificate);
        match (self.existing_key_labels.first(), self.existing_public_labels.first()) {
            (Some(existing), _) | (None, Some(existing)) if !has_work => {
                if !self.options.skip_existing {
                    return Err(already_exists_error(existing));
                }
                (imported.label, imported.present) = (existing.clone(), true);
            }
            (Some(existing), _) => {
                imported
                    .notes
                    .push(format!("The key was there already, as {existing}; only the rest is new."));
            }
            _ => {}
        }
        if !self.new_certificates.is_empty() && !self.known_certificates.is_empty() {
            let (new, known) = (format_names(&self.new_certificates), format_names(&self.known_certificates));
            imported.notes.push(format!("New certificates: {new}. Already in the token: {known}."));
        }
        Ok(imported)
    }
}

/// Performs a dry run of [`import_items`], and returns the same result without storing anything. To have the token
/// validate the objects, they are created as session objects and destroyed at once.
#[cfg(unix)]
pub fn preview_import(
    session: &Session,
    options: &ImportSettings<'_>,
    items: &[KeyFileItem],
    fallback_label: &str,
) -> Result<ImportResult, ImportError> {
    let mut planner = ImportPlanner::new(session, options, fallback_label);
    planner.plan(items)?;
    let imported = planner.build_result()?;
    if !planner.new_objects.is_empty() {
        try_as_session_objects(session, planner.new_objects)?;
    }
    Ok(imported)
}

#[cfg(unix)]
fn try_as_session_objects(session: &Session, mut templates: Vec<Template>) -> Result<(), ImportError> {
    use strongroom_model::object::attribute::{CKA_STRONGROOM_APPROVALS_NEEDED, CKA_STRONGROOM_APPROVERS};
    // Session objects cannot have approvers.
    let omitted = [CKA_TOKEN, CKA_DESTROYABLE, CKA_STRONGROOM_APPROVERS, CKA_STRONGROOM_APPROVALS_NEEDED];
    templates.iter_mut().for_each(|template| template.retain(|(kind, _)| !omitted.contains(kind)));
    let objects = session.create(templates, []).map_err(map_object_creation_error)?;
    Ok(session.destroy(objects.unwrap_or_default())?)
}

/// Imports all items of a file atomically.
pub fn import_items(
    session: &Session,
    options: &ImportSettings<'_>,
    items: &[KeyFileItem],
    fallback_label: &str,
) -> Result<ImportResult, ImportError> {
    let mut planner = ImportPlanner::new(session, options, fallback_label);
    planner.plan(items)?;
    for (certificate, id) in planner.id_updates.drain(..) {
        session.modify(certificate, [(CKA_ID, Value::Bytes(id))])?;
    }
    let mut imported = planner.build_result()?;
    if imported.present {
        return Ok(imported);
    }
    let ImportPlanner { new_objects, absent_templates, renewals, .. } = planner;
    if !new_objects.is_empty()
        && session.create(new_objects, absent_templates).map_err(map_object_creation_error)?.is_none()
    {
        // A concurrent import created some of the objects. Plan again, so that they count as existing.
        return import_items(session, options, items, fallback_label);
    }
    for renewal in &renewals {
        imported.finished.extend(renewal.apply(session, &mut imported.notes)?);
    }
    // Read the certificate's label and `CKA_ID` again, because finishing a key rotation has changed them.
    if let Some((der, _)) = certificates(items).next()
        && has_no_private_or_secret_key(items)
        && !imported.finished.is_empty()
        && let Some(key) =
            find_stored(session, CKO_CERTIFICATE, &[(CKA_VALUE, Value::Bytes(der.to_vec()))])?.pop()
    {
        (imported.label, imported.id) =
            (label_of(session, key), AttributeReader { session, key }.bytes(CKA_ID));
    }
    Ok(imported)
}
