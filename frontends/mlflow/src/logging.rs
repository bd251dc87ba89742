//! Routes that log metrics, parameters, tags, datasets and models to a run.

use std::collections::BTreeMap;

use api::tracking::{Dataset, LoggedPoint, Measurement, ModelLink, Number, RunEdit};
use axum::routing::post;
use axum::{Json, Router};
use serde_json::{Map, Value};

use crate::auth::MlflowCaller;
use crate::entities::{self, Metric};
use crate::error::{MlflowError, Result, sanitize_for_message};
use crate::request::{EmptyResponse, NestedFields, RequestFields, empty_response};
use crate::{MlflowOptions, job, logged_models, runs, validation};

/// The tag in which clients before MLflow 3 list the models of a run.
const MODEL_HISTORY_TAG: &str = "mlflow.log-model.history";
const REQUIRED_MODEL_FIELDS: [&str; 4] = ["artifact_path", "flavors", "run_id", "utc_time_created"];

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/runs/log-metric", post(log_metric))
        .route("/mlflow/runs/log-parameter", post(log_parameter))
        .route("/mlflow/runs/set-tag", post(set_tag))
        .route("/mlflow/runs/delete-tag", post(delete_tag))
        .route("/mlflow/runs/log-batch", post(log_batch))
        .route("/mlflow/runs/log-inputs", post(log_inputs))
        .route("/mlflow/runs/outputs", post(log_outputs))
        .route("/mlflow/runs/log-model", post(log_model))
}

fn read_metric(item: &NestedFields<'_>) -> Result<Metric> {
    let optional_string = |name| item.string(name).map(|text| text.map(str::to_owned));
    let key = item.required("key")?;
    validation::check_key(key)?;

    Ok(Metric {
        key: key.to_owned(),
        value: Number(item.number("value")?.ok_or_else(|| item.missing_error("value"))?),
        timestamp: item
            .time("timestamp")?
            .ok_or_else(|| item.missing_error("timestamp"))?
            .cast_signed(),
        step: item.integer("step")?.unwrap_or(0),
        model_id: optional_string("model_id")?,
        dataset_name: optional_string("dataset_name")?,
        dataset_digest: optional_string("dataset_digest")?,
        run_id: None,
    })
}

async fn record_metrics(
    caller: &MlflowCaller,
    id: &str,
    metrics: Vec<Metric>,
) -> Result<Json<EmptyResponse>> {
    let model_metrics: Vec<_> =
        metrics.iter().filter(|it| it.model_id.is_some()).cloned().collect();
    let points = metrics.into_iter().map(|Metric { key, value, timestamp, step, .. }| {
        LoggedPoint { metric: key, measurement: Measurement { step, time_ms: timestamp, value } }
    });
    let points = points.collect();

    if let Err(error) = caller.client.log_points(id, points).await {
        return Err(runs::translate_error(&caller.client, id, error).await);
    }

    if !model_metrics.is_empty() {
        logged_models::record_metrics(caller, id, &model_metrics).await?;
    }
    Ok(empty_response())
}

/// Records everything but metrics.
async fn record_update(
    caller: &MlflowCaller,
    id: &str,
    edit: RunEdit,
) -> Result<Json<EmptyResponse>> {
    let edit = RunEdit { replaces_parameters: job::is_restarted_job(caller, id), ..edit };
    runs::apply_update(&caller.client, id, edit).await.map(|_| empty_response())
}

async fn log_metric(caller: MlflowCaller, fields: RequestFields) -> Result<Json<EmptyResponse>> {
    let id = runs::parse_run_id(&fields)?;
    record_metrics(&caller, id, vec![read_metric(&fields.as_nested())?]).await
}

fn single_pair(fields: &RequestFields) -> Result<[(&str, &str); 1]> {
    Ok([(fields.required("key")?, fields.string("value")?.unwrap_or_default())])
}

fn validate_parameters(pairs: &[(&str, &str)]) -> Result<BTreeMap<String, String>> {
    let mut values = BTreeMap::new();
    for &(key, value) in pairs {
        if values
            .insert(key.to_owned(), validation::check_parameter(key, value)?.to_owned())
            .is_some()
        {
            return Err(MlflowError::invalid(format!(
                "Duplicate parameter keys have been submitted: ['{key}']. Send one value for each key."
            )));
        }
    }
    Ok(values)
}

async fn log_parameter(caller: MlflowCaller, fields: RequestFields) -> Result<Json<EmptyResponse>> {
    let id = runs::parse_run_id(&fields)?;
    let parameters = validate_parameters(&single_pair(&fields)?)?;
    record_update(&caller, id, RunEdit { parameters, ..RunEdit::default() }).await
}

async fn set_tag(caller: MlflowCaller, fields: RequestFields) -> Result<Json<EmptyResponse>> {
    let id = runs::parse_run_id(&fields)?;
    let tags = runs::validate_tags(&single_pair(&fields)?)?;
    record_update(&caller, id, RunEdit { tags, ..RunEdit::default() }).await
}

