//! Reductions in three phases: inside each host, between hosts, inside each host.

use std::ops::Range;

use api_job::Rank;

use super::Mixed;
use crate::call::{CallSite, ReduceOp};
use crate::error::Outcome;
use crate::shared::{Reducing, Sums};
use crate::sums::chunk::chunk_range;
use crate::sums::combination::Combination;
use crate::sums::element::Element;
use crate::sums::lane_tree::{LaneTree, Subtree};
use crate::tcp::peers::Peers;
use crate::tcp::pipeline::Input;
use crate::tcp::reduce::Members;
use crate::tcp::schedule::Schedule;

/// What all phases of a reduction need.
struct Call {
    site: CallSite,
    op: ReduceOp,
    /// The sums of this host's partials.
    sums: Sums,
    /// Number of these sums.
    own: usize,
    /// How the sums of all hosts are combined.
    hosts: Combination,
}

impl Mixed {
    /// Reduces `buffer` over ranks, in place on every rank.
    pub(crate) fn all_reduce<T: Element>(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        op: ReduceOp,
        buffer: &mut [T],
    ) -> Outcome<()> {
        let call = self.call(peers, site, op, &LaneTree::new(peers.world));
        let shares = self.hosts.shares(buffer.len());
        self.inside(peers, &call, &[&*buffer], &shares)?;
        self.between(peers, &call, &mut buffer[shares[self.hosts.local as usize].clone()])?;
        self.shared.spread(peers, site, buffer, &shares)
    }

    /// Sums the partials of all ranks into `output`, on every rank.
    pub(crate) fn reduce_lanes<T: Element>(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        tree: &LaneTree,
        partials: &[&[T]],
        output: &mut [T],
    ) -> Outcome<()> {
        let call = self.call(peers, site, ReduceOp::Sum, tree);
        let shares = self.hosts.shares(output.len());
        self.inside(peers, &call, partials, &shares)?;
        self.between(peers, &call, &mut output[shares[self.hosts.local as usize].clone()])?;
        self.shared.spread(peers, site, output, &shares)
    }

    /// Reduces `input` over ranks into this rank's chunk. Each host gets the chunks of all its
    /// ranks, divided among its rails, and there each rank gets its own.
    pub(crate) fn reduce_scatter<T: Element>(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        op: ReduceOp,
        input: &[T],
        output: &mut [T],
    ) -> Outcome<()> {
        let call = self.call(peers, site, op, &LaneTree::new(peers.world));
        let (local, own) = (self.hosts.local as usize, self.hosts.own);
        // This rank's shares for all hosts, one after another.
        let mut chunks: Vec<Range<usize>> = Vec::new();
        for host in 0..self.hosts.runs.len() {
            let from = chunks.last().map_or(0, |chunk| chunk.end);
            let shares = self.hosts.shares(self.hosts.region(host, input.len()).len());
            chunks.push(from..from + shares[local].len());
        }
        let len = chunks.last().map_or(0, |chunk| chunk.end);
        let mut scratch = std::mem::take(&mut self.sums);
        let sums = scratch.elements::<T>(call.own * len);
        for (host, chunk) in chunks.iter().enumerate() {
            let region = self.hosts.region(host, input.len());
            let shares = self.hosts.shares(region.len());
            let mut outputs = parts(sums, len, call.own);
            outputs.iter_mut().for_each(|sum| *sum = &mut std::mem::take(sum)[chunk.clone()]);
            let reducing = call.reducing(&shares);
            self.shared.reduce_shares(peers, &reducing, &[&input[region]], &mut outputs)?;
        }
        let region = self.hosts.region(own, input.len());
        let shares = self.hosts.shares(region.len());
        let mut memory = std::mem::take(&mut self.region);
        let spread = memory.elements::<T>(region.len());
        if self.hosts.rail().is_some() {
            let partials: Vec<&[T]> = (0..call.own).map(|sum| &sums[sum * len..][..len]).collect();
            let (output, base) = (&mut spread[shares[local].clone()], chunks[own].start);
            let schedule = Schedule::new(chunks, &call.hosts.counts, false, size_of::<T>());
            let (members, input) = (self.members(&call), Input::Partials(&partials));
            peers.pipeline(site, op, members, schedule, input, (output, base))?;
        }
        self.shared.spread(peers, site, spread, &shares)?;
        let chunk = chunk_range(input.len(), peers.world, peers.rank);
        output.copy_from_slice(&spread[chunk.start - region.start..chunk.end - region.start]);
        (self.sums, self.region) = (scratch, memory);
        Ok(())
    }

    fn call(&self, peers: &Peers, site: CallSite, op: ReduceOp, tree: &LaneTree) -> Call {
        let lanes = |rank| tree.lanes_of(rank, peers.world);
        let of_host = |run: &Range<u32>| -> Vec<Subtree> {
            tree.owned_subtrees(lanes(run.start).start..lanes(run.end - 1).end)
        };
        let own = of_host(&self.hosts.here());
        let nodes: Vec<_> =
            self.hosts.here().map(|rank| tree.owned_subtrees(lanes(rank))).collect();
        let sums = Sums::new(&nodes, &own);
        let hosts = self.hosts.runs.iter().map(of_host).collect();
        let hosts = Combination::of(tree, Rank(self.hosts.own as u32), hosts);
        Call { site, op, sums, own: own.len(), hosts }
    }

    /// The ranks of this rank's rail.
    fn members<'a>(&'a self, call: &'a Call) -> Members<'a> {
        Members { own: self.hosts.own, combination: &call.hosts, rail: Some(&self.rail) }
    }

    /// Computes this host's sums of this rank's share.
    fn inside<T: Element>(
        &mut self,
        peers: &mut Peers,
        call: &Call,
        partials: &[&[T]],
        shares: &[Range<usize>],
    ) -> Outcome<()> {
        let len = shares[self.hosts.local as usize].len();
        let mut scratch = std::mem::take(&mut self.sums);
        let mut outputs = parts(scratch.elements::<T>(call.own * len), len, call.own);
        self.shared.reduce_shares(peers, &call.reducing(shares), partials, &mut outputs)?;
        self.sums = scratch;
        Ok(())
    }

    /// Reduces this rank's share over all hosts, on every rank of its rail.
    fn between<T: Element>(
        &mut self,
        peers: &mut Peers,
        call: &Call,
        output: &mut [T],
    ) -> Outcome<()> {
        if self.hosts.rail().is_none() {
            return Ok(());
        }
        let len = output.len();
        let mut scratch = std::mem::take(&mut self.sums);
        let sums = scratch.elements::<T>(call.own * len);
        let partials: Vec<&[T]> = (0..call.own).map(|sum| &sums[sum * len..][..len]).collect();
        peers.reduce_among(call.site, call.op, self.members(call), &partials, output)?;
        self.sums = scratch;
        Ok(())
    }
}

impl Call {
    /// The reduction inside a host. An average is divided only once, after the last sum.
    fn reducing<'a>(&'a self, shares: &'a [Range<usize>]) -> Reducing<'a> {
        let op = if self.op == ReduceOp::Avg { ReduceOp::Sum } else { self.op };
        Reducing { site: self.site, op, count: 1, sums: &self.sums, shares }
    }
}

/// Memory in a number of equal parts, which may be empty.
fn parts<T>(mut memory: &mut [T], len: usize, count: usize) -> Vec<&mut [T]> {
    let mut parts = Vec::with_capacity(count);
    for _ in 0..count {
        let (part, rest) = std::mem::take(&mut memory).split_at_mut(len);
        parts.push(part);
        memory = rest;
    }
    parts
}
