//! Tests a new user's first steps: one-step token creation, commands without `--user`, hand-written paths and
//! configurations, and informative messages.

mod commands;

use pkcs11_tests::cli::{CliFixture, combined_output};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// Runs a shell command line with a clean environment and the given home directory.
fn run_shell(home: &Path, line: &str) -> Output {
    let tool = pkcs11_tests::tool_path().canonicalize().expect("the strongroom command: build it first");
    let path = std::env::var("PATH").unwrap_or_default();
    let mut command = Command::new("bash");
    command.args(["-c", line]).current_dir(home).env_clear().env("HOME", home).stdin(Stdio::null());
    command.env("PATH", format!("{}:{path}", tool.parent().expect("the parent directory").display()));
    command.env("STRONGROOM_OFFICER_PASSWORD", "87654321").env("STRONGROOM_PASSWORD", "12345678");
    command.output().expect("bash")
}

#[test]
fn init_creates_a_token_and_suggests_working_commands() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let made = run_shell(home.path(), "strongroom init");
    assert!(made.status.success(), "{}", combined_output(&made));
    let output = combined_output(&made);
    let next: Vec<&str> = output.lines().filter_map(|line| line.strip_prefix("  strongroom ")).collect();
    assert_eq!(next.len(), 3, "{output}");
    for line in next {
        let ran = run_shell(home.path(), &format!("strongroom {line}"));
        assert!(ran.status.success(), "{line}: {}", combined_output(&ran));
    }
    let again = run_shell(home.path(), "strongroom init");
    assert!(combined_output(&again).contains("is already initialised"), "{}", combined_output(&again));
    // If `init` rejects a password as too short, it leaves no partial token, so a second `init` succeeds.
    let other = tempfile::tempdir().expect("a temporary directory");
    let short = run_shell(other.path(), "STRONGROOM_PASSWORD=1 strongroom init");
    assert_eq!(short.status.code(), Some(1));
    assert!(run_shell(other.path(), "strongroom init").status.success());
}

#[test]
fn default_user_is_chosen_without_user_option() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let run_ok = |line: &str| {
        let ran = run_shell(home.path(), line);
        assert!(ran.status.success(), "{line}: {}", combined_output(&ran));
        combined_output(&ran)
    };
    run_ok("strongroom cluster activate && strongroom user create alice");
    run_ok("strongroom key create signing");
    assert!(run_ok("strongroom key list").contains("alice"));
    run_ok("STRONGROOM_PIN=12345678 strongroom key info signing");
    // Once an account named `user` exists, it is the default. A wrong password then gives a hint about `--user`.
    run_ok("strongroom user create user");
    let wrong = combined_output(&run_shell(home.path(), "STRONGROOM_PASSWORD=alices strongroom key list"));
    assert!(wrong.contains("The password of user is wrong") && wrong.contains("--user NAME"), "{wrong}");
}

