//! Property tests of the records that have no encoder of their own: what a token stores, it reads again.

use super::*;
use crate::approvals::{OfficerQuorum, Registry};
use crate::records::client::Client;
use crate::records::resets::ResetRequest;
use crate::records::user::ReadUsers;
use proptest::collection::vec;
use proptest::prelude::*;

fn any_id() -> impl Strategy<Value = Id> {
    any::<[u8; 16]>().prop_map(Id)
}

#[test]
fn users_round_trip() {
    let fixture = TokenFixture::new();
    let store = fixture.open_token().store().unwrap();
    let id = store.user_named("alice").unwrap().unwrap().header.id;
    let shares = || vec((any_id(), vec(any::<u8>(), 0..300)), 0..9);
    let fields = (".{1,300}", any_id(), any::<([u8; 16], u64)>(), shares(), shares());
    proptest!(ProptestConfig::with_cases(16), |((name, officer, (nonce, created_at), approvals, shares) in fields)| {
        let request = Some(ResetRequest { officer, nonce, created_at, approvals });
        let mut user = store.user(id).unwrap().unwrap();
        user.name = name.clone();
        user.request = request.clone();
        user.reset_shares = shares.clone();
        store.write(|change| user.save(change)).unwrap();
        let read = store.user(id).unwrap().unwrap();
        prop_assert_eq!((read.name, read.request, read.reset_shares), (name, request, shares));
    });
}

#[test]
fn clients_round_trip() {
    let fixture = TokenFixture::new();
    let store = fixture.open_token().store().unwrap();
    let fields = (any_id(), ".{1,300}", vec(any_id(), 0..300), any::<[Option<u64>; 3]>());
    proptest!(ProptestConfig::with_cases(16), |((id, name, users, times) in fields)| {
        let [invited_until, valid_until, period] = times;
        let client = Client {
            id,
            name,
            users,
            invited_until,
            valid_until,
            period,
            renews: false,
            officer_changes: 0,
            invited_by: None,
            issuer: None,
            credential_digest: vec![1; 32],
            ticket_secret: vec![2; 32],
        };
        store.write(|change| client.save(change)).unwrap();
        let read = Client::load(&*store, id).unwrap().unwrap();
        prop_assert_eq!([read.invited_until, read.valid_until, read.period], times);
        prop_assert_eq!((read.name, read.users), (client.name, client.users));
    });
}

#[test]
fn approval_policies_round_trip() {
    let fixture = TokenFixture::new();
    let store = fixture.open_token().store().unwrap();
    let fields = (any_id(), any::<usize>(), vec(".{1,300}", 0..64));
    proptest!(ProptestConfig::with_cases(16), |((id, needs, approvers) in fields)| {
        let registry = Registry { quorum: Some(OfficerQuorum { id, needs, approvers }), ..Registry::default() };
        store.write(|change| registry.save(change)).unwrap();
        prop_assert_eq!(Registry::load(&*store), Ok(registry));
    });
}
