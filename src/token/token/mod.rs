//! What the token holds and who may do what with it: users and their keys, objects and handles, policy.
//!
//! There is one [`Token`] per slot. The rooms above decide no permissions: every function here takes an [`Access`] and
//! asks the one table in `policy.rs`. No lock is held while a mechanism or a password KDF runs. A signature needs only
//! [`Token::key_for_use`] from here, at C_SignInit, and that answers from memory.

mod after_login;
mod audit;
pub mod backup;
pub mod cluster;
mod foreign_records;
pub mod marks;
mod objects;
mod people;
pub mod policy;
pub mod records;
mod resets;
mod seal;
#[cfg(test)]
mod tests;
mod transaction;

pub use audit::{Filter, Named, Pruned, Verification};
pub use cluster::members::{JoinRequest, Joined, Joining, Member, Welcome};
pub use foreign_records::Taken;
pub use objects::key_use::{KeyUse, UsableKey};
pub use objects::numbered;
pub use objects::profile;
pub use objects::sealed::Sealed;
pub use people::kept::boot_id;
pub use records::client::Client;
pub use records::host::Appliance;
pub use records::login::Login;
pub use records::resets::Part;
pub use resets::approvals::PendingReset;
pub use seal::SealRotated;
use strongroom_model::token::{Handle, Info, Role};

pub use crate::store::{SealInfo, SealState};

use crate::store::{ReadRecords, Report, Store};
use crate::token::records::token::ReadOwnRecord;
use crate::token::records::user::ReadUsers;
use audit::Repeats;
use cluster::majority::{ByOthers, MajorityWriter};
use cryptoki_sys::*;
use objects::handles::Index;
use people::{LocalFailures, Verifiers};
use records::host;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{ForkGuard, Rank, RwLock, WriteGuard};
use strongroom_crypto::random;
use strongroom_model::Id;
use strongroom_model::config::{Allowed, SlotConfig};

/// The login and the session that a call comes from.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    pub login: Option<&'a Arc<Login>>,
    /// The session is CKF_RW_SESSION.
    pub write: bool,
    /// The session's handle: session objects made through it die with it.
    pub session: u64,
}

/// A user as anyone may list.
#[derive(Clone, Debug)]
pub struct UserInfo {
    pub id: Id,
    pub name: String,
    pub role: Role,
    pub locked: bool,
    pub failures: u32,
    /// Somebody else gave the password, or may know the keys under it.
    pub given: bool,
    /// An officer's part in resets, with reset policy `quorum`. `None` for everybody else.
    pub part: Option<Part>,
}

/// How often a change is tried again when another process was faster.
const TRIES: usize = 5;

/// How long [`Token::close`] waits for readers, if removed data is still in SQLite's write-ahead log.
const LAST_READERS: Duration = Duration::from_secs(1);

/// Longest password in bytes.
pub const MAX_PIN_LENGTH: usize = 255;

/// The token in a slot, whether its file exists yet or not. The applications of one process share its file and proved
/// passwords ([`Token::for_another`]). Handles, session objects and opened keys belong to one application.
pub struct Token {
    config: Arc<SlotConfig>,
    majority_writer: &'static dyn MajorityWriter,
    store: Arc<RwLock<Option<Arc<Store>>>>,
    verifiers: Arc<RwLock<Verifiers>>,
    index: RwLock<Index>,
    /// Logins of this application that the audit log does not have yet.
    repeats: RwLock<Repeats>,
    /// Whom this application may log in as; empty for anybody.
    admitted: RwLock<Vec<String>>,
    /// It belongs to a client of a service that may not make it anew.
    is_strangers: AtomicBool,
    info: Arc<RwLock<Option<CachedInfo>>>,
    /// When this process last looked for other processes' changes in the file, in milliseconds.
    looked: AtomicU64,
    /// The number of the file whose log has this process's rules ([`Token::note_rules`]).
    noted: AtomicU64,
    /// Rises with everything that may end the validity of a key that was looked up before.
    generation: AtomicU64,
}

/// What [`Token::info`] last read, for all applications of the process.
struct CachedInfo {
    /// The version of the file.
    version: i64,
    /// Without the flags for the officer's PIN, which depend on the caller.
    info: Info,
    /// The default officer's failures: in the record, and from single callers.
    officer_failures: (u32, LocalFailures),
}

/// All locks of a token, held over a fork.
pub struct ForkGuards<'a> {
    store: ForkGuard<'a, Option<Arc<Store>>>,
    _verifiers: ForkGuard<'a, Verifiers>,
    _index: ForkGuard<'a, Index>,
    _repeats: ForkGuard<'a, Repeats>,
    _info: ForkGuard<'a, Option<CachedInfo>>,
}

impl ForkGuards<'_> {
    /// Closes the file's connections; the caller holds `store::GATE` for writing.
    pub fn suspend(&self) {
        if let Some(store) = &*self.store {
            store.suspend();
        }
    }
}

