//! ML-DSA (FIPS 204) over the message representative.

use crate::Secret;
use crate::ml_dsa::{Representative, SEED, Set, key_hash};
use crate::stack::with_enough_stack;
use ml_dsa::{ExpandedSigningKey, MlDsa44, MlDsa65, MlDsa87, MlDsaParams, Signature, VerifyingKey};
use strongroom_base::error::{Error, Result};

/// A private key of any parameter set.
trait DynSigningKey: Send + Sync {
    fn expanded(&self) -> Secret;
    fn public(&self) -> Vec<u8>;
    /// Signs the message representative `mu`. Returns `None` if signing fails, for example because the random generator
    /// fails.
    fn sign(&self, mu: &Representative, deterministic: bool) -> Option<Vec<u8>>;
}

/// A public key of any parameter set.
trait DynVerifyingKey: Send + Sync {
    fn verify(&self, mu: &Representative, signature: &[u8]) -> bool;
}

impl<P: MlDsaParams + Send + Sync> DynSigningKey for ExpandedSigningKey<P> {
    fn expanded(&self) -> Secret {
        #[allow(deprecated)]
        // The crate deprecates expanded keys in favour of seeds, but PKCS#11 stores the expanded form.
        let bytes = zeroize::Zeroizing::new(self.to_expanded());
        Secret::from(&bytes[..])
    }

    fn public(&self) -> Vec<u8> {
        self.verifying_key().encode().to_vec()
    }

    fn sign(&self, mu: &Representative, deterministic: bool) -> Option<Vec<u8>> {
        let mu = (*mu).into();
        let signature = match deterministic {
            true => self.sign_mu_deterministic(&mu),
            false => self.sign_mu_randomized(&mu, &mut getrandom::SysRng).ok()?,
        };
        Some(signature.encode().to_vec())
    }
}

impl<P: MlDsaParams + Send + Sync> DynVerifyingKey for VerifyingKey<P> {
    fn verify(&self, mu: &Representative, signature: &[u8]) -> bool {
        let mu = (*mu).into();
        Signature::<P>::try_from(signature).is_ok_and(|signature| self.verify_mu(&mu, &signature))
    }
}

fn from_seed<P: MlDsaParams + Send + Sync + 'static>(seed: &[u8; SEED]) -> Box<dyn DynSigningKey> {
    Box::new(ExpandedSigningKey::<P>::from_seed(&(*seed).into()))
}

/// Decodes an expanded private key. Returns `None` if it has the wrong length.
fn from_expanded<P: MlDsaParams + Send + Sync + 'static>(expanded: &[u8]) -> Option<Box<dyn DynSigningKey>> {
    let expanded = expanded.try_into().ok()?;
    #[allow(deprecated)]
    // PKCS#11 stores the deprecated expanded form. Decoding it cannot panic, because the coefficient ranges were checked before.
    Some(Box::new(ExpandedSigningKey::<P>::from_expanded(expanded)))
}

/// Decodes a public key. Returns `None` if it has the wrong length.
fn decode_verifying_key<P: MlDsaParams + Send + Sync + 'static>(
    public: &[u8],
) -> Option<Box<dyn DynVerifyingKey>> {
    Some(Box::new(VerifyingKey::<P>::decode(public.try_into().ok()?)))
}

/// Returns whether all coefficients of the secret vectors s1 and s2 in an expanded ML-DSA key lie within ±η. The
/// vectors start at byte 128. Each coefficient is stored as η minus its value, in three or four bits.
fn are_secret_coefficients_in_range(set: Set, expanded: &[u8]) -> bool {
    let (bits, max, polynomials) = match set {
        Set::MlDsa44 => (3, 4, 4 + 4),
        Set::MlDsa65 => (4, 8, 5 + 6),
        Set::MlDsa87 => (3, 4, 7 + 8),
    };
    let packed = &expanded[128..][..polynomials * 32 * bits];
    let bit = |index: usize| packed[index / 8] >> (index % 8) & 1;
    let coefficient = |first: usize| (0..bits).fold(0, |sum, index| sum | bit(first + index) << index);
    (0..packed.len() * 8).step_by(bits).fold(true, |good, first| good & (coefficient(first) <= max))
}

