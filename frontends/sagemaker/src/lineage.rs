//! SageMaker's view of the cluster's lineage. Runs and transforms are trial components, endpoints are contexts, and data,
//! images and models are artifacts.

use std::collections::BTreeMap;

use api::records::{KIND_ENDPOINT, KIND_MODEL};
use api::tracking::{KIND_RUN, RUN_KINDS};
use client::lineage::{Direction, Lineage, Vertex};
use coordinator_core::kinds::links::LineageNode;
use serde_json::{Map, Value, json};

use crate::context::{ApiCaller, ApiContext, OperationCall};
use crate::error::{ApiError, Result};
use crate::experiments::documents::none_if_not_found;
use crate::experiments::{artifacts, runs};
use crate::values::{get_str, get_timestamp, non_null_fields, paginate_entries, to_epoch_seconds};

/// The operations that [`handle_operation`] supports.
pub(crate) const OPERATIONS: [&str; 4] =
    ["DescribeContext", "ListArtifacts", "ListContexts", "QueryLineage"];
/// A list request without a URI or ARN searches only the newest records, up to this many.
const MAX_LISTED_RECORDS: u32 = 1_000;
const KIND_TRANSFORM: &str = "transform";
/// Name suffixes for endpoint contexts and, below, for transform trial components.
const ENDPOINT_SUFFIX: &str = "-aws-endpoint";
pub(crate) const TRANSFORM_SUFFIX: &str = "-aws-transform-job";

/// A lineage node in SageMaker's terms.
struct LineageEntity {
    /// `Artifact`, `Context` or `TrialComponent`.
    lineage_type: &'static str,
    /// The specific type, such as `DataSet`.
    entity_type: &'static str,
    arn: String,
    name: Option<String>,
    source: String,
    created_ms: u64,
}

impl LineageEntity {
    async fn from_vertex(api: &ApiContext, caller: &ApiCaller, vertex: &Vertex) -> Result<Self> {
        let kind = vertex.kind.as_str();
        let id = vertex.id.as_str();
        let (lineage_type, entity_type, name, source) = match &vertex.node {
            LineageNode::Image(_) => ("Artifact", "Image", None, id.to_owned()),
            LineageNode::Data(_) if id.ends_with("/model.tar.gz") => {
                ("Artifact", "Model", None, id.into())
            }
            LineageNode::Data(_) => ("Artifact", "DataSet", None, id.to_owned()),
            _ if RUN_KINDS.contains(&kind) => {
                let run = none_if_not_found(api.client.run(&format!("@{id}")).await)?;
                let name = run.as_ref().map_or_else(|| id.to_owned(), runs::component_name);
                let is_processing = name.ends_with("-aws-processing-job");
                let entity_type = if is_processing { "ProcessingJob" } else { "TrainingJob" };
                ("TrialComponent", entity_type, Some(name), String::new())
            }
            _ if kind == KIND_TRANSFORM => (
                "TrialComponent",
                "TransformJob",
                Some(format!("{id}{TRANSFORM_SUFFIX}")),
                String::new(),
            ),
            _ if kind == KIND_ENDPOINT => (
                "Context",
                "Endpoint",
                Some(format!("{id}{ENDPOINT_SUFFIX}")),
                caller.arn(kind, id),
            ),
            _ => {
                let resource_type = if kind == KIND_MODEL { "model-package" } else { kind };
                let source = caller.arn(resource_type, &id.replace(':', "/"));
                ("Artifact", "Model", Some(id.replace(':', "-")), source)
            }
        };

        let arn = match (lineage_type, name.as_deref().unwrap_or_default()) {
            ("TrialComponent", name) => caller.arn("experiment-trial-component", name),
            ("Context", name) => caller.arn("context", name),
            _ => {
                let record_artifact_id = || format!("{kind}.{}", id.replace(':', "."));
                caller
                    .arn("artifact", &vertex.node.artifact_id().unwrap_or_else(record_artifact_id))
            }
        };
        Ok(Self { lineage_type, entity_type, arn, name, source, created_ms: vertex.created_ms })
    }

