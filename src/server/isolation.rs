//! Detects Unix accounts that can both connect to the service and write to its token files, and so could bypass the
//! service. Earlier Strongroom packages gave both permissions to the same Unix group.

use std::os::unix::fs::MetadataExt;
use std::process::Command;
use strongroom_model::config::Config;

const GROUP_WRITE_BIT: u32 = 0o020;
const OTHERS_WRITE_BIT: u32 = 0o002;

/// An isolation failure: a group can write to a token's directory or file, and some of its members can connect to the
/// service.
pub struct IsolationViolation {
    pub path: String,
    pub group: u32,
    exposed_to: ExposedTo,
}

#[derive(Debug, PartialEq, Eq)]
enum ExposedTo {
    /// Every account can connect: the socket is world-writable, and no `[[service.client]]` list restricts access.
    Everybody,
    /// The socket has the same group as the token's files.
    WholeGroup,
    /// Only some accounts can both connect and write to the token files. Holds the shell commands that remove them from
    /// the files' group.
    Accounts(Vec<String>),
}

impl IsolationViolation {
    /// Returns advice on how to fix the problem.
    pub fn remedy(&self) -> String {
        match &self.exposed_to {
            ExposedTo::Everybody => "any account can connect: list the allowed accounts in [[service.client]], or give the socket mode \
             0660 and a dedicated group, or give the directory mode 0700"
                .to_owned(),
            // A restart may be the fix: if a package update changed `SocketGroup=`, the socket keeps its old group
            // until systemd recreates it.
            ExposedTo::WholeGroup => "run `systemctl restart strongroom-serve.socket` if the unit's group has changed \
             (SocketGroup=strongroom-clients), and restart the programs that connect; or give the directory mode \
             0700"
                .to_owned(),
            ExposedTo::Accounts(commands) => format!("{}, and then restart the programs that run as the accounts named in these commands", commands.join(", ")),
        }
    }
}

/// Finds the tokens whose files are writable by accounts that can also connect to the service.
pub fn find_violations(config: &Config) -> Vec<IsolationViolation> {
    let Ok(socket) = std::fs::metadata(&config.service.socket) else { return Vec::new() };
    let clients = config.service.clients.iter().map(|client| client.account.clone()).collect();
    let socket = SocketAccess { mode: socket.mode(), group: socket.gid(), clients };
    let breaches = config.slots.iter().filter_map(|slot| {
        let owner = std::fs::metadata(&slot.path).map_or(0, |file| file.uid());
        slot.path.parent().into_iter().chain([&*slot.path]).find_map(|path| {
            let group = std::fs::metadata(path).ok().filter(|file| file.mode() & GROUP_WRITE_BIT != 0)?.gid();
            let who = socket.members_with_access(group, owner, &getent)?;
            Some(IsolationViolation { path: path.display().to_string(), group, exposed_to: who })
        })
    });
    breaches.collect()
}

/// The settings that determine which accounts can connect to the socket.
struct SocketAccess {
    mode: u32,
    group: u32,
    /// The accounts in `[[service.client]]`, by name or UID. If empty, any account that can open the socket is allowed.
    clients: Vec<String>,
}

impl SocketAccess {
    /// Determines which members of `group` (which can write to the token files) can also connect to the socket. Returns
    /// `None` if there are none. Root and the files' `owner` are ignored, because they can access the files anyway.
    fn members_with_access(&self, group: u32, owner: u32, getent: &Getent) -> Option<ExposedTo> {
        let is_open = self.mode & OTHERS_WRITE_BIT != 0;
        match is_open {
            true if self.clients.is_empty() => return Some(ExposedTo::Everybody),
            false if self.mode & GROUP_WRITE_BIT == 0 => return None,
            false if group == self.group => return Some(ExposedTo::WholeGroup),
            _ => {}
        }
        let (writers, connects) = (GroupEntry::read(group, getent), GroupEntry::read(self.group, getent));
        let names = if self.clients.is_empty() { connects.accounts(getent) } else { self.clients.clone() };
        let accounts = names.iter().filter_map(|name| PasswdEntry::parse(getent(&["passwd", name]).trim()));
        let commands: Vec<_> = accounts
            .filter(|account| ![0, owner].contains(&account.uid))
            .filter(|account| is_open || connects.has_member(account))
            .flat_map(|account| writers.removal_commands(&account))
            .collect();
        (!commands.is_empty()).then_some(ExposedTo::Accounts(commands))
    }
}

/// A function that returns the output of `getent` for the given arguments. Tests replace it.
type Getent = dyn Fn(&[&str]) -> String;

fn getent(args: &[&str]) -> String {
    let found = Command::new("getent").args(args).output().map(|found| found.stdout);
    String::from_utf8_lossy(&found.unwrap_or_default()).into_owned()
}

