//! `cluster tune`: searches for the best hyperparameters of a job or a command.

mod file;
mod options;
mod report;
mod search;

use std::path::Path;

use api::protocol::command::{Apply, Command, Recorded};
use client::ClusterClient;
use coordinator_core::kinds::child::Child;
use coordinator_core::kinds::tuning::Tuning;
use coordinator_core::kinds::{Kind, RecordOf};

pub use self::file::{of_file, of_table};
pub use self::options::Tune;
use self::search::Search;
use crate::args::Global;
use crate::context::{Access, cluster_dir, free_run_folder, load_config};
use crate::embedded::{Embedded, EmbeddedOptions};
use crate::error::Result;
use crate::reader::Reader;
use crate::signals::{EXIT_INTERRUPTED, Signals};
use crate::{follow, output};

/// The number of trials listed at the end of a search.
const TRIALS_SHOWN: usize = 10;
/// The maximum number of warnings about files that several trials have overwritten.
const FILES_SHOWN: usize = 5;

/// Validates a search and uploads its code, for a schedule or trigger to start later. Creates no
/// record.
pub async fn child(global: &Global, args: &Tune) -> Result<Child> {
    let (search, (access, store)) = (Search::read(global, args).await?, Access::find(global)?);
    Ok(Child::Record(search.for_cluster(global, &access, &store).await?))
}

/// Validates a search for a pipeline step. Uploads nothing, because a pipeline uploads one folder
/// for all its steps.
pub async fn unsent(global: &Global, args: &Tune) -> Result<(Apply, Vec<search::RunOptions>)> {
    Ok(Search::read(global, args).await?.into_parts())
}

/// Runs a search, or shows one.
pub async fn tune(global: &Global, args: &Tune) -> Result<()> {
    if let Some(name) = &args.show {
        let client = Reader::find(global).await?;
        let search = client.record::<Tuning>(name).await?;
        return report::print(global, &client, &search, usize::MAX).await;
    }

    if args.run.local {
        let global = &global.local();
        return local(global, Search::read(global, args).await?).await;
    }

    let (search, (access, store)) = (Search::read(global, args).await?, Access::find(global)?);
    let client = access.connect().await?;
    let created =
        client.applied::<Tuning>(search.for_cluster(global, &access, &store).await?).await?;
    let name = created.id;

    let continues =
        format!("`cluster follow {name}` shows its progress, `cluster stop {name}` stops it");
    if args.run.detach {
        let document = serde_json::json!({ "tuning": name, "state": created.status.phase });
        output::result(global, &document, &format!("started search `{name}`; {continues}"));
        return Ok(());
    }

    let mut signals = Signals::new()?;
    let dir = &cluster_dir(global);
    tokio::select! {
        concluded = conclude(global, &client, &name, dir) => concluded,
        () = signals.wait() => {
            eprintln!("\nsearch `{name}` continues: {continues}");
            std::process::exit(EXIT_INTERRUPTED)
        }
    }
}

/// Runs a search on an embedded cluster. Ctrl-C stops it.
async fn local(global: &Global, search: Search) -> Result<()> {
    search.admit().await?;
    let (name, config) = (search.name.to_string(), load_config(global)?);
    let dir = global.dir.clone().unwrap_or_else(|| free_run_folder(&name));
    let store = config.store.clone();
    let options = EmbeddedOptions::local(global, dir.clone(), config, search.slots());

    Embedded::run(options, &mut Signals::new()?, async |access, client, signals| {
        client.applied::<Tuning>(search.for_cluster(global, &access, &store).await?).await?;
        if !global.json {
            eprintln!("its files are in `{0}`; other commands need --dir {0}", dir.display());
        }

        let mut concluded = std::pin::pin!(conclude(global, &client, &name, &dir));
        tokio::select! {
            concluded = &mut concluded => return concluded,
            () = signals.wait() => eprintln!("stopping; press Ctrl-C again to exit without waiting"),
        }

        let stop = Command::Stop { kind: Tuning::NAME.into(), name: name.clone() };
        client.execute::<Recorded<RecordOf<Tuning>>>(&stop).await?;
        tokio::select! {
            concluded = concluded => concluded,
            () = signals.wait() => std::process::exit(EXIT_INTERRUPTED),
        }
    })
    .await
}

/// Shows a search's progress and then its result. `dir` is the cluster's folder, if the cluster is
/// on this machine.
async fn conclude(global: &Global, client: &ClusterClient, name: &str, dir: &Path) -> Result<()> {
    if !global.json {
        eprintln!("started search `{name}`");
    }
    let ended = follow::record(client, Tuning::NAME, name, global.json).await?;

    let search = client.record::<Tuning>(name).await?;
    let mut trials = client.trials(&search).await?;
    coordinator_core::kinds::tuning::rank(&search.spec, &mut trials);
    let with_value = trials.iter().filter(|trial| trial.value().is_some());
    let ranking =
        Vec::from_iter(with_value.filter_map(|trial| Some(trial.run.as_ref()?.id.clone())));

    // The workers have ranked the trials already, but do not see an objective that is logged with MLflow.
    let here = std::env::current_dir().unwrap_or_default();
    let contested = worker::keep_best_files(dir, &here, name, &ranking);

    report::print(global, client, &search, TRIALS_SHOWN).await?;
    match contested {
        Ok(files) => warn_of_contested(&files),
        Err(error) => {
            eprintln!("warning: this folder may not have the best trial's files: {error}")
        }
    }
    follow::outcome_of(&ended).map_err(|error| error.told_by_result())
}

fn warn_of_contested(files: &[worker::ContestedFile]) {
    for file in files.iter().take(FILES_SHOWN) {
        eprintln!("warning: {}", worker::plain(&file.to_string()));
    }
    if files.len() > FILES_SHOWN {
        let more = files.len() - FILES_SHOWN;
        eprintln!("warning: the logs of the trials name {more} more such files");
    }
}
