//! Tells `cluster migrate` whether another host already runs the managed etcd.

use super::tls::connect_anonymous;
use strongroom_base::error::{Error, Result};
use strongroom_model::Id;
use strongroom_model::config::Address;
use strongroom_server::host_connections::{HostProtocol, peer_server_name};
use strongroom_server::listeners::build_runtime;
use tokio::task::JoinSet;

/// Returns one of these addresses at which a service speaks the peer protocol for the token. The service is not
/// authenticated, so the answer may only guard against a mistake. Must not be called in a tokio runtime.
pub fn find_managed_host(token: Id, addresses: &[Address]) -> Result<Option<Address>> {
    let probe = async |address: Address, name: String| {
        connect_anonymous(address.host()?, &name, HostProtocol::Peer).await.ok().map(|_| address)
    };
    let runtime = build_runtime();
    let runtime = runtime.map_err(|error| Error::GeneralError.because(error))?;
    let found = runtime.block_on(async {
        let mut probes: JoinSet<_> = addresses
            .iter()
            .map(|address| probe(address.clone(), peer_server_name(token, Id::NONE)))
            .collect();
        while let Some(probed) = probes.join_next().await {
            if let Ok(Some(address)) = probed {
                return Some(address);
            }
        }
        None
    });
    // A name lookup may still be running.
    runtime.shutdown_background();
    Ok(found)
}
