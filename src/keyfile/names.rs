//! Display names of parameter sets, as used in messages and command-line options.

use strongroom_crypto::{ml_dsa, ml_kem, slh_dsa};

pub fn ml_dsa_name(set: ml_dsa::Set) -> &'static str {
    match set {
        ml_dsa::Set::MlDsa44 => "ML-DSA-44",
        ml_dsa::Set::MlDsa65 => "ML-DSA-65",
        ml_dsa::Set::MlDsa87 => "ML-DSA-87",
    }
}

/// Returns the name of the parameter set as the CLI spells it, in lower case. FIPS 205 uses upper case.
pub fn slh_dsa_name(set: slh_dsa::Set) -> &'static str {
    match set {
        slh_dsa::Set::Sha2_128s => "sha2-128s",
        slh_dsa::Set::Sha2_128f => "sha2-128f",
        slh_dsa::Set::Sha2_192s => "sha2-192s",
        slh_dsa::Set::Sha2_192f => "sha2-192f",
        slh_dsa::Set::Sha2_256s => "sha2-256s",
        slh_dsa::Set::Sha2_256f => "sha2-256f",
        slh_dsa::Set::Shake128s => "shake-128s",
        slh_dsa::Set::Shake128f => "shake-128f",
        slh_dsa::Set::Shake192s => "shake-192s",
        slh_dsa::Set::Shake192f => "shake-192f",
        slh_dsa::Set::Shake256s => "shake-256s",
        slh_dsa::Set::Shake256f => "shake-256f",
    }
}

pub fn ml_kem_name(set: ml_kem::Set) -> &'static str {
    match set {
        ml_kem::Set::MlKem512 => "ML-KEM-512",
        ml_kem::Set::MlKem768 => "ML-KEM-768",
        ml_kem::Set::MlKem1024 => "ML-KEM-1024",
    }
}
