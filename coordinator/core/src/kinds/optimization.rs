//! Model optimisations. A command (a child workload) converts a model to ONNX, then verifies and
//! benchmarks it. On success, the saved model becomes a new version in the registry.
//!
//! A *compilation* is the SageMaker form, which reads and writes model archives instead of registry
//! versions.

mod spec;

use std::collections::BTreeMap;

use api::ids::{ModelId, Name};
use api::protocol::session::ExitCause;
use api::records::{DesiredState, KIND_MODEL, Phase, Workload};
use api::spec::buckets::is_object_uri;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use self::spec::{AcceptanceCriteria, Compilation, OptimizationSpec, OptimizationSpecError};
use super::hooks::KindHooks;
use super::kind::{ChildAction, Kind, ListRow, ReconcilePlan, RecordOf};
use super::links::{LineageLink, LineageLinks, LineageNode};
use super::model::{
    self, Approval, ImportInput, Model, ModelEdit, ModelFiles, ModelSpec, ModelState,
};
use super::view::ReconcileView;
use super::{model_group, publish};
use crate::decision::Rejection;
use crate::text::truncate_for_record;

/// The kind name of optimisation records. A record's id is its name.
pub const KIND_OPTIMIZATION: &str = "optimization";
/// The metadata key that names the version that an optimised model was made from.
pub const ORIGINAL_MODEL_KEY: &str = "optimized_from";
const IMPORT_TASK_NAME: &str = "import";
const AUTOML_REASON: &str = "it is a model of `cluster train`, whose data preparation and ensemble \
    cannot be converted to ONNX: deploy it as it is";

/// The record kind for model optimisations.
#[derive(Debug)]
pub struct Optimization;

/// The status of an optimisation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OptimizationStatus {
    /// The optimisation's phase.
    pub phase: Phase,
    /// Why the optimisation is in this phase.
    pub reason: String,
    /// Whether the command was submitted.
    pub is_submitted: bool,
    /// The id of that command.
    pub command: Option<Name>,
    /// The command's measurements, kept even if the result is not good enough.
    pub metrics: BTreeMap<String, f64>,
    /// Whether the result was sent to the registry.
    pub is_registered: bool,
    /// The model version that the result was registered as.
    pub version: Option<String>,
    /// When the command first ran.
    pub started_ms: Option<u64>,
    /// When the optimisation ended.
    pub ended_ms: Option<u64>,
}

impl OptimizationStatus {
    /// Returns `(label, original value, optimised value)` for each metric measured on both models.
    pub fn metric_comparisons(&self) -> impl Iterator<Item = (&'static str, f64, f64)> {
        let metric_labels = [
            ("Latency per request (ms)", "latency_ms"),
            ("p99 latency (ms)", "p99_ms"),
            ("Requests per second (batched)", "requests_per_second"),
            ("Accuracy", "accuracy"),
            ("Root mean squared error", "rmse"),
        ];
        metric_labels.into_iter().filter_map(|(label, name)| {
            Some((label, *self.metrics.get(&format!("original_{name}"))?, *self.metrics.get(name)?))
        })
    }

    /// Describes how many responses of the two models match.
    pub fn describe_agreement(&self) -> Option<String> {
        let rows = self.metrics.get("rows")?;
        let share = self.metrics.get("agreement")?;
        Some(format!("{:.0} of {rows} responses are identical", rows * share))
    }
}

/// An optimisation's terminal phase and the reason for it.
type FinalState = (Phase, String);

/// Returns the name of an unfinished optimisation that needs this model version.
fn optimization_using(view: &ReconcileView<'_>, model: &ModelId) -> Option<Name> {
    let optimizations = view.list_live::<RecordOf<Optimization>>(KIND_OPTIMIZATION);
    let model = model.to_string();
    let mut running = optimizations.into_iter().filter(|record| record.status.ended_ms.is_none());
    running.find(|record| record.spec.model == model).map(|record| record.name)
}

