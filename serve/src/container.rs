//! The interface between a replica's HTTP server and its model. As in SageMaker, a container is
//! anything that handles invocations.

use std::sync::Arc;

use api::config::{ServeSection, StoreSection};
use api::spec::serving::ServingOptions;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use cuda::Gpu;
use futures::future::BoxFuture;
use gateway::{BufferedBody, reject};
use serde_json::Value;
use tokio::sync::mpsc;

use crate::error::ServeError;
use crate::metrics::ServerMetrics;
use crate::openai::models::ModelList;

/// A model that is ready for requests.
pub(crate) trait Container: Send + Sync {
    /// Handles `POST /invocations`.
    fn invoke(&self, head: Parts, body: Payload) -> BoxFuture<'_, Response>;

    /// Returns how a batch transform should send its requests.
    fn batch_preferences(&self) -> BoxFuture<'_, BatchPreferences>;

    /// Describes the input columns and the meaning of the outputs. `None` unless the model is known
    /// to be tabular.
    fn layout(&self) -> BoxFuture<'_, Option<Value>> {
        Box::pin(async { None })
    }

    /// Returns the model's names for OpenAI's API, or `None` if the model does not serve the given
    /// OpenAI route.
    fn openai_models(&self, _path: &str) -> Option<ModelList> {
        None
    }

    /// Returns the number of waiting requests.
    fn queue_depth(&self) -> usize {
        0
    }
}

/// Builds the response to `GET /layout`.
pub(crate) async fn layout_response(container: &dyn Container) -> Response {
    match container.layout().await {
        Some(layout) => axum::Json(layout).into_response(),
        None => reject(StatusCode::NOT_FOUND, "the model has no layout: its columns are not known"),
    }
}

/// The body of a request.
pub(crate) enum Payload {
    /// A body held in memory.
    Buffered(BufferedBody),
    /// An unread body and its length in bytes.
    Streamed(Body, u64),
}

/// Marks a request whose body is too large to buffer. Such a request has a `Content-Length`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnbufferedBody;

/// The settings and resources that a replica provides to a container.
#[derive(Clone)]
pub(crate) struct ReplicaContext {
    pub(crate) config: ServeSection,
    pub(crate) serving: ServingOptions,
    pub(crate) store: StoreSection,
    pub(crate) metrics: Arc<ServerMetrics>,
    /// Used by built-in models.
    pub(crate) gpu: Option<Gpu>,
    /// Reports why the container exited, which shuts the replica down.
    pub(crate) failure_sender: mpsc::Sender<ServeError>,
    /// Receives the name of a slow setup step whenever that step advances.
    pub(crate) progress_sender: Option<mpsc::Sender<String>>,
}

pub(crate) fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// A model's defaults and limits for batch transforms.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BatchPreferences {
    /// The number of concurrent requests.
    pub(crate) concurrency: Option<u32>,
    /// The maximum records per request, unless the user overrides it.
    pub(crate) default_records: Option<u32>,
    /// A limit on records per request that the user cannot override.
    pub(crate) max_records: Option<u32>,
    /// The largest request body.
    pub(crate) max_payload_bytes: Option<u64>,
    /// Whether each request starts with its file's header row, if there is one.
    pub(crate) reads_header: bool,
    /// Whether the model is a built-in tabular algorithm, which can respond in CSV.
    pub(crate) reads_tables: bool,
}

/// Carries free-form metadata between the client and the model.
pub(crate) const CUSTOM_ATTRIBUTES_HEADER: HeaderName =
    HeaderName::from_static("x-amzn-sagemaker-custom-attributes");

/// Joins all values of a header with commas. Returns an empty string if it is absent.
pub(crate) fn join_header_values(headers: &HeaderMap, name: HeaderName) -> String {
    let values =
        headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    values.collect::<Vec<_>>().join(",")
}
