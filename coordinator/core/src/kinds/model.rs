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
mod registry;
pub mod shared;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use api::ids::{ModelId, ModelIdError, Name};
use api::protocol::events::ModelFact;
use api::records::{
    Desired, KIND_ENDPOINT, KIND_MODEL, KIND_REPLICAS, ModelRecord, Phase, ReplicasRecord,
};
use api::resources::Instance;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::approval::{approval, check_approved};
pub use self::combination::{COMBINE, Combination, CombinationError, Combine, member};
pub use self::entry::{About, Approval, Edit, Review, Served};
use super::KINDS;
use super::endpoint::record::EndpointRecord;
use super::hooks::Hooks;
use super::kind::{Kind, Plan, RecordOf, Row};
use super::links::{Link, Links, Node};
use super::view::View;
use crate::decision::{Refusal, Weight};
use crate::kinds::task::TaskType;
use crate::names;
use crate::records::Records;

/// The task that unpacks or converts a SageMaker model and copies it to the store.
pub static IMPORT: TaskType<Import, Imported> = TaskType::new("import a model", Weight::Heavy);
/// The task that copies a model logged with MLflow to the store.
pub static IMPORT_LOGGED: TaskType<ImportLogged, Imported> =
    TaskType::new("import a logged model", Weight::Heavy);
/// SageMaker's API does not show a model with this tag, unless `CreateModel` has made it.
pub const HIDDEN_TAG: &str = "deleted-in-sagemaker";
/// Columns used only by filters and triggers, and left out of tables.
pub const UNLISTED: [&str; 6] = ["reviewer", "reviewed", "registered", "updated", "served", "uri"];
const NOT_READ: &str = "its data have not been seen in S3 yet; each deployment looks for them";
const CHANGED: &str = "its data in S3 changed before they were copied: register them again";
const NO_FILES: &str = "it was registered without files that the cluster can serve";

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
    pub files: Option<Files>,
    /// Data that must be imported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<Source>,
    /// The version whose files this one shares. A request can also give `NAME` or `NAME@ALIAS`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// Whether a user registered this version explicitly. If so, it is a new version (but see
    /// [`ModelEdit`]) and does not track changes to its S3 data.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_registered: bool,
    /// Whether this is a SageMaker model package that belongs to no group.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unversioned: bool,
    /// The description, metrics and metadata.
    #[serde(skip_serializing_if = "About::is_empty")]
    pub about: About,
    /// The changes to make. Only set in requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edit: Option<Edit>,
    /// The versions that become this model's containers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub combines: Option<Combination>,
}

/// The files of a model in the store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Files {
    /// The built-in algorithm, or empty if a program serves the model.
    pub algorithm: String,
    /// Where the files are and how they are served.
    pub fact: ModelFact,
}

/// The origin of a model created through SageMaker's API. All of its versions share one source,
/// except for the fingerprint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Source {
    /// The original `CreateModel` request.
    pub request: Value,
    /// When the request arrived. 0 requests a new model, whose name must be unused.
    #[serde(default)]
    pub created_ms: u64,
    /// A value that changes when the data does. `None` if the data has not been seen yet, so
    /// nothing is imported.
    pub fingerprint: Option<String>,
    /// Whether the model keeps the `cluster deploy` handlers. Models from releases up to 2e51e9c
    /// do, because their callers rely on them; later models use their image's handlers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_plain_handlers: bool,
}

