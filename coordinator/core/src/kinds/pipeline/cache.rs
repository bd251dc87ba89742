//! The cache of steps: the messages of the tasks that read content and keep results. `inputs.rs` says what a key covers.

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

/// Finds the steps whose results are in the cache.
pub static LOOK_UP: TaskType<Lookup, Vec<Found>> = TaskType::light("look into the cache");
/// Puts a result into the cache. Its output says why the result is not kept, if so.
pub static KEEP: TaskType<Keep, Option<String>> = TaskType::light("cache the result of a step");
/// Reads a value in a JSON file.
pub static READ: TaskType<super::expression::InFile, Value> =
    TaskType::light("read a property file");

/// The folder in the store with the cache of a pipeline.
pub fn cache_folder(pipeline: &Name) -> String {
    format!("pipelines/{pipeline}/cache")
}

/// The folder in the store with a folder for the outputs of each run.
pub fn runs_folder(pipeline: &Name) -> String {
    format!("pipelines/{pipeline}/runs")
}

/// 32 hexadecimal digits.
pub fn digest(value: &Value) -> String {
    blake3::hash(value.to_string().as_bytes()).to_hex()[..32].to_owned()
}

/// Where a step with these properties has written files, still without their digests.
pub(super) fn outputs(properties: &Value) -> Vec<Data> {
    let at = |pointer: &str| properties.pointer(pointer).and_then(Value::as_str);
    let processed =
        properties["ProcessingOutputConfig"]["Outputs"].as_array().into_iter().flatten();
    let processed = processed.map(|output| output["S3Output"]["S3Uri"].as_str());
    // A job also begins with the checkpoints that it finds there.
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

/// Asks for the results of several steps. After a hit, the task goes on with the steps behind it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Lookup {
    /// Whose cache it is.
    pub pipeline: Name,
    /// The subfolder of the run's project in it, with a slash; empty for the default project. The leader fills it in.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub part: String,
    /// The id of the run.
    pub run: String,
    /// Its values.
    pub context: Context,
    /// The steps that these wait for, as far as they have succeeded.
    pub before: BTreeMap<String, StepStatus>,
    /// Each after those that it waits for.
    pub steps: Vec<Candidate>,
    /// See [`Definition`](super::Definition).
    pub not_code: Vec<String>,
    /// The same.
    pub shell: BTreeMap<String, String>,
    /// The same.
    pub outputs: Option<String>,
    /// Nothing is a hit.
    pub is_fresh: bool,
    /// For results that expire.
    pub now_ms: u64,
}

/// A step whose result may be cached.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Candidate {
    /// Its name, or that of an element.
    pub name: String,
    /// The steps that must have succeeded.
    pub after: Vec<String>,
    /// Those of them that none of its expressions names.
    pub only_after: Vec<String>,
    /// A [`StepAction`] with its expressions.
    pub action: Value,
    /// What the names of models and groups in a request mean, or why that is not known.
    pub meant: Result<Vec<Value>, String>,
    /// Its element of a list.
    pub item: Option<Value>,
    /// Its rules.
    pub cache: Cache,
}

/// What the cache has for a step.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Found {
    /// The step.
    pub name: String,
    /// Absent: they are not known, so its result will not be kept.
    pub inputs: Option<Inputs>,
    /// Its result, or why there is none.
    pub entry: Result<CacheEntry, String>,
}

/// A result in the cache.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CacheEntry {
    /// The run that has made it.
    pub run: String,
    /// When.
    pub time_ms: u64,
    /// The record of the step.
    pub record: Reference,
    /// What it depends on.
    pub inputs: Inputs,
    /// What it has written.
    pub outputs: Vec<Data>,
    /// What later steps read.
    pub properties: Value,
}

/// Asks to keep a result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Keep {
    /// Whose cache it is.
    pub pipeline: Name,
    /// As in [`Lookup`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub part: String,
    /// The step, or its element.
    pub step: String,
    /// Still without the digests of its outputs.
    pub entry: CacheEntry,
}

impl StepAction {
    /// Whether its record outlives the run.
    pub fn is_unowned(&self) -> bool {
        matches!(
            self,
            Self::Start { is_unowned: true, .. } | Self::Request { is_unowned: true, .. }
        )
    }

    /// Whether an action in JSON is `Start` or `Request`. Thousands may wait for room, so the rest is not decoded.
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
