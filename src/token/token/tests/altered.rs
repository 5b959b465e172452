//! Tests with a tampered user record. An attacker with the seal key, or a compromised cluster member, inserts their own
//! public key and lists the user's real keys as unlinked. No login may encrypt anything for that key.

use super::reset::login;
use super::*;
use crate::store::Kind;
use crate::token::records::user::{ReadUsers, User};
use crate::token::records::user_keys::{Stretch, UserKeys};
use strongroom_model::config::ResetPolicy;

/// What the attacker changes in a user's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attack {
    /// Only the public key. The user's password remains valid.
    PublicKey,
    /// The keys and the password, as a compromised cluster member could replace them.
    Everything,
}

struct Attacker {
    keys: UserKeys,
    user: Id,
}

impl Attacker {
    fn alters(token: &Token, name: &str, attack: Attack) -> Attacker {
        let keys = UserKeys::random().unwrap();
        let store = token.store().unwrap();
        let id = store.user_named(name).unwrap().unwrap().header.id;
        let stretch = Stretch::fresh(token.config.kdf).unwrap();
        let kek = stretch.kek(b"the attacker's", &store.pepper()).unwrap();
        token
            .write(&store, crate::token::transaction::Durable::OnDisk, |change| {
                let mut user: User = change.user(id)?.unwrap();
                user.earlier_keys.unlinked.extend(user.gives_way());
                if attack == Attack::Everything {
                    user.set_password(stretch, &kek, &keys)?;
                    crate::token::resets::reset_key::keep_by_public_half(change, &mut user, &keys)?;
                }
                (user.public, user.given) = (keys.public, false);
                user.save(change)
            })
            .unwrap();
        Attacker { keys, user: id }
    }

    /// Returns whether the attacker can decrypt any of the user's earlier keys or data keys.
    fn opens_something(&self, token: &Token) -> bool {
        let store = token.store().unwrap();
        let user = store.user(self.user).unwrap().unwrap();
        let objects = store.list(Kind::Object).unwrap().into_iter();
        let mut wrapped =
            objects.filter_map(|header| Some((header.id, store.load_key(header.id, self.user).unwrap()?)));
        !user.earlier_keys.open(self.user, &self.keys).is_empty()
            || wrapped.any(|(id, wrapped)| self.keys.open_data_key(id, self.user, &wrapped).is_ok())
    }
}

/// The user chooses a password, which brings new keys.
fn own_password(token: &Token, name: &str) -> Arc<Login> {
    let password = format!("pw-{name}").into_bytes();
    token.set_pin(access(&login(token, Role::User, name)), &password, &password).unwrap().expect("new keys")
}

fn opens(token: &Token, login: &Arc<Login>, label: &str) -> bool {
    let found = token.find(access(login), &named(label)).unwrap();
    found.first().is_some_and(|found| token.key(access(login), *found).is_ok())
}

/// Threat model, "Write access": the seal key
#[test]
fn a_login_gives_nothing_to_a_false_public_key() {
    for policy in [ResetPolicy::Keeps, ResetPolicy::Destroys] {
        let house = House::of(policy, &[]);
        let token = house.process();
        let alice = own_password(&token, "alice");
        insert(&token, access(&alice), key("hers", true)).unwrap();
        let attacker = Attacker::alters(&token, "alice", Attack::PublicKey);
        let (there, boss) = (house.process(), house.process());
        boss.log_in(Role::Officer, None, OFFICER).unwrap();
        assert!(!attacker.opens_something(&token), "{policy:?}: an officer's login");
        let alice = login(&there, Role::User, "alice");
        insert(&there, access(&alice), key("late", true)).unwrap();
        assert!(opens(&there, &alice, "hers") && opens(&there, &alice, "late"));
        assert!(!attacker.opens_something(&token), "{policy:?}: alice's login");
        let now = token.store().unwrap().user_named("alice").unwrap().unwrap();
        assert_eq!(now.public, alice.keys.public, "it is put right");
        let officer = token.log_in(Role::Officer, None, OFFICER).unwrap();
        let mut told = 0;
        let count = |entry: crate::audit::Entry, _: &[u8]| {
            told += u32::from(entry.event == Event::KeysAltered.name());
            true
        };
        token.audit_lines(access(&officer), 1, count).unwrap();
        assert_eq!(told, 1);
    }
}

