//! Experiment tracking data about a run: what its programs have logged, and what its hosts have
//! detected.
//!
//! A *run* is a training job, a command (a user's own program on the cluster), or a program outside
//! the cluster. The last of these has the record kind (type) `run`. All three keep this data in
//! `status.tracking`. Their metric points are in the object store.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::job::KIND_JOB;
use crate::records::phase::Phase;
use crate::spec::command::KIND_COMMAND;

/// The record kind of runs outside the cluster. Their ids never collide with workload ids.
pub const KIND_RUN: &str = "run";
/// The record kind of experiments, which group runs.
pub const KIND_EXPERIMENT: &str = "experiment";
/// Kind of the models that MLflow's clients log.
pub const KIND_LOGGED_MODEL: &str = "logged-model";
/// The kinds whose records are runs.
pub const RUN_KINDS: [&str; 3] = [KIND_JOB, KIND_COMMAND, KIND_RUN];
/// The id of the experiment for runs that specify none, as in MLflow.
pub const DEFAULT_EXPERIMENT: &str = "0";
/// The kind that requests use to mean any run; no record has this kind.
pub const KIND_ANY_RUN: &str = "any-run";
/// The tag with which MLflow names a run. It sets [`RunTracking::title`] instead of being stored as
/// a tag.
pub const TITLE_TAG: &str = "mlflow.runName";
/// Maximum number of logged metrics per run. Together with `MAX_METRIC_NAMES_BYTES`, this ensures
/// that the metrics' last values fit in the run's record.
pub const MAX_METRICS: usize = 5_000;
/// Maximum total size of a run's metric names.
pub const MAX_METRIC_NAMES_BYTES: usize = 256 << 10;

/// The data logged for a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunTracking {
    /// The experiment's id. `None` means [`DEFAULT_EXPERIMENT`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub experiment: Option<String>,
    /// The display name that a program gave the run, which can be any string.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// Logged parameters, in addition to those in the run's spec.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// The latest point of each logged metric, ordered by step, time and value.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, Measurement>,
    /// The datasets that the run used.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub datasets: Vec<Dataset>,
    /// The logged models that the run read or produced.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub models: Vec<ModelLink>,
    /// Whether a user has deleted the run through MLflow. Lists hide it until it is restored.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_discarded: bool,
    /// Data private to one frontend, such as the MLflow or SageMaker API. Each key starts with that
    /// frontend's name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, Value>,
}

impl RunTracking {
    /// Returns whether nothing was logged.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// One value of a metric, serialized as `[step, time, value]`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "(i64, i64, Number)", into = "(i64, i64, Number)")]
pub struct Measurement {
    /// The step. MLflow allows negative ones.
    pub step: i64,
    /// Milliseconds since the Unix epoch, by the clock of the program.
    pub time_ms: i64,
    /// The value.
    pub value: Number,
}

impl Measurement {
    /// Compares by step, then time, then value. A metric's greatest point counts as its last value.
    pub fn cmp_recency(&self, other: &Self) -> Ordering {
        let by_value = || self.value.0.total_cmp(&other.value.0);
        (self.step, self.time_ms).cmp(&(other.step, other.time_ms)).then_with(by_value)
    }

    /// Returns whether this point supersedes `other` as the last value.
    pub fn is_after(&self, other: &Self) -> bool {
        self.cmp_recency(other).is_gt()
    }
}

impl From<(i64, i64, Number)> for Measurement {
    fn from((step, time_ms, value): (i64, i64, Number)) -> Self {
        Self { step, time_ms, value }
    }
}

impl From<Measurement> for (i64, i64, Number) {
    fn from(Measurement { step, time_ms, value }: Measurement) -> Self {
        (step, time_ms, value)
    }
}

/// A number that may be NaN or infinite, which JSON encodes as `"NaN"`, `"Infinity"` or
/// `"-Infinity"`. NaN equals itself.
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
        let json = Value::deserialize(deserializer)?;
        let number = json.as_f64().or_else(|| json.as_str()?.parse().ok());
        let error_message = || format!("found {:.40}, expected a number", json.to_string());
        number.map(Self).ok_or_else(|| serde::de::Error::custom(error_message()))
    }
}

/// A point that a program logs for a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LoggedPoint {
    /// The metric's name.
    pub metric: String,
    /// The step, time and value.
    #[serde(rename = "measured")]
    pub measurement: Measurement,
}

/// Data that a run has used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Dataset {
    /// The channel's name, or a name chosen by the program.
    pub name: String,
    /// A digest that changes with the content.
    pub digest: String,
    /// How `source` is to be read, such as `local` or `s3`.
    pub source_type: String,
    /// The location of the data.
    pub source: String,
    /// The columns and types, in the program's own format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<String>,
    /// Statistics such as the size, in the program's own format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
    /// How the dataset was used, such as `mlflow.data.context = train`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, String>,
}

/// A logged model that a run has read or produced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelLink {
    /// The logged model's id.
    pub model: String,
    /// The step at which the run produced the model. `None` if the run only read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<i64>,
}

/// Changes to a run, applied atomically.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RunEdit {
    /// The id of the run.
    pub run: String,
    /// Whether to create a record of the kind `run` with this id, which is 32 random hexadecimal
    /// digits.
    #[serde(rename = "creates")]
    pub create_run: bool,
    /// A second name for the new run. The request is rejected if another run has this alias.
    pub alias: Option<String>,
    /// The id of an experiment to move the run to.
    pub experiment: Option<String>,
    /// The run's new display name.
    pub title: Option<String>,
    /// The run's new phase. For a workload, only the cluster sets the phase and the times.
    pub phase: Option<Phase>,
    /// When the run started.
    pub started_ms: Option<u64>,
    /// When the run ended.
    pub ended_ms: Option<u64>,
    /// New parameters. A different value for an already logged parameter is rejected.
    pub parameters: BTreeMap<String, String>,
    /// Whether to overwrite logged parameters instead, as SageMaker does.
    pub replaces_parameters: bool,
    /// Logged parameters that are removed first.
    pub removed_parameters: Vec<String>,
    /// Tags that are set, or removed if they have no value.
    pub tags: BTreeMap<String, Option<String>>,
    /// Datasets to add.
    pub datasets: Vec<Dataset>,
    /// Model links to add.
    pub models: Vec<ModelLink>,
    /// Hides or restores the run.
    pub is_discarded: Option<bool>,
    /// Details that are set, or removed if they are `null`.
    pub details: BTreeMap<String, Value>,
    /// The request is rejected unless these details have these values, where `null` means unset.
    #[serde(rename = "expects")]
    pub expected_details: BTreeMap<String, Value>,
}

/// Changes to an experiment, applied atomically.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ExperimentEdit {
    /// The experiment's id. With `None`, a new experiment is created.
    pub id: Option<String>,
    /// The new name, which is rejected if another experiment has it.
    pub title: Option<String>,
    /// Where MLflow's clients store the artifacts of its runs.
    pub artifact_location: Option<String>,
    /// Tags that are set, or removed if they have no value.
    pub tags: BTreeMap<String, Option<String>>,
    /// Hides or restores the experiment and its runs.
    pub is_discarded: Option<bool>,
    /// As in [`RunEdit`].
    pub details: BTreeMap<String, Value>,
    /// As in [`RunEdit`].
    #[serde(rename = "expects")]
    pub expected_details: BTreeMap<String, Value>,
}
