//! The format of keys and values in etcd. Each value is encrypted for the members, and signed by the member that wrote
//! it. Both the encryption and the signature are bound to the token and to the etcd key.
//!
//! A value consists of the member's id (16 bytes), an Ed25519 signature (64 bytes), from epoch 2 on the epoch's number
//! (u32 LE), and the content as encrypted by [`Store::seal_for`].
//!
//! Under the configured prefix and the token's id, the keys are `m/ID` for members, `e/ID` for epochs and `r/ID` for
//! all other records. `status/`, `join/` and `welcome/` are directly under the configured prefix. Member and epoch
//! records belong to no epoch, so that every member can read them, whichever epoch secrets it has.

use super::engine::Seen;
use std::collections::BTreeMap;
use std::fmt;
use std::thread::Builder;
use strongroom_base::error::Result;
use strongroom_crypto::Secret;
use strongroom_crypto::ed25519::{PrivateKey, PublicKey, Signed, verify_all};
use strongroom_model::Id;
use strongroom_token::store::{Kind, ReadRecords, RecordRow, Store};

const SEALED: &str = "strongroom cluster";
/// The domain separation prefixes of signed data. Values with an epoch number use the second one.
const SIGNED: [&[u8]; 2] = [b"strongroom cluster 1\n", b"strongroom cluster 2\n"];
/// The format version of a record's plaintext.
const FORM: u8 = 1;
const SIGNATURE: usize = 64;
/// The minimum number of signatures for which batch verification is faster.
const TOGETHER: usize = 4;
/// The minimum number of signatures that are verified on two threads.
const SHARED: usize = 200;

/// The reason why a value from etcd is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The value is corrupt or forged: no member wrote it like this under this key.
    Broken(&'static str),
    /// The signer is not known here as a member, or not yet.
    Stranger(Id),
    /// Signed by a host that was removed.
    Removed(Id),
    /// Signed and encrypted by a member, but in a format that this version does not know.
    Newer,
    /// Signed by a member, and encrypted under an epoch whose secret this host does not have (yet).
    Later(u32),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Broken(why) => write!(f, "{why}"),
            Refusal::Stranger(id) => write!(f, "signed by {id}, who is not a member of this cluster"),
            Refusal::Removed(id) => write!(f, "signed by {id}, who was removed from this cluster"),
            Refusal::Newer => write!(f, "of a form that this version does not know"),
            Refusal::Later(epoch) => write!(f, "from epoch {epoch}, whose key this host does not have"),
        }
    }
}

/// Builds and parses the etcd keys of one token.
#[derive(Clone)]
pub struct Places {
    prefix: String,
    token: String,
    /// The prefixes of records, members and epochs.
    folders: [Vec<u8>; 3],
}

impl Places {
    pub fn new(prefix: &str, token: Id) -> Places {
        let folder = |name| format!("{prefix}{token}/{name}/").into_bytes();
        Places {
            prefix: prefix.to_owned(),
            token: token.to_string(),
            folders: [folder("r"), folder("m"), folder("e")],
        }
    }

    /// The prefix of everything that hosts watch.
    pub fn all(&self) -> Vec<u8> {
        format!("{}{}/", self.prefix, self.token).into_bytes()
    }

    pub fn members(&self) -> Vec<u8> {
        self.folders[1].clone()
    }

    pub fn records(&self) -> Vec<u8> {
        self.folders[0].clone()
    }

    pub fn epochs(&self) -> Vec<u8> {
        self.folders[2].clone()
    }

    pub fn of(&self, kind: Kind, id: Id) -> Vec<u8> {
        let folder = match kind {
            Kind::Member => self.members(),
            Kind::Epoch => self.epochs(),
            _ => self.records(),
        };
        [folder, id.to_string().into_bytes()].concat()
    }

    /// The etcd key of a record. The tombstone of a removed member keeps the key of the member's record.
    pub fn of_record(&self, whole: &RecordRow) -> Vec<u8> {
        let header = &whole.record.header;
        self.of(if header.was(Kind::Member) { Kind::Member } else { header.kind }, header.id)
    }

