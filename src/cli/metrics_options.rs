//! The options that make a service export metrics.

use crate::output::{Failure, usage};
use std::net::SocketAddr;
use strongroom_base::hint::hint;
use strongroom_model::config::parse_listen_address;

#[derive(clap::Args)]
pub(crate) struct MetricsOptions {
    /// Serve /metrics, /health and /ready over HTTP at this address [default: `metrics` of the configuration].
    #[arg(long, value_name = "ADDRESS", value_parser = parse_listen_address)]
    metrics: Option<SocketAddr>,
    /// Allow a metrics address that other machines can reach.
    #[arg(long, requires = "metrics")]
    metrics_from_network: bool,
}

impl MetricsOptions {
    /// Returns the address at which to serve metrics: `--metrics`, or else `configured`. `None` disables metrics. Fails
    /// if `--metrics` is not a loopback address and `--metrics-from-network` is not set.
    pub(crate) fn address(&self, configured: Option<SocketAddr>) -> Result<Option<SocketAddr>, Failure> {
        let Some(address) = self.metrics else { return Ok(configured) };
        if !address.ip().is_loopback() && !self.metrics_from_network {
            let port = address.port();
            return Err(usage!("{address} can be reached from other machines.").hint(hint!(
                "choose a loopback address, such as 127.0.0.1:{port}, or add --metrics-from-network.",
                port
            )));
        }
        Ok(Some(address))
    }
}
