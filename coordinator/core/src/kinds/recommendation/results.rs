//! Load test results, and how the best setting is chosen.

use std::fmt;

use api::records::{JobStatus, Phase};
use serde::{Deserialize, Serialize};

use super::{DeploymentSetting, RecommendationSpec};
use crate::text::format_count;

/// The measurements of one load test. Latencies count from when a request was due to be sent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadTestMetrics {
    /// Maximum throughput in responses per second, with callers that never pause.
    pub capacity: f64,
    /// The requests per second at which the latencies were measured.
    pub rate: f64,
    /// The number of requests.
    pub requests: u64,
    /// How many requests failed, or could not be sent because too many were in flight.
    pub errors: u64,
    /// The median, in milliseconds.
    pub p50_ms: f64,
    /// The 95th percentile.
    pub p95_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
}

/// A setting and its result.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadTestResult {
    /// The setting that was tested.
    pub setting: DeploymentSetting,
    /// The replicas' hourly price, if their workers have prices. Each thread is priced as one
    /// worker slot.
    pub price: Option<f64>,
    /// The measurements. `None` if the test failed.
    #[serde(rename = "measured")]
    pub metrics: Option<LoadTestMetrics>,
    /// Whether the setting served all requests, kept up with the rate, and met the latency limits.
    #[serde(rename = "is_good")]
    pub meets_targets: bool,
    /// Why nothing was measured.
    pub failure: Option<String>,
    /// Whether the replicas could not get enough slots.
    #[serde(rename = "lacks_room")]
    pub lacks_slots: bool,
}

impl DeploymentSetting {
    /// Returns the number of CPU cores that the setting uses.
    pub fn cores(&self) -> u32 {
        self.replicas.saturating_mul(self.threads)
    }

    /// Returns whether `other` needs at least as many slots of the same instance type.
    pub(super) fn needs_no_more_slots_than(&self, other: &Self) -> bool {
        self.instance == other.instance && self.replicas <= other.replicas
    }

    /// Returns the `cluster deploy` options for this setting.
    pub fn deploy_options(&self) -> String {
        let batch = self
            .batch_max
            .map(|batch_size| format!(" --batch-max {batch_size}"))
            .unwrap_or_default();
        format!("--replicas {} --threads {}{batch}", self.replicas, self.threads)
    }
}

impl fmt::Display for DeploymentSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} with ", format_count(self.replicas as usize, "replica"))?;
        f.write_str(&format_count(self.threads as usize, "thread"))?;
        self.instance.iter().try_for_each(|instance| write!(f, " on {}", instance.name))?;
        self.batch_max.iter().try_for_each(|batch_size| write!(f, ", batches of {batch_size}"))
    }
}

impl LoadTestResult {
    pub(super) fn new(setting: DeploymentSetting, replica_status: &JobStatus) -> Self {
        let slot_prices = replica_status
            .gang
            .iter()
            .map(|placement| Some(replica_status.rates.get(&placement.worker)?.prices?.paid));
        let price = slot_prices
            .sum::<Option<f64>>()
            .filter(|_| replica_status.gang.len() == setting.replicas as usize);
        Self {
            price: price.map(|price| price * f64::from(setting.threads)),
            setting,
            ..Self::default()
        }
    }

    pub(super) fn record_metrics(&mut self, metrics: LoadTestMetrics, spec: &RecommendationSpec) {
        let limits = [(spec.p99, metrics.p99_ms), (spec.p95, metrics.p95_ms)];
        // Check the capacity too. Above it the queue grows without bound, but a short test may end
        // before the latency shows that.
        self.meets_targets = metrics.errors == 0
            && metrics.capacity >= metrics.rate
            && limits
                .iter()
                .all(|(limit, ms)| limit.is_none_or(|it| *ms <= it.0.as_secs_f64() * 1e3));
        self.metrics = Some(metrics);
    }

