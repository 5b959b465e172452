//! What the command says about keys that can leave the token, or that expose others.

use super::Sandbox;
use pkcs11_tests::cli::assert_contains;
use serde_json::json;

const ADD_APPROVERS: &str = r#"export STRONGROOM_APPROVER_PASSPHRASE='a long passphrase'
    for name in ann ben; do
        strongroom approver add $name --public-key "$(strongroom approver keygen $name.key --memory-kib 8 --passes 1 | sed -n 1p)"
    done"#;

fn token_after(set_up: &str) -> Sandbox {
    let sandbox = Sandbox::empty();
    sandbox.output(&format!(
        r#"printf '[[slot]]\npath = "token.db"\n[slot.kdf]\nmemory_kib = 8192\npasses = 1\n' >config.toml
        strongroom init
        {set_up}"#
    ));
    sandbox
}

/// Returns the standard error of a command that succeeds.
fn warnings_of(sandbox: &Sandbox, line: &str) -> String {
    let run = sandbox.run(&format!("strongroom {line}"));
    assert!(run.succeeded, "{line}: {}", run.text());
    run.stderr
}

fn trust(sandbox: &Sandbox, key: &str) -> (String, String) {
    let id = sandbox.json(&format!("key info {key}"))["id"].as_str().expect("an ID").to_owned();
    (warnings_of(sandbox, &format!("key set-attribute {id} --name trusted --value true")), id)
}

/// Returns the findings of `doctor` about keys.
fn doctor_on_keys(sandbox: &Sandbox) -> String {
    let report = sandbox.run("strongroom doctor --quick --json").stdout;
    let report: serde_json::Value = serde_json::from_str(&report).expect("JSON");
    let findings =
        report["data"]["findings"].as_array().or(report["shown"]["findings"].as_array()).expect("findings");
    findings
        .iter()
        .filter(|finding| finding["check"].to_string().contains("keys"))
        .map(ToString::to_string)
        .collect()
}

