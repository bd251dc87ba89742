//! SageMaker's view of the cluster's lineage. Runs and transforms are trial components, endpoints are contexts, and data,
//! images and models are artifacts.

use std::collections::BTreeMap;

use api::records::{KIND_ENDPOINT, KIND_MODEL};
use api::tracking::{KIND_RUN, RUN_KINDS};
use client::lineage::{Direction, Lineage, Vertex};
use coordinator_core::kinds::links::Node;
use serde_json::{Map, Value, json};

use crate::context::{Api, Call, Caller};
use crate::error::{ApiError, Result};
use crate::experiments::documents::optional;
use crate::experiments::{artifacts, runs};
use crate::values::{cut, present, seconds, text, time};

/// The operations that [`answer`] knows.
pub(crate) const OPERATIONS: [&str; 4] =
    ["DescribeContext", "ListArtifacts", "ListContexts", "QueryLineage"];
/// Lists without an address or an ARN have what so many of the newest records name.
const LISTED_RECORDS: u32 = 1_000;
const KIND_TRANSFORM: &str = "transform";
/// How the names of contexts and of the components of transforms end.
const ENDPOINT: &str = "-aws-endpoint";
pub(crate) const TRANSFORM: &str = "-aws-transform-job";

/// A node as this API names it.
struct Entity {
    /// `Artifact`, `Context` or `TrialComponent`.
    class: &'static str,
    /// Such as `DataSet`.
    sort: &'static str,
    arn: String,
    name: Option<String>,
    source: String,
    created_ms: u64,
}

impl Entity {
    async fn of(api: &Api, caller: &Caller, vertex: &Vertex) -> Result<Self> {
        let (kind, id) = (vertex.kind.as_str(), vertex.id.as_str());
        let (class, sort, name, source) = match &vertex.node {
            Node::Image(_) => ("Artifact", "Image", None, id.to_owned()),
            Node::Data(_) if id.ends_with("/model.tar.gz") => {
                ("Artifact", "Model", None, id.into())
            }
            Node::Data(_) => ("Artifact", "DataSet", None, id.to_owned()),
            _ if RUN_KINDS.contains(&kind) => {
                let run = optional(api.client.run(&format!("@{id}")).await)?;
                let name = run.as_ref().map_or_else(|| id.to_owned(), runs::name);
                let is_processing = name.ends_with("-aws-processing-job");
                let sort = if is_processing { "ProcessingJob" } else { "TrainingJob" };
                ("TrialComponent", sort, Some(name), String::new())
            }
            _ if kind == KIND_TRANSFORM => {
                ("TrialComponent", "TransformJob", Some(format!("{id}{TRANSFORM}")), String::new())
            }
            _ if kind == KIND_ENDPOINT => {
                ("Context", "Endpoint", Some(format!("{id}{ENDPOINT}")), caller.arn(kind, id))
            }
            _ => {
                let resource = if kind == KIND_MODEL { "model-package" } else { kind };
                let source = caller.arn(resource, &id.replace(':', "/"));
                ("Artifact", "Model", Some(id.replace(':', "-")), source)
            }
        };
        let arn = match (class, name.as_deref().unwrap_or_default()) {
            ("TrialComponent", name) => caller.arn("experiment-trial-component", name),
            ("Context", name) => caller.arn("context", name),
            _ => {
                let of_record = || format!("{kind}.{}", id.replace(':', "."));
                caller.arn("artifact", &vertex.node.hash().unwrap_or_else(of_record))
            }
        };
        Ok(Self { class, sort, arn, name, source, created_ms: vertex.created_ms })
    }

    /// What lists and `Describe…` say about an artifact or a context.
    fn summary(&self) -> Map<String, Value> {
        let class = self.class;
        present(json!({
            format!("{class}Arn"): self.arn,
            format!("{class}Name"): self.name,
            format!("{class}Type"): self.sort,
            "Source": { "SourceUri": self.source },
            "CreationTime": seconds(self.created_ms),
            "LastModifiedTime": seconds(self.created_ms),
        }))
    }
}

