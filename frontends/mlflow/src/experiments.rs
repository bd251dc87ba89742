//! The routes of experiments.

use std::collections::BTreeMap;

use api::tracking::ExperimentEdit;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use client::{ClientError, ClusterClient, Experiment, Optional};
use serde::Serialize;
use serde_json::json;

use crate::auth::Caller;
use crate::entities::{Each, Paged, Pairs, View, lifecycle_stage};
use crate::error::{Code, Error, Result, shown};
use crate::filter::{self, Entity, Field, Language, Order, Searched, Type, Value};
use crate::request::{Done, Fields, RESULTS_DEFAULT, RESULTS_MAX, done};
use crate::{MlflowOptions, validation};

const NAME_MAX: usize = 500;
const TAG_MAX: usize = 20_000;
const LOCATION_MAX: usize = 2_048;
/// The id as a text that sorts as the number does.
const SORTED_ID: &str = "sorted id";

const EXPERIMENTS: Language = Language {
    attributes: &[
        ("name", Type::Text),
        ("experiment_id", Type::Id),
        ("creation_time", Type::Number),
        ("last_update_time", Type::Number),
    ],
    aliases: &[],
    entities: &[Entity::Tag],
    lists: false,
};

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/experiments/create", post(create))
        .route("/mlflow/experiments/get", get(by_id))
        .route("/mlflow/experiments/get-by-name", get(by_name))
        .route("/mlflow/experiments/search", get(search).post(search))
        .route("/mlflow/experiments/update", post(rename))
        .route("/mlflow/experiments/delete", post(|caller, fields| discard(caller, fields, true)))
        .route("/mlflow/experiments/restore", post(|caller, fields| discard(caller, fields, false)))
        .route("/mlflow/experiments/set-experiment-tag", post(set_tag))
        .route("/mlflow/experiments/delete-experiment-tag", post(delete_tag))
}

fn absent(id: &str) -> Error {
    Error::not_found(format!("No Experiment with id={} exists", shown(id)))
}

pub(crate) async fn find(client: &ClusterClient, id: &str) -> Result<Experiment> {
    let Ok(number) = id.parse::<u64>() else {
        let id = shown(id);
        return Err(Error::invalid(format!(
            "Invalid experiment ID '{id}'. Experiment ID must be a valid integer."
        )));
    };
    client.experiment(&number.to_string()).await.optional()?.ok_or_else(|| absent(id))
}

/// An experiment that is not deleted.
pub(crate) async fn active(client: &ClusterClient, id: &str) -> Result<Experiment> {
    let experiment = find(client, id).await?;
    match experiment.is_discarded {
        true => Err(Error::invalid(format!(
            "The experiment {} must be in the 'active' state. Current state is deleted.",
            experiment.id
        ))),
        false => Ok(experiment),
    }
}

pub(crate) fn artifact_location(experiment: &Experiment) -> String {
    let own = || format!("mlflow-artifacts:/{}", experiment.id);
    experiment.artifact_location.clone().unwrap_or_else(own)
}

#[derive(Serialize)]
struct Written<'a> {
    experiment_id: &'a str,
    name: &'a str,
    artifact_location: String,
    lifecycle_stage: &'static str,
    creation_time: u64,
    last_update_time: u64,
    tags: Pairs<'a>,
}

fn written(experiment: &Experiment) -> Written<'_> {
    Written {
        experiment_id: &experiment.id,
        name: &experiment.title,
        artifact_location: artifact_location(experiment),
        lifecycle_stage: lifecycle_stage(experiment.is_discarded),
        creation_time: experiment.created_ms,
        last_update_time: experiment.updated_ms,
        tags: Pairs(&experiment.tags),
    }
}

fn title(fields: &Fields, name: &str) -> Result<String> {
    let title = fields.required(name)?;
    if title.trim().is_empty() {
        return Err(fields.wrong(name, "the name of an experiment must not be blank."));
    }
    validation::length(name, title, NAME_MAX).map(|()| title.to_owned())
}

fn tags(pairs: Vec<(&str, &str)>) -> Result<BTreeMap<String, Option<String>>> {
    let checked = |(key, value): (&str, &str)| {
        validation::key(key)?;
        validation::length("value", value, TAG_MAX)?;
        Ok((key.to_owned(), Some(value.to_owned())))
    };
    pairs.into_iter().map(checked).collect()
}

/// Clients write to this location themselves; the cluster never opens it.
fn location(fields: &Fields) -> Result<Option<String>> {
    let name = "artifact_location";
    let Some(location) = fields.text(name)? else { return Ok(None) };
    validation::length(name, location, LOCATION_MAX)?;
    if location.starts_with("runs:") {
        return Err(fields.wrong(name, "Artifact location cannot be a runs:/ URI."));
    } else if location.split('/').next().is_some_and(|first| first.contains(':')) {
        return Ok(Some(location.to_owned()));
    }
    // As in MLflow. A relative path would be another folder for every client.
    let path = std::path::absolute(location).map_err(|it| fields.wrong(name, &it.to_string()))?;
    Ok(Some(path.display().to_string()))
}

/// Creates or renames an experiment.
async fn name(client: &ClusterClient, edit: ExperimentEdit) -> Result<Experiment> {
    let title = shown(edit.title.as_deref().unwrap_or_default());
    match client.edit_experiment(edit).await {
        Err(ClientError::Exists(_) | ClientError::Conflict(_)) => Err(Error::new(
            Code::ResourceAlreadyExists,
            format!(
                "Experiment(name={title}) already exists. A deleted experiment keeps its name."
            ),
        )),
        edited => Ok(edited?),
    }
}

