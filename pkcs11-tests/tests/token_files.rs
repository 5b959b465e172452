//! Tests that every way to access a token file (bind mounts, links, network file systems, deleted WAL files, closed
//! descriptors) either works as `docs/token-files.md` says or is rejected with advice. Programs run as child processes,
//! and mounts are made in a private namespace. Needs root (through sudo if necessary) and the package bindfs.

use pkcs11_tests::own_files::OwnFiles;
use pkcs11_tests::role::{Role, play};
use pkcs11_tests::service::{Service, is_memory_readable, unprivileged};
use pkcs11_tests::{Module, PIN, RW, call, cheap_config, keys, tool_path};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::ptr::null_mut;

/// Child process: a program that loads the module. `make NAME` creates an object and replies with the return code;
/// `count NAME` replies with the number of objects with that name. For `reuse` and `intact`, see [`OwnFiles`].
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
    let mut own = OwnFiles::default();
    play(|word, rest| match word {
        "reuse" => own.replace_descriptors(rest).to_string(),
        "intact" => own.are_intact().to_string(),
        "make" => format!("{:#x}", module.create(session, &named(rest)).err().unwrap_or(0)),
        "count" => module.find(session, &named(rest)).map_or(-1, |found| found.len() as i64).to_string(),
        "fork" => pkcs11_tests::forked::Child::start(|| true).ends_well().to_string(),
        _ => panic!("{word}?"),
    });
    assert_eq!(call!(module, C_Finalize, null_mut()), 0);
    assert!(own.are_intact());
}

/// A directory with a token, and the names of the objects that programs have created in it.
struct Place {
    folder: tempfile::TempDir,
    config: PathBuf,
    made: Vec<String>,
}

