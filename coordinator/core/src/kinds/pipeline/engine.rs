//! The pipeline engine: decides which steps of a run start, and when the run ends.
//!
//! Invariant: one transaction both creates a step's record and notes it in the run's status, so no
//! step starts twice, even if the leader changes. Background tasks are safe to repeat, because they
//! only read data or write the cache.
//!
//! A run can have thousands of steps, and is reconciled whenever a step changes. To keep this
//! cheap, the definition is a separate record that is written once, actions are parsed only when
//! needed, and only changed children are read.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use api::protocol::command::ApplyRequest;
use api::records::{DesiredState, Phase};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::cache::runs_folder;
use super::check::MAX_STEPS;
use super::definition::{PipelineDefinition, PipelineStep};
use super::expression::{ResolveError, RunContext, truncated_json};
use super::graph::element_name;
use super::properties::OUTCOME_PROPERTY;
use super::record::{
    KIND_PIPELINE, KIND_PIPELINE_COPY, PipelineRunSpec, PipelineRunStatus, PipelineSpec, StepState,
    StepStatus,
};
use super::{Pipeline, PipelineRun};
use crate::decision::{BackgroundTask, Millis};
use crate::kinds::child::RequestSender;
use crate::kinds::{ChildAction, ReconcilePlan, ReconcileView, RecordOf};
use crate::text::{format_count, format_name_list, truncate_for_record};
use crate::transaction::RecordKey;

pub(super) type RawStep = PipelineStep<Box<RawValue>>;

/// The fields that the engine reads from a run's snapshot of its pipeline.
#[derive(Deserialize)]
pub(super) struct PipelineSnapshot {
    pub(super) definition: PipelineDefinition<Box<RawValue>>,
    #[serde(default)]
    variables: BTreeMap<String, String>,
    pub(super) sender: Option<RequestSender>,
}

/// A step, or one element of an `each` step (a step that runs once per element of a list).
#[derive(Clone)]
pub(super) struct StepInstance<'a> {
    pub(super) step: &'a RawStep,
    pub(super) name: String,
    pub(super) item: Option<Value>,
}

/// The state of one reconcile pass over a run.
pub(super) struct PipelineEngine<'a> {
    pub(super) id: &'a str,
    pub(super) spec: &'a PipelineRunSpec,
    pub(super) snapshot: &'a PipelineSnapshot,
    pub(super) view: &'a ReconcileView<'a>,
    pub(super) context: RunContext,
    pub(super) status: &'a mut PipelineRunStatus,
    pub(super) is_stopping: bool,
    pub(super) changed_children: BTreeSet<&'a RecordKey>,
    /// The steps that have running or finished tasks.
    pub(super) steps_with_tasks: BTreeSet<&'a str>,
    pub(super) tasks: RefCell<Vec<BackgroundTask>>,
    /// The planned actions, each with the step whose record it creates.
    pub(super) actions: Vec<(StepInstance<'a>, ChildAction)>,
    pub(super) action_bytes: usize,
}

pub(super) fn reconcile(
    run: &mut RecordOf<PipelineRun>,
    view: &ReconcileView<'_>,
) -> ReconcilePlan {
    #[derive(Deserialize)]
    struct SnapshotRecord {
        spec: PipelineSnapshot,
    }

    if run.desired_state == DesiredState::Deleted {
        if run.status.ended_ms.is_none() {
            run.status.phase = Phase::Stopping;
            run.status.reason = "deleted".into();
        }
        let folder = Some(format!("{}/{}", runs_folder(&run.spec.pipeline), run.id));
        return ReconcilePlan { folder_to_delete: folder, ..ReconcilePlan::default() };
    }
    if run.status.ended_ms.is_some() {
        return ReconcilePlan::default();
    }

    let Some(SnapshotRecord { spec: snapshot }) = view.get(KIND_PIPELINE_COPY, &run.id) else {
        return snapshot_pipeline(run, view);
    };
    let context = RunContext::for_run(run, &snapshot.variables, view.now.0);
    let engine = PipelineEngine {
        id: &run.id,
        spec: &run.spec,
        snapshot: &snapshot,
        view,
        context,
        status: &mut run.status,
        is_stopping: run.desired_state != DesiredState::Running,
        changed_children: view.changed_children().collect(),
        // A task's name starts with its step's name.
        steps_with_tasks: view.task_names().filter_map(|task| task.split(' ').next()).collect(),
        tasks: RefCell::default(),
        actions: Vec::new(),
        action_bytes: 0,
    };
    engine.plan()
}

