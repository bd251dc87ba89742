//! Model and workload sizes used by the memory and time estimates. Bytes and seconds are `f64`
//! because they are approximate.
//!
//! A lane is a fixed slice of the global batch. Lanes are distributed over the data-parallel ranks.

use std::fmt;

use algorithms::TransformerSizes;
use api::job::{Determinism, GradientPrecision, PipelineSchedule, Precision, Recompute};
use collective::Protocol;
use serde::Serialize;

use crate::device::DeviceProfile;
use crate::passes::{PassMemory, PassPlan};
use crate::rounds::{LaneRounds, ShardedStep};

/// Bytes per weight, gradient and residual value.
pub(super) const F32_BYTES: f64 = 4.0;
pub(super) const BF16_BYTES: f64 = 2.0;

/// Returns `amount` if the condition holds, otherwise 0.
pub(super) fn amount_if(condition: bool, amount: f64) -> f64 {
    if condition { amount } else { 0.0 }
}

/// How a job is parallelized. In rank order, `tensor` is the innermost dimension, then `data`, then
/// `pipeline`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ParallelLayout {
    /// Ranks with the same weights and different samples.
    pub data: usize,
    /// The ZeRO stage, 0 to 3.
    pub zero: u8,
    /// The number of `data` ranks across which ZeRO shards the state, if not all. It divides `data`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard_group: Option<usize>,
    /// The number of ranks that each matrix is sharded over.
    pub tensor: usize,
    /// The number of pipeline stages.
    pub pipeline: usize,
    /// The pipeline schedule.
    pub schedule: PipelineSchedule,
    /// The activation recomputation policy.
    pub recompute: Recompute,
}

/// Formats the settings that shard the model, as in a job file.
impl fmt::Display for ParallelLayout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { zero, tensor, pipeline, .. } = self;
        write!(f, "zero = {zero}, tensor = {tensor}, pipeline = {pipeline}")?;
        self.shard_group.map_or(Ok(()), |ranks| write!(f, ", shard_group = {ranks}"))
    }
}

impl ParallelLayout {
    /// Returns the number of data-parallel ranks across which the state is sharded.
    pub(super) fn shards(&self) -> usize {
        if self.zero == 0 { 1 } else { self.shard_group.unwrap_or(self.data) }
    }

    /// Returns the number of ranks that hold the same shard.
    pub(super) fn replicas(&self) -> usize {
        self.data / self.shards()
    }

    /// Returns the number of training state shards that a rank holds: 1, or 2 if it also backs up
    /// another rank's shard. A backup is needed only if no second rank holds the same shard.
    pub(super) fn state_copy_count(&self, workload: &Workload) -> f64 {
        let holds_unique_shard =
            self.data * self.pipeline * self.tensor > 1 && self.replicas() == 1;
        if workload.replicates_state && holds_unique_shard { 2.0 } else { 1.0 }
    }

    /// Returns whether the GPU optimizer also writes a bf16 copy of the weights.
    pub(super) fn stores_bf16_weights(&self, workload: &Workload) -> bool {
        workload.precision.uses_bf16() && self.shards() == 1
    }

    /// Returns the number of ranks that attention is sharded over.
    pub(super) fn attention_ranks(&self, sizes: &TransformerSizes) -> f64 {
        if sizes.key_value_heads.is_multiple_of(self.tensor) { self.tensor as f64 } else { 1.0 }
    }

    /// Returns the fraction of layers that are recomputed.
    pub(super) fn recomputed_fraction(&self) -> f64 {
        // The policy selects no blocks, every second block or all blocks, so two blocks are
        // representative.
        (0..2).filter(|block| self.recompute.includes(*block)).count() as f64 / 2.0
    }

    /// Returns the number of a layer's matrix parameters that each rank holds.
    pub(super) fn matrix_parameters_per_rank(&self, sizes: &TransformerSizes) -> f64 {
        let attention = 2.0 * sizes.width as f64 * (query_width(sizes) + key_value_width(sizes));
        attention / self.attention_ranks(sizes)
            + (layer_matrix_parameters(sizes) - attention) / self.tensor as f64
    }

