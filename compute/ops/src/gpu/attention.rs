//! Causal attention in tiles, always in f32. Only the output and one number per row and head are kept for the backward
//! pass, which computes the scores again.

use burn::backend::flex::FlexTensor;
use burn::tensor::Tensor;
use cuda::{Buffer, Gpu, Grid, Source};

use super::{Case, buffer, tensor};
use crate::attention::{Heads, causal_attention};
use crate::cache::KeyValueCache;
use crate::flat::Flat;
use crate::fused::FusedOp;
use crate::sequences::Sequences;

pub(super) const SOURCE: Source = cuda::source!("attention.cu");

/// The rows of a block, and the columns of one part of its result.
const TILE: usize = 64;
const THREADS: usize = 128;

#[derive(Clone, Debug)]
pub(crate) struct Attention {
    pub gpu: Gpu,
    pub sequences: Sequences,
    pub heads: Heads,
}

/// The keys and values that a forward pass reads: a row for each position, with the keys first.
struct Keys {
    rows: Buffer,
    stride: usize,
    /// Positions before that of the first query.
    before: usize,
}

impl Attention {
    /// A block for each tile of rows of so many heads, and for so many columns of them.
    fn grid(&self, heads: usize, columns: usize) -> Grid {
        let tiles = self.sequences.count() * heads * self.sequences.longest().div_ceil(TILE);
        Grid { blocks: [tiles, self.heads.size.div_ceil(columns), 1], threads: THREADS }
    }

    /// The kernel and the grid for blocks that own queries.
    fn by_queries(&self, [narrow, wide]: [&'static str; 2]) -> (&str, Grid) {
        let (name, parts) = if self.heads.size <= TILE { (narrow, 1) } else { (wide, 2) };
        (name, self.grid(self.heads.queries, parts * TILE))
    }

    /// Where the sequences start, unless they are equally long, and the length of the longest.
    fn borders(&self) -> (Option<Buffer<u32>>, usize) {
        (self.sequences.on(self.gpu).map(|uploaded| uploaded.starts), self.sequences.longest())
    }

    #[rustfmt::skip]
    fn attend(&self, packed: &Buffer, keys: &Keys, logs: &Option<Buffer>) -> Buffer {
        let (Self { gpu, heads, .. }, (starts, longest)) = (self, self.borders());
        let out = gpu.unwritten(packed.len() / heads.packed() * heads.width());
        let (name, grid) = self.by_queries(["attention", "attention_wide"]);
        gpu.launch(&SOURCE, name, grid, &[
            &out, logs, packed, &keys.rows, &keys.stride, &keys.before,
            &starts, &longest, &heads.queries, &heads.keys, &heads.size, &heads.scale(),
        ]);
        out
    }
}

impl FusedOp<1> for Attention {
    /// The input, the output, and the logarithms of the softmax's denominators.
    type Saved = Option<[Buffer; 3]>;

    fn forward(&self, [packed]: &[FlexTensor; 1], keep: bool) -> (FlexTensor, Self::Saved) {
        let (packed, stride, width) =
            (buffer(self.gpu, packed), self.heads.packed(), self.heads.width());
        let rows = packed.len() / stride;
        assert_eq!(rows, self.sequences.rows(), "the sequences have all rows");
        let logs = keep.then(|| self.gpu.unwritten(rows * self.heads.queries));
        let keys = Keys { rows: packed.view(width..packed.len()), stride, before: 0 };
        let out = self.attend(&packed, &keys, &logs);
        (tensor(&[rows, width], out.clone()), logs.map(|logs| [packed, out, logs]))
    }

