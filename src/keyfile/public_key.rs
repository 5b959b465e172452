//! Writes a public key as a line of OpenSSH or as a JSON Web Key.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value as Json, json};
use ssh_key::Mpint;
use ssh_key::public::{EcdsaPublicKey, Ed25519PublicKey, KeyData, RsaPublicKey};
use std::collections::BTreeMap;
use strongroom_base::text::printable;
use strongroom_crypto::pkcs8::{self, PublicKey};
use strongroom_crypto::{Curve, Edwards, Hash, Montgomery};

/// Returns the line for `authorized_keys`, or `None` if OpenSSH lacks the key's type. `info` is a SubjectPublicKeyInfo.
pub fn format_ssh_line(info: &[u8], comment: &str) -> Option<String> {
    let key = match pkcs8::decode_public(info)? {
        PublicKey::Rsa(rsa) => {
            let exponent = Mpint::from_bytes(&rsa.public_exponent).ok()?;
            KeyData::Rsa(RsaPublicKey::new(exponent, Mpint::from_bytes(&rsa.modulus).ok()?).ok()?)
        }
        PublicKey::Ec(Curve::P256 | Curve::P384 | Curve::P521, point) => {
            KeyData::Ecdsa(EcdsaPublicKey::from_sec1_bytes(&point).ok()?)
        }
        PublicKey::Edwards(Edwards::Ed25519, point) => {
            KeyData::Ed25519(Ed25519PublicKey(point.try_into().ok()?))
        }
        _ => return None,
    };
    ssh_key::PublicKey::new(key, printable(comment)).to_openssh().ok()
}

/// Returns the key as a JWK (RFC 7518 §6, RFC 8037, RFC 8812), or `None` if those lack its type. Its `kid` is its
/// thumbprint (RFC 7638), so each version of a key has its own, which a new label does not change.
pub fn build_jwk(info: &[u8]) -> Option<Json> {
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let octet_pair =
        |curve: &str, point: &[u8]| vec![("kty", "OKP".into()), ("crv", curve.into()), ("x", encode(point))];
    let members = match pkcs8::decode_public(info)? {
        PublicKey::Rsa(rsa) => {
            vec![("kty", "RSA".into()), ("n", encode(&rsa.modulus)), ("e", encode(&rsa.public_exponent))]
        }
        PublicKey::Ec(curve @ (Curve::P256 | Curve::P384 | Curve::P521 | Curve::Secp256k1), point) => {
            let (x, y) = point.strip_prefix(&[4])?.split_at_checked(curve.field_length())?;
            vec![("kty", "EC".into()), ("crv", curve.name().into()), ("x", encode(x)), ("y", encode(y))]
        }
        PublicKey::Edwards(Edwards::Ed25519, point) => octet_pair("Ed25519", &point),
        PublicKey::Edwards(Edwards::Ed448, point) => octet_pair("Ed448", &point),
        PublicKey::Montgomery(Montgomery::X25519, point) => octet_pair("X25519", &point),
        PublicKey::Montgomery(Montgomery::X448, point) => octet_pair("X448", &point),
        _ => return None,
    };
    // The thumbprint covers the members in the order of their names.
    let mut members = BTreeMap::from_iter(members);
    let thumbprint = Hash::Sha256.digest(json!(members).to_string().as_bytes());
    members.insert("kid", encode(&thumbprint));
    Some(json!(members))
}
