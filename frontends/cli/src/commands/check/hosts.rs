//! `cluster check gpu --cluster` runs an all-reduce across the GPUs of all workers.
//!
//! The check is submitted as an ordinary *command* (a workload like those of `cluster run`) with
//! one process per GPU ([`super::rank`]), so it has the permissions, limits and environment of a
//! job. The report is built from the command's log.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::Duration;

use api::Secret;
use api::job::RankCount;
use api::pb::LogLine;
use api::protocol::events::JobEvent;
use api::queue::QueueOptions;
use api::random::{SECRET_BYTES, random_hex};
use api::records::{JobStatus, Phase, Placement, WorkerState, WorkerView, Workload};
use api::resources::TaskResources;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::spec::limit::TimeLimit;
use client::ClusterClient;
use tokio_stream::StreamExt;

use super::CheckGpuArgs;
use super::rank::{RankMessage, SECRET_VARIABLE};
use super::report::{CheckState, GpuReport};
use super::stages::{ALL_REDUCE, report_all_reduce};
use crate::args::GlobalArgs;
use crate::commands::run::encrypt_secrets;
use crate::context::ClusterAccess;
use crate::error::{CliError, ErrorContext, Result};
use crate::follow::format_status;
use crate::output::format_count;
use crate::signals::{EXIT_INTERRUPTED, Signals};

const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The final status, rank placements and log of the command's last attempt.
struct CommandOutcome {
    status: JobStatus,
    placements: Vec<Placement>,
    lines: Vec<LogLine>,
}

pub async fn check_cluster(
    global: &GlobalArgs,
    args: &CheckGpuArgs,
    queue: QueueOptions,
) -> Result<()> {
    let (access, _, client) = ClusterAccess::find_and_connect(global).await?;
    let workers = client.workers().await?;
    let host_filter = queue.host_selector();
    let eligible_gpus = |worker: &WorkerView| {
        worker.resources.gpus.iter().filter(|gpu| host_filter.allows_gpu(gpu)).count() as u32
    };
    let eligible_workers =
        workers.iter().filter(|it| host_filter.allows(&it.resources) && eligible_gpus(it) > 0);
    let (ready_workers, unavailable_workers): (Vec<&WorkerView>, Vec<_>) =
        eligible_workers.partition(|worker| worker.state == WorkerState::Attached);

    let ranks: u32 =
        ready_workers.iter().map(|worker| eligible_gpus(worker).min(worker.slots)).sum();
    let Some(ranks) = NonZeroU32::new(ranks).filter(|ranks| ranks.get() > 1) else {
        let gpu_count = format_count(ranks, "GPU");
        let qualifier = if host_filter.matches_any_host() { "" } else { "chosen " };
        let message =
            format!("the {qualifier}workers offer {gpu_count}, but an all-reduce needs at least 2");
        return Err(CliError::usage(message)
            .with_hint("`cluster workers --json` shows their GPUs, slots and states"));
    };

    let mut report = GpuReport::start(global.json);
    let spec =
        CommandSpec { ranks: RankCount::Fixed(ranks), queue, ..command_spec(args, &access).await? };
    let mut signals = Signals::new()?;
    let id = format!("@{}", client.submit(&spec).await?.id);
    eprintln!(
        "checking {ALL_REDUCE} on {} as `{}` ...",
        format_count(ranks.get(), "GPU"),
        spec.name
    );

    let outcome = tokio::select! {
        outcome = wait_for_outcome(&client, &id) => outcome?,
        () = signals.wait() => {
            let stop = client.stop::<CommandSpec>(KIND_COMMAND, &id);
            if !matches!(tokio::time::timeout(STOP_TIMEOUT, stop).await, Ok(Ok(_))) {
                eprintln!("it may still run: stop it with `cluster stop {}`", spec.name);
            }
            std::process::exit(EXIT_INTERRUPTED)
        }
    };

    report_outcome(&mut report, args, ranks.get(), outcome);
    let mut skip = |worker: &WorkerView, reason: String| {
        report.add_check(
            CheckState::Skipped,
            &format!("{ALL_REDUCE} on {}", worker.name),
            None,
            &reason,
        );
    };
    for worker in ready_workers.into_iter().filter(|worker| worker.slots < eligible_gpus(worker)) {
        let unused_gpus = format_count(eligible_gpus(worker) - worker.slots, "GPU");
        let slots = format_count(worker.slots, "slot");
        skip(worker, format!("{unused_gpus} skipped, because the worker has only {slots}"));
    }
    for worker in unavailable_workers {
        skip(worker, format!("the worker accepts no work (state: {})", worker.state));
    }

    report.finish()
}

