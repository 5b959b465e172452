//! `strongroom kms serve`: logs the users in, and serves requests from AWS KMS until it is stopped.

use crate::context::Context;
use crate::output::{self, CommandResult, Failure, Output, failure};
use crate::unit_command::{RawOptions, UnitCommand};
use crate::{ignored, metrics_options};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use strongroom_base::hint::hint;
use strongroom_crypto::Secret;
use strongroom_daemon::kms::{ProxySetup, unit};
use strongroom_daemon::systemd::mark_as_config_error;
use strongroom_model::config::{KmsConfig, SlotConfig, parse_listen_address, variable};
use strongroom_model::generated_password;
use strongroom_server::{undumpable, usable_memory};
use strongroom_xks::accounts::LoginPasswordSource;
use strongroom_xks::tls::ReloadingTlsAcceptor;

/// Serve requests from KMS over HTTPS, until SIGTERM.
///
/// Serves the key stores of the users in [[kms.user]] of the configuration, or of the user who runs the command. Writes
/// a line of JSON for each request to standard output.
#[derive(clap::Args)]
pub(crate) struct KmsServe {
    #[command(flatten)]
    typed: RawOptions,
    /// Where KMS connects [default: as the configuration says, or 0.0.0.0:443].
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    address: Option<SocketAddr>,
    /// A PEM file with the server's certificate chain.
    #[arg(long, value_name = "FILE")]
    certificate: Option<PathBuf>,
    /// The certificate's key, as PEM.
    #[arg(long, value_name = "FILE")]
    private_key: Option<PathBuf>,
    /// Require client certificates issued by the CAs in this file.
    #[arg(long, value_name = "FILE")]
    client_ca: Option<PathBuf>,
    /// The name that a client certificate must have, such as cks.kms.eu-central-1.amazonaws.com; may be given again.
    #[arg(long, value_name = "NAME")]
    client_name: Vec<String>,
    #[command(flatten)]
    metrics: metrics_options::MetricsOptions,
    /// Print a unit file for systemd instead. The unit keeps the other options.
    #[arg(long)]
    print_unit: bool,
}

impl KmsServe {
    fn config(&self, context: &mut Context) -> Result<KmsConfig, Failure> {
        let config = context.config()?.kms.clone();
        let config = KmsConfig {
            address: self.address.unwrap_or(config.address),
            certificate: self.certificate.clone().or(config.certificate),
            private_key: self.private_key.clone().or(config.private_key),
            client_ca: self.client_ca.clone().or(config.client_ca),
            client_names: if self.client_name.is_empty() {
                config.client_names
            } else {
                self.client_name.clone()
            },
            metrics: self.metrics.address(config.metrics)?,
            ..config
        };
        if !config.client_names.is_empty() && config.client_ca.is_none() {
            return Err(Failure::usage("--client-name needs --client-ca."));
        }
        Ok(config)
    }

    pub(crate) fn run(&self, context: &mut Context) -> CommandResult {
        let config = self.config(context).map_err(mark_as_config_error)?;
        if self.print_unit {
            let command = UnitCommand::from_current_command(context, &["kms", "serve"], &self.typed)?;
            let has_password_file = context.options.identity.password_file.is_some();
            return Ok(Output::text(unit::render_unit(
                &command.into_source(context)?,
                &config,
                has_password_file,
            )?));
        }
        undumpable::protect_memory()?;
        let memory = usable_memory(context.config()?.service.memory_mib);
        let tls = ReloadingTlsAcceptor::new(&config)?;
        // The slot's `defaults` apply to PKCS#11 programs, not to the proxy.
        let slot = SlotConfig { defaults: None, ..context.slot().map_err(mark_as_config_error)? };
        if config.users.is_empty() {
            // Check the token separately, so that a failure is not marked as a configuration error. systemd then
            // restarts the service, which helps if the token's disk is mounted late.
            context.require_ready_token()?;
        }
        // If no `[[kms.user]]` is configured, this call logs in. Mark a failure as a configuration error, so that
        // systemd does not restart the service with the same wrong password.
        let proxy_users = resolve_proxy_users(context, &config).map_err(mark_as_config_error)?;
        let proxy_users =
            proxy_users.into_iter().map(|(name, source)| (name, Box::new(source) as _)).collect();
        // Close the CLI's own library instance. From here on, each proxy user has separate sessions and a separate
        // login.
        context.close();
        ProxySetup { config, slot, tls, memory, proxy_users }.run(output::print)
    }
}

/// Returns the names of the users whose key stores the proxy serves, each with the source of that user's password.
fn resolve_proxy_users(
    context: &mut Context,
    config: &KmsConfig,
) -> Result<Vec<(String, ProxyPassword)>, Failure> {
    if config.users.is_empty() {
        let person = context.log_in_crypto_user()?;
        let password = context.options.identity.clone().current_password(&person)?;
        return Ok(vec![(person.login.name.clone(), ProxyPassword::Known(password))]);
    }
    ignored::warn_unless_used(false, "--user", "[[kms.user]] names the users");
    ignored::print_pending_warnings();
    let directory = variable("CREDENTIALS_DIRECTORY").map(PathBuf::from);
    let user = |user: &strongroom_model::config::KmsUser| {
        let password = match (&user.password_file, &directory) {
            (Some(path), _) => ProxyPassword::File(path.clone()),
            (None, Some(directory)) => {
                ProxyPassword::Credential(directory.join(unit::credential_name(&user.name)))
            }
            (None, None) => {
                let name = &user.name;
                return Err(failure!("No password is configured for {name}.").hint(hint!(
                    "give the service the systemd credential {name}, or set password_file in [[kms.user]].",
                    name = unit::credential_name(name)
                )));
            }
        };
        Ok((user.name.clone(), password))
    };
    config.users.iter().map(user).collect()
}

/// The source of the password with which the AWS KMS proxy logs in to the token as one user.
pub(crate) enum ProxyPassword {
    Known(Secret),
    File(PathBuf),
    /// A systemd credential: a file that only this process can read.
    Credential(PathBuf),
}

/// The configuration names the user, so the name before a generated password is dropped.
fn read_password_file(path: &std::path::Path) -> Result<Secret, Failure> {
    let line = crate::identity::password_from_file(path)?;
    Ok(generated_password::split_user(&line).map(|(_, password)| Secret::from(password)).unwrap_or(line))
}

impl LoginPasswordSource for ProxyPassword {
    /// Reads the password. Fails if other accounts can read the password file.
    fn read(&self) -> Result<Secret, Failure> {
        match self {
            ProxyPassword::Known(password) => Ok(password.clone()),
            ProxyPassword::Credential(path) => read_password_file(path),
            ProxyPassword::File(path) => {
                let mode = std::fs::metadata(path).map_or(0, |file| file.permissions().mode());
                if mode & 0o077 != 0 {
                    let display_path = path.display();
                    return Err(failure!("Others can read the password in {display_path}.")
                        .hint(hint!("chmod 600 {display_path}", display_path)));
                }
                read_password_file(path)
            }
        }
    }

    /// Returns advice on how to give the service a new password.
    fn remedy(&self) -> String {
        match self {
            ProxyPassword::Known(_) => "Restart this service with the new password".into(),
            ProxyPassword::File(path) => format!("Write the new password to {}", path.display()),
            ProxyPassword::Credential(path) => {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                format!(
                    "Recreate the systemd credential {name} (`systemd-creds encrypt`), and restart this service"
                )
            }
        }
    }
}
