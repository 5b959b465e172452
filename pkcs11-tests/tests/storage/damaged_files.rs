//! Tests token files that are partly or wholly unusable: a missing or wrong seal key (which encrypts the file's key), a
//! newer format, read-only file systems and bit flips. Return codes are clear, nothing is lost, and corrupt data is
//! never returned.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::role;
use pkcs11_tests::{Module, PIN, RW, Result, SO_PIN, call, cheap_config, check};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::ptr::null_mut;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// The process has only one module, so one test runs at a time.
fn lock_module() -> MutexGuard<'static, ()> {
    static LOCK: Mutex<()> = Mutex::new(());
    LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Test fixture: the loaded PKCS#11 module, and a directory with a token and the module's log file.
struct DamagedTokenFixture {
    module: Module,
    folder: tempfile::TempDir,
    config: PathBuf,
}

const DATA_OBJECT_COUNT: usize = 12;
const PASSPHRASE: &str = "correct horse battery staple\n";

fn data_object_value(number: usize) -> Vec<u8> {
    format!("text of note {number} ").repeat(30).into_bytes()
}

impl DamagedTokenFixture {
    /// Creates a token with a user and `DATA_OBJECT_COUNT` private data objects, and finalises the library.
    fn new(extra: &str) -> DamagedTokenFixture {
        let (directory, config) = cheap_config();
        let text = std::fs::read_to_string(&config).expect("configuration");
        std::fs::write(&config, format!("log = {:?}\n{text}{extra}", directory.path().join("log")))
            .expect("configuration");
        std::fs::write(directory.path().join("words"), PASSPHRASE).expect("passphrase");
        let fixture = DamagedTokenFixture { module: Module::load(), folder: directory, config };
        let module = &fixture.module;
        module.initialize(&fixture.config).expect("C_Initialize");
        module.create_token();
        let session = module.user();
        for number in 0..DATA_OBJECT_COUNT {
            module.create(session, &data_object_template(number)).expect("note");
        }
        fixture.finalize();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn initialize(&self) {
        self.module.initialize(&self.config).expect("C_Initialize");
    }

    fn finalize(&self) {
        assert_eq!(call!(self.module, C_Finalize, null_mut()), CKR_OK);
    }

    fn token_info(&self) -> (CK_RV, CK_FLAGS) {
        let mut info = CK_TOKEN_INFO::default();
        (call!(self.module, C_GetTokenInfo, 0, &mut info), info.flags)
    }

    /// Checks that all test data objects are present and unchanged.
    fn assert_intact(&self, what: &str) {
        self.initialize();
        let session = self.module.session(RW).unwrap_or_else(|e| panic!("{what}: {e:#x}"));
        self.module.login(session, CKU_USER, PIN).unwrap_or_else(|e| panic!("{what}: {e:#x}"));
        assert_eq!(find_readable_objects(&self.module, session).len(), DATA_OBJECT_COUNT, "{what}");
        self.finalize();
    }

    /// Returns the contents of the module's log file, and empties the file.
    fn take_log(&self) -> String {
        let text = std::fs::read_to_string(self.path("log")).unwrap_or_default();
        let _ = std::fs::File::create(self.path("log"));
        text
    }

    fn run_verify(&self) -> (bool, String) {
        let mut command = cli::program();
        let ran = command.arg("verify").arg("--config").arg(&self.config).run();
        assert!(ran.status.code().is_some(), "strongroom verify died: {:?}", ran.status);
        let words = [ran.stdout, ran.stderr].concat();
        (ran.status.success(), String::from_utf8_lossy(&words).into_owned())
    }
}

fn data_object_template(at: usize) -> Vec<pkcs11_tests::keys::Attribute> {
    vec![
        number(CKA_CLASS, CKO_DATA),
        yes(CKA_TOKEN),
        yes(CKA_PRIVATE),
        bytes(CKA_LABEL, format!("note {at}").as_bytes()),
        bytes(CKA_VALUE, &data_object_value(at)),
    ]
}

/// Returns the indices of the test data objects that the module can read. Panics if any of them has altered contents.
fn find_readable_objects(module: &Module, session: CK_SESSION_HANDLE) -> Vec<usize> {
    let mut served = Vec::new();
    for at in 0..DATA_OBJECT_COUNT {
        let label = format!("note {at}");
        let Ok(found) = module.find(session, &[bytes(CKA_LABEL, label.as_bytes())]) else { continue };
        for object in found {
            let Ok(value) = module.attribute(session, object, CKA_VALUE) else { continue };
            assert_eq!(value, data_object_value(at), "the module returned an altered object");
            assert_eq!(module.attribute(session, object, CKA_PRIVATE), Ok(vec![CK_TRUE]));
            served.push(at);
        }
    }
    served
}

/// Checks an unusable token file: every call returns the same code, the slot still reports a token, and C_InitToken
/// destroys nothing.
fn assert_unusable(fixture: &DamagedTokenFixture, what: &str, word: &str) {
    let before = std::fs::read(fixture.path("token.db")).expect("token file");
    fixture.take_log();
    fixture.initialize();
    let mut slot = CK_SLOT_INFO::default();
    assert_eq!(call!(fixture.module, C_GetSlotInfo, 0, &mut slot), CKR_OK, "{what}");
    assert_ne!(slot.flags & CKF_TOKEN_PRESENT, 0, "{what}");
    assert_eq!(fixture.token_info().0, CKR_TOKEN_NOT_RECOGNIZED, "{what}");
    assert_eq!(fixture.module.session(RW), Err(CKR_TOKEN_NOT_RECOGNIZED), "{what}");
    assert_eq!(fixture.module.init_token(SO_PIN), Err(CKR_TOKEN_NOT_RECOGNIZED), "{what}");
    fixture.finalize();
    assert!(
        std::fs::read(fixture.path("token.db")).expect("token file") == before,
        "{what}: the file was touched"
    );
    let log = fixture.take_log();
    assert!(log.contains(word), "{what}: the log does not say {word:?}: {log}");
    let (fine, words) = fixture.run_verify();
    assert!(!fine && words.contains(word), "{what}: strongroom verify says {words}");
}

#[test]
fn missing_wrong_or_world_readable_seal_key_is_rejected() {
    let _guard = lock_module();
    let fixture = DamagedTokenFixture::new("");
    let seal = fixture.path("token.seal");
    let good = std::fs::read(&seal).expect("seal key");
    let put = |content: &[u8], mode: u32| {
        let _ = std::fs::remove_file(&seal);
        std::fs::write(&seal, content).expect("seal key");
        std::fs::set_permissions(&seal, PermissionsExt::from_mode(mode)).expect("mode");
    };
    std::fs::remove_file(&seal).expect("remove");
    assert_unusable(&fixture, "no seal key", "token.seal: No such file");
    assert!(!seal.exists(), "a new seal key must not be created for an existing token");
    put(&good, 0o644);
    assert_unusable(&fixture, "a seal key for all to read", "chmod 600");
    let mut other = good.clone();
    let last = other.len() - 2;
    other[last] = if other[last] == b'0' { b'1' } else { b'0' };
    put(&other, 0o600);
    assert_unusable(&fixture, "another seal key", "does not open");
    put(b"short\n", 0o600);
    assert_unusable(&fixture, "half a seal key", "not 64 hex digits");
    put(b"", 0o600);
    assert_unusable(&fixture, "an empty seal key", "not 64 hex digits");
    std::fs::remove_file(&seal).expect("remove");
    std::fs::create_dir(&seal).expect("create the directory");
    std::fs::set_permissions(&seal, PermissionsExt::from_mode(0o700)).expect("mode");
    assert_unusable(&fixture, "a folder for a seal key", "token.seal");
    std::fs::remove_dir(&seal).expect("remove");
    put(&good, 0o600);
    fixture.assert_intact("the seal key is back");
}

#[test]
fn missing_or_wrong_seal_passphrase_is_rejected() {
    let _guard = lock_module();
    let fixture = DamagedTokenFixture::new("[slot.seal]\npassphrase_file = \"words\"\n");
    let words = fixture.path("words");
    assert!(!fixture.path("token.seal").exists(), "a passphrase seal must not create a key file");
    fixture.assert_intact("sealed by a passphrase");
    std::fs::write(&words, "wrong horse\n").expect("passphrase");
    assert_unusable(&fixture, "a wrong passphrase", "does not open");
    std::fs::write(&words, "\n").expect("passphrase");
    assert_unusable(&fixture, "an empty passphrase", "empty");
    std::fs::remove_file(&words).expect("remove");
    assert_unusable(&fixture, "no passphrase", "words: No such file");
    let config = std::fs::read_to_string(&fixture.config).expect("configuration");
    std::fs::write(&fixture.config, config.replace("passphrase_file = \"words\"", "key_file = \"words\""))
        .expect("write");
    assert_unusable(&fixture, "a key file for a passphrase's token", "sealed by a passphrase");
    std::fs::write(&fixture.config, config).expect("write");
    std::fs::write(&words, PASSPHRASE).expect("passphrase");
    fixture.assert_intact("the passphrase is back");
}

#[test]
fn unsupported_formats_and_foreign_files_are_rejected() {
    let _guard = lock_module();
    let fixture = DamagedTokenFixture::new("");
    let file = fixture.path("token.db");
    let good = std::fs::read(&file).expect("token file");
    // SQLite's file header has `user_version` at offset 60 and `application_id` at offset 68.
    for (offset, value, word) in [
        (63, 200, "newer"),
        (60, 0x7f, "newer"),
        (63, 3, "has format 3, which only pre-release builds created"),
        (63, 2, "has format 2, which only pre-release builds created"),
        (63, 1, "has format 1, which only pre-release builds created"),
        (63, 0, "unknown format"),
        (68, 0x11, "not a Strongroom"),
    ] {
        let mut other = good.clone();
        other[offset] = value;
        std::fs::write(&file, &other).expect("write");
        assert_unusable(&fixture, &format!("header byte {offset} is {value}"), word);
    }
    std::fs::write(
        &file,
        b"a text file, and long enough to be taken for one of SQLite's by its size alone ....".repeat(9),
    )
    .expect("write");
    assert_unusable(&fixture, "a text file", "not a token file");
    std::fs::write(&file, &good).expect("write");
    fixture.assert_intact("the file is back");
}

/// Child process without write access to the token. It first drops root privileges, if it has them.
#[test]
#[ignore = "a role of the test below"]
fn role_reader() {
    let module = Module::load();
    // SAFETY: these calls take no pointers, and no other thread is active while the user ID changes.
    unsafe {
        if libc::geteuid() == 0 {
            assert_eq!((libc::setgid(65534), libc::setuid(65534)), (0, 0));
        }
    }
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let mut info = CK_TOKEN_INFO::default();
    assert_eq!(call!(module, C_GetTokenInfo, 0, &mut info), CKR_OK);
    assert_ne!(info.flags & CKF_WRITE_PROTECTED, 0, "{:x}", info.flags);
    assert_eq!(module.init_token(SO_PIN), Err(CKR_TOKEN_WRITE_PROTECTED));
    let session = module.session(RW).expect("session");
    assert_eq!(module.login(session, CKU_USER, b"wrong-pin"), Err(CKR_PIN_INCORRECT));
    module.login(session, CKU_USER, PIN).expect("login");
    let served = find_readable_objects(&module, session);
    assert_eq!(served.len(), DATA_OBJECT_COUNT, "{served:?}");
    let object = module.find(session, &[bytes(CKA_LABEL, b"note 1")]).expect("find")[0];
    let mut label = bytes(CKA_LABEL, b"x");
    let mut list =
        [CK_ATTRIBUTE { type_: CKA_LABEL, pValue: label.bytes.as_mut_ptr().cast(), ulValueLen: 1 }];
    let mut copy = 0;
    let (pin, length) = (PIN.as_ptr().cast_mut(), PIN.len() as CK_ULONG);
    let refused: [Result<()>; 5] = [
        module.create(session, &data_object_template(99)).map(drop),
        module.destroy(session, object),
        check(call!(module, C_SetAttributeValue, session, object, list.as_mut_ptr(), 1)),
        check(call!(module, C_CopyObject, session, object, list.as_mut_ptr(), 1, &mut copy)),
        check(call!(module, C_SetPIN, session, pin, length, pin, length)),
    ];
    assert_eq!(refused, [Err(CKR_TOKEN_WRITE_PROTECTED); 5]);
    module
        .generate(session, CKM_AES_KEY_GEN, &[number(CKA_VALUE_LEN, 32)])
        .expect("a session key needs no disk");
    assert_eq!(find_readable_objects(&module, session).len(), DATA_OBJECT_COUNT);
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
}

fn check_read_only_access(fixture: &DamagedTokenFixture, what: &str, files: u32, directory: u32) {
    let mode = |path: &Path, mode: u32| {
        std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).expect("mode");
    };
    // SAFETY: `geteuid` takes no arguments and has no preconditions.
    let root = unsafe { libc::geteuid() } == 0;
    for entry in std::fs::read_dir(fixture.folder.path()).expect("read the directory") {
        let path = entry.expect("entry").path();
        mode(&path, if path.ends_with("token.seal") { 0o400 } else { files });
        if root {
            chown(&path, Some(65534), Some(65534)).expect("chown");
        }
    }
    if root {
        chown(fixture.folder.path(), Some(65534), Some(65534)).expect("chown");
    }
    mode(fixture.folder.path(), directory);
    let mut command = role::command("role_reader");
    let ran = command.env("STRONGROOM_CONFIG", &fixture.config).output().expect("run");
    mode(fixture.folder.path(), 0o700);
    let words = String::from_utf8_lossy(&ran.stderr);
    assert!(ran.status.success(), "{what}: {words}");
}

