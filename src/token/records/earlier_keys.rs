//! A user's key history, which keeps data encrypted for earlier keys readable.
//!
//! Cluster hosts keep accepting writes while partitioned. When a user gets new keys on one host, another may still
//! encrypt for the old keys, or give the user different new keys. When the partition heals, one version of the user
//! record loses the conflict.
//!
//! The record therefore holds *links*: earlier keys encrypted to later ones with HPKE. Later keys can decrypt all
//! earlier ones, but never the reverse.
//!
//! Keys from a discarded version may have no link yet. These *unlinked* keys stay in the record unchanged, encrypted
//! under their password's KEK and under the reset key. The link is created as soon as they can be decrypted
//! (`accounts/reconciliation.rs`).
//!
//! Two versions of a record are merged by taking the union. The merge is commutative and idempotent, and can run on any
//! host.

use crate::records::second_factor::FactorVerifier;
use crate::records::user_keys::{KdfParams, UserKeys};
use std::collections::BTreeSet;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::object::{Object, Value};

/// A user's public key, which identifies their key set.
pub(crate) type UserPublicKey = [u8; 32];

/// The maximum number of earlier keys that a user record stores. For older keys, only the public key is kept. Their
/// secret parts would be needed only if a host stayed offline while the user's keys were replaced this many times.
const MAX_EARLIER_KEYS: usize = 16;

/// A user's earlier keys, encrypted for later keys of the same user. `of` and `under` are the earlier and the later
/// public key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyHistoryLink {
    of: UserPublicKey,
    under: UserPublicKey,
    /// The encrypted earlier keys. This is empty if they are unrecoverable, because a reset destroyed them deliberately
    /// or the history exceeded [`MAX_EARLIER_KEYS`].
    sealed: Vec<u8>,
}

/// The keys of a record version that lost a conflict, in their original encrypted form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnlinkedKeys {
    pub public: UserPublicKey,
    pub(crate) kdf_params: KdfParams,
    /// The user's keys, encrypted under the KEK of the password that the user had at that time.
    pub keys: Vec<u8>,
    /// The same keys, escrowed for password resets as in [`User::escrowed_keys`](super::user::User::escrowed_keys).
    pub(crate) escrowed_keys: Vec<u8>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EarlierKeys {
    links: Vec<KeyHistoryLink>,
    pub(crate) unlinked: Vec<UnlinkedKeys>,
}

impl EarlierKeys {
    /// Returns `public` and the public keys of all earlier key sets that it is linked to in the user's key history.
    fn reachable_from(&self, public: &UserPublicKey) -> BTreeSet<UserPublicKey> {
        self.reachable_via(public, |_| true)
    }

    /// Returns this key and all keys reachable from it through links that satisfy `filter`.
    fn reachable_via(
        &self,
        public: &UserPublicKey,
        filter: impl Fn(&KeyHistoryLink) -> bool,
    ) -> BTreeSet<UserPublicKey> {
        let (mut known, mut next) = (BTreeSet::from([*public]), vec![*public]);
        while let Some(under) = next.pop() {
            let outgoing_links = self.links.iter().filter(|link| link.under == under && filter(link));
            next.extend(outgoing_links.map(|link| link.of).filter(|of| known.insert(*of)));
        }
        known
    }

    /// Returns whether the key set `to` is a direct or indirect predecessor of `from` in the user's key history, or is
    /// `from` itself.
    pub(crate) fn has_link_path(&self, from: &UserPublicKey, to: &UserPublicKey) -> bool {
        self.reachable_from(from).contains(to)
    }

    /// Returns whether the user's key set `keys` can decrypt data encrypted for the key set `of`, either directly or by
    /// first decrypting earlier keys.
    pub(crate) fn can_decrypt(&self, keys: &UserPublicKey, of: &UserPublicKey) -> bool {
        self.reachable_via(keys, |link| !link.sealed.is_empty()).contains(of)
    }

    /// Decrypts the earlier keys reachable from `keys`, newest first.
    pub(crate) fn decrypt_history(&self, user: Id, keys: &UserKeys) -> Vec<UserKeys> {
        let mut all = vec![keys.clone()];
        let mut at = 0;
        while let Some(under) = all.get(at).cloned() {
            for link in self.links.iter().filter(|link| link.under == under.public) {
                if all.iter().all(|known| known.public != link.of) {
                    all.extend(under.decrypt_earlier_keys(user, link.of, &link.sealed).ok());
                }
            }
            at += 1;
        }
        all.split_off(1)
    }

