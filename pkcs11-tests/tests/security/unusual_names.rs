//! Tests unusual user names, labels and passwords, through the module and the CLI. Return codes and messages are
//! correct, and nothing is partially stored.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::exclusive::ExclusiveFixture;
use pkcs11_tests::keys::{bytes, number, yes};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::service::Service;
use pkcs11_tests::{PIN, RW, SO_PIN, call, cheap_config, check};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Output;

/// User names that must be rejected. Only ASCII letters, digits and `. _ - @` are allowed, because other characters
/// could be used to imitate an existing name.
const INVALID_NAMES: &[&str] = &[
    "",
    " ",
    "al ice",
    " alice",
    "alice ",
    "a:b",
    "a/b",
    "a\nb",
    "a\tb",
    "a\u{7f}b",
    "a\u{1b}[2Jb",
    "caf\u{e9}",      // precomposed é
    "cafe\u{301}",    // decomposed é
    "\u{430}lice",    // a Cyrillic a
    "a\u{202e}ecila", // right-to-left override
    "alice\u{200b}",  // zero-width space
    "\u{ff41}lice",   // fullwidth a
    "\u{1f600}",
    "\u{fb01}sh",
    "stra\u{df}e",
];

fn run_cli_with_os_args(at: &ExclusiveFixture, arguments: &[&OsStr]) -> Output {
    cli::command(&at.config, arguments).officer_password(SO_PIN).user_password(PIN).run()
}

fn os_strings(text: &[&str]) -> Vec<OsString> {
    text.iter().map(OsString::from).collect()
}

fn run_cli(at: &ExclusiveFixture, arguments: &[&str]) -> Output {
    let arguments = os_strings(arguments);
    run_cli_with_os_args(at, &arguments.iter().map(OsString::as_os_str).collect::<Vec<_>>())
}

fn user_names(at: &ExclusiveFixture) -> Vec<String> {
    let list = run_cli(at, &["user", "list", "--json"]);
    let list: serde_json::Value = serde_json::from_slice(&list.stdout).expect("JSON");
    let rows = list["data"]["users"].as_array().expect("users");
    rows.iter().map(|row| row["username"].as_str().expect("name").to_owned()).collect()
}

#[test]
fn invalid_user_names_are_rejected_everywhere() {
    let at = ExclusiveFixture::with_token();
    let module = &at.module;
    let before = user_names(&at);
    let (longest, longer) = ("n".repeat(64), "n".repeat(65));
    let bytes_256 = "n".repeat(256);
    for name in INVALID_NAMES.iter().copied().chain([&*longer, &*bytes_256]) {
        let made = run_cli(&at, &["user", "create", name]);
        let output = String::from_utf8_lossy(&made.stderr).into_owned();
        assert_eq!(made.status.code(), Some(1), "{name:?}: {output}");
        assert!(output.contains("a user name must be 1 to 64 characters long"), "{name:?}: {output}");
        assert!(
            !output.contains(['\u{1b}', '\u{202e}', '\u{200b}', '\t']),
            "{name:?} is printed with unescaped control characters"
        );
        // Every CLI command that takes a user name must reject the invalid name.
        for arguments in [
            &["user", "delete", name][..],
            &["user", "unlock", name],
            &["user", "set-password", name],
            &["key", "list", "--user", name],
            &["key", "share", "thing", "--with", name],
        ] {
            let report = run_cli(&at, arguments);
            assert_eq!(report.status.code(), Some(1), "{arguments:?}: {report:?}");
        }
        let session = module.session(RW).expect("session");
        // C_LoginUser with an empty name works like C_Login.
        for kind in [CKU_USER, CKU_SO].into_iter().filter(|_| !name.is_empty()) {
            assert_eq!(
                module.login_user(session, kind, name.as_bytes(), PIN),
                Err(CKR_PIN_INCORRECT),
                "{name:?}"
            );
        }
        // The text before the colon is not an existing user's name, so the whole PIN is taken as the default user's
        // password.
        let pin = [name.as_bytes(), b":pass-word"].concat();
        if pin.len() <= 255 {
            module.login(session, CKU_SO, SO_PIN).expect("SO login");
            module.init_pin(session, &pin).unwrap_or_else(|code| panic!("{name:?}: {code:x}"));
            check(call!(module, C_Logout, session)).expect("logout");
            module.login(session, CKU_USER, &pin).unwrap_or_else(|code| panic!("{name:?}: {code:x}"));
        }
        check(call!(module, C_CloseSession, session)).expect("close");
        assert_eq!(user_names(&at), before, "{name:?}");
    }
    // Names that are not valid UTF-8 are rejected too.
    let session = module.session(RW).expect("session");
    assert_eq!(module.login_user(session, CKU_USER, b"user\xff", PIN), Err(CKR_PIN_INCORRECT));
    let bytes = [OsStr::new("user"), OsStr::new("create"), OsStr::from_bytes(b"user\xff")];
    assert_eq!(run_cli_with_os_args(&at, &bytes).status.code(), Some(2));
    assert_eq!(user_names(&at), before);
    // These names are valid, including one of the maximum length and two that differ only in case.
    for name in [&*longest, "A", "a", "_-.@", "0"] {
        let made = run_cli(&at, &["user", "create", name]);
        assert!(made.status.success(), "{name}: {made:?}");
        module.login_user(session, CKU_USER, name.as_bytes(), PIN).expect(name);
        check(call!(module, C_Logout, session)).expect("logout");
    }
    assert_eq!(user_names(&at).len(), before.len() + 5);
    assert!(run_cli(&at, &["verify"]).status.success());
}

