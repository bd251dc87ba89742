//! The order in which a rank sends the pieces of a large reduction to a peer.
//!
//! Every rank owns a chunk of the buffer and reduces it segment by segment. Its payload to each
//! peer interleaves its partials (partial results) for the peer's segments with its own reduced
//! segments:
//!
//! ```text
//! partials 0, partials 1, partials 2, result 0, partials 3, result 1, …
//! ```
//! A segment's result is sent some segments after its partials. This *lead* keeps the link busy
//! while the peers' partials are on their way. It cannot deadlock: a result needs only its
//! segment's partials, which come earlier in every rank's payload.

use std::ops::Range;

use crate::communicator::Protocol;

/// The lead in segments with [`Protocol::Flat`].
const SHORT_LEAD_SEGMENTS: usize = 2;
/// The lead in bytes with [`Protocol::Hierarchical`]. At 32 Gbit/s, a link carries this in 2 ms.
const DEEP_LEAD_BYTES: usize = 8 << 20;
/// Upper size limit of one partial of a segment.
const MAX_SEGMENT_BYTES: usize = 256 << 10;
/// Target size of all partials of a segment together, chosen to fit in the L2 cache.
const TARGET_WORKING_SET_BYTES: usize = 512 << 10;
/// Lower size limit of one partial of a segment. Smaller ones would need too many system calls.
const MIN_SEGMENT_BYTES: usize = 32 << 10;

/// A part of a payload. The value is the segment index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PayloadPiece {
    /// The sender's partials of a segment of the receiver's chunk.
    Partials(usize),
    /// A segment of the sender's chunk, reduced.
    Result(usize),
}

/// A position inside a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PiecePosition {
    pub piece: PayloadPiece,
    /// In bytes.
    pub offset_in_piece: usize,
    /// The size of the whole piece.
    pub piece_bytes: usize,
}

/// The layout of all payloads of one reduction.
#[derive(Debug)]
pub(crate) struct SegmentSchedule<'a> {
    /// The element range that each rank owns.
    chunks: Vec<Range<usize>>,
    /// Number of partials that each rank contributes.
    partial_counts: &'a [usize],
    /// Elements per segment. A chunk's last segment may be shorter or empty.
    pub segment_len: usize,
    /// Number of segments in every chunk.
    pub segment_count: usize,
    /// Number of segments by which a rank's partials run ahead of its results.
    lead_segments: usize,
    /// True for all-reduce, false for reduce-scatter.
    sends_results: bool,
    element_bytes: usize,
}

impl<'a> SegmentSchedule<'a> {
    pub(crate) fn new(
        chunks: Vec<Range<usize>>,
        partial_counts: &'a [usize],
        sends_results: bool,
        element_bytes: usize,
    ) -> Self {
        let max_chunk_len = chunks.iter().map(Range::len).max().unwrap_or(0);
        let total_partials: usize = partial_counts.iter().sum();
        let segment_bytes = (TARGET_WORKING_SET_BYTES / total_partials.max(1))
            .clamp(MIN_SEGMENT_BYTES, MAX_SEGMENT_BYTES);
        let segment_len = (segment_bytes / element_bytes).min(max_chunk_len).max(1);
        let segment_count = max_chunk_len.div_ceil(segment_len);
        Self {
            chunks,
            partial_counts,
            segment_len,
            segment_count,
            lead_segments: SHORT_LEAD_SEGMENTS,
            sends_results,
            element_bytes,
        }
    }

    /// Sets the lead that `protocol` prescribes.
    pub(crate) fn with_protocol(mut self, protocol: Protocol) -> Self {
        if protocol == Protocol::Hierarchical {
            // The payloads to all peers share this rank's link.
            let peers = self.chunks.len().saturating_sub(1).max(1);
            let bytes_per_segment = peers * self.segment_len * self.element_bytes;
            self.lead_segments = (DEEP_LEAD_BYTES / bytes_per_segment).max(SHORT_LEAD_SEGMENTS);
        }
        self
    }

    /// Returns the element range of one segment of a rank's chunk.
    pub(crate) fn segment_range(&self, rank: usize, segment: usize) -> Range<usize> {
        let Range { start, end } = self.chunks[rank];
        let boundary = |segment: usize| (start + segment * self.segment_len).min(end);
        boundary(segment)..boundary(segment + 1)
    }

    /// Returns the size of the payload that rank `from` sends to rank `to`.
    pub(crate) fn payload_bytes(&self, from: usize, to: usize) -> usize {
        // The last results trail the last partials by the lead, so the payload ends there.
        self.partials_offset(from, to, self.segment_count + self.lead_segments)
    }