pub struct PrivateKey(Box<dyn DynSigningKey>);

impl PrivateKey {
    /// Expands a 32-byte seed. Returns `AttributeValueInvalid` for another length.
    pub fn from_seed(set: Set, seed: &[u8]) -> Result<Self> {
        let seed = seed.try_into().map_err(|_| Error::AttributeValueInvalid)?;
        Ok(Self(with_enough_stack(|| match set {
            Set::MlDsa44 => from_seed::<MlDsa44>(seed),
            Set::MlDsa65 => from_seed::<MlDsa65>(seed),
            Set::MlDsa87 => from_seed::<MlDsa87>(seed),
        })))
    }

    /// Parses an expanded key. Returns `AttributeValueInvalid` if its components are inconsistent. Wrong coefficients
    /// of s2 or wrong low bits of t are detected only if they affect a trial signature.
    pub fn from_expanded(set: Set, expanded: &[u8]) -> Result<Self> {
        if expanded.len() != set.private_length() || !are_secret_coefficients_in_range(set, expanded) {
            return Err(Error::AttributeValueInvalid);
        }
        let key = Self::from_checked(set, expanded)?;
        let public = key.public()?;
        // Check the key with a trial signature, and by comparing the public key's hash with the copy (tr) stored in the
        // private key.
        let public_key = PublicKey::new(set, &public)?;
        let (mut signature, mu) = (vec![0; set.signature_length()], [7; 64]);
        key.sign(&mu, true, &mut signature)?;
        let whole = key_hash(&public) == expanded[64..128] && public_key.verify(&mu, &signature).is_ok();
        if whole { Ok(key) } else { Err(Error::AttributeValueInvalid) }
    }

    /// Loads an expanded key that has already been validated. Returns `AttributeValueInvalid` if it has the wrong
    /// length.
    pub fn from_checked(set: Set, expanded: &[u8]) -> Result<Self> {
        let key = with_enough_stack(|| match set {
            Set::MlDsa44 => from_expanded::<MlDsa44>(expanded),
            Set::MlDsa65 => from_expanded::<MlDsa65>(expanded),
            Set::MlDsa87 => from_expanded::<MlDsa87>(expanded),
        });
        key.map(Self).ok_or(Error::AttributeValueInvalid)
    }

    pub fn expanded(&self) -> Result<Secret> {
        Ok(with_enough_stack(|| self.0.expanded()))
    }

    pub fn public(&self) -> Result<Vec<u8>> {
        Ok(with_enough_stack(|| self.0.public()))
    }

    /// Signs a message representative into `signature`, which has the parameter set's signature length.
    pub fn sign(&self, mu: &Representative, deterministic: bool, signature: &mut [u8]) -> Result<()> {
        let made = with_enough_stack(|| self.0.sign(mu, deterministic)).ok_or(Error::FunctionFailed)?;
        if made.len() != signature.len() {
            return Err(Error::GeneralError);
        }
        signature.copy_from_slice(&made);
        Ok(())
    }
}

pub struct PublicKey(Box<dyn DynVerifyingKey>);

impl PublicKey {
    /// Parses a public key. Returns `AttributeValueInvalid` if its length does not match the parameter set.
    pub fn new(set: Set, public: &[u8]) -> Result<Self> {
        let key = with_enough_stack(|| match set {
            Set::MlDsa44 => decode_verifying_key::<MlDsa44>(public),
            Set::MlDsa65 => decode_verifying_key::<MlDsa65>(public),
            Set::MlDsa87 => decode_verifying_key::<MlDsa87>(public),
        });
        key.map(Self).ok_or(Error::AttributeValueInvalid)
    }

    /// Verifies a signature, or returns `SignatureInvalid`.
    pub fn verify(&self, mu: &Representative, signature: &[u8]) -> Result<()> {
        if with_enough_stack(|| self.0.verify(mu, signature)) { Ok(()) } else { Err(Error::SignatureInvalid) }
    }
}
