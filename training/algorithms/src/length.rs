//! Computes how many steps a job trains for.

use api_job::JobSpec;

/// Returns the job's final step, set by its step limit or its epoch limit, whichever comes first.
pub fn last_step(spec: &JobSpec, samples: u64) -> u64 {
    let steps_from_epochs = spec.stop.max_epochs.map(|epochs| {
        (epochs.saturating_mul(samples)).div_ceil(u64::from(spec.batch.global.get()))
    });
    [spec.stop.max_steps, steps_from_epochs].into_iter().flatten().min().unwrap_or(0)
}
