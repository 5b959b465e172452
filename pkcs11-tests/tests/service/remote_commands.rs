//! Tests the `strongroom` command on a remote slot: each command gives the same output through a service as on the
//! token file, and a client gets no more access than it is allowed.

use pkcs11_tests::cli::{self, CliFixture, RunCommand};
use pkcs11_tests::model_based::environment::format_date;
use pkcs11_tests::module_path;
use pkcs11_tests::service::{Service, socket};
use regex::Regex;
use std::ffi::OsStr;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Command, Output, Stdio};

/// The `strongroom` commands that run, in order, on both the local and the remote token. Arguments are separated by
/// spaces. Some commands are meant to fail.
const COMMANDS: &str = "
    key create pair
    key create twin
    key create twin
    key create rsa --type RSA-2048
    key create secret --type AES-256 --share-with alice
    key create secret-2 --share-with nobody
    key generate-symmetric aes --label open --key-length-bytes 32 --attributes extractable=true
    key generate-symmetric aes --label odd --key-length-bytes 17
    key generate-symmetric aes --label wrapping --key-length-bytes 32 --attributes wrap=true unwrap=true encrypt=false decrypt=false
    key generate-asymmetric-pair ed25519 --public-label ed --private-label ed --id 0a0b
    key generate-asymmetric-pair ec --curve p256 --public-label asks --private-label asks --private-attributes always-authenticate=true
    crypto sign asks --data text
    certificate self-sign asks --out asks.crt
    key list
    key list --json
    key list --filter attr.key-type=ec
    key info ed
    key info twin
    key info rsa --class public
    key info nothing
    key export ed --out ed.pub
    key generate-file ed --out ed.pub
    key set-attribute open --name label --value opened
    key set-attribute rsa --name trusted --value true
    key set-attribute secret --name extractable --value true
    key set-attribute ID:wrapping --name trusted --value true
    key info wrapping
    key share rsa alice bob
    key share rsa nobody
    key unshare rsa bob
    key transfer secret --to bob
    key info secret
    key list --user bob
    key share secret alice --user alice
    key wrap aes-zero-pad --payload opened --wrapping wrapping --out wrapped
    key wrap aes-zero-pad --payload rsa --wrapping wrapping
    key unwrap aes-zero-pad --unwrapping wrapping --data-path wrapped --key-type-class aes --label back
    key unwrap aes-zero-pad --unwrapping wrapping --data-path wrapped --key-type-class aes --label back
    key unwrap aes-zero-pad --unwrapping wrapping --data-path wrapped --key-type-class aes --label back --skip-existing
    key unwrap aes-zero-pad --unwrapping wrapping --data-path own.pem --key-type-class aes
    key transport create --label transport
    key transport export transport --out transport.pem
    key wrap-for transport.pem own.pem --out carried
    key import wrapped carried --transport transport --key-type-class rsa-private --delete-transport
    key import own.pem
    key import own.pem --skip-existing
    key import pem own.pem other.pem message
    key import pkcs12 own.p12 --skip-existing
    key import secret bytes --key-type aes
    key import secret bytes --key-type aes
    key import secret message --key-type aes
    key import pkcs11 MODULE
    certificate import own.crt
    certificate import own.crt --skip-existing
    certificate list
    certificate export carried
    certificate show carried
    certificate export nothing
    certificate request other --host www.example.org
    certificate self-sign other --days 10 --out other.crt
    certificate self-sign other --ca --days 10 --out ca.crt
    certificate request rsa --out rsa.csr
    certificate sign other rsa.csr
    certificate sign other rsa.csr --ca-certificate ca.crt --days 5 --out rsa.crt
    certificate import other.crt
    certificate list --json
    certificate delete other
    certificate delete other
    certificate delete carried --user alice
    crypto sign other --data text
    crypto sign other --data text --out signature
    crypto verify other --data text --signature-path signature
    crypto verify other --data other --signature-path signature
    crypto sign ed --data text --json
    crypto sign opened -m aes-cmac --data text
    crypto sign opened -m sha256-rsa-pkcs --data text
    crypto encrypt back --data text --out encrypted
    crypto decrypt back --data-path encrypted
    crypto decrypt bytes --data-path encrypted
    crypto encrypt back -m aes-cbc-pad --iv 00000000000000000000000000000000 --data text
    crypto encrypt rsa -m rsa-pkcs-oaep --data text --out encrypted
    crypto decrypt rsa -m rsa-pkcs-oaep --data-path encrypted
    crypto hash -m sha256 --data text
    key rotate back
    key rotate pair
    key rotate pair --finish
    key versions back
    key versions pair
    key suspend back
    crypto encrypt back --data text
    key resume back
    key resume back --user alice
    key set-validity back --until 2099-12-31
    key set-validity back --from 2100-01-01
    key delete back
    key delete back --yes
    key delete rsa --with-public --yes
    key delete rsa --yes
    key delete ed --class public --yes
    key list --user so
    key list --user nobody
    key list
