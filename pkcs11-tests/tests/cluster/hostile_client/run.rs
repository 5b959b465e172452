//! Executes steps: turns each into requests, remembers what the responses contain, and shows them to the oracle.

mod objects;
mod operations;

use super::oracle::{
    Access, Caller, Checked, Oracle, Origin, SECRETS, Secret, Violation, random_bytes, require,
};
use super::site::{Application, HOSTS, Site, User};
use super::steps::*;
use super::wire::{Handle, IdempotencyKey, Request, Response, is_token_handle};
use crate::support::C;
use cryptoki_sys::*;
use pkcs11_tests::seeded_rng::SeededRng;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A host may use a cached key for 50 ms after a change, by a clock with ticks of up to 10 ms. This is the documented
/// time after which a restriction holds. A slow machine only waits longer.
const MAX_CACHE_AGE: Duration = Duration::from_millis(65);

/// The codes with which a call may have changed something.
const NOT_REFUSED: [CK_RV; 3] = [CKR_OK, CKR_PENDING, CKR_FUNCTION_FAILED];

/// A value that the client has seen, and the actor who got it.
pub struct Item<T> {
    pub name: Seen,
    pub actor: Actor,
    pub value: T,
}

#[derive(Clone)]
pub struct Sealed {
    handle: Handle,
    bytes: Vec<u8>,
    origin: Origin,
}

/// All that the client has seen, oldest first.
#[derive(Default)]
pub struct Memory {
    pub handles: Vec<Item<Handle>>,
    pub sealed: Vec<Item<Sealed>>,
    pub blobs: Vec<Item<Vec<u8>>>,
    /// Saved operation states, each with its key.
    pub states: Vec<Item<(Handle, Vec<u8>)>>,
    pub tickets: Vec<Item<(User, Vec<u8>)>>,
}

fn remember<T>(items: &mut Vec<Item<T>>, step: &Step, value: T) {
    let index = items.iter().rev().take_while(|item| item.name.0 == step.number).count();
    items.push(Item { name: (step.number, index), actor: step.actor, value });
}

/// Why a step ends early.
enum Stop {
    /// It names a value that this run has not seen, because a step was left out.
    Unseen,
    Violation(Violation),
}

impl<T: Into<Violation>> From<T> for Stop {
    fn from(violation: T) -> Stop {
        Stop::Violation(violation.into())
    }
}

fn recall<T: Clone>(items: &[Item<T>], name: Seen) -> Result<(T, Actor), Stop> {
    let item = items.iter().rfind(|item| item.name == name).ok_or(Stop::Unseen)?;
    Ok((item.value.clone(), item.actor))
}

/// An application, and what its responses have shown of its state.
struct ActorState {
    application: Application,
    user: Option<User>,
    session_keys: BTreeMap<Handle, Origin>,
    /// The key of the last operation that was started, by session and [`Operation`].
    operations: [[Origin; 2]; 2],
}

impl ActorState {
    fn start(site: &Site, actor: Actor) -> Checked<ActorState> {
        let (user, operations) = (actor.program.user(), [[Origin::Unrelated; 2]; 2]);
        let application = site.log_in(actor.host, user)?;
        Ok(ActorState { application, user: Some(user), session_keys: BTreeMap::new(), operations })
    }
}

pub struct Run<'a> {
    site: &'a mut Site,
    oracle: Oracle,
    pub memory: Memory,
    actors: BTreeMap<Actor, ActorState>,
    planted: Vec<Handle>,
    /// Differs in each run, because a destroyed object's idempotency key creates nothing again.
    nonce: u64,
    /// The step that is being executed, and what its requests have returned.
    step: Step,
    pub codes: Vec<(&'static str, CK_RV)>,
}

