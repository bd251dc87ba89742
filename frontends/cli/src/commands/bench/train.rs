//! `cluster bench train` measures a job's step time and throughput on this machine.

use std::time::Instant;

use api::config::ClusterConfig;
use api::protocol::events::{JobEvent, StepMetrics};
use serde::Serialize;

use super::measure::{self, Spread, TimedStep};
use super::on_cluster::on_cluster;
use crate::args::{BenchTrain, Global};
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
pub async fn run(global: &Global, args: BenchTrain) -> Result<()> {
    let BenchTrain { job, steps, warmup } = args;
    if steps == 0 {
        return Err(CliError::usage("--steps 0: expected at least 1"));
    }

    // The PyTorch benchmark in `benches` also measures the time from the start of the command.
    let begin = Instant::now();
    let spec = measure::steps_only(global, job, steps + warmup).await?;
    let ranks = spec.resources.ranks.max();

    let mut fingerprint = None;
    let seen = on_cluster(ClusterConfig::default(), 1, ranks, async |client| {
        let note = |event: &JobEvent| {
            if let JobEvent::Status(status) = event {
                fingerprint = status.fingerprint.clone().or(fingerprint.take());
            }
        };
        measure::train(&client, &spec, note).await
    })
    .await?;

    let first = seen.first().map_or(0.0, |(_, at)| at.duration_since(begin).as_secs_f64());
    let measured = &seen[seen.partition_point(|(metrics, _)| metrics.step.0 <= warmup)..];
    if measured.is_empty() {
        return Err(CliError::internal("the job ended before a step could be measured"));
    }

    let spread =
        |of: fn(&StepMetrics) -> f64| Spread::of(measured.iter().map(|(metrics, _)| of(metrics)));
    let step = spread(|m| m.time.total);
    let report = TrainReport {
        algorithm: spec.algorithm.clone(),
        ranks,
        threads_per_rank: spec.resources.threads_per_rank.get(),
        global_batch: spec.batch.global.get(),
        steps: measured.len(),
        step_median: step.median,
        step_min: step.min,
        step_max: step.max,
        steps_per_second: 1.0 / step.median,
        samples_per_second: spread(|m| m.samples_per_second).median,
        tokens_per_second: spread(|m| m.tokens_per_second).median,
        data: spread(|m| m.time.data).median,
        compute: spread(|m| m.time.compute).median,
        communication: spread(|m| m.time.communication).median,
        between_steps: between(measured),
        start_to_first_step: first,
        memory_bytes_rank0: measured.iter().map(|(m, _)| m.memory_bytes).max().unwrap_or(0),
        fingerprint: fingerprint.unwrap_or_default(),
    };

    let row = |report: &TrainReport| {
        vec![
            format!("{} × {}", report.ranks, report.threads_per_rank),
            format!("{:.1} ms", report.step_median * 1e3),
            format!("{:.1}–{:.1} ms", report.step_min * 1e3, report.step_max * 1e3),
            format!("{:.0}", report.samples_per_second),
            format!("{:.0}", report.tokens_per_second),
            format!("{:.1} ms", report.communication * 1e3),
            format!("{:.2} %", report.between_steps * 100.0),
            format!("{:.2} s", report.start_to_first_step),
            output::bytes(report.memory_bytes_rank0),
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
        "first step after",
        "peak memory of rank 0",
    ];
    output::list(global, &[report], &header, row, "");
    Ok(())
}

/// Returns the fraction of the time from the first to the last report that is spent outside steps.
fn between(steps: &[TimedStep]) -> f64 {
    let [(_, first), rest @ .., (end, last)] = steps else { return 0.0 };
    let all = last.duration_since(*first).as_secs_f64();
    let inside: f64 = rest.iter().map(|(metrics, _)| metrics.time.total).sum();
    (1.0 - (inside + end.time.total) / all).max(0.0)
}
