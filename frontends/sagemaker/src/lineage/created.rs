//! The actions, contexts and artifacts that users create. Each is a record that holds its request.

use api::protocol::command::Precondition;
use api::protocol::query::{Condition, Operator};
use api::{Name, now_ms};
use client::lineage::Direction;
use client::{ClientError, Optional};
use coordinator_core::kinds::artifact::{Artifact, ArtifactSpec};
use coordinator_core::kinds::lineage::{LineageEntity, LineageEntitySpec};
use coordinator_core::kinds::{Kind, RecordOf};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use super::entity::{Anchor, Entity, LineageType};
use super::{associations, find_entity, recorded};
use crate::context::{ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::experiments::documents::already_exists;
use crate::resources::{TagLookup, without_tags};
use crate::values::{self, get_str, non_null_fields, to_epoch_seconds, to_record_name};

/// SageMaker's limit per entity.
const MAX_PROPERTIES: usize = 30;
/// The members of `Update…` that replace the stored ones.
const REPLACED_MEMBERS: [&str; 3] = ["ArtifactName", "Description", "Status"];

/// Returns a record name for a text that may be too long for one, or contain other characters.
pub(super) fn hashed_name(prefix: &str, text: &str) -> Result<Name> {
    let digest = Sha256::digest(text.to_lowercase());
    to_record_name(&format!("{prefix}-{}", api::hex(&digest[..12])))
}

/// Returns the kind and the name of the record that would hold the entity at `path`.
fn record_address(path: &str) -> Option<(&'static str, Name)> {
    match LineageType::split_path(path)? {
        (LineageType::Artifact, id) => Some((Artifact::NAME, to_record_name(id).ok()?)),
        (LineageType::TrialComponent, _) => None,
        (lineage_type, name) => {
            Some((LineageEntity::NAME, hashed_name(lineage_type.name(), name).ok()?))
        }
    }
}

/// Finds the entity that a user created, by the last part of its ARN.
pub(super) async fn find(api: &ApiContext, path: &str) -> Result<Option<Entity>> {
    let Some((kind, name)) = record_address(path) else { return Ok(None) };
    if kind == Artifact::NAME {
        let record = api.client.record::<Artifact>(name.as_str()).await.optional()?;
        return Ok(record.filter(is_artifact).map(from_artifact_record));
    }

    let record = api.client.record::<LineageEntity>(name.as_str()).await.optional()?;
    Ok(record.map(from_entity_record))
}

/// Lists the entities of one type that users created, or only those with the source `uri`.
pub(super) async fn list(
    api: &ApiContext,
    lineage_type: LineageType,
    uri: Option<&str>,
) -> Result<Vec<Entity>> {
    let has_uri =
        |column| Vec::from_iter(uri.map(|it| Condition::new(column, Operator::Equal, it)));
    if lineage_type == LineageType::Artifact {
        let records = api.client.records(Artifact::NAME, has_uri("title")).await?;
        return Ok(records.into_iter().filter(is_artifact).map(from_artifact_record).collect());
    }

    let mut filter = has_uri("uri");
    filter.push(Condition::new("type", Operator::Equal, lineage_type.name()));
    let records = api.client.records(LineageEntity::NAME, filter).await?;
    Ok(records.into_iter().map(from_entity_record).collect())
}

/// Returns false for tracking servers and CodeBuild projects, which are artifact records too.
fn is_artifact(record: &RecordOf<Artifact>) -> bool {
    !crate::tracking_servers::is_server(record) && !crate::codebuild::is_project(record)
}

fn from_artifact_record(record: RecordOf<Artifact>) -> Entity {
    let request = record.spec.request;
    let node = recorded::node_for_uri(get_str(&request["Source"], "SourceUri"));
    let path = LineageType::Artifact.path(&record.id);

    // Jobs that read or write the same URI refer to this artifact.
    let is_same_artifact = node.artifact_id().as_ref() == Some(&record.id);
    let anchor = if is_same_artifact { Anchor::Node(node) } else { Anchor::None };
    let entity =
        from_request(LineageType::Artifact, path, request, &record.owner, record.created_ms);
    Entity { anchor, ..entity }
}

fn from_entity_record(record: RecordOf<LineageEntity>) -> Entity {
    let LineageEntitySpec { lineage_type, title, request } = record.spec;
    let is_action = lineage_type == LineageType::Action.name();
    let lineage_type = if is_action { LineageType::Action } else { LineageType::Context };
    let path = lineage_type.path(&title.to_lowercase());
    from_request(lineage_type, path, request, &record.owner, record.created_ms)
}

fn from_request(
    lineage_type: LineageType,
    path: String,
    request: Value,
    user: &str,
    created_ms: u64,
) -> Entity {
    let member = |suffix: &str| {
        request[format!("{}{suffix}", lineage_type.name())].as_str().map(str::to_owned)
    };
    let name = member("Name");
    let entity_type = member("Type");

    let mut fields = non_null_fields(request);
    fields.insert("CreatedBy".into(), json!({ "UserProfileName": user }));
    Entity { lineage_type, entity_type, path, name, created_ms, fields, anchor: Anchor::None }
}

pub(super) async fn create(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
    lineage_type: LineageType,
    path: &str,
) -> Result<()> {
    let (_, record_name) = record_address(path).ok_or_else(|| lineage_type.not_found(path))?;
    let tags = values::parse_tags(request);
    let request = without_tags(request);
    if lineage_type == LineageType::Artifact {
        let spec = ArtifactSpec { request };
        api.client.apply::<Artifact>(record_name, &spec, tags, Precondition::Any).await?;
        return Ok(());
    }

    let title = get_str(&request, &format!("{}Name", lineage_type.name())).to_owned();
    let name_taken = already_exists(lineage_type.name(), &title);
    // The names of all derived actions and contexts contain this.
    if path.contains("-aws-") {
        let existing = find_entity(api, caller, &caller.arn_from_path(path)).await?;
        if existing.is_some_and(|entity| entity.key() == path) {
            return Err(name_taken);
        }
    }

    let spec = LineageEntitySpec { lineage_type: lineage_type.name().to_owned(), title, request };
    match api.client.apply::<LineageEntity>(record_name, &spec, tags, Precondition::Absent).await {
        Err(ClientError::Exists(_)) => Err(name_taken),
        result => Ok(result.map(drop)?),
    }
}

/// Returns the kind and the name of an entity's record. Fails if no user created the entity.
async fn require_record(
    api: &ApiContext,
    caller: &ApiCaller,
    lineage_type: LineageType,
    path: &str,
) -> Result<(&'static str, Name)> {
    if let (Some(_), Some(address)) = (find(api, path).await?, record_address(path)) {
        return Ok(address);
    }

    match find_entity(api, caller, &caller.arn_from_path(path)).await? {
        Some(entity) if entity.key() == path => Err(ApiError::validation(format!(
            "'{path}' is derived from the cluster's jobs, models and endpoints, and cannot be \
             changed or deleted. You can associate entities of your own with it."
        ))),
        _ => Err(lineage_type.not_found(path)),
    }
}

pub(super) async fn update(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
    lineage_type: LineageType,
    path: &str,
) -> Result<()> {
    let (kind, name) = require_record(api, caller, lineage_type, path).await?;
    let now_ms = now_ms();

    if kind == Artifact::NAME {
        let edit =
            |it: &mut RecordOf<Artifact>| apply_update(&mut it.spec.request, request, now_ms);
        api.client.update::<Artifact, _>(name.as_str(), edit).await?;
    } else {
        let edit =
            |it: &mut RecordOf<LineageEntity>| apply_update(&mut it.spec.request, request, now_ms);
        api.client.update::<LineageEntity, _>(name.as_str(), edit).await?;
    }
    Ok(())
}

/// Applies an `Update…` request to a stored `Create…` request.
fn apply_update(stored: &mut Value, update: &Value, now_ms: u64) -> Result<()> {
    let properties_of = |request: &Value| request["Properties"].as_object().cloned();
    let mut properties: Map<String, Value> = properties_of(stored).unwrap_or_default();
    properties.extend(properties_of(update).unwrap_or_default());

    // The SDK sends all the properties that it has loaded, including those to remove.
    let removed_keys = values::string_items(&update["PropertiesToRemove"]);
    properties.retain(|key, _| !removed_keys.contains(key));
    if properties.len() > MAX_PROPERTIES {
        return Err(ApiError::validation(format!(
            "The entity would have {} properties, expected at most {MAX_PROPERTIES}: remove some \
             with PropertiesToRemove.",
            properties.len()
        )));
    }

    let mut fields = non_null_fields(stored.take());
    for member in REPLACED_MEMBERS.into_iter().filter(|member| !update[member].is_null()) {
        fields.insert(member.to_owned(), update[member].clone());
    }
    fields.insert("Properties".into(), properties.into());
    fields.insert("LastModifiedTime".into(), to_epoch_seconds(now_ms));
    *stored = fields.into();
    Ok(())
}

pub(super) async fn delete(
    api: &ApiContext,
    caller: &ApiCaller,
    lineage_type: LineageType,
    path: &str,
) -> Result<()> {
    let (kind, name) = require_record(api, caller, lineage_type, path).await?;

    for direction in [Direction::Down, Direction::Up] {
        if let Some(link) = associations::added_links(api, path, direction).await?.first() {
            let (_, other) = link.ends(direction);
            return Err(ApiError::validation(format!(
                "'{path}' is associated with '{}': delete the association first.",
                other.path
            )));
        }
    }

    api.client.delete(kind, name.as_str()).await?;
    Ok(())
}

/// Finds the tags of an action, a context or an artifact that a user created.
pub(crate) async fn find_tags(api: &ApiContext, arn_type: &str, name: &str) -> TagLookup {
    let Some((kind, name)) = record_address(&format!("{arn_type}/{name}")) else { return Ok(None) };
    let (_, record): (_, coordinator_core::kinds::Envelope) =
        api.client.get(kind, name.as_str()).await?;
    Ok(Some((kind, record.id, record.tags)))
}
