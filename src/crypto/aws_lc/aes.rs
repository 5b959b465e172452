//! AES-128/192/256 through AWS-LC: unpadded block modes, GCM and CMAC. CCM, key wrap and XTS are in submodules.

pub mod ccm;
pub mod key_wrap;
pub mod xts;

use super::{check, not_null, owned};
use crate::roles::Probe;
use crate::{Direction, Mode, Secret};
use aws_lc_sys as aws;
use std::ptr::{null, null_mut};
use strongroom_base::error::{Code, Error, Result};

owned!(
    /// An EVP_CIPHER_CTX.
    CipherContext,
    aws::EVP_CIPHER_CTX,
    aws::EVP_CIPHER_CTX_free
);
owned!(
    /// An EVP_AEAD_CTX.
    AeadContext,
    aws::EVP_AEAD_CTX,
    aws::EVP_AEAD_CTX_free
);
owned!(
    /// A CMAC_CTX.
    CmacContext,
    aws::CMAC_CTX,
    aws::CMAC_CTX_free
);

// SAFETY: a context is used by one thread at a time through `&mut`.
unsafe impl Send for CipherContext {}
// SAFETY: a CMAC context is used by one thread at a time through `&mut`.
unsafe impl Send for CmacContext {}
// SAFETY: sealing and opening read an EVP_AEAD_CTX and change nothing in it.
unsafe impl Send for AeadContext {}
// SAFETY: encryption and decryption only read the EVP_AEAD_CTX, so threads can share it.
unsafe impl Sync for AeadContext {}

/// The most bytes that are passed to AWS-LC at once, whose lengths are C ints.
const MAX_CHUNK: usize = 1 << 30;

/// Selects one of `choices` by the key's length (16, 24 or 32 bytes), or returns `KeySizeRange`.
fn select_by_key_length<T>(key: &[u8], choices: [T; 3]) -> Result<T> {
    let [short, middle, long] = choices;
    match key.len() {
        16 => Ok(short),
        24 => Ok(middle),
        32 => Ok(long),
        _ => Err(Error::KeySizeRange),
    }
}

impl CipherContext {
    fn new() -> Result<Self> {
        // SAFETY: allocates; NULL is checked.
        not_null(unsafe { aws::EVP_CIPHER_CTX_new() }, Code::HostMemory).map(Self)
    }

    /// Processes `input` into `out` of the same length, in chunks that fit a C int.
    #[inline(always)]
    fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<()> {
        if input.len() != out.len() {
            return Err(Error::GeneralError);
        }
        if !(1..=MAX_CHUNK).contains(&input.len()) {
            return self.update_in_chunks(input, out);
        }
        let mut written = 0;
        // SAFETY: unpadded modes write exactly as many bytes as they read.
        let code = unsafe {
            let (data, length) = (input.as_ptr(), input.len() as i32);
            aws::EVP_CipherUpdate(self.get(), out.as_mut_ptr(), &mut written, data, length)
        };
        check(code, Code::FunctionFailed)
    }

    #[cold]
    #[inline(never)]
    fn update_in_chunks(&mut self, input: &[u8], out: &mut [u8]) -> Result<()> {
        let mut chunks = input.chunks(MAX_CHUNK).zip(out.chunks_mut(MAX_CHUNK));
        chunks.try_for_each(|(input, out)| self.update(input, out))
    }
}

/// A running unpadded cipher. The caller takes care of padding and incomplete blocks.
pub struct BlockCipher {
    context: CipherContext,
    /// In CTR mode, the number of bytes that can still be processed before the counter wraps.
    remaining: u128,
    probe: Probe,
}

