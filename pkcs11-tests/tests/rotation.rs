//! Tests the rotation of a key pair while servers use it. At every stage, a label must find a key and its matching
//! certificate.

use cryptoki_sys::*;
use pkcs11_tests::keys::{P256, bytes, number, yes};
use pkcs11_tests::params::mechanism;
use pkcs11_tests::{Module, PIN, Result, call, cheap_config, check, make_user, tool_path};
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

const SHARED_WITH: CK_ATTRIBUTE_TYPE = CKA_VENDOR_DEFINED | 0x5352_0003;
const NOT_PERMITTED: CK_RV = CKR_KEY_FUNCTION_NOT_PERMITTED;

/// A token, and a logged-in module that keeps it open as a server would. Each test has its own key pair.
struct House {
    module: Module,
    session: CK_SESSION_HANDLE,
    folder: tempfile::TempDir,
    config: PathBuf,
}

/// The private key and certificate's public key that a server holds after looking up a label.
#[derive(Debug, PartialEq)]
struct Server {
    key: CK_OBJECT_HANDLE,
    public: Vec<u8>,
}

/// Returns the fixture shared by all tests in this process, after generating a key pair with this label.
fn house(label: &str) -> &'static House {
    static HOUSE: OnceLock<House> = OnceLock::new();
    let house = HOUSE.get_or_init(|| {
        let (folder, config) = cheap_config();
        let module = Module::load();
        module.initialize(&config).expect("C_Initialize");
        module.make_token();
        let session = module.user();
        House { module, session, folder, config }
    });
    house.pair(label);
    house
}

impl House {
    fn pair(&self, label: &str) -> CK_OBJECT_HANDLE {
        let own = [yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes()), bytes(CKA_ID, label.as_bytes())];
        let public = [&own[..], &[bytes(CKA_EC_PARAMS, P256)]].concat();
        self.module.generate_pair(self.session, CKM_EC_KEY_PAIR_GEN, &public, &own).expect("pair").private
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new(tool_path());
        command.args(words).arg("--config").arg(&self.config).current_dir(self.folder.path());
        command.env("STRONGROOM_PASSWORD", std::str::from_utf8(PIN).expect("text"));
        command
    }

    fn done(&self, words: &[&str]) -> serde_json::Value {
        let output = self.command(words).arg("--json").output().expect("strongroom");
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{words:?}: {said}");
        serde_json::from_str::<serde_json::Value>(&said).expect("JSON")["data"].clone()
    }

    fn find(&self, label: &str, class: CK_OBJECT_CLASS) -> Vec<CK_OBJECT_HANDLE> {
        let wanted = [bytes(CKA_LABEL, label.as_bytes()), number(CKA_CLASS, class)];
        self.module.find(self.session, &wanted).expect("find")
    }

    fn one(&self, label: &str, class: CK_OBJECT_CLASS) -> CK_OBJECT_HANDLE {
        let found = self.find(label, class);
        assert_eq!(found.len(), 1, "{label} of class {class}");
        found[0]
    }

    fn public_info(&self, object: CK_OBJECT_HANDLE) -> Vec<u8> {
        self.module.attribute(self.session, object, CKA_PUBLIC_KEY_INFO).expect("public key")
    }

    /// Simulates a server's start: looks up the key and the certificate with this label, and checks that they match.
    fn start(&self, label: &str) -> Server {
        let key = self.one(label, CKO_PRIVATE_KEY);
        let public = self.public_info(self.one(label, CKO_CERTIFICATE));
        assert_eq!(self.public_info(key), public, "the certificate is not that of the key: no server starts");
        Server { key, public }
    }

    fn sign(&self, key: CK_OBJECT_HANDLE) -> Result<()> {
        let (mut out, mut length, mut data) = ([0u8; 100], 100, [5u8; 32]);
        check(call!(self.module, C_SignInit, self.session, &mut mechanism(CKM_ECDSA), key))?;
        check(call!(self.module, C_Sign, self.session, data.as_mut_ptr(), 32, out.as_mut_ptr(), &mut length))
    }

    /// Issues a certificate for the key with this label from a throwaway CA. Returns the file name, `LABEL.crt`.
    fn certificate(&self, label: &str) -> String {
        self.done(&["key", "generate-file", label, "--out", &format!("{label}.pem")]);
        let made = Command::new("sh")
            .args(["-ec", AUTHORITY, "sh", label])
            .current_dir(self.folder.path())
            .output()
            .expect("sh");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
        format!("{label}.crt")
    }
}

const AUTHORITY: &str = "
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ca -keyout $1.ca.key -out $1.ca.crt
    openssl x509 -new -force_pubkey $1.pem -subj /CN=web -CA $1.ca.crt -CAkey $1.ca.key -out $1.crt";

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

