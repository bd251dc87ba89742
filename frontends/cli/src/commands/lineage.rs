//! `cluster lineage` prints the inputs that a model, run, endpoint or dataset came from, and the
//! things derived from it.

use std::collections::BTreeSet;

use api::ExitClass;
use api::records::{KIND_ENDPOINT, KIND_MODEL};
use clap::Args;
use client::ClusterClient;
use client::lineage::{Direction, Lineage, Vertex};
use coordinator_core::kinds::links::Node;

use super::named;
use crate::args::Global;
use crate::error::{CliError, Context, Result};
use crate::output;
use crate::reader::Reader;

/// Arguments of `cluster lineage`.
#[derive(Debug, Args)]
pub struct Show {
    /// An endpoint, a model, a job, a command or a transform; or data, by a path with a `/` or by s3://BUCKET/KEY.
    name: String,
    /// The kind of record, if several have this name.
    #[arg(long, value_parser = named::kind_parser())]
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

pub async fn show(global: &Global, args: &Show) -> Result<()> {
    let client = Reader::find(global).await?;
    let start = node(&client, args).await?;
    let upstream = (!args.down).then_some(Direction::Up);
    let downstream = (!args.up).then_some(Direction::Down);
    let directions: Vec<Direction> = upstream.into_iter().chain(downstream).collect();

    let lineage = client.lineage(&start, &directions, args.depth).await?;
    if global.json {
        output::json(&lineage);
        return Ok(());
    }

    let key = start.key();
    output::line(&lineage.vertex(&key).map(described).unwrap_or_default());
    for direction in directions {
        let mut lines = Vec::new();
        tree(&lineage, &key, direction, "", &mut BTreeSet::from([key.as_str()]), &mut lines);
        let title = if direction == Direction::Up { "made from" } else { "used by" };
        let end = if lines.is_empty() { " nothing that the cluster has recorded" } else { "" };
        output::line(&format!("\n{title}{end}"));
        lines.iter().for_each(|line| output::line(line));
    }

    if lineage.is_cut {
        output::line("\nthere is more than is shown: begin at one of these, or use --up or --down");
    }
    Ok(())
}

async fn node(client: &ClusterClient, Show { name, kind, .. }: &Show) -> Result<Node> {
    if name.contains("://") {
        return Ok(Node::data(name));
    }

    let data = || Ok(Node::data(&std::path::absolute(name).or_usage(name)?.to_string_lossy()));
    if name.contains('/') && kind.is_none() {
        return data();
    }

    // A job, its model and its endpoint often share a name. Prefer the endpoint, whose lineage
    // includes the other two.
    let mut kinds = named::kinds();
    kinds.sort_by_key(|kind| (*kind != KIND_ENDPOINT, *kind != KIND_MODEL));
    kinds.retain(|it| kind.as_ref().is_none_or(|kind| kind == it));

    match named::find(client, &kinds, name, |_| true).await {
        Ok(found) => Ok(Node::record(&found.kind, &found.envelope.id)),
        Err(error) if error.class() != ExitClass::NotFound => Err(error),
        Err(_) if kind.is_none() && std::path::Path::new(name).exists() => data(),
        Err(error) => {
            // A stopped endpoint has no record, but its models still link to it.
            let stopped = Node::record(KIND_ENDPOINT, name);
            match client.lineage(&stopped, &[Direction::Up], 1).await?.edges.is_empty() {
                false => Ok(stopped),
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
fn described(vertex: &Vertex) -> String {
    let state = vertex.state.filter(|_| vertex.kind != KIND_MODEL).map(|it| it.to_string());
    let gone = if vertex.kind == KIND_ENDPOINT { "stopped" } else { "deleted" };
    let notes = (state.into_iter().chain(vertex.is_deleted.then(|| gone.to_owned())))
        .chain(vertex.parent.iter().map(|it| format!("of {} {}", it.kind, it.id)));
    let notes = notes.reduce(|all, one| format!("{all}, {one}")).map(|all| format!(" ({all})"));
    output::cell(&format!("{} {}{}", vertex.kind, vertex.id, notes.unwrap_or_default()))
}

/// Appends the tree of nodes reachable from `key` to `lines`. Each node is expanded only once.
fn tree<'a>(
    lineage: &'a Lineage,
    key: &str,
    direction: Direction,
    indent: &str,
    drawn: &mut BTreeSet<&'a str>,
    lines: &mut Vec<String>,
) {
    let ends = lineage.edges.iter().filter_map(|edge| {
        let (near, far) = if direction == Direction::Up {
            (&edge.to, &edge.from)
        } else {
            (&edge.from, &edge.to)
        };
        Some((edge, lineage.vertex(far).filter(|_| near == key)?))
    });
    let ends: Vec<_> = ends.collect();

    for (number, (edge, vertex)) in ends.iter().enumerate() {
        let (branch, below) =
            if number + 1 == ends.len() { ("└─", "  ") } else { ("├─", "│ ") };
        let digest = edge.digest.as_ref().map(|it| format!(", digest {it:.12}"));
        let role = output::cell(&format!("{}{}", edge.label, digest.unwrap_or_default()));
        lines.push(format!("{indent}{branch} {}  [{role}]", described(vertex)));
        if drawn.insert(&vertex.key) {
            tree(lineage, &vertex.key, direction, &format!("{indent}{below} "), drawn, lines);
        }
    }
}
