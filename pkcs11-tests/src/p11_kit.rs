//! p11-kit's remoting, with which the benchmarks compare the service.

use crate::cli::RunCommand;
use crate::wait::wait_until;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The environment variable that tells p11-kit's client where its server is. See [`address`].
pub const ADDRESS_VARIABLE: &str = "P11_KIT_SERVER_ADDRESS";

pub fn address(socket: &Path) -> String {
    format!("unix:path={}", socket.display())
}

/// Returns the path of p11-kit's client module.
pub fn client_module() -> PathBuf {
    let files = Command::new("dpkg").args(["-L", "p11-kit-modules"]).expect_success();
    files.lines().find(|file| file.ends_with("/p11-kit-client.so")).expect("p11-kit's client module").into()
}

/// A `p11-kit server` process, which is killed on drop.
pub struct Server(Child);

impl Server {
    /// Serves the Strongroom library `module`, with this configuration.
    pub fn start(module: &Path, config: &Path, socket: &Path) -> Server {
        let mut command = Command::new("p11-kit");
        command
            .args(["server", "--foreground", "--name"])
            .arg(socket)
            .arg("--provider")
            .arg(module)
            .arg("pkcs11:");
        command.env("STRONGROOM_CONFIG", config).stdout(Stdio::null()).stderr(Stdio::null());
        let server = Server(command.spawn().expect("p11-kit"));
        wait_until("p11-kit listens", || std::os::unix::net::UnixStream::connect(socket).is_ok());
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().expect("kill p11-kit");
        self.0.wait().expect("wait for p11-kit");
    }
}
