//! `password_file` and `password_credential`.

use super::*;
use pkcs11_tests::cli::assert_contains;
use pkcs11_tests::keys::{P256, bytes, yes};
use pkcs11_tests::{module_path, p11_kit, token_flags};
use std::ffi::CString;
use std::process::Command;

/// Threat model, "A password file": a way to call the program's library, as through `p11-kit server`
#[test]
fn the_file_is_read_at_each_login_however_it_was_saved() {
    let utf16: Vec<u8> = "\u{feff}user-1234\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    on_each_route(|deployment| {
        let module = &deployment.module;
        assert_ne!(token_flags(module) & CKF_PROTECTED_AUTHENTICATION_PATH, 0);
        for content in [PIN, b"user-1234\n", b"\xef\xbb\xbfuser-1234\r\n", b"user:user-1234\n", &utf16] {
            deployment.write_pin(content, 0o600);
            let session = deployment.sign(None).unwrap();
            assert_eq!(deployment.sign(None), Err(CKR_USER_ALREADY_LOGGED_IN));
            assert_eq!(call!(module, C_Logout, session), CKR_OK);
        }
        assert_eq!(deployment.sign(Some(b"a wrong PIN")), Err(CKR_PIN_INCORRECT));
        let session = module.session(RW).unwrap();
        module.login_user(session, CKU_USER, b"", b"").unwrap();
        std::fs::remove_file(deployment.path("pin")).unwrap();
        deployment.host.restart(&[]);
        deployment.sign_in(session).unwrap();
    });
}

#[test]
fn a_bad_file_names_its_cause_and_locks_nobody_out() {
    let with_factor =
        strongroom_model::second_factor::Credential { password: PIN, factor: Some(&[7; _]) }.encode();
    on_each_route(|deployment| {
        let fails = |code, cause| {
            (0..6).for_each(|_| assert_eq!(deployment.sign(None), Err(code), "{cause}"));
            assert_contains(
                &std::fs::read_to_string(deployment.path("log")).unwrap(),
                &format!("/pin: {cause}"),
            );
        };
        for (content, mode, cause) in [
            (PIN, 0o644, "others have access"),
            (b"\r\n", 0o600, "it is empty"),
            (b"# the PIN\nuser-1234\n", 0o600, "it must have one line"),
            (&with_factor, 0o600, "it cannot supply a second factor"),
        ] {
            deployment.write_pin(content, mode);
            fails(CKR_FUNCTION_FAILED, cause);
        }
        std::fs::remove_file(deployment.path("pin")).unwrap();
        fails(CKR_FUNCTION_FAILED, "No such file");
        assert_eq!(deployment.count_failures(), 0);
        deployment.write_pin(b"interim", 0o600);
        fails(CKR_PIN_INCORRECT, "its PIN was refused");
        assert_eq!(deployment.count_failures(), 1);
        deployment.sign(Some(PIN)).unwrap();
    });
}

/// Threat model, "A password file": the file, or the program's account and configuration
#[test]
fn the_file_serves_only_the_login_of_a_user() {
    on_each_route(|deployment| {
        let module = &deployment.module;
        let text = [b'x'; 32];
        let text = text.as_ptr().cast_mut();
        deployment.write_pin(b"so:officer-1", 0o600);
        assert_eq!(call!(module, C_InitToken, 0, null_mut(), 0, text), CKR_ARGUMENTS_BAD);
        let session = module.session(RW).unwrap();
        assert_eq!(call!(module, C_Login, session, CKU_SO, null_mut(), 0), CKR_ARGUMENTS_BAD);
        assert_eq!(deployment.sign(None), Err(CKR_PIN_INCORRECT));
        deployment.write_pin(PIN, 0o600);
        assert_eq!(module.login_user(session, CKU_USER, b"user", b""), Err(CKR_PIN_INCORRECT));
        deployment.sign(None).unwrap();
        assert_eq!(call!(module, C_SetPIN, session, null_mut(), 0, text, 32), CKR_ARGUMENTS_BAD);
        assert_eq!(call!(module, C_InitPIN, session, null_mut(), 0), CKR_ARGUMENTS_BAD);
        let pair = module.generate_pair(
            session,
            CKM_EC_KEY_PAIR_GEN,
            &[bytes(CKA_EC_PARAMS, P256)],
            &[yes(CKA_ALWAYS_AUTHENTICATE)],
        );
        assert_eq!(sign(module, session, pair.unwrap().private), CKR_USER_NOT_LOGGED_IN);
        assert_eq!(call!(module, C_Login, session, CKU_CONTEXT_SPECIFIC, null_mut(), 0), CKR_ARGUMENTS_BAD);
        assert_eq!(module.login(session, CKU_CONTEXT_SPECIFIC, b""), Err(CKR_PIN_INCORRECT));
    });
}

