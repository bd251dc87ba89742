//! Fine-grained checksums that let a reader verify any part of a stored tensor.
//!
//! A tensor is split into equal boxes, *tiles*. Each tile has a CRC32C of its elements in row-major
//! order. Checksums over consecutive bytes would suit only readers of whole rows.
//!
//! Several tilings are stored. In the first, tiles have the tensor's proportions. There is also one
//! thin tiling per dimension, whose tiles are one element wide in that dimension. A reader picks
//! the tiling that requires the least reading. A slice along one dimension lines up with that
//! dimension's thin tiles, so no extra data is read.

use crate::format::crc;
use crate::format::slice::Slice;

/// Size of the smallest tile. Its checksum adds 12.5 % overhead, but only small tensors have such
/// tiles.
const MIN_TILE_BYTES: u64 = 32;
/// The tile size for a tensor of [`REFERENCE_TENSOR_BYTES`]. Each tiling then adds 1/128 to its
/// size.
const REFERENCE_TILE_BYTES: u64 = 512;
const REFERENCE_TENSOR_BYTES: u64 = 1 << 20;
/// Size of a checksum.
pub(crate) const CHECKSUM_BYTES: u64 = 4;

/// Returns the tile shapes for a tensor with extents `length`.
///
/// Larger tiles cause more over-reading; smaller ones need more checksums. The total overhead is
/// lowest when the tile size grows with the cube root of the tensor size: 128 B for 16 KiB, 512 B
/// for 1 MiB, 2 KiB for 64 MiB, 5 KiB for 1 GiB.
pub(crate) fn choose_tilings(length: &[u64], element_bytes: u64) -> Vec<Vec<u64>> {
    let elements: u64 = length.iter().product();
    let relative_size = (elements * element_bytes) as f64 / REFERENCE_TENSOR_BYTES as f64;
    let tile_bytes =
        (REFERENCE_TILE_BYTES as f64 * relative_size.cbrt()).max(MIN_TILE_BYTES as f64);
    let target_elements = (tile_bytes / element_bytes as f64).max(1.0);

    let nontrivial_dims: Vec<usize> = (0..length.len()).filter(|dim| length[*dim] > 1).collect();
    let mut tilings = vec![proportional_tile(length, target_elements)];
    // Skip thin tilings for one-dimensional data, where each element would be its own tile.
    for dim in nontrivial_dims.iter().filter(|_| nontrivial_dims.len() > 1) {
        let mut collapsed_shape = length.to_vec();
        collapsed_shape[*dim] = 1;
        let thin_tile = proportional_tile(&collapsed_shape, target_elements);
        if !tilings.contains(&thin_tile) {
            tilings.push(thin_tile);
        }
    }
    tilings
}

/// Returns a tile of about `target_elements` with the tensor's proportions.
fn proportional_tile(length: &[u64], mut target_elements: f64) -> Vec<u64> {
    let mut tile = vec![1; length.len()];
    // Size the shortest dimensions first, so that the others can make up for any shortfall.
    let mut order: Vec<usize> = (0..length.len()).collect();
    order.sort_by_key(|dim| length[*dim]);

    let mut elements = length.iter().product::<u64>() as f64;
    for (position, dim) in order.iter().enumerate() {
        let remaining_dims = (length.len() - position) as f64;
        let fraction = (target_elements / elements.max(1.0)).min(1.0).powf(1.0 / remaining_dims);
        let extent = length[*dim].max(1);
        tile[*dim] = ((extent as f64 * fraction).round() as u64).clamp(1, extent);
        target_elements /= tile[*dim] as f64;
        elements /= extent as f64;
    }
    tile
}

/// Returns the number of tiles along each dimension.
fn grid_shape(length: &[u64], tile: &[u64]) -> Vec<u64> {
    length.iter().zip(tile).map(|(length, tile)| length.div_ceil((*tile).max(1))).collect()
}

/// Returns the number of tiles, or `None` on overflow.
pub(crate) fn tile_count(length: &[u64], tile: &[u64]) -> Option<u64> {
    grid_shape(length, tile).iter().try_fold(1u64, |product, count| product.checked_mul(*count))
}