impl Token {
    /// A new token for a forked child, with the same configuration. Proved passwords move along, so that the workers of
    /// a web server need not stretch the same PIN one after the other.
    pub fn afresh(&self) -> Token {
        let token = Token::new(SlotConfig::clone(&self.config)).carried_by(self.majority_writer);
        let proved = std::mem::take(&mut *self.verifiers.write());
        *token.verifiers.write() = proved;
        token
    }

    /// Touches no file. The first use opens it; if that fails, the next use tries again.
    pub fn new(config: SlotConfig) -> Token {
        Token {
            config: Arc::new(config),
            majority_writer: &ByOthers,
            store: Arc::new(RwLock::new(Rank::Login, None)),
            verifiers: Arc::new(RwLock::new(Rank::Login, Verifiers::default())),
            index: RwLock::new(Rank::TokenIndex, Index::new()),
            repeats: RwLock::new(Rank::Login, Repeats::default()),
            admitted: RwLock::new(Rank::Leaf, Vec::new()),
            is_strangers: AtomicBool::new(false),
            info: Arc::new(RwLock::new(Rank::Login, None)),
            looked: AtomicU64::new(0),
            noted: AtomicU64::new(u64::MAX),
            generation: AtomicU64::new(0),
        }
    }

    /// The same token for another application of this process. Neither sees the other's session objects, nor has the
    /// other's handles and opened keys. What one changes in the file reaches the other as if it were another process.
    ///
    /// A record has the same handle for all of them, also after the process ended. The handles of objects in memory begin at
    /// a random place: a program that goes on after the end of a service must not meet another key under an old handle.
    pub fn for_another(&self) -> Result<Token> {
        let mut start = [0; 4];
        random::fill(&mut start)?;
        let index = Index::lasting(Handle::from(u32::from_le_bytes(start)) << 24);
        Ok(Token {
            config: Arc::clone(&self.config),
            majority_writer: self.majority_writer,
            store: Arc::clone(&self.store),
            verifiers: Arc::clone(&self.verifiers),
            index: RwLock::new(Rank::TokenIndex, index),
            repeats: RwLock::new(Rank::Login, Repeats::default()),
            admitted: RwLock::new(Rank::Leaf, Vec::new()),
            is_strangers: AtomicBool::new(true),
            info: Arc::clone(&self.info),
            looked: AtomicU64::new(0),
            noted: AtomicU64::new(u64::MAX),
            generation: AtomicU64::new(0),
        })
    }

    /// Forgets what an application has, and is ready for another one. The file stays open.
    pub fn change_hands(&self) {
        self.write_repeats();
        self.admit_only(&[]);
        self.is_strangers.store(true, Ordering::Relaxed);
        let mut index = self.index_for_change();
        *index = Index::lasting(index.last());
    }

    /// Sets what takes changes to the other members of the cluster while no agent runs on this host.
    pub fn carried_by(mut self, majority_writer: &'static dyn MajorityWriter) -> Token {
        self.majority_writer = majority_writer;
        self
    }

    /// The open file; `TokenNotRecognized` when there is none or it cannot be used.
    pub fn store(&self) -> Result<Arc<Store>> {
        self.store_as_of().map(|(store, _)| store)
    }

    /// The open file and its version.
    fn store_as_of(&self) -> Result<(Arc<Store>, i64)> {
        let open = self.store.read().clone();
        if let Some(store) = open {
            if let Some(version) = store.current_version()? {
                return Ok((store, version));
            }
            log::warn!("{}: the token was initialised anew by another process", self.config.path.display());
            self.replace_store(None);
        }
        let mut slot = self.store.write();
        if let Some(store) = &*slot {
            return Ok((Arc::clone(store), store.data_version()?));
        }
        if !Store::exists(&self.config) {
            return Err(Error::TokenNotRecognized);
        }
        let store = Arc::new(Store::open(&self.config)?);
        *slot = Some(Arc::clone(&store));
        drop(slot);
        self.end_others_logins(&store);
        let version = store.data_version()?;
        Ok((store, version))
    }

    /// The open file, after this process dropped from memory what others changed in it.
    fn looked(&self) -> Result<Arc<Store>> {
        let (store, version) = self.store_as_of()?;
        self.look_at(&store, version)?;
        Ok(store)
    }

