//! Converts the store's errors and streams to those of the S3 library.

use s3s::{S3Error, s3_error};
use store::StoreError;
use store::objects::ContentStream;

pub(super) fn store_to_s3_error(error: StoreError) -> S3Error {
    match error {
        _ if error.is_not_found() => s3_error!(NoSuchKey),
        _ if error.is_retryable() => s3_error!(ServiceUnavailable, "{error}"),
        // The CLI displays the message for this error code.
        _ => s3_error!(AccessDenied, "{error}"),
    }
}

/// Wraps a stream in an `s3s` body, which must be `Sync`.
pub(super) fn to_s3_body(content: ContentStream) -> s3s::Body {
    s3s::Body::http_body_unsync(axum::body::Body::from_stream(content))
}
