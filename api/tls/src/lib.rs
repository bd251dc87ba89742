//! The certificates of this host, for all connections that rustls encrypts.
//!
//! `cluster certs` creates them, and the cluster's CA signs every host's certificate. Each
//! certificate carries one of two fixed DNS names, so a host can be reached at any address. New
//! connections always use the current files.

#![forbid(unsafe_code)]

mod renewed;
mod section;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, ServerConfig,
    SignatureScheme,
};

pub use crate::renewed::Renewed;
pub use crate::section::TlsSection;

/// The DNS name in the certificates of the hosts that have the token.
pub const CERTIFICATE_NAME: &str = "cohort";
/// The only DNS name in the certificate of a worker that has its own identity.
pub const WORKER_NAME: &str = "cohort-worker";
/// Larger files are not PEM files.
const PEM_BYTES_MAX: u64 = 1 << 20;

/// Certificates that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("{what} `{}`: {source}", path.display())]
    File {
        /// The file's key in cluster.toml.
        what: &'static str,
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The contents of the files are wrong or do not belong together.
    #[error("tls.ca, tls.certificate and tls.key do not form an identity: {0}")]
    Identity(String),
}

fn unfit(error: impl std::fmt::Display) -> TlsError {
    TlsError::Identity(error.to_string())
}

/// A parsed snapshot of the certificate files.
struct Loaded {
    /// This host's certificate and key. `None` for a user who authenticates with an access key.
    own: Option<Arc<CertifiedKey>>,
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl Loaded {
    fn read(tls: &TlsSection) -> Result<Arc<Self>, TlsError> {
        let ca = read_file("tls.ca", &tls.ca)?;
        if tls.certificate.as_os_str().is_empty() {
            return Self::parse(&ca, None);
        }

        let certificate = read_file("tls.certificate", &tls.certificate)?;
        Self::parse(&ca, Some((&certificate, &read_file("tls.key", &tls.key)?)))
    }

    fn parse(ca: &[u8], own: Option<(&[u8], &[u8])>) -> Result<Arc<Self>, TlsError> {
        let (mut authorities, provider) = (RootCertStore::empty(), ring::default_provider());
        for authority in certificates("tls.ca", ca)? {
            authorities.add(authority).map_err(unfit)?;
        }

        let own = own.map(|(certificate, key)| {
            let key = PrivateKeyDer::from_pem_slice(key)
                .map_err(|error| unfit(format!("tls.key has no key: {error}")))?;
            let chain = certificates("tls.certificate", certificate)?;
            CertifiedKey::from_der(chain, key, &provider).map(Arc::new).map_err(unfit)
        });

        let (own, authorities, provider) =
            (own.transpose()?, Arc::new(authorities), Arc::new(provider));
        let servers =
            WebPkiServerVerifier::builder_with_provider(authorities.clone(), provider.clone());
        let clients = WebPkiClientVerifier::builder_with_provider(authorities, provider);
        let (servers, clients) = (servers.build().map_err(unfit)?, clients.build().map_err(unfit)?);
        Ok(Arc::new(Self { own, servers, clients }))
    }
}

/// This host's certificate with its key, and the authority of the cluster.
#[derive(Clone, Debug)]
pub struct Certificates {
    loaded: Arc<Renewed<Arc<Loaded>>>,
    /// Whether a listener refuses callers without a certificate.
    is_mandatory: bool,
    /// Whether a client accepts a server with the certificate of a worker.
    accepts_workers: bool,
}

impl Certificates {
    /// Reads the three `[tls]` files, and reloads them when they change. A client needs only
    /// `tls.ca`.
    pub fn load(tls: &TlsSection) -> Result<Self, TlsError> {
        let loaded = Arc::new(Renewed::new(tls, Loaded::read)?);
        Ok(Self { loaded, is_mandatory: true, accepts_workers: false })
    }

    /// Creates fixed certificates from PEM contents.
    pub fn from_pem(ca: &[u8], certificate: &[u8], key: &[u8]) -> Result<Self, TlsError> {
        let loaded = Loaded::parse(ca, Some((certificate, key)))?;
        let fixed = move |_: &TlsSection| Ok::<_, TlsError>(Arc::clone(&loaded));
        let loaded = Arc::new(Renewed::new(&TlsSection::default(), fixed)?);
        Ok(Self { loaded, is_mandatory: true, accepts_workers: false })
    }

