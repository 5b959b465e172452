//! The token: its users and their keys, its objects and handles, and access control.
//!
//! There is one [`Token`] per slot. Higher layers make no permission decisions: the functions here take an [`Access`]
//! and consult the table in `policy.rs`. No lock is held while a mechanism or a password KDF runs. Signing calls into
//! this crate only for [`Token::key_for_use`], at C_SignInit, which is served from memory.
//!
//! This crate does not depend on etcd. `strongroom-replication` plugs in through [`crate::replica::sync`].

pub mod accounts;
pub mod approvals;
pub mod audit;
mod audit_log;
pub mod backup;
pub mod cluster;
pub mod damage;
mod emergency;
pub mod inventory;
mod log_migration;
mod objects;
mod open_check;
pub mod policy;
mod pruning;
pub mod quorum;
mod record_import;
pub mod records;
pub mod replica;
mod resets;
pub mod rights;
mod seal;
#[cfg(test)]
mod tests;
mod transaction;
mod verify;
pub mod write_tokens;

pub use crate::accounts::clients::ClientCache;
use crate::audit_log::PendingLoginCounts;
pub use crate::audit_log::{AuditFilter, AuditUserFilter, RecentRequests, RequestTrace, WriteAuditLog};
use crate::policy::Operation;
pub use crate::records::member::Member;
use crate::records::token::ReadTokenRecord;
use crate::records::user::ReadUsers;
use crate::replica::majority::{AgentOnlyWriter, MajorityWriter};
pub use accounts::administrators::{Admission, Refusal, Requirement};
pub use accounts::enrolment::ClientLifetime;
pub use accounts::inherited_login::InheritedLogin;
pub use accounts::second_factor::NewSecondFactor;
use accounts::{LocalFailures, PasswordCache};
use approvals::ApprovalState;
pub use cluster::members::{ApprovedJoin, JoinApproval, JoinRequest, PendingJoin};
use cryptoki_sys::*;
pub use objects::closed::KeyMargin;
use objects::handles::HandleTable;
pub use objects::key_use::{KeyUse, UsableKey};
use objects::openings::Openings;
pub use objects::openings::{Guardable, OpeningClient, OpeningGuard, OpeningTerms};
pub use objects::restrictions::describe_unreadable_restrictions;
pub use objects::sealed::SealedObject;
#[cfg(feature = "fuzzing")]
pub use objects::sealed::fuzzing as sealed_fuzzing;
pub use objects::transport_keys::UnmarkedTransportKey;
pub use objects::trusted_keys::TrustedKey;
pub use objects::{idempotency, profile};
pub use open_check::OpenFailure;
pub use record_import::ImportOutcome;
pub use records::client::Client;
pub use records::login::Login;
pub use records::resets::ShareholderStatus;
use records::shared_cache::SharedCaches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use strongroom_base::error::{Error, Result};
use strongroom_base::lock::{LocksForkGuard, Rank, RwLock, WriteGuard};
use strongroom_crypto::random;
use strongroom_model::Id;
use strongroom_model::approval::Fingerprint;
use strongroom_model::config::{AllowedSwitches, SlotConfig, is_drop_in};
use strongroom_model::token::{Handle, Role, TokenDetails};
pub use strongroom_store::SealState;
pub use strongroom_store::sync_time::boot_id;
use strongroom_store::{ReadRecords, Store};

/// The login and the session that a call comes from.
#[derive(Clone, Copy)]
pub struct Access<'a> {
    pub login: Option<&'a Arc<Login>>,
    /// Whether the session is read/write (`CKF_RW_SESSION`).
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
    /// Whether the password is temporary, because someone other than the user set it or may know the keys that it
    /// protects.
    pub has_temporary_password: bool,
    /// Whether this officer holds Shamir shares for resetting users' passwords. `None` unless the user is an officer
    /// and the reset policy is `quorum`.
    pub part: Option<ShareholderStatus>,
    /// The key file that the user's logins need, if they need a second factor.
    pub second_factor: Option<Fingerprint>,
}

/// The maximum number of attempts for a write that conflicts with another process's write.
const MAX_WRITE_ATTEMPTS: usize = 5;

/// How long [`Token::close`] waits for readers, if removed data is still in SQLite's write-ahead log.
const READER_WAIT_TIMEOUT_ON_CLOSE: Duration = Duration::from_secs(1);

/// The maximum password length in bytes.
pub const MAX_PIN_LENGTH: usize = 255;

