//! The pipeline engine: decides which steps of a run start, and when the run ends.
//!
//! Invariant: a step's record is created in the same transaction that stores it in the run's
//! status, so no step starts twice, even if the leader changes. Tasks only read data or write the
//! cache.
//!
//! A run can have thousands of steps and is reconciled whenever one changes. So its definition is a
//! separate record that is written once, actions are parsed only for steps that progress, and only
//! changed children are read.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use api::protocol::command::Apply;
use api::records::{Desired, Phase};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::cache::runs_folder;
use super::check::STEPS_MAX;
use super::definition::{Definition, Step};
use super::expression::{Context, Unresolved, shown};
use super::graph::element;
use super::properties::OUTCOME;
use super::record::{
    KIND_PIPELINE, KIND_PIPELINE_COPY, PipelineSpec, RunSpec, RunStatus, StepState, StepStatus,
};
use super::{Pipeline, PipelineRun};
use crate::decision::{Millis, Task};
use crate::kinds::child::Sender;
use crate::kinds::{Action, Plan, RecordOf, View};
use crate::text::{clip, count, list};
use crate::transaction::RecordKey;

pub(super) type RawStep = Step<Box<RawValue>>;

/// The fields that the engine reads from a run's snapshot of its pipeline.
#[derive(Deserialize)]
pub(super) struct Copied {
    pub(super) definition: Definition<Box<RawValue>>,
    #[serde(default)]
    variables: BTreeMap<String, String>,
    pub(super) sender: Option<Sender>,
}

/// A step, or one element of an `each` step.
#[derive(Clone)]
pub(super) struct Unit<'a> {
    pub(super) step: &'a RawStep,
    pub(super) name: String,
    pub(super) item: Option<Value>,
}

/// The state of one reconcile pass over a run.
pub(super) struct Engine<'a> {
    pub(super) id: &'a str,
    pub(super) spec: &'a RunSpec,
    pub(super) copy: &'a Copied,
    pub(super) view: &'a View<'a>,
    pub(super) context: Context,
    pub(super) status: &'a mut RunStatus,
    pub(super) is_stopping: bool,
    pub(super) changed: BTreeSet<&'a RecordKey>,
    /// The steps that have running or finished tasks.
    pub(super) busy: BTreeSet<&'a str>,
    pub(super) tasks: RefCell<Vec<Task>>,
    /// The planned actions, each with the step whose record it creates.
    pub(super) actions: Vec<(Unit<'a>, Action)>,
    pub(super) action_bytes: usize,
}

pub(super) fn reconcile(run: &mut RecordOf<PipelineRun>, view: &View<'_>) -> Plan {
    #[derive(Deserialize)]
    struct Stored {
        spec: Copied,
    }

    if run.desired == Desired::Deleted {
        if run.status.ended_ms.is_none() {
            (run.status.phase, run.status.reason) = (Phase::Stopping, "deleted".into());
        }
        let folder = Some(format!("{}/{}", runs_folder(&run.spec.pipeline), run.id));
        return Plan { folder, ..Plan::default() };
    }
    if run.status.ended_ms.is_some() {
        return Plan::default();
    }

    let Some(Stored { spec: copy }) = view.get(KIND_PIPELINE_COPY, &run.id) else {
        return copy_pipeline(run, view);
    };
    let context = Context::of(run, &copy.variables, view.now.0);
    let engine = Engine {
        id: &run.id,
        spec: &run.spec,
        copy: &copy,
        view,
        context,
        status: &mut run.status,
        is_stopping: run.desired != Desired::Running,
        changed: view.changed().collect(),
        busy: view.tasks().filter_map(|task| task.split(' ').next()).collect(),
        tasks: RefCell::default(),
        actions: Vec::new(),
        action_bytes: 0,
    };
    engine.plan()
}

