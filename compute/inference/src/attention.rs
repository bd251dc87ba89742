//! Causal attention over the pages of the cache.
//!
//! The queries that share a head of keys, of one token or of neighbouring ones, form a *tile*, which
//! reads the keys and values once. A score is a sum over the features in their order, and an output
//! a sum over the visible tokens in theirs, so the tiles change no bit.

#![expect(clippy::needless_range_loop, reason = "loops of constant length become registers")]

use std::cell::Cell;

use crate::cache::{Cache, Number, Vector};
use crate::matrix::{Instructions, Lanes, with_lanes};
use crate::rowwise::{LANES, each_row, exp, fold, room};
use crate::{Piece, Pool};

/// The most queries of a tile: their sums fill the registers of AVX2.
const TILE: usize = 6;

/// The heads of a layer.
#[derive(Clone, Copy, Debug)]
pub struct Heads {
    /// Heads of queries.
    pub queries: usize,
    /// Heads of keys and values, a divisor of `queries`.
    pub keys: usize,
    /// Features of a head.
    pub size: usize,
}

impl Heads {
    /// The features of all queries.
    pub(crate) fn width(self) -> usize {
        self.queries * self.size
    }

    /// The features of all queries, keys and values.
    pub(crate) fn packed(self) -> usize {
        (self.queries + 2 * self.keys) * self.size
    }
}

/// The tiles of a step.
pub(crate) struct Attention {
    heads: Heads,
    set: Instructions,
    tiles: Vec<Tile>,
    /// The outputs of every tile, with room for [`TILE`] queries.
    outputs: Vec<Vector<f32>>,
    /// Which of these belongs to each head of each row.
    places: Vec<usize>,
}

#[derive(Default)]
struct Tile {
    piece: usize,
    /// The head of keys.
    head: usize,
    count: usize,
    /// Where each query begins among the rows of the step.
    starts: [usize; TILE],
    /// The tokens that each query sees, ascending.
    seen: [usize; TILE],
    /// Whether no earlier tile has brought the pages into the processor's cache.
    is_first: bool,
}

/// A thread's memory for one tile.
#[derive(Default)]
struct Scratch {
    /// The first feature of each query, then the second, and so on.
    queries: Vec<f32>,
    /// For each page, the scores of each query.
    scores: Vec<Vector<f32>>,
}

thread_local!(static SCRATCH: Cell<Scratch> = Cell::default());

impl Attention {
    pub(crate) fn new(heads: Heads, set: Instructions) -> Self {
        Self { heads, set, tiles: Vec::new(), outputs: Vec::new(), places: Vec::new() }
    }

