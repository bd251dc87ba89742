//! Embedding lookup on a GPU. The gradients of each table row are summed in a fixed tree, which the
//! host lays out from the tokens, so that a frequent token keeps the whole GPU busy.

use std::ops::Range;
use std::sync::Arc;

use burn::backend::flex::FlexTensor;
use burn::tensor::{Device, Int, Tensor};
use cuda::{Buffer, Gpu, Grid, WithTraffic};

use super::{CheckCase, Kernels, PackedSources, packed, to_f32_buffer, to_gpu_values, wrap_tensor};
use crate::fused::FusedOp;
use crate::sequences::Sequences;
use crate::tensor_group::TensorGroup;

pub(super) const SOURCE: PackedSources = packed!("embedding.cu");

/// The most terms that one node of a tree adds, one after another.
const TERMS_PER_NODE: usize = 32;
const MAX_THREADS: usize = 256;

#[derive(Clone, Debug)]
pub(crate) struct GpuEmbedding {
    pub gpu: Gpu,
    /// Each token's table row, or `None` if another rank holds it.
    pub rows: Arc<[Option<usize>]>,
    /// Number of table rows on this rank.
    pub table_rows: usize,
    pub width: usize,
}

/// The trees that sum the gradients of the table's rows. A term is a token's index, or the token
/// count plus the index of a partial sum. A node is its destination row and its range of terms.
#[derive(Default)]
struct SumTrees {
    terms: Vec<u32>,
    /// The nodes that write partial sums, by level. Each reads only earlier levels.
    inner_levels: Vec<Vec<[u32; 3]>>,
    partial_sum_count: u32,
    /// The nodes that write the table's rows.
    roots: Vec<[u32; 3]>,
}

impl SumTrees {
    fn new(rows: &[Option<usize>]) -> Self {
        let used_rows = (0u32..).zip(rows).filter_map(|(token, row)| Some(((*row)? as u32, token)));
        let mut used_rows: Vec<(u32, u32)> = used_rows.collect();
        used_rows.sort_unstable();

        let mut trees = Self::default();
        trees.terms.extend(used_rows.iter().map(|(_, token)| token));
        let mut first_token = 0;
        for tokens in used_rows.chunk_by(|a, b| a.0 == b.0) {
            let mut terms = first_token..first_token + tokens.len() as u32;
            first_token = terms.end;
            let mut level = 0;
            while terms.len() > TERMS_PER_NODE {
                terms = trees.add_level(level, terms, rows.len() as u32);
                level += 1;
            }
            trees.roots.push([tokens[0].0, terms.start, terms.end]);
        }
        trees
    }

    /// Adds nodes that sum groups of `terms`, and returns the terms that stand for their sums.
    fn add_level(&mut self, level: usize, terms: Range<u32>, token_count: u32) -> Range<u32> {
        if level == self.inner_levels.len() {
            self.inner_levels.push(Vec::new());
        }
        let first_sum = self.terms.len() as u32;
        for start in terms.clone().step_by(TERMS_PER_NODE) {
            let end = terms.end.min(start + TERMS_PER_NODE as u32);
            self.inner_levels[level].push([self.partial_sum_count, start, end]);
            self.terms.push(token_count + self.partial_sum_count);
            self.partial_sum_count += 1;
        }
        first_sum..self.terms.len() as u32
    }
}

impl FusedOp<1> for GpuEmbedding {
    /// The sum that the table's gradient is added to.
    type Saved = Option<Buffer>;

    fn forward(
        &self,
        [table]: &[FlexTensor; 1],
        _save_for_backward: bool,
    ) -> (FlexTensor, Self::Saved) {
        let Self { gpu, width, .. } = *self;
        let tokens = self.rows.len();
        let rows: Vec<i64> = self.rows.iter().map(|row| row.map_or(-1, |row| row as i64)).collect();
        let out = gpu.alloc_uninit::<f32>(tokens * width);
        let table = to_gpu_values(gpu, table);

        // Copying gives the same bits at any width, so a misaligned table need not be moved.
        let kernels = table.kernels(&SOURCE, &[width, table.element_address()]);
        let grid = Grid::new(tokens, kernels.threads(width, MAX_THREADS));
        let table = WithTraffic(&table, out.byte_len());
        kernels.launch("look_up", grid, &[&out, &table, &gpu.upload(&rows), &width]);
        (wrap_tensor(&[tokens, width], out), None)
    }

    fn backward(
        &self,
        sum: Self::Saved,
        gradient: FlexTensor,
        _: [bool; 1],
    ) -> [Option<FlexTensor>; 1] {
        let Self { gpu, table_rows, width, .. } = *self;
        let trees = SumTrees::new(&self.rows);
        let terms = gpu.upload(&trees.terms);
        let upstream = to_f32_buffer(gpu, &gradient);
        let partial_sums = gpu.alloc_uninit::<f32>(trees.partial_sum_count as usize * width);
        let sum = sum
            .map_or_else(|| gpu.zeros(table_rows * width), |sum| sum.into_unique().into_aligned());

        // Gradients are always f32.
        let kernels = Kernels::new(&SOURCE, gpu, false, &[width]);
        let add_nodes = |nodes: &[[u32; 3]], out: &Buffer, accumulates: bool| {
            let grid = Grid::new(nodes.len(), kernels.threads(width, MAX_THREADS));
            let row_bytes = width * size_of::<f32>();
            let term_count: u32 = nodes.iter().map(|[_, start, end]| end - start).sum();
            let out = WithTraffic(out, (1 + usize::from(accumulates)) * nodes.len() * row_bytes);
            let upstream = WithTraffic(&upstream, term_count as usize * row_bytes);
            #[rustfmt::skip]
            kernels.launch("look_up_backward", grid, &[
                &out, &upstream, &WithTraffic(&partial_sums, 0), &gpu.upload(nodes.as_flattened()), &terms,
                &self.rows.len(), &width, &accumulates,
            ]);
        };
        trees.inner_levels.iter().for_each(|nodes| add_nodes(nodes, &partial_sums, false));
        add_nodes(&trees.roots, &sum, true);
        [Some(wrap_tensor(&[table_rows * width], sum))]
    }

    fn weight_gradient_sum(sum: &mut Self::Saved) -> Option<&mut Option<Buffer>> {
        Some(sum)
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
    // Row 0 needs a tree of three levels, and row 1 one of two.
    let frequent_rows = CheckCase::new("embedding, frequent tokens", &[4 * 8], |inputs| {
        let rows =
            (0..1200).map(|token| Some(usize::from(token % 20 == 0) + usize::from(token == 0)));
        crate::gather_rows(inputs[0].clone(), 8, rows)
    });
    vec![
        frequent_rows,
        case("without positions", &[13 * 5], 5, TensorGroup::single_rank()),
        case(
            "with more positions than tokens",
            &[11 * 152, 9 * 152],
            152,
            TensorGroup::single_rank(),
        ),
        case("a part of the vocabulary", &[4 * 37, 7 * 37], 37, second_rank_of(3)),
        case("a part that has none of the tokens", &[11 * 5], 5, second_rank_of(2)),
    ]
}
