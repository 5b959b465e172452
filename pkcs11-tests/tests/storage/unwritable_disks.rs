//! Tests read-only access to a token file that other processes write, and full disks. Read-only processes see every
//! change. A full disk neither locks users out nor allows unlimited password guessing.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::role::{self, Role};
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, check};
use std::collections::HashMap;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::ptr::null_mut;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const NOBODY_UID: u32 = 65534;
const CKR_OK_TEXT: &str = "0x0";

fn format_result(result: pkcs11_tests::Result<()>) -> String {
    format!("{:#x}", result.err().unwrap_or(CKR_OK))
}

fn format_code(code: CK_RV) -> String {
    format!("{code:#x}")
}

fn generate_key(module: &Module, session: CK_SESSION_HANDLE, label: &str) -> pkcs11_tests::Result<()> {
    let uses = [CKA_TOKEN, CKA_PRIVATE, CKA_SIGN].map(yes);
    let named = [number(CKA_VALUE_LEN, 32), bytes(CKA_LABEL, label.as_bytes())];
    module.generate(session, CKM_AES_KEY_GEN, &[&uses[..], &named].concat()).map(drop)
}

fn sign(module: &Module, session: CK_SESSION_HANDLE, key: CK_OBJECT_HANDLE) -> pkcs11_tests::Result<()> {
    let mut cmac = CK_MECHANISM { mechanism: CKM_AES_CMAC, pParameter: null_mut(), ulParameterLen: 0 };
    check(call!(module, C_SignInit, session, &mut cmac, key))?;
    let (mut data, mut signature, mut length) = ([1; 32], [0; 16], 16);
    check(call!(module, C_Sign, session, data.as_mut_ptr(), 32, signature.as_mut_ptr(), &mut length))
}

/// Child process: an application that uses the token. It searches for each key once and then caches its handle.
#[test]
#[ignore = "a role of the tests below"]
fn role_client() {
    let module = Module::load();
    let (mut session, mut keys) = (0, HashMap::new());
    role::serve_requests(|word, rest| match word {
        "as" => {
            let user = rest.parse().expect("a numeric user ID");
            // SAFETY: these calls take no pointers, and no other thread is active while the user ID changes.
            format_code(unsafe { libc::setgid(user) | libc::setuid(user) } as CK_RV)
        }
        "login" => format_result((|| {
            if session == 0 {
                let _ = call!(module, C_Initialize, null_mut());
                session = module.session(RW)?;
            }
            let _ = call!(module, C_Logout, session);
            module.login(session, CKU_USER, rest.as_bytes())
        })()),
        "sign" => format_result((|| {
            let label = bytes(CKA_LABEL, rest.as_bytes());
            let key = match keys.get(rest) {
                Some(key) => *key,
                None => *module.find(session, &[label])?.first().ok_or(CKR_KEY_HANDLE_INVALID)?,
            };
            keys.insert(rest.to_owned(), key);
            sign(&module, session, key)
        })()),
        "make" => format_result(generate_key(&module, session, rest)),
        other => panic!("{other}?"),
    });
}

