//! Parses JSON Web Keys: a single key, an array of keys, or a JWK Set (RFC 7517, RFC 7518, RFC 8037).

use crate::diagnosis::{multi_prime_error, unsupported_key_error};
use crate::read::{KeyFileContent, KeyFileItem, SUPPORTED_KEYS_ADVICE, import_error};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use cryptoki_sys::{CKK_AES, CKK_GENERIC_SECRET};
use serde::Deserialize;
use std::borrow::Cow;
use std::path::Path;
use strongroom_base::failure::Failure;
use strongroom_crypto::der::element;
use strongroom_crypto::pkcs8::{self, PrivateKey};
use strongroom_crypto::{Curve, Edwards, Montgomery, RsaPublic, Secret, edwards, rsa};

const PRINTABLE_STRING: u8 = 0x13;

/// A JSON Web Key, with the standard's member names. Secret members borrow from the file's text, so they are not
/// copied.
#[derive(Deserialize)]
struct JsonWebKey<'a> {
    kty: &'a str,
    #[serde(borrow)]
    kid: Option<Cow<'a, str>>,
    alg: Option<&'a str>,
    crv: Option<&'a str>,
    n: Option<&'a str>,
    e: Option<&'a str>,
    x: Option<&'a str>,
    y: Option<&'a str>,
    d: Option<&'a str>,
    k: Option<&'a str>,
    oth: Option<serde::de::IgnoredAny>,
    #[serde(borrow, default)]
    x5c: Vec<Cow<'a, str>>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum JwkFile<'a> {
    Set {
        #[serde(borrow)]
        keys: Vec<JsonWebKey<'a>>,
    },
    List(#[serde(borrow)] Vec<JsonWebKey<'a>>),
    One(#[serde(borrow)] JsonWebKey<'a>),
}

/// Parses the keys in `text`, with their `x5c` certificates. Returns `None` if the text is not a JSON Web Key.
pub(crate) fn parse_jwk_file(path: &Path, text: &str) -> Option<Result<Vec<KeyFileItem>, Failure>> {
    let keys = match serde_json::from_str(text).ok()? {
        JwkFile::Set { keys } | JwkFile::List(keys) => keys,
        JwkFile::One(key) => vec![key],
    };
    let read = |key: &JsonWebKey<'_>| {
        if !["RSA", "EC", "OKP", "oct"].contains(&key.kty) {
            let what = format!("it is a JSON Web Key of the type {:?}, which is not supported", key.kty);
            return Err(import_error(path, &what).hint(SUPPORTED_KEYS_ADVICE));
        }
        if let Some(curve) =
            key.crv.filter(|curve| matches!(key.kty, "EC" | "OKP") && !is_supported_curve(curve))
        {
            return Err(unsupported_key_error(path, &format!("a JSON Web Key on the curve {curve:?}")));
        }
        let certificates =
            key.x5c.iter().map(|text| STANDARD.decode(&**text).ok().map(KeyFileContent::Certificate));
        let kinds: Option<Vec<_>> = std::iter::once(convert_jwk(key)).chain(certificates).collect();
        let kinds = kinds.ok_or_else(|| match key.oth {
            Some(_) => multi_prime_error(path),
            None => {
                import_error(path, "its JSON Web Key is damaged, or the key's components are inconsistent")
            }
        })?;
        let name = key.kid.as_ref().map(|name| name.to_string());
        Ok(kinds.into_iter().map(move |kind| KeyFileItem { kind, name: name.clone() }))
    };
    let parsed: Result<Vec<_>, _> = keys.iter().map(read).collect();
    Some(parsed.map(|parsed| parsed.into_iter().flatten().collect()))
}

fn is_supported_curve(curve: &str) -> bool {
    let name = element(PRINTABLE_STRING, &[curve.as_bytes()]);
    Curve::from_params(&name).is_some()
        || Edwards::from_params(&name).is_some()
        || Montgomery::from_params(&name).is_some()
}

fn decode_base64url(text: &str) -> Option<Secret> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok().map(Secret::from)
}

/// Decodes a base64url integer and strips its leading zeros.
fn decode_unsigned_integer(text: &str) -> Option<Vec<u8>> {
    Some(decode_base64url(text)?.iter().copied().skip_while(|byte| *byte == 0).collect())
}

