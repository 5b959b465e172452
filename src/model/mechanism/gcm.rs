//! AES-GCM (PKCS#11 3.2 §6.13.4).

use super::operation::buffer_input;
use super::params::Iv;
use super::{Key, Params, Transform};
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_crypto::aes::GcmStream;
use strongroom_crypto::{Direction, Hash, Secret};
use subtle::ConstantTimeEq;

/// Returns the length of the output for a whole message of `input` bytes. `tag_length` is in bytes too.
#[inline(always)]
pub fn gcm_output_length(direction: Direction, tag_length: usize, input: usize) -> usize {
    match direction {
        Direction::Encrypt => input + tag_length,
        Direction::Decrypt => input.saturating_sub(tag_length),
    }
}

/// A running AES-GCM encryption. A first, single-part message is encrypted directly with the key's cached cipher
/// context. Multi-part messages, and all messages after a restart, use the streaming context in the field `stream`.
pub struct GcmEncryption {
    key: Arc<Key>,
    /// The IV and additional data of the first message. Those of later messages go directly into `stream`.
    first_message: Option<(Iv, Vec<u8>)>,
    tag_length: usize,
    /// The streaming cipher context, which is reused across messages.
    stream: Option<GcmStream>,
    /// Whether the stream has been initialised for the current message.
    is_started: bool,
}

/// The parameters of an AES-GCM message, borrowed from the caller.
#[derive(Clone, Copy)]
pub struct GcmParams<'a> {
    pub iv: &'a [u8],
    pub aad: &'a [u8],
    pub tag_bits: usize,
}

impl GcmEncryption {
    /// Begins the next message after [`Transform::clear`]. Returns false if the parameters are invalid, or if the IV is
    /// all zeros: such an IV has rules of its own, which only a new operation applies.
    #[inline(always)]
    pub fn begin_message(&mut self, GcmParams { iv, aad, tag_bits }: GcmParams<'_>) -> bool {
        if check_gcm_params(iv, tag_bits).is_err() || *iv == [0; 12] {
            return false;
        }
        self.tag_length = tag_bits / 8;
        let Ok(key) = self.key.gcm() else { return false };
        self.is_started = match &mut self.stream {
            Some(stream) => key.restart_seal(stream, iv, aad).is_ok(),
            none => key.start_seal(iv, aad).map(|stream| *none = Some(stream)).is_ok(),
        };
        self.is_started
    }

    fn stream(&mut self) -> Result<&mut GcmStream> {
        if let Some((iv, aad)) = self.first_message.take() {
            self.stream = Some(self.key.gcm()?.start_seal(&iv, &aad)?);
            self.is_started = true;
        }
        self.stream.as_mut().filter(|_| self.is_started).ok_or(Error::GeneralError)
    }

    #[inline(never)]
    fn seal_first_message(&mut self, input: &[u8], out: &mut [u8]) -> Result<()> {
        let (iv, aad) = self.first_message.take().ok_or(Error::GeneralError)?;
        self.key.gcm()?.seal(&iv, &aad, self.tag_length, input, out)
    }
}

impl Transform for GcmEncryption {
    fn update_length(&self, input: usize) -> usize {
        input
    }
    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        self.stream()?.update(input, &mut out[..input.len()])?;
        Ok(input.len())
    }
    fn finish_length(&self) -> usize {
        self.tag_length
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        let tag = self.stream()?.tag()?;
        out[..self.tag_length].copy_from_slice(&tag[..self.tag_length]);
        Ok(self.tag_length)
    }
    #[inline(always)]
    fn one_shot_length(&self, input: usize) -> usize {
        gcm_output_length(Direction::Encrypt, self.tag_length, input)
    }
    #[inline(always)]
    fn one_shot(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        let length = input.len() + self.tag_length;
        let out = &mut out[..length];
        match &mut self.stream {
            Some(stream) if self.is_started => stream.seal(input, out)?,
            _ => self.seal_first_message(input, out)?,
        }
        Ok(length)
    }
    #[inline(always)]
    fn clear(&mut self) -> bool {
        self.is_started = false;
        self.first_message.is_none()
    }
    fn restart(&mut self, params: &mut Params) -> bool {
        let Params::Gcm { iv, aad, tag_bits } = params else { return false };
        self.begin_message(GcmParams { iv, aad, tag_bits: *tag_bits })
    }
    fn as_gcm_encryption(&mut self) -> Option<&mut GcmEncryption> {
        Some(self)
    }
}

#[inline(always)]
pub(super) fn check_gcm_params(iv: &[u8], tag_bits: usize) -> Result<()> {
    if iv.is_empty() || !matches!(tag_bits, 32 | 64 | 96 | 104 | 112 | 120 | 128) {
        return Err(Error::MechanismParamInvalid
            .because("AES-GCM needs an IV, and a tag of 32, 64, or 96 to 128 bits"));
    }
    Ok(())
}

/// A GCM decryption. It releases no plaintext before the tag is verified, so it either buffers its input or takes it in
/// two passes.
struct GcmDecryption {
    key: Arc<Key>,
    iv: Iv,
    aad: Vec<u8>,
    tag_length: usize,
    parts: Vec<u8>,
    two_pass: Option<Box<TwoPassDecryption>>,
}

/// A two-pass decryption: the first pass verifies the tag, and the second returns the plaintext.
struct TwoPassDecryption {
    /// A GCM stream that encrypts zeros to produce the keystream for decryption.
    stream: GcmStream,
    /// A second GCM stream that re-encrypts the plaintext to compute the expected tag.
    tag_stream: GcmStream,
    /// The SHA-256 hash of each ciphertext part from the first pass, used to check that the second pass receives the
    /// same parts.
    hashes: Vec<Vec<u8>>,
    /// The number of parts decrypted in the second pass.
    parts_decrypted: usize,
    is_verified: bool,
}

