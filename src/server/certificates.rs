//! Issues the service's TLS certificates: the host's own, and those of the clients that it enrols. Both are signed with
//! the host's identity key.

use der::Decode;
use std::str::FromStr;
use std::sync::Arc;
use strongroom_base::error::{Error, Result};
use strongroom_base::time::from_unix_seconds;
use strongroom_client::transport::tls;
use strongroom_crypto::ed25519::PrivateKey;
use strongroom_keyfile::x509::{CertificateFields, SignedStructure};
use strongroom_model::x509::Certificate;
use strongroom_protocol::directory::IdentityKey;
use strongroom_token::records::host;
use strongroom_token::{Client, Token};
use tokio_rustls::rustls::sign::{CertifiedKey, Signer, SigningKey};
use tokio_rustls::rustls::{self, SignatureAlgorithm, SignatureScheme};
use x509_cert::ext::ToExtension;
use x509_cert::ext::pkix::BasicConstraints;
use x509_cert::name::Name;
use x509_cert::spki::SubjectPublicKeyInfoOwned;
use x509_cert::time::{Time, Validity};

/// The subject name of a host's certificate. Clients identify a host by its public key, not by this name.
const HOST_COMMON_NAME: &str = "Strongroom host";

/// This host's Ed25519 identity key, which signs TLS handshakes and certificates. It is kept in memory that is locked
/// and excluded from core dumps.
#[derive(Clone)]
pub(crate) struct HostKey(Arc<PrivateKey>);

impl HostKey {
    pub(crate) fn load(token: &Token) -> Result<HostKey> {
        Ok(HostKey(Arc::new(host::signing_key(&*token.store()?)?.ok_or(Error::TokenNotRecognized)?)))
    }

    fn signature(&self, message: &[u8]) -> Result<Vec<u8>> {
        let mut signature = [0; 64];
        self.0.sign(message, &mut signature).map(|()| signature.to_vec())
    }

    /// Issues a certificate for `key`. `until` is the expiry in seconds since the Unix epoch, or `None` for no expiry.
    fn issue_certificate(&self, name: &str, key: &IdentityKey, until: Option<u64>) -> Result<Vec<u8>> {
        let encoding_error = |error: der::Error| Error::GeneralError.because(error);
        let content = || {
            let named = |name| Name::from_str(&format!("CN={name}"));
            let time = |seconds| Time::try_from(from_unix_seconds(seconds));
            let end_entity = BasicConstraints { ca: false, path_len_constraint: None };
            der::Result::Ok(CertificateFields {
                issuer: named(HOST_COMMON_NAME)?,
                subject: named(name)?,
                key: SubjectPublicKeyInfoOwned::from_der(&tls::encode_spki(key))?,
                validity: Validity::new(time(0)?, until.map_or(Ok(Time::INFINITY), time)?),
                extensions: vec![(true, &end_entity).to_extension(&Name::default(), &[])?],
            })
        };
        let content = content().map_err(encoding_error)?;
        // Ed25519 uses the same algorithm identifier for keys and for signatures.
        let algorithm = content.key.algorithm.clone();
        let tbs_der = content.into_tbs_der(algorithm.clone())?;
        SignedStructure::encode_der(&tbs_der, algorithm, &self.signature(&tbs_der)?).map_err(encoding_error)
    }
}

/// Returns this host's identity key with a self-signed certificate, for use by rustls.
pub fn load_certified_host_key(token: &Token) -> Result<CertifiedKey> {
    let key = HostKey::load(token)?;
    let certificate = key.issue_certificate(HOST_COMMON_NAME, &key.0.public(), None)?;
    Ok(CertifiedKey::new(vec![certificate.into()], Arc::new(key)))
}

pub(crate) fn issue_client_certificate(token: &Token, client: &Client, key: &IdentityKey) -> Result<Vec<u8>> {
    // The certificate is never replaced, so it has no end date if the date in the record keeps moving.
    HostKey::load(token)?.issue_certificate(&client.name, key, client.valid_until.filter(|_| !client.renews))
}

/// Returns the client's name in a certificate from [`issue_client_certificate`].
pub(crate) fn read_client_name(certificate: &[u8]) -> Option<String> {
    Certificate::parse(certificate)?.common_names().next()?.map(str::to_owned)
}

impl std::fmt::Debug for HostKey {
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        to.write_str("HostKey")
    }
}

impl SigningKey for HostKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&tls::SIGNATURE_SCHEME).then(|| Box::new(self.clone()) as _)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ED25519
    }
}

impl Signer for HostKey {
    fn sign(&self, message: &[u8]) -> std::result::Result<Vec<u8>, rustls::Error> {
        self.signature(message).map_err(|error| rustls::Error::General(error.name().into()))
    }

    fn scheme(&self) -> SignatureScheme {
        tls::SIGNATURE_SCHEME
    }
}
