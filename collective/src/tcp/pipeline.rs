//! The payload of a large reduction, which overlaps receiving, reducing and sending.
//!
//! Each rank reduces one chunk of the buffer, segment by segment. A segment is reduced as soon as
//! its last partial (a peer's partial result) arrives, while it is still in the CPU cache, and is
//! sent while later segments arrive. `schedule` defines the transfer order. The summation order
//! follows the reduction tree, regardless of arrival order.

use std::ops::Range;

use crate::call::ReduceOp;
use crate::sums::combination::PartialCombiner;
use crate::sums::element::Element;
use crate::tcp::payload::{ExchangePayload, ExpectedLength, WriteSlices};
use crate::tcp::schedule::{PayloadPiece, PiecePosition, SegmentSchedule};

/// Number of segments whose partials are buffered, each in its own slot of the scratch buffer. The
/// partials of a peer that is further ahead wait in its socket.
const SCRATCH_SLOTS: usize = 3;

/// Where this rank's partials are.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReductionInput<'a, T> {
    /// The output buffer holds the only partial. Overwriting it is safe, because a peer sends a
    /// segment's result only after receiving this rank's partial for that segment.
    InPlace,
    /// The partials are separate from the output.
    Partials(&'a [&'a [T]]),
}

/// A reduction in segments.
pub(crate) struct PipelinedReduction<'a, T> {
    local_rank: usize,
    schedule: SegmentSchedule<'a>,
    plan: &'a PartialCombiner,
    op: ReduceOp,
    /// Divides the sum if `op` is an average.
    average_divisor: u32,
    input: ReductionInput<'a, T>,
    /// The whole buffer, or this rank's chunk of it.
    output: &'a mut [T],
    /// The element index at which `output` starts within the whole buffer.
    output_offset: usize,
    /// Space for all peers' partials of [`SCRATCH_SLOTS`] segments.
    scratch: &'a mut [T],
    /// Bytes of partials that have arrived for the segment in each slot.
    received_bytes: [usize; SCRATCH_SLOTS],
    /// Number of segments of this rank's chunk reduced so far.
    reduced_segments: usize,
}

/// Returns the number of scratch elements that a reduction needs.
pub(crate) fn scratch_elements(
    schedule: &SegmentSchedule<'_>,
    combiner: &PartialCombiner,
) -> usize {
    SCRATCH_SLOTS * combiner.remote_count * schedule.segment_len
}

impl<'a, T: Element> PipelinedReduction<'a, T> {
    pub(crate) fn new(
        local_rank: usize,
        schedule: SegmentSchedule<'a>,
        combiner: &'a PartialCombiner,
        (op, average_divisor): (ReduceOp, u32),
        input: ReductionInput<'a, T>,
        (output, output_offset): (&'a mut [T], usize),
        scratch: &'a mut [T],
    ) -> Self {
        let mut pipeline = Self {
            local_rank,
            schedule,
            plan: combiner,
            op,
            average_divisor,
            input,
            output,
            output_offset,
            scratch,
            received_bytes: [0; SCRATCH_SLOTS],
            reduced_segments: 0,
        };

        // Empty segments and single-rank groups need no data from peers, so reduce them now.
        pipeline.reduce_ready_segments();
        pipeline
    }

    fn partial_counts(&self) -> &'a [usize] {
        &self.plan.partial_counts
    }

    fn partial(&self, index: usize) -> &[T] {
        match self.input {
            ReductionInput::InPlace => self.output,
            ReductionInput::Partials(partials) => partials[index],
        }
    }

    /// Returns the element range in `scratch` for a peer's partials of one local segment.
    fn scratch_range(&self, peer: usize, segment: usize) -> Range<usize> {
        let partial_index =
            segment % SCRATCH_SLOTS * self.plan.remote_count + self.plan.remote_offsets[peer];
        let start = partial_index * self.schedule.segment_len;
        start
            ..start
                + self.partial_counts()[peer]
                    * self.schedule.segment_range(self.local_rank, segment).len()
    }

    /// Reduces the segments whose partials have all arrived. Returns whether there were any.
    fn reduce_ready_segments(&mut self) -> bool {
        let previously_reduced = self.reduced_segments;
        while self.reduced_segments < self.schedule.segment_count {
            let segment = self.schedule.segment_range(self.local_rank, self.reduced_segments);
            let expected_bytes = self.plan.remote_count * segment.len() * size_of::<T>();
            let received_bytes = &mut self.received_bytes[self.reduced_segments % SCRATCH_SLOTS];
            if *received_bytes < expected_bytes {
                break;
            }

            *received_bytes = 0;
            self.reduce_segment(segment);
            self.reduced_segments += 1;
        }

        self.reduced_segments > previously_reduced
    }

