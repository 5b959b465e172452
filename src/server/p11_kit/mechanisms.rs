//! Decoding of mechanisms and their parameters. p11-kit serialises some parameters field by field, and sends the others
//! as raw bytes.
//!
//! Raw bytes are accepted only for an IV or a public value. Any other structure contains pointers into the client's
//! memory, which would be wild pointers in this process.

use super::exchange::Exchange;
use super::results::CallResult;
use super::wire::Result;
use cryptoki_sys::*;
use std::ptr::{from_mut, null_mut};
use strongroom_base::error::Error;
use strongroom_model::mechanism::{self, ParamShape};

/// The mechanism type that encodes a NULL mechanism pointer, with which a client cancels an operation.
const NULL_MECHANISM: u32 = u32::MAX;

/// A mechanism parameter in its C form. Its pointers refer to the request, or to fields of the enclosing `RpcMechanism`.
enum Parameter {
    None,
    Bytes(Vec<u8>),
    Number(CK_ULONG),
    Pss(CK_RSA_PKCS_PSS_PARAMS),
    Oaep(CK_RSA_PKCS_OAEP_PARAMS),
    Ecdh(CK_ECDH1_DERIVE_PARAMS),
    Counter(CK_AES_CTR_PARAMS),
    Gcm(CK_GCM_PARAMS),
}

pub(crate) struct RpcMechanism {
    raw: Option<CK_MECHANISM>,
    parameter: Parameter,
    /// The AES-GCM IV. If it is all zeros, the token may overwrite it with a generated one.
    iv: Vec<u8>,
    has_blank_iv: bool,
}

fn pointer(bytes: Option<&[u8]>) -> *mut CK_BYTE {
    bytes.map_or(null_mut(), |bytes| bytes.as_ptr().cast_mut())
}

fn length(bytes: Option<&[u8]>) -> CK_ULONG {
    bytes.map_or(0, <[u8]>::len) as CK_ULONG
}

fn is_all_zeros(iv: &[u8]) -> bool {
    iv.iter().all(|byte| *byte == 0)
}

impl RpcMechanism {
    pub(crate) fn read(exchange: &mut Exchange<'_, '_, '_>) -> Result<RpcMechanism> {
        let id = exchange.request.uint32()?;
        let mut mechanism =
            RpcMechanism { raw: None, parameter: Parameter::None, iv: Vec::new(), has_blank_iv: false };
        if id == NULL_MECHANISM {
            return Ok(mechanism);
        }
        mechanism.raw =
            Some(CK_MECHANISM { mechanism: id.into(), pParameter: null_mut(), ulParameterLen: 0 });
        let shape = match CK_MECHANISM_TYPE::from(id) {
            // p11-kit omits the parameter of these mechanisms.
            CKM_SHA512_T | CKM_SHA512_T_HMAC | CKM_SHA512_T_KEY_DERIVATION => ParamShape::None,
            id => mechanism::find(id)?.params,
        };
        let is_present = match (exchange.version, shape) {
            (0 | 1, _) => true,
            (_, ParamShape::None) => false,
            _ => {
                let is_present = exchange.request.byte()? != 0;
                exchange.has_parameter = Some(is_present);
                is_present
            }
        };
        if is_present {
            mechanism.read_parameter(shape, exchange)?;
        }
        Ok(mechanism)
    }

    fn read_parameter(&mut self, shape: ParamShape, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        let request = &mut exchange.request;
        self.parameter = match shape {
            ParamShape::None => {
                request.array()?;
                Parameter::None
            }
            ParamShape::Iv(_) | ParamShape::OptionalIv(_) | ParamShape::PublicValue => {
                request.array()?.map_or(Parameter::None, |bytes| Parameter::Bytes(bytes.to_vec()))
            }
            ParamShape::MacLength => Parameter::Number(request.number()?),
            ParamShape::Pss => Parameter::Pss(CK_RSA_PKCS_PSS_PARAMS {
                hashAlg: request.number()?,
                mgf: request.number()?,
                sLen: request.number()?,
            }),
            ParamShape::Oaep => {
                let (hash, mgf, source) = (request.number()?, request.number()?, request.number()?);
                let label = request.array()?;
                Parameter::Oaep(CK_RSA_PKCS_OAEP_PARAMS {
                    hashAlg: hash,
                    mgf,
                    source,
                    pSourceData: pointer(label).cast(),
                    ulSourceDataLen: length(label),
                })
            }
            ParamShape::Ecdh => {
                let (kdf, shared, public) = (request.number()?, request.array()?, request.array()?);
                Parameter::Ecdh(CK_ECDH1_DERIVE_PARAMS {
                    kdf,
                    ulSharedDataLen: length(shared),
                    pSharedData: pointer(shared),
                    ulPublicDataLen: length(public),
                    pPublicData: pointer(public),
                })
            }
            ParamShape::Ctr => {
                let (bits, block) = (request.number()?, request.array()?);
                let cb = block.and_then(|block| block.try_into().ok()).ok_or(Error::MechanismParamInvalid)?;
                Parameter::Counter(CK_AES_CTR_PARAMS { ulCounterBits: bits, cb })
            }
            ParamShape::Gcm => {
                self.iv = request.array()?.unwrap_or_default().to_vec();
                self.has_blank_iv = is_all_zeros(&self.iv);
                let (iv_bits, aad, tag_bits) = (request.number()?, request.array()?, request.number()?);
                Parameter::Gcm(CK_GCM_PARAMS {
                    pIv: self.iv.as_mut_ptr(),
                    ulIvLen: self.iv.len() as CK_ULONG,
                    ulIvBits: iv_bits,
                    pAAD: pointer(aad),
                    ulAADLen: length(aad),
                    ulTagBits: tag_bits,
                })
            }
            _ => return Err(Error::MechanismInvalid.into()),
        };
        Ok(())
    }

    /// Returns the pointer to pass to the C function. It is valid until this value moves.
    pub(crate) fn pointer(&mut self) -> *mut CK_MECHANISM {
        fn pointer_and_size<T>(parameter: &mut T) -> (CK_VOID_PTR, usize) {
            (from_mut(parameter).cast(), size_of::<T>())
        }
        let (address, length) = match &mut self.parameter {
            Parameter::None => (null_mut(), 0),
            Parameter::Bytes(bytes) => (bytes.as_mut_ptr().cast(), bytes.len()),
            Parameter::Number(number) => pointer_and_size(number),
            Parameter::Pss(parameter) => pointer_and_size(parameter),
            Parameter::Oaep(parameter) => pointer_and_size(parameter),
            Parameter::Ecdh(parameter) => pointer_and_size(parameter),
            Parameter::Counter(parameter) => pointer_and_size(parameter),
            Parameter::Gcm(parameter) => pointer_and_size(parameter),
        };
        self.raw.as_mut().map_or(null_mut(), |raw| {
            (raw.pParameter, raw.ulParameterLen) = (address, length as CK_ULONG);
            raw
        })
    }
}

/// Writes no result, but fails the call if the token generated a GCM IV. The p11-kit protocol cannot return that IV to
/// the client, which could then never decrypt the ciphertext.
impl CallResult for RpcMechanism {
    fn write_result(&self, _code: CK_RV, exchange: &mut Exchange<'_, '_, '_>) -> Result<()> {
        if !self.has_blank_iv || is_all_zeros(&self.iv) {
            return Ok(());
        }
        exchange.cancel_encryption();
        Err(Error::MechanismParamInvalid
            .because("a token-generated IV cannot be returned to a p11-kit client")
            .into())
    }
}