/// Sends the command `words` to the child process until it replies with the code `expected`. Panics after 20 seconds.
fn wait_for_code(client: &mut Role, words: &str, expected: CK_RV) {
    let began = Instant::now();
    loop {
        let result = client.request(words);
        if result == format_code(expected) {
            return;
        }
        assert!(began.elapsed() < Duration::from_secs(20), "{words}: still {result}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Test fixture: a token with a user and keys, not currently open. It holds a lock, because the tests share one loaded
/// module.
struct DiskFixture {
    module: Module,
    folder: PathBuf,
    _guard: MutexGuard<'static, ()>,
}

impl DiskFixture {
    fn new(directory: &Path, keys: &[&str]) -> DiskFixture {
        let text = "[[slot]]\nid = 0\npath = \"token.db\"\nmax_failures = 4\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n";
        std::fs::write(directory.join("config.toml"), text).expect("configuration");
        static MODULE_LOCK: Mutex<()> = Mutex::new(());
        let guard = MODULE_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let fixture = DiskFixture { module: Module::load(), folder: directory.to_owned(), _guard: guard };
        fixture.module.initialize(&fixture.config()).expect("C_Initialize");
        fixture.module.create_token();
        let session = fixture.module.user();
        keys.iter().for_each(|key| generate_key(&fixture.module, session, key).expect("key"));
        fixture.close();
        fixture
    }

    fn config(&self) -> PathBuf {
        self.folder.join("config.toml")
    }

    fn open(&self) -> CK_SESSION_HANDLE {
        self.module.initialize(&self.config()).expect("C_Initialize");
        self.module.user()
    }

    fn close(&self) {
        check(call!(self.module, C_Finalize, null_mut())).expect("C_Finalize");
    }

    fn destroy(&self, session: CK_SESSION_HANDLE, label: &str) {
        let key = self.module.find(session, &[bytes(CKA_LABEL, label.as_bytes())]).expect("find")[0];
        self.module.destroy(session, key).expect("destroy");
    }

    fn set_mode(&self, name: &str, mode: u32) {
        std::fs::set_permissions(self.folder.join(name), PermissionsExt::from_mode(mode)).expect(name);
    }

    /// Gives the Unix user `nobody` read access to the token, and writes a configuration for that user with its own
    /// copy of the token's unlock key. Returns the configuration's path.
    fn read_only_user_config(&self) -> PathBuf {
        let reader_directory = self.folder.join("theirs");
        std::fs::create_dir(&reader_directory).expect("create the directory");
        let text = std::fs::read_to_string(self.config()).expect("configuration");
        let token = format!("{:?}", self.folder.join("token.db"));
        let text = format!(
            "log = {:?}\n{text}[slot.seal]\nkey_file = \"token.seal\"\n",
            reader_directory.join("log")
        );
        std::fs::write(reader_directory.join("config.toml"), text.replace("\"token.db\"", &token))
            .expect("configuration");
        std::fs::copy(self.folder.join("token.seal"), reader_directory.join("token.seal")).expect("seal key");
        for name in ["", "config.toml", "token.seal"] {
            chown(reader_directory.join(name), Some(NOBODY_UID), Some(NOBODY_UID))
                .expect("these tests need root");
        }
        self.set_mode("", 0o755);
        self.set_mode("token.db", 0o644);
        reader_directory.join("config.toml")
    }
}

#[test]
fn read_only_unix_user_sees_every_change() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let fixture = DiskFixture::new(directory.path(), &["first", "second", "third", "last"]);
    let mut reader = Role::start(&fixture.read_only_user_config(), "role_client");
    assert_eq!(reader.request(&format!("as {NOBODY_UID}")), CKR_OK_TEXT);
    let pin = std::str::from_utf8(PIN).expect("text");
    assert_eq!(reader.request(&format!("login {pin}")), CKR_OK_TEXT);
    for key in ["first", "second", "third", "last"] {
        assert_eq!(reader.request(&format!("sign {key}")), CKR_OK_TEXT, "{key}");
    }
    // The read-only process must see changes both while the writer keeps the token open, and after it has closed the
    // token.
    let session = fixture.open();
    fixture.destroy(session, "first");
    wait_for_code(&mut reader, "sign first", CKR_KEY_HANDLE_INVALID);
    fixture.destroy(session, "second");
    wait_for_code(&mut reader, "sign second", CKR_KEY_HANDLE_INVALID);
    fixture.module.set_pin(session, PIN, b"another-pin").expect("C_SetPIN");
    assert_eq!(reader.request(&format!("login {pin}")), format_code(CKR_PIN_INCORRECT));
    assert_eq!(reader.request("login another-pin"), CKR_OK_TEXT);
    assert_eq!(reader.request("sign third"), CKR_OK_TEXT);
    fixture.module.set_pin(session, b"another-pin", PIN).expect("C_SetPIN");
    fixture.close();
    let session = fixture.open();
    fixture.destroy(session, "third");
    fixture.close();
    wait_for_code(&mut reader, "sign third", CKR_KEY_HANDLE_INVALID);
    assert_eq!(reader.request(&format!("login {pin}")), CKR_OK_TEXT);
    assert_eq!(reader.request("sign last"), CKR_OK_TEXT);
    assert_eq!(reader.request("make new"), format_code(CKR_TOKEN_WRITE_PROTECTED));
    reader.finish();
    for entry in std::fs::read_dir(directory.path()).expect("read the directory").flatten() {
        let owned_by_reader = entry.metadata().expect("entry").uid() == NOBODY_UID;
        assert_eq!(
            owned_by_reader,
            entry.file_name() == "theirs",
            "unexpected owner of {:?}: the reader must create no token files",
            entry.file_name()
        );
    }
}

#[test]
fn unreadable_wal_makes_the_token_unavailable() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let fixture = DiskFixture::new(directory.path(), &["key"]);
    // SQLite's WAL and WAL index are created with the token file's current mode.
    let session = fixture.open();
    // An empty WAL need not be read.
    while directory.path().join("token.db-wal").metadata().expect("the WAL").len() == 0 {
        generate_key(&fixture.module, session, "another").expect("key");
    }
    let config = fixture.read_only_user_config();
    let mut reader = Role::start(&config, "role_client");
    assert_eq!(reader.request(&format!("as {NOBODY_UID}")), CKR_OK_TEXT);
    let login = format!("login {}", std::str::from_utf8(PIN).expect("text"));
    assert_eq!(reader.request(&login), format_code(CKR_TOKEN_NOT_RECOGNIZED));
    let log = std::fs::read_to_string(config.with_file_name("log")).expect("log");
    assert!(log.contains("token.db-wal: this user cannot read this file") && log.contains("chmod"), "{log}");
    fixture.set_mode("token.db-wal", 0o644);
    fixture.set_mode("token.db-shm", 0o644);
    assert_eq!(reader.request(&login), CKR_OK_TEXT);
    assert_eq!(reader.request("sign another"), CKR_OK_TEXT);
    reader.finish();
    fixture.close();
}

/// Runs an ignored test of this file in a new mount namespace.
fn run_in_mount_namespace(name: &str) {
    let ran = Command::new("unshare")
        .arg("--mount")
        .arg(std::env::current_exe().expect("this program"))
        .args(role::arguments(name))
        .output()
        .expect("unshare");
    let words = [ran.stdout, ran.stderr].concat();
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&words));
}

