//! Signs statements with the keys that `--approver-key` names: a key file in this process, an SSH key through `ssh-keygen`.

use super::key_source::KeySource;
use crate::identity::{IdentityOptions, password_from_file, prompt_password, secret_from_env};
use crate::output::{Failure, failure, usage};
use std::cell::OnceCell;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use strongroom_base::error::Error;
use strongroom_base::hint::hint;
use strongroom_crypto::Secret;
use strongroom_keyfile::ssh_signature::unpack_signature;
use strongroom_model::approval::{
    Approval, ApproverKey, ApproverKeyFile, ApproverSecret, PassphraseCost, SSH_NAMESPACE, Statement,
};

pub(super) const PASSPHRASE_VARIABLE: &str = "STRONGROOM_APPROVER_PASSPHRASE";
pub(super) const PASSPHRASE_ALTERNATIVES: &str =
    "STRONGROOM_APPROVER_PASSPHRASE, or use --approver-passphrase-file";
const MAX_TYPED_ATTEMPTS: usize = 3;

/// An approver's key. Its passphrase is read when the private key is first needed.
pub(crate) struct Signer {
    path: PathBuf,
    source: KeySource,
    passphrase_file: Option<Rc<PassphraseFile>>,
    secret: OnceCell<ApproverSecret>,
}

/// Several keys may share one passphrase file, and a pipe can be read only once.
struct PassphraseFile {
    path: PathBuf,
    passphrase: OnceCell<Secret>,
}

impl Signer {
    /// Reads all keys that the options or the environment name. Fails if there is none.
    pub(crate) fn load_all(options: &IdentityOptions) -> Result<Vec<Signer>, Failure> {
        Signer::load(options.approver_key_files(), &options.approver_passphrase_file)
    }

    /// Reads a key that the command names by itself.
    pub(super) fn load_one(path: &Path, options: &IdentityOptions) -> Result<Signer, Failure> {
        let signers = Signer::load(vec![path.to_owned()], &options.approver_passphrase_file)?;
        Ok(signers.into_iter().next().ok_or(Error::GeneralError)?)
    }