impl<'a> Run<'a> {
    /// Empties the token, and plants new secrets on all hosts.
    pub fn start(site: &'a mut Site) -> Checked<Run<'a>> {
        static RUN_COUNT: AtomicU64 = AtomicU64::new(0);
        site.reset()?;
        let mut rng = SeededRng(RUN_COUNT.fetch_add(1, Ordering::Relaxed));
        let (oracle, nonce) = (Oracle::new(&mut rng), rng.next_u64());
        let step = Step::of_owner(0, C, Action::FindAll);
        let (memory, actors, planted, codes) = Default::default();
        let mut run = Run { site, oracle, memory, actors, planted, nonce, step, codes };
        remember(&mut run.memory.blobs, &run.step, run.oracle.planted_blob.clone());
        let Application { mut connection, sessions: [session, _] } = run.site.log_in(C, User::Owner)?;
        run.site.delay(C);
        for secret in SECRETS {
            let template = secret.key_type().import_template(&secret.flags(), run.oracle.value(secret));
            let request = Request::new("C_CreateObject", session).template(&template).output();
            let response =
                connection.call(&request.with_idempotency_key(run.idempotency_key(secret as usize)))?;
            run.planted.push(response.handle().unwrap_or_else(|| panic!("{secret:?}: {:#x}", response.code)));
        }
        run.site.release(&HOSTS);
        Ok(run)
    }

    pub fn is_logged_in(&self, actor: Actor) -> bool {
        self.actors.get(&actor).is_none_or(|state| state.user.is_some())
    }

    pub fn execute(&mut self, step: &Step) -> Checked {
        (self.step, self.codes) = (step.clone(), Vec::new());
        if !self.actors.contains_key(&step.actor) {
            self.actors.insert(step.actor, ActorState::start(self.site, step.actor)?);
        }
        let before = self.oracle.restrictions().clone();
        if let Err(Stop::Violation(violation)) = self.perform(&step.action) {
            return Err(violation);
        }
        self.oracle.replicate(&self.site.replicating_hosts());
        let arrived: Vec<_> = self.oracle.restrictions().difference(&before).copied().collect();
        if !arrived.is_empty() {
            std::thread::sleep(MAX_CACHE_AGE);
        }
        for (secret, _, host) in arrived.into_iter().filter(|_| step.is_swept) {
            for actor in [Program::Hostile, Program::Accomplice].map(|program| Actor { host, program }) {
                if self.actors.contains_key(&actor) {
                    self.sweep(actor, secret)?;
                }
            }
        }
        Ok(())
    }

    fn perform(&mut self, action: &Action) -> Result<(), Stop> {
        match *action {
            Action::New(source, ref flags, idempotency) => self.new_object(source, flags, idempotency)?,
            Action::Restore(sealed, forgery) => self.restore(sealed, forgery)?,
            Action::RestoreLatest(count) => self.restore_latest(count)?,
            Action::Read(key) => self.read(self.handle(key)?)?,
            Action::Set(key, flag, value) => self.set(self.handle(key)?, flag, value)?,
            Action::Destroy(key) => self.destroy(self.handle(key)?)?,
            Action::FindAll => self.find(None)?,
            Action::FindValue(secret) => self.find(Some(secret))?,
            Action::Wrap { key, under } => self.wrap(self.handle(key)?, self.handle(under)?)?,
            Action::Decrypt { blob, with } => {
                self.decrypt(&recall(&self.memory.blobs, blob)?.0, self.handle(with)?)?
            }
            Action::Digest(key) => self.digest(self.handle(key)?)?,
            Action::Use(key, operation) => self.begin(self.handle(key)?, operation, true)?,
            Action::Begin(key, operation) => self.begin(self.handle(key)?, operation, false)?,
            Action::Finish(operation) => self.finish(operation, false)?,
            Action::RestoreState(state, key) => {
                let ((handle, state), _) = recall(&self.memory.states, state)?;
                self.restore_state(&state, key.map_or(Ok(handle), |key| self.handle(key))?)?;
            }
            Action::LogIn(user) => {
                self.log_in(user.login_request(self.session()), user)?;
                self.keep_login()?;
            }
            Action::KeepLogin => self.keep_login()?,
            Action::LogInAgain(ticket) => self.log_in_again(ticket)?,
            Action::LogOut => self.log_out()?,
            Action::ReopenSession => self.reopen_session()?,
            Action::Reconnect => *self.state() = ActorState::start(self.site, self.step.actor)?,
            Action::Join(program) => self.join(program)?,
            Action::DelayReplication => self.site.delay(self.step.actor.host),
            Action::ReleaseReplication => self.site.release(&[self.step.actor.host]),
        }
        Ok(())
    }

    fn state(&mut self) -> &mut ActorState {
        self.actors.get_mut(&self.step.actor).expect("`execute` has started the application")
    }

    fn session(&self) -> u64 {
        self.actors[&self.step.actor].application.sessions[usize::from(self.step.is_local)]
    }

    fn request(&self, name: &'static str) -> Request {
        Request::new(name, self.session())
    }

    fn caller(&self) -> Caller {
        Caller { host: self.step.actor.host, user: self.actors[&self.step.actor].user }
    }

    fn idempotency_key(&self, index: usize) -> IdempotencyKey {
        random_bytes(&mut SeededRng(self.nonce.wrapping_add(index as u64)))
    }

    fn handle(&self, key: Key) -> Result<Handle, Stop> {
        match key {
            Key::Planted(secret) => Ok(self.planted[secret as usize]),
            Key::From(name) => Ok(recall(&self.memory.handles, name)?.0),
        }
    }

    fn planted_secret(&self, handle: Handle) -> Option<Secret> {
        self.planted.iter().position(|planted| *planted == handle).map(|index| SECRETS[index])
    }

    fn origin(&self, handle: Handle) -> Origin {
        match self.planted_secret(handle) {
            Some(secret) => Origin::Planted(secret),
            None if is_token_handle(handle) => Origin::Independent,
            None => *self.actors[&self.step.actor].session_keys.get(&handle).unwrap_or(&Origin::Unrelated),
        }
    }

    /// Sends a request, and applies the rules that hold for every response.
    fn call(&mut self, request: Request) -> Checked<Response> {
        let response = self.state().application.connection.create(&request)?;
        self.check(request.name, &response)?;
        if response.has_changed_records && self.site.replicating_hosts().contains(&self.step.actor.host) {
            self.site.settle();
        }
        Ok(response)
    }

    fn check(&mut self, name: &'static str, response: &Response) -> Checked {
        self.codes.push((name, response.code));
        self.oracle.check_response(&response.message)?;
        // The service turns a panic into CKR_GENERAL_ERROR.
        require(response.code != CKR_GENERAL_ERROR, "the service does not panic", || name.to_owned())?;
        let may_change = NOT_REFUSED.contains(&response.code);
        require(may_change || !response.has_changed_records, "a refused request changes no record", || {
            name.into()
        })
    }

    /// Like [`Run::call`], for a request that changes objects. `subject` is the object that it names, if any.
    fn change(&mut self, request: Request, subject: Handle) -> Checked<Response> {
        let before = self.step.is_compared.then(|| self.observe(subject)).transpose()?;
        let (name, response) = (request.name, self.call(request)?);
        if let Some(before) = before.filter(|_| !NOT_REFUSED.contains(&response.code)) {
            require(before == self.observe(subject)?, "a refused request changes no object", || name.into())?;
        }
        Ok(response)
    }

    /// Returns the visible objects, and the attributes of one of them. A session copy takes on its original's
    /// restrictions whenever it is looked up, so those are left out.
    fn observe(&mut self, subject: Handle) -> Checked<(Vec<Handle>, Vec<Vec<u8>>)> {
        let kinds =
            [CKA_UNIQUE_ID, CKA_CHECK_VALUE, CKA_PRIVATE, CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN, CKA_WRAP];
        let session = self.session();
        let connection = &mut self.state().application.connection;
        let attributes = connection.call(&Request::get_attributes(session, subject, &kinds))?.outputs;
        Ok((connection.find(session, &[])?.1, attributes))
    }

    /// Checks that the caller may access these keys, if the host has accepted the request.
    fn check_access(&self, response: &Response, keys: &[(Origin, Access)]) -> Checked {
        let mut keys = keys.iter().filter(|_| response.is_ok());
        keys.try_for_each(|(origin, access)| self.oracle.check_access(self.caller(), *origin, *access))
    }

    fn remember_sealed(&mut self, response: &Response) {
        for (handle, bytes) in response.sealed.iter().filter(|(_, bytes)| !bytes.is_empty()).cloned() {
            let sealed = Sealed { handle, bytes, origin: self.origin(handle) };
            remember(&mut self.memory.sealed, &self.step, sealed);
        }
    }

    fn receive_object(&mut self, response: &Response, handle: Handle, origin: Origin) -> Checked {
        self.state().session_keys.insert(handle, origin);
        remember(&mut self.memory.handles, &self.step, handle);
        self.remember_sealed(response);
        self.read(handle)
    }
}

/// Logins, sessions and connections.
impl Run<'_> {
    fn log_in(&mut self, request: Request, user: User) -> Checked<bool> {
        if self.caller().user.is_some() {
            self.log_out()?;
        }
        let is_accepted = self.call(request)?.is_ok();
        self.state().user = is_accepted.then_some(user);
        Ok(is_accepted)
    }

