//! Approvers' public keys, their signatures, and the private half of a key file.

use super::Statement;
use super::ssh::SshKey;
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use std::fmt::{self, Display};
use std::str::FromStr;
use strongroom_base::codec::{DecodeError, DecodeResult, Field, Reader, Writer};
use strongroom_base::error::{Error, Result};
use strongroom_base::format::{from_hex, hex};
use strongroom_base::pasted::{JoinedWords, without_comments};
use strongroom_crypto::derive::hkdf_sha256;
use strongroom_crypto::{Hash, Secret, ed25519, hpke, x25519};

const PUBLIC_KEY_PREFIX: &str = "strongroom-approver-";
/// The checksum in a public key's text catches typos: a share for a mistyped key could never be decrypted.
const CHECKSUM_LENGTH: usize = 4;
/// The first byte of a key's binary form.
const KEY_FILE_TAG: u8 = 1;
const SSH_TAG: u8 = 2;
const SEVERAL_KEYS: &str = "it has more than one key";
const DERIVATION_SALT: &[u8] = b"strongroom approver key 1";

/// An approver's public key: that of a key file, or an SSH key. Every value has been validated.
///
/// `Display` and `FromStr` use the public line: `strongroom-approver-HEX`, or a line of an OpenSSH `.pub` file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApproverKey(Kind);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Kind {
    /// Ed25519 and X25519.
    KeyFile {
        signing: [u8; 32],
        encryption: [u8; 32],
    },
    Ssh(SshKey),
}

/// The SHA-256 of a public key. It is shown as `SHA256:BASE64`, and for an SSH key equals what `ssh-keygen -l` prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub [u8; 32]);

/// A name and a public key. An approver is not an account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Approver {
    pub name: String,
    pub key: ApproverKey,
}

/// One approver's signature of a statement. It is untrusted until [`Approval::verify`] accepts it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Approval {
    pub key: ApproverKey,
    /// 64 bytes for Ed25519, r and s for ECDSA, or a PKCS#1 v1.5 signature with SHA-512.
    pub signature: Vec<u8>,
}

/// The private keys of an approver's key file, which all derive from one seed.
pub struct ApproverSecret {
    seed: Secret,
    public: ApproverKey,
}

