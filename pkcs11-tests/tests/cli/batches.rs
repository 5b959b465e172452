//! Tests `crypto sign` and `crypto verify` with many inputs, on a local token. `service::batches` tests the hosts.

use pkcs11_tests::cli::{CliFixture, assert_contains};
use serde_json::Value;

fn fixture() -> CliFixture {
    let fixture = CliFixture::new();
    fixture.checked_output(&["key", "create", "ec"]);
    fixture.write("a", "first");
    fixture.write("b", "second");
    fixture
}

/// Runs a command that must have this exit code, and returns the lines of its standard output.
#[track_caller]
fn lines(fixture: &CliFixture, code: i32, line: &str) -> Vec<String> {
    let output = fixture.run(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8(output.stdout).expect("text").lines().map(str::to_owned).collect()
}

#[test]
fn openssl_verifies_the_signature_of_a_digest_against_the_file() {
    fixture().run_shell(
        "strongroom key create rsa --type RSA-2048
        check() {
            key=$1 hash=$2 openssl_options=$3; shift 3
            strongroom key export $key >public.pem
            ${hash}sum a b | strongroom crypto sign $key --digests - --hash $hash \"$@\" >signed 2>warnings
            test ! -s warnings
            test \"$(cut -d' ' -f3- signed)\" = \"$(${hash}sum a b)\"
            while read -r signature _ name; do
                base64 -d <<<$signature >signature
                openssl dgst -$hash -verify public.pem $openssl_options -signature signature $name
            done <signed
            strongroom crypto verify $key --digests signed --hash $hash \"$@\"
        }
        check ec sha256 '' --signature-format der
        check ec sha512 '' --signature-format der
        check rsa sha384 ''
        check rsa sha256 '-sigopt rsa_padding_mode:pss' --mechanism rsa-pkcs-pss",
    );
}

#[test]
fn lists_are_read_as_other_programs_save_them() {
    let fixture = fixture();
    let (one, two) = ("ab".repeat(32), "cd".repeat(32));
    let plain = format!("{one}  a b\n{two}  ü\n");
    let utf16 =
        |text: &str, encode: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(encode).collect::<Vec<_>>();
    let lists = [
        plain.trim_end().into(),
        format!("\u{feff}{}", plain.replace('\n', "\r\n")).into_bytes(),
        plain.replace('\n', "\r").into_bytes(),
        format!("# SHA256SUMS\n\n \t\n  {}\ta b \n\u{feff}\\{two} *ü\n\n", one.to_uppercase()).into_bytes(),
        format!("SHA256 (a b) = {one}\nSHA2-256(ü)= {two}\n").into_bytes(),
        utf16(&format!("\u{feff}{}", plain.replace('\n', "\r\n")), u16::to_le_bytes),
        utf16(&plain, u16::to_be_bytes),
    ];
    for list in lists {
        fixture.write("list", &list);
        let signed = lines(&fixture, 0, "crypto sign ec --digests list");
        let inputs: Vec<_> =
            signed.iter().map(|line| line.split_once("  ").expect("a signature").1).collect();
        assert_eq!(inputs, plain.lines().collect::<Vec<_>>(), "{}", String::from_utf8_lossy(&list));
    }
    fixture.run_shell(
        "openssl dgst -sha256 -binary a | base64 | strongroom crypto sign ec --digests - --base64 >signed
        strongroom crypto verify ec --digests signed --base64
        strongroom crypto verify ec a --signature $(cut -d' ' -f1 signed)",
    );
}

#[test]
fn a_bad_input_is_reported_in_its_place() {
    let fixture = fixture();
    let digest = "ab".repeat(32);
    fixture.write(
        "list",
        format!("{digest}\nnot-hex\n\n{}\n{}\n{digest}\n", &digest[..56], "0".repeat(200_000)),
    );
    assert_contains(
        &fixture.expect_failure(1, &["crypto", "sign", "ec", "--digests", "list", "--out", "signed"]),
        "3 of 5",
    );
    let verified = lines(&fixture, 1, "crypto verify ec --digests signed");
    let words: Vec<_> = verified.iter().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(words, ["OK", "FAILED", "FAILED", "FAILED", "OK"]);

    let signed = lines(&fixture, 1, "crypto sign ec --digests list --json");
    let objects = signed.iter().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let failed: Vec<_> = objects.map(|object| object["input"]["line"].as_u64()).collect();
    assert_eq!(failed, [None, Some(2), Some(4), Some(5), None]);
    fixture.write("signed", signed.join("\n"));
    assert_eq!(
        lines(&fixture, 1, "crypto verify ec --digests signed --json")
            .join("")
            .matches("\"valid\":true")
            .count(),
        2
    );
}

#[test]
fn files_of_any_name_and_length_are_signed_and_verified() {
    let fixture = fixture();
    let names = ["a", "absent", "two\nlines", " spaces ", "\"quoted\"", "#empty", "long", "b"];
    names[2..5].iter().for_each(|name| fixture.write(name, name));
    fixture.write("#empty", "");
    fixture.write("long", vec![7; 5 << 20]);
    for json in [&[][..], &["--json"]] {
        fixture.write("b", "second");
        let output = fixture.run(&[&["crypto", "sign", "ec"], &names[..], json].concat());
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        fixture.write("signed", output.stdout);
        fixture.write("b", "changed");
        let verified = lines(&fixture, 1, "crypto verify ec --files-from signed");
        let is_valid: Vec<_> = verified.iter().map(|line| line.starts_with("OK  ")).collect();
        assert_eq!(is_valid, [true, false, true, true, true, true, true, false], "{verified:?}");
        assert_contains(&verified[7], "CKR_SIGNATURE_INVALID");
    }
    fixture.run_shell("strongroom crypto verify ec long --signature $(echo long | strongroom crypto sign ec --files-from - | cut -d' ' -f1)");
}

#[test]
fn a_list_that_proves_nothing_does_not_verify() {
    let fixture = fixture();
    fixture.write("empty", "\n");
    lines(&fixture, 1, "crypto verify ec --digests empty");
    lines(&fixture, 1, "crypto sign ec --digests empty --out a");
    assert_eq!(fixture.read("a"), b"first");
    fixture.run_shell(
        "sha256sum a | strongroom crypto sign ec --digests - >digests; strongroom crypto sign ec a b >files",
    );
    fixture.write("a", "changed");
    lines(&fixture, 1, "crypto verify ec --files-from digests");
    lines(&fixture, 1, "crypto verify ec --digests files");
    fixture.run_shell("sha256sum -z a b >zeros");
    assert_contains(&lines(&fixture, 1, "crypto sign ec --digests zeros")[0], "zero byte");
}

#[test]
fn unsafe_mechanisms_are_rejected() {
    let fixture = fixture();
    fixture.checked_output(&["key", "create", "aes", "--type", "AES-256"]);
    fixture.write("list", "ab".repeat(32));
    lines(&fixture, 2, "crypto sign ec --digests list --mechanism ecdsa-sha256");
    lines(&fixture, 2, "crypto sign aes --digests list");
    lines(&fixture, 2, "crypto sign aes a b --mechanism aes-gmac");
    lines(&fixture, 2, "crypto sign aes a b --mechanism aes-gmac --iv 000000000000000000000000");
}

#[test]
fn a_key_that_needs_the_password_for_each_use_signs_a_batch() {
    fixture().run_shell(
        "strongroom key generate-asymmetric-pair ec --curve p256 --public-label asks --private-label asks \
            --private-attributes always-authenticate=true
        strongroom crypto sign asks a b | strongroom crypto verify asks --files-from -",
    );
}

#[test]
fn a_terminal_shows_progress() {
    let fixture = fixture();
    let shown = fixture
        .run_shell("TERM=xterm script -qec 'stty cols 80; strongroom crypto sign ec a b >signed' /dev/null");
    assert_contains(&shown, "of 2 files");
    assert_eq!(lines(&fixture, 0, "crypto verify ec --files-from signed"), ["OK  a", "OK  b"]);
}

#[test]
fn a_line_is_signed_only_with_the_algorithm_that_it_names() {
    let fixture = fixture();
    fixture.run_shell("{ sha256sum --tag a; openssl dgst -sha3-256 a; shasum -a 512256 --tag a; b2sum -l 256 --tag a
           openssl dgst -blake2s256 a; openssl dgst -hmac k a; b2sum a; echo app@sha256:$(sha256sum a | cut -c-64); } >list");
    for (hash, expected) in
        [("sha256", &[0, 7][..]), ("sha3-256", &[1]), ("sha512-256", &[2]), ("blake2b-256", &[3])]
    {
        let results = lines(&fixture, 1, &format!("crypto sign ec --digests list --hash {hash}"));
        let signed: Vec<_> = (0..results.len()).filter(|at| !results[*at].starts_with("FAILED")).collect();
        assert_eq!(signed, expected, "{results:?}");
        assert_contains(&results[4], "BLAKE2S-256, which is not a supported hash");
        assert_contains(&results[6], "64 bytes");
    }
}

#[test]
fn files_are_checked_against_a_signed_list_of_digests() {
    let fixture = fixture();
    fixture.write("c\\d", "third");
    fixture
        .run_shell("for type in RSA-2048 P-384 Ed25519; do strongroom key create $type --type $type; done");
    for (options, tool) in [
        ("ec", "sha256sum"),
        ("P-384", "sha256sum --tag"),
        ("RSA-2048 --hash sha512", "sha512sum -b"),
        ("Ed25519 -m eddsa --hash sha256", "sha256sum"),
    ] {
        for format in ["--json", ""] {
            fixture.write("b", "second");
            fixture.run_shell(&format!(
                "{tool} a b c?d | strongroom crypto sign {options} {format} --digests - >signed"
            ));
            let verify =
                |code| lines(&fixture, code, &format!("crypto verify {options} --files-from signed"));
            assert_eq!(verify(0), ["OK  a", "OK  b", "OK  c\\d"]);
            fixture.write("b", "changed");
            assert_contains(&verify(1)[1], "not the one in the list");
            fixture.run_shell(&format!(
                "digest() {{ {tool} | grep -Eo '[0-9a-f]{{64,}}'; }}
                sed -i s/$(printf second | digest)/$(digest <b)/ signed"
            ));
            assert_contains(&verify(1)[1], "CKR_SIGNATURE_INVALID");
        }
    }
    assert_contains(
        &lines(&fixture, 1, "crypto verify Ed25519 -m eddsa --files-from signed")[0],
        "signature of a digest",
    );
    fixture.run_shell("{ strongroom crypto sign P-384 a b; sha256sum a | strongroom crypto sign P-384 --digests -; } >mixed");
    assert_eq!(lines(&fixture, 0, "crypto verify P-384 --files-from mixed"), ["OK  a", "OK  b", "OK  a"]);
}

#[test]
fn a_replaced_file_does_not_pass_for_the_one_whose_digest_was_signed() {
    let fixture = fixture();
    fixture.run_shell(
        r#"strongroom key create ed --type Ed25519; strongroom key create rsa --type RSA-2048
        sign() { sha256sum a | strongroom crypto sign "$@" --digests -; }
        sign ec >ec; sign ed -m eddsa --json >json; sign ed -m eddsa | awk '{print $1, $3}' >stripped
        sign rsa -m rsa-pkcs-pss >pss; strongroom crypto verify rsa -m sha256-rsa-pkcs-pss --files-from pss
        strongroom key create ml --type ML-DSA-44
        sign ml -m hash-ml-dsa | strongroom crypto verify ml -m hash-ml-dsa-sha256 --files-from -
        cp a "$(sha256sum a)"; openssl dgst -sha256 -binary a >digest; mv digest a"#,
    );
    for (options, list) in [
        ("ec", "ec"),
        ("ed", "json"),
        ("ed -m eddsa --hash sha256", "stripped"),
        ("rsa -m sha256-rsa-pkcs-pss", "pss"),
    ] {
        assert_contains(
            &lines(&fixture, 1, &format!("crypto verify {options} --files-from {list}"))[0],
            "FAILED",
        );
    }
}
