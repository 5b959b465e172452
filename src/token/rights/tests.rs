//! A table of states before and after, with the rights that must be named. `backup/tests/withdrawals` tries real restores.

use super::*;
use cryptoki_sys::*;
use strongroom_model::object::restrictions::{Restrictions, StatementAuthor};
use strongroom_model::object::{Object, Value};

const ALICE: Id = Id([1; 16]);
const BOB: Id = Id([2; 16]);
const KEY: Id = Id([3; 16]);

fn key_limits(signs: bool) -> Option<Limits> {
    Some(Limits::of(&Object::new(vec![(CKA_SIGN, Value::Bool(signs))])))
}

fn recorded_end_date(date: &[u8; 8]) -> Limits {
    let mut restrictions = Restrictions::default();
    let author = StatementAuthor { host: [9; 16], now: 0 };
    restrictions.record_changes(author, &vec![(CKA_END_DATE, Value::Date(Some(*date)))], None);
    Limits::recorded(&restrictions, KEY.0, KEY.0, Some(false))
}

fn build_rights() -> Rights {
    let account = |name: &str| AccountRights {
        name: name.into(),
        role: Role::User,
        is_locked: false,
        password_salt: [0; 16],
        second_factor: None,
    };
    let stored = StoredRights {
        owner: ALICE,
        users: [ALICE, BOB].into(),
        trust: Some(Vec::new()),
        readable: key_limits(true),
        revision: vec![1],
        was_ever_changed: true,
    };
    let key = ObjectRights {
        stored: Some(stored),
        recorded: recorded_end_date(b"20300101"),
        last_recipients: Vec::new(),
    };
    Rights {
        accounts: [(ALICE, account("alice")), (BOB, account("bob"))].into(),
        objects: [(KEY, key)].into(),
    }
}

fn bob(rights: &mut Rights) -> &mut AccountRights {
    rights.accounts.get_mut(&BOB).unwrap()
}

fn key(rights: &mut Rights) -> &mut ObjectRights {
    rights.objects.get_mut(&KEY).unwrap()
}

fn stored(rights: &mut Rights) -> &mut StoredRights {
    key(rights).stored.as_mut().unwrap()
}

#[test]
fn each_difference_that_grants_something_is_named() {
    // Each case changes the earlier state, and leaves the later one as `build_rights` makes it.
    type Change = fn(&mut Rights);
    let cases: &[(&str, Change)] = &[
        ("", |_| {}),
        ("user bob", |before| drop(before.accounts.remove(&BOB))),
        ("unlock bob", |before| bob(before).is_locked = true),
        ("password bob", |before| bob(before).password_salt = [1; 16]),
        ("second-factor bob", |before| bob(before).second_factor = Some(Fingerprint([1; 32]))),
        ("owner alice", |before| stored(before).owner = BOB),
        ("share bob", |before| stored(before).users = [ALICE].into()),
        ("trust alice", |before| stored(before).trust = None),
        ("trust alice", |before| stored(before).trust = Some(vec![1])),
        ("usage alice CKA_SIGN", |before| stored(before).readable = key_limits(false)),
        ("", |before| stored(before).revision = vec![2]),
        ("revision alice", |before| (stored(before).revision, stored(before).readable) = (vec![2], None)),
        ("", |before| {
            let stored = stored(before);
            (stored.revision, stored.readable, stored.was_ever_changed) = (vec![2], None, false);
        }),
        ("restriction alice CKA_END_DATE", |before| {
            (key(before).recorded, stored(before).readable) = (recorded_end_date(b"20290101"), None)
        }),
        ("", |before| {
            (key(before).recorded, stored(before).readable) = (recorded_end_date(b"20310101"), None)
        }),
        ("share bob, trust alice, object alice", |before| key(before).stored = None),
        ("owner alice, share bob, trust alice, object alice", |before| {
            (key(before).stored, key(before).last_recipients) = (None, vec![BOB])
        }),
    ];
    for (index, (expected, change)) in cases.iter().enumerate() {
        let mut before = build_rights();
        change(&mut before);
        let describe = |one: RegainedRight| {
            format!("{} {} {}", one.right.name(), one.user.unwrap(), one.attribute.unwrap_or_default())
                .trim()
                .to_owned()
        };
        let named: Vec<_> = Rights::regained(&before, &build_rights()).into_iter().map(describe).collect();
        assert_eq!(named.join(", "), *expected, "case {index}");
    }
}
