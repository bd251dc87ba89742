//! Batch transforms, which run a model on every record in a set of files.
//!
//! A transform waits for its model, then starts a command (a child workload) whose processes do the
//! work; see `serve/src/transform.rs`. The leader assigns those processes to workers, and restarts
//! them if they are lost.

mod error;

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use api::ids::{ModelId, Name};
use api::job::RankCount;
use api::protocol::events::ModelArtifact;
use api::protocol::session::ExitCause;
use api::records::{DesiredState, KIND_MODEL, Phase, RecordRef, Workload};
use api::resources::{InstanceType, TaskResources};
use api::spec::WorkloadSpec;
use api::spec::buckets::{SelectionRule, is_object_uri};
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::spec::limit::TimeLimit;
use api::spec::transform::{
    BatchConfig, BatchWork, KIND_TRANSFORM, MAX_CONCURRENCY, MAX_PAYLOAD_BYTES, SplitType,
};
use api::units::{ByteSize, TimeSpan};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::error::TransformSpecError;
use super::analysis::hour_folder;
use super::hooks::KindHooks;
use super::kind::{ChildAction, Kind, ListRow, ReconcilePlan, RecordOf};
use super::links::{LineageLink, LineageLinks, LineageNode};
use super::model::{self, Model, ModelState};
use super::view::ReconcileView;
use crate::decision::Rejection;
use crate::kinds::task::TaskType;
use crate::records::Records;
use crate::text::{format_count, truncate_for_record};

/// Maximum number of instances. Each one reports its progress to the command's record.
const MAX_INSTANCES: u32 = 256;
/// Maximum number of consecutive restarts after the model crashes. Saved progress resets the count.
const MAX_CRASH_RESTARTS: u32 = 2;
/// Maximum number of retries per request.
const MAX_RETRIES: u32 = 10;

/// The task that writes manifests of a transform's inputs and outputs for monitors.
pub static CAPTURE_TASK: TaskType<CaptureRequest, ()> =
    TaskType::light("list its files for monitors");

/// A request to write the input and output manifests to `FOLDER/input/FILE` and
/// `FOLDER/output/FILE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs, reason = "see above")]
pub struct CaptureRequest {
    pub batch: BatchConfig,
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
    pub batch: BatchConfig,
    /// The number of processes, each with a copy of the model. `None` means one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instances: Option<RankCount>,
    /// The preferred instance type for each process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceType>,
    /// The resources for each process. `None` uses those of one replica of the model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<TaskResources>,
    /// Extra environment variables for the model's program.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    /// Time limits. The transform is stopped when it reaches any of them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<TimeLimit, TimeSpan>,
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
    #[serde(rename = "all_files")]
    pub total_files: u64,
    /// Total size of the input files.
    #[serde(rename = "all_bytes")]
    pub total_bytes: u64,
    /// How many times the processes have restarted.
    pub restarts: u64,
    /// A possible problem with the results.
    pub warning: Option<String>,
    /// The warnings about the model, which are known before the first result.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Whether the manifests for monitors have been written.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_captured: bool,
    /// When the command first ran.
    pub started_ms: Option<u64>,
    /// When the transform ended.
    pub ended_ms: Option<u64>,
}

/// Returns whether the names of the data and the output show that a join cannot write that output.
/// If they leave it open, the transform checks its files when it starts.
fn join_changes_format(batch: &BatchConfig) -> bool {
    let is_json = |uri: &str| match uri.rsplit_once('.')?.1 {
        "csv" | "tsv" | "xlsx" | "parquet" => Some(false),
        "json" | "jsonl" | "ndjson" => Some(true),
        _ => None,
    };
    let data = batch.data.trim_end_matches(".gz").trim_end_matches(".zst");
    let is_data_json = match &batch.content_type {
        Some(name) if name.contains("json") => Some(true),
        Some(name) => name.contains("csv").then_some(false),
        None => is_json(data),
    };
    // Other extensions of the output promise no format.
    let names_format =
        [".csv", ".json", ".jsonl", ".ndjson"].iter().any(|it| batch.output.ends_with(it));
    batch.joins_input
        && !batch.is_verbatim
        && names_format
        && is_data_json.is_some_and(|it| Some(it) != is_json(&batch.output))
}

