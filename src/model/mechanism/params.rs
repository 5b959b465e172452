//! Mechanism parameters as owned values. The `pkcs11` crate parses them from C according to the mechanism's
//! [`ParamShape`].

use crate::object::Template;
use strongroom_crypto::derive::AgreementKdf;
use strongroom_crypto::sp800_108::IntegerFormat;
use strongroom_crypto::{Hash, Secret};

/// The C type of a mechanism's parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParamShape {
    /// The mechanism takes no parameter. Any parameter that the caller passes is ignored.
    None,
    /// An IV of exactly this many bytes.
    Iv(usize),
    /// An optional key wrap IV. If present, it has exactly this many bytes.
    OptionalIv(usize),
    /// CK_MAC_GENERAL_PARAMS: a CK_ULONG.
    MacLength,
    /// CK_RSA_PKCS_PSS_PARAMS.
    Pss,
    /// CK_RSA_PKCS_OAEP_PARAMS.
    Oaep,
    /// CK_RSA_AES_KEY_WRAP_PARAMS.
    RsaAes,
    /// CK_AES_CTR_PARAMS.
    Ctr,
    /// CK_GCM_PARAMS, with or without ulIvBits (48 or 40 bytes).
    Gcm,
    /// CK_CCM_PARAMS.
    Ccm,
    /// CK_SALSA20_CHACHA20_POLY1305_PARAMS.
    ChaCha20Poly1305,
    /// CK_CHACHA20_PARAMS.
    ChaCha20,
    /// CK_ECDH1_DERIVE_PARAMS.
    Ecdh,
    /// CK_ECDH_AES_KEY_WRAP_PARAMS.
    EcdhAes,
    /// The peer's public value as raw bytes, of any length.
    PublicValue,
    /// None, or CK_EDDSA_PARAMS.
    Eddsa,
    /// CK_HKDF_PARAMS.
    Hkdf,
    /// CK_SP800_108_KDF_PARAMS.
    Kdf,
    /// CK_SP800_108_FEEDBACK_KDF_PARAMS.
    FeedbackKdf,
    /// AWS CloudHSM's own CK_SP800_108_KDF_PARAMS.
    CloudHsmKdf,
    /// CK_PKCS5_PBKD2_PARAMS2, or the older CK_PKCS5_PBKD2_PARAMS, which passes the password length by pointer.
    Pbkdf2,
    /// CK_OBJECT_HANDLE of another key.
    KeyHandle,
    /// CK_KEY_DERIVATION_STRING_DATA.
    StringData,
    /// CK_AES_CBC_ENCRYPT_DATA_PARAMS.
    CbcData,
    /// CK_EXTRACT_PARAMS: a CK_ULONG.
    BitPosition,
    /// CK_TLS12_MASTER_KEY_DERIVE_PARAMS.
    TlsMaster,
    /// CK_TLS12_MASTER_KEY_DERIVE_PARAMS whose pVersion is NULL.
    TlsMasterDh,
    /// CK_TLS12_EXTENDED_MASTER_KEY_DERIVE_PARAMS.
    TlsExtendedMaster,
    /// CK_TLS12_EXTENDED_MASTER_KEY_DERIVE_PARAMS whose pVersion is NULL.
    TlsExtendedMasterDh,
    /// CK_TLS12_KEY_MAT_PARAMS.
    TlsKeys,
    /// CK_TLS12_KEY_MAT_PARAMS, but no IVs are derived, even if the parameter requests them.
    TlsSafeKeys,
    /// CK_TLS_KDF_PARAMS.
    TlsKdf,
    /// CK_TLS_MAC_PARAMS.
    TlsMac,
    /// CK_IKE_PRF_DERIVE_PARAMS.
    IkePrf,
    /// CK_IKE1_PRF_DERIVE_PARAMS.
    Ike1Prf,
    /// CK_IKE1_EXTENDED_DERIVE_PARAMS.
    Ike1Extended,
    /// CK_IKE2_PRF_PLUS_DERIVE_PARAMS.
    Ike2PrfPlus,
    /// None, or CK_SIGN_ADDITIONAL_CONTEXT.
    SignContext,
    /// CK_HASH_SIGN_ADDITIONAL_CONTEXT.
    HashSignContext,
}

