//! Computes CloudWatch-style metrics, which are statistics over time periods. Alarms, the
//! CloudWatch API and the console all read them here.

mod custom;
mod endpoints;
mod periods;
mod shadow;

use std::collections::{BTreeMap, BTreeSet};

use api::protocol::query::{Condition, Operator, Query};
use api::records::{AnyRecord, KIND_JOB};
use api::spec::command::KIND_COMMAND;
use coordinator_core::kinds::alarm::{Datapoint, Metric, MetricError, MetricOwner, MetricQuery};
use history::curves::{Curve, CurveDetail, CurveSelection, RunCurves, matches_glob};

pub use self::periods::{PeriodSamples, PeriodSeries};
pub use self::shadow::{LatencyPercentiles, ShadowReport};
use crate::client::ClusterClient;
use crate::error::{ClientError, Optional, Result};

/// The instance usage metrics. Each is the sum of a process's curves that match the pattern.
const USAGE_METRICS: [(&str, &str); 4] = [
    ("CPUUtilization", "system:cpu_percent"),
    ("MemoryUtilization", "system:memory_percent"),
    ("GPUUtilization", "system:gpu*_percent"),
    ("GPUMemoryUtilization", "system:gpu*_memory_percent"),
];

/// The values that a process reported together, keyed by rank, generation (restart) and time.
type ProcessReports<'a> = BTreeMap<(u32, u32, u64), BTreeMap<&'a str, f64>>;

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Adds a metric's samples to `periods`. As on AWS, an unknown metric has no samples.
    pub async fn read_metric(&self, metric: &Metric, periods: &mut PeriodSeries) -> Result<()> {
        metric.validate().map_err(|error| ClientError::Invalid(error.to_string()))?;
        let name = metric.name.as_str();
        let owner = metric.owner();
        periods.unit = metric_unit(metric).to_owned();
        if owner != MetricOwner::User
            && metric.unit.as_ref().is_some_and(|unit| *unit != periods.unit)
        {
            return Ok(());
        }

        match (owner, usage_pattern(name)) {
            (MetricOwner::User, _) => self.read_custom(metric, periods).await?,
            (MetricOwner::Endpoint(endpoint), _) => {
                self.read_endpoint(endpoint, metric, periods).await?
            }
            (MetricOwner::Job(job), _) => {
                let run = self.job_curves(job, periods.selection(vec![name.to_owned()])).await?;
                // A value that a program both prints and logs counts once.
                let is_primary_curve =
                    |curve: &&Curve| curve.metric == name && curve.variant.is_empty();
                let points =
                    run.curves.iter().filter(is_primary_curve).flat_map(|curve| &curve.points);
                points.for_each(|point| periods.add(point.time_ms, point.value));
                periods.gaps = run.gaps;
                periods.has_curves = !run.metric_names.is_empty();
            }
            (MetricOwner::Host(host), Some(pattern)) => {
                // SageMaker names hosts `JOB/algo-N`, where N is the rank plus one.
                let (job, host_number) = host.split_once("/algo-").unwrap_or_default();
                let rank = host_number
                    .parse::<u32>()
                    .ok()
                    .and_then(|host_number| host_number.checked_sub(1));
                if rank.is_some() {
                    let selection =
                        CurveSelection { rank, ..periods.selection(vec![pattern.to_owned()]) };
                    let run = self.job_curves(job, selection).await?;
                    add_usage(&run, name, periods);
                    periods.gaps = run.gaps;
                }
            }
            (MetricOwner::Host(_), None) => {}
        }
        Ok(())
    }

    /// Returns the datapoints that an alarm evaluates, oldest first.
    pub async fn datapoints(&self, query: &MetricQuery) -> Result<Vec<Option<Datapoint>>> {
        let mut periods =
            PeriodSeries::ending_at(query.end_ms, query.period_seconds, query.periods);
        self.read_metric(&query.metric, &mut periods).await?;
        Ok(periods.datapoints(query.statistic).into_iter().map(|(_, point)| point).collect())
    }

    /// Returns the names of a run's curves, or none if the run does not exist.
    pub async fn curve_names(&self, job: &str) -> Result<Vec<String>> {
        // Select the empty name, which matches no metric, to get the names without any points.
        let selection =
            CurveSelection { metrics: vec![String::new()], ..CurveSelection::default() };
        Ok(self.job_curves(job, selection).await?.metric_names)
    }

    /// Returns a run's curves. A run created through the SageMaker API takes precedence over later
    /// runs with the same name.
    async fn job_curves(&self, name: &str, selection: CurveSelection) -> Result<RunCurves> {
        let filter = vec![
            Condition::new("name", Operator::Equal, name.to_lowercase()),
            Condition::new("request", Operator::In, vec!["training", "processing"]),
        ];
        let kinds = vec![KIND_JOB.to_owned(), KIND_COMMAND.to_owned()];
        let query = Query { kinds, filter, descending: true, limit: Some(1), ..Query::default() };
        let sagemaker_run = self.query::<AnyRecord>(&query).await?.records.pop();
        let sagemaker_run =
            sagemaker_run.as_ref().map(|it| (Some(it.kind.as_str()), format!("@{}", it.record.id)));

        let lowercase_name = name.to_lowercase();
        let fallbacks = [
            (Some(KIND_JOB), format!("@{lowercase_name}")),
            (Some(KIND_COMMAND), format!("@{lowercase_name}")),
            (None, name.to_owned()),
        ];

        for (kind, name) in sagemaker_run.into_iter().chain(fallbacks) {
            let runs = vec![name];
            let kind = kind.map(str::to_owned);
            if let Some(run) = self
                .curves_or_empty(&CurveSelection { runs, kind, ..selection.clone() })
                .await?
                .pop()
            {
                return Ok(run);
            }
        }
        Ok(RunCurves::default())
    }

    async fn curves_or_empty(&self, selection: &CurveSelection) -> Result<Vec<RunCurves>> {
        Ok(self.metrics(selection).await.optional()?.unwrap_or_default())
    }
}

