//! The lineage page for a record or dataset, shown as a graph and as a table.

use api::records::{KIND_ENDPOINT, KIND_MODEL};
use api::tracking::RUN_KINDS;
use client::lineage::{Direction, Vertex};
use coordinator_core::kinds::links::LineageNode;
use maud::{Html, html};

use crate::context::RequestContext;
use crate::page::{Page, PageError, Result};
use crate::parts::{self, card, encode_segment, record_path};
use crate::{graph, page};

const MAX_DEPTH: u32 = 20;

/// Returns the lineage page's URL. `kind` is a record kind, `data` or `image`.
fn lineage_url(kind: &str, id: &str) -> String {
    format!("/lineage?kind={}&id={}", encode_segment(kind), encode_segment(id))
}

/// Renders the link from a record's page to its lineage.
pub(crate) fn button(kind: &str, id: &str) -> Html {
    let has_links = RUN_KINDS.contains(&kind) || crate::look(kind).has_lineage;
    html! { @if has_links { a.button href=(lineage_url(kind, id)) { "Lineage" } } }
}

fn vertex_url(vertex: &Vertex) -> String {
    // Only an existing record has a state, and a page of its own.
    match vertex.state {
        Some(_) => record_path(&vertex.kind, &vertex.id),
        None => lineage_url(&vertex.kind, &vertex.id),
    }
}

fn to_graph_node(vertex: &Vertex, is_start: bool) -> graph::GraphNode {
    let Vertex { kind, id, state, parent, .. } = vertex;
    let (folder, title) = id.rsplit_once('/').unwrap_or(("", id));
    let subtitle = match (state, parent) {
        _ if vertex.is_deleted && kind == KIND_ENDPOINT => format!("{kind}, stopped"),
        _ if vertex.is_deleted => format!("{kind}, deleted"),
        (None, _) => format!("{kind} in …/{}", folder.rsplit('/').next().unwrap_or_default()),
        (_, Some(parent)) => format!("{kind} of {}", parent.id),
        _ if kind == KIND_MODEL => kind.clone(),
        (Some(state), None) => format!("{kind}, {state}"),
    };

    let classes = (state.map(|it| it.to_string()).into_iter())
        .chain(vertex.is_deleted.then(|| "absent".to_owned()))
        .chain(is_start.then(|| "own".to_owned()));
    graph::GraphNode {
        title: title.to_owned(),
        subtitle,
        tooltip: format!("{kind} {id}"),
        class: classes.collect::<Vec<_>>().join(" "),
        link: Some(vertex_url(vertex)),
    }
}

pub(crate) async fn show(context: RequestContext) -> Result<Page> {
    let (Some(kind), Some(id)) = (context.query.get("kind"), context.query.get("id")) else {
        return Err(PageError::invalid(
            "open the lineage from the page of a run, a model or an endpoint",
        ));
    };
    let (start, command) = match kind {
        "data" => (LineageNode::data(id), vec!["lineage", id]),
        "image" => (LineageNode::Image(id.to_owned()), vec![]),
        _ => {
            page::find_kind(kind)?;
            (LineageNode::record(kind, id), vec!["lineage", id, "--kind", kind])
        }
    };

    let lineage =
        context.client.lineage(&start, &[Direction::Up, Direction::Down], MAX_DEPTH).await?;
    let nodes: Vec<_> =
        lineage.vertices.iter().map(|it| to_graph_node(it, it.node == start)).collect();
    let index_of = |key: &str| lineage.vertices.iter().position(|it| it.key == key);
    let edges =
        lineage.edges.iter().filter_map(|it| Some((index_of(&it.from)?, index_of(&it.to)?, it)));
    let edges: Vec<_> = edges.collect();

    let vertex_cell = |index: usize| {
        let vertex = &lineage.vertices[index];
        html! { td { span.muted { (vertex.kind) } " " a href=(vertex_url(vertex)) { (parts::render_truncated(&vertex.id, 70)) } } }
    };
    let rows = html! {
        @for (from, to, edge) in &edges {
            tr { (vertex_cell(*from)) (vertex_cell(*to)) td { (parts::render_truncated(&edge.label, 60)) } td { code { (format!("{:.12}", edge.digest.as_deref().unwrap_or_default())) } } }
        }
    };

    let graph_edges = edges.iter().map(|&(from, to, edge)| graph::GraphEdge {
        from,
        to,
        label: edge.label.clone(),
        is_label_shown: false,
    });
    let body = html! {
        @if lineage.is_truncated { p.notice.warning { "The graph is truncated. Open the lineage of one of these nodes to see more." } }
        section.card { (graph::draw("Lineage", &nodes, &graph_edges.collect::<Vec<_>>())) }
        @if edges.is_empty() { p.muted { "No upstream or downstream lineage has been recorded." } }
        @else { (card("Links", parts::table("Links", ["From", "To", "Role", "Data digest"], rows))) }
    };

    let mut page = Page::new(format!("Lineage of {}", api::display::truncate(id, 120)), body)
        .with_section_and_command("", command);
    page.assets.push("graph.css");
    Ok(page)
}
