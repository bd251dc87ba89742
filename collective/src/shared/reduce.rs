//! Reductions over shared memory: a rank combines partials in the order of the tree, directly from
//! the windows of the others and its own buffer.
//!
//! In a small reduction every rank writes all its partials to its window and combines all of them,
//! so it waits only once. A large one is done in pieces: a rank writes the others' shares to its
//! window, combines its own share into its result window, and copies the others' results. It copies
//! the results of the piece before, so it seldom waits. Each byte is copied into a window and out
//! of one, and windows stay in the caches. Two ranks have a faster way for sums: [`super::pair`].

#![allow(unsafe_code, reason = "views of memory that other processes share")]

use std::ops::Range;

use super::Shared;
use super::segment::Count;
use crate::call::{CallSite, ReduceOp};
use crate::checks::invalid;
use crate::error::Outcome;
use crate::sums::chunk::chunk_range;
use crate::sums::combine::Plan;
use crate::sums::element::Element;
use crate::sums::lane_tree::{LaneTree, Subtree};
use crate::tcp::peers::Peers;

/// Most bytes of all partials of a rank in a small reduction.
const DIRECT_BYTES: usize = 32 << 10;
/// Pieces begin on cache lines.
const LINE: usize = 64;

/// The sums that the ranks of a host compute from their partials.
#[derive(Debug)]
pub(crate) struct Sums {
    /// Number of partials of each rank, and the highest of these numbers.
    counts: Vec<usize>,
    most: usize,
    /// For each sum: its partials, counted over all ranks, and how they are combined.
    plans: Vec<(Range<usize>, Plan)>,
}

impl Sums {
    /// The sums of some nodes of a tree. Together they consist of all partials of all ranks, in
    /// lane order.
    pub(crate) fn new(nodes: &[Vec<Subtree>], wanted: &[Subtree]) -> Self {
        let counts: Vec<usize> = nodes.iter().map(Vec::len).collect();
        let most = counts.iter().copied().max().unwrap_or(1).max(1);
        let (nodes, mut at) = (nodes.concat(), 0);
        let plans = wanted
            .iter()
            .map(|node| {
                let parts = nodes[at..].iter().take_while(|part| part.start < node.end()).count();
                let range = at..at + parts;
                at = range.end;
                let plan = Plan::new(*node, &nodes[range.clone()]);
                (range, plan.expect("together the ranks own all lanes of a node"))
            })
            .collect();
        Self { counts, most, plans }
    }
}

/// The arguments of a reduction over the ranks of a host.
#[derive(Debug)]
pub(crate) struct Reducing<'a> {
    pub site: CallSite,
    pub op: ReduceOp,
    /// An average is divided by this.
    pub count: u32,
    pub sums: &'a Sums,
    /// The elements that each rank reduces.
    pub shares: &'a [Range<usize>],
}

/// The buffers of this rank. They are pointers, because the same buffer may be input and output.
struct Operands<T> {
    /// Each has `len` elements.
    partials: Vec<*const T>,
    len: usize,
    /// One for each sum: of `len` elements, or of this rank's share of them.
    outputs: Vec<*mut T>,
    /// An output gets only this rank's share.
    scatter: bool,
}

impl Shared {
    /// Reduces `buffer` over ranks, in place on every rank.
    pub(crate) fn all_reduce<T: Element>(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        op: ReduceOp,
        buffer: &mut [T],
    ) -> Outcome<()> {
        let tree = LaneTree::new(self.ranks as u32);
        let output = buffer.as_mut_ptr();
        let operands = Operands {
            partials: vec![output.cast_const()],
            len: buffer.len(),
            outputs: vec![output],
            scatter: false,
        };
        self.reduce(peers, site, op, &tree, &operands)
    }

    /// Reduces `input` over ranks into this rank's chunk.
    pub(crate) fn reduce_scatter<T: Element>(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        op: ReduceOp,
        input: &[T],
        output: &mut [T],
    ) -> Outcome<()> {
        let own = chunk_range(input.len(), self.ranks as u32, self.rank as u32);
        assert_eq!(own.len(), output.len(), "the output is this rank's chunk");
        let tree = LaneTree::new(self.ranks as u32);
        let (partials, outputs) = (vec![input.as_ptr()], vec![output.as_mut_ptr()]);
        let operands = Operands { partials, len: input.len(), outputs, scatter: true };
        self.reduce(peers, site, op, &tree, &operands)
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
        let len = output.len();
        assert!(partials.iter().all(|part| part.len() == len), "partials are as long as their sum");
        let partials = partials.iter().map(|part| part.as_ptr()).collect();
        let outputs = vec![output.as_mut_ptr()];
        let operands = Operands { partials, len, outputs, scatter: false };
        self.reduce(peers, site, ReduceOp::Sum, tree, &operands)
    }

