//! GGUF quantization formats. The inference engine runs the common ones natively, and the rare ones
//! are decoded here.

use half::f16;
use inference::WeightFormat;

/// The values of the 16 codes in the IQ4 formats.
const IQ4_LEVELS: [i8; 16] =
    [-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113];

/// The storage format of a tensor's values.
#[derive(Clone, Copy, Debug)]
pub(super) enum TensorEncoding {
    /// A format that the inference engine supports directly.
    Native(WeightFormat),
    /// A format that must first be decoded to `f32`.
    Widened(BlockDecoder),
}

/// Decodes a quantization format that the engine does not support natively.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockDecoder {
    pub(super) name: &'static str,
    /// `(values per block, bytes per block)`.
    block_layout: (usize, usize),
    /// Decodes the value at an index within a block.
    decode_value: fn(&[u8], usize) -> f32,
}

impl TensorEncoding {
    /// Returns the encoding for a GGUF type code.
    pub(super) fn from_type_code(code: u32) -> Result<Self, String> {
        let widened = |name, block_layout, decode_value: fn(&[u8], usize) -> f32| {
            Ok(Self::Widened(BlockDecoder { name, block_layout, decode_value }))
        };
        Ok(Self::Native(match code {
            0 => WeightFormat::F32,
            1 => WeightFormat::F16,
            2 => WeightFormat::Q4_0,
            3 => WeightFormat::Q4_1,
            6 => WeightFormat::Q5_0,
            7 => WeightFormat::Q5_1,
            8 => WeightFormat::Q8_0,
            10 => return widened("Q2_K", (256, 84), decode_q2_k),
            11 => return widened("Q3_K", (256, 110), decode_q3_k),
            12 => WeightFormat::Q4_K,
            13 => WeightFormat::Q5_K,
            14 => WeightFormat::Q6_K,
            20 => return widened("IQ4_NL", (32, 18), decode_iq4_nl),
            23 => return widened("IQ4_XS", (256, 136), decode_iq4_xs),
            30 => WeightFormat::Bf16,
            other => {
                let name = match other {
                    15 => "Q8_K",
                    16..=22 | 29 => "IQ1 to IQ3",
                    34 | 35 => "TQ",
                    39 => "MXFP4",
                    _ => "unknown",
                };
                return Err(format!(
                    "its values have type {other} ({name}), which is not supported: use a file \
                     with F16, BF16, Q8_0, Q6_K, Q5_K, Q4_K or Q4_0"
                ));
            }
        }))
    }

    /// Returns `(values per block, bytes per block)`.
    pub(super) fn block_layout(self) -> (usize, usize) {
        match self {
            Self::Native(format) => format.block_layout(),
            Self::Widened(decoder) => decoder.block_layout,
        }
    }

    /// Converts whole blocks to a format that the engine supports, preserving their values.
    pub(super) fn into_native(self, bytes: Vec<u8>) -> (WeightFormat, Vec<u8>) {
        match self {
            Self::Native(format) => (format, bytes),
            Self::Widened(BlockDecoder {
                block_layout: (values_per_block, block_bytes),
                decode_value,
                ..
            }) => {
                let blocks = bytes.chunks_exact(block_bytes);
                let values = blocks.flat_map(|block| {
                    (0..values_per_block).map(move |index| decode_value(block, index))
                });
                (WeightFormat::F32, values.flat_map(f32::to_le_bytes).collect())
            }
        }
    }
}

fn read_f16(block: &[u8], offset: usize) -> f32 {
    f16::from_le_bytes([block[offset], block[offset + 1]]).to_f32()
}

/// Returns the two-bit code at `index`. Each run of 32 bytes holds 128 codes.
fn read_two_bit_code(codes: &[u8], index: usize) -> u8 {
    (codes[index / 128 * 32 + index % 32] >> (index % 128 / 32 * 2)) & 3
}

/// Returns the value of the four-bit code at `index`. Each run of 16 bytes holds 32 codes.
fn read_iq4_level(codes: &[u8], index: usize) -> f32 {
    IQ4_LEVELS[usize::from((codes[index / 32 * 16 + index % 16] >> (index % 32 / 16 * 4)) & 15)]
        .into()
}

/// Block layout: 16 bytes of 4-bit scales and offsets, 64 bytes of codes, then two `f16` factors.
fn decode_q2_k(block: &[u8], index: usize) -> f32 {
    let scale = f32::from(block[index / 16] & 15);
    let offset = f32::from(block[index / 16] >> 4);
    read_f16(block, 80) * scale * f32::from(read_two_bit_code(&block[16..], index))
        - read_f16(block, 82) * offset
}

/// Block layout: 32 bytes of high code bits, 64 bytes of low code bits, 12 bytes of 6-bit scales,
/// then an `f16` factor.
fn decode_q3_k(block: &[u8], index: usize) -> f32 {
    let scales = &block[96..108];
    let group = index / 16;
    let low = (scales[group % 8] >> (group / 8 * 4)) & 15;
    let high = (scales[8 + group % 4] >> (group / 4 * 2)) & 3;
    let code =
        read_two_bit_code(&block[32..], index) | (((block[index % 32] >> (index / 32)) & 1) << 2);
    read_f16(block, 108) * (f32::from(low | (high << 4)) - 32.0) * (f32::from(code) - 4.0)
}

fn decode_iq4_nl(block: &[u8], index: usize) -> f32 {
    read_f16(block, 0) * read_iq4_level(&block[2..], index)
}

/// Block layout: an `f16` factor, 2 bytes of high scale bits, 4 bytes of low scale bits, then the
/// codes.
fn decode_iq4_xs(block: &[u8], index: usize) -> f32 {
    let group = index / 32;
    let low = (block[4 + group / 2] >> (group % 2 * 4)) & 15;
    let high = (block[2 + group / 4] >> (group % 4 * 2)) & 3;
    read_f16(block, 0) * (f32::from(low | (high << 4)) - 32.0) * read_iq4_level(&block[8..], index)
}
