//! The kernel for quantised weights. The activations are rounded to 8 bits in blocks of 32.
//!
//! Every format is read as groups of unsigned integers `q` that stand for `scale · q + least`. A group
//! is unpacked into registers once, and then multiplied with all rows.

#![expect(clippy::needless_range_loop, reason = "loops of constant length become registers")]

use super::PANEL;
use super::lanes::{Lanes, Sums};
use crate::Format;

/// The inputs of a [`Block`].
pub(super) const BLOCK: usize = 32;
/// How many bytes ahead the weights are prefetched.
const AHEAD: usize = 2048;
/// The lowest bit of each byte of a word.
const BYTES: u32 = 0x0101_0101;

/// Consecutive activations of one row, as multiples of a scale.
#[derive(Clone, Copy, Default)]
pub(super) struct Block {
    values: [[i8; 4]; 8],
    scale: f32,
    /// The sums of all values, of the first half and of the second half.
    sums: [f32; 3],
}

impl Block {
    #[inline(always)]
    pub(super) fn new(numbers: &[f32; BLOCK]) -> Self {
        // As an integer, NaN is the largest number, so it reaches the scale.
        let mut largest = 0;
        for number in numbers {
            largest = largest.max(number.abs().to_bits());
        }
        let largest = f32::from_bits(largest);
        let inverse = if largest > 1e-30 { 127.0 / largest } else { 0.0 };
        let (mut values, mut sums) = ([0; BLOCK], [0; 2]);
        for at in 0..BLOCK {
            // Adding 1.5 · 2²³ rounds to an integer, and leaves it in the lowest bits.
            values[at] = (numbers[at] * inverse + 12_582_912.0).to_bits() as i8;
        }
        for at in 0..BLOCK {
            sums[at / 16] += i16::from(values[at]);
        }
        let sums = [f32::from(sums[0] + sums[1]), f32::from(sums[0]), f32::from(sums[1])];
        Self { values: bytemuck::cast(values), scale: largest / 127.0, sums }
    }
}

/// Adds the product of a part of a panel to the sums of some rows. `blocks` has the first block of
/// each row, then the second of each, and so on.
pub(super) fn add<L: Lanes>(
    lanes: L,
    format: Format,
    weights: &[u8],
    blocks: &[Block],
    sums: &mut [Sums],
) {
    macro_rules! compile_for {
        ($($format:ident),*) => {
            match format {
                $(Format::$format => lanes.enable(
                    #[inline(always)]
                    || add_as(lanes, Format::$format, weights, blocks, sums),
                ),)*
                Format::F32 | Format::F16 | Format::Bf16 => unreachable!("{format} is not quantised"),
            }
        };
    }
    compile_for!(Q8_0, Q4_0, Q4_1, Q5_0, Q5_1, Q4_K, Q5_K, Q6_K);
}

#[inline(always)]
fn add_as<L: Lanes>(
    lanes: L,
    format: Format,
    weights: &[u8],
    mut blocks: &[Block],
    sums: &mut [Sums],
) {
    let (numbers, size) = format.block();
    for bytes in weights.chunks_exact(size * PANEL) {
        // Written out, so that all offsets and shifts are constants.
        macro_rules! groups {
            ($($group:literal)*) => {$(
                if $group < numbers / BLOCK {
                    let rows;
                    (rows, blocks) = blocks.split_at(sums.len());
                    add_group(lanes, format, bytes, $group, rows, sums);
                }
            )*};
        }
        groups!(0 1 2 3 4 5 6 7);
    }
}

/// Multiplies 32 weights of each output with one block of each row.
#[inline(always)]
fn add_group<L: Lanes>(
    lanes: L,
    format: Format,
    bytes: &[u8],
    group: usize,
    rows: &[Block],
    sums: &mut [Sums],
) {
    let size = bytes.len() / (format.block().0 / BLOCK);
    for line in 0..size.div_ceil(64) {
        lanes.prefetch(bytes.as_ptr().wrapping_add(AHEAD + group * size + 64 * line));
    }
    for part in 0..L::PARTS {
        let weights = Weights { lanes, bytes, part };
        match format {
            Format::Q8_0 => weights.of_eight_bits().add(weights, 0, rows, sums),
            Format::Q4_K | Format::Q5_K => weights.large(format, group).add(weights, 0, rows, sums),
            Format::Q6_K => {
                weights.of_six_bits(group, 0).add(weights, 0, rows, sums);
                weights.of_six_bits(group, 1).add(weights, 1, rows, sums);
            }
            _ => weights.small(format).add(weights, 0, rows, sums),
        }
    }
}

/// `4·N` weights for each lane.
struct Group<L: Lanes, const N: usize> {
    words: [L::Words; N],
    bits: usize,
    scale: L::Floats,
    least: L::Floats,
}

impl<L: Lanes, const N: usize> Group<L, N> {
    /// Multiplies with a block of each row, or with one `half` of it if the group has only 16 weights.
    #[inline(always)]
    fn add(&self, weights: Weights<'_, L>, half: usize, rows: &[Block], sums: &mut [Sums]) {
        let lanes = weights.lanes;
        // Each row's integers are multiplied before the row above is scaled. That shortens the chains of
        // instructions that wait for each other.
        let mut next = lanes.dot(&self.words, self.bits, &rows[0].values[4 * half..]);
        let last = rows.len() - 1;
        for row in 0..last {
            let dot = next;
            next = lanes.dot(&self.words, self.bits, &rows[row + 1].values[4 * half..]);
            self.scale(weights, half, dot, &rows[row], &mut sums[row]);
        }
        self.scale(weights, half, next, &rows[last], &mut sums[last]);
    }