/// A model version's import result and later history.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelStatus {
    /// The result of the import.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub imported: Option<Imported>,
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
    pub served: Vec<Served>,
    /// When a user last changed the version, or 0 if never.
    #[serde(skip_serializing_if = "is_zero")]
    pub updated_ms: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The input of [`IMPORT_TASK`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Import {
    /// The model to import.
    pub source: Source,
    /// The folder in the store. It belongs to this version alone, so deleting another one cannot harm it.
    pub key: String,
    /// The request's [hub tokens](crate::hub_tokens), keyed by their digits. The leader decrypts
    /// and adds them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hub_tokens: BTreeMap<String, api::Secret>,
}

/// The input of [`IMPORT_LOGGED_TASK`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ImportLogged {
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
pub struct Imported {
    /// The files copied to the store.
    pub files: Files,
    /// The fingerprint of the data when it was read.
    pub fingerprint: String,
}

/// Whether a version can be used.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum State<'a> {
    /// The files are still being imported.
    Importing,
    /// The version is ready to use.
    Ready(&'a Files),
    /// The version is unusable for this reason, unless it is applied again.
    Failed(&'a str),
}

/// Returns whether a version is importing, ready or failed.
pub fn state(model: &RecordOf<Model>) -> State<'_> {
    let imported = model.status.imported.as_ref().map(|imported| &imported.files);
    match (model.spec.files.as_ref().or(imported), &model.status.failure) {
        (Some(files), _) => State::Ready(files),
        (None, Some(failure)) => State::Failed(failure),
        (None, None) if is_logged(model) || model.spec.combines.is_some() => State::Importing,
        (None, None) if model.spec.source.is_none() => State::Failed(NO_FILES),
        (None, None) if fingerprint(model).is_none() => State::Failed(NOT_READ),
        (None, None) => State::Importing,
    }
}

/// Returns whether the version's files come from a model logged with MLflow.
fn is_logged(model: &RecordOf<Model>) -> bool {
    model.spec.source.is_none() && model.spec.about.uri.starts_with("mlflow-artifacts:/")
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
    flat(model).fact.metrics.into_iter().chain(model.spec.about.metrics.clone()).collect()
}

/// Returns the endpoints that currently serve the version.
pub fn serving(model: &RecordOf<Model>) -> Vec<&str> {
    let open = model.status.served.iter().filter(|served| served.until_ms.is_none());
    open.map(|served| served.endpoint.as_str()).collect()
}

/// Returns whether the version was registered or has been reviewed.
pub fn has_approval(model: &RecordOf<Model>) -> bool {
    model.spec.is_registered || !model.status.reviews.is_empty()
}

/// Returns whether the registry APIs list the version. They omit models made by SageMaker's
/// `CreateModel`.
pub fn is_in_registry(model: &RecordOf<Model>) -> bool {
    model.desired != Desired::Deleted && (model.spec.is_registered || model.spec.source.is_none())
}

/// Extracts the name from `NAME`, `NAME:VERSION` or `NAME@ALIAS`.
///
/// # Errors
/// Fails if `reference` has none of these forms.
pub fn name_in(text: &str) -> Result<Name, ModelIdError> {
    match text.split_once('@').filter(|(name, _)| !name.is_empty()) {
        Some((name, _)) => Ok(name.parse::<Name>()?),
        None => Ok(text.parse::<ModelId>()?.name),
    }
}

/// Resolves `NAME`, `NAME:VERSION` or `NAME@ALIAS` to a version.
///
/// # Errors
/// `NotFound`, with the reason, if there is no such version.
pub fn find(records: &Records, text: &str) -> Result<RecordOf<Model>, Refusal> {
    let key = names::find(records, KIND_MODEL, text)?;
    let found = records.read(KIND_MODEL, &key.id).map_err(|e| Refusal::Conflict(e.to_string()))?;
    Ok(found.ok_or_else(|| Refusal::NotFound(format!("no model `{text}`")))?.1)
}

/// Picks the version that SageMaker's API shows for a model name. A `CreateModel` version wins even
/// if a job made a newer one.
pub fn of_sagemaker<'a>(
    versions: impl IntoIterator<Item = &'a RecordOf<Model>>,
) -> Option<&'a RecordOf<Model>> {
    let present = versions.into_iter().filter(|model| model.desired != Desired::Deleted);
    // SageMaker shows the other registered versions only as model packages.
    let present = present.filter(|model| !model.spec.is_registered || model.spec.files.is_some());
    let meant = present.max_by_key(|model| (model.spec.source.is_some(), id(model).version));
    meant.filter(|model| model.spec.source.is_some() || !model.tags.contains_key(HIDDEN_TAG))
}

