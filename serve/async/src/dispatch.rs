//! Carries out what the backlog of one queue decides, while this coordinator leads.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use api::spec::serving::Asynchronous;
use api::{Name, now_ms};
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode, header};
use gateway::{ENDPOINT_HEADER, Failure, Pool};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use store::StoreError;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tracing::{error, warn};

use crate::backlog::{Backlog, Cause, DEATHS_MAX, End, Step};
use crate::cluster::{Figures, Known, Leader, owner};
use crate::intake::TIMEOUT_SECONDS;
use crate::news::{Knowledge, News};
use crate::notices;
use crate::stored::{Open, Queue, pause};
use crate::ticket::{Id, Outcome};

/// Where a replica takes an [`Order`].
pub const ORDER_PATH: &str = "/queued";
/// How often the records are read.
const TICK: Duration = Duration::from_millis(100);
/// How often requests expire, and the autoscaler is told.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often the backlog becomes points.
pub const MEASURE: Duration = Duration::from_secs(10);
/// Coordinators may take requests for so long after a change of the endpoint. A later one starts the dispatcher again.
const LINGER: Duration = Duration::from_secs(5);
/// No attempt takes longer, with the time for the payloads.
const ATTEMPT_MAX: Duration = Duration::from_secs(2 * TIMEOUT_SECONDS.1);

/// Tells a replica to answer a request. It replies with 200 if the request has ended, and with 503 if it has no room.
#[derive(Debug, Serialize, Deserialize)]
pub struct Order {
    /// The folder of the queue.
    pub folder: String,
    /// The request.
    pub id: Id,
    /// The replica must be one of this workload: another one may have got its address.
    pub workload: Name,
    /// Most orders at the same time, also if two leaders send them.
    pub concurrency: u32,
}

/// What the queues of a term share.
pub(crate) struct Shared {
    pub(crate) leader: Arc<dyn Leader>,
    pub(crate) pool: Pool,
    /// The time that a replica that stops has for its requests.
    pub(crate) drain: Duration,
}

enum Event {
    /// With the time that it took.
    Listed(Result<Open, StoreError>, Duration),
    /// With what went wrong, if anything did.
    Ended(Id, End, Option<String>),
    Expired(Id),
}

/// Serves a queue until it is empty and its endpoint takes no more requests.
pub(crate) async fn run(shared: Arc<Shared>, queue: Queue) {
    let (figures, notices) = (watch::Sender::new(None), watch::Sender::new(Vec::new()));
    tokio::select! {
        () = dispatch(&shared, &queue, &figures, &notices) => {}
        () = notices::deliver(&*shared.leader, &queue, notices.subscribe()) => {}
        () = demand(&*shared.leader, &queue, figures.subscribe()) => {}
        () = measure(&*shared.leader, &queue, figures.subscribe()) => {}
    }
}

