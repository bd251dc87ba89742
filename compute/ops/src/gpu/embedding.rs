//! Embedding lookup on a GPU. The host groups tokens by table row, so that each row's gradient is
//! always summed in token order.

use std::sync::Arc;

use burn::backend::flex::FlexTensor;
use burn::tensor::{Device, Int, Tensor};
use cuda::Gpu;

use super::norm::row_grid;
use super::{CheckCase, TypedSources, to_f32_buffer, to_gpu_values, typed, wrap_tensor};
use crate::fused::FusedOp;
use crate::sequences::Sequences;
use crate::tensor_group::TensorGroup;

pub(super) const SOURCE: TypedSources = typed!("embedding.cu");

#[derive(Clone, Debug)]
pub(crate) struct GpuEmbedding {
    pub gpu: Gpu,
    /// Each token's table row, or `None` if another rank holds it.
    pub rows: Arc<[Option<usize>]>,
    /// Number of table rows on this rank.
    pub table_rows: usize,
    pub width: usize,
}

impl GpuEmbedding {
    /// Returns `[starts, tokens]`, where `tokens[starts[r]..starts[r + 1]]` are the indices of the
    /// tokens that use row `r`.
    fn group_tokens_by_row(&self) -> [Vec<u32>; 2] {
        let mut starts = vec![0u32; self.table_rows + 1];
        self.rows.iter().flatten().for_each(|row| starts[row + 1] += 1);
        (0..self.table_rows).for_each(|row| starts[row + 1] += starts[row]);

        let mut next_slot = starts.clone();
        let mut tokens = vec![0; starts[self.table_rows] as usize];
        for (token, row) in (0..).zip(self.rows.iter()) {
            let Some(row) = *row else { continue };
            tokens[next_slot[row] as usize] = token;
            next_slot[row] += 1;
        }
        [starts, tokens]
    }
}

impl FusedOp<1> for GpuEmbedding {
    type Saved = ();

    fn forward(&self, [table]: &[FlexTensor; 1], _save_for_backward: bool) -> (FlexTensor, ()) {
        let gpu = self.gpu;
        let width = self.width;
        let tokens = self.rows.len();
        let rows: Vec<i64> = self.rows.iter().map(|row| row.map_or(-1, |row| row as i64)).collect();
        let out = gpu.alloc_uninit::<f32>(tokens * width);
        let table = to_gpu_values(gpu, table);
        let rows = gpu.upload(&rows);
        table.launch(&SOURCE, "look_up", row_grid(tokens, width), &[&out, &table, &rows, &width]);
        (wrap_tensor(&[tokens, width], out), ())
    }

    fn backward(&self, (): (), gradient: FlexTensor, _: [bool; 1]) -> [Option<FlexTensor>; 1] {
        let Self { gpu, table_rows, width, .. } = *self;
        let [starts, tokens] = self.group_tokens_by_row().map(|values| gpu.upload(&values));
        let out = gpu.alloc_uninit::<f32>(table_rows * width);
        let upstream = to_f32_buffer(gpu, &gradient);

        let grid = row_grid(table_rows, width);
        // Gradients are always f32, which is `SOURCE[0]`.
        gpu.launch(
            &SOURCE[0],
            "look_up_backward",
            grid,
            &[&out, &upstream, &starts, &tokens, &width],
        );
        [Some(wrap_tensor(&[table_rows * width], out))]
    }
}

pub(super) fn check_cases() -> Vec<CheckCase> {
    let case = |name: &str, lengths: &[usize], width: usize, group: TensorGroup| {
        CheckCase::new(format!("embedding, {name}"), lengths, move |inputs| {
            let ids: Vec<i64> = (0..3 * 7).map(|i| (i * i / 3 + i) % 11).collect();
            let tokens = Tensor::<1, Int>::from_ints(&ids[..], &Device::flex()).reshape([3, 7]);
            let sequences = Sequences::from_lengths([7, 2, 5, 7]);
            let positions = inputs.get(1).map(|table| (table.clone(), &sequences));
            crate::embedding(tokens, inputs[0].clone(), positions, width, &group)
        })
        .with_bf16()
    };

    // Rank 1 of a tensor-parallel group, with an all-reduce that does nothing.
    let second_rank_of = |ranks| TensorGroup::new(1, ranks, |values| values);
    vec![
        case("without positions", &[13 * 5], 5, TensorGroup::single_rank()),
        case(
            "with more positions than tokens",
            &[11 * 150, 9 * 150],
            150,
            TensorGroup::single_rank(),
        ),
        case("a part of the vocabulary", &[4 * 37, 7 * 37], 37, second_rank_of(3)),
        case("a part that has none of the tokens", &[11 * 5], 5, second_rank_of(2)),
    ]
}
