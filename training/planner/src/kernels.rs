//! What the operations of `compute/ops/src/gpu` launch in a transformer's step, and how long that takes. A test compares the counts
//! with those of the stand-ins for NVIDIA's libraries. No time has been measured.

use std::ops::{Add, Mul};

use algorithms::targets_at_once_on_gpu;
use api::job::Precision;
use serde::Serialize;

use super::device::Device;
use super::formulas::{F32, Mesh, Workload, key_value_width, layers_per_stage, only, query_width};
use crate::BUCKET_BYTES;

/// Share of the memory's bandwidth that a kernel reaches.
const STREAMED: f64 = 0.8;
/// Share of the f32 units' peak that the plain kernels of attention reach.
const ATTENTION: f64 = 0.45;
/// Share of cuBLAS's rate that attention reaches on tensor cores: 200 TFLOP/s on an H100.
const FAST_ATTENTION: f64 = 0.332;
/// Seconds of the GPU between two launches.
const GAP: f64 = 2e-6;
/// Seconds of the host for a launch, with its allocations and the graph.
const HOST: f64 = 10e-6;

/// Work of a GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Kernels {
    /// Kernels and matrix products.
    pub launches: f64,
    /// Multiplications and additions in cuBLAS's products.
    pub product_operations: f64,
    /// Those in attention.
    pub attention_operations: f64,
    /// What is read and written.
    pub bytes: f64,
    #[serde(skip)]
    busy: f64,
}

impl Kernels {
    /// The host launches while the GPU computes, so the slower one counts.
    pub(super) fn seconds(&self) -> f64 {
        self.busy.max(HOST * self.launches)
    }
}

impl Add for Kernels {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            launches: self.launches + other.launches,
            product_operations: self.product_operations + other.product_operations,
            attention_operations: self.attention_operations + other.attention_operations,
            bytes: self.bytes + other.bytes,
            busy: self.busy + other.busy,
        }
    }
}

impl Mul<f64> for Kernels {
    type Output = Self;

    fn mul(self, times: f64) -> Self {
        Self {
            launches: self.launches * times,
            product_operations: self.product_operations * times,
            attention_operations: self.attention_operations * times,
            bytes: self.bytes * times,
            busy: self.busy * times,
        }
    }
}

/// Both passes of one microbatch through some operations.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Passes {
    pub forward: Kernels,
    /// Without the products for the gradients of the weights.
    pub backward: Kernels,
    pub gradients_of_weights: Kernels,
}

impl Passes {
    fn new(forward: Kernels, backward: Kernels) -> Self {
        Self { forward, backward, ..Self::default() }
    }

    fn all(self) -> Kernels {
        self.forward + self.backward + self.gradients_of_weights
    }
}

impl Add for Passes {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            forward: self.forward + other.forward,
            backward: self.backward + other.backward,
            gradients_of_weights: self.gradients_of_weights + other.gradients_of_weights,
        }
    }
}

/// What follows the product of a dense layer.
#[derive(Clone, Copy)]
struct Finish {
    has_bias: bool,
    /// Columns after the activation, if there is one.
    activated: Option<f64>,
}

impl Finish {
    const NOTHING: Self = Self { has_bias: false, activated: None };
}

/// A rank of the last stage, on a GPU.
pub(super) struct Rank<'a> {
    pub work: &'a Workload,
    pub mesh: &'a Mesh,
    pub device: &'a Device,
}

