//! Reads objects from Google or Azure storage on behalf of a monitor's process, which has no keys
//! for them. The S3 API cannot address those buckets.

use api::config::StoreSection;
use api::spec::buckets::is_outside_s3;
use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use gate::AuthorizedRequest;
use serde_json::Value;
use store::objects::ObjectClient;

use super::authorize_read;
use crate::error::{ApiError, Result};
use crate::values::get_str;

/// The operation name used by `python/cohort/monitor/api.py`. It is not part of SageMaker.
pub(crate) const OPERATION: &str = "GetOutsideObject";

/// Returns the content of the object at `Uri`, if the caller may read it.
pub(crate) async fn get_object(
    store: &StoreSection,
    authorization: &AuthorizedRequest,
    request: &Value,
) -> Result<Response> {
    let uri = get_str(request, "Uri");
    if !is_outside_s3(uri) || uri.ends_with('/') {
        let message = format!("found `{uri:.200}`, expected gs://BUCKET/KEY or az://CONTAINER/KEY");
        return Err(ApiError::validation(message));
    }

    authorize_read(authorization, &store.uri, uri).await?;
    let (bytes, content) = ObjectClient::from_config(store).open(uri).await?;
    Ok(([(header::CONTENT_LENGTH, bytes.to_string())], Body::from_stream(content)).into_response())
}
