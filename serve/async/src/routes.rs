//! `/endpoints/NAME/async-invocations` on every coordinator: takes a request, lists the backlog, and gives a result.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::{Path, Request, State};
use axum::http::{HeaderValue, StatusCode, header as http};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use gateway::{Trusted, retry_later};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::header;
use crate::intake::{Intake, Refused, invalid, results, too_large, untrusted};
use crate::news::News;
use crate::notices::Notice;
use crate::payload::Unsaved;
use crate::stored::Storage;
use crate::ticket::{Id, Input, Ticket};

/// The time for a body, and the longest pause in it.
pub(crate) const UPLOAD_MAX: Duration = Duration::from_secs(3_600);
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// So much of a body is read before it is refused. Otherwise the caller may see only a closed connection.
const DISCARDED_BYTES_MAX: usize = 1 << 20;
/// The oldest requests that a listing names.
const LISTED_MAX: usize = 100;

/// The answer to a request that is stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Accepted {
    /// Its id.
    pub id: Id,
    /// What the caller has named it, or else the id.
    pub inference_id: String,
    /// Where its output will be.
    pub output: String,
    /// Where its failure would be.
    pub failure: String,
}

/// The backlog of an endpoint.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Listed {
    /// The number of requests that wait or are being answered.
    pub backlog: usize,
    /// The oldest of them.
    pub requests: Vec<Waiting>,
    /// The number of notifications that wait.
    pub notifications: usize,
    /// Why the oldest of them waits.
    pub problem: Option<String>,
    /// The folder of the outputs.
    pub output: String,
    /// The folder of the failures.
    pub failures: String,
}

/// A request that has not ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Waiting {
    /// Its id.
    pub id: Id,
    /// When it came.
    pub received_ms: u64,
    /// When it fails, unless a replica has it then.
    pub expires_ms: u64,
}

impl From<Id> for Waiting {
    fn from(id: Id) -> Self {
        Self { id, received_ms: id.received_ms(), expires_ms: id.expires_ms() }
    }
}

/// The routes.
pub fn routes(cluster: Arc<dyn Cluster>, storage: Storage) -> Router {
    Router::new()
        .route("/endpoints/{name}/async-invocations", post(accept).get(list))
        .route("/endpoints/{name}/async-invocations/{id}", get(result))
        .with_state(Arc::new(Intake::new(cluster, storage)))
}

async fn accept(
    State(intake): State<Arc<Intake>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Refused> {
    let (head, body) = request.into_parts();
    let (queue, mut ticket) = match intake.admit(&name, &head, body.size_hint().exact()).await {
        Err(refused) if !head.headers.contains_key(http::EXPECT) => {
            let _ = timeout(SILENCE_MAX, to_bytes(body, DISCARDED_BYTES_MAX)).await;
            return Err(refused);
        }
        admitted => admitted?,
    };
    let id = ticket.id;
    if let Input::Sent(payload) = &mut ticket.input {
        let slow = |_| Err(Unsaved::Broken("it took more than an hour".into()));
        match timeout(UPLOAD_MAX, queue.save(id, body, SILENCE_MAX)).await.unwrap_or_else(slow) {
            Ok(saved) => *payload = saved,
            Err(unsaved) => {
                queue.discard(id).await;
                return Err(match unsaved {
                    Unsaved::TooLarge => too_large(),
                    Unsaved::Broken(why) => invalid(format!("the body cannot be read: {why}")),
                    Unsaved::Store(error) => error.into(),
                });
            }
        }
    }
    queue.put(&queue.open(id), &ticket).await?;
    News::Stored(queue.folder, id).publish();
    let Ticket { output, failure, mut headers, .. } = ticket;
    let inference_id = headers.remove(header::INFERENCE_ID).unwrap_or_default();
    let headers = [
        (header::OUTPUT, output.clone()),
        (header::FAILURE, failure.clone()),
        ("location", format!("/endpoints/{name}/async-invocations/{id}")),
    ];
    Ok((StatusCode::ACCEPTED, headers, Json(Accepted { id, inference_id, output, failure }))
        .into_response())
}

async fn list(
    State(intake): State<Arc<Intake>>,
    Path(name): Path<String>,
    trusted: Option<Extension<Trusted>>,
) -> Result<Json<Listed>, Refused> {
    if trusted.is_none() {
        return Err(untrusted("the list of requests"));
    }
    let (_, settings, queue, _) = intake.find(&name).await?;
    let open = queue.list().await?;
    let oldest = match open.notices.first() {
        Some(id) => queue.get::<Notice>(&queue.notice(*id)).await?,
        None => None,
    };
    Ok(Json(Listed {
        backlog: open.requests.len(),
        requests: open.requests.into_iter().take(LISTED_MAX).map(Waiting::from).collect(),
        notifications: open.notices.len(),
        problem: oldest.and_then(|notice| notice.problem),
        failures: settings.failures().to_owned(),
        output: settings.output,
    }))
}

async fn result(
    State(intake): State<Arc<Intake>>,
    Path((name, id)): Path<(String, String)>,
) -> Result<Response, Refused> {
    let id: Id = id.parse().map_err(invalid)?;
    let ((_, settings, queue, _), objects) = (intake.find(&name).await?, &intake.storage.objects);
    // In this order, because the result is written before the ticket goes.
    if queue.has(id).await? {
        return Ok(retry_later((StatusCode::ACCEPTED, Json(Waiting::from(id))).into_response()));
    }
    let uris = results(&settings, None, None, id);
    for (uri, status) in uris.iter().zip([StatusCode::OK, StatusCode::FAILED_DEPENDENCY]) {
        let (bytes, content) = match objects.open(uri).await {
            Err(error) if error.is_not_found() => continue,
            opened => opened?,
        };
        let kind = objects.content_type(uri).await?.and_then(|it| HeaderValue::try_from(it).ok());
        let kind = kind.map(|kind| [(http::CONTENT_TYPE, kind)]);
        return Ok((status, kind, [(http::CONTENT_LENGTH, bytes)], Body::from_stream(content))
            .into_response());
    }
    let text =
        format!("endpoint `{name}` has no request {id}, and there is nothing at `{}`", uris[0]);
    Err(Refused(StatusCode::NOT_FOUND, text))
}