/// A mechanism parameter, parsed from its C structure into owned Rust values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Params {
    #[default]
    None,
    Iv(Vec<u8>),
    MacLength(usize),
    /// RSA-PSS parameters: the message hash, the MGF1 hash, and the salt length in bytes.
    Pss {
        hash: Hash,
        mgf: Hash,
        salt_length: usize,
    },
    /// RSA-OAEP parameters: the hash, the MGF1 hash, and the label (encoding parameter).
    Oaep {
        hash: Hash,
        mgf: Hash,
        label: Vec<u8>,
    },
    /// RSA-AES key wrap. `key_bits` is the size of the intermediate AES key. The other fields are the OAEP parameters
    /// for encrypting that key.
    RsaAes {
        key_bits: usize,
        hash: Hash,
        mgf: Hash,
        label: Vec<u8>,
    },
    /// AES-CTR parameters: the width of the counter in bits (ulCounterBits), and the initial counter block.
    Ctr {
        counter_bits: u32,
        block: [u8; 16],
    },
    /// AES-GCM parameters: the IV, the additional authenticated data, and the tag length in bits.
    Gcm {
        iv: Iv,
        aad: Vec<u8>,
        tag_bits: usize,
    },
    /// AES-CCM parameters: the data length in bytes, the nonce, the additional authenticated data, and the tag length
    /// in bytes.
    Ccm {
        data_length: usize,
        nonce: Vec<u8>,
        aad: Vec<u8>,
        tag_length: usize,
    },
    ChaCha20Poly1305 {
        nonce: [u8; 12],
        aad: Vec<u8>,
    },
    /// ChaCha20 parameters: the initial block counter, and a nonce of 8, 12 or 24 bytes.
    ChaCha20 {
        block: u64,
        nonce: Vec<u8>,
    },
    /// ECDH parameters: the KDF (`None` for CKD_NULL), the shared data, and the peer's public point (raw or in an OCTET
    /// STRING).
    Ecdh {
        kdf: Option<AgreementKdf>,
        shared: Vec<u8>,
        public: Vec<u8>,
    },
    /// ECDH-AES key wrap. `key_bits` is the size of the intermediate AES key. `kdf` and `shared` mean the same as in
    /// `Ecdh`.
    EcdhAes {
        key_bits: usize,
        kdf: Option<AgreementKdf>,
        shared: Vec<u8>,
    },
    Eddsa {
        prehash: bool,
        context: Vec<u8>,
    },
    /// Options for ML-DSA and SLH-DSA. Signing is hedged unless `deterministic` is set. `hash` is the algorithm that
    /// the caller used to pre-hash the message, if any.
    SignContext {
        deterministic: bool,
        context: Vec<u8>,
        hash: Option<Hash>,
    },
    /// HKDF parameters. `extract` and `expand` select the steps to run. A `salt` of `None` means a salt of zeros.
    Hkdf {
        extract: bool,
        expand: bool,
        hash: Hash,
        salt: Option<BytesOrKey>,
        info: Vec<u8>,
    },
    Kdf(Kdf),
    /// The second operand (data or a key) of a concatenation or XOR derivation, or the peer's public value for
    /// Diffie-Hellman.
    Other(BytesOrKey),
    /// Parameters of CKM_AES_CBC_ENCRYPT_DATA: the IV, and the data that is encrypted to produce the derived key.
    CbcData {
        iv: [u8; 16],
        data: Vec<u8>,
    },
    BitPosition(usize),
    TlsSecret(TlsSecretParams),
    TlsKeys(TlsKeys),
    /// Parameters for the verify_data of a TLS Finished message: its length in bytes, and whether the server or the
    /// client sends it.
    TlsMac {
        hash: Hash,
        length: usize,
        server: bool,
    },
    Ike(Ike),
    Pbkdf2 {
        hash: Hash,
        password: Secret,
        salt: Vec<u8>,
        iterations: u32,
    },
}

