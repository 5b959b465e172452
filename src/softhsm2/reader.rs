//! Reads a token of SoftHSM2's file back end, and never changes it.
//!
//! Nothing in those files is authenticated. The reader compares the halves of key pairs and the check values, and
//! believes no history: no key is local, trusted, or was always sensitive.

pub mod format;
mod object;
mod pairs;

pub use object::OldObject;

use crate::directory::{self, OLD_DATABASE_FILE, OLD_TOKEN_FILE};
use format::{StoredAttributes, unwrap_master_key};
use rustix::fs::{FlockOperation, OFlags, fcntl_lock};
use rustix::io::Errno;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use strongroom_base::failure::{Failure, failure};
use strongroom_base::notices::note_skipped;
use strongroom_crypto::Secret;
use strongroom_model::token::Role;

const LABEL: u64 = 0x8000_5349;
const SERIAL: u64 = 0x8000_534a;
const FLAGS: u64 = 0x8000_534b;
const OFFICER_BLOB: u64 = 0x8000_534c;
const USER_BLOB: u64 = 0x8000_534d;

const MAX_FILE_LENGTH: u64 = 32 << 20;
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub struct OldToken {
    pub directory: PathBuf,
    pub label: String,
    pub serial: String,
    attributes: StoredAttributes,
}

/// One file of a token, and the object in it or the reason why that cannot be taken.
pub struct ObjectFile {
    /// The file's name without its extension.
    pub name: String,
    /// The object's class and label, as far as they can be read.
    pub description: String,
    pub object: Result<OldObject, String>,
}

/// Opens the token in `directory`, or those in its subdirectories. `wanted` is a label or a serial number.
pub fn find_tokens(directory: &Path, wanted: Option<&str>) -> Result<Vec<OldToken>, Failure> {
    let mut directories = vec![directory.to_owned()];
    if !directory::is_unconverted(directory) {
        let found = directory::scan(directory)?;
        found
            .unreadable
            .iter()
            .for_each(|path| note_skipped(path.display(), "a directory that this account cannot read"));
        directories = found.unconverted;
    }
    let opened = directories.into_iter().map(OldToken::open);
    let Some(wanted) = wanted else { return opened.collect() };
    let mut failure = failure!("{} has no token of SoftHSM2 that is named {wanted}.", directory.display());
    let mut tokens = Vec::new();
    for token in opened {
        match token {
            Ok(token) if token.label == wanted || token.serial == wanted => tokens.push(token),
            Ok(token) => failure = failure.because(format!("it has {}", token.describe())),
            Err(damage) => failure = failure.because(damage.message),
        }
    }
    if tokens.is_empty() {
        Err(failure.hint("give a label or a serial number to --from-token."))
    } else {
        Ok(tokens)
    }
}

impl OldToken {
    fn open(directory: PathBuf) -> Result<OldToken, Failure> {
        let path = directory.join(OLD_TOKEN_FILE);
        if !path.exists() && directory.join(OLD_DATABASE_FILE).exists() {
            return Err(failure!("{} is a token of SoftHSM2's SQLite back end, which cannot be read.", directory.display())
                .hint("`strongroom key import pkcs11 MODULE` imports its extractable keys through SoftHSM2's library."));
        }
        let unusable = |reason: String| failure!("{}: {reason}.", path.display());
        let attributes = read_attributes(&path).map_err(unusable)?;
        let has_user =
            attributes.number(FLAGS).is_some_and(|flags| flags & cryptoki_sys::CKF_USER_PIN_INITIALIZED != 0);
        let is_whole = !attributes.bytes(OFFICER_BLOB).is_empty()
            && (!has_user || !attributes.bytes(USER_BLOB).is_empty());
        let serial = directory::parse_serial(attributes.bytes(SERIAL)).filter(|_| is_whole);
        let serial = serial.ok_or_else(|| unusable(format::DAMAGED.into()))?;
        let label = attributes.bytes(LABEL).split(|byte| *byte == 0).next().unwrap_or_default();
        let label = String::from_utf8_lossy(label).trim_end_matches(' ').into();
        Ok(OldToken { directory, label, serial, attributes })
    }

    pub fn describe(&self) -> String {
        format!("{} (serial number {})", self.label, self.serial)
    }

    pub fn has_user_pin(&self) -> bool {
        !self.attributes.bytes(USER_BLOB).is_empty()
    }

    pub(crate) fn has_changed_pins(&self) -> Result<bool, Failure> {
        let now = OldToken::open(self.directory.clone())?.attributes;
        Ok([OFFICER_BLOB, USER_BLOB].into_iter().any(|blob| now.bytes(blob) != self.attributes.bytes(blob)))
    }

