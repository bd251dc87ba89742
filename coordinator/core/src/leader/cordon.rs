//! When a host is cordoned because setups keep failing there, and when it is probed again.
//!
//! A failure counts against a host only once the same setup has succeeded on another worker, so a mistake in a job blames
//! nobody. A generic check cannot find a missing mount or package index. So the probe is real work: after its cordon, the
//! host takes tasks on probation. A failure there costs the workload no retry.

use api::ids::Name;

use crate::decision::Millis;

/// So many workloads in a row must fail on the host and be possible elsewhere. On probation, one is enough.
const FAILURES_MAX: usize = 3;
/// The newest failures that are kept for each host.
const FAILURES_KEPT: usize = 64;
/// The length of the first cordon. It doubles with each failed probe …
const CORDON_MS: u64 = 60_000;
/// … up to 8 minutes.
const DOUBLINGS_MAX: u32 = 3;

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
enum State {
    #[default]
    Open,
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
    state: State,
    failures: Vec<HostFailure>,
    /// Cordons that have run out since the last success.
    probes: u32,
    reason: String,
    /// When the last cordon ran out. Workloads that failed here earlier may try again.
    pub(super) probed_at: Option<Millis>,
}

impl Cordon {
    /// Why the host gets no tasks, if it is cordoned.
    pub(super) fn reason(&self) -> Option<&str> {
        matches!(self.state, State::Cordoned { .. }).then_some(&self.reason)
    }

    /// The text for `cluster workers` while the host takes tasks again, but has not succeeded yet.
    pub(super) fn probation(&self) -> Option<String> {
        matches!(self.state, State::Suspended { .. } | State::Probation)
            .then(|| format!("on probation after it was {}", self.reason))
    }

    pub(super) fn failed(&mut self, failure: HostFailure) {
        if let State::Suspended { until } = self.state {
            self.state = State::Cordoned { until };
        }
        self.failures.retain(|known| known.workload != failure.workload);
        if self.failures.len() >= FAILURES_KEPT {
            self.failures.remove(0);
        }
        self.failures.push(failure);
    }

    /// A setup has succeeded on this host. One that began before a cordon does not lift it.
    pub(super) fn succeeded(&mut self) {
        if self.reason().is_none() {
            *self = Self { probed_at: self.probed_at, ..Self::default() };
        }
    }

    pub(super) fn succeeded_elsewhere(&mut self, key: SetupKey) {
        for failure in &mut self.failures {
            failure.works_elsewhere |= failure.key == key;
        }
    }

    /// The workload has failed on all hosts, so it says nothing about this one.
    pub(super) fn forget(&mut self, workload: &Name) {
        self.failures.retain(|failure| failure.workload != *workload);
        if self.decisive_failure().is_none() {
            self.state = if self.probes > 0 { State::Probation } else { State::Open };
        }
    }

    /// The newest failure that counts, if there are enough for a cordon.
    fn decisive_failure(&self) -> Option<&HostFailure> {
        let needed = if self.probes > 0 { 1 } else { FAILURES_MAX };
        self.failures.iter().filter(|failure| failure.works_elsewhere).skip(needed - 1).last()
    }

    /// Cordons the host if it has failed often enough. Returns the reason of a new cordon.
    pub(super) fn impose_if_due(&mut self, now: Millis) -> Option<&str> {
        if !matches!(self.state, State::Open | State::Probation) {
            return None;
        }
        let HostFailure { workload, reason, .. } = self.decisive_failure()?;
        let length_ms = CORDON_MS << self.probes.min(DOUBLINGS_MAX);
        self.reason = format!(
            "cordoned for {} min: setups that succeed on other hosts keep failing here, most recently `{workload}`: {reason}",
            length_ms / 60_000
        );
        self.state = State::Cordoned { until: now.plus(length_ms) };
        Some(&self.reason)
    }

    /// Returns whether the host was cordoned.
    pub(super) fn suspend(&mut self) -> bool {
        let State::Cordoned { until } = self.state else { return false };
        self.state = State::Suspended { until };
        true
    }

    /// Lets a cordon run out now.
    pub(super) fn expire(&mut self, now: Millis) {
        if let State::Cordoned { until } = &mut self.state {
            *until = now;
        }
    }

    /// Starts the probation if the cordon has run out, and returns whether it has.
    pub(super) fn probe_if_due(&mut self, now: Millis) -> bool {
        let is_due = matches!(self.state, State::Cordoned { until } | State::Suspended { until } if now >= until);
        if is_due {
            self.state = State::Probation;
            self.probes = self.probes.saturating_add(1);
            self.probed_at = Some(now);
            self.failures.clear();
        }
        is_due
    }
}
