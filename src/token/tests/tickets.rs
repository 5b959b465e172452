//! Tests of login tickets, which let a remote client restore its login on any host.

use super::reset::login;
use super::*;
use crate::Client;
use std::time::Duration;

fn enroll_client(token: &Token, name: &str) -> Client {
    let mut code = [0; 16];
    strongroom_crypto::random::fill(&mut code).unwrap();
    token
        .invite_client(read_write_access(&login(token, Role::Officer, "so")), name, &[], None, &code)
        .unwrap();
    let certificate = token.enroll_client(&code, |_| Ok(name.into())).unwrap();
    token.client_by_certificate(&certificate).unwrap().unwrap()
}

fn is_ticket_rejected(token: &Token, ticket: &[u8], client: &Client) -> bool {
    token.log_in_by_ticket(ticket, client, None, None).is_err_and(|error| error == Error::UserNotLoggedIn)
}

/// Threat model, "Remote clients": also a login ticket from a program's memory
#[test]
fn ticket_is_valid_only_for_its_client_until_logout() {
    let fixture = TokenFixture::new();
    let (token, other_host) = (fixture.open_token(), fixture.open_token());
    let (web1, web2) = (enroll_client(&token, "web1"), enroll_client(&token, "web2"));
    let user = login(&token, Role::User, "user");
    insert_object(&token, read_write_access(&user), make_aes_key("mine", true)).unwrap();
    let ticket = token.issue_ticket(&user, &web1).unwrap();
    let again = other_host.log_in_by_ticket(&ticket, &web1, None, None).unwrap();
    assert_eq!(other_host.find(read_write_access(&again), &label_template("mine")).unwrap().len(), 1);
    assert!(is_ticket_rejected(&token, &ticket, &web2));
    assert!(token.log_in_by_ticket(&ticket, &web1, Some(Duration::ZERO), None).is_err(), "it is too old");
    for index in 0..ticket.len() {
        let mut altered = ticket.to_vec();
        altered[index] ^= 1;
        assert!(
            is_ticket_rejected(&token, &altered, &web1)
                && is_ticket_rejected(&token, &ticket[..index], &web1)
        );
    }

    other_host.log_out_everywhere(user.user).unwrap();
    let later = login(&token, Role::User, "user");
    let next = token.issue_ticket(&later, &web1).unwrap();
    token.refresh_cache(&token.store().unwrap()).unwrap();
    assert!(user.has_ended() && again.has_ended() && !later.has_ended());
    assert!(is_ticket_rejected(&token, &ticket, &web1) && !is_ticket_rejected(&token, &next, &web1));

    let officer = login(&token, Role::Officer, "so");
    token.lock_user(read_write_access(&officer), "user").unwrap();
    token.unlock_user(read_write_access(&officer), "user").unwrap();
    assert!(is_ticket_rejected(&token, &next, &web1), "a lock ends it for good");

    let next = token.issue_ticket(&login(&token, Role::User, "user"), &web1).unwrap();
    assert_eq!(token.is_certificate_revoked(b"web1"), Ok(false));
    token.revoke_client(read_write_access(&officer), "web1").unwrap();
    let revoked =
        [&b"web1"[..], b"web2", b"unknown"].map(|certificate| token.is_certificate_revoked(certificate));
    assert_eq!(revoked, [Ok(true), Ok(false), Ok(false)]);
    assert!(token.client_by_certificate(b"web1").unwrap().is_none());
    assert!(
        is_ticket_rejected(&token, &next, &enroll_client(&token, "web1")),
        "a new client of the same name"
    );
}

#[test]
fn only_officers_can_invite_and_revoke_clients() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    enroll_client(&token, "web1");
    let user = login(&token, Role::User, "user");
    assert_eq!(
        token.invite_client(read_write_access(&user), "web2", &[], None, &[0; 16]),
        Err(Error::UserNotLoggedIn)
    );
    assert_eq!(token.revoke_client(read_write_access(&user), "web1"), Err(Error::UserNotLoggedIn));
    let record = token.client_ids().unwrap()[0];
    let by_id = vec![(CKA_UNIQUE_ID, strongroom_model::object::Value::Bytes(record.text().to_vec()))];
    assert_eq!(
        token.find(read_write_access(&user), &by_id),
        Ok(Vec::new()),
        "a client's record is no object"
    );
}
