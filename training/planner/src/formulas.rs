//! The sizes that the estimates of memory and time begin with. Bytes and seconds are `f64`, because these are estimates.

use algorithms::TransformerSizes;
use api::job::{Determinism, Precision, Recompute, Schedule};
use serde::Serialize;

/// Bytes of a weight, a gradient and a residual.
pub(super) const F32: f64 = 4.0;

/// The amount, or nothing.
pub(super) fn only(is_there: bool, amount: f64) -> f64 {
    if is_there { amount } else { 0.0 }
}

/// How the ranks are arranged. Those of one `tensor` group are next to each other, then those of one
/// `data` group, then the stages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Mesh {
    /// Ranks with the same weights and different samples.
    pub data: usize,
    /// What the `data` ranks divide, 0 to 3.
    pub zero: u8,
    /// Ranks that divide each matrix.
    pub tensor: usize,
    /// Stages.
    pub pipeline: usize,
    /// The order of the stages' work.
    pub schedule: Schedule,
    /// What is computed again.
    pub recompute: Recompute,
}

impl Mesh {
    /// How often a rank has a part of the state. If no two ranks have the same part, each also keeps a
    /// copy of another's.
    pub(super) fn copies(&self, work: &Workload) -> f64 {
        let is_alone =
            self.data * self.pipeline * self.tensor > 1 && (self.data == 1 || self.zero > 0);
        if work.copies && is_alone { 2.0 } else { 1.0 }
    }

    /// Whether the optimiser of a GPU also writes the weights in bf16.
    pub(super) fn keeps_rounded_copy(&self, work: &Workload) -> bool {
        work.precision == Precision::Bf16 && (self.zero == 0 || self.data == 1)
    }

    /// Ranks that divide the attention.
    pub(super) fn attention_ranks(&self, sizes: &TransformerSizes) -> f64 {
        if sizes.key_value_heads.is_multiple_of(self.tensor) { self.tensor as f64 } else { 1.0 }
    }

    /// Share of the layers that are computed again.
    pub(super) fn recomputed(&self) -> f64 {
        (0..2).filter(|block| self.recompute.includes(*block)).count() as f64 / 2.0
    }

    /// A rank's parameters in the matrices of a layer.
    pub(super) fn matrices(&self, sizes: &TransformerSizes) -> f64 {
        let attention = 2.0 * sizes.width as f64 * (query_width(sizes) + key_value_width(sizes));
        attention / self.attention_ranks(sizes) + (matrices(sizes) - attention) / self.tensor as f64
    }

    /// About so many parameters a rank computes with.
    pub(super) fn own(&self, sizes: &TransformerSizes) -> f64 {
        let layers = Parameters::of(sizes).layer * layers_per_stage(sizes, self);
        (parameters(sizes) / self.pipeline as f64).max(layers) / self.tensor as f64
    }

    /// Those of them that it updates.
    pub(super) fn updated(&self, sizes: &TransformerSizes) -> f64 {
        self.own(sizes) / if self.zero > 0 { self.data as f64 } else { 1.0 }
    }
}

/// What a step computes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Workload {
    /// The model.
    pub sizes: TransformerSizes,
    /// Samples per microbatch.
    pub microbatch: usize,
    /// Microbatches per lane.
    pub per_lane: usize,
    /// Lanes of the step.
    pub lanes: usize,
    /// Values that the optimiser keeps for each parameter.
    pub moments: usize,
    /// Whether ranks keep copies of each other's state.
    pub copies: bool,
    /// That of the matrix products. The estimates for a processor are always those of f32.
    pub precision: Precision,
    /// Whether GPUs must add in a fixed order.
    pub determinism: Determinism,
}

/// Parameters of a model's parts.
pub(super) struct Parameters {
    pub embedding: f64,
    pub layer: f64,
    pub head: f64,
}

impl Parameters {
    pub(super) fn of(sizes: &TransformerSizes) -> Self {
        let [width, mlp] = [sizes.width, sizes.mlp_width].map(|n| n as f64);
        let vectors = if sizes.gated { 2.0 * width } else { 9.0 * width + mlp };
        let vectors = vectors + only(sizes.head_norms, 2.0 * sizes.head_size as f64);
        let positions = if sizes.gated { 0 } else { sizes.sequence_length };
        Self {
            embedding: width * (sizes.vocabulary + positions) as f64,
            layer: matrices(sizes) + vectors,
            head: width * sizes.vocabulary as f64,
        }
    }
}

/// Parameters in the matrices of a layer.
pub(super) fn matrices(sizes: &TransformerSizes) -> f64 {
    let [width, mlp] = [sizes.width, sizes.mlp_width].map(|n| n as f64);
    let up_and_down = if sizes.gated { 3.0 } else { 2.0 };
    width * (2.0 * query_width(sizes) + 2.0 * key_value_width(sizes) + up_and_down * mlp)
}

pub(super) fn query_width(sizes: &TransformerSizes) -> f64 {
    (sizes.head_size * sizes.heads) as f64
}

pub(super) fn key_value_width(sizes: &TransformerSizes) -> f64 {
    (sizes.head_size * sizes.key_value_heads) as f64
}

/// Parameters of the whole model.
pub fn parameters(sizes: &TransformerSizes) -> f64 {
    let Parameters { embedding, layer, head } = Parameters::of(sizes);
    embedding + layer * sizes.layers as f64 + if sizes.tied { 0.0 } else { head }
}

/// Layers of the stage that has most.
pub(super) fn layers_per_stage(sizes: &TransformerSizes, mesh: &Mesh) -> f64 {
    sizes.layers.div_ceil(mesh.pipeline) as f64
}

impl Workload {
    /// Lanes of the rank that has most.
    pub(super) fn lanes_per_rank(&self, mesh: &Mesh) -> usize {
        self.lanes.div_ceil(mesh.data)
    }

    /// Microbatches that pass through each pipeline.
    pub fn microbatches(&self, mesh: &Mesh) -> usize {
        self.lanes_per_rank(mesh) * self.per_lane
    }

    pub(super) fn tokens(&self) -> f64 {
        (self.microbatch * self.sizes.sequence_length) as f64
    }

    /// Bytes of a value within a branch on a GPU, and in a factor of its products.
    pub(super) fn factor_bytes(&self) -> f64 {
        if self.precision == Precision::Bf16 { 2.0 } else { F32 }
    }
}
