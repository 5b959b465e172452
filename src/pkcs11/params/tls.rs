//! The parameters of TLS 1.2's mechanisms, and the results that a derivation writes into them.

use super::{copy_bytes, hash_from_mechanism, read_struct, to_usize_within_param_limit};
use crate::memory::{output_buffer, read, write};
use crate::remote::{declare_in_out, declare_output};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::Hash;
use strongroom_model::mechanism::params::{ParamShape, Params, TlsKeys, TlsSecretParams};
use strongroom_session::DerivedKeys;

const TLS_RANDOM_LENGTH: CK_ULONG = 32;

/// Returns the hash for TLS 1.2's pseudo-random function, or `MechanismParamInvalid` for SHA-1, BLAKE2 and unknown
/// hashes.
fn prf_hash(id: CK_MECHANISM_TYPE) -> Result<Hash> {
    hash_from_mechanism(id).ok().filter(|hash| hash.is_sha2_or_sha3()).ok_or(Error::MechanismParamInvalid)
}

/// Reads the TLS client random and server random, and returns them in that order.
unsafe fn read_client_and_server_random(input: &CK_SSL3_RANDOM_DATA) -> Result<[Vec<u8>; 2]> {
    if input.ulClientRandomLen != TLS_RANDOM_LENGTH || input.ulServerRandomLen != TLS_RANDOM_LENGTH {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that both pointers are valid for their lengths, which were checked above.
    unsafe {
        Ok([
            copy_bytes(input.pClientRandom, TLS_RANDOM_LENGTH)?,
            copy_bytes(input.pServerRandom, TLS_RANDOM_LENGTH)?,
        ])
    }
}

/// Reads the TLS parameter structure that `shape` selects, and builds the PRF seed from the label and the client and
/// server randoms, as the TLS RFCs specify.
///
/// # Safety
/// `pointer` is NULL or valid for `length` bytes, and the pointers in that structure are valid for their lengths.
pub(crate) unsafe fn read_tls_params(
    shape: ParamShape,
    pointer: *const u8,
    length: CK_ULONG,
) -> Result<Params> {
    // A Diffie-Hellman pre-master secret contains no protocol version, so the caller must not request one.
    let no_version = |version: *mut CK_VERSION| match version.is_null() {
        true => Ok(()),
        false => Err(Error::MechanismParamInvalid),
    };
    let secret = |hash, seed, master| Ok(Params::TlsSecret(TlsSecretParams { hash, seed, master }));
    // SAFETY: the caller guarantees that the parameter and the pointers in it are valid; each structure is copied
    // whole.
    unsafe {
        match shape {
            ParamShape::TlsMaster | ParamShape::TlsMasterDh => {
                let input: CK_TLS12_MASTER_KEY_DERIVE_PARAMS = read_struct(pointer, length)?;
                declare_output(input.pVersion, size_of::<CK_VERSION>());
                if shape == ParamShape::TlsMasterDh {
                    no_version(input.pVersion)?;
                }
                let [client, server] = read_client_and_server_random(&input.RandomInfo)?;
                let seed = [b"master secret", &client[..], &server].concat();
                secret(prf_hash(input.prfHashMechanism)?, seed, true)
            }
            ParamShape::TlsExtendedMaster | ParamShape::TlsExtendedMasterDh => {
                let input: CK_TLS12_EXTENDED_MASTER_KEY_DERIVE_PARAMS = read_struct(pointer, length)?;
                declare_output(input.pVersion, size_of::<CK_VERSION>());
                if shape == ParamShape::TlsExtendedMasterDh {
                    no_version(input.pVersion)?;
                }
                let (hash, session) = (
                    prf_hash(input.prfHashMechanism)?,
                    copy_bytes(input.pSessionHash, input.ulSessionHashLen)?,
                );
                if session.len() != hash.length() {
                    return Err(Error::MechanismParamInvalid);
                }
                secret(hash, [b"extended master secret", &session[..]].concat(), true)
            }
            ParamShape::TlsKdf => {
                let input: CK_TLS_KDF_PARAMS = read_struct(pointer, length)?;
                let label = copy_bytes(input.pLabel, input.ulLabelLength)?;
                let [client, server] = read_client_and_server_random(&input.RandomInfo)?;
                if label.is_empty() {
                    return Err(Error::MechanismParamInvalid);
                }
                let mut seed = [label, client, server].concat();
                // An empty context differs from no context (RFC 5705 §4).
                if !input.pContextData.is_null() || input.ulContextDataLength > 0 {
                    let context = copy_bytes(input.pContextData, input.ulContextDataLength)?;
                    let length = u16::try_from(context.len()).map_err(|_| Error::MechanismParamInvalid)?;
                    seed.extend_from_slice(&length.to_be_bytes());
                    seed.extend_from_slice(&context);
                }
                secret(prf_hash(input.prfMechanism)?, seed, false)
            }
            ParamShape::TlsMac => {
                let input: CK_TLS_MAC_PARAMS = read_struct(pointer, length)?;
                let length = to_usize_within_param_limit(input.ulMacLength)?;
                if !(12..=64).contains(&length) || !matches!(input.ulServerOrClient, 1 | 2) {
                    return Err(Error::MechanismParamInvalid);
                }
                let hash = prf_hash(input.prfHashMechanism)?;
                Ok(Params::TlsMac { hash, length, server: input.ulServerOrClient == 1 })
            }
            _ => read_key_block_params(read_struct(pointer, length)?, shape == ParamShape::TlsKeys),
        }
    }
}

/// Converts the size of a TLS key or IV from bits to bytes. Fails unless it is a multiple of 8 and at most 512 bits,
/// which no cipher suite exceeds.
fn bits_to_bytes(bits: CK_ULONG) -> Result<usize> {
    match to_usize_within_param_limit(bits)? {
        bits @ 0..=512 if bits.is_multiple_of(8) => Ok(bits / 8),
        _ => Err(Error::MechanismParamInvalid),
    }
}

/// Reads the parameter of a key block derivation. `returns_ivs` says whether the derivation also returns IVs.
unsafe fn read_key_block_params(input: CK_TLS12_KEY_MAT_PARAMS, returns_ivs: bool) -> Result<Params> {
    let (mac, key) = (bits_to_bytes(input.ulMacSizeInBits)?, bits_to_bytes(input.ulKeySizeInBits)?);
    let iv_length = if returns_ivs { bits_to_bytes(input.ulIVSizeInBits)? } else { 0 };
    if mac + key == 0 || input.bIsExport != CK_FALSE {
        return Err(Error::MechanismParamInvalid);
    }
    // SAFETY: the caller guarantees that the pointers in the parameter are valid.
    unsafe {
        let out = read(input.pReturnedKeyMaterial).map_err(|_| Error::MechanismParamInvalid)?;
        // The output structure starts with four key handles, followed by the two IV pointers.
        declare_in_out(input.pReturnedKeyMaterial, 4 * size_of::<CK_OBJECT_HANDLE>());
        declare_output(out.pIVClient, iv_length);
        declare_output(out.pIVServer, iv_length);
        if iv_length > 0 && (out.pIVClient.is_null() || out.pIVServer.is_null()) {
            return Err(Error::MechanismParamInvalid);
        }
        let [client, server] = read_client_and_server_random(&input.RandomInfo)?;
        let seed = [b"key expansion", &server[..], &client].concat();
        Ok(Params::TlsKeys(TlsKeys {
            hash: prf_hash(input.prfHashMechanism)?,
            seed,
            mac,
            key,
            iv: iv_length,
        }))
    }
}

/// Writes the results of a TLS derivation into the caller's mechanism parameter: the protocol version from an RSA
/// pre-master secret, or the key handles and IVs of a key block.
///
/// # Safety
/// `input` points to a CK_MECHANISM that `read_mechanism` has already parsed successfully.
pub(crate) unsafe fn write_derivation_outputs(
    input: *const CK_MECHANISM,
    derived: &DerivedKeys,
) -> Result<()> {
    // SAFETY: the caller guarantees that the mechanism is valid; its parameter was checked when it was first read.
    unsafe {
        let input = read(input)?;
        let (pointer, length) = (input.pParameter.cast::<u8>().cast_const(), input.ulParameterLen);
        match strongroom_model::mechanism::find(input.mechanism)?.params {
            ParamShape::TlsMaster => {
                let params: CK_TLS12_MASTER_KEY_DERIVE_PARAMS = read_struct(pointer, length)?;
                write_version(params.pVersion, &derived.public_output)
            }
            ParamShape::TlsExtendedMaster => {
                let params: CK_TLS12_EXTENDED_MASTER_KEY_DERIVE_PARAMS = read_struct(pointer, length)?;
                write_version(params.pVersion, &derived.public_output)
            }
            ParamShape::TlsKeys | ParamShape::TlsSafeKeys => {
                write_key_block(read_struct(pointer, length)?, derived)
            }
            _ => Ok(()),
        }
    }
}

unsafe fn write_version(target: *mut CK_VERSION, version: &[u8]) -> Result<()> {
    match version {
        [major, minor] if !target.is_null() => {
            // SAFETY: this is the caller's output pointer for the version, which is not NULL.
            unsafe { write(target, CK_VERSION { major: *major, minor: *minor }) }
        }
        _ => Ok(()),
    }
}

/// Writes the handles and IVs of a key block. The MAC keys come first, if there are any. A key that was not derived
/// gets the handle 0.
unsafe fn write_key_block(params: CK_TLS12_KEY_MAT_PARAMS, derived: &DerivedKeys) -> Result<()> {
    let mut handles = derived.handles.iter().map(|handle| *handle as CK_OBJECT_HANDLE);
    let mut next = |bits| if bits > 0 { handles.next().unwrap_or(0) } else { 0 };
    let (mac, key) = (params.ulMacSizeInBits, params.ulKeySizeInBits);
    // SAFETY: the caller guarantees that the structure is valid, and that its IV buffers have the specified length.
    unsafe {
        let out = read(params.pReturnedKeyMaterial)?;
        let handles = [next(mac), next(mac), next(key), next(key)];
        if !derived.public_output.is_empty() {
            let (client, server) = derived.public_output.split_at(derived.public_output.len() / 2);
            output_buffer(out.pIVClient, client.len() as CK_ULONG)?.copy_from_slice(client);
            output_buffer(out.pIVServer, server.len() as CK_ULONG)?.copy_from_slice(server);
        }
        write(params.pReturnedKeyMaterial.cast(), handles)
    }
}
