//! Tests of `cluster invite` and `cluster join LINE`: bad input is refused with a next step, changes nothing, and leaves
//! no member behind.

use pkcs11_tests::cli::{self, RunCommand, assert_contains, combined_output};
use pkcs11_tests::managed::{ManagedHost, etcd_program, start_cluster, wait_until_converged};
use pkcs11_tests::network;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// Returns the names and contents of a host's files. SQLite may rewrite a token's files without changing the token, so
/// only their names count.
fn read_files(host: &ManagedHost) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(host.directory()).unwrap().map(|entry| entry.unwrap().path());
    let content = |path: &Path| match path.to_string_lossy().contains("token.db") {
        true => Vec::new(),
        false => fs::read(path).unwrap_or_default(),
    };
    paths.map(|path| (path.clone(), content(&path))).collect()
}

fn member_names(host: &ManagedHost) -> Vec<String> {
    let list = host.run_for_json(&["cluster", "list"]);
    let members = list["members"].as_array().unwrap().iter();
    let mut names: Vec<_> = members.map(|member| member["name"].as_str().unwrap().to_owned()).collect();
    names.sort();
    names
}

/// Asserts that the command fails for this reason and with this next step, and does not change the host's files.
#[track_caller]
fn assert_refused(host: &ManagedHost, command: &mut Command, reason: &str, next_step: &str) {
    let before = read_files(host);
    let output = command.expect_failure();
    assert_contains(&output, reason);
    assert_contains(output.split_once("What to do").map_or("", |(_, advice)| advice), next_step);
    let after = read_files(host);
    assert!(after == before, "{:?} became {:?}", before.keys(), after.keys());
}

