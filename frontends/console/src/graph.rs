//! Draws a directed graph from top to bottom, for pipelines and lineage.

use api::shown::clip;
use maud::{Markup, html};

const WIDTH: f64 = 216.0;
const HEIGHT: f64 = 50.0;
/// The width of the lane in which an edge passes a layer.
const LANE: f64 = 6.0;
const GAP: f64 = 18.0;
const ROW: f64 = HEIGHT + 34.0;
/// If the long edges need more lanes, they are drawn straight, behind the boxes.
const LANES_MAX: usize = 2_000;

/// A box.
pub(crate) struct Node {
    pub(crate) title: String,
    /// The second line.
    pub(crate) note: String,
    /// The tooltip.
    pub(crate) detail: String,
    /// Classes, such as the name of a phase.
    pub(crate) class: String,
    pub(crate) link: Option<String>,
}

/// An arrow between two boxes, by their numbers.
pub(crate) struct Edge {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) label: String,
    /// Otherwise the label is only a tooltip.
    pub(crate) is_label_shown: bool,
}

/// The layer of each node: one below the lowest of its sources. A circle is opened at its first node.
fn layers(count: usize, edges: &[(usize, usize)]) -> Vec<usize> {
    let (mut waits, mut targets) = (vec![0; count], vec![Vec::new(); count]);
    for &(from, to) in edges {
        waits[to] += 1;
        targets[from].push(to);
    }
    let (mut layer, mut is_placed, mut order) =
        (vec![0_usize; count], vec![false; count], Vec::new());
    let mut ready: Vec<usize> = (0..count).filter(|node| waits[*node] == 0).collect();
    while let Some(node) = ready.pop().or_else(|| is_placed.iter().position(|it| !it)) {
        is_placed[node] = true;
        order.push(node);
        for &to in targets[node].iter().filter(|to| !is_placed[**to]) {
            layer[to] = layer[to].max(layer[node] + 1);
            waits[to] -= 1;
            ready.extend((waits[to] == 0).then_some(to));
        }
    }
    // A source stands right above its first use.
    for &node in order.iter().rev() {
        let first_use = targets[node].iter().map(|to| layer[*to]).min();
        if layer[node] == 0 {
            layer[node] = first_use.map_or(0, |first| first.saturating_sub(1));
        }
    }
    layer
}

/// Where things are. The nodes come first among the points, and then the lanes.
struct Layout {
    /// The middle of the upper side of each.
    points: Vec<(f64, f64)>,
    /// The points of each edge.
    routes: Vec<Vec<usize>>,
    size: (f64, f64),
}

fn layout(count: usize, edges: &[(usize, usize)]) -> Layout {
    let mut layer = layers(count, edges);
    let lanes = edges.iter().map(|&(from, to)| layer[to].saturating_sub(layer[from] + 1));
    let has_lanes = lanes.sum::<usize>() <= LANES_MAX;
    let mut routes = Vec::new();
    for &(from, to) in edges {
        let (first, passed) = (layer.len(), layer[from] + 1..layer[to]);
        layer.extend(passed.filter(|_| has_lanes));
        routes.push([from].into_iter().chain(first..layer.len()).chain([to]).collect::<Vec<_>>());
    }
    let mut rows = vec![Vec::new(); layer.iter().max().map_or(0, |last| last + 1)];
    (0..layer.len()).for_each(|point| rows[layer[point]].push(point));
    let (mut above, mut below) = (vec![Vec::new(); layer.len()], vec![Vec::new(); layer.len()]);
    for pair in routes.iter().flat_map(|route| route.windows(2)) {
        above[pair[1]].push(pair[0]);
        below[pair[0]].push(pair[1]);
    }
    let width = |point: usize| GAP + if point < count { WIDTH } else { LANE };
    let mut x = vec![0.0; layer.len()];
    // Each row in turn moves as near to its neighbours as it can without overlaps.
    for pass in 0..5 {
        let (neighbours, order): (_, Vec<usize>) = match pass % 2 {
            0 => (&above, (0..rows.len()).collect()),
            _ => (&below, (0..rows.len()).rev().collect()),
        };
        for row in order {
            let wanted = |point: &usize| match neighbours[*point].len() {
                0 => x[*point],
                n => neighbours[*point].iter().map(|it| x[*it]).sum::<f64>() / n as f64,
            };
            let mut wishes: Vec<(f64, usize)> =
                rows[row].iter().map(|it| (wanted(it), *it)).collect();
            wishes.sort_by(|a, b| a.0.total_cmp(&b.0));
            let (mut edge, mut pushed) = (f64::MIN, 0.0);
            for &(wish, point) in &wishes {
                x[point] = wish.max(edge + width(point) / 2.0);
                edge = x[point] + width(point) / 2.0;
                pushed += (x[point] - wish) / wishes.len() as f64;
            }
            wishes.iter().for_each(|(_, point)| x[*point] -= pushed);
            rows[row] = wishes.into_iter().map(|(_, point)| point).collect();
        }
    }
    let side =
        |sign: f64| (0..x.len()).map(|it| sign * x[it] + width(it) / 2.0).fold(0.0, f64::max);
    let (left, right) = (side(-1.0), side(1.0));
    let points = x.iter().zip(&layer).map(|(x, layer)| (x + left, 2.0 + *layer as f64 * ROW));
    let height = rows.len().saturating_sub(1) as f64 * ROW + HEIGHT + 4.0;
    Layout { points: points.collect(), routes, size: (left + right, height) }
}

