//! Copies a rank's state to memory, so that training can continue while the copy is uploaded.
//!
//! The buffer that holds a copy is called an arena, and is reused after the upload.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use rayon::prelude::*;

use crate::format::manifest;
use crate::format::tiles::{self, TileHasher};
use crate::format::{self, FormatError, TensorEntry, TensorPiece, TileChecksums};

/// Double buffering: one arena is uploaded while the other is filled. More would not help with a
/// slow store.
pub(crate) const MAX_ARENAS: usize = 2;
/// Bytes that one thread copies at once. Splitting large tensors into such blocks keeps all of the
/// rank's threads busy.
const COPY_BLOCK_BYTES: usize = 1 << 20;
/// The number of bytes checksummed at a time, sized to fit the CPU's L2 cache.
const CHECKSUM_BLOCK_BYTES: usize = 256 << 10;
/// Smallest size of a memory page.
const PAGE_BYTES: usize = 4096;

/// Allocates an arena and touches every page, so that the first copy causes no page faults.
pub(crate) fn prefaulted_arena(bytes: usize) -> BytesMut {
    let mut arena = BytesMut::zeroed(bytes);
    arena.iter_mut().step_by(PAGE_BYTES).for_each(|byte| *byte = 1);
    arena
}

/// A copy of tensors in the format of a safetensors file.
pub(crate) struct StagedShard {
    /// The file's header.
    pub header: Bytes,
    /// The tensors' bytes, in the file's order.
    pub arena: Bytes,
    /// The file's entries.
    pub tensors: Vec<TensorEntry>,
    /// Each entry's byte range in the arena.
    spans: Vec<Range<usize>>,
}

/// The checksums that verify partial reads. Each *tiling* splits a tensor into equal boxes
/// (*tiles*), with one checksum per tile.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChecksumTrailer {
    /// The tile checksums, stored at the end of the file.
    pub bytes: Bytes,
    /// The CRC32C of the checksum list, for each tensor and tiling.
    tiling_crcs: Arc<[u32]>,
}

