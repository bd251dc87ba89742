//! Finds the microbatch that made a step's loss NaN or infinite.
//!
//! The summed loss of such a step is the same on every rank, and does not show which microbatch is
//! the cause. So each rank remembers the losses of its microbatches, and the ranks compare them if
//! a step is bad.

use std::fmt;

use api::Rank;
use collective::{CollectiveError, CollectiveQueue, ReduceOp};

/// Limits the samples listed in an error message.
const MAX_LISTED_SAMPLES: usize = 8;

/// The losses of one rank's microbatches in a step.
#[derive(Clone, Copy, Debug, Default)]
pub struct MicrobatchLosses {
    /// The first microbatch whose loss is NaN or infinite.
    first_bad: Option<u64>,
    bad_count: i64,
    total_count: i64,
}

impl MicrobatchLosses {
    /// Records a microbatch's loss. Microbatches must be recorded in order.
    pub fn record(&mut self, microbatch: u64, loss: f64) {
        self.total_count += 1;
        if !loss.is_finite() {
            self.bad_count += 1;
            self.first_bad.get_or_insert(microbatch);
        }
    }

    /// Combines the records of all ranks. Every rank gets the same result.
    ///
    /// # Errors
    /// When the group breaks.
    pub fn gather_bad_microbatches(
        self,
        queue: &CollectiveQueue,
        rank: Rank,
        world_size: u32,
    ) -> Result<BadMicrobatches, CollectiveError> {
        // After the two counts, each rank has a slot for its first bad microbatch (1-based, or 0).
        let mut counts = vec![0; 2 + world_size as usize];
        counts[0] = self.bad_count;
        counts[1] = self.total_count;
        counts[2 + rank.0 as usize] = self.first_bad.map_or(0, |first| first as i64 + 1);
        queue.lock_when_idle().all_reduce(counts.as_mut_slice().into(), ReduceOp::Sum)?;
        Ok(BadMicrobatches::from_counts(counts[0], counts[1], &counts[2..]))
    }
}

/// The microbatches that made a loss NaN or infinite.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BadMicrobatches {
    /// How many of the step's microbatches are bad.
    bad_count: i64,
    total_count: i64,
    /// The first bad microbatch and the rank that computed it. `None` if all microbatches are bad.
    pub first_bad: Option<(Rank, u64)>,
    /// The 0-based indices of that microbatch's samples in the training data.
    pub samples: Vec<u64>,
}

impl BadMicrobatches {
    /// Builds the summary. `first_bad_by_rank` holds 1-based microbatch numbers, with 0 for none.
    fn from_counts(bad_count: i64, total_count: i64, first_bad_by_rank: &[i64]) -> Self {
        let ranks = (0..).map(Rank).zip(first_bad_by_rank).filter(|(_, first)| **first > 0);
        let first = ranks.min_by_key(|(_, first)| **first);
        // If the model itself is NaN, every microbatch is bad and the first one is not the cause.
        let first = first
            .filter(|_| bad_count < total_count)
            .map(|(rank, first)| (rank, *first as u64 - 1));
        Self { bad_count, total_count, first_bad: first, samples: Vec::new() }
    }
}

impl fmt::Display for BadMicrobatches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.bad_count, &self.first_bad) {
            (0, _) => f.write_str(", but the loss of every microbatch is finite"),
            (_, None) => f.write_str(" in every microbatch"),
            (bad_count, Some((rank, _))) => {
                let listed_samples: Vec<String> =
                    self.samples.iter().take(MAX_LISTED_SAMPLES).map(u64::to_string).collect();
                let plural = if self.samples.len() == 1 { "" } else { "s" };
                let more = match self.samples.len().saturating_sub(MAX_LISTED_SAMPLES) {
                    0 => String::new(),
                    more => format!(" and {more} more"),
                };
                write!(
                    f,
                    " in {bad_count} of {} microbatches, first in the microbatch of {rank} with \
                     sample{plural} {}{more} of the training data (counted from 0)",
                    self.total_count,
                    listed_samples.join(", ")
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_bad_microbatch_and_its_rank_are_named_unless_all_are_bad() {
        let origin = BadMicrobatches::from_counts(2, 8, &[0, 6, 3]);
        assert_eq!(origin.first_bad, Some((Rank(2), 2)));

        let with_samples =
            |samples: &[u64]| BadMicrobatches { samples: samples.to_vec(), ..origin.clone() };
        assert_eq!(
            with_samples(&[37]).to_string(),
            " in 2 of 8 microbatches, first in the microbatch of r2 with sample 37 of the \
             training data (counted from 0)"
        );
        let many: Vec<u64> = (0..10).collect();
        assert!(
            with_samples(&many)
                .to_string()
                .contains("samples 0, 1, 2, 3, 4, 5, 6, 7 and 2 more of")
        );

        assert_eq!(BadMicrobatches::from_counts(8, 8, &[1, 3]).first_bad, None);
        assert_eq!(BadMicrobatches::from_counts(8, 8, &[1, 3]).to_string(), " in every microbatch");
        let all_finite = BadMicrobatches::from_counts(0, 8, &[0, 0]);
        assert_eq!(all_finite.to_string(), ", but the loss of every microbatch is finite");

        let mut losses = MicrobatchLosses::default();
        for (microbatch, loss) in [(4, 1.0), (5, f64::NAN), (6, f64::INFINITY)] {
            losses.record(microbatch, loss);
        }
        assert_eq!((losses.first_bad, losses.bad_count, losses.total_count), (Some(5), 2, 3));
    }
}