/// Plans a run's first action: taking a snapshot of its pipeline.
fn copy_pipeline(run: &mut RecordOf<PipelineRun>, view: &View<'_>) -> Plan {
    let found = view.get::<RecordOf<Pipeline>>(KIND_PIPELINE, run.spec.pipeline.as_str());
    let found = found.filter(|found| Some(found.revision) == run.spec.revision);
    let status = &mut run.status;
    match (found.zip(run.id.parse().ok()), &view.refusal) {
        (Some((pipeline, id)), None) if status.total == 0 && run.desired == Desired::Running => {
            (status.phase, status.reason) = (Phase::Running, "starting".into());
            status.total = pipeline.spec.definition.steps.len();
            let copy: PipelineSpec = pipeline.spec;
            let actions = vec![Action::Apply(Apply::new(KIND_PIPELINE_COPY, id, json!(copy)))];
            return Plan { actions, ..Plan::default() };
        }
        (_, Some(why)) => status.reason = clip(&format!("it cannot copy its pipeline: {why}")),
        _ => status.reason = "its copy of the pipeline was deleted".into(),
    }
    (status.phase, status.ended_ms) = (Phase::Failed, Some(view.now.0));
    Plan::default()
}

impl<'a> Engine<'a> {
    fn plan(mut self) -> Plan {
        let steps = &self.copy.definition.steps;
        for step in steps {
            if self.status.steps.get(&step.name).is_some_and(|it| !it.state.is_over()) {
                self.units(step).iter().for_each(|unit| self.observe(unit));
            }
        }

        // Failures and the number of running steps must be known before any step starts.
        steps.iter().for_each(|step| self.sum_up(step));
        let covered = self.take_lookups();
        let limit = self.spec.parallel.or(self.copy.definition.parallel).unwrap_or(u32::MAX);
        let running = self.leaves().filter(|(_, it)| it.state == StepState::Running).count();
        let mut room = (limit as usize).saturating_sub(running);
        let (mut unknown, mut is_over) = (Vec::new(), self.is_stopping || self.failure().is_some());

        for step in steps {
            if is_over || !self.is_ready(step) {
                continue;
            }
            for unit in self.units(step) {
                let status = self.status.steps.get(&unit.name);
                let is_due = status.is_none_or(|it| match it.state {
                    StepState::Retrying => it.due_ms.is_none_or(|due| due <= self.view.now.0),
                    state => state == StepState::Pending,
                });
                if !is_due || is_over {
                    continue;
                }

                if step.cache.is_some() && status.is_none_or(|it| it.cache.is_empty()) {
                    unknown.extend((!covered.contains(unit.name.as_str())).then_some(unit));
                    continue;
                }
                self.begin(&unit, &mut room);
                is_over |= self.state(&unit.name) == StepState::Failed;
            }
            self.sum_up(step);
            is_over |= self.state(&step.name) == StepState::Failed;
        }

        if !is_over {
            self.look_up(unknown);
        }
        self.take_refusal();
        self.conclude();

        let due = self.status.steps.values().filter_map(|step| step.due_ms);
        let wake = due.filter(|due| *due > self.view.now.0).min().map(Millis);
        let actions = self.actions.into_iter().map(|(_, action)| action).collect();
        let tasks = if self.status.ended_ms.is_some() { Vec::new() } else { self.tasks.take() };
        Plan { actions, tasks, wake, ..Plan::default() }
    }

    pub(super) fn state(&self, name: &str) -> StepState {
        self.status.steps.get(name).map(|step| step.state).unwrap_or_default()
    }

    pub(super) fn step(&mut self, name: &str) -> &mut StepStatus {
        self.status.steps.entry(name.to_owned()).or_default()
    }

