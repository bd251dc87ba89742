//! Batch transforms, which run a model on every record in a set of files. A transform waits for its
//! model and starts one command, whose processes do the work (`serve/src/transform.rs`). The engine
//! places those processes and restarts lost ones.

mod error;

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use api::ids::{ModelId, Name};
use api::job::Ranks;
use api::protocol::events::ModelFact;
use api::protocol::session::ExitCause;
use api::records::{Desired, KIND_MODEL, Phase, Workload};
use api::resources::{Instance, TaskResources};
use api::spec::buckets::{Rule, is_object};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::spec::limit::Limit;
use api::spec::transform::{
    Batch, BatchWork, CONCURRENCY_MAX, KIND_TRANSFORM, PAYLOAD_BYTES_MAX, Split,
};
use api::units::{ByteSize, Span};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::error::TransformSpecError;
use super::analysis::hour_folder;
use super::hooks::Hooks;
use super::kind::{Action, Kind, Plan, RecordOf, Row};
use super::links::{Link, Links, Node};
use super::model::{self, Model, State};
use super::view::View;
use crate::decision::Refusal;
use crate::kinds::task::TaskType;
use crate::text::{clip, count};

/// Maximum number of instances. Each one reports its progress to the command's record.
const INSTANCES_MAX: u32 = 256;
/// How many times the processes restart after model crashes with no saved progress in between.
const CRASHES_MAX: u32 = 2;
/// Maximum number of retries per request.
const RETRIES_MAX: u32 = 10;

/// The task that writes manifests of a transform's inputs and outputs for monitors.
pub static CAPTURE: TaskType<Captured, ()> = TaskType::light("list its files for monitors");

/// A request to write the input and output manifests to `FOLDER/input/FILE` and
/// `FOLDER/output/FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "see above")]
pub struct Captured {
    pub batch: Batch,
    #[serde(serialize_with = "api::spec::address::written")]
    pub folder: String,
    pub file: String,
}

/// The record kind for batch transforms.
#[derive(Debug)]
pub struct Transform;

/// The specification of a batch transform.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TransformSpec {
    /// `NAME`, `NAME:VERSION` or `NAME@ALIAS`. The stored record pins the version that this
    /// resolved to at creation.
    pub model: String,
    /// The input, output and batching settings.
    pub batch: Batch,
    /// The number of processes, each with a copy of the model. `None` means one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instances: Option<Ranks>,
    /// The preferred instance type for each process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<Instance>,
    /// The resources for each process. `None` uses those of one replica of the model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<TaskResources>,
    /// Extra environment variables for the model's program.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    /// Time limits. The transform is stopped when it reaches any of them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<Limit, Span>,
    /// The folder that receives file manifests for monitors once the transform succeeds.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "api::spec::address::written")]
    pub capture: Option<String>,
    /// The `CreateTransformJob` request that created the transform.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<Value>,
}

/// The status of a batch transform.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TransformStatus {
    /// The transform's phase.
    pub phase: Phase,
    /// Why the transform is in this phase.
    pub reason: String,
    /// Whether the command was submitted.
    pub is_submitted: bool,
    /// The id of that command.
    pub command: Option<Name>,
    /// Number of records whose responses are saved.
    pub records: u64,
    /// The input size of those records.
    pub bytes: u64,
    /// Total number of input files.
    pub all_files: u64,
    /// Total size of the input files.
    pub all_bytes: u64,
    /// How many times the processes have restarted.
    pub restarts: u64,
    /// A possible problem with the results.
    pub warning: Option<String>,
    /// Whether the manifests for monitors have been written.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_captured: bool,
    /// When the command first ran.
    pub started_ms: Option<u64>,
    /// When the transform ended.
    pub ended_ms: Option<u64>,
}

