//! The matmul kernel for f32, f16 and bf16 weights: one fused multiply-add per input, in order.
//! Weights come in *panels* of 16 outputs, one per SIMD lane. A *tile* is a group of activation
//! rows whose sums are held in registers together.

#![expect(clippy::needless_range_loop, reason = "unrolled loops keep the arrays in registers")]

use super::lanes::{PanelSums, SimdLanes};
use crate::WeightFormat;

/// Inputs per [`RowSegment`], chosen so that their weights stay in the L1 cache while all rows use
/// them.
pub(super) const SEGMENT_LEN: usize = 128;

/// Limits on the panels and rows that [`multiply_streamed`] handles at once.
const MAX_STREAMS: usize = 4;
const MAX_STREAMED_ROWS: usize = 2;

/// Consecutive activations of one row.
pub(super) type RowSegment = [f32; SEGMENT_LEN];

/// Multiplies a slice of a panel with some rows and adds the result to `sums`. `segments` holds the
/// first segment of every row, then the second of every row, and so on.
pub(super) fn accumulate<L: SimdLanes>(
    lanes: L,
    format: WeightFormat,
    weights: &[u8],
    segments: &[RowSegment],
    sums: &mut [PanelSums],
) {
    // The constants are `BYTES_PER_INPUT` and `BF16`.
    match format {
        WeightFormat::F32 => accumulate_format::<L, 64, false>(lanes, weights, segments, sums),
        WeightFormat::F16 => accumulate_format::<L, 32, false>(lanes, weights, segments, sums),
        _ => accumulate_format::<L, 32, true>(lanes, weights, segments, sums),
    }
}

/// Implements `accumulate` for one weight format. `BYTES_PER_INPUT` is the size of one input's 16
/// weights: 64 for f32, and 32 for f16 and bf16.
fn accumulate_format<L: SimdLanes, const BYTES_PER_INPUT: usize, const BF16: bool>(
    lanes: L,
    weights: &[u8],
    segments: &[RowSegment],
    sums: &mut [PanelSums],
) {
    let rows = sums.len();
    // Spread the prefetching of the next weights over all tiles, to keep the memory bus busy.
    let prefetch_stride = BYTES_PER_INPUT.div_ceil(rows.div_ceil(L::ROWS));

    lanes.with_target_features(
        #[inline(always)]
        || {
            for (weights, segments) in weights
                .as_chunks::<BYTES_PER_INPUT>()
                .0
                .chunks(SEGMENT_LEN)
                .zip(segments.chunks(rows))
            {
                let prefetch_address =
                    weights.as_ptr().cast::<u8>().wrapping_add(SEGMENT_LEN * BYTES_PER_INPUT);
                let mut kernel = TileKernel::<L, BYTES_PER_INPUT, BF16> {
                    lanes,
                    weights,
                    prefetch_address,
                    prefetch_stride,
                };
                let mut row = 0;
                while row < rows {
                    let segments = &segments[row..];
                    let sums = &mut sums[row..];
                    row += match rows - row {
                        12.. if L::ROWS == 12 => kernel.accumulate::<12>(segments, sums),
                        8.. if L::ROWS == 12 => kernel.accumulate::<8>(segments, sums),
                        1 => kernel.accumulate::<1>(segments, sums),
                        2 => kernel.accumulate::<2>(segments, sums),
                        3 => kernel.accumulate::<3>(segments, sums),
                        // Avoid leaving a tile of fewer than four rows, which would be
                        // latency-bound.
                        4 | 7 | 8 => kernel.accumulate::<4>(segments, sums),
                        5 | 9 => kernel.accumulate::<5>(segments, sums),
                        _ => kernel.accumulate::<6>(segments, sums),
                    };
                }
            }
        },
    );
}

/// Multiplies one segment's weights with tiles of rows.
struct TileKernel<'a, L, const BYTES_PER_INPUT: usize, const BF16: bool> {
    lanes: L,
    weights: &'a [[u8; BYTES_PER_INPUT]],
    /// The next address to prefetch. Advances by `prefetch_stride` bytes per input.
    prefetch_address: *const u8,
    prefetch_stride: usize,
}

