//! `strongroom kms serve`: logs the users in, and serves requests from AWS KMS until it is stopped.

use super::unit;
use crate::context::Context;
use crate::ignored;
use crate::kms::password::ProxyPassword;
use crate::output::{self, CommandResult, Failure, Output};
use crate::systemd::{RawOptions, UnitCommand, mark_as_config_error, metrics};
use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use strongroom_base::error::Error;
use strongroom_model::config::{KmsAccessRule, KmsConfig, SlotConfig, parse_listen_address, variable};
use strongroom_server::listeners::build_runtime;
use strongroom_server::pending_connections::PendingConnections;
use strongroom_server::supervision::{EXIT_NO_RESTART, classify_bind_failure};
use strongroom_server::{metrics_endpoint, undumpable, usable_memory};
use strongroom_session::application::ApplicationHost;
use strongroom_token::replica::sync::cluster_sync;
use strongroom_xks::access_log::AccessLog;
use strongroom_xks::accounts::{LoginPasswordSource, XksAccount};
use strongroom_xks::http::{MAX_CONNECTIONS, PENDING_CONNECTION_MEMORY, XksProxy};
use strongroom_xks::tls::ReloadingTlsAcceptor;
use tokio::sync::Semaphore;

/// Serve requests from KMS over HTTPS, until SIGTERM.
///
/// Serves the key stores of the users in [[kms.user]] of the configuration, or of the user who runs the command. Writes
/// a line of JSON for each request to standard output.
#[derive(clap::Args)]
pub(crate) struct Serve {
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
    metrics: metrics::Options,
    /// Print a unit file for systemd instead. The unit keeps the other options.
    #[arg(long)]
    print_unit: bool,
}

impl Serve {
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

/// What the proxy needs to start.
pub(crate) struct ProxySetup {
    pub(crate) config: KmsConfig,
    pub(crate) slot: SlotConfig,
    pub(crate) tls: ReloadingTlsAcceptor,
    /// The memory that the proxy may use, in bytes.
    pub(crate) memory: u64,
    pub(crate) proxy_users: Vec<(String, Box<dyn LoginPasswordSource>)>,
}

impl ProxySetup {
    /// Serves requests until a termination signal arrives. `print` writes the access log.
    pub(crate) fn run(self, print: fn(&[u8]) -> bool) -> CommandResult {
        let ProxySetup { config, slot, tls, memory, proxy_users } = self;
        output::start_service_log();
        let accounts = log_in_accounts(&slot, proxy_users, &config.allowed)?;
        for rule in
            config.allowed.iter().filter(|rule| accounts.iter().all(|one| one.has_key_for(rule) == Ok(false)))
        {
            output::log_line(&format!(
                "a [[kms.allow]] table for the store {} matches no key, so it restricts nothing",
                rule.store
            ));
        }
        if slot.syncs_in_background() {
            cluster_sync().start(&slot);
        }
        let journal = AccessLog::new(print, output::service_log::is_within_log_rate_limit);
        let proxy = Arc::new(XksProxy::new(
            accounts,
            tls,
            PendingConnections::within(memory, PENDING_CONNECTION_MEMORY),
            journal,
        ));
        config.metrics.map(|address| metrics_endpoint::serve(address, Arc::clone(&proxy))).transpose()?;
        let served = serve(proxy, config.address);
        cluster_sync().stop();
        served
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
                return Err(Failure::new(format!("No password is configured for {name}.")).next(format!(
                    "give the service the systemd credential {}, or set password_file in [[kms.user]].",
                    unit::credential_name(name)
                )));
            }
        };
        Ok((user.name.clone(), password))
    };
    config.users.iter().map(user).collect()
}

fn log_in_accounts(
    slot: &SlotConfig,
    proxy_users: Vec<(String, Box<dyn LoginPasswordSource>)>,
    allowed: &[KmsAccessRule],
) -> Result<Vec<XksAccount>, Failure> {
    // Leak the `ApplicationHost` deliberately, because worker threads use it until the process exits.
    let host: &'static ApplicationHost = Box::leak(Box::new(ApplicationHost::new(vec![slot.clone()])?));
    undumpable::spawn_deleted_wal_watcher(host.tokens());
    let mut accounts = Vec::new();
    for (user, password) in proxy_users {
        let account = XksAccount::new(host, slot.id, (user, password), allowed.to_vec())?;
        let password = account.password()?;
        account.log_in(&password).map_err(|error| {
            let failure = Failure::new(format!("{} cannot log in: {}.", account.user, error.cause()));
            let failure = failure.next(error.remedy());
            // For a wrong password, use the exit code that stops systemd from restarting the service. Repeated attempts
            // would lock the user out.
            if error == Error::PinIncorrect { failure.code(EXIT_NO_RESTART) } else { failure }
        })?;
        accounts.push(account);
    }
    Ok(accounts)
}

fn serve(proxy: Arc<XksProxy>, address: SocketAddr) -> CommandResult {
    let failed = |error: std::io::Error| {
        let failure = Failure::new(format!("Cannot listen for KMS requests at {address}: {error}.")).next(
            "specify another address with --address; ports below 1024 need CAP_NET_BIND_SERVICE, which the \
             systemd unit grants.",
        );
        Failure::from(classify_bind_failure(failure.into(), &error))
    };
    let listener = strongroom_server::tcp::bind(address, false).map_err(failed)?;
    let local_address =
        listener.set_nonblocking(true).and_then(|()| listener.local_addr()).map_err(failed)?;
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    // Start one thread per CPU. Each thread handles its own connections, so that no thread has to wake another.
    for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
        let (runtime, listener) = (build_runtime().map_err(failed)?, listener.try_clone().map_err(failed)?);
        let (proxy, permits) = (Arc::clone(&proxy), Arc::clone(&permits));
        std::thread::spawn(move || runtime.block_on(proxy.listen(listener, permits)));
    }
    let writer = Arc::clone(&proxy);
    std::thread::spawn(move || writer.access_log.run_flush_loop());
    let ended = build_runtime().map_err(failed)?.block_on(async {
        let announce = || {
            drop(writeln!(std::io::stdout(), "strongroom kms serve: KMS connects to https://{local_address}"))
        };
        crate::signals::run_until_signal(announce, std::future::pending()).await?;
        proxy.shut_down().await;
        Ok(())
    });
    proxy.access_log.flush();
    proxy.accounts.iter().for_each(XksAccount::close);
    ended.map(|()| Output::silent()).map_err(failed)
}
