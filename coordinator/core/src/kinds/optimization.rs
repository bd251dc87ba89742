//! Model optimisations. One command converts a model to ONNX, then verifies and benchmarks it. On
//! success, the saved model becomes a new version in the registry.

mod spec;

use std::collections::BTreeMap;

use api::ids::{ModelId, Name};
use api::protocol::session::ExitCause;
use api::records::{Desired, KIND_MODEL, Phase, Workload};
use api::spec::buckets::is_object;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use self::spec::{Compilation, Demands, OptimizationSpec, OptimizationSpecError};
use super::hooks::Hooks;
use super::kind::{Action, Kind, Plan, RecordOf, Row};
use super::links::{Link, Links, Node};
use super::model::{self, Approval, Edit, Files, Import, Model, ModelSpec, State};
use super::view::View;
use super::{model_group, publish};
use crate::decision::Refusal;
use crate::text::clip;

/// The kind name of optimisation records. A record's id is its name.
pub const KIND_OPTIMIZATION: &str = "optimization";
/// The metadata key that names the version that an optimised model was made from.
pub const ORIGINAL: &str = "optimized_from";
const IMPORT_TASK: &str = "import";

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
    pub fn compared(&self) -> impl Iterator<Item = (&'static str, f64, f64)> {
        let all = [
            ("Milliseconds for a request", "latency_ms"),
            ("Their 99th percentile", "p99_ms"),
            ("Requests per second, in batches", "requests_per_second"),
            ("Accuracy", "accuracy"),
            ("Root of the mean squared error", "rmse"),
        ];
        all.into_iter().filter_map(|(what, name)| {
            Some((what, *self.metrics.get(&format!("original_{name}"))?, *self.metrics.get(name)?))
        })
    }

    /// Describes how many responses of the two models match.
    pub fn agreement(&self) -> Option<String> {
        let (rows, share) = (self.metrics.get("rows")?, self.metrics.get("agreement")?);
        Some(format!("{:.0} of {rows} answers are the same", rows * share))
    }
}

/// An optimisation's terminal phase and the reason for it.
type End = (Phase, String);

/// Returns the name of an unfinished optimisation that needs this model version.
fn user(view: &View<'_>, model: &ModelId) -> Option<Name> {
    let (all, model) = (view.live::<RecordOf<Optimization>>(KIND_OPTIMIZATION), model.to_string());
    let mut running = all.into_iter().filter(|one| one.status.ended_ms.is_none());
    running.find(|one| one.spec.model == model).map(|one| one.name)
}

