//! Tests the rotation of a key pair while servers use it. At every stage, a label must find a key and its matching
//! certificate.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand, combined_output};
use pkcs11_tests::keys::{P256, bytes, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, PIN, Result, call, cheap_config, check, create_crypto_user};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

const SHARED_WITH: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0003;
const NOT_PERMITTED: CK_RV = CKR_KEY_FUNCTION_NOT_PERMITTED;

/// A token, and a logged-in module that keeps it open as a server would. Each test has its own key pair.
struct RotationFixture {
    module: Module,
    session: CK_SESSION_HANDLE,
    folder: tempfile::TempDir,
    config: PathBuf,
}

/// What a TLS server loads by label: the handle of its private key, and the public key from its certificate.
#[derive(Debug, PartialEq)]
struct ServerCredentials {
    key: CK_OBJECT_HANDLE,
    public: Vec<u8>,
}

/// Returns the fixture shared by all tests in this process, after generating a key pair with this label.
fn fixture(label: &str) -> &'static RotationFixture {
    static FIXTURE: OnceLock<RotationFixture> = OnceLock::new();
    let fixture = FIXTURE.get_or_init(|| {
        let (directory, config) = cheap_config();
        let module = Module::load();
        module.initialize(&config).expect("C_Initialize");
        module.create_token();
        let session = module.user();
        RotationFixture { module, session, folder: directory, config }
    });
    fixture.generate_key_pair(label);
    fixture
}

impl RotationFixture {
    fn generate_key_pair(&self, label: &str) -> CK_OBJECT_HANDLE {
        let own = [yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes()), bytes(CKA_ID, label.as_bytes())];
        let public = [&own[..], &[bytes(CKA_EC_PARAMS, P256)]].concat();
        self.module.generate_pair(self.session, CKM_EC_KEY_PAIR_GEN, &public, &own).expect("pair").private
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = cli::command(&self.config, words);
        command.current_dir(self.folder.path());
        command.user_password(PIN);
        command
    }

    fn run_json(&self, words: &[&str]) -> serde_json::Value {
        let output = self.command(words).arg("--json").run();
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{words:?}: {stdout}");
        serde_json::from_str::<serde_json::Value>(&stdout).expect("JSON")["data"].clone()
    }

    fn find(&self, label: &str, class: CK_OBJECT_CLASS) -> Vec<CK_OBJECT_HANDLE> {
        let wanted = [bytes(CKA_LABEL, label.as_bytes()), number(CKA_CLASS, class)];
        self.module.find(self.session, &wanted).expect("find")
    }

    fn find_one(&self, label: &str, class: CK_OBJECT_CLASS) -> CK_OBJECT_HANDLE {
        let found = self.find(label, class);
        assert_eq!(found.len(), 1, "{label} of class {class}");
        found[0]
    }

    fn read_public_key_info(&self, object: CK_OBJECT_HANDLE) -> Vec<u8> {
        self.module.attribute(self.session, object, CKA_PUBLIC_KEY_INFO).expect("public key")
    }

    /// Simulates a server's start: looks up the key and the certificate with this label, and checks that they match.
    fn load_server_credentials(&self, label: &str) -> ServerCredentials {
        let key = self.find_one(label, CKO_PRIVATE_KEY);
        let public = self.read_public_key_info(self.find_one(label, CKO_CERTIFICATE));
        assert_eq!(self.read_public_key_info(key), public, "the certificate does not match the private key");
        ServerCredentials { key, public }
    }

    fn sign(&self, key: CK_OBJECT_HANDLE) -> Result<()> {
        let (mut out, mut length, mut data) = ([0u8; 100], 100, [5u8; 32]);
        check(call!(self.module, C_SignInit, self.session, &mut mechanism(CKM_ECDSA), key))?;
        check(call!(self.module, C_Sign, self.session, data.as_mut_ptr(), 32, out.as_mut_ptr(), &mut length))
    }

    /// Issues a certificate for the key with this label from a throwaway CA. Returns the file name, `LABEL.crt`.
    fn issue_certificate(&self, label: &str) -> String {
        self.run_json(&["key", "generate-file", label, "--out", &format!("{label}.pem")]);
        let made = Command::new("sh")
            .args(["-ec", ISSUE_CERTIFICATE_SCRIPT, "sh", label])
            .current_dir(self.folder.path())
            .output()
            .expect("sh");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        format!("{label}.crt")
    }
}

const ISSUE_CERTIFICATE_SCRIPT: &str = "
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ca -keyout $1.ca.key -out $1.ca.crt
    openssl x509 -new -force_pubkey $1.pem -subj /CN=web -CA $1.ca.crt -CAkey $1.ca.key -out $1.crt";

