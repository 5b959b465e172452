//! Snapshots of a host's disk, as a hypervisor takes them of a virtual machine.

use super::ManagedHost;
use crate::cli::RunCommand;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A copy of a host's files. It lacks the configuration and the logs, so a reverted host keeps its present address, and
/// a failing test shows the whole history.
pub struct DiskImage(tempfile::TempDir);

impl ManagedHost {
    /// Copies the host's files as a crash would leave them. A running host is paused meanwhile.
    pub fn copy_disk(&self) -> DiskImage {
        let image = tempfile::tempdir().expect("a temporary directory");
        let daemon = self.daemon().inspect(|daemon| daemon.pause());
        let etcd = self.etcd_process().inspect(|etcd| etcd.pause());
        copy_data(self.directory(), image.path());
        etcd.iter().chain(&daemon).for_each(|process| process.signal(libc::SIGCONT));
        DiskImage(image)
    }

    /// Kills the host, and replaces its files with those of the image. Does not start it.
    pub fn restore_disk(&self, image: &DiskImage) {
        self.kill();
        for path in list_data(self.directory()) {
            std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path)).expect("delete a file");
        }
        copy_data(image.0.path(), self.directory());
    }
}

fn list_data(directory: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory).expect("list the directory").flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_none_or(|kind| kind != "log" && kind != "toml")).collect()
}

fn copy_data(from: &Path, to: &Path) {
    Command::new("cp").args(["--archive", "--sparse=always"]).args(list_data(from)).arg(to).expect_success();
}
