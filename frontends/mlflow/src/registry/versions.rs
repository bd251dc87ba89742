//! Routes for model versions, their stages and their aliases.

use std::collections::BTreeMap;

use api::protocol::command::ApplyRequest;
use api::records::KIND_MODEL;
use axum::routing::{delete, get, patch, post};
use axum::{Json, Router};
use client::{ClusterClient, Optional};
use coordinator_core::kinds::model::{self, Model, ModelAnnotations, ModelEdit, ModelSpec};
use coordinator_core::kinds::model_group::check_alias;
use serde_json::{Value, json};

use super::source::{self, VersionSource};
use super::{
    GroupRecord, VersionRecord, list_versions, parse_model_name, parse_tag_change, parse_tags,
    search,
};
use crate::MlflowOptions;
use crate::auth::MlflowCaller;
use crate::entities::KeyValueList;
use crate::error::{MlflowError, Result, sanitize_for_message};
use crate::request::{EmptyResponse, RequestFields, empty_response};

/// MLflow's stages. The first means that no stage is set.
const STAGES: [&str; 4] = ["None", "Staging", "Production", "Archived"];
const ARCHIVED: &str = STAGES[3];

pub(super) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/model-versions/create", post(create))
        .route("/mlflow/model-versions/get", get(get_version))
        .route("/mlflow/model-versions/get-download-uri", get(download_uri))
        .route("/mlflow/model-versions/search", get(search::search_versions))
        .route("/mlflow/model-versions/update", patch(update_description))
        .route("/mlflow/model-versions/transition-stage", post(transition_stage))
        .route("/mlflow/model-versions/delete", delete(delete_version))
        .route(
            "/mlflow/model-versions/set-tag",
            post(|caller, fields| update_tag(caller, fields, true)),
        )
        .route(
            "/mlflow/model-versions/delete-tag",
            delete(|caller, fields| update_tag(caller, fields, false)),
        )
}

pub(super) fn version_number(version: &VersionRecord) -> u32 {
    model::id(version).version.unwrap_or_default()
}

pub(super) fn updated_ms(version: &VersionRecord) -> u64 {
    version.status.updated_ms.max(version.created_ms)
}

pub(super) fn source_run_id(version: &VersionRecord) -> &str {
    let job = version.spec.job.as_ref().map(|job| job.as_str());
    Some(&*version.spec.annotations.run).filter(|run| !run.is_empty()).or(job).unwrap_or_default()
}

fn stage_of(version: &VersionRecord) -> &str {
    Some(&*version.spec.annotations.stage).filter(|stage| !stage.is_empty()).unwrap_or(STAGES[0])
}

pub(super) fn parse_stage(text: &str) -> Result<&'static str> {
    STAGES.into_iter().find(|stage| stage.eq_ignore_ascii_case(text)).ok_or_else(|| {
        let text = sanitize_for_message(text);
        let valid_stages = STAGES.join(", ");
        MlflowError::invalid(format!(
            "Invalid Model Version stage: {text}. Value must be one of {valid_stages}."
        ))
    })
}

/// Returns the newest version in each stage.
pub(super) fn latest_per_stage(versions: &[VersionRecord]) -> impl Iterator<Item = &VersionRecord> {
    let newest_in_stage = |stage| {
        versions.iter().filter(|it| stage_of(it) == stage).max_by_key(|it| version_number(it))
    };
    let mut latest_versions: Vec<&VersionRecord> =
        STAGES.into_iter().filter_map(newest_in_stage).collect();
    latest_versions.sort_by_key(|it| version_number(it));
    latest_versions.into_iter()
}

/// Converts a version to MLflow's JSON. MLflow omits aliases in search results and inside a
/// registered model.
pub(super) fn to_entity(
    group: &GroupRecord,
    version: &VersionRecord,
    include_aliases: bool,
) -> Value {
    let aliases = include_aliases.then(|| group.status.aliases_of(version_number(version)));
    let artifact = model::to_flat_record(version).fact;
    let mut entity = json!({
        "name": group.spec.title,
        "version": version_number(version).to_string(),
        "creation_timestamp": version.created_ms,
        "last_updated_timestamp": updated_ms(version),
        "user_id": version.owner,
        "current_stage": stage_of(version),
        "description": version.spec.annotations.description,
        "source": source::source_uri(version),
        "run_id": source_run_id(version),
        "run_link": source::detail(version, "run_link").unwrap_or_default(),
        // Clients read the files where they were logged, so they need not wait for the cluster's copy.
        "status": "READY",
        "tags": KeyValueList(&version.tags),
        "aliases": aliases.unwrap_or_default(),
    });

    if let Some(warning) = artifact.failed_check_warning(&version.id) {
        entity["status_message"] = warning.into();
    }
    entity
}

