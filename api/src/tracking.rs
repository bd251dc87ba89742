//! What is known about a run besides its specification: what programs have logged, and what the hosts have found.
//!
//! A *run* is a job, a command, or a record of the kind `run`, which stands for a program outside the cluster. All three
//! have this in `status.tracking`. The points of their metrics are in the store.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::job::KIND_JOB;
use crate::records::phase::Phase;
use crate::spec::command::KIND_COMMAND;

/// Kind of the runs of programs outside the cluster. No workload has the id of one.
pub const KIND_RUN: &str = "run";
/// Kind of the groups of runs.
pub const KIND_EXPERIMENT: &str = "experiment";
/// Kind of the models that MLflow's clients log.
pub const KIND_LOGGED_MODEL: &str = "logged-model";
/// The kinds whose records are runs.
pub const RUN_KINDS: [&str; 3] = [KIND_JOB, KIND_COMMAND, KIND_RUN];
/// The id of the experiment of runs that name none, as in MLflow.
pub const DEFAULT_EXPERIMENT: &str = "0";
/// Used in requests for a run of any kind; no record has it.
pub const KIND_ANY_RUN: &str = "any-run";
/// The tag with which MLflow names a run. No record has it: it sets [`Tracking::title`].
pub const TITLE_TAG: &str = "mlflow.runName";
/// Most logged metrics of one run. With the next limit, their last values always fit into its record.
pub const METRICS_MAX: usize = 5_000;
/// Largest size of their names together.
pub const METRIC_NAMES_BYTES_MAX: usize = 256 << 10;

/// What has been logged for a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tracking {
    /// The id of its experiment; absent: [`DEFAULT_EXPERIMENT`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub experiment: Option<String>,
    /// The name that a program has given it. It can be any text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// Parameters besides those in its specification.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// Of each logged metric, the point with the largest step, time and value.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, Measured>,
    /// Its data.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub datasets: Vec<Dataset>,
    /// The logged models that it has read or made.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub models: Vec<ModelLink>,
    /// Whether a user has deleted it with MLflow. Lists hide it until it is restored.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_discarded: bool,
    /// What one front must remember and no other one reads, by a name that begins with that of the front.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, Value>,
}

impl Tracking {
    /// Whether nothing was logged.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A value of a metric. JSON has it as `[step, time, value]`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "(i64, i64, Number)", into = "(i64, i64, Number)")]
pub struct Measured {
    /// Its step. MLflow allows negative ones.
    pub step: i64,
    /// Milliseconds since the Unix epoch, by the clock of the program.
    pub time_ms: i64,
    /// The value.
    pub value: Number,
}

impl Measured {
    /// By step, time and value. The largest point of a metric is its last value.
    pub fn order(&self, other: &Self) -> Ordering {
        let by_value = || self.value.0.total_cmp(&other.value.0);
        (self.step, self.time_ms).cmp(&(other.step, other.time_ms)).then_with(by_value)
    }

    /// Whether it replaces the other one as the last value.
    pub fn is_after(&self, other: &Self) -> bool {
        self.order(other).is_gt()
    }
}

impl From<(i64, i64, Number)> for Measured {
    fn from((step, time_ms, value): (i64, i64, Number)) -> Self {
        Self { step, time_ms, value }
    }
}

impl From<Measured> for (i64, i64, Number) {
    fn from(Measured { step, time_ms, value }: Measured) -> Self {
        (step, time_ms, value)
    }
}

/// A number that can be NaN or infinite. JSON then has it as `"NaN"`, `"Infinity"` or `"-Infinity"`. NaN equals itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct Number(pub f64);

impl PartialEq for Number {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0 || (self.0.is_nan() && other.0.is_nan())
    }
}

impl Serialize for Number {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            f64::INFINITY => serializer.serialize_str("Infinity"),
            f64::NEG_INFINITY => serializer.serialize_str("-Infinity"),
            value if value.is_nan() => serializer.serialize_str("NaN"),
            value => serializer.serialize_f64(value),
        }
    }
}

impl<'de> Deserialize<'de> for Number {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let found = Value::deserialize(deserializer)?;
        let number = found.as_f64().or_else(|| found.as_str()?.parse().ok());
        let wrong = || format!("found {:.40}, expected a number", found.to_string());
        number.map(Self).ok_or_else(|| serde::de::Error::custom(wrong()))
    }
}

/// A point that a program logs for a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LoggedPoint {
    /// The name of its metric.
    pub metric: String,
    /// Its step, time and value.
    pub measured: Measured,
}

/// Data that a run has used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Dataset {
    /// The name of the channel, or that which a program has chosen.
    pub name: String,
    /// Changes with the content.
    pub digest: String,
    /// How `source` is to be read, such as `local` or `s3`.
    pub source_type: String,
    /// Where the data are.
    pub source: String,
    /// Their columns and types, in the form of the program.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<String>,
    /// Figures such as their size, in the form of the program.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
    /// How they were used, such as `mlflow.data.context = train`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
}

/// A logged model that a run has read or made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelLink {
    /// Its id.
    pub model: String,
    /// The step at which the run made it; absent: the run has read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<i64>,
}

/// Changes of a run, which are made together or not at all.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Log {
    /// The id of the run.
    pub run: String,
    /// Creates a record of the kind `run` with this id: 32 random hexadecimal digits.
    pub creates: bool,
    /// A second name of the new run. It is refused if another run has it.
    pub alias: Option<String>,
    /// Moves it to the experiment with this id.
    pub experiment: Option<String>,
    /// Its new name.
    pub title: Option<String>,
    /// Its new state. The cluster alone decides that of a workload, and its times.
    pub phase: Option<Phase>,
    /// When it began.
    pub started_ms: Option<u64>,
    /// When it ended.
    pub ended_ms: Option<u64>,
    /// New parameters. Another value for one that was logged before is refused.
    pub parameters: BTreeMap<String, String>,
    /// Replaces logged parameters instead, as SageMaker does.
    pub replaces_parameters: bool,
    /// Logged parameters that are removed first.
    pub removed_parameters: Vec<String>,
    /// Tags that are set, or removed if they have no value.
    pub tags: BTreeMap<String, Option<String>>,
    /// More data.
    pub datasets: Vec<Dataset>,
    /// More models.
    pub models: Vec<ModelLink>,
    /// Hides or restores it.
    pub is_discarded: Option<bool>,
    /// Details that are set, or removed if they are `null`.
    pub details: BTreeMap<String, Value>,
    /// The request is refused unless these details have these values; `null`: absent.
    pub expects: BTreeMap<String, Value>,
}

/// Changes of an experiment, which are made together or not at all.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ExperimentEdit {
    /// Its id; absent: a new one is created.
    pub id: Option<String>,
    /// Its new name. It is refused if another experiment has it.
    pub title: Option<String>,
    /// Where MLflow's clients store the artifacts of its runs.
    pub artifact_location: Option<String>,
    /// Tags that are set, or removed if they have no value.
    pub tags: BTreeMap<String, Option<String>>,
    /// Hides or restores it, with its runs.
    pub is_discarded: Option<bool>,
    /// As in [`Log`].
    pub details: BTreeMap<String, Value>,
    /// As in [`Log`].
    pub expects: BTreeMap<String, Value>,
}