/// The token in a slot, whether or not its file exists yet.
///
/// The service has one `Token` value for each application (connected client program). All of them share the open file
/// and the password cache ([`Token::for_new_application`]). Those that are logged in as the same user also share
/// decrypted token objects. Session objects are per application.
pub struct Token {
    config: Arc<SlotConfig>,
    majority_writer: &'static dyn MajorityWriter,
    store: Arc<RwLock<Option<Arc<Store>>>>,
    verifiers: Arc<RwLock<PasswordCache>>,
    index: RwLock<HandleTable>,
    shared_caches: Arc<SharedCaches>,
    /// Whether this is one of a service's applications. Only they use `shared_caches`.
    is_application: bool,
    /// This application's logins that have not been written to the audit log yet.
    pending_login_counts: RwLock<PendingLoginCounts>,
    /// The users that this application may log in as. Empty means any user.
    allowed_users: RwLock<Vec<String>>,
    /// The enrolled client that this application belongs to.
    enrolled_client: RwLock<Option<Id>>,
    /// The UID of the program at the service's socket that this application belongs to.
    served_account: RwLock<Option<u32>>,
    /// The closed keys that are open in this process.
    openings: Arc<RwLock<Openings>>,
    /// The key and the request of each opening that ends with this application.
    own_openings: RwLock<Vec<(Id, Id)>>,
    /// Whether this application is a service client that may not initialise the token.
    unprivileged_client: AtomicBool,
    /// What this application has done about approvals, such as requesting acts instead of carrying them out.
    approval_state: ApprovalState,
    info: Arc<RwLock<Option<CachedTokenInfo>>>,
    /// When this process last polled the file for other processes' changes, in milliseconds.
    last_poll_ms: AtomicU64,
    /// The instance id of the token file whose audit log already records which key-protection rules this process
    /// relaxes. See [`Token::audit_rule_changes`].
    rules_logged_for: AtomicU64,
    /// Incremented by every event that may invalidate a previously looked-up key.
    generation: AtomicU64,
}

/// The cached result of [`Token::info`], shared by all applications in the process.
struct CachedTokenInfo {
    /// The token file's data version at the time when this information was read.
    version: i64,
    /// The token information, without the officer's PIN status flags, which depend on the caller.
    info: TokenDetails,
    /// The default officer's failed logins: the count in the user record, and the per-caller counts.
    officer_failures: (u32, LocalFailures),
}

/// Guards for all of a token's locks, held across a fork.
pub struct ForkGuards<'a> {
    store: LocksForkGuard<'a, Option<Arc<Store>>>,
    _verifiers: LocksForkGuard<'a, PasswordCache>,
    _index: LocksForkGuard<'a, HandleTable>,
    _pending_login_counts: LocksForkGuard<'a, PendingLoginCounts>,
    _info: LocksForkGuard<'a, Option<CachedTokenInfo>>,
}

impl ForkGuards<'_> {
    /// Closes the database connections before a fork. The caller must hold `store::FORK_LOCK` for writing.
    pub fn close_database_connections(&self) {
        if let Some(store) = &*self.store {
            store.close_for_fork();
        }
    }
}

impl Token {
    /// Moves the password cache from a forked child's copy of its parent's token, so that a web server's workers do not
    /// each run the KDF on the same PIN.
    pub fn inherit_passwords(&self, parent: &Token) {
        let mut cache = std::mem::take(&mut *parent.verifiers.write());
        // Data versions start again when the file is opened again.
        cache.logouts.clear();
        *self.verifiers.write() = cache;
    }

    /// Creates the token without accessing its file. The file is opened on first use; if that fails, the next use tries
    /// again.
    pub fn new(config: SlotConfig) -> Token {
        Token {
            config: Arc::new(config),
            majority_writer: &AgentOnlyWriter,
            store: Arc::new(RwLock::new(Rank::Login, None)),
            verifiers: Arc::new(RwLock::new(Rank::Login, PasswordCache::default())),
            index: RwLock::new(Rank::TokenIndex, HandleTable::new()),
            shared_caches: Arc::new(SharedCaches::new()),
            is_application: false,
            pending_login_counts: RwLock::new(Rank::Login, PendingLoginCounts::default()),
            allowed_users: RwLock::new(Rank::Leaf, Vec::new()),
            enrolled_client: RwLock::new(Rank::Leaf, None),
            served_account: RwLock::new(Rank::Leaf, None),
            openings: Arc::new(RwLock::new(Rank::Leaf, Openings::default())),
            own_openings: RwLock::new(Rank::Leaf, Vec::new()),
            unprivileged_client: AtomicBool::new(false),
            approval_state: ApprovalState::new(),
            info: Arc::new(RwLock::new(Rank::Login, None)),
            last_poll_ms: AtomicU64::new(0),
            rules_logged_for: AtomicU64::new(u64::MAX),
            generation: AtomicU64::new(0),
        }
    }

