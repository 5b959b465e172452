//! The next version of a key pair waits beside it for a certificate, and then takes its place.
//!
//! Others know a key pair by its certificate or its public half. A server that finds the new key and has the old
//! certificate does not start. So the old key signs, and its label finds it, until the owner brings a certificate for
//! the next version into the token, or says that there is one elsewhere. Even then the old key signs until the end of the
//! next day: programs that run go on with the certificate that they have. A certificate that is expired or not yet valid
//! finishes no rotation.
//!
//! No attribute says that a version waits. It waits while an earlier one of its series is not CKA_STRONGROOM_RETIRED,
//! which every build understands: hosts of a cluster need not be of one build.

use crate::audit::{Event, Note};
use crate::token::objects::rotation::{Begins, day, follow, replace, rewrite, sharers};
use crate::token::objects::sharing::HolderChange;
use crate::token::objects::versions::certificates_of;
use crate::token::policy::{Operation, attacks};
use crate::token::records::object::Opened;
use crate::token::transaction::Durable;
use crate::token::{Access, TRIES, Token};
use cryptoki_sys::*;
use std::time::SystemTime;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Hash;
use strongroom_crypto::der::{OCTET_STRING, element};
use strongroom_crypto::pkcs8::{self, PublicKey};
use strongroom_model::object::certificate::{Period, without_period_suffix};
use strongroom_model::object::{AttributeType, Object, Value, restrictions, version};
use strongroom_model::token::{Handle, Rotated};

/// The modulus or the point of a certificate or a public key, as its private key has it. `None` for other kinds of key.
pub(super) fn public_value(object: &Object) -> Option<(AttributeType, Value)> {
    match pkcs8::decode_public(object.bytes(CKA_PUBLIC_KEY_INFO))? {
        PublicKey::Rsa(key) => Some((CKA_MODULUS, Value::Bytes(key.modulus))),
        PublicKey::Ec(_, point) | PublicKey::Edwards(_, point) => {
            Some((CKA_EC_POINT, Value::Bytes(element(OCTET_STRING, &[&point]))))
        }
        _ => None,
    }
}

/// The attribute by which the private half of a certificate's key is found.
fn key_of(certificate: &Object) -> Option<(AttributeType, Value)> {
    public_value(certificate).or_else(|| {
        let info = certificate.bytes(CKA_PUBLIC_KEY_INFO);
        let id = match pkcs8::decode_public(info) {
            // The next version of a pair has this SHA-1 as its CKA_ID.
            Some(_) => Hash::Sha1.digest(pkcs8::public_bits(info)?).to_vec(),
            None => certificate.bytes(CKA_ID).to_vec(),
        };
        (!id.is_empty()).then_some((CKA_ID, Value::Bytes(id)))
    })
}

/// Whether a certificate is valid now. Any other object, and a certificate whose dates cannot be read, counts as valid.
fn period(object: &Object) -> Period {
    let der = (object.class() == CKO_CERTIFICATE).then(|| object.bytes(CKA_VALUE));
    der.and_then(|der| Period::of(der, SystemTime::now())).unwrap_or(Period::Valid)
}

/// The CKA_IDs that programs compute from a key (SHA-1 of the public key, or of an RSA key's modulus, as NSS does). Any
/// other one was chosen by a person.
fn computed_ids(certificate: &Object) -> Vec<Vec<u8>> {
    let info = certificate.bytes(CKA_PUBLIC_KEY_INFO);
    let modulus = match pkcs8::decode_public(info) {
        Some(PublicKey::Rsa(key)) => Some(key.modulus),
        _ => None,
    };
    let values = [pkcs8::public_bits(info).map(<[u8]>::to_vec), modulus];
    values.into_iter().flatten().map(|value| Hash::Sha1.digest(&value)).collect()
}

/// A private key with its public halves and certificates.
struct Pair {
    key: Opened,
    others: Vec<Opened>,
}

impl Pair {
    fn all(&self) -> impl Iterator<Item = &Opened> {
        std::iter::once(&self.key).chain(&self.others)
    }

    fn label(&self) -> &[u8] {
        self.key.key.object().bytes(CKA_LABEL)
    }

