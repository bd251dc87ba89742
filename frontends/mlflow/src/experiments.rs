//! Routes for MLflow experiments.

use std::collections::BTreeMap;

use api::tracking::ExperimentEdit;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use client::{ClientError, ClusterClient, Experiment, Optional};
use serde::Serialize;
use serde_json::json;

use crate::auth::MlflowCaller;
use crate::entities::{KeyValueList, PagedResponse, SerializeIter, ViewType, lifecycle_stage};
use crate::error::{ErrorCode, MlflowError, Result, sanitize_for_message};
use crate::filter::{
    self, FieldEntity, FieldType, FieldValue, SearchField, SearchSchema, Searchable, SortOrder,
};
use crate::request::{
    DEFAULT_MAX_RESULTS, EmptyResponse, MAX_RESULTS, RequestFields, empty_response,
};
use crate::{MlflowOptions, validation};

const MAX_NAME_LENGTH: usize = 500;
const MAX_TAG_LENGTH: usize = 20_000;
const MAX_LOCATION_LENGTH: usize = 2_048;
/// An internal attribute: the id padded with zeros, so that it sorts numerically.
const SORTABLE_ID: &str = "sorted id";

const EXPERIMENT_SCHEMA: SearchSchema = SearchSchema {
    attributes: &[
        ("name", FieldType::Text),
        ("experiment_id", FieldType::Id),
        ("creation_time", FieldType::Number),
        ("last_update_time", FieldType::Number),
    ],
    aliases: &[],
    entities: &[FieldEntity::Tag],
    allows_lists: false,
};

pub(crate) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/experiments/create", post(create))
        .route("/mlflow/experiments/get", get(get_by_id))
        .route("/mlflow/experiments/get-by-name", get(get_by_name))
        .route("/mlflow/experiments/search", get(search).post(search))
        .route("/mlflow/experiments/update", post(rename))
        .route(
            "/mlflow/experiments/delete",
            post(|caller, fields| set_deleted(caller, fields, true)),
        )
        .route(
            "/mlflow/experiments/restore",
            post(|caller, fields| set_deleted(caller, fields, false)),
        )
        .route("/mlflow/experiments/set-experiment-tag", post(set_tag))
        .route("/mlflow/experiments/delete-experiment-tag", post(delete_tag))
}

fn experiment_not_found(id: &str) -> MlflowError {
    MlflowError::not_found(format!("No Experiment with id={} exists", sanitize_for_message(id)))
}

pub(crate) async fn find(client: &ClusterClient, id: &str) -> Result<Experiment> {
    let Ok(number) = id.parse::<u64>() else {
        let id = sanitize_for_message(id);
        return Err(MlflowError::invalid(format!(
            "Invalid experiment ID '{id}'. Experiment ID must be a valid integer."
        )));
    };
    client.experiment(&number.to_string()).await.optional()?.ok_or_else(|| experiment_not_found(id))
}

/// Finds an experiment, and fails if it is deleted.
pub(crate) async fn find_active(client: &ClusterClient, id: &str) -> Result<Experiment> {
    let experiment = find(client, id).await?;
    match experiment.is_discarded {
        true => Err(MlflowError::invalid(format!(
            "The experiment {} must be in the 'active' state. Current state is deleted.",
            experiment.id
        ))),
        false => Ok(experiment),
    }
}

pub(crate) fn artifact_location(experiment: &Experiment) -> String {
    let default_location = || format!("mlflow-artifacts:/{}", experiment.id);
    experiment.artifact_location.clone().unwrap_or_else(default_location)
}

#[derive(Serialize)]
struct ExperimentEntity<'a> {
    experiment_id: &'a str,
    name: &'a str,
    artifact_location: String,
    lifecycle_stage: &'static str,
    creation_time: u64,
    last_update_time: u64,
    tags: KeyValueList<'a>,
}

fn to_entity(experiment: &Experiment) -> ExperimentEntity<'_> {
    ExperimentEntity {
        experiment_id: &experiment.id,
        name: &experiment.title,
        artifact_location: artifact_location(experiment),
        lifecycle_stage: lifecycle_stage(experiment.is_discarded),
        creation_time: experiment.created_ms,
        last_update_time: experiment.updated_ms,
        tags: KeyValueList(&experiment.tags),
    }
}