fn version_response(group: &GroupRecord, version: &VersionRecord) -> Json<Value> {
    Json(json!({ "model_version": to_entity(group, version, true) }))
}

/// Finds a version by its number.
pub(super) async fn find_by_number(
    client: &ClusterClient,
    title: &str,
    text: &str,
) -> Result<(GroupRecord, VersionRecord)> {
    let invalid_number = |_| {
        MlflowError::invalid(format!(
            "Parameter 'version' must be an integer, got '{}'.",
            sanitize_for_message(text)
        ))
    };
    let number = text.trim().parse::<i64>().map_err(invalid_number)?;

    let not_found = || {
        MlflowError::not_found(format!(
            "Model Version (name={}, version={number}) not found",
            sanitize_for_message(title)
        ))
    };
    let group = super::find_optional(client, title).await?.ok_or_else(not_found)?;
    let record = client.record::<Model>(&format!("{}:{number}", group.name)).await.optional()?;
    Ok((group, record.filter(model::is_in_registry).ok_or_else(not_found)?))
}

/// Finds a version by an alias or `latest`.
pub(super) async fn find_by_alias(
    client: &ClusterClient,
    title: &str,
    alias: &str,
) -> Result<(GroupRecord, VersionRecord)> {
    if alias.eq_ignore_ascii_case("latest") {
        return find_newest(client, title, None).await;
    }

    let group = super::find(client, title).await?;
    let not_found = || {
        MlflowError::invalid(format!(
            "Registered model alias {} not found.",
            sanitize_for_message(alias)
        ))
    };
    find_by_number(
        client,
        title,
        &group.status.aliases.get(alias).ok_or_else(not_found)?.to_string(),
    )
    .await
}

/// Finds the newest version, optionally within a stage.
pub(super) async fn find_newest(
    client: &ClusterClient,
    title: &str,
    stage: Option<&str>,
) -> Result<(GroupRecord, VersionRecord)> {
    let group = super::find(client, title).await?;
    let versions = list_versions(client, Some(&group.name)).await?.into_iter();
    let record = versions
        .filter(|it| stage.is_none_or(|stage| stage_of(it) == stage))
        .max_by_key(version_number);
    let not_found = || {
        MlflowError::not_found(format!(
            "Latest version not found for model {}.",
            sanitize_for_message(title)
        ))
    };
    Ok((group, record.ok_or_else(not_found)?))
}

async fn find(
    client: &ClusterClient,
    fields: &RequestFields,
) -> Result<(GroupRecord, VersionRecord)> {
    find_by_number(client, parse_model_name(fields, "name")?, fields.required("version")?).await
}

