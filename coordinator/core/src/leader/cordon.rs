//! Cordons a host (stops scheduling on it) when task setup keeps failing there, and decides when to
//! try it again.
//!
//! A failure counts against a host only after the same setup has succeeded on another worker, so a
//! broken job is never blamed on a host.
//!
//! A generic health check cannot detect a missing mount or package index, so the host is retested
//! with real work: when the cordon expires, it accepts tasks on *probation*. A failure during
//! probation does not use up a workload's retries.

use api::ids::Name;

use crate::decision::Millis;

/// How many consecutive workloads must fail on a host, yet work elsewhere, to cordon it. On
/// probation, one is enough.
const FAILURES_BEFORE_CORDON: usize = 3;
/// How many recent failures are retained per host.
const MAX_TRACKED_FAILURES: usize = 64;
/// Duration of the first cordon, which doubles after each failed probation.
const INITIAL_CORDON_MS: u64 = 60_000;
/// Caps the cordon duration at 8 minutes.
const MAX_CORDON_DOUBLINGS: u32 = 3;

/// A digest of what a workload needs from its host: data, code, packages and image.
pub(super) type SetupKey = blake3::Hash;

/// A workload whose setup failed on the host.
#[derive(Clone, Debug)]
pub(super) struct HostFailure {
    pub(super) workload: Name,
    pub(super) key: SetupKey,
    pub(super) reason: String,
    pub(super) works_elsewhere: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CordonState {
    #[default]
    Schedulable,
    Cordoned {
        until: Millis,
    },
    /// The cordon is lifted until the next failure, for a workload that has no other host left.
    Suspended {
        until: Millis,
    },
    Probation,
}

/// The setup failures of one host since its last successful setup.
#[derive(Clone, Debug, Default)]
pub(super) struct Cordon {
    state: CordonState,
    failures: Vec<HostFailure>,
    /// How many cordons have expired since the last successful setup.
    probation_count: u32,
    reason: String,
    /// When the last cordon expired. Workloads that failed here before then may try again.
    pub(super) probation_started_at: Option<Millis>,
}

impl Cordon {
    /// Returns why the host is cordoned, or `None` if it is not.
    pub(super) fn reason(&self) -> Option<&str> {
        matches!(self.state, CordonState::Cordoned { .. }).then_some(&self.reason)
    }

    /// Returns the status for `cluster workers` while the host accepts tasks again but has had no
    /// successful setup yet.
    pub(super) fn probation_message(&self) -> Option<String> {
        matches!(self.state, CordonState::Suspended { .. } | CordonState::Probation)
            .then(|| format!("on probation after it was {}", self.reason))
    }

    pub(super) fn record_failure(&mut self, failure: HostFailure) {
        if let CordonState::Suspended { until } = self.state {
            self.state = CordonState::Cordoned { until };
        }

        self.failures.retain(|previous| previous.workload != failure.workload);
        if self.failures.len() >= MAX_TRACKED_FAILURES {
            self.failures.remove(0);
        }
        self.failures.push(failure);
    }

    /// Records a successful setup on this host. A setup that started before the current cordon does
    /// not lift it.
    pub(super) fn record_success(&mut self) {
        if self.reason().is_none() {
            *self = Self { probation_started_at: self.probation_started_at, ..Self::default() };
        }
    }

    pub(super) fn record_success_elsewhere(&mut self, key: SetupKey) {
        for failure in &mut self.failures {
            failure.works_elsewhere |= failure.key == key;
        }
    }

    /// Discards the failure of a workload that failed on every host, since this host is not to
    /// blame.
    pub(super) fn forget_workload(&mut self, workload: &Name) {
        self.failures.retain(|failure| failure.workload != *workload);
        if self.triggering_failure().is_none() {
            self.state = if self.probation_count > 0 {
                CordonState::Probation
            } else {
                CordonState::Schedulable
            };
        }
    }

    /// Returns the latest failure attributed to this host, if there are enough to cordon it.
    fn triggering_failure(&self) -> Option<&HostFailure> {
        let threshold = if self.probation_count > 0 { 1 } else { FAILURES_BEFORE_CORDON };
        self.failures.iter().filter(|failure| failure.works_elsewhere).skip(threshold - 1).last()
    }

    /// Cordons the host if it has failed often enough. Returns the reason if a cordon was imposed.
    pub(super) fn impose_if_due(&mut self, now: Millis) -> Option<&str> {
        if !matches!(self.state, CordonState::Schedulable | CordonState::Probation) {
            return None;
        }

        let HostFailure { workload, reason, .. } = self.triggering_failure()?;
        let duration_ms = INITIAL_CORDON_MS << self.probation_count.min(MAX_CORDON_DOUBLINGS);
        self.reason = format!(
            "cordoned for {} min: setups that succeed on other hosts keep failing here, most recently `{workload}`: {reason}",
            duration_ms / 60_000
        );
        self.state = CordonState::Cordoned { until: now.plus(duration_ms) };
        Some(&self.reason)
    }

    /// Lifts the cordon until the next failure. Returns whether the host was cordoned.
    pub(super) fn suspend(&mut self) -> bool {
        let CordonState::Cordoned { until } = self.state else { return false };
        self.state = CordonState::Suspended { until };
        true
    }

    /// Makes the current cordon, if any, expire now.
    pub(super) fn expire(&mut self, now: Millis) {
        if let CordonState::Cordoned { until } = &mut self.state {
            *until = now;
        }
    }

    /// Starts probation if the cordon has expired. Returns whether it did.
    pub(super) fn start_probation_if_due(&mut self, now: Millis) -> bool {
        let is_due = matches!(self.state, CordonState::Cordoned { until } | CordonState::Suspended { until } if now >= until);
        if is_due {
            self.state = CordonState::Probation;
            self.probation_count = self.probation_count.saturating_add(1);
            self.probation_started_at = Some(now);
            self.failures.clear();
        }
        is_due
    }
}
