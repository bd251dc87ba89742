//! How long a job trains.

use api_job::JobSpec;

/// The step at which a job ends.
pub fn last_step(spec: &JobSpec, samples: u64) -> u64 {
    let by_epochs = spec.stop.max_epochs.map(|epochs| {
        (epochs.saturating_mul(samples)).div_ceil(u64::from(spec.batch.global.get()))
    });
    [spec.stop.max_steps, by_epochs].into_iter().flatten().min().unwrap_or(0)
}