impl TransformSpec {
    /// Validates everything that does not depend on the model or the data.
    ///
    /// # Errors
    /// Returns a message with the invalid value and what was expected.
    pub fn validate(&self) -> Result<(), TransformSpecError> {
        let BatchConfig { data, output, payload, concurrency, retries, timeout, .. } = &self.batch;
        let payload_bytes = payload.map_or(0, |it| it.0);
        let concurrent_requests = concurrency.map_or(1, u32::from);
        let instances = self.instances.unwrap_or(RankCount::Fixed(NonZeroU32::MIN));
        for (label, actual, max) in [
            ("instances", instances.max(), MAX_INSTANCES),
            ("concurrent requests", concurrent_requests, MAX_CONCURRENCY),
            ("retries", retries.unwrap_or(0), MAX_RETRIES),
        ] {
            if actual > max {
                return Err(TransformSpecError::CountTooLarge {
                    quantity: label,
                    found: actual,
                    max,
                });
            }
        }

        if payload_bytes.saturating_mul(concurrent_requests.into()) > MAX_PAYLOAD_BYTES {
            return Err(TransformSpecError::PayloadTooLarge {
                concurrency: concurrent_requests,
                payload: ByteSize(payload_bytes),
            });
        }

        let is_binary = matches!(self.batch.split, Some(SplitType::RecordIo | SplitType::TfRecord));
        let content_types = [&self.batch.content_type, &self.batch.accept].into_iter().flatten();
        let is_printable_ascii =
            |text: &String| text.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        // If both are the same folder, the outputs are written next to the data, which is fine.
        let overwrites_input = data == output && !output.ends_with('/');
        let is_in_buckets =
            [data, output].into_iter().chain(&self.capture).all(|it| is_object_uri(it));
        let can_capture = is_in_buckets && self.batch.rule != Some(SelectionRule::Manifest);

        let problems = [
            (self.capture.is_some() && !can_capture, TransformSpecError::CaptureUnsupported),
            (overwrites_input, TransformSpecError::OutputReplacesData),
            (instances.min() > instances.max(), TransformSpecError::EmptyInstanceRange),
            (timeout.is_some_and(|it| it.0.is_zero()), TransformSpecError::ZeroTimeout),
            (is_binary && self.batch.has_filters(), TransformSpecError::FiltersOnBinaryData),
            (join_changes_format(&self.batch), TransformSpecError::JoinChangesFormat),
            (
                !content_types.into_iter().all(is_printable_ascii),
                TransformSpecError::NonAsciiContentType,
            ),
        ];
        if let Some((_, problem)) = problems.into_iter().find(|(applies, _)| *applies) {
            return Err(problem);
        }

        Ok(self.resources.iter().try_for_each(TaskResources::validate)?)
    }

    /// Builds the command that runs the transform.
    fn build_command(&self, name: &Name, mut model: ModelArtifact) -> CommandSpec {
        let Self { batch, .. } = self;
        let argv = [KIND_TRANSFORM, &self.model, "--data", &batch.data, "--output", &batch.output];
        let mut command = CommandSpec::new(name.clone(), argv.map(str::to_owned).into());

        if let Some(program) = &mut model.program {
            program.environment.extend(sagemaker_variables(batch).chain(self.environment.clone()));
            program.instance = self.instance.clone().or(program.instance.take());
            program.resources = self.resources.clone().unwrap_or(program.resources.clone());
            command.instance = program.instance.clone();
            command.resources = program.resources.clone();
        } else {
            model.environment.extend(self.environment.clone());
            command.resources = self.resources.clone().unwrap_or_default();
            command.instance = model::built_in_instance(self.instance.as_ref());
        }

        CommandSpec {
            ranks: self.instances.unwrap_or(command.ranks),
            retries: MAX_CRASH_RESTARTS,
            limits: self.limits.clone(),
            transform: Some(Box::new(BatchWork { model, batch: batch.clone() })),
            ..command
        }
    }
}

