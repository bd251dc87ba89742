//! The records of pipelines and their runs.

use std::collections::BTreeMap;

use api::ids::Name;
use api::is_default;
use api::protocol::command::{ApplyRequest, Precondition};
use api::records::{Phase, RecordRef};
use api::spec::buckets::SelectionRule;
use api::spec::command::SourceId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::definition::PipelineDefinition;
use crate::kinds::child::RequestSender;
use crate::kinds::task::TaskType;

/// Kind of the records with a [`PipelineSpec`]; the id is the name.
pub const KIND_PIPELINE: &str = "pipeline";
/// Kind of the records with a [`PipelineRunSpec`] and a [`PipelineRunStatus`].
pub const KIND_PIPELINE_RUN: &str = "pipeline-run";
/// Kind of a run's own copy of the [`PipelineSpec`]. It has the id of the run.
pub const KIND_PIPELINE_COPY: &str = "pipeline-copy";
/// The tags on a step's record that name its pipeline, run and step.
pub const STEP_TAGS: [&str; 3] = ["pipeline", "pipeline-run", "pipeline-step"];

/// The specification of a pipeline.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PipelineSpec {
    /// The steps and parameters.
    pub definition: PipelineDefinition,
    /// A free-form description.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
    /// Extra `Execution.NAME` variables, such as `PipelineArn`. `{id}` in a value expands to the
    /// run id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
    /// On whose behalf the steps make requests, unless a run overrides this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sender: Option<RequestSender>,
    /// Data that the SageMaker frontend keeps for its responses. The engine does not read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

/// The status of a pipeline.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PipelineStatus {
    /// When the pipeline was last saved.
    pub changed_ms: u64,
}

/// The specification of a pipeline run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PipelineRunSpec {
    /// The pipeline to run. The run copies its definition at creation.
    pub pipeline: Name,
    /// The expected pipeline revision; the run is rejected on a mismatch. The leader fills this in
    /// if unset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The parameter values. The leader adds defaults, and parses strings as the declared types.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, Value>,
    /// Overrides the definition's limit on parallel steps. A retry can change it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parallel: Option<u32>,
    /// The steps to run. Empty means all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "only")]
    pub selected_steps: Vec<String>,
    /// The id of the run that supplies results for the dependencies of `selected_steps`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "reuse")]
    pub source_run: Option<String>,
    /// Every step runs, even if the cache has its result.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "is_fresh")]
    pub bypass_cache: bool,
    /// How many times a user has resumed the run after a failure or stop.
    #[serde(default, skip_serializing_if = "is_default")]
    pub retries: u32,
    /// On whose behalf the steps make requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sender: Option<RequestSender>,
    /// Data that the SageMaker frontend keeps for its responses. It can be changed at any time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

impl PipelineRunSpec {
    /// Creates a run of all steps with the default parameters.
    pub fn new(pipeline: Name) -> Self {
        Self {
            pipeline,
            revision: None,
            parameters: BTreeMap::new(),
            parallel: None,
            selected_steps: Vec::new(),
            source_run: None,
            bypass_cache: false,
            retries: 0,
            sender: None,
            request: None,
        }
    }

    /// Builds the request that starts this run. A request named after the pipeline creates a new
    /// run with the id `PIPELINE-NUMBER`; any other name becomes the id.
    pub fn start_request(&self) -> ApplyRequest {
        let apply = ApplyRequest::new(KIND_PIPELINE_RUN, self.pipeline.clone(), json!(self));
        ApplyRequest { expected: Precondition::Absent, ..apply }
    }

    /// Builds the request that retries the unsuccessful steps of the run with this id and revision.
    pub fn retry_request(mut self, id: Name, revision: u64) -> ApplyRequest {
        self.retries += 1;
        let apply = ApplyRequest::new(KIND_PIPELINE_RUN, id, json!(self));
        ApplyRequest { expected: Precondition::Revision(revision), ..apply }
    }
}

/// The status of a pipeline run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PipelineRunStatus {
    /// Running, stopping, or a terminal phase.
    pub phase: Phase,
    /// One sentence on what the run is doing or why it ended.
    pub reason: String,
    /// The status of each step that is no longer waiting for its dependencies. An `each` step,
    /// which runs once per list element, has an entry `NAME` plus `NAME[INDEX]` for each element.
    pub steps: BTreeMap<String, StepStatus>,
    /// The number of steps and elements that have ended.
    pub done: usize,
    /// The number of steps and elements known so far.
    pub total: usize,
    /// Whether the run creates step records one at a time. Set after the leader rejects a batch of
    /// new records, to find the record that caused the rejection.
    #[serde(skip_serializing_if = "is_default")]
    #[serde(rename = "starts_singly")]
    pub starts_one_at_a_time: bool,
    /// The models that the run has trained and then refused, each with the reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub refused_models: BTreeMap<String, String>,
    /// When the run ended.
    pub ended_ms: Option<u64>,
}

