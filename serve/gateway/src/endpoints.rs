//! Serves `/endpoints/NAME/` followed by `invocations`, `v1/…`, `v2/…`, `layout` or `ping`. Chooses
//! a variant, then tries its replicas until one responds.
//!
//! Inference has no side effects, so a request can be retried even after a replica has started on
//! it. Retries stop when the request has waited too long, or once the caller has received the
//! response headers. They also stop after several replicas have failed, because the request itself
//! may be crashing them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, Request, State};
use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::access::{PROBE_HEADER, ProbePermission};
use crate::body::{BodyReader, BufferedBody};
use crate::demand::{DemandGuard, DemandTracker};
use crate::directory::{EndpointDirectory, ReplicaLookup, VariantChoice};
use crate::forward::{ReplicaClient, ReplicaError, ReplicaRequest, target_variant};
use crate::load::LoadBalancer;
use crate::meter::GatewayMeter;
use crate::rejection::{reject, with_retry_after};
use crate::shadow::ShadowTraffic;
use crate::traffic_sampler::TrafficSampler;

/// How often a request retries while all replicas are busy or backing off.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a health check may wait for a replica.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to avoid a replica that rejected a request or failed. A full queue frees up quickly.
const SHORT_BACKOFF: Duration = Duration::from_millis(50);
/// How long to avoid an unreachable replica. Another attempt could take the whole connect timeout.
const LONG_BACKOFF: Duration = Duration::from_secs(1);
/// Number of replicas that may fail with the same request.
const MAX_REPLICA_FAILURES: u32 = 3;

/// The state shared by the endpoint routes.
pub(crate) struct EndpointRouter {
    pub(crate) directory: Arc<dyn EndpointDirectory>,
    pub(crate) load_balancer: LoadBalancer,
    pub(crate) demand_tracker: DemandTracker,
    /// Chooses the variant of the next request.
    pub(crate) variant_sampler: TrafficSampler,
    pub(crate) replica_client: ReplicaClient,
    pub(crate) shadows: Arc<ShadowTraffic>,
    pub(crate) meter: GatewayMeter,
    pub(crate) body_reader: BodyReader,
    /// How long a request may wait for a replica.
    pub(crate) max_wait: Duration,
    /// Cancelled when the gateway stops. Requests still waiting for a replica are then rejected.
    pub(crate) stopping: CancellationToken,
}

impl EndpointRouter {
    pub(crate) fn routes(self) -> Router {
        Router::new()
            .route("/endpoints/{name}/invocations", post(invoke))
            .route("/endpoints/{name}/v1/chat/completions", post(invoke))
            .route("/endpoints/{name}/v1/completions", post(invoke))
            .route("/endpoints/{name}/v1/embeddings", post(invoke))
            .route("/endpoints/{name}/v1/models", get(forward_metadata_request))
            .route("/endpoints/{name}/v1/models/{*id}", get(forward_metadata_request))
            .route("/endpoints/{name}/layout", get(forward_metadata_request))
            .route("/endpoints/{name}/ping", get(ping))
            .route("/endpoints/{name}/v2", get(forward_metadata_request))
            .route("/endpoints/{name}/v2/health/live", get(ping))
            .route("/endpoints/{name}/v2/health/ready", get(ping))
            .route("/endpoints/{name}/v2/{*rest}", get(forward_metadata_request).post(invoke))
            .with_state(Arc::new(self))
    }

