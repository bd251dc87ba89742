//! The routes of registered models. Each is a group of the cluster's registry, or a name that has versions but no group.

pub(crate) mod import;
mod search;
mod source;
mod versions;

use std::collections::BTreeMap;

use api::Name;
use api::protocol::command::Expected;
use axum::routing::{delete, get, patch, post};
use axum::{Json, Router};
use client::{ClientError, ClusterClient};
use coordinator_core::kinds::model::{Model, is_in_registry};
use coordinator_core::kinds::model_group::{ModelGroup, ModelGroupSpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Value, json};

use crate::auth::Caller;
use crate::entities::Pairs;
use crate::error::{Code, Error, Result, shown};
use crate::request::{Done, Fields, done};
use crate::{MlflowOptions, validation};

/// Its revision is 0 if there is no such record.
type Group = RecordOf<ModelGroup>;
type Version = RecordOf<Model>;

/// MLflow keeps prompts as registered models with this tag.
const PROMPT_TAG: &str = "mlflow.prompt.is_prompt";
const NAME_MAX: usize = 256;

pub(crate) fn routes() -> Router<MlflowOptions> {
    let latest = versions::latest;
    let alias = get(versions::by_alias).post(versions::set_alias).delete(versions::delete_alias);
    Router::new()
        .route("/mlflow/registered-models/create", post(create))
        .route("/mlflow/registered-models/get", get(read))
        .route("/mlflow/registered-models/search", get(search::groups))
        .route("/mlflow/registered-models/update", patch(describe))
        .route("/mlflow/registered-models/rename", post(rename))
        .route("/mlflow/registered-models/delete", delete(remove))
        .route(
            "/mlflow/registered-models/set-tag",
            post(|caller, fields| tag(caller, fields, true)),
        )
        .route(
            "/mlflow/registered-models/delete-tag",
            delete(|caller, fields| tag(caller, fields, false)),
        )
        .route("/mlflow/registered-models/get-latest-versions", get(latest).post(latest))
        .route("/mlflow/registered-models/alias", alias)
        .merge(versions::routes())
}

/// The name of a registered model in a request.
fn title<'a>(fields: &'a Fields, name: &str) -> Result<&'a str> {
    let title = fields.required(name)?;
    if title.trim().is_empty() {
        return Err(fields.missing(name));
    } else if title.contains(['/', ':']) || title == "." || title.starts_with("..") {
        let title = shown(title);
        return Err(Error::invalid(format!(
            "Invalid model name '{title}'. Names cannot contain '/' or ':', be '.' or begin with '..'."
        )));
    }
    validation::length(name, title, NAME_MAX).map(|()| title)
}

/// The tags of something new.
fn tags(fields: &Fields) -> Result<BTreeMap<String, String>> {
    let pairs = fields.pairs("tags")?;
    if pairs.iter().any(|(key, value)| *key == PROMPT_TAG && value.eq_ignore_ascii_case("true")) {
        return Err(Error::invalid("Cohort's registry keeps models, but no prompts."));
    }
    let checked =
        |(key, value): (&str, &str)| validation::key(key).map(|()| (key.into(), value.into()));
    pairs.into_iter().map(checked).collect()
}

/// The tags to set and to remove for a request that names one.
fn tag_change(fields: &Fields, is_set: bool) -> Result<(BTreeMap<String, String>, Vec<String>)> {
    let (key, value) = (fields.required("key")?, fields.text("value")?.unwrap_or_default());
    validation::key(key)?;
    let set = is_set.then(|| (key.to_owned(), value.to_owned()));
    Ok((set.into_iter().collect(), vec![key.to_owned()]))
}

/// The versions of one name or of all, without those that are deleted and those that are only models of SageMaker's API.
async fn versions_of(client: &ClusterClient, name: Option<&Name>) -> Result<Vec<Version>> {
    let mut all = client.models(name).await?;
    all.retain(is_in_registry);
    Ok(all)
}

/// Stands for the group of a name that has none. `None`: it has no versions either.
fn implied(versions: &[Version]) -> Option<Group> {
    let first = versions.iter().min_by_key(|version| version.created_ms)?;
    let spec = ModelGroupSpec { title: first.name.to_string(), ..ModelGroupSpec::default() };
    let mut group = Group::of(first.name.to_string(), first.name.clone(), spec, Default::default());
    group.created_ms = first.created_ms;
    group.status.updated_ms = versions.iter().map(versions::updated_ms).max()?;
    Some(group)
}