    /// Parses the record id from an etcd key. Returns `None` if it is not a record key of this token.
    pub fn id(&self, key: &[u8]) -> Option<Id> {
        self.folders.iter().find_map(|folder| key.strip_prefix(&folder[..])).and_then(Id::named)
    }

    pub fn statuses(&self) -> Vec<u8> {
        format!("{}status/{}/", self.prefix, self.token).into_bytes()
    }

    pub fn status(&self, member: Id) -> Vec<u8> {
        [self.statuses(), member.to_string().into_bytes()].concat()
    }
}

/// The prefix of join requests. The keys of join requests and responses contain no token id, because a new host learns
/// it from the response.
pub fn requests(prefix: &str) -> Vec<u8> {
    format!("{prefix}join/").into_bytes()
}

pub fn request(prefix: &str, fingerprint: &str) -> Vec<u8> {
    format!("{prefix}join/{fingerprint}").into_bytes()
}

pub fn answer(prefix: &str, fingerprint: &str) -> Vec<u8> {
    format!("{prefix}welcome/{fingerprint}").into_bytes()
}

/// This host's member id, and the private key that signs its values.
pub struct Signer {
    pub id: Id,
    pub key: PrivateKey,
}

fn statement(token: Id, key: &[u8], tail: &[u8], says_epoch: bool) -> Vec<u8> {
    let begin = SIGNED[usize::from(says_epoch)];
    [begin, &token.0, &(key.len() as u32).to_le_bytes(), key, tail].concat()
}

/// Whether this is the key of a member or epoch record. These records belong to no epoch.
fn is_standing(key: &[u8]) -> bool {
    let folder = key.rsplit(|byte| *byte == b'/').nth(1);
    folder == Some(b"m") || folder == Some(b"e")
}

/// Encrypts and signs the value for a key.
pub fn pack(store: &Store, signer: &Signer, key: &[u8], plain: &[u8]) -> Result<Vec<u8>> {
    let epoch = (!is_standing(key)).then(|| store.ring().present());
    let sealed = store.seal_for((SEALED, epoch), key, plain)?;
    let (tail, says_epoch) = match epoch {
        Some(number @ 2..) => ([&number.to_le_bytes()[..], &sealed].concat(), true),
        _ => (sealed, false),
    };
    let mut signature = [0; SIGNATURE];
    signer.key.sign(&statement(store.token_id(), key, &tail, says_epoch), &mut signature)?;
    Ok([&signer.id.0[..], &signature, &tail].concat())
}

/// Parses the epoch number at the start of `tail`. Returns `None` if it cannot be one; values of epoch 1 have no
/// number.
fn marked(tail: &[u8]) -> Option<u32> {
    tail.first_chunk().map(|number| u32::from_le_bytes(*number)).filter(|number| *number > 1)
}

/// Whether a value claims to be encrypted under the current epoch. Does not verify it.
pub fn is_present(store: &Store, key: &[u8], value: &[u8]) -> bool {
    let present = store.ring().present();
    let marked = parts(value).and_then(|(.., tail)| marked(tail));
    is_standing(key) || present == 1 || marked == Some(present)
}

/// Decrypts a value. Returns the plaintext, and whether the value has an epoch number.
fn open(store: &Store, key: &[u8], tail: &[u8]) -> Option<(Secret, bool)> {
    if is_standing(key) {
        return Some((store.open_for((SEALED, None), key, tail)?, false));
    }
    let marked = marked(tail).and_then(|number| store.open_for((SEALED, Some(number)), key, &tail[4..]));
    let first = || store.open_for((SEALED, Some(1)), key, tail).map(|plain| (plain, false));
    marked.map(|plain| (plain, true)).or_else(first)
}

/// Encodes a record's plaintext: the format version (1 byte), then the record.
pub fn plain(row: &RecordRow) -> Vec<u8> {
    [&[FORM][..], &row.encode()].concat()
}

