//! The number formats of weights, with the blocks of GGUF. All but three are *quantised*: a block of
//! numbers is stored as small integers with a common scale.

use std::fmt;

use half::{bf16, f16};

/// How the numbers of a matrix are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(non_camel_case_types, reason = "these are the names in GGUF")]
pub enum Format {
    /// Single precision.
    F32,
    /// Half precision.
    F16,
    /// The upper half of single precision.
    Bf16,
    /// 32 numbers of 8 bits with a scale.
    Q8_0,
    /// 32 numbers of 4 bits with a scale.
    Q4_0,
    /// 32 numbers of 4 bits with a scale and a least value.
    Q4_1,
    /// 32 numbers of 5 bits with a scale.
    Q5_0,
    /// 32 numbers of 5 bits with a scale and a least value.
    Q5_1,
    /// 256 numbers of 4 bits, with a scale and a least value for every 32.
    Q4_K,
    /// 256 numbers of 5 bits, with a scale and a least value for every 32.
    Q5_K,
    /// 256 numbers of 6 bits, with a scale for every 16.
    Q6_K,
}

impl Format {
    /// All formats.
    pub const ALL: [Self; 11] = [
        Self::F32,
        Self::F16,
        Self::Bf16,
        Self::Q8_0,
        Self::Q4_0,
        Self::Q4_1,
        Self::Q5_0,
        Self::Q5_1,
        Self::Q4_K,
        Self::Q5_K,
        Self::Q6_K,
    ];

