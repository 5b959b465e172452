//! Tests that `strongroom crypto` streams files larger than its memory, both in process and through a service, and
//! handles a lack of disk space.

use pkcs11_tests::cli::{CliFixture, RunCommand};
use pkcs11_tests::service::Service;
use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// The size of the test files, in MiB. The debug build takes about a second per gigabyte.
const FILE_SIZE_MIB: usize = 80;

/// The limit on the command's resident memory, in KiB.
const MAX_MEMORY_KIB: i64 = 64 << 10;

struct LargeFileFixture {
    vault: CliFixture,
    _service: Service,
}

impl LargeFileFixture {
    fn new() -> LargeFileFixture {
        let vault = CliFixture::new();
        let service = Service::start(&vault.path("strongroom.toml"));
        // Write the file 1 MiB at a time, because child processes inherit this process's peak memory figure.
        let mut file = File::create(vault.path("long")).expect("a file");
        (0..FILE_SIZE_MIB).for_each(|number| file.write_all(&vec![number as u8; 1 << 20]).expect("a part"));
        LargeFileFixture { vault, _service: service }
    }

    fn command(&self, config: &str, line: &str) -> Command {
        let mut command = self.vault.command(&line.split(' ').collect::<Vec<_>>());
        command.env("STRONGROOM_CONFIG", config);
        command
    }

    /// Runs a command that must succeed within the memory limit.
    fn run_within_memory_limit(&self, config: &str, line: &str) {
        let mut child = self.command(config, line).stdout(Stdio::null()).spawn().expect("strongroom");
        let (mut status, mut used) = (0, std::mem::MaybeUninit::<libc::rusage>::zeroed());
        // SAFETY: waits for the child; both pointers refer to locals.
        let used = unsafe {
            assert_eq!(libc::wait4(child.id() as i32, &mut status, 0, used.as_mut_ptr()), child.id() as i32);
            used.assume_init()
        };
        // `wait4` has already reaped the child, so the result is ignored.
        let _ = child.wait();
        assert_eq!(status, 0, "{config}: {line}");
        assert!(used.ru_maxrss < MAX_MEMORY_KIB, "{config}: {line}: {} KiB", used.ru_maxrss);
    }

    fn files_are_equal(&self, one: &str, other: &str) -> bool {
        let same = Command::new("cmp").args(["-s", one, other]).current_dir(self.vault.directory()).status();
        same.expect("cmp").success()
    }
}

#[test]
fn a_file_of_any_length_needs_little_memory_near_and_at_a_service() {
    let fixture = LargeFileFixture::new();
    let configs = ["strongroom.toml", "client.toml"];
    for line in ["key create aes --type AES-256", "key create rsa --type RSA-2048", "key create ec"] {
        fixture.run_within_memory_limit(configs[0], line);
    }
    for (first_config, second_config) in [(configs[0], configs[1]), (configs[1], configs[0])] {
        // Encrypt in process and decrypt through the service, and vice versa.
        for mechanism in ["aes-gcm", "aes-cbc-pad", "aes-ctr"] {
            fixture.run_within_memory_limit(
                first_config,
                &format!("crypto encrypt aes -m {mechanism} --data-path long --out sealed"),
            );
            fixture.run_within_memory_limit(
                second_config,
                &format!("crypto decrypt aes -m {mechanism} --data-path sealed --out opened"),
            );
            assert!(fixture.files_are_equal("long", "opened"), "{mechanism}");
        }
        for key in ["rsa", "ec"] {
            fixture.run_within_memory_limit(
                first_config,
                &format!("crypto sign {key} --data-path long --out signature"),
            );
            fixture.run_within_memory_limit(
                second_config,
                &format!("crypto verify {key} --data-path long --signature-path signature"),
            );
        }
    }
    let digest = fixture.command(configs[1], "crypto hash -m sha256 --data-path long").run().stdout;
    let right = Command::new("sha256sum").arg(fixture.vault.path("long")).output().expect("sha256sum").stdout;
    assert_eq!(digest[..64], right[..64]);
}

