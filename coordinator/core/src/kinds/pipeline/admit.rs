//! Admission for pipeline runs: new runs, selective runs (of only some steps), and retries.

use std::collections::BTreeMap;

use api::records::{KIND_ENDPOINT, KIND_MODEL, Phase};
use serde_json::json;

use super::check::{check_parallel, not_among, parameters};
use super::definition::{Definition, StepAction};
use super::expression::{Context, Root, Unresolved, references};
use super::graph::element;
use super::inputs::models_in;
use super::record::{KIND_PIPELINE, KIND_PIPELINE_RUN, RunSpec, StepState, StepStatus};
use super::{Pipeline, PipelineRun};
use crate::decision::Refusal;
use crate::kinds::{RecordOf, View, model};
use crate::names;
use crate::text::quoted;

type Run = RecordOf<PipelineRun>;

/// Maximum JSON size of a run's parameters.
const PARAMETER_BYTES_MAX: usize = 256 << 10;

pub(super) fn admit(run: &mut Run, former: Option<&Run>, view: &View<'_>) -> Result<(), Refusal> {
    check_parallel(run.spec.parallel).map_err(|error| Refusal::Invalid(error.to_string()))?;
    if let Some(former) = former {
        if crate::full_name::same(&run.spec.pipeline, &former.spec.pipeline) {
            run.spec.pipeline = former.spec.pipeline.clone();
        }
        return change(run, former);
    }

    let (spec, name) = (&mut run.spec, run.name.clone());
    let key = names::find(view.records(), KIND_PIPELINE, spec.pipeline.as_str())?;
    let missing = || Refusal::NotFound(format!("no pipeline `{}`", key.id));
    let pipeline: RecordOf<Pipeline> = view.get(KIND_PIPELINE, &key.id).ok_or_else(missing)?;
    spec.pipeline = pipeline.name.clone();

    if *spec.revision.get_or_insert(pipeline.revision) != pipeline.revision {
        let text = format!("pipeline `{}` was changed meanwhile: try again", key.id);
        return Err(Refusal::Conflict(text));
    }
    if spec.retries > 0 {
        return Err(Refusal::NotFound(format!("no {KIND_PIPELINE_RUN} `{name}`")));
    }

    let definition = &pipeline.spec.definition;
    let wrong = |problem| Refusal::Invalid(format!("pipeline `{}`: {problem}", key.id));
    spec.parameters = parameters(&definition.parameters, &spec.parameters)
        .map_err(|error| wrong(error.to_string()))?;
    let bytes = json!(spec.parameters).to_string().len();
    if bytes > PARAMETER_BYTES_MAX {
        let text =
            format!("its parameters have {bytes} bytes, expected at most {PARAMETER_BYTES_MAX}");
        return Err(wrong(text));
    }

    run.status.steps = select(definition, spec, view).map_err(wrong)?;
    rehearse(definition, spec, &run.status.steps, view).map_err(wrong)
}

/// Admits an update to an existing run: a retry, or a change to fields that the engine does not
/// read.
fn change(run: &mut Run, former: &Run) -> Result<(), Refusal> {
    let RunSpec { parallel, retries, sender, request, .. } = run.spec.clone();
    let refuse = |why: &str| Err(Refusal::Conflict(format!("run `{}` {why}", former.id)));
    if run.spec != (RunSpec { parallel, retries, sender, request, ..former.spec.clone() }) {
        return refuse("keeps its pipeline and its parameters: start another run");
    }
    if retries == former.spec.retries {
        run.desired = former.desired;
        return Ok(());
    }

    match former.status.phase {
        Phase::Failed | Phase::Stopped => {}
        Phase::Succeeded => return refuse("has succeeded: there is nothing to retry"),
        _ => return refuse("has not ended: stop it first, or wait for its end"),
    }

    (run.status.phase, run.status.ended_ms) = (Phase::Running, None);
    let again =
        |step: &&mut StepStatus| !step.state.is_success() && step.state != StepState::Skipped;
    for step in run.status.steps.values_mut().filter(again) {
        *step = StepStatus {
            attempts: step.attempts,
            former_attempts: step.attempts,
            // A model or an endpoint does not stop with the run, and must not be made twice.
            record: step.record.take().filter(|_| step.state == StepState::Stopped),
            arguments: json!(step.list()),
            ..StepStatus::default()
        };
    }
    Ok(())
}

