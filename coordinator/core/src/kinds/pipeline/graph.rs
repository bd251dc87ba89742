//! The steps of a pipeline with their states and edges, for the command line and the console.

use serde::Serialize;

use super::definition::{Branch, Definition, Step, StepAction};
use super::record::{RunStatus, StepStatus};

/// A step as it is displayed.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Node {
    /// The step's name, or `NAME[INDEX]` for an element.
    pub name: String,
    /// The type of step, such as `command`, `tuning`, `training` or `condition`.
    pub kind: String,
    /// The steps that this step depends on.
    pub after: Vec<String>,
    /// The condition branch that the step is on, if any.
    pub branch: Option<Branch>,
    /// The length of the longest path to this step.
    pub depth: usize,
    /// The step's status, which is pending if there is no run.
    pub status: StepStatus,
    /// The elements of an `each` step, once its list is known.
    pub elements: Vec<Node>,
}

/// Returns the steps of a saved definition in dependency order.
pub fn graph(definition: &Definition, run: Option<&RunStatus>) -> Vec<Node> {
    let status = |name: &str| run.and_then(|run| run.steps.get(name)).cloned().unwrap_or_default();
    let mut depths = std::collections::BTreeMap::new();
    let nodes = definition.steps.iter().map(|step: &Step| {
        let before = step.after.iter().filter_map(|name| depths.get(name));
        let depth = before.max().map_or(0, |depth| depth + 1);
        depths.insert(&step.name, depth);

        let node = |name: String| Node {
            kind: kind(&step.action),
            after: step.after.clone(),
            branch: step.branch.clone(),
            depth,
            status: status(&name),
            elements: Vec::new(),
            name,
        };

        let whole = node(step.name.clone());
        let elements =
            (0..whole.status.list().map_or(0, <[_]>::len)).map(|at| node(element(&step.name, at)));
        Node { elements: elements.collect(), ..whole }
    });
    nodes.collect()
}

/// Returns the name of one element of an `each` step.
pub fn element(step: &str, index: usize) -> String {
    format!("{step}[{index}]")
}

fn kind(action: &StepAction) -> String {
    match action {
        StepAction::Start { kind, .. } => kind.clone(),
        StepAction::Request { operation, .. } => match operation.trim_start_matches("Create") {
            "HyperParameterTuningJob" => "tuning".into(),
            "ModelPackage" => "registration".into(),
            crate::kinds::function::INVOKE => "function".into(),
            "EndpointConfig" => "endpoint-config".into(),
            other => other.trim_end_matches("Job").to_lowercase(),
        },
        StepAction::Condition(_) => "condition".into(),
        StepAction::Fail(_) => "fail".into(),
        StepAction::Callback { .. } => "callback".into(),
    }
}