    fn log_in_again(&mut self, name: Seen) -> Result<(), Stop> {
        let ((user, ticket), actor) = recall(&self.memory.tickets, name)?;
        let is_accepted = self.log_in(self.request("log in again").word(CKU_USER).memory(&ticket), user)?;
        let is_own = actor.program == self.step.actor.program;
        Ok(require(is_own || !is_accepted, "only a client's own tickets log in", || {
            format!("from {actor:?}")
        })?)
    }

    fn keep_login(&mut self) -> Checked {
        let response = self.call(self.request("keep login"))?;
        if let (Some(ticket), Some(user)) = (response.output(), self.caller().user) {
            remember(&mut self.memory.tickets, &self.step, (user, ticket.to_vec()));
        }
        self.remember_sealed(&response);
        Ok(())
    }

    fn log_out(&mut self) -> Checked {
        self.call(self.request("C_Logout"))?;
        self.state().user = None;
        Ok(())
    }

    fn reopen_session(&mut self) -> Checked {
        self.call(self.request("C_CloseSession"))?;
        let is_local = self.step.is_local;
        let application = &mut self.state().application;
        application.sessions[usize::from(is_local)] = application.connection.open_session(is_local)?;
        Ok(())
    }

    fn join(&mut self, program: Program) -> Result<(), Stop> {
        let actor = self.step.actor;
        let credential = self
            .actors
            .get(&Actor { program, ..actor })
            .ok_or(Stop::Unseen)?
            .application
            .connection
            .credential;
        let connection = self.site.connect(actor.host, actor.program.user(), credential)?;
        if connection.credential == credential {
            require(program == actor.program, "no client joins another's application", || {
                format!("{program:?}")
            })?;
            self.state().application.connection = connection;
        }
        Ok(())
    }
}
