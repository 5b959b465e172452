//! Key management (PKCS#11 3.2 §5.18).

use super::attributes::{TemplatePurpose, read_template};
use super::memory::{bytes, with_output, write};
use super::params::{
    declare_iv_output, read_mechanism, read_message_mechanism, read_wrap_params,
    write_additional_key_handles, write_derivation_outputs, write_iv, write_wrap_nonce,
    write_wrap_nonce_and_tag,
};
use super::{c_functions, require_non_null};
use cryptoki_sys::*;
use std::ptr::null;
use strongroom_model::mechanism::ParamShape;
use strongroom_session::{KeyToWrap, NewKeyRequest};

c_functions! {
    fn C_GenerateKey(
        hSession: CK_SESSION_HANDLE,
        pMechanism: *mut CK_MECHANISM,
        pTemplate: *mut CK_ATTRIBUTE,
        ulCount: CK_ULONG,
        phKey: *mut CK_OBJECT_HANDLE,
    ) |library| {
        let phKey = require_non_null(phKey)?;
        let (row, params) = read_mechanism(pMechanism)?;
        let template = read_template(pTemplate, ulCount, TemplatePurpose::Object)?;
        write(phKey, library.generate_key(hSession, row, params, template)?)
    }

    fn C_GenerateKeyPair(
        hSession: CK_SESSION_HANDLE,
        pMechanism: *mut CK_MECHANISM,
        pPublicTemplate: *mut CK_ATTRIBUTE,
        ulPublicCount: CK_ULONG,
        pPrivateTemplate: *mut CK_ATTRIBUTE,
        ulPrivateCount: CK_ULONG,
        phPublicKey: *mut CK_OBJECT_HANDLE,
        phPrivateKey: *mut CK_OBJECT_HANDLE,
    ) |library| {
        let (phPublicKey, phPrivateKey) = (require_non_null(phPublicKey)?, require_non_null(phPrivateKey)?);
        let (row, params) = read_mechanism(pMechanism)?;
        let mut public = read_template(pPublicTemplate, ulPublicCount, TemplatePurpose::Object)?;
        let mut private = read_template(pPrivateTemplate, ulPrivateCount, TemplatePurpose::Object)?;
        let row = super::drop_in::adapt_key_pair(row, &mut public, &mut private)?;
        let (public, private) = library.generate_key_pair(hSession, row, params, public, private)?;
        write(phPublicKey, public)?;
        write(phPrivateKey, private)
    }

    fn C_WrapKey(
        hSession: CK_SESSION_HANDLE,
        pMechanism: *mut CK_MECHANISM,
        hWrappingKey: CK_OBJECT_HANDLE,
        hKey: CK_OBJECT_HANDLE,
        pWrappedKey: *mut CK_BYTE,
        pulWrappedKeyLen: *mut CK_ULONG,
    ) |library| {
        if let Some((row, mut message, aad)) = read_wrap_params(pMechanism, true)? {
            let (wrapping, mut done) = (KeyToWrap { mechanism: row, wrapping_key: hWrappingKey, key: hKey }, false);
            with_output((null(), 0), pWrappedKey, pulWrappedKeyLen, |_, output| {
                done = library.wrap_key_and_tag(hSession, wrapping, &mut message, &aad, output)?;
                Ok(())
            })?;
            return if done { write_wrap_nonce(&message, pMechanism) } else { Ok(()) };
        }
        let (row, params) = read_mechanism(pMechanism)?;
        declare_iv_output(pMechanism, &params)?;
        let (wrapping, mut generated_iv) = (KeyToWrap { mechanism: row, wrapping_key: hWrappingKey, key: hKey }, None);
        with_output((null(), 0), pWrappedKey, pulWrappedKeyLen, |_, output| {
            generated_iv = library.wrap_key(hSession, wrapping, params, output)?;
            Ok(())
        })?;
        generated_iv.map_or(Ok(()), |iv| write_iv(pMechanism, &iv))
    }

    fn C_UnwrapKey(
        hSession: CK_SESSION_HANDLE,
        pMechanism: *mut CK_MECHANISM,
        hUnwrappingKey: CK_OBJECT_HANDLE,
        pWrappedKey: *mut CK_BYTE,
        ulWrappedKeyLen: CK_ULONG,
        pTemplate: *mut CK_ATTRIBUTE,
        ulCount: CK_ULONG,
        phKey: *mut CK_OBJECT_HANDLE,
    ) |library| {
        let phKey = require_non_null(phKey)?;
        let (mechanism, params) = match read_wrap_params(pMechanism, false)? {
            Some((row, message, aad)) => (row, message.params(aad)?),
            None => read_mechanism(pMechanism)?,
        };
        let wrapped = bytes(pWrappedKey, ulWrappedKeyLen)?;
        let template = read_template(pTemplate, ulCount, TemplatePurpose::Object)?;
        write(phKey, library.unwrap_key(hSession, NewKeyRequest { mechanism, params, template }, hUnwrappingKey, wrapped)?)
    }

    fn C_WrapKeyAuthenticated(
        hSession: CK_SESSION_HANDLE,
        pMechanism: *mut CK_MECHANISM,
        hWrappingKey: CK_OBJECT_HANDLE,
        hKey: CK_OBJECT_HANDLE,
        pAssociatedData: *mut CK_BYTE,
        ulAssociatedDataLen: CK_ULONG,
        pWrappedKey: *mut CK_BYTE,
        pulWrappedKeyLen: *mut CK_ULONG,
    ) |library| {
        let (row, mut message) = read_message_mechanism(pMechanism, true)?;
        let (wrapping, mut done) = (KeyToWrap { mechanism: row, wrapping_key: hWrappingKey, key: hKey }, false);
        let associated = (pAssociatedData.cast_const(), ulAssociatedDataLen);
        with_output(associated, pWrappedKey, pulWrappedKeyLen, |aad, output| {
            done = library.wrap_key_authenticated(hSession, wrapping, &mut message, aad, output)?;
            Ok(())
        })?;
        if done { write_wrap_nonce_and_tag(&message, pMechanism) } else { Ok(()) }
    }

    fn C_UnwrapKeyAuthenticated(
        hSession: CK_SESSION_HANDLE,
        pMechanism: *mut CK_MECHANISM,
        hUnwrappingKey: CK_OBJECT_HANDLE,
        pWrappedKey: *mut CK_BYTE,
        ulWrappedKeyLen: CK_ULONG,
        pTemplate: *mut CK_ATTRIBUTE,
        ulAttributeCount: CK_ULONG,
        pAssociatedData: *mut CK_BYTE,
        ulAssociatedDataLen: CK_ULONG,
        phKey: *mut CK_OBJECT_HANDLE,
    ) |library| {
        let phKey = require_non_null(phKey)?;
        let (mechanism, message) = read_message_mechanism(pMechanism, false)?;
        // Append the tag to the wrapped key, because `unwrap_key` expects the format that C_WrapKey outputs.
        let wrapped = [bytes(pWrappedKey, ulWrappedKeyLen)?, &message.tag].concat();
        let params = message.params(bytes(pAssociatedData, ulAssociatedDataLen)?.to_vec())?;
        let template = read_template(pTemplate, ulAttributeCount, TemplatePurpose::Object)?;
        write(phKey, library.unwrap_key(hSession, NewKeyRequest { mechanism, params, template }, hUnwrappingKey, &wrapped)?)
    }

    fn C_EncapsulateKey(
        hSession: CK_SESSION_HANDLE,
        pMechanism: *mut CK_MECHANISM,
        hPublicKey: CK_OBJECT_HANDLE,
        pTemplate: *mut CK_ATTRIBUTE,
        ulAttributeCount: CK_ULONG,
        pCiphertext: *mut CK_BYTE,
        pulCiphertextLen: *mut CK_ULONG,
        phKey: *mut CK_OBJECT_HANDLE,
    ) |library| {
        if !pCiphertext.is_null() {
            require_non_null(phKey)?;
        }
        let (mechanism, params) = read_mechanism(pMechanism)?;
        let template = read_template(pTemplate, ulAttributeCount, TemplatePurpose::Object)?;
        let (new, mut key) = (NewKeyRequest { mechanism, params, template }, None);
        with_output((null(), 0), pCiphertext, pulCiphertextLen, |_, output| {
            key = library.encapsulate_key(hSession, new, hPublicKey, output)?;
            Ok(())
        })?;
        key.map_or(Ok(()), |key| write(phKey, key))
    }

    fn C_DecapsulateKey(
        hSession: CK_SESSION_HANDLE,
        pMechanism: *mut CK_MECHANISM,
        hPrivateKey: CK_OBJECT_HANDLE,
        pTemplate: *mut CK_ATTRIBUTE,
        ulAttributeCount: CK_ULONG,
        pCiphertext: *mut CK_BYTE,
        ulCiphertextLen: CK_ULONG,
        phKey: *mut CK_OBJECT_HANDLE,
    ) |library| {
        let phKey = require_non_null(phKey)?;
        let (mechanism, params) = read_mechanism(pMechanism)?;
        let ciphertext = bytes(pCiphertext, ulCiphertextLen)?;
        let template = read_template(pTemplate, ulAttributeCount, TemplatePurpose::Object)?;
        write(phKey, library.decapsulate_key(hSession, NewKeyRequest { mechanism, params, template }, hPrivateKey, ciphertext)?)
    }

    fn C_DeriveKey(
        hSession: CK_SESSION_HANDLE,
        pMechanism: *mut CK_MECHANISM,
        hBaseKey: CK_OBJECT_HANDLE,
        pTemplate: *mut CK_ATTRIBUTE,
        ulCount: CK_ULONG,
        phKey: *mut CK_OBJECT_HANDLE,
    ) |library| {
        let (mechanism, params) = read_mechanism(pMechanism)?;
        // A TLS 1.2 key block derivation returns its key handles in the mechanism parameter, so `phKey` may be NULL.
        let one = !matches!(mechanism.params, ParamShape::TlsKeys | ParamShape::TlsSafeKeys);
        let phKey = if one { require_non_null(phKey)? } else { phKey };
        let template = read_template(pTemplate, ulCount, TemplatePurpose::Object)?;
        let template = super::drop_in::adapt_derived_key(mechanism, template);
        let (new, mut offending) = (NewKeyRequest { mechanism, params, template }, None);
        match library.derive_key(hSession, new, hBaseKey, &mut offending) {
            Ok(derived) => {
                let handles = &derived.handles;
                if handles.len() > 1 || !derived.public_output.is_empty() {
                    write_additional_key_handles(pMechanism, |place| handles.get(place + 1).copied())?;
                    write_derivation_outputs(pMechanism, &derived)?;
                }
                match handles.first() {
                    Some(first) if one => write(phKey, *first as CK_OBJECT_HANDLE),
                    _ => Ok(()),
                }
            }
            Err(error) => {
                write_additional_key_handles(pMechanism, |place| (offending == Some(place)).then_some(0))?;
                Err(error)
            }
        }
    }
}
