//! Plans and performs the import of one file. Its items are validated and compared with the token's objects, and the
//! new objects are then created atomically.

mod renewal;
mod secret;
mod unwrap;

pub use unwrap::plan_unwrap;

use crate::ignored;
use crate::key::attributes::{Assignment, assignment};
use crate::key::describe::AttributeReader;
use crate::key::generate::template;
use crate::output::{Failure, notice, reasons};
use crate::parameters::{Bytes, hex};
use cryptoki_sys::*;
use renewal::{FinishedRotation, Renewal};
use strongroom_base::error::Error;
use strongroom_client::admin::Session;
use strongroom_crypto::Hash;
use strongroom_crypto::pkcs8::PrivateKey;
use strongroom_keyfile::certificate::Certificate;
use strongroom_keyfile::read::{KeyFileContent, KeyFileItem};
use strongroom_keyfile::validation::{ValidatedPublicKey, material, pss_public, public_info, public_key};
use strongroom_model::config::AllowSwitch;
use strongroom_model::mechanism::{self, Mechanism};
use strongroom_model::object::{Template, Value, text};
use strongroom_model::token::Handle;

/// Options for the imported keys.
#[derive(Clone, clap::Args)]
pub struct ImportOptions {
    /// The key's label [default: the name that comes with the key, else the file's name].
    #[arg(long)]
    pub label: Option<String>,
    /// CKA_ID in hex [default: the one that comes with the key, else SHA-1 of the public key].
    #[arg(long, value_name = "HEX", value_parser = hex)]
    pub id: Option<Bytes>,
    /// Attributes of the private or secret key, such as extractable=true. If only a public key is imported, they apply
    /// to it.
    #[arg(long, num_args = 1.., value_name = "NAME=VALUE", value_parser = assignment)]
    pub attributes: Vec<Assignment>,
    /// Users (CU) who may use the key.
    #[arg(long, num_args = 1.., value_name = "NAME", alias = "share-crypto-users")]
    pub share_with: Vec<String>,
    /// Keep an existing certificate with the same key and subject, instead of replacing it with the imported one.
    #[arg(long)]
    pub beside: bool,
    /// Skip what the token already has, without an error.
    #[arg(long)]
    pub skip_existing: bool,
}

/// CKA_ALLOWED_MECHANISMS of a key that may sign with PSS only.
fn pss_mechanisms() -> Value {
    let is_pss = |row: &&Mechanism| row.name.ends_with("RSA_PKCS_PSS");
    Value::Mechanisms(mechanism::all().filter(is_pss).map(|row| row.id).collect())
}

/// Why an import failed: the source is invalid, the key is not extractable, or this token rejects it.
pub enum ImportError {
    Source(Failure),
    #[cfg_attr(windows, expect(dead_code))]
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

/// The result for one source.
#[derive(Default)]
pub struct ImportResult {
    pub label: String,
    pub id: Vec<u8>,
    /// Descriptions of the created objects: `private RSA-3072`, `certificate`.
    pub created: Vec<String>,
    /// Whether everything was already in the token.
    pub present: bool,
    /// The start and end of the validity period of the source's first certificate, in RFC 3339 format.
    pub dates: Option<[String; 2]>,
    pub finished: Vec<FinishedRotation>,
    /// Notices for the user.
    pub notes: Vec<String>,
}

/// Collects the objects to create from one source.
struct ImportPlanner<'a> {
    session: &'a Session,
    placing: &'a ImportOptions,
    /// The label for unnamed objects: the name of their file or token.
    fallback: &'a str,
    new: Vec<Template>,
    /// The search templates that matched no existing object. The token creates the new objects only if these still
    /// match nothing, which detects concurrent imports.
    absent: Vec<Template>,
    created: Vec<String>,
    /// Public keys processed so far: SubjectPublicKeyInfo, label and id.
    processed: Vec<(Vec<u8>, String, Vec<u8>)>,
    /// Labels of private and secret keys that were in the token before.
    present: Vec<String>,
    /// Labels of public keys and certificates that were in the token before.
    existing_public_labels: Vec<String>,
    /// Label and id of the first object.
    first: Option<(String, Vec<u8>)>,
    /// The object shown in the result: the first new private or secret key. If the source has no such key, new or
    /// existing, it is the first new public key or certificate.
    reported: Option<ReportedObject>,
    /// The plan for each certificate.
    renewals: Vec<Renewal>,
    /// Labels of the certificates to store.
    new_certificates: Vec<String>,
    /// Labels of the certificates that the token has already.
    known_certificates: Vec<String>,
    /// Stored certificates that need the CKA_ID of their key.
    id_updates: Vec<(Handle, Vec<u8>)>,
    notes: Vec<String>,
}