#[test]
fn server_finds_matching_key_and_certificate_throughout_a_rotation() {
    let fixture = fixture("web");
    create_crypto_user(&fixture.config, "bob", b"bob-9876");
    fixture.run_json(&["certificate", "import", &fixture.issue_certificate("web"), "--label", "web"]);
    let running = fixture.load_server_credentials("web");
    let rotated = fixture.run_json(&["key", "rotate", "web"]);
    assert_eq!((&rotated["key"], &rotated["old"]), (&"web.next".into(), &"web".into()));
    assert_eq!((&rotated["version"], &rotated["waits"]), (&2.into(), &true.into()));
    assert_eq!(
        fixture.load_server_credentials("web"),
        running,
        "a pending rotation should not change the server's credentials"
    );
    assert_eq!(fixture.sign(running.key), Ok(()));
    // A second `key rotate` returns the same pending (not yet active) key version. Sharing the key with bob now must
    // also share the pending version.
    assert_eq!(fixture.run_json(&["key", "rotate", "web"]), rotated);
    fixture.run_json(&["key", "share", "web", "bob"]);
    fixture.run_json(&["certificate", "import", &fixture.issue_certificate("web.next")]);
    let next = fixture.load_server_credentials("web");
    assert_ne!(next.public, running.public);
    assert_eq!(fixture.module.attribute(fixture.session, next.key, SHARED_WITH), Ok(b"bob".to_vec()));
    assert_eq!(fixture.sign(next.key), Ok(()));
    assert_eq!(
        fixture.sign(running.key),
        Ok(()),
        "the old key should still sign for servers that have not restarted"
    );
    let until = fixture.run_json(&["key", "info", "web.v1"])["end_date"].clone();
    assert!(until.as_str().is_some_and(|day| !day.is_empty()), "the old key should have an end date");
    assert_eq!(fixture.read_public_key_info(fixture.find_one("web.v1", CKO_CERTIFICATE)), running.public);
    assert!(fixture.find("web.next", CKO_PRIVATE_KEY).is_empty());
    let versions = fixture.run_json(&["key", "versions", "web"])["versions"].clone();
    assert_eq!((&versions[0]["state"], &versions[1]["state"]), (&"replaced".into(), &"in use".into()));
}

#[test]
fn old_key_stays_active_until_the_rotation_is_finished() {
    let fixture = fixture("file");
    let key = fixture.find_one("file", CKO_PRIVATE_KEY);
    let early = fixture.command(&["key", "rotate", "file", "--finish"]).run();
    assert!(
        !early.status.success() && combined_output(&early).contains("file has no pending version"),
        "{}",
        combined_output(&early)
    );
    // Occupy the label `file.next`, so that the rotation must choose another label for the new key version.
    fixture.generate_key_pair("file.next");
    assert_eq!(fixture.run_json(&["key", "rotate", "file"])["key"], "file.next-2");
    assert_eq!((fixture.find_one("file", CKO_PRIVATE_KEY), fixture.sign(key)), (key, Ok(())));
    let refused = fixture.command(&["key", "rotate", "file.next-2"]).run();
    assert!(
        !refused.status.success() && combined_output(&refused).contains("is the pending version of file")
    );
    let finished = fixture.run_json(&["key", "rotate", "file", "--finish"]);
    assert_eq!((&finished["key"], &finished["old"]), (&"file".into(), &"file.v1".into()));
    assert_eq!((&finished["version"], &finished["waits"]), (&2.into(), &false.into()));
    assert_ne!(fixture.find_one("file", CKO_PRIVATE_KEY), key);
    assert_eq!(fixture.sign(key), Ok(()));
}

#[test]
fn retire_now_disables_the_active_and_pending_versions() {
    let fixture = fixture("stolen");
    fixture.run_json(&["certificate", "import", &fixture.issue_certificate("stolen"), "--label", "stolen"]);
    fixture.run_json(&["key", "rotate", "stolen"]);
    let (stolen, pending) =
        (fixture.find_one("stolen", CKO_PRIVATE_KEY), fixture.find_one("stolen.next", CKO_PRIVATE_KEY));
    let rotated = fixture.run_json(&["key", "rotate", "stolen", "--retire-now"]);
    assert_eq!((&rotated["version"], &rotated["key"]), (&3.into(), &"stolen".into()));
    let newest = fixture.find_one("stolen", CKO_PRIVATE_KEY);
    assert_eq!(fixture.sign(newest), Ok(()));
    // `--retire-now` disables the pending (not yet active) version too, because whoever compromised the key could also
    // use that version.
    assert_eq!([fixture.sign(stolen), fixture.sign(pending)], [Err(NOT_PERMITTED); 2]);
}

/// Runs `key rotate` in a pseudo-terminal provided by `script`, and types `answer` at the prompt.
fn rotate_in_terminal(fixture: &RotationFixture, answer: &str) -> Output {
    let command = fixture.command(&["key", "rotate", "asked"]);
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line: Vec<_> = words.map(|word| word.to_str().expect("text")).collect();
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &line.join(" "), "/dev/null"]).current_dir(fixture.folder.path());
    terminal.user_password(PIN);
    let mut terminal =
        terminal.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("script");
    writeln!(terminal.stdin.as_mut().expect("stdin"), "{answer}").expect("write to the terminal");
    terminal.wait_with_output().expect("wait for the command")
}

#[test]
fn interactive_rotation_asks_whether_the_key_has_a_certificate() {
    let fixture = fixture("asked");
    let key = fixture.find_one("asked", CKO_PRIVATE_KEY);
    let unclear = rotate_in_terminal(fixture, "perhaps");
    assert!(combined_output(&unclear).contains("Nothing was changed"), "{}", combined_output(&unclear));
    assert!(!unclear.status.success() && fixture.find("asked.next", CKO_PRIVATE_KEY).is_empty());
    let replaced = rotate_in_terminal(fixture, "no");
    assert!(
        replaced.status.success() && combined_output(&replaced).contains("asked.v1"),
        "{}",
        combined_output(&replaced)
    );
    assert_eq!(fixture.sign(key), Err(NOT_PERMITTED));
    let key = fixture.find_one("asked", CKO_PRIVATE_KEY);
    let kept = rotate_in_terminal(fixture, "yes");
    assert!(
        kept.status.success() && combined_output(&kept).contains("asked.next"),
        "{}",
        combined_output(&kept)
    );
    assert_eq!((fixture.find_one("asked", CKO_PRIVATE_KEY), fixture.sign(key)), (key, Ok(())));
}
