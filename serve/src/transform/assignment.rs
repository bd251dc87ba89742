//! Decides which processes read each input file.
//!
//! The files are treated as one concatenated byte range, which is divided equally among the
//! processes. The assignment never changes a file's requests or pieces, only who sends them.

use std::ops::{Range, RangeInclusive};

use api::spec::transform::{BatchConfig, SplitType};

use super::input::FileFormat;
use super::storage::InputFile;

/// For less data, coordination costs more than reading them several times.
pub(super) const MIN_SHARED_BYTES: u64 = 1 << 20;
/// The extensions of files that can only be read from their start.
const COMPRESSED_EXTENSIONS: [&str; 5] = [".gz", ".zst", ".zstd", ".xz", ".xlsx"];

/// How a file is divided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Assignment {
    /// This rank processes the whole file.
    Single(u32),
    /// Each reader reads one range, if the content allows it. See `share.rs`.
    Shared,
    /// Each reader reads the whole file, and processes the pieces that it owns.
    Interleaved,
}

/// A file's place in the concatenated input.
#[derive(Clone, Debug)]
pub(super) struct FileSpan {
    /// Has one extra byte, so that an empty file also has an owner.
    bytes: Range<u64>,
    total_bytes: u64,
    instances: u32,
}

impl FileSpan {
    /// Returns the span of each file.
    pub(super) fn for_sizes(sizes: impl Iterator<Item = u64> + Clone, instances: u32) -> Vec<Self> {
        let total_bytes = sizes.clone().map(|size| size + 1).sum();
        let mut offset = 0;
        let next_span = |size: u64| {
            let bytes = offset..offset + size + 1;
            offset = bytes.end;
            Self { bytes, total_bytes, instances }
        };
        sizes.map(next_span).collect()
    }

    fn file_bytes(&self) -> u64 {
        self.bytes.end - self.bytes.start - 1
    }

    /// Returns how much of the input each process covers.
    pub(super) fn bytes_per_instance(&self) -> u64 {
        self.total_bytes / u64::from(self.instances)
    }

    /// Returns the rank that covers a byte of the file.
    fn rank_at(&self, offset: u64) -> u32 {
        // Take the middle of that byte. Positions are doubled to keep them integers.
        let point = 2 * u128::from(self.bytes.start + offset) + 1;
        (point * u128::from(self.instances) / (2 * u128::from(self.total_bytes))) as u32
    }

    /// Returns the ranks that cover any of the file.
    pub(super) fn readers(&self) -> RangeInclusive<u32> {
        self.rank_at(0)..=self.rank_at(self.file_bytes())
    }

    /// Returns the rank that owns a piece of an interleaved file. Earlier releases use the same
    /// rule, and can run beside this one during an upgrade.
    pub(super) fn piece_owner(&self, piece: u64) -> u32 {
        // Bit reversal visits the middle, the quarters, the eighths and so on, so any number of
        // pieces is spread evenly.
        let offset = (u128::from(self.file_bytes() + 1) * u128::from(piece.reverse_bits())) >> 64;
        self.rank_at(offset as u64)
    }

    /// Returns the offset in the file at which each reader starts, followed by the file's size.
    pub(super) fn share_bounds(&self) -> Vec<u64> {
        let share_start = |rank: u32| {
            let start =
                u128::from(self.total_bytes) * u128::from(rank) / u128::from(self.instances);
            (start as u64).saturating_sub(self.bytes.start).min(self.file_bytes())
        };
        let inner_bounds = self.readers().skip(1).map(share_start);
        std::iter::once(0).chain(inner_bounds).chain([self.file_bytes()]).collect()
    }

    /// Chooses how to divide the file.
    pub(super) fn assign(&self, file: &InputFile, batch: &BatchConfig) -> Assignment {
        let single_reader = Assignment::Single(self.rank_at(file.bytes / 2));
        let largest_share = self.share_bounds().windows(2).map(|pair| pair[1] - pair[0]).max();
        let other_shares = file.bytes - largest_share.unwrap_or(0);
        if other_shares <= self.bytes_per_instance() / 16 {
            return single_reader;
        }

        let name = file.name.to_lowercase();
        let is_compressed = batch.is_gzip
            || COMPRESSED_EXTENSIONS.iter().any(|extension| name.ends_with(extension));
        // Parquet under a folder such as `year=2024` may be split into rows.
        let format = FileFormat::detect(&file.name, batch, 1, name.contains('='));

        if format.is_ok_and(|format| format.split == SplitType::None) {
            single_reader
        } else if !is_compressed && file.bytes >= MIN_SHARED_BYTES {
            Assignment::Shared
        } else if file.bytes <= self.bytes_per_instance() / 4 * 5 {
            single_reader
        } else {
            // A single reader would leave the other copies of the model idle.
            Assignment::Interleaved
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_spread_evenly_over_the_readers_of_their_file() {
        for (instances, total) in (1..9).flat_map(|it| [(it, 1), (it, 1_000_003), (it, 1 << 50)]) {
            let span = FileSpan { bytes: 0..total, total_bytes: total, instances };
            let mut shares = vec![0_u64; instances as usize];
            (0..840).for_each(|piece| shares[span.piece_owner(piece) as usize] += 1);
            let is_even = |share: &u64| share.abs_diff(840 / u64::from(instances)) <= 4;
            assert!(total == 1 || shares.iter().all(is_even), "{shares:?}");

            let span = FileSpan { bytes: total / 3..total, ..span };
            assert!((0..99).all(|piece| span.readers().contains(&span.piece_owner(piece))));
        }
    }

    #[test]
    fn each_reader_gets_the_part_of_a_file_that_it_covers() {
        let spans = FileSpan::for_sizes([149, 0, 248].into_iter(), 4);
        let shares = Vec::from_iter(spans.iter().map(|span| (span.readers(), span.share_bounds())));
        let expected =
            [(0..=1, vec![0, 100, 149]), (1..=1, vec![0, 0]), (1..=3, vec![0, 49, 149, 248])];
        assert_eq!(shares, expected);
    }
}