    /// Returns the fields for an artifact or context in list and describe responses.
    fn summary(&self) -> Map<String, Value> {
        let lineage_type = self.lineage_type;
        non_null_fields(json!({
            format!("{lineage_type}Arn"): self.arn,
            format!("{lineage_type}Name"): self.name,
            format!("{lineage_type}Type"): self.entity_type,
            "Source": { "SourceUri": self.source },
            "CreationTime": to_epoch_seconds(self.created_ms),
            "LastModifiedTime": to_epoch_seconds(self.created_ms),
        }))
    }
}

/// Resolves an ARN, data URI or image name to a lineage node.
async fn resolve_node(api: &ApiContext, name: &str) -> Result<Option<LineageNode>> {
    if !name.starts_with("arn:") {
        let is_data = name.contains("://") || name.starts_with('/');
        return Ok(Some(if is_data {
            LineageNode::data(name)
        } else {
            LineageNode::Image(name.to_owned())
        }));
    }

    if let Some(run_name) =
        runs::component_name_from_arn(name).filter(|it| !it.ends_with(TRANSFORM_SUFFIX))
    {
        let run = none_if_not_found(runs::find(api, &run_name).await)?;
        return Ok(run.map(|run| LineageNode::record(KIND_RUN, run.id)));
    }

    let resource_path = name.splitn(6, ':').last().unwrap_or_default().to_lowercase();
    let (resource_type, id) = resource_path.split_once('/').unwrap_or_default();
    Ok(match (resource_type, id.split_once('.')) {
        ("artifact", Some((kind, id))) => coordinator_core::kinds::by_name(kind)
            .map(|_| LineageNode::record(kind, id.replace('.', ":"))),
        ("artifact", None) => api.client.find_node_by_hash(id).await?.map(|vertex| vertex.node),
        ("model-package", _) => Some(LineageNode::record(KIND_MODEL, id.replace('/', ":"))),
        ("model", _) => {
            let record = none_if_not_found(api.client.get::<Value>(KIND_MODEL, id).await)?;
            record.map(|(_, model)| LineageNode::record(KIND_MODEL, get_str(&model, "id")))
        }
        ("endpoint" | "context", _) => {
            Some(LineageNode::record(KIND_ENDPOINT, id.strip_suffix(ENDPOINT_SUFFIX).unwrap_or(id)))
        }
        ("transform-job" | "experiment-trial-component", _) => Some(LineageNode::record(
            KIND_TRANSFORM,
            id.strip_suffix(TRANSFORM_SUFFIX).unwrap_or(id),
        )),
        _ => None,
    })
}

/// The result of a lineage traversal, with a SageMaker entity for each vertex key.
struct LineageGraph {
    lineage: Lineage,
    entities: BTreeMap<String, LineageEntity>,
}

impl LineageGraph {
    /// Traverses the lineage from `name`. Returns `None` if the name is unknown.
    async fn traverse(
        api: &ApiContext,
        caller: &ApiCaller,
        name: &str,
        directions: &[Direction],
        depth: u32,
    ) -> Result<Option<Self>> {
        let Some(start) = resolve_node(api, name).await? else { return Ok(None) };
        let mut lineage = api.client.lineage(&start, directions, depth).await?;
        // The traversal found neither edges nor a record. The node still exists if it has an edge
        // in either direction, so check for one, and keep only the start vertex.
        if lineage.edges.is_empty() && lineage.vertices.iter().all(|it| it.state.is_none()) {
            lineage = api.client.lineage(&start, BOTH_DIRECTIONS, 1).await?;
            if std::mem::take(&mut lineage.edges).is_empty() {
                return Ok(None);
            }
            lineage.vertices.truncate(1);
        }

        Self::from_lineage(api, caller, lineage).await.map(Some)
    }

    async fn from_lineage(api: &ApiContext, caller: &ApiCaller, lineage: Lineage) -> Result<Self> {
        let mut entities = BTreeMap::new();
        for vertex in &lineage.vertices {
            entities
                .insert(vertex.key.clone(), LineageEntity::from_vertex(api, caller, vertex).await?);
        }
        Ok(Self { lineage, entities })
    }

    fn start_entity(&self) -> Option<&LineageEntity> {
        self.entities.get(&self.lineage.vertices.first()?.key)
    }

