//! The cache of steps: what a result depends on, and the messages of the tasks that read content and keep results.
//!
//! A key covers the settings of a step and the content of its code and data, but not where those are. So a step is
//! cached also if the step before it has run again and has written the same files.

use std::collections::BTreeMap;

use api::ids::Name;
use api::records::Reference;
use api::spec::buckets::Rule;
use api::spec::command::SourceId;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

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

/// Members that say where results go. Their content is no input.
const OUTPUTS: [&str; 9] = [
    "output",
    "CheckpointConfig",
    "DataCaptureConfig",
    "DebugHookConfig",
    "OutputDataConfig",
    "ProcessingOutputConfig",
    "ProfilerConfig",
    "S3OutputPath",
    "TransformOutput",
];
/// The hyperparameter of SageMaker's SDK that does the same.
const OUTPUT_PARAMETER: &str = "sagemaker_s3_output";
/// Members of a job or a command that have no effect on its results.
const LABELS: [&str; 6] = ["name", "tags", "origin", "folder", "experiment", "shell"];
/// The same for a request.
const REQUEST_LABELS: [&str; 2] = ["Tags", "ExperimentConfig"];
/// Members whose keys are the user's.
const MAPS: [&str; 8] = [
    "channels",
    "environment",
    "hyperparameters",
    "metrics",
    "space",
    "Environment",
    "HyperParameters",
    "StaticHyperParameters",
];

/// The folder in the store with the cache of a pipeline.
pub fn cache_folder(pipeline: &Name) -> String {
    format!("pipelines/{pipeline}/cache")
}

/// The folder in the store with a folder for the outputs of each run.
pub fn runs_folder(pipeline: &Name) -> String {
    format!("pipelines/{pipeline}/runs")
}

impl Inputs {
    /// Those of a step whose expressions are resolved, still without the digests of code and data.
    pub fn of(step: &Candidate, mut action: Value, lookup: &Lookup) -> Self {
        let rule = action.get("request").map(|_| Rule::Prefix);
        let mut inputs = Self::default();
        inputs.take(&mut action, rule, false, &lookup.run);
        let name = step.name.split('[').next();
        inputs.settings = digest(&json!([name, step.item, action, lookup.environment]));
        inputs
    }

    /// Takes the addresses and the source out of a value, and removes what has no effect.
    fn take(&mut self, value: &mut Value, rule: Option<Rule>, is_map: bool, run: &str) {
        match value {
            Value::String(text) => {
                // SageMaker's SDK passes hyperparameters in quotes.
                let uri = text.trim_matches('"');
                if uri.starts_with("s3://") || uri.starts_with("file:///") {
                    self.data.push(Data { uri: uri.to_owned(), rule, digest: String::new() });
                    *value = json!({ "data": self.data.len() });
                }
            }
            Value::Array(all) => all.iter_mut().for_each(|it| self.take(it, rule, false, run)),
            Value::Object(members) => {
                members.retain(|name, _| is_map || !REQUEST_LABELS.contains(&name.as_str()));
                if !is_map && (members.contains_key("argv") || members.contains_key("algorithm")) {
                    members.retain(|name, _| !LABELS.contains(&name.as_str()));
                    let source = members.remove("source").map(SourceId::deserialize);
                    self.source = source.and_then(Result::ok).or(self.source.take());
                    // They are encrypted anew each time.
                    let secrets = members.get_mut("secrets").and_then(Value::as_object_mut);
                    secrets.into_iter().flatten().for_each(|(_, secret)| *secret = Value::Null);
                }
                let is_manifest = members.get("S3DataType").is_some_and(|it| it == "ManifestFile");
                let rule = if is_manifest { Some(Rule::Manifest) } else { rule };
                for (name, inner) in members {
                    match name == OUTPUT_PARAMETER || (!is_map && OUTPUTS.contains(&name.as_str()))
                    {
                        // SageMaker's SDK puts the id of the run into these addresses by itself.
                        true if rule.is_some() => {
                            *inner = inner.to_string().replace(run, "").into();
                        }
                        true => {}
                        false => self.take(inner, rule, MAPS.contains(&name.as_str()), run),
                    }
                }
            }
            _ => {}
        }
    }

    /// The name of its entry.
    pub fn key(&self) -> String {
        let data: Vec<_> = self.data.iter().map(|data| &data.digest).collect();
        digest(&json!([self.settings, self.code, data]))
    }
}

/// 32 hexadecimal digits.
pub fn digest(value: &Value) -> String {
    blake3::hash(value.to_string().as_bytes()).to_hex()[..32].to_owned()
}

/// The names of the models that a resolved action uses.
pub(super) fn models_in(value: &Value) -> Vec<&str> {
    match value {
        Value::Array(all) => all.iter().flat_map(models_in).collect(),
        Value::Object(members) => {
            let members = members.iter().filter(|(name, _)| !MAPS.contains(&name.as_str()));
            let named = members.flat_map(|(name, inner)| match (name.as_str(), inner.as_str()) {
                ("model" | "from" | "ModelName", Some(model)) => vec![model],
                _ => models_in(inner),
            });
            named.collect()
        }
        _ => Vec::new(),
    }
}

/// Where a step with these properties has written files, still without their digests.
pub(super) fn outputs(properties: &Value) -> Vec<Data> {
    let at = |pointer: &str| properties.pointer(pointer).and_then(Value::as_str);
    let processed =
        properties["ProcessingOutputConfig"]["Outputs"].as_array().into_iter().flatten();
    let processed = processed.map(|output| output["S3Output"]["S3Uri"].as_str());
    let others = ["/ModelArtifacts/S3ModelArtifacts", "/TransformOutput/S3OutputPath"].map(at);
    let tuned = at("/TrainingJobDefinition/OutputDataConfig/S3OutputPath")
        .zip(at("/BestTrainingJob/TrainingJobName"))
        .map(|(folder, job)| format!("{}/{job}/output/", folder.trim_end_matches('/')));
    let in_buckets = processed.chain(others).flatten().map(str::to_owned).chain(tuned);
    let all = in_buckets.map(|uri| (uri, Some(Rule::Prefix)));
    let all = all.chain(at("/output").map(|uri| (uri.to_owned(), None)));
    all.map(|(uri, rule)| Data { uri, rule, digest: String::new() }).collect()
}

/// Asks for the results of several steps. After a hit, the task goes on with the steps behind it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Lookup {
    /// Whose cache it is.
    pub pipeline: Name,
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
    /// The Python environment of the shell from which the pipeline was saved.
    pub environment: Vec<String>,
    /// Nothing is a hit.
    pub is_fresh: bool,
    /// For results that expire.
    pub now_ms: u64,
    /// Whose property files it may read. The leader fills it in while roles are on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<api::protocol::tenant::Tenant>,
}

/// A step whose result may be cached.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Candidate {
    /// Its name, or that of an element.
    pub name: String,
    /// The steps that must have succeeded.
    pub after: Vec<String>,
    /// A [`StepAction`] with its expressions.
    pub action: Value,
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
