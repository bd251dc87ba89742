//! SageMaker's lineage: artifacts, actions, contexts and trial components, and the associations
//! between them. Some are derived from the cluster's records, and users can add their own.

mod associations;
mod automatic;
mod created;
mod entity;
mod query;
mod recorded;
mod run_artifacts;

use std::collections::BTreeMap;

use serde_json::{Value, json};

pub(crate) use self::created::find_tags;
use self::entity::{Entity, LineageType, arn_path};
use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::Result;
use crate::experiments::documents::not_found;
use crate::values::{get_str, is_in_time_range, paginate_entries};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 19] = [
    "CreateAction",
    "DeleteAction",
    "DescribeAction",
    "ListActions",
    "UpdateAction",
    "CreateArtifact",
    "DeleteArtifact",
    "DescribeArtifact",
    "ListArtifacts",
    "UpdateArtifact",
    "CreateContext",
    "DeleteContext",
    "DescribeContext",
    "ListContexts",
    "UpdateContext",
    "AddAssociation",
    "DeleteAssociation",
    "ListAssociations",
    "QueryLineage",
];
const DEFAULT_PAGE_SIZE: u64 = 10;

pub(crate) async fn handle_operation(call: OperationCall<'_>) -> Result<Value> {
    let OperationCall { api, caller, operation, request } = call;
    let lineage_type = match operation {
        "QueryLineage" => return query::query_lineage(api, caller, request).await,
        "AddAssociation" => return associations::add(api, caller, request).await,
        "DeleteAssociation" => return associations::delete(api, caller, request).await,
        "ListAssociations" => return associations::list(api, caller, request).await,
        _ if operation.contains("Action") => LineageType::Action,
        _ if operation.contains("Context") => LineageType::Context,
        _ => LineageType::Artifact,
    };

    if operation.starts_with("List") {
        return list_entities(api, caller, request, lineage_type).await;
    }

    let path = lineage_type.path_from_request(request);
    if operation.starts_with("Describe") {
        let entity = find_entity(api, caller, &caller.arn_from_path(&path)).await?;
        let entity = entity.ok_or_else(|| lineage_type.not_found(&path))?;
        return Ok(entity.describe(caller).into());
    }

    if operation.starts_with("Create") {
        created::create(api, caller, request, lineage_type, &path).await?;
    } else if operation.starts_with("Update") {
        created::update(api, caller, request, lineage_type, &path).await?;
    } else {
        created::delete(api, caller, lineage_type, &path).await?;
    }
    Ok(json!({ format!("{}Arn", lineage_type.name()): caller.arn_from_path(&path) }))
}

impl ApiCaller {
    /// Returns the ARN whose last part is `path`, such as `action/deploy`.
    fn arn_from_path(&self, path: &str) -> String {
        let (arn_type, name) = path.split_once('/').unwrap_or_default();
        self.arn(arn_type, name)
    }
}

/// Finds an entity by its ARN, or by the ARN, URI or image name of what it stands for. An entity
/// that a user created overrides a derived one.
async fn find_entity(
    api: &ApiContext,
    caller: &ApiCaller,
    reference: &str,
) -> Result<Option<Entity>> {
    let path = arn_path(reference);
    if let Some(entity) = created::find(api, path).await? {
        return Ok(Some(entity));
    }
    if automatic::is_automatic_path(path) {
        return automatic::find(api, caller, path).await;
    }
    recorded::find(api, caller, reference).await
}

/// Like [`find_entity`], but a missing entity is an error.
async fn require_entity(api: &ApiContext, caller: &ApiCaller, reference: &str) -> Result<Entity> {
    let entity = find_entity(api, caller, reference).await?;
    entity.ok_or_else(|| not_found("Lineage entity", reference))
}

pub(crate) const TRANSFORM_SUFFIX: &str = "-aws-transform-job";

/// Returns the trial component for a transform job. Transforms are not runs, so their components
/// exist only in the lineage.
pub(crate) async fn transform_component(
    api: &ApiContext,
    caller: &ApiCaller,
    arn: &str,
) -> Result<Option<Value>> {
    if !arn.contains(":transform-job/") {
        return Ok(None);
    }

    let Some(component) = recorded::find(api, caller, arn).await? else { return Ok(None) };
    let mut summary = component.describe(caller);
    summary.remove("TrialComponentType");
    summary.insert("TrialComponentSource".into(), json!({ "SourceArn": arn }));
    Ok(Some(summary.into()))
}

async fn list_entities(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
    lineage_type: LineageType,
) -> Result<Value> {
    let source = request["SourceUri"].as_str();
    let derived_entities = match source {
        Some(source) => automatic::with_source(api, caller, source).await?,
        None => automatic::newest_entities(api, caller).await?,
    };
    let created_entities = created::list(api, lineage_type, source).await?;

    // The created entities come last, so that they replace derived ones with the same ARN.
    let entities: BTreeMap<String, Entity> = (derived_entities.into_iter().chain(created_entities))
        .filter(|entity| entity.lineage_type == lineage_type)
        .map(|entity| (entity.key(), entity))
        .collect();

    let wanted_type = request[format!("{}Type", lineage_type.name())].as_str();
    let sorts_by_name = get_str(request, "SortBy") == "Name";
    let mut entries = Vec::new();
    for (key, entity) in entities {
        let created_at = entity.created_ms as f64 / 1e3;
        let has_type = wanted_type.is_none() || wanted_type == entity.entity_type.as_deref();
        if has_type && is_in_time_range(request, "Created", created_at)? {
            let name = entity.name.as_deref().filter(|_| sorts_by_name).unwrap_or_default();
            entries.push((format!("{name} {created_at:020.3} {key}"), entity.summary(caller)));
        }
    }

    let list_field = format!("{}Summaries", lineage_type.name());
    let is_ascending = request["SortOrder"] == "Ascending";
    paginate_entries(request, &list_field, entries, is_ascending, DEFAULT_PAGE_SIZE)
}
