//! Where the drop-in answers as SoftHSM2 does: the fields that PKCS#11 URIs contain, and some result codes and templates.

use super::memory::pad_with_spaces;
use cryptoki_sys::*;
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::test_mode;
use strongroom_crypto::min_rsa_bits;
use strongroom_model::config::{DropInSlot, is_drop_in};
use strongroom_model::mechanism::{self, Mechanism};
use strongroom_model::object::{AttributeEntry, Template, Value};
use strongroom_softhsm2::curves;

const MANUFACTURER: &str = "SoftHSM project";
const VERSION: CK_VERSION = CK_VERSION { major: 2, minor: 6 };

pub(crate) fn adapt_library_info(info: &mut CK_INFO) {
    info.manufacturerID = pad_with_spaces("SoftHSM");
    info.libraryDescription =
        pad_with_spaces(concat!("Strongroom ", env!("CARGO_PKG_VERSION"), " as SoftHSM2"));
    info.libraryVersion = VERSION;
    if test_mode::is_on() {
        info.libraryDescription = pad_with_spaces("Implementation of PKCS11");
        info.cryptokiVersion = CK_VERSION { major: 2, minor: 40 };
    }
}

pub(crate) fn adapt_slot_info(info: &mut CK_SLOT_INFO, slot: CK_SLOT_ID) {
    info.slotDescription = pad_with_spaces(&format!("SoftHSM slot ID {slot:#x}"));
    info.manufacturerID = pad_with_spaces(MANUFACTURER);
    info.hardwareVersion = VERSION;
    info.firmwareVersion = VERSION;
}

pub(crate) fn adapt_token_info(info: &mut CK_TOKEN_INFO, slot: &DropInSlot) {
    if let Some(terminator) = info.label.iter().position(|byte| *byte == 0) {
        info.label[terminator..].fill(0);
    }
    info.manufacturerID = pad_with_spaces(MANUFACTURER);
    info.model = pad_with_spaces("SoftHSM v2");
    info.serialNumber = pad_with_spaces(slot.serial.as_deref().unwrap_or_default());
    info.hardwareVersion = VERSION;
    info.firmwareVersion = VERSION;
    info.flags = info.flags & !CKF_DUAL_CRYPTO_OPERATIONS | CKF_RESTORE_KEY_NOT_NEEDED;
    if info.flags & CKF_TOKEN_INITIALIZED == 0 {
        info.flags |= CKF_SO_PIN_LOCKED | CKF_SO_PIN_TO_BE_CHANGED;
    }
}

/// Fails in the drop-in, for a function that SoftHSM2 lacks. Programs rely on that answer: one that waited for a slot event
/// would never end.
pub(crate) fn refuse_as_softhsm2_does(action: &str) -> Result<()> {
    if is_drop_in() {
        return Err(
            Error::FunctionNotSupported.because(format_args!("like SoftHSM2, the drop-in does not {action}"))
        );
    }
    Ok(())
}

/// Returns the result of a function that has failed.
pub(crate) fn adapt_error(function: &str, error: Error) -> Result<()> {
    Err(match (function, error.code()) {
        _ if !is_drop_in() => error,
        // With any other code, libp11 and p11-kit stop listing, and so lose the neighbouring tokens too.
        ("C_GetTokenInfo", Code::DeviceError) => error.recode(Code::TokenNotRecognized),
        ("C_Logout", Code::UserNotLoggedIn) => return Ok(()),
        ("C_SetPIN", Code::UserPinNotInitialized) => error.recode(Code::PinIncorrect),
        ("C_DeriveKey", Code::DataLenRange) => {
            error.recode(Code::FunctionFailed).because("the derived value is shorter than the key")
        }
        _ => error,
    })
}

pub(crate) fn adapt_template(mut template: Template) -> Template {
    if is_drop_in() && curves::names_montgomery_curve(&template) {
        curves::use_montgomery_type(&mut template);
    }
    template
}

pub(crate) fn adapt_key_pair(
    row: &'static Mechanism,
    public: &mut Template,
    private: &mut Template,
) -> Result<&'static Mechanism> {
    if test_mode::is_on() {
        public.iter_mut().chain(private.iter_mut()).for_each(round_modulus_bits_up);
    }
    if !(is_drop_in() && row.id == CKM_EC_EDWARDS_KEY_PAIR_GEN && curves::names_montgomery_curve(public)) {
        return Ok(row);
    }
    [public, private].into_iter().for_each(curves::use_montgomery_type);
    mechanism::find(CKM_EC_MONTGOMERY_KEY_PAIR_GEN)
}

/// SoftHSM2 makes RSA keys of any size from its minimum on.
fn round_modulus_bits_up(entry: &mut AttributeEntry) {
    if let (CKA_MODULUS_BITS, Value::Ulong(bits)) = entry
        && *bits >= min_rsa_bits()
    {
        *bits = bits.checked_next_multiple_of(mechanism::RSA_KEY_SIZE_STEP).unwrap_or(*bits);
    }
}

/// SoftHSM2's ECDH takes a length of 0 for none, and then gives an AES key the greatest.
pub(crate) fn adapt_derived_key(row: &Mechanism, mut template: Template) -> Template {
    if row.id == CKM_ECDH1_DERIVE && is_drop_in() {
        template.retain(|entry| *entry != (CKA_VALUE_LEN, Value::Ulong(0)));
        if template.contains(&(CKA_KEY_TYPE, Value::Ulong(CKK_AES)))
            && template.iter().all(|(kind, _)| *kind != CKA_VALUE_LEN)
        {
            template.push((CKA_VALUE_LEN, Value::Ulong(32)));
        }
    }
    template
}
