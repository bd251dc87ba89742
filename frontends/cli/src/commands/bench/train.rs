//! `cluster bench train` measures a job's step time and throughput on this machine.

use std::time::Instant;

use api::config::ClusterConfig;
use api::protocol::events::{JobEvent, StepMetrics};
use serde::Serialize;

use super::measure::{self, MedianRange, TimedStep};
use super::temporary_cluster::with_temporary_cluster;
use crate::args::{BenchTrainArgs, GlobalArgs};
use crate::error::{CliError, Result};
use crate::output;

/// The results of `cluster bench train`. Times are in seconds.
#[derive(Debug, Serialize)]
struct TrainReport {
    algorithm: String,
    ranks: u32,
    threads_per_rank: u32,
    global_batch: u32,
    steps: usize,
    step_median: f64,
    step_min: f64,
    step_max: f64,
    steps_per_second: f64,
    samples_per_second: f64,
    tokens_per_second: f64,
    /// The median time per step spent on loading data. The next two fields are medians per step
    /// too.
    data: f64,
    compute: f64,
    communication: f64,
    /// The fraction of the time spent between steps, when the ranks agree on stops, pauses and
    /// checkpoints, compare their states and send reports. This is the overhead of fault tolerance
    /// when nothing fails.
    between_steps: f64,
    start_to_first_step: f64,
    memory_bytes_rank0: u64,
    fingerprint: String,
}

/// Runs the job for a few steps and prints their timings.
pub async fn run(global: &GlobalArgs, args: BenchTrainArgs) -> Result<()> {
    let BenchTrainArgs { job, steps, warmup } = args;
    if steps == 0 {
        return Err(CliError::usage("--steps 0: expected at least 1"));
    }

    // Start the clock before loading the job, so that the time to the first step is comparable with
    // the PyTorch benchmark in `benches`.
    let started_at = Instant::now();
    let spec = measure::load_benchmark_job(global, job, steps + warmup).await?;
    let ranks = spec.resources.ranks.max();

    let mut fingerprint = None;
    // One worker, with a slot for each rank.
    let timed_steps = with_temporary_cluster(ClusterConfig::default(), 1, ranks, async |client| {
        let record_fingerprint = |event: &JobEvent| {
            if let JobEvent::Status(status) = event {
                fingerprint = status.fingerprint.clone().or(fingerprint.take());
            }
        };
        measure::run_timed_job(&client, &spec, record_fingerprint).await
    })
    .await?;

    let start_to_first_step = timed_steps
        .first()
        .map_or(0.0, |(_, reported_at)| reported_at.duration_since(started_at).as_secs_f64());
    let measured_steps =
        &timed_steps[timed_steps.partition_point(|(metrics, _)| metrics.step.0 <= warmup)..];
    if measured_steps.is_empty() {
        return Err(CliError::internal("the job ended before a step could be measured"));
    }

    let summarize = |field: fn(&StepMetrics) -> f64| {
        MedianRange::from_values(measured_steps.iter().map(|(metrics, _)| field(metrics)))
    };
    let step_time = summarize(|metrics| metrics.time.total);
    let report = TrainReport {
        algorithm: spec.algorithm.clone(),
        ranks,
        threads_per_rank: spec.resources.threads_per_rank.get(),
        global_batch: spec.batch.global.get(),
        steps: measured_steps.len(),
        step_median: step_time.median,
        step_min: step_time.min,
        step_max: step_time.max,
        steps_per_second: 1.0 / step_time.median,
        samples_per_second: summarize(|metrics| metrics.samples_per_second).median,
        tokens_per_second: summarize(|metrics| metrics.tokens_per_second).median,
        data: summarize(|metrics| metrics.time.data).median,
        compute: summarize(|metrics| metrics.time.compute).median,
        communication: summarize(|metrics| metrics.time.communication).median,
        between_steps: fraction_between_steps(measured_steps),
        start_to_first_step,
        memory_bytes_rank0: measured_steps
            .iter()
            .map(|(metrics, _)| metrics.memory_bytes)
            .max()
            .unwrap_or(0),
        fingerprint: fingerprint.unwrap_or_default(),
    };

    let format_row = |report: &TrainReport| {
        vec![
            format!("{} × {}", report.ranks, report.threads_per_rank),
            format!("{:.1} ms", report.step_median * 1e3),
            format!("{:.1}–{:.1} ms", report.step_min * 1e3, report.step_max * 1e3),
            format!("{:.0}", report.samples_per_second),
            format!("{:.0}", report.tokens_per_second),
            format!("{:.1} ms", report.communication * 1e3),
            format!("{:.2} %", report.between_steps * 100.0),
            format!("{:.2} s", report.start_to_first_step),
            output::format_bytes(report.memory_bytes_rank0),
        ]
    };
    let header = [
        "ranks × threads",
        "step",
        "range",
        "samples/s",
        "tokens/s",
        "communication",
        "between steps",
        "time to first step",
        "peak memory of rank 0",
    ];
    output::print_list(global, &[report], &header, format_row, "");
    Ok(())
}

/// Returns the fraction of the time from the first to the last report that is spent outside steps.
fn fraction_between_steps(steps: &[TimedStep]) -> f64 {
    let [(_, first_report_at), middle_steps @ .., (last_metrics, last_report_at)] = steps else {
        return 0.0;
    };
    let total_seconds = last_report_at.duration_since(*first_report_at).as_secs_f64();
    let step_seconds: f64 = middle_steps.iter().map(|(metrics, _)| metrics.time.total).sum();
    (1.0 - (step_seconds + last_metrics.time.total) / total_seconds).max(0.0)
}
