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
const WARMUP: u64 = 3;
/// Steps that a checkpoint can slow down: the one after which it is taken, and the next two.
const BEHIND: u64 = 3;

/// The measurements of one round. Times are in seconds.
#[derive(Clone, Debug, Serialize)]
pub struct TrainingSample {
    /// Mean time from step to step without checkpoints.
    pub step_plain: f64,
    /// Mean time from step to step with checkpoints.
    pub step_saved: f64,
    /// How long each checkpoint stopped training.
    pub stalls: Vec<f64>,
    /// The additional time of the steps that each checkpoint can slow down, compared with the
    /// median of the other steps of the same run. Unlike a run's mean, this does not depend on what
    /// else the machine does.
    pub lost: Vec<f64>,
    /// The median time of the steps that no checkpoint affects.
    pub step_between: f64,
    /// The size of one checkpoint, summed over all ranks.
    pub bytes: u64,
}

impl TrainingSample {
    /// Returns how much slower the job was with checkpoints than without; 0.01 is 1 %.
    pub fn slowdown(&self) -> f64 {
        self.step_saved / self.step_plain - 1.0
    }

    /// Returns each checkpoint's overhead as a fraction of the training time between two
    /// checkpoints.
    pub fn taken(&self, every: u64) -> impl Iterator<Item = f64> {
        self.lost.iter().map(move |lost| lost / (self.step_between * every as f64))
    }
}

/// One run of the job.
struct Run {
    steps: Vec<TimedStep>,
    /// The size of the run's last checkpoint.
    bytes: u64,
}

impl Run {
    /// Returns `(step, seconds since the previous step)` for each step except the first.
    fn times(&self) -> Vec<(u64, f64)> {
        let time = |pair: &[TimedStep]| {
            let (_, previous_end) = &pair[0];
            let (metrics, end) = &pair[1];
            (metrics.step.0, end.duration_since(*previous_end).as_secs_f64())
        };
        self.steps.windows(2).map(time).collect()
    }

    /// Returns the mean step time after the warm-up, in seconds.
    fn mean(&self) -> Result<f64> {
        let times = self.times().into_iter().filter(|(step, _)| *step > WARMUP);
        let times: Vec<f64> = times.map(|(_, time)| time).collect();
        match times.is_empty() {
            true => Err(CliError::internal("the job ended before a step could be measured")),
            false => Ok(times.iter().sum::<f64>() / times.len() as f64),
        }
    }
}

/// Returns a job name that is unique to this run, even in a shared store.
fn job_name(round: usize, every: u64) -> Result<Name> {
    Ok(format!("bench-{}-{round}-every-{every}", std::process::id()).parse()?)
}

/// Deletes the benchmark jobs' files from a store that is outside the temporary cluster's folder.
pub async fn clean(store: &Store, every: u64, rounds: usize) -> Result<()> {
    for (round, every) in (1..=rounds).flat_map(|round| [(round, 0), (round, every)]) {
        let folder = format!("jobs/{}", job_name(round, every)?);
        store.delete_below(&folder, |_| false).await?;
    }
    Ok(())
}

/// Returns the extra time that each checkpoint cost, and the median time of the unaffected steps.
fn lost(times: &[(u64, f64)], every: u64) -> (Vec<f64>, f64) {
    let measured = times.iter().copied().filter(|(step, _)| *step > WARMUP);
    let (behind, mut others): (Vec<_>, Vec<_>) =
        measured.partition(|(step, _)| *step >= every && step % every < BEHIND);
    others.sort_by(|a, b| a.1.total_cmp(&b.1));
    let between = others.get(others.len() / 2).map_or(f64::NAN, |(_, time)| *time);

    let mut by_checkpoint: BTreeMap<u64, Vec<f64>> = BTreeMap::new();
    for (step, time) in behind {
        by_checkpoint.entry(step / every).or_default().push(time);
    }
    let whole = by_checkpoint.into_values().filter(|times| times.len() as u64 == BEHIND);
    let lost = whole.map(|times| times.iter().sum::<f64>() - BEHIND as f64 * between);
    (lost.collect(), between)
}

/// Runs the job `rounds` times with checkpoints and `rounds` times without.
pub async fn measure(
    client: &ClusterClient,
    spec: &JobSpec,
    steps: u64,
    every: u64,
    rounds: usize,
    mut tell: impl FnMut(usize, &TrainingSample),
) -> Result<Vec<TrainingSample>> {
    let mut samples = Vec::new();
    for round in 1..=rounds {
        let mut plain = None;
        if round % 2 == 1 {
            plain = Some(run(client, spec, steps, 0, round).await?);
        }
        let saved = run(client, spec, steps, every, round).await?;
        let plain = match plain {
            Some(plain) => plain,
            None => run(client, spec, steps, 0, round).await?,
        };

        let is_due = |metrics: &StepMetrics| {
            metrics.step.0.is_multiple_of(every) && metrics.step != metrics.last_step
        };
        let due = saved.steps.iter().filter(|(metrics, _)| is_due(metrics));
        let (lost, step_between) = lost(&saved.times(), every);
        let sample = TrainingSample {
            step_plain: plain.mean()?,
            step_saved: saved.mean()?,
            stalls: due.map(|(metrics, _)| metrics.time.checkpoint).collect(),
            lost,
            step_between,
            bytes: saved.bytes,
        };

        tell(round, &sample);
        samples.push(sample);
    }
    Ok(samples)
}

async fn run(
    client: &ClusterClient,
    spec: &JobSpec,
    steps: u64,
    every: u64,
    round: usize,
) -> Result<Run> {
    let mut spec = spec.clone();
    spec.name = job_name(round, every)?;
    spec.stop.max_steps = Some(WARMUP + steps);
    spec.checkpoint.every_steps = every;

    let mut bytes = 0;
    let note = |event: &JobEvent| {
        if let JobEvent::Checkpoint(fact) = event {
            bytes = fact.bytes;
        }
    };
    let steps = measure::train(client, &spec, note).await?;
    Ok(Run { steps, bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_additional_time_counts_for_a_checkpoint() {
        // Steps take 2 s, except for steps 10 and 11. The second checkpoint's last affected step is
        // missing.
        let time = |step| match step {
            10 => 2.25,
            11 => 2.5,
            _ => 2.0,
        };
        let times: Vec<(u64, f64)> = (2..=21).map(|step| (step, time(step))).collect();

        assert_eq!(lost(&times, 10), (vec![0.75], 2.0));

        let (each, between) = lost(&times, 2);
        assert!(each.is_empty() && between.is_nan(), "no step is undisturbed");
    }
}
