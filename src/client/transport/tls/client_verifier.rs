//! The accepting side of a handshake: a client proves its Ed25519 key in TLS 1.3, and a policy decides whether it may connect.

use super::{SIGNATURE_SCHEME, verify_handshake_signature};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use std::sync::Arc;

/// Decides which clients a listener accepts.
pub trait ClientKeyPolicy: std::fmt::Debug + Send + Sync {
    fn requires_certificate(&self) -> bool {
        true
    }

    /// Checks a certificate whose key the client has not proved yet.
    fn check_presented(&self, certificate: &CertificateDer<'_>) -> Result<(), Error>;

    /// Checks it again after the proof.
    fn check_proved(&self, _certificate: &CertificateDer<'_>) -> Result<(), Error> {
        Ok(())
    }
}

pub fn client_verifier(policy: Arc<dyn ClientKeyPolicy>) -> Arc<dyn ClientCertVerifier> {
    Arc::new(ClientKeyVerifier { policy })
}

#[derive(Debug)]
struct ClientKeyVerifier {
    policy: Arc<dyn ClientKeyPolicy>,
}

impl ClientCertVerifier for ClientKeyVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.policy.requires_certificate()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.policy.check_presented(certificate)?;
        Ok(ClientCertVerified::assertion())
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
        let valid = verify_handshake_signature(message, certificate, signature)?;
        self.policy.check_proved(certificate)?;
        Ok(valid)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SIGNATURE_SCHEME]
    }
}
