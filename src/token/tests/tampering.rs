//! Tests with a tampered user record. An attacker who has the seal key, or a compromised cluster member, inserts their
//! own public key. The attacker also marks the user's real keys as earlier keys that await re-encryption. No login may
//! encrypt anything for the attacker's key.

use super::reset::login;
use super::*;
use crate::records::user::{ReadUsers, User};
use crate::records::user_keys::{KdfParams, UserKeys};
use strongroom_model::config::ResetPolicy;
use strongroom_model::object::attribute::{
    CKA_STRONGROOM_GIVEN_BY, CKA_STRONGROOM_OWNER, CKA_STRONGROOM_SHARED_WITH,
};
use strongroom_model::object::text;
use strongroom_store::RecordKind;

/// What the attacker changes in a user's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UserRecordTampering {
    /// The attacker replaces only the public key. The user's password remains valid.
    PublicKey,
    /// The attacker replaces the user's keys and password, as a compromised cluster member could.
    Everything,
}

struct Attacker {
    keys: UserKeys,
    user: Id,
}

impl Attacker {
    fn tamper_with_user(token: &Token, name: &str, attack: UserRecordTampering) -> Attacker {
        let keys = UserKeys::random().unwrap();
        let store = token.store().unwrap();
        let id = store.user_named(name).unwrap().unwrap().header.id;
        let kdf_params = KdfParams::with_random_salt(token.config.kdf).unwrap();
        let kek = kdf_params.derive_kek(b"the attacker's", &store.pepper()).unwrap();
        token
            .write(&store, crate::transaction::WriteDurability::OnDisk, |change| {
                let mut user: User = change.user(id)?.unwrap();
                user.earlier_keys.unlinked.extend(user.keys_to_preserve());
                if attack == UserRecordTampering::Everything {
                    user.set_password(kdf_params, &kek, &keys)?;
                    crate::resets::reset_key::escrow_to_public_key(change, &mut user, &keys)?;
                }
                (user.public, user.has_temporary_password) = (keys.public, false);
                user.save(change)
            })
            .unwrap();
        Attacker { keys, user: id }
    }

    /// Returns whether the attacker can decrypt any of the victim's previous user keys, or the encryption key of any of
    /// the victim's objects.
    fn can_decrypt_anything(&self, token: &Token) -> bool {
        let store = token.store().unwrap();
        let user = store.user(self.user).unwrap().unwrap();
        let objects = store.list(RecordKind::Object).unwrap().into_iter();
        let mut wrapped =
            objects.filter_map(|header| Some((header.id, store.load_key(header.id, self.user).unwrap()?)));
        !user.earlier_keys.decrypt_history(self.user, &self.keys).is_empty()
            || wrapped.any(|(id, wrapped)| self.keys.open_data_key(id, self.user, &wrapped).is_ok())
    }
}

/// Changes the user's temporary password, which generates new keys for the user.
fn replace_temporary_password(token: &Token, name: &str) -> Arc<Login> {
    let password = format!("pw-{name}").into_bytes();
    token
        .set_pin(read_write_access(&login(token, Role::User, name)), &password, &password)
        .unwrap()
        .expect("new keys")
}

fn can_use_key(token: &Token, login: &Arc<Login>, label: &str) -> bool {
    let found = token.find(read_write_access(login), &label_template(label)).unwrap();
    found.first().is_some_and(|found| token.key(read_write_access(login), *found).is_ok())
}

/// Threat model, "Tampering with the token file": the seal key
#[test]
fn login_encrypts_nothing_for_a_forged_public_key() {
    for policy in [ResetPolicy::Keeps, ResetPolicy::Destroys] {
        let fixture = TokenFixture::with_policy(policy, &[]);
        let token = fixture.open_token();
        let alice = replace_temporary_password(&token, "alice");
        insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
        let attacker = Attacker::tamper_with_user(&token, "alice", UserRecordTampering::PublicKey);
        let (there, officer_process) = (fixture.open_token(), fixture.open_token());
        officer_process.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
        assert!(!attacker.can_decrypt_anything(&token), "{policy:?}: an officer's login");
        let alice = login(&there, Role::User, "alice");
        insert_object(&there, read_write_access(&alice), make_aes_key("late", true)).unwrap();
        assert!(can_use_key(&there, &alice, "hers") && can_use_key(&there, &alice, "late"));
        assert!(!attacker.can_decrypt_anything(&token), "{policy:?}: alice's login");
        let now = token.store().unwrap().user_named("alice").unwrap().unwrap();
        assert_eq!(now.public, alice.keys.public, "it is put right");
        let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
        let mut audit_entries = 0;
        let count = |entry: crate::audit::AuditEntry, _: &[u8]| {
            audit_entries += u32::from(entry.event == Event::KeysAltered.name());
            true
        };
        token.read_audit_log(read_write_access(&officer), 1, count).unwrap();
        assert_eq!(audit_entries, 1);
    }
}

