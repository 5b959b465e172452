//! Tests enrolment with real-world input: pasted invitation lines, corrupted lines, and several clients on one machine.

use super::{Deployment, identity_path};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use pkcs11_tests::cli::{assert_contains, run_expecting_failure, run_for_json, strongroom};
use pkcs11_tests::network::{RecordingProxy, address, create_enrolment_string};
use serde_json::{Value, json};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

fn run_with_stdin(config: &Path, words: &[&str], input: &[u8]) -> Output {
    let mut command = strongroom(config, words);
    let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = child.expect("strongroom");
    child.stdin.take().expect("a pipe").write_all(input).expect("the input");
    child.wait_with_output().expect("strongroom")
}

fn stderr_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn parse_json_data(output: &Output) -> Value {
    serde_json::from_slice::<Value>(&output.stdout).expect("JSON")["data"].take()
}

fn wrap_lines(text: &str, width: usize, separator: &str) -> String {
    text.as_bytes().chunks(width).map(String::from_utf8_lossy).collect::<Vec<_>>().join(separator)
}

/// Returns the ways in which copying and pasting can mangle an enrolment line (the string that `serve enroll` prints):
/// wrapped, quoted, re-encoded and so on. `command` is the text that precedes the line in the host's output.
fn generate_pasted_variants(command: &str, line: &str) -> Vec<Vec<u8>> {
    let whole = format!("{command} {line}");
    let texts = [
        line.to_owned(),
        line.replace(',', ", "),
        line.replace(',', " "),
        line.replace(',', ",\r\n"),
        wrap_lines(line, 7, "\n"),
        wrap_lines(&whole, 1, "\n"),
        format!("Hi,\n\n> > {}\n\nRegards\nAlice", wrap_lines(&whole, 30, "\n> > ")),
        wrap_lines(&whole, 25, " \\\n    "),
        format!("PS C:\\Users\\web> {}\r\n", wrap_lines(&whole, 40, " `\r\n>> ")),
        format!("root@web1:/srv/1/app# sudo {command} '{line}' --slot 1"),
        format!("10:30 Please run `{whole}`. Thanks, Alice"),
        format!("\u{201c}{line}\u{201d}"),
        format!("\u{feff}{line}."),
        format!("{line} Regards"),
        json!({ "error_code": 0, "data": { "line": line } }).to_string(),
    ];
    let marked = format!("\u{feff}{whole}\r\n");
    let encoded = [
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        [whole.as_bytes(), b"\nGr\xfc\xdfe"].concat(),
    ];
    texts.into_iter().map(String::into_bytes).chain(encoded).collect()
}

/// Returns a configuration path that cannot be written. With it, `enroll` parses its input and then fails before
/// connecting, which lets tests check the parsing alone.
fn unwritable_config_path(site: &Deployment) -> PathBuf {
    site.config.join("config.toml")
}

#[test]
fn pasted_enrolment_lines_keep_all_host_addresses() {
    let site = Deployment::new(1);
    // The second host is down.
    let hosts = [&*site.hosts[0].address, &address()];
    for form in 0..generate_pasted_variants("", "").len() {
        let name = format!("web{form}");
        let text = generate_pasted_variants(
            "strongroom enroll",
            &create_enrolment_string(&site.config, &name, &hosts, &[]),
        )
        .swap_remove(form);
        let output = run_with_stdin(&site.machine_config(&name), &["enroll", "-", "--json"], &text);
        assert_eq!(parse_json_data(&output)["hosts"], json!(hosts), "form {form}: {output:?}");
        assert_eq!(stderr_text(&output), "", "form {form}");
    }
    let line =
        create_enrolment_string(&site.config, "words", &hosts, &[]).replace(',', ", ").replace("/0/", " /0/");
    let words: Vec<&str> = ["enroll", "strongroom", "enroll"].into_iter().chain(line.split(' ')).collect();
    assert_eq!(run_for_json(&site.machine_config("words"), &words)["hosts"], json!(hosts));
}

