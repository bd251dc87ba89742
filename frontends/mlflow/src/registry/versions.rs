//! The routes of model versions, with their stages and aliases.

use std::collections::BTreeMap;

use api::protocol::command::Apply;
use api::records::KIND_MODEL;
use axum::routing::{delete, get, patch, post};
use axum::{Json, Router};
use client::{ClusterClient, Optional};
use coordinator_core::kinds::model::{self, About, Edit, Model, ModelSpec};
use coordinator_core::kinds::model_group::check_alias;
use serde_json::{Value, json};

use super::source::{self, Origin};
use super::{Group, Version, search, tag_change, tags, title, versions_of};
use crate::MlflowOptions;
use crate::auth::Caller;
use crate::entities::Pairs;
use crate::error::{Error, Result, shown};
use crate::request::{Done, Fields, done};

/// The first one is no stage.
const STAGES: [&str; 4] = ["None", "Staging", "Production", "Archived"];
const ARCHIVED: &str = STAGES[3];

pub(super) fn routes() -> Router<MlflowOptions> {
    Router::new()
        .route("/mlflow/model-versions/create", post(create))
        .route("/mlflow/model-versions/get", get(read))
        .route("/mlflow/model-versions/get-download-uri", get(download_uri))
        .route("/mlflow/model-versions/search", get(search::versions))
        .route("/mlflow/model-versions/update", patch(describe))
        .route("/mlflow/model-versions/transition-stage", post(transition))
        .route("/mlflow/model-versions/delete", delete(remove))
        .route("/mlflow/model-versions/set-tag", post(|caller, fields| tag(caller, fields, true)))
        .route(
            "/mlflow/model-versions/delete-tag",
            delete(|caller, fields| tag(caller, fields, false)),
        )
}

pub(super) fn number(version: &Version) -> u32 {
    model::id(version).version.unwrap_or_default()
}

pub(super) fn updated_ms(version: &Version) -> u64 {
    version.status.updated_ms.max(version.created_ms)
}

pub(super) fn run_of(version: &Version) -> &str {
    let job = version.spec.job.as_ref().map(|job| job.as_str());
    Some(&*version.spec.about.run).filter(|run| !run.is_empty()).or(job).unwrap_or_default()
}

fn stage_of(version: &Version) -> &str {
    Some(&*version.spec.about.stage).filter(|stage| !stage.is_empty()).unwrap_or(STAGES[0])
}

pub(super) fn stage(text: &str) -> Result<&'static str> {
    STAGES.into_iter().find(|stage| stage.eq_ignore_ascii_case(text)).ok_or_else(|| {
        let (text, all) = (shown(text), STAGES.join(", "));
        Error::invalid(format!("Invalid Model Version stage: {text}. Value must be one of {all}."))
    })
}

/// The newest version of each stage.
pub(super) fn latest_of(versions: &[Version]) -> impl Iterator<Item = &Version> {
    let newest =
        |stage| versions.iter().filter(|it| stage_of(it) == stage).max_by_key(|it| number(it));
    let mut all: Vec<&Version> = STAGES.into_iter().filter_map(newest).collect();
    all.sort_by_key(|it| number(it));
    all.into_iter()
}

/// MLflow leaves out the aliases in searches and within a registered model.
pub(super) fn written(group: &Group, version: &Version, has_aliases: bool) -> Value {
    let aliases = has_aliases.then(|| group.status.aliases_of(number(version)));
    json!({
        "name": group.spec.title,
        "version": number(version).to_string(),
        "creation_timestamp": version.created_ms,
        "last_updated_timestamp": updated_ms(version),
        "user_id": version.owner,
        "current_stage": stage_of(version),
        "description": version.spec.about.description,
        "source": source::of(version),
        "run_id": run_of(version),
        "run_link": source::detail(version, "run_link").unwrap_or_default(),
        // Clients read the files where they were logged, so they need not wait for the cluster's copy.
        "status": "READY",
        "tags": Pairs(&version.tags),
        "aliases": aliases.unwrap_or_default(),
    })
}

fn whole(group: &Group, version: &Version) -> Json<Value> {
    Json(json!({ "model_version": written(group, version, true) }))
}

/// A version by its number.
pub(super) async fn numbered(
    client: &ClusterClient,
    title: &str,
    text: &str,
) -> Result<(Group, Version)> {
    let wrong = |_| {
        Error::invalid(format!("Parameter 'version' must be an integer, got '{}'.", shown(text)))
    };
    let number = text.trim().parse::<i64>().map_err(wrong)?;
    let absent = || {
        Error::not_found(format!(
            "Model Version (name={}, version={number}) not found",
            shown(title)
        ))
    };
    let group = super::look_up(client, title).await?.ok_or_else(absent)?;
    let found = client.record::<Model>(&format!("{}:{number}", group.name)).await.optional()?;
    Ok((group, found.filter(model::is_in_registry).ok_or_else(absent)?))
}

/// A version by an alias, or by `latest`.
pub(super) async fn aliased(
    client: &ClusterClient,
    title: &str,
    alias: &str,
) -> Result<(Group, Version)> {
    if alias.eq_ignore_ascii_case("latest") {
        return newest(client, title, None).await;
    }
    let group = super::find(client, title).await?;
    let absent = || Error::invalid(format!("Registered model alias {} not found.", shown(alias)));
    numbered(client, title, &group.status.aliases.get(alias).ok_or_else(absent)?.to_string()).await
}