    /// Returns one association for each linked pair of entities.
    fn associations(&self) -> Vec<(&LineageEntity, &LineageEntity, &'static str)> {
        let mut pairs: Vec<_> = self.lineage.edges.iter().map(|it| (&it.from, &it.to)).collect();
        pairs.dedup();

        let to_association = |(from, to)| {
            let from: &LineageEntity = self.entities.get(from)?;
            let to: &LineageEntity = self.entities.get(to)?;
            let association_type = match (from.lineage_type, to.lineage_type) {
                ("TrialComponent", _) => "Produced",
                (_, "Context") => "AssociatedWith",
                _ => "ContributedTo",
            };
            Some((from, to, association_type))
        };
        pairs.into_iter().filter_map(to_association).collect()
    }
}

const BOTH_DIRECTIONS: &[Direction] = &[Direction::Up, Direction::Down];

/// Describes an automatically recorded artifact or context.
pub(crate) async fn describe_entity(
    api: &ApiContext,
    caller: &ApiCaller,
    name: &str,
) -> Result<Option<Map<String, Value>>> {
    let graph = LineageGraph::traverse(api, caller, name, &[], 0).await?;
    Ok(graph.as_ref().and_then(LineageGraph::start_entity).map(LineageEntity::summary))
}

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

    let description = describe_entity(api, caller, arn).await?;
    Ok(description.map(|mut summary| {
        summary.retain(|field, _| !["Source", "TrialComponentType"].contains(&field.as_str()));
        summary.insert("TrialComponentSource".into(), json!({ "SourceArn": arn }));
        summary.into()
    }))
}

/// Returns an entity's recorded associations in one direction, in `ListAssociations` format.
/// Without an ARN, returns the associations of the newest records.
pub(crate) async fn list_associations(
    api: &ApiContext,
    caller: &ApiCaller,
    arn: Option<&str>,
    direction: Direction,
) -> Result<Option<Vec<Value>>> {
    let summary = |(from, to, association_type): (&LineageEntity, &LineageEntity, &str)| {
        Value::from(non_null_fields(json!({
            "SourceArn": from.arn, "SourceName": from.name, "SourceType": from.entity_type,
            "DestinationArn": to.arn, "DestinationName": to.name, "DestinationType": to.entity_type,
            "AssociationType": association_type,
            "CreationTime": to_epoch_seconds(from.created_ms.max(to.created_ms)),
        })))
    };

    let graph = match arn {
        Some(arn) => LineageGraph::traverse(api, caller, arn, &[direction], 1).await?,
        None => {
            let recent_lineage = api.client.newest_lineage(MAX_LISTED_RECORDS).await?;
            Some(LineageGraph::from_lineage(api, caller, recent_lineage).await?)
        }
    };
    Ok(graph.map(|graph| graph.associations().into_iter().map(summary).collect()))
}

/// Returns whether a timestamp in seconds lies between the request's `{prefix}After` and
/// `{prefix}Before`.
pub(crate) fn is_in_time_range(request: &Value, prefix: &str, timestamp: f64) -> Result<bool> {
    let limit = |side: &str| get_timestamp(request, &format!("{prefix}{side}"));
    Ok(limit("After")?.is_none_or(|it| timestamp > it)
        && limit("Before")?.is_none_or(|it| timestamp < it))
}

pub(crate) async fn handle_operation(
    OperationCall { api, caller, operation, request }: OperationCall<'_>,
) -> Result<Value> {
    match operation {
        "QueryLineage" => query_lineage(api, caller, request).await,
        "ListArtifacts" => list_entities(api, caller, request, "Artifact").await,
        "ListContexts" => list_entities(api, caller, request, "Context").await,
        // `DescribeContext`.
        _ => {
            let name = get_str(request, "ContextName");
            let arn =
                if name.starts_with("arn:") { name.into() } else { caller.arn("context", name) };
            describe_entity(api, caller, &arn)
                .await?
                .map(Value::from)
                .ok_or_else(|| not_found(name))
        }
    }
}

fn not_found(name: &str) -> ApiError {
    ApiError::new("ResourceNotFound", format!("No lineage entity is named '{name}'."))
}