#[test]
fn read_only_token_is_usable_but_write_protected() {
    let _guard = lock_module();
    let fixture = DamagedTokenFixture::new("");
    std::fs::remove_file(fixture.path("log")).expect("remove the log file");
    let config = std::fs::read_to_string(&fixture.config).expect("configuration");
    std::fs::write(&fixture.config, config.split_once('\n').expect("lines").1).expect("configuration");
    for (what, files, directory) in [
        ("a read-only file in a read-only folder", 0o400, 0o500),
        ("a read-only file in a folder that can be written", 0o400, 0o700),
    ] {
        check_read_only_access(&fixture, what, files, directory);
    }
    // Also test a read-only copy taken while the token was open, so that the latest commits are only in its SQLite WAL.
    std::fs::set_permissions(fixture.path("token.db"), PermissionsExt::from_mode(0o600)).expect("mode");
    fixture.initialize();
    let session = fixture.module.session(RW).expect("session");
    fixture.module.login(session, CKU_USER, PIN).expect("login");
    let one = fixture.module.find(session, &[bytes(CKA_LABEL, b"note 3")]).expect("find")[0];
    fixture.module.destroy(session, one).expect("destroy");
    // Only a long run of writes stays in the WAL.
    for other in 100..110 {
        fixture.module.create(session, &data_object_template(other)).expect("note");
    }
    fixture.module.create(session, &data_object_template(3)).expect("note");
    let copies = ["token.db", "token.db-wal", "token.seal", "config.toml"];
    let taken: Vec<_> =
        copies.map(|name| std::fs::read(fixture.path(name)).expect(name)).into_iter().collect();
    assert!(!taken[1].is_empty(), "the WAL is empty");
    fixture.finalize();
    let copy = DamagedTokenFixture {
        module: Module::load(),
        folder: tempfile::tempdir().expect("temporary directory"),
        config: PathBuf::new(),
    };
    let copy = DamagedTokenFixture { config: copy.path("config.toml"), ..copy };
    for (name, content) in copies.iter().zip(taken) {
        std::fs::write(copy.path(name), content).expect("write");
    }
    check_read_only_access(&copy, "a copy with its log", 0o400, 0o500);
}

