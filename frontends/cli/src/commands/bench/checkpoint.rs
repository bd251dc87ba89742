//! `cluster bench checkpoint`: measures how fast checkpoints are written and read, and how much
//! they slow a job down.

use serde::Serialize;
use store::Store;

use super::checkpoint_store::{self, StoreSample};
use super::checkpoint_training::{self, TrainingSample};
use super::measure::{MedianRange, format_milliseconds};
use super::temporary_cluster::with_temporary_cluster;
use crate::args::{BenchCheckpointArgs, GlobalArgs, JobFileArgs};
use crate::commands::job_file::load_job;
use crate::context::load_config;
use crate::error::{CliError, ErrorContext, Result};
use crate::output;

/// The results of `cluster bench checkpoint`, summarised over all rounds. Times are in seconds.
#[derive(Debug, Serialize)]
struct CheckpointReport {
    bytes: u64,
    #[serde(rename = "staged")]
    staging_time: MedianRange,
    #[serde(rename = "written")]
    write_time: MedianRange,
    #[serde(rename = "written_plainly")]
    plain_write_time: MedianRange,
    /// The write speed relative to a plain file. Higher is better.
    write_ratio: MedianRange,
    #[serde(rename = "read")]
    read_time: MedianRange,
    #[serde(rename = "read_plainly")]
    plain_read_time: MedianRange,
    /// The read time relative to a plain file. Lower is better.
    read_ratio: MedianRange,
    training: Option<TrainingReport>,
    samples: Vec<StoreSample>,
}

#[derive(Debug, Serialize)]
struct TrainingReport {
    ranks: u32,
    global_batch: u32,
    bytes: u64,
    every_steps: u64,
    #[serde(rename = "step_plain")]
    baseline_step_time: MedianRange,
    #[serde(rename = "step_saved")]
    checkpointed_step_time: MedianRange,
    /// How long one checkpoint pauses training.
    stall: MedianRange,
    /// The relative increase of the mean step time, compared with a run without checkpoints.
    slowdown: MedianRange,
    /// The extra time of the steps around a checkpoint, as a fraction of the time between two
    /// checkpoints.
    #[serde(rename = "taken")]
    overhead: MedianRange,
    samples: Vec<TrainingSample>,
}

/// Benchmarks the store and, if a job is given, trains it with and without checkpoints.
pub async fn run(global: &GlobalArgs, args: BenchCheckpointArgs) -> Result<()> {
    let BenchCheckpointArgs {
        job,
        state: state_size,
        rounds,
        every: every_steps,
        steps,
        check,
        overrides,
    } = args;
    for (flag, value) in [
        ("rounds", rounds as u64),
        ("every", every_steps),
        ("steps", steps),
        ("state", state_size.0),
    ] {
        if value == 0 {
            return Err(CliError::usage(format!("--{flag} 0: expected at least 1")));
        }
    }

    let config = load_config(global)?;
    let show_progress = !global.json;
    let training = match job {
        Some(path) => {
            let mut spec = load_job(global, &JobFileArgs { path, overrides }).await?;
            spec.channels.remove("validation");
            spec.evaluate.every_steps = 0;
            let ranks = spec.resources.ranks.max();

            let report_round = |round, sample: &TrainingSample| {
                if show_progress {
                    let slowdown_percent = sample.slowdown() * 100.0;
                    eprintln!(
                        "training, round {round} of {rounds}: {slowdown_percent:+.1} % slower"
                    );
                }
            };
            // One worker, with a slot for each rank.
            let samples = with_temporary_cluster(config.clone(), 1, ranks, async |client| {
                checkpoint_training::measure(
                    &client,
                    &spec,
                    steps,
                    every_steps,
                    rounds,
                    report_round,
                )
                .await
            })
            .await;
            if !config.store.uri.is_empty() {
                let store = Store::open(&config.store, &config.store.uri)?;
                checkpoint_training::delete_job_files(&store, every_steps, rounds).await?;
            }

            let samples = samples?;
            Some(TrainingReport {
                ranks,
                global_batch: spec.batch.global.get(),
                bytes: samples.iter().map(|sample| sample.bytes).max().unwrap_or(0),
                every_steps,
                baseline_step_time: MedianRange::from_values(
                    samples.iter().map(|sample| sample.baseline_step_time),
                ),
                checkpointed_step_time: MedianRange::from_values(
                    samples.iter().map(|sample| sample.checkpointed_step_time),
                ),
                stall: MedianRange::from_values(
                    samples.iter().flat_map(|sample| sample.stalls.iter().copied()),
                ),
                slowdown: MedianRange::from_values(samples.iter().map(TrainingSample::slowdown)),
                overhead: MedianRange::from_values(
                    samples.iter().flat_map(|sample| sample.overhead_fractions(every_steps)),
                ),
                samples,
            })
        }
        None => None,
    };

    let folder = tempfile::tempdir().or_internal("cannot create a temporary folder")?;
    let mut store_config = config.store;
    if store_config.uri.is_empty() {
        store_config.uri = format!("file://{}", folder.path().display());
    }

    let measurement = tokio::task::spawn_blocking(move || {
        checkpoint_store::measure(store_config, state_size.0, rounds, |round, sample| {
            if show_progress {
                let write_ratio = sample.write_speed_ratio();
                let read_ratio = sample.read_time_ratio();
                eprintln!(
                    "store, round {round} of {rounds}: write speed {write_ratio:.2}, read time {read_ratio:.2} \
                     (a plain file: 1)"
                );
            }
        })
    })
    .await;
    let samples = measurement.or_internal("the measurement failed")??;

    let summarize =
        |field: fn(&StoreSample) -> f64| MedianRange::from_values(samples.iter().map(field));
    let report = CheckpointReport {
        bytes: state_size.0,
        staging_time: summarize(|sample| sample.staging_time),
        write_time: summarize(|sample| sample.write_time),
        plain_write_time: summarize(|sample| sample.plain_write_time),
        write_ratio: summarize(StoreSample::write_speed_ratio),
        read_time: summarize(|sample| sample.read_time),
        plain_read_time: summarize(|sample| sample.plain_read_time),
        read_ratio: summarize(StoreSample::read_time_ratio),
        training,
        samples,
    };

    print_report(global, &report);
    if check { report.check_limits() } else { Ok(()) }
}

