//! The memory that PKCS#11 3.2 defines as output for each function. No other memory of the caller may change.

use super::memory::{read_bytes, read_value};
use cryptoki_sys::*;
use std::mem::offset_of;

/// An output buffer that a function fills, and whose used length it may report.
#[derive(Clone, Copy, Debug)]
pub struct OutputBuffer {
    pub start: u64,
    /// The buffer's capacity, in items. The next field, `size`, is the size of one item in bytes, or 0 if the function
    /// need not write the items.
    pub count: u64,
    pub size: u64,
    /// The address to which the function writes the item count. `None` if it fills the whole buffer.
    pub length: Option<u64>,
    /// The return codes after which applications read the buffer.
    pub codes: &'static [CK_RV],
}

/// The memory regions that a call may write.
#[derive(Debug, Default)]
pub struct Outputs {
    regions: Vec<(u64, u64)>,
    pub buffers: Vec<OutputBuffer>,
}

const WORD_SIZE: u64 = 8;
/// The return codes with which `C_GetAttributeValue` still fills in all the attributes that it can read (§5.7.5).
const ATTRIBUTE_RETURN_CODES: &[CK_RV] =
    &[CKR_OK, CKR_ATTRIBUTE_SENSITIVE, CKR_ATTRIBUTE_TYPE_INVALID, CKR_BUFFER_TOO_SMALL];

impl Outputs {
    pub fn contains(&self, address: u64) -> bool {
        self.regions.iter().any(|(start, length)| (*start..start + length).contains(&address))
    }

    fn add_writable_region(&mut self, start: impl Into<u64>, length: usize) {
        let start = start.into();
        self.regions.extend((start != 0).then_some((start, length as u64)));
    }

    /// Adds a fixed-size output that every successful call must write in full.
    fn add_fixed_output(&mut self, start: u64, length: usize) {
        self.buffer(OutputBuffer { start, count: length as u64, size: 1, length: None, codes: &[CKR_OK] });
    }

    fn buffer(&mut self, buffer: OutputBuffer) {
        if buffer.start != 0 {
            self.regions.push((buffer.start, buffer.count * buffer.size));
            self.buffers.push(buffer);
        }
    }

    /// Records a variable-length output buffer at `start`. The address `length` holds the buffer's capacity before the
    /// call, and the number of items afterwards.
    fn add_variable_output(&mut self, start: u64, length: u64, size: u64) {
        self.add_writable_region(length, 8);
        let count = if start == 0 { 0 } else { read_value(length) };
        self.buffer(OutputBuffer { start, count, size, length: Some(length), codes: &[CKR_OK] });
    }

    /// Records the outputs of an attribute template. The entries of a nested template are optional outputs, because the
    /// object's template may have fewer attributes than the caller allocated.
    fn add_template_outputs(&mut self, (template, count): (u64, u64), is_inner: bool) {
        for index in 0..count {
            let entry = template + index * size_of::<CK_ATTRIBUTE>() as u64;
            let attribute: CK_ATTRIBUTE = read_value(entry);
            let length = entry + offset_of!(CK_ATTRIBUTE, ulValueLen) as u64;
            self.add_writable_region(length, 8);
            let (start, is_list) = (attribute.pValue as u64, attribute.type_ & CKF_ARRAY_ATTRIBUTE != 0);
            let size = u64::from(!is_list && !is_inner);
            self.add_writable_region(start, if is_list { 0 } else { attribute.ulValueLen as usize });
            self.buffer(OutputBuffer {
                start,
                count: attribute.ulValueLen,
                size,
                length: Some(length),
                codes: ATTRIBUTE_RETURN_CODES,
            });
            if is_list && start != 0 {
                let inner = attribute.ulValueLen / size_of::<CK_ATTRIBUTE>() as u64;
                (0..inner).for_each(|one| {
                    self.add_writable_region(start + one * size_of::<CK_ATTRIBUTE>() as u64, 8)
                });
                self.add_template_outputs((start, inner), true);
            }
        }
    }