impl Params {
    /// Whether the AES-GCM IV is 12 zeros, which some programs use to ask the token to generate an IV.
    pub fn has_zero_iv(&self) -> bool {
        matches!(self, Params::Gcm { iv, .. } if iv.is_zero())
    }

    /// Whether the token generated the AES-GCM IV.
    pub fn has_generated_iv(&self) -> bool {
        matches!(self, Params::Gcm { iv, .. } if iv.is_generated())
    }

    /// Describes how this derivation feeds key values into its PRF, or returns `None` if it does not.
    ///
    /// * `keys_only`: the key values are the only input, so the output equals an intermediate value of other
    ///   derivations.
    /// * `is_cipher_mac`: the PRF is a cipher-based MAC, so anyone with the cipher's key can recover the key values
    ///   from the output.
    pub fn prf_key_input(&self) -> Option<PrfKeyInput> {
        let (prf, keys, keys_only) = match self {
            Params::Ike(ike) => {
                let keys = ike.data_as_key || !ike.keys.is_empty();
                (ike.prf, keys, ike.data_as_key || ike.data.is_empty())
            }
            Params::Kdf(kdf) => {
                let keys_only = kdf.fields.iter().all(|field| field.is_key() || field.is_empty());
                (kdf.prf, kdf.fields.iter().any(KdfField::is_key), keys_only && kdf.initial.is_empty())
            }
            _ => return None,
        };
        keys.then_some(PrfKeyInput { keys_only, is_cipher_mac: !matches!(prf, Prf::Hmac(_)) })
    }

    /// Returns the length in bits of the AES-GCM or AES-CCM authentication tag, or `None` for other parameters.
    pub fn tag_bits(&self) -> Option<usize> {
        match self {
            Params::Gcm { tag_bits, .. } => Some(*tag_bits),
            Params::Ccm { tag_length, .. } => Some(8 * tag_length),
            _ => None,
        }
    }

    /// Returns the size in bits of the intermediate AES key of RSA-AES or ECDH-AES key wrap, or `None` for other
    /// parameters.
    pub fn intermediate_key_bits(&self) -> Option<u64> {
        match self {
            Params::RsaAes { key_bits, .. } | Params::EcdhAes { key_bits, .. } => Some(*key_bits as u64),
            _ => None,
        }
    }

    /// Returns the inputs that are keys, so that the session can look them up.
    pub fn key_inputs_mut<'a>(&'a mut self) -> Vec<&'a mut BytesOrKey> {
        let key = |input: &'a mut BytesOrKey| input.is_key().then_some(input);
        match self {
            Params::Hkdf { extract: true, salt, .. } => salt.iter_mut().filter_map(key).collect(),
            Params::Other(input) => key(input).into_iter().collect(),
            Params::Ike(ike) => ike.keys.iter_mut().filter_map(key).collect(),
            Params::Kdf(kdf) => {
                let key_field = |field: &'a mut KdfField| match field {
                    KdfField::Data(input) => key(input),
                    _ => None,
                };
                kdf.fields.iter_mut().filter_map(key_field).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// How key values are used as PRF input. See [`Params::prf_key_input`].
pub struct PrfKeyInput {
    pub keys_only: bool,
    pub is_cipher_mac: bool,
}

/// A mechanism input: either bytes supplied by the caller, or the value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BytesOrKey {
    Bytes(Vec<u8>),
    /// A key by its handle, before the session has looked it up.
    Key(u64),
    /// A key that the session has looked up, by its index in [`Derivation::inputs`](crate::flows::Derivation::inputs).
    Input(usize),
}

impl BytesOrKey {
    pub fn is_key(&self) -> bool {
        !matches!(self, BytesOrKey::Bytes(_))
    }
}

/// Parameters for deriving a secret with the TLS 1.2 PRF. `seed` begins with the label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsSecretParams {
    pub hash: Hash,
    pub seed: Vec<u8>,
    /// Whether the derived secret is a master secret.
    pub master: bool,
}