    /// Moves keys from `unlinked` into the history once they have been decrypted, by encrypting them for the user's
    /// current keys.
    pub(crate) fn link_recovered_keys(
        &mut self,
        user: Id,
        current: &UserPublicKey,
        found: &UserKeys,
    ) -> Result<()> {
        if self.unlinked.iter().all(|one| one.public != found.public) {
            return Ok(());
        }
        self.links.push(KeyHistoryLink {
            of: found.public,
            under: *current,
            sealed: found.encrypt_for_successor(user, current)?,
        });
        self.unlinked.retain(|one| one.public != found.public);
        Ok(())
    }

    /// Records that the user's key set `new` replaces `former`. Encrypts `former` and the still older key sets in
    /// `earlier` for `new`, so that old data stays readable.
    pub(crate) fn record_key_renewal(
        &mut self,
        user: Id,
        former: &UserKeys,
        earlier: &[UserKeys],
        new: &UserPublicKey,
    ) -> Result<()> {
        let known = self.reachable_from(&former.public);
        let mut links: Vec<KeyHistoryLink> = Vec::new();
        for keys in std::iter::once(former).chain(earlier).take(MAX_EARLIER_KEYS) {
            links.push(KeyHistoryLink {
                of: keys.public,
                under: *new,
                sealed: keys.encrypt_for_successor(user, new)?,
            });
        }
        let opened: BTreeSet<UserPublicKey> = links.iter().map(|link| link.of).collect();
        let rest = known.difference(&opened);
        links.extend(rest.map(|of| KeyHistoryLink { of: *of, under: *new, sealed: Vec::new() }));
        links.extend(self.links.drain(..).filter(|link| !known.contains(&link.of)));
        self.links = links;
        Ok(())
    }

    /// Records that `new` replaces `former` after a reset without escrow. The new keys cannot decrypt any earlier ones.
    pub(crate) fn discard_all(&mut self, former: &UserPublicKey, new: &UserPublicKey) {
        let mut all = self.reachable_from(former);
        all.extend(self.links.iter().map(|link| link.of));
        all.extend(self.unlinked.drain(..).map(|one| one.public));
        self.links =
            all.into_iter().map(|of| KeyHistoryLink { of, under: *new, sealed: Vec::new() }).collect();
    }

    /// Merges in the history of another version of the record. `current` is this version's public key, and `discarded`
    /// holds the other version's keys if they differ.
    pub(crate) fn merge(
        &mut self,
        current: &UserPublicKey,
        other: &EarlierKeys,
        discarded: Option<UnlinkedKeys>,
    ) {
        for link in &other.links {
            let is_same = |one: &KeyHistoryLink| (one.of, one.under) == (link.of, link.under);
            if !self.reachable_from(current).contains(&link.of) && !self.links.iter().any(is_same) {
                self.links.push(link.clone());
            }
        }
        for one in other.unlinked.iter().cloned().chain(discarded) {
            if self.unlinked.iter().all(|known| known.public != one.public) {
                self.unlinked.push(one);
            }
        }
        let known = self.reachable_from(current);
        self.unlinked.retain(|one| !known.contains(&one.public));
    }
}

/// The field tag of the public key in an encoded `UnlinkedKeys`. The tags of its other fields follow.
const PUBLIC_KEY_FIELD: u64 = 1;
const KDF_SALT_FIELD: u64 = 2;
const KDF_MEMORY_KIB_FIELD: u64 = 3;
const KDF_PASSES_FIELD: u64 = 4;
const WRAPPED_KEYS_FIELD: u64 = 5;
const ESCROWED_KEYS_FIELD: u64 = 6;
const SECOND_FACTOR_FIELD: u64 = 7;

fn to_bytes_value(bytes_value: &[u8]) -> Value {
    Value::Bytes(bytes_value.to_vec())
}

fn encode_list(of: impl Iterator<Item = Value>) -> Option<Value> {
    let all: Vec<_> = of.enumerate().map(|(index, value)| (index as u64, value)).collect();
    (!all.is_empty()).then_some(Value::Template(all))
}

