//! The supported key algorithms, and the conversion of public keys to CNG blobs and PKCS#11 templates.

use crate::Result;
use cryptoki_sys::*;
use strongroom_model::object::{Template, Value};
use windows_sys::Win32::Foundation::{NTE_BAD_TYPE, NTE_NOT_SUPPORTED};
use windows_sys::Win32::Security::Cryptography::*;

pub(crate) struct CngAlgorithm {
    pub name: &'static str,
    pub group: &'static str,
    /// The curve's CNG name and its CKA_EC_PARAMS. Both are empty for RSA.
    pub curve: (&'static str, &'static [u8]),
    /// Key lengths in bits: minimum, maximum, increment and default, as in `NCRYPT_SUPPORTED_LENGTHS`.
    pub lengths: [u32; 4],
    /// The magic number at the start of a public key blob.
    magic: u32,
}

const fn ecdsa(
    name: &'static str,
    curve: (&'static str, &'static [u8]),
    bits: u32,
    magic: u32,
) -> CngAlgorithm {
    CngAlgorithm { name, group: "ECDSA", curve, lengths: [bits, bits, 0, bits], magic }
}

pub(crate) static ALGORITHMS: [CngAlgorithm; 4] = [
    CngAlgorithm {
        name: "RSA",
        group: "RSA",
        curve: ("", &[]),
        lengths: [2048, 8192, 1024, 2048],
        magic: BCRYPT_RSAPUBLIC_MAGIC,
    },
    ecdsa(
        "ECDSA_P256",
        ("nistP256", b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07"),
        256,
        BCRYPT_ECDSA_PUBLIC_P256_MAGIC,
    ),
    ecdsa("ECDSA_P384", ("nistP384", b"\x06\x05\x2b\x81\x04\x00\x22"), 384, BCRYPT_ECDSA_PUBLIC_P384_MAGIC),
    ecdsa("ECDSA_P521", ("nistP521", b"\x06\x05\x2b\x81\x04\x00\x23"), 521, BCRYPT_ECDSA_PUBLIC_P521_MAGIC),
];

/// Returns whether `name` is the generic CNG algorithm `ECDSA`, for which the caller sets the curve later as a key
/// property.
pub(crate) fn is_generic(name: &str) -> bool {
    name.eq_ignore_ascii_case("ECDSA")
}

impl CngAlgorithm {
    /// Looks up an algorithm by its CNG name. The generic `ECDSA` selects the default curve, P-256.
    pub(crate) fn from_name(name: &str) -> Result<&'static CngAlgorithm> {
        let name = if is_generic(name) { "ECDSA_P256" } else { name };
        ALGORITHMS.iter().find(|algorithm| algorithm.name.eq_ignore_ascii_case(name)).ok_or(NTE_NOT_SUPPORTED)
    }

    /// Returns the ECDSA algorithm for a curve. Windows has two names for each curve, such as `nistP256` and `secP256r1`.
    pub(crate) fn with_curve(curve: &str) -> Result<&'static CngAlgorithm> {
        let has_curve = |algorithm: &&CngAlgorithm| {
            let names = [algorithm.curve.0, &format!("secP{}r1", algorithm.lengths[0])];
            !algorithm.is_rsa() && names.iter().any(|name| name.eq_ignore_ascii_case(curve))
        };
        ALGORITHMS.iter().find(has_curve).ok_or(NTE_NOT_SUPPORTED)
    }

    /// Returns the algorithm for a CKA_KEY_TYPE and CKA_EC_PARAMS, or `None` if the provider does not support it.
    pub(crate) fn from_key_type(key_type: u64, curve: &[u8]) -> Option<&'static CngAlgorithm> {
        ALGORITHMS.iter().find(|algorithm| algorithm.key_type() == key_type && algorithm.curve.1 == curve)
    }

    pub(crate) fn is_rsa(&self) -> bool {
        self.curve.1.is_empty()
    }

    fn key_type(&self) -> u64 {
        if self.is_rsa() { CKK_RSA } else { CKK_EC }
    }

    pub(crate) fn operations(&self) -> u32 {
        NCRYPT_SIGNATURE_OPERATION | if self.is_rsa() { NCRYPT_ASYMMETRIC_ENCRYPTION_OPERATION } else { 0 }
    }

    /// Returns the key pair generation mechanism, and the attribute of the public template that sets the key length or the
    /// curve.
    pub(crate) fn generation_mechanism(&self, bits: u32) -> (u64, (u64, Value)) {
        match self.is_rsa() {
            true => (CKM_RSA_PKCS_KEY_PAIR_GEN, (CKA_MODULUS_BITS, Value::Ulong(bits.into()))),
            false => (CKM_EC_KEY_PAIR_GEN, (CKA_EC_PARAMS, Value::Bytes(self.curve.1.to_vec()))),
        }
    }
}

