//! Builds lineage graphs by following the links between records: from data through jobs and models
//! to endpoints, or the reverse.
//!
//! A URI can be overwritten many times, so a record that reads it is linked to the last records
//! that wrote it before the read started.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use api::protocol::query::{Condition, Operator, Query};
use api::records::{KIND_MODEL, Phase, RecordRef};
use api::tracking::{KIND_RUN, RUN_KINDS};
use coordinator_core::kinds::links::{
    INPUTS_FIELD, LineageLink, LineageLinks, LineageNode, OUTPUTS_FIELD,
};
use coordinator_core::kinds::{self, KINDS};
use serde::Serialize;
use serde_json::json;

use crate::client::ClusterClient;
use crate::entry::ListEntry;
use crate::error::{Optional, Result};

/// A traversal stops adding vertices at this count.
pub const MAX_VERTICES: usize = 300;
/// The maximum number of records followed from one node, newest first.
const MAX_NEIGHBOURS: u32 = 100;

/// Which way links are followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Towards a node's sources.
    Up,
    /// Towards the results derived from a node.
    Down,
}

/// A node in the lineage graph, with its metadata.
#[derive(Clone, Debug, Serialize)]
pub struct Vertex {
    /// The node.
    #[serde(skip)]
    pub node: LineageNode,
    /// The key by which edges refer to this vertex.
    pub key: String,
    /// `data`, `image`, or the record's kind.
    pub kind: String,
    /// The record's id, the data's URI, or the image's name.
    pub id: String,
    /// The record's state.
    pub state: Option<Phase>,
    /// Whether the record no longer exists.
    pub is_deleted: bool,
    /// When the record was created, or when the data was first seen.
    pub created_ms: u64,
    /// The record that started this one, such as a pipeline run.
    pub parent: Option<RecordRef>,
}

/// A link between two nodes, in the direction in which data flow.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Edge {
    /// The key of the source.
    pub from: String,
    /// The key of the result.
    pub to: String,
    /// The role, such as the name of a channel.
    pub label: String,
    /// The digest of the data when they were read.
    pub digest: Option<String>,
}

/// A lineage graph.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Lineage {
    /// The start vertex, followed by the others, nearest first.
    pub vertices: Vec<Vertex>,
    /// The edges, all of which connect two of `vertices`.
    pub edges: BTreeSet<Edge>,
    /// Whether nodes were omitted because of a traversal limit.
    #[serde(rename = "is_cut")]
    pub is_truncated: bool,
}

impl Lineage {
    /// Returns the vertex with this key.
    pub fn vertex(&self, key: &str) -> Option<&Vertex> {
        self.vertices.iter().find(|vertex| vertex.key == key)
    }
}

/// A record with its links.
struct LinkedRecord {
    vertex: Vertex,
    links: LineageLinks,
    ended_ms: Option<u64>,
}

impl LinkedRecord {
    fn from_entry(ListEntry { kind, envelope, row, json }: ListEntry) -> Self {
        let links = kinds::by_name(&kind).and_then(|it| it.links(json.get().as_bytes()).ok());
        let vertex = Vertex {
            state: Some(row.phase),
            parent: envelope.parent,
            ..Vertex::without_record(LineageNode::record(&kind, &envelope.id), row.created_ms)
        };
        let vertex = Vertex { kind, is_deleted: false, ..vertex };
        Self { vertex, links: links.unwrap_or_default(), ended_ms: row.ended_ms }
    }

    fn read_at_ms(&self) -> u64 {
        self.links.read_ms.unwrap_or(self.vertex.created_ms)
    }

    /// Returns the inputs and when they were read, or the outputs and when they were written.
    fn links_towards(&self, direction: Direction) -> (&[LineageLink], Option<u64>) {
        match direction {
            Direction::Up => (&self.links.inputs, Some(self.read_at_ms())),
            // The outputs of a failed or unfinished record have no readers. `u64::MAX` stands for
            // "never written".
            Direction::Down => {
                let has_written = self.vertex.state != Some(Phase::Failed);
                (&self.links.outputs, self.ended_ms.filter(|_| has_written).or(Some(u64::MAX)))
            }
        }
    }
}

impl Vertex {
    /// Creates a vertex for data, an image or a deleted record.
    fn without_record(node: LineageNode, created_ms: u64) -> Self {
        let (kind, id) = match node.clone() {
            LineageNode::Record(RecordRef { kind, id }) => (kind, id),
            LineageNode::Data(uri) => ("data".to_owned(), uri),
            LineageNode::Image(name) => ("image".to_owned(), name),
        };
        let key = node.key();
        let is_deleted = matches!(node, LineageNode::Record(_));
        Self { node, key, kind, id, state: None, is_deleted, created_ms, parent: None }
    }
}

