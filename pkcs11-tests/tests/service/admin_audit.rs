//! Tests of `strongroom audit` on an officer's machine. `cluster::audit_members` tests `--all-members` with a cluster.

use pkcs11_tests::cli::{RunCommand, assert_contains};
use pkcs11_tests::officer::{AdministeredToken, Machine};
use pkcs11_tests::targets::resource_usage_of;
use pkcs11_tests::wait::{poll_until_some, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Stdio};
use strongroom_model::config::Config;
use strongroom_token::audit::{Event, PendingAuditEntry};
use strongroom_token::{Token, WriteAuditLog};

/// The variable that sets the number of entries in [`export_takes_constant_memory_on_both_sides`]. `ci/bench audit` sets it.
const ENTRIES_VARIABLE: &str = "AUDIT_EXPORT_ENTRIES";

/// Writes entries into the token's file. A program would wait for the disk after each.
fn append_entries(token: &AdministeredToken, entries: impl Iterator<Item = PendingAuditEntry>) {
    let file = Token::new(Config::read(&token.local.config).expect("the configuration").slots.remove(0));
    let (store, mut entries) = (file.store().expect("the token's file"), entries.peekable());
    while entries.peek().is_some() {
        let mut batch = entries.by_ref().take(5000);
        store.write(|change| batch.try_for_each(|entry| change.append_audit_entry(entry))).expect("a write");
    }
    file.close();
}

/// Appends `wrap` entries about the objects `key-0`, `key-1` and so on.
fn append_wraps(token: &AdministeredToken, count: usize) {
    append_entries(
        token,
        (0..count).map(|number| PendingAuditEntry::of(Event::Wrap).object(format!("key-{number}"))),
    );
}

fn spawn(machine: &Machine, arguments: &[&str]) -> Child {
    machine.command(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("strongroom")
}

fn parse_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).expect("a line of JSON")).collect()
}

