//! The lineage of a record or of data, as a graph and as a table.

use api::records::{KIND_ENDPOINT, KIND_MODEL};
use api::tracking::RUN_KINDS;
use client::lineage::{Direction, Vertex};
use coordinator_core::kinds::links::Node;
use maud::{Markup, html};

use crate::page::{Page, Problem, Result};
use crate::parts::{self, card, path_of, segment};
use crate::visit::Visit;
use crate::{graph, page};

const DEPTH: u32 = 20;

/// The address of the page for a record, or for `data` or an `image`.
fn path(kind: &str, id: &str) -> String {
    format!("/lineage?kind={}&id={}", segment(kind), segment(id))
}

/// Leads from the page of a record to its lineage.
pub(crate) fn button(kind: &str, id: &str) -> Markup {
    let has_links = RUN_KINDS.contains(&kind) || crate::look(kind).has_lineage;
    html! { @if has_links { a.button href=(path(kind, id)) { "Lineage" } } }
}

fn link(vertex: &Vertex) -> String {
    match vertex.state {
        Some(_) => path_of(&vertex.kind, &vertex.id),
        None => path(&vertex.kind, &vertex.id),
    }
}

fn drawn(vertex: &Vertex, is_own: bool) -> graph::Node {
    let Vertex { kind, id, state, parent, .. } = vertex;
    let (folder, title) = id.rsplit_once('/').unwrap_or(("", id));
    let note = match (state, parent) {
        _ if vertex.is_deleted && kind == KIND_ENDPOINT => format!("{kind}, stopped"),
        _ if vertex.is_deleted => format!("{kind}, deleted"),
        (None, _) => format!("{kind} in …/{}", folder.rsplit('/').next().unwrap_or_default()),
        (_, Some(parent)) => format!("{kind} of {}", parent.id),
        _ if kind == KIND_MODEL => kind.clone(),
        (Some(state), None) => format!("{kind}, {state}"),
    };
    let classes = (state.map(|it| it.to_string()).into_iter())
        .chain(vertex.is_deleted.then(|| "absent".to_owned()))
        .chain(is_own.then(|| "own".to_owned()));
    graph::Node {
        title: title.to_owned(),
        note,
        detail: format!("{kind} {id}"),
        class: classes.collect::<Vec<_>>().join(" "),
        link: Some(link(vertex)),
    }
}

pub(crate) async fn show(visit: Visit) -> Result<Page> {
    let (Some(kind), Some(id)) = (visit.query.get("kind"), visit.query.get("id")) else {
        return Err(Problem::invalid(
            "open the lineage from the page of a run, a model or an endpoint",
        ));
    };
    let (start, command) = match kind {
        "data" => (Node::data(id), vec!["lineage", id]),
        "image" => (Node::Image(id.to_owned()), vec![]),
        _ => {
            page::check_kind(kind)?;
            (Node::record(kind, id), vec!["lineage", id, "--kind", kind])
        }
    };
    let found = visit.client.lineage(&start, &[Direction::Up, Direction::Down], DEPTH).await?;
    let nodes: Vec<_> = found.vertices.iter().map(|it| drawn(it, it.node == start)).collect();
    let number = |key: &str| found.vertices.iter().position(|it| it.key == key);
    let edges = found.edges.iter().filter_map(|it| Some((number(&it.from)?, number(&it.to)?, it)));
    let edges: Vec<_> = edges.collect();
    let end = |number: usize| {
        let vertex = &found.vertices[number];
        html! { td { span.muted { (vertex.kind) } " " a href=(link(vertex)) { (parts::clipped(&vertex.id, 70)) } } }
    };
    let rows = html! {
        @for (from, to, edge) in &edges {
            tr { (end(*from)) (end(*to)) td { (parts::clipped(&edge.label, 60)) } td { code { (format!("{:.12}", edge.digest.as_deref().unwrap_or_default())) } } }
        }
    };
    let arrows = edges.iter().map(|&(from, to, it)| graph::Edge {
        from,
        to,
        label: it.label.clone(),
        is_label_shown: false,
    });
    let body = html! {
        @if found.is_cut { p.notice.warning { "There is more than is shown. Open the lineage of one of these to go on." } }
        section.card { (graph::draw("Lineage", &nodes, &arrows.collect::<Vec<_>>())) }
        @if edges.is_empty() { p.muted { "The cluster has recorded nothing that it was made from, and nothing that has used it." } }
        @else { (card("Links", parts::table("Links", ["From", "To", "Role", "Digest of the data"], rows))) }
    };
    let mut page =
        Page::new(format!("Lineage of {}", api::shown::clip(id, 120)), body).placed("", command);
    page.assets.push("graph.css");
    Ok(page)
}
