//! Events that a running job reports about its steps, checkpoints and finished model.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Rank, Step};
pub use crate::records::CheckpointInfo;
use crate::records::{GpuUse, JobStatus};
pub use crate::spec::model::ModelArtifact;

/// A breakdown of one step's time, in seconds. Data, compute, communication and checkpoint add up
/// to `total`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StepTime {
    /// The whole step.
    pub total: f64,
    /// Reading and preparing samples.
    pub data: f64,
    /// Forward pass, backward pass and optimiser.
    pub compute: f64,
    /// Communication with other ranks that did not overlap with computation.
    pub communication: f64,
    /// The mean of `communication` over all ranks in the previous step. `None` in the first step
    /// after the ranks have formed a process group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub communication_mean: Option<f64>,
    /// The part of `communication_mean` that the ranks' different compute times do not explain.
    /// `None` if all ranks are on one host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<f64>,
    /// The total time spent exchanging gradients, including the overlap with the backward pass.
    #[serde(default)]
    pub communication_total: f64,
    /// Time for which training waited for a checkpoint.
    pub checkpoint: f64,
}

/// One finished step, as rank 0 reports it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StepMetrics {
    /// The number of the step, from 1.
    pub step: Step,
    /// The last step of the job.
    pub last_step: Step,
    /// Passes over the data so far.
    pub epoch: f64,
    /// Mean training loss over the step's samples. `None` if the algorithm has no loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<f64>,
    /// The share of the step's targets that were predicted correctly; only for a neural network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accuracy: Option<f64>,
    /// The learning rate of a neural network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub learning_rate: Option<f64>,
    /// Norm of the mean gradient before clipping; only for a neural network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gradient_norm: Option<f64>,
    /// Samples per second in this step, over all ranks.
    pub samples_per_second: f64,
    /// Tokens per second in this step, over all ranks; 0 if samples have no tokens.
    pub tokens_per_second: f64,
    /// The breakdown of the step's time.
    pub time: StepTime,
    /// The peak memory use of rank 0 so far, in bytes.
    pub memory_bytes: u64,
    /// The slowest rank of the previous step. `None` if there is only one rank.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slowest: Option<SlowestRank>,
    /// How well the step used the GPUs. `None` on CPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu: Option<Box<GpuUse>>,
}

/// The rank that needs the most time per microbatch.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SlowestRank {
    /// The rank.
    pub rank: Rank,
    /// The rank's time per microbatch, divided by the median of all ranks.
    pub ratio: f64,
}

/// The result of a validation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Evaluation {
    /// Number of completed steps.
    pub step: Step,
    /// `validation:loss` and the other metrics of the algorithm.
    #[serde(flatten, with = "crate::metrics")]
    pub metrics: BTreeMap<String, f64>,
}

/// An event of a job, for clients that follow it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum JobEvent {
    /// The job's record changed.
    Status(Box<JobStatus>),
    /// A step finished.
    Step(StepMetrics),
    /// A validation finished.
    Evaluation(Evaluation),
    /// A checkpoint is complete.
    Checkpoint(CheckpointInfo),
    /// Any other event that users should know about, such as a slow rank.
    Note {
        /// The generation in which the event happened. The generation increases each time the ranks
        /// form a new process group.
        generation: Generation,
        /// The rank, if it is about one.
        rank: Option<Rank>,
        /// One sentence.
        text: String,
        /// Whether the note is also shown to users who otherwise see only their program's output.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_warning: bool,
    },
}
