//! TLS configuration for HTTP listeners and for the gateway's calls to replicas.
//!
//! The gateway and replicas use mutual TLS. The gateway's clients authenticate with the token
//! instead of a certificate.

use std::sync::{Arc, LazyLock};

use api::config::TlsSection;
use api::protocol::tls::{Certificates, TlsError, crypto_provider};
use api::random::{SECRET_BYTES, random_hex};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use crate::connection::WorkerCertificate;
use crate::rejection::reject;

const SELF_REQUEST_HEADER: &str = "x-cohort-own";
/// A random value that identifies this process's requests to itself.
static PROCESS_SECRET: LazyLock<Option<HeaderValue>> =
    LazyLock::new(|| random_hex::<SECRET_BYTES>().ok()?.parse().ok());

/// Lets a request from this process to itself pass [`reject_workers`].
pub fn mark_self_request(headers: &mut HeaderMap) {
    if let Some(secret) = &*PROCESS_SECRET {
        headers.insert(SELF_REQUEST_HEADER, secret.clone());
    }
}

/// Rejects worker certificates on a [`replica_tls`] listener, so that they cannot be used to call a
/// model or an app.
pub async fn reject_workers(mut request: Request, next: Next) -> Response {
    let presented_secret = request.headers_mut().remove(SELF_REQUEST_HEADER);
    // Comparing hashes keeps the timing independent of the secret.
    let hash = |value: &HeaderValue| store::fingerprint(value.as_bytes());
    let is_self_request = presented_secret.is_some_and(|presented_secret| {
        PROCESS_SECRET.as_ref().map(hash) == Some(hash(&presented_secret))
    });

    match is_self_request || request.extensions().get::<WorkerCertificate>().is_none() {
        true => next.run(request).await,
        false => {
            reject(StatusCode::FORBIDDEN, "a worker cannot call this port: call a coordinator")
        }
    }
}

/// Configures a replica's listener, which requires a client certificate from the cluster's CA.
///
/// # Errors
/// [`TlsError`] if the files cannot be used.
pub fn replica_tls(tls: &TlsSection) -> Result<Arc<ServerConfig>, TlsError> {
    Ok(Arc::new(Certificates::load(tls)?.server_config()?))
}

/// Configures a coordinator's gRPC listener. Client certificates are optional, because users with a
/// key have none. All other clients must be checked for
/// [`ClusterCertified`](crate::ClusterCertified).
///
/// # Errors
/// [`TlsError`] if the files cannot be used.
pub fn coordinator_tls(tls: &TlsSection) -> Result<Arc<ServerConfig>, TlsError> {
    let mut config = Certificates::load(tls)?.optional_auth_server_config()?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Configures the gateway's listener, which needs no client certificate.
pub(crate) fn frontend_tls(tls: &TlsSection) -> Result<Arc<ServerConfig>, TlsError> {
    let mut config = Certificates::load(tls)?.public_server_config()?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Configures calls to replicas on other hosts. Without certificates all such calls fail.
pub(crate) fn replica_client_tls(tls: &TlsSection) -> Result<ClientConfig, TlsError> {
    if tls.is_enabled() {
        return Certificates::load(tls)?.client_config_for_workers();
    }

    let config_without_roots = ClientConfig::builder_with_provider(crypto_provider().into())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| TlsError::Identity(error.to_string()))?
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    Ok(config_without_roots)
}
