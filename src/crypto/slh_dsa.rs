//! SLH-DSA (FIPS 205), by RustCrypto in every build: AWS-LC has none. Signing reads a message twice, so the caller must
//! have all of it.

use super::prehash::PreHash;
use super::stack::with_enough_stack;
use super::{Secret, random};
use slh_dsa::{ParameterSet, Signature, SigningKey, VerifyingKey};
use strongroom_base::error::{Error, Result};
use zeroize::Zeroizing;

/// A parameter set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Set {
    Sha2_128s,
    Sha2_128f,
    Sha2_192s,
    Sha2_192f,
    Sha2_256s,
    Sha2_256f,
    Shake128s,
    Shake128f,
    Shake192s,
    Shake192f,
    Shake256s,
    Shake256f,
}

impl Set {
    /// All SLH-DSA parameter sets, in the order of their OIDs.
    pub const ALL: [Set; 12] = [
        Set::Sha2_128s,
        Set::Sha2_128f,
        Set::Sha2_192s,
        Set::Sha2_192f,
        Set::Sha2_256s,
        Set::Sha2_256f,
        Set::Shake128s,
        Set::Shake128f,
        Set::Shake192s,
        Set::Shake192f,
        Set::Shake256s,
        Set::Shake256f,
    ];

    /// Returns the security parameter n and the signature length, both in bytes.
    const fn lengths(self) -> (usize, usize) {
        match self {
            Set::Sha2_128s | Set::Shake128s => (16, 7856),
            Set::Sha2_128f | Set::Shake128f => (16, 17088),
            Set::Sha2_192s | Set::Shake192s => (24, 16224),
            Set::Sha2_192f | Set::Shake192f => (24, 35664),
            Set::Sha2_256s | Set::Shake256s => (32, 29792),
            Set::Sha2_256f | Set::Shake256f => (32, 49856),
        }
    }

    pub const fn public_length(self) -> usize {
        2 * self.lengths().0
    }

    pub const fn private_length(self) -> usize {
        4 * self.lengths().0
    }

    pub const fn signature_length(self) -> usize {
        self.lengths().1
    }

    /// DER OBJECT IDENTIFIER, tag and length included (RFC 9909).
    pub const fn oid_der(self) -> [u8; 11] {
        [0x06, 0x09, 0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x03, 20 + self as u8]
    }
}

/// Evaluates `$work` with the type alias `$P` bound to the `slh_dsa` crate's type for the parameter set `$set`.
macro_rules! with_set {
    ($set:expr, $P:ident => $work:expr) => {
        with_set!($set, $P => $work, Sha2_128s Sha2_128f Sha2_192s Sha2_192f Sha2_256s Sha2_256f
            Shake128s Shake128f Shake192s Shake192f Shake256s Shake256f)
    };
    ($set:expr, $P:ident => $work:expr, $($name:ident)+) => {
        match $set {
            $(Set::$name => {
                type $P = slh_dsa::$name;
                $work
            })+
        }
    };
}

/// An SLH-DSA private key, with its parameter set erased from the type.
trait DynSigningKey: Send + Sync {
    fn sign(&self, message: &[&[u8]], random: Option<&[u8]>) -> Vec<u8>;
}

impl<P: ParameterSet + Send + Sync> DynSigningKey for SigningKey<P> {
    fn sign(&self, message: &[&[u8]], random: Option<&[u8]>) -> Vec<u8> {
        with_enough_stack(|| self.slh_sign_internal(message, random).to_vec())
    }
}

/// An SLH-DSA public key, with its parameter set erased from the type.
trait DynVerifyingKey: Send + Sync {
    fn verify(&self, message: &[&[u8]], signature: &[u8]) -> bool;
}

impl<P: ParameterSet + Send + Sync> DynVerifyingKey for VerifyingKey<P> {
    fn verify(&self, message: &[&[u8]], signature: &[u8]) -> bool {
        with_enough_stack(|| {
            Signature::<P>::try_from(signature)
                .is_ok_and(|signature| self.slh_verify_internal(message, &signature).is_ok())
        })
    }
}

/// Returns the domain separation prefix for a pure signature. Returns `MechanismParamInvalid` for a context over 255
/// bytes.
pub fn pure_prefix(context: &[u8]) -> Result<Vec<u8>> {
    prefix(0, context, &[])
}

/// Returns the domain separation prefix for a pre-hashed message.
pub fn prehash_prefix(context: &[u8], hash: PreHash) -> Result<Vec<u8>> {
    prefix(1, context, &hash.oid_der())
}

