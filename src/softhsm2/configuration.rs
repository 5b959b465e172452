//! Finds and reads `softhsm2.conf`. SoftHSM2 skips unknown names, so the file can have lines that begin with
//! `strongroom.` and still serve both.

use crate::directory::{SEAL_FILE, TOKEN_FILE};
use rustix::fs::{Access, access};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use strongroom_base::failure::{Failure, failure};
use strongroom_base::test_mode;
use strongroom_model::config::{
    self, AllowSwitch, AllowedSwitches, Config, DropInSlot, KdfCost, SealConfig, SlotConfig, read_small,
};
use strongroom_model::mechanism;

/// The system's file on Debian; on Fedora and Alpine; and after a build from source.
const SYSTEM_FILES: [&str; 3] =
    ["/etc/softhsm/softhsm2.conf", "/etc/softhsm2.conf", "/usr/local/etc/softhsm2.conf"];
/// An account's own file, below its home directory.
const OWN_FILE: &str = ".config/softhsm2/softhsm2.conf";
const ADVICE: &str = "set SOFTHSM2_CONF to a readable file with the line: directories.tokendir = DIRECTORY";
pub(crate) const DEFAULT_TOKEN_DIRECTORY: &str = "/var/lib/softhsm/tokens";
/// OWASP's minimum for Argon2id, because scripts log in hundreds of times.
const DEFAULT_COST: [(&str, &str); 2] =
    [("strongroom.kdf.memory_kib", "19456"), ("strongroom.kdf.passes", "2")];

/// SoftHSM2 never locks a PIN. This is the most that a configuration may allow.
const TEST_MAX_FAILURES: u32 = 1000;

const AUDIT_LOGINS: &str = "strongroom.audit_logins";
const WRITE_WITHOUT_LOGIN: &str = "strongroom.write_without_login";
/// The options that an ordinary configuration lacks.
const OWN_OPTIONS: [&str; 2] = [AUDIT_LOGINS, WRITE_WITHOUT_LOGIN];

pub struct DropInConfig {
    /// `directories.tokendir`, made absolute.
    pub token_directory: PathBuf,
    /// The log's settings, without slots.
    pub library: Config,
    /// What all slots have in common.
    pub slot: SlotConfig,
}

/// Returns the path of the configuration, unless there is none that this program may use.
pub fn find() -> Option<PathBuf> {
    choose_file().ok()
}

/// Returns the file that SoftHSM2 would read. A privileged program must not obey a file that its caller has chosen, and
/// fails, because the system's file would send it to other tokens.
fn choose_file() -> Result<PathBuf, Failure> {
    // A system's file that this account cannot read must not send it to the tokens of another file.
    let system = SYSTEM_FILES.map(PathBuf::from).into_iter().find(|path| path.try_exists().unwrap_or(true));
    match find_callers_file() {
        Some(own) if config::is_environment_distrusted() && Some(&own) != system.as_ref() => Err(failure!(
            "This program has a file capability or a set-ID bit, so it does not trust the configuration \"{}\" that \
             its caller has chosen: put the settings into {}, and do without SOFTHSM2_CONF and ~/{OWN_FILE}. Under \
             systemd, AmbientCapabilities= can replace a file capability.",
            own.display(),
            system.as_deref().unwrap_or(Path::new(SYSTEM_FILES[0])).display()
        )),
        own => own.or(system).ok_or_else(|| failure!("There is no softhsm2.conf: {ADVICE}")),
    }
}

/// `SOFTHSM2_CONF` has no fallback, even if it is empty. Without HOME, the password database names the home directory.
fn find_callers_file() -> Option<PathBuf> {
    // Like SoftHSM2, this asks whether the real user can read the file.
    let own =
        || Some(std::env::home_dir()?.join(OWN_FILE)).filter(|path| access(path, Access::READ_OK).is_ok());
    std::env::var_os("SOFTHSM2_CONF").map(PathBuf::from).or_else(own)
}

impl DropInConfig {
    pub fn load() -> Result<DropInConfig, Failure> {
        let path = choose_file()?;
        let text = read_small(&path).map_err(|error| {
            failure!("The configuration \"{}\" cannot be read: {error}; {ADVICE}", path.display())
        })?;
        DropInConfig::parse(&text).map_err(|reason| failure!("{}: {reason}.", path.display()))
    }

    /// For a command that was given a directory, and so works without the file.
    pub fn load_or_default() -> Result<DropInConfig, Failure> {
        if is_readable() { DropInConfig::load() } else { DropInConfig::parse(b"").map_err(Failure::new) }
    }

