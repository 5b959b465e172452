//! Where the token is, and the password of its user. Both are read anew for each key that is opened, with the caller's rights.

use crate::{Result, system};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use strongroom_client::{Address, RemoteSlot, place, text};
use windows_sys::Win32::Foundation::NTE_DEVICE_NOT_FOUND;

/// The name of the password in the credential store.
const TARGET: &str = "Strongroom";
/// The password's file, beside the configuration.
const FILE: &str = "password";

/// What the provider needs of the configuration. `strongroom doctor` checks all of it.
#[derive(Deserialize)]
struct File {
    #[serde(default)]
    slot: Vec<Slot>,
}

#[derive(Deserialize)]
struct Slot {
    service: Option<toml::Value>,
    service_identity: Option<PathBuf>,
    #[serde(default)]
    service_slot: u64,
}

/// The configuration's first slot on other hosts, and the PIN that is kept for it: `NAME:PASSWORD`, or a password alone.
pub fn read() -> Result<(RemoteSlot, Option<String>)> {
    let missing = |why: String| {
        system::explain(why);
        NTE_DEVICE_NOT_FOUND
    };
    let file = place::find()
        .ok_or_else(|| missing("there is no configuration: `strongroom enroll` writes one".into()))?;
    let slot = slot(&file).map_err(|why| missing(format!("{}: {why}", file.display())))?;
    let stored = system::credential(TARGET)
        .and_then(|(name, password)| Some(format!("{name}:{}", utf_16(&password)?)));
    let in_file = || Some(text(&file.with_file_name(FILE)).ok()?.trim_end_matches(['\r', '\n']).to_owned());
    Ok((slot, stored.or_else(in_file)))
}

fn slot(file: &Path) -> std::result::Result<RemoteSlot, String> {
    let read: File = toml::from_str(&text(file)?).map_err(|error| error.message().to_owned())?;
    let at_hosts = |slot: Slot| Some((slot.service?, slot.service_identity?, slot.service_slot));
    let (service, identity, theirs) =
        read.slot.into_iter().find_map(at_hosts).ok_or("no slot is on other hosts")?;
    let address = |host: &toml::Value| Address::tls(host.as_str()?.strip_prefix("tls:")?);
    let hosts = service.as_array().map_or(std::slice::from_ref(&service), |list| list);
    let service: Option<Vec<Address>> = hosts.iter().map(address).collect();
    let service =
        service.filter(|hosts| !hosts.is_empty()).ok_or("service is no list of \"tls:HOST:PORT\"")?;
    let identity = Some(file.parent().unwrap_or(Path::new("")).join(identity));
    Ok(RemoteSlot { id: 0, service, account: None, identity, theirs })
}

/// A file as Notepad or PowerShell saves it.
fn text(file: &Path) -> std::result::Result<String, String> {
    let bytes = text::read_small(file).map_err(|error| error.to_string())?;
    text::text(&bytes).map_err(|line| format!("line {line} is no text"))
}

/// Without the zero at its end.
pub fn utf_16(bytes: &[u8]) -> Option<String> {
    let (units, []) = bytes.as_chunks() else { return None };
    let units: Vec<u16> =
        units.iter().map(|unit| u16::from_le_bytes(*unit)).take_while(|unit| *unit != 0).collect();
    String::from_utf16(&units).ok()
}
