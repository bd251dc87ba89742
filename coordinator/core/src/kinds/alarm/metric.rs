//! CloudWatch-style metric identifiers, and queries for their statistics.
//! `frontends/client/src/statistics` runs the queries.

mod error;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

pub use self::error::MetricError;
use crate::decision::{BackgroundTask, Millis};
use crate::kinds::task::TaskType;
use crate::text::quoted;

/// Reads a metric's statistic for each period, oldest first.
pub static READ_METRIC: TaskType<ProjectMetricQuery, Vec<Option<Datapoint>>> =
    TaskType::light("read a metric");

/// This limit and the next two are CloudWatch's.
const MAX_DIMENSIONS: usize = 30;
const MAX_NAME_CHARS: usize = 255;
const MAX_VALUE_CHARS: usize = 1_024;
/// Data points from workers and gateways reach the store within this time. A more recent period
/// could be missing points, and would look quieter than it was.
const INGESTION_LAG_MS: u64 = 8_000;

/// A metric of the cluster, or one that a user sends.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Metric {
    /// The namespace, such as `AWS/SageMaker`.
    pub namespace: String,
    /// The metric name, such as `ModelLatency`.
    pub name: String,
    /// The dimensions, such as `EndpointName = digits`.
    #[serde(default)]
    pub dimensions: BTreeMap<String, String>,
    /// Only values in this unit count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
}

/// The resource that a metric's dimensions identify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricOwner<'a> {
    /// A job, a command or another run.
    Job(&'a str),
    /// A process of a job, as `JOB/algo-1`.
    Host(&'a str),
    /// An endpoint.
    Endpoint(&'a str),
    /// A custom metric, whose values a user sends.
    User,
}

impl Metric {
    /// The namespace of endpoint request metrics.
    pub const REQUESTS_NAMESPACE: &str = "AWS/SageMaker";
    /// The namespace of endpoint replica metrics.
    pub const INSTANCES_NAMESPACE: &str = "/aws/sagemaker/Endpoints";
    /// The namespace of training jobs and other runs.
    pub const TRAINING_NAMESPACE: &str = "/aws/sagemaker/TrainingJobs";
    /// The namespace of processing jobs.
    pub const PROCESSING_NAMESPACE: &str = "/aws/sagemaker/ProcessingJobs";
    /// The dimension that names a run.
    pub const JOB_DIMENSION: &str = "TrainingJobName";
    /// The dimension that names one process of a run.
    pub const HOST_DIMENSION: &str = "Host";
    /// The dimension that names an endpoint.
    pub const ENDPOINT_DIMENSION: &str = "EndpointName";
    /// The dimension that names an inference component, which is also an endpoint.
    pub const COMPONENT_DIMENSION: &str = "InferenceComponentName";
    /// The dimension that names an endpoint variant.
    pub const VARIANT_DIMENSION: &str = "VariantName";
    /// The dimension that selects the replicas of one endpoint configuration.
    pub const CONFIG_DIMENSION: &str = "EndpointConfigName";

    /// Creates a metric that matches values in any unit.
    pub fn new(namespace: &str, name: &str, dimensions: &[(&str, &str)]) -> Self {
        let dimensions = dimensions.iter().map(|&(name, value)| (name.into(), value.into()));
        let namespace = namespace.to_owned();
        let name = name.to_owned();
        Self { namespace, name, dimensions: dimensions.collect(), unit: None }
    }

    /// Returns the value of a dimension.
    pub fn dimension(&self, name: &str) -> Option<&str> {
        self.dimensions.get(name).map(String::as_str)
    }

    /// Returns the resource that the metric belongs to.
    pub fn owner(&self) -> MetricOwner<'_> {
        let namespace = self.namespace.to_lowercase();
        let owner = self.dimension(Self::JOB_DIMENSION).map(MetricOwner::Job);
        let owner = owner.or_else(|| self.dimension(Self::HOST_DIMENSION).map(MetricOwner::Host));
        let endpoint =
            self.dimension(Self::COMPONENT_DIMENSION).or(self.dimension(Self::ENDPOINT_DIMENSION));
        let owner = owner.or(endpoint.map(MetricOwner::Endpoint));
        owner
            .filter(|_| namespace.trim_start_matches('/').starts_with("aws/sagemaker"))
            .unwrap_or(MetricOwner::User)
    }

    /// Validates the metric's names and dimensions. The error is a message for the user.
    pub fn validate(&self) -> Result<(), MetricError> {
        if self.dimensions.len() > MAX_DIMENSIONS {
            let dimension_count = self.dimensions.len();
            return Err(MetricError::TooManyDimensions { count: dimension_count });
        }

        let names = [("namespace", &self.namespace), ("name of a metric", &self.name)].into_iter();
        let names = names.chain(self.unit.iter().map(|unit| ("unit", unit)));
        let names = names.chain(self.dimensions.keys().map(|name| ("dimension name", name)));
        let values = self.dimensions.values().map(|it| ("dimension value", it));
        let values = values.map(|text| (text, MAX_VALUE_CHARS));
        for ((label, text), max_chars) in names.map(|text| (text, MAX_NAME_CHARS)).chain(values) {
            if !(1..=max_chars).contains(&text.chars().count()) || text.contains(char::is_control) {
                let quoted_text = quoted(text);
                return Err(MetricError::InvalidText { text: quoted_text, part: label, max_chars });
            }
        }

        // Reject unknown dimensions. They would not narrow the query, so the user would mistake the
        // whole endpoint's values for those of a subset.
        let known_dimensions =
            [Self::ENDPOINT_DIMENSION, Self::VARIANT_DIMENSION, Self::CONFIG_DIMENSION];
        let is_known =
            |name: &str| known_dimensions.contains(&name) || name == Self::COMPONENT_DIMENSION;
        let unknown_dimension = self.dimensions.keys().find(|name| !is_known(name));
        if let (MetricOwner::Endpoint(_), Some(unknown_dimension)) =
            (self.owner(), unknown_dimension)
        {
            let quoted_text = quoted(unknown_dimension);
            let known_dimensions = known_dimensions.join(", ");
            return Err(MetricError::UnknownEndpointDimension {
                dimension: quoted_text,
                known: known_dimensions,
            });
        }

        let is_builtin_namespace = [
            Self::REQUESTS_NAMESPACE,
            Self::INSTANCES_NAMESPACE,
            Self::TRAINING_NAMESPACE,
            Self::PROCESSING_NAMESPACE,
        ]
        .contains(&self.namespace.as_str());
        match is_builtin_namespace && self.owner() == MetricOwner::User {
            true => Err(MetricError::MissingOwnerDimension),
            false => Ok(()),
        }
    }

    /// Formats a value for display. Durations, which SageMaker measures in microseconds, are shown
    /// in milliseconds.
    pub fn format_value(&self, value: f64) -> String {
        let is_time = self.namespace == Self::REQUESTS_NAMESPACE
            && (self.name.ends_with("Latency") || self.name.ends_with("Time"));
        let (value, unit) = if is_time { (value / 1e3, " ms") } else { (value, "") };

        let text = api::display::format_metric(value);
        let has_decimals = text.contains('.') && !text.contains('e');
        format!(
            "{}{unit}",
            if has_decimals { text.trim_end_matches('0').trim_end_matches('.') } else { &text }
        )
    }

    /// A project's custom metric values are stored as one run per namespace. Returns that run's id.
    pub fn run_id(&self, project: &str) -> String {
        let name = api::records::project_folder(project, &format!("metrics of {}", self.namespace));
        api::hex(&Sha256::digest(name)[..16])
    }

    /// Returns the time up to which the metric's values are complete.
    pub fn complete_until(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(if self.owner() == MetricOwner::User { 0 } else { INGESTION_LAG_MS })
    }
}

/// Formats the metric like "ModelLatency of digits, AllTraffic".
impl fmt::Display for Metric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let values: Vec<&str> = self.dimensions.values().map(String::as_str).collect();
        match values.is_empty() {
            true => write!(f, "{}", self.name),
            false => write!(f, "{} of {}", self.name, values.join(", ")),
        }
    }
}

