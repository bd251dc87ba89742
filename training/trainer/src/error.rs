//! Errors that are fatal to a rank.

use api::job::{JobSpec, Recompute};
use api::{Rank, Step};

use crate::train::divergence::BadMicrobatches;

/// The reason why a rank cannot continue.
#[derive(Debug, thiserror::Error)]
pub enum TrainError {
    /// The job cannot run with its data, settings or device. A retry would fail the same way.
    #[error("{0}")]
    Job(String),
    /// Fetching the data failed, possibly transiently.
    #[error("{0}")]
    Fetch(String),
    /// The worker's cluster.toml has unusable settings for the connections among ranks.
    #[error(transparent)]
    DataPlane(#[from] crate::data_plane::DataPlaneError),
    /// The loss or the gradient is NaN or infinite.
    #[error(
        "the {what} is {value} at step {step}{}: training diverged{origin}; lower \
         `learning_rate`, set `clip_norm`, or check the data",
        format_skipped_steps(*skipped)
    )]
    Diverged {
        /// The 1-based step number.
        step: u64,
        /// The quantity that diverged: "loss" or "gradient's norm".
        what: &'static str,
        /// NaN or infinite.
        value: f64,
        /// The microbatches that produced the value.
        origin: Box<BadMicrobatches>,
        /// The number of immediately preceding steps that were skipped for the same reason.
        skipped: u32,
    },
    /// A pass over the data did not see every sample exactly once.
    #[error("the samples of an epoch are wrong: {0}")]
    SampleLedger(String),
    /// The GPU is missing, has failed, or has no memory left.
    #[error(transparent)]
    Gpu(#[from] cuda::Error),
    /// The GPU has no memory left. The message includes the remedies.
    #[error("{0}")]
    GpuMemory(String),
    /// A peer died, left, or disagreed.
    #[error(transparent)]
    Collective(#[from] collective::CollectiveError),
    /// A checkpoint or the model could not be written.
    #[error(transparent)]
    Save(checkpoint::SaveError),
    /// The state could not be restored.
    #[error("{error}")]
    Restore {
        /// The step of the checkpoint.
        step: Step,
        /// The underlying error.
        error: Box<checkpoint::RestoreError>,
    },
    /// The control socket to the worker broke.
    #[error(transparent)]
    Control(#[from] api::protocol::control::ControlError),
    /// The job cannot be split over this number of ranks, though another number could work.
    #[error("{0}")]
    Ranks(String),
}

fn format_skipped_steps(skipped: u32) -> String {
    if skipped == 0 { String::new() } else { format!(", after {skipped} skipped steps in a row") }
}

impl TrainError {
    /// If the GPU is out of memory, adds the remedies that the job is not using yet.
    pub(crate) fn with_memory_advice(self, spec: &JobSpec) -> Self {
        let Self::Gpu(error @ cuda::Error::OutOfMemory { .. }) = self else { return self };

        let remedies = [
            (spec.batch.microbatch_size() > 1, "lower batch.microbatch, or "),
            (spec.parallel.recompute != Recompute::Full, "set parallel.recompute = \"full\", or "),
            (!spec.resources.precision.uses_bf16(), "set resources.precision = \"bf16\", or "),
        ];
        let remedies: String =
            remedies.iter().filter(|remedy| remedy.0).map(|remedy| remedy.1).collect();

        Self::GpuMemory(format!(
            "{error}; {remedies}shard the model across more GPUs with parallel.zero, parallel.pipeline or parallel.tensor"
        ))
    }

    /// Wraps an error from restoring the checkpoint at `step`.
    pub fn restore(step: Step, error: checkpoint::RestoreError) -> Self {
        Self::Restore { step, error: Box::new(error) }
    }

    /// Returns whether a restart can help.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Job(_) | Self::DataPlane(_) | Self::Diverged { .. } | Self::SampleLedger(_) => {
                false
            }
            Self::GpuMemory(_) => false,
            Self::Save(checkpoint::SaveError::Store(error)) => !error.is_encryption_key_error(),
            Self::Fetch(_) | Self::Collective(_) | Self::Save(_) => true,
            Self::Control(_) | Self::Ranks(_) => true,
            Self::Gpu(error) => matches!(error, cuda::Error::Failed { .. }),
            Self::Restore { error, .. } => error.is_retryable(),
        }
    }

    /// Returns the checkpoint's step if the error is a damaged checkpoint.
    pub fn damaged_step(&self) -> Option<Step> {
        match self {
            Self::Restore { step, error } => error.is_corruption().then_some(*step),
            _ => None,
        }
    }

    /// Returns the rank that caused the error, if known.
    pub fn blamed_rank(&self) -> Option<Rank> {
        match self {
            Self::Collective(error) => error.peer(),
            // Every rank finds the same error; the rank that computed the first bad microbatch
            // caused it.
            Self::Diverged { origin, .. } => origin.first_bad.map(|(rank, _)| rank),
            _ => None,
        }
    }
}

impl From<checkpoint::SaveError> for TrainError {
    fn from(error: checkpoint::SaveError) -> Self {
        match error {
            // A wait for the store is abandoned only when the process group is aborted, so report
            // the abort.
            checkpoint::SaveError::Abandoned => {
                let reason = "stopped waiting for the store: the process group was aborted".into();
                Self::Collective(collective::CollectiveError::Aborted { reason })
            }
            error => Self::Save(error),
        }
    }
}

impl From<algorithms::AlgorithmError> for TrainError {
    fn from(error: algorithms::AlgorithmError) -> Self {
        match &error {
            algorithms::AlgorithmError::Data(cause) if crate::channels::is_outage(cause) => {
                Self::Fetch(error.to_string())
            }
            _ => Self::Job(error.to_string()),
        }
    }
}

impl From<learners::LearnError> for TrainError {
    fn from(error: learners::LearnError) -> Self {
        match error {
            learners::LearnError::Collective(error) => Self::Collective(error),
            error => Self::Job(error.to_string()),
        }
    }
}

impl From<store::ChannelError> for TrainError {
    fn from(error: store::ChannelError) -> Self {
        match error {
            store::ChannelError::Invalid(message) => Self::Job(message),
            store::ChannelError::Transient(message) => Self::Fetch(message),
        }
    }
}

impl From<data::DataError> for TrainError {
    fn from(error: data::DataError) -> Self {
        Self::Job(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    /// The leader looks for these texts in `coordinator/core/src/leader/gpu_memory.rs`.
    #[test]
    fn memory_errors_keep_the_texts_that_the_leader_recognizes() {
        let gpu_error = cuda::Error::OutOfMemory { requested: 1, free: 0, total: 1 };
        assert!(gpu_error.to_string().contains("the GPU is out of memory"));

        let call = "an exchange".to_owned();
        let nccl_error =
            collective::CollectiveError::Nccl { call, code: 1, message: String::new() };
        assert!(nccl_error.to_string().contains("failed with NCCL error 1:"));
    }
}
