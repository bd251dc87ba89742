//! The `[parallel]` section: how a job's work and state are sharded across its ranks.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use super::ranks::RankCount;

/// Whether a job may continue on hosts that could compute slightly different numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Determinism {
    /// The result is bit-for-bit the same, whatever happens to the job.
    #[default]
    Strict,
    /// The job may continue on such hosts, with a warning.
    Relaxed,
}

/// The number format in which gradients are summed and sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GradientPrecision {
    /// 32-bit floats.
    #[default]
    F32,
    /// Each lane's gradient and each sum of lanes is rounded to bf16, which halves the traffic.
    /// A rank rounds its own sums too, so the result does not depend on the number of ranks.
    Bf16,
}

/// The order in which pipeline stages compute microbatches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PipelineSchedule {
    /// All forward passes, then all backward passes (Huang et al. 2019).
    Gpipe,
    /// One forward pass, one backward pass, so that few microbatches are in memory (Narayanan et al.
    /// 2019).
    #[default]
    #[serde(rename = "1f1b")]
    OneForwardOneBackward,
    /// 1F1B with several chunks of blocks per rank (Narayanan et al. 2021).
    Interleaved,
    /// 1F1B that computes weight gradients in otherwise idle time (Qi et al. 2023). Cohort
    /// currently computes input and weight gradients together, so this schedule is no faster than
    /// 1F1B.
    ZeroBubble,
}

/// Which activations are recomputed in the backward pass instead of being kept. Later variants
/// need less memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Recompute {
    /// All activations are kept.
    #[default]
    None,
    /// Every second block keeps only its input, and is recomputed.
    Selective,
    /// Every block keeps only its input, and is recomputed.
    Full,
}

impl Recompute {
    /// Returns whether the block at this index is recomputed.
    pub fn includes(self, block: usize) -> bool {
        self == Self::Full || (self == Self::Selective && block % 2 == 1)
    }
}

/// Who chooses how a job is sharded across its ranks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PlanningMode {
    /// The job file.
    #[default]
    Manual,
    /// `cluster submit` chooses, based on estimates of memory and time. Its choice replaces the job
    /// file's settings.
    Auto,
}

/// How a job's work and state are sharded across its ranks. The ranks form a mesh of `data` ×
/// `pipeline` × `tensor`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ParallelConfig {
    /// Who chooses the settings from `data` to `recompute`. A submitted job has the chosen values.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub plan: PlanningMode,
    /// Number of ranks that compute different samples with the same weights. Defaults to the rank
    /// count divided by `pipeline` × `tensor`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data: Option<NonZeroU32>,
    /// The state that is sharded across the `data` ranks instead of replicated (Rajbhandari et al.
    /// 2020). 0: nothing; 1: the optimiser state; 2: also the gradients; 3: also the weights.
    pub zero: u8,
    /// Number of consecutive `data` ranks across which `zero` shards the state. Each such group
    /// holds a replica (hybrid sharding, or HSDP). Defaults to all `data` ranks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard_group: Option<NonZeroU32>,
    /// Number of stages, each with some of the model's blocks.
    pub pipeline: NonZeroU32,
    /// The order in which the stages compute.
    pub schedule: PipelineSchedule,
    /// Number of ranks across which each weight matrix is sharded (Shoeybi et al. 2019).
    pub tensor: NonZeroU32,
    /// Which activations are recomputed in the backward pass.
    pub recompute: Recompute,
    /// The number format in which the data-parallel ranks sum their gradients.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub gradient_precision: GradientPrecision,
    /// Whether each rank's unreplicated state is backed up on another rank. Without these copies,
    /// ranks need less memory, but losing a rank loses all steps since the last checkpoint.
    pub copies: bool,
    /// Whether the job may continue on hosts that could compute slightly different numbers.
    pub determinism: Determinism,
}

impl Default for ParallelConfig {
    fn default() -> Self {
        Self {
            plan: PlanningMode::default(),
            data: None,
            zero: 0,
            shard_group: None,
            pipeline: NonZeroU32::MIN,
            schedule: PipelineSchedule::default(),
            tensor: NonZeroU32::MIN,
            recompute: Recompute::default(),
            gradient_precision: GradientPrecision::default(),
            copies: true,
            determinism: Determinism::default(),
        }
    }
}

impl ParallelConfig {
    /// Returns the number of ranks that compute the same samples, each with a part of the model.
    pub fn model_parallel_size(&self) -> u32 {
        self.pipeline.get().saturating_mul(self.tensor.get())
    }

