//! Tests of relays that talk to each other over TLS.

use super::link::MAX_INBOUND_TUNNELS;
use super::message::{self, EtcdSocket, Introduction, PeerRequest, PeerStanding, Update};
use super::test_hosts::{
    GENERATION, Host, create_hosts, echoes, open_tunnel, replicate, wait_until, wait_until_closed,
};
use super::tls::Identity;
use crate::layout::connect_socket;
use crate::report::Generation;
use strongroom_protocol::trust::TrustedHosts;
use strongroom_replication::member_records;
use strongroom_store::ReadRecords;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

async fn start_hosts<const N: usize>() -> [Host; N] {
    let hosts = create_hosts().await;
    for host in &hosts {
        host.start().await;
    }
    hosts
}

/// Sends a host one update, and returns its response.
async fn exchange(host: &Host, identity: &Identity, update: Update) -> Update {
    let mut stream = host.connect_as(identity).await;
    message::send(&mut stream, &PeerRequest::Exchange(Box::new(update))).await.unwrap();
    message::receive(&mut stream).await.unwrap()
}

async fn wait_until_left(host: &Host) {
    let has_left = async || host.peers().is_removed() && !host.token.is_leaving_cluster().unwrap();
    wait_until("the host has left, and has erased its key", has_left).await;
}

#[tokio::test]
async fn tunnels_carry_bytes_between_hosts_of_one_generation() {
    let [a, b] = start_hosts().await;
    let mut client = open_tunnel(&a.layout.voter_socket(b.id)).await;
    let mut peer = open_tunnel(&a.layout.peer_socket(b.id)).await;
    let sent: Vec<u8> = (0..1_000_000_u32).map(|number| (number % 251) as u8).collect();
    let ((mut from, mut to), mut received) = (peer.split(), vec![0; sent.len()]);
    tokio::try_join!(to.write_all(&sent), from.read_exact(&mut received)).unwrap();
    assert!(sent == received);

    // The host's own etcd now serves its clients.
    a.report.send_modify(|report| report.has_leader = true);
    wait_until_closed(&mut client).await;
    assert!(echoes(&mut peer).await);

    let next = Generation { number: 2, nonce: 0 };
    b.report.send_modify(|report| report.generation = Some(next));
    wait_until_closed(&mut peer).await;
    wait_until("the voter's socket is gone", async || !a.layout.voter_socket(b.id).exists()).await;
    let refusal = b.request_tunnel(&a.identity(), EtcdSocket::Peer, GENERATION).await.unwrap_err();
    assert!(refusal.contains("different generations"), "{refusal}");
    a.report.send_modify(|report| report.generation = Some(next));
    open_tunnel(&a.layout.peer_socket(b.id)).await;
}

async fn wait_until_dialled(from: &Host, to: &Host) {
    let has_dialled =
        async || from.peers().0.link(to.id).is_some_and(|link| link.state.lock().connected_to.is_some());
    wait_until("the host has connected to the other", has_dialled).await;
}

fn is_fenced(host: &Host) -> bool {
    host.token.store().unwrap().local_value("write-fence").unwrap().is_some()
}

#[tokio::test]
async fn drain_waits_for_the_connection_to_a_host_that_responds() {
    let [a, b] = start_hosts().await;
    wait_until_dialled(&a, &b).await;
    let (peers, link) = (a.peers(), a.peers().0.link(b.id).unwrap());
    let address = link.state.lock().connected_to.take();
    tokio::join!(biased; peers.drain(b.id), async { link.state.lock().connected_to = address });
    assert!(is_fenced(&b));
}

#[tokio::test]
async fn quarantined_host_neither_drains_nor_is_drained() {
    let [a, b] = start_hosts().await;
    tokio::join!(wait_until_dialled(&a, &b), wait_until_dialled(&b, &a));
    a.peers().0.counters.lock().witnesses.insert(b.id);
    assert!(!a.peers().drain(b.id).await && !b.peers().drain(a.id).await);
    assert!(!is_fenced(&a) && !is_fenced(&b));
    a.peers().acknowledge_revert(&[b.id].into());
    a.peers().drain(b.id).await;
    assert!(is_fenced(&b));
}