fn parse_title(fields: &RequestFields, field_name: &str) -> Result<String> {
    let title = fields.required(field_name)?;
    if title.trim().is_empty() {
        return Err(
            fields.invalid_error(field_name, "the name of an experiment must not be blank.")
        );
    }
    validation::check_length(field_name, title, MAX_NAME_LENGTH).map(|()| title.to_owned())
}

fn validate_tags(pairs: Vec<(&str, &str)>) -> Result<BTreeMap<String, Option<String>>> {
    let validate = |(key, value): (&str, &str)| {
        validation::check_key(key)?;
        validation::check_length("value", value, MAX_TAG_LENGTH)?;
        Ok((key.to_owned(), Some(value.to_owned())))
    };
    pairs.into_iter().map(validate).collect()
}

/// Parses `artifact_location`. Clients write to this location themselves; the cluster never opens
/// it.
fn parse_artifact_location(fields: &RequestFields) -> Result<Option<String>> {
    let field_name = "artifact_location";
    let Some(location) = fields.string(field_name)? else { return Ok(None) };
    validation::check_length(field_name, location, MAX_LOCATION_LENGTH)?;
    if location.starts_with("runs:") {
        return Err(fields.invalid_error(field_name, "Artifact location cannot be a runs:/ URI."));
    } else if location.split('/').next().is_some_and(|first| first.contains(':')) {
        // The location has a scheme, such as `s3:`.
        return Ok(Some(location.to_owned()));
    }

    // Make the path absolute, as MLflow does. A relative path would mean a different folder for
    // each client.
    let path = std::path::absolute(location)
        .map_err(|it| fields.invalid_error(field_name, &it.to_string()))?;
    Ok(Some(path.display().to_string()))
}

/// Creates or renames an experiment.
async fn create_or_rename(client: &ClusterClient, edit: ExperimentEdit) -> Result<Experiment> {
    let title = sanitize_for_message(edit.title.as_deref().unwrap_or_default());
    match client.edit_experiment(edit).await {
        Err(ClientError::Exists(_) | ClientError::Conflict(_)) => Err(MlflowError::new(
            ErrorCode::ResourceAlreadyExists,
            format!(
                "Experiment(name={title}) already exists. A deleted experiment keeps its name."
            ),
        )),
        result => Ok(result?),
    }
}

async fn create(caller: MlflowCaller, fields: RequestFields) -> Result<Response> {
    let edit = ExperimentEdit {
        title: Some(parse_title(&fields, "name")?),
        artifact_location: parse_artifact_location(&fields)?,
        tags: validate_tags(fields.pairs("tags")?)?,
        ..ExperimentEdit::default()
    };
    let experiment = create_or_rename(&caller.client, edit).await?;
    Ok(Json(json!({ "experiment_id": experiment.id })).into_response())
}

async fn get_by_id(caller: MlflowCaller, fields: RequestFields) -> Result<Response> {
    let experiment = find(&caller.client, fields.required("experiment_id")?).await?;
    Ok(Json(json!({ "experiment": to_entity(&experiment) })).into_response())
}

async fn get_by_name(caller: MlflowCaller, fields: RequestFields) -> Result<Response> {
    let title = fields.required("experiment_name")?;
    let not_found_message =
        || format!("Could not find experiment with name '{}'", sanitize_for_message(title));
    let experiment = caller.client.experiment_named(title).await.optional()?;
    let experiment = experiment.ok_or_else(|| MlflowError::not_found(not_found_message()))?;
    Ok(Json(json!({ "experiment": to_entity(&experiment) })).into_response())
}

fn edit_for(experiment: Experiment) -> ExperimentEdit {
    ExperimentEdit { id: Some(experiment.id), ..ExperimentEdit::default() }
}

async fn rename(caller: MlflowCaller, fields: RequestFields) -> Result<Json<EmptyResponse>> {
    let id = fields.required("experiment_id")?;
    let title = parse_title(&fields, "new_name")?;
    let experiment = find(&caller.client, id).await?;
    if experiment.is_discarded {
        return Err(MlflowError::new(
            ErrorCode::InvalidState,
            "Cannot rename a non-active experiment.",
        ));
    }

    create_or_rename(&caller.client, ExperimentEdit { title: Some(title), ..edit_for(experiment) })
        .await?;
    Ok(empty_response())
}

