//! Routes for logged models, which MLflow 3 creates for every `log_model` call.

mod search;

use std::collections::BTreeMap;

use api::Name;
use api::protocol::command::Precondition;
use api::random::random_hex;
use api::tracking::{DEFAULT_EXPERIMENT, KIND_LOGGED_MODEL, Measurement, ModelLink, RunEdit};
use axum::extract::Path;
use axum::response::Response;
use axum::routing::{delete, get, patch, post};
use axum::{Json, Router};
use client::{ClientError, ClusterClient, Optional};
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::experiment::ExperimentKind;
pub(crate) use coordinator_core::kinds::logged_model::artifact_uri;
use coordinator_core::kinds::logged_model::{
    LoggedModel, LoggedModelSpec, ModelMetric, UploadState,
};
use serde_json::{Value, json};

use crate::auth::MlflowCaller;
use crate::entities::{KeyValueList, Metric};
use crate::error::{ErrorCode, MlflowError, Result, sanitize_for_message};
use crate::request::{EmptyResponse, RequestFields, empty_response};
use crate::{MlflowOptions, artifacts, experiments, job, validation};

type LoggedModelRecord = RecordOf<LoggedModel>;

/// MLflow's `LoggedModelStatus` values, as (name, protobuf number, upload state).
const STATUSES: [(&str, i64, UploadState); 3] = [
    ("LOGGED_MODEL_PENDING", 1, UploadState::Pending),
    ("LOGGED_MODEL_READY", 2, UploadState::Ready),
    ("LOGGED_MODEL_UPLOAD_FAILED", 3, UploadState::Failed),
];
const MAX_NAME_LENGTH: usize = 500;

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/logged-models", post(create))
        .route("/mlflow/logged-models/search", post(search::search))
        .route("/mlflow/logged-models/{id}", get(get_model).patch(finalize).delete(delete_model))
        .route("/mlflow/logged-models/{id}/params", post(add_parameters))
        .route("/mlflow/logged-models/{id}/tags", patch(set_tags))
        .route("/mlflow/logged-models/{id}/tags/{*key}", delete(delete_tag))
        .route("/mlflow/logged-models/{id}/artifacts/directories", get(list_artifacts))
        .route("/mlflow/logged-models/{id}/artifacts/files", get(download_artifact))
}

fn model_not_found(id: &str) -> MlflowError {
    MlflowError::not_found(format!(
        "Logged model with ID '{}' not found.",
        sanitize_for_message(id)
    ))
}

/// Finds a logged model, even if it is deleted.
pub(crate) async fn find(client: &ClusterClient, id: &str) -> Result<LoggedModelRecord> {
    id.parse::<Name>().map_err(|_| model_not_found(id))?;
    client.record::<LoggedModel>(id).await.optional()?.ok_or_else(|| model_not_found(id))
}

async fn update_spec(
    client: &ClusterClient,
    id: &str,
    edit: impl Fn(&mut LoggedModelSpec),
) -> Result<LoggedModelRecord> {
    id.parse::<Name>().map_err(|_| model_not_found(id))?;
    let edit = |model: &mut LoggedModelRecord| {
        edit(&mut model.spec);
        Ok(())
    };
    client
        .update::<LoggedModel, ClientError>(id, edit)
        .await
        .optional()?
        .ok_or_else(|| model_not_found(id))
}

fn to_entity(model: &LoggedModelRecord) -> Value {
    let spec = &model.spec;
    let metric = |ModelMetric { name, measurement, run, dataset, digest }: &ModelMetric| Metric {
        key: name.clone(),
        value: measurement.value,
        timestamp: measurement.time_ms,
        step: measurement.step,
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
        "status": STATUSES.iter().find(|(.., upload)| *upload == spec.upload).map(|(name, ..)| name),
        "tags": KeyValueList(&model.tags),
    });
    for (name, value) in [("model_type", &spec.model_type), ("source_run_id", &spec.run)] {
        if let Some(value) = value {
            info[name] = json!(value);
        }
    }

    let metrics: Vec<Metric> = spec.metrics.iter().map(metric).collect();
    json!({ "info": info, "data": { "params": KeyValueList(&spec.parameters), "metrics": metrics } })
}

fn model_response(model: &LoggedModelRecord) -> Json<Value> {
    Json(json!({ "model": to_entity(model) }))
}

/// Parses and validates a request's parameters or tags.
fn parse_pairs(fields: &RequestFields, name: &str) -> Result<BTreeMap<String, String>> {
    let check = if name == "tags" { validation::check_tag } else { validation::check_parameter };
    let validate = |(key, value): (&str, &str)| Ok((key.to_owned(), check(key, value)?.to_owned()));
    fields.pairs(name)?.into_iter().map(validate).collect()
}