#[tokio::test]
async fn unknown_key_and_removed_member_get_no_tunnel() {
    let [a, b, c] = create_hosts().await;
    a.start().await;
    let (member, unknown) = (b.identity(), Host::found().await.identity());
    let mut tunnel = a.request_tunnel(&member, EtcdSocket::Client, GENERATION).await.unwrap();
    assert!(echoes(&mut tunnel).await);
    a.remove(&b);
    a.peers().refresh().await;
    assert!(!echoes(&mut tunnel).await);
    for identity in [&member, &unknown] {
        for socket in [EtcdSocket::Peer, EtcdSocket::Client] {
            let refusal = a.request_tunnel(identity, socket, GENERATION).await.unwrap_err();
            assert!(refusal.contains("only members"), "{refusal}");
        }
    }
    let response = exchange(&a, &unknown, Update::default()).await;
    assert_eq!(response, Update { list_number: response.list_number, ..Update::default() });

    // The removed host still holds c for a member, and itself too.
    b.remove(&c);
    let notice = member_records::encode_removal_notice(b.token, c.id).unwrap().unwrap();
    let update =
        Update { standing: PeerStanding::Member, removals: vec![(c.id, notice)], ..Update::default() };
    let response = exchange(&a, &member, update.clone()).await;
    assert_eq!((response.standing, response.removals.len()), (PeerStanding::Removed, 1));
    assert!(response.report.is_none() && response.addresses.is_empty() && response.members.is_empty());
    // Nor does its notice count when a member passes it on.
    exchange(&a, &c.identity(), update).await;
    assert!(a.has_member(&c));
}

#[tokio::test]
async fn one_member_cannot_introduce_a_host_by_itself() {
    let [a, b, c] = create_hosts().await;
    a.start().await;
    let new = b.admit().await;
    let introduce = async || {
        let (lists, record) =
            (new.token.directory().unwrap().lists, member_records::encode_own_record(new.token));
        let introduction = Some(Introduction { lists, record: record.unwrap() });
        exchange(&a, &new.identity(), Update { introduction, ..Update::default() }).await.standing
    };
    replicate(&[&b, &new]);
    assert_eq!((introduce().await, a.has_member(&new)), (PeerStanding::Unknown, false));
    replicate(&[&b, &c, &new]);
    assert_eq!((introduce().await, a.has_member(&new)), (PeerStanding::Member, true));
}

#[tokio::test]
async fn member_cannot_open_unlimited_tunnels_or_crowd_out_another() {
    let [a, b, c] = create_hosts().await;
    a.start().await;
    let (greedy, mut tunnels) = (b.identity(), Vec::new());
    while tunnels.len() < MAX_INBOUND_TUNNELS {
        tunnels.push(a.request_tunnel(&greedy, EtcdSocket::Peer, GENERATION).await.unwrap());
    }
    let refusal = a.request_tunnel(&greedy, EtcdSocket::Client, GENERATION).await.unwrap_err();
    assert!(refusal.contains("too many tunnels"), "{refusal}");
    assert!(echoes(&mut a.request_tunnel(&c.identity(), EtcdSocket::Peer, GENERATION).await.unwrap()).await);
    tunnels.pop();
    let is_free = async || a.request_tunnel(&greedy, EtcdSocket::Peer, GENERATION).await.is_ok();
    wait_until("a closed tunnel no longer counts", is_free).await;
}

