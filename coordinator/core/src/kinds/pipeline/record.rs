//! The records of pipelines and their runs.

use std::collections::BTreeMap;

use api::ids::Name;
use api::is_default;
use api::protocol::command::{Apply, Expected};
use api::records::{Phase, Reference};
use api::spec::buckets::Rule;
use api::spec::command::SourceId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::definition::Definition;
use crate::kinds::child::Sender;
use crate::kinds::task::TaskType;

/// Kind of the records with a [`PipelineSpec`]; the id is the name.
pub const KIND_PIPELINE: &str = "pipeline";
/// Kind of the records with a [`RunSpec`] and a [`RunStatus`].
pub const KIND_PIPELINE_RUN: &str = "pipeline-run";
/// Kind of a run's own copy of the [`PipelineSpec`]. It has the id of the run.
pub const KIND_PIPELINE_COPY: &str = "pipeline-copy";
/// The tags with which the records of steps name their pipeline, their run and their step.
pub const TAGS: [&str; 3] = ["pipeline", "pipeline-run", "pipeline-step"];

/// A pipeline.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PipelineSpec {
    /// Its steps.
    pub definition: Definition,
    /// Any text.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Further values of `Execution.NAME`, such as `PipelineArn`. `{id}` in them is the id of the run.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
    /// In whose name the requests of its steps are made, unless a run names another.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sender: Option<Sender>,
    /// What SageMaker's API keeps for its answers. The engine does not read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

/// What is known about a pipeline.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PipelineStatus {
    /// When it was last saved.
    pub changed_ms: u64,
}

/// A run of a pipeline.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunSpec {
    /// Its pipeline. It copies the definition when it is created.
    pub pipeline: Name,
    /// It is refused if the pipeline has another revision. The leader fills it in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The leader adds the defaults, and reads texts as the parameters' types.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, Value>,
    /// Replaces that of the definition. A retry can change it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parallel: Option<u32>,
    /// Only these steps run; empty: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only: Vec<String>,
    /// The id of the run that has the results of the steps before those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reuse: Option<String>,
    /// Every step runs, even if the cache has its result.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_fresh: bool,
    /// How often a user has let it continue after a failure or a stop.
    #[serde(default, skip_serializing_if = "is_default")]
    pub retries: u32,
    /// In whose name the requests of its steps are made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sender: Option<Sender>,
    /// What SageMaker's API keeps for its answers. It can be changed at any time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

impl RunSpec {
    /// A run of all steps with the default parameters.
    pub fn new(pipeline: Name) -> Self {
        let (revision, parameters, parallel, only, reuse) = Default::default();
        let (is_fresh, retries, sender, request) = Default::default();
        Self {
            pipeline,
            revision,
            parameters,
            parallel,
            only,
            reuse,
            is_fresh,
            retries,
            sender,
            request,
        }
    }

    /// Starts it. Under the name of its pipeline, each request makes a new run with the id `PIPELINE-NUMBER`. Any other
    /// name is the id.
    pub fn start(&self) -> Apply {
        let apply = Apply::new(KIND_PIPELINE_RUN, self.pipeline.clone(), json!(self));
        Apply { expected: Expected::Absent, ..apply }
    }

    /// Lets the run with this id and revision continue with the steps that have not succeeded.
    pub fn retry(mut self, id: Name, revision: u64) -> Apply {
        self.retries += 1;
        let apply = Apply::new(KIND_PIPELINE_RUN, id, json!(self));
        Apply { expected: Expected::Revision(revision), ..apply }
    }
}

/// What has become of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunStatus {
    /// Running, stopping, or how it has ended.
    pub phase: Phase,
    /// What it does or why it has ended, in one sentence.
    pub reason: String,
    /// The steps that no longer wait for others, by their names. An element of a list is `NAME[INDEX]`, beside `NAME`.
    pub steps: BTreeMap<String, StepStatus>,
    /// The steps and elements that have ended.
    pub done: usize,
    /// All that are known so far.
    pub total: usize,
    /// The leader has refused one of several new records. To learn which, the run creates one at a time.
    #[serde(skip_serializing_if = "is_default")]
    pub starts_singly: bool,
    /// When it ended.
    pub ended_ms: Option<u64>,
}

