//! The steps of a pipeline with their states and edges, for the command line and the console.

use serde::Serialize;

use super::definition::{Branch, PipelineDefinition, PipelineStep, StepAction};
use super::record::{PipelineRunStatus, StepStatus};

/// A step as it is displayed.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StepNode {
    /// The step's name. An `each` step runs once per list element, and each element is named
    /// `NAME[INDEX]`.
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
    pub elements: Vec<StepNode>,
}

/// Returns the steps of a saved definition in dependency order.
pub fn build_graph(
    definition: &PipelineDefinition,
    run: Option<&PipelineRunStatus>,
) -> Vec<StepNode> {
    let status = |name: &str| run.and_then(|run| run.steps.get(name)).cloned().unwrap_or_default();
    let mut depths = std::collections::BTreeMap::new();
    let nodes = definition.steps.iter().map(|step: &PipelineStep| {
        let dependency_depths = step.after.iter().filter_map(|name| depths.get(name));
        let depth = dependency_depths.max().map_or(0, |depth| depth + 1);
        depths.insert(&step.name, depth);

        let node = |name: String| StepNode {
            kind: step_kind(&step.action),
            after: step.after.clone(),
            branch: step.branch.clone(),
            depth,
            status: status(&name),
            elements: Vec::new(),
            name,
        };

        let step_node = node(step.name.clone());
        let elements = (0..step_node.status.each_items().map_or(0, <[_]>::len))
            .map(|index| node(element_name(&step.name, index)));
        StepNode { elements: elements.collect(), ..step_node }
    });
    nodes.collect()
}

/// Returns the name of one element of an `each` step.
pub fn element_name(step: &str, index: usize) -> String {
    format!("{step}[{index}]")
}

fn step_kind(action: &StepAction) -> String {
    match action {
        StepAction::Start { kind, .. } => kind.clone(),
        StepAction::Request { operation, .. } => match operation.trim_start_matches("Create") {
            "HyperParameterTuningJob" => "tuning".into(),
            "ModelPackage" => "registration".into(),
            crate::kinds::function::INVOKE_OPERATION => "function".into(),
            "EndpointConfig" => "endpoint-config".into(),
            other => other.trim_end_matches("Job").to_lowercase(),
        },
        StepAction::Condition(_) => "condition".into(),
        StepAction::Fail(_) => "fail".into(),
        StepAction::Callback { .. } => "callback".into(),
    }
}