/// Returns the environment variables that SageMaker sets for a transform container.
fn sagemaker_variables(batch: &BatchConfig) -> impl Iterator<Item = (String, String)> {
    let strategy = |max_records: NonZeroU32| {
        if max_records.get() == 1 { "SINGLE_RECORD" } else { "MULTI_RECORD" }
    };
    let variables = [
        ("BATCH", Some("true".to_owned())),
        ("BATCH_STRATEGY", batch.records.map(|max_records| strategy(max_records).to_owned())),
        ("MAX_PAYLOAD_IN_MB", batch.payload.map(|size| size.0.div_ceil(1 << 20).to_string())),
        ("MAX_CONCURRENT_TRANSFORMS", batch.concurrency.map(|number| number.to_string())),
    ];
    variables.into_iter().filter_map(|(name, value)| Some((format!("SAGEMAKER_{name}"), value?)))
}

/// Returns the name of an unfinished transform that needs this model version.
fn transform_using(view: &ReconcileView<'_>, model: &ModelId) -> Option<Name> {
    let transforms = view.list_live::<RecordOf<Transform>>(KIND_TRANSFORM);
    let model = model.to_string();
    let mut running = transforms.into_iter().filter(|record| record.status.ended_ms.is_none());
    running.find(|record| record.spec.model == model).map(|record| record.name)
}

/// Passes on a header setting or content type that has changed while the transform was stopped.
fn revise_command(records: &Records, transform: &RecordRef, child: &mut WorkloadSpec) {
    if let WorkloadSpec::Command(command) = child
        && let Some(work) = &mut command.transform
        && let Ok(Some((_, transform))) =
            records.read::<RecordOf<Transform>>(KIND_TRANSFORM, &transform.id)
        && transform.spec.batch.revision != work.batch.revision
    {
        work.batch = transform.spec.batch;
    }
}