    /// The label for an object that takes the place of this pair's one of its class. `waited`: the new key's until now.
    /// `None`: the object keeps its own.
    fn label_for(&self, object: &Object, waited: &[u8]) -> Option<Vec<u8>> {
        let plain_label = |object: &Object| {
            let label = object.bytes(CKA_LABEL);
            let text = str::from_utf8(label).ok().filter(|_| object.class() == CKO_CERTIFICATE);
            text.map_or(label, |text| without_period_suffix(text).as_bytes()).to_vec()
        };
        let same = self.all().find(|one| one.key.class() == object.class());
        let follows_key = object.class() == CKO_PUBLIC_KEY || plain_label(object) == waited;
        same.map(|one| plain_label(one.key.object())).or(follows_key.then(|| self.label().to_vec()))
    }

    fn has_valid_certificate(&self) -> bool {
        self.all().any(|one| one.key.class() == CKO_CERTIFICATE && period(one.key.object()) == Period::Valid)
    }
}

impl Token {
    /// Makes the next version of a key pair, which waits beside it: the old one signs and keeps its label. If a version
    /// waits already, answers that one; for a secret key that is `ActionProhibited`. Other errors as for
    /// [`Token::rotate`].
    pub fn prepare_rotation(&self, access: Access<'_>, key: Handle) -> Result<Rotated> {
        self.new_version(access, key, Begins::Beside)
    }

    /// Lets the version that waits beside a key take its place, with its labels and users. The old one signs until the
    /// end of the next day. `ActionProhibited`: the key is not the caller's, or nothing waits.
    pub fn finish_rotation(&self, access: Access<'_>, key: Handle) -> Result<Rotated> {
        for _ in 0..TRIES {
            match self.finish_once(access, key) {
                Err(Error::FunctionFailed) => {}
                done => return done,
            }
        }
        Err(Error::FunctionFailed)
    }

    fn finish_once(&self, access: Access<'_>, handle: Handle) -> Result<Rotated> {
        let (found, key) = self.resolve_for(access, Operation::Rotate, handle)?;
        let login = access.login.ok_or(Error::UserNotLoggedIn)?;
        let next = self.later(access, key.object())?.pop().ok_or(Error::ActionProhibited)?;
        let old = self.pair(access, found.ok_or(Error::ActionProhibited)?)?;
        let new = self.pair(access, next)?;
        let (from, to) = (version::number(key.object()), version::number(new.key.key.object()));
        let relieved = version::relieved(key.object(), day(1));
        attacks::may_become(self.allowed(), key.object(), &relieved)?;
        self.write(&*self.store()?, Durable::AsConfigured, |change| {
            let note = Note::of(Event::Rotate).detail("from", key.id()).detail("version", to);
            change.audit(access.login, note.object(new.key.header.id))?;
            let users = HolderChange::ShareWith(sharers(change, &old.key.header)?);
            rewrite(change, login, &old.key, &relieved, &[])?;
            for other in &old.others {
                match other.key.class() {
                    CKO_PUBLIC_KEY => {
                        let relieved = version::relieved(other.key.object(), day(1));
                        rewrite(change, login, other, &relieved, &[])?;
                    }
                    _ => replace(change, login, other, from)?,
                }
            }
            for one in new.all() {
                // The successor of a key whose time is over is there to be used.
                let mut object = version::without_past_end(one.key.object(), day(0));
                if let Some(mut label) = old.label_for(&object, new.label()) {
                    if new.has_valid_certificate() && !label.is_empty() {
                        label.extend(period(&object).label_suffix().as_bytes());
                    }
                    object.set(CKA_LABEL, Value::Bytes(label));
                }
                version::take_id(&mut object, key.object());
                if one.header.id != new.key.header.id {
                    rewrite(change, login, one, &object, &[])?;
                    continue;
                }
                // What was said meanwhile of the old version holds for the one that follows it.
                restrictions::keep(&version::without_past_end(key.object(), day(0)), &mut object);
                follow(change, &old.key, (&object, one.header.id), None)?;
                rewrite(change, login, one, &object, std::slice::from_ref(&users))?;
            }
            Ok(())
        })?;
        {
            let mut index = self.index_for_change();
            index.forget_restrictions();
            old.all().chain(new.all()).for_each(|one| index.forget(one.header.id));
        }
        self.rotated(access, &new.key)
    }