async fn list_entities(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
    lineage_type: &str,
) -> Result<Value> {
    let source = request["SourceUri"].as_str();
    let arn_field = format!("{lineage_type}Arn");
    let mut summaries = Vec::new();
    match source {
        Some(source) => summaries.extend(describe_entity(api, caller, source).await?),
        None => {
            let nodes = api.client.newest_lineage(MAX_LISTED_RECORDS).await?.vertices;
            for vertex in nodes.iter().filter(|it| !RUN_KINDS.contains(&it.kind.as_str())) {
                summaries.push(LineageEntity::from_vertex(api, caller, vertex).await?.summary());
            }
        }
    }

    // A user-created artifact overrides the recorded one for the same URI.
    summaries.extend(artifacts::list_user_artifacts(api, caller, source).await?);
    let by_arn = |it: Map<String, Value>| Some((it.get(&arn_field)?.to_string(), Value::from(it)));
    let summaries: BTreeMap<_, _> = summaries.into_iter().filter_map(by_arn).collect();

    let type_field = format!("{lineage_type}Type");
    let mut entries = Vec::new();
    for (arn, summary) in summaries {
        let created_at = summary["CreationTime"].as_f64().unwrap_or_default();
        if is_in_time_range(request, "Created", created_at)?
            && (request[&type_field].is_null() || request[&type_field] == summary[&type_field])
        {
            let sort_name =
                if request["SortBy"] == "Name" { get_str(&summary, "ContextName") } else { "" };
            entries.push((format!("{sort_name} {created_at:020.3} {arn}"), summary));
        }
    }

    paginate_entries(
        request,
        &format!("{lineage_type}Summaries"),
        entries,
        request["SortOrder"] == "Ascending",
        // The default page size.
        10,
    )
}

async fn query_lineage(api: &ApiContext, caller: &ApiCaller, request: &Value) -> Result<Value> {
    let Some(start) = request["StartArns"][0].as_str() else {
        return Err(ApiError::validation("QueryLineage needs one name in StartArns"));
    };

    let directions = match get_str(request, "Direction") {
        "Ascendants" => &[Direction::Up],
        "Descendants" => &[Direction::Down],
        _ => BOTH_DIRECTIONS,
    };
    let depth = request["MaxDepth"].as_u64().and_then(|it| u32::try_from(it).ok()).unwrap_or(10);

    let graph = LineageGraph::traverse(api, caller, start, directions, depth).await?;
    let graph = graph.ok_or_else(|| not_found(start))?;
    if graph.lineage.is_truncated {
        return Err(ApiError::new(
            "ResourceLimitExceeded",
            "This lineage has too many entities: use one Direction, or a smaller MaxDepth.",
        ));
    }

    let filters = &request["Filters"];
    let passes_filter = |field: &str, value: &str| {
        filters[field].as_array().is_none_or(|allowed_values| {
            allowed_values.is_empty() || allowed_values.iter().any(|it| it == value)
        })
    };
    // Entities have no properties here, so a property filter matches nothing.
    let has_properties = filters["Properties"].as_object().is_some_and(|it| !it.is_empty());

    let mut vertices = Vec::new();
    for LineageEntity { lineage_type, entity_type, arn, created_ms, .. } in graph.entities.values()
    {
        let timestamp = *created_ms as f64 / 1e3;
        if passes_filter("Types", entity_type)
            && passes_filter("LineageTypes", lineage_type)
            && !has_properties
            && is_in_time_range(filters, "Created", timestamp)?
            && is_in_time_range(filters, "Modified", timestamp)?
        {
            vertices.push((
                arn.clone(),
                json!({ "Arn": arn, "Type": entity_type, "LineageType": lineage_type }),
            ));
        }
    }

    // Default to a single page, because the SDK does not paginate this operation.
    let mut response = paginate_entries(request, "Vertices", vertices, true, u64::from(u32::MAX))?;
    let include_edges = request["IncludeEdges"] == true && request["NextToken"].is_null();
    let edges = graph.associations().into_iter().filter(|_| include_edges).map(|(from, to, association_type)| {
        json!({ "SourceArn": from.arn, "DestinationArn": to.arn, "AssociationType": association_type })
    });
    response["Edges"] = edges.collect();
    Ok(response)
}
