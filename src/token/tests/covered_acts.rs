//! Tests of the officers' quorum for what no command can attempt, or only with a failure in the middle of an act.

use super::session_copies::{make_key, replace_by_other_key};
use super::*;
use crate::approvals::{GivenApproval, PendingRequest};
use crate::quorum::QuorumOutcome;
use crate::{JoinRequest, PendingJoin};
use std::time::Duration;
use strongroom_model::approval::{Approval, ApproverSecret, DEFAULT_LIFETIME};
use strongroom_model::config::Address;
use strongroom_model::object::closed::KeyApprovers;
use strongroom_model::object::template::CallerRole;
use strongroom_protocol::enrolment::join_line::JoinLine;
use strongroom_store::sync_lock::SyncLock;

/// An officer's login, and two approvers who are both needed.
struct Quorum {
    officer: Arc<Login>,
    approvers: [ApproverSecret; 2],
}

impl Quorum {
    fn set_up(token: &Token) -> Quorum {
        let officer = token.log_in(Role::Officer, None, OFFICER_PIN).unwrap();
        let quorum = Quorum { officer, approvers: [(); 2].map(|()| ApproverSecret::generate().unwrap()) };
        let names = ["first", "second"].map(String::from);
        for (name, secret) in names.iter().zip(&quorum.approvers) {
            token.add_approver(quorum.access(), name, secret.public()).unwrap();
        }
        while let QuorumOutcome::Requested(request) =
            token.set_quorum(quorum.access(), Some((2, &names))).unwrap()
        {
            quorum.approve(token, &request);
        }
        quorum
    }

    fn access(&self) -> Access<'_> {
        read_write_access(&self.officer)
    }

    fn approve(&self, token: &Token, request: &PendingRequest) {
        for secret in &self.approvers {
            let Approval { key, signature } = secret.sign(&request.statement).unwrap();
            token
                .approve_request(request.id(), GivenApproval { key, signature, attachment: Vec::new() })
                .unwrap();
        }
    }
}

#[test]
fn members_id_does_not_get_the_secrets_for_another_key() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let quorum = Quorum::set_up(&token);
    token.create_cluster(quorum.access(), "one").unwrap();
    let repeated = JoinRequest::from_member(token.members().unwrap().remove(0));
    assert!(token.approve_join(quorum.access(), &repeated).is_ok());
    let mut altered = repeated.encode();
    altered[33..65].copy_from_slice(&PendingJoin::new("other").unwrap().request.encode()[33..65]);
    let altered = JoinRequest::decode(&altered).unwrap();
    assert_eq!(token.approve_join(quorum.access(), &altered).err(), Some(Error::ActionProhibited));
    assert_eq!(token.approve_clone(quorum.access(), &altered).err(), Some(Error::ActionProhibited));
}

#[test]
fn new_cluster_invites_nobody_without_approval() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let quorum = Quorum::set_up(&token);
    let line = JoinLine { inviter: Address::tls("one:9466").unwrap(), name: "two".into(), code: [7; 16] };
    let (id, lifetime) = (line.id(), Duration::from_secs(600));
    token.create_cluster_with_invitations(quorum.access(), "one", &[line], lifetime).unwrap();
    assert!(token.member_id().unwrap().is_some());
    assert!(token.invitation_proof_key(&id).unwrap().is_none());
}

#[test]
fn act_that_fails_after_its_first_check_spends_nothing() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let quorum = Quorum::set_up(&token);
    let path = token.path().with_file_name("second.key");
    let add_seal = || token.add_seal(quorum.access(), &SealConfig::KeyFile(path.clone()));
    token.begin_requesting();
    assert_eq!(add_seal(), Err(Error::ActionProhibited));
    quorum.approve(&token, &token.finish_requesting(DEFAULT_LIFETIME).unwrap().unwrap());

    std::fs::write(&path, "no key").unwrap();
    assert!(add_seal().is_err());
    assert_eq!(token.pending_requests().unwrap().len(), 1);
    std::fs::remove_file(&path).unwrap();
    assert_eq!(add_seal(), Ok(2));
    assert!(token.pending_requests().unwrap().is_empty());
}

#[test]
fn approved_trust_does_not_pass_to_another_key_under_the_same_id() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let quorum = Quorum::set_up(&token);
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    for is_private in [false, true] {
        let key = |byte| make_key(byte, &[(CKA_TOKEN, true), (CKA_PRIVATE, is_private), (CKA_WRAP, true)]);
        let handle = insert_object(&token, read_write_access(&alice), key(1)).unwrap();
        let id = token.resolve_handle(read_write_access(&alice), handle).unwrap().0.unwrap().header.id;
        let trust = || match is_private {
            true => token.set_key_trust(quorum.access(), id, true),
            false => token.modify(quorum.access(), handle, vec![(CKA_TRUSTED, Value::Bool(true))]),
        };
        let get_approval = || {
            token.begin_requesting();
            trust().unwrap_err();
            quorum.approve(&token, &token.finish_requesting(DEFAULT_LIFETIME).unwrap().unwrap());
        };
        get_approval();
        replace_by_other_key(&token, &alice, handle, key(2));
        assert_eq!(trust(), Err(Error::ActionProhibited));
        get_approval();
        assert_eq!(trust(), Ok(()));
        assert!(token.object(read_write_access(&alice), handle).unwrap().flag(CKA_TRUSTED));
    }
}

#[test]
fn cancelling_an_invitation_needs_no_approval() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let quorum = Quorum::set_up(&token);
    token.create_cluster(quorum.access(), "one").unwrap();
    token.invite_member(quorum.access(), Address::tls("one:9466").unwrap(), "two", Duration::ZERO).unwrap();
}

#[test]
fn stale_host_restricts_a_closed_key_without_rewriting_its_record() {
    let fixture = TokenFixture::new();
    let token = fixture.open_token();
    let quorum = Quorum::set_up(&token);
    let alice = token.log_in(Role::User, Some("alice"), b"pw-alice").unwrap();
    let access = read_write_access(&alice);
    let approvers = quorum.approvers.iter().map(|secret| secret.public().clone()).collect();
    let mut template = KeyApprovers::new(2, approvers).unwrap().to_attributes();
    template.push((CKA_TOKEN, Value::Bool(true)));
    let draft = ObjectBuilder::new(
        Origin::Generated,
        Some(CKO_SECRET_KEY),
        Some(CKK_AES),
        template,
        CallerRole::User,
    );
    let key = draft.unwrap().complete(vec![(CKA_VALUE, Value::Secret([7; 32][..].into()))]).unwrap();
    let key = insert_object(&token, access, key).unwrap();
    let record_version = || token.resolve_handle(access, key).unwrap().0.unwrap().header.version;
    let before = record_version();
    let disconnected_agent = SyncLock::try_acquire(token.path()).unwrap().unwrap();
    disconnected_agent.publish_status(&Default::default()).unwrap();
    token.modify(access, key, vec![(CKA_WRAP_WITH_TRUSTED, Value::Bool(true))]).unwrap();
    assert!(token.object(access, key).unwrap().flag(CKA_WRAP_WITH_TRUSTED));
    assert_eq!(record_version(), before);
}
