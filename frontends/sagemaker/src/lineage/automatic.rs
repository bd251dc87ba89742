//! Adds the entities that SageMaker creates by itself to the cluster's lineage: a deployment action
//! for an endpoint, an approval action for a model package, and a context for a model group. They
//! are derived from the records, so nothing is stored.

use std::collections::BTreeMap;

use api::protocol::query::{Condition, Operator, Query};
use api::records::{KIND_ENDPOINT, KIND_MODEL, RecordRef};
use api::tracking::RUN_KINDS;
use client::Optional;
use client::lineage::Direction;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::links::LineageNode;
use coordinator_core::kinds::model::{self, Approval, Model};
use coordinator_core::kinds::model_group::ModelGroup;
use serde_json::{Value, json};

use super::entity::{Anchor, Entity, LineageType, Link, arn_path};
use super::recorded::{self, Graph};
use crate::context::{ApiCaller, ApiContext};
use crate::error::Result;
use crate::values::to_epoch_seconds;

/// A list request without a URI or ARN searches only the newest records, up to this many.
const MAX_LISTED_RECORDS: u32 = 1_000;
const DEPLOYMENT_SUFFIX: &str = "-aws-model-deployment";
const APPROVAL_SUFFIX: &str = "-aws-model-approval";
const GROUP_SUFFIX: &str = "-aws-model-package-group";
const GROUP_ARN_TYPE: &str = "model-package-group";

/// Returns whether only [`find`] can resolve this last part of an ARN.
pub(super) fn is_automatic_path(path: &str) -> bool {
    path.starts_with("action/") || group_name(path).is_some()
}

/// Returns the group's name from the path of a model group or of its context.
fn group_name(path: &str) -> Option<&str> {
    match path.split_once('/')? {
        (GROUP_ARN_TYPE, name) => Some(name),
        ("context", name) => name.strip_suffix(GROUP_SUFFIX),
        _ => None,
    }
}

/// Finds a deployment action, an approval action or a model group's context.
pub(super) async fn find(
    api: &ApiContext,
    caller: &ApiCaller,
    path: &str,
) -> Result<Option<Entity>> {
    let path = path.to_lowercase();
    if let Some(name) = group_name(&path) {
        return find_group_context(api, caller, name).await;
    }

    let name = path.strip_prefix("action/").unwrap_or_default();
    if let Some(endpoint) = name.strip_suffix(DEPLOYMENT_SUFFIX) {
        let context = recorded::find(api, caller, &caller.arn(KIND_ENDPOINT, endpoint)).await?;
        return Ok(context.as_ref().and_then(deployment_action));
    }

    let package = name.strip_suffix(APPROVAL_SUFFIX).and_then(|package| package.rsplit_once('-'));
    let Some((group, version)) = package.filter(|(_, version)| version.parse::<u32>().is_ok())
    else {
        return Ok(None);
    };
    let version = api.client.record::<Model>(&format!("{group}:{version}")).await.optional()?;
    Ok(version.and_then(|version| approval_action(caller, &version)))
}

/// Returns the derived entities whose source is this ARN, data URI or image name.
pub(super) async fn with_source(
    api: &ApiContext,
    caller: &ApiCaller,
    source: &str,
) -> Result<Vec<Entity>> {
    if let Some(name) = group_name(&arn_path(source).to_lowercase()) {
        return Ok(Vec::from_iter(find_group_context(api, caller, name).await?));
    }

    let Some(entity) = recorded::find(api, caller, source).await? else { return Ok(Vec::new()) };
    let version = find_version(api, &entity).await?;
    let approval = version.and_then(|version| approval_action(caller, &version));
    let deployment = deployment_action(&entity);
    Ok([Some(entity), approval, deployment].into_iter().flatten().collect())
}

