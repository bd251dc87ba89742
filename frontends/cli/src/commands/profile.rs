//! `cluster profile` records a few steps of a running job, writes them as a trace for Perfetto, and
//! prints where the time goes.

mod chrome_trace;
mod summary;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::diagnosis::profile::{
    MAX_PROFILED_STEPS, ProfileProgress, ProfileRequest, RankProfile, SPANS_PER_PAGE,
};
use api::protocol::command::Command;
use api::{Name, Rank};
use clap::Args;
use client::ClusterClient;
use serde_json::json;

use self::summary::RankSummary;
use crate::args::GlobalArgs;
use crate::context::connect;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments of `cluster profile`.
#[derive(Debug, Args)]
pub struct ProfileArgs {
    /// The job's name or id.
    name: String,
    /// The number of steps to record, at most 20.
    #[arg(long, default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_PROFILED_STEPS)))]
    steps: u32,
    /// Record this rank [default: the first 8 ranks]. May be repeated.
    #[arg(long)]
    rank: Vec<u32>,
    /// The trace file to write [default: ID-step-STEP.trace.json].
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
}

/// Runs `cluster profile JOB`.
pub async fn run(global: &GlobalArgs, args: &ProfileArgs) -> Result<()> {
    if let Some(path) = &args.output
        && !std::path::absolute(path).is_ok_and(|path| path.parent().is_some_and(Path::is_dir))
    {
        let path = path.display();
        return Err(CliError::usage(format!("cannot write the trace to {path}: no such folder")));
    }

    let (job, profiles) = record(&connect(global).await?, args, !global.json).await?;
    let first_step = profiles.iter().map(|it| it.first_step.0).min().unwrap_or_default();
    let default_path = || PathBuf::from(format!("{job}-step-{first_step}.trace.json"));
    let path = args.output.clone().unwrap_or_else(default_path);
    chrome_trace::write(&path, &profiles).map_err(|error| {
        CliError::usage(format!("cannot write the trace to {}: {error}", path.display()))
    })?;

    let ranks: Vec<RankSummary> = profiles.iter().map(RankSummary::new).collect();
    if global.json {
        let file = path.to_string_lossy();
        output::print_json(&json!({ "job": job, "file": file, "ranks": ranks }));
        return Ok(());
    }

    if let Some(first_rank) = ranks.first() {
        first_rank.print();
    }
    output::print_line(&format!(
        "\nwrote the trace of {} to {}: open it at https://ui.perfetto.dev",
        output::format_count(ranks.len(), "rank"),
        path.display()
    ));
    Ok(())
}

/// Starts the recording, waits for it, and reads all its pages. Also returns the job's id.
async fn record(
    client: &ClusterClient,
    args: &ProfileArgs,
    shows_progress: bool,
) -> Result<(Name, Vec<RankProfile>)> {
    let id = api::random::random_u64().or_internal("cannot choose the profile's id")?;
    let ranks: BTreeSet<Rank> = args.rank.iter().copied().map(Rank).collect();
    let query = async |job: String, generation, page| {
        let request = ProfileRequest { id, steps: args.steps, page };
        let command = Command::Profile { job, generation, ranks: ranks.clone(), request };
        client.execute::<ProfileProgress>(&command).await
    };

    // The name could move to a newer job, so later requests use the id.
    let ProfileProgress { job, generation, .. } = query(args.name.clone(), None, 0).await?;
    if shows_progress {
        eprintln!("recording {} of `{job}`", output::format_count(args.steps, "step"));
    }

    let mut profiles: Vec<RankProfile> = Vec::new();
    let mut page = 0;
    loop {
        let Some(pages) = query(format!("@{job}"), Some(generation), page).await?.pages else {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        };

        let is_last_page = pages.iter().all(|it| it.spans.len() < SPANS_PER_PAGE);
        if page == 0 {
            profiles = pages;
        } else {
            profiles.iter_mut().zip(pages).for_each(|(all, next)| all.spans.extend(next.spans));
        }
        if is_last_page {
            return Ok((job, profiles));
        }
        page += 1;
    }
}