    /// Computes this rank's share of each sum of this host, for a call over several hosts.
    pub(crate) fn reduce_shares<T: Element>(
        &mut self,
        peers: &mut Peers,
        reducing: &Reducing<'_>,
        partials: &[&[T]],
        outputs: &mut [&mut [T]],
    ) -> Outcome<()> {
        let Reducing { sums, shares, .. } = reducing;
        let len = shares.iter().map(|share| share.end).max().unwrap_or(0);
        let own = shares[self.rank].len();
        assert!(partials.iter().all(|part| part.len() == len), "shares are of the partials");
        assert!(outputs.iter().all(|output| output.len() == own), "outputs are as long as a share");
        assert_eq!(outputs.len(), sums.plans.len(), "an output for every sum");
        let partials = partials.iter().map(|part| part.as_ptr()).collect();
        let outputs = outputs.iter_mut().map(|output| output.as_mut_ptr()).collect();
        self.run(peers, reducing, &Operands { partials, len, outputs, scatter: true })
    }

    fn reduce<T: Element>(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        op: ReduceOp,
        tree: &LaneTree,
        operands: &Operands<T>,
    ) -> Outcome<()> {
        let ranks = self.ranks as u32;
        let sums = Sums::new(&tree.owned_by_ranks(ranks), &[tree.root()]);
        let shares: Vec<_> =
            (0..ranks).map(|rank| chunk_range(operands.len, ranks, rank)).collect();
        let reducing = Reducing { site, op, count: ranks, sums: &sums, shares: &shares };
        self.run(peers, &reducing, operands)
    }

    fn run<T: Element>(
        &mut self,
        peers: &mut Peers,
        reducing: &Reducing<'_>,
        operands: &Operands<T>,
    ) -> Outcome<()> {
        let Sums { counts, most, .. } = reducing.sums;
        assert_eq!(counts[self.rank], operands.partials.len(), "a partial per owned subtree");
        let bytes = operands.len * size_of::<T>() * most;
        if self.ranks == 1 || bytes <= DIRECT_BYTES.min(self.segment.window()) {
            return self.direct(peers, reducing, operands);
        }
        // In a pair, both ranks add all elements. That is too slow for half precision.
        if const { size_of::<T>() >= 4 }
            && *counts == [1, 1]
            && !operands.scatter
            && matches!(reducing.op, ReduceOp::Sum | ReduceOp::Avg)
        {
            let (call, buffers) =
                ((reducing.site, reducing.op), (operands.partials[0], operands.outputs[0]));
            // SAFETY: the caller's buffers: one for both, or a shared and a mutable slice.
            return unsafe { self.sum_of_pair(peers, call, buffers, operands.len) };
        }
        self.pieces(peers, reducing, operands)
    }

    /// Every rank writes all its partials to its window and combines what it needs. A rank that is
    /// alone on its host writes nothing.
    fn direct<T: Element>(
        &mut self,
        peers: &mut Peers,
        reducing: &Reducing<'_>,
        operands: &Operands<T>,
    ) -> Outcome<()> {
        let Reducing { site, op, count, sums, shares } = *reducing;
        let len = operands.len;
        let alone = self.ranks == 1;
        self.begin(peers, site)?;
        for (index, partial) in operands.partials.iter().enumerate().filter(|_| !alone) {
            // SAFETY: `len` elements of the caller, which nobody writes to meanwhile.
            let partial = unsafe { std::slice::from_raw_parts(*partial, len) };
            self.stage(index * len * size_of::<T>(), bytemuck::cast_slice(partial));
        }
        self.publish(site, 1);
        self.await_all_staged(peers, site)?;
        let wanted = if operands.scatter { shares[self.rank].clone() } else { 0..len };
        let half = self.half();
        let mut parts: Vec<&[T]> = Vec::with_capacity(sums.counts.iter().sum());
        for (rank, count) in sums.counts.iter().enumerate() {
            let window = self.segment.stage(rank, half).cast::<T>();
            for index in 0..*count {
                // SAFETY: the caller's partials, if this rank is alone. Otherwise inside the window
                // of a rank that has staged this round, and does not write to it before all have
                // reduced the round. Windows are aligned to pages.
                parts.push(unsafe {
                    if alone {
                        view(operands.partials[index], &wanted)
                    } else {
                        let first = window.as_ptr().cast_const().add(index * len);
                        view(first, &wanted)
                    }
                });
            }
        }
        for ((range, plan), output) in sums.plans.iter().zip(&operands.outputs) {
            // SAFETY: the caller's output of that length. No other view of it exists: the partials
            // are read from the windows, or if this rank is alone, they are in other memory than
            // the output (only `reduce_shares` is called then).
            let output = unsafe { std::slice::from_raw_parts_mut(*output, wanted.len()) };
            plan.run(&parts[range.clone()], output, op, count);
        }
        self.end_round();
        Ok(())
    }

