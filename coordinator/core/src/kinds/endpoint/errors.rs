//! The default check for rolling back a gradual deployment: do the new replicas fail more often
//! than the old ones?
//!
//! Both serve the same callers, so client errors affect them equally.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Fewer failures prove nothing, unless no request succeeds.
const MIN_FAILURES: u64 = 3;
/// An error rate increase up to this size does not trigger a rollback.
const TOLERATED_RATE_INCREASE: f64 = 0.01;
/// The increase beyond the tolerance must exceed this many standard errors.
const Z_THRESHOLD: f64 = 3.0;

/// Request and error counts for a set of replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestCounts {
    /// The total number of requests.
    pub requests: u64,
    /// Requests with a 5xx status.
    pub failed: u64,
    /// Requests with a 4xx status.
    #[serde(rename = "refused")]
    pub rejected: u64,
    /// Requests whose caller stopped waiting.
    pub abandoned: u64,
}

impl RequestCounts {
    /// Adds the counts from a replica's report.
    pub(super) fn add_report(&mut self, values: &BTreeMap<String, f64>) {
        let get = |name: &str| values.get(name).map_or(0, |value| *value as u64);
        for (count, name) in [
            (&mut self.requests, "requests"),
            (&mut self.failed, "errors:5xx"),
            (&mut self.rejected, "errors:4xx"),
            (&mut self.abandoned, "abandoned"),
        ] {
            *count = count.saturating_add(get(name));
        }

        // "Busy" responses count as failures: another replica may have served those requests, but a
        // model that is always busy is unusable.
        for count in [&mut self.requests, &mut self.failed] {
            *count = count.saturating_add(get("busy"));
        }
    }

    /// Returns the number of unsuccessful requests.
    pub fn errors(&self) -> u64 {
        self.failed.saturating_add(self.rejected).saturating_add(self.abandoned)
    }

    /// Returns a reason to roll back if these counts are worse than `old`. `is_final` means that
    /// this rollout step will see no more requests.
    pub(super) fn regression_reason(&self, old: &Self, is_final: bool) -> Option<String> {
        // (new errors, old errors, description, is server error)
        let error_kinds = [
            (self.failed, old.failed, "failed", true),
            (self.rejected, old.rejected, "were rejected with 4xx", false),
            (self.abandoned, old.abandoned, "timed out", false),
        ];

        let new_total = self.requests;
        let old_total = old.requests;
        error_kinds.into_iter().find_map(|(new_errors, old_errors, description, is_server_error)| {
            let all_failed = is_final && is_server_error && new_errors == new_total && new_errors > 0 && old_errors == 0;
            // Client errors count only if the old replicas got requests to compare with. Otherwise
            // the callers may be to blame.
            let has_enough_data = new_errors >= MIN_FAILURES && (is_server_error || old_total > 0);
            (all_failed || (has_enough_data && has_higher_error_rate([new_errors, new_total], [old_errors, old_total])))
                .then(|| format!("{new_errors} of its {new_total} requests {description}, compared with {old_errors} of {old_total} with the old model"))
        })
    }
}

/// Runs a two-proportion z-test. Each argument is `[errors, total]`.
fn has_higher_error_rate(new: [u64; 2], old: [u64; 2]) -> bool {
    let [new_errors, new_total] = new.map(|it| it as f64);
    let [old_errors, old_total] = old.map(|it| it as f64);
    let (old_rate, variance) = match old_total > 0.0 {
        true => {
            let pooled_rate = (new_errors + old_errors) / (new_total + old_total);
            (
                old_errors / old_total,
                pooled_rate * (1.0 - pooled_rate) * (1.0 / new_total + 1.0 / old_total),
            )
        }
        // With no old requests, test against the tolerated rate alone.
        false => (0.0, TOLERATED_RATE_INCREASE * (1.0 - TOLERATED_RATE_INCREASE) / new_total),
    };

    new_errors / new_total - old_rate - TOLERATED_RATE_INCREASE > Z_THRESHOLD * variance.sqrt()
}

#[cfg(test)]
mod tests {
    use rand_chacha::ChaCha8Rng;
    use rand_chacha::rand_core::{Rng, SeedableRng};

    use super::*;

    /// Simulates a 10 % canary, and returns how many requests it got before the rollback, or `None`
    /// after 1,000. `failure_percent` is `[old, new]`.
    fn requests_until_rollback(rng: &mut ChaCha8Rng, failure_percent: [u32; 2]) -> Option<u64> {
        let mut counts = [RequestCounts::default(); 2];
        (1..=10_000).find_map(|request| {
            let variant = usize::from(request % 10 == 0);
            counts[variant].requests += 1;
            counts[variant].failed += u64::from(rng.next_u32() % 100 < failure_percent[variant]);
            let is_due = request % 30 == 0;
            (is_due && counts[1].regression_reason(&counts[0], false).is_some())
                .then_some(counts[1].requests)
        })
    }

    #[test]
    fn worse_model_is_detected_quickly_with_few_false_alarms() {
        let rng = &mut ChaCha8Rng::seed_from_u64(37);
        assert_eq!(requests_until_rollback(rng, [0, 100]), Some(3));
        assert!(
            (0..20)
                .all(|_| requests_until_rollback(rng, [0, 20])
                    .is_some_and(|requests| requests < 100))
        );
        assert!((0..20).all(|_| requests_until_rollback(rng, [10, 25]).is_some()));

        for failure_percent in [0, 1, 10] {
            let false_alarms = (0..100)
                .filter(|_| requests_until_rollback(rng, [failure_percent; 2]).is_some())
                .count();
            assert!(false_alarms <= 5, "{false_alarms} of 100 with {failure_percent} % failures");
        }
    }
}
