//! Runs the load tests for `cluster recommend`. Requests go through the leader's HTTP port, as
//! users' requests do.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Bytes;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::{ClusterClient, CoordinatorState};
use coordinator_core::kinds::recommendation::{LoadTest, Measured, RATE_MAX};
use reqwest::RequestBuilder;
use sagemaker::ApiOptions;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::http;

/// The number of concurrent callers that send without pausing, to measure capacity and warm up the
/// replicas.
const CALLERS: usize = 64;
/// The limit on requests in flight. A coordinator forwards no more than a few hundred at once.
const OPEN_MAX: usize = 256;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends the sample requests in round-robin order.
struct Sender {
    request: RequestBuilder,
    bodies: Vec<Bytes>,
    turn: AtomicUsize,
}

impl Sender {
    async fn send(&self) -> Result<(), String> {
        let body = &self.bodies[self.turn.fetch_add(1, Ordering::Relaxed) % self.bodies.len()];
        let request = self.request.try_clone().ok_or("the content type is not valid")?;
        let answer = request.body(body.clone()).send().await.map_err(|it| it.to_string())?;
        let status = answer.status();
        let body = answer.bytes().await.map_err(|it| it.to_string())?;
        if status.is_success() {
            return Ok(());
        }

        let (text, refusal) =
            (String::from_utf8_lossy(&body), serde_json::from_slice::<Value>(&body));
        let why = refusal.as_ref().ok().and_then(|it| it["error"].as_str()).unwrap_or(&text);
        Err(format!("the model answers a request with {status}: {why:.500}"))
    }
}

/// The handler of [`SEND_LOAD`](coordinator_core::kinds::recommendation::SEND_LOAD).
pub(super) async fn test(options: ApiOptions, spec: LoadTest) -> Result<Measured, String> {
    let sender = Arc::new(sender(&options, &spec).await?);
    for _ in 0..sender.bodies.len().min(CALLERS) {
        sender.send().await?;
    }

    let capacity = capacity(&sender, spec.duration.0 / 2).await;
    let rate = spec.rate.unwrap_or((capacity / 2.0).min(RATE_MAX));
    let (mut latencies, errors) = at_rate(&sender, rate, spec.duration.0).await;

    latencies.sort_unstable();
    let at = |percent: usize| {
        let found = latencies.get((latencies.len() * percent).div_ceil(100).max(1) - 1);
        found.unwrap_or(&TIMEOUT).as_secs_f64() * 1e3
    };
    let requests = latencies.len() as u64 + errors;
    Ok(Measured {
        capacity,
        rate,
        requests,
        errors,
        p50_ms: at(50),
        p95_ms: at(95),
        p99_ms: at(99),
    })
}

async fn sender(options: &ApiOptions, test: &LoadTest) -> Result<Sender, String> {
    let ApiOptions { coordinators, tls, keys, .. } = options;
    let token = &keys.token();
    let client = ClusterClient::new(coordinators, tls, token).map_err(|it| it.to_string())?;
    let mut all = client.status().await.map_err(|it| it.to_string())?.coordinators;
    all.retain(|one| one.state == CoordinatorState::Leader);

    let url = http::url_among(coordinators, &all).ok_or(http::NO_HTTP)?;
    let url = format!("{url}/endpoints/{}/invocations", test.workload);
    let request = http::post_as(tls, token, &url).map_err(|it| it.to_string())?;
    let request = request.header("content-type", &test.samples.content_type).timeout(TIMEOUT);

    let bodies = test.samples.bodies.iter().map(|body| STANDARD.decode(body).map(Bytes::from));
    let bodies =
        bodies.collect::<Result<_, _>>().map_err(|it| format!("a request is no Base64: {it}"))?;
    Ok(Sender { request, bodies, turn: AtomicUsize::new(0) })
}

/// Returns the maximum throughput, in successful responses per second.
async fn capacity(sender: &Arc<Sender>, duration: Duration) -> f64 {
    let (begun, mut open, mut answered) = (Instant::now(), JoinSet::new(), 0_u32);
    // Ramp up from one caller, so that a slow model is not left with minutes of queued requests.
    let mut callers = 1;
    loop {
        while open.len() < callers && begun.elapsed() < duration {
            let sender = Arc::clone(sender);
            open.spawn(async move { sender.send().await });
        }
        let Some(ended) = open.join_next().await else { break };
        answered += u32::from(matches!(ended, Ok(Ok(()))));
        callers = CALLERS.min(callers + 1);
    }

    f64::from(answered) / begun.elapsed().as_secs_f64()
}

/// Sends requests at random times, however long earlier ones take. Returns the latencies, and the number of errors.
async fn at_rate(sender: &Arc<Sender>, rate: f64, duration: Duration) -> (Vec<Duration>, u64) {
    let (begun, mut open, mut latencies) = (Instant::now(), JoinSet::new(), Vec::new());
    let times = arrivals(rate, duration);
    for due in times.iter().map(|time| begun + *time) {
        if due > Instant::now() {
            sleep_until(due).await;
        }
        while let Some(ended) = open.try_join_next() {
            latencies.extend(ended.ok().flatten());
        }
        if open.len() < OPEN_MAX {
            let sender = Arc::clone(sender);
            open.spawn(async move { sender.send().await.ok().map(|()| due.elapsed()) });
        }
    }

    while let Some(ended) = open.join_next().await {
        latencies.extend(ended.ok().flatten());
    }
    let errors = (times.len() - latencies.len()) as u64;
    (latencies, errors)
}

/// Returns sorted random arrival times for independent callers. The seed is fixed, so every setting
/// gets the same sequence.
fn arrivals(rate: f64, duration: Duration) -> Vec<Duration> {
    // A linear congruential generator whose top 53 bits give a number in [0, 1).
    let mut state = 0_u64;
    let mut random = || {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 11) as f64 / (1_u64 << 53) as f64
    };

    let count = (rate * duration.as_secs_f64()).ceil().max(1.0) as usize;
    let mut times = Vec::from_iter((0..count).map(|_| duration.mul_f64(random())));
    times.sort_unstable();
    times
}
