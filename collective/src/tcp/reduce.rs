//! Reductions over TCP. A small reduction takes one step. A large one runs as a pipelined
//! reduce-scatter and all-gather. Both algorithms combine the ranks' partial results (partials) in
//! the order of the same reduction tree, so their outputs are bitwise identical.

use api_job::Rank;

use crate::call::{NumberedCall, ReduceOp};
use crate::error::CollectiveResult;
use crate::mixed::RailPayload;
use crate::sums::chunk::chunk_range;
use crate::sums::combination::PartialCombiner;
use crate::sums::element::Element;
use crate::sums::lane_tree::LaneTree;
use crate::tcp::direct::{DirectReduction, fits_direct_reduction};
use crate::tcp::exchange::FrameExchange;
use crate::tcp::payload::{ExchangePayload, ExpectedLength};
use crate::tcp::peers::PeerMesh;
use crate::tcp::pipeline::{PipelinedReduction, ReductionInput, scratch_elements};
use crate::tcp::schedule::SegmentSchedule;

/// The ranks that take part in a reduction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReductionMembers<'a> {
    /// This rank's index among the members.
    pub local_index: usize,
    /// The order in which the members' partials are combined.
    pub plan: &'a PartialCombiner,
    /// Maps each rank of the group to its member index. `None` if all ranks take part.
    pub member_indices: Option<&'a [Option<usize>]>,
}

impl PeerMesh {
    /// Reduces `buffer` over ranks, in place on every rank.
    pub(crate) fn all_reduce<T: Element>(
        &mut self,
        call: NumberedCall,
        op: ReduceOp,
        buffer: &mut [T],
    ) -> CollectiveResult<()> {
        if self.world_size == 1 {
            return Ok(());
        }

        self.with_all_ranks(&LaneTree::new(self.world_size), |peers, members| {
            if !fits_direct_reduction(members, size_of_val(buffer)) {
                let schedule = SegmentSchedule::for_all_reduce(members, buffer);
                return peers.reduce_pipelined(
                    call,
                    op,
                    members,
                    schedule,
                    ReductionInput::InPlace,
                    // The output is the whole buffer, so its offset is 0.
                    (buffer, 0),
                );
            }

            let mut result_scratch = std::mem::take(&mut peers.result_scratch);
            let output = result_scratch.elements(buffer.len());
            peers.reduce_direct(call, op, members, &[buffer], output)?;
            buffer.copy_from_slice(output);
            peers.result_scratch = result_scratch;
            Ok(())
        })
    }

    /// Reduces `input` over ranks into this rank's chunk.
    pub(crate) fn reduce_scatter<T: Element>(
        &mut self,
        call: NumberedCall,
        op: ReduceOp,
        input: &[T],
        output: &mut [T],
    ) -> CollectiveResult<()> {
        self.with_all_ranks(&LaneTree::new(self.world_size), |peers, members| {
            let chunk = |rank| chunk_range(input.len(), peers.world_size, rank);
            let chunks = (0..peers.world_size).map(chunk).collect();
            let output_offset = chunk(peers.rank).start;
            let partial_counts = &members.plan.partial_counts;
            // `false`: each rank keeps its reduced chunk instead of sending it to the others.
            let schedule = SegmentSchedule::new(chunks, partial_counts, false, size_of::<T>());
            let output = (output, output_offset);
            peers.reduce_pipelined(
                call,
                op,
                members,
                schedule,
                ReductionInput::Partials(&[input]),
                output,
            )
        })
    }

    /// Sums the partials of all ranks into `output`, on every rank. The lanes are the leaves of
    /// `tree`, which fixes the summation order.
    pub(crate) fn reduce_lanes<T: Element>(
        &mut self,
        call: NumberedCall,
        tree: &LaneTree,
        partials: &[&[T]],
        output: &mut [T],
    ) -> CollectiveResult<()> {
        self.with_all_ranks(tree, |peers, members| {
            peers.reduce_among(call, ReduceOp::Sum, members, partials, output)
        })
    }