/// The kernels acknowledge all bytes here, so no TCP timeout can end the old connections.
#[tokio::test]
async fn silent_partition_closes_the_tunnels_and_healing_opens_new_ones() {
    let [a, b] = start_hosts().await;
    let mut tunnel = open_tunnel(&a.layout.peer_socket(b.id)).await;
    let inbound = b.peers().0.link(a.id).unwrap();
    a.is_reachable.send_replace(false);
    b.is_reachable.send_replace(false);
    wait_until_closed(&mut tunnel).await;
    let is_released = async || inbound.inbound_tunnels.permits.available_permits() == MAX_INBOUND_TUNNELS;
    wait_until("the other end has closed the tunnel too", is_released).await;
    wait_until("neither host responds", async || !a.is_connected_to(&b) && !b.is_connected_to(&a)).await;
    assert!(!echoes(&mut connect_socket(&a.layout.peer_socket(b.id)).await.unwrap()).await);
    a.is_reachable.send_replace(true);
    b.is_reachable.send_replace(true);
    open_tunnel(&a.layout.peer_socket(b.id)).await;
}

#[tokio::test]
async fn removal_reaches_all_hosts_without_etcd() {
    let [a, b, c] = start_hosts().await;
    wait_until("the hosts are connected", async || a.is_connected_to(&b) && a.is_connected_to(&c)).await;
    let mut tunnel = open_tunnel(&c.layout.peer_socket(b.id)).await;
    open_tunnel(&a.layout.peer_socket(b.id)).await;
    open_tunnel(&a.layout.peer_socket(c.id)).await;
    a.remove(&c);
    a.peers().announce_removals().await;
    assert!(!b.has_member(&c) && c.token.was_removed_from_cluster().unwrap());
    assert!(b.token.store().unwrap().is_awaiting_replication(c.id).unwrap());
    wait_until_closed(&mut tunnel).await;
    wait_until_left(&c).await;
}

#[tokio::test]
async fn copy_tells_no_host_to_leave() {
    let [copy, b, c] = create_hosts().await;
    copy.start().await;
    let set_verdict = |of: &Host| copy.peers().0.link(of.id).unwrap().state.lock().sees_original = true;
    let count_notices = async || exchange(&copy, &c.identity(), Update::default()).await.removals.len();
    set_verdict(&c);
    copy.remove(&c);
    copy.peers().refresh().await;
    assert_eq!(count_notices().await, 1, "the removed host's own verdict must not count");
    set_verdict(&b);
    assert_eq!(count_notices().await, 0);
}

#[tokio::test]
async fn host_ignores_its_removal_by_a_copy_while_the_original_is_connected() {
    let [a, b] = create_hosts().await;
    b.start().await;
    a.remove(&b);
    let removals = vec![(b.id, member_records::encode_removal_notice(a.token, b.id).unwrap().unwrap())];
    let (identity, notice) =
        (a.identity(), Update { standing: PeerStanding::Removed, removals, ..Update::default() });
    let is_obeyed = async || {
        exchange(&b, &identity, notice.clone()).await;
        b.peers().is_removed()
    };

    let mut original = b.connect_as(&identity).await;
    let report = Update { standing: PeerStanding::Member, report: Some(<_>::default()), ..Update::default() };
    message::send(&mut original, &PeerRequest::Exchange(Box::new(report))).await.unwrap();
    message::receive::<Update>(&mut original).await.unwrap();
    assert!(!is_obeyed().await);
    drop(original);
    wait_until("the copy has replaced the original", is_obeyed).await;
}

#[tokio::test]
async fn clients_can_follow_the_removal_from_two_hosts_to_one() {
    let [a, b] = start_hosts().await;
    let before = a.token.member_list().unwrap();
    let client = TrustedHosts { number: before.number, keys: before.hosts };
    open_tunnel(&a.layout.peer_socket(b.id)).await;
    a.remove(&b);
    assert_eq!(client.follow([&a.token.directory().unwrap()]), client);
    a.peers().announce_removals().await;
    let own = a.token.host_identity().unwrap().unwrap().public;
    assert_eq!(client.follow([&a.token.directory().unwrap()]).keys, [own]);
    wait_until_left(&b).await;
}

