//! Checks the PKCS#11 module and, for each slot, its settings, token file and seal key.

use super::{Finding, probe_write, records};
use crate::context::Context;
use crate::install_library::{MODULE_FILE_NAME, find_installed_library};
use crate::output::Failure;
use crate::permission_denied;
use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::SystemTime;
use strongroom_admin::wording::{TEST_TOKEN_ADVICE, advise_on_damaged_token, advise_on_incomplete_token};
use strongroom_base::error::{Cause, Code, Error};
use strongroom_model::config::{AllowSwitch, PassphraseSource, SealConfig, SlotConfig};
use strongroom_model::token::Role;
use strongroom_store::{explain_kubernetes_mode, forbidden_mode_bits, free_disk_space};
use strongroom_token::policy::defaults::skipped_defaults;
use strongroom_token::{SealState, Token};

pub(crate) fn check_module_installed() -> Finding {
    match find_installed_library() {
        Some(path) => Finding::ok("module", path.display().to_string()),
        None => Finding::warning(
            "module",
            format!("no {MODULE_FILE_NAME} next to this command or in the standard directories"),
            "Install the module, or set the environment variable STRONGROOM to its path.",
        ),
    }
}

/// Checks each slot's files and token. If `quick` is set, skips the integrity check that reads every record.
pub(crate) fn check_slots(
    context: &mut Context,
    quick: bool,
    findings: &mut Vec<Finding>,
) -> Result<(), Failure> {
    let library = context.library()?;
    for slot in context.config()?.slots.clone() {
        let name = |what: &str| format!("slot {}: {what}", slot.id);
        let token = library.token(slot.id)?;
        findings.extend(check_disabled_rules(name("rules"), &slot));
        findings.extend(check_writes_without_login(name("login"), &slot));
        findings.extend(report_slot_mode(name("mode"), &slot));
        findings.extend(report_template_defaults(name, &slot));
        if !token.file_exists() {
            findings.push(Finding::none(
                name("token"),
                format!("{} does not exist yet; `strongroom init` creates it", slot.path.display()),
            ));
            continue;
        }
        if let Some((found, next)) = permission_denied::diagnose_unreadable_token(&slot.path) {
            findings.push(Finding::error(name("token"), found, next.to_string()));
            continue;
        }
        findings.extend(check_disk_space(name("disk"), &slot.path));
        findings.push(directory(name("folder"), &slot.path));
        findings.push(check_file_permissions(name("token file"), &slot.path));
        findings.extend(report_one_host_only(name("file system"), &slot));
        findings.push(report_copy_advice(name("copies"), &slot.path));
        findings.push(check_seal_key(name("seal key"), &slot));
        let opened = check_token_state(name("token"), token);
        let opens = !opened.is_error();
        findings.push(opened);
        if opens {
            findings.extend(check_seals(name("seals"), token));
            findings.extend(crate::doctor::two_person::describe_reset_policy(name("reset policy"), token));
            findings.extend(super::two_person::check_two_person_control(
                name,
                token,
                &context.config()?.service.socket,
            ));
            if !quick {
                findings.push(records::check_record_integrity(name("records"), token));
            }
            findings.extend(records::check_keys(name("keys"), token));
            findings.extend(super::cluster::check_replication(name("cluster"), token));
            findings.extend(super::cluster::check_etcd_space(name("etcd"), token));
            findings.extend(records::check_keys_hidden_from_java(name("Java"), token));
            findings.extend(records::check_certificates(name("certificates"), token, SystemTime::now()));
            findings.extend(check_single_officer(name("officers"), token));
            findings.extend(check_near_lockout(name("passwords"), token, slot.max_failures));
            findings.extend(crate::doctor::records::unrestricted(name("clients"), token));
            findings.extend(crate::doctor::records::administering(name("officers' clients"), token));
            findings.extend(crate::doctor::records::invited_hosts(name("invitations"), token));
            findings.extend(records::check_client_expiry(name("client expiry"), token, SystemTime::now()));
            findings.push(records::check_backups(name("backups"), token, SystemTime::now()));
        }
    }
    Ok(())
}

