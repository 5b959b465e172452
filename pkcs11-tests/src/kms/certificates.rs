//! Test TLS certificates for the proxy and for KMS, generated with Debian's openssl.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A directory of certificates and their keys: `NAME.pem` and `NAME.key`.
#[derive(Clone, Debug)]
pub struct Certificates(PathBuf);

impl Certificates {
    /// The proxy's host name.
    pub const HOST: &str = "keys.example.com";
    /// The subject name in the TLS client certificate of AWS KMS.
    pub const KMS_SUBJECT_NAME: &str = "cks.kms.eu-central-1.amazonaws.com";

    /// Creates a test CA (`ca.pem`), and a server certificate for the XKS proxy (`proxy.pem`).
    pub fn new(directory: &Path) -> Certificates {
        let certificates = Certificates(directory.to_owned());
        certificates.create_root_ca("ca");
        certificates.issue("proxy", Self::HOST, "ca");
        certificates
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub fn create_root_ca(&self, name: &str) {
        self.openssl(&format!(
            "req -x509 {NEW_KEY_OPTIONS} -keyout {name}.key -out {name}.pem -days 2 -subj /CN={name}"
        ));
    }

    /// Issues a certificate for a host name from the CA `root`. Existing files are replaced one by one with atomic
    /// renames, as ACME clients do.
    pub fn issue(&self, name: &str, host: &str, root: &str) {
        self.openssl(&format!(
            "req -new {NEW_KEY_OPTIONS} -keyout {name}.new.key -out {name}.csr -subj /CN={host}"
        ));
        let usage = format!("subjectAltName=DNS:{host}\nextendedKeyUsage=serverAuth,clientAuth\n");
        std::fs::write(self.path(&format!("{name}.usage")), usage).expect("file");
        self.openssl(&format!(
            "x509 -req -in {name}.csr -CA {root}.pem -CAkey {root}.key -CAcreateserial -out {name}.new.pem -days 2 \
             -extfile {name}.usage"
        ));
        for ending in ["key", "pem"] {
            let new = self.path(&format!("{name}.new.{ending}"));
            std::fs::rename(new, self.path(&format!("{name}.{ending}"))).expect("a file");
        }
    }

    fn openssl(&self, arguments: &str) {
        let mut command = Command::new("openssl");
        command.current_dir(&self.0).args(arguments.split_whitespace()).stdin(Stdio::null());
        let ran = command.output().expect("openssl; ci/install openssl");
        assert!(ran.status.success(), "{arguments}: {}", String::from_utf8_lossy(&ran.stderr));
    }
}

const NEW_KEY_OPTIONS: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
