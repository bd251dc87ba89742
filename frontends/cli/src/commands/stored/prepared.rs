//! `cluster store prepared`: lists and deletes the tokens and indexes that jobs have stored.

use api::records::{KIND_JOB, Workload};
use api::{ExitClass, WorkloadSpec};
use clap::Args;
use client::ClusterClient;
use store::prepared::{DatasetUsage, list_datasets};

use super::clusters::{open_store, own_marker};
use crate::args::GlobalArgs;
use crate::error::{CliError, Result};
use crate::output;
use crate::waiting::announce_if_slow;

/// Arguments of `cluster store prepared`.
#[derive(Debug, Args)]
pub struct PreparedArgs {
    /// Delete the entries with this id, in all projects. The dataset itself is not changed.
    #[arg(long, value_name = "ID")]
    delete: Option<String>,
}

pub(super) async fn execute(global: &GlobalArgs, args: &PreparedArgs) -> Result<()> {
    let (store, client) = open_store(global).await?;
    let mut datasets = list_datasets(&store, &own_marker(&client).await?).await?;
    let Some(id) = &args.delete else {
        let header = ["id", "project", "size", "dataset"];
        output::print_list(
            global,
            &datasets,
            &header,
            format_row,
            "the store has no prepared data",
        );
        return Ok(());
    };

    datasets.retain(|dataset| dataset.id == *id);
    if datasets.is_empty() {
        let message = format!("no prepared data have the id `{}`", output::sanitize(id));
        let hint = "`cluster store prepared` lists them";
        return Err(CliError::new(ExitClass::NotFound, message).with_hint(hint));
    }

    for dataset in &datasets {
        check_unused(&client, dataset).await?;
        announce_if_slow("the deletion", dataset.delete(&store)).await?;
        let message = format!("deleted the data prepared from {}", dataset.uri);
        output::print_result(global, dataset, &output::sanitize(&message));
    }
    Ok(())
}

fn format_row(dataset: &DatasetUsage) -> Vec<String> {
    let size = output::format_bytes(dataset.bytes);
    [&dataset.id, &dataset.project, &size, &dataset.uri].map(|it| output::sanitize(it)).into()
}

/// Fails if an unfinished job reads the dataset.
async fn check_unused(client: &ClusterClient, dataset: &DatasetUsage) -> Result<()> {
    let jobs: Vec<Workload<WorkloadSpec>> = client.records(KIND_JOB, Vec::new()).await?;
    for job in jobs.iter().filter(|job| !job.status.phase.is_terminal()) {
        let uris = job.spec.channel_uris();
        if uris.values().any(|uri| uri.trim_end_matches('/') == dataset.uri) {
            let message = format!("`{}` uses these data: let it finish, or stop it first", job.id);
            return Err(CliError::new(ExitClass::Conflict, message));
        }
    }
    Ok(())
}
