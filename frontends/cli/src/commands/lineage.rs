//! `cluster lineage` prints the inputs that a model, run, endpoint or dataset came from, and the
//! things derived from it.

use std::collections::BTreeSet;

use api::ExitClass;
use api::records::{KIND_ENDPOINT, KIND_MODEL};
use clap::Args;
use client::ClusterClient;
use client::lineage::{Direction, Lineage, Vertex};
use coordinator_core::kinds::links::LineageNode;

use super::record_lookup;
use crate::args::GlobalArgs;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;
use crate::reader::RecordReader;

/// Arguments of `cluster lineage`.
#[derive(Debug, Args)]
pub struct LineageArgs {
    /// An endpoint, a model, a job, a command or a transform; or data, by a path with a `/` or by s3://BUCKET/KEY.
    name: String,
    /// The kind of record, if several have this name.
    #[arg(long, value_parser = record_lookup::kind_parser())]
    kind: Option<String>,
    /// Show only its inputs.
    #[arg(long, conflicts_with = "down")]
    up: bool,
    /// Show only the things derived from it.
    #[arg(long)]
    down: bool,
    /// Follow at most N links.
    #[arg(long, value_name = "N", default_value_t = 20)]
    depth: u32,
}

pub async fn show(global: &GlobalArgs, args: &LineageArgs) -> Result<()> {
    let client = RecordReader::find(global).await?;
    let start = resolve_start_node(&client, args).await?;
    let upstream = (!args.down).then_some(Direction::Up);
    let downstream = (!args.up).then_some(Direction::Down);
    let directions: Vec<Direction> = upstream.into_iter().chain(downstream).collect();

    let lineage = client.lineage(&start, &directions, args.depth).await?;
    if global.json {
        output::print_json(&lineage);
        return Ok(());
    }

    let key = start.key();
    output::print_line(&lineage.vertex(&key).map(format_vertex).unwrap_or_default());
    for direction in directions {
        let mut lines = Vec::new();
        append_tree(&lineage, &key, direction, "", &mut BTreeSet::from([key.as_str()]), &mut lines);
        let title = if direction == Direction::Up { "made from" } else { "used by" };
        let empty_note =
            if lines.is_empty() { " nothing that the cluster has recorded" } else { "" };
        output::print_line(&format!("\n{title}{empty_note}"));
        lines.iter().for_each(|line| output::print_line(line));
    }

    if lineage.is_truncated {
        output::print_line(
            "\noutput truncated: start from one of these nodes, or use --up or --down",
        );
    }
    Ok(())
}

async fn resolve_start_node(
    client: &ClusterClient,
    LineageArgs { name, kind, .. }: &LineageArgs,
) -> Result<LineageNode> {
    if name.contains("://") {
        return Ok(LineageNode::data(name));
    }

    let data_node =
        || Ok(LineageNode::data(&std::path::absolute(name).or_usage(name)?.to_string_lossy()));
    if name.contains('/') && kind.is_none() {
        return data_node();
    }

    // A job, its model and its endpoint often share a name. Prefer the endpoint, whose lineage
    // includes the other two.
    let mut kinds = record_lookup::kinds_in_search_order();
    kinds.sort_by_key(|kind| (*kind != KIND_ENDPOINT, *kind != KIND_MODEL));
    kinds.retain(|it| kind.as_ref().is_none_or(|kind| kind == it));

    match record_lookup::find_record(client, &kinds, name, |_| true).await {
        Ok(entry) => Ok(LineageNode::record(&entry.kind, &entry.envelope.id)),
        Err(error) if error.class() != ExitClass::NotFound => Err(error),
        Err(_) if kind.is_none() && std::path::Path::new(name).exists() => data_node(),
        Err(error) => {
            // A stopped endpoint has no record, but its models still link to it.
            let stopped_endpoint = LineageNode::record(KIND_ENDPOINT, name);
            // A depth of 1 is enough to see whether such a link exists.
            match client.lineage(&stopped_endpoint, &[Direction::Up], 1).await?.edges.is_empty() {
                false => Ok(stopped_endpoint),
                true if kind.is_some() => Err(error),
                true => Err(CliError::new(
                    ExitClass::NotFound,
                    format!("no endpoint, model, run or file `{name}`"),
                )),
            }
        }
    }
}

/// Formats a vertex, such as "job digits (succeeded, of tuning search)".
fn format_vertex(vertex: &Vertex) -> String {
    let state = vertex.state.filter(|_| vertex.kind != KIND_MODEL).map(|it| it.to_string());
    let deleted_label = if vertex.kind == KIND_ENDPOINT { "stopped" } else { "deleted" };
    let notes = (state.into_iter().chain(vertex.is_deleted.then(|| deleted_label.to_owned())))
        .chain(vertex.parent.iter().map(|it| format!("of {} {}", it.kind, it.id)));
    let notes = notes
        .reduce(|joined, note| format!("{joined}, {note}"))
        .map(|joined| format!(" ({joined})"));
    output::sanitize(&format!("{} {}{}", vertex.kind, vertex.id, notes.unwrap_or_default()))
}

/// Appends the tree of nodes reachable from `key` to `lines`. Each node is expanded only once.
fn append_tree<'a>(
    lineage: &'a Lineage,
    key: &str,
    direction: Direction,
    indent: &str,
    expanded_keys: &mut BTreeSet<&'a str>,
    lines: &mut Vec<String>,
) {
    let neighbours = lineage.edges.iter().filter_map(|edge| {
        let (origin_key, neighbour_key) = if direction == Direction::Up {
            (&edge.to, &edge.from)
        } else {
            (&edge.from, &edge.to)
        };
        Some((edge, lineage.vertex(neighbour_key).filter(|_| origin_key == key)?))
    });
    let neighbours: Vec<_> = neighbours.collect();

    for (index, (edge, vertex)) in neighbours.iter().enumerate() {
        let (branch, child_indent) =
            if index + 1 == neighbours.len() { ("└─", "  ") } else { ("├─", "│ ") };
        let digest = edge.digest.as_ref().map(|it| format!(", digest {it:.12}"));
        let role = output::sanitize(&format!("{}{}", edge.label, digest.unwrap_or_default()));
        lines.push(format!("{indent}{branch} {}  [{role}]", format_vertex(vertex)));
        if expanded_keys.insert(&vertex.key) {
            append_tree(
                lineage,
                &vertex.key,
                direction,
                &format!("{indent}{child_indent} "),
                expanded_keys,
                lines,
            );
        }
    }
}
