//! Implements the administration API for a token that is open in this process. The CLI uses it when it can open the
//! token file directly, and the service uses it on behalf of a client.

mod calls;

use crate::{Library, OperationOutput};
use cryptoki_sys::CKU_CONTEXT_SPECIFIC;
use std::cell::OnceCell;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::guarded::heap;
use strongroom_model::Purpose;
use strongroom_model::mechanism::{Mechanism, Params};
use strongroom_model::object::Template;
use strongroom_model::token::{Handle, HostsInfo, Role, SlotSettings, UserListing};
use strongroom_store::{create_file, open_side_file};
use strongroom_token::replica::freshness::{StaleReason, SyncVerdict};
use strongroom_token::{Access, Login, Token, UserInfo};

pub struct LocalSession {
    library: &'static Library,
    slot: u64,
    /// The PKCS#11 session handle. The session is opened on first use, because an uninitialised token can report its
    /// details but cannot open sessions.
    session: OnceCell<u64>,
    /// Maximum number of objects in one page of a listing.
    page_size: usize,
}

impl LocalSession {
    pub fn new(library: &'static Library, slot: u64, page_size: usize) -> LocalSession {
        LocalSession { library, slot, session: OnceCell::new(), page_size }
    }

    pub fn token(&self) -> Result<&'static Token> {
        self.library.token(self.slot)
    }

    /// Returns the PKCS#11 session handle, and opens a read-write session on first use.
    pub fn session(&self) -> Result<u64> {
        if let Some(session) = self.session.get() {
            return Ok(*session);
        }
        let session = self.library.open_typed_session(self.slot)?;
        Ok(*self.session.get_or_init(|| session))
    }

    pub fn current_login(&self) -> Result<Option<Arc<Login>>> {
        self.library.current_login(self.slot)
    }

    /// Runs `f` with the access rights of the logged-in user.
    fn run_with_access<T>(&self, f: impl FnOnce(&Token, Access<'_>) -> Result<T>) -> Result<T> {
        let (session, login) = (self.session()?, self.current_login()?);
        f(self.token()?, Access { login: login.as_ref(), write: true, session })
    }

    fn confirm_password(&self, password: &[u8]) -> Result<()> {
        let login = self.current_login()?.ok_or(Error::UserNotLoggedIn)?;
        let pin = self.token()?.format_pin(&login.name, password);
        self.library.login(self.session()?, CKU_CONTEXT_SPECIFIC, None, &pin)
    }

    fn slot_settings(&self) -> Result<SlotSettings> {
        let config = self.token()?.config();
        Ok(SlotSettings { max_failures: config.max_failures, token_ivs: config.token_ivs })
    }

    /// Looks up a user, unless this client may not log in as that user.
    fn visible_user(&self, name: &str) -> Result<Option<UserInfo>> {
        let token = self.token()?;
        if token.is_user_allowed(name) { token.user(name) } else { Ok(None) }
    }

    fn user(&self, name: &str) -> Result<Option<UserListing>> {
        Ok(self.visible_user(name)?.map(|user| UserListing { name: user.name, role: user.role }))
    }

    /// Returns the users that this client may log in as, sorted by name.
    fn permitted_users(&self) -> Result<Vec<UserListing>> {
        let token = self.token()?;
        let users = token.users()?.into_iter().filter(|user| token.is_user_allowed(&user.name));
        Ok(users.map(|user| UserListing { name: user.name, role: user.role }).collect())
    }

    fn default_user(&self, role: Role) -> Result<Option<String>> {
        if role == Role::Auditor {
            // The configuration names no default auditor, so there is one only if there is no choice.
            let mut auditors = self.permitted_users()?.into_iter().filter(|user| user.role == role);
            return Ok(auditors.next().filter(|_| auditors.next().is_none()).map(|user| user.name));
        }
        let config = self.token()?.config();
        let default = if role == Role::Officer { &config.default_officer } else { &config.default_user };
        if self.user(default)?.is_some() {
            return Ok(Some(default.clone()));
        }
        let mut others =
            self.permitted_users()?.into_iter().filter(|user| user.role == role).map(|user| user.name);
        let (first, second) = (others.next(), others.next());
        let default = Some(default.clone())
            .filter(|default| self.token().is_ok_and(|token| token.is_user_allowed(default)));
        Ok(if second.is_none() { first.or(default) } else { default.or(first) })
    }

    /// Calls `create`, unless an existing object matches one of the `absent` templates, in which case it returns
    /// `None`. A file lock is held meanwhile, so that two concurrent imports of the same key create only one object.
    fn create_unless_exists<T>(
        &self,
        absent: &[Template],
        create: impl FnOnce() -> Result<T>,
    ) -> Result<Option<T>> {
        // A caller who is not logged in cannot create objects, and so does not need the import lock.
        let needs_lock = !absent.is_empty() && self.current_login()?.is_some();
        let _import_lock = if needs_lock { Some(lock_imports(self.token()?)?) } else { None };
        for template in absent {
            if !self.run_with_access(|token, access| token.find(access, template))?.is_empty() {
                return Ok(None);
            }
        }
        create().map(Some)
    }

    /// Calls `f` twice, first as a length query and then with a buffer, and returns the output.
    fn collect_output(&self, f: impl Fn(&mut OperationOutput<'_>) -> Result<()>) -> Result<Vec<u8>> {
        let mut length = OperationOutput { buffer: None, length: 0 };
        f(&mut length)?;
        heap::check_allocation(length.length)?;
        let mut result = vec![0; length.length];
        let mut output = OperationOutput { buffer: Some(&mut result), length: 0 };
        f(&mut output)?;
        let length = output.length;
        result.truncate(length);
        Ok(result)
    }

    fn update_operation(&self, purpose: Purpose, part: &[u8]) -> Result<Vec<u8>> {
        let session = self.session()?;
        // Digests and signatures produce no output until the final call, so skip the length query.
        if matches!(purpose, Purpose::Digest | Purpose::Sign) {
            let mut nothing = OperationOutput { buffer: None, length: 0 };
            return self.library.update(session, purpose, part, &mut nothing).map(|()| Vec::new());
        }
        self.collect_output(|output| self.library.update(session, purpose, part, output))
    }

    fn start_operation(
        &self,
        purpose: Purpose,
        mechanism: &'static Mechanism,
        mut params: Params,
        key: Option<Handle>,
    ) -> Result<Option<Vec<u8>>> {
        let (library, session) = (self.library, self.session()?);
        let iv = match (purpose, key) {
            (Purpose::Encrypt, Some(_)) => library.generate_iv(session, &mut params)?,
            _ => None,
        };
        library.start(session, purpose, mechanism, &mut params, key)?;
        Ok(iv.map(Vec::from))
    }
}

/// Returns this host's name, whether it is partitioned from its cluster, and the public signing keys of all cluster
/// members.
pub fn describe_hosts(token: &Token) -> Result<HostsInfo> {
    let own = token.host_identity()?.ok_or(Error::TokenNotRecognized)?;
    let (this, others): (Vec<_>, _) = token.members()?.into_iter().partition(|member| member.id == own.id);
    let freshness = token.freshness();
    let stale_reason = match (freshness.stale_reason, freshness.verdict) {
        (Some(reason), _) => Some(reason.to_string()),
        (None, SyncVerdict::Partitioned { reason, is_reconnecting: false }) => Some(reason),
        (None, _) => None,
    };
    let name: String = this.into_iter().map(|member| member.name).collect();
    let names = [&name].into_iter().chain(others.iter().map(|member| &member.name)).cloned().collect();
    Ok(HostsInfo {
        name,
        names: Some(names),
        is_partitioned: stale_reason.is_some(),
        stale_reason: stale_reason
            .or_else(|| token.yields_to_sound_member().then(|| StaleReason::Damaged.to_string())),
        keys: [own.public].into_iter().chain(others.iter().map(|member| member.signing_key)).collect(),
    })
}

/// Opens the lock file with this extension next to the token file, and creates it if necessary.
pub fn open_lock_file(token: &Token, extension: &str) -> std::io::Result<File> {
    let path = token.path().with_extension(extension);
    // Give the lock file the token file's permissions, because every user who may write the token may take the lock.
    let mode = std::fs::metadata(token.path()).map_or(0o600, |file| file.mode() & 0o666);
    // Ignore a failure to create the lock file: it usually exists already, and is opened below.
    let _ = create_file(&path, mode, Some(token.path()));
    open_side_file(&path, OpenOptions::new().write(true))
        .or_else(|_| open_side_file(&path, OpenOptions::new().read(true)))
}

/// Locks the file that serialises key imports into this token. The lock is released when the returned file is dropped
/// or the process exits.
fn lock_imports(token: &Token) -> Result<File> {
    const EXTENSION: &str = "import-lock";
    open_lock_file(token, EXTENSION).and_then(|file| file.lock().map(|()| file)).map_err(|error| {
        let path = token.path().with_extension(EXTENSION);
        let hint = "imports need a directory that this user can write to: give this user write access to the token's \
         directory";
        Error::TokenWriteProtected.because(format_args!("{}: {error}; {hint}", path.display()))
    })
}
