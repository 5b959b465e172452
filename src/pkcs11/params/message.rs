//! The per-message parameters of AEAD mechanisms. They point to a nonce and a tag in the caller's memory, which are
//! read before the operation and written after it.

use super::{copy_bytes, read_chacha20_nonce, read_struct, to_usize_within_param_limit};
use crate::memory::{output_buffer, read};
use crate::remote::{declare_in_out, declare_output};
use crate::{trace, trace_format};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::mechanism::{self, Mechanism, MessageParams, MessageParamsType};

/// The caller's nonce and tag buffers, and the parameter's other fields.
struct MessageBuffers {
    nonce: *mut CK_BYTE,
    nonce_length: CK_ULONG,
    fixed_bits: CK_ULONG,
    generator: CK_GENERATOR_FUNCTION,
    tag: *mut CK_BYTE,
    /// The length of the tag, in bytes.
    tag_length: usize,
    data_length: CK_ULONG,
}

unsafe fn read_nonce_and_tag_pointers(
    shape: MessageParamsType,
    pointer: *const u8,
    length: CK_ULONG,
) -> Result<MessageBuffers> {
    // SAFETY: the caller guarantees that the parameter is valid for its length; each structure is copied whole.
    unsafe {
        Ok(match shape {
            MessageParamsType::Gcm => {
                let input: CK_GCM_MESSAGE_PARAMS = read_struct(pointer, length)?;
                if !input.ulTagBits.is_multiple_of(8) {
                    return Err(Error::MechanismParamInvalid);
                }
                MessageBuffers {
                    nonce: input.pIv,
                    nonce_length: input.ulIvLen,
                    fixed_bits: input.ulIvFixedBits,
                    generator: input.ivGenerator,
                    tag: input.pTag,
                    tag_length: to_usize_within_param_limit(input.ulTagBits)? / 8,
                    data_length: 0,
                }
            }
            MessageParamsType::Ccm => {
                let input: CK_CCM_MESSAGE_PARAMS = read_struct(pointer, length)?;
                MessageBuffers {
                    nonce: input.pNonce,
                    nonce_length: input.ulNonceLen,
                    fixed_bits: input.ulNonceFixedBits,
                    generator: input.nonceGenerator,
                    tag: input.pMAC,
                    tag_length: to_usize_within_param_limit(input.ulMACLen)?,
                    data_length: input.ulDataLen,
                }
            }
            // The ChaCha20-Poly1305 structure cannot request a generated nonce, so the caller always supplies one. The
            // nonce length may be given in bits or in bytes.
            MessageParamsType::ChaCha20Poly1305 => {
                let input: CK_SALSA20_CHACHA20_POLY1305_MSG_PARAMS = read_struct(pointer, length)?;
                read_chacha20_nonce(input.pNonce, input.ulNonceLen)?;
                MessageBuffers {
                    nonce: input.pNonce,
                    nonce_length: 12,
                    fixed_bits: 0,
                    generator: CKG_NO_GENERATE,
                    tag: input.pTag,
                    tag_length: 16,
                    data_length: 0,
                }
            }
        })
    }
}

/// Reads a message's parameter. If `encrypts`, the token generates the tag, and also the nonce if the parameter
/// requests that.
///
/// # Safety
/// `pointer` is NULL or valid for `length` bytes. The pointers in that structure are valid for their lengths.
pub(crate) unsafe fn read_message_params(
    shape: MessageParamsType,
    pointer: *const u8,
    length: CK_ULONG,
    encrypts: bool,
) -> Result<MessageParams> {
    const MAX_TAG_LENGTH: usize = 16;
    // SAFETY: the caller guarantees that the parameter and the pointers in it are valid.
    unsafe {
        let buffers = read_nonce_and_tag_pointers(shape, pointer, length)?;
        if buffers.nonce.is_null() || buffers.tag.is_null() || buffers.tag_length > MAX_TAG_LENGTH {
            return Err(Error::MechanismParamInvalid);
        }
        to_usize_within_param_limit(buffers.nonce_length)?;
        if encrypts {
            declare_output(buffers.tag, buffers.tag_length);
        }
        let fixed_bits =
            if encrypts { fixed_nonce_bits(buffers.generator, buffers.fixed_bits)? } else { None };
        if fixed_bits.is_some() {
            declare_in_out(buffers.nonce, to_usize_within_param_limit(buffers.nonce_length)?);
        }
        let tag_length = buffers.tag_length as CK_ULONG;
        Ok(MessageParams {
            shape,
            nonce: copy_bytes(buffers.nonce, buffers.nonce_length)?,
            fixed_bits,
            tag: if encrypts { vec![0; buffers.tag_length] } else { copy_bytes(buffers.tag, tag_length)? },
            data_length: usize::try_from(buffers.data_length).unwrap_or(usize::MAX),
        })
    }
}