    /// Sends the request to a replica, waiting and retrying for up to `max_wait`. `variant_sample`,
    /// from 0 to 1, selects the variant unless the caller named one.
    async fn route_request(
        &self,
        name: &str,
        replica_request: &ReplicaRequest,
        variant_sample: f64,
        max_wait: Duration,
    ) -> Response {
        let started_at = Instant::now();
        let mut failure_count = 0;
        let mut last_problem = "all its replicas are busy".to_owned();
        let choice = replica_request
            .target_variant()
            .map_or(VariantChoice::Weighted(variant_sample), VariantChoice::Named);
        let mut demand_guard = None::<Arc<DemandGuard>>;
        let mut next_change = None;

        loop {
            let mut lookup = self.directory.endpoint(name, choice);
            if let ReplicaLookup::Scaled(scaling, inner) = lookup {
                // Pings do not count as demand, so they neither start replicas nor prevent scaling
                // to zero.
                if replica_request.is_ping() && scaling.is_idle {
                    return axum::Json(json!({ "status": "ok", "replicas": 0 })).into_response();
                }
                if !replica_request.is_ping()
                    && demand_guard.as_ref().is_none_or(|it| it.workload != scaling.workload)
                {
                    demand_guard = self.demand_tracker.admit(&scaling.workload, scaling.limit);
                    if demand_guard.is_none() {
                        return throttled_response(name, scaling.limit.unwrap_or_default());
                    }
                }
                lookup = *inner;
            }

            let is_ready = matches!(lookup, ReplicaLookup::Ready(_));
            let slot = match lookup {
                ReplicaLookup::Scaled(..) => None,
                ReplicaLookup::NoVariant { variants } => {
                    let target = replica_request.target_variant().unwrap_or_default();
                    let variant_names = variants.join(", ");
                    let message = format!(
                        "endpoint `{name}` has no such variant: found `{target:.80}`, expected one of {variant_names}"
                    );
                    return reject(StatusCode::BAD_REQUEST, &message);
                }
                ReplicaLookup::Stopped { reason } => {
                    return reject(
                        StatusCode::SERVICE_UNAVAILABLE,
                        &format!("endpoint `{name}` does not respond: {reason}"),
                    );
                }
                ReplicaLookup::Unknown { nearest } => {
                    return unknown_endpoint_response(name, nearest.as_deref());
                }
                ReplicaLookup::NotReady { reason } => {
                    last_problem = reason;
                    None
                }
                ReplicaLookup::Ready(replicas) => self.load_balancer.choose(
                    &replicas,
                    replica_request.target_model(),
                    Instant::now(),
                ),
            };

            let Some(mut slot) = slot else {
                if started_at.elapsed() >= max_wait || self.stopping.is_cancelled() {
                    return unavailable_response(name, started_at.elapsed(), &last_problem);
                }
                demand_guard.iter().for_each(|demand_guard| demand_guard.mark_waiting());
                // Wait only on a subscription that was made before the latest lookup, so that no
                // change is missed. On the first pass there is none, so subscribe and look up
                // again.
                let Some(change) = next_change.replace(self.directory.changed()) else { continue };
                let pause = if is_ready {
                    BUSY_POLL_INTERVAL
                } else {
                    max_wait.saturating_sub(started_at.elapsed())
                };
                tokio::select! {
                    () = change => {}
                    () = tokio::time::sleep(pause) => {}
                    () = self.stopping.cancelled() => {}
                }
                continue;
            };

            slot.demand_guard = demand_guard.as_ref().map(DemandGuard::mark_running);
            let (slot, failure) = match self.replica_client.forward(slot, replica_request).await {
                Ok(response) => return response,
                Err(slot_and_failure) => slot_and_failure,
            };

            let replica = &slot.replica;
            last_problem = format!("replica {} at {} {failure}", replica.id, replica.address);
            tracing::debug!(
                endpoint = name,
                obstacle = last_problem,
                "retrying a request on another replica"
            );
            slot.back_off(match failure {
                ReplicaError::Unreachable(_) | ReplicaError::WrongWorkload => LONG_BACKOFF,
                ReplicaError::Interrupted(_) | ReplicaError::Rejected(_) => SHORT_BACKOFF,
            });

            failure_count += u32::from(matches!(failure, ReplicaError::Interrupted(_)));
            if failure_count == MAX_REPLICA_FAILURES {
                return replicas_failed_response(name, &last_problem);
            }
            if started_at.elapsed() >= max_wait {
                return unavailable_response(name, started_at.elapsed(), &last_problem);
            }
        }
    }
}

