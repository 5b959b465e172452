//! Fault injection for the peer connections between etcd members, with one link for each ordered pair of members.
//!
//! Each member reaches the others through its own HTTP proxy, so the proxy knows both ends of a connection. etcd takes
//! the proxy's address from its environment, but never uses a proxy for local addresses. The members therefore
//! advertise unassigned addresses (TEST-NET-1).

use crate::fault_proxy::{Direction, FaultyLink, KillTrigger};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

/// The number of etcd members in the test cluster.
pub const MEMBER_COUNT: usize = 3;
const PEER_PORT: u16 = 2380;

/// Returns the peer IP address that an etcd member advertises. The address is unassigned, so traffic to it must go
/// through the test's proxy.
pub fn address(member: usize) -> String {
    format!("192.0.2.{}", member + 1)
}

pub fn url(member: usize) -> String {
    format!("https://{}:{PEER_PORT}", address(member))
}

pub struct PeerLinks {
    /// The port of each etcd member's outgoing HTTP proxy.
    proxies: Vec<u16>,
    /// The links between etcd members, indexed by the connecting member and then by the accepting member.
    links: Vec<Vec<Arc<FaultyLink>>>,
}

impl PeerLinks {
    /// Starts one HTTP proxy for each etcd member. `ports` are the ports on which the members really listen for their
    /// peers.
    pub fn new(ports: &[u16], traffic: &Arc<KillTrigger>) -> PeerLinks {
        let links = |_| ports.iter().map(|_| Arc::new(FaultyLink::new(traffic))).collect();
        let links: Vec<Vec<Arc<FaultyLink>>> = ports.iter().map(links).collect();
        let proxies = links.iter().map(|own| start_connect_proxy(own.clone(), ports.to_vec())).collect();
        PeerLinks { proxies, links }
    }

    /// Returns the environment variables that route an etcd member's peer connections through its fault-injecting
    /// proxy.
    pub fn environment(&self, member: usize) -> [(&'static str, String); 3] {
        let proxy = format!("http://127.0.0.1:{}", self.proxies[member]);
        [("HTTPS_PROXY", proxy.clone()), ("https_proxy", proxy), ("NO_PROXY", String::new())]
    }

    fn links_between(&self, one: usize, other: usize) -> [&Arc<FaultyLink>; 2] {
        [&self.links[one][other], &self.links[other][one]]
    }

    /// Closes the connections between two members, so both see a disconnect.
    pub fn cut(&self, one: usize, other: usize) {
        self.links_between(one, other).iter().for_each(|wire| wire.cut());
    }

    /// Silently blocks all traffic from `from` to `to`, whichever of them opened the connection.
    pub fn block_direction(&self, from: usize, to: usize) {
        let [outgoing, incoming] = self.links_between(from, to);
        outgoing.hold(Direction::Request);
        incoming.hold(Direction::Response);
    }

    /// Cuts the connections between a member and all others.
    pub fn isolate(&self, member: usize) {
        (0..MEMBER_COUNT).filter(|other| *other != member).for_each(|other| self.cut(member, other));
    }

    pub fn heal(&self) {
        self.links.iter().flatten().for_each(|wire| wire.heal());
    }
}

/// Starts the HTTP CONNECT proxy for one etcd member's outgoing peer connections, and returns the proxy's port.
fn start_connect_proxy(links: Vec<Arc<FaultyLink>>, ports: Vec<u16>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("the listener's address").port();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let (links, ports) = (links.clone(), ports.clone());
            std::thread::spawn(move || {
                let Some(member) = read_connect_target(&mut client).filter(|member| *member < ports.len())
                else {
                    return;
                };
                if client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").is_ok() {
                    links[member].forward_connection(client, ports[member]);
                }
            });
        }
    });
    port
}

/// Reads a CONNECT request and returns the member that it targets.
fn read_connect_target(client: &mut TcpStream) -> Option<usize> {
    let (mut request, mut byte) = (Vec::new(), [0]);
    // Reads one byte at a time, so as not to consume the tunnelled data that follows the CONNECT request.
    while !request.ends_with(b"\r\n\r\n") {
        client.read_exact(&mut byte).ok()?;
        request.push(byte[0]);
    }
    let request = String::from_utf8(request).ok()?;
    let (host, _) = request.strip_prefix("CONNECT ")?.split_once(':')?;
    (0..MEMBER_COUNT).find(|member| address(*member) == host)
}
