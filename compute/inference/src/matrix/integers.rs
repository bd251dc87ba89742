//! The matmul kernel for quantised weights. Activations are quantised to 8 bits in blocks of 32.
//! Weights come in *panels* of 16 outputs, one per SIMD lane.
//!
//! Every format is read as groups of unsigned integers `q` that represent `scale · q + min`. A
//! group is unpacked into registers once and then multiplied with all rows.

#![expect(clippy::needless_range_loop, reason = "loops of constant length become registers")]

use super::PANEL_WIDTH;
use super::lanes::{PanelSums, SimdLanes};
use crate::WeightFormat;

/// Inputs per [`ActivationBlock`].
pub(super) const BLOCK_LEN: usize = 32;
/// How many bytes ahead the weights are prefetched.
const PREFETCH_DISTANCE: usize = 2048;
/// The lowest bit of each byte of a word. Multiplying by this repeats a mask in all four bytes.
const BYTE_LOW_BITS: u32 = 0x0101_0101;

/// Consecutive activations of one row, as multiples of a scale.
#[derive(Clone, Copy, Default)]
pub(super) struct ActivationBlock {
    values: [[i8; 4]; 8],
    scale: f32,
    /// The sums of all values, of the first half and of the second half.
    sums: [f32; 3],
}

impl ActivationBlock {
    #[inline(always)]
    pub(super) fn new(activations: &[f32; BLOCK_LEN]) -> Self {
        // Comparing bit patterns makes NaN the maximum, so that it propagates to the scale.
        let mut max_abs = 0;
        for activation in activations {
            max_abs = max_abs.max(activation.abs().to_bits());
        }
        let max_abs = f32::from_bits(max_abs);
        let inverse_scale = if max_abs > 1e-30 { 127.0 / max_abs } else { 0.0 };

        let mut values = [0; BLOCK_LEN];
        let mut sums = [0; 2];
        for index in 0..BLOCK_LEN {
            // Adding 1.5 · 2²³ rounds to an integer, and leaves it in the lowest bits.
            values[index] = (activations[index] * inverse_scale + 12_582_912.0).to_bits() as i8;
        }

        for index in 0..BLOCK_LEN {
            sums[index / 16] += i16::from(values[index]);
        }
        let sums = [f32::from(sums[0] + sums[1]), f32::from(sums[0]), f32::from(sums[1])];
        Self { values: bytemuck::cast(values), scale: max_abs / 127.0, sums }
    }
}

/// Multiplies a slice of a panel with some rows and adds the result to `sums`. `blocks` holds the
/// first block of every row, then the second of every row, and so on.
pub(super) fn accumulate<L: SimdLanes>(
    lanes: L,
    format: WeightFormat,
    weights: &[u8],
    blocks: &[ActivationBlock],
    sums: &mut [PanelSums],
) {
    macro_rules! compile_for {
        ($($format:ident),*) => {
            match format {
                $(WeightFormat::$format => lanes.with_target_features(
                    #[inline(always)]
                    || accumulate_format(lanes, WeightFormat::$format, weights, blocks, sums),
                ),)*
                WeightFormat::F32 | WeightFormat::F16 | WeightFormat::Bf16 => {
                    unreachable!("{format} is not quantised")
                }
            }
        };
    }
    compile_for!(Q8_0, Q4_0, Q4_1, Q5_0, Q5_1, Q4_K, Q5_K, Q6_K);
}

#[inline(always)]
fn accumulate_format<L: SimdLanes>(
    lanes: L,
    format: WeightFormat,
    weights: &[u8],
    mut blocks: &[ActivationBlock],
    sums: &mut [PanelSums],
) {
    let (block_len, block_bytes) = format.block_layout();
    for bytes in weights.chunks_exact(block_bytes * PANEL_WIDTH) {
        // Unroll the loop so that all offsets and shifts are constants.
        macro_rules! groups {
            ($($group:literal)*) => {$(
                if $group < block_len / BLOCK_LEN {
                    let rows;
                    (rows, blocks) = blocks.split_at(sums.len());
                    accumulate_group(lanes, format, bytes, $group, rows, sums);
                }
            )*};
        }
        groups!(0 1 2 3 4 5 6 7);
    }
}