async fn invoke(
    State(endpoints): State<Arc<EndpointRouter>>,
    Path(path_params): Path<Vec<String>>,
    request: Request,
) -> Response {
    let name = path_params.into_iter().next().unwrap_or_default();
    let started_at = Instant::now();
    let variant_sample = endpoints.variant_sampler.next_sample(&name);
    let (mut head, body) = request.into_parts();
    if head.extensions.get::<ProbePermission>().is_none() {
        head.headers.remove(PROBE_HEADER);
    }
    let is_probe = head.headers.contains_key(PROBE_HEADER);

    let record_metrics = |mut response: Response, choice: VariantChoice<'_>| {
        if !is_probe {
            let target_workload = || endpoints.directory.workload_id(&name, choice);
            endpoints.meter.record_response(&mut response, started_at.elapsed(), target_workload);
        }
        response
    };

    let choice = target_variant(&head.headers)
        .map_or(VariantChoice::Weighted(variant_sample), VariantChoice::Named);
    let body_transform = endpoints.directory.body_transform(&name, choice);
    let buffered = match body_transform {
        Some(_) => endpoints.body_reader.read(&head.headers, body).await,
        None => endpoints.body_reader.read_raw(body).await,
    };
    let BufferedBody { mut bytes, permit } = match buffered {
        Ok(buffered) => buffered,
        Err(error) => return record_metrics(error.into_response(), choice),
    };

    if let Some(transform) = body_transform {
        bytes = match transform(bytes).await {
            Ok(bytes) => bytes,
            Err(rejection) => return record_metrics(rejection, choice),
        };
        head.headers.remove(header::CONTENT_ENCODING);
    }

    let path = replica_path(&head.uri);
    let body_bytes = bytes.len();
    let replica_request = ReplicaRequest::new(head.method, path, head.headers, bytes.into());
    let shadow = endpoints.directory.shadow(&name).filter(|_| !is_probe);
    let shadow_request = shadow
        .and_then(|shadow| endpoints.shadows.mirror_request(shadow, &replica_request, body_bytes));

    let response =
        endpoints.route_request(&name, &replica_request, variant_sample, endpoints.max_wait).await;
    let response = record_metrics(
        response,
        replica_request
            .target_variant()
            .map_or(VariantChoice::Weighted(variant_sample), VariantChoice::Named),
    );
    // Release the body and its share of the memory budget.
    drop((replica_request, permit));
    match shadow_request {
        Some(shadow_request) => shadow_request.observe_response(response),
        None => response,
    }
}

/// Returns the path and query that follow `/endpoints/NAME`.
fn replica_path(uri: &Uri) -> String {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    format!("/{}{query}", uri.path().splitn(4, '/').nth(3).unwrap_or_default())
}

/// Forwards a metadata request, because only a replica knows its model's adapters and its layout
/// (input columns and outputs).
async fn forward_metadata_request(
    State(endpoints): State<Arc<EndpointRouter>>,
    Path(path_params): Path<Vec<String>>,
    request: Request,
) -> Response {
    let head = request.into_parts().0;
    let name = path_params.first().map_or("", String::as_str);
    let replica_request =
        ReplicaRequest::new(Method::GET, replica_path(&head.uri), head.headers, Bytes::new());
    endpoints
        .route_request(
            name,
            &replica_request,
            endpoints.variant_sampler.next_sample(""),
            endpoints.max_wait,
        )
        .await
}

async fn ping(
    State(endpoints): State<Arc<EndpointRouter>>,
    Path(name): Path<String>,
    request: Request,
) -> Response {
    let headers = request.into_parts().0.headers;
    let replica_request = ReplicaRequest::new(Method::GET, "/ping".into(), headers, Bytes::new());
    // The empty name selects a separate sample sequence, so that pings do not skew the variant
    // split of invocations.
    let variant_sample = endpoints.variant_sampler.next_sample("");
    endpoints
        .route_request(
            &name,
            &replica_request,
            variant_sample,
            PING_TIMEOUT.min(endpoints.max_wait),
        )
        .await
}

fn unknown_endpoint_response(name: &str, nearest: Option<&str>) -> Response {
    let hint = match nearest {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None => "`cluster endpoints` lists all endpoints".into(),
    };
    reject(StatusCode::NOT_FOUND, &format!("there is no endpoint `{name}`: {hint}"))
}

fn unavailable_response(name: &str, waited: Duration, last_problem: &str) -> Response {
    let waited = waited.as_secs_f32();
    let message = format!("endpoint `{name}` did not respond within {waited:.1} s: {last_problem}");
    with_retry_after(reject(StatusCode::SERVICE_UNAVAILABLE, &message))
}

fn throttled_response(name: &str, limit: u32) -> Response {
    let message = format!(
        "endpoint `{name}` has reached its limit of {} at a time: try again, or raise the limit",
        api::format_count(limit, "request")
    );
    with_retry_after(
        crate::RejectionKind::Throttled.reject(StatusCode::TOO_MANY_REQUESTS, &message),
    )
}

fn replicas_failed_response(name: &str, last_problem: &str) -> Response {
    let message = format!(
        "{MAX_REPLICA_FAILURES} replicas of endpoint `{name}` failed on this request, so it is \
         not retried; the last error: {last_problem}"
    );
    reject(StatusCode::BAD_GATEWAY, &message)
}
