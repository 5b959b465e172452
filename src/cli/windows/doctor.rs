//! The Windows checks of `strongroom doctor`: the key storage provider, this account's stored password, and the machine-wide
//! setup that services use.

use super::access::EffectiveAccess;
use super::{CREDENTIAL_TARGET, PROVIDER_DLL, machine, win32};
use crate::doctor::Finding;
use crate::output::FailureText;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use strongroom_base::error::{Code, Error};
use strongroom_base::path::parent_directory;
use strongroom_client::admin::Session;
use strongroom_crypto::Secret;
use strongroom_model::config::windows::{self as windows_config, PROVIDER};
use strongroom_model::config::{Config, RemoteSlot};
use strongroom_model::token::Role;
use strongroom_operations::connection::build_connection_error;

const CONFIGURATION_CHECK: &str = "machine: configuration";
const PASSWORD_CHECK: &str = "machine: password";
const ACCESS_CHECK: &str = "machine: access";

const STORE_PASSWORD_ADVICE: &str = "Run `strongroom windows password --machine NAME` as an administrator.";

pub(crate) fn findings() -> Vec<Finding> {
    let provider = match win32::open_provider(PROVIDER) {
        Ok(()) => Finding::ok("provider", format!("Windows can open the {PROVIDER}")),
        Err(error) => Finding::warning(
            "provider",
            format!("Windows cannot open the {PROVIDER}: {error}"),
            format!("Put {PROVIDER_DLL} into the system folder, and run `strongroom windows register`."),
        ),
    };
    let password = match win32::credential_user(CREDENTIAL_TARGET) {
        Some(name) => Finding::ok("password", format!("this account has a stored password for {name}")),
        None => Finding::none("password", "this account has no stored password"),
    };
    let mut findings = vec![provider, password];
    findings.extend(windows_config::machine_config_path().iter().flat_map(|file| check_machine(file)));
    findings
}

/// Checks the machine-wide configuration, even if this account uses another one.
fn check_machine(file: &Path) -> Vec<Finding> {
    let path = file.display();
    let in_use = windows_config::find().filter(|used| used != file);
    match File::open(file) {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let found = "none: services and TLS need `strongroom client join --machine LINE`";
            return vec![Finding::none(CONFIGURATION_CHECK, found)];
        }
        // Being denied access to the machine-wide configuration is normal for a user who has a per-user configuration.
        Err(error) if windows_config::is_access_denied(&error) && in_use.is_some() => {
            return vec![Finding::none(
                CONFIGURATION_CHECK,
                format!("access to {path} is denied: an administrator can check it"),
            )];
        }
        Err(error) => {
            let next = "Run this as an administrator. `strongroom windows grant ACCOUNT` grants access to a service account, \
             and `strongroom client join LINE` creates a personal configuration for a user.";
            return vec![Finding::warning(
                CONFIGURATION_CHECK,
                format!("{path} cannot be read: {error}"),
                next,
            )];
        }
    }
    let config = Config::read(file).ok();
    let slot = config.as_ref().and_then(machine::provider_slot);
    let password_file = windows_config::password_file(file);
    let mut findings = match slot {
        Some(slot) => {
            let shadowed =
                in_use.map(|used| format!("; this account's programs use {} instead", used.display()));
            let found = format!(
                "{path}: slot {} at {}{}",
                slot.id,
                slot.display_addresses(),
                shadowed.unwrap_or_default()
            );
            vec![Finding::ok(CONFIGURATION_CHECK, found), check_password(slot, &password_file)]
        }
        None => {
            let problem = if config.is_some() { "names no hosts" } else { "cannot be used" };
            let next = "Correct it, or run `strongroom client join --machine LINE`.";
            vec![Finding::warning(CONFIGURATION_CHECK, format!("{path} {problem}"), next)]
        }
    };
    let files = [Some(file), Some(&password_file), slot.and_then(|slot| slot.identity.as_deref())];
    findings.extend(check_access(parent_directory(file), files.into_iter().flatten()));
    findings
}

/// Logs in with the password file, as a service would. Repeating the check cannot lock the user out, because the token
/// counts each distinct wrong password only once.
fn check_password(slot: &RemoteSlot, file: &Path) -> Finding {
    let path = file.display();
    let pin = match windows_config::read_pin(file) {
        Ok(Some(pin)) => zeroize::Zeroizing::new(pin),
        Ok(None) => {
            return Finding::warning(
                PASSWORD_CHECK,
                format!("{path} does not exist, so services cannot log in"),
                STORE_PASSWORD_ADVICE,
            );
        }
        Err(error) => {
            return Finding::warning(
                PASSWORD_CHECK,
                format!("{path} cannot be used: {error}"),
                STORE_PASSWORD_ADVICE,
            );
        }
    };
    let session = match Session::connect(slot) {
        Ok(session) => session,
        Err(error) => {
            let (found, next) = build_connection_error(slot, &error).message_and_advice();
            return Finding::warning(
                PASSWORD_CHECK,
                format!("the password in {path} was not tested. {found}"),
                next,
            );
        }
    };
    match log_in(&session, &pin) {
        Ok(name) => Finding::ok(PASSWORD_CHECK, format!("the password in {path} logs in as {name}")),
        Err(error) if matches!(error.code(), Code::PinIncorrect | Code::PinLenRange) => {
            let hint = if pin.trim() == *pin { "" } else { ", which begins or ends with white space" };
            Finding::error(
                PASSWORD_CHECK,
                format!("the token refuses the name or password in {path}{hint}"),
                STORE_PASSWORD_ADVICE,
            )
        }
        Err(error) if error == Error::PinLocked => Finding::error(
            PASSWORD_CHECK,
            format!("the user in {path} is locked"),
            "Ask an officer to run `user unlock NAME`.",
        ),
        Err(error) => Finding::warning(
            PASSWORD_CHECK,
            format!("the login with {path} fails with {}", error.name()),
            STORE_PASSWORD_ADVICE,
        ),
    }
}

/// Logs in with a PIN of the form `name:password` or `password`, as the key storage provider does. Returns the user
/// name.
fn log_in(session: &Session, pin: &str) -> Result<String, Error> {
    let (name, password) = match pin.split_once(':') {
        Some((name, password)) => (session.user(name)?.map(|user| user.name), password),
        None => (session.default_user(Role::User)?, pin),
    };
    let name = name.ok_or(Error::PinIncorrect)?;
    session.login(Role::User, &*name, Secret::from(password.as_bytes()))?;
    Ok(name)
}

/// Checks the directory's ACL. If it is restrictive, also reports each file in `files` that ordinary users can access.
fn check_access<'a>(directory: &Path, files: impl Iterator<Item = &'a Path>) -> Vec<Finding> {
    let warning = |access: EffectiveAccess| {
        let found = format!("{} ({})", access.exposure()?, access.summary());
        let next =
            format!("Run {}, and replace the password if others may have read it.", access.repair_command());
        Some(Finding::warning(ACCESS_CHECK, found, next))
    };
    let access = match EffectiveAccess::read(directory) {
        Ok(access) => access,
        Err(error) => {
            let found = format!("the permissions of {} cannot be read: {error}", directory.display());
            return vec![Finding::warning(ACCESS_CHECK, found, "Run this as an administrator.")];
        }
    };
    let restricted = Finding::ok(ACCESS_CHECK, format!("{} is {}", directory.display(), access.summary()));
    match warning(access) {
        Some(exposed) => vec![exposed],
        None => [restricted]
            .into_iter()
            .chain(files.filter_map(|file| warning(EffectiveAccess::read(file).ok()?)))
            .collect(),
    }
}
