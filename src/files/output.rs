//! Safe writing of output files. [`create_new`] never overwrites. A [`NewFile`] does not either, and gets its name only
//! when it is complete. A [`PendingFile`] replaces a file atomically, so the previous contents survive a full disk.

use crate::system::{self, HeldPath};
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Seek, Write};
use std::path::{Path, PathBuf};
use strongroom_base::notices::queue_notice;
use strongroom_base::path::{is_standard_stream, parent_directory};
use strongroom_protocol::admin::report::{Failure, failure};
use tempfile::{Builder, NamedTempFile, TempPath};

/// What a file holds, which decides the permissions of a new one.
#[derive(Clone, Copy)]
pub enum FileSensitivity {
    /// Public data: public keys, certificates, requests, signatures and ciphertexts. The permissions follow the umask.
    Public,
    /// Only the owner may read the file.
    Secret,
    /// Like `Secret`, but an existing file becomes private too, if everybody had access to it or it holds the ciphertext. A
    /// file that was prepared for one group keeps its permissions.
    Plaintext,
}

impl FileSensitivity {
    fn options(self) -> OpenOptions {
        match self {
            FileSensitivity::Public => OpenOptions::new().write(true).clone(),
            FileSensitivity::Secret | FileSensitivity::Plaintext => system::private_file(),
        }
    }
}

/// Creates a file that must not exist yet.
pub fn create_new(path: &Path, contents: FileSensitivity) -> Result<File, Failure> {
    let created = HeldPath::of_name(path).and_then(|held| held.open(contents.options().create_new(true)));
    created.map_err(|error| build_write_error(path, &error))
}

/// Creates and writes a file that must not exist yet. On error, removes the partial file, so that the command can be
/// repeated.
pub fn write_new(path: &Path, contents: FileSensitivity, bytes: &[u8]) -> Result<(), Failure> {
    let mut file = create_new(path, contents)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    drop(file);
    written.map_err(|error| {
        let _ = HeldPath::of_name(path).and_then(|held| std::fs::remove_file(held.as_path()));
        build_write_error(path, &error)
    })
}

/// Replaces the only copy of a secret. Unlike a [`PendingFile`], it is never written in place.
pub fn replace_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let held = HeldPath::of_target(path)?;
    let temporary = create_hidden(held.as_path(), FileSensitivity::Secret)?;
    if !system::inherit(temporary.as_file(), held.as_path(), false)? {
        return Err(io::Error::other("it belongs to another account, or has several names"));
    }
    let mut file = PendingFile::Temporary(temporary, held);
    file.write_all(bytes).and_then(|()| file.commit())
}

/// Explains why an output file could not be written.
pub fn build_write_error(path: &Path, error: &io::Error) -> Failure {
    let name = path.display();
    if path.is_dir() {
        return failure!("{name} is a directory.").hint("specify a file, not a directory.");
    }
    match error.kind() {
        ErrorKind::AlreadyExists if is_standard_output(path) || path.exists() && !path.is_file() => {
            failure!("{name} already exists, as a device or a pipe.").hint("specify a new file with --out.")
        }
        ErrorKind::AlreadyExists => failure!("{name} already exists, and was not overwritten.")
            .hint("specify another file with --out, or rename the existing file."),
        ErrorKind::NotFound => failure!("{name} cannot be written: its directory does not exist.")
            .hint("create the directory, or specify another file."),
        ErrorKind::Other => failure!("{name}: {error}.").hint("specify another file."),
        _ => failure!("{name}: {error}.").hint("specify a writable file."),
    }
}

/// Returns whether two paths refer to the same file, following links. The file need not exist, since SQLite's side
/// files are transient.
pub fn is_same_file(one: &Path, other: &Path) -> bool {
    #[cfg(unix)]
    if let (Ok(one), Ok(other)) = (one.metadata(), other.metadata()) {
        use std::os::unix::fs::MetadataExt;
        return one.is_file() && (one.dev(), one.ino()) == (other.dev(), other.ino());
    }
    #[cfg(unix)]
    let canonical = system::real_path;
    #[cfg(windows)]
    #[allow(clippy::disallowed_methods, reason = "on Windows, `real_path` does not resolve links")]
    let canonical = Path::canonicalize;
    let resolved = |path: &Path| {
        canonical(path).ok().or_else(|| Some(canonical(parent_directory(path)).ok()?.join(path.file_name()?)))
    };
    resolved(one).is_some_and(|one| Some(one) == resolved(other))
}

/// Returns whether `file` exists, and is among `others`. There may be thousands of those.
pub fn is_among<'a>(file: &Path, others: impl IntoIterator<Item = &'a Path>) -> bool {
    let Some(length) = file.metadata().ok().filter(|file| file.is_file()).map(|file| file.len()) else {
        return false;
    };
    others
        .into_iter()
        .any(|other| other.metadata().is_ok_and(|other| other.len() == length) && is_same_file(file, other))
}

