//! Reads an object at Google or Azure for a monitor's program. It has no keys for these, and S3's API cannot name their buckets.

use api::config::StoreSection;
use api::spec::buckets::is_outside_s3;
use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use gate::Pass;
use serde_json::Value;
use store::objects::Objects;

use super::allow_reading;
use crate::error::{ApiError, Result};
use crate::values::text;

/// Its name in `python/cohort/monitor/api.py`. SageMaker has no such operation.
pub(crate) const OPERATION: &str = "GetOutsideObject";

/// The content of the object at `Uri`, if the caller may read it.
pub(crate) async fn answer(store: &StoreSection, pass: &Pass, request: &Value) -> Result<Response> {
    let uri = text(request, "Uri");
    if !is_outside_s3(uri) || uri.ends_with('/') {
        let text = format!("found `{uri:.200}`, expected gs://BUCKET/KEY or az://CONTAINER/KEY");
        return Err(ApiError::validation(text));
    }
    allow_reading(pass, &store.uri, uri).await?;
    let (bytes, content) = Objects::of(store).open(uri).await?;
    Ok(([(header::CONTENT_LENGTH, bytes.to_string())], Body::from_stream(content)).into_response())
}