fn convert_jwk(key: &JsonWebKey<'_>) -> Option<KeyFileContent> {
    let private = match key.d {
        Some(text) => Some(decode_base64url(text)?),
        None => None,
    };
    let curve = element(PRINTABLE_STRING, &[key.crv.unwrap_or_default().as_bytes()]);
    match key.kty {
        "RSA" => {
            let public = RsaPublic {
                modulus: decode_unsigned_integer(key.n?)?,
                public_exponent: decode_unsigned_integer(key.e?)?,
            };
            Some(match private {
                Some(exponent) => KeyFileContent::Private(PrivateKey::Rsa(
                    rsa::PrivateKey::complete(&public, &exponent).ok()?,
                )),
                None => KeyFileContent::Public(pkcs8::rsa_public_info(&public)),
            })
        }
        "EC" => {
            let curve = Curve::from_params(&curve)?;
            let mut point = vec![4];
            for text in [key.x?, key.y?] {
                let number = decode_unsigned_integer(text)?;
                point.resize(point.len() + curve.field_length().checked_sub(number.len())?, 0);
                point.extend(number);
            }
            Some(match private {
                Some(scalar) => KeyFileContent::Private(PrivateKey::Ec(curve, scalar, Some(point))),
                None => KeyFileContent::Public(pkcs8::ec_public_info(curve, &point)),
            })
        }
        "OKP" => {
            let public = decode_base64url(key.x?)?;
            let (oid, private) = match (Edwards::from_params(&curve), Montgomery::from_params(&curve)) {
                (Some(curve), _) => {
                    let derive_public =
                        |seed: &Secret| Some(edwards::PrivateKey::new(curve, seed).ok()?.public());
                    let is_consistent = private
                        .as_ref()
                        .is_none_or(|seed| derive_public(seed).as_deref() == Some(&public[..]));
                    (
                        curve.oid_der(),
                        is_consistent.then_some(private.map(|seed| PrivateKey::Edwards(curve, seed)))?,
                    )
                }
                (None, Some(curve)) => {
                    let derive_public = |value: &Secret| curve.public(value).ok();
                    let is_consistent = private
                        .as_ref()
                        .is_none_or(|value| derive_public(value).as_deref() == Some(&public[..]));
                    (
                        curve.oid_der(),
                        is_consistent.then_some(private.map(|value| PrivateKey::Montgomery(curve, value)))?,
                    )
                }
                (None, None) => return None,
            };
            Some(private.map_or_else(
                || KeyFileContent::Public(pkcs8::public_info(&[oid], &public)),
                KeyFileContent::Private,
            ))
        }
        _ => {
            // Decide from `alg` whether this symmetric key is an AES key. `A256GCM` and `A128KW` are; `A128CBC-HS256`
            // is not, because half of that key is an HMAC key.
            let is_aes = key.alg.is_some_and(|name| name.starts_with('A') && !name.contains("-HS"));
            Some(KeyFileContent::Secret(
                if is_aes { CKK_AES } else { CKK_GENERIC_SECRET },
                decode_base64url(key.k?)?,
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_key_contents(text: &str) -> Option<Result<Vec<KeyFileContent>, String>> {
        let read = parse_jwk_file(Path::new("key.json"), text)?;
        Some(read.map(|items| items.into_iter().map(|item| item.kind).collect()).map_err(|_| text.to_owned()))
    }

    /// The Ed25519 example key from RFC 8037, appendix A.
    const ED25519_TEST_JWK: &str = r#"{"kty":"OKP","crv":"Ed25519","d":"nWGxne_9WmC6hEr0kuwsxERJxWl7MmkZcDusAxyuf2A",
        "x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}"#;

    #[test]
    fn corrupt_private_key_is_rejected_not_read_as_public() {
        assert!(
            matches!(&parse_key_contents(ED25519_TEST_JWK), Some(Ok(kinds)) if matches!(kinds[..], [KeyFileContent::Private(_)]))
        );
        for (from, to) in
            [("nWGx", "nW x"), ("nWGx", "mWGx"), ("11qY", "12qY"), ("Ed25519", "Ed999"), ("9WmC6", "")]
        {
            assert!(
                matches!(parse_key_contents(&ED25519_TEST_JWK.replace(from, to)), Some(Err(_))),
                "{from} {to}"
            );
        }
        assert!(parse_key_contents(&ED25519_TEST_JWK.replace("kty", "kind")).is_none());
        assert!(parse_key_contents(&ED25519_TEST_JWK[..60]).is_none());
    }

    /// Parses a JWK Set with an Ed25519 key and the symmetric keys of RFC 7517, appendix A.3.
    #[test]
    fn jwk_set_can_mix_key_types() {
        let set = format!(
            r#"{{"keys":[{ED25519_TEST_JWK},{{"kty":"oct","alg":"A128KW","k":"GawgguFyGrWKav7AX4VKUg"}},
               {{"kty":"oct","k":"AyM1SysPpbyDfgZld3umj1qzKObwVMkoqQ"}}]}}"#
        );
        let Some(Ok(kinds)) = parse_key_contents(&set) else { panic!("{set}") };
        let [
            KeyFileContent::Private(_),
            KeyFileContent::Secret(CKK_AES, aes),
            KeyFileContent::Secret(CKK_GENERIC_SECRET, _),
        ] = &kinds[..]
        else {
            panic!("{}", kinds.len())
        };
        assert_eq!(aes[..4], [0x19, 0xac, 0x20, 0x82]);
    }
}
