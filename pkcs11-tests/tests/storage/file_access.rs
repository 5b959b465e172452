//! Tests that every way to access a token file (bind mounts, links, network file systems, deleted WAL files, closed
//! descriptors) either works as `docs/specification/storage.md` says or is rejected with advice. Programs run as child processes,
//! and mounts are made in a private namespace. Needs root (through sudo if necessary) and the package bindfs.

mod at_rest;
mod hard_links;

use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::descriptor_reuse::ApplicationFiles;
use pkcs11_tests::role::{Role, serve_requests};
use pkcs11_tests::service::{Service, is_memory_readable, unprivileged_command};
use pkcs11_tests::{Module, PIN, RW, call, cheap_config, keys, tool_path};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::ptr::null_mut;

/// Runs as a child process that loads the module, and serves commands from the parent test.
///
/// * `make NAME` creates an object and prints the return code.
/// * `count NAME` prints the number of objects with that label.
/// * `reuse` and `intact` simulate a daemon that reuses file descriptors; see [`ApplicationFiles`].
#[test]
#[ignore = "a role of the tests below"]
fn role_program() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), 0);
    let session = module.session(RW).expect("session");
    module.login(session, cryptoki_sys::CKU_USER, PIN).expect("login");
    let named = |label: &str| {
        use cryptoki_sys::{CKA_CLASS, CKA_LABEL, CKA_TOKEN, CKO_DATA};
        let name = keys::bytes(CKA_LABEL, label.as_bytes());
        vec![keys::number(CKA_CLASS, CKO_DATA), keys::yes(CKA_TOKEN), name]
    };
    let mut own = ApplicationFiles::default();
    serve_requests(|word, rest| match word {
        "reuse" => own.replace_descriptors(rest).to_string(),
        "intact" => own.are_intact().to_string(),
        "make" => format!("{:#x}", module.create(session, &named(rest)).err().unwrap_or(0)),
        "count" => module.find(session, &named(rest)).map_or(-1, |found| found.len() as i64).to_string(),
        "fork" => pkcs11_tests::forked::ForkedChild::start(|| true).wait_for_success().to_string(),
        _ => panic!("{word}?"),
    });
    assert_eq!(call!(module, C_Finalize, null_mut()), 0);
    assert!(own.are_intact());
}

/// A directory with a token, and the names of the objects that programs have created in it.
struct TokenFixture {
    folder: tempfile::TempDir,
    config: PathBuf,
    created_objects: Vec<String>,
}

