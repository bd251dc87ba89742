//! The container image registry, served on the cluster's HTTP port. It is stateless: blobs and
//! unfinished uploads are in the store, and tags are in `image` records.
//!
//! Implements the OCI distribution specification 1.1.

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

pub use self::error::RegistryError;
pub use self::images::ProjectImages;
pub use self::sweep::sweep_forever;

/// The registry's dependencies.
#[derive(Clone)]
pub struct RegistryOptions {
    /// A client authenticated with the cluster token.
    pub client: ClusterClient,
    /// The cluster's store.
    pub store: Store,
    /// The cluster's token and signing keys.
    pub keys: SigningKeys,
}

/// Builds the router for paths under `/v2/`.
pub fn router(options: RegistryOptions) -> Router {
    let handler = any(routes::handle_request);
    Router::new().route("/v2/", handler.clone()).route("/v2/{*path}", handler).with_state(options)
}
