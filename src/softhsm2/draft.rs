//! The private directory in which a new token is made, inside the directory of tokens.
//!
//! Other accounts may be able to rename anything there, at any time. So a draft is held by a descriptor from its creation,
//! and everything in it is reached through that.

use crate::directory::{SERIAL_FILE, serial_of};
use std::cell::Cell;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use strongroom_base::directory::HeldDirectory;
use strongroom_model::Id;
use strongroom_store::create_file;

/// Begins the name of a subdirectory that is no token yet.
pub(crate) const DRAFT_PREFIX: &str = ".strongroom-";
/// An empty file that only drafts have. Their name proves nothing, because a neighbour can give it to any token.
const DRAFT_MARKER: &str = "unfinished";

/// Returns the unfinished tokens, each with its serial number. Those of interrupted conversions have keys.
pub fn list_drafts(token_directory: &HeldDirectory) -> io::Result<Vec<(PathBuf, String)>> {
    let describe = |name: std::ffi::OsString| {
        let id = name.as_bytes().strip_prefix(DRAFT_PREFIX.as_bytes()).and_then(Id::parse)?;
        Some((token_directory.path().join(name), serial_of(id)))
    };
    Ok(token_directory.list()?.into_iter().filter_map(describe).collect())
}

/// Removes what interrupted conversions of this token have left, as far as that is possible.
pub(crate) fn remove_drafts(token_directory: &HeldDirectory, serial: &str) -> io::Result<()> {
    for (path, _) in list_drafts(token_directory)?.into_iter().filter(|(_, other)| other == serial) {
        let name = path.file_name().unwrap_or_default();
        if let Ok(draft) = token_directory.subdirectory(name)
            && draft.join(DRAFT_MARKER).symlink_metadata().is_ok()
        {
            let _ = remove_files(&draft);
        }
        let _ = fs::remove_dir(token_directory.join(name));
    }
    Ok(())
}

/// The marker goes last, so that an interrupted removal can be repeated.
pub(crate) fn remove_files(directory: &HeldDirectory) -> io::Result<()> {
    let mut names = directory.list()?;
    names.sort_by_key(|name| name == DRAFT_MARKER);
    names.iter().try_for_each(|name| directory.remove_file(name))
}

/// Creates a subdirectory that only this account can write, and opens it.
pub(crate) fn create_private_directory(parent: &HeldDirectory, name: &Path) -> io::Result<HeldDirectory> {
    DirBuilder::new().mode(0o700).create(parent.join(name))?;
    let directory = parent.subdirectory(name)?;
    // A program's umask may have taken away the owner's own permissions.
    set_mode(&directory.pinned_path(), 0o700)?;
    // Another directory may have taken its place before it was opened. A new file shows which owner and modes this file
    // system gives to what this account creates.
    let probe = directory.join(DRAFT_MARKER);
    let expected = fs::File::options().write(true).create_new(true).mode(0o600).open(&probe)?.metadata()?;
    fs::remove_file(probe)?;
    let found = directory.metadata()?;
    let added_writers = found.mode() & !expected.mode() & 0o022;
    if found.uid() != expected.uid() || added_writers != 0 || !directory.list()?.is_empty() {
        return Err(build_replaced_error(&directory));
    }
    Ok(directory)
}

pub(crate) fn build_replaced_error(directory: &HeldDirectory) -> io::Error {
    io::Error::other(format!("somebody has renamed or replaced {} meanwhile", directory.path().display()))
}

/// A token that is being made. It is removed on drop, unless it was published.
pub(crate) struct DraftDirectory<'a> {
    parent: &'a HeldDirectory,
    pub(crate) directory: HeldDirectory,
    name: Id,
    is_published: Cell<bool>,
}

impl<'a> DraftDirectory<'a> {
    pub(crate) fn create(parent: &'a HeldDirectory, name: Id) -> io::Result<DraftDirectory<'a>> {
        let directory = create_private_directory(parent, Path::new(&format!("{DRAFT_PREFIX}{name}")))?;
        let draft = DraftDirectory { parent, directory, name, is_published: Cell::new(false) };
        create_file(&draft.directory.join(DRAFT_MARKER), 0o600, None)?;
        let mut file = create_file(&draft.directory.join(SERIAL_FILE), 0o600, None)?;
        writeln!(file, "{}", serial_of(name))?;
        file.sync_all().map(|()| draft)
    }

    fn draft_name(&self) -> String {
        format!("{DRAFT_PREFIX}{}", self.name)
    }

    pub(crate) fn apply_umask(&self, umask: u32) -> io::Result<()> {
        for name in self.directory.list()? {
            set_mode(&self.directory.join(name), 0o666 & !umask)?;
        }
        set_mode(&self.directory.pinned_path(), 0o777 & !umask)
    }

    /// Fails if the draft no longer has its name.
    pub(crate) fn check_not_moved(&self) -> io::Result<()> {
        let is_in_place = self.parent.contains(self.draft_name(), &self.directory);
        if is_in_place { Ok(()) } else { Err(build_replaced_error(&self.directory)) }
    }

    /// Makes the token visible, atomically, and returns its directory. Its file must be closed.
    pub(crate) fn publish(&self) -> io::Result<PathBuf> {
        let name = self.name.to_string();
        self.check_not_moved()?;
        fs::rename(self.parent.join(self.draft_name()), self.parent.join(&name))?;
        if !self.parent.contains(&name, &self.directory) {
            return Err(build_replaced_error(&self.directory));
        }
        self.directory.remove_file(DRAFT_MARKER)?;
        self.directory.reopen()?.sync_all()?;
        self.parent.reopen()?.sync_all()?;
        self.is_published.set(true);
        Ok(self.parent.path().join(name))
    }

    /// Undoes [`DraftDirectory::publish`]: the token is removed on drop after all.
    pub(crate) fn withdraw(&self) {
        self.is_published.set(false);
    }
}

impl Drop for DraftDirectory<'_> {
    fn drop(&mut self) {
        if self.is_published.get() {
            return;
        }
        // A program must never find half a token.
        if self.parent.contains(self.name.to_string(), &self.directory) {
            let _ = fs::rename(self.parent.join(self.name.to_string()), self.parent.join(self.draft_name()));
        }
        let _ = remove_files(&self.directory);
        let _ = fs::remove_dir(self.parent.join(self.draft_name()));
    }
}

/// Keeps the set-group-ID bit, and leaves alone a file system that has fixed modes.
fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    let present = path.metadata()?.mode();
    if present & mode == mode {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(present & 0o2000 | mode))
}