impl TokenFixture {
    fn new() -> TokenFixture {
        let (directory, config) = cheap_config();
        let fixture = TokenFixture { folder: directory, config, created_objects: Vec::new() };
        for (words, password) in
            [(&["cluster", "activate"][..], "officer-1"), (&["user", "create", "user"], "user-1234")]
        {
            let file = fixture.path("password");
            std::fs::write(&file, password).expect("password");
            let mut command = fixture.build_cli_command(&fixture.config, words);
            command.arg("--password-file").arg(file).officer_password(pkcs11_tests::SO_PIN);
            assert!(run_and_capture(&mut command).0, "{words:?}");
        }
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn build_cli_command(&self, config: &Path, words: &[&str]) -> Command {
        let mut command = cli::program();
        command.args(words).env("STRONGROOM_CONFIG", config);
        command
    }

    /// Writes a configuration, in another directory, that reaches the same token through `path`. `more` holds extra
    /// slot options.
    fn config_for_path(&self, path: &Path, more: &str) -> PathBuf {
        let directory = self.path("elsewhere");
        std::fs::create_dir_all(&directory).expect("create the directory");
        let config = directory.join("config.toml");
        let seal = self.path("token.seal");
        let text = format!("[[slot]]\npath = {path:?}\n{more}\n[slot.seal]\nkey_file = {seal:?}\n");
        std::fs::write(&config, text).expect("configuration");
        config
    }

    fn start_program(&self, config: &Path) -> Role {
        Role::start(config, "role_program")
    }

    /// Tells the child process to create a token object, asserts `CKR_OK`, and records the object's label.
    fn create_object(&mut self, program: &mut Role) {
        let name = format!("object-{}", self.created_objects.len());
        assert_eq!(program.request(&format!("make {name}")), "0x0", "{name}");
        self.created_objects.push(name);
    }

    /// Creates objects without a pause, until the program no longer empties the WAL after each.
    fn fill_wal(&mut self, program: &mut Role) {
        for _ in 0..200 {
            self.create_object(program);
            if self.wal_length() > 0 {
                return;
            }
        }
        panic!("the WAL is emptied after every write");
    }

    /// Asserts that the child process finds each object created so far exactly once.
    fn assert_sees_all_objects(&self, program: &mut Role) {
        for name in &self.created_objects {
            assert_eq!(program.request(&format!("count {name}")), "1", "{name}");
        }
    }

    /// Checks that the token is intact, and that a new program sees every object.
    fn assert_token_intact(&self) {
        let (succeeded, words) = run_and_capture(&mut self.build_cli_command(&self.config, &["verify"]));
        assert!(succeeded, "{words}");
        let mut later = self.start_program(&self.config);
        self.assert_sees_all_objects(&mut later);
        later.finish();
    }

    /// Checks that `strongroom verify` fails, with this text in its message.
    fn assert_verify_fails(&self, config: &Path, word: &str) {
        let (succeeded, words) = run_and_capture(&mut self.build_cli_command(config, &["verify"]));
        assert!(!succeeded && words.contains(word), "no {word:?} in: {words}");
    }
}

fn run_and_capture(command: &mut Command) -> (bool, String) {
    let Output { status, stdout, stderr } = command.output().expect("a program");
    (status.success(), String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned())
}

/// Runs a script as root in a private mount namespace. Returns whether it succeeded, and its output.
fn run_in_mount_namespace(script: &str, config: &Path) -> (bool, String) {
    // SAFETY: `geteuid` takes no arguments and has no preconditions.
    let root = unsafe { libc::geteuid() } == 0;
    let mut command = Command::new(if root { "env" } else { "sudo" });
    command.args(if root { &[][..] } else { &["--preserve-env"] });
    command.args(["unshare", "--mount", "bash", "-ec", script]).env("STRONGROOM_CONFIG", config);
    run_and_capture(command.env("TOOL", tool_path()))
}

#[test]
fn bind_mounted_directory_can_be_shared_with_the_host() {
    let mut fixture = TokenFixture::new();
    let mut host = fixture.start_program(&fixture.config);
    fixture.create_object(&mut host);
    let inside = fixture.path("inside");
    std::fs::create_dir(&inside).expect("create the directory");
    let config = fixture.config_for_path(&inside.join("token.db"), "");
    let script = format!("mount --bind {0:?} {inside:?}; $TOOL verify", fixture.folder.path());
    let (succeeded, words) = run_in_mount_namespace(&script, &config);
    assert!(succeeded && words.contains("0 faults"), "{words}");
    fixture.create_object(&mut host);
    host.finish();
    fixture.assert_token_intact();
}

#[test]
fn file_mounted_without_its_directory_is_rejected() {
    let fixture = TokenFixture::new();
    let inside = fixture.path("inside");
    std::fs::create_dir(&inside).expect("create the directory");
    std::fs::write(inside.join("token.db"), "").expect("create the mount point");
    let config = fixture.config_for_path(&inside.join("token.db"), "");
    let script =
        format!("mount --bind {:?} {:?}; $TOOL verify", fixture.path("token.db"), inside.join("token.db"));
    let (succeeded, words) = run_in_mount_namespace(&script, &config);
    assert!(!succeeded && words.contains("mount the directory"), "{words}");
}

#[test]
fn token_can_be_shared_through_a_symbolic_link() {
    let mut fixture = TokenFixture::new();
    symlink(fixture.path("token.db"), fixture.path("link.db")).expect("link");
    let mut host = fixture.start_program(&fixture.config);
    let mut other = fixture.start_program(&fixture.config_for_path(&fixture.path("link.db"), ""));
    fixture.create_object(&mut host);
    fixture.create_object(&mut other);
    fixture.assert_sees_all_objects(&mut host);
    fixture.assert_sees_all_objects(&mut other);
    host.kill();
    other.kill();
    fixture.assert_token_intact();
}

/// Whether the WAL, the WAL index or both are deleted, running programs continue, new ones can open the token, and
/// every change that returned `CKR_OK` survives when all are killed.
#[test]
fn deleting_wal_files_loses_no_data() {
    for removed in [&["token.db-shm"][..], &["token.db-wal"], &["token.db-wal", "token.db-shm"]] {
        let mut fixture = TokenFixture::new();
        let (mut first, mut second) =
            (fixture.start_program(&fixture.config), fixture.start_program(&fixture.config));
        fixture.create_object(&mut first);
        fixture.fill_wal(&mut second);
        for name in removed {
            std::fs::remove_file(fixture.path(name)).expect(name);
        }
        let mut new_program = fixture.start_program(&fixture.config);
        for program in [&mut new_program, &mut first, &mut second] {
            fixture.create_object(program);
        }
        for program in [&mut new_program, &mut first, &mut second] {
            fixture.assert_sees_all_objects(program);
        }
        [new_program, first, second].into_iter().for_each(Role::kill);
        fixture.assert_token_intact();
    }
}

/// The service is not dumpable, which hides its memory from its own account, but also the descriptors in `/proc`
/// through which other processes reach a deleted file.
/// Threat model, "The service": the service's account
#[test]
fn service_is_not_dumpable_and_recovers_from_deleted_wal_files() {
    let mut fixture = TokenFixture::new();
    let service = Service::start_with_command(
        unprivileged_command(tool_path()),
        &fixture.config,
        &fixture.path("socket"),
        &[],
    );
    let mut client = fixture.start_program(&service.client);
    let mut ordinary = unprivileged_command("cat").stdin(std::process::Stdio::piped()).spawn().expect("cat");
    pkcs11_tests::wait::wait_until("another process can be read", || is_memory_readable(ordinary.id()));
    ordinary.wait().expect("wait for the process to exit");
    assert!(!is_memory_readable(service.pid()));
    for removed in [&["token.db-shm"][..], &["token.db-wal"], &["token.db-wal", "token.db-shm"]] {
        fixture.create_object(&mut client);
        for name in removed {
            std::fs::remove_file(fixture.path(name)).expect(name);
        }
        let (succeeded, words) = run_and_capture(
            unprivileged_command(tool_path()).arg("verify").env("STRONGROOM_CONFIG", &fixture.config),
        );
        assert!(succeeded, "{removed:?}: {words}");
        fixture.assert_sees_all_objects(&mut client);
    }
    fixture.create_object(&mut client);
    drop(service);
    fixture.assert_token_intact();
}

/// `rsync --delete` from an older copy replaces the WAL and the WAL index with stale ones.
#[test]
fn replacing_wal_files_with_stale_copies_loses_no_data() {
    let mut fixture = TokenFixture::new();
    let mut program = fixture.start_program(&fixture.config);
    fixture.fill_wal(&mut program);
    let names = ["token.db-wal", "token.db-shm"];
    std::fs::create_dir(fixture.path("old")).expect("create the directory");
    for name in names {
        std::fs::copy(fixture.path(name), fixture.path("old").join(name)).expect(name);
    }
    fixture.create_object(&mut program);
    for name in names {
        std::fs::rename(fixture.path("old").join(name), fixture.path(name)).expect(name);
    }
    fixture.create_object(&mut program);
    let mut new_program = fixture.start_program(&fixture.config);
    fixture.create_object(&mut new_program);
    fixture.assert_sees_all_objects(&mut program);
    program.kill();
    new_program.kill();
    fixture.assert_token_intact();
}

/// The module closes the token file before a fork. If the SQLite WAL was deleted while open, closing it must not lose
/// its commits.
#[test]
fn fork_preserves_the_contents_of_a_deleted_wal() {
    let mut fixture = TokenFixture::new();
    let mut program = fixture.start_program(&fixture.config);
    fixture.fill_wal(&mut program);
    std::fs::remove_file(fixture.path("token.db-wal")).expect("log");
    assert_eq!(program.request("fork now"), "true");
    fixture.assert_sees_all_objects(&mut program);
    fixture.create_object(&mut program);
    program.kill();
    fixture.assert_token_intact();
}

/// Simulates a daemon that closes the module's file descriptors and reuses their numbers. This also releases its SQLite
/// locks, so another process may remove the WAL. Later PKCS#11 calls must damage neither the daemon's files nor the
/// token.
#[test]
fn reusing_the_tokens_file_descriptors_corrupts_nothing() {
    let mut fixture = TokenFixture::new();
    for closed in ["all", "token.db", "-wal", "-shm"] {
        for next in ["end", "read", "write", "fork"] {
            let mut daemon = fixture.start_program(&fixture.config);
            fixture.create_object(&mut daemon);
            let mut other = fixture.start_program(&fixture.config);
            fixture.create_object(&mut other);
            assert_ne!(daemon.request_number(&format!("reuse {closed}")), 0);
            if next != "end" {
                other.finish();
                other = fixture.start_program(&fixture.config);
                fixture.create_object(&mut other);
            }
            other.kill();
            match next {
                "read" => fixture.assert_sees_all_objects(&mut daemon),
                "write" => fixture.create_object(&mut daemon),
                "fork" => assert_eq!(daemon.request("fork now"), "true"),
                _ => {}
            }
            assert_eq!(daemon.request("intact now"), "true", "{closed}, {next}");
            daemon.finish();
        }
    }
    fixture.assert_token_intact();
}

/// If an application closes the module's file descriptors, the module must reopen the token and retake its SQLite
/// locks. Otherwise another process would delete the WAL on exit.
#[test]
fn a_program_that_closed_its_descriptors_takes_its_locks_again() {
    let mut fixture = TokenFixture::new();
    let mut daemon = fixture.start_program(&fixture.config);
    for _ in 0..3 {
        fixture.create_object(&mut daemon);
        assert_ne!(daemon.request_number("reuse all"), 0);
        fixture.assert_sees_all_objects(&mut daemon);
        fixture.start_program(&fixture.config).finish();
        assert!(fixture.path("token.db-wal").exists());
    }
    fixture.create_object(&mut daemon);
    daemon.kill();
    fixture.assert_token_intact();
}

/// A token on a network file system is rejected unless `one_host_only` is set, because file locks may not work across
/// hosts. A FUSE mount stands in for such a file system.
#[test]
fn network_file_system_is_rejected_without_one_host_only() {
    let fixture = TokenFixture::new();
    let mount_point = fixture.path("far");
    std::fs::create_dir(&mount_point).expect("create the directory");
    let run = |more: &str| {
        let config = fixture.config_for_path(&mount_point.join("token.db"), more);
        let script = format!(
            "bindfs {:?} {mount_point:?}; $TOOL verify || code=$?; umount {mount_point:?}; exit ${{code:-0}}",
            fixture.folder.path()
        );
        run_in_mount_namespace(&script, &config)
    };
    let (succeeded, words) = run("");
    assert!(!succeeded && words.contains("one_host_only = true") && words.contains("local disk"), "{words}");
    assert!(words.contains("two mounts on one host"), "{words}");
    let (succeeded, words) = run("one_host_only = true");
    assert!(succeeded && words.contains("0 faults"), "{words}");
}

#[test]
fn token_file_is_self_contained_after_all_programs_exit() {
    let mut fixture = TokenFixture::new();
    let (mut first, mut second) =
        (fixture.start_program(&fixture.config), fixture.start_program(&fixture.config));
    fixture.create_object(&mut first);
    fixture.create_object(&mut second);
    first.finish();
    fixture.fill_wal(&mut second);
    // A fork makes the module close the token file without a checkpoint. `C_Finalize` must still checkpoint and remove
    // the WAL.
    assert_eq!(second.request("fork now"), "true");
    second.finish();
    assert!(!fixture.path("token.db-wal").exists(), "the WAL still exists after all programs exited");
    let copy = fixture.path("copy.db");
    std::fs::copy(fixture.path("token.db"), &copy).expect("copy");
    let mut program = fixture.start_program(&fixture.config_for_path(&copy, ""));
    fixture.assert_sees_all_objects(&mut program);
    program.finish();
    let (_, words) = run_and_capture(&mut fixture.build_cli_command(&fixture.config, &["doctor", "--quick"]));
    assert!(words.contains("token.db together with token.db-wal"), "{words}");
}

#[test]
fn directory_or_inaccessible_path_is_reported() {
    let fixture = TokenFixture::new();
    fixture.assert_verify_fails(&fixture.config_for_path(fixture.folder.path(), ""), "a directory");
    let closed = fixture.path("closed");
    std::fs::create_dir(&closed).expect("create the directory");
    let config = fixture.config_for_path(&closed.join("token.db"), "");
    let script = format!(
        "chmod 755 {0:?} {0:?}/elsewhere; chmod 700 {closed:?}; chmod 644 {config:?}; \
         setpriv --reuid 65534 --regid 65534 --clear-groups $TOOL verify",
        fixture.folder.path()
    );
    let (succeeded, words) = run_in_mount_namespace(&script, &config);
    assert!(!succeeded && words.contains("cannot access the directory"), "{words}");
}
