//! Models the kernels that `compute/ops/src/gpu` launches in a transformer step, and their
//! duration. A test compares the counts with those recorded by the mock NVIDIA libraries. The times
//! have not been measured.

use std::ops::{Add, Mul};

use algorithms::gpu_targets_per_chunk;
use api::job::Precision;
use collective::Protocol;
use serde::Serialize;

use super::device::DeviceProfile;
use super::formulas::{
    F32_BYTES, ParallelLayout, Workload, amount_if, key_value_width, layers_per_stage, query_width,
};
use crate::BUCKET_BYTES;

/// The fraction of memory bandwidth that a kernel achieves.
pub(super) const BANDWIDTH_EFFICIENCY: f64 = 0.8;
/// The fraction of peak f32 FLOPS that attention achieves without tensor cores.
const F32_ATTENTION_EFFICIENCY: f64 = 0.45;
/// The fraction of cuBLAS throughput that attention achieves on tensor cores: 200 TFLOP/s on an
/// H100.
const TENSOR_CORE_ATTENTION_EFFICIENCY: f64 = 0.332;
/// GPU idle time between two launches.
const LAUNCH_GAP_SECONDS: f64 = 2e-6;
/// Host time per launch, including allocations and graph bookkeeping.
const HOST_SECONDS_PER_LAUNCH: f64 = 10e-6;

/// The estimated cost of a sequence of GPU kernels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct KernelCost {
    /// The number of kernel launches, including matrix multiplications.
    pub launches: f64,
    /// Floating-point operations in cuBLAS matrix multiplications.
    #[serde(rename = "product_operations")]
    pub matmul_flops: f64,
    /// Floating-point operations in attention.
    #[serde(rename = "attention_operations")]
    pub attention_flops: f64,
    /// Bytes read and written.
    pub bytes: f64,
    #[serde(skip)]
    gpu_seconds: f64,
}

impl KernelCost {
    /// Returns the larger of host and GPU time, since the host launches kernels while the GPU
    /// computes.
    pub(super) fn seconds(&self) -> f64 {
        self.gpu_seconds.max(HOST_SECONDS_PER_LAUNCH * self.launches)
    }
}

impl Add for KernelCost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            launches: self.launches + other.launches,
            matmul_flops: self.matmul_flops + other.matmul_flops,
            attention_flops: self.attention_flops + other.attention_flops,
            bytes: self.bytes + other.bytes,
            gpu_seconds: self.gpu_seconds + other.gpu_seconds,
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
            gpu_seconds: self.gpu_seconds * times,
        }
    }
}

/// The forward and backward cost of some operations, for one microbatch.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PassCosts {
    pub forward: KernelCost,
    /// Excludes the matmuls that compute weight gradients.
    pub backward: KernelCost,
    pub weight_gradients: KernelCost,
}

impl PassCosts {
    fn new(forward: KernelCost, backward: KernelCost) -> Self {
        Self { forward, backward, ..Self::default() }
    }

    fn total(self) -> KernelCost {
        self.forward + self.backward + self.weight_gradients
    }
}

impl Add for PassCosts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            forward: self.forward + other.forward,
            backward: self.backward + other.backward,
            weight_gradients: self.weight_gradients + other.weight_gradients,
        }
    }
}

/// The operations that follow a dense layer's matmul.
#[derive(Clone, Copy)]
struct Epilogue {
    has_bias: bool,
    /// Columns after the activation, if there is one.
    activation_width: Option<f64>,
}

impl Epilogue {
    const NONE: Self = Self { has_bias: false, activation_width: None };
}

/// Estimates kernel costs for a GPU rank in the last pipeline stage.
pub(super) struct GpuCostModel<'a> {
    pub workload: &'a Workload,
    pub mesh: &'a ParallelLayout,
    pub device: &'a DeviceProfile,
}

