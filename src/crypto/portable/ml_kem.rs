//! ML-KEM (FIPS 203).

use crate::Secret;
use crate::ml_kem::{SEED, Set};
#[allow(deprecated)]
// The crate deprecates expanded keys in favour of seeds, but PKCS#11 stores the expanded form.
use ml_kem::ExpandedKeyEncoding;
use ml_kem::{B32, Decapsulate, DecapsulationKey, EncapsulationKey, KeyExport};
use ml_kem::{MlKem512, MlKem768, MlKem1024};
use strongroom_base::error::{Error, Result};
use zeroize::{Zeroize, Zeroizing};

/// A private key of any parameter set.
trait Decapsulates: Send + Sync {
    fn expanded(&self) -> Secret;
    fn public(&self) -> Vec<u8>;
    /// Returns the shared secret, or `None` if the ciphertext has the wrong length.
    fn decapsulate(&self, ciphertext: &[u8]) -> Option<Secret>;
}

/// A public key of any parameter set.
trait Encapsulates: Send + Sync {
    fn encapsulate(&self, randomness: &B32) -> (Vec<u8>, Secret);
}

macro_rules! sets {
    ($($set:ident)*) => {
        $(
            impl Decapsulates for DecapsulationKey<$set> {
                fn expanded(&self) -> Secret {
                    #[allow(deprecated)] // PKCS#11 stores the deprecated expanded key form.
                    Secret::from(&Zeroizing::new(self.to_expanded_bytes())[..])
                }

                fn public(&self) -> Vec<u8> {
                    self.encapsulation_key().to_bytes().to_vec()
                }

                fn decapsulate(&self, ciphertext: &[u8]) -> Option<Secret> {
                    let mut secret = self.decapsulate_slice(ciphertext).ok()?;
                    let kept = Secret::from(&secret[..]);
                    secret.zeroize();
                    Some(kept)
                }
            }

            impl Encapsulates for EncapsulationKey<$set> {
                fn encapsulate(&self, randomness: &B32) -> (Vec<u8>, Secret) {
                    let (ciphertext, mut secret) = self.encapsulate_deterministic(randomness);
                    let kept = Secret::from(&secret[..]);
                    secret.zeroize();
                    (ciphertext.to_vec(), kept)
                }
            }
        )*

        fn from_seed(set: Set, seed: &[u8; SEED]) -> Box<dyn Decapsulates> {
            match set { $(Set::$set => Box::new(DecapsulationKey::<$set>::from_seed((*seed).into())),)* }
        }

        /// Decodes an expanded key. Returns `None` for a wrong length, unreduced coefficients, or a hash that does not
        /// match the embedded public key.
        #[allow(deprecated)] // PKCS#11 stores the deprecated expanded key form.
        fn from_expanded(set: Set, expanded: &[u8]) -> Option<Box<dyn Decapsulates>> {
            Some(match set {
                $(Set::$set => Box::new(
                    DecapsulationKey::<$set>::from_expanded_bytes(expanded.try_into().ok()?).ok()?,
                ),)*
            })
        }

        fn public(set: Set, public: &[u8]) -> Option<Box<dyn Encapsulates>> {
            Some(match set {
                $(Set::$set => Box::new(EncapsulationKey::<$set>::new(public.try_into().ok()?).ok()?),)*
            })
        }
    };
}

sets! { MlKem512 MlKem768 MlKem1024 }

pub struct PrivateKey {
    set: Set,
    key: Box<dyn Decapsulates>,
}

impl PrivateKey {
    /// Generates a key for one key exchange.
    pub fn generate_ephemeral(set: Set) -> Result<Self> {
        Self::from_seed(set, &Secret::random(SEED)?)
    }

    /// Expands a 64-byte seed. Returns `AttributeValueInvalid` for another length.
    pub fn from_seed(set: Set, seed: &[u8]) -> Result<Self> {
        let seed = seed.try_into().map_err(|_| Error::AttributeValueInvalid)?;
        Ok(Self { set, key: from_seed(set, seed) })
    }

    /// Parses an expanded key, and checks it with an encapsulation round trip. Returns `AttributeValueInvalid` if its
    /// components are inconsistent.
    pub fn from_expanded(set: Set, expanded: &[u8]) -> Result<Self> {
        let key = from_expanded(set, expanded).ok_or(Error::AttributeValueInvalid)?;
        let key = Self { set, key };
        let (ciphertext, secret) = PublicKey::new(set, &key.public()?)?.encapsulate()?;
        if key.decapsulate(&ciphertext)? == secret { Ok(key) } else { Err(Error::AttributeValueInvalid) }
    }

    pub fn set(&self) -> Set {
        self.set
    }

    pub fn expanded(&self) -> Result<Secret> {
        Ok(self.key.expanded())
    }

    pub fn public(&self) -> Result<Vec<u8>> {
        Ok(self.key.public())
    }

    /// Returns the shared secret. A modified ciphertext yields a different secret (implicit rejection); a wrong length
    /// is `EncryptedDataLenRange`.
    pub fn decapsulate(&self, ciphertext: &[u8]) -> Result<Secret> {
        self.key.decapsulate(ciphertext).ok_or(Error::EncryptedDataLenRange)
    }
}

pub struct PublicKey {
    set: Set,
    key: Box<dyn Encapsulates>,
}

impl PublicKey {
    /// Parses a public key. Returns `AttributeValueInvalid` for a wrong length or unreduced coefficients.
    pub fn new(set: Set, bytes: &[u8]) -> Result<Self> {
        public(set, bytes).map(|key| Self { set, key }).ok_or(Error::AttributeValueInvalid)
    }

    pub fn set(&self) -> Set {
        self.set
    }

    /// Returns a ciphertext and the new shared secret that it encapsulates.
    pub fn encapsulate(&self) -> Result<(Vec<u8>, Secret)> {
        let mut randomness = Zeroizing::new(B32::default());
        super::random::fill(&mut randomness)?;
        Ok(self.encapsulate_with(&randomness))
    }

    /// Encapsulates with the given randomness, so that tests can reproduce published vectors.
    pub(crate) fn encapsulate_with(&self, randomness: &B32) -> (Vec<u8>, Secret) {
        self.key.encapsulate(randomness)
    }
}