#[test]
fn enrolment_lines_without_a_checksum_parse_in_all_pasted_variants() {
    let site = Deployment::new(1);
    let line = site.invite("web1");
    let mut secret = BASE64_URL_SAFE_NO_PAD.decode(&line[line.len() - 64..]).expect("base64");
    secret[..16].fill(7);
    let (live, down) = (&site.hosts[0].address, [address(), address()]);
    let old =
        |first: &str, second: &str| format!("{first},{second}/0/{}", BASE64_URL_SAFE_NO_PAD.encode(&secret));
    // The client accepts an enrolment line in the older format without a checksum, and contacts the host. The host
    // rejects it only because this test made up the secret.
    assert_contains(
        &run_expecting_failure(&site.machine_config("web1"), &["enroll", &old(live, &down[0])]),
        "already used",
    );
    for (form, text) in
        generate_pasted_variants("strongroom enroll", &old(&down[0], &down[1])).iter().enumerate()
    {
        let output = stderr_text(&run_with_stdin(&site.machine_config("web1"), &["enroll", "-"], text));
        let is_uncertain = output.contains(&format!("No host responds at {},", down[0]));
        assert!(
            is_uncertain || output.contains(&format!("at {}:", down.join(", "))),
            "form {form}: {output}"
        );
    }
    let unreadable_host = old(&format!("{live}x"), &format!(" {live}"));
    assert_contains(
        &run_expecting_failure(&unwritable_config_path(&site), &["enroll", &unreadable_host]),
        "it was truncated",
    );
}

#[test]
fn truncations_and_typos_are_detected_before_connecting() {
    let site = Deployment::new(0);
    let line = create_enrolment_string(&site.config, "web1", &[&address(), &address()], &[]);
    let output = |text: &str| {
        stderr_text(&run_with_stdin(&unwritable_config_path(&site), &["enroll", "-"], text.as_bytes()))
    };
    // Released clients accept only this exact line format, so it must not change.
    assert_eq!(line.split('/').skip(1).map(str::len).collect::<Vec<_>>(), [1, 64]);
    assert!(output(&line).contains("cannot be written") && !output(&line).contains("typo"));
    for at in 1..line.len() {
        let mut typo = line.clone().into_bytes();
        typo[at] = if typo[at] == b'1' { b'2' } else { b'1' };
        let mut exchanged = line.clone().into_bytes();
        exchanged.swap(at - 1, at);
        let changed = [typo, exchanged].map(|bytes| String::from_utf8(bytes).expect("text"));
        for text in [format!("{}\nRegards", &line[..at]), line[at..].to_owned()].iter().chain(&changed) {
            let output = output(text);
            // The word "Regards" after a truncated line may happen to supply exactly the missing characters.
            let is_whole =
                text.replace('\n', "") == format!("{line}{}", &"Regards"[(line.len() - at).min(7)..]);
            assert!(
                *text == line || is_whole || output.contains("was truncated") || output.contains("typo"),
                "{text}: {output}"
            );
        }
    }
    assert_contains(&output(line.split_once(',').expect("two hosts").1), "only 1 of the 2 hosts");
    assert_contains(
        &output(&format!(
            "{line}\n{}\nRegards",
            create_enrolment_string(&site.config, "web2", &[&address()], &[])
        )),
        "several",
    );
    assert_contains(&output(""), "is empty");
}

#[test]
fn edited_addresses_must_be_reachable_or_given_with_hosts_option() {
    let site = Deployment::new(1);
    let (real, nat, down) = (&*site.hosts[0].address, RecordingProxy::in_front_of(&site.hosts[0]), address());
    let printed = [address(), address()];
    let line = |name| create_enrolment_string(&site.config, name, &[&printed[0], &printed[1]], &[]);
    let edited = line("web1").replace(&printed[0], &nat.address);
    assert_contains(
        &run_expecting_failure(&site.machine_config("web1"), &["enroll", &edited]),
        &format!("No host responds at {}", printed[1]),
    );
    let output = run_with_stdin(
        &site.machine_config("web1"),
        &["enroll", "--json", &edited.replace(&printed[1], real)],
        b"",
    );
    assert_eq!(parse_json_data(&output)["hosts"], json!([nat.address, real]));
    assert_contains(&stderr_text(&output), "checksum");
    let named = run_for_json(
        &site.machine_config("web2"),
        &["enroll", &line("web2"), "--hosts", &format!("{real},{down}")],
    );
    assert_eq!(named["hosts"], json!([real, down]));
}

