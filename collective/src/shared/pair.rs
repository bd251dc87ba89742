//! A fast path for large all-reduce sums between exactly two ranks. Each rank sends all its
//! elements and adds its peer's.
//!
//! Moving cache lines between cores dominates the cost. After reading a line of a window (a shared
//! buffer), a rank therefore writes its own next elements into that line and hands the window back.
//! Every transfer of a line thus carries useful data. In [`super::reduce`], half of the transfers
//! only return a line to its writer.
//!
//! Each window-sized piece takes one round, and only the first round has a header. A rank writes
//! piece n while it reduces round n - 2. Its peer can therefore start round n once that rank has
//! finished round n - 2.

#![allow(unsafe_code, reason = "views of memory that other processes share")]

use std::array::from_fn;

use super::SharedMemory;
use super::segment::CounterId;
use crate::call::{NumberedCall, ReduceOp};
use crate::error::CollectiveResult;
use crate::sums::element::Element;
use crate::tcp::peers::PeerMesh;

/// The number of elements read and replaced together: one cache line of f32.
const LINE_LEN: usize = 16;

impl SharedMemory {
    /// Writes the sum or the average of both ranks' `input` to `output`.
    ///
    /// # Safety
    /// `input` and `output` must each have `len` elements that nothing else accesses. They must be
    /// identical or disjoint.
    pub(super) unsafe fn sum_two_ranks<T: Element>(
        &mut self,
        peers: &mut PeerMesh,
        numbered_call: NumberedCall,
        op: ReduceOp,
        input: *const T,
        output: *mut T,
        len: usize,
    ) -> CollectiveResult<()> {
        let peer = 1 - self.rank;
        let piece_len = self.segment.window_bytes() / size_of::<T>();
        let piece_range =
            |round: usize| len.min(round * piece_len)..len.min((round + 1) * piece_len);
        let rounds = len.div_ceil(piece_len);

        for round in 0..rounds.min(2) {
            let required_rounds = self.round.wrapping_add(round as u32).wrapping_sub(1);
            self.wait_for_rank(peers, numbered_call, peer, CounterId::REDUCED, required_rounds)?;
            let window = self.segment.data_window(self.rank, self.round_parity() + round);
            let range = piece_range(round);
            // SAFETY: a piece fits a window, and the last round that used this one is reduced.
            unsafe {
                window.cast::<T>().as_ptr().copy_from(input.add(range.start), range.len());
            }
        }

        self.publish(numbered_call, rounds as u64);
        self.await_staged(peers, numbered_call, peer)?;

        for round in 0..rounds {
            self.start_round(peers, numbered_call)?;
            // Ranks refill the window that they have just read, so the windows change hands every
            // two rounds.
            let owner = if (round / 2).is_multiple_of(2) { peer } else { self.rank };
            let window = self.segment.data_window(owner, self.round_parity()).cast::<T>().as_ptr();
            let current = piece_range(round);
            let next = piece_range(round + 2);

            // SAFETY: the peer has written this piece to the window, and will not touch it until
            // this rank has reduced the round. `next` is input that has not been overwritten, and
            // is no longer than `current`.
            unsafe {
                let local_input = input.add(current.start);
                let sums = output.add(current.start);
                // Both ranks add in the same order, because the order determines the payload when
                // adding two NaNs.
                let terms = [local_input, window.cast_const()];
                let terms = [terms[self.rank], terms[peer]];
                let next = std::slice::from_raw_parts(input.add(next.start), next.len());
                pulp::Arch::new().dispatch(
                    #[inline(always)]
                    || add_and_refill(terms, sums, current.len(), window, next),
                );
                if op == ReduceOp::Avg {
                    let sums = std::slice::from_raw_parts_mut(sums, current.len());
                    sums.iter_mut().for_each(|sum| *sum = sum.divided(2));
                }
            }

            peers.meter.add_bytes(current.len() * size_of::<T>());
            self.finish_round();
        }
        Ok(())
    }
}

/// Writes `len` sums of two terms, and replaces the start of `window` with `next`. Each cache line
/// must be written right after it is read, or the CPU fetches it twice.
///
/// # Safety
/// All pointers have `len` elements, and `next` has at most as many. `sums` and `window` may each
/// be one of the terms. Nothing else overlaps.
#[inline(always)]
unsafe fn add_and_refill<T: Element>(
    [left, right]: [*const T; 2],
    sums: *mut T,
    len: usize,
    window: *mut T,
    next: &[T],
) {
    let (next_lines, next_tail) = next.as_chunks::<LINE_LEN>();
    // SAFETY: every index is below `len`, and each element is read before it is written.
    unsafe {
        for line in 0..len / LINE_LEN {
            let a = left.cast::<[T; LINE_LEN]>().add(line).read();
            let b = right.cast::<[T; LINE_LEN]>().add(line).read();
            if let Some(next) = next_lines.get(line) {
                window.cast::<[T; LINE_LEN]>().add(line).write(*next);
            }
            sums.cast::<[T; LINE_LEN]>().add(line).write(from_fn(|index| a[index].sum(b[index])));
        }

        for index in len / LINE_LEN * LINE_LEN..len {
            sums.add(index).write(left.add(index).read().sum(right.add(index).read()));
        }
        window
            .add(next_lines.len() * LINE_LEN)
            .copy_from_nonoverlapping(next_tail.as_ptr(), next_tail.len());
    }
}
