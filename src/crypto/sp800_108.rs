//! The NIST SP 800-108r1 KDF (§4) in counter, feedback and double-pipeline mode. The caller specifies the fields of the
//! PRF input and their order.

use super::hash::Hmac;
use super::xcbc::Xcbc;
use super::{Secret, aes::Cmac};
use strongroom_base::error::{Error, Result};

/// A pseudo-random function with its key.
#[allow(clippy::large_enum_variant)] // Only one `KeyedPrf` exists per derivation, so the large variant wastes little memory.
pub enum KeyedPrf<'a> {
    Hmac(Hmac),
    /// AES-CMAC under this key of 16, 24 or 32 bytes.
    Cmac(&'a [u8]),
    /// AES-XCBC-MAC under this key of 16 bytes.
    Xcbc(&'a [u8]),
}

impl KeyedPrf<'_> {
    /// Returns the length in bytes of one PRF output, which PKCS#11 calls a segment.
    pub fn length(&self) -> usize {
        match self {
            KeyedPrf::Hmac(keyed) => keyed.length(),
            KeyedPrf::Cmac(_) | KeyedPrf::Xcbc(_) => 16,
        }
    }

    pub fn run(&self, data: &[u8]) -> Result<Secret> {
        let mut out = Secret::zeroed(self.length());
        self.run_into(data, &mut out).map(|()| out)
    }

    /// Writes the PRF's output to `out`, which has exactly its length.
    fn run_into(&self, data: &[u8], out: &mut [u8]) -> Result<()> {
        match self {
            KeyedPrf::Hmac(keyed) => {
                let mut state = keyed.clone();
                state.update(data);
                state.finish(out);
            }
            KeyedPrf::Cmac(key) => {
                let mut state = Cmac::new(key)?;
                state.update(data)?;
                out.copy_from_slice(&state.finish()?);
            }
            KeyedPrf::Xcbc(key) => {
                let mut state = Xcbc::new(key)?;
                state.update(data)?;
                out.copy_from_slice(&state.finish()?);
            }
        }
        Ok(())
    }
}

/// The encoding of an integer field: 1 to 8 bytes, big-endian unless `little_endian`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IntegerFormat {
    pub little_endian: bool,
    pub bytes: usize,
}

impl IntegerFormat {
    /// Appends the encoded number to `out`. Returns `KeySizeRange` if the number does not fit the field.
    fn encode(self, number: u64, out: &mut Vec<u8>) -> Result<()> {
        let bytes = number.to_be_bytes();
        let halves = 8usize.checked_sub(self.bytes).and_then(|zeros| bytes.split_at_checked(zeros));
        let (_, digits) =
            halves.filter(|(zeros, _)| zeros.iter().all(|byte| *byte == 0)).ok_or(Error::KeySizeRange)?;
        out.extend_from_slice(digits);
        if self.little_endian {
            let start = out.len() - digits.len();
            out[start..].reverse();
        }
        Ok(())
    }
}

/// One field of the PRF input.
#[derive(Clone, Copy)]
pub enum PrfInputField<'a> {
    /// The iteration counter, starting at 1.
    Counter(IntegerFormat),
    /// The chaining value from the previous iteration. Counter mode has none.
    Chain,
    /// The length of the derived key material in bits. It is the sum of the key lengths or, if `segments` is set, the
    /// total length of the PRF outputs used.
    Length {
        format: IntegerFormat,
        segments: bool,
    },
    Data(&'a [u8]),
}

pub enum Mode<'a> {
    Counter,
    /// Feedback mode with the given IV, which may be empty.
    Feedback(&'a [u8]),
    DoublePipeline,
}

/// The initial capacity of the PRF input buffer, in bytes. Most inputs fit.
const INPUT_CAPACITY: usize = 128;

/// Builds the PRF input for one iteration in `buffer`. If `chain` is `None`, the counter and chaining fields are left
/// out; the result is then the initial value for double-pipeline mode.
fn build_prf_input(
    buffer: &mut Vec<u8>,
    fields: &[PrfInputField],
    counter: u64,
    chain: Option<&[u8]>,
    bits: [u64; 2],
) -> Result<()> {
    buffer.clear();
    for field in fields {
        match (field, chain) {
            (PrfInputField::Counter(_) | PrfInputField::Chain, None) => {}
            // Fails if the iteration number overflows the counter field.
            (PrfInputField::Counter(format), _) => format.encode(counter, buffer)?,
            (PrfInputField::Chain, Some(chain)) => buffer.extend_from_slice(chain),
            (PrfInputField::Length { format, segments }, _) => {
                format.encode(bits[usize::from(*segments)], buffer)?
            }
            (PrfInputField::Data(data), _) => buffer.extend_from_slice(data),
        }
    }
    Ok(())
}

