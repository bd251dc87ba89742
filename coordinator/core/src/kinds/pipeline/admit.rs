//! Validates requests for pipeline runs: new runs, selective runs (of only some steps), and
//! retries.

use std::collections::BTreeMap;

use api::records::{KIND_ENDPOINT, KIND_MODEL, Phase};
use serde_json::json;

use super::check::{check_parallel, resolve_parameters, unknown_name_error};
use super::definition::{PipelineDefinition, StepAction};
use super::expression::{PathRoot, ResolveError, RunContext, references};
use super::graph::element_name;
use super::inputs::models_in;
use super::record::{KIND_PIPELINE, KIND_PIPELINE_RUN, PipelineRunSpec, StepState, StepStatus};
use super::{Pipeline, PipelineRun};
use crate::decision::Rejection;
use crate::kinds::{ReconcileView, RecordOf, model};
use crate::names;
use crate::text::quoted;

type RunRecord = RecordOf<PipelineRun>;

/// Maximum JSON size of a run's parameters.
const MAX_PARAMETER_BYTES: usize = 256 << 10;

pub(super) fn admit(
    run: &mut RunRecord,
    previous: Option<&RunRecord>,
    view: &ReconcileView<'_>,
) -> Result<(), Rejection> {
    check_parallel(run.spec.parallel).map_err(|error| Rejection::Invalid(error.to_string()))?;
    if let Some(previous) = previous {
        if crate::full_name::is_same_name(&run.spec.pipeline, &previous.spec.pipeline) {
            run.spec.pipeline = previous.spec.pipeline.clone();
        }
        return admit_update(run, previous);
    }

    let spec = &mut run.spec;
    let name = run.name.clone();
    let key = names::find_record(view.records(), KIND_PIPELINE, spec.pipeline.as_str())?;
    let not_found = || Rejection::NotFound(format!("no pipeline `{}`", key.id));
    let pipeline: RecordOf<Pipeline> = view.get(KIND_PIPELINE, &key.id).ok_or_else(not_found)?;
    spec.pipeline = pipeline.name.clone();

    if *spec.revision.get_or_insert(pipeline.revision) != pipeline.revision {
        let text = format!("pipeline `{}` was changed concurrently: try again", key.id);
        return Err(Rejection::Conflict(text));
    }
    // The request is a retry, but the run does not exist.
    if spec.retries > 0 {
        return Err(Rejection::NotFound(format!("no {KIND_PIPELINE_RUN} `{name}`")));
    }

    let definition = &pipeline.spec.definition;
    let invalid = |problem| Rejection::Invalid(format!("pipeline `{}`: {problem}", key.id));
    spec.parameters = resolve_parameters(&definition.parameters, &spec.parameters)
        .map_err(|error| invalid(error.to_string()))?;
    let bytes = json!(spec.parameters).to_string().len();
    if bytes > MAX_PARAMETER_BYTES {
        let text =
            format!("its parameters have {bytes} bytes, expected at most {MAX_PARAMETER_BYTES}");
        return Err(invalid(text));
    }

    run.status.steps = select_steps(definition, spec, view).map_err(invalid)?;
    check_before_start(definition, spec, &run.status.steps, view).map_err(invalid)
}

/// Admits an update to an existing run: a retry, or a change to fields that the engine does not
/// read.
fn admit_update(run: &mut RunRecord, previous: &RunRecord) -> Result<(), Rejection> {
    let PipelineRunSpec { parallel, retries, sender, request, .. } = run.spec.clone();
    let reject = |reason: &str| Err(Rejection::Conflict(format!("run `{}` {reason}", previous.id)));
    if run.spec != (PipelineRunSpec { parallel, retries, sender, request, ..previous.spec.clone() })
    {
        return reject("cannot change its pipeline or parameters: start another run");
    }
    if retries == previous.spec.retries {
        run.desired_state = previous.desired_state;
        return Ok(());
    }

    match previous.status.phase {
        Phase::Failed | Phase::Stopped => {}
        Phase::Succeeded => return reject("has succeeded: there is nothing to retry"),
        _ => return reject("has not finished: stop it first, or wait for it to finish"),
    }

    run.status.phase = Phase::Running;
    run.status.ended_ms = None;
    let needs_rerun =
        |step: &&mut StepStatus| !step.state.is_success() && step.state != StepState::Skipped;
    for step in run.status.steps.values_mut().filter(needs_rerun) {
        *step = StepStatus {
            attempts: step.attempts,
            previous_attempts: step.attempts,
            // A stopped step keeps its record. A model or endpoint that the step created outlives
            // the stop, and must not be created again.
            record: step.record.take().filter(|_| step.state == StepState::Stopped),
            arguments: json!(step.each_items()),
            ..StepStatus::default()
        };
    }
    Ok(())
}

