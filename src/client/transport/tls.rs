//! The TLS parameters that client and service share, and the client's verification of hosts.
//!
//! Both ends have Ed25519 keys and use TLS 1.3 without resumption. Mutual TLS uses pinned keys, not a CA: a client has
//! the public keys of the token's hosts, and the token has the certificate of each client. A CA's key would have to be
//! on every host, and a removed host would keep it.

mod client_verifier;
mod hybrid;

pub use client_verifier::{ClientKeyPolicy, client_verifier};
pub use hybrid::X25519MLKEM768;

use crate::transport::identity::ClientIdentity;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, SupportedKxGroup, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, CommonState, DigitallySignedStruct,
    Error, NamedGroup, SignatureScheme,
};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use strongroom_protocol::directory::{ALPN_PROTOCOL, IdentityKey};

/// The DER bytes that precede an Ed25519 key in its SubjectPublicKeyInfo (RFC 8410 §4).
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

pub fn encode_spki(key: &IdentityKey) -> Vec<u8> {
    [&SPKI_PREFIX[..], key].concat()
}

pub(crate) fn decode_spki(info: &[u8]) -> Option<IdentityKey> {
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

/// ring's algorithms, with the hybrid key exchange.
pub fn default_provider() -> CryptoProvider {
    #[allow(deprecated, reason = "rustls deprecates it for lacking the key exchange that is added here")]
    CryptoProvider { kx_groups: key_exchange_groups(), ..ring::default_provider() }
}

/// The key exchange groups for older peers. X25519 must lead them, because a host of 0.6.0 chooses by the client's order.
pub static CLASSICAL_GROUPS: [&dyn SupportedKxGroup; 3] =
    [ring::kx_group::X25519, ring::kx_group::SECP256R1, ring::kx_group::SECP384R1];

/// The key exchange groups in the order of preference.
fn key_exchange_groups() -> Vec<&'static dyn SupportedKxGroup> {
    [&[X25519MLKEM768], &CLASSICAL_GROUPS[..]].concat()
}

/// The only classical group that a server accepts from a client that has offered these: the first in the client's order,
/// which is normally the one whose key share it has sent. Given several, rustls would prefer P-384, and ask for another.
pub fn classical_group_for_client(offered: Option<&[NamedGroup]>) -> &'static dyn SupportedKxGroup {
    let find = |name: &NamedGroup| CLASSICAL_GROUPS.into_iter().find(|group| group.name() == *name);
    offered.unwrap_or_default().iter().find_map(find).unwrap_or(ring::kx_group::X25519)
}

/// The groups with which a host answers a client that has offered these.
pub fn groups_for_client(offered: Option<&[NamedGroup]>) -> Vec<&'static dyn SupportedKxGroup> {
    vec![X25519MLKEM768, classical_group_for_client(offered)]
}

pub fn provider() -> Arc<CryptoProvider> {
    provider_with_groups(key_exchange_groups())
}

pub fn provider_with_groups(kx_groups: Vec<&'static dyn SupportedKxGroup>) -> Arc<CryptoProvider> {
    let cipher_suites = vec![ring::cipher_suite::TLS13_AES_256_GCM_SHA384];
    Arc::new(CryptoProvider { cipher_suites, kx_groups, ..default_provider() })
}

pub const SIGNATURE_SCHEME: SignatureScheme = SignatureScheme::ED25519;

/// Verifies the peer's handshake signature with the key in its certificate.
fn verify_handshake_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = default_provider().signature_verification_algorithms;
    rustls::crypto::verify_tls13_signature(message, certificate, signature, &algorithms)
}

/// The host keys that a handshake accepts.
#[derive(Debug)]
pub enum AcceptedKeys {
    Pinned(Vec<IdentityKey>),
    /// The host only has to prove that it holds its key. The caller must send nothing but a directory request until it
    /// has checked [`peer_key`].
    Any,
}

