//! Reductions over shared memory. A rank combines partial results ("partials"), reading directly
//! from its own buffer and the other ranks' windows (their regions of the shared memory).
//!
//! The order is fixed by the lane tree, a binary tree whose leaves (*lanes*) are slices of the
//! global batch. Each partial is the sum of one subtree.
//!
//! In a small reduction, every rank writes all its partials to its window and combines everyone's,
//! so it waits only once.
//!
//! A large reduction gives each rank a share of the elements, and runs in pieces. For each piece, a
//! rank writes the other ranks' shares to its window, reduces its own share into its result window,
//! and copies the other ranks' results. The copying lags one piece behind, so a rank seldom waits.
//! Each byte is copied into one window and out of one, and the windows stay in the CPU caches.
//!
//! Sums over two ranks have a faster path: [`super::pair`].

#![allow(unsafe_code, reason = "views of memory that other processes share")]

use std::ops::Range;

use super::SharedMemory;
use super::segment::CounterId;
use crate::call::{NumberedCall, ReduceOp};
use crate::checks::invalid_call;
use crate::error::CollectiveResult;
use crate::sums::chunk::chunk_range;
use crate::sums::combine::ReductionPlan;
use crate::sums::element::Element;
use crate::sums::lane_tree::{LaneTree, Subtree};
use crate::tcp::peers::PeerMesh;

/// The maximum total size of a rank's partials in a small reduction.
const MAX_DIRECT_BYTES: usize = 32 << 10;
/// Pieces are aligned to cache lines.
const CACHE_LINE_BYTES: usize = 64;

/// The sums that the ranks of a host compute from their partials.
#[derive(Debug)]
pub(crate) struct HostSumPlans {
    /// The number of partials on each rank.
    partial_counts: Vec<usize>,
    max_partials: usize,
    /// For each sum, the range of its partials (indexed across all ranks) and how to combine them.
    plans: Vec<(Range<usize>, ReductionPlan)>,
}

impl HostSumPlans {
    /// Plans one sum for each of `target_nodes`, which together must cover all ranks' partials in
    /// lane order.
    pub(crate) fn new(subtrees_by_rank: &[Vec<Subtree>], target_nodes: &[Subtree]) -> Self {
        let partial_counts: Vec<usize> = subtrees_by_rank.iter().map(Vec::len).collect();
        let max_partials = partial_counts.iter().copied().max().unwrap_or(1).max(1);

        let all_subtrees = subtrees_by_rank.concat();
        let mut next_partial = 0;
        let plans = target_nodes
            .iter()
            .map(|node| {
                let partial_count = all_subtrees[next_partial..]
                    .iter()
                    .take_while(|part| part.start < node.end())
                    .count();
                let range = next_partial..next_partial + partial_count;
                next_partial = range.end;
                let plan = ReductionPlan::new(*node, &all_subtrees[range.clone()]);
                (range, plan.expect("together the ranks own all lanes of a node"))
            })
            .collect();

        Self { partial_counts, max_partials, plans }
    }
}

/// The arguments of a reduction over the ranks of a host.
#[derive(Debug)]
pub(crate) struct HostReduction<'a> {
    pub site: NumberedCall,
    pub op: ReduceOp,
    /// The divisor when the operation is an average.
    pub avg_divisor: u32,
    pub sums: &'a HostSumPlans,
    /// The elements that each rank reduces.
    pub shares: &'a [Range<usize>],
}

/// This rank's buffers, as raw pointers because the same buffer may be both input and output.
struct Operands<T> {
    /// The inputs, with `len` elements each.
    partials: Vec<*const T>,
    len: usize,
    /// The output of each sum, holding either `len` elements or this rank's share of them.
    outputs: Vec<*mut T>,
    /// Whether the outputs receive only this rank's share.
    scatter: bool,
}