fn check_writes_without_login(check: String, slot: &SlotConfig) -> Option<Finding> {
    let found = "a program without a PIN can replace certificates, public keys and public data objects";
    let next = "Remove strongroom.write_without_login from softhsm2.conf, unless a program such as certutil needs it.";
    slot.drop_in.as_ref()?.writes_without_login.then(|| Finding::warning(check, found, next))
}

/// Warns about key protection rules that the slot's configuration disables.
fn check_disabled_rules(check: String, slot: &SlotConfig) -> Option<Finding> {
    let switches = AllowSwitch::ALL.iter().filter(|switch| slot.allow.has(**switch));
    let switches = switches.map(|switch| format!("{} ({})", switch.name(), switch.attack()));
    let found = switches.collect::<Vec<_>>().join("; ");
    let next = "Remove the [slot.allow] settings that no program needs.";
    (!found.is_empty()).then(|| Finding::warning(check, format!("loosened: {found}"), next))
}

/// Reports the slot settings `approved_only` (FIPS mode) and `token_ivs` (token-generated AES-GCM IVs), if either is
/// enabled.
fn report_slot_mode(check: String, slot: &SlotConfig) -> Option<Finding> {
    let found = match (slot.allow.is_approved_only(), slot.token_ivs) {
        (true, _) => {
            "approved_only: only what FIPS 140-3 approves is allowed, and the token generates AES-GCM IVs"
        }
        (false, true) => "token_ivs: an all-zero AES-GCM IV is replaced by one that the token generates",
        (false, false) => return None,
    };
    Some(Finding::ok(check, found))
}

/// Reports the slot's `defaults` setting, which fills in missing template attributes as another vendor's token would.
/// Also lists the defaults that are not applied because they would break a key protection rule.
fn report_template_defaults(name: impl Fn(&str) -> String, slot: &SlotConfig) -> Vec<Finding> {
    let Some(token) = slot.defaults else { return Vec::new() };
    let found = format!(
        "{}: attributes omitted from templates have the same defaults as in {}, except for",
        token.name(),
        token.product_name()
    );
    let left_out = skipped_defaults(token, slot.allow).map(|row| {
        let (attributes, switch, price) =
            (row.format_attribute_names(token), row.switch.name(), row.switch.attack());
        Finding::ok(
            name("left out"),
            format!(
                "{attributes} of {}: {} ({switch} would apply it, but then {price})",
                row.applies_to, row.reason
            ),
        )
    });
    std::iter::once(Finding::ok(name("defaults"), found)).chain(left_out).collect()
}

fn report_unreadable_path(check: String, path: &Path, error: &std::io::Error) -> Finding {
    let found = format!("{}: {error}", path.display());
    Finding::error(check, found, "Restore the missing path, or run this command as the user who owns it.")
}

/// Checks that only the owner can write to the token's directory, since any writer could replace the token. Group write
/// access is accepted if the token is shared with that group.
fn directory(check: String, path: &Path) -> Finding {
    let directory =
        path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."));
    match std::fs::metadata(directory) {
        Err(error) => report_unreadable_path(check, directory, &error),
        Ok(found) if found.mode() & 0o2022 == 0o2020 && is_group_shared(path, &found) => {
            Finding::ok(check, format!("{}, shared by group {}", directory.display(), found.gid()))
        }
        // In a sticky directory, users cannot replace each other's files.
        Ok(found) if found.mode() & 0o022 != 0 && found.mode() & 0o1000 == 0 => Finding::error(
            check,
            format!("{} can be written by others ({:o})", directory.display(), found.mode() & 0o7777),
            match found.mode() & 0o002 != 0
                && ![0, found.uid()].contains(&rustix::process::geteuid().as_raw())
            {
                true => format!(
                    "Have its owner run chmod go-w {}. For a volume of the Helm chart, see \"From the chart of 0.4.0\" \
                     in docs/how-to/upgrade.md.",
                    directory.display()
                ),
                false => format!("chmod go-w {}", directory.display()),
            },
        ),
        Ok(_) => Finding::ok(check, directory.display().to_string()),
    }
}