async fn create(caller: Caller, fields: Fields) -> Result<Response> {
    let edit = ExperimentEdit {
        title: Some(title(&fields, "name")?),
        artifact_location: location(&fields)?,
        tags: tags(fields.pairs("tags")?)?,
        ..ExperimentEdit::default()
    };
    let experiment = name(&caller.client, edit).await?;
    Ok(Json(json!({ "experiment_id": experiment.id })).into_response())
}

async fn by_id(caller: Caller, fields: Fields) -> Result<Response> {
    let experiment = find(&caller.client, fields.required("experiment_id")?).await?;
    Ok(Json(json!({ "experiment": written(&experiment) })).into_response())
}

async fn by_name(caller: Caller, fields: Fields) -> Result<Response> {
    let title = fields.required("experiment_name")?;
    let absent = || format!("Could not find experiment with name '{}'", shown(title));
    let found = caller.client.experiment_named(title).await.optional()?;
    let found = found.ok_or_else(|| Error::not_found(absent()))?;
    Ok(Json(json!({ "experiment": written(&found) })).into_response())
}

fn edit_of(experiment: Experiment) -> ExperimentEdit {
    ExperimentEdit { id: Some(experiment.id), ..ExperimentEdit::default() }
}

async fn rename(caller: Caller, fields: Fields) -> Result<Json<Done>> {
    let (id, title) = (fields.required("experiment_id")?, title(&fields, "new_name")?);
    let experiment = find(&caller.client, id).await?;
    if experiment.is_discarded {
        return Err(Error::new(Code::InvalidState, "Cannot rename a non-active experiment."));
    }
    name(&caller.client, ExperimentEdit { title: Some(title), ..edit_of(experiment) }).await?;
    Ok(done())
}

async fn discard(caller: Caller, fields: Fields, is_discarded: bool) -> Result<Json<Done>> {
    let experiment = find(&caller.client, fields.required("experiment_id")?).await?;
    if experiment.is_discarded == is_discarded {
        let Error { code, message } = absent(&experiment.id);
        let wanted = lifecycle_stage(!is_discarded);
        return Err(Error::new(code, format!("{message} in the '{wanted}' state")));
    }
    let edit = ExperimentEdit { is_discarded: Some(is_discarded), ..edit_of(experiment) };
    caller.client.edit_experiment(edit).await?;
    Ok(done())
}

async fn set_tag(caller: Caller, fields: Fields) -> Result<Json<Done>> {
    let id = fields.required("experiment_id")?;
    let tags = tags(vec![(fields.required("key")?, fields.text("value")?.unwrap_or_default())])?;
    let experiment = active(&caller.client, id).await?;
    caller.client.edit_experiment(ExperimentEdit { tags, ..edit_of(experiment) }).await?;
    Ok(done())
}

async fn delete_tag(caller: Caller, fields: Fields) -> Result<Json<Done>> {
    let (id, key) = (fields.required("experiment_id")?, fields.required("key")?);
    let experiment = active(&caller.client, id).await?;
    if !experiment.tags.contains_key(key) {
        let (key, id) = (shown(key), experiment.id);
        return Err(Error::not_found(format!(
            "No tag with name: {key} in experiment with id {id}"
        )));
    }
    let tags = [(key.to_owned(), None)].into();
    caller.client.edit_experiment(ExperimentEdit { tags, ..edit_of(experiment) }).await?;
    Ok(done())
}

impl Searched for Experiment {
    fn value(&self, field: &Field) -> Value<'_> {
        match field.parts() {
            (Entity::Tag, key) => self.tags.get(key).into(),
            (_, "name") => Some(&self.title).into(),
            (_, "experiment_id") => Some(&self.id).into(),
            (_, "creation_time") => Value::Number(self.created_ms as f64),
            (_, "last_update_time") => Value::Number(self.updated_ms as f64),
            (_, SORTED_ID) => Value::Text(format!("{:0>20}", self.id).into()),
            _ => Value::Absent,
        }
    }
}

async fn search(caller: Caller, fields: Fields) -> Result<Response> {
    let limit = fields.max_results(RESULTS_DEFAULT, RESULTS_MAX)?;
    let view = View::read(&fields, "view_type")?;
    let clauses = EXPERIMENTS.filter(fields.text("filter")?.unwrap_or_default())?;
    let mut texts = fields.texts("order_by")?;
    if texts.is_empty() {
        texts = vec!["creation_time DESC", "experiment_id"];
    }
    let mut orders = EXPERIMENTS.orders(&texts)?;
    for order in &mut orders {
        match order.field.parts() {
            (Entity::Tag, _) => {
                return Err(fields.wrong("order_by", "expected attributes, not tags."));
            }
            (_, "experiment_id") => order.field = Field::attribute(SORTED_ID),
            _ => {}
        }
    }
    orders.push(Order { field: Field::attribute(SORTED_ID), descending: true });
    let mut all = caller.client.experiments().await?;
    all.retain(|it| view.shows(it.is_discarded) && clauses.iter().all(|clause| clause.holds(it)));
    let (found, token) = filter::page(all, &orders, limit, fields.text("page_token")?)?;
    let items = Each(found.iter().map(written));
    Ok(Json(Paged { name: "experiments", items, token }).into_response())
}
