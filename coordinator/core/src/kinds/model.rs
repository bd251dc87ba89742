//! Models. Each version is a record with the id `NAME:VERSION`, and its files never change once it is ready.
//!
//! Jobs and `cluster import` supply the files directly. SageMaker's `CreateModel` points to data in
//! S3, which a task copies to the store. If that data changes, the next deployment reapplies the
//! same request and gets a new version.
//!
//! These records also serve as the model registry's versions (`model/entry.rs`), and share their
//! group's name.

mod admit;
mod approval;
mod combination;
mod entry;
mod isolation;
mod registry;
pub mod shared;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use api::ids::{ModelId, ModelIdError, Name};
use api::protocol::events::ModelArtifact;
use api::records::{
    DesiredState, JobRecord, KIND_ENDPOINT, KIND_JOB, KIND_MODEL, KIND_REPLICAS, ModelRecord,
    Phase, ReplicasRecord,
};
use api::resources::InstanceType;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::approval::{approval, check_approved};
pub use self::combination::{
    COMBINE_TASK, CombinationError, CombineInput, ModelCombination, to_container,
};
pub use self::entry::{Approval, ModelAnnotations, ModelEdit, Review, ServingPeriod};
pub use self::isolation::{isolate_model, isolate_program};
use super::KINDS;
use super::endpoint::record::EndpointRecord;
use super::hooks::KindHooks;
use super::kind::{Kind, ListRow, ReconcilePlan, RecordOf};
use super::links::{LineageLink, LineageLinks, LineageNode};
use super::view::ReconcileView;
use crate::decision::{Rejection, TaskWeight};
use crate::kinds::task::TaskType;
use crate::names;
use crate::records::Records;

/// Starts the names of a model's ignored settings in another record, as in `Model[NAME].VpcConfig`.
pub const IGNORED_SETTINGS_PREFIX: &str = "Model";

/// The task that unpacks or converts a SageMaker model and copies it to the store.
pub static IMPORT_TASK: TaskType<ImportInput, ImportOutput> =
    TaskType::new("import a model", TaskWeight::Heavy);
/// The task that copies a model logged with MLflow to the store.
pub static IMPORT_LOGGED_TASK: TaskType<ImportLoggedInput, ImportOutput> =
    TaskType::new("import a logged model", TaskWeight::Heavy);
/// The SageMaker API omits models that have this tag, except those created by `CreateModel`.
pub const HIDDEN_TAG: &str = "deleted-in-sagemaker";
/// Columns used only by filters and triggers, and left out of tables.
pub const HIDDEN_COLUMNS: [&str; 6] =
    ["reviewer", "reviewed", "registered", "updated", "served", "uri"];
const REASON_DATA_NOT_SEEN: &str =
    "its data has not been found in S3 yet; each deployment checks again";
const REASON_DATA_CHANGED: &str =
    "its data in S3 changed before they were copied: register them again";
const REASON_NO_FILES: &str = "it was registered without files that the cluster can serve";

/// The record kind for model versions.
#[derive(Debug)]
pub struct Model;

/// A model version's origin and user-provided details. Only a registered version may lack both
/// `files` and `source`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ModelSpec {
    /// The id of the job or command that produced the version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<Name>,
    /// Files that are in the store already.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<ModelFiles>,
    /// Data that must be imported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<SageMakerSource>,
    /// The version whose files this one shares. A request can also give `NAME` or `NAME@ALIAS`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// Whether a user registered this version explicitly. Registering creates a new version, unless
    /// a pipeline step repeats an identical registration (see [`ModelEdit`]). A registered version
    /// ignores later changes to its S3 data.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_registered: bool,
    /// Whether this is a SageMaker model package that belongs to no group.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unversioned: bool,
    /// The description, metrics and metadata.
    #[serde(skip_serializing_if = "ModelAnnotations::is_empty")]
    #[serde(rename = "about")]
    pub annotations: ModelAnnotations,
    /// The changes to make. Only set in requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edit: Option<ModelEdit>,
    /// The versions that become this model's containers.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "combines")]
    pub combination: Option<ModelCombination>,
}

