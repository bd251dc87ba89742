//! Encryption of HTTP listeners and of the gateway's calls to replicas.
//!
//! Between the gateway and replicas both sides show their certificates. Callers of the gateway have
//! no certificate: they show the token.

use std::sync::{Arc, LazyLock};

use api::config::TlsSection;
use api::protocol::tls::{Certificates, TlsError};
use api::random::{SECRET_BYTES, random_hex};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use rustls::crypto::ring;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use crate::connection::WorkerCertificate;
use crate::refusal::refuse;

const OWN_HEADER: &str = "x-cohort-own";
/// Only this process knows it.
static OWN: LazyLock<Option<HeaderValue>> =
    LazyLock::new(|| random_hex::<SECRET_BYTES>().ok()?.parse().ok());

/// Lets a request of this process to itself pass [`refuse_workers`].
pub fn mark_as_own(headers: &mut HeaderMap) {
    if let Some(own) = &*OWN {
        headers.insert(OWN_HEADER, own.clone());
    }
}

/// For a listener with [`replica_tls`]: the certificate of a worker does not let anybody call a model or an app.
pub async fn refuse_workers(mut request: Request, next: Next) -> Response {
    let shown = request.headers_mut().remove(OWN_HEADER);
    // The time of comparing hashes says nothing of the secret.
    let hash = |value: &HeaderValue| store::fingerprint(value.as_bytes());
    let is_own = shown.is_some_and(|shown| OWN.as_ref().map(hash) == Some(hash(&shown)));
    match is_own || request.extensions().get::<WorkerCertificate>().is_none() {
        true => next.run(request).await,
        false => {
            refuse(StatusCode::FORBIDDEN, "a worker cannot call this port: call a coordinator")
        }
    }
}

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
        return Certificates::load(tls)?.client_of_workers();
    }
    let trusts_nobody = ClientConfig::builder_with_provider(ring::default_provider().into())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| TlsError::Identity(error.to_string()))?
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    Ok(trusts_nobody)
}
