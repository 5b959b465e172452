//! The systemd units of the services, which run this program with the current configuration.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use strongroom_base::directory::check_links;
use strongroom_base::notices::queue_notice;
use strongroom_base::text::{needs_escape, printable};
use strongroom_model::config::{Config, PassphraseSource, SealConfig, SlotConfig};
use strongroom_protocol::admin::report::{Failure, failure};
use strongroom_server::supervision::{EXIT_NO_RESTART, SUPERVISED_VARIABLE, is_supervised};

/// What a unit is printed for.
pub struct UnitSource {
    pub config: Config,
    /// The file that `--config` names.
    pub config_path: Option<PathBuf>,
    pub slot: SlotConfig,
    pub command: Vec<String>,
}

/// The lines in which the units of the services differ.
pub struct ServiceUnit<'a> {
    pub description: &'a str,
    pub(crate) dependencies: &'a str,
    pub user: &'a str,
    pub credentials: &'a str,
    pub restart: &'a str,
    pub(crate) confinement: &'a str,
    /// Exceptions from [`HARDENING_LINES`].
    pub exceptions: &'a str,
    pub install: &'a str,
}

impl ServiceUnit<'_> {
    pub fn render(&self, source: &UnitSource) -> Result<String, Failure> {
        let ServiceUnit {
            description,
            dependencies,
            user,
            credentials,
            restart,
            confinement,
            exceptions,
            install,
        } = self;
        let (common, command) = (common_unit_lines(source)?, format_exec_start(&source.command));
        Ok(format!(
            "[Unit]\nDescription=Strongroom: {description}\n{dependencies}{common}\n\
             [Service]\nType=notify\n{user}ExecStart={command}\n{credentials}{restart}\
             Environment={SUPERVISED_VARIABLE}=1\nRestartPreventExitStatus={EXIT_NO_RESTART} 2\n\
             {confinement}{HARDENING_LINES}{exceptions}\n[Install]\n{install}"
        ))
    }
}

/// Escapes a path or another word for a unit file. Adds quotes if needed (systemd.syntax(7)), and doubles `%`, which
/// would begin a specifier (systemd.unit(5)).
pub(crate) fn quote_unit_word(word: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+=:,@%$".contains(c);
    let text = word.replace('%', "%%");
    match !text.is_empty() && text.chars().all(is_plain) {
        true => text,
        false => format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"")),
    }
}

/// Formats a command line for `ExecStart=`. Doubles `$` in the arguments, where it would begin a variable, but not in
/// the program's path (systemd.service(5)).
pub fn format_exec_start(words: &[String]) -> String {
    let word = |(index, word): (usize, &String)| match index {
        0 => quote_unit_word(word),
        _ => quote_unit_word(&word.replace('$', "$$")),
    };
    words.iter().enumerate().map(word).collect::<Vec<_>>().join(" ")
}

/// Rejects a path that a unit file or a crontab cannot hold. A line break would end the setting and begin another.
pub fn reject_control_characters(path: &str) -> Result<(), Failure> {
    if !path.contains(needs_escape) {
        return Ok(());
    }
    let what = format!(
        "The path \"{}\" has a line break or another control character, which a unit file cannot hold.",
        printable(path)
    );
    Err(Failure::new(what).hint("rename the file or directory, or use a symbolic link to it."))
}

/// Returns the directories of all tokens as a list for a unit, each preceded by `prefix`.
pub fn format_token_directories(config: &Config, prefix: &str) -> Result<String, Failure> {
    let directory = |slot: &SlotConfig| Some(std::path::absolute(&slot.path).ok()?.parent()?.to_owned());
    let mut folders: Vec<PathBuf> = config.slots.iter().filter_map(directory).collect();
    folders.dedup();
    folders.iter().try_for_each(|directory| reject_control_characters(&directory.to_string_lossy()))?;
    let folders =
        folders.iter().map(|directory| quote_unit_word(&format!("{prefix}{}", directory.display())));
    Ok(folders.collect::<Vec<_>>().join(" "))
}

/// Returns the `[Unit]` lines common to all services. They allow unlimited restarts, because a service may depend on
/// things that appear late in the boot and that systemd does not fully track, such as Unix accounts and disks.
pub(crate) fn common_unit_lines(source: &UnitSource) -> Result<String, Failure> {
    let mut mounts = format!("RequiresMountsFor={}\n", format_token_directories(&source.config, "")?);
    let config = source.config_path.clone().or_else(Config::default_path);
    if let Some(config) = config.and_then(|config| std::path::absolute(config).ok()) {
        mounts += &format!("RequiresMountsFor={}\n", quote_unit_word(&config.to_string_lossy()));
    }
    Ok(format!("After=nss-user-lookup.target\n{mounts}StartLimitIntervalSec=0\n"))
}

/// The `[Unit]` lines that delay a service until the network is online.
pub const AFTER_NETWORK_LINES: &str = "Wants=network-online.target\nAfter=network-online.target\n";