#[test]
fn a_service_ignores_the_file_of_its_own_slot() {
    on_each_route(|deployment| {
        replace_in(&deployment.config, "password_file", "# password_file");
        deployment.restart_library();
        assert_eq!(token_flags(&deployment.module) & CKF_PROTECTED_AUTHENTICATION_PATH, 0);
        assert_eq!(deployment.sign(None), Err(CKR_ARGUMENTS_BAD));
        assert_eq!(deployment.sign(Some(b"")), Err(CKR_PIN_INCORRECT));
    });
}

#[test]
fn the_socket_for_p11_kit_ignores_the_file() {
    let deployment = Deployment::new(Route::Local);
    let path = p11_kit::client_module();
    let [name, address] = [p11_kit::ADDRESS_VARIABLE, &p11_kit::address(&deployment.host.socket())]
        .map(|text| CString::new(text).unwrap());
    in_child(|| {
        // SAFETY: the child has one thread.
        unsafe { libc::setenv(name.as_ptr(), address.as_ptr(), 1) };
        let client = Module::load_from(&path);
        assert_eq!(call!(client, C_Initialize, null_mut()), CKR_OK);
        let (mut slot, mut session, mut info) = (0, 0, CK_TOKEN_INFO::default());
        assert_eq!(call!(client, C_GetSlotList, CK_TRUE, &mut slot, &mut 1), CKR_OK);
        assert_eq!(call!(client, C_GetTokenInfo, slot, &mut info), CKR_OK);
        assert_eq!(info.flags & CKF_PROTECTED_AUTHENTICATION_PATH, 0);
        assert_eq!(call!(client, C_OpenSession, slot, RW, null_mut(), None, &mut session), CKR_OK);
        assert_ne!(call!(client, C_Login, session, CKU_USER, null_mut(), 0), CKR_OK);
        assert!(client.login(session, CKU_USER, b"").is_err());
        client.login(session, CKU_USER, PIN).unwrap();
    });
}

#[test]
fn the_command_ignores_the_file() {
    on_each_route(|deployment| {
        let ran = cli::command(&deployment.config, &words("crypto sign site --data abc")).run();
        assert!(!ran.status.success());
        assert_contains(&cli::combined_output(&ran), "STRONGROOM_PASSWORD");
    });
}

#[test]
fn a_credential_is_found_where_systemd_puts_it() {
    on_each_route(|deployment| {
        replace_in(&deployment.config, "password_file", "password_credential = 'pin' #");
        deployment.write_pin(PIN, 0o440);
        let mut tool = Command::new("pkcs11-tool");
        tool.arg("--module")
            .arg(module_path())
            .args(["--login", "-O"])
            .env("STRONGROOM_CONFIG", &deployment.config);
        assert!(!tool.env_remove("CREDENTIALS_DIRECTORY").run().status.success());
        assert_contains(&std::fs::read_to_string(deployment.path("log")).unwrap(), "LoadCredential=pin");
        assert!(!tool.env("CREDENTIALS_DIRECTORY", deployment.path("empty")).run().status.success());
        assert_contains(
            &std::fs::read_to_string(deployment.path("log")).unwrap(),
            "empty/pin; give the service LoadCredential=pin:FILE. Before systemd 252",
        );
        assert_contains(
            &tool.env("CREDENTIALS_DIRECTORY", deployment.path("")).expect_success(),
            "Private Key",
        );
    });
}