    /// The name in stored models and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::F32 => "f32",
            Self::F16 => "f16",
            Self::Bf16 => "bf16",
            Self::Q8_0 => "q8_0",
            Self::Q4_0 => "q4_0",
            Self::Q4_1 => "q4_1",
            Self::Q5_0 => "q5_0",
            Self::Q5_1 => "q5_1",
            Self::Q4_K => "q4_k",
            Self::Q5_K => "q5_k",
            Self::Q6_K => "q6_k",
        }
    }

    /// The format with this name, in any case.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|format| format.name().eq_ignore_ascii_case(name))
    }

    /// Numbers and bytes of a block.
    pub const fn block(self) -> (usize, usize) {
        match self {
            Self::F32 => (1, 4),
            Self::F16 | Self::Bf16 => (1, 2),
            Self::Q8_0 => (32, 34),
            Self::Q4_0 => (32, 18),
            Self::Q4_1 => (32, 20),
            Self::Q5_0 => (32, 22),
            Self::Q5_1 => (32, 24),
            Self::Q4_K => (256, 144),
            Self::Q5_K => (256, 176),
            Self::Q6_K => (256, 210),
        }
    }

    /// Whether the numbers are small integers with scales.
    pub const fn is_quantised(self) -> bool {
        self.block().0 > 1
    }

    /// The numbers of whole blocks.
    pub fn decode(self, bytes: &[u8]) -> Vec<f32> {
        let (numbers, size) = self.block();
        let mut values = Vec::with_capacity(bytes.len() / size * numbers);
        let (blocks, pairs) = (bytes.chunks_exact(size), bytes.as_chunks().0.iter());
        match self {
            Self::F32 => values.extend(bytes.as_chunks().0.iter().map(|&b| f32::from_le_bytes(b))),
            Self::F16 => values.extend(pairs.map(|&b| f16::from_le_bytes(b).to_f32())),
            Self::Bf16 => values.extend(pairs.map(|&b| bf16::from_le_bytes(b).to_f32())),
            Self::Q8_0 => blocks.for_each(|block| {
                let scale = float(block, 0);
                values.extend(block[2..].iter().map(|&q| scale * f32::from(q.cast_signed())));
            }),
            Self::Q4_0 | Self::Q4_1 | Self::Q5_0 | Self::Q5_1 => {
                blocks.for_each(|block| self.small_block(block, &mut values));
            }
            Self::Q4_K | Self::Q5_K => blocks.for_each(|block| large_block(block, &mut values)),
            Self::Q6_K => blocks.for_each(|block| large_block_of_six_bits(block, &mut values)),
        }
        values
    }

    /// 32 numbers of 4 or 5 bits: a scale, perhaps the least value, perhaps the fifth bits, and the
    /// lower four bits.
    fn small_block(self, block: &[u8], values: &mut Vec<f32>) {
        let has_least = matches!(self, Self::Q4_1 | Self::Q5_1);
        let has_fifth = matches!(self, Self::Q5_0 | Self::Q5_1);
        let scale = float(block, 0);
        let (rest, least) = if has_least { (4, float(block, 2)) } else { (2, 0.0) };
        let (fifths, nibbles) = block[rest..].split_at(if has_fifth { 4 } else { 0 });
        let fifths = fifths.iter().rev().fold(0u32, |bits, &byte| bits << 8 | u32::from(byte));
        let middle = match (has_least, has_fifth) {
            (true, _) => 0.0,
            (false, false) => 8.0,
            (false, true) => 16.0,
        };
        values.extend(halves(nibbles).enumerate().map(|(at, low)| {
            let number = low | ((fifths >> at & 1) as u8) << 4;
            scale * (f32::from(number) - middle) + least
        }));
    }

    /// Rounds numbers to whole blocks, to the same values as ggml's reference.
    ///
    /// # Errors
    /// If the format can only be read, the last block is incomplete, or a number does not fit.
    pub fn encode(self, values: &[f32]) -> Result<Vec<u8>, EncodeError> {
        let (numbers, size) = self.block();
        if !values.len().is_multiple_of(numbers) {
            let count = values.len();
            return Err(EncodeError::PartialBlock { format: self, block_size: numbers, count });
        }
        let limit = match self {
            Self::F32 => f32::MAX,
            Self::Bf16 => bf16::MAX.to_f32(),
            Self::F16 => f16::MAX.to_f32(),
            Self::Q8_0 => 127.0 * f16::MAX.to_f32(),
            Self::Q4_0 => 8.0 * f16::MAX.to_f32(),
            _ => return Err(EncodeError::ReadOnlyFormat { format: self }),
        };
        if let Some(value) = values.iter().find(|value| value.is_nan() || value.abs() > limit) {
            return Err(EncodeError::WeightOutOfRange { format: self, value: *value, limit });
        }
        let mut bytes = Vec::with_capacity(values.len() / numbers * size);
        let (each, blocks) = (values.iter(), values.as_chunks().0.iter());
        match self {
            Self::F32 => bytes.extend(each.flat_map(|value| value.to_le_bytes())),
            Self::F16 => bytes.extend(each.flat_map(|&value| f16::from_f32(value).to_le_bytes())),
            Self::Bf16 => bytes.extend(each.flat_map(|&value| bf16::from_f32(value).to_le_bytes())),
            Self::Q8_0 => blocks.for_each(|block| {
                let inverse = push_scale(extreme(block).abs() / 127.0, &mut bytes);
                bytes.extend(block.map(|value| ((value * inverse).round() as i8).cast_unsigned()));
            }),
            _ => blocks.for_each(|block| {
                let inverse = push_scale(extreme(block) / -8.0, &mut bytes);
                let nibbles = block.map(|value| ((value * inverse + 8.5) as u8).min(15));
                bytes.extend((0..16).map(|at| nibbles[at] | nibbles[at + 16] << 4));
            }),
        }
        Ok(bytes)
    }
}

impl fmt::Display for Format {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.name())
    }
}

/// The first of the numbers that are farthest from zero.
fn extreme(block: &[f32; 32]) -> f32 {
    block.iter().fold(0.0, |best, &value| if value.abs() > best.abs() { value } else { best })
}

/// Writes a block's scale, and returns what its numbers are multiplied with.
fn push_scale(scale: f32, bytes: &mut Vec<u8>) -> f32 {
    bytes.extend(f16::from_f32(scale).to_le_bytes());
    if scale == 0.0 { 0.0 } else { 1.0 / scale }
}

/// The 16-bit number at a place.
fn float(bytes: &[u8], at: usize) -> f32 {
    f16::from_le_bytes([bytes[at], bytes[at + 1]]).to_f32()
}

/// The lower halves of all bytes, then the upper ones.
fn halves(bytes: &[u8]) -> impl Iterator<Item = u8> {
    bytes.iter().map(|byte| byte & 15).chain(bytes.iter().map(|byte| byte >> 4))
}

