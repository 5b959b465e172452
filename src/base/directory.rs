//! Directories that are held by a descriptor, so that root can work where other accounts can write.
//!
//! Such an account can plant a symbolic link, or rename an entry between two steps. So root follows a link of another
//! account only if it leads to or into a directory of that same account, where the account could have done the work
//! itself. And what is named below a [`HeldDirectory`] stays in that directory, whatever happens to its path.
//!
//! Elsewhere than in [`HeldDirectory::read_file`], hard links to other accounts' files are left to the kernel's `fs.protected_hardlinks`.

use crate::path::parent_directory;
use crate::real_path::real_path;
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, PROC_SUPER_MAGIC, Stat, fstat, fstatfs, openat, readlinkat, statat,
    unlinkat,
};
use rustix::io::Errno;
use rustix::process::geteuid;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{Error, ErrorKind, Result};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};

/// The maximum number of symbolic links followed in one path. Linux has the same limit.
const MAX_LINKS: usize = 40;

/// Where the kernel names this process's descriptors.
const DESCRIPTOR_TABLE: &str = "/proc/self/fd";

/// An open directory.
pub struct HeldDirectory {
    /// An `O_PATH` descriptor, which needs no permission to read.
    file: File,
    path: PathBuf,
}

/// A name in a directory. It was no symbolic link when it was looked up, and need not exist.
pub struct Location {
    pub directory: HeldDirectory,
    pub name: OsString,
}

/// The path of a file that is to be written. For root it leads through the descriptor of the directory, so that no link
/// that appears later can redirect it. Other accounts use the path as it is.
pub struct HeldPath {
    path: PathBuf,
    directory: Option<HeldDirectory>,
}

#[derive(Debug)]
struct UntrustedLink {
    path: PathBuf,
    owner: u32,
}

impl std::fmt::Display for UntrustedLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} is a link that another account (user {}) has made, and leads out of that account's directories; if \
             you trust it, name its target instead, or give the link to root with `chown -h`",
            self.path.display(),
            self.owner
        )
    }
}

impl std::error::Error for UntrustedLink {}

/// Fails only if root would have to follow an untrusted link to reach `path`. This serves where the work must go by path,
/// and so does not stop a link that appears afterwards.
pub fn check_links(path: &Path) -> Result<()> {
    // Walking by descriptors takes six system calls for each component, and most paths have no link.
    let has_link = || path.components().collect::<PathBuf>().ancestors().any(Path::is_symlink);
    if !geteuid().is_root() || !has_link() {
        return Ok(());
    }
    match locate(path) {
        Err(error) if error.get_ref().is_some_and(|cause| cause.is::<UntrustedLink>()) => Err(error),
        _ => Ok(()),
    }
}

/// Resolves a path. Accounts other than root follow every link.
pub fn locate(path: &Path) -> Result<Location> {
    let start = match path.is_absolute() {
        true => HeldDirectory::at(Path::new("/"))?,
        false => HeldDirectory { path: std::env::current_dir()?, ..HeldDirectory::at(Path::new("."))? },
    };
    PathWalk { is_wary: geteuid().is_root(), links: 0 }.walk(start, path)
}

/// Returns whether the account is this one or root. In a user namespace, the host's root has another id.
pub fn is_trusted_account(account: u32) -> bool {
    [0, geteuid().as_raw()].contains(&account) || fs::metadata("/").is_ok_and(|top| top.uid() == account)
}

/// Returns whether `path` names something below a [`HeldDirectory`]'s descriptor. Resolving its links would undo that.
pub fn is_pinned(path: &Path) -> bool {
    path.strip_prefix(DESCRIPTOR_TABLE).is_ok_and(|rest| rest.components().count() > 1)
}

struct PathWalk {
    /// Whether other accounts' links are distrusted.
    is_wary: bool,
    links: usize,
}

impl PathWalk {
    fn walk(&mut self, start: HeldDirectory, path: &Path) -> Result<Location> {
        let mut location = Location { directory: start, name: ".".into() };
        for component in path.components().filter(|component| *component != Component::CurDir) {
            location = match component {
                Component::RootDir => {
                    Location { directory: HeldDirectory::at(Path::new("/"))?, name: ".".into() }
                }
                name => self.follow(Location {
                    directory: location.open_directory()?,
                    name: name.as_os_str().into(),
                })?,
            };
        }
        Ok(location)
    }