    /// Cuts a step into tiles. Only the last `wanted` rows of each piece attend.
    pub(crate) fn plan(
        &mut self,
        pieces: &[Piece<'_>],
        wanted: impl Fn(&Piece<'_>) -> usize,
        threads: usize,
    ) {
        let Heads { queries, keys, size } = self.heads;
        let group = queries / keys;
        let all = pieces.iter().map(&wanted).sum::<usize>() * queries;
        let largest = all.div_ceil(threads).clamp(1, TILE);
        self.tiles.clear();
        self.places.resize(all, 0);
        let (mut first_row, mut first_place) = (0, 0);
        for (index, piece) in pieces.iter().enumerate() {
            let (skipped, count) = (piece.tokens.len() - wanted(piece), wanted(piece) * group);
            let tiles = count.div_ceil(largest);
            for (head, part) in (0..keys).flat_map(|head| (0..tiles).map(move |part| (head, part)))
            {
                let mut tile = Tile { piece: index, head, is_first: part == 0, ..Tile::default() };
                for query in count * part / tiles..count * (part + 1) / tiles {
                    let (row, own_head) = (query / group, head * group + query % group);
                    self.places[first_place + row * queries + own_head] =
                        self.tiles.len() * TILE + tile.count;
                    tile.starts[tile.count] =
                        (first_row + skipped + row) * self.heads.packed() + own_head * size;
                    tile.seen[tile.count] = piece.position + skipped + row + 1;
                    tile.count += 1;
                }
                self.tiles.push(tile);
            }
            first_row += piece.tokens.len();
            first_place += count * keys;
        }
        self.outputs.resize(self.tiles.len() * TILE * size.div_ceil(LANES), Vector::default());
    }

    /// Writes a row of `out` for every row that attends. `packed` has the queries of all rows, and
    /// the cache their keys and values.
    pub(crate) fn attend<T: Number>(
        &mut self,
        pool: &Pool,
        (cache, layer): (&Cache<T>, usize),
        pieces: &[Piece<'_>],
        packed: &[f32],
        out: &mut [f32],
    ) {
        let Heads { queries, size, .. } = self.heads;
        let blocks = size.div_ceil(LANES);
        pool.chunks(&mut self.outputs, TILE * blocks, |index, out| {
            let tile = &self.tiles[index];
            let pages = &pieces[tile.piece].pages[..tile.seen[tile.count - 1].div_ceil(LANES)];
            let task = Task { tile, cache, layer, pages, packed, size };
            let mut scratch = SCRATCH.take();
            with_lanes!(self.set, |lanes| match tile.count {
                // Few queries take several vectors at once, or they would wait for their sums.
                1 => task.run::<_, 1, 4>(lanes, &mut scratch, out),
                2 => task.run::<_, 2, 2>(lanes, &mut scratch, out),
                3 => task.run::<_, 3, 2>(lanes, &mut scratch, out),
                4 => task.run::<_, 4, 1>(lanes, &mut scratch, out),
                5 => task.run::<_, 5, 1>(lanes, &mut scratch, out),
                _ => task.run::<_, TILE, 1>(lanes, &mut scratch, out),
            });
            SCRATCH.set(scratch);
        });
        each_row(pool, out, queries * size, |row, out| {
            for (head, place) in out.chunks_exact_mut(size).zip(&self.places[row * queries..]) {
                let vectors = &self.outputs[place * blocks..][..blocks];
                let (whole, rest) = head.as_chunks_mut();
                whole.iter_mut().zip(vectors).for_each(|(features, vector)| *features = vector.0);
                rest.iter_mut().zip(vectors[blocks - 1].0).for_each(|(feature, x)| *feature = x);
            }
        });
    }
}

struct Task<'a, T> {
    tile: &'a Tile,
    cache: &'a Cache<T>,
    layer: usize,
    /// Those that the last query sees.
    pages: &'a [u32],
    packed: &'a [f32],
    size: usize,
}

impl<T: Number> Task<'_, T> {
    /// Computes `Q` queries, with `N` vectors of keys or values at a time.
    fn run<L: Lanes, const Q: usize, const N: usize>(
        &self,
        lanes: L,
        Scratch { queries, scores }: &mut Scratch,
        out: &mut [Vector<f32>],
    ) {
        let queries = room(queries, self.size * Q).as_chunks_mut::<Q>().0;
        let scale = 1.0 / (self.size as f32).sqrt();
        for query in 0..Q {
            for (all, x) in queries.iter_mut().zip(&self.packed[self.tile.starts[query]..]) {
                all[query] = x * scale;
            }
        }
        let scores = room(scores, self.pages.len() * Q).as_chunks_mut::<Q>().0;
        lanes.enable(
            #[inline(always)]
            || self.score::<L, Q, N>(lanes, queries, scores),
        );
        let mut inverses = [0.0; Q];
        for query in 0..Q {
            let scores = &mut scores.as_flattened_mut()[query..];
            inverses[query] = weigh(lanes, scores, Q, self.tile.seen[query]);
        }
        lanes.enable(
            #[inline(always)]
            || self.mix::<L, Q, N>(lanes, scores, out),
        );
        let (weights, out) = (scores.as_flattened(), out.chunks_mut(self.size.div_ceil(LANES)));
        lanes.enable(
            #[inline(always)]
            || {
                for (query, out) in inverses.into_iter().enumerate().zip(out) {
                    self.finish(lanes, query, weights, out);
                }
            },
        );
    }

    /// The keys and values of a page of the sequence, or of the last one if it has fewer.
    #[inline(always)]
    fn page(&self, index: usize) -> (&[Vector<T>], &[Vector<T>]) {
        self.cache.head(self.pages[index.min(self.pages.len() - 1)], self.layer, self.tile.head)
    }

    /// Multiplies the queries with all keys.
    #[inline(always)]
    fn score<L: Lanes, const Q: usize, const N: usize>(
        &self,
        lanes: L,
        queries: &[[f32; Q]],
        scores: &mut [[Vector<f32>; Q]],
    ) {
        for (index, scores) in scores.chunks_mut(N).enumerate() {
            let (mut keys, mut ahead) = ([&[][..]; N], [std::ptr::null(); N]);
            for n in 0..N {
                keys[n] = &self.page(index * N + n).0[..queries.len()];
                ahead[n] = self.page((index + 1) * N + n).0.as_ptr().cast::<u8>();
            }
            let mut sums = Sums::<L, Q, N>::zero(lanes);
            if self.tile.is_first {
                for feature in 0..queries.len() {
                    // The pages lie apart, so the processor cannot guess. Values follow their keys.
                    for n in 0..N {
                        let next = ahead[n].wrapping_add(2 * feature * size_of::<Vector<T>>());
                        lanes.prefetch(next);
                        if size_of::<Vector<T>>() > 32 {
                            lanes.prefetch(next.wrapping_add(64));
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

    /// Adds up the values that all queries see, by their weights.
    #[inline(always)]
    fn mix<L: Lanes, const Q: usize, const N: usize>(
        &self,
        lanes: L,
        weights: &[[Vector<f32>; Q]],
        out: &mut [Vector<f32>],
    ) {
        let (blocks, seen) = (self.size.div_ceil(LANES), self.tile.seen[0]);
        for first in (0..blocks).step_by(N) {
            let mut sums = Sums::<L, Q, N>::zero(lanes);
            for (page, weights) in weights[..seen.div_ceil(LANES)].iter().enumerate() {
                let (all, mut values) = (self.page(page).1, [&[][..]; N]);
                for n in 0..N {
                    values[n] = &all[(first + n).min(blocks - 1) * LANES..][..LANES];
                }
                for slot in 0..(seen - page * LANES).min(LANES) {
                    sums.add(lane(weights, slot), &values, slot);
                }
            }
            for query in 0..Q {
                for n in 0..N {
                    sums.store(query, n, &mut out[query * blocks + (first + n).min(blocks - 1)]);
                }
            }
        }
    }

    /// Continues a query's sums with the tokens that the first query does not see, and multiplies them
    /// with `factor`. A weight of 0 could not hide these from the others, as a value may be NaN.
    #[inline(always)]
    fn finish<L: Lanes>(
        &self,
        lanes: L,
        (query, factor): (usize, f32),
        weights: &[Vector<f32>],
        out: &mut [Vector<f32>],
    ) {
        for token in self.tile.seen[0]..self.tile.seen[query] {
            let (page, slot) = (token / LANES, token % LANES);
            let weight = lanes.splat(weights[page * self.tile.count + query].0[slot]);
            for (sums, values) in out.iter_mut().zip(self.page(page).1.chunks(LANES)) {
                for part in 0..L::PARTS {
                    let (value, sum) =
                        (T::load(lanes, &values[slot], part), lanes.load(&sums.0, part));
                    lanes.store(lanes.mul_add(value, weight, sum), &mut sums.0, part);
                }
            }
        }
        out.iter_mut().for_each(|sums| sums.0.iter_mut().for_each(|sum| *sum *= factor));
    }
}

#[inline(always)]
fn lane<const Q: usize>(vectors: &[Vector<f32>; Q], lane: usize) -> [f32; Q] {
    let mut values = [0.0; Q];
    for query in 0..Q {
        values[query] = vectors[query].0[lane];
    }
    values
}

/// Replaces the scores of a query, which are every `stride`-th vector, by their softmax without the
/// division. Returns the inverse of the divisor.
#[inline(never)]
fn weigh<L: Lanes>(lanes: L, scores: &mut [Vector<f32>], stride: usize, seen: usize) -> f32 {
    let scores = &mut scores[..=(seen - 1) / LANES * stride];
    scores[scores.len() - 1].0[(seen - 1) % LANES + 1..].fill(f32::NEG_INFINITY);
    let larger = |a: f32, b: f32| if a > b { a } else { b };
    lanes.enable(
        #[inline(always)]
        || {
            let mut largest = [f32::NEG_INFINITY; LANES];
            for scores in scores.chunks(stride) {
                for lane in 0..LANES {
                    largest[lane] = larger(largest[lane], scores[0].0[lane]);
                }
            }
            let largest = largest.into_iter().fold(f32::NEG_INFINITY, larger);
            let mut sums = [0.0; LANES];
            for scores in scores.chunks_mut(stride) {
                for lane in 0..LANES {
                    scores[0].0[lane] = exp(scores[0].0[lane] - largest);
                    sums[lane] += scores[0].0[lane];
                }
            }
            1.0 / fold(sums)
        },
    )
}

/// `N` vectors for each of `Q` queries, in registers.
struct Sums<L: Lanes, const Q: usize, const N: usize> {
    lanes: L,
    sums: [[[L::Floats; 2]; N]; Q],
}

impl<L: Lanes, const Q: usize, const N: usize> Sums<L, Q, N> {
    #[inline(always)]
    fn zero(lanes: L) -> Self {
        Self { lanes, sums: [[[lanes.splat(0.0); 2]; N]; Q] }
    }

    /// Adds vector `at` of each list, times each query's factor.
    #[inline(always)]
    fn add<T: Number>(&mut self, factors: [f32; Q], lists: &[&[Vector<T>]; N], at: usize) {
        let lanes = self.lanes;
        for n in 0..N {
            let mut parts = [lanes.splat(0.0); 2];
            for part in 0..L::PARTS {
                parts[part] = T::load(lanes, &lists[n][at], part);
            }
            for query in 0..Q {
                for part in 0..L::PARTS {
                    let sum = &mut self.sums[query][n][part];
                    *sum = lanes.mul_add(parts[part], lanes.splat(factors[query]), *sum);
                }
            }
        }
    }

    #[inline(always)]
    fn store(&self, query: usize, n: usize, out: &mut Vector<f32>) {
        for part in 0..L::PARTS {
            self.lanes.store(self.sums[query][n][part], &mut out.0, part);
        }
    }
}
