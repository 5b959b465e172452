//! A sample of each administrative request, and the checks of a report. The targets `admin` and `command` share them.

use crate::approvals::sample_statement;
use crate::assert_printable;
use crate::fixture::{APPROVER_NAMES, APPROVERS, PASSWORD};
use crate::service::key;
use std::any::Any;
use std::sync::LazyLock;
use strongroom_base::codec::Field;
use strongroom_cli::fuzzing::{render_failure, render_output};
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::approval::{Act, ApproverSecret, acts};
use strongroom_model::backup::{BackupSource, RecoveryKey};
use strongroom_model::token::Role;
use strongroom_protocol::admin::report::{Output, Report};
use strongroom_protocol::admin::requests::approvals::*;
use strongroom_protocol::admin::requests::audit::*;
use strongroom_protocol::admin::requests::backup::*;
use strongroom_protocol::admin::requests::cluster::*;
use strongroom_protocol::admin::requests::openings::*;
use strongroom_protocol::admin::requests::service::*;
use strongroom_protocol::admin::requests::users::*;
use strongroom_protocol::admin::requests::{AdminRequest, RequestKind, decode, encode};

/// How many bytes the command may print for each byte of a report. A cell of a table takes 5 bytes, and is padded to 82.
const MAX_PRINTED_BYTES_PER_BYTE: usize = 20;
const TIME: &str = "2020-01-01T00:00:00Z";
const REQUEST_ID: Id = Id([4; 16]);

pub struct Sample {
    pub kind: &'static RequestKind,
    pub arguments: Vec<u8>,
    /// Checks a report for this kind of request. Returns whether it reports a success, or `None` if it is malformed.
    pub check_report: fn(&[u8]) -> Option<bool>,
}

impl Sample {
    pub fn of(kind: &RequestKind) -> &'static Sample {
        static ALL: LazyLock<Vec<Sample>> = LazyLock::new(|| {
            [approval_samples(), log_and_backup_samples(), host_samples(), user_samples()]
                .into_iter()
                .flatten()
                .collect()
        });
        ALL.iter()
            .find(|sample| sample.kind == kind)
            .unwrap_or_else(|| panic!("add a sample of {}", kind.name))
    }
}

fn sample<R: AdminRequest>(request: R) -> Sample {
    Sample { kind: R::KIND, arguments: encode(&request), check_report: check_report::<R::Reply> }
}

/// A failure must stay a failure, and what is printed must be safe for a terminal and proportional to the report.
fn check_report<T: Field + 'static>(bytes: &[u8]) -> Option<bool> {
    let report: Report<T> = decode(bytes, usize::MAX).ok()?;
    let again: Report<T> = decode(&encode(&report), usize::MAX).expect("a report that can be decoded again");
    assert_eq!((again.result.is_ok(), &again.notices), (report.result.is_ok(), &report.notices));
    let printed = match &report.result {
        Ok(reply) => render_reply(reply),
        Err(failure) => {
            assert_ne!(failure.exit_code, 0);
            let output = failure.output.as_deref().map(render_output).unwrap_or_default();
            [output, render_failure(failure, &report.notices).into_bytes()].concat()
        }
    };
    assert_printable(str::from_utf8(&printed).unwrap());
    assert!(
        printed.len() <= MAX_PRINTED_BYTES_PER_BYTE * bytes.len(),
        "{} bytes were printed",
        printed.len()
    );
    Some(report.result.is_ok())
}

fn render_reply(reply: &dyn Any) -> Vec<u8> {
    let list = reply.downcast_ref::<RequestList>().into_iter().flat_map(|list| &list.requests);
    let requests = list.chain(reply.downcast_ref()).chain(reply.downcast_ref().and_then(Option::as_ref));
    let described = requests.flat_map(|request| render_output(&request.describe_as_new()));
    described.chain(reply.downcast_ref::<Output>().into_iter().flat_map(render_output)).collect()
}