    /// Stays the same only while keys that were looked up before stay valid.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// The index, locked for a change that may make a key invalid.
    fn index_for_change(&self) -> WriteGuard<'_, Index> {
        let index = self.index.write();
        self.generation.fetch_add(1, Ordering::AcqRel);
        index
    }

    /// Puts a new store in place, or none, and forgets everything that was known of the old one.
    fn replace_store(&self, store: Option<Arc<Store>>) {
        *self.store.write() = store;
        self.verifiers.write().forget();
        *self.repeats.write() = Repeats::default();
        *self.info.write() = None;
        self.index_for_change().forget_token();
    }

    /// Ok when sessions may be opened. `TokenNotRecognized` when the token is not initialised or unusable. The answer
    /// may be 50 ms old.
    pub fn ready(&self) -> Result<()> {
        if !self.is_fresh() || self.store.read().is_none() {
            let (store, version) = self.store_as_of()?;
            // Faults in the file's contents are reported when the contents are used.
            let _ = self.look_at(&store, version);
        }
        Ok(())
    }

    /// `TokenNotRecognized` when there is a file that cannot be used. A missing file is no error: the token is then
    /// uninitialised (flags without CKF_TOKEN_INITIALIZED).
    pub fn info(&self) -> Result<Info> {
        let bounds = Info {
            min_pin_length: self.config.min_pin_length,
            max_pin_length: MAX_PIN_LENGTH,
            ..Info::default()
        };
        if self.store.read().is_none() && !Store::exists(&self.config) {
            return Ok(bounds);
        }
        let store = self.store()?;
        let version = store.data_version()?;
        let protected = if store.read_only() { CKF_WRITE_PROTECTED } else { 0 };
        let for_caller = |CachedInfo { info, officer_failures: (failures, local), .. }: &CachedInfo| {
            let source = self.officer_failure_source(&self.config.default_officer);
            let own = source.map_or(0, |source| local.count(source, self.config.max_failures));
            let officer = [CKF_SO_PIN_COUNT_LOW, CKF_SO_PIN_FINAL_TRY, CKF_SO_PIN_LOCKED];
            Info {
                flags: info.flags | protected | self.pin_flags(own.max(*failures), officer),
                ..info.clone()
            }
        };
        if let Some(cached) = self.info.read().as_ref().filter(|cached| cached.version == version) {
            return Ok(for_caller(cached));
        }
        let mut info = bounds;
        info.label = store.label()?;
        info.serial = strongroom_base::format::hex(&store.token_id().0[..8]);
        info.flags = CKF_TOKEN_INITIALIZED;
        if let Some(user) =
            store.user_named(&self.config.default_user)?.filter(|user| user.role == Role::User)
        {
            let flags = [CKF_USER_PIN_COUNT_LOW, CKF_USER_PIN_FINAL_TRY, CKF_USER_PIN_LOCKED];
            info.flags |= CKF_USER_PIN_INITIALIZED | self.pin_flags(user.failures, flags);
        }
        let officer_failures = match store.user_named(&self.config.default_officer)? {
            Some(officer) => (officer.failures, LocalFailures::load(&*store, &officer)?),
            None => Default::default(),
        };
        let cached = CachedInfo { version, info, officer_failures };
        let info = for_caller(&cached);
        *self.info.write() = Some(cached);
        Ok(info)
    }

    /// Those of a PIN's three flags that apply after this many wrong passwords.
    fn pin_flags(&self, failures: u32, [low, last, locked]: [u64; 3]) -> u64 {
        let low = if failures > 0 { low } else { 0 };
        match self.config.max_failures.saturating_sub(failures) {
            0 => low | locked,
            1 => low | last,
            _ => low,
        }
    }

    /// Wipes everything that is held in memory.
    pub fn close(&self) {
        self.write_repeats();
        let store = self.store.read().clone();
        store.inspect(|store| store.tidy(LAST_READERS));
        self.replace_store(None);
        self.index_for_change().drop_sessions(|_| true);
    }

    /// Closes the token for good. Threads that are still in a call keep it in memory, so the index is emptied too.
    pub fn retire(&self) {
        self.close();
        *self.index_for_change() = Index::empty();
    }

    /// Checks all records and the audit log against the token's own digests. The host (AU) does this, whoever is logged
    /// in. `watch` gets the number of records that are done, and of all records.
    pub fn verify(&self, watch: &mut dyn FnMut(u64, u64)) -> Result<Report> {
        let store = self.store()?;
        let host = Login::of_host(&store)?;
        let access = Access { login: Some(&host), write: false, session: 0 };
        policy::may_manage(access, policy::Operation::CheckState)?;
        let mut report = store.verify_watched(watch)?;
        if host::load(&store).is_err() {
            report.faults.push("this host's identity (AU) was altered".to_owned());
        }
        let log = self.audit_verify(None)?.found;
        report.entries = log.entries;
        report.faults.extend(log.faults.into_iter().map(|fault| format!("audit log: {fault}")));
        Ok(report)
    }

    /// Whether there is a token's file, usable or not.
    pub fn is_made(&self) -> bool {
        Store::exists(&self.config)
    }

    /// The slot's configuration.
    pub fn config(&self) -> &SlotConfig {
        &self.config
    }

    /// The rules against attacks that this host's configuration loosens.
    pub fn allowed(&self) -> Allowed {
        self.config.allow
    }

    /// Where the token's file lies.
    pub fn path(&self) -> &std::path::Path {
        &self.config.path
    }

    /// All locks of this token, taken for the moment of a fork.
    pub fn fork_guards(&self) -> ForkGuards<'_> {
        ForkGuards {
            store: self.store.write_for_fork(),
            _verifiers: self.verifiers.write_for_fork(),
            _index: self.index.write_for_fork(),
            _repeats: self.repeats.write_for_fork(),
            _info: self.info.write_for_fork(),
        }
    }
}