/// Splits a value into its signer, its signature, and the rest.
fn parts(value: &[u8]) -> Option<(Id, &[u8; SIGNATURE], &[u8])> {
    let (signer, rest) = value.split_first_chunk()?;
    let (signature, sealed) = rest.split_first_chunk()?;
    Some((Id(*signer), signature, sealed))
}

fn all_good(signed: &[Signed<'_>]) -> bool {
    if signed.len() < SHARED {
        return verify_all(signed);
    }
    let (some, others) = signed.split_at(signed.len() / 2);
    std::thread::scope(|scope| match Builder::new().spawn_scoped(scope, || verify_all(others)) {
        Ok(thread) => verify_all(some) & thread.join().unwrap_or(false),
        Err(_) => verify_all(signed),
    })
}

/// Batch-verifies the signatures of many values. For each value with a valid one, returns whether the signed data has
/// an epoch number. `None` means that the value must be verified individually.
pub fn signed_together(store: &Store, signers: &BTreeMap<Id, [u8; 32]>, seen: &[&Seen]) -> Vec<Option<bool>> {
    let (token, present, mut statements) = (store.token_id(), store.ring().present(), Vec::new());
    for (number, Seen { key, value, .. }) in seen.iter().enumerate() {
        let Some((signer, signature, tail)) = value.as_ref().and_then(|value| parts(value)) else { continue };
        if let Some(public) = signers.get(&signer) {
            let says_epoch = !is_standing(key) && marked(tail).is_some_and(|epoch| epoch <= present);
            let said = statement(token, key, tail, says_epoch);
            statements.push((number, says_epoch, *public, said, *signature));
        }
    }
    let mut good = vec![None; seen.len()];
    let signed: Vec<_> =
        statements.iter().map(|(.., public, said, signature)| (*public, &said[..], *signature)).collect();
    if signed.len() >= TOGETHER && all_good(&signed) {
        statements.iter().for_each(|(number, says_epoch, ..)| good[*number] = Some(*says_epoch));
    }
    good
}

/// Verifies and decrypts a value that a member wrote.
pub fn unpack(
    store: &Store,
    signers: &BTreeMap<Id, [u8; 32]>,
    key: &[u8],
    value: &[u8],
) -> std::result::Result<Secret, Refusal> {
    unpack_signed(store, signers, (key, None), value)
}

/// Like `unpack`. `signed` is the result of `batch_verify` for this value.
fn unpack_signed(
    store: &Store,
    signers: &BTreeMap<Id, [u8; 32]>,
    (key, signed): (&[u8], Option<bool>),
    value: &[u8],
) -> std::result::Result<Secret, Refusal> {
    let (signer, signature, tail) = parts(value).ok_or(Refusal::Broken("too short to be a Strongroom value"))?;
    let is_signed = |public: &[u8; 32], says_epoch| {
        let statement = statement(store.token_id(), key, tail, says_epoch);
        signed == Some(says_epoch)
            || PublicKey::new(public).and_then(|public| public.verify(&statement, signature)).is_ok()
    };
    let public = signers.get(&signer);
    if public.is_none() && store.is_gone(signer).unwrap_or(false) {
        return Err(Refusal::Removed(signer));
    }
    // Decrypt before checking that the signer is known. Values of another cluster fail here, and "not of this cluster"
    // is a more helpful error than an unknown id.
    let Some((plain, says_epoch)) = open(store, key, tail) else {
        let later = marked(tail).filter(|number| *number > store.ring().present());
        return Err(match later.filter(|_| public.is_some_and(|public| is_signed(public, true))) {
            Some(number) => Refusal::Later(number),
            None => Refusal::Broken("altered, from a closed epoch, or from another cluster or etcd key"),
        });
    };
    let public = public.ok_or(Refusal::Stranger(signer))?;
    if !is_signed(public, says_epoch) {
        return Err(Refusal::Broken("its signature is wrong"));
    }
    Ok(plain)
}

/// Verifies and decrypts a record that a member wrote.
pub fn unpack_record(
    store: &Store,
    signers: &BTreeMap<Id, [u8; 32]>,
    place: (&Places, &[u8]),
    value: &[u8],
) -> std::result::Result<RecordRow, Refusal> {
    unpack_signed_record(store, signers, (place.0, place.1, None), value)
}

/// Like `unpack_record`. `signed` is the result of `batch_verify` for this value.
pub fn unpack_signed_record(
    store: &Store,
    signers: &BTreeMap<Id, [u8; 32]>,
    (places, key, signed): (&Places, &[u8], Option<bool>),
    value: &[u8],
) -> std::result::Result<RecordRow, Refusal> {
    let plain = unpack_signed(store, signers, (key, signed), value)?;
    let whole = plain.split_first().filter(|(form, _)| **form == FORM);
    let whole = whole.and_then(|(_, row)| RecordRow::decode(row)).ok_or(Refusal::Newer)?;
    let (kind, id) = (whole.record.header.kind, whole.record.header.id);
    if places.id(key) != Some(id) || (kind != Kind::Gone && places.of(kind, id) != key) {
        return Err(Refusal::Broken("a record that belongs under another etcd key"));
    }
    if !store.has_epoch_of(&whole.record.header) {
        let number = whole.record.header.epoch;
        if number > store.ring().present() {
            return Err(Refusal::Later(number));
        }
        return Err(Refusal::Broken("a record of an epoch that is over"));
    }
    if (kind == Kind::Token) != (id == store.token_id()) {
        return Err(Refusal::Broken("the description of another token"));
    }
    Ok(whole)
}

#[cfg(test)]
mod tests {
    use super::*;
    use strongroom_model::config::SlotConfig;
    use strongroom_token::store::{BodyKey, Header};

    fn signer(id: u8) -> (Signer, [u8; 32]) {
        let key = PrivateKey::new(&PrivateKey::generate().unwrap()).unwrap();
        let public = key.public();
        (Signer { id: Id([id; 16]), key }, public)
    }

    #[test]
    fn only_what_a_member_put_in_its_very_place_is_taken() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::create(&SlotConfig::for_test(folder.path()), |_| Ok(())).unwrap();
        let id = Id([5; 16]);
        let header =
            Header { kind: Kind::Object, id, version: 1, epoch: 1, author: id, owner: Id::NONE, flags: 0 };
        store.write(|change| change.put(header, BodyKey::Seal, b"body", &[(1, vec![2])])).unwrap();
        let whole = store.write(|change| change.whole(id)).unwrap().unwrap();
        let places = Places::new("here/", store.token_id());
        let key = places.of(Kind::Object, id);
        assert_eq!(places.id(&key), Some(id));
        let ((member, public), (stranger, _)) = (signer(1), signer(2));
        let signers = BTreeMap::from([(member.id, public)]);
        let take = |key: &[u8], value: &[u8]| unpack_record(&store, &signers, (&places, key), value);
        let value = pack(&store, &member, &key, &plain(&whole)).unwrap();
        assert_eq!(take(&key, &value), Ok(whole.clone()));
        for at in [0, 15, 16, 79, 80, 96, value.len() - 1] {
            let mut altered = value.clone();
            altered[at] ^= 1;
            assert!(take(&key, &altered).is_err(), "byte {at}");
        }
        for length in [0, 15, 79, 80, 111, value.len() - 1] {
            assert!(matches!(take(&key, &value[..length]), Err(Refusal::Broken(_))), "{length} bytes");
        }
        // Rejected: under another key, as another kind, from an unknown signer, in a newer format, and of another
        // token.
        let elsewhere = places.of(Kind::Object, Id([6; 16]));
        assert!(matches!(take(&elsewhere, &value), Err(Refusal::Broken(_))));
        let moved = pack(&store, &member, &elsewhere, &plain(&whole)).unwrap();
        assert!(matches!(take(&elsewhere, &moved), Err(Refusal::Broken(_))));
        let as_member = places.of(Kind::Member, id);
        let disguised = pack(&store, &member, &as_member, &plain(&whole)).unwrap();
        assert!(matches!(take(&as_member, &disguised), Err(Refusal::Broken(_))));
        let strange = pack(&store, &stranger, &key, &plain(&whole)).unwrap();
        assert_eq!(take(&key, &strange), Err(Refusal::Stranger(stranger.id)));
        let later = pack(&store, &member, &key, &[&[9], &whole.encode()[..]].concat()).unwrap();
        assert_eq!(take(&key, &later), Err(Refusal::Newer));
        let folder = tempfile::tempdir().unwrap();
        let other = Store::create(&SlotConfig::for_test(folder.path()), |_| Ok(())).unwrap();
        let foreign = pack(&other, &member, &key, &plain(&whole)).unwrap();
        assert!(matches!(take(&key, &foreign), Err(Refusal::Broken(_))));
    }

    /// A removed host still has its own key and the secrets of its time. The members have gone on to a new epoch.
    /// Threat model, "Etcd and other hosts": has a removed host with all its keys
    /// Threat model, "Etcd and other hosts": the same, towards a member that was away since before the removal
    #[test]
    fn what_a_removed_host_makes_or_kept_is_refused_and_opens_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::create(&SlotConfig::for_test(folder.path()), |_| Ok(())).unwrap();
        let ((member, public), (out, his)) = (signer(1), signer(2));
        let as_member = Header {
            kind: Kind::Member,
            id: out.id,
            version: 1,
            epoch: 1,
            author: member.id,
            owner: Id::NONE,
            flags: 0,
        };
        let folder = tempfile::tempdir().unwrap();
        let (token, ring) = (store.token_id(), store.ring().clone());
        let kept = Store::create_from(&SlotConfig::for_test(folder.path()), token, ring, |_| Ok(())).unwrap();
        store
            .write(|change| {
                change.enlist(member.id)?;
                change.put(as_member, BodyKey::Seal, b"", &[])?;
                change.put(Header { kind: Kind::Object, ..as_member }, BodyKey::Seal, b"body", &[])
            })
            .unwrap();
        let whole = store.write(|change| change.whole(out.id)).unwrap().unwrap();
        let places = Places::new("here/", token);
        let (key, standing) = (places.of(Kind::Object, out.id), places.of(Kind::Member, out.id));
        let (mut signers, plain) = (BTreeMap::from([(member.id, public), (out.id, his)]), plain(&whole));
        let earlier = [&member, &out].map(|signer| pack(&store, signer, &key, &plain).unwrap());
        assert!(earlier.iter().all(|value| unpack(&store, &signers, &key, value).is_ok()));
        // The host is removed, and an epoch begins.
        let secret = Secret::random(32).unwrap();
        store
            .write(|change| {
                change.remove(Kind::Member, out.id)?;
                change.learn_epochs([(2, secret)])
            })
            .unwrap();
        signers.remove(&out.id);
        let take = |value: &[u8]| unpack(&store, &signers, &key, value);
        assert!(take(&earlier[0]).is_ok(), "a member's, while records are sealed anew");
        assert_eq!(take(&earlier[1]), Err(Refusal::Removed(out.id)));
        let by_him = pack(&kept, &out, &key, &plain).unwrap();
        assert_eq!(take(&by_him), Err(Refusal::Removed(out.id)));
        let mut in_anothers_name = by_him.clone();
        in_anothers_name[..16].copy_from_slice(&member.id.0);
        assert_eq!(take(&in_anothers_name), Err(Refusal::Broken("its signature is wrong")));
        // The earlier epoch's secret is discarded.
        let mut mark = strongroom_token::store::Mark::default();
        while let Some(next) = store.write(|change| change.reseal(mark, 9)).unwrap() {
            mark = next;
        }
        assert_eq!(store.write(|change| change.drop_epochs()), Ok(vec![1]));
        store.refresh().unwrap();
        for value in [&earlier[0], &in_anothers_name] {
            assert!(matches!(take(value), Err(Refusal::Broken(_))));
            assert!(!is_present(&store, &key, value));
        }
        assert_eq!(take(&by_him), Err(Refusal::Removed(out.id)));
        // The removed host cannot decrypt new values, and reports the epoch that it lacks. It can still read member
        // records.
        let present = pack(&store, &member, &key, &plain).unwrap();
        assert!(take(&present).is_ok() && is_present(&store, &key, &present));
        let his_view = BTreeMap::from([(member.id, public)]);
        assert_eq!(unpack(&kept, &his_view, &key, &present), Err(Refusal::Later(2)));
        let members = pack(&store, &member, &standing, b"").unwrap();
        assert!(unpack(&kept, &his_view, &standing, &members).is_ok());
        // A member's value contains a record of an expired epoch, which no host could decrypt.
        let taken = |plain: &[u8]| {
            let value = pack(&store, &member, &key, plain).unwrap();
            unpack_record(&store, &signers, (&places, &key), &value)
        };
        let object = store.load(Kind::Object, out.id).unwrap().unwrap();
        let mut row = RecordRow { record: object, keys: Vec::new(), terms: Vec::new() };
        assert_eq!(taken(&super::plain(&row)), Ok(row.clone()));
        row.record.header.epoch = 1;
        assert_eq!(taken(&super::plain(&row)), Err(Refusal::Broken("a record of an epoch that is over")));
        // The sender did not know the new epoch yet, and encrypted the value under the earlier one.
        row.record.header.epoch = 3;
        assert_eq!(taken(&super::plain(&row)), Err(Refusal::Later(3)));
        // The number of a later epoch counts only if a member signed it.
        let mut claimed = present.clone();
        claimed[16 + SIGNATURE] = 9;
        assert!(matches!(unpack(&kept, &his_view, &key, &claimed), Err(Refusal::Broken(_))));
    }

    #[test]
    fn all_at_once_says_of_each_whether_it_is_signed() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::create(&SlotConfig::for_test(folder.path()), |_| Ok(())).unwrap();
        let ((one, first), (other, second), (stranger, _)) = (signer(1), signer(2), signer(3));
        let signers = BTreeMap::from([(one.id, first), (other.id, second)]);
        let seen = |signer: &Signer, number: u8| {
            let (key, sealed, mut signature) = (vec![number], [number; 40], [0; SIGNATURE]);
            let said = statement(store.token_id(), &key, &sealed, false);
            signer.key.sign(&said, &mut signature).unwrap();
            let value = [&signer.id.0[..], &signature, &sealed].concat();
            Seen { key, value: Some(value), revision: 1 }
        };
        let mut page =
            vec![seen(&one, 1), seen(&other, 2), seen(&stranger, 3), seen(&one, 4), seen(&other, 5)];
        page.push(Seen { key: vec![6], value: None, revision: 1 });
        page.push(Seen { key: vec![7], value: Some(vec![1; 70]), revision: 1 });
        let say = |page: &[Seen]| signed_together(&store, &signers, &page.iter().collect::<Vec<_>>());
        let (yes, no) = (Some(false), None);
        assert_eq!(say(&page), [yes, yes, no, yes, yes, no, no]);
        let few = page.split_off(3);
        assert_eq!(say(&page), [None; 3], "too few to be worth it");
        page.extend(few);
        // One invalid signature fails the batch, so each value must be verified individually.
        if let Some(value) = &mut page[4].value {
            value[90] ^= 1;
        }
        assert_eq!(say(&page), [None; 7]);
    }

    #[test]
    fn names_that_are_not_ours_name_nothing() {
        let places = Places::new("here/", Id([1; 16]));
        let name = String::from_utf8(places.of(Kind::User, Id([0xab; 16]))).unwrap();
        assert_eq!(places.id(name.as_bytes()), Some(Id([0xab; 16])));
        let base = name.rsplit_once('/').unwrap().0;
        for wrong in [format!("{base}/no-name"), name.to_uppercase(), name.replace("ab-", "ab"), name + "00"]
        {
            assert_eq!(places.id(wrong.as_bytes()), None, "{wrong}");
        }
    }
}