fn list_files(machine: &Machine) -> Vec<String> {
    let files = fs::read_dir(machine.path("x").parent().expect("a directory")).expect("its files").flatten();
    let mut names: Vec<_> = files.map(|file| file.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn host_selects_the_same_entries_for_a_client_as_for_itself() {
    let token = AdministeredToken::start();
    append_wraps(&token, 1000);
    // This entry is longer than the longest chunk.
    let objects = (0..30_000).map(|number| format!("{number:036}"));
    append_entries(
        &token,
        [objects.fold(PendingAuditEntry::of(Event::Destroy), PendingAuditEntry::object)].into_iter(),
    );
    token.desk.run(&["user", "rename", "user", "web"]);
    let renamed = token.local.audit_events("user-renamed").remove(0);
    let request = renamed["details"]["request"].as_str().expect("the request's id");
    let selections: [(&[&str], usize); 6] = [
        (&["--object", "key-7"], 1),
        (&["--event", "wrap", "--last", "3"], 3),
        (&["--event", "wrap", "--last", "0"], 0),
        (&["--about", "web", "--event", "user-created"], 1),
        (&["--since", "2999-01-01"], 0),
        (&["--request", request], 1),
    ];
    for (selection, count) in selections {
        let line = [&["audit", "list"], selection].concat();
        let mut listed = String::new();
        let traffic = token.relay.measure(|| listed = token.desk.run(&line));
        assert_eq!((listed.lines().count(), &listed), (count, &token.local.run(&line)), "{selection:?}");
        assert!(traffic.response_bytes < 20_000, "{selection:?}: {traffic:?}");
    }
    assert_contains(&token.desk.run(&["audit", "list", "--event", "wrap", "--last", "1"]), "key-999");
    for (event, count) in [("wrap", 1000), ("destroy", 1)] {
        let line = ["audit", "list", "--json", "--event", event];
        let listed = token.desk.run(&line);
        assert!(parse_lines(&listed).len() == count && listed == token.local.run(&line), "{event}");
    }
    token.desk.run(&["audit", "export", "--out", "all.jsonl"]);
    token.desk.run(&["audit", "verify", "all.jsonl"]);

    let mut head = spawn(&token.desk, &["audit", "list"]);
    drop(head.stdout.take());
    let ended = head.wait_with_output().expect("the command ends");
    assert_eq!((ended.status.code(), &*ended.stderr), (Some(0), &b""[..]), "a closed pipe is no error");
}

#[test]
fn export_is_written_and_verified_on_the_officers_machine() {
    let mut token = AdministeredToken::start();
    let desk = Machine::at(&token.desk.config);
    desk.run(&["audit", "export", "--out", "all.jsonl"]);
    let export = fs::read_to_string(desk.path("all.jsonl")).expect("the export");
    assert!(token.local.run(&["audit", "export"]).starts_with(&export));
    assert_eq!(fs::metadata(desk.path("all.jsonl")).expect("the export").permissions().mode() & 0o777, 0o600);
    assert_contains(
        &desk.run_expecting_failure(&["audit", "export", "--out", "all.jsonl"]),
        "already exists",
    );
    assert_eq!(parse_lines(&desk.run(&["audit", "export", "--from", "3"]))[0]["sequence"], 3);
    assert_eq!(desk.run_for_json(&["audit", "verify", "--against", "all.jsonl"])["faults"], json!([]));

    let key = desk.run(&["audit", "key"]);
    assert_eq!(key, token.local.run(&["audit", "key"]));
    fs::write(desk.path("key.pem"), key).expect("the key");
    fs::write(desk.path("altered.jsonl"), export.replacen("\"user-created\"", "\"user-deleted\"", 1))
        .expect("a copy");
    assert_contains(
        &desk.run_expecting_failure(&["audit", "verify", "--against", "altered.jsonl"]),
        "the earlier export",
    );
    token.host.kill();
    let verified = desk.run_for_json(&["audit", "verify", "all.jsonl", "--audit-key", "key.pem"]);
    assert_eq!(verified["entries"], export.lines().count());
    let fault = desk.run_expecting_failure(&["audit", "verify", "altered.jsonl", "--audit-key", "key.pem"]);
    assert_contains(&fault, "does not follow");
}

/// The export is longer than a pipe's buffer, so the command waits for its reader in the middle of the log.
#[test]
fn export_ends_at_its_checkpoint_or_fails_if_the_log_changes_meanwhile() {
    let token = AdministeredToken::start();
    append_wraps(&token, 2500);
    let export_around = |meanwhile: &dyn Fn()| {
        let mut export = spawn(&token.local, &["audit", "export"]);
        let mut first = [0];
        export.stdout.as_mut().expect("a pipe").read_exact(&mut first).expect("the export begins");
        meanwhile();
        let rest = export.wait_with_output().expect("the command ends");
        fs::write(token.local.path("slow.jsonl"), [&first[..], &rest.stdout].concat()).expect("the export");
        (rest.status.code(), String::from_utf8_lossy(&rest.stderr).into_owned())
    };
    assert_eq!(export_around(&|| append_wraps(&token, 5)), (Some(0), String::new()));
    token.local.run(&["audit", "verify", "slow.jsonl"]);

    let prune = |export| drop(token.local.run(&["audit", "prune", "--before", "now", "--exported", export]));
    let prune_past_the_end = || {
        append_wraps(&token, 5);
        token.local.run(&["audit", "export", "--out", "newer.jsonl"]);
        prune("newer.jsonl");
    };
    for meanwhile in [&(|| prune("slow.jsonl")) as &dyn Fn(), &prune_past_the_end] {
        let (code, message) = export_around(meanwhile);
        assert_eq!(code, Some(1));
        assert_contains(&message, "pruned meanwhile");
        append_wraps(&token, 2500);
    }
}

#[test]
fn interrupted_export_leaves_no_file() {
    let token = AdministeredToken::start();
    append_wraps(&token, 3000);
    let before = list_files(&token.desk);
    let begin_export = || {
        let received = token.relay.traffic().response_bytes;
        token.relay.limit_bandwidth(200_000);
        let export = spawn(&token.desk, &["audit", "export", "--out", "all.jsonl"]);
        wait_until("a part has arrived", || token.relay.traffic().response_bytes > received + 150_000);
        export
    };
    let export = begin_export();
    token.relay.cut();
    let ended = export.wait_with_output().expect("the command ends");
    assert_eq!(ended.status.code(), Some(1));
    assert_contains(&String::from_utf8_lossy(&ended.stderr), "is not complete");
    assert_eq!(list_files(&token.desk), before);

    token.relay.heal();
    let mut export = begin_export();
    export.kill().and_then(|()| export.wait()).expect("the command is killed");
    // A file system without O_TMPFILE keeps a hidden file.
    assert!(list_files(&token.desk).iter().all(|name| before.contains(name) || name.ends_with(".partial")));
}

#[test]
fn prune_needs_the_export_but_does_not_upload_it() {
    let token = AdministeredToken::start();
    append_wraps(&token, 600);
    let desk = &token.desk;
    desk.run(&["audit", "export", "--out", "all.jsonl"]);
    desk.run(&["audit", "export", "--from", "2", "--out", "late.jsonl"]);
    let export = fs::read_to_string(desk.path("all.jsonl")).expect("the export");
    fs::write(desk.path("altered.jsonl"), export.replacen("key-7", "key-8", 1)).expect("a copy");
    fs::write(desk.path("short.jsonl"), export.split_inclusive('\n').take(100).collect::<String>())
        .expect("a copy");
    let prune = |file| ["audit", "prune", "--before", "2999-01-01", "--exported", file];
    for (file, reason) in [
        ("late.jsonl", "is incomplete"),
        ("altered.jsonl", "failed verification"),
        ("short.jsonl", "ends too early"),
    ] {
        assert_contains(&desk.run_expecting_failure(&prune(file)), reason);
    }
    assert_eq!(desk.run_for_json(&["audit", "verify"])["first"], 1);

    let last = export.lines().count();
    let traffic = token.relay.measure(|| {
        assert_eq!(desk.run_for_json(&prune("all.jsonl")), json!({ "removed": last - 1, "first": last }));
    });
    assert!(traffic.request_bytes < 10_000 && export.len() > 100_000, "{traffic:?}");
    assert_eq!(desk.run_for_json(&["audit", "verify", "--against", "all.jsonl"])["first"], last);
    let refusal = desk.run_expecting_failure(&["audit", "verify", "--against", "short.jsonl"]);
    assert_contains(&refusal, "it has been pruned");
    let entry = desk.audit_events("audit-pruned").remove(0);
    assert_eq!((&entry["actor"]["name"], &entry["process"]["client"]), (&json!("so"), &json!("desk")));
}

#[test]
fn follow_prints_new_entries_until_its_client_is_revoked() {
    let token = AdministeredToken::start();
    append_wraps(&token, 1);
    let output = token.desk.path("followed");
    let mut command = token.desk.command(&["audit", "follow", "--json", "--event", "wrap"]);
    command.stdout(fs::File::create(&output).expect("a file")).stderr(Stdio::null());
    let mut follow = command.spawn().expect("strongroom");
    let first = poll_until_some("an entry is printed", || {
        append_entries(&token, [PendingAuditEntry::of(Event::Wrap).object("new")].into_iter());
        let mut line = String::new();
        BufReader::new(fs::File::open(&output).ok()?).read_line(&mut line).ok()?;
        serde_json::from_str::<Value>(&line).ok()
    });
    assert_eq!(first["objects"], json!(["new"]));
    token.local.run(&["serve", "revoke", "desk"]);
    let status = poll_until_some("the command ends", || follow.try_wait().expect("its status"));
    assert_eq!(status.code(), Some(1));
}

#[test]
fn all_members_needs_a_client_but_no_cluster() {
    let token = AdministeredToken::start();
    for machine in [&token.local, &token.socket_client()] {
        let refused = machine.command(&["audit", "list", "--all-members"]).run();
        assert_eq!(refused.status.code(), Some(2));
        assert_contains(&String::from_utf8_lossy(&refused.stderr), "client invite NAME --users OFFICER");
    }
    let verified = token.desk.run_for_json(&["audit", "verify", "--all-members"]);
    assert_contains(verified["members"][0]["member"].as_str().expect("an address"), &token.relay.address);
    assert_eq!(verified["failed"], json!([]));
    token.relay.cut();
    let failed =
        parse_lines(&token.desk.run_expecting_failure(&["audit", "verify", "--all-members", "--json"]));
    assert_eq!(failed[0]["shown"]["failed"][0]["state"], "unreachable");
}

/// The length of one export and the memory that it took, in MiB.
#[derive(Debug)]
struct ExportMemory {
    length: f64,
    /// The peak of the command.
    client: f64,
    /// How far the service's peak rose above its memory before the export.
    host_growth: f64,
}

/// Exports the log to the client's file `export.jsonl`.
fn measure_export(token: &AdministeredToken) -> ExportMemory {
    let peak = |pid| resource_usage_of(pid).map(|usage| usage.memory);
    let service = token.host.service().pid();
    fs::write(format!("/proc/{service}/clear_refs"), "5").expect("reset the peak");
    let before = peak(service).expect("the service");

    // The command cannot end before its output is read, so its peak is measured along the way.
    let mut export = spawn(&token.desk, &["audit", "export"]);
    let mut file = fs::File::create(token.desk.path("export.jsonl")).expect("a file");
    let (mut buffer, mut length, mut client) = (vec![0; 1 << 16], 0, None);
    while let count @ 1.. = export.stdout.as_mut().expect("a pipe").read(&mut buffer).expect("the export") {
        (length, client) = (length + count, peak(export.id()).or(client));
        file.write_all(&buffer[..count]).expect("a write");
    }
    assert!(export.wait().expect("the command ends").success());
    ExportMemory {
        length: length as f64 / f64::from(1 << 20),
        client: client.expect("a measurement of the command"),
        host_growth: peak(service).expect("the service") - before,
    }
}

#[test]
fn export_takes_constant_memory_on_both_sides() {
    const SHORT: usize = 1000;
    const MAX_CLIENT_GROWTH_MIB: f64 = 4.0;
    /// SQLite's page cache takes 16 MiB of this.
    const MAX_HOST_GROWTH_MIB: f64 = 26.0;
    const MIN_LENGTH_MIB: usize = 40;
    let entries = std::env::var(ENTRIES_VARIABLE).map_or(20_000, |count| count.parse().expect("a number"));
    // Fewer entries are padded, so that the log cannot fit in the memory that the host may use.
    let width = (MIN_LENGTH_MIB << 20) / entries;
    let build_entry = |number: usize| PendingAuditEntry::of(Event::Wrap).object(format!("{number:0width$}"));
    let token = AdministeredToken::start();
    append_entries(&token, (0..SHORT).map(build_entry));
    let short = measure_export(&token);
    append_entries(&token, (SHORT..entries).map(build_entry));
    let long = measure_export(&token);
    println!("{SHORT} entries: {short:.1?}\n{entries} entries: {long:.1?}");
    assert!(long.length > MIN_LENGTH_MIB as f64);
    assert!(long.client < short.client + MAX_CLIENT_GROWTH_MIB);
    assert!(long.host_growth < MAX_HOST_GROWTH_MIB);
    let verified = token.desk.run_for_json(&["audit", "verify", "export.jsonl"]);
    assert!(verified["entries"].as_u64() > Some(entries as u64));
}
