//! Token embeddings, and position embeddings added to them.

use std::sync::Arc;

use burn::backend::flex::FlexTensor;
use burn::tensor::{Int, Tensor};

use crate::fused::{FusedOp, apply, from_values, input, values};
use crate::gpu;
use crate::hook::leave_group;
use crate::sequences::Sequences;
use crate::sum::add;
use crate::tensor::class_ids;
use crate::tensor_group::TensorGroup;
use crate::vector::add_rows;
use crate::vectorized;

/// Looks up every token and adds its position's vector, if there are any. `tokens` is `[batch, sequence]`
/// with values below the vocabulary; `table` holds `[vocabulary, width]`, or the rows of this rank, and
/// `positions` a row for each position of its sequences, both flat. The result is `[batch · sequence, width]`.
pub fn embedding(
    tokens: Tensor<2, Int>,
    table: Tensor<1>,
    positions: Option<(Tensor<1>, &Sequences)>,
    width: usize,
    group: &TensorGroup,
) -> Tensor<2> {
    let [batch, sequence] = tokens.dims();
    let (ids, held) = (class_ids(&tokens.reshape([batch * sequence])), table.dims()[0] / width);
    let own = ids.into_iter().map(|id| group.own(id, held));
    let rows = leave_group(take_rows(table, width, own), group);
    let Some((positions, sequences)) = positions else { return rows };
    add(rows, take_rows(positions, width, sequences.positions().map(Some)))
}

/// A matrix of these rows of a flat `table`, with zeros where there is no row.
pub fn take_rows(
    table: Tensor<1>,
    width: usize,
    rows: impl IntoIterator<Item = Option<usize>>,
) -> Tensor<2> {
    let (held, rows) = (table.dims()[0] / width, rows.into_iter().collect());
    let table = input(table);
    match table.gpu() {
        Some(gpu) => apply(gpu::embedding::Embedding { gpu, rows, held, width }, [table]),
        None => apply(Embedding { rows, held, width }, [table]),
    }
}

#[derive(Clone, Debug)]
struct Embedding {
    /// The row of each token, if this rank has it.
    rows: Arc<[Option<usize>]>,
    /// Rows of the table.
    held: usize,
    width: usize,
}

impl FusedOp<1> for Embedding {
    type Saved = ();

    fn forward(&self, [table]: &[FlexTensor; 1], _keep: bool) -> (FlexTensor, ()) {
        let (table, width) = (values(table), self.width);
        let mut out = vec![0f32; self.rows.len() * width];
        for (row, out) in self.rows.iter().zip(out.chunks_exact_mut(width)) {
            let Some(row) = row else { continue };
            out.copy_from_slice(&table[row * width..][..width]);
        }
        (from_values(out, &[self.rows.len(), width]), ())
    }

    fn backward(&self, (): (), gradient: FlexTensor, _: [bool; 1]) -> [Option<FlexTensor>; 1] {
        let Self { held, width, .. } = *self;
        let mut sums = vec![0f32; held * width];
        // One token after another, so that the order of the sum is that of the data.
        vectorized!(
            for (row, found) in self.rows.iter().zip(values(&gradient).chunks_exact(width)) {
                let Some(row) = row else { continue };
                add_rows(&mut sums[row * width..][..width], found);
            }
        );
        [Some(from_values(sums, &[held * width]))]
    }
}
