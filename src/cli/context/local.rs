//! The Linux-only part of the command context: access to local token files, and to the login that `strongroom login`
//! caches for a terminal.

use super::{Context, LoggedIn};
use crate::identity::TerminalLogin;
use crate::login::terminal;
use crate::permission_denied;
use std::rc::Rc;
use std::sync::Arc;
use strongroom_admin::Host;
use strongroom_admin::wording::advise_on_incomplete_token;
use strongroom_base::codec::Field;
use strongroom_base::error::{Cause, Code, Error};
use strongroom_base::real_path::real_path;
use strongroom_client::admin::Session;
use strongroom_crypto::Secret;
use strongroom_model::config::SlotConfig;
use strongroom_model::token::{Role, UserListing};
use strongroom_protocol::admin::envelope::Sink;
use strongroom_protocol::admin::report::{Failure, Output, failure};
use strongroom_protocol::admin::requests::RequestKind;
use strongroom_session::Library;
use strongroom_token::{Access, Login, Token};

#[derive(Default)]
pub(super) struct LocalState {
    library: Option<&'static Library>,
    /// The login that `strongroom login` stored for this terminal. The outer `None` means not looked up yet; the inner
    /// `None` means there is no such login.
    terminal_login: Option<Option<Rc<TerminalLogin>>>,
}

impl LocalState {
    pub(super) fn close(&mut self) {
        if self.library.take().is_some() {
            let _ = Library::finalize();
        }
    }
}

/// A login to a token that this process opened directly. Used by commands that need the token's file.
pub(crate) struct LocalLogin {
    pub(crate) login: Arc<Login>,
    pub(crate) session: u64,
    /// The password supplied for this command, as in [`LoggedIn`].
    pub(crate) password: Option<Secret>,
}

impl LocalLogin {
    /// Returns the login in the form that the token's methods take.
    pub(crate) fn access(&self) -> Access<'_> {
        Access { login: Some(&self.login), write: true, session: self.session }
    }
}

impl Context {
    /// Returns a string that uniquely identifies the slot's token on this machine.
    pub(crate) fn token_name(&mut self) -> Result<String, Failure> {
        if let Some(remote) = self.remote_slot()? {
            let name = format!("{}:{}", remote.display_addresses(), remote.service_slot);
            let alias = std::env::var(terminal::TOKEN_ALIAS_VARIABLE).unwrap_or_default();
            return Ok(alias.strip_prefix(&format!("{name}=")).map_or(name, str::to_owned));
        }
        let path = self.slot()?.path;
        Ok(real_path(&path).unwrap_or(path).display().to_string())
    }

    /// Returns the login that `strongroom login` stored for this terminal. Interactive mode does not use it.
    pub(crate) fn terminal(&mut self) -> Option<Rc<TerminalLogin>> {
        if self.local_state.terminal_login.is_none() {
            let token = self.token_name().ok().filter(|_| !self.interactive);
            self.local_state.terminal_login =
                Some(token.and_then(|token| terminal::fetch_cached_login(&token)).map(Rc::new));
        }
        self.local_state.terminal_login.clone().flatten()
    }

    /// Makes this command ignore any login stored by `strongroom login`. The user then comes only from options, the
    /// environment or a prompt.
    pub(crate) fn ignore_terminal(&mut self) {
        self.local_state.terminal_login = Some(None);
    }

    /// Returns the slot's configuration. Fails for a remote slot, which is only accessible through a [`Session`].
    pub(crate) fn slot(&mut self) -> Result<SlotConfig, Failure> {
        let id = self.slot_id();
        if let Some(remote) = self.remote_slot()? {
            let addresses = remote.display_addresses();
            return Err(failure!("The token of slot {id} is managed by the service {addresses}.").hint(
                "this command needs the token's file: run it on a host, as the service's account and with the \
                 service's configuration.",
            ));
        }
        let config = self.config()?;
        let found = config.slots.iter().find(|slot| slot.id == id).cloned();
        found.ok_or_else(|| {
            failure!("There is no slot {id} in the configuration.")
                .hint("run `strongroom slot list` to see the configured slots.")
        })
    }

