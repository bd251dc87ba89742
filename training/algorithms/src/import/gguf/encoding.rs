//! The number formats of GGUF. The engine computes with the common ones; the rare ones are decoded here.

use half::f16;
use inference::Format;

/// What the 16 codes of the formats IQ4 stand for.
const LEVELS: [i8; 16] = [-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113];

/// How the numbers of a tensor are stored.
#[derive(Clone, Copy, Debug)]
pub(super) enum Encoding {
    Kept(Format),
    Widened(Rare),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Rare {
    pub(super) name: &'static str,
    block: (usize, usize),
    /// The number at a place of a block.
    number: fn(&[u8], usize) -> f32,
}

impl Encoding {
    /// The encoding with this number in GGUF.
    pub(super) fn of(code: u32) -> Result<Self, String> {
        let rare = |name, block, number: fn(&[u8], usize) -> f32| {
            Ok(Self::Widened(Rare { name, block, number }))
        };
        Ok(Self::Kept(match code {
            0 => Format::F32,
            1 => Format::F16,
            2 => Format::Q4_0,
            3 => Format::Q4_1,
            6 => Format::Q5_0,
            7 => Format::Q5_1,
            8 => Format::Q8_0,
            10 => return rare("Q2_K", (256, 84), q2_k),
            11 => return rare("Q3_K", (256, 110), q3_k),
            12 => Format::Q4_K,
            13 => Format::Q5_K,
            14 => Format::Q6_K,
            20 => return rare("IQ4_NL", (32, 18), iq4_nl),
            23 => return rare("IQ4_XS", (256, 136), iq4_xs),
            30 => Format::Bf16,
            other => {
                let name = match other {
                    15 => "Q8_K",
                    16..=22 | 29 => "IQ1 to IQ3",
                    34 | 35 => "TQ",
                    39 => "MXFP4",
                    _ => "unknown",
                };
                return Err(format!(
                    "its numbers have type {other} ({name}), which is not supported: use a file with \
                     F16, BF16, Q8_0, Q6_K, Q5_K, Q4_K or Q4_0"
                ));
            }
        }))
    }

    /// Numbers and bytes of a block.
    pub(super) fn block(self) -> (usize, usize) {
        match self {
            Self::Kept(format) => format.block(),
            Self::Widened(rare) => rare.block,
        }
    }

    /// Whole blocks in a format that the engine knows, with the same values.
    pub(super) fn readable(self, bytes: Vec<u8>) -> (Format, Vec<u8>) {
        match self {
            Self::Kept(format) => (format, bytes),
            Self::Widened(Rare { block: (numbers, size), number, .. }) => {
                let blocks = bytes.chunks_exact(size);
                let values = blocks.flat_map(|block| (0..numbers).map(move |at| number(block, at)));
                (Format::F32, values.flat_map(f32::to_le_bytes).collect())
            }
        }
    }
}

fn half_at(block: &[u8], at: usize) -> f32 {
    f16::from_le_bytes([block[at], block[at + 1]]).to_f32()
}

/// Each run of 32 bytes holds 128 codes of two bits.
fn two_bits(codes: &[u8], at: usize) -> u8 {
    (codes[at / 128 * 32 + at % 32] >> (at % 128 / 32 * 2)) & 3
}

/// Each run of 16 bytes holds 32 codes of four bits.
fn level(codes: &[u8], at: usize) -> f32 {
    LEVELS[usize::from((codes[at / 32 * 16 + at % 16] >> (at % 32 / 16 * 4)) & 15)].into()
}

fn q2_k(block: &[u8], at: usize) -> f32 {
    let (scale, offset) = (f32::from(block[at / 16] & 15), f32::from(block[at / 16] >> 4));
    half_at(block, 80) * scale * f32::from(two_bits(&block[16..], at)) - half_at(block, 82) * offset
}

fn q3_k(block: &[u8], at: usize) -> f32 {
    let (scales, group) = (&block[96..108], at / 16);
    let low = (scales[group % 8] >> (group / 8 * 4)) & 15;
    let high = (scales[8 + group % 4] >> (group / 4 * 2)) & 3;
    let code = two_bits(&block[32..], at) | (((block[at % 32] >> (at / 32)) & 1) << 2);
    half_at(block, 108) * (f32::from(low | (high << 4)) - 32.0) * (f32::from(code) - 4.0)
}

fn iq4_nl(block: &[u8], at: usize) -> f32 {
    half_at(block, 0) * level(&block[2..], at)
}

fn iq4_xs(block: &[u8], at: usize) -> f32 {
    let group = at / 32;
    let low = (block[4 + group / 2] >> (group % 2 * 4)) & 15;
    let high = (block[2 + group / 4] >> (group % 4 * 2)) & 3;
    half_at(block, 0) * (f32::from(low | (high << 4)) - 32.0) * level(&block[8..], at)
}
