//! TLS 1.2 key derivation (PKCS#11 3.2 §6.40; RFC 5246, 5705, 7627). Master secrets and key blocks stay in the token.
//! TLS 1.0 and 1.1 (CKM_TLS_PRF) are not supported.
//!
//! The caller receives two things in the clear, and neither may reveal keys:
//! - IVs come from the end of the key block. A caller that requests shorter keys receives key bytes as IVs (the
//!   standard warns of this), so CKM_TLS12_KEY_AND_MAC_DERIVE needs the switch `tls_vectors`.
//! - The protocol version is the start of a pre-master secret. It is returned only if it is a valid version, and only
//!   for session objects, which handshake secrets are.

use super::operation::{MacVerify, Whole};
use super::params::TlsSecret;
use super::secret::LONGEST;
use super::{Key, Mechanism, Params, Shape, Transform, row};
use crate::config::Switch;
use cryptoki_sys::*;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::{Secret, tls12};

/// Bytes of a master secret, and of RSA's pre-master secret.
pub const MASTER: usize = 48;

/// The mechanisms that a master secret may be used with. HMAC is not one: TLS 1.2 derives keys by HMAC under the master
/// secret, so a MAC could be such a key.
pub const MASTER_USES: &[u64] = &[
    CKM_TLS12_KEY_AND_MAC_DERIVE,
    CKM_TLS12_KEY_SAFE_DERIVE,
    CKM_TLS_KDF,
    CKM_TLS12_KDF,
    CKM_TLS_MAC,
    CKM_TLS12_MAC,
];

/// Whether a mechanism is one of the TLS 1.2 derivations, whose labels never collide with those of TLS's MACs.
pub fn derives(mechanism: &Mechanism) -> bool {
    mechanism.derive.is_some() && ROWS.iter().any(|row| row.id == mechanism.id)
}

/// The labels of `finished` messages. Their MACs are public, so no key is derived under these labels.
const FINISHED: [&[u8]; 2] = [b"server finished", b"client finished"];

/// Derives a master secret. With `with_version`, appends the protocol version from the RSA pre-master secret, or zeros
/// if it must not be returned.
fn master(key: &Key, params: &Params, tells: bool) -> Result<Secret> {
    let Params::TlsSecret(TlsSecret { hash, seed, .. }) = params else {
        return Err(Error::MechanismParamInvalid);
    };
    let made = tls12::prf(&key.hmac(*hash), seed, MASTER);
    if !tells {
        return Ok(made);
    }
    let version = match key.value() {
        [3, minor @ 0..=4, ..] if !key.is_token() => [3, *minor],
        _ => [0, 0],
    };
    Ok(Secret::from([&made[..], &version].concat()))
}

/// A secret for another protocol (RFC 5705).
fn export(key: &Key, params: &Params, length: Option<usize>) -> Result<Secret> {
    let Params::TlsSecret(TlsSecret { hash, seed, .. }) = params else {
        return Err(Error::MechanismParamInvalid);
    };
    if FINISHED.iter().any(|label| seed.starts_with(label)) {
        return Err(Error::MechanismParamInvalid.because("keying material that TLS exports from a master secret cannot be a key"));
    }
    Ok(tls12::prf(&key.hmac(*hash), seed, length.ok_or(Error::TemplateIncomplete)?))
}

/// The key block: MAC keys, keys, and initialisation vectors if the parameter asks for them.
fn key_block(key: &Key, params: &Params) -> Result<Secret> {
    let Params::TlsKeys(keys) = params else { return Err(Error::MechanismParamInvalid) };
    Ok(tls12::prf(&key.hmac(keys.hash), &keys.seed, 2 * (keys.mac + keys.key + keys.vector)))
}

/// The verify_data of a `finished` message over the handshake's hash.
fn finished(key: Arc<Key>, params: &Params) -> Result<Box<dyn Transform>> {
    let Params::TlsMac { hash, length, server } = *params else { return Err(Error::MechanismParamInvalid) };
    let label = FINISHED[usize::from(!server)];
    Ok(Box::new(Whole::new(
        move |_| length,
        move |data, out| {
            let made = tls12::prf(&key.hmac(hash), &[label, data].concat(), length);
            out[..length].copy_from_slice(&made);
            Ok(length)
        },
    )))
}

const KEYS: &[u64] = &[CKK_GENERIC_SECRET];
const OF_MASTER: (u64, u64) = (MASTER as u64, MASTER as u64);
const ANY: (u64, u64) = (1, LONGEST);

macro_rules! finished {
    ($id:ident) => {
        row!($id, Shape::TlsMac, KEYS, OF_MASTER, true,
            sign: |key, params| finished(key, &params),
            verify: |key, params| Ok(Box::new(MacVerify(finished(key, &params)?))))
    };
}

pub const ROWS: &[Mechanism] = &[
    row!(CKM_TLS12_MASTER_KEY_DERIVE, Shape::TlsMaster, KEYS, OF_MASTER, false,
        derive: |key, params, _| master(key, &params, true)),
    row!(CKM_TLS12_MASTER_KEY_DERIVE_DH, Shape::TlsMasterDh, KEYS, ANY, false,
        derive: |key, params, _| master(key, &params, false)),
    row!(CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE, Shape::TlsExtendedMaster, KEYS, OF_MASTER, true,
        derive: |key, params, _| master(key, &params, true)),
    row!(CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE_DH, Shape::TlsExtendedMasterDh, KEYS, ANY, true,
        derive: |key, params, _| master(key, &params, false)),
    row!(CKM_TLS12_KEY_AND_MAC_DERIVE, Shape::TlsKeys, KEYS, OF_MASTER, true,
        needs: Switch::TlsVectors,
        derive: |key, params, _| key_block(key, &params)),
    row!(CKM_TLS12_KEY_SAFE_DERIVE, Shape::TlsSafeKeys, KEYS, OF_MASTER, true,
        derive: |key, params, _| key_block(key, &params)),
    row!(CKM_TLS_KDF, Shape::TlsKdf, KEYS, OF_MASTER, true, derive: |key, params, length| export(key, &params, length)),
    row!(CKM_TLS12_KDF, Shape::TlsKdf, KEYS, OF_MASTER, true, derive: |key, params, length| export(key, &params, length)),
    finished!(CKM_TLS_MAC),
    finished!(CKM_TLS12_MAC),
];
