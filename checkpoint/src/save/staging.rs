//! Copies a rank's state to memory, so that training can continue while the copy is uploaded.
//!
//! The memory of a copy, an arena, is reused after its upload.

use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use rayon::prelude::*;

use crate::format::manifest;
use crate::format::tiles::{self, TileSums};
use crate::format::{self, Checks, FormatError, TensorEntry, TensorPiece};

/// One is uploaded while the next one is filled. More would not help if the store is too slow.
pub(crate) const ARENAS_MAX: usize = 2;
/// Bytes that one thread copies at once. Tensors are larger, so all threads of the rank have work.
const BLOCK_BYTES: usize = 1 << 20;
/// Bytes whose checksums are computed at once. They fit into a processor's second-level cache.
const CHECKED_BYTES: usize = 256 << 10;
/// Smallest size of a memory page.
const PAGE_BYTES: usize = 4096;

/// Memory that has been written to, so that the first copy into it causes no page faults.
pub(crate) fn provided(bytes: usize) -> BytesMut {
    let mut arena = BytesMut::zeroed(bytes);
    arena.iter_mut().step_by(PAGE_BYTES).for_each(|byte| *byte = 1);
    arena
}

/// A copy of tensors in the format of a safetensors file.
pub(crate) struct Staged {
    /// The file's header.
    pub header: Bytes,
    /// The tensors' bytes, in the file's order.
    pub arena: Bytes,
    /// The file's entries.
    pub tensors: Vec<TensorEntry>,
    /// Their positions in the arena.
    spans: Vec<Range<usize>>,
}

/// Checksums for reading parts of a shard's tensors.
#[derive(Clone, Debug, Default)]
pub(crate) struct Checksums {
    /// The end of the file.
    pub bytes: Bytes,
    /// For each tensor and way to divide it, CRC32C of its checksums.
    own: Arc<[u32]>,
}

impl Staged {
    /// Copies pieces into `arena` and replaces its content. With checks, the file ends with
    /// [`Checksums`].
    pub fn copy(
        pieces: &[TensorPiece<'_>],
        mut arena: BytesMut,
        with_checks: bool,
    ) -> Result<Self, FormatError> {
        let (order, mut entries): (Vec<usize>, Vec<TensorEntry>) =
            format::order(pieces)?.into_iter().unzip();
        for entry in entries.iter_mut().filter(|_| with_checks) {
            let ways = tiles::ways(&entry.place().length, entry.dtype.bytes());
            entry.checks = ways.into_iter().map(|tile| Checks { tile, crc32c: 0 }).collect();
        }
        let (header, entries) = format::layout(entries)?;
        let total = entries.iter().map(|entry| entry.bytes as usize).sum();
        if arena.capacity() < total {
            // New zero pages cost less than filling memory that is then overwritten.
            arena = BytesMut::zeroed(total);
        }
        arena.resize(total, 0);
        let mut spans = Vec::with_capacity(order.len());
        let mut blocks = Vec::new();
        let (mut start, mut rest) = (0, &mut arena[..]);
        for index in order {
            let data = pieces[index].data;
            let (target, tail) = rest.split_at_mut(data.len());
            rest = tail;
            blocks.extend(target.chunks_mut(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES)));
            spans.push(start..start + data.len());
            start += data.len();
        }
        blocks.into_par_iter().for_each(|(target, data)| target.copy_from_slice(data));
        Ok(Self { header: header.into(), arena: arena.freeze(), tensors: entries, spans })
    }

    /// Uses pieces where they are, at these `spans` of `arena`. The file ends with [`Checksums`].
    pub fn in_place(
        pieces: &[TensorPiece<'_>],
        spans: &[Range<usize>],
        arena: Bytes,
    ) -> Result<Self, FormatError> {
        let (order, mut entries): (Vec<usize>, Vec<TensorEntry>) =
            format::order(pieces)?.into_iter().unzip();
        let spans: Vec<Range<usize>> = order.iter().map(|index| spans[*index].clone()).collect();
        for (entry, span) in entries.iter_mut().zip(&spans).filter(|(_, span)| !span.is_empty()) {
            let ways = tiles::ways(&entry.place().length, entry.dtype.bytes());
            entry.checks = ways.into_iter().map(|tile| Checks { tile, crc32c: 0 }).collect();
            // With very short dimensions, the checksums of narrow tiles can be larger than the tensor.
            if entry.check_bytes() > span.len() as u64 / 8 {
                entry.checks.truncate(1);
            }
        }
        let (header, tensors) = format::layout(entries)?;
        Ok(Self { header: header.into(), arena, tensors, spans })
    }

    /// Adds the hash of every tensor's bytes to its entry.
    pub fn hash(&mut self) {
        for (entry, span) in self.tensors.iter_mut().zip(&self.spans) {
            entry.blake3 = Some(manifest::digest(&self.arena[span.clone()]));
        }
    }

    /// Removes tensors from the file. The others are not moved in memory.
    pub fn retain(&mut self, stays: impl Fn(usize) -> bool) -> Result<(), FormatError> {
        let all =
            std::mem::take(&mut self.tensors).into_iter().zip(std::mem::take(&mut self.spans));
        let left = all.enumerate().filter(|(index, _)| stays(*index)).map(|(_, both)| both);
        let (entries, spans): (Vec<TensorEntry>, Vec<Range<usize>>) = left.unzip();
        let (header, entries) = format::layout(entries)?;
        (self.header, self.tensors, self.spans) = (header.into(), entries, spans);
        Ok(())
    }

    /// A function that computes the [`Checksums`], which takes a while.
    pub fn checksums(&self) -> impl FnOnce() -> Checksums + Send + 'static {
        let (arena, spans) = (self.arena.clone(), self.spans.clone());
        let tensors = self.tensors.clone();
        move || {
            let (mut all, mut own) = (Vec::new(), Vec::new());
            for (entry, span) in tensors.iter().zip(spans) {
                let (length, element_bytes) = (entry.place().length, entry.dtype.bytes());
                let new = |checks: &Checks| TileSums::new(&length, &checks.tile, element_bytes);
                let mut sums: Vec<TileSums> = entry.checks.iter().map(new).collect();
                // All checksums of a block while it is in the processor's cache.
                for block in arena[span].chunks(CHECKED_BYTES) {
                    sums.iter_mut().for_each(|sums| sums.update(block));
                }
                for sums in sums {
                    let bytes = tiles::to_bytes(&sums.finish());
                    own.push(crc32c::crc32c(&bytes));
                    all.extend_from_slice(&bytes);
                }
            }
            Checksums { bytes: all.into(), own: own.into() }
        }
    }

