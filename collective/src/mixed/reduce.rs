//! Hierarchical reductions: reduce within each host, reduce across hosts, then distribute within
//! each host.
//!
//! A *rail* consists of the i-th rank of every host, and a rank's *share* is the part of a buffer
//! that its rail carries. A host's *region* consists of the result chunks of its ranks. *Lanes* are
//! the leaves of the fixed summation tree.

use std::ops::Range;

use api_job::Rank;

use super::MixedTransport;
use crate::call::{NumberedCall, ReduceOp};
use crate::error::CollectiveResult;
use crate::shared::{HostReduction, HostSumPlans};
use crate::sums::chunk::chunk_range;
use crate::sums::combination::PartialCombiner;
use crate::sums::element::Element;
use crate::sums::lane_tree::{LaneTree, Subtree};
use crate::tcp::peers::PeerMesh;
use crate::tcp::pipeline::ReductionInput;
use crate::tcp::reduce::ReductionMembers;
use crate::tcp::schedule::SegmentSchedule;

/// The parameters shared by all phases of a reduction.
struct MixedReduction {
    site: NumberedCall,
    op: ReduceOp,
    /// How this host's partial sums are combined.
    sums: HostSumPlans,
    /// The number of sums that this host contributes.
    sum_count: usize,
    /// How the sums of all hosts are combined.
    cross_host_combiner: PartialCombiner,
}

