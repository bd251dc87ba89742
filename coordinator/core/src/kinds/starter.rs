//! Logic shared by schedules and triggers: starting runs from a template, and tracking their
//! outcomes.

use std::collections::{BTreeMap, BTreeSet};

use api::protocol::command::{ApplyRequest, Precondition};
use api::records::{AnyRecord, Phase, RecordRef};
use api::spec::WorkloadSpec;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::child::ChildSpec;
use super::experiment;
use super::kind::{ChildAction, ReconcilePlan};
use super::pipeline::{self, KIND_PIPELINE, KIND_PIPELINE_RUN, PipelineRunSpec, PipelineSpec};
use super::view::ReconcileView;
use crate::decision::Rejection;
use crate::text::{format_name_list, quoted, truncate_for_record};
use crate::transaction::RecordKey;

/// The kinds of records that a schedule or trigger can start.
pub const STARTABLE_KINDS: [&str; 5] = ["job", "command", KIND_PIPELINE_RUN, "tuning", "transform"];
/// Maximum number of overlapping runs.
pub(super) const MAX_CONCURRENT_RUNS: usize = 100;

/// Named details of the time or event that starts a run, such as `time` or `uri`.
pub type EventFields = BTreeMap<String, Value>;
/// Maps a run's parameter names to the [`EventFields`] that they receive.
pub type ParameterBindings = BTreeMap<String, String>;

/// How to handle a run that is due while the previous one is still active.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OverlapPolicy {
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
pub struct RunTracker {
    /// The runs that have not ended.
    pub running: Vec<RecordRef>,
    /// The number of runs started.
    #[serde(rename = "runs")]
    pub started_count: u64,
    /// The number of runs skipped because another was still active.
    #[serde(rename = "overlapped")]
    pub overlap_skips: u64,
    /// The number of runs that could not be started.
    #[serde(rename = "refused")]
    pub rejected_count: u64,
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

impl RunTracker {
    /// Updates which runs are active and which ended last.
    pub(super) fn refresh(&mut self, view: &ReconcileView<'_>) {
        let tracked_runs = std::mem::take(&mut self.running);
        let changed_runs = view
            .changed_children()
            .filter(|key| STARTABLE_KINDS.contains(&key.kind.as_str()))
            .cloned();
        for key in
            tracked_runs.iter().map(RecordKey::from).chain(changed_runs).collect::<BTreeSet<_>>()
        {
            let Some((_, row)) = view.envelope_and_row(&key) else { continue };
            let RecordKey { kind, id } = key;
            let phase = row.phase;
            let reason = row.reason;
            match row.ended_ms {
                None => self.running.push(RecordRef { kind, id }),
                Some(ended_ms) if self.last.as_ref().is_none_or(|it| it.ended_ms <= ended_ms) => {
                    self.last = Some(LastRun { id: Some(id), phase, reason, ended_ms });
                }
                Some(_) => {}
            }
        }
    }

    /// Returns whether another run can start now.
    pub(super) fn can_start(&self, overlap: OverlapPolicy) -> bool {
        self.running.len() < if overlap == OverlapPolicy::Allow { MAX_CONCURRENT_RUNS } else { 1 }
    }

    /// Returns whether a due run can start now. With the `Replace` policy, also stops the active
    /// runs.
    pub(super) fn prepare_start(&self, overlap: OverlapPolicy, plan: &mut ReconcilePlan) -> bool {
        if overlap == OverlapPolicy::Replace {
            plan.actions.extend(self.running.iter().map(|run| ChildAction::Stop(run.into())));
        }
        self.can_start(overlap)
    }

    /// Records a run that could not be started.
    pub(super) fn record_rejection(&mut self, reason: &str, ended_ms: u64) {
        self.last = Some(LastRun {
            id: None,
            phase: Phase::Failed,
            reason: truncate_for_record(reason),
            ended_ms,
        });
        self.rejected_count += 1;
    }