    /// Adds the outputs in a message parameter: the tag, and the nonce if the token generates it.
    fn add_message_outputs(&mut self, parameter: u64, length: u64) {
        if length == size_of::<CK_GCM_MESSAGE_PARAMS>() as u64 {
            let params: CK_GCM_MESSAGE_PARAMS = read_value(parameter);
            self.add_writable_region(params.pTag as u64, params.ulTagBits as usize / 8);
            self.add_nonce_if_generated(params.ivGenerator, params.pIv, params.ulIvLen);
        } else if length == size_of::<CK_CCM_MESSAGE_PARAMS>() as u64 {
            let params: CK_CCM_MESSAGE_PARAMS = read_value(parameter);
            self.add_writable_region(params.pMAC as u64, params.ulMACLen as usize);
            self.add_nonce_if_generated(params.nonceGenerator, params.pNonce, params.ulNonceLen);
        }
    }

    /// Adds the outputs that a key derivation returns in its mechanism parameter.
    fn add_derivation_outputs(&mut self, mechanism: &CK_MECHANISM) {
        let parameter = mechanism.pParameter as u64;
        match mechanism.mechanism {
            CKM_TLS12_MASTER_KEY_DERIVE => {
                self.add_writable_region(
                    read_value::<CK_TLS12_MASTER_KEY_DERIVE_PARAMS>(parameter).pVersion as u64,
                    2,
                );
            }
            CKM_TLS12_EXTENDED_MASTER_KEY_DERIVE => {
                self.add_writable_region(
                    read_value::<CK_TLS12_EXTENDED_MASTER_KEY_DERIVE_PARAMS>(parameter).pVersion as u64,
                    2,
                );
            }
            CKM_TLS12_KEY_AND_MAC_DERIVE | CKM_TLS12_KEY_SAFE_DERIVE => {
                let params: CK_TLS12_KEY_MAT_PARAMS = read_value(parameter);
                let out = params.pReturnedKeyMaterial as u64;
                self.add_writable_region(out, offset_of!(CK_SSL3_KEY_MAT_OUT, pIVClient));
                let (vectors, length) =
                    (read_value::<CK_SSL3_KEY_MAT_OUT>(out), params.ulIVSizeInBits as usize / 8);
                if mechanism.mechanism == CKM_TLS12_KEY_AND_MAC_DERIVE {
                    self.add_writable_region(vectors.pIVClient as u64, length);
                    self.add_writable_region(vectors.pIVServer as u64, length);
                }
            }
            CKM_SP800_108_COUNTER_KDF => {
                let params: CK_SP800_108_KDF_PARAMS = read_value(parameter);
                for index in 0..params.ulAdditionalDerivedKeys {
                    let key =
                        params.pAdditionalDerivedKeys as u64 + index * size_of::<CK_DERIVED_KEY>() as u64;
                    self.add_writable_region(read_value::<CK_DERIVED_KEY>(key).phKey as u64, 8);
                }
            }
            _ => {}
        }
    }

    fn add_nonce_if_generated(
        &mut self,
        generator: CK_GENERATOR_FUNCTION,
        nonce_address: *const CK_BYTE,
        length: CK_ULONG,
    ) {
        if generator != CKG_NO_GENERATE {
            self.add_writable_region(nonce_address as u64, length as usize);
        }
    }

    /// Records the nonce in a mechanism parameter as writable, if the token may generate it. That is the case for key
    /// wrapping with a nonce generator, and for an AES-GCM IV of 12 zero bytes (option `token_ivs`).
    fn add_generated_nonce(&mut self, mechanism: &CK_MECHANISM) {
        let (parameter, length) = (mechanism.pParameter as u64, mechanism.ulParameterLen as usize);
        if mechanism.mechanism == CKM_AES_GCM && length == size_of::<CK_GCM_WRAP_PARAMS>() {
            let params: CK_GCM_WRAP_PARAMS = read_value(parameter);
            self.add_nonce_if_generated(params.ivGenerator, params.pIv, params.ulIvLen);
        } else if mechanism.mechanism == CKM_AES_CCM && length == size_of::<CK_CCM_WRAP_PARAMS>() {
            let params: CK_CCM_WRAP_PARAMS = read_value(parameter);
            self.add_nonce_if_generated(params.nonceGenerator, params.pNonce, params.ulNonceLen);
        } else if mechanism.mechanism == CKM_AES_GCM && length == size_of::<CK_GCM_PARAMS>() {
            let params: CK_GCM_PARAMS = read_value(parameter);
            if read_bytes(params.pIv as u64, params.ulIvLen as usize) == [0; 12] {
                self.add_writable_region(params.pIv as u64, 12);
            }
        }
    }
}

