//! An everyday slip gets a clear error or a warning, and costs nothing.

use super::fixture;
use pkcs11_tests::cli::assert_contains;

/// Runs a script in a fresh sandbox, which must end as `succeeds` says, and print `message` on standard error.
#[track_caller]
fn check(script: &str, succeeds: bool, message: &str) {
    let run = fixture().copy().run(script);
    assert_eq!(run.succeeded, succeeds, "{script}\n{}", run.text());
    assert_contains(&run.stderr, message);
}

#[test]
fn the_text_of_a_digest_is_not_signed_in_silence() {
    let hex = "strongroom crypto hash data | tr -d '\\n' >digest";
    let base64 = "openssl dgst -sha384 -binary data | base64 -w0 >digest";
    for prepare in [hex, base64] {
        check(&format!("{prepare}; strongroom crypto sign site -m ecdsa digest"), false, "--digests");
        check(&format!("{prepare}; strongroom crypto sign rsa -m rsa-pkcs digest"), true, "--digests");
    }
    let batch = fixture().copy().run(&format!("{hex}; strongroom crypto sign site -m ecdsa digest digest"));
    assert!(!batch.succeeded && batch.stdout.contains("in hex or base64"), "{}", batch.text());
    check(
        "strongroom crypto sign site data -m ecdsa",
        false,
        "sha256sum FILE | strongroom crypto sign KEY --digests -",
    );
    fixture().copy().output(
        "sha256sum data | strongroom crypto sign site --digests - | cut -d' ' -f1 >sig
        strongroom crypto verify site data sig",
    );
}

#[test]
fn names_in_certificates_are_shown_and_checked() {
    for command in [
        "request site",
        "self-sign site",
        "self-sign site --unsigned",
        "sign ca site.csr",
        "sign ca site.csr --unsigned",
    ] {
        let with = |options: &str| format!("strongroom certificate {command} --out new {options}");
        check(&with("--subject 'CN = a, O = Example, C = DE'"), true, "Subject: CN=a,O=Example,C=DE\n");
        check(&with("--host a.example 192.0.2.7"), true, "Alternative names: a.example, 192.0.2.7\n");
        check(&with("--subject 'CN=Example CA/O=Example/C=DE'"), true, "is one value");
        check(&with("--subject /CN=a,O=Example"), true, "is one value");
        check(&with("--subject 'C = DE, O = Example, CN = a'"), true, "opposite order");
        check(&with("--subject 'DC=org, CN=a, emailAddress=a@b.de'"), true, "opposite order");
        check(&with("--host 10.0.0.256"), false, "no IP address");
    }
    let request = "openssl req -new -key plain.key -subj /CN=a,OU=b -addext subjectAltName=DNS:10.0.1";
    for slip in ["is one value", "10.0.1 is no IP address"] {
        check(&format!("{request} | strongroom certificate sign ca -"), true, slip);
    }
    let correct = "--subject '/CN=x=1/O=A\\/B Inc./C=DE' --host 1e100.net 2001:db8::1";
    let run = fixture().copy().run(&format!("strongroom certificate request site {correct}"));
    assert!(run.succeeded && !run.stderr.contains("Warning"), "{}", run.text());
}

#[test]
fn doctor_checks_password_files() {
    let local = "sed -i '/^path/a password_file = \"pin\"' config.toml";
    let remote = r#"printf '[[slot]]\nservice = "unix:/absent"\npassword_file = "pin"\n' >config.toml"#;
    for configure in [local, remote] {
        let doctor = |prepare: &str| format!("{configure}; {prepare}; strongroom doctor");
        check(&doctor("true"), false, "password_file ~/pin: No such file");
        check(&doctor("umask 022; echo user-1234 >pin"), false, "mode 644");
        check(&doctor("umask 077; touch pin"), false, "it is empty");
        check(&doctor("mkfifo pin"), false, "not a regular file");
    }
    let sound =
        fixture().copy().output(&format!("{local}; umask 077; echo user-1234 >pin; strongroom doctor"));
    assert_contains(&sound, "its PIN was not tried");
}