/// Converts a version to the flat layout of record format 1. Its `fact` is empty until the version
/// is ready.
pub fn flat(model: &RecordOf<Model>) -> ModelRecord {
    let Files { algorithm, fact } = match state(model) {
        State::Ready(files) => files.clone(),
        _ => Files::default(),
    };
    let (name, created_ms) = (model.name.clone(), model.created_ms);
    let job = model.spec.job.clone().unwrap_or_else(|| name.clone());
    let version = id(model).version.unwrap_or_default();
    ModelRecord { name, version, job, algorithm, fact, created_ms }
}

/// Converts a record for clients of releases up to 2e51e9c. Returns `None` unless it is ready,
/// because they know no other state.
pub fn former(record: &Value) -> Option<Value> {
    let model = api::json::convert::<RecordOf<Model>>(record).ok()?;
    matches!(state(&model), State::Ready(_)).then(|| json!(flat(&model)))
}

/// Returns whether other versions may use the same store folder. `cluster import` and earlier
/// releases name folders by content.
pub fn may_be_shared(key: &str) -> bool {
    key.strip_prefix("imported/").is_some_and(|name| !name.contains('-'))
}

/// Returns the first container in the `CreateModel` request, or `null`.
fn container(model: &RecordOf<Model>) -> &Value {
    let Some(Source { request, .. }) = &model.spec.source else { return &Value::Null };
    request["Containers"].get(0).unwrap_or(&request["PrimaryContainer"])
}

/// Returns where the files were before they were imported, or an empty string if unknown.
pub fn uri(model: &RecordOf<Model>) -> &str {
    let container = container(model);
    let folder = container["ModelDataSource"]["S3DataSource"]["S3Uri"].as_str();
    container["ModelDataUrl"].as_str().or(folder).unwrap_or(&model.spec.about.uri)
}

fn import_key(model: &RecordOf<Model>) -> String {
    format!("imported/{}-{}", model.id.replace(':', "-"), model.created_ms)
}

/// Reduces an instance type to the one GPU that a built-in model can use. Returns `None` without
/// GPUs, because any host will do.
pub(crate) fn built_in_instance(asked: Option<&Instance>) -> Option<Instance> {
    let mut instance = asked.filter(|instance| instance.size.gpus > 0)?.clone();
    instance.size.gpus = 1;
    Some(instance)
}

/// If the version is in use, returns a message that says what uses it and how to release it.
fn in_use(view: &View<'_>, id: &ModelId) -> Option<String> {
    let running = KINDS.iter().find_map(|kind| {
        let (name, kind) = ((kind.hooks().uses)(view, id)?, kind.name());
        Some(format!("{kind} `{name}` uses model `{id}`: stop it, or wait for its end"))
    });
    running.or_else(|| {
        let name = user(view, id)?;
        Some(format!("endpoint `{name}` uses model `{id}`: stop it or deploy another model first"))
    })
}

fn check_unused(view: &View<'_>, name: &str) -> Result<(), Refusal> {
    let id = id(&find(view.records(), name)?);
    in_use(view, &id).map_or(Ok(()), |text| Err(Refusal::Conflict(text)))
}

/// Returns the name of an endpoint that needs the version.
fn user(view: &View<'_>, model: &ModelId) -> Option<Name> {
    let serves = |ReplicasRecord { spec, status, .. }: &ReplicasRecord| {
        let mut served = status.gang.iter().filter_map(|place| place.model.as_ref());
        (spec.model == *model || served.any(|one| one == model)) && !status.phase.is_terminal()
    };

    let replicas = || view.live(KIND_REPLICAS).into_iter().find(serves).map(|found| found.name);
    let mut endpoints = view.live::<EndpointRecord>(KIND_ENDPOINT).into_iter();
    endpoints.find(|found| found.status.uses(model)).map(|found| found.name).or_else(replicas)
}

