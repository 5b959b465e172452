//! The mock KMS's HTTP client: persistent TLS connections to the proxy, and its responses.

use super::{Certificates, Request};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion};
use serde_json::Value;
use std::borrow::Cow;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// KMS's TLS client configuration. It trusts only the test's CA.
#[derive(Clone)]
pub struct KmsConnector {
    config: Arc<ClientConfig>,
    address: SocketAddr,
}

impl KmsConnector {
    /// Creates a TLS connector for the XKS proxy at `address`. `client` names the client certificate, if any.
    /// `versions` lists the allowed TLS versions.
    pub fn new(
        address: SocketAddr,
        certificates: &Certificates,
        client: Option<&str>,
        versions: &[&'static SupportedProtocolVersion],
    ) -> KmsConnector {
        let mut roots = RootCertStore::empty();
        let root = CertificateDer::from_pem_file(certificates.path("ca.pem")).expect("the CA");
        roots.add(root).expect("a root");
        let provider = crate::host_tls::classical_provider();
        let config = ClientConfig::builder_with_provider(provider).with_protocol_versions(versions);
        let config = config.expect("versions").with_root_certificates(roots);
        let config = match client {
            None => config.with_no_client_auth(),
            Some(name) => {
                let file = |ending: &str| certificates.path(&format!("{name}.{ending}"));
                let chain = CertificateDer::pem_file_iter(file("pem")).expect("a certificate");
                let chain = chain.collect::<std::result::Result<_, _>>().expect("certificates");
                let key = PrivateKeyDer::from_pem_file(file("key")).expect("a key");
                config.with_client_auth_cert(chain, key).expect("a pair")
            }
        };
        KmsConnector { config: Arc::new(config), address }
    }

    /// Connects and completes the TLS handshake.
    pub fn connect(&self) -> Result<Connection> {
        let tcp = TcpStream::connect(self.address)?;
        tcp.set_nodelay(true)?;
        tcp.set_read_timeout(Some(Duration::from_secs(30)))?;
        let name = ServerName::try_from(Certificates::HOST).expect("a name");
        let tls = ClientConnection::new(Arc::clone(&self.config), name).map_err(Error::other)?;
        let mut stream = StreamOwned::new(tls, tcp);
        while stream.conn.is_handshaking() {
            stream.conn.complete_io(&mut stream.sock)?;
        }
        let host = format!("{}:{}", Certificates::HOST, self.address.port());
        Ok(Connection { stream, host, received: Vec::new() })
    }
}

pub struct Connection {
    pub stream: StreamOwned<ClientConnection, TcpStream>,
    /// The value of the `host` header.
    pub host: String,
    /// Buffered bytes that belong to the next response.
    received: Vec<u8>,
}

#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    /// The status line and the headers, in lower case.
    pub head: String,
    pub body: Vec<u8>,
}

impl Connection {
    /// Sends a request and waits for its response. The connection stays open.
    pub fn request(&mut self, request: &Request) -> HttpResponse {
        self.try_request(request)
            .unwrap_or_else(|error| panic!("{} {}: {error}", request.method, request.path))
    }

    pub fn try_request(&mut self, request: &Request) -> Result<HttpResponse> {
        self.send(&request.bytes(&self.host))?;
        self.read_response()
    }

    pub fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes)?;
        self.stream.flush()
    }

    pub fn read_response(&mut self) -> Result<HttpResponse> {
        let end = loop {
            match self.received.windows(4).position(|window| window == b"\r\n\r\n") {
                Some(end) => break end + 4,
                None => self.receive()?,
            }
        };
        let head = String::from_utf8_lossy(&self.received[..end]).to_lowercase();
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
        let length = head.lines().find_map(|line| line.strip_prefix("content-length:")).expect("a length");
        let length: usize = length.trim().parse().expect("a number");
        while self.received.len() < end + length {
            self.receive()?;
        }
        let rest = self.received.split_off(end + length);
        let body = std::mem::replace(&mut self.received, rest).split_off(end);
        Ok(HttpResponse { status, head, body })
    }

    fn receive(&mut self) -> Result<()> {
        let mut bytes = [0; 16384];
        match self.stream.read(&mut bytes)? {
            0 => Err(ErrorKind::UnexpectedEof.into()),
            length => {
                self.received.extend_from_slice(&bytes[..length]);
                Ok(())
            }
        }
    }
}

impl HttpResponse {
    /// Asserts status 200 and returns the JSON body.
    pub fn expect_ok(&self) -> Value {
        assert_eq!(self.status, 200, "{}", self.body_preview());
        self.json()
    }

    /// Asserts that the response is an error in the format that KMS expects. Returns its status and error name.
    pub fn error(&self) -> (u16, String) {
        let json = self.json();
        let message = json["errorMessage"].as_str().unwrap_or_default();
        assert!(
            message.len() < 512 && message.bytes().all(|byte| (b' '..=b'~').contains(&byte)),
            "{message:?}"
        );
        let name = json["errorName"].as_str().unwrap_or_else(|| panic!("no error: {}", self.body_preview()));
        (self.status, name.to_owned())
    }

    pub fn json(&self) -> Value {
        let text = || self.body_preview();
        assert!(self.head.contains("content-type: application/json"), "{}{}", self.head, text());
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}{}", self.head, text()))
    }

    /// Returns the start of the body, for assertion messages.
    fn body_preview(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.body[..self.body.len().min(300)])
    }
}
