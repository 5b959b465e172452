//! The encoding and the encryption of SoftHSM2's `.object` files.
//!
//! Integers have 8 bytes, big-endian. A file is a generation number, and then an attribute type, a kind and a value for
//! each attribute, in ascending order of the types.

use std::collections::BTreeMap;
use strongroom_crypto::{Direction, Hash, Mode, Secret, aes};

pub(super) const DAMAGED: &str = "the file is truncated or damaged";
const MAX_ATTRIBUTES: usize = 256;
const BLOCK_LENGTH: usize = 16;

pub(super) enum StoredValue {
    Flag(bool),
    Number(u64),
    Bytes(Secret),
    Template(StoredAttributes),
    Mechanisms(Vec<u64>),
}

pub struct StoredAttributes {
    pub(super) values: BTreeMap<u64, StoredValue>,
}

impl StoredAttributes {
    pub fn parse(mut file: &[u8]) -> Result<StoredAttributes, String> {
        take_number(&mut file)
            .and_then(|_generation| parse_entries(file, false))
            .ok_or_else(|| DAMAGED.into())
    }

    pub(super) fn has(&self, kind: u64) -> bool {
        self.values.contains_key(&kind)
    }

    pub(super) fn flag(&self, kind: u64) -> bool {
        matches!(self.values.get(&kind), Some(StoredValue::Flag(true)))
    }

    pub(super) fn number(&self, kind: u64) -> Option<u64> {
        if let Some(StoredValue::Number(number)) = self.values.get(&kind) { Some(*number) } else { None }
    }

    pub(super) fn bytes(&self, kind: u64) -> &[u8] {
        if let Some(StoredValue::Bytes(bytes)) = self.values.get(&kind) { bytes } else { &[] }
    }
}

fn parse_entries(mut input: &[u8], is_nested: bool) -> Option<StoredAttributes> {
    let input = &mut input;
    let mut values = BTreeMap::new();
    while !input.is_empty() {
        let attribute = take_number(input)?;
        let value = match take_number(input)? {
            1 => StoredValue::Flag(*input.split_off_first()? != 0),
            2 => StoredValue::Number(take_number(input)?),
            3 => StoredValue::Bytes(take_bytes(input)?.into()),
            4 if !is_nested => StoredValue::Template(parse_entries(take_bytes(input)?, true)?),
            5 => StoredValue::Mechanisms(
                (0..take_number(input)?).map(|_| take_number(input)).collect::<Option<_>>()?,
            ),
            _ => return None,
        };
        if values.insert(attribute, value).is_some() || values.len() > MAX_ATTRIBUTES {
            return None;
        }
    }
    Some(StoredAttributes { values })
}

fn take_number(input: &mut &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(input.split_off(..8)?.try_into().ok()?))
}

fn take_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take_number(input)?).ok()?;
    input.split_off(..length)
}

/// A blob is a salt, and the master key encrypted under an iterated hash of the salt and the PIN. Only the padding and
/// three bytes confirm the PIN.
pub fn unwrap_master_key(blob: &[u8], pin: &[u8]) -> Option<Secret> {
    let (salt, encrypted) = blob.split_first_chunk::<8>()?;
    let mut key = Secret::from([salt, pin].concat());
    for _ in 0..1500 + u32::from(salt[7]) {
        key = Hash::Sha256.digest(&key).into();
    }
    decrypt(&key, encrypted)?.strip_prefix(b"RJR").filter(|key| key.len() == 32).map(Secret::from)
}

/// Decrypts an IV that is followed by AES-256-CBC with PKCS#7 padding.
pub(super) fn decrypt(key: &[u8], encrypted: &[u8]) -> Option<Secret> {
    let (iv, blocks) = encrypted.split_at_checked(BLOCK_LENGTH)?;
    if blocks.is_empty() || !blocks.len().is_multiple_of(BLOCK_LENGTH) {
        return None;
    }
    let mut plain = Secret::zeroed(blocks.len());
    aes::BlockCipher::new(Mode::Cbc, Direction::Decrypt, key, iv).ok()?.update(blocks, &mut plain).ok()?;
    let padding = *plain.last().filter(|length| (1..=BLOCK_LENGTH).contains(&usize::from(**length)))?;
    let length = plain.len() - usize::from(padding);
    if plain[length..].iter().any(|byte| *byte != padding) {
        return None;
    }
    plain.truncate(length);
    Some(plain)
}
