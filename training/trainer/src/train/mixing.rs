//! Divides a lane's draws among the sources of a mixture, in proportion to their shares. The division
//! is exact, and can be computed for any draw without the earlier ones.
//!
//! The first source takes its part of the draws at regular intervals. The second takes its part of
//! the remaining draws, and so on. Any change to this would break resumed jobs.

use std::ops::Range;

/// Decides which source supplies each draw.
#[derive(Debug)]
pub(super) struct MixingSchedule {
    /// Each source's weight. None is 0.
    pub(super) shares: Vec<u64>,
    pub(super) lanes: u64,
}

impl MixingSchedule {
    /// Converts a range of a lane's draws to the lane's draws from one source.
    pub(super) fn source_draws(&self, source: usize, lane: u64, draws: &Range<u64>) -> Range<u64> {
        self.count_draws(source, lane, draws.start)..self.count_draws(source, lane, draws.end)
    }

    /// Counts how many of a lane's first `draw_count` draws come from `source`.
    fn count_draws(&self, source: usize, lane: u64, draw_count: u64) -> u64 {
        let mut remaining_draws = draw_count;
        let mut remaining_shares: u64 = self.shares.iter().sum();
        let mut taken_draws = 0;
        for share in &self.shares[..=source] {
            // Each lane rounds differently, so that even one draw per lane gives a mixed batch.
            let rounding = remaining_shares * (self.lanes - 1 - lane) / self.lanes;
            let scaled = u128::from(remaining_draws) * u128::from(*share) + u128::from(rounding);
            taken_draws = (scaled / u128::from(remaining_shares)) as u64;

            remaining_draws -= taken_draws;
            remaining_shares -= share;
        }
        taken_draws
    }
}

#[cfg(test)]
mod tests {
    use learners::SeededRng;

    use super::*;

    #[test]
    fn each_draw_has_one_source_and_totals_follow_the_shares() {
        let mut rng = SeededRng::new(1, "test", &[]);
        let mut up_to = |max: u64| 1 + rng.next_u64() % max;
        for _ in 0..2000 {
            let shares = Vec::from_iter((0..up_to(6)).map(|_| up_to(1_000_000)));
            let schedule = MixingSchedule { shares: shares.clone(), lanes: up_to(16) };
            let lane = up_to(schedule.lanes) - 1;
            let draw = up_to(1 << 40);

            let mut source_count = 0;
            for (source, share) in shares.iter().enumerate() {
                let draws = schedule.source_draws(source, lane, &(draw..draw + 1));
                source_count += draws.end - draws.start;
                let expected = draw * share / shares.iter().sum::<u64>();
                assert!(draws.start.abs_diff(expected) <= shares.len() as u64, "{schedule:?}");
            }
            assert_eq!(source_count, 1, "{schedule:?}");
        }
    }

    #[test]
    fn a_batch_of_one_sample_per_lane_is_mixed() {
        let schedule = MixingSchedule { shares: vec![750_000, 250_000], lanes: 8 };
        for step in 0..20 {
            let draws = (0..8).flat_map(|lane| schedule.source_draws(1, lane, &(step..step + 1)));
            assert_eq!(draws.count(), 2);
        }
    }
}
