//! `strongroom cluster reconnect`: tells this host's service where other members are now.

use crate::Run;
use crate::cluster::membership::etcd_config;
use crate::context::Context;
use crate::output::{CommandResult, Failure, Output};
use serde_json::json;
use strongroom_admin::cluster::managed_etcd::build_control_error;
use strongroom_daemon::setup::parse_advertised_address;
use strongroom_managed::control::{ControlClient, ControlError};
use strongroom_model::config::Address;

/// Reunite hosts that have all moved to new addresses. Needs no login.
///
/// First give each host its new address with `cluster create --advertise`. Then run this on one of them. The hosts prove
/// their keys and sign their own addresses, so a wrong address changes nothing.
#[derive(clap::Args)]
pub(crate) struct Reconnect {
    /// Where the other hosts are now. One address is enough for hosts that already reach each other.
    #[arg(required = true, value_name = "HOST:PORT", value_parser = parse_advertised_address)]
    addresses: Vec<Address>,
}

impl Run for Reconnect {
    fn run(&self, context: &mut Context) -> CommandResult {
        let etcd = etcd_config(context)?;
        let managed = etcd.managed().ok_or_else(|| {
            Failure::new("This cluster has an external etcd, so its hosts do not connect to each other.")
                .hint("if etcd has moved, correct `endpoints` in [slot.cluster], and restart the agent.")
        })?;
        let control = ControlClient::of_token(&managed.token);
        let (mut lines, mut connected, mut errors) = (Vec::new(), Vec::new(), Vec::new());
        for address in &self.addresses {
            match control.reconnect(&address.to_string()) {
                Ok(host) if host.responds && host.error.is_none() => {
                    lines.push(format!("Connected to {} at {address}.", host.name));
                    connected.push(host.name);
                }
                Ok(host) => errors.push(format!(
                    "{} answers at {address}, but not at the address that it publishes, {}.",
                    host.name,
                    host.address.as_deref().unwrap_or("which is not known")
                )),
                Err(ControlError::Failed(reason)) => {
                    errors.push(format!("No member was found at {address}: {reason}."))
                }
                Err(error) => return Err(build_control_error(error)),
            }
        }
        let peers = control.view().map_err(build_control_error)?.peers.into_iter();
        let silent: Vec<String> = peers.filter(|peer| !peer.responds).map(|peer| peer.name).collect();
        if !silent.is_empty() {
            lines.push(format!(
                "No response yet from {}. Name the address of each host that has moved.",
                silent.join(", ")
            ));
        }
        let output =
            Output::message(lines.join("\n"), json!({ "connected": connected, "not_responding": silent }));
        if errors.is_empty() {
            return Ok(output);
        }
        Err(Failure::new(errors.join(" "))
            .hint(
                "check the address, and that the service runs there. On that host, `strongroom cluster create \
                 --advertise ADDRESS` changes the address that it publishes.",
            )
            .with_output(output))
    }
}
