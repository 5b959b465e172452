//! Gets and sets the CNG properties of the provider and its keys. Numbers are 32-bit little-endian, and strings are
//! null-terminated UTF-16.

use crate::algorithm::CngAlgorithm;
use crate::handles::Provider;
use crate::key::{CngKey, CngKeyState, KeyBuilder};
use crate::memory::{MAX_NAME_LENGTH, to_wide};
use crate::settings::decode_utf16;
use crate::{Result, system};
use strongroom_base::lock::locked;
use strongroom_model::config::windows::PROVIDER;
use windows_sys::Win32::Foundation::*;
use windows_sys::Win32::Security::Cryptography::*;

const PIN_PROPERTY: &str = "SmartCardPin";
const CURVE_PROPERTY: &str = "ECCCurveName";
const SECURITY_DESCRIPTOR_PROPERTY: &str = "Security Descr";

/// User interface properties. The provider shows no user interface, but applications set them regardless, so they are
/// accepted and ignored.
const UI_PROPERTIES: [&str; 3] = ["HWND Handle", "Use Context", "SmartCardPinPrompt"];

/// Returns the key usage flags that an RSA or ECDSA key supports.
pub(crate) fn supported_usage(is_rsa: bool) -> u32 {
    NCRYPT_ALLOW_SIGNING_FLAG | if is_rsa { NCRYPT_ALLOW_DECRYPT_FLAG } else { 0 }
}

fn encode_numbers(numbers: &[u32]) -> Result<Vec<u8>> {
    Ok(numbers.iter().flat_map(|number| number.to_le_bytes()).collect())
}

fn encode_string(text: &str) -> Result<Vec<u8>> {
    Ok(to_wide(text).into_iter().flat_map(u16::to_le_bytes).collect())
}

fn decode_number(value: &[u8]) -> Result<u32> {
    value.try_into().map(u32::from_le_bytes).map_err(|_| NTE_INVALID_PARAMETER)
}

/// Decodes a PIN. An empty string clears the PIN.
fn decode_pin(value: &[u8]) -> Result<Option<String>> {
    Ok(Some(decode_utf16(value).ok_or(NTE_INVALID_PARAMETER)?).filter(|pin| !pin.is_empty()))
}

/// Returns whether `flags` selects an application-defined property (`NCRYPT_PERSIST_ONLY_FLAG`) instead of a built-in
/// one. This provider stores no application-defined properties.
fn is_custom(flags: u32) -> bool {
    flags & NCRYPT_PERSIST_ONLY_FLAG != 0
}

pub(crate) fn get_provider_property(name: &str, flags: u32) -> Result<Vec<u8>> {
    match name {
        _ if is_custom(flags) => Err(NTE_NOT_FOUND),
        "Name" => encode_string(PROVIDER),
        "Version" => encode_numbers(&[0x0001_0000]),
        // Report a hardware provider, because the keys are on a remote token and never in a Windows process.
        "Impl Type" => encode_numbers(&[NCRYPT_IMPL_HARDWARE_FLAG]),
        "Max Name Length" => encode_numbers(&[MAX_NAME_LENGTH as u32]),
        "Security Descr Support" => encode_numbers(&[0]),
        _ => Err(NTE_NOT_SUPPORTED),
    }
}

pub(crate) fn set_provider_property(provider: &Provider, name: &str, value: &[u8], flags: u32) -> Result<()> {
    match name {
        PIN_PROPERTY if !is_custom(flags) => *locked(&provider.pin) = decode_pin(value)?,
        _ if UI_PROPERTIES.contains(&name) => {}
        _ => return Err(NTE_NOT_SUPPORTED),
    }
    Ok(())
}

