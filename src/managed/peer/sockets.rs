//! The Unix sockets at which tunnels begin: one for etcd to each other member, and one for etcd's clients to each voter
//! that is reachable.

use super::link::PeerLink;
use super::message::EtcdSocket;
use super::relay::Relay;
use super::tunnel;
use crate::layout::bind_socket;
use crate::report::HostReport;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// How often the sockets are checked. etcd could have deleted one, or a full disk may have prevented it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after `accept` has failed, as when the process has no descriptors left.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A listening socket. Dropping it deletes the socket, and leaves its tunnels open.
struct Entrance {
    path: PathBuf,
    task: JoinHandle<()>,
}

impl Drop for Entrance {
    fn drop(&mut self) {
        self.task.abort();
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Keeps the sockets in sync with the members and their reports. Never returns.
pub(super) async fn maintain(relay: Arc<Relay>) {
    for stale in std::fs::read_dir(relay.layout.voters()).into_iter().flatten().flatten() {
        let _ = std::fs::remove_file(stale.path());
    }
    let (mut changes, mut own_report) = (relay.changes.subscribe(), relay.own_report.clone());
    let (mut entrances, mut was_serving, mut has_failed) = (BTreeMap::new(), false, false);
    loop {
        let own = own_report.borrow_and_update().clone();
        // Creating or deleting a socket on a hung disk would block the thread that reports the hang.
        let result =
            if relay.disk.check_for_hang() { Ok(()) } else { update_entrances(&relay, &own, &mut entrances) };
        if let Some(error) = result.as_ref().err().filter(|_| !has_failed) {
            log::warn!(
                "cluster: a socket in {} cannot be created: {error}",
                relay.layout.directory().display()
            );
        }
        has_failed = result.is_err();
        let is_serving = own.is_voter() && own.has_leader;
        if !std::mem::replace(&mut was_serving, is_serving) && is_serving {
            // etcd's clients connect again, and prefer this host's etcd.
            relay.links().iter().for_each(|link| link.client_tunnels.close());
        }
        tokio::select! {
            () = sleep(CHECK_INTERVAL) => {}
            Ok(()) = changes.changed() => {}
            Ok(()) = own_report.changed() => {}
        }
    }
}

fn update_entrances(
    relay: &Arc<Relay>,
    own: &HostReport,
    entrances: &mut BTreeMap<PathBuf, Entrance>,
) -> std::io::Result<()> {
    let (mut wanted, is_removed) = (BTreeMap::new(), relay.roster().is_removed());
    for link in relay.links() {
        let state = link.state.lock();
        if is_removed || state.removed_at.is_some() {
            continue;
        }
        let report = state.report.as_ref().filter(|_| state.connected_to.is_some());
        if report.is_some_and(|report| report.is_voter() && report.generation == own.generation) {
            wanted.insert(relay.layout.voter_socket(link.member.id), (Arc::clone(&link), EtcdSocket::Client));
        }
        wanted.insert(relay.layout.peer_socket(link.member.id), (Arc::clone(&link), EtcdSocket::Peer));
    }
    entrances.retain(|path, _| wanted.contains_key(path) && path.symlink_metadata().is_ok());
    wanted.retain(|path, _| !entrances.contains_key(path));
    let mut result = Ok(());
    for (path, (link, socket)) in wanted {
        match bind_socket(&path) {
            Ok(listener) => {
                let task = tokio::spawn(accept_connections(Arc::clone(relay), link, socket, listener));
                entrances.insert(path.clone(), Entrance { path, task });
            }
            Err(error) => result = Err(error),
        }
    }
    result
}

async fn accept_connections(
    relay: Arc<Relay>,
    link: Arc<PeerLink>,
    socket: EtcdSocket,
    listener: UnixListener,
) {
    loop {
        let Ok((local, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_INTERVAL).await;
            continue;
        };
        let (relay, link) = (Arc::clone(&relay), Arc::clone(&link));
        tokio::spawn(async move {
            if let Err(error) = tunnel::open(&relay, &link, socket, local).await {
                log::debug!("cluster: a tunnel to {} ended: {error}", link.member.name);
            }
        });
    }
}
