//! Replaces a token of SoftHSM2 by one for the drop-in, with the same PINs, label, serial number, owner and modes.
//!
//! The new token is complete before it becomes visible, and only then does the old one leave. After a crash the drop-in
//! therefore has the keys, or refuses to start.

use crate::configuration::DropInConfig;
use crate::directory::{self, DraftDirectory, OLD_TOKEN_FILE, read_serial};
use crate::reader::{ObjectFile, OldToken};
use cryptoki_sys::*;
use rustix::fs::{CWD, Mode, OFlags, openat};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use strongroom_base::error::{Error, with_quiet_reason};
use strongroom_base::failure::{Failure, failure};
use strongroom_base::format::from_hex;
use strongroom_base::notices::queue_notice;
use strongroom_base::path::parent_directory;
use strongroom_crypto::Secret;
use strongroom_model::Id;
use strongroom_model::object::Value;
use strongroom_session::Library;
use strongroom_store::copy_acl;
use strongroom_store::sync_parent_directory;

pub struct TokenPins {
    pub officer: Secret,
    pub user: Option<Secret>,
}

/// A conversion that has changed nothing visible yet.
pub struct TokenConversion<'a> {
    pub old: &'a OldToken,
    /// Where the old token's directory goes.
    pub kept_as: PathBuf,
    draft: DraftDirectory,
    files_before: Vec<(PathBuf, Option<SystemTime>)>,
    _lock: File,
}

impl<'a> TokenConversion<'a> {
    /// The old files go into `keep_in`, or else beside the directory of tokens. Both paths must be free of links.
    pub fn begin(old: &'a OldToken, keep_in: Option<&Path>) -> Result<TokenConversion<'a>, Failure> {
        let lock = old.lock()?;
        let parent = parent_directory(&old.directory);
        if let Some(new) = directory::scan(parent)?.ours.iter().find(|new| read_serial(new) == old.serial) {
            return Err(failure!(
                "{} has been converted already, to {}.",
                old.directory.display(),
                new.display()
            )
            .hint("move the first out of the directory; or move the second out, and convert again."));
        }
        let kept_as = choose_archive(parent, keep_in)?.join(old.directory.file_name().unwrap_or_default());
        if kept_as.symlink_metadata().is_ok() {
            return Err(failure!("{} exists already.", kept_as.display())
                .hint("name another directory with --keep-in."));
        }
        let name =
            Id::from_bytes(&[&Id::random()?.0[..8], &from_hex(&old.serial).unwrap_or_default()].concat())?;
        let draft = directory::remove_drafts(parent, &old.serial)
            .and_then(|()| DraftDirectory::create(parent, name))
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
        let mut config = config.for_one_token(&self.draft.path);
        config.slots.iter_mut().for_each(|slot| slot.defaults = None);
        Library::initialize_with_config(config)?;
        let stored = store_objects(&self.old.label, pins, files, progress);
        Library::finalize()?;
        Ok(stored?)
    }

    /// Does what may still fail without any token having been replaced.
    pub fn prepare_commit(&self) -> Result<(), Failure> {
        if list_change_times(self.old)? != self.files_before || self.old.has_changed_pins()? {
            return Err(failure!("A program has changed the token {} meanwhile.", self.old.label)
                .hint("stop the programs that use it, and convert again."));
        }
        let archive = parent_directory(&self.kept_as);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(archive)
            .map_err(|error| self.build_move_error(&error))?;
        self.copy_access().map_err(|error| {
            failure!("The new token cannot get the owner and the modes of the old one: {error}.")
                .hint("run this as that owner, or as root.")
        })
    }

    /// Returns the new token's directory.
    pub fn commit(&self) -> Result<PathBuf, Failure> {
        let new = self.draft.publish().map_err(|error| self.old.describe_error(&error))?;
        if let Err(error) = move_token(&self.old.directory, &self.kept_as) {
            let _ = fs::rename(new, &self.draft.path);
            return Err(self.build_move_error(&error));
        }
        sync_parent_directory(&self.kept_as)
            .and_then(|()| sync_parent_directory(&new))
            .map_err(|error| self.old.describe_error(&error))?;
        Ok(new)
    }

    fn build_move_error(&self, error: &io::Error) -> Failure {
        failure!(
            "The token {} is not converted: its files cannot be moved to {}: {error}.",
            self.old.label,
            self.kept_as.display()
        )
        .hint("check the permissions and the free space, or name another directory with --keep-in.")
    }

    /// Follows no link, because root may be working in another account's directory.
    fn copy_access(&self) -> io::Result<()> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let directory = File::from(openat(CWD, &self.draft.path, flags, Mode::empty())?);
        let old_file = File::open(self.old.directory.join(OLD_TOKEN_FILE))?;
        for entry in fs::read_dir(&self.draft.path)? {
            copy_owner_and_mode(
                &old_file,
                &openat(&directory, entry?.file_name(), flags, Mode::empty())?.into(),
            )?;
        }
        copy_owner_and_mode(&File::open(&self.old.directory)?, &directory)
    }
}

