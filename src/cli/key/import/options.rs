//! The options of commands that read key files.

use crate::identity;
use std::path::PathBuf;
use strongroom_crypto::Secret;
use strongroom_keyfile::read::{self, PasswordSource};

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Encoding {
    Binary,
    Hex,
    Base64,
}

impl From<Encoding> for read::Encoding {
    fn from(encoding: Encoding) -> read::Encoding {
        match encoding {
            Encoding::Binary => read::Encoding::Binary,
            Encoding::Hex => read::Encoding::Hex,
            Encoding::Base64 => read::Encoding::Base64,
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