fn decode_list<T>(value: Option<&Value>, read: impl Fn(&Value) -> Option<T>) -> Option<Vec<T>> {
    match value {
        None => Some(Vec::new()),
        Some(Value::Template(all)) => all.iter().map(|(_, value)| read(value)).collect(),
        Some(_) => None,
    }
}

/// The key history is encoded as two fields of the user record, which are omitted when empty. A link is stored as the
/// earlier public key (32 bytes), the later public key (32 bytes) and the ciphertext.
impl EarlierKeys {
    pub(crate) fn encode(&self) -> [Option<Value>; 2] {
        let link =
            |link: &KeyHistoryLink| to_bytes_value(&[&link.of[..], &link.under, &link.sealed].concat());
        let unlinked = |one: &UnlinkedKeys| {
            let mut fields = vec![
                (PUBLIC_KEY_FIELD, to_bytes_value(&one.public)),
                (KDF_SALT_FIELD, to_bytes_value(&one.kdf_params.salt)),
                (KDF_MEMORY_KIB_FIELD, Value::Ulong(one.kdf_params.memory_kib.into())),
                (KDF_PASSES_FIELD, Value::Ulong(one.kdf_params.passes.into())),
                (WRAPPED_KEYS_FIELD, to_bytes_value(&one.keys)),
                (ESCROWED_KEYS_FIELD, to_bytes_value(&one.escrowed_keys)),
            ];
            fields.extend(
                one.kdf_params.second_factor.map(|verifier| (SECOND_FACTOR_FIELD, verifier.encode())),
            );
            Value::Template(fields)
        };
        [encode_list(self.links.iter().map(link)), encode_list(self.unlinked.iter().map(unlinked))]
    }

    pub(crate) fn decode([links, unlinked]: [Option<&Value>; 2]) -> Option<EarlierKeys> {
        let link = |value: &Value| {
            let (of, rest) = value.bytes()?.split_first_chunk::<32>()?;
            let (under, sealed) = rest.split_first_chunk::<32>()?;
            Some(KeyHistoryLink { of: *of, under: *under, sealed: sealed.to_vec() })
        };
        let one = |value: &Value| {
            let Value::Template(fields) = value else { return None };
            let fields = Object::new(fields.clone());
            let small = |kind| fields.number(kind).and_then(|number| u32::try_from(number).ok());
            Some(UnlinkedKeys {
                public: fields.bytes(PUBLIC_KEY_FIELD).try_into().ok()?,
                kdf_params: KdfParams {
                    salt: fields.bytes(KDF_SALT_FIELD).try_into().ok()?,
                    memory_kib: small(KDF_MEMORY_KIB_FIELD)?,
                    passes: small(KDF_PASSES_FIELD)?,
                    second_factor: FactorVerifier::decode(fields.get(SECOND_FACTOR_FIELD))?,
                },
                keys: fields.bytes(WRAPPED_KEYS_FIELD).to_vec(),
                escrowed_keys: fields.bytes(ESCROWED_KEYS_FIELD).to_vec(),
            })
        };
        Some(EarlierKeys { links: decode_list(links, link)?, unlinked: decode_list(unlinked, one)? })
    }
}

