//! Slots, tokens and mechanisms (PKCS#11 3.2 §5.5).

use super::general::{HARDWARE_VERSION, MANUFACTURER};
use super::memory::{declare_list_output, pad_with_spaces, read_pin, read_text_field, write, write_list};
use super::{c_functions, drop_in, remote, require_non_null, trace};
use cryptoki_sys::*;
use strongroom_base::error::{Error, Result};
use strongroom_model::config::{SlotConfig, is_drop_in};
use strongroom_model::mechanism;
use strongroom_model::token::TokenDetails;
use strongroom_session::{Library, SessionCounts};
use strongroom_softhsm2::slots as drop_in_slots;

const LABEL_LENGTH: usize = 32;

fn build_token_info(info: &TokenDetails, counts: SessionCounts) -> CK_TOKEN_INFO {
    CK_TOKEN_INFO {
        label: pad_with_spaces(&info.label),
        manufacturerID: pad_with_spaces(MANUFACTURER),
        model: pad_with_spaces("Strongroom"),
        serialNumber: pad_with_spaces(&info.serial),
        flags: CKF_RNG | CKF_LOGIN_REQUIRED | CKF_DUAL_CRYPTO_OPERATIONS | info.flags,
        ulMaxSessionCount: CK_EFFECTIVELY_INFINITE,
        ulSessionCount: counts.all,
        ulMaxRwSessionCount: CK_EFFECTIVELY_INFINITE,
        ulRwSessionCount: counts.read_write,
        ulMaxPinLen: info.max_pin_length as CK_ULONG,
        ulMinPinLen: info.min_pin_length as CK_ULONG,
        ulTotalPublicMemory: CK_UNAVAILABLE_INFORMATION,
        ulFreePublicMemory: CK_UNAVAILABLE_INFORMATION,
        ulTotalPrivateMemory: CK_UNAVAILABLE_INFORMATION,
        ulFreePrivateMemory: CK_UNAVAILABLE_INFORMATION,
        hardwareVersion: HARDWARE_VERSION,
        firmwareVersion: HARDWARE_VERSION,
        utcTime: [b' '; 16],
    }
}

/// Returns the result of C_GetMechanismInfo.
fn mechanism_info(kind: CK_MECHANISM_TYPE, slot: &SlotConfig) -> Result<CK_MECHANISM_INFO> {
    let row = mechanism::find(kind)?;
    let ((min_size, max_size), flags) = (row.reported_key_sizes(), row.enabled_flags(slot.allow));
    if flags == 0 || slot.disables_mechanism(kind) {
        return Err(Error::MechanismInvalid);
    }
    Ok(CK_MECHANISM_INFO { ulMinKeySize: min_size, ulMaxKeySize: max_size, flags })
}

/// Returns the mechanisms of a local slot with their information, in the order of C_GetMechanismList.
pub fn enabled_mechanisms(
    library: &Library,
    slot: CK_SLOT_ID,
) -> Result<impl Iterator<Item = (CK_MECHANISM_TYPE, CK_MECHANISM_INFO)> + use<>> {
    let slot = library.token(slot)?.config();
    Ok(mechanism::all().filter_map(move |row| Some((row.id, mechanism_info(row.id, slot).ok()?))))
}