async fn look_up(client: &ClusterClient, title: &str) -> Result<Option<Group>> {
    if let Some(group) = client.group(title).await? {
        return Ok(Some(group));
    }
    let Ok(name) = title.parse::<Name>() else { return Ok(None) };
    match client.group_of(&name).await? {
        // It has another title.
        Some(_) => Ok(None),
        None => Ok(implied(&versions_of(client, Some(&name)).await?)),
    }
}

async fn find(client: &ClusterClient, title: &str) -> Result<Group> {
    let absent =
        || Error::not_found(format!("Registered Model with name={} not found", shown(title)));
    look_up(client, title).await?.ok_or_else(absent)
}

/// The group of a request, as a record that can be changed.
async fn recorded(client: &ClusterClient, fields: &Fields) -> Result<Name> {
    let Group { name, spec, revision, .. } = find(client, title(fields, "name")?).await?;
    if revision == 0 {
        match client
            .apply::<ModelGroup>(name.clone(), &spec, BTreeMap::new(), Expected::Absent)
            .await
        {
            Ok(_) | Err(ClientError::Exists(_) | ClientError::Conflict(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(name)
}

fn written(group: &Group, versions: &[Version]) -> Value {
    let latest = versions::latest_of(versions).map(|it| versions::written(group, it, false));
    let alias = |(alias, version): (&String, &u32)| json!({ "alias": alias, "version": version.to_string() });
    let mut written = json!({
        "name": group.spec.title,
        "creation_timestamp": group.created_ms,
        "last_updated_timestamp": group.status.updated_ms,
        "latest_versions": latest.collect::<Value>(),
        "tags": Pairs(&group.tags),
        "aliases": group.status.aliases.iter().map(alias).collect::<Value>(),
    });
    if !group.spec.description.is_empty() {
        written["description"] = json!(group.spec.description);
    }
    written
}

async fn whole(client: &ClusterClient, group: &Group) -> Result<Json<Value>> {
    let versions = versions_of(client, Some(&group.name)).await?;
    Ok(Json(json!({ "registered_model": written(group, &versions) })))
}

fn taken(title: &str) -> Error {
    Error::new(
        Code::ResourceAlreadyExists,
        format!("Registered Model (name={}) already exists.", shown(title)),
    )
}

async fn create(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Value>> {
    let (title, tags) = (title(&fields, "name")?, tags(&fields)?);
    let description = fields.text("description")?.unwrap_or_default().to_owned();
    if look_up(&client.probing(), title).await?.is_some() {
        return Err(taken(title));
    }
    let spec = ModelGroupSpec { title: title.to_owned(), description, ..ModelGroupSpec::default() };
    match client.create_group(spec, tags).await {
        Err(ClientError::Exists(_) | ClientError::Conflict(_)) => Err(taken(title)),
        created => whole(&client, &created?).await,
    }
}

async fn read(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Value>> {
    whole(&client, &find(&client, title(&fields, "name")?).await?).await
}

async fn change(
    client: &ClusterClient,
    name: &Name,
    edit: impl Fn(&mut ModelGroupSpec),
) -> Result<Group, ClientError> {
    let edit = |group: &mut Group| {
        edit(&mut group.spec);
        Ok(())
    };
    client.update::<ModelGroup, _>(name.as_str(), edit).await
}

async fn describe(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Value>> {
    let (text, name) =
        (fields.text("description")?.unwrap_or_default(), recorded(&client, &fields).await?);
    whole(&client, &change(&client, &name, |spec| spec.description = text.to_owned()).await?).await
}

/// The versions keep their name in the cluster, because endpoints and runs refer to it.
async fn rename(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Value>> {
    let (new, name) = (title(&fields, "new_name")?, recorded(&client, &fields).await?);
    if look_up(&client.probing(), new).await?.is_some_and(|other| other.name != name) {
        return Err(taken(new));
    }
    match change(&client, &name, |spec| spec.title = new.to_owned()).await {
        Err(ClientError::Exists(_) | ClientError::Conflict(_)) => Err(taken(new)),
        changed => whole(&client, &changed?).await,
    }
}

async fn remove(Caller { client, .. }: Caller, fields: Fields) -> Result<Json<Done>> {
    client.delete_group(&recorded(&client, &fields).await?).await?;
    Ok(done())
}

async fn tag(Caller { client, .. }: Caller, fields: Fields, is_set: bool) -> Result<Json<Done>> {
    let ((set, remove), name) = (tag_change(&fields, is_set)?, recorded(&client, &fields).await?);
    client.tag(ModelGroup::NAME, name.as_str(), set, remove).await?;
    Ok(done())
}
