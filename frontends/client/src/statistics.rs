//! Metrics as CloudWatch has them: statistics of periods. Alarms, CloudWatch's API and the console all read them here.

mod custom;
mod endpoints;
mod periods;
mod shadow;

use std::collections::{BTreeMap, BTreeSet};

use api::protocol::query::{Condition, Operator, Query};
use api::records::{AnyRecord, KIND_JOB};
use api::spec::command::KIND_COMMAND;
use coordinator_core::kinds::alarm::{Datapoint, Metric, MetricError, Owner, Reading};
use history::curves::{Curve, Detail, Run, Selection, matches};

pub use self::periods::{Period, Periods};
pub use self::shadow::{Latency, ShadowReport};
use crate::client::ClusterClient;
use crate::error::{ClientError, Optional, Result};

/// The metrics of an instance. Each is the sum of the metrics of a process that fit a pattern.
const USAGE: [(&str, &str); 4] = [
    ("CPUUtilization", "system:cpu_percent"),
    ("MemoryUtilization", "system:memory_percent"),
    ("GPUUtilization", "system:gpu*_percent"),
    ("GPUMemoryUtilization", "system:gpu*_memory_percent"),
];

/// What a process has reported at one time, by rank, generation and time.
type Reports<'a> = BTreeMap<(u32, u32, u64), BTreeMap<&'a str, f64>>;

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Adds the samples of a metric. One that does not exist has none, as at AWS.
    pub async fn read_metric(&self, metric: &Metric, to: &mut Periods) -> Result<()> {
        metric.check().map_err(|error| ClientError::Invalid(error.to_string()))?;
        let (name, owner) = (metric.name.as_str(), metric.owner());
        to.unit = unit(metric).to_owned();
        if owner != Owner::User && metric.unit.as_ref().is_some_and(|unit| *unit != to.unit) {
            return Ok(());
        }
        match (owner, usage_pattern(name)) {
            (Owner::User, _) => self.read_custom(metric, to).await?,
            (Owner::Endpoint(endpoint), _) => self.read_endpoint(endpoint, metric, to).await?,
            (Owner::Job(job), _) => {
                let run = self.job_run(job, to.selection(vec![name.to_owned()])).await?;
                // A value that a program both prints and logs counts once.
                let is_own = |curve: &&Curve| curve.metric == name && curve.variant.is_empty();
                let points = run.curves.iter().filter(is_own).flat_map(|curve| &curve.points);
                points.for_each(|point| to.add(point.time_ms, point.value));
                (to.gaps, to.has_curves) = (run.gaps, !run.names.is_empty());
            }
            (Owner::Host(host), Some(pattern)) => {
                let (job, number) = host.split_once("/algo-").unwrap_or_default();
                let rank = number.parse::<u32>().ok().and_then(|number| number.checked_sub(1));
                if rank.is_some() {
                    let selection = Selection { rank, ..to.selection(vec![pattern.to_owned()]) };
                    let run = self.job_run(job, selection).await?;
                    add_usage(&run, name, to);
                    to.gaps = run.gaps;
                }
            }
            (Owner::Host(_), None) => {}
        }
        Ok(())
    }

    /// The periods that an alarm judges, the oldest first.
    pub async fn datapoints(&self, of: &Reading) -> Result<Vec<Option<Datapoint>>> {
        let mut periods = Periods::ending(of.end_ms, of.period_seconds, of.periods);
        self.read_metric(&of.metric, &mut periods).await?;
        Ok(periods.datapoints(of.statistic).into_iter().map(|(_, point)| point).collect())
    }

    /// The names of the curves of a run, if there is such a run.
    pub async fn curve_names(&self, job: &str) -> Result<Vec<String>> {
        // No metric has an empty name, so no points are read.
        let selection = Selection { metrics: vec![String::new()], ..Selection::default() };
        Ok(self.job_run(job, selection).await?.names)
    }

    /// The curves of a run. One that a request of SageMaker has created comes before later ones of its name.
    async fn job_run(&self, name: &str, selection: Selection) -> Result<Run> {
        let filter = vec![
            Condition::new("name", Operator::Equal, name.to_lowercase()),
            Condition::new("request", Operator::In, vec!["training", "processing"]),
        ];
        let kinds = vec![KIND_JOB.to_owned(), KIND_COMMAND.to_owned()];
        let query = Query { kinds, filter, descending: true, limit: Some(1), ..Query::default() };
        let requested = self.query::<AnyRecord>(&query).await?.records.pop();
        let requested =
            requested.as_ref().map(|it| (Some(it.kind.as_str()), format!("@{}", it.record.id)));
        let plain = name.to_lowercase();
        let others = [
            (Some(KIND_JOB), format!("@{plain}")),
            (Some(KIND_COMMAND), format!("@{plain}")),
            (None, name.to_owned()),
        ];
        for (kind, name) in requested.into_iter().chain(others) {
            let (runs, kind) = (vec![name], kind.map(str::to_owned));
            if let Some(run) =
                self.curves(&Selection { runs, kind, ..selection.clone() }).await?.pop()
            {
                return Ok(run);
            }
        }
        Ok(Run::default())
    }

    async fn curves(&self, selection: &Selection) -> Result<Vec<Run>> {
        Ok(self.metrics(selection).await.optional()?.unwrap_or_default())
    }
}