c_functions! {
    fn C_GetSlotList(tokenPresent: CK_BBOOL, pSlotList: *mut CK_SLOT_ID, pulCount: *mut CK_ULONG) |library| {
        if is_drop_in() {
            let slots = drop_in_slots::list(library, pSlotList.is_null());
            return write_list(pSlotList, require_non_null(pulCount)?, &slots);
        }
        let mut slots = [library.slots(), remote::slots(tokenPresent != CK_FALSE)].concat();
        slots.sort_unstable();
        write_list(pSlotList, require_non_null(pulCount)?, &slots)
    }

    fn C_GetSlotInfo(slotID: CK_SLOT_ID, pInfo: *mut CK_SLOT_INFO) |library| {
        let local_flags = library.is_removable(slotID).map(|is_removable| {
            CKF_TOKEN_PRESENT | if is_removable { CKF_REMOVABLE_DEVICE } else { 0 }
        });
        let flags = local_flags.or_else(|| remote::slot_presence_flags(slotID)).ok_or(Error::SlotIdInvalid)?;
        let mut info = CK_SLOT_INFO {
            slotDescription: pad_with_spaces(&format!("Strongroom slot {slotID}")),
            manufacturerID: pad_with_spaces(MANUFACTURER),
            flags,
            hardwareVersion: HARDWARE_VERSION,
            firmwareVersion: HARDWARE_VERSION,
        };
        if is_drop_in() {
            drop_in::adapt_slot_info(&mut info, slotID);
        }
        write(pInfo, info)
    }

    fn C_GetTokenInfo(slotID: CK_SLOT_ID, pInfo: *mut CK_TOKEN_INFO) |library| {
        let pInfo = require_non_null(pInfo)?;
        let (info, counts) = library.token_info(slotID)?;
        let mut c_info = build_token_info(&info, counts);
        let (config, has_password_file) = library.slot_config(slotID)?;
        if has_password_file {
            c_info.flags |= CKF_PROTECTED_AUTHENTICATION_PATH;
        }
        if let Some(slot) = &config.drop_in {
            drop_in::adapt_token_info(&mut c_info, slot);
        }
        trace::annotate_output(pInfo, || format!("{:?}, flags {:#x}", info.label, c_info.flags));
        write(pInfo, c_info)
    }

    fn C_GetMechanismList(slotID: CK_SLOT_ID, pMechanismList: *mut CK_MECHANISM_TYPE, pulCount: *mut CK_ULONG) |library| {
        declare_list_output(pMechanismList, pulCount)?;
        let ids: Vec<CK_MECHANISM_TYPE> = enabled_mechanisms(library, slotID)?.map(|(id, _)| id).collect();
        write_list(pMechanismList, require_non_null(pulCount)?, &ids)
    }

    fn C_GetMechanismInfo(slotID: CK_SLOT_ID, kind: CK_MECHANISM_TYPE, pInfo: *mut CK_MECHANISM_INFO) |library| {
        write(pInfo, mechanism_info(kind, library.token(slotID)?.config())?)
    }

    fn C_InitToken(slotID: CK_SLOT_ID, pPin: *mut CK_UTF8CHAR, ulPinLen: CK_ULONG, pLabel: *mut CK_UTF8CHAR) |library| {
        let pin = read_pin(pPin, ulPinLen)?;
        let label = String::from_utf8(read_text_field(pLabel, LABEL_LENGTH)?)
            .map_err(|_| Error::ArgumentsBad.because("a token's label must be UTF-8"))?;
        trace::annotate_input(pLabel, || format!("{label:?}"));
        if !is_drop_in() {
            return library.init_token(slotID, &pin, label.trim_end_matches(' '));
        }
        // Some bindings pass a C string, and later look for their token by what they read back.
        let is_terminated = label.len() < LABEL_LENGTH;
        let label = if is_terminated { label + "\0" } else { label.trim_end_matches(' ').to_owned() };
        drop_in_slots::init_token(library, slotID, &pin, &label)
    }

    fn C_InitPIN(hSession: CK_SESSION_HANDLE, pPin: *mut CK_UTF8CHAR, ulPinLen: CK_ULONG) |library| {
        library.init_pin(hSession, &read_pin(pPin, ulPinLen)?)
    }

    fn C_SetPIN(
        hSession: CK_SESSION_HANDLE,
        pOldPin: *mut CK_UTF8CHAR,
        ulOldLen: CK_ULONG,
        pNewPin: *mut CK_UTF8CHAR,
        ulNewLen: CK_ULONG,
    ) |library| {
        if is_drop_in() && !drop_in_slots::PIN_LENGTHS.contains(&(ulNewLen as usize)) {
            return Err(Error::PinLenRange);
        }
        library.set_pin(hSession, &read_pin(pOldPin, ulOldLen)?, &read_pin(pNewPin, ulNewLen)?)
    }
}
