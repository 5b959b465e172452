//! Inspects the ACLs of the machine-wide configuration, and implements `strongroom windows grant`, which changes them.
//!
//! Accounts are compared by SID, because their names depend on the system's language.

use super::win32::{self, Permissions, Trustee};
use super::{machine, os_failure};
use crate::context::{Context, Run};
use crate::output::{CommandResult, Failure, Output, failure};
use serde_json::json;
use std::io;
use std::path::{Path, PathBuf};
use strongroom_base::hint::hint;
use strongroom_base::notices::queue_notice;
use strongroom_base::path::parent_directory;
use windows_sys::Win32::Foundation::{GENERIC_ALL, GENERIC_READ, GENERIC_WRITE};
use windows_sys::Win32::Storage::FileSystem::{
    DELETE, FILE_APPEND_DATA, FILE_DELETE_CHILD, FILE_READ_DATA, FILE_WRITE_DATA, WRITE_DAC, WRITE_OWNER,
};

const SYSTEM: &str = "S-1-5-18";
const ADMINISTRATORS: &str = "S-1-5-32-544";
const EVERYONE: &str = "S-1-1-0";
/// The well-known SIDs of groups that include ordinary users: Everyone, Local, Network, Interactive, Anonymous,
/// Authenticated Users, Users and Guests.
const ORDINARY_USER_GROUPS: [&str; 8] =
    [EVERYONE, "S-1-2-0", "S-1-5-2", "S-1-5-4", "S-1-5-7", "S-1-5-11", "S-1-5-32-545", "S-1-5-32-546"];

const READ_RIGHTS: u32 = FILE_READ_DATA | GENERIC_READ | GENERIC_ALL;
const WRITE_RIGHTS: u32 = FILE_WRITE_DATA
    | FILE_APPEND_DATA
    | FILE_DELETE_CHILD
    | DELETE
    | WRITE_DAC
    | WRITE_OWNER
    | GENERIC_WRITE
    | GENERIC_ALL;

#[derive(clap::Args)]
pub(crate) struct Grant {
    /// The account's name or SID, such as "IIS AppPool\shop" or "NT SERVICE\MSSQLSERVER".
    account: String,
    /// Revoke the account's access instead of granting it.
    #[arg(long)]
    revoke: bool,
}

impl Run for Grant {
    fn run(&self, context: &mut Context) -> CommandResult {
        if context.options.config.is_some() || context.options.slot.is_some() {
            return Err(Failure::usage(
                "This command grants access to the machine's configuration, with all its slots.",
            )
            .hint("omit --config and --slot."));
        }
        let account = self.resolve_account()?;
        let file = machine::existing_config_path()?;
        let directory = parent_directory(&file);
        let action = format!("change the permissions of {}", directory.display());
        win32::set_read_access(directory, &account, !self.revoke).map_err(os_failure(&action))?;

        if let Ok(access) = EffectiveAccess::read(directory) {
            if self.revoke && access.readers.iter().any(|reader| reader.sid == account.sid) {
                return Err(failure!("{} inherits its access to {}.", account.name, directory.display())
                    .hint(hint!(
                        "stop the inheritance: {repair_command}",
                        repair_command = access.repair_command()
                    )));
            }
            if let Some(exposure) = access.exposure() {
                queue_notice(format!("Warning: {exposure}. `strongroom doctor` says how to restrict it."));
            }
        } else {
            queue_notice(
                "Warning: the permissions cannot be read, so inherited access was not checked.".into(),
            );
        }
        let (Trustee { name, sid }, directory) = (account, directory.display().to_string());
        let message = match self.revoke {
            false => format!("{name} can read {directory}, and so use the keys."),
            true => format!(
                "{name} no longer has explicit access to {directory}. Restart the account's programs, because \
                 they can still use keys that they have already opened."
            ),
        };
        Ok(Output::message(
            message,
            json!({ "account": name, "sid": sid, "folder": directory, "granted": !self.revoke }),
        ))
    }
}