impl GpuCostModel<'_> {
    /// Returns the cost of a whole step, excluding communication.
    pub(super) fn step_cost(&self) -> KernelCost {
        let layer = self.layer_cost();
        let layers = layers_per_stage(&self.workload.sizes, self.mesh);
        let layer = layer.total() + layer.forward * self.mesh.recomputed_fraction();
        let microbatches = self.workload.microbatches(self.mesh) as f64;
        (layer * layers + self.embedding_and_head_cost()) * microbatches
            + self.gradient_accumulation_cost()
            + self.optimizer_cost()
    }

    /// Returns the cost of one transformer layer.
    pub(super) fn layer_cost(&self) -> PassCosts {
        let sizes = &self.workload.sizes;
        let rows = self.workload.microbatch_tokens();
        let tensor = self.mesh.tensor as f64;
        let width = sizes.width as f64;
        let ranks = self.mesh.attention_ranks(sizes);
        let qkv_width = (query_width(sizes) + 2.0 * key_value_width(sizes)) / ranks;
        let mlp_width = sizes.mlp_width as f64 / tensor;
        let no_activation = Epilogue { has_bias: !sizes.has_gated_mlp, activation_width: None };
        let up_projection = [width, if sizes.has_gated_mlp { 2.0 * mlp_width } else { mlp_width }];

        let rotary =
            self.memory_bound_kernel(2.0 * self.workload.operand_bytes() * rows * qkv_width);
        // Models with a gated MLP are Llama-style: they have rotary embeddings and no biases.
        let rotary = rotary * amount_if(sizes.has_gated_mlp, 1.0);
        // The norm's backward pass also reads the gradient of the skip connection.
        let norm_and_residual =
            self.norm(rows, F32_BYTES) + self.residual_add(rows, no_activation.has_bias);

        let attention = self.linear(rows, [width, qkv_width], no_activation)
            + PassCosts::new(rotary, rotary)
            + self.attention(qkv_width)
            + self.linear(rows, [query_width(sizes) / ranks, width], Epilogue::NONE);
        let mlp_cost = self.linear(
            rows,
            up_projection,
            Epilogue { activation_width: Some(mlp_width), ..no_activation },
        ) + self.linear(rows, [mlp_width, width], Epilogue::NONE);
        norm_and_residual + attention + norm_and_residual + mlp_cost
    }

    /// Returns one microbatch's forward and backward cost in the head, and in the embedding if this
    /// stage has it.
    pub(super) fn embedding_and_head_cost(&self) -> KernelCost {
        let sizes = &self.workload.sizes;
        let tokens = self.workload.microbatch_tokens();
        let width = sizes.width as f64;
        let classes = sizes.vocabulary / self.mesh.tensor;
        let targets_per_chunk = gpu_targets_per_chunk(classes) as f64;
        let classes = classes as f64;
        let chunks = (tokens / targets_per_chunk).ceil();
        let rows = tokens / chunks;

        let head = self.linear(rows, [width, classes], Epilogue::NONE);
        let logits = self.workload.operand_bytes() * rows * classes;
        let loss = self.memory_bound_kernel(logits)
            + self.memory_bound_kernel(0.0)
            + self.memory_bound_kernel(2.0 * logits);
        // Removing the padding from the head's weight gradient takes a copy. With tied embeddings,
        // that gradient is transposed, so its padding is at the end and no copy is needed.
        let unpadding = amount_if(!sizes.has_tied_embeddings && self.is_padded(classes), 1.0);
        let unpadding = self.memory_bound_kernel(2.0 * F32_BYTES * width * classes) * unpadding;
        let chunk = (self.norm(rows, 0.0) + head).total() + loss + unpadding;

        let accumulation = self.elementwise_add(width * classes)
            + self.elementwise_add(width) * self.vectors_per_norm();
        let concatenation = self.memory_bound_kernel(2.0 * F32_BYTES * tokens * width)
            * amount_if(chunks > 1.0, 1.0);
        let embedding = self.embedding_cost() * amount_if(self.mesh.pipeline == 1, 1.0);
        chunk * chunks + accumulation * (chunks - 1.0) + concatenation + embedding
    }

    fn embedding_cost(&self) -> KernelCost {
        let sizes = &self.workload.sizes;
        let has_positions = amount_if(!self.workload.sizes.has_gated_mlp, 1.0);
        let [width, sequence] = [sizes.width, sizes.sequence_length].map(|n| n as f64);
        let values = self.workload.microbatch_tokens() * width;
        let table = width * (sizes.vocabulary / self.mesh.tensor) as f64;

        let lookup = self.memory_bound_kernel(2.0 * F32_BYTES * values);
        let forward = lookup + (lookup + self.elementwise_add(values)) * has_positions;
        let backward = self.memory_bound_kernel(F32_BYTES * (values + table))
            + self.memory_bound_kernel(F32_BYTES * (values + sequence * width)) * has_positions
            + self.elementwise_add(table) * amount_if(sizes.has_tied_embeddings, 1.0);
        forward * (1.0 + amount_if(self.mesh.recompute.includes(0), 1.0)) + backward
    }

    /// Returns the cost of summing a step's gradients: per tensor within a lane (a slice of the
    /// batch), then per block across lanes.
    pub(super) fn gradient_accumulation_cost(&self) -> KernelCost {
        let sizes = &self.workload.sizes;
        let lanes = self.workload.lanes_per_rank(self.mesh) as f64;
        let rank_parameters = self.mesh.parameters_per_rank(sizes);
        let layers = layers_per_stage(sizes, self.mesh);
        let (tensors_per_layer, other_tensors) =
            if sizes.has_gated_mlp { (6.0, 2.0) } else { (12.0, 4.0) };
        let tensors =
            tensors_per_layer * layers + other_tensors + amount_if(!sizes.has_tied_embeddings, 1.0);
        let blocks = layers + 2.0;
        // Earlier releases summed whole buckets, and their estimates must not change.
        let (buffers, joined_buffers) = if self.workload.protocol == Protocol::Flat {
            let buckets = (F32_BYTES * rank_parameters / BUCKET_BYTES as f64).ceil().min(blocks);
            (buckets, buckets)
        } else {
            // A Llama's embedding, and its head if that is tied, have one tensor and need no copy.
            let single_tensors = 1.0 + amount_if(sizes.has_tied_embeddings, 1.0);
            (blocks, blocks - amount_if(sizes.has_gated_mlp, single_tensors))
        };

        let copies = self.memory_bound_kernel(2.0 * F32_BYTES * rank_parameters / joined_buffers)
            * amount_if(self.workload.lanes > 1, joined_buffers);
        let lane = self.elementwise_add(rank_parameters / tensors)
            * (tensors * (self.workload.microbatches_per_lane - 1) as f64)
            + copies;
        lane * lanes + self.elementwise_add(rank_parameters / buffers) * (buffers * (lanes - 1.0))
    }

    /// Returns the cost of the gradient norm and of the optimizer, which reads the gradient and
    /// rewrites the state.
    pub(super) fn optimizer_cost(&self) -> KernelCost {
        let bytes = F32_BYTES * self.mesh.updated_parameters_per_rank(&self.workload.sizes);
        let bf16_copy = amount_if(self.mesh.stores_bf16_weights(self.workload), 0.5);
        // The optimizer reads the gradient, and both reads and writes the weight and each moment.
        let optimizer =
            self.memory_bound_kernel(bytes * (bf16_copy + (3 + 2 * self.workload.moments) as f64));
        // One extra kernel gathers the scalars that the host reads.
        self.memory_bound_kernel(bytes)
            + self.memory_bound_kernel(0.0)
            + optimizer * self.mesh.state_copy_count(self.workload)
    }

    fn linear(&self, rows: f64, [inputs, outputs]: [f64; 2], epilogue: Epilogue) -> PassCosts {
        let Epilogue { has_bias, activation_width } = epilogue;
        let operand_bytes = self.workload.operand_bytes();
        let is_reduced_precision = operand_bytes < F32_BYTES;
        let is_padded = self.is_padded(outputs);
        let output_values = rows * outputs;
        let columns = activation_width.unwrap_or(outputs);

        let casts_weights = is_reduced_precision && !self.mesh.stores_bf16_weights(self.workload);
        let weight_preparation = self
            .memory_bound_kernel((F32_BYTES + operand_bytes) * inputs * outputs)
            * amount_if(casts_weights, 1.0)
            + self.memory_bound_kernel(2.0 * operand_bytes * inputs * outputs)
                * amount_if(is_padded, 1.0);
        let epilogue_launches = amount_if(has_bias || activation_width.is_some() || is_padded, 1.0);
        let forward = weight_preparation
            + self.matmul([rows, inputs, outputs], operand_bytes)
            + self.memory_bound_kernel(operand_bytes * (output_values + rows * columns))
                * epilogue_launches;

        let values_written = amount_if(is_padded || activation_width.is_some(), output_values);
        let values_read = rows * columns + amount_if(activation_width.is_some(), output_values);
        let backward = self.memory_bound_kernel(operand_bytes * (values_read + values_written))
            * epilogue_launches
            + weight_preparation
            + self.matmul([rows, outputs, inputs], operand_bytes)
            + self.column_sums(rows / 32.0, outputs) * amount_if(has_bias, 1.0);
        PassCosts {
            forward,
            backward,
            weight_gradients: self.matmul([inputs, rows, outputs], F32_BYTES),
        }
    }

    /// Returns the cost of adding a branch and its bias to the residual. In the backward pass, one
    /// kernel both rounds the gradient and starts the bias gradient.
    fn residual_add(&self, rows: f64, has_bias: bool) -> PassCosts {
        let width = self.workload.sizes.width as f64;
        let operand_bytes = self.workload.operand_bytes();
        let values = rows * width;
        let is_reduced_precision = operand_bytes < F32_BYTES;
        let backward = self.memory_bound_kernel(
            values * (F32_BYTES + amount_if(is_reduced_precision, operand_bytes)),
        ) * amount_if(has_bias || is_reduced_precision, 1.0)
            + self.column_sums(rows / 32.0, width) * amount_if(has_bias, 1.0);
        PassCosts::new(
            self.memory_bound_kernel(values * (2.0 * F32_BYTES + operand_bytes)),
            backward,
        )
    }

    /// Returns whether a dense layer is padded with zero columns for the tensor cores.
    pub(super) fn is_padded(&self, outputs: f64) -> bool {
        self.workload.precision != Precision::F32 && outputs % 8.0 != 0.0
    }

    /// Returns the cost of a norm whose backward pass reads `extra_bytes` more per value.
    fn norm(&self, rows: f64, extra_bytes: f64) -> PassCosts {
        let width = self.workload.sizes.width as f64;
        let vectors = self.column_sums(rows / 16.0, self.vectors_per_norm() * width);
        let kernel = |bytes| {
            self.memory_bound_kernel(
                rows * width * (F32_BYTES + self.workload.operand_bytes() + bytes),
            )
        };
        PassCosts::new(kernel(0.0), kernel(F32_BYTES + extra_bytes) + vectors)
    }

    /// Returns the parameter vectors per norm: a scale, plus a bias unless the model is
    /// Llama-style.
    fn vectors_per_norm(&self) -> f64 {
        if self.workload.sizes.has_gated_mlp { 1.0 } else { 2.0 }
    }

    /// Returns the cost of attention over packed query/key/value rows of width `qkv_width`.
    fn attention(&self, qkv_width: f64) -> PassCosts {
        let sizes = &self.workload.sizes;
        let ranks = self.mesh.attention_ranks(&self.workload.sizes);
        let head_size = sizes.head_size;
        let sequence_length = sizes.sequence_length;
        let columns = if head_size <= 64 { 64 } else { 128 };
        let uses_tensor_cores = self.workload.precision == Precision::Bf16
            && head_size.is_multiple_of(8)
            && head_size <= 128;

        // FLOPs per head and sequence for three kernels: forward, query gradient, and key/value
        // gradient.
        let (operations, rate) = if uses_tensor_cores {
            // Each matmul covers half of the score matrix, plus the tiles on the diagonal.
            let kernel_flops = |matmuls: usize, tile: usize| {
                matmuls * columns * sequence_length * (sequence_length + tile)
            };
            let rate = TENSOR_CORE_ATTENTION_EFFICIENCY * self.device.matmul_flops(Precision::Bf16);
            (
                [
                    kernel_flops(2, 4096 / columns),
                    kernel_flops(3, 32),
                    kernel_flops(4, 2048 / columns),
                ],
                rate,
            )
        } else {
            let tiles = sequence_length.div_ceil(64);
            // Each thread block writes `columns` columns of `results` outputs, and recomputes all
            // of its scores with `matmuls` multiplications.
            let kernel_flops = |matmuls: usize, results: usize, columns: usize| {
                let flops_per_score = matmuls * head_size.next_multiple_of(4) + results * columns;
                tiles * (tiles + 1) * 64 * 64 * head_size.div_ceil(columns) * flops_per_score
            };
            (
                [kernel_flops(1, 1, columns), kernel_flops(2, 1, columns), kernel_flops(2, 2, 64)],
                F32_ATTENTION_EFFICIENCY * self.device.flops,
            )
        };

        let all_heads = (self.workload.microbatch_size * sizes.heads) as f64 / ranks;
        let kernel = |index: usize, values: f64| {
            let operations = all_heads * operations[index] as f64;
            let bytes = self.workload.operand_bytes() * self.workload.microbatch_tokens() * values;
            KernelCost { attention_flops: operations, ..self.launch(bytes, operations / rate) }
        };
        let width = query_width(sizes) / ranks;
        let backward = kernel(1, qkv_width + 3.0 * width) + kernel(2, 2.0 * qkv_width);
        PassCosts::new(kernel(0, qkv_width + width), backward)
    }

    /// Returns the cost of `[rows, inner] · [inner, columns]`, with `result_bytes` per output
    /// value.
    fn matmul(&self, [rows, inner, columns]: [f64; 3], result_bytes: f64) -> KernelCost {
        let operations = 2.0 * rows * inner * columns;
        let bytes = self.workload.operand_bytes() * inner * (rows + columns)
            + result_bytes * rows * columns;
        let seconds = operations / self.device.matmul_flops(self.workload.precision);
        KernelCost { matmul_flops: operations, ..self.launch(bytes, seconds) }
    }

    /// Returns the cost of summing columns, including the previous kernel's write of the rows.
    fn column_sums(&self, rows: f64, columns: f64) -> KernelCost {
        self.memory_bound_kernel(2.0 * F32_BYTES * rows * columns)
            + self.memory_bound_kernel(0.0) * amount_if(rows > 2048.0, 1.0)
    }

    fn elementwise_add(&self, values: f64) -> KernelCost {
        self.memory_bound_kernel(3.0 * F32_BYTES * values)
    }

    /// Returns the cost of a kernel limited by memory bandwidth. With 0 bytes, only the launch
    /// counts.
    fn memory_bound_kernel(&self, bytes: f64) -> KernelCost {
        self.launch(bytes, 0.0)
    }

    /// Returns the cost of a kernel whose arithmetic takes `seconds`.
    fn launch(&self, bytes: f64, seconds: f64) -> KernelCost {
        let gpu_seconds = LAUNCH_GAP_SECONDS
            + seconds.max(bytes / (BANDWIDTH_EFFICIENCY * self.device.memory_bandwidth));
        KernelCost { launches: 1.0, bytes, gpu_seconds, ..KernelCost::default() }
    }
}
