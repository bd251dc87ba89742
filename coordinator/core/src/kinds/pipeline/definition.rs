//! What a pipeline consists of. `pipeline.toml` and SageMaker's definition are both translated to this.
//!
//! Every [`Value`] in a step may contain [expressions](super::expression).

use std::collections::BTreeMap;

use api::is_default;
use api::spec::command::SourceId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Steps and their parameters. The engine reads it with raw JSON as `A`, and parses only the actions that it needs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Definition<A = StepAction> {
    /// The values that each run can choose.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parameters: Vec<Parameter>,
    /// In any order. The leader sorts them, so that each follows those that it waits for.
    pub steps: Vec<Step<A>>,
    /// Most steps that run at the same time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parallel: Option<u32>,
    /// The address below which the output folders of commands are published, as `RUN/STEP`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outputs: Option<String>,
    /// The copies of folders that its steps need.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<SourceId>,
    /// Files and folders in these copies that are no code for the cache, such as the pipeline's own file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_code: Vec<String>,
    /// [`shell`](api::spec::command::CommandSpec::shell) of all commands without an environment of their own.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shell: BTreeMap<String, String>,
}

impl<A> Default for Definition<A> {
    fn default() -> Self {
        let (parameters, steps, parallel, outputs, sources, not_code, shell) = Default::default();
        Self { parameters, steps, parallel, outputs, sources, not_code, shell }
    }
}

/// A value that each run can choose.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Parameter {
    /// Its name.
    pub name: String,
    /// Its type.
    #[serde(rename = "type")]
    pub of: Type,
    /// Absent: each run must give a value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default: Option<Value>,
    /// The only values that are allowed; empty: all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub choices: Vec<Value>,
}

/// The type of a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "as in JSON")]
pub enum Type {
    String,
    Integer,
    Float,
    Boolean,
    List,
}

/// One step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step<A = StepAction> {
    /// 1 to 64 letters, digits, `-` and `_`.
    pub name: String,
    /// What it does.
    pub action: A,
    /// The steps that must have succeeded. The leader adds those that its expressions and its branch name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
    /// It is skipped unless a condition has this outcome, and so are the steps after it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub branch: Option<Branch>,
    /// A list. The step runs once for each element, which is `{"Get": "Item"}`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub each: Option<Value>,
    /// The addresses of its JSON files, which become its properties `PropertyFiles.NAME`. They may use its other properties.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub files: BTreeMap<String, Value>,
    /// Absent: it always runs. Only for steps whose records the run owns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache: Option<Cache>,
    /// Absent: it has one attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<Retry>,
    /// A name for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub title: String,
    /// Any text.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
}

impl Step {
    /// A step that waits for nothing but what its expressions name.
    pub fn new(name: String, action: StepAction) -> Self {
        let (after, branch, each, files, cache, retry, title, description) = Default::default();
        Self { name, action, after, branch, each, files, cache, retry, title, description }
    }
}

/// What a step does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum StepAction {
    /// Creates a record, and waits for it.
    Start {
        /// The record's kind.
        kind: String,
        /// A [`Child`](crate::kinds::child::Child). The run gives it a name of its own, unless it is unowned.
        child: Value,
        /// Whether it outlives the run, as models and endpoints do.
        #[serde(default, skip_serializing_if = "is_default")]
        is_unowned: bool,
    },
    /// The same for a request of SageMaker's API. Its properties are the answer to `Describe…`.
    Request {
        /// Such as `CreateTrainingJob`.
        operation: String,
        /// Its members.
        arguments: Value,
        /// The member that gets a name of the run's choice, such as `TrainingJobName`. A value there is the prefix.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        name_member: Option<String>,
        /// Whether it outlives the run.
        #[serde(default, skip_serializing_if = "is_default")]
        is_unowned: bool,
    },
    /// Its property `Outcome` says whether all of these hold.
    Condition(Vec<Condition>),
    /// Fails with this message.
    Fail(Value),
    /// Waits for an [`Answer`](super::answer::Answer) to its token. Its properties are `OutputParameters.NAME`.
    Callback {
        /// What those who answer are told.
        #[serde(default, skip_serializing_if = "Value::is_null")]
        arguments: Value,
        /// The values that the answer must have.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        outputs: Vec<Parameter>,
        /// It fails if no answer has come after this time.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        timeout_ms: Option<u64>,
    },
}

/// Something that holds or not. Numbers are compared as numbers, also with texts that are numbers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Condition {
    /// Left side, operator, right side.
    Compare(Value, Operator, Value),
    /// A value is an element of a list.
    In(Value, Value),
    /// The opposite.
    Not(Box<Condition>),
    /// At least one holds.
    Or(Vec<Condition>),
}

/// How two values are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "their names say it")]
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

/// One side of a condition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Branch {
    /// The step with the condition.
    pub step: String,
    /// True: its "if" side; false: its "else" side.
    pub outcome: bool,
}

/// When an earlier result of a step is used again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Cache {
    /// Older results are not used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expire_ms: Option<u64>,
    /// The files and folders that are its code; absent: the whole folder that was sent along.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<Vec<String>>,
}

/// When a step that has failed starts again.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Retry {
    /// Most attempts, including the first.
    pub attempts: u32,
    /// The pause before the second attempt.
    pub interval_ms: u64,
    /// Each further pause is so many times longer.
    pub backoff: f64,
    /// No attempt begins later than this after the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expire_ms: Option<u64>,
    /// Not if its program has ended with an exit code, or its request was refused. SageMaker's policies are like this.
    #[serde(default, skip_serializing_if = "is_default")]
    pub only_faults: bool,
}
