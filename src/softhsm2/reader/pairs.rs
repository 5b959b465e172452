//! Compares private keys with their public keys and certificates. An altered EC key is still a valid key, so only its
//! other half can show the change.

use super::OldObject;
use cryptoki_sys::*;
use std::collections::HashMap;
use strongroom_crypto::pkcs8;
use strongroom_model::x509::Certificate;

impl OldObject {
    /// Returns the public key of either half of a pair, or of a certificate.
    pub fn public_key_bits(&self) -> Option<Vec<u8>> {
        match self.validated.class() {
            CKO_CERTIFICATE => Some(Certificate::parse(self.validated.bytes(CKA_VALUE))?.public_key_bits),
            _ => pkcs8::public_bits(self.validated.bytes(CKA_PUBLIC_KEY_INFO)).map(<[u8]>::to_vec),
        }
    }

    /// Programs pair objects by their id, or else by their label.
    fn pair_name(&self) -> Option<(u64, Vec<u8>)> {
        let kind = [CKA_ID, CKA_LABEL].into_iter().find(|kind| !self.validated.bytes(*kind).is_empty())?;
        Some((kind, self.validated.bytes(kind).to_vec()))
    }
}

/// Several pairs may have one name, and a half may stand alone. A name is suspect if it has a lone half of each kind.
pub(super) fn mark_mismatches(objects: Vec<&mut OldObject>) {
    let mut by_name: HashMap<_, HashMap<_, Vec<_>>> = HashMap::new();
    for object in objects {
        if let Some((name, key)) = object.pair_name().zip(object.public_key_bits()) {
            by_name.entry(name).or_default().entry(key).or_default().push(object);
        }
    }
    for by_key in by_name.into_values() {
        let lone: Vec<_> = by_key.into_values().filter(|halves| !has_both_halves(halves)).flatten().collect();
        if has_both_halves(&lone) {
            for key in lone.into_iter().filter(|object| object.validated.class() != CKO_CERTIFICATE) {
                key.mismatch = Some(
                    "it does not match its other half or its certificate, so a file may have been altered",
                );
            }
        }
    }
}

fn has_both_halves(objects: &[&mut OldObject]) -> bool {
    let private = objects.iter().filter(|object| object.is_private_or_secret_key()).count();
    (1..objects.len()).contains(&private)
}
