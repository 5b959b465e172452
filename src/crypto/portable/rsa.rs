//! RSA (RFC 8017), 1024 to 8192 bits (generation from 2048), odd public exponents from 3.

use super::factors::factors;
use crate::{Hash, RsaParts, RsaPublic, Secret, pkcs1};
use rsa::hazmat::{rsa_decrypt_and_check, rsa_encrypt};
use rsa::traits::{PrivateKeyParts, PublicKeyParts};
use rsa::{BoxedUint, PrivateKey as LibraryPrivateKey, PublicKey as LibraryPublicKey};
use strongroom_base::error::{Error, Result};

pub struct PrivateKey {
    key: LibraryPrivateKey,
    length: usize,
    rejection_key: [u8; 32],
}

pub struct PublicKey {
    key: LibraryPublicKey,
    length: usize,
}

pub(super) fn number(bytes: &[u8]) -> BoxedUint {
    BoxedUint::from_be_slice_vartime(bytes)
}

fn bytes(number: &BoxedUint) -> Secret {
    Secret::from(number.to_be_bytes_trimmed_vartime().into_vec())
}

/// Writes a number as big-endian bytes that fill `out`, left-padded with zeros.
fn write(number: &BoxedUint, out: &mut [u8]) -> Result<()> {
    let all = Secret::from(number.to_be_bytes().into_vec());
    let kept = all.len().min(out.len());
    let start = out.len() - kept;
    out[..start].fill(0);
    out[start..].copy_from_slice(&all[all.len() - kept..]);
    Ok(())
}

/// Parses an input block as an integer, which must be below n.
fn parse_block(block: &[u8], key: &impl PublicKeyParts, length: usize) -> Result<BoxedUint> {
    if block.len() != length {
        return Err(Error::DataLenRange);
    }
    let number = BoxedUint::from_be_slice(block, key.n_bits_precision()).map_err(|_| Error::DataInvalid)?;
    if number >= *key.n().as_ref() { Err(Error::DataInvalid) } else { Ok(number) }
}

pub(super) fn parts_of(key: &LibraryPrivateKey) -> Result<RsaParts> {
    let missing = || Error::AttributeValueInvalid;
    let primes = key.primes();
    let (p, q) = (primes.first().ok_or_else(missing)?, primes.get(1).ok_or_else(missing)?);
    Ok(RsaParts {
        public: RsaPublic {
            modulus: key.n().as_ref().to_be_bytes_trimmed_vartime().into_vec(),
            public_exponent: key.e().to_be_bytes_trimmed_vartime().into_vec(),
        },
        private_exponent: bytes(key.d()),
        prime_1: bytes(p.as_ref()),
        prime_2: bytes(q.as_ref()),
        exponent_1: bytes(key.dp().ok_or_else(missing)?),
        exponent_2: bytes(key.dq().ok_or_else(missing)?),
        coefficient: bytes(&key.crt_coefficient().ok_or_else(missing)?),
    })
}

impl PrivateKey {
    /// Generates a key with a modulus of `bits` bits (a multiple of 8, range-checked by the caller) and this public
    /// exponent.
    pub fn generate(bits: usize, public_exponent: &[u8]) -> Result<RsaParts> {
        let key = LibraryPrivateKey::new_with_exp(&mut getrandom::SysRng, bits, number(public_exponent))
            .map_err(|e| Error::FunctionFailed.because(e))?;
        parts_of(&key)
    }

    /// Parses a private key. Returns `AttributeValueInvalid` if its components are inconsistent.
    pub fn new(parts: &RsaParts) -> Result<Self> {
        PublicKey::new(&parts.public)?;
        let primes = vec![number(&parts.prime_1), number(&parts.prime_2)];
        let (n, e) = (number(&parts.public.modulus), number(&parts.public.public_exponent));
        let key = LibraryPrivateKey::from_components(n, e, number(&parts.private_exponent), primes)
            .map_err(|e| Error::AttributeValueInvalid.because(e))?;
        let same = parts_of(&key)?;
        if same.exponent_1 != parts.exponent_1
            || same.exponent_2 != parts.exponent_2
            || same.coefficient != parts.coefficient
        {
            return Err(Error::AttributeValueInvalid);
        }
        Ok(Self { length: parts.public.modulus.len(), rejection_key: parts.rejection_key(), key })
    }

    /// Computes the primes and CRT values from n, e and d, for use before `new` when they are absent. Returns
    /// `AttributeValueInvalid` if n, e and d are inconsistent.
    pub fn complete(public: &RsaPublic, private_exponent: &Secret) -> Result<RsaParts> {
        PublicKey::new(public)?;
        let (n, e, d) = (number(&public.modulus), number(&public.public_exponent), number(private_exponent));
        let primes = factors(&n, &e, &d).ok_or(Error::AttributeValueInvalid)?;
        let key = LibraryPrivateKey::from_components(n, e, d, primes.into())
            .map_err(|e| Error::AttributeValueInvalid.because(e))?;
        parts_of(&key)
    }