    /// Returns a view of the same token for another application in this process. Session objects and logins
    /// are not shared. Each sees the other's changes to the file as if they came from another process.
    ///
    /// A stored object has the same handle in all applications, even across restarts. Handles of in-memory objects
    /// start at a random value, so that a client that outlives a service restart does not find a different key under an
    /// old handle.
    pub fn for_new_application(&self) -> Result<Token> {
        let mut start = [0; 4];
        random::fill(&mut start)?;
        let index = HandleTable::with_stable_handles(Handle::from(u32::from_le_bytes(start)) << 24);
        Ok(Token {
            config: Arc::clone(&self.config),
            majority_writer: self.majority_writer,
            store: Arc::clone(&self.store),
            verifiers: Arc::clone(&self.verifiers),
            index: RwLock::new(Rank::TokenIndex, index),
            shared_caches: Arc::clone(&self.shared_caches),
            is_application: true,
            pending_login_counts: RwLock::new(Rank::Login, PendingLoginCounts::default()),
            allowed_users: RwLock::new(Rank::Leaf, Vec::new()),
            enrolled_client: RwLock::new(Rank::Leaf, None),
            served_account: RwLock::new(Rank::Leaf, None),
            openings: Arc::clone(&self.openings),
            own_openings: RwLock::new(Rank::Leaf, Vec::new()),
            unprivileged_client: AtomicBool::new(true),
            approval_state: ApprovalState::new(),
            info: Arc::clone(&self.info),
            last_poll_ms: AtomicU64::new(0),
            rules_logged_for: AtomicU64::new(u64::MAX),
            generation: AtomicU64::new(0),
        })
    }

    /// Clears the handles and session objects. The client stays who it is, and the token file stays open.
    pub fn reset_application_state(&self) {
        self.flush_login_counts();
        self.end_own_openings();
        self.approval_state.reset();
        let mut index = self.lock_handles_for_change();
        *index = HandleTable::with_stable_handles(index.last_sequential_handle());
    }

    /// Sets the writer that replicates changes to the other cluster members when no agent is running on this host.
    pub fn with_majority_writer(mut self, majority_writer: &'static dyn MajorityWriter) -> Token {
        self.majority_writer = majority_writer;
        self
    }

    /// Returns the open token file. Fails with `TokenNotRecognized` if it is missing or unusable.
    pub fn store(&self) -> Result<Arc<Store>> {
        self.store_with_version().map(|(store, _)| store)
    }

    /// Returns the open token file and its data version.
    fn store_with_version(&self) -> Result<(Arc<Store>, i64)> {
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
        let store = Arc::new(
            Store::open(&self.config)
                .inspect_err(|error| strongroom_store::report_why_unusable(self.path(), error))?,
        );
        *slot = Some(Arc::clone(&store));
        drop(slot);
        self.end_logins_of_previous_token(&store);
        let version = store.data_version()?;
        Ok((store, version))
    }

    /// Returns the open token file, after invalidating cached data that other processes changed.
    fn refresh_and_get_store(&self) -> Result<Arc<Store>> {
        let (store, version) = self.store_with_version()?;
        self.refresh_cache_at_version(&store, version)?;
        Ok(store)
    }

