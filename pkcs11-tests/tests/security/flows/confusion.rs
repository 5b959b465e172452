//! The test of confusion: each wrapped key, and each prefix and suffix of it, is given to every mechanism that unwraps.
//! What succeeds must be on the list below.

use super::{Program, key_value, readable, secret_key};
use cryptoki_sys::*;
use pkcs11_tests::cli::run_for_json;
use pkcs11_tests::cloudhsm::{
    CLOUDHSM_AES_GCM, CLOUDHSM_WRAP_NO_PAD, CLOUDHSM_WRAP_PKCS5_PAD, CLOUDHSM_WRAP_ZERO_PAD,
};
use pkcs11_tests::keys::{KeyPairHandles, P256, X25519, bytes, number, yes};
use pkcs11_tests::params::{ccm, mechanism};
use pkcs11_tests::{Result, call, check, fixture};
use std::collections::BTreeSet;

/// The unwrapping key, how the key was wrapped, which part was unwrapped and how, and what came out.
const PERMITTED: &[&str] = &[
    "AES: CCM, whole by CCM: the key",
    "AES: CloudHSM GCM, whole by CloudHSM GCM: the key",
    "AES: GCM, whole by GCM: the key",
    "AES: KW, whole by KW: the key",
    "AES: KWP, whole by KWP: the key",
    "AES: PKCS7, whole by PKCS7: the key",
    // These three paddings share one initial value. They append known bytes, or confirm a last byte of 00 or 01.
    "AES: KW, whole by KW: the key with padding",
    "AES: KW, whole by KW: the key without its last byte 00",
    "AES: KW, whole by PKCS7: the key without its last byte 01",
    "AES: PKCS7, whole by KW: the key with padding",
    "P-256: ECDH, whole by ECDH: the key",
    "P-256: ECDH with DER, whole by ECDH with DER: the key",
    // These two differ only by the header of the point.
    "P-256: ECDH with DER, suffix by ECDH: the key",
    "X25519: ECDH, whole by ECDH: the key",
    "transport key: RSA-AES, whole by RSA-AES: the key",
    "RSA without its recipe: OAEP, whole by OAEP: the key",
    "RSA without its recipe: RSA-AES, whole by RSA-AES: the key",
    // The reason for the recipe: this is the AES key that decrypts the rest.
    "RSA without its recipe: RSA-AES, prefix by OAEP: another key",
];

/// Returns one name for the mechanisms that make the same bytes.
fn format_name(kind: CK_MECHANISM_TYPE) -> String {
    let name = match kind {
        CKM_AES_KEY_WRAP | CLOUDHSM_WRAP_NO_PAD => "KW",
        CKM_AES_KEY_WRAP_KWP | CKM_AES_KEY_WRAP_PAD | CLOUDHSM_WRAP_ZERO_PAD => "KWP",
        CKM_AES_KEY_WRAP_PKCS7 | CLOUDHSM_WRAP_PKCS5_PAD => "PKCS7",
        CKM_AES_GCM => "GCM",
        CKM_AES_CCM => "CCM",
        CLOUDHSM_AES_GCM => "CloudHSM GCM",
        CKM_RSA_PKCS_OAEP => "OAEP",
        CKM_RSA_AES_KEY_WRAP => "RSA-AES",
        CKM_ECDH_AES_KEY_WRAP | CKM_ECDH_X_AES_KEY_WRAP => "ECDH",
        CKM_ECDH_COF_AES_KEY_WRAP => "ECDH with DER",
        other => return format!("{other:#x}"),
    };
    name.to_owned()
}

impl Program {
    /// Returns each unwrapping key, with a key that does what its sender can.
    fn unwrapping_keys(&self) -> Vec<(&'static str, KeyPairHandles)> {
        let (module, session) = (self.module, self.session);
        let sender = [&readable(CKA_WRAP)[..], &[yes(CKA_ENCRYPT)]].concat();
        let aes = KeyPairHandles {
            public: self.import(CKK_AES, &key_value(32), &sender),
            private: self.import(CKK_AES, &key_value(32), &[yes(CKA_UNWRAP)]),
        };
        let public = [number(CKA_MODULUS_BITS, 2048), yes(CKA_WRAP)];
        let rsa = module.generate_pair(session, CKM_RSA_PKCS_KEY_PAIR_GEN, &public, &[yes(CKA_UNWRAP)]);
        vec![
            ("AES", aes),
            ("P-256", module.generate_wrapping_pair(session, CKM_EC_KEY_PAIR_GEN, P256)),
            ("X25519", module.generate_wrapping_pair(session, CKM_EC_MONTGOMERY_KEY_PAIR_GEN, X25519)),
            ("RSA without its recipe", rsa.expect("an RSA pair")),
            ("transport key", self.transport_key_and_sender()),
        ]
    }

