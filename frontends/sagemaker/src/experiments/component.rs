//! A run as a trial component.

use std::collections::BTreeMap;

use api::protocol::query::{Condition, Operator, Query};
use api::records::{Record, Workload};
use api::spec::Spec;
use api::tracking::{KIND_RUN, RUN_KINDS};
use coordinator_core::kinds::run::Run;
use history::artifacts::Artifacts;
use serde_json::{Map, Value, json};

use super::catalog::{Catalog, usable};
use super::{COMPONENT, history, missing, object, optional, trials};
use crate::context::{Api, Caller};
use crate::error::ApiError;
use crate::values::{name_of, number, seconds, text};
use crate::{jobs, training};

/// With its name, the tag that has the address of an artifact, and the detail that has its media type.
pub(super) const INPUT: &str = "sagemaker.input.";
pub(super) const OUTPUT: &str = "sagemaker.output.";
/// The details of a run: its name in `CreateTrialComponent`,
pub(super) const NAME: &str = "sagemaker.name";
/// the message of its status, if it was given a status,
pub(super) const MESSAGE: &str = "sagemaker.message";
/// when this API last changed it,
pub(super) const CHANGED: &str = "sagemaker.changed";
/// whether it is a job whose component was deleted,
pub(super) const DELETED: &str = "sagemaker.deleted";
/// and, with its name, a parameter whose type cannot be told from its text.
pub(super) const PARAMETER: &str = "sagemaker.parameter.";
/// Members of requests that are kept as they are, each as the detail `sagemaker.MEMBER`.
pub(super) const KEPT: [&str; 3] = ["StartTime", "EndTime", "MetadataProperties"];
/// As many outputs as AWS allows.
const FILES_MAX: usize = 60;
/// The nouns of jobs, and how the names of their components end.
const JOBS: [(&str, &str); 2] =
    [("Training", "-aws-training-job"), ("Processing", "-aws-processing-job")];

/// The unique second name of the run of a component.
pub(super) fn alias(name: &str) -> String {
    format!("sagemaker/{}", name.to_lowercase())
}

/// The run that a component's name means.
pub(crate) async fn find(api: &Api, name: &str) -> Result<Run, ApiError> {
    let lower = name.to_lowercase();
    let is_meant = |run: &Run| {
        self::name(run).eq_ignore_ascii_case(name)
            && !run.tracking.is_discarded
            && !run.tracking.details.contains_key(DELETED)
    };
    let job = JOBS.iter().find_map(|(noun, end)| Some((noun, lower.strip_suffix(end)?)));
    let mut keys = vec![alias(name)];
    match job {
        Some((noun, job)) => keys.extend(job_id(api, noun, job).await?.map(|id| format!("@{id}"))),
        None if name_of(name).is_ok() => keys.push(format!("@{lower}")),
        None => {}
    }
    for key in keys {
        if let Some(run) = optional(api.client.run(&key).await)?.filter(is_meant) {
            return Ok(run);
        }
    }
    Err(missing(COMPONENT, name))
}

/// The id of a job. `noun`: such as "Training".
pub(crate) async fn job_id(api: &Api, noun: &str, name: &str) -> Result<Option<String>, ApiError> {
    match jobs::find(api, &format!("{noun}JobName"), name).await {
        Err(error) if !error.is_temporary() => Ok(None),
        found => Ok(Some(found?.id.to_string())),
    }
}

/// The name of the component that a resource name means: its own, or that of its job.
pub(crate) fn name_in(arn: &str) -> Option<String> {
    let (kind, name) = arn.rsplit(':').next()?.split_once('/')?;
    let job = JOBS.iter().find(|(_, end)| end.strip_prefix("-aws-") == Some(kind));
    let end = job.map(|(_, end)| *end).or((kind == COMPONENT).then_some(""))?;
    Some(format!("{name}{end}"))
}

/// Lists the runs that are components and satisfy a filter.
pub(crate) fn query(mut filter: Vec<Condition>) -> Query {
    for field in ["discarded".to_owned(), format!("details.{DELETED}")] {
        filter.push(Condition::new(&field, Operator::Equal, Value::Null));
    }
    Query { kinds: RUN_KINDS.map(str::to_owned).into(), filter, ..Query::default() }
}

/// The request that has created a job.
fn request(run: &Run) -> Option<&Value> {
    run.workload.as_ref()?.0.request()
}

/// Whether this API has created a run.
pub(super) fn is_of_sagemaker(run: &Run) -> bool {
    request(run).is_some() || run.tracking.details.contains_key(NAME)
}

