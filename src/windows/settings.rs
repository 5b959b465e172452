//! Reads the remote slot's configuration and the stored PIN. Both are read again whenever a key is opened, with the caller's
//! access rights.

use crate::{Result, system};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use strongroom_model::config::{Address, RemoteSlot, windows as windows_config};
use windows_sys::Win32::Foundation::{NTE_DEVICE_NOT_FOUND, NTE_PERM};
use windows_sys::core::HRESULT;

/// The target name of the password in the Windows Credential Manager.
const CREDENTIAL_TARGET: &str = "Strongroom";

/// The subset of the configuration that the provider reads. `strongroom doctor` validates the whole file.
#[derive(Deserialize)]
struct ProviderConfig {
    #[serde(default)]
    slot: Vec<SlotEntry>,
}

#[derive(Deserialize)]
struct SlotEntry {
    service: Option<toml::Value>,
    service_identity: Option<PathBuf>,
    #[serde(default)]
    service_slot: u64,
    service_discovery: Option<bool>,
}

/// Returns the first remote slot of the configuration, and the stored PIN: `NAME:PASSWORD`, or only a password.
pub(crate) fn read() -> Result<(RemoteSlot, Option<String>)> {
    let missing = |reason: String| {
        system::debug_log(reason);
        NTE_DEVICE_NOT_FOUND
    };
    let file = windows_config::find().ok_or_else(|| {
        missing("there is no configuration: run `strongroom client join` to create one".into())
    })?;
    let unusable = |reason: String| missing(format!("{}: {reason}", file.display()));
    let text = windows_config::read_text(&file).map_err(|error| {
        if windows_config::is_access_denied(&error) {
            access_denied(&file)
        } else {
            unusable(error.to_string())
        }
    })?;
    let slot = parse_remote_slot(&file, &text).map_err(unusable)?;
    let stored = system::read_credential(CREDENTIAL_TARGET)
        .and_then(|(name, password)| Some(format!("{name}:{}", decode_utf16(&password)?)));
    Ok((slot, stored.or_else(|| read_pin_file(&windows_config::password_file(&file)))))
}

/// Logs that this account cannot read `file`, and returns `NTE_PERM`.
pub(crate) fn access_denied(file: &Path) -> HRESULT {
    system::debug_log(format_args!(
        "{}: access is denied: run `strongroom windows grant ACCOUNT` to let the account read the machine's \
         configuration",
        file.display()
    ));
    NTE_PERM
}

/// Reads the password file. An unusable file is not an error here, because the application may still set a PIN.
fn read_pin_file(file: &Path) -> Option<String> {
    windows_config::read_pin(file)
        .inspect_err(|error| system::debug_log(format_args!("{}: {error}", file.display())))
        .ok()?
}

fn parse_remote_slot(file: &Path, text: &str) -> std::result::Result<RemoteSlot, String> {
    let config: ProviderConfig = toml::from_str(text).map_err(|error| error.message().to_owned())?;
    let remote_fields = |slot: SlotEntry| {
        Some((
            slot.service?,
            slot.service_identity?,
            slot.service_slot,
            slot.service_discovery.unwrap_or(true),
        ))
    };
    let (service, identity, service_slot, discovery) = config
        .slot
        .into_iter()
        .find_map(remote_fields)
        .ok_or("no slot is configured with a remote service")?;
    let address = |host: &toml::Value| Address::tls(host.as_str()?.strip_prefix("tls:")?);
    let hosts = service.as_array().map_or(std::slice::from_ref(&service), |list| list);
    let service: Option<Vec<Address>> = hosts.iter().map(address).collect();
    let service = service
        .filter(|hosts| !hosts.is_empty())
        .ok_or("`service` must be a list of \"tls:HOST:PORT\" addresses")?;
    let identity = Some(file.parent().unwrap_or(Path::new("")).join(identity));
    Ok(RemoteSlot {
        id: 0,
        service,
        account: None,
        identity,
        service_slot,
        prefetch: None,
        removable: false,
        discovery,
    })
}

/// Decodes UTF-16LE up to the first null. Returns `None` if it is malformed.
pub(crate) fn decode_utf16(bytes: &[u8]) -> Option<String> {
    let (units, []) = bytes.as_chunks() else { return None };
    let units: Vec<u16> =
        units.iter().map(|unit| u16::from_le_bytes(*unit)).take_while(|unit| *unit != 0).collect();
    String::from_utf16(&units).ok()
}
