//! The routes of logged models, which MLflow 3 creates for every `log_model`.

mod search;

use std::collections::BTreeMap;

use api::Name;
use api::protocol::command::Expected;
use api::random::random_hex;
use api::tracking::{DEFAULT_EXPERIMENT, KIND_LOGGED_MODEL, Log, Measured, ModelLink};
use axum::extract::Path;
use axum::response::Response;
use axum::routing::{delete, get, patch, post};
use axum::{Json, Router};
use client::{ClientError, ClusterClient, Optional};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::experiment::Experiments;
pub(crate) use coordinator_core::kinds::logged_model::artifact_uri;
use coordinator_core::kinds::logged_model::{LoggedModel, LoggedModelSpec, ModelMetric, Upload};
use serde_json::{Value, json};

use crate::auth::Caller;
use crate::entities::{Metric, Pairs};
use crate::error::{Code, Error, Result, shown};
use crate::request::{Done, Fields, done};
use crate::{MlflowOptions, artifacts, experiments, job, validation};

type Model = RecordOf<LoggedModel>;

/// MLflow's `LoggedModelStatus`.
const STATUSES: [(&str, i64, Upload); 3] = [
    ("LOGGED_MODEL_PENDING", 1, Upload::Pending),
    ("LOGGED_MODEL_READY", 2, Upload::Ready),
    ("LOGGED_MODEL_UPLOAD_FAILED", 3, Upload::Failed),
];
const NAME_MAX: usize = 500;

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/logged-models", post(create))
        .route("/mlflow/logged-models/search", post(search::search))
        .route("/mlflow/logged-models/{id}", get(read).patch(finalize).delete(discard))
        .route("/mlflow/logged-models/{id}/params", post(add_parameters))
        .route("/mlflow/logged-models/{id}/tags", patch(set_tags))
        .route("/mlflow/logged-models/{id}/tags/{*key}", delete(delete_tag))
        .route("/mlflow/logged-models/{id}/artifacts/directories", get(folder))
        .route("/mlflow/logged-models/{id}/artifacts/files", get(file))
}

fn absent(id: &str) -> Error {
    Error::not_found(format!("Logged model with ID '{}' not found.", shown(id)))
}

/// Also finds one that is deleted.
pub(crate) async fn find(client: &ClusterClient, id: &str) -> Result<Model> {
    id.parse::<Name>().map_err(|_| absent(id))?;
    client.record::<LoggedModel>(id).await.optional()?.ok_or_else(|| absent(id))
}

async fn change(
    client: &ClusterClient,
    id: &str,
    edit: impl Fn(&mut LoggedModelSpec),
) -> Result<Model> {
    id.parse::<Name>().map_err(|_| absent(id))?;
    let edit = |model: &mut Model| {
        edit(&mut model.spec);
        Ok(())
    };
    client.update::<LoggedModel, ClientError>(id, edit).await.optional()?.ok_or_else(|| absent(id))
}

fn written(model: &Model) -> Value {
    let spec = &model.spec;
    let metric = |ModelMetric { name, measured, run, dataset, digest }: &ModelMetric| Metric {
        key: name.clone(),
        value: measured.value,
        timestamp: measured.time_ms,
        step: measured.step,
        model_id: Some(model.id.clone()),
        dataset_name: dataset.clone(),
        dataset_digest: digest.clone(),
        run_id: Some(run.clone()),
    };
    let mut info = json!({
        "model_id": model.id,
        "experiment_id": spec.experiment,
        "name": spec.title,
        "creation_timestamp_ms": model.created_ms,
        "last_updated_timestamp_ms": model.status.updated_ms,
        "artifact_uri": artifact_uri(model),
        "status": STATUSES.iter().find(|(.., own)| *own == spec.upload).map(|(name, ..)| name),
        "tags": Pairs(&model.tags),
    });
    for (name, value) in [("model_type", &spec.model_type), ("source_run_id", &spec.run)] {
        if let Some(value) = value {
            info[name] = json!(value);
        }
    }
    let metrics: Vec<Metric> = spec.metrics.iter().map(metric).collect();
    json!({ "info": info, "data": { "params": Pairs(&spec.parameters), "metrics": metrics } })
}

fn whole(model: &Model) -> Json<Value> {
    Json(json!({ "model": written(model) }))
}

/// The parameters or the tags of a request.
fn pairs(fields: &Fields, name: &str) -> Result<BTreeMap<String, String>> {
    let check = if name == "tags" { validation::tag } else { validation::parameter };
    let checked = |(key, value): (&str, &str)| Ok((key.to_owned(), check(key, value)?.to_owned()));
    fields.pairs(name)?.into_iter().map(checked).collect()
}