impl Kind for Optimization {
    const NAME: &'static str = KIND_OPTIMIZATION;
    const COLUMNS: &'static [&'static str] =
        &["model", "precision", "result", "speedup", "command", "request", "metrics."];
    const FIRST: [&'static str; 2] = [
        "An optimisation makes a faster version of a model, if its answers stay the same.",
        "cluster optimize MODEL --data rows.csv",
    ];
    const HOOKS: &'static Hooks = &Hooks { uses: user, ..Hooks::NONE };
    type Spec = OptimizationSpec;
    type Status = OptimizationStatus;

    fn admit(
        record: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let (name, spec) = (&record.name, &mut record.spec);
        if let Some(former) = former {
            let text = format!("optimization `{name}` already exists: choose another name");
            return (former.spec == *spec).then_some(()).ok_or(Refusal::Exists(text));
        }

        let invalid = |problem| Refusal::Invalid(format!("optimization `{name}`: {problem}"));
        spec.check().map_err(|error| invalid(error.to_string()))?;
        spec.demands = spec.demands.filled(spec.int8);
        if !(spec.data.starts_with("file:///") || is_object(&spec.data) || spec.data.is_empty()) {
            let uri = clip(&spec.data);
            return Err(invalid(format!("found `{uri}`, expected `file:///…` or `s3://…`")));
        }

        if spec.compilation.is_some() {
            let is_alone = spec.model.is_empty() && spec.group.is_none();
            return is_alone.then_some(()).ok_or(invalid("a compilation has no model".into()));
        }

        let found = model::find(view.records(), &spec.model)?;
        let obstacle = match (model::state(&found), found.spec.about.metadata.get(ORIGINAL)) {
            (_, Some(original)) => Some(format!("it is optimised already: name `{original}`")),
            (State::Failed(reason), _) => Some(format!("it has no files: {reason}")),
            (State::Ready(files), _) => spec::obstacle(files),
            (State::Importing, _) => None,
        };
        if let Some(obstacle) = obstacle {
            let text = format!("model `{}` cannot be optimised: {obstacle}", found.id);
            return Err(Refusal::Invalid(text));
        }

        let group = spec.group.get_or_insert_with(|| found.name.clone());
        *group = crate::names::claim_own(view.records(), KIND_MODEL, group);
        check_approval(&found, group, view)?;
        spec.model = found.id;
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let (spec, status) = (&record.spec, &record.status);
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

        let row = Row::new(status.phase, &status.reason, record.created_ms, status.ended_ms);
        row.with(columns).with(metrics)
    }

    // Only compilations need links. Otherwise the command links to the model and data, and the new
    // version links to the command.
    fn links(record: &RecordOf<Self>) -> Links {
        let Some(Compilation { source, .. }) = &record.spec.compilation else {
            return Links::default();
        };
        let archive = source.request["PrimaryContainer"]["ModelDataUrl"].as_str();
        let inputs = archive.map(|uri| Link::new(Node::data(uri), "model")).into_iter().collect();
        Links { inputs, ..Links::default() }
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let mut plan = Plan::default();
        if record.desired == Desired::Deleted && record.spec.compilation.is_some() {
            plan.folder = Some(import_key(record));
        }
        if record.status.ended_ms.is_some() {
            return plan;
        }

        let end = match view.children::<Workload<CommandSpec>>(KIND_COMMAND).pop() {
            Some(command) => follow(record, command, view, &mut plan),
            None => start(record, view, &mut plan),
        };
        if let Some((phase, reason)) = end {
            let status = &mut record.status;
            (status.phase, status.reason, status.ended_ms) = (phase, reason, Some(view.now.0));
        }
        plan
    }
}

/// Ensures that an optimised copy cannot bypass a rejection or an approval policy. In a group that
/// requires approval, the copy needs its own.
fn check_approval(
    original: &RecordOf<Model>,
    group: &Name,
    view: &View<'_>,
) -> Result<(), Refusal> {
    let group = model_group::read(view.records(), group.as_str())?;
    let is_guarded = group.is_some_and(|group| group.spec.requires_approval);
    match is_guarded && model::approval(original) != Approval::Rejected {
        true => Ok(()),
        false => model::check_approved(view.records(), original),
    }
}

/// Returns the store folder for a compilation's imported model.
fn import_key(record: &RecordOf<Optimization>) -> String {
    format!("imported/{}-compiled-{}", record.id, record.created_ms)
}

fn failed(reason: impl AsRef<str>) -> Option<End> {
    Some((Phase::Failed, clip(reason.as_ref())))
}

/// Submits the command once the model's files are available.
fn start(record: &mut RecordOf<Optimization>, view: &View<'_>, plan: &mut Plan) -> Option<End> {
    if record.desired != Desired::Running {
        return Some((Phase::Stopped, "stopped by a user".into()));
    } else if let Some(refusal) = &view.refusal {
        return failed(refusal);
    } else if record.status.is_submitted {
        return failed("its command was deleted");
    }

    let files = match files(record, view, plan) {
        Ok(Some(files)) => files,
        Ok(None) => {
            record.status.reason = "waiting for the import of the model".into();
            return None;
        }
        Err(problem) => return failed(problem),
    };
    if let Some(obstacle) = spec::obstacle(&files) {
        return failed(format!("the model cannot be optimised: {obstacle}"));
    }

    (record.status.is_submitted, record.status.reason) = (true, "submitted".into());
    plan.actions.push(Action::Submit(record.spec.command(&record.name, &files).into()));
    None
}

/// Returns the model's files, or `None` while they are being imported.
fn files(
    record: &RecordOf<Optimization>,
    view: &View<'_>,
    plan: &mut Plan,
) -> Result<Option<Files>, String> {
    let Some(Compilation { source, .. }) = &record.spec.compilation else {
        let id = &record.spec.model;
        return match view.get::<RecordOf<Model>>(KIND_MODEL, id).as_ref().map(model::state) {
            None => Err(format!("model `{id}` was deleted")),
            Some(State::Failed(reason)) => Err(format!("model `{id}` has no files: {reason}")),
            Some(State::Importing) => Ok(None),
            Some(State::Ready(files)) => Ok(Some(files.clone())),
        };
    };

    let Some(result) = model::IMPORT.result(view, IMPORT_TASK) else {
        let input = Import {
            hub_tokens: Default::default(),
            source: source.clone(),
            key: import_key(record),
        };
        plan.tasks.push(model::IMPORT.task(IMPORT_TASK, &input));
        return Ok(None);
    };
    Ok(Some(result?.files))
}