/// Runs a table of command lines, and checks that the output of each contains the expected hint.
#[test]
fn messages_suggest_the_next_step() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let output = |line: &str| combined_output(&run_shell(home.path(), line));
    output("strongroom init && strongroom user create bob && strongroom key create signing");
    let lines = [
        ("strongroom crypto sign signing --data hello --signature-format der --out s", "s"),
        (
            "strongroom crypto verify signing --data hello --signature-format der --signature-path s",
            "is valid",
        ),
        ("strongroom key list", "ec"),
        ("strongroom key export signing", "BEGIN PUBLIC KEY"),
        ("strongroom key share signing user", "signing already belongs to user"),
        ("strongroom key suspend signing && strongroom crypto sign signing --data x", "key resume"),
        ("strongroom key resume signing && strongroom crypto sign signing --data x", "="),
        ("strongroom key create ''", "value is required"),
        ("strongroom key create other --share-with nobody", "strongroom user list"),
        ("STRONGROOM_PASSWORD=wrong strongroom key list --user bob", "STRONGROOM_PASSWORD"),
        ("strongroom --slot 0 key info nothing", "`strongroom --slot 0 key list`"),
        ("strongroom certificate request --host a signing", "request <KEY> [OPTIONS]"),
        ("strongroom certificate request signing --host 'www example'", "such as www.example.org"),
        ("strongroom certificate request signing --host http://example.org/", "such as www.example.org"),
        ("strongroom certificate request signing --subject C=Germany", "two letters"),
        ("strongroom certificate request signing --subject CN=a,foo=b", "foo=b"),
        ("strongroom certificate request signing --subject CN=", "no value"),
        (
            "strongroom certificate request signing --subject 'CN=a, O=B \\, C' | openssl req -noout -subject",
            r#"O = "B , C""#,
        ),
    ];
    let ran = lines.map(|(line, part)| (line, part, output(line)));
    let wrong: Vec<_> = ran.iter().filter(|(_, part, output)| !output.contains(part)).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn config_expands_home_paths_and_detects_encodings() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let home = home.path();
    let state = |text: &[u8]| {
        std::fs::write(home.join("c.toml"), text).expect("file");
        run_shell(home, "strongroom --config c.toml status")
    };
    for path in ["~/tokens/token.db", "$HOME/tokens/token.db", "${HOME}/tokens/token.db"] {
        let output = combined_output(&state(format!("[[slot]]\npath = \"{path}\"\n").as_bytes()));
        assert!(output.contains(&format!("no token yet at {}/tokens/token.db", home.display())), "{output}");
    }
    let text = "[[slot]]\npath = \"here.db\"\n";
    let wide: Vec<u8> =
        [0xff, 0xfe].into_iter().chain(text.encode_utf16().flat_map(u16::to_le_bytes)).collect();
    assert!(combined_output(&state(&wide)).contains("here.db"));
    assert!(combined_output(&state(b"# M\xfcnchen\n")).contains("line 1 is not valid UTF-8"));
    let empty = state(b"\n");
    assert!(empty.status.success() && empty.stderr.is_empty(), "{}", combined_output(&empty));
    // Older releases did not expand `~`, and created a directory with that name. A token in such a directory is still
    // used.
    std::fs::create_dir_all(home.join("~/old")).expect("create the directory");
    std::fs::write(home.join("~/old/token.db"), "").expect("file");
    assert!(
        combined_output(&state(b"[[slot]]\npath = \"~/old/token.db\"\n"))
            .contains("no token yet at ~/old/token.db")
    );
}

#[test]
fn unwritable_log_falls_back_to_stderr() {
    let home = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(home.path().join("c.toml"), "log = \"/nosuch/strongroom.log\"\n").expect("file");
    let doctor = run_shell(home.path(), "strongroom --config c.toml doctor --quick");
    assert_eq!(doctor.status.code(), Some(1));
    assert!(
        combined_output(&doctor).contains("log messages go to standard error instead"),
        "{}",
        combined_output(&doctor)
    );
    assert!(run_shell(home.path(), "strongroom init").status.success());
    let module = pkcs11_tests::module_path().canonicalize().expect("the module: build it first");
    let line = format!(
        "STRONGROOM_CONFIG=c.toml pkcs11-tool --module {} --login --pin 0000 --list-objects",
        module.display()
    );
    let tool = combined_output(&run_shell(home.path(), &line));
    assert!(
        tool.contains("logging to standard error instead") && tool.contains("WARN CKR_PIN_INCORRECT"),
        "{tool}"
    );
}

#[test]
fn everyday_commands_give_informative_output() {
    let vault = CliFixture::new();
    vault.write("words", "a long passphrase");
    vault.checked_output(&["backup", "create", "--passphrase-file", "words"]);
    let listed = vault.json(&["backup", "list"]);
    let name = listed["backups"][0]["file"].as_str().expect("name").to_owned();
    vault.checked_output(&["backup", "verify", &name, "--passphrase-file", "words"]);
    vault.checked_output(&["audit", "list", "--since", "2026-12-21"]);
    for guess in ["a", "b", "c", "d", "e"] {
        let wrong =
            vault.command(&["key", "list", "--user", "alice"]).env("STRONGROOM_PASSWORD", guess).output();
        assert_eq!(wrong.expect("strongroom").status.code(), Some(1));
    }
    assert_eq!(vault.checked_output(&["user", "unlock", "alice"]), "alice is unlocked.");
    let rules = vault.json(&["explain", "rv = CKR_KEY_FUNCTION_NOT_PERMITTED (0x68)"]);
    assert_eq!(rules["rules"][0]["loosened_by"], "wrap_and_decrypt");
    vault.checked_output(&["key", "create", "web site", "--id", "ab01"]);
    let info = vault.json(&["key", "info", "web site"]);
    assert_eq!(info["uri"], "pkcs11:token=strongroom;id=%AB%01;object=web%20site;type=private");
    vault.checked_output(&[
        "key",
        "generate-asymmetric-pair",
        "ec",
        "--curve",
        "P-256",
        "--public-label",
        "p",
        "--private-label",
        "p",
    ]);
}

