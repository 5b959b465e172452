//! Tests that every way to access a token file (bind mounts, links, network file systems, deleted WAL files, closed
//! descriptors) either works as `docs/token-files.md` says or is rejected with advice. Programs run as child processes,
//! and mounts are made in a private namespace. Needs root (through sudo if necessary) and the package bindfs.

use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::descriptor_reuse::ApplicationFiles;
use pkcs11_tests::role::{Role, serve_requests};
use pkcs11_tests::service::{Service, is_memory_readable, unprivileged};
use pkcs11_tests::{Module, PIN, RW, call, cheap_config, keys, tool_path};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::ptr::null_mut;

/// Child process: a program that loads the module. `make NAME` creates an object and replies with the return code;
/// `count NAME` replies with the number of objects with that name. For `reuse` and `intact`, see [`ApplicationFiles`].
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
    made: Vec<String>,
}

impl TokenFixture {
    fn new() -> TokenFixture {
        let (directory, config) = cheap_config();
        let place = TokenFixture { folder: directory, config, made: Vec::new() };
        for (words, password) in
            [(&["cluster", "activate"][..], "officer-1"), (&["user", "create", "user"], "user-1234")]
        {
            let file = place.path("password");
            std::fs::write(&file, password).expect("password");
            let mut command = place.tool(&place.config, words);
            command.arg("--password-file").arg(file).officer_password(pkcs11_tests::SO_PIN);
            assert!(run_and_capture(&mut command).0, "{words:?}");
        }
        place
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn tool(&self, config: &Path, words: &[&str]) -> Command {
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

    fn program(&self, config: &Path) -> Role {
        Role::start(config, "role_program")
    }

    /// Has the program create an object, and expects `CKR_OK`.
    fn create_object(&mut self, program: &mut Role) {
        let name = format!("object-{}", self.made.len());
        assert_eq!(program.request(&format!("make {name}")), "0x0", "{name}");
        self.made.push(name);
    }

    /// Checks that the program sees every object exactly once.
    fn assert_sees_all_objects(&self, program: &mut Role) {
        for name in &self.made {
            assert_eq!(program.request(&format!("count {name}")), "1", "{name}");
        }
    }

    /// Checks that the token is intact, and that a new program sees every object.
    fn assert_token_intact(&self) {
        let (succeeded, words) = run_and_capture(&mut self.tool(&self.config, &["verify"]));
        assert!(succeeded, "{words}");
        let mut later = self.program(&self.config);
        self.assert_sees_all_objects(&mut later);
        later.finish();
    }

    /// Checks that `strongroom verify` fails, with this text in its message.
    fn assert_verify_fails(&self, config: &Path, word: &str) {
        let (succeeded, words) = run_and_capture(&mut self.tool(config, &["verify"]));
        assert!(!succeeded && words.contains(word), "no {word:?} in: {words}");
    }
}

fn run_and_capture(command: &mut Command) -> (bool, String) {
    let Output { status, stdout, stderr } = command.output().expect("a program");
    (status.success(), String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned())
}

/// Runs a script as root in a private mount namespace. Returns whether it succeeded, and its output.
fn with_mounts(script: &str, config: &Path) -> (bool, String) {
    // SAFETY: `geteuid` takes no arguments and has no preconditions.
    let root = unsafe { libc::geteuid() } == 0;
    let mut command = Command::new(if root { "env" } else { "sudo" });
    command.args(if root { &[][..] } else { &["--preserve-env"] });
    command.args(["unshare", "--mount", "bash", "-ec", script]).env("STRONGROOM_CONFIG", config);
    run_and_capture(command.env("TOOL", tool_path()))
}

#[test]
fn bind_mounted_directory_can_be_shared_with_the_host() {
    let mut place = TokenFixture::new();
    let mut host = place.program(&place.config);
    place.create_object(&mut host);
    let inside = place.path("inside");
    std::fs::create_dir(&inside).expect("create the directory");
    let config = place.config_for_path(&inside.join("token.db"), "");
    let script = format!("mount --bind {0:?} {inside:?}; $TOOL verify", place.folder.path());
    let (succeeded, words) = with_mounts(&script, &config);
    assert!(succeeded && words.contains("0 faults"), "{words}");
    place.create_object(&mut host);
    host.finish();
    place.assert_token_intact();
}

#[test]
fn file_mounted_without_its_directory_is_rejected() {
    let place = TokenFixture::new();
    let inside = place.path("inside");
    std::fs::create_dir(&inside).expect("create the directory");
    std::fs::write(inside.join("token.db"), "").expect("create the mount point");
    let config = place.config_for_path(&inside.join("token.db"), "");
    let script =
        format!("mount --bind {:?} {:?}; $TOOL verify", place.path("token.db"), inside.join("token.db"));
    let (succeeded, words) = with_mounts(&script, &config);
    assert!(!succeeded && words.contains("mount the directory"), "{words}");
}

#[test]
fn hard_link_is_harmless_but_cannot_be_opened() {
    let mut place = TokenFixture::new();
    let copies = place.path("copies");
    std::fs::create_dir(&copies).expect("create the directory");
    std::fs::hard_link(place.path("token.db"), copies.join("token.db")).expect("link");
    let mut program = place.program(&place.config);
    place.create_object(&mut program);
    place.assert_verify_fails(&place.config_for_path(&copies.join("token.db"), ""), "under another name");
    place.create_object(&mut program);
    program.finish();
    place.assert_token_intact();
}

#[test]
fn token_can_be_shared_through_a_symbolic_link() {
    let mut place = TokenFixture::new();
    symlink(place.path("token.db"), place.path("link.db")).expect("link");
    let mut host = place.program(&place.config);
    let mut other = place.program(&place.config_for_path(&place.path("link.db"), ""));
    place.create_object(&mut host);
    place.create_object(&mut other);
    place.assert_sees_all_objects(&mut host);
    place.assert_sees_all_objects(&mut other);
    host.kill();
    other.kill();
    place.assert_token_intact();
}

/// Whether the WAL, the WAL index or both are deleted, running programs continue, new ones can open the token, and
/// every change that returned `CKR_OK` survives when all are killed.
#[test]
fn deleting_wal_files_loses_no_data() {
    for removed in [&["token.db-shm"][..], &["token.db-wal"], &["token.db-wal", "token.db-shm"]] {
        let mut place = TokenFixture::new();
        let (mut first, mut second) = (place.program(&place.config), place.program(&place.config));
        place.create_object(&mut first);
        place.create_object(&mut second);
        for name in removed {
            std::fs::remove_file(place.path(name)).expect(name);
        }
        let mut newcomer = place.program(&place.config);
        for program in [&mut newcomer, &mut first, &mut second] {
            place.create_object(program);
        }
        for program in [&mut newcomer, &mut first, &mut second] {
            place.assert_sees_all_objects(program);
        }
        [newcomer, first, second].into_iter().for_each(Role::kill);
        place.assert_token_intact();
    }
}

/// The service is not dumpable, which hides its memory from its own account, but also the descriptors in `/proc`
/// through which other processes reach a deleted file.
/// Threat model, "The service": the service's account
#[test]
fn service_is_not_dumpable_and_recovers_from_deleted_wal_files() {
    let mut place = TokenFixture::new();
    let service =
        Service::start_with_command(unprivileged(tool_path()), &place.config, &place.path("socket"), &[]);
    let mut client = place.program(&service.client);
    let mut ordinary = unprivileged("cat").stdin(std::process::Stdio::piped()).spawn().expect("cat");
    pkcs11_tests::wait::wait_until("another process can be read", || is_memory_readable(ordinary.id()));
    ordinary.wait().expect("wait for the process to exit");
    assert!(!is_memory_readable(service.pid()));
    for removed in [&["token.db-shm"][..], &["token.db-wal"], &["token.db-wal", "token.db-shm"]] {
        place.create_object(&mut client);
        for name in removed {
            std::fs::remove_file(place.path(name)).expect(name);
        }
        let (succeeded, words) =
            run_and_capture(unprivileged(tool_path()).arg("verify").env("STRONGROOM_CONFIG", &place.config));
        assert!(succeeded, "{removed:?}: {words}");
        place.assert_sees_all_objects(&mut client);
    }
    place.create_object(&mut client);
    drop(service);
    place.assert_token_intact();
}

/// `rsync --delete` from an older copy replaces the WAL and the WAL index with stale ones.
#[test]
fn replacing_wal_files_with_stale_copies_loses_no_data() {
    let mut place = TokenFixture::new();
    let mut program = place.program(&place.config);
    place.create_object(&mut program);
    let names = ["token.db-wal", "token.db-shm"];
    std::fs::create_dir(place.path("old")).expect("create the directory");
    for name in names {
        std::fs::copy(place.path(name), place.path("old").join(name)).expect(name);
    }
    place.create_object(&mut program);
    for name in names {
        std::fs::rename(place.path("old").join(name), place.path(name)).expect(name);
    }
    place.create_object(&mut program);
    let mut newcomer = place.program(&place.config);
    place.create_object(&mut newcomer);
    place.assert_sees_all_objects(&mut program);
    program.kill();
    newcomer.kill();
    place.assert_token_intact();
}

/// The module closes the token file before a fork. That must not lose a deleted WAL, which only this program can still
/// reach.
#[test]
fn fork_preserves_the_contents_of_a_deleted_wal() {
    let mut place = TokenFixture::new();
    let mut program = place.program(&place.config);
    place.create_object(&mut program);
    std::fs::remove_file(place.path("token.db-wal")).expect("log");
    assert_eq!(program.request("fork now"), "true");
    place.assert_sees_all_objects(&mut program);
    place.create_object(&mut program);
    program.kill();
    place.assert_token_intact();
}

/// A daemon closes some or all file descriptors, and reuses their numbers for other files. Closing them releases its
/// locks on the token, so another process may remove the WAL. Whatever the daemon does next must damage neither its own
/// files nor the token.
#[test]
fn reusing_the_tokens_file_descriptors_corrupts_nothing() {
    let mut place = TokenFixture::new();
    for closed in ["all", "token.db", "-wal", "-shm"] {
        for next in ["end", "read", "write", "fork"] {
            let mut daemon = place.program(&place.config);
            place.create_object(&mut daemon);
            let mut other = place.program(&place.config);
            place.create_object(&mut other);
            assert_ne!(daemon.request_number(&format!("reuse {closed}")), 0);
            if next != "end" {
                other.finish();
                other = place.program(&place.config);
                place.create_object(&mut other);
            }
            other.kill();
            match next {
                "read" => place.assert_sees_all_objects(&mut daemon),
                "write" => place.create_object(&mut daemon),
                "fork" => assert_eq!(daemon.request("fork now"), "true"),
                _ => {}
            }
            assert_eq!(daemon.request("intact now"), "true", "{closed}, {next}");
            daemon.finish();
        }
    }
    place.assert_token_intact();
}

/// After reopening the token, the program holds its locks again, so another process that exits leaves the WAL in place.
#[test]
fn a_program_that_closed_its_descriptors_takes_its_locks_again() {
    let mut place = TokenFixture::new();
    let mut daemon = place.program(&place.config);
    for _ in 0..3 {
        place.create_object(&mut daemon);
        assert_ne!(daemon.request_number("reuse all"), 0);
        place.assert_sees_all_objects(&mut daemon);
        place.program(&place.config).finish();
        assert!(place.path("token.db-wal").exists());
    }
    place.create_object(&mut daemon);
    daemon.kill();
    place.assert_token_intact();
}

/// Two FUSE mounts of one directory behave like two hosts: neither sees the other's locks.
#[test]
fn network_file_system_is_rejected_without_one_host_only() {
    let place = TokenFixture::new();
    let far = place.path("far");
    std::fs::create_dir(&far).expect("create the directory");
    let run = |more: &str| {
        let config = place.config_for_path(&far.join("token.db"), more);
        let script = format!(
            "bindfs {:?} {far:?}; $TOOL verify || code=$?; umount {far:?}; exit ${{code:-0}}",
            place.folder.path()
        );
        with_mounts(&script, &config)
    };
    let (succeeded, words) = run("");
    assert!(!succeeded && words.contains("one_host_only = true") && words.contains("local disk"), "{words}");
    let (succeeded, words) = run("one_host_only = true");
    assert!(succeeded && words.contains("0 faults"), "{words}");
}

#[test]
fn token_file_is_self_contained_after_all_programs_exit() {
    let mut place = TokenFixture::new();
    let (mut first, mut second) = (place.program(&place.config), place.program(&place.config));
    place.create_object(&mut first);
    place.create_object(&mut second);
    first.finish();
    place.create_object(&mut second);
    // Before a fork, the file is closed without a checkpoint, so `C_Finalize` finds nothing open.
    assert_eq!(second.request("fork now"), "true");
    second.finish();
    assert!(!place.path("token.db-wal").exists(), "the WAL still exists after all programs exited");
    let copy = place.path("copy.db");
    std::fs::copy(place.path("token.db"), &copy).expect("copy");
    let mut program = place.program(&place.config_for_path(&copy, ""));
    place.assert_sees_all_objects(&mut program);
    program.finish();
    let (_, words) = run_and_capture(&mut place.tool(&place.config, &["doctor", "--quick"]));
    assert!(words.contains("token.db together with token.db-wal"), "{words}");
}

#[test]
fn directory_or_inaccessible_path_is_reported() {
    let place = TokenFixture::new();
    place.assert_verify_fails(&place.config_for_path(place.folder.path(), ""), "a directory");
    let closed = place.path("closed");
    std::fs::create_dir(&closed).expect("create the directory");
    let config = place.config_for_path(&closed.join("token.db"), "");
    let script = format!(
        "chmod 755 {0:?} {0:?}/elsewhere; chmod 700 {closed:?}; chmod 644 {config:?}; \
         setpriv --reuid 65534 --regid 65534 --clear-groups $TOOL verify",
        place.folder.path()
    );
    let (succeeded, words) = with_mounts(&script, &config);
    assert!(!succeeded && words.contains("cannot access the directory"), "{words}");
}
