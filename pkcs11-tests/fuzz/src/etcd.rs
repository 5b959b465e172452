//! Values from etcd: as anyone with access to etcd could write them, and as a member could encrypt and sign them.

use crate::fixture::{Fixture, PASSWORD, access, mark_in_sync};
use cryptoki_sys::*;
use std::sync::{LazyLock, Mutex};
use strongroom_model::config::Address;
use strongroom_model::object::{Value, text};
use strongroom_model::token::Role;
use strongroom_replication::fuzzing;
use strongroom_token::{PendingJoin, Token};

static FIXTURE: LazyLock<Fixture> = LazyLock::new(|| Fixture::new("etcd", create_cluster));
static TOKEN: Mutex<Option<Token>> = Mutex::new(None);

/// Gives the token every kind of record: members, the directory, an epoch, a tombstone, key versions and restrictions.
fn create_cluster(token: &Token) {
    let officer = token.log_in(Role::Officer, None, PASSWORD).unwrap();
    token.create_cluster(access(&officer), "one").unwrap();
    mark_in_sync(token);
    token.approve_join(access(&officer), &PendingJoin::new("two").unwrap().request).unwrap();
    token.sign_member_list().unwrap();
    token.publish_address(&Address::tls("one.invalid:9466").unwrap(), true).unwrap();
    let epoch = token.propose_epoch(access(&officer)).unwrap();
    token.store_epoch(access(&officer), &token.store().unwrap(), &epoch).unwrap();
    let user = token.log_in(Role::User, None, PASSWORD).unwrap();
    let find = |label| token.find(access(&user), &vec![text(CKA_LABEL, label)]).unwrap();
    token.modify(access(&user), find("ec")[0], vec![(CKA_DERIVE, Value::Bool(false))]).unwrap();
    token.destroy_all(access(&user), &find("generic")).unwrap();
}

pub fn run(input: &[u8]) {
    let mut open = TOKEN.lock().unwrap();
    let token = open.get_or_insert_with(|| Token::new(FIXTURE.config.clone()));
    if fuzzing::run(token, input) {
        use_token(token);
        token.close();
        *open = None;
        FIXTURE.reset();
    }
}

/// Reads the records, because most of them are decoded only when they are used. Any of this may fail.
fn use_token(token: &Token) {
    let _ = (
        token.info(),
        token.users(),
        token.members(),
        token.client_ids(),
        token.registry(),
        token.epoch_and_stale_record_count(),
    );
    for (role, name) in [(Role::Officer, "so"), (Role::User, "user")] {
        let Ok(login) = token.log_in(role, Some(name), PASSWORD) else { continue };
        for object in token.find(access(&login), &Vec::new()).unwrap_or_default() {
            let _ = token.attributes(access(&login), object, &[CKA_LABEL, CKA_SIGN, CKA_PUBLIC_KEY_INFO]);
        }
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let token = Token::new(FIXTURE.config.clone());
    let seeds = fuzzing::seeds(&token);
    token.close();
    seeds
}