/// Applications may give keys labels that cannot be typed, and labels of any length.
#[test]
fn keys_with_unusual_labels_can_be_selected_and_listed() {
    let at = ExclusiveFixture::with_token();
    let session = at.module.session(RW).expect("session");
    at.module.login(session, CKU_USER, PIN).expect("login");
    for label in [&b"seal\0\0"[..], b"other", &[b'l'; 3000]] {
        let template = [yes(CKA_TOKEN), bytes(CKA_LABEL, label), number(CKA_VALUE_LEN, 32), yes(CKA_SIGN)];
        at.module.generate(session, CKM_GENERIC_SECRET_KEY_GEN, &template).expect("key");
    }
    for arguments in [
        &["key", "info", "seal"][..],
        &["crypto", "sign", "seal", "--mechanism", "sha256-hmac", "--data", "text"],
    ] {
        let done = run_cli(&at, arguments);
        assert!(done.status.success(), "{arguments:?}: {done:?}");
    }
    assert!(!run_cli(&at, &["key", "info", "sea"]).status.success());
    let list = String::from_utf8(run_cli(&at, &["key", "list"]).stdout).expect("text");
    assert!(list.contains(&"l".repeat(3000)), "a label is shown whole");
    let lines: Vec<_> = list.lines().filter(|line| line.contains("secret")).map(str::len).collect();
    assert!(lines.len() == 3 && lines.iter().filter(|length| **length < 200).count() == 2, "{lines:?}");
}

/// Programs in C often store a whole buffer as a label.
#[test]
fn labels_with_padding_or_escapes_are_found_on_the_file_and_at_a_service() {
    let (_directory, config) = cheap_config();
    cli::run_for_json(&config, &["init"]);
    let service = Service::start(&config);
    let module = load_client_module(&service.client);
    let session = module.user();
    let padded = |name: &str, zeros| [name.as_bytes(), &vec![0; zeros]].concat();
    let labels = [("a", padded("a", 1)), ("b", padded("b", 255)), ("c\u{fffd}", b"c\xff".to_vec())];
    for (_, label) in &labels {
        let template = [yes(CKA_TOKEN), bytes(CKA_LABEL, label), number(CKA_VALUE_LEN, 32)];
        module.generate(session, CKM_AES_KEY_GEN, &template).expect("key");
    }
    for config in [&config, &service.client] {
        for (name, _) in &labels {
            cli::run_for_json(config, &["key", "info", name]);
        }
        cli::run_expecting_failure(config, &["key", "info", "c"]);
    }
}