    /// Returns a client config for mutual TLS with other hosts in the cluster.
    pub fn client(&self) -> Result<ClientConfig, TlsError> {
        Ok(ClientConfig::builder_with_provider(ring::default_provider().into())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unfit)?
            // This delegates to the standard verifier, with the current CAs.
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.clone()))
            .with_client_cert_resolver(Arc::new(self.clone())))
    }

    /// Returns a client config for connections to ranks and replicas, which may present a worker's
    /// certificate.
    pub fn client_of_workers(&self) -> Result<ClientConfig, TlsError> {
        Self { accepts_workers: true, ..self.clone() }.client()
    }

    /// Returns this host's certificate.
    pub fn certificate(&self) -> Option<CertificateDer<'static>> {
        self.loaded.get().own.as_ref()?.cert.first().cloned()
    }

    /// Returns a server config that refuses callers without a certificate from the cluster's CA.
    pub fn server(&self) -> Result<ServerConfig, TlsError> {
        let mut config = ServerConfig::builder_with_provider(ring::default_provider().into())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unfit)?
            .with_client_cert_verifier(Arc::new(self.clone()))
            .with_cert_resolver(self.own()?);
        // Disable resumption: a resumed session presents no certificate, and its CA may have been
        // removed.
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Returns a server config that verifies client certificates, but does not require one.
    pub fn server_for_all(&self) -> Result<ServerConfig, TlsError> {
        Self { is_mandatory: false, ..self.clone() }.server()
    }

    /// Returns a server config that does not ask for client certificates.
    pub fn public_server(&self) -> Result<ServerConfig, TlsError> {
        Ok(ServerConfig::builder_with_provider(ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .map_err(unfit)?
            .with_no_client_auth()
            .with_cert_resolver(self.own()?))
    }

    /// Checks that the authority has signed this host's certificate, and that it has not expired.
    pub fn check(&self) -> Result<(), TlsError> {
        self.check_after(Duration::ZERO)
    }

    /// Checks that this host's certificate will still be valid after `delay`.
    pub fn check_after(&self, time: Duration) -> Result<(), TlsError> {
        let then =
            UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs()) + time);
        let loaded = self.loaded.get();
        let chain = loaded.own.as_ref().and_then(|own| own.cert.split_first());
        let (own, rest) = chain.ok_or_else(|| unfit("tls.certificate is not set"))?;
        loaded.clients.verify_client_cert(own, rest, then).map(drop).map_err(unfit)
    }

    fn own(&self) -> Result<Arc<Self>, TlsError> {
        let own = self.has_certs().then(|| Arc::new(self.clone()));
        own.ok_or_else(|| unfit("tls.certificate is not set"))
    }
}

impl ResolvesServerCert for Certificates {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.loaded.get().own.clone()
    }
}

impl ResolvesClientCert for Certificates {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.loaded.get().own.clone()
    }

    fn has_certs(&self) -> bool {
        self.loaded.get().own.is_some()
    }
}

/// Defines the methods that both verifiers share, by delegating to the `$verifier` field of
/// [`TlsSnapshot`].
macro_rules! signatures_by {
    ($verifier:ident) => {
        signatures_by!($verifier, verify_tls12_signature);
        signatures_by!($verifier, verify_tls13_signature);

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.loaded.get().$verifier.supported_verify_schemes()
        }
    };
    ($verifier:ident, $method:ident) => {
        fn $method(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.loaded.get().$verifier.$method(message, certificate, signed)
        }
    };
}

impl ServerCertVerifier for Certificates {
    signatures_by!(servers);

    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let worker = dns_name(WORKER_NAME);
        let name = if self.accepts_workers && is_of_worker(shown) { &worker } else { name };
        self.loaded.get().servers.verify_server_cert(shown, chain, name, ocsp, now)
    }
}

impl ClientCertVerifier for Certificates {
    signatures_by!(clients);

    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        shown: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.loaded.get().clients.verify_client_cert(shown, chain, now)
    }
}

/// Returns the server name that clients request.
pub fn member_name() -> ServerName<'static> {
    dns_name(CERTIFICATE_NAME)
}

fn dns_name(name: &'static str) -> ServerName<'static> {
    ServerName::try_from(name).expect("the name is a valid DNS name")
}

/// Returns whether a certificate is marked as a worker's. That alone grants no permissions.
pub fn is_of_worker(certificate: &CertificateDer<'_>) -> bool {
    let Ok(parsed) = ParsedCertificate::try_from(certificate) else { return false };
    let has = |name| verify_server_name(&parsed, &dns_name(name)).is_ok();
    has(WORKER_NAME) && !has(CERTIFICATE_NAME)
}

fn certificates(what: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if found.is_empty() => Err(unfit(format!("{what} has no certificate"))),
        found => found.map_err(|error| unfit(format!("{what} is not a PEM file: {error}"))),
    }
}

/// Reads a file.
pub type Reader = fn(&Path) -> io::Result<Vec<u8>>;

static READER: OnceLock<Reader> = OnceLock::new();

/// Installs a custom file reader, for a process that may not open the files and gets them from
/// another process.
pub fn read_with(reader: Reader) {
    READER.get_or_init(|| reader);
}

/// Reads a small file. `config_key` is its key in cluster.toml.
pub fn read_file(what: &'static str, path: &Path) -> Result<Vec<u8>, TlsError> {
    let failed = |source| TlsError::File { what, path: path.to_owned(), source };
    if let Some(read) = READER.get() {
        return read(path).map_err(failed);
    }

    if std::fs::metadata(path).map_err(failed)?.len() > PEM_BYTES_MAX {
        return Err(failed(io::Error::other("too large to be a PEM file")));
    }
    std::fs::read(path).map_err(failed)
}