    /// The handles and the number of a version, for its owner.
    pub(in crate::token) fn rotated(&self, access: Access<'_>, version: &Opened) -> Result<Rotated> {
        let public = self.public_halves(access, &version.key)?;
        let mut index = self.index.write();
        Ok(Rotated {
            key: index.handle(version.header.id),
            public: public.first().map(|half| index.handle(half.header.id)),
            version: version::number(version.key.object()),
        })
    }

    /// Gives a new certificate the CKA_ID of its key, by which programs find one beside the other. An id that somebody chose
    /// stays.
    pub(in crate::token) fn join_key(&self, access: Access<'_>, certificate: &mut Object) -> Result<()> {
        let (id, computed) = (certificate.bytes(CKA_ID), computed_ids(certificate));
        if !id.is_empty() && !computed.iter().any(|computed| computed == id) {
            return Ok(());
        }
        let Some(term) = key_of(certificate).filter(|(kind, _)| *kind != CKA_ID) else { return Ok(()) };
        for key in self.find(access, &vec![(CKA_TOKEN, Value::Bool(true)), term])? {
            let (_, key) = self.resolve(access, key)?;
            let own = key.object().bytes(CKA_ID);
            if key.key_type().is_some() && !own.is_empty() {
                certificate.set(CKA_ID, Value::Bytes(own.to_vec()));
                return Ok(());
            }
        }
        Ok(())
    }

    /// Certificates came into the token: a key that waited for one takes its place. The certificates are stored
    /// already, so errors here are only logged; `strongroom key rotate --finish` makes up for them.
    pub(in crate::token) fn certified(&self, access: Access<'_>, certificates: &[Object]) {
        for certificate in certificates {
            if let Err(error) = self.certified_by(access, certificate) {
                log::warn!("a new certificate's key did not take the place of the old one: {}", error.name());
            }
        }
    }

    fn certified_by(&self, access: Access<'_>, certificate: &Object) -> Result<()> {
        let Some(term) = key_of(certificate) else { return Ok(()) };
        for key in self.find(access, &vec![(CKA_CLASS, Value::Ulong(CKO_PRIVATE_KEY)), term])? {
            if let Some(before) = self.predecessor(access, key)? {
                if period(certificate) == Period::Valid {
                    self.finish_rotation(access, before)?;
                } else {
                    // Not a warning: the command prints those, and it reports this itself.
                    log::info!("the certificate is not valid today, so its key stays a pending version");
                }
                continue;
            }
            let key = self.resolve(access, key)?.1;
            if self.waits(access, &key)? {
                log::warn!(
                    "{} still waits: its owner puts it in its place, by `strongroom key rotate KEY --finish`",
                    String::from_utf8_lossy(key.object().bytes(CKA_LABEL))
                );
            }
        }
        Ok(())
    }

    /// Whether the token holds a certificate for a private key. Any user can make this true, so it must not end a wait.
    pub fn is_certified(&self, access: Access<'_>, key: Handle) -> Result<bool> {
        let (_, key) = self.resolve(access, key)?;
        let id = (CKA_ID, Value::Bytes(key.object().bytes(CKA_ID).to_vec()));
        let certificate = vec![(CKA_CLASS, Value::Ulong(CKO_CERTIFICATE)), id];
        let by_id = !key.object().bytes(CKA_ID).is_empty() && !self.find(access, &certificate)?.is_empty();
        let by_key = certificates_of(&key).map(|wanted| self.find(access, &wanted)).transpose()?;
        Ok(by_id || by_key.is_some_and(|found| !found.is_empty()))
    }

    fn pair(&self, access: Access<'_>, key: Opened) -> Result<Pair> {
        let mut others = self.public_halves(access, &key.key)?;
        others.extend(self.certificates(access, &key.key)?);
        Ok(Pair { key, others })
    }

    /// The label for a version that waits beside one with this label. No other object has it.
    pub(in crate::token) fn label_beside(&self, access: Access<'_>, label: &[u8]) -> Result<Vec<u8>> {
        if label.is_empty() {
            return Ok(Vec::new());
        }
        let mut beside = [label, b".next"].concat();
        for number in 2.. {
            if self.find(access, &vec![(CKA_LABEL, Value::Bytes(beside.clone()))])?.is_empty() {
                break;
            }
            beside = [label, format!(".next-{number}").as_bytes()].concat();
        }
        Ok(beside)
    }
}