/// Two Unix users share a token that neither of them created. A third user, outside the group, is denied.
#[test]
#[ignore = "needs root"]
fn as_root_a_group_shares_a_token() {
    let (first, second, group) = (64001, 64002, 60);
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let at = |name: &str| temp_dir.path().join(name);
    std::fs::set_permissions(temp_dir.path(), PermissionsExt::from_mode(0o755)).expect("mode");
    pkcs11_tests::copy_tool(&at("strongroom"));
    let config = "[[slot]]\npath = \"hsm/token.db\"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n";
    std::fs::write(at("config.toml"), config).expect("file");
    let run = |user: u32, group: u32, words: &[&str]| {
        let mut command = Command::new("setpriv");
        command.args([format!("--reuid={user}"), format!("--regid={user}"), format!("--groups={group}")]);
        // Use the strictest common umask.
        command.args(["bash", "-c", "umask 077; exec \"$0\" \"$@\""]).arg(at("strongroom")).args(words);
        command
            .current_dir(temp_dir.path())
            .env("STRONGROOM_CONFIG", at("config.toml"))
            .env("HOME", temp_dir.path());
        command.env("STRONGROOM_OFFICER_PASSWORD", "87654321").env("STRONGROOM_PASSWORD", "12345678");
        command.stdin(Stdio::null()).output().expect("setpriv")
    };
    let run_ok = |user, words: &[&str]| {
        let ran = run(user, group, words);
        assert!(ran.status.success(), "{user} {words:?}: {}", combined_output(&ran));
    };
    run_ok(0, &["init"]);
    run_ok(0, &["slot", "share", &group.to_string()]);
    std::fs::write(at("words"), "a long passphrase").expect("file");
    for (user, label) in [(first, "one"), (second, "two"), (first, "three")] {
        run_ok(user, &["key", "create", label]);
        run_ok(user, &["crypto", "sign", "--key-label", "one", "--data", "text"]);
        run_ok(user, &["backup", "create", "--passphrase-file", "words"]);
        std::fs::write(at("key.pem"), generate_pem_key()).expect("file");
        run_ok(user, &["key", "import", "key.pem", "--label", &format!("{label} too")]);
        run_ok(user, &["doctor", "--quick"]);
    }
    run_ok(0, &["seal", "rotate"]);
    run_ok(second, &["key", "list"]);
    // Give the Unix user who is outside the group a separate token file in the home directory.
    std::fs::create_dir_all(at(".local/share/strongroom")).expect("create the directory");
    std::fs::write(at(".local/share/strongroom/token-0.db"), "").expect("file");
    for command in [&["status"][..], &["key", "list"], &["doctor", "--quick"]] {
        let outsider_output = combined_output(&run(64003, 64003, command));
        for expected in ["may not read the token", "strongroom slot share", "Your own token is intact"] {
            assert!(outsider_output.contains(expected), "{command:?}: {outsider_output}");
        }
    }
    std::fs::remove_dir_all(at(".local")).expect("remove the directory");
    let is_shared = |path: &Path| {
        for entry in
            std::fs::read_dir(path).expect("read the directory").map(|entry| entry.expect("entry").path())
        {
            let file = std::fs::metadata(&entry).expect("file");
            let is_seal = entry.extension().is_some_and(|end| end == "seal");
            let mode = if is_seal { 0o640 } else { 0o660 };
            let mode = if file.is_dir() { 0o2770 } else { mode };
            assert_eq!((file.gid(), file.mode() & 0o7777), (group, mode), "{}", entry.display());
        }
    };
    is_shared(&at("hsm"));
    is_shared(&at("hsm/backups"));
    // After a restore from backup, the token's files must again be shared with the Unix group.
    std::fs::remove_file(at("hsm/token.db")).expect("file");
    let backup = std::fs::read_dir(at("hsm/backups"))
        .expect("read the directory")
        .next()
        .expect("backup")
        .expect("entry");
    let backup = backup.path();
    run_ok(first, &["backup", "restore", backup.to_str().expect("path"), "--passphrase-file", "words"]);
    run_ok(second, &["key", "list"]);
    is_shared(&at("hsm"));
    // The seal file (the secret that protects the token file) may be group-readable only if root owns it. PostgreSQL
    // has the same rule for its key files.
    chown(at("hsm/token.seal"), Some(first), None).expect("chown");
    assert!(combined_output(&run(first, group, &["key", "list"])).contains("may be read by others"));
}