async fn create(caller: MlflowCaller, fields: RequestFields) -> Result<Json<Value>> {
    let string_field = |name| -> Result<Option<String>> {
        let text = fields.string(name)?;
        validation::check_length(name, text.unwrap_or_default(), MAX_NAME_LENGTH)?;
        Ok(text.map(str::to_owned))
    };

    let internal_error = |error: String| MlflowError::new(ErrorCode::InternalError, error);
    let digits = random_hex::<16>().map_err(|error| internal_error(error.to_string()))?;
    let id =
        format!("m-{digits}").parse::<Name>().map_err(|error| internal_error(error.to_string()))?;
    let title = string_field("name")?.unwrap_or_else(|| format!("model-{digits:.8}"));
    // The name appears in URIs such as `runs:/RUN/NAME`, and clients put it into filters.
    if title.contains(['/', ':', '.', '%', '"', '\'']) {
        return Err(MlflowError::invalid(format!(
            "Invalid model name ('{}') provided. It cannot contain any of / : . % \" '",
            sanitize_for_message(&title)
        )));
    }

    let experiment =
        experiments::find_active(&caller.client, fields.required("experiment_id")?).await?;
    // Like a run, a logged model belongs to its experiment's project.
    let client = match experiment.id.as_str() {
        DEFAULT_EXPERIMENT => caller.client.clone(),
        id => caller.client.in_project(caller.client.record::<ExperimentKind>(id).await?.project()),
    };

    let spec = LoggedModelSpec {
        title,
        experiment: experiment.id,
        run: string_field("source_run_id")?,
        model_type: string_field("model_type")?,
        parameters: parse_pairs(&fields, "params")?,
        ..LoggedModelSpec::default()
    };
    let tags = parse_pairs(&fields, "tags")?;
    let model = client.apply::<LoggedModel>(id, &spec, tags, Precondition::Absent).await?;

    // `log_model` does not start a run, so this link is the only record of which job created the
    // model.
    if spec.run.is_none()
        && let Some(job) = job::calling_job(&caller).await?.filter(|job| !job.tracking.is_discarded)
    {
        // A link with a step marks the model as an output of the run.
        let models = vec![ModelLink { model: model.id.clone(), step: Some(0) }];
        if let Err(error) =
            caller.client.log_run(RunEdit { run: job.id, models, ..RunEdit::default() }).await
        {
            tracing::warn!(model = model.id, %error, "cannot link a logged model to its job");
        }
    }
    Ok(model_response(&model))
}

async fn find_active(caller: &MlflowCaller, id: &str) -> Result<LoggedModelRecord> {
    Some(find(&caller.client, id).await?)
        .filter(|it| !it.spec.is_discarded)
        .ok_or_else(|| model_not_found(id))
}

async fn get_model(
    caller: MlflowCaller,
    Path(id): Path<String>,
    fields: RequestFields,
) -> Result<Json<Value>> {
    Ok(model_response(&match fields.flag("allow_deleted")? {
        Some(true) => find(&caller.client, &id).await?,
        _ => find_active(&caller, &id).await?,
    }))
}

async fn finalize(
    caller: MlflowCaller,
    Path(id): Path<String>,
    fields: RequestFields,
) -> Result<Json<Value>> {
    let upload =
        fields.enum_value("status", &STATUSES)?.ok_or_else(|| fields.missing_error("status"))?;
    Ok(model_response(&update_spec(&caller.client, &id, |spec| spec.upload = upload).await?))
}

async fn delete_model(
    caller: MlflowCaller,
    Path(id): Path<String>,
    _: RequestFields,
) -> Result<Json<EmptyResponse>> {
    update_spec(&caller.client, &id, |spec| spec.is_discarded = true)
        .await
        .map(|_| empty_response())
}

async fn add_parameters(
    caller: MlflowCaller,
    Path(id): Path<String>,
    fields: RequestFields,
) -> Result<Json<EmptyResponse>> {
    let new_parameters = parse_pairs(&fields, "params")?;
    update_spec(&caller.client, &id, |spec| spec.parameters.extend(new_parameters.clone()))
        .await
        .map(|_| empty_response())
}

async fn set_tags(
    caller: MlflowCaller,
    Path(id): Path<String>,
    fields: RequestFields,
) -> Result<Json<EmptyResponse>> {
    let tags = parse_pairs(&fields, "tags")?;
    let model = find(&caller.client, &id).await?;
    caller.client.tag(KIND_LOGGED_MODEL, &model.id, tags, Vec::new()).await?;
    Ok(empty_response())
}

async fn delete_tag(
    caller: MlflowCaller,
    Path((id, key)): Path<(String, String)>,
) -> Result<Json<EmptyResponse>> {
    if !find(&caller.client, &id).await?.tags.contains_key(&key) {
        let key = sanitize_for_message(&key);
        return Err(MlflowError::not_found(format!(
            "No tag with key '{key}' found for model with ID '{id}'."
        )));
    }
    caller.client.tag(KIND_LOGGED_MODEL, &id, BTreeMap::new(), vec![key]).await?;
    Ok(empty_response())
}

async fn list_artifacts(
    caller: MlflowCaller,
    Path(id): Path<String>,
    fields: RequestFields,
) -> Result<Json<Value>> {
    let uri = artifact_uri(&find_active(&caller, &id).await?);
    artifacts::list_folder(&caller, &uri, fields.string("artifact_directory_path")?).await
}

async fn download_artifact(
    caller: MlflowCaller,
    Path(id): Path<String>,
    fields: RequestFields,
) -> Result<Response> {
    let path = fields.required("artifact_file_path")?;
    artifacts::download_file(&caller, &artifact_uri(&find_active(&caller, &id).await?), path).await
}

/// Adds a run's metrics to the logged models that they refer to.
pub(crate) async fn record_metrics(
    caller: &MlflowCaller,
    run: &str,
    metrics: &[Metric],
) -> Result<()> {
    let mut by_model: BTreeMap<&str, Vec<ModelMetric>> = BTreeMap::new();
    for metric in metrics {
        let Some(id) = &metric.model_id else { continue };
        by_model.entry(id).or_default().push(ModelMetric {
            name: metric.key.clone(),
            measurement: Measurement {
                step: metric.step,
                time_ms: metric.timestamp,
                value: metric.value,
            },
            run: run.to_owned(),
            dataset: metric.dataset_name.clone(),
            digest: metric.dataset_digest.clone(),
        });
    }

    for (id, new_metrics) in by_model {
        update_spec(&caller.client, id, |spec| spec.metrics.extend_from_slice(&new_metrics))
            .await?;
    }
    Ok(())
}
