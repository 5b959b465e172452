//! Replaces a token of SoftHSM2 by one for the drop-in, with the same PINs, label, serial number, owner and modes.
//!
//! The new token is complete before it becomes visible, and only then does the old one leave. After a crash the drop-in
//! therefore has the keys, or refuses to start.
//!
//! Root may run this where other accounts can write, so every directory is held by a descriptor from the start.

use crate::archive::{self, copy_access};
use crate::configuration::DropInConfig;
use crate::directory::{self, OLD_TOKEN_FILE, read_serial};
use crate::draft::{DraftDirectory, remove_drafts};
use crate::reader::{ObjectFile, OldToken};
use cryptoki_sys::*;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use strongroom_base::directory::HeldDirectory;
use strongroom_base::error::{Code, Error};
use strongroom_base::failure::{Failure, failure};
use strongroom_base::format::from_hex;
use strongroom_base::path::parent_directory;
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::object::Value;
use strongroom_session::Library;

pub struct TokenPins {
    pub officer: Secret,
    pub user: Option<Secret>,
}

/// A conversion that has changed nothing visible yet.
pub struct TokenConversion<'a> {
    pub old: &'a OldToken,
    /// Where the old token's directory goes.
    pub kept_as: PathBuf,
    draft: DraftDirectory<'a>,
    files_before: Vec<(OsString, Option<SystemTime>)>,
    _lock: File,
}

impl<'a> TokenConversion<'a> {
    /// The old files go into `keep_in`, or else beside the directory of tokens. That path must be free of links.
    pub fn begin(old: &'a OldToken, keep_in: Option<&Path>) -> Result<TokenConversion<'a>, Failure> {
        let lock = old.lock()?;
        let parent = old.parent.path();
        if let Some(new) = directory::scan(parent)?.ours.iter().find(|new| read_serial(new) == old.serial) {
            return Err(failure!(
                "{} has been converted already, to {}.",
                old.path().display(),
                new.display()
            )
            .hint("move the first out of the directory; or move the second out, and convert again."));
        }
        let archive = archive::choose_path(parent, keep_in)?;
        let kept_as = archive.join(old.name());
        // This spares the PINs and the work. The archive is checked again when it is used.
        match archive::open(&archive, false) {
            Ok(archive) if archive.join(old.name()).symlink_metadata().is_ok() => {
                return Err(failure!("{} exists already.", kept_as.display())
                    .hint("name another directory with --keep-in."));
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(build_archive_error(&archive, &error));
            }
            _ => {}
        }
        let name =
            Id::from_bytes(&[&Id::random()?.0[..8], &from_hex(&old.serial).unwrap_or_default()].concat())?;
        let draft = remove_drafts(&old.parent, &old.serial)
            .and_then(|()| DraftDirectory::create(&old.parent, name))
            .map_err(|error| {
                failure!("No token can be created in {}: {error}.", parent.display())
                    .hint("run this as an account that can write there.")
            })?;
        Ok(TokenConversion { old, kept_as, draft, files_before: list_change_times(old)?, _lock: lock })
    }

    /// Creates the new token with these objects. Each that the token refuses is replaced by the reason.
    pub fn fill(
        &self,
        config: &DropInConfig,
        pins: &TokenPins,
        files: &mut [ObjectFile],
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), Failure> {
        let mut config = config.for_one_token(&self.draft.directory.pinned_path());
        config.slots.iter_mut().for_each(|slot| slot.defaults = None);
        Library::initialize_with_config(config)?;
        let stored = store_objects(&self.old.label_with_terminator(), pins, files, progress);
        Library::finalize()?;
        Ok(stored?)
    }

    /// Does what may still fail without any token having been replaced.
    pub fn prepare_commit(&self) -> Result<(), Failure> {
        if list_change_times(self.old)? != self.files_before || self.old.has_changed_pins()? {
            return Err(failure!("A program has changed the token {} meanwhile.", self.old.label)
                .hint("stop the programs that use it, and convert again."));
        }
        self.old.check_not_moved().and_then(|()| self.draft.check_not_moved()).map_err(|error| {
            failure!("Nothing was converted: {error}.").hint("find out who, and convert again.")
        })?;
        self.open_archive()?;
        self.copy_access().map_err(|error| {
            failure!("The new token cannot get the owner and the modes of the old one: {error}.")
                .hint("run this as that owner, or as root.")
        })
    }

    /// Returns the new token's directory.
    pub fn commit(&self) -> Result<PathBuf, Failure> {
        let archive = self.open_archive()?;
        let new = self.draft.publish().map_err(|error| self.old.describe_error(&error))?;
        if let Err(error) = archive::move_token(self.old, &archive) {
            self.draft.withdraw();
            return Err(self.build_move_error(&error));
        }
        [&archive, &*self.old.parent]
            .into_iter()
            .try_for_each(|directory| directory.reopen()?.sync_all())
            .map_err(|error| self.old.describe_error(&error))?;
        Ok(new)
    }

    fn open_archive(&self) -> Result<HeldDirectory, Failure> {
        let path = parent_directory(&self.kept_as);
        archive::open(path, true).map_err(|error| build_archive_error(path, &error))
    }

    fn build_move_error(&self, error: &io::Error) -> Failure {
        failure!(
            "The token {} is not converted: its files cannot be moved to {}: {error}.",
            self.old.label,
            self.kept_as.display()
        )
        .hint("check the permissions and the free space, or name another directory with --keep-in.")
    }

    /// The directory comes last, because its new owner can replace the files.
    fn copy_access(&self) -> io::Result<()> {
        let old_file = self.old.directory.read_file(OLD_TOKEN_FILE)?;
        let draft = &self.draft.directory;
        for name in draft.list()? {
            copy_access(&old_file, &draft.read_file(name)?)?;
        }
        copy_access(&self.old.directory.reopen()?, &draft.reopen()?)
    }
}

fn build_archive_error(path: &Path, error: &io::Error) -> Failure {
    failure!("The old files cannot be moved to {}: {error}.", path.display())
        .hint("name a new directory with --keep-in.")
}

fn list_change_times(token: &OldToken) -> Result<Vec<(OsString, Option<SystemTime>)>, Failure> {
    let with_time = |name| {
        let modified = token.directory.join(&name).metadata().and_then(|file| file.modified());
        (name, modified.ok())
    };
    Ok(token.list_object_files()?.into_iter().map(with_time).collect())
}

fn store_objects(
    label: &str,
    pins: &TokenPins,
    files: &mut [ObjectFile],
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), Error> {
    let library = Library::current()?;
    library.init_token(0, &pins.officer, &label[..label.floor_char_boundary(32)])?;
    let session = library.open_session(0, true)?;
    library.login(session, CKU_SO, None, &pins.officer)?;
    if let Some(pin) = &pins.user {
        library.init_pin(session, pin)?;
        library.logout(session)?;
        library.login(session, CKU_USER, None, pin)?;
    }
    let total = files.len() as u64;
    for (file, done) in files.iter_mut().zip(1..) {
        let Ok(object) = &file.object else { continue };
        let template = [&object.template[..], &[(CKA_TOKEN, Value::Bool(true))]].concat();
        match library.create_object(session, template) {
            // The disk is at fault, so nobody must be advised to leave the object out.
            Err(error)
                if matches!(error.code(), Code::DeviceMemory | Code::DeviceError | Code::DeviceRemoved) =>
            {
                return Err(error);
            }
            Err(error) => file.object = Err(error.to_line()),
            Ok(_) => {}
        }
        progress(done, total);
    }
    Ok(())
}
