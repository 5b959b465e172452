//! The token: its users and their keys, its objects and handles, and access control.
//!
//! There is one [`Token`] per slot. Higher layers make no permission decisions: the functions here take an [`Access`]
//! and consult the table in `policy.rs`. No lock is held while a mechanism or a password KDF runs. Signing calls into
//! this module only for [`Token::key_for_use`], at C_SignInit, which is served from memory.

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
    /// The session's handle. Session objects created through it are destroyed when it closes.
    pub session: u64,
}

/// The information about a user that can be listed without logging in.
#[derive(Clone, Debug)]
pub struct UserInfo {
    pub id: Id,
    pub name: String,
    pub role: Role,
    pub locked: bool,
    pub failures: u32,
    /// Whether the password is temporary: someone else set it, or may know the keys that it protects.
    pub given: bool,
    /// An officer's status as a shareholder under reset policy `quorum`. `None` in all other cases.
    pub part: Option<Part>,
}

/// The maximum number of attempts at a change that races with another process.
const TRIES: usize = 5;

/// How long [`Token::close`] waits for readers, if removed data is still in SQLite's write-ahead log.
const LAST_READERS: Duration = Duration::from_secs(1);

/// The maximum password length in bytes.
pub const MAX_PIN_LENGTH: usize = 255;

/// The token in a slot, whether or not its file exists yet. All applications in a process share the open file and the
/// password cache ([`Token::for_new_application`]). Handles, session objects and decrypted keys are per application.
pub struct Token {
    config: Arc<SlotConfig>,
    majority_writer: &'static dyn MajorityWriter,
    store: Arc<RwLock<Option<Arc<Store>>>>,
    verifiers: Arc<RwLock<Verifiers>>,
    index: RwLock<Index>,
    /// This application's logins that have not been written to the audit log yet.
    repeats: RwLock<Repeats>,
    /// The users that this application may log in as. Empty means any user.
    admitted: RwLock<Vec<String>>,
    /// Whether this application is a service client that may not initialise the token.
    is_strangers: AtomicBool,
    info: Arc<RwLock<Option<CachedInfo>>>,
    /// When this process last polled the file for other processes' changes, in milliseconds.
    looked: AtomicU64,
    /// Identifies the token file whose audit log already records this process's rules ([`Token::note_rules`]).
    noted: AtomicU64,
    /// Incremented by every event that may invalidate a previously looked-up key.
    generation: AtomicU64,
}

/// What [`Token::info`] last read, for all applications of the process.
struct CachedInfo {
    /// The file's data version when this was read.
    version: i64,
    /// Without the flags for the officer's PIN, which depend on the caller.
    info: Info,
    /// The default officer's failed logins: the count in the user record, and the per-caller counts.
    officer_failures: (u32, LocalFailures),
}

/// Guards for all of a token's locks, held across a fork.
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
    /// Creates a token with the same configuration for a forked child. The password cache is moved to it, so that a web
    /// server's workers do not each run the KDF on the same PIN.
    pub fn afresh(&self) -> Token {
        let token = Token::new(SlotConfig::clone(&self.config)).carried_by(self.majority_writer);
        let proved = std::mem::take(&mut *self.verifiers.write());
        *token.verifiers.write() = proved;
        token
    }

    /// Creates the token without accessing its file. The file is opened on first use; if that fails, the next use tries
    /// again.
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

    /// Returns a view of the same token for another application in this process. Session objects, handles and decrypted
    /// keys are not shared. Each sees the other's changes to the file as if they came from another process.
    ///
    /// A stored object has the same handle in all applications, even across restarts. Handles of in-memory objects
    /// start at a random value, so that a client that outlives a service restart does not find a different key under an
    /// old handle.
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

    /// Clears all per-application state, so that another application can reuse this value. The file stays open.
    pub fn change_hands(&self) {
        self.write_repeats();
        self.admit_only(&[]);
        self.is_strangers.store(true, Ordering::Relaxed);
        let mut index = self.index_for_change();
        *index = Index::lasting(index.last());
    }

    /// Sets the writer that replicates changes to the other cluster members while no agent runs on this host.
    pub fn carried_by(mut self, majority_writer: &'static dyn MajorityWriter) -> Token {
        self.majority_writer = majority_writer;
        self
    }

    /// Returns the open token file. Fails with `TokenNotRecognized` if it is missing or unusable.
    pub fn store(&self) -> Result<Arc<Store>> {
        self.store_as_of().map(|(store, _)| store)
    }

    /// Returns the open token file and its data version.
    fn store_as_of(&self) -> Result<(Arc<Store>, i64)> {
        let open = self.store.read().clone();
        if let Some(store) = open {
            if let Some(version) = store.current_version()? {
                return Ok((store, version));
            }
            log::warn!("{}: the token was reinitialised by another process", self.config.path.display());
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

    /// Returns the open token file, after invalidating cached data that other processes changed.
    fn looked(&self) -> Result<Arc<Store>> {
        let (store, version) = self.store_as_of()?;
        self.look_at(&store, version)?;
        Ok(store)
    }

    /// Returns a counter that changes whenever previously looked-up keys may have become invalid.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Write-locks the index for a change that may invalidate a key.
    fn index_for_change(&self) -> WriteGuard<'_, Index> {
        let index = self.index.write();
        self.generation.fetch_add(1, Ordering::AcqRel);
        index
    }

    /// Replaces or removes the store, and clears everything cached from the old one.
    fn replace_store(&self, store: Option<Arc<Store>>) {
        *self.store.write() = store;
        self.verifiers.write().forget();
        *self.repeats.write() = Repeats::default();
        *self.info.write() = None;
        self.index_for_change().forget_token();
    }

    /// Checks that sessions can be opened. Fails with `TokenNotRecognized` if the token is uninitialised or unusable.
    /// The result may be up to 50 ms stale.
    pub fn ready(&self) -> Result<()> {
        if !self.is_fresh() || self.store.read().is_none() {
            let (store, version) = self.store_as_of()?;
            // Faults in the file's contents are reported when the contents are used.
            let _ = self.look_at(&store, version);
        }
        Ok(())
    }

    /// Returns the token information. Fails with `TokenNotRecognized` if the file exists but is unusable. If it is
    /// missing, the token is reported as uninitialised (without CKF_TOKEN_INITIALIZED).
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

    /// Returns which of a PIN's three flags apply after `failures` wrong passwords.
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

    /// Closes the token permanently. The index is emptied too, because threads still in a call keep the token in
    /// memory.
    pub fn retire(&self) {
        self.close();
        *self.index_for_change() = Index::empty();
    }

    /// Verifies all records and the audit log against the token's digests. Runs as the appliance user (AU), regardless
    /// of any login. `progress` receives the number of records checked so far and the total.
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

    /// Returns whether the token file exists, even if it is unusable.
    pub fn is_made(&self) -> bool {
        Store::exists(&self.config)
    }

    /// The slot's configuration.
    pub fn config(&self) -> &SlotConfig {
        &self.config
    }

    /// The security rules that this host's configuration relaxes.
    pub fn allowed(&self) -> Allowed {
        self.config.allow
    }

    /// The path of the token file.
    pub fn path(&self) -> &std::path::Path {
        &self.config.path
    }

    /// Takes all of this token's locks, to be held across a fork.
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