impl TransformSpec {
    /// Validates everything that does not depend on the model or the data.
    ///
    /// # Errors
    /// Returns a message with the invalid value and what was expected.
    pub fn check(&self) -> Result<(), TransformSpecError> {
        let Batch { data, output, payload, concurrency, retries, timeout, .. } = &self.batch;
        let (payload, at_once) = (payload.map_or(0, |it| it.0), concurrency.map_or(1, u32::from));
        let instances = self.instances.unwrap_or(Ranks::Fixed(NonZeroU32::MIN));
        for (what, found, most) in [
            ("instances", instances.max(), INSTANCES_MAX),
            ("requests at once", at_once, CONCURRENCY_MAX),
            ("retries", retries.unwrap_or(0), RETRIES_MAX),
        ] {
            if found > most {
                return Err(TransformSpecError::CountTooLarge { quantity: what, found, max: most });
            }
        }

        if payload.saturating_mul(at_once.into()) > PAYLOAD_BYTES_MAX {
            return Err(TransformSpecError::PayloadTooLarge {
                concurrency: at_once,
                payload: ByteSize(payload),
            });
        }

        let is_binary = matches!(self.batch.split, Some(Split::RecordIo | Split::TfRecord));
        let types = [&self.batch.content_type, &self.batch.accept].into_iter().flatten();
        let is_plain = |text: &String| text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        // If both are the same folder, the outputs are written next to the data, which is fine.
        let is_same = data == output && !output.ends_with('/');
        let is_in_buckets = [data, output].into_iter().chain(&self.capture).all(|it| is_object(it));
        let can_capture = is_in_buckets && self.batch.rule != Some(Rule::Manifest);

        let problems = [
            (self.capture.is_some() && !can_capture, TransformSpecError::CaptureUnsupported),
            (is_same, TransformSpecError::OutputReplacesData),
            (instances.min() > instances.max(), TransformSpecError::EmptyInstanceRange),
            (timeout.is_some_and(|it| it.0.is_zero()), TransformSpecError::ZeroTimeout),
            (is_binary && self.batch.has_filters(), TransformSpecError::FiltersOnBinaryData),
            (!types.into_iter().all(is_plain), TransformSpecError::NonAsciiContentType),
        ];
        if let Some((_, problem)) = problems.into_iter().find(|(is_there, _)| *is_there) {
            return Err(problem);
        }

        Ok(self.resources.iter().try_for_each(TaskResources::validate)?)
    }

    /// Builds the command that runs the transform.
    fn command(&self, name: &Name, mut model: ModelFact) -> CommandSpec {
        let Self { batch, .. } = self;
        let argv = [KIND_TRANSFORM, &self.model, "--data", &batch.data, "--output", &batch.output];
        let mut command = CommandSpec::new(name.clone(), argv.map(str::to_owned).into());

        if let Some(program) = &mut model.program {
            program.environment.extend(variables(batch).chain(self.environment.clone()));
            program.instance = self.instance.clone().or(program.instance.take());
            program.resources = self.resources.clone().unwrap_or(program.resources.clone());
            (command.instance, command.resources) =
                (program.instance.clone(), program.resources.clone());
        } else {
            model.environment.extend(self.environment.clone());
            command.resources = self.resources.clone().unwrap_or_default();
            command.instance = model::built_in_instance(self.instance.as_ref());
        }

        CommandSpec {
            ranks: self.instances.unwrap_or(command.ranks),
            retries: CRASHES_MAX,
            limits: self.limits.clone(),
            transform: Some(Box::new(BatchWork { model, batch: batch.clone() })),
            ..command
        }
    }
}

/// Returns the environment variables that SageMaker sets for a transform container.
fn variables(batch: &Batch) -> impl Iterator<Item = (String, String)> {
    let strategy =
        |most: NonZeroU32| if most.get() == 1 { "SINGLE_RECORD" } else { "MULTI_RECORD" };
    let all = [
        ("BATCH", Some("true".to_owned())),
        ("BATCH_STRATEGY", batch.records.map(|most| strategy(most).to_owned())),
        ("MAX_PAYLOAD_IN_MB", batch.payload.map(|size| size.0.div_ceil(1 << 20).to_string())),
        ("MAX_CONCURRENT_TRANSFORMS", batch.concurrency.map(|number| number.to_string())),
    ];
    all.into_iter().filter_map(|(name, value)| Some((format!("SAGEMAKER_{name}"), value?)))
}

