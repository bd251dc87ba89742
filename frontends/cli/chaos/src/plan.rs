//! Generates a schedule of faults from a seed.
//!
//! The same options give the same plan on every machine, so a run that found a bug can be repeated.
//! A plan does not name processes: each fault picks one by position among those that are alive when
//! it is due.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::fault::{Fault, FaultKind, FaultTarget, TargetRole};
use crate::random::Random;

/// The maximum number of faults in a plan: one per second for a day.
const MAX_FAULTS: usize = 86_400;

/// The number of available targets for each role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TargetCounts {
    /// The job's maximum number of ranks, or 0 if `--roles` excludes ranks.
    pub ranks: u32,
    /// Workers that run as separate processes, or 0 if `--roles` excludes workers.
    pub workers: u32,
    /// Workers whose network can be cut.
    pub links: u32,
    /// Coordinators that run as separate processes.
    pub coordinators: u32,
}

/// The inputs that determine a [`FaultPlan`].
#[derive(Clone, Debug)]
pub struct FaultPlanOptions {
    /// Equal seeds give equal plans.
    pub seed: u64,
    /// All faults start within this time.
    pub duration: Duration,
    /// Mean time between two faults. They form a Poisson process, as independent failures do: two
    /// may come at nearly the same time.
    pub mean_interval: Duration,
    /// The fault kinds, sampled uniformly. A kind that is listed twice is twice as likely.
    pub fault_kinds: Vec<FaultKind>,
    /// The number of targets to choose from.
    pub targets: TargetCounts,
}

/// A fault with its start time and target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct ScheduledFault {
    /// Milliseconds since the start of the run.
    pub at_ms: u64,
    /// The fault to inject.
    #[serde(flatten)]
    pub fault: Fault,
    /// The target of the fault.
    pub target: FaultTarget,
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:8.3} s  {}: {}", self.at_ms as f64 / 1e3, self.target, self.fault)
    }
}

/// A schedule of faults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FaultPlan {
    /// The faults, in chronological order.
    #[serde(rename = "strikes")]
    pub faults: Vec<ScheduledFault>,
}

impl FaultPlan {
    /// Generates the plan. The plan is empty if there are no fault kinds or no targets, or if the
    /// first fault would start after the end of the run.
    pub fn new(options: &FaultPlanOptions) -> Self {
        let mut rng = Random::new(options.seed);
        let mean_ms = (options.mean_interval.as_millis() as f64).max(1.0);
        let end_ms = options.duration.as_millis() as f64;

        let mut faults = Vec::new();
        let mut next_fault_ms = rng.exponential(mean_ms);
        while next_fault_ms < end_ms && faults.len() < MAX_FAULTS {
            let Some(kind) = rng.choose(&options.fault_kinds) else { break };
            let fault = sample_fault(*kind, &mut rng);
            if let Some(target) = choose_target(*kind, options.targets, &mut rng) {
                faults.push(ScheduledFault { at_ms: next_fault_ms as u64, fault, target });
            }
            next_fault_ms += rng.exponential(mean_ms);
        }

        Self { faults }
    }
}

impl fmt::Display for FaultPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.faults.iter().try_for_each(|fault| writeln!(f, "{fault}"))
    }
}

/// Samples the duration and strength of a fault. An unresponsive rank counts as lost after a second
/// or two, so the durations fall on both sides of that timeout.
fn sample_fault(kind: FaultKind, rng: &mut Random) -> Fault {
    let (low_ms, high_ms) = match kind {
        FaultKind::Kill | FaultKind::Stop | FaultKind::KillCoordinator => (0, 0),
        FaultKind::Freeze => (200, 4_000),
        FaultKind::Slow | FaultKind::ThrottleStore => (2_000, 6_000),
        FaultKind::Cut => (500, 5_000),
        FaultKind::FillDisk => (2_000, 8_000),
    };

    // Draw both values even for kinds that do not use them. Every fault then consumes the same
    // amount of randomness, so changing one kind does not change later faults.
    let duration = Duration::from_millis(rng.between(low_ms, high_ms));
    let stopped_percent = rng.between(30, 80) as u8;
    let is_throttling = matches!(kind, FaultKind::Slow | FaultKind::ThrottleStore);
    Fault {
        kind,
        duration: (high_ms > 0).then_some(duration),
        stopped_percent: if is_throttling { stopped_percent } else { 0 },
    }
}

/// Chooses a target for a fault of this kind. Returns `None` if there is no candidate.
fn choose_target(kind: FaultKind, targets: TargetCounts, rng: &mut Random) -> Option<FaultTarget> {
    let random_bits = rng.next_u64();
    let target_with_role = |role, count: u32| {
        let index = random_bits.checked_rem(u64::from(count))? as u32;
        Some(FaultTarget { role, index })
    };

    match kind {
        FaultKind::Kill | FaultKind::Stop | FaultKind::Freeze | FaultKind::Slow => {
            let process_count = u64::from(targets.ranks) + u64::from(targets.workers);
            let process_index = random_bits.checked_rem(process_count)? as u32;
            Some(match process_index.checked_sub(targets.ranks) {
                None => FaultTarget { role: TargetRole::Rank, index: process_index },
                Some(index) => FaultTarget { role: TargetRole::Worker, index },
            })
        }
        FaultKind::Cut => target_with_role(TargetRole::Link, targets.links),
        FaultKind::KillCoordinator => {
            target_with_role(TargetRole::Coordinator, targets.coordinators)
        }
        FaultKind::FillDisk => Some(FaultTarget { role: TargetRole::Disk, index: 0 }),
        FaultKind::ThrottleStore => Some(FaultTarget { role: TargetRole::Store, index: 0 }),
    }
}