/// Flips one bit at every `stride`-th byte of a token file, one flip per run. Each flip must be harmless or detected by
/// `strongroom verify`, and the module must never crash or return corrupt data. Returns (flips made, flips detected).
fn flip_bits(fixture: &DamagedTokenFixture, file: &str, stride: usize, others: &[&str]) -> (usize, usize) {
    let keep: Vec<_> = [&[file], others]
        .concat()
        .iter()
        .map(|name| (fixture.path(name), std::fs::read(fixture.path(name)).ok()))
        .collect();
    let clean = keep[0].1.clone().expect("the file");
    let (mut flipped, mut noticed) = (0, 0);
    for offset in (0..clean.len()).step_by(stride) {
        for (path, content) in &keep {
            match content {
                Some(content) => std::fs::write(path, content).expect("write"),
                None => drop(std::fs::remove_file(path)),
            }
        }
        let mut altered = clean.clone();
        altered[offset] ^= 1 << (offset / stride % 8);
        std::fs::write(&keep[0].0, &altered).expect("write");
        let what = format!("a bit of byte {offset} of {file}");
        let (fine, words) = fixture.run_verify();
        fixture.initialize();
        let served = match fixture.module.session(RW) {
            Err(code) => Err(code),
            Ok(session) => fixture
                .module
                .login(session, CKU_USER, PIN)
                .map(|()| find_readable_objects(&fixture.module, session)),
        };
        fixture.finalize();
        match served {
            Ok(served) if served.len() == DATA_OBJECT_COUNT => {}
            Ok(served) => assert!(!fine, "{what}: only {served:?} are readable, but verify passed: {words}"),
            Err(code) => {
                let known = [
                    CKR_DEVICE_ERROR,
                    CKR_TOKEN_NOT_RECOGNIZED,
                    CKR_PIN_INCORRECT,
                    CKR_USER_PIN_NOT_INITIALIZED,
                ];
                assert!(known.contains(&code), "{what}: {code:#x}");
                assert!(!fine, "{what}: {code:#x}, but verify passed: {words}");
            }
        }
        (flipped, noticed) = (flipped + 1, noticed + usize::from(!fine));
    }
    for (path, content) in keep {
        match content {
            Some(content) => std::fs::write(path, content).expect("write"),
            None => drop(std::fs::remove_file(path)),
        }
    }
    (flipped, noticed)
}