/// Returns the name of an unfinished transform that needs this model version.
fn user(view: &View<'_>, model: &ModelId) -> Option<Name> {
    let (all, model) = (view.live::<RecordOf<Transform>>(KIND_TRANSFORM), model.to_string());
    let mut running = all.into_iter().filter(|one| one.status.ended_ms.is_none());
    running.find(|one| one.spec.model == model).map(|one| one.name)
}

impl Kind for Transform {
    const NAME: &'static str = KIND_TRANSFORM;
    const COLUMNS: &'static [&'static str] =
        &["model", "data", "output", "records", "done", "total", "command"];
    const FIRST: [&'static str; 2] = [
        "In a batch transform, a model answers all records of some files.",
        "cluster transform MODEL --data rows.csv --output scores.csv",
    ];
    const HOOKS: &'static Hooks = &Hooks { uses: user, ..Hooks::NONE };
    type Spec = TransformSpec;
    type Status = TransformStatus;

    fn links(record: &RecordOf<Self>) -> Links {
        let TransformSpec { model, batch, .. } = &record.spec;
        let model = Link::new(Node::record(Model::NAME, model), "model");
        Links {
            inputs: vec![model, Link::new(Node::data(&batch.data), "data")],
            outputs: vec![Link::new(Node::data(&batch.output), "output")],
            read_ms: record.status.started_ms,
        }
    }

    fn admit(
        record: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        let name = &record.name;
        if let Some(former) = former {
            // Reapplying the same spec is allowed: it clears a stop, so that the command can be
            // resumed.
            let text = format!("transform `{name}` already exists: choose another name");
            return (former.spec == record.spec).then_some(()).ok_or(Refusal::Exists(text));
        }

        let invalid = |problem| Refusal::Invalid(format!("transform `{name}`: {problem}"));
        for uri in [&record.spec.batch.data, &record.spec.batch.output] {
            if !uri.starts_with("file:///") && !is_object(uri) {
                let uri = clip(uri);
                return Err(invalid(format!("found `{uri}`, expected `file:///…` or `s3://…`")));
            }
        }
        record.spec.check().map_err(|error| invalid(error.to_string()))?;

        let found = model::find(view.records(), &record.spec.model)?;
        model::check_approved(view.records(), &found)?;
        if let State::Failed(reason) = model::state(&found) {
            return Err(invalid(format!("model `{}` has no files: {reason}", found.id)));
        }
        record.spec.model = found.id;
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> Row {
        let (spec, status) = (&record.spec, &record.status);
        let columns = [
            ("model", json!(spec.model)),
            ("data", json!(spec.batch.data)),
            ("output", json!(spec.batch.output)),
            ("records", json!(status.records)),
            ("done", json!(status.bytes)),
            ("total", json!(status.all_bytes)),
            ("command", json!(status.command)),
        ];
        let columns = columns.into_iter().filter(|(_, value)| !value.is_null());
        Row::new(status.phase, &status.reason, record.created_ms, status.ended_ms).with(columns)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let (spec, status, mut plan) = (&record.spec, &mut record.status, Plan::default());
        if let Some(command) = view.children::<Workload<CommandSpec>>(KIND_COMMAND).pop() {
            status.follow(&command);
            capture(&record.id, spec, status, view, &mut plan);
        } else if status.ended_ms.is_none() {
            match start(record.desired, &record.name, spec, status, view) {
                Ok(command) => plan.actions.extend(command.map(|it| Action::Submit(it.into()))),
                Err((phase, reason)) => {
                    (status.phase, status.reason) = (phase, clip(&reason));
                    status.ended_ms = Some(view.now.0);
                }
            }
        }
        plan
    }
}