async fn dispatch(
    shared: &Arc<Shared>,
    queue: &Queue,
    figures: &watch::Sender<Option<Figures>>,
    notices: &watch::Sender<Vec<Id>>,
) {
    let (mut backlog, mut events) = (Backlog::default(), JoinSet::new());
    let (mut news, mut ticks) = (News::subscribe(), interval(TICK));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut known, mut expired_at, mut takes) = (Known::default(), Instant::now(), Instant::now());
    let (mut expired, mut is_listed, mut reported) = (0, false, None::<Instant>);
    // When the last listing ended, and the shortest pause after it. Absent: one is under way.
    let mut rests = Some((Instant::now(), Duration::ZERO));
    let (mut is_stale, mut changed_at, mut is_unsure) = (true, Instant::now(), false);
    loop {
        let mut problem = None;
        tokio::select! {
            _ = ticks.tick() => {
                let found = owner(&*shared.leader, &queue.folder);
                let is_stopped = found.as_ref().is_ok_and(|known| known.endpoint.is_none());
                known = found.unwrap_or_default();
                if known.endpoint.as_ref().is_some_and(|it| it.settings.is_some()) {
                    takes = Instant::now();
                }
                // Notices are only sent after a listing.
                is_unsure = !shared.leader.hears_all() || !notices.borrow().is_empty();
                if !is_unsure {
                    changed_at = Instant::now();
                }
                if expired_at.elapsed() >= EXPIRY_INTERVAL {
                    backlog.expire(now_ms(), is_stopped);
                    expired_at = Instant::now();
                }
            }
            received = news.recv() => match received {
                Ok(news) if !news.folder().is_empty() && news.folder() != queue.folder => continue,
                Ok(News::Stored(_, id)) => backlog.add(id),
                // A listing also finds those that were missed here.
                Ok(News::Reported(_)) | Err(_) => is_stale = true,
            },
            Some(event) = events.join_next() => match event {
                Ok(Event::Listed(listed, took)) => {
                    rests = Some((Instant::now(), pause(queue, took)));
                    is_stale |= listed.is_err();
                    match listed {
                        Ok(open) => {
                            backlog.listed(&open.requests);
                            let is_empty = !is_stale && backlog.len() + open.notices.len() == 0;
                            if is_empty && takes.elapsed() > LINGER {
                                return;
                            }
                            notices.send_replace(open.notices);
                            is_listed = true;
                        }
                        Err(error) => problem = Some(error.to_string()),
                    }
                }
                Ok(Event::Ended(id, end, why)) => {
                    backlog.ended(id, end, now_ms());
                    // It may have left a notice.
                    if end == End::Concluded {
                        (is_stale, changed_at) = (true, Instant::now());
                    }
                    problem = why;
                }
                Ok(Event::Expired(id)) => {
                    backlog.ended(id, End::Concluded, now_ms());
                    expired += 1;
                    (is_stale, changed_at) = (true, Instant::now());
                }
                // The leader starts it again.
                Err(panic) => return error!(queue = queue.folder, %panic, "a dispatcher has failed"),
            },
        }
        if let Some(problem) = problem.filter(|_| reported.is_none_or(|it| it.elapsed() >= LINGER))
        {
            warn!(queue = queue.folder, "asynchronous requests are delayed: {problem}");
            reported = Some(Instant::now());
        }
        // The dispatcher ends only after a listing.
        let may_end = takes.elapsed() > LINGER && backlog.len() + notices.borrow().len() == 0;
        let knowledge = match (is_stale || may_end, is_unsure) {
            (true, _) => Knowledge::Stale,
            (false, true) => Knowledge::Unsure(changed_at.elapsed()),
            (false, false) => Knowledge::Current,
        };
        if rests.take_if(|(since, least)| since.elapsed() >= knowledge.pause(*least)).is_some() {
            events.spawn(list(queue.clone()));
            is_stale = false;
        }
        let variants = known.endpoint.as_ref().map_or(&[][..], |endpoint| &endpoint.variants);
        let settings = known.endpoint.as_ref().and_then(|endpoint| endpoint.settings.as_ref());
        let concurrency = settings.map_or(Asynchronous::CONCURRENCY, |it| it.concurrency);
        while let Some(step) = backlog.next(variants, concurrency, now_ms()) {
            match step {
                Step::Send { id, variant, replica } => {
                    let (folder, workload) =
                        (queue.folder.clone(), variants[variant].workload.clone());
                    events.spawn(send(
                        Arc::clone(shared),
                        replica,
                        Order { folder, id, workload, concurrency },
                    ))
                }
                Step::Fail(id, cause) => {
                    events.spawn(fail(queue.clone(), id, cause, known.version))
                }
            };
        }
        let (size, oldest_ms) = (backlog.len() as u64, backlog.oldest().map(Id::received_ms));
        // Before the first listing, an empty backlog means nothing.
        let now = (is_listed || size > 0).then_some(Figures { size, oldest_ms, expired });
        // Only the first request and the end of the last one are urgent.
        let is_empty = |figures: Option<Figures>| figures.map(|it| it.size == 0);
        figures
            .send_if_modified(|before| is_empty(std::mem::replace(before, now)) != is_empty(now));
    }
}

async fn list(queue: Queue) -> Event {
    let begun = Instant::now();
    Event::Listed(queue.list().await, begun.elapsed())
}

/// Gives a request to a replica.
async fn send(shared: Arc<Shared>, replica: SocketAddr, order: Order) -> Event {
    let is_ready = || {
        let endpoint = owner(&*shared.leader, &order.folder).unwrap_or_default().endpoint;
        endpoint.iter().flat_map(|it| &it.variants).any(|it| it.replicas.contains(&replica))
    };
    // A replica that is paused keeps its connections.
    let abandoned = async {
        sleep(EXPIRY_INTERVAL).await;
        while is_ready() {
            sleep(EXPIRY_INTERVAL).await;
        }
        sleep(shared.drain).await;
    };
    let (end, problem) = tokio::select! {
        asked = timeout(ATTEMPT_MAX, ask(&shared.pool, replica, &order)) => asked.unwrap_or((End::Died, None)),
        () = abandoned => (End::Absent, None),
    };
    // It is not the request's fault if the replica was stopped.
    let end = if end == End::Died && !is_ready() { End::Absent } else { end };
    Event::Ended(order.id, end, problem)
}

