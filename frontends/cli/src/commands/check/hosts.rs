//! `cluster check gpu --cluster` runs an all-reduce across the GPUs of all workers.
//!
//! The check is submitted as an ordinary command workload with one process per GPU
//! ([`super::rank`]), so it has the permissions, limits and environment of a job. The report is
//! built from the command's log.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::Duration;

use api::Secret;
use api::job::Ranks;
use api::pb::LogLine;
use api::protocol::events::JobEvent;
use api::queue::Queueing;
use api::random::{SECRET_BYTES, random_hex};
use api::records::{JobStatus, Phase, Placement, WorkerState, WorkerView, Workload};
use api::resources::TaskResources;
use api::spec::command::{CommandSpec, KIND_COMMAND};
use api::spec::limit::Limit;
use client::ClusterClient;
use tokio_stream::StreamExt;

use super::CheckGpu;
use super::measured::{ALL_REDUCE, judge_sums};
use super::rank::{SECRET_VARIABLE, Told};
use super::report::{Report, State};
use crate::args::Global;
use crate::commands::run::encrypt;
use crate::context::Access;
use crate::error::{CliError, Context, Result};
use crate::follow::sentence;
use crate::output::count;
use crate::signals::{EXIT_INTERRUPTED, Signals};

const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The final status, rank placements and log of the command's last attempt.
struct Ended {
    status: JobStatus,
    gang: Vec<Placement>,
    lines: Vec<LogLine>,
}

pub async fn check(global: &Global, args: &CheckGpu, queue: Queueing) -> Result<()> {
    let (access, _, client) = Access::connected(global).await?;
    let (workers, hosts) = (client.workers().await?, queue.hosts());
    let gpus = |worker: &WorkerView| {
        worker.resources.gpus.iter().filter(|gpu| hosts.allows_gpu(gpu)).count() as u32
    };
    let chosen = workers.iter().filter(|it| hosts.allows(&it.resources) && gpus(it) > 0);
    let (ready, others): (Vec<&WorkerView>, Vec<_>) =
        chosen.partition(|worker| worker.state == WorkerState::Attached);

    let ranks: u32 = ready.iter().map(|worker| gpus(worker).min(worker.slots)).sum();
    let Some(ranks) = NonZeroU32::new(ranks).filter(|ranks| ranks.get() > 1) else {
        let (found, which) = (count(ranks, "GPU"), if hosts.is_any() { "" } else { "chosen " });
        let text = format!("the {which}workers offer {found}, but an all-reduce needs at least 2");
        return Err(CliError::usage(text)
            .with_hint("`cluster workers --json` shows their GPUs, slots and states"));
    };

    let mut report = Report::begin(global.json);
    let spec = CommandSpec { ranks: Ranks::Fixed(ranks), queue, ..command(args, &access).await? };
    let mut signals = Signals::new()?;
    let id = format!("@{}", client.submit(&spec).await?.id);
    eprintln!("checking {ALL_REDUCE} on {} as `{}` ...", count(ranks.get(), "GPU"), spec.name);

    let ended = tokio::select! {
        ended = follow(&client, &id) => ended?,
        () = signals.wait() => {
            let stop = client.stop::<CommandSpec>(KIND_COMMAND, &id);
            if !matches!(tokio::time::timeout(STOP_TIMEOUT, stop).await, Ok(Ok(_))) {
                eprintln!("it may still run: stop it with `cluster stop {}`", spec.name);
            }
            std::process::exit(EXIT_INTERRUPTED)
        }
    };

    judge(&mut report, args, ranks.get(), ended);
    let mut skip = |worker: &WorkerView, why: String| {
        report.add(State::Skipped, &format!("{ALL_REDUCE} on {}", worker.name), None, &why);
    };
    for worker in ready.into_iter().filter(|worker| worker.slots < gpus(worker)) {
        let (left, slots) =
            (count(gpus(worker) - worker.slots, "GPU"), count(worker.slots, "slot"));
        skip(worker, format!("{left} left out, because the worker has only {slots}"));
    }
    for worker in others {
        skip(worker, format!("the worker takes no work (state: {})", worker.state));
    }

    report.end()
}

