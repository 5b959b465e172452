//! RSA (RFC 8017), 1024 to 8192 bits (generation from 2048), odd public exponents from 3.

use super::big::{self, Big};
use super::{check, not_null, owned};
use crate::{Hash, RsaParts, RsaPublic, Secret, cancellation, min_rsa_bits, pkcs1, portable};
use aws_lc_sys as aws;
use std::ptr::null_mut;
use strongroom_base::error::{Code, Error, Result};

owned!(
    /// An RSA key.
    Handle,
    aws::RSA,
    aws::RSA_free
);

// SAFETY: the only part of an RSA key that changes during use is the blinding cache, which AWS-LC protects with a lock.
unsafe impl Send for Handle {}
// SAFETY: AWS-LC locks the blinding cache, the only mutable part of an RSA key, so threads can share the key.
unsafe impl Sync for Handle {}

type RawOperation =
    unsafe extern "C" fn(*mut aws::RSA, *mut usize, *mut u8, usize, *const u8, usize, i32) -> i32;

impl Handle {
    /// Runs one RSA operation with AWS-LC's padding, and returns the number of bytes written.
    fn run(
        &self,
        operation: RawOperation,
        padding: i32,
        input: &[u8],
        out: &mut [u8],
        error: Error,
    ) -> Result<usize> {
        let mut written = 0;
        // SAFETY: the key is valid, and each pointer is passed with the length of its slice.
        let code = unsafe {
            let (data, length) = (input.as_ptr(), input.len());
            operation(self.get(), &mut written, out.as_mut_ptr(), out.len(), data, length, padding)
        };
        check(code, error.code())?;
        Ok(written)
    }
}

pub struct PrivateKey {
    key: Handle,
    length: usize,
    bits: usize,
    rejection_key: [u8; 32],
}

/// The progress callback of the prime search, which may take a minute. Returning 0 cancels it.
unsafe extern "C" fn should_continue(_event: i32, _step: i32, _progress: *mut aws::BN_GENCB) -> i32 {
    cancellation::is_caller_waiting().into()
}

pub struct PublicKey {
    key: Handle,
    length: usize,
    bits: usize,
}

impl PrivateKey {
    /// Generates a key with a modulus of `bits` bits (a multiple of 8, range-checked by the caller) and this public
    /// exponent.
    pub fn generate(bits: usize, public_exponent: &[u8]) -> Result<RsaParts> {
        let exponent = Big::from_bytes(public_exponent)?;
        // SAFETY: the handles are valid. The components belong to the key, and are copied before the key is freed.
        unsafe {
            let key = Handle(not_null(aws::RSA_new(), Code::HostMemory)?);
            // `RSA_generate_key_fips` supports only the exponent 65537, and multiples of 128 bits from 2048.
            let is_fips_size = bits >= 2048 && bits.is_multiple_of(128);
            let fips = cfg!(feature = "fips") && public_exponent == [1, 0, 1] && is_fips_size;
            let mut progress: aws::BN_GENCB = std::mem::zeroed();
            aws::BN_GENCB_set(&mut progress, Some(should_continue), null_mut());
            let made = if fips {
                aws::RSA_generate_key_fips(key.get(), bits as i32, &mut progress)
            } else {
                aws::RSA_generate_key_ex(key.get(), bits as i32, exponent.get(), &mut progress)
            };
            check(made, Code::FunctionFailed)?;
            let raw = key.get();
            Ok(RsaParts {
                public: RsaPublic {
                    modulus: big::bytes(aws::RSA_get0_n(raw)).to_vec(),
                    public_exponent: big::bytes(aws::RSA_get0_e(raw)).to_vec(),
                },
                private_exponent: big::bytes(aws::RSA_get0_d(raw)),
                prime_1: big::bytes(aws::RSA_get0_p(raw)),
                prime_2: big::bytes(aws::RSA_get0_q(raw)),
                exponent_1: big::bytes(aws::RSA_get0_dmp1(raw)),
                exponent_2: big::bytes(aws::RSA_get0_dmq1(raw)),
                coefficient: big::bytes(aws::RSA_get0_iqmp(raw)),
            })
        }
    }

