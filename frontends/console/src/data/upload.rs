//! File uploads from the browser. The request body is streamed directly to the bucket.
//!
//! Browsers do not surface a response that arrives while they are still sending, so `data.js` first
//! sends a preflight request with `check=BYTES` and no body.

use std::time::Duration;

use api::caller::Role;
use api::display;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use futures::{StreamExt, stream};
use maud::{Html, html};
use store::StoreError;
use store::objects::ContentStream;
use tokio::time::timeout;

use super::address::DataUri;
use crate::context::RequestContext;
use crate::page::{PageError, Result, parse_field};

const MAX_UPLOAD_BYTES: u64 = 10 << 30;
/// The file name length limit of common file systems.
const MAX_NAME_BYTES: usize = 255;
/// Stays within S3's key length limit.
const MAX_URI_BYTES: usize = 1_000;
/// An upload fails if no data arrives for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn form(folder: &DataUri) -> Html {
    html! {
        form.card #upload data-folder=(folder.uri()) {
            h2 { "Upload" }
            p.muted {
                "Choose files or drop them here, each of at most " (display::format_bytes(MAX_UPLOAD_BYTES)) ". "
                "You can train a model on a table in CSV, Parquet, JSON or Excel's .xlsx."
            }
            .row {
                input.grow type="file" name="files" multiple required aria-label="Files";
                input name="folder" aria-label="Subfolder" placeholder="Subfolder (optional)";
                button.primary { "Upload" }
            }
            ul #uploads aria-live="polite" {}
            noscript { p { "Uploads need JavaScript." } }
        }
    }
}

pub(crate) async fn receive(
    context: RequestContext,
    headers: HeaderMap,
    body: Body,
) -> Result<StatusCode> {
    let file = DataUri::authorized_file(&context, Role::Member).await?;
    let preflight_bytes: Option<u64> = parse_field(&context.query, "check")?;
    let content_length =
        headers.get(header::CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
    let bytes = preflight_bytes.or(content_length).ok_or_else(|| PageError {
        status: StatusCode::LENGTH_REQUIRED,
        message: "an upload needs a Content-Length header".into(),
    })?;
    check_limits(&file, bytes)?;

    let may_replace = context.query.get("replace").is_some();
    match context.options.objects.open(file.uri()).await.map(|(bytes, _)| bytes) {
        Ok(existing_bytes) if !may_replace => {
            let message = format!(
                "a file with this name already exists ({})",
                display::format_bytes(existing_bytes)
            );
            return Err(PageError { status: StatusCode::CONFLICT, message });
        }
        Err(error) if !error.is_not_found() => return Err(error.into()),
        _ if preflight_bytes.is_some() => return Ok(StatusCode::NO_CONTENT),
        _ => {}
    }

    // Run in a separate task, so that if the browser disconnects, the upload is still cleaned up or
    // recorded in the audit log.
    let upload_task = tokio::spawn(async move {
        let objects = &context.options.objects;
        let content = exact_length_stream(body, bytes);
        match may_replace {
            true => objects.put(file.uri(), None, content).await?,
            false => objects.put_new(file.uri(), content).await?,
        }
        context.authorization.audit_change(file.uri());
        Ok::<_, StoreError>(StatusCode::CREATED)
    });
    match upload_task.await.unwrap_or_else(|error| Err(StoreError::Settings(error.to_string()))) {
        Err(StoreError::InvalidAddress(reason)) => Err(PageError::invalid(reason)),
        result => Ok(result?),
    }
}

fn check_limits(file: &DataUri, bytes: u64) -> Result<()> {
    if bytes > MAX_UPLOAD_BYTES {
        let message = format!(
            "the file is larger than the limit of {}: copy it with `aws s3 cp` and the variables from `cluster env`",
            display::format_bytes(MAX_UPLOAD_BYTES)
        );
        return Err(PageError { status: StatusCode::PAYLOAD_TOO_LARGE, message });
    }

    let uri = file.uri();
    let is_too_long =
        uri.len() > MAX_URI_BYTES || uri.split('/').any(|it| it.len() > MAX_NAME_BYTES);
    if is_too_long || uri.contains(char::is_control) {
        return Err(PageError::invalid(format!(
            "a file name can have at most {MAX_NAME_BYTES} bytes and no control characters, and a URI at most {MAX_URI_BYTES} bytes: rename the file"
        )));
    }
    Ok(())
}

/// Streams the body, failing unless it is exactly `bytes` long. Over HTTP/2, a cancelled request
/// simply looks like the end of the body.
fn exact_length_stream(body: Body, bytes: u64) -> ContentStream {
    let content = stream::try_unfold(
        (body.into_data_stream(), 0),
        move |(mut body, received_bytes)| async move {
            match timeout(STALL_TIMEOUT, body.next()).await {
                Ok(Some(Ok(chunk))) if received_bytes + chunk.len() as u64 <= bytes => {
                    let received_bytes = received_bytes + chunk.len() as u64;
                    Ok(Some((chunk, (body, received_bytes))))
                }
                Ok(None) if received_bytes == bytes => Ok(None),
                _ => Err(StoreError::InvalidAddress(format!(
                    "the upload was interrupted after {received_bytes} of {bytes} bytes, and nothing was stored: try again"
                ))),
            }
        },
    );
    content.boxed()
}
