//! Stubs for Unix sockets, which are not supported on Windows. A Windows client can only use tokens on other hosts.

use std::io::{Error, ErrorKind, Result};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

pub fn open(_: &Path, _: Duration) -> Result<TcpStream> {
    Err(Error::new(ErrorKind::Unsupported, "Unix socket services are not supported on Windows"))
}

pub(crate) fn check_peer_account(_: &TcpStream, _: &str) -> Result<()> {
    Err(ErrorKind::Unsupported.into())
}