/// Marks a failure as a configuration error. Under systemd, this sets the exit code that prevents a restart.
pub fn mark_as_config_error(failure: Failure) -> Failure {
    if is_supervised() { failure.code(EXIT_NO_RESTART) } else { failure }
}

/// Whether binding one of these addresses needs CAP_NET_BIND_SERVICE.
pub fn has_privileged_port(addresses: &[Option<SocketAddr>]) -> bool {
    addresses.iter().flatten().any(|address| (1..1024).contains(&address.port()))
}

/// Returns the `LoadCredentialEncrypted=` lines for slots whose token is unlocked by a systemd credential. Warns if a
/// slot takes its passphrase from an environment variable, which the service will not have.
pub fn format_seal_credential_lines(slots: &[SlotConfig]) -> String {
    let mut lines = BTreeSet::new();
    for slot in slots {
        match &slot.seal {
            SealConfig::Credential { name, .. } => {
                lines.insert(format!("LoadCredentialEncrypted={}\n", name.replace('%', "%%")));
            }
            SealConfig::Passphrase(PassphraseSource::Environment) => queue_notice(
                "STRONGROOM_SEAL_PASSPHRASE is not copied into the unit, which everybody can read. Name a passphrase_file \
                 in [slot.seal], or the service cannot open the token."
                    .into(),
            ),
            _ => {}
        }
    }
    lines.into_iter().collect()
}

/// The hardening settings common to all services. Each unit adds its own.
///
/// `ProtectProc=` and `PrivateUsers=` are omitted, because a service identifies the programs that connect or hold the
/// token file. `@chown` is allowed, because a service that runs as root must give a token's files to the token's owner.
pub const HARDENING_LINES: &str = "LimitCORE=0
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

/// Returns the `ProtectHome=` and `PrivateTmp=` lines for a unit. A line is omitted if the command line or the
/// configuration refers to a file in the directories that it would hide.
pub fn format_directory_protection_lines(source: &UnitSource) -> String {
    let names = format!("{:?} {:?}", source.command, source.config);
    let settings: [(&str, &[&str]); 2] =
        [("ProtectHome=yes\n", &["/home/", "/root/", "/run/user/"]), ("PrivateTmp=yes\n", &["/tmp/"])];
    let unused = settings
        .into_iter()
        .filter(|(_, directories)| !directories.iter().any(|directory| names.contains(directory)));
    unused.map(|(line, _)| line).collect()
}

/// Returns the `User=` line that runs the service as the owner of the token file. Running as root instead would create
/// files next to the token that its owner cannot open.
///
/// The line is empty if root owns the token, or if there is no token yet and its owner is guessed to be root, which
/// prints a warning.
pub fn format_user_line(file: &Path) -> Result<String, Failure> {
    check_links(file).map_err(|error| failure!("{error}."))?;
    let owner = match std::fs::metadata(file) {
        Ok(metadata) => metadata.uid(),
        Err(error) => guess_token_owner(file, &error)?,
    };
    Ok(if owner == 0 { String::new() } else { format!("User={owner}\n") })
}

/// Guesses the owner of a token that is missing or inaccessible: the owner of the nearest visible directory.
fn guess_token_owner(file: &Path, error: &std::io::Error) -> Result<u32, Failure> {
    let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    let directory = file.ancestors().find_map(|directory| std::fs::metadata(directory).ok());
    let directory_owner = directory.map(|directory| directory.uid()).filter(|owner| *owner != 0);
    let file = file.display();
    if error.kind() != ErrorKind::NotFound {
        let cause = format!("The owner of the token {file} is unknown: {error}");
        let owner = directory_owner.ok_or_else(|| {
            failure!("{cause}. Without User=, the service would run as root.")
                .hint("run this command as the token's owner, or as root.")
        })?;
        queue_notice(format!("{cause}. The unit has User={owner}, the owner of its directory."));
        return Ok(owner);
    }
    let owner = directory_owner.unwrap_or_else(|| rustix::process::geteuid().as_raw());
    queue_notice(match owner {
        0 => format!(
            "There is no token yet at {file}, so the unit has no User=: this service would run as root. Create the token \
             as the service's account, and print the unit again."
        ),
        _ => format!(
            "There is no token yet at {file}. The unit has User={owner}: create the token as that account."
        ),
    });
    Ok(owner)
}

/// Returns the `User=` line as [`format_user_line`] does, and also warns if the service would run as root. Use it for
/// services that accept connections.
pub(crate) fn format_server_user_line(file: &Path) -> Result<String, Failure> {
    let line = format_user_line(file)?;
    if line.is_empty() && file.exists() {
        queue_notice(
            "The token belongs to root, so the unit has no User=: this service would run as root, and others can \
             connect to it. Give the token's directory to a dedicated account, and print the unit again."
                .into(),
        );
    }
    Ok(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_start_escapes_special_characters() {
        let words = ["/opt/a$b/run", "--config", "/srv/my keys/50% \"new\"\\$HOME"].map(str::to_owned);
        let line = r#"/opt/a$b/run --config "/srv/my keys/50%% \"new\"\\$$HOME""#;
        assert_eq!(format_exec_start(&words), line);
    }
}
