//! Single-step reduction for small inputs: every rank sends its partials (its local partial
//! results) to all other ranks, and each rank reduces them all.

use std::ops::Range;

use crate::sums::combination::PartialCombiner;
use crate::sums::element::Element;
use crate::tcp::payload::{ExchangePayload, ExpectedLength, WriteSlices};
use crate::tcp::reduce::ReductionMembers;

/// Limit on the total bytes that a rank sends in a single-step reduction. Above it, two steps are
/// faster because they send less (measured over loopback with 2 to 8 ranks).
const MAX_DIRECT_BYTES: usize = 128 << 10;

/// Returns whether a reduction of `bytes` bytes is small enough for a single step.
pub(crate) fn fits_direct_reduction(members: ReductionMembers<'_>, bytes: usize) -> bool {
    bytes.saturating_mul(members.plan.partial_counts.len() - 1) <= MAX_DIRECT_BYTES
}

/// The payload of a single-step reduction.
pub(crate) struct DirectReduction<'a, T> {
    local_rank: usize,
    plan: &'a PartialCombiner,
    partials: &'a [&'a [T]],
    /// The other ranks' partials, concatenated in rank order.
    receive_buffer: &'a mut [T],
    /// Number of elements in each partial.
    partial_len: usize,
}

impl<'a, T: Element> DirectReduction<'a, T> {
    pub(crate) fn new(
        local_rank: usize,
        plan: &'a PartialCombiner,
        partials: &'a [&'a [T]],
        receive_buffer: &'a mut [T],
        partial_len: usize,
    ) -> Self {
        Self { local_rank, plan, partials, receive_buffer, partial_len }
    }

    fn partial_bytes(&self) -> usize {
        self.partial_len * size_of::<T>()
    }
}

impl<T: Element> ExchangePayload for DirectReduction<'_, T> {
    fn outgoing_len(&self, peer: usize) -> Option<usize> {
        (peer != self.local_rank).then(|| self.partials.len() * self.partial_bytes())
    }

    fn incoming_len(&self, peer: usize) -> Option<ExpectedLength> {
        let bytes = self.plan.partial_counts[peer] * self.partial_bytes();
        (peer != self.local_rank).then_some(ExpectedLength::Exactly(bytes))
    }

    fn collect_sendable<'b>(&'b self, _: usize, range: Range<usize>, slices: &mut WriteSlices<'b>) {
        let mut offset = range.start;
        while offset < range.end {
            let partial_index = offset / self.partial_bytes();
            let offset_in_partial = offset % self.partial_bytes();
            let partial: &[u8] = bytemuck::cast_slice(self.partials[partial_index]);
            let slice = &partial
                [offset_in_partial..partial.len().min(offset_in_partial + range.end - offset)];
            if !slices.push(slice) {
                return;
            }
            offset += slice.len();
        }
    }

    fn receive_buffer(&mut self, peer: usize, range: Range<usize>) -> &mut [u8] {
        let peer_offset = self.plan.remote_offsets[peer] * self.partial_bytes();
        let receive_buffer: &mut [u8] = bytemuck::cast_slice_mut(self.receive_buffer);
        &mut receive_buffer[peer_offset + range.start..peer_offset + range.end]
    }
}
