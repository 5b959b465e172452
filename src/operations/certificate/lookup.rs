//! Finds certificates in the token by label or ID, or by their key, and builds certificate chains.

use super::validity::preference;
use super::verify::is_signed_by;
use crate::certificate::bytes;
use crate::key::find::{NameMatches, find_by_name, find_namesakes};
use crate::key::namesakes::{prefer_own, read_source, select_own};
use cryptoki_sys::*;
use der::asn1::OctetString;
use der::oid::AssociatedOid;
use der::oid::db::rfc5280;
use der::{Decode, Encode};
use std::cmp::Reverse;
use std::time::SystemTime;
use strongroom_base::notices::queue_notice;
use strongroom_client::admin::Session;
use strongroom_keyfile::x509::SignedStructure;
use strongroom_model::ber::with_minimal_lengths;
use strongroom_model::object::attribute::{
    CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SERIES, CKA_STRONGROOM_VERSION, Value,
};
use strongroom_model::object::certificate::CertificateStatus;
use strongroom_model::object::source::ObjectSource;
use strongroom_model::token::Handle;
use strongroom_model::x509::Certificate;
use strongroom_model::x509::names::format_name;
use strongroom_protocol::admin::report::{Failure, failure};
use x509_cert::ext::Extension;
use x509_cert::ext::pkix::{AuthorityKeyIdentifier, SubjectAltName, SubjectKeyIdentifier};
use x509_cert::name::Name;
use x509_cert::spki::SubjectPublicKeyInfoOwned;

/// A parsed X.509 certificate that is stored in the token.
#[derive(Clone)]
pub struct StoredCertificate {
    pub label: String,
    pub der: Vec<u8>,
    unique_id: Vec<u8>,
    source: ObjectSource,
    parsed: Certificate,
    subject: Name,
    issuer: Name,
}

impl StoredCertificate {
    /// Parses a DER certificate. Returns `None` if the certificate, its subject or its issuer is malformed.
    fn parse(
        der: Vec<u8>,
        label: String,
        unique_id: Vec<u8>,
        source: ObjectSource,
    ) -> Option<StoredCertificate> {
        let parsed = Certificate::parse(&der)?;
        let decode = |name| Name::from_der(&with_minimal_lengths(name)).ok();
        let (subject, issuer) = (decode(&parsed.subject)?, decode(&parsed.issuer)?);
        Some(StoredCertificate { label, der, unique_id, source, parsed, subject, issuer })
    }

    /// Returns all certificates that are visible to the session and can be parsed.
    fn load_all(session: &Session) -> Result<Vec<StoredCertificate>, Failure> {
        let template = [(CKA_CLASS, Value::Ulong(CKO_CERTIFICATE))];
        let kinds = [CKA_LABEL, CKA_VALUE, CKA_UNIQUE_ID, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_GIVEN_BY];
        let rows = session.list(template, kinds, usize::MAX)?.0;
        let stored = rows.iter().filter_map(|row| {
            let bytes = |at: usize| row.get(at)?.as_ref().ok()?.bytes().map(<[u8]>::to_vec);
            let label = String::from_utf8_lossy(&bytes(0).unwrap_or_default()).into_owned();
            StoredCertificate::parse(bytes(1)?, label, bytes(2)?, ObjectSource::from_row(row))
        });
        Ok(stored.collect())
    }

    pub fn subject(&self) -> &Name {
        &self.subject
    }

    pub fn alternative_names(&self) -> Option<Extension> {
        self.parsed.copy_extension(SubjectAltName::OID)
    }

    pub fn key_identifier(&self) -> Option<OctetString> {
        self.parsed.decode_extension::<SubjectKeyIdentifier>().ok().flatten().map(|identifier| identifier.0)
    }

    /// Returns whether this certificate is for `key`. Only the public key bits are compared, because a certificate may
    /// restrict an RSA key to PSS, which changes the algorithm's OID.
    pub fn is_for_key(&self, key: &SubjectPublicKeyInfoOwned) -> bool {
        self.parsed.public_key_bits == key.subject_public_key.raw_bytes()
    }

    fn has_same_key(&self, other: &StoredCertificate) -> bool {
        self.parsed.public_key_bits == other.parsed.public_key_bits
    }

    /// Verifies this certificate's signature with an encoded public key. Returns `None` if that is not possible.
    fn verify_with(&self, session: &Session, key: &[u8]) -> Option<bool> {
        is_signed_by(session, &SignedStructure::from_der(&self.der).ok()?, key).ok()
    }

