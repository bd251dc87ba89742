//! A large sum that two ranks both need. Each sends all its elements, and adds those of the other.
//!
//! Most of the time goes into moving cache lines between cores. So a rank that reads a line of a
//! window writes its own next elements into the same line, and the window goes back to the other
//! rank. Every move of a line then carries data. In [`super::reduce`], every second move only takes
//! the line away from its last reader.
//!
//! Each piece is a round, but only the first has a header. The elements of a piece are written two
//! rounds earlier, so a rank can begin it when the other has reduced the round before the last.

#![allow(unsafe_code, reason = "views of memory that other processes share")]

use std::array::from_fn;

use super::Shared;
use super::segment::Count;
use crate::call::{CallSite, ReduceOp};
use crate::error::Outcome;
use crate::sums::element::Element;
use crate::tcp::peers::Peers;

/// Elements that are read and replaced together: a cache line of f32.
const RUN: usize = 16;

impl Shared {
    /// Writes the sum or the average of both ranks' `input` to `output`.
    ///
    /// # Safety
    /// Both have `len` elements that nobody else uses. They are the same buffer, or do not overlap.
    pub(super) unsafe fn sum_of_pair<T: Element>(
        &mut self,
        peers: &mut Peers,
        (site, op): (CallSite, ReduceOp),
        (input, output): (*const T, *mut T),
        len: usize,
    ) -> Outcome<()> {
        let (other, piece) = (1 - self.rank, self.segment.window() / size_of::<T>());
        let part = |round: usize| len.min(round * piece)..len.min((round + 1) * piece);
        let rounds = len.div_ceil(piece);
        for round in 0..rounds.min(2) {
            let before_last = self.round.wrapping_add(round as u32).wrapping_sub(1);
            self.wait(peers, site, other, Count::REDUCED, before_last)?;
            let (window, part) = (self.segment.stage(self.rank, self.half() + round), part(round));
            // SAFETY: a piece fits a window, and the last round that used this one is reduced.
            unsafe {
                window.cast::<T>().as_ptr().copy_from(input.add(part.start), part.len());
            }
        }
        self.publish(site, rounds as u64);
        self.await_staged(peers, site, other)?;
        for round in 0..rounds {
            self.begin(peers, site)?;
            let owner = if (round / 2).is_multiple_of(2) { other } else { self.rank };
            let window = self.segment.stage(owner, self.half()).cast::<T>().as_ptr();
            let (now, next) = (part(round), part(round + 2));
            // SAFETY: the other rank has written this piece to the window, and does not use it
            // again before this rank has reduced the round. `next` is input that is not yet
            // overwritten, and no longer than `now`.
            unsafe {
                let (own, sums) = (input.add(now.start), output.add(now.start));
                // Both ranks add in the same order, which decides the bits of a sum of two NaN.
                let terms = [own, window.cast_const()];
                let terms = [terms[self.rank], terms[other]];
                let next = std::slice::from_raw_parts(input.add(next.start), next.len());
                pulp::Arch::new().dispatch(
                    #[inline(always)]
                    || add_and_refill(terms, (sums, now.len()), window, next),
                );
                if op == ReduceOp::Avg {
                    let sums = std::slice::from_raw_parts_mut(sums, now.len());
                    sums.iter_mut().for_each(|sum| *sum = sum.divided(2));
                }
            }
            peers.meter.count(now.len() * size_of::<T>());
            self.end_round();
        }
        Ok(())
    }
}

/// Writes `len` sums of two terms, and replaces the start of `window` with `next`. A line of the
/// window must be written directly after it is read, or the processor asks for it twice.
///
/// # Safety
/// All pointers have `len` elements, and `next` has at most as many. `sums` and `window` may each
/// be one of the terms. Nothing else overlaps.
#[inline(always)]
unsafe fn add_and_refill<T: Element>(
    [left, right]: [*const T; 2],
    (sums, len): (*mut T, usize),
    window: *mut T,
    next: &[T],
) {
    let (runs, rest) = next.as_chunks::<RUN>();
    // SAFETY: every index is below `len`, and each element is read before it is written.
    unsafe {
        for run in 0..len / RUN {
            let a = left.cast::<[T; RUN]>().add(run).read();
            let b = right.cast::<[T; RUN]>().add(run).read();
            if let Some(next) = runs.get(run) {
                window.cast::<[T; RUN]>().add(run).write(*next);
            }
            sums.cast::<[T; RUN]>().add(run).write(from_fn(|at| a[at].sum(b[at])));
        }
        for at in len / RUN * RUN..len {
            sums.add(at).write(left.add(at).read().sum(right.add(at).read()));
        }
        window.add(runs.len() * RUN).copy_from_nonoverlapping(rest.as_ptr(), rest.len());
    }
}
