//! Reductions over the connections: small ones in one step, large ones in two. Both combine
//! partials in the order of the tree, so both give the same bits.

use api_job::Rank;

use crate::call::{CallSite, ReduceOp};
use crate::error::Outcome;
use crate::mixed::Rail;
use crate::sums::chunk::chunk_range;
use crate::sums::combination::Combination;
use crate::sums::element::Element;
use crate::sums::lane_tree::LaneTree;
use crate::tcp::direct::{Direct, is_small};
use crate::tcp::exchange::Exchange;
use crate::tcp::payload::Payload;
use crate::tcp::peers::Peers;
use crate::tcp::pipeline::{Input, Pipeline, scratch_elements};
use crate::tcp::schedule::Schedule;

/// The ranks that take part in a reduction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Members<'a> {
    /// This process among them.
    pub own: usize,
    /// How their partials are combined.
    pub combination: &'a Combination,
    /// By rank of the group: its number among the members. Absent if all ranks take part.
    pub rail: Option<&'a [Option<usize>]>,
}

impl Peers {
    /// Reduces `buffer` over ranks, in place on every rank.
    pub(crate) fn all_reduce<T: Element>(
        &mut self,
        site: CallSite,
        op: ReduceOp,
        buffer: &mut [T],
    ) -> Outcome<()> {
        if self.world == 1 {
            return Ok(());
        }
        self.with_members(&LaneTree::new(self.world), |peers, members| {
            if !is_small(members, size_of_val(buffer)) {
                let schedule = Schedule::of_members(members, buffer);
                return peers.pipeline(site, op, members, schedule, Input::InPlace, (buffer, 0));
            }
            let mut reduced = std::mem::take(&mut peers.reduced);
            let output = reduced.elements(buffer.len());
            peers.direct(site, op, members, &[buffer], output)?;
            buffer.copy_from_slice(output);
            peers.reduced = reduced;
            Ok(())
        })
    }

    /// Reduces `input` over ranks into this rank's chunk.
    pub(crate) fn reduce_scatter<T: Element>(
        &mut self,
        site: CallSite,
        op: ReduceOp,
        input: &[T],
        output: &mut [T],
    ) -> Outcome<()> {
        self.with_members(&LaneTree::new(self.world), |peers, members| {
            let chunk = |rank| chunk_range(input.len(), peers.world, rank);
            let (chunks, base) = ((0..peers.world).map(chunk).collect(), chunk(peers.rank).start);
            let counts = &members.combination.counts;
            let schedule = Schedule::new(chunks, counts, false, size_of::<T>());
            let output = (output, base);
            peers.pipeline(site, op, members, schedule, Input::Partials(&[input]), output)
        })
    }

    /// Sums the partials of all ranks into `output`, on every rank.
    pub(crate) fn reduce_lanes<T: Element>(
        &mut self,
        site: CallSite,
        tree: &LaneTree,
        partials: &[&[T]],
        output: &mut [T],
    ) -> Outcome<()> {
        self.with_members(tree, |peers, members| {
            peers.reduce_among(site, ReduceOp::Sum, members, partials, output)
        })
    }

    /// Calls `body` with all ranks as members. Most reductions combine partials like the one
    /// before, so how they are combined is kept.
    fn with_members(
        &mut self,
        tree: &LaneTree,
        body: impl FnOnce(&mut Self, Members<'_>) -> Outcome<()>,
    ) -> Outcome<()> {
        let combination = match self.combination.take() {
            Some(last) if last.is_of(tree) => last,
            _ => Combination::new(tree, Rank(self.rank), self.world),
        };
        let own = self.rank as usize;
        body(self, Members { own, combination: &combination, rail: None })?;
        self.combination = Some(combination);
        Ok(())
    }

    /// Reduces the partials of all members into `output`, on every member.
    pub(crate) fn reduce_among<T: Element>(
        &mut self,
        site: CallSite,
        op: ReduceOp,
        members: Members<'_>,
        partials: &[&[T]],
        output: &mut [T],
    ) -> Outcome<()> {
        if is_small(members, size_of_val(output)) {
            return self.direct(site, op, members, partials, output);
        }
        let schedule = Schedule::of_members(members, output);
        self.pipeline(site, op, members, schedule, Input::Partials(partials), (output, 0))
    }

    /// Every member sends all its partials to all others, and each reduces all of them.
    fn direct<T: Element>(
        &mut self,
        site: CallSite,
        op: ReduceOp,
        members: Members<'_>,
        partials: &[&[T]],
        output: &mut [T],
    ) -> Outcome<()> {
        let (len, combination) = (output.len(), members.combination);
        let mut scratch = std::mem::take(&mut self.received);
        let received = scratch.elements::<T>(combination.foreign * len);
        let mut payload = Direct::new(members.own, combination, partials, (received, len));
        self.exchange(site, members, &mut payload)?;
        combination.run(partials, received, output, op, self.world);
        self.received = scratch;
        Ok(())
    }

    /// Every member reduces its chunk, segment by segment, and sends it to all others at the same
    /// time if the schedule says so. `output` is a buffer, or the part of it from an element on.
    pub(crate) fn pipeline<T: Element>(
        &mut self,
        site: CallSite,
        op: ReduceOp,
        members: Members<'_>,
        schedule: Schedule<'_>,
        input: Input<'_, T>,
        output: (&mut [T], usize),
    ) -> Outcome<()> {
        let Members { own, combination, .. } = members;
        let mut received = std::mem::take(&mut self.received);
        let scratch = received.elements(scratch_elements(&schedule, combination));
        let op = (op, self.world);
        let mut payload = Pipeline::new(own, schedule, combination, op, input, output, scratch);
        self.exchange(site, members, &mut payload)?;
        self.received = received;
        Ok(())
    }

    fn exchange(
        &mut self,
        site: CallSite,
        members: Members<'_>,
        payload: &mut dyn Payload,
    ) -> Outcome<()> {
        match members.rail {
            None => Exchange::run(self, site, 0, payload),
            Some(members) => Exchange::run(self, site, 0, &mut Rail { inner: payload, members }),
        }
    }
}

impl<'a> Schedule<'a> {
    /// For a result that goes to every member, each of which reduces a chunk.
    fn of_members<T>(members: Members<'a>, output: &[T]) -> Self {
        let counts = &members.combination.counts;
        let world = counts.len() as u32;
        let chunks = (0..world).map(|member| chunk_range(output.len(), world, member)).collect();
        Self::new(chunks, counts, true, size_of::<T>())
    }
}
