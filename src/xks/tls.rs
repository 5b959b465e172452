//! The proxy's TLS configuration: reloads the server certificate when its file changes, and checks the names in client
//! certificates.

use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use strongroom_base::failure::{Failure, failure};
use strongroom_client::transport::tls::{
    CLASSICAL_GROUPS, X25519MLKEM768, classical_group_for_client, default_provider,
};
use strongroom_model::config::KmsConfig;
use strongroom_model::x509::Certificate;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{Acceptor, WebPkiClientVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, NamedGroup, RootCertStore,
    ServerConfig, ServerConnection, SignatureScheme,
};
use tokio_rustls::server::TlsStream;

/// The minimum interval between checks for changed certificate files.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The configured certificate and key files, and the allowed client names.
struct TlsFiles {
    certificate: PathBuf,
    private_key: PathBuf,
    client_ca: Option<PathBuf>,
    client_names: Vec<String>,
}

/// One configuration for each classical key exchange group. Each also has the hybrid group.
type ConfigsByGroup = Vec<(NamedGroup, Arc<ServerConfig>)>;

struct LoadedConfig {
    checked_at: Instant,
    /// The modification time of each file.
    modification_times: Vec<Option<SystemTime>>,
    configs: ConfigsByGroup,
}

/// A TLS acceptor that reloads its certificate and key files when they change.
pub struct ReloadingTlsAcceptor {
    files: TlsFiles,
    current: Mutex<LoadedConfig>,
}

fn invalid_file_error(path: &Path, error: impl std::fmt::Display) -> Failure {
    failure!("{} cannot be used: {error}.", path.display())
        .hint("specify valid PEM files with --certificate, --private-key and --client-ca.")
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match read {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(invalid_file_error(path, "there is no certificate in it")),
        Err(error) => Err(invalid_file_error(path, error)),
    }
}

impl TlsFiles {
    fn modification_times(&self) -> Vec<Option<SystemTime>> {
        let files = [Some(&self.certificate), Some(&self.private_key), self.client_ca.as_ref()];
        files.into_iter().flatten().map(|file| std::fs::metadata(file).ok()?.modified().ok()).collect()
    }

    fn load_configs(&self) -> Result<ConfigsByGroup, Failure> {
        if PrivateKeyDer::pem_file_iter(&self.private_key).is_ok_and(|keys| keys.count() > 1) {
            log::warn!("{} has several private keys, and only the first is used", self.private_key.display());
        }
        let mut configs = Vec::new();
        for group in CLASSICAL_GROUPS {
            let provider = CryptoProvider { kx_groups: vec![X25519MLKEM768, group], ..default_provider() };
            configs.push((group.name(), self.load_config(Arc::new(provider))?));
        }
        Ok(configs)
    }

    fn load_config(&self, provider: Arc<CryptoProvider>) -> Result<Arc<ServerConfig>, Failure> {
        let key = PrivateKeyDer::from_pem_file(&self.private_key);
        let key = key.map_err(|error| invalid_file_error(&self.private_key, error))?;
        let builder =
            ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| invalid_file_error(&self.certificate, error))?;
        let builder = match &self.client_ca {
            None => builder.with_no_client_auth(),
            Some(path) => builder.with_client_cert_verifier(self.build_client_verifier(path, provider)?),
        };
        let config = builder.with_single_cert(read_certificates(&self.certificate)?, key);
        let mut config = config.map_err(|error| invalid_file_error(&self.certificate, error))?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }

    fn build_client_verifier(
        &self,
        path: &Path,
        provider: Arc<CryptoProvider>,
    ) -> Result<Arc<dyn ClientCertVerifier>, Failure> {
        let mut roots = RootCertStore::empty();
        for certificate in read_certificates(path)? {
            roots.add(certificate).map_err(|error| invalid_file_error(path, error))?;
        }
        // Accept TLS connections without a client certificate, so that load balancers can run health checks. The `http`
        // module allows such connections to request only `/ping`.
        let inner =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).allow_unauthenticated();
        let inner = inner.build().map_err(|error| invalid_file_error(path, error))?;
        let names = self.client_names.clone();
        Ok(if names.is_empty() { inner } else { Arc::new(ClientNameVerifier { inner, names }) })
    }
}

impl ReloadingTlsAcceptor {
    pub fn new(config: &KmsConfig) -> Result<ReloadingTlsAcceptor, Failure> {
        let (Some(certificate), Some(private_key)) = (config.certificate.clone(), config.private_key.clone())
        else {
            return Err(Failure::usage(
                "AWS KMS connects by HTTPS only, and no TLS server certificate is configured.",
            )
            .hint(
                "specify a certificate with --certificate and --private-key, or in the [kms] section of the \
                 configuration.",
            ));
        };
        let (client_ca, client_names) = (config.client_ca.clone(), config.client_names.clone());
        let files = TlsFiles { certificate, private_key, client_ca, client_names };
        let current = LoadedConfig {
            checked_at: Instant::now(),
            modification_times: files.modification_times(),
            configs: files.load_configs()?,
        };
        Ok(ReloadingTlsAcceptor { files, current: Mutex::new(current) })
    }

    /// Checks whether a client may request more than `/ping`: it presented a certificate, or none is required.
    pub(crate) fn is_authorized(&self, client: &ServerConnection) -> bool {
        self.files.client_ca.is_none() || client.peer_certificates().is_some()
    }

    /// Completes the handshake of a new connection.
    pub(crate) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<TlsStream<S>> {
        let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let group = classical_group_for_client(hello.client_hello().named_groups());
        let config = self.config_for_group(group.name()).ok_or(io::ErrorKind::Unsupported)?;
        hello.into_stream(config).await
    }

    /// Returns the configuration for the next connection, reloading the files if they changed. If they are invalid, logs
    /// a warning and keeps the previous configuration.
    fn config_for_group(&self, group: NamedGroup) -> Option<Arc<ServerConfig>> {
        let mut current = self.current.lock();
        if current.checked_at.elapsed() > RELOAD_CHECK_INTERVAL {
            current.checked_at = Instant::now();
            let modification_times = self.files.modification_times();
            if modification_times != current.modification_times {
                current.modification_times = modification_times;
                match self.files.load_configs() {
                    Ok(configs) => {
                        current.configs = configs;
                        log::info!("the updated certificate files are now in use");
                    }
                    Err(failure) => {
                        log::warn!(
                            "the changed TLS certificate files cannot be loaded, so the previous certificate stays in \
                         use: {}",
                            failure.to_line()
                        )
                    }
                }
            }
        }
        current.configs.iter().find(|(name, _)| *name == group).map(|(_, config)| Arc::clone(config))
    }
}

/// A client certificate verifier that requires one of the allowed names in addition to a trusted CA.
#[derive(Debug)]
struct ClientNameVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    names: Vec<String>,
}

/// Checks whether a certificate has one of these names as its subject CN or as a DNS subject alternative name.
fn has_allowed_name(certificate: &[u8], names: &[String]) -> bool {
    let Some(certificate) = Certificate::parse_prefix(certificate) else { return false };
    let mut presented = certificate.common_names().flatten().chain(certificate.dns_names());
    presented.any(|presented| names.iter().any(|name| name == presented))
}

impl ClientCertVerifier for ClientNameVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.inner.verify_client_cert(certificate, intermediates, now)?;
        match has_allowed_name(certificate, &self.names) {
            true => Ok(verified),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