    fn reduce_segment(&mut self, segment: Range<usize>) {
        let len = segment.len();
        if len == 0 {
            return;
        }

        let slot_start = self.reduced_segments % SCRATCH_SLOTS
            * self.plan.remote_count
            * self.schedule.segment_len;
        // A chunk's last segment may be short, which leaves gaps between the peers' partials. Pack
        // them together.
        let stride = self.schedule.segment_len;
        let remote_count = self.plan.remote_count;
        if len < stride {
            for peer in (0..self.partial_counts().len()).filter(|peer| *peer != self.local_rank) {
                let source = self.scratch_range(peer, self.reduced_segments);
                let destination = slot_start + self.plan.remote_offsets[peer] * len;
                self.scratch.copy_within(source, destination);
            }
        }

        let remote_partials = &self.scratch[slot_start..slot_start + remote_count * len];
        let op = self.op;
        let average_divisor = self.average_divisor;
        let output =
            &mut self.output[segment.start - self.output_offset..segment.end - self.output_offset];
        match self.input {
            ReductionInput::InPlace => {
                self.plan.combine_in_place(remote_partials, output, op, average_divisor)
            }
            ReductionInput::Partials(partials) => {
                let local_partials: Vec<&[T]> =
                    partials.iter().map(|part| &part[segment.clone()]).collect();
                self.plan.combine(&local_partials, remote_partials, output, op, average_divisor);
            }
        }
    }

    /// Returns the bytes to send from `position` on, or `None` if they are not computed yet.
    fn bytes_at(&self, peer: usize, position: PiecePosition) -> Option<&[u8]> {
        match position.piece {
            PayloadPiece::Partials(segment) => {
                let segment = self.schedule.segment_range(peer, segment);
                let partial_bytes = segment.len() * size_of::<T>();
                let part: &[u8] = bytemuck::cast_slice(
                    &self.partial(position.offset_in_piece / partial_bytes)[segment],
                );
                Some(&part[position.offset_in_piece % partial_bytes..])
            }
            PayloadPiece::Result(segment) if segment < self.reduced_segments => {
                let segment = self.schedule.segment_range(self.local_rank, segment);
                let range = segment.start - self.output_offset..segment.end - self.output_offset;
                let result: &[u8] = bytemuck::cast_slice(&self.output[range]);
                Some(&result[position.offset_in_piece..])
            }
            PayloadPiece::Result(_) => None,
        }
    }
}

impl<T: Element> ExchangePayload for PipelinedReduction<'_, T> {
    fn outgoing_len(&self, peer: usize) -> Option<usize> {
        (peer != self.local_rank).then(|| self.schedule.payload_bytes(self.local_rank, peer))
    }

    fn incoming_len(&self, peer: usize) -> Option<ExpectedLength> {
        (peer != self.local_rank)
            .then(|| ExpectedLength::Exactly(self.schedule.payload_bytes(peer, self.local_rank)))
    }

    fn collect_sendable<'b>(
        &'b self,
        peer: usize,
        mut range: Range<usize>,
        slices: &mut WriteSlices<'b>,
    ) {
        while !range.is_empty() {
            let position = self.schedule.locate(self.local_rank, peer, range.start);
            let Some(bytes) = self.bytes_at(peer, position) else { return };
            let bytes = &bytes[..bytes.len().min(range.len())];
            if !slices.push(bytes) {
                return;
            }
            range.start += bytes.len();
        }
    }

    fn receive_buffer(&mut self, peer: usize, range: Range<usize>) -> &mut [u8] {
        let PiecePosition { piece, offset_in_piece: start, piece_bytes: piece_len } =
            self.schedule.locate(peer, self.local_rank, range.start);
        let end = piece_len.min(start + range.len());
        match piece {
            PayloadPiece::Partials(segment) if segment < self.reduced_segments + SCRATCH_SLOTS => {
                let scratch_range = self.scratch_range(peer, segment);
                &mut bytemuck::cast_slice_mut(&mut self.scratch[scratch_range])[start..end]
            }
            // A peer that is too far ahead must wait.
            PayloadPiece::Partials(_) => &mut [],
            PayloadPiece::Result(segment) => {
                let segment = self.schedule.segment_range(peer, segment);
                let range = segment.start - self.output_offset..segment.end - self.output_offset;
                &mut bytemuck::cast_slice_mut(&mut self.output[range])[start..end]
            }
        }
    }

    fn on_received(&mut self, peer: usize, range: Range<usize>) -> bool {
        let position = self.schedule.locate(peer, self.local_rank, range.start);
        let PayloadPiece::Partials(segment) = position.piece else { return false };
        self.received_bytes[segment % SCRATCH_SLOTS] += range.len();
        self.reduce_ready_segments()
    }
}
