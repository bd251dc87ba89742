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
use api::job::{ElasticRange, RankCount};
use api::{Generation, JobSpec, Name};
use chaos::Random;
use client::ClusterClient;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Serialize;

use super::measure::{MedianRange, format_milliseconds, load_benchmark_job};
use super::observer::JobObserver;
use super::temporary_cluster::with_temporary_cluster;
use crate::args::{BenchFault, BenchRecoveryArgs, GlobalArgs};
use crate::error::{CliError, ErrorContext, Result};
use crate::output;
use crate::processes::rank_processes;

/// A step limit that the job never reaches during this benchmark.
const MAX_STEPS: u64 = 1_000_000;

/// One fault and its effect.
#[derive(Clone, Debug, Serialize)]
struct RecoverySample {
    /// One of `kill`, `stop`, `leave` and `join`.
    event: &'static str,
    /// Seconds until the coordinator had recorded the next generation.
    #[serde(rename = "decided")]
    decision_time: f64,
    /// Seconds for which training was paused.
    stall: f64,
    /// Seconds that the first step after the fault took.
    #[serde(rename = "next_step")]
    next_step_time: f64,
    /// Steps that were reported before and had to be repeated.
    steps_lost: u64,
    /// The number of processes that survived the fault.
    survivors: usize,
    /// The number of processes that should have survived it.
    #[serde(rename = "survivors_expected")]
    expected_survivors: usize,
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
    #[serde(rename = "decided_median")]
    decision_time_median: f64,
    #[serde(rename = "decided_max")]
    decision_time_max: f64,
    /// The median duration of the first step after a fault.
    redone_step_median: f64,
    steps_lost_max: u64,
    /// How many processes were replaced although the fault did not hit them.
    survivors_lost: usize,
    samples: Vec<RecoverySample>,
}

/// Runs the job and injects the faults.
pub async fn run(global: &GlobalArgs, args: BenchRecoveryArgs) -> Result<()> {
    let BenchRecoveryArgs { job, faults, seed, fault, check } = args;
    if faults == 0 {
        return Err(CliError::usage("--faults 0: expected at least 1"));
    }

    let mut spec = load_benchmark_job(global, job, MAX_STEPS).await?;
    let ranks = spec.resources.ranks.max();
    if ranks < 2 {
        let message =
            "resources.ranks = 1: expected at least 2, so that a rank is left after a fault";
        return Err(CliError::usage(message));
    }

    let (workers, slots) = match fault {
        BenchFault::Kill | BenchFault::Stop => (1, ranks),
        BenchFault::Drain => {
            // Give each rank its own worker, and let the job continue with one rank fewer.
            let bounds = NonZeroU32::new(ranks - 1).zip(NonZeroU32::new(ranks));
            if let Some((min, max)) = bounds {
                spec.resources.ranks = RankCount::Elastic(ElasticRange { min, max });
            }
            (ranks, 1)
        }
    };

    let samples =
        with_temporary_cluster(ClusterConfig::default(), workers, slots, async |client| {
            let mut bench = RecoveryBenchmark::start(client, &spec, ranks, seed).await?;
            let mut samples = Vec::new();
            for number in 1..=faults {
                let new_samples = match fault {
                    BenchFault::Kill => vec![bench.signal_rank("kill", Signal::SIGKILL).await?],
                    BenchFault::Stop => vec![bench.signal_rank("stop", Signal::SIGSTOP).await?],
                    BenchFault::Drain => bench.leave_and_join().await?,
                };
                if !global.json {
                    for RecoverySample { event, stall, .. } in &new_samples {
                        eprintln!(
                            "{number} of {faults}: {event}: paused for {}",
                            format_milliseconds(*stall)
                        );
                    }
                }
                samples.extend(new_samples);
            }
            Ok(samples)
        })
        .await?;

    let events: &[&'static str] = match fault {
        BenchFault::Kill => &["kill"],
        BenchFault::Stop => &["stop"],
        BenchFault::Drain => &["leave", "join"],
    };
    let report_for = |event: &&'static str| {
        let samples = samples.iter().filter(|sample| sample.event == *event).cloned().collect();
        RecoveryReport::from_samples(event, ranks, samples)
    };
    let reports: Vec<RecoveryReport> = events.iter().map(report_for).collect();

    print_reports(global, &reports);
    match check {
        true => reports.iter().try_for_each(|report| report.check_limits(fault)),
        false => Ok(()),
    }
}

/// A running job that faults are injected into.
struct RecoveryBenchmark {
    client: ClusterClient,
    observer: JobObserver,
    rng: Random,
    ranks: u32,
}

/// The state of the job before a fault.
struct PreFaultState {
    /// The processes of all ranks.
    pids: Vec<Pid>,
    generation: Generation,
    captured_at: Instant,
}

/// Returns the process ids of all ranks. Survivors are identified by process id, because a
/// surviving process and a new one may have been started as the same rank.
fn rank_pids() -> Vec<Pid> {
    rank_processes(std::process::id()).into_iter().map(|(_, pid)| pid).collect()
}

impl RecoveryBenchmark {
    async fn start(client: ClusterClient, spec: &JobSpec, ranks: u32, seed: u64) -> Result<Self> {
        client.submit(spec).await?;
        let observer = JobObserver::new(client.watch(&spec.name).await?);
        Ok(Self { client, observer, rng: Random::new(seed), ranks })
    }

    /// Waits until a generation with this number of ranks has completed some steps.
    async fn wait_until_steady(&mut self, ranks: u32) -> Result<PreFaultState> {
        self.observer.wait_until_steady(ranks).await?;
        Ok(PreFaultState {
            pids: rank_pids(),
            generation: self.observer.generation(),
            captured_at: Instant::now(),
        })
    }