#[test]
fn the_tokens_of_the_drop_in_are_named_where_no_token_is_found() {
    let sandbox = fixture().copy();
    sandbox.output(
        "make_softhsm2_token
        STRONGROOM_FROM_PIN=1234 STRONGROOM_FROM_SO_PIN=123456 strongroom slot convert-softhsm2 softhsm",
    );
    let environment = "unset STRONGROOM_CONFIG; export SOFTHSM2_CONF=softhsm2.conf STRONGROOM_PASSWORD=1234";
    for command in ["status", "doctor", "key list", "user list"] {
        let run = sandbox.run(&format!("{environment}; strongroom {command}"));
        assert_contains(&run.text(), "softhsm/: other. To work on one, add --softhsm2-token LABEL.");
        let advised = sandbox.output(&format!("{environment}; strongroom {command} --softhsm2-token other"));
        assert!(!advised.contains("To work on one"), "{advised}");
    }
}

#[test]
fn the_directory_of_certbot_imports_cleanly() {
    let start = fixture().copy();
    start.output(
        "mkdir live; cp plain.key live/privkey.pem; echo about >live/README
        openssl req -x509 -newkey ed25519 -nodes -keyout issuer.key -subj /CN=Issuer -out live/chain.pem
        openssl req -new -key plain.key -subj /CN=example.org |
            openssl x509 -req -CA live/chain.pem -CAkey issuer.key -out live/cert.pem
        cat live/cert.pem live/chain.pem >live/fullchain.pem",
    );
    let labels = "strongroom certificate list | cut -d' ' -f1 | sort | xargs";
    let plain = start.copy();
    assert_contains(&plain.output("strongroom key import live"), "there already");
    assert_eq!(plain.output(labels).to_lowercase().matches("example.org").count(), 1);
    assert!(!plain.run("strongroom key import live").succeeded, "an earlier run is no repeat");

    let named = start.copy();
    named.output("strongroom key import live --label www; strongroom crypto sign www data");
    assert_eq!(
        named.output("strongroom certificate export www --chain"),
        named.output("cat live/fullchain.pem")
    );
    assert_eq!(named.output(labels).matches("www").count(), 1);

    check("strongroom key import plain.key ca.pem --label www", true, "none of the certificates");

    let two_keys = start.run("cp issuer.key live; strongroom key import live --label www");
    assert!(!two_keys.succeeded && two_keys.stderr.contains("one private key"), "{}", two_keys.text());
    assert!(!start.output("strongroom key list").contains("www"));
}

#[test]
fn a_repeated_key_id_is_named() {
    for command in [
        "create new --id 0a",
        "create new --type AES-256 --id 0a",
        "generate-symmetric aes --key-length-bytes 16 --label new --attributes id=0x0a",
        "import plain.key --id 0a",
        "import secret secret.bin --key-type aes --id 0a",
        "import wrapped secret.wrapped --transport transport --key-type-class aes --id 0a",
        "set-attribute hmac --name id --value 0x0a",
    ] {
        check(&format!("strongroom key {command}"), true, "2 keys now have the CKA_ID 0a");
    }
}

#[test]
fn an_option_can_replace_a_positional_argument() {
    let sandbox = fixture().copy();
    sandbox.output(
        "strongroom crypto sign --key-label site data --out sig
        strongroom crypto verify --key-label=site data sig
        strongroom crypto verify site --data-path data sig
        strongroom crypto verify --key-label site --data data sig
        strongroom crypto sign --key-label site data ca.pem | strongroom crypto verify site --files-from -
        cp data ./--data; strongroom crypto verify site -- --data sig
        strongroom crypto encrypt data --key-id 0a | strongroom crypto decrypt aes | cmp - data",
    );
    assert_contains(
        &sandbox.run("strongroom crypto sign --key-label site data --out data").stderr,
        "also an input",
    );
    assert_contains(&sandbox.run("strongroom crypto verify --key-label site data").stderr, "--signature");
}

