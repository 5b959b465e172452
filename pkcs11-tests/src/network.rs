//! Test helpers for network access: hosts that accept remote clients, and the enrolment of those clients. Each host has
//! its own loopback address.

use crate::cli::run_for_json;
use crate::service::Service;
use crate::{Module, module_path};
use serde_json::Value;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

/// Returns a loopback address and port that no other test uses. The port is below the ephemeral range, so it is still
/// free when a service restarts.
pub fn address() -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let (count, process) = (COUNT.fetch_add(1, Ordering::Relaxed), std::process::id());
    let [_, high, middle, low] = process.to_be_bytes();
    format!("127.{}.{middle}.{low}:{}", 64 + high, 20_000 + count)
}

/// A `strongroom serve --listen` process. Several may share one token file.
pub struct Host {
    pub config: PathBuf,
    pub address: String,
    pub service: Option<Service>,
}

impl Host {
    pub fn start(config: &Path) -> Host {
        let mut host = Host { config: config.to_owned(), address: address(), service: None };
        host.restart(&[]);
        host
    }

    pub fn socket(&self) -> PathBuf {
        self.config.with_file_name(&self.address)
    }

    pub fn kill(&mut self) {
        self.service = None;
    }

    /// Kills the service if it is running, and starts it with these environment variables.
    pub fn restart(&mut self, environment: &[(String, String)]) {
        self.kill();
        self.service =
            Some(Service::start_listening(&self.config, (&self.socket(), &self.address), environment));
    }

    pub fn service(&self) -> &Service {
        self.service.as_ref().expect("a running service")
    }

    /// Runs a `serve` subcommand against this service's socket.
    pub fn run_serve_command(&self, args: &[&str]) -> Value {
        run_for_json(
            &self.config,
            &[&["serve"], args, &["--socket", self.socket().to_str().expect("text")]].concat(),
        )
    }

    /// Returns the host's client connections, as listed by `serve status`.
    pub fn connections(&self) -> Vec<Value> {
        self.run_serve_command(&["status"])["clients"].as_array().expect("rows").clone()
    }

    /// Returns the number of PKCS#11 calls that the host has served on its currently open connections.
    pub fn calls(&self) -> u64 {
        self.connections().iter().filter_map(|row| row["calls"].as_u64()).sum()
    }

    pub fn has_login(&self) -> bool {
        self.connections().iter().any(|row| row["users"] != "")
    }
}

/// A TCP proxy in front of a host, which records traffic and can drop responses.
pub struct RecordingProxy {
    pub address: String,
    state: Arc<Mutex<ProxyState>>,
}

#[derive(Default)]
struct ProxyState {
    captured: Vec<u8>,
    connections: usize,
    /// Responses are dropped on connections whose index is below this.
    drop_responses_below: usize,
}

impl RecordingProxy {
    pub fn in_front_of(host: &Host) -> RecordingProxy {
        RecordingProxy::start(&address(), &host.address, |_| true)
    }

    /// Forwards the connections of clients from `listen` to `host`, and closes those of other members.
    pub fn for_clients_only(listen: &str, host: &str) -> RecordingProxy {
        RecordingProxy::start(listen, host, |client| {
            let mut hello = [0; 4096];
            client.peek(&mut hello).is_ok() && !String::from_utf8_lossy(&hello).contains("strongroom-peer/")
        })
    }

    fn start(listen: &str, host: &str, is_admitted: fn(&TcpStream) -> bool) -> RecordingProxy {
        let proxy = RecordingProxy { address: listen.to_owned(), state: Arc::default() };
        let listener = TcpListener::bind(listen).expect("a port");
        let (host, state) = (host.to_owned(), Arc::clone(&proxy.state));
        std::thread::spawn(move || {
            for (number, client) in listener.incoming().flatten().filter(is_admitted).enumerate() {
                state.lock().expect("lock the capture state").connections += 1;
                let Ok(upstream) = TcpStream::connect(&host) else { continue };
                let copy = |stream: &TcpStream| stream.try_clone().expect("a copy");
                forward(copy(&client), copy(&upstream), usize::MAX, Arc::clone(&state));
                forward(upstream, client, number, Arc::clone(&state));
            }
        });
        proxy
    }

    /// Returns all bytes that the proxy has received, in both directions.
    pub fn captured(&self) -> Vec<u8> {
        self.state.lock().expect("lock the capture state").captured.clone()
    }

    /// Drops all further responses on existing connections. New connections work.
    pub fn drop_responses(&self) {
        let mut state = self.state.lock().expect("lock the capture state");
        state.drop_responses_below = state.connections;
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, number: usize, state: Arc<Mutex<ProxyState>>) {
    std::thread::spawn(move || {
        let mut bytes = [0; 4096];
        while let Ok(length @ 1..) = from.read(&mut bytes) {
            let mut state = state.lock().expect("lock the capture state");
            state.captured.extend(&bytes[..length]);
            if number >= state.drop_responses_below {
                let _ = to.write_all(&bytes[..length]);
            }
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}

/// Runs `serve enroll` for a new remote client of the token in `config`, and returns the enrolment string that the
/// client needs to connect. `extra_arguments` are appended to the command.
pub fn create_enrolment_string(
    config: &Path,
    name: &str,
    addresses: &[&str],
    extra_arguments: &[&str],
) -> String {
    let line = run_for_json(
        config,
        &[&["serve", "enroll", name, "--hosts", &addresses.join(",")], extra_arguments].concat(),
    );
    line["line"].as_str().expect("a line").to_owned()
}

/// Enrols a new remote client of these hosts, with an enrolment string from the first host. Returns the path of the
/// client's configuration.
pub fn enroll(hosts: &[&Host], name: &str, extra_arguments: &[&str]) -> PathBuf {
    let addresses: Vec<&str> = hosts.iter().map(|host| &*host.address).collect();
    let config = hosts[0].config.with_file_name(name).join("config.toml");
    run_for_json(
        &config,
        &["enroll", &create_enrolment_string(&hosts[0].config, name, &addresses, extra_arguments)],
    );
    config
}

/// Loads and initialises a separate copy of the library, to act as an application on a client machine.
pub fn load_client_module(client: &Path) -> Module {
    load_module_copy(&module_path(), client)
}

/// Like [`load_client_module`], with another library than the one under test.
pub fn load_module_copy(library: &Path, client: &Path) -> Module {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let copy = client.with_file_name(format!("library-{}.so", COUNT.fetch_add(1, Ordering::Relaxed)));
    std::fs::copy(library, &copy).expect("a copy of the library");
    let module = Module::load_from(&copy);
    module.initialize(client).expect("C_Initialize");
    module
}
