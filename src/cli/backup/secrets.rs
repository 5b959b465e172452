//! Reads backup credentials from files, the environment or the terminal: the passphrases and recovery public keys that
//! a backup is encrypted for, and the secret that decrypts it.

use crate::context::{Context, Run};
#[cfg(unix)]
use crate::identity::prompt_password;
use crate::identity::{password_from_file, prompt_new_password, secret_from_env};
use crate::output::{CommandResult, Failure, Output, failure, usage};
use serde_json::json;
use std::path::PathBuf;
#[cfg(unix)]
use strongroom_base::text::read_small;
use strongroom_crypto::Secret;
use strongroom_files::output::{FileSensitivity, write_new};
use strongroom_model::backup::{MIN_PASSPHRASE_LENGTH, Recipient, RecoveryKey, generate_recovery_key};
#[cfg(unix)]
use strongroom_model::{backup::BackupSecret, config::parse_password_file};

const PASSPHRASE_VARIABLE: &str = "STRONGROOM_BACKUP_PASSPHRASE";
const PASSPHRASE_PROMPT: &str = "Passphrase of the backup";

/// The recipients for which a backup is encrypted.
#[derive(clap::Args)]
pub(crate) struct RecipientOptions {
    /// A recovery public key to encrypt the backup for. May be repeated.
    #[arg(long, value_name = "PUBLIC KEY")]
    recipient: Vec<String>,
    /// A file with a passphrase [default: STRONGROOM_BACKUP_PASSPHRASE; prompts if there is no --recipient].
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

impl RecipientOptions {
    /// With `is_requesting`, a random passphrase stands in for the real one, which is no part of a request.
    pub(crate) fn read(&self, is_requesting: bool) -> Result<Vec<Recipient>, Failure> {
        let mut recipients =
            parse_recovery_keys(&self.recipient)?.into_iter().map(Recipient::Recovery).collect::<Vec<_>>();
        let passphrase = match &self.passphrase_file {
            None if !recipients.is_empty() => None,
            _ if is_requesting => Some(Secret::random(MIN_PASSPHRASE_LENGTH)?),
            Some(path) => Some(password_from_file(path)?),
            None => match secret_from_env(PASSPHRASE_VARIABLE) {
                Some(passphrase_bytes) => Some(passphrase_bytes),
                None => Some(prompt_new_password(
                    PASSPHRASE_PROMPT,
                    &describe_prompt_alternatives("--recipient"),
                    MIN_PASSPHRASE_LENGTH..=usize::MAX,
                )?),
            },
        };
        if let Some(passphrase_bytes) = passphrase {
            if passphrase_bytes.len() < MIN_PASSPHRASE_LENGTH {
                return Err(failure!(
                    "A backup passphrase must be at least {MIN_PASSPHRASE_LENGTH} bytes long; no backup was \
                     created."
                )
                .hint("choose a longer passphrase: anyone who has the backup file can guess passphrases offline."));
            }
            recipients.push(Recipient::Passphrase(passphrase_bytes));
        }
        Ok(recipients)
    }
}

fn describe_prompt_alternatives(option: &str) -> String {
    format!("{PASSPHRASE_VARIABLE}, or use --passphrase-file or {option}")
}

/// Parses the `--recipient` values: the public keys of the recovery keys that a backup is encrypted for.
pub(crate) fn parse_recovery_keys(texts: &[String]) -> Result<Vec<RecoveryKey>, Failure> {
    let parsed = |text: &String| {
        text.parse().map_err(|error| {
            let text = if text.contains("secret") { "A private key" } else { text };
            usage!("{text} is not a recovery public key, or is mistyped.").caused_by(error).hint(
                "give the line that `strongroom backup recovery-key generate` has printed, and not a file's name. If that line \
                 is in recovery.pub, write --recipient \"$(cat recovery.pub)\".",
            )
        })
    };
    texts.iter().map(parsed).collect()
}

/// The secret that decrypts a backup.
#[cfg(unix)]
#[derive(clap::Args)]
pub(crate) struct BackupSecretOptions {
    /// A file with the passphrase [default: STRONGROOM_BACKUP_PASSPHRASE, or it is asked for].
    #[arg(long, value_name = "FILE", conflicts_with = "recovery_key")]
    passphrase_file: Option<PathBuf>,
    /// The file of a recovery key.
    #[arg(long, value_name = "FILE")]
    recovery_key: Option<PathBuf>,
}

#[cfg(unix)]
impl BackupSecretOptions {
    pub(crate) fn read(&self) -> Result<BackupSecret, Failure> {
        match (&self.recovery_key, &self.passphrase_file) {
            (Some(path), _) => {
                let next = "use the file that `strongroom backup recovery-key generate` created.";
                let text = read_small(path).map(|bytes| Secret::from(parse_password_file(bytes)));
                let text = text.map_err(|e| failure!("{}: {e}.", path.display()).hint(next))?;
                BackupSecret::from_key_file(&text).map_err(|error| {
                    failure!("{} is not a recovery key.", path.display()).caused_by(error).hint(next)
                })
            }
            (None, Some(path)) => Ok(BackupSecret::Passphrase(password_from_file(path)?)),
            (None, None) => match secret_from_env(PASSPHRASE_VARIABLE) {
                Some(passphrase_bytes) => Ok(BackupSecret::Passphrase(passphrase_bytes)),
                None => prompt_password(PASSPHRASE_PROMPT, &describe_prompt_alternatives("--recovery-key"))
                    .map(BackupSecret::Passphrase),
            },
        }
    }
}

#[derive(clap::Subcommand)]
pub(crate) enum RecoveryKeys {
    /// Generate a recovery key. Writes the private key to a file for offline storage, and prints the public key. Needs
    /// no login.
    Generate {
        /// A new file for the private key.
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
    },
}

impl Run for RecoveryKeys {
    fn run(&self, _: &mut Context) -> CommandResult {
        let RecoveryKeys::Generate { out } = self;
        let (public, private) = generate_recovery_key()?;
        let comment = format!("# Strongroom recovery key. It opens the backups made for\n# {public}\n");
        let text = Secret::from([comment.as_bytes(), &private[..], b"\n"].concat());
        write_new(out, FileSensitivity::Secret, &text)
            .map_err(|failure| failure.because("No key was generated."))?;
        let data = json!({ "file": out, "public_key": public.to_string() });
        Ok(Output::message(
            format!(
                "{public}\nThe private key is in {}: keep it off this machine, in two places. It is all that is \
                 needed to decrypt backups for the public key above.",
                out.display()
            ),
            data,
        ))
    }
}
