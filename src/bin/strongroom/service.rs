//! What the services of this command share: their numbers for a monitor, and the lines of their units for systemd, which run
//! this program with the present configuration.

pub mod metrics;
pub mod newcomers;

use crate::context::Context;
use crate::output::{Failure, notice};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use strongroom::config::{Config, SlotConfig};
use strongroom_client::text::{needs_escape, printable};

/// The words of a command line for a unit file or a crontab.
pub fn command_line(context: &mut Context, command: &[&str]) -> Vec<String> {
    let program = std::env::current_exe().unwrap_or_else(|_| "strongroom".into());
    let mut words = vec![program.display().to_string()];
    let config = context.options.config.clone().or_else(Config::place);
    let config = config.and_then(|config| std::path::absolute(config).ok());
    // A slot without `path` has its token below XDG_DATA_HOME or HOME, which services and cron do not set. The
    // configuration that packages install has no slot at all, so that is the usual case.
    let data = std::env::var("XDG_DATA_HOME").ok().filter(|folder| !folder.is_empty());
    let data = data.or_else(|| Some(format!("{}/.local/share", std::env::var("HOME").ok()?)));
    let slots = context.config().map_or(&[][..], |config| &config.slots);
    let mut paths = slots.iter().filter_map(|slot| std::path::absolute(&slot.path).ok());
    if let Some(data) = data.filter(|data| paths.any(|path| path.starts_with(data))) {
        words.splice(0..0, ["/usr/bin/env".to_owned(), format!("XDG_DATA_HOME={data}")]);
    }
    if let Some(config) = config {
        words.extend(["--config".into(), config.display().to_string()]);
    }
    if let Some(slot) = context.options.slot {
        words.extend(["--slot".into(), slot.to_string()]);
    }
    words.extend(command.iter().map(|word| (*word).to_owned()));
    words
}

/// A path or another word in a unit file: in quotes if it needs them (systemd.syntax(7)), and with `%` doubled, which begins
/// a specifier (systemd.unit(5)).
pub fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+=:,@%$".contains(c);
    let text = word.replace('%', "%%");
    match text.chars().all(is_plain) {
        true => text,
        false => format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")),
    }
}

/// The command line for `ExecStart=`, where `$` begins a variable, but not in the program's path (systemd.service(5)).
pub fn exec_start(words: &[String]) -> String {
    let word = |(place, word): (usize, &String)| match place {
        0 => quoted(word),
        _ => quoted(&word.replace('$', "$$")),
    };
    words.iter().enumerate().map(word).collect::<Vec<_>>().join(" ")
}

/// Refuses a path that a unit file or a crontab cannot hold. A line break would end the setting, and begin another one.
pub fn check_path(path: &str) -> Result<(), Failure> {
    if !path.contains(needs_escape) {
        return Ok(());
    }
    let what = format!(
        "The path \"{}\" has a line break or another control character, which a unit file cannot hold.",
        printable(path)
    );
    Err(Failure::new(what).next("rename the file or folder, or reach it by a symbolic link."))
}

/// The folders of all tokens as a list for a unit, with `mark` before each. Every service unit has this list, so this also
/// checks the paths of its [`command_line`].
pub fn folders(context: &mut Context, mark: &str) -> Result<String, Failure> {
    command_line(context, &[]).iter().try_for_each(|word| check_path(word))?;
    let folder = |slot: &SlotConfig| Some(std::path::absolute(&slot.path).ok()?.parent()?.to_owned());
    let mut folders: Vec<PathBuf> = context.config()?.slots.iter().filter_map(folder).collect();
    folders.dedup();
    folders.iter().try_for_each(|folder| check_path(&folder.to_string_lossy()))?;
    let folders = folders.iter().map(|folder| quoted(&format!("{mark}{}", folder.display())));
    Ok(folders.collect::<Vec<_>>().join(" "))
}

/// The lines of `[Unit]` that all services have. What a service needs may come late: accounts, the tokens' disks, and what
/// systemd knows nothing of. So systemd never gives up starting it.
pub fn begin(context: &mut Context) -> Result<String, Failure> {
    let folders = folders(context, "")?;
    Ok(format!("After=nss-user-lookup.target\nRequiresMountsFor={folders}\nStartLimitIntervalSec=0\n"))
}

/// The exit code of a service that another start would not help. Its unit does not start it again then.
pub const STAYS_DOWN: u8 = 78;

/// What no service needs, whatever its token and its configuration. Each unit has the rest.
///
/// `ProtectProc=` and `PrivateUsers=` are missing, because a service names the programs that connect or hold the token's file.
/// A service that runs as root may give files away: the files of a token belong to its owner.
pub const WALLS: &str = "LimitCORE=0
LimitMEMLOCK=infinity
NoNewPrivileges=yes
LockPersonality=yes
MemoryDenyWriteExecute=yes
PrivateDevices=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
RestrictNamespaces=yes
RestrictRealtime=yes
SystemCallArchitectures=native
SystemCallErrorNumber=EPERM
SystemCallFilter=@system-service
SystemCallFilter=~@privileged @resources
SystemCallFilter=@chown
";

/// The line that hides homes from a service. Empty if this program, or a file that the configuration names, is in one.
pub fn homes(context: &mut Context, command_line: &[String]) -> Result<&'static str, Failure> {
    let names = format!("{command_line:?} {:?}", context.config()?);
    let is_needed = ["/home/", "/root/", "/run/user/"].iter().any(|home| names.contains(home));
    Ok(if is_needed { "" } else { "ProtectHome=yes\n" })
}

/// The `User=` line of a unit: the owner of the token's file. Files that root made beside it could not be opened by
/// anybody else. Empty if root is the owner.
pub fn user(file: &Path) -> String {
    match std::fs::metadata(file).map(|file| file.uid()) {
        Ok(0) | Err(_) => String::new(),
        Ok(owner) => format!("User={owner}\n"),
    }
}

/// As [`user`], for a service that others connect to: warns if it would run as root.
pub fn user_of_server(file: &Path) -> String {
    let line = user(file);
    if line.is_empty() {
        let (cause, remedy) = match file.exists() {
            true => ("The token belongs to root", "Give the token's folder to an account of its own"),
            false => ("There is no token yet", "Make the token as an account of its own"),
        };
        notice(format!(
            "{cause}, so the unit has no User=: this service would run as root, and others reach it. {remedy}, and print \
             the unit again."
        ));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_reads_words_as_they_were() {
        let words = ["/opt/a$b/run", "--config", "/srv/my keys/50% \"new\"\\$HOME"].map(str::to_owned);
        let line = r#"/opt/a$b/run --config "/srv/my keys/50%% \"new\"\\$$HOME""#;
        assert_eq!(exec_start(&words), line);
    }
}
