//! A fixture that gives one test exclusive use of the module and of a fresh token. A process has only one instance of
//! the module, so such tests run one at a time.

use crate::{Module, call, cheap_config, check, service};
use cryptoki_sys::*;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Exclusive use of the module, with a temporary configuration. Calls C_Finalize when dropped.
pub struct Alone {
    pub module: Module,
    pub config: PathBuf,
    folder: tempfile::TempDir,
    _turn: MutexGuard<'static, ()>,
}

impl Alone {
    /// Loads the module without initialising it or creating a token.
    pub fn new() -> Alone {
        static TURN: Mutex<()> = Mutex::new(());
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let (folder, config) = cheap_config();
        Alone { module: Module::load(), config, folder, _turn: turn }
    }

    /// Creates a token with an officer and a user. Nobody is logged in, and no session is open.
    pub fn with_token() -> Alone {
        let alone = Alone::new();
        let there = service::wanted().then(|| service::start(&alone.config));
        alone.module.initialize(there.as_deref().unwrap_or(&alone.config)).expect("C_Initialize");
        alone.module.make_token();
        alone
    }

    /// Calls C_Finalize and C_Initialize, which clears the module's cache of verified passwords.
    pub fn again(&self) {
        check(call!(self.module, C_Finalize, null_mut())).expect("C_Finalize");
        self.module.initialize(&self.config).expect("C_Initialize");
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The token's CKF_ flags.
    pub fn flags(&self) -> CK_FLAGS {
        let mut info = CK_TOKEN_INFO::default();
        check(call!(self.module, C_GetTokenInfo, 0, &mut info)).expect("C_GetTokenInfo");
        info.flags
    }
}

impl Default for Alone {
    fn default() -> Alone {
        Alone::new()
    }
}

impl Drop for Alone {
    fn drop(&mut self) {
        call!(self.module, C_Finalize, null_mut());
    }
}
