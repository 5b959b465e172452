//! An approver's key file: the seed of the private keys, encrypted under a passphrase. docs/file-format.md specifies it.

use super::{ApproverKey, ApproverSecret};
use std::fmt::{self, Display};
use std::ops::RangeInclusive;
use strongroom_base::error::{Error, Result};
use strongroom_base::format::{from_hex, hex};
use strongroom_crypto::aes::GcmKey;
use strongroom_crypto::{Secret, argon2id, random};

const HEADER_PREFIX: &str = "strongroom approver key ";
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
        let lines: Vec<&str> = text.trim().lines().map(str::trim).collect();
        match lines.first().and_then(|line| line.strip_prefix(HEADER_PREFIX)) {
            Some(VERSION) => ApproverKeyFile::from_lines(&lines[1..]).ok_or("it is incomplete or damaged"),
            Some(_) => Err("it has a format that only a newer version of Strongroom can read"),
            None => Err("it is not an approver's key file"),
        }
    }

    fn from_lines(lines: &[&str]) -> Option<ApproverKeyFile> {
        let [public, kdf, seed] = lines else { return None };
        let (memory_kib, rest) = kdf.strip_prefix("kdf: argon2id m=")?.split_once(" t=")?;
        let (passes, salt) = rest.split_once(" salt=")?;
        let cost = PassphraseCost {
            memory_kib: memory_kib.parse().ok().filter(|kib| PassphraseCost::MEMORY_KIB.contains(kib))?,
            passes: passes.parse().ok().filter(|passes| PassphraseCost::PASSES.contains(passes))?,
        };
        let public: ApproverKey = public.strip_prefix("public: ")?.parse().ok()?;
        public.encryption_key()?;
        Some(ApproverKeyFile {
            public,
            cost,
            salt: from_hex(salt)?.try_into().ok()?,
            encrypted_seed: from_hex(seed.strip_prefix("seed: ")?)?.try_into().ok()?,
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
