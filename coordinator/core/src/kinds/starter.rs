//! Logic shared by schedules and triggers: starting runs from a template, and tracking their
//! outcomes.

use std::collections::{BTreeMap, BTreeSet};

use api::protocol::command::{Apply, Expected};
use api::records::{AnyRecord, Phase, Reference};
use api::spec::Spec;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::child::Child;
use super::experiment;
use super::kind::{Action, Plan};
use super::pipeline::{self, KIND_PIPELINE, KIND_PIPELINE_RUN, PipelineSpec, RunSpec};
use super::view::View;
use crate::decision::Refusal;
use crate::text::{clip, list, quoted};
use crate::transaction::RecordKey;

/// The kinds of records that a schedule or trigger can start.
pub const STARTED: [&str; 5] = ["job", "command", KIND_PIPELINE_RUN, "tuning", "transform"];
/// Maximum number of overlapping runs.
pub(super) const RUNS_MAX: usize = 100;

/// Named details of the time or event that starts a run, such as `time` or `uri`.
pub type Facts = BTreeMap<String, Value>;
/// Maps a run's parameter names to the [`EventFields`] that they receive.
pub type Pass = BTreeMap<String, String>;

/// How to handle a run that is due while the previous one is still active.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Overlap {
    /// Skip the new run.
    #[default]
    Skip,
    /// Start the new run once the previous one ends.
    Wait,
    /// Stop the previous run.
    Replace,
    /// Let both run.
    Allow,
}

/// The active runs and run counters of a schedule or trigger.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Runs {
    /// The runs that have not ended.
    pub running: Vec<Reference>,
    /// The number of runs started.
    #[serde(rename = "runs")]
    pub started: u64,
    /// The number of runs skipped because another was still active.
    pub overlapped: u64,
    /// The number of runs that could not be started.
    pub refused: u64,
    /// How the last run ended, or why it could not be started.
    pub last: Option<LastRun>,
}

/// The outcome of the most recent run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LastRun {
    /// The run's id. `None` if it could not be started.
    pub id: Option<String>,
    /// The run's terminal phase.
    pub phase: Phase,
    /// Why the run ended.
    pub reason: String,
    /// When the run ended.
    pub ended_ms: u64,
}

impl Runs {
    /// Updates which runs are active and which ended last.
    pub(super) fn follow(&mut self, view: &View<'_>) {
        let known = std::mem::take(&mut self.running);
        let changed = view.changed().filter(|key| STARTED.contains(&key.kind.as_str())).cloned();
        for key in known.iter().map(RecordKey::from).chain(changed).collect::<BTreeSet<_>>() {
            let Some((_, row)) = view.row(&key) else { continue };
            let (RecordKey { kind, id }, phase, reason) = (key, row.phase, row.reason);
            match row.ended_ms {
                None => self.running.push(Reference { kind, id }),
                Some(ended_ms) if self.last.as_ref().is_none_or(|it| it.ended_ms <= ended_ms) => {
                    self.last = Some(LastRun { id: Some(id), phase, reason, ended_ms });
                }
                Some(_) => {}
            }
        }
    }

    /// Returns whether another run can start now.
    pub(super) fn has_room(&self, overlap: Overlap) -> bool {
        self.running.len() < if overlap == Overlap::Allow { RUNS_MAX } else { 1 }
    }

    /// Returns whether a due run can start now. With the `Replace` policy, also stops the active
    /// runs.
    pub(super) fn make_room(&self, overlap: Overlap, plan: &mut Plan) -> bool {
        if overlap == Overlap::Replace {
            plan.actions.extend(self.running.iter().map(|run| Action::Stop(run.into())));
        }
        self.has_room(overlap)
    }

    /// Records a run that could not be started.
    pub(super) fn refuse(&mut self, reason: &str, ended_ms: u64) {
        self.last =
            Some(LastRun { id: None, phase: Phase::Failed, reason: clip(reason), ended_ms });
        self.refused += 1;
    }

    /// Returns the phase and reason for a schedule or trigger that a user stopped.
    pub(super) fn stopping(&self) -> (Phase, String) {
        match self.running.is_empty() {
            true => (Phase::Stopped, "stopped".into()),
            false => (Phase::Stopping, "stopping its runs".into()),
        }
    }

    /// Returns the `runs` and `last` list columns.
    pub(super) fn columns(&self) -> BTreeMap<String, Value> {
        let last = self.last.as_ref().map(|last| ("last".into(), last.phase.to_string().into()));
        [("runs".into(), self.started.into())].into_iter().chain(last).collect()
    }
}

/// Rejects a template from which no run could start. `check_field` accepts the name of an available
/// event field, or says which ones exist.
pub(super) fn check(
    template: &Child,
    pass: &Pass,
    has_fact: impl Fn(&str) -> Result<(), String>,
    view: &View<'_>,
) -> Result<(), Refusal> {
    let invalid = Refusal::Invalid;
    if !STARTED.contains(&template.kind()) {
        let (found, expected) = (quoted(template.kind()), STARTED.join(", "));
        return Err(invalid(format!(
            "a run cannot be of the kind {found}: expected one of {expected}; a pipeline can have it as a step"
        )));
    }

    let mut tried = template.clone();
    for (name, fact) in pass {
        let passed = has_fact(fact).and_then(|()| set(&mut tried, name, &"/".into(), None));
        passed.map_err(|why| invalid(format!("cannot pass {}: {why}", quoted(fact))))?;
    }

    match template {
        Child::Workload(spec) => {
            if let Spec::Job(job) = spec {
                job.validate().map_err(|error| invalid(error.to_string()))?;
            }
            spec.clone().take_experiment().iter().try_for_each(|it| experiment::check_title(it))
        }
        Child::Record(apply) if apply.kind == KIND_PIPELINE_RUN => {
            check_parameters(apply, pass, view)
        }
        Child::Record(Apply { kind, name, spec, .. }) => {
            let record = AnyRecord::of(name.to_string(), name.clone(), spec.clone(), Value::Null);
            // With bindings, the final specification is not known yet, so it cannot be validated.
            let kind = super::named(kind).filter(|_| pass.is_empty());
            kind.map_or(Ok(()), |kind| kind.admit(&record, None, view).map(drop))
        }
    }
}