fn choose_archive(token_directory: &Path, keep_in: Option<&Path>) -> Result<PathBuf, Failure> {
    let device = |path: &Path| path.metadata().map(|found| found.dev()).ok();
    match keep_in {
        Some(path) if path.starts_with(token_directory) => {
            Err(Failure::usage("--keep-in must be outside the directory of tokens."))
        }
        Some(path) => Ok(path.to_owned()),
        // What is stored beside a container's volume is lost with the container.
        None if device(token_directory) != device(parent_directory(token_directory)) => {
            Err(failure!("{} is a volume of its own.", token_directory.display())
                .hint("name a lasting directory for the old files with --keep-in."))
        }
        None => Ok(token_directory.with_added_extension("softhsm2")),
    }
}

fn list_change_times(token: &OldToken) -> Result<Vec<(PathBuf, Option<SystemTime>)>, Failure> {
    let with_time = |path: PathBuf| (path.clone(), path.metadata().and_then(|file| file.modified()).ok());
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
        match with_quiet_reason(|| library.create_object(session, template)) {
            // The disk is at fault, so nobody must be advised to leave the object out.
            Err((error @ (Error::DeviceMemory | Error::DeviceError | Error::DeviceRemoved), reason)) => {
                return Err(error.because(reason));
            }
            Err((_, reason)) => file.object = Err(reason),
            Ok(_) => {}
        }
        progress(done, total);
    }
    Ok(())
}

fn copy_owner_and_mode(source: &File, to: &File) -> io::Result<()> {
    let from = source.metadata()?;
    // Another owner does no harm where the group, or everybody, may write.
    fchown(to, Some(from.uid()), Some(from.gid())).or_else(|error| match from.mode() & 0o022 {
        0o022 => Ok(()),
        0o020 => fchown(to, None, Some(from.gid())),
        _ => Err(error),
    })?;
    copy_acl(source, to)?;
    to.set_permissions(from.permissions())
}

/// After an error, the token is still whole at `from`.
fn move_token(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
        renamed => return renamed,
    }
    DirBuilder::new().mode(0o700).create(to)?;
    if let Err(error) = copy_files(from, to).and_then(|()| fs::remove_file(from.join(OLD_TOKEN_FILE))) {
        let _ = fs::remove_dir_all(to);
        return Err(error);
    }
    if let Err(error) = fs::remove_dir_all(from) {
        queue_notice(format!("Warning: {} was copied, but cannot be removed: {error}.", from.display()));
    }
    Ok(())
}

fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if !metadata.is_file() {
            return Err(io::Error::other(format!("{} is not a regular file", entry.path().display())));
        }
        let mut source =
            File::from(openat(CWD, entry.path(), OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?);
        let mut copy = File::create_new(to.join(entry.file_name()))?;
        io::copy(&mut source, &mut copy)?;
        copy_owner_and_mode(&source, &copy)?;
        copy.sync_all()?;
    }
    let directory = File::open(to)?;
    copy_owner_and_mode(&File::open(from)?, &directory)?;
    directory.sync_all().and_then(|()| sync_parent_directory(to))
}