impl BlockCipher {
    /// Starts a cipher. `key` has 16, 24 or 32 bytes (otherwise `KeySizeRange`); `iv` has 16 bytes, or none for ECB.
    pub fn new(mode: Mode, direction: Direction, key: &[u8], iv: &[u8]) -> Result<Self> {
        if iv.len() != if mode == Mode::Ecb { 0 } else { 16 } {
            return Err(Error::MechanismParamInvalid);
        }
        // SAFETY: these functions only return pointers to AWS-LC's static cipher descriptions.
        let cipher = unsafe {
            match mode {
                Mode::Ecb => select_by_key_length(
                    key,
                    [aws::EVP_aes_128_ecb(), aws::EVP_aes_192_ecb(), aws::EVP_aes_256_ecb()],
                )?,
                Mode::Cbc => select_by_key_length(
                    key,
                    [aws::EVP_aes_128_cbc(), aws::EVP_aes_192_cbc(), aws::EVP_aes_256_cbc()],
                )?,
                Mode::Ctr { .. } => select_by_key_length(
                    key,
                    [aws::EVP_aes_128_ctr(), aws::EVP_aes_192_ctr(), aws::EVP_aes_256_ctr()],
                )?,
                Mode::Cfb128 => select_by_key_length(
                    key,
                    [aws::EVP_aes_128_cfb128(), aws::EVP_aes_192_cfb128(), aws::EVP_aes_256_cfb128()],
                )?,
                Mode::Cfb1 => select_by_key_length(
                    key,
                    [aws::EVP_aes_128_cfb1(), aws::EVP_aes_192_cfb1(), aws::EVP_aes_256_cfb1()],
                )?,
                Mode::Cfb8 => select_by_key_length(
                    key,
                    [aws::EVP_aes_128_cfb8(), aws::EVP_aes_192_cfb8(), aws::EVP_aes_256_cfb8()],
                )?,
                Mode::Ofb => select_by_key_length(
                    key,
                    [aws::EVP_aes_128_ofb(), aws::EVP_aes_192_ofb(), aws::EVP_aes_256_ofb()],
                )?,
            }
        };
        let context = CipherContext::new()?;
        let encrypt = i32::from(direction == Direction::Encrypt);
        // SAFETY: key and IV have the lengths that the cipher expects (checked above).
        unsafe {
            let iv = if iv.is_empty() { null() } else { iv.as_ptr() };
            let code = aws::EVP_CipherInit_ex(context.get(), cipher, null_mut(), key.as_ptr(), iv, encrypt);
            check(code, Code::FunctionFailed)?;
            check(aws::EVP_CIPHER_CTX_set_padding(context.get(), 0), Code::FunctionFailed)?;
        }
        let probe = Probe::new("AES", key);
        probe.message(iv);
        Ok(Self { context, remaining: crate::types::bytes_until_counter_wrap(mode, iv), probe })
    }

    /// Processes `input` into `out` of the same length; whole blocks in ECB and CBC. Returns `DataLenRange` if a CTR
    /// counter would wrap within `counter_bits`.
    pub fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<()> {
        self.remaining = self.remaining.checked_sub(input.len() as u128).ok_or(Error::DataLenRange)?;
        self.probe.message(input);
        self.context.update(input, out)
    }
}

/// A prepared AES-GCM key. Any number of threads can use it at once for one-shot calls.
pub struct GcmKey {
    /// The context for a full-length tag of 16 bytes.
    context: AeadContext,
    key: Secret,
    probe: Probe,
}

impl GcmKey {
    pub fn new(key: &[u8]) -> Result<Self> {
        Ok(Self {
            context: Self::context(key, 16)?,
            key: Secret::from(key),
            probe: Probe::new("AES-GCM", key),
        })
    }

    fn context(key: &[u8], tag_length: usize) -> Result<AeadContext> {
        // SAFETY: the AEAD descriptions are static, and the key has the length that the selected AEAD expects.
        unsafe {
            let aeads =
                [aws::EVP_aead_aes_128_gcm(), aws::EVP_aead_aes_192_gcm(), aws::EVP_aead_aes_256_gcm()];
            let context =
                aws::EVP_AEAD_CTX_new(select_by_key_length(key, aeads)?, key.as_ptr(), key.len(), tag_length);
            not_null(context, Code::MechanismParamInvalid).map(AeadContext)
        }
    }

    /// Encrypts `plain` into `out`, which receives the ciphertext followed by a tag of `tag_length` (4..=16) bytes.
    /// `iv` must not be empty.
    pub fn seal(&self, iv: &[u8], aad: &[u8], tag_length: usize, plain: &[u8], out: &mut [u8]) -> Result<()> {
        if tag_length != 16 {
            let out = out.get_mut(..plain.len() + tag_length).ok_or(Error::GeneralError)?;
            return self.start_seal(iv, aad)?.seal(plain, out);
        }
        self.probe.messages([iv, aad, plain]);
        let mut written = 0;
        // SAFETY: all lengths are those of the slices; AWS-LC checks the output capacity.
        let code = unsafe {
            let (nonce, data, extra) = (iv.as_ptr(), plain.as_ptr(), aad.as_ptr());
            let (context, capacity) = (self.context.get(), out.len());
            let target = out.as_mut_ptr();
            aws::EVP_AEAD_CTX_seal(
                context,
                target,
                &mut written,
                capacity,
                nonce,
                iv.len(),
                data,
                plain.len(),
                extra,
                aad.len(),
            )
        };
        check(code, Code::FunctionFailed)
    }