/// Derives one key for each entry of `lengths` (in bytes), and returns them concatenated. Each key starts at a new PRF
/// output block (PKCS#11 3.2 §6.42). Returns `KeySizeRange` if a counter or length does not fit its field.
pub fn derive(prf: &KeyedPrf, mode: &Mode, fields: &[PrfInputField], lengths: &[usize]) -> Result<Secret> {
    let segments: usize = lengths.iter().map(|length| length.div_ceil(prf.length())).sum();
    let bits = [lengths.iter().sum(), segments * prf.length()].map(|bytes: usize| 8 * bytes as u64);
    let mut out = Secret::zeroed(lengths.iter().sum());
    // The allocator wipes this buffer when it is freed.
    let mut buffer = Vec::with_capacity(INPUT_CAPACITY);
    let mut chain = match mode {
        Mode::Counter => Secret::default(),
        Mode::Feedback(initial) => Secret::from(*initial),
        Mode::DoublePipeline => {
            build_prf_input(&mut buffer, fields, 0, None, bits)?;
            Secret::from(&buffer[..])
        }
    };
    let (mut rest, mut counter) = (&mut out[..], 0);
    for length in lengths {
        let (key, after) = rest.split_at_mut(*length);
        for part in key.chunks_mut(prf.length()) {
            counter += 1;
            if matches!(mode, Mode::DoublePipeline) {
                chain = prf.run(&chain)?;
            }
            build_prf_input(&mut buffer, fields, counter, Some(&chain), bits)?;
            if part.len() == prf.length() && !matches!(mode, Mode::Feedback(_)) {
                prf.run_into(&buffer, part)?;
                continue;
            }
            let segment = prf.run(&buffer)?;
            part.copy_from_slice(&segment[..part.len()]);
            if matches!(mode, Mode::Feedback(_)) {
                chain = segment;
            }
        }
        rest = after;
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Hash;

    const COUNTER: IntegerFormat = IntegerFormat { little_endian: false, bytes: 2 };

    #[test]
    fn integer_encoding_rejects_overflow() {
        let encode = |format: IntegerFormat, number| {
            let mut out = vec![7];
            format.encode(number, &mut out).map(|()| out)
        };
        assert_eq!(encode(COUNTER, 0x1234), Ok(vec![7, 0x12, 0x34]));
        assert_eq!(encode(IntegerFormat { little_endian: true, ..COUNTER }, 0x1234), Ok(vec![7, 0x34, 0x12]));
        assert_eq!(encode(COUNTER, 0x1_0000), Err(Error::KeySizeRange));
        assert_eq!(
            encode(IntegerFormat { bytes: 8, ..COUNTER }, u64::MAX),
            Ok([&[7][..], &[0xff; 8]].concat())
        );
        assert_eq!(encode(IntegerFormat { bytes: 9, ..COUNTER }, 1), Err(Error::KeySizeRange));
    }

    /// Checks the example from PKCS#11: with HMAC-SHA-256, a 48-byte and a 16-byte key take three 32-byte PRF outputs
    /// (segments). The length field is 512 if it sums the keys' bits, and 768 if it sums the segments' bits.
    #[test]
    fn each_key_begins_with_a_segment() {
        let prf = KeyedPrf::Hmac(Hmac::new(Hash::Sha256, b"key"));
        for (segments, bits) in [(false, [2, 0]), (true, [3, 0])] {
            let fields =
                [PrfInputField::Counter(COUNTER), PrfInputField::Length { format: COUNTER, segments }];
            let derived = derive(&prf, &Mode::Counter, &fields, &[48, 16]).unwrap();
            let block = |counter| prf.run(&[&[0, counter], &bits[..]].concat()).unwrap();
            assert_eq!(derived[..48], [&block(1)[..], &block(2)[..16]].concat());
            assert_eq!(derived[48..], block(3)[..16]);
        }
    }

    #[test]
    fn counter_overflow_is_rejected() {
        let prf = KeyedPrf::Cmac(&[1; 16]);
        let fields = [PrfInputField::Counter(IntegerFormat { little_endian: false, bytes: 1 })];
        assert!(derive(&prf, &Mode::Counter, &fields, &[255 * 16]).is_ok());
        assert_eq!(derive(&prf, &Mode::Counter, &fields, &[255 * 16 + 1]).err(), Some(Error::KeySizeRange));
    }
}
