//! Causal attention over the paged KV cache.
//!
//! Queries that share a KV head and belong to the same or adjacent tokens form a *tile*, which
//! reads the keys and values only once. Scores are always summed in feature order and outputs in
//! token order, so results are bit-identical for any tiling.
//!
//! A *chunk* holds the tokens that one sequence contributes to a step, with one *row* per token. A
//! cache page holds `LANES` tokens, one per SIMD lane.

#![expect(clippy::needless_range_loop, reason = "loops of constant length become registers")]

use std::cell::Cell;

use crate::cache::{AlignedVector, CacheElement, KvCache};
use crate::matrix::{InstructionSet, SimdLanes, with_lanes};
use crate::rowwise::{LANES, exp, par_for_each_row, scratch_slice, sum_lanes};
use crate::{SequenceChunk, ThreadPool};

/// Maximum queries per tile, chosen so that their accumulators fill the AVX2 registers.
const TILE_SIZE: usize = 6;

/// The number and size of a layer's attention heads.
#[derive(Clone, Copy, Debug)]
pub struct HeadLayout {
    /// Number of query heads.
    pub query_heads: usize,
    /// Number of key/value heads. Must divide `query_heads`.
    pub kv_heads: usize,
    /// Features per head.
    pub head_dim: usize,
}

impl HeadLayout {
    /// Returns the combined width of all query heads.
    pub(crate) fn query_width(self) -> usize {
        self.query_heads * self.head_dim
    }

    /// Returns the combined width of all query, key and value heads.
    pub(crate) fn qkv_width(self) -> usize {
        (self.query_heads + 2 * self.kv_heads) * self.head_dim
    }
}

/// The tiling and output buffers for one forward step.
pub(crate) struct Attention {
    heads: HeadLayout,
    instruction_set: InstructionSet,
    tiles: Vec<Tile>,
    /// Output buffer with [`TILE_SIZE`] query slots per tile.
    outputs: Vec<AlignedVector<f32>>,
    /// The slot in `outputs` for each head of each row.
    output_slots: Vec<usize>,
}

#[derive(Default)]
struct Tile {
    chunk_index: usize,
    kv_head: usize,
    query_count: usize,
    /// Each query's offset in the step's QKV buffer.
    query_offsets: [usize; TILE_SIZE],
    /// Number of tokens visible to each query, in ascending order.
    visible_tokens: [usize; TILE_SIZE],
    /// True if no earlier tile has loaded the pages into the CPU cache.
    needs_prefetch: bool,
}

/// Per-thread scratch buffers for one tile.
#[derive(Default)]
struct TileScratch {
    /// The first feature of each query, then the second, and so on.
    queries: Vec<f32>,
    /// For each page, the scores of each query.
    scores: Vec<AlignedVector<f32>>,
}

thread_local!(static SCRATCH: Cell<TileScratch> = Cell::default());

impl Attention {
    pub(crate) fn new(heads: HeadLayout, instruction_set: InstructionSet) -> Self {
        Self {
            heads,
            instruction_set,
            tiles: Vec::new(),
            outputs: Vec::new(),
            output_slots: Vec::new(),
        }
    }