/// The newest version of a stage, or of all.
pub(super) async fn newest(
    client: &ClusterClient,
    title: &str,
    stage: Option<&str>,
) -> Result<(Group, Version)> {
    let group = super::find(client, title).await?;
    let all = versions_of(client, Some(&group.name)).await?.into_iter();
    let found = all.filter(|it| stage.is_none_or(|stage| stage_of(it) == stage)).max_by_key(number);
    let absent =
        || Error::not_found(format!("Latest version not found for model {}.", shown(title)));
    Ok((group, found.ok_or_else(absent)?))
}

async fn find(client: &ClusterClient, fields: &Fields) -> Result<(Group, Version)> {
    numbered(client, title(fields, "name")?, fields.required("version")?).await
}

async fn create(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Value>> {
    let (title, tags) = (title(&fields, "name")?, tags(&fields)?);
    let Origin { about, from } = source::read(&client, &fields).await?;
    let group = super::find(&client, title).await?;
    let description = fields.text("description")?.unwrap_or_default().to_owned();
    let spec = ModelSpec { from, about: About { description, ..about }, ..ModelSpec::default() };
    let apply = Apply { tags, ..Edit::default().register(group.name.clone(), spec) };
    Ok(whole(&group, &client.applied::<Model>(apply).await?))
}

async fn read(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Value>> {
    find(&client, &fields).await.map(|(group, version)| whole(&group, &version))
}

async fn download_uri(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Value>> {
    Ok(Json(json!({ "artifact_uri": source::location(&find(&client, &fields).await?.1) })))
}

async fn describe(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Value>> {
    let description = Some(fields.text("description")?.unwrap_or_default().to_owned());
    let (group, version) = find(&client, &fields).await?;
    Ok(whole(
        &group,
        &client.edit_model(&version.id, Edit { description, ..Edit::default() }).await?,
    ))
}

/// The others are archived afterwards, so the stage is never without a version.
async fn transition(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Value>> {
    let (wanted, archives) =
        (stage(fields.required("stage")?)?, fields.flag("archive_existing_versions")?);
    if archives == Some(true) && [STAGES[0], ARCHIVED].contains(&wanted) {
        return Err(Error::invalid(format!(
            "Model version transition cannot archive existing model versions because '{wanted}' is not an Active \
             stage. Valid stages are Staging and Production."
        )));
    }
    let edit = |stage: &str| Edit { stage: Some(stage.replace(STAGES[0], "")), ..Edit::default() };
    let (group, version) = find(&client, &fields).await?;
    let version = client.edit_model(&version.id, edit(wanted)).await?;
    if archives == Some(true) {
        let all = versions_of(&client, Some(&group.name)).await?;
        for other in all.iter().filter(|it| it.id != version.id && stage_of(it) == wanted) {
            client.edit_model(&other.id, edit(ARCHIVED)).await?;
        }
    }
    Ok(whole(&group, &version))
}

async fn remove(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Done>> {
    let (_, version) = find(&client, &fields).await?;
    // The registered model outlives its last version.
    super::recorded(&client, &fields).await?;
    client.delete(KIND_MODEL, &version.id).await?;
    Ok(done())
}

async fn tag(Caller { client, .. }: Caller, fields: Fields, is_set: bool) -> Result<Json<Done>> {
    let ((set, remove), (_, version)) =
        (tag_change(&fields, is_set)?, find(&client, &fields).await?);
    client.tag(KIND_MODEL, &version.id, set, remove).await?;
    Ok(done())
}

pub(super) async fn latest(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Value>> {
    let group = super::find(&client, title(&fields, "name")?).await?;
    let stages = fields.texts("stages")?.into_iter().map(stage).collect::<Result<Vec<_>>>()?;
    let all = versions_of(&client, Some(&group.name)).await?;
    let found = latest_of(&all).filter(|it| stages.is_empty() || stages.contains(&stage_of(it)));
    Ok(Json(
        json!({ "model_versions": found.map(|it| written(&group, it, true)).collect::<Value>() }),
    ))
}

pub(super) async fn by_alias(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Value>> {
    let (group, version) =
        aliased(&client, title(&fields, "name")?, fields.required("alias")?).await?;
    Ok(whole(&group, &version))
}

fn alias(fields: &Fields, is_set: bool) -> Result<Edit> {
    let aliases = BTreeMap::from([(fields.required("alias")?.to_owned(), is_set)]);
    Ok(Edit { aliases, ..Edit::default() })
}

pub(super) async fn set_alias(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Done>> {
    check_alias(fields.required("alias")?).map_err(Error::invalid)?;
    client.edit_model(&find(&client, &fields).await?.1.id, alias(&fields, true)?).await?;
    Ok(done())
}

pub(super) async fn delete_alias(
    Caller { client, .. }: Caller,
    fields: Fields,
) -> Result<Json<Done>> {
    let group = super::find(&client, title(&fields, "name")?).await?;
    if let Some(version) = group.status.aliases.get(fields.required("alias")?) {
        client.edit_model(&format!("{}:{version}", group.name), alias(&fields, false)?).await?;
    }
    Ok(done())
}
