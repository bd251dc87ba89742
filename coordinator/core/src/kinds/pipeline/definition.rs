//! The pipeline definition. Both `pipeline.toml` and SageMaker definitions are translated to these
//! types.
//!
//! Every [`Value`] in a step may contain [expressions](super::expression).

use std::collections::BTreeMap;

use api::is_default;
use api::spec::command::SourceId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A pipeline's steps and parameters. `A` is the type of a step's action. The engine sets it to raw
/// JSON, and parses only the actions that it needs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PipelineDefinition<A = StepAction> {
    /// The values that each run can choose.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parameters: Vec<PipelineParameter>,
    /// The steps, in any order. The leader sorts them so that each follows its dependencies.
    pub steps: Vec<PipelineStep<A>>,
    /// Maximum number of steps that run at the same time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parallel: Option<u32>,
    /// The URI under which commands' output folders are published, as `RUN/STEP`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outputs: Option<String>,
    /// The uploaded source folders that the steps need.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<SourceId>,
    /// Paths in the source folders that the cache does not count as code, such as the pipeline file
    /// itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "not_code")]
    pub non_code_paths: Vec<String>,
    /// The [`shell`](api::spec::command::CommandSpec::shell) variables for all commands that have
    /// no environment of their own.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shell: BTreeMap<String, String>,
}

impl<A> Default for PipelineDefinition<A> {
    fn default() -> Self {
        Self {
            parameters: Vec::new(),
            steps: Vec::new(),
            parallel: None,
            outputs: None,
            sources: Vec::new(),
            non_code_paths: Vec::new(),
            shell: BTreeMap::new(),
        }
    }
}

/// A value that each run can choose.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PipelineParameter {
    /// The parameter's name.
    pub name: String,
    /// The parameter's type.
    #[serde(rename = "type")]
    pub value_type: ParameterType,
    /// The default value. `None` if every run must provide one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<Value>,
    /// The allowed values. Empty allows any value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub choices: Vec<Value>,
}

/// The type of a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "as in JSON")]
pub enum ParameterType {
    String,
    Integer,
    Float,
    Boolean,
    List,
}

/// One step of a pipeline.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PipelineStep<A = StepAction> {
    /// 1 to 64 letters, digits, `-` and `_`.
    pub name: String,
    /// The action that the step performs.
    pub action: A,
    /// The steps that must succeed first. The leader adds those named by the step's expressions and
    /// branch.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
    /// If set, this step and its dependents are skipped unless a condition step has this outcome.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<Branch>,
    /// A list. The step runs once per element, and reads the current element with
    /// `{"Get": "Item"}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub each: Option<Value>,
    /// The URIs of the step's JSON files, exposed as `PropertyFiles.NAME`. The URIs may use the
    /// step's other properties.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, Value>,
    /// The cache policy. `None` if the step always runs. Applies only to steps that create a
    /// record, and not if that record outlives the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<CachePolicy>,
    /// The retry policy. `None` means a single attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<RetryPolicy>,
    /// A display name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub title: String,
    /// A free-form description.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
}

impl PipelineStep {
    /// Creates a step that depends only on the steps that its expressions name.
    pub fn new(name: String, action: StepAction) -> Self {
        Self {
            name,
            action,
            after: Vec::new(),
            branch: None,
            each: None,
            files: BTreeMap::new(),
            cache: None,
            retry: None,
            title: String::new(),
            description: String::new(),
        }
    }
}

/// The action that a step performs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum StepAction {
    /// Creates a record, and waits for it.
    Start {
        /// The record's kind.
        kind: String,
        /// A [`ChildSpec`](crate::kinds::child::ChildSpec). The run generates the record's name,
        /// unless `is_unowned` is set.
        child: Value,
        /// Whether the record outlives the run, as models and endpoints do.
        #[serde(default, skip_serializing_if = "is_default")]
        is_unowned: bool,
    },
    /// Like `Start`, but creates the record from a SageMaker request. The step's properties are the
    /// `Describe…` response.
    Request {
        /// The API operation, such as `CreateTrainingJob`.
        operation: String,
        /// The request's fields.
        arguments: Value,
        /// The field that receives a generated name, such as `TrainingJobName`. An existing value
        /// becomes the prefix.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[serde(rename = "name_member")]
        name_field: Option<String>,
        /// Whether the record outlives the run.
        #[serde(default, skip_serializing_if = "is_default")]
        is_unowned: bool,
    },
    /// Sets the step's `Outcome` property to whether all conditions hold.
    Condition(Vec<Condition>),
    /// Fails with this message.
    Fail(Value),
    /// Waits for a [`CallbackResponse`](super::CallbackResponse) to the step's token. The step's
    /// properties are `OutputParameters.NAME`.
    Callback {
        /// The data shown to the responder.
        #[serde(default, skip_serializing_if = "Value::is_null")]
        arguments: Value,
        /// The values that the response must contain.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        outputs: Vec<PipelineParameter>,
        /// The step fails if no response arrives within this time.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        timeout_ms: Option<u64>,
    },
}

/// A boolean test. Numbers are compared numerically, even against numeric strings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Condition {
    /// Left side, operator, right side.
    Compare(Value, Operator, Value),
    /// A value is an element of a list.
    In(Value, Value),
    /// The negation of a condition.
    Not(Box<Condition>),
    /// At least one of the conditions holds.
    Or(Vec<Condition>),
}

/// How two values are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are self-explanatory")]
pub enum Operator {
    #[serde(rename = "==")]
    Equal,
    #[serde(rename = ">")]
    Greater,
    #[serde(rename = ">=")]
    GreaterOrEqual,
    #[serde(rename = "<")]
    Less,
    #[serde(rename = "<=")]
    LessOrEqual,
}

/// The "if" or "else" branch of a condition step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Branch {
    /// The step with the condition.
    pub step: String,
    /// `true` for the "if" branch, `false` for the "else" branch.
    pub outcome: bool,
}

/// When a step's earlier result can be reused.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CachePolicy {
    /// Older results are not used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expire_ms: Option<u64>,
    /// The files and folders that count as the step's code. `None` means the whole source folder.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<Vec<String>>,
}

/// When a failed step is retried.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetryPolicy {
    /// Maximum number of attempts, including the first.
    pub attempts: u32,
    /// The delay before the second attempt.
    pub interval_ms: u64,
    /// The factor by which each further delay grows.
    pub backoff: f64,
    /// No retry starts more than this long after the first attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expire_ms: Option<u64>,
    /// Whether to skip retries when the program exited with a code or the request was rejected, as
    /// SageMaker's policies do.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "only_faults")]
    pub only_infrastructure_errors: bool,
}