/// The files of a model in the store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelFiles {
    /// The built-in algorithm, or empty if a program serves the model.
    pub algorithm: String,
    /// Where the files are and how they are served.
    #[serde(rename = "fact")]
    pub artifact: ModelArtifact,
}

/// The origin of a model created through SageMaker's API. All of its versions share one source,
/// except for the fingerprint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SageMakerSource {
    /// The original `CreateModel` request.
    pub request: Value,
    /// When the request arrived. 0 requests a new model, whose name must be unused.
    #[serde(default)]
    pub created_ms: u64,
    /// A value that changes when the data does. `None` if the data has not been seen yet, so
    /// nothing is imported.
    pub fingerprint: Option<String>,
    /// Whether the model uses the request handlers of `cluster deploy` instead of those of its
    /// container image. Set for models from releases up to 2e51e9c, whose callers rely on that
    /// behavior.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_plain_handlers: bool,
}

/// A model version's import result and later history.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelStatus {
    /// The result of the import.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub imported: Option<ImportOutput>,
    /// Why the import failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// When the import ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// The approval decisions, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reviews: Vec<Review>,
    /// The current and past serving periods, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "served")]
    pub serving_periods: Vec<ServingPeriod>,
    /// When a user last changed the version, or 0 if never.
    #[serde(skip_serializing_if = "is_zero")]
    pub updated_ms: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The input of [`IMPORT_TASK`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ImportInput {
    /// The model to import.
    pub source: SageMakerSource,
    /// The destination folder in the store. No other version uses it, so deleting another version
    /// cannot remove these files.
    pub key: String,
    /// The request's decrypted [hub tokens](crate::hub_tokens), keyed by their ciphertext. The
    /// leader fills this in.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hub_tokens: BTreeMap<String, api::Secret>,
}

/// The input of [`IMPORT_LOGGED_TASK`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ImportLoggedInput {
    /// The name of the model.
    pub name: Name,
    /// The URI of the model's artifacts.
    #[serde(serialize_with = "api::spec::address::read")]
    pub uri: String,
    /// The destination folder in the store; see [`ImportInput`].
    pub key: String,
}

/// The result of [`IMPORT_TASK`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ImportOutput {
    /// The files copied to the store.
    pub files: ModelFiles,
    /// The fingerprint of the data when it was read.
    pub fingerprint: String,
}

/// Whether a version can be used.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ModelState<'a> {
    /// The files are still being imported.
    Importing,
    /// The version is ready to use.
    Ready(&'a ModelFiles),
    /// The version is unusable for this reason, unless it is applied again.
    Failed(&'a str),
}

/// Returns whether a version is importing, ready or failed.
pub fn state(model: &RecordOf<Model>) -> ModelState<'_> {
    let imported = model.status.imported.as_ref().map(|imported| &imported.files);
    match (model.spec.files.as_ref().or(imported), &model.status.failure) {
        (Some(files), _) => ModelState::Ready(files),
        (None, Some(failure)) => ModelState::Failed(failure),
        (None, None) if is_logged_with_mlflow(model) || model.spec.combination.is_some() => {
            ModelState::Importing
        }
        (None, None) if model.spec.source.is_none() => ModelState::Failed(REASON_NO_FILES),
        (None, None) if fingerprint(model).is_none() => ModelState::Failed(REASON_DATA_NOT_SEEN),
        (None, None) => ModelState::Importing,
    }
}

/// Returns whether the version's files come from a model logged with MLflow.
fn is_logged_with_mlflow(model: &RecordOf<Model>) -> bool {
    model.spec.source.is_none() && model.spec.annotations.uri.starts_with("mlflow-artifacts:/")
}

/// Returns the fingerprint of the data that a version has imported or will import.
pub fn fingerprint(model: &RecordOf<Model>) -> Option<&String> {
    let imported = model.status.imported.as_ref().map(|imported| &imported.fingerprint);
    imported.or(model.spec.source.as_ref()?.fingerprint.as_ref())
}

/// Returns the record's model name and version.
pub fn id(model: &RecordOf<Model>) -> ModelId {
    model.id.parse().unwrap_or_else(|_| ModelId { name: model.name.clone(), version: None })
}

/// Returns the training metrics together with the metrics that users added.
pub fn metrics(model: &RecordOf<Model>) -> BTreeMap<String, f64> {
    to_flat_record(model)
        .fact
        .metrics
        .into_iter()
        .chain(model.spec.annotations.metrics.clone())
        .collect()
}

