//! Helpers that the benchmarks share: loading a job, timing its steps, and summarising the times.

use std::time::Instant;

use api::JobSpec;
use api::protocol::events::{JobEvent, StepMetrics};
use client::ClusterClient;
use serde::Serialize;
use tokio_stream::StreamExt;

use crate::args::{GlobalArgs, JobFileArgs};
use crate::commands::check::requirements;
use crate::commands::job_file::load_job;
use crate::error::Result;
use crate::follow::job_outcome;

/// A finished step, and when it was reported.
pub type TimedStep = (StepMetrics, Instant);

/// The median and range of a series of measurements.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct MedianRange {
    /// The middle value.
    pub median: f64,
    /// The smallest value.
    pub min: f64,
    /// The largest value.
    pub max: f64,
}

impl MedianRange {
    /// Computes the median and the range. All are NaN if there are no values.
    pub fn from_values(values: impl Iterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.collect();
        values.sort_by(f64::total_cmp);
        let value_at = |index: usize| values.get(index).copied().unwrap_or(f64::NAN);
        Self {
            median: value_at(values.len() / 2),
            min: value_at(0),
            max: value_at(values.len().saturating_sub(1)),
        }
    }

    /// Formats the median and the range as two table cells.
    pub fn format_cells(&self, format_value: impl Fn(f64) -> String) -> [String; 2] {
        [
            format_value(self.median),
            format!("{}–{}", format_value(self.min), format_value(self.max)),
        ]
    }
}

/// Formats a time such as "12 ms".
pub fn format_milliseconds(seconds: f64) -> String {
    format!("{:.0} ms", seconds * 1e3)
}

/// Loads a job with checkpoints and validation turned off, so that only its steps are measured.
pub async fn load_benchmark_job(
    global: &GlobalArgs,
    mut file: JobFileArgs,
    max_steps: u64,
) -> Result<JobSpec> {
    file.overrides.extend([
        format!("stop.max_steps={max_steps}"),
        "checkpoint.every_steps=0".into(),
        "evaluate.every_steps=0".into(),
    ]);

    let mut spec = load_job(global, &file).await?;
    requirements::check_gpu_requirements(&spec).await?;
    spec.channels.remove("validation");
    Ok(spec)
}

/// Runs a job to its end and returns its timed steps. Passes every event to `on_event`.
pub async fn run_timed_job(
    client: &ClusterClient,
    spec: &JobSpec,
    mut on_event: impl FnMut(&JobEvent),
) -> Result<Vec<TimedStep>> {
    client.submit(spec).await?;
    let mut events = client.watch(&spec.name).await?;

    let mut steps = Vec::new();
    while let Some(event) = events.next().await {
        let event = event?;
        on_event(&event);
        match event {
            JobEvent::Step(metrics) => steps.push((metrics, Instant::now())),
            JobEvent::Status(status) if status.phase.is_terminal() => {
                job_outcome(spec.name.as_str(), &status)?;
                break;
            }
            _ => {}
        }
    }

    Ok(steps)
}
