//! TLS 1.2 key derivation (PKCS#11 3.2 §6.40; RFC 5246, 5705, 7627). Master secrets and key blocks stay in the token.
//! TLS 1.0 and 1.1 (CKM_TLS_PRF) are not supported.
//!
//! The caller receives two things in the clear, and neither may reveal keys:
//! - IVs come from the end of the key block. A caller that requests shorter keys receives key bytes as IVs (the
//!   standard warns of this), so CKM_TLS12_KEY_AND_MAC_DERIVE needs the switch `tls_vectors`.
//! - The protocol version is the start of a pre-master secret. It is returned only if it is a valid version, and only
//!   for session objects, which handshake secrets are.

use super::operation::{BufferedTransform, MacVerifier};
use super::params::TlsSecretParams;
use super::secret::MAX_SECRET_LENGTH;
use super::{Key, Mechanism, ParamShape, Params, Transform, row};
use crate::config::AllowSwitch;
use crate::flows::{Derivation, DerivedBytes, prf_key};
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::tls12;

/// The length in bytes of a master secret, and of an RSA pre-master secret.
pub const MASTER_SECRET_LENGTH: usize = 48;

/// The mechanisms that a master secret may be used with. HMAC is excluded: TLS 1.2 derives its keys with HMAC under the
/// master secret, so a caller could compute those keys as MACs.
pub const MASTER_SECRET_MECHANISMS: &[u64] = &[
    CKM_TLS12_KEY_AND_MAC_DERIVE,
    CKM_TLS12_KEY_SAFE_DERIVE,
    CKM_TLS_KDF,
    CKM_TLS12_KDF,
    CKM_TLS_MAC,
    CKM_TLS12_MAC,
];

/// Returns whether a mechanism is one of the TLS 1.2 key derivations. They never use the PRF labels of Finished
/// messages, so CKM_TLS_MAC cannot reveal the keys that they derive.
pub fn is_tls_derivation(mechanism: &Mechanism) -> bool {
    mechanism.derive.is_some() && MECHANISMS.iter().any(|row| row.id == mechanism.id)
}

/// The PRF labels of TLS Finished messages. Their MACs are sent to the peer, so no key may be derived with these
/// labels.
pub(crate) const FINISHED_LABELS: [&[u8]; 2] = [b"server finished", b"client finished"];

fn derive_secret(call: &Derivation<'_>, length: Option<usize>) -> Result<DerivedBytes> {
    let Params::TlsSecret(TlsSecretParams { hash, seed, .. }) = call.params else {
        return Err(Error::MechanismParamInvalid);
    };
    prf_key::tls12(call, *hash, seed, length.ok_or(Error::TemplateIncomplete)?, 0)
}

fn derive_master_secret(call: &Derivation<'_>) -> Result<DerivedBytes> {
    derive_secret(call, Some(MASTER_SECRET_LENGTH))
}

fn derive_master_secret_and_version(call: &Derivation<'_>) -> Result<DerivedBytes> {
    Ok(prf_key::tls12_version(call, derive_master_secret(call)?))
}

/// Exports keying material for another protocol (RFC 5705).
fn export_keying_material(call: &Derivation<'_>) -> Result<DerivedBytes> {
    derive_secret(call, call.length)
}

/// Derives the TLS key block: the MAC keys, the encryption keys, and the IVs if the parameter requests them.
fn derive_key_block(call: &Derivation<'_>) -> Result<DerivedBytes> {
    let Params::TlsKeys(keys) = call.params else { return Err(Error::MechanismParamInvalid) };
    prf_key::tls12(call, keys.hash, &keys.seed, 2 * (keys.mac + keys.key), 2 * keys.iv)
}

/// Starts computing the verify_data of a TLS Finished message. The input is the handshake hash.
fn finished(key: Arc<Key>, params: &Params) -> Result<Box<dyn Transform>> {
    let Params::TlsMac { hash, length, server } = *params else { return Err(Error::MechanismParamInvalid) };
    let label = FINISHED_LABELS[usize::from(!server)];
    Ok(Box::new(BufferedTransform::new(
        move |_| length,
        move |data, out| {
            let output = tls12::prf(&key.hmac(hash), &[label, data].concat(), length);
            out[..length].copy_from_slice(&output);
            Ok(length)
        },
    )))
}

const KEY_TYPES: &[u64] = &[CKK_GENERIC_SECRET];
const MASTER_SECRET_SIZES: (u64, u64) = (MASTER_SECRET_LENGTH as u64, MASTER_SECRET_LENGTH as u64);
const ANY_KEY_SIZE_RANGE: (u64, u64) = (1, MAX_SECRET_LENGTH);

macro_rules! finished {
    ($id:ident) => {
        row!($id, ParamShape::TlsMac, KEY_TYPES, MASTER_SECRET_SIZES, true,
            sign: |key, params| finished(key, &params),
            verify: |key, params| Ok(Box::new(MacVerifier(finished(key, &params)?))))
    };
}

pub(crate) const MECHANISMS: &[Mechanism] = &[
    row!(CKM_TLS12_MASTER_KEY_DERIVE, ParamShape::TlsMaster, KEY_TYPES, MASTER_SECRET_SIZES, false,
        derive: derive_master_secret_and_version),
    row!(CKM_TLS12_MASTER_KEY_DERIVE_DH, ParamShape::TlsMasterDh, KEY_TYPES, ANY_KEY_SIZE_RANGE, false,
        derive: derive_master_secret),
    row!(CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE, ParamShape::TlsExtendedMaster, KEY_TYPES, MASTER_SECRET_SIZES, true,
        derive: derive_master_secret_and_version),
    row!(CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE_DH, ParamShape::TlsExtendedMasterDh, KEY_TYPES, ANY_KEY_SIZE_RANGE, true,
        derive: derive_master_secret),
    row!(CKM_TLS12_KEY_AND_MAC_DERIVE, ParamShape::TlsKeys, KEY_TYPES, MASTER_SECRET_SIZES, true,
        needs: AllowSwitch::TlsVectors,
        derive: derive_key_block),
    row!(CKM_TLS12_KEY_SAFE_DERIVE, ParamShape::TlsSafeKeys, KEY_TYPES, MASTER_SECRET_SIZES, true,
        derive: derive_key_block),
    row!(CKM_TLS_KDF, ParamShape::TlsKdf, KEY_TYPES, MASTER_SECRET_SIZES, true, derive: export_keying_material),
    row!(CKM_TLS12_KDF, ParamShape::TlsKdf, KEY_TYPES, MASTER_SECRET_SIZES, true, derive: export_keying_material),
    finished!(CKM_TLS_MAC),
    finished!(CKM_TLS12_MAC),
];