    /// Verifies and decrypts `input`, the ciphertext followed by the tag, into `out` of the ciphertext's length. On
    /// `EncryptedDataInvalid`, `out` is zeroed.
    pub fn open(&self, iv: &[u8], aad: &[u8], tag_length: usize, input: &[u8], out: &mut [u8]) -> Result<()> {
        self.probe.messages([iv, aad, input]);
        let special = if tag_length == 16 { None } else { Some(Self::context(&self.key, tag_length)?) };
        let context = special.as_ref().unwrap_or(&self.context);
        let mut written = 0;
        // SAFETY: each pointer is passed with the length of its slice, and AWS-LC checks the output capacity.
        let code = unsafe {
            let (nonce, data, extra) = (iv.as_ptr(), input.as_ptr(), aad.as_ptr());
            let (context, capacity) = (context.get(), out.len());
            let target = out.as_mut_ptr();
            aws::EVP_AEAD_CTX_open(
                context,
                target,
                &mut written,
                capacity,
                nonce,
                iv.len(),
                data,
                input.len(),
                extra,
                aad.len(),
            )
        };
        check(code, Code::EncryptedDataInvalid).inspect_err(|_| out.fill(0))
    }

    /// Starts a multi-part encryption, which produces the same ciphertext as `seal`.
    pub fn start_seal(&self, iv: &[u8], aad: &[u8]) -> Result<GcmStream> {
        let mut stream =
            GcmStream { context: CipherContext::new()?, iv_length: 12, probe: self.probe.clone() };
        // SAFETY: the cipher descriptions are static, and the key has the length that the selected cipher expects.
        unsafe {
            let ciphers = [aws::EVP_aes_128_gcm(), aws::EVP_aes_192_gcm(), aws::EVP_aes_256_gcm()];
            let (raw, cipher) = (stream.context.get(), select_by_key_length(&self.key, ciphers)?);
            let code = aws::EVP_EncryptInit_ex(raw, cipher, null_mut(), self.key.as_ptr(), null());
            check(code, Code::MechanismParamInvalid)?;
        }
        self.restart_seal(&mut stream, iv, aad)?;
        Ok(stream)
    }

    /// Starts a new encryption on an existing `stream`, which must come from this key's [`GcmKey::start_seal`]. For
    /// short messages, this call followed by [`GcmStream::seal`] is faster than `GcmKey::seal`.
    #[inline(always)]
    pub fn restart_seal(&self, stream: &mut GcmStream, iv: &[u8], aad: &[u8]) -> Result<()> {
        self.probe.messages([iv, aad]);
        let (raw, failed) = (stream.context.get(), Code::MechanismParamInvalid);
        // SAFETY: each pointer is passed with the length of its slice. A NULL output marks the input as additional
        // data.
        unsafe {
            if iv.len() != stream.iv_length {
                let length = i32::try_from(iv.len()).map_err(|_| Error::new(failed))?;
                let code = aws::EVP_CIPHER_CTX_ctrl(raw, aws::EVP_CTRL_AEAD_SET_IVLEN, length, null_mut());
                check(code, failed)?;
                stream.iv_length = iv.len();
            }
            check(aws::EVP_EncryptInit_ex(raw, null(), null_mut(), null(), iv.as_ptr()), failed)?;
            for piece in aad.chunks(MAX_CHUNK) {
                let mut written = 0;
                let (data, length) = (piece.as_ptr(), piece.len() as i32);
                check(aws::EVP_EncryptUpdate(raw, null_mut(), &mut written, data, length), failed)?;
            }
        }
        Ok(())
    }
}

/// A multi-part GCM encryption in progress. There is no multi-part decryption: callers buffer the ciphertext and pass
/// all of it to `GcmKey::open`.
pub struct GcmStream {
    context: CipherContext,
    iv_length: usize,
    probe: Probe,
}

impl GcmStream {
    /// Encrypts a whole message. `out` receives the ciphertext, then as much of the tag as fits.
    #[inline(always)]
    pub fn seal(&mut self, plain: &[u8], out: &mut [u8]) -> Result<()> {
        let (body, tag) = out.split_at_mut_checked(plain.len()).ok_or(Error::GeneralError)?;
        self.probe.message(plain);
        self.context.update(plain, body)?;
        self.write_tag(tag)
    }

