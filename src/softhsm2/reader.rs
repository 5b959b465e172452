//! Reads a token of SoftHSM2's file back end, and never changes it.
//!
//! Nothing in those files is authenticated. The reader compares the halves of key pairs and the check values, and
//! believes no history: no key is local, trusted, or was always sensitive.
//!
//! The files may belong to another account, so they are read through the descriptor of their directory, and never
//! through a link of that account.

pub mod format;
mod object;
mod pairs;

pub use object::OldObject;

use crate::directory::{self, OLD_DATABASE_FILE, OLD_TOKEN_FILE};
use crate::draft::build_replaced_error;
use format::{StoredAttributes, unwrap_master_key};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::{File, TryLockError};
use std::io::{self, Read};
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};
use strongroom_base::directory::HeldDirectory;
use strongroom_base::failure::{Failure, failure};
use strongroom_base::notices::note_skipped;
use strongroom_base::path::parent_directory;
use strongroom_crypto::Secret;
use strongroom_model::token::Role;

const LABEL: u64 = 0x8000_5349;
const SERIAL: u64 = 0x8000_534a;
const FLAGS: u64 = 0x8000_534b;
const OFFICER_BLOB: u64 = 0x8000_534c;
const USER_BLOB: u64 = 0x8000_534d;

const SQLITE_HEADER_LENGTH: u64 = 100;
const MAX_FILE_LENGTH: u64 = 32 << 20;
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub struct OldToken {
    /// The directory of tokens.
    pub parent: Rc<HeldDirectory>,
    pub(crate) directory: HeldDirectory,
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

/// What a directory has of SoftHSM2's own formats.
#[derive(PartialEq, Eq)]
pub(crate) enum OldFormat {
    None,
    Token,
    /// A file that this account may not read.
    Unreadable,
    /// A file that SoftHSM2 would skip too, and the reason.
    Damaged(String),
}

pub(crate) fn examine_directory(path: &Path) -> OldFormat {
    let is_there = |name: &&str| path.join(name).symlink_metadata().is_ok();
    let Some(name) = [OLD_TOKEN_FILE, OLD_DATABASE_FILE].into_iter().find(is_there) else {
        return OldFormat::None;
    };
    let content = HeldDirectory::open(path).and_then(|directory| match name {
        OLD_TOKEN_FILE => Ok(parse_token_file(&read_locked(&directory, name)?).is_some()),
        _ => Ok(directory.read_file(name)?.metadata()?.len() >= SQLITE_HEADER_LENGTH),
    });
    match content {
        Ok(true) => OldFormat::Token,
        Ok(false) => OldFormat::Damaged(format!("{name}: {}", format::DAMAGED)),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => OldFormat::Unreadable,
        Err(error) if !path.join(name).is_file() => OldFormat::Damaged(format!("{name}: {error}")),
        // SoftHSM2 is writing it, or would follow a link that this account distrusts.
        Err(_) => OldFormat::Token,
    }
}

/// Returns the attributes and the serial number, if the file is whole.
fn parse_token_file(file: &[u8]) -> Option<(StoredAttributes, String)> {
    let attributes = StoredAttributes::parse(file).ok()?;
    let has_user =
        attributes.number(FLAGS).is_some_and(|flags| flags & cryptoki_sys::CKF_USER_PIN_INITIALIZED != 0);
    let is_whole =
        !attributes.bytes(OFFICER_BLOB).is_empty() && (!has_user || !attributes.bytes(USER_BLOB).is_empty());
    let serial = directory::parse_serial(attributes.bytes(SERIAL)).filter(|_| is_whole)?;
    Some((attributes, serial))
}

fn list_object_files(directory: &HeldDirectory) -> io::Result<Vec<OsString>> {
    let mut names = directory.list()?;
    names.retain(|name| {
        Path::new(name).extension().is_some_and(|end| end == "object") && name != OLD_TOKEN_FILE
    });
    Ok(names)
}

/// Returns the directory of tokens, and the names of the tokens in it that `path` stands for.
fn list_tokens(path: &Path) -> Result<(HeldDirectory, Vec<OsString>), Failure> {
    let failed = |error| failure!("The directory of tokens {} cannot be read: {error}.", path.display());
    let directory = HeldDirectory::open(path).map_err(failed)?;
    let name_of = |path: &Path| path.file_name().unwrap_or_default().to_owned();
    // A damaged token with objects is no stray file, and must not be overlooked.
    let has_objects = |path: &Path| {
        path.join(OLD_TOKEN_FILE).symlink_metadata().is_ok()
            && HeldDirectory::open(path)
                .and_then(|token| list_object_files(&token))
                .is_ok_and(|names| !names.is_empty())
    };
    if directory::is_unconverted(directory.path()) || has_objects(directory.path()) {
        let parent = HeldDirectory::open(parent_directory(directory.path())).map_err(failed)?;
        return Ok((parent, vec![name_of(directory.path())]));
    }
    let mut found = directory::scan(directory.path())?;
    found
        .unreadable
        .iter()
        .for_each(|path| note_skipped(path.display(), "a directory that this account cannot read"));
    for (path, reason) in found.unusable {
        if has_objects(&path) {
            found.unconverted.push(path)
        } else {
            note_skipped(path.display(), format!("a directory that holds no token ({reason})"))
        }
    }
    Ok((directory, found.unconverted.iter().map(|path| name_of(path)).collect()))
}

/// Opens the token in `directory`, or those in its subdirectories. `wanted` is a label or a serial number.
pub fn find_tokens(directory: &Path, wanted: Option<&str>) -> Result<Vec<OldToken>, Failure> {
    let (parent, names) = list_tokens(directory)?;
    let parent = Rc::new(parent);
    let opened = names.iter().map(|name| OldToken::open(&parent, name));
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
    fn open(parent: &Rc<HeldDirectory>, name: &OsStr) -> Result<OldToken, Failure> {
        let path = parent.path().join(name);
        let directory =
            parent.subdirectory(name).map_err(|error| failure!("{}: {error}.", path.display()))?;
        if !directory.join(OLD_TOKEN_FILE).exists() && directory.join(OLD_DATABASE_FILE).exists() {
            return Err(failure!("{} is a token of SoftHSM2's SQLite back end, which cannot be read.", path.display())
                .hint("`strongroom key import pkcs11 MODULE` imports its extractable keys through SoftHSM2's library. Then move the directory away."));
        }
        let (attributes, serial) = read_token_file(&directory)?;
        let label = attributes.bytes(LABEL).split(|byte| *byte == 0).next().unwrap_or_default();
        let label = String::from_utf8_lossy(label).trim_end_matches(' ').into();
        Ok(OldToken { parent: Rc::clone(parent), directory, label, serial, attributes })
    }

    /// Returns the label as the drop-in stores it: with the zero byte that ends it, if there is one.
    pub(crate) fn label_with_terminator(&self) -> String {
        let stored = String::from_utf8_lossy(self.attributes.bytes(LABEL));
        stored.find('\0').map_or_else(|| self.label.clone(), |end| stored[..=end].to_owned())
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn name(&self) -> &OsStr {
        self.path().file_name().unwrap_or_default()
    }

    pub(crate) fn check_not_moved(&self) -> io::Result<()> {
        let is_in_place = self.parent.contains(self.name(), &self.directory);
        if is_in_place { Ok(()) } else { Err(build_replaced_error(&self.directory)) }
    }

    pub fn describe(&self) -> String {
        format!("{} (serial number {})", self.label, self.serial)
    }

    pub fn has_user_pin(&self) -> bool {
        !self.attributes.bytes(USER_BLOB).is_empty()
    }

    pub(crate) fn has_changed_pins(&self) -> Result<bool, Failure> {
        let (now, _) = read_token_file(&self.directory)?;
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
        let directory = self.directory.reopen().map_err(|error| self.describe_error(&error))?;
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
        failure!("{}: {error}.", self.path().display())
    }

    pub(crate) fn list_object_files(&self) -> Result<Vec<OsString>, Failure> {
        list_object_files(&self.directory).map_err(|error| self.describe_error(&error))
    }

    /// Reads all objects. Those in `unchecked` need not match their check value or their other half. `progress` receives
    /// the number of files that were read, and the total.
    pub fn read_objects(
        &self,
        master_key: &Secret,
        unchecked: &[String],
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Vec<ObjectFile>, Failure> {
        let names = self.list_object_files()?;
        let mut files = Vec::new();
        for name in &names {
            let stem = Path::new(name).file_stem().unwrap_or_default().to_string_lossy().into_owned();
            let stored = read_locked(&self.directory, name)
                .map_err(|error| format!("the file cannot be read: {error}"));
            files.push(ObjectFile::decode(
                stem,
                stored.and_then(|file| StoredAttributes::parse(&file)),
                master_key,
            ));
            progress(files.len() as u64, names.len() as u64);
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

fn read_token_file(directory: &HeldDirectory) -> Result<(StoredAttributes, String), Failure> {
    let file =
        read_locked(directory, OLD_TOKEN_FILE).map_err(|error| format!("the file cannot be read: {error}"));
    file.and_then(|file| parse_token_file(&file).ok_or_else(|| format::DAMAGED.into())).map_err(|reason| {
        failure!("{}: {reason}.", directory.path().join(OLD_TOKEN_FILE).display())
            .hint("restore that file, or move its directory out of the directory of tokens.")
    })
}

/// SoftHSM2 truncates a file and writes it again, under a lock on that file.
fn read_locked(directory: &HeldDirectory, name: impl AsRef<Path>) -> io::Result<Secret> {
    let mut file = directory.read_file(name)?;
    let start = Instant::now();
    while let Err(Errno::AGAIN | Errno::ACCESS) = fcntl_lock(&file, FlockOperation::NonBlockingLockShared) {
        if start.elapsed() > LOCK_TIMEOUT {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "another program keeps it locked"));
        }
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }
    let metadata = file.metadata()?;
    if metadata.len() > MAX_FILE_LENGTH {
        return Err(io::Error::other(format!("it is larger than {} MiB", MAX_FILE_LENGTH >> 20)));
    }
    let mut bytes = Secret::zeroed(metadata.len() as usize);
    file.read_exact(&mut bytes).map(|()| bytes)
}