impl UnlinkedKeys {
    /// Decrypts the keys with their original password.
    pub(crate) fn decrypt_with_password(&self, password: &[u8], pepper: &Secret) -> Option<UserKeys> {
        let kek = self.kdf_params.derive_kek(password, pepper).inspect_err(Error::log).ok()?;
        UserKeys::unwrap(&kek, &self.keys).ok()?.check_public_key(&self.public).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST_USER_ID: Id = Id([3; 16]);

    fn random_user_keys() -> UserKeys {
        UserKeys::random().unwrap()
    }

    fn can_decrypt(earlier_keys: &EarlierKeys, by: &UserKeys) -> Vec<UserPublicKey> {
        earlier_keys.decrypt_history(TEST_USER_ID, by).iter().map(|keys| keys.public).collect()
    }

    fn make_unlinked_keys(of: &UserKeys) -> UnlinkedKeys {
        let kdf_params = KdfParams { salt: [1; 16], memory_kib: 8, passes: 1, second_factor: None };
        UnlinkedKeys { public: of.public, kdf_params, keys: vec![1; 92], escrowed_keys: vec![2; 112] }
    }

    #[test]
    fn later_keys_decrypt_earlier_keys_but_not_the_reverse() {
        let (one, two, three) = (random_user_keys(), random_user_keys(), random_user_keys());
        let mut earlier_keys = EarlierKeys::default();
        earlier_keys.record_key_renewal(TEST_USER_ID, &one, &[], &two.public).unwrap();
        assert_eq!(
            (can_decrypt(&earlier_keys, &two), can_decrypt(&earlier_keys, &one)),
            (vec![one.public], vec![])
        );
        earlier_keys
            .record_key_renewal(
                TEST_USER_ID,
                &two,
                &earlier_keys.decrypt_history(TEST_USER_ID, &two),
                &three.public,
            )
            .unwrap();
        assert_eq!(can_decrypt(&earlier_keys, &three), [two.public, one.public]);
        assert!(can_decrypt(&earlier_keys, &two).is_empty() && can_decrypt(&earlier_keys, &one).is_empty());
        assert!(earlier_keys.decrypt_history(Id([4; 16]), &three).is_empty(), "it is bound to the user");
        let encoded = earlier_keys.encode();
        assert_eq!(EarlierKeys::decode(encoded.each_ref().map(Option::as_ref)), Some(earlier_keys.clone()));
        earlier_keys.discard_all(&three.public, &random_user_keys().public);
        assert!(can_decrypt(&earlier_keys, &three).is_empty(), "given up");
    }

    #[test]
    fn history_is_bounded_and_dropped_keys_do_not_return() {
        let (mut earlier_keys, mut now, first) =
            (EarlierKeys::default(), random_user_keys(), random_user_keys());
        earlier_keys.record_key_renewal(TEST_USER_ID, &first, &[], &now.public).unwrap();
        for _ in 0..2 * MAX_EARLIER_KEYS {
            let next = random_user_keys();
            let earlier = earlier_keys.decrypt_history(TEST_USER_ID, &now);
            earlier_keys.record_key_renewal(TEST_USER_ID, &now, &earlier, &next.public).unwrap();
            now = next;
        }
        assert_eq!(can_decrypt(&earlier_keys, &now).len(), MAX_EARLIER_KEYS);
        // An old record version that arrives late does not restore dropped keys.
        let before = earlier_keys.clone();
        earlier_keys.merge(&now.public, &EarlierKeys::default(), Some(make_unlinked_keys(&first)));
        assert_eq!(earlier_keys, before);
    }

    #[test]
    fn merge_is_commutative_and_idempotent() {
        let (root, here, there, third) =
            (random_user_keys(), random_user_keys(), random_user_keys(), random_user_keys());
        let renewed = |to: &UserKeys| {
            let mut earlier_keys = EarlierKeys::default();
            earlier_keys.record_key_renewal(TEST_USER_ID, &root, &[], &to.public).unwrap();
            earlier_keys
        };
        let (of_here, of_there, of_third) = (renewed(&here), renewed(&there), renewed(&third));
        let (mut one, mut other) = (of_here.clone(), of_here.clone());
        one.merge(&here.public, &of_there, Some(make_unlinked_keys(&there)));
        one.merge(&here.public, &of_third, Some(make_unlinked_keys(&third)));
        other.merge(&here.public, &of_third, Some(make_unlinked_keys(&third)));
        other.merge(&here.public, &of_there, Some(make_unlinked_keys(&there)));
        let publics = |earlier_keys: &EarlierKeys| {
            earlier_keys.unlinked.iter().map(|one| one.public).collect::<BTreeSet<_>>()
        };
        assert_eq!(publics(&one), BTreeSet::from([there.public, third.public]));
        assert_eq!(publics(&one), publics(&other));
        // One host has added the recovered keys to the key history, and the other has not. After the merge, both have
        // them.
        one.link_recovered_keys(TEST_USER_ID, &here.public, &there).unwrap();
        other.merge(&here.public, &one, None);
        assert_eq!(publics(&other), BTreeSet::from([third.public]));
        assert_eq!(can_decrypt(&other, &here), [root.public, there.public]);
        let before = other.clone();
        other.merge(&here.public, &of_there, Some(make_unlinked_keys(&there)));
        assert_eq!(other, before, "once more changes nothing");
    }
}