impl Kind for Model {
    const NAME: &'static str = KIND_MODEL;
    const FORMAT: u32 = 2;
    const COLUMNS: &'static [&'static str] = &[
        "version",
        "approval",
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
    const FIRST: [&'static str; 2] = [
        "Every job that succeeds leaves a model.",
        "cluster example digits\ncluster submit digits/job.toml",
    ];
    const HOOKS: &'static Hooks = &Hooks {
        shares_names_with_jobs: true,
        // After creation, only the source's references can change.
        references: |it| match it.revision {
            ..=1 => Cow::Borrowed(&it.spec),
            _ => Cow::Owned(json!({ "source": it.spec["source"] })),
        },
        applied: registry::note,
        check_unused,
        ..Hooks::NONE
    };
    type Spec = ModelSpec;
    type Status = ModelStatus;

    fn id(name: &Name, spec: &ModelSpec, view: &View<'_>) -> Result<String, Refusal> {
        admit::id(name, spec, view)
    }

    fn admit(
        model: &mut RecordOf<Self>,
        former: Option<&RecordOf<Self>>,
        view: &View<'_>,
    ) -> Result<(), Refusal> {
        admit::admit(model, former, view)
    }

    fn upgrade(_format: u32, record: Value) -> serde_json::Result<Value> {
        let former: ModelRecord = api::json::convert(&record)?;
        let id = former.id().to_string();
        let ModelRecord { name, job, algorithm, fact, created_ms, .. } = former;
        let job = Some(job).filter(|_| !may_be_shared(&fact.key));

        // Such a model was imported through SageMaker's API, because `cluster import` only
        // supported transformers. If the SageMaker model still exists, the migration replaces these
        // tags.
        let is_hidden = job.is_none() && algorithm != "transformer";
        let tags = is_hidden.then(|| (HIDDEN_TAG.into(), "true".into())).into_iter().collect();

        let spec =
            ModelSpec { job, files: Some(Files { algorithm, fact }), ..ModelSpec::default() };
        let record = RecordOf::<Self>::of(id, name, spec, ModelStatus::default());
        Ok(json!(RecordOf::<Self> { tags, created_ms, revision: 1, ..record }))
    }

    fn row(model: &RecordOf<Self>) -> Row {
        let ended_ms = model.status.ended_ms.or(Some(model.created_ms));
        let (phase, reason, ended_ms) = match state(model) {
            _ if model.desired == Desired::Deleted => {
                (Phase::Stopping, "deleted, but an endpoint still uses it", None)
            }
            State::Ready(_) => (Phase::Succeeded, "ready", ended_ms),
            State::Importing => (Phase::Running, "its data are being imported", None),
            State::Failed(NO_FILES) => (Phase::Succeeded, NO_FILES, ended_ms),
            State::Failed(NOT_READ) => (Phase::Queued, NOT_READ, None),
            State::Failed(failure) => (Phase::Failed, failure, ended_ms),
        };

        let ModelRecord { version, algorithm, fact, .. } = flat(model);
        let (about, review) = (&model.spec.about, model.status.reviews.last());
        let served: BTreeSet<&str> =
            model.status.served.iter().map(|it| it.endpoint.as_str()).collect();
        let columns = [
            ("version", json!(version)),
            ("approval", json!(has_approval(model).then(|| approval(model)))),
            ("reviewer", json!(review.map(|last| &last.user))),
            ("reviewed", json!(review.map(|last| last.time_ms))),
            ("registered", json!(model.spec.is_registered.then_some(true))),
            ("updated", json!(model.status.updated_ms.max(model.created_ms))),
            ("serving", json!(serving(model).join(","))),
            ("served", json!(Vec::from_iter(served).join(","))),
            ("from", json!(model.spec.from)),
            ("run", json!(about.run)),
            ("uri", json!(uri(model))),
            ("stage", json!(about.stage)),
            ("job", json!(model.spec.job)),
            ("algorithm", json!(algorithm)),
            ("bytes", json!(fact.bytes)),
            ("key", json!(fact.key)),
        ];
        let columns = columns.into_iter().filter(|(_, value)| !value.is_null() && value != "");

        let metrics =
            metrics(model).into_iter().map(|(name, it)| (format!("metrics.{name}"), json!(it)));
        let metadata =
            about.metadata.iter().map(|(key, it)| (format!("metadata.{key}"), json!(it)));
        let created_ms = model.spec.source.as_ref().map_or(model.created_ms, |it| it.created_ms);
        Row::new(phase, reason, created_ms, ended_ms).with(columns).with(metrics).with(metadata)
    }

    fn links(model: &RecordOf<Self>) -> Links {
        let ModelSpec { job, from, about, .. } = &model.spec;
        let run = job.as_ref().map_or(about.run.as_str(), Name::as_str);
        let image = container(model)["Image"].as_str().map(|name| Node::Image(name.to_owned()));
        let inputs = [
            (from.as_ref().map(|from| Node::record(KIND_MODEL, from)), "registered from"),
            // Link to the run even if there is an original version, because that may be deleted.
            ((!run.is_empty()).then(|| Node::record(api::tracking::KIND_RUN, run)), "made by"),
            (Some(uri(model)).filter(|uri| uri.contains("://")).map(Node::data), "files"),
            (image, "image"),
        ];
        let inputs = inputs.into_iter().filter_map(|(node, label)| Some(Link::new(node?, label)));

        let members = flat(model).fact.chain.into_iter().flat_map(|chain| chain.containers);
        let originals = members.filter_map(|member| member.from);
        let inputs =
            inputs.chain(originals.map(|id| Link::new(Node::record(KIND_MODEL, &id), "container")));

        let served: BTreeSet<&str> =
            model.status.served.iter().map(|it| it.endpoint.as_str()).collect();
        let outputs = served.into_iter().map(|name| {
            let label = if serving(model).contains(&name) { "serves" } else { "has served" };
            Link::new(Node::record(KIND_ENDPOINT, name), label)
        });

        Links { inputs: inputs.collect(), outputs: outputs.collect(), read_ms: None }
    }

    fn reconcile(model: &mut RecordOf<Self>, view: &View<'_>) -> Plan {
        let key = import_key(model);
        let mut plan = Plan::default();
        if model.desired == Desired::Deleted {
            plan.holds = in_use(view, &id(model)).is_some();
            plan.folder =
                Some(model.spec.files.as_ref().map_or(key.clone(), |it| it.fact.key.clone()));
            if !plan.holds {
                return plan;
            }
        }

        if state(model) != State::Importing {
            return plan;
        }

        // The fingerprint is part of the task name, so the import restarts if the data changes.
        let name = format!("import {}", fingerprint(model).map_or("", String::as_str));
        // Both types of import have the same output.
        let result = match IMPORT.result(view, &name) {
            Some(result) => result,
            None if model.desired == Desired::Stopped => Err("its import was stopped".to_owned()),
            None if let Some(models) = &model.spec.combines => {
                match models.import(&model.name, key, view, &mut plan) {
                    Some(result) => result,
                    None => return plan,
                }
            }
            None => {
                let uri = model.spec.about.uri.clone();
                plan.tasks.push(match model.spec.source.clone() {
                    Some(source) => {
                        IMPORT.task(name, &Import { hub_tokens: BTreeMap::new(), source, key })
                    }
                    None => IMPORT_LOGGED
                        .task(name, &ImportLogged { name: model.name.clone(), uri, key }),
                });
                return plan;
            }
        };

        // An approval must not carry over to different data.
        let registered = fingerprint(model).filter(|_| model.spec.is_registered);
        let result = result.and_then(|it| match registered {
            Some(registered) if *registered != it.fingerprint => Err(CHANGED.to_owned()),
            _ => Ok(it),
        });

        let status = &mut model.status;
        (status.failure, status.ended_ms) = (result.as_ref().err().cloned(), Some(view.now.0));
        status.imported = result.ok();
        plan
    }
}