/// Threat model, "Write access": the seal key
#[test]
fn sharing_gives_a_false_public_key_only_what_is_shared_with_it() {
    let house = House::new();
    let token = house.process();
    let (alice, bob) = (own_password(&token, "alice"), own_password(&token, "bob"));
    insert(&token, access(&alice), key("hers", true)).unwrap();
    let [early, late] =
        ["early", "late"].map(|label| insert(&token, access(&bob), key(label, true)).unwrap());
    let attacker = Attacker::alters(&token, "alice", Attack::PublicKey);
    // Alice shares a key and changes her password. Her login repairs the record before bob shares with her.
    let there = house.process();
    let alice = login(&there, Role::User, "alice");
    let hers = there.find(access(&alice), &named("hers")).unwrap()[0];
    there.share(access(&alice), hers, &["bob"]).unwrap();
    token.share(access(&bob), early, &["alice"]).unwrap();
    assert!(!attacker.opens_something(&token));
    there.set_pin(access(&alice), b"pw-alice", b"pw-next").unwrap();
    assert!(!attacker.opens_something(&token));
    let again = house.process();
    let alice = again.log_in(Role::User, Some("alice"), b"pw-next").unwrap();
    assert!(opens(&again, &alice, "early") && opens(&again, &login(&again, Role::User, "bob"), "hers"));
    // A known gap in the threat model: bob cannot detect that her record is forged.
    let attacker = Attacker::alters(&token, "alice", Attack::PublicKey);
    assert!(!attacker.opens_something(&token));
    token.share(access(&bob), late, &["alice"]).unwrap();
    assert!(attacker.opens_something(&token), "if this is closed, the threat model can say so");
}

/// Threat model, "Etcd and other hosts": is a member
#[test]
fn a_member_that_was_taken_over_gets_nobodys_keys() {
    let house = House::new();
    let token = house.process();
    let alice = own_password(&token, "alice");
    insert(&token, access(&alice), key("hers", true)).unwrap();
    let attacker = Attacker::alters(&token, "alice", Attack::Everything);
    // Alice's real password now counts as a former one. Neither trying it nor an officer's login leaks any keys.
    let there = house.process();
    assert_eq!(there.log_in(Role::User, Some("alice"), b"pw-alice").err(), Some(Error::PinIncorrect));
    assert_eq!(there.user("alice").unwrap().unwrap().failures, 0);
    let officer = there.log_in(Role::Officer, None, OFFICER).unwrap();
    assert!(!attacker.opens_something(&token));
    // Recovery: a new password generates keys that only alice has, and the former password then unlocks the earlier
    // ones.
    there.reset_password(access(&officer), "alice", b"pw-reset").unwrap();
    let alice = there.log_in(Role::User, Some("alice"), b"pw-reset").unwrap();
    assert_eq!(there.recall(access(&alice), b"pw-alice").err(), Some(Error::ActionProhibited));
    let alice = there.set_pin(access(&alice), b"pw-reset", b"pw-own").unwrap().expect("new keys");
    assert_eq!(there.recall(access(&alice), b"wrong-one").err(), Some(Error::PinIncorrect));
    there.recall(access(&alice), b"pw-alice").unwrap();
    let alice = there.log_in(Role::User, Some("alice"), b"pw-own").unwrap();
    assert!(opens(&there, &alice, "hers"));
    assert!(!attacker.opens_something(&token));
}

