//! `cluster store`: inspects and deletes what other clusters have left in the object store. The
//! submodules also let `submit`, `run` and `resume` continue those clusters' runs, called *stored
//! runs*.

pub(super) mod adopt;
mod clusters;
mod data;
pub(super) mod launch;
pub(super) mod lookup;
pub(super) mod resume;

use api::Name;
use api::protocol::stored::{ADOPTED_FROM_TAG, RunFilter, StoredRun};
use clap::Subcommand;
use coordinator_core::ownership::tag_of_mark;
use serde_json::json;

use crate::args::Global;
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
    Delete(clusters::Delete),
}

pub async fn execute(global: &Global, command: StoreCommand) -> Result<()> {
    match command {
        StoreCommand::Runs { name } => list_runs(global, name).await,
        StoreCommand::Clusters => clusters::list(global).await,
        StoreCommand::Delete(args) => clusters::delete(global, &args).await,
    }
}

async fn list_runs(global: &Global, name: Option<Name>) -> Result<()> {
    let client = connect(global).await?;
    let found = lookup::search(&client, name.map_or(RunFilter::All, RunFilter::Name)).await?;
    for problem in &found.unreadable {
        eprintln!("warning: {}", output::cell(problem));
    }
    if found.omitted > 0 {
        eprintln!("note: {} older runs are not shown: select some by their name", found.omitted);
    }

    if global.json {
        found.runs.iter().for_each(|run| output::json(&document(run)));
        return Ok(());
    }

    let header = ["name", "id", "cluster", "state", "step", "submitted", "model"];
    let rows = found.runs.iter().map(row).collect();
    let projects = found.runs.iter().map(|run| run.project.as_str());
    output::table_of_projects(
        &header,
        rows,
        projects,
        "the store describes no such runs of other clusters",
    );
    Ok(())
}

fn document(run: &StoredRun) -> serde_json::Value {
    json!({
        "name": run.name,
        "id": run.id,
        "kind": run.spec.kind(),
        "cluster": tag_of_mark(&run.cluster),
        "project": run.project,
        "user": run.user,
        "state": lookup::state_label(run),
        "step": run.step(),
        "submitted_ms": run.submitted_ms,
        "secrets": run.secrets,
        "adopted_from": run.tags.get(ADOPTED_FROM_TAG),
        "model": lookup::model_address(run),
    })
}

fn row(run: &StoredRun) -> Vec<String> {
    vec![
        run.name.to_string(),
        run.id.to_string(),
        tag_of_mark(&run.cluster).to_owned(),
        lookup::state_label(run),
        run.step().map_or("-".to_owned(), |step| step.0.to_string()),
        output::ago(run.submitted_ms),
        lookup::model_address(run).unwrap_or_else(|| "-".to_owned()),
    ]
}