/// 256 numbers of 4 or 5 bits in groups of 32. Every group has a scale and a least value of 6 bits.
fn large_block(block: &[u8], values: &mut Vec<f32>) {
    let (scale, least) = (float(block, 0), float(block, 2));
    let (packed, rest) = block[4..].split_at(12);
    let (fifths, nibbles) = rest.split_at(rest.len() - 128);
    for (pair, nibbles) in nibbles.chunks_exact(32).enumerate() {
        for (at, low) in halves(nibbles).enumerate() {
            let group = 2 * pair + at / 32;
            let (of_scale, of_least) = match group {
                0..4 => (packed[group] & 63, packed[group + 4] & 63),
                _ => (
                    packed[group + 4] & 15 | packed[group - 4] >> 6 << 4,
                    packed[group + 4] >> 4 | packed[group] >> 6 << 4,
                ),
            };
            let fifth = fifths.get(at % 32).map_or(0, |bits| bits >> group & 1);
            let number = f32::from(low | fifth << 4);
            values.push(scale * f32::from(of_scale) * number - least * f32::from(of_least));
        }
    }
}

/// 256 numbers of 6 bits in groups of 16, each with a scale.
fn large_block_of_six_bits(block: &[u8], values: &mut Vec<f32>) {
    let (low, rest) = block.split_at(128);
    let (high, rest) = rest.split_at(64);
    let scale = float(rest, 16);
    values.extend((0..256).map(|at| {
        let (half, within) = (at / 128, at % 128);
        let low = low[64 * half + within % 64] >> (4 * (within / 64)) & 15;
        let high = high[32 * half + within % 32] >> (2 * (within / 32)) & 3;
        let number = f32::from(low | high << 4) - 32.0;
        scale * f32::from(rest[at / 16].cast_signed()) * number
    }));
}

/// Weights cannot be encoded in a format.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum EncodeError {
    /// The weights do not fill a whole number of blocks.
    #[error("{format} needs a multiple of {block_size} numbers, found {count}")]
    PartialBlock {
        /// The target format.
        format: Format,
        /// The number of weights in a block.
        block_size: usize,
        /// The number of weights given.
        count: usize,
    },
    /// The format has no encoder.
    #[error("{format} can only be read: use f32, f16, bf16, q8_0 or q4_0")]
    ReadOnlyFormat {
        /// The target format.
        format: Format,
    },
    /// A weight is NaN or too large for the format.
    #[error("the weight {value:e} does not fit {format}, which ends at {limit:e}")]
    WeightOutOfRange {
        /// The target format.
        format: Format,
        /// The weight.
        value: f32,
        /// The largest magnitude that the format holds.
        limit: f32,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The numbers are those of the Python package `gguf`.
    #[test]
    fn every_format_gives_the_numbers_of_its_authors() {
        // The places of 16-bit numbers in a block, the sum of all numbers times their place, and the last number.
        let cases: [(Format, &[usize], f64, f32); 9] = [
            (Format::F16, &[0], 3.5, 1.5),
            (Format::Q4_0, &[0], -1088.5, -10.5),
            (Format::Q4_1, &[0, 2], 22_879.0, 16.5),
            (Format::Q5_0, &[0], -275.5, 6.0),
            (Format::Q5_1, &[0, 2], 41_128.0, 45.0),
            (Format::Q8_0, &[0], -12_464.0, -105.0),
            (Format::Q4_K, &[0, 2], 43_063_856.0, 624.0),
            (Format::Q5_K, &[0, 2], 60_978_744.0, 381.0),
            (Format::Q6_K, &[208], 1_928_822.0, -2400.0),
        ];
        for (format, floats, sum, last) in cases {
            let (_, size) = format.block();
            let mut bytes: Vec<u8> = (0..2 * size).map(|at| (at * 37 + 11) as u8).collect();
            for (block, value) in bytes.chunks_exact_mut(size).zip([0.5, 1.5]) {
                for &at in floats {
                    block[at..at + 2].copy_from_slice(&f16::from_f32(value).to_le_bytes());
                }
            }
            let values = format.decode(&bytes);
            let found: f64 =
                values.iter().zip(1..).map(|(&v, at)| f64::from(v) * f64::from(at)).sum();
            assert_eq!((found, values.last().copied()), (sum, Some(last)), "{format}");
        }
    }
}