fn approval_samples() -> Vec<Sample> {
    let new_key = || ApproverSecret::from_seed([9; 32][..].into()).unwrap().public().clone();
    let (id, approval) =
        (REQUEST_ID, APPROVERS[0].sign(&sample_statement(Act::new(&acts::QUORUM_OFF))).unwrap());
    let (key, uses, digest) = (key("closed"), Some(1), None);
    vec![
        sample(ListApprovers {}),
        sample(AddApprover { name: "dora".into(), key: new_key() }),
        sample(ReplaceApprover { name: "cleo".into(), key: new_key() }),
        sample(RemoveApprover { name: "cleo".into() }),
        sample(ShowQuorum {}),
        sample(SetQuorum { needs: Some(2), approvers: APPROVER_NAMES.map(String::from).to_vec() }),
        sample(ListRequests {}),
        sample(ApproveRequest { id, approval, attachment: vec![1; 8] }),
        sample(CancelRequest { id }),
        sample(BeginRequest {}),
        sample(FinishRequest { seconds: Some(600) }),
        sample(RequestOpening {
            id,
            key,
            client: None,
            account: None,
            seconds: 600,
            uses,
            digest,
            command: Some("openssl".into()),
        }),
        sample(CloseKey { key, opening: None }),
        sample(ListOpenings { key }),
        sample(ListOriginalHosts { key: id }),
    ]
}

fn log_and_backup_samples() -> Vec<Sample> {
    let (since, event, about) = (Some(TIME.into()), Some("login".into()), Some("user".into()));
    let selection = AuditSelection { since, event, about, ..AuditSelection::default() };
    let recovery_keys = vec![RecoveryKey([9; 32]).to_string()];
    let source =
        BackupSource { token: Id([1; 16]).to_string(), host: None, sequence: 1, hash: "00".repeat(32) };
    vec![
        sample(ListAuditEntries { selection: selection.clone(), last: Some(3) }),
        sample(FollowAuditLog { selection }),
        sample(ExportAuditLog { partial: None, from: 2 }),
        sample(VerifyAuditLog { against: Some((2, [1; 32])) }),
        sample(DescribeAuditLog {}),
        sample(PruneAuditLog {
            damaged: None,
            before: TIME.into(),
            first: 1,
            tip: (2, [1; 32]),
            digest: [1; 32],
        }),
        sample(CreateBackup {
            partial: None,
            recovery_keys,
            passphrase: Some(b"a long passphrase"[..].into()),
        }),
        sample(ConfirmBackup { made: 1_700_000_000 }),
        sample(ListBackups {}),
        sample(ClassifyBackups { sources: vec![source] }),
        sample(VerifyToken {}),
    ]
}

fn host_samples() -> Vec<Sample> {
    let (name, seconds) = (|| "web".to_owned(), Some(600));
    let (users, hosts) = (vec!["bob".into()], vec!["hsm-a.invalid:9466".into()]);
    vec![
        sample(ShowClusterStatus { is_repeated: true }),
        sample(CheckCluster {}),
        sample(ListMembers {}),
        sample(VerifyCluster {}),
        sample(InviteMember { name: name(), seconds: 600, replace: false }),
        sample(RemoveMember { member: name(), drain: Some(false) }),
        sample(RecoverCluster { remove: vec![name()], force: false }),
        sample(RotateEpoch {}),
        sample(ListOutdatedMembers {}),
        sample(InviteClient { name: name(), users, hosts, seconds, renews: true }),
        sample(ListClients {}),
        sample(RenewClient { name: name(), seconds, renews: Some(false) }),
        sample(RevokeClient { name: name() }),
        sample(LogOutUser { name: "bob".into() }),
        sample(Drain { timeout_seconds: None }),
        sample(UndoDrain {}),
    ]
}

fn user_samples() -> Vec<Sample> {
    let (user, current, new) =
        (|| "bob".to_owned(), || Secret::from(PASSWORD), || Secret::from(&b"another"[..]));
    let (key, secret) = (APPROVERS[0].public().fingerprint(), APPROVERS[0].second_factor(b"account"));
    vec![
        sample(ListUsers { explains: true }),
        sample(CreateUser { name: "carol".into(), role: Role::Auditor, password: new() }),
        sample(DeleteUser { user: "user".into(), destroy_objects: true }),
        sample(RenameUser { user: user(), name: "robert".into() }),
        sample(LockUser { user: user() }),
        sample(UnlockUser { user: user() }),
        sample(SetLockByApprovers { officer: "so".into(), is_locked: true }),
        sample(PreviewSetPassword { user: user(), destroy_objects: false }),
        sample(SetPassword { user: user(), password: new(), destroy_objects: true, end_logins: true }),
        sample(PreviewChangePassword {}),
        sample(ChangePassword { current: current(), password: new(), end_logins: false }),
        sample(UseFormerPassword { former: new() }),
        sample(EnableSecondFactor { current: current(), key, secret }),
        sample(DisableSecondFactor { current: current() }),
        sample(RequestReset { user: user() }),
        sample(ApproveReset { user: user(), requester: Some("so".into()) }),
        sample(CancelReset { user: user() }),
        sample(ListResets {}),
    ]
}
