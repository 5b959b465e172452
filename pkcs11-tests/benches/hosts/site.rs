//! The fixture of the hosts benchmark: a token with two keys, its hosts and clients, and programs that sign.

use cryptoki_sys::*;
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::keys::{bytes, number};
use pkcs11_tests::network::{Host, enroll};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, PIN, RW, call, cheap_config, create_crypto_user};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// A key type, which is also the key's label, and its signing mechanism.
pub type SigningKeyType = (&'static str, CK_MECHANISM_TYPE);
pub const RSA: SigningKeyType = ("RSA-4096", CKM_RSA_PKCS);
pub const EC: SigningKeyType = ("P-256", CKM_ECDSA);

pub struct Deployment {
    pub config: PathBuf,
    clients: Cell<usize>,
    _directory: tempfile::TempDir,
}

impl Deployment {
    pub fn new() -> Deployment {
        // Raises the open-file limit, which the hosts inherit. In production, their systemd unit raises it.
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("raise the open-file limit");
        let (_directory, config) = cheap_config();
        let text = std::fs::read_to_string(&config).expect("configuration");
        std::fs::write(&config, text + "[service]\nconnections = 2000\n").expect("configuration");
        run_for_json(&config, &["cluster", "activate"]);
        create_crypto_user(&config, "user", PIN);
        for (name, _) in [RSA, EC] {
            run_for_json(&config, &["key", "create", name, "--type", name]);
        }
        Deployment { config, clients: Cell::new(0), _directory }
    }

    /// Starts a host that is pinned to this CPU.
    pub fn start_pinned_host(&self, processor: usize) -> Host {
        let host = Host::start(&self.config);
        let numbers = [processor.to_string(), host.service().pid().to_string()];
        let pin = || Command::new("taskset").args(["-a", "-c", "-p"]).args(&numbers).output();
        // taskset fails if one of the threads that it has listed exits.
        let is_pinned = (0..10).any(|_| pin().expect("taskset").status.success());
        assert!(is_pinned, "could not pin the host to its CPU");
        host
    }

    /// Starts a host that serves metrics at this address, and therefore times its calls.
    pub fn start_monitored_host(&self, metrics: &str) -> Host {
        let config = self.config.with_file_name("monitored.toml");
        let text = std::fs::read_to_string(&self.config).expect("configuration");
        std::fs::write(&config, format!("{text}metrics = \"{metrics}\"\n")).expect("configuration");
        Host::start(&config)
    }

    /// Enrols a new remote client with these hosts, and returns the path of the client's configuration file.
    pub fn enroll_client(&self, hosts: &[&Host]) -> PathBuf {
        enroll(hosts, &format!("web{}", self.clients.replace(self.clients.get() + 1)), &[])
    }
}

/// Returns the CPUs that this process may use.
pub fn allowed_cpus() -> Vec<usize> {
    // SAFETY: the set is plain data, and the call is given its true size. Only indices within it are read.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        assert_eq!(libc::sched_getaffinity(0, size_of_val(&set), &mut set), 0);
        (0..libc::CPU_SETSIZE as usize).filter(|number| libc::CPU_ISSET(*number, &set)).collect()
    }
}

pub fn find_private_key(module: &Module, session: CK_SESSION_HANDLE, label: &str) -> CK_OBJECT_HANDLE {
    let template = [bytes(CKA_LABEL, label.as_bytes()), number(CKA_CLASS, CKO_PRIVATE_KEY)];
    module.find(session, &template).expect("a search")[0]
}

/// A PKCS#11 client that is logged in, and holds the handle of its signing key.
pub struct Signer {
    pub module: Module,
    pub session: CK_SESSION_HANDLE,
    pub key: CK_OBJECT_HANDLE,
    mechanism: CK_MECHANISM_TYPE,
}

impl Signer {
    pub fn new(module: Module, (label, mechanism): SigningKeyType) -> Signer {
        let session = module.user();
        Signer { key: find_private_key(&module, session, label), module, session, mechanism }
    }

    /// Creates a signer for the P-256 key. The process must have no other signer, because this loads the library itself
    /// instead of a private copy.
    pub fn in_own_process(client_config: &Path) -> Signer {
        let module = Module::load();
        module.initialize(client_config).expect("C_Initialize");
        Signer::new(module, EC)
    }

    pub fn sign(&self, session: CK_SESSION_HANDLE) {
        let (mut hash, mut signature, mut length) = ([1; 32], [0; 512], 512);
        assert_eq!(call!(self.module, C_SignInit, session, &mut mechanism(self.mechanism), self.key), CKR_OK);
        let signed =
            call!(self.module, C_Sign, session, hash.as_mut_ptr(), 32, signature.as_mut_ptr(), &mut length);
        assert_eq!(signed, CKR_OK);
    }

    /// Signs on `threads` threads for the given time, and returns the number of signatures. Those in progress at the
    /// end are awaited and counted.
    pub fn count(&self, threads: usize, time: Duration) -> usize {
        let end = Instant::now() + time;
        let work = || {
            let session = self.module.session(RW).expect("a session");
            let count = std::iter::from_fn(|| (Instant::now() < end).then(|| self.sign(session))).count();
            assert_eq!(call!(self.module, C_CloseSession, session), CKR_OK);
            count
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
            threads.into_iter().map(|thread| thread.join().expect("join the signing thread")).sum()
        })
    }

    /// Measures signatures per second.
    pub fn measure_signing_rate(&self, threads: usize, time: Duration) -> f64 {
        let begun = Instant::now();
        self.count(threads, time) as f64 / begun.elapsed().as_secs_f64()
    }
}