    fn load(paths: Vec<PathBuf>, passphrase_paths: &[PathBuf]) -> Result<Vec<Signer>, Failure> {
        if paths.is_empty() {
            return Err(Failure::usage("This command needs an approver's key.")
                .hint("name its file with --approver-key, or set STRONGROOM_APPROVER_KEY."));
        } else if passphrase_paths.len() > 1 && passphrase_paths.len() != paths.len() {
            return Err(Failure::usage("The numbers of approvers' keys and of passphrase files differ.")
                .hint(
                    "give --approver-passphrase-file once for all keys, or once for each, in their order.",
                ));
        }
        let unread =
            |path: &PathBuf| Rc::new(PassphraseFile { path: path.clone(), passphrase: OnceCell::new() });
        let passphrase_files: Vec<_> = passphrase_paths.iter().map(unread).collect();
        let mut passphrase_files = passphrase_files.into_iter().cycle();
        let mut signers: Vec<Signer> = Vec::new();
        for path in paths {
            let source = KeySource::read(&path)?;
            if let Some(same) = signers.iter().find(|other| other.public().overlaps(source.public())) {
                let (first, second) = (same.path.display(), path.display());
                return Err(usage!("{first} and {second} hold the same key, which counts only once.")
                    .hint("use the keys of different approvers."));
            }
            signers.push(Signer {
                path,
                source,
                passphrase_file: passphrase_files.next(),
                secret: OnceCell::new(),
            });
        }
        Ok(signers)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn public(&self) -> &ApproverKey {
        self.source.public()
    }

    /// Returns `None` unless this is a key file.
    pub(super) fn passphrase_cost(&self) -> Option<PassphraseCost> {
        if let KeySource::KeyFile(file) = &self.source { Some(file.cost()) } else { None }
    }

    /// Signs a statement, which the caller must have shown to the approver.
    pub(crate) fn sign(&self, statement: &Statement) -> Result<Approval, Failure> {
        if self.public().encryption_key().is_some() {
            return Ok(self.secret()?.sign(statement)?);
        }
        let signature = sign_with_ssh_keygen(&self.path, &statement.text())?;
        let approval = Approval { key: self.public().clone(), signature };
        approval.verify(statement).map_err(|error| {
            failure!("The signature that ssh-keygen made does not fit {}.", self.path.display())
                .caused_by(error)
                .hint("check that the key's .pub file belongs to its private key.")
        })?;
        Ok(approval)
    }

    /// Returns the private keys of a key file. Fails for an SSH key.
    pub(crate) fn secret(&self) -> Result<&ApproverSecret, Failure> {
        let name = self.path().display();
        match &self.source {
            KeySource::KeyFile(file) => get_or_try_init(&self.secret, || self.unlock(file)),
            KeySource::Public(key) if key.encryption_key().is_some() => {
                Err(failure!("{name} holds only the public key.")
                    .hint("use the key file that `strongroom approver keygen` created."))
            }
            KeySource::Public(_) => {
                Err(failure!("{name} is an SSH key, which can only approve officers' acts.")
                    .hint("use a key file that `strongroom approver keygen` created."))
            }
        }
    }

    fn unlock(&self, file: &ApproverKeyFile) -> Result<ApproverSecret, Failure> {
        let name = self.path.display();
        let supplied = match self.passphrase_file.as_deref() {
            Some(PassphraseFile { path, passphrase }) => {
                Some(get_or_try_init(passphrase, || password_from_file(path))?.clone())
            }
            None => secret_from_env(PASSPHRASE_VARIABLE),
        };
        for attempt in 0..if supplied.is_some() { 1 } else { MAX_TYPED_ATTEMPTS } {
            let opening = if attempt == 0 { "Passphrase" } else { "That was wrong. Passphrase" };
            let prompt = || prompt_password(&format!("{opening} of {name}"), PASSPHRASE_ALTERNATIVES);
            match file.decrypt(&supplied.clone().map_or_else(prompt, Ok)?) {
                Err(error) if error == Error::PinIncorrect => {}
                decrypted => return Ok(decrypted?),
            }
        }
        Err(failure!("The passphrase of {name} is wrong, or the file was altered.")
            .hint("check the passphrase, or use a copy of the key file."))
    }
}

fn get_or_try_init<T>(cell: &OnceCell<T>, init: impl FnOnce() -> Result<T, Failure>) -> Result<&T, Failure> {
    match cell.get() {
        Some(value) => Ok(value),
        None => init().map(|value| cell.get_or_init(|| value)),
    }
}

/// `key` is a private key, or a public key whose private key is in the agent or in the file beside it.
fn sign_with_ssh_keygen(key: &Path, text: &str) -> Result<Vec<u8>, Failure> {
    // The text goes into a file, because ssh-keygen asks for a passphrase on the terminal only if that is its input.
    let write = || {
        let directory = tempfile::tempdir()?;
        std::fs::write(directory.path().join("statement"), text).map(|()| directory)
    };
    let directory = write().map_err(|error| {
        failure!("The statement cannot be written to a temporary file: {error}.").hint(hint!(
            "set {temp_dir_variable} to a writable directory.",
            temp_dir_variable = strongroom_files::system::TEMP_DIR_VARIABLE
        ))
    })?;
    let mut command = Command::new("ssh-keygen");
    command
        .args(["-q", "-Y", "sign", "-n", SSH_NAMESPACE, "-f"])
        .arg(key)
        .arg(directory.path().join("statement"));
    // A third party's program gets none of this command's passwords.
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"STRONGROOM_"))
    {
        command.env_remove(name);
    }
    let input = if crate::prompt::is_interactive() { Stdio::inherit() } else { Stdio::null() };
    let output = command.stdin(input).output().map_err(|error| {
        failure!("ssh-keygen cannot be run: {error}.")
            .hint("install the client of OpenSSH 8.2 or later, or use an approver's key file.")
    })?;
    let signature =
        std::fs::read(directory.path().join("statement.sig")).ok().filter(|_| output.status.success());
    signature.as_deref().and_then(unpack_signature).ok_or_else(|| {
        let failure = failure!("ssh-keygen did not sign with {}.", key.display())
            .hint("name the private key's file, or load the key into your agent with `ssh-add`.");
        String::from_utf8_lossy(&output.stderr).lines().fold(failure, Failure::because)
    })
}
