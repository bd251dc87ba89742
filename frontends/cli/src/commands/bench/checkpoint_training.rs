//! Measures how much checkpoints slow a job down. The same job runs with and without them, in
//! alternating order.

use std::collections::BTreeMap;

use api::protocol::events::{JobEvent, StepMetrics};
use api::{JobSpec, Name};
use client::ClusterClient;
use serde::Serialize;
use store::Store;

use super::measure::{self, TimedStep};
use crate::error::{CliError, Result};

/// Steps before the measurement.
const WARMUP_STEPS: u64 = 3;
/// The number of steps that a checkpoint can slow down: the checkpointed step and the next two.
const AFFECTED_STEPS: u64 = 3;

/// The measurements of one round. Times are in seconds.
#[derive(Clone, Debug, Serialize)]
pub struct TrainingSample {
    /// Mean time from step to step without checkpoints.
    #[serde(rename = "step_plain")]
    pub baseline_step_time: f64,
    /// Mean time from step to step with checkpoints.
    #[serde(rename = "step_saved")]
    pub checkpointed_step_time: f64,
    /// How long each checkpoint stopped training.
    pub stalls: Vec<f64>,
    /// The extra time that each checkpoint cost: how much longer its affected steps took than the
    /// median unaffected step. Both come from the same run, so a change in machine load between
    /// runs does not distort this.
    #[serde(rename = "lost")]
    pub extra_times: Vec<f64>,
    /// The median time of the steps that no checkpoint affects.
    #[serde(rename = "step_between")]
    pub unaffected_step_time: f64,
    /// The size of one checkpoint, summed over all ranks.
    pub bytes: u64,
}

impl TrainingSample {
    /// Returns how much slower the job was with checkpoints than without; 0.01 is 1 %.
    pub fn slowdown(&self) -> f64 {
        self.checkpointed_step_time / self.baseline_step_time - 1.0
    }

    /// Returns each checkpoint's overhead as a fraction of the training time between two
    /// checkpoints.
    pub fn overhead_fractions(&self, every_steps: u64) -> impl Iterator<Item = f64> {
        self.extra_times
            .iter()
            .map(move |extra_time| extra_time / (self.unaffected_step_time * every_steps as f64))
    }
}

/// One run of the job.
struct TimedRun {
    steps: Vec<TimedStep>,
    /// The size of the run's last checkpoint.
    bytes: u64,
}

impl TimedRun {
    /// Returns `(step, seconds since the previous step)` for each step except the first.
    fn step_times(&self) -> Vec<(u64, f64)> {
        let time = |pair: &[TimedStep]| {
            let (_, previous_end) = &pair[0];
            let (metrics, end) = &pair[1];
            (metrics.step.0, end.duration_since(*previous_end).as_secs_f64())
        };
        self.steps.windows(2).map(time).collect()
    }

    /// Returns the mean step time after the warm-up, in seconds.
    fn mean_step_time(&self) -> Result<f64> {
        let times = self.step_times().into_iter().filter(|(step, _)| *step > WARMUP_STEPS);
        let times: Vec<f64> = times.map(|(_, time)| time).collect();
        match times.is_empty() {
            true => Err(CliError::internal("the job ended before a step could be measured")),
            false => Ok(times.iter().sum::<f64>() / times.len() as f64),
        }
    }
}

/// Returns a job name that is unique to this run, even in a shared store.
fn job_name(round: usize, every_steps: u64) -> Result<Name> {
    Ok(format!("bench-{}-{round}-every-{every_steps}", std::process::id()).parse()?)
}

/// Deletes the benchmark jobs' files from a store that is outside the temporary cluster's folder.
pub async fn delete_job_files(store: &Store, every_steps: u64, rounds: usize) -> Result<()> {
    for (round, every_steps) in (1..=rounds).flat_map(|round| [(round, 0), (round, every_steps)]) {
        let folder = format!("jobs/{}", job_name(round, every_steps)?);
        store.delete_prefix(&folder, |_| false).await?;
    }
    Ok(())
}