    #[inline(always)]
    fn scale(
        &self,
        weights: Weights<'_, L>,
        half: usize,
        dot: L::Words,
        row: &Block,
        sums: &mut Sums,
    ) {
        let Weights { lanes, part, .. } = weights;
        let offset =
            lanes.mul(self.least, lanes.splat(row.sums[if N == 8 { 0 } else { 1 + half }]));
        let product = lanes.mul_add(lanes.to_floats(dot), self.scale, offset);
        let sum = lanes.mul_add(product, lanes.splat(row.scale), lanes.load(&sums.0, part));
        lanes.store(sum, &mut sums.0, part);
    }
}

/// One block of weights for each lane. Offsets are those within a block of GGUF.
#[derive(Clone, Copy)]
struct Weights<'a, L> {
    lanes: L,
    bytes: &'a [u8],
    part: usize,
}

impl<L: Lanes> Weights<'_, L> {
    #[inline(always)]
    fn float(self, at: usize) -> L::Floats {
        self.lanes.f16s(&self.bytes[at * PANEL..], self.part)
    }

    #[inline(always)]
    fn word(self, at: usize) -> L::Words {
        self.lanes.words(&self.bytes[at * PANEL..], self.part)
    }

    /// The bits of a word that `mask` selects after a shift by `from`, moved up by `to`.
    #[inline(always)]
    fn bits(self, at: usize, from: usize, mask: u32, to: usize) -> L::Words {
        self.lanes.left(self.lanes.and(self.lanes.right(self.word(at), from), mask), to)
    }

    /// The same for the one byte at `at`, in a block whose words begin at multiples of 4.
    #[inline(always)]
    fn byte(self, at: usize, from: usize, mask: u32, to: usize) -> L::Words {
        self.bits(at / 4 * 4, at % 4 * 8 + from, mask, to)
    }

    #[inline(always)]
    fn times(self, values: L::Floats, factor: f32) -> L::Floats {
        self.lanes.mul(values, self.lanes.splat(factor))
    }

    #[inline(always)]
    fn of_eight_bits(self) -> Group<L, 8> {
        let (mut words, scale) = ([self.word(2); 8], self.float(0));
        for step in 0..8 {
            words[step] = self.lanes.xor(self.word(2 + 4 * step), 128 * BYTES);
        }
        Group { words, bits: 8, scale, least: self.times(scale, -128.0) }
    }

    /// `Q4_0`, `Q4_1`, `Q5_0` and `Q5_1`.
    #[inline(always)]
    fn small(self, format: Format) -> Group<L, 8> {
        let bits = if matches!(format, Format::Q5_0 | Format::Q5_1) { 5 } else { 4 };
        let (nibbles, scale) = (format.block().1 - 16, self.float(0));
        let mut words = [self.word(nibbles); 8];
        for step in 0..8 {
            words[step] = self.bits(nibbles + step % 4 * 4, step / 4 * 4, 15 * BYTES, 0);
            if bits == 5 {
                words[step] = self.lanes.or(words[step], self.bits(nibbles - 4, step, BYTES, 4));
            }
        }
        let least = match format {
            Format::Q4_0 => self.times(scale, -8.0),
            Format::Q5_0 => self.times(scale, -16.0),
            _ => self.float(2),
        };
        Group { words, bits, scale, least }
    }

    /// `Q4_K` and `Q5_K`.
    #[inline(always)]
    fn large(self, format: Format, group: usize) -> Group<L, 8> {
        let (lanes, bits) = (self.lanes, if format == Format::Q5_K { 5 } else { 4 });
        let nibbles = format.block().1 - 128 + group / 2 * 32;
        let mut words = [self.word(nibbles); 8];
        for step in 0..8 {
            words[step] = self.bits(nibbles + 4 * step, group % 2 * 4, 15 * BYTES, 0);
            if bits == 5 {
                words[step] = lanes.or(words[step], self.bits(16 + 4 * step, group, BYTES, 4));
            }
        }
        let (scale, least) = if group < 4 {
            (self.byte(4 + group, 0, 63, 0), self.byte(8 + group, 0, 63, 0))
        } else {
            (
                lanes.or(self.byte(8 + group, 0, 15, 0), self.byte(group, 6, 3, 4)),
                lanes.or(self.byte(8 + group, 4, 15, 0), self.byte(4 + group, 6, 3, 4)),
            )
        };
        let scale = lanes.mul(self.float(0), lanes.to_floats(scale));
        let least = lanes.mul(self.times(self.float(2), -1.0), lanes.to_floats(least));
        Group { words, bits, scale, least }
    }

    #[inline(always)]
    fn of_six_bits(self, group: usize, half: usize) -> Group<L, 4> {
        let (lanes, mut words) = (self.lanes, [self.word(0); 4]);
        for step in 0..4 {
            let at = 16 * half + 4 * step;
            let low =
                self.bits(group / 4 * 64 + group % 2 * 32 + at, group % 4 / 2 * 4, 15 * BYTES, 0);
            let high = self.bits(128 + group / 4 * 32 + at, group % 4 * 2, 3 * BYTES, 4);
            words[step] = lanes.or(low, high);
        }
        let scale = lanes.right(self.byte(192 + 2 * group + half, 0, 255, 24), 24);
        let scale = lanes.mul(self.float(208), lanes.to_floats(scale));
        Group { words, bits: 6, scale, least: self.times(scale, -32.0) }
    }
}
