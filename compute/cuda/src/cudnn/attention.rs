//! Causal attention in bf16, as graphs of matrix products and pointwise operations. cuDNN
//! recognises their patterns, so their order and shapes are not free, and runs fused kernels.
//!
//! The backward graph computes the queries' gradient as a plain product of the scores' gradient.
//! That selects the deterministic kernels, which keep the scores' gradient in their workspace.

use std::collections::HashMap;
use std::sync::Arc;

use cudarc::cudnn::sys::cudnnDataType_t::{
    self as DataType, CUDNN_DATA_BFLOAT16 as BF16, CUDNN_DATA_BOOLEAN as BOOLEAN,
    CUDNN_DATA_FLOAT as FLOAT, CUDNN_DATA_INT32 as INT32, CUDNN_DATA_INT64 as INT64,
};
use cudarc::cudnn::sys::cudnnPointwiseMode_t::{self as Pointwise, *};
use cudarc::cudnn::sys::cudnnReduceTensorOp_t::{CUDNN_REDUCE_TENSOR_ADD, CUDNN_REDUCE_TENSOR_MAX};
use half::bf16;

use super::Cudnn;
use super::graph::{Graph, Layout, Plan, Tensor};
use crate::buffer::Buffer;
use crate::error::{Error, catch, unwrap_or_raise};
use crate::gpu::Gpu;

/// The sizes of one call. Each shape is compiled separately, which takes a second or two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AttentionShape {
    /// The number of sequences.
    pub batch: usize,
    /// The length of each sequence, or the most that a packed sequence may have.
    pub length: usize,
    /// The query heads that this call computes.
    pub query_heads: usize,
    /// Their key/value heads.
    pub kv_heads: usize,
    /// Features per head.
    pub head_dim: usize,
    /// The distance between two positions' queries, keys or values, and between their gradients.
    pub qkv_stride: usize,
    /// The distance between two positions' outputs, and between their gradients.
    pub out_stride: usize,
    /// Whether the sequences have their own lengths: see [`PackedSequences`].
    pub is_packed: bool,
    /// Whether the call computes the gradients.
    pub is_backward: bool,
}

/// The boundaries of the sequences of one call.
pub struct PackedSequences {
    lengths: Buffer<i32>,
    /// Where each sequence starts in the queries, keys and values, and where the last one ends.
    qkv_offsets: Buffer<i64>,
    out_offsets: Buffer<i64>,
}

impl PackedSequences {
    /// Uploads the boundaries of consecutive sequences. Empty ones fill up the batch.
    pub fn upload(gpu: Gpu, shape: &AttentionShape, lengths: &[usize]) -> Self {
        assert!(lengths.len() <= shape.batch && lengths.iter().all(|it| *it <= shape.length));
        let mut lengths: Vec<i32> = lengths.iter().map(|length| *length as i32).collect();
        lengths.resize(shape.batch, 0);

        let offsets = |stride: usize| {
            let mut offsets = vec![0];
            for (index, length) in lengths.iter().enumerate() {
                offsets.push(offsets[index] + i64::from(*length) * stride as i64);
            }
            gpu.upload(&offsets)
        };
        Self {
            qkv_offsets: offsets(shape.qkv_stride),
            out_offsets: offsets(shape.out_stride),
            lengths: gpu.upload(&lengths),
        }
    }
}

/// The memory of one call. Each buffer is aligned, and starts at the call's first row and head.
pub struct AttentionBuffers<'a> {
    /// The queries, keys and values.
    pub qkv: [Buffer<bf16>; 3],
    /// The output, which the forward pass writes.
    pub out: Buffer<bf16>,
    /// The logarithms of the softmax's denominators, as `[batch, query_heads, length]`.
    pub log_sum_exp: Buffer,
    /// For a backward pass: the output's gradient, and those that it writes for `qkv`.
    pub gradients: Option<(Buffer<bf16>, [Buffer<bf16>; 3])>,
    /// Set for a packed shape.
    pub sequences: Option<&'a PackedSequences>,
}

/// The IDs of the tensors in GPU memory.
#[derive(Clone, Copy)]
enum Id {
    Query = 1,
    Key,
    Value,
    Out,
    LogSumExp,
    DOut,
    DQuery,
    DKey,
    DValue,
    /// For each row and head, the dot product of the output and its gradient.
    RowDots,
    QueryLengths,
    KeyLengths,
    QkvOffsets,
    OutOffsets,
}