/// Reports a full or nearly full disk, which blocks changes and possibly logins.
fn check_disk_space(check: String, token: &Path) -> Option<Finding> {
    let is_out_of_space =
        |error: std::io::Error| matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    let left = free_disk_space(token).map_or(u64::MAX, |free| free >> 10);
    // A full disk may still allow creating an empty file, so the probe writes data.
    let is_full = left < 1024 || probe_write(token, &[1; 8192]).is_err_and(is_out_of_space);
    let found = if left < 1024 {
        format!("the disk is full: {left} KiB are left")
    } else {
        "the quota is used up".into()
    };
    is_full.then(|| {
        Finding::error(check, found, "Free some disk space: no changes can be saved, and logins may fail.")
    })
}

/// Returns whether the token's file is group-writable and has the same group as its directory.
fn is_group_shared(token: &Path, folder: &Metadata) -> bool {
    std::fs::metadata(token).is_ok_and(|file| file.gid() == folder.gid() && file.mode() & 0o020 != 0)
}

/// Checks that a file grants no permissions to users other than its owner and group.
fn check_file_permissions(check: String, path: &Path) -> Finding {
    match std::fs::metadata(path) {
        Err(error) => report_unreadable_path(check, path, &error),
        Ok(file) if file.permissions().mode() & 0o007 != 0 => report_open_permissions(check, path, &file),
        Ok(_) => Finding::ok(check, path.display().to_string()),
    }
}

/// Reports that `one_host_only` is set. This setting allows the token's file on a shared disk, where access from a
/// second host would corrupt it.
fn report_one_host_only(check: String, slot: &SlotConfig) -> Option<Finding> {
    let found = "one_host_only: no other host or mount may use this file, not even for a moment";
    slot.one_host_only.then(|| Finding::ok(check, found))
}

/// Returns an informational finding that explains which files to copy for a complete copy of the token.
fn report_copy_advice(check: String, path: &Path) -> Finding {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let found = format!(
        "run `strongroom backup create` at any time; or, while no program is running, copy {name} together with \
         {name}-wal, if it exists, and store the seal key separately"
    );
    Finding::ok(check, found)
}

fn report_open_permissions(check: String, path: &Path, file: &Metadata) -> Finding {
    let mode = file.permissions().mode() & 0o7777;
    let found = format!("{} is accessible to other users ({mode:o})", path.display());
    Finding::error(check, found, format!("chmod o-rwx {}", path.display()))
}

fn check_seal_key(check: String, slot: &SlotConfig) -> Finding {
    let (path, forbidden): (_, fn(&Metadata) -> u32) = match &slot.seal {
        SealConfig::KeyFile(path) | SealConfig::Passphrase(PassphraseSource::File(path)) => {
            (path, forbidden_mode_bits)
        }
        SealConfig::DropInKeyFile(path) => (path, |_| 0),
        SealConfig::Credential { name, directory: Some(folder) } => (&folder.join(name), |_| 0o007),
        SealConfig::Credential { name, directory: None } => {
            let found = format!("credential {name}: CREDENTIALS_DIRECTORY is not set");
            return Finding::error(
                check,
                found,
                format!(
                    "Run this as the service does: systemd-run --pty -p LoadCredentialEncrypted={name} strongroom doctor"
                ),
            );
        }
        SealConfig::Passphrase(PassphraseSource::Environment) => {
            return Finding::ok(check, "the variable STRONGROOM_SEAL_PASSPHRASE");
        }
    };
    match std::fs::File::open(path).and_then(|file| file.metadata()) {
        Err(error) => Finding::error(
            check,
            format!("{}: {error}", path.display()),
            "The token cannot be opened without its seal key: restore the key from your copy, or run this command \
             as its owner.",
        ),
        Ok(file) if file.permissions().mode() & forbidden(&file) != 0 => {
            let mode = file.permissions().mode() & 0o7777;
            let found = format!("{} is accessible to other users ({mode:o})", path.display());
            Finding::error(
                check,
                found,
                format!("chmod 600 {}{}", path.display(), explain_kubernetes_mode(&file)),
            )
        }
        Ok(_) => Finding::ok(check, path.display().to_string()),
    }
}

