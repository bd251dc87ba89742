//! The certificates of this host, for all connections that rustls encrypts.
//!
//! `cluster certs` creates them, and the cluster's CA signs every host's certificate. Each
//! certificate carries one of two fixed DNS names, so a host can be reached at any address. New
//! connections always use the current files.

#![forbid(unsafe_code)]

mod reloadable;
mod section;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};

pub use crate::reloadable::Reloadable;
pub use crate::section::TlsSection;

/// The DNS name in the certificates of hosts that hold the cluster token, the cluster's shared
/// secret.
pub const CERTIFICATE_NAME: &str = "cohort";
/// The only DNS name in the certificate of a worker that has its own key instead of the cluster
/// token.
pub const WORKER_CERTIFICATE_NAME: &str = "cohort-worker";
/// Larger files are not PEM files.
const MAX_PEM_BYTES: u64 = 1 << 20;

/// Returns the cryptography that all connections use.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but the alternative compiles all of AWS-LC"
)]
pub fn crypto_provider() -> CryptoProvider {
    ring::default_provider()
}

/// Makes [`crypto_provider`] the process's default, which HTTP clients need before their first use.
pub fn install_crypto_provider() {
    // An error only means that the process already has a provider.
    let _ = crypto_provider().install_default();
}

/// An error loading or validating the TLS files.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("{config_key} `{}`: {source}", path.display())]
    File {
        /// The file's key in cluster.toml.
        config_key: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The contents of the files are wrong or do not belong together.
    #[error("tls.ca, tls.certificate and tls.key do not form a valid TLS identity: {0}")]
    Identity(String),
}

fn identity_error(error: impl std::fmt::Display) -> TlsError {
    TlsError::Identity(error.to_string())
}

/// A parsed snapshot of the certificate files.
struct TlsSnapshot {
    /// This host's certificate and key. `None` for a user who authenticates with an access key.
    identity: Option<Arc<CertifiedKey>>,
    server_verifier: Arc<WebPkiServerVerifier>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl TlsSnapshot {
    fn read(tls: &TlsSection) -> Result<Arc<Self>, TlsError> {
        let ca = read_file("tls.ca", &tls.ca)?;
        if tls.certificate.as_os_str().is_empty() {
            return Self::parse(&ca, None);
        }

        let certificate = read_file("tls.certificate", &tls.certificate)?;
        Self::parse(&ca, Some((&certificate, &read_file("tls.key", &tls.key)?)))
    }

    fn parse(ca: &[u8], identity: Option<(&[u8], &[u8])>) -> Result<Arc<Self>, TlsError> {
        let mut authorities = RootCertStore::empty();
        let provider = crypto_provider();
        for authority in parse_certificates("tls.ca", ca)? {
            authorities.add(authority).map_err(identity_error)?;
        }

        let identity = identity.map(|(certificate, key)| {
            let key = PrivateKeyDer::from_pem_slice(key)
                .map_err(|error| identity_error(format!("tls.key has no key: {error}")))?;
            let chain = parse_certificates("tls.certificate", certificate)?;
            CertifiedKey::from_der(chain, key, &provider).map(Arc::new).map_err(identity_error)
        });

        let identity = identity.transpose()?;
        let authorities = Arc::new(authorities);
        let provider = Arc::new(provider);
        let server_verifier =
            WebPkiServerVerifier::builder_with_provider(authorities.clone(), provider.clone());
        let client_verifier = WebPkiClientVerifier::builder_with_provider(authorities, provider);
        let server_verifier = server_verifier.build().map_err(identity_error)?;
        let client_verifier = client_verifier.build().map_err(identity_error)?;
        Ok(Arc::new(Self { identity, server_verifier, client_verifier }))
    }
}

/// This host's certificate and key, and the cluster's CA.
#[derive(Clone, Debug)]
pub struct Certificates {
    snapshot: Arc<Reloadable<Arc<TlsSnapshot>>>,
    /// Whether a listener rejects callers without a certificate.
    requires_client_cert: bool,
    /// Whether a client accepts a server with the certificate of a worker.
    accepts_workers: bool,
}

impl Certificates {
    /// Reads the three `[tls]` files, and reloads them when they change. A client needs only
    /// `tls.ca`.
    pub fn load(tls: &TlsSection) -> Result<Self, TlsError> {
        let snapshot = Arc::new(Reloadable::new(tls, TlsSnapshot::read)?);
        Ok(Self { snapshot, requires_client_cert: true, accepts_workers: false })
    }

    /// Creates fixed certificates from PEM contents.
    pub fn from_pem(ca: &[u8], certificate: &[u8], key: &[u8]) -> Result<Self, TlsError> {
        let snapshot = TlsSnapshot::parse(ca, Some((certificate, key)))?;
        let load_fixed = move |_: &TlsSection| Ok::<_, TlsError>(Arc::clone(&snapshot));
        let snapshot = Arc::new(Reloadable::new(&TlsSection::default(), load_fixed)?);
        Ok(Self { snapshot, requires_client_cert: true, accepts_workers: false })
    }