impl PeriodSeries {
    /// Selects all points of the named curves within these periods.
    fn selection(&self, metrics: Vec<String>) -> CurveSelection {
        let start = self.times_ms.start;
        let end = self.times_ms.end;
        let times_ms = (Some(start), Some(end.saturating_sub(1).max(start)));
        CurveSelection {
            metrics,
            times_ms,
            detail: CurveDetail::Everything,
            ..CurveSelection::default()
        }
    }
}

/// Returns the unit of a metric that the cluster measures.
pub fn metric_unit(metric: &Metric) -> &'static str {
    match metric.owner() {
        MetricOwner::Job(_) | MetricOwner::User => "None",
        _ if usage_pattern(&metric.name).is_some() => "Percent",
        // Element 2 of a definition is its unit.
        _ => endpoints::metric_definition(&metric.name).map_or("None", |row| row.2),
    }
}

/// Returns the namespace and name of each metric that an endpoint can have.
pub fn endpoint_metric_names() -> impl Iterator<Item = (&'static str, &'static str)> {
    let usage = USAGE_METRICS.iter().map(|(name, _)| (Metric::INSTANCES_NAMESPACE, *name));
    endpoints::METRICS.iter().map(|(namespace, name, ..)| (*namespace, *name)).chain(usage)
}

/// Validates the metric of an alarm or scaling policy. Rejects unknown endpoint metrics, which
/// would never trigger an action.
///
/// # Errors
/// A message for the user.
pub fn validate_tracked_metric(metric: &Metric) -> Result<(), FollowedMetricError> {
    metric.validate()?;
    let names = Vec::from_iter(endpoint_metric_names().map(|(_, name)| name));
    match matches!(metric.owner(), MetricOwner::Endpoint(_))
        && !names.contains(&metric.name.as_str())
    {
        true => Err(FollowedMetricError::UnknownEndpointMetric {
            name: metric.name.clone(),
            known: names,
        }),
        false => Ok(()),
    }
}

/// Returns the usage metrics that can be computed from these curves.
pub fn usage_metrics_for_curves(curves: &[String]) -> BTreeSet<&'static str> {
    curves.iter().filter_map(|curve| usage_metric_for_curve(curve)).collect()
}

fn usage_pattern(metric: &str) -> Option<&'static str> {
    USAGE_METRICS.iter().find(|(name, _)| *name == metric).map(|(_, pattern)| *pattern)
}

/// Returns the usage metric that a curve contributes to. The last matching pattern wins.
fn usage_metric_for_curve(curve: &str) -> Option<&'static str> {
    USAGE_METRICS
        .iter()
        .rfind(|(_, pattern)| matches_glob(pattern, curve))
        .map(|(metric, _)| *metric)
}

fn add_usage(run: &RunCurves, metric: &str, periods: &mut PeriodSeries) {
    for ((.., time_ms), report) in
        group_into_reports(run, |curve| usage_metric_for_curve(curve) == Some(metric))
    {
        periods.add(time_ms, report.values().sum());
    }
}

fn group_into_reports(run: &RunCurves, is_wanted: impl Fn(&str) -> bool) -> ProcessReports<'_> {
    let mut reports = ProcessReports::new();
    for curve in run.curves.iter().filter(|curve| is_wanted(&curve.metric)) {
        for point in &curve.points {
            let key = (curve.rank, point.generation, point.time_ms);
            reports.entry(key).or_default().insert(&curve.metric, point.value);
        }
    }
    reports
}

/// Why an alarm or scaling policy cannot track a metric.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum FollowedMetricError {
    /// The metric is malformed.
    #[error(transparent)]
    Invalid(#[from] MetricError),
    /// Endpoints report no metric of this name.
    #[error("endpoints have no metric `{name}` here: expected one of {}", known.join(", "))]
    UnknownEndpointMetric {
        /// The requested name.
        name: String,
        /// The metrics that endpoints report.
        known: Vec<&'static str>,
    },
}

api::error_into_message!(FollowedMetricError);