fn prefix(domain: u8, context: &[u8], oid: &[u8]) -> Result<Vec<u8>> {
    let length = u8::try_from(context.len()).map_err(|_| Error::MechanismParamInvalid)?;
    Ok([&[domain, length], context, oid].concat())
}

/// A parsed private key, ready to use.
pub struct PrivateKey {
    set: Set,
    bytes: Secret,
    key: Box<dyn DynSigningKey>,
}

impl PrivateKey {
    pub fn generate(set: Set) -> Result<Self> {
        let n = set.lengths().0;
        let seeds = Secret::random(3 * n)?;
        Self::from_seeds(set, &seeds)
    }

    /// Makes the whole key from SK.seed, SK.prf and PK.seed.
    fn from_seeds(set: Set, seeds: &[u8]) -> Result<Self> {
        let parts: Vec<&[u8]> = seeds.chunks(set.lengths().0).collect();
        let [seed, prf, public] = parts[..] else { return Err(Error::GeneralError) };
        let whole = with_set!(set, P => {
            let key = with_enough_stack(|| SigningKey::<P>::slh_keygen_internal(seed, prf, public));
            let bytes = Zeroizing::new(key.to_bytes());
            Secret::from(&bytes[..])
        });
        Self::from_checked(set, &whole)
    }

    /// Parses [`Set::private_length`] bytes. Returns `AttributeValueInvalid` if PK.root does not match the seeds.
    pub fn new(set: Set, bytes: &[u8]) -> Result<Self> {
        if bytes.len() != set.private_length() {
            return Err(Error::AttributeValueInvalid);
        }
        let key = Self::from_seeds(set, &bytes[..3 * set.lengths().0])?;
        if *key.bytes == *bytes { Ok(key) } else { Err(Error::AttributeValueInvalid) }
    }

    /// Loads a key that has already been validated. Returns `AttributeValueInvalid` if it has the wrong length.
    pub fn from_checked(set: Set, bytes: &[u8]) -> Result<Self> {
        let key = with_set!(set, P => SigningKey::<P>::try_from(bytes).map(boxed_private));
        let key = key.map_err(|_| Error::AttributeValueInvalid)?;
        Ok(Self { set, bytes: Secret::from(bytes), key })
    }

    pub fn set(&self) -> Set {
        self.set
    }

    /// Returns the private key in the encoding of FIPS 205. It takes the key, so that a mechanism cannot call it.
    pub fn into_bytes(self) -> Secret {
        self.bytes
    }

    pub fn public(&self) -> &[u8] {
        &self.bytes[self.set.private_length() - self.set.public_length()..]
    }

    /// Signs a message. `signature` has [`Set::signature_length`] bytes; `prefix` is from [`pure_prefix`] or
    /// [`prehash_prefix`]. Hedged unless `deterministic`.
    pub fn sign(
        &self,
        (prefix, message): (&[u8], &[u8]),
        deterministic: bool,
        signature: &mut [u8],
    ) -> Result<()> {
        let mut fresh = [0; 32];
        let fresh = &mut fresh[..self.set.lengths().0];
        if !deterministic {
            random::fill(fresh)?;
        }
        let made = self.key.sign(&[prefix, message], (!deterministic).then_some(&*fresh));
        if made.len() != signature.len() {
            return Err(Error::GeneralError);
        }
        signature.copy_from_slice(&made);
        Ok(())
    }
}

fn boxed_private<P: ParameterSet + Send + Sync + 'static>(key: SigningKey<P>) -> Box<dyn DynSigningKey> {
    Box::new(key)
}

fn boxed_public<P: ParameterSet + Send + Sync + 'static>(key: VerifyingKey<P>) -> Box<dyn DynVerifyingKey> {
    Box::new(key)
}

/// A parsed public key, ready to use.
pub struct PublicKey {
    set: Set,
    key: Box<dyn DynVerifyingKey>,
}

impl PublicKey {
    /// Parses a public key. Any string of [`Set::public_length`] bytes is valid; another length is
    /// `AttributeValueInvalid`.
    pub fn new(set: Set, public: &[u8]) -> Result<Self> {
        let key = with_set!(set, P => VerifyingKey::<P>::try_from(public).map(boxed_public));
        Ok(Self { set, key: key.map_err(|_| Error::AttributeValueInvalid)? })
    }

    /// Verifies a signature. Fails with `SignatureInvalid` or `SignatureLenRange`.
    pub fn verify(&self, (prefix, message): (&[u8], &[u8]), signature: &[u8]) -> Result<()> {
        if signature.len() != self.set.signature_length() {
            return Err(Error::SignatureLenRange);
        }
        if self.key.verify(&[prefix, message], signature) { Ok(()) } else { Err(Error::SignatureInvalid) }
    }
}

#[cfg(test)]
mod tests;