    /// Returns whether the key of this certificate signed `other`. If the signature algorithm is not accepted (SHA-1,
    /// for example), only the issuer name and the key identifiers are compared.
    fn has_issued(&self, session: &Session, other: &StoredCertificate) -> bool {
        if format_name(self.subject()).to_lowercase() != format_name(&other.issuer).to_lowercase() {
            return false;
        }
        other.verify_with(session, &self.parsed.public_key_info).unwrap_or_else(|| {
            let authority = other.parsed.decode_extension::<AuthorityKeyIdentifier>().ok().flatten();
            let wanted = authority.and_then(|authority| authority.key_identifier);
            wanted.zip(self.key_identifier()).is_none_or(|(wanted, own)| wanted == own)
        })
    }
}

/// Finds the certificate with this label or ID. Fails unless exactly one matches.
fn find_certificate_by_name(session: &Session, name: &str) -> Result<Handle, Failure> {
    select_only_certificate(name, &find_by_name(session, name, &[CKO_CERTIFICATE])?)
}

fn select_only_certificate(name: &str, found: &[Handle]) -> Result<Handle, Failure> {
    match *found {
        [one] => Ok(one),
        [] => Err(failure!("There is no certificate {name}.")
            .hint("run `strongroom certificate list` to see the available certificates.")),
        _ => Err(failure!("{} certificates are named {name}.", found.len())
            .hint("select one certificate by its ID: `strongroom certificate list`.")),
    }
}

/// Finds a certificate by its label or ID. If none matches, finds a key with that label or ID, and returns the key's
/// best certificate (normally the valid one that expires last).
pub fn find_by_name_or_key(session: &Session, name: &str) -> Result<Handle, Failure> {
    find_certificate(session, name, false)
}

/// Like [`find_by_name_or_key`], but fails if the key has several certificates.
pub fn find_by_name_or_unambiguous_key(session: &Session, name: &str) -> Result<Handle, Failure> {
    find_certificate(session, name, true)
}

fn find_certificate(session: &Session, name: &str, must_be_only: bool) -> Result<Handle, Failure> {
    let NameMatches { objects: named, is_undisputed } = find_namesakes(session, name, &[CKO_CERTIFICATE])?;
    if is_undisputed || must_be_only && !named.is_empty() {
        return select_only_certificate(name, &named);
    }
    let mut named = prefer_own(session, name, named)?;
    let mut keys: Vec<(Handle, _)> = Vec::new();
    for key in find_by_name(session, name, &[CKO_PRIVATE_KEY, CKO_PUBLIC_KEY])? {
        let info =
            read_public_key_info(session, key)?.filter(|info| keys.iter().all(|(_, other)| other != info));
        keys.extend(info.map(|info| (key, info)));
    }
    let all = StoredCertificate::load_all(session)?;
    if let [(handle, key)] = &keys[..] {
        named = KeyCertificates::new(session, *handle)?.drop_foreign_namesakes(named, &all, key)?;
    } else {
        let sources =
            keys.iter().map(|(key, _)| read_source(session, *key)).collect::<Result<Vec<_>, _>>()?;
        // If several users have a key of this name, nothing says whose certificate is meant.
        if sources.iter().any(|source| *source != sources[0]) {
            named = select_own(session, &named)?;
        }
    }
    if !named.is_empty() {
        let found = select_only_certificate(name, &named)?;
        let der = bytes(session, found, CKA_VALUE)?;
        if all.iter().any(|one| one.der == der && keys.iter().any(|(_, key)| !one.is_for_key(key))) {
            queue_notice(format!(
                "Warning: the certificate {name} is not for the key {name}. That key's ID selects its own certificate."
            ));
        }
        return Ok(found);
    }
    match &keys[..] {
        [] => select_only_certificate(name, &named),
        [(_, key)] if must_be_only && all.iter().filter(|one| one.is_for_key(key)).count() > 1 => {
            Err(failure!("The key {name} has several certificates.")
                .hint("select one certificate by its label or ID: `strongroom certificate list`."))
        }
        [(handle, key)] => match KeyCertificates::new(session, *handle)?.find_preferred(&all, key) {
            Some(found) => find_certificate_by_name(session, &String::from_utf8_lossy(&found.unique_id)),
            None => {
                Err(failure!("There is no certificate named {name}, and the key {name} has no certificate.")
                    .hint("import a certificate with `strongroom certificate import FILE`."))
            }
        },
        _ => Err(failure!("{} keys are named {name}.", keys.len())
            .hint("select the certificate by its ID: `strongroom certificate list`.")),
    }
}