    /// Returns the phase and reason for a schedule or trigger that a user stopped.
    pub(super) fn stop_state(&self) -> (Phase, String) {
        match self.running.is_empty() {
            true => (Phase::Stopped, "stopped".into()),
            false => (Phase::Stopping, "stopping its runs".into()),
        }
    }

    /// Returns the `runs` and `last` list columns.
    pub(super) fn columns(&self) -> BTreeMap<String, Value> {
        let last = self.last.as_ref().map(|last| ("last".into(), last.phase.to_string().into()));
        [("runs".into(), self.started_count.into())].into_iter().chain(last).collect()
    }
}

/// Rejects a template from which no run could start. `check_field` validates the name of an event
/// field; its error lists the available fields.
pub(super) fn check_template(
    template: &ChildSpec,
    bindings: &ParameterBindings,
    check_field: impl Fn(&str) -> Result<(), String>,
    view: &ReconcileView<'_>,
) -> Result<(), Rejection> {
    let invalid = Rejection::Invalid;
    if !STARTABLE_KINDS.contains(&template.kind()) {
        let actual = quoted(template.kind());
        let expected = STARTABLE_KINDS.join(", ");
        return Err(invalid(format!(
            "a run cannot be of the kind {actual}: expected one of {expected}; a pipeline can run it as a step"
        )));
    }

    // Try the bindings on a copy, with `/` as a placeholder value.
    let mut scratch_run = template.clone();
    for (name, field) in bindings {
        let result = check_field(field)
            .and_then(|()| bind_parameter(&mut scratch_run, name, &"/".into(), None));
        result.map_err(|reason| invalid(format!("cannot pass {}: {reason}", quoted(field))))?;
    }

    match template {
        ChildSpec::Workload(spec) => {
            if let WorkloadSpec::Job(job) = spec {
                job.validate().map_err(|error| invalid(error.to_string()))?;
            }
            spec.clone().take_experiment().iter().try_for_each(|it| experiment::check_title(it))
        }
        ChildSpec::Record(apply) if apply.kind == KIND_PIPELINE_RUN => {
            check_parameters(apply, bindings, view)
        }
        ChildSpec::Record(ApplyRequest { kind, name, spec, .. }) => {
            let record =
                AnyRecord::from_parts(name.to_string(), name.clone(), spec.clone(), Value::Null);
            // With bindings, the final specification is not known yet, so it cannot be validated.
            let kind = super::by_name(kind).filter(|_| bindings.is_empty());
            kind.map_or(Ok(()), |kind| kind.admit(&record, None, view).map(drop))
        }
    }
}

/// Checks that a run's pipeline exists, and that the run's parameters match the declared ones.
fn check_parameters(
    apply: &ApplyRequest,
    bindings: &ParameterBindings,
    view: &ReconcileView<'_>,
) -> Result<(), Rejection> {
    let run: PipelineRunSpec =
        api::json::convert(&apply.spec).map_err(|e| Rejection::Invalid(e.to_string()))?;
    let key = crate::names::find_record(view.records(), KIND_PIPELINE, run.pipeline.as_str())?;
    let saved_pipeline = view.get::<api::records::Record<PipelineSpec, Value>>(&key.kind, &key.id);
    let mut declared = saved_pipeline.map(|it| it.spec.definition.parameters).unwrap_or_default();

    let names: Vec<&str> = declared.iter().map(|it| it.name.as_str()).collect();
    let invalid =
        |reason: String| Rejection::Invalid(format!("pipeline `{}`: {reason}", run.pipeline));
    if let Some(name) = bindings.keys().find(|name| !names.contains(&name.as_str())) {
        return Err(invalid(format!(
            "it has no parameter {}{}",
            quoted(name),
            available_names_hint(&names)
        )));
    }

    declared.retain(|it| !bindings.contains_key(&it.name));
    let mut provided = run.parameters.clone();
    provided.retain(|name, _| !bindings.contains_key(name));
    pipeline::resolve_parameters(&declared, &provided)
        .map(drop)
        .map_err(|error| invalid(error.to_string()))
}

fn available_names_hint(names: &[&str]) -> String {
    if names.is_empty() { String::new() } else { format!("; it has {}", format_name_list(names)) }
}

/// Builds the next run from `template`. A command also gets the given environment variable. The
/// error is a message for the user.
pub(super) fn build_run(
    template: &ChildSpec,
    bindings: &ParameterBindings,
    event_fields: &EventFields,
    variable_name: &str,
    variable_value: String,
    view: &ReconcileView<'_>,
) -> Result<ChildSpec, String> {
    let mut run = template.clone();
    if let ChildSpec::Workload(spec) = template {
        run = run.with_name(crate::names::stored_name_in_scope(
            view.records(),
            spec.kind(),
            spec.name(),
        ));
    }

    for (name, field) in bindings {
        let value =
            event_fields.get(field).ok_or_else(|| format!("it has no {}", quoted(field)))?;
        bind_parameter(&mut run, name, value, event_fields.get("path").filter(|_| field == "uri"))?;
    }

    match &mut run {
        ChildSpec::Workload(WorkloadSpec::Command(command)) => {
            command.environment.insert(variable_name.to_owned(), variable_value);
        }
        ChildSpec::Workload(_) => {}
        ChildSpec::Record(apply) => {
            apply.expected = Precondition::Absent;
            // Make the name unique. For workloads and pipeline runs, the leader adds the number
            // itself.
            if apply.kind != KIND_PIPELINE_RUN {
                apply.name = apply.name.with_number_suffix(view.records().applied_index() + 1);
            }
        }
    }
    Ok(run)
}

/// Passes `value` to the run under `name`. Depending on the run, `name` is a data channel, an
/// environment variable, a pipeline parameter, or a string field of the specification.
///
/// If `value` is the URI of an object that is stored as a local file, `path` is that file's path.
fn bind_parameter(
    run: &mut ChildSpec,
    name: &str,
    value: &Value,
    path: Option<&Value>,
) -> Result<(), String> {
    let to_plain_string =
        |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let data_uri = match to_plain_string(path.unwrap_or(value)) {
        path if path.starts_with('/') => format!("file://{path}"),
        uri => uri,
    };

    match run {
        ChildSpec::Workload(WorkloadSpec::Job(job)) => {
            let names: Vec<&str> = job.channels.keys().map(String::as_str).collect();
            let missing_channel =
                format!("the job has no channel {}{}", quoted(name), available_names_hint(&names));
            job.channels.get_mut(name).ok_or(missing_channel)?.uri = data_uri;
        }
        ChildSpec::Workload(WorkloadSpec::Command(command))
            if command.channels.contains_key(name) =>
        {
            command.channels.insert(name.to_owned(), data_uri);
        }
        ChildSpec::Workload(WorkloadSpec::Command(command)) => {
            let is_valid_variable = name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_');
            if !is_valid_variable || name.is_empty() {
                return Err(format!(
                    "{} is neither a channel nor a valid variable name",
                    quoted(name)
                ));
            }
            // An environment variable cannot contain NUL.
            command.environment.insert(name.to_owned(), to_plain_string(value).replace('\0', " "));
        }
        ChildSpec::Workload(WorkloadSpec::Replicas(_)) => {}
        ChildSpec::Record(ApplyRequest { kind, spec, .. }) if kind == KIND_PIPELINE_RUN => {
            let mut run_spec: PipelineRunSpec =
                api::json::convert(&*spec).map_err(|error| error.to_string())?;
            // The pipeline parses the string as the parameter's type.
            run_spec.parameters.insert(name.to_owned(), to_plain_string(value).into());
            *spec = serde_json::json!(run_spec);
        }
        ChildSpec::Record(ApplyRequest { kind, spec, .. }) => {
            let field = spec.pointer_mut(&format!("/{}", name.replace('.', "/")));
            let Some(Value::String(field)) = field else {
                return Err(format!(
                    "the specification of the {kind} has no text {}",
                    quoted(name)
                ));
            };
            *field = if field.contains("://") { data_uri } else { to_plain_string(value) };
        }
    }
    Ok(())
}