/// The noun of a job, and how the name of its component ends.
fn job_kind(run: &Run) -> (&'static str, &'static str) {
    JOBS[usize::from(request(run).is_some_and(|it| it["ProcessingJobName"].is_string()))]
}

pub(crate) fn name(run: &Run) -> String {
    if run.kind == KIND_RUN {
        return run
            .tracking
            .details
            .get(NAME)
            .and_then(Value::as_str)
            .unwrap_or(&run.id)
            .to_owned();
    }
    let (noun, end) = job_kind(run);
    format!("{}{end}", request(run).map_or(&*run.id, |it| text(it, &format!("{noun}JobName"))))
}

/// The record of a run that is a job.
pub(crate) fn job(run: &Run) -> Option<Workload<Spec>> {
    let (spec, mut status) = run.workload.clone()?;
    status.tracking = run.tracking.clone();
    let record = Record::of(run.id.parse().ok()?, spec.name().clone(), spec, status);
    Some(Record { owner: run.user.clone(), tags: run.tags.clone(), ..record })
}

/// A parameter with the type that its text suggests.
pub(super) fn parameter(text: &str) -> Value {
    number(text).map_or_else(|| json!({ "StringValue": text }), |it| json!({ "NumberValue": it }))
}

/// A component as `Describe…` and `Search` have it, as far as its record tells.
pub(crate) fn document(api: &Api, caller: &Caller, catalog: &Catalog, run: &Run) -> Value {
    let (name, details) = (name(run), &run.tracking.details);
    let changed = details.get(CHANGED).and_then(Value::as_u64).max(run.ended_ms);
    let mut members = history(&run.user, run.created_ms, changed.unwrap_or_default());
    let chosen =
        request(run).and_then(|it| it["ExperimentConfig"]["TrialComponentDisplayName"].as_str());
    let title = run.tracking.title.as_deref().or(chosen).unwrap_or_default();
    let parent = |(experiment, trial)| json!({ "ExperimentName": experiment, "TrialName": trial });
    let typed = |(name, text): (&String, &String)| {
        let given = details.get(&format!("{PARAMETER}{name}")).cloned();
        (name.clone(), given.unwrap_or_else(|| parameter(text)))
    };
    let last = |(name, last): (&String, &f64)| object(json!({ "MetricName": name, "Last": last }));
    members.extend(object(json!({
        "TrialComponentName": name,
        "TrialComponentArn": caller.arn(COMPONENT, &name),
        "DisplayName": usable(title, &name),
        "Parameters": run.parameters.iter().map(typed).collect::<Map<_, _>>(),
        "InputArtifacts": {},
        "OutputArtifacts": {},
        "Metrics": run.metrics.iter().map(last).collect::<Value>(),
        "Parents": trials::parents(catalog, run).into_iter().map(parent).collect::<Value>(),
        "Tags": crate::tags::listed(&run.tags),
    })));
    let message = details.get(MESSAGE).and_then(Value::as_str);
    if message.is_some() || !details.contains_key(NAME) {
        let status = jobs::STATUSES.iter().find(|(_, phases)| phases.contains(&run.phase));
        let message = if run.workload.is_some() { Some(run.reason.as_str()) } else { message };
        let message = message.filter(|it| !it.is_empty());
        let status = json!({
            "PrimaryStatus": status.map(|(status, _)| status),
            "Message": message.map(|it| format!("{it:.0$}", jobs::REASON_CHARS_MAX).replace('\n', " ")),
        });
        let started = run.workload.as_ref().map_or(Some(run.created_ms), |(_, it)| it.started_ms);
        members.extend(object(json!({
            "Status": object(status),
            "StartTime": started.map(seconds),
            "EndTime": run.ended_ms.map(seconds),
        })));
    }
    for member in KEPT {
        members.extend(
            details.get(&format!("sagemaker.{member}")).map(|it| (member.into(), it.clone())),
        );
    }
    let mut document = Value::from(members);
    if let Some(job) = job(run) {
        add_job(api, caller, run, &job, &mut document);
    }
    add_artifacts(run, &mut document);
    document
}