";

/// Commands that need direct access to the token file. On a remote slot they fail with an error that says so.
const LOCAL_ONLY_COMMANDS: [&str; 1] = ["key replicate"];

/// Commands that need a service to hold approvers' shares, and so differ on a local token. `openings` and
/// `security::closed_keys` test them.
const SHARE_COMMANDS: [&str; 3] = ["key open", "key close", "key set-approvers"];

/// Creates a CLI fixture with a new token, and copies into its directory the key and certificate files that the
/// commands import.
fn token_with_import_files(files: &CliFixture) -> CliFixture {
    let fixture = CliFixture::new();
    for name in ["own.pem", "other.pem", "own.crt", "own.p12", "bytes", "message"] {
        fixture.write(name, files.read(name));
    }
    fixture
}

fn import_file_fixture() -> CliFixture {
    let fixture = CliFixture::new();
    fixture.openssl("genpkey -algorithm RSA -pkeyopt rsa_keygen_bits:2048 -out own.pem");
    fixture.openssl("genpkey -algorithm ED25519 -out other.pem");
    fixture.openssl("req -x509 -key own.pem -subj /CN=own -days 3650 -out own.crt");
    fixture.openssl("pkcs12 -export -inkey own.pem -in own.crt -passout pass:secret -out own.p12");
    fixture.write("bytes", [7; 32]);
    fixture.write("message", "no key");
    fixture
}

/// Builds a command that reaches this token through its service.
fn build_remote_command<S: AsRef<OsStr>>(vault: &CliFixture, words: &[S]) -> Command {
    let mut command = vault.command(words);
    command.env("STRONGROOM_CONFIG", "client.toml");
    command
}

/// Returns a command's output and exit code, with random values masked.
fn normalize_output(ran: &Output) -> String {
    let random = [
        r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}",
        r"\b[0-9a-f]{40}(2e76(3[0-9])+)?\b|(%[0-9A-F]{2}){20}",
        r"[A-Za-z0-9+/]{60,}=*",
        r"(?m)^[A-Za-z0-9+/]{20,60}=*$",
        r"[A-Za-z0-9+/=]+(\\n|\n)-----END",
        r"([0-9a-f]{2}:){15}[0-9a-f]{2}",
        r"check value +[0-9a-f]{6}",
        r"\b20[0-9]{2}-[0-9]{2}-[0-9]{2}T[0-9:.]+Z",
    ];
    let output =
        [&ran.stdout[..], b"\n", &ran.stderr, format!("\n? {:?}", ran.status.code()).as_bytes()].concat();
    random.iter().fold(String::from_utf8_lossy(&output).into_owned(), |output, pattern| {
        Regex::new(pattern).expect("pattern").replace_all(&output, "#").into_owned()
    })
}

/// Returns the names of a command group's subcommands, parsed from its help output.
fn list_subcommands(group: &str) -> Vec<String> {
    let help = cli::program().args([group, "-h"]).run().stdout;
    let help = String::from_utf8(help).expect("text");
    cli::list_subcommands(&help).iter().map(|name| format!("{group} {name}")).collect()
}