    /// Estimates the number of parameters that a rank computes with.
    pub(super) fn parameters_per_rank(&self, sizes: &TransformerSizes) -> f64 {
        let layer_parameters =
            ParameterCounts::from_sizes(sizes).layer * layers_per_stage(sizes, self);
        (total_parameters(sizes) / self.pipeline as f64).max(layer_parameters) / self.tensor as f64
    }

    /// Estimates the number of parameters that a rank's optimizer updates.
    pub(super) fn updated_parameters_per_rank(&self, sizes: &TransformerSizes) -> f64 {
        self.parameters_per_rank(sizes) / self.shards() as f64
    }
}

/// The work in one training step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Workload {
    /// The model's dimensions.
    pub sizes: TransformerSizes,
    /// Samples per microbatch.
    pub microbatch_size: usize,
    /// Microbatches per lane.
    pub microbatches_per_lane: usize,
    /// Lanes per step.
    pub lanes: usize,
    /// Optimizer state values per parameter.
    pub moments: usize,
    /// Whether ranks keep copies of each other's state.
    pub replicates_state: bool,
    /// The precision of matrix multiplications. CPU estimates always assume f32.
    pub precision: Precision,
    /// Whether GPUs must sum gradients in a fixed order.
    pub determinism: Determinism,
    /// Whether the job sets `resources.memory`.
    pub has_memory_limit: bool,
    /// The number format of the gradients that ranks send.
    pub gradient_precision: GradientPrecision,
    /// The exchanges to estimate. `Flat` needs less memory.
    pub protocol: Protocol,
}

/// The number of parameters in each part of a model.
pub(super) struct ParameterCounts {
    pub embedding: f64,
    pub layer: f64,
    pub head: f64,
}

impl ParameterCounts {
    pub(super) fn from_sizes(sizes: &TransformerSizes) -> Self {
        let [width, mlp] = [sizes.width, sizes.mlp_width].map(|n| n as f64);
        // A model with a gated MLP is Llama-style: it has no biases and no position embeddings. The
        // vector parameters are the norm weights and the biases.
        let vector_parameters = if sizes.has_gated_mlp { 2.0 * width } else { 9.0 * width + mlp };
        let vector_parameters =
            vector_parameters + amount_if(sizes.has_qk_norm, 2.0 * sizes.head_size as f64);
        let positions = if sizes.has_gated_mlp { 0 } else { sizes.sequence_length };
        Self {
            embedding: width * (sizes.vocabulary + positions) as f64,
            layer: layer_matrix_parameters(sizes) + vector_parameters,
            head: width * sizes.vocabulary as f64,
        }
    }
}

/// Returns the number of parameters in one layer's matrices.
pub(super) fn layer_matrix_parameters(sizes: &TransformerSizes) -> f64 {
    let [width, mlp] = [sizes.width, sizes.mlp_width].map(|n| n as f64);
    let mlp_matrix_count = if sizes.has_gated_mlp { 3.0 } else { 2.0 };
    width * (2.0 * query_width(sizes) + 2.0 * key_value_width(sizes) + mlp_matrix_count * mlp)
}

pub(super) fn query_width(sizes: &TransformerSizes) -> f64 {
    (sizes.head_size * sizes.heads) as f64
}

pub(super) fn key_value_width(sizes: &TransformerSizes) -> f64 {
    (sizes.head_size * sizes.key_value_heads) as f64
}

/// Returns the model's parameter count.
pub fn total_parameters(sizes: &TransformerSizes) -> f64 {
    let ParameterCounts { embedding, layer, head } = ParameterCounts::from_sizes(sizes);
    embedding + layer * sizes.layers as f64 + if sizes.has_tied_embeddings { 0.0 } else { head }
}

/// Returns the layer count of the largest stage.
pub(super) fn layers_per_stage(sizes: &TransformerSizes, mesh: &ParallelLayout) -> f64 {
    sizes.layers.div_ceil(mesh.pipeline) as f64
}