/// Adds what SageMaker records about a job.
fn add_job(api: &Api, caller: &Caller, run: &Run, job: &Workload<Spec>, document: &mut Value) {
    let (noun, _) = job_kind(run);
    let detail: Value = match noun {
        "Training" => training::document(api, caller, job),
        _ => jobs::description(job).into_iter().chain(jobs::summary(caller, job, noun)).collect(),
    };
    let arn = &detail[format!("{noun}JobArn")];
    document["Source"] = json!({ "SourceArn": arn, "SourceType": format!("SageMaker{noun}Job") });
    document["Sources"] = json!([document["Source"]]);
    let either = |a: &str, b: &str| detail.pointer(a).or(detail.pointer(b));
    let image = either("/AlgorithmSpecification/TrainingImage", "/AppSpecification/ImageUri");
    let hosts = either("/ResourceConfig", "/ProcessingResources/ClusterConfig");
    let hosts = ["InstanceCount", "InstanceType", "VolumeSizeInGB"]
        .map(|name| (name, hosts.and_then(|hosts| hosts.get(name))));
    for (name, value) in hosts.into_iter().chain([("ImageUri", image)]) {
        let Some(value) = value else { continue };
        let kind = if value.is_number() { "NumberValue" } else { "StringValue" };
        document["Parameters"][format!("SageMaker.{name}")] = json!({ kind: value });
    }
    let lists = [
        ("Input", "/InputDataConfig", "ChannelName", "/DataSource/S3DataSource/S3Uri"),
        ("Input", "/ProcessingInputs", "InputName", "/S3Input/S3Uri"),
        ("Output", "/ProcessingOutputConfig/Outputs", "OutputName", "/S3Output/S3Uri"),
    ];
    for (side, list, name, address) in lists {
        for one in detail.pointer(list).and_then(Value::as_array).into_iter().flatten() {
            document[format!("{side}Artifacts")][text(one, name)] =
                json!({ "Value": one.pointer(address) });
        }
    }
    let results = [
        ("SageMaker.ModelArtifact", text(&detail["ModelArtifacts"], "S3ModelArtifacts")),
        ("SageMaker.Checkpoints", text(&detail["CheckpointConfig"], "S3Uri")),
    ];
    for (name, address) in results.into_iter().filter(|(_, address)| !address.is_empty()) {
        document["OutputArtifacts"][name] = json!({ "Value": address });
    }
    document["SourceDetail"] = json!({ "SourceArn": arn, format!("{noun}Job"): detail });
}

/// Adds the data and models that any front has logged.
fn add_artifacts(run: &Run, document: &mut Value) {
    for dataset in &run.tracking.datasets {
        if document["InputArtifacts"].get(&dataset.name).is_none() {
            document["InputArtifacts"][&dataset.name] = json!({ "Value": dataset.address() });
        }
    }
    for link in &run.tracking.models {
        let member = if link.step.is_some() { "OutputArtifacts" } else { "InputArtifacts" };
        document[member][&link.model] = json!({ "Value": format!("models:/{}", link.model) });
    }
    for (member, prefix) in [("InputArtifacts", INPUT), ("OutputArtifacts", OUTPUT)] {
        for (key, address) in &run.tags {
            let Some(name) = key.strip_prefix(prefix) else { continue };
            let artifact = json!({ "Value": address, "MediaType": run.tracking.details.get(key) });
            document[member][name] = object(artifact).into();
        }
    }
}

/// Adds what is in the store: the summaries of metrics, and MLflow's artifacts. The keys are the ids of the runs.
pub(crate) async fn complete(
    api: &Api,
    mut documents: BTreeMap<&str, &mut Value>,
) -> Result<(), ApiError> {
    super::points::add_summaries(api, &mut documents).await?;
    let store = api.store()?;
    let mut listings = tokio::task::JoinSet::new();
    let mut ids = documents.keys().copied().collect::<Vec<_>>().into_iter();
    loop {
        // Several at a time, because the store can be far away.
        for id in ids.by_ref().take(16 - listings.len()) {
            let (id, store) = (name_of(id)?, store.clone());
            listings.spawn(async move {
                let listing = Artifacts::of_run(&store, &id).list("", None, FILES_MAX).await;
                listing.map(|listing| (id, listing.entries))
            });
        }
        let Some(listed) = listings.join_next().await else { return Ok(()) };
        let listed = listed.map_err(|error| ApiError::unavailable(&error))?;
        let (id, files) = listed.map_err(|error| ApiError::unavailable(&error))?;
        let outputs = documents.get_mut(id.as_str()).map(|it| &mut it["OutputArtifacts"]);
        let Some(outputs) = outputs.and_then(Value::as_object_mut) else { continue };
        for file in files.into_iter().take(FILES_MAX.saturating_sub(outputs.len())) {
            let address = json!({ "Value": format!("runs:/{id}/{}", file.path) });
            outputs.entry(file.path).or_insert(address);
        }
    }
}