    /// Returns `(index, cost, metrics)` for each measured test, and the name of the cost unit.
    pub fn costs(tests: &[Self]) -> (Vec<(usize, f64, &LoadTestMetrics)>, &'static str) {
        let measured_tests = || {
            tests
                .iter()
                .enumerate()
                .filter_map(|(index, it)| Some((index, it, it.metrics.as_ref()?)))
        };
        let is_priced = measured_tests().all(|(_, test, _)| test.price.is_some());
        let cost =
            |test: &Self| test.price.filter(|_| is_priced).unwrap_or(test.setting.cores().into());

        let costs =
            measured_tests().map(|(index, test, metrics)| (index, cost(test), metrics)).collect();
        (costs, if is_priced { "price per hour" } else { "CPU cores" })
    }

    /// The column headers for [`Self::cells`].
    pub const HEADER: [&str; 9] = [
        "Replicas",
        "Threads",
        "Batch",
        "Cores",
        "Price per hour",
        "Median",
        "99th percentile",
        "Max requests/s",
        "Result",
    ];

    /// Formats the result as a table row.
    pub fn cells(&self, is_best: bool) -> Vec<String> {
        let DeploymentSetting { replicas, threads, batch_max, instance } = &self.setting;
        let format_metric =
            |format: fn(&LoadTestMetrics) -> String| self.metrics.as_ref().map(format);
        let result = match &self.metrics {
            None => self.failure.clone().unwrap_or_default(),
            Some(_) if is_best => "recommended".into(),
            Some(_) if self.meets_targets => "meets targets".into(),
            Some(metrics) if metrics.errors > 0 => {
                format!("{} of {} requests failed", metrics.errors, metrics.requests)
            }
            Some(metrics) if metrics.capacity < metrics.rate => "cannot keep up".into(),
            Some(_) => "too slow".into(),
        };

        let instance_suffix =
            instance.as_ref().map(|it| format!(" {}", it.name)).unwrap_or_default();
        let cells = [
            Some(format!("{replicas}{instance_suffix}")),
            Some(threads.to_string()),
            batch_max.map(|batch_size| batch_size.to_string()),
            Some(self.setting.cores().to_string()),
            self.price.map(api::display::format_metric),
            format_metric(|it| format!("{:.1} ms", it.p50_ms)),
            format_metric(|it| format!("{:.1} ms", it.p99_ms)),
            format_metric(|it| format!("{:.0}", it.capacity)),
            Some(result),
        ];
        cells.map(|cell| cell.unwrap_or("-".into())).into()
    }
}

/// Returns the index of the cheapest setting that meets the targets, breaking ties by p99 latency.
pub(super) fn best_index(tests: &[LoadTestResult]) -> Option<usize> {
    let (costs, _) = LoadTestResult::costs(tests);
    let passing = costs.into_iter().filter(|(index, ..)| tests[*index].meets_targets);
    let cheapest = passing.min_by(|(_, left_cost, left), (_, right_cost, right)| {
        left_cost.total_cmp(right_cost).then(left.p99_ms.total_cmp(&right.p99_ms))
    });
    cheapest.map(|(index, ..)| index)
}

/// Returns the recommendation's terminal phase and reason after these tests.
pub(super) fn final_state(tests: &[LoadTestResult]) -> (Phase, String) {
    let (costs, _) = LoadTestResult::costs(tests);
    let highest_throughput =
        costs.iter().max_by(|(.., left), (.., right)| left.capacity.total_cmp(&right.capacity));

    let reason = match (best_index(tests), highest_throughput) {
        (Some(best), _) => format!("recommends {}", tests[best].setting),
        (None, Some((index, _, metrics))) => format!(
            "no setting meets the targets; the most capable is {}: at most {:.0} requests per second, and {:.1} ms at the 99th percentile",
            tests[*index].setting, metrics.capacity, metrics.p99_ms
        ),
        (None, None) => {
            return (
                Phase::Failed,
                tests.iter().find_map(|it| it.failure.clone()).unwrap_or_default(),
            );
        }
    };
    (Phase::Succeeded, reason)
}