    /// Parses a private key. Returns `AttributeValueInvalid` if its components are inconsistent.
    pub fn new(parts: &RsaParts) -> Result<Self> {
        let public = PublicKey::new(&parts.public)?;
        let numbers = [
            Big::from_bytes(&parts.public.modulus)?,
            Big::from_bytes(&parts.public.public_exponent)?,
            Big::from_bytes(&parts.private_exponent)?,
            Big::from_bytes(&parts.prime_1)?,
            Big::from_bytes(&parts.prime_2)?,
            Big::from_bytes(&parts.exponent_1)?,
            Big::from_bytes(&parts.exponent_2)?,
            Big::from_bytes(&parts.coefficient)?,
        ];
        let [n, e, d, p, q, dp, dq, qinv] = numbers.each_ref().map(Big::get);
        // SAFETY: the BIGNUMs are valid, and AWS-LC copies them.
        unsafe {
            let made = aws::RSA_new_private_key(n, e, d, p, q, dp, dq, qinv);
            let key = Handle(not_null(made, Code::AttributeValueInvalid)?);
            check(aws::RSA_check_key(key.get()), Code::AttributeValueInvalid)?;
            Ok(Self { key, length: public.length, bits: public.bits, rejection_key: parts.rejection_key() })
        }
    }

    /// Computes the primes and CRT values from n, e and d, for use before `new` when they are absent. Returns
    /// `AttributeValueInvalid` if n, e and d are inconsistent.
    pub fn complete(public: &RsaPublic, private_exponent: &Secret) -> Result<RsaParts> {
        portable::rsa::PrivateKey::complete(public, private_exponent)
    }

    /// Returns the modulus length in bytes, which is also the length of each ciphertext and signature.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Performs the raw private-key operation (RSASP1/RSADP) with blinding. `input` must have `length` bytes. Returns
    /// `DataInvalid` unless it is below the modulus.
    pub fn raw(&self, input: &[u8], out: &mut [u8]) -> Result<()> {
        if input.len() != self.length {
            return Err(Error::DataLenRange);
        }
        self.key.run(aws::RSA_sign_raw, aws::RSA_NO_PADDING, input, out, Error::DataInvalid).map(drop)
    }

    /// Signs `data` with PKCS#1 v1.5 type 1 padding, without hashing it. `data` is a DigestInfo or anything else up to
    /// `length - 11` bytes; more is `DataLenRange`.
    pub fn sign_pkcs1(&self, data: &[u8], signature: &mut [u8]) -> Result<()> {
        if data.len() + 11 > self.length {
            return Err(Error::DataLenRange);
        }
        self.key
            .run(aws::RSA_sign_raw, aws::RSA_PKCS1_PADDING, data, signature, Error::FunctionFailed)
            .map(drop)
    }

    /// Signs a digest with RSASSA-PSS. Returns `DataLenRange` unless `digest` has `hash.length()` bytes.
    pub fn sign_pss(
        &self,
        hash: Hash,
        mgf: Hash,
        salt_length: usize,
        digest: &[u8],
        signature: &mut [u8],
    ) -> Result<()> {
        let mut block = vec![0; self.length];
        pkcs1::pad_pss(hash, mgf, salt_length, digest, self.bits, &mut block)?;
        self.raw(&block, signature)
    }

    /// Decrypts PKCS#1 v1.5 with implicit rejection: bad padding yields a pseudorandom message instead of an error.
    /// `lengths` lists the acceptable plaintext lengths; an empty list accepts any.
    pub fn decrypt_pkcs1(&self, input: &[u8], lengths: &[usize]) -> Result<Secret> {
        let mut block = Secret::zeroed(self.length);
        self.raw(input, &mut block)?;
        Ok(pkcs1::unpad_implicit(&block, &self.rejection_key, input, lengths))
    }

    /// Decrypts OAEP. Every kind of wrong padding returns the same `EncryptedDataInvalid`.
    pub fn decrypt_oaep(&self, hash: Hash, mgf: Hash, label: &[u8], input: &[u8]) -> Result<Secret> {
        let mut block = Secret::zeroed(self.length);
        self.raw(input, &mut block)?;
        pkcs1::unpad_oaep(hash, mgf, label, block)
    }
}