/// Marks an experiment as deleted ("discarded" in the cluster's terms), or restores it.
async fn set_deleted(
    caller: MlflowCaller,
    fields: RequestFields,
    is_discarded: bool,
) -> Result<Json<EmptyResponse>> {
    let experiment = find(&caller.client, fields.required("experiment_id")?).await?;
    if experiment.is_discarded == is_discarded {
        let MlflowError { code, message } = experiment_not_found(&experiment.id);
        let required_stage = lifecycle_stage(!is_discarded);
        return Err(MlflowError::new(code, format!("{message} in the '{required_stage}' state")));
    }

    let edit = ExperimentEdit { is_discarded: Some(is_discarded), ..edit_for(experiment) };
    caller.client.edit_experiment(edit).await?;
    Ok(empty_response())
}

async fn set_tag(caller: MlflowCaller, fields: RequestFields) -> Result<Json<EmptyResponse>> {
    let id = fields.required("experiment_id")?;
    let tags = validate_tags(vec![(
        fields.required("key")?,
        fields.string("value")?.unwrap_or_default(),
    )])?;
    let experiment = find_active(&caller.client, id).await?;
    caller.client.edit_experiment(ExperimentEdit { tags, ..edit_for(experiment) }).await?;
    Ok(empty_response())
}

async fn delete_tag(caller: MlflowCaller, fields: RequestFields) -> Result<Json<EmptyResponse>> {
    let id = fields.required("experiment_id")?;
    let key = fields.required("key")?;
    let experiment = find_active(&caller.client, id).await?;
    if !experiment.tags.contains_key(key) {
        let key = sanitize_for_message(key);
        let id = experiment.id;
        return Err(MlflowError::not_found(format!(
            "No tag with name: {key} in experiment with id {id}"
        )));
    }

    let tags = [(key.to_owned(), None)].into();
    caller.client.edit_experiment(ExperimentEdit { tags, ..edit_for(experiment) }).await?;
    Ok(empty_response())
}

impl Searchable for Experiment {
    fn value(&self, field: &SearchField) -> FieldValue<'_> {
        match field.parts() {
            (FieldEntity::Tag, key) => self.tags.get(key).into(),
            (_, "name") => Some(&self.title).into(),
            (_, "experiment_id") => Some(&self.id).into(),
            (_, "creation_time") => FieldValue::Number(self.created_ms as f64),
            (_, "last_update_time") => FieldValue::Number(self.updated_ms as f64),
            (_, SORTABLE_ID) => FieldValue::Text(format!("{:0>20}", self.id).into()),
            _ => FieldValue::Absent,
        }
    }
}

async fn search(caller: MlflowCaller, fields: RequestFields) -> Result<Response> {
    let limit = fields.max_results(DEFAULT_MAX_RESULTS, MAX_RESULTS)?;
    let view = ViewType::read(&fields, "view_type")?;
    let clauses = EXPERIMENT_SCHEMA.parse_filter(fields.string("filter")?.unwrap_or_default())?;

    let mut order_by = fields.strings("order_by")?;
    if order_by.is_empty() {
        order_by = vec!["creation_time DESC", "experiment_id"];
    }
    let mut orders = EXPERIMENT_SCHEMA.parse_order_by(&order_by)?;
    for order in &mut orders {
        match order.field.parts() {
            (FieldEntity::Tag, _) => {
                return Err(fields.invalid_error("order_by", "expected attributes, not tags."));
            }
            (_, "experiment_id") => order.field = SearchField::attribute(SORTABLE_ID),
            _ => {}
        }
    }
    orders.push(SortOrder { field: SearchField::attribute(SORTABLE_ID), descending: true });

    let mut experiments = caller.client.experiments().await?;
    experiments.retain(|it| {
        view.includes(it.is_discarded) && clauses.iter().all(|clause| clause.matches(it))
    });
    let (page, token) =
        filter::paginate(experiments, &orders, limit, fields.string("page_token")?)?;
    let items = SerializeIter(page.iter().map(to_entity));
    Ok(Json(PagedResponse { name: "experiments", items, token }).into_response())
}