    /// Returns the modulus length in bytes, which is also the length of each ciphertext and signature.
    pub fn length(&self) -> usize {
        self.length
    }

    /// Performs the raw private-key operation (RSASP1/RSADP) with blinding. `input` must have `length` bytes. Returns
    /// `DataInvalid` unless it is below the modulus.
    pub fn raw(&self, input: &[u8], out: &mut [u8]) -> Result<()> {
        let input = parse_block(input, &self.key, self.length)?;
        let output = rsa_decrypt_and_check(&self.key, Some(&mut getrandom::SysRng), &input)
            .map_err(|e| Error::FunctionFailed.because(e))?;
        write(&output, out)
    }

    /// Signs `data` with PKCS#1 v1.5 type 1 padding, without hashing it. `data` is a DigestInfo or anything else up to
    /// `length - 11` bytes; more is `DataLenRange`.
    pub fn sign_pkcs1(&self, data: &[u8], signature: &mut [u8]) -> Result<()> {
        let block = pkcs1::pad_type_1(data, self.length)?;
        self.raw(&block, signature)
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
        pkcs1::pad_pss(hash, mgf, salt_length, digest, self.key.n().bit_width() as usize, &mut block)?;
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
    /// Parses a public key. Returns `AttributeValueInvalid` unless the modulus is odd with 1024 to 8192 bits, and the
    /// exponent is odd and at least 3.
    pub fn new(public: &RsaPublic) -> Result<Self> {
        let key = LibraryPublicKey::new(number(&public.modulus), number(&public.public_exponent))
            .map_err(|e| Error::AttributeValueInvalid.because(e))?;
        let odd = public.modulus.last().is_some_and(|b| b & 1 == 1)
            && public.public_exponent.last().is_some_and(|b| b & 1 == 1);
        if odd { Ok(Self { key, length: public.modulus.len() }) } else { Err(Error::AttributeValueInvalid) }
    }

    pub fn length(&self) -> usize {
        self.length
    }

    /// Performs the raw public-key operation (RSAVP1/RSAEP). `input` must have `length` bytes. Returns `DataInvalid`
    /// unless it is below the modulus.
    pub fn raw(&self, input: &[u8], out: &mut [u8]) -> Result<()> {
        let input = parse_block(input, &self.key, self.length)?;
        write(&rsa_encrypt(&self.key, &input).map_err(|e| Error::FunctionFailed.because(e))?, out)
    }

    /// Recovers the padded block from a signature. Fails with `SignatureLenRange` or `SignatureInvalid`.
    fn recover(&self, signature: &[u8]) -> Result<Vec<u8>> {
        if signature.len() != self.length {
            return Err(Error::SignatureLenRange);
        }
        let mut block = vec![0; self.length];
        self.raw(signature, &mut block).map_err(|_| Error::SignatureInvalid)?;
        Ok(block)
    }

    /// Recovers the data, at most `length - 11` bytes, from a signature with PKCS#1 type 1 padding. Fails like
    /// `verify_pkcs1`.
    pub fn recover_pkcs1(&self, signature: &[u8]) -> Result<Vec<u8>> {
        let block = self.recover(signature)?;
        pkcs1::unpad_type_1(&block).map(<[u8]>::to_vec).ok_or(Error::SignatureInvalid)
    }

    /// Verifies a PKCS#1 v1.5 signature. Fails with `SignatureLenRange` for a wrong length, and `SignatureInvalid`
    /// otherwise.
    pub fn verify_pkcs1(&self, data: &[u8], signature: &[u8]) -> Result<()> {
        let block = self.recover(signature)?;
        if pkcs1::pad_type_1(data, self.length)? == block { Ok(()) } else { Err(Error::SignatureInvalid) }
    }

    pub fn verify_pss(
        &self,
        hash: Hash,
        mgf: Hash,
        salt_length: usize,
        digest: &[u8],
        signature: &[u8],
    ) -> Result<()> {
        let mut block = self.recover(signature)?;
        pkcs1::verify_pss(hash, mgf, salt_length, digest, self.key.n().bit_width() as usize, &mut block)
    }

    /// Encrypts with PKCS#1 v1.5 padding into `out` of `length` bytes. Returns `DataLenRange` if `data` exceeds
    /// `length - 11`.
    pub fn encrypt_pkcs1(&self, data: &[u8], out: &mut [u8]) -> Result<()> {
        self.raw(&pkcs1::pad_type_2(data, self.length)?, out)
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