async fn ask(pool: &Pool, replica: SocketAddr, order: &Order) -> (End, Option<String>) {
    let request = || {
        let request = Request::post(ORDER_PATH).header(header::HOST, replica.to_string());
        let request = request.header(header::CONTENT_TYPE, "application/json");
        request.body(Body::from(json!(order).to_string())).unwrap_or_default()
    };
    let is_ours = |name: &axum::http::HeaderValue| name == order.workload.as_str();
    let answer = match pool.send(replica, request).await {
        Ok(answer) if answer.headers().get(ENDPOINT_HEADER).is_some_and(is_ours) => answer,
        Err(Failure::Broken(_)) => return (End::Died, None),
        Ok(_) | Err(_) => return (End::Absent, None),
    };
    let status = answer.status();
    let text = to_bytes(Body::new(answer.into_body()), 1 << 16).await.unwrap_or_default();
    let text: Value = serde_json::from_slice(&text).unwrap_or_default();
    match status {
        StatusCode::OK => (End::Concluded, None),
        StatusCode::SERVICE_UNAVAILABLE => (End::Busy, None),
        _ => (End::Postponed, Some(text["error"].as_str().unwrap_or(status.as_str()).to_owned())),
    }
}

/// Fails a request, unless it has an outcome already. `version`: that of the records on which `cause` rests.
async fn fail(queue: Queue, id: Id, cause: Cause, version: u64) -> Event {
    let postponed = |error: StoreError| Event::Ended(id, End::Postponed, Some(error.to_string()));
    let ticket = match queue.ticket(id).await {
        // A former leader that was paused does not know the newest endpoints.
        Ok(Some(ticket)) if cause == Cause::Stopped && version < ticket.version => {
            return Event::Ended(id, End::Postponed, None);
        }
        Ok(Some(ticket)) => ticket,
        Ok(None) => return Event::Ended(id, End::Concluded, None),
        Err(error @ StoreError::Corrupt { .. }) if cause == Cause::Expired => {
            error!(%error, "a request ends without a result");
            let deleted = queue.store().delete(&queue.open(id)).await;
            return deleted.map_or_else(postponed, |()| Event::Expired(id));
        }
        Err(error) => return postponed(error),
    };
    let name = &ticket.endpoint;
    let reason = match cause {
        Cause::Expired => {
            format!("the request has expired: it was not answered within {} s", id.ttl_seconds())
        }
        Cause::Deadly => format!(
            "{DEATHS_MAX} replicas of endpoint `{name}` died with this request, so it is not sent again; the \
             endpoint's logs say more"
        ),
        Cause::Stopped => format!("endpoint `{name}` was stopped before it answered the request"),
    };
    match queue.conclude(&ticket, &Outcome::failure(reason), true).await {
        Ok(true) if cause == Cause::Expired => Event::Expired(id),
        Ok(_) => Event::Ended(id, End::Concluded, None),
        Err(error) => postponed(error),
    }
}

/// Tells the autoscaler about the backlog while there is one, and once when it is gone.
async fn demand(leader: &dyn Leader, queue: &Queue, mut figures: watch::Receiver<Option<Figures>>) {
    let mut told = 0;
    loop {
        let _ = timeout(EXPIRY_INTERVAL, figures.changed()).await;
        let size = figures.borrow_and_update().unwrap_or_default().size;
        if size + told > 0
            && let Ok(Known { endpoint: Some(endpoint), .. }) = owner(leader, &queue.folder)
        {
            leader.demand(&endpoint, size).await;
        }
        told = size;
        // Requests that come one after another would change it twice each.
        sleep(TICK).await;
    }
}

async fn measure(leader: &dyn Leader, queue: &Queue, figures: watch::Receiver<Option<Figures>>) {
    let mut counted = 0;
    loop {
        sleep(MEASURE).await;
        let now = *figures.borrow();
        if let Some(now) = now
            && let Ok(Known { endpoint: Some(endpoint), .. }) = owner(leader, &queue.folder)
        {
            leader.measure(&endpoint, Figures { expired: now.expired - counted, ..now }).await;
            counted = now.expired;
        }
    }
}
