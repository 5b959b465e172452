//! Where the token is, and the password of its user. Both are read anew for each key that is opened, with the caller's rights.

use crate::{Result, system};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use strongroom_model::config::{Address, RemoteSlot, windows as place};
use windows_sys::Win32::Foundation::{NTE_DEVICE_NOT_FOUND, NTE_PERM};
use windows_sys::core::HRESULT;

/// The name of the password in the credential store.
const TARGET: &str = "Strongroom";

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
    let unusable = |why: String| missing(format!("{}: {why}", file.display()));
    let text = place::read_text(&file).map_err(|error| {
        if place::is_denial(&error) { denied(&file) } else { unusable(error.to_string()) }
    })?;
    let slot = slot(&file, &text).map_err(unusable)?;
    let stored = system::credential(TARGET)
        .and_then(|(name, password)| Some(format!("{name}:{}", utf_16(&password)?)));
    Ok((slot, stored.or_else(|| pin_in(&place::password_file(&file)))))
}

/// The error for a file that this account may not read.
pub fn denied(file: &Path) -> HRESULT {
    system::explain(format_args!(
        "{}: access is denied: `strongroom windows grant ACCOUNT` lets an account read the machine's configuration",
        file.display()
    ));
    NTE_PERM
}

/// An unusable file is not an error here, because the program may still set a PIN.
fn pin_in(file: &Path) -> Option<String> {
    place::read_pin(file)
        .inspect_err(|error| system::explain(format_args!("{}: {error}", file.display())))
        .ok()?
}

fn slot(file: &Path, text: &str) -> std::result::Result<RemoteSlot, String> {
    let read: File = toml::from_str(text).map_err(|error| error.message().to_owned())?;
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

/// Without the zero at its end.
pub fn utf_16(bytes: &[u8]) -> Option<String> {
    let (units, []) = bytes.as_chunks() else { return None };
    let units: Vec<u16> =
        units.iter().map(|unit| u16::from_le_bytes(*unit)).take_while(|unit| *unit != 0).collect();
    String::from_utf16(&units).ok()
}