    /// Piece by piece; every rank combines its own share.
    fn pieces<T: Element>(
        &mut self,
        peers: &mut Peers,
        reducing: &Reducing<'_>,
        operands: &Operands<T>,
    ) -> Outcome<()> {
        let Reducing { site, op, count, sums, shares } = *reducing;
        let Sums { counts, most, plans } = sums;
        let ranks = self.ranks;
        let slots = (ranks - 1) * most;
        let piece = self.segment.window() / slots / LINE * LINE / size_of::<T>();
        if piece == 0 {
            // This depends only on the call, so all ranks find the same.
            let message = format!(
                "{ranks} ranks with {most} partials each do not fit shared memory: expected fewer \
                 lanes, or a transport of TCP"
            );
            return invalid(site, message);
        }
        let part = |rank: usize, round: usize| {
            let share = &shares[rank];
            let from = (share.start + round * piece).min(share.end);
            from..(from + piece).min(share.end)
        };
        // The window of a rank has slots for every other rank, one for each partial.
        let slot = |window_of: usize, reader: usize, index: usize| {
            ((reader - usize::from(reader > window_of)) * most + index) * piece
        };
        let longest = shares.iter().map(Range::len).max().unwrap_or(0);
        let rounds = longest.div_ceil(piece).max(1);
        let own_start = shares[self.rank].start;
        for round in 0..rounds {
            self.begin(peers, site)?;
            for reader in self.others() {
                let range = part(reader, round);
                for (index, partial) in operands.partials.iter().enumerate() {
                    // SAFETY: a range of the caller's partial. `copy_results` writes only to
                    // earlier pieces, and not during this borrow.
                    let from = unsafe { view(*partial, &range) };
                    let at = slot(self.rank, reader, index) * size_of::<T>();
                    self.stage(at, bytemuck::cast_slice(from));
                }
            }
            self.publish(site, rounds as u64);
            self.await_all_staged(peers, site)?;
            let own = part(self.rank, round);
            let half = self.half();
            let mut parts: Vec<&[T]> = Vec::with_capacity(counts.iter().sum());
            for (rank, count) in counts.iter().enumerate() {
                for index in 0..*count {
                    // SAFETY: this rank's own piece, which nobody has written to yet, or the slot
                    // for this rank in a window that its owner does not write to until this rank
                    // has reduced the round.
                    parts.push(unsafe {
                        if rank == self.rank {
                            view(operands.partials[index], &own)
                        } else {
                            let window = self.segment.stage(rank, half).cast::<T>();
                            let at = slot(rank, self.rank, index);
                            view(window.as_ptr().cast_const(), &(at..at + own.len()))
                        }
                    });
                }
            }
            if operands.scatter {
                for ((range, plan), output) in plans.iter().zip(&operands.outputs) {
                    // SAFETY: the caller's output, which is in other memory than its input.
                    let output = unsafe {
                        let from = output.add(own.start - own_start);
                        std::slice::from_raw_parts_mut(from, own.len())
                    };
                    plan.run(&parts[range.clone()], output, op, count);
                }
                peers.meter.count(own.len() * size_of::<T>());
                self.end_round();
                continue;
            }
            let ([(_, plan)], [output]) = (plans.as_slice(), operands.outputs.as_slice()) else {
                unreachable!("a sum for all is the sum of all");
            };
            self.wait_all(peers, site, Count::COPIED, self.round.wrapping_sub(1))?;
            let window = self.segment.result(self.rank, half).cast::<T>();
            // SAFETY: this rank's own result window; all have copied the result that was in it
            // before.
            let result = unsafe { std::slice::from_raw_parts_mut(window.as_ptr(), own.len()) };
            plan.run(&parts, result, op, count);
            drop(parts);
            peers.meter.count(size_of_val(result));
            self.reduced();
            // SAFETY: this rank's piece of the output; no view of its input exists any more.
            unsafe {
                output.add(own.start).copy_from_nonoverlapping(result.as_ptr(), own.len());
            }
            self.round = self.round.wrapping_add(1);
            if round > 0 {
                let range = |rank| part(rank, round - 1);
                self.copy_results(peers, site, self.round.wrapping_sub(1), *output, range)?;
            }
        }
        if let ([output], false) = (operands.outputs.as_slice(), operands.scatter) {
            let range = |rank| part(rank, rounds - 1);
            self.copy_results(peers, site, self.round, *output, range)?;
        }
        Ok(())
    }

    /// Copies the results of the other ranks that they published when they counted up to `upto`.
    fn copy_results<T: Element>(
        &mut self,
        peers: &mut Peers,
        site: CallSite,
        upto: u32,
        output: *mut T,
        range: impl Fn(usize) -> Range<usize>,
    ) -> Outcome<()> {
        for rank in self.others() {
            self.wait(peers, site, rank, Count::REDUCED, upto)?;
            let half = upto.wrapping_sub(1) as usize % 2;
            let (window, range) = (self.segment.result(rank, half).cast::<T>(), range(rank));
            // SAFETY: its owner has published the result, and does not write to it before all have
            // copied it. No view of this piece of the caller's buffer exists.
            unsafe {
                output.add(range.start).copy_from_nonoverlapping(window.as_ptr(), range.len());
            }
        }
        self.count(Count::COPIED, upto);
        Ok(())
    }
}

/// A range of a buffer.
///
/// # Safety
/// The range is inside the buffer, which nobody writes to while the view is used.
unsafe fn view<'a, T>(buffer: *const T, range: &Range<usize>) -> &'a [T] {
    // SAFETY: as the caller promises.
    unsafe { std::slice::from_raw_parts(buffer.add(range.start), range.len()) }
}