    /// Returns a client config for mutual TLS with other hosts in the cluster.
    pub fn client_config(&self) -> Result<ClientConfig, TlsError> {
        Ok(ClientConfig::builder_with_provider(crypto_provider().into())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(identity_error)?
            // This delegates to the standard verifier, with the current CAs.
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.clone()))
            .with_client_cert_resolver(Arc::new(self.clone())))
    }

    /// Returns a client config for connections to ranks and replicas, which may present a worker's
    /// certificate.
    pub fn client_config_for_workers(&self) -> Result<ClientConfig, TlsError> {
        Self { accepts_workers: true, ..self.clone() }.client_config()
    }

    /// Returns this host's certificate.
    pub fn certificate(&self) -> Option<CertificateDer<'static>> {
        self.snapshot.get().identity.as_ref()?.cert.first().cloned()
    }

    /// Returns a server config that rejects callers without a certificate from the cluster's CA.
    pub fn server_config(&self) -> Result<ServerConfig, TlsError> {
        let mut config = ServerConfig::builder_with_provider(crypto_provider().into())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(identity_error)?
            .with_client_cert_verifier(Arc::new(self.clone()))
            .with_cert_resolver(self.cert_resolver()?);
        // Disable session resumption. A resumed session skips the certificate check, so it would
        // admit a client whose CA has since been removed.
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Returns a server config that verifies client certificates, but does not require one.
    pub fn optional_auth_server_config(&self) -> Result<ServerConfig, TlsError> {
        Self { requires_client_cert: false, ..self.clone() }.server_config()
    }

    /// Returns a server config that does not ask for client certificates.
    pub fn public_server_config(&self) -> Result<ServerConfig, TlsError> {
        Ok(ServerConfig::builder_with_provider(crypto_provider().into())
            .with_safe_default_protocol_versions()
            .map_err(identity_error)?
            .with_no_client_auth()
            .with_cert_resolver(self.cert_resolver()?))
    }

    /// Checks that the authority has signed this host's certificate, and that it has not expired.
    pub fn check_valid(&self) -> Result<(), TlsError> {
        self.check_valid_after(Duration::ZERO)
    }

    /// Checks that this host's certificate will still be valid after `delay`.
    pub fn check_valid_after(&self, delay: Duration) -> Result<(), TlsError> {
        let check_time =
            UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs()) + delay);
        let snapshot = self.snapshot.get();
        let chain = snapshot.identity.as_ref().and_then(|identity| identity.cert.split_first());
        let (leaf, intermediates) =
            chain.ok_or_else(|| identity_error("tls.certificate is not set"))?;
        snapshot
            .client_verifier
            .verify_client_cert(leaf, intermediates, check_time)
            .map(drop)
            .map_err(identity_error)
    }

    fn cert_resolver(&self) -> Result<Arc<Self>, TlsError> {
        let resolver = self.has_certs().then(|| Arc::new(self.clone()));
        resolver.ok_or_else(|| identity_error("tls.certificate is not set"))
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.snapshot.get().identity.clone()
    }
}

impl ResolvesClientCert for Certificates {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.snapshot.get().identity.clone()
    }

    fn has_certs(&self) -> bool {
        self.snapshot.get().identity.is_some()
    }
}

/// Defines the methods that both verifiers share, by delegating to the `$verifier` field of
/// [`TlsSnapshot`].
macro_rules! signatures_by {
    ($verifier:ident) => {
        signatures_by!($verifier, verify_tls12_signature);
        signatures_by!($verifier, verify_tls13_signature);

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.snapshot.get().$verifier.supported_verify_schemes()
        }
    };
    ($verifier:ident, $method:ident) => {
        fn $method(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.snapshot.get().$verifier.$method(message, certificate, signed)
        }
    };
}

impl ServerCertVerifier for Certificates {
    signatures_by!(server_verifier);

    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let worker_name = dns_name(WORKER_CERTIFICATE_NAME);
        let name = if self.accepts_workers && is_worker_certificate(end_entity) {
            &worker_name
        } else {
            name
        };
        self.snapshot.get().server_verifier.verify_server_cert(end_entity, chain, name, ocsp, now)
    }
}

impl ClientCertVerifier for Certificates {
    signatures_by!(client_verifier);

    fn client_auth_mandatory(&self) -> bool {
        self.requires_client_cert
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.snapshot.get().client_verifier.verify_client_cert(end_entity, chain, now)
    }
}

/// Returns the server name that clients request.
pub fn cluster_server_name() -> ServerName<'static> {
    dns_name(CERTIFICATE_NAME)
}

fn dns_name(name: &'static str) -> ServerName<'static> {
    ServerName::try_from(name).expect("the name is a valid DNS name")
}

/// Returns whether a certificate is marked as a worker's. That alone grants no permissions.
pub fn is_worker_certificate(certificate: &CertificateDer<'_>) -> bool {
    let Ok(parsed) = ParsedCertificate::try_from(certificate) else { return false };
    let has_name = |name| verify_server_name(&parsed, &dns_name(name)).is_ok();
    has_name(WORKER_CERTIFICATE_NAME) && !has_name(CERTIFICATE_NAME)
}

fn parse_certificates(
    config_key: &str,
    pem: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match parsed {
        Ok(parsed) if parsed.is_empty() => {
            Err(identity_error(format!("{config_key} has no certificate")))
        }
        parsed => parsed
            .map_err(|error| identity_error(format!("{config_key} is not a PEM file: {error}"))),
    }
}

/// Reads a file.
pub type FileReader = fn(&Path) -> io::Result<Vec<u8>>;

static FILE_READER: OnceLock<FileReader> = OnceLock::new();

/// Installs a custom file reader. A sandboxed process cannot open the TLS files, and uses this to
/// get them from another process.
pub fn set_file_reader(reader: FileReader) {
    FILE_READER.get_or_init(|| reader);
}

/// Reads a small file. `config_key` is its key in cluster.toml.
pub fn read_file(config_key: &'static str, path: &Path) -> Result<Vec<u8>, TlsError> {
    let file_error = |source| TlsError::File { config_key, path: path.to_owned(), source };
    if let Some(read) = FILE_READER.get() {
        return read(path).map_err(file_error);
    }

    if std::fs::metadata(path).map_err(file_error)?.len() > MAX_PEM_BYTES {
        return Err(file_error(io::Error::other("too large to be a PEM file")));
    }
    std::fs::read(path).map_err(file_error)
}