fn mount(arguments: &[&str], at: &Path) {
    let done = Command::new("mount").args(arguments).arg(at).status().expect("mount");
    assert!(done.success(), "mount {arguments:?}");
}

#[test]
fn open_token_survives_read_only_and_writable_remounts() {
    run_in_mount_namespace("role_mounts");
}

#[test]
#[ignore = "runs in a namespace of its own"]
fn role_mounts() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let (here, there) = (directory.path().join("here"), directory.path().join("there"));
    [&here, &there]
        .iter()
        .for_each(|directory| std::fs::create_dir(directory).expect("create the directory"));
    let fixture = DiskFixture::new(&here, &["first", "second"]);
    let show_read_only = || {
        mount(&["--bind", here.to_str().expect("path")], &there);
        mount(&["-o", "remount,bind,ro"], &there);
    };
    show_read_only();
    let mut client = Role::start(&there.join("config.toml"), "role_client");
    let login = format!("login {}", std::str::from_utf8(PIN).expect("text"));
    assert_eq!(client.request(&login), CKR_OK_TEXT);
    assert_eq!(client.request("sign first"), CKR_OK_TEXT);
    assert_eq!(client.request("make new"), format_code(CKR_TOKEN_WRITE_PROTECTED));
    let session = fixture.open();
    fixture.destroy(session, "first");
    wait_for_code(&mut client, "sign first", CKR_KEY_HANDLE_INVALID);
    mount(&["-o", "remount,bind,rw"], &there);
    assert_eq!(client.request("make new"), CKR_OK_TEXT);
    assert_eq!(client.request("sign new"), CKR_OK_TEXT);
    show_read_only();
    assert_eq!(client.request("make newer"), format_code(CKR_TOKEN_WRITE_PROTECTED));
    assert_eq!(client.request(&login), CKR_OK_TEXT);
    fixture.destroy(session, "new");
    wait_for_code(&mut client, "sign new", CKR_KEY_HANDLE_INVALID);
    assert_eq!(client.request("sign second"), CKR_OK_TEXT);
    client.finish();
    fixture.close();
}