pub(crate) struct CngPublicKey {
    pub algorithm: &'static CngAlgorithm,
    /// For RSA the public exponent and the modulus, for ECDSA the x and y coordinates. All are big-endian.
    parts: [Vec<u8>; 2],
}

impl CngPublicKey {
    /// Builds a public key from its components. An RSA key uses `exponent` and `modulus`. An EC key uses the point at
    /// the end of `info`, a DER SubjectPublicKeyInfo. Returns `None` if a component is missing.
    pub(crate) fn new(
        algorithm: &'static CngAlgorithm,
        (exponent, modulus): (&[u8], &[u8]),
        info: &[u8],
    ) -> Option<CngPublicKey> {
        let without_zeros = |number: &[u8]| number.iter().copied().skip_while(|byte| *byte == 0).collect();
        let parts: [Vec<u8>; 2] = if algorithm.is_rsa() {
            [exponent, modulus].map(without_zeros)
        } else {
            let length = algorithm.lengths[0].div_ceil(8) as usize;
            let (x, y) = info.get(info.len().checked_sub(2 * length)?..)?.split_at(length);
            [x.to_vec(), y.to_vec()]
        };
        parts.iter().all(|part| !part.is_empty()).then_some(CngPublicKey { algorithm, parts })
    }

    pub(crate) fn bits(&self) -> u32 {
        match &self.parts[1][..] {
            modulus @ [first, ..] if self.algorithm.is_rsa() => {
                8 * modulus.len() as u32 - first.leading_zeros()
            }
            _ => self.algorithm.lengths[0],
        }
    }

    /// The length of a signature or a ciphertext, in bytes.
    pub(crate) fn output_length(&self) -> usize {
        self.parts[1].len() * if self.algorithm.is_rsa() { 1 } else { 2 }
    }

    /// Encodes the key as a blob of the given type, for `NCryptExportKey`.
    pub(crate) fn to_blob(&self, blob_type: &str) -> Result<Vec<u8>> {
        let words = |words: &[u32]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<u8>>();
        let ([first, second], magic) = (&self.parts, self.algorithm.magic);
        let header = match (blob_type, self.algorithm.is_rsa()) {
            ("PUBLICBLOB" | "RSAPUBLICBLOB", true) => {
                words(&[magic, self.bits(), first.len() as u32, second.len() as u32, 0, 0])
            }
            ("PUBLICBLOB" | "ECCPUBLICBLOB", false) => words(&[magic, first.len() as u32]),
            // The legacy CryptoAPI format, which stores its numbers little-endian.
            ("CAPIPUBLICBLOB", true) if first.len() <= 4 => {
                let exponent = first.iter().fold(0, |number, byte| number << 8 | u32::from(*byte));
                let header = words(&[
                    PUBLICKEYBLOB | CUR_BLOB_VERSION << 8,
                    CALG_RSA_KEYX,
                    magic,
                    self.bits(),
                    exponent,
                ]);
                return Ok(header.into_iter().chain(second.iter().rev().copied()).collect());
            }
            ("RSAPUBLICBLOB" | "ECCPUBLICBLOB" | "CAPIPUBLICBLOB", _) => return Err(NTE_BAD_TYPE),
            _ => return Err(NTE_NOT_SUPPORTED),
        };
        Ok([&header[..], first, second].concat())
    }

    /// Returns the template of a session object with this public key, for verification and encryption.
    pub(crate) fn template(&self) -> Template {
        let ([first, second], bytes) = (&self.parts, |bytes: &[u8]| Value::Bytes(bytes.to_vec()));
        let mut template = vec![
            (CKA_CLASS, Value::Ulong(CKO_PUBLIC_KEY)),
            (CKA_KEY_TYPE, Value::Ulong(self.algorithm.key_type())),
            (CKA_VERIFY, Value::Bool(true)),
        ];
        if self.algorithm.is_rsa() {
            let numbers = [(CKA_PUBLIC_EXPONENT, bytes(first)), (CKA_MODULUS, bytes(second))];
            template.extend(numbers.into_iter().chain([(CKA_ENCRYPT, Value::Bool(true))]));
        } else {
            let point = [&[4][..], first, second].concat();
            template.extend([(CKA_EC_PARAMS, bytes(self.algorithm.curve.1)), (CKA_EC_POINT, bytes(&point))]);
        }
        template
    }
}
