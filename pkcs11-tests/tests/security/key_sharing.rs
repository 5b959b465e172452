//! Tests sharing, unsharing and transferring keys, with C_SetAttributeValue and with `strongroom key`. The owner and
//! the other user run in separate processes.

use cryptoki_sys::*;
use pkcs11_tests::cli::{self, RunCommand};
use pkcs11_tests::keys::{OWNER, P256, SHARED_WITH, bytes, number, set, sign, yes};
use pkcs11_tests::role::{self, Role};
use pkcs11_tests::{Module, PIN, RW, SO_PIN, call, cheap_config, create_crypto_user, tool_path};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::ptr::null_mut;
use std::time::{Duration, Instant};

const BOB_PIN: &[u8] = b"bob:bob-9876";

fn find_private_keys(module: &Module, session: CK_SESSION_HANDLE, label: &str) -> Vec<CK_OBJECT_HANDLE> {
    let wanted = [bytes(CKA_LABEL, label.as_bytes()), number(CKA_CLASS, CKO_PRIVATE_KEY)];
    module.find(session, &wanted).expect("find")
}

/// Runs as a child process that is logged in as the user bob, and serves commands from the parent test.
///
/// * `make LABEL` generates a key.
/// * `find LABEL` prints the number of keys with that label.
/// * `sign MS` signs with the last key found until it fails or MS milliseconds pass, and prints the last return code.
#[test]
#[ignore = "a role of the tests below"]
fn role_bob() {
    let module = Module::load();
    assert_eq!(call!(module, C_Initialize, null_mut()), CKR_OK);
    let session = module.session(RW).expect("session");
    module.login(session, CKU_USER, BOB_PIN).expect("bob");
    let mut key = 0;
    role::serve_requests(|word, rest| match word {
        "find" => {
            let found = find_private_keys(&module, session, rest);
            key = found.first().copied().unwrap_or(key);
            found.len().to_string()
        }
        "make" => {
            generate_private_key(&module, session, rest);
            "0".into()
        }
        "sign" => {
            let (begun, timeout_ms) = (Instant::now(), rest.parse().expect("number"));
            let mut result = sign(&module, session, key);
            while result == CKR_OK && begun.elapsed() < Duration::from_millis(timeout_ms) {
                result = sign(&module, session, key);
            }
            result.to_string()
        }
        other => panic!("{other:?}"),
    });
}

fn generate_private_key(module: &Module, session: CK_SESSION_HANDLE, label: &str) -> CK_OBJECT_HANDLE {
    let own = [yes(CKA_TOKEN), bytes(CKA_LABEL, label.as_bytes())];
    let public = [&own[..], &[bytes(CKA_EC_PARAMS, P256)]].concat();
    module.generate_pair(session, CKM_EC_KEY_PAIR_GEN, &public, &own).expect("pair").private
}

fn check_sharing_through_module(module: &Module, session: CK_SESSION_HANDLE, bob: &mut Role) {
    let key = generate_private_key(module, session, "signing");
    assert_eq!(bob.request_number("find signing"), 0);
    assert_eq!(set(module, session, key, SHARED_WITH, b"bob\ncarol"), CKR_OK);
    assert_eq!(bob.request_number("find signing"), 1, "the shared key should be visible immediately");
    assert_eq!(bob.request_number("sign 0"), CKR_OK);
    assert_eq!(module.attribute(session, key, SHARED_WITH), Ok(b"bob\ncarol".to_vec()));
    // Unshare the key while bob's process is signing. If that had no effect, signing would continue for a minute and
    // end with CKR_OK.
    bob.send("sign 60000");
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(set(module, session, key, SHARED_WITH, b"carol"), CKR_OK);
    assert_eq!(bob.read_response(), CKR_KEY_HANDLE_INVALID.to_string());
    assert_eq!(bob.request_number("find signing"), 0);
    // Transfer ownership of the key to the user bob. The previous owner must lose access.
    assert_eq!(set(module, session, key, OWNER, b"bob"), CKR_OK);
    assert_eq!(bob.request_number("find signing"), 1);
    assert_eq!(bob.request_number("sign 0"), CKR_OK);
    assert!(find_private_keys(module, session, "signing").is_empty());
    assert_eq!(sign(module, session, key), CKR_KEY_HANDLE_INVALID);
    assert_eq!(set(module, session, key, SHARED_WITH, b""), CKR_OBJECT_HANDLE_INVALID);
}

fn run_cli(config: &Path, arguments: &[&str]) -> Output {
    cli::command(config, arguments).user_password(PIN).run()
}