/// Returns the command spec, for a single rank. The command runs the worker's own binary, whose
/// path differs between hosts.
async fn command(args: &CheckGpu, access: &Access) -> Result<CommandSpec> {
    let number = random_hex::<4>().or_internal("cannot name the command")?;
    let secret = Secret::new(random_hex::<SECRET_BYTES>().or_internal("cannot make a secret")?);

    let CheckGpu { time, timeout, max_size, .. } = args;
    let script = format!(
        "exec \"$COHORT_PROGRAM\" check gpu --as-rank --time {time} --timeout {timeout} --max-size {max_size}"
    );
    let argv = vec!["sh".into(), "-c".into(), script];
    Ok(CommandSpec {
        resources: TaskResources { gpus: 1, ..TaskResources::default() },
        limits: [(Limit::Queued, *timeout)].into(),
        secrets: encrypt(access, &[(SECRET_VARIABLE.into(), secret)]).await?,
        ..CommandSpec::new(format!("check-gpu-{number}").parse()?, argv)
    })
}

async fn follow(client: &ClusterClient, id: &str) -> Result<Ended> {
    let (mut events, mut gang, mut told) = (client.watch(id).await?, Vec::new(), String::new());
    while let Some(event) = events.next().await {
        let JobEvent::Status(status) = event? else { continue };
        if status.phase == Phase::Queued && status.wait.is_some() && status.reason != told {
            eprintln!("it is queued: {}", status.reason);
            told.clone_from(&status.reason);
        }
        if status.gang.len() >= gang.len() {
            gang = status.gang;
        }
        if status.phase.is_terminal() {
            break;
        }
    }

    let (mut log, mut lines) = (client.logs(id, None, true).await?, Vec::new());
    while let Some(line) = log.next().await {
        lines.push(line?);
    }
    let status = client.get::<Workload<CommandSpec>>(KIND_COMMAND, id).await?.1.status;

    // A preempted command restarts, so keep only the log of its last generation.
    let last = lines.iter().map(|line| line.generation).max();
    lines.retain(|line| Some(line.generation) == last);
    Ok(Ended { status, gang, lines })
}

fn judge(
    report: &mut Report,
    args: &CheckGpu,
    ranks: u32,
    Ended { status, gang, mut lines }: Ended,
) {
    let worker = |rank: u32| match gang.iter().find(|place| place.rank.0 == rank) {
        Some(place) => place.worker.to_string(),
        None => format!("the worker of rank {rank}"),
    };

    let (mut sums, mut outcomes, mut last_words) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
    lines.sort_by_key(|line| (line.rank, line.sequence));
    for LogLine { rank, text, .. } in lines {
        match serde_json::from_str(&text) {
            Ok(Told::Host(host, locked)) => report.host(Some(&worker(rank)), host, locked),
            Ok(Told::Sum(sum)) => sums.push(sum),
            Ok(Told::Ended(failure)) => drop(outcomes.insert(rank, failure)),
            // For example, the usage error of an older release that has no `--as-rank`.
            Err(_) if text.starts_with("error: ") => drop(last_words.insert(rank, text)),
            Err(_) => {}
        }
    }

    let is_complete = (0..ranks).all(|rank| outcomes.get(&rank) == Some(&None)) && !sums.is_empty();
    let workers: BTreeSet<String> = (0..ranks).map(worker).collect();
    let place = format!("{} of {}", count(ranks, "GPU"), count(workers.len(), "worker"));
    judge_sums(report, args, &sums, ranks, &place, is_complete);

    // Group the failures, because the ranks of one host usually fail for the same reason.
    let mut failures = BTreeMap::<(String, String), Vec<u32>>::new();
    for rank in 0..ranks {
        if let Some(why) = outcomes.remove(&rank).unwrap_or_else(|| last_words.remove(&rank)) {
            let own = gang.iter().filter(|place| place.rank.0 == rank);
            let gpus = own.flat_map(|place| &place.gpus);
            failures.entry((worker(rank), why)).or_default().extend(gpus);
        }
    }
    for ((worker, why), gpus) in &failures {
        let gpu = gpus.first().copied().filter(|_| gpus.len() == 1);
        report.add(State::Failed, &format!("{ALL_REDUCE} on {worker}"), gpu, why);
    }

    if !is_complete && failures.is_empty() {
        let text = match status.phase {
            Phase::Succeeded => "lines of the command's log are missing".to_owned(),
            phase => format!("the command {}", sentence(phase, &status.reason)),
        };
        report.add(State::Failed, ALL_REDUCE, None, &text);
    }
}
