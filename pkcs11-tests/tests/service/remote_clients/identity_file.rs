//! Tests the commands that change an enrolled client's files: `enroll` at a token that it knows, `--trust` and `--update`.

use super::{Deployment, identity_path};
use pkcs11_tests::cli::{
    RunCommand, assert_contains, combined_output, run_expecting_failure, run_for_json, strongroom,
};
use pkcs11_tests::network::{Host, RecordingProxy, address, create_enrolment_string};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("a text file")
}

/// Leaves only the PEM sections of a client's identity file, as release 02bb76b writes it.
fn downgrade_identity_file(client: &Path) {
    let (path, text) = (identity_path(client), read(&identity_path(client)));
    assert_contains(&text, "\nToken: ");
    fs::write(path, text.split_inclusive('\n').filter(|line| !line.contains(':')).collect::<String>())
        .expect("a file");
}

/// Gives the token another host key and another address, as a restore on a new machine does.
fn replace_host(site: &mut Deployment) {
    site.hosts[0].kill();
    run_for_json(&site.config, &["serve", "host-key", "--renew"]);
    site.hosts[0] = Host::start(&site.config);
}

/// Returns the line for `enroll --trust`, with this address.
fn trust_line(site: &Deployment, address: &str) -> String {
    let advertised = site.config.with_file_name("advertised.toml");
    fs::write(&advertised, format!("{}\n[service]\nadvertise = {address:?}\n", read(&site.config)))
        .expect("a file");
    run_for_json(&advertised, &["serve", "host-key"])["line"].as_str().expect("a line").to_owned()
}

fn commented_config(address: &str) -> String {
    format!(
        "# Keep this.\r\nlog_level = \"off\"\r\n\r\n[[slot]] # The token\r\nservice = [\"tls:{address}\"] # Its hosts\r\n\
         service_identity = 'client-0.pem'\r\n"
    )
}

#[test]
fn enrolling_again_rewrites_the_hosts_of_the_same_slot() {
    let mut site = Deployment::new(1);
    let clients = ["new", "released", "utf16"].map(|name| site.enroll(name, &[]));
    let utf16 = |text: String| {
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()
    };
    let content = |index: usize, address: &str| match index {
        2 => utf16(commented_config(address)),
        _ => commented_config(address).into_bytes(),
    };
    for (index, client) in clients.iter().enumerate() {
        fs::write(client, content(index, &site.hosts[0].address)).expect("a configuration");
    }
    downgrade_identity_file(&clients[1]);
    replace_host(&mut site);
    for (index, client) in clients.iter().enumerate() {
        let enrolled = run_for_json(client, &["enroll", &site.invite(&format!("again{index}"))]);
        assert_eq!(
            (&enrolled["slot"], &enrolled["hosts"]),
            (&json!(0), &json!([site.hosts[0].address])),
            "{index}"
        );
        assert_eq!(fs::read(client).expect("a configuration"), content(index, &site.hosts[0].address));
        run_for_json(client, &["key", "list"]);
    }

    // One address is the same, and the others are not dropped.
    let hosts = [&*site.hosts[0].address, &address()];
    let line = create_enrolment_string(&site.config, "more", &hosts, &[]);
    assert_eq!(run_for_json(&clients[0], &["enroll", &line])["hosts"], json!(hosts));
    assert_contains(&read(&clients[0]), hosts[1]);

    let first = read(&identity_path(&clients[0]));
    assert_eq!(run_for_json(&clients[0], &["enroll", &site.invite("second"), "--slot", "1"])["slot"], 1);
    assert_eq!(read(&identity_path(&clients[0])), first);
}

#[test]
fn another_token_or_a_clone_gets_a_slot_of_its_own() {
    let (mut site, other) = (Deployment::new(1), Deployment::new(1));
    let client = site.enroll("web1", &[]);
    let clone = site.machine_config("clone");
    site.hosts[0].kill();
    fs::create_dir(site.temp_dir.path().join("clone")).expect("a directory");
    for name in ["config.toml", "token.db", "token.db-wal", "token.seal"] {
        let _ = fs::copy(site.config.with_file_name(name), clone.with_file_name(name));
    }
    run_for_json(&clone, &["serve", "host-key", "--renew"]);
    let clone_host = Host::start(&clone);

    // The slot's host is down.
    let line = other.invite("web1");
    assert_contains(&run_expecting_failure(&client, &["enroll", &line, "--slot", "0"]), "already in use");
    assert_eq!(run_for_json(&client, &["enroll", &line])["slot"], 1);
    site.hosts[0].restart(&[]);
    let line = create_enrolment_string(&clone, "web2", &[&clone_host.address], &[]);
    assert_eq!(run_for_json(&client, &["enroll", &line])["slot"], 2);
    run_for_json(&client, &["key", "list"]);
}

