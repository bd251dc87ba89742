//! Weight formats, using GGUF's block layouts. All but the three float formats are quantised: a
//! block of weights is stored as small integers with a shared scale.

use std::fmt;

use half::{bf16, f16};

/// The storage format of a weight matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(non_camel_case_types, reason = "these are the names in GGUF")]
pub enum WeightFormat {
    /// Single precision.
    F32,
    /// Half precision.
    F16,
    /// bfloat16: the upper 16 bits of an `f32`.
    Bf16,
    /// Blocks of 32 8-bit weights with a scale.
    Q8_0,
    /// Blocks of 32 4-bit weights with a scale.
    Q4_0,
    /// Blocks of 32 4-bit weights with a scale and a minimum.
    Q4_1,
    /// Blocks of 32 5-bit weights with a scale.
    Q5_0,
    /// Blocks of 32 5-bit weights with a scale and a minimum.
    Q5_1,
    /// Blocks of 256 4-bit weights, with a scale and a minimum per 32 weights.
    Q4_K,
    /// Blocks of 256 5-bit weights, with a scale and a minimum per 32 weights.
    Q5_K,
    /// Blocks of 256 6-bit weights, with a scale per 16 weights.
    Q6_K,
}

impl WeightFormat {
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

    /// Returns the name used in stored models and on the command line.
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

    /// Looks up a format by name, ignoring case.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|format| format.name().eq_ignore_ascii_case(name))
    }

    /// Returns `(weights per block, bytes per block)`.
    pub const fn block_layout(self) -> (usize, usize) {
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

    /// Returns whether weights are stored as scaled integers.
    pub const fn is_quantised(self) -> bool {
        self.block_layout().0 > 1
    }

    /// Decodes all complete blocks in `bytes`.
    pub fn decode(self, bytes: &[u8]) -> Vec<f32> {
        let (block_len, block_bytes) = self.block_layout();
        let mut values = Vec::with_capacity(bytes.len() / block_bytes * block_len);
        let blocks = bytes.chunks_exact(block_bytes);
        let byte_pairs = bytes.as_chunks().0.iter();

        match self {
            Self::F32 => values.extend(bytes.as_chunks().0.iter().map(|&b| f32::from_le_bytes(b))),
            Self::F16 => values.extend(byte_pairs.map(|&b| f16::from_le_bytes(b).to_f32())),
            Self::Bf16 => values.extend(byte_pairs.map(|&b| bf16::from_le_bytes(b).to_f32())),
            Self::Q8_0 => blocks.for_each(|block| {
                let scale = read_f16(block, 0);
                values.extend(block[2..].iter().map(|&q| scale * f32::from(q.cast_signed())));
            }),
            Self::Q4_0 | Self::Q4_1 | Self::Q5_0 | Self::Q5_1 => {
                blocks.for_each(|block| self.decode_q4_q5_block(block, &mut values));
            }
            Self::Q4_K | Self::Q5_K => {
                blocks.for_each(|block| decode_q4_q5_k_block(block, &mut values))
            }
            Self::Q6_K => blocks.for_each(|block| decode_q6_k_block(block, &mut values)),
        }
        values
    }

    /// Decodes 32 weights of 4 or 5 bits. The block holds a scale, an optional minimum, optional
    /// high bits, and then the low nibbles.
    fn decode_q4_q5_block(self, block: &[u8], values: &mut Vec<f32>) {
        let has_min = matches!(self, Self::Q4_1 | Self::Q5_1);
        let has_high_bits = matches!(self, Self::Q5_0 | Self::Q5_1);

        let scale = read_f16(block, 0);
        let (header_bytes, min) = if has_min { (4, read_f16(block, 2)) } else { (2, 0.0) };
        let (high_bits, nibbles) =
            block[header_bytes..].split_at(if has_high_bits { 4 } else { 0 });
        let high_bits =
            high_bits.iter().rev().fold(0u32, |bits, &byte| bits << 8 | u32::from(byte));
        let zero_point = match (has_min, has_high_bits) {
            (true, _) => 0.0,
            (false, false) => 8.0,
            (false, true) => 16.0,
        };

        values.extend(unpack_nibbles(nibbles).enumerate().map(|(index, low)| {
            let quant = low | ((high_bits >> index & 1) as u8) << 4;
            scale * (f32::from(quant) - zero_point) + min
        }));
    }

    /// Encodes weights as blocks, rounding exactly like ggml's reference implementation.
    ///
    /// # Errors
    /// If the format is read-only, the last block is incomplete, or a weight is out of range.
    pub fn encode(self, values: &[f32]) -> Result<Vec<u8>, EncodeError> {
        let (block_len, block_bytes) = self.block_layout();
        if !values.len().is_multiple_of(block_len) {
            let count = values.len();
            return Err(EncodeError::PartialBlock { format: self, block_size: block_len, count });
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

        let mut bytes = Vec::with_capacity(values.len() / block_len * block_bytes);
        let elements = values.iter();
        let blocks = values.as_chunks().0.iter();
        match self {
            Self::F32 => bytes.extend(elements.flat_map(|value| value.to_le_bytes())),
            Self::F16 => {
                bytes.extend(elements.flat_map(|&value| f16::from_f32(value).to_le_bytes()))
            }
            Self::Bf16 => {
                bytes.extend(elements.flat_map(|&value| bf16::from_f32(value).to_le_bytes()))
            }
            Self::Q8_0 => blocks.for_each(|block| {
                let inverse_scale = push_scale(max_by_magnitude(block).abs() / 127.0, &mut bytes);
                bytes.extend(
                    block.map(|value| ((value * inverse_scale).round() as i8).cast_unsigned()),
                );
            }),
            // Q4_0 is the only encodable format left. The weight with the largest magnitude maps to
            // -8, and 8.5 is the zero point plus 0.5 for rounding.
            _ => blocks.for_each(|block| {
                let inverse_scale = push_scale(max_by_magnitude(block) / -8.0, &mut bytes);
                let nibbles = block.map(|value| ((value * inverse_scale + 8.5) as u8).min(15));
                bytes.extend((0..16).map(|index| nibbles[index] | nibbles[index + 16] << 4));
            }),
        }
        Ok(bytes)
    }
}

impl fmt::Display for WeightFormat {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.name())
    }
}

