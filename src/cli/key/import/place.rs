//! Plans and performs the import of one file. Its items are validated and compared with the token's objects, and the
//! new objects are then created atomically.

mod renewal;
mod secret;

use crate::ignored;
use crate::key::attributes::{Assignment, assignment};
use crate::key::describe::Seen;
use crate::key::generate::template;
use crate::output::{Failure, notice, reasons};
use crate::parameters::{Bytes, hex};
use cryptoki_sys::*;
use renewal::{FinishedRotation, Renewal};
use strongroom_base::error::Error;
use strongroom_client::admin::Session;
use strongroom_crypto::Hash;
use strongroom_crypto::pkcs8::PrivateKey;
use strongroom_keyfile::read::{Item, Kind};
use strongroom_keyfile::sound::{Half, material, pss_public, public_info, public_key};
use strongroom_model::config::Switch;
use strongroom_model::mechanism::{self, Mechanism};
use strongroom_model::object::{Template, Value, text};
use strongroom_model::token::Handle;
use x509_parser::parse_x509_certificate;

/// Options for the imported keys.
#[derive(Clone, clap::Args)]
pub struct Placing {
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
    /// Keep the certificate that a renewed one would replace: one of the same key and subject.
    #[arg(long)]
    pub beside: bool,
    /// Skip what the token already has, without an error.
    #[arg(long)]
    pub skip_existing: bool,
}

/// CKA_ALLOWED_MECHANISMS of a key that may sign with PSS only.
fn pss() -> Value {
    let is_pss = |row: &&Mechanism| row.name.ends_with("RSA_PKCS_PSS");
    Value::Mechanisms(mechanism::all().filter(is_pss).map(|row| row.id).collect())
}

/// Why an import failed: the source is invalid, the key is not extractable, or this token rejects it.
pub enum Refused {
    Source(Failure),
    #[cfg_attr(windows, expect(dead_code))]
    NotExtractable(Failure),
    Token(Error),
}

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Refused {
        Refused::Source(failure)
    }
}

impl From<Error> for Refused {
    fn from(error: Error) -> Refused {
        Refused::Token(error)
    }
}

/// The result for one source.
#[derive(Default)]
pub struct Placed {
    pub label: String,
    pub id: Vec<u8>,
    /// Descriptions of the created objects: `private RSA-3072`, `certificate`.
    pub made: Vec<String>,
    /// Whether everything was already in the token.
    pub present: bool,
    /// When its first certificate becomes valid and when it expires, as RFC 3339.
    pub dates: Option<[String; 2]>,
    pub finished: Vec<FinishedRotation>,
    /// Notices for the user.
    pub notes: Vec<String>,
}

/// Collects the objects to create from one source.
struct Placer<'a> {
    session: &'a Session,
    placing: &'a Placing,
    /// The label for unnamed objects: the name of their file or token.
    fallback: &'a str,
    new: Vec<Template>,
    /// Searches that found nothing. Creation requires that they still find nothing, which detects concurrent imports.
    absent: Vec<Template>,
    made: Vec<String>,
    /// Public keys processed so far: SubjectPublicKeyInfo, label and id.
    done: Vec<(Vec<u8>, String, Vec<u8>)>,
    /// Labels of private and secret keys that were in the token before.
    present: Vec<String>,
    /// Labels of public keys and certificates that were in the token before.
    beside: Vec<String>,
    /// Label and id of the first object.
    first: Option<(String, Vec<u8>)>,
    /// The object to report: the first new key; or, unless a key was there before, the first new object.
    reported: Option<Reported>,
    /// The plan for each certificate.
    renewals: Vec<Renewal>,
    /// Labels of the certificates to store.
    new_certificates: Vec<String>,
    /// Labels of the certificates that the token has already.
    known_certificates: Vec<String>,
    /// Stored certificates that need the CKA_ID of their key.
    joins: Vec<(Handle, Vec<u8>)>,
    notes: Vec<String>,
}

/// The object that represents its source in the result.
struct Reported {
    label: String,
    id: Vec<u8>,
    /// The validity of a certificate.
    dates: Option<[String; 2]>,
}

/// Builds a search template for token objects of a class with these attributes.
fn like(class: u64, terms: &[Assignment]) -> Template {
    [terms, &[(CKA_CLASS, Value::Ulong(class)), (CKA_TOKEN, Value::Bool(true))]].concat()
}