    /// Returns a counter that changes whenever previously looked-up keys may have become invalid.
    pub fn key_cache_generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Write-locks the handle table, and marks all keys that sessions have already looked up as possibly stale.
    fn lock_handles_for_change(&self) -> WriteGuard<'_, HandleTable> {
        let index = self.index.write();
        self.generation.fetch_add(1, Ordering::AcqRel);
        index
    }

    /// Replaces or removes the store, and clears everything cached from the old one.
    fn replace_store(&self, store: Option<Arc<Store>>) {
        *self.store.write() = store;
        self.verifiers.write().clear_passwords();
        *self.pending_login_counts.write() = PendingLoginCounts::default();
        *self.info.write() = None;
        self.lock_handles_for_change().clear_token_objects();
    }

    /// Checks that sessions can be opened. Fails with `TokenNotRecognized` if the token is uninitialised or unusable.
    /// The result may be up to 50 ms stale.
    pub fn check_ready(&self) -> Result<()> {
        if self.is_cache_fresh() && self.store.read().is_some() {
            return Ok(());
        }
        strongroom_store::with_one_descriptor_check(|| {
            let (store, version) = self.store_with_version()?;
            // Ignore errors here. Corruption in the file is reported later, when the affected data is used.
            let _ = self.refresh_cache_at_version(&store, version).inspect_err(Error::log);
            Ok(())
        })
    }

    /// Returns the token information. Fails with `TokenNotRecognized` if the file exists but is unusable. If it is
    /// missing, the token is reported as uninitialised (without CKF_TOKEN_INITIALIZED).
    pub fn info(&self) -> Result<TokenDetails> {
        let bounds = TokenDetails {
            min_pin_length: self.config.min_pin_length,
            max_pin_length: MAX_PIN_LENGTH,
            ..TokenDetails::default()
        };
        if self.store.read().is_none() && !Store::exists(&self.config) {
            return Ok(bounds);
        }
        let store = self.store()?;
        let version = store.data_version()?;
        let protected = if store.read_only() { CKF_WRITE_PROTECTED } else { 0 };
        let for_caller =
            |CachedTokenInfo { info, officer_failures: (failures, local), .. }: &CachedTokenInfo| {
                let source = self.officer_failure_source(&self.config.default_officer);
                let own = source.map_or(0, |source| local.count(source, self.config.max_failures));
                let officer = [CKF_SO_PIN_COUNT_LOW, CKF_SO_PIN_FINAL_TRY, CKF_SO_PIN_LOCKED];
                TokenDetails {
                    flags: info.flags | protected | self.pin_status_flags(own.max(*failures), officer),
                    ..info.clone()
                }
            };
        if let Some(cached) = self.info.read().as_ref().filter(|cached| cached.version == version) {
            return Ok(for_caller(cached));
        }
        let mut info = bounds;
        info.label = if is_drop_in() { store.label_with_terminator()? } else { store.label()? };
        info.serial = strongroom_base::format::hex(&store.token_id().0[..8]);
        info.flags = CKF_TOKEN_INITIALIZED;
        if let Some(user) =
            store.user_named(&self.config.default_user)?.filter(|user| user.role == Role::User)
        {
            let flags = [CKF_USER_PIN_COUNT_LOW, CKF_USER_PIN_FINAL_TRY, CKF_USER_PIN_LOCKED];
            info.flags |= CKF_USER_PIN_INITIALIZED | self.pin_status_flags(user.failures, flags);
        }
        let officer_failures = match store.user_named(&self.config.default_officer)? {
            Some(officer) => (officer.failures, LocalFailures::load(&*store, &officer)?),
            None => Default::default(),
        };
        let cached = CachedTokenInfo { version, info, officer_failures };
        let info = for_caller(&cached);
        *self.info.write() = Some(cached);
        Ok(info)
    }

    /// Returns which of a PIN's three flags apply after `failures` wrong passwords.
    fn pin_status_flags(&self, failures: u32, [low, last, locked]: [u64; 3]) -> u64 {
        let low = if failures > 0 { low } else { 0 };
        match self.config.max_failures.saturating_sub(failures) {
            0 => low | locked,
            1 => low | last,
            _ => low,
        }
    }

    /// Wipes everything that is held in memory.
    pub fn close(&self) {
        self.flush_login_counts();
        let store = self.store.read().clone();
        store.inspect(|store| store.purge_deleted_data(READER_WAIT_TIMEOUT_ON_CLOSE));
        self.replace_store(None);
        self.lock_handles_for_change().drop_session_objects_if(|_| true);
    }

    /// Closes the token permanently. Also empties the handle table, because threads that are still inside a call keep
    /// this `Token` from being dropped.
    pub fn close_permanently(&self) {
        self.close();
        *self.lock_handles_for_change() = HandleTable::empty();
    }

    /// Returns whether the token file exists, even if it is unusable.
    pub fn file_exists(&self) -> bool {
        Store::exists(&self.config)
    }

    /// Returns whether the file can be read, and its state is authentic. Single records may still be damaged.
    pub fn is_readable(&self) -> bool {
        let read = || self.refresh_and_get_store()?.digest_summary();
        read().is_ok()
    }

    /// Returns whether this process has opened the token file. Opening it can be slow, so periodic work checks this first.
    pub fn is_file_open(&self) -> bool {
        self.store.read().is_some()
    }

    /// The slot's configuration.
    pub fn config(&self) -> &SlotConfig {
        &self.config
    }

    /// The security rules that this host's configuration relaxes.
    pub fn relaxed_rules(&self) -> AllowedSwitches {
        self.config.allow
    }

    /// The path of the token file.
    pub fn path(&self) -> &std::path::Path {
        &self.config.path
    }

    /// Takes all of this token's locks, to be held across a fork.
    pub fn lock_for_fork(&self) -> ForkGuards<'_> {
        ForkGuards {
            store: self.store.write_for_fork(),
            _verifiers: self.verifiers.write_for_fork(),
            _index: self.index.write_for_fork(),
            _pending_login_counts: self.pending_login_counts.write_for_fork(),
            _info: self.info.write_for_fork(),
        }
    }

    /// Checks that the caller may perform an officer operation, and returns the login. Fails with the errors of
    /// `policy::may_manage` if the caller is not a logged-in officer, and with `SessionReadOnly` in a read-only
    /// session.
    pub(crate) fn require_officer<'a>(access: Access<'a>, operation: Operation) -> Result<&'a Arc<Login>> {
        policy::may_manage(access, operation)?;
        access.login.ok_or(Error::UserNotLoggedIn)
    }
}
