//! What answers the requests of a replica.

use std::sync::Arc;

use api::config::{ServeSection, StoreSection};
use api::spec::serving::Serving;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use cuda::Gpu;
use futures::future::BoxFuture;
use gateway::{HeldBody, refuse};
use serde_json::Value;
use tokio::sync::mpsc;

use crate::error::ServeError;
use crate::metrics::Metrics;
use crate::openai::models::Models;

/// A model that is ready for requests.
pub(crate) trait Container: Send + Sync {
    /// Answers `POST /invocations`.
    fn answer(&self, head: Parts, body: Payload) -> BoxFuture<'_, Response>;

    /// How a transform should ask it.
    fn preferences(&self) -> BoxFuture<'_, Preferences>;

    /// How it reads tables, and what its answers mean. Absent unless it is known to read tables.
    fn layout(&self) -> BoxFuture<'_, Option<Value>> {
        Box::pin(async { None })
    }

    /// Its names in OpenAI's API, if it answers this path of that API.
    fn models(&self, _path: &str) -> Option<Models> {
        None
    }

    /// The requests that wait for it.
    fn depth(&self) -> usize {
        0
    }
}

/// The answer to `GET /layout`.
pub(crate) async fn show_layout(container: &dyn Container) -> Response {
    match container.layout().await {
        Some(layout) => axum::Json(layout).into_response(),
        None => refuse(StatusCode::NOT_FOUND, "the model has no layout: its columns are not known"),
    }
}

/// The body of a request.
pub(crate) enum Payload {
    /// It is in memory.
    Held(HeldBody),
    /// It is still to be read, and has this many bytes.
    Streamed(Body, u64),
}

/// Marks a request whose body is too large for the memory. It has a `Content-Length`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unbuffered;

/// What a container needs of its replica.
#[derive(Clone)]
pub(crate) struct Around {
    pub(crate) section: ServeSection,
    pub(crate) serving: Serving,
    pub(crate) store: StoreSection,
    pub(crate) metrics: Arc<Metrics>,
    /// For a built-in model.
    pub(crate) gpu: Option<Gpu>,
    /// Is told why the container has ended. That ends the replica.
    pub(crate) failed: mpsc::Sender<ServeError>,
}

/// The value of `Content-Length`.
pub(crate) fn length_of(headers: &HeaderMap) -> Option<u64> {
    headers.get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// What suits a model, unless the user says otherwise.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Preferences {
    /// Requests at once.
    pub(crate) concurrency: Option<u32>,
    /// Most records in a request.
    pub(crate) records: Option<u32>,
    /// The same, whatever the user says.
    pub(crate) records_max: Option<u32>,
    /// Largest request.
    pub(crate) payload: Option<u64>,
    /// Whether each request begins with the header of its file, if that has one.
    pub(crate) reads_header: bool,
    /// Whether it is a built-in algorithm for tables, which can answer in CSV.
    pub(crate) reads_tables: bool,
}

/// What a caller and a model tell each other besides the bodies.
pub(crate) const ATTRIBUTES: HeaderName =
    HeaderName::from_static("x-amzn-sagemaker-custom-attributes");

/// A header's values, which may come in several lines; empty if there is none.
pub(crate) fn header_text(headers: &HeaderMap, name: HeaderName) -> String {
    let values =
        headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    values.collect::<Vec<_>>().join(",")
}
