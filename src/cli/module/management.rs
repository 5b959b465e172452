//! The further calls that `softhsm2-util` needs: it lists slots, initialises tokens and stores keys.

use super::{Module, ModuleError, ModuleResult, ModuleSession, attribute, call};
use cryptoki_sys::*;
use std::ptr::null_mut;
use strongroom_crypto::Secret;
use strongroom_model::object::Template;
use strongroom_softhsm2::tool::format_section;

impl Module {
    /// Initialises the library that is linked into this command.
    pub(crate) fn own() -> ModuleResult<Module> {
        let module = Module { functions: strongroom_pkcs11::LIST_2_40, _library: None };
        call!(module, C_Initialize(null_mut())).map(|()| module)
    }

    pub(crate) fn restart(&self) -> ModuleResult<()> {
        call!(self, C_Finalize(null_mut()))?;
        call!(self, C_Initialize(null_mut()))
    }

    pub(crate) fn init_token(
        &self,
        slot: CK_SLOT_ID,
        mut label: [u8; 32],
        so_pin: &Secret,
        pin: &Secret,
    ) -> ModuleResult<()> {
        call!(
            self,
            C_InitToken(slot, so_pin.as_ptr().cast_mut(), so_pin.len() as CK_ULONG, label.as_mut_ptr())
        )?;
        let session = self.log_in_as(slot, CKF_RW_SESSION, CKU_SO, so_pin)?;
        call!(self, C_InitPIN(session.handle, pin.as_ptr().cast_mut(), pin.len() as CK_ULONG))
    }

    pub(crate) fn describe_slot(&self, id: CK_SLOT_ID) -> ModuleResult<String> {
        let mut slot = CK_SLOT_INFO::default();
        let mut token = CK_TOKEN_INFO::default();
        call!(self, C_GetSlotInfo(id, &mut slot))?;
        call!(self, C_GetTokenInfo(id, &mut token))?;
        let text = |field: &[u8]| {
            String::from_utf8_lossy(field.split(|byte| *byte == 0).next().unwrap_or_default()).into_owned()
        };
        let version = |version: CK_VERSION| format!("{}.{}", version.major, version.minor);
        let flag = |bits: CK_FLAGS| if bits == 0 { "no" } else { "yes" }.to_owned();
        let slot_fields = [
            ("Description:", text(&slot.slotDescription)),
            ("Manufacturer ID:", text(&slot.manufacturerID)),
            ("Hardware version:", version(slot.hardwareVersion)),
            ("Firmware version:", version(slot.firmwareVersion)),
            ("Token present:", flag(slot.flags & CKF_TOKEN_PRESENT)),
        ];
        let token_fields = [
            ("Manufacturer ID:", text(&token.manufacturerID)),
            ("Model:", text(&token.model)),
            ("Hardware version:", version(token.hardwareVersion)),
            ("Firmware version:", version(token.firmwareVersion)),
            ("Serial number:", text(&token.serialNumber)),
            ("Initialized:", flag(token.flags & CKF_TOKEN_INITIALIZED)),
            ("User PIN init.:", flag(token.flags & CKF_USER_PIN_INITIALIZED)),
            ("Label:", text(&token.label)),
        ];
        Ok(format_section("Slot info:", &slot_fields) + &format_section("Token info:", &token_fields))
    }
}

impl ModuleSession<'_> {
    pub(crate) fn has_id(&self, class: CK_OBJECT_CLASS, id: &[u8]) -> ModuleResult<bool> {
        Ok(!self.search(&mut [attribute(CKA_CLASS, &class), attribute(CKA_ID, id)])?.is_empty())
    }

    /// Creates all of these objects, or removes them again. They must not have nested templates.
    pub(crate) fn create(&self, templates: &[Template]) -> ModuleResult<()> {
        let Some((template, others)) = templates.split_first() else { return Ok(()) };
        let values: Vec<_> = template.iter().map(|(kind, value)| (*kind, value.to_c())).collect();
        let mut list: Vec<_> = values.iter().map(|(kind, value)| attribute(*kind, &value[..])).collect();
        let mut object = 0;
        call!(
            self.module,
            C_CreateObject(self.handle, list.as_mut_ptr(), list.len() as CK_ULONG, &mut object)
        )?;
        self.create(others).inspect_err(|_| {
            let _ = call!(self.module, C_DestroyObject(self.handle, object));
        })
    }
}