impl Kind for Optimization {
    const NAME: &'static str = KIND_OPTIMIZATION;
    const COLUMNS: &'static [&'static str] =
        &["model", "precision", "result", "speedup", "command", "request", "metrics."];
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "An optimisation creates a faster version of a model, if its predictions stay the same.",
        "cluster optimize MODEL --data rows.csv",
    ];
    const HOOKS: &'static KindHooks =
        &KindHooks { find_model_dependent: optimization_using, ..KindHooks::NONE };
    type Spec = OptimizationSpec;
    type Status = OptimizationStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let name = &record.name;
        let spec = &mut record.spec;
        if let Some(previous) = previous {
            let text = format!("optimization `{name}` already exists: choose another name");
            return (previous.spec == *spec).then_some(()).ok_or(Rejection::Exists(text));
        }

        let invalid = |problem| Rejection::Invalid(format!("optimization `{name}`: {problem}"));
        spec.validate().map_err(|error| invalid(error.to_string()))?;
        spec.criteria = spec.criteria.with_defaults(spec.int8);
        if !(spec.data.starts_with("file:///") || is_object_uri(&spec.data) || spec.data.is_empty())
        {
            let uri = truncate_for_record(&spec.data);
            return Err(invalid(format!("found `{uri}`, expected `file:///…` or `s3://…`")));
        }

        if spec.compilation.is_some() {
            let has_no_model = spec.model.is_empty() && spec.group.is_none();
            return has_no_model
                .then_some(())
                .ok_or(invalid("a compilation takes no model".into()));
        }

        let model_record = model::find(view.records(), &spec.model)?;
        let problem = match (
            model::state(&model_record),
            model_record.spec.annotations.metadata.get(ORIGINAL_MODEL_KEY),
        ) {
            (_, Some(original)) => Some(format!("it is already optimised: use `{original}`")),
            (ModelState::Failed(reason), _) => Some(format!("it has no files: {reason}")),
            (ModelState::Ready(files), _) if is_automl_model(&model_record, files) => {
                Some(AUTOML_REASON.to_owned())
            }
            (ModelState::Ready(files), _) => spec::unsupported_reason(files),
            (ModelState::Importing, _) => None,
        };
        if let Some(problem) = problem {
            let text = format!("model `{}` cannot be optimised: {problem}", model_record.id);
            return Err(Rejection::Invalid(text));
        }

        let group = spec.group.get_or_insert_with(|| model_record.name.clone());
        *group = crate::names::stored_name_in_scope(view.records(), KIND_MODEL, group);
        check_approval(&model_record, group, view)?;
        spec.model = model_record.id;
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let spec = &record.spec;
        let status = &record.status;
        let columns = [
            ("model", json!(spec.model)),
            ("precision", json!(if spec.int8 { "int8" } else { "float" })),
            ("result", json!(status.version)),
            (
                "speedup",
                json!(status.metrics.get("speedup").map(|it| (it * 100.0).round() / 100.0)),
            ),
            ("command", json!(status.command)),
            ("request", json!(spec.compilation.as_ref().map(|_| "compilation"))),
        ];
        let columns = columns.into_iter().filter(|(_, value)| !value.is_null() && value != "");
        let metrics =
            status.metrics.iter().map(|(name, it)| (format!("metrics.{name}"), json!(it)));

        let row = ListRow::new(status.phase, &status.reason, record.created_ms, status.ended_ms);
        row.with_columns(columns).with_columns(metrics)
    }

    // Only compilations need links. For other optimisations the lineage is already complete: the
    // command links to the model and data, and the new version links to the command.
    fn links(record: &RecordOf<Self>) -> LineageLinks {
        let Some(Compilation { source, .. }) = &record.spec.compilation else {
            return LineageLinks::default();
        };
        let archive = source.request["PrimaryContainer"]["ModelDataUrl"].as_str();
        let inputs = archive
            .map(|uri| LineageLink::new(LineageNode::data(uri), "model"))
            .into_iter()
            .collect();
        LineageLinks { inputs, ..LineageLinks::default() }
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let mut plan = ReconcilePlan::default();
        if record.desired_state == DesiredState::Deleted && record.spec.compilation.is_some() {
            plan.folder_to_delete = Some(import_key(record));
        }
        if record.status.ended_ms.is_some() {
            return plan;
        }

        let final_state = match view.children::<Workload<CommandSpec>>(KIND_COMMAND).pop() {
            Some(command) => track_command(record, command, view, &mut plan),
            None => submit_command(record, view, &mut plan),
        };
        if let Some((phase, reason)) = final_state {
            let status = &mut record.status;
            status.phase = phase;
            status.reason = reason;
            status.ended_ms = Some(view.now.0);
        }
        plan
    }
}