async fn create(caller: Caller, fields: Fields) -> Result<Json<Value>> {
    let text = |name| -> Result<Option<String>> {
        let text = fields.text(name)?;
        validation::length(name, text.unwrap_or_default(), NAME_MAX)?;
        Ok(text.map(str::to_owned))
    };
    let internal = |error: String| Error::new(Code::InternalError, error);
    let digits = random_hex::<16>().map_err(|error| internal(error.to_string()))?;
    let id = format!("m-{digits}").parse::<Name>().map_err(|error| internal(error.to_string()))?;
    let title = text("name")?.unwrap_or_else(|| format!("model-{digits:.8}"));
    // It is a part of addresses such as `runs:/RUN/NAME`, and clients put it into filters.
    if title.contains(['/', ':', '.', '%', '"', '\'']) {
        return Err(Error::invalid(format!(
            "Invalid model name ('{}') provided. It cannot contain any of / : . % \" '",
            shown(&title)
        )));
    }
    let experiment = experiments::active(&caller.client, fields.required("experiment_id")?).await?;
    // Like a run, it belongs to the project of its experiment.
    let client = match experiment.id.as_str() {
        DEFAULT_EXPERIMENT => caller.client.clone(),
        id => caller.client.in_project(caller.client.record::<Experiments>(id).await?.project()),
    };
    let spec = LoggedModelSpec {
        title,
        experiment: experiment.id,
        run: text("source_run_id")?,
        model_type: text("model_type")?,
        parameters: pairs(&fields, "params")?,
        ..LoggedModelSpec::default()
    };
    let tags = pairs(&fields, "tags")?;
    let model = client.apply::<LoggedModel>(id, &spec, tags, Expected::Absent).await?;
    // `log_model` starts no run. Without one, nothing else would say which job has made it.
    if spec.run.is_none()
        && let Some(job) = job::of(&caller).await?.filter(|job| !job.tracking.is_discarded)
    {
        let models = vec![ModelLink { model: model.id.clone(), step: Some(0) }];
        if let Err(error) = caller.client.log(Log { run: job.id, models, ..Log::default() }).await {
            tracing::warn!(model = model.id, %error, "cannot link a logged model to its job");
        }
    }
    Ok(whole(&model))
}

async fn active(caller: &Caller, id: &str) -> Result<Model> {
    Some(find(&caller.client, id).await?)
        .filter(|it| !it.spec.is_discarded)
        .ok_or_else(|| absent(id))
}

async fn read(caller: Caller, Path(id): Path<String>, fields: Fields) -> Result<Json<Value>> {
    Ok(whole(&match fields.flag("allow_deleted")? {
        Some(true) => find(&caller.client, &id).await?,
        _ => active(&caller, &id).await?,
    }))
}

async fn finalize(caller: Caller, Path(id): Path<String>, fields: Fields) -> Result<Json<Value>> {
    let upload = fields.choice("status", &STATUSES)?.ok_or_else(|| fields.missing("status"))?;
    Ok(whole(&change(&caller.client, &id, |spec| spec.upload = upload).await?))
}

async fn discard(caller: Caller, Path(id): Path<String>, _: Fields) -> Result<Json<Done>> {
    change(&caller.client, &id, |spec| spec.is_discarded = true).await.map(|_| done())
}

async fn add_parameters(
    caller: Caller,
    Path(id): Path<String>,
    fields: Fields,
) -> Result<Json<Done>> {
    let more = pairs(&fields, "params")?;
    change(&caller.client, &id, |spec| spec.parameters.extend(more.clone())).await.map(|_| done())
}

async fn set_tags(caller: Caller, Path(id): Path<String>, fields: Fields) -> Result<Json<Done>> {
    let (tags, model) = (pairs(&fields, "tags")?, find(&caller.client, &id).await?);
    caller.client.tag(KIND_LOGGED_MODEL, &model.id, tags, Vec::new()).await?;
    Ok(done())
}

async fn delete_tag(caller: Caller, Path((id, key)): Path<(String, String)>) -> Result<Json<Done>> {
    if !find(&caller.client, &id).await?.tags.contains_key(&key) {
        let key = shown(&key);
        return Err(Error::not_found(format!(
            "No tag with key '{key}' found for model with ID '{id}'."
        )));
    }
    caller.client.tag(KIND_LOGGED_MODEL, &id, BTreeMap::new(), vec![key]).await?;
    Ok(done())
}

async fn folder(caller: Caller, Path(id): Path<String>, fields: Fields) -> Result<Json<Value>> {
    let uri = artifact_uri(&active(&caller, &id).await?);
    artifacts::folder(&caller, &uri, fields.text("artifact_directory_path")?).await
}

async fn file(caller: Caller, Path(id): Path<String>, fields: Fields) -> Result<Response> {
    let path = fields.required("artifact_file_path")?;
    artifacts::file(&caller, &artifact_uri(&active(&caller, &id).await?), path).await
}

/// Adds the metrics of a run to the models that they name.
pub(crate) async fn record_metrics(caller: &Caller, run: &str, metrics: &[Metric]) -> Result<()> {
    let mut by_model: BTreeMap<&str, Vec<ModelMetric>> = BTreeMap::new();
    for metric in metrics {
        let Some(id) = &metric.model_id else { continue };
        by_model.entry(id).or_default().push(ModelMetric {
            name: metric.key.clone(),
            measured: Measured {
                step: metric.step,
                time_ms: metric.timestamp,
                value: metric.value,
            },
            run: run.to_owned(),
            dataset: metric.dataset_name.clone(),
            digest: metric.dataset_digest.clone(),
        });
    }
    for (id, more) in by_model {
        change(&caller.client, id, |spec| spec.metrics.extend_from_slice(&more)).await?;
    }
    Ok(())
}