/// Fills the disk to the last byte.
fn fill_disk(directory: &Path) {
    let mut file =
        std::fs::OpenOptions::new().append(true).create(true).open(directory.join("filler")).expect("file");
    for size in [1 << 20, 1 << 12, 1] {
        while file.write_all(&vec![1; size]).is_ok() {}
    }
}

/// Fills the disk, except for this many bytes.
fn fill_disk_leaving(directory: &Path, free_bytes: usize) {
    let spare = directory.join("spare");
    std::fs::write(&spare, vec![1u8; free_bytes]).expect("spare");
    fill_disk(directory);
    std::fs::remove_file(&spare).expect("spare");
}

#[test]
fn full_disk_allows_logins_and_counts_failures() {
    run_in_mount_namespace("role_full_disk");
}

#[test]
#[ignore = "runs in a namespace of its own"]
fn role_full_disk() {
    let disk = tempfile::tempdir().expect("temporary directory");
    mount(&["-t", "tmpfs", "-o", "size=16m", "tmpfs"], disk.path());
    let fixture = DiskFixture::new(disk.path(), &["key"]);
    // Each login runs in a new process, after refilling any space that the previous one freed.
    let login = |pin: &[u8], more: &[(&str, CK_RV)]| {
        fill_disk(disk.path());
        let mut client = Role::start(&fixture.config(), "role_client");
        let result = client.request(&format!("login {}", std::str::from_utf8(pin).expect("text")));
        for (words, expected) in more {
            assert_eq!(client.request(words), format_code(*expected), "{words}");
        }
        client.finish();
        result
    };
    for _ in 0..3 {
        assert_eq!(login(PIN, &[("sign key", CKR_OK), ("make new", CKR_DEVICE_MEMORY)]), CKR_OK_TEXT);
    }
    let mut doctor = Command::new(pkcs11_tests::tool_path());
    let ran =
        doctor.arg("--config").arg(fixture.config()).args(["doctor", "--quick"]).output().expect("doctor");
    assert!(String::from_utf8_lossy(&ran.stdout).contains("the disk is full"), "{ran:?}");
    for guess in 0..4 {
        assert_eq!(login(format!("wrong-{guess}").as_bytes(), &[]), format_code(CKR_PIN_INCORRECT));
    }
    assert_eq!(login(PIN, &[]), format_code(CKR_PIN_LOCKED));
    // Free the disk, and unlock the user as an officer. This also recreates the reserve file, which holds disk space
    // for recording failed logins.
    std::fs::remove_file(disk.path().join("filler")).expect("filler");
    fixture.module.initialize(&fixture.config()).expect("C_Initialize");
    let session = fixture.module.session(RW).expect("session");
    fixture.module.login(session, CKU_SO, SO_PIN).expect("officer");
    fixture.module.init_pin(session, PIN).expect("C_InitPIN");
    fixture.close();
    // Without the file that reserves disk space, a full disk cannot record failed logins. The token must then refuse to
    // check any password.
    std::fs::remove_file(disk.path().join("token.db-reserve")).expect("reserve");
    let (right, wrong) = (login(PIN, &[]), login(b"a-wrong-one", &[]));
    assert_eq!((right, wrong), (format_code(CKR_DEVICE_MEMORY), format_code(CKR_DEVICE_MEMORY)));
    std::fs::remove_file(disk.path().join("filler")).expect("filler");
    // A PIN of the form `name:password` that names no user has its own failure count.
    let session = fixture.open();
    fixture.module.set_pin(session, PIN, b"abc:secret").expect("C_SetPIN");
    fixture.close();
    assert_eq!(login(b"abc:secret", &[]), CKR_OK_TEXT);
    for pin in ["abc:wrong-0", "abc:wrong-1", "abc:wrong-2", "abc:wrong-3", "abc:secret"] {
        assert_eq!(login(pin.as_bytes(), &[]), format_code(CKR_PIN_INCORRECT), "{pin}");
    }
}

