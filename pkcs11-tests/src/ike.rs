//! Builders for the parameters of the IKE key derivation mechanisms. The parameters are leaked, so they stay valid
//! until the process exits.

#![allow(non_snake_case)]

use crate::derivation::leak_copy;
use crate::params::with;
use cryptoki_sys::*;

type Key = CK_OBJECT_HANDLE;

fn optional_key(key: Option<Key>) -> (CK_BBOOL, Key) {
    (CK_BBOOL::from(key.is_some()), key.unwrap_or_default())
}

/// Builds CKM_IKE_PRF_DERIVE, which derives SKEYID or SKEYSEED. Set `data_as_key` if the base key is the peers' shared
/// secret. `new` is the new shared secret when rekeying.
pub fn ike_prf(
    prf: CK_MECHANISM_TYPE,
    data_as_key: bool,
    new: Option<Key>,
    nonces: [&[u8]; 2],
) -> CK_MECHANISM {
    let (bRekey, hNewKey) = optional_key(new);
    with(
        CKM_IKE_PRF_DERIVE,
        CK_IKE_PRF_DERIVE_PARAMS {
            prfMechanism: prf,
            bDataAsKey: CK_BBOOL::from(data_as_key),
            bRekey,
            pNi: leak_copy(nonces[0]),
            ulNiLen: nonces[0].len() as CK_ULONG,
            pNr: leak_copy(nonces[1]),
            ulNrLen: nonces[1].len() as CK_ULONG,
            hNewKey,
        },
    )
}

/// Builds CKM_IKE1_PRF_DERIVE, which derives SKEYID_d, SKEYID_a and SKEYID_e (key numbers 0, 1 and 2).
pub fn ike1_prf(
    prf: CK_MECHANISM_TYPE,
    agreed: Key,
    previous: Option<Key>,
    cookies: [&[u8]; 2],
    number: u8,
) -> CK_MECHANISM {
    let (bHasPrevKey, hPrevKey) = optional_key(previous);
    with(
        CKM_IKE1_PRF_DERIVE,
        CK_IKE1_PRF_DERIVE_PARAMS {
            prfMechanism: prf,
            bHasPrevKey,
            hKeygxy: agreed,
            hPrevKey,
            pCKYi: leak_copy(cookies[0]),
            ulCKYiLen: cookies[0].len() as CK_ULONG,
            pCKYr: leak_copy(cookies[1]),
            ulCKYrLen: cookies[1].len() as CK_ULONG,
            keyNumber: number,
        },
    )
}

/// Builds the IKEv1 mechanism that expands key material to the length that a cipher needs.
pub fn ike1_extended(prf: CK_MECHANISM_TYPE, agreed: Option<Key>, data: &[u8]) -> CK_MECHANISM {
    let (bHasKeygxy, hKeygxy) = optional_key(agreed);
    let (pExtraData, ulExtraDataLen) = (leak_copy(data), data.len() as CK_ULONG);
    with(
        CKM_IKE1_EXTENDED_DERIVE,
        CK_IKE1_EXTENDED_DERIVE_PARAMS { prfMechanism: prf, bHasKeygxy, hKeygxy, pExtraData, ulExtraDataLen },
    )
}

/// Builds the IKEv2 mechanism (prf+) that expands key material to the length that a cipher needs.
pub fn ike2_prf_plus(prf: CK_MECHANISM_TYPE, seed: Option<Key>, data: &[u8]) -> CK_MECHANISM {
    let (bHasSeedKey, hSeedKey) = optional_key(seed);
    let (pSeedData, ulSeedDataLen) = (leak_copy(data), data.len() as CK_ULONG);
    with(
        CKM_IKE2_PRF_PLUS_DERIVE,
        CK_IKE2_PRF_PLUS_DERIVE_PARAMS { prfMechanism: prf, bHasSeedKey, hSeedKey, pSeedData, ulSeedDataLen },
    )
}

/// Builds the IKE mechanism `kind` with valid sample parameters. `key` is used only if the parameters require a key
/// handle.
pub fn ike(kind: CK_MECHANISM_TYPE, key: Key) -> CK_MECHANISM {
    match kind {
        CKM_IKE_PRF_DERIVE => ike_prf(CKM_SHA256_HMAC, false, None, [b"a nonce", b"another"]),
        CKM_IKE1_PRF_DERIVE => ike1_prf(CKM_SHA256_HMAC, key, None, [b"a cookie", b"another"], 0),
        CKM_IKE1_EXTENDED_DERIVE => ike1_extended(CKM_SHA256_HMAC, None, b"some data"),
        _ => ike2_prf_plus(CKM_SHA256_HMAC, None, b"some data"),
    }
}
