//! `cluster bench recovery`: measures how long a job pauses when a rank dies, leaves or joins.
//!
//! The job runs on an in-process cluster, and faults are injected one at a time. Each fault starts
//! a new *generation* of the job's ranks.
//!
//! For a signal, the pause lasts from the signal to the start of the next step. In this time, the
//! loss is detected, the coordinator decides what to do, and the ranks form a new group and agree
//! on a state. A new process also has to start and receive the state.
//!
//! When a rank leaves or joins, the pause lasts from the end of the last step before the change to
//! the start of the first step after it. A step's start is the arrival time of its report minus its
//! duration.

use std::num::NonZeroU32;
use std::time::Instant;

use api::config::ClusterConfig;
use api::job::{Elastic, Ranks};
use api::{Generation, JobSpec, Name};
use chaos::Random;
use client::ClusterClient;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Serialize;

use super::measure::{Spread, milliseconds, steps_only};
use super::on_cluster::on_cluster;
use super::view::View;
use crate::args::{BenchFault, BenchRecovery, Global};
use crate::error::{CliError, Context, Result};
use crate::output;
use crate::processes::rank_processes;

/// More steps than a job completes in this benchmark.
const STEPS_MAX: u64 = 1_000_000;

/// One fault and its effect.
#[derive(Clone, Debug, Serialize)]
struct Sample {
    /// One of `kill`, `stop`, `leave` and `join`.
    event: &'static str,
    /// Seconds until the coordinator had recorded the next generation.
    decided: f64,
    /// Seconds for which training was paused.
    stall: f64,
    /// Seconds that the first step after the fault took.
    next_step: f64,
    /// Steps that were reported before and had to be repeated.
    steps_lost: u64,
    /// The number of processes that survived the fault.
    survivors: usize,
    /// The number of processes that should have survived it.
    survivors_expected: usize,
}

/// The results of `cluster bench recovery` for one kind of event. Times are in seconds.
#[derive(Debug, Serialize)]
struct RecoveryReport {
    fault: &'static str,
    ranks: u32,
    faults: usize,
    stall_median: f64,
    stall_min: f64,
    stall_max: f64,
    decided_median: f64,
    decided_max: f64,
    redone_step_median: f64,
    steps_lost_max: u64,
    survivors_lost: usize,
    samples: Vec<Sample>,
}

/// Runs the job and injects the faults.
pub async fn run(global: &Global, args: BenchRecovery) -> Result<()> {
    let BenchRecovery { job, faults, seed, fault, check } = args;
    if faults == 0 {
        return Err(CliError::usage("--faults 0: expected at least 1"));
    }

    let mut spec = steps_only(global, job, STEPS_MAX).await?;
    let ranks = spec.resources.ranks.max();
    if ranks < 2 {
        let text = "resources.ranks = 1: expected at least 2, so that a rank is left after a fault";
        return Err(CliError::usage(text));
    }

    let (workers, slots) = match fault {
        BenchFault::Kill | BenchFault::Stop => (1, ranks),
        BenchFault::Drain => {
            let bounds = NonZeroU32::new(ranks - 1).zip(NonZeroU32::new(ranks));
            if let Some((min, max)) = bounds {
                spec.resources.ranks = Ranks::Elastic(Elastic { min, max });
            }
            (ranks, 1)
        }
    };

    let samples = on_cluster(ClusterConfig::default(), workers, slots, async |client| {
        let mut bench = Bench::begin(client, &spec, ranks, seed).await?;
        let mut samples = Vec::new();
        for number in 1..=faults {
            let new = match fault {
                BenchFault::Kill => vec![bench.signal("kill", Signal::SIGKILL).await?],
                BenchFault::Stop => vec![bench.signal("stop", Signal::SIGSTOP).await?],
                BenchFault::Drain => bench.leave_and_join().await?,
            };
            if !global.json {
                for Sample { event, stall, .. } in &new {
                    eprintln!("{number} of {faults}: {event}: paused for {}", milliseconds(*stall));
                }
            }
            samples.extend(new);
        }
        Ok(samples)
    })
    .await?;

    let events: &[&'static str] = match fault {
        BenchFault::Kill => &["kill"],
        BenchFault::Stop => &["stop"],
        BenchFault::Drain => &["leave", "join"],
    };
    let of = |event: &&'static str| {
        let samples = samples.iter().filter(|sample| sample.event == *event).cloned().collect();
        RecoveryReport::of(event, ranks, samples)
    };
    let reports: Vec<RecoveryReport> = events.iter().map(of).collect();

    print(global, &reports);
    match check {
        true => reports.iter().try_for_each(|report| report.check(fault)),
        false => Ok(()),
    }
}

/// A running job that faults are injected into.
struct Bench {
    client: ClusterClient,
    view: View,
    random: Random,
    ranks: u32,
}

/// The state of the job before a fault.
struct Before {
    /// The processes of all ranks.
    pids: Vec<Pid>,
    generation: Generation,
    at: Instant,
}

/// Returns the process ids of all ranks. Survivors are identified by process id, because a
/// surviving process and a new one may have been started as the same rank.
fn pids() -> Vec<Pid> {
    rank_processes(std::process::id()).into_iter().map(|(_, pid)| pid).collect()
}

impl Bench {
    async fn begin(client: ClusterClient, spec: &JobSpec, ranks: u32, seed: u64) -> Result<Self> {
        client.submit(spec).await?;
        let view = View::new(client.watch(&spec.name).await?);
        Ok(Self { client, view, random: Random::new(seed), ranks })
    }