impl Periods {
    /// Selects all points of some curves within these periods.
    fn selection(&self, metrics: Vec<String>) -> Selection {
        let (start, end) = (self.times_ms.start, self.times_ms.end);
        let times_ms = (Some(start), Some(end.saturating_sub(1).max(start)));
        Selection { metrics, times_ms, detail: Detail::Everything, ..Selection::default() }
    }
}

/// The unit of a metric of the cluster.
pub fn unit(metric: &Metric) -> &'static str {
    match metric.owner() {
        Owner::Job(_) | Owner::User => "None",
        _ if usage_pattern(&metric.name).is_some() => "Percent",
        _ => endpoints::row(&metric.name).map_or("None", |row| row.2),
    }
}

/// The namespace and the name of each metric that an endpoint can have.
pub fn of_endpoints() -> impl Iterator<Item = (&'static str, &'static str)> {
    let usage = USAGE.iter().map(|(name, _)| (Metric::INSTANCES, *name));
    endpoints::METRICS.iter().map(|(namespace, name, ..)| (*namespace, *name)).chain(usage)
}

/// Checks a metric that an alarm or a policy is to follow. With one that no endpoint has, it would never act.
///
/// # Errors
/// A message for the user.
pub fn check_followed(metric: &Metric) -> Result<(), FollowedMetricError> {
    metric.check()?;
    let names = Vec::from_iter(of_endpoints().map(|(_, name)| name));
    match matches!(metric.owner(), Owner::Endpoint(_)) && !names.contains(&metric.name.as_str()) {
        true => Err(FollowedMetricError::UnknownEndpointMetric {
            name: metric.name.clone(),
            known: names,
        }),
        false => Ok(()),
    }
}

/// The metrics of an instance that follow from curves with these names.
pub fn usage_among(curves: &[String]) -> BTreeSet<&'static str> {
    curves.iter().filter_map(|curve| usage_of(curve)).collect()
}

fn usage_pattern(metric: &str) -> Option<&'static str> {
    USAGE.iter().find(|(name, _)| *name == metric).map(|(_, pattern)| *pattern)
}

/// The metric of an instance for which a curve counts. The last pattern that fits decides.
fn usage_of(curve: &str) -> Option<&'static str> {
    USAGE.iter().rfind(|(_, pattern)| matches(pattern, curve)).map(|(metric, _)| *metric)
}

fn add_usage(run: &Run, metric: &str, to: &mut Periods) {
    for ((.., time_ms), report) in reports(run, |curve| usage_of(curve) == Some(metric)) {
        to.add(time_ms, report.values().sum());
    }
}

fn reports(run: &Run, is_wanted: impl Fn(&str) -> bool) -> Reports<'_> {
    let mut reports = Reports::new();
    for curve in run.curves.iter().filter(|curve| is_wanted(&curve.metric)) {
        for point in &curve.points {
            let key = (curve.rank, point.generation, point.time_ms);
            reports.entry(key).or_default().insert(&curve.metric, point.value);
        }
    }
    reports
}

/// An alarm or scaling policy cannot follow a metric.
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