/// The compiled kernels for one [`AttentionShape`].
pub struct AttentionPlan {
    shape: AttentionShape,
    plan: Plan,
}

impl std::fmt::Debug for AttentionPlan {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.shape.fmt(f)
    }
}

/// The plan for each shape that has been asked for, or why cuDNN does not support it.
type AttentionPlans = HashMap<AttentionShape, Result<Arc<AttentionPlan>, Error>>;

impl Gpu {
    /// Returns the plans for two shapes, which are compiled on first use, both at once.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if cuDNN is missing, or does not support a shape on this GPU.
    pub fn attention_plans(
        self,
        [first, second]: [AttentionShape; 2],
    ) -> Result<[Arc<AttentionPlan>; 2], Error> {
        if !self.lock_state::<AttentionPlans>().contains_key(&second) {
            // A plan that fails here for a passing reason is tried again below.
            std::thread::scope(|scope| {
                scope.spawn(|| self.attention_plan(second).is_ok());
                self.attention_plan(first)
            })?;
        }
        Ok([self.attention_plan(first)?, self.attention_plan(second)?])
    }

    fn attention_plan(self, shape: AttentionShape) -> Result<Arc<AttentionPlan>, Error> {
        let lock_plans = || self.lock_state::<AttentionPlans>();
        if let Some(plan) = lock_plans().get(&shape) {
            return plan.clone();
        }

        let cudnn = self.libraries().cudnn()?;
        let plan = catch(|| {
            let mut builder = Builder::new(cudnn, shape);
            if shape.is_backward {
                builder.backward()
            } else {
                builder.forward()
            }
            builder.graph.compile(self)
        });
        match plan.flatten().map(|plan| Arc::new(AttentionPlan { shape, plan })) {
            lasting @ (Ok(_) | Err(Error::Unavailable(_))) => {
                lock_plans().entry(shape).or_insert(lasting).clone()
            }
            failure => failure,
        }
    }
}

impl AttentionPlan {
    /// Returns the shape that the plan was compiled for.
    pub fn shape(&self) -> &AttentionShape {
        &self.shape
    }

    /// Enqueues the call. As with any kernel, buffers that are too short corrupt GPU data.
    pub fn run(&self, buffers: &AttentionBuffers<'_>) {
        let AttentionBuffers { qkv, out, log_sum_exp, gradients, sequences } = buffers;
        let AttentionShape { batch, query_heads, length, is_packed, is_backward, .. } = self.shape;
        assert!(gradients.is_some() == is_backward && sequences.is_some() == is_packed);
        let row_dots =
            is_backward.then(|| out.gpu().alloc_uninit::<f32>(batch * query_heads * length));

        let mut addresses = vec![(Id::Out, out.address()), (Id::LogSumExp, log_sum_exp.address())];
        addresses.extend(
            [Id::Query, Id::Key, Id::Value].into_iter().zip(qkv.iter().map(Buffer::address)),
        );
        if let (Some((d_out, d_qkv)), Some(row_dots)) = (gradients, &row_dots) {
            addresses.extend([(Id::DOut, d_out.address()), (Id::RowDots, row_dots.address())]);
            let ids = [Id::DQuery, Id::DKey, Id::DValue];
            addresses.extend(ids.into_iter().zip(d_qkv.iter().map(Buffer::address)));
        }
        if let Some(PackedSequences { lengths, qkv_offsets, out_offsets }) = sequences {
            addresses.extend([
                (Id::QueryLengths, lengths.address()),
                (Id::KeyLengths, lengths.address()),
                (Id::QkvOffsets, qkv_offsets.address()),
                (Id::OutOffsets, out_offsets.address()),
            ]);
        }

        let addresses: Vec<_> = addresses.into_iter().map(|(id, it)| (id as i64, it)).collect();
        // SAFETY: every tensor of the graph has an address in GPU memory.
        unwrap_or_raise(unsafe { self.plan.run(&addresses) });
    }
}

struct Builder {
    graph: Graph,
    shape: AttentionShape,
    /// The number of queries and of keys in each sequence, if they are packed.
    query_lengths: Option<Tensor>,
    key_lengths: Option<Tensor>,
    /// The layouts of the queries, of the keys or values, and of the output.
    queries: Layout,
    keys: Layout,
    outputs: Layout,
}

