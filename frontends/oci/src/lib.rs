//! The registry of container images at the HTTP port. It keeps no state: blobs and unfinished uploads are in the store, and
//! tags are in the records of the kind `image`.
//!
//! Source: the OCI distribution specification 1.1.

#![forbid(unsafe_code)]

mod auth;
mod blobs;
mod error;
mod images;
mod routes;
mod sweep;

use axum::Router;
use axum::routing::any;
use client::ClusterClient;
use store::{SigningKeys, Store};

pub use self::error::Error;
pub use self::images::Images;
pub use self::sweep::sweep_forever;

/// What the registry needs.
#[derive(Clone)]
pub struct RegistryOptions {
    /// Has the cluster's token.
    pub client: ClusterClient,
    /// The cluster's store.
    pub store: Store,
    /// Its token and signing keys.
    pub keys: SigningKeys,
}

/// Answers below `/v2/`.
pub fn router(options: RegistryOptions) -> Router {
    let answer = any(routes::answer);
    Router::new().route("/v2/", answer.clone()).route("/v2/{*path}", answer).with_state(options)
}
