//! ML-KEM key encapsulation (PKCS#11 3.2 §6.68, FIPS 203), for C_EncapsulateKey and C_DecapsulateKey.

use super::seeded;
use super::{KeyMaterial, Mechanism, ParamShape, Params, row};
use crate::flows::private_key;
use crate::object::Object;
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::ml_kem::{PrivateKey, PublicKey, SEED, Set};

const KEY_TYPES: &[u64] = &[CKK_ML_KEM];
/// The minimum and maximum ML-KEM key size. PKCS#11 measures it as the length of the public key in bytes.
const KEY_SIZE_RANGE: (u64, u64) = (800, 1568);

seeded::parameter_sets!(CKP_ML_KEM_512: MlKem512, CKP_ML_KEM_768: MlKem768, CKP_ML_KEM_1024: MlKem1024);

fn generate_pair(_: Params, public: &Object, _: &Object) -> Result<(KeyMaterial, KeyMaterial)> {
    seeded::generate_pair::<PrivateKey>(parameter_set(public)?, SEED)
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_ML_KEM_KEY_PAIR_GEN, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, true, generate_pair: generate_pair),
    row!(CKM_ML_KEM, ParamShape::None, KEY_TYPES, KEY_SIZE_RANGE, true,
        encapsulate: |key, _| private_key::encapsulate(key),
        decapsulate: |key, _, ciphertext| private_key::decapsulate(key, ciphertext)),
];