/// Copies the command's state into the status. Returns the final state once the optimisation has
/// ended.
fn follow(
    record: &mut RecordOf<Optimization>,
    command: Workload<CommandSpec>,
    view: &View<'_>,
    plan: &mut Plan,
) -> Option<End> {
    let (status, of) = (&mut record.status, &command.status);
    (status.command, status.started_ms) = (Some(command.id.clone()), of.started_ms);
    status.metrics.clone_from(&of.metrics);

    let last = of.first_cause.as_ref().filter(|it| it.generation == of.generation);
    match (publish::phase(&command.spec.outputs, of), last.map(|failure| &failure.cause)) {
        (Phase::Succeeded, _) if record.spec.compilation.is_some() => {
            Some((Phase::Succeeded, speed(status)))
        }
        (Phase::Succeeded, _) => register(record, command, view, plan),
        (Phase::Failed, Some(ExitCause::Code { message, .. })) if !message.is_empty() => {
            failed(message)
        }
        (phase, _) if phase.is_terminal() => Some((phase, of.reason.clone())),
        (phase, cause) => {
            let is_working = phase == Phase::Running && cause.is_none();
            let reason =
                if is_working { "converting, verifying and measuring" } else { &of.reason };
            (status.phase, status.reason) = (phase, reason.to_owned());
            None
        }
    }
}

fn speed(status: &OptimizationStatus) -> String {
    format!("{:.1} times as fast", status.metrics.get("speedup").unwrap_or(&f64::NAN))
}

/// Registers the command's saved model as a version, and looks up its number on the next reconcile.
fn register(
    record: &mut RecordOf<Optimization>,
    command: Workload<CommandSpec>,
    view: &View<'_>,
    plan: &mut Plan,
) -> Option<End> {
    let (spec, status) = (&record.spec, &mut record.status);
    let (Some(group), Some(saved)) = (&spec.group, command.status.model) else {
        return failed("its command has saved no model");
    };

    let unregistered = |why: &str| failed(format!("its result cannot be registered: {why}"));
    if let Some(refusal) = &view.refusal {
        return unregistered(refusal);
    } else if record.desired == Desired::Deleted && !status.is_registered {
        return Some((Phase::Stopped, "stopped by a user".into()));
    } else if status.is_registered {
        let mut versions =
            view.list::<RecordOf<Model>>(KIND_MODEL, &format!("{group}:")).into_iter();
        let is_own = |it: &RecordOf<Model>| {
            it.spec.job.as_ref() == Some(&command.id) && it.spec.from.is_none()
        };
        status.version = versions.find(is_own).map(|it| it.id);
        let Some(version) = &status.version else { return failed("its result was deleted") };
        return Some((
            Phase::Succeeded,
            format!("registered `{version}`, which is {}", speed(status)),
        ));
    }

    // The original may have been rejected in the meantime.
    let original = view.get::<RecordOf<Model>>(KIND_MODEL, &spec.model);
    if let Some(Err(refusal)) = original.map(|it| check_approval(&it, group, view)) {
        return unregistered(&refusal.to_string());
    }

    let precision = if spec.int8 { " in int8" } else { "" };
    let metadata = [(ORIGINAL, spec.model.clone()), (KIND_OPTIMIZATION, record.id.clone())];
    let edit = Edit {
        description: Some(format!("{} with ONNX Runtime{precision}", spec.model)),
        metadata: metadata.map(|(key, value)| (key.to_owned(), Some(value))).into(),
        ..Edit::default()
    };
    let (job, files) = (Some(command.id), Some(spec::result(&command.spec, saved)));
    let version = edit.register(group.clone(), ModelSpec { job, files, ..ModelSpec::default() });

    plan.actions.push(Action::ApplyUnowned(version));
    (status.is_registered, status.reason) = (true, "registering the result".into());
    plan.wake = Some(view.now);
    None
}
