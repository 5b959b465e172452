//! Data types and parameter checks that both backends share.

use super::Secret;

/// Which way a cipher runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Encrypt,
    Decrypt,
}

/// Unpadded AES modes (SP 800-38A). `Ctr` specifies how many low bits of the block are the counter (1..=128). The last
/// four are the feedback modes: CFB with 128-, 8- and 1-bit segments, and OFB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Ecb,
    Cbc,
    Ctr { counter_bits: u32 },
    Cfb128,
    Cfb8,
    Cfb1,
    Ofb,
}

/// The three forms of EdDSA (RFC 8032 §5), with their contexts of at most 255 bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EdScheme {
    Pure,
    /// Ed25519ctx (not in a build without AWS-LC), and Ed448 with a context.
    Context(Vec<u8>),
    /// Ed25519ph and Ed448ph: the message is hashed first.
    Prehash(Vec<u8>),
}

/// An RSA public key: big-endian, no leading zeros.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RsaPublic {
    pub modulus: Vec<u8>,
    pub public_exponent: Vec<u8>,
}

/// A whole RSA private key (PKCS#11 3.2 §6.1.3): big-endian, no leading zeros.
#[derive(Clone, Debug)]
pub struct RsaParts {
    pub public: RsaPublic,
    pub private_exponent: Secret,
    pub prime_1: Secret,
    pub prime_2: Secret,
    pub exponent_1: Secret,
    pub exponent_2: Secret,
    pub coefficient: Secret,
}

impl RsaParts {
    /// Derives the secret from which PKCS#1 v1.5 implicit rejection generates its fake plaintexts. It depends only on
    /// the private exponent, so the same bad ciphertext always gives the same result.
    pub(super) fn rejection_key(&self) -> [u8; 32] {
        super::hash::Hmac::sha256(&self.private_exponent, &[b"implicit rejection"])
    }
}

/// Checks the AES-CCM parameters (SP 800-38C): a nonce of 7 to 13 bytes, an even tag length from 4 to 16, and a data
/// length that fits the length field, which has 15 bytes minus the nonce length.
pub(super) fn check_ccm(
    nonce: &[u8],
    tag_length: usize,
    length: usize,
) -> strongroom_base::error::Result<()> {
    use strongroom_base::error::Error;
    if !(7..=13).contains(&nonce.len()) || !matches!(tag_length, 4 | 6 | 8 | 10 | 12 | 14 | 16) {
        return Err(Error::MechanismParamInvalid);
    }
    // Limit the length to 31 bits in both backends, because AWS-LC takes it as a C `int`.
    let bits = (8 * (15 - nonce.len())).min(31);
    if length >> bits == 0 { Ok(()) } else { Err(Error::DataLenRange) }
}

/// Checks XTS's limits (SP 800-38E): two keys that differ, and a data unit of one to 2^20 blocks.
pub(super) fn check_xts(key: &[u8], length: usize) -> strongroom_base::error::Result<()> {
    use strongroom_base::error::Error;
    if !is_xts_key(key) {
        return Err(Error::KeySizeRange);
    }
    if (16..=16 << 20).contains(&length) { Ok(()) } else { Err(Error::DataLenRange) }
}

/// Returns whether `key` is a valid AES-XTS key: 32 or 64 bytes, with two different halves. Equal halves would be
/// insecure (FIPS 140-3 IG C.I).
pub fn is_xts_key(key: &[u8]) -> bool {
    use subtle::ConstantTimeEq;
    let (first, second) = key.split_at(key.len() / 2);
    matches!(key.len(), 32 | 64) && !bool::from(first.ct_eq(second))
}

/// How many bytes a cipher may process: in CTR mode until its counter would wrap, in other modes without limit.
pub(super) fn bytes_until_counter_wrap(mode: Mode, iv: &[u8]) -> u128 {
    let Mode::Ctr { counter_bits } = mode else { return u128::MAX };
    let mut block = [0; 16];
    block.copy_from_slice(iv);
    let mask = if counter_bits >= 128 { u128::MAX } else { (1 << counter_bits) - 1 };
    (mask - (u128::from_be_bytes(block) & mask)).saturating_add(1).saturating_mul(16)
}