impl SharedMemory {
    /// Reduces `buffer` over ranks, in place on every rank.
    pub(crate) fn all_reduce<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        op: ReduceOp,
        buffer: &mut [T],
    ) -> CollectiveResult<()> {
        let tree = LaneTree::new(self.ranks as u32);
        let output = buffer.as_mut_ptr();
        let operands = Operands {
            partials: vec![output.cast_const()],
            len: buffer.len(),
            outputs: vec![output],
            scatter: false,
        };
        self.reduce(peers, numbered_call, op, &tree, &operands)
    }

    /// Reduces `input` over ranks into this rank's chunk.
    pub(crate) fn reduce_scatter<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        op: ReduceOp,
        input: &[T],
        output: &mut [T],
    ) -> CollectiveResult<()> {
        let local_chunk = chunk_range(input.len(), self.ranks as u32, self.rank as u32);
        assert_eq!(local_chunk.len(), output.len(), "the output is this rank's chunk");

        let tree = LaneTree::new(self.ranks as u32);
        let partials = vec![input.as_ptr()];
        let outputs = vec![output.as_mut_ptr()];
        let operands = Operands { partials, len: input.len(), outputs, scatter: true };
        self.reduce(peers, numbered_call, op, &tree, &operands)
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
        let len = output.len();
        assert!(partials.iter().all(|part| part.len() == len), "partials are as long as their sum");

        let partials = partials.iter().map(|part| part.as_ptr()).collect();
        let outputs = vec![output.as_mut_ptr()];
        let operands = Operands { partials, len, outputs, scatter: false };
        self.reduce(peers, numbered_call, ReduceOp::Sum, tree, &operands)
    }

    /// Runs the within-host phase of a reduction over several hosts: computes this rank's share of
    /// each of the host's sums.
    pub(crate) fn reduce_shares<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        reduction: &HostReduction<'_>,
        partials: &[&[T]],
        outputs: &mut [&mut [T]],
    ) -> CollectiveResult<()> {
        let HostReduction { sums, shares, .. } = reduction;
        let len = shares.iter().map(|share| share.end).max().unwrap_or(0);
        let share_len = shares[self.rank].len();
        assert!(
            partials.iter().all(|part| part.len() == len),
            "shares must come from partial sums of equal length"
        );
        assert!(
            outputs.iter().all(|output| output.len() == share_len),
            "outputs are as long as a share"
        );
        assert_eq!(outputs.len(), sums.plans.len(), "an output for every sum");

        let partials = partials.iter().map(|part| part.as_ptr()).collect();
        let outputs = outputs.iter_mut().map(|output| output.as_mut_ptr()).collect();
        self.run_reduction(peers, reduction, &Operands { partials, len, outputs, scatter: true })
    }

    fn reduce<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        op: ReduceOp,
        tree: &LaneTree,
        operands: &Operands<T>,
    ) -> CollectiveResult<()> {
        let ranks = self.ranks as u32;
        let sums = HostSumPlans::new(&tree.subtrees_by_rank(ranks), &[tree.root()]);
        let shares: Vec<_> =
            (0..ranks).map(|rank| chunk_range(operands.len, ranks, rank)).collect();
        let reduction = HostReduction {
            site: numbered_call,
            op,
            avg_divisor: ranks,
            sums: &sums,
            shares: &shares,
        };
        self.run_reduction(peers, &reduction, operands)
    }

    fn run_reduction<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        reduction: &HostReduction<'_>,
        operands: &Operands<T>,
    ) -> CollectiveResult<()> {
        let HostSumPlans { partial_counts, max_partials, .. } = reduction.sums;
        assert_eq!(
            partial_counts[self.rank],
            operands.partials.len(),
            "a partial per owned subtree"
        );

        let bytes = operands.len * size_of::<T>() * max_partials;
        if self.ranks == 1 || bytes <= MAX_DIRECT_BYTES.min(self.segment.window_bytes()) {
            return self.reduce_directly(peers, reduction, operands);
        }

        // On the two-rank path, both ranks add every element, which is too slow for half precision.
        if const { size_of::<T>() >= 4 }
            && *partial_counts == [1, 1]
            && !operands.scatter
            && matches!(reduction.op, ReduceOp::Sum | ReduceOp::Avg)
        {
            let (input, output) = (operands.partials[0], operands.outputs[0]);
            // SAFETY: the pointers come from the caller: either one buffer used in place, or a
            // shared slice and a mutable slice.
            return unsafe {
                self.sum_two_ranks(peers, reduction.site, reduction.op, input, output, operands.len)
            };
        }

        self.reduce_in_pieces(peers, reduction, operands)
    }

    /// Reduces in one round: every rank writes all its partials to its window and combines the
    /// elements it needs. A rank that is alone on its host writes nothing.
    fn reduce_directly<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        reduction: &HostReduction<'_>,
        operands: &Operands<T>,
    ) -> CollectiveResult<()> {
        let HostReduction { site: numbered_call, op, avg_divisor, sums, shares } = *reduction;
        let len = operands.len;
        let is_only_rank = self.ranks == 1;

        self.start_round(peers, numbered_call)?;
        for (index, partial) in operands.partials.iter().enumerate().filter(|_| !is_only_rank) {
            // SAFETY: the caller's partial has `len` elements, and nothing writes to it during this
            // borrow.
            let partial = unsafe { std::slice::from_raw_parts(*partial, len) };
            self.stage(index * len * size_of::<T>(), bytemuck::cast_slice(partial));
        }
        // This call takes a single round.
        self.publish(numbered_call, 1);
        self.await_all_staged(peers, numbered_call)?;

        let output_range = if operands.scatter { shares[self.rank].clone() } else { 0..len };
        let parity = self.round_parity();
        let mut parts: Vec<&[T]> = Vec::with_capacity(sums.partial_counts.iter().sum());
        for (rank, count) in sums.partial_counts.iter().enumerate() {
            let window = self.segment.data_window(rank, parity).cast::<T>();
            #[expect(
                clippy::needless_range_loop,
                reason = "other ranks' partials are in their windows"
            )]
            for index in 0..*count {
                // SAFETY: a lone rank reads the caller's partials. Otherwise the range lies in the
                // window of a rank that has staged this round and will not write to it until all
                // ranks have reduced the round. Windows are page-aligned.
                parts.push(unsafe {
                    if is_only_rank {
                        view_range(operands.partials[index], &output_range)
                    } else {
                        let partial_ptr = window.as_ptr().cast_const().add(index * len);
                        view_range(partial_ptr, &output_range)
                    }
                });
            }
        }

        for ((range, plan), output) in sums.plans.iter().zip(&operands.outputs) {
            // SAFETY: the caller's output has this length and is not aliased. The partials are read
            // from the windows or, for a lone rank (which only calls `reduce_shares`), from memory
            // separate from the output.
            let output = unsafe { std::slice::from_raw_parts_mut(*output, output_range.len()) };
            plan.run(&parts[range.clone()], output, op, avg_divisor);
        }

        self.finish_round();
        Ok(())
    }

    /// Reduces one piece per round, with every rank combining its own share.
    fn reduce_in_pieces<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        reduction: &HostReduction<'_>,
        operands: &Operands<T>,
    ) -> CollectiveResult<()> {
        let HostReduction { site: numbered_call, op, avg_divisor, sums, shares } = *reduction;
        let HostSumPlans { partial_counts, max_partials, plans } = sums;
        let ranks = self.ranks;
        let slots = (ranks - 1) * max_partials;
        let piece_len = self.segment.window_bytes() / slots / CACHE_LINE_BYTES * CACHE_LINE_BYTES
            / size_of::<T>();
        if piece_len == 0 {
            // The condition depends only on the call, so all ranks fail together.
            let message = format!(
                "{ranks} ranks with {max_partials} partials each do not fit in shared memory: use \
                 fewer lanes or the TCP transport"
            );
            return invalid_call(numbered_call, message);
        }

        let piece_range = |rank: usize, round: usize| {
            let share = &shares[rank];
            let start = (share.start + round * piece_len).min(share.end);
            start..(start + piece_len).min(share.end)
        };
        // A rank's window has one slot per partial for every other rank. The owner needs no slots,
        // so higher readers shift down by one.
        let slot_offset = |owner: usize, reader: usize, index: usize| {
            ((reader - usize::from(reader > owner)) * max_partials + index) * piece_len
        };

        let max_share_len = shares.iter().map(Range::len).max().unwrap_or(0);
        let rounds = max_share_len.div_ceil(piece_len).max(1);
        let share_start = shares[self.rank].start;
        for round in 0..rounds {
            self.start_round(peers, numbered_call)?;
            for reader in self.other_ranks() {
                let range = piece_range(reader, round);
                for (index, partial) in operands.partials.iter().enumerate() {
                    // SAFETY: a range of the caller's partial. `copy_results` writes only to
                    // earlier pieces, and not during this borrow.
                    let source = unsafe { view_range(*partial, &range) };
                    let offset = slot_offset(self.rank, reader, index) * size_of::<T>();
                    self.stage(offset, bytemuck::cast_slice(source));
                }
            }
            self.publish(numbered_call, rounds as u64);
            self.await_all_staged(peers, numbered_call)?;

            let local_range = piece_range(self.rank, round);
            let parity = self.round_parity();
            let mut parts: Vec<&[T]> = Vec::with_capacity(partial_counts.iter().sum());
            for (rank, count) in partial_counts.iter().enumerate() {
                #[expect(
                    clippy::needless_range_loop,
                    reason = "other ranks' partials are in their windows"
                )]
                for index in 0..*count {
                    // SAFETY: this rank's own piece, which nobody has written to yet, or the slot
                    // for this rank in a window that its owner does not write to until this rank
                    // has reduced the round.
                    parts.push(unsafe {
                        if rank == self.rank {
                            view_range(operands.partials[index], &local_range)
                        } else {
                            let window = self.segment.data_window(rank, parity).cast::<T>();
                            let offset = slot_offset(rank, self.rank, index);
                            view_range(
                                window.as_ptr().cast_const(),
                                &(offset..offset + local_range.len()),
                            )
                        }
                    });
                }
            }

            if operands.scatter {
                for ((range, plan), output) in plans.iter().zip(&operands.outputs) {
                    // SAFETY: the caller's output does not overlap its input.
                    let output = unsafe {
                        let output_ptr = output.add(local_range.start - share_start);
                        std::slice::from_raw_parts_mut(output_ptr, local_range.len())
                    };
                    plan.run(&parts[range.clone()], output, op, avg_divisor);
                }
                peers.meter.add_bytes(local_range.len() * size_of::<T>());
                self.finish_round();
                continue;
            }

            // Without `scatter`, there is exactly one sum: that of the whole tree.
            let ([(_, plan)], [output]) = (plans.as_slice(), operands.outputs.as_slice()) else {
                unreachable!("a sum for all is the sum of all");
            };
            self.wait_for_all_ranks(
                peers,
                numbered_call,
                CounterId::COPIED,
                self.round.wrapping_sub(1),
            )?;
            let window = self.segment.result_window(self.rank, parity).cast::<T>();
            // SAFETY: this rank owns the result window, and all ranks have copied its previous
            // contents.
            let result =
                unsafe { std::slice::from_raw_parts_mut(window.as_ptr(), local_range.len()) };
            plan.run(&parts, result, op, avg_divisor);
            drop(parts);
            peers.meter.add_bytes(size_of_val(result));
            self.mark_reduced();

            // SAFETY: this rank's piece of the output; no view of its input exists any more.
            unsafe {
                output
                    .add(local_range.start)
                    .copy_from_nonoverlapping(result.as_ptr(), local_range.len());
            }

            self.round = self.round.wrapping_add(1);
            if round > 0 {
                let range = |rank| piece_range(rank, round - 1);
                self.copy_results(
                    peers,
                    numbered_call,
                    self.round.wrapping_sub(1),
                    *output,
                    range,
                )?;
            }
        }

        if let ([output], false) = (operands.outputs.as_slice(), operands.scatter) {
            let range = |rank| piece_range(rank, rounds - 1);
            self.copy_results(peers, numbered_call, self.round, *output, range)?;
        }
        Ok(())
    }

    /// Copies the results that the other ranks published when their `REDUCED` counters reached
    /// `reduced_rounds`.
    fn copy_results<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        reduced_rounds: u32,
        output: *mut T,
        piece_range_of: impl Fn(usize) -> Range<usize>,
    ) -> CollectiveResult<()> {
        for rank in self.other_ranks() {
            self.wait_for_rank(peers, numbered_call, rank, CounterId::REDUCED, reduced_rounds)?;
            let parity = reduced_rounds.wrapping_sub(1) as usize % 2;
            let window = self.segment.result_window(rank, parity).cast::<T>();
            let range = piece_range_of(rank);
            // SAFETY: the window's owner has published the result and will not overwrite it until
            // all ranks have copied it. This piece of the caller's buffer is not borrowed.
            unsafe {
                output.add(range.start).copy_from_nonoverlapping(window.as_ptr(), range.len());
            }
        }

        self.advance_counter(CounterId::COPIED, reduced_rounds);
        Ok(())
    }
}

/// Borrows a range of a raw buffer.
///
/// # Safety
/// The range must lie inside the buffer, and nothing may write to it while the slice is in use.
unsafe fn view_range<'a, T>(buffer: *const T, range: &Range<usize>) -> &'a [T] {
    // SAFETY: guaranteed by the caller.
    unsafe { std::slice::from_raw_parts(buffer.add(range.start), range.len()) }
}
