//! Causal self-attention (Vaswani et al. 2017) on the packed query/key/value matrix.
//!
//! Attention weights are computed in blocks of rows, only up to the diagonal. They are never
//! stored; the backward pass recomputes them (Rabe and Staats 2021).

use std::ops::Range;

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use rayon::prelude::*;

use crate::fused::{FusedOp, apply_op, as_slice, from_vec, op_input};
use crate::matmul::{Addend, Matrix, RightOperand, split_columns};
use crate::parallel::uninitialized_vec;
use crate::sequences::Sequences;
use crate::vector::{LANES, dot, softmax_in_place};
use crate::{gpu, vectorized};

/// Rows of attention weights that are computed together.
const BLOCK_ROWS: usize = 48;

/// The number and size of a layer's attention heads. If there are fewer KV heads than query heads,
/// adjacent query heads share one (grouped-query attention, Ainslie et al. 2023).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeadLayout {
    /// Number of query heads.
    pub query_heads: usize,
    /// Number of key/value heads. Must divide `query_heads`.
    pub kv_heads: usize,
    /// Features per head.
    pub head_dim: usize,
}

impl HeadLayout {
    /// Returns each rank's layout when the heads are sharded across `ranks` ranks.
    pub fn shard(self, ranks: usize) -> Self {
        Self {
            query_heads: self.query_heads / ranks,
            kv_heads: self.kv_heads / ranks,
            head_dim: self.head_dim,
        }
    }

    /// Returns the combined width of all query heads, which is also the output width.
    pub fn query_width(&self) -> usize {
        self.query_heads * self.head_dim
    }

    /// Returns the combined width of all query, key and value heads.
    pub fn qkv_width(&self) -> usize {
        (self.query_heads + 2 * self.kv_heads) * self.head_dim
    }

    /// Returns the number of query heads per KV head.
    pub fn group_size(&self) -> usize {
        self.query_heads / self.kv_heads
    }

    /// Returns the scaling factor for attention scores.
    pub fn scale(&self) -> f32 {
        1.0 / (self.head_dim as f32).sqrt()
    }
}

/// Computes causal attention within each sequence. `qkv` holds the concatenated queries, keys and
/// values as `[sequences.rows(), heads.qkv_width()]`. The result is
/// `[sequences.rows(), heads.query_width()]`.
pub fn causal_attention(qkv: Tensor<2>, sequences: &Sequences, heads: HeadLayout) -> Tensor<2> {
    let qkv = op_input(qkv);
    let sequences = sequences.clone();
    match qkv.gpu() {
        Some(gpu) => apply_op(gpu::attention::GpuAttention::new(gpu, sequences, heads), [qkv]),
        None => apply_op(CpuAttention { sequences, heads }, [qkv]),
    }
}

#[derive(Clone, Debug)]
struct CpuAttention {
    sequences: Sequences,
    heads: HeadLayout,
}

/// The rows of a matrix that belong to one sequence.
#[derive(Clone, Copy)]
struct SequenceView<'a> {
    values: &'a [f32],
    stride: usize,
}

impl<'a> SequenceView<'a> {
    fn new(matrix: &'a FlexTensor, rows: &Range<usize>, stride: usize) -> Self {
        Self { values: &as_slice(matrix)[rows.start * stride..rows.end * stride], stride }
    }

    fn len(self) -> usize {
        self.values.len() / self.stride
    }

    /// Returns the start and exclusive end of each block of rows.
    fn row_blocks(self) -> impl Iterator<Item = (usize, usize)> + use<> {
        let len = self.len();
        (0..len).step_by(BLOCK_ROWS).map(move |start| (start, (start + BLOCK_ROWS).min(len)))
    }
}

impl CpuAttention {
    /// Returns one head's columns as `[sequence, head_dim]`. `head` counts query heads first, then
    /// key heads, then value heads.
    fn head_matrix<'a>(&self, sequence: SequenceView<'a>, head: usize) -> Matrix<'a> {
        let SequenceView { values, stride } = sequence;
        let head_dim = self.heads.head_dim;
        Matrix::strided(&values[head * head_dim..], [sequence.len(), head_dim], [stride, 1])
    }

    /// Writes the attention weights of rows `start..end` to `weights`, which has `end` columns.
    /// Entries above the diagonal are 0.
    fn compute_weights(
        &self,
        queries: &Matrix<'_>,
        keys: &RightOperand<'_>,
        weights: &mut [f32],
        start: usize,
        end: usize,
    ) {
        let queries = queries.submatrix(start..end, 0..self.heads.head_dim);
        keys.multiply(
            &queries,
            Addend::Zero,
            &mut weights.chunks_exact_mut(end).collect::<Vec<_>>(),
        );

        let scale = self.heads.scale();
        vectorized!({
            for (row, weights) in weights.chunks_exact_mut(end).enumerate() {
                // Pad with masked scores, so that the loops have no slow scalar tail.
                let visible_len = start + row + 1;
                let (past, future) =
                    weights.split_at_mut(visible_len.next_multiple_of(LANES).min(end));
                past[visible_len..].fill(f32::NEG_INFINITY);
                softmax_in_place(past, scale);
                future.fill(0.0);
            }
        });
    }

    /// Converts attention weight gradients to score gradients in place.
    fn softmax_backward(&self, weights: &[f32], gradients: &mut [f32], columns: usize) {
        let scale = self.heads.scale();
        vectorized!({
            let rows = gradients.chunks_exact_mut(columns).zip(weights.chunks_exact(columns));
            for (gradients, weights) in rows {
                let mean = dot(gradients, weights);
                for (d, &w) in gradients.iter_mut().zip(weights) {
                    *d = (*d - mean) * w * scale;
                }
            }
        });
    }
}