/// `default_officer` and `default_user` in the configuration become user names, so they are validated in the same way.
#[test]
fn invalid_default_names_create_no_user() {
    for (option, name) in
        [("default_officer", "a:b"), ("default_officer", "appliance"), ("default_user", "\u{e9}")]
    {
        let at = ExclusiveFixture::new();
        let text = std::fs::read_to_string(&at.config).expect("configuration");
        let text = text.replacen("id = 0\n", &format!("id = 0\n{option} = \"{name}\"\n"), 1);
        std::fs::write(&at.config, text).expect("configuration");
        at.module.initialize(&at.config).expect("C_Initialize");
        let made = at.module.init_token(SO_PIN);
        if option == "default_officer" {
            assert_eq!(made, Err(CKR_ARGUMENTS_BAD), "{name}");
            assert!(!at.directory().join("token.db").exists(), "{name}");
            continue;
        }
        made.expect("C_InitToken");
        let session = at.module.session(RW).expect("session");
        at.module.login(session, CKU_SO, SO_PIN).expect("SO login");
        assert_eq!(at.module.init_pin(session, PIN), Err(CKR_ARGUMENTS_BAD));
        assert_eq!(user_names(&at), ["appliance", "so"]);
    }
}

/// Returns test passwords, each with a flag that says whether its length is valid.
fn sample_passwords() -> Vec<(Vec<u8>, bool)> {
    let mut all = vec![
        (b"".to_vec(), false),
        (b"abc".to_vec(), false),
        (vec![b'p'; 256], false),
        (vec![b'p'; 4096], false),
        (b"abcd".to_vec(), true),
        (vec![b'p'; 255], true),
        (b":::::".to_vec(), true),
        (b"with:colons:in it".to_vec(), true),
        (b":at the front".to_vec(), true),
        (b"user:name in front".to_vec(), true),
        (b"nul\0in\0it\0".to_vec(), true),
        (b"\0\0\0\0".to_vec(), true),
        (b"\xff\xfe\x80no text".to_vec(), true),
        (b"line\r\nbreaks\n\n".to_vec(), true),
        (b"  blanks  ".to_vec(), true),
    ];
    // Passwords are not Unicode-normalised: precomposed and decomposed é are both valid, and are different passwords.
    all.extend([("caf\u{e9}".into(), true), ("cafe\u{301}".into(), true)]);
    all
}

#[test]
fn unusual_passwords_are_accepted_or_rejected_atomically() {
    let at = ExclusiveFixture::with_token();
    let module = &at.module;
    let session = module.session(RW).expect("session");
    let login = |pin: &[u8]| {
        let done = module.login(session, CKU_USER, &[b"user:", pin].concat());
        if done.is_ok() {
            check(call!(module, C_Logout, session)).expect("logout");
        }
        done
    };
    let mut present = PIN.to_vec();
    for (password, is_valid) in sample_passwords() {
        let shown = String::from_utf8_lossy(&password[..password.len().min(20)]).into_owned();
        let named = [b"user:", &password[..]].concat();
        let expected = if is_valid { Ok(()) } else { Err(CKR_PIN_LEN_RANGE) };
        // The officer sets the password.
        module.login(session, CKU_SO, SO_PIN).expect("SO login");
        assert_eq!(module.init_pin(session, &named), expected, "{shown:?}");
        if !is_valid {
            assert_eq!(module.init_pin(session, &password), Err(CKR_PIN_LEN_RANGE), "{shown:?}");
        }
        check(call!(module, C_Logout, session)).expect("logout");
        // The user changes the password, and then changes it back.
        if is_valid {
            present = password.clone();
        }
        login(&present).unwrap_or_else(|code| panic!("{shown:?}: {code:x}"));
        assert_eq!(
            module.set_pin(session, &[b"user:", &present[..]].concat(), &[b"user:", PIN].concat()),
            Ok(())
        );
        assert_eq!(login(PIN), Ok(()));
        assert_eq!(module.set_pin(session, &[b"user:", PIN].concat(), &named), expected, "{shown:?}");
        present = if is_valid { password.clone() } else { PIN.to_vec() };
        assert_eq!(login(&present), Ok(()), "{shown:?}");
        assert_eq!(module.login_user(session, CKU_USER, b"user", &present), Ok(()), "{shown:?}");
        check(call!(module, C_Logout, session)).expect("logout");
        if !is_valid {
            // A login with a password of invalid length counts as a failed attempt, unless the password is empty. The
            // next successful login resets the count.
            assert_eq!(login(&password), Err(CKR_PIN_INCORRECT), "{shown:?}");
            assert_eq!(module.login_user(session, CKU_USER, b"user", &password), Err(CKR_PIN_INCORRECT));
            assert_eq!(at.flags() & CKF_USER_PIN_COUNT_LOW == 0, password.is_empty(), "{shown:?}");
            assert_eq!(login(&present), Ok(()));
        }
        assert_eq!(at.flags() & CKF_USER_PIN_COUNT_LOW, 0);
    }
    // The same length limits apply to the officer's password.
    module.login(session, CKU_SO, SO_PIN).expect("SO login");
    for (password, is_valid) in sample_passwords().iter().filter(|(_, is_valid)| !is_valid) {
        assert_eq!(module.set_pin(session, SO_PIN, password), Err(CKR_PIN_LEN_RANGE), "{is_valid}");
    }
    check(call!(module, C_CloseSession, session)).expect("close");
    assert_eq!(module.init_token(b"not the officer's"), Err(CKR_PIN_INCORRECT));
    assert_eq!(user_names(&at), ["appliance", "so", "user"]);
}