    fn follow(&mut self, location: Location) -> Result<Location> {
        // The link's owner and its target are read from one descriptor, so that both belong to the same link.
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let entry = match openat(&location.directory.file, &location.name, flags, Mode::empty()) {
            Err(Errno::NOENT) => return Ok(location),
            entry => entry?,
        };
        let status = fstat(&entry)?;
        if FileType::from_raw_mode(status.st_mode) != FileType::Symlink || location.directory.is_in_procfs() {
            return Ok(location);
        }
        self.links += 1;
        if self.links > MAX_LINKS {
            return Err(Errno::LOOP.into());
        }
        let link = UntrustedLink { path: location.path(), owner: status.st_uid };
        let text = readlinkat(&entry, "", Vec::new())?;
        let target = self.walk(location.directory, Path::new(OsStr::from_bytes(text.as_bytes())));
        if !self.is_wary || is_trusted_account(link.owner) {
            return target;
        }
        // The directory is opened, so that the one whose owner was checked is the one that is used.
        let checked = target.map(|target| match target.open_directory() {
            Ok(directory) => Location { directory, name: ".".into() },
            Err(_) => target,
        });
        checked
            .ok()
            .filter(|target| !target.directory.is_in_procfs())
            .filter(|target| target.directory.metadata().is_ok_and(|found| found.uid() == link.owner))
            .ok_or_else(|| Error::other(link))
    }
}

impl HeldPath {
    /// Holds the name itself, even if it is a link.
    pub fn of_name(path: &Path) -> Result<HeldPath> {
        if !geteuid().is_root() {
            return Ok(HeldPath { path: path.to_owned(), directory: None });
        }
        let name = require_file_name(path)?;
        Ok(HeldPath::below(HeldDirectory::open(parent_directory(path))?, name))
    }

    /// Holds the file to which the path leads. It need not exist.
    pub fn of_target(path: &Path) -> Result<HeldPath> {
        if !geteuid().is_root() {
            return Ok(HeldPath {
                path: real_path(path).unwrap_or_else(|_| path.to_owned()),
                directory: None,
            });
        }
        require_file_name(path)?;
        let Location { directory, name } = locate(path)?;
        Ok(HeldPath::below(directory, &name))
    }

    fn below(directory: HeldDirectory, name: &OsStr) -> HeldPath {
        HeldPath { path: directory.join(name), directory: Some(directory) }
    }

    /// Opens the file. Root does not, if it has become a link.
    pub fn open(&self, options: &mut OpenOptions) -> Result<File> {
        if self.directory.as_ref().is_some_and(|directory| !directory.is_in_procfs()) {
            options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
        }
        options.open(&self.path)
    }

    pub fn as_path(&self) -> &Path {
        &self.path
    }
}

/// Fails for a path that can only name a directory, such as one that ends in a slash.
fn require_file_name(path: &Path) -> Result<&OsStr> {
    let name = path.file_name().filter(|name| path.as_os_str().as_bytes().ends_with(name.as_bytes()));
    name.ok_or_else(|| Errno::ISDIR.into())
}

impl Location {
    /// The path for messages.
    pub fn path(&self) -> PathBuf {
        self.directory.path_of(&self.name)
    }

    /// See [`HeldDirectory::join`].
    pub fn pinned_path(&self) -> PathBuf {
        self.directory.join(&self.name)
    }

    pub fn open_directory(&self) -> Result<HeldDirectory> {
        self.directory.subdirectory(&self.name)
    }

    /// Opens the file, unless it has become a link. A new file gets `mode`.
    pub fn open(&self, flags: OFlags, mode: u32) -> Result<File> {
        self.directory.open_entry(&self.name, flags, mode)
    }
}

impl HeldDirectory {
    pub fn open(path: &Path) -> Result<HeldDirectory> {
        locate(path)?.open_directory()
    }

    fn at(path: &Path) -> Result<HeldDirectory> {
        let file = openat(CWD, path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(HeldDirectory { file: file.into(), path: path.to_owned() })
    }

    /// The path by which the directory was reached, without links. Use it for messages.
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn path_of(&self, name: &OsStr) -> PathBuf {
        match name.as_bytes() {
            b"." => self.path.clone(),
            b".." => self.path.parent().unwrap_or(&self.path).to_owned(),
            _ => self.path.join(name),
        }
    }

    /// Returns a path that leads to this very directory for as long as it is open. Without /proc, that is only its
    /// ordinary path.
    pub fn pinned_path(&self) -> PathBuf {
        let pinned = Path::new(DESCRIPTOR_TABLE).join(self.file.as_raw_fd().to_string());
        if pinned.is_symlink() { pinned } else { self.path.clone() }
    }

    /// Returns a path to an entry of this very directory. The caller must not follow a link that the entry itself may be.
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.pinned_path().join(name)
    }

    pub fn metadata(&self) -> Result<Metadata> {
        self.file.metadata()
    }

