//! Estimates a GPU's work in a transformer step, and its duration at the rates in `devices.toml`.
//!
//! The work has three parts: matrix multiplications, attention, and the *small kernels*, whose time
//! is that of their memory traffic. Single kernels are not modeled, so they can change freely.

use std::ops::{Add, Mul};

use api::job::Precision;
use serde::Serialize;

use super::device::DeviceProfile;
use super::formulas::{
    BF16_BYTES, F32_BYTES, ParallelLayout, Workload, amount_if, layers_per_stage, query_width,
};

/// How often a layer's small kernels read or write each of a token's `width` features in the
/// residual stream, which is always f32.
const RESIDUAL_ACCESSES: f64 = 8.0;
/// The same inside the layer's two branches, at the job's precision.
const BRANCH_ACCESSES: f64 = 11.0;
/// The same for each of a token's `mlp_width` features.
const GELU_ACCESSES: f64 = 5.0;
const SWIGLU_ACCESSES: f64 = 9.0;
/// The forward pass's share of these accesses.
const FORWARD_SHARE: f64 = 0.4;
/// Reads and writes of the residual stream by the embedding and the final norm.
const EMBEDDING_AND_HEAD_ACCESSES: f64 = 8.0;
/// The bytes that a pass moves to quantise an activation: it is read twice, and written in two
/// layouts. A weight needs one layout per pass, and the backward pass reuses its scale.
const FP8_ACTIVATION_BYTES: f64 = 6.0;
const FP8_WEIGHT_BYTES: f64 = 4.0;

/// Launches per layer and microbatch, rounded up. They only bound the time of small passes.
const FORWARD_LAUNCHES: f64 = 12.0;
const BACKWARD_LAUNCHES: f64 = 24.0;

/// The estimated work of a sequence of GPU kernels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct KernelCost {
    /// A rough count of kernel launches, including matrix multiplications.
    pub launches: f64,
    /// Floating-point operations in matrix multiplications. Those in FP8 count as the fewer bf16
    /// operations that take as long.
    #[serde(rename = "product_operations")]
    pub matmul_flops: f64,
    /// Floating-point operations in attention.
    #[serde(rename = "attention_operations")]
    pub attention_flops: f64,
    /// Bytes that all other kernels read and write.
    pub bytes: f64,
}

impl Add for KernelCost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            launches: self.launches + other.launches,
            matmul_flops: self.matmul_flops + other.matmul_flops,
            attention_flops: self.attention_flops + other.attention_flops,
            bytes: self.bytes + other.bytes,
        }
    }
}

impl Mul<f64> for KernelCost {
    type Output = Self;

    fn mul(self, times: f64) -> Self {
        Self {
            launches: self.launches * times,
            matmul_flops: self.matmul_flops * times,
            attention_flops: self.attention_flops * times,
            bytes: self.bytes * times,
        }
    }
}

/// The work of a transformer layer on one microbatch.
pub(super) struct LayerCost {
    pub forward: KernelCost,
    pub backward: KernelCost,
    /// The part of `backward` that computes the gradients of the matrices.
    pub weight_gradients: KernelCost,
}

/// Estimates kernel costs for a GPU rank in the last pipeline stage.
pub(super) struct GpuCostModel<'a> {
    pub workload: &'a Workload,
    pub mesh: &'a ParallelLayout,
    pub device: &'a DeviceProfile,
}

