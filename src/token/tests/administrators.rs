//! Tests of who may administer through a service, for the cases that a service's own checks would hide.

use super::reset::login;
use super::*;
use crate::audit_log::WriteAuditLog;
use crate::policy::Operation;
use crate::{RecentRequests, Refusal, RequestTrace, Requirement};
use strongroom_model::Id;

const MANAGE_USERS: Requirement = Requirement::Administrator(Operation::ManageUsers);

#[test]
fn socket_account_must_name_the_officer_unless_it_is_privileged() {
    let fixture = TokenFixture::new();
    let client = fixture.open_token().for_new_application().unwrap();
    let officer = login(&client, Role::Officer, "so");
    let admit = || client.admit_request(Some(&officer), "test", MANAGE_USERS).unwrap();
    assert_eq!(admit(), Err(Refusal::NotNamed));
    client.set_allowed_users(&["so".into()]);
    assert_eq!(admit(), Ok(()));
    client.rename_user(read_write_access(&officer), "so", "chief").unwrap();
    assert_eq!(admit(), Err(Refusal::NotNamed), "the name at the login does not count");
    client.set_client_privileged(true);
    assert_eq!(admit(), Ok(()));
    client.set_client_privileged(false);
    assert!(admit().is_err());
}

/// A service also disconnects a revoked client, but only at its next poll.
#[test]
fn revocation_and_logout_take_effect_at_the_next_request() {
    let fixture = TokenFixture::new();
    let host = fixture.open_token();
    let on_host = login(&host, Role::Officer, "so");
    host.invite_client(read_write_access(&on_host), "desk", &["so".into()], None, &[1; 16]).unwrap();
    let client = fixture.open_token().for_new_application().unwrap();
    client.set_enrolled_client(Some(host.client_ids().unwrap()[0]));
    let officer = login(&client, Role::Officer, "so");
    let admit = |requirement| client.admit_request(Some(&officer), "test", requirement).unwrap();
    assert_eq!(admit(MANAGE_USERS), Ok(()));

    host.log_out_everywhere(officer.user).unwrap();
    assert_eq!([MANAGE_USERS, Requirement::OwnAccount].map(admit), [Err(Refusal::NoLogin); 2]);
    host.revoke_client(read_write_access(&login(&host, Role::Officer, "so")), "desk").unwrap();
    assert_eq!([MANAGE_USERS, Requirement::OwnAccount].map(admit), [Err(Refusal::Revoked); 2]);
}

#[test]
fn request_is_traced_unless_its_entry_may_have_been_pruned() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let officer = login(&token, Role::Officer, "so");
    let (access, store) = (read_write_access(&officer), token.store().unwrap());
    let (done, failed) = (Id([1; 16]), Id([2; 16]));
    Token::attribute_to_request(Some(&officer), done, || token.lock_user(access, "user")).unwrap();
    let wrong_password = || token.change_password(access, b"a guess", b"a new password", false).map(drop);
    Token::attribute_to_request(Some(&officer), failed, wrong_password).unwrap_err();
    let act = store.audit_log_end().unwrap().tip.sequence;
    // The search must continue beyond its first read.
    let filler = || crate::audit::PendingAuditEntry::of(crate::audit::Event::Use);
    store.write(|change| (0..1100).try_for_each(|_| change.append_audit_entry(filler()))).unwrap();
    let trace = |id| token.trace_request(id, &mut RecentRequests::default()).unwrap();
    assert_eq!([done, failed].map(trace), [RequestTrace::Found, RequestTrace::Absent]);

    store.write(|change| change.remove_audit_lines(act)).unwrap();
    assert_eq!(trace(done), RequestTrace::Inconclusive);
}

#[test]
fn repeated_question_reads_only_new_entries() {
    let counter = WorkCounter::install();
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let officer = login(&token, Role::Officer, "so");
    let (access, store) = (read_write_access(&officer), token.store().unwrap());
    let filler = || crate::audit::PendingAuditEntry::of(crate::audit::Event::Use);
    store.write(|change| (0..1500).try_for_each(|_| change.append_audit_entry(filler()))).unwrap();
    let mut recent = RecentRequests::default();
    let mut trace = |id| {
        let mut found = None;
        let work = counter.measure(|| found = token.trace_request(Id([id; 16]), &mut recent).ok());
        (found.unwrap(), work.cipher_calls)
    };
    let ((first, first_work), (second, second_work)) = (trace(1), trace(2));
    assert_eq!([first, second], [RequestTrace::Absent; 2]);
    assert!(100 * second_work < first_work, "{second_work} after {first_work}");
    Token::attribute_to_request(Some(&officer), Id([3; 16]), || token.lock_user(access, "user")).unwrap();
    assert_eq!(
        [3, 3, 4].map(|id| trace(id).0),
        [RequestTrace::Found, RequestTrace::Found, RequestTrace::Absent]
    );

    // Entries that are pruned before any search has read them leave a gap.
    Token::attribute_to_request(Some(&officer), Id([5; 16]), || token.lock_user(access, "bob")).unwrap();
    let act = store.audit_log_end().unwrap().tip.sequence;
    store.write(|change| change.append_audit_entry(filler())).unwrap();
    store.write(|change| change.remove_audit_lines(act)).unwrap();
    assert_eq!([5, 5].map(|id| trace(id).0), [RequestTrace::Inconclusive; 2]);
}