/// Reads a CK_MECHANISM with a per-message parameter. Returns `MechanismInvalid` if the mechanism is not message-based.
///
/// # Safety
/// `input` is NULL or points to a mechanism whose parameter meets the requirements of [`read_message_params`].
pub(crate) unsafe fn read_message_mechanism(
    input: *const CK_MECHANISM,
    encrypts: bool,
) -> Result<(&'static Mechanism, MessageParams)> {
    // SAFETY: the caller guarantees that the mechanism and its parameter are valid.
    unsafe {
        let address = input;
        let input = read(address)?;
        trace::annotate_input(address, || trace_format::mechanism_name(input.mechanism));
        let row = mechanism::find(input.mechanism)?;
        let shape = row.message.ok_or(Error::MechanismInvalid)?;
        let message = read_message_params(shape, input.pParameter.cast(), input.ulParameterLen, encrypts)?;
        Ok((row, message))
    }
}

/// Reads a mechanism whose parameter is CK_GCM_WRAP_PARAMS or CK_CCM_WRAP_PARAMS. These structures let a caller of
/// C_WrapKey ask the token to generate the nonce, and are also used with C_UnwrapKey. Returns (mechanism, nonce and tag
/// settings, AAD), or `None` if the parameter is not one of these structures.
///
/// # Safety
/// `input` is NULL or points to a mechanism whose parameter is valid for its length.
pub(crate) unsafe fn read_wrap_params(
    input: *const CK_MECHANISM,
    wraps: bool,
) -> Result<Option<(&'static Mechanism, MessageParams, Vec<u8>)>> {
    // SAFETY: the caller guarantees that the mechanism and its parameter are valid; each structure is copied whole.
    unsafe {
        let address = input;
        let input = read(address)?;
        let row = mechanism::find(input.mechanism)?;
        let (pointer, length) = (input.pParameter.cast::<u8>().cast_const(), input.ulParameterLen);
        let size = length as usize;
        let (nonce_pointer, nonce, fixed, generator, aad, tag_bits, shape) = match row.message {
            Some(shape @ MessageParamsType::Gcm) if size == size_of::<CK_GCM_WRAP_PARAMS>() => {
                let input: CK_GCM_WRAP_PARAMS = read_struct(pointer, length)?;
                let nonce = copy_bytes(input.pIv, input.ulIvLen)?;
                let aad = copy_bytes(input.pAAD, input.ulAADLen)?;
                (
                    input.pIv,
                    nonce,
                    input.ulIvFixedBits,
                    input.ivGenerator,
                    aad,
                    to_usize_within_param_limit(input.ulTagBits)?,
                    shape,
                )
            }
            Some(shape @ MessageParamsType::Ccm) if size == size_of::<CK_CCM_WRAP_PARAMS>() => {
                let input: CK_CCM_WRAP_PARAMS = read_struct(pointer, length)?;
                let nonce = copy_bytes(input.pNonce, input.ulNonceLen)?;
                let aad = copy_bytes(input.pAAD, input.ulAADLen)?;
                (
                    input.pNonce,
                    nonce,
                    input.ulNonceFixedBits,
                    input.nonceGenerator,
                    aad,
                    8 * to_usize_within_param_limit(input.ulMACLen)?,
                    shape,
                )
            }
            _ => return Ok(None),
        };
        trace::annotate_input(address, || trace_format::mechanism_name(row.id));
        if tag_bits > 128 || !tag_bits.is_multiple_of(8) {
            return Err(Error::MechanismParamInvalid);
        }
        let fixed_bits = if wraps { fixed_nonce_bits(generator, fixed)? } else { None };
        if fixed_bits.is_some() {
            declare_in_out(nonce_pointer, nonce.len());
        }
        // The data to encrypt is the wrapped key, whose length the caller does not specify, so `data_length` is 0.
        let message = MessageParams { shape, nonce, fixed_bits, tag: vec![0; tag_bits / 8], data_length: 0 };
        Ok(Some((row, message, aad)))
    }
}

