//! Optimisations: one command converts a model to ONNX, verifies it and measures it. If that succeeds, what it has saved
//! becomes a version in the registry.

mod spec;

use std::collections::BTreeMap;

use api::ids::{ModelId, Name};
use api::protocol::session::ExitCause;
use api::records::{Desired, KIND_MODEL, Phase, Workload};
use api::spec::buckets::is_object;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use serde::{Deserialize, Serialize};
use serde_json::json;

pub use self::spec::{Compilation, Demands, OptimizationSpec};
use super::hooks::Hooks;
use super::kind::{Action, Kind, Plan, RecordOf, Row};
use super::links::{Link, Links, Node};
use super::model::{self, Approval, Edit, Files, Import, Model, ModelSpec, State};
use super::view::View;
use super::{model_group, publish};
use crate::decision::Refusal;
use crate::text::clip;

/// Kind of the records of optimisations; the id is the name.
pub const KIND_OPTIMIZATION: &str = "optimization";
/// The key of a version's metadata with the version from which it was made.
pub const ORIGINAL: &str = "optimized_from";
const IMPORT_TASK: &str = "import";

/// A model that is made faster.
#[derive(Debug)]
pub struct Optimization;

/// What has become of an optimisation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OptimizationStatus {
    /// Its state.
    pub phase: Phase,
    /// Why.
    pub reason: String,
    /// Whether its command was submitted.
    pub is_submitted: bool,
    /// The id of that command.
    pub command: Option<Name>,
    /// What that has measured, also if the result is not good enough.
    pub metrics: BTreeMap<String, f64>,
    /// Whether the result was sent to the registry.
    pub is_registered: bool,
    /// The version that it has become.
    pub version: Option<String>,
    /// When it first ran.
    pub started_ms: Option<u64>,
    /// When it ended.
    pub ended_ms: Option<u64>,
}

impl OptimizationStatus {
    /// What was measured of both models, with the value of the original and that of the result.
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

    /// How many answers are the same.
    pub fn agreement(&self) -> Option<String> {
        let (rows, share) = (self.metrics.get("rows")?, self.metrics.get("agreement")?);
        Some(format!("{:.0} of {rows} answers are the same", rows * share))
    }
}

/// The end of an optimisation, with its reason.
type End = (Phase, String);

/// The name of an optimisation that needs a version of a model.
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
        spec.check().map_err(invalid)?;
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

    // Its command names the model and the data, and the version names that command.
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

/// A copy of a model must get around neither a rejection nor a policy. In a group that requires approval, it needs its own.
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

/// The folder in the store with the model of a compilation.
fn import_key(record: &RecordOf<Optimization>) -> String {
    format!("imported/{}-compiled-{}", record.id, record.created_ms)
}

fn failed(reason: impl AsRef<str>) -> Option<End> {
    Some((Phase::Failed, clip(reason.as_ref())))
}

/// Submits the command as soon as the files of the model are there.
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

/// `None`: they are being imported.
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

/// Takes over the state of the command.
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

/// Makes a version of what the command has saved, and then finds out its number.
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
    // Somebody may have rejected it meanwhile.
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