impl MixedTransport {
    /// Reduces `buffer` over ranks, in place on every rank.
    pub(crate) fn all_reduce<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        op: ReduceOp,
        buffer: &mut [T],
    ) -> CollectiveResult<()> {
        let reduction =
            self.plan_reduction(peers, numbered_call, op, &LaneTree::new(peers.world_size));
        let shares = self.hosts.shares(buffer.len());
        self.reduce_within_host(peers, &reduction, &[&*buffer], &shares)?;
        self.reduce_across_hosts(
            peers,
            &reduction,
            &mut buffer[shares[self.hosts.local_rank as usize].clone()],
        )?;
        self.shared.all_gather_ranges(peers, numbered_call, buffer, &shares)
    }

    /// Sums the partials of all ranks into `output`, on every rank.
    pub(crate) fn reduce_lanes<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        tree: &LaneTree,
        partials: &[&[T]],
        output: &mut [T],
    ) -> CollectiveResult<()> {
        let reduction = self.plan_reduction(peers, numbered_call, ReduceOp::Sum, tree);
        let shares = self.hosts.shares(output.len());
        self.reduce_within_host(peers, &reduction, partials, &shares)?;
        self.reduce_across_hosts(
            peers,
            &reduction,
            &mut output[shares[self.hosts.local_rank as usize].clone()],
        )?;
        self.shared.all_gather_ranges(peers, numbered_call, output, &shares)
    }

    /// Reduces `input` over all ranks into this rank's chunk. Each host receives its ranks' chunks,
    /// split over the rails, and then distributes them locally.
    pub(crate) fn reduce_scatter<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        op: ReduceOp,
        input: &[T],
        output: &mut [T],
    ) -> CollectiveResult<()> {
        let reduction =
            self.plan_reduction(peers, numbered_call, op, &LaneTree::new(peers.world_size));
        let local_rank = self.hosts.local_rank as usize;
        let host_index = self.hosts.host_index;

        // Lay out this rank's share of each host's region consecutively.
        let mut chunks: Vec<Range<usize>> = Vec::new();
        for host in 0..self.hosts.rank_ranges.len() {
            let start = chunks.last().map_or(0, |chunk| chunk.end);
            let shares = self.hosts.shares(self.hosts.host_region(host, input.len()).len());
            chunks.push(start..start + shares[local_rank].len());
        }

        let len = chunks.last().map_or(0, |chunk| chunk.end);

        let mut scratch = std::mem::take(&mut self.sums_scratch);
        let sums = scratch.elements::<T>(reduction.sum_count * len);
        for (host, chunk) in chunks.iter().enumerate() {
            let region = self.hosts.host_region(host, input.len());
            let shares = self.hosts.shares(region.len());
            let mut outputs = split_equally(sums, len, reduction.sum_count);
            outputs.iter_mut().for_each(|sum| *sum = &mut std::mem::take(sum)[chunk.clone()]);
            let host_reduction = reduction.host_reduction(&shares);
            self.shared.reduce_shares(peers, &host_reduction, &[&input[region]], &mut outputs)?;
        }

        let region = self.hosts.host_region(host_index, input.len());
        let shares = self.hosts.shares(region.len());
        let mut region_scratch = std::mem::take(&mut self.region_scratch);
        let host_result = region_scratch.elements::<T>(region.len());
        if self.hosts.rail().is_some() {
            let partials: Vec<&[T]> =
                (0..reduction.sum_count).map(|sum_index| &sums[sum_index * len..][..len]).collect();
            let output = &mut host_result[shares[local_rank].clone()];
            let output_offset = chunks[host_index].start;
            let schedule = SegmentSchedule::new(
                chunks,
                &reduction.cross_host_combiner.partial_counts,
                // Each host keeps its own chunk, so the results are not gathered.
                false,
                size_of::<T>(),
            );
            let members = self.rail_members(&reduction);
            let input = ReductionInput::Partials(&partials);
            peers.reduce_pipelined(
                numbered_call,
                op,
                members,
                schedule,
                input,
                (output, output_offset),
            )?;
        }

        self.shared.all_gather_ranges(peers, numbered_call, host_result, &shares)?;
        let chunk = chunk_range(input.len(), peers.world_size, peers.rank);
        output.copy_from_slice(&host_result[chunk.start - region.start..chunk.end - region.start]);

        self.sums_scratch = scratch;
        self.region_scratch = region_scratch;
        Ok(())
    }

    fn plan_reduction(
        &self,
        peers: &PeerMesh,
        numbered_call: NumberedCall,
        op: ReduceOp,
        tree: &LaneTree,
    ) -> MixedReduction {
        let lanes = |rank| tree.lanes_of(rank, peers.world_size);
        let host_subtrees = |rank_range: &Range<u32>| -> Vec<Subtree> {
            tree.owned_subtrees(lanes(rank_range.start).start..lanes(rank_range.end - 1).end)
        };

        let local_subtrees = host_subtrees(&self.hosts.local_ranks());
        let subtrees_by_local_rank: Vec<_> =
            self.hosts.local_ranks().map(|rank| tree.owned_subtrees(lanes(rank))).collect();
        let sum_plans = HostSumPlans::new(&subtrees_by_local_rank, &local_subtrees);

        let subtrees_by_host = self.hosts.rank_ranges.iter().map(host_subtrees).collect();
        let cross_host_combiner =
            PartialCombiner::from_nodes(tree, Rank(self.hosts.host_index as u32), subtrees_by_host);
        MixedReduction {
            site: numbered_call,
            op,
            sums: sum_plans,
            sum_count: local_subtrees.len(),
            cross_host_combiner,
        }
    }

    /// Returns the members of this rank's rail.
    fn rail_members<'a>(&'a self, reduction: &'a MixedReduction) -> ReductionMembers<'a> {
        ReductionMembers {
            local_index: self.hosts.host_index,
            plan: &reduction.cross_host_combiner,
            member_indices: Some(&self.rail_peer_hosts),
        }
    }

    /// Computes the host-level sums for this rank's share.
    fn reduce_within_host<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        reduction: &MixedReduction,
        partials: &[&[T]],
        shares: &[Range<usize>],
    ) -> CollectiveResult<()> {
        let len = shares[self.hosts.local_rank as usize].len();
        let mut scratch = std::mem::take(&mut self.sums_scratch);
        let mut outputs = split_equally(
            scratch.elements::<T>(reduction.sum_count * len),
            len,
            reduction.sum_count,
        );
        self.shared.reduce_shares(
            peers,
            &reduction.host_reduction(shares),
            partials,
            &mut outputs,
        )?;
        self.sums_scratch = scratch;
        Ok(())
    }

    /// Reduces this rank's share over all hosts, on every rank of its rail.
    fn reduce_across_hosts<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        reduction: &MixedReduction,
        output: &mut [T],
    ) -> CollectiveResult<()> {
        if self.hosts.rail().is_none() {
            return Ok(());
        }

        let len = output.len();
        let mut scratch = std::mem::take(&mut self.sums_scratch);
        let sums = scratch.elements::<T>(reduction.sum_count * len);
        let partials: Vec<&[T]> =
            (0..reduction.sum_count).map(|sum_index| &sums[sum_index * len..][..len]).collect();
        peers.reduce_among(
            reduction.site,
            reduction.op,
            self.rail_members(reduction),
            &partials,
            output,
        )?;
        self.sums_scratch = scratch;
        Ok(())
    }
}

impl MixedReduction {
    /// Describes the within-host phase. An average is computed as a sum here, and divided once at
    /// the end.
    fn host_reduction<'a>(&'a self, shares: &'a [Range<usize>]) -> HostReduction<'a> {
        let op = if self.op == ReduceOp::Avg { ReduceOp::Sum } else { self.op };
        HostReduction { site: self.site, op, avg_divisor: 1, sums: &self.sums, shares }
    }
}

/// Splits `memory` into `count` parts of `len` elements. `len` may be 0.
fn split_equally<T>(mut memory: &mut [T], len: usize, count: usize) -> Vec<&mut [T]> {
    let mut parts = Vec::with_capacity(count);
    for _ in 0..count {
        let (part, rest) = std::mem::take(&mut memory).split_at_mut(len);
        parts.push(part);
        memory = rest;
    }
    parts
}