/// Returns the command spec, in which the caller sets the rank count. The command runs each
/// worker's own `cluster` binary through `COHORT_PROGRAM`, because its path differs between hosts.
async fn command_spec(args: &CheckGpuArgs, access: &ClusterAccess) -> Result<CommandSpec> {
    let suffix = random_hex::<4>().or_internal("cannot generate a command name")?;
    let secret = Secret::new(random_hex::<SECRET_BYTES>().or_internal("cannot generate a secret")?);

    let CheckGpuArgs { time, timeout, max_size, .. } = args;
    let script = format!(
        "exec \"$COHORT_PROGRAM\" check gpu --as-rank --time {time} --timeout {timeout} --max-size {max_size}"
    );
    let argv = vec!["sh".into(), "-c".into(), script];
    Ok(CommandSpec {
        resources: TaskResources { gpus: 1, ..TaskResources::default() },
        limits: [(TimeLimit::Queued, *timeout)].into(),
        secrets: encrypt_secrets(access, &[(SECRET_VARIABLE.into(), secret)]).await?,
        ..CommandSpec::new(format!("check-gpu-{suffix}").parse()?, argv)
    })
}

async fn wait_for_outcome(client: &ClusterClient, id: &str) -> Result<CommandOutcome> {
    let mut events = client.watch(id).await?;
    let mut placements = Vec::new();
    let mut last_reason = String::new();
    while let Some(event) = events.next().await {
        let JobEvent::Status(status) = event? else { continue };
        if status.phase == Phase::Queued && status.wait.is_some() && status.reason != last_reason {
            eprintln!("it is queued: {}", status.reason);
            last_reason.clone_from(&status.reason);
        }
        // `gang` lists where the ranks currently run. Remember the most complete list.
        if status.gang.len() >= placements.len() {
            placements = status.gang;
        }
        if status.phase.is_terminal() {
            break;
        }
    }

    // Follow the logs of all ranks to their end.
    let mut log = client.logs(id, None, true).await?;
    let mut lines = Vec::new();
    while let Some(line) = log.next().await {
        lines.push(line?);
    }
    let status = client.get::<Workload<CommandSpec>>(KIND_COMMAND, id).await?.1.status;

    // A preempted command restarts as a new generation, so keep only the last generation's log.
    let last_generation = lines.iter().map(|line| line.generation).max();
    lines.retain(|line| Some(line.generation) == last_generation);
    Ok(CommandOutcome { status, placements, lines })
}

fn report_outcome(
    report: &mut GpuReport,
    args: &CheckGpuArgs,
    ranks: u32,
    CommandOutcome { status, placements, mut lines }: CommandOutcome,
) {
    let worker_name = |rank: u32| match placements.iter().find(|placement| placement.rank.0 == rank)
    {
        Some(placement) => placement.worker.to_string(),
        None => format!("the worker of rank {rank}"),
    };

    let mut measurements = Vec::new();
    // Has an entry for each rank that finished, which is `None` if the rank succeeded.
    let mut failure_by_rank = BTreeMap::new();
    let mut error_lines = BTreeMap::new();
    lines.sort_by_key(|line| (line.rank, line.sequence));
    for LogLine { rank, text, .. } in lines {
        match serde_json::from_str(&text) {
            Ok(RankMessage::Host(host, locked_memory)) => {
                report.add_host(Some(&worker_name(rank)), host, locked_memory)
            }
            Ok(RankMessage::Measurement(measurement)) => measurements.push(measurement),
            Ok(RankMessage::Finished(failure)) => drop(failure_by_rank.insert(rank, failure)),
            // The program has failed before it could send a message.
            Err(_) if text.starts_with("error: ") => drop(error_lines.insert(rank, text)),
            Err(_) => {}
        }
    }

    let is_complete = (0..ranks).all(|rank| failure_by_rank.get(&rank) == Some(&None))
        && !measurements.is_empty();
    let workers: BTreeSet<String> = (0..ranks).map(worker_name).collect();
    let hardware =
        format!("{} of {}", format_count(ranks, "GPU"), format_count(workers.len(), "worker"));
    report_all_reduce(report, args, &measurements, ranks, &hardware, is_complete);

    // Group the failures, because the ranks of one host usually fail for the same reason.
    let mut failures = BTreeMap::<(String, String), Vec<u32>>::new();
    for rank in 0..ranks {
        if let Some(reason) =
            failure_by_rank.remove(&rank).unwrap_or_else(|| error_lines.remove(&rank))
        {
            let rank_placements = placements.iter().filter(|placement| placement.rank.0 == rank);
            let gpus = rank_placements.flat_map(|placement| &placement.gpus);
            failures.entry((worker_name(rank), reason)).or_default().extend(gpus);
        }
    }
    for ((worker, reason), gpus) in &failures {
        let gpu = gpus.first().copied().filter(|_| gpus.len() == 1);
        report.add_check(CheckState::Failed, &format!("{ALL_REDUCE} on {worker}"), gpu, reason);
    }

    if !is_complete && failures.is_empty() {
        let message = match status.phase {
            Phase::Succeeded => "the command log is incomplete".to_owned(),
            phase => format!("the command {}", format_status(phase, &status.reason)),
        };
        report.add_check(CheckState::Failed, ALL_REDUCE, None, &message);
    }
}