impl PublicKey {
    /// Parses a public key. Returns `AttributeValueInvalid` unless the modulus is odd with [`min_rsa_bits`] to 8192 bits, and the
    /// exponent is odd and at least 3.
    pub fn new(public: &RsaPublic) -> Result<Self> {
        let (n, e) = (Big::from_bytes(&public.modulus)?, Big::from_bytes(&public.public_exponent)?);
        // SAFETY: the BIGNUMs are valid, and AWS-LC copies them.
        unsafe {
            let bits = aws::BN_num_bits(n.get()) as usize;
            let odd =
                aws::BN_is_odd(n.get()) == 1 && aws::BN_is_odd(e.get()) == 1 && aws::BN_is_one(e.get()) == 0;
            let plain = bits.div_ceil(8) == public.modulus.len();
            if !odd || !plain || !(min_rsa_bits() as usize..=8192).contains(&bits) {
                return Err(Error::AttributeValueInvalid);
            }
            let key =
                Handle(not_null(aws::RSA_new_public_key(n.get(), e.get()), Code::AttributeValueInvalid)?);
            Ok(Self { key, length: public.modulus.len(), bits })
        }
    }

    pub fn length(&self) -> usize {
        self.length
    }

    /// Performs the raw public-key operation (RSAVP1/RSAEP). `input` must have `length` bytes. Returns `DataInvalid`
    /// unless it is below the modulus.
    pub fn raw(&self, input: &[u8], out: &mut [u8]) -> Result<()> {
        if input.len() != self.length {
            return Err(Error::DataLenRange);
        }
        self.key.run(aws::RSA_encrypt, aws::RSA_NO_PADDING, input, out, Error::DataInvalid).map(drop)
    }

    /// Recovers the contents of a signature with the given padding. Fails with `SignatureLenRange` or
    /// `SignatureInvalid`.
    fn recover(&self, padding: i32, signature: &[u8]) -> Result<Vec<u8>> {
        if signature.len() != self.length {
            return Err(Error::SignatureLenRange);
        }
        let mut block = vec![0; self.length];
        let length =
            self.key.run(aws::RSA_verify_raw, padding, signature, &mut block, Error::SignatureInvalid)?;
        block.truncate(length);
        Ok(block)
    }

    /// Recovers the data, at most `length - 11` bytes, from a signature with PKCS#1 type 1 padding. Fails like
    /// `verify_pkcs1`.
    pub fn recover_pkcs1(&self, signature: &[u8]) -> Result<Vec<u8>> {
        self.recover(aws::RSA_PKCS1_PADDING, signature)
    }

    /// Verifies a PKCS#1 v1.5 signature. Fails with `SignatureLenRange` for a wrong length, and `SignatureInvalid`
    /// otherwise.
    pub fn verify_pkcs1(&self, data: &[u8], signature: &[u8]) -> Result<()> {
        if self.recover_pkcs1(signature)? == data { Ok(()) } else { Err(Error::SignatureInvalid) }
    }

    pub fn verify_pss(
        &self,
        hash: Hash,
        mgf: Hash,
        salt_length: usize,
        digest: &[u8],
        signature: &[u8],
    ) -> Result<()> {
        let mut block = self.recover(aws::RSA_NO_PADDING, signature)?;
        pkcs1::verify_pss(hash, mgf, salt_length, digest, self.bits, &mut block)
    }

    /// Encrypts with PKCS#1 v1.5 padding into `out` of `length` bytes. Returns `DataLenRange` if `data` exceeds
    /// `length - 11`.
    pub fn encrypt_pkcs1(&self, data: &[u8], out: &mut [u8]) -> Result<()> {
        self.key.run(aws::RSA_encrypt, aws::RSA_PKCS1_PADDING, data, out, Error::DataLenRange).map(drop)
    }

    pub fn encrypt_oaep(
        &self,
        hash: Hash,
        mgf: Hash,
        label: &[u8],
        data: &[u8],
        out: &mut [u8],
    ) -> Result<()> {
        let mut block = vec![0; self.length];
        pkcs1::pad_oaep(hash, mgf, label, data, &mut block)?;
        self.raw(&block, out)
    }
}
