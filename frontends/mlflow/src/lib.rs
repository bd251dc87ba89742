//! A frontend that serves MLflow's tracking API and model registry. It only translates requests;
//! the cluster holds all state and makes all decisions.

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

use crate::error::{ErrorCode, MlflowError, sanitize_for_message};
pub use crate::registry::import::{download_logged, import_logged, logged_model_command};

/// The MLflow version that the server reports. With a later version, clients would send trace
/// spans, which this server does not support.
const MLFLOW_VERSION: &str = "3.0.0";

/// The dependencies of the MLflow frontend.
#[derive(Clone)]
pub struct MlflowOptions {
    /// The cluster client.
    pub client: ClusterClient,
    /// The store that holds artifacts.
    pub store: Store,
    /// The cluster's signing keys, from which user credentials are derived.
    pub keys: SigningKeys,
}

/// Builds the MLflow router, which has no fallback route.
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
        .method_not_allowed_fallback(unsupported_endpoint);

    Router::new()
        .nest("/api/2.0", api.clone())
        .nest("/ajax-api/2.0", api)
        .route("/api/3.0/mlflow/server-info", get(server_info))
        .route("/api/{*rest}", any(unsupported_endpoint))
        .route("/ajax-api/{*rest}", any(unsupported_endpoint))
        .route("/get-artifact", get(artifacts::get_run_artifact))
        .route("/health", get(|| async { "OK" }))
        .route("/version", get(|| async { MLFLOW_VERSION }))
        .with_state(options)
}

/// Reports the server's capabilities. Clients check them before using workspaces or multipart
/// uploads.
async fn server_info() -> Json<Value> {
    Json(json!({
        "artifact_serving_enabled": true,
        "multipart_downloads_enabled": false,
        "multipart_uploads_enabled": false,
        "workspaces_enabled": false,
    }))
}

async fn unsupported_endpoint(method: Method, uri: Uri) -> MlflowError {
    let message = format!(
        "Cohort does not support {method} {}. It has MLflow's experiments, runs, artifacts, \
         logged models and model registry, but no traces, webhooks or gateway.",
        sanitize_for_message(uri.path())
    );
    MlflowError::new(ErrorCode::EndpointNotFound, message)
}
