//! Reports how the responses of a shadow variant, which receives copies of production requests,
//! compare with the production responses. The gateways record the counts.

use api::histogram::Histogram;
use coordinator_core::kinds::alarm::Statistic;
use coordinator_core::kinds::endpoint::EndpointRecord;
use history::curves::RunCurves;
use serde::Serialize;

use super::endpoints::curve_points;
use super::periods::PeriodSeries;
use crate::client::ClusterClient;
use crate::error::{ClientError, Result};

/// The comparison since the shadow or the production variants last changed.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ShadowReport {
    /// When the comparison started.
    pub since_ms: u64,
    /// Byte-identical responses, or errors with the same status.
    pub equal: u64,
    /// Responses that differ only in the rounding of numbers.
    pub close: u64,
    /// All other responses.
    pub different: u64,
    /// Requests that failed only on the shadow.
    pub failed: u64,
    /// Requests that were not compared, because the shadow was too busy or production did not
    /// respond.
    pub skipped: u64,
    /// The production latency of the requests that both variants responded to.
    pub production_latency: Option<LatencyPercentiles>,
    /// The shadow's latency for the same requests.
    pub shadow_latency: Option<LatencyPercentiles>,
}

/// Percentiles in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[allow(missing_docs, reason = "the field names are self-explanatory")]
pub struct LatencyPercentiles {
    pub p50_ms: f64,
    pub p99_ms: f64,
}

impl ShadowReport {
    /// Returns each outcome's name, count and formatted percentage.
    pub fn outcomes(&self) -> [(&'static str, u64, String); 4] {
        let counts = [
            ("equal", self.equal),
            ("close", self.close),
            ("different", self.different),
            ("failed", self.failed),
        ];
        let total = counts.iter().map(|(_, count)| count).sum::<u64>().max(1) as f64;
        counts.map(|(name, count)| (name, count, format!("{:.1} %", count as f64 / total * 100.0)))
    }
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Returns an endpoint's shadow comparison, or `None` if it has no shadow variant.
    pub async fn shadow_report(&self, endpoint: &EndpointRecord) -> Result<Option<ShadowReport>> {
        let (Some(shadow), Some(since_ms)) =
            (&endpoint.status.shadow, endpoint.status.shadow_since_ms)
        else {
            return Ok(None);
        };

        let single_period = || PeriodSeries::new(since_ms..u64::MAX, u64::MAX);
        let selection =
            single_period().selection(vec!["shadow:*".into(), Histogram::metric_pattern("shadow")]);
        let run = match self.replicas(&shadow.workload).await {
            Err(ClientError::NotFound(_)) => RunCurves::default(),
            workload => {
                self.workload_curves(&[workload?], selection).await?.pop().unwrap_or_default()
            }
        };

        let count = |name: &str| {
            curve_points(&run, &[&format!("shadow:{name}")]).map(|it| it.value as u64).sum()
        };
        let latency = |name: &str| {
            let mut periods = single_period();
            periods.add_histogram(name, &run.curves);
            let (_, mut period) = periods.by_start.pop_first()?;
            let [p50_ms, p99_ms] =
                [50.0, 99.0].map(|it| period.compute(Statistic::Percentile(it)) / 1e3);
            Some(LatencyPercentiles { p50_ms, p99_ms })
        };

        Ok(Some(ShadowReport {
            since_ms,
            equal: count("equal"),
            close: count("close"),
            different: count("different"),
            failed: count("failed"),
            skipped: count("skipped"),
            production_latency: latency("shadow:original"),
            shadow_latency: latency("shadow:copy"),
        }))
    }
}