/// Returns the value with the largest magnitude, preferring the first on ties.
fn max_by_magnitude(block: &[f32; 32]) -> f32 {
    block.iter().fold(0.0, |best, &value| if value.abs() > best.abs() { value } else { best })
}

/// Appends a block's scale and returns its reciprocal, or 0 for a zero scale.
fn push_scale(scale: f32, bytes: &mut Vec<u8>) -> f32 {
    bytes.extend(f16::from_f32(scale).to_le_bytes());
    if scale == 0.0 { 0.0 } else { 1.0 / scale }
}

fn read_f16(bytes: &[u8], offset: usize) -> f32 {
    f16::from_le_bytes([bytes[offset], bytes[offset + 1]]).to_f32()
}

/// Yields the low nibbles of all bytes, then the high nibbles.
fn unpack_nibbles(bytes: &[u8]) -> impl Iterator<Item = u8> {
    bytes.iter().map(|byte| byte & 15).chain(bytes.iter().map(|byte| byte >> 4))
}

/// Decodes 256 weights of 4 or 5 bits. Each group of 32 has a 6-bit scale and a 6-bit minimum.
fn decode_q4_q5_k_block(block: &[u8], values: &mut Vec<f32>) {
    let scale = read_f16(block, 0);
    let min_scale = read_f16(block, 2);
    // Two f16 scales are followed by 12 bytes of group scales and minimums, the high bits (Q5_K
    // only) and 128 bytes of low nibbles.
    let (packed_scales, rest) = block[4..].split_at(12);
    let (high_bits, nibbles) = rest.split_at(rest.len() - 128);

    for (pair, nibbles) in nibbles.as_chunks::<32>().0.iter().enumerate() {
        for (index, low) in unpack_nibbles(nibbles).enumerate() {
            let group = 2 * pair + index / 32;
            let (group_scale, group_min) = match group {
                0..4 => (packed_scales[group] & 63, packed_scales[group + 4] & 63),
                _ => (
                    packed_scales[group + 4] & 15 | packed_scales[group - 4] >> 6 << 4,
                    packed_scales[group + 4] >> 4 | packed_scales[group] >> 6 << 4,
                ),
            };

            let high_bit = high_bits.get(index % 32).map_or(0, |bits| bits >> group & 1);
            let quant = f32::from(low | high_bit << 4);
            values.push(scale * f32::from(group_scale) * quant - min_scale * f32::from(group_min));
        }
    }
}