/// The node that the name of a resource or an address means.
async fn node(api: &Api, name: &str) -> Result<Option<Node>> {
    if !name.starts_with("arn:") {
        let is_data = name.contains("://") || name.starts_with('/');
        return Ok(Some(if is_data { Node::data(name) } else { Node::Image(name.to_owned()) }));
    }
    if let Some(of_run) = runs::name_in(name).filter(|it| !it.ends_with(TRANSFORM)) {
        let run = optional(runs::find(api, &of_run).await)?;
        return Ok(run.map(|run| Node::record(KIND_RUN, run.id)));
    }
    let last = name.splitn(6, ':').last().unwrap_or_default().to_lowercase();
    let (resource, id) = last.split_once('/').unwrap_or_default();
    Ok(match (resource, id.split_once('.')) {
        ("artifact", Some((kind, id))) => {
            coordinator_core::kinds::named(kind).map(|_| Node::record(kind, id.replace('.', ":")))
        }
        ("artifact", None) => api.client.node_of_hash(id).await?.map(|found| found.node),
        ("model-package", _) => Some(Node::record(KIND_MODEL, id.replace('/', ":"))),
        ("model", _) => {
            let found = optional(api.client.get::<Value>(KIND_MODEL, id).await)?;
            found.map(|(_, model)| Node::record(KIND_MODEL, text(&model, "id")))
        }
        ("endpoint" | "context", _) => {
            Some(Node::record(KIND_ENDPOINT, id.strip_suffix(ENDPOINT).unwrap_or(id)))
        }
        ("transform-job" | "experiment-trial-component", _) => {
            Some(Node::record(KIND_TRANSFORM, id.strip_suffix(TRANSFORM).unwrap_or(id)))
        }
        _ => None,
    })
}

/// A walk with the entities of its vertices, by their keys.
struct Found {
    lineage: Lineage,
    entities: BTreeMap<String, Entity>,
}

impl Found {
    /// `None`: the cluster knows nothing of this name.
    async fn from(
        api: &Api,
        caller: &Caller,
        name: &str,
        directions: &[Direction],
        depth: u32,
    ) -> Result<Option<Self>> {
        let Some(start) = node(api, name).await? else { return Ok(None) };
        let mut lineage = api.client.lineage(&start, directions, depth).await?;
        if lineage.edges.is_empty() && lineage.vertices.iter().all(|it| it.state.is_none()) {
            lineage = api.client.lineage(&start, BOTH, 1).await?;
            if std::mem::take(&mut lineage.edges).is_empty() {
                return Ok(None);
            }
            lineage.vertices.truncate(1);
        }
        Self::of(api, caller, lineage).await.map(Some)
    }

    async fn of(api: &Api, caller: &Caller, lineage: Lineage) -> Result<Self> {
        let mut entities = BTreeMap::new();
        for vertex in &lineage.vertices {
            entities.insert(vertex.key.clone(), Entity::of(api, caller, vertex).await?);
        }
        Ok(Self { lineage, entities })
    }

    fn start(&self) -> Option<&Entity> {
        self.entities.get(&self.lineage.vertices.first()?.key)
    }

    /// One association for each pair that is linked.
    fn associations(&self) -> Vec<(&Entity, &Entity, &'static str)> {
        let mut pairs: Vec<_> = self.lineage.edges.iter().map(|it| (&it.from, &it.to)).collect();
        pairs.dedup();
        let one = |(from, to)| {
            let (from, to): (&Entity, &Entity) = (self.entities.get(from)?, self.entities.get(to)?);
            let sort = match (from.class, to.class) {
                ("TrialComponent", _) => "Produced",
                (_, "Context") => "AssociatedWith",
                _ => "ContributedTo",
            };
            Some((from, to, sort))
        };
        pairs.into_iter().filter_map(one).collect()
    }
}

const BOTH: &[Direction] = &[Direction::Up, Direction::Down];

/// What `Describe…` says about a recorded artifact or context.
pub(crate) async fn describe(
    api: &Api,
    caller: &Caller,
    name: &str,
) -> Result<Option<Map<String, Value>>> {
    let found = Found::from(api, caller, name, &[], 0).await?;
    Ok(found.as_ref().and_then(Found::start).map(Entity::summary))
}

/// The component of a transform, which is no run, and is only known to the lineage.
pub(crate) async fn of_transform(api: &Api, caller: &Caller, arn: &str) -> Result<Option<Value>> {
    if !arn.contains(":transform-job/") {
        return Ok(None);
    }
    let found = describe(api, caller, arn).await?;
    Ok(found.map(|mut summary| {
        summary.retain(|member, _| !["Source", "TrialComponentType"].contains(&member.as_str()));
        summary.insert("TrialComponentSource".into(), json!({ "SourceArn": arn }));
        summary.into()
    }))
}

/// The recorded associations on one side of an entity, or else those of the newest records, as `ListAssociations` has them.
pub(crate) async fn associations(
    api: &Api,
    caller: &Caller,
    arn: Option<&str>,
    direction: Direction,
) -> Result<Option<Vec<Value>>> {
    let summary = |(from, to, sort): (&Entity, &Entity, &str)| {
        Value::from(present(json!({
            "SourceArn": from.arn, "SourceName": from.name, "SourceType": from.sort,
            "DestinationArn": to.arn, "DestinationName": to.name, "DestinationType": to.sort,
            "AssociationType": sort,
            "CreationTime": seconds(from.created_ms.max(to.created_ms)),
        })))
    };
    let found = match arn {
        Some(arn) => Found::from(api, caller, arn, &[direction], 1).await?,
        None => {
            let newest = api.client.newest_lineage(LISTED_RECORDS).await?;
            Some(Found::of(api, caller, newest).await?)
        }
    };
    Ok(found.map(|found| found.associations().into_iter().map(summary).collect()))
}

