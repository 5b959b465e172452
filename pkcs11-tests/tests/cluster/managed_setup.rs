//! `cluster create` on a machine as it comes: its accounts, its configuration files, and what an earlier run has left.

use pkcs11_tests::cli::{self, RunCommand, assert_contains, combined_output};
use pkcs11_tests::managed::{ManagedHost, poll_slowly};
use pkcs11_tests::{PIN, SO_PIN};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A UID without a name, as a container's volume may have.
const ACCOUNT: u32 = 23456;

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("chmod");
}

fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).expect("read a file")
}

/// Returns the regular files in a directory, with their contents.
fn snapshot(directory: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let paths = fs::read_dir(directory).expect("list").flatten().map(|entry| entry.path());
    paths.map(|path| (path.clone(), fs::read(path).ok())).collect()
}

/// Makes the host's directory public, and returns a copy of the command there, which any account can run.
fn install_command(host: &ManagedHost) -> PathBuf {
    set_mode(host.directory(), 0o755);
    let (built, installed) = (cli::program(), host.directory().join("strongroom"));
    fs::hard_link(built.get_program(), &installed)
        .or_else(|_| fs::copy(built.get_program(), &installed).map(drop))
        .expect("install the command");
    installed
}

fn create_directory_of_account(path: PathBuf) -> PathBuf {
    fs::create_dir(&path).expect("mkdir");
    chown(&path, Some(ACCOUNT), Some(ACCOUNT)).expect("chown");
    path
}

/// Builds `cluster create` with a clean environment, and without passwords.
fn create_command(program: &Path, host: &ManagedHost) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", "/usr/bin:/bin");
    command.args(["cluster", "create", "--listen", &host.address, "--etcd"]).arg(&host.etcd);
    command
}

