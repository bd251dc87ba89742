//! How the work and the state of a job are divided among its ranks.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use super::ranks::Ranks;
use crate::retired::Retired;

/// Whether a job may continue on hosts that could compute slightly different numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Determinism {
    /// No: the result is the same to the last bit, whatever happens to the job.
    #[default]
    Strict,
    /// Yes, with a warning.
    Relaxed,
}

/// In which order the stages of a pipeline compute the microbatches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Schedule {
    /// All forward passes, then all backward passes (Huang et al. 2019).
    Gpipe,
    /// One forward pass, one backward pass, so that few microbatches are in memory (Narayanan et al.
    /// 2019).
    #[default]
    #[serde(rename = "1f1b")]
    OneForwardOneBackward,
    /// 1F1B with several runs of blocks per rank (Narayanan et al. 2021).
    Interleaved,
    /// 1F1B that computes gradients of weights while it would wait (Qi et al. 2023). At present both kinds
    /// of gradients are computed together, so it takes as long as 1F1B.
    ZeroBubble,
}

/// What the forward pass keeps for the backward pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Recompute {
    /// Everything.
    #[default]
    None,
    /// Of every second block only the input. That block is computed again.
    Selective,
    /// Only the input of each block. The block is computed again.
    Full,
}

impl Recompute {
    /// Whether the block with this number is computed again.
    pub fn includes(self, block: usize) -> bool {
        self == Self::Full || (self == Self::Selective && block % 2 == 1)
    }
}

/// Who chooses how a job is divided among its ranks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Planning {
    /// The job file.
    #[default]
    Manual,
    /// `cluster submit`, which estimates memory and time. It replaces the settings below.
    Auto,
}

/// How the work and the state of a job are divided among its ranks. The ranks form a mesh of `data` ×
/// `pipeline` × `tensor`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Parallel {
    /// Who chooses the settings from `data` to `recompute`. A submitted job has the chosen values.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub plan: Planning,
    /// Number of ranks that compute different samples with the same weights; absent: all that
    /// `pipeline` and `tensor` leave.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<NonZeroU32>,
    /// What the `data` ranks divide among them instead of each having all of it (Rajbhandari et al.
    /// 2020). 0: nothing; 1: the optimiser's state; 2: also the gradients; 3: also the weights.
    pub zero: u8,
    /// Number of stages, each with some of the model's blocks.
    pub pipeline: NonZeroU32,
    /// In which order the stages compute.
    pub schedule: Schedule,
    /// Number of ranks that divide each matrix of a layer (Shoeybi et al. 2019).
    pub tensor: NonZeroU32,
    /// What the forward pass keeps for the backward pass.
    pub recompute: Recompute,
    /// Whether another rank keeps a copy of the state that only one rank has. Without copies, ranks need
    /// less memory, but the loss of one costs all steps since the last checkpoint.
    pub copies: bool,
    /// Whether the job may continue on hosts that could compute slightly different numbers.
    pub determinism: Determinism,
    /// No effect; see [`crate::retired`].
    #[serde(skip_serializing)]
    pub reduction: Retired,
}

impl Default for Parallel {
    fn default() -> Self {
        Self {
            plan: Planning::default(),
            data: None,
            zero: 0,
            pipeline: NonZeroU32::MIN,
            schedule: Schedule::default(),
            tensor: NonZeroU32::MIN,
            recompute: Recompute::default(),
            copies: true,
            determinism: Determinism::default(),
            reduction: Retired,
        }
    }
}

impl Parallel {
    /// Number of ranks that compute the same samples, each with a part of the model.
    pub fn ranks_with_same_samples(&self) -> u32 {
        self.pipeline.get().saturating_mul(self.tensor.get())
    }

    /// The place of a rank in its data-parallel group, and its pipeline stage, in a mesh with groups of these sizes.
    pub fn place(rank: u32, data: u32, tensor: u32) -> (u32, u32) {
        let group = rank / tensor;
        (group % data, group / data)
    }

    /// Checks that so many ranks can form the mesh.
    pub(super) fn check(&self, ranks: Ranks) -> Result<(), String> {
        if self.plan == Planning::Auto {
            return Ok(());
        }
        let Self { data, zero, pipeline, tensor, .. } = self;
        if *zero > 3 {
            return Err(format!("parallel.zero = {zero}, expected 0 to 3"));
        }
        let same_samples = self.ranks_with_same_samples();
        if same_samples > ranks.min() {
            return Err(format!(
                "resources.ranks = {ranks} is less than parallel.pipeline = {pipeline} × \
                 parallel.tensor = {tensor}"
            ));
        }
        let Ranks::Fixed(fixed) = ranks else {
            if tensor.get() > 1 {
                return Err(format!(
                    "parallel.tensor = {tensor} needs a fixed number of ranks, but resources.ranks = \
                     {ranks}: use a multiple of parallel.pipeline × parallel.tensor = {same_samples}"
                ));
            }
            return match data {
                Some(data) => Err(format!(
                    "parallel.data = {data} is fixed, but resources.ranks = {ranks} is not: remove one"
                )),
                None => Ok(()),
            };
        };
        let fits = match data {
            Some(data) => data.get().checked_mul(same_samples) == Some(fixed.get()),
            None => fixed.get().is_multiple_of(same_samples),
        };
        if fits {
            return Ok(());
        }
        let data = data.map_or("any number".to_owned(), |data| format!("parallel.data = {data}"));
        Err(format!(
            "resources.ranks = {fixed} is not {data} × parallel.pipeline = {pipeline} × \
             parallel.tensor = {tensor}"
        ))
    }
}