/// Returns the memory regions that the function `name` may write when called with these arguments.
pub fn outputs_of_call(name: &str, arguments: &[u64]) -> Outputs {
    let mut all = Outputs::default();
    match name {
        "C_GetTokenInfo" => all.add_fixed_output(arguments[1], size_of::<CK_TOKEN_INFO>()),
        "C_GetMechanismInfo" => all.add_fixed_output(arguments[2], size_of::<CK_MECHANISM_INFO>()),
        "C_GetSessionInfo" => all.add_fixed_output(arguments[1], size_of::<CK_SESSION_INFO>()),
        "C_AsyncComplete" => all.add_writable_region(arguments[2], size_of::<CK_ASYNC_DATA>()),
        "C_GetObjectSize" | "C_GetSessionValidationFlags" | "C_AsyncGetID" => {
            all.add_fixed_output(arguments[2], 8)
        }
        "C_CreateObject" => all.add_writable_region(arguments[3], 8),
        "C_OpenSession" | "C_CopyObject" => all.add_fixed_output(arguments[4], 8),
        "C_GenerateKey" => all.add_writable_region(arguments[4], 8),
        "C_GenerateKeyPair" => [6, 7].into_iter().for_each(|index| all.add_fixed_output(arguments[index], 8)),
        "C_UnwrapKey" | "C_DecapsulateKey" => all.add_writable_region(arguments[7], 8),
        "C_UnwrapKeyAuthenticated" => all.add_writable_region(arguments[9], 8),
        "C_GetMechanismList" => all.add_variable_output(arguments[1], arguments[2], WORD_SIZE),
        "C_GetAttributeValue" => all.add_template_outputs((arguments[2], arguments[3]), false),
        "C_FindObjects" => {
            all.add_writable_region(arguments[3], 8);
            let (start, count, length) = (arguments[1], arguments[2], Some(arguments[3]));
            all.buffer(OutputBuffer { start, count, size: WORD_SIZE, length, codes: &[CKR_OK] });
        }
        "C_GenerateRandom" => {
            all.buffer(OutputBuffer {
                start: arguments[1],
                count: arguments[2],
                size: 1,
                length: None,
                codes: &[CKR_OK],
            });
        }
        "C_GetOperationState" | "C_EncryptFinal" | "C_DecryptFinal" | "C_DigestFinal" | "C_SignFinal" => {
            all.add_variable_output(arguments[1], arguments[2], 1);
        }
        "C_Encrypt"
        | "C_EncryptUpdate"
        | "C_Decrypt"
        | "C_DecryptUpdate"
        | "C_Digest"
        | "C_Sign"
        | "C_SignRecover"
        | "C_VerifyRecover"
        | "C_DigestEncryptUpdate"
        | "C_DecryptDigestUpdate"
        | "C_SignEncryptUpdate"
        | "C_DecryptVerifyUpdate" => all.add_variable_output(arguments[3], arguments[4], 1),
        "C_SignMessage" | "C_SignMessageNext" | "C_DecryptMessageNext" => {
            all.add_variable_output(arguments[5], arguments[6], 1)
        }
        "C_DecryptMessage" => all.add_variable_output(arguments[7], arguments[8], 1),
        "C_EncryptMessage" => {
            all.add_variable_output(arguments[7], arguments[8], 1);
            all.add_message_outputs(arguments[1], arguments[2]);
        }
        "C_EncryptMessageBegin" => all.add_message_outputs(arguments[1], arguments[2]),
        "C_EncryptMessageNext" => {
            all.add_variable_output(arguments[5], arguments[6], 1);
            all.add_message_outputs(arguments[1], arguments[2]);
        }
        "C_EncapsulateKey" => {
            all.add_variable_output(arguments[5], arguments[6], 1);
            all.add_writable_region(arguments[7], 8);
        }
        "C_WrapKey" => {
            all.add_variable_output(arguments[4], arguments[5], 1);
            all.add_generated_nonce(&read_value(arguments[1]));
        }
        "C_WrapKeyAuthenticated" => {
            all.add_variable_output(arguments[6], arguments[7], 1);
            let mechanism: CK_MECHANISM = read_value(arguments[1]);
            all.add_message_outputs(mechanism.pParameter as u64, mechanism.ulParameterLen);
        }
        "C_EncryptInit" if arguments[1] != 0 => all.add_generated_nonce(&read_value(arguments[1])),
        "C_DeriveKey" => {
            all.add_writable_region(arguments[5], 8);
            all.add_derivation_outputs(&read_value(arguments[1]));
        }
        _ => {}
    }
    all
}