    /// Calls `body` with all ranks as members. The combiner is cached, because consecutive
    /// reductions usually share a tree.
    fn with_all_ranks(
        &mut self,
        tree: &LaneTree,
        body: impl FnOnce(&mut Self, ReductionMembers<'_>) -> CollectiveResult<()>,
    ) -> CollectiveResult<()> {
        let combiner = match self.cached_combiner.take() {
            Some(cached_combiner) if cached_combiner.matches_tree(tree) => cached_combiner,
            _ => PartialCombiner::new(tree, Rank(self.rank), self.world_size),
        };

        let local_index = self.rank as usize;
        body(self, ReductionMembers { local_index, plan: &combiner, member_indices: None })?;
        self.cached_combiner = Some(combiner);
        Ok(())
    }

    /// Reduces the partials of all members into `output`, on every member.
    pub(crate) fn reduce_among<T: Element>(
        &mut self,
        call: NumberedCall,
        op: ReduceOp,
        members: ReductionMembers<'_>,
        partials: &[&[T]],
        output: &mut [T],
    ) -> CollectiveResult<()> {
        if fits_direct_reduction(members, size_of_val(output)) {
            return self.reduce_direct(call, op, members, partials, output);
        }
        let schedule = SegmentSchedule::for_all_reduce(members, output);
        self.reduce_pipelined(
            call,
            op,
            members,
            schedule,
            ReductionInput::Partials(partials),
            (output, 0),
        )
    }

    /// Reduces in one step: each member sends its partials to all others and reduces them all.
    fn reduce_direct<T: Element>(
        &mut self,
        call: NumberedCall,
        op: ReduceOp,
        members: ReductionMembers<'_>,
        partials: &[&[T]],
        output: &mut [T],
    ) -> CollectiveResult<()> {
        let len = output.len();
        let combiner = members.plan;
        let mut scratch = std::mem::take(&mut self.receive_scratch);
        let remote_partials = scratch.elements::<T>(combiner.remote_count * len);

        if self.is_sparse() {
            self.gather_partials(call, members, partials, remote_partials, len)?;
        } else {
            let mut payload =
                DirectReduction::new(members.local_index, combiner, partials, remote_partials, len);
            self.run_exchange(call, members, &mut payload)?;
        }
        combiner.combine(partials, remote_partials, output, op, self.world_size);

        self.receive_scratch = scratch;
        Ok(())
    }

    /// Collects the other members' partials, each of `len` elements, over a logarithmic number of
    /// links.
    fn gather_partials<T: Element>(
        &mut self,
        call: NumberedCall,
        members: ReductionMembers<'_>,
        partials: &[&[T]],
        remote_partials: &mut [T],
        len: usize,
    ) -> CollectiveResult<()> {
        let partial_bytes = len * size_of::<T>();
        let local_partials: Vec<T> = partials.concat();
        let local_block = bytemuck::cast_slice::<T, u8>(&local_partials).to_vec();
        let blocks = self.bruck_gather(call, members.member_indices, local_block, |member| {
            ExpectedLength::Exactly(members.plan.partial_counts[member] * partial_bytes)
        })?;

        let remote_bytes: &mut [u8] = bytemuck::cast_slice_mut(remote_partials);
        for (member, block) in blocks.iter().enumerate() {
            if member != members.local_index {
                let offset = members.plan.remote_offsets[member] * partial_bytes;
                remote_bytes[offset..][..block.len()].copy_from_slice(block);
            }
        }
        Ok(())
    }

    /// Reduces each member's chunk segment by segment, and also distributes the results if the
    /// schedule requires it. `output` is the destination slice and its element offset within the
    /// whole buffer.
    pub(crate) fn reduce_pipelined<T: Element>(
        &mut self,
        call: NumberedCall,
        op: ReduceOp,
        members: ReductionMembers<'_>,
        schedule: SegmentSchedule<'_>,
        input: ReductionInput<'_, T>,
        output: (&mut [T], usize),
    ) -> CollectiveResult<()> {
        let ReductionMembers { local_index, plan: combiner, .. } = members;
        let schedule = schedule.with_protocol(self.protocol);
        let mut receive_scratch = std::mem::take(&mut self.receive_scratch);
        let scratch = receive_scratch.elements(scratch_elements(&schedule, combiner));

        let op_and_divisor = (op, self.world_size);
        let mut payload = PipelinedReduction::new(
            local_index,
            schedule,
            combiner,
            op_and_divisor,
            input,
            output,
            scratch,
        );
        self.run_exchange(call, members, &mut payload)?;

        self.receive_scratch = receive_scratch;
        Ok(())
    }

    fn run_exchange(
        &mut self,
        call: NumberedCall,
        members: ReductionMembers<'_>,
        payload: &mut dyn ExchangePayload,
    ) -> CollectiveResult<()> {
        // 0 is the phase: the index of this exchange within the call.
        match members.member_indices {
            None => FrameExchange::run(self, call, 0, payload),
            Some(member_indices) => {
                // `RailPayload` translates between ranks and member indices.
                FrameExchange::run(
                    self,
                    call,
                    0,
                    &mut RailPayload { inner: payload, host_by_rank: member_indices },
                )
            }
        }
    }
}

impl<'a> SegmentSchedule<'a> {
    /// Creates a schedule in which each member reduces one chunk and receives the full result.
    fn for_all_reduce<T>(members: ReductionMembers<'a>, output: &[T]) -> Self {
        let partial_counts = &members.plan.partial_counts;
        let member_count = partial_counts.len() as u32;
        let chunks = (0..member_count)
            .map(|member| chunk_range(output.len(), member_count, member))
            .collect();
        // `true`: each member sends its reduced chunk to the others.
        Self::new(chunks, partial_counts, true, size_of::<T>())
    }
}
