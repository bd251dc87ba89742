//! Follows the links of records: from data through jobs and models to endpoints, or back.
//!
//! An address can be written again and again. So a reader is linked to those who wrote there last before it began.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use api::protocol::query::{Condition, Operator, Query};
use api::records::{KIND_MODEL, Phase, Reference};
use api::tracking::{KIND_RUN, RUN_KINDS};
use coordinator_core::kinds::links::{INPUTS, Link, Links, Node, OUTPUTS};
use coordinator_core::kinds::{self, KINDS};
use serde::Serialize;
use serde_json::json;

use crate::client::ClusterClient;
use crate::entry::Entry;
use crate::error::{Optional, Result};

/// A walk ends when it has found so many nodes.
pub const VERTICES_MAX: usize = 300;
/// The newest records that are followed from one node.
const NEIGHBOURS_MAX: u32 = 100;

/// Which way links are followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// To what something was made from.
    Up,
    /// To what was made from it.
    Down,
}

/// A node, and what is known about it.
#[derive(Clone, Debug, Serialize)]
pub struct Vertex {
    /// The node.
    #[serde(skip)]
    pub node: Node,
    /// How edges name it.
    pub key: String,
    /// `data`, `image`, or the kind of its record.
    pub kind: String,
    /// The id of its record, or its address.
    pub id: String,
    /// The state of its record.
    pub state: Option<Phase>,
    /// Its record no longer exists.
    pub is_deleted: bool,
    /// When its record was created, or when the data were first met.
    pub created_ms: u64,
    /// What has started its record, such as a run of a pipeline.
    pub parent: Option<Reference>,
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

/// What a walk has found.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Lineage {
    /// The start comes first, and then the nearest.
    pub vertices: Vec<Vertex>,
    /// All of them are between these vertices.
    pub edges: BTreeSet<Edge>,
    /// There are more nodes than a walk follows.
    pub is_cut: bool,
}

impl Lineage {
    /// The vertex with this key.
    pub fn vertex(&self, key: &str) -> Option<&Vertex> {
        self.vertices.iter().find(|vertex| vertex.key == key)
    }
}

/// A record with its links.
struct Linked {
    vertex: Vertex,
    links: Links,
    ended_ms: Option<u64>,
}

impl Linked {
    fn of(Entry { kind, envelope, row, json }: Entry) -> Self {
        let links = kinds::named(&kind).and_then(|it| it.links(json.get().as_bytes()).ok());
        let vertex = Vertex {
            state: Some(row.phase),
            parent: envelope.parent,
            ..Vertex::bare(Node::record(&kind, &envelope.id), row.created_ms)
        };
        let vertex = Vertex { kind, is_deleted: false, ..vertex };
        Self { vertex, links: links.unwrap_or_default(), ended_ms: row.ended_ms }
    }

    fn read_ms(&self) -> u64 {
        self.links.read_ms.unwrap_or(self.vertex.created_ms)
    }

    /// Its links on one side, and from or until when they count.
    fn side(&self, direction: Direction) -> (&[Link], Option<u64>) {
        match direction {
            Direction::Up => (&self.links.inputs, Some(self.read_ms())),
            // Nobody has read the outputs of what has not ended well.
            Direction::Down => {
                let has_written = self.vertex.state != Some(Phase::Failed);
                (&self.links.outputs, self.ended_ms.filter(|_| has_written).or(Some(u64::MAX)))
            }
        }
    }
}

impl Vertex {
    /// One without a record.
    fn bare(node: Node, created_ms: u64) -> Self {
        let (kind, id) = match node.clone() {
            Node::Record(Reference { kind, id }) => (kind, id),
            Node::Data(uri) => ("data".to_owned(), uri),
            Node::Image(name) => ("image".to_owned(), name),
        };
        let (key, is_deleted) = (node.key(), matches!(node, Node::Record(_)));
        Self { node, key, kind, id, state: None, is_deleted, created_ms, parent: None }
    }
}

/// Whether `inner` is `outer`, or lies below it.
fn contains(outer: &Node, inner: &Node) -> bool {
    match (outer, inner) {
        (Node::Data(outer), Node::Data(inner)) => {
            inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        }
        _ => outer == inner,
    }
}

/// What the field of a record contains if it names the node, or data above or below it.
fn needles(node: &Node) -> Vec<String> {
    let Node::Data(uri) = node else { return vec![node.line()] };
    let root = uri.find("://").map_or(0, |at| at + 3);
    let above = uri.match_indices('/').filter(|(at, _)| *at > root);
    let above = above.map(|(at, _)| Node::Data(uri[..at].to_owned()).line());
    above.chain([node.line(), format!("\n{uri}/")]).collect()
}

struct Walk<'a> {
    client: &'a ClusterClient,
    found: Lineage,
}