/// The status of one step in a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StepStatus {
    /// The step's state.
    pub state: StepState,
    /// Why the step failed or was skipped, a condition's comparison, or who answered a callback.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// The warnings of the step's record, once the step has ended.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The number of attempts so far.
    #[serde(skip_serializing_if = "is_default")]
    pub attempts: u32,
    /// The number of attempts made before a user last retried the run.
    #[serde(skip_serializing_if = "is_default")]
    #[serde(rename = "former_attempts")]
    pub previous_attempts: u32,
    /// When the first attempt started. Reset when a user retries the run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_ms: Option<u64>,
    /// When the step ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// When the next attempt starts, or the callback expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due_ms: Option<u64>,
    /// The record of the last attempt, or the record that produced the result in another run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record: Option<RecordRef>,
    /// The run that produced the result, if it is cached or reused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from_run: Option<String>,
    /// Explains the cache hit or miss. Ends with `not_cached_reason`.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[serde(rename = "cache")]
    pub cache_note: String,
    /// Why the result was not stored in the cache.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[serde(rename = "unkept")]
    pub not_cached_reason: String,
    /// The inputs found by the cache lookup. Kept only until the step ends.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inputs: Option<StepInputs>,
    /// The token of a callback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The arguments of a callback, or the list of a step with `each`.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub arguments: Value,
    /// The values that later steps can read as `Steps.NAME.…`.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub properties: Value,
}

impl StepStatus {
    /// Returns the resolved list of an `each` step.
    pub fn each_items(&self) -> Option<&[Value]> {
        // A step with a token is a callback, whose `arguments` are not an `each` list.
        self.arguments.as_array().filter(|_| self.token.is_none()).map(Vec::as_slice)
    }
}

/// The state of a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StepState {
    /// Not started yet.
    #[default]
    Pending,
    /// The step's record has not ended, or its results are being read.
    Running,
    /// Waiting for a callback response.
    Waiting,
    /// Failed, and waiting for the next attempt.
    Retrying,
    /// Ran and succeeded.
    Succeeded,
    /// Took the result of an earlier run with the same code and data.
    Cached,
    /// Took the result from the run named in `source_run`.
    Reused,
    /// On a branch that was not taken, or not selected.
    Skipped,
    /// Failed, with no further attempt.
    Failed,
    /// Stopped before it finished.
    Stopped,
}

impl StepState {
    /// Returns whether the step has a result.
    pub fn is_success(self) -> bool {
        matches!(self, Self::Succeeded | Self::Cached | Self::Reused)
    }

    /// Returns whether the step has ended.
    pub fn is_terminal(self) -> bool {
        self.is_success() || matches!(self, Self::Skipped | Self::Failed | Self::Stopped)
    }
}

api::impl_display_via_serde!(StepState);

/// The task that validates a job against its algorithm's schema.
pub static CHECK_JOB_TASK: TaskType<api::JobSpec, ()> = TaskType::light("check a job");
/// The task that returns SageMaker's `Describe…` response for a step's record.
pub static DESCRIBE_TASK: TaskType<DescribeRequest, Value> = TaskType::light("describe a step");

/// A request for the properties of a SageMaker step that succeeded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DescribeRequest {
    /// The operation that has created the record.
    pub operation: String,
    /// The record to describe.
    pub record: RecordRef,
    /// On whose behalf the request is made.
    pub sender: RequestSender,
}

/// Everything that a step's result depends on.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StepInputs {
    /// The digest of the step's settings.
    pub settings: String,
    /// The digest of the secrets, shell and packages.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub environment: String,
    /// The digest of what the request's model and group names resolve to.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[serde(rename = "meant")]
    pub resolved_names: String,
    /// The digest of the records of dependencies whose outputs the step does not read.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[serde(rename = "waited")]
    pub side_effects: String,
    /// The digest of the code.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub code: String,
    /// The source folder that held the code. Used only to explain a miss.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceId>,
    /// The input data, in the order in which the settings name it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub data: Vec<DataLocation>,
    /// The files mentioned in the step's arguments and variables.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "named")]
    pub mentioned: Vec<DataLocation>,
    /// Other possible inputs, which the cache cannot check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unchecked: Vec<String>,
    /// The version that each model name resolved to. Only the leader can check these.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub models: BTreeMap<String, String>,
}

/// Files that a step reads or has written.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DataLocation {
    /// The URI of the files.
    #[serde(serialize_with = "api::spec::address::read")]
    pub uri: String,
    /// How SageMaker interprets the URI.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<SelectionRule>,
    /// The content digest. Empty if nothing exists at the URI.
    pub digest: String,
    /// The URI without the parts that differ between runs.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub label: String,
    /// Whether the URI was guessed from a word that may not be a path.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_guess: bool,
    /// Whether only the step's source code mentions the URI.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_in_code: bool,
    /// Whether the step created or added to these files.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_written: bool,
}
