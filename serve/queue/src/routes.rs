//! Serves `/endpoints/NAME/async-invocations` on every coordinator: accepts requests, lists the
//! backlog, and returns results.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{Path, Request, State};
use axum::http::{HeaderValue, StatusCode, header as http};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use gateway::{TrustedCaller, with_retry_after};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::cluster::ClusterView;
use crate::header;
use crate::intake::{
    Rejection, RequestAdmission, bad_request, result_uris, token_required, too_large,
};
use crate::notices::Notice;
use crate::payload::SavePayloadError;
use crate::storage::QueueStorage;
use crate::ticket::{RequestId, RequestInput, Ticket};
use crate::updates::QueueUpdate;

/// The time limit for receiving a whole body.
pub(crate) const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3_600);
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How many of the oldest requests a backlog response lists.
const MAX_LISTED_REQUESTS: usize = 100;

/// The response to a request that was stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AcceptedResponse {
    /// The request's ID.
    pub id: RequestId,
    /// The caller's own name for the request. Defaults to the ID.
    pub inference_id: String,
    /// The URI to which the output will be written.
    pub output: String,
    /// The URI to which a failure would be written.
    pub failure: String,
}

/// The backlog of an endpoint.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct BacklogResponse {
    /// The number of requests that are waiting or in progress.
    pub backlog: usize,
    /// The oldest requests.
    pub requests: Vec<PendingRequest>,
    /// The number of undelivered notifications.
    pub notifications: usize,
    /// The reason why the oldest notification is undelivered.
    pub problem: Option<String>,
    /// The output folder.
    pub output: String,
    /// The failure folder.
    pub failures: String,
}

/// An unfinished request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PendingRequest {
    /// The request's ID.
    pub id: RequestId,
    /// When the request arrived.
    pub received_ms: u64,
    /// When the request fails, unless a replica is processing it by then.
    pub expires_ms: u64,
}

impl From<RequestId> for PendingRequest {
    fn from(id: RequestId) -> Self {
        Self { id, received_ms: id.received_ms(), expires_ms: id.expires_ms() }
    }
}

/// Builds the router for asynchronous invocations.
pub fn routes(cluster: Arc<dyn ClusterView>, storage: QueueStorage) -> Router {
    Router::new()
        .route("/endpoints/{name}/async-invocations", post(accept_request).get(list_backlog))
        .route("/endpoints/{name}/async-invocations/{id}", get(get_result))
        .with_state(Arc::new(RequestAdmission::new(cluster, storage)))
}

async fn accept_request(
    State(admission): State<Arc<RequestAdmission>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Rejection> {
    let (head, body) = request.into_parts();
    let (queue, mut ticket) = admission.admit(&name, &head, body.size_hint().exact()).await?;

    let id = ticket.id;
    if let RequestInput::Sent(payload) = &mut ticket.input {
        let timeout_error =
            |_| Err(SavePayloadError::Incomplete("it took more than an hour".into()));
        match timeout(UPLOAD_TIMEOUT, queue.save_payload(id, body, UPLOAD_IDLE_TIMEOUT))
            .await
            .unwrap_or_else(timeout_error)
        {
            Ok(saved_payload) => *payload = saved_payload,
            Err(save_error) => {
                queue.delete_pieces(id).await;
                return Err(match save_error {
                    SavePayloadError::TooLarge => too_large(),
                    SavePayloadError::Incomplete(reason) => {
                        bad_request(format!("the body cannot be read: {reason}"))
                    }
                    SavePayloadError::Store(error) => error.into(),
                });
            }
        }
    }

    queue.put(&queue.ticket_key(id), &ticket).await?;
    QueueUpdate::Stored(queue.folder, id).publish();

    let Ticket { output, failure, mut headers, .. } = ticket;
    let inference_id = headers.remove(header::INFERENCE_ID).unwrap_or_default();
    let headers = [
        (header::OUTPUT, output.clone()),
        (header::FAILURE, failure.clone()),
        ("location", format!("/endpoints/{name}/async-invocations/{id}")),
    ];
    Ok((
        StatusCode::ACCEPTED,
        headers,
        Json(AcceptedResponse { id, inference_id, output, failure }),
    )
        .into_response())
}

async fn list_backlog(
    State(admission): State<Arc<RequestAdmission>>,
    Path(name): Path<String>,
    trusted: Option<Extension<TrustedCaller>>,
) -> Result<Json<BacklogResponse>, Rejection> {
    if trusted.is_none() {
        return Err(token_required("the list of requests"));
    }

    let (_, settings, queue, _) = admission.find_queue(&name).await?;
    let entries = queue.list().await?;
    let oldest_notice = match entries.notices.first() {
        Some(id) => queue.get::<Notice>(&queue.notice_key(*id)).await?,
        None => None,
    };

    Ok(Json(BacklogResponse {
        backlog: entries.requests.len(),
        requests: entries
            .requests
            .into_iter()
            .take(MAX_LISTED_REQUESTS)
            .map(PendingRequest::from)
            .collect(),
        notifications: entries.notices.len(),
        problem: oldest_notice.and_then(|notice| notice.problem),
        failures: settings.failure_uri().to_owned(),
        output: settings.output,
    }))
}

async fn get_result(
    State(admission): State<Arc<RequestAdmission>>,
    Path((name, id)): Path<(String, String)>,
) -> Result<Response, Rejection> {
    let id: RequestId = id.parse().map_err(bad_request)?;
    let (_, settings, queue, _) = admission.find_queue(&name).await?;
    let objects = &admission.storage.objects;

    // Check for the stored request first. Its result is written before it is deleted, so this order
    // cannot miss both.
    if queue.is_pending(id).await? {
        return Ok(with_retry_after(
            (StatusCode::ACCEPTED, Json(PendingRequest::from(id))).into_response(),
        ));
    }

    let uris = result_uris(&settings, None, None, id);
    for (uri, status) in uris.iter().zip([StatusCode::OK, StatusCode::FAILED_DEPENDENCY]) {
        let (bytes, content) = match objects.open(uri).await {
            Err(error) if error.is_not_found() => continue,
            open_result => open_result?,
        };
        let content_type =
            objects.content_type(uri).await?.and_then(|it| HeaderValue::try_from(it).ok());
        let content_type = content_type.map(|content_type| [(http::CONTENT_TYPE, content_type)]);
        return Ok((
            status,
            content_type,
            [(http::CONTENT_LENGTH, bytes)],
            Body::from_stream(content),
        )
            .into_response());
    }

    let message =
        format!("endpoint `{name}` has no request {id}, and there is nothing at `{}`", uris[0]);
    Err(Rejection(StatusCode::NOT_FOUND, message))
}
