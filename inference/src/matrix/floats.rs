//! The kernel for weights in f32, f16 and bf16: `sum = weight · value + sum`, rounded once, input by input.

#![expect(clippy::needless_range_loop, reason = "loops of constant length become registers")]

use super::lanes::{Lanes, Sums};
use crate::Format;

/// The inputs of a [`Run`]. Their weights stay in the L1 cache while all rows use them.
pub(super) const RUN: usize = 128;

/// Consecutive activations of one row.
pub(super) type Run = [f32; RUN];

/// Adds the product of a part of a panel to the sums of some rows. `runs` has the first run of each
/// row, then the second of each, and so on.
pub(super) fn add<L: Lanes>(
    lanes: L,
    format: Format,
    weights: &[u8],
    runs: &[Run],
    sums: &mut [Sums],
) {
    match format {
        Format::F32 => add_as::<L, 64, false>(lanes, weights, runs, sums),
        Format::F16 => add_as::<L, 32, false>(lanes, weights, runs, sums),
        _ => add_as::<L, 32, true>(lanes, weights, runs, sums),
    }
}

/// The weights of an input have `SIZE` bytes.
fn add_as<L: Lanes, const SIZE: usize, const BF16: bool>(
    lanes: L,
    weights: &[u8],
    runs: &[Run],
    sums: &mut [Sums],
) {
    let rows = sums.len();
    // All tiles share the prefetching of the next weights, so that memory is busy all the time.
    let pace = SIZE.div_ceil(rows.div_ceil(L::ROWS));
    lanes.enable(
        #[inline(always)]
        || {
            for (weights, runs) in weights.as_chunks::<SIZE>().0.chunks(RUN).zip(runs.chunks(rows))
            {
                let ahead = weights.as_ptr().cast::<u8>().wrapping_add(RUN * SIZE);
                let mut tiles = Tiles::<L, SIZE, BF16> { lanes, weights, ahead, pace };
                let mut row = 0;
                while row < rows {
                    let (runs, sums) = (&runs[row..], &mut sums[row..]);
                    row += match rows - row {
                        12.. if L::ROWS == 12 => tiles.add::<12>(runs, sums),
                        8.. if L::ROWS == 12 => tiles.add::<8>(runs, sums),
                        1 => tiles.add::<1>(runs, sums),
                        2 => tiles.add::<2>(runs, sums),
                        3 => tiles.add::<3>(runs, sums),
                        // Fewer than four rows wait for the latency of their sums.
                        4 | 7 | 8 => tiles.add::<4>(runs, sums),
                        5 | 9 => tiles.add::<5>(runs, sums),
                        _ => tiles.add::<6>(runs, sums),
                    };
                }
            }
        },
    );
}

/// The weights of one run.
struct Tiles<'a, L, const SIZE: usize, const BF16: bool> {
    lanes: L,
    weights: &'a [[u8; SIZE]],
    /// The address to prefetch, and the bytes that it advances with each input.
    ahead: *const u8,
    pace: usize,
}

impl<L: Lanes, const SIZE: usize, const BF16: bool> Tiles<'_, L, SIZE, BF16> {
    /// Computes the first `ROWS` rows in registers, and returns that number.
    #[inline(always)]
    fn add<const ROWS: usize>(&mut self, runs: &[Run], sums: &mut [Sums]) -> usize {
        let (lanes, runs, sums) = (self.lanes, &runs[..ROWS], &mut sums[..ROWS]);
        let mut tile = [[lanes.splat(0.0); 2]; ROWS];
        for row in 0..ROWS {
            for part in 0..L::PARTS {
                tile[row][part] = lanes.load(&sums[row].0, part);
            }
        }
        for (input, bytes) in (0..RUN).zip(self.weights) {
            lanes.prefetch(self.ahead);
            self.ahead = self.ahead.wrapping_add(self.pace);
            let mut weights = [lanes.splat(0.0); 2];
            for part in 0..L::PARTS {
                weights[part] = match (SIZE, BF16) {
                    (64, _) => lanes.f32s(bytes, part),
                    (_, false) => lanes.f16s(bytes, part),
                    (_, true) => lanes.bf16s(bytes, part),
                };
            }
            for row in 0..ROWS {
                let value = lanes.splat(runs[row][input]);
                for part in 0..L::PARTS {
                    tile[row][part] = lanes.mul_add(weights[part], value, tile[row][part]);
                }
            }
        }
        for row in 0..ROWS {
            for part in 0..L::PARTS {
                lanes.store(tile[row][part], &mut sums[row].0, part);
            }
        }
        ROWS
    }
}
