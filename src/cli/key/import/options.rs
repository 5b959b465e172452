//! The options of commands that read key files.

use crate::identity;
use crate::key::approvers::ApproverOptions;
use crate::key::attributes::{AttributeEntry, assignment};
use std::path::PathBuf;
use strongroom_crypto::Secret;
use strongroom_keyfile::read::{self, PasswordSource};
use strongroom_operations::import::ImportSettings;
use strongroom_operations::parameters::{Bytes, hex};

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum EncodingOption {
    Binary,
    Hex,
    Base64,
}

impl From<EncodingOption> for read::Encoding {
    fn from(encoding: EncodingOption) -> read::Encoding {
        match encoding {
            EncodingOption::Binary => read::Encoding::Binary,
            EncodingOption::Hex => read::Encoding::Hex,
            EncodingOption::Base64 => read::Encoding::Base64,
        }
    }
}

/// The source of the password for encrypted key files.
#[derive(clap::Args)]
pub(crate) struct KeyPassword {
    /// A file that contains the key file's password [or STRONGROOM_KEY_PASSWORD].
    #[arg(long, value_name = "FILE")]
    key_password_file: Option<PathBuf>,
    /// An open file descriptor from which to read the key file's password.
    #[arg(long, value_name = "NUMBER", conflicts_with = "key_password_file", hide = cfg!(windows))]
    key_password_fd: Option<u32>,
}

impl KeyPassword {
    /// Returns a source of key file passwords. A password from a file or an environment variable is read once and
    /// reused. Otherwise the user is prompted for each key file.
    pub(crate) fn password_source(&self) -> PasswordSource<'_> {
        let mut cached: Option<Secret> = None;
        PasswordSource::new(move |path| {
            if let Some(password) = &cached {
                return Ok(password.clone());
            }
            let (file, descriptor) = (self.key_password_file.as_deref(), self.key_password_fd);
            let (password, was_prompted) = identity::read_key_file_password(file, descriptor, path)?;
            if !was_prompted {
                cached = Some(password.clone());
            }
            Ok(password)
        })
    }
}

/// Options for the imported keys.
#[derive(Clone, clap::Args)]
pub(crate) struct ImportOptions {
    /// The key's label. Several files must then hold one key [default: the name that comes with the key, else the file's name].
    #[arg(long)]
    pub(crate) label: Option<String>,
    /// CKA_ID in hex [default: the one that comes with the key, else SHA-1 of the public key].
    #[arg(long, value_name = "HEX", value_parser = hex)]
    pub(crate) id: Option<Bytes>,
    /// Attributes of the private or secret key, such as extractable=true. If only a public key is imported, they apply
    /// to it.
    #[arg(long, num_args = 1.., value_name = "NAME=VALUE", value_parser = assignment)]
    pub(crate) attributes: Vec<AttributeEntry>,
    /// Users (CU) who may use the key.
    #[arg(long, num_args = 1.., value_name = "NAME", alias = "share-crypto-users")]
    pub(crate) share_with: Vec<String>,
    #[command(flatten)]
    pub(crate) closing: ApproverOptions,
    /// Keep an existing certificate with the same key and subject, instead of replacing it with the imported one.
    #[arg(long)]
    pub(crate) beside: bool,
    /// Skip what the token already has, without an error.
    #[arg(long)]
    pub(crate) skip_existing: bool,
}

impl ImportOptions {
    pub(crate) fn settings(&self) -> ImportSettings<'_> {
        ImportSettings {
            label: self.label.clone(),
            id: self.id.clone(),
            attributes: &self.attributes,
            share_with: &self.share_with,
            closing: self.closing.choice(),
            beside: self.beside,
            skip_existing: self.skip_existing,
            note_option: crate::ignored::warn_unless_used,
        }
    }
}