/// Multiplies 32 weights of each output with one block of each row.
#[inline(always)]
fn accumulate_group<L: SimdLanes>(
    lanes: L,
    format: WeightFormat,
    bytes: &[u8],
    group: usize,
    rows: &[ActivationBlock],
    sums: &mut [PanelSums],
) {
    let group_bytes = bytes.len() / (format.block_layout().0 / BLOCK_LEN);
    for cache_line in 0..group_bytes.div_ceil(64) {
        lanes.prefetch(
            bytes.as_ptr().wrapping_add(PREFETCH_DISTANCE + group * group_bytes + 64 * cache_line),
        );
    }

    for part in 0..L::PARTS {
        let weights = WeightBlock { lanes, bytes, part };
        match format {
            WeightFormat::Q8_0 => weights.unpack_q8().accumulate(weights, 0, rows, sums),
            WeightFormat::Q4_K | WeightFormat::Q5_K => {
                weights.unpack_q4_q5_k(format, group).accumulate(weights, 0, rows, sums)
            }
            WeightFormat::Q6_K => {
                weights.unpack_q6_k(group, 0).accumulate(weights, 0, rows, sums);
                weights.unpack_q6_k(group, 1).accumulate(weights, 1, rows, sums);
            }
            _ => weights.unpack_q4_q5(format).accumulate(weights, 0, rows, sums),
        }
    }
}

/// `4·N` weights for each lane.
struct WeightGroup<L: SimdLanes, const N: usize> {
    words: [L::Words; N],
    /// Bits per weight.
    bits: usize,
    scale: L::Floats,
    min: L::Floats,
}

impl<L: SimdLanes, const N: usize> WeightGroup<L, N> {
    /// Multiplies the group with one activation block of each row. A group of only 16 weights uses
    /// the first or second `half` (0 or 1) of each block. A group of 32 passes 0.
    #[inline(always)]
    fn accumulate(
        &self,
        weights: WeightBlock<'_, L>,
        half: usize,
        rows: &[ActivationBlock],
        sums: &mut [PanelSums],
    ) {
        let lanes = weights.lanes;
        // Compute each row's integer dot product before scaling the previous row, to shorten
        // instruction dependency chains.
        let mut next_dot = lanes.dot(&self.words, self.bits, &rows[0].values[4 * half..]);
        let last = rows.len() - 1;
        for row in 0..last {
            let dot = next_dot;
            next_dot = lanes.dot(&self.words, self.bits, &rows[row + 1].values[4 * half..]);
            self.add_scaled(weights, half, dot, &rows[row], &mut sums[row]);
        }
        self.add_scaled(weights, half, next_dot, &rows[last], &mut sums[last]);
    }

    #[inline(always)]
    fn add_scaled(
        &self,
        weights: WeightBlock<'_, L>,
        half: usize,
        dot: L::Words,
        row: &ActivationBlock,
        sums: &mut PanelSums,
    ) {
        let WeightBlock { lanes, part, .. } = weights;
        // Every weight includes `min`, which therefore contributes `min` times the sum of the
        // activations. `N == 8` is a whole block.
        let offset = lanes.mul(self.min, lanes.splat(row.sums[if N == 8 { 0 } else { 1 + half }]));
        let product = lanes.mul_add(lanes.to_floats(dot), self.scale, offset);
        let sum = lanes.mul_add(product, lanes.splat(row.scale), lanes.load(&sums.0, part));
        lanes.store(sum, &mut sums.0, part);
    }
}

/// A block of weights for each lane. Offsets are relative to the start of a GGUF block.
#[derive(Clone, Copy)]
struct WeightBlock<'a, L> {
    lanes: L,
    bytes: &'a [u8],
    /// Which register-sized part of the panel's 16 lanes to read.
    part: usize,
}

