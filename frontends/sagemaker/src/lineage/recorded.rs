//! Translates the cluster's own lineage. Runs and transforms are trial components, endpoints are
//! contexts, and data, images and models are artifacts.

use std::collections::BTreeMap;

use api::records::{KIND_ENDPOINT, KIND_MODEL};
use api::tracking::{KIND_LOGGED_MODEL, KIND_RUN, RUN_KINDS};
use client::lineage::{Direction, Lineage, Vertex};
use coordinator_core::kinds::links::LineageNode;
use serde_json::Value;

use super::TRANSFORM_SUFFIX;
use super::entity::{Anchor, Entity, LineageType, Link, arn_path};
use crate::context::{ApiCaller, ApiContext};
use crate::error::Result;
use crate::experiments::documents::none_if_not_found;
use crate::experiments::runs;
use crate::values::get_str;

const KIND_TRANSFORM: &str = "transform";
const ENDPOINT_SUFFIX: &str = "-aws-endpoint";

/// A part of the lineage graph.
#[derive(Default)]
pub(super) struct Graph {
    pub(super) entities: Vec<Entity>,
    pub(super) links: Vec<Link>,
    /// Whether entities were left out because of a limit.
    pub(super) is_truncated: bool,
}

impl Graph {
    pub(super) async fn from_lineage(
        api: &ApiContext,
        caller: &ApiCaller,
        lineage: Lineage,
    ) -> Result<Self> {
        let mut entities = BTreeMap::new();
        for vertex in &lineage.vertices {
            entities.insert(&vertex.key, to_entity(api, caller, vertex).await?);
        }

        // Two nodes have an edge for each role, such as a channel, but only one association.
        let mut pairs: Vec<_> = lineage.edges.iter().map(|edge| (&edge.from, &edge.to)).collect();
        pairs.dedup();
        let links = (pairs.into_iter())
            .filter_map(|(from, to)| Some(Link::derived(entities.get(from)?, entities.get(to)?)))
            .collect();

        let entities = entities.into_values().collect();
        Ok(Self { entities, links, is_truncated: lineage.is_truncated })
    }
}

pub(super) async fn to_entity(
    api: &ApiContext,
    caller: &ApiCaller,
    vertex: &Vertex,
) -> Result<Entity> {
    let Vertex { node, kind, id, created_ms, .. } = vertex;
    let named = |lineage_type, entity_type, name| {
        Entity::named(lineage_type, entity_type, name, *created_ms, Anchor::Node(node.clone()))
    };
    let artifact = |entity_type| {
        let artifact_id = node.artifact_id().unwrap_or_default();
        Entity { name: None, ..named(LineageType::Artifact, entity_type, artifact_id) }
            .with_source(id)
    };

    Ok(match node {
        LineageNode::Image(_) => artifact("Image"),
        LineageNode::Data(uri) if uri.ends_with("/model.tar.gz") => artifact("Model"),
        LineageNode::Data(_) => artifact("DataSet"),
        _ if RUN_KINDS.contains(&kind.as_str()) => {
            let run = none_if_not_found(api.client.run(&format!("@{id}")).await)?;
            let name = run.as_ref().map_or_else(|| id.clone(), runs::component_name);
            let is_processing = name.ends_with("-aws-processing-job");
            let entity_type = if is_processing { "ProcessingJob" } else { "TrainingJob" };
            named(LineageType::TrialComponent, entity_type, name)
        }
        _ if kind == KIND_TRANSFORM => {
            named(LineageType::TrialComponent, "TransformJob", format!("{id}{TRANSFORM_SUFFIX}"))
        }
        _ if kind == KIND_ENDPOINT => {
            named(LineageType::Context, "Endpoint", format!("{id}{ENDPOINT_SUFFIX}"))
                .with_source(&caller.arn(kind, id))
        }
        _ => record_artifact(caller, kind, id, *created_ms),
    })
}

