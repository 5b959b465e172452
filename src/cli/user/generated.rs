//! `user change-password --generate FILE`: writes a generated password so that no failure or crash loses the valid one.

use crate::output::{Failure, Output, failure};
use std::io::Write;
use std::path::Path;
use strongroom_base::hint::hint;
use strongroom_base::path::quoted;
use strongroom_crypto::Secret;
use strongroom_files::output::{FileSensitivity, PendingFile, build_write_error, create_new};
use strongroom_files::system::sync_name;
use strongroom_model::config::{parse_password_file, read_small};
use strongroom_model::generated_password;

pub(super) struct PasswordFile<'a> {
    pub path: &'a Path,
    pub user: &'a str,
    /// What precedes the password in its line.
    pub prefix: String,
    /// The user's password so far, if the command knows it.
    pub current: Option<&'a [u8]>,
}

impl PasswordFile<'_> {
    /// Generates a password, lets `change` store it in the token, and then replaces the file.
    ///
    /// Meanwhile the password is in `FILE.new`. That stays after a failure, because the token may have been changed all the same.
    pub(super) fn change_password(
        &self,
        change: impl FnOnce(Secret) -> Result<Output, Failure>,
    ) -> Result<Output, Failure> {
        let PasswordFile { path: file, user, .. } = *self;
        self.check_replaceable()?;
        let draft = file.with_added_extension("new");
        let advice = || {
            hint!(
                "if the new password works, run `cp {draft} {file}`. Then remove {draft}.",
                draft = quoted(&draft),
                file = quoted(file)
            )
        };
        if draft.symlink_metadata().is_ok() {
            return Err(failure!(
                "{} remains from an earlier attempt; nothing was changed.",
                draft.display()
            )
            .hint(advice()));
        }
        let password = generated_password::generate()?;
        let line = [self.prefix.as_bytes(), &password, b"\n"].concat();
        let mut target = PendingFile::with_contents(file, FileSensitivity::Plaintext, false)
            .map_err(|error| build_write_error(file, &error))?;
        write_draft(&draft, &line)?;
        let kept =
            format!("The new password is in {}, and {} is unchanged.", draft.display(), file.display());
        let output = change(password).map_err(|failure| failure.because(kept).because(advice()))?;
        target
            .write_all(&line)
            .and_then(|()| target.commit())
            .and_then(|()| retire_draft(&draft, file))
            .map_err(|error| {
                failure!("{user} has a new password, but {} cannot be written: {error}.", file.display())
                    .hint(advice())
            })?;
        Ok(output.append_line(format!(
            "The password is only in {}. A restored backup needs the password of its time, so make a new backup, and keep a \
             copy of that file for as long as the backup.",
            file.display()
        )))
    }

    /// Fails for a file that could not keep the password, or that may be the only copy of another secret.
    fn check_replaceable(&self) -> Result<(), Failure> {
        let PasswordFile { path: file, user, current, .. } = *self;
        let name = file.display();
        if file.exists() && !file.is_file() {
            return Err(
                failure!("{name} is not a regular file; nothing was changed.").hint("specify another file.")
            );
        }
        // The user's name proves nothing, because another token may have a user of that name.
        let is_current = |line: Vec<u8>| {
            let without_name = line.strip_prefix(format!("{user}:").as_bytes());
            line.is_empty() || current.is_some_and(|current| line == current || without_name == Some(current))
        };
        if file.exists() && !read_small(file).map(parse_password_file).is_ok_and(is_current) {
            return Err(failure!(
                "{name} may be the only copy of another secret, and is not known to hold the password of {user}; \
                 nothing was changed."
            )
            .hint("specify another file, or rename that one."));
        }
        Ok(())
    }
}

fn write_draft(draft: &Path, line: &[u8]) -> Result<(), Failure> {
    let mut file = create_new(draft, FileSensitivity::Secret)?;
    file.write_all(line).and_then(|()| sync_name(&file, draft)).map_err(|error| {
        let _ = std::fs::remove_file(draft);
        build_write_error(draft, &error)
    })
}

/// Removes the draft, once `file` would survive a power failure.
fn retire_draft(draft: &Path, file: &Path) -> std::io::Result<()> {
    sync_name(&std::fs::OpenOptions::new().write(true).open(file)?, file)?;
    std::fs::remove_file(draft)
}