impl Walk<'_> {
    /// The records whose field contains a text, and whether there are more.
    async fn naming(
        &self,
        field: &str,
        needle: &str,
        query: &Query,
    ) -> Result<(Vec<Linked>, bool)> {
        let mut query = query.clone();
        query.kinds = KINDS.iter().map(|kind| kind.name().to_owned()).collect();
        query.filter.push(Condition::new(field, Operator::Contains, needle));
        let (entries, more) = self.client.entries(&query).await?;
        Ok((entries.into_iter().map(Linked::of).collect(), more.is_some()))
    }

    async fn record(&self, node: &Node) -> Result<Option<Linked>> {
        let Node::Record(Reference { kind, id }) = node else { return Ok(None) };
        let (kinds, name) = match kind == KIND_RUN {
            true => (RUN_KINDS.to_vec(), format!("@{id}")),
            false => (vec![kind.as_str()], id.clone()),
        };
        for kind in kinds {
            if let Some((_, json)) = self.client.get(kind, &name).await.optional()? {
                return Ok(Some(Linked::of(Entry::new(kind.to_owned(), json)?)));
            }
        }
        Ok(None)
    }

    /// The records that name a node, with their links to it. `time`: for data, when they were read or written.
    async fn others(
        &mut self,
        node: &Node,
        direction: Direction,
        time: Option<u64>,
    ) -> Result<Vec<(Linked, Vec<Link>)>> {
        let (is_data, is_up) = (matches!(node, Node::Data(_)), direction == Direction::Up);
        let time = time.filter(|_| is_data);
        let mut query = Query { descending: true, limit: Some(NEIGHBOURS_MAX), ..Query::default() };
        let writers = |operator, time: Option<u64>| {
            let states = json!([Phase::Succeeded, Phase::Stopped]);
            let when = time.map(|time| Condition::new("ended", operator, time));
            let filter = when.into_iter().chain([Condition::new("state", Operator::In, states)]);
            Query { filter: filter.collect(), order: Some("ended".into()), ..query.clone() }
        };
        let mut until = u64::MAX;
        match time {
            Some(u64::MAX) => return Ok(Vec::new()),
            _ if is_data && is_up => query = writers(Operator::LessOrEqual, time),
            Some(_) => {
                let later = writers(Operator::Greater, time);
                let later = Query { descending: false, limit: Some(1), ..later };
                let (next, _) = self.naming(OUTPUTS, &node.line(), &later).await?;
                if let Some(ended) = next.first().and_then(|next| next.ended_ms) {
                    query.filter.push(Condition::new("created", Operator::Less, ended));
                    until = ended;
                }
            }
            None => {}
        }
        let mut all = BTreeMap::new();
        for needle in needles(node) {
            let (found, has_more) =
                self.naming(if is_up { OUTPUTS } else { INPUTS }, &needle, &query).await?;
            let reaches_back = |last: &Linked| time.is_some_and(|since| last.read_ms() < since);
            self.found.is_cut |= has_more
                && match is_data && is_up {
                    true => needle.ends_with('/'),
                    false => !found.last().is_some_and(reaches_back),
                };
            all.extend(found.into_iter().map(|it| (it.vertex.key.clone(), it)));
        }
        let mut all: Vec<Linked> = all.into_values().collect();
        all.sort_by_key(|it| std::cmp::Reverse((it.ended_ms, it.vertex.created_ms)));
        all.retain(|it| is_up || time.is_none_or(|since| (since..until).contains(&it.read_ms())));
        // What a newer writer has covered hides the older ones.
        let mut covered: Vec<Node> = Vec::new();
        let with_links = |other: Linked| {
            let links = if is_up { &other.links.outputs } else { &other.links.inputs };
            let counts = |link: &&Link| {
                let shared = if contains(&link.node, node) { node } else { &link.node };
                contains(node, shared) && !covered.iter().any(|newer| contains(newer, shared))
            };
            let links: Vec<Link> = links.iter().filter(counts).cloned().collect();
            covered.extend(links.iter().filter(|_| is_data && is_up).map(|it| it.node.clone()));
            (!links.is_empty()).then_some((other, links))
        };
        Ok(all.into_iter().filter_map(with_links).collect())
    }

    /// Adds a vertex unless it is known. False: there is no room.
    fn add(&mut self, vertex: &Vertex) -> bool {
        let is_known = self.found.vertex(&vertex.key).is_some();
        let has_room = is_known || self.found.vertices.len() < VERTICES_MAX;
        self.found.vertices.extend((has_room && !is_known).then(|| vertex.clone()));
        self.found.is_cut |= !has_room;
        has_room
    }

    async fn follow(&mut self, start: &Node, direction: Direction, depth: u32) -> Result<()> {
        let mut queue = VecDeque::from([(start.clone(), self.record(start).await?, None, 0)]);
        let mut seen = BTreeSet::from([(start.clone(), None)]);
        while let Some((node, own, time, distance)) = queue.pop_front() {
            if distance == depth {
                break;
            }
            let mut next = Vec::new();
            if let Some(own) = &own {
                let (links, time) = own.side(direction);
                for link in links {
                    let other = self.record(&link.node).await?;
                    let bare = || Vertex::bare(link.node.clone(), own.vertex.created_ms);
                    let vertex = other.as_ref().map_or_else(bare, |it| it.vertex.clone());
                    let time = time.filter(|_| matches!(link.node, Node::Data(_)));
                    next.push((vertex, other, vec![link.clone()], time));
                }
            }
            // An image is made by nobody here.
            if !matches!((&node, direction), (Node::Image(_), Direction::Up)) {
                for (other, links) in self.others(&node, direction, time).await? {
                    next.push((other.vertex.clone(), Some(other), links, None));
                }
            }
            for (vertex, other, links, time) in next {
                if !self.add(&vertex) {
                    continue;
                }
                let (mut from, mut to) = (node.key(), vertex.key.clone());
                if direction == Direction::Up {
                    std::mem::swap(&mut from, &mut to);
                }
                for Link { label, digest, .. } in links {
                    self.found.edges.insert(Edge {
                        from: from.clone(),
                        to: to.clone(),
                        label,
                        digest,
                    });
                }
                if seen.insert((vertex.node.clone(), time)) {
                    queue.push_back((vertex.node, other, time, distance + 1));
                }
            }
        }
        Ok(())
    }
}

