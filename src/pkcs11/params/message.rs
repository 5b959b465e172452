//! The per-message parameters of AEAD mechanisms. They point to a nonce and a tag in the caller's memory, which are
//! read before the operation and written after it.

use super::{inner, short_nonce, small, structure};
use crate::memory::{read, room};
use crate::remote::{expect, expect_also};
use crate::{describe, trace};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::mechanism::{self, Mechanism, Message, MessageShape};

/// The caller's nonce and tag buffers, and the parameter's other fields.
struct Place {
    nonce: *mut CK_BYTE,
    nonce_length: CK_ULONG,
    fixed_bits: CK_ULONG,
    generator: CK_GENERATOR_FUNCTION,
    tag: *mut CK_BYTE,
    /// In bytes.
    tag_length: usize,
    data_length: CK_ULONG,
}

unsafe fn place(shape: MessageShape, pointer: *const u8, length: CK_ULONG) -> Result<Place> {
    // SAFETY: the caller guarantees that the parameter is valid for its length; each structure is copied whole.
    unsafe {
        Ok(match shape {
            MessageShape::Gcm => {
                let given: CK_GCM_MESSAGE_PARAMS = structure(pointer, length)?;
                if !given.ulTagBits.is_multiple_of(8) {
                    return Err(Error::MechanismParamInvalid);
                }
                Place {
                    nonce: given.pIv,
                    nonce_length: given.ulIvLen,
                    fixed_bits: given.ulIvFixedBits,
                    generator: given.ivGenerator,
                    tag: given.pTag,
                    tag_length: small(given.ulTagBits)? / 8,
                    data_length: 0,
                }
            }
            MessageShape::Ccm => {
                let given: CK_CCM_MESSAGE_PARAMS = structure(pointer, length)?;
                Place {
                    nonce: given.pNonce,
                    nonce_length: given.ulNonceLen,
                    fixed_bits: given.ulNonceFixedBits,
                    generator: given.nonceGenerator,
                    tag: given.pMAC,
                    tag_length: small(given.ulMACLen)?,
                    data_length: given.ulDataLen,
                }
            }
            // The structure has no field for a generator, so the caller supplies the nonce. Its length may be in bits
            // or in bytes.
            MessageShape::ChaCha20Poly1305 => {
                let given: CK_SALSA20_CHACHA20_POLY1305_MSG_PARAMS = structure(pointer, length)?;
                short_nonce(given.pNonce, given.ulNonceLen)?;
                Place {
                    nonce: given.pNonce,
                    nonce_length: 12,
                    fixed_bits: 0,
                    generator: CKG_NO_GENERATE,
                    tag: given.pTag,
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
pub unsafe fn message(
    shape: MessageShape,
    pointer: *const u8,
    length: CK_ULONG,
    encrypts: bool,
) -> Result<Message> {
    const LONGEST_TAG: usize = 16;
    // SAFETY: the caller guarantees that the parameter and the pointers in it are valid.
    unsafe {
        let place = place(shape, pointer, length)?;
        if place.nonce.is_null() || place.tag.is_null() || place.tag_length > LONGEST_TAG {
            return Err(Error::MechanismParamInvalid);
        }
        small(place.nonce_length)?;
        if encrypts {
            expect(place.tag, place.tag_length);
        }
        let fixed_bits = if encrypts { made_bits(place.generator, place.fixed_bits)? } else { None };
        if fixed_bits.is_some() {
            expect_also(place.nonce, small(place.nonce_length)?);
        }
        let tag_length = place.tag_length as CK_ULONG;
        Ok(Message {
            shape,
            nonce: inner(place.nonce, place.nonce_length)?,
            fixed_bits,
            tag: if encrypts { vec![0; place.tag_length] } else { inner(place.tag, tag_length)? },
            data_length: usize::try_from(place.data_length).unwrap_or(usize::MAX),
        })
    }
}

/// Reads a CK_MECHANISM with a per-message parameter. Returns `MechanismInvalid` if the mechanism is not message-based.
///
/// # Safety
/// `input` is NULL or points to a mechanism whose parameter meets the requirements of [`message`].
pub unsafe fn message_mechanism(
    given: *const CK_MECHANISM,
    encrypts: bool,
) -> Result<(&'static Mechanism, Message)> {
    // SAFETY: the caller guarantees that the mechanism and its parameter are valid.
    unsafe {
        let place = given;
        let given = read(place)?;
        trace::note(place, || describe::mechanism_name(given.mechanism));
        let row = mechanism::find(given.mechanism)?;
        let shape = row.message.ok_or(Error::MechanismInvalid)?;
        let message = message(shape, given.pParameter.cast(), given.ulParameterLen, encrypts)?;
        Ok((row, message))
    }
}

/// Reads CK_GCM_WRAP_PARAMS or CK_CCM_WRAP_PARAMS, with which callers of C_WrapKey and C_UnwrapKey choose whether the
/// token generates the nonce. Returns the mechanism, the message parameter for the key, and the AAD. Returns `None` if
/// the mechanism is not message-based, or has another parameter.
///
/// # Safety
/// `input` is NULL or points to a mechanism whose parameter is valid for its length.
pub unsafe fn wrapping(
    given: *const CK_MECHANISM,
    wraps: bool,
) -> Result<Option<(&'static Mechanism, Message, Vec<u8>)>> {
    // SAFETY: the caller guarantees that the mechanism and its parameter are valid; each structure is copied whole.
    unsafe {
        let place = given;
        let given = read(place)?;
        let row = mechanism::find(given.mechanism)?;
        let (pointer, length) = (given.pParameter.cast::<u8>().cast_const(), given.ulParameterLen);
        let size = length as usize;
        let (nonce_place, nonce, fixed, generator, aad, tag_bits, shape) = match row.message {
            Some(shape @ MessageShape::Gcm) if size == size_of::<CK_GCM_WRAP_PARAMS>() => {
                let given: CK_GCM_WRAP_PARAMS = structure(pointer, length)?;
                let nonce = inner(given.pIv, given.ulIvLen)?;
                let aad = inner(given.pAAD, given.ulAADLen)?;
                (
                    given.pIv,
                    nonce,
                    given.ulIvFixedBits,
                    given.ivGenerator,
                    aad,
                    small(given.ulTagBits)?,
                    shape,
                )
            }
            Some(shape @ MessageShape::Ccm) if size == size_of::<CK_CCM_WRAP_PARAMS>() => {
                let given: CK_CCM_WRAP_PARAMS = structure(pointer, length)?;
                let nonce = inner(given.pNonce, given.ulNonceLen)?;
                let aad = inner(given.pAAD, given.ulAADLen)?;
                (
                    given.pNonce,
                    nonce,
                    given.ulNonceFixedBits,
                    given.nonceGenerator,
                    aad,
                    8 * small(given.ulMACLen)?,
                    shape,
                )
            }
            _ => return Ok(None),
        };
        trace::note(place, || describe::mechanism_name(row.id));
        if tag_bits > 128 || !tag_bits.is_multiple_of(8) {
            return Err(Error::MechanismParamInvalid);
        }
        let fixed_bits = if wraps { made_bits(generator, fixed)? } else { None };
        if fixed_bits.is_some() {
            expect_also(nonce_place, nonce.len());
        }
        // The length is that of the key, so the parameter does not give it.
        let message = Message { shape, nonce, fixed_bits, tag: vec![0; tag_bits / 8], data_length: 0 };
        Ok(Some((row, message, aad)))
    }
}

/// Writes the nonce that the token generated into the parameter that [`read_wrap_params`] read.
///
/// # Safety
/// As for [`read_wrap_params`].
pub unsafe fn give_nonce(message: &Message, given: *const CK_MECHANISM) -> Result<()> {
    // SAFETY: the caller guarantees that the parameter is valid, and the nonce has the length that it specifies.
    unsafe {
        let pointer = read(given)?.pParameter.cast_const();
        let place = match message.shape {
            MessageShape::Ccm => read(pointer.cast::<CK_CCM_WRAP_PARAMS>())?.pNonce,
            _ => read(pointer.cast::<CK_GCM_WRAP_PARAMS>())?.pIv,
        };
        room(place, message.nonce.len() as CK_ULONG)?.copy_from_slice(&message.nonce);
    }
    Ok(())
}

/// Returns the number of fixed nonce bits if the token generates the rest. The standard's counter-based generators
/// restart at zero with each C_MessageEncryptInit. That would repeat nonces under one key, so they are rejected.
fn made_bits(generator: CK_GENERATOR_FUNCTION, fixed: CK_ULONG) -> Result<Option<usize>> {
    match generator {
        CKG_NO_GENERATE => Ok(None),
        CKG_GENERATE | CKG_GENERATE_RANDOM => small(fixed).map(Some),
        _ => Err(Error::MechanismParamInvalid),
    }
}

/// [`write_nonce_and_tag`] for a mechanism that [`message_mechanism`] read.
///
/// # Safety
/// As for [`message_mechanism`].
pub unsafe fn give_wrapped(message: &Message, given: *const CK_MECHANISM) -> Result<()> {
    // SAFETY: the caller guarantees that the mechanism and its parameter are valid.
    unsafe {
        let given = read(given)?;
        give_message(message, given.pParameter.cast(), given.ulParameterLen, true)
    }
}

/// Writes the nonce if the token generated it, and the tag if the message has `ended`.
///
/// # Safety
/// As for [`message`], with the parameter that was read there.
pub unsafe fn give_message(
    message: &Message,
    pointer: *const u8,
    length: CK_ULONG,
    ended: bool,
) -> Result<()> {
    // SAFETY: the caller guarantees that the parameter is valid, and the nonce and the tag have the lengths that it
    // specifies.
    unsafe {
        let place = place(message.shape, pointer, length)?;
        if message.fixed_bits.is_some() {
            room(place.nonce, message.nonce.len() as CK_ULONG)?.copy_from_slice(&message.nonce);
        }
        if ended {
            room(place.tag, message.tag.len() as CK_ULONG)?.copy_from_slice(&message.tag);
        }
    }
    Ok(())
}
