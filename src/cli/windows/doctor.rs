//! What `strongroom doctor` checks on Windows: the provider, this account's password, and the setup that services use.

use super::access::Access;
use super::{CREDENTIAL, IMAGE, calls, machine};
use crate::context::unreached;
use crate::doctor::Finding;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use strongroom_base::error::Error;
use strongroom_base::path::folder_of;
use strongroom_client::admin::Session;
use strongroom_crypto::Secret;
use strongroom_model::config::windows::{self as place, PROVIDER};
use strongroom_model::config::{Config, RemoteSlot};
use strongroom_model::token::Role;

const CONFIGURATION: &str = "machine: configuration";
const PASSWORD: &str = "machine: password";
const ACCESS: &str = "machine: access";

const STORE_PASSWORD: &str = "Run `strongroom windows password --machine NAME` as an administrator.";

pub fn findings() -> Vec<Finding> {
    let provider = match calls::open_provider(PROVIDER) {
        Ok(()) => Finding::ok("provider", format!("Windows opens the {PROVIDER}")),
        Err(error) => Finding::look(
            "provider",
            format!("Windows does not open the {PROVIDER}: {error}"),
            format!("Put {IMAGE} into the system folder, and run `strongroom windows register`."),
        ),
    };
    let password = match calls::credential_user(CREDENTIAL) {
        Some(name) => Finding::ok("password", format!("this account keeps that of {name}")),
        None => Finding::none("password", "this account keeps none"),
    };
    let mut findings = vec![provider, password];
    findings.extend(place::of_machine().iter().flat_map(|file| check_machine(file)));
    findings
}

/// Checks the machine's configuration, whichever one this account uses.
fn check_machine(file: &Path) -> Vec<Finding> {
    let path = file.display();
    let in_use = place::find().filter(|used| used != file);
    match File::open(file) {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let found = "none: services and TLS need `strongroom enroll --machine LINE`";
            return vec![Finding::none(CONFIGURATION, found)];
        }
        // That is as it should be for a person with an enrolment of their own.
        Err(error) if place::is_denial(&error) && in_use.is_some() => {
            return vec![Finding::none(
                CONFIGURATION,
                format!("access to {path} is denied: an administrator can check it"),
            )];
        }
        Err(error) => {
            let next = "Run this as an administrator. `strongroom windows grant ACCOUNT` admits a service's account, and \
                        `strongroom enroll LINE` gives a person their own configuration.";
            return vec![Finding::look(CONFIGURATION, format!("{path} cannot be read: {error}"), next)];
        }
    }
    let config = Config::read(file).ok();
    let slot = config.as_ref().and_then(machine::provider_slot);
    let password_file = place::password_file(file);
    let mut findings = match slot {
        Some(slot) => {
            let shadowed =
                in_use.map(|used| format!("; this account's programs use {} instead", used.display()));
            let found =
                format!("{path}: slot {} at {}{}", slot.id, slot.place(), shadowed.unwrap_or_default());
            vec![Finding::ok(CONFIGURATION, found), check_password(slot, &password_file)]
        }
        None => {
            let fault = if config.is_some() { "names no hosts" } else { "cannot be used" };
            let next = "Correct it, or run `strongroom enroll --machine LINE`.";
            vec![Finding::look(CONFIGURATION, format!("{path} {fault}"), next)]
        }
    };
    let files = [Some(file), Some(&password_file), slot.and_then(|slot| slot.identity.as_deref())];
    findings.extend(check_access(folder_of(file), files.into_iter().flatten()));
    findings
}

/// Logs in as a service would. Repeating the check locks nobody: the token counts each wrong password once.
fn check_password(slot: &RemoteSlot, file: &Path) -> Finding {
    let path = file.display();
    let pin = match place::read_pin(file) {
        Ok(Some(pin)) => zeroize::Zeroizing::new(pin),
        Ok(None) => {
            return Finding::look(
                PASSWORD,
                format!("{path} does not exist, so services cannot log in"),
                STORE_PASSWORD,
            );
        }
        Err(error) => {
            return Finding::look(PASSWORD, format!("{path} cannot be used: {error}"), STORE_PASSWORD);
        }
    };
    let session = match Session::connect(slot) {
        Ok(session) => session,
        Err(why) => {
            let (found, next) = unreached(slot, &why).words();
            return Finding::look(PASSWORD, format!("{path} was not tried. {found}"), next);
        }
    };
    match log_in(&session, &pin) {
        Ok(name) => Finding::ok(PASSWORD, format!("{path} logs in as {name}")),
        Err(Error::PinIncorrect | Error::PinLenRange) => {
            let hint = if pin.trim() == *pin { "" } else { ", which begins or ends with white space" };
            Finding::wrong(
                PASSWORD,
                format!("the token refuses the name or password in {path}{hint}"),
                STORE_PASSWORD,
            )
        }
        Err(Error::PinLocked) => Finding::wrong(
            PASSWORD,
            format!("the user in {path} is locked"),
            "On a host, an officer ends the lock with `user unlock NAME`.",
        ),
        Err(error) => Finding::look(
            PASSWORD,
            format!("the login with {path} fails with {}", error.name()),
            STORE_PASSWORD,
        ),
    }
}

/// Reads the PIN as the provider does, and returns the user's name.
fn log_in(session: &Session, pin: &str) -> Result<String, Error> {
    let (name, password) = match pin.split_once(':') {
        Some((name, password)) => (session.user(name)?.map(|user| user.name), password),
        None => (session.usual_user(Role::User)?, pin),
    };
    let name = name.ok_or(Error::PinIncorrect)?;
    session.login(Role::User, &*name, Secret::from(password.as_bytes()))?;
    Ok(name)
}

/// The folder's ACL, and those of files that are more open than their folder.
fn check_access<'a>(folder: &Path, files: impl Iterator<Item = &'a Path>) -> Vec<Finding> {
    let warning = |access: Access| {
        let found = format!("{} ({})", access.exposure()?, access.summary());
        let next =
            format!("Run {}, and replace the password if others may have read it.", access.repair_command());
        Some(Finding::look(ACCESS, found, next))
    };
    let access = match Access::of(folder) {
        Ok(access) => access,
        Err(error) => {
            let found = format!("the permissions of {} cannot be read: {error}", folder.display());
            return vec![Finding::look(ACCESS, found, "Run this as an administrator.")];
        }
    };
    let restricted = Finding::ok(ACCESS, format!("{} is {}", folder.display(), access.summary()));
    match warning(access) {
        Some(exposed) => vec![exposed],
        None => {
            [restricted].into_iter().chain(files.filter_map(|file| warning(Access::of(file).ok()?))).collect()
        }
    }
}
