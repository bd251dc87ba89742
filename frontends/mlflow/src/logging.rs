//! The routes that add to a run: metrics, parameters, tags, data and models.

use std::collections::BTreeMap;

use api::tracking::{Dataset, Log, LoggedPoint, Measured, ModelLink, Number};
use axum::routing::post;
use axum::{Json, Router};
use serde_json::{Map, Value};

use crate::auth::Caller;
use crate::entities::{self, Metric};
use crate::error::{Error, Result, shown};
use crate::request::{Done, Fields, Item, done};
use crate::{MlflowOptions, job, logged_models, runs, validation};

/// The tag in which clients before MLflow 3 list the models of a run.
const MODEL_HISTORY: &str = "mlflow.log-model.history";
const MODEL_FIELDS: [&str; 4] = ["artifact_path", "flavors", "run_id", "utc_time_created"];

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/runs/log-metric", post(metric))
        .route("/mlflow/runs/log-parameter", post(parameter))
        .route("/mlflow/runs/set-tag", post(set_tag))
        .route("/mlflow/runs/delete-tag", post(delete_tag))
        .route("/mlflow/runs/log-batch", post(batch))
        .route("/mlflow/runs/log-inputs", post(inputs))
        .route("/mlflow/runs/outputs", post(outputs))
        .route("/mlflow/runs/log-model", post(model))
}

fn read_metric(item: &Item<'_>) -> Result<Metric> {
    let owned = |name| item.text(name).map(|text| text.map(str::to_owned));
    let key = item.required("key")?;
    validation::key(key)?;
    Ok(Metric {
        key: key.to_owned(),
        value: Number(item.number("value")?.ok_or_else(|| item.missing("value"))?),
        timestamp: item.time("timestamp")?.ok_or_else(|| item.missing("timestamp"))?.cast_signed(),
        step: item.integer("step")?.unwrap_or(0),
        model_id: owned("model_id")?,
        dataset_name: owned("dataset_name")?,
        dataset_digest: owned("dataset_digest")?,
        run_id: None,
    })
}

async fn record_metrics(caller: &Caller, id: &str, metrics: Vec<Metric>) -> Result<Json<Done>> {
    let of_models: Vec<_> = metrics.iter().filter(|it| it.model_id.is_some()).cloned().collect();
    let points = metrics.into_iter().map(|Metric { key, value, timestamp, step, .. }| {
        LoggedPoint { metric: key, measured: Measured { step, time_ms: timestamp, value } }
    });
    let points = points.collect();
    if let Err(error) = caller.client.log_points(id, points).await {
        return Err(runs::refusal(&caller.client, id, error).await);
    }
    if !of_models.is_empty() {
        logged_models::record_metrics(caller, id, &of_models).await?;
    }
    Ok(done())
}

/// Records everything but metrics.
async fn record(caller: &Caller, id: &str, log: Log) -> Result<Json<Done>> {
    let log = Log { replaces_parameters: job::is_continued(caller, id), ..log };
    runs::change(&caller.client, id, log).await.map(|_| done())
}

async fn metric(caller: Caller, fields: Fields) -> Result<Json<Done>> {
    let id = runs::id_in(&fields)?;
    record_metrics(&caller, id, vec![read_metric(&fields.item())?]).await
}

fn pair(fields: &Fields) -> Result<[(&str, &str); 1]> {
    Ok([(fields.required("key")?, fields.text("value")?.unwrap_or_default())])
}

fn parameters(pairs: &[(&str, &str)]) -> Result<BTreeMap<String, String>> {
    let mut all = BTreeMap::new();
    for &(key, value) in pairs {
        if all.insert(key.to_owned(), validation::parameter(key, value)?.to_owned()).is_some() {
            return Err(Error::invalid(format!(
                "Duplicate parameter keys have been submitted: ['{key}']. Send one value for each key."
            )));
        }
    }
    Ok(all)
}

async fn parameter(caller: Caller, fields: Fields) -> Result<Json<Done>> {
    let (id, parameters) = (runs::id_in(&fields)?, parameters(&pair(&fields)?)?);
    record(&caller, id, Log { parameters, ..Log::default() }).await
}

async fn set_tag(caller: Caller, fields: Fields) -> Result<Json<Done>> {
    let (id, tags) = (runs::id_in(&fields)?, runs::tags(&pair(&fields)?)?);
    record(&caller, id, Log { tags, ..Log::default() }).await
}