/// Returns the extra time that each checkpoint cost, and the median time of the unaffected steps.
fn checkpoint_overheads(times: &[(u64, f64)], every_steps: u64) -> (Vec<f64>, f64) {
    let measured_steps = times.iter().copied().filter(|(step, _)| *step > WARMUP_STEPS);
    let (affected_steps, mut unaffected_steps): (Vec<_>, Vec<_>) = measured_steps
        .partition(|(step, _)| *step >= every_steps && step % every_steps < AFFECTED_STEPS);
    unaffected_steps.sort_by(|a, b| a.1.total_cmp(&b.1));
    let median_time =
        unaffected_steps.get(unaffected_steps.len() / 2).map_or(f64::NAN, |(_, time)| *time);

    let mut by_checkpoint: BTreeMap<u64, Vec<f64>> = BTreeMap::new();
    for (step, time) in affected_steps {
        by_checkpoint.entry(step / every_steps).or_default().push(time);
    }
    let complete_groups =
        by_checkpoint.into_values().filter(|times| times.len() as u64 == AFFECTED_STEPS);
    let extra_times = complete_groups
        .map(|times| times.iter().sum::<f64>() - AFFECTED_STEPS as f64 * median_time);
    (extra_times.collect(), median_time)
}

/// Runs the job `rounds` times with checkpoints and `rounds` times without.
pub async fn measure(
    client: &ClusterClient,
    spec: &JobSpec,
    steps: u64,
    every_steps: u64,
    rounds: usize,
    mut report_round: impl FnMut(usize, &TrainingSample),
) -> Result<Vec<TrainingSample>> {
    let mut samples = Vec::new();
    for round in 1..=rounds {
        let mut baseline_run = None;
        if round % 2 == 1 {
            // An interval of 0 disables checkpoints.
            baseline_run = Some(run_job(client, spec, steps, 0, round).await?);
        }
        let checkpointed_run = run_job(client, spec, steps, every_steps, round).await?;
        let baseline_run = match baseline_run {
            Some(baseline_run) => baseline_run,
            None => run_job(client, spec, steps, 0, round).await?,
        };

        let is_checkpoint_step = |metrics: &StepMetrics| {
            metrics.step.0.is_multiple_of(every_steps) && metrics.step != metrics.last_step
        };
        let checkpoint_steps =
            checkpointed_run.steps.iter().filter(|(metrics, _)| is_checkpoint_step(metrics));
        let (extra_times, unaffected_step_time) =
            checkpoint_overheads(&checkpointed_run.step_times(), every_steps);
        let sample = TrainingSample {
            baseline_step_time: baseline_run.mean_step_time()?,
            checkpointed_step_time: checkpointed_run.mean_step_time()?,
            stalls: checkpoint_steps.map(|(metrics, _)| metrics.time.checkpoint).collect(),
            extra_times,
            unaffected_step_time,
            bytes: checkpointed_run.bytes,
        };

        report_round(round, &sample);
        samples.push(sample);
    }
    Ok(samples)
}

async fn run_job(
    client: &ClusterClient,
    spec: &JobSpec,
    steps: u64,
    every_steps: u64,
    round: usize,
) -> Result<TimedRun> {
    let mut spec = spec.clone();
    spec.name = job_name(round, every_steps)?;
    spec.stop.max_steps = Some(WARMUP_STEPS + steps);
    spec.checkpoint.every_steps = every_steps;

    let mut bytes = 0;
    let record_size = |event: &JobEvent| {
        if let JobEvent::Checkpoint(checkpoint) = event {
            bytes = checkpoint.bytes;
        }
    };
    let steps = measure::run_timed_job(client, &spec, record_size).await?;
    Ok(TimedRun { steps, bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_additional_time_counts_for_a_checkpoint() {
        // Steps take 2 s, except for steps 10 and 11. The checkpoint at step 20 is ignored, because
        // the run ends before its last affected step, 22.
        let time = |step| match step {
            10 => 2.25,
            11 => 2.5,
            _ => 2.0,
        };
        let times: Vec<(u64, f64)> = (2..=21).map(|step| (step, time(step))).collect();

        assert_eq!(checkpoint_overheads(&times, 10), (vec![0.75], 2.0));

        let (overheads, median_time) = checkpoint_overheads(&times, 2);
        assert!(overheads.is_empty() && median_time.is_nan(), "no step is undisturbed");
    }
}