/// Returns the smallest box of whole tiles of `piece` that contains `slice`.
pub(crate) fn expand_to_tiles(slice: &Slice, piece: &Slice, tile: &[u64]) -> Slice {
    let mut cover = slice.clone();
    for (dim, range) in slice.ranges().enumerate() {
        let origin = piece.offset[dim];
        let tile = tile[dim];
        let start = (range.start - origin) / tile * tile;
        let end = ((range.end - origin).div_ceil(tile) * tile).min(piece.length[dim]);
        (cover.offset[dim], cover.length[dim]) = (origin + start, end - start);
    }
    cover
}

/// Converts two boxes from element coordinates to tile coordinates: the tile-aligned box `cover`,
/// and the stored `piece` that contains it. The results locate the checksums needed to verify
/// `cover`.
pub(crate) fn to_tile_coordinates(cover: &Slice, piece: &Slice, tile: &[u64]) -> (Slice, Slice) {
    let offset = (0..tile.len()).map(|dim| (cover.offset[dim] - piece.offset[dim]) / tile[dim]);
    let part = Slice { offset: offset.collect(), length: grid_shape(&cover.length, tile) };
    (part, Slice::whole(&grid_shape(&piece.length, tile)))
}

/// Computes the checksums of all tiles of a box from its bytes in row-major order.
pub(crate) struct TileHasher {
    /// `length` holds the extents of the box, and `tile` those of one tile. In both, the last
    /// extent is in bytes. Trailing dimensions that a tile spans completely are merged into that
    /// last extent.
    length: Vec<u64>,
    tile: Vec<u64>,
    /// The number of bytes already hashed in the current row.
    row_offset: u64,
    row: u64,
    row_first_tile: usize,
    checksums: Vec<u32>,
}

impl TileHasher {
    pub fn new(length: &[u64], tile: &[u64], element_bytes: u64) -> Self {
        let checksums = vec![0; tile_count(length, tile).unwrap_or(0) as usize];
        let mut length = length.to_vec();
        let mut tile = tile.to_vec();
        length.push(element_bytes);
        tile.push(element_bytes);

        while let [.., outer, inner] = &length[..]
            && tile.last() == Some(inner)
        {
            let outer = *outer;
            let inner = *inner;
            length.truncate(length.len() - 2);
            length.push(outer * inner);
            let outer_tile = tile[tile.len() - 2];
            tile.truncate(tile.len() - 2);
            tile.push(outer_tile * inner);
        }
        Self { length, tile, row_offset: 0, row: 0, row_first_tile: 0, checksums }
    }

    /// Adds the next bytes. Bytes after the end of the box are ignored.
    pub fn update(&mut self, mut bytes: &[u8]) {
        let (Some(row_bytes), Some(tile_bytes)) = (self.length.last(), self.tile.last()) else {
            return;
        };
        let row_bytes = *row_bytes;
        let tile_bytes = (*tile_bytes).max(1);

        while !bytes.is_empty() {
            let available = (row_bytes - self.row_offset).min(bytes.len() as u64);
            let column = self.row_offset / tile_bytes;
            let tile_index = self.row_first_tile + column as usize;
            let tile_offset = self.row_offset - column * tile_bytes;
            // Fast path: update the checksums of many narrow tiles in one call.
            let consumed = if tile_bytes <= crc::MAX_SHORT_RUN_BYTES as u64
                && tile_offset == 0
                && available > tile_bytes
            {
                let count = available / tile_bytes;
                let tiles = tile_index..tile_index + count as usize;
                let Some(checksums) = self.checksums.get_mut(tiles) else { return };
                crc::append_each(
                    checksums,
                    &bytes[..(count * tile_bytes) as usize],
                    tile_bytes as usize,
                );
                count * tile_bytes
            } else {
                let consumed = available.min(tile_bytes - tile_offset);
                let Some(checksum) = self.checksums.get_mut(tile_index) else { return };
                *checksum = crc::append(*checksum, &bytes[..consumed as usize]);
                consumed
            };

            bytes = &bytes[consumed as usize..];
            self.row_offset += consumed;
            if self.row_offset == row_bytes {
                self.row_offset = 0;
                self.row += 1;
                self.row_first_tile = self.first_tile_of_row();
            }
        }
    }