impl<L: SimdLanes, const BYTES_PER_INPUT: usize, const BF16: bool>
    TileKernel<'_, L, BYTES_PER_INPUT, BF16>
{
    /// Computes the first `ROWS` rows in registers, and returns that number.
    #[inline(always)]
    fn accumulate<const ROWS: usize>(
        &mut self,
        segments: &[RowSegment],
        sums: &mut [PanelSums],
    ) -> usize {
        let lanes = self.lanes;
        let segments = &segments[..ROWS];
        let sums = &mut sums[..ROWS];
        // A row's sums span `L::PARTS` SIMD registers, which is at most 2.
        let mut tile = [[lanes.splat(0.0); 2]; ROWS];
        for row in 0..ROWS {
            for part in 0..L::PARTS {
                tile[row][part] = lanes.load(&sums[row].0, part);
            }
        }

        for (input, bytes) in (0..SEGMENT_LEN).zip(self.weights) {
            lanes.prefetch(self.prefetch_address);
            self.prefetch_address = self.prefetch_address.wrapping_add(self.prefetch_stride);
            let weights = load_weights::<L, BYTES_PER_INPUT, BF16>(lanes, bytes);
            for row in 0..ROWS {
                let value = lanes.splat(segments[row][input]);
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
fn load_weights<L: SimdLanes, const BYTES_PER_INPUT: usize, const BF16: bool>(
    lanes: L,
    bytes: &[u8; BYTES_PER_INPUT],
) -> [L::Floats; 2] {
    let mut weights = [lanes.splat(0.0); 2];
    for part in 0..L::PARTS {
        weights[part] = match (BYTES_PER_INPUT, BF16) {
            (64, _) => lanes.load_f32(bytes, part),
            (_, false) => lanes.load_f16(bytes, part),
            (_, true) => lanes.load_bf16(bytes, part),
        };
    }
    weights
}

/// Returns how many panels to read concurrently for `rows` rows: as many as the registers allow.
/// Each panel is one sequential memory stream. Small batches are memory-bound, and a core reads
/// four streams 1.5 times as fast as one.
pub(super) const fn stream_count(rows: usize) -> usize {
    if rows <= MAX_STREAMED_ROWS { MAX_STREAMS + 1 - rows } else { 1 }
}

/// Multiplies several whole panels with a few rows. Uses only the first [`stream_count`] panels.
pub(super) fn multiply_streamed<L: SimdLanes>(
    lanes: L,
    format: WeightFormat,
    panels: [&[u8]; MAX_STREAMS],
    segments: &[RowSegment],
    rows: usize,
) -> [[PanelSums; MAX_STREAMED_ROWS]; MAX_STREAMS] {
    // The constants are `BYTES_PER_INPUT`, `BF16` and `ROWS`.
    match (format, rows) {
        (WeightFormat::F32, 1) => {
            multiply_streamed_format::<L, 64, false, 1>(lanes, panels, segments)
        }
        (WeightFormat::F32, _) => {
            multiply_streamed_format::<L, 64, false, MAX_STREAMED_ROWS>(lanes, panels, segments)
        }
        (WeightFormat::F16, 1) => {
            multiply_streamed_format::<L, 32, false, 1>(lanes, panels, segments)
        }
        (WeightFormat::F16, _) => {
            multiply_streamed_format::<L, 32, false, MAX_STREAMED_ROWS>(lanes, panels, segments)
        }
        (_, 1) => multiply_streamed_format::<L, 32, true, 1>(lanes, panels, segments),
        _ => multiply_streamed_format::<L, 32, true, MAX_STREAMED_ROWS>(lanes, panels, segments),
    }
}

fn multiply_streamed_format<
    L: SimdLanes,
    const BYTES_PER_INPUT: usize,
    const BF16: bool,
    const ROWS: usize,
>(
    lanes: L,
    panels: [&[u8]; MAX_STREAMS],
    segments: &[RowSegment],
) -> [[PanelSums; MAX_STREAMED_ROWS]; MAX_STREAMS] {
    let inputs = panels[0].len() / BYTES_PER_INPUT;
    lanes.with_target_features(
        #[inline(always)]
        || {
            let mut tile = [[[lanes.splat(0.0); 2]; ROWS]; MAX_STREAMS];
            for (first_input, segments) in
                (0..inputs).step_by(SEGMENT_LEN).zip(segments.as_chunks::<ROWS>().0)
            {
                let length = SEGMENT_LEN.min(inputs - first_input);
                let mut stream_weights = [&[][..]; MAX_STREAMS];
                for stream in 0..stream_count(ROWS) {
                    stream_weights[stream] =
                        &panels[stream].as_chunks::<BYTES_PER_INPUT>().0[first_input..][..length];
                }

                for input in 0..length {
                    for stream in 0..stream_count(ROWS) {
                        let weights = load_weights::<L, BYTES_PER_INPUT, BF16>(
                            lanes,
                            &stream_weights[stream][input],
                        );
                        for row in 0..ROWS {
                            let value = lanes.splat(segments[row][input]);
                            let sums = &mut tile[stream][row];
                            for part in 0..L::PARTS {
                                sums[part] = lanes.mul_add(weights[part], value, sums[part]);
                            }
                        }
                    }
                }
            }

            let mut sums = [[PanelSums::default(); MAX_STREAMED_ROWS]; MAX_STREAMS];
            for stream in 0..stream_count(ROWS) {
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
