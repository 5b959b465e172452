//! TLS for tests that connect to a host without the library.

use rustls::client::WantsClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, SignatureScheme};
use std::path::Path;
use std::sync::Arc;

/// The algorithms of a peer without a post-quantum key exchange, such as 0.6.0.
#[allow(deprecated, reason = "rustls deprecates this provider for what the tests need of it")]
pub fn classical_provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Begins a TLS 1.3 configuration that accepts any host with an Ed25519 key.
pub fn builder() -> ConfigBuilder<ClientConfig, WantsClientCert> {
    ClientConfig::builder_with_provider(classical_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyHost))
}

/// Reads the identity file beside a client's configuration. Returns the TLS configuration and the file's text.
pub fn load_client(client: &Path) -> (ClientConfig, String) {
    let files = std::fs::read_dir(client.parent().expect("a directory")).expect("list it").flatten();
    let mut texts = files.filter_map(|file| std::fs::read_to_string(file.path()).ok());
    let pem = texts.find(|text| text.contains("PRIVATE KEY")).expect("the identity file");
    let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate");
    let config = builder()
        .with_client_auth_cert(
            vec![certificate],
            PrivateKeyDer::from_pem_slice(pem.as_bytes()).expect("a key"),
        )
        .expect("an identity");
    (config, pem)
}

/// The test's own host needs no verification.
#[derive(Debug)]
struct AnyHost;

impl ServerCertVerifier for AnyHost {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}
