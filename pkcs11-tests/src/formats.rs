//! Reads the format version of backups, copies files, and runs the command of an older build.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the version in a backup's first line.
pub fn backup_format(path: &Path) -> u32 {
    let file = std::fs::read(path).expect("a backup");
    let version = file.strip_prefix(b"strongroom backup ").and_then(|rest| rest.first());
    version.and_then(|digit| char::from(*digit).to_digit(10)).expect("a backup's first line")
}

/// Returns the path of `strongroom` or `libstrongroom.so` in the directory that `TEST_OLDER_BUILD` names.
pub fn older_build(file: &str) -> PathBuf {
    let directory = std::env::var_os("TEST_OLDER_BUILD");
    Path::new(&directory.expect("TEST_OLDER_BUILD must name a directory with a released build")).join(file)
}

/// Returns the same command line, environment and directory for the older build's `strongroom`.
pub fn with_older_build(command: &Command) -> Command {
    with_program(&older_build("strongroom"), command)
}

/// Returns the directory with `strongroom` and `libstrongroom.so` of the release with this commit.
pub fn earlier_release(commit: &str) -> PathBuf {
    let directory = std::env::var_os("TEST_EARLIER_RELEASES");
    Path::new(&directory.expect("TEST_EARLIER_RELEASES must be what ci/earlier-releases prints")).join(commit)
}

/// Like [`earlier_release`], for the release before this one.
pub fn previous_release() -> PathBuf {
    earlier_release("cd7c3b5b")
}

/// Returns the same command line, environment and directory for another program.
pub fn with_program(program: &Path, command: &Command) -> Command {
    let mut older = Command::new(program);
    older.args(command.get_args()).current_dir(command.get_current_dir().unwrap_or(Path::new(".")));
    older.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    older
}

pub fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("create the directory");
    for entry in std::fs::read_dir(from).expect("read the directory") {
        let path = entry.expect("entry").path();
        std::fs::copy(&path, to.join(path.file_name().expect("name"))).expect("copy");
    }
}