    fn first_tile_of_row(&self) -> usize {
        let last = self.length.len() - 1;
        let mut stride = self.length[last].div_ceil(self.tile[last]);
        let mut row = self.row;
        let mut tile = 0;
        for dim in (0..last).rev() {
            tile += row % self.length[dim] / self.tile[dim] * stride;
            row /= self.length[dim];
            stride *= self.length[dim].div_ceil(self.tile[dim]);
        }
        // After the last row there is no tile.
        if row > 0 { self.checksums.len() } else { tile as usize }
    }

    pub fn finish(self) -> Vec<u32> {
        self.checksums
    }
}

/// Encodes checksums for storage.
pub(crate) fn to_bytes(checksums: &[u32]) -> Vec<u8> {
    checksums.iter().flat_map(|checksum| checksum.to_le_bytes()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::slice::StridedCopy;

    #[test]
    fn every_dimension_has_a_thin_tiling() {
        // The second argument is the element size: 4 bytes.
        assert_eq!(choose_tilings(&[], 4), [[0u64; 0]; 1]);
        assert_eq!(choose_tilings(&[0, 4], 4).len(), 1);
        assert_eq!(choose_tilings(&[1, 1], 4), [[1, 1]]);
        assert_eq!(choose_tilings(&[4096], 4), [[32]]);
        assert_eq!(choose_tilings(&[512, 512], 4), [[11, 12], [1, 128], [128, 1]]);
        assert_eq!(choose_tilings(&[4096, 4096], 4), [[23, 22], [1, 512], [512, 1]]);

        for length in [&[3, 5][..], &[1000, 7, 2], &[64, 64, 64], &[1, 1, 1, 9], &[5000, 4]] {
            let elements: u64 = length.iter().product();
            for tile in choose_tilings(length, 4) {
                let count = tile_count(length, &tile).expect("few");
                assert!(count <= elements && elements <= count * 200, "{length:?}: {tile:?}");
            }
        }
    }

    #[test]
    fn checksums_are_independent_of_chunking_and_match_for_subslices() {
        for (length, tile) in [
            (&[5, 7, 6][..], &[2, 3, 4][..]),
            (&[5, 6], &[2, 6]),
            (&[5, 6], &[1, 4]),
            (&[9], &[4]),
            (&[], &[]),
            (&[4, 3, 2], &[3, 3, 2]),
        ] {
            let piece = Slice::whole(length);
            let bytes: Vec<u8> = (0..piece.elements() * 4).map(|i| (i * 37 % 251) as u8).collect();
            let checksums_for = |slice: &Slice, chunk_size: usize| {
                let runs = StridedCopy::between(slice, &piece, slice);
                let slice_bytes: Vec<u8> = runs
                    .iter()
                    .flat_map(|(offset, _)| {
                        bytes[offset as usize * 4..][..runs.length as usize * 4].iter()
                    })
                    .copied()
                    .collect();
                let mut hasher = TileHasher::new(&slice.length, tile, 4);
                slice_bytes.chunks(chunk_size).for_each(|chunk| hasher.update(chunk));
                hasher.update(b"more than there is");
                hasher.finish()
            };

            let all_checksums = checksums_for(&piece, 1000);
            for chunk_size in [1, 3, 16] {
                assert_eq!(
                    checksums_for(&piece, chunk_size),
                    all_checksums,
                    "{length:?} by {chunk_size}"
                );
            }

            let (_, tiles) = to_tile_coordinates(&piece, &piece, tile);
            assert_eq!(all_checksums.len() as u64, tiles.elements());
            for dim in 0..length.len() {
                let slice = Slice::along_dimension(length, dim, 1..length[dim] - 1);
                let cover = expand_to_tiles(&slice, &piece, tile);
                let (part, tiles) = to_tile_coordinates(&cover, &piece, tile);
                let runs = StridedCopy::between(&part, &tiles, &part);
                let expected: Vec<u32> = runs
                    .iter()
                    .flat_map(|(offset, _)| {
                        all_checksums[offset as usize..][..runs.length as usize].iter()
                    })
                    .copied()
                    .collect();
                assert_eq!(checksums_for(&cover, 5), expected, "{slice} of {length:?}");
            }
        }

        let mut hasher = TileHasher::new(&[2, 2], &[2, 1], 1);
        hasher.update(b"abcd");
        assert_eq!(hasher.finish(), [crc32c::crc32c(b"ac"), crc32c::crc32c(b"bd")]);
    }
}
