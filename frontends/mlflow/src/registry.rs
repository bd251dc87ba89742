//! Routes for registered models. Each corresponds to a model group in the cluster's registry.
//! Versions that share a name but have no group record form an *implicit* group. MLflow's name for
//! a model is the group's `title`.

pub(crate) mod import;
mod search;
mod source;
mod versions;

use std::collections::BTreeMap;

use api::Name;
use api::protocol::command::Precondition;
use axum::routing::{delete, get, patch, post};
use axum::{Json, Router};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::model::{Model, is_in_registry};
use coordinator_core::kinds::model_group::{ModelGroup, ModelGroupSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use crate::auth::MlflowCaller;
use crate::entities::KeyValueList;
use crate::error::{ErrorCode, MlflowError, Result, sanitize_for_message};
use crate::request::{EmptyResponse, RequestFields, empty_response};
use crate::{MlflowOptions, validation};

/// A model group. Revision 0 marks an implicit group, which has no stored record.
type GroupRecord = RecordOf<ModelGroup>;
type VersionRecord = RecordOf<Model>;

/// MLflow stores prompts as registered models with this tag.
const PROMPT_TAG: &str = "mlflow.prompt.is_prompt";
const MAX_NAME_LENGTH: usize = 256;

pub(crate) fn routes() -> Router<MlflowOptions> {
    let latest = versions::get_latest_versions;
    let alias =
        get(versions::get_by_alias).post(versions::set_alias).delete(versions::delete_alias);
    Router::new()
        .route("/mlflow/registered-models/create", post(create))
        .route("/mlflow/registered-models/get", get(get_model))
        .route("/mlflow/registered-models/search", get(search::search_models))
        .route("/mlflow/registered-models/update", patch(update_description))
        .route("/mlflow/registered-models/rename", post(rename))
        .route("/mlflow/registered-models/delete", delete(delete_model))
        .route(
            "/mlflow/registered-models/set-tag",
            post(|caller, fields| update_tag(caller, fields, true)),
        )
        .route(
            "/mlflow/registered-models/delete-tag",
            delete(|caller, fields| update_tag(caller, fields, false)),
        )
        .route("/mlflow/registered-models/get-latest-versions", get(latest).post(latest))
        .route("/mlflow/registered-models/alias", alias)
        .merge(versions::routes())
}

/// Parses and validates a registered model's name from the field `name`.
fn parse_model_name<'a>(fields: &'a RequestFields, name: &str) -> Result<&'a str> {
    let title = fields.required(name)?;
    if title.trim().is_empty() {
        return Err(fields.missing_error(name));
    } else if title.contains(['/', ':']) || title == "." || title.starts_with("..") {
        let title = sanitize_for_message(title);
        return Err(MlflowError::invalid(format!(
            "Invalid model name '{title}'. Names cannot contain '/' or ':', be '.' or begin with '..'."
        )));
    }
    validation::check_length(name, title, MAX_NAME_LENGTH).map(|()| title)
}

/// Parses and validates the tags of a create request.
fn parse_tags(fields: &RequestFields) -> Result<BTreeMap<String, String>> {
    let pairs = fields.pairs("tags")?;
    if pairs.iter().any(|(key, value)| *key == PROMPT_TAG && value.eq_ignore_ascii_case("true")) {
        return Err(MlflowError::invalid("Cohort's registry stores models, but not prompts."));
    }

    let validate = |(key, value): (&str, &str)| {
        validation::check_key(key).map(|()| (key.into(), value.into()))
    };
    pairs.into_iter().map(validate).collect()
}

/// Returns the tags to set and the keys to remove for a set-tag or delete-tag request.
fn parse_tag_change(
    fields: &RequestFields,
    is_set_request: bool,
) -> Result<(BTreeMap<String, String>, Vec<String>)> {
    let key = fields.required("key")?;
    let value = fields.string("value")?.unwrap_or_default();
    validation::check_key(key)?;
    let tags_to_set = is_set_request.then(|| (key.to_owned(), value.to_owned()));
    Ok((tags_to_set.into_iter().collect(), vec![key.to_owned()]))
}

/// Lists the versions of one model or of all, omitting deleted versions and models that exist only
/// for the SageMaker API.
async fn list_versions(client: &ClusterClient, name: Option<&Name>) -> Result<Vec<VersionRecord>> {
    let mut records = client.models(name).await?;
    records.retain(is_in_registry);
    Ok(records)
}

/// Builds a placeholder group for versions that have no group record. Returns `None` if `versions`
/// is empty.
fn implicit_group(versions: &[VersionRecord]) -> Option<GroupRecord> {
    let first = versions.iter().min_by_key(|version| version.created_ms)?;
    let spec = ModelGroupSpec { title: first.name.to_string(), ..ModelGroupSpec::default() };
    let mut group = GroupRecord::from_parts(
        first.name.to_string(),
        first.name.clone(),
        spec,
        Default::default(),
    );
    group.created_ms = first.created_ms;
    group.status.updated_ms = versions.iter().map(versions::updated_ms).max()?;
    Some(group)
}