impl Workload {
    pub(super) fn with_flat_protocol(self) -> Self {
        Self { protocol: Protocol::Flat, ..self }
    }

    /// Returns the lane count of the busiest rank.
    pub(super) fn lanes_per_rank(&self, mesh: &ParallelLayout) -> usize {
        self.lanes.div_ceil(mesh.data)
    }

    /// Returns the number of microbatches that pass through each pipeline per step.
    pub fn microbatches(&self, mesh: &ParallelLayout) -> usize {
        self.lanes_per_rank(mesh) * self.microbatches_per_lane
    }

    /// Returns how ZeRO groups a rank's lanes into rounds, each of which sends one gradient.
    pub(super) fn rounds(&self, mesh: &ParallelLayout) -> LaneRounds {
        if self.protocol == Protocol::Flat && mesh.zero >= 2 {
            return LaneRounds::SINGLE_LANES;
        }

        self.sharded_step(mesh).rounds()
    }

    /// Returns which microbatches pass through the blocks together. A job's memory limit is assumed
    /// to be tight.
    pub(super) fn passes(&self, mesh: &ParallelLayout, device: &DeviceProfile) -> PassPlan {
        if self.protocol == Protocol::Flat || mesh.pipeline > 1 || mesh.tensor > 1 {
            return PassPlan::from_rounds(self.rounds(mesh));
        }

        self.sharded_step(mesh).passes(match (device.is_cpu, self.has_memory_limit) {
            (false, _) => PassMemory::Gpu,
            (true, false) => PassMemory::Unlimited,
            (true, true) => PassMemory::TIGHT,
        })
    }

    /// Returns the bytes of the gradient that a rank sends.
    pub(super) fn gradient_bytes(&self, mesh: &ParallelLayout) -> f64 {
        let value_bytes = match self.gradient_precision {
            GradientPrecision::F32 => F32_BYTES,
            GradientPrecision::Bf16 => BF16_BYTES,
        };
        value_bytes * mesh.parameters_per_rank(&self.sizes)
    }

    fn sharded_step(&self, mesh: &ParallelLayout) -> ShardedStep {
        ShardedStep {
            sizes: self.sizes,
            zero: mesh.zero,
            shards: mesh.shards(),
            tensor: mesh.tensor,
            pipeline: mesh.pipeline,
            recompute: mesh.recompute,
            lanes_per_rank: self.lanes_per_rank(mesh),
            microbatches_per_lane: self.microbatches_per_lane,
            microbatch_size: self.microbatch_size,
            has_memory_limit: self.has_memory_limit,
        }
    }

    pub(super) fn round_count(&self, mesh: &ParallelLayout) -> usize {
        self.lanes_per_rank(mesh).div_ceil(self.rounds(mesh).lanes_per_round)
    }

    /// Returns how often a step gathers the sharded weights.
    pub(super) fn gather_count(&self, mesh: &ParallelLayout) -> usize {
        match mesh.zero {
            0 => 0,
            1 | 2 => 1,
            _ if self.rounds(mesh).is_blockwise => 2 * self.round_count(mesh),
            _ => 2 * self.microbatches(mesh),
        }
    }

    /// Returns the bytes of a rank's gathered weights. The embedding always travels in f32.
    pub(super) fn gathered_bytes(&self, mesh: &ParallelLayout) -> f64 {
        let embedding = ParameterCounts::from_sizes(&self.sizes).embedding;
        let embedding = embedding / (mesh.tensor * mesh.pipeline) as f64;
        let matrices = mesh.parameters_per_rank(&self.sizes) - embedding;
        F32_BYTES * embedding + self.operand_bytes() * matrices
    }

    pub(super) fn microbatch_tokens(&self) -> f64 {
        (self.microbatch_size * self.sizes.sequence_length) as f64
    }

    /// Returns the bytes per GPU matmul operand, which also applies to activations inside a
    /// residual branch.
    pub(super) fn operand_bytes(&self) -> f64 {
        if self.precision.uses_bf16() { BF16_BYTES } else { F32_BYTES }
    }
}