/// Writes the manifests for monitors, and keeps the transform running until they exist.
fn capture(
    id: &str,
    spec: &TransformSpec,
    status: &mut TransformStatus,
    view: &View<'_>,
    plan: &mut Plan,
) {
    let is_due = status.phase == Phase::Succeeded && !status.is_captured;
    let Some((folder, ended_ms)) = spec.capture.clone().zip(status.ended_ms).filter(|_| is_due)
    else {
        return;
    };

    let (batch, file) = (spec.batch.clone(), format!("{}/{id}.json", hour_folder(ended_ms)));
    plan.tasks.push(CAPTURE.task(CAPTURE.work, &Captured { batch, folder, file }));
    match CAPTURE.result(view, CAPTURE.work) {
        Some(Ok(())) => (status.is_captured, plan.tasks) = (true, Vec::new()),
        Some(Err(why)) => {
            (status.phase, status.reason) =
                (Phase::Failed, clip(&format!("cannot {CAPTURE}: {why}")))
        }
        None => (status.phase, status.ended_ms) = (Phase::Running, None),
    }
}

/// Returns the command to submit once the model is ready. An error holds the transform's terminal
/// phase and reason.
fn start(
    desired: Desired,
    name: &Name,
    spec: &TransformSpec,
    status: &mut TransformStatus,
    view: &View<'_>,
) -> Result<Option<CommandSpec>, (Phase, String)> {
    let failed = |reason: String| Err((Phase::Failed, reason));
    if desired != Desired::Running {
        return Err((Phase::Stopped, "stopped by a user".into()));
    } else if let Some(refusal) = &view.refusal {
        return failed(refusal.clone());
    } else if status.is_submitted {
        return failed("its command was deleted".into());
    }

    let (id, found) = (&spec.model, view.get::<RecordOf<Model>>(KIND_MODEL, &spec.model));
    match found.as_ref().map(model::state) {
        None => failed(format!("model `{id}` was deleted")),
        Some(State::Failed(reason)) => failed(format!("model `{id}` has no files: {reason}")),
        Some(State::Importing) => {
            status.reason = format!("waiting for the import of `{id}`");
            Ok(None)
        }
        Some(State::Ready(files)) => {
            (status.is_submitted, status.reason) = (true, "submitted".into());
            Ok(Some(spec.command(name, files.fact.clone())))
        }
    }
}

impl TransformStatus {
    /// Copies the state of the transform's command, even one that a user resumed.
    fn follow(&mut self, Workload { id, status: of, .. }: &Workload<CommandSpec>) {
        let shares = of.progress.iter();
        let (records, bytes) = shares.fold((0, 0), |(records, bytes): (u64, u64), share| {
            (records.saturating_add(share.records), bytes.saturating_add(share.bytes))
        });
        if let Some(first) = of.progress.iter().find(|share| share.all_files > 0) {
            // New processes need a while to count what is saved.
            let is_same = (self.all_files, self.all_bytes) == (first.all_files, first.all_bytes);
            if !is_same || bytes >= self.bytes || of.phase == Phase::Succeeded {
                (self.records, self.bytes) = (records, bytes);
            }
            (self.all_files, self.all_bytes) = (first.all_files, first.all_bytes);
        }

        let (records, files) =
            (count(self.records as usize, "record"), count(self.all_files as usize, "file"));
        let last = of.first_cause.as_ref().filter(|it| it.generation == of.generation);
        self.reason = match (of.phase, last.map(|failure| &failure.cause)) {
            (Phase::Succeeded, _) => format!("answered {records} in {files}"),
            (Phase::Running, None) if of.progress.is_empty() => "loading the model".to_owned(),
            (Phase::Running, None) => format!("answered {records} so far"),
            (Phase::Failed, Some(ExitCause::Code { message, .. })) if !message.is_empty() => {
                message.clone()
            }
            _ => of.reason.clone(),
        };

        (self.phase, self.command, self.restarts) = (of.phase, Some(id.clone()), of.restarts);
        self.warning.clone_from(&of.warning);
        self.started_ms = of.started_ms;
        self.ended_ms = of.ended_ms.filter(|_| of.phase.is_terminal());
    }
}
