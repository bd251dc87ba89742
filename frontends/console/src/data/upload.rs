//! Takes a file from the browser. The body of the request is its content, which goes straight on to the bucket.
//!
//! A browser shows no answer that comes while it still sends. So `data.js` first asks with `check=BYTES` and no body.

use std::time::Duration;

use api::caller::Role;
use api::shown;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use futures::{StreamExt, stream};
use maud::{Markup, html};
use store::StoreError;
use store::objects::Content;
use tokio::time::timeout;

use super::address::Address;
use crate::page::{Problem, Result, field};
use crate::visit::Visit;

const BYTES_MAX: u64 = 10 << 30;
/// Those of file systems and of S3.
const NAME_BYTES_MAX: usize = 255;
const URI_BYTES_MAX: usize = 1_000;
/// An upload ends if nothing arrives for so long.
const STALL_MAX: Duration = Duration::from_secs(120);

pub(super) fn form(folder: &Address) -> Markup {
    html! {
        form.card #upload data-folder=(folder.uri()) {
            h2 { "Upload" }
            p.muted {
                "Choose files or drop them here, each of at most " (shown::bytes(BYTES_MAX)) ". "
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

pub(crate) async fn receive(visit: Visit, headers: HeaderMap, body: Body) -> Result<StatusCode> {
    let file = Address::file(&visit, Role::Member).await?;
    let announced: Option<u64> = field(&visit.query, "check")?;
    let sent = headers.get(header::CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
    let bytes = announced.or(sent).ok_or_else(|| Problem {
        status: StatusCode::LENGTH_REQUIRED,
        message: "an upload needs the header Content-Length".into(),
    })?;
    check(&file, bytes)?;
    let may_replace = visit.query.get("replace").is_some();
    match visit.options.objects.open(file.uri()).await.map(|(bytes, _)| bytes) {
        Ok(old) if !may_replace => {
            let message = format!("a file with this name exists already ({})", shown::bytes(old));
            return Err(Problem { status: StatusCode::CONFLICT, message });
        }
        Err(error) if !error.is_not_found() => return Err(error.into()),
        _ if announced.is_some() => return Ok(StatusCode::NO_CONTENT),
        _ => {}
    }
    // If the browser goes away, the parts on a server must still be removed, or the change be noted.
    let written = tokio::spawn(async move {
        let (objects, content) = (&visit.options.objects, exactly(body, bytes));
        match may_replace {
            true => objects.put(file.uri(), None, content).await?,
            false => objects.put_new(file.uri(), content).await?,
        }
        visit.pass.changed(file.uri());
        Ok::<_, StoreError>(StatusCode::CREATED)
    });
    match written.await.unwrap_or_else(|error| Err(StoreError::Settings(error.to_string()))) {
        Err(StoreError::Address(why)) => Err(Problem::invalid(why)),
        written => Ok(written?),
    }
}

fn check(file: &Address, bytes: u64) -> Result<()> {
    if bytes > BYTES_MAX {
        let message = format!(
            "the file is larger than the limit of {}: copy it with `aws s3 cp` and the variables of `cluster env`",
            shown::bytes(BYTES_MAX)
        );
        return Err(Problem { status: StatusCode::PAYLOAD_TOO_LARGE, message });
    }
    let uri = file.uri();
    let is_long = uri.len() > URI_BYTES_MAX || uri.split('/').any(|it| it.len() > NAME_BYTES_MAX);
    if is_long || uri.contains(char::is_control) {
        return Err(Problem::invalid(format!(
            "a name has at most {NAME_BYTES_MAX} bytes and no control characters, and an address {URI_BYTES_MAX} bytes: rename the file"
        )));
    }
    Ok(())
}

/// The body, which fails unless it has so many bytes. With HTTP/2, a cancelled request just ends.
fn exactly(body: Body, bytes: u64) -> Content {
    let content = stream::try_unfold(
        (body.into_data_stream(), 0),
        move |(mut body, done)| async move {
            match timeout(STALL_MAX, body.next()).await {
                Ok(Some(Ok(part))) if done + part.len() as u64 <= bytes => {
                    let done = done + part.len() as u64;
                    Ok(Some((part, (body, done))))
                }
                Ok(None) if done == bytes => Ok(None),
                _ => Err(StoreError::Address(format!(
                    "the upload broke off after {done} of {bytes} bytes, and nothing was stored: try again"
                ))),
            }
        },
    );
    content.boxed()
}