/// Returns whether `cluster train` made the model. Users can set the tag too, so this also looks
/// for the seed that Cohort's own training jobs leave in the environment.
fn is_automl_model(model: &RecordOf<Model>, files: &ModelFiles) -> bool {
    let program = files.artifact.program.as_ref();
    let has_seed = program.is_some_and(|program| program.environment.contains_key("COHORT_SEED"));
    has_seed && model.tags.get("algorithm").is_some_and(|algorithm| algorithm == "automl")
}

/// Ensures that an optimised copy cannot bypass a rejection or an approval policy. If the target
/// group requires approval, the copy will be reviewed there, so it is enough that the original was
/// not rejected.
fn check_approval(
    original: &RecordOf<Model>,
    group: &Name,
    view: &ReconcileView<'_>,
) -> Result<(), Rejection> {
    let group = model_group::read(view.records(), group.as_str())?;
    let requires_approval = group.is_some_and(|group| group.spec.requires_approval);
    match requires_approval && model::approval(original) != Approval::Rejected {
        true => Ok(()),
        false => model::check_approved(view.records(), original),
    }
}

/// Returns the store folder for a compilation's imported model.
fn import_key(record: &RecordOf<Optimization>) -> String {
    format!("imported/{}-compiled-{}", record.id, record.created_ms)
}

fn fail(reason: impl AsRef<str>) -> Option<FinalState> {
    Some((Phase::Failed, truncate_for_record(reason.as_ref())))
}

/// Submits the command once the model's files are available.
fn submit_command(
    record: &mut RecordOf<Optimization>,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) -> Option<FinalState> {
    if record.desired_state != DesiredState::Running {
        return Some((Phase::Stopped, "stopped by a user".into()));
    } else if let Some(rejection) = &view.rejection {
        return fail(rejection);
    } else if record.status.is_submitted {
        return fail("its command was deleted");
    }

    let files = match model_files(record, view, plan) {
        Ok(Some(files)) => files,
        Ok(None) => {
            record.status.reason = "waiting for the import of the model".into();
            return None;
        }
        Err(problem) => return fail(problem),
    };
    if let Some(problem) = spec::unsupported_reason(&files) {
        return fail(format!("the model cannot be optimised: {problem}"));
    }

    record.status.is_submitted = true;
    record.status.reason = "submitted".into();
    plan.actions.push(ChildAction::Submit(record.spec.build_command(&record.name, &files).into()));
    None
}

/// Returns the model's files, or `None` while they are being imported.
fn model_files(
    record: &RecordOf<Optimization>,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) -> Result<Option<ModelFiles>, String> {
    let Some(Compilation { source, .. }) = &record.spec.compilation else {
        let id = &record.spec.model;
        return match view.get::<RecordOf<Model>>(KIND_MODEL, id).as_ref().map(model::state) {
            None => Err(format!("model `{id}` was deleted")),
            Some(ModelState::Failed(reason)) => Err(format!("model `{id}` has no files: {reason}")),
            Some(ModelState::Importing) => Ok(None),
            Some(ModelState::Ready(files)) => Ok(Some(files.clone())),
        };
    };

    let Some(result) = model::IMPORT_TASK.result(view, IMPORT_TASK_NAME) else {
        let input = ImportInput {
            hub_tokens: Default::default(),
            source: source.clone(),
            key: import_key(record),
        };
        plan.tasks.push(model::IMPORT_TASK.task(IMPORT_TASK_NAME, &input));
        return Ok(None);
    };
    Ok(Some(result?.files))
}