    fn transport_key_and_sender(&self) -> KeyPairHandles {
        run_for_json(&fixture().config, &["key", "transport", "create", "--label", "confusion"]);
        let private = self.find_private_key("confusion");
        let mut public =
            vec![number(CKA_CLASS, CKO_PUBLIC_KEY), number(CKA_KEY_TYPE, CKK_RSA), yes(CKA_WRAP)];
        public.extend(
            [CKA_MODULUS, CKA_PUBLIC_EXPONENT].map(|kind| bytes(kind, &self.attribute(private, kind))),
        );
        KeyPairHandles { public: self.module.create(self.session, &public).expect("a public key"), private }
    }

    /// Wraps a value. Encryption stands in for the mechanisms that may only unwrap.
    fn wrap_value(&self, kind: CK_MECHANISM_TYPE, sender: CK_OBJECT_HANDLE, value: &[u8]) -> Result<Vec<u8>> {
        let key = self.import(CKK_GENERIC_SECRET, value, &readable(CKA_SIGN));
        self.module.wrap(self.session, mechanism(kind), sender, key).or_else(|_| {
            let mut by = if kind == CKM_AES_CCM { ccm(value.len()) } else { mechanism(kind) };
            let (mut out, mut length) = (vec![0; 512], 512);
            check(call!(self.module, C_EncryptInit, self.session, &mut by, sender))?;
            let (data, size) = (value.as_ptr().cast_mut(), value.len() as CK_ULONG);
            check(call!(self.module, C_Encrypt, self.session, data, size, out.as_mut_ptr(), &mut length))?;
            Ok(out[..length as usize].to_vec())
        })
    }

    /// Says how an unwrapped key relates to the wrapped value, by comparing check values.
    fn describe_result(&self, key: CK_OBJECT_HANDLE, value: &[u8]) -> String {
        let length = self.value_length(key);
        let has_value = |candidate: &[u8]| {
            let candidate = self.import(CKK_GENERIC_SECRET, candidate, &[]);
            self.attribute(candidate, CKA_CHECK_VALUE) == self.attribute(key, CKA_CHECK_VALUE)
        };
        match length.checked_sub(value.len()) {
            Some(0) if has_value(value) => "the key".to_owned(),
            Some(added)
                if [0, added as u8].iter().any(|fill| has_value(&[value, &vec![*fill; added]].concat())) =>
            {
                "the key with padding".to_owned()
            }
            None if length + 1 == value.len() && has_value(&value[..length]) => {
                format!("the key without its last byte {:02x}", value[length])
            }
            _ => "another key".to_owned(),
        }
    }

    /// Returns what comes of unwrapping each part of a wrapped value, with and without a shorter declared length.
    fn unwrap_parts(
        &self,
        kind: CK_MECHANISM_TYPE,
        key: CK_OBJECT_HANDLE,
        wrapped: &[u8],
        value: &[u8],
    ) -> Vec<String> {
        let mut parts = vec![("whole", wrapped)];
        parts.extend(
            (1..wrapped.len()).flat_map(|cut| [("prefix", &wrapped[..cut]), ("suffix", &wrapped[cut..])]),
        );
        let generic = secret_key(CKK_GENERIC_SECRET).to_vec();
        let shorter = [&generic[..], &[number(CKA_VALUE_LEN, value.len() as CK_ULONG - 1)]].concat();
        let (by, mut results) = (mechanism(kind), Vec::new());
        for (part, wrapped) in parts {
            for template in [&generic, &shorter] {
                match self.module.unwrap(self.session, by, key, wrapped, template) {
                    Ok(new) => results.push(format!(
                        "{part} by {}: {}",
                        format_name(kind),
                        self.describe_result(new, value)
                    )),
                    Err(CKR_MECHANISM_INVALID | CKR_UNWRAPPING_KEY_TYPE_INCONSISTENT) => return results,
                    Err(code) => assert!(
                        matches!(code, CKR_WRAPPED_KEY_INVALID | CKR_WRAPPED_KEY_LEN_RANGE),
                        "{code:#x}"
                    ),
                }
            }
        }
        results
    }
}

#[test]
fn a_wrapped_key_unwraps_only_as_the_list_says() {
    let program = Program::new();
    let kinds = program.mechanisms_with(CKF_UNWRAP);
    let values = [(16, 0), (16, 1), (20, 7), (32, 0x80)]
        .map(|(length, last)| [key_value(length - 1), vec![last]].concat());
    let mut found = BTreeSet::new();
    for (name, pair) in program.unwrapping_keys() {
        for (kind, value) in kinds.iter().flat_map(|kind| values.iter().map(move |value| (*kind, value))) {
            let Ok(wrapped) = program.wrap_value(kind, pair.public, value) else { continue };
            let results =
                kinds.iter().flat_map(|by| program.unwrap_parts(*by, pair.private, &wrapped, value));
            found.extend(results.map(|result| format!("{name}: {}, {result}", format_name(kind))));
        }
    }
    let permitted: BTreeSet<_> = PERMITTED.iter().map(|line| line.to_string()).collect();
    let differences: Vec<_> = found.symmetric_difference(&permitted).collect();
    assert!(differences.is_empty(), "these happen but are not listed, or the reverse: {differences:#?}");
}
