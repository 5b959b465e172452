//! A fixture that gives one test exclusive use of the module and of a fresh token. A process has only one instance of
//! the module, so such tests run one at a time.

use crate::{Module, call, cheap_config, check, service};
use cryptoki_sys::*;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Exclusive use of the module, with a temporary configuration. Calls C_Finalize when dropped.
pub struct ExclusiveFixture {
    pub module: Module,
    pub config: PathBuf,
    directory: tempfile::TempDir,
    _lock: MutexGuard<'static, ()>,
}

impl ExclusiveFixture {
    /// Loads the module without initialising it or creating a token.
    pub fn new() -> ExclusiveFixture {
        static MODULE_LOCK: Mutex<()> = Mutex::new(());
        let guard = MODULE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let (directory, config) = cheap_config();
        ExclusiveFixture { module: Module::load(), config, directory, _lock: guard }
    }

    /// Creates a token with an officer and a user. Nobody is logged in, and no session is open.
    pub fn with_token() -> ExclusiveFixture {
        let fixture = ExclusiveFixture::new();
        let client_config = service::is_requested().then(|| service::start(&fixture.config));
        fixture.module.initialize(client_config.as_deref().unwrap_or(&fixture.config)).expect("C_Initialize");
        fixture.module.create_token();
        fixture
    }

    /// Calls C_Finalize and C_Initialize, which clears the module's cache of verified passwords.
    pub fn reinitialize(&self) {
        check(call!(self.module, C_Finalize, null_mut())).expect("C_Finalize");
        self.module.initialize(&self.config).expect("C_Initialize");
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The token's CKF_ flags.
    pub fn flags(&self) -> CK_FLAGS {
        let mut info = CK_TOKEN_INFO::default();
        check(call!(self.module, C_GetTokenInfo, 0, &mut info)).expect("C_GetTokenInfo");
        info.flags
    }
}

impl Default for ExclusiveFixture {
    fn default() -> ExclusiveFixture {
        ExclusiveFixture::new()
    }
}

impl Drop for ExclusiveFixture {
    fn drop(&mut self) {
        call!(self.module, C_Finalize, null_mut());
    }
}