    /// Adds the checksums of the checksums to the entries.
    pub fn note(&mut self, checksums: &Checksums) {
        let checks = self.tensors.iter_mut().flat_map(|entry| &mut entry.checks);
        checks.zip(checksums.own.iter()).for_each(|(checks, own)| checks.crc32c = *own);
    }

    /// The file without its [`Checksums`]. The arena is not copied.
    pub fn pieces(&self) -> Vec<Bytes> {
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

    /// Length of the checksums.
    pub fn checksum_bytes(&self) -> u64 {
        self.tensors.iter().map(TensorEntry::check_bytes).sum()
    }

    /// Length of the file.
    pub fn bytes(&self) -> u64 {
        let data: u64 = self.tensors.iter().map(|entry| entry.bytes).sum();
        self.header.len() as u64 + data + self.checksum_bytes()
    }

    /// The memory for the next copy. Empty if it is still in use somewhere.
    pub fn into_arena(self) -> BytesMut {
        self.arena.try_into_mut().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use safetensors::SafeTensors;

    use super::*;
    use crate::format::TensorSlice;

    fn checked_file(staged: &mut Staged) -> Vec<u8> {
        let checksums = staged.checksums()();
        staged.note(&checksums);
        [staged.pieces().concat(), checksums.bytes.to_vec()].concat()
    }

    #[test]
    fn a_second_copy_reuses_the_memory_and_gives_the_same_bytes() {
        let data: Vec<f32> = (0..1000).map(|i| i as f32).collect();
        let tensors = [
            TensorSlice { name: "b", shape: &[10, 100], data: &data },
            TensorSlice { name: "a", shape: &[1000], data: &data },
        ];
        let pieces = tensors.each_ref().map(TensorPiece::from);
        let first = Staged::copy(&pieces, BytesMut::new(), false).expect("copies");
        assert_eq!(first.bytes(), first.pieces().concat().len() as u64);
        let arena = first.into_arena();
        let address = arena.as_ptr();
        assert_eq!(arena.capacity(), 8000);
        let mut second = Staged::copy(&pieces, arena, true).expect("copies");
        let checked = checked_file(&mut second);
        assert_eq!(checked.len() as u64, second.bytes());
        let theirs = SafeTensors::deserialize(&checked).expect("a safetensors file");
        assert_eq!(theirs.tensor("b").expect("there").data(), bytemuck::cast_slice::<_, u8>(&data));
        assert_eq!(theirs.len(), 3, "two tensors and the checksums");
        assert_eq!(second.arena.as_ptr(), address, "memory was not reused");
    }

    #[test]
    fn retained_tensors_are_in_the_file_and_no_others() {
        let data: Vec<f32> = (0..24).map(|i| i as f32).collect();
        let names = ["a", "b", "c", "d"];
        let tensor = |name| TensorSlice { name, shape: &[24], data: &data };
        let tensors = names.map(tensor);
        let pieces = tensors.each_ref().map(TensorPiece::from);
        for mask in 0..16 {
            let stays = |index: usize| mask & (1 << index) != 0;
            let mut staged = Staged::copy(&pieces, BytesMut::new(), true).expect("copies");
            staged.hash();
            staged.retain(stays).expect("fits");
            let file = checked_file(&mut staged);
            assert_eq!(file.len() as u64, staged.bytes(), "mask {mask}");
            let theirs = SafeTensors::deserialize(&file).expect("a safetensors file");
            for (index, name) in names.iter().enumerate() {
                let found = theirs.tensor(name).ok().map(|tensor| tensor.data().to_vec());
                let expected = bytemuck::cast_slice::<_, u8>(&data).to_vec();
                assert_eq!(found, stays(index).then_some(expected), "mask {mask}, `{name}`");
            }
        }
    }
}