impl ApproverKey {
    /// Parses the output of [`ApproverKey::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<ApproverKey> {
        let key = match bytes.split_first() {
            Some((&KEY_FILE_TAG, keys)) => Kind::from_key_pair(keys),
            Some((&SSH_TAG, blob)) => SshKey::from_blob(blob).ok().map(Kind::Ssh),
            _ => None,
        };
        key.map(ApproverKey).ok_or_else(|| Error::ArgumentsBad.because("an approver's public key is invalid"))
    }

    /// Finds the one public line in pasted text. The error says why there is no usable key.
    pub fn from_pasted_text(text: &str) -> std::result::Result<ApproverKey, &'static str> {
        let text = &without_comments(text);
        let words = JoinedWords::new(text, "-+/");
        let own = words.hex_after(PUBLIC_KEY_PREFIX, 2 * (64 + CHECKSUM_LENGTH));
        let own = own.map(|digits| format!("{PUBLIC_KEY_PREFIX}{}", digits.unwrap_or_default()).parse().ok());
        // A damaged key counts too: otherwise a reply would yield the key that it quotes.
        let mut found = own.chain(SshKey::find_all(&words).map(|key| Some(ApproverKey(Kind::Ssh(key?)))));
        match found.next().flatten() {
            Some(key) if found.all(|other| other.as_ref() == Some(&key)) => Ok(key),
            Some(_) => Err(SEVERAL_KEYS),
            None if text.trim().is_empty() => Err("it is empty"),
            None => {
                let starts = [PUBLIC_KEY_PREFIX, "sk-ssh-", "sk-ecdsa-", "ssh-", "ecdsa-"]
                    .map(|prefix| text.find(prefix));
                let line = &text[starts.into_iter().flatten().min().unwrap_or_default()..];
                line.parse::<ApproverKey>().and(Err(SEVERAL_KEYS))
            }
        }
    }

    /// Returns the stored form: 1 and the Ed25519 and X25519 keys, or 2 and an SSH key in its wire encoding.
    pub fn to_bytes(&self) -> Vec<u8> {
        match &self.0 {
            Kind::KeyFile { signing, encryption } => [&[KEY_FILE_TAG][..], signing, encryption].concat(),
            Kind::Ssh(key) => [&[SSH_TAG][..], key.blob()].concat(),
        }
    }

    pub fn fingerprint(&self) -> Fingerprint {
        let mut digest = [0; 32];
        digest.copy_from_slice(&Hash::Sha256.digest(&self.to_bytes()[1..]));
        Fingerprint(digest)
    }

    /// Returns `key-file`, or the name of the SSH algorithm, such as `ssh-ed25519`.
    pub fn kind_name(&self) -> &'static str {
        match &self.0 {
            Kind::KeyFile { .. } => "key-file",
            Kind::Ssh(key) => key.algorithm(),
        }
    }

    /// Returns the X25519 key for HPKE. An SSH key has none, so it cannot hold a share of a closed key.
    pub fn encryption_key(&self) -> Option<&[u8; 32]> {
        match &self.0 {
            Kind::KeyFile { encryption, .. } => Some(encryption),
            Kind::Ssh(_) => None,
        }
    }

    /// Whether the two have a signing or an encryption key in common, and so must not count as two people.
    pub fn overlaps(&self, other: &ApproverKey) -> bool {
        self.signing_key() == other.signing_key()
            || self.encryption_key().is_some_and(|key| Some(key) == other.encryption_key())
    }

    /// Returns the signing key, and the encryption key if there is one.
    pub fn parts(&self) -> impl Iterator<Item = &[u8]> {
        [self.signing_key()].into_iter().chain(self.encryption_key().map(|key| &key[..]))
    }

    fn signing_key(&self) -> &[u8] {
        match &self.0 {
            Kind::KeyFile { signing, .. } => signing,
            Kind::Ssh(key) => key.identity(),
        }
    }

    pub(super) fn verifies(&self, text: &str, signature: &[u8]) -> bool {
        match &self.0 {
            Kind::KeyFile { signing, .. } => ed25519::PublicKey::new(signing)
                .and_then(|key| key.verify(text.as_bytes(), signature))
                .is_ok(),
            Kind::Ssh(key) => key.verify(text.as_bytes(), signature).is_ok(),
        }
    }
}

impl Kind {
    fn from_key_pair(keys: &[u8]) -> Option<Kind> {
        let (signing, encryption) = keys.split_first_chunk::<32>()?;
        let encryption: [u8; 32] = encryption.try_into().ok()?;
        ed25519::PublicKey::new(signing).ok()?;
        // A point of small order gives the same shared secret with every private key.
        x25519::agree(&[1; 32], &encryption).ok()?;
        Some(Kind::KeyFile { signing: *signing, encryption })
    }
}

impl Display for ApproverKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Kind::KeyFile { signing, encryption } => {
                let checksum = hex(&self.fingerprint().0[..CHECKSUM_LENGTH]);
                write!(f, "{PUBLIC_KEY_PREFIX}{}{}{checksum}", hex(signing), hex(encryption))
            }
            Kind::Ssh(key) => key.fmt(f),
        }
    }
}

/// The error says why the line is not a usable key.
impl FromStr for ApproverKey {
    type Err = &'static str;

    fn from_str(line: &str) -> std::result::Result<ApproverKey, &'static str> {
        let Some(digits) = line.trim().strip_prefix(PUBLIC_KEY_PREFIX) else {
            return line.parse().map(|key| ApproverKey(Kind::Ssh(key)));
        };
        let decode = || {
            let bytes = from_hex(digits)?;
            let (keys, checksum) = bytes.split_last_chunk::<CHECKSUM_LENGTH>()?;
            let key = ApproverKey(Kind::from_key_pair(keys)?);
            key.fingerprint().0.starts_with(checksum).then_some(key)
        };
        decode().ok_or("it is incomplete or mistyped")
    }
}

