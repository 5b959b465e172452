//! The directory that keeps SoftHSM2's files after a conversion. It is stored beside a directory that others can often write,
//! so it is checked when it is opened, and filled through its descriptor.

use crate::directory::OLD_TOKEN_FILE;
use crate::draft::{build_replaced_error, create_private_directory, remove_files};
use crate::reader::OldToken;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use strongroom_base::directory::{HeldDirectory, Location, is_trusted_account, locate};
use strongroom_base::failure::{Failure, failure};
use strongroom_base::notices::queue_notice;
use strongroom_base::path::parent_directory;
use strongroom_store::copy_acl;

/// Returns the archive's path. `keep_in` must be free of links.
pub(crate) fn choose_path(token_directory: &Path, keep_in: Option<&Path>) -> Result<PathBuf, Failure> {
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

/// Opens the archive. Fails with `NotFound` if it does not exist and `creates` is false.
pub(crate) fn open(path: &Path, creates: bool) -> io::Result<HeldDirectory> {
    if path.symlink_metadata().is_ok_and(|entry| entry.is_symlink() && !is_trusted_account(entry.uid())) {
        return Err(io::Error::other("it is a symbolic link that another account has made"));
    }
    let Location { directory: parent, name } = locate(path)?;
    if creates {
        match DirBuilder::new().mode(0o700).create(parent.join(&name)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created?,
        }
    }
    let archive = parent.subdirectory(name)?;
    let owner = archive.metadata()?.uid();
    let above = parent.metadata()?;
    // Where nobody else can write, the owner of that place has made it, or has given it away.
    let is_place_closed =
        above.mode() & 0o022 == 0 && (above.uid() == owner || is_trusted_account(above.uid()));
    if !is_trusted_account(owner) && !is_place_closed {
        return Err(io::Error::other(format!("it belongs to another account (user {owner})")));
    }
    Ok(archive)
}

/// Moves the token's directory into the archive. After an error, the token is still whole where it was.
pub(crate) fn move_token(token: &OldToken, archive: &HeldDirectory) -> io::Result<()> {
    let name = Path::new(token.name());
    token.check_not_moved()?;
    match fs::rename(token.parent.join(name), archive.join(name)) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
        Ok(()) if !archive.contains(name, &token.directory) => {
            let _ = fs::rename(archive.join(name), token.parent.join(name));
            return Err(build_replaced_error(&token.directory));
        }
        renamed => return renamed,
    }
    let copy = create_private_directory(archive, name)?;
    let copied = copy_files(&token.directory, &copy)
        .and_then(|()| archive.reopen()?.sync_all())
        .and_then(|()| fs::remove_file(token.directory.join(OLD_TOKEN_FILE)));
    if let Err(error) = copied {
        let _ = remove_files(&copy).and_then(|()| fs::remove_dir(archive.join(name)));
        return Err(error);
    }
    if let Err(error) = remove_files(&token.directory).and_then(|()| fs::remove_dir(token.parent.join(name)))
    {
        queue_notice(format!(
            "Warning: {} was copied, but cannot be removed: {error}.",
            token.path().display()
        ));
    }
    Ok(())
}

fn copy_files(from: &HeldDirectory, to: &HeldDirectory) -> io::Result<()> {
    for name in from.list()? {
        let named = |error| io::Error::other(format!("{}: {error}", from.path().join(&name).display()));
        let mut source = from.read_file(&name).map_err(named)?;
        let mut copy = File::create_new(to.join(&name))?;
        io::copy(&mut source, &mut copy)?;
        copy_access(&source, &copy)?;
        copy.sync_all()?;
    }
    // Until now, only this account could write there.
    let directory = to.reopen()?;
    copy_access(&from.reopen()?, &directory)?;
    directory.sync_all()
}

/// Gives a file or a directory the owner, the group, the mode and the ACL of `source`.
pub(crate) fn copy_access(source: &File, to: &File) -> io::Result<()> {
    let from = source.metadata()?;
    // Another owner does no harm where the group, or everybody, may write.
    fchown(to, Some(from.uid()), Some(from.gid())).or_else(|error| match from.mode() & 0o022 {
        0o022 => Ok(()),
        0o020 => fchown(to, None, Some(from.gid())),
        _ => Err(error),
    })?;
    copy_acl(source, to)?;
    to.set_permissions(Permissions::from_mode(from.mode() & if from.is_dir() { 0o3777 } else { 0o777 }))
}