impl Rank<'_> {
    /// A whole step, without exchanges.
    pub(super) fn step(&self) -> Kernels {
        let (layer, layers) = (self.layer(), layers_per_stage(&self.work.sizes, self.mesh));
        let layer = layer.all() + layer.forward * self.mesh.recomputed();
        let microbatches = self.work.microbatches(self.mesh) as f64;
        (layer * layers + self.ends()) * microbatches + self.sums() + self.update()
    }

    /// One layer.
    pub(super) fn layer(&self) -> Passes {
        let (sizes, rows, tensor) = (&self.work.sizes, self.work.tokens(), self.mesh.tensor as f64);
        let (width, ranks) = (sizes.width as f64, self.mesh.attention_ranks(sizes));
        let packed = (query_width(sizes) + 2.0 * key_value_width(sizes)) / ranks;
        let mlp = sizes.mlp_width as f64 / tensor;
        let plain = Finish { has_bias: !sizes.gated, activated: None };
        let up = [width, if sizes.gated { 2.0 * mlp } else { mlp }];
        let turn = self.kernel(2.0 * self.work.factor_bytes() * rows * packed);
        let turn = turn * only(sizes.gated, 1.0);
        // The norm's backward pass also reads the gradient that has gone around the branch.
        let branch = self.norm(rows, F32) + self.add_branch(rows, plain.has_bias);
        let attention = self.linear(rows, [width, packed], plain)
            + Passes::new(turn, turn)
            + self.attention(packed)
            + self.linear(rows, [query_width(sizes) / ranks, width], Finish::NOTHING);
        let perceptron = self.linear(rows, up, Finish { activated: Some(mlp), ..plain })
            + self.linear(rows, [mlp, width], Finish::NOTHING);
        branch + attention + branch + perceptron
    }

    /// Both passes of one microbatch through the head, and through the embedding if this stage has it.
    pub(super) fn ends(&self) -> Kernels {
        let (sizes, tokens) = (&self.work.sizes, self.work.tokens());
        let (width, classes) = (sizes.width as f64, sizes.vocabulary / self.mesh.tensor);
        let (together, classes) = (targets_at_once_on_gpu(classes) as f64, classes as f64);
        let chunks = (tokens / together).ceil();
        let rows = tokens / chunks;
        let head = self.linear(rows, [width, classes], Finish::NOTHING);
        let logits = self.work.factor_bytes() * rows * classes;
        let loss = self.kernel(logits) + self.kernel(0.0) + self.kernel(2.0 * logits);
        // The padding of a transposed gradient is at its end, and needs no copy.
        let unpadding = only(!sizes.tied && self.is_padded(classes), 1.0);
        let unpadding = self.kernel(2.0 * F32 * width * classes) * unpadding;
        let chunk = (self.norm(rows, 0.0) + head).all() + loss + unpadding;
        let added = self.sum(width * classes) + self.sum(width) * self.vectors_of_norm();
        let joined = self.kernel(2.0 * F32 * tokens * width) * only(chunks > 1.0, 1.0);
        let embedding = self.embedding() * only(self.mesh.pipeline == 1, 1.0);
        chunk * chunks + added * (chunks - 1.0) + joined + embedding
    }

    fn embedding(&self) -> Kernels {
        let (sizes, has_positions) = (&self.work.sizes, only(!self.work.sizes.gated, 1.0));
        let [width, sequence] = [sizes.width, sizes.sequence_length].map(|n| n as f64);
        let values = self.work.tokens() * width;
        let table = width * (sizes.vocabulary / self.mesh.tensor) as f64;
        let look_up = self.kernel(2.0 * F32 * values);
        let forward = look_up + (look_up + self.sum(values)) * has_positions;
        let backward = self.kernel(F32 * (values + table))
            + self.kernel(F32 * (values + sequence * width)) * has_positions
            + self.sum(table) * only(sizes.tied, 1.0);
        forward * (1.0 + only(self.mesh.recompute.includes(0), 1.0)) + backward
    }

    /// The sums of the gradients of a step's microbatches: within a lane tensor by tensor, then bucket by bucket.
    pub(super) fn sums(&self) -> Kernels {
        let (sizes, lanes) = (&self.work.sizes, self.work.lanes_per_rank(self.mesh) as f64);
        let (own, layers) = (self.mesh.own(sizes), layers_per_stage(sizes, self.mesh));
        let (of_layer, others) = if sizes.gated { (6.0, 2.0) } else { (12.0, 4.0) };
        let tensors = of_layer * layers + others + only(!sizes.tied, 1.0);
        let buckets = (F32 * own / BUCKET_BYTES as f64).ceil().min(layers + 2.0);
        let joins = self.kernel(2.0 * F32 * own / buckets) * only(self.work.lanes > 1, buckets);
        let lane = self.sum(own / tensors) * (tensors * (self.work.per_lane - 1) as f64) + joins;
        lane * lanes + self.sum(own / buckets) * (buckets * (lanes - 1.0))
    }

    /// The gradient's norm and the optimiser, which reads the gradient, and reads and writes the state.
    pub(super) fn update(&self) -> Kernels {
        let bytes = F32 * self.mesh.updated(&self.work.sizes);
        let copy = only(self.mesh.keeps_rounded_copy(self.work), 0.5);
        let optimizer = self.kernel(bytes * (copy + (3 + 2 * self.work.moments) as f64));
        // One more kernel joins the numbers that the host reads.
        self.kernel(bytes) + self.kernel(0.0) + optimizer * self.mesh.copies(self.work)
    }

    fn linear(&self, rows: f64, [inputs, outputs]: [f64; 2], finish: Finish) -> Passes {
        let (Finish { has_bias, activated }, factor) = (finish, self.work.factor_bytes());
        let (rounds, is_padded) = (factor < F32, self.is_padded(outputs));
        let (sums, columns) = (rows * outputs, activated.unwrap_or(outputs));
        let casts = rounds && !self.mesh.keeps_rounded_copy(self.work);
        let weight = self.kernel((F32 + factor) * inputs * outputs) * only(casts, 1.0)
            + self.kernel(2.0 * factor * inputs * outputs) * only(is_padded, 1.0);
        let finishes = only(has_bias || activated.is_some() || is_padded, 1.0);
        let forward = weight
            + self.product([rows, inputs, outputs], factor)
            + self.kernel(factor * (sums + rows * columns)) * finishes;

        let copy = only(is_padded || activated.is_some(), sums);
        let read = rows * columns + only(activated.is_some(), sums);
        let backward = self.kernel(factor * (read + copy)) * finishes
            + weight
            + self.product([rows, outputs, inputs], factor)
            + self.column_sums(rows / 32.0, outputs) * only(has_bias, 1.0);
        Passes {
            forward,
            backward,
            gradients_of_weights: self.product([inputs, rows, outputs], F32),
        }
    }

    /// The sum of a residual, a branch and its bias. One kernel rounds the gradient and begins that of the bias.
    fn add_branch(&self, rows: f64, has_bias: bool) -> Passes {
        let (width, factor) = (self.work.sizes.width as f64, self.work.factor_bytes());
        let (values, rounds) = (rows * width, factor < F32);
        let backward = self.kernel(values * (F32 + only(rounds, factor)))
            * only(has_bias || rounds, 1.0)
            + self.column_sums(rows / 32.0, width) * only(has_bias, 1.0);
        Passes::new(self.kernel(values * (2.0 * F32 + factor)), backward)
    }

    /// Whether a dense layer adds columns of zeros, for the tensor cores.
    pub(super) fn is_padded(&self, outputs: f64) -> bool {
        self.work.precision != Precision::F32 && outputs % 8.0 != 0.0
    }

    /// Its backward pass reads `more` bytes for each value.
    fn norm(&self, rows: f64, more: f64) -> Passes {
        let width = self.work.sizes.width as f64;
        let vectors = self.column_sums(rows / 16.0, self.vectors_of_norm() * width);
        let kernel = |bytes| self.kernel(rows * width * (F32 + self.work.factor_bytes() + bytes));
        Passes::new(kernel(0.0), kernel(F32 + more) + vectors)
    }

    fn vectors_of_norm(&self) -> f64 {
        if self.work.sizes.gated { 1.0 } else { 2.0 }
    }

    /// Over rows of so many `packed` queries, keys and values.
    fn attention(&self, packed: f64) -> Passes {
        let (sizes, ranks) = (&self.work.sizes, self.mesh.attention_ranks(&self.work.sizes));
        let (size, length) = (sizes.head_size, sizes.sequence_length);
        let columns = if size <= 64 { 64 } else { 128 };
        let is_fast = self.work.precision == Precision::Bf16 && size % 8 == 0 && size <= 128;
        // Of one head and sequence: forward, for the queries' gradient, and for that of keys and values.
        let (operations, rate) = if is_fast {
            // So many products over half of the scores, and over the tiles on the diagonal.
            let each = |products: usize, tile: usize| products * columns * length * (length + tile);
            let rate = FAST_ATTENTION * self.device.product_rate(Precision::Bf16);
            ([each(2, 4096 / columns), each(3, 32), each(4, 2048 / columns)], rate)
        } else {
            let tiles = length.div_ceil(64);
            // A block writes so many `columns` of some `results`. Each block of a head finds all its scores, with `products`.
            let each = |products: usize, results: usize, columns: usize| {
                let of_score = products * size.next_multiple_of(4) + results * columns;
                tiles * (tiles + 1) * 64 * 64 * size.div_ceil(columns) * of_score
            };
            (
                [each(1, 1, columns), each(2, 1, columns), each(2, 2, 64)],
                ATTENTION * self.device.flops,
            )
        };
        let all_heads = (self.work.microbatch * sizes.heads) as f64 / ranks;
        let kernel = |index: usize, values: f64| {
            let operations = all_heads * operations[index] as f64;
            let bytes = self.work.factor_bytes() * self.work.tokens() * values;
            Kernels { attention_operations: operations, ..self.launch(bytes, operations / rate) }
        };
        let width = query_width(sizes) / ranks;
        let backward = kernel(1, packed + 3.0 * width) + kernel(2, 2.0 * packed);
        Passes::new(kernel(0, packed + width), backward)
    }

    /// `[rows, inner] · [inner, columns]`, with so many bytes for a result.
    fn product(&self, [rows, inner, columns]: [f64; 3], result: f64) -> Kernels {
        let operations = 2.0 * rows * inner * columns;
        let bytes = self.work.factor_bytes() * inner * (rows + columns) + result * rows * columns;
        let seconds = operations / self.device.product_rate(self.work.precision);
        Kernels { product_operations: operations, ..self.launch(bytes, seconds) }
    }

    /// With the writing of its rows, by the kernel before.
    fn column_sums(&self, rows: f64, columns: f64) -> Kernels {
        self.kernel(2.0 * F32 * rows * columns) + self.kernel(0.0) * only(rows > 2048.0, 1.0)
    }

    fn sum(&self, values: f64) -> Kernels {
        self.kernel(3.0 * F32 * values)
    }

    /// One that is bound by the memory.
    fn kernel(&self, bytes: f64) -> Kernels {
        self.launch(bytes, 0.0)
    }

    /// One whose arithmetic takes so many seconds.
    fn launch(&self, bytes: f64, seconds: f64) -> Kernels {
        let busy = GAP + seconds.max(bytes / (STREAMED * self.device.memory_bandwidth));
        Kernels { launches: 1.0, bytes, busy, ..Kernels::default() }
    }
}
