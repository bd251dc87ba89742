//! Models. Each version is a record with the id `NAME:VERSION`, and its files never change once it is ready.
//!
//! Jobs and `cluster import` bring their files. SageMaker's `CreateModel` names data in S3, which a task copies to the
//! store. If these data change, the next deployment applies the same request again, and gets a new version.
//!
//! The same records are the versions of the registry (`model/entry.rs`), and their name is that of their group.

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
pub use self::combination::{COMBINE, Combination, Combine, member};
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

/// Unpacks or converts a model of SageMaker's API, and copies it to the store.
pub static IMPORT: TaskType<Import, Imported> = TaskType::new("import a model", Weight::Heavy);
/// Copies a model that was logged with MLflow to the store.
pub static IMPORT_LOGGED: TaskType<ImportLogged, Imported> =
    TaskType::new("import a logged model", Weight::Heavy);
/// SageMaker's API does not show a model with this tag, unless `CreateModel` has made it.
pub const HIDDEN_TAG: &str = "deleted-in-sagemaker";
/// The columns that are for filters and triggers. Tables leave them out.
pub const UNLISTED: [&str; 6] = ["reviewer", "reviewed", "registered", "updated", "served", "uri"];
const NOT_READ: &str = "its data have not been seen in S3 yet; each deployment looks for them";
const CHANGED: &str = "its data in S3 changed before they were copied: register them again";
const NO_FILES: &str = "it was registered without files that the cluster can serve";

/// A version of a model.
#[derive(Debug)]
pub struct Model;

/// Where a version comes from, and what users say about it. Only a registered one can have neither `files` nor a `source`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ModelSpec {
    /// The id of the job or command that has made it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job: Option<Name>,
    /// Files that are in the store already.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<Files>,
    /// Data that must be imported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<Source>,
    /// The version whose files it shares. A request can also give `NAME` or `NAME@ALIAS`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// A user has asked for this version, so it is a new one (but see [`Edit`]), and it does not follow its data in S3.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_registered: bool,
    /// It is a model package of SageMaker that belongs to no group.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unversioned: bool,
    /// Its description, metrics and metadata.
    #[serde(skip_serializing_if = "About::is_empty")]
    pub about: About,
    /// Only in a request: what it changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edit: Option<Edit>,
    /// The versions that become its containers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub combines: Option<Combination>,
}

/// The files of a model in the store.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Files {
    /// Its algorithm; empty: a program serves it.
    pub algorithm: String,
    /// Their location, and how they are served.
    pub fact: ModelFact,
}

/// A model of SageMaker's API. All its versions have the same source, except for the fingerprint.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Source {
    /// The request `CreateModel`.
    pub request: Value,
    /// When that came. 0 asks for a new model, whose name must be free.
    #[serde(default)]
    pub created_ms: u64,
    /// Changes with the data. Absent: nobody has seen them yet, so nothing is imported.
    pub fingerprint: Option<String>,
    /// Models of the releases up to 2e51e9c keep the handlers of `cluster deploy`, on which the callers of their
    /// endpoints rely. Later ones have those of their image.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_plain_handlers: bool,
}

/// What has become of the import, and of the version since.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelStatus {
    /// The result of the import.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub imported: Option<Imported>,
    /// Why there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// When it ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// The decisions about it, the oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reviews: Vec<Review>,
    /// Where it serves and has served, the oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub served: Vec<Served>,
    /// When a user has last changed it; 0: never.
    #[serde(skip_serializing_if = "is_zero")]
    pub updated_ms: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The input of [`IMPORT`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Import {
    /// What is imported.
    pub source: Source,
    /// The folder in the store. It belongs to this version alone, so deleting another one cannot harm it.
    pub key: String,
    /// The leader adds the [tokens](crate::hub_tokens) of the request that it has opened, by their digits.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hub_tokens: BTreeMap<String, api::Secret>,
}

/// The input of [`IMPORT_LOGGED`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ImportLogged {
    /// The name of the model.
    pub name: Name,
    /// The address of its artifacts.
    #[serde(serialize_with = "api::spec::address::read")]
    pub uri: String,
    /// See [`Import`].
    pub key: String,
}

/// The result of [`IMPORT`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Imported {
    /// The copy.
    pub files: Files,
    /// That of the data when they were read.
    pub fingerprint: String,
}