/// Threat model, "Tampering with the token file": the seal key
#[test]
fn forged_public_key_exposes_only_newly_shared_objects() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (alice, bob) =
        (replace_temporary_password(&token, "alice"), replace_temporary_password(&token, "bob"));
    insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    let [early, late] = ["early", "late"]
        .map(|label| insert_object(&token, read_write_access(&bob), make_aes_key(label, true)).unwrap());
    let attacker = Attacker::tamper_with_user(&token, "alice", UserRecordTampering::PublicKey);
    // Alice's login repairs her forged public key. The attacker therefore gains nothing when she then shares a key,
    // receives one from bob, or changes her password.
    let there = fixture.open_token();
    let alice = login(&there, Role::User, "alice");
    let hers = there.find(read_write_access(&alice), &label_template("hers")).unwrap()[0];
    there.share(read_write_access(&alice), hers, &["bob"]).unwrap();
    token.share(read_write_access(&bob), early, &["alice"]).unwrap();
    assert!(!attacker.can_decrypt_anything(&token));
    there.set_pin(read_write_access(&alice), b"pw-alice", b"pw-next").unwrap();
    assert!(!attacker.can_decrypt_anything(&token));
    let again = fixture.open_token();
    let alice = again.log_in(Role::User, Some("alice"), b"pw-next").unwrap();
    assert!(
        can_use_key(&again, &alice, "early")
            && can_use_key(&again, &login(&again, Role::User, "bob"), "hers")
    );
    // This is a known gap in the threat model: when bob shares a key, he cannot detect that alice's public key is
    // forged.
    let attacker = Attacker::tamper_with_user(&token, "alice", UserRecordTampering::PublicKey);
    assert!(!attacker.can_decrypt_anything(&token));
    token.share(read_write_access(&bob), late, &["alice"]).unwrap();
    assert!(attacker.can_decrypt_anything(&token), "if this is closed, the threat model can say so");
}

/// Threat model, "etcd and cluster members": controls a current member
#[test]
fn compromised_member_cannot_obtain_user_keys() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = replace_temporary_password(&token, "alice");
    insert_object(&token, read_write_access(&alice), make_aes_key("hers", true)).unwrap();
    let attacker = Attacker::tamper_with_user(&token, "alice", UserRecordTampering::Everything);
    // The attacker has replaced alice's password, so her real one now counts as a former password. No keys may leak
    // when she tries it, or when an officer logs in.
    let there = fixture.open_token();
    assert_eq!(there.log_in(Role::User, Some("alice"), b"pw-alice").err(), Some(Error::PinIncorrect));
    assert_eq!(there.user("alice").unwrap().unwrap().failures, 0);
    let officer = there.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
    assert!(!attacker.can_decrypt_anything(&token));
    // To recover, an officer resets alice's password and she chooses a new one, which generates keys that only she has.
    // Entering her original password then unlocks her earlier keys.
    there.reset_password(read_write_access(&officer), "alice", b"pw-reset", false).unwrap();
    let alice = there.log_in(Role::User, Some("alice"), b"pw-reset").unwrap();
    assert_eq!(
        there.link_keys_by_former_password(read_write_access(&alice), b"pw-alice").err(),
        Some(Error::ActionProhibited)
    );
    let alice = there.set_pin(read_write_access(&alice), b"pw-reset", b"pw-own").unwrap().expect("new keys");
    assert_eq!(
        there.link_keys_by_former_password(read_write_access(&alice), b"wrong-one").err(),
        Some(Error::PinIncorrect)
    );
    there.link_keys_by_former_password(read_write_access(&alice), b"pw-alice").unwrap();
    let alice = there.log_in(Role::User, Some("alice"), b"pw-own").unwrap();
    assert!(can_use_key(&there, &alice, "hers"));
    assert!(!attacker.can_decrypt_anything(&token));
}

#[test]
fn pin_with_unknown_user_name_locks_no_account() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    for (role, name) in [(Role::User, "user"), (Role::Officer, "so")] {
        for guess in 0..10 {
            let refused = fixture.open_token().log_in(role, None, format!("web:secret-{guess}").as_bytes());
            assert_eq!(refused.err(), Some(Error::PinIncorrect));
        }
        let user = token.user(name).unwrap().unwrap();
        assert_eq!((user.failures, user.locked), (0, false));
    }
    // A password may contain a colon, and so look like `name:password`. Without a user name prefix, it is accepted only
    // until too many PINs of that form have failed. With the prefix, it is always accepted.
    let user = login(&token, Role::User, "user");
    token.set_pin(read_write_access(&user), b"pw-user", b"user:horse:correct").unwrap();
    let guess =
        |number| assert!(token.log_in(Role::User, None, format!("horse:{number}").as_bytes()).is_err());
    for _ in 0..2 {
        (1..fixture.config.max_failures).for_each(guess);
        token.log_in(Role::User, None, b"horse:correct").expect("it resets the count");
    }
    (0..fixture.config.max_failures).for_each(guess);
    assert_eq!(token.log_in(Role::User, None, b"horse:correct").err(), Some(Error::PinIncorrect));
    token.log_in(Role::User, None, b"user:horse:correct").unwrap();
    let fresh = TokenFixture::new();
    let token = fresh.open_token();
    let user = login(&token, Role::User, "user");
    token.set_pin(read_write_access(&user), b"pw-user", b"user:horse:correct").unwrap();
    token.log_in(Role::User, None, b"horse:correct").unwrap();
}

