//! Binds TCP ports, and decides which address families the wildcard address `[::]` stands for.

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;

/// The same as that of [`TcpListener::bind`].
const BACKLOG: i32 = 128;

/// The address families in which a port accepts connections.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Families {
    Ipv4,
    Ipv6,
    Both,
}

impl Families {
    /// Returns the families of the port that [`bind`] opens on this machine.
    pub fn of_listener(address: SocketAddr, is_dual_stack: bool) -> Families {
        if address.ip() != Ipv6Addr::UNSPECIFIED {
            return Families::of_address(address.ip());
        }
        match create_ipv6_socket().and_then(sockopt::ipv6_v6only) {
            Err(rustix::io::Errno::AFNOSUPPORT) => Families::Ipv4,
            Ok(true) if !is_dual_stack => Families::Ipv6,
            _ => Families::Both,
        }
    }

    pub fn of_address(address: IpAddr) -> Families {
        if address.to_canonical().is_ipv4() { Families::Ipv4 } else { Families::Ipv6 }
    }
}

/// Listens on an address. `[::]` stands for `0.0.0.0` on a kernel without IPv6. Elsewhere it includes IPv4 if
/// `is_dual_stack` is set, or `net.ipv6.bindv6only` is not.
pub fn bind(address: SocketAddr, is_dual_stack: bool) -> io::Result<TcpListener> {
    match Families::of_listener(address, is_dual_stack) {
        Families::Ipv4 if address.ip().is_unspecified() => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port()))
        }
        Families::Both if is_dual_stack => {
            let socket = create_ipv6_socket()?;
            sockopt::set_ipv6_v6only(&socket, false)?;
            sockopt::set_socket_reuseaddr(&socket, true)?;
            rustix::net::bind(&socket, &address)?;
            rustix::net::listen(&socket, BACKLOG)?;
            Ok(socket.into())
        }
        _ => TcpListener::bind(address),
    }
}

fn create_ipv6_socket() -> rustix::io::Result<OwnedFd> {
    socket_with(AddressFamily::INET6, SocketType::STREAM, SocketFlags::CLOEXEC, None)
}