async fn delete_tag(caller: Caller, fields: Fields) -> Result<Json<Done>> {
    let (id, key) = (runs::id_in(&fields)?, fields.required("key")?);
    let run = runs::active(&caller.client, id).await?;
    if entities::tag(&run, key).is_none() {
        let key = shown(key);
        return Err(Error::not_found(format!("No tag with name: {key} in run with id {id}")));
    } else if !run.tags.contains_key(key) {
        return Err(
            fields.wrong("key", "this tag follows from the run; it can be set, but not deleted.")
        );
    }
    record(&caller, id, Log { tags: [(key.to_owned(), None)].into(), ..Log::default() }).await
}

async fn batch(caller: Caller, fields: Fields) -> Result<Json<Done>> {
    let id = runs::id_in(&fields)?;
    let (metrics, pairs, tags) =
        (fields.list("metrics")?, fields.pairs("params")?, fields.pairs("tags")?);
    validation::batch(metrics.len(), pairs.len(), tags.len())?;
    let metrics: Result<Vec<Metric>> = metrics.iter().map(read_metric).collect();
    let metrics = metrics.map_err(|error| fields.wrong("metrics", &error.message))?;
    let log = Log { parameters: parameters(&pairs)?, tags: runs::tags(&tags)?, ..Log::default() };
    if metrics.is_empty() {
        return record(&caller, id, log).await;
    } else if log != Log::default() {
        // First, so that a changed parameter refuses the whole batch.
        let Json(Done {}) = record(&caller, id, log).await?;
    }
    record_metrics(&caller, id, metrics).await
}

fn read_dataset(input: &Item<'_>) -> Result<Dataset> {
    let dataset = input.object("dataset")?.ok_or_else(|| input.missing("dataset"))?;
    let text = |name: &str, most| -> Result<Option<String>> {
        let text = dataset.text(name)?;
        validation::length(name, text.unwrap_or_default(), most)?;
        Ok(text.map(str::to_owned))
    };
    let mut tags = BTreeMap::new();
    for (key, value) in input.pairs("tags")? {
        validation::length("key", key, 255)?;
        validation::length("value", value, 500)?;
        tags.insert(key.to_owned(), value.to_owned());
    }
    Ok(Dataset {
        name: text("name", 500)?.unwrap_or_default(),
        digest: text("digest", 36)?.unwrap_or_default(),
        source_type: text("source_type", 500)?.unwrap_or_default(),
        source: text("source", 65_535)?.unwrap_or_default(),
        schema: text("schema", 1_048_575)?,
        profile: text("profile", 1_048_575)?,
        tags,
    })
}

fn read_models(fields: &Fields, are_made: bool) -> Result<Vec<ModelLink>> {
    let link = |item: &Item<'_>| {
        let model = item.required("model_id")?;
        validation::length("model_id", model, 256)?;
        let step = are_made.then_some(item.integer("step")?.unwrap_or(0));
        Ok(ModelLink { model: model.to_owned(), step })
    };
    fields.list("models")?.iter().map(link).collect()
}

async fn inputs(caller: Caller, fields: Fields) -> Result<Json<Done>> {
    let id = runs::id_in(&fields)?;
    let datasets = fields.list("datasets")?.iter().map(read_dataset).collect::<Result<_>>()?;
    let models = read_models(&fields, false)?;
    record(&caller, id, Log { datasets, models, ..Log::default() }).await
}

async fn outputs(caller: Caller, fields: Fields) -> Result<Json<Done>> {
    let (id, models) = (runs::id_in(&fields)?, read_models(&fields, true)?);
    if models.is_empty() {
        return Err(fields.missing("models"));
    }
    record(&caller, id, Log { models, ..Log::default() }).await
}

async fn model(caller: Caller, fields: Fields) -> Result<Json<Done>> {
    let id = runs::id_in(&fields)?;
    let model: Map<String, Value> = serde_json::from_str(fields.required("model_json")?)
        .map_err(|error| fields.wrong("model_json", &format!("Malformed model info: {error}.")))?;
    if let Some(name) = MODEL_FIELDS.iter().find(|name| !model.contains_key(**name)) {
        return Err(Error::invalid(format!("Model json is missing mandatory fields: {name}")));
    }
    let run = runs::active(&caller.client, id).await?;
    let former = run.tags.get(MODEL_HISTORY).map_or("[]", String::as_str);
    let mut models: Vec<Value> = serde_json::from_str(former)
        .map_err(|_| Error::value(MODEL_HISTORY, former, "this tag must be a JSON list."))?;
    models.push(model.into());
    let tags = [(MODEL_HISTORY.to_owned(), Some(Value::from(models).to_string()))].into();
    record(&caller, id, Log { tags, ..Log::default() }).await
}
