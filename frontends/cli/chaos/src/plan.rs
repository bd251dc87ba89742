//! Generates a schedule of faults from a seed.
//!
//! The same options give the same plan on every machine, so a run that found a bug can be repeated.
//! A plan does not name processes: each fault picks one by position among those that are alive when
//! it is due.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::fault::{Fault, FaultKind, Role, Target};
use crate::random::Random;

/// The maximum number of faults in a plan: one per second for a day.
const STRIKES_MAX: usize = 86_400;

/// The number of available targets for each role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Targets {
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
pub struct PlanOptions {
    /// Equal seeds give equal plans.
    pub seed: u64,
    /// All faults start within this time.
    pub duration: Duration,
    /// Mean time between two faults. They form a Poisson process, as independent failures do: two
    /// may come at nearly the same time.
    pub every: Duration,
    /// The fault kinds, sampled uniformly. A kind that is listed twice is twice as likely.
    pub faults: Vec<FaultKind>,
    /// The number of targets to choose from.
    pub targets: Targets,
}

/// A fault with its start time and target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Strike {
    /// Milliseconds since the start of the run.
    pub at_ms: u64,
    /// The fault to inject.
    #[serde(flatten)]
    pub fault: Fault,
    /// The target of the fault.
    pub target: Target,
}

impl fmt::Display for Strike {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:8.3} s  {}: {}", self.at_ms as f64 / 1e3, self.target, self.fault)
    }
}

/// A schedule of faults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Plan {
    /// The faults, in chronological order.
    pub strikes: Vec<Strike>,
}

impl Plan {
    /// Generates the plan. The plan is empty if there are no fault kinds or no targets, or if the
    /// first fault would start after the end of the run.
    pub fn new(options: &PlanOptions) -> Self {
        let mut random = Random::new(options.seed);
        let mean_ms = (options.every.as_millis() as f64).max(1.0);
        let end_ms = options.duration.as_millis() as f64;

        let mut strikes = Vec::new();
        let mut at = random.exponential(mean_ms);
        while at < end_ms && strikes.len() < STRIKES_MAX {
            let Some(kind) = random.choose(&options.faults) else { break };
            let fault = measured(*kind, &mut random);
            if let Some(target) = target(*kind, options.targets, &mut random) {
                strikes.push(Strike { at_ms: at as u64, fault, target });
            }
            at += random.exponential(mean_ms);
        }

        Self { strikes }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.strikes.iter().try_for_each(|strike| writeln!(f, "{strike}"))
    }
}

/// Samples the duration and strength of a fault. An unresponsive rank counts as lost after a second
/// or two, so the durations fall on both sides of that timeout.
fn measured(kind: FaultKind, random: &mut Random) -> Fault {
    let (low_ms, high_ms) = match kind {
        FaultKind::Kill | FaultKind::Stop | FaultKind::KillCoordinator => (0, 0),
        FaultKind::Freeze => (200, 4_000),
        FaultKind::Slow | FaultKind::ThrottleStore => (2_000, 6_000),
        FaultKind::Cut => (500, 5_000),
        FaultKind::FillDisk => (2_000, 8_000),
    };

    // Draw both values for every kind, so that changing one kind does not change later faults.
    let lasts = Duration::from_millis(random.between(low_ms, high_ms));
    let share = random.between(30, 80) as u8;
    let is_part_time = matches!(kind, FaultKind::Slow | FaultKind::ThrottleStore);
    Fault {
        kind,
        lasts: (high_ms > 0).then_some(lasts),
        stopped_percent: if is_part_time { share } else { 0 },
    }
}

/// Chooses a target for a fault of this kind. Returns `None` if there is no candidate.
fn target(kind: FaultKind, targets: Targets, random: &mut Random) -> Option<Target> {
    let draw = random.bits();
    let place = |role, count: u32| {
        let place = draw.checked_rem(u64::from(count))? as u32;
        Some(Target { role, place })
    };

    match kind {
        FaultKind::Kill | FaultKind::Stop | FaultKind::Freeze | FaultKind::Slow => {
            let all = u64::from(targets.ranks) + u64::from(targets.workers);
            let chosen = draw.checked_rem(all)? as u32;
            Some(match chosen.checked_sub(targets.ranks) {
                None => Target { role: Role::Rank, place: chosen },
                Some(place) => Target { role: Role::Worker, place },
            })
        }
        FaultKind::Cut => place(Role::Link, targets.links),
        FaultKind::KillCoordinator => place(Role::Coordinator, targets.coordinators),
        FaultKind::FillDisk => Some(Target { role: Role::Disk, place: 0 }),
        FaultKind::ThrottleStore => Some(Target { role: Role::Store, place: 0 }),
    }
}
