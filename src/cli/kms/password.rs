//! Password sources for the users of the KMS proxy.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use strongroom_base::problem::Problem;
use strongroom_crypto::Secret;
use strongroom_xks::accounts::PasswordSource;

/// Where a user's password comes from.
pub enum Password {
    Known(Secret),
    File(PathBuf),
    /// A systemd credential: a file that only this process can read.
    Credential(PathBuf),
}

impl PasswordSource for Password {
    /// Reads the password. Fails if others can read its file, too.
    fn read(&self) -> Result<Secret, Problem> {
        match self {
            Password::Known(password) => Ok(password.clone()),
            Password::Credential(path) => Ok(crate::identity::of_file(path)?),
            Password::File(path) => {
                let mode = std::fs::metadata(path).map_or(0, |file| file.permissions().mode());
                if mode & 0o077 != 0 {
                    let place = path.display();
                    return Err(Problem::new(format!("Others can read the password in {place}."))
                        .next(format!("chmod 600 {place}")));
                }
                Ok(crate::identity::of_file(path)?)
            }
        }
    }

    /// Returns advice on how to give the service a new password.
    fn remedy(&self) -> String {
        match self {
            Password::Known(_) => "Restart this service with the new one".into(),
            Password::File(path) => format!("Write the new one into {}", path.display()),
            Password::Credential(path) => {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                format!(
                    "Recreate the systemd credential {name} (`systemd-creds encrypt`), and restart this service"
                )
            }
        }
    }
}