/// Whether a version can be used.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum State<'a> {
    /// Not yet.
    Importing,
    /// Yes.
    Ready(&'a Files),
    /// Not unless it is applied again.
    Failed(&'a str),
}

/// Whether a version can be used.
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

/// Whether its files come from what a program has logged with MLflow.
fn is_logged(model: &RecordOf<Model>) -> bool {
    model.spec.source.is_none() && model.spec.about.uri.starts_with("mlflow-artifacts:/")
}

/// The fingerprint of the data that a version has, or will have.
pub fn fingerprint(model: &RecordOf<Model>) -> Option<&String> {
    let imported = model.status.imported.as_ref().map(|imported| &imported.fingerprint);
    imported.or(model.spec.source.as_ref()?.fingerprint.as_ref())
}

/// Its name and version.
pub fn id(model: &RecordOf<Model>) -> ModelId {
    model.id.parse().unwrap_or_else(|_| ModelId { name: model.name.clone(), version: None })
}

/// The metrics of its training, and those that users have added.
pub fn metrics(model: &RecordOf<Model>) -> BTreeMap<String, f64> {
    flat(model).fact.metrics.into_iter().chain(model.spec.about.metrics.clone()).collect()
}

/// The endpoints that serve it now.
pub fn serving(model: &RecordOf<Model>) -> Vec<&str> {
    let open = model.status.served.iter().filter(|served| served.until_ms.is_none());
    open.map(|served| served.endpoint.as_str()).collect()
}

/// Whether it was registered, or somebody has decided about it.
pub fn has_approval(model: &RecordOf<Model>) -> bool {
    model.spec.is_registered || !model.status.reviews.is_empty()
}

/// Whether the registry's APIs show it. What SageMaker's `CreateModel` has made is only a model there.
pub fn is_in_registry(model: &RecordOf<Model>) -> bool {
    model.desired != Desired::Deleted && (model.spec.is_registered || model.spec.source.is_none())
}

/// The name in `NAME`, `NAME:VERSION` or `NAME@ALIAS`.
///
/// # Errors
/// If the text is none of them.
pub fn name_in(text: &str) -> Result<Name, ModelIdError> {
    match text.split_once('@').filter(|(name, _)| !name.is_empty()) {
        Some((name, _)) => Ok(name.parse::<Name>()?),
        None => Ok(text.parse::<ModelId>()?.name),
    }
}

/// The version that `NAME`, `NAME:VERSION` or `NAME@ALIAS` means.
///
/// # Errors
/// `NotFound` says why there is none.
pub fn find(records: &Records, text: &str) -> Result<RecordOf<Model>, Refusal> {
    let key = names::find(records, KIND_MODEL, text)?;
    let found = records.read(KIND_MODEL, &key.id).map_err(|e| Refusal::Conflict(e.to_string()))?;
    Ok(found.ok_or_else(|| Refusal::NotFound(format!("no model `{text}`")))?.1)
}

/// Of the versions of a name, the one that SageMaker's API means. A job may have made a newer one than `CreateModel`.
pub fn of_sagemaker<'a>(
    versions: impl IntoIterator<Item = &'a RecordOf<Model>>,
) -> Option<&'a RecordOf<Model>> {
    let present = versions.into_iter().filter(|model| model.desired != Desired::Deleted);
    // The others are only model packages there.
    let present = present.filter(|model| !model.spec.is_registered || model.spec.files.is_some());
    let meant = present.max_by_key(|model| (model.spec.source.is_some(), id(model).version));
    meant.filter(|model| model.spec.source.is_some() || !model.tags.contains_key(HIDDEN_TAG))
}

/// A version with the fields of the first format. Until it is ready, its `fact` is empty.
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

/// A record as clients of the releases up to 2e51e9c know it. They only know those that are ready.
pub fn former(record: &Value) -> Option<Value> {
    let model = api::json::convert::<RecordOf<Model>>(record).ok()?;
    matches!(state(&model), State::Ready(_)).then(|| json!(flat(&model)))
}

/// Whether other versions may have the same folder in the store: `cluster import` and earlier releases name it after
/// its content.
pub fn may_be_shared(key: &str) -> bool {
    key.strip_prefix("imported/").is_some_and(|name| !name.contains('-'))
}

/// The container in the request `CreateModel`, or `null`.
fn container(model: &RecordOf<Model>) -> &Value {
    let Some(Source { request, .. }) = &model.spec.source else { return &Value::Null };
    request["Containers"].get(0).unwrap_or(&request["PrimaryContainer"])
}

/// Where its files were before the cluster had them; empty: not known.
pub fn uri(model: &RecordOf<Model>) -> &str {
    let container = container(model);
    let folder = container["ModelDataSource"]["S3DataSource"]["S3Uri"].as_str();
    container["ModelDataUrl"].as_str().or(folder).unwrap_or(&model.spec.about.uri)
}

fn import_key(model: &RecordOf<Model>) -> String {
    format!("imported/{}-{}", model.id.replace(':', "-"), model.created_ms)
}

/// What a built-in model can use of an instance type: one of its GPUs. Without any, all hosts are equally good.
pub(crate) fn built_in_instance(asked: Option<&Instance>) -> Option<Instance> {
    let mut instance = asked.filter(|instance| instance.size.gpus > 0)?.clone();
    instance.size.gpus = 1;
    Some(instance)
}

/// What needs a version, and what to do about it.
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

/// The name of an endpoint that needs a version.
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
        // Nothing else that a version names can change.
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
        // SageMaker's API has imported it, because `cluster import` only knew transformers. If its model still exists
        // there, the migration replaces these tags.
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
            // Also with an original, which may be deleted.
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
        // If the data change meanwhile, it begins again.
        let name = format!("import {}", fingerprint(model).map_or("", String::as_str));
        // Both types of import have the same output.
        let result = match IMPORT.result(view, &name) {
            Some(result) => result,
            None if model.desired == Desired::Stopped => Err("its import was stopped".to_owned()),
            None if let Some(models) = &model.spec.combines => {
                match models.import((&model.name, key), view, &mut plan) {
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
        // An approval must not pass to other data.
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
