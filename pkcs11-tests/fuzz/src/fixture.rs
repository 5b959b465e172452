//! A throwaway token with an officer, two users, three approvers and some keys.
//!
//! Its original is created once and kept beside the corpus, so that an input means the same in every run.

use crate::state_directory;
use cryptoki_sys::*;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use strongroom_client::admin::Session;
use strongroom_model::approval::ApproverSecret;
use strongroom_model::config::{KdfCost, SlotConfig};
use strongroom_model::mechanism;
use strongroom_model::object::closed::KeyApprovers;
use strongroom_model::object::{Template, Value, text};
use strongroom_model::token::Role;
use strongroom_session::admin::LocalSession;
use strongroom_session::application::ApplicationHost;
use strongroom_store::sync_time::{boot_clock, write_sync_time};
use strongroom_token::{Access, Login, Token};

/// The password of every account.
pub const PASSWORD: &[u8] = b"password";
pub const KEY_LABELS: [&str; 8] =
    ["aes", "generic", "rsa", "rsa-public", "ec", "ec-public", "closed", "aes-public"];
pub const APPROVER_NAMES: [&str; 3] = ["anna", "ben", "cleo"];

/// The keys of [`APPROVER_NAMES`]. Any two of them open the key `closed`.
pub static APPROVERS: LazyLock<[ApproverSecret; 3]> =
    LazyLock::new(|| [1, 2, 3].map(|seed| ApproverSecret::from_seed([seed; 32][..].into()).unwrap()));

pub struct Fixture {
    original: PathBuf,
    pub config: SlotConfig,
}

impl Fixture {
    /// Makes a working copy of a target's token. `customize` runs when the original is created.
    pub fn new(target: &str, customize: fn(&Token)) -> Fixture {
        let original = state_directory().join("tokens").join(target);
        if !original.exists() {
            let unfinished = original.with_extension("new");
            recreate_directory(&unfinished);
            create_token(slot_config(&unfinished), customize);
            fs::rename(unfinished, &original).unwrap();
        }
        let fixture = Fixture { original, config: slot_config(&scratch_directory().join("token")) };
        fixture.reset();
        fixture
    }

    /// Makes a change that every reset keeps, but only in this process.
    pub fn with_change(self, change: fn(&Token)) -> Fixture {
        let token = Token::new(self.config.clone());
        change(&token);
        token.close();
        let original = scratch_directory().join("original");
        recreate_directory(&original);
        fs::rename(self.config.path.parent().unwrap(), &original).unwrap();
        let fixture = Fixture { original, ..self };
        fixture.reset();
        fixture
    }

    /// Replaces the working copy, which must be closed, with the original.
    pub fn reset(&self) {
        let directory = self.config.path.parent().unwrap();
        recreate_directory(directory);
        for file in fs::read_dir(&self.original).unwrap().map(Result::unwrap) {
            if file.file_type().unwrap().is_file() {
                fs::copy(file.path(), directory.join(file.file_name())).unwrap();
            }
        }
    }
}

/// Returns this process's directory for temporary files. `ci/fuzz` puts it on a RAM disk, and removes it.
pub fn scratch_directory() -> PathBuf {
    let directory = std::env::temp_dir().join(format!("strongroom-fuzz-{}", std::process::id()));
    fs::create_dir_all(&directory).unwrap();
    directory
}

pub fn access(login: &Arc<Login>) -> Access<'_> {
    Access { login: Some(login), write: true, session: 1 }
}

/// A member whose token has approvers refuses officers' acts unless it was in sync with its cluster seconds ago.
pub fn mark_in_sync(token: &Token) {
    write_sync_time(token.path(), boot_clock()).unwrap();
}

pub fn key_approvers() -> KeyApprovers {
    KeyApprovers::new(2, APPROVERS.iter().map(|approver| approver.public().clone()).collect()).unwrap()
}

pub fn recreate_directory(directory: &Path) {
    let _ = fs::remove_dir_all(directory);
    fs::create_dir_all(directory).unwrap();
}

pub fn slot_config(directory: &Path) -> SlotConfig {
    let kdf = KdfCost { memory_kib: 8, passes: 1 };
    SlotConfig { kdf, max_failures: 1_000_000, ..SlotConfig::for_test(directory) }
}

fn create_token(config: SlotConfig, customize: fn(&Token)) {
    let host = ApplicationHost::new(vec![config]).unwrap();
    let token = &host.tokens()[0];
    token.initialize(PASSWORD, "fuzz").unwrap();
    let officer = token.log_in(Role::Officer, None, PASSWORD).unwrap();
    for name in ["user", "bob"] {
        token.create_user(access(&officer), name, Role::User, PASSWORD).unwrap();
    }
    for (name, approver) in APPROVER_NAMES.into_iter().zip(&*APPROVERS) {
        token.add_approver(access(&officer), name, approver.public()).unwrap();
    }
    let application = host.create_application().unwrap();
    application.initialize().unwrap();
    application.run(|| create_keys(&Session::new(LocalSession::new(application.library(), 0, usize::MAX))));
    drop(application);
    customize(token);
    token.close();
}

fn create_keys(session: &Session) {
    let find = |id| mechanism::find(id).unwrap();
    let template = |label, flags: &[u64], size: Option<(u64, Value)>| -> Template {
        let flags = flags.iter().chain(&[CKA_TOKEN]).map(|flag| (*flag, Value::Bool(true)));
        flags.chain([text(CKA_LABEL, label)]).chain(size).collect()
    };
    let length = || Some((CKA_VALUE_LEN, Value::Ulong(32)));
    session.login(Role::User, "user", PASSWORD).unwrap();
    let aes = template("aes", &[CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_VERIFY], length());
    let aes = session.generate_key(find(CKM_AES_KEY_GEN), aes).unwrap();
    session.share(aes, vec!["bob".to_owned()]).unwrap();
    let mut not_private = template("aes-public", &[CKA_ENCRYPT, CKA_DECRYPT], length());
    not_private.push((CKA_PRIVATE, Value::Bool(false)));
    session.generate_key(find(CKM_AES_KEY_GEN), not_private).unwrap();
    let generic = template("generic", &[CKA_SIGN, CKA_VERIFY, CKA_DERIVE, CKA_EXTRACTABLE], length());
    session.generate_key(find(CKM_GENERIC_SECRET_KEY_GEN), generic).unwrap();
    let closed = [template("closed", &[CKA_ENCRYPT], length()), key_approvers().to_attributes()].concat();
    session.generate_key(find(CKM_AES_KEY_GEN), closed).unwrap();
    let bits = Some((CKA_MODULUS_BITS, Value::Ulong(2048)));
    let public = template("rsa-public", &[CKA_VERIFY, CKA_ENCRYPT], bits);
    let private = template("rsa", &[CKA_SIGN, CKA_DECRYPT], None);
    session.generate_key_pair(find(CKM_RSA_PKCS_KEY_PAIR_GEN), public, private).unwrap();
    let p256 = Some((CKA_EC_PARAMS, Value::Bytes(b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07".to_vec())));
    let public = template("ec-public", &[CKA_VERIFY], p256);
    let private = template("ec", &[CKA_SIGN, CKA_DERIVE], None);
    session.generate_key_pair(find(CKM_EC_KEY_PAIR_GEN), public, private).unwrap();
}
