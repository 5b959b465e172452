//! Who can read and write the machine's configuration, and `strongroom windows grant`, which changes that.
//!
//! Accounts are compared by their SIDs, because their names depend on the system's language.

use super::calls::{self, Account, Permissions};
use super::{machine, refused};
use crate::Run;
use crate::context::Context;
use crate::output::{Answer, Failure, Outcome, notice};
use serde_json::json;
use std::io;
use std::path::{Path, PathBuf};
use strongroom_base::path::folder_of;
use windows_sys::Win32::Foundation::{GENERIC_ALL, GENERIC_READ, GENERIC_WRITE};
use windows_sys::Win32::Storage::FileSystem::{
    DELETE, FILE_APPEND_DATA, FILE_DELETE_CHILD, FILE_READ_DATA, FILE_WRITE_DATA, WRITE_DAC, WRITE_OWNER,
};

const SYSTEM: &str = "S-1-5-18";
const ADMINISTRATORS: &str = "S-1-5-32-544";
const EVERYONE: &str = "S-1-1-0";
/// Everyone, Local, Network, Interactive, Anonymous, Authenticated Users, Users and Guests.
const BROAD_GROUPS: [&str; 8] =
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
pub struct Grant {
    /// The account's name or SID, such as "IIS AppPool\shop" or "NT SERVICE\MSSQLSERVER".
    account: String,
    /// Take the account's access away instead.
    #[arg(long)]
    revoke: bool,
}

impl Run for Grant {
    fn run(&self, context: &mut Context) -> Outcome {
        if context.options.config.is_some() || context.options.slot.is_some() {
            return Err(Failure::usage(
                "This command grants access to the machine's configuration, with all its slots.",
            )
            .next("leave --config and --slot out."));
        }
        let account = self.account()?;
        let file = machine::existing_configuration()?;
        let folder = folder_of(&file);
        let action = format!("change the permissions of {}", folder.display());
        calls::set_read_access(folder, &account, !self.revoke).map_err(refused(&action))?;

        if let Ok(access) = Access::of(folder) {
            if self.revoke && access.readers.iter().any(|reader| reader.sid == account.sid) {
                return Err(Failure::new(format!(
                    "{} inherits its access to {}.",
                    account.name,
                    folder.display()
                ))
                .next(format!("stop the inheritance: {}", access.repair_command())));
            }
            if let Some(exposure) = access.exposure() {
                notice(format!("Warning: {exposure}. `strongroom doctor` says how to restrict it."));
            }
        }
        let (Account { name, sid }, folder) = (account, folder.display().to_string());
        let sentence = match self.revoke {
            false => format!("{name} can read {folder}, and so use the keys."),
            true => format!(
                "{name} has no access of its own to {folder}. Restart its programs: they keep the keys that they have open."
            ),
        };
        Ok(Answer::done(
            sentence,
            json!({ "account": name, "sid": sid, "folder": folder, "granted": !self.revoke }),
        ))
    }
}

impl Grant {
    /// The account, unless the change would expose the password or lock the administrators out.
    fn account(&self) -> Result<Account, Failure> {
        // icacls writes a SID with an asterisk.
        let account = calls::account(self.account.trim_start_matches('*')).map_err(|error| {
            Failure::new(format!("Windows does not find the account {}: {error}.", self.account))
                .next(r#"an application pool is "IIS AppPool\NAME" and a service "NT SERVICE\NAME", once they exist."#)
        })?;
        if !self.revoke && is_broad(&account) {
            return Err(Failure::new(format!("With {}, any user could read the password.", account.name))
                .next("name the service's own account."));
        }
        if self.revoke && [SYSTEM, ADMINISTRATORS].contains(&&*account.sid) {
            return Err(Failure::new(format!(
                "{} must keep its access: TLS and these commands need it.",
                account.name
            ))
            .next("to shut the whole machine out, run `serve revoke` on a host."));
        }
        Ok(account)
    }
}

/// Whether ordinary users are members of this group. The last case is a domain's Domain Users.
fn is_broad(Account { sid, .. }: &Account) -> bool {
    BROAD_GROUPS.contains(&&**sid) || sid.starts_with("S-1-5-21-") && sid.ends_with("-513")
}

/// The accounts that a file's or folder's ACL admits. Entries that deny access are not subtracted, so it may name too many.
pub struct Access {
    path: PathBuf,
    readers: Vec<Account>,
    /// With the owner, who can always change the ACL.
    writers: Vec<Account>,
}

impl Access {
    pub fn of(path: &Path) -> io::Result<Access> {
        let Permissions { owner, allowed } = calls::permissions(path)?;
        let allowed = match allowed {
            Some(allowed) => allowed,
            None => vec![(calls::account(EVERYONE)?, GENERIC_ALL)],
        };
        let with = |rights: u32| {
            allowed.iter().filter(move |(_, mask)| mask & rights != 0).map(|(account, _)| account)
        };
        let (readers, writers) = (distinct(with(READ_RIGHTS)), distinct(with(WRITE_RIGHTS).chain(&owner)));
        Ok(Access { path: path.to_owned(), readers, writers })
    }

    /// Who can read, and who can write.
    pub fn summary(&self) -> String {
        format!("readable by {}; writable by {}", names(&self.readers), names(&self.writers))
    }

    /// Says what ordinary users can do here, if anything.
    pub fn exposure(&self) -> Option<String> {
        [("write", &self.writers), ("read", &self.readers)].into_iter().find_map(|(verb, accounts)| {
            let groups = distinct(accounts.iter().filter(|account| is_broad(account)));
            (!groups.is_empty()).then(|| format!("{} can {verb} {}", names(&groups), self.path.display()))
        })
    }

    /// The command line that shuts ordinary users out. A file gets its folder's permissions.
    pub fn repair_command(&self) -> String {
        let path = self.path.display();
        if !self.path.is_dir() {
            return format!("icacls \"{path}\" /reset");
        }
        let groups = distinct(self.readers.iter().chain(&self.writers).filter(|account| is_broad(account)));
        let removals: Vec<String> = groups.iter().map(|group| format!(" /remove:g *{}", group.sid)).collect();
        format!(
            "icacls \"{path}\" /inheritance:r /grant:r \"*{SYSTEM}:(OI)(CI)F\" \"*{ADMINISTRATORS}:(OI)(CI)F\"{}",
            removals.concat()
        )
    }
}

fn distinct<'a>(accounts: impl Iterator<Item = &'a Account>) -> Vec<Account> {
    let mut accounts: Vec<Account> = accounts.cloned().collect();
    accounts.sort_by(|one, other| one.sid.cmp(&other.sid));
    accounts.dedup_by(|one, other| one.sid == other.sid);
    accounts
}

fn names(accounts: &[Account]) -> String {
    let names: Vec<&str> = accounts.iter().map(|account| &*account.name).collect();
    if names.is_empty() { "nobody".to_owned() } else { names.join(", ") }
}
