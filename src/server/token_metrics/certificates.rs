//! Finds the next expiry among a token's public certificates. As in `strongroom expiring`, a certificate does not count
//! once it has been renewed, or its key has been retired.

use cryptoki_sys::*;
use std::collections::{BTreeMap, BTreeSet};
use strongroom_crypto::Hash;
use strongroom_keyfile::x509::can_replace_certificate;
use strongroom_model::Id;
use strongroom_model::object::Object;
use strongroom_model::x509::names::format_rfc4514;
use strongroom_model::x509::{CertificateHead, may_be_ca};

/// A truncated hash, which stands for a public key or a subject to save memory.
type Fingerprint = [u8; 16];

const LAST_ID: Id = Id([0xff; 16]);

fn fingerprint(bytes: &[u8]) -> Fingerprint {
    Hash::Sha256.digest(bytes).first_chunk().copied().unwrap_or_default()
}

struct Certificate {
    /// The fingerprints of the public key and the subject, which a renewal keeps.
    identity: (Fingerprint, Fingerprint),
    start: u64,
    end: u64,
    /// The DER of a CA's certificate. Any renewal replaces another certificate, so for those it is empty.
    ca_der: Box<[u8]>,
}

#[derive(Default)]
pub(super) struct Certificates {
    by_id: BTreeMap<Id, Certificate>,
    by_end: BTreeSet<(u64, Id)>,
    by_identity: BTreeSet<((Fingerprint, Fingerprint), u64, Id)>,
    retired_keys_by_id: BTreeMap<Id, Fingerprint>,
    retired_keys: BTreeSet<(Fingerprint, Id)>,
}

impl Certificates {
    /// Adds an X.509 certificate. If its dates cannot be read, it counts as expired at time 0.
    pub(super) fn add(&mut self, id: Id, object: &Object) {
        let der = object.bytes(CKA_VALUE);
        let Some(head) = CertificateHead::parse(der) else { return };
        let [start, end] =
            head.validity_period().unwrap_or_default().map(|time| time.try_into().unwrap_or_default());
        let identity =
            (fingerprint(&head.public_key_info()), fingerprint(format_rfc4514(head.subject).as_bytes()));
        let ca_der = if may_be_ca(der) { der.into() } else { Box::default() };
        self.by_id.insert(id, Certificate { identity, start, end, ca_der });
        self.by_end.insert((end, id));
        self.by_identity.insert((identity, end, id));
    }

    pub(super) fn add_retired_key(&mut self, id: Id, key: &Object) {
        let info = key.bytes(CKA_PUBLIC_KEY_INFO);
        if !info.is_empty() {
            self.retired_keys_by_id.insert(id, fingerprint(info));
            self.retired_keys.insert((fingerprint(info), id));
        }
    }

    /// Forgets the certificate or retired key with this id, if there is one.
    pub(super) fn remove(&mut self, id: Id) {
        if let Some(Certificate { identity, end, .. }) = self.by_id.remove(&id) {
            self.by_end.remove(&(end, id));
            self.by_identity.remove(&(identity, end, id));
        }
        if let Some(key) = self.retired_keys_by_id.remove(&id) {
            self.retired_keys.remove(&(key, id));
        }
    }

    /// Returns the earliest end of a certificate that has not been replaced at the Unix time `now`.
    pub(super) fn next_expiry(&self, now: u64) -> Option<u64> {
        let mut certificates = self.by_end.iter().filter_map(|(_, id)| self.by_id.get(id));
        certificates
            .find(|certificate| !self.is_replaced(certificate, now))
            .map(|certificate| certificate.end)
    }

    fn is_replaced(&self, old: &Certificate, now: u64) -> bool {
        let identity @ (key, _) = old.identity;
        let later = (identity, now.max(old.end + 1), Id::NONE)..=(identity, u64::MAX, LAST_ID);
        let mut renewals = self.by_identity.range(later).filter_map(|(.., id)| self.by_id.get(id));
        self.retired_keys.range((key, Id::NONE)..=(key, LAST_ID)).next().is_some()
            || renewals.any(|new| new.start <= now && can_replace_certificate(&old.ca_der, &new.ca_der))
    }
}