impl CheckpointReport {
    /// Fails if a result exceeds the limits of `--check`.
    fn check_limits(&self) -> Result<()> {
        let write_ratio = self.write_ratio.median;
        let read_ratio = self.read_ratio.median;
        let mut limits = vec![
            (
                write_ratio < 0.8,
                format!("written at {write_ratio:.2} times the speed of a plain file, limit 0.8"),
            ),
            (
                read_ratio > 1.2,
                format!("read in {read_ratio:.2} times the time of a plain file, limit 1.2"),
            ),
        ];

        if let Some(training) = &self.training {
            let stall_ms = training.stall.median * 1e3;
            // The overhead is NaN if checkpoints are so frequent that they affect every step. Use
            // the slowdown of the whole run then.
            let slowdown_percent = 100.0
                * match training.overhead.median {
                    overhead if overhead.is_nan() => training.slowdown.median,
                    overhead => overhead,
                };
            limits.extend([
                (
                    stall_ms > 50.0,
                    format!("a checkpoint pauses training for {stall_ms:.0} ms, limit 50 ms"),
                ),
                (
                    slowdown_percent > 3.0,
                    format!("checkpoints take {slowdown_percent:.1} % of the time, limit 3 %"),
                ),
            ]);
        }

        let violations = limits.into_iter().filter(|(is_violated, _)| *is_violated);
        let violations: Vec<String> = violations.map(|(_, message)| message).collect();
        match violations.is_empty() {
            true => Ok(()),
            false => Err(CliError::internal(violations.join("; "))),
        }
    }
}

fn print_report(global: &GlobalArgs, report: &CheckpointReport) {
    if global.json {
        return output::print_json(report);
    }

    let format_ratio = |ratio: f64| format!("{ratio:.2}");
    let format_percent = |fraction: f64| format!("{:+.1} %", fraction * 100.0);
    let row = |name: &str, [median, range]: [String; 2]| vec![name.to_owned(), median, range];
    let mut rows = vec![
        row(
            "in-memory copy (blocks training)",
            report.staging_time.format_cells(format_milliseconds),
        ),
        row("write", report.write_time.format_cells(format_milliseconds)),
        row("plain write", report.plain_write_time.format_cells(format_milliseconds)),
        row("write speed vs. plain write", report.write_ratio.format_cells(format_ratio)),
        row("read, not cached", report.read_time.format_cells(format_milliseconds)),
        row("plain read, not cached", report.plain_read_time.format_cells(format_milliseconds)),
        row("read time vs. plain read", report.read_ratio.format_cells(format_ratio)),
    ];

    if let Some(training) = &report.training {
        rows.extend([
            row(
                "step without checkpoints",
                training.baseline_step_time.format_cells(format_milliseconds),
            ),
            row(
                "step with checkpoints",
                training.checkpointed_step_time.format_cells(format_milliseconds),
            ),
            row("pause for a checkpoint", training.stall.format_cells(format_milliseconds)),
            row("overall slowdown", training.slowdown.format_cells(format_percent)),
            row(
                "share of time spent checkpointing",
                training.overhead.format_cells(format_percent),
            ),
        ]);
    }

    let size = output::format_bytes(report.bytes);
    output::print_table(
        &[&format!("state of {size}"), "median", "range"],
        rows,
        "nothing measured",
    );
    if let Some(training) = &report.training {
        output::print_line(&format!(
            "the job has {} ranks, {} samples per step, and a checkpoint of {} every {} steps",
            training.ranks,
            training.global_batch,
            output::format_bytes(training.bytes),
            training.every_steps
        ));
    }
}