async fn create(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<Value>> {
    let title = parse_model_name(&fields, "name")?;
    let tags = parse_tags(&fields)?;
    let VersionSource { annotations: metadata, source_version } =
        source::resolve(&client, &fields).await?;
    let group = super::find(&client, title).await?;

    let description = fields.string("description")?.unwrap_or_default().to_owned();
    let spec = ModelSpec {
        from: source_version,
        annotations: ModelAnnotations { description, ..metadata },
        ..ModelSpec::default()
    };
    let apply = ApplyRequest {
        tags,
        ..ModelEdit::default().into_register_request(group.name.clone(), spec)
    };
    Ok(version_response(&group, &client.apply_request::<Model>(apply).await?))
}

async fn get_version(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<Value>> {
    find(&client, &fields).await.map(|(group, version)| version_response(&group, &version))
}

async fn download_uri(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<Value>> {
    Ok(Json(json!({ "artifact_uri": source::download_location(&find(&client, &fields).await?.1) })))
}

async fn update_description(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<Value>> {
    let description = Some(fields.string("description")?.unwrap_or_default().to_owned());
    let (group, version) = find(&client, &fields).await?;
    Ok(version_response(
        &group,
        &client.edit_model(&version.id, ModelEdit { description, ..ModelEdit::default() }).await?,
    ))
}

/// Moves a version to a stage. If requested, the stage's other versions are archived. That happens
/// last, so that the stage always has a version.
async fn transition_stage(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<Value>> {
    let target_stage = parse_stage(fields.required("stage")?)?;
    let archive_existing = fields.flag("archive_existing_versions")?;
    if archive_existing == Some(true) && [STAGES[0], ARCHIVED].contains(&target_stage) {
        return Err(MlflowError::invalid(format!(
            "Model version transition cannot archive existing model versions because '{target_stage}' is not an Active \
             stage. Valid stages are Staging and Production."
        )));
    }

    let edit = |stage: &str| ModelEdit {
        // The stage "None" is stored as an empty string.
        stage: Some(stage.replace(STAGES[0], "")),
        ..ModelEdit::default()
    };
    let (group, version) = find(&client, &fields).await?;
    let version = client.edit_model(&version.id, edit(target_stage)).await?;

    if archive_existing == Some(true) {
        let versions = list_versions(&client, Some(&group.name)).await?;
        for other in
            versions.iter().filter(|it| it.id != version.id && stage_of(it) == target_stage)
        {
            client.edit_model(&other.id, edit(ARCHIVED)).await?;
        }
    }
    Ok(version_response(&group, &version))
}

async fn delete_version(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<EmptyResponse>> {
    let (_, version) = find(&client, &fields).await?;
    // In MLflow, a registered model outlives its last version. A group without its own record would
    // disappear with that version, so create the record first.
    super::ensure_group_record(&client, &fields).await?;
    client.delete(KIND_MODEL, &version.id).await?;
    Ok(empty_response())
}

async fn update_tag(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
    is_set_request: bool,
) -> Result<Json<EmptyResponse>> {
    let (tags_to_set, keys_to_remove) = parse_tag_change(&fields, is_set_request)?;
    let (_, version) = find(&client, &fields).await?;
    client.tag(KIND_MODEL, &version.id, tags_to_set, keys_to_remove).await?;
    Ok(empty_response())
}

pub(super) async fn get_latest_versions(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<Value>> {
    let group = super::find(&client, parse_model_name(&fields, "name")?).await?;
    let stages =
        fields.strings("stages")?.into_iter().map(parse_stage).collect::<Result<Vec<_>>>()?;
    let versions = list_versions(&client, Some(&group.name)).await?;
    let matches = latest_per_stage(&versions)
        .filter(|it| stages.is_empty() || stages.contains(&stage_of(it)));
    Ok(Json(
        json!({ "model_versions": matches.map(|it| to_entity(&group, it, true)).collect::<Value>() }),
    ))
}

pub(super) async fn get_by_alias(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<Value>> {
    let (group, version) =
        find_by_alias(&client, parse_model_name(&fields, "name")?, fields.required("alias")?)
            .await?;
    Ok(version_response(&group, &version))
}

fn alias_edit(fields: &RequestFields, is_set_request: bool) -> Result<ModelEdit> {
    let aliases = BTreeMap::from([(fields.required("alias")?.to_owned(), is_set_request)]);
    Ok(ModelEdit { aliases, ..ModelEdit::default() })
}

pub(super) async fn set_alias(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<EmptyResponse>> {
    check_alias(fields.required("alias")?).map_err(MlflowError::invalid)?;
    client.edit_model(&find(&client, &fields).await?.1.id, alias_edit(&fields, true)?).await?;
    Ok(empty_response())
}

pub(super) async fn delete_alias(
    MlflowCaller { client, .. }: MlflowCaller,
    fields: RequestFields,
) -> Result<Json<EmptyResponse>> {
    let group = super::find(&client, parse_model_name(&fields, "name")?).await?;
    if let Some(version) = group.status.aliases.get(fields.required("alias")?) {
        client
            .edit_model(&format!("{}:{version}", group.name), alias_edit(&fields, false)?)
            .await?;
    }
    Ok(empty_response())
}