fn log_in_from_new_process(config: &Path, pin: &str) -> String {
    let mut client = Role::start(config, "role_client");
    let result = client.request(&format!("login {pin}"));
    client.finish();
    result
}

#[test]
fn sparse_copy_of_the_reserve_is_allocated_again() {
    run_in_mount_namespace("role_sparse_reserve");
}

#[test]
#[ignore = "runs in a namespace of its own"]
fn role_sparse_reserve() {
    let disk = tempfile::tempdir().expect("temporary directory");
    mount(&["-t", "tmpfs", "-o", "size=16m", "tmpfs"], disk.path());
    let fixture = DiskFixture::new(disk.path(), &[]);
    let reserve = std::fs::File::create(disk.path().join("token.db-reserve")).expect("reserve");
    reserve.set_len(1 << 20).expect("a sparse file");
    let login = |pin| log_in_from_new_process(&fixture.config(), pin);
    let pin = std::str::from_utf8(PIN).expect("text");
    assert_eq!(login(pin), CKR_OK_TEXT);
    fill_disk(disk.path());
    assert_eq!(login("a-wrong-one"), format_code(CKR_PIN_INCORRECT));
    assert_eq!(login(pin), CKR_OK_TEXT);
}

#[test]
fn correct_password_is_accepted_only_if_a_wrong_one_would_be_counted() {
    run_in_mount_namespace("role_short_reserve");
}

#[test]
#[ignore = "runs in a namespace of its own"]
fn role_short_reserve() {
    let original = tempfile::tempdir().expect("temporary directory");
    let _fixture = DiskFixture::new(original.path(), &[]);
    std::fs::write(original.path().join("token.db-reserve"), []).expect("reserve");
    let disk = tempfile::tempdir().expect("temporary directory");
    mount(&["-t", "tmpfs", "-o", "size=2m,mode=700", "tmpfs"], disk.path());
    let log_in_to_copy = |pin: &str, free_bytes| {
        let copy = disk.path().join("token");
        Command::new("cp").arg("-a").arg(original.path()).arg(&copy).expect_success();
        fill_disk_leaving(disk.path(), free_bytes);
        let result = log_in_from_new_process(&copy.join("config.toml"), pin);
        std::fs::remove_file(disk.path().join("filler")).expect("filler");
        std::fs::remove_dir_all(&copy).expect("remove the copy");
        result
    };
    let pin = std::str::from_utf8(PIN).expect("text");
    let mut was_accepted = Vec::new();
    for free_bytes in (0..160 << 10).step_by(4 << 10).chain((160 << 10..1 << 20).step_by(32 << 10)) {
        let (right, wrong) = (log_in_to_copy(pin, free_bytes), log_in_to_copy("a-wrong-one", free_bytes));
        let expected = if right == CKR_OK_TEXT { format_code(CKR_PIN_INCORRECT) } else { right.clone() };
        assert_eq!(wrong, expected, "with {free_bytes} free bytes");
        was_accepted.push(right == CKR_OK_TEXT);
    }
    assert!(was_accepted.contains(&true) && was_accepted.contains(&false), "{was_accepted:?}");
}