#[test]
fn unusual_passwords_work_through_the_cli() {
    let at = ExclusiveFixture::with_token();
    let file = at.directory().join("password");
    let with = |arguments: &[&str], option: &str, file: &Path| {
        let mut all = os_strings(arguments);
        all.extend([OsString::from(option), file.as_os_str().to_owned()]);
        run_cli_with_os_args(&at, &all.iter().map(OsString::as_os_str).collect::<Vec<_>>())
    };
    for (number, (password, is_valid)) in sample_passwords().into_iter().enumerate() {
        std::fs::write(&file, &password).expect("password");
        let name = format!("user-{number}");
        let made = with(&["user", "create", &name], "--new-password-file", &file);
        assert_eq!(made.status.success(), is_valid, "{password:?}: {made:?}");
        if !is_valid {
            let output = String::from_utf8_lossy(&made.stderr).into_owned();
            let expected_message = if password.is_empty() {
                "is empty"
            } else {
                "A password must have 4 to 255 bytes; nothing was changed."
            };
            assert!(output.contains(expected_message), "{output}");
            assert!(!user_names(&at).contains(&name));
            continue;
        }
        // The password file must work with the CLI, and its contents must work with C_LoginUser. Trailing newlines in
        // the file are not part of the password.
        let listed = with(&["key", "list", "--user", &name], "--password-file", &file);
        assert!(listed.status.success(), "{password:?}: {listed:?}");
        let end = password.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1);
        let session = at.module.session(RW).expect("session");
        assert_eq!(
            at.module.login_user(session, CKU_USER, name.as_bytes(), &password[..end]),
            Ok(()),
            "{password:?}"
        );
        check(call!(at.module, C_CloseSession, session)).expect("close");
    }
    // Notepad and PowerShell save text as UTF-8 with a byte order mark, or as UTF-16.
    let wide = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    std::fs::write(&file, "saved").expect("password");
    assert!(with(&["user", "create", "notepad"], "--new-password-file", &file).status.success());
    for saved in [b"\xef\xbb\xbfsaved\r\n".to_vec(), wide("\u{feff}saved\r\n"), wide("saved")] {
        std::fs::write(&file, &saved).expect("password");
        let listed = with(&["key", "list", "--user", "notepad"], "--password-file", &file);
        assert!(listed.status.success(), "{saved:?}: {listed:?}");
    }
    // A password that starts with `name:` is treated as a login of the user `name`. To use such a password, its owner
    // must prefix it with their own name.
    assert!(run_cli(&at, &["user", "create", "alice"]).status.success());
    let session = at.module.session(RW).expect("session");
    at.module.set_pin(session, PIN, b"user:alice:secret").expect("C_SetPIN");
    assert_eq!(at.module.login(session, CKU_USER, b"alice:secret"), Err(CKR_PIN_INCORRECT));
    at.module.login(session, CKU_USER, b"user:alice:secret").expect("login");
}