    /// Returns the byte offset in the payload at which a segment's partials start.
    fn partials_offset(&self, from: usize, to: usize, segment: usize) -> usize {
        let prefix_bytes = |rank: usize, segment_count: usize| {
            (segment_count * self.segment_len).min(self.chunks[rank].len()) * self.element_bytes
        };
        let result_bytes = if self.sends_results {
            prefix_bytes(from, segment.saturating_sub(self.lead_segments))
        } else {
            0
        };
        self.partial_counts[from] * prefix_bytes(to, segment) + result_bytes
    }

    /// Finds the piece that contains `offset` by binary search. `offset` must be within the
    /// payload.
    pub(crate) fn locate(&self, from: usize, to: usize, offset: usize) -> PiecePosition {
        let mut low = 0;
        let mut high = self.segment_count + self.lead_segments;
        while high - low > 1 {
            let middle = low.midpoint(high);
            if self.partials_offset(from, to, middle) <= offset {
                low = middle
            } else {
                high = middle
            }
        }

        let offset_in_piece = offset - self.partials_offset(from, to, low);
        let partials_bytes =
            self.partial_counts[from] * self.segment_range(to, low).len() * self.element_bytes;
        if offset_in_piece < partials_bytes {
            return PiecePosition {
                piece: PayloadPiece::Partials(low),
                offset_in_piece,
                piece_bytes: partials_bytes,
            };
        }

        let result_segment = low - self.lead_segments;
        let piece_bytes = self.segment_range(from, result_segment).len() * self.element_bytes;
        PiecePosition {
            piece: PayloadPiece::Result(result_segment),
            offset_in_piece: offset_in_piece - partials_bytes,
            piece_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sums::chunk::chunk_range;

    #[test]
    fn pieces_cover_the_payload_and_results_follow_their_partials() {
        let lens = [0, 1, 5, 20_000, 300_000, 1_000_003, 5_000_003];
        let protocols = [Protocol::Flat, Protocol::Hierarchical];
        for (len, protocol) in lens.into_iter().flat_map(|len| protocols.map(|it| (len, it))) {
            for (sends_results, partial_counts) in
                [(false, [1, 3, 2]), (true, [1, 3, 2]), (true, [0, 3, 0])]
            {
                let chunks = (0..3).map(|rank| chunk_range(len, 3, rank)).collect();
                // Three ranks, with 4-byte elements.
                let schedule = SegmentSchedule::new(chunks, &partial_counts, sends_results, 4)
                    .with_protocol(protocol);
                for (from, to) in [(0, 1), (1, 0), (2, 1)] {
                    let mut offset = 0;
                    let mut pieces = Vec::new();
                    while offset < schedule.payload_bytes(from, to) {
                        let position = schedule.locate(from, to, offset);
                        assert_eq!((position.offset_in_piece, position.piece_bytes > 0), (0, true));
                        let last_offset = offset + position.piece_bytes - 1;
                        let last_position =
                            PiecePosition { offset_in_piece: position.piece_bytes - 1, ..position };
                        assert_eq!(schedule.locate(from, to, last_offset), last_position);
                        pieces.push(position);
                        offset += position.piece_bytes;
                    }
                    assert_eq!(offset, schedule.payload_bytes(from, to));

                    let total_piece_bytes = |is_partials: bool| {
                        let matches = |position: &&PiecePosition| {
                            matches!(position.piece, PayloadPiece::Partials(_)) == is_partials
                        };
                        pieces
                            .iter()
                            .filter(matches)
                            .map(|position| position.piece_bytes)
                            .sum::<usize>()
                    };
                    let chunk_bytes = |rank| chunk_range(len, 3, rank as u32).len() * 4;
                    assert_eq!(total_piece_bytes(true), partial_counts[from] * chunk_bytes(to));
                    assert_eq!(
                        total_piece_bytes(false),
                        if sends_results { chunk_bytes(from) } else { 0 }
                    );

                    // A result never precedes its segment's partials.
                    for (index, position) in pieces.iter().enumerate() {
                        let PayloadPiece::Result(result_segment) = position.piece else { continue };
                        let has_late_partials = pieces[index..].iter().any(
                            |later_position| matches!(later_position.piece, PayloadPiece::Partials(segment) if segment <= result_segment),
                        );
                        assert!(!has_late_partials, "{pieces:?}");
                    }
                }
            }
        }
    }
}
