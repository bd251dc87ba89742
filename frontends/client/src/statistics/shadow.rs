//! How the answers of a shadow variant compare with those that callers got. The gateways have counted them.

use api::histogram::Histogram;
use coordinator_core::kinds::alarm::Statistic;
use coordinator_core::kinds::endpoint::EndpointRecord;
use history::curves::Run;
use serde::Serialize;

use super::endpoints::points;
use super::periods::Periods;
use crate::client::ClusterClient;
use crate::error::{ClientError, Result};

/// The comparison since the shadow or the models beside it have last changed.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ShadowReport {
    /// When it began.
    pub since_ms: u64,
    /// Answers with the same bytes, or errors with the same status.
    pub equal: u64,
    /// Answers that differ only by the rounding of numbers.
    pub close: u64,
    /// Other answers.
    pub different: u64,
    /// Requests that only the shadow has not answered with success.
    pub failed: u64,
    /// Copies that were not sent, because the shadow was too busy, or whose original was not answered.
    pub skipped: u64,
    /// How long the callers waited for the requests that both have answered.
    pub production_latency: Option<Latency>,
    /// How long the shadow took for them.
    pub shadow_latency: Option<Latency>,
}

/// Percentiles in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[allow(missing_docs, reason = "the names say it")]
pub struct Latency {
    pub p50_ms: f64,
    pub p99_ms: f64,
}

impl ShadowReport {
    /// Each outcome of a comparison, with its number and its share.
    pub fn outcomes(&self) -> [(&'static str, u64, String); 4] {
        let all = [
            ("equal", self.equal),
            ("close", self.close),
            ("different", self.different),
            ("failed", self.failed),
        ];
        let total = all.iter().map(|(_, count)| count).sum::<u64>().max(1) as f64;
        all.map(|(name, count)| (name, count, format!("{:.1} %", count as f64 / total * 100.0)))
    }
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// The comparison of an endpoint, if it has a shadow.
    pub async fn shadow_report(&self, endpoint: &EndpointRecord) -> Result<Option<ShadowReport>> {
        let (Some(shadow), Some(since_ms)) = (&endpoint.status.shadow, endpoint.status.compared_ms)
        else {
            return Ok(None);
        };
        let whole = || Periods::new(since_ms..u64::MAX, u64::MAX);
        let selection = whole().selection(vec!["shadow:*".into(), Histogram::pattern("shadow")]);
        let run = match self.replicas(&shadow.workload).await {
            Err(ClientError::NotFound(_)) => Run::default(),
            found => self.curves_of(&[found?], selection).await?.pop().unwrap_or_default(),
        };
        let count =
            |name: &str| points(&run, &[&format!("shadow:{name}")]).map(|it| it.value as u64).sum();
        let latency = |name: &str| {
            let mut periods = whole();
            periods.add_histogram(name, &run.curves);
            let (_, mut all) = periods.by_start.pop_first()?;
            let [p50_ms, p99_ms] = [50.0, 99.0].map(|it| all.get(Statistic::Percentile(it)) / 1e3);
            Some(Latency { p50_ms, p99_ms })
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