impl<L: SimdLanes> WeightBlock<'_, L> {
    #[inline(always)]
    fn load_f16(self, offset: usize) -> L::Floats {
        self.lanes.load_f16(&self.bytes[offset * PANEL_WIDTH..], self.part)
    }

    #[inline(always)]
    fn load_word(self, offset: usize) -> L::Words {
        self.lanes.load_words(&self.bytes[offset * PANEL_WIDTH..], self.part)
    }

    /// Returns `((word >> right_shift) & mask) << left_shift` for the word at `offset`.
    #[inline(always)]
    fn extract_bits(
        self,
        offset: usize,
        right_shift: usize,
        mask: u32,
        left_shift: usize,
    ) -> L::Words {
        self.lanes.shift_left(
            self.lanes.and(self.lanes.shift_right(self.load_word(offset), right_shift), mask),
            left_shift,
        )
    }

    /// Like `extract_bits`, for the single byte at `offset`. The block's words must be 4-byte
    /// aligned.
    #[inline(always)]
    fn extract_byte_bits(
        self,
        offset: usize,
        right_shift: usize,
        mask: u32,
        left_shift: usize,
    ) -> L::Words {
        self.extract_bits(offset / 4 * 4, offset % 4 * 8 + right_shift, mask, left_shift)
    }

    #[inline(always)]
    fn mul_scalar(self, values: L::Floats, factor: f32) -> L::Floats {
        self.lanes.mul(values, self.lanes.splat(factor))
    }

    #[inline(always)]
    fn unpack_q8(self) -> WeightGroup<L, 8> {
        let mut words = [self.load_word(2); 8];
        let scale = self.load_f16(0);
        // Flipping the sign bit adds 128 to make each weight unsigned. `min` subtracts it again.
        for step in 0..8 {
            words[step] = self.lanes.xor(self.load_word(2 + 4 * step), 128 * BYTE_LOW_BITS);
        }
        WeightGroup { words, bits: 8, scale, min: self.mul_scalar(scale, -128.0) }
    }

    /// Unpacks `Q4_0`, `Q4_1`, `Q5_0` or `Q5_1`.
    #[inline(always)]
    fn unpack_q4_q5(self, format: WeightFormat) -> WeightGroup<L, 8> {
        let bits = if matches!(format, WeightFormat::Q5_0 | WeightFormat::Q5_1) { 5 } else { 4 };
        let (nibbles_offset, scale) = (format.block_layout().1 - 16, self.load_f16(0));
        let mut words = [self.load_word(nibbles_offset); 8];
        for step in 0..8 {
            words[step] = self.extract_bits(
                nibbles_offset + step % 4 * 4,
                step / 4 * 4,
                15 * BYTE_LOW_BITS,
                0,
            );
            if bits == 5 {
                words[step] = self
                    .lanes
                    .or(words[step], self.extract_bits(nibbles_offset - 4, step, BYTE_LOW_BITS, 4));
            }
        }

        let min = match format {
            WeightFormat::Q4_0 => self.mul_scalar(scale, -8.0),
            WeightFormat::Q5_0 => self.mul_scalar(scale, -16.0),
            _ => self.load_f16(2),
        };
        WeightGroup { words, bits, scale, min }
    }

    /// Unpacks a group of `Q4_K` or `Q5_K`.
    #[inline(always)]
    fn unpack_q4_q5_k(self, format: WeightFormat, group: usize) -> WeightGroup<L, 8> {
        let lanes = self.lanes;
        let bits = if format == WeightFormat::Q5_K { 5 } else { 4 };
        let nibbles_offset = format.block_layout().1 - 128 + group / 2 * 32;
        let mut words = [self.load_word(nibbles_offset); 8];
        for step in 0..8 {
            words[step] =
                self.extract_bits(nibbles_offset + 4 * step, group % 2 * 4, 15 * BYTE_LOW_BITS, 0);
            if bits == 5 {
                words[step] = lanes
                    .or(words[step], self.extract_bits(16 + 4 * step, group, BYTE_LOW_BITS, 4));
            }
        }

        // Bytes 4..16 pack a 6-bit scale and a 6-bit minimum per group. The last four groups keep
        // their top two bits in the bytes of the first four.
        let (scale, min) = if group < 4 {
            (
                self.extract_byte_bits(4 + group, 0, 63, 0),
                self.extract_byte_bits(8 + group, 0, 63, 0),
            )
        } else {
            (
                lanes.or(
                    self.extract_byte_bits(8 + group, 0, 15, 0),
                    self.extract_byte_bits(group, 6, 3, 4),
                ),
                lanes.or(
                    self.extract_byte_bits(8 + group, 4, 15, 0),
                    self.extract_byte_bits(4 + group, 6, 3, 4),
                ),
            )
        };
        let scale = lanes.mul(self.load_f16(0), lanes.to_floats(scale));
        let min = lanes.mul(self.mul_scalar(self.load_f16(2), -1.0), lanes.to_floats(min));
        WeightGroup { words, bits, scale, min }
    }

    /// Unpacks half a group of `Q6_K`. A block holds the low 4 bits from byte 0, the high 2 bits
    /// from byte 128, signed 8-bit scales from byte 192, and an f16 scale at byte 208.
    #[inline(always)]
    fn unpack_q6_k(self, group: usize, half: usize) -> WeightGroup<L, 4> {
        let lanes = self.lanes;
        let mut words = [self.load_word(0); 4];
        for step in 0..4 {
            let offset = 16 * half + 4 * step;
            let low = self.extract_bits(
                group / 4 * 64 + group % 2 * 32 + offset,
                group % 4 / 2 * 4,
                15 * BYTE_LOW_BITS,
                0,
            );
            let high = self.extract_bits(
                128 + group / 4 * 32 + offset,
                group % 4 * 2,
                3 * BYTE_LOW_BITS,
                4,
            );
            words[step] = lanes.or(low, high);
        }

        // Shifting left and back by 24 bits sign-extends the scale.
        let scale =
            lanes.shift_right(self.extract_byte_bits(192 + 2 * group + half, 0, 255, 24), 24);
        let scale = lanes.mul(self.load_f16(208), lanes.to_floats(scale));
        WeightGroup { words, bits: 6, scale, min: self.mul_scalar(scale, -32.0) }
    }
}