    /// Returns the number of ranks across which `zero` shards the state.
    pub fn shard_count(&self, data_parallel_size: u32) -> u32 {
        if self.zero == 0 {
            return 1;
        }

        // An elastic job's ranks may not divide into the requested groups. Use larger groups then,
        // because the shards of smaller ones might not fit in memory.
        let requested = self.shard_group.map_or(data_parallel_size, NonZeroU32::get);
        (requested..data_parallel_size)
            .find(|size| data_parallel_size.is_multiple_of(*size))
            .unwrap_or(data_parallel_size)
    }

    /// Returns a rank's index in its data-parallel group, and its pipeline stage.
    pub fn mesh_position(
        rank: u32,
        data_parallel_size: u32,
        tensor_parallel_size: u32,
    ) -> (u32, u32) {
        let tensor_group_index = rank / tensor_parallel_size;
        (tensor_group_index % data_parallel_size, tensor_group_index / data_parallel_size)
    }

    /// Checks that this number of ranks can form the mesh.
    pub(super) fn check(&self, ranks: RankCount) -> Result<(), String> {
        if self.plan == PlanningMode::Auto {
            return Ok(());
        }

        self.check_mesh(ranks)?;
        self.check_shard_group(ranks)
    }

    fn check_shard_group(&self, ranks: RankCount) -> Result<(), String> {
        let group_size = self.shard_group.map_or(1, NonZeroU32::get);
        if group_size > 1 && self.zero == 0 {
            return Err(format!(
                "parallel.shard_group = {group_size}, but parallel.zero = 0 shards nothing: set \
                 parallel.zero to 1, 2 or 3, or parallel.shard_group to 1"
            ));
        }

        let data_size = ranks.max() / self.model_parallel_size();
        if !data_size.is_multiple_of(group_size) {
            return Err(format!(
                "parallel.shard_group = {group_size} does not divide the {data_size} data-parallel \
                 ranks of resources.ranks = {ranks}: use a divisor of {data_size}"
            ));
        }
        Ok(())
    }

    fn check_mesh(&self, ranks: RankCount) -> Result<(), String> {
        let Self { data, zero, pipeline, tensor, .. } = self;
        if *zero > 3 {
            return Err(format!("parallel.zero = {zero}, expected 0 to 3"));
        }

        let model_parallel_ranks = self.model_parallel_size();
        if model_parallel_ranks > ranks.min() {
            return Err(format!(
                "resources.ranks = {ranks} is less than parallel.pipeline = {pipeline} × \
                 parallel.tensor = {tensor}"
            ));
        }

        let RankCount::Fixed(rank_count) = ranks else {
            if tensor.get() > 1 {
                return Err(format!(
                    "parallel.tensor = {tensor} needs a fixed number of ranks, but resources.ranks = \
                     {ranks}: use a multiple of parallel.pipeline × parallel.tensor = {model_parallel_ranks}"
                ));
            }
            return match data {
                Some(data) => Err(format!(
                    "parallel.data = {data} is fixed, but resources.ranks = {ranks} is not: remove one"
                )),
                None => Ok(()),
            };
        };

        let matches_mesh = match data {
            Some(data) => data.get().checked_mul(model_parallel_ranks) == Some(rank_count.get()),
            None => rank_count.get().is_multiple_of(model_parallel_ranks),
        };
        if matches_mesh {
            return Ok(());
        }

        let data = data.map_or("any number".to_owned(), |data| format!("parallel.data = {data}"));
        Err(format!(
            "resources.ranks = {rank_count} is not {data} × parallel.pipeline = {pipeline} × \
             parallel.tensor = {tensor}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups_of_four(zero: u8) -> ParallelConfig {
        ParallelConfig { zero, shard_group: NonZeroU32::new(4), ..ParallelConfig::default() }
    }

    #[test]
    fn shard_groups_grow_to_divide_the_ranks() {
        let shards = [1, 3, 4, 7, 8, 10].map(|ranks| groups_of_four(3).shard_count(ranks));
        assert_eq!(shards, [1, 3, 4, 7, 4, 5]);
    }

    #[test]
    fn a_shard_group_needs_zero_and_must_divide_the_ranks() {
        let check = |zero, ranks| {
            groups_of_four(zero).check(RankCount::Fixed(NonZeroU32::new(ranks).expect("not 0")))
        };
        assert_eq!(check(1, 8), Ok(()));
        assert!(check(0, 8).expect_err("no sharding").contains("parallel.zero = 0"));
        assert!(check(3, 6).expect_err("indivisible").contains("use a divisor of 6"));
    }
}
