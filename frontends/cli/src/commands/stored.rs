//! `cluster store`: inspects and deletes what other clusters have left in the object store. The
//! submodules also let `submit`, `run` and `resume` continue those clusters' runs, called *stored
//! runs*.

pub(super) mod adopt;
mod clusters;
mod data;
pub(super) mod launch;
pub(super) mod lookup;
mod prepared;
pub(super) mod resume;

use api::Name;
use api::protocol::stored::{ADOPTED_FROM_TAG, RunFilter, StoredRun};
use clap::Subcommand;
use coordinator_core::ownership::tag_from_marker;
use serde_json::json;

use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::Result;
use crate::output;

/// The subcommands of `cluster store`.
#[derive(Debug, Subcommand)]
pub enum StoreCommand {
    /// List the runs of other clusters in the store. `cluster resume` continues one.
    Runs {
        /// Only the runs with this name.
        name: Option<Name>,
    },
    /// List the other clusters that have used the store.
    Clusters,
    /// Delete the runs, models and images of a dead cluster.
    Delete(clusters::DeleteClusterArgs),
    /// List or delete the tokens and indexes that jobs have prepared from streamed data.
    Prepared(prepared::PreparedArgs),
}

pub async fn execute(global: &GlobalArgs, command: StoreCommand) -> Result<()> {
    match command {
        StoreCommand::Runs { name } => list_runs(global, name).await,
        StoreCommand::Clusters => clusters::list_clusters(global).await,
        StoreCommand::Prepared(args) => prepared::execute(global, &args).await,
        StoreCommand::Delete(args) => clusters::delete_cluster(global, &args).await,
    }
}

async fn list_runs(global: &GlobalArgs, name: Option<Name>) -> Result<()> {
    let client = connect(global).await?;
    let listing =
        lookup::search_runs(&client, name.map_or(RunFilter::All, RunFilter::Name)).await?;
    for problem in &listing.read_errors {
        eprintln!("warning: {}", output::sanitize(problem));
    }
    if listing.omitted_count > 0 {
        eprintln!("note: {} older runs are not shown: filter by name", listing.omitted_count);
    }

    if global.json {
        listing.runs.iter().for_each(|run| output::print_json(&run_to_json(run)));
        return Ok(());
    }

    let header = ["name", "id", "cluster", "state", "step", "submitted", "model"];
    let rows = listing.runs.iter().map(format_row).collect();
    let projects = listing.runs.iter().map(|run| run.project.as_str());
    output::print_table_with_projects(
        &header,
        rows,
        projects,
        "the store has no matching runs from other clusters",
    );
    Ok(())
}

fn run_to_json(run: &StoredRun) -> serde_json::Value {
    json!({
        "name": run.name,
        "id": run.id,
        "kind": run.spec.kind(),
        "cluster": tag_from_marker(&run.cluster),
        "project": run.project,
        "user": run.user,
        "state": lookup::state_label(run),
        "step": run.step(),
        "submitted_ms": run.submitted_ms,
        "secrets": run.secrets,
        "adopted_from": run.tags.get(ADOPTED_FROM_TAG),
        "model": lookup::model_uri(run),
    })
}

fn format_row(run: &StoredRun) -> Vec<String> {
    vec![
        run.name.to_string(),
        run.id.to_string(),
        tag_from_marker(&run.cluster).to_owned(),
        lookup::state_label(run),
        run.step().map_or("-".to_owned(), |step| step.0.to_string()),
        output::format_ago(run.submitted_ms),
        lookup::model_uri(run).unwrap_or_else(|| "-".to_owned()),
    ]
}
