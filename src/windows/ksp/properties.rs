//! The properties of the provider and of its keys. A number is four bytes, and a text has its zero.

use crate::Result;
use crate::handles::Provider;
use crate::key::{Key, State};
use crate::memory::{LONGEST_NAME, wide};
use crate::settings::utf_16;
use strongroom_client::lock::locked;
use strongroom_client::place::PROVIDER;
use windows_sys::Win32::Foundation::*;
use windows_sys::Win32::Security::Cryptography::*;

const PIN: &str = "SmartCardPin";

/// Properties for a window, which the provider never shows. Programs set them in any case.
const OF_WINDOWS: [&str; 3] = ["HWND Handle", "Use Context", "SmartCardPinPrompt"];

/// The uses that a key of this algorithm can have.
pub fn uses(is_rsa: bool) -> u32 {
    NCRYPT_ALLOW_SIGNING_FLAG | if is_rsa { NCRYPT_ALLOW_DECRYPT_FLAG } else { 0 }
}

fn numbers(numbers: &[u32]) -> Result<Vec<u8>> {
    Ok(numbers.iter().flat_map(|number| number.to_le_bytes()).collect())
}

fn text(text: &str) -> Result<Vec<u8>> {
    Ok(wide(text).into_iter().flat_map(u16::to_le_bytes).collect())
}

fn number(value: &[u8]) -> Result<u32> {
    value.try_into().map(u32::from_le_bytes).map_err(|_| NTE_INVALID_PARAMETER)
}

/// An empty one takes the PIN back.
fn pin(value: &[u8]) -> Result<Option<String>> {
    Ok(Some(utf_16(value).ok_or(NTE_INVALID_PARAMETER)?).filter(|pin| !pin.is_empty()))
}

pub fn of_provider(name: &str) -> Result<Vec<u8>> {
    match name {
        "Name" => text(PROVIDER),
        "Version" => numbers(&[0x0001_0000]),
        // Windows asks whether keys are outside of its own processes.
        "Impl Type" => numbers(&[NCRYPT_IMPL_HARDWARE_FLAG]),
        "Max Name Length" => numbers(&[LONGEST_NAME as u32]),
        "Security Descr Support" => numbers(&[0]),
        _ => Err(NTE_NOT_SUPPORTED),
    }
}

pub fn set_of_provider(provider: &Provider, name: &str, value: &[u8]) -> Result<()> {
    match name {
        PIN => *locked(&provider.pin) = pin(value)?,
        _ if OF_WINDOWS.contains(&name) => {}
        _ => return Err(NTE_NOT_SUPPORTED),
    }
    Ok(())
}

pub fn of_key(key: &Key, name: &str) -> Result<Vec<u8>> {
    let state = locked(&key.state).clone();
    let (algorithm, bits, usage) = match &state {
        State::Draft(draft) => (draft.algorithm, draft.bits, draft.usage),
        State::Made(pair) => (pair.public.algorithm, pair.public.bits(), pair.usage),
    };
    match name {
        "Name" => text(&key.name),
        "Unique Name" => text(&key.pair()?.unique_name),
        "Algorithm Name" => text(algorithm.name),
        "Algorithm Group" => text(algorithm.group),
        "ECCCurveName" if !algorithm.is_rsa() => text(algorithm.curve.0),
        "Length" | "PublicKeyLength" => numbers(&[bits]),
        "Lengths" => numbers(&algorithm.lengths),
        "Block Length" if algorithm.is_rsa() => numbers(&[bits.div_ceil(8)]),
        "SignatureLength" => numbers(&[key.pair()?.public.block() as u32]),
        "Key Usage" => numbers(&[usage]),
        "Key Type" => numbers(&[if key.is_of_machine { NCRYPT_MACHINE_KEY_FLAG } else { 0 }]),
        "Export Policy" => numbers(&[0]),
        "Impl Type" | "Security Descr Support" => of_provider(name),
        // .NET takes this code alone for "not set".
        "UI Policy" | "Use Context" | "HWND Handle" | "SmartCardKeyCertificate" => Err(NTE_NOT_FOUND),
        _ => Err(NTE_NOT_SUPPORTED),
    }
}

pub fn set_of_key(key: &Key, name: &str, value: &[u8]) -> Result<()> {
    match name {
        PIN => return key.set_pin(pin(value)?),
        // AD CS and IIS stop if this is refused. Who may use a key is decided by who can read the client's files.
        "Security Descr" => return Ok(()),
        _ if OF_WINDOWS.contains(&name) => return Ok(()),
        "Length" | "Key Usage" | "Export Policy" => {}
        _ => return Err(NTE_NOT_SUPPORTED),
    }
    let State::Draft(draft) = &mut *locked(&key.state) else { return Err(NTE_BAD_KEY_STATE) };
    let ([least, most, step, _], number) = (draft.algorithm.lengths, number(value)?);
    let usage = number & uses(draft.algorithm.is_rsa());
    match name {
        "Length" if (least..=most).contains(&number) && (number - least).is_multiple_of(step) => {
            draft.bits = number
        }
        "Key Usage" if usage != 0 => draft.usage = usage,
        // No key leaves by the provider. Whoever counts on that must hear of it now.
        "Export Policy" if number == 0 => {}
        _ => return Err(NTE_NOT_SUPPORTED),
    }
    Ok(())
}