/// Whether a time in seconds is within the limits `{prefix}After` and `{prefix}Before` of a request.
pub(crate) fn is_within(request: &Value, prefix: &str, at: f64) -> Result<bool> {
    let limit = |side: &str| time(request, &format!("{prefix}{side}"));
    Ok(limit("After")?.is_none_or(|it| at > it) && limit("Before")?.is_none_or(|it| at < it))
}

pub(crate) async fn answer(Call { api, caller, operation, request }: Call<'_>) -> Result<Value> {
    match operation {
        "QueryLineage" => query(api, caller, request).await,
        "ListArtifacts" => list(api, caller, request, "Artifact").await,
        "ListContexts" => list(api, caller, request, "Context").await,
        _ => {
            let name = text(request, "ContextName");
            let arn =
                if name.starts_with("arn:") { name.into() } else { caller.arn("context", name) };
            describe(api, caller, &arn).await?.map(Value::from).ok_or_else(|| missing(name))
        }
    }
}

fn missing(name: &str) -> ApiError {
    ApiError::new("ResourceNotFound", format!("The lineage has nothing with the name '{name}'."))
}

async fn list(api: &Api, caller: &Caller, request: &Value, class: &str) -> Result<Value> {
    let (source, arn) = (request["SourceUri"].as_str(), format!("{class}Arn"));
    let mut summaries = Vec::new();
    match source {
        Some(source) => summaries.extend(describe(api, caller, source).await?),
        None => {
            let nodes = api.client.newest_lineage(LISTED_RECORDS).await?.vertices;
            for vertex in nodes.iter().filter(|it| !RUN_KINDS.contains(&it.kind.as_str())) {
                summaries.push(Entity::of(api, caller, vertex).await?.summary());
            }
        }
    }
    // What a user has said about an address replaces what was recorded.
    summaries.extend(artifacts::created(api, caller, source).await?);
    let by_arn = |it: Map<String, Value>| Some((it.get(&arn)?.to_string(), Value::from(it)));
    let summaries: BTreeMap<_, _> = summaries.into_iter().filter_map(by_arn).collect();
    let (sort, mut all) = (format!("{class}Type"), Vec::new());
    for (arn, summary) in summaries {
        let created = summary["CreationTime"].as_f64().unwrap_or_default();
        if is_within(request, "Created", created)?
            && (request[&sort].is_null() || request[&sort] == summary[&sort])
        {
            let first =
                if request["SortBy"] == "Name" { text(&summary, "ContextName") } else { "" };
            all.push((format!("{first} {created:020.3} {arn}"), summary));
        }
    }
    cut(request, &format!("{class}Summaries"), all, request["SortOrder"] == "Ascending", 10)
}

async fn query(api: &Api, caller: &Caller, request: &Value) -> Result<Value> {
    let Some(start) = request["StartArns"][0].as_str() else {
        return Err(ApiError::validation("QueryLineage needs one name in StartArns"));
    };
    let directions = match text(request, "Direction") {
        "Ascendants" => &[Direction::Up],
        "Descendants" => &[Direction::Down],
        _ => BOTH,
    };
    let depth = request["MaxDepth"].as_u64().and_then(|it| u32::try_from(it).ok()).unwrap_or(10);
    let found = Found::from(api, caller, start, directions, depth).await?;
    let found = found.ok_or_else(|| missing(start))?;
    if found.lineage.is_cut {
        return Err(ApiError::new(
            "ResourceLimitExceeded",
            "This lineage has too many entities: use one Direction, or a smaller MaxDepth.",
        ));
    }
    let filters = &request["Filters"];
    let allows = |member: &str, value: &str| {
        filters[member]
            .as_array()
            .is_none_or(|all| all.is_empty() || all.iter().any(|it| it == value))
    };
    let has_properties = filters["Properties"].as_object().is_some_and(|it| !it.is_empty());
    let mut all = Vec::new();
    for Entity { class, sort, arn, created_ms, .. } in found.entities.values() {
        let at = *created_ms as f64 / 1e3;
        if allows("Types", sort)
            && allows("LineageTypes", class)
            && !has_properties
            && is_within(filters, "Created", at)?
            && is_within(filters, "Modified", at)?
        {
            all.push((arn.clone(), json!({ "Arn": arn, "Type": sort, "LineageType": class })));
        }
    }
    // The SDK asks for no further pages.
    let mut reply = cut(request, "Vertices", all, true, u64::from(u32::MAX))?;
    let has_edges = request["IncludeEdges"] == true && request["NextToken"].is_null();
    let edges = found.associations().into_iter().filter(|_| has_edges).map(|(from, to, sort)| {
        json!({ "SourceArn": from.arn, "DestinationArn": to.arn, "AssociationType": sort })
    });
    reply["Edges"] = edges.collect();
    Ok(reply)
}