impl Place {
    fn new() -> Place {
        let (folder, config) = cheap_config();
        let place = Place { folder, config, made: Vec::new() };
        for (words, password) in
            [(&["cluster", "activate"][..], "officer-1"), (&["user", "create", "user"], "user-1234")]
        {
            let file = place.path("password");
            std::fs::write(&file, password).expect("password");
            let mut command = place.tool(&place.config, words);
            command.arg("--password-file").arg(file).env("STRONGROOM_OFFICER_PASSWORD", "officer-1");
            assert!(said(&mut command).0, "{words:?}");
        }
        place
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn tool(&self, config: &Path, words: &[&str]) -> Command {
        let mut command = Command::new(tool_path());
        command.args(words).env("STRONGROOM_CONFIG", config);
        command
    }

    /// Writes a configuration, in another directory, that reaches the same token through `path`. `more` holds extra
    /// slot options.
    fn seen_at(&self, path: &Path, more: &str) -> PathBuf {
        let folder = self.path("elsewhere");
        std::fs::create_dir_all(&folder).expect("folder");
        let config = folder.join("config.toml");
        let seal = self.path("token.seal");
        let text = format!("[[slot]]\npath = {path:?}\n{more}\n[slot.seal]\nkey_file = {seal:?}\n");
        std::fs::write(&config, text).expect("configuration");
        config
    }

    fn program(&self, config: &Path) -> Role {
        Role::start(config, "role_program")
    }

    /// Has the program create an object, and expects `CKR_OK`.
    fn make(&mut self, program: &mut Role) {
        let name = format!("object-{}", self.made.len());
        assert_eq!(program.ask(&format!("make {name}")), "0x0", "{name}");
        self.made.push(name);
    }

    /// Checks that the program sees every object exactly once.
    fn is_all_seen_by(&self, program: &mut Role) {
        for name in &self.made {
            assert_eq!(program.ask(&format!("count {name}")), "1", "{name}");
        }
    }

    /// Checks that the token is intact, and that a new program sees every object.
    fn is_all_there(&self) {
        let (fine, words) = said(&mut self.tool(&self.config, &["verify"]));
        assert!(fine, "{words}");
        let mut later = self.program(&self.config);
        self.is_all_seen_by(&mut later);
        later.end();
    }

    /// Checks that `strongroom verify` fails, with this text in its message.
    fn is_refused(&self, config: &Path, word: &str) {
        let (fine, words) = said(&mut self.tool(config, &["verify"]));
        assert!(!fine && words.contains(word), "no {word:?} in: {words}");
    }
}

fn said(command: &mut Command) -> (bool, String) {
    let Output { status, stdout, stderr } = command.output().expect("a program");
    (status.success(), String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned())
}

/// Runs a script as root in a private mount namespace. Returns whether it succeeded, and its output.
fn with_mounts(script: &str, config: &Path) -> (bool, String) {
    // SAFETY: only reads the user's id.
    let root = unsafe { libc::geteuid() } == 0;
    let mut command = Command::new(if root { "env" } else { "sudo" });
    command.args(if root { &[][..] } else { &["--preserve-env"] });
    command.args(["unshare", "--mount", "bash", "-ec", script]).env("STRONGROOM_CONFIG", config);
    said(command.env("TOOL", tool_path()))
}

#[test]
fn containers_with_the_folder_work_together() {
    let mut place = Place::new();
    let mut host = place.program(&place.config);
    place.make(&mut host);
    let inside = place.path("inside");
    std::fs::create_dir(&inside).expect("folder");
    let config = place.seen_at(&inside.join("token.db"), "");
    let script = format!("mount --bind {0:?} {inside:?}; $TOOL verify", place.folder.path());
    let (fine, words) = with_mounts(&script, &config);
    assert!(fine && words.contains("0 faults"), "{words}");
    place.make(&mut host);
    host.end();
    place.is_all_there();
}

#[test]
fn a_file_mounted_without_its_folder_is_refused() {
    let place = Place::new();
    let inside = place.path("inside");
    std::fs::create_dir(&inside).expect("folder");
    std::fs::write(inside.join("token.db"), "").expect("a place to mount it");
    let config = place.seen_at(&inside.join("token.db"), "");
    let script =
        format!("mount --bind {:?} {:?}; $TOOL verify", place.path("token.db"), inside.join("token.db"));
    let (fine, words) = with_mounts(&script, &config);
    assert!(!fine && words.contains("mount the directory"), "{words}");
}

#[test]
fn a_second_name_harms_nobody_until_it_is_opened() {
    let mut place = Place::new();
    let copies = place.path("copies");
    std::fs::create_dir(&copies).expect("folder");
    std::fs::hard_link(place.path("token.db"), copies.join("token.db")).expect("link");
    let mut program = place.program(&place.config);
    place.make(&mut program);
    place.is_refused(&place.seen_at(&copies.join("token.db"), ""), "by another name");
    place.make(&mut program);
    program.end();
    place.is_all_there();
}

#[test]
fn programs_that_come_by_a_symbolic_link_work_with_the_others() {
    let mut place = Place::new();
    symlink(place.path("token.db"), place.path("link.db")).expect("link");
    let mut host = place.program(&place.config);
    let mut other = place.program(&place.seen_at(&place.path("link.db"), ""));
    place.make(&mut host);
    place.make(&mut other);
    place.is_all_seen_by(&mut host);
    place.is_all_seen_by(&mut other);
    host.kill();
    other.kill();
    place.is_all_there();
}

/// Whether the WAL, the WAL index or both are deleted, running programs continue, new ones can open the token, and
/// every change that returned `CKR_OK` survives when all are killed.
#[test]
fn removed_log_files_cost_nothing() {
    for removed in [&["token.db-shm"][..], &["token.db-wal"], &["token.db-wal", "token.db-shm"]] {
        let mut place = Place::new();
        let (mut first, mut second) = (place.program(&place.config), place.program(&place.config));
        place.make(&mut first);
        place.make(&mut second);
        for name in removed {
            std::fs::remove_file(place.path(name)).expect(name);
        }
        let mut newcomer = place.program(&place.config);
        for program in [&mut newcomer, &mut first, &mut second] {
            place.make(program);
        }
        for program in [&mut newcomer, &mut first, &mut second] {
            place.is_all_seen_by(program);
        }
        [newcomer, first, second].into_iter().for_each(Role::kill);
        place.is_all_there();
    }
}

/// The service is not dumpable, which hides its memory from its own account, but also the descriptors in `/proc`
/// through which other processes reach a deleted file.
/// Threat model, "A service": the service's account
#[test]
fn a_service_is_not_dumpable_and_gives_up_removed_log_files() {
    let mut place = Place::new();
    let service = Service::start_by(unprivileged(tool_path()), &place.config, &place.path("socket"), &[]);
    let mut client = place.program(&service.client);
    let mut ordinary = unprivileged("cat").stdin(std::process::Stdio::piped()).spawn().expect("cat");
    pkcs11_tests::network::soon("another process can be read", || is_memory_readable(ordinary.id()));
    ordinary.wait().expect("its end");
    assert!(!is_memory_readable(service.process()));
    for removed in [&["token.db-shm"][..], &["token.db-wal"], &["token.db-wal", "token.db-shm"]] {
        place.make(&mut client);
        for name in removed {
            std::fs::remove_file(place.path(name)).expect(name);
        }
        let (fine, words) =
            said(unprivileged(tool_path()).arg("verify").env("STRONGROOM_CONFIG", &place.config));
        assert!(fine, "{removed:?}: {words}");
        place.is_all_seen_by(&mut client);
    }
    place.make(&mut client);
    drop(service);
    place.is_all_there();
}

/// `rsync --delete` from an older copy replaces the WAL and the WAL index with stale ones.
#[test]
fn exchanged_log_files_cost_nothing() {
    let mut place = Place::new();
    let mut program = place.program(&place.config);
    place.make(&mut program);
    let names = ["token.db-wal", "token.db-shm"];
    std::fs::create_dir(place.path("old")).expect("folder");
    for name in names {
        std::fs::copy(place.path(name), place.path("old").join(name)).expect(name);
    }
    place.make(&mut program);
    for name in names {
        std::fs::rename(place.path("old").join(name), place.path(name)).expect(name);
    }
    place.make(&mut program);
    let mut newcomer = place.program(&place.config);
    place.make(&mut newcomer);
    place.is_all_seen_by(&mut program);
    program.kill();
    newcomer.kill();
    place.is_all_there();
}

/// The module closes the token file before a fork. That must not lose a deleted WAL, which only this program can still
/// reach.
#[test]
fn a_program_that_forks_keeps_what_a_removed_log_held() {
    let mut place = Place::new();
    let mut program = place.program(&place.config);
    place.make(&mut program);
    std::fs::remove_file(place.path("token.db-wal")).expect("log");
    assert_eq!(program.ask("fork now"), "true");
    place.is_all_seen_by(&mut program);
    place.make(&mut program);
    program.kill();
    place.is_all_there();
}

/// A daemon closes some or all descriptors, and reuses their numbers for its own files. That releases its locks on the
/// token, so another process may remove the WAL meanwhile. Whatever the daemon does next must harm neither its files
/// nor the token.
#[test]
fn a_program_that_reuses_the_tokens_descriptors_goes_on() {
    let mut place = Place::new();
    for closed in ["all", "token.db", "-wal", "-shm"] {
        for next in ["end", "read", "write", "fork"] {
            let mut daemon = place.program(&place.config);
            place.make(&mut daemon);
            let mut other = place.program(&place.config);
            place.make(&mut other);
            assert_ne!(daemon.number(&format!("reuse {closed}")), 0);
            if next != "end" {
                other.end();
                other = place.program(&place.config);
                place.make(&mut other);
            }
            other.kill();
            match next {
                "read" => place.is_all_seen_by(&mut daemon),
                "write" => place.make(&mut daemon),
                "fork" => assert_eq!(daemon.ask("fork now"), "true"),
                _ => {}
            }
            assert_eq!(daemon.ask("intact now"), "true", "{closed}, {next}");
            daemon.end();
        }
    }
    place.is_all_there();
}

/// After reopening the token, the program holds its locks again, so another process that exits leaves the WAL in place.
#[test]
fn a_program_that_closed_its_descriptors_takes_its_locks_again() {
    let mut place = Place::new();
    let mut daemon = place.program(&place.config);
    for _ in 0..3 {
        place.make(&mut daemon);
        assert_ne!(daemon.number("reuse all"), 0);
        place.is_all_seen_by(&mut daemon);
        place.program(&place.config).end();
        assert!(place.path("token.db-wal").exists());
    }
    place.make(&mut daemon);
    daemon.kill();
    place.is_all_there();
}

/// Two FUSE mounts of one directory behave like two hosts: neither sees the other's locks.
#[test]
fn a_network_file_system_is_refused_unless_one_host_has_it_alone() {
    let place = Place::new();
    let far = place.path("far");
    std::fs::create_dir(&far).expect("folder");
    let run = |more: &str| {
        let config = place.seen_at(&far.join("token.db"), more);
        let script = format!(
            "bindfs {:?} {far:?}; $TOOL verify || code=$?; umount {far:?}; exit ${{code:-0}}",
            place.folder.path()
        );
        with_mounts(&script, &config)
    };
    let (fine, words) = run("");
    assert!(!fine && words.contains("one_host_only = true") && words.contains("local disk"), "{words}");
    let (fine, words) = run("one_host_only = true");
    assert!(fine && words.contains("0 faults"), "{words}");
}

#[test]
fn a_copy_of_the_file_alone_is_whole_when_all_programs_have_ended() {
    let mut place = Place::new();
    let (mut first, mut second) = (place.program(&place.config), place.program(&place.config));
    place.make(&mut first);
    place.make(&mut second);
    first.end();
    place.make(&mut second);
    // Before a fork, the file is closed without a checkpoint, so `C_Finalize` finds nothing open.
    assert_eq!(second.ask("fork now"), "true");
    second.end();
    assert!(!place.path("token.db-wal").exists(), "changes outside of the file");
    let copy = place.path("copy.db");
    std::fs::copy(place.path("token.db"), &copy).expect("copy");
    let mut program = place.program(&place.seen_at(&copy, ""));
    place.is_all_seen_by(&mut program);
    program.end();
    let (_, words) = said(&mut place.tool(&place.config, &["doctor", "--quick"]));
    assert!(words.contains("token.db together with token.db-wal"), "{words}");
}

#[test]
fn a_path_that_is_a_folder_or_in_one_that_is_closed_is_named() {
    let place = Place::new();
    place.is_refused(&place.seen_at(place.folder.path(), ""), "a directory");
    let closed = place.path("closed");
    std::fs::create_dir(&closed).expect("folder");
    let config = place.seen_at(&closed.join("token.db"), "");
    let script = format!(
        "chmod 755 {0:?} {0:?}/elsewhere; chmod 700 {closed:?}; chmod 644 {config:?}; \
         setpriv --reuid 65534 --regid 65534 --clear-groups $TOOL verify",
        place.folder.path()
    );
    let (fine, words) = with_mounts(&script, &config);
    assert!(!fine && words.contains("cannot look into"), "{words}");
}
