//! Attention over the KV cache: the plain kernels of `layer.cu`, or those of `paged_attention.cu`
//! on tensor cores. A model uses one kind for all its steps, because their bits differ.

use std::ops::Range;

use cuda::{Buffer, Gpu, Grid, Source};

use super::plan::StepPlan;
use super::product::ActivationRows;
use crate::HeadLayout;

macro_rules! paged {
    ($size:literal, $warpgroups:literal, $suffix:literal) => {
        Source {
            name: concat!("paged_attention.cu<", $size, $suffix, ">"),
            text: concat!(
                "#define SIZE ",
                $size,
                "\n#define WARPGROUPS ",
                $warpgroups,
                "\n#line 1\n",
                include_str!("paged_attention.cu")
            ),
        }
    };
}

/// The head sizes that have kernels for tensor cores, and those kernels.
const FAST_HEAD_DIMS: [usize; 2] = [64, 128];
pub(super) static FAST_SOURCES: [Source; 2] = [paged!(64, 0, ""), paged!(128, 0, "")];
/// Variants of these kernels that compute a prompt's attention with `wgmma`, which only sm_90 has.
pub(super) static WARPGROUP_SOURCES: [Source; 2] =
    [paged!(64, 1, ", wgmma"), paged!(128, 1, ", wgmma")];
const WARPGROUP_ARCHITECTURE: u32 = 90;

/// Returns the kernels for tensor cores that suit a GPU and a head size, the fastest first.
pub(super) fn find_fast_sources(architecture: u32, head_dim: usize) -> Vec<&'static Source> {
    match (architecture, FAST_HEAD_DIMS.iter().position(|it| *it == head_dim)) {
        (WARPGROUP_ARCHITECTURE, Some(index)) => {
            vec![&WARPGROUP_SOURCES[index], &FAST_SOURCES[index]]
        }
        // bf16 tensor cores need sm_80 (Ampere).
        (80.., Some(index)) => vec![&FAST_SOURCES[index]],
        _ => Vec::new(),
    }
}

/// A *tile* is the queries of one thread block. These three constants must match `layer.cu`.
const PLAIN_TILE_QUERIES: usize = 8;
const PLAIN_SPAN_KEYS: usize = 128;
const PLAIN_MAX_SHARES: usize = 16;

/// These must match `paged_attention.cu`. A kernel has a name, threads and queries per tile.
const SPAN_KEYS: usize = 256;
const WHOLE: u32 = !0;
const FAST_KERNELS: [(&str, usize, usize); 2] =
    [("paged_attend_few", 64, 16), ("paged_attend_many", 256, 128)];
/// The blocks of `paged_attend_few` that a multiprocessor runs at once.
const RESIDENT_BLOCKS: usize = 4;

/// A model's attention kernels.
#[derive(Clone, Copy)]
pub(super) struct Attention {
    pub(super) gpu: Gpu,
    pub(super) heads: HeadLayout,
    pub(super) source: &'static Source,
    pub(super) is_fast: bool,
}

/// A chunk's rows in a step, and the number of keys that its last row sees.
pub(super) struct ChunkRows {
    pub(super) rows: Range<usize>,
    pub(super) keys: usize,
}

/// How a step's attention is divided among thread blocks. The kernels describe the lists.
#[derive(Default)]
pub(super) struct Tiling {
    /// The tiles of each of the two fast kernels and the merges, or only the plain tiles.
    pub(super) lists: [Vec<u32>; 3],
    /// The partial results of each KV head.
    pub(super) slots: usize,
}

impl Attention {
    fn group_size(&self) -> usize {
        self.heads.query_heads / self.heads.kv_heads
    }

    pub(super) fn divide(&self, chunks: &[ChunkRows]) -> Tiling {
        if self.is_fast { self.divide_fast(chunks) } else { self.divide_plain(chunks) }
    }

    fn tiles(&self, chunk: &ChunkRows, len: usize) -> impl DoubleEndedIterator<Item = [u32; 2]> {
        let queries = chunk.rows.start * self.group_size()..chunk.rows.end * self.group_size();
        let end = queries.end;
        queries.step_by(len).map(move |first| [first as u32, len.min(end - first) as u32])
    }

