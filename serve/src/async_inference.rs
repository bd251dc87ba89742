//! Processes the asynchronous requests that the leader dispatches: reads the input from the store,
//! invokes the model, and stores the response.
//!
//! If the leader disconnects, the work is dropped, and the next leader dispatches the request
//! again.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::Name;
use api::config::StoreSection;
use api::spec::serving::AsyncInferenceConfig;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderValue, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use futures::TryStreamExt;
use gateway::{RejectionKind, reject};
use queue::{
    DispatchOrder, MAX_PAYLOAD_BYTES, Queue, QueueStorage, RequestInput, RequestOutcome,
    SavePayloadError, Ticket,
};
use store::StoreError;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tower::ServiceExt;

use crate::container::UnbufferedBody;

/// Larger inputs are streamed. Smaller ones are buffered, so that they can be batched.
const MAX_BUFFERED_BYTES: u64 = 1 << 20;
/// How long to wait before failing a request whose response was cut off. If the model's process has
/// exited, this process notices within that time and exits too, so the request is retried instead.
const EXIT_DETECTION_DELAY: Duration = Duration::from_secs(2);

struct AsyncInvoker {
    workload: Name,
    store_config: StoreSection,
    storage: OnceLock<Result<QueueStorage, StoreError>>,
    /// Serves `/invocations`.
    model_router: Router,
    permits: Semaphore,
}

/// Why a request goes back to its queue.
enum RequeueReason {
    Busy,
    Store(StoreError),
}

impl From<StoreError> for RequeueReason {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

pub(crate) fn routes(workload: Name, store_config: StoreSection, model_router: Router) -> Router {
    let storage = OnceLock::new();
    let permits = Semaphore::new(AsyncInferenceConfig::MAX_CONCURRENCY as usize);
    let invoker = Arc::new(AsyncInvoker { workload, store_config, storage, model_router, permits });
    Router::new().route(queue::DISPATCH_PATH, post(handle_dispatch)).with_state(invoker)
}

async fn handle_dispatch(
    State(invoker): State<Arc<AsyncInvoker>>,
    Json(dispatch): Json<DispatchOrder>,
) -> Response {
    match invoker.process(&dispatch).await {
        Ok(()) => StatusCode::OK.into_response(),
        Err(RequeueReason::Busy) => {
            reject(StatusCode::SERVICE_UNAVAILABLE, "the replica is at capacity")
        }
        Err(RequeueReason::Store(error)) => {
            eprintln!("request {} was requeued: {error}", dispatch.id);
            reject(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string())
        }
    }
}

impl AsyncInvoker {
    async fn process(&self, dispatch: &DispatchOrder) -> Result<(), RequeueReason> {
        let _permit = self.permits.try_acquire().map_err(|_| RequeueReason::Busy)?;
        let in_flight =
            AsyncInferenceConfig::MAX_CONCURRENCY as usize - self.permits.available_permits();
        if dispatch.workload != self.workload || in_flight > dispatch.concurrency as usize {
            return Err(RequeueReason::Busy);
        }

        let storage =
            self.storage.get_or_init(|| QueueStorage::open(&self.store_config)).clone()?;
        let queue = storage.queue(dispatch.folder.clone());
        // The ticket is the stored request. It is gone if the request has already finished.
        let (ticket, stored_outcome) =
            tokio::try_join!(queue.ticket(dispatch.id), queue.outcome(dispatch.id))?;
        let Some(ticket) = ticket else { return Ok(()) };

        let timeout_seconds = ticket.timeout_seconds;
        let timeout_outcome = |_| {
            Ok(RequestOutcome::failure(format!(
                "the model has not responded within {timeout_seconds} s"
            )))
        };
        let outcome = match stored_outcome {
            Some(outcome) => outcome,
            None => {
                let invocation = self.invoke_from_store(&storage, &queue, &ticket);
                timeout(Duration::from_secs(timeout_seconds), invocation)
                    .await
                    .unwrap_or_else(timeout_outcome)?
            }
        };

        // `false`: this is not the last attempt, so a failed write returns the request to the
        // queue.
        if queue.complete_request(&ticket, &outcome, false).await?
            && let Some(reason) = outcome.reason()
        {
            eprintln!("request {} has failed: {reason}", dispatch.id);
        }
        Ok(())
    }