async fn find_optional(client: &ClusterClient, title: &str) -> Result<Option<GroupRecord>> {
    if let Some(group) = client.model_group_by_title(title).await? {
        return Ok(Some(group));
    }

    let Ok(name) = title.parse::<Name>() else { return Ok(None) };
    match client.model_group_by_name(&name).await? {
        // The group with this name has a different title.
        Some(_) => Ok(None),
        None => Ok(implicit_group(&list_versions(client, Some(&name)).await?)),
    }
}

async fn find(client: &ClusterClient, title: &str) -> Result<GroupRecord> {
    let not_found = || {
        MlflowError::not_found(format!(
            "Registered Model with name={} not found",
            sanitize_for_message(title)
        ))
    };
    find_optional(client, title).await?.ok_or_else(not_found)
}

/// Returns the name of the request's group, first creating its record if the group is implicit.
async fn ensure_group_record(client: &ClusterClient, fields: &RequestFields) -> Result<Name> {
    let GroupRecord { name, spec, revision, .. } =
        find(client, parse_model_name(fields, "name")?).await?;
    if revision == 0 {
        match client
            .apply::<ModelGroup>(name.clone(), &spec, BTreeMap::new(), Precondition::Absent)
            .await
        {
            Ok(_) | Err(ClientError::Exists(_) | ClientError::Conflict(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(name)
}

fn to_entity(group: &GroupRecord, versions: &[VersionRecord]) -> Value {
    // `false`: omit the versions' aliases.
    let latest =
        versions::latest_per_stage(versions).map(|it| versions::to_entity(group, it, false));
    let alias = |(alias, version): (&String, &u32)| json!({ "alias": alias, "version": version.to_string() });

    let mut entity = json!({
        "name": group.spec.title,
        "creation_timestamp": group.created_ms,
        "last_updated_timestamp": group.status.updated_ms,
        "latest_versions": latest.collect::<Value>(),
        "tags": KeyValueList(&group.tags),
        "aliases": group.status.aliases.iter().map(alias).collect::<Value>(),
    });
    if !group.spec.description.is_empty() {
        entity["description"] = json!(group.spec.description);
    }
    entity
}

async fn model_response(client: &ClusterClient, group: &GroupRecord) -> Result<Json<Value>> {
    let versions = list_versions(client, Some(&group.name)).await?;
    Ok(Json(json!({ "registered_model": to_entity(group, &versions) })))
}

fn already_exists(title: &str) -> MlflowError {
    MlflowError::new(
        ErrorCode::ResourceAlreadyExists,
        format!("Registered Model (name={}) already exists.", sanitize_for_message(title)),
    )
}

async fn create(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<Value>> {
    let title = parse_model_name(&fields, "name")?;
    let tags = parse_tags(&fields)?;
    let description = fields.string("description")?.unwrap_or_default().to_owned();
    if find_optional(&client.for_name_check(), title).await?.is_some() {
        return Err(already_exists(title));
    }

    let spec = ModelGroupSpec { title: title.to_owned(), description, ..ModelGroupSpec::default() };
    match client.create_group(spec, tags).await {
        Err(ClientError::Exists(_) | ClientError::Conflict(_)) => Err(already_exists(title)),
        result => model_response(&client, &result?).await,
    }
}

async fn get_model(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<Value>> {
    model_response(&client, &find(&client, parse_model_name(&fields, "name")?).await?).await
}

async fn update_spec(
    client: &ClusterClient,
    name: &Name,
    edit: impl Fn(&mut ModelGroupSpec),
) -> Result<GroupRecord, ClientError> {
    let edit = |group: &mut GroupRecord| {
        edit(&mut group.spec);
        Ok(())
    };
    client.update::<ModelGroup, _>(name.as_str(), edit).await
}

async fn update_description(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<Value>> {
    let description = fields.string("description")?.unwrap_or_default();
    let name = ensure_group_record(&client, &fields).await?;
    model_response(
        &client,
        &update_spec(&client, &name, |spec| spec.description = description.to_owned()).await?,
    )
    .await
}

/// Changes only the title. Versions retain their cluster name, because endpoints and runs refer to
/// it.
async fn rename(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<Value>> {
    let new_title = parse_model_name(&fields, "new_name")?;
    let name = ensure_group_record(&client, &fields).await?;
    if find_optional(&client.for_name_check(), new_title)
        .await?
        .is_some_and(|other| other.name != name)
    {
        return Err(already_exists(new_title));
    }

    match update_spec(&client, &name, |spec| spec.title = new_title.to_owned()).await {
        Err(ClientError::Exists(_) | ClientError::Conflict(_)) => Err(already_exists(new_title)),
        result => model_response(&client, &result?).await,
    }
}

async fn delete_model(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<EmptyResponse>> {
    client.delete_group(&ensure_group_record(&client, &fields).await?).await?;
    Ok(empty_response())
}

async fn update_tag(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
    is_set_request: bool,
) -> Result<Json<EmptyResponse>> {
    let (tags_to_set, keys_to_remove) = parse_tag_change(&fields, is_set_request)?;
    let name = ensure_group_record(&client, &fields).await?;
    client.tag(ModelGroup::NAME, name.as_str(), tags_to_set, keys_to_remove).await?;
    Ok(empty_response())
}