impl TwoPassDecryption {
    fn new(key: &Key, iv: &Iv, aad: &[u8]) -> Result<TwoPassDecryption> {
        let (stream, again) = (key.gcm()?.start_seal(iv, aad)?, key.gcm()?.start_seal(iv, aad)?);
        Ok(TwoPassDecryption {
            stream,
            tag_stream: again,
            hashes: Vec::new(),
            parts_decrypted: 0,
            is_verified: false,
        })
    }

    fn decrypt(&mut self, part: &[u8], out: &mut [u8]) -> Result<()> {
        const ZEROS: [u8; 1 << 14] = [0; 1 << 14];
        for (sealed, out) in part.chunks(ZEROS.len()).zip(out.chunks_mut(ZEROS.len())) {
            self.stream.update(&ZEROS[..sealed.len()], out)?;
            out.iter_mut().zip(sealed).for_each(|(out, sealed)| *out ^= sealed);
        }
        Ok(())
    }

    fn authenticate_ciphertext_part(&mut self, part: &[u8]) -> Result<()> {
        let (mut plain, mut sealed) = (Secret::zeroed(part.len()), vec![0; part.len()]);
        self.decrypt(part, &mut plain)?;
        self.tag_stream.update(&plain, &mut sealed)?;
        self.hashes.push(Hash::Sha256.digest(part));
        Ok(())
    }

    fn decrypt_verified_part(&mut self, part: &[u8], out: &mut [u8]) -> Result<()> {
        let is_same =
            self.hashes.get(self.parts_decrypted).is_some_and(|hash| *hash == Hash::Sha256.digest(part));
        if !(self.is_verified && is_same) {
            return Err(Error::EncryptedDataInvalid);
        }
        self.parts_decrypted += 1;
        self.decrypt(part, out)
    }
}

impl Transform for GcmDecryption {
    fn update_length(&self, input: usize) -> usize {
        if self.two_pass.is_some() { input } else { 0 }
    }
    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        match &mut self.two_pass {
            Some(two_pass) => {
                two_pass.decrypt_verified_part(input, &mut out[..input.len()]).map(|()| input.len())
            }
            None => buffer_input(&mut self.parts, input).map(|()| 0),
        }
    }
    fn finish_length(&self) -> usize {
        self.one_shot_length(self.parts.len())
    }
    fn finish(&mut self, out: &mut [u8]) -> Result<usize> {
        match &self.two_pass {
            Some(two_pass) if two_pass.parts_decrypted == two_pass.hashes.len() => Ok(0),
            Some(_) => Err(Error::EncryptedDataLenRange),
            None => {
                let parts = std::mem::take(&mut self.parts);
                self.one_shot(&parts, out)
            }
        }
    }
    fn one_shot_length(&self, input: usize) -> usize {
        gcm_output_length(Direction::Decrypt, self.tag_length, input)
    }
    fn one_shot(&mut self, input: &[u8], out: &mut [u8]) -> Result<usize> {
        let length = input.len().checked_sub(self.tag_length).ok_or(Error::EncryptedDataLenRange)?;
        self.key.gcm()?.open(&self.iv, &self.aad, self.tag_length, input, &mut out[..length])?;
        Ok(length)
    }
    fn authenticate_part(&mut self, part: &[u8]) -> Result<()> {
        if !self.parts.is_empty() || self.two_pass.as_ref().is_some_and(|two_pass| two_pass.is_verified) {
            return Err(Error::OperationActive);
        }
        if self.two_pass.is_none() {
            self.two_pass = Some(Box::new(TwoPassDecryption::new(&self.key, &self.iv, &self.aad)?));
        }
        self.two_pass
            .as_mut()
            .map_or(Err(Error::GeneralError), |two_pass| two_pass.authenticate_ciphertext_part(part))
    }
    fn verify_tag(&mut self, tag: &[u8]) -> Result<()> {
        let two_pass = self.two_pass.as_mut().ok_or(Error::OperationNotInitialized)?;
        let expected_tag = two_pass.tag_stream.tag()?;
        if tag.len() != self.tag_length || !bool::from(expected_tag[..self.tag_length].ct_eq(tag)) {
            return Err(Error::EncryptedDataInvalid);
        }
        self.key.gcm()?.restart_seal(&mut two_pass.stream, &self.iv, &self.aad)?;
        two_pass.is_verified = true;
        Ok(())
    }
}

pub(super) fn gcm(key: Arc<Key>, params: Params, direction: Direction) -> Result<Box<dyn Transform>> {
    let Params::Gcm { iv, aad, tag_bits } = params else { return Err(Error::MechanismParamInvalid) };
    check_gcm_params(&iv, tag_bits)?;
    let tag_length = tag_bits / 8;
    Ok(match direction {
        Direction::Encrypt => Box::new(GcmEncryption {
            key,
            first_message: Some((iv, aad)),
            tag_length,
            stream: None,
            is_started: false,
        }),
        Direction::Decrypt => {
            Box::new(GcmDecryption { key, iv, aad, tag_length, parts: Vec::new(), two_pass: None })
        }
    })
}

/// Starts AES-GCM for data encryption or decryption (not key wrapping). An all-zero IV is accepted at most once per
/// key: programs written for AWS CloudHSM pass it with every message, expecting the token to replace it, and would
/// otherwise reuse the nonce.
pub(super) fn start_gcm_for_data(
    key: Arc<Key>,
    params: Params,
    direction: Direction,
) -> Result<Box<dyn Transform>> {
    if direction == Direction::Encrypt && params.has_zero_iv() {
        key.claim_zero_iv()?;
    }
    gcm(key, params, direction)
}
