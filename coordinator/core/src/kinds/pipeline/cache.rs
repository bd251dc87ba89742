//! The step cache: input and output types of the tasks that look up and store step results.
//! `inputs.rs` defines what a cache key covers.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::RecordRef;
use api::spec::buckets::SelectionRule;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use super::definition::{CachePolicy, StepAction};
use super::expression::RunContext;
use super::record::{DataLocation, StepInputs, StepStatus};
use crate::kinds::task::TaskType;

/// The task that finds cached step results.
pub static CACHE_LOOKUP_TASK: TaskType<CacheLookup, Vec<LookupResult>> =
    TaskType::light("look into the cache");
/// The task that caches a step result. If the result is not stored, the output says why.
pub static CACHE_STORE_TASK: TaskType<CacheStoreRequest, Option<String>> =
    TaskType::light("cache the result of a step");
/// The task that reads a value from a JSON property file.
pub static READ_PROPERTY_FILE_TASK: TaskType<super::expression::FileValueRef, Value> =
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
pub(super) fn output_locations(properties: &Value) -> Vec<DataLocation> {
    let string_at = |pointer: &str| properties.pointer(pointer).and_then(Value::as_str);
    let processing_outputs =
        properties["ProcessingOutputConfig"]["Outputs"].as_array().into_iter().flatten();
    let processing_outputs = processing_outputs.map(|output| output["S3Output"]["S3Uri"].as_str());

    // The checkpoint location counts too, because a job resumes from the checkpoints that it finds
    // there.
    let other_outputs = [
        "/ModelArtifacts/S3ModelArtifacts",
        "/BestCandidate/InferenceContainers/0/ModelDataUrl",
        "/TransformOutput/S3OutputPath",
        "/CheckpointConfig/S3Uri",
    ]
    .map(string_at);
    let tuning_output = string_at("/TrainingJobDefinition/OutputDataConfig/S3OutputPath")
        .zip(string_at("/BestTrainingJob/TrainingJobName"))
        .map(|(folder, job)| format!("{}/{job}/output/", folder.trim_end_matches('/')));

    let bucket_uris =
        processing_outputs.chain(other_outputs).flatten().map(str::to_owned).chain(tuning_output);
    let locations = bucket_uris.map(|uri| (uri, Some(SelectionRule::Prefix)));
    let locations = locations.chain(string_at("/output").map(|uri| (uri.to_owned(), None)));
    locations.map(|(uri, rule)| DataLocation { uri, rule, ..DataLocation::default() }).collect()
}

/// A request for the cached results of several steps. After a hit, the task continues with that
/// step's dependents.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CacheLookup {
    /// The pipeline that owns the cache.
    pub pipeline: Name,
    /// The project's cache subfolder, including a slash, or empty for the default project. Set by
    /// the leader.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "part")]
    pub project_prefix: String,
    /// The id of the run.
    pub run: String,
    /// The run's values, for resolving expressions.
    pub context: RunContext,
    /// The dependencies of `steps` that have already succeeded.
    #[serde(rename = "before")]
    pub dependencies: BTreeMap<String, StepStatus>,
    /// The steps to look up, in dependency order.
    pub steps: Vec<CacheCandidate>,
    /// The paths that do not count as code in a cache key; see
    /// [`PipelineDefinition`](super::PipelineDefinition).
    #[serde(rename = "not_code")]
    pub non_code_paths: Vec<String>,
    /// The pipeline definition's `shell` variables.
    pub shell: BTreeMap<String, String>,
    /// The pipeline definition's output URI.
    pub outputs: Option<String>,
    /// Whether to treat every lookup as a miss.
    #[serde(rename = "is_fresh")]
    pub bypass_cache: bool,
    /// The current time, used to expire old results.
    pub now_ms: u64,
}

/// A step whose result may be cached.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CacheCandidate {
    /// The step's name. An `each` step runs once per list element, and each element has its own
    /// name.
    pub name: String,
    /// The steps that must have succeeded.
    pub after: Vec<String>,
    /// The steps in `after` that no expression refers to.
    #[serde(rename = "only_after")]
    pub ordering_only: Vec<String>,
    /// The [`StepAction`], with expressions still unresolved.
    pub action: Value,
    /// For a SageMaker request, what its model and model group names resolve to, or why they could
    /// not be resolved.
    #[serde(rename = "meant")]
    pub resolved_names: Result<Vec<Value>, String>,
    /// The list element, for an `each` step.
    pub item: Option<Value>,
    /// The step's cache policy.
    pub cache: CachePolicy,
}

/// The outcome of a cache lookup for one step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LookupResult {
    /// The step's name.
    pub name: String,
    /// The step's inputs. `None` if they are unknown, in which case the result will not be cached.
    pub inputs: Option<StepInputs>,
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
    pub record: RecordRef,
    /// The inputs that the result depends on.
    pub inputs: StepInputs,
    /// The data that the step wrote.
    pub outputs: Vec<DataLocation>,
    /// The properties that later steps read.
    pub properties: Value,
    /// The warnings of the step, which still apply to its result.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A request to cache a step result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CacheStoreRequest {
    /// The pipeline that owns the cache.
    pub pipeline: Name,
    /// See [`CacheLookup`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "part")]
    pub project_prefix: String,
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
    pub(super) fn creates_record(json: &RawValue) -> bool {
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
