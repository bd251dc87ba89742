//! Sends one queue's requests to replicas while this coordinator is the leader. `Backlog` decides
//! which request goes where.
//!
//! A *ticket* is a stored request, and a *notice* is a stored notification that still has to be
//! delivered. A *listing* reads the IDs of both from the store.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::spec::serving::AsyncInferenceConfig;
use api::{Name, now_ms};
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, header};
use gateway::{ConnectionPool, ENDPOINT_HEADER, ReplicaError};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use store::StoreError;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tracing::{error, warn};

use crate::backlog::{AttemptOutcome, Backlog, DispatchAction, FailureCause, MAX_REPLICA_CRASHES};
use crate::cluster::{BacklogStats, EndpointLookup, LeaderView, find_queue_owner};
use crate::intake::MAX_TIMEOUT_SECONDS;
use crate::notices;
use crate::storage::{Queue, QueueListing, min_listing_interval};
use crate::ticket::{RequestId, RequestOutcome};
use crate::updates::{ListingFreshness, QueueUpdate};

/// The path at which a replica accepts a [`DispatchOrder`].
pub const DISPATCH_PATH: &str = "/queued";
/// How often the endpoint is looked up in the cluster's records.
const TICK_INTERVAL: Duration = Duration::from_millis(100);
/// How often requests are checked for expiry and the autoscaler is updated.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often backlog metrics are recorded.
pub const METRICS_INTERVAL: Duration = Duration::from_secs(10);
/// How long an idle dispatcher keeps running after its endpoint stops accepting requests, because
/// other coordinators may not have seen the change yet. A request that arrives even later restarts
/// the dispatcher.
const LINGER_TIME: Duration = Duration::from_secs(5);
/// The time limit for one attempt, including payload transfers.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2 * MAX_TIMEOUT_SECONDS);

/// Tells a replica to process a request. The replica responds with 200 once the request is
/// finished, or 503 if it is at capacity.
#[derive(Debug, Serialize, Deserialize)]
pub struct DispatchOrder {
    /// The queue's folder.
    pub folder: String,
    /// The request's ID.
    pub id: RequestId,
    /// The workload that the replica must belong to, because another one may have reused its
    /// address.
    pub workload: Name,
    /// The replica's limit on concurrent orders, which holds even if two leaders send them.
    pub concurrency: u32,
}

/// State shared by all queues during one leadership term.
pub(crate) struct DispatchContext {
    pub(crate) leader: Arc<dyn LeaderView>,
    pub(crate) pool: ConnectionPool,
    /// How long a stopping replica has to finish its requests.
    pub(crate) drain_timeout: Duration,
}

enum DispatchEvent {
    /// A listing finished, after the given duration.
    Listed(Result<QueueListing, StoreError>, Duration),
    /// An attempt finished, possibly with an error message.
    AttemptFinished(RequestId, AttemptOutcome, Option<String>),
    Expired(RequestId),
}

/// Serves a queue until it is empty and its endpoint no longer accepts requests.
pub(crate) async fn run(context: Arc<DispatchContext>, queue: Queue) {
    let stats = watch::Sender::new(None);
    let notices = watch::Sender::new(Vec::new());
    tokio::select! {
        () = dispatch(&context, &queue, &stats, &notices) => {}
        () = notices::deliver(&*context.leader, &queue, notices.subscribe()) => {}
        () = report_demand_loop(&*context.leader, &queue, stats.subscribe()) => {}
        () = record_metrics_loop(&*context.leader, &queue, stats.subscribe()) => {}
    }
}

