//! Runs the test vectors for the SP 800-108 KDFs. NIST's give the fixed input as one string. For the feedback and
//! double-pipeline modes there are also Botan's, which build it as the standard recommends: label, zero byte, context
//! and length.

use super::file::Vector;
use crate::published::calls::{derive, secret_key_template};
use cryptoki_sys::*;
use pkcs11_tests::cloudhsm::{self, PrfDataField};
use pkcs11_tests::derivation::{byte_array_field, counter, dkm_length_field, iteration_variable, sp800_108};
use pkcs11_tests::keys::Attribute;

fn prf(name: &str) -> CK_SP800_108_PRF_TYPE {
    match name {
        "HMAC_SHA1" | "HMAC(SHA-1)" => CKM_SHA_1_HMAC,
        "HMAC_SHA224" => CKM_SHA224_HMAC,
        "HMAC_SHA256" | "HMAC(SHA-256)" => CKM_SHA256_HMAC,
        "HMAC_SHA384" | "HMAC(SHA-384)" => CKM_SHA384_HMAC,
        "HMAC_SHA512" | "HMAC(SHA-512)" => CKM_SHA512_HMAC,
        name if name.starts_with("CMAC") => CKM_AES_CMAC,
        other => panic!("no such PRF: {other}"),
    }
}

fn base_key_template(prf: CK_SP800_108_PRF_TYPE, value: &[u8]) -> Vec<Attribute> {
    secret_key_template(if prf == CKM_AES_CMAC { CKK_AES } else { CKK_GENERIC_SECRET }, value)
}

/// Runs an SP 800-108 counter mode vector through both CKM_SP800_108_COUNTER_KDF and AWS CloudHSM's vendor mechanism.
pub fn run_counter_mode_vector(vector: &Vector) -> bool {
    let section_value =
        |name| vector.sections.lines().find_map(|line| line.strip_prefix(name)).expect("a section");
    let prf = prf(section_value("PRF="));
    let bits = section_value("RLEN=").trim_end_matches("_BITS").parse().expect("a number");
    let bytes = |name| vector.bytes(name);
    let (before, after) = match section_value("CTRLOCATION=") {
        "BEFORE_FIXED" => (Vec::new(), bytes("FixedInputData")),
        "AFTER_FIXED" => (bytes("FixedInputData"), Vec::new()),
        "MIDDLE_FIXED" => (bytes("DataBeforeCtrData"), bytes("DataAfterCtrData")),
        other => panic!("{}: counter {other}", vector.location),
    };
    let fields =
        [byte_array_field(&before), counter(CK_SP800_108_ITERATION_VARIABLE, bits), byte_array_field(&after)];
    let standard = sp800_108(CKM_SP800_108_COUNTER_KDF, prf, &fields, b"");
    let fields = [
        (3, PrfDataField::Bytes(&before)),
        (1, PrfDataField::Counter(bits)),
        (3, PrfDataField::Bytes(&after)),
    ];
    for with in [standard, cloudhsm::kdf(prf, &fields)] {
        let derived = derive(with, &base_key_template(prf, &bytes("KI")), vector.number("L") / 8);
        assert_eq!(derived, Ok(bytes("KO")), "{}", vector.location);
    }
    true
}

/// Runs a NIST vector for feedback or double-pipeline mode with HMAC-SHA-256. Only feedback-mode vectors have an IV.
pub fn run_chained_mode_vector(vector: &Vector) -> bool {
    let (kind, initial) = match vector.has("IV") {
        true => (CKM_SP800_108_FEEDBACK_KDF, vector.bytes("IV")),
        false => (CKM_SP800_108_DOUBLE_PIPELINE_KDF, Vec::new()),
    };
    let fields = [
        iteration_variable(),
        counter(CK_SP800_108_COUNTER, 32),
        byte_array_field(&vector.bytes("FixedInputData")),
    ];
    let (base, output) = (secret_key_template(CKK_GENERIC_SECRET, &vector.bytes("KI")), vector.bytes("KO"));
    let derived = derive(sp800_108(kind, CKM_SHA256_HMAC, &fields, &initial), &base, output.len());
    assert_eq!(derived, Ok(output), "{}", vector.location);
    true
}

/// Runs an SP 800-108 vector from the Botan library. Its section header names the PRF, and optionally the bit widths of
/// the counter and length fields (default 32).
fn run_botan_vector(vector: &Vector, kind: CK_MECHANISM_TYPE) -> bool {
    let (_, named) = vector.sections.trim().split_once('(').expect("a PRF");
    let mut parts = named.trim_end_matches(')').split(',');
    let named = parts.next().expect("a PRF").trim_end_matches(')');
    let prf = prf(&format!("{named})"));
    let mut bits = || parts.next().map_or(32, |bits| bits.parse().expect("bits"));
    let (counter, length) = (
        counter(CK_SP800_108_COUNTER, bits()),
        dkm_length_field(CK_SP800_108_DKM_LENGTH_SUM_OF_KEYS, bits()),
    );
    let (value, salt, output) = (vector.bytes("Secret"), vector.bytes("Salt"), vector.bytes("Output"));
    // In Botan's feedback mode, the first PRF block of the salt is the IV, if the salt is at least that long.
    let block = match prf {
        CKM_AES_CMAC => 16,
        CKM_SHA_1_HMAC => 20,
        CKM_SHA256_HMAC => 32,
        CKM_SHA384_HMAC => 48,
        _ => 64,
    };
    let initial = if kind == CKM_SP800_108_FEEDBACK_KDF && salt.len() >= block { block } else { 0 };
    let (initial, context) = salt.split_at(initial);
    let fixed = byte_array_field(&[&vector.bytes("Label")[..], &[0], context].concat());
    let with = sp800_108(kind, prf, &[iteration_variable(), counter, fixed, length], initial);
    assert_eq!(
        derive(with, &base_key_template(prf, &value), output.len()),
        Ok(output),
        "{}",
        vector.location
    );
    true
}

pub fn run_feedback_mode_vector(vector: &Vector) -> bool {
    run_botan_vector(vector, CKM_SP800_108_FEEDBACK_KDF)
}

pub fn run_double_pipeline_vector(vector: &Vector) -> bool {
    run_botan_vector(vector, CKM_SP800_108_DOUBLE_PIPELINE_KDF)
}