impl Grant {
    /// Looks up the Windows account named on the command line. Fails when granting access to a group of ordinary users,
    /// or when revoking the access of SYSTEM or Administrators.
    fn resolve_account(&self) -> Result<Trustee, Failure> {
        // icacls prefixes a SID with an asterisk.
        let account = win32::lookup_account(self.account.trim_start_matches('*')).map_err(|error| {
            failure!("Windows cannot find the account {}: {error}.", self.account)
                .hint(r#"an application pool is "IIS AppPool\NAME" and a service "NT SERVICE\NAME", once they exist."#)
        })?;
        if !self.revoke && includes_ordinary_users(&account) {
            return Err(failure!(
                "Granting access to {} would let any user read the password.",
                account.name
            )
            .hint("specify the service's own account."));
        }
        if self.revoke && [SYSTEM, ADMINISTRATORS].contains(&&*account.sid) {
            return Err(failure!("{} must keep its access: TLS and these commands need it.", account.name)
                .hint("to revoke the whole machine's access, ask an officer to run `client revoke`."));
        }
        Ok(account)
    }
}

/// Checks whether this group includes ordinary users. The RID 513 is a domain's Domain Users group.
fn includes_ordinary_users(Trustee { sid, .. }: &Trustee) -> bool {
    ORDINARY_USER_GROUPS.contains(&&**sid) || sid.starts_with("S-1-5-21-") && sid.ends_with("-513")
}

/// The accounts to which the ACL of a file or directory grants access. Deny entries are ignored, so the lists may
/// include accounts that are in fact denied.
pub(crate) struct EffectiveAccess {
    path: PathBuf,
    readers: Vec<Trustee>,
    /// The accounts with write access. They include the owner, who can always change the ACL.
    writers: Vec<Trustee>,
}

impl EffectiveAccess {
    pub(crate) fn read(path: &Path) -> io::Result<EffectiveAccess> {
        let Permissions { owner, allowed } = win32::read_permissions(path)?;
        let allowed = match allowed {
            Some(allowed) => allowed,
            None => vec![(win32::lookup_account(EVERYONE)?, GENERIC_ALL)],
        };
        let accounts_with = |rights: u32| {
            allowed.iter().filter(move |(_, mask)| mask & rights != 0).map(|(account, _)| account)
        };
        let (readers, writers) = (
            unique_accounts(accounts_with(READ_RIGHTS)),
            unique_accounts(accounts_with(WRITE_RIGHTS).chain(&owner)),
        );
        Ok(EffectiveAccess { path: path.to_owned(), readers, writers })
    }

    /// Lists the accounts with read access and those with write access.
    pub(crate) fn summary(&self) -> String {
        format!("readable by {}; writable by {}", join_names(&self.readers), join_names(&self.writers))
    }

    /// Describes the access that ordinary users have, or returns `None` if they have none.
    pub(crate) fn exposure(&self) -> Option<String> {
        [("write", &self.writers), ("read", &self.readers)].into_iter().find_map(|(verb, accounts)| {
            let groups = unique_accounts(accounts.iter().filter(|account| includes_ordinary_users(account)));
            (!groups.is_empty())
                .then(|| format!("{} can {verb} {}", join_names(&groups), self.path.display()))
        })
    }

    /// Returns the `icacls` command that removes the access of ordinary users. A file is reset to inherit from its
    /// directory.
    pub(crate) fn repair_command(&self) -> String {
        let path = self.path.display();
        if !self.path.is_dir() {
            return format!("icacls \"{path}\" /reset");
        }
        let groups = unique_accounts(
            self.readers.iter().chain(&self.writers).filter(|account| includes_ordinary_users(account)),
        );
        let removals: Vec<String> = groups.iter().map(|group| format!(" /remove:g *{}", group.sid)).collect();
        format!(
            "icacls \"{path}\" /inheritance:r /grant:r \"*{SYSTEM}:(OI)(CI)F\" \"*{ADMINISTRATORS}:(OI)(CI)F\"{}",
            removals.concat()
        )
    }
}

fn unique_accounts<'a>(accounts: impl Iterator<Item = &'a Trustee>) -> Vec<Trustee> {
    let mut accounts: Vec<Trustee> = accounts.cloned().collect();
    accounts.sort_by(|one, other| one.sid.cmp(&other.sid));
    accounts.dedup_by(|one, other| one.sid == other.sid);
    accounts
}

fn join_names(accounts: &[Trustee]) -> String {
    let names: Vec<&str> = accounts.iter().map(|account| &*account.name).collect();
    if names.is_empty() { "nobody".to_owned() } else { names.join(", ") }
}