/// Returns the derived artifacts, actions and contexts of the newest records.
pub(super) async fn newest_entities(api: &ApiContext, caller: &ApiCaller) -> Result<Vec<Entity>> {
    let mut lineage = api.client.newest_lineage(MAX_LISTED_RECORDS).await?;
    lineage.vertices.retain(|vertex| !RUN_KINDS.contains(&vertex.kind.as_str()));
    let graph = Graph::from_lineage(api, caller, lineage).await?;
    let versions = newest_versions(api, None).await?;
    let groups = api.client.model_groups().await?;

    let mut entities: Vec<Entity> = graph.entities.iter().filter_map(deployment_action).collect();
    entities.extend(graph.entities);
    entities.extend(versions.iter().filter_map(|version| approval_action(caller, version)));
    entities.extend(groups.iter().map(|group| group_context(caller, group)));
    Ok(entities)
}

/// Returns the derived associations of the newest records.
pub(super) async fn newest_links(api: &ApiContext, caller: &ApiCaller) -> Result<Vec<Link>> {
    let lineage = api.client.newest_lineage(MAX_LISTED_RECORDS).await?;
    let mut graph = Graph::from_lineage(api, caller, lineage).await?;
    add_deployments(&mut graph);

    let versions = newest_versions(api, None).await?;
    graph.links.extend(registry_links(api, caller, &versions).await?);
    Ok(graph.links)
}

/// Returns a graph that holds the derived associations within `depth` steps of an entity. For a
/// model group, it holds only the first step.
pub(super) async fn traverse(
    api: &ApiContext,
    caller: &ApiCaller,
    start: &Entity,
    direction: Direction,
    depth: u32,
) -> Result<Graph> {
    let mut graph = Graph::default();
    let mut versions = Vec::new();
    match &start.anchor {
        Anchor::Node(node) => {
            let lineage = api.client.lineage(node, &[direction], depth).await?;
            graph = Graph::from_lineage(api, caller, lineage).await?;
            add_deployments(&mut graph);
            for entity in &graph.entities {
                versions.extend(find_version(api, entity).await?);
            }
        }
        Anchor::ModelGroup(name) if direction == Direction::Up => {
            versions = newest_versions(api, Some(name)).await?;
            graph.is_truncated = versions.len() == MAX_LISTED_RECORDS as usize;
        }
        Anchor::ModelGroup(_) | Anchor::None => {}
    }

    graph.links.extend(registry_links(api, caller, &versions).await?);
    Ok(graph)
}

/// Connects each endpoint with its models through a deployment action. The direct associations
/// stay.
fn add_deployments(graph: &mut Graph) {
    let into_actions = graph.links.iter().filter(|link| link.source.is_of_type("Model"));
    let into_actions = into_actions.filter_map(|link| {
        Some(Link::derived(&link.source, &deployment_action(&link.destination)?))
    });
    let out_of_actions = (graph.entities.iter())
        .filter_map(|context| Some(Link::derived(&deployment_action(context)?, context)));

    let new_links: Vec<Link> = into_actions.chain(out_of_actions).collect();
    graph.links.extend(new_links);
}

/// Connects each version with its approval and its group.
async fn registry_links(
    api: &ApiContext,
    caller: &ApiCaller,
    versions: &[RecordOf<Model>],
) -> Result<Vec<Link>> {
    let mut group_contexts = BTreeMap::new();
    let mut links = Vec::new();

    for version in versions {
        let artifact = package_artifact(caller, version);
        let approval = approval_action(caller, version);
        links.extend(approval.map(|approval| Link::derived(&approval, &artifact)));

        if !version.spec.is_registered || version.spec.is_unversioned {
            continue;
        }
        let name = version.id.split(':').next().unwrap_or_default();
        if !group_contexts.contains_key(name) {
            group_contexts.insert(name, find_group_context(api, caller, name).await?);
        }
        links.extend(group_contexts[name].iter().map(|group| Link::derived(&artifact, group)));
    }
    Ok(links)
}