/// Plans a run's first action: taking a snapshot of its pipeline.
fn snapshot_pipeline(run: &mut RecordOf<PipelineRun>, view: &ReconcileView<'_>) -> ReconcilePlan {
    let saved_pipeline = view.get::<RecordOf<Pipeline>>(KIND_PIPELINE, run.spec.pipeline.as_str());
    let saved_pipeline =
        saved_pipeline.filter(|saved_pipeline| Some(saved_pipeline.revision) == run.spec.revision);
    let status = &mut run.status;
    match (saved_pipeline.zip(run.id.parse().ok()), &view.rejection) {
        (Some((pipeline, id)), None)
            // `total` is 0 until the snapshot has been taken.
            if status.total == 0 && run.desired_state == DesiredState::Running =>
        {
            status.phase = Phase::Running;
            status.reason = "starting".into();
            status.total = pipeline.spec.definition.steps.len();
            let snapshot: PipelineSpec = pipeline.spec;
            let actions = vec![ChildAction::Apply(ApplyRequest::new(
                KIND_PIPELINE_COPY,
                id,
                json!(snapshot),
            ))];
            return ReconcilePlan { actions, ..ReconcilePlan::default() };
        }
        (_, Some(reason)) => {
            status.reason = truncate_for_record(&format!("it cannot copy its pipeline: {reason}"))
        }
        _ => status.reason = "its copy of the pipeline was deleted".into(),
    }
    status.phase = Phase::Failed;
    status.ended_ms = Some(view.now.0);
    ReconcilePlan::default()
}

impl<'a> PipelineEngine<'a> {
    fn plan(mut self) -> ReconcilePlan {
        let steps = &self.snapshot.definition.steps;
        for step in steps {
            if self.status.steps.get(&step.name).is_some_and(|it| !it.state.is_terminal()) {
                self.instances(step).iter().for_each(|instance| self.advance_step(instance));
            }
        }

        // Failures and the number of running steps must be known before any step starts.
        steps.iter().for_each(|step| self.finish_each_step(step));
        let pending_lookups = self.apply_lookup_results();
        let limit = self.spec.parallel.or(self.snapshot.definition.parallel).unwrap_or(u32::MAX);
        let running = self.leaf_statuses().filter(|(_, it)| it.state == StepState::Running).count();
        let mut remaining_parallelism = (limit as usize).saturating_sub(running);
        let mut needs_lookup = Vec::new();
        let mut is_halted = self.is_stopping || self.first_failure().is_some();

        for step in steps {
            if is_halted || !self.is_ready(step) {
                continue;
            }
            for instance in self.instances(step) {
                let status = self.status.steps.get(&instance.name);
                let is_due = status.is_none_or(|status| match status.state {
                    StepState::Retrying => status.due_ms.is_none_or(|due| due <= self.view.now.0),
                    state => state == StepState::Pending,
                });
                if !is_due || is_halted {
                    continue;
                }

                // An empty `cache_note` means that the cache has not been checked yet.
                if step.cache.is_some() && status.is_none_or(|it| it.cache_note.is_empty()) {
                    needs_lookup.extend(
                        (!pending_lookups.contains(instance.name.as_str())).then_some(instance),
                    );
                    continue;
                }
                self.start_attempt(&instance, &mut remaining_parallelism);
                is_halted |= self.step_state(&instance.name) == StepState::Failed;
            }
            self.finish_each_step(step);
            is_halted |= self.step_state(&step.name) == StepState::Failed;
        }

        if !is_halted {
            self.start_lookup(needs_lookup);
        }
        self.handle_rejection();
        self.update_run_status();

        let due_times = self.status.steps.values().filter_map(|step| step.due_ms);
        let wake_at = due_times.filter(|due| *due > self.view.now.0).min().map(Millis);
        let actions = self.actions.into_iter().map(|(_, action)| action).collect();
        let tasks = if self.status.ended_ms.is_some() { Vec::new() } else { self.tasks.take() };
        ReconcilePlan { actions, tasks, wake_at, ..ReconcilePlan::default() }
    }

    pub(super) fn step_state(&self, name: &str) -> StepState {
        self.status.steps.get(name).map(|step| step.state).unwrap_or_default()
    }

    pub(super) fn step_status_mut(&mut self, name: &str) -> &mut StepStatus {
        self.status.steps.entry(name.to_owned()).or_default()
    }