#[test]
fn client_cannot_enumerate_users_outside_its_allowlist() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let alice = login(&token, Role::User, "alice");
    token.set_pin(read_write_access(&alice), b"pw-alice", b"alice:bob:horse").unwrap();
    let bob = token.store().unwrap().user_named("bob").unwrap().unwrap().header.id;
    let client = fixture.open_token();
    client.set_allowed_users(&["alice".into()]);
    client.log_in(Role::User, None, b"bob:horse").expect("alice's password, whoever bob is");
    let errors = |name: &str, id: Id| {
        let pin = format!("{name}:pw-bob").into_bytes();
        let nobody = Access { login: None, write: true, session: 0 };
        [
            client.log_in(Role::User, None, &pin).err(),
            client.log_in(Role::Officer, None, &pin).err(),
            client.log_in(Role::User, Some(name), b"pw-bob").err(),
            client.log_in(Role::User, Some(&id.to_string()), b"pw-bob").err(),
            client.set_pin(nobody, &pin, b"pw-other").err(),
        ]
    };
    let unknown = errors("nobody", Id([7; 16]));
    assert!(unknown.iter().all(Option::is_some));
    assert_eq!((errors("bob", bob), errors("so", bob)), (unknown.clone(), unknown));
    for name in ["alice", "bob", "so"] {
        assert_eq!(token.user(name).unwrap().unwrap().failures, 0, "{name}");
    }
    client.log_in(Role::User, None, b"alice:bob:horse").unwrap();
}

#[test]
fn search_returns_callers_own_objects_first() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (alice, bob) = (login(&token, Role::User, "alice"), login(&token, Role::User, "bob"));
    insert_object(&token, read_write_access(&bob), make_aes_key("backup", false)).unwrap();
    for _ in 0..3 {
        let his = insert_object(&token, read_write_access(&bob), make_aes_key("backup", true)).unwrap();
        token.transfer(read_write_access(&bob), his, "alice").unwrap();
    }
    let shared = insert_object(&token, read_write_access(&bob), make_aes_key("backup", true)).unwrap();
    token.share(read_write_access(&bob), shared, &["alice"]).unwrap();
    let there = fixture.open_token();
    let alice = there.log_in(Role::User, Some("alice"), b"pw-alice").map(|_| alice).unwrap();
    assert_eq!(there.find(read_write_access(&alice), &label_template("backup")).unwrap().len(), 5);
    let hers = insert_object(&there, read_write_access(&alice), make_aes_key("backup", true)).unwrap();
    let first = |token: &Token, login: &Arc<Login>| {
        token.find(read_write_access(login), &label_template("backup")).unwrap()[0]
    };
    assert_eq!(first(&there, &alice), hers);
    assert!(there.is_created_by_caller(read_write_access(&alice), hers).unwrap());
    // Renewing alice's keys re-encrypts all her objects. Objects that were transferred to her must still not count as
    // created by her.
    let alice =
        there.set_pin(read_write_access(&alice), b"pw-alice", b"pw-alice").unwrap().expect("new keys");
    let found = there.find(read_write_access(&alice), &label_template("backup")).unwrap();
    let own = found
        .iter()
        .map(|one| there.is_created_by_caller(read_write_access(&alice), *one).unwrap())
        .collect::<Vec<_>>();
    assert_eq!((found[0], own), (hers, vec![true, false, false, false, false, false]));
    let given =
        found[1..].iter().find(|key| there.transfer(read_write_access(&alice), **key, "alice").is_ok());
    let adopted = *given.expect("a key that was transferred to her");
    assert!(there.is_created_by_caller(read_write_access(&alice), adopted).unwrap());
}

#[test]
fn a_transfer_names_its_giver_in_any_order_of_the_template() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let (alice, bob) = (login(&token, Role::User, "alice"), login(&token, Role::User, "bob"));
    let mut changes = vec![text(CKA_STRONGROOM_OWNER, "alice"), text(CKA_STRONGROOM_SHARED_WITH, "bob")];
    for label in ["first", "last"] {
        let key = insert_object(&token, read_write_access(&bob), make_aes_key(label, true)).unwrap();
        token.modify(read_write_access(&bob), key, changes.clone()).unwrap();
        let hers = token.find(read_write_access(&alice), &label_template(label)).unwrap()[0];
        let giver = token.attributes(read_write_access(&alice), hers, &[CKA_STRONGROOM_GIVEN_BY]).unwrap();
        assert_eq!(giver, [Ok(Value::Bytes(b"bob".to_vec()))], "{label}");
        changes.reverse();
    }
}
