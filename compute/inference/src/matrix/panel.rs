//! The byte layout of a panel: 16 interleaved matrix rows. Stored models use this layout, so it
//! must never change.
//!
//! Each row's blocks are split into *words* of 4 bytes, or 2 for a 16-bit float. A panel holds the
//! first word of every row, then the second word of every row, and so on.

use std::ops::Range;

use super::PANEL_WIDTH;
use crate::WeightFormat;

/// Returns the offset and size of each word in a block.
fn word_layout(format: WeightFormat) -> impl Iterator<Item = (usize, usize)> {
    let (leading_f16_bytes, trailing_f16_bytes) = match format {
        WeightFormat::F32 => (0, 0),
        WeightFormat::F16
        | WeightFormat::Bf16
        | WeightFormat::Q8_0
        | WeightFormat::Q4_0
        | WeightFormat::Q5_0 => (2, 0),
        WeightFormat::Q4_1 | WeightFormat::Q5_1 | WeightFormat::Q4_K | WeightFormat::Q5_K => (4, 0),
        WeightFormat::Q6_K => (0, 2),
    };

    let end = format.block_layout().1 - trailing_f16_bytes;
    let split = |bytes: Range<usize>, size| bytes.step_by(size).map(move |offset| (offset, size));
    split(0..leading_f16_bytes, 2)
        .chain(split(leading_f16_bytes..end, 4))
        .chain(split(end..end + trailing_f16_bytes, 2))
}

/// Returns whether the word at `offset` holds the high bits of 32 5-bit weights.
fn is_high_bits_word(format: WeightFormat, offset: usize) -> bool {
    matches!((format, offset), (WeightFormat::Q5_0, 2) | (WeightFormat::Q5_1, 4))
}

/// Treats the 32 bits of a word as a matrix with rows of `width` bits, and transposes it. With a
/// width of 4, the bit of weight `4j + i` becomes bit `j` of byte `i`. A single shift then aligns
/// it with the weight's other bits. A width of 8 undoes this.
fn transpose_bits(word: [u8; 4], width: u32) -> [u8; 4] {
    let bits = u32::from_le_bytes(word);
    let move_bit = |bit: u32| (bits >> bit & 1) << (bit % width * (32 / width) + bit / width);
    (0..32).map(move_bit).sum::<u32>().to_le_bytes()
}

/// Writes up to 16 rows into a panel.
pub(super) fn pack(format: WeightFormat, rows: &[u8], panel: &mut [u8]) {
    copy_words::<true>(format, 0..rows.len() / (panel.len() / PANEL_WIDTH), rows, panel);
}

/// Extracts the rows in `lanes` from a panel.
pub(super) fn unpack(format: WeightFormat, panel: &[u8], lanes: Range<usize>) -> Vec<u8> {
    let mut rows = vec![0; panel.len() / PANEL_WIDTH * lanes.len()];
    copy_words::<false>(format, lanes, panel, &mut rows);
    rows
}

/// Copies rows into `lanes` of a panel if `IS_PACKING`, and in the opposite direction otherwise.
fn copy_words<const IS_PACKING: bool>(
    format: WeightFormat,
    lanes: Range<usize>,
    src: &[u8],
    dst: &mut [u8],
) {
    let row_bytes = if IS_PACKING { dst.len() } else { src.len() } / PANEL_WIDTH;
    for (offset, size) in word_layout(format) {
        let has_high_bits = is_high_bits_word(format, offset);
        for word_offset in (offset..row_bytes).step_by(format.block_layout().1) {
            for (index, lane) in lanes.clone().enumerate() {
                let rows_offset = index * row_bytes + word_offset;
                let panel_offset = word_offset * PANEL_WIDTH + lane * size;
                let (source_offset, target_offset) = if IS_PACKING {
                    (rows_offset, panel_offset)
                } else {
                    (panel_offset, rows_offset)
                };
                let src = &src[source_offset..];
                let dst = &mut dst[target_offset..];

                if size == 2 {
                    dst[..2].copy_from_slice(&src[..2]);
                } else if has_high_bits {
                    let word = [src[0], src[1], src[2], src[3]];
                    dst[..4].copy_from_slice(&transpose_bits(word, if IS_PACKING { 4 } else { 8 }));
                } else {
                    dst[..4].copy_from_slice(&src[..4]);
                }
            }
        }
    }
}