#[test]
fn trust_line_rewrites_the_hosts_and_is_refused_from_another_token() {
    let (mut site, other) = (Deployment::new(1), Deployment::new(0));
    let [client, behind_nat] = ["web1", "web2"].map(|name| site.enroll(name, &[]));
    fs::write(&client, commented_config(&site.hosts[0].address)).expect("a configuration");
    downgrade_identity_file(&behind_nat);
    replace_host(&mut site);
    let advice = run_expecting_failure(&client, &["enroll", "--update"]);
    assert!(!advice.contains("client update"), "{advice}");

    let (line, before) = (trust_line(&site, &site.hosts[0].address), read(&identity_path(&client)));
    let foreign = trust_line(&other, &site.hosts[0].address);
    assert_contains(
        &run_expecting_failure(&client, &["client", "trust", &foreign, "--force"]),
        "is from token",
    );
    assert_contains(
        &run_expecting_failure(&behind_nat, &["enroll", "--trust", &foreign]),
        "Nothing was changed",
    );
    assert_eq!(read(&identity_path(&client)), before);

    assert_eq!(
        run_for_json(&client, &["enroll", "--trust", &line])["service"],
        json!([site.hosts[0].address])
    );
    assert_eq!(read(&client), commented_config(&site.hosts[0].address));
    run_for_json(&client, &["key", "list"]);

    // An address that leads to the host is kept, and the line's own is not added.
    let nat = RecordingProxy::in_front_of(&site.hosts[0]);
    for hosts in [&["--hosts", &nat.address][..], &[]] {
        let trusted = run_for_json(&behind_nat, &[&["client", "trust", &line], hosts].concat());
        assert_eq!(trusted["service"], json!([nat.address]));
    }
    assert_contains(&read(&identity_path(&behind_nat)), "\nToken: ");
}

#[test]
fn update_of_all_slots_is_quiet_and_keeps_the_files_access() {
    let mut site = Deployment::new(1);
    let update = |config: &Path| strongroom(config, &["enroll", "--update", "--all"]).run();
    let no_client = update(&site.config);
    assert_eq!((no_client.status.code(), combined_output(&no_client)), (Some(0), String::new()));

    let client = site.enroll("web1", &[]);
    run_for_json(&client, &["enroll", &site.invite("web2"), "--slot", "1"]);
    let (path, current) = (identity_path(&client), read(&identity_path(&client)));
    downgrade_identity_file(&client);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).expect("chmod");
    // Only root can give the file away.
    let _ = std::os::unix::fs::chown(&path, Some(1), Some(2));
    let access = || fs::metadata(&path).map(|file| (file.mode(), file.uid(), file.gid())).expect("the file");
    let before = access();
    let changed = combined_output(&update(&client));
    assert!(changed.contains("slot 0") && !changed.contains("slot 1"), "{changed}");
    assert_eq!((read(&path), access()), (current, before));

    let inode = || fs::metadata(&path).expect("the file").ino();
    let (before, unchanged) = (inode(), update(&client));
    assert_eq!(
        (unchanged.status.code(), combined_output(&unchanged), inode()),
        (Some(0), String::new(), before)
    );
    let slots = run_for_json(&client, &["client", "update", "--all"])["slots"].take();
    assert_eq!(
        [&slots[0]["slot"], &slots[1]["slot"], &slots[1]["saved"]],
        [&json!(0), &json!(1), &json!(false)]
    );
    site.hosts[0].kill();
    assert_eq!(update(&client).status.code(), Some(1));
}

#[test]
fn revoked_client_is_told_so() {
    let site = Deployment::new(1);
    let client = site.enroll("web1", &[]);
    run_for_json(&site.config, &["serve", "revoke", "web1"]);
    for words in [&["key", "list"][..], &["serve", "status"], &["doctor", "--quick"], &["enroll", "--update"]]
    {
        let output = run_expecting_failure(&client, words);
        assert!(
            output.contains("This client was revoked") && !output.contains("no answer"),
            "{words:?}: {output}"
        );
    }
    let status: Value =
        serde_json::from_slice(&strongroom(&client, &["serve", "status", "--json"]).run().stdout)
            .expect("JSON");
    let host = &status["shown"]["hosts"][0];
    assert_eq!([&host["state"], &host["condition"]], ["no answer", "client revoked"]);
}