/// Returns the artifact that stands for a record, such as a model or a monitor.
pub(super) fn record_artifact(caller: &ApiCaller, kind: &str, id: &str, created_ms: u64) -> Entity {
    let arn_type = if kind == KIND_MODEL { "model-package" } else { kind };
    let source = caller.arn(arn_type, &id.replace(':', "/"));
    let anchor = Anchor::Node(LineageNode::record(kind, id));
    let name = id.replace(':', "-");
    let entity_type = if [KIND_MODEL, KIND_LOGGED_MODEL].contains(&kind) { "Model" } else { kind };

    Entity {
        path: LineageType::Artifact.path(&format!("{kind}.{}", id.replace(':', "."))),
        ..Entity::named(LineageType::Artifact, entity_type, name, created_ms, anchor)
    }
    .with_source(&source)
}

/// Returns the node for a data URI or an image name.
pub(super) fn node_for_uri(uri: &str) -> LineageNode {
    let is_data = uri.contains("://") || uri.starts_with('/');
    if is_data { LineageNode::data(uri) } else { LineageNode::Image(uri.to_owned()) }
}

/// Resolves an ARN, data URI or image name to a lineage node.
async fn resolve_node(api: &ApiContext, reference: &str) -> Result<Option<LineageNode>> {
    if !reference.starts_with("arn:") {
        return Ok(Some(node_for_uri(reference)));
    }

    let component_name = runs::component_name_from_arn(reference);
    if let Some(name) = component_name.filter(|name| !name.ends_with(TRANSFORM_SUFFIX)) {
        let run = none_if_not_found(runs::find(api, &name).await)?;
        return Ok(run.map(|run| LineageNode::record(KIND_RUN, run.id)));
    }

    let path = arn_path(reference).to_lowercase();
    let (arn_type, id) = path.split_once('/').unwrap_or_default();
    Ok(match (arn_type, id.split_once('.')) {
        ("artifact", Some((kind, id))) => coordinator_core::kinds::by_name(kind)
            .map(|_| LineageNode::record(kind, id.replace('.', ":"))),
        ("artifact", None) => api.client.find_node_by_hash(id).await?.map(|vertex| vertex.node),
        ("model-package", _) => Some(LineageNode::record(KIND_MODEL, id.replace('/', ":"))),
        ("model", _) => {
            let record = none_if_not_found(api.client.get::<Value>(KIND_MODEL, id).await)?;
            record.map(|(_, model)| LineageNode::record(KIND_MODEL, get_str(&model, "id")))
        }
        ("endpoint" | "context", _) => {
            let endpoint = id.strip_suffix(ENDPOINT_SUFFIX).unwrap_or(id);
            // A context's name can be longer than an endpoint's, and contain underscores.
            endpoint.parse::<api::Name>().ok().map(|name| LineageNode::record(KIND_ENDPOINT, name))
        }
        ("transform-job" | "experiment-trial-component", _) => Some(LineageNode::record(
            KIND_TRANSFORM,
            id.strip_suffix(TRANSFORM_SUFFIX).unwrap_or(id),
        )),
        _ => None,
    })
}

/// Finds the entity for an ARN, data URI or image name.
pub(super) async fn find(
    api: &ApiContext,
    caller: &ApiCaller,
    reference: &str,
) -> Result<Option<Entity>> {
    let Some(node) = resolve_node(api, reference).await? else { return Ok(None) };

    // Data, an image or a deleted record exists as long as a record refers to it.
    let mut lineage = api.client.lineage(&node, &[], 0).await?;
    if lineage.vertices.iter().all(|vertex| vertex.state.is_none()) {
        lineage = api.client.lineage(&node, &[Direction::Up, Direction::Down], 1).await?;
        if lineage.edges.is_empty() {
            return Ok(None);
        }
    }

    let Some(vertex) = lineage.vertices.first() else { return Ok(None) };
    to_entity(api, caller, vertex).await.map(Some)
}
