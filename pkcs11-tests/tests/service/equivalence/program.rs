//! The test application: a process that loads the module, executes each step that it receives, and reports the outcome.
//! It does not know whether its slot is local or remote. This file handles the steps for sessions, logins, threads and
//! forks.

use super::operations::EcdsaOperation;
use super::requests;
use super::step::{Step, format_return_code};
use cryptoki_sys::*;
use p256::ecdsa::VerifyingKey;
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call};
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;

/// The handle that is used when a step refers to a session or object name that was never defined.
const INVALID_HANDLE: CK_ULONG = 0x7fff_fff1;

pub struct Program {
    pub module: &'static Module,
    config: PathBuf,
    /// The handles of sessions and objects, by name. Entries are kept after their handles become invalid.
    pub handles: HashMap<String, CK_ULONG>,
    open_sessions: Vec<CK_SESSION_HANDLE>,
    /// Signatures, ciphertexts, wrapped keys and saved states, by name.
    pub outputs: HashMap<String, Vec<u8>>,
    /// The ECDSA public keys, indexed by the name of the private key.
    pub public_keys: HashMap<String, VerifyingKey>,
    /// The ECDSA operations, indexed by the name of the session or saved state, and by whether the operation is
    /// message-based.
    pub signing: HashMap<(String, bool), EcdsaOperation>,
    /// The distinct ciphertexts that `probe` steps, which encrypt fixed data with a generated key, have produced so
    /// far.
    pub probes: Vec<Vec<u8>>,
}

/// Resets the token that `token_config` names, then executes the steps from standard input, which is a socket.
pub fn run_program(token_config: &Path, config: &Path) {
    let socket = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned().expect("standard input"));
    let reply = |outcome: &str| {
        (&socket).write_all(format!("{outcome}\n").as_bytes()).expect("send the outcome to the test process")
    };
    let module = Box::leak(Box::new(Module::load()));
    requests::reset_token(module, token_config);
    module.initialize(config).expect("C_Initialize");
    let mut program = Program::new(module, config);
    let mut is_child = false;
    // The test sends a step only after the reply to the previous one, so a fork never duplicates buffered input.
    for line in BufReader::new(&socket).lines() {
        let step = Step(line.expect("a step"));
        match step.function() {
            "fork" => match fork_and_wait() {
                None => {
                    is_child = true;
                    reply("CKR_OK");
                }
                Some(0) => reply("CKR_OK"),
                Some(status) => reply(&format!("CRASH of the child, status {status:#x}")),
            },
            "exit" => break,
            _ => reply(&program.execute_with_threads(&step)),
        }
    }
    if is_child {
        // SAFETY: `_exit` has no preconditions. It ends the child without running the parent's exit handlers.
        unsafe { libc::_exit(0) };
    }
}

/// Returns `None` in the child, and the child's wait status in the parent.
fn fork_and_wait() -> Option<i32> {
    // SAFETY: no other thread of the test runs between two steps.
    let child = unsafe { libc::fork() };
    assert!(child >= 0, "fork failed");
    let mut status = -1;
    // SAFETY: waits for our own child.
    (child > 0).then(|| unsafe { libc::waitpid(child, &mut status, 0) }).map(|_| status)
}

impl Program {
    fn new(module: &'static Module, config: &Path) -> Program {
        Program {
            module,
            config: config.to_owned(),
            handles: HashMap::new(),
            open_sessions: Vec::new(),
            outputs: HashMap::new(),
            public_keys: HashMap::new(),
            signing: HashMap::new(),
            probes: Vec::new(),
        }
    }

    /// Returns the handle that a step's argument refers to, or `CK_INVALID_HANDLE` if the step has no such argument.
    pub fn handle(&self, step: &Step, argument: &str) -> CK_ULONG {
        let undefined = if step.has_argument(argument) { INVALID_HANDLE } else { CK_INVALID_HANDLE };
        self.handles.get(step.get(argument)).copied().unwrap_or(undefined)
    }