/// The path of an edge through its points.
fn path(route: &[usize], points: &[(f64, f64)]) -> String {
    let mut text = String::new();
    for pair in route.windows(2) {
        let ((x1, y1), (x2, y2)) = (points[pair[0]], points[pair[1]]);
        let (y1, move_to) = (y1 + HEIGHT, if text.is_empty() { 'M' } else { 'L' });
        let (bend1, bend2) = (y1 + 20.0, y2 - 22.0);
        text += &format!("{move_to}{x1:.0} {y1}C{x1:.0} {bend1} {x2:.0} {bend2} {x2:.0} {y2}");
    }
    text
}

/// The picture. It needs `graph.css`.
pub(crate) fn draw(label: &str, nodes: &[Node], edges: &[Edge]) -> Markup {
    let edges: Vec<&Edge> = edges.iter().filter(|edge| edge.from != edge.to).collect();
    let pairs: Vec<_> = edges.iter().map(|edge| (edge.from, edge.to)).collect();
    let Layout { points, routes, size: (width, height) } = layout(nodes.len(), &pairs);
    let content = |node: &Node| {
        html! {
            title { (node.detail) }
            rect width=(WIDTH) height=(HEIGHT) rx="8" {}
            circle cx="15" cy="17" r="4" {}
            text x="26" y="21" { (clip(&node.title, 24)) }
            text.note x="26" y="39" { (clip(&node.note, 29)) }
        }
    };
    html! {
        .scroll.graph tabindex="0" role="group" aria-label=(label) {
            svg width=(width.ceil()) height=(height) {
                marker #arrow viewBox="0 0 8 8" refX="8" refY="4" markerWidth="6" markerHeight="6" orient="auto" { path d="M0 0L8 4L0 8z" {} }
                @for (edge, route) in edges.iter().zip(&routes) {
                    path.edge d=(path(route, &points)) marker-end="url(#arrow)" { @if !edge.label.is_empty() { title { (edge.label) } } }
                    @if edge.is_label_shown { text.label x=(points[edge.to].0.round() + 8.0) y=(points[edge.to].1 - 3.0) { (edge.label) } }
                }
                @for (node, (x, y)) in nodes.iter().zip(&points) {
                    g class={ "node " (node.class) } transform=(format!("translate({:.0} {y})", x - WIDTH / 2.0)) {
                        @match &node.link { Some(link) => a href=(link) { (content(node)) }, None => (content(node)) }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boxes_never_overlap_and_edges_without_circles_lead_down() {
        let mut state = 7_usize;
        let mut below = |limit: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % limit
        };
        for round in 0..200 {
            let (count, has_circles) = (2 + below(14), round % 2 == 1);
            let pairs = (0..below(30)).map(|_| (below(count), below(count)));
            let edges: Vec<_> = pairs.filter(|(a, b)| a < b || has_circles && a != b).collect();
            let Layout { points, size, .. } = layout(count, &edges);
            for (number, (x, y)) in points[..count].iter().enumerate() {
                assert!(*x >= WIDTH / 2.0 && x + WIDTH / 2.0 <= size.0 && y + HEIGHT <= size.1);
                assert!(points[..number].iter().all(|it| it.1 != *y || (it.0 - x).abs() > WIDTH));
            }
            assert!(has_circles || edges.iter().all(|(a, b)| points[*a].1 < points[*b].1));
        }
    }
}