    /// Returns the step itself or, for an `each` step, the elements known so far.
    pub(super) fn instances(&self, step: &'a RawStep) -> Vec<StepInstance<'a>> {
        if step.each.is_none() {
            return vec![StepInstance { step, name: step.name.clone(), item: None }];
        }

        let items =
            self.status.steps.get(&step.name).and_then(StepStatus::each_items).unwrap_or_default();
        let instance = |(index, item): (usize, &Value)| StepInstance {
            step,
            name: element_name(&step.name, index),
            item: Some(item.clone()),
        };
        items.iter().enumerate().map(instance).collect()
    }

    /// Returns the statuses of plain steps and elements, leaving out `each` steps that have
    /// elements.
    fn leaf_statuses(&self) -> impl Iterator<Item = (&String, &StepStatus)> {
        self.status.steps.iter().filter(|(_, it)| it.each_items().is_none_or(<[_]>::is_empty))
    }

    /// Returns the step that failed first.
    fn first_failure(&self) -> Option<(&String, &StepStatus)> {
        let failed = self.leaf_statuses().filter(|(_, step)| step.state == StepState::Failed);
        failed.min_by_key(|(_, step)| step.ended_ms)
    }

    /// Returns whether a step or its elements may start. Marks the step as skipped if its branch
    /// was not taken or a dependency was skipped. Resolves its `each` list once the dependencies
    /// have succeeded.
    fn is_ready(&mut self, step: &'a RawStep) -> bool {
        match self.step_state(&step.name) {
            StepState::Pending => {}
            state => return !state.is_terminal(),
        }

        let skipped = step.after.iter().find(|name| self.step_state(name) == StepState::Skipped);
        let untaken_branch = step.branch.as_ref().filter(|branch| {
            let condition = self.status.steps.get(&branch.step);
            condition.is_some_and(|it| it.properties[OUTCOME_PROPERTY] == !branch.outcome)
        });
        let skip_reason = match (untaken_branch, skipped) {
            (Some(branch), _) => Some(format!(
                "branch not taken: condition `{}` is {}",
                branch.step, !branch.outcome
            )),
            (None, skipped) => skipped.map(|name| format!("`{name}` was skipped")),
        };
        if let Some(reason) = skip_reason {
            let state = StepState::Skipped;
            *self.step_status_mut(&step.name) =
                StepStatus { state, reason, ..StepStatus::default() };
            return false;
        }

        if !step.after.iter().all(|name| self.step_state(name).is_success()) {
            return false;
        }
        let Some(each) = &step.each else { return true };
        match self.resolve_each_list(step, each) {
            Ok(items) => {
                let now = self.view.now.0;
                let status = self.step_status_mut(&step.name);
                status.state = StepState::Running;
                status.arguments = items;
                status.started_ms = Some(now);
            }
            Err(ResolveError::NeedsFile(_)) => return false,
            Err(ResolveError::Invalid(reason)) => {
                self.finish_step(&step.name, StepState::Failed, &reason)
            }
        }
        true
    }

    fn resolve_each_list(&self, step: &'a RawStep, each: &Value) -> Result<Value, ResolveError> {
        // A retry keeps the original list, because the elements' results belong to it.
        if let Some(items) = self.status.steps.get(&step.name).and_then(StepStatus::each_items) {
            return Ok(json!(items));
        }

        let instance = StepInstance { step, name: step.name.clone(), item: None };
        let items = self.with_step_scope(&instance, "", |scope| scope.resolve(each))?;
        let type_error = || format!("`each` is {}, expected a list", truncated_json(&items));
        let total =
            self.total_steps() + items.as_array().ok_or_else(type_error)?.len().saturating_sub(1);
        if total > MAX_STEPS {
            return Err(
                format!("the run would have {total} steps, expected at most {MAX_STEPS}").into()
            );
        }

        self.check_size(&items)?;
        Ok(items)
    }

    fn total_steps(&self) -> usize {
        let lists = self.status.steps.values().filter_map(StepStatus::each_items);
        let extra_elements: usize = lists.map(|items| items.len().saturating_sub(1)).sum();
        self.snapshot.definition.steps.len() + extra_elements
    }

    /// Ends a step whose elements have all succeeded.
    pub(super) fn finish_each_step(&mut self, step: &RawStep) {
        let Some(status) = step.each.as_ref().and_then(|_| self.status.steps.get(&step.name))
        else {
            return;
        };
        let (StepState::Running, Some(items)) = (status.state, status.each_items()) else { return };

        let states =
            || (0..items.len()).map(|index| self.step_state(&element_name(&step.name, index)));
        if states().all(StepState::is_success) {
            let is_cached = !items.is_empty() && states().all(|it| it == StepState::Cached);
            let state = if is_cached { StepState::Cached } else { StepState::Succeeded };
            self.finish_step(&step.name, state, &format_count(items.len(), "element"));
        }
    }

    /// Handles the leader's rejection of the planned actions. If there was one action, its step
    /// fails. If there were several, the cause is unknown, so the run switches to starting steps
    /// one at a time.
    fn handle_rejection(&mut self) {
        let Some(reason) = &self.view.rejection else { return };
        let actions = std::mem::take(&mut self.actions);
        for (instance, _) in &actions {
            self.step_status_mut(&instance.name).record = None;
        }
        match actions.as_slice() {
            // `false`: a rejection is not an infrastructure error.
            [(instance, _)] => self.fail(instance, reason, false),
            _ => self.status.starts_one_at_a_time = true,
        }
    }

    /// Derives the run's phase, reason and progress from its steps.
    fn update_run_status(&mut self) {
        let now = self.view.now.0;
        let failure =
            self.first_failure().map(|(name, it)| format!("step `{name}` failed: {}", it.reason));

        if failure.is_some() || self.is_stopping {
            let is_waiting =
                |step: &StepStatus| matches!(step.state, StepState::Waiting | StepState::Retrying);
            for step in self.status.steps.values_mut().filter(|step| is_waiting(step)) {
                step.state = StepState::Stopped;
                step.due_ms = None;
                step.ended_ms = Some(now);
                step.record = None;
            }
        }

        let names_in_state = |state| {
            let matching = self.leaf_statuses().filter(move |(_, step)| step.state == state);
            matching.map(|(name, _)| name.as_str()).collect::<Vec<_>>()
        };
        let running = names_in_state(StepState::Running);
        let waiting = names_in_state(StepState::Waiting);
        let done = self.leaf_statuses().filter(|(_, it)| it.state.is_terminal()).count();
        let total = self.total_steps();
        let is_complete = done == total && names_in_state(StepState::Stopped).is_empty();

        let (phase, reason) = match failure {
            _ if self.is_stopping && !running.is_empty() => {
                (Phase::Stopping, format!("stopping {}", format_name_list(&running)))
            }
            Some(failure) if running.is_empty() => (Phase::Failed, failure),
            Some(failure) => {
                (Phase::Running, format!("waiting for {}; {failure}", format_name_list(&running)))
            }
            None if is_complete => {
                let unexecuted = [StepState::Cached, StepState::Reused, StepState::Skipped];
                let unexecuted =
                    unexecuted.map(|state| (names_in_state(state).len(), state)).into_iter();
                let unexecuted =
                    unexecuted.filter(|(n, _)| *n > 0).map(|(n, state)| format!(", {n} {state}"));
                (Phase::Succeeded, format_count(total, "step") + &unexecuted.collect::<String>())
            }
            None if self.is_stopping => {
                (Phase::Stopped, format!("stopped after {done} of {total} steps"))
            }
            None => {
                let parts = [
                    ("running", running),
                    ("waiting for a response to", waiting),
                    ("waiting to retry", names_in_state(StepState::Retrying)),
                ];
                let parts = parts.iter().filter(|(_, names)| !names.is_empty());
                let parts =
                    parts.map(|(label, names)| format!("; {label} {}", format_name_list(names)));
                (Phase::Running, format!("{done} of {total} steps{}", parts.collect::<String>()))
            }
        };

        self.status.phase = phase;
        self.status.reason = truncate_for_record(&reason);
        self.status.done = done;
        self.status.total = total;
        if phase.is_terminal() {
            self.status.ended_ms = Some(now);
            let is_still_running =
                |step: &&RawStep| self.step_state(&step.name) == StepState::Running;
            let unfinished_each_steps: Vec<_> =
                self.snapshot.definition.steps.iter().filter(is_still_running).collect();
            for step in unfinished_each_steps {
                let states: Vec<_> =
                    self.instances(step).iter().map(|it| self.step_state(&it.name)).collect();
                let failed = states.iter().filter(|state| **state == StepState::Failed).count();
                match failed {
                    0 => self.finish_step(&step.name, StepState::Stopped, ""),
                    _ => self.finish_step(
                        &step.name,
                        StepState::Failed,
                        &format!("{} failed", format_count(failed, "element")),
                    ),
                }
            }
        }
    }
}