#[test]
fn pipes_round_trip_and_release_no_unauthenticated_plaintext() {
    let fixture = LargeFileFixture::new();
    fixture.vault.checked_output(&["key", "create", "aes", "--type", "AES-256"]);
    let piped = |line: &str, from: &str, to: &str| {
        let mut cat =
            Command::new("cat").arg(fixture.vault.path(from)).stdout(Stdio::piped()).spawn().expect("cat");
        let to = File::create(fixture.vault.path(to)).expect("a file");
        let from = cat.stdout.take().expect("a pipe");
        let ran = fixture.command("client.toml", line).stdin(from).stdout(to).stderr(Stdio::piped()).output();
        let _ = cat.wait();
        ran.expect("strongroom")
    };
    assert!(piped("crypto encrypt aes", "long", "text").status.success());
    let decoded = File::create(fixture.vault.path("sealed")).expect("a file");
    let mut decode = Command::new("base64");
    decode.args(["-di", "text"]).current_dir(fixture.vault.directory()).stdout(decoded);
    assert!(decode.status().expect("base64").success());
    // Rotate the key. Decryption must still find the old key version that encrypted the data.
    fixture.vault.checked_output(&["key", "rotate", "aes"]);
    fixture.vault.checked_output(&["key", "rotate", "aes", "--finish"]);
    assert!(piped("crypto decrypt aes", "sealed", "opened").status.success());
    assert!(fixture.files_are_equal("long", "opened"));
    // Truncate the ciphertext: once near its end, once further in.
    let sealed = File::options().write(true).open(fixture.vault.path("sealed")).expect("the ciphertext");
    for length in [(FILE_SIZE_MIB as u64) << 20, 20 << 20] {
        sealed.set_len(length).expect("a cut");
        let ran = piped("crypto decrypt aes", "sealed", "opened");
        let output = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert!(!ran.status.success() && output.contains("CKR_ENCRYPTED_DATA_INVALID"), "{output}");
        assert_eq!(std::fs::metadata(fixture.vault.path("opened")).expect("a file").len(), 0);
    }
}

#[test]
fn failed_write_keeps_the_existing_output_file() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "create", "aes", "--type", "AES-256"]);
    vault.write("plain", vec![7; 3 << 20]);
    vault.write("sealed", "the last good copy");
    std::fs::set_permissions(vault.path("sealed"), Permissions::from_mode(0o640)).expect("permissions");
    let line = ["crypto", "encrypt", "aes", "--data-path", "plain", "--out", "sealed"];
    let mut full = vault.command(&line);
    // SAFETY: the closure runs between fork and exec, and only makes system calls.
    unsafe {
        full.pre_exec(|| {
            let limit = libc::rlimit { rlim_cur: 2 << 20, rlim_max: 2 << 20 };
            libc::signal(libc::SIGXFSZ, libc::SIG_IGN);
            libc::setrlimit(libc::RLIMIT_FSIZE, &limit);
            Ok(())
        });
    }
    let ran = full.run();
    let output = String::from_utf8_lossy(&ran.stderr).into_owned();
    assert!(!ran.status.success() && output.contains("File too large"), "{output}");
    assert_eq!(vault.read("sealed"), b"the last good copy");
    vault.checked_output(&line);
    assert!(vault.read("sealed").len() > 3 << 20);
    let mode = std::fs::metadata(vault.path("sealed")).expect("a file").permissions().mode();
    assert_eq!(mode & 0o777, 0o640, "the file's permissions should be preserved");
    let entries = std::fs::read_dir(vault.directory()).expect("read the directory").flatten();
    assert_eq!(
        entries.filter(|one| one.file_name().to_string_lossy().starts_with(".strongroom-")).count(),
        0
    );
}

#[test]
fn input_too_long_for_the_mechanism_gets_a_clear_error() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "create", "aes", "--type", "AES-256"]);
    for (length, fits) in [((1 << 24) - 1, true), (1 << 24, false)] {
        vault.write("plain", vec![7; length]);
        let ran = vault.run(&[
            "crypto",
            "encrypt",
            "aes",
            "-m",
            "aes-ccm",
            "--data-path",
            "plain",
            "--out",
            "sealed",
        ]);
        let output = String::from_utf8_lossy(&ran.stderr).into_owned();
        assert_eq!(ran.status.success(), fits, "{output}");
        assert!(
            fits || output.contains("AES-CCM with a nonce of 12 bytes is limited to 16777215 bytes"),
            "{output}"
        );
    }
    File::create(vault.path("plain")).and_then(|file| file.set_len(1 << 36)).expect("a sparse file");
    let output =
        vault.expect_failure(1, &["crypto", "encrypt", "aes", "--data-path", "plain", "--out", "sealed"]);
    assert!(output.contains("AES-GCM takes up to 64 GiB"), "{output}");
}