#[test]
fn trust_line_is_accepted_only_if_intact() {
    let site = Deployment::new(1);
    let client = site.enroll("web1", &[]);
    let line =
        run_for_json(&site.config, &["serve", "host-key"])["line"].as_str().expect("a line").to_owned();
    let key = line.rsplit(':').next().expect("a key");
    let without_checksum = format!("keys:{key},{}", BASE64_URL_SAFE_NO_PAD.encode([7; 32]));
    let trust = |text: &[u8]| run_with_stdin(&client, &["enroll", "--force", "--json", "--trust", "-"], text);
    for (line, count) in [(&without_checksum, 2), (&line, 1)] {
        for (form, text) in generate_pasted_variants("strongroom enroll --trust", line).iter().enumerate() {
            assert_eq!(parse_json_data(&trust(text))["hosts"], count, "form {form} of {line}");
        }
    }
    let before = fs::read(identity_path(&client)).expect("the client's key file");
    for at in 0..line.len() {
        let mut typo = line.clone().into_bytes();
        typo[at] = if typo[at] == b'A' { b'E' } else { b'A' };
        for text in [&typo, &line.as_bytes()[..at]] {
            assert_eq!(trust(text).status.code(), Some(2), "{}", String::from_utf8_lossy(text));
        }
    }
    assert_eq!(fs::read(identity_path(&client)).expect("the client's key file"), before);
    assert_contains(&run_expecting_failure(&client, &["enroll", &line]), "client trust");
}

#[test]
fn enrolment_never_overwrites_an_existing_client_key() {
    let site = Deployment::new(1);
    let shared = site.machine_config("machine");
    let own = |name: &str| shared.with_file_name(format!("{name}.toml"));
    // Enrol concurrently: three configurations in one directory, and slots of three tokens in one configuration.
    let others = [(); 2].map(|()| Deployment::new(1));
    let apart = ["a", "b", "c"].map(|name| (own(name), site.invite(name)));
    let together = [&site, &others[0], &others[1]].map(|site| (shared.clone(), site.invite("shared")));
    let results: Vec<Value> = std::thread::scope(|scope| {
        let threads = apart
            .iter()
            .chain(&together)
            .map(|(config, line)| scope.spawn(move || run_for_json(config, &["enroll", line])));
        threads.collect::<Vec<_>>().into_iter().map(|thread| thread.join().expect("an enrolment")).collect()
    });
    let key = |path: &Value| fs::read(path.as_str().expect("a path")).expect("a key");
    let keys: std::collections::BTreeSet<_> = results.iter().map(|result| key(&result["identity"])).collect();
    assert_eq!(keys.len(), 6);
    for slot in ["0", "1", "2"] {
        run_for_json(&shared, &["serve", "status", "--slot", slot]);
    }

    let first = key(&results[0]["identity"]);
    let again = run_for_json(&own("a"), &["enroll", &site.invite("again")]);
    assert_eq!(again["identity"], results[0]["identity"]);
    assert!(key(&again["previous_identity"]) == first && key(&again["identity"]) != first);
}

#[test]
fn a_local_failure_leaves_the_invitation_valid() {
    let site = Deployment::new(1);
    let (line, config) = (site.invite("web1"), site.machine_config("web1"));
    let directory = config.parent().expect("a directory");
    fs::create_dir(directory).expect("a directory");
    for (content, cause) in [
        ("[[slot", "cannot be used"),
        ("[[slot]]\nid = 1\n", "slot 1 is already in use"),
        ("slot = [{ id = 0 }]\n", "would be invalid"),
    ] {
        fs::write(&config, content).expect("a configuration");
        assert_contains(&run_expecting_failure(&config, &["enroll", &line, "--slot", "1"]), cause);
        assert_eq!(fs::read_to_string(&config).expect("the configuration must still exist"), content);
        assert_eq!(fs::read_dir(directory).expect("a directory").count(), 1);
    }
    let link = directory.join("link.toml");
    std::os::unix::fs::symlink("missing/config.toml", &link).expect("a link");
    assert_contains(&run_expecting_failure(&link, &["enroll", &line]), "cannot be written");
    assert_contains(
        &run_expecting_failure(&config, &["enroll", &line, "--machine"]),
        "--machine and --config",
    );

    // PowerShell writes UTF-16.
    let utf16: Vec<u8> = "\u{feff}# Empty\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    fs::write(&config, utf16).expect("a configuration");
    let output = run_with_stdin(&config, &["enroll", &line, "--slot", "1"], b"");
    assert_eq!(String::from_utf8_lossy(&output.stdout).matches("--slot 1").count(), 1, "{output:?}");
    run_for_json(&config, &["serve", "status", "--slot", "1"]);
}
