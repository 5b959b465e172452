//! The encodings of `key export`, judged by OpenSSL, `ssh-keygen` and the JOSE library jwcrypto.

use crate::options::sandbox::fixture;
use pkcs11_tests::cli::assert_contains;

/// Debian's Python has jwcrypto. It prints the key as PEM, if the `kid` is the key's thumbprint.
const READ_JWK: &str = "/usr/bin/python3 -c '
import sys
from jwcrypto.jwk import JWK
key = JWK.from_json(sys.stdin.read())
assert key[\"kid\"] == key.thumbprint() and not key.has_private
sys.stdout.buffer.write(key.export_to_pem())'";

#[test]
fn other_programs_read_the_same_key_from_each_encoding() {
    let sandbox = fixture().copy();
    for (kind, has_ssh, has_jwk) in [
        ("RSA-2048", true, true),
        ("P-256", true, true),
        ("P-384", true, true),
        ("P-521", true, true),
        ("Ed25519", true, true),
        ("secp256k1", false, true),
        ("Ed448", false, true),
        ("X25519", false, true),
        ("X448", false, true),
        ("brainpoolP256r1", false, false),
    ] {
        let export = format!("strongroom key export {kind} --encoding");
        let pem =
            sandbox.output(&format!("strongroom key create {kind} --type {kind} >/dev/null; {export} pem"));
        assert_eq!(sandbox.output(&format!("{export} der | openssl pkey -pubin -inform DER")), pem);
        if has_jwk {
            assert_eq!(sandbox.output(&format!("{export} jwk | {READ_JWK}")), pem);
        } else {
            assert_contains(&sandbox.run(&format!("{export} jwk")).stderr, "takes only");
        }
        if !has_ssh {
            assert_contains(&sandbox.run(&format!("{export} ssh")).stderr, "takes only");
            continue;
        }
        let line = sandbox.output(&format!("{export} ssh | tee line"));
        assert_contains(&sandbox.output("ssh-keygen -l -f line"), &format!(" {kind} ("));
        if kind == "Ed25519" {
            // OpenSSH 9.2 cannot convert this type, but its line ends with the key, as the DER does.
            sandbox.output(&format!(
                "cut -d' ' -f2 line | base64 -d | tail -c 32 | cmp - <({export} der | tail -c 32)"
            ));
        } else {
            assert_eq!(sandbox.output("ssh-keygen -e -m PKCS8 -f line"), pem, "{line}");
        }
    }
}

#[test]
fn a_label_cannot_add_a_line_to_authorized_keys() {
    let script = "label=$'a\\nssh-ed25519 AAAA'; strongroom key create \"$label\" >/dev/null
        strongroom key export \"$label\" --encoding ssh";
    assert_eq!(fixture().copy().output(script).lines().count(), 1);
}
