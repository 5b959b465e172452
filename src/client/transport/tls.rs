//! The TLS parameters that client and service share, and the client's verification of hosts.
//!
//! Both ends have Ed25519 keys and use TLS 1.3 without resumption. Mutual TLS uses pinned keys, not a CA: a client has
//! the public keys of the token's hosts, and the token has the certificate of each client. A CA's key would have to be
//! on every host, and a removed host would keep it.

use crate::transport::identity::ClientIdentity;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, DigitallySignedStruct, Error,
    SignatureScheme,
};
use std::io::{self, ErrorKind};
use std::sync::Arc;

/// An Ed25519 public key.
pub type PublicKey = [u8; 32];

/// The DER bytes that precede an Ed25519 key in its SubjectPublicKeyInfo (RFC 8410 §4).
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

pub fn encode_spki(key: &PublicKey) -> Vec<u8> {
    [&SPKI_PREFIX[..], key].concat()
}

pub(crate) fn decode_spki(info: &[u8]) -> Option<PublicKey> {
    info.strip_prefix(&SPKI_PREFIX)?.try_into().ok()
}

/// The server name (SNI) that selects a slot. Each token of a service has a separate key and separate clients.
fn server_name_for_slot(slot: u64) -> String {
    format!("slot-{slot}")
}

/// Parses the slot ID from a server name (SNI).
pub fn slot_from_server_name(name: &str) -> Option<u64> {
    name.strip_prefix("slot-")?.parse().ok()
}

pub fn provider() -> Arc<CryptoProvider> {
    let cipher_suites = vec![ring::cipher_suite::TLS13_AES_256_GCM_SHA384];
    Arc::new(CryptoProvider { cipher_suites, ..ring::default_provider() })
}

pub const SIGNATURE_SCHEME: SignatureScheme = SignatureScheme::ED25519;

/// Verifies the peer's handshake signature with the key in its certificate.
pub fn verify_handshake_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = ring::default_provider().signature_verification_algorithms;
    rustls::crypto::verify_tls13_signature(message, certificate, signature, &algorithms)
}

/// Creates a TLS client connection that trusts only the server public keys in `hosts`. If `identity` (the client's key
/// and certificate) is `None`, the connection can be used only for enrolment.
pub(crate) fn create_client_connection(
    hosts: &[PublicKey],
    identity: Option<&ClientIdentity>,
    slot: u64,
) -> io::Result<ClientConnection> {
    let builder = ClientConfig::builder_with_provider(provider());
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(io::Error::other)?;
    let builder =
        builder.dangerous().with_custom_certificate_verifier(Arc::new(PinnedKeyVerifier(hosts.to_vec())));
    let mut config = match identity {
        Some(identity) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified_key()?)))
        }
        None => builder.with_no_client_auth(),
    };
    config.resumption = rustls::client::Resumption::disabled();
    let name = ServerName::try_from(server_name_for_slot(slot)).map_err(io::Error::other)?;
    ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)
}

/// The reason why TLS authentication failed, at either end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsAuthError {
    /// The host's key is not one of the client's pinned keys.
    UnknownHost,
    /// The token has no client with this certificate.
    UnknownClient,
    Expired,
    /// The host has no token in this slot, or was removed from its cluster.
    NoToken,
}

impl TlsAuthError {
    /// Extracts the authentication failure from a connection error, if it is one.
    pub fn from_io_error(error: &io::Error) -> Option<TlsAuthError> {
        error.get_ref()?.downcast_ref().copied()
    }
}

impl std::error::Error for TlsAuthError {}

impl std::fmt::Display for TlsAuthError {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str(match self {
            TlsAuthError::UnknownHost => "the host is not one of the hosts that this client trusts",
            TlsAuthError::UnknownClient => "this client was revoked, or is enrolled with a different token",
            TlsAuthError::Expired => "this client's certificate has expired",
            TlsAuthError::NoToken => "the host has no token in this slot, or was removed from its cluster",
        })
    }
}

/// Converts a TLS error into an I/O error.
pub(crate) fn to_io_error(error: &Error) -> io::Error {
    let auth_error = match error {
        Error::InvalidCertificate(_) => TlsAuthError::UnknownHost,
        Error::AlertReceived(AlertDescription::UnknownCA) => TlsAuthError::UnknownClient,
        Error::AlertReceived(AlertDescription::CertificateExpired) => TlsAuthError::Expired,
        Error::AlertReceived(AlertDescription::AccessDenied) => TlsAuthError::NoToken,
        other => return io::Error::new(ErrorKind::InvalidData, other.clone()),
    };
    io::Error::new(ErrorKind::PermissionDenied, auth_error)
}

/// A TLS server certificate verifier that accepts any certificate whose public key is in this list. It ignores names
/// and validity dates, because neither the configured host names nor the client's clock are reliable.
#[derive(Debug)]
struct PinnedKeyVerifier(Vec<PublicKey>);

impl ServerCertVerifier for PinnedKeyVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let key = decode_spki(&ParsedCertificate::try_from(certificate)?.subject_public_key_info());
        match key.is_some_and(|key| self.0.contains(&key)) {
            true => Ok(ServerCertVerified::assertion()),
            false => Err(CertificateError::UnknownIssuer.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SIGNATURE_SCHEME]
    }
}
