//! `slot share`: shares a token among the Unix users of a group.
//!
//! Files created later are shared too. New files next to the token get the group from the directory's setgid bit, and a
//! rotated seal key file keeps its mode.

use crate::context::Context;
use crate::output::{CommandResult, Output, failure};
use serde_json::json;
use std::fs::{self, Permissions};
use std::io::Result;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use strongroom_base::hint::hint;
use strongroom_base::real_path::real_path;
use strongroom_daemon::setup::lookup_group_id;
use strongroom_model::backup::BACKUP_EXTENSION;

/// Sets a file's owner, group and mode. Never follows a symbolic link, because root may run this in a directory that
/// others can write to.
fn set_ownership(path: &Path, owner: Option<u32>, group: u32, mode: u32) -> Result<()> {
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = fs::OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    // Change the group before the mode, so that the old group never gets the new permissions.
    fchown(&file, owner, Some(group))?;
    file.set_permissions(Permissions::from_mode(mode))
}

/// Shares a directory with the group, along with the files in it that `is_ours` accepts.
fn share_directory(directory: &Path, group: u32, is_ours: impl Fn(&str) -> bool) -> Result<()> {
    set_ownership(directory, None, group, 0o2770)?;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && entry.file_name().to_str().is_some_and(&is_ours) {
            set_ownership(&entry.path(), None, group, 0o660)?;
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
    let file = real_path(token.path()).map_err(|e| failure!("{}: {e}.", token.path().display()))?;
    let directory = file.parent().unwrap_or(Path::new("/"));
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
    let result = (|| {
        // Change the seal key file's owner first. Only root can do that, so for any other user the command fails before
        // it has changed anything.
        seal.iter().try_for_each(|seal| set_ownership(&real_path(seal)?, Some(0), gid, 0o640))?;
        share_directory(directory, gid, is_ours)?;
        let backups = directory.join("backups");
        if backups.is_dir() {
            share_directory(&backups, gid, |name| name.ends_with(BACKUP_EXTENSION))
        } else {
            Ok(())
        }
    })();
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