/// Writes the nonce that the token generated into the parameter that [`read_wrap_params`] read.
///
/// # Safety
/// As for [`read_wrap_params`].
pub(crate) unsafe fn write_wrap_nonce(message: &MessageParams, input: *const CK_MECHANISM) -> Result<()> {
    // SAFETY: the caller guarantees that the parameter is valid, and the nonce has the length that it specifies.
    unsafe {
        let pointer = read(input)?.pParameter.cast_const();
        let target = match message.shape {
            MessageParamsType::Ccm => read(pointer.cast::<CK_CCM_WRAP_PARAMS>())?.pNonce,
            _ => read(pointer.cast::<CK_GCM_WRAP_PARAMS>())?.pIv,
        };
        output_buffer(target, message.nonce.len() as CK_ULONG)?.copy_from_slice(&message.nonce);
    }
    Ok(())
}

/// Returns how many leading nonce bits the caller fixes if the token generates the rest, or `None` if the caller
/// supplies the whole nonce. Counter-based generators are rejected: they restart at zero with each
/// C_MessageEncryptInit, and so would repeat nonces under one key.
fn fixed_nonce_bits(generator: CK_GENERATOR_FUNCTION, fixed: CK_ULONG) -> Result<Option<usize>> {
    match generator {
        CKG_NO_GENERATE => Ok(None),
        CKG_GENERATE | CKG_GENERATE_RANDOM => to_usize_within_param_limit(fixed).map(Some),
        _ => Err(Error::MechanismParamInvalid),
    }
}

/// Calls [`write_nonce_and_tag`] for the parameter of a mechanism that [`read_message_mechanism`] has read.
///
/// # Safety
/// As for [`read_message_mechanism`].
pub(crate) unsafe fn write_wrap_nonce_and_tag(
    message: &MessageParams,
    input: *const CK_MECHANISM,
) -> Result<()> {
    // SAFETY: the caller guarantees that the mechanism and its parameter are valid.
    unsafe {
        let input = read(input)?;
        write_nonce_and_tag(message, input.pParameter.cast(), input.ulParameterLen, true)
    }
}

/// Writes the nonce (if the token generated it) and the tag (if `ended` is true) into the caller's per-message
/// parameter.
///
/// # Safety
/// As for [`read_message_params`]. `pointer` must be the parameter from which `message` was read.
pub(crate) unsafe fn write_nonce_and_tag(
    message: &MessageParams,
    pointer: *const u8,
    length: CK_ULONG,
    ended: bool,
) -> Result<()> {
    // SAFETY: the caller guarantees that the parameter is valid, and the nonce and the tag have the lengths that it
    // specifies.
    unsafe {
        let buffers = read_nonce_and_tag_pointers(message.shape, pointer, length)?;
        if message.fixed_bits.is_some() {
            output_buffer(buffers.nonce, message.nonce.len() as CK_ULONG)?.copy_from_slice(&message.nonce);
        }
        if ended {
            output_buffer(buffers.tag, message.tag.len() as CK_ULONG)?.copy_from_slice(&message.tag);
        }
    }
    Ok(())
}
