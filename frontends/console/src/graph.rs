//! Draws a directed graph from top to bottom, for pipelines and lineage.

use api::display::truncate;
use maud::{Html, html};

const NODE_WIDTH: f64 = 216.0;
const NODE_HEIGHT: f64 = 50.0;
/// The width of a lane, which is the space reserved for an edge in each layer that it passes
/// through.
const LANE_WIDTH: f64 = 6.0;
const HORIZONTAL_GAP: f64 = 18.0;
const ROW_HEIGHT: f64 = NODE_HEIGHT + 34.0;
/// If the graph needs more lanes than this, edges get none, and are drawn straight behind the
/// boxes.
const MAX_LANES: usize = 2_000;

/// A node, drawn as a box.
pub(crate) struct GraphNode {
    pub(crate) title: String,
    /// The second line.
    pub(crate) subtitle: String,
    pub(crate) tooltip: String,
    /// CSS classes, such as the name of a phase.
    pub(crate) class: String,
    pub(crate) link: Option<String>,
}

/// An arrow between two nodes, given by index.
pub(crate) struct GraphEdge {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) label: String,
    /// If false, the label appears only as a tooltip.
    pub(crate) is_label_shown: bool,
}

/// Places each node one layer below its lowest predecessor. A cycle is broken at its first node.
fn assign_layers(node_count: usize, edges: &[(usize, usize)]) -> Vec<usize> {
    let mut in_degree = vec![0; node_count];
    let mut targets = vec![Vec::new(); node_count];
    for &(from, to) in edges {
        in_degree[to] += 1;
        targets[from].push(to);
    }

    let mut layer = vec![0_usize; node_count];
    let mut is_placed = vec![false; node_count];
    let mut order = Vec::new();
    let mut ready_nodes: Vec<usize> =
        (0..node_count).filter(|node| in_degree[*node] == 0).collect();
    while let Some(node) = ready_nodes.pop().or_else(|| is_placed.iter().position(|it| !it)) {
        is_placed[node] = true;
        order.push(node);
        for &to in targets[node].iter().filter(|to| !is_placed[**to]) {
            layer[to] = layer[to].max(layer[node] + 1);
            in_degree[to] -= 1;
            ready_nodes.extend((in_degree[to] == 0).then_some(to));
        }
    }

    // Move each root down to the layer just above its topmost successor.
    for &node in order.iter().rev() {
        let first_successor_layer = targets[node].iter().map(|to| layer[*to]).min();
        if layer[node] == 0 {
            layer[node] = first_successor_layer.map_or(0, |first| first.saturating_sub(1));
        }
    }
    layer
}

/// The computed positions. `points` lists the nodes first, then the lanes.
struct GraphLayout {
    /// The top centre of each node or lane.
    points: Vec<(f64, f64)>,
    /// The indices of the points that each edge passes through.
    routes: Vec<Vec<usize>>,
    size: (f64, f64),
}

fn compute_layout(node_count: usize, edges: &[(usize, usize)]) -> GraphLayout {
    let mut layer = assign_layers(node_count, edges);
    let lanes = edges.iter().map(|&(from, to)| layer[to].saturating_sub(layer[from] + 1));
    let has_lanes = lanes.sum::<usize>() <= MAX_LANES;

    let mut routes = Vec::new();
    for &(from, to) in edges {
        let first_lane = layer.len();
        let crossed_layers = layer[from] + 1..layer[to];
        layer.extend(crossed_layers.filter(|_| has_lanes));
        routes.push(
            [from].into_iter().chain(first_lane..layer.len()).chain([to]).collect::<Vec<_>>(),
        );
    }

    let mut rows = vec![Vec::new(); layer.iter().max().map_or(0, |last| last + 1)];
    (0..layer.len()).for_each(|point| rows[layer[point]].push(point));
    let mut predecessors = vec![Vec::new(); layer.len()];
    let mut successors = vec![Vec::new(); layer.len()];
    for pair in routes.iter().flat_map(|route| route.windows(2)) {
        predecessors[pair[1]].push(pair[0]);
        successors[pair[0]].push(pair[1]);
    }

    let width =
        |point: usize| HORIZONTAL_GAP + if point < node_count { NODE_WIDTH } else { LANE_WIDTH };
    let mut x = vec![0.0; layer.len()];
    // Sweep down and up, moving each row's points as close to their neighbours as possible without
    // overlap.
    for pass in 0..5 {
        let (neighbours, order): (_, Vec<usize>) = match pass % 2 {
            0 => (&predecessors, (0..rows.len()).collect()),
            _ => (&successors, (0..rows.len()).rev().collect()),
        };
        for row in order {
            let ideal_x = |point: &usize| match neighbours[*point].len() {
                0 => x[*point],
                n => neighbours[*point].iter().map(|it| x[*it]).sum::<f64>() / n as f64,
            };
            let mut ideal_positions: Vec<(f64, usize)> =
                rows[row].iter().map(|it| (ideal_x(it), *it)).collect();
            ideal_positions.sort_by(|a, b| a.0.total_cmp(&b.0));

            let mut right_edge = f64::MIN;
            let mut mean_shift = 0.0;
            for &(target_x, point) in &ideal_positions {
                x[point] = target_x.max(right_edge + width(point) / 2.0);
                right_edge = x[point] + width(point) / 2.0;
                mean_shift += (x[point] - target_x) / ideal_positions.len() as f64;
            }
            ideal_positions.iter().for_each(|(_, point)| x[*point] -= mean_shift);
            rows[row] = ideal_positions.into_iter().map(|(_, point)| point).collect();
        }
    }

    let extent =
        |sign: f64| (0..x.len()).map(|it| sign * x[it] + width(it) / 2.0).fold(0.0, f64::max);
    let left = extent(-1.0);
    let right = extent(1.0);
    let points =
        x.iter().zip(&layer).map(|(x, layer)| (x + left, 2.0 + *layer as f64 * ROW_HEIGHT));
    let height = rows.len().saturating_sub(1) as f64 * ROW_HEIGHT + NODE_HEIGHT + 4.0;
    GraphLayout { points: points.collect(), routes, size: (left + right, height) }
}