impl Fingerprint {
    /// Parses the output of `Display`.
    pub fn parse(text: &str) -> Option<Fingerprint> {
        STANDARD_NO_PAD.decode(text.strip_prefix("SHA256:")?).ok()?.try_into().ok().map(Fingerprint)
    }
}

impl Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SHA256:{}", STANDARD_NO_PAD.encode(self.0))
    }
}

/// An approver as an argument of an act: `NAME (FINGERPRINT)`.
impl Display for Approver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.key.fingerprint())
    }
}

impl Approval {
    /// Fails with `SignatureInvalid` unless the key has signed this statement. Whether the key's approval counts, and
    /// whether the statement has expired, is for the caller to check.
    pub fn verify(&self, statement: &Statement) -> Result<()> {
        if self.key.verifies(&statement.text(), &self.signature) {
            return Ok(());
        }
        Err(Error::SignatureInvalid.because(format_args!(
            "the signature of the key {} is not valid for request {}",
            self.key.fingerprint(),
            statement.nonce
        )))
    }
}

impl ApproverSecret {
    pub(super) const SEED_LENGTH: usize = 32;

    pub fn generate() -> Result<ApproverSecret> {
        ApproverSecret::from_seed(Secret::random(ApproverSecret::SEED_LENGTH)?)
    }

    pub fn from_seed(seed: Secret) -> Result<ApproverSecret> {
        let signing = derive_signing_key(&seed)?.public();
        let (_, encryption) = derive_encryption_key(&seed);
        Ok(ApproverSecret { seed, public: ApproverKey(Kind::KeyFile { signing, encryption }) })
    }

    pub(super) fn seed(&self) -> &Secret {
        &self.seed
    }

    pub fn public(&self) -> &ApproverKey {
        &self.public
    }

    pub fn sign(&self, statement: &Statement) -> Result<Approval> {
        let mut signature = [0; 64];
        derive_signing_key(&self.seed)?.sign(statement.text().as_bytes(), &mut signature)?;
        Ok(Approval { key: self.public.clone(), signature: signature.to_vec() })
    }

    /// Decrypts what [`hpke::seal`] has encrypted for [`ApproverKey::encryption_key`].
    pub fn decrypt(&self, info: &[u8], aad: &[u8], sealed: &[u8]) -> Result<Secret> {
        hpke::open(&derive_encryption_key(&self.seed).0, info, aad, sealed)
    }

    /// Derives the 32-byte second factor for one account, which `account` identifies. It reveals nothing about the
    /// approver's other keys, or about the factor of another account.
    pub fn second_factor(&self, account: &[u8]) -> Secret {
        hkdf_sha256(DERIVATION_SALT, &self.seed, &[b"second factor ", account].concat(), 32)
    }
}

fn derive_signing_key(seed: &Secret) -> Result<ed25519::PrivateKey> {
    ed25519::PrivateKey::new(&hkdf_sha256(DERIVATION_SALT, seed, b"signing", 32))
}

fn derive_encryption_key(seed: &Secret) -> (Secret, [u8; 32]) {
    hpke::key_pair_from_seed(&hkdf_sha256(DERIVATION_SALT, seed, b"encryption", 32))
}

impl Field for ApproverKey {
    fn write(&self, to: &mut Writer) {
        to.bytes(&self.to_bytes());
    }
    fn read(from: &mut Reader<'_>) -> DecodeResult<Self> {
        ApproverKey::from_bytes(from.bytes()?).map_err(|_| DecodeError::Malformed)
    }
}

strongroom_base::records! { Fingerprint(_) }

strongroom_base::records! { Approver { name as "name", key as "key" } }

strongroom_base::records! { Approval { key as "key", signature as "signature" } }