/// Checks that a run's pipeline exists, and that the run's parameters match the declared ones.
fn check_parameters(apply: &Apply, pass: &Pass, view: &View<'_>) -> Result<(), Refusal> {
    let run: RunSpec =
        api::json::convert(&apply.spec).map_err(|e| Refusal::Invalid(e.to_string()))?;
    let key = crate::names::find(view.records(), KIND_PIPELINE, run.pipeline.as_str())?;
    let found = view.get::<api::records::Record<PipelineSpec, Value>>(&key.kind, &key.id);
    let mut declared = found.map(|it| it.spec.definition.parameters).unwrap_or_default();

    let names: Vec<&str> = declared.iter().map(|it| it.name.as_str()).collect();
    let wrong = |why: String| Refusal::Invalid(format!("pipeline `{}`: {why}", run.pipeline));
    if let Some(name) = pass.keys().find(|name| !names.contains(&name.as_str())) {
        return Err(wrong(format!("it has no parameter {}{}", quoted(name), others(&names))));
    }

    declared.retain(|it| !pass.contains_key(&it.name));
    let mut given = run.parameters.clone();
    given.retain(|name, _| !pass.contains_key(name));
    pipeline::parameters(&declared, &given).map(drop).map_err(|error| wrong(error.to_string()))
}

fn others(names: &[&str]) -> String {
    if names.is_empty() { String::new() } else { format!("; it has {}", list(names)) }
}

/// Builds the next run from `template`. A command also gets the given environment variable. The
/// error is a message for the user.
pub(super) fn run(
    template: &Child,
    pass: &Pass,
    facts: &Facts,
    variable_name: &str,
    variable_value: String,
    view: &View<'_>,
) -> Result<Child, String> {
    let mut run = template.clone();
    if let Child::Workload(spec) = template {
        run = run.named(crate::names::claim_own(view.records(), spec.kind(), spec.name()));
    }

    for (name, fact) in pass {
        let value = facts.get(fact).ok_or_else(|| format!("it has no {}", quoted(fact)))?;
        set(&mut run, name, value, facts.get("path").filter(|_| fact == "uri"))?;
    }

    match &mut run {
        Child::Workload(Spec::Command(command)) => {
            command.environment.insert(variable_name.to_owned(), variable_value);
        }
        Child::Workload(_) => {}
        Child::Record(apply) => {
            apply.expected = Expected::Absent;
            // Workloads and the runs of pipelines get their numbers from the leader.
            if apply.kind != KIND_PIPELINE_RUN {
                apply.name = apply.name.numbered(view.records().applied() + 1);
            }
        }
    }
    Ok(run)
}

/// Sets a workload's channel, a command's variable, a pipeline's parameter, or a string field of
/// another specification. `path` is the local file behind `value`, if that is an object stored in a
/// folder.
fn set(run: &mut Child, name: &str, value: &Value, path: Option<&Value>) -> Result<(), String> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let address = match text(path.unwrap_or(value)) {
        path if path.starts_with('/') => format!("file://{path}"),
        uri => uri,
    };

    match run {
        Child::Workload(Spec::Job(job)) => {
            let names: Vec<&str> = job.channels.keys().map(String::as_str).collect();
            let absent = format!("the job has no channel {}{}", quoted(name), others(&names));
            job.channels.get_mut(name).ok_or(absent)?.uri = address;
        }
        Child::Workload(Spec::Command(command)) if command.channels.contains_key(name) => {
            command.channels.insert(name.to_owned(), address);
        }
        Child::Workload(Spec::Command(command)) => {
            let is_plain = name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_');
            if !is_plain || name.is_empty() {
                return Err(format!("{} is no channel, and no name of a variable", quoted(name)));
            }
            // An environment variable cannot contain NUL.
            command.environment.insert(name.to_owned(), text(value).replace('\0', " "));
        }
        Child::Workload(Spec::Replicas(_)) => {}
        Child::Record(Apply { kind, spec, .. }) if kind == KIND_PIPELINE_RUN => {
            let mut typed: RunSpec =
                api::json::convert(&*spec).map_err(|error| error.to_string())?;
            // The pipeline parses the string as the parameter's type.
            typed.parameters.insert(name.to_owned(), text(value).into());
            *spec = serde_json::json!(typed);
        }
        Child::Record(Apply { kind, spec, .. }) => {
            let field = spec.pointer_mut(&format!("/{}", name.replace('.', "/")));
            let Some(Value::String(field)) = field else {
                return Err(format!(
                    "the specification of the {kind} has no text {}",
                    quoted(name)
                ));
            };
            *field = if field.contains("://") { address } else { text(value) };
        }
    }
    Ok(())
}