    /// Sends a signal to a rank, and waits for the first step afterwards.
    async fn signal_rank(&mut self, event: &'static str, signal: Signal) -> Result<RecoverySample> {
        let pre_fault = self.wait_until_steady(self.ranks).await?;
        let victim_index = self.rng.below(pre_fault.pids.len() as u64) as usize;
        let Some(&pid) = pre_fault.pids.get(victim_index) else {
            return Err(CliError::internal("the job has no rank processes"));
        };

        kill(pid, signal).or_internal(format!("cannot send {signal} to process {pid}"))?;
        self.measure_recovery(
            event,
            &pre_fault,
            Some(pre_fault.captured_at),
            pre_fault.pids.len() - 1,
        )
        .await
    }

    /// Drains a worker, waits until the others continue, undrains it, and waits until its new rank
    /// has joined.
    async fn leave_and_join(&mut self) -> Result<Vec<RecoverySample>> {
        let worker_number = self.rng.below(u64::from(self.ranks)) + 1;
        let worker: Name = format!("w{worker_number}").parse()?;

        let pre_fault = self.wait_until_steady(self.ranks).await?;
        self.client.drain(&worker, None).await?;
        let leave =
            self.measure_recovery("leave", &pre_fault, None, pre_fault.pids.len() - 1).await?;

        let pre_fault = self.wait_until_steady(self.ranks - 1).await?;
        self.client.undrain(&worker).await?;
        let join = self.measure_recovery("join", &pre_fault, None, pre_fault.pids.len()).await?;
        Ok(vec![leave, join])
    }

    /// Waits for the first step of the next generation. The pause is measured from `paused_at`, or
    /// else from the last step of the previous generation.
    async fn measure_recovery(
        &mut self,
        event: &'static str,
        pre_fault: &PreFaultState,
        paused_at: Option<Instant>,
        expected_survivors: usize,
    ) -> Result<RecoverySample> {
        let resumption = self.observer.wait_for_resumption(pre_fault.generation).await?;
        let seconds_between =
            |from: Instant, to: Instant| to.saturating_duration_since(from).as_secs_f64();
        let current_pids = rank_pids();
        let (_, last_step_end) = &resumption.last_old_step;
        let (next_step_metrics, _) = &resumption.first_new_step;

        Ok(RecoverySample {
            event,
            decision_time: resumption
                .decided_at
                .map(|decided_at| seconds_between(pre_fault.captured_at, decided_at))
                .unwrap_or_default(),
            stall: seconds_between(paused_at.unwrap_or(*last_step_end), resumption.started_at()),
            next_step_time: next_step_metrics.time.total,
            steps_lost: resumption.steps_lost(),
            survivors: pre_fault.pids.iter().filter(|pid| current_pids.contains(pid)).count(),
            expected_survivors,
        })
    }
}

impl RecoveryReport {
    fn from_samples(fault: &'static str, ranks: u32, samples: Vec<RecoverySample>) -> Self {
        let summarize =
            |field: fn(&RecoverySample) -> f64| MedianRange::from_values(samples.iter().map(field));
        let stall = summarize(|sample| sample.stall);
        let decision_time = summarize(|sample| sample.decision_time);
        let lost_survivors =
            |sample: &RecoverySample| sample.expected_survivors.saturating_sub(sample.survivors);

        Self {
            fault,
            ranks,
            faults: samples.len(),
            stall_median: stall.median,
            stall_min: stall.min,
            stall_max: stall.max,
            decision_time_median: decision_time.median,
            decision_time_max: decision_time.max,
            redone_step_median: summarize(|sample| sample.next_step_time).median,
            steps_lost_max: samples.iter().map(|sample| sample.steps_lost).max().unwrap_or(0),
            survivors_lost: samples.iter().map(lost_survivors).sum(),
            samples,
        }
    }

    /// Fails if a result exceeds the limits of `--check`.
    fn check_limits(&self, fault: BenchFault) -> Result<()> {
        let (median_limit, worst_case_limit, lost_steps_limit) = match fault {
            BenchFault::Kill => (1.0, 3.0, 1),
            // The median limit is higher, because a suspended process is detected only after a
            // timeout.
            BenchFault::Stop => (3.0, 3.0, 1),
            // The change is known in advance, so no step is lost.
            BenchFault::Drain => (1.0, 1.0, 0),
        };

        let is_within_limits = self.stall_median <= median_limit
            && self.stall_max <= worst_case_limit
            && self.steps_lost_max <= lost_steps_limit
            && self.survivors_lost == 0;
        if is_within_limits {
            return Ok(());
        }

        Err(CliError::internal(format!(
            "{}: the pause is {:.2} s at the median (limit {median_limit} s) and {:.2} s in the \
             worst case (limit {worst_case_limit} s), {} lost at once (limit {lost_steps_limit}), \
             {} replaced (limit 0)",
            self.fault,
            self.stall_median,
            self.stall_max,
            output::format_count(self.steps_lost_max, "step"),
            output::format_count(self.survivors_lost, "survivor"),
        )))
    }
}

fn print_reports(global: &GlobalArgs, reports: &[RecoveryReport]) {
    let format_row = |report: &RecoveryReport| {
        vec![
            report.fault.to_owned(),
            report.ranks.to_string(),
            report.faults.to_string(),
            format_milliseconds(report.stall_median),
            format!(
                "{}–{}",
                format_milliseconds(report.stall_min),
                format_milliseconds(report.stall_max)
            ),
            format_milliseconds(report.decision_time_median),
            format_milliseconds(report.redone_step_median),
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

    output::print_list(global, reports, &header, format_row, "nothing measured");
}