/// Decodes 256 6-bit weights. Each group of 16 has its own scale.
fn decode_q6_k_block(block: &[u8], values: &mut Vec<f32>) {
    // The block holds the low 4 bits of each weight, the high 2 bits, 16 group scales, and an f16
    // scale.
    let (low, rest) = block.split_at(128);
    let (high, rest) = rest.split_at(64);
    let scale = read_f16(rest, 16);

    values.extend((0..256).map(|index| {
        let half = index / 128;
        let index_in_half = index % 128;
        let low = low[64 * half + index_in_half % 64] >> (4 * (index_in_half / 64)) & 15;
        let high = high[32 * half + index_in_half % 32] >> (2 * (index_in_half / 32)) & 3;
        let quant = f32::from(low | high << 4) - 32.0;
        scale * f32::from(rest[index / 16].cast_signed()) * quant
    }));
}

/// Weights cannot be encoded in a format.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum EncodeError {
    /// The weights do not fill a whole number of blocks.
    #[error("{format} needs a multiple of {block_size} numbers, found {count}")]
    PartialBlock {
        /// The target format.
        format: WeightFormat,
        /// The number of weights in a block.
        block_size: usize,
        /// The number of weights given.
        count: usize,
    },
    /// The format has no encoder.
    #[error("{format} is read-only: use f32, f16, bf16, q8_0 or q4_0")]
    ReadOnlyFormat {
        /// The target format.
        format: WeightFormat,
    },
    /// A weight is NaN or too large for the format.
    #[error("the weight {value:e} does not fit {format}, whose maximum is {limit:e}")]
    WeightOutOfRange {
        /// The target format.
        format: WeightFormat,
        /// The weight.
        value: f32,
        /// The largest magnitude that the format holds.
        limit: f32,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from the Python package `gguf`.
    #[test]
    fn decoding_matches_the_gguf_reference() {
        // (format, offsets of a block's f16 fields, position-weighted sum of all values, last
        // value)
        let cases: [(WeightFormat, &[usize], f64, f32); 9] = [
            (WeightFormat::F16, &[0], 3.5, 1.5),
            (WeightFormat::Q4_0, &[0], -1088.5, -10.5),
            (WeightFormat::Q4_1, &[0, 2], 22_879.0, 16.5),
            (WeightFormat::Q5_0, &[0], -275.5, 6.0),
            (WeightFormat::Q5_1, &[0, 2], 41_128.0, 45.0),
            (WeightFormat::Q8_0, &[0], -12_464.0, -105.0),
            (WeightFormat::Q4_K, &[0, 2], 43_063_856.0, 624.0),
            (WeightFormat::Q5_K, &[0, 2], 60_978_744.0, 381.0),
            (WeightFormat::Q6_K, &[208], 1_928_822.0, -2400.0),
        ];

        for (format, f16_offsets, expected_sum, expected_last) in cases {
            let (_, block_bytes) = format.block_layout();
            let mut bytes: Vec<u8> =
                (0..2 * block_bytes).map(|index| (index * 37 + 11) as u8).collect();
            for (block, value) in bytes.chunks_exact_mut(block_bytes).zip([0.5, 1.5]) {
                for &offset in f16_offsets {
                    block[offset..offset + 2].copy_from_slice(&f16::from_f32(value).to_le_bytes());
                }
            }

            let values = format.decode(&bytes);
            let actual_sum: f64 =
                values.iter().zip(1..).map(|(&v, index)| f64::from(v) * f64::from(index)).sum();
            assert_eq!(
                (actual_sum, values.last().copied()),
                (expected_sum, Some(expected_last)),
                "{format}"
            );
        }
    }
}