fn read_public_key_info(
    session: &Session,
    key: Handle,
) -> Result<Option<SubjectPublicKeyInfoOwned>, Failure> {
    Ok(SubjectPublicKeyInfoOwned::from_der(&bytes(session, key, CKA_PUBLIC_KEY_INFO)?).ok())
}

/// Judges the certificates for one key. Any user can store a certificate for any public key.
struct KeyCertificates<'a> {
    session: &'a Session,
    key: ObjectSource,
    caller: Option<String>,
}

impl KeyCertificates<'_> {
    fn new(session: &Session, key: Handle) -> Result<KeyCertificates<'_>, Failure> {
        let caller = session.current_user()?.map(|user| user.name);
        Ok(KeyCertificates { session, key: read_source(session, key)?, caller })
    }

    /// Returns whether the key's owner or the caller has stored the certificate, or it was transferred with the key.
    fn is_own(&self, StoredCertificate { source, .. }: &StoredCertificate) -> bool {
        source.belongs_with(&self.key) || self.caller.as_ref().is_some_and(|name| source.is_stored_by(name))
    }

    /// Drops other users' certificates from those that have the name of `key`, if the key has an authentic one.
    fn drop_foreign_namesakes(
        &self,
        named: Vec<Handle>,
        all: &[StoredCertificate],
        key: &SubjectPublicKeyInfoOwned,
    ) -> Result<Vec<Handle>, Failure> {
        let has_authentic = all.iter().any(|one| one.is_for_key(key) && self.is_authentic(one));
        let mut kept = Vec::new();
        for certificate in named {
            let id = bytes(self.session, certificate, CKA_UNIQUE_ID)?;
            if all.iter().any(|one| one.unique_id == id && self.is_own(one)) {
                kept.push(certificate);
            } else if !has_authentic {
                warn_of_foreign_certificate(&id, "check it");
                kept.push(certificate);
            }
        }
        Ok(kept)
    }

    fn is_authentic(&self, certificate: &StoredCertificate) -> bool {
        self.is_own(certificate)
            || certificate.verify_with(self.session, &certificate.parsed.public_key_info) == Some(true)
    }

    /// Any user can certify an issuer's key with a CA of their own. If several users offer an issuer for `issued`, keeps
    /// the certificates of whoever stored the chain so far, and those that the issuer has signed itself.
    fn drop_disputed_issuers(&self, issuers: &mut Vec<&StoredCertificate>, issued: &StoredCertificate) {
        if issuers.iter().all(|one| one.source == issuers[0].source) {
            return;
        }
        let is_known =
            |one: &&StoredCertificate| self.is_authentic(one) || one.source.belongs_with(&issued.source);
        let fate = if issuers.iter().any(is_known) { "it is ignored" } else { "check the chain" };
        for other in issuers.iter().filter(|one| !is_known(one)) {
            queue_notice(format!(
                "Warning: the issuer's certificate {} was {}; {fate}.",
                other.label, other.source
            ));
        }
        if issuers.iter().any(is_known) {
            issuers.retain(is_known);
        }
    }

    /// Returns the best certificate for `key`. One that is not authentic comes last, and with a warning.
    fn find_preferred<'a>(
        &self,
        all: &'a [StoredCertificate],
        key: &SubjectPublicKeyInfoOwned,
    ) -> Option<&'a StoredCertificate> {
        let now = SystemTime::now();
        let mut candidates: Vec<_> = all.iter().filter(|one| one.is_for_key(key)).collect();
        candidates.sort_by_key(|one| preference(&one.der, now));
        let best = *candidates.last()?;
        let chosen = candidates.into_iter().rfind(|one| self.is_authentic(one)).unwrap_or(best);
        if !self.is_authentic(best) {
            warn_of_foreign_certificate(
                &best.unique_id,
                if std::ptr::eq(best, chosen) { "check it" } else { "it is ignored" },
            );
        }
        Some(chosen)
    }
}

fn warn_of_foreign_certificate(id: &[u8], fate: &str) {
    let id = String::from_utf8_lossy(id);
    queue_notice(format!("Warning: the certificate {id} for this key is from another user; {fate}."));
}

/// Returns the best certificate of a key, as DER.
pub fn find_certificate_of_key(session: &Session, key: Handle) -> Result<Option<Vec<u8>>, Failure> {
    let Some(public_key) = read_public_key_info(session, key)? else { return Ok(None) };
    let all = StoredCertificate::load_all(session)?;
    Ok(KeyCertificates::new(session, key)?.find_preferred(&all, &public_key).map(|found| found.der.clone()))
}