pub(crate) fn get_key_property(key: &CngKey, name: &str, flags: u32) -> Result<Vec<u8>> {
    let state = locked(&key.state).clone();
    let (algorithm, bits, usage) = match &state {
        CngKeyState::Unfinalized(builder) => (builder.algorithm, builder.bits, builder.usage),
        CngKeyState::Finalized(pair) => (pair.public.algorithm, pair.public.bits(), pair.usage),
    };
    match name {
        _ if is_custom(flags) => Err(NTE_NOT_FOUND),
        "Name" if key.name.is_empty() => Err(NTE_NOT_FOUND),
        "Name" => encode_string(&key.name),
        "Unique Name" => encode_string(&key.pair()?.unique_name),
        "Algorithm Name" => encode_string(algorithm.name),
        "Algorithm Group" => encode_string(algorithm.group),
        CURVE_PROPERTY if !algorithm.is_rsa() => encode_string(algorithm.curve.0),
        "Length" | "PublicKeyLength" => encode_numbers(&[bits]),
        "Lengths" => encode_numbers(&algorithm.lengths),
        "Block Length" if algorithm.is_rsa() => encode_numbers(&[bits.div_ceil(8)]),
        "SignatureLength" => encode_numbers(&[key.pair()?.public.output_length() as u32]),
        "Key Usage" => encode_numbers(&[usage]),
        "Key Type" => encode_numbers(&[if key.is_machine_key { NCRYPT_MACHINE_KEY_FLAG } else { 0 }]),
        "Export Policy" => encode_numbers(&[0]),
        "Impl Type" | "Security Descr Support" => get_provider_property(name, flags),
        // Return the security descriptor of the client's TLS identity file. Anyone who can read that file can reach the
        // token, so it is what actually controls access to the keys.
        SECURITY_DESCRIPTOR_PROPERTY => {
            let file = state.token().and_then(|token| token.identity_file());
            system::security_descriptor(file.ok_or(NTE_NOT_FOUND)?, flags)
        }
        // These properties are never set. Return `NTE_NOT_FOUND`, because that is the only error code that .NET
        // interprets as "not set".
        "UI Policy" | "Use Context" | "HWND Handle" | "SmartCardKeyCertificate" => Err(NTE_NOT_FOUND),
        _ => Err(NTE_NOT_SUPPORTED),
    }
}

pub(crate) fn set_key_property(key: &CngKey, name: &str, value: &[u8], flags: u32) -> Result<()> {
    match name {
        // AD CS and IIS fail if they cannot set a key's security descriptor. The call therefore succeeds but has no
        // effect, because all keys share one security descriptor.
        SECURITY_DESCRIPTOR_PROPERTY => {
            system::debug_log(
                "a key's security descriptor cannot be changed: use `strongroom windows grant ACCOUNT`",
            );
            Ok(())
        }
        _ if UI_PROPERTIES.contains(&name) => Ok(()),
        _ if is_custom(flags) => Err(NTE_NOT_SUPPORTED),
        PIN_PROPERTY => key.set_pin(decode_pin(value)?),
        CURVE_PROPERTY | "Length" | "Key Usage" | "Export Policy" => match &mut *locked(&key.state) {
            CngKeyState::Unfinalized(builder) => set_builder_property(builder, name, value),
            CngKeyState::Finalized(_) => Err(NTE_BAD_KEY_STATE),
        },
        _ => Err(NTE_NOT_SUPPORTED),
    }
}

fn set_curve(builder: &mut KeyBuilder, curve: &str) -> Result<()> {
    let algorithm = CngAlgorithm::with_curve(curve)?;
    if !builder.accepts_any_curve && algorithm.name != builder.algorithm.name {
        return Err(NTE_NOT_SUPPORTED);
    }
    (builder.algorithm, builder.bits, builder.accepts_any_curve) = (algorithm, algorithm.lengths[0], false);
    Ok(())
}

fn set_builder_property(builder: &mut KeyBuilder, name: &str, value: &[u8]) -> Result<()> {
    if name == CURVE_PROPERTY {
        return set_curve(builder, &decode_utf16(value).ok_or(NTE_INVALID_PARAMETER)?);
    }
    let ([min, max, step, _], number) = (builder.algorithm.lengths, decode_number(value)?);
    let usage = number & supported_usage(builder.algorithm.is_rsa());
    match name {
        "Length" if builder.accepts_any_curve => set_curve(builder, &format!("nistP{number}"))?,
        "Length" if (min..=max).contains(&number) && (number - min).is_multiple_of(step) => {
            builder.bits = number
        }
        "Key Usage" if usage != 0 => builder.usage = usage,
        // The provider never exports private keys, so only the export policy 0 (not exportable) is accepted. Any other
        // policy is rejected now, rather than when the export is attempted.
        "Export Policy" if number == 0 => {}
        _ => return Err(NTE_NOT_SUPPORTED),
    }
    Ok(())
}
