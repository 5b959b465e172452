//! The table of p11-kit RPC calls, and their dispatch. Each row gives a call's wire signature, which the macros in
//! `arguments` expand into its handler.
#![allow(unsafe_code)]

use super::RpcClient;
use super::arguments::{run, signature};
use super::attributes::RpcTemplate;
use super::exchange::{Exchange, begin_response};
use super::mechanisms::RpcMechanism;
use super::results::{DerivedKeyResult, OutputStructure};
use super::wire::{RequestError, Result, RpcReader, RpcWriter};
use cryptoki_sys::*;
use std::ptr::null_mut;
use strongroom_base::error::Error;
use strongroom_pkcs11::LIST_3_2;

pub(crate) struct RpcCall {
    pub number: u32,
    pub name: &'static str,
    /// The p11-kit type signature of the call's arguments, such as `uay`.
    pub request: &'static str,
    /// The p11-kit type signature of the call's results.
    pub(crate) response_signature: &'static str,
    run: fn(&mut Exchange<'_, '_, '_>) -> Result<()>,
}

macro_rules! calls {
    ($($number:literal $name:ident($($argument:tt)*) -> ($($result:tt)*);)*) => {
        /// All calls in the order of their numbers, which begin with 1.
        pub(crate) const CALLS: &[RpcCall] = &[$(RpcCall {
            number: $number,
            name: stringify!($name),
            request: concat!($(signature!($argument)),*),
            response_signature: concat!($(signature!($result)),*),
            run: |exchange| run!(exchange $name () () ($($argument)*) ($($result)*)),
        }),*];
    };
}

calls! {
    1 C_Initialize(handshake y ay) -> ();
    2 C_Finalize() -> ();
    3 C_GetInfo() -> (CK_INFO);
    4 C_GetSlotList(y fu) -> (au);
    5 C_GetSlotInfo(u) -> (CK_SLOT_INFO);
    6 C_GetTokenInfo(u) -> (CK_TOKEN_INFO);
    7 C_GetMechanismList(u fu) -> (au);
    8 C_GetMechanismInfo(u u) -> (CK_MECHANISM_INFO);
    9 C_InitToken(u ay z) -> ();
    10 C_OpenSession(u u) -> ([null_mut()] [None] u);
    11 C_CloseSession(u) -> ();
    12 C_CloseAllSessions(u) -> ();
    13 C_GetSessionInfo(u) -> (CK_SESSION_INFO);
    14 C_InitPIN(u ay) -> ();
    15 C_SetPIN(u ay ay) -> ();
    16 C_GetOperationState(u fy) -> (ay);
    17 C_SetOperationState(u ay u u) -> ();
    18 C_Login(u u ay) -> ();
    19 C_Logout(u) -> ();
    20 C_CreateObject(u aA) -> (u);
    21 C_CopyObject(u u aA) -> (u);
    22 C_DestroyObject(u u) -> ();
    23 C_GetObjectSize(u u) -> (u);
    24 C_GetAttributeValue(u u fA) -> (aAu);
    25 C_SetAttributeValue(u u aA) -> ();
    26 C_FindObjectsInit(u aA) -> ();
    27 C_FindObjects(u counted_fu) -> (au);
    28 C_FindObjectsFinal(u) -> ();
    29 C_EncryptInit(u M u) -> ();
    30 C_Encrypt(u ay fy) -> (ay);
    31 C_EncryptUpdate(u ay fy) -> (ay);
    32 C_EncryptFinal(u fy) -> (ay);
    33 C_DecryptInit(u M u) -> ();
    34 C_Decrypt(u ay fy) -> (ay);
    35 C_DecryptUpdate(u ay fy) -> (ay);
    36 C_DecryptFinal(u fy) -> (ay);
    37 C_DigestInit(u M) -> ();
    38 C_Digest(u ay fy) -> (ay);
    39 C_DigestUpdate(u ay) -> ();
    40 C_DigestKey(u u) -> ();
    41 C_DigestFinal(u fy) -> (ay);
    42 C_SignInit(u M u) -> ();
    43 C_Sign(u ay fy) -> (ay);
    44 C_SignUpdate(u ay) -> ();
    45 C_SignFinal(u fy) -> (ay);
    46 C_SignRecoverInit(u M u) -> ();
    47 C_SignRecover(u ay fy) -> (ay);
    48 C_VerifyInit(u M u) -> ();
    49 C_Verify(u ay ay) -> ();
    50 C_VerifyUpdate(u ay) -> ();
    51 C_VerifyFinal(u ay) -> ();
    52 C_VerifyRecoverInit(u M u) -> ();
    53 C_VerifyRecover(u ay fy) -> (ay);
    54 C_DigestEncryptUpdate(u ay fy) -> (ay);
    55 C_DecryptDigestUpdate(u ay fy) -> (ay);
    56 C_SignEncryptUpdate(u ay fy) -> (ay);
    57 C_DecryptVerifyUpdate(u ay fy) -> (ay);
    58 C_GenerateKey(u M aA) -> (u);
    59 C_GenerateKeyPair(u M aA aA) -> (u u);
    60 C_WrapKey(u M u u fy) -> (ay);
    61 C_UnwrapKey(u M u ay aA) -> (u);
    62 C_DeriveKey(u M u aA) -> (u);
    63 C_SeedRandom(u ay) -> ();
    64 C_GenerateRandom(u filled_fy) -> (ay);
    65 C_WaitForSlotEvent(unblocked) -> (u [null_mut()]);
    66 C_LoginUser(u u ay ay) -> ();
    67 C_SessionCancel(u u) -> ();
    68 C_MessageEncryptInit(u M u) -> ();
    69 C_EncryptMessage(u client_pointers ay ay fy) -> (ay);
    70 C_EncryptMessageBegin(u client_pointers ay) -> ();
    71 C_EncryptMessageNext(u client_pointers ay fy u) -> (ay);
    72 C_MessageEncryptFinal(u) -> ();
    73 C_MessageDecryptInit(u M u) -> ();
    74 C_DecryptMessage(u client_pointers ay ay fy) -> (ay);
    75 C_DecryptMessageBegin(u client_pointers ay) -> ();
    76 C_DecryptMessageNext(u client_pointers ay fy u) -> (ay);
    77 C_MessageDecryptFinal(u) -> ();
    78 C_MessageSignInit(u M u) -> ();
    79 C_SignMessage(u client_pointers ay fy) -> (ay);
    80 C_SignMessageBegin(u client_pointers) -> ();
    81 C_SignMessageNext(u client_pointers ay last_fy) -> (ay);
    82 C_MessageSignFinal(u) -> ();
    83 C_MessageVerifyInit(u M u) -> ();
    84 C_VerifyMessage(u client_pointers ay ay) -> ();
    85 C_VerifyMessageBegin(u client_pointers) -> ();
    86 C_VerifyMessageNext(u client_pointers ay ay) -> ();
    87 C_MessageVerifyFinal(u) -> ();
    88 C_InitToken(u ay s) -> ();
    89 C_DeriveKey(u M u aA) -> (derived);
}

/// Replaces the response written so far with an error.
pub(crate) fn write_error(response: &mut RpcWriter, code: CK_RV) {
    begin_response(response, 0, "u");
    response.number(code);
}

/// Decodes and executes a request, and writes its response. Fails only if the request violates the protocol.
pub(crate) fn answer(
    request: &[u8],
    answer: &mut RpcWriter,
    client: &mut RpcClient<'_>,
    version: u8,
    max_length: usize,
) -> Result<()> {
    let mut request = RpcReader::new(request);
    let number = request.uint32()?;
    let call = (number as usize).checked_sub(1).and_then(|index| CALLS.get(index)).ok_or_else(|| {
        log::warn!("p11-kit: unknown call {number}; closing the connection");
        RequestError::Malformed
    })?;
    let signature = request.array()?;
    let session = request.clone().number().unwrap_or_default();
    let mut exchange = Exchange {
        request,
        response: answer,
        client,
        call,
        session,
        version,
        memory_budget: max_length,
        has_parameter: None,
    };
    let result = if signature != Some(call.request.as_bytes()) {
        Err(RequestError::Malformed)
    } else if !exchange.client.is_initialized && call.name != "C_Initialize" {
        Err(Error::CryptokiNotInitialized.into())
    } else {
        let _permit = exchange.client.application.acquire_call_permit();
        (call.run)(&mut exchange)
    };
    match result {
        Err(RequestError::Malformed) => {
            log::warn!("p11-kit: {} had malformed arguments; closing the connection", call.name);
        }
        Err(RequestError::Rejected(code)) => {
            exchange.client.application.record_call(call.name, code);
            write_error(exchange.response, code);
            return Ok(());
        }
        Ok(()) => exchange.client.application.record_call(call.name, CKR_OK),
    }
    result
}
