//! `cluster bench checkpoint`: measures how fast checkpoints are written and read, and how much
//! they slow a job down.

use serde::Serialize;
use store::Store;

use super::checkpoint_store::{self, StoreSample};
use super::checkpoint_training::{self, TrainingSample};
use super::measure::{Spread, milliseconds};
use super::on_cluster::on_cluster;
use crate::args::{BenchCheckpoint, Global, JobFile};
use crate::commands::job_file::load_job;
use crate::context::load_config;
use crate::error::{CliError, Context, Result};
use crate::output;

/// The results of `cluster bench checkpoint`, summarised over all rounds. Times are in seconds.
#[derive(Debug, Serialize)]
struct CheckpointReport {
    bytes: u64,
    staged: Spread,
    written: Spread,
    written_plainly: Spread,
    write_ratio: Spread,
    read: Spread,
    read_plainly: Spread,
    read_ratio: Spread,
    training: Option<TrainingReport>,
    samples: Vec<StoreSample>,
}

#[derive(Debug, Serialize)]
struct TrainingReport {
    ranks: u32,
    global_batch: u32,
    bytes: u64,
    every_steps: u64,
    step_plain: Spread,
    step_saved: Spread,
    stall: Spread,
    slowdown: Spread,
    taken: Spread,
    samples: Vec<TrainingSample>,
}

/// Benchmarks the store and, if a job is given, trains it with and without checkpoints.
pub async fn run(global: &Global, args: BenchCheckpoint) -> Result<()> {
    let BenchCheckpoint { job, state, rounds, every, steps, check, overrides } = args;
    for (what, value) in
        [("rounds", rounds as u64), ("every", every), ("steps", steps), ("state", state.0)]
    {
        if value == 0 {
            return Err(CliError::usage(format!("--{what} 0: expected at least 1")));
        }
    }

    let config = load_config(global)?;
    let show = !global.json;
    let training = match job {
        Some(path) => {
            let mut spec = load_job(global, &JobFile { path, overrides }).await?;
            spec.channels.remove("validation");
            spec.evaluate.every_steps = 0;
            let ranks = spec.resources.ranks.max();

            let tell = |round, sample: &TrainingSample| {
                if show {
                    let slower = sample.slowdown() * 100.0;
                    eprintln!("training, round {round} of {rounds}: {slower:+.1} % slower");
                }
            };
            let samples = on_cluster(config.clone(), 1, ranks, async |client| {
                checkpoint_training::measure(&client, &spec, steps, every, rounds, tell).await
            })
            .await;
            if !config.store.uri.is_empty() {
                let store = Store::open(&config.store, &config.store.uri)?;
                checkpoint_training::clean(&store, every, rounds).await?;
            }

            let samples = samples?;
            Some(TrainingReport {
                ranks,
                global_batch: spec.batch.global.get(),
                bytes: samples.iter().map(|s| s.bytes).max().unwrap_or(0),
                every_steps: every,
                step_plain: Spread::of(samples.iter().map(|s| s.step_plain)),
                step_saved: Spread::of(samples.iter().map(|s| s.step_saved)),
                stall: Spread::of(samples.iter().flat_map(|s| s.stalls.iter().copied())),
                slowdown: Spread::of(samples.iter().map(TrainingSample::slowdown)),
                taken: Spread::of(samples.iter().flat_map(|sample| sample.taken(every))),
                samples,
            })
        }
        None => None,
    };

    let folder = tempfile::tempdir().or_internal("cannot create a temporary folder")?;
    let mut section = config.store;
    if section.uri.is_empty() {
        section.uri = format!("file://{}", folder.path().display());
    }

    let measured = tokio::task::spawn_blocking(move || {
        checkpoint_store::measure(section, state.0, rounds, |round, sample| {
            if show {
                let (write, read) = (sample.write_ratio(), sample.read_ratio());
                eprintln!(
                    "store, round {round} of {rounds}: write speed {write:.2}, read time {read:.2} \
                     (a plain file: 1)"
                );
            }
        })
    })
    .await;
    let samples = measured.or_internal("the measurement failed")??;

    let spread = |of: fn(&StoreSample) -> f64| Spread::of(samples.iter().map(of));
    let report = CheckpointReport {
        bytes: state.0,
        staged: spread(|s| s.staged),
        written: spread(|s| s.written),
        written_plainly: spread(|s| s.written_plainly),
        write_ratio: spread(StoreSample::write_ratio),
        read: spread(|s| s.read),
        read_plainly: spread(|s| s.read_plainly),
        read_ratio: spread(StoreSample::read_ratio),
        training,
        samples,
    };

    print(global, &report);
    if check { report.check() } else { Ok(()) }
}

impl CheckpointReport {
    /// Fails if a result exceeds the limits of `--check`.
    fn check(&self) -> Result<()> {
        let (write, read) = (self.write_ratio.median, self.read_ratio.median);
        let mut limits = vec![
            (
                write < 0.8,
                format!("written at {write:.2} times the speed of a plain file, limit 0.8"),
            ),
            (read > 1.2, format!("read in {read:.2} times the time of a plain file, limit 1.2")),
        ];

        if let Some(training) = &self.training {
            let stall = training.stall.median * 1e3;
            // If checkpoints are so frequent that they affect every step, whole runs are compared.
            let slower = 100.0
                * match training.taken.median {
                    taken if taken.is_nan() => training.slowdown.median,
                    taken => taken,
                };
            limits.extend([
                (
                    stall > 50.0,
                    format!("a checkpoint stops training for {stall:.0} ms, limit 50 ms"),
                ),
                (slower > 3.0, format!("checkpoints take {slower:.1} % of the time, limit 3 %")),
            ]);
        }

        let missed = limits.into_iter().filter(|(is_missed, _)| *is_missed);
        let missed: Vec<String> = missed.map(|(_, text)| text).collect();
        match missed.is_empty() {
            true => Ok(()),
            false => Err(CliError::internal(missed.join("; "))),
        }
    }
}

fn print(global: &Global, report: &CheckpointReport) {
    if global.json {
        return output::json(report);
    }

    let number = |ratio: f64| format!("{ratio:.2}");
    let percent = |part: f64| format!("{:+.1} %", part * 100.0);
    let row = |name: &str, [median, range]: [String; 2]| vec![name.to_owned(), median, range];
    let mut rows = vec![
        row("copy in memory, while training waits", report.staged.show(milliseconds)),
        row("write", report.written.show(milliseconds)),
        row("plain write", report.written_plainly.show(milliseconds)),
        row("speed of writing / of a plain write", report.write_ratio.show(number)),
        row("read, not cached", report.read.show(milliseconds)),
        row("plain read, not cached", report.read_plainly.show(milliseconds)),
        row("time of reading / of a plain read", report.read_ratio.show(number)),
    ];

    if let Some(training) = &report.training {
        rows.extend([
            row("step without checkpoints", training.step_plain.show(milliseconds)),
            row("step with checkpoints", training.step_saved.show(milliseconds)),
            row("pause for a checkpoint", training.stall.show(milliseconds)),
            row("slowdown of the whole run", training.slowdown.show(percent)),
            row("share of the time for checkpoints", training.taken.show(percent)),
        ]);
    }

    let size = output::bytes(report.bytes);
    output::table(&[&format!("state of {size}"), "median", "range"], rows, "nothing measured");
    if let Some(training) = &report.training {
        output::line(&format!(
            "the job has {} ranks, {} samples per step, and a checkpoint of {} every {} steps",
            training.ranks,
            training.global_batch,
            output::bytes(training.bytes),
            training.every_steps
        ));
    }
}