    fn divide_plain(&self, chunks: &[ChunkRows]) -> Tiling {
        let tiles = chunks.iter().flat_map(|chunk| self.tiles(chunk, PLAIN_TILE_QUERIES));
        let max_keys = chunks.iter().map(|chunk| chunk.keys).max().unwrap_or(0);
        let shares = max_keys.div_ceil(PLAIN_SPAN_KEYS).min(PLAIN_MAX_SHARES);
        let queries = chunks.last().map_or(0, |chunk| chunk.rows.end) * self.group_size();
        Tiling {
            lists: [tiles.flatten().collect(), Vec::new(), Vec::new()],
            slots: queries * shares,
        }
    }

    fn divide_fast(&self, chunks: &[ChunkRows]) -> Tiling {
        let [(.., few_queries), (.., many_queries)] = FAST_KERNELS;
        let count_spans = |chunk: &ChunkRows| chunk.keys.div_ceil(SPAN_KEYS);
        let resident_blocks = RESIDENT_BLOCKS * self.gpu.properties().multiprocessors as usize;
        let total_spans = chunks.iter().map(count_spans).sum::<usize>() * self.heads.kv_heads;
        // A block with more spans than this would finish long after the others.
        let max_spans = (total_spans / resident_blocks).max(1);

        let mut tiling = Tiling::default();
        let [few, many, merges] = &mut tiling.lists;
        for chunk in chunks {
            let spans = count_spans(chunk) as u32;
            // The last tiles have the most keys, so they start first.
            for [first, count] in self.tiles(chunk, many_queries).rev() {
                if count as usize > few_queries {
                    many.extend([first, count, 0, WHOLE]);
                } else if spans as usize <= max_spans {
                    few.extend([first, count, 0, WHOLE]);
                } else {
                    let slot = tiling.slots as u32;
                    few.extend(
                        (0..spans).flat_map(|span| [first, count, span, slot + span * count]),
                    );
                    merges.extend((0..count).flat_map(|it| [first + it, slot + it, count, spans]));
                    tiling.slots += (spans * count) as usize;
                }
            }
        }
        tiling
    }

    /// Allocates the buffer for a step's partial results.
    pub(super) fn allocate_partials(&self, plan: &StepPlan) -> Buffer {
        self.gpu
            .alloc_uninit(plan.attention_slots * self.heads.kv_heads * (self.heads.head_dim + 2))
    }

    /// Writes the results for `queries` to `out`.
    #[rustfmt::skip]
    pub(super) fn run(&self, layer: usize, plan: &StepPlan, [queries, partials]: [&Buffer; 2], out: &ActivationRows) {
        let Self { gpu, source, heads: HeadLayout { query_heads, kv_heads, head_dim }, .. } = *self;
        let StepPlan { rows, pages, row_positions, attention_lists: lists, .. } = plan;
        let ActivationRows { f32_values, bf16_values, .. } = out;
        let group_size = self.group_size();

        if self.is_fast {
            for ((name, threads, _), tiles) in FAST_KERNELS.into_iter().zip(lists) {
                gpu.launch_overlapping(source, name, Grid::new(tiles.len() / 4 * kv_heads, threads), &[
                    f32_values, bf16_values, partials, queries, pages, row_positions, tiles, &layer, rows, &kv_heads, &group_size,
                ]);
            }
            let grid = Grid { blocks: [lists[2].len() / 4, kv_heads, 1], threads: head_dim };
            return gpu.launch_overlapping(source, "paged_merge", grid, &[f32_values, bf16_values, partials, &lists[2], &group_size]);
        }

        let shares = plan.attention_slots / (rows * group_size);
        let blocks = [lists[0].len() / 2, kv_heads, shares * head_dim.div_ceil(PLAIN_SPAN_KEYS)];
        gpu.launch(source, "serve_attend", Grid { blocks, threads: PLAIN_SPAN_KEYS }, &[
            partials, queries, pages, row_positions, &lists[0], &layer, rows, &group_size, &head_dim, &shares,
        ]);
        let grid = Grid { blocks: [*rows, query_heads, 1], threads: head_dim.next_multiple_of(32).min(128) };
        gpu.launch(source, "serve_merge", grid, &[
            f32_values, bf16_values, partials, row_positions, &group_size, &head_dim, &shares,
        ]);
    }
}
