//! Mirrors requests to an endpoint's shadow variant, and compares its responses with those that
//! clients receive.
//!
//! Clients never wait for the shadow. The number of concurrent copies is limited, and a request
//! over that limit is not mirrored but counted as skipped.

mod compare;

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use api::config::TlsSection;
use api::protocol::tls::TlsError;
use axum::body::{Body, Bytes, HttpBody};
use axum::response::Response;
use futures::StreamExt;
use hyper::body::{Frame, SizeHint};
use tokio::sync::{Semaphore, oneshot};

use self::compare::{ResponseSummary, ShadowOutcome};
use crate::directory::ShadowVariant;
use crate::forward::{ReplicaClient, ReplicaError, ReplicaRequest};
use crate::load::LoadBalancer;
use crate::meter::GatewayMeter;
use crate::traffic_sampler::TrafficSampler;

/// The number of permits for mirrored requests. Each takes one permit, plus one per MiB of its
/// body.
const MAX_CONCURRENT_COPIES: usize = 128;
/// A shadow that takes longer has failed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Mirroring state shared by all endpoints.
pub(crate) struct ShadowTraffic {
    client: ReplicaClient,
    load_balancer: LoadBalancer,
    permits: Arc<Semaphore>,
    /// Chooses the requests that are copied.
    sampler: TrafficSampler,
    meter: GatewayMeter,
}

/// A mirrored request that is waiting for the original request's response.
pub(crate) struct PendingComparison {
    started_at: Instant,
    original_sender: oneshot::Sender<ResponseSummary>,
}

impl ShadowTraffic {
    pub(crate) fn new(tls: &TlsSection, meter: GatewayMeter) -> Result<Arc<Self>, TlsError> {
        let client = ReplicaClient::new(tls)?;
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_COPIES));
        Ok(Arc::new(Self {
            client,
            load_balancer: LoadBalancer::default(),
            permits,
            sampler: TrafficSampler::default(),
            meter,
        }))
    }

    /// Sends a copy of the request, if it is sampled for the shadow's traffic share.
    pub(crate) fn mirror_request(
        self: &Arc<Self>,
        shadow: ShadowVariant,
        request: &ReplicaRequest,
        body_bytes: usize,
    ) -> Option<PendingComparison> {
        if self.sampler.next_sample(&shadow.workload) >= shadow.share {
            return None;
        }

        let Ok(permits) =
            Arc::clone(&self.permits).try_acquire_many_owned(1 + (body_bytes >> 20) as u32)
        else {
            self.meter
                .update(&shadow.workload, |it| it.increment(ShadowOutcome::Skipped.metric_name()));
            return None;
        };

        let traffic = Arc::clone(self);
        let request = request.clone();
        let (original_sender, original_receiver) = oneshot::channel::<ResponseSummary>();
        tokio::spawn(async move {
            let shadow_result =
                tokio::time::timeout(RESPONSE_TIMEOUT, traffic.call_shadow(&shadow, &request))
                    .await;
            drop(request);

            let (outcome, latencies) = match (
                original_receiver.await,
                shadow_result.unwrap_or(Err(ShadowOutcome::Failed)),
            ) {
                (Err(_), _) => (ShadowOutcome::Skipped, None),
                (_, Err(outcome)) => (outcome, None),
                (Ok(original), Ok(copy)) => {
                    let latencies = [original.latency, copy.latency];
                    let comparison =
                        tokio::task::spawn_blocking(move || original.compare(&copy)).await;
                    (comparison.unwrap_or(ShadowOutcome::Different), Some(latencies))
                }
            };

            traffic.meter.update(&shadow.workload, |metrics| {
                metrics.increment(outcome.metric_name());
                if let Some([original, copy]) =
                    latencies.filter(|_| outcome != ShadowOutcome::Failed)
                {
                    metrics.record_time("shadow:original", original);
                    metrics.record_time("shadow:copy", copy);
                }
            });
            drop(permits);
        });

        Some(PendingComparison { started_at: Instant::now(), original_sender })
    }

    async fn call_shadow(
        &self,
        shadow: &ShadowVariant,
        request: &ReplicaRequest,
    ) -> Result<ResponseSummary, ShadowOutcome> {
        let started_at = Instant::now();
        let replica = self
            .load_balancer
            .choose(&shadow.replicas, request.target_model(), started_at)
            .ok_or(ShadowOutcome::Failed)?;
        let response =
            self.client.forward(replica, request).await.map_err(|(_, failure)| match failure {
                ReplicaError::Rejected(_) => ShadowOutcome::Skipped,
                _ => ShadowOutcome::Failed,
            })?;

        let mut summary = ResponseSummary::new(response.status());
        let mut chunks = response.into_body().into_data_stream();
        while let Some(chunk) = chunks.next().await {
            summary.append(&chunk.map_err(|_| ShadowOutcome::Failed)?);
        }
        summary.latency = started_at.elapsed();
        Ok(summary)
    }
}

impl PendingComparison {
    /// Passes the response through, and submits it for comparison once the client has received all
    /// of it.
    pub(crate) fn observe_response(self, response: Response) -> Response {
        let summary = ResponseSummary::new(response.status());
        response.map(|inner| {
            Body::new(ObservedBody { inner, recording: Some((summary, self)), is_finished: false })
        })
    }
}

struct ObservedBody {
    inner: Body,
    recording: Option<(ResponseSummary, PendingComparison)>,
    is_finished: bool,
}

impl HttpBody for ObservedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(context));
        match (&frame, &mut self.recording) {
            (Some(Ok(frame)), Some((summary, _))) => {
                frame.data_ref().into_iter().for_each(|it| summary.append(it))
            }
            (Some(_), recording) => *recording = None,
            (None, _) => self.is_finished = true,
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// Submits the summary for comparison on drop. `poll_frame` cannot do it, because a body of known
/// length is polled only to its last byte, never to end-of-stream.
impl Drop for ObservedBody {
    fn drop(&mut self) {
        let is_complete = self.is_finished || self.inner.is_end_stream();
        if let Some((mut summary, comparison)) = self.recording.take().filter(|_| is_complete) {
            summary.latency = comparison.started_at.elapsed();
            // The receiver is gone if the gateway is shutting down.
            let _ = comparison.original_sender.send(summary);
        }
    }
}
