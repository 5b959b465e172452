//! Smoke test that calls every PKCS#11 3.2 function with valid arguments. The test fails if a listed function is not
//! called, or a called one is not listed.

use cryptoki_sys::*;
use pkcs11_tests::all_functions::CallRecorder;
use pkcs11_tests::cheap_config;

/// The names of all PKCS#11 3.2 functions, in the order of the function tables.
const PKCS11_FUNCTION_NAMES: &str = "
    C_Initialize C_Finalize C_GetInfo C_GetFunctionList C_GetSlotList C_GetSlotInfo C_GetTokenInfo
    C_GetMechanismList C_GetMechanismInfo C_InitToken C_InitPIN C_SetPIN C_OpenSession C_CloseSession
    C_CloseAllSessions C_GetSessionInfo C_GetOperationState C_SetOperationState C_Login C_Logout
    C_CreateObject C_CopyObject C_DestroyObject C_GetObjectSize C_GetAttributeValue C_SetAttributeValue
    C_FindObjectsInit C_FindObjects C_FindObjectsFinal C_EncryptInit C_Encrypt C_EncryptUpdate
    C_EncryptFinal C_DecryptInit C_Decrypt C_DecryptUpdate C_DecryptFinal C_DigestInit C_Digest
    C_DigestUpdate C_DigestKey C_DigestFinal C_SignInit C_Sign C_SignUpdate C_SignFinal C_SignRecoverInit
    C_SignRecover C_VerifyInit C_Verify C_VerifyUpdate C_VerifyFinal C_VerifyRecoverInit C_VerifyRecover
    C_DigestEncryptUpdate C_DecryptDigestUpdate C_SignEncryptUpdate C_DecryptVerifyUpdate C_GenerateKey
    C_GenerateKeyPair C_WrapKey C_UnwrapKey C_DeriveKey C_SeedRandom C_GenerateRandom C_GetFunctionStatus
    C_CancelFunction C_WaitForSlotEvent C_GetInterfaceList C_GetInterface C_LoginUser C_SessionCancel
    C_MessageEncryptInit C_EncryptMessage C_EncryptMessageBegin C_EncryptMessageNext C_MessageEncryptFinal
    C_MessageDecryptInit C_DecryptMessage C_DecryptMessageBegin C_DecryptMessageNext C_MessageDecryptFinal
    C_MessageSignInit C_SignMessage C_SignMessageBegin C_SignMessageNext C_MessageSignFinal
    C_MessageVerifyInit C_VerifyMessage C_VerifyMessageBegin C_VerifyMessageNext C_MessageVerifyFinal
    C_EncapsulateKey C_DecapsulateKey C_VerifySignatureInit C_VerifySignature C_VerifySignatureUpdate
    C_VerifySignatureFinal C_GetSessionValidationFlags C_AsyncComplete C_AsyncGetID C_AsyncJoin
    C_WrapKeyAuthenticated C_UnwrapKeyAuthenticated
";

/// Functions whose correct result is not CKR_OK: tokens are never inserted or removed, and all calls are synchronous.
const NON_OK_RESULTS: [(&str, CK_RV); 6] = [
    ("C_GetFunctionStatus", CKR_FUNCTION_NOT_PARALLEL),
    ("C_CancelFunction", CKR_FUNCTION_NOT_PARALLEL),
    ("C_WaitForSlotEvent", CKR_NO_EVENT),
    ("C_AsyncComplete", CKR_OPERATION_NOT_INITIALIZED),
    ("C_AsyncGetID", CKR_OPERATION_NOT_INITIALIZED),
    ("C_AsyncJoin", CKR_SAVED_STATE_INVALID),
];

#[test]
fn every_function_returns_the_expected_code() {
    let recorder = CallRecorder::new(cheap_config());
    recorder.initialize_and_log_in();
    recorder.call_token_functions();
    recorder.close_and_finalize();
    let return_codes = recorder.return_codes();
    assert_eq!(
        return_codes.len(),
        PKCS11_FUNCTION_NAMES.split_whitespace().count(),
        "a function that was called is not in the list"
    );
    for function in PKCS11_FUNCTION_NAMES.split_whitespace() {
        let expected =
            NON_OK_RESULTS.iter().find(|(name, _)| *name == function).map_or(CKR_OK, |(_, code)| *code);
        assert_eq!(return_codes.get(function), Some(&expected), "{function}");
    }
}
