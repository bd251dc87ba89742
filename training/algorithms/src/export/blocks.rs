//! Divides matrices into blocks of rows, so that converting one takes a bounded amount of memory.

use std::ops::Range;

/// The values in a block, 16 MiB as f32. Unit tests use the smallest blocks, so that their tiny
/// models have several.
const BLOCK_VALUES: usize = if cfg!(test) { 1 } else { 4 << 20 };
/// A multiple of this many rows packs into whole panels and cache lines in every number format.
/// Packed blocks can therefore be concatenated without padding.
const ROW_ALIGNMENT: usize = 64;
/// The side of a tile that is transposed at once: one cache line of f32.
const TILE_SIZE: usize = 16;

/// Divides the rows of a matrix into consecutive blocks.
pub(crate) fn row_blocks(rows: usize, columns: usize) -> impl Iterator<Item = Range<usize>> {
    let block_rows = BLOCK_VALUES.div_ceil(columns.max(1)).next_multiple_of(ROW_ALIGNMENT);
    (0..rows).step_by(block_rows).map(move |start| start..rows.min(start + block_rows))
}

/// Transposes a row-major matrix.
pub(crate) fn transpose(values: &[f32], columns: usize) -> Vec<f32> {
    let rows = values.len() / columns;
    let mut transposed = vec![0.0; values.len()];

    // Rows that are a power of two apart evict each other from the CPU cache. Copying through a
    // tile uses each cache line completely before that happens.
    let mut tile = [[0.0; TILE_SIZE]; TILE_SIZE];
    for (band_index, band) in values.chunks(TILE_SIZE * columns).enumerate() {
        let first_row = band_index * TILE_SIZE;
        let height = band.len() / columns;

        for first_column in (0..columns).step_by(TILE_SIZE) {
            for (row, source) in band.chunks_exact(columns).enumerate() {
                for (tile_column, value) in tile.iter_mut().zip(&source[first_column..]) {
                    tile_column[row] = *value;
                }
            }
            for (column, tile_column) in (first_column..columns).zip(&tile) {
                let start = column * rows + first_row;
                transposed[start..start + height].copy_from_slice(&tile_column[..height]);
            }
        }
    }
    transposed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transposes_whole_and_partial_tiles() {
        for [rows, columns] in [[1, 1], [1, 40], [40, 1], [16, 32], [37, 19]] {
            let values = Vec::from_iter((0..rows * columns).map(|index| index as f32));
            for (index, value) in transpose(&values, columns).into_iter().enumerate() {
                assert_eq!(value, values[index % rows * columns + index / rows]);
            }
        }
    }
}