fn stored(session: &Session, class: u64, terms: &[Assignment]) -> Result<Vec<Handle>, Failure> {
    Ok(session.find(like(class, terms))?)
}

fn label_of(session: &Session, object: Handle) -> String {
    String::from_utf8_lossy(&Seen { session, key: object }.bytes(CKA_LABEL)).into_owned()
}

impl<'a> Placer<'a> {
    fn new(session: &'a Session, placing: &'a Placing, fallback: &'a str) -> Placer<'a> {
        let (new, absent, made, done) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let (present, beside) = (Vec::new(), Vec::new());
        let (first, renewals) = (None, Vec::new());
        let (reported, notes) = (None, Vec::new());
        Placer {
            session,
            placing,
            fallback,
            new,
            absent,
            made,
            done,
            present,
            beside,
            first,
            reported,
            renewals,
            notes,
            joins: Vec::new(),
            new_certificates: Vec::new(),
            known_certificates: Vec::new(),
        }
    }

    fn report(&mut self, label: &str, id: &[u8], dates: Option<[String; 2]>) {
        self.reported.get_or_insert_with(|| Reported { label: label.into(), id: id.to_vec(), dates });
    }

    /// Returns the label of a token object with these attributes. If there is none, records its absence as a
    /// precondition of the import.
    fn there(&mut self, class: u64, terms: &[Assignment]) -> Result<Option<String>, Failure> {
        match stored(self.session, class, terms)?.first() {
            Some(there) => Ok(Some(label_of(self.session, *there))),
            None => {
                self.absent.push(like(class, terms));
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
    fn unused(&self, label: String) -> String {
        let is_free = |label: &String| self.done.iter().all(|(_, used, _)| used != label);
        let numbered = (2..).map(|number| format!("{label}-{number}"));
        std::iter::once(label.clone()).chain(numbered).find(is_free).unwrap_or_default()
    }

    /// The CKA_ID for a public key: the one of --id, else that of the same key pair in the token, else one computed
    /// from the key.
    fn id(&self, half: &Half) -> Result<Vec<u8>, Failure> {
        if let Some(Bytes(id)) = &self.placing.id {
            return Ok(id.clone());
        }
        for class in [CKO_PRIVATE_KEY, CKO_PUBLIC_KEY] {
            for found in stored(self.session, class, std::slice::from_ref(&half.term))? {
                let id = Seen { session: self.session, key: found }.bytes(CKA_ID);
                if !id.is_empty() {
                    return Ok(id);
                }
            }
        }
        Ok(half.id.clone())
    }

    fn base(class: u64, key_type: u64, label: &str, id: &[u8]) -> Vec<Assignment> {
        let mut base = vec![(CKA_CLASS, Value::Ulong(class)), (CKA_KEY_TYPE, Value::Ulong(key_type))];
        base.push(text(CKA_LABEL, label));
        if !id.is_empty() {
            base.push((CKA_ID, Value::Bytes(id.to_vec())));
        }
        base
    }

    /// `restricted`: attributes that follow from limits in the file, such as PSS only.
    fn private(
        &mut self,
        key: &PrivateKey,
        name: Option<&String>,
        restricted: &[Assignment],
    ) -> Result<(), Failure> {
        let material = material(key)?;
        let half = public_key(&public_info(&material))?;
        if self.done.iter().any(|(info, ..)| *info == half.info) {
            return Ok(());
        }
        let (id, mut label) = (self.id(&half)?, self.unused(self.label(name)));
        match self.there(CKO_PRIVATE_KEY, std::slice::from_ref(&half.term))? {
            Some(there) => {
                // The certificate gets the label of the existing key.
                if self.placing.label.is_none() {
                    label.clone_from(&there);
                }
                self.present.push(there);
            }
            None => {
                let base = Self::base(CKO_PRIVATE_KEY, half.key_type, &label, &id);
                let base = [&base[..], &material, restricted].concat();
                self.new.push(template(base, &self.placing.attributes, &self.placing.share_with));
                self.made.push(format!("private {}", half.said));
                self.report(&label, &id, None);
            }
        }
        self.first.get_or_insert((label.clone(), id.clone()));
        self.public(half, label, id, &[])
    }

    fn public(&mut self, half: Half, label: String, id: Vec<u8>, said: &[Assignment]) -> Result<(), Failure> {
        if self.done.iter().any(|(info, ..)| *info == half.info) {
            return Ok(());
        }
        match self.there(CKO_PUBLIC_KEY, std::slice::from_ref(&half.term))? {
            Some(there) => self.beside.push(there),
            None => {
                let base = [Self::base(CKO_PUBLIC_KEY, half.key_type, &label, &id), half.parts].concat();
                self.new.push(template(base, said, &[]));
                self.made.push(format!("public {}", half.said));
                if self.present.is_empty() {
                    self.report(&label, &id, None);
                }
            }
        }
        self.first.get_or_insert((label.clone(), id.clone()));
        self.done.push((half.info, label, id));
        Ok(())
    }

    /// Plans to set the CKA_ID of an existing certificate to that of its key. Another program may have stored it with a
    /// different one.
    fn join_key(&mut self, terms: &[Assignment], id: &[u8]) -> Result<(), Failure> {
        for there in stored(self.session, CKO_CERTIFICATE, terms)? {
            if (Seen { session: self.session, key: there }).bytes(CKA_ID) != id {
                self.joins.push((there, id.to_vec()));
            }
        }
        Ok(())
    }

    /// `file`: all certificates of the same source.
    fn certificate(&mut self, der: &[u8], name: Option<&String>, file: &[&[u8]]) -> Result<(), Failure> {
        let broken = || Failure::new("A certificate in it is damaged.");
        let (rest, certificate) = parse_x509_certificate(der).map_err(|_| broken())?;
        if !rest.is_empty() {
            return Err(broken());
        }
        let info = certificate.public_key();
        let half = public_key(info.raw).ok();
        let own =
            half.as_ref().and_then(|half| self.done.iter().find(|(info, ..)| *info == half.info)).cloned();
        let common = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let common = common.map(str::to_owned);
        let mut renewal = Renewal::plan(self.session, (der, &certificate), file, self.placing.beside)?;
        let (label, id) = match (own, half) {
            (Some((_, label, id)), _) => (label, id),
            (None, half) => {
                let only = self.placing.label.as_ref().filter(|_| self.first.is_none());
                let usual = renewal
                    .inherited_label
                    .as_ref()
                    .or(name)
                    .or(renewal.key_label.as_ref())
                    .or(common.as_ref());
                let label = only.or(usual).map_or(self.fallback, |name| name);
                let id = match (&half, &self.placing.id) {
                    (Some(half), _) => self.id(half)?,
                    (None, Some(Bytes(id))) => id.clone(),
                    (None, None) => Hash::Sha1.digest(&info.subject_public_key.data).to_vec(),
                };
                (label.to_owned(), id)
            }
        };
        let label = renewal.choose_label(self.session, label);
        let terms = [
            (CKA_SUBJECT, Value::Bytes(certificate.subject().as_raw().to_vec())),
            (CKA_VALUE, Value::Bytes(der.to_vec())),
        ];
        let value = &terms[1];
        if let Some(there) = self.there(CKO_CERTIFICATE, &terms)? {
            self.known_certificates.push(there.clone());
            self.beside.push(there);
            self.join_key(&terms, &id)?;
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
            self.made.push("certificate".into());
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

fn there_already(label: &str) -> Failure {
    Failure::new(format!("It is there already, as {label}."))
        .next("--skip-existing treats that as success; `strongroom key list` shows it.")
}

/// Explains the token's refusal of a weak RSA key, which it reports as a reason that names the option.
fn creation_failure(error: Error) -> Refused {
    let (option, logged) = (Switch::WeakRsaKeys.name(), reasons());
    let is_weak = logged.iter().any(|reason| reason.contains(option));
    logged.into_iter().for_each(notice);
    if !is_weak {
        return error.into();
    }
    let next =
        format!("generate a new key; or set `{option} = true` in the token's [slot.allow], and import it again.");
    Failure::new("Its RSA key is weak; nothing was imported.").next(next).into()
}

fn listed(labels: &[String]) -> String {
    const MAX_LISTED: usize = 10;
    match labels.split_at_checked(MAX_LISTED) {
        Some((first, more @ [_, ..])) => format!("{} and {} more", first.join(", "), more.len()),
        _ => labels.join(", "),
    }
}

fn certificates(items: &[Item]) -> impl Iterator<Item = (&[u8], Option<&String>)> {
    items.iter().filter_map(|item| match &item.kind {
        Kind::Certificate(der) => Some((&der[..], item.name.as_ref())),
        _ => None,
    })
}

fn has_no_private_or_secret_key(items: &[Item]) -> bool {
    items.iter().all(|item| matches!(item.kind, Kind::Public(_) | Kind::Certificate(_)))
}

impl Placer<'_> {
    /// Decides which objects to create, without changing the token. Keys go first, because certificates take their
    /// label and id from them.
    fn plan(&mut self, items: &[Item]) -> Result<(), Failure> {
        let pss_only = [(CKA_ALLOWED_MECHANISMS, pss())];
        for item in items {
            match &item.kind {
                Kind::Private(key) => self.private(key, item.name.as_ref(), &[])?,
                Kind::PssPrivate(key) => self.private(key, item.name.as_ref(), &pss_only)?,
                Kind::Secret(kind, value) => self.secret(*kind, value, item.name.as_ref())?,
                _ => {}
            }
        }
        let attributes = if has_no_private_or_secret_key(items) { &self.placing.attributes[..] } else { &[] };
        for item in items {
            if let Kind::Public(info) = &item.kind {
                let mut half = public_key(info)?;
                if pss_public(info).is_some() {
                    half.parts.extend(pss_only.clone());
                }
                let (id, label) = (self.id(&half)?, self.label(item.name.as_ref()));
                self.public(half, label, id, attributes)?;
            }
        }
        let file: Vec<_> = certificates(items).map(|(der, _)| der).collect();
        certificates(items).try_for_each(|(der, name)| self.certificate(der, name, &file))?;
        let has = |class: &str| self.made.iter().any(|object| object.starts_with(class));
        let has_key = has("private") || has("secret");
        let has_lone_public_key = has("public") && has_no_private_or_secret_key(items);
        ignored::unless(has_key, "--share-with", "no private or secret key was imported");
        ignored::unless(
            has_key || has_lone_public_key,
            "--attributes",
            "no key was imported that it applies to",
        );
        Ok(())
    }

    /// Returns the result that the plan will have. Fails if everything already exists, unless --skip-existing is set.
    fn result(&self) -> Result<Placed, Failure> {
        let reported = self.reported.as_ref();
        let named = reported.map(|reported| (reported.label.clone(), reported.id.clone()));
        let (label, id) = named.or_else(|| self.first.clone()).unwrap_or_default();
        let dates = reported.and_then(|reported| reported.dates.clone());
        let dates = dates.or_else(|| self.renewals.first().map(|renewal| renewal.dates.clone()));
        let (made, notes) = (self.made.clone(), self.notes.clone());
        let mut placed = Placed { label, id, made, dates, notes, ..Placed::default() };
        let activates = |renewal: &Renewal| renewal.activates_stored(self.session);
        let has_work = !self.new.is_empty() || self.renewals.iter().any(activates);
        match (self.present.first(), self.beside.first()) {
            (Some(there), _) | (None, Some(there)) if !has_work => {
                if !self.placing.skip_existing {
                    return Err(there_already(there));
                }
                (placed.label, placed.present) = (there.clone(), true);
            }
            (Some(there), _) => {
                placed.notes.push(format!("The key was there already, as {there}; only the rest is new."));
            }
            _ => {}
        }
        if !self.new_certificates.is_empty() && !self.known_certificates.is_empty() {
            let (new, known) = (listed(&self.new_certificates), listed(&self.known_certificates));
            placed.notes.push(format!("New certificates: {new}. Already in the token: {known}."));
        }
        Ok(placed)
    }
}

/// Returns what [`import_items`] would, without storing anything. The token validates the objects as session objects,
/// which are destroyed at once.
#[cfg(unix)]
pub fn preview(
    session: &Session,
    placing: &Placing,
    items: &[Item],
    fallback: &str,
) -> Result<Placed, Refused> {
    let mut placer = Placer::new(session, placing, fallback);
    placer.plan(items)?;
    let placed = placer.result()?;
    if !placer.new.is_empty() {
        for (_, value) in placer.new.iter_mut().flatten().filter(|(kind, _)| *kind == CKA_TOKEN) {
            *value = Value::Bool(false);
        }
        let objects = session.create(placer.new, []).map_err(creation_failure)?;
        session.destroy(objects.unwrap_or_default())?;
    }
    Ok(placed)
}

/// Imports all items of a file atomically.
pub fn place(
    session: &Session,
    placing: &Placing,
    items: &[Item],
    fallback: &str,
) -> Result<Placed, Refused> {
    let mut placer = Placer::new(session, placing, fallback);
    placer.plan(items)?;
    for (certificate, id) in placer.joins.drain(..) {
        session.modify(certificate, [(CKA_ID, Value::Bytes(id))])?;
    }
    let mut placed = placer.result()?;
    if placed.present {
        return Ok(placed);
    }
    let Placer { new, absent, renewals, .. } = placer;
    if !new.is_empty() && session.create(new, absent).map_err(creation_failure)?.is_none() {
        // A concurrent import created some of the objects. Plan again, so that they count as existing.
        return place(session, placing, items, fallback);
    }
    for renewal in &renewals {
        placed.finished.extend(renewal.apply(session, &mut placed.notes)?);
    }
    // Finishing a rotation changes the certificate's label and CKA_ID.
    if let Some((der, _)) = certificates(items).next()
        && has_no_private_or_secret_key(items)
        && !placed.finished.is_empty()
        && let Some(key) = stored(session, CKO_CERTIFICATE, &[(CKA_VALUE, Value::Bytes(der.to_vec()))])?.pop()
    {
        (placed.label, placed.id) = (label_of(session, key), Seen { session, key }.bytes(CKA_ID));
    }
    Ok(placed)
}

/// The import plan for a wrapped key, derived from a temporary session copy of it.
pub struct Settled {
    pub label: String,
    pub id: Option<Vec<u8>>,
    pub said: String,
    pub present: bool,
    /// Search templates that would detect a concurrent import of the same key.
    pub absent: Vec<Template>,
    /// The template for its public key, if the token does not have that yet.
    pub public: Option<Template>,
}

pub fn final_place(
    session: &Session,
    placing: &Placing,
    seen: Handle,
    fallback: &str,
) -> Result<Settled, Failure> {
    let placer = Placer::new(session, placing, fallback);
    let info = Seen { session, key: seen }.bytes(CKA_PUBLIC_KEY_INFO);
    let label = placer.label(None);
    let found = match info.is_empty() {
        true => {
            let kinds = [CKA_KEY_TYPE, CKA_CHECK_VALUE, CKA_VALUE_LEN];
            let values = session.attributes(seen, kinds)?;
            let bits = values.get(2).and_then(|value| match value {
                Ok(Value::Ulong(length)) => Some(length * 8),
                _ => None,
            });
            let mut same: Vec<_> =
                kinds.into_iter().zip(values).filter_map(|(kind, value)| Some((kind, value.ok()?))).collect();
            same.push(text(CKA_LABEL, &label));
            let id = placing.id.as_ref().map(|Bytes(id)| id.clone());
            let present = !stored(session, CKO_SECRET_KEY, &same)?.is_empty();
            Settled {
                absent: vec![like(CKO_SECRET_KEY, &same)],
                label,
                id,
                said: format!("secret {} bits", bits.unwrap_or_default()),
                present,
                public: None,
            }
        }
        false => {
            let half = public_key(&info)?;
            let (id, term) = (placer.id(&half)?, std::slice::from_ref(&half.term));
            let there = stored(session, CKO_PRIVATE_KEY, term)?;
            let lacking = stored(session, CKO_PUBLIC_KEY, term)?.is_empty();
            let base = [Placer::base(CKO_PUBLIC_KEY, half.key_type, &label, &id), half.parts].concat();
            let public = lacking.then(|| template(base, &[], &[]));
            let label = there.first().map_or(label, |there| label_of(session, *there));
            Settled {
                absent: vec![like(CKO_PRIVATE_KEY, term)],
                label,
                id: Some(id),
                said: format!("private {}", half.said),
                present: !there.is_empty(),
                public,
            }
        }
    };
    match found.present && !placing.skip_existing {
        true => Err(there_already(&found.label)),
        false => Ok(found),
    }
}