fn check_sharing_through_cli(module: &Module, session: CK_SESSION_HANDLE, bob: &mut Role, config: &Path) {
    let key = generate_private_key(module, session, "by-command");
    let run_successfully = |arguments: &[&str]| {
        let output = run_cli(config, arguments);
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    run_successfully(&["key", "share", "by-command", "--with", "bob"]);
    assert_eq!(bob.request_number("find by-command"), 1);
    assert_eq!(bob.request_number("sign 0"), CKR_OK);
    assert_eq!(module.attribute(session, key, SHARED_WITH), Ok(b"bob".to_vec()));
    let shown = r#""label":"by-command","owner":"user","shared_with":["bob"]"#;
    for arguments in [&["key", "list", "--json"][..], &["key", "info", "by-command", "--json"]] {
        let result = run_successfully(arguments);
        assert!(result.replace(r#""class":"private","#, "").contains(shown), "{arguments:?}: {result}");
    }
    let refused = run_cli(config, &["key", "share", "by-command", "--with", "eve"]);
    assert!(
        !refused.status.success()
            && String::from_utf8_lossy(&refused.stderr).contains("no crypto user (CU) named eve")
    );
    let refused = run_cli(config, &["key", "share", "signing", "--with", "bob"]);
    assert!(!refused.status.success(), "the previous owner must not share a transferred key");
    run_successfully(&["key", "unshare", "by-command", "--with", "bob"]);
    assert_eq!(bob.request_number("find by-command"), 0);
    run_successfully(&["key", "transfer", "by-command", "--to", "bob"]);
    assert_eq!(bob.request_number("find by-command"), 1);
    assert!(find_private_keys(module, session, "by-command").is_empty());
}

#[test]
fn sharing_and_transfer_take_effect_immediately_in_all_processes() {
    let (_directory, config) = cheap_config();
    let module = Module::load();
    module.initialize(&config).expect("C_Initialize");
    module.create_token();
    create_crypto_user(&config, "bob", b"bob-9876");
    create_crypto_user(&config, "carol", b"carol-9876");
    let session = module.user();
    let mut bob = Role::start(&config, "role_bob");
    check_sharing_through_module(&module, session, &mut bob);
    check_sharing_through_cli(&module, session, &mut bob, &config);
    bob.finish();
    assert_eq!(call!(module, C_Finalize, null_mut()), CKR_OK);
    let verified = run_cli(&config, &["verify"]);
    assert!(verified.status.success(), "{}", String::from_utf8_lossy(&verified.stdout));
}

/// When a user replaces a temporary password, the user's internal encryption keys are replaced too. This logs out that
/// user's running applications, so the command must list them.
#[test]
fn replacing_temporary_password_lists_the_processes_it_logs_out() {
    let (_directory, config) = cheap_config();
    let mut init = cli::program();
    init.args(["init", "--config"]).arg(&config).env("STRONGROOM_PASSWORD", "12345678");
    let officer = std::str::from_utf8(SO_PIN).expect("text");
    assert!(init.env("STRONGROOM_OFFICER_PASSWORD", officer).run().status.success());
    create_crypto_user(&config, "bob", b"bob-9876");
    let mut bob = Role::start(&config, "role_bob");
    assert_eq!(bob.request("make own"), "0");
    assert_eq!((bob.request_number("find own"), bob.request_number("sign 0")), (1, CKR_OK));
    let named = format!("(process {})", bob.pid());
    // On a terminal, `user change-password` asks before it logs out running applications. Without a terminal, it does
    // not ask.
    let change = "strongroom user change-password --user bob";
    for (result, asks, ended) in [("no", true, false), ("", false, true)] {
        let mut command = Command::new("sh");
        let line =
            if asks { format!("echo {result} | script -qec '{change}' /dev/null") } else { change.into() };
        let directory = tool_path().canonicalize().expect("the command").with_file_name("");
        let path = format!("{}:{}", directory.display(), std::env::var("PATH").expect("PATH"));
        command.args(["-c", &line]).env("PATH", path).env("STRONGROOM_CONFIG", &config).stdin(Stdio::null());
        let passwords = [("STRONGROOM_PASSWORD", "bob-9876"), ("STRONGROOM_NEW_PASSWORD", "bobs-own")];
        let output = command.envs(passwords).output().expect("sh");
        let text = cli::combined_output(&output);
        assert!(text.contains(&named), "{text}");
        assert_eq!((text.contains("[yes/no]"), text.contains("is logged out")), (asks, ended), "{text}");
        let expected = if ended { CKR_USER_NOT_LOGGED_IN } else { CKR_OK };
        assert_eq!(bob.request_number("sign 0"), expected);
    }
    bob.finish();
}
