//! Errors that end a rank.

use api::job::{JobSpec, Precision, Recompute};
use api::{Rank, Step};

use crate::train::divergence::BadMicrobatches;

/// Why a rank cannot continue, and whether starting again can help.
#[derive(Debug, thiserror::Error)]
pub enum TrainError {
    /// The job as asked cannot run: its data, its settings, its device. Trying again ends the same.
    #[error("{0}")]
    Job(String),
    /// Data could not be fetched this time.
    #[error("{0}")]
    Fetch(String),
    /// The worker's cluster.toml has unusable settings for the connections among ranks.
    #[error(transparent)]
    DataPlane(#[from] crate::data_plane::DataPlaneError),
    /// The loss or the gradient is NaN or infinite.
    #[error(
        "the {what} is {value} at step {step}{}: training diverged{origin}; lower \
         `learning_rate`, set `clip_norm`, or look at the data",
        after(*skipped)
    )]
    Diverged {
        /// The step, from 1.
        step: u64,
        /// What is wrong: "loss" or "gradient's norm".
        what: &'static str,
        /// NaN or infinite.
        value: f64,
        /// The microbatches that it came from.
        origin: Box<BadMicrobatches>,
        /// Steps in a row before it that were skipped for the same reason.
        skipped: u32,
    },
    /// A pass over the data did not see every sample exactly once.
    #[error("the samples of a pass over the data are wrong: {0}")]
    SampleLedger(String),
    /// The GPU is missing, has failed, or has no memory left.
    #[error(transparent)]
    Gpu(#[from] cuda::Error),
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
        /// What went wrong.
        error: Box<checkpoint::RestoreError>,
    },
    /// The control socket to the worker broke.
    #[error(transparent)]
    Control(#[from] api::protocol::control::ControlError),
    /// So many ranks cannot divide the job; others could.
    #[error("{0}")]
    Ranks(String),
}

fn after(skipped: u32) -> String {
    if skipped == 0 { String::new() } else { format!(", after {skipped} skipped ones in a row") }
}

impl TrainError {
    /// If the GPU is out of memory, adds what this job can still do about it.
    pub(crate) fn advised(self, spec: &JobSpec) -> Self {
        let Self::Gpu(error @ cuda::Error::OutOfMemory { .. }) = self else { return self };
        let ways = [
            (spec.batch.microbatch_size() > 1, "lower batch.microbatch, or "),
            (spec.parallel.recompute != Recompute::Full, "set parallel.recompute = \"full\", or "),
            (
                spec.resources.precision != Precision::Bf16,
                "set resources.precision = \"bf16\", or ",
            ),
        ];
        let ways: String = ways.iter().filter(|way| way.0).map(|way| way.1).collect();
        Self::Job(format!(
            "{error}; {ways}divide the model among more GPUs with parallel.zero, parallel.pipeline or parallel.tensor"
        ))
    }

    /// The state of `step` could not be restored.
    pub fn restore(step: Step, error: checkpoint::RestoreError) -> Self {
        Self::Restore { step, error: Box::new(error) }
    }

    /// Whether starting again can help.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Job(_) | Self::DataPlane(_) | Self::Diverged { .. } | Self::SampleLedger(_) => {
                false
            }
            Self::Save(checkpoint::SaveError::Store(error)) => !error.is_key_mistake(),
            Self::Fetch(_) | Self::Collective(_) | Self::Save(_) => true,
            Self::Control(_) | Self::Ranks(_) => true,
            Self::Gpu(error) => matches!(error, cuda::Error::Failed { .. }),
            Self::Restore { error, .. } => error.is_retryable(),
        }
    }

    /// The step of the checkpoint, if the error is that it is damaged.
    pub fn damaged(&self) -> Option<Step> {
        match self {
            Self::Restore { step, error } => error.is_damage().then_some(*step),
            _ => None,
        }
    }

    /// The rank that caused the error, if it is known.
    pub fn blames(&self) -> Option<Rank> {
        match self {
            Self::Collective(error) => error.peer(),
            // Every rank finds the same error; the rank that computed the first bad microbatch
            // caused it.
            Self::Diverged { origin, .. } => origin.first.map(|(rank, _)| rank),
            _ => None,
        }
    }
}

impl From<checkpoint::SaveError> for TrainError {
    fn from(error: checkpoint::SaveError) -> Self {
        match error {
            // The wait was abandoned because the group is broken off, which is the real error.
            checkpoint::SaveError::Abandoned => {
                let reason = "the wait for the store was abandoned: its group is broken off".into();
                Self::Collective(collective::CollectiveError::Aborted { reason })
            }
            error => Self::Save(error),
        }
    }
}

impl From<algorithms::AlgorithmError> for TrainError {
    fn from(error: algorithms::AlgorithmError) -> Self {
        Self::Job(error.to_string())
    }
}

impl From<learners::LearnError> for TrainError {
    fn from(error: learners::LearnError) -> Self {
        match error {
            learners::LearnError::Group(error) => Self::Collective(error),
            error => Self::Job(error.to_string()),
        }
    }
}

impl From<data::DataError> for TrainError {
    fn from(error: data::DataError) -> Self {
        Self::Job(error.to_string())
    }
}