impl StagedShard {
    /// Copies pieces into `arena`, replacing its contents. If `with_checksums`, the file ends with
    /// a [`ChecksumTrailer`].
    pub fn copy(
        pieces: &[TensorPiece<'_>],
        mut arena: BytesMut,
        with_checksums: bool,
    ) -> Result<Self, FormatError> {
        let (order, mut entries): (Vec<usize>, Vec<TensorEntry>) =
            format::sorted_entries(pieces)?.into_iter().unzip();
        for entry in entries.iter_mut().filter(|_| with_checksums) {
            let tilings = tiles::choose_tilings(&entry.stored_slice().length, entry.dtype.bytes());
            entry.tilings =
                tilings.into_iter().map(|tile| TileChecksums { tile, crc32c: 0 }).collect();
        }

        let (header, entries) = format::compute_layout(entries)?;
        let total_bytes = entries.iter().map(|entry| entry.bytes as usize).sum();
        if arena.capacity() < total_bytes {
            // Allocate zeroed pages from the OS. That is cheaper than having `resize` fill memory
            // that the copy overwrites anyway.
            arena = BytesMut::zeroed(total_bytes);
        }
        arena.resize(total_bytes, 0);

        let mut spans = Vec::with_capacity(order.len());
        let mut blocks = Vec::new();
        let mut start = 0;
        let mut rest = &mut arena[..];
        for index in order {
            let data = pieces[index].data;
            let (target, tail) = rest.split_at_mut(data.len());
            rest = tail;
            blocks.extend(target.chunks_mut(COPY_BLOCK_BYTES).zip(data.chunks(COPY_BLOCK_BYTES)));
            spans.push(start..start + data.len());
            start += data.len();
        }

        blocks.into_par_iter().for_each(|(target, data)| target.copy_from_slice(data));
        Ok(Self { header: header.into(), arena: arena.freeze(), tensors: entries, spans })
    }

    /// Stages pieces that already lie at `spans` of `arena`, without copying. If `with_checksums`,
    /// the file ends with a [`ChecksumTrailer`].
    pub fn in_place(
        pieces: &[TensorPiece<'_>],
        spans: &[Range<usize>],
        arena: Bytes,
        with_checksums: bool,
    ) -> Result<Self, FormatError> {
        let (order, mut entries): (Vec<usize>, Vec<TensorEntry>) =
            format::sorted_entries(pieces)?.into_iter().unzip();
        let spans: Vec<Range<usize>> = order.iter().map(|index| spans[*index].clone()).collect();
        let placed_entries = entries.iter_mut().zip(&spans);
        for (entry, span) in placed_entries.filter(|(_, span)| with_checksums && !span.is_empty()) {
            let tilings = tiles::choose_tilings(&entry.stored_slice().length, entry.dtype.bytes());
            entry.tilings =
                tilings.into_iter().map(|tile| TileChecksums { tile, crc32c: 0 }).collect();
            // With very short dimensions, the checksums of narrow tiles can be larger than the
            // tensor. Keep only the first tiling if the overhead exceeds an eighth.
            if entry.checksum_bytes() > span.len() as u64 / 8 {
                entry.tilings.truncate(1);
            }
        }

        let (header, tensors) = format::compute_layout(entries)?;
        Ok(Self { header: header.into(), arena, tensors, spans })
    }

    /// Adds the hash of every tensor's bytes to its entry.
    pub fn hash_tensors(&mut self) {
        for (entry, span) in self.tensors.iter_mut().zip(&self.spans) {
            entry.blake3 = Some(manifest::digest(&self.arena[span.clone()]));
        }
    }

    /// Removes tensors from the file. The others are not moved in memory.
    pub fn retain(&mut self, should_keep: impl Fn(usize) -> bool) -> Result<(), FormatError> {
        let entries_with_spans =
            std::mem::take(&mut self.tensors).into_iter().zip(std::mem::take(&mut self.spans));
        let retained = entries_with_spans
            .enumerate()
            .filter(|(index, _)| should_keep(*index))
            .map(|(_, pair)| pair);
        let (entries, spans): (Vec<TensorEntry>, Vec<Range<usize>>) = retained.unzip();
        let (header, entries) = format::compute_layout(entries)?;
        self.header = header.into();
        self.tensors = entries;
        self.spans = spans;
        Ok(())
    }

    /// Returns a closure that computes the [`ChecksumTrailer`], which is CPU-intensive.
    pub fn checksum_task(&self) -> impl FnOnce() -> ChecksumTrailer + Send + 'static {
        let arena = self.arena.clone();
        let spans = self.spans.clone();
        let tensors = self.tensors.clone();
        move || {
            let mut trailer = Vec::new();
            let mut tiling_crcs = Vec::new();
            for (entry, span) in tensors.iter().zip(spans) {
                let length = entry.stored_slice().length;
                let element_bytes = entry.dtype.bytes();
                let new_hasher =
                    |tiling: &TileChecksums| TileHasher::new(&length, &tiling.tile, element_bytes);
                let mut hashers: Vec<TileHasher> = entry.tilings.iter().map(new_hasher).collect();
                // Update every hasher while the block is in the CPU cache.
                for block in arena[span].chunks(CHECKSUM_BLOCK_BYTES) {
                    hashers.iter_mut().for_each(|hasher| hasher.update(block));
                }
                for hasher in hashers {
                    let bytes = tiles::to_bytes(&hasher.finish());
                    tiling_crcs.push(crc32c::crc32c(&bytes));
                    trailer.extend_from_slice(&bytes);
                }
            }
            ChecksumTrailer { bytes: trailer.into(), tiling_crcs: tiling_crcs.into() }
        }
    }

    /// Stores the CRC of each checksum list in its entry.
    pub fn record_checksums(&mut self, checksums: &ChecksumTrailer) {
        let tilings = self.tensors.iter_mut().flat_map(|entry| &mut entry.tilings);
        tilings.zip(checksums.tiling_crcs.iter()).for_each(|(tiling, crc)| tiling.crc32c = *crc);
    }

    /// Returns the file's contents without the [`ChecksumTrailer`]. Does not copy the arena.
    pub fn file_segments(&self) -> Vec<Bytes> {
        let mut runs: Vec<Range<usize>> = Vec::new();
        for span in self.spans.iter().filter(|span| !span.is_empty()) {
            match runs.last_mut() {
                Some(run) if run.end == span.start => run.end = span.end,
                _ => runs.push(span.clone()),
            }
        }

        let data = runs.into_iter().map(|run| self.arena.slice(run));
        let pieces = std::iter::once(self.header.clone()).chain(data);
        pieces.filter(|piece| !piece.is_empty()).collect()
    }

    /// Returns the size of the checksum trailer.
    pub fn checksum_bytes(&self) -> u64 {
        self.tensors.iter().map(TensorEntry::checksum_bytes).sum()
    }

    /// Returns the size of the file.
    pub fn bytes(&self) -> u64 {
        let data_bytes: u64 = self.tensors.iter().map(|entry| entry.bytes).sum();
        self.header.len() as u64 + data_bytes + self.checksum_bytes()
    }

    /// Returns the arena for reuse, or an empty one if it is still shared.
    pub fn into_arena(self) -> BytesMut {
        self.arena.try_into_mut().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use safetensors::SafeTensors;

    use super::*;
    use crate::format::TensorRef;

    fn file_with_checksums(staged: &mut StagedShard) -> Vec<u8> {
        let checksums = staged.checksum_task()();
        staged.record_checksums(&checksums);
        [staged.file_segments().concat(), checksums.bytes.to_vec()].concat()
    }

    #[test]
    fn a_second_copy_reuses_the_memory_and_gives_the_same_bytes() {
        let data: Vec<f32> = (0..1000).map(|i| i as f32).collect();
        let tensors = [
            TensorRef { name: "b", shape: &[10, 100], data: &data },
            TensorRef { name: "a", shape: &[1000], data: &data },
        ];
        let pieces = tensors.each_ref().map(TensorPiece::from);

        let first = StagedShard::copy(&pieces, BytesMut::new(), false).expect("copies");
        assert_eq!(first.bytes(), first.file_segments().concat().len() as u64);

        let arena = first.into_arena();
        let address = arena.as_ptr();
        assert_eq!(arena.capacity(), 8000);

        let mut second = StagedShard::copy(&pieces, arena, true).expect("copies");
        let file_bytes = file_with_checksums(&mut second);
        assert_eq!(file_bytes.len() as u64, second.bytes());
        let parsed_file = SafeTensors::deserialize(&file_bytes).expect("a safetensors file");
        assert_eq!(
            parsed_file.tensor("b").expect("there").data(),
            bytemuck::cast_slice::<_, u8>(&data)
        );
        assert_eq!(parsed_file.len(), 3, "two tensors and the checksums");
        assert_eq!(second.arena.as_ptr(), address, "memory was not reused");
    }

    #[test]
    fn file_contains_only_retained_tensors() {
        let data: Vec<f32> = (0..24).map(|i| i as f32).collect();
        let names = ["a", "b", "c", "d"];
        let tensor = |name| TensorRef { name, shape: &[24], data: &data };
        let tensors = names.map(tensor);
        let pieces = tensors.each_ref().map(TensorPiece::from);

        for mask in 0..16 {
            let should_keep = |index: usize| mask & (1 << index) != 0;
            let mut staged = StagedShard::copy(&pieces, BytesMut::new(), true).expect("copies");
            staged.hash_tensors();
            staged.retain(should_keep).expect("fits");

            let file = file_with_checksums(&mut staged);
            assert_eq!(file.len() as u64, staged.bytes(), "mask {mask}");
            let parsed_file = SafeTensors::deserialize(&file).expect("a safetensors file");
            for (index, name) in names.iter().enumerate() {
                let actual = parsed_file.tensor(name).ok().map(|tensor| tensor.data().to_vec());
                let expected = bytemuck::cast_slice::<_, u8>(&data).to_vec();
                assert_eq!(actual, should_keep(index).then_some(expected), "mask {mask}, `{name}`");
            }
        }
    }
}