impl GpuCostModel<'_> {
    /// Returns the longer of the GPU's time and the host's, which launches kernels meanwhile.
    pub(super) fn seconds(&self, cost: KernelCost) -> f64 {
        let Self { workload, device, .. } = self;
        let gpu_seconds = cost.matmul_flops / device.matmul_flops(workload.precision)
            + cost.attention_flops / self.attention_rate()
            + cost.bytes / device.kernel_bandwidth();
        gpu_seconds.max(cost.launches / device.kernels.launch_rate)
    }

    /// Returns the cost of a whole step, excluding communication.
    pub(super) fn step_cost(&self) -> KernelCost {
        let LayerCost { forward, backward, .. } = self.layer_cost();
        let layer = forward * (1.0 + self.mesh.recomputed_fraction()) + backward;
        let layers = layers_per_stage(&self.workload.sizes, self.mesh);
        let microbatches = self.workload.microbatches(self.mesh) as f64;
        (layer * layers + self.embedding_and_head_cost()) * microbatches
            + self.gradient_accumulation_cost()
            + self.optimizer_cost()
    }

    pub(super) fn layer_cost(&self) -> LayerCost {
        let Self { workload, mesh, .. } = self;
        let sizes = &workload.sizes;
        let tokens = workload.microbatch_tokens();
        let matrix_parameters = mesh.matrix_parameters_per_rank(sizes);

        let is_fp8 = workload.precision == Precision::Fp8;
        let fp8_speedup = self.device.tensor_cores.and_then(|cores| cores.fp8_speedup);
        let speedup = fp8_speedup.filter(|_| is_fp8).unwrap_or(1.0);
        let matmul_flops = 2.0 * tokens * matrix_parameters / speedup;
        // Two matmuls, in which a token attends to half of the sequence on average.
        let attention_flops = 2.0 * tokens * sizes.sequence_length as f64 * query_width(sizes)
            / mesh.attention_ranks(sizes);

        let width = sizes.width as f64;
        let mlp_width = sizes.mlp_width as f64 / mesh.tensor as f64;
        let mlp_accesses = if sizes.has_gated_mlp { SWIGLU_ACCESSES } else { GELU_ACCESSES };
        let bytes_per_token = F32_BYTES * RESIDUAL_ACCESSES * width
            + workload.operand_bytes() * (BRANCH_ACCESSES * width + mlp_accesses * mlp_width);
        // Without a bf16 copy of the weights, each pass rounds them again.
        let rounding_bytes = amount_if(
            workload.precision.uses_bf16() && !mesh.stores_bf16_weights(workload),
            (F32_BYTES + BF16_BYTES) * matrix_parameters,
        );

        // Each product's input is quantised in the forward pass, and its gradient in the backward.
        let features = 4.0 * width + mlp_width * if sizes.has_gated_mlp { 1.5 } else { 1.0 };
        let rounding_bytes = rounding_bytes
            + amount_if(
                is_fp8,
                FP8_ACTIVATION_BYTES * tokens * features + FP8_WEIGHT_BYTES * matrix_parameters,
            );

        LayerCost {
            forward: KernelCost {
                launches: FORWARD_LAUNCHES,
                matmul_flops,
                attention_flops,
                bytes: FORWARD_SHARE * tokens * bytes_per_token + rounding_bytes,
            },
            backward: KernelCost {
                launches: BACKWARD_LAUNCHES,
                matmul_flops: 2.0 * matmul_flops,
                // Four matmuls for the gradients, and one that recomputes the scores.
                attention_flops: 2.5 * attention_flops,
                bytes: (1.0 - FORWARD_SHARE) * tokens * bytes_per_token + rounding_bytes,
            },
            weight_gradients: KernelCost { matmul_flops, ..KernelCost::default() },
        }
    }

    /// Returns one microbatch's forward and backward cost in the embedding and the head.
    pub(super) fn embedding_and_head_cost(&self) -> KernelCost {
        let sizes = &self.workload.sizes;
        let tokens = self.workload.microbatch_tokens();
        let width = sizes.width as f64;
        let logits = tokens * sizes.vocabulary as f64 / self.mesh.tensor as f64;

        KernelCost {
            launches: FORWARD_LAUNCHES + BACKWARD_LAUNCHES,
            matmul_flops: 6.0 * logits * width,
            attention_flops: 0.0,
            // The loss reads each logit, and overwrites it with its gradient.
            bytes: 2.0 * self.workload.operand_bytes() * logits
                + F32_BYTES * EMBEDDING_AND_HEAD_ACCESSES * tokens * width,
        }
    }

    /// Returns the cost of summing a step's gradients.
    pub(super) fn gradient_accumulation_cost(&self) -> KernelCost {
        let lanes = self.workload.lanes_per_rank(self.mesh) as f64;
        let later_microbatches = self.workload.microbatches(self.mesh) as f64 - lanes;
        // Within a lane, a matmul reads the sum so far and adds to it. Each lane is then read once,
        // and every second one writes a sum, which is read again unless it is the last.
        let accesses = later_microbatches + amount_if(lanes > 1.0, 2.0 * lanes - 1.0);
        let bytes = F32_BYTES * accesses * self.mesh.parameters_per_rank(&self.workload.sizes);
        KernelCost { bytes, ..KernelCost::default() }
    }

    /// Returns the cost of the gradient norm and of the optimizer.
    pub(super) fn optimizer_cost(&self) -> KernelCost {
        let Self { workload, mesh, .. } = self;
        // The optimizer reads the gradient, and both reads and writes the weight and each moment.
        let update_bytes = F32_BYTES * (3 + 2 * workload.moments) as f64
            + amount_if(mesh.stores_bf16_weights(workload), BF16_BYTES);
        let bytes_per_parameter = F32_BYTES + update_bytes * mesh.state_copy_count(workload);
        let bytes = bytes_per_parameter * mesh.updated_parameters_per_rank(&workload.sizes);
        KernelCost { bytes, ..KernelCost::default() }
    }

    /// Returns the FLOPS that attention achieves.
    fn attention_rate(&self) -> f64 {
        let Workload { sizes, precision, .. } = self.workload;
        let rates = &self.device.kernels;
        let uses_tensor_cores = precision.uses_bf16() && sizes.head_size.is_multiple_of(8);
        let long_sequence_rate = match (self.device.tensor_cores, sizes.head_size) {
            (Some(cores), ..=64) if uses_tensor_cores => rates.attention_64 * cores.bf16,
            (Some(cores), ..=128) if uses_tensor_cores => rates.attention_128 * cores.bf16,
            _ => rates.plain_attention * self.device.flops,
        };

        let length = sizes.sequence_length as f64;
        long_sequence_rate * length / (length + rates.attention_overhead_tokens)
    }
}
