//! Identifies the process or client that causes an audit entry.

use serde::{Deserialize, Serialize};
use std::fmt::Display;
#[cfg(unix)]
use {super::truncate_text, std::cell::RefCell, std::mem::ManuallyDrop, std::sync::OnceLock};

/// The process that caused an audit entry. For an entry that the service writes, this is the client process that sent
/// the request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditProcess {
    pub pid: u32,
    /// The name of the process's executable, which the process can forge. For a remote client, this is the client's
    /// network address instead.
    pub program: String,
    /// The process's uid. Absent in entries written by earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<u32>,
    /// The client name, if the process is on another machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
}

#[cfg(unix)]
thread_local! {
    /// The client whose request this service thread is handling. `ManuallyDrop` avoids a thread-local destructor,
    /// because other libraries may still call this library during thread exit.
    static CURRENT_CLIENT: RefCell<ManuallyDrop<Option<AuditProcess>>> = const { RefCell::new(ManuallyDrop::new(None)) };
}

#[cfg(unix)]
impl AuditProcess {
    /// Returns the process on whose behalf this thread acts: a service's client, or else the current process.
    pub fn caller() -> AuditProcess {
        AuditProcess::client().unwrap_or_else(AuditProcess::current_process)
    }

    /// Returns the client whose request this service thread is handling.
    pub fn client() -> Option<AuditProcess> {
        CURRENT_CLIENT.try_with(|client| Option::clone(&client.borrow())).ok().flatten()
    }

    /// Runs `f`, attributing its audit entries to `client`.
    pub fn on_behalf_of<T>(client: AuditProcess, f: impl FnOnce() -> T) -> T {
        CURRENT_CLIENT.with_borrow_mut(|current| **current = Some(client));
        let result = f();
        CURRENT_CLIENT.with_borrow_mut(|current| drop(current.take()));
        result
    }

    /// Describes a local client process from the PID and uid that the kernel reports for its socket. A PID of 0 means
    /// that the process is in another container.
    pub fn of(pid: u32, account: u32) -> AuditProcess {
        let program = match pid {
            0 => "a program elsewhere".to_owned(),
            _ => std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default(),
        };
        AuditProcess { pid, program: truncate_text(program.trim_end()), account: Some(account), client: None }
    }

    fn current_process() -> AuditProcess {
        static PROGRAM: OnceLock<String> = OnceLock::new();
        let program = PROGRAM.get_or_init(|| {
            let path = std::env::current_exe().ok();
            truncate_text(
                &path.as_deref().and_then(|path| path.file_name()).unwrap_or_default().to_string_lossy(),
            )
        });
        let account = Some(rustix::process::geteuid().as_raw());
        AuditProcess { pid: std::process::id(), program: program.clone(), account, client: None }
    }
}

impl Display for AuditProcess {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.client {
            Some(client) => write!(to, "client {client} at {}", self.program),
            None => write!(to, "{} (process {})", self.program, self.pid),
        }
    }
}