#[test]
fn a_key_is_not_called_usable_while_another_limit_holds() {
    let expired = "strongroom key set-validity site --until 2020-01-01 2>/dev/null";
    let suspended = "strongroom key suspend site";
    let resumed = fixture().copy().run(&format!("{expired}; {suspended}; strongroom key resume site"));
    assert!(!resumed.stdout.contains("can be used again"), "{}", resumed.text());
    assert_contains(&resumed.stderr, "past its end date");
    check(&format!("{expired}; strongroom key share site bob"), true, "past its end date");
    check(
        &format!("{suspended}; strongroom key set-validity site --until 2090-01-01"),
        true,
        "nobody can use it",
    );
}

#[test]
fn an_empty_label_is_refused_or_named() {
    check("strongroom slot rename ''", false, "The label is empty");
    check("strongroom slot rename ' '", false, "The label is empty");
    for command in [
        "key generate-symmetric aes --key-length-bytes 16 --label ''",
        "key import plain.key --label ''",
        "--config empty.toml init --label ''",
    ] {
        check(&format!("strongroom {command}"), true, "the label is empty");
    }
    check(
        "strongroom key set-attribute aes --name label --value ''",
        true,
        "Changed label from aes to none.",
    );
}

#[test]
fn the_rotation_of_a_key_with_a_former_approver_advises_new_approvers() {
    let run = fixture().copy().run(
        "{ make_closed_key_with_spare && strongroom approver remove cy; } >/dev/null 2>&1; strongroom key rotate root",
    );
    assert!(!run.succeeded && !run.stderr.contains("only crypto users"), "{}", run.text());
    assert_contains(&run.stderr, "strongroom key set-approvers");
    check("strongroom key share site so", false, "only crypto users");
}

#[test]
fn no_hint_leads_to_the_removal_of_a_recovery_key() {
    check("strongroom backup create --recipient recovery.pub --out new", false, "$(cat recovery.pub)");
    let generate = "strongroom backup recovery-key generate --out new.key";
    check(&format!("{generate}; {generate}"), false, "or rename the existing file");
}

#[test]
fn a_signature_replaces_no_secret_that_the_command_has_written() {
    let secrets = [
        ("a recovery key", "backup recovery-key generate --out secret"),
        ("a backup", "backup create --out secret --passphrase-file user.pw"),
        (
            "an approver's key",
            "approver keygen secret --approver-passphrase-file user.pw --memory-kib 8192 --passes 1",
        ),
        (
            "a generated password",
            "user create job; strongroom --user job user change-password --generate secret",
        ),
    ];
    for (what, command) in secrets {
        let sandbox = fixture().copy();
        sandbox.output(&format!("echo a-long-passphrase >user.pw; strongroom {command}; cp secret before"));
        for command in
            ["crypto sign site data", "crypto encrypt rsa --data a", "certificate self-sign site --force"]
        {
            let refused = sandbox.run(&format!("strongroom {command} --out secret"));
            assert_contains(&refused.stderr, &format!("secret is {what}, and was not overwritten"));
        }
        sandbox.output("strongroom crypto encrypt rsa --data a --out ciphertext");
        let refused = sandbox.run("strongroom crypto decrypt rsa ciphertext --out secret");
        assert_contains(&refused.stderr, &format!("secret is {what}, and was not overwritten"));
        sandbox.output("cmp secret before");
    }
    // It may still be encrypted in place, and decrypted again and again.
    fixture().copy().output(
        "strongroom backup recovery-key generate --out secret; cp secret before; strongroom key create k --type AES-256
        strongroom crypto encrypt k secret --out secret; strongroom crypto decrypt k secret --out before",
    );
}

