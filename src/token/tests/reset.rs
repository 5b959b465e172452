//! Tests of the three reset policies, against a simulated attacker who has the token file, the seal key and some users'
//! passwords, and uses the store and the keys directly.

use super::*;
use crate::records::user::{ReadUsers, User};
use crate::records::user_keys::UserKeys;
use strongroom_crypto::{Secret, shamir};
use strongroom_model::config::ResetPolicy;
use strongroom_store::{BodyKey, RecordKind};

pub(crate) const QUORUM: ResetPolicy = ResetPolicy::Quorum { threshold: 2 };

/// An offline attacker, with every key that can be derived from the known passwords.
pub(crate) struct OfflineAttacker<'a> {
    store: &'a Store,
    users: Vec<User>,
    keys: Vec<UserKeys>,
    /// The secrets retained from earlier copies of the file.
    saved_secrets: Vec<Secret>,
    saved_data_keys: Vec<Secret>,
}

impl<'a> OfflineAttacker<'a> {
    pub(crate) fn new(store: &'a Store, compromised_logins: &[&Arc<Login>]) -> OfflineAttacker<'a> {
        let keys = compromised_logins.iter().map(|login| login.keys.clone()).collect();
        let mut attacker = OfflineAttacker {
            store,
            users: Vec::new(),
            keys,
            saved_secrets: Vec::new(),
            saved_data_keys: Vec::new(),
        };
        attacker.reload();
        attacker
    }

    /// Reloads the user records, and recovers every user's keys that the known secrets decrypt.
    pub(crate) fn reload(&mut self) {
        let store = self.store;
        let load = |header: strongroom_store::RecordHeader| {
            let record = store.load(RecordKind::User, header.id).unwrap().unwrap();
            User::decode(header, &store.decrypt_body(&record, BodyKey::Seal).unwrap()).unwrap()
        };
        self.users = store.list(RecordKind::User).unwrap().into_iter().map(load).collect();
        while self.recover_next_user() {}
    }

    /// Saves every secret that can be derived from the file's current state.
    pub(crate) fn save_secrets(&mut self) {
        self.saved_secrets.extend(self.users.iter().flat_map(|user| self.secrets(user)).collect::<Vec<_>>());
        for header in self.store.list(RecordKind::Object).unwrap() {
            self.saved_data_keys.extend(self.data_keys(header.id));
        }
    }

    /// Returns the data keys of an object that the attacker can unwrap.
    fn data_keys(&self, object: Id) -> Vec<Secret> {
        let grantees = self.store.grantees(object).unwrap();
        let pairs = grantees.iter().flat_map(|grantee| self.keys.iter().map(move |keys| (*grantee, keys)));
        let open = |(grantee, keys): (Id, &UserKeys)| {
            let wrapped = self.store.load_key(object, grantee).unwrap()?;
            keys.open_data_key(object, grantee, &wrapped).ok()
        };
        pairs.filter_map(open).collect()
    }

    /// Returns every secret that the attacker can try for decrypting the target user's keys: escrow keys, Shamir
    /// shares, and combinations of shares.
    fn secrets(&self, target: &User) -> Vec<Secret> {
        let mut secrets: Vec<Secret> = self.saved_secrets.clone();
        for (user, keys) in self.users.iter().flat_map(|user| self.keys.iter().map(move |keys| (user, keys)))
        {
            secrets.extend(keys.decrypt_reset_key(&user.reset_key).ok());
        }
        let mut shares = Vec::new();
        let requests = target.request.iter().flat_map(|request| {
            request.approvals.iter().map(|(from, sealed)| {
                (sealed, [&b"approval"[..], &target.header.id.0, &from.0, &request.nonce].concat())
            })
        });
        let stored_shares = target
            .reset_shares
            .iter()
            .map(|(officer, sealed)| (sealed, [&b"share"[..], &target.header.id.0, &officer.0].concat()));
        for (sealed, purpose) in stored_shares.chain(requests) {
            shares
                .extend(self.keys.iter().filter_map(|keys| keys.decrypt_reset_share(&purpose, sealed).ok()));
        }
        for window in 1..=shares.len() {
            secrets.extend(shares.windows(window).filter_map(|some| shamir::combine(some).ok()));
        }
        secrets.extend(shares);
        // Also try unrelated secrets that the attacker already has, such as the attacker's own keys and the password
        // pepper.
        secrets.extend(self.keys.iter().flat_map(|keys| [keys.wrapping_key.clone(), keys.private.clone()]));
        secrets.extend([&b"password pepper"[..], b""].map(|purpose| self.store.derived_secret(purpose)));
        secrets
    }

    /// Tries to recover one more user's keys, and returns whether it succeeded.
    fn recover_next_user(&mut self) -> bool {
        for user in &self.users {
            if self.keys.iter().any(|keys| keys.public == user.public) {
                continue;
            }
            for secret in self.secrets(user) {
                let unwrapped = UserKeys::unwrap_for_reset(&secret, &user.escrowed_keys, user.public)
                    .or_else(|_| UserKeys::unwrap(&secret, &user.wrapped_keys));
                if let Ok(keys) = unwrapped {
                    self.keys.push(keys);
                    return true;
                }
            }
        }
        false
    }

    /// Returns the number of private objects that the attacker can decrypt, and the total.
    pub(crate) fn decryptable_objects(&self) -> (usize, usize) {
        let private: Vec<_> =
            list_object_headers(self.store).into_iter().filter(|header| header.owner != Id::NONE).collect();
        let can_decrypt = |header: &&strongroom_store::RecordHeader| {
            let record = self.store.load(RecordKind::Object, header.id).unwrap().unwrap();
            let data_keys = self.data_keys(header.id);
            let mut data_keys = data_keys.iter().chain(&self.saved_data_keys);
            let with_data_key =
                data_keys.any(|key| self.store.decrypt_body(&record, BodyKey::Data(key)).is_ok());
            with_data_key || self.store.decrypt_body(&record, BodyKey::Seal).is_ok()
        };
        (private.iter().filter(can_decrypt).count(), private.len())
    }
}

pub(crate) fn login(token: &Token, role: Role, name: &str) -> Arc<Login> {
    let password = if name == "so" { OFFICER_PIN.to_vec() } else { format!("pw-{name}").into_bytes() };
    token.log_in(role, Some(name), &password).unwrap()
}

/// Creates a fixture in which alice has two private objects and shares one of them with `user`. Bob has no objects.
pub(crate) fn fixture_with_objects(policy: ResetPolicy, officers: &[&str]) -> TokenFixture {
    let fixture = TokenFixture::with_policy(policy, officers);
    let token = fixture.open_token();
    let alice = login(&token, Role::User, "alice");
    insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    let shared = insert_object(&token, read_write_access(&alice), make_aes_key("shared", true)).unwrap();
    token.share(read_write_access(&alice), shared, &["user"]).unwrap();
    fixture
}

/// Returns how many private objects an attacker with these accounts' passwords can decrypt, and the total.
pub(crate) fn decryptable_with_passwords_of(
    fixture: &TokenFixture,
    accounts: &[(Role, &str)],
) -> (usize, usize) {
    let token = fixture.open_token();
    let compromised_logins: Vec<_> = accounts.iter().map(|(role, name)| login(&token, *role, name)).collect();
    let store = token.store().unwrap();
    OfflineAttacker::new(&store, &compromised_logins.iter().collect::<Vec<_>>()).decryptable_objects()
}

pub(crate) const SO: (Role, &str) = (Role::Officer, "so");
pub(crate) const OTHER: (Role, &str) = (Role::Officer, "other");
pub(crate) const THIRD: (Role, &str) = (Role::Officer, "third");
pub(crate) const BOB: (Role, &str) = (Role::User, "bob");

/// Threat model, "A stolen token file": the file and the seal key
/// Threat model, "A stolen token file": also a user's password
/// Threat model, "AWS KMS": the proxy's account or memory
#[test]
fn file_seal_key_and_unrelated_password_decrypt_nothing() {
    for policy in [ResetPolicy::Keeps, QUORUM, ResetPolicy::Destroys] {
        let fixture = fixture_with_objects(policy, &["other", "third"]);
        assert_eq!(decryptable_with_passwords_of(&fixture, &[]), (0, 2), "{policy:?}");
        assert_eq!(decryptable_with_passwords_of(&fixture, &[BOB]), (0, 2), "{policy:?}");
        // Positive control: the attacker can decrypt an object with the password of its owner, or of a user that it is
        // shared with.
        assert_eq!(decryptable_with_passwords_of(&fixture, &[(Role::User, "user")]), (1, 2), "{policy:?}");
        assert_eq!(decryptable_with_passwords_of(&fixture, &[(Role::User, "alice")]), (2, 2), "{policy:?}");
    }
}

/// Threat model, "A stolen token file": also an officer's password
/// Threat model, "A compromised officer": `keeps` (default)
/// Threat model, "A compromised officer": `quorum`
/// Threat model, "A compromised officer": `destroys`
#[test]
fn reset_policy_limits_what_officers_can_decrypt_offline() {
    // Under the `keeps` (key escrow) policy, one officer's password is enough to decrypt everything offline. A software
    // token cannot prevent that.
    let keeps = fixture_with_objects(ResetPolicy::Keeps, &["other", "third"]);
    assert_eq!(decryptable_with_passwords_of(&keeps, &[OTHER]), (2, 2));
    let quorum = fixture_with_objects(QUORUM, &["other", "third"]);
    for officer in [SO, OTHER, THIRD] {
        assert_eq!(decryptable_with_passwords_of(&quorum, &[officer, BOB]), (0, 2), "{officer:?}");
    }
    assert_eq!(decryptable_with_passwords_of(&quorum, &[SO, THIRD]), (2, 2));
    let three = fixture_with_objects(ResetPolicy::Quorum { threshold: 3 }, &["other", "third"]);
    assert_eq!(decryptable_with_passwords_of(&three, &[SO, OTHER, BOB]), (0, 2));
    assert_eq!(decryptable_with_passwords_of(&three, &[SO, OTHER, THIRD]), (2, 2));
    let destroys = fixture_with_objects(ResetPolicy::Destroys, &["other", "third"]);
    assert_eq!(decryptable_with_passwords_of(&destroys, &[SO, OTHER, THIRD, BOB]), (0, 2));
}

#[test]
fn quorum_reset_preserves_objects() {
    let fixture = fixture_with_objects(QUORUM, &["other", "third"]);
    let (first_process, second_process) = (fixture.open_token(), fixture.open_token());
    let (so, other) =
        (login(&first_process, Role::Officer, "so"), login(&second_process, Role::Officer, "other"));
    assert_eq!(first_process.reset_policy().unwrap(), QUORUM);
    let prohibited = Some(Error::ActionProhibited);
    let reset = |token: &Token, officer| {
        token.reset_password(read_write_access(officer), "alice", b"new-password", false).err()
    };
    assert_eq!(reset(&first_process, &so), prohibited, "no reset was requested");
    assert_eq!(
        second_process.approve_reset(read_write_access(&other), "alice", None).err(),
        prohibited,
        "no reset was requested"
    );
    first_process.request_reset(read_write_access(&so), "alice").unwrap();
    assert_eq!(reset(&first_process, &so), prohibited, "only one of two approvals");
    assert_eq!(
        first_process.approve_reset(read_write_access(&so), "alice", None).err(),
        prohibited,
        "an officer cannot approve their own request"
    );
    assert_eq!(decryptable_with_passwords_of(&fixture, &[SO]), (0, 2));
    assert!(
        fixture.open_token().log_in(Role::User, Some("alice"), b"pw-alice").is_ok(),
        "the old password works until the reset is complete"
    );
    second_process.approve_reset(read_write_access(&other), "alice", None).unwrap();
    second_process.approve_reset(read_write_access(&other), "alice", None).unwrap();
    let pending = second_process.pending_resets(read_write_access(&other)).unwrap().remove(0);
    assert_eq!((pending.user.as_str(), pending.officer.as_str(), pending.needed), ("alice", "so", 2));
    assert_eq!(pending.approved, ["so", "other"]);
    assert_eq!(
        reset(&second_process, &other),
        prohibited,
        "only the requesting officer can complete the reset"
    );
    assert_eq!(
        decryptable_with_passwords_of(&fixture, &[OTHER, BOB]),
        (0, 2),
        "the approving officer learns no secret"
    );
    assert_eq!(reset(&first_process, &so), None);
    assert_eq!(first_process.log_in(Role::User, Some("alice"), b"pw-alice").err(), Some(Error::PinIncorrect));
    let alice = first_process.log_in(Role::User, Some("alice"), b"new-password").unwrap();
    assert_eq!(first_process.find(read_write_access(&alice), &label_template("hers")).unwrap().len(), 1);
    assert!(first_process.pending_resets(read_write_access(&so)).unwrap().is_empty());
    assert_eq!(reset(&first_process, &so), prohibited, "an approval is valid for one reset only");
    assert_eq!(decryptable_with_passwords_of(&fixture, &[SO]), (0, 2), "the approvals are erased");
    assert!(first_process.verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

#[test]
fn cancelled_replaced_or_expired_reset_request_is_rejected() {
    let fixture = fixture_with_objects(QUORUM, &["other"]);
    let token = fixture.open_token();
    let (so, other) = (login(&token, Role::Officer, "so"), login(&token, Role::Officer, "other"));
    let prohibited = Some(Error::ActionProhibited);
    let finish = || token.reset_password(read_write_access(&so), "alice", b"new-password", false).err();
    token.request_reset(read_write_access(&so), "alice").unwrap();
    token.approve_reset(read_write_access(&other), "alice", None).unwrap();
    token.cancel_reset(read_write_access(&other), "alice").unwrap();
    assert_eq!(finish(), prohibited, "the request was cancelled");
    // An approval of one password reset request is not valid for a request with a different nonce.
    token.request_reset(read_write_access(&so), "alice").unwrap();
    token.approve_reset(read_write_access(&other), "alice", None).unwrap();
    let id = token.store().unwrap().user_named("alice").unwrap().unwrap().header.id;
    let change = |f: &dyn Fn(&mut User)| {
        let changed = token.store().unwrap().write(|change| {
            let mut user = change.user(id)?.unwrap();
            f(&mut user);
            user.save(change)
        });
        changed.unwrap();
    };
    change(&|user| user.request.as_mut().unwrap().nonce[0] ^= 1);
    assert_eq!(finish(), prohibited);
    change(&|user| user.request.as_mut().unwrap().nonce[0] ^= 1);
    // A password reset request is rejected if it is more than a day old, or dated in the future.
    change(&|user| user.request.as_mut().unwrap().created_at -= 24 * 60 * 60 + 1);
    assert_eq!(finish(), prohibited);
    assert!(token.pending_resets(read_write_access(&so)).unwrap().is_empty());
    change(&|user| user.request.as_mut().unwrap().created_at += 48 * 60 * 60);
    assert_eq!(finish(), prohibited);
    change(&|user| user.request.as_mut().unwrap().created_at -= 24 * 60 * 60 - 1);
    assert_eq!(finish(), None);
}

#[test]
fn new_officer_gets_a_share_at_the_users_next_password_change() {
    let fixture = fixture_with_objects(QUORUM, &["other"]);
    let token = fixture.open_token();
    let so = login(&token, Role::Officer, "so");
    let other = login(&token, Role::Officer, "other");
    token.create_user(read_write_access(&so), "late", Role::Officer, b"pw-late").unwrap();
    let late = login(&token, Role::Officer, "late");
    token.set_pin(read_write_access(&late), b"pw-late", b"pw-late").unwrap();
    let late = login(&token, Role::Officer, "late");
    token.request_reset(read_write_access(&so), "late").unwrap();
    token.approve_reset(read_write_access(&other), "late", None).unwrap();
    token.request_reset(read_write_access(&so), "alice").unwrap();
    let prohibited = Some(Error::ActionProhibited);
    assert_eq!(
        token.approve_reset(read_write_access(&late), "alice", None).err(),
        prohibited,
        "the new officer has no share yet"
    );
    let alice = login(&token, Role::User, "alice");
    token.set_pin(read_write_access(&alice), b"pw-alice", b"her-own-new").unwrap();
    token.request_reset(read_write_access(&so), "alice").unwrap();
    token.approve_reset(read_write_access(&late), "alice", None).unwrap();
    token.reset_password(read_write_access(&so), "alice", b"pw-alice", false).unwrap();
    // Resetting an officer's password makes that officer's Shamir shares undecryptable, so they no longer help to
    // recover users' keys.
    token.reset_password(read_write_access(&so), "other", b"pw-other", false).unwrap();
    assert_eq!(decryptable_with_passwords_of(&fixture, &[OTHER, BOB]), (0, 2));
    assert_eq!(decryptable_with_passwords_of(&fixture, &[OTHER, SO]), (0, 2));
    // A token with fewer officers than the reset quorum requires cannot create users.
    let small = TokenFixture { config: fixture.config.clone(), _directory: tempfile::tempdir().unwrap() };
    let config = SlotConfig { path: small._directory.path().join("small.db"), ..small.config };
    let token = Token::new(config);
    token.initialize(OFFICER_PIN, "small").unwrap();
    let so = login(&token, Role::Officer, "so");
    assert_eq!(token.init_pin(read_write_access(&so), b"some-pin").err(), prohibited);
    assert!(token.users().unwrap().len() == 1);
}

#[test]
fn reset_without_escrow_destroys_the_users_objects() {
    let fixture = fixture_with_objects(ResetPolicy::Destroys, &[]);
    let (first_process, second_process) = (fixture.open_token(), fixture.open_token());
    let (so, alice) =
        (login(&first_process, Role::Officer, "so"), login(&second_process, Role::User, "alice"));
    let user = login(&second_process, Role::User, "user");
    let alice_key = second_process.find(read_write_access(&alice), &label_template("hers")).unwrap()[0];
    let shared =
        insert_object(&second_process, read_write_access(&user), make_aes_key("of user", true)).unwrap();
    second_process.share(read_write_access(&user), shared, &["alice"]).unwrap();
    // An officer can unlock a locked-out user without resetting the password.
    for _ in 0..5 {
        assert!(second_process.log_in(Role::User, Some("alice"), b"guess").is_err());
    }
    first_process.unlock_user(read_write_access(&so), "alice").unwrap();
    assert!(second_process.log_in(Role::User, Some("alice"), b"pw-alice").is_ok());
    first_process.reset_password(read_write_access(&so), "alice", b"new-password", false).unwrap();
    assert_eq!(
        second_process.object(read_write_access(&alice), alice_key).err(),
        Some(Error::ObjectHandleInvalid)
    );
    let late = insert_object(&second_process, read_write_access(&alice), make_aes_key("late", true));
    assert_eq!(
        late.err(),
        Some(Error::UserNotLoggedIn),
        "a login from before the reset cannot store objects under the discarded keys"
    );
    assert_eq!(decryptable_with_passwords_of(&fixture, &[SO]), (0, 1), "alice's objects are destroyed");
    let alice = second_process.log_in(Role::User, Some("alice"), b"new-password").unwrap();
    assert!(second_process.find(read_write_access(&alice), &label_template("hers")).unwrap().is_empty());
    assert!(second_process.find(read_write_access(&alice), &label_template("of user")).unwrap().is_empty());
    let new_key =
        insert_object(&second_process, read_write_access(&alice), make_aes_key("mine", true)).unwrap();
    second_process.share(read_write_access(&alice), new_key, &["user"]).unwrap();
    second_process.share(read_write_access(&user), shared, &["alice"]).unwrap();
    assert_eq!(second_process.find(read_write_access(&alice), &label_template("of user")).unwrap(), [shared]);
    assert_eq!(first_process.delete_user(read_write_access(&so), "alice", true), Ok(1));
    assert!(second_process.find(read_write_access(&user), &label_template("mine")).unwrap().is_empty());
    assert!(second_process.log_in(Role::User, Some("alice"), b"new-password").is_err());
    // The name "alice" is available again, and a new user with that name gets no access to the deleted user's objects.
    first_process.create_user(read_write_access(&so), "alice", Role::User, b"pw-alice").unwrap();
    let alice = login(&second_process, Role::User, "alice");
    assert!(second_process.find(read_write_access(&alice), &label_template("of user")).unwrap().is_empty());
    second_process.modify(read_write_access(&user), shared, label_template("renamed")).unwrap();
    assert!(first_process.verify(&mut |_, _| {}).unwrap().faults.is_empty());
}

#[test]
fn user_lookup_is_constant_and_listing_is_linear_in_user_count() {
    let counter = WorkCounter::install();
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let store = token.store().unwrap();
    let bob = store.user_named("bob").unwrap().unwrap();
    let create_users = |numbers: std::ops::Range<u32>| {
        store.write(|change| {
            numbers.clone().try_for_each(|number| {
                let mut user =
                    User::new(&format!("user-{number}"), Role::User, bob.header.author, bob.kdf_params)?;
                user.public = bob.public;
                user.save(change)
            })
        })
    };
    let measure_listing = |count: usize| counter.measure(|| assert_eq!(token.users().unwrap().len(), count));
    let measure_lookup = |name: &str| {
        let look_up = || assert!(store.user_named(name).unwrap().is_some());
        // The first read after a write also verifies the state digest.
        look_up();
        counter.measure(look_up)
    };
    let lookup_among_4 = measure_lookup("bob");
    create_users(0..2_000).unwrap();
    let listing_of_2_004 = measure_listing(2_004);
    create_users(2_000..10_000).unwrap();
    let (lookup, listing) = (measure_lookup("user-7777"), measure_listing(10_004));
    assert!(lookup.is_within(3, lookup_among_4), "{lookup:?} against {lookup_among_4:?}");
    assert_eq!(lookup.cipher_calls, 1, "only the user's own record is decrypted");
    assert!(listing.is_within(6, listing_of_2_004), "{listing:?} against {listing_of_2_004:?}");
}

#[test]
fn an_approval_for_one_officer_does_not_go_to_another_who_replaced_the_request() {
    let fixture = TokenFixture::with_policy(ResetPolicy::Quorum { threshold: 2 }, &["other", "third"]);
    let token = fixture.open_token();
    let so = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    let [other, third] = ["other", "third"].map(|name| login(&token, Role::Officer, name));
    let approve = || token.approve_reset(read_write_access(&other), "alice", Some("so"));
    token.request_reset(read_write_access(&third), "alice").unwrap();
    assert_eq!(approve(), Err(Error::ActionProhibited));
    token.request_reset(read_write_access(&so), "alice").unwrap();
    assert_eq!(approve(), Ok(()));
}
