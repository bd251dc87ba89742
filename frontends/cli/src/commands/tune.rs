//! `cluster tune`: searches for the best hyperparameters of a job or a command.

mod file;
mod options;
mod report;
mod search;

use std::path::Path;

use api::protocol::command::{ApplyRequest, Command, RecordWithVersion};
use client::ClusterClient;
use coordinator_core::kinds::child::ChildSpec;
use coordinator_core::kinds::tuning::Tuning;
use coordinator_core::kinds::{Kind, RecordOf};

pub use self::file::{args_from_file, args_from_table};
pub use self::options::TuneArgs;
use self::search::SearchPlan;
use crate::args::GlobalArgs;
use crate::context::{ClusterAccess, cluster_dir, free_run_folder, load_config};
use crate::embedded::{EmbeddedCluster, EmbeddedOptions};
use crate::error::Result;
use crate::reader::RecordReader;
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::{follow, output};

/// The number of trials listed at the end of a search.
const MAX_TRIALS_SHOWN: usize = 10;
/// The maximum number of warnings about files that several trials have overwritten.
const MAX_OVERWRITE_WARNINGS: usize = 5;

/// Validates a search and uploads its code, for a schedule or trigger to start later. Creates no
/// record.
pub async fn build_child(global: &GlobalArgs, args: &TuneArgs) -> Result<ChildSpec> {
    let search = SearchPlan::read(global, args).await?;
    let (access, store) = ClusterAccess::find(global)?;
    Ok(ChildSpec::Record(search.prepare_for_cluster(global, &access, &store).await?))
}

/// Validates a search for a pipeline step. Uploads nothing, because a pipeline uploads one folder
/// for all its steps.
pub async fn build_without_upload(
    global: &GlobalArgs,
    args: &TuneArgs,
) -> Result<(ApplyRequest, Vec<search::RunOptions>)> {
    Ok(SearchPlan::read(global, args).await?.into_parts())
}

/// Runs a search, or shows one.
pub async fn tune(global: &GlobalArgs, args: &TuneArgs) -> Result<()> {
    if let Some(name) = &args.show {
        let client = RecordReader::find(global).await?;
        let search = client.record::<Tuning>(name).await?;
        // `usize::MAX` shows all trials.
        return report::print_search(global, &client, &search, usize::MAX).await;
    }

    if args.run.local {
        let global = &global.for_local_run();
        return run_local(global, SearchPlan::read(global, args).await?).await;
    }

    let search = SearchPlan::read(global, args).await?;
    let (access, store) = ClusterAccess::find(global)?;
    let client = access.connect().await?;
    let record = client
        .apply_request::<Tuning>(search.prepare_for_cluster(global, &access, &store).await?)
        .await?;
    let name = record.id;

    let next_steps =
        format!("`cluster follow {name}` shows its progress, `cluster stop {name}` stops it");
    if args.run.detach {
        let document = serde_json::json!({ "tuning": name, "state": record.status.phase });
        output::print_result(global, &document, &format!("started search `{name}`; {next_steps}"));
        return Ok(());
    }

    let mut signals = Signals::new()?;
    let dir = &cluster_dir(global);
    tokio::select! {
        result = follow_and_report(global, &client, &name, dir) => result,
        () = signals.wait() => {
            eprintln!("\nsearch `{name}` is still running: {next_steps}");
            std::process::exit(EXIT_INTERRUPTED)
        }
    }
}

/// Runs a search on an embedded cluster. Ctrl-C stops it.
async fn run_local(global: &GlobalArgs, search: SearchPlan) -> Result<()> {
    search.check_local_gpus().await?;
    let name = search.name.to_string();
    let config = load_config(global)?;
    let dir = global.dir.clone().unwrap_or_else(|| free_run_folder(&name));
    let store = config.store.clone();
    let options = EmbeddedOptions::local(global, dir.clone(), config, search.max_slots());

    EmbeddedCluster::run(options, &mut Signals::new()?, async |access, client, signals| {
        client.apply_request::<Tuning>(search.prepare_for_cluster(global, &access, &store).await?).await?;
        if !global.json {
            eprintln!("its files are in `{0}`; other commands need --dir {0}", dir.display());
        }

        let mut follow_future = std::pin::pin!(follow_and_report(global, &client, &name, &dir));
        tokio::select! {
            result = &mut follow_future => return result,
            () = signals.wait() => eprintln!("stopping; press Ctrl-C again to exit without waiting"),
        }

        let stop = Command::Stop { kind: Tuning::NAME.into(), name: name.clone() };
        client.execute::<RecordWithVersion<RecordOf<Tuning>>>(&stop).await?;
        tokio::select! {
            result = follow_future => result,
            () = signals.wait() => std::process::exit(EXIT_INTERRUPTED),
        }
    })
    .await
}

/// Shows a search's progress and then its result. `dir` is the cluster's folder, if the cluster is
/// on this machine.
async fn follow_and_report(
    global: &GlobalArgs,
    client: &ClusterClient,
    name: &str,
    dir: &Path,
) -> Result<()> {
    if !global.json {
        eprintln!("started search `{name}`");
    }
    let final_entry = follow::follow_record(client, Tuning::NAME, name, global.json).await?;

    let search = client.record::<Tuning>(name).await?;
    let mut trials = client.trials(&search).await?;
    coordinator_core::kinds::tuning::sort_best_first(&search.spec, &mut trials);
    let scored_trials = trials.iter().filter(|trial| trial.value().is_some());
    let ranking =
        Vec::from_iter(scored_trials.filter_map(|trial| Some(trial.run.as_ref()?.id.clone())));

    // Where several trials wrote the same file, keep the best trial's version. The workers already
    // do so by their own ranking, but they cannot see an objective that is logged with MLflow.
    let current_dir = std::env::current_dir().unwrap_or_default();
    let overwritten_files = worker::keep_best_files(dir, &current_dir, name, &ranking);

    report::print_search(global, client, &search, MAX_TRIALS_SHOWN).await?;
    match overwritten_files {
        Ok(files) => warn_about_overwritten_files(&files),
        Err(error) => {
            eprintln!("warning: this folder may not have the best trial's files: {error}")
        }
    }
    follow::record_outcome(&final_entry).map_err(|error| error.mark_reported_in_result())
}

fn warn_about_overwritten_files(files: &[worker::ContestedFile]) {
    for file in files.iter().take(MAX_OVERWRITE_WARNINGS) {
        eprintln!("warning: {}", worker::strip_escapes(&file.to_string()));
    }
    if files.len() > MAX_OVERWRITE_WARNINGS {
        let omitted_count = files.len() - MAX_OVERWRITE_WARNINGS;
        eprintln!("warning: the trial logs list {omitted_count} more such files");
    }
}