#[test]
fn encryption_in_place_for_a_deleted_key_is_not_silent() {
    let encrypt = "echo text >file; strongroom crypto encrypt rsa file --out file";
    assert_eq!(fixture().copy().run(encrypt).stderr, "");
    for message in ["still verifies and encrypts", "no key that decrypts it"] {
        check(&format!("strongroom key delete rsa --yes; {encrypt}"), true, message);
    }
    let limit = "strongroom key set-attribute rsa --name decrypt --value false";
    check(&format!("{limit}; {encrypt}"), true, "no key that decrypts it");
    let secret =
        format!("strongroom key create new --type AES-256; {limit}; {encrypt}").replace(" rsa ", " new ");
    check(&secret, true, "no key that decrypts it");
}

#[test]
fn the_rotation_of_a_shared_seal_key_leaves_the_other_token_its_key() {
    fixture().copy().output(
        "mkdir copy; cp config.toml token.db copy/; ln -s ../token.seal copy/token.seal
        sed -i 's|^path.*|path = \"token.db\"|' copy/config.toml
        strongroom --config copy/config.toml seal rotate 2>&1 | grep \"kept in $PWD/token.set-aside-1.seal\"
        if strongroom --config copy/config.toml crypto sign site data --out token.set-aside-1.seal; then exit 1; fi
        [ $(stat -c %h token.set-aside-1.seal) = 1 ]; mv token.set-aside-1.seal token.seal; strongroom crypto sign site data",
    );
}

#[test]
fn a_seal_key_with_the_line_endings_of_windows_opens_its_token() {
    fixture().copy().output("sed -i 's/$/\\r/' token.seal; strongroom crypto sign site data");
}

#[test]
fn the_uses_of_an_ml_kem_key_are_shown() {
    let sandbox = fixture().copy();
    sandbox.output("strongroom key create kem --type ML-KEM-768");
    assert_eq!(sandbox.json("key info kem")["uses"], serde_json::json!(["decapsulate"]));
    assert_eq!(sandbox.json("key info kem --class public")["uses"], serde_json::json!(["encapsulate"]));
}

#[test]
fn an_rsa_key_is_not_limited_to_signing_in_silence() {
    let turn_off = |usage| format!("strongroom key set-attribute rsa --name {usage} --value false");
    for usage in ["sign", "decrypt"] {
        check(&turn_off(usage), true, "can still both sign and decrypt");
    }
    let neither = fixture().copy().run(&format!("{} 2>/dev/null; {}", turn_off("sign"), turn_off("decrypt")));
    assert!(neither.succeeded && !neither.stderr.contains("Warning"), "{}", neither.text());
}

#[test]
fn a_wal_that_was_left_beside_a_link_is_not_ignored() {
    let sandbox = fixture().copy();
    sandbox.output(
        "strongroom serve --socket socket 2>log & service=$!
        until [ -S socket ]; do sleep 0.1; done
        printf '[[slot]]\\nservice = \"unix:socket\"\\n' >client.toml; strongroom --config client.toml key suspend site
        kill -9 $service; wait $service || [ -s token.db-wal ]
        mkdir disk; mv token.db disk/; ln -s disk/token.db .",
    );
    assert_contains(&sandbox.run("strongroom key list").stderr, "is not beside the file");
    assert_contains(&sandbox.output("mv token.db-wal disk/; strongroom key list site"), "suspended");
}

#[test]
fn a_usage_that_was_turned_off_by_mistake_returns_as_the_command_says() {
    let sandbox = fixture().copy();
    let set = |value| format!("strongroom key set-attribute site --name sign --value {value}");
    assert_contains(&sandbox.run(&set(false)).stderr, "`wrap_and_decrypt = true` in [slot.allow]");
    assert!(!sandbox.run(&set(true)).succeeded);
    sandbox.output(&format!(
        "printf '[[slot]]\\npath = \"token.db\"\\nallow.wrap_and_decrypt = true\\n' >once.toml; {} --config once.toml
        strongroom crypto sign site data",
        set(true)
    ));
}

#[test]
fn a_rotation_says_that_the_usual_label_names_a_cancelled_version() {
    let rotate = "strongroom key rotate rsa";
    check(&format!("{rotate}; strongroom key delete rsa.next --yes; {rotate}"), true, "rsa.next is taken");
}
