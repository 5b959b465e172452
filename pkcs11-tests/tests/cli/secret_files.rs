//! Tests the permissions of plaintext, and files that are both input and output.

use pkcs11_tests::cli::{CliFixture, assert_contains};

fn fixture() -> CliFixture {
    let fixture = CliFixture::new();
    fixture.run_shell("strongroom key create s --type AES-256; echo hello >f");
    fixture
}

#[test]
fn plaintext_is_private_unless_its_file_was_prepared_for_a_group() {
    let fixture = fixture();
    for (mode, input, expected) in
        [(644, "out", 600), (640, "./out", 600), (640, "<out", 600), (664, "c", 600), (640, "c", 640)]
    {
        let found = fixture.run_shell(&format!(
            "strongroom crypto encrypt s f --out c >&2; install -m {mode} c out
            strongroom crypto decrypt s {input} --out out >&2; cmp f out; stat -c %a out"
        ));
        assert_eq!(found.trim(), expected.to_string(), "{mode} {input}");
    }
}

#[test]
fn file_that_cannot_be_replaced_is_not_lost() {
    let output = fixture().run_shell(
        "mkdir d; cp f d/f; chmod 644 d/f; chmod 555 d; trap 'chmod 755 d' EXIT
        limited=; [ $(id -u) != 0 ] || limited='setpriv --bounding-set -dac_override --inh-caps -dac_override'
        $limited strongroom crypto encrypt s d/f --out d/f 2>&1 && exit 1
        $limited strongroom crypto decrypt s strongroom.toml --out d/f && exit 1
        cmp f d/f
        strongroom crypto encrypt s --data hi --out c; $limited strongroom crypto decrypt s c --out d/f
        test $(cat d/f)$(stat -c %a d/f) = hi600",
    );
    assert_contains(&output, "is also the input");
}
