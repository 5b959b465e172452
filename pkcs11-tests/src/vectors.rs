//! Loads the published cryptographic test vectors that several tests share. `vectors/README.md` lists their sources.

use serde_json::Value;

/// Decodes a hexadecimal string.
pub fn hex(text: &str) -> Vec<u8> {
    let digit = |digit: u8| (digit as char).to_digit(16).expect("a hexadecimal digit") as u8;
    text.as_bytes().chunks(2).map(|pair| digit(pair[0]) << 4 | digit(pair[1])).collect()
}

/// Reads a JSON file from the directory `vectors`.
pub fn file(name: &str) -> Value {
    let path = format!("{}/vectors/{name}", env!("CARGO_MANIFEST_DIR"));
    serde_json::from_str(&std::fs::read_to_string(path).expect("vectors")).expect("JSON")
}

/// The prime of RFC 7919's 2048-bit group.
pub fn ffdhe2048() -> Vec<u8> {
    hex(file("dh.json")["prime"].as_str().expect("a prime"))
}

/// Returns key agreement vectors for the ffdhe2048 group: a private value, the peer's public value, and the shared
/// secret.
pub fn ffdhe2048_agreements() -> Vec<[Vec<u8>; 3]> {
    read_hex_vectors("dh.json", "tests", ["private", "peer", "secret"])
}

const SIGNATURE_FIELDS: [&str; 3] = ["public_key", "message", "signature"];

/// RFC 8554's HSS signatures: public key, message, signature.
pub fn valid_hss_vectors() -> Vec<[Vec<u8>; 3]> {
    read_hex_vectors("hss.json", "tests", SIGNATURE_FIELDS)
}

/// HSS signatures that are not valid: public key, message, signature.
pub fn invalid_hss_vectors() -> Vec<[Vec<u8>; 3]> {
    read_hex_vectors("hss.json", "refused", SIGNATURE_FIELDS)
}

fn read_hex_vectors(name: &str, kind: &str, fields: [&str; 3]) -> Vec<[Vec<u8>; 3]> {
    let file = file(name);
    let of = |test: &Value| fields.map(|field| hex(test[field].as_str().expect("hexadecimal digits")));
    file[kind].as_array().expect("tests").iter().map(of).collect()
}
