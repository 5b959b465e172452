//! `user change-password --generate`.

use super::*;
use pkcs11_tests::cli::{assert_contains, run_expecting_failure};
use pkcs11_tests::network::load_client_module;
use pkcs11_tests::{SO_PIN, create_crypto_user};
use std::fs;

fn generate(config: &Path, line: &str, file: &Path) -> std::process::Command {
    let mut command = cli::strongroom(config, &words(line));
    command.arg("--generate").arg(file);
    command
}

fn mode_of(file: &Path) -> u32 {
    file.metadata().unwrap().permissions().mode() & 0o777
}

#[test]
fn the_file_serves_the_library_and_the_command() {
    on_each_route(|deployment| {
        let (config, file) = (&deployment.config, deployment.path("pin"));
        deployment.write_pin(PIN, 0o644);
        generate(config, "user change-password", &file).expect_success();
        assert_eq!((mode_of(&file), deployment.path("pin.new").exists()), (0o600, false));
        let first = fs::read(&file).unwrap();
        fs::set_permissions(&file, PermissionsExt::from_mode(0o640)).unwrap();
        generate(config, "user change-password", &file).arg("--password-file").arg(&file).expect_success();
        assert_eq!(mode_of(&file), 0o640);
        fs::set_permissions(&file, PermissionsExt::from_mode(0o600)).unwrap();
        assert_eq!(deployment.sign(Some(first.trim_ascii_end())), Err(CKR_PIN_INCORRECT));
        deployment.sign(None).unwrap();
    });
}

#[test]
fn the_file_also_sets_the_password_of_its_user_on_another_token() {
    let [(directory, first), (_other, second)] = [(); 2].map(|()| cheap_config());
    let file = directory.path().join("pin");
    let run = |config, line| {
        cli::strongroom(config, &words(&format!("{line} {}", file.display()))).run().status.success()
    };
    for config in [&first, &second] {
        run_for_json(config, &["init"]);
    }
    create_crypto_user(&first, "app", PIN);
    assert!(run(&first, "--user app user change-password --generate"));
    assert!(!run(&second, "user create other --new-password-file"));
    assert!(run(&second, "user create app --new-password-file"));
    assert!(run(&second, "--user app key list --password-file"));
}

#[test]
fn the_only_password_of_another_token_is_not_replaced() {
    let [(directory, first), (_other, second)] = [(); 2].map(|()| cheap_config());
    let file = directory.path().join("pin");
    for config in [&first, &second] {
        run_for_json(config, &["init"]);
    }
    generate(&first, "user change-password", &file).expect_success();
    let of_first = fs::read(&file).unwrap();
    for command in ["user change-password", "user set-password user"] {
        assert_contains(&generate(&second, command, &file).expect_failure(), "rename that one");
    }
    assert_eq!(fs::read(&file).unwrap(), of_first);
}

/// A login's peak memory shows the cost of its hash.
#[test]
fn only_a_crypto_users_generated_password_is_cheap() {
    let (directory, config) = cheap_config();
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("8192", "131072")).unwrap();
    run_for_json(&config, &["init"]);
    let file = directory.path().join("pin");
    generate(&config, "user change-password user", &file).expect_success();
    let pin = fs::read(&file).unwrap();
    let generated = pin.trim_ascii_end().strip_prefix(b"user:").unwrap();
    let near = [generated, b"0"].concat();
    create_crypto_user(&config, "near", &near);
    cli::strongroom(&config, &words("user create second --role CO"))
        .user_password(generated)
        .expect_success();
    for (user_type, name, password, result, is_slow) in [
        (CKU_USER, "user", generated, Ok(()), false),
        (CKU_USER, "user", b"somebody's own password", Err(CKR_PIN_INCORRECT), true),
        (CKU_USER, "near", &near, Ok(()), true),
        (CKU_SO, "second", generated, Ok(()), true),
        (CKU_SO, "so", SO_PIN, Ok(()), true),
    ] {
        let service = pkcs11_tests::service::Service::start(&config);
        let module = load_client_module(&service.client);
        assert_eq!(
            module.login_user(module.session(RW).unwrap(), user_type, name.as_bytes(), password),
            result
        );
        let peak = pkcs11_tests::targets::resource_usage_of(service.pid()).unwrap().memory;
        assert_eq!(peak > 128.0, is_slow, "{name}: {peak} MiB");
    }
}

#[test]
fn no_failure_loses_a_password() {
    let (directory, config) = cheap_config();
    run_for_json(&config, &["init"]);
    create_crypto_user(&config, "app", PIN);
    let path = |name: &str| directory.path().join(name);
    generate(&config, "--user app user change-password", &path("app")).expect_success();
    let of_app = fs::read(path("app")).unwrap();
    fs::write(path("left.new"), "kept").unwrap();
    let mut mistaken = cli::strongroom(&config, &words("key list"));
    assert_contains(
        &mistaken.arg("--password-file").arg(path("app")).expect_failure(),
        "names app, and not user",
    );
    fs::write(path("lines"), "user:one\napp:other\n").unwrap();
    assert_contains(
        &generate(&config, "user change-password ap", &path("ap")).expect_failure(),
        "no user ap",
    );
    assert!(!path("ap.new").exists());
    for (file, cause) in [
        (path("lines"), "the only copy of another secret"),
        (path("app"), "the only copy of another secret"),
        (path("left.new"), "the only copy of another secret"),
        (path("token.db"), "was not overwritten"),
        (path("missing/pin"), "directory does not exist"),
        (path("left"), "remains from an earlier attempt"),
        ("/dev/null".into(), "not a regular file"),
    ] {
        assert_contains(&generate(&config, "user change-password", &file).expect_failure(), cause);
        run_for_json(&config, &["key", "list"]);
    }
    assert_eq!(
        (fs::read(path("app")).unwrap(), fs::read(path("left.new")).unwrap()),
        (of_app, b"kept".into())
    );

    fs::write(path("pin"), PIN).unwrap();
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.replace("id = 0", "id = 0\nmin_pin_length = 60")).unwrap();
    assert_contains(&generate(&config, "user change-password", &path("pin")).expect_failure(), "pin.new");
    assert_eq!(fs::read(path("pin")).unwrap(), PIN);
    assert!(fs::read(path("pin.new")).unwrap().starts_with(b"user:strongroom_"));
    run_expecting_failure(&config, &["key", "list", "--password-file", path("pin.new").to_str().unwrap()]);
}
