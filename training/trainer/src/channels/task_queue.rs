//! Decides which preparation task this process tries next, from listings of results and claims.
//!
//! Each process starts at a random task and continues in order until it meets another's claim. This
//! balances the work with few conflicts, among any number of ranks and jobs.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use store::prepared::ClaimState;

/// A claim that stays unchanged for this long is taken over. Only this process's clock is used.
pub(super) const CLAIM_TIMEOUT: Duration = Duration::from_secs(15);

/// What this process knows about the tasks.
#[derive(Default)]
pub(super) struct TaskQueue {
    /// The result size of each finished task.
    pub(super) result_sizes: BTreeMap<usize, u64>,
    /// The tasks of this process's threads, with their attempt numbers.
    pub(super) running: BTreeMap<usize, u64>,
    /// The tasks that seem free, with the attempt numbers to claim.
    pub(super) available: VecDeque<(usize, u64)>,
    /// Other processes' claims, and when each last changed.
    observed_claims: BTreeMap<usize, (ClaimState, Instant)>,
}

impl TaskQueue {
    /// Returns when another process was last seen working.
    pub(super) fn last_claim_change(&self) -> Option<Instant> {
        self.observed_claims.values().map(|(_, changed_at)| *changed_at).max()
    }

    /// Finds the available tasks among `task_ids`.
    pub(super) fn update(
        &mut self,
        task_ids: &[String],
        result_sizes: &BTreeMap<String, u64>,
        claims: &BTreeMap<String, ClaimState>,
        now: Instant,
    ) {
        self.available.clear();
        for (task, id) in task_ids.iter().enumerate() {
            self.result_sizes.extend(result_sizes.get(id).map(|bytes| (task, *bytes)));
            if self.result_sizes.contains_key(&task) || self.running.contains_key(&task) {
                continue;
            }
            let Some(claim) = claims.get(id) else {
                self.available.push_back((task, 0));
                continue;
            };

            let (previous, changed_at) = self.observed_claims.entry(task).or_insert((*claim, now));
            if *previous != *claim {
                *previous = *claim;
                *changed_at = now;
            } else if now - *changed_at >= CLAIM_TIMEOUT {
                self.available.push_back((task, claim.attempt + 1));
            }
        }

        let random = usize::from_str_radix(&store::nonce(), 16).unwrap_or_default();
        self.available.rotate_left(random % self.available.len().max(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_claims_that_are_not_renewed_are_taken_over() {
        let ids = ["done", "free", "alive", "dead"].map(String::from);
        let results = BTreeMap::from([("done".to_owned(), 7)]);
        let mut queue = TaskQueue::default();
        let mut available_at = |now, heartbeat| {
            let claims = BTreeMap::from([
                ("alive".to_owned(), ClaimState { attempt: 0, heartbeat }),
                ("dead".to_owned(), ClaimState { attempt: 2, heartbeat: 1 }),
            ]);
            queue.update(&ids, &results, &claims, now);
            BTreeMap::from_iter(queue.available.clone())
        };

        let start = Instant::now();
        assert_eq!(available_at(start, 1), BTreeMap::from([(1, 0)]));
        assert_eq!(available_at(start + CLAIM_TIMEOUT, 2), BTreeMap::from([(1, 0), (3, 3)]));
    }
}
