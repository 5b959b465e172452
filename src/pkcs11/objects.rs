//! The object management functions (PKCS#11 3.2 §5.7).

use super::attributes::{TemplatePurpose, read_requested_types, read_template, write_attributes};
use super::memory::{write, write_list};
use super::remote::{declare_output, declare_output_count};
use super::{c_functions, require_non_null};
use cryptoki_sys::*;

c_functions! {
    fn C_CreateObject(
        hSession: CK_SESSION_HANDLE,
        pTemplate: *mut CK_ATTRIBUTE,
        ulCount: CK_ULONG,
        phObject: *mut CK_OBJECT_HANDLE,
    ) |library| {
        let phObject = require_non_null(phObject)?;
        let template = super::drop_in::adapt_template(read_template(pTemplate, ulCount, TemplatePurpose::Object)?);
        write(phObject, library.create_object(hSession, template)?)
    }

    fn C_CopyObject(
        hSession: CK_SESSION_HANDLE,
        hObject: CK_OBJECT_HANDLE,
        pTemplate: *mut CK_ATTRIBUTE,
        ulCount: CK_ULONG,
        phNewObject: *mut CK_OBJECT_HANDLE,
    ) |library| {
        let phNewObject = require_non_null(phNewObject)?;
        write(phNewObject, library.copy_object(hSession, hObject, read_template(pTemplate, ulCount, TemplatePurpose::Object)?)?)
    }

    fn C_DestroyObject(hSession: CK_SESSION_HANDLE, hObject: CK_OBJECT_HANDLE) |library| {
        library.destroy_object(hSession, hObject)
    }

    fn C_GetObjectSize(hSession: CK_SESSION_HANDLE, hObject: CK_OBJECT_HANDLE, pulSize: *mut CK_ULONG) |library| {
        let pulSize = require_non_null(pulSize)?;
        write(pulSize, library.object_size(hSession, hObject)? as CK_ULONG)
    }

    fn C_GetAttributeValue(
        hSession: CK_SESSION_HANDLE,
        hObject: CK_OBJECT_HANDLE,
        pTemplate: *mut CK_ATTRIBUTE,
        ulCount: CK_ULONG,
    ) |library| {
        write_attributes(pTemplate, library.attributes(hSession, hObject, &read_requested_types(pTemplate, ulCount)?)?)
    }

    fn C_SetAttributeValue(
        hSession: CK_SESSION_HANDLE,
        hObject: CK_OBJECT_HANDLE,
        pTemplate: *mut CK_ATTRIBUTE,
        ulCount: CK_ULONG,
    ) |library| {
        library.set_attributes(hSession, hObject, read_template(pTemplate, ulCount, TemplatePurpose::Object)?)
    }

    fn C_FindObjectsInit(hSession: CK_SESSION_HANDLE, pTemplate: *mut CK_ATTRIBUTE, ulCount: CK_ULONG) |library| {
        library.find_init(hSession, read_template(pTemplate, ulCount, TemplatePurpose::Search)?)
    }

    fn C_FindObjects(
        hSession: CK_SESSION_HANDLE,
        phObject: *mut CK_OBJECT_HANDLE,
        ulMax: CK_ULONG,
        pulCount: *mut CK_ULONG,
    ) |library| {
        let pulCount = require_non_null(pulCount)?;
        let limit = usize::try_from(ulMax).unwrap_or(usize::MAX);
        declare_output(phObject, limit.saturating_mul(size_of::<CK_OBJECT_HANDLE>()));
        declare_output_count(pulCount, phObject, ulMax, size_of::<CK_OBJECT_HANDLE>());
        if phObject.is_null() {
            return write(pulCount, library.count_remaining_results(hSession, limit)? as CK_ULONG);
        }
        let found = library.find(hSession, limit)?;
        write(pulCount, found.len() as CK_ULONG)?;
        write_list(phObject, pulCount, &found)
    }

    fn C_FindObjectsFinal(hSession: CK_SESSION_HANDLE) |library| {
        library.find_final(hSession)
    }
}