#[test]
fn a_web_server_has_a_key_and_its_certificate_at_every_start() {
    let house = house("web");
    make_user(&house.config, "bob", b"bob-9876");
    house.done(&["certificate", "import", &house.certificate("web"), "--label", "web"]);
    let running = house.start("web");
    let rotated = house.done(&["key", "rotate", "web"]);
    assert_eq!((&rotated["key"], &rotated["old"]), (&"web.next".into(), &"web".into()));
    assert_eq!((&rotated["version"], &rotated["waits"]), (&2.into(), &true.into()));
    assert_eq!(house.start("web"), running, "nothing has changed for a server");
    assert_eq!(house.sign(running.key), Ok(()));
    // A second call returns the same pending version. A user with whom the key is shared meanwhile also gets access to
    // that version.
    assert_eq!(house.done(&["key", "rotate", "web"]), rotated);
    house.done(&["key", "share", "web", "bob"]);
    house.done(&["certificate", "import", &house.certificate("web.next")]);
    let next = house.start("web");
    assert_ne!(next.public, running.public);
    assert_eq!(house.module.attribute(house.session, next.key, SHARED_WITH), Ok(b"bob".to_vec()));
    assert_eq!(house.sign(next.key), Ok(()));
    assert_eq!(
        house.sign(running.key),
        Ok(()),
        "a server that runs has the old certificate until it is restarted"
    );
    let until = house.done(&["key", "info", "web.v1"])["end_date"].clone();
    assert!(until.as_str().is_some_and(|day| !day.is_empty()), "and not for ever");
    assert_eq!(house.public_info(house.one("web.v1", CKO_CERTIFICATE)), running.public);
    assert!(house.find("web.next", CKO_PRIVATE_KEY).is_empty());
    let versions = house.done(&["key", "versions", "web"])["versions"].clone();
    assert_eq!((&versions[0]["state"], &versions[1]["state"]), (&"replaced".into(), &"in use".into()));
}

#[test]
fn a_certificate_in_a_file_keeps_its_key_until_the_owner_has_the_next_one() {
    let house = house("file");
    let key = house.one("file", CKO_PRIVATE_KEY);
    let early = house.command(&["key", "rotate", "file", "--finish"]).output().expect("strongroom");
    assert!(
        !early.status.success() && said(&early).contains("file has no pending version"),
        "{}",
        said(&early)
    );
    // Another key already has the label for the new version.
    house.pair("file.next");
    assert_eq!(house.done(&["key", "rotate", "file"])["key"], "file.next-2");
    assert_eq!((house.one("file", CKO_PRIVATE_KEY), house.sign(key)), (key, Ok(())));
    let refused = house.command(&["key", "rotate", "file.next-2"]).output().expect("strongroom");
    assert!(!refused.status.success() && said(&refused).contains("is the pending version of file"));
    let finished = house.done(&["key", "rotate", "file", "--finish"]);
    assert_eq!((&finished["key"], &finished["old"]), (&"file".into(), &"file.v1".into()));
    assert_eq!((&finished["version"], &finished["waits"]), (&2.into(), &false.into()));
    assert_ne!(house.one("file", CKO_PRIVATE_KEY), key);
    assert_eq!(house.sign(key), Ok(()));
}

#[test]
fn a_stolen_key_signs_no_more() {
    let house = house("stolen");
    house.done(&["certificate", "import", &house.certificate("stolen"), "--label", "stolen"]);
    house.done(&["key", "rotate", "stolen"]);
    let (stolen, waiting) = (house.one("stolen", CKO_PRIVATE_KEY), house.one("stolen.next", CKO_PRIVATE_KEY));
    let rotated = house.done(&["key", "rotate", "stolen", "--retire-now"]);
    assert_eq!((&rotated["version"], &rotated["key"]), (&3.into(), &"stolen".into()));
    let newest = house.one("stolen", CKO_PRIVATE_KEY);
    assert_eq!(house.sign(newest), Ok(()));
    // Anyone who could use the stolen key could also use the pending version.
    assert_eq!([house.sign(stolen), house.sign(waiting)], [Err(NOT_PERMITTED); 2]);
}

/// Runs `key rotate` in a pseudo-terminal provided by `script`, and types `answer` at the prompt.
fn at_a_terminal(house: &House, answer: &str) -> Output {
    let command = house.command(&["key", "rotate", "asked"]);
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line: Vec<_> = words.map(|word| word.to_str().expect("text")).collect();
    let mut terminal = Command::new("script");
    terminal.args(["-qec", &line.join(" "), "/dev/null"]).current_dir(house.folder.path());
    terminal.env("STRONGROOM_PASSWORD", std::str::from_utf8(PIN).expect("text"));
    let mut terminal =
        terminal.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("script");
    writeln!(terminal.stdin.as_mut().expect("stdin"), "{answer}").expect("answer");
    terminal.wait_with_output().expect("its end")
}

#[test]
fn at_a_terminal_the_owner_says_whether_there_is_a_certificate() {
    let house = house("asked");
    let key = house.one("asked", CKO_PRIVATE_KEY);
    let unclear = at_a_terminal(house, "perhaps");
    assert!(said(&unclear).contains("Nothing was changed"), "{}", said(&unclear));
    assert!(!unclear.status.success() && house.find("asked.next", CKO_PRIVATE_KEY).is_empty());
    let replaced = at_a_terminal(house, "no");
    assert!(replaced.status.success() && said(&replaced).contains("asked.v1"), "{}", said(&replaced));
    assert_eq!(house.sign(key), Err(NOT_PERMITTED));
    let key = house.one("asked", CKO_PRIVATE_KEY);
    let kept = at_a_terminal(house, "yes");
    assert!(kept.status.success() && said(&kept).contains("asked.next"), "{}", said(&kept));
    assert_eq!((house.one("asked", CKO_PRIVATE_KEY), house.sign(key)), (key, Ok(())));
}
