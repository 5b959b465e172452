//! `strongroom kms serve`: logs the users in, and serves requests from AWS KMS until it is stopped.

use super::unit;
use crate::context::Context;
use crate::kms::password::Password;
use crate::output::{self, Answer, Failure, Outcome};
use crate::service::metrics;
use crate::service::{TypedOptions, UnitCommand, misconfigured};
use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use strongroom_base::error::Error;
use strongroom_model::config::{KmsAllowed, KmsConfig, SlotConfig, parse_listen_address, variable};
use strongroom_server::newcomers::Newcomers;
use strongroom_server::supervision::{STAYS_DOWN, bind_failure};
use strongroom_server::{undumpable, usable_memory};
use strongroom_token::cluster::sync::cluster_sync;
use strongroom_token::session::application::Host;
use strongroom_xks::accounts::Account;
use strongroom_xks::http::{CONNECTIONS, NEWCOMER_COST, Proxy};
use strongroom_xks::journal::Journal;
use strongroom_xks::tls::Tls;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;

/// Answer KMS over HTTPS, until SIGTERM.
///
/// Serves the key stores of the users in [[kms.user]] of the configuration, or of the user who acts. Writes a line of JSON
/// for each request to standard output.
#[derive(clap::Args)]
pub struct Serve {
    #[command(flatten)]
    typed: TypedOptions,
    /// Where KMS connects [default: as the configuration says, or 0.0.0.0:443].
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    address: Option<SocketAddr>,
    /// The server's certificate and those up to its CA, as PEM.
    #[arg(long, value_name = "FILE")]
    certificate: Option<PathBuf>,
    /// The certificate's key, as PEM.
    #[arg(long, value_name = "FILE")]
    private_key: Option<PathBuf>,
    /// Ask for client certificates of the CAs in this file.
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

    pub fn run(&self, context: &mut Context) -> Outcome {
        let config = self.config(context).map_err(misconfigured)?;
        if self.print_unit {
            let command = UnitCommand::repeat(context, &["kms", "serve"], &self.typed)?;
            return Ok(Answer::text(unit::text(context, &config, &command)?));
        }
        undumpable::begin()?;
        let memory = usable_memory(context.config()?.service.memory_mib);
        let tls = Tls::new(&config)?;
        // The slot's `defaults` apply to PKCS#11 programs, not to the proxy.
        let slot = SlotConfig { defaults: None, ..context.slot().map_err(misconfigured)? };
        if config.users.is_empty() {
            // The token's disk may be mounted late, so this failure is worth a retry.
            context.ready_token()?;
        }
        // Without [[kms.user]] this logs in, and retries with a wrong password would lock the user.
        let people = people(context, &config).map_err(misconfigured)?;
        // From here on, each user is a separate PKCS#11 application.
        context.close();
        output::log_at_once();
        let accounts = logged_in(&slot, people, &config.allowed)?;
        if slot.syncs_in_background() {
            cluster_sync().start(&slot);
        }
        let journal = Journal::new(output::print, output::service_log::is_within_limit);
        let proxy = Arc::new(Proxy::new(accounts, tls, Newcomers::within(memory, NEWCOMER_COST), journal));
        self.metrics.serve(config.metrics, proxy.numbers.clone())?;
        let served = serve(proxy, config.address);
        cluster_sync().stop();
        served
    }
}

/// The users whose key stores are served, and where their passwords come from.
fn people(context: &mut Context, config: &KmsConfig) -> Result<Vec<(String, Password)>, Failure> {
    if config.users.is_empty() {
        let person = context.crypto_user()?;
        let password = context.options.identity.clone().present_password(&person)?;
        return Ok(vec![(person.login.name.clone(), Password::Known(password))]);
    }
    let folder = variable("CREDENTIALS_DIRECTORY").map(PathBuf::from);
    let user = |user: &strongroom_model::config::KmsUser| {
        let password = match (&user.password_file, &folder) {
            (Some(path), _) => Password::File(path.clone()),
            (None, Some(folder)) => Password::Credential(folder.join(unit::credential(&user.name))),
            (None, None) => {
                let name = &user.name;
                return Err(Failure::new(format!("There is no password for {name}.")).next(format!(
                    "give the service the systemd credential {}, or name a password_file in [[kms.user]].",
                    unit::credential(name)
                )));
            }
        };
        Ok((user.name.clone(), password))
    };
    config.users.iter().map(user).collect()
}

fn logged_in(
    slot: &SlotConfig,
    people: Vec<(String, Password)>,
    allowed: &[KmsAllowed],
) -> Result<Vec<Account>, Failure> {
    // Leaked, because threads use it until the process exits.
    let host: &'static Host = Box::leak(Box::new(Host::new(vec![slot.clone()])?));
    undumpable::release_removed_logs(host.tokens());
    let mut accounts = Vec::new();
    for (user, password) in people {
        let account = Account::new(host, slot.id, (user, Box::new(password)), allowed.to_vec())?;
        let password = account.password()?;
        account.log_in(&password).map_err(|error| {
            let failure = Failure::new(format!("{} cannot log in: {}.", account.user, error.cause()));
            let failure = failure.next(error.remedy());
            // Retrying would lock the user out.
            if error == Error::PinIncorrect { failure.code(STAYS_DOWN) } else { failure }
        })?;
        accounts.push(account);
    }
    Ok(accounts)
}

fn runtime() -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

fn serve(proxy: Arc<Proxy>, address: SocketAddr) -> Outcome {
    let failed = |error: std::io::Error| {
        let failure = Failure::new(format!("Cannot listen for KMS requests at {address}: {error}.")).next(
            "name another address with --address; ports below 1024 need CAP_NET_BIND_SERVICE, which the unit file has.",
        );
        Failure::from(bind_failure(failure.into(), &error))
    };
    let listener = TcpListener::bind(address).map_err(failed)?;
    let place = listener.set_nonblocking(true).and_then(|()| listener.local_addr()).map_err(failed)?;
    let room = Arc::new(Semaphore::new(CONNECTIONS));
    // One thread per CPU, each with its own connections, so that no thread has to wake another.
    for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
        let (runtime, listener) = (runtime().map_err(failed)?, listener.try_clone().map_err(failed)?);
        let (proxy, room) = (Arc::clone(&proxy), Arc::clone(&room));
        std::thread::spawn(move || runtime.block_on(proxy.listen(listener, room)));
    }
    let writer = Arc::clone(&proxy);
    std::thread::spawn(move || writer.journal.keep_writing());
    let ended = runtime().map_err(failed)?.block_on(async {
        let (mut terminated, mut interrupted) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let _ = writeln!(std::io::stdout(), "strongroom kms serve: KMS connects to https://{place}");
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
        tokio::select! {
            _ = terminated.recv() => {}
            _ = interrupted.recv() => {}
        }
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
        proxy.finish().await;
        Ok(())
    });
    proxy.journal.write();
    proxy.accounts.iter().for_each(Account::close);
    ended.map(|()| Answer::silence()).map_err(failed)
}
