//! How the drop-in for SoftHSM2 describes itself. PKCS#11 URIs contain most of these fields, so they are SoftHSM2's.

use super::memory::pad_with_spaces;
use cryptoki_sys::*;
use strongroom_model::config::DropInSlot;

const MANUFACTURER: &str = "SoftHSM project";
const VERSION: CK_VERSION = CK_VERSION { major: 2, minor: 6 };

pub(crate) fn adapt_library_info(info: &mut CK_INFO) {
    info.manufacturerID = pad_with_spaces("SoftHSM");
    info.libraryDescription =
        pad_with_spaces(concat!("Strongroom ", env!("CARGO_PKG_VERSION"), " as SoftHSM2"));
    info.libraryVersion = VERSION;
}

pub(crate) fn adapt_slot_info(info: &mut CK_SLOT_INFO, slot: CK_SLOT_ID) {
    info.slotDescription = pad_with_spaces(&format!("SoftHSM slot ID {slot:#x}"));
    info.manufacturerID = pad_with_spaces(MANUFACTURER);
    info.hardwareVersion = VERSION;
    info.firmwareVersion = VERSION;
}

pub(crate) fn adapt_token_info(info: &mut CK_TOKEN_INFO, slot: &DropInSlot) {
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