/// Returns the id of the record of this kind that an entity stands for.
fn record_id<'a>(entity: &'a Entity, wanted_kind: &str) -> Option<&'a str> {
    match &entity.anchor {
        Anchor::Node(LineageNode::Record(RecordRef { kind, id })) if kind == wanted_kind => {
            Some(id)
        }
        _ => None,
    }
}

/// Returns the model version that an entity stands for, if the caller may read it.
async fn find_version(api: &ApiContext, entity: &Entity) -> Result<Option<RecordOf<Model>>> {
    let Some(id) = record_id(entity, KIND_MODEL) else { return Ok(None) };
    Ok(api.client.record::<Model>(id).await.optional()?)
}

/// Returns the newest registered versions, of one group or of all.
async fn newest_versions(
    api: &ApiContext,
    group: Option<&api::Name>,
) -> Result<Vec<RecordOf<Model>>> {
    let mut filter = vec![Condition::new("registered", Operator::NotEqual, Value::Null)];
    filter.extend(group.map(|name| Condition::new("name", Operator::Equal, name.as_str())));
    let query = Query {
        kinds: vec![KIND_MODEL.to_owned()],
        filter,
        descending: true,
        limit: Some(MAX_LISTED_RECORDS),
        ..Query::default()
    };

    let page = api.client.query(&query).await?;
    Ok(page.records.into_iter().map(|listed| listed.record).collect())
}

/// Returns the deployment action for an endpoint's context, and `None` for any other entity.
fn deployment_action(context: &Entity) -> Option<Entity> {
    let name = format!("{}{DEPLOYMENT_SUFFIX}", record_id(context, KIND_ENDPOINT)?);
    let anchor = context.anchor.clone();
    let action =
        Entity::named(LineageType::Action, "ModelDeployment", name, context.created_ms, anchor);
    Some(Entity { fields: context.fields.clone(), ..action })
}

fn package_artifact(caller: &ApiCaller, version: &RecordOf<Model>) -> Entity {
    recorded::record_artifact(caller, KIND_MODEL, &version.id, version.created_ms)
}

/// Returns the action for a version's latest approval status, if it has one.
fn approval_action(caller: &ApiCaller, version: &RecordOf<Model>) -> Option<Entity> {
    if !model::has_approval_status(version) {
        return None;
    }

    let (status, approval_status) = match model::approval(version) {
        Approval::Pending => ("InProgress", "PendingManualApproval"),
        Approval::Approved => ("Completed", "Approved"),
        Approval::Rejected => ("Completed", "Rejected"),
    };
    let reviewed_ms = version.status.reviews.last().map_or(version.created_ms, |it| it.time_ms);

    let Entity { mut fields, anchor, .. } = package_artifact(caller, version);
    fields.insert("Status".into(), status.into());
    fields.insert("Properties".into(), json!({ "ModelApprovalStatus": approval_status }));
    fields.insert("LastModifiedTime".into(), to_epoch_seconds(reviewed_ms));

    let name = format!("{}{APPROVAL_SUFFIX}", version.id.replace(':', "-"));
    let action = Entity::named(LineageType::Action, "Approval", name, version.created_ms, anchor);
    Some(Entity { fields, ..action })
}

async fn find_group_context(
    api: &ApiContext,
    caller: &ApiCaller,
    name: &str,
) -> Result<Option<Entity>> {
    let Ok(name) = name.parse() else { return Ok(None) };
    let group = api.client.model_group_by_name(&name).await?;
    Ok(group.map(|group| group_context(caller, &group)))
}

fn group_context(caller: &ApiCaller, group: &RecordOf<ModelGroup>) -> Entity {
    let name = format!("{}{GROUP_SUFFIX}", group.id);
    let anchor = Anchor::ModelGroup(group.name.clone());
    Entity::named(LineageType::Context, "ModelGroup", name, group.created_ms, anchor)
        .with_source(&caller.arn(GROUP_ARN_TYPE, &group.id))
}
