//! What the operations of `compute/ops/src/gpu` launch in a transformer's step, and how long that takes. A test compares the counts
//! with those of the stand-ins for NVIDIA's libraries. No time has been measured.

use std::ops::{Add, Mul};

use algorithms::targets_at_once_on_gpu;
use api::job::Precision;
use serde::Serialize;

use super::device::Device;
use super::formulas::{F32, Mesh, Workload, key_value_width, layers_per_stage, only, query_width};
use crate::parallel::BUCKET_BYTES;

/// Share of the memory's bandwidth that a kernel reaches.
const STREAMED: f64 = 0.8;
/// Share of the f32 units' peak that attention reaches. It does not use the tensor cores, whatever the precision.
const ATTENTION: f64 = 0.45;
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
        let turn = self.kernel(2.0 * F32 * rows * packed) * only(sizes.gated, 1.0);
        // The backward pass adds the gradients of the branch and of its input.
        let branch = self.norm(rows) + Passes::new(self.sum(rows * width), self.sum(rows * width));
        let attention = self.linear(rows, [width, packed], plain)
            + Passes::new(turn, turn)
            + self.attention(packed)
            + self.linear(rows, [query_width(sizes) / ranks, width], plain);
        let perceptron = self.linear(rows, up, Finish { activated: Some(mlp), ..plain })
            + self.linear(rows, [mlp, width], plain);
        branch + attention + branch + perceptron
    }

    /// Both passes of one microbatch through the head, and through the embedding if this stage has it.
    pub(super) fn ends(&self) -> Kernels {
        let (sizes, tokens) = (&self.work.sizes, self.work.tokens());
        let (width, classes) = (sizes.width as f64, sizes.vocabulary / self.mesh.tensor);
        let (together, classes) = (targets_at_once_on_gpu(classes) as f64, classes as f64);
        let chunks = (tokens / together).ceil();
        let rows = tokens / chunks;
        let head = self.linear(rows, [width, classes], Finish { has_bias: false, activated: None });
        let logits = F32 * rows * classes;
        let loss = self.kernel(logits) + self.kernel(0.0) + self.kernel(2.0 * logits);
        // The padding of a transposed gradient is at its end, and needs no copy.
        let unpadding = only(!sizes.tied && self.is_padded(classes), 1.0);
        let unpadding = self.kernel(2.0 * F32 * width * classes) * unpadding;
        let chunk = (self.norm(rows) + head).all() + loss + unpadding;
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
        let optimizer = self.kernel(bytes * (3 + 2 * self.work.moments) as f64);
        // One more kernel joins the numbers that the host reads.
        self.kernel(bytes) + self.kernel(0.0) + optimizer * self.mesh.copies(self.work)
    }

    fn linear(&self, rows: f64, [inputs, outputs]: [f64; 2], finish: Finish) -> Passes {
        let (Finish { has_bias, activated }, factor) = (finish, self.work.factor_bytes());
        let (rounds, is_padded) = (factor < F32, self.is_padded(outputs));
        let (sums, columns) = (rows * outputs, activated.unwrap_or(outputs));
        // Each pass casts the weight.
        let weight = only(rounds || is_padded, (F32 + factor) * inputs * outputs);
        let cast = weight + only(rounds, (F32 + factor) * rows * inputs);
        let finishes = has_bias || activated.is_some() || is_padded;
        let forward = self.kernel(cast) * only(cast > 0.0, 1.0)
            + self.product([rows, inputs, outputs])
            + self.kernel(F32 * (sums + rows * columns)) * only(finishes, 1.0);

        let copy = only(rounds || is_padded || activated.is_some(), factor * sums);
        let read = F32 * (rows * columns + only(activated.is_some(), sums));
        let backward = self.kernel(read + copy + weight) * only(finishes || rounds, 1.0)
            + self.product([rows, outputs, inputs])
            + self.column_sums(rows / 32.0, outputs) * only(has_bias, 1.0);
        Passes { forward, backward, gradients_of_weights: self.product([inputs, rows, outputs]) }
    }

    /// Whether a dense layer adds columns of zeros, for the tensor cores.
    pub(super) fn is_padded(&self, outputs: f64) -> bool {
        self.work.precision != Precision::F32 && outputs % 8.0 != 0.0
    }

    fn norm(&self, rows: f64) -> Passes {
        let width = self.work.sizes.width as f64;
        let vectors = self.column_sums(rows / 16.0, self.vectors_of_norm() * width);
        let bytes = F32 * rows * width;
        Passes::new(self.kernel(2.0 * bytes), self.kernel(3.0 * bytes) + vectors)
    }

    fn vectors_of_norm(&self) -> f64 {
        if self.work.sizes.gated { 1.0 } else { 2.0 }
    }

    /// In tiles of 64 queries and 64 keys, over rows of so many `packed` queries, keys and values.
    fn attention(&self, packed: f64) -> Passes {
        let (sizes, ranks) = (&self.work.sizes, self.mesh.attention_ranks(&self.work.sizes));
        let (size, tiles) = (sizes.head_size, sizes.sequence_length.div_ceil(64));
        let all_heads = (self.work.microbatch * sizes.heads) as f64 / ranks;
        let scores = all_heads * (tiles * (tiles + 1) / 2 * 64 * 64) as f64;
        // A block writes so many `columns` of some `results`. Each block of a head finds all its scores, with `products`.
        let kernel = |[products, results, columns]: [usize; 3], values: f64| {
            let each = products * size.next_multiple_of(4) + results * columns;
            let operations = 2.0 * scores * (size.div_ceil(columns) * each) as f64;
            let seconds = operations / (ATTENTION * self.device.flops);
            let launch = self.launch(F32 * self.work.tokens() * values, seconds);
            Kernels { attention_operations: operations, ..launch }
        };
        let (columns, width) = (if size <= 64 { 64 } else { 128 }, query_width(sizes) / ranks);
        let backward =
            kernel([2, 1, columns], packed + 3.0 * width) + kernel([2, 2, 64], 2.0 * packed);
        Passes::new(kernel([1, 1, columns], packed + width), backward)
    }

    /// `[rows, inner] · [inner, columns]`.
    fn product(&self, [rows, inner, columns]: [f64; 3]) -> Kernels {
        let operations = 2.0 * rows * inner * columns;
        let bytes = self.work.factor_bytes() * inner * (rows + columns) + F32 * rows * columns;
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