/// Returns the certificates that may name the issuer of what this key signs: those that `is_suitable` accepts, and that
/// the key's owner or the caller has stored. Otherwise it returns those that the key has signed itself, and fails if they
/// have different subjects.
pub fn find_issuer_certificates(
    session: &Session,
    key: Handle,
    is_suitable: impl Fn(&Certificate) -> bool,
) -> Result<Vec<Certificate>, Failure> {
    let (judge, mut all) = (KeyCertificates::new(session, key)?, StoredCertificate::load_all(session)?);
    all.retain(|one| is_suitable(&one.parsed) && judge.is_authentic(one));
    if all.iter().any(|one| judge.is_own(one)) {
        all.retain(|one| judge.is_own(one));
    } else if all.iter().any(|one| one.subject != all[0].subject) {
        return Err(Failure::new(
            "Other users have stored CA certificates for this key, with different subjects.",
        )
        .hint("name the right one with --ca-certificate FILE."));
    }
    Ok(all.into_iter().map(|one| one.parsed).collect())
}

/// Returns the certificate to renew for this private key. If the key has no certificate, as after a rotation, returns
/// the certificate of the newest key version that has one.
pub fn find_certificate_to_renew(
    session: &Session,
    key: Handle,
) -> Result<Option<StoredCertificate>, Failure> {
    let (judge, all) = (KeyCertificates::new(session, key)?, StoredCertificate::load_all(session)?);
    let keys: Vec<_> =
        read_public_key_info(session, key)?.into_iter().chain(list_version_keys(session, key)?).collect();
    // A new version has no certificate yet, so another user's for it must not hide an earlier version's.
    let has_authentic = |key: &&_| all.iter().any(|one| one.is_for_key(key) && judge.is_authentic(one));
    let mut keys = keys.iter().find(has_authentic).into_iter().chain(&keys);
    Ok(keys.find_map(|key| judge.find_preferred(&all, key)).cloned())
}

/// Returns the extensions by which the root CA with this subject, and any version of this key, restricts itself. Any user
/// can store a certificate, so one whose signature verifies is preferred to one that cannot be checked.
pub fn find_root_constraints(
    session: &Session,
    key: Handle,
    subject: &Name,
) -> Result<Vec<Extension>, Failure> {
    let (mut roots, now, subject) =
        (StoredCertificate::load_all(session)?, SystemTime::now(), format_name(subject));
    roots.retain(|one| {
        one.parsed.is_ca() && [&one.subject, &one.issuer].iter().all(|name| format_name(name) == subject)
    });
    let keys: Vec<_> =
        read_public_key_info(session, key)?.into_iter().chain(list_version_keys(session, key)?).collect();
    let candidates = roots.iter().filter_map(|root| {
        let age = keys.iter().position(|key| root.is_for_key(key))?;
        let verified = root.verify_with(session, &keys[age].to_der().ok()?);
        (verified != Some(false)).then_some((verified, age, root))
    });
    let best =
        candidates.max_by_key(|(verified, age, root)| (*verified, Reverse(*age), preference(&root.der, now)));
    let Some((verified, _, root)) = best else { return Ok(Vec::new()) };
    if verified.is_none() {
        queue_notice(format!("Warning: the signature of the root {} cannot be checked.", root.label));
    }
    let constraints = [
        rfc5280::ID_CE_BASIC_CONSTRAINTS,
        rfc5280::ID_CE_NAME_CONSTRAINTS,
        rfc5280::ID_CE_CERTIFICATE_POLICIES,
        rfc5280::ID_CE_POLICY_CONSTRAINTS,
        rfc5280::ID_CE_INHIBIT_ANY_POLICY,
        rfc5280::ID_CE_EXT_KEY_USAGE,
    ];
    Ok(constraints.into_iter().filter_map(|oid| root.parsed.copy_extension(oid)).collect())
}

