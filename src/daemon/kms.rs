//! Runs the proxy for AWS KMS.

pub mod unit;

use crate::service_log;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use strongroom_base::error::Code;
use strongroom_model::config::{KmsAccessRule, KmsConfig, SlotConfig};
use strongroom_protocol::admin::report::{CommandResult, Failure, Output, failure};
use strongroom_server::listeners::build_runtime;
use strongroom_server::pending_connections::PendingConnections;
use strongroom_server::supervision::{EXIT_NO_RESTART, classify_bind_failure};
use strongroom_server::{metrics_endpoint, undumpable};
use strongroom_session::application::ApplicationHost;
use strongroom_token::replica::sync::cluster_sync;
use strongroom_xks::access_log::AccessLog;
use strongroom_xks::accounts::{LoginPasswordSource, XksAccount};
use strongroom_xks::http::{MAX_CONNECTIONS, PENDING_CONNECTION_MEMORY, XksProxy};
use strongroom_xks::tls::ReloadingTlsAcceptor;
use tokio::sync::Semaphore;

/// What the proxy needs to start.
pub struct ProxySetup {
    pub config: KmsConfig,
    pub slot: SlotConfig,
    pub tls: ReloadingTlsAcceptor,
    /// The memory that the proxy may use, in bytes.
    pub memory: u64,
    pub proxy_users: Vec<(String, Box<dyn LoginPasswordSource>)>,
}

impl ProxySetup {
    /// Serves requests until a termination signal arrives. `print` writes the access log.
    pub fn run(self, print: fn(&[u8]) -> bool) -> CommandResult {
        let ProxySetup { config, slot, tls, memory, proxy_users } = self;
        service_log::start_service_log();
        strongroom_store::become_service();
        // Leak the `ApplicationHost` deliberately, because worker threads use it until the process exits.
        let host: &'static ApplicationHost = Box::leak(Box::new(ApplicationHost::new(vec![slot.clone()])?));
        undumpable::spawn_deleted_wal_watcher(host.tokens());
        let accounts = log_in_accounts(host, &slot, proxy_users, &config.allowed)?;
        for rule in
            config.allowed.iter().filter(|rule| accounts.iter().all(|one| one.has_key_for(rule) == Ok(false)))
        {
            service_log::log_line(&format!(
                "a [[kms.allow]] table for the store {} matches no key, so it restricts nothing",
                rule.store
            ));
        }
        if slot.syncs_in_background() {
            cluster_sync().start(&slot);
        }
        let journal = AccessLog::new(print, service_log::is_within_log_rate_limit);
        let proxy = Arc::new(XksProxy::new(
            accounts,
            tls,
            PendingConnections::within(memory, PENDING_CONNECTION_MEMORY),
            journal,
        ));
        config.metrics.map(|address| metrics_endpoint::serve(address, Arc::clone(&proxy))).transpose()?;
        let served = serve(proxy, config.address);
        cluster_sync().stop();
        crate::serve::checkpoint_before_exit(host.tokens());
        served
    }
}

fn log_in_accounts(
    host: &'static ApplicationHost,
    slot: &SlotConfig,
    proxy_users: Vec<(String, Box<dyn LoginPasswordSource>)>,
    allowed: &[KmsAccessRule],
) -> Result<Vec<XksAccount>, Failure> {
    let mut accounts = Vec::new();
    for (user, password) in proxy_users {
        let account = XksAccount::new(host, slot.id, user, password, allowed.to_vec())?;
        let password = account.password()?;
        account.log_in(&password).map_err(|error| {
            error.explain(|code| {
                let failure = failure!("{} cannot log in: {}.", account.user, code.meaning());
                let failure = failure.hint(code.remedy());
                // For a wrong password, use the exit code that stops systemd from restarting the service. Repeated attempts
                // would lock the user out.
                if code == Code::PinIncorrect { failure.code(EXIT_NO_RESTART) } else { failure }
            })
        })?;
        accounts.push(account);
    }
    Ok(accounts)
}

pub fn serve(proxy: Arc<XksProxy>, address: SocketAddr) -> CommandResult {
    let failed = |error: std::io::Error| {
        let failure = failure!("Cannot listen for KMS requests at {address}: {error}.").hint(
            "specify another address with --address; ports below 1024 need CAP_NET_BIND_SERVICE, which the \
             systemd unit grants.",
        );
        classify_bind_failure(failure, &error)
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