/// Returns the SVG path of an edge through its points.
fn svg_path(route: &[usize], points: &[(f64, f64)]) -> String {
    let mut commands = String::new();
    for pair in route.windows(2) {
        let (x1, y1) = points[pair[0]];
        let (x2, y2) = points[pair[1]];
        let y1 = y1 + NODE_HEIGHT;
        let command = if commands.is_empty() { 'M' } else { 'L' };
        let bend1 = y1 + 20.0;
        let bend2 = y2 - 22.0;
        commands += &format!("{command}{x1:.0} {y1}C{x1:.0} {bend1} {x2:.0} {bend2} {x2:.0} {y2}");
    }
    commands
}

/// Renders the graph as SVG. The page must include `graph.css`.
pub(crate) fn draw(label: &str, nodes: &[GraphNode], edges: &[GraphEdge]) -> Html {
    let edges: Vec<&GraphEdge> = edges.iter().filter(|edge| edge.from != edge.to).collect();
    let pairs: Vec<_> = edges.iter().map(|edge| (edge.from, edge.to)).collect();
    let GraphLayout { points, routes, size: (width, height) } = compute_layout(nodes.len(), &pairs);

    let node_markup = |node: &GraphNode| {
        html! {
            title { (node.tooltip) }
            rect width=(NODE_WIDTH) height=(NODE_HEIGHT) rx="8" {}
            circle cx="15" cy="17" r="4" {}
            text x="26" y="21" { (truncate(&node.title, 24)) }
            text.note x="26" y="39" { (truncate(&node.subtitle, 29)) }
        }
    };

    html! {
        .scroll.graph tabindex="0" role="group" aria-label=(label) {
            svg width=(width.ceil()) height=(height) {
                marker #arrow viewBox="0 0 8 8" refX="8" refY="4" markerWidth="6" markerHeight="6" orient="auto" { path d="M0 0L8 4L0 8z" {} }
                @for (edge, route) in edges.iter().zip(&routes) {
                    path.edge d=(svg_path(route, &points)) marker-end="url(#arrow)" { @if !edge.label.is_empty() { title { (edge.label) } } }
                    @if edge.is_label_shown { text.label x=(points[edge.to].0.round() + 8.0) y=(points[edge.to].1 - 3.0) { (edge.label) } }
                }
                @for (node, (x, y)) in nodes.iter().zip(&points) {
                    g class={ "node " (node.class) } transform=(format!("translate({:.0} {y})", x - NODE_WIDTH / 2.0)) {
                        @match &node.link { Some(link) => a href=(link) { (node_markup(node)) }, None => (node_markup(node)) }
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
    fn nodes_never_overlap_and_acyclic_edges_point_down() {
        let mut state = 7_usize;
        let mut random_below = |limit: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (state >> 33) % limit
        };

        for round in 0..200 {
            let node_count = 2 + random_below(14);
            let has_cycles = round % 2 == 1;
            let pairs =
                (0..random_below(30)).map(|_| (random_below(node_count), random_below(node_count)));
            let edges: Vec<_> = pairs.filter(|(a, b)| a < b || has_cycles && a != b).collect();
            let GraphLayout { points, size, .. } = compute_layout(node_count, &edges);

            for (number, (x, y)) in points[..node_count].iter().enumerate() {
                assert!(
                    *x >= NODE_WIDTH / 2.0
                        && x + NODE_WIDTH / 2.0 <= size.0
                        && y + NODE_HEIGHT <= size.1
                );
                assert!(
                    points[..number].iter().all(|it| it.1 != *y || (it.0 - x).abs() > NODE_WIDTH)
                );
            }
            assert!(has_cycles || edges.iter().all(|(a, b)| points[*a].1 < points[*b].1));
        }
    }
}