/// The layout of a TLS 1.2 key block: the lengths in bytes of a MAC key, an encryption key and an IV. The block
/// contains two of each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsKeys {
    pub hash: Hash,
    pub seed: Vec<u8>,
    pub mac: usize,
    pub key: usize,
    pub iv: usize,
}

/// Parameters of an IKE derivation. The PRF input is the values of `keys`, followed by `data`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ike {
    pub prf: Prf,
    pub keys: Vec<BytesOrKey>,
    pub data: Vec<u8>,
    /// If true, the base key is the PRF input, and the values of `keys` followed by `data` form the PRF key. If false,
    /// the base key is the PRF key.
    pub data_as_key: bool,
    /// Default attributes of the derived key. If empty, the template must name the key type.
    pub default_template: Template,
}

/// The parameter of the SP 800-108 mechanisms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kdf {
    pub prf: Prf,
    pub fields: Vec<KdfField>,
    /// The IV of feedback mode.
    pub initial: Vec<u8>,
    /// Templates of the keys that are derived after the first.
    pub additional_keys: Vec<Template>,
    /// The length in bytes of each key in `additional_keys`. The session computes these from the templates before the
    /// derivation.
    pub lengths: Vec<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prf {
    Hmac(Hash),
    AesCmac,
    /// AES-XCBC-PRF-128, which only the IKE mechanisms use.
    AesXcbc,
}

impl Prf {
    /// The PRF's output length in bytes.
    pub fn length(self) -> usize {
        match self {
            Prf::Hmac(hash) => hash.length(),
            Prf::AesCmac | Prf::AesXcbc => 16,
        }
    }
}

/// A CK_PRF_DATA_PARAM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KdfField {
    /// The SP 800-108 iteration variable. It holds the counter's format in counter mode, and `None` in the feedback and
    /// double-pipeline modes.
    Iteration(Option<IntegerFormat>),
    Counter(IntegerFormat),
    Length {
        format: IntegerFormat,
        segments: bool,
    },
    Data(BytesOrKey),
}

impl KdfField {
    fn is_key(&self) -> bool {
        matches!(self, KdfField::Data(input) if input.is_key())
    }

    fn is_empty(&self) -> bool {
        matches!(self, KdfField::Iteration(None))
            || matches!(self, KdfField::Data(BytesOrKey::Bytes(bytes)) if bytes.is_empty())
    }
}

/// An IV, stored inline if it has at most 16 bytes, as most do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Iv {
    /// Holds the IV if it does not fit into the inline array `short`; otherwise empty.
    long: Vec<u8>,
    short: [u8; 16],
    length: u8,
    /// Whether the token generated this IV at random.
    generated: bool,
}

impl Iv {
    /// Sets an IV that the token generated.
    pub fn set_generated(&mut self, bytes: &[u8]) {
        self.set(bytes);
        self.generated = true;
    }

    pub(crate) fn is_generated(&self) -> bool {
        self.generated
    }

    /// Whether the caller supplied an IV of 12 zero bytes.
    pub fn is_zero(&self) -> bool {
        **self == [0; 12] && !self.generated
    }

    /// Overwrites the IV with `bytes`. This works in place because building a new `Iv` and then moving it is slower.
    pub fn set(&mut self, bytes: &[u8]) {
        self.generated = false;
        match self.short.get_mut(..bytes.len()) {
            Some(inline) => {
                inline.copy_from_slice(bytes);
                (self.length, self.long) = (bytes.len() as u8, Vec::new());
            }
            None => self.long = bytes.to_vec(),
        }
    }
}

impl From<&[u8]> for Iv {
    fn from(bytes: &[u8]) -> Self {
        let mut iv = Iv::default();
        iv.set(bytes);
        iv
    }
}

impl std::ops::Deref for Iv {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        if self.long.is_empty() { &self.short[..usize::from(self.length)] } else { &self.long }
    }
}
