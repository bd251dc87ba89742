//! Runs the load tests for `cluster recommend`. Requests go through the leader's HTTP port, as
//! users' requests do.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Bytes;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::{ClusterClient, CoordinatorState};
use coordinator_core::kinds::recommendation::{LoadTest, LoadTestMetrics, MAX_RATE};
use reqwest::RequestBuilder;
use sagemaker::ApiOptions;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::http;

/// The number of concurrent callers that send without pausing, to measure capacity and warm up the
/// replicas.
const MAX_CALLERS: usize = 64;
/// The limit on requests in flight. A coordinator forwards no more than a few hundred at once.
const MAX_IN_FLIGHT: usize = 256;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends the sample requests in round-robin order.
struct RequestSender {
    request: RequestBuilder,
    bodies: Vec<Bytes>,
    next_index: AtomicUsize,
}

impl RequestSender {
    async fn send(&self) -> Result<(), String> {
        let body =
            &self.bodies[self.next_index.fetch_add(1, Ordering::Relaxed) % self.bodies.len()];
        let request = self.request.try_clone().ok_or("the content type is not valid")?;
        let response = request.body(body.clone()).send().await.map_err(|it| it.to_string())?;
        let status = response.status();
        let body = response.bytes().await.map_err(|it| it.to_string())?;
        if status.is_success() {
            return Ok(());
        }

        let text = String::from_utf8_lossy(&body);
        let error_json = serde_json::from_slice::<Value>(&body);
        let reason = error_json.as_ref().ok().and_then(|it| it["error"].as_str()).unwrap_or(&text);
        Err(format!("the model responded to a request with {status}: {reason:.500}"))
    }
}

/// The handler of [`LOAD_TEST_TASK`](coordinator_core::kinds::recommendation::LOAD_TEST_TASK).
pub(super) async fn run_load_test(
    options: ApiOptions,
    spec: LoadTest,
) -> Result<LoadTestMetrics, String> {
    let sender = Arc::new(build_sender(&options, &spec).await?);
    for _ in 0..sender.bodies.len().min(MAX_CALLERS) {
        sender.send().await?;
    }

    let capacity = measure_capacity(&sender, spec.duration.0 / 2).await;
    let rate = spec.rate.unwrap_or((capacity / 2.0).min(MAX_RATE));
    let (mut latencies, errors) = send_at_rate(&sender, rate, spec.duration.0).await;

    latencies.sort_unstable();
    let percentile_ms = |percent: usize| {
        let latency = latencies.get((latencies.len() * percent).div_ceil(100).max(1) - 1);
        latency.unwrap_or(&REQUEST_TIMEOUT).as_secs_f64() * 1e3
    };
    let requests = latencies.len() as u64 + errors;
    Ok(LoadTestMetrics {
        capacity,
        rate,
        requests,
        errors,
        p50_ms: percentile_ms(50),
        p95_ms: percentile_ms(95),
        p99_ms: percentile_ms(99),
    })
}

async fn build_sender(options: &ApiOptions, test: &LoadTest) -> Result<RequestSender, String> {
    let ApiOptions { coordinators, tls, keys, .. } = options;
    let token = &keys.current_token();
    let client = ClusterClient::new(coordinators, tls, token).map_err(|it| it.to_string())?;
    let mut leaders = client.status().await.map_err(|it| it.to_string())?.coordinators;
    leaders.retain(|coordinator| coordinator.state == CoordinatorState::Leader);

    let url = http::url_among(coordinators, &leaders).ok_or(http::NO_HTTP_MESSAGE)?;
    let url = format!("{url}/endpoints/{}/invocations", test.workload);
    let request = http::post_with_credentials(tls, token, &url).map_err(|it| it.to_string())?;
    let request =
        request.header("content-type", &test.samples.content_type).timeout(REQUEST_TIMEOUT);

    let bodies = test.samples.bodies.iter().map(|body| STANDARD.decode(body).map(Bytes::from));
    let bodies = bodies
        .collect::<Result<_, _>>()
        .map_err(|it| format!("a request is not valid Base64: {it}"))?;
    Ok(RequestSender { request, bodies, next_index: AtomicUsize::new(0) })
}

/// Returns the maximum throughput, in successful responses per second.
async fn measure_capacity(sender: &Arc<RequestSender>, duration: Duration) -> f64 {
    let started_at = Instant::now();
    let mut in_flight = JoinSet::new();
    let mut successes = 0_u32;
    // Ramp up from one caller, so that a slow model is not left with minutes of queued requests.
    let mut callers = 1;
    loop {
        while in_flight.len() < callers && started_at.elapsed() < duration {
            let sender = Arc::clone(sender);
            in_flight.spawn(async move { sender.send().await });
        }
        let Some(result) = in_flight.join_next().await else { break };
        successes += u32::from(matches!(result, Ok(Ok(()))));
        callers = MAX_CALLERS.min(callers + 1);
    }

    f64::from(successes) / started_at.elapsed().as_secs_f64()
}

/// Sends requests at random times, without waiting for earlier responses. Returns the latencies and
/// the number of errors. A request that is skipped because too many are in flight counts as an
/// error.
async fn send_at_rate(
    sender: &Arc<RequestSender>,
    rate: f64,
    duration: Duration,
) -> (Vec<Duration>, u64) {
    let started_at = Instant::now();
    let mut in_flight = JoinSet::new();
    let mut latencies = Vec::new();
    let times = arrival_times(rate, duration);
    for due_at in times.iter().map(|time| started_at + *time) {
        if due_at > Instant::now() {
            sleep_until(due_at).await;
        }
        while let Some(result) = in_flight.try_join_next() {
            latencies.extend(result.ok().flatten());
        }
        if in_flight.len() < MAX_IN_FLIGHT {
            let sender = Arc::clone(sender);
            in_flight.spawn(async move { sender.send().await.ok().map(|()| due_at.elapsed()) });
        }
    }

    while let Some(result) = in_flight.join_next().await {
        latencies.extend(result.ok().flatten());
    }
    let errors = (times.len() - latencies.len()) as u64;
    (latencies, errors)
}

/// Returns sorted random arrival times for independent callers. The seed is fixed, so every
/// deployment setting under test gets the same sequence.
fn arrival_times(rate: f64, duration: Duration) -> Vec<Duration> {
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