/// The label, ID and dates of the one object that is shown in the result row for an imported source.
struct ReportedObject {
    label: String,
    id: Vec<u8>,
    /// The validity of a certificate.
    dates: Option<[String; 2]>,
}

/// Builds a search template for token objects of a class with these attributes.
fn search_template(class: u64, terms: &[Assignment]) -> Template {
    [terms, &[(CKA_CLASS, Value::Ulong(class)), (CKA_TOKEN, Value::Bool(true))]].concat()
}

fn find_stored(session: &Session, class: u64, terms: &[Assignment]) -> Result<Vec<Handle>, Failure> {
    Ok(session.find(search_template(class, terms))?)
}

fn label_of(session: &Session, object: Handle) -> String {
    String::from_utf8_lossy(&AttributeReader { session, key: object }.bytes(CKA_LABEL)).into_owned()
}

impl<'a> ImportPlanner<'a> {
    fn new(session: &'a Session, placing: &'a ImportOptions, fallback: &'a str) -> ImportPlanner<'a> {
        let (new, absent, created, processed) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let (present, beside) = (Vec::new(), Vec::new());
        let (first, renewals) = (None, Vec::new());
        let (reported, notes) = (None, Vec::new());
        ImportPlanner {
            session,
            placing,
            fallback,
            new,
            absent,
            created,
            processed,
            present,
            existing_public_labels: beside,
            first,
            reported,
            renewals,
            notes,
            id_updates: Vec::new(),
            new_certificates: Vec::new(),
            known_certificates: Vec::new(),
        }
    }

    fn report(&mut self, label: &str, id: &[u8], dates: Option<[String; 2]>) {
        self.reported.get_or_insert_with(|| ReportedObject { label: label.into(), id: id.to_vec(), dates });
    }

    /// Returns the label of a token object with these attributes. If there is none, records its absence as a
    /// precondition of the import.
    fn object(&mut self, class: u64, terms: &[Assignment]) -> Result<Option<String>, Failure> {
        match find_stored(self.session, class, terms)?.first() {
            Some(object) => Ok(Some(label_of(self.session, *object))),
            None => {
                self.absent.push(search_template(class, terms));
                Ok(None)
            }
        }
    }

    fn label(&self, name: Option<&String>) -> String {
        self.placing
            .label
            .as_ref()
            .or(name)
            .filter(|name| !name.is_empty())
            .map_or(self.fallback, |name| name)
            .into()
    }

    /// Appends a number to the label if another key from the same source has it, because duplicate labels are
    /// ambiguous.
    fn unique_label(&self, label: String) -> String {
        let is_free = |label: &String| self.processed.iter().all(|(_, used, _)| used != label);
        let numbered = (2..).map(|number| format!("{label}-{number}"));
        std::iter::once(label.clone()).chain(numbered).find(is_free).unwrap_or_default()
    }

    /// Chooses the `CKA_ID` for a key pair. Uses `--id` if specified, then the ID of the same key pair if it is already
    /// in the token, and otherwise an ID computed from the public key.
    fn id(&self, public_key_parts: &ValidatedPublicKey) -> Result<Vec<u8>, Failure> {
        if let Some(Bytes(id)) = &self.placing.id {
            return Ok(id.clone());
        }
        for class in [CKO_PRIVATE_KEY, CKO_PUBLIC_KEY] {
            for found in
                find_stored(self.session, class, std::slice::from_ref(&public_key_parts.search_attribute))?
            {
                let id = AttributeReader { session: self.session, key: found }.bytes(CKA_ID);
                if !id.is_empty() {
                    return Ok(id);
                }
            }
        }
        Ok(public_key_parts.id.clone())
    }

    fn base(class: u64, key_type: u64, label: &str, id: &[u8]) -> Vec<Assignment> {
        let mut base = vec![(CKA_CLASS, Value::Ulong(class)), (CKA_KEY_TYPE, Value::Ulong(key_type))];
        base.push(text(CKA_LABEL, label));
        if !id.is_empty() {
            base.push((CKA_ID, Value::Bytes(id.to_vec())));
        }
        base
    }

    /// Plans the import of a private key and its public key. `restricted` holds the attributes that enforce
    /// restrictions stated in the key file, such as signing with PSS only.
    fn private(
        &mut self,
        key: &PrivateKey,
        name: Option<&String>,
        restricted: &[Assignment],
    ) -> Result<(), Failure> {
        let material = material(key)?;
        let public_key_parts = public_key(&public_info(&material))?;
        if self.processed.iter().any(|(info, ..)| *info == public_key_parts.info) {
            return Ok(());
        }
        let (id, mut label) = (self.id(&public_key_parts)?, self.unique_label(self.label(name)));
        match self.object(CKO_PRIVATE_KEY, std::slice::from_ref(&public_key_parts.search_attribute))? {
            Some(existing) => {
                // The certificate gets the label of the existing key.
                if self.placing.label.is_none() {
                    label.clone_from(&existing);
                }
                self.present.push(existing);
            }
            None => {
                let base = Self::base(CKO_PRIVATE_KEY, public_key_parts.key_type, &label, &id);
                let base = [&base[..], &material, restricted].concat();
                self.new.push(template(base, &self.placing.attributes, &self.placing.share_with));
                self.created.push(format!("private {}", public_key_parts.description));
                self.report(&label, &id, None);
            }
        }
        self.first.get_or_insert((label.clone(), id.clone()));
        self.public(public_key_parts, label, id, &[])
    }

    fn public(
        &mut self,
        public_key_parts: ValidatedPublicKey,
        label: String,
        id: Vec<u8>,
        overrides: &[Assignment],
    ) -> Result<(), Failure> {
        if self.processed.iter().any(|(info, ..)| *info == public_key_parts.info) {
            return Ok(());
        }
        match self.object(CKO_PUBLIC_KEY, std::slice::from_ref(&public_key_parts.search_attribute))? {
            Some(existing) => self.existing_public_labels.push(existing),
            None => {
                let base = [
                    Self::base(CKO_PUBLIC_KEY, public_key_parts.key_type, &label, &id),
                    public_key_parts.attributes,
                ]
                .concat();
                self.new.push(template(base, overrides, &[]));
                self.created.push(format!("public {}", public_key_parts.description));
                if self.present.is_empty() {
                    self.report(&label, &id, None);
                }
            }
        }
        self.first.get_or_insert((label.clone(), id.clone()));
        self.processed.push((public_key_parts.info, label, id));
        Ok(())
    }

    /// Plans to set an existing certificate's `CKA_ID` to the ID of its key, because another program may have stored
    /// the certificate with a different ID.
    fn link_to_key(&mut self, terms: &[Assignment], id: &[u8]) -> Result<(), Failure> {
        for existing in find_stored(self.session, CKO_CERTIFICATE, terms)? {
            if (AttributeReader { session: self.session, key: existing }).bytes(CKA_ID) != id {
                self.id_updates.push((existing, id.to_vec()));
            }
        }
        Ok(())
    }

    /// Plans the import of a certificate. `file` holds all certificates from the same source.
    fn certificate(&mut self, der: &[u8], name: Option<&String>, file: &[&[u8]]) -> Result<(), Failure> {
        let certificate =
            Certificate::parse(der).ok_or_else(|| Failure::new("A certificate in it is damaged."))?;
        let public_key_parts = public_key(&certificate.public_key_info).ok();
        let own = public_key_parts
            .as_ref()
            .and_then(|public_key_parts| {
                self.processed.iter().find(|(info, ..)| *info == public_key_parts.info)
            })
            .cloned();
        let common = certificate.common_names().next().flatten().map(str::to_owned);
        let mut renewal = Renewal::plan(self.session, &certificate, file, self.placing.beside)?;
        let (label, id) = match (own, public_key_parts) {
            (Some((_, label, id)), _) => (label, id),
            (None, public_key_parts) => {
                let only = self.placing.label.as_ref().filter(|_| self.first.is_none());
                let default_label = renewal
                    .inherited_label
                    .as_ref()
                    .or(name)
                    .or(renewal.key_label.as_ref())
                    .or(common.as_ref());
                let label = only.or(default_label).map_or(self.fallback, |name| name);
                let id = match (&public_key_parts, &self.placing.id) {
                    (Some(public_key_parts), _) => self.id(public_key_parts)?,
                    (None, Some(Bytes(id))) => id.clone(),
                    (None, None) => Hash::Sha1.digest(&certificate.public_key_bits).to_vec(),
                };
                (label.to_owned(), id)
            }
        };
        let label = renewal.choose_label(self.session, label);
        let terms =
            [(CKA_SUBJECT, Value::Bytes(certificate.subject)), (CKA_VALUE, Value::Bytes(der.to_vec()))];
        let value = &terms[1];
        if let Some(existing) = self.object(CKO_CERTIFICATE, &terms)? {
            self.known_certificates.push(existing.clone());
            self.existing_public_labels.push(existing);
            self.link_to_key(&terms, &id)?;
            self.renewals.push(renewal);
        } else if !self.new.iter().any(|template| template.contains(value)) {
            self.new.push(vec![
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
            if self.present.is_empty() {
                self.report(&label, &id, Some(renewal.dates.clone()));
            }
            self.renewals.push(renewal);
        }
        self.first.get_or_insert((label, id));
        Ok(())
    }
}

fn already_exists_error(label: &str) -> Failure {
    Failure::new(format!("It is there already, as {label}."))
        .next("--skip-existing treats that as success; `strongroom key list` shows it.")
}

/// Converts an error from object creation. If the token rejected a weak RSA key, adds advice. That case is recognised
/// by the name of the `[slot.allow]` setting in the logged cause.
fn creation_failure(error: Error) -> ImportError {
    let (option, logged) = (AllowSwitch::WeakRsaKeys.name(), reasons());
    let is_weak = logged.iter().any(|reason| reason.contains(option));
    logged.into_iter().for_each(notice);
    if !is_weak {
        return error.into();
    }
    let next = format!(
        "generate a new key; or set `{option} = true` in the token's [slot.allow], and import it again."
    );
    Failure::new("Its RSA key is weak; nothing was imported.").next(next).into()
}

fn format_labels(labels: &[String]) -> String {
    const MAX_LISTED: usize = 10;
    match labels.split_at_checked(MAX_LISTED) {
        Some((first, more @ [_, ..])) => format!("{} and {} more", first.join(", "), more.len()),
        _ => labels.join(", "),
    }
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
    /// Decides which objects to create, without changing the token. Keys go first, because certificates take their
    /// label and id from them.
    fn plan(&mut self, items: &[KeyFileItem]) -> Result<(), Failure> {
        let pss_only = [(CKA_ALLOWED_MECHANISMS, pss_mechanisms())];
        for item in items {
            match &item.kind {
                KeyFileContent::Private(key) => self.private(key, item.name.as_ref(), &[])?,
                KeyFileContent::PssPrivate(key) => self.private(key, item.name.as_ref(), &pss_only)?,
                KeyFileContent::Secret(kind, value) => self.secret(*kind, value, item.name.as_ref())?,
                _ => {}
            }
        }
        let attributes = if has_no_private_or_secret_key(items) { &self.placing.attributes[..] } else { &[] };
        for item in items {
            if let KeyFileContent::Public(info) = &item.kind {
                let mut public_key_parts = public_key(info)?;
                if pss_public(info).is_some() {
                    public_key_parts.attributes.extend(pss_only.clone());
                }
                let (id, label) = (self.id(&public_key_parts)?, self.label(item.name.as_ref()));
                self.public(public_key_parts, label, id, attributes)?;
            }
        }
        let file: Vec<_> = certificates(items).map(|(der, _)| der).collect();
        certificates(items).try_for_each(|(der, name)| self.certificate(der, name, &file))?;
        let has = |class: &str| self.created.iter().any(|object| object.starts_with(class));
        let has_key = has("private") || has("secret");
        let has_lone_public_key = has("public") && has_no_private_or_secret_key(items);
        ignored::warn_unless(has_key, "--share-with", "no private or secret key was imported");
        ignored::warn_unless(
            has_key || has_lone_public_key,
            "--attributes",
            "no key was imported that it applies to",
        );
        Ok(())
    }

    /// Returns the result that the plan will have. Fails if everything already exists, unless --skip-existing is set.
    fn result(&self) -> Result<ImportResult, Failure> {
        let reported = self.reported.as_ref();
        let named = reported.map(|reported| (reported.label.clone(), reported.id.clone()));
        let (label, id) = named.or_else(|| self.first.clone()).unwrap_or_default();
        let dates = reported.and_then(|reported| reported.dates.clone());
        let dates = dates.or_else(|| self.renewals.first().map(|renewal| renewal.dates.clone()));
        let (created, notes) = (self.created.clone(), self.notes.clone());
        let mut imported = ImportResult { label, id, created, dates, notes, ..ImportResult::default() };
        let activates = |renewal: &Renewal| renewal.activates_stored(self.session);
        let has_work = !self.new.is_empty() || self.renewals.iter().any(activates);
        match (self.present.first(), self.existing_public_labels.first()) {
            (Some(existing), _) | (None, Some(existing)) if !has_work => {
                if !self.placing.skip_existing {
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
            let (new, known) =
                (format_labels(&self.new_certificates), format_labels(&self.known_certificates));
            imported.notes.push(format!("New certificates: {new}. Already in the token: {known}."));
        }
        Ok(imported)
    }
}

/// Performs a dry run of [`import_items`], and returns the same result without storing anything. To have the token
/// validate the objects, they are created as session objects and destroyed at once.
#[cfg(unix)]
pub fn preview(
    session: &Session,
    placing: &ImportOptions,
    items: &[KeyFileItem],
    fallback: &str,
) -> Result<ImportResult, ImportError> {
    let mut planner = ImportPlanner::new(session, placing, fallback);
    planner.plan(items)?;
    let imported = planner.result()?;
    if !planner.new.is_empty() {
        for (_, value) in planner.new.iter_mut().flatten().filter(|(kind, _)| *kind == CKA_TOKEN) {
            *value = Value::Bool(false);
        }
        let objects = session.create(planner.new, []).map_err(creation_failure)?;
        session.destroy(objects.unwrap_or_default())?;
    }
    Ok(imported)
}

/// Imports all items of a file atomically.
pub fn import_items(
    session: &Session,
    placing: &ImportOptions,
    items: &[KeyFileItem],
    fallback: &str,
) -> Result<ImportResult, ImportError> {
    let mut planner = ImportPlanner::new(session, placing, fallback);
    planner.plan(items)?;
    for (certificate, id) in planner.id_updates.drain(..) {
        session.modify(certificate, [(CKA_ID, Value::Bytes(id))])?;
    }
    let mut imported = planner.result()?;
    if imported.present {
        return Ok(imported);
    }
    let ImportPlanner { new, absent, renewals, .. } = planner;
    if !new.is_empty() && session.create(new, absent).map_err(creation_failure)?.is_none() {
        // A concurrent import created some of the objects. Plan again, so that they count as existing.
        return import_items(session, placing, items, fallback);
    }
    for renewal in &renewals {
        imported.finished.extend(renewal.apply(session, &mut imported.notes)?);
    }
    // Finishing a rotation changes the certificate's label and CKA_ID.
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