    /// Executes a step, with its threading options. With `thread=1`, the step runs on a new thread. With `requests=N`,
    /// two other threads each run N signing requests. They run concurrently with the step, or before it if the order
    /// could affect an outcome.
    fn execute_with_threads(&mut self, step: &Step) -> String {
        let (module, count) = (self.module, step.numeric_argument("requests"));
        if step.has_argument("thread") {
            let step = step.without("thread");
            return std::thread::scope(|scope| scope.spawn(|| self.execute_with_threads(&step)).join())
                .expect("a thread");
        }
        if count == 0 {
            return self.execute(step);
        }
        let (results, outcome) = if self.depends_on_other_threads(step) {
            (requests::run_with_background_requests(module, count, || ()).0, self.execute(step))
        } else {
            requests::run_with_background_requests(module, count, || self.execute(step))
        };
        format!("{outcome} | {results}")
    }

    fn depends_on_other_threads(&self, step: &Step) -> bool {
        match step.function() {
            "C_Login" | "C_Logout" | "C_CloseAllSessions" | "C_GetTokenInfo" => true,
            "C_Initialize" | "C_Finalize" => true,
            "C_CloseSession" => self.open_sessions.len() <= 1,
            "C_FindObjectsInit" | "search" => !step.has_argument("label"),
            _ => false,
        }
    }

    pub fn execute(&mut self, step: &Step) -> String {
        let (code, details) = (self.execute_session_step(step))
            .or_else(|| self.execute_object_step(step))
            .or_else(|| self.execute_crypto_step(step))
            .unwrap_or_else(|| panic!("unknown step: {step}"));
        format!("{} {details}", format_return_code(code)).trim_end().to_owned()
    }

    fn execute_session_step(&mut self, step: &Step) -> Option<(CK_RV, String)> {
        let (module, session) = (self.module, self.handle(step, "session"));
        let code = match step.function() {
            // These steps need no action here: the parent test process stops and starts the services.
            "restart" | "stop" | "start" | "idle" => CKR_OK,
            "forget" => {
                self.outputs.remove(step.get("output"));
                CKR_OK
            }
            "C_Initialize" => self.initialize(),
            "C_Finalize" => call!(module, C_Finalize, null_mut()),
            "C_OpenSession" => self.open_session(step),
            "C_CloseSession" => {
                self.open_sessions.retain(|open| *open != session);
                call!(module, C_CloseSession, session)
            }
            "C_CloseAllSessions" => {
                self.open_sessions.clear();
                call!(module, C_CloseAllSessions, 0)
            }
            "C_Login" => self.login(session, step),
            "C_Logout" => call!(module, C_Logout, session),
            "C_SessionCancel" => {
                call!(module, C_SessionCancel, session, step.numeric_argument("flags") as CK_FLAGS)
            }
            "C_GetSessionInfo" => {
                let mut info = CK_SESSION_INFO::default();
                let code = call!(module, C_GetSessionInfo, session, &mut info);
                return Some((code, format!("state={} flags={}", info.state, info.flags)));
            }
            "C_GetTokenInfo" => {
                let mut info = CK_TOKEN_INFO::default();
                let code = call!(module, C_GetTokenInfo, 0, &mut info);
                let (all, writing) = (info.ulSessionCount, info.ulRwSessionCount);
                return Some((code, format!("sessions={all} read-write={writing} flags={:#x}", info.flags)));
            }
            _ => return None,
        };
        Some((code, String::new()))
    }

    fn initialize(&mut self) -> CK_RV {
        let code = self.module.initialize(&self.config).err().unwrap_or(CKR_OK);
        if code == CKR_OK {
            // Handles from before `C_Initialize` are now meaningless.
            self.handles.clear();
            self.open_sessions.clear();
        }
        code
    }

    fn open_session(&mut self, step: &Step) -> CK_RV {
        let flags = match step.get("mode") {
            "read-only" => CKF_SERIAL_SESSION,
            "parallel" => CKF_RW_SESSION,
            _ => RW,
        };
        let opened = self.module.session(flags).map(|session| {
            self.handles.insert(step.get("as").to_owned(), session);
            self.open_sessions.push(session);
        });
        opened.err().unwrap_or(CKR_OK)
    }

    fn login(&self, session: CK_SESSION_HANDLE, step: &Step) -> CK_RV {
        let (user, pin) = match step.get("user") {
            "so" => (CKU_SO, SO_PIN),
            "context" => (CKU_CONTEXT_SPECIFIC, PIN),
            _ => (CKU_USER, PIN),
        };
        let pin = if step.get("pin") == "wrong" { b"wrong-pin" } else { pin };
        self.module.login(session, user, pin).err().unwrap_or(CKR_OK)
    }
}