    /// Waits until a generation with this number of ranks has completed some steps.
    async fn steady(&mut self, ranks: u32) -> Result<Before> {
        self.view.steady(ranks).await?;
        Ok(Before { pids: pids(), generation: self.view.generation(), at: Instant::now() })
    }

    /// Sends a signal to a rank, and waits for the first step afterwards.
    async fn signal(&mut self, event: &'static str, signal: Signal) -> Result<Sample> {
        let before = self.steady(self.ranks).await?;
        let victim = self.random.below(before.pids.len() as u64) as usize;
        let Some(&pid) = before.pids.get(victim) else {
            return Err(CliError::internal("the job has no rank processes"));
        };

        kill(pid, signal).or_internal(format!("cannot send {signal} to process {pid}"))?;
        self.recovered(event, &before, Some(before.at), before.pids.len() - 1).await
    }

    /// Drains a worker, waits until the others continue, undrains it, and waits until its new rank
    /// has joined.
    async fn leave_and_join(&mut self) -> Result<Vec<Sample>> {
        let victim = self.random.below(u64::from(self.ranks)) + 1;
        let worker: Name = format!("w{victim}").parse()?;

        let before = self.steady(self.ranks).await?;
        self.client.drain(&worker, None).await?;
        let leave = self.recovered("leave", &before, None, before.pids.len() - 1).await?;

        let before = self.steady(self.ranks - 1).await?;
        self.client.undrain(&worker).await?;
        let join = self.recovered("join", &before, None, before.pids.len()).await?;
        Ok(vec![leave, join])
    }

    /// Waits for the first step of the next generation. The pause is measured from `paused_at`, or
    /// else from the last step of the previous generation.
    async fn recovered(
        &mut self,
        event: &'static str,
        before: &Before,
        since: Option<Instant>,
        survivors_expected: usize,
    ) -> Result<Sample> {
        let resumed = self.view.resumed(before.generation).await?;
        let seconds = |from: Instant, to: Instant| to.saturating_duration_since(from).as_secs_f64();
        let after = pids();
        let (_, last_step_end) = &resumed.before;
        let (next_step_metrics, _) = &resumed.after;

        Ok(Sample {
            event,
            decided: resumed.decided.map(|at| seconds(before.at, at)).unwrap_or_default(),
            stall: seconds(since.unwrap_or(*last_step_end), resumed.begun()),
            next_step: next_step_metrics.time.total,
            steps_lost: resumed.steps_lost(),
            survivors: before.pids.iter().filter(|pid| after.contains(pid)).count(),
            survivors_expected,
        })
    }
}

impl RecoveryReport {
    fn of(fault: &'static str, ranks: u32, samples: Vec<Sample>) -> Self {
        let spread = |of: fn(&Sample) -> f64| Spread::of(samples.iter().map(of));
        let (stall, decided) = (spread(|s| s.stall), spread(|s| s.decided));
        let lost = |s: &Sample| s.survivors_expected.saturating_sub(s.survivors);

        Self {
            fault,
            ranks,
            faults: samples.len(),
            stall_median: stall.median,
            stall_min: stall.min,
            stall_max: stall.max,
            decided_median: decided.median,
            decided_max: decided.max,
            redone_step_median: spread(|s| s.next_step).median,
            steps_lost_max: samples.iter().map(|s| s.steps_lost).max().unwrap_or(0),
            survivors_lost: samples.iter().map(lost).sum(),
            samples,
        }
    }

    /// Fails if a result exceeds the limits of `--check`.
    fn check(&self, fault: BenchFault) -> Result<()> {
        let (median_max, worst_max, lost_max) = match fault {
            BenchFault::Kill => (1.0, 3.0, 1),
            // This includes the time after which a process counts as stopped.
            BenchFault::Stop => (3.0, 3.0, 1),
            // The change is known in advance, so no step is lost.
            BenchFault::Drain => (1.0, 1.0, 0),
        };

        let is_met = self.stall_median <= median_max
            && self.stall_max <= worst_max
            && self.steps_lost_max <= lost_max
            && self.survivors_lost == 0;
        if is_met {
            return Ok(());
        }

        Err(CliError::internal(format!(
            "{}: the pause is {:.2} s in the median (limit {median_max} s) and {:.2} s in the \
             worst case (limit {worst_max} s), {} lost at once (limit {lost_max}), {} replaced \
             (limit 0)",
            self.fault,
            self.stall_median,
            self.stall_max,
            output::count(self.steps_lost_max, "step"),
            output::count(self.survivors_lost, "survivor"),
        )))
    }
}

fn print(global: &Global, reports: &[RecoveryReport]) {
    let row = |report: &RecoveryReport| {
        vec![
            report.fault.to_owned(),
            report.ranks.to_string(),
            report.faults.to_string(),
            milliseconds(report.stall_median),
            format!("{}–{}", milliseconds(report.stall_min), milliseconds(report.stall_max)),
            milliseconds(report.decided_median),
            milliseconds(report.redone_step_median),
            report.steps_lost_max.to_string(),
            report.survivors_lost.to_string(),
        ]
    };
    let header = [
        "fault",
        "ranks",
        "times",
        "pause",
        "range",
        "decided after",
        "next step",
        "steps lost",
        "processes lost",
    ];

    output::list(global, reports, &header, row, "nothing measured");
}