#[allow(clippy::missing_errors_doc, reason = "see `ClientError`")]
impl ClusterClient {
    /// The nodes that are at most `depth` links away. A node that nothing names is alone in it.
    pub async fn lineage(
        &self,
        start: &Node,
        directions: &[Direction],
        depth: u32,
    ) -> Result<Lineage> {
        let mut walk = Walk { client: self, found: Lineage::default() };
        let own = walk.record(start).await?.map(|own| own.vertex);
        walk.add(&own.unwrap_or_else(|| Vertex::bare(start.clone(), 0)));
        for direction in directions {
            walk.follow(start, *direction, depth).await?;
        }
        // A registered version names its run, too, in case its original is deleted.
        let all = walk.found.edges.clone();
        let is_implied = |edge: &Edge| {
            let mut originals =
                all.iter().filter(|it| it.from == edge.from && it.label == edge.label);
            edge.to.starts_with(KIND_MODEL)
                && originals
                    .any(|first| all.iter().any(|it| it.from == first.to && it.to == edge.to))
        };
        walk.found.edges.retain(|edge| !is_implied(edge));
        let first = walk.found.vertices.iter().skip(1).map(|it| it.created_ms).min();
        if let Some(own) = walk.found.vertices.first_mut().filter(|it| it.state.is_none()) {
            own.created_ms = first.unwrap_or_default();
        }
        Ok(walk.found)
    }

    /// The data or the image with this [`Node::hash`], if a record names it.
    pub async fn node_of_hash(&self, hash: &str) -> Result<Option<Vertex>> {
        let walk = Walk { client: self, found: Lineage::default() };
        let oldest = Query { limit: Some(1), ..Query::default() };
        for field in [OUTPUTS, INPUTS] {
            for one in walk.naming(field, &format!("\t{hash}"), &oldest).await?.0 {
                let mut links = one.links.outputs.into_iter().chain(one.links.inputs);
                if let Some(link) = links.find(|it| it.node.hash().as_deref() == Some(hash)) {
                    return Ok(Some(Vertex::bare(link.node, one.vertex.created_ms)));
                }
            }
        }
        Ok(None)
    }

    /// The newest `count` records with inputs and with outputs, the nodes that they name, and these links.
    pub async fn newest_lineage(&self, count: u32) -> Result<Lineage> {
        let walk = Walk { client: self, found: Lineage::default() };
        let newest = Query { descending: true, limit: Some(count), ..Query::default() };
        let (mut all, mut found) = (BTreeMap::new(), Lineage::default());
        for field in [INPUTS, OUTPUTS] {
            let (records, has_more) = walk.naming(field, "\n", &newest).await?;
            found.is_cut |= has_more;
            for Linked { vertex, links, .. } in records {
                for (is_input, side) in [(true, links.inputs), (false, links.outputs)] {
                    for Link { node, label, digest } in side {
                        let named = Vertex::bare(node, vertex.created_ms);
                        let (own, other) = (vertex.key.clone(), named.key.clone());
                        let (from, to) = if is_input { (other, own) } else { (own, other) };
                        found.edges.insert(Edge { from, to, label, digest });
                        let known = all.entry(named.key.clone()).or_insert(named);
                        known.created_ms = known.created_ms.min(vertex.created_ms);
                    }
                }
                all.insert(vertex.key.clone(), vertex);
            }
        }
        found.vertices = all.into_values().collect();
        Ok(found)
    }
}