/// Returns the endpoints that currently serve the version.
pub fn serving_endpoints(model: &RecordOf<Model>) -> Vec<&str> {
    let open_periods =
        model.status.serving_periods.iter().filter(|period| period.until_ms.is_none());
    open_periods.map(|period| period.endpoint.as_str()).collect()
}

/// Returns whether the version was registered or has been reviewed.
pub fn has_approval_status(model: &RecordOf<Model>) -> bool {
    model.spec.is_registered || !model.status.reviews.is_empty()
}

/// Returns whether the registry APIs list the version. They omit models made by SageMaker's
/// `CreateModel`.
pub fn is_in_registry(model: &RecordOf<Model>) -> bool {
    model.desired_state != DesiredState::Deleted
        && (model.spec.is_registered || model.spec.source.is_none())
}

/// Extracts the name from `NAME`, `NAME:VERSION` or `NAME@ALIAS`.
///
/// # Errors
/// Fails if `reference` has none of these forms.
pub fn parse_name(reference: &str) -> Result<Name, ModelIdError> {
    match reference.split_once('@').filter(|(name, _)| !name.is_empty()) {
        Some((name, _)) => Ok(name.parse::<Name>()?),
        None => Ok(reference.parse::<ModelId>()?.name),
    }
}

/// Resolves `NAME`, `NAME:VERSION` or `NAME@ALIAS` to a version.
///
/// # Errors
/// `NotFound`, with the reason, if there is no such version.
pub fn find(records: &Records, reference: &str) -> Result<RecordOf<Model>, Rejection> {
    let key = names::find_record(records, KIND_MODEL, reference)?;
    let entry =
        records.read(KIND_MODEL, &key.id).map_err(|e| Rejection::Conflict(e.to_string()))?;
    Ok(entry.ok_or_else(|| Rejection::NotFound(format!("no model `{reference}`")))?.1)
}

/// Picks the version that SageMaker's API shows for a model name. A `CreateModel` version wins even
/// if a job made a newer one.
pub fn sagemaker_version<'a>(
    versions: impl IntoIterator<Item = &'a RecordOf<Model>>,
) -> Option<&'a RecordOf<Model>> {
    let candidates =
        versions.into_iter().filter(|model| model.desired_state != DesiredState::Deleted);
    // Registered versions without `files` appear in SageMaker only as model packages.
    let candidates =
        candidates.filter(|model| !model.spec.is_registered || model.spec.files.is_some());
    let selected = candidates.max_by_key(|model| (model.spec.source.is_some(), id(model).version));
    selected.filter(|model| model.spec.source.is_some() || !model.tags.contains_key(HIDDEN_TAG))
}

/// Converts a version to the flat layout of record format 1. The artifact is empty until the
/// version is ready.
pub fn to_flat_record(model: &RecordOf<Model>) -> ModelRecord {
    let ModelFiles { algorithm, artifact } = match state(model) {
        ModelState::Ready(files) => files.clone(),
        _ => ModelFiles::default(),
    };
    let name = model.name.clone();
    let created_ms = model.created_ms;
    let job = model.spec.job.clone().unwrap_or_else(|| name.clone());
    let version = id(model).version.unwrap_or_default();
    ModelRecord { name, version, job, algorithm, fact: artifact, created_ms }
}

/// Returns whether other versions may use the same store folder. `cluster import` and earlier
/// releases name folders by content hash. A hash has no `-`, unlike the per-version names from
/// `import_key`.
pub fn may_be_shared_folder(key: &str) -> bool {
    key.strip_prefix("imported/").is_some_and(|name| !name.contains('-'))
}

/// Returns the first container in the `CreateModel` request, or `null`.
fn first_container(model: &RecordOf<Model>) -> &Value {
    let Some(SageMakerSource { request, .. }) = &model.spec.source else { return &Value::Null };
    request["Containers"].get(0).unwrap_or(&request["PrimaryContainer"])
}

/// Returns where the files were before they were imported, or an empty string if unknown.
pub fn source_uri(model: &RecordOf<Model>) -> &str {
    container_data_uri(first_container(model)).unwrap_or(&model.spec.annotations.uri)
}