async fn delete_tag(caller: MlflowCaller, fields: RequestFields) -> Result<Json<EmptyResponse>> {
    let id = runs::parse_run_id(&fields)?;
    let key = fields.required("key")?;
    let run = runs::find_active(&caller.client, id).await?;
    if entities::find_tag(&run, key).is_none() {
        let key = sanitize_for_message(key);
        return Err(MlflowError::not_found(format!("No tag with name: {key} in run with id {id}")));
    } else if !run.tags.contains_key(key) {
        return Err(fields.invalid_error(
            "key",
            "this tag is derived from the run; it can be set, but not deleted.",
        ));
    }

    record_update(
        &caller,
        id,
        RunEdit { tags: [(key.to_owned(), None)].into(), ..RunEdit::default() },
    )
    .await
}

async fn log_batch(caller: MlflowCaller, fields: RequestFields) -> Result<Json<EmptyResponse>> {
    let id = runs::parse_run_id(&fields)?;
    let metrics = fields.list("metrics")?;
    let parameters = fields.pairs("params")?;
    let tags = fields.pairs("tags")?;
    validation::check_batch_size(metrics.len(), parameters.len(), tags.len())?;

    let metrics: Result<Vec<Metric>> = metrics.iter().map(read_metric).collect();
    let metrics = metrics.map_err(|error| fields.invalid_error("metrics", &error.message))?;
    let edit = RunEdit {
        parameters: validate_parameters(&parameters)?,
        tags: runs::validate_tags(&tags)?,
        ..RunEdit::default()
    };

    if metrics.is_empty() {
        return record_update(&caller, id, edit).await;
    } else if edit != RunEdit::default() {
        // Record parameters before metrics. Changing an existing parameter is an error, and must
        // fail the batch before any metric is stored.
        let Json(EmptyResponse {}) = record_update(&caller, id, edit).await?;
    }
    record_metrics(&caller, id, metrics).await
}

/// Parses a dataset input. The numbers are the maximum lengths of its fields.
fn read_dataset(input: &NestedFields<'_>) -> Result<Dataset> {
    let dataset = input.object("dataset")?.ok_or_else(|| input.missing_error("dataset"))?;
    let bounded_string = |name: &str, max_length| -> Result<Option<String>> {
        let text = dataset.string(name)?;
        validation::check_length(name, text.unwrap_or_default(), max_length)?;
        Ok(text.map(str::to_owned))
    };

    let mut tags = BTreeMap::new();
    for (key, value) in input.pairs("tags")? {
        validation::check_length("key", key, 255)?;
        validation::check_length("value", value, 500)?;
        tags.insert(key.to_owned(), value.to_owned());
    }

    Ok(Dataset {
        name: bounded_string("name", 500)?.unwrap_or_default(),
        digest: bounded_string("digest", 36)?.unwrap_or_default(),
        source_type: bounded_string("source_type", 500)?.unwrap_or_default(),
        source: bounded_string("source", 65_535)?.unwrap_or_default(),
        schema: bounded_string("schema", 1_048_575)?,
        profile: bounded_string("profile", 1_048_575)?,
        tags,
    })
}

/// Parses the models that a run logged (`is_output`) or used as inputs. Only outputs have a step.
fn read_models(fields: &RequestFields, is_output: bool) -> Result<Vec<ModelLink>> {
    let link = |item: &NestedFields<'_>| {
        let model = item.required("model_id")?;
        validation::check_length("model_id", model, 256)?;
        let step = is_output.then_some(item.integer("step")?.unwrap_or(0));
        Ok(ModelLink { model: model.to_owned(), step })
    };
    fields.list("models")?.iter().map(link).collect()
}

async fn log_inputs(caller: MlflowCaller, fields: RequestFields) -> Result<Json<EmptyResponse>> {
    let id = runs::parse_run_id(&fields)?;
    let datasets = fields.list("datasets")?.iter().map(read_dataset).collect::<Result<_>>()?;
    let models = read_models(&fields, false)?;
    record_update(&caller, id, RunEdit { datasets, models, ..RunEdit::default() }).await
}

async fn log_outputs(caller: MlflowCaller, fields: RequestFields) -> Result<Json<EmptyResponse>> {
    let id = runs::parse_run_id(&fields)?;
    let models = read_models(&fields, true)?;
    if models.is_empty() {
        return Err(fields.missing_error("models"));
    }
    record_update(&caller, id, RunEdit { models, ..RunEdit::default() }).await
}

async fn log_model(caller: MlflowCaller, fields: RequestFields) -> Result<Json<EmptyResponse>> {
    let id = runs::parse_run_id(&fields)?;
    let model: Map<String, Value> =
        serde_json::from_str(fields.required("model_json")?).map_err(|error| {
            fields.invalid_error("model_json", &format!("Malformed model info: {error}."))
        })?;
    if let Some(name) = REQUIRED_MODEL_FIELDS.iter().find(|name| !model.contains_key(**name)) {
        return Err(MlflowError::invalid(format!(
            "Model json is missing mandatory fields: {name}"
        )));
    }

    let run = runs::find_active(&caller.client, id).await?;
    let history_json = run.tags.get(MODEL_HISTORY_TAG).map_or("[]", String::as_str);
    let mut models: Vec<Value> = serde_json::from_str(history_json).map_err(|_| {
        MlflowError::value(MODEL_HISTORY_TAG, history_json, "this tag must be a JSON list.")
    })?;

    models.push(model.into());
    let tags = [(MODEL_HISTORY_TAG.to_owned(), Some(Value::from(models).to_string()))].into();
    record_update(&caller, id, RunEdit { tags, ..RunEdit::default() }).await
}