/// Returns whether `inner` equals `outer`, or is a URI under it.
fn contains(outer: &LineageNode, inner: &LineageNode) -> bool {
    match (outer, inner) {
        (LineageNode::Data(outer), LineageNode::Data(inner)) => {
            inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        }
        _ => outer == inner,
    }
}

/// Returns the substrings by which a record's link field refers to the node, or to a parent or
/// child URI.
fn search_strings(node: &LineageNode) -> Vec<String> {
    let LineageNode::Data(uri) = node else { return vec![node.index_line()] };
    let scheme_end = uri.find("://").map_or(0, |offset| offset + 3);
    let ancestors = uri.match_indices('/').filter(|(offset, _)| *offset > scheme_end);
    let ancestors =
        ancestors.map(|(offset, _)| LineageNode::Data(uri[..offset].to_owned()).index_line());
    ancestors.chain([node.index_line(), format!("\n{uri}/")]).collect()
}

struct LineageWalk<'a> {
    client: &'a ClusterClient,
    lineage: Lineage,
}

impl LineageWalk<'_> {
    /// Returns the records whose `field` contains `search_string`, and whether there are more.
    async fn find_records_containing(
        &self,
        field: &str,
        search_string: &str,
        query: &Query,
    ) -> Result<(Vec<LinkedRecord>, bool)> {
        let mut query = query.clone();
        query.kinds = KINDS.iter().map(|kind| kind.name().to_owned()).collect();
        query.filter.push(Condition::new(field, Operator::Contains, search_string));
        let (entries, next_page) = self.client.entries(&query).await?;
        Ok((entries.into_iter().map(LinkedRecord::from_entry).collect(), next_page.is_some()))
    }

    async fn fetch_record(&self, node: &LineageNode) -> Result<Option<LinkedRecord>> {
        let LineageNode::Record(RecordRef { kind, id }) = node else { return Ok(None) };
        let (kinds, name) = match kind == KIND_RUN {
            true => (RUN_KINDS.to_vec(), format!("@{id}")),
            false => (vec![kind.as_str()], id.clone()),
        };

        for kind in kinds {
            if let Some((_, json)) = self.client.get(kind, &name).await.optional()? {
                return Ok(Some(LinkedRecord::from_entry(ListEntry::new(kind.to_owned(), json)?)));
            }
        }
        Ok(None)
    }

    /// Returns the records that refer to a node, with their links to it. For data, `time_ms` is
    /// when the data was read or written.
    async fn find_neighbours(
        &mut self,
        node: &LineageNode,
        direction: Direction,
        time_ms: Option<u64>,
    ) -> Result<Vec<(LinkedRecord, Vec<LineageLink>)>> {
        let is_data = matches!(node, LineageNode::Data(_));
        let is_up = direction == Direction::Up;
        let time_ms = time_ms.filter(|_| is_data);
        let mut query = Query { descending: true, limit: Some(MAX_NEIGHBOURS), ..Query::default() };
        let writers_query = |operator, time_ms: Option<u64>| {
            let states = json!([Phase::Succeeded, Phase::Stopped]);
            let time_condition = time_ms.map(|time_ms| Condition::new("ended", operator, time_ms));
            let filter =
                time_condition.into_iter().chain([Condition::new("state", Operator::In, states)]);
            Query { filter: filter.collect(), order: Some("ended".into()), ..query.clone() }
        };

        let mut overwritten_at_ms = u64::MAX;
        match time_ms {
            // The data was never written.
            Some(u64::MAX) => return Ok(Vec::new()),
            _ if is_data && is_up => query = writers_query(Operator::LessOrEqual, time_ms),
            // Going downstream, only readers up to the next overwrite saw this version.
            Some(_) => {
                let later_writers = writers_query(Operator::Greater, time_ms);
                let later_writers = Query { descending: false, limit: Some(1), ..later_writers };
                let (next_writers, _) = self
                    .find_records_containing(OUTPUTS_FIELD, &node.index_line(), &later_writers)
                    .await?;
                if let Some(end_ms) = next_writers.first().and_then(|writer| writer.ended_ms) {
                    query.filter.push(Condition::new("created", Operator::Less, end_ms));
                    overwritten_at_ms = end_ms;
                }
            }
            None => {}
        }

        let mut records_by_key = BTreeMap::new();
        for search_string in search_strings(node) {
            let (records, has_more) = self
                .find_records_containing(
                    if is_up { OUTPUTS_FIELD } else { INPUTS_FIELD },
                    &search_string,
                    &query,
                )
                .await?;
            // Further pages matter only if they could add neighbours. Upstream of data, older
            // writers are hidden unless they wrote other child URIs. Downstream, readers that
            // predate the write are irrelevant.
            let predates_write = |last: &LinkedRecord| {
                time_ms.is_some_and(|written_at_ms| last.read_at_ms() < written_at_ms)
            };
            self.lineage.is_truncated |= has_more
                && match is_data && is_up {
                    true => search_string.ends_with('/'),
                    false => !records.last().is_some_and(predates_write),
                };
            records_by_key.extend(records.into_iter().map(|it| (it.vertex.key.clone(), it)));
        }

        let mut candidates: Vec<LinkedRecord> = records_by_key.into_values().collect();
        candidates.sort_by_key(|it| std::cmp::Reverse((it.ended_ms, it.vertex.created_ms)));
        candidates.retain(|it| {
            is_up
                || time_ms.is_none_or(|written_at_ms| {
                    (written_at_ms..overwritten_at_ms).contains(&it.read_at_ms())
                })
        });

        // A newer writer hides the older writers of the same data.
        let mut overwritten_nodes: Vec<LineageNode> = Vec::new();
        let with_links = |neighbour: LinkedRecord| {
            let links = if is_up { &neighbour.links.outputs } else { &neighbour.links.inputs };
            let is_relevant = |link: &&LineageLink| {
                let overlap = if contains(&link.node, node) { node } else { &link.node };
                contains(node, overlap)
                    && !overwritten_nodes.iter().any(|newer| contains(newer, overlap))
            };
            let links: Vec<LineageLink> = links.iter().filter(is_relevant).cloned().collect();
            overwritten_nodes
                .extend(links.iter().filter(|_| is_data && is_up).map(|it| it.node.clone()));
            (!links.is_empty()).then_some((neighbour, links))
        };
        Ok(candidates.into_iter().filter_map(with_links).collect())
    }

    /// Adds a vertex unless it is already present. Returns `false` if the graph is full.
    fn add_vertex(&mut self, vertex: &Vertex) -> bool {
        let is_known = self.lineage.vertex(&vertex.key).is_some();
        let has_capacity = is_known || self.lineage.vertices.len() < MAX_VERTICES;
        self.lineage.vertices.extend((has_capacity && !is_known).then(|| vertex.clone()));
        self.lineage.is_truncated |= !has_capacity;
        has_capacity
    }

    async fn traverse(
        &mut self,
        start: &LineageNode,
        direction: Direction,
        depth: u32,
    ) -> Result<()> {
        // Each item is (node, its record, when the data was read or written, distance from
        // `start`).
        let mut queue = VecDeque::from([(start.clone(), self.fetch_record(start).await?, None, 0)]);
        let mut seen = BTreeSet::from([(start.clone(), None)]);

        while let Some((node, record, time_ms, distance)) = queue.pop_front() {
            if distance == depth {
                break;
            }

            let mut neighbours = Vec::new();
            if let Some(record) = &record {
                let (links, time_ms) = record.links_towards(direction);
                for link in links {
                    let neighbour = self.fetch_record(&link.node).await?;
                    let placeholder =
                        || Vertex::without_record(link.node.clone(), record.vertex.created_ms);
                    let vertex =
                        neighbour.as_ref().map_or_else(placeholder, |it| it.vertex.clone());
                    let time_ms = time_ms.filter(|_| matches!(link.node, LineageNode::Data(_)));
                    neighbours.push((vertex, neighbour, vec![link.clone()], time_ms));
                }
            }

            // No record produces an image.
            if !matches!((&node, direction), (LineageNode::Image(_), Direction::Up)) {
                for (neighbour, links) in self.find_neighbours(&node, direction, time_ms).await? {
                    neighbours.push((neighbour.vertex.clone(), Some(neighbour), links, None));
                }
            }

            for (vertex, neighbour, links, time_ms) in neighbours {
                if !self.add_vertex(&vertex) {
                    continue;
                }

                let mut from = node.key();
                let mut to = vertex.key.clone();
                if direction == Direction::Up {
                    std::mem::swap(&mut from, &mut to);
                }
                for LineageLink { label, digest, .. } in links {
                    self.lineage.edges.insert(Edge {
                        from: from.clone(),
                        to: to.clone(),
                        label,
                        digest,
                    });
                }

                if seen.insert((vertex.node.clone(), time_ms)) {
                    queue.push_back((vertex.node, neighbour, time_ms, distance + 1));
                }
            }
        }
        Ok(())
    }
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// Returns the graph within `depth` links of `start`. If nothing refers to `start`, it is the
    /// only vertex.
    pub async fn lineage(
        &self,
        start: &LineageNode,
        directions: &[Direction],
        depth: u32,
    ) -> Result<Lineage> {
        let mut walk = LineageWalk { client: self, lineage: Lineage::default() };
        let start_vertex = walk.fetch_record(start).await?.map(|start_vertex| start_vertex.vertex);
        walk.add_vertex(&start_vertex.unwrap_or_else(|| Vertex::without_record(start.clone(), 0)));
        for direction in directions {
            walk.traverse(start, *direction, depth).await?;
        }

        // A registered model version links both to the original model and to the run that trained
        // it, in case the original is deleted. Drop the direct edge from the run if the path
        // through the original exists.
        let all_edges = walk.lineage.edges.clone();
        let is_implied = |edge: &Edge| {
            let mut sibling_edges =
                all_edges.iter().filter(|it| it.from == edge.from && it.label == edge.label);
            edge.to.starts_with(KIND_MODEL)
                && sibling_edges.any(|sibling| {
                    all_edges.iter().any(|it| it.from == sibling.to && it.to == edge.to)
                })
        };
        walk.lineage.edges.retain(|edge| !is_implied(edge));

        // A start vertex without a record has no creation time, so use the earliest in the graph.
        let earliest_ms = walk.lineage.vertices.iter().skip(1).map(|it| it.created_ms).min();
        if let Some(start_vertex) =
            walk.lineage.vertices.first_mut().filter(|it| it.state.is_none())
        {
            start_vertex.created_ms = earliest_ms.unwrap_or_default();
        }
        Ok(walk.lineage)
    }

    /// Returns the data or image with this [`LineageNode::artifact_id`], if a record refers to it.
    pub async fn find_node_by_hash(&self, hash: &str) -> Result<Option<Vertex>> {
        let walk = LineageWalk { client: self, lineage: Lineage::default() };
        let oldest_query = Query { limit: Some(1), ..Query::default() };

        for field in [OUTPUTS_FIELD, INPUTS_FIELD] {
            for record in
                walk.find_records_containing(field, &format!("\t{hash}"), &oldest_query).await?.0
            {
                let mut links = record.links.outputs.into_iter().chain(record.links.inputs);
                if let Some(link) = links.find(|it| it.node.artifact_id().as_deref() == Some(hash))
                {
                    return Ok(Some(Vertex::without_record(link.node, record.vertex.created_ms)));
                }
            }
        }
        Ok(None)
    }

    /// Returns the graph of the newest `count` records with inputs, the newest `count` with
    /// outputs, and the nodes that they refer to.
    pub async fn newest_lineage(&self, count: u32) -> Result<Lineage> {
        let walk = LineageWalk { client: self, lineage: Lineage::default() };
        let newest_query = Query { descending: true, limit: Some(count), ..Query::default() };
        let mut vertices = BTreeMap::new();
        let mut lineage = Lineage::default();

        for field in [INPUTS_FIELD, OUTPUTS_FIELD] {
            // Every non-empty link field contains a newline.
            let (records, has_more) =
                walk.find_records_containing(field, "\n", &newest_query).await?;
            lineage.is_truncated |= has_more;
            for LinkedRecord { vertex, links, .. } in records {
                for (is_input, side_links) in [(true, links.inputs), (false, links.outputs)] {
                    for LineageLink { node, label, digest } in side_links {
                        let linked_vertex = Vertex::without_record(node, vertex.created_ms);
                        let record_key = vertex.key.clone();
                        let linked_key = linked_vertex.key.clone();
                        let (from, to) = if is_input {
                            (linked_key, record_key)
                        } else {
                            (record_key, linked_key)
                        };
                        lineage.edges.insert(Edge { from, to, label, digest });
                        let existing =
                            vertices.entry(linked_vertex.key.clone()).or_insert(linked_vertex);
                        existing.created_ms = existing.created_ms.min(vertex.created_ms);
                    }
                }
                vertices.insert(vertex.key.clone(), vertex);
            }
        }

        lineage.vertices = vertices.into_values().collect();
        Ok(lineage)
    }
}