/// Expands the placeholders in an argument: `MODULE` is the library's path, and `ID:KEY` is the ID of that key in this
/// token.
fn word(vault: &CliFixture, word: &str) -> String {
    match word.strip_prefix("ID:") {
        Some(key) => vault.json(&["key", "info", key])["id"].as_str().expect("an id").to_owned(),
        None if word == "MODULE" => module_path().canonicalize().expect("the module").display().to_string(),
        None => word.to_owned(),
    }
}

#[test]
fn each_command_has_the_same_output_at_a_service() {
    let files = import_file_fixture();
    let (local_vault, remote_vault) = (token_with_import_files(&files), token_with_import_files(&files));
    let _service = Service::start(&remote_vault.path("strongroom.toml"));
    let today = || format_date(std::time::SystemTime::now());
    let (first_day, date) = (today(), Regex::new(r"20\d\d-\d\d-\d\d").expect("pattern"));
    let mut succeeded = Vec::new();
    for line in COMMANDS.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let words = |vault| line.split(' ').map(|one| word(vault, one)).collect::<Vec<_>>();
        let local = local_vault.command(&words(&local_vault)).run();
        let remote = build_remote_command(&remote_vault, &words(&remote_vault)).run();
        let mut outputs = [&remote, &local].map(normalize_output);
        // Midnight may have fallen between the two runs of a command that stores a date.
        if today() != first_day {
            outputs = outputs.map(|output| date.replace_all(&output, "#").into_owned());
        }
        assert_eq!(outputs[0], outputs[1], "{line}");
        if local.status.success() {
            succeeded.push(line);
        }
    }
    let all: Vec<_> = ["key", "certificate", "crypto"].into_iter().flat_map(list_subcommands).collect();
    assert!(all.len() > 30, "{all:?}");
    let exceptions = [&LOCAL_ONLY_COMMANDS[..], &SHARE_COMMANDS].concat();
    for command in all.iter().filter(|command| !exceptions.contains(&command.as_str())) {
        let is_done = succeeded.iter().any(|line| format!("{line} ").starts_with(&format!("{command} ")));
        assert!(is_done, "{command} is missing in COMMANDS");
    }
}