#[test]
fn bit_flips_are_detected_or_harmless() {
    let _guard = lock_module();
    let fixture = DamagedTokenFixture::new("");
    let (flipped, noticed) = flip_bits(&fixture, "token.db", 149, &["token.db-wal", "token.db-shm"]);
    assert!(flipped > 300 && noticed > flipped / 5, "only {noticed} of {flipped} bit flips were detected");
    fixture.assert_intact("put back");
}

/// Writes must fail once the token file has been moved or replaced. SQLite by itself would keep writing to the old file
/// without an error.
#[test]
fn moved_or_replaced_token_file_rejects_writes() {
    let _guard = lock_module();
    let fixture = DamagedTokenFixture::new("");
    fixture.initialize();
    let (module, session) = (&fixture.module, fixture.module.user());
    let third = module.find(session, &[bytes(CKA_LABEL, b"note 3")]).expect("find")[0];
    let names = ["token.db", "token.db-wal", "token.db-shm"];
    let refused = |word: &str| {
        fixture.take_log();
        assert_eq!(
            module.create(session, &data_object_template(0)),
            Err(CKR_DEVICE_REMOVED),
            "{word}: create"
        );
        assert_eq!(module.destroy(session, third), Err(CKR_DEVICE_REMOVED), "{word}: destroy");
        assert!(fixture.take_log().contains(word), "the log does not say {word:?}");
        let mut session_object = data_object_template(0);
        session_object.remove(1);
        module.create(session, &session_object).expect("a session object should not need the token file");
    };
    std::fs::create_dir(fixture.path("away")).expect("create the directory");
    for name in names {
        std::fs::rename(fixture.path(name), fixture.path("away").join(name)).expect(name);
    }
    refused("was removed");
    std::fs::copy(fixture.path("away").join(names[0]), fixture.path(names[0])).expect("copy");
    refused("another file");
    for name in names {
        std::fs::rename(fixture.path("away").join(name), fixture.path(name)).expect(name);
    }
    module.destroy(session, third).expect("destroy");
    module.create(session, &data_object_template(3)).expect("create");
    fixture.finalize();
    fixture.assert_intact("back again");
}