impl FusedOp<1> for CpuAttention {
    type Saved = FlexTensor;

    fn forward(
        &self,
        [qkv]: &[FlexTensor; 1],
        _save_for_backward: bool,
    ) -> (FlexTensor, FlexTensor) {
        let HeadLayout { query_heads, kv_heads, head_dim } = self.heads;
        let width = self.heads.query_width();
        let stride = self.heads.qkv_width();
        let mut out = uninitialized_vec(as_slice(qkv).len() / stride * width);

        self.sequences.split_matrix(&mut out, width).into_par_iter().for_each(|(rows, out)| {
            let sequence = SequenceView::new(qkv, &rows, stride);
            let mut rows: Vec<&mut [f32]> = out.chunks_exact_mut(width).collect();
            let heads = split_columns(&mut rows, head_dim).into_par_iter().enumerate();
            heads.for_each(|(head, mut out)| {
                // The index of the key head among all heads. The value head is `kv_heads` further
                // on.
                let key_head = query_heads + head / self.heads.group_size();
                let head_keys =
                    RightOperand::prepacked(self.head_matrix(sequence, key_head).transposed());
                let head_values =
                    RightOperand::prepacked(self.head_matrix(sequence, key_head + kv_heads));
                let queries = self.head_matrix(sequence, head);

                let mut weights = vec![0f32; BLOCK_ROWS * sequence.len()];
                for (start, end) in sequence.row_blocks() {
                    let weights = &mut weights[..(end - start) * end];
                    self.compute_weights(&queries, &head_keys, weights, start, end);
                    let weights = Matrix::dense(weights, end);
                    head_values.multiply(&weights, Addend::Zero, &mut out[start..end]);
                }
            });
        });

        let rows = out.len() / width;
        (from_vec(out, &[rows, width]), qkv.clone())
    }

    fn backward(
        &self,
        qkv: FlexTensor,
        gradient: FlexTensor,
        _needs_gradient: [bool; 1],
    ) -> [Option<FlexTensor>; 1] {
        let HeadLayout { query_heads, kv_heads, head_dim } = self.heads;
        let width = self.heads.query_width();
        let stride = self.heads.qkv_width();
        let mut out = vec![0f32; as_slice(&qkv).len()];

        self.sequences.split_matrix(&mut out, stride).into_par_iter().for_each(|(rows, out)| {
            let sequence = SequenceView::new(&qkv, &rows, stride);
            let gradient = SequenceView::new(&gradient, &rows, width);
            let mut rows: Vec<&mut [f32]> = out.chunks_exact_mut(stride).collect();
            let mut d_queries = split_columns(&mut rows, head_dim);
            let mut d_keys = d_queries.split_off(query_heads);
            let d_values = d_keys.split_off(kv_heads);

            let d_queries = d_queries.par_chunks_mut(self.heads.group_size());
            let groups = d_queries.zip(d_keys).zip(d_values).enumerate();
            groups.for_each(|(kv_head, ((d_queries, mut d_keys), mut d_values))| {
                let head_keys = self.head_matrix(sequence, query_heads + kv_head);
                let head_values = self.head_matrix(sequence, query_heads + kv_heads + kv_head);
                let keys_transposed = RightOperand::prepacked(head_keys.clone().transposed());
                let values_transposed = RightOperand::prepacked(head_values.transposed());
                let keys_operand = RightOperand::prepacked(head_keys);

                let mut weights = vec![0f32; BLOCK_ROWS * sequence.len()];
                let mut d_weights = weights.clone();
                for (index_in_group, d_queries) in d_queries.iter_mut().enumerate() {
                    let head = kv_head * self.heads.group_size() + index_in_group;
                    let queries = self.head_matrix(sequence, head);
                    let gradient = self.head_matrix(gradient, head);
                    for (start, end) in sequence.row_blocks() {
                        let weights = &mut weights[..(end - start) * end];
                        self.compute_weights(&queries, &keys_transposed, weights, start, end);

                        let d_weights = &mut d_weights[..weights.len()];
                        let gradient = gradient.submatrix(start..end, 0..head_dim);
                        let rows = &mut d_weights.chunks_exact_mut(end).collect::<Vec<_>>();
                        values_transposed.multiply(&gradient, Addend::Zero, rows);
                        self.softmax_backward(weights, d_weights, end);

                        let weights = Matrix::dense(weights, end);
                        let d_weights = Matrix::dense(d_weights, end);
                        keys_operand.multiply(&d_weights, Addend::Zero, &mut d_queries[start..end]);
                        let queries = RightOperand::new(queries.submatrix(start..end, 0..head_dim));
                        queries.multiply(
                            &d_weights.transposed(),
                            Addend::ExistingOutput,
                            &mut d_keys[..end],
                        );
                        let gradient = RightOperand::new(gradient);
                        gradient.multiply(
                            &weights.transposed(),
                            Addend::ExistingOutput,
                            &mut d_values[..end],
                        );
                    }
                }
            });
        });

        let rows = out.len() / stride;
        [Some(from_vec(out, &[rows, stride]))]
    }
}