    #[rustfmt::skip]
    fn backward(&self, saved: Self::Saved, gradient: FlexTensor, _: [bool; 1]) -> [Option<FlexTensor>; 1] {
        let (Self { gpu, heads, .. }, (starts, longest)) = (self, self.borders());
        let ([packed, out, logs], d_out) = (saved.expect("kept for this pass"), buffer(*gpu, &gradient));
        let (d_packed, means): (Buffer, Buffer) = (gpu.unwritten(packed.len()), gpu.unwritten(logs.len()));
        let (name, grid) = self.by_queries(["attention_d_queries", "attention_d_queries_wide"]);
        gpu.launch(&SOURCE, name, grid, &[
            &d_packed, &means, &packed, &out, &d_out, &logs,
            &starts, &longest, &heads.queries, &heads.keys, &heads.size, &heads.scale(),
        ]);
        gpu.launch(&SOURCE, "attention_d_keys", self.grid(heads.keys, TILE), &[
            &d_packed, &means, &packed, &d_out, &logs,
            &starts, &longest, &heads.queries, &heads.keys, &heads.size, &heads.scale(),
        ]);
        [Some(tensor(&[packed.len() / heads.packed(), heads.packed()], d_packed))]
    }
}

/// Attention of the rows of `packed` over the first `before` rows of `cache` and themselves. Their keys and values become
/// its next rows.
pub(crate) fn over_cache(
    packed: &Buffer,
    cache: &mut Option<Buffer>,
    before: usize,
    heads: Heads,
) -> Buffer {
    let (gpu, sequence) = (packed.gpu(), packed.len() / heads.packed());
    let stride = heads.packed() - heads.width();
    let (start, end) = (before * stride, (before + sequence) * stride);
    // It grows with the context, because a model's whole window may need more memory than its weights.
    let rows = cache.clone().filter(|rows| rows.len() >= end).unwrap_or_else(|| {
        let larger = gpu.unwritten((before + sequence).next_power_of_two().max(TILE) * stride);
        if let Some(rows) = cache {
            gpu.compute().copy(&rows.view(0..start), &larger.view(0..start));
        }
        cache.insert(larger).clone()
    });
    let (new, len) = (rows.view(start..end), end - start);
    let grid = Grid::each(len);
    gpu.launch(&SOURCE, "remember", grid, &[&new, packed, &heads.packed(), &stride, &len]);
    let sequences = Sequences::even(1, sequence);
    Attention { gpu, sequences, heads }.attend(packed, &Keys { rows, stride, before }, &None)
}

pub(super) fn cases() -> Vec<Case> {
    // An input is a view that is not aligned. A sum has memory of its own, and sharper weights.
    let matrix = |input: &Tensor<1>, heads: Heads, is_aligned: bool| {
        let packed = input.clone().reshape([input.dims()[0] / heads.packed(), heads.packed()]);
        if is_aligned { crate::add(packed.clone(), packed) } else { packed }
    };
    let whole =
        |(batch, sequence, [queries, keys, size], is_aligned): (usize, usize, [usize; 3], bool)| {
            let heads = Heads { queries, keys, size };
            let name = format!(
                "attention, {batch} x {sequence} positions, {queries}:{keys} heads of {size}"
            );
            Case::new(name, &[batch * sequence * heads.packed()], move |inputs| {
                let sequences = Sequences::even(batch, sequence);
                causal_attention(matrix(&inputs[0], heads, is_aligned), &sequences, heads)
            })
        };
    let packed = |[queries, keys, size]: [usize; 3]| {
        let (heads, sequences) =
            (Heads { queries, keys, size }, Sequences::of_lengths([5, 70, 1, 64]));
        let name = format!("attention in packed examples, {queries}:{keys} heads of {size}");
        Case::new(name, &[sequences.rows() * heads.packed()], move |inputs| {
            causal_attention(matrix(&inputs[0], heads, true), &sequences, heads)
        })
    };
    let cached = |[queries, keys, size]: [usize; 3]| {
        // A prompt, single tokens across the end of a tile and of the memory, and more of a prompt.
        let (heads, steps) = (Heads { queries, keys, size }, [63, 1, 1, 70]);
        let name = format!("attention over a cache, {queries}:{keys} heads of {size}");
        Case::new(name, &steps.map(|rows| rows * heads.packed()), move |inputs| {
            let mut cache = KeyValueCache::default();
            let mut attend = |input: &Tensor<1>| {
                Flat::from(cache.attend(matrix(&input.clone().inner(), heads, true), heads))
            };
            let out = Flat::joined(inputs.iter().map(&mut attend));
            let shape = [out.len() / heads.width(), heads.width()];
            out.tensor().reshape(shape).autodiff().require_grad()
        })
    };
    let sizes = [
        (3, 1, [2, 2, 8], true),
        (2, 19, [6, 2, 7], true),
        (2, 131, [2, 1, 64], true),
        (1, 64, [2, 2, 16], false),
        (1, 70, [2, 1, 128], true),
        (1, 67, [1, 1, 150], false),
    ];
    let all = sizes.map(whole).into_iter().chain([[4, 2, 7], [1, 1, 80]].map(packed));
    all.chain([[4, 2, 12], [1, 1, 80]].map(cached)).collect()
}
