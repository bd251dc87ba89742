//! The certificates of this host, for all connections that rustls encrypts.
//!
//! `cluster certs` makes them. Every host has a certificate of the cluster's authority. All of them
//! have the same name, so a host can be reached by any address.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use crate::config::TlsSection;
use crate::protocol::connect::CERTIFICATE_NAME;

/// Larger files are not PEM files.
const PEM_BYTES_MAX: u64 = 1 << 20;

/// Certificates that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("{what} `{}`: {source}", path.display())]
    File {
        /// Its key in cluster.toml.
        what: &'static str,
        /// Which file.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The contents of the files are wrong or do not belong together.
    #[error("tls.ca, tls.certificate and tls.key do not form an identity: {0}")]
    Identity(String),
}

fn unfit(error: impl std::fmt::Display) -> TlsError {
    TlsError::Identity(error.to_string())
}

/// This host's certificate with its key, and the authority of the cluster.
pub struct Certificates {
    authorities: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Certificates {
    /// Reads the three files of `[tls]`.
    pub fn load(tls: &TlsSection) -> Result<Self, TlsError> {
        Self::from_pem(
            &read_file("tls.ca", &tls.ca)?,
            &read_file("tls.certificate", &tls.certificate)?,
            &read_file("tls.key", &tls.key)?,
        )
    }

    /// The same from the contents of the files.
    pub fn from_pem(ca: &[u8], certificate: &[u8], key: &[u8]) -> Result<Self, TlsError> {
        let mut authorities = RootCertStore::empty();
        for authority in certificates("tls.ca", ca)? {
            authorities.add(authority).map_err(unfit)?;
        }
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|error| unfit(format!("tls.key has no key: {error}")))?;
        let chain = certificates("tls.certificate", certificate)?;
        Ok(Self { authorities: Arc::new(authorities), chain, key })
    }

    /// For connections to other hosts of the cluster. Both sides show their certificates.
    pub fn client(&self) -> Result<ClientConfig, TlsError> {
        ClientConfig::builder_with_provider(ring::default_provider().into())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unfit)?
            .with_root_certificates(self.authorities.clone())
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
            .map_err(unfit)
    }

    /// For a listener that refuses callers without a certificate of the cluster's authority.
    pub fn server(&self) -> Result<ServerConfig, TlsError> {
        let provider = Arc::new(ring::default_provider());
        let callers =
            WebPkiClientVerifier::builder_with_provider(self.authorities.clone(), provider.clone());
        ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unfit)?
            .with_client_cert_verifier(callers.build().map_err(unfit)?)
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(unfit)
    }

    /// For a listener that accepts callers without a certificate.
    pub fn public_server(&self) -> Result<ServerConfig, TlsError> {
        ServerConfig::builder_with_provider(ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .map_err(unfit)?
            .with_no_client_auth()
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(unfit)
    }
}

/// The name in every certificate of the cluster.
pub fn member_name() -> ServerName<'static> {
    ServerName::try_from(CERTIFICATE_NAME).expect("the name is a valid DNS name")
}

fn certificates(what: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match found {
        Ok(found) if found.is_empty() => Err(unfit(format!("{what} has no certificate"))),
        found => found.map_err(|error| unfit(format!("{what} is not a PEM file: {error}"))),
    }
}

/// Reads a small file; `what` is its key in cluster.toml.
pub(crate) fn read_file(what: &'static str, path: &Path) -> Result<Vec<u8>, TlsError> {
    let failed = |source| TlsError::File { what, path: path.to_owned(), source };
    if std::fs::metadata(path).map_err(failed)?.len() > PEM_BYTES_MAX {
        return Err(failed(io::Error::other("too large to be a PEM file")));
    }
    std::fs::read(path).map_err(failed)
}