    /// Returns the names of the entries, sorted.
    pub fn list(&self) -> Result<Vec<OsString>> {
        let entries = fs::read_dir(self.pinned_path())?.map(|entry| Ok(entry?.file_name()));
        let mut names = entries.collect::<Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    /// Returns whether the entry `name` is still the directory `child`.
    pub fn contains(&self, name: impl AsRef<OsStr>, child: &HeldDirectory) -> bool {
        statat(&self.file, name.as_ref(), AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|entry| child.is(&entry))
    }

    /// Opens an entry that is a directory, and no link.
    pub fn subdirectory(&self, name: impl AsRef<OsStr>) -> Result<HeldDirectory> {
        let file = self.open_entry(name.as_ref(), OFlags::PATH | OFlags::DIRECTORY, 0)?;
        Ok(HeldDirectory { file, path: self.path_of(name.as_ref()) })
    }

    pub fn remove_file(&self, name: impl AsRef<OsStr>) -> Result<()> {
        Ok(unlinkat(&self.file, name.as_ref(), AtFlags::empty())?)
    }

    /// Opens the directory for reading, as locking, syncing and changing its owner need.
    pub fn reopen(&self) -> Result<File> {
        self.open_entry(OsStr::new("."), OFlags::RDONLY, 0)
    }

    /// Opens a regular file for reading, without waiting for a pipe. Here every account distrusts the others' links,
    /// because it would read a file of its own on their behalf.
    pub fn read_file(&self, name: impl AsRef<Path>) -> Result<File> {
        let location = PathWalk { is_wary: true, links: 0 }.walk(self.subdirectory(".")?, name.as_ref())?;
        let file = require_regular(location.open(OFlags::RDONLY | OFlags::NONBLOCK, 0)?)?;
        let status = file.metadata()?;
        if status.nlink() > 1 && status.uid() != location.directory.metadata()?.uid() {
            return Err(Error::other(
                "it is a hard link to a file of another account than its directory's owner",
            ));
        }
        Ok(file)
    }

    fn open_entry(&self, name: &OsStr, flags: OFlags, mode: u32) -> Result<File> {
        let link_flag = if self.is_in_procfs() { OFlags::empty() } else { OFlags::NOFOLLOW };
        Ok(openat(&self.file, name, flags | link_flag | OFlags::CLOEXEC, Mode::from_raw_mode(mode))?.into())
    }

    /// No account makes links there, and only the kernel can follow some of them, as from `/dev/stderr` to a pipe.
    fn is_in_procfs(&self) -> bool {
        fstatfs(&self.file).is_ok_and(|system| system.f_type == PROC_SUPER_MAGIC)
    }

    fn is(&self, entry: &Stat) -> bool {
        fstat(&self.file).is_ok_and(|own| (own.st_dev, own.st_ino) == (entry.st_dev, entry.st_ino))
    }
}

pub fn require_regular(file: File) -> Result<File> {
    if file.metadata()?.is_file() {
        Ok(file)
    } else {
        Err(Error::new(ErrorKind::InvalidInput, "it is not a regular file"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn own_links_are_resolved_as_the_kernel_does() {
        let top = tempfile::tempdir().unwrap();
        let top = &crate::real_path::real_path(top.path()).unwrap();
        fs::create_dir_all(top.join("a/b")).unwrap();
        for (link, target) in [("inside", "a/b"), ("a/up", "../a/./b/file"), ("round", "round")] {
            symlink(target, top.join(link)).unwrap();
        }
        for (name, expected) in
            [("inside/file", "a/b/file"), ("a/up", "a/b/file"), ("inside/..", "a"), ("a/", "a")]
        {
            assert_eq!(locate(&top.join(name)).unwrap().path(), top.join(expected));
        }
        assert!(locate(&top.join("round")).is_err() && locate(&top.join("none/file")).is_err());
    }

    #[test]
    fn entries_stay_in_a_directory_that_is_replaced_by_a_link() {
        let top = tempfile::tempdir().unwrap();
        let at = |name: &str| top.path().join(name);
        ["held", "other"].iter().for_each(|name| fs::create_dir(at(name)).unwrap());
        let (parent, held) =
            (HeldDirectory::open(top.path()).unwrap(), HeldDirectory::open(&at("held")).unwrap());
        fs::rename(at("held"), at("moved")).and_then(|()| symlink("other", at("held"))).unwrap();
        fs::write(held.join("file"), "").unwrap();
        assert!(at("moved/file").exists() && !at("other/file").exists());
        assert!(parent.contains("moved", &held) && !parent.contains("held", &held));
        assert!(parent.subdirectory("held").is_err());
        assert_eq!(locate(&held.join("file")).unwrap().directory.list().unwrap(), ["file"]);
    }
}
