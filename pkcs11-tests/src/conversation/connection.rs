//! The connections of a conversation: Unix sockets, TCP, and TLS with a fixed Ed25519 key.

use super::Outcome;
use super::pattern::to_bytes;
use crate::host_tls;
use crate::wait::WAIT_TIMEOUT;
use rustls::pki_types::{PrivatePkcs8KeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConnection, StreamOwned};
use serde_json::Value;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

/// The key pair of RFC 8032 §7.1, test 1. The private key is in PKCS#8.
const PRIVATE_KEY: &str =
    "0x302e020100300506032b6570042204209d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60";
pub(super) const PUBLIC_KEY: &str = "0xd75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a";

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

pub(super) enum Connection {
    Unix(UnixStream),
    Tcp(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

fn connect_tcp(address: &str) -> Outcome<TcpStream> {
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(stream)
}

impl Connection {
    pub(super) fn unix(path: &Path) -> Outcome<Connection> {
        let stream = UnixStream::connect(path)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(Connection::Unix(stream))
    }

    pub(super) fn tcp(address: &str) -> Outcome<Connection> {
        connect_tcp(address).map(Connection::Tcp)
    }

    /// The options are the server's `name`, and optionally `alpn` and a `certificate` for [`PUBLIC_KEY`].
    pub(super) fn tls(address: &str, options: &Value) -> Outcome<Connection> {
        let builder = host_tls::builder();
        let mut config = match options.get("certificate") {
            Some(certificate) => {
                let key = PrivatePkcs8KeyDer::from(to_bytes(&PRIVATE_KEY.into()));
                let key = rustls::crypto::ring::sign::any_eddsa_type(&key)?;
                let identity = CertifiedKey::new(vec![to_bytes(certificate).into()], key);
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
            None => builder.with_no_client_auth(),
        };
        let alpn = options.get("alpn").map(to_bytes);
        config.alpn_protocols.extend(alpn.clone());
        let name = ServerName::try_from(options["name"].as_str().expect("a server name").to_owned())?;
        let (mut tls, mut stream) = (ClientConnection::new(Arc::new(config), name)?, connect_tcp(address)?);
        tls.complete_io(&mut stream)?;
        if tls.alpn_protocol() != alpn.as_deref() {
            return Err("the host has not accepted the ALPN protocol".into());
        }
        Ok(Connection::Tls(Box::new(StreamOwned::new(tls, stream))))
    }

    fn stream(&mut self) -> &mut dyn Stream {
        match self {
            Connection::Unix(stream) => stream,
            Connection::Tcp(stream) => stream,
            Connection::Tls(stream) => stream,
        }
    }

    /// Exports 32 bytes of keying material (RFC 8446 §7.5).
    pub(super) fn export(&self, label: &[u8]) -> Outcome<[u8; 32]> {
        let Connection::Tls(stream) = self else { panic!("this is not a TLS connection") };
        Ok(stream.conn.export_keying_material([0; 32], label, None)?)
    }

    pub(super) fn write(&mut self, bytes: &[u8]) -> Outcome {
        self.stream().write_all(bytes)?;
        Ok(self.stream().flush()?)
    }

    pub(super) fn end_writing(&self) -> Outcome {
        let Connection::Unix(stream) = self else { panic!("this is not a Unix socket") };
        Ok(stream.shutdown(Shutdown::Write)?)
    }

    pub(super) fn read(&mut self, length: usize) -> Outcome<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.stream().read_exact(&mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn read_frame(&mut self) -> Outcome<Vec<u8>> {
        let mut length = [0; 4];
        self.stream().read_exact(&mut length)?;
        self.read(u32::from_le_bytes(length) as usize)
    }

    pub(super) fn read_to_end(&mut self) -> Outcome<Vec<u8>> {
        let mut bytes = Vec::new();
        self.stream().read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}