/// Returns the initial status of each step that a selective run skips or reuses.
fn select_steps(
    definition: &PipelineDefinition,
    PipelineRunSpec { pipeline, selected_steps, source_run, .. }: &PipelineRunSpec,
    view: &ReconcileView<'_>,
) -> Result<BTreeMap<String, StepStatus>, String> {
    let names: Vec<&str> = definition.steps.iter().map(|step| step.name.as_str()).collect();
    if let Some(name) = selected_steps.iter().find(|name| !names.contains(&name.as_str())) {
        return Err(unknown_name_error("step", name, &names));
    }

    let find_run = |id: &String| {
        let run_record = view.get::<RunRecord>(KIND_PIPELINE_RUN, id);
        let run_record = run_record.filter(|run| run.spec.pipeline == *pipeline);
        run_record.ok_or_else(|| format!("it has no run {}", quoted(id)))
    };
    let source = source_run.as_ref().map(find_run).transpose()?;
    let dependencies = definition.transitive_dependencies(selected_steps);

    let mut steps = BTreeMap::new();
    for step in definition
        .steps
        .iter()
        .filter(|it| !selected_steps.is_empty() && !selected_steps.contains(&it.name))
    {
        let name = &step.name;
        if !dependencies.contains(name.as_str()) {
            let state = StepState::Skipped;
            let reason = "it was not selected".to_owned();
            steps.insert(name.clone(), StepStatus { state, reason, ..StepStatus::default() });
            continue;
        }
        if let Some(selected) =
            step.after.iter().find(|dependency| selected_steps.contains(dependency))
        {
            return Err(format!(
                "step `{name}` is between `{selected}` and another selected step: select it, too"
            ));
        }

        let requirement = format!("the selected steps need the result of step `{name}`");
        let source =
            source.as_ref().ok_or_else(|| format!("{requirement}: specify a run that has it"))?;
        let result = source.status.steps.get(name).filter(|it| it.state.is_success());
        let result = result
            .ok_or_else(|| format!("{requirement}, which run `{}` does not have", source.id))?;

        let elements =
            (0..result.each_items().map_or(0, <[_]>::len)).map(|index| element_name(name, index));
        for name in elements.chain([name.clone()]) {
            let source_status = source.status.steps.get(&name).cloned().unwrap_or_default();
            let from_run = source_status.from_run.clone().or(Some(source.id.clone()));
            let state = StepState::Reused;
            let cache_note = String::new();
            let not_cached_reason = String::new();
            steps.insert(
                name,
                StepStatus {
                    state,
                    from_run,
                    cache_note,
                    not_cached_reason,
                    attempts: 0,
                    ..source_status
                },
            );
        }
    }
    Ok(steps)
}

/// Detects errors that follow from the parameter values alone, before any step runs.
fn check_before_start(
    definition: &PipelineDefinition,
    spec: &PipelineRunSpec,
    steps: &BTreeMap<String, StepStatus>,
    view: &ReconcileView<'_>,
) -> Result<(), String> {
    let context = RunContext { parameters: spec.parameters.clone(), ..RunContext::default() };
    let scope = context.scope();

    // If any step could approve a model during the run, approvals cannot be checked in advance.
    let may_approve = definition.steps.iter().any(|step| match &step.action {
        StepAction::Start { kind, .. } => kind == KIND_MODEL,
        action => action.is_unowned() || matches!(action, StepAction::Callback { .. }),
    });

    for step in definition.steps.iter().filter(|step| !steps.contains_key(&step.name)) {
        let invalid = |problem| Err(format!("step `{}`: {problem}", step.name));
        match &step.action {
            StepAction::Condition(conditions) if step.branch.is_none() => {
                let uses_only_parameters = references(&json!(conditions))
                    .map_err(|error| error.to_string())?
                    .iter()
                    .all(|it| it.root == PathRoot::Parameters);
                if let (true, Err(ResolveError::Invalid(problem))) =
                    (uses_only_parameters, scope.evaluate_all(conditions))
                {
                    return invalid(problem);
                }
            }
            StepAction::Start { kind, child, .. }
                if [KIND_ENDPOINT, "transform"].contains(&kind.as_str()) && !may_approve =>
            {
                let child = scope.resolve(child).unwrap_or_else(|_| child.clone());
                let model_names = models_in(&child).into_iter();
                for model_record in
                    model_names.filter_map(|name| model::find(view.records(), name).ok())
                {
                    // An earlier step may create a newer version. Check now only if there are no
                    // earlier steps, or the step names an exact version.
                    let is_version_fixed =
                        step.after.is_empty() || models_in(&child).contains(&&*model_record.id);
                    if let (true, Err(reason)) =
                        (is_version_fixed, model::check_approved(view.records(), &model_record))
                    {
                        return invalid(reason.to_string());
                    }
                }
            }
            _ => {}
        }
    }
    Ok(())
}
