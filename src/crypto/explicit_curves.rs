//! Recognises a named curve by its explicit parameters (SEC 1 §C.2), which SoftHSM2 accepts. All numbers must match,
//! including the generator, and no arithmetic ever uses the caller's.

use crate::der::{DerReader, INTEGER, OCTET_STRING, OID};
use crate::{Curve, Hash};
use strongroom_base::format::hex;

impl Curve {
    /// Like [`Curve::from_params`], for a stored key, which the drop-in may have made.
    pub fn from_stored_params(der: &[u8]) -> Option<Curve> {
        Curve::from_params(der).or_else(|| Curve::from_explicit_params(der))
    }

    pub fn from_explicit_params(der: &[u8]) -> Option<Curve> {
        let found = fingerprint(der)?;
        Curve::ALL.into_iter().find(|curve| curve.fingerprint() == found)
    }

    /// Of the output of `openssl ecparam -param_enc explicit`, against which the drop-in's tests check each.
    const fn fingerprint(self) -> &'static str {
        match self {
            Curve::P224 => "12395b58497f2393cdb44ea39405f95e31604bb5203aac65aba0dbbeba7d64e6",
            Curve::P256 => "277a8a764697a13b1c25c8fb9cc9bc47ad70517701a1847255db85efedf3ebc7",
            Curve::P384 => "6fb08410fa4b5e1acbd0ec115e8503ad008659ffcf9128712c895ef9fad8fbcd",
            Curve::P521 => "a6f3edf0e595275e0ce6b7a968a8042c421f0b0f11e75ec8efc4661047ea9de1",
            Curve::Secp256k1 => "7706fde889ba8e1dfc682d28ab8775aed8e485de7486525e5ace1c321613fabc",
            Curve::BrainpoolP256 => "57a06b15c7eb32a51f3e642d77a1f9ad67c016820ff3f13ab07168f64e04a07e",
            Curve::BrainpoolP320 => "85f91f78c6ee7777c01cb00658093d00ece18b013b886e27b154e43da6369841",
            Curve::BrainpoolP384 => "11788141c032647ed311d41b94767bb03c02c5f47f93b82e68047f4720c9b4fb",
            Curve::BrainpoolP512 => "12dd183584b8676a54cd7fd68386c255aab9e93faa5f9913e174f929ffd979d5",
        }
    }
}

/// Hashes the numbers. Encoders differ in leading zeros, and in whether they write the seed and the cofactor.
fn fingerprint(der: &[u8]) -> Option<String> {
    let mut outer = DerReader::new(der);
    let mut params = outer.sequence()?;
    let version = params.take(INTEGER)?;
    let mut field = params.sequence()?;
    let mut coefficients = params.sequence()?;
    let numbers = [
        field.take(OID)?,
        field.take(INTEGER)?,
        coefficients.take(OCTET_STRING)?,
        coefficients.take(OCTET_STRING)?,
        params.take(OCTET_STRING)?,
        params.take(INTEGER)?,
        if params.is_empty() { &[1] } else { params.take(INTEGER)? },
    ];
    let mut hashed = Vec::new();
    for number in numbers {
        let digits = &number[number.iter().take_while(|byte| **byte == 0).count()..];
        hashed.extend(u32::try_from(digits.len()).ok()?.to_be_bytes().iter().chain(digits));
    }
    (version == [1] && outer.is_empty() && params.is_empty()).then(|| hex(&Hash::Sha256.digest(&hashed)))
}