#[test]
fn disk_that_is_too_full_for_a_checkpoint_loses_nothing() {
    run_in_mount_namespace("role_no_space_for_a_checkpoint");
}

#[test]
#[ignore = "runs in a namespace of its own"]
fn role_no_space_for_a_checkpoint() {
    let original = tempfile::tempdir().expect("temporary directory");
    let _fixture = DiskFixture::new(original.path(), &[]);
    let disk = tempfile::tempdir().expect("temporary directory");
    mount(&["-t", "tmpfs", "-o", "size=16m,mode=700", "tmpfs"], disk.path());
    let copy = disk.path().join("token");
    let mut warnings = 0;
    for free_bytes in (32 << 10..200 << 10).step_by(4 << 10) {
        Command::new("cp").arg("-a").arg(original.path()).arg(&copy).expect_success();
        fill_disk_leaving(disk.path(), free_bytes);
        let created = command_in(&copy, "key create new --type RSA-2048").run();
        std::fs::remove_file(disk.path().join("filler")).expect("filler");
        if created.status.success() && copy.join("token.db-wal").metadata().is_ok_and(|wal| wal.len() > 0) {
            cli::assert_contains(
                &cli::combined_output(&created),
                "disk is full): copy only both files together",
            );
            warnings += 1;
        }
        assert_eq!(command_in(&copy, "key info new").run().status.success(), created.status.success());
        command_in(&copy, "verify").expect_success();
        std::fs::remove_dir_all(&copy).expect("remove the copy");
    }
    assert!(warnings > 0, "no checkpoint has run out of space");
}

#[test]
fn nearly_full_disk_reports_partial_changes() {
    run_in_mount_namespace("role_nearly_full_disk");
}

#[test]
#[ignore = "runs in a namespace of its own"]
fn role_nearly_full_disk() {
    let original = tempfile::tempdir().expect("temporary directory");
    let _fixture = DiskFixture::new(original.path(), &[]);
    command_in(original.path(), "key create pair").expect_success();

    let seal_key = |directory: &Path| std::fs::read(directory.join("token.seal")).expect("seal key");
    let has_new_key = |copy: &Path| seal_key(copy) != seal_key(original.path());
    cli::assert_contains(&fail_halfway(original.path(), "seal rotate", has_new_key), "may have a new key");

    let has_date = |copy: &Path| command_in(copy, "key info pair").expect_success().contains("2020-01-01");
    let line = "key set-validity pair --until 2020-01-01 --with-public";
    cli::assert_contains(&fail_halfway(original.path(), line, has_date), "but not those of a public key");
}

fn command_in(directory: &Path, line: &str) -> Command {
    cli::strongroom(&directory.join("config.toml"), &cli::words(line))
}

/// Runs a command on copies of a token with more and more free space, until it fails after a change. Checks that
/// repeating it succeeds, and returns the failure's message.
fn fail_halfway(original: &Path, line: &str, is_changed: impl Fn(&Path) -> bool) -> String {
    let disk = tempfile::tempdir().expect("temporary directory");
    mount(&["-t", "tmpfs", "-o", "size=16m,mode=700", "tmpfs"], disk.path());
    let copy = disk.path().join("token");
    for free_bytes in (0..1 << 20).step_by(4 << 10) {
        Command::new("cp").arg("-a").arg(original).arg(&copy).expect_success();
        // A reader keeps the command from emptying the WAL, so that each of its writes needs more space.
        let reader = rusqlite::Connection::open(copy.join("token.db")).expect("open");
        reader.execute_batch("BEGIN; SELECT count(*) FROM meta").expect("a read");
        fill_disk_leaving(disk.path(), free_bytes);
        let message = command_in(&copy, line).expect_failure();
        drop(reader);
        std::fs::remove_file(disk.path().join("filler")).expect("filler");
        if is_changed(&copy) {
            command_in(&copy, line).expect_success();
            return message;
        }
        std::fs::remove_dir_all(&copy).expect("remove the copy");
    }
    panic!("`{line}` never changed the token");
}
