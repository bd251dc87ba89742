//! The steps of a pipeline with their states and edges, for the command line and the console.

use serde::Serialize;

use super::definition::{Branch, Definition, Step, StepAction};
use super::record::{RunStatus, StepStatus};

/// A step, as it is shown.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Node {
    /// Its name, or `NAME[INDEX]` for an element.
    pub name: String,
    /// What it does, such as `command`, `tuning`, `training` or `condition`.
    pub kind: String,
    /// The steps from which an edge leads to it.
    pub after: Vec<String>,
    /// The one of these edges that is a side of a condition.
    pub branch: Option<Branch>,
    /// The length of the longest path to it.
    pub depth: usize,
    /// Its state. Without a run, it is pending.
    pub status: StepStatus,
    /// If it runs once for each element of a list: those, as soon as the list is known.
    pub elements: Vec<Node>,
}

/// The steps of a saved definition, each after those that it waits for.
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

/// The name of an element of a step with `each`.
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
