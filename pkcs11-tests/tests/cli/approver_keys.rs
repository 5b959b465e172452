//! Tests approvers' key files, SSH keys as approvers' keys, and the signatures that the audit log keeps.

use pkcs11_tests::approvers::{self, Approvers, PASSPHRASE, json_data};
use pkcs11_tests::cli::{self, CliFixture, RunCommand, assert_contains};
use pkcs11_tests::wait::wait_until;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Builds a command on a machine that has no token and no configuration.
fn offline(home: &Path, line: &str, passphrase: &str) -> Command {
    let mut command = cli::program();
    command.args(line.split(' ')).current_dir(home).stdin(Stdio::null());
    command.env_clear().env("HOME", home).env("STRONGROOM_APPROVER_PASSPHRASE", passphrase);
    command
}

#[test]
fn key_file_needs_no_token_and_is_never_overwritten() {
    let home = tempfile::tempdir().expect("temporary directory");
    let run = |line: &str, passphrase: &str| offline(home.path(), line, passphrase);
    let (keygen, file) = ("approver keygen a.key --memory-kib 8 --passes 1", home.path().join("a.key"));
    assert_contains(&run(keygen, "short").expect_failure(), "at least 12 bytes");
    assert_contains(
        &run("approver keygen a.key --memory-kib 7", PASSPHRASE).expect_failure(),
        "--memory-kib",
    );
    assert!(!file.exists());

    let printed = run(keygen, PASSPHRASE).expect_success();
    let contents = std::fs::read_to_string(&file).expect("the key file");
    assert_eq!(file.metadata().expect("the key file").permissions().mode() & 0o777, 0o600);
    assert_contains(&run(keygen, PASSPHRASE).expect_failure(), "already exists");
    assert_eq!(std::fs::read_to_string(&file).expect("the key file"), contents);

    std::fs::write(home.path().join("a.pub"), &printed).expect("file");
    for name in ["a.key", "a.pub"] {
        assert!(
            printed.starts_with(&run(&format!("approver show {name}"), "").expect_success()),
            "{printed}"
        );
    }
    assert_contains(&run("approver show a.key --check", PASSPHRASE).expect_success(), "is correct");
    assert_contains(&run("approver show a.key --check", "another one").expect_failure(), "is wrong");
    assert_contains(&run("approver show a.pub --check", PASSPHRASE).expect_failure(), "only the public key");
    for (text, reason) in [
        (&contents[..contents.len() - 9], "incomplete or damaged"),
        (&printed[..100], "incomplete or mistyped"),
        (
            &(run(&keygen.replace("a.key", "b.key"), PASSPHRASE).expect_success() + &printed),
            "more than one key",
        ),
        ("sk-ssh-ed25519@openssh.com AAAA", "FIDO2"),
        ("", "it is empty"),
    ] {
        std::fs::write(home.path().join("bad"), text).expect("file");
        assert_contains(&run("approver show bad", "").expect_failure(), reason);
    }
}

/// An `ssh-agent` of the test's own, which is killed on drop.
struct Agent(Child);

impl Agent {
    fn start(socket: &Path) -> Agent {
        let mut command = Command::new("ssh-agent");
        let agent =
            Agent(command.args(["-D", "-a"]).arg(socket).stdout(Stdio::null()).spawn().expect("ssh-agent"));
        wait_until("ssh-agent listens", || UnixStream::connect(socket).is_ok());
        agent
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.0.kill().expect("kill ssh-agent");
        self.0.wait().expect("wait for ssh-agent");
    }
}

#[test]
fn ssh_keys_approve_from_files_and_from_an_agent() {
    let vault = CliFixture::new();
    let keys = [
        ("ed", "ed25519", "256"),
        ("p256", "ecdsa", "256"),
        ("p384", "ecdsa", "384"),
        ("p521", "ecdsa", "521"),
        ("rsa", "rsa", "2048"),
    ];
    for (name, kind, bits) in keys {
        vault.ran("ssh-keygen", &["-q", "-t", kind, "-b", bits, "-N", "", "-f", name]);
        let added = vault.json(&["approver", "add", name, "--public-key", &format!("{name}.pub")]);
        let listed = String::from_utf8(vault.ran("ssh-keygen", &["-l", "-f", name])).expect("text");
        assert_contains(&listed, added["fingerprint"].as_str().expect("a fingerprint"));
    }
    vault.ran("ssh-keygen", &["-q", "-t", "rsa", "-b", "1024", "-N", "", "-f", "weak"]);
    assert_contains(
        &vault.expect_failure(1, &["approver", "add", "weak", "--public-key", "weak.pub"]),
        "2048",
    );

    let socket = vault.path("agent");
    let _agent = Agent::start(&socket);
    let set = ["quorum", "set", "2", "--approvers", "ed,p256,p384,p521,rsa"];
    let request = vault.json(&set);
    let approve = |files: &[&str]| {
        let mut command =
            vault.command(&["quorum", "approve", request["id"].as_str().expect("an ID"), "--yes"]);
        command.args(files.iter().flat_map(|file| ["--approver-key", file])).env("SSH_AUTH_SOCK", &socket);
        command
    };
    assert_contains(&approve(&["ed", "ed.pub"]).expect_failure(), "the same key");
    approve(&["p256", "p384.pub", "p521", "rsa"]).expect_success();

    std::fs::rename(vault.path("ed"), vault.path("elsewhere")).expect("rename");
    assert_contains(&approve(&["ed.pub"]).expect_failure(), "ssh-add");
    Command::new("ssh-add").arg(vault.path("elsewhere")).env("SSH_AUTH_SOCK", &socket).expect_success();
    approve(&["ed.pub"]).expect_success();
    assert_eq!(vault.json(&set)["done"], true);
    assert_eq!(vault.json(&["audit", "verify"])["approved_acts"], 1);
}

/// Threat model, "Two-person control": Nobody can forge an approver's signature in the audit log.
/// Threat model, "Two-person control": the token file and the seal key, or any one member of the cluster
#[test]
fn audit_verify_checks_the_approvers_signatures() {
    let vault = CliFixture::new();
    assert!(vault.json(&["audit", "verify"]).get("approved_acts").is_none());
    let people = Approvers::with_two_of_three_quorum(&vault);
    let id = approvers::request(&vault, &["user", "create", "web"]);
    // Both keys share one passphrase, which arrives through a pipe.
    let (alice, bob) = (people.key_file("alice"), people.key_file("bob"));
    vault.run_shell(&format!(
        "strongroom quorum approve {id} --yes --approver-key {alice} --approver-key {bob} \
         --approver-passphrase-file <(echo \"{PASSPHRASE}\")"
    ));
    vault.checked_output(&["user", "create", "web"]);

    let listed = vault.checked_output(&["audit", "list", "--event", "approval-used", "--last", "1"]);
    let shown = vault.json(&["approver", "show", &bob]);
    assert_contains(&listed, &format!("bob ({})", shown["fingerprint"].as_str().expect("a fingerprint")));
    assert_contains(&listed, "act: user-create, name: web");
    assert_eq!(vault.json(&["audit", "verify"])["approved_acts"], 2);

    let export = vault.checked_output(&["audit", "export"]);
    vault.write("audit.pem", vault.checked_output(&["audit", "key"]));
    let verify = || offline(vault.directory(), "--json audit verify export --audit-key audit.pem", "");
    vault.write("export", &export);
    assert_eq!(json_data(&mut verify())["approved_acts"], 2);
    vault.write("export", export.replace("name: web", "name: eve"));
    assert_contains(&verify().expect_failure(), "the signature of alice is not valid");
}
