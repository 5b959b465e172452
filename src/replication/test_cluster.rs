//! A test fixture: several hosts that share one token, without etcd. The test decides when and where each record
//! arrives.

use super::etcd_client::EtcdChange;
use super::replica::Replica;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_model::config::{ResetPolicy, SlotConfig};
use strongroom_model::object::template::{CallerRole, ObjectBuilder, Origin};
use strongroom_model::object::{Object, Template, Value};
use strongroom_model::token::Role;
use strongroom_token::{Access, Login, PendingJoin, Token};

pub(crate) const HOST_COUNT: usize = 3;
pub(crate) const OFFICER_PASSWORD: &[u8] = b"officer-1";
pub(crate) const USER_NAMES: [&str; 2] = ["alice", "bob"];

pub(crate) fn access_for_login(login: &Arc<Login>) -> Access<'_> {
    Access { login: Some(login), write: true, session: 1 }
}

pub(crate) fn text(kind: u64, text: &str) -> Template {
    vec![(kind, Value::Bytes(text.as_bytes().to_vec()))]
}

/// Builds an AES key object. Its CKA_ID is `history`, the name of the test run, so that a run can find its own keys.
pub(crate) fn build_aes_key(history: &str, label: &str, private: bool) -> Object {
    let template = vec![
        (CKA_TOKEN, Value::Bool(true)),
        (CKA_PRIVATE, Value::Bool(private)),
        (CKA_SENSITIVE, Value::Bool(false)),
        (CKA_EXTRACTABLE, Value::Bool(true)),
        (CKA_LABEL, Value::Bytes(label.as_bytes().to_vec())),
        (CKA_ID, Value::Bytes(history.as_bytes().to_vec())),
    ];
    let builder = ObjectBuilder::new(
        Origin::Generated,
        Some(CKO_SECRET_KEY),
        Some(CKK_AES),
        template,
        CallerRole::User,
    );
    builder.unwrap().complete(vec![(CKA_VALUE, Value::Secret([7; 32][..].into()))]).unwrap()
}

/// Three hosts that share one token, with an officer and two users.
pub(crate) struct TestCluster {
    _directories: Vec<tempfile::TempDir>,
    pub tokens: Vec<Token>,
}

impl TestCluster {
    pub(crate) fn new(reset_policy: ResetPolicy) -> TestCluster {
        // Use a RAM disk if there is one, because each change is synced to disk.
        let directory = || tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let directories: Vec<_> = (0..HOST_COUNT).map(|_| directory()).collect();
        let configs: Vec<_> = directories
            .iter()
            .map(|directory| SlotConfig { reset_policy, ..SlotConfig::for_test(directory.path()) })
            .collect();
        let first = Token::new(configs[0].clone());
        first.initialize(OFFICER_PASSWORD, "test").unwrap();
        let officer = first.log_in(Role::Officer, None, OFFICER_PASSWORD).unwrap();
        if reset_policy != ResetPolicy::Keeps {
            // Reset policies other than `Keeps` are tested with a second officer, because a quorum needs two.
            first.create_user(access_for_login(&officer), "deputy", Role::Officer, b"pw-0").unwrap();
            let deputy = first.log_in(Role::Officer, Some("deputy"), b"pw-0").unwrap();
            first.set_pin(access_for_login(&deputy), b"pw-0", b"pw-0").unwrap();
        }
        for name in USER_NAMES {
            first.create_user(access_for_login(&officer), name, Role::User, b"pw-0").unwrap();
        }
        first.create_cluster(access_for_login(&officer), "one").unwrap();
        let mut tokens = vec![first];
        for config in &configs[1..] {
            let joining = PendingJoin::new("another").unwrap();
            let welcome = tokens[0].approve_join(access_for_login(&officer), &joining.request).unwrap();
            joining.decrypt_approval(&welcome.sealed).unwrap().create_token(config).unwrap();
            tokens.push(Token::new(config.clone()));
        }
        let hosts = TestCluster { _directories: directories, tokens };
        hosts.replicate_all();
        hosts
    }

    pub(crate) fn log_in_officer(&self, host: usize) -> Arc<Login> {
        self.tokens[host].log_in(Role::Officer, None, OFFICER_PASSWORD).unwrap()
    }

    /// Delivers all records to all hosts, until none has more to send.
    pub(crate) fn replicate_all(&self) {
        let mut hosts: Vec<_> =
            self.tokens.iter().map(|token| Replica::new(token, "here/").unwrap()).collect();
        for revision in 1.. {
            let mut messages = Vec::new();
            for here in &hosts {
                let waiting = here.member.store.list_unreplicated_records(10_000, |_| true).unwrap();
                messages.extend(waiting.iter().map(|whole| here.encode_record(whole).unwrap()));
                here.mark_sent(&waiting).unwrap();
            }
            if messages.is_empty() {
                break;
            }
            assert!(revision < 50, "they go on for ever");
            for here in &mut hosts {
                let seen = messages.iter().map(|(key, value)| EtcdChange {
                    key: key.clone(),
                    value: Some(value.clone()),
                    revision,
                });
                here.apply_changes(seen.collect()).unwrap();
            }
        }
        let roots = self.tokens.iter().map(|token| token.store().unwrap().digest_summary().unwrap());
        let roots: Vec<_> = roots.collect();
        assert!(roots.iter().all(|root| *root == roots[0]), "they differ");
    }
}
