//! An approver's key file: the seed of the private keys, encrypted under a passphrase. docs/specification/file-format.md specifies it.

use super::{ApproverKey, ApproverSecret};
use crate::config::passphrase_spellings;
use std::fmt::{self, Display};
use std::ops::RangeInclusive;
use strongroom_base::error::{Code, Error, Result};
use strongroom_base::format::{from_hex, hex};
use strongroom_base::pasted::JoinedWords;
use strongroom_crypto::aes::GcmKey;
use strongroom_crypto::{Secret, argon2id, random};

pub(crate) const HEADER_PREFIX: &str = "strongroom approver key ";
const VERSION: &str = "1";
const TAG_LENGTH: usize = 16;
/// Each file has a random salt, and so a key that encrypts only once.
const IV: [u8; 12] = [0; 12];

/// The cost of Argon2id for a key file's passphrase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PassphraseCost {
    pub memory_kib: u32,
    pub passes: u32,
}

impl PassphraseCost {
    /// Higher than for a user's password, because whoever has the file can guess offline.
    pub const DEFAULT: PassphraseCost = PassphraseCost { memory_kib: 256 << 10, passes: 3 };
    pub const MEMORY_KIB: RangeInclusive<u32> = 8..=4 << 20;
    pub const PASSES: RangeInclusive<u32> = 1..=64;
}

/// The contents of a key file. `Display` writes the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApproverKeyFile {
    public: ApproverKey,
    cost: PassphraseCost,
    salt: [u8; 16],
    encrypted_seed: [u8; ApproverSecret::SEED_LENGTH + TAG_LENGTH],
}

impl ApproverKeyFile {
    pub fn encrypt(
        secret: &ApproverSecret,
        passphrase: &[u8],
        cost: PassphraseCost,
    ) -> Result<ApproverKeyFile> {
        let mut salt = [0; 16];
        random::fill(&mut salt)?;
        let mut file =
            ApproverKeyFile { public: secret.public().clone(), cost, salt, encrypted_seed: [0; _] };
        let (key, header) = (file.derive_key(passphrase)?, file.format_header());
        key.seal(&IV, header.as_bytes(), TAG_LENGTH, secret.seed(), &mut file.encrypted_seed)?;
        Ok(file)
    }

    /// Fails with `PinIncorrect` if the passphrase is wrong, or the file was altered.
    pub fn decrypt(&self, passphrase: &[u8]) -> Result<ApproverSecret> {
        let mut attempts =
            passphrase_spellings(passphrase).into_iter().map(|spelling| self.decrypt_exactly(&spelling));
        attempts
            .find(|attempt| Code::of_result(attempt) != Some(Code::PinIncorrect))
            .unwrap_or(Err(Error::PinIncorrect))
    }

    fn decrypt_exactly(&self, passphrase: &[u8]) -> Result<ApproverSecret> {
        let mut seed = Secret::zeroed(ApproverSecret::SEED_LENGTH);
        self.derive_key(passphrase)?
            .open(&IV, self.format_header().as_bytes(), TAG_LENGTH, &self.encrypted_seed, &mut seed)
            .map_err(|_| Error::PinIncorrect)?;
        Some(ApproverSecret::from_seed(seed)?)
            .filter(|key| *key.public() == self.public)
            .ok_or(Error::PinIncorrect)
    }

    /// The public key, which can be read without the passphrase. Only [`ApproverKeyFile::decrypt`] authenticates it.
    pub fn public(&self) -> &ApproverKey {
        &self.public
    }

    pub fn cost(&self) -> PassphraseCost {
        self.cost
    }

    /// Whether the text begins like a key file of any version.
    pub fn is_key_file(text: &str) -> bool {
        text.trim_start().starts_with(HEADER_PREFIX)
    }

    /// The error says why the text is not a usable key file.
    pub fn parse(text: &str) -> std::result::Result<ApproverKeyFile, &'static str> {
        let rest = text.trim_start().strip_prefix(HEADER_PREFIX).ok_or("it is not an approver's key file")?;
        let (version, fields) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
        if version != VERSION && version.parse::<u32>().is_ok() {
            return Err("it has a format that only a newer version of Strongroom can read");
        }
        let file = ApproverKeyFile::from_fields(&JoinedWords::new(fields, "-:=").joined);
        file.filter(|_| version == VERSION).ok_or("it is incomplete or damaged")
    }

    /// Parses what follows the first line, without its white space.
    fn from_fields(fields: &str) -> Option<ApproverKeyFile> {
        let (public, rest) = fields.strip_prefix("public:")?.split_once("kdf:argon2idm=")?;
        let (memory_kib, rest) = rest.split_once("t=")?;
        let (passes, rest) = rest.split_once("salt=")?;
        let (salt, seed) = rest.split_once("seed:")?;
        let cost = PassphraseCost {
            memory_kib: memory_kib.parse().ok().filter(|kib| PassphraseCost::MEMORY_KIB.contains(kib))?,
            passes: passes.parse().ok().filter(|passes| PassphraseCost::PASSES.contains(passes))?,
        };
        let public: ApproverKey = public.parse().ok()?;
        public.encryption_key()?;
        Some(ApproverKeyFile {
            public,
            cost,
            salt: from_hex(salt)?.try_into().ok()?,
            encrypted_seed: from_hex(seed)?.try_into().ok()?,
        })
    }

    /// The lines before the seed, which its encryption authenticates.
    fn format_header(&self) -> String {
        let ApproverKeyFile { public, cost: PassphraseCost { memory_kib, passes }, salt, .. } = self;
        format!(
            "{HEADER_PREFIX}{VERSION}\npublic: {public}\nkdf: argon2id m={memory_kib} t={passes} salt={}\n",
            hex(salt)
        )
    }

    fn derive_key(&self, passphrase: &[u8]) -> Result<GcmKey> {
        GcmKey::new(&argon2id::derive(passphrase, &self.salt, self.cost.memory_kib, self.cost.passes)?)
    }
}

impl Display for ApproverKeyFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}seed: {}", self.format_header(), hex(&self.encrypted_seed))
    }
}
