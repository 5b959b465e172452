//! The parameters of TLS 1.2's mechanisms, and the results that a derivation writes into them.

use super::{hash, inner, small, structure};
use crate::memory::{read, room, write};
use crate::remote::{expect, expect_also};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Hash;
use strongroom_model::mechanism::params::{TlsKeys, TlsSecret};
use strongroom_model::mechanism::{Params, Shape};
use strongroom_token::session::Derived;

const RANDOM: CK_ULONG = 32;

/// The hash for TLS 1.2's pseudo-random function. `MechanismParamInvalid` for SHA-1, BLAKE2 and unknown ones.
fn prf_hash(id: CK_MECHANISM_TYPE) -> Result<Hash> {
    hash(id).ok().filter(|hash| hash.is_nist()).ok_or(Error::MechanismParamInvalid)
}

/// The random data of the client, then of the server.
unsafe fn randoms(given: &CK_SSL3_RANDOM_DATA) -> Result<[Vec<u8>; 2]> {
    if given.ulClientRandomLen != RANDOM || given.ulServerRandomLen != RANDOM {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that both pointers are valid for their lengths, which were checked above.
    unsafe { Ok([inner(given.pClientRandom, RANDOM)?, inner(given.pServerRandom, RANDOM)?]) }
}

/// Reads the TLS parameter structure that `shape` selects, and builds the seed from labels and randoms as the RFCs
/// specify.
///
/// # Safety
/// As for [`super::mechanism`].
pub unsafe fn params(shape: Shape, pointer: *const u8, length: CK_ULONG) -> Result<Params> {
    // A secret from a Diffie-Hellman exchange contains no version, so the caller may not ask for one.
    let no_version = |version: *mut CK_VERSION| match version.is_null() {
        true => Ok(()),
        false => Err(Error::MechanismParamInvalid),
    };
    let secret = |hash, seed, master| Ok(Params::TlsSecret(TlsSecret { hash, seed, master }));
    // SAFETY: the caller guarantees that the parameter and the pointers in it are valid; each structure is copied
    // whole.
    unsafe {
        match shape {
            Shape::TlsMaster | Shape::TlsMasterDh => {
                let given: CK_TLS12_MASTER_KEY_DERIVE_PARAMS = structure(pointer, length)?;
                expect(given.pVersion, size_of::<CK_VERSION>());
                if shape == Shape::TlsMasterDh {
                    no_version(given.pVersion)?;
                }
                let [client, server] = randoms(&given.RandomInfo)?;
                let seed = [b"master secret", &client[..], &server].concat();
                secret(prf_hash(given.prfHashMechanism)?, seed, true)
            }
            Shape::TlsExtendedMaster | Shape::TlsExtendedMasterDh => {
                let given: CK_TLS12_EXTENDED_MASTER_KEY_DERIVE_PARAMS = structure(pointer, length)?;
                expect(given.pVersion, size_of::<CK_VERSION>());
                if shape == Shape::TlsExtendedMasterDh {
                    no_version(given.pVersion)?;
                }
                let (hash, session) =
                    (prf_hash(given.prfHashMechanism)?, inner(given.pSessionHash, given.ulSessionHashLen)?);
                if session.len() != hash.length() {
                    return Err(Error::MechanismParamInvalid);
                }
                secret(hash, [b"extended master secret", &session[..]].concat(), true)
            }
            Shape::TlsKdf => {
                let given: CK_TLS_KDF_PARAMS = structure(pointer, length)?;
                let label = inner(given.pLabel, given.ulLabelLength)?;
                let [client, server] = randoms(&given.RandomInfo)?;
                if label.is_empty() {
                    return Err(Error::MechanismParamInvalid);
                }
                let mut seed = [label, client, server].concat();
                // An empty context differs from no context (RFC 5705 §4).
                if !given.pContextData.is_null() || given.ulContextDataLength > 0 {
                    let context = inner(given.pContextData, given.ulContextDataLength)?;
                    let length = u16::try_from(context.len()).map_err(|_| Error::MechanismParamInvalid)?;
                    seed.extend_from_slice(&length.to_be_bytes());
                    seed.extend_from_slice(&context);
                }
                secret(prf_hash(given.prfMechanism)?, seed, false)
            }
            Shape::TlsMac => {
                let given: CK_TLS_MAC_PARAMS = structure(pointer, length)?;
                let length = small(given.ulMacLength)?;
                if !(12..=64).contains(&length) || !matches!(given.ulServerOrClient, 1 | 2) {
                    return Err(Error::MechanismParamInvalid);
                }
                let hash = prf_hash(given.prfHashMechanism)?;
                Ok(Params::TlsMac { hash, length, server: given.ulServerOrClient == 1 })
            }
            _ => keys(structure(pointer, length)?, shape == Shape::TlsKeys),
        }
    }
}

/// Converts a length in bits to whole bytes. No cipher suite has more than 512 bits.
fn bytes_of(bits: CK_ULONG) -> Result<usize> {
    match small(bits)? {
        bits @ 0..=512 if bits.is_multiple_of(8) => Ok(bits / 8),
        _ => Err(Error::MechanismParamInvalid),
    }
}

/// Reads the parameter of a key block derivation. `returns_ivs`: the derivation also returns IVs.
unsafe fn keys(given: CK_TLS12_KEY_MAT_PARAMS, tells: bool) -> Result<Params> {
    let (mac, key) = (bytes_of(given.ulMacSizeInBits)?, bytes_of(given.ulKeySizeInBits)?);
    let vector = if tells { bytes_of(given.ulIVSizeInBits)? } else { 0 };
    if mac + key == 0 || given.bIsExport != CK_FALSE {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that the pointers in the parameter are valid.
    unsafe {
        let out = read(given.pReturnedKeyMaterial).map_err(|_| Error::MechanismParamInvalid)?;
        // The four handles come first, and then the pointers to the vectors.
        expect_also(given.pReturnedKeyMaterial, 4 * size_of::<CK_OBJECT_HANDLE>());
        expect(out.pIVClient, vector);
        expect(out.pIVServer, vector);
        if vector > 0 && (out.pIVClient.is_null() || out.pIVServer.is_null()) {
            return Err(Error::MechanismParamInvalid);
        }
        let [client, server] = randoms(&given.RandomInfo)?;
        let seed = [b"key expansion", &server[..], &client].concat();
        Ok(Params::TlsKeys(TlsKeys { hash: prf_hash(given.prfHashMechanism)?, seed, mac, key, vector }))
    }
}

/// Writes a derivation's additional outputs: the version in a pre-master secret, or all handles and IVs of a key block.
///
/// # Safety
/// `input` is a mechanism that was read before.
pub unsafe fn give_derived(given: *const CK_MECHANISM, derived: &Derived) -> Result<()> {
    // SAFETY: the caller guarantees that the mechanism is valid; its parameter was checked when it was first read.
    unsafe {
        let given = read(given)?;
        let (pointer, length) = (given.pParameter.cast::<u8>().cast_const(), given.ulParameterLen);
        match strongroom_model::mechanism::find(given.mechanism)?.params {
            Shape::TlsMaster => {
                let params: CK_TLS12_MASTER_KEY_DERIVE_PARAMS = structure(pointer, length)?;
                give_version(params.pVersion, &derived.told)
            }
            Shape::TlsExtendedMaster => {
                let params: CK_TLS12_EXTENDED_MASTER_KEY_DERIVE_PARAMS = structure(pointer, length)?;
                give_version(params.pVersion, &derived.told)
            }
            Shape::TlsKeys | Shape::TlsSafeKeys => give_keys(structure(pointer, length)?, derived),
            _ => Ok(()),
        }
    }
}

unsafe fn give_version(place: *mut CK_VERSION, told: &[u8]) -> Result<()> {
    match told {
        [major, minor] if !place.is_null() => {
            // SAFETY: this is the caller's output pointer for the version, which is not NULL.
            unsafe { write(place, CK_VERSION { major: *major, minor: *minor }) }
        }
        _ => Ok(()),
    }
}

/// Writes the handles and IVs of a key block. The MAC keys come first, if there are any. A key that was not derived
/// gets the handle 0.
unsafe fn give_keys(params: CK_TLS12_KEY_MAT_PARAMS, derived: &Derived) -> Result<()> {
    let mut handles = derived.handles.iter().map(|handle| *handle as CK_OBJECT_HANDLE);
    let mut next = |bits| if bits > 0 { handles.next().unwrap_or(0) } else { 0 };
    let (mac, key) = (params.ulMacSizeInBits, params.ulKeySizeInBits);
    // SAFETY: the caller guarantees that the structure is valid, and that its IV buffers have the specified length.
    unsafe {
        let out = read(params.pReturnedKeyMaterial)?;
        let handles = [next(mac), next(mac), next(key), next(key)];
        if !derived.told.is_empty() {
            let (client, server) = derived.told.split_at(derived.told.len() / 2);
            room(out.pIVClient, client.len() as CK_ULONG)?.copy_from_slice(client);
            room(out.pIVServer, server.len() as CK_ULONG)?.copy_from_slice(server);
        }
        write(params.pReturnedKeyMaterial.cast(), handles)
    }
}