fn process_status(pid: u32, field: &str) -> Vec<String> {
    let status = read(format!("/proc/{pid}/status"));
    let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("the field");
    line.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn ordinary_user_needs_no_file_and_a_container_restarts_without_a_password() {
    let mut host = ManagedHost::new("unused");
    let (program, home) =
        (install_command(&host), create_directory_of_account(host.directory().join("home")));
    host.config = home.join(".config/strongroom/config.toml");
    let as_user = |mut command: Command| {
        command.uid(ACCOUNT).gid(ACCOUNT).env("HOME", &home);
        command
    };
    let mut create = as_user(create_command(&program, &host));
    let output = create
        .args(["--label", "mine", "--json"])
        .user_password(PIN)
        .officer_password(SO_PIN)
        .expect_success();
    let data = serde_json::from_str::<Value>(&output).expect("JSON")["data"].take();
    assert_eq!((&data["label"], &data["service"]["mode"]), (&"mine".into(), &"background".into()));
    assert_eq!(data["name"], read("/proc/sys/kernel/hostname").trim());
    let pid = host.daemon().expect("the service").pid;
    assert_eq!(read(home.join(".local/share/strongroom/token-0.pid")), format!("{pid}\n"));
    assert_eq!(process_status(pid, "NSsid:").last(), process_status(pid, "NSpid:").last());
    assert!(!read(format!("/proc/{pid}/environ")).contains("PASSWORD"));

    let run = |arguments: &[&str]| {
        let mut command = Command::new(&program);
        command.env_clear().args(arguments).user_password(PIN);
        as_user(command).run()
    };
    cli::stdout_of_success(&run(&["key", "create", "signing"]));
    let unit = cli::stdout_of_success(&run(&["serve", "--print-unit", "service"]));
    let drop_in = include_str!("../../../ci/packaging/cluster.conf");
    for line in drop_in.lines().filter(|line| line.contains('=') && !line.starts_with(['#', 'P', 'R'])) {
        assert!(unit.lines().any(|printed| printed == line), "no {line} in {unit}");
    }
    assert!(
        unit.contains("AF_INET6") && !unit.contains("PrivateNetwork") && !unit.contains("ProtectHome"),
        "{unit}"
    );

    let foreground = || {
        let mut command = as_user(create_command(&program, &host));
        command.arg("--foreground").stdin(Stdio::null());
        command
    };
    assert_contains(&foreground().expect_failure(), "already listening");
    host.stop();
    let mut entry_point = foreground().stderr(Stdio::null()).spawn().expect("the entry point");
    poll_slowly("the entry point is the service", || {
        let output = run(&["cluster", "verify"]);
        output.status.success().then_some(()).ok_or_else(|| combined_output(&output))
    });
    assert_eq!(host.daemon().map(|daemon| daemon.pid), Some(entry_point.id()));
    host.stop();
    assert!(entry_point.wait().expect("its exit").success());
}

#[test]
fn root_acts_as_the_owner_of_the_directory() {
    let host = ManagedHost::new("hsm-a");
    let (program, state) =
        (install_command(&host), create_directory_of_account(host.directory().join("state")));
    fs::write(&host.config, "[[slot]]\npath = 'state/token.db'\nkdf = { memory_kib = 8192, passes = 1 }\n")
        .expect("write");
    let (password, precious) = (host.directory().join("password"), host.directory().join("precious"));
    for (file, text) in [(&password, "only root reads this"), (&precious, "# root's\n")] {
        fs::write(file, text).expect("write");
        set_mode(file, 0o600);
    }
    let create = |config: &Path| {
        let mut command = create_command(&program, &host);
        command.env("ROOT_SECRET", "1").arg("--config").arg(config);
        command.arg("--password-file").arg(&password).arg("--officer-password-file").arg(&password);
        command
    };
    // The account can plant a link under any name in its directory.
    for name in ["token.db", "token.log", "token.pid", "token.seal", "config.toml"] {
        let link = state.join(name);
        symlink(&precious, &link).and_then(|()| lchown(&link, Some(ACCOUNT), Some(ACCOUNT))).expect("a link");
        create(if name == "config.toml" { &link } else { &host.config }).expect_failure();
        let found = precious.metadata().expect("the file");
        assert_eq!(
            (read(&precious), found.uid(), found.mode() & 0o777),
            ("# root's\n".into(), 0, 0o600),
            "{name}"
        );
        fs::remove_file(&link).expect("remove the link");
    }

    // Nor does root write where a configuration of that account says.
    let (planted, closed) = (state.join("planted.toml"), host.directory().join("closed"));
    fs::write(&planted, format!("[[slot]]\npath = {:?}\n", closed.join("token.db"))).expect("write");
    chown(&planted, Some(ACCOUNT), Some(ACCOUNT)).expect("chown");
    assert_contains(&create(&planted).expect_failure(), "cannot write");
    assert!(!closed.exists() && snapshot(&state).len() == 1);

    create(&host.config).expect_success();
    assert_eq!(host.config.metadata().expect("the configuration").uid(), 0);
    for entry in fs::read_dir(&state).expect("list").flatten() {
        assert_eq!(entry.metadata().map_or(ACCOUNT, |found| found.uid()), ACCOUNT, "{entry:?}");
    }
    let pid = host.daemon().expect("the service").pid;
    for field in ["Uid:", "Gid:"] {
        assert_eq!(process_status(pid, field), vec![ACCOUNT.to_string(); 4]);
    }
    assert_eq!(process_status(pid, "Groups:"), Vec::<String>::new());
    assert_eq!(process_status(pid, "CapPrm:"), ["0000000000000000"]);
    assert!(!read(format!("/proc/{pid}/environ")).contains("ROOT_SECRET"));

    // The account itself cannot write the configuration, and need not: it says the right thing.
    let as_account = || {
        let mut command = create_command(&program, &host);
        command.arg("--config").arg(&host.config).uid(ACCOUNT).gid(ACCOUNT);
        command
    };
    as_account().expect_success();
    assert_eq!(host.daemon().map(|daemon| daemon.pid), Some(pid));
    let refusal = as_account().args(["--advertise", &host.address]).expect_failure();
    assert_contains(&refusal, &format!("advertise = \"{}\"", host.address));
}

#[test]
fn bad_input_changes_nothing() {
    let host = ManagedHost::new("hsm-a");
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = taken.local_addr().expect("its address").to_string();
    // Other tests use the host's port on other loopback addresses, so the wildcard address needs one that is free on all.
    let free = std::net::TcpListener::bind("0.0.0.0:0").and_then(|listener| listener.local_addr());
    let port = free.expect("a port").port();
    let (everywhere, etcd) = (format!("0.0.0.0:{port}"), host.etcd.to_str().expect("text"));
    let (listen, before) = (&*host.address, snapshot(host.directory()));
    for (arguments, password, expected) in [
        (&["--listen", &taken, "--etcd", etcd][..], SO_PIN, "choose another port"),
        (&["--listen", "127.0.0.1:0", "--etcd", etcd], SO_PIN, "fixed port"),
        (&["--listen", listen, "--etcd", "/nonexistent/etcd"], SO_PIN, "/nonexistent/etcd"),
        (&["--listen", listen, "--etcd", etcd, "--name", "two words"], SO_PIN, "no spaces"),
        (&["--listen", &everywhere, "--etcd", etcd, "--name", "localhost"], SO_PIN, "--advertise"),
        (&["--listen", &everywhere, "--etcd", etcd, "--name", "a/b"], SO_PIN, "--advertise"),
        (&["--advertise", &everywhere], SO_PIN, "other machines reach"),
        (
            &["--listen", listen, "--etcd", etcd, "--reset-threshold", "3", "--reset-policy", "keeps"],
            SO_PIN,
            "quorum",
        ),
        (&["--listen", listen, "--etcd", etcd], b"abc", "bytes"),
    ] {
        let mut command = host.command(&["cluster", "create"]);
        assert_contains(&command.args(arguments).officer_password(password).expect_failure(), expected);
        assert_eq!(snapshot(host.directory()), before, "{arguments:?}");
    }
    assert_contains(
        &host.setup_command(&["cluster", "migrate", "--first"]).expect_failure(),
        "cluster create",
    );
    for (text, expected) in
        [("[[slot]]\nservice = 'unix:s'\n", "--slot"), ("[slot]\npath = 't'\n", "[[slot]]")]
    {
        fs::write(&host.config, text).expect("write");
        assert_contains(&host.create_command().expect_failure(), expected);
        assert_eq!(snapshot(host.directory()).into_values().collect::<Vec<_>>(), [Some(text.into())]);
    }
}

#[test]
fn configuration_keeps_its_encoding_comments_and_other_slots() {
    let text = "# Schlüssel\r\n[[slot]]\r\npath = 'other.db' # first\r\n\r\n[[slot]]\r\npath = 'token.db'\r\n\
                [slot.kdf]\r\nmemory_kib = 8192\r\npasses = 1\r\n[slot.seal]\r\npassphrase_file = 'phrase'\r\n# the end";
    type Encoder = fn(&str) -> Vec<u8>;
    let encoders: [Encoder; 2] = [
        |text| format!("\u{feff}{text}").into_bytes(),
        |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
    ];
    let host = ManagedHost::new("hsm-a");
    let create = || {
        let mut command = host.create_command();
        command.args(["--slot", "1", "--no-start", "--allow-unconfined-etcd"]);
        command
    };
    // The file is a link into a directory of configurations, and stays one.
    let target = host.directory().join("linked.toml");
    fs::remove_file(&host.config).and_then(|()| symlink(&target, &host.config)).expect("a link");
    fs::write(&target, text).expect("write");
    assert_contains(&create().expect_failure(), "put the seal passphrase");
    fs::write(host.directory().join("phrase"), "open sesame\r\n").expect("write");
    for encode in encoders {
        fs::write(&target, encode(text)).expect("write");
        set_mode(&target, 0o640);
        assert_contains(&create().expect_success(), "was not started");
        let expected = format!(
            "{text}\r\n\r\n[slot.cluster]\r\nmanaged = true\r\netcd = {:?}\r\nconfine_etcd = false\r\n\r\n[service]\r\n\
             listen = {address:?}\r\nadvertise = {address:?}\r\nsocket = {:?}\r\n",
            host.etcd,
            host.directory().join("token.socket"),
            address = host.address,
        );
        assert_eq!(fs::read(&target).expect("read"), encode(&expected));
        assert_eq!(target.metadata().expect("the file").mode() & 0o777, 0o640);
        assert!(host.config.is_symlink() && host.daemon().is_none());
    }
    assert!(!host.directory().join("other.db").exists() && !host.directory().join("token.seal").exists());
}

#[test]
fn existing_token_keeps_its_keys_and_its_service_is_restarted() {
    let mut host = ManagedHost::new("hsm-a");
    host.environment.push(("STRONGROOM_SEAL_PASSPHRASE".into(), "open sesame".into()));
    host.run(&["init", "--label", "old"]);
    host.create_key("kept");
    host.start();
    let (standalone, config) = (host.daemon().expect("the service"), read(&host.config));
    assert_contains(&host.create_command().officer_password(b"not this one").expect_failure(), "is wrong");
    assert!(read(&host.config) == config && !standalone.has_exited());

    let output = host.create_command().args(["--label", "new"]).run();
    assert_contains(&cli::stdout_of_success(&output), "cluster of token old");
    assert_contains(&combined_output(&output), "--label has no effect");
    assert!(standalone.has_exited() && host.has_key("kept"));
    host.run(&["cluster", "verify"]);
    let renamed = host.setup_command(&["cluster", "create", "--name", "other"]).expect_failure();
    assert_contains(&renamed, "cannot be renamed");
}

#[test]
fn repeated_command_creates_the_user_that_is_missing() {
    let host = ManagedHost::new("hsm-a");
    // This is what a run leaves that is killed after it has created the token.
    fs::write(&host.config, read(&host.config) + "[slot.cluster]\nmanaged = true\n").expect("write");
    host.run(&["cluster", "activate"]);
    host.create_command().arg("--no-start").expect_success();
    assert_contains(&host.run(&["user", "list"]), "user");
    // And this is what a run leaves that is killed before it has founded etcd.
    fs::remove_dir_all(host.directory().join("token.etcd")).expect("remove etcd's state");
    assert_contains(&host.create(), "It does not start at boot");
    host.create_key("signing");
}