/// Reports seals (wrapped copies of the token's file key) that were tampered with, or left over from an interrupted
/// seal key rotation.
fn check_seals(check: String, token: &Token) -> Option<Finding> {
    let all = token.seals().inspect_err(Error::log).unwrap_or_default();
    let numbers = |state: SealState| {
        let found = all.iter().filter(|seal| seal.state == state).map(|seal| seal.number.to_string());
        Some(found.collect::<Vec<_>>().join(", ")).filter(|numbers| !numbers.is_empty())
    };
    if let Some(numbers) = numbers(SealState::Altered) {
        let next = "Run `strongroom seal remove NUMBER`, and find out who modified the token's file.";
        return Some(Finding::error(check, format!("altered: {numbers}"), next));
    }
    let numbers = numbers(SealState::LeftOver)?;
    let next = "Run `strongroom seal rotate` again, or `strongroom seal remove NUMBER`. Then copy the key file again.";
    Some(Finding::warning(check, format!("left over from an interrupted rotation: {numbers}"), next))
}

/// Only another officer can reset an officer's password.
fn check_single_officer(check: String, token: &Token) -> Option<Finding> {
    let officers: Vec<_> = token
        .users()
        .inspect_err(Error::log)
        .ok()?
        .into_iter()
        .filter(|user| user.role == Role::Officer)
        .collect();
    let [only] = &officers[..] else { return None };
    let found = format!(
        "{} is the only officer: if that password is lost, nobody can administer the token",
        only.name
    );
    Some(Finding::warning(check, found, "Create a second one: `strongroom user create NAME --role CO`."))
}

/// Warns about users who are one failed attempt from lockout. pkcs11-provider refuses to log them in.
fn check_near_lockout(check: String, token: &Token, max_failures: u32) -> Option<Finding> {
    let users = token.users().inspect_err(Error::log).unwrap_or_default();
    let near =
        users.iter().filter(|user| !user.locked && user.failures > 0 && user.failures + 1 == max_failures);
    let names: Vec<_> = near.map(|user| user.name.as_str()).collect();
    let found = format!(
        "one try left before lockout: {}; in this state, OpenSSL's pkcs11-provider refuses even the correct \
         password",
        names.join(", ")
    );
    let next = "Log in once with the correct password, for example with `strongroom key list --user NAME`; or have an \
     officer run `strongroom user unlock NAME`.";
    (!names.is_empty()).then(|| Finding::warning(check, found, next))
}

/// Builds the finding for a token that cannot be opened. The cause is in the library's log, which `doctor` prints at
/// the end of its output.
fn report_unusable_token(check: String, token: &Token, error: Error) -> Finding {
    error.log();
    let next = match error.code() {
        _ if error.is(Cause::OtherKindOfToken) => TEST_TOKEN_ADVICE.to_owned(),
        Code::DeviceError => advise_on_incomplete_token(token).unwrap_or(error.remedy()).to_owned(),
        _ => format!(
            "See the error below for the cause. If the file or its seal key is lost for good: {}",
            advise_on_damaged_token(token)
        ),
    };
    Finding::error(check, format!("the token cannot be opened ({})", error.name()), next)
}

fn check_token_state(check: String, token: &Token) -> Finding {
    let info = match token.info() {
        Ok(info) => info,
        Err(error) => return report_unusable_token(check, token, error),
    };
    if info.flags & cryptoki_sys::CKF_WRITE_PROTECTED != 0 {
        let found = format!("{} is read-only for this user", info.label);
        let next = "If this user needs to write, grant write access to the file and its directory, or free some space if the \
         disk is full.";
        return Finding::warning(check, found, next);
    }
    let users = match token.users() {
        Ok(users) => users,
        Err(error) => return report_unusable_token(check, token, error),
    };
    let locked: Vec<&str> = users.iter().filter(|user| user.locked).map(|user| user.name.as_str()).collect();
    let found = format!("{}, users: {}", info.label, users.len());
    match locked[..] {
        [] => Finding::ok(check, found),
        _ => Finding::warning(
            check,
            format!("{found}; locked: {}", locked.join(", ")),
            "An officer can unlock a user: `strongroom user unlock NAME`.",
        ),
    }
}