#[test]
fn a_pin_with_an_unknown_name_locks_nobody() {
    let house = House::new();
    let token = house.process();
    for (role, name) in [(Role::User, "user"), (Role::Officer, "so")] {
        for guess in 0..10 {
            let refused = house.process().log_in(role, None, format!("web:secret-{guess}").as_bytes());
            assert_eq!(refused.err(), Some(Error::PinIncorrect));
        }
        let user = token.user(name).unwrap().unwrap();
        assert_eq!((user.failures, user.locked), (0, false));
    }
    // A password may itself look like `name:password`. It is accepted until too many such PINs have failed, and always
    // when prefixed with the user's name.
    let user = login(&token, Role::User, "user");
    token.set_pin(access(&user), b"pw-user", b"user:horse:correct").unwrap();
    let guess =
        |number| assert!(token.log_in(Role::User, None, format!("horse:{number}").as_bytes()).is_err());
    for _ in 0..2 {
        (1..house.config.max_failures).for_each(guess);
        token.log_in(Role::User, None, b"horse:correct").expect("it resets the count");
    }
    (0..house.config.max_failures).for_each(guess);
    assert_eq!(token.log_in(Role::User, None, b"horse:correct").err(), Some(Error::PinIncorrect));
    token.log_in(Role::User, None, b"user:horse:correct").unwrap();
    let fresh = House::new();
    let token = fresh.process();
    let user = login(&token, Role::User, "user");
    token.set_pin(access(&user), b"pw-user", b"user:horse:correct").unwrap();
    token.log_in(Role::User, None, b"horse:correct").unwrap();
}

#[test]
fn a_client_does_not_learn_who_else_there_is() {
    let house = House::new();
    let token = house.process();
    let alice = login(&token, Role::User, "alice");
    token.set_pin(access(&alice), b"pw-alice", b"alice:bob:horse").unwrap();
    let bob = token.store().unwrap().user_named("bob").unwrap().unwrap().header.id;
    let client = house.process();
    client.admit_only(&["alice".into()]);
    client.log_in(Role::User, None, b"bob:horse").expect("alice's password, whoever bob is");
    let answers = |name: &str, id: Id| {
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
    let unknown = answers("nobody", Id([7; 16]));
    assert!(unknown.iter().all(Option::is_some));
    assert_eq!((answers("bob", bob), answers("so", bob)), (unknown, unknown));
    for name in ["alice", "bob", "so"] {
        assert_eq!(token.user(name).unwrap().unwrap().failures, 0, "{name}");
    }
    client.log_in(Role::User, None, b"alice:bob:horse").unwrap();
}

#[test]
fn what_the_caller_made_is_found_first() {
    let house = House::new();
    let token = house.process();
    let (alice, bob) = (login(&token, Role::User, "alice"), login(&token, Role::User, "bob"));
    insert(&token, access(&bob), key("backup", false)).unwrap();
    for _ in 0..3 {
        let his = insert(&token, access(&bob), key("backup", true)).unwrap();
        token.transfer(access(&bob), his, "alice").unwrap();
    }
    let shared = insert(&token, access(&bob), key("backup", true)).unwrap();
    token.share(access(&bob), shared, &["alice"]).unwrap();
    let there = house.process();
    let alice = there.log_in(Role::User, Some("alice"), b"pw-alice").map(|_| alice).unwrap();
    assert_eq!(there.find(access(&alice), &named("backup")).unwrap().len(), 5);
    let hers = insert(&there, access(&alice), key("backup", true)).unwrap();
    let first = |token: &Token, login: &Arc<Login>| token.find(access(login), &named("backup")).unwrap()[0];
    assert_eq!(first(&there, &alice), hers);
    assert!(there.is_own(access(&alice), hers).unwrap());
    // Key renewal re-encrypts everything, but transferred objects must not become the user's own creations.
    let alice = there.set_pin(access(&alice), b"pw-alice", b"pw-alice").unwrap().expect("new keys");
    let found = there.find(access(&alice), &named("backup")).unwrap();
    let own = found.iter().map(|one| there.is_own(access(&alice), *one).unwrap()).collect::<Vec<_>>();
    assert_eq!((found[0], own), (hers, vec![true, false, false, false, false, false]));
}