    pub fn parse(text: &[u8]) -> Result<DropInConfig, String> {
        let mut values = BTreeMap::from(DEFAULT_COST.map(|(name, value)| (name, value.as_bytes())));
        let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text);
        values.extend(text.split(|byte| *byte == b'\n').filter_map(parse_line));
        let word = |name| values.get(name).and_then(|value| str::from_utf8(value).ok());
        let flag = |name, default| values.get(name).map_or(Ok(default), |value| parse_flag(name, value));
        let mut library = parse_own_lines(&values)?;
        // The reasons for refusals are warnings, and most files ask only for errors.
        library.log_level = word("log.level")
            .and_then(|level| level.parse().ok())
            .unwrap_or(library.log_level)
            .max(library.log_level);
        let mut slot = library.slots.remove(0);
        slot.removable = word("slots.removable").is_some_and(|value| value.eq_ignore_ascii_case("true"));
        slot.drop_in = Some(DropInSlot {
            serial: None,
            disabled_mechanisms: list_disabled_mechanisms(word("slots.mechanisms").unwrap_or("ALL")),
            umask: word("objectstore.umask")
                .and_then(|mask| u32::from_str_radix(mask, 8).ok())
                .unwrap_or(0o077)
                & 0o077,
            omits_logins: !flag(AUDIT_LOGINS, true)?,
            writes_without_login: flag(WRITE_WITHOUT_LOGIN, false)?,
        });
        if test_mode::is_on() {
            relax_for_tests(&mut slot);
        }
        let directory =
            values.get("directories.tokendir").copied().unwrap_or(DEFAULT_TOKEN_DIRECTORY.as_bytes());
        let token_directory = std::path::absolute(OsStr::from_bytes(directory))
            .map_err(|error| format!("directories.tokendir: {error}"))?;
        Ok(DropInConfig { token_directory, library, slot })
    }

    /// Returns a configuration whose only slot, number 0, has the token in `directory`.
    pub fn for_one_token(&self, directory: &Path) -> Config {
        Config { slots: vec![place_slot(&self.slot, 0, directory, None)], ..self.library.clone() }
    }
}

/// Test suites write their own `softhsm2.conf`, so the mode for tests needs no line in it, and obeys none of these.
fn relax_for_tests(slot: &mut SlotConfig) {
    slot.allow = AllowSwitch::ALL.iter().copied().fold(slot.allow, AllowedSwitches::with_switch);
    slot.kdf = KdfCost::MIN;
    slot.max_failures = TEST_MAX_FAILURES;
    if let Some(drop_in) = &mut slot.drop_in {
        drop_in.omits_logins = true;
        drop_in.writes_without_login = true;
    }
}

pub(crate) fn is_readable() -> bool {
    find().is_some_and(|path| File::open(path).is_ok())
}

/// Returns a slot like `model` for the token in `directory`.
pub(crate) fn place_slot(
    model: &SlotConfig,
    id: u64,
    directory: &Path,
    serial: Option<String>,
) -> SlotConfig {
    SlotConfig {
        id,
        path: directory.join(TOKEN_FILE),
        seal: SealConfig::DropInKeyFile(directory.join(SEAL_FILE)),
        drop_in: Some(DropInSlot { serial, ..model.drop_in.clone().unwrap_or_default() }),
        ..model.clone()
    }
}

/// `#` begins a comment anywhere, and a second `=` ends the value.
fn parse_line(line: &[u8]) -> Option<(&str, &[u8])> {
    let setting = line.split(|byte| *byte == b'#').next()?;
    let mut parts =
        setting.split(|byte| *byte == b'=').filter(|part| !part.is_empty()).map(<[u8]>::trim_ascii);
    Some((str::from_utf8(parts.next()?).ok()?, parts.next().filter(|value| !value.is_empty())?))
}

/// Validates the lines that begin with `strongroom.` as the options of the same name in an ordinary configuration.
fn parse_own_lines(values: &BTreeMap<&str, &[u8]>) -> Result<Config, String> {
    let mut library = String::new();
    let mut slot = String::from("[[slot]]\ndefaults = 'softhsm2'\n");
    for (name, value) in values {
        let Some(option) = name.strip_prefix("strongroom.").filter(|_| !OWN_OPTIONS.contains(name)) else {
            continue;
        };
        let text = String::from_utf8_lossy(value);
        let is_flag = option == "one_host_only" || option.starts_with("allow.");
        if option == "log" {
            library += &format!("log = {}\n", toml::Value::from(&*text));
        } else if is_flag {
            slot += &format!("{option} = {}\n", parse_flag(name, value)?);
        } else if DEFAULT_COST.iter().any(|(cost, _)| cost == name) {
            let number: u32 = text.parse().map_err(|_| format!("{name} must be a number"))?;
            slot += &format!("{option} = {number}\n");
        } else {
            return Err(format!(
                "{name} is unknown; after \"strongroom.\" come allow.SWITCH, audit_logins, kdf.memory_kib, kdf.passes, log, one_host_only and write_without_login"
            ));
        }
    }
    Config::parse(&(library + &slot), Path::new(""))
}

fn parse_flag(name: &str, value: &[u8]) -> Result<bool, String> {
    String::from_utf8_lossy(value).to_lowercase().parse().map_err(|_| format!("{name} must be true or false"))
}

/// The setting is `ALL`, or the names to enable, or `-` and the names to exclude.
fn list_disabled_mechanisms(setting: &str) -> Arc<[u64]> {
    let excludes = setting == "ALL" || setting.starts_with('-');
    let is_named = |name| setting.split(',').any(|word| word.trim().trim_start_matches('-') == name);
    mechanism::all().filter(|row| is_named(row.name) == excludes).map(|row| row.id).collect()
}