/// What has become of a step.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StepStatus {
    /// Its state.
    pub state: StepState,
    /// Why it has failed or was skipped, the comparison of a condition, or who has answered a callback.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The number of its attempts so far.
    #[serde(skip_serializing_if = "is_default")]
    pub attempts: u32,
    /// How many of them were before a user last retried the run.
    #[serde(skip_serializing_if = "is_default")]
    pub former_attempts: u32,
    /// When the first of the others began.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_ms: Option<u64>,
    /// When it ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// When its next attempt begins, or its callback expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due_ms: Option<u64>,
    /// The record of its last attempt, or the one that has made its result in another run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record: Option<Reference>,
    /// That other run, if the result is cached or reused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_run: Option<String>,
    /// Why the cache had its result, or had not. It ends with `unkept`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cache: String,
    /// Why the cache has not taken its result.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub unkept: String,
    /// While it runs: what the cache has found out about its inputs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inputs: Option<Inputs>,
    /// The token of a callback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The arguments of a callback, or the list of a step with `each`.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub arguments: Value,
    /// What later steps can read as `Steps.NAME.…`.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub properties: Value,
}

impl StepStatus {
    /// The list of a step with `each`.
    pub fn list(&self) -> Option<&[Value]> {
        self.arguments.as_array().filter(|_| self.token.is_none()).map(Vec::as_slice)
    }
}

/// The state of a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepState {
    /// It has not begun.
    #[default]
    Pending,
    /// Its record has not ended, or its results are being read.
    Running,
    /// It waits for an answer.
    Waiting,
    /// It has failed, and waits for its next attempt.
    Retrying,
    /// It has run and succeeded.
    Succeeded,
    /// It has the result of an earlier run with the same code and data.
    Cached,
    /// It has the result of the run that a selective run names.
    Reused,
    /// It is on the other side of a condition, or was not selected.
    Skipped,
    /// It has failed.
    Failed,
    /// It was stopped.
    Stopped,
}

impl StepState {
    /// Whether it has a result.
    pub fn is_success(self) -> bool {
        matches!(self, Self::Succeeded | Self::Cached | Self::Reused)
    }

    /// Whether it has ended.
    pub fn is_over(self) -> bool {
        self.is_success() || matches!(self, Self::Skipped | Self::Failed | Self::Stopped)
    }
}

api::displayed_as_written!(StepState);

/// Checks a job against the schema of its algorithm.
pub static CHECK_JOB: TaskType<api::JobSpec, ()> = TaskType::light("check a job");
/// Its output is the answer of SageMaker's API to `Describe…`.
pub static DESCRIBE: TaskType<Describe, Value> = TaskType::light("describe a step");

/// Asks for the properties of a step of SageMaker that has succeeded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Describe {
    /// The operation that has created the record.
    pub operation: String,
    /// The record.
    pub record: Reference,
    /// Who asks.
    pub sender: Sender,
}

/// What a result depends on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inputs {
    /// The digest of its settings.
    pub settings: String,
    /// That of its secrets, its shell and its packages.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub environment: String,
    /// That of what the names of models and groups in its request mean.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub meant: String,
    /// That of the records of the steps that it only waits for.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub waited: String,
    /// That of its code.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub code: String,
    /// The copy in which the code was. It only explains a miss.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceId>,
    /// Its data, in the order of its settings.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub data: Vec<Data>,
    /// The files that its arguments and variables name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub named: Vec<Data>,
    /// What else it may depend on, which the cache cannot see.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unchecked: Vec<String>,
    /// The versions that the names of its models meant. Only the leader can check them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub models: BTreeMap<String, String>,
}

/// Files that a step reads or has written.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Data {
    /// Their address.
    #[serde(serialize_with = "api::spec::address::read")]
    pub uri: String,
    /// How SageMaker reads it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<Rule>,
    /// Of their content; empty: nothing is there.
    pub digest: String,
    /// The address without what differs from run to run.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub label: String,
    /// The address is a word that may be no path at all.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_guess: bool,
    /// Only a file of the step's code names it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_in_code: bool,
    /// The step has created it, or added to it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_written: bool,
}