#[test]
fn each_parent_meets_its_recipe_locally_and_at_a_service() {
    let sandbox = token_after(r#"printf '[[slot]]\nservice = "unix:%s/socket"\n' "$PWD" >client.toml"#);
    let kinds = [
        "wrap",
        "wrap --type AES-128 --children encrypt",
        "unwrap --type X25519",
        "derive --type AES-256 --children wrap",
        "derive --children derive,derive,sign",
        "agree --type P-384 --children derive,derive",
        "agree --type X448",
        "agree --type ML-KEM-512",
    ];
    let create = |prefix: &str| -> String {
        let lines = kinds
            .iter()
            .enumerate()
            .map(|(index, kind)| format!("strongroom key create {prefix}{index} --for {kind}\n"));
        lines.collect()
    };
    sandbox.output(&create("local"));
    sandbox.output(&format!(
        "strongroom serve --socket \"$PWD/socket\" >/dev/null 2>&1 & trap 'kill $!; wait $!' EXIT
        until [ -S socket ]; do kill -0 $!; sleep 0.05; done; export STRONGROOM_CONFIG=$PWD/client.toml\n{}",
        create("remote")
    ));
    for (index, kind) in kinds.iter().enumerate() {
        for label in [format!("local{index}"), format!("remote{index}")] {
            let info = sandbox.json(&format!("key info {label}"));
            assert_eq!((&info["meets_recipe"], &info["exits"]), (&json!(true), &json!([])), "{info}");
            assert_eq!(info["fit_to_be_trusted"] == true, kind.starts_with("wrap"), "{info}");
            assert_eq!(
                sandbox.json(&format!("key create {label} --for {kind} --skip-existing"))["skipped"],
                true
            );
        }
    }
    assert_eq!(doctor_on_keys(&sandbox), "");
}

#[test]
fn a_parent_that_cannot_serve_is_refused_with_its_cause() {
    let sandbox = token_after(&format!("{ADD_APPROVERS}\nstrongroom key create plain --type HMAC"));
    for (options, cause) in [
        ("new --for wrap --type P-256", "AES key"),
        ("new --for unwrap --type AES-256", "--for wrap"),
        ("new --for derive --type Ed25519", "HMAC or AES"),
        ("new --for agree --type RSA-2048", "ML-KEM"),
        ("new --for wrap --children derive", "sign or encrypt"),
        ("new --for unwrap --children sign", "does not apply"),
        ("new --for derive --children sign,sign", "level below"),
        ("new --for derive --children derive,derive,derive", "three levels"),
        ("new --for derive --type generic-secret-64", "16 bytes"),
        ("new --children sign", "--for"),
        ("new --for derive --approvers ann,ben --needs 2", "with approvers"),
        ("new --for agree --approvers ann,ben --needs 2", "with approvers"),
        ("plain --for derive --skip-existing", "lacks the attributes of --for derive"),
    ] {
        let run = sandbox.run(&format!("strongroom key create {options}"));
        assert!(!run.succeeded, "{options}");
        assert_contains(&run.stderr, cause);
    }
    assert_eq!(sandbox.json("key list")["keys"].as_array().expect("keys").len(), 1);
    for (index, kind) in ["wrap", "unwrap --type P-256", "agree --type ML-KEM-768"].iter().enumerate() {
        sandbox.output(&format!(
            "strongroom key create closed{index} --for {kind} --approvers ann,ben --needs 2"
        ));
        assert_eq!(sandbox.json(&format!("key info closed{index}"))["meets_recipe"], true);
    }
}

#[test]
fn key_info_names_each_way_out_and_doctor_is_silent_on_defaults() {
    let sandbox = token_after(
        "strongroom key create pair; strongroom key create aes --type AES-256
        generate() { strongroom key generate-symmetric generic-secret --label $1 --key-length-bytes $2 --attributes ${@:3}; }
        generate short 8 sign=true; generate open 32 extractable=true sensitive=false
        generate portable 32 extractable=true; generate former 32 extractable=true
        strongroom key set-attribute former --name extractable --value false
        openssl genpkey -algorithm ED25519 -out file.pem; strongroom key import file.pem",
    );
    for (key, exits) in [
        ("pair", json!([])),
        ("aes", json!([])),
        ("short", json!(["guessed"])),
        ("open", json!(["read"])),
        ("portable", json!(["wrapped"])),
        ("former", json!(["wrapped-earlier"])),
        ("file", json!(["unknown-origin"])),
    ] {
        assert_eq!(sandbox.json(&format!("key info {key}"))["exits"], exits, "{key}");
    }
    let text = sandbox.output("strongroom key info pair");
    assert!(text.contains("It cannot") && text.contains("--for agree") && !text.contains("exits"), "{text}");
    assert_eq!(doctor_on_keys(&sandbox), "");
}

#[test]
fn trust_warns_unless_the_officer_sees_that_the_key_is_fit() {
    let sandbox = token_after(
        "strongroom key generate-symmetric aes --key-length-bytes 32 --label kek --attributes wrap=true unwrap=true
        strongroom key generate-symmetric aes --key-length-bytes 32 --label seen --attributes wrap=true unwrap=true private=false
        strongroom key create inside --for unwrap --type P-256
        strongroom key create other; strongroom key export other --out other.pem; strongroom key delete other --with-public --yes
        strongroom key import other.pem --label outside --attributes wrap=true",
    );
    assert_contains(&trust(&sandbox, "outside --class public").0, "whoever has its private key");
    assert!(!doctor_on_keys(&sandbox).contains("trust"));
    for (key, risk, command) in [
        ("kek", "Only its owner can see it", "strongroom key info"),
        ("seen", "new usages", "--for wrap"),
        ("inside --class public", "in this token", "--for wrap"),
    ] {
        let (warning, id) = trust(&sandbox, key);
        // An owner's change moves the trust into the record, where `doctor` cannot read it.
        sandbox.output(&format!("strongroom key set-attribute {key} --name end-date --value 2999-01-01"));
        for text in [warning, doctor_on_keys(&sandbox)] {
            assert!(text.contains(&id) && text.contains(risk) && text.contains(command), "{text}");
        }
        assert_eq!(sandbox.json(&format!("key info {key}"))["fit_to_be_trusted"], false);
        // The officer cannot read the former value of a key that only its owner can see.
        let notice = if key == "kek" { "" } else { "strongroom: Changed trusted from true to false.\n" };
        assert_eq!(
            warnings_of(&sandbox, &format!("key set-attribute {id} --name trusted --value false")),
            notice
        );
        assert!(!doctor_on_keys(&sandbox).contains(&id));
    }
}

#[test]
fn an_import_warns_of_an_unsuitable_parent_and_of_a_second_import() {
    let sandbox = token_after(&format!(
        "{ADD_APPROVERS}
        strongroom key generate-asymmetric-pair rsa --modulus-size-bits 2048 --public-label byok --private-label byok \\
            --public-attributes wrap=true --private-attributes unwrap=true
        strongroom key create inbox --for unwrap --type RSA-2048; strongroom key transport create --label way
        for file in byok.1 byok.2 inbox.1 way.1 way.2 way.3; do
            openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out $file.key
            strongroom key export ${{file%.*}} --out $file.pem; strongroom key wrap-for $file.pem $file.key --out $file
        done"
    ));
    let import = |file: &str, more: &str| {
        let parent = &file[..file.len() - 2];
        warnings_of(
            &sandbox,
            &format!(
                "key import wrapped {file} --transport {parent} --key-type-class ec-private --label {file} {more}"
            ),
        )
    };
    let unwrap =
        "key unwrap rsa-aes --unwrapping byok --data-path byok.2 --key-type-class ec-private --label two";
    for warning in [import("byok.1", ""), warnings_of(&sandbox, unwrap)] {
        assert!(warning.contains("byok does not protect") && warning.contains("--for unwrap"), "{warning}");
        assert!(!warning.contains("key delete"), "{warning}");
    }
    let warning = import("inbox.1", "");
    assert!(!warning.contains("does not protect") && !warning.contains("key delete"), "{warning}");
    sandbox.output("strongroom key set-validity inbox --until 2999-01-01");
    assert_contains(&import("inbox.1", "--skip-existing"), "If this is a transport key");
    let as_parent = |key| sandbox.json(&format!("key info {key}"))["as_parent"].to_string();
    assert!(as_parent("way").contains("trusted key") && as_parent("inbox").contains("No program"));
    assert_contains(&import("way.1", ""), "`strongroom key delete way --with-public`");
    assert_contains(&import("way.2", "--approvers ann,ben --needs 2"), "needs no approver");
    assert_eq!(import("way.3", "--delete-transport"), "");
}

#[test]
fn a_key_for_wrapping_takes_the_commands_keys_out_and_back() {
    token_after(
        "strongroom key create kek --for wrap; echo data >f
        strongroom key generate-asymmetric-pair ec --curve p256 --public-label ec --private-label ec --private-attributes extractable=true
        strongroom key generate-symmetric aes --key-length-bytes 32 --label aes --attributes extractable=true
        strongroom crypto sign ec f --out signature; strongroom crypto encrypt aes f --out sealed
        for key in ec:ec-private aes:aes; do
            strongroom key wrap aes-zero-pad --payload ${key%:*} --wrapping kek --out ${key%:*}
            strongroom key delete ${key%:*} --yes
            strongroom key unwrap aes-zero-pad --unwrapping kek --data-path ${key%:*} --key-type-class ${key#*:}
        done
        strongroom crypto decrypt aes sealed | cmp - f
        strongroom crypto sign ec f --out again; strongroom crypto verify ec f --signature-path again",
    );
}
