//! Answers `/endpoints/NAME/invocations`, `/endpoints/NAME/v1/…`, `…/v2/…`, `/endpoints/NAME/layout` and `/endpoints/NAME/ping`: chooses a variant,
//! and sends the request to one of its replicas after another until one answers.
//!
//! Inference has no side effects, so a request can be sent again even if a replica has begun to
//! work on it. This ends when the request has waited too long, when it has made too many replicas
//! fail (the request may be the cause), or when the caller has received the head of an answer.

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

use crate::access::{MayProbe, PROBE_HEADER};
use crate::body::{HeldBody, Intake};
use crate::demand::{Demands, Ticket};
use crate::directory::{Choice, Directory, Lookup};
use crate::forward::{Caller, Failure, Question, target};
use crate::load::Loads;
use crate::meter::Meter;
use crate::refusal::{refuse, retry_later};
use crate::shadow::Shadows;
use crate::spread::Spread;

/// How often a request tries again while all replicas are busy or pause.
const POLL: Duration = Duration::from_millis(50);
/// Time that a health check may wait.
const PING_WAIT: Duration = Duration::from_secs(1);
/// Pause for a replica that refused a request or failed. A full queue has room again soon.
const REST_SHORT: Duration = Duration::from_millis(50);
/// Pause for a replica that cannot be reached. Another attempt may take the whole time limit for
/// connecting.
const REST_LONG: Duration = Duration::from_secs(1);
/// Number of replicas that may fail with the same request.
const BREAKS_MAX: u32 = 3;

/// What the routes of endpoints share.
pub(crate) struct Endpoints {
    pub(crate) directory: Arc<dyn Directory>,
    pub(crate) loads: Loads,
    pub(crate) demands: Demands,
    /// Chooses the variant of the next request.
    pub(crate) spread: Spread,
    pub(crate) caller: Caller,
    pub(crate) shadows: Arc<Shadows>,
    pub(crate) meter: Meter,
    pub(crate) intake: Intake,
    /// Time that a request may wait for a replica.
    pub(crate) wait: Duration,
    /// Cancelled when the gateway stops. Then requests that no replica has are refused.
    pub(crate) stopping: CancellationToken,
}

impl Endpoints {
    pub(crate) fn routes(self) -> Router {
        Router::new()
            .route("/endpoints/{name}/invocations", post(invoke))
            .route("/endpoints/{name}/v1/chat/completions", post(invoke))
            .route("/endpoints/{name}/v1/completions", post(invoke))
            .route("/endpoints/{name}/v1/embeddings", post(invoke))
            .route("/endpoints/{name}/v1/models", get(models))
            .route("/endpoints/{name}/v1/models/{*id}", get(models))
            .route("/endpoints/{name}/layout", get(models))
            .route("/endpoints/{name}/ping", get(ping))
            .route("/endpoints/{name}/v2", get(models))
            .route("/endpoints/{name}/v2/health/live", get(ping))
            .route("/endpoints/{name}/v2/health/ready", get(ping))
            .route("/endpoints/{name}/v2/{*rest}", get(models).post(invoke))
            .with_state(Arc::new(self))
    }

    async fn ask(&self, name: &str, question: &Question, point: f64, wait: Duration) -> Response {
        let begin = Instant::now();
        let mut breaks = 0;
        let mut obstacle = "all its replicas are busy".to_owned();
        let choice = question.target().map_or(Choice::Weighted(point), Choice::Named);
        let (mut ticket, mut changed) = (None::<Arc<Ticket>>, None);
        loop {
            let mut found = self.directory.endpoint(name, choice);
            if let Lookup::Scaled(scaled, inner) = found {
                // A ping neither wakes a variant nor keeps it awake.
                if question.is_ping() && scaled.is_idle {
                    return axum::Json(json!({ "status": "ok", "replicas": 0 })).into_response();
                }
                if !question.is_ping()
                    && ticket.as_ref().is_none_or(|it| it.workload != scaled.workload)
                {
                    ticket = self.demands.enter(&scaled.workload, scaled.limit);
                    if ticket.is_none() {
                        return throttled(name, scaled.limit.unwrap_or_default());
                    }
                }
                found = *inner;
            }
            let is_ready = matches!(found, Lookup::Ready(_));
            let place = match found {
                Lookup::Scaled(..) => None,
                Lookup::NoVariant { variants } => {
                    let (target, all) =
                        (question.target().unwrap_or_default(), variants.join(", "));
                    let message = format!(
                        "endpoint `{name}` has no such variant: found `{target:.80}`, expected one of {all}"
                    );
                    return refuse(StatusCode::BAD_REQUEST, &message);
                }
                Lookup::Ended { reason } => {
                    return refuse(
                        StatusCode::SERVICE_UNAVAILABLE,
                        &format!("endpoint `{name}` does not answer: {reason}"),
                    );
                }
                Lookup::Unknown { nearest } => return unknown(name, nearest.as_deref()),
                Lookup::NotReady { reason } => {
                    obstacle = reason;
                    None
                }
                Lookup::Ready(replicas) => {
                    self.loads.choose(&replicas, question.model(), Instant::now())
                }
            };
            let Some(mut place) = place else {
                if begin.elapsed() >= wait || self.stopping.is_cancelled() {
                    return unavailable(name, begin.elapsed(), &obstacle);
                }
                ticket.iter().for_each(|ticket| ticket.waits());
                // The next look comes after this call, so no change is missed.
                let Some(change) = changed.replace(self.directory.changed()) else { continue };
                let pause = if is_ready { POLL } else { wait.saturating_sub(begin.elapsed()) };
                tokio::select! {
                    () = change => {}
                    () = tokio::time::sleep(pause) => {}
                    () = self.stopping.cancelled() => {}
                }
                continue;
            };
            place.running = ticket.as_ref().map(Ticket::run);
            let (place, failure) = match self.caller.ask(place, question).await {
                Ok(answer) => return answer,
                Err(failed) => failed,
            };
            let replica = &place.replica;
            obstacle = format!("replica {} at {} {failure}", replica.id, replica.address);
            tracing::debug!(endpoint = name, obstacle, "a request is sent to another replica");
            place.rest(match failure {
                Failure::Unreachable(_) | Failure::Stranger => REST_LONG,
                Failure::Broken(_) | Failure::Refused(_) => REST_SHORT,
            });
            breaks += u32::from(matches!(failure, Failure::Broken(_)));
            if breaks == BREAKS_MAX {
                return broken(name, &obstacle);
            }
            if begin.elapsed() >= wait {
                return unavailable(name, begin.elapsed(), &obstacle);
            }
        }
    }
}