impl Kind for Transform {
    const NAME: &'static str = KIND_TRANSFORM;
    const COLUMNS: &'static [&'static str] =
        &["model", "data", "output", "records", "done", "total", "command"];
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "A batch transform runs a model on every record in a set of files.",
        "cluster transform MODEL --data rows.csv --output scores.csv",
    ];
    const HOOKS: &'static KindHooks = &KindHooks {
        find_model_dependent: transform_using,
        on_child_resumed: revise_command,
        resumes_on_changed_data: true,
        served_models: |transform| {
            Vec::from_iter(transform.spec["model"].as_str().map(str::to_owned))
        },
        ..KindHooks::NONE
    };
    type Spec = TransformSpec;
    type Status = TransformStatus;

    fn links(record: &RecordOf<Self>) -> LineageLinks {
        let TransformSpec { model, batch, .. } = &record.spec;
        let model = LineageLink::new(LineageNode::record(Model::NAME, model), "model");
        LineageLinks {
            inputs: vec![model, LineageLink::new(LineageNode::data(&batch.data), "data")],
            outputs: vec![LineageLink::new(LineageNode::data(&batch.output), "output")],
            read_ms: record.status.started_ms,
        }
    }

    fn admit(
        record: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        let name = &record.name;
        let invalid = |problem| Rejection::Invalid(format!("transform `{name}`: {problem}"));
        if let Some(previous) = previous {
            // Reapplying the same spec is allowed. It resets a stopped transform's desired state to
            // running, so that its command can be resumed.
            if previous.spec == record.spec {
                return Ok(());
            }

            // Before it resumes, a transform may also change how its input is read.
            let mut allowed_spec = previous.spec.clone();
            allowed_spec.batch.header = record.spec.batch.header;
            allowed_spec.batch.content_type.clone_from(&record.spec.batch.content_type);
            let can_resume = matches!(previous.status.phase, Phase::Stopped | Phase::Failed);
            if !can_resume || allowed_spec != record.spec {
                let text = format!("transform `{name}` already exists: choose another name");
                return Err(Rejection::Exists(text));
            }
            record.spec.batch.revision = previous.spec.batch.revision.saturating_add(1);
            return record.spec.validate().map_err(|error| invalid(error.to_string()));
        }

        for uri in [&record.spec.batch.data, &record.spec.batch.output] {
            if !uri.starts_with("file:///") && !is_object_uri(uri) {
                let uri = truncate_for_record(uri);
                return Err(invalid(format!("found `{uri}`, expected `file:///…` or `s3://…`")));
            }
        }
        record.spec.validate().map_err(|error| invalid(error.to_string()))?;

        let model_record = model::find(view.records(), &record.spec.model)?;
        model::check_approved(view.records(), &model_record)?;
        if let ModelState::Failed(reason) = model::state(&model_record) {
            return Err(invalid(format!("model `{}` has no files: {reason}", model_record.id)));
        }
        record.spec.model = model_record.id;
        Ok(())
    }

    fn row(record: &RecordOf<Self>) -> ListRow {
        let spec = &record.spec;
        let status = &record.status;
        let columns = [
            ("model", json!(spec.model)),
            ("data", json!(spec.batch.data)),
            ("output", json!(spec.batch.output)),
            ("records", json!(status.records)),
            ("done", json!(status.bytes)),
            ("total", json!(status.total_bytes)),
            ("command", json!(status.command)),
        ];
        let columns = columns.into_iter().filter(|(_, value)| !value.is_null());
        ListRow::new(status.phase, &status.reason, record.created_ms, status.ended_ms)
            .with_columns(columns)
    }

    fn reconcile(record: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let spec = &record.spec;
        let status = &mut record.status;
        let mut plan = ReconcilePlan::default();
        if let Some(command) = view.children::<Workload<CommandSpec>>(KIND_COMMAND).pop() {
            status.sync_from_command(&command);
            write_capture_manifests(&record.id, spec, status, view, &mut plan);
        } else if status.ended_ms.is_none() {
            match command_to_submit(record.desired_state, &record.name, spec, status, view) {
                Ok(command) => {
                    plan.actions.extend(command.map(|it| ChildAction::Submit(it.into())))
                }
                Err((phase, reason)) => {
                    status.phase = phase;
                    status.reason = truncate_for_record(&reason);
                    status.ended_ms = Some(view.now.0);
                }
            }
        }
        plan
    }
}

/// Writes the manifests for monitors, and keeps the transform running until they exist.
fn write_capture_manifests(
    id: &str,
    spec: &TransformSpec,
    status: &mut TransformStatus,
    view: &ReconcileView<'_>,
    plan: &mut ReconcilePlan,
) {
    let is_due = status.phase == Phase::Succeeded && !status.is_captured;
    let Some((folder, ended_ms)) = spec.capture.clone().zip(status.ended_ms).filter(|_| is_due)
    else {
        return;
    };

    let batch = spec.batch.clone();
    let file = format!("{}/{id}.json", hour_folder(ended_ms));
    plan.tasks
        .push(CAPTURE_TASK.task(CAPTURE_TASK.description, &CaptureRequest { batch, folder, file }));
    match CAPTURE_TASK.result(view, CAPTURE_TASK.description) {
        Some(Ok(())) => (status.is_captured, plan.tasks) = (true, Vec::new()),
        Some(Err(error)) => {
            (status.phase, status.reason) =
                (Phase::Failed, truncate_for_record(&format!("cannot {CAPTURE_TASK}: {error}")))
        }
        None => (status.phase, status.ended_ms) = (Phase::Running, None),
    }
}