/// Returns the URI of the data of a container in a `CreateModel` request.
fn container_data_uri(container: &Value) -> Option<&str> {
    let source_uri = container["ModelDataSource"]["S3DataSource"]["S3Uri"].as_str();
    container["ModelDataUrl"].as_str().filter(|uri| !uri.is_empty()).or(source_uri)
}

fn import_key(model: &RecordOf<Model>) -> String {
    format!("imported/{}-{}", model.id.replace(':', "-"), model.created_ms)
}

/// Reduces an instance type to the one GPU that a built-in model can use. Returns `None` without
/// GPUs, because any host will do.
pub(crate) fn built_in_instance(requested: Option<&InstanceType>) -> Option<InstanceType> {
    let mut instance = requested.filter(|instance| instance.size.gpus > 0)?.clone();
    instance.size.gpus = 1;
    Some(instance)
}

/// If the version is in use, returns a message that says what uses it and how to release it.
fn in_use_message(view: &ReconcileView<'_>, id: &ModelId) -> Option<String> {
    let used_by_record = KINDS.iter().find_map(|kind| {
        let name = (kind.hooks().find_model_dependent)(view, id)?;
        let kind = kind.name();
        Some(format!("{kind} `{name}` uses model `{id}`: stop it, or wait for it to finish"))
    });
    used_by_record.or_else(|| {
        let name = endpoint_using(view, id)?;
        Some(format!("endpoint `{name}` uses model `{id}`: stop it or deploy another model first"))
    })
}

fn check_unused(view: &ReconcileView<'_>, name: &str) -> Result<(), Rejection> {
    let id = id(&find(view.records(), name)?);
    in_use_message(view, &id).map_or(Ok(()), |text| Err(Rejection::Conflict(text)))
}

/// Returns whether an unfinished job starts from the version. Its ranks read the files at every
/// restart, and a LoRA job copies them into its result. This delays a deletion without refusing it.
fn is_base_of_active_job(view: &ReconcileView<'_>, model: &ModelId) -> bool {
    let model = model.to_string();
    view.list_live::<JobRecord>(KIND_JOB).iter().any(|job| {
        !job.status.phase.is_terminal()
            && job.spec.model.as_ref().is_some_and(|base| base.from == model)
    })
}

/// Returns the name of an endpoint that needs the version.
fn endpoint_using(view: &ReconcileView<'_>, model: &ModelId) -> Option<Name> {
    let serves = |ReplicasRecord { spec, status, .. }: &ReplicasRecord| {
        let mut served_models = status.gang.iter().filter_map(|placement| placement.model.as_ref());
        (spec.model == *model || served_models.any(|served_model| served_model == model))
            && !status.phase.is_terminal()
    };

    let find_serving_replicas =
        || view.list_live(KIND_REPLICAS).into_iter().find(serves).map(|record| record.name);
    let mut endpoints = view.list_live::<EndpointRecord>(KIND_ENDPOINT).into_iter();
    endpoints
        .find(|record| record.status.uses_model(model))
        .map(|record| record.name)
        .or_else(find_serving_replicas)
}