/// Creates a TLS client connection. If `identity` (the client's key and certificate) is `None`, the connection can be
/// used only for enrolment.
pub(crate) fn create_client_connection(
    hosts: AcceptedKeys,
    identity: Option<&ClientIdentity>,
    slot: u64,
) -> io::Result<ClientConnection> {
    let builder = ClientConfig::builder_with_provider(provider());
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).map_err(io::Error::other)?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(hosts));
    let mut config = match identity {
        Some(identity) => {
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified_key()?)))
        }
        None => builder.with_no_client_auth(),
    };
    config.resumption = rustls::client::Resumption::disabled();
    config.alpn_protocols.extend(identity.map(|_| ALPN_PROTOCOL.to_vec()));
    let name = ServerName::try_from(server_name_for_slot(slot)).map_err(io::Error::other)?;
    ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)
}

fn key_of_certificate(certificate: &CertificateDer<'_>) -> Option<IdentityKey> {
    decode_spki(&ParsedCertificate::try_from(certificate).ok()?.subject_public_key_info())
}

/// The key that the peer has proved to hold. `None` until the handshake is complete.
pub fn peer_key(tls: &CommonState) -> Option<IdentityKey> {
    key_of_certificate(tls.peer_certificates().filter(|_| !tls.is_handshaking())?.first()?)
}

/// Whether both ends have agreed on [`ALPN_PROTOCOL`].
pub(crate) fn has_alpn(tls: &CommonState) -> bool {
    tls.alpn_protocol() == Some(ALPN_PROTOCOL)
}

/// The reason why TLS authentication failed, at either end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsAuthError {
    /// The host's key is not one of the client's pinned keys.
    UnknownHost,
    /// The token has no client with this certificate.
    UnknownClient,
    Expired,
    /// An officer has revoked this client. Hosts of older releases report `UnknownClient` instead.
    Revoked,
    /// The host has no token in this slot, or was removed from its cluster.
    NoToken,
}

impl TlsAuthError {
    /// Extracts the authentication failure from a connection error, if it is one.
    pub fn from_io_error(error: &io::Error) -> Option<TlsAuthError> {
        error.get_ref()?.downcast_ref().copied()
    }
}

impl From<TlsAuthError> for io::Error {
    fn from(error: TlsAuthError) -> io::Error {
        io::Error::new(ErrorKind::PermissionDenied, error)
    }
}

impl std::error::Error for TlsAuthError {}

impl std::fmt::Display for TlsAuthError {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str(match self {
            TlsAuthError::UnknownHost => "the host is not one of the hosts that this client trusts",
            TlsAuthError::UnknownClient => "this client was revoked, or is enrolled with a different token",
            TlsAuthError::Expired => "this client's certificate has expired",
            TlsAuthError::Revoked => "this client was revoked",
            TlsAuthError::NoToken => "the host has no token in this slot, or was removed from its cluster",
        })
    }
}

/// Converts an error that occurred before the host was authenticated. Anybody may have sent an alert at that point, so
/// it cannot report a revocation.
pub(crate) fn handshake_to_io_error(error: &Error) -> io::Error {
    match error {
        Error::AlertReceived(AlertDescription::CertificateRevoked) => {
            io::Error::new(ErrorKind::InvalidData, error.clone())
        }
        other => to_io_error(other),
    }
}

/// Converts a TLS error into an I/O error.
pub(crate) fn to_io_error(error: &Error) -> io::Error {
    let auth_error = match error {
        Error::InvalidCertificate(_) => TlsAuthError::UnknownHost,
        Error::AlertReceived(AlertDescription::UnknownCA) => TlsAuthError::UnknownClient,
        Error::AlertReceived(AlertDescription::CertificateExpired) => TlsAuthError::Expired,
        Error::AlertReceived(AlertDescription::CertificateRevoked) => TlsAuthError::Revoked,
        Error::AlertReceived(AlertDescription::AccessDenied) => TlsAuthError::NoToken,
        other => return io::Error::new(ErrorKind::InvalidData, other.clone()),
    };
    auth_error.into()
}

/// Only the certificate's key is checked. Names and validity dates are ignored, because neither the configured host names
/// nor the client's clock are reliable.
impl ServerCertVerifier for AcceptedKeys {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_accepted = |key| match self {
            AcceptedKeys::Pinned(keys) => keys.contains(&key),
            AcceptedKeys::Any => true,
        };
        match key_of_certificate(certificate).is_some_and(is_accepted) {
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