/// Returns the public keys of all versions of a rotated key, the newest first.
fn list_version_keys(session: &Session, key: Handle) -> Result<Vec<SubjectPublicKeyInfoOwned>, Failure> {
    let series = bytes(session, key, CKA_STRONGROOM_SERIES)?;
    let mut versions = Vec::new();
    // All versions of a rotated key share a series ID, which is the unique ID of the first version. The first version
    // may lack the series attribute, so search by both attributes.
    for kind in [CKA_STRONGROOM_SERIES, CKA_UNIQUE_ID].into_iter().filter(|_| !series.is_empty()) {
        let template = [(kind, Value::Bytes(series.clone())), (CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY))];
        for row in session.list(template, [CKA_STRONGROOM_VERSION, CKA_PUBLIC_KEY_INFO], usize::MAX)?.0 {
            if let [Ok(Value::Ulong(number)), Ok(Value::Bytes(info))] = &row[..] {
                versions.extend(SubjectPublicKeyInfoOwned::from_der(info).map(|info| (*number, info)));
            }
        }
    }
    versions.sort_by_key(|(number, _)| Reverse(*number));
    Ok(versions.into_iter().map(|(_, key)| key).collect())
}

/// Builds the certificate chain, as DER, from `leaf` up to a self-signed root. Prints a warning if an issuer's
/// certificate is missing from the token.
pub fn chain(session: &Session, leaf: Handle) -> Result<Vec<Vec<u8>>, Failure> {
    let judge = KeyCertificates::new(session, leaf)?;
    let leaf = StoredCertificate::parse(
        bytes(session, leaf, CKA_VALUE)?,
        String::new(),
        Vec::new(),
        judge.key.clone(),
    )
    .ok_or_else(|| {
        Failure::new("The certificate cannot be parsed, so its issuer is unknown.").hint("omit --chain.")
    })?;
    let (chain, missing) = follow_issuers(session, &judge, &StoredCertificate::load_all(session)?, leaf);
    if let Some(issuer) = missing {
        queue_notice(format!(
            "The certificate chain is incomplete: the token has no certificate for the issuer {}.",
            format_name(&issuer)
        ));
    }
    Ok(chain)
}

/// Returns the certificate `ca` of `key`, and those above it that the token or `given` has.
pub fn chain_of_ca(
    session: &Session,
    key: Handle,
    ca: &Certificate,
    given: &[Certificate],
) -> Result<Vec<Certificate>, Failure> {
    let judge = KeyCertificates::new(session, key)?;
    let adopt = |one: &Certificate| {
        StoredCertificate::parse(one.der.clone(), String::new(), Vec::new(), judge.key.clone())
    };
    let Some(first) = adopt(ca) else { return Ok(vec![ca.clone()]) };
    if first.has_issued(session, &first) {
        return Ok(vec![ca.clone()]);
    }
    let mut all = StoredCertificate::load_all(session)?;
    all.extend(given.iter().filter_map(adopt));
    let (chain, _) = follow_issuers(session, &judge, &all, first);
    Ok(chain.iter().filter_map(|der| Certificate::parse(der)).collect())
}

/// Returns the chain from `last` upwards, and the issuer at which it breaks off.
fn follow_issuers(
    session: &Session,
    judge: &KeyCertificates<'_>,
    all: &[StoredCertificate],
    mut last: StoredCertificate,
) -> (Vec<Vec<u8>>, Option<Name>) {
    let now = SystemTime::now();
    let mut chain = vec![last.der.clone()];
    loop {
        let mut issuers: Vec<_> = all.iter().filter(|one| one.has_issued(session, &last)).collect();
        if issuers.iter().any(|one| one.der == last.der) {
            return (chain, None);
        }
        // Skip issuers that are already in the chain, because CAs that cross-certify each other would cause an endless
        // loop.
        issuers.retain(|one| !chain.contains(&one.der));
        judge.drop_disputed_issuers(&mut issuers, &last);
        let is_valid =
            |one: &StoredCertificate| CertificateStatus::of(&one.der, now) == CertificateStatus::Valid;
        let is_new_key = |one: &StoredCertificate| {
            !all.iter().any(|used| chain.contains(&used.der) && one.has_same_key(used))
        };
        let extends_chain = |one: &StoredCertificate| {
            let mut others = all.iter().filter(|other| is_valid(other) && !other.has_same_key(one));
            others.any(|other| other.has_issued(session, one) && is_new_key(other))
        };
        // Prefer an issuer certificate that extends the chain, such as a cross-certificate: the longer chain works for
        // clients that trust either CA. Next, prefer a root to a certificate whose issuer is missing.
        let rank = |one: &&StoredCertificate| {
            let is_root = one.subject == one.issuer;
            (is_valid(one), one.parsed.is_ca(), extends_chain(one), is_root, preference(&one.der, now))
        };
        let Some(issuer) = issuers.into_iter().max_by_key(rank) else {
            return (chain, Some(last.issuer));
        };
        chain.push(issuer.der.clone());
        last = issuer.clone();
    }
}