/// Returns whether `path` is `-`, or the pipe or the file to which standard output leads, as `/dev/stdout` is.
pub fn is_standard_output(path: &Path) -> bool {
    if is_standard_stream(path) {
        return true;
    }
    #[cfg(unix)]
    if let (Ok(file), Ok(output)) = (path.metadata(), std::fs::metadata("/dev/stdout")) {
        use std::os::unix::fs::MetadataExt;
        return (file.dev(), file.ino()) == (output.dev(), output.ino());
    }
    path == "/dev/stdout"
}

/// Returns the length of what replacing `path` would overwrite, if anything.
pub fn overwritten_length(path: &Path) -> Option<u64> {
    if is_standard_stream(path) {
        return None;
    }
    path.metadata().ok().filter(|file| file.is_file() && file.len() > 0).map(|file| file.len())
}

pub enum PendingFile {
    /// A temporary file in the target's directory, renamed over the target on commit.
    Temporary(NamedTempFile, HeldPath),
    /// The target itself, written in place: a device, a pipe, or a file that cannot be replaced by a temporary file.
    InPlace {
        file: File,
        /// Whether the file still has its former contents. They stay until there is something to write.
        needs_truncation: bool,
    },
}

impl PendingFile {
    /// Starts writing a file. If the file is new, only its owner can read it.
    pub fn new(path: &Path) -> io::Result<PendingFile> {
        PendingFile::with_contents(path, FileSensitivity::Secret, false)
    }

    pub fn standard_output() -> io::Result<PendingFile> {
        Ok(PendingFile::InPlace { file: system::standard_output()?, needs_truncation: false })
    }

    /// Starts writing a file. `contents` sets the permissions of a new file; an existing file keeps its owner and
    /// permissions.
    pub fn with_contents(path: &Path, contents: FileSensitivity, is_input: bool) -> io::Result<PendingFile> {
        // A link that leads nowhere is replaced.
        let held = if path.exists() { HeldPath::of_target(path)? } else { HeldPath::of_name(path)? };
        let is_redirected = path.is_symlink() && path.is_file() && is_standard_output(path);
        if is_redirected && is_input {
            return Err(io::Error::other(
                "it leads to the input, which would be overwritten while it is read",
            ));
        }
        let before = std::fs::metadata(held.as_path()).ok();
        let needs_truncation = !is_redirected && before.as_ref().is_some_and(|before| before.is_file());
        let is_narrowed = matches!(contents, FileSensitivity::Plaintext)
            && before.as_ref().is_some_and(|before| system::is_too_open(before, !is_input));
        let open_in_place = || {
            if is_input && needs_truncation {
                return Err(io::Error::other(
                    "it is also the input, but its directory is not writable, or it has another owner or group",
                ));
            }
            // The shell's own descriptor appends if it should, and leaves the next writer after the result.
            let file = match is_redirected {
                true => system::standard_output()?,
                false => held.open(contents.options().create(true))?,
            };
            if is_narrowed {
                if !is_redirected {
                    queue_notice(format!("Warning: whoever has {} open can still read it.", path.display()));
                }
                system::make_private(&file).map_err(|_| {
                    io::Error::other("other accounts can read it, and only its owner can change that")
                })?;
            }
            Ok(PendingFile::InPlace { file, needs_truncation })
        };
        if is_redirected || before.as_ref().is_some_and(|before| !before.is_file()) {
            return open_in_place();
        }
        // Check that the existing file is writable. Otherwise the rename would replace a read-only file, because it
        // needs only write access to the directory.
        if before.is_some() {
            held.open(OpenOptions::new().write(true))?;
        }
        // Keep the temporary file private until it has the existing file's permissions.
        let initially = if before.is_some() { FileSensitivity::Secret } else { contents };
        let Ok(temporary) = create_hidden(held.as_path(), initially) else {
            return open_in_place();
        };
        if before.is_some() && !system::inherit(temporary.as_file(), held.as_path(), is_narrowed)? {
            return open_in_place();
        }
        Ok(PendingFile::Temporary(temporary, held))
    }

    /// Syncs the temporary file and renames it over the target.
    pub fn commit(self) -> io::Result<()> {
        match self {
            PendingFile::Temporary(temporary, held) => {
                temporary.as_file().sync_all()?;
                system::replace(temporary, held.as_path())
            }
            PendingFile::InPlace { file, needs_truncation: true } => file.set_len(0),
            PendingFile::InPlace { .. } => Ok(()),
        }
    }
}

