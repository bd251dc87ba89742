//! Token embeddings, with optional learned position embeddings.

use std::sync::Arc;

use burn::backend::flex::FlexTensor;
use burn::tensor::{Int, Tensor};

use crate::fused::{FusedOp, apply_op, as_slice, from_vec, op_input};
use crate::gpu;
use crate::hook::leave_tensor_parallel;
use crate::quantised::StoredMatrix;
use crate::sequences::Sequences;
use crate::sum::add;
use crate::tensor::class_ids;
use crate::tensor_group::TensorGroup;
use crate::vector::add_rows;
use crate::vectorized;

/// Looks up each token's embedding and adds its position embedding, if any.
///
/// `tokens` is `[batch, sequence]`, with values below the vocabulary size. `table` is a flattened
/// `[vocabulary, width]`, or this rank's shard of its rows. `positions` is a flattened table with
/// one row per position. The result is `[batch · sequence, width]`.
pub fn embedding(
    tokens: Tensor<2, Int>,
    table: impl Into<StoredMatrix>,
    positions: Option<(Tensor<1>, &Sequences)>,
    width: usize,
    group: &TensorGroup,
) -> Tensor<2> {
    let [batch, sequence_len] = tokens.dims();
    let ids = class_ids(&tokens.reshape([batch * sequence_len]));
    let table: StoredMatrix = table.into();
    let table_rows = table.weight_count() / width;
    let local_rows = ids.into_iter().map(|id| group.local_index(id, table_rows)).collect();
    // Sum over the ranks. Each contributes zeros for the tokens outside its shard.
    let rows = leave_tensor_parallel(table.gather_rows(width, local_rows), group);

    let Some((positions, sequences)) = positions else { return rows };
    add(rows, gather_rows(positions, width, sequences.positions().map(Some)))
}

/// Gathers `rows` of a flattened `table` into a matrix. `None` gives a row of zeros.
pub fn gather_rows(
    table: Tensor<1>,
    width: usize,
    rows: impl IntoIterator<Item = Option<usize>>,
) -> Tensor<2> {
    let table_rows = table.dims()[0] / width;
    let rows = rows.into_iter().collect();
    let table = op_input(table);
    match table.gpu() {
        Some(gpu) => {
            apply_op(gpu::embedding::GpuEmbedding { gpu, rows, table_rows, width }, [table])
        }
        None => apply_op(Embedding { rows, table_rows, width }, [table]),
    }
}

#[derive(Clone, Debug)]
struct Embedding {
    /// Each token's table row, or `None` if another rank holds it.
    rows: Arc<[Option<usize>]>,
    table_rows: usize,
    width: usize,
}

impl FusedOp<1> for Embedding {
    type Saved = ();

    fn forward(&self, [table]: &[FlexTensor; 1], _save_for_backward: bool) -> (FlexTensor, ()) {
        let table = as_slice(table);
        let width = self.width;
        let mut out = vec![0f32; self.rows.len() * width];
        for (row, out) in self.rows.iter().zip(out.chunks_exact_mut(width)) {
            let Some(row) = row else { continue };
            out.copy_from_slice(&table[row * width..][..width]);
        }
        (from_vec(out, &[self.rows.len(), width]), ())
    }

    fn backward(&self, (): (), gradient: FlexTensor, _: [bool; 1]) -> [Option<FlexTensor>; 1] {
        let Self { table_rows, width, .. } = *self;
        let mut table_gradient = vec![0f32; table_rows * width];

        // Accumulate sequentially, so that the gradients are always summed in token order.
        vectorized!(for (row, row_gradient) in
            self.rows.iter().zip(as_slice(&gradient).chunks_exact(width))
        {
            let Some(row) = row else { continue };
            add_rows(&mut table_gradient[row * width..][..width], row_gradient);
        });
        [Some(from_vec(table_gradient, &[table_rows * width]))]
    }
}
