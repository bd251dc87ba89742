//! The step cache: input and output types of the tasks that look up and store step results.
//! `inputs.rs` defines what a cache key covers.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::Reference;
use api::spec::buckets::Rule;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::definition::{Cache, StepAction};
use super::expression::Context;
use super::record::{Data, Inputs, StepStatus};
use crate::kinds::task::TaskType;

/// The task that finds cached step results.
pub static LOOK_UP: TaskType<Lookup, Vec<Found>> = TaskType::light("look into the cache");
/// The task that caches a step result. If the result is not stored, the output says why.
pub static KEEP: TaskType<Keep, Option<String>> = TaskType::light("cache the result of a step");
/// The task that reads a value from a JSON property file.
pub static READ: TaskType<super::expression::InFile, Value> =
    TaskType::light("read a property file");

/// Returns the store folder for a pipeline's cache.
pub fn cache_folder(pipeline: &Name) -> String {
    format!("pipelines/{pipeline}/cache")
}

/// Returns the store folder that holds one output folder per run.
pub fn runs_folder(pipeline: &Name) -> String {
    format!("pipelines/{pipeline}/runs")
}

/// Hashes a JSON value to 32 hexadecimal digits.
pub fn digest(value: &Value) -> String {
    blake3::hash(value.to_string().as_bytes()).to_hex()[..32].to_owned()
}

/// Returns the locations that a step with these properties wrote to. Digests are not filled in.
pub(super) fn outputs(properties: &Value) -> Vec<Data> {
    let at = |pointer: &str| properties.pointer(pointer).and_then(Value::as_str);
    let processed =
        properties["ProcessingOutputConfig"]["Outputs"].as_array().into_iter().flatten();
    let processed = processed.map(|output| output["S3Output"]["S3Uri"].as_str());

    // The checkpoint location counts too, because a job resumes from the checkpoints that it finds
    // there.
    let others = [
        "/ModelArtifacts/S3ModelArtifacts",
        "/BestCandidate/InferenceContainers/0/ModelDataUrl",
        "/TransformOutput/S3OutputPath",
        "/CheckpointConfig/S3Uri",
    ]
    .map(at);
    let tuned = at("/TrainingJobDefinition/OutputDataConfig/S3OutputPath")
        .zip(at("/BestTrainingJob/TrainingJobName"))
        .map(|(folder, job)| format!("{}/{job}/output/", folder.trim_end_matches('/')));

    let in_buckets = processed.chain(others).flatten().map(str::to_owned).chain(tuned);
    let all = in_buckets.map(|uri| (uri, Some(Rule::Prefix)));
    let all = all.chain(at("/output").map(|uri| (uri.to_owned(), None)));
    all.map(|(uri, rule)| Data { uri, rule, ..Data::default() }).collect()
}

/// A request for the cached results of several steps. After a hit, the task continues with that
/// step's dependents.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Lookup {
    /// The pipeline that owns the cache.
    pub pipeline: Name,
    /// The project's cache subfolder, including a slash, or empty for the default project. Set by
    /// the leader.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub part: String,
    /// The id of the run.
    pub run: String,
    /// The run's values, for resolving expressions.
    pub context: Context,
    /// The dependencies of `steps` that have already succeeded.
    pub before: BTreeMap<String, StepStatus>,
    /// The steps to look up, in dependency order.
    pub steps: Vec<Candidate>,
    /// See [`PipelineDefinition`](super::PipelineDefinition).
    pub not_code: Vec<String>,
    /// The pipeline definition's `shell` variables.
    pub shell: BTreeMap<String, String>,
    /// The pipeline definition's output URI.
    pub outputs: Option<String>,
    /// Whether to treat every lookup as a miss.
    pub is_fresh: bool,
    /// The current time, used to expire old results.
    pub now_ms: u64,
}

/// A step whose result may be cached.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Candidate {
    /// The name of the step, or of one element of an `each` step.
    pub name: String,
    /// The steps that must have succeeded.
    pub after: Vec<String>,
    /// The steps in `after` that no expression refers to.
    pub only_after: Vec<String>,
    /// The [`StepAction`], with expressions still unresolved.
    pub action: Value,
    /// The resolved model and group names of a request, or why they could not be resolved.
    pub meant: Result<Vec<Value>, String>,
    /// The list element, for an `each` step.
    pub item: Option<Value>,
    /// The step's cache policy.
    pub cache: Cache,
}

/// The outcome of a cache lookup for one step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Found {
    /// The step's name.
    pub name: String,
    /// The step's inputs. `None` if they are unknown, in which case the result will not be cached.
    pub inputs: Option<Inputs>,
    /// The cached result, or the reason for the miss.
    pub entry: Result<CacheEntry, String>,
}

/// A result in the cache.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CacheEntry {
    /// The run that produced the result.
    pub run: String,
    /// When the result was produced.
    pub time_ms: u64,
    /// The record of the step.
    pub record: Reference,
    /// The inputs that the result depends on.
    pub inputs: Inputs,
    /// The data that the step wrote.
    pub outputs: Vec<Data>,
    /// The properties that later steps read.
    pub properties: Value,
}

/// A request to cache a step result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Keep {
    /// The pipeline that owns the cache.
    pub pipeline: Name,
    /// See [`CacheLookup`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub part: String,
    /// The name of the step, or of one element of an `each` step.
    pub step: String,
    /// The entry to store, without its output digests yet.
    pub entry: CacheEntry,
}

impl StepAction {
    /// Returns whether the action's record outlives the run.
    pub fn is_unowned(&self) -> bool {
        matches!(
            self,
            Self::Start { is_unowned: true, .. } | Self::Request { is_unowned: true, .. }
        )
    }

    /// Returns whether a JSON action is `Start` or `Request`. Only the tag is decoded, because
    /// thousands of steps may be waiting to start.
    pub(super) fn has_record(json: &RawValue) -> bool {
        #[derive(Deserialize)]
        #[serde(rename_all = "kebab-case")]
        enum WithRecord {
            Start(IgnoredAny),
            Request(IgnoredAny),
        }
        serde_json::from_str::<WithRecord>(json.get()).is_ok()
    }

    pub(super) fn can_be_cached(&self) -> bool {
        matches!(self, Self::Start { .. } | Self::Request { .. }) && !self.is_unowned()
    }
}
