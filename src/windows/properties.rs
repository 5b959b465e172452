//! The properties of the provider and of its keys. A number is four bytes, and a text has its zero.

use crate::algorithm::Algorithm;
use crate::handles::Provider;
use crate::key::{Draft, Key, State};
use crate::memory::{LONGEST_NAME, wide};
use crate::settings::utf_16;
use crate::{Result, system};
use strongroom_base::lock::locked;
use strongroom_model::config::windows::PROVIDER;
use windows_sys::Win32::Foundation::*;
use windows_sys::Win32::Security::Cryptography::*;

const PIN: &str = "SmartCardPin";
const CURVE: &str = "ECCCurveName";
const SECURITY_DESCRIPTOR: &str = "Security Descr";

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

/// Whether the caller means a property that a program has stored, and not the built-in one of that name. The provider stores
/// none.
fn is_custom(flags: u32) -> bool {
    flags & NCRYPT_PERSIST_ONLY_FLAG != 0
}

pub fn of_provider(name: &str, flags: u32) -> Result<Vec<u8>> {
    match name {
        _ if is_custom(flags) => Err(NTE_NOT_FOUND),
        "Name" => text(PROVIDER),
        "Version" => numbers(&[0x0001_0000]),
        // Windows asks whether keys are outside of its own processes.
        "Impl Type" => numbers(&[NCRYPT_IMPL_HARDWARE_FLAG]),
        "Max Name Length" => numbers(&[LONGEST_NAME as u32]),
        "Security Descr Support" => numbers(&[0]),
        _ => Err(NTE_NOT_SUPPORTED),
    }
}

pub fn set_of_provider(provider: &Provider, name: &str, value: &[u8], flags: u32) -> Result<()> {
    match name {
        PIN if !is_custom(flags) => *locked(&provider.pin) = pin(value)?,
        _ if OF_WINDOWS.contains(&name) => {}
        _ => return Err(NTE_NOT_SUPPORTED),
    }
    Ok(())
}

pub fn of_key(key: &Key, name: &str, flags: u32) -> Result<Vec<u8>> {
    let state = locked(&key.state).clone();
    let (algorithm, bits, usage) = match &state {
        State::Draft(draft) => (draft.algorithm, draft.bits, draft.usage),
        State::Made(pair) => (pair.public.algorithm, pair.public.bits(), pair.usage),
    };
    match name {
        _ if is_custom(flags) => Err(NTE_NOT_FOUND),
        "Name" if key.name.is_empty() => Err(NTE_NOT_FOUND),
        "Name" => text(&key.name),
        "Unique Name" => text(&key.pair()?.unique_name),
        "Algorithm Name" => text(algorithm.name),
        "Algorithm Group" => text(algorithm.group),
        CURVE if !algorithm.is_rsa() => text(algorithm.curve.0),
        "Length" | "PublicKeyLength" => numbers(&[bits]),
        "Lengths" => numbers(&algorithm.lengths),
        "Block Length" if algorithm.is_rsa() => numbers(&[bits.div_ceil(8)]),
        "SignatureLength" => numbers(&[key.pair()?.public.block() as u32]),
        "Key Usage" => numbers(&[usage]),
        "Key Type" => numbers(&[if key.is_of_machine { NCRYPT_MACHINE_KEY_FLAG } else { 0 }]),
        "Export Policy" => numbers(&[0]),
        "Impl Type" | "Security Descr Support" => of_provider(name, flags),
        // Whoever can read the client's key can use the token's keys, so that file's descriptor is the one in force.
        SECURITY_DESCRIPTOR => {
            let file = state.token().and_then(|token| token.identity_file());
            system::security_descriptor(file.ok_or(NTE_NOT_FOUND)?, flags)
        }
        // .NET takes this code alone for "not set".
        "UI Policy" | "Use Context" | "HWND Handle" | "SmartCardKeyCertificate" => Err(NTE_NOT_FOUND),
        _ => Err(NTE_NOT_SUPPORTED),
    }
}

pub fn set_of_key(key: &Key, name: &str, value: &[u8], flags: u32) -> Result<()> {
    match name {
        // AD CS and IIS stop if this is refused. It is not applied: one key's descriptor would replace that of all keys.
        SECURITY_DESCRIPTOR => {
            system::explain(
                "a key's security descriptor cannot be changed: use `strongroom windows grant ACCOUNT`",
            );
            Ok(())
        }
        _ if OF_WINDOWS.contains(&name) => Ok(()),
        _ if is_custom(flags) => Err(NTE_NOT_SUPPORTED),
        PIN => key.set_pin(pin(value)?),
        CURVE | "Length" | "Key Usage" | "Export Policy" => match &mut *locked(&key.state) {
            State::Draft(draft) => set_of_draft(draft, name, value),
            State::Made(_) => Err(NTE_BAD_KEY_STATE),
        },
        _ => Err(NTE_NOT_SUPPORTED),
    }
}

fn set_curve(draft: &mut Draft, curve: &str) -> Result<()> {
    let algorithm = Algorithm::with_curve(curve)?;
    if !draft.accepts_any_curve && algorithm.name != draft.algorithm.name {
        return Err(NTE_NOT_SUPPORTED);
    }
    (draft.algorithm, draft.bits, draft.accepts_any_curve) = (algorithm, algorithm.lengths[0], false);
    Ok(())
}

fn set_of_draft(draft: &mut Draft, name: &str, value: &[u8]) -> Result<()> {
    if name == CURVE {
        return set_curve(draft, &utf_16(value).ok_or(NTE_INVALID_PARAMETER)?);
    }
    let ([least, most, step, _], number) = (draft.algorithm.lengths, number(value)?);
    let usage = number & uses(draft.algorithm.is_rsa());
    match name {
        "Length" if draft.accepts_any_curve => set_curve(draft, &format!("nistP{number}"))?,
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
