//! MLflow's tracking API and model registry in front of the cluster. It only translates: it keeps no state and decides nothing.

#![forbid(unsafe_code)]

mod artifacts;
mod auth;
mod curves;
mod entities;
mod error;
mod experiments;
mod filter;
mod job;
mod logged_models;
mod logging;
mod registry;
mod request;
mod runs;
mod search;
mod validation;

use axum::http::{Method, Uri};
use axum::routing::{any, get};
use axum::{Json, Router};
use client::ClusterClient;
use serde_json::{Value, json};
use store::{SigningKeys, Store};

use crate::error::{Code, Error, shown};
pub use crate::registry::import::{download_logged, import_logged, logged_program};

/// The release of MLflow whose tracking API this is. To later ones, clients send the spans of traces.
const VERSION: &str = "3.0.0";

/// What the API needs.
#[derive(Clone)]
pub struct MlflowOptions {
    /// The cluster.
    pub client: ClusterClient,
    /// Its store, for artifacts.
    pub store: Store,
    /// Its keys, from which the credentials of users follow.
    pub keys: SigningKeys,
}

/// The routes. There is no fallback.
pub fn router(options: MlflowOptions) -> Router {
    let api = Router::new()
        .merge(experiments::routes())
        .merge(runs::routes())
        .merge(logging::routes())
        .merge(curves::routes())
        .merge(search::routes())
        .merge(logged_models::routes())
        .merge(registry::routes())
        .merge(artifacts::routes())
        .method_not_allowed_fallback(not_offered);
    Router::new()
        .nest("/api/2.0", api.clone())
        .nest("/ajax-api/2.0", api)
        .route("/api/3.0/mlflow/server-info", get(server_info))
        .route("/api/{*rest}", any(not_offered))
        .route("/ajax-api/{*rest}", any(not_offered))
        .route("/get-artifact", get(artifacts::file_of_run))
        .route("/health", get(|| async { "OK" }))
        .route("/version", get(|| async { VERSION }))
        .with_state(options)
}

/// Clients ask this before they use workspaces, or upload an artifact in parts.
async fn server_info() -> Json<Value> {
    Json(json!({
        "artifact_serving_enabled": true,
        "multipart_downloads_enabled": false,
        "multipart_uploads_enabled": false,
        "workspaces_enabled": false,
    }))
}

async fn not_offered(method: Method, uri: Uri) -> Error {
    let message = format!(
        "Cohort does not offer {method} {}. It has MLflow's experiments, runs, artifacts, logged models and model \
         registry, but no traces, webhooks or gateway.",
        shown(uri.path())
    );
    Error::new(Code::EndpointNotFound, message)
}