/// The aggregate computed from a period's samples.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
#[allow(missing_docs, reason = "the names of CloudWatch")]
pub enum Statistic {
    Minimum,
    Maximum,
    Sum,
    SampleCount,
    Average,
    /// From 0 to 100.
    Percentile(f64),
}

impl FromStr for Statistic {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let lowercase = name.to_lowercase();
        let percent = lowercase.strip_prefix('p').and_then(|percent| percent.parse().ok());
        Ok(match (lowercase.as_str(), percent) {
            ("minimum", _) => Self::Minimum,
            ("maximum", _) => Self::Maximum,
            ("sum", _) => Self::Sum,
            ("samplecount", _) => Self::SampleCount,
            ("average", _) => Self::Average,
            (_, Some(percent @ 0.0..=100.0)) => Self::Percentile(percent),
            _ => {
                return Err(format!(
                    "the statistic {} is not available here: expected Average, Sum, Minimum, Maximum, \
                     SampleCount, or a percentile such as p99",
                    quoted(name)
                ));
            }
        })
    }
}

impl fmt::Display for Statistic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Percentile(percent) => write!(f, "p{percent}"),
            statistic => write!(f, "{statistic:?}"),
        }
    }
}

api::impl_string_conversions!(Statistic);

/// A query for a metric's statistic over consecutive periods.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MetricQuery {
    /// The metric.
    pub metric: Metric,
    /// The statistic.
    pub statistic: Statistic,
    /// The length of a period.
    pub period_seconds: u64,
    /// Number of periods.
    pub periods: u32,
    /// When the last period ends.
    pub end_ms: u64,
}

/// The statistic of a period that has data.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Datapoint {
    /// The value.
    pub value: f64,
    /// The number of samples.
    pub samples: f64,
}

impl MetricQuery {
    /// Builds a query for the newest period whose values are complete.
    pub fn latest(metric: Metric, statistic: Statistic, period_seconds: u64, now: Millis) -> Self {
        let end_ms = metric.complete_until(now.0);
        Self { metric, statistic, period_seconds, periods: 1, end_ms }
    }

    /// Returns the task that runs this query.
    pub fn into_task(self, name: String) -> BackgroundTask {
        READ_METRIC.task(name, &ProjectMetricQuery { query: self, project: String::new() })
    }
}

/// The input of [`READ_METRIC`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProjectMetricQuery {
    /// The query to run.
    #[serde(flatten)]
    pub query: MetricQuery,
    /// The project whose permissions apply. Filled in by the leader.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
}
