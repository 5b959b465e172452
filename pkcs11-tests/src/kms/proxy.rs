//! Runs `strongroom kms serve` as a child process of a test.

use super::{Certificates, Connection, KmsConnector};
use crate::wait::poll_until_some;
use rustls::ALL_VERSIONS;
use serde_json::Value;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A running proxy, which is killed on drop.
pub struct Proxy {
    child: Child,
    pub address: SocketAddr,
    certificates: Certificates,
    /// The lines that the proxy has written to standard output after its start-up line.
    lines: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    /// Runs `command` and waits until the proxy is ready. The address and certificate arguments are added here.
    pub fn start(command: Command, certificates: &Certificates) -> Proxy {
        Proxy::try_start(command, certificates)
            .unwrap_or_else(|output| panic!("the proxy did not start: {output}"))
    }

    /// Like `start`, but returns the proxy's output as the error if it fails to start.
    pub fn try_start(mut command: Command, certificates: &Certificates) -> Result<Proxy, String> {
        command.args(["--address", "127.0.0.1:0"]);
        command.arg("--certificate").arg(certificates.path("proxy.pem"));
        command.arg("--private-key").arg(certificates.path("proxy.key"));
        let messages = certificates.path("messages");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(File::create(&messages).expect("a file"));
        let mut child = command.spawn().expect("strongroom");
        let mut output = BufReader::new(child.stdout.take().expect("output"));
        let mut first = String::new();
        output.read_line(&mut first).expect("a line");
        let address = first.trim_end().strip_prefix("strongroom kms serve: KMS connects to https://");
        let Some(address) = address.and_then(|address| address.parse().ok()) else {
            let _ = child.kill();
            child.wait().expect("wait for the proxy");
            return Err(first + &std::fs::read_to_string(messages).expect("a file"));
        };
        let lines = Arc::<Mutex<Vec<String>>>::default();
        let written = Arc::clone(&lines);
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).for_each(|line| written.lock().expect("lines").push(line));
        });
        Ok(Proxy { child, address, certificates: certificates.clone(), lines })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns a connector without a client certificate.
    pub fn connector(&self) -> KmsConnector {
        KmsConnector::new(self.address, &self.certificates, None, ALL_VERSIONS)
    }

    /// Returns a connector that presents the named client certificate.
    pub fn connector_as(&self, client: &str) -> KmsConnector {
        KmsConnector::new(self.address, &self.certificates, Some(client), ALL_VERSIONS)
    }

    pub fn connect(&self) -> Connection {
        self.connector().connect().expect("a connection")
    }

    /// Returns all request log lines so far.
    pub fn lines(&self) -> Vec<Value> {
        let lines = self.lines.lock().expect("lines");
        lines.iter().map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{line:?}"))).collect()
    }

    /// Waits for the log line of the request with this id, and returns it.
    pub fn log_line_for(&self, request: &str) -> Value {
        poll_until_some("a line about the request", || {
            self.lines().into_iter().find(|line| line["kms_request_id"] == request)
        })
    }

    /// Sends SIGTERM and waits for the proxy to exit. It must exit before any of its connection timeouts expires.
    pub fn terminate(mut self) -> ExitStatus {
        // SAFETY: the target is our own child, which has not been reaped.
        assert_eq!(unsafe { libc::kill(self.child.id() as i32, libc::SIGTERM) }, 0);
        let since = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait().expect("a child") {
                return status;
            }
            assert!(since.elapsed() < Duration::from_secs(5), "SIGTERM does not end the service");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