async fn dispatch(
    context: &Arc<DispatchContext>,
    queue: &Queue,
    stats: &watch::Sender<Option<BacklogStats>>,
    notices: &watch::Sender<Vec<RequestId>>,
) {
    let mut backlog = Backlog::default();
    let mut events = JoinSet::new();
    let mut updates = QueueUpdate::subscribe();
    let mut ticks = interval(TICK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut lookup = EndpointLookup::default();
    let mut last_expiry_check = Instant::now();
    let mut last_accepting_at = Instant::now();
    let mut expired_count = 0;
    let mut has_listed = false;
    let mut last_warned_at = None::<Instant>;
    // When the last listing finished, and the minimum pause after it. `None` while a listing is in
    // progress.
    let mut listing_pause = Some((Instant::now(), Duration::ZERO));
    let mut is_stale = true;
    let mut changed_at = Instant::now();
    let mut must_poll = false;

    loop {
        let mut problem = None;
        tokio::select! {
            _ = ticks.tick() => {
                let lookup_result = find_queue_owner(&*context.leader, &queue.folder);
                let is_stopped = lookup_result.as_ref().is_ok_and(|lookup| lookup.endpoint.is_none());
                lookup = lookup_result.unwrap_or_default();
                if lookup.endpoint.as_ref().is_some_and(|it| it.settings.is_some()) {
                    last_accepting_at = Instant::now();
                }
                // Keep listing the store if some coordinator does not report its new requests. Also
                // do so while notices are pending, because only a listing triggers their delivery.
                must_poll = !context.leader.all_coordinators_report() || !notices.borrow().is_empty();
                if !must_poll {
                    changed_at = Instant::now();
                }
                if last_expiry_check.elapsed() >= EXPIRY_INTERVAL {
                    backlog.expire(now_ms(), is_stopped);
                    last_expiry_check = Instant::now();
                }
            }
            received = updates.recv() => match received {
                Ok(update) if !update.folder().is_empty() && update.folder() != queue.folder => continue,
                Ok(QueueUpdate::Stored(_, id)) => backlog.add(id),
                // A listing also finds any requests whose updates were missed.
                Ok(QueueUpdate::Reported(_)) | Err(_) => is_stale = true,
            },
            Some(event) = events.join_next() => match event {
                Ok(DispatchEvent::Listed(listing, duration)) => {
                    listing_pause = Some((Instant::now(), min_listing_interval(queue, duration)));
                    is_stale |= listing.is_err();
                    match listing {
                        Ok(entries) => {
                            backlog.apply_listing(&entries.requests);
                            let is_empty = !is_stale && backlog.len() + entries.notices.len() == 0;
                            if is_empty && last_accepting_at.elapsed() > LINGER_TIME {
                                return;
                            }
                            notices.send_replace(entries.notices);
                            has_listed = true;
                        }
                        Err(error) => problem = Some(error.to_string()),
                    }
                }
                Ok(DispatchEvent::AttemptFinished(id, outcome, attempt_error)) => {
                    backlog.record_outcome(id, outcome, now_ms());
                    // A completed request may have left a notice.
                    if outcome == AttemptOutcome::Completed {
                        (is_stale, changed_at) = (true, Instant::now());
                    }
                    problem = attempt_error;
                }
                Ok(DispatchEvent::Expired(id)) => {
                    backlog.record_outcome(id, AttemptOutcome::Completed, now_ms());
                    expired_count += 1;
                    (is_stale, changed_at) = (true, Instant::now());
                }
                // The leader restarts the dispatcher.
                Err(panic) => return error!(queue = queue.folder, %panic, "a dispatcher has failed"),
            },
        }

        if let Some(problem) =
            problem.filter(|_| last_warned_at.is_none_or(|it| it.elapsed() >= LINGER_TIME))
        {
            warn!(queue = queue.folder, "asynchronous requests are delayed: {problem}");
            last_warned_at = Some(Instant::now());
        }

        // The dispatcher exits only after a fresh listing.
        let may_exit = last_accepting_at.elapsed() > LINGER_TIME
            && backlog.len() + notices.borrow().len() == 0;
        let freshness = match (is_stale || may_exit, must_poll) {
            (true, _) => ListingFreshness::Stale,
            (false, true) => ListingFreshness::Unconfirmed(changed_at.elapsed()),
            (false, false) => ListingFreshness::Current,
        };
        if listing_pause
            .take_if(|(since, min_pause)| since.elapsed() >= freshness.listing_interval(*min_pause))
            .is_some()
        {
            events.spawn(list_queue(queue.clone()));
            is_stale = false;
        }

        let variants = lookup.endpoint.as_ref().map_or(&[][..], |endpoint| &endpoint.variants);
        let settings = lookup.endpoint.as_ref().and_then(|endpoint| endpoint.settings.as_ref());
        let concurrency =
            settings.map_or(AsyncInferenceConfig::DEFAULT_CONCURRENCY, |it| it.concurrency);
        while let Some(action) = backlog.next_action(variants, concurrency, now_ms()) {
            match action {
                DispatchAction::Send { id, variant, replica } => {
                    let folder = queue.folder.clone();
                    let workload = variants[variant].workload.clone();
                    events.spawn(send_to_replica(
                        Arc::clone(context),
                        replica,
                        DispatchOrder { folder, id, workload, concurrency },
                    ))
                }
                DispatchAction::Fail(id, cause) => {
                    events.spawn(fail_request(queue.clone(), id, cause, lookup.version))
                }
            };
        }

        let size = backlog.len() as u64;
        let oldest_ms = backlog.oldest().map(RequestId::received_ms);
        // Before the first listing, an empty backlog does not mean that the queue is empty, so
        // report nothing.
        let current_stats = (has_listed || size > 0).then_some(BacklogStats {
            size,
            oldest_ms,
            expired: expired_count,
        });
        // Wake the receivers only when the backlog becomes empty or non-empty.
        let is_empty = |stats: Option<BacklogStats>| stats.map(|it| it.size == 0);
        stats.send_if_modified(|previous| {
            is_empty(std::mem::replace(previous, current_stats)) != is_empty(current_stats)
        });
    }
}

async fn list_queue(queue: Queue) -> DispatchEvent {
    let started_at = Instant::now();
    DispatchEvent::Listed(queue.list().await, started_at.elapsed())
}

/// Sends a request to a replica and waits for the outcome.
async fn send_to_replica(
    context: Arc<DispatchContext>,
    replica: SocketAddr,
    order: DispatchOrder,
) -> DispatchEvent {
    let is_ready = || {
        let endpoint =
            find_queue_owner(&*context.leader, &order.folder).unwrap_or_default().endpoint;
        endpoint.iter().flat_map(|it| &it.variants).any(|it| it.replicas.contains(&replica))
    };
    // A suspended replica keeps its connections open, so give up once it is no longer ready.
    let replica_gone = async {
        sleep(EXPIRY_INTERVAL).await;
        while is_ready() {
            sleep(EXPIRY_INTERVAL).await;
        }
        sleep(context.drain_timeout).await;
    };

    let (outcome, problem) = tokio::select! {
        result = timeout(ATTEMPT_TIMEOUT, post_order(&context.pool, replica, &order)) => result.unwrap_or((AttemptOutcome::Crashed, None)),
        () = replica_gone => (AttemptOutcome::Unreachable, None),
    };

    // Do not blame the request if the replica was stopped.
    let outcome = if outcome == AttemptOutcome::Crashed && !is_ready() {
        AttemptOutcome::Unreachable
    } else {
        outcome
    };
    DispatchEvent::AttemptFinished(order.id, outcome, problem)
}

async fn post_order(
    pool: &ConnectionPool,
    replica: SocketAddr,
    order: &DispatchOrder,
) -> (AttemptOutcome, Option<String>) {
    let request = || {
        let request = Request::post(DISPATCH_PATH).header(header::HOST, replica.to_string());
        let request = request.header(header::CONTENT_TYPE, "application/json");
        request.body(Body::from(json!(order).to_string())).unwrap_or_default()
    };

    let is_expected_workload = |name: &axum::http::HeaderValue| name == order.workload.as_str();
    let response = match pool.send(replica, request).await {
        Ok(response)
            if response.headers().get(ENDPOINT_HEADER).is_some_and(is_expected_workload) =>
        {
            response
        }
        Err(ReplicaError::Interrupted(_)) => return (AttemptOutcome::Crashed, None),
        Ok(_) | Err(_) => return (AttemptOutcome::Unreachable, None),
    };

    let status = response.status();
    let body = to_bytes(Body::new(response.into_body()), 1 << 16).await.unwrap_or_default();
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    match status {
        StatusCode::OK => (AttemptOutcome::Completed, None),
        StatusCode::SERVICE_UNAVAILABLE => (AttemptOutcome::Busy, None),
        _ => (
            AttemptOutcome::Postponed,
            Some(body["error"].as_str().unwrap_or(status.as_str()).to_owned()),
        ),
    }
}

/// Fails a request, unless it already has an outcome. `records_version` is the version of the
/// cluster's records from which `cause` was derived.
async fn fail_request(
    queue: Queue,
    id: RequestId,
    cause: FailureCause,
    records_version: u64,
) -> DispatchEvent {
    let postpone = |error: StoreError| {
        DispatchEvent::AttemptFinished(id, AttemptOutcome::Postponed, Some(error.to_string()))
    };
    let ticket = match queue.ticket(id).await {
        // The ticket is newer than this coordinator's records, so its endpoint may be unknown
        // rather than stopped. This happens when a deposed leader resumes after being suspended.
        Ok(Some(ticket)) if cause == FailureCause::Stopped && records_version < ticket.version => {
            return DispatchEvent::AttemptFinished(id, AttemptOutcome::Postponed, None);
        }
        Ok(Some(ticket)) => ticket,
        Ok(None) => return DispatchEvent::AttemptFinished(id, AttemptOutcome::Completed, None),
        Err(error @ StoreError::Corrupt { .. }) if cause == FailureCause::Expired => {
            error!(%error, "a request finished without a result");
            let deleted = queue.store().delete(&queue.ticket_key(id)).await;
            return deleted.map_or_else(postpone, |()| DispatchEvent::Expired(id));
        }
        Err(error) => return postpone(error),
    };

    let name = &ticket.endpoint;
    let reason = match cause {
        FailureCause::Expired => {
            format!("the request has expired: it was not processed within {} s", id.ttl_seconds())
        }
        FailureCause::CrashedReplicas => format!(
            "{MAX_REPLICA_CRASHES} replicas of endpoint `{name}` crashed on this request, so it \
             is not retried; see the endpoint logs for details"
        ),
        FailureCause::Stopped => {
            format!("endpoint `{name}` was stopped before it responded to the request")
        }
    };

    // `true` marks this as the last attempt to publish a result.
    match queue.complete_request(&ticket, &RequestOutcome::failure(reason), true).await {
        Ok(true) if cause == FailureCause::Expired => DispatchEvent::Expired(id),
        Ok(_) => DispatchEvent::AttemptFinished(id, AttemptOutcome::Completed, None),
        Err(error) => postpone(error),
    }
}

/// Reports the backlog to the autoscaler while it is non-empty, and once more when it empties.
async fn report_demand_loop(
    leader: &dyn LeaderView,
    queue: &Queue,
    mut stats: watch::Receiver<Option<BacklogStats>>,
) {
    let mut last_reported_size = 0;
    loop {
        let _ = timeout(EXPIRY_INTERVAL, stats.changed()).await;
        let size = stats.borrow_and_update().unwrap_or_default().size;
        if size + last_reported_size > 0
            && let Ok(EndpointLookup { endpoint: Some(endpoint), .. }) =
                find_queue_owner(leader, &queue.folder)
        {
            leader.report_demand(&endpoint, size).await;
        }
        last_reported_size = size;
        // Debounce. With sequential requests, each one would trigger a report when it arrives and
        // another when it finishes.
        sleep(TICK_INTERVAL).await;
    }
}

async fn record_metrics_loop(
    leader: &dyn LeaderView,
    queue: &Queue,
    stats: watch::Receiver<Option<BacklogStats>>,
) {
    let mut reported_expired = 0;
    loop {
        sleep(METRICS_INTERVAL).await;
        let current_stats = *stats.borrow();
        if let Some(current_stats) = current_stats
            && let Ok(EndpointLookup { endpoint: Some(endpoint), .. }) =
                find_queue_owner(leader, &queue.folder)
        {
            leader
                .record_metrics(
                    &endpoint,
                    BacklogStats {
                        expired: current_stats.expired - reported_expired,
                        ..current_stats
                    },
                )
                .await;
            reported_expired = current_stats.expired;
        }
    }
}
