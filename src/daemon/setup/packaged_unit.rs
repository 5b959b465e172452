//! Runs a host's service as the systemd unit `strongroom-serve`. Everything here needs root.

use super::account::ServiceAccount;
use super::configuration::{ConfigFile, SYSTEM_TOKEN_DIRECTORY};
use crate::systemd::{
    format_seal_credential_lines, has_privileged_port, quote_unit_word, reject_control_characters,
};
use std::fs::Permissions;
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use strongroom_base::hint::hint;
use strongroom_base::path::{parent_directory, quoted};
use strongroom_base::real_path::real_path;
use strongroom_model::config::{Config, PassphraseSource, SealConfig, SlotConfig};
use strongroom_protocol::admin::report::{Failure, failure};

const SERVICE: &str = "strongroom-serve.service";
const AGENT: &str = "strongroom-agent.service";
const DROP_IN_DIRECTORY: &str = "/etc/systemd/system/strongroom-serve.service.d";
/// The drop-in that gives the unit the network, relative to the installation's prefix.
const PACKAGED_DROP_IN: &str = "share/strongroom/cluster.conf";

pub(super) struct PackagedUnit {
    drop_in: PathBuf,
    account: String,
    /// The `[Service]` lines that this host needs beyond the packaged ones.
    host_lines: String,
    pub(super) is_active: bool,
}

fn systemctl(args: &[&str]) -> Result<String, Failure> {
    let failed = |reason: String| {
        failure!("`systemctl {}` failed.", args.join(" "))
            .because(reason.trim())
            .hint("`journalctl -u strongroom-serve` shows the cause. Correct it, and run this command again.")
    };
    let output = Command::new("systemctl").args(args).stdin(Stdio::null()).output();
    let output = output.map_err(|error| failed(error.to_string()))?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
        false => Err(failed(String::from_utf8_lossy(&output.stderr).into_owned())),
    }
}

fn property(unit: &str, name: &str) -> String {
    systemctl(&["show", "--value", "--property", name, unit]).unwrap_or_default()
}

/// Returns whether a unit exists, and reads this configuration.
fn reads(unit: &str, file: &ConfigFile) -> bool {
    let command = property(unit, "ExecStart");
    match command.contains(" --config ") {
        true => command.contains(&format!(" --config {} ", file.path.display())),
        false => !command.is_empty() && file.is_for_all_accounts(),
    }
}

impl PackagedUnit {
    /// Returns the unit if systemd runs, Strongroom is installed, and the unit is for this configuration.
    pub(super) fn find(file: &ConfigFile) -> Option<PackagedUnit> {
        let program = real_path(&std::env::current_exe().ok()?).ok()?;
        let drop_in = program.ancestors().nth(2)?.join(PACKAGED_DROP_IN);
        let is_usable = rustix::process::geteuid().is_root()
            && Path::new("/run/systemd/system").is_dir()
            && drop_in.is_file()
            && reads(SERVICE, file);
        is_usable.then(|| PackagedUnit {
            drop_in,
            account: property(SERVICE, "User"),
            host_lines: String::new(),
            is_active: property(SERVICE, "ActiveState") == "active",
        })
    }

    /// Checks that the unit can open the slot's token, and notes what it needs for that.
    pub(super) fn adapt(
        &mut self,
        config: &Config,
        slot: &SlotConfig,
        account: &ServiceAccount,
    ) -> Result<(), Failure> {
        let (user, directory) =
            (if self.account.is_empty() { "root" } else { &self.account }, parent_directory(&slot.path));
        if user != account.name && user != account.uid.to_string() {
            if slot.path.symlink_metadata().is_err() {
                let directory = quoted(directory);
                return Err(failure!(
                    "The service runs as {user}, which does not own {directory}; nothing was changed."
                )
                .hint(hint!(
                    "run `install -d -m 700 -o {user} {directory}`, or set another `path` in the slot.",
                    user,
                    directory
                )));
            }
            let files = slot.path.with_extension("*");
            let moved = Path::new(SYSTEM_TOKEN_DIRECTORY).join(files.file_name().unwrap_or_default());
            return Err(failure!(
                "The service runs as {user}, but the token {} belongs to {}; nothing was changed.",
                slot.path.display(),
                account.name
            )
            .hint(hint!(
                "stop the programs that use the token, run `mv {files} {SYSTEM_TOKEN_DIRECTORY}/ && chown -h {user}: {moved}`, correct \
                 `path` if the slot has one, and run this command again. To run the service yourself, use --no-start.",
                SYSTEM_TOKEN_DIRECTORY,
                user,
                files = files.display(),
                moved = moved.display()
            )));
        }
        if slot.seal == SealConfig::Passphrase(PassphraseSource::Environment) {
            return Err(Failure::new("The service would not have STRONGROOM_SEAL_PASSPHRASE; nothing was changed.")
                .hint("name a passphrase_file in [slot.seal], or unset the variable to seal a new token with a key file."));
        }
        self.host_lines = format_seal_credential_lines(&config.slots);
        if !directory.starts_with(SYSTEM_TOKEN_DIRECTORY) {
            reject_control_characters(&directory.to_string_lossy())?;
            let word = quote_unit_word(&directory.to_string_lossy());
            self.host_lines += &format!("ProtectHome=no\nReadWritePaths={word}\n");
        }
        if has_privileged_port(&[config.service.listen]) {
            self.host_lines +=
                "AmbientCapabilities=CAP_NET_BIND_SERVICE\nCapabilityBoundingSet=CAP_NET_BIND_SERVICE\n";
        }
        Ok(())
    }

    /// Returns whether anything had to be changed.
    fn install_drop_ins(&self) -> io::Result<bool> {
        let directory = Path::new(DROP_IN_DIRECTORY);
        std::fs::create_dir_all(directory)?;
        std::fs::set_permissions(directory, Permissions::from_mode(0o755))?;
        let is_linked = match std::os::unix::fs::symlink(&self.drop_in, directory.join("cluster.conf")) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
            linked => linked.map(|()| true)?,
        };
        // Keep the lines that another slot needs.
        let path = directory.join("cluster-host.conf");
        let present = std::fs::read_to_string(&path).unwrap_or_default();
        if present.contains(&self.host_lines) {
            return Ok(is_linked);
        }
        std::fs::write(&path, format!("{present}[Service]\n{}", self.host_lines))?;
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).map(|()| true)
    }

    /// Enables the unit and starts it. One that is running is restarted only if it has to be.
    pub(super) fn start(&self, needs_restart: bool) -> Result<(), Failure> {
        let is_changed = self.install_drop_ins().map_err(|error| {
            failure!("{DROP_IN_DIRECTORY} cannot be written: {error}.")
                .hint("make it writable and run this command again, or use --no-start.")
        })?;
        systemctl(&["daemon-reload"])?;
        systemctl(&["enable", SERVICE])?;
        systemctl(&[if needs_restart || is_changed { "restart" } else { "start" }, SERVICE]).map(drop)
    }

    /// Stops and disables the agent's unit, if it replicates this slot.
    pub(super) fn disable_agent(file: &ConfigFile, slot: u64) -> Result<bool, Failure> {
        let command = property(AGENT, "ExecStart");
        let is_for_slot =
            command.contains(&format!(" --slot {slot} ")) || slot == 0 && !command.contains(" --slot ");
        let is_used = is_for_slot && reads(AGENT, file);
        if is_used {
            systemctl(&["disable", "--now", AGENT])?;
        }
        Ok(is_used)
    }
}