/// Copies the command's state into the status. Returns the final state once the optimisation has
/// ended.
fn track_command(
    record: &mut RecordOf<Optimization>,
    command: Workload<CommandSpec>,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) -> Option<FinalState> {
    let status = &mut record.status;
    let command_status = &command.status;
    status.command = Some(command.id.clone());
    status.started_ms = command_status.started_ms;
    status.metrics.clone_from(&command_status.metrics);

    let current_attempt_failure =
        command_status.first_cause.as_ref().filter(|it| it.generation == command_status.generation);
    match (
        publish::effective_phase(&command.spec.outputs, command_status),
        current_attempt_failure.map(|failure| &failure.cause),
    ) {
        (Phase::Succeeded, _) if record.spec.compilation.is_some() => {
            Some((Phase::Succeeded, format_speedup(status)))
        }
        (Phase::Succeeded, _) => register_result(record, command, view, plan),
        (Phase::Failed, Some(ExitCause::Code { message, .. })) if !message.is_empty() => {
            fail(message)
        }
        (phase, _) if phase.is_terminal() => Some((phase, command_status.reason.clone())),
        (phase, cause) => {
            let is_working = phase == Phase::Running && cause.is_none();
            let reason = if is_working {
                "converting, verifying and measuring"
            } else {
                &command_status.reason
            };
            status.phase = phase;
            status.reason = reason.to_owned();
            None
        }
    }
}

fn format_speedup(status: &OptimizationStatus) -> String {
    format!("{:.1} times as fast", status.metrics.get("speedup").unwrap_or(&f64::NAN))
}

/// Registers the command's saved model as a version, and looks up its number on the next reconcile.
fn register_result(
    record: &mut RecordOf<Optimization>,
    command: Workload<CommandSpec>,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) -> Option<FinalState> {
    let spec = &record.spec;
    let status = &mut record.status;
    let (Some(group), Some(saved_model)) = (&spec.group, command.status.model) else {
        return fail("its command has saved no model");
    };

    let registration_failure =
        |reason: &str| fail(format!("its result cannot be registered: {reason}"));
    if let Some(rejection) = &view.rejection {
        return registration_failure(rejection);
    } else if record.desired_state == DesiredState::Deleted && !status.is_registered {
        return Some((Phase::Stopped, "stopped by a user".into()));
    } else if status.is_registered {
        let mut versions =
            view.list::<RecordOf<Model>>(KIND_MODEL, &format!("{group}:")).into_iter();
        let is_result = |it: &RecordOf<Model>| {
            it.spec.job.as_ref() == Some(&command.id) && it.spec.from.is_none()
        };
        status.version = versions.find(is_result).map(|it| it.id);
        let Some(version) = &status.version else { return fail("its result was deleted") };
        return Some((
            Phase::Succeeded,
            format!("registered `{version}`, which is {}", format_speedup(status)),
        ));
    }

    // The original may have been rejected in the meantime.
    let original = view.get::<RecordOf<Model>>(KIND_MODEL, &spec.model);
    if let Some(Err(rejection)) = original.map(|it| check_approval(&it, group, view)) {
        return registration_failure(&rejection.to_string());
    }

    let precision = if spec.int8 { " in int8" } else { "" };
    let metadata =
        [(ORIGINAL_MODEL_KEY, spec.model.clone()), (KIND_OPTIMIZATION, record.id.clone())];
    let edit = ModelEdit {
        description: Some(format!("{} with ONNX Runtime{precision}", spec.model)),
        metadata: metadata.map(|(key, value)| (key.to_owned(), Some(value))).into(),
        ..ModelEdit::default()
    };
    let job = Some(command.id);
    let files = Some(spec::result_files(&command.spec, saved_model));
    let register_request =
        edit.into_register_request(group.clone(), ModelSpec { job, files, ..ModelSpec::default() });

    plan.actions.push(ChildAction::ApplyUnowned(register_request));
    status.is_registered = true;
    status.reason = "registering the result".into();
    plan.wake_at = Some(view.now);
    None
}