    /// Returns the master key, which is the same for both roles.
    pub fn unlock(&self, role: Role, pin: &[u8]) -> Result<Secret, Failure> {
        let (blob, name) = if role == Role::Officer { (OFFICER_BLOB, "SO PIN") } else { (USER_BLOB, "PIN") };
        unwrap_master_key(self.attributes.bytes(blob), pin).ok_or_else(|| {
            failure!("The {name} of the token {} is wrong.", self.label)
                .hint("try again: nothing was changed, and no failed login is counted.")
        })
    }

    /// Keeps other imports and conversions of this token out until the result is dropped. They would store objects twice.
    pub fn lock(&self) -> Result<File, Failure> {
        let directory = File::open(&self.directory).map_err(|error| self.describe_error(&error))?;
        match directory.try_lock() {
            Err(TryLockError::WouldBlock) => {
                Err(failure!("Another command is reading the token {}.", self.label)
                    .hint("wait until it has ended."))
            }
            // Some network file systems cannot lock a directory.
            _ => Ok(directory),
        }
    }

    pub(crate) fn describe_error(&self, error: &io::Error) -> Failure {
        failure!("{}: {error}.", self.directory.display())
    }

    pub(crate) fn list_object_files(&self) -> Result<Vec<PathBuf>, Failure> {
        let entries: Vec<_> = fs::read_dir(&self.directory)
            .and_then(Iterator::collect)
            .map_err(|error| self.describe_error(&error))?;
        let mut paths: Vec<_> = entries.iter().map(fs::DirEntry::path).collect();
        paths.retain(|path| {
            path.extension().is_some_and(|end| end == "object") && !path.ends_with(OLD_TOKEN_FILE)
        });
        paths.sort();
        Ok(paths)
    }

    /// Reads all objects. Those in `unchecked` need not match their check value or their other half. `progress` receives
    /// the number of files that were read, and the total.
    pub fn read_objects(
        &self,
        master_key: &Secret,
        unchecked: &[String],
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Vec<ObjectFile>, Failure> {
        let paths = self.list_object_files()?;
        let mut files = Vec::new();
        for path in &paths {
            let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            files.push(ObjectFile::decode(name, read_attributes(path), master_key));
            progress(files.len() as u64, paths.len() as u64);
        }
        pairs::mark_mismatches(files.iter_mut().filter_map(|file| file.object.as_mut().ok()).collect());
        for file in files.iter_mut().filter(|file| !file.is_among(unchecked)) {
            if let Ok(OldObject { mismatch: Some(mismatch), .. }) = file.object {
                file.object =
                    Err(format!("{mismatch}; if you know that it is sound, add --unchecked {}", file.name));
            }
        }
        // A certificate that is stored after its key may get that key's id in place of its own.
        let is_certificate = |file: &ObjectFile| {
            file.object.as_ref().is_ok_and(|object| object.validated.class() == cryptoki_sys::CKO_CERTIFICATE)
        };
        files.sort_by_cached_key(|file| (!is_certificate(file), file.description.clone()));
        Ok(files)
    }
}

impl ObjectFile {
    pub fn decode(name: String, stored: Result<StoredAttributes, String>, master_key: &Secret) -> ObjectFile {
        let description =
            stored.as_ref().map_or_else(|_| "object".into(), |stored| object::describe(stored, master_key));
        ObjectFile {
            name,
            description,
            object: stored.and_then(|stored| OldObject::decode(&stored, master_key)),
        }
    }

    /// The names may be paths, and have the extension.
    pub fn is_among(&self, names: &[String]) -> bool {
        names
            .iter()
            .any(|name| *name == self.name || Path::new(name).ends_with(format!("{}.object", self.name)))
    }
}

fn read_attributes(path: &Path) -> Result<StoredAttributes, String> {
    StoredAttributes::parse(&read_locked(path).map_err(|error| format!("the file cannot be read: {error}"))?)
}

/// SoftHSM2 truncates a file and writes it again, under a lock on that file.
fn read_locked(path: &Path) -> io::Result<Secret> {
    let mut file =
        File::options().read(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed()).open(path)?;
    let start = Instant::now();
    while let Err(Errno::AGAIN | Errno::ACCESS) = fcntl_lock(&file, FlockOperation::NonBlockingLockShared) {
        if start.elapsed() > LOCK_TIMEOUT {
            return Err(io::Error::other("another program keeps it locked"));
        }
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }
    let metadata = file.metadata()?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if metadata.len() > MAX_FILE_LENGTH {
        return Err(io::Error::other(format!("it is larger than {} MiB", MAX_FILE_LENGTH >> 20)));
    }
    let mut bytes = Secret::zeroed(metadata.len() as usize);
    file.read_exact(&mut bytes).map(|()| bytes)
}