    /// Splits a step into tiles. Attention is computed only for the last `attending_rows` rows of
    /// each chunk.
    pub(crate) fn plan_tiles(
        &mut self,
        chunks: &[SequenceChunk<'_>],
        attending_rows: impl Fn(&SequenceChunk<'_>) -> usize,
        threads: usize,
    ) {
        let HeadLayout { query_heads, kv_heads, head_dim } = self.heads;
        let group_size = query_heads / kv_heads;
        let total_queries = chunks.iter().map(&attending_rows).sum::<usize>() * query_heads;
        let max_tile_size = total_queries.div_ceil(threads).clamp(1, TILE_SIZE);

        self.tiles.clear();
        self.output_slots.resize(total_queries, 0);

        let mut first_row = 0;
        let mut first_slot = 0;
        for (index, chunk) in chunks.iter().enumerate() {
            let skipped_rows = chunk.tokens.len() - attending_rows(chunk);
            let query_count = attending_rows(chunk) * group_size;
            let tile_count = query_count.div_ceil(max_tile_size);
            for (kv_head, tile_index) in (0..kv_heads)
                .flat_map(|kv_head| (0..tile_count).map(move |tile_index| (kv_head, tile_index)))
            {
                let mut tile = Tile {
                    chunk_index: index,
                    kv_head,
                    needs_prefetch: tile_index == 0,
                    ..Tile::default()
                };
                for query in query_count * tile_index / tile_count
                    ..query_count * (tile_index + 1) / tile_count
                {
                    let row = query / group_size;
                    let query_head = kv_head * group_size + query % group_size;
                    self.output_slots[first_slot + row * query_heads + query_head] =
                        self.tiles.len() * TILE_SIZE + tile.query_count;
                    tile.query_offsets[tile.query_count] = (first_row + skipped_rows + row)
                        * self.heads.qkv_width()
                        + query_head * head_dim;
                    tile.visible_tokens[tile.query_count] = chunk.position + skipped_rows + row + 1;
                    tile.query_count += 1;
                }
                self.tiles.push(tile);
            }
            first_row += chunk.tokens.len();
            first_slot += query_count * kv_heads;
        }

        self.outputs.resize(
            self.tiles.len() * TILE_SIZE * head_dim.div_ceil(LANES),
            AlignedVector::default(),
        );
    }

    /// Writes one row of `out` per attending row. Reads the queries from `qkv`, which covers all
    /// rows, and the keys and values from the cache.
    pub(crate) fn attend<T: CacheElement>(
        &mut self,
        pool: &ThreadPool,
        cache: &KvCache<T>,
        layer: usize,
        chunks: &[SequenceChunk<'_>],
        qkv: &[f32],
        out: &mut [f32],
    ) {
        let HeadLayout { query_heads, head_dim, .. } = self.heads;
        let vectors_per_head = head_dim.div_ceil(LANES);

        pool.for_each_chunk(&mut self.outputs, TILE_SIZE * vectors_per_head, |index, out| {
            let tile = &self.tiles[index];
            let pages = &chunks[tile.chunk_index].pages
                [..tile.visible_tokens[tile.query_count - 1].div_ceil(LANES)];
            let task = TileTask { tile, cache, layer, pages, qkv, head_dim };
            let mut scratch = SCRATCH.take();
            with_lanes!(self.instruction_set, |simd| match tile.query_count {
                // The two constants are the query count and the number of vectors processed at
                // once. Small tiles process several vectors at once to hide the latency of the
                // accumulation.
                1 => task.run::<_, 1, 4>(simd, &mut scratch, out),
                2 => task.run::<_, 2, 2>(simd, &mut scratch, out),
                3 => task.run::<_, 3, 2>(simd, &mut scratch, out),
                4 => task.run::<_, 4, 1>(simd, &mut scratch, out),
                5 => task.run::<_, 5, 1>(simd, &mut scratch, out),
                _ => task.run::<_, TILE_SIZE, 1>(simd, &mut scratch, out),
            });
            SCRATCH.set(scratch);
        });

        par_for_each_row(pool, out, query_heads * head_dim, |row, out| {
            for (head, slot) in
                out.chunks_exact_mut(head_dim).zip(&self.output_slots[row * query_heads..])
            {
                let vectors = &self.outputs[slot * vectors_per_head..][..vectors_per_head];
                let (full_blocks, tail) = head.as_chunks_mut();
                full_blocks
                    .iter_mut()
                    .zip(vectors)
                    .for_each(|(features, vector)| *features = vector.0);
                tail.iter_mut()
                    .zip(vectors[vectors_per_head - 1].0)
                    .for_each(|(feature, x)| *feature = x);
            }
        });
    }
}

struct TileTask<'a, T> {
    tile: &'a Tile,
    cache: &'a KvCache<T>,
    layer: usize,
    /// The pages visible to the tile's last query.
    pages: &'a [u32],
    qkv: &'a [f32],
    head_dim: usize,
}

impl<T: CacheElement> TileTask<'_, T> {
    /// Computes `Q` queries, with `N` vectors of keys or values at a time.
    fn run<L: SimdLanes, const Q: usize, const N: usize>(
        &self,
        simd: L,
        TileScratch { queries, scores }: &mut TileScratch,
        out: &mut [AlignedVector<f32>],
    ) {
        let queries = scratch_slice(queries, self.head_dim * Q).as_chunks_mut::<Q>().0;
        let scale = 1.0 / (self.head_dim as f32).sqrt();
        for query in 0..Q {
            for (feature_values, x) in
                queries.iter_mut().zip(&self.qkv[self.tile.query_offsets[query]..])
            {
                feature_values[query] = x * scale;
            }
        }

        let scores = scratch_slice(scores, self.pages.len() * Q).as_chunks_mut::<Q>().0;
        simd.with_target_features(
            #[inline(always)]
            || self.compute_scores::<L, Q, N>(simd, queries, scores),
        );

        let mut inverse_sums = [0.0; Q];
        for query in 0..Q {
            let scores = &mut scores.as_flattened_mut()[query..];
            inverse_sums[query] =
                unnormalized_softmax(simd, scores, Q, self.tile.visible_tokens[query]);
        }

        simd.with_target_features(
            #[inline(always)]
            || self.accumulate_values::<L, Q, N>(simd, scores, out),
        );

        let weights = scores.as_flattened();
        let out = out.chunks_mut(self.head_dim.div_ceil(LANES));
        simd.with_target_features(
            #[inline(always)]
            || {
                for ((query, inverse_sum), out) in inverse_sums.into_iter().enumerate().zip(out) {
                    self.finish_query(simd, query, inverse_sum, weights, out);
                }
            },
        );
    }

    /// Returns the keys and values in page `index` of the sequence, clamped to the last page.
    #[inline(always)]
    fn page_kv(&self, index: usize) -> (&[AlignedVector<T>], &[AlignedVector<T>]) {
        self.cache.head_kv(
            self.pages[index.min(self.pages.len() - 1)],
            self.layer,
            self.tile.kv_head,
        )
    }

    /// Computes the dot product of each query with every key.
    #[inline(always)]
    fn compute_scores<L: SimdLanes, const Q: usize, const N: usize>(
        &self,
        simd: L,
        queries: &[[f32; Q]],
        scores: &mut [[AlignedVector<f32>; Q]],
    ) {
        for (index, scores) in scores.chunks_mut(N).enumerate() {
            let mut keys = [&[][..]; N];
            let mut next_pages = [std::ptr::null(); N];
            for n in 0..N {
                keys[n] = &self.page_kv(index * N + n).0[..queries.len()];
                next_pages[n] = self.page_kv((index + 1) * N + n).0.as_ptr().cast::<u8>();
            }

            let mut sums = Accumulators::<L, Q, N>::zero(simd);
            if self.tile.needs_prefetch {
                for feature in 0..queries.len() {
                    // Pages are not contiguous, so the hardware prefetcher cannot predict them.
                    // Prefetch two vectors per feature, to also cover the values that follow a
                    // page's keys. Two f32 vectors span two 64-byte cache lines.
                    for n in 0..N {
                        let prefetch_address =
                            next_pages[n].wrapping_add(2 * feature * size_of::<AlignedVector<T>>());
                        simd.prefetch(prefetch_address);
                        if size_of::<AlignedVector<T>>() > 32 {
                            simd.prefetch(prefetch_address.wrapping_add(64));
                        }
                    }
                    sums.add(queries[feature], &keys, feature);
                }
            } else {
                for feature in 0..queries.len() {
                    sums.add(queries[feature], &keys, feature);
                }
            }

            for n in 0..N {
                let Some(scores) = scores.get_mut(n) else { break };
                for query in 0..Q {
                    sums.store(query, n, &mut scores[query]);
                }
            }
        }
    }

    /// Computes the weighted sum of the values that are visible to every query in the tile.
    #[inline(always)]
    fn accumulate_values<L: SimdLanes, const Q: usize, const N: usize>(
        &self,
        simd: L,
        weights: &[[AlignedVector<f32>; Q]],
        out: &mut [AlignedVector<f32>],
    ) {
        let vectors_per_head = self.head_dim.div_ceil(LANES);
        let visible_tokens = self.tile.visible_tokens[0];
        for first_block in (0..vectors_per_head).step_by(N) {
            let mut sums = Accumulators::<L, Q, N>::zero(simd);
            for (page, weights) in weights[..visible_tokens.div_ceil(LANES)].iter().enumerate() {
                let page_values = self.page_kv(page).1;
                let mut values = [&[][..]; N];
                for n in 0..N {
                    values[n] = &page_values[(first_block + n).min(vectors_per_head - 1) * LANES..]
                        [..LANES];
                }
                for slot in 0..(visible_tokens - page * LANES).min(LANES) {
                    sums.add(gather_lane(weights, slot), &values, slot);
                }
            }

            for query in 0..Q {
                for n in 0..N {
                    sums.store(
                        query,
                        n,
                        &mut out[query * vectors_per_head
                            + (first_block + n).min(vectors_per_head - 1)],
                    );
                }
            }
        }
    }

    /// Adds the tokens that `query` sees but the tile's first query does not, then scales by
    /// `factor`. These tokens cannot be added for the whole tile with a zero weight as the mask,
    /// because a value may be NaN, and zero times NaN is NaN.
    #[inline(always)]
    fn finish_query<L: SimdLanes>(
        &self,
        simd: L,
        query: usize,
        factor: f32,
        weights: &[AlignedVector<f32>],
        out: &mut [AlignedVector<f32>],
    ) {
        for token in self.tile.visible_tokens[0]..self.tile.visible_tokens[query] {
            let page = token / LANES;
            let slot = token % LANES;
            let weight = simd.splat(weights[page * self.tile.query_count + query].0[slot]);
            for (sums, values) in out.iter_mut().zip(self.page_kv(page).1.chunks(LANES)) {
                for part in 0..L::PARTS {
                    let value = T::load(simd, &values[slot], part);
                    let sum = simd.load(&sums.0, part);
                    simd.store(simd.mul_add(value, weight, sum), &mut sums.0, part);
                }
            }
        }

        out.iter_mut().for_each(|sums| sums.0.iter_mut().for_each(|sum| *sum *= factor));
    }
}

#[inline(always)]
fn gather_lane<const Q: usize>(vectors: &[AlignedVector<f32>; Q], lane: usize) -> [f32; Q] {
    let mut values = [0.0; Q];
    for query in 0..Q {
        values[query] = vectors[query].0[lane];
    }
    values
}

/// Replaces a query's scores, stored in every `stride`-th vector, with the softmax numerators.
/// Returns the reciprocal of the denominator.
#[inline(never)]
fn unnormalized_softmax<L: SimdLanes>(
    simd: L,
    scores: &mut [AlignedVector<f32>],
    stride: usize,
    visible_tokens: usize,
) -> f32 {
    let scores = &mut scores[..=(visible_tokens - 1) / LANES * stride];
    scores[scores.len() - 1].0[(visible_tokens - 1) % LANES + 1..].fill(f32::NEG_INFINITY);

    let max = |a: f32, b: f32| if a > b { a } else { b };
    simd.with_target_features(
        #[inline(always)]
        || {
            let mut lane_max = [f32::NEG_INFINITY; LANES];
            for scores in scores.chunks(stride) {
                for lane in 0..LANES {
                    lane_max[lane] = max(lane_max[lane], scores[0].0[lane]);
                }
            }
            let max_score = lane_max.into_iter().fold(f32::NEG_INFINITY, max);

            let mut sums = [0.0; LANES];
            for scores in scores.chunks_mut(stride) {
                for lane in 0..LANES {
                    scores[0].0[lane] = exp(scores[0].0[lane] - max_score);
                    sums[lane] += scores[0].0[lane];
                }
            }
            1.0 / sum_lanes(sums)
        },
    )
}

/// `N` vectors for each of `Q` queries, in registers.
struct Accumulators<L: SimdLanes, const Q: usize, const N: usize> {
    lanes: L,
    /// Each vector takes one or two registers (`L::PARTS`).
    sums: [[[L::Floats; 2]; N]; Q],
}

impl<L: SimdLanes, const Q: usize, const N: usize> Accumulators<L, Q, N> {
    #[inline(always)]
    fn zero(simd: L) -> Self {
        Self { lanes: simd, sums: [[[simd.splat(0.0); 2]; N]; Q] }
    }

    /// Adds vector `index` of each list, scaled by each query's factor.
    #[inline(always)]
    fn add<T: CacheElement>(
        &mut self,
        factors: [f32; Q],
        lists: &[&[AlignedVector<T>]; N],
        index: usize,
    ) {
        let simd = self.lanes;
        for n in 0..N {
            let mut parts = [simd.splat(0.0); 2];
            for part in 0..L::PARTS {
                parts[part] = T::load(simd, &lists[n][index], part);
            }
            for query in 0..Q {
                for part in 0..L::PARTS {
                    let sum = &mut self.sums[query][n][part];
                    *sum = simd.mul_add(parts[part], simd.splat(factors[query]), *sum);
                }
            }
        }
    }

    #[inline(always)]
    fn store(&self, query: usize, n: usize, out: &mut AlignedVector<f32>) {
        for part in 0..L::PARTS {
            self.lanes.store(self.sums[query][n][part], &mut out.0, part);
        }
    }
}