impl Builder {
    fn new(cudnn: &'static Cudnn, shape: AttentionShape) -> Self {
        let AttentionShape { batch, length, head_dim, .. } = shape;
        let mut graph = Graph::new(cudnn);
        let mut per_sequence = |id: Id, data_type, len| {
            shape
                .is_packed
                .then(|| graph.stored(id as i64, Layout::dense(data_type, [len, 1, 1, 1])))
        };
        let query_lengths = per_sequence(Id::QueryLengths, INT32, batch);
        let key_lengths = per_sequence(Id::KeyLengths, INT32, batch);
        let qkv_offsets = per_sequence(Id::QkvOffsets, INT64, batch + 1);
        let out_offsets = per_sequence(Id::OutOffsets, INT64, batch + 1);

        let heads = |count: usize, stride: usize, offsets: Option<Tensor>| Layout {
            data_type: BF16,
            dims: [batch, count, length, head_dim],
            strides: [length * stride, head_dim, stride, 1],
            offsets: offsets.map(|offsets| offsets.raw),
        };
        Self {
            graph,
            shape,
            query_lengths,
            key_lengths,
            queries: heads(shape.query_heads, shape.qkv_stride, qkv_offsets),
            keys: heads(shape.kv_heads, shape.qkv_stride, qkv_offsets),
            outputs: heads(shape.query_heads, shape.out_stride, out_offsets),
        }
    }

    fn forward(&mut self) {
        let query = self.stored(Id::Query, self.queries);
        let key = self.stored(Id::Key, self.keys.transposed());
        let value = self.stored(Id::Value, self.keys);
        let out = self.stored(Id::Out, self.outputs);
        let log_sum_exp = self.stored(Id::LogSumExp, self.per_row(1));

        let scale = self.scale();
        let scores = self.scores([query, key]);
        let scores = self.graph.map(CUDNN_POINTWISE_MUL, &[scores, scale]);
        let scores = self.mask_padding(scores);
        let scores = self.mask_future(scores);

        let [largest, total] = [(); 2].map(|()| self.graph.temporary(self.per_row(1)));
        let graph = &mut self.graph;
        graph.reduce(CUDNN_REDUCE_TENSOR_MAX, scores, largest);
        let shifted = graph.map(CUDNN_POINTWISE_SUB, &[scores, largest]);
        let powers = graph.map(CUDNN_POINTWISE_EXP, &[shifted]);
        graph.reduce(CUDNN_REDUCE_TENSOR_ADD, powers, total);
        let log_total = graph.map(CUDNN_POINTWISE_LOG, &[total]);
        graph.pointwise(CUDNN_POINTWISE_ADD, FLOAT, None, &[largest, log_total], log_sum_exp);
        let weights = graph.temporary(scores.layout.of_type(BF16));
        graph.pointwise(CUDNN_POINTWISE_DIV, FLOAT, None, &[powers, total], weights);
        graph.matmul([weights, value], [self.query_lengths, None, self.key_lengths], out);
    }

    fn backward(&mut self) {
        let query = self.stored(Id::Query, self.queries);
        let [key, value] = [Id::Key, Id::Value].map(|id| self.stored(id, self.keys.transposed()));
        let [out, d_out] = [Id::Out, Id::DOut].map(|id| self.stored(id, self.outputs));
        let [log_sum_exp, row_dots] =
            [Id::LogSumExp, Id::RowDots].map(|id| self.stored(id, self.per_row(1)));
        let scale = self.scale();

        let products = self.graph.map(CUDNN_POINTWISE_MUL, &[d_out, out]);
        let dots = self.graph.temporary(self.per_row(1));
        self.graph.reduce(CUDNN_REDUCE_TENSOR_ADD, products, dots);
        // The pattern has a factor for dropout here.
        let one = self.graph.scalar(1.0);
        self.graph.pointwise(CUDNN_POINTWISE_MUL, FLOAT, None, &[dots, one], row_dots);

        let scores = self.scores([query, key]);
        let scores = self.graph.map(CUDNN_POINTWISE_MUL, &[scores, scale]);
        let scores = self.mask_padding(scores);
        let scores = self.graph.map(CUDNN_POINTWISE_SUB, &[scores, log_sum_exp]);
        let scores = self.mask_future(scores);
        let weights = self.graph.map(CUDNN_POINTWISE_EXP, &[scores]);
        self.sum_over_queries(weights, d_out, Id::DValue);

        let d_weights = self.scores([d_out, value]);
        let d_scores = self.graph.map(CUDNN_POINTWISE_SUB, &[d_weights, row_dots]);
        let d_scores = self.graph.map(CUDNN_POINTWISE_MUL, &[d_scores, weights]);
        let d_scores = self.graph.map(CUDNN_POINTWISE_MUL, &[d_scores, scale]);
        self.sum_over_queries(d_scores, query, Id::DKey);

        let key_rows = self.graph.transpose(key, FLOAT);
        let d_query = self.stored(Id::DQuery, self.queries);
        self.graph.matmul(
            [d_scores, key_rows],
            [self.query_lengths, None, self.key_lengths],
            d_query,
        );
    }

