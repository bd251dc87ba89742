//! The bytes of a panel. Models are stored like this, so the layout must never change.
//!
//! A row's blocks are cut into *words* of 4 bytes, or 2 for a 16-bit float. A panel has the first word
//! of each of its 16 rows, then the second word of each, and so on.

use std::ops::Range;

use super::PANEL;
use crate::Format;

/// The offset and the size of each word of a block.
fn words(format: Format) -> impl Iterator<Item = (usize, usize)> {
    let (before, after) = match format {
        Format::F32 => (0, 0),
        Format::F16 | Format::Bf16 | Format::Q8_0 | Format::Q4_0 | Format::Q5_0 => (2, 0),
        Format::Q4_1 | Format::Q5_1 | Format::Q4_K | Format::Q5_K => (4, 0),
        Format::Q6_K => (0, 2),
    };
    let end = format.block().1 - after;
    let cut = |bytes: Range<usize>, size| bytes.step_by(size).map(move |at| (at, size));
    cut(0..before, 2).chain(cut(before..end, 4)).chain(cut(end..end + after, 2))
}

/// Whether the word at this offset has the fifth bits of 32 weights.
fn has_fifths(format: Format, at: usize) -> bool {
    matches!((format, at), (Format::Q5_0, 2) | (Format::Q5_1, 4))
}

/// Reads the bits as rows of `width`, and returns them column by column. With a width of 4, the bit of
/// weight `4j + i` becomes bit `j` of byte `i`, where one shift brings it to the weight's other bits.
fn transpose(word: [u8; 4], width: u32) -> [u8; 4] {
    let bits = u32::from_le_bytes(word);
    let moved = |at: u32| (bits >> at & 1) << (at % width * (32 / width) + at / width);
    (0..32).map(moved).sum::<u32>().to_le_bytes()
}

/// Writes up to 16 rows into a panel.
pub(super) fn pack(format: Format, rows: &[u8], panel: &mut [u8]) {
    copy::<true>(format, 0..rows.len() / (panel.len() / PANEL), rows, panel);
}

/// Reads some rows of a panel.
pub(super) fn unpack(format: Format, panel: &[u8], lanes: Range<usize>) -> Vec<u8> {
    let mut rows = vec![0; panel.len() / PANEL * lanes.len()];
    copy::<false>(format, lanes, panel, &mut rows);
    rows
}

/// Copies from rows to these lanes of a panel, or back.
fn copy<const PACKS: bool>(format: Format, lanes: Range<usize>, from: &[u8], to: &mut [u8]) {
    let row = if PACKS { to.len() } else { from.len() } / PANEL;
    for (offset, size) in words(format) {
        let has_fifths = has_fifths(format, offset);
        for at in (offset..row).step_by(format.block().1) {
            for (index, lane) in lanes.clone().enumerate() {
                let (in_rows, in_panel) = (index * row + at, at * PANEL + lane * size);
                let (source, target) =
                    if PACKS { (in_rows, in_panel) } else { (in_panel, in_rows) };
                let (from, to) = (&from[source..], &mut to[target..]);
                if size == 2 {
                    to[..2].copy_from_slice(&from[..2]);
                } else if has_fifths {
                    let word = [from[0], from[1], from[2], from[3]];
                    to[..4].copy_from_slice(&transpose(word, if PACKS { 4 } else { 8 }));
                } else {
                    to[..4].copy_from_slice(&from[..4]);
                }
            }
        }
    }
}