    /// Encrypts the next part into `out` of the same length.
    pub fn update(&mut self, input: &[u8], out: &mut [u8]) -> Result<()> {
        self.probe.message(input);
        self.context.update(input, out)
    }

    pub fn tag(&mut self) -> Result<[u8; 16]> {
        let mut tag = [0u8; 16];
        self.write_tag(&mut tag)?;
        Ok(tag)
    }

    /// Writes the leading 1 to 16 bytes of the tag.
    #[inline(always)]
    fn write_tag(&mut self, tag: &mut [u8]) -> Result<()> {
        let (mut nothing, mut written) = ([0u8; 16], 0);
        // SAFETY: GCM outputs no final bytes; the tag write is at most `tag.len()` bytes.
        unsafe {
            let raw = self.context.get();
            check(aws::EVP_EncryptFinal_ex(raw, nothing.as_mut_ptr(), &mut written), Code::FunctionFailed)?;
            let (get, length) = (aws::EVP_CTRL_AEAD_GET_TAG, tag.len().min(17) as i32);
            check(aws::EVP_CIPHER_CTX_ctrl(raw, get, length, tag.as_mut_ptr().cast()), Code::FunctionFailed)
        }
    }
}

/// A running CMAC (SP 800-38B).
pub struct Cmac {
    context: CmacContext,
    probe: Probe,
}

impl Cmac {
    pub fn new(key: &[u8]) -> Result<Self> {
        // SAFETY: the cipher descriptions are static, and the key has the length that the selected cipher expects.
        unsafe {
            let ciphers = [aws::EVP_aes_128_cbc(), aws::EVP_aes_192_cbc(), aws::EVP_aes_256_cbc()];
            let cipher = select_by_key_length(key, ciphers)?;
            let context = CmacContext(not_null(aws::CMAC_CTX_new(), Code::HostMemory)?);
            let code = aws::CMAC_Init(context.get(), key.as_ptr().cast(), key.len(), cipher, null_mut());
            check(code, Code::FunctionFailed)?;
            Ok(Self { context, probe: Probe::new("AES-CMAC", key) })
        }
    }
    pub fn update(&mut self, data: &[u8]) -> Result<()> {
        self.probe.message(data);
        // SAFETY: the pointer and the length come from the same slice.
        check(
            unsafe { aws::CMAC_Update(self.context.get(), data.as_ptr(), data.len()) },
            Code::FunctionFailed,
        )
    }
    pub fn finish(&mut self) -> Result<[u8; 16]> {
        let (mut mac, mut length) = ([0; 16], 0);
        // SAFETY: an AES CMAC has 16 bytes.
        let code = unsafe { aws::CMAC_Final(self.context.get(), mac.as_mut_ptr(), &mut length) };
        check(code, Code::FunctionFailed)?;
        Ok(mac)
    }
}

/// An AES key schedule, wiped when it is dropped.
struct Schedule(aws::AES_KEY);

impl Schedule {
    fn new(key: &[u8], direction: Direction) -> Result<Self> {
        select_by_key_length(key, [(), (), ()])?;
        // SAFETY: AES_KEY is plain data; `bits` is the key's length.
        unsafe {
            let mut schedule: aws::AES_KEY = std::mem::zeroed();
            let (bytes, bits) = (key.as_ptr(), 8 * key.len() as u32);
            let code = match direction {
                Direction::Encrypt => aws::AES_set_encrypt_key(bytes, bits, &mut schedule),
                Direction::Decrypt => aws::AES_set_decrypt_key(bytes, bits, &mut schedule),
            };
            check(i32::from(code == 0), Code::FunctionFailed)?;
            Ok(Self(schedule))
        }
    }
}

impl Drop for Schedule {
    fn drop(&mut self) {
        // SAFETY: the schedule is plain data, and exactly its size is overwritten.
        unsafe { aws::OPENSSL_cleanse(std::ptr::from_mut(&mut self.0).cast(), size_of::<aws::AES_KEY>()) }
    }
}

/// Encrypts a single block. For more, [`BlockCipher`] is faster.
pub fn encrypt_block(key: &[u8], block: &[u8; 16]) -> Result<[u8; 16]> {
    Probe::new("AES", key).message(block);
    let (schedule, mut out) = (Schedule::new(key, Direction::Encrypt)?, [0; 16]);
    // SAFETY: the input and the output are each one AES block long.
    unsafe { aws::AES_encrypt(block.as_ptr(), out.as_mut_ptr(), &schedule.0) };
    Ok(out)
}