    fn stored(&mut self, id: Id, layout: Layout) -> Tensor {
        self.graph.stored(id as i64, layout)
    }

    fn scale(&mut self) -> Tensor {
        self.graph.scalar(1.0 / (self.shape.head_dim as f32).sqrt())
    }

    /// Returns the layout of `count` floats for each row of each query head.
    fn per_row(&self, count: usize) -> Layout {
        Layout::dense(FLOAT, [self.shape.batch, self.shape.query_heads, self.shape.length, count])
    }

    /// Multiplies two matrices into one value for each query and key.
    fn scores(&mut self, factors: [Tensor; 2]) -> Tensor {
        let scores = self.graph.temporary(self.per_row(self.shape.length));
        self.graph.matmul(factors, [self.query_lengths, self.key_lengths, None], scores)
    }

    /// Stores `scoresᵀ · rows` as the gradient `id`, summed over the heads of each group.
    fn sum_over_queries(&mut self, scores: Tensor, rows: Tensor, id: Id) {
        let factors = [self.graph.transpose(scores, BF16), rows];
        let sizes = [self.key_lengths, None, self.query_lengths];
        let gradient = self.stored(id, self.keys);
        if self.shape.query_heads == self.shape.kv_heads {
            self.graph.matmul(factors, sizes, gradient);
        } else {
            let per_head = self.graph.temporary(self.per_row(self.shape.head_dim).of_type(BF16));
            self.graph.matmul(factors, sizes, per_head);
            self.graph.reduce(CUDNN_REDUCE_TENSOR_ADD, per_head, gradient);
        }
    }

    /// Hides the keys after each query.
    fn mask_future(&mut self, scores: Tensor) -> Tensor {
        let indices = self.indices(scores, FLOAT);
        let is_past = self.condition(CUDNN_POINTWISE_CMP_GE, indices);
        self.keep_where(is_past, scores)
    }

    /// Hides the queries and keys after the end of each packed sequence.
    fn mask_padding(&mut self, scores: Tensor) -> Tensor {
        let (Some(queries), Some(keys)) = (self.query_lengths, self.key_lengths) else {
            return scores;
        };
        let [rows, columns] = self.indices(scores, INT32);
        let is_query = self.condition(CUDNN_POINTWISE_CMP_LT, [rows, queries]);
        let is_key = self.condition(CUDNN_POINTWISE_CMP_LT, [columns, keys]);
        let is_inside = self.condition(CUDNN_POINTWISE_LOGICAL_AND, [is_query, is_key]);
        self.keep_where(is_inside, scores)
    }

    /// Returns each score's row and column.
    fn indices(&mut self, scores: Tensor, math_type: DataType) -> [Tensor; 2] {
        [2, 3].map(|axis| {
            let indices = self.graph.temporary(scores.layout.of_type(INT32));
            self.graph.pointwise(
                CUDNN_POINTWISE_GEN_INDEX,
                math_type,
                Some(axis),
                &[scores],
                indices,
            )
        })
    }

    fn condition(&mut self, test: Pointwise, inputs: [Tensor; 2]) -> Tensor {
        let out = self.graph.temporary(inputs[0].layout.of_type(BOOLEAN));
        self.graph.pointwise(test, BOOLEAN, None, &inputs, out)
    }

    fn keep_where(&mut self, condition: Tensor, scores: Tensor) -> Tensor {
        let hidden = self.graph.scalar(f32::NEG_INFINITY);
        self.graph.map(CUDNN_POINTWISE_BINARY_SELECT, &[scores, hidden, condition])
    }
}