async fn invoke(
    State(endpoints): State<Arc<Endpoints>>,
    Path(parts): Path<Vec<String>>,
    request: Request,
) -> Response {
    let name = parts.into_iter().next().unwrap_or_default();
    let (begun, point) = (Instant::now(), endpoints.spread.next(&name));
    let (mut head, body) = request.into_parts();
    if head.extensions.get::<MayProbe>().is_none() {
        head.headers.remove(PROBE_HEADER);
    }
    let is_probe = head.headers.contains_key(PROBE_HEADER);
    let noted = |mut answer: Response, choice: Choice<'_>| {
        if !is_probe {
            let meant = || endpoints.directory.workload_id(&name, choice);
            endpoints.meter.answered(&mut answer, begun.elapsed(), meant);
        }
        answer
    };
    let choice = target(&head.headers).map_or(Choice::Weighted(point), Choice::Named);
    let completion = endpoints.directory.completion(&name, choice);
    let held = match completion {
        Some(_) => endpoints.intake.read(&head.headers, body).await,
        None => endpoints.intake.read_packed(&head.headers, body).await,
    };
    let HeldBody { mut bytes, share } = match held {
        Ok(held) => held,
        Err(unread) => return noted(unread.into_response(), choice),
    };
    if let Some(complete) = completion {
        bytes = match complete(bytes).await {
            Ok(bytes) => bytes,
            Err(refusal) => return noted(refusal, choice),
        };
        head.headers.remove(header::CONTENT_ENCODING);
    }
    let path = at_replica(&head.uri);
    let size = bytes.len();
    let question = Question::new(head.method, path, head.headers, bytes.into());
    let shadow = endpoints.directory.shadow(&name).filter(|_| !is_probe);
    let copy = shadow.and_then(|shadow| endpoints.shadows.copy(shadow, &question, size));
    let answer = endpoints.ask(&name, &question, point, endpoints.wait).await;
    let answer = noted(answer, question.target().map_or(Choice::Weighted(point), Choice::Named));
    // The body is not needed any more.
    drop((question, share));
    match copy {
        Some(copy) => copy.beside(answer),
        None => answer,
    }
}

/// The path and the query behind `/endpoints/NAME`.
fn at_replica(uri: &Uri) -> String {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    format!("/{}{query}", uri.path().splitn(4, '/').nth(3).unwrap_or_default())
}

/// Only a replica knows the adapters and the layout of its model.
async fn models(
    State(endpoints): State<Arc<Endpoints>>,
    Path(parts): Path<Vec<String>>,
    request: Request,
) -> Response {
    let (head, name) = (request.into_parts().0, parts.first().map_or("", String::as_str));
    let question = Question::new(Method::GET, at_replica(&head.uri), head.headers, Bytes::new());
    endpoints.ask(name, &question, endpoints.spread.next(""), endpoints.wait).await
}

async fn ping(
    State(endpoints): State<Arc<Endpoints>>,
    Path(name): Path<String>,
    request: Request,
) -> Response {
    let headers = request.into_parts().0.headers;
    let question = Question::new(Method::GET, "/ping".into(), headers, Bytes::new());
    // Pings must not take the turns of invocations.
    let point = endpoints.spread.next("");
    endpoints.ask(&name, &question, point, PING_WAIT.min(endpoints.wait)).await
}

fn unknown(name: &str, nearest: Option<&str>) -> Response {
    let hint = match nearest {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None => "`cluster endpoints` lists all endpoints".into(),
    };
    refuse(StatusCode::NOT_FOUND, &format!("there is no endpoint `{name}`: {hint}"))
}

fn unavailable(name: &str, waited: Duration, obstacle: &str) -> Response {
    let waited = waited.as_secs_f32();
    let message = format!("endpoint `{name}` did not answer within {waited:.1} s: {obstacle}");
    retry_later(refuse(StatusCode::SERVICE_UNAVAILABLE, &message))
}

fn throttled(name: &str, limit: u32) -> Response {
    let message = format!(
        "endpoint `{name}` has reached its limit of {} at a time: try again, or raise the limit",
        api::count(limit, "request")
    );
    retry_later(crate::Fault::Throttled.refuse(StatusCode::TOO_MANY_REQUESTS, &message))
}

fn broken(name: &str, obstacle: &str) -> Response {
    let message = format!(
        "{BREAKS_MAX} replicas of endpoint `{name}` failed with this request, so it is not sent \
         again; the last error: {obstacle}"
    );
    refuse(StatusCode::BAD_GATEWAY, &message)
}
