//! Helpers that the benchmarks share: loading a job, timing its steps, and summarising the times.

use std::time::Instant;

use api::JobSpec;
use api::protocol::events::{JobEvent, StepMetrics};
use client::ClusterClient;
use serde::Serialize;
use tokio_stream::StreamExt;

use crate::args::{Global, JobFile};
use crate::commands::check::needs;
use crate::commands::job_file::load_job;
use crate::error::Result;
use crate::follow::outcome;

/// A finished step, and when it was reported.
pub type TimedStep = (StepMetrics, Instant);

/// The median and range of a series of measurements.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Spread {
    /// The middle value.
    pub median: f64,
    /// The smallest value.
    pub min: f64,
    /// The largest value.
    pub max: f64,
}

impl Spread {
    /// Computes the median and the range. All are NaN if there are no values.
    pub fn of(values: impl Iterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let at = |index: usize| values.get(index).copied().unwrap_or(f64::NAN);
        Self { median: at(values.len() / 2), min: at(0), max: at(values.len().saturating_sub(1)) }
    }

    /// Formats the median and the range as two table cells.
    pub fn show(&self, unit: impl Fn(f64) -> String) -> [String; 2] {
        [unit(self.median), format!("{}–{}", unit(self.min), unit(self.max))]
    }
}

/// Formats a time such as "12 ms".
pub fn milliseconds(seconds: f64) -> String {
    format!("{:.0} ms", seconds * 1e3)
}

/// Loads a job with checkpoints and validation turned off, so that only its steps are measured.
pub async fn steps_only(global: &Global, mut file: JobFile, max_steps: u64) -> Result<JobSpec> {
    file.overrides.extend([
        format!("stop.max_steps={max_steps}"),
        "checkpoint.every_steps=0".into(),
        "evaluate.every_steps=0".into(),
    ]);

    let mut spec = load_job(global, &file).await?;
    needs::admit(&spec).await?;
    spec.channels.remove("validation");
    Ok(spec)
}

/// Runs a job to its end and returns its timed steps. Passes every event to `on_event`.
pub async fn train(
    client: &ClusterClient,
    spec: &JobSpec,
    mut other: impl FnMut(&JobEvent),
) -> Result<Vec<TimedStep>> {
    client.submit(spec).await?;
    let mut events = client.watch(&spec.name).await?;

    let mut steps = Vec::new();
    while let Some(event) = events.next().await {
        let event = event?;
        other(&event);
        match event {
            JobEvent::Step(metrics) => steps.push((metrics, Instant::now())),
            JobEvent::Status(status) if status.phase.is_terminal() => {
                outcome(spec.name.as_str(), &status)?;
                break;
            }
            _ => {}
        }
    }

    Ok(steps)
}