impl Kind for Model {
    const NAME: &'static str = KIND_MODEL;
    const FORMAT: u32 = 2;
    const COLUMNS: &'static [&'static str] = &[
        "version",
        "approval",
        "failed_check",
        "serving",
        "from",
        "job",
        "run",
        "algorithm",
        "bytes",
        "stage",
        "key",
        "uri",
        "reviewer",
        "reviewed",
        "registered",
        "updated",
        "served",
        "metrics.",
        "metadata.",
    ];
    const EMPTY_LIST_HELP: [&'static str; 2] = [
        "Every successful job produces a model.",
        "cluster example digits\ncluster submit digits/job.toml",
    ];
    const HOOKS: &'static KindHooks = &KindHooks {
        shares_names_with_jobs: true,
        // After creation (revision 1), only the URIs in `source` can change, so only they are
        // checked again.
        references: |record| match record.revision {
            ..=1 => Cow::Borrowed(&record.spec),
            _ => Cow::Owned(json!({ "source": record.spec["source"] })),
        },
        on_applied: registry::update_group,
        check_unused,
        ..KindHooks::NONE
    };
    type Spec = ModelSpec;
    type Status = ModelStatus;

    fn id(name: &Name, spec: &ModelSpec, view: &ReconcileView<'_>) -> Result<String, Rejection> {
        admit::resolve_version_id(name, spec, view)
    }

    fn admit(
        model: &mut RecordOf<Self>,
        previous: Option<&RecordOf<Self>>,
        view: &ReconcileView<'_>,
    ) -> Result<(), Rejection> {
        admit::admit(model, previous, view)
    }

    fn upgrade(_format: u32, record: Value) -> serde_json::Result<Value> {
        let legacy: ModelRecord = api::json::convert(&record)?;
        let id = legacy.id().to_string();
        let ModelRecord { name, job, algorithm, fact: artifact, created_ms, .. } = legacy;
        let job = (!may_be_shared_folder(&artifact.key)).then_some(job);

        // A model without a job was imported. In format 1, `cluster import` supported only
        // transformers, so any other imported model came through SageMaker's API. If that SageMaker
        // model still exists, the migration replaces these tags.
        let is_hidden = job.is_none() && algorithm != "transformer";
        let tags = is_hidden.then(|| (HIDDEN_TAG.into(), "true".into())).into_iter().collect();

        let spec = ModelSpec {
            job,
            files: Some(ModelFiles { algorithm, artifact }),
            ..ModelSpec::default()
        };
        let record = RecordOf::<Self>::from_parts(id, name, spec, ModelStatus::default());
        Ok(json!(RecordOf::<Self> { tags, created_ms, revision: 1, ..record }))
    }

    fn row(model: &RecordOf<Self>) -> ListRow {
        let ended_ms = model.status.ended_ms.or(Some(model.created_ms));
        let (phase, reason, ended_ms) = match state(model) {
            _ if model.desired_state == DesiredState::Deleted => {
                (Phase::Stopping, "deleted, but an endpoint or a job still uses it", None)
            }
            ModelState::Ready(_) => (Phase::Succeeded, "ready", ended_ms),
            ModelState::Importing => (Phase::Running, "its data is being imported", None),
            ModelState::Failed(REASON_NO_FILES) => (Phase::Succeeded, REASON_NO_FILES, ended_ms),
            ModelState::Failed(REASON_DATA_NOT_SEEN) => (Phase::Queued, REASON_DATA_NOT_SEEN, None),
            ModelState::Failed(failure) => (Phase::Failed, failure, ended_ms),
        };

        let ModelRecord { version, algorithm, fact: artifact, .. } = to_flat_record(model);
        let annotations = &model.spec.annotations;
        let review = model.status.reviews.last();
        let endpoint_names: BTreeSet<&str> =
            model.status.serving_periods.iter().map(|it| it.endpoint.as_str()).collect();
        let columns = [
            ("version", json!(version)),
            ("approval", json!(has_approval_status(model).then(|| approval(model)))),
            ("failed_check", json!(artifact.failed_check_reason())),
            ("reviewer", json!(review.map(|last| &last.user))),
            ("reviewed", json!(review.map(|last| last.time_ms))),
            ("registered", json!(model.spec.is_registered.then_some(true))),
            ("updated", json!(model.status.updated_ms.max(model.created_ms))),
            ("serving", json!(serving_endpoints(model).join(","))),
            ("served", json!(Vec::from_iter(endpoint_names).join(","))),
            ("from", json!(model.spec.from)),
            ("run", json!(annotations.run)),
            ("uri", json!(source_uri(model))),
            ("stage", json!(annotations.stage)),
            ("job", json!(model.spec.job)),
            ("algorithm", json!(algorithm)),
            ("bytes", json!(artifact.bytes)),
            ("key", json!(artifact.key)),
        ];
        let columns = columns.into_iter().filter(|(_, value)| !value.is_null() && value != "");

        let metrics =
            metrics(model).into_iter().map(|(name, it)| (format!("metrics.{name}"), json!(it)));
        let metadata =
            annotations.metadata.iter().map(|(key, it)| (format!("metadata.{key}"), json!(it)));
        let created_ms = model.spec.source.as_ref().map_or(model.created_ms, |it| it.created_ms);
        ListRow::new(phase, reason, created_ms, ended_ms)
            .with_columns(columns)
            .with_columns(metrics)
            .with_columns(metadata)
    }

    fn links(model: &RecordOf<Self>) -> LineageLinks {
        let ModelSpec { job, from, annotations, .. } = &model.spec;
        let run = job.as_ref().map_or(annotations.run.as_str(), Name::as_str);
        let image = first_container(model)["Image"]
            .as_str()
            .map(|name| LineageNode::Image(name.to_owned()));
        let inputs = [
            (from.as_ref().map(|from| LineageNode::record(KIND_MODEL, from)), "registered from"),
            // Link to the run even if there is an original version, because that may be deleted.
            (
                (!run.is_empty()).then(|| LineageNode::record(api::tracking::KIND_RUN, run)),
                "made by",
            ),
            (
                Some(source_uri(model)).filter(|uri| uri.contains("://")).map(LineageNode::data),
                "files",
            ),
            (image, "image"),
        ];
        let inputs =
            inputs.into_iter().filter_map(|(node, label)| Some(LineageLink::new(node?, label)));

        let containers =
            to_flat_record(model).fact.chain.into_iter().flat_map(|chain| chain.containers);
        let source_versions = containers.filter_map(|container| container.source_version);
        let inputs = inputs.chain(
            source_versions
                .map(|id| LineageLink::new(LineageNode::record(KIND_MODEL, &id), "container")),
        );

        let endpoint_names: BTreeSet<&str> =
            model.status.serving_periods.iter().map(|it| it.endpoint.as_str()).collect();
        let outputs = endpoint_names.into_iter().map(|name| {
            let label =
                if serving_endpoints(model).contains(&name) { "serves" } else { "has served" };
            LineageLink::new(LineageNode::record(KIND_ENDPOINT, name), label)
        });

        LineageLinks { inputs: inputs.collect(), outputs: outputs.collect(), read_ms: None }
    }

    fn reconcile(model: &mut RecordOf<Self>, view: &ReconcileView<'_>) -> ReconcilePlan {
        let key = import_key(model);
        let mut plan = ReconcilePlan::default();
        if model.desired_state == DesiredState::Deleted {
            let model_id = id(model);
            plan.blocks_deletion =
                in_use_message(view, &model_id).is_some() || is_base_of_active_job(view, &model_id);
            plan.folder_to_delete =
                Some(model.spec.files.as_ref().map_or(key.clone(), |it| it.artifact.key.clone()));
            if !plan.blocks_deletion {
                return plan;
            }
        }

        if state(model) != ModelState::Importing {
            return plan;
        }

        // The fingerprint is part of the task name, so the import restarts if the data changes.
        let name = format!("import {}", fingerprint(model).map_or("", String::as_str));
        // `IMPORT_LOGGED_TASK` has the same output type, so this reads the result of either task.
        let result = match IMPORT_TASK.result(view, &name) {
            Some(result) => result,
            None if model.desired_state == DesiredState::Stopped => {
                Err("its import was stopped".to_owned())
            }
            None if let Some(combination) = &model.spec.combination => {
                match combination.import(&model.name, key, view, &mut plan) {
                    Some(result) => result,
                    None => return plan,
                }
            }
            None => {
                let uri = model.spec.annotations.uri.clone();
                plan.tasks.push(match model.spec.source.clone() {
                    Some(source) => IMPORT_TASK
                        .task(name, &ImportInput { hub_tokens: BTreeMap::new(), source, key }),
                    None => IMPORT_LOGGED_TASK
                        .task(name, &ImportLoggedInput { name: model.name.clone(), uri, key }),
                });
                return plan;
            }
        };

        // An approval must not carry over to different data.
        let registered_fingerprint = fingerprint(model).filter(|_| model.spec.is_registered);
        let result = result.and_then(|imported| match registered_fingerprint {
            Some(registered_fingerprint) if *registered_fingerprint != imported.fingerprint => {
                Err(REASON_DATA_CHANGED.to_owned())
            }
            _ => Ok(imported),
        });

        let status = &mut model.status;
        status.failure = result.as_ref().err().cloned();
        status.ended_ms = Some(view.now.0);
        status.imported = result.ok();
        plan
    }
}
