//! A test fixture: several hosts that share one token, without etcd. The test decides when and where each record
//! arrives.

use super::engine::Seen;
use super::this_host::ThisHost;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_model::config::{ResetPolicy, SlotConfig};
use strongroom_model::object::template::{Asker, Draft, Origin};
use strongroom_model::object::{Object, Template, Value};
use strongroom_model::token::Role;
use strongroom_token::{Access, Joining, Login, Token};

pub const HOSTS: usize = 3;
pub const OFFICER: &[u8] = b"officer-1";
pub const PEOPLE: [&str; 2] = ["alice", "bob"];

pub fn access(login: &Arc<Login>) -> Access<'_> {
    Access { login: Some(login), write: true, session: 1 }
}

pub fn text(kind: u64, text: &str) -> Template {
    vec![(kind, Value::Bytes(text.as_bytes().to_vec()))]
}

/// Builds an AES key object whose CKA_ID is the name of a test history.
pub fn key(history: &str, label: &str, private: bool) -> Object {
    let template = vec![
        (CKA_TOKEN, Value::Bool(true)),
        (CKA_PRIVATE, Value::Bool(private)),
        (CKA_SENSITIVE, Value::Bool(false)),
        (CKA_EXTRACTABLE, Value::Bool(true)),
        (CKA_LABEL, Value::Bytes(label.as_bytes().to_vec())),
        (CKA_ID, Value::Bytes(history.as_bytes().to_vec())),
    ];
    let draft = Draft::new(Origin::Generated, Some(CKO_SECRET_KEY), Some(CKK_AES), template, Asker::User);
    draft.unwrap().complete(vec![(CKA_VALUE, Value::Secret([7; 32][..].into()))]).unwrap()
}

/// Three hosts that share one token, with an officer and two users.
pub struct Hosts {
    _folders: Vec<tempfile::TempDir>,
    pub tokens: Vec<Token>,
}

impl Hosts {
    pub fn new(reset_policy: ResetPolicy) -> Hosts {
        // Use a RAM disk if there is one, because each change is synced to disk.
        let folder = || tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let folders: Vec<_> = (0..HOSTS).map(|_| folder()).collect();
        let configs: Vec<_> = folders
            .iter()
            .map(|folder| SlotConfig { reset_policy, ..SlotConfig::for_test(folder.path()) })
            .collect();
        let first = Token::new(configs[0].clone());
        first.initialize(OFFICER, "test").unwrap();
        let officer = first.log_in(Role::Officer, None, OFFICER).unwrap();
        if reset_policy != ResetPolicy::Keeps {
            // A quorum needs two officers.
            first.create_user(access(&officer), "deputy", Role::Officer, b"pw-0").unwrap();
            let deputy = first.log_in(Role::Officer, Some("deputy"), b"pw-0").unwrap();
            first.set_pin(access(&deputy), b"pw-0", b"pw-0").unwrap();
        }
        for name in PEOPLE {
            first.create_user(access(&officer), name, Role::User, b"pw-0").unwrap();
        }
        first.found_cluster(access(&officer), "one").unwrap();
        let mut tokens = vec![first];
        for config in &configs[1..] {
            let asks = Joining::new("another").unwrap();
            let welcome = tokens[0].welcome(access(&officer), &asks.request).unwrap();
            asks.open(&welcome.sealed).unwrap().make(config).unwrap();
            tokens.push(Token::new(config.clone()));
        }
        let hosts = Hosts { _folders: folders, tokens };
        hosts.settle();
        hosts
    }

    pub fn officer(&self, host: usize) -> Arc<Login> {
        self.tokens[host].log_in(Role::Officer, None, OFFICER).unwrap()
    }

    /// Delivers all records to all hosts, until none has more to send.
    pub fn settle(&self) {
        let mut hosts: Vec<_> =
            self.tokens.iter().map(|token| ThisHost::new(token, "here/").unwrap()).collect();
        for revision in 1.. {
            let mut mail = Vec::new();
            for here in &hosts {
                let waiting = here.member.store.outgoing(10_000, |_| true).unwrap();
                mail.extend(waiting.iter().map(|whole| here.letter(whole).unwrap()));
                here.posted(&waiting).unwrap();
            }
            if mail.is_empty() {
                break;
            }
            assert!(revision < 50, "they go on for ever");
            for here in &mut hosts {
                let seen = mail.iter().map(|(key, value)| Seen {
                    key: key.clone(),
                    value: Some(value.clone()),
                    revision,
                });
                here.take(seen.collect()).unwrap();
            }
        }
        let roots = self.tokens.iter().map(|token| token.store().unwrap().summary().unwrap());
        let roots: Vec<_> = roots.collect();
        assert!(roots.iter().all(|root| *root == roots[0]), "they differ");
    }
}