/// Returns the command to submit once the model is ready. An error holds the transform's terminal
/// phase and reason.
fn command_to_submit(
    desired_state: DesiredState,
    name: &Name,
    spec: &TransformSpec,
    status: &mut TransformStatus,
    view: &ReconcileView<'_>,
) -> Result<Option<CommandSpec>, (Phase, String)> {
    let fail = |reason: String| Err((Phase::Failed, reason));
    if desired_state != DesiredState::Running {
        return Err((Phase::Stopped, "stopped by a user".into()));
    } else if let Some(rejection) = &view.rejection {
        return fail(rejection.clone());
    } else if status.is_submitted {
        return fail("its command was deleted".into());
    }

    let id = &spec.model;
    let model_record = view.get::<RecordOf<Model>>(KIND_MODEL, &spec.model);
    match model_record.as_ref().map(model::state) {
        None => fail(format!("model `{id}` was deleted")),
        Some(ModelState::Failed(reason)) => fail(format!("model `{id}` has no files: {reason}")),
        Some(ModelState::Importing) => {
            status.reason = format!("waiting for the import of `{id}`");
            Ok(None)
        }
        Some(ModelState::Ready(files)) => {
            status.is_submitted = true;
            status.reason = "submitted".into();
            status.warnings = Vec::from_iter(files.artifact.failed_check_warning(id));
            Ok(Some(spec.build_command(name, files.artifact.clone())))
        }
    }
}

impl TransformStatus {
    /// Copies the state of the transform's command, even one that a user resumed.
    fn sync_from_command(
        &mut self,
        Workload { id, status: command_status, .. }: &Workload<CommandSpec>,
    ) {
        let shards = command_status.progress.iter();
        let (records, bytes) = shards.fold((0, 0), |(records, bytes): (u64, u64), shard| {
            (records.saturating_add(shard.records), bytes.saturating_add(shard.bytes))
        });
        if let Some(first) = command_status.progress.iter().find(|shard| shard.total_files > 0) {
            // Restarted processes report low counts until they have recounted the saved results. Do
            // not let the progress go backwards meanwhile.
            let has_same_input =
                (self.total_files, self.total_bytes) == (first.total_files, first.total_bytes);
            if !has_same_input || bytes >= self.bytes || command_status.phase == Phase::Succeeded {
                self.records = records;
                self.bytes = bytes;
            }
            self.total_files = first.total_files;
            self.total_bytes = first.total_bytes;
        }

        let records = format_count(self.records as usize, "record");
        let files = format_count(self.total_files as usize, "file");
        let current_attempt_failure = command_status
            .first_cause
            .as_ref()
            .filter(|it| it.generation == command_status.generation);
        self.reason =
            match (command_status.phase, current_attempt_failure.map(|failure| &failure.cause)) {
                (Phase::Succeeded, _) => format!("processed {records} in {files}"),
                (Phase::Running, None) if command_status.progress.is_empty() => {
                    "loading the model".to_owned()
                }
                (Phase::Running, None) => format!("processed {records} so far"),
                (Phase::Failed, Some(ExitCause::Code { message, .. })) if !message.is_empty() => {
                    message.clone()
                }
                _ => command_status.reason.clone(),
            };

        self.phase = command_status.phase;
        self.command = Some(id.clone());
        self.restarts = command_status.restarts;
        self.warning.clone_from(&command_status.warning);
        self.started_ms = command_status.started_ms;
        self.ended_ms = command_status.ended_ms.filter(|_| command_status.phase.is_terminal());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_into_another_format_is_refused_at_submission() {
        for (data, output, is_refused) in [
            ("a.csv.gz", "b.jsonl", true),
            ("a.jsonl", "b.csv", true),
            ("a.parquet", "b.csv", false),
            ("a.csv", "b.out", false),
            ("parts/", "b.jsonl", false),
        ] {
            let (data, output) = (format!("s3://b/{data}"), format!("s3://b/{output}"));
            let batch = BatchConfig { data, output, joins_input: true, ..BatchConfig::default() };
            let result = TransformSpec { batch, ..TransformSpec::default() }.validate();
            assert_eq!(result == Err(TransformSpecError::JoinChangesFormat), is_refused);
        }
    }
}