impl Write for PendingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            PendingFile::Temporary(temporary, _) => temporary.write(bytes),
            PendingFile::InPlace { file, needs_truncation } => {
                if std::mem::take(needs_truncation) {
                    file.set_len(0)?;
                }
                file.write(bytes)
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Creates an owner-only temporary file with this content in the directory of `beside`.
pub fn create_temporary_file(beside: &Path, content: &[u8]) -> io::Result<NamedTempFile> {
    let mut file = create_hidden(beside, FileSensitivity::Secret)?;
    overwrite_and_sync(file.as_file_mut(), content).map(|()| file)
}

pub fn overwrite_and_sync(file: &mut File, content: &[u8]) -> io::Result<()> {
    file.rewind()?;
    file.write_all(content)?;
    file.set_len(content.len() as u64)?;
    file.sync_all()
}

/// Renames a file to the first of these names that is free, atomically and without overwriting.
pub fn persist_under_free_name(
    mut file: NamedTempFile,
    names: impl Iterator<Item = PathBuf>,
) -> io::Result<PathBuf> {
    for name in names {
        match file.persist_noclobber(&name) {
            Ok(_) => return Ok(name),
            Err(failed) if name.symlink_metadata().is_ok() => file = failed.file,
            Err(failed) => return Err(failed.error),
        }
    }
    Err(ErrorKind::AlreadyExists.into())
}

pub fn append_and_sync(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = HeldPath::of_target(path)?.open(OpenOptions::new().append(true).create(true))?;
    file.write_all(bytes).and_then(|()| file.sync_all())
}

/// Replaces a file that other accounts read, and keeps their access.
pub fn replace_content(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut draft = PendingFile::new(path)?;
    draft.write_all(content).and_then(|()| draft.commit())
}

/// Creates a hidden file in the directory of `beside`. It is removed on drop, unless it gets another name.
fn create_hidden(beside: &Path, contents: FileSensitivity) -> io::Result<NamedTempFile> {
    let create = |path: &Path| contents.options().create_new(true).open(path);
    Builder::new().prefix(".strongroom-").make_in(parent_directory(beside), create)
}

/// Until [`NewFile::commit`], the file has no name, so even a killed command leaves nothing behind. Where the file system
/// cannot do that, it has a hidden name that ends in `.partial`, and is removed on drop.
pub struct NewFile {
    file: File,
    temporary_name: Option<TempPath>,
    /// Declared after the temporary name, which leads through it.
    held: HeldPath,
    path: PathBuf,
}

impl NewFile {
    pub fn create(path: &Path, contents: FileSensitivity) -> Result<NewFile, Failure> {
        let held = HeldPath::of_name(path).map_err(|error| build_write_error(path, &error))?;
        let created = match path.symlink_metadata() {
            Ok(_) => Err(ErrorKind::AlreadyExists.into()),
            Err(_) => create_temporary(parent_directory(held.as_path()), contents),
        };
        let (file, temporary_name) = created.map_err(|error| build_write_error(path, &error))?;
        Ok(NewFile { file, temporary_name, held, path: path.to_owned() })
    }

    /// Returns a handle for reading what was written. It shares the position of the writes.
    pub fn read_back(&self) -> Result<File, Failure> {
        self.file.try_clone().map_err(|error| build_write_error(&self.path, &error))
    }

    /// Syncs the file and gives it its name, unless another file has taken that name meanwhile.
    pub fn commit(self) -> Result<(), Failure> {
        let path = self.path.clone();
        self.commit_as(&path)
    }

    /// Like [`NewFile::commit`], with another name in the same directory.
    pub fn commit_as(self, path: &Path) -> Result<(), Failure> {
        let failed = |error| build_write_error(path, &error);
        let target = self.held.as_path().with_file_name(path.file_name().unwrap_or_default());
        self.file.sync_all().map_err(failed)?;
        match self.temporary_name {
            Some(name) => name.persist_noclobber(&target).map_err(|error| failed(error.error))?,
            None => system::name_anonymous_file(&self.file, &target).map_err(failed)?,
        }
        system::sync_name(&self.file, &target).map_err(|error| {
            let _ = std::fs::remove_file(&target);
            failed(error)
        })
    }
}

fn create_temporary(directory: &Path, contents: FileSensitivity) -> io::Result<(File, Option<TempPath>)> {
    let mut options = contents.options();
    options.read(true);
    if let Some(file) = system::create_anonymous_file(directory, options.clone()) {
        return Ok((file, None));
    }
    let create = |path: &Path| options.create_new(true).open(path);
    let (file, name) =
        Builder::new().prefix(".strongroom-").suffix(".partial").make_in(directory, create)?.into_parts();
    Ok((file, Some(name)))
}

impl Write for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