/// Returns a host that was away while all others were replaced, the first of those, and the two new members.
async fn replace_all_but_one() -> [Host; 4] {
    let [a, b, away] = create_hosts().await;
    let d = a.admit().await;
    replicate(&[&a, &b, &d]);
    let e = a.admit().await;
    replicate(&[&a, &b, &d, &e]);
    d.remove(&a);
    replicate(&[&b, &d, &e]);
    d.remove(&b);
    replicate(&[&b, &d, &e]);
    let leaving = b.token.sign_list_of_remaining_members().unwrap().unwrap();
    d.token.accept_leaving_signature(&leaving).unwrap();
    replicate(&[&d, &e]);
    [away, a, d, e]
}

#[tokio::test]
async fn host_that_was_away_learns_the_new_members_from_them() {
    let [away, _a, d, e] = replace_all_but_one().await;
    for host in [&away, &d, &e] {
        host.start().await;
    }
    let is_current = async || away.token.member_list().unwrap() == d.token.member_list().unwrap();
    wait_until("the host has the present members", is_current).await;
    open_tunnel(&away.layout.voter_socket(d.id)).await;
    open_tunnel(&e.layout.peer_socket(away.id)).await;
}

#[tokio::test]
async fn tombstone_of_an_unknown_member_may_arrive_after_the_member_lists() {
    let [a, away] = create_hosts().await;
    let c = a.admit().await;
    a.remove(&c);
    replicate(&[&a]);
    away.copy_records_if(&a, |id| id != c.id);
    away.start().await;
    assert_eq!(away.peers().0.roster().list.number, 2);
    away.copy_records_if(&a, |id| id == c.id);
    away.peers().refresh().await;
    assert_eq!(away.peers().0.roster().list.number, 4);
}

#[tokio::test]
async fn host_that_has_moved_finds_a_successor_at_an_old_address() {
    let [away, a, d, _e] = replace_all_but_one().await;
    // The members know only the old address, at which nothing answers.
    let moved = Host::found().await;
    away.publish_address(moved.address);
    away.start().await;
    away.take_over_port(&moved);
    away.is_reachable.send_replace(false);
    d.start().await;
    d.take_over_port(&a);
    open_tunnel(&d.layout.peer_socket(away.id)).await;
    open_tunnel(&away.layout.peer_socket(d.id)).await;
}

#[tokio::test]
async fn removed_host_learns_of_its_removal_from_a_member_that_it_never_knew() {
    let [away, a, d, _e] = replace_all_but_one().await;
    d.remove(&away);
    d.start().await;
    d.take_over_port(&a);
    away.start().await;
    wait_until("the host knows of its removal", async || away.peers().is_removed()).await;
    assert!(away.token.was_removed_from_cluster().unwrap());
}

#[tokio::test]
async fn of_two_hosts_that_remove_each_other_a_third_follows_only_one() {
    let [a, b, c] = create_hosts().await;
    a.remove(&b);
    b.remove(&a);
    for host in [&a, &b, &c] {
        host.start().await;
    }
    wait_until("one host leaves", async || a.peers().is_removed() || b.peers().is_removed()).await;
    let (winner, loser) = if a.peers().is_removed() { (&b, &a) } else { (&a, &b) };
    assert!(c.has_member(winner) && !c.has_member(loser));
    open_tunnel(&winner.layout.peer_socket(c.id)).await;
    assert!(!winner.peers().is_removed());
}

#[tokio::test]
async fn two_hosts_that_remove_each_other_both_continue() {
    let [a, b] = start_hosts().await;
    open_tunnel(&a.layout.peer_socket(b.id)).await;
    // No task of the relays runs between these two lines.
    a.remove(&b);
    b.remove(&a);
    let has_given_up = async || a.peers().0.links().is_empty() || b.peers().0.links().is_empty();
    wait_until("a host stops dialling the other", has_given_up).await;
    assert!(!a.token.was_removed_from_cluster().unwrap() && !b.token.was_removed_from_cluster().unwrap());
}
