//! `cluster lineage`: what something was made from, and what was made from it.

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
    /// Only what it was made from.
    #[arg(long, conflicts_with = "down")]
    up: bool,
    /// Only what was made from it.
    #[arg(long)]
    down: bool,
    /// Follow at most so many links.
    #[arg(long, value_name = "N", default_value_t = 20)]
    depth: u32,
}

pub async fn show(global: &Global, args: &Show) -> Result<()> {
    let client = Reader::find(global).await?;
    let start = node(&client, args).await?;
    let both = [(Direction::Up, !args.down), (Direction::Down, !args.up)];
    let directions: Vec<Direction> = both.into_iter().filter(|it| it.1).map(|it| it.0).collect();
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
    // A job, its model and its endpoint often have one name. From the last, all of them are seen.
    let mut kinds = named::kinds();
    kinds.sort_by_key(|kind| (*kind != KIND_ENDPOINT, *kind != KIND_MODEL));
    kinds.retain(|it| kind.as_ref().is_none_or(|kind| kind == it));
    match named::find(client, &kinds, name, |_| true).await {
        Ok(found) => Ok(Node::record(&found.kind, &found.envelope.id)),
        Err(error) if error.class() != ExitClass::NotFound => Err(error),
        Err(_) if kind.is_none() && std::path::Path::new(name).exists() => data(),
        Err(error) => {
            // An endpoint has no record after its end, but its models remember it.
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

/// "job digits (succeeded, of tuning search)".
fn described(vertex: &Vertex) -> String {
    let state = vertex.state.filter(|_| vertex.kind != KIND_MODEL).map(|it| it.to_string());
    let gone = if vertex.kind == KIND_ENDPOINT { "stopped" } else { "deleted" };
    let notes = (state.into_iter().chain(vertex.is_deleted.then(|| gone.to_owned())))
        .chain(vertex.parent.iter().map(|it| format!("of {} {}", it.kind, it.id)));
    let notes = notes.reduce(|all, one| format!("{all}, {one}")).map(|all| format!(" ({all})"));
    output::cell(&format!("{} {}{}", vertex.kind, vertex.id, notes.unwrap_or_default()))
}

/// Draws the nodes behind one. Those behind a node are drawn only once.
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
