//! Running totals of a token's objects and users, kept from its [`InventoryFeed`].
//!
//! They include the next expiry among a token's public certificates. As in `strongroom expiring`, a certificate does not count
//! once it has been renewed, or its key has been retired.

use cryptoki_sys::*;
use std::collections::{BTreeMap, BTreeSet};
use strongroom_base::error::Result;
use strongroom_crypto::Hash;
use strongroom_keyfile::x509::CertificateRole;
use strongroom_model::Id;
use strongroom_model::object::validity::end_of_day;
use strongroom_model::object::{Object, Value, version};
use strongroom_model::x509::CertificateHead;
use strongroom_model::x509::names::format_rfc4514;
use strongroom_token::inventory::{InventoryEvent, InventoryFeed, ObjectClass};
use strongroom_token::{Token, UserInfo};

/// Each class with its label value.
pub(super) const CLASS_NAMES: [(ObjectClass, &str); 5] = [
    (ObjectClass::SecretKey, "secret_key"),
    (ObjectClass::PrivateKey, "private_key"),
    (ObjectClass::PublicKey, "public_key"),
    (ObjectClass::Certificate, "certificate"),
    (ObjectClass::Other, "other"),
];

#[derive(Default)]
pub(super) struct Inventory {
    feed: InventoryFeed,
    totals: Totals,
}

impl Inventory {
    /// Applies one step of the feed, and returns whether it has caught up.
    pub(super) fn advance(&mut self, token: &Token) -> Result<bool> {
        self.feed.advance(token, &mut |event| self.totals.apply(event))
    }

    /// Returns the totals, or `None` while they lack objects.
    pub(super) fn totals(&self) -> Option<&Totals> {
        self.feed.is_complete().then_some(&self.totals)
    }

    /// Returns the users, which are read again only after a change.
    pub(super) fn users(&mut self, token: &Token) -> Result<&[UserInfo]> {
        let users = self.totals.users.take().map_or_else(|| token.users(), Ok)?;
        Ok(self.totals.users.insert(users))
    }
}

#[derive(Default)]
pub(super) struct Totals {
    users: Option<Vec<UserInfo>>,
    /// The class of every object. The change log has only ids, so the class of a deleted object must be remembered.
    classes: BTreeMap<Id, ObjectClass>,
    class_counts: [u64; CLASS_NAMES.len()],
    keys_in_rotation: BTreeSet<Id>,
    /// The end dates of public objects, by their ids, and of restrictions records, by their keys' series.
    public_key_ends: EndTimes,
    restricted_key_ends: EndTimes,
    certificates: Certificates,
}

impl Totals {
    pub(super) fn object_count(&self, class: ObjectClass) -> u64 {
        self.class_counts[class as usize]
    }

    pub(super) fn pending_rotations(&self) -> u64 {
        self.keys_in_rotation.len() as u64
    }

    pub(super) fn next_key_expiry(&self) -> Option<u64> {
        self.public_key_ends.earliest().into_iter().chain(self.restricted_key_ends.earliest()).min()
    }

    pub(super) fn next_certificate_expiry(&self, now: u64) -> Option<u64> {
        self.certificates.next_expiry(now)
    }

    fn apply(&mut self, event: InventoryEvent<'_>) {
        match event {
            InventoryEvent::Reset => *self = Totals::default(),
            InventoryEvent::UsersChanged => self.users = None,
            InventoryEvent::Object(id, class) => {
                self.remove(id);
                self.classes.insert(id, class);
                self.class_counts[class as usize] += 1;
            }
            InventoryEvent::PublicObject(id, object) => self.add_dates(id, object),
            InventoryEvent::Removed(id) => {
                // A record that was not counted as an object may have been an auditor's.
                if !self.remove(id) {
                    self.users = None;
                }
            }
            InventoryEvent::KeyState { series, has_pending_version, end_date } => {
                self.keys_in_rotation.remove(&series);
                self.keys_in_rotation.extend(has_pending_version.then_some(series));
                self.restricted_key_ends.set(series, end_date.and_then(|date| end_of_day(&date)));
            }
        }
    }

    /// Forgets an object, and returns whether it was known.
    fn remove(&mut self, id: Id) -> bool {
        let Some(class) = self.classes.remove(&id) else { return false };
        self.class_counts[class as usize] -= 1;
        self.public_key_ends.set(id, None);
        self.certificates.remove(id);
        true
    }

    fn add_dates(&mut self, id: Id, object: &Object) {
        match (object.class(), object.get(CKA_END_DATE)) {
            (CKO_CERTIFICATE, _) => self.certificates.add(id, object),
            _ if version::is_retired(object) => self.certificates.add_retired_key(id, object),
            (_, Some(Value::Date(Some(date)))) if object.key_type().is_some() => {
                self.public_key_ends.set(id, end_of_day(date));
            }
            _ => {}
        }
    }
}

/// Unix times by id, with fast access to the earliest.
#[derive(Default)]
struct EndTimes {
    by_id: BTreeMap<Id, u64>,
    in_order: BTreeSet<(u64, Id)>,
}

impl EndTimes {
    fn set(&mut self, id: Id, end: Option<u64>) {
        if let Some(before) = self.by_id.remove(&id) {
            self.in_order.remove(&(before, id));
        }
        self.by_id.extend(end.map(|end| (id, end)));
        self.in_order.extend(end.map(|end| (end, id)));
    }

    fn earliest(&self) -> Option<u64> {
        self.in_order.first().map(|(end, _)| *end)
    }
}

/// A truncated hash, which stands for a public key or a subject to save memory.
type ShortHash = [u8; 16];

const LAST_ID: Id = Id([0xff; 16]);

fn fingerprint(bytes: &[u8]) -> ShortHash {
    Hash::Sha256.digest(bytes).first_chunk().copied().unwrap_or_default()
}

struct TrackedCertificate {
    /// The fingerprints of the public key and the subject, which a renewal keeps.
    identity: (ShortHash, ShortHash),
    start: u64,
    end: u64,
    role: CertificateRole,
}

#[derive(Default)]
pub(super) struct Certificates {
    by_id: BTreeMap<Id, TrackedCertificate>,
    by_end: BTreeSet<(u64, Id)>,
    by_identity: BTreeSet<((ShortHash, ShortHash), u64, Id)>,
    retired_keys_by_id: BTreeMap<Id, ShortHash>,
    retired_keys: BTreeSet<(ShortHash, Id)>,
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
        self.by_id.insert(id, TrackedCertificate { identity, start, end, role: CertificateRole::of(der) });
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
        if let Some(TrackedCertificate { identity, end, .. }) = self.by_id.remove(&id) {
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

    fn is_replaced(&self, old: &TrackedCertificate, now: u64) -> bool {
        let identity @ (key, _) = old.identity;
        let later = (identity, now.max(old.end + 1), Id::NONE)..=(identity, u64::MAX, LAST_ID);
        let mut renewals = self.by_identity.range(later).filter_map(|(.., id)| self.by_id.get(id));
        self.retired_keys.range((key, Id::NONE)..=(key, LAST_ID)).next().is_some()
            || renewals.any(|new| new.start <= now && old.role.can_be_replaced_by(&new.role))
    }
}