#[test]
fn login_persists_in_interactive_mode() {
    let vault = CliFixture::new();
    let service = Service::start(&vault.path("strongroom.toml"));
    let lines =
        "login alice\nkey create hers\nstatus\nlogin bob\nlogout\nlogin bob\nkey list\nuser list\nlogout\n";
    let mut child = build_remote_command(&vault, &["interactive", "--no-history"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("strongroom");
    child.stdin.take().expect("input").write_all(lines.as_bytes()).expect("input");
    let ran = child.wait_with_output().expect("strongroom");
    let output = String::from_utf8(ran.stdout).expect("text");
    let first = output.find("Created hers (private) and hers (public).").expect("alice's key");
    let service_line = format!(
        "The token of slot 0 is managed by the service {}.",
        socket(&vault.path("strongroom.toml")).display()
    );
    for (line, times) in [
        ("Logged in as alice (CU).", 1),
        (&*service_line, 1),
        ("alice is logged out.", 1),
        ("Logged in as bob (CU).", 1),
        ("bob is logged out.", 1),
        ("private  alice", 0),
        ("public   alice", 0),
    ] {
        assert_eq!(output.matches(line).count(), times, "{line}: {output}");
    }
    assert!(output[first..].contains("hers"), "bob must see the public key: {output}");
    drop(service);
}

#[test]
fn service_errors_are_explained() {
    let vault = CliFixture::new();
    let service = Service::start(&vault.path("strongroom.toml"));
    let output =
        |words: &[&str]| normalize_output(&build_remote_command(&vault, words).output().expect("strongroom"));
    assert!(output(&["key", "replicate", "x", "--to-slot", "1"]).contains("is managed by the service"));
    assert!(output(&["seal", "status"]).contains("run it on a host, as the service's account"));
    let wrong = build_remote_command(&vault, &["key", "list"]).env("STRONGROOM_PASSWORD", "wrong-one").run();
    assert!(
        normalize_output(&wrong).contains("The password of user is wrong; the attempt was counted."),
        "{}",
        normalize_output(&wrong)
    );
    drop(service);
    assert!(output(&["key", "list"]).contains("There is no service at"));
    // Simulate a service that predates remote commands: it answers the greeting with the version byte of p11-kit's
    // protocol.
    let socket_path = socket(&vault.path("strongroom.toml"));
    std::fs::remove_file(&socket_path).expect("the old socket");
    let older = UnixListener::bind(&socket_path).expect("a socket");
    let older_service = std::thread::spawn(move || {
        let (mut client, _) = older.accept().expect("a client");
        client.read_exact(&mut [0]).and_then(|()| client.write_all(&[2])).expect("exchange version bytes");
    });
    assert!(output(&["key", "list"]).contains("is older than this command"));
    older_service.join().expect("the older service");
}

/// For an OS account that may only log in as alice, other users appear not to exist.
#[test]
fn restricted_client_cannot_discover_other_users() {
    let vault = CliFixture::new();
    vault.checked_output(&["key", "create", "kept", "--user", "bob"]);
    let account = Command::new("id").arg("-un").output().expect("id").stdout;
    let account = String::from_utf8(account).expect("text");
    let client = format!("[[service.client]]\naccount = \"{}\"\nusers = [\"alice\"]\n", account.trim());
    let config = String::from_utf8(vault.read("strongroom.toml")).expect("text");
    vault.write("strongroom.toml", config + &client);
    let _service = Service::start(&vault.path("strongroom.toml"));
    let output = |words: &[&str]| normalize_output(&build_remote_command(&vault, words).run());
    let without_name = |text: String, name: &str| text.replace(name, "NAME");
    let bob = without_name(output(&["key", "list", "--user", "bob"]), "bob");
    assert_eq!(bob, without_name(output(&["key", "list", "--user", "nobody"]), "nobody"));
    assert!(bob.contains("There is no user NAME."), "{bob}");
    let hers = output(&["key", "list"]);
    assert!(
        hers.contains("public") && !hers.contains("private"),
        "alice must see only bob's public key: {hers}"
    );
}

#[test]
fn malformed_frame_closes_only_its_own_connection() {
    let vault = CliFixture::new();
    let service = Service::start(&vault.path("strongroom.toml"));
    let frame = |bytes: &[u8]| [&(bytes.len() as u32).to_le_bytes(), bytes].concat();
    let open = frame(b"\xa2\x64call\x64open\x64slot\x00");
    let deep = [&[0x81; 100_000][..], &[0]].concat();
    for (sent, expected_responses) in [
        (vec![], 0),
        (vec![0xff; 4], 0),
        (frame(b""), 0),
        (frame(b"\xa1\x64call\x64find"), 0),
        (frame(b"\xa1\x64call\x9b\xff\xff\xff\xff\xff\xff\xff\xff"), 0),
        (frame(&[b"\xa1\x64call".as_slice(), &deep].concat()), 0),
        ([&open[..], &open].concat(), 2),
        ([&open[..], &frame(b"\xa1\x64call\x65dance")].concat(), 2),
        ([&open[..], &frame(b"\xa1\x64call\x64find"), &open].concat(), 1),
        ([&open[..], &frame(&[b"\xa2\x64call\x64find\x68template".as_slice(), &deep].concat())].concat(), 1),
        ([&open[..], &[9, 0, 0, 0, 0xa1]].concat(), 1),
    ] {
        let mut stream = UnixStream::connect(socket(&vault.path("strongroom.toml"))).expect("a connection");
        // The service may close the connection before everything is sent.
        let _ = stream.write_all(&[&[0x82][..], &sent].concat());
        let _ = stream.shutdown(Shutdown::Write);
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response);
        let (mut rest, mut count) = (response.get(1..).unwrap_or_default(), 0);
        while let Some((length, after)) = rest.split_first_chunk::<4>() {
            rest = &after[u32::from_le_bytes(*length) as usize..];
            count += 1;
        }
        assert_eq!(
            (response.first(), count),
            (Some(&0x82), expected_responses),
            "{:x?}",
            &sent[..sent.len().min(60)]
        );
        assert!(build_remote_command(&vault, &["status"]).run().status.success());
    }
    drop(service);
}

/// Proxies one connection to a service, and makes the service look like an older version. That version does not know
/// the requests `rotate_key`, `rotate_routinely`, `is_own` and `approvers`.
fn proxy_as_older_service(listener: &UnixListener, service: &std::path::Path) {
    let (client, _) = listener.accept().expect("the command");
    let service = UnixStream::connect(service).expect("the service");
    // Upper-case these request names on the way to the service, so that it reports them as unknown. Change them back in
    // its responses.
    let calls = ["rotate_key", "rotate_routinely", "is_own", "approvers"];
    std::thread::scope(|scope| {
        scope.spawn(|| relay(&service, &client, calls.map(|call| (call.to_uppercase(), call.to_owned()))));
        relay(&client, &service, calls.map(|call| (call.to_owned(), call.to_uppercase())));
    });
}

/// Copies data from one socket to another until the sender disconnects. Each pair in `replacements` is a string to find
/// and its replacement, of the same length.
fn relay(mut from: &UnixStream, mut to: &UnixStream, replacements: [(String, String); 4]) {
    let mut part = [0; 4096];
    while let Ok(length @ 1..) = from.read(&mut part) {
        for (old, new) in &replacements {
            if let Some(at) = part[..length].windows(old.len()).position(|name| name == old.as_bytes()) {
                part[at..at + new.len()].copy_from_slice(new.as_bytes());
            }
        }
        to.write_all(&part[..length]).expect("the receiver");
    }
    let _ = to.shutdown(Shutdown::Both);
}

#[test]
fn rotation_ignores_other_users_key_stores_even_on_an_older_service() {
    let vault = CliFixture::new();
    vault.checked_output(&["kms", "create-store", "pay", "--region", "eu-central-1"]);
    let config = vault.path("strongroom.toml");
    let _service = Service::start(&config);
    let listener = UnixListener::bind(vault.path("older")).expect("a socket");
    for (name, socket_path) in [("present", socket(&config)), ("older", vault.path("older"))] {
        let (listed, claimed) = (format!("listed-{name}"), format!("claimed-{name}"));
        vault.checked_output(&["kms", "add-key", "pay", &listed]);
        vault.checked_output(&["key", "create", &claimed, "--type", "AES-256"]);
        vault.write("id", vault.json(&["key", "info", &claimed])["id"].as_str().expect("an id"));
        let entry = ["--write-object", "id", "--type", "data", "--application-label", "AWS KMS key"];
        vault.pkcs11_tool(&[&entry[..], &["--pin", "bob:battery-staple"]].concat());
        vault.write("client.toml", format!("[[slot]]\nservice = \"unix:{}\"\n", socket_path.display()));
        for (key, waits) in [(listed, false), (claimed, true)] {
            let ran = std::thread::scope(|scope| {
                if name == "older" {
                    scope.spawn(|| proxy_as_older_service(&listener, &socket(&config)));
                }
                build_remote_command(&vault, &["key", "rotate", &key, "--json"]).run()
            });
            let output = normalize_output(&ran);
            assert!(output.contains(&format!("\"waits\":{waits}")), "{key}: {output}");
            assert_eq!(
                output.contains("is older than this command"),
                name == "older",
                "only the older service may cause a version warning: {output}"
            );
        }
    }
    let ran = std::thread::scope(|scope| {
        scope.spawn(|| proxy_as_older_service(&listener, &socket(&config)));
        build_remote_command(&vault, &["key", "create", "root", "--approvers", "a,b", "--needs", "2"]).run()
    });
    let output = normalize_output(&ran);
    assert!(output.contains("upgrade Strongroom on that host"), "{output}");
}