    /// Returns the PKCS#11 library, initialising it on first use. Each slot's `defaults` setting (default attributes
    /// for applications) is ignored, so that a command creates the same objects in every slot.
    pub(crate) fn library(&mut self) -> Result<&'static Library, Failure> {
        if self.local_state.library.is_none() {
            let mut config = self.config()?.clone();
            config.slots.iter_mut().for_each(|slot| slot.defaults = None);
            Library::initialize_with_config(config)?;
            self.local_state.library = Some(Library::current()?);
        }
        self.local_state.library.ok_or_else(|| Error::GeneralError.into())
    }

    /// Returns the slot's token, which may not be initialised yet.
    pub(crate) fn token(&mut self) -> Result<&'static Token, Failure> {
        let id = self.slot()?.id;
        Ok(self.library()?.token(id)?)
    }

    /// Returns the slot's token, or fails if its file does not exist. The token may be damaged.
    pub(crate) fn require_existing_token(&mut self) -> Result<&'static Token, Failure> {
        let token = self.token()?;
        if token.file_exists() {
            return Ok(token);
        }
        let failure = failure!("There is no token yet at {}.", token.path().display());
        Err(crate::softhsm2::point_to_drop_in_tokens(self).into_iter().fold(failure, Failure::because).hint(
            "`strongroom init` creates the token with an officer and a user; `strongroom cluster activate` \
             creates it with only an officer. If the token's directory was moved, move it back instead. If the \
             token is lost, run `strongroom backup restore FILE`.",
        ))
    }

    /// Corrects a report of damage if a file only failed to open, or if this host has joined a cluster and lacks the
    /// token's records.
    pub(crate) fn correct_report_of_damage(&mut self, failure: Failure) -> Failure {
        if failure.is(Cause::UnopenedFile) && !self.token_is_unreadable() {
            let message =
                "One of the token's files cannot be opened. That does not mean that it is damaged.".into();
            return Failure { message, ..failure }.hint(
                "check the limit on open files (ulimit -n), that the token's path is shorter than 500 bytes, and the \
                 permissions of its directory.",
            );
        }
        if failure.pkcs11_error != Some(Code::DeviceError) || self.local_state.library.is_none() {
            return failure;
        }
        let Some(advice) = self.token().ok().and_then(advise_on_incomplete_token) else { return failure };
        let message = "This host joined a cluster, but has not received the token yet.".into();
        Failure { message, ..failure }.hint(advice)
    }

    fn token_is_unreadable(&mut self) -> bool {
        self.slot().is_ok_and(|slot| permission_denied::diagnose_unreadable_token(&slot.path).is_some())
    }

    /// Fails if the slot has a token already, or one that cannot be read.
    pub(crate) fn ensure_no_token(&mut self) -> Result<(), Failure> {
        let token = self.token()?;
        let unusable = |error| {
            Failure::new("A token already exists, but it cannot be used.")
                .caused_by(error)
                .hint("run `strongroom doctor` to find the cause.")
        };
        if token.info().map_err(unusable)?.serial.is_empty() {
            return Ok(());
        }
        Err(failure!("The token {} is already initialised.", token.path().display()).hint(
            "use the existing token; `strongroom status` describes it. For a second token, add a [[slot]] to the \
             configuration.",
        ))
    }

    /// Returns the slot's token, or fails unless it is initialised and usable.
    pub(crate) fn require_ready_token(&mut self) -> Result<&'static Token, Failure> {
        let token = self.require_existing_token()?;
        token.check_ready().map_err(|error| build_unusable_token_error(token, error))?;
        Ok(token)
    }

    /// Logs in to an in-process token.
    fn log_in_locally(&mut self, needed: Option<Role>, new_password: bool) -> Result<LocalLogin, Failure> {
        let id = self.slot()?.id;
        let LoggedIn { session, password, .. } = self.log_in_and_check_options(needed, new_password, None)?;
        let login = self.library()?.current_login(id)?.ok_or(Error::UserNotLoggedIn)?;
        Ok(LocalLogin { login, session: session.handle()?, password })
    }

    /// Logs in an officer. If `new_password` is set, `--password-file` and `--password-fd` supply the new password of
    /// another user, not the officer's login password.
    pub(crate) fn log_in_officer(&mut self, new_password: bool) -> Result<LocalLogin, Failure> {
        self.log_in_locally(Some(Role::Officer), new_password)
    }

    /// Logs in a crypto user.
    pub(crate) fn log_in_crypto_user(&mut self) -> Result<LocalLogin, Failure> {
        self.log_in_locally(Some(Role::User), false)
    }

    /// Logs in the user named by the command-line options, who may be an officer or a crypto user.
    pub(crate) fn log_in_any_user(&mut self) -> Result<LocalLogin, Failure> {
        self.log_in_locally(None, false)
    }

    /// Ends the login that `strongroom login` stored for this terminal, if there is one.
    pub(crate) fn end_terminal_login(&mut self) {
        let _ = self.token_name().map(|token| terminal::end(&token));
    }

    /// Executes an administrative request in this process. Its report takes the same form as through a service.
    pub(super) fn administer_locally<T: Field>(
        &mut self,
        kind: &'static RequestKind,
        arguments: &[u8],
        session: Option<&Session>,
        sink: Sink<'_>,
    ) -> Result<T, Failure> {
        let path = self.require_existing_token()?.path();
        let (library, slot) = (self.library()?, self.slot_id());
        let session = session.map(Session::handle).transpose()?;
        let result = Host::local(kind, library, slot, self.config()?, session, &mut |chunk| sink(chunk))?
            .run_locally(arguments)
            .map_err(|fault| Error::GeneralError.because(format_args!("{}: {fault:?}", kind.name)))?;
        // The request runs first, because its error says why the token cannot open its file.
        result.map_err(|failure| match permission_denied::diagnose_unreadable_token(path) {
            Some((found, next)) => failure!("{found}.").hint(next).after(failure),
            None => failure,
        })
    }

    /// Stops using the former password of a user who has changed it, and says so in `output`.
    pub(crate) fn retire_stored_password(
        &mut self,
        user: &UserListing,
        _new: &Secret,
        output: Output,
    ) -> Output {
        self.changed_passwords.insert((self.slot_id(), user.name.clone()));
        // Interactive mode does not use the terminal's login, but the commands after it do.
        let cached = self.token_name().ok().and_then(|token| terminal::fetch_cached_login(&token));
        if cached.is_none_or(|cached| cached.name != user.name) {
            return output;
        }
        self.end_terminal_login();
        output.append_line("This terminal is logged out: run `strongroom login` with the new password.")
    }

    /// Creates a session on the slot's local token. Fails if the token cannot be used.
    pub(super) fn open_local_session(&mut self) -> Result<Session, Failure> {
        self.require_ready_token()?;
        Ok(Session::new(strongroom_session::admin::LocalSession::new(
            self.library()?,
            self.slot_id(),
            usize::MAX,
        )))
    }
}

/// Builds the error for a token that cannot be opened or read. The library logs the underlying cause separately.
pub(crate) fn build_unusable_token_error(token: &Token, error: Error) -> Failure {
    match permission_denied::diagnose_unreadable_token(token.path()) {
        Some((found, next)) => failure!("{found}.").hint(next).caused_by(error),
        None => strongroom_admin::wording::build_unusable_token_error(token, error),
    }
}