    async fn invoke_from_store(
        &self,
        storage: &QueueStorage,
        queue: &Queue,
        ticket: &Ticket,
    ) -> Result<RequestOutcome, RequeueReason> {
        let handle_read_error = |error: StoreError| match error.is_retryable() {
            true => Err(RequeueReason::Store(error)),
            false => Ok(RequestOutcome::failure(format!("its input cannot be read: {error}"))),
        };

        let input = async {
            Ok(match &ticket.input {
                RequestInput::Sent(payload) => (queue.read_payload(ticket.id, payload)?, None),
                RequestInput::Location(uri) if ticket.headers.contains_key("content-type") => {
                    (storage.objects.open(uri).await?, None)
                }
                // SageMaker's SDK sets the content type only on the object.
                RequestInput::Location(uri) => {
                    tokio::try_join!(storage.objects.open(uri), storage.objects.content_type(uri))?
                }
            })
        };
        let ((bytes, content), content_type) = match input.await {
            Ok(((bytes, _), _)) if bytes > MAX_PAYLOAD_BYTES => {
                let reason =
                    format!("its input has {bytes} bytes, expected at most {MAX_PAYLOAD_BYTES}");
                return Ok(RequestOutcome::failure(reason));
            }
            Ok(input) => input,
            Err(error) => return handle_read_error(error),
        };

        let read_error = Arc::new(OnceLock::new());
        let error_slot = Arc::clone(&read_error);
        let content = content.inspect_err(move |error| drop(error_slot.set(error.clone())));

        let mut request = Request::post("/invocations").header(header::CONTENT_LENGTH, bytes);
        let headers = ticket.headers.iter().map(|(name, value)| (name.as_str(), value));
        for (name, value) in headers.chain(content_type.as_ref().map(|it| ("content-type", it))) {
            request = request.header(name, value);
        }
        let request = match bytes > MAX_BUFFERED_BYTES {
            true => request.extension(UnbufferedBody).body(Body::from_stream(content)),
            // A body of known length reserves only as much of the memory budget as it needs.
            false => match content.try_collect::<Vec<_>>().await {
                Ok(chunks) => request.body(chunks.concat().into()),
                Err(error) => return handle_read_error(error),
            },
        };

        let outcome = match request {
            Ok(request) => self.invoke_and_store(queue, ticket, request).await,
            Err(error) => {
                Ok(RequestOutcome::failure(format!("its headers cannot be sent: {error}")))
            }
        };
        // A read error overrides whatever the model made of the partial input.
        read_error.get().cloned().map_or(outcome, handle_read_error)
    }

    async fn invoke_and_store(
        &self,
        queue: &Queue,
        ticket: &Ticket,
        request: Request<Body>,
    ) -> Result<RequestOutcome, RequeueReason> {
        let response =
            self.model_router.clone().oneshot(request).await.unwrap_or_else(|never| match never {});
        let (head, body) = response.into_parts();
        let code = head.status.as_u16();
        if head.status == StatusCode::SERVICE_UNAVAILABLE
            && head.headers.contains_key(header::RETRY_AFTER)
        {
            return Err(RequeueReason::Busy);
        }

        // The wording matches SageMaker's.
        let reason =
            (!head.status.is_success()).then(|| match RejectionKind::from_headers(&head.headers) {
                Some(rejection) => {
                    format!("{}: The replica rejected the request ({code}).", rejection.name())
                }
                None if head.status.is_client_error() => {
                    format!("ClientError: Received client error ({code}) from model.")
                }
                None => format!("ClientError: Received server error ({code}) from model."),
            });

        let header_string = |value: &HeaderValue| value.to_str().ok().map(str::to_owned);
        let content_type = head.headers.get(header::CONTENT_TYPE).and_then(header_string);
        Ok(match (queue.save_payload(ticket.id, body, Duration::MAX).await, reason) {
            (Ok(body), Some(reason)) if body == queue::Payload::inline(&[]) => {
                RequestOutcome::failure(reason)
            }
            (Ok(body), reason) => RequestOutcome::from_response(reason, content_type, body),
            (Err(SavePayloadError::Store(error)), _) => return Err(error.into()),
            (Err(SavePayloadError::TooLarge), _) => RequestOutcome::failure(format!(
                "the model response is larger than {MAX_PAYLOAD_BYTES} bytes"
            )),
            (Err(SavePayloadError::Incomplete(error)), _) => {
                sleep(EXIT_DETECTION_DELAY).await;
                RequestOutcome::failure(format!("the model response was interrupted: {error}"))
            }
        })
    }
}
