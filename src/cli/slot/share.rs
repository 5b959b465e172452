//! `slot share`: shares a token among the Unix users of a group.
//!
//! Files created later are shared too. New files next to the token get the group from the directory's setgid bit, and a
//! rotated seal key file keeps its mode.

use crate::context::Context;
use crate::output::{CommandResult, Output, failure};
use rustix::fs::OFlags;
use serde_json::json;
use std::fs::{self, File, Permissions};
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use strongroom_base::directory::{HeldDirectory, locate, require_regular};
use strongroom_base::hint::hint;
use strongroom_daemon::setup::lookup_group_id;
use strongroom_model::backup::BACKUP_EXTENSION;
use strongroom_store::open_side_file;

/// An open file or directory, with the owner and the mode that it is to get. Root may run this in a directory that others
/// can write to, so nothing is changed by its path.
struct Change {
    file: File,
    owner: Option<u32>,
    mode: u32,
}

impl Change {
    fn apply(&self, group: u32) -> Result<()> {
        // Change the group before the mode, so that the old group never gets the new permissions.
        fchown(&self.file, self.owner, Some(group))?;
        self.file.set_permissions(Permissions::from_mode(self.mode))
    }

    /// Fails for a file with a second name, which may be anybody's.
    fn of_file(file: Result<File>, path: &Path, owner: Option<u32>, mode: u32) -> Result<Change> {
        let named = |error: Error| Error::new(error.kind(), format!("{}: {error}", path.display()));
        let file = file.and_then(require_regular).map_err(named)?;
        if file.metadata()?.nlink() > 1 {
            return Err(named(Error::other("it has another hard link, so replace it by a copy first")));
        }
        Ok(Change { file, owner, mode })
    }
}

/// Shares a directory with the group, along with the files in it that `is_ours` accepts. `changes` receives each step.
fn share_directory(
    directory: &HeldDirectory,
    is_ours: impl Fn(&str) -> bool,
    changes: &mut dyn FnMut(Change) -> Result<()>,
) -> Result<()> {
    changes(Change { file: directory.reopen()?, owner: None, mode: 0o2770 })?;
    for name in directory.list()? {
        let path = directory.join(&name);
        if name.to_str().is_some_and(&is_ours) && path.symlink_metadata().is_ok_and(|entry| entry.is_file()) {
            let file = open_side_file(&path, File::options().read(true));
            changes(Change::of_file(file, &directory.path().join(name), None, 0o660)?)?;
        }
    }
    Ok(())
}

/// Returns the nearest ancestor directory that other users cannot enter.
fn find_inaccessible_ancestor(directory: &Path) -> Option<PathBuf> {
    let is_closed = |directory: &&Path| fs::metadata(directory).is_ok_and(|found| found.mode() & 0o001 == 0);
    directory
        .ancestors()
        .skip(1)
        .filter(|above| !above.as_os_str().is_empty())
        .find(is_closed)
        .map(Path::to_owned)
}

pub(crate) fn share_token_with_group(context: &mut Context, group: &str) -> CommandResult {
    let token = context.require_existing_token()?;
    let seal = context.slot()?.seal.file().map(Path::to_owned);
    let gid = lookup_group_id(group).ok_or_else(|| {
        failure!("There is no group {group} on this host.")
            .hint(hint!("create the group with `groupadd {group}`.", group))
    })?;
    let location = locate(token.path()).map_err(|e| failure!("{}: {e}.", token.path().display()))?;
    let file = location.path();
    let directory = location.directory.path();
    let stem = file.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    let file_name = file.file_name().unwrap_or_default().to_string_lossy();
    // Only the files that programs open. Others of a similar name may be secrets, such as token.pin.
    let is_ours = |name: &str| {
        matches!(name.strip_prefix(&*file_name), Some("" | "-wal" | "-shm" | "-reserve"))
            || name
                .strip_prefix(&stem)
                .is_some_and(|rest| rest.starts_with(".sync") || rest.ends_with("-lock"))
    };
    let others = || fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let unrelated = others().find(|name| {
        let name = name.to_string_lossy();
        !name.starts_with(&stem)
            && !name.starts_with("token")
            && name != "backups"
            && !name.ends_with(".toml")
    });
    if let Some(unrelated) = unrelated {
        return Err(failure!(
            "{} contains other files, such as {}; nothing was changed.",
            directory.display(),
            unrelated.to_string_lossy()
        )
        .hint("give the token its own directory: the group will be able to write there."));
    }
    if let Some(closed) = find_inaccessible_ancestor(directory) {
        return Err(failure!("Other users cannot traverse {}; nothing was changed.", closed.display())
            .hint("move the token to a directory that they can reach, such as /var/lib/strongroom, and set it as `path` \
             for all of them."));
    }
    let visit = |changes: &mut dyn FnMut(Change) -> Result<()>| {
        // Change the seal key file's owner first. Only root can do that, so for any other user the command fails before
        // it has changed anything.
        if let Some(seal) = &seal {
            let file = locate(seal)?.open(OFlags::RDONLY | OFlags::NONBLOCK, 0);
            changes(Change::of_file(file, seal, Some(0), 0o640)?)?;
        }
        share_directory(&location.directory, is_ours, changes)?;
        match HeldDirectory::open(&directory.join("backups")) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(()),
            backups => share_directory(&backups?, |name| name.ends_with(BACKUP_EXTENSION), changes),
        }
    };
    // The first pass only checks. It keeps no file open, because there may be more backups than descriptors.
    visit(&mut |_| Ok(())).or_else(|error| match error.kind() {
        ErrorKind::PermissionDenied => Ok(()),
        _ => Err(failure!("{error}; nothing was changed.")),
    })?;
    let result = visit(&mut |change| change.apply(gid));
    result.map_err(|e| {
        failure!("{}: {e}.", directory.display()).hint("run this as root: root will own the seal key.")
    })?;
    let sentence = format!(
        "The Unix users of the group {group} share the token {}.\nNext: run `usermod -aG {group} NAME` for each \
         of them, and have them log in again; use one configuration for all, /etc/strongroom/config.toml.",
        file.display()
    );
    Ok(Output::message(sentence, json!({ "group": group, "file": file, "seal": seal })))
}
