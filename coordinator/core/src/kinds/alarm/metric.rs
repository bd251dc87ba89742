//! Names a metric as CloudWatch does, and asks for its values. `frontends/client/src/statistics` reads them.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::decision::{Millis, Task};
use crate::kinds::task::TaskType;
use crate::text::quoted;

/// Reads the periods, the oldest first.
pub static READ: TaskType<ProjectReading, Vec<Option<Datapoint>>> =
    TaskType::light("read a metric");

/// The limits of CloudWatch.
const DIMENSIONS_MAX: usize = 30;
const NAME_CHARS_MAX: usize = 255;
const VALUE_CHARS_MAX: usize = 1_024;
/// Points of workers and gateways are in the store within this time. A newer period would seem quieter than it was.
const LAG_MS: u64 = 8_000;

/// A metric of the cluster, or one that a user sends.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Metric {
    /// Such as `AWS/SageMaker`.
    pub namespace: String,
    /// Such as `ModelLatency`.
    pub name: String,
    /// Such as `EndpointName = digits`.
    #[serde(default)]
    pub dimensions: BTreeMap<String, String>,
    /// Only values in this unit count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<String>,
}

/// What the dimensions of a metric name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner<'a> {
    /// A job, a command or another run.
    Job(&'a str),
    /// A process of a job, as `JOB/algo-1`.
    Host(&'a str),
    /// An endpoint.
    Endpoint(&'a str),
    /// Nothing that the cluster measures: a user sends its values.
    User,
}

impl Metric {
    /// The namespace of the requests of endpoints.
    pub const REQUESTS: &str = "AWS/SageMaker";
    /// That of their replicas.
    pub const INSTANCES: &str = "/aws/sagemaker/Endpoints";
    /// That of training jobs and other runs.
    pub const TRAINING: &str = "/aws/sagemaker/TrainingJobs";
    /// That of processing jobs.
    pub const PROCESSING: &str = "/aws/sagemaker/ProcessingJobs";
    /// The dimension of a run.
    pub const JOB: &str = "TrainingJobName";
    /// The dimension of one of its processes.
    pub const HOST: &str = "Host";
    /// The dimension of an endpoint.
    pub const ENDPOINT: &str = "EndpointName";
    /// That of an inference component, which is an endpoint, too.
    pub const COMPONENT: &str = "InferenceComponentName";
    /// The dimension of one of its variants.
    pub const VARIANT: &str = "VariantName";
    /// The dimension of the replicas that serve one of its configurations.
    pub const CONFIG: &str = "EndpointConfigName";

    /// A metric in any unit.
    pub fn new(namespace: &str, name: &str, dimensions: &[(&str, &str)]) -> Self {
        let dimensions = dimensions.iter().map(|&(name, value)| (name.into(), value.into()));
        let (namespace, name) = (namespace.to_owned(), name.to_owned());
        Self { namespace, name, dimensions: dimensions.collect(), unit: None }
    }

    /// The value of a dimension.
    pub fn dimension(&self, name: &str) -> Option<&str> {
        self.dimensions.get(name).map(String::as_str)
    }

    /// Who measures it.
    pub fn owner(&self) -> Owner<'_> {
        let namespace = self.namespace.to_lowercase();
        let own = self.dimension(Self::JOB).map(Owner::Job);
        let own = own.or_else(|| self.dimension(Self::HOST).map(Owner::Host));
        let endpoint = self.dimension(Self::COMPONENT).or(self.dimension(Self::ENDPOINT));
        let own = own.or(endpoint.map(Owner::Endpoint));
        own.filter(|_| namespace.trim_start_matches('/').starts_with("aws/sagemaker"))
            .unwrap_or(Owner::User)
    }

    /// Checks its names. The error is a message for the user.
    pub fn check(&self) -> Result<(), String> {
        if self.dimensions.len() > DIMENSIONS_MAX {
            let found = self.dimensions.len();
            return Err(format!("found {found} dimensions, expected at most {DIMENSIONS_MAX}"));
        }
        let names = [("namespace", &self.namespace), ("name of a metric", &self.name)].into_iter();
        let names = names.chain(self.unit.iter().map(|unit| ("unit", unit)));
        let names = names.chain(self.dimensions.keys().map(|name| ("name of a dimension", name)));
        let values = self.dimensions.values().map(|it| ("value of a dimension", it));
        let values = values.map(|text| (text, VALUE_CHARS_MAX));
        for ((what, text), most) in names.map(|text| (text, NAME_CHARS_MAX)).chain(values) {
            if !(1..=most).contains(&text.chars().count()) || text.contains(char::is_control) {
                let found = quoted(text);
                return Err(format!(
                    "{found} is no {what}: expected 1 to {most} printable characters"
                ));
            }
        }
        // Otherwise the values of the whole endpoint would pass for those of a part.
        let known = [Self::ENDPOINT, Self::VARIANT, Self::CONFIG];
        let is_known = |name: &str| known.contains(&name) || name == Self::COMPONENT;
        let other = self.dimensions.keys().find(|name| !is_known(name));
        if let (Owner::Endpoint(_), Some(other)) = (self.owner(), other) {
            let (found, known) = (quoted(other), known.join(", "));
            return Err(format!("endpoints have no dimension {found} here: expected {known}"));
        }
        let is_own = [Self::REQUESTS, Self::INSTANCES, Self::TRAINING, Self::PROCESSING]
            .contains(&self.namespace.as_str());
        match is_own && self.owner() == Owner::User {
            true => Err(format!(
                "only metrics with the dimension {}, {} or {} are available here",
                Self::JOB,
                Self::HOST,
                Self::ENDPOINT
            )),
            false => Ok(()),
        }
    }

    /// One of its values for people. SageMaker measures durations in microseconds.
    pub fn shown(&self, value: f64) -> String {
        let is_time = self.namespace == Self::REQUESTS
            && (self.name.ends_with("Latency") || self.name.ends_with("Time"));
        let (value, unit) = if is_time { (value / 1e3, " ms") } else { (value, "") };
        let text = api::shown::metric(value);
        let has_zeros = text.contains('.') && !text.contains('e');
        format!(
            "{}{unit}",
            if has_zeros { text.trim_end_matches('0').trim_end_matches('.') } else { &text }
        )
    }

    /// The id of the run that has the values that the users of a project send to its namespace.
    pub fn run_id(&self, project: &str) -> String {
        let name = api::records::place(project, &format!("metrics of {}", self.namespace));
        api::hex(&Sha256::digest(name)[..16])
    }

    /// The time up to which its values are complete.
    pub fn known_until(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(if self.owner() == Owner::User { 0 } else { LAG_MS })
    }
}

/// "ModelLatency of digits, AllTraffic".
impl fmt::Display for Metric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let values: Vec<&str> = self.dimensions.values().map(String::as_str).collect();
        match values.is_empty() {
            true => write!(f, "{}", self.name),
            false => write!(f, "{} of {}", self.name, values.join(", ")),
        }
    }
}

/// What is computed from the samples of a period.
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
        let plain = name.to_lowercase();
        let percent = plain.strip_prefix('p').and_then(|percent| percent.parse().ok());
        Ok(match (plain.as_str(), percent) {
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
            plain => write!(f, "{plain:?}"),
        }
    }
}

api::written_as_text!(Statistic);

/// Asks for a statistic of periods that follow each other.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Reading {
    /// The metric.
    pub metric: Metric,
    /// The statistic.
    pub statistic: Statistic,
    /// The length of a period.
    pub period_seconds: u64,
    /// Their number.
    pub periods: u32,
    /// When the last one ends.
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

impl Reading {
    /// The newest period whose values are complete.
    pub fn latest(metric: Metric, statistic: Statistic, period_seconds: u64, now: Millis) -> Self {
        let end_ms = metric.known_until(now.0);
        Self { metric, statistic, period_seconds, periods: 1, end_ms }
    }

    /// The task that reads them.
    pub fn task(self, name: String) -> Task {
        READ.task(name, &ProjectReading { reading: self, project: String::new() })
    }
}

/// The input of [`READ`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProjectReading {
    /// What is read.
    #[serde(flatten)]
    pub reading: Reading,
    /// With whose rights. The leader fills it in.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub project: String,
}