/// Returns the initial status of each step that a selective run skips or reuses.
fn select(
    definition: &Definition,
    RunSpec { pipeline, only, reuse, .. }: &RunSpec,
    view: &View<'_>,
) -> Result<BTreeMap<String, StepStatus>, String> {
    let names: Vec<&str> = definition.steps.iter().map(|step| step.name.as_str()).collect();
    if let Some(name) = only.iter().find(|name| !names.contains(&name.as_str())) {
        return Err(not_among("step", name, &names));
    }

    let find = |id: &String| {
        let found = view.get::<Run>(KIND_PIPELINE_RUN, id);
        let found = found.filter(|run| run.spec.pipeline == *pipeline);
        found.ok_or_else(|| format!("it has no run {}", quoted(id)))
    };
    let (source, before) = (reuse.as_ref().map(find).transpose()?, definition.before(only));

    let mut steps = BTreeMap::new();
    for step in definition.steps.iter().filter(|it| !only.is_empty() && !only.contains(&it.name)) {
        let name = &step.name;
        if !before.contains(name.as_str()) {
            let (state, reason) = (StepState::Skipped, "it was not selected".to_owned());
            steps.insert(name.clone(), StepStatus { state, reason, ..StepStatus::default() });
            continue;
        }
        if let Some(selected) = step.after.iter().find(|first| only.contains(first)) {
            return Err(format!(
                "step `{name}` is between `{selected}` and another selected step: select it, too"
            ));
        }

        let needed = format!("the selected steps need the result of step `{name}`");
        let source = source.as_ref().ok_or_else(|| format!("{needed}: name a run that has it"))?;
        let result = source.status.steps.get(name).filter(|it| it.state.is_success());
        let result = result.ok_or_else(|| format!("{needed}, which run `{}` lacks", source.id))?;

        let elements = (0..result.list().map_or(0, <[_]>::len)).map(|at| element(name, at));
        for name in elements.chain([name.clone()]) {
            let found = source.status.steps.get(&name).cloned().unwrap_or_default();
            let from_run = found.from_run.clone().or(Some(source.id.clone()));
            let (state, cache, unkept) = (StepState::Reused, String::new(), String::new());
            steps.insert(name, StepStatus { state, from_run, cache, unkept, attempts: 0, ..found });
        }
    }
    Ok(steps)
}

/// Detects errors that follow from the parameter values alone, before any step runs.
fn rehearse(
    definition: &Definition,
    spec: &RunSpec,
    steps: &BTreeMap<String, StepStatus>,
    view: &View<'_>,
) -> Result<(), String> {
    let context = Context { parameters: spec.parameters.clone(), ..Context::default() };
    let scope = context.scope();

    // These steps may approve a model during the run.
    let may_approve = definition.steps.iter().any(|step| match &step.action {
        StepAction::Start { kind, .. } => kind == KIND_MODEL,
        action => action.is_unowned() || matches!(action, StepAction::Callback { .. }),
    });

    for step in definition.steps.iter().filter(|step| !steps.contains_key(&step.name)) {
        let wrong = |problem| Err(format!("step `{}`: {problem}", step.name));
        match &step.action {
            StepAction::Condition(all) if step.branch.is_none() => {
                let is_known =
                    references(&json!(all))?.iter().all(|it| it.root == Root::Parameters);
                if let (true, Err(Unresolved::Wrong(problem))) = (is_known, scope.test_all(all)) {
                    return wrong(problem);
                }
            }
            StepAction::Start { kind, child, .. }
                if [KIND_ENDPOINT, "transform"].contains(&kind.as_str()) && !may_approve =>
            {
                let child = scope.resolve(child).unwrap_or_else(|_| child.clone());
                let found = models_in(&child).into_iter();
                for found in found.filter_map(|name| model::find(view.records(), name).ok()) {
                    // An earlier step may make a newer version.
                    let is_fixed = step.after.is_empty() || models_in(&child).contains(&&*found.id);
                    if let (true, Err(why)) =
                        (is_fixed, model::check_approved(view.records(), &found))
                    {
                        return wrong(why.to_string());
                    }
                }
            }
            _ => {}
        }
    }
    Ok(())
}