/// Creates a script that reports this version, and otherwise is the real etcd. It cannot run confined.
fn fake_etcd(directory: &Path, version: &str) -> PathBuf {
    let (path, real) = (directory.join(format!("etcd-{version}")), etcd_program());
    let script = format!(
        "#!/bin/sh\nif [ \"$1\" = --version ]; then echo 'etcd Version: {version}'; else exec '{}' \"$@\"; fi\n",
        real.display()
    );
    fs::write(&path, script).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

fn join_advertising(host: &ManagedHost, line: &str, address: &str) -> Command {
    let mut command =
        host.command(&["cluster", "join", line, "--listen", &host.address, "--advertise", address]);
    command.arg("--etcd").arg(&host.etcd);
    command
}

fn run_together(commands: [Command; 2]) -> [Output; 2] {
    let children =
        commands.map(|mut command| command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    children.map(|child| child.wait_with_output().unwrap())
}

/// Threat model, "etcd and cluster members": a used or expired line
#[test]
fn bad_lines_are_refused_and_a_wrapped_line_is_repaired() {
    let [a] = start_cluster();
    let b = ManagedHost::new("hsm-b");
    let refused =
        |line: &str, reason, next_step| assert_refused(&b, &mut b.join_command(line), reason, next_step);

    let cancelled = a.invite("hsm-b");
    assert!(!a.run(&["cluster", "invite", "HSM-B.", "--for", "0s"]).contains("join:"));
    refused(&cancelled, "does not know this line", "cluster invite hsm-b");
    let expired = a.run_for_json(&["cluster", "invite", "hsm-b", "--for", "0s"])["line"].to_string();
    refused(&expired, "has expired", "cluster invite hsm-b");
    let line = a.invite("hsm-b");
    refused(&expired, "does not know this line", "cluster invite hsm-b");

    let code_start = line.rfind('/').unwrap() + 1;
    let mut mistyped = line.clone();
    mistyped
        .replace_range(code_start..=code_start, if line[code_start..].starts_with('0') { "1" } else { "0" });
    let (other_name, other_address) = (line.replace("hsm-b", "hsm-d"), line.replace("127.", "128."));
    for damaged in [&mistyped, &other_name, &other_address, &line[..line.len() - 1]] {
        refused(damaged, "checksum is wrong", "copy the whole line again");
    }
    refused("hsm-a", "not a line from", "copy the whole line again");

    let enrolment = a.run_for_json(&["serve", "enroll", "web1"]);
    refused(enrolment["line"].as_str().unwrap(), "enrols a client", "client join");
    for arguments in [&["enroll", &line][..], &["enroll", "--trust", &line]] {
        assert_refused(&b, &mut b.command(arguments), "adds a host to a cluster", "cluster join");
    }
    assert_eq!(member_names(&a), ["hsm-a"]);

    // A quoted and wrapped mail, saved by Notepad as UTF-16.
    let pieces: Vec<_> = line.as_bytes().chunks(17).map(String::from_utf8_lossy).collect();
    let mail =
        format!("\u{feff}Alice wrote:\r\n> To join: use “{}”.\r\n> Regards\r\n", pieces.join("\r\n> "));
    let saved = a.directory().join("mail.txt");
    fs::write(&saved, mail.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    let output = b.setup_command(&["cluster", "join"]).arg("--line-file").arg(&saved).expect_success();
    assert_contains(&output, "Two hosts tolerate no failure");
    assert!(!b.directory().join("token.join").exists());

    let again =
        b.setup_command(&["cluster", "join", "-"]).stdin(File::open(&saved).unwrap()).expect_success();
    assert_contains(&again, "hsm-b is a member");
    let thief = ManagedHost::new("hsm-b");
    assert_refused(&thief, &mut thief.join_command(&line), "already used", "cluster invite hsm-b --replace");
    assert_eq!(member_names(&a), ["hsm-a", "hsm-b"]);
    let audit = a.run(&["audit", "list", "--json", "--user", "so"]);
    assert_eq!(
        (audit.matches("\"member-invited\"").count(), audit.matches("\"member-approved\"").count()),
        (4, 1)
    );
    assert!(!(audit + &a.log() + &b.log()).contains(&line[code_start..code_start + 32]));
}

/// Threat model, "etcd and cluster members": an unused line, and a network path to and from the inviting host
/// Threat model, "etcd and cluster members": the network during a join
#[test]
fn unsuitable_hosts_are_refused_and_the_line_stays_valid() {
    let [a] = start_cluster();
    let (b, line) = (ManagedHost::new("hsm-b"), a.invite("hsm-b"));

    let occupant = TcpListener::bind(&b.address).unwrap();
    assert_refused(&b, &mut b.join_command(&line), "in use", "--listen");
    drop(occupant);

    let closed = network::address();
    assert_refused(&b, &mut join_advertising(&b, &line, &closed), "cannot reach this host", "--advertise");

    // Another program listens at the advertised address. The inviter must not send it anything.
    let bystander = TcpListener::bind(&closed).unwrap();
    let received = std::thread::spawn(move || {
        let (mut stream, mut received) = (bystander.accept().unwrap().0, Vec::new());
        stream.write_all(&[b'x'; 32]).unwrap();
        stream.read_to_end(&mut received).unwrap();
        received
    });
    assert_refused(&b, &mut join_advertising(&b, &line, &closed), "cannot reach this host", "firewall");
    assert_eq!(received.join().unwrap(), b"");

    b.run(&["init"]);
    let serial = b.run_for_json(&["status"])["serial"].take();
    assert_refused(&b, &mut b.join_command(&line), "A token already exists", "another `path`");
    assert!(serial.is_string() && b.run_for_json(&["status"])["serial"] == serial);
    b.wipe();

    a.stop();
    assert_refused(&b, &mut b.join_command(&line), "does not respond", "service is running");
    assert_contains(&a.run_expecting_failure(&["cluster", "invite", "hsm-c"]), "start the service");
    // A host of another cluster takes the inviter's address.
    let impostor = ManagedHost::at("hsm-a", &a.address, None);
    impostor.create();
    impostor.invite("hsm-b");
    assert_refused(&b, &mut b.join_command(&line), "does not know this line", "cluster invite hsm-b");
    drop(impostor);
    a.start();
    a.wait_until_connected();
    assert_eq!(member_names(&a), ["hsm-a"]);
    b.join_command(&line).arg("--no-start").expect_success();
    for command in [&["status"][..], &["key", "list"], &["doctor", "--quick"]] {
        let output = combined_output(&b.command(command).run());
        assert!(
            output.contains("this host's service or agent") && !output.contains("restore it"),
            "{output}"
        );
    }
    assert_eq!(member_names(&a), ["hsm-a", "hsm-b"]);
}

#[test]
fn etcd_of_a_wrong_version_is_refused() {
    let (mut a, mut b) = (ManagedHost::new("hsm-a"), ManagedHost::new("hsm-b"));
    a.etcd = fake_etcd(a.directory(), "3.5.16");
    a.create_command().arg("--allow-unconfined-etcd").expect_success();
    let line = a.invite("hsm-b");
    // The first is too old for Strongroom, and the second for this cluster.
    for (version, reason) in [("3.3.25", "3.3.25"), ("3.4.23", "3.5")] {
        b.etcd = fake_etcd(a.directory(), version);
        assert_refused(&b, b.join_command(&line).arg("--allow-unconfined-etcd"), reason, "etcd");
    }
    assert_eq!(member_names(&a), ["hsm-a"]);
}

#[test]
fn line_dies_with_its_officer() {
    let [a] = start_cluster();
    let b = ManagedHost::new("hsm-b");
    a.command(&["user", "create", "olga", "--role", "officer"])
        .user_password(pkcs11_tests::SO_PIN)
        .expect_success();
    let invite = || a.run(&["cluster", "invite", "hsm-b", "--user", "olga"]);
    let refused = |line: &str| {
        assert_refused(&b, &mut b.join_command(line), "deleted, locked or logged out", "cluster invite")
    };
    let line = invite();
    a.run(&["user", "lock", "olga"]);
    a.run(&["user", "unlock", "olga"]);
    refused(&line);
    let line = invite();
    a.run(&["user", "delete", "olga"]);
    refused(&line);
    a.run_expecting_failure(&["cluster", "invite", "hsm-b", "--user", "user"]);
    assert_eq!(member_names(&a), ["hsm-a"]);
}

#[test]
fn only_one_of_two_hosts_joins_with_one_line() {
    let [a] = start_cluster();
    let (hosts, line) = ([ManagedHost::new("hsm-b"), ManagedHost::new("hsm-b")], a.invite("hsm-b"));
    let before = hosts.each_ref().map(read_files);
    let outputs = run_together(hosts.each_ref().map(|host| {
        let mut command = host.join_command(&line);
        command.arg("--no-start");
        command
    }));
    let loser = usize::from(outputs[0].status.success());
    assert!(outputs[1 - loser].status.success(), "{}", combined_output(&outputs[1 - loser]));
    assert_contains(&combined_output(&outputs[loser]), "already used. Nothing was changed");
    assert!(read_files(&hosts[loser]) == before[loser]);
    assert_eq!(member_names(&a), ["hsm-a", "hsm-b"]);
}

#[test]
fn host_that_lost_the_response_gets_it_again() {
    let [a] = start_cluster();
    let (b, line) = (ManagedHost::new("hsm-b"), a.invite("hsm-b"));
    a.create_key("before");
    // This is the state of a host that was killed after it had stored its salt.
    let interrupt = || {
        b.wipe();
        fs::write(b.directory().join("token.join"), [7; 32]).unwrap();
    };
    for _ in 0..2 {
        interrupt();
        b.join_command(&line).arg("--no-start").expect_success();
        assert_eq!(member_names(&a), ["hsm-a", "hsm-b"]);
    }
    let new_line = a.run(&["cluster", "invite", "hsm-b", "--replace"]);
    interrupt();
    assert_refused(&b, &mut b.join_command(&line), "was then removed", "cluster invite hsm-b");
    // With --foreground, the command goes on as the service.
    let mut service = b.join_command(&new_line).arg("--foreground").stderr(Stdio::null()).spawn().unwrap();
    b.wait_until_connected();
    b.wait_for_key("before");
    b.create_key("after-replacement");
    assert_eq!(member_names(&b), ["hsm-a", "hsm-b"]);
    service.kill().and_then(|()| service.wait()).unwrap();
}

#[test]
fn two_hosts_join_at_once_and_names_stay_unique() {
    let [a] = start_cluster();
    a.create_key("before");
    let (b, c) = (ManagedHost::new("hsm-b"), ManagedHost::new("hsm-c"));
    for output in run_together([&b, &c].map(|host| host.join_command(&a.invite(&host.name)))) {
        cli::stdout_of_success(&output);
    }
    assert!(b.has_key("before") && c.has_key("before"));
    wait_until_converged(&[&a, &b, &c]);

    let output = a.run_expecting_failure(&["cluster", "invite", "hsm-b"]);
    assert_contains(&output, "already called hsm-b");
    assert_contains(&output, "--replace");
    // Two members invite the same name, and neither knows of the other's invitation.
    let (first, second) = (b.invite("hsm-d"), c.invite("hsm-d"));
    let (d, namesake) = (ManagedHost::new("hsm-d"), ManagedHost::new("hsm-d"));
    d.join_command(&first).arg("--no-start").expect_success();
    assert_refused(&namesake, &mut namesake.join_command(&second), "already called hsm-d", "--replace");
    assert_eq!(member_names(&c), ["hsm-a", "hsm-b", "hsm-c", "hsm-d"]);

    let (e, line) = (ManagedHost::new("hsm-e"), a.invite("hsm-e"));
    b.kill();
    c.kill();
    assert_refused(
        &e,
        &mut e.join_command(&line),
        "cannot add a member now",
        "start the hosts that are down",
    );
    assert_eq!(a.status()["members"].as_array().map(Vec::len), Some(4));
}
