//! Encryption of HTTP listeners and of the gateway's calls to replicas.
//!
//! Between the gateway and replicas both sides show their certificates. Callers of the gateway have
//! no certificate: they show the token.

use std::sync::Arc;

use api::config::TlsSection;
use api::protocol::tls::{Certificates, TlsError};
use rustls::crypto::ring;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

/// For a replica's listener: callers without a certificate of the cluster's authority are refused.
///
/// # Errors
/// [`TlsError`] if the files cannot be used.
pub fn replica_tls(tls: &TlsSection) -> Result<Arc<ServerConfig>, TlsError> {
    Ok(Arc::new(Certificates::load(tls)?.server()?))
}

/// For a coordinator's gRPC listener. Users with a key have no certificate, so all others must be asked for
/// [`Certified`](crate::Certified).
///
/// # Errors
/// [`TlsError`] if the files cannot be used.
pub fn coordinator_tls(tls: &TlsSection) -> Result<Arc<ServerConfig>, TlsError> {
    let mut config = Certificates::load(tls)?.server_for_all()?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// For the gateway's listener: callers need no certificate.
pub(crate) fn front_tls(tls: &TlsSection) -> Result<Arc<ServerConfig>, TlsError> {
    let mut config = Certificates::load(tls)?.public_server()?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// For calls to replicas on other hosts. Without certificates no such call succeeds.
pub(crate) fn caller_tls(tls: &TlsSection) -> Result<ClientConfig, TlsError> {
    if tls.is_enabled() {
        return Certificates::load(tls)?.client();
    }
    let trusts_nobody = ClientConfig::builder_with_provider(ring::default_provider().into())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| TlsError::Identity(error.to_string()))?
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    Ok(trusts_nobody)
}