    /// Returns the step itself or, for an `each` step, the elements known so far.
    pub(super) fn units(&self, step: &'a RawStep) -> Vec<Unit<'a>> {
        if step.each.is_none() {
            return vec![Unit { step, name: step.name.clone(), item: None }];
        }

        let items =
            self.status.steps.get(&step.name).and_then(StepStatus::list).unwrap_or_default();
        let unit = |(index, item): (usize, &Value)| Unit {
            step,
            name: element(&step.name, index),
            item: Some(item.clone()),
        };
        items.iter().enumerate().map(unit).collect()
    }

    /// Returns the statuses of plain steps and elements, leaving out `each` steps that have
    /// elements.
    fn leaves(&self) -> impl Iterator<Item = (&String, &StepStatus)> {
        self.status.steps.iter().filter(|(_, it)| it.list().is_none_or(<[_]>::is_empty))
    }

    /// Returns the step that failed first.
    fn failure(&self) -> Option<(&String, &StepStatus)> {
        let failed = self.leaves().filter(|(_, step)| step.state == StepState::Failed);
        failed.min_by_key(|(_, step)| step.ended_ms)
    }

    /// Returns whether a step or its elements may start. Also skips the step or resolves its `each`
    /// list when that is due.
    fn is_ready(&mut self, step: &'a RawStep) -> bool {
        match self.state(&step.name) {
            StepState::Pending => {}
            state => return !state.is_over(),
        }

        let skipped = step.after.iter().find(|name| self.state(name) == StepState::Skipped);
        let other_side = step.branch.as_ref().filter(|branch| {
            let condition = self.status.steps.get(&branch.step);
            condition.is_some_and(|it| it.properties[OUTCOME] == !branch.outcome)
        });
        let why = match (other_side, skipped) {
            (Some(branch), _) => Some(format!("`{}` is {}", branch.step, !branch.outcome)),
            (None, skipped) => skipped.map(|name| format!("`{name}` was skipped")),
        };
        if let Some(reason) = why {
            let state = StepState::Skipped;
            *self.step(&step.name) = StepStatus { state, reason, ..StepStatus::default() };
            return false;
        }

        if !step.after.iter().all(|name| self.state(name).is_success()) {
            return false;
        }
        let Some(each) = &step.each else { return true };
        match self.list_of(step, each) {
            Ok(items) => {
                let (now, status) = (self.view.now.0, self.step(&step.name));
                (status.state, status.arguments) = (StepState::Running, items);
                status.started_ms = Some(now);
            }
            Err(Unresolved::Needs(_)) => return false,
            Err(Unresolved::Wrong(why)) => self.end(&step.name, StepState::Failed, &why),
        }
        true
    }

    fn list_of(&self, step: &'a RawStep, each: &Value) -> Result<Value, Unresolved> {
        // A retry keeps the original list, because the elements' results belong to it.
        if let Some(items) = self.status.steps.get(&step.name).and_then(StepStatus::list) {
            return Ok(json!(items));
        }

        let unit = Unit { step, name: step.name.clone(), item: None };
        let items = self.in_scope(&unit, "", |scope| scope.resolve(each))?;
        let wrong = || format!("`each` is {}, expected a list", shown(&items));
        let total = self.total() + items.as_array().ok_or_else(wrong)?.len().saturating_sub(1);
        if total > STEPS_MAX {
            return Err(
                format!("the run would have {total} steps, expected at most {STEPS_MAX}").into()
            );
        }

        self.check_size(&items)?;
        Ok(items)
    }

    fn total(&self) -> usize {
        let lists = self.status.steps.values().filter_map(StepStatus::list);
        let more: usize = lists.map(|items| items.len().saturating_sub(1)).sum();
        self.copy.definition.steps.len() + more
    }

    /// Ends a step whose elements have all succeeded.
    pub(super) fn sum_up(&mut self, step: &RawStep) {
        let Some(status) = step.each.as_ref().and_then(|_| self.status.steps.get(&step.name))
        else {
            return;
        };
        let (StepState::Running, Some(items)) = (status.state, status.list()) else { return };

        let states = || (0..items.len()).map(|index| self.state(&element(&step.name, index)));
        if states().all(StepState::is_success) {
            let is_cached = !items.is_empty() && states().all(|it| it == StepState::Cached);
            let state = if is_cached { StepState::Cached } else { StepState::Succeeded };
            self.end(&step.name, state, &count(items.len(), "element"));
        }
    }

    /// Handles refused actions. A single action fails its step; with several, the run switches to
    /// starting steps one at a time.
    fn take_refusal(&mut self) {
        let Some(why) = &self.view.refusal else { return };
        let actions = std::mem::take(&mut self.actions);
        for (unit, _) in &actions {
            self.step(&unit.name).record = None;
        }
        match actions.as_slice() {
            [(unit, _)] => self.fail(unit, why, false),
            _ => self.status.starts_singly = true,
        }
    }

    /// Derives the run's phase, reason and progress from its steps.
    fn conclude(&mut self) {
        let now = self.view.now.0;
        let failure =
            self.failure().map(|(name, it)| format!("step `{name}` failed: {}", it.reason));

        if failure.is_some() || self.is_stopping {
            let waits =
                |step: &StepStatus| matches!(step.state, StepState::Waiting | StepState::Retrying);
            for step in self.status.steps.values_mut().filter(|step| waits(step)) {
                (step.state, step.due_ms, step.ended_ms) = (StepState::Stopped, None, Some(now));
                step.record = None;
            }
        }

        let named = |state| {
            let found = self.leaves().filter(move |(_, step)| step.state == state);
            found.map(|(name, _)| name.as_str()).collect::<Vec<_>>()
        };
        let (running, waiting) = (named(StepState::Running), named(StepState::Waiting));
        let (done, total) =
            (self.leaves().filter(|(_, it)| it.state.is_over()).count(), self.total());
        let is_complete = done == total && named(StepState::Stopped).is_empty();

        let (phase, reason) = match failure {
            _ if self.is_stopping && !running.is_empty() => {
                (Phase::Stopping, format!("stopping {}", list(&running)))
            }
            Some(failure) if running.is_empty() => (Phase::Failed, failure),
            Some(failure) => (Phase::Running, format!("waiting for {}; {failure}", list(&running))),
            None if is_complete => {
                let others = [StepState::Cached, StepState::Reused, StepState::Skipped];
                let others = others.map(|state| (named(state).len(), state)).into_iter();
                let others = others.filter(|(n, _)| *n > 0).map(|(n, it)| format!(", {n} {it}"));
                (Phase::Succeeded, count(total, "step") + &others.collect::<String>())
            }
            None if self.is_stopping => {
                (Phase::Stopped, format!("stopped after {done} of {total} steps"))
            }
            None => {
                let parts = [
                    ("running", running),
                    ("waiting for an answer to", waiting),
                    ("waiting to retry", named(StepState::Retrying)),
                ];
                let parts = parts.iter().filter(|(_, names)| !names.is_empty());
                let parts = parts.map(|(what, names)| format!("; {what} {}", list(names)));
                (Phase::Running, format!("{done} of {total} steps{}", parts.collect::<String>()))
            }
        };

        (self.status.phase, self.status.reason) = (phase, clip(&reason));
        (self.status.done, self.status.total) = (done, total);
        if phase.is_terminal() {
            self.status.ended_ms = Some(now);
            let is_open = |step: &&RawStep| self.state(&step.name) == StepState::Running;
            let open: Vec<_> = self.copy.definition.steps.iter().filter(is_open).collect();
            for step in open {
                let states: Vec<_> =
                    self.units(step).iter().map(|it| self.state(&it.name)).collect();
                let failed = states.iter().filter(|state| **state == StepState::Failed).count();
                match failed {
                    0 => self.end(&step.name, StepState::Stopped, ""),
                    _ => self.end(
                        &step.name,
                        StepState::Failed,
                        &format!("{} failed", count(failed, "element")),
                    ),
                }
            }
        }
    }
}
