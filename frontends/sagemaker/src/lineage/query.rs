//! Implements `QueryLineage`: a breadth-first search over derived and added associations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use client::lineage::Direction;
use serde_json::{Value, json};

use super::entity::{Anchor, Entity, LineageType, Link};
use super::{associations, automatic, created, find_entity, require_entity};
use crate::context::{ApiCaller, ApiContext};
use crate::error::{ApiError, Result};
use crate::values::{array_items, get_str, is_in_time_range, non_null_fields, paginate_entries};

const DEFAULT_DEPTH: u32 = 10;
const MAX_ENTITIES: usize = 1_000;

/// The entities and associations that a search has found, by their keys.
struct Search<'a> {
    api: &'a ApiContext,
    caller: &'a ApiCaller,
    entities: BTreeMap<String, Entity>,
    links: BTreeMap<(String, String), Link>,
}

/// An entity whose neighbours the search has yet to visit.
struct Visit {
    entity: Entity,
    remaining_depth: u32,
    /// Whether the entity's derived associations have been read already. They are read for a whole
    /// subgraph at once, because the writer of a URI depends on the reader through which the search
    /// has reached it.
    has_derived_links: bool,
}

impl Search<'_> {
    async fn walk(&mut self, start: &Entity, direction: Direction, depth: u32) -> Result<()> {
        let Self { api, caller, .. } = *self;
        let mut derived_links: BTreeMap<String, Vec<Link>> = BTreeMap::new();
        let mut seen = BTreeSet::from([start.key()]);
        let first_visit =
            Visit { entity: start.clone(), remaining_depth: depth, has_derived_links: false };
        let mut queue = VecDeque::from([first_visit]);

        while let Some(Visit { entity, remaining_depth, has_derived_links }) = queue.pop_front() {
            if remaining_depth == 0 {
                break;
            }

            if !has_derived_links {
                let graph =
                    automatic::traverse(api, caller, &entity, direction, remaining_depth).await?;
                if graph.is_truncated {
                    return Err(too_many_entities());
                }
                for link in graph.links {
                    derived_links.entry(link.ends(direction).0.key()).or_default().push(link);
                }
            }

            let derived = derived_links.remove(&entity.key()).unwrap_or_default();
            let added = associations::added_links(api, &entity.path, direction).await?;
            let links = (derived.into_iter().map(|link| (link, true)))
                .chain(added.into_iter().map(|link| (link, false)));

            for (link, is_derived) in links {
                let neighbour = link.ends(direction).1.clone();
                self.links.insert(link.key(), link);
                if !seen.insert(neighbour.key()) {
                    continue;
                }

                let neighbour = self.add_entity(neighbour, is_derived).await?;
                let is_from_group = matches!(entity.anchor, Anchor::ModelGroup(_));
                queue.push_back(Visit {
                    entity: neighbour,
                    remaining_depth: remaining_depth - 1,
                    has_derived_links: is_derived && !is_from_group,
                });
            }
        }
        Ok(())
    }

    /// Completes the entity at the end of an association, and adds it to the result.
    async fn add_entity(&mut self, mut entity: Entity, is_derived: bool) -> Result<Entity> {
        if self.entities.len() >= MAX_ENTITIES {
            return Err(too_many_entities());
        }

        if !is_derived {
            let found = find_entity(self.api, self.caller, &entity.arn(self.caller)).await;
            entity = unless_denied(found)?.unwrap_or(entity);
        } else if entity.lineage_type == LineageType::Artifact {
            // A user may have given properties to the artifact for this URI.
            let found = created::find(self.api, &entity.path).await;
            entity.fields.extend(unless_denied(found)?.into_iter().flat_map(|it| it.fields));
        }

        self.entities.insert(entity.key(), entity.clone());
        Ok(entity)
    }
}

/// Treats an entity that the caller may not read as absent.
fn unless_denied(lookup: Result<Option<Entity>>) -> Result<Option<Entity>> {
    lookup.or_else(|error| if error.is_temporary() { Err(error) } else { Ok(None) })
}

fn too_many_entities() -> ApiError {
    ApiError::new(
        "ResourceLimitExceeded",
        "This lineage has too many entities: use one Direction, or a smaller MaxDepth.",
    )
}

fn passes_filters(entity: &Entity, filters: &Value) -> Result<bool> {
    let is_allowed = |member: &str, value: Option<&str>| {
        let allowed_values = array_items(&filters[member]);
        allowed_values.is_empty() || allowed_values.iter().any(|it| it.as_str() == value)
    };

    // As in SageMaker, one matching property is enough.
    let wanted_properties = non_null_fields(filters["Properties"].clone());
    let properties = entity.fields.get("Properties").unwrap_or(&Value::Null);
    let has_property = wanted_properties.is_empty()
        || wanted_properties.iter().any(|(key, value)| properties[key] == *value);

    Ok(has_property
        && is_allowed("Types", entity.entity_type.as_deref())
        && is_allowed("LineageTypes", Some(entity.lineage_type.name()))
        && is_in_time_range(filters, "Created", entity.created_ms as f64 / 1e3)?
        && is_in_time_range(filters, "Modified", entity.modified_at())?)
}

pub(super) async fn query_lineage(
    api: &ApiContext,
    caller: &ApiCaller,
    request: &Value,
) -> Result<Value> {
    let Some(start_arn) = request["StartArns"][0].as_str() else {
        return Err(ApiError::validation("QueryLineage needs one name in StartArns"));
    };
    let directions: &[Direction] = match get_str(request, "Direction") {
        "Ascendants" => &[Direction::Up],
        "Descendants" => &[Direction::Down],
        _ => &[Direction::Up, Direction::Down],
    };
    let depth = request["MaxDepth"].as_u64().and_then(|depth| u32::try_from(depth).ok());

    let start = require_entity(api, caller, start_arn).await?;
    let entities = BTreeMap::from([(start.key(), start.clone())]);
    let mut search = Search { api, caller, entities, links: BTreeMap::new() };
    for direction in directions {
        search.walk(&start, *direction, depth.unwrap_or(DEFAULT_DEPTH)).await?;
    }

    let mut vertices = Vec::new();
    for entity in search.entities.values() {
        if passes_filters(entity, &request["Filters"])? {
            let vertex = non_null_fields(json!({
                "Arn": entity.arn(caller),
                "Type": entity.entity_type,
                "LineageType": entity.lineage_type.name(),
            }));
            vertices.push((entity.arn(caller), vertex.into()));
        }
    }

    // Default to a single page, because the SDK does not paginate this operation.
    let mut response = paginate_entries(request, "Vertices", vertices, true, u64::from(u32::MAX))?;
    let includes_edges = request["IncludeEdges"] == true && request["NextToken"].is_null();
    let edges = search.links.values().filter(|_| includes_edges).map(|link| {
        Value::from(non_null_fields(json!({
            "SourceArn": link.source.arn(caller),
            "DestinationArn": link.destination.arn(caller),
            "AssociationType": link.association_type,
        })))
    });
    response["Edges"] = edges.collect();
    Ok(response)
}