struct PasswdEntry {
    name: String,
    uid: u32,
    primary_group: u32,
}

impl PasswdEntry {
    /// Parses a line in `passwd` format.
    fn parse(line: &str) -> Option<PasswdEntry> {
        let [name, _, number, group, ..] = line.split(':').collect::<Vec<_>>()[..] else { return None };
        Some(PasswdEntry {
            name: name.to_owned(),
            uid: number.parse().ok()?,
            primary_group: group.parse().ok()?,
        })
    }
}

struct GroupEntry {
    gid: u32,
    name: String,
    /// The members listed in the group's `/etc/group` entry. Accounts that have this as their primary group may be
    /// missing here.
    listed_members: Vec<String>,
}

impl GroupEntry {
    fn read(number: u32, getent: &Getent) -> GroupEntry {
        let line = getent(&["group", &number.to_string()]);
        let mut fields = line.trim().split(':');
        let name = fields.next().unwrap_or_default().to_owned();
        let listed = fields.nth(2).unwrap_or_default().split(',').filter(|name| !name.is_empty());
        GroupEntry { gid: number, name, listed_members: listed.map(str::to_owned).collect() }
    }

    fn has_member(&self, account: &PasswdEntry) -> bool {
        account.primary_group == self.gid || self.listed_members.contains(&account.name)
    }

    /// Returns the names of all members, including accounts that have this as their primary group.
    fn accounts(&self, getent: &Getent) -> Vec<String> {
        let all = getent(&["passwd"]);
        let primary = all.lines().filter_map(PasswdEntry::parse).filter(|one| one.primary_group == self.gid);
        let unlisted = primary.map(|one| one.name).filter(|name| !self.listed_members.contains(name));
        self.listed_members.iter().cloned().chain(unlisted).collect()
    }

    /// Returns the shell commands that remove an account from this group, or none if it is not a member.
    fn removal_commands(&self, account: &PasswdEntry) -> Vec<String> {
        let name = &account.name;
        let listed =
            self.listed_members.contains(name).then(|| format!("`gpasswd --delete {name} {}`", self.name));
        let primary =
            (account.primary_group == self.gid).then(|| format!("`usermod --gid ANOTHER_GROUP {name}`"));
        listed.into_iter().chain(primary).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN_FILES_GID: u32 = 50;
    const CLIENTS_GID: u32 = 51;

    fn fake_getent(args: &[&str]) -> String {
        let lines: &[&str] = match args[0] {
            "group" => &["strongroom:x:50:ann,ben,eve", "strongroom-clients:x:51:ann,cat,dan,strongroom"],
            _ => &["strongroom:x:9:50", "ann:x:1:1", "ben:x:2:51", "cat:x:3:50", "dan:x:4:4", "eve:x:5:5"],
        };
        let is_wanted = |line: &&str| {
            args.get(1).is_none_or(|key| line.split(':').step_by(2).take(2).any(|field| field == *key))
        };
        lines.iter().copied().filter(is_wanted).collect::<Vec<_>>().join("\n")
    }

    fn find_exposure(mode: u32, group: u32, clients: &[&str]) -> Option<ExposedTo> {
        let clients = clients.iter().map(|name| (*name).to_owned()).collect();
        SocketAccess { mode, group, clients }.members_with_access(TOKEN_FILES_GID, 9, &fake_getent)
    }

    fn accounts(commands: &[&str]) -> Option<ExposedTo> {
        Some(ExposedTo::Accounts(commands.iter().map(|command| format!("`{command}`")).collect()))
    }

    #[test]
    fn primary_group_grants_both_socket_and_file_access() {
        let commands = [
            "gpasswd --delete ann strongroom",
            "usermod --gid ANOTHER_GROUP cat",
            "gpasswd --delete ben strongroom",
        ];
        assert_eq!(find_exposure(0o660, CLIENTS_GID, &[]), accounts(&commands));
        assert_eq!(find_exposure(0o660, TOKEN_FILES_GID, &[]), Some(ExposedTo::WholeGroup));
        assert_eq!(find_exposure(0o600, TOKEN_FILES_GID, &[]), None);
    }

    #[test]
    fn client_list_controls_access_to_world_writable_socket() {
        assert_eq!(find_exposure(0o666, CLIENTS_GID, &[]), Some(ExposedTo::Everybody));
        assert_eq!(
            find_exposure(0o666, CLIENTS_GID, &["dan", "5"]),
            accounts(&["gpasswd --delete eve strongroom"])
        );
        assert_eq!(find_exposure(0o666, TOKEN_FILES_GID, &["dan", "strongroom"]), None);
        assert_eq!(find_exposure(0o660, CLIENTS_GID, &["eve"]), None, "eve cannot open the socket");
    }
}