/// Files that root creates for a token belong to the token's owner, who can keep using them.
#[test]
#[ignore = "needs root"]
fn as_root_the_owner_keeps_everything() {
    const OWNER: u32 = 64001;
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let at = |name: &str| temp_dir.path().join(name);
    chown(temp_dir.path(), Some(OWNER), Some(OWNER)).expect("chown");
    pkcs11_tests::copy_tool(&at("strongroom"));
    std::fs::copy(pkcs11_tests::module_path(), at("libstrongroom.so")).expect("the module");
    std::fs::write(at("words"), "a long passphrase").expect("file");
    std::fs::write(at("key.pem"), generate_pem_key()).expect("file");
    let config = "log = \"log\"\ntrace = \"trace\"\n[[slot]]\npath = \"token.db\"\n";
    std::fs::write(at("config.toml"), config).expect("file");
    let run_ok = |user: u32, line: &str| {
        let mut command = Command::new("setpriv");
        command.args([format!("--reuid={user}"), format!("--regid={user}"), "--clear-groups".into()]);
        command.args(["bash", "-c", &format!("umask 077; {line}")]).current_dir(temp_dir.path());
        command.env("STRONGROOM_CONFIG", at("config.toml")).env("HOME", temp_dir.path());
        command.env("STRONGROOM_OFFICER_PASSWORD", "87654321").env("STRONGROOM_PASSWORD", "12345678");
        let ran = command.stdin(Stdio::null()).output().expect("setpriv");
        assert!(ran.status.success(), "{user} {line}: {}", combined_output(&ran));
    };
    run_ok(OWNER, "./strongroom init");
    std::fs::remove_file(at("token.db-reserve")).expect("reserve");
    let before: Vec<_> = std::fs::read_dir(temp_dir.path()).expect("read the directory").flatten().collect();
    let before: Vec<_> = before.iter().map(std::fs::DirEntry::path).collect();
    for user in [0, OWNER] {
        run_ok(user, "./strongroom key import key.pem --skip-existing");
        run_ok(user, "./strongroom backup create --passphrase-file words");
        run_ok(user, "./strongroom backup create --passphrase-file words --folder far/away");
        // Load the module, which writes the log and the trace.
        run_ok(user, "pkcs11-tool --module ./libstrongroom.so --list-slots");
    }
    let mut directories = vec![temp_dir.path().to_owned()];
    let mut made = 0;
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)
            .expect("read the directory")
            .map(|entry| entry.expect("entry").path())
        {
            let found = std::fs::metadata(&entry).expect("entry");
            directories.extend(found.is_dir().then(|| entry.clone()));
            if !before.contains(&entry) {
                made += 1;
                assert_eq!((found.uid(), found.gid()), (OWNER, OWNER), "{}", entry.display());
            }
        }
    }
    assert_eq!(made, 7 + 4, "unexpected number of new token files, backups and directories");
    // Delete the token's files, then restore them from a backup as root.
    ["token.db", "token.db-reserve"].iter().for_each(|name| std::fs::remove_file(at(name)).expect("file"));
    run_ok(0, "./strongroom backup restore $(ls backups/* | head -1) --passphrase-file words");
    run_ok(OWNER, "./strongroom key list");
}

/// Generates an Ed25519 private key with openssl, and returns it as PEM.
fn generate_pem_key() -> Vec<u8> {
    let made = Command::new("openssl").args(["genpkey", "-algorithm", "ed25519"]).output();
    made.expect("openssl must be installed").stdout
}
