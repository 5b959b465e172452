//! Password sources for the users of the KMS proxy.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use strongroom_base::failure::{Failure, failure};
use strongroom_crypto::Secret;
use strongroom_xks::accounts::LoginPasswordSource;

/// The source of the password with which the AWS KMS proxy logs in to the token as one user.
pub(crate) enum ProxyPassword {
    Known(Secret),
    File(PathBuf),
    /// A systemd credential: a file that only this process can read.
    Credential(PathBuf),
}

impl LoginPasswordSource for ProxyPassword {
    /// Reads the password. Fails if other accounts can read the password file.
    fn read(&self) -> Result<Secret, Failure> {
        match self {
            ProxyPassword::Known(password) => Ok(password.clone()),
            ProxyPassword::Credential(path) => Ok(crate::identity::password_from_file(path)?),
            ProxyPassword::File(path) => {
                let mode = std::fs::metadata(path).map_or(0, |file| file.permissions().mode());
                if mode & 0o077 != 0 {
                    let display_path = path.display();
                    return Err(failure!("Others can read the password in {display_path}.")
                        .hint(format!("chmod 600 {display_path}")));
                }
                Ok(crate::identity::password_from_file(path)?)
            }
        }
    }

    /// Returns advice on how to give the service a new password.
    fn remedy(&self) -> String {
        match self {
            ProxyPassword::Known(_) => "Restart this service with the new password".into(),
            ProxyPassword::File(path) => format!("Write the new password to {}", path.display()),
            ProxyPassword::Credential(path) => {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                format!(
                    "Recreate the systemd credential {name} (`systemd-creds encrypt`), and restart this service"
                )
            }
        }
    }
}
