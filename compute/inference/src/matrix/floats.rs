//! The kernel for weights in f32, f16 and bf16: `sum = weight · value + sum`, rounded once, input by input.

#![expect(clippy::needless_range_loop, reason = "loops of constant length become registers")]

use super::lanes::{Lanes, Sums};
use crate::Format;

/// The inputs of a [`Run`]. Their weights stay in the L1 cache while all rows use them.
pub(super) const RUN: usize = 128;

/// The most panels and rows of [`side_by_side`].
const STREAMS: usize = 4;
const FEW: usize = 2;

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
            let weights = load::<L, SIZE, BF16>(lanes, bytes);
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

#[inline(always)]
fn load<L: Lanes, const SIZE: usize, const BF16: bool>(
    lanes: L,
    bytes: &[u8; SIZE],
) -> [L::Floats; 2] {
    let mut weights = [lanes.splat(0.0); 2];
    for part in 0..L::PARTS {
        weights[part] = match (SIZE, BF16) {
            (64, _) => lanes.f32s(bytes, part),
            (_, false) => lanes.f16s(bytes, part),
            (_, true) => lanes.bf16s(bytes, part),
        };
    }
    weights
}

/// The panels that are read side by side for so many rows: as many as the registers allow. With few
/// rows, memory is the limit, and a core reads four streams half again as fast as one.
pub(super) const fn streams(rows: usize) -> usize {
    if rows <= FEW { STREAMS + 1 - rows } else { 1 }
}

/// The products of whole panels with a few rows. Only the first [`streams`] panels count.
pub(super) fn side_by_side<L: Lanes>(
    lanes: L,
    format: Format,
    panels: [&[u8]; STREAMS],
    runs: &[Run],
    rows: usize,
) -> [[Sums; FEW]; STREAMS] {
    macro_rules! of_rows {
        ($size:literal, $bf16:literal) => {
            match rows {
                1 => side_by_side_as::<L, $size, $bf16, 1>(lanes, panels, runs),
                _ => side_by_side_as::<L, $size, $bf16, FEW>(lanes, panels, runs),
            }
        };
    }
    match format {
        Format::F32 => of_rows!(64, false),
        Format::F16 => of_rows!(32, false),
        _ => of_rows!(32, true),
    }
}

fn side_by_side_as<L: Lanes, const SIZE: usize, const BF16: bool, const ROWS: usize>(
    lanes: L,
    panels: [&[u8]; STREAMS],
    runs: &[Run],
) -> [[Sums; FEW]; STREAMS] {
    let inputs = panels[0].len() / SIZE;
    lanes.enable(
        #[inline(always)]
        || {
            let mut tile = [[[lanes.splat(0.0); 2]; ROWS]; STREAMS];
            for (first, runs) in (0..inputs).step_by(RUN).zip(runs.as_chunks::<ROWS>().0) {
                let (length, mut parts) = (RUN.min(inputs - first), [&[][..]; STREAMS]);
                for stream in 0..streams(ROWS) {
                    parts[stream] = &panels[stream].as_chunks::<SIZE>().0[first..][..length];
                }
                for input in 0..length {
                    for stream in 0..streams(ROWS) {
                        let weights = load::<L, SIZE, BF16>(lanes, &parts[stream][input]);
                        for row in 0..ROWS {
                            let (value, sums) =
                                (lanes.splat(runs[row][input]), &mut tile[stream][row]);
                            for part in 0..L::PARTS {
                                sums[part] = lanes.mul_add(weights[part], value, sums[part]);
                            }
                        }
                    }
                }
            }
            let mut sums = [[Sums::default(); FEW]; STREAMS];
            for stream in 0..streams(ROWS) {
                for row in 0..ROWS {
                    for part in 0..L::PARTS {
                        lanes.store(tile[stream][row][part], &mut sums[stream][row].0, part);
                    }
                }
            }
            sums
        },
    )
}
