//! The faults that `cluster chaos` can inject, and their targets.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Serialize, Serializer};

/// A kind of fault, as `--faults` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum FaultKind {
    /// Kill a process (SIGKILL).
    Kill,
    /// Suspend a process (SIGSTOP) until the run ends.
    Stop,
    /// Suspend a process for a while.
    Freeze,
    /// Slow a process down by repeatedly suspending it for a few milliseconds.
    Slow,
    /// Take down the network of a worker for a while.
    Cut,
    /// Fill a folder with a file for a while.
    FillDisk,
    /// Make the object store slow for a while, if its server runs on this host.
    ThrottleStore,
    /// Kill a coordinator, unless the cluster would lose its quorum.
    KillCoordinator,
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().as_ref().map_or("", |value| value.get_name()))
    }
}

/// A fault with its duration and strength.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Fault {
    /// The kind of fault.
    pub kind: FaultKind,
    /// How long until the fault is undone. `None` for a kill, which is never undone, and for a
    /// stop, which lasts until the run ends.
    #[serde(rename = "lasts_ms", serialize_with = "milliseconds")]
    pub duration: Option<Duration>,
    /// Percentage of the time for which a slow process or a throttled store is suspended; 0 for all
    /// other kinds.
    pub stopped_percent: u8,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.kind)?;
        if self.stopped_percent > 0 {
            write!(f, " by {} %", self.stopped_percent)?;
        }
        match self.duration {
            Some(duration) => write!(f, " for {:.1} s", duration.as_secs_f64()),
            None => Ok(()),
        }
    }
}

/// The part of the cluster that a fault hits. `--roles` selects among the roles that have a process
/// to signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum TargetRole {
    /// Ranks of the job.
    Rank,
    /// Workers that run as separate processes.
    Worker,
    /// The network link of a worker that runs in its own network namespace.
    #[value(skip)]
    Link,
    /// A coordinator that runs as a separate process.
    #[value(skip)]
    Coordinator,
    /// The object store server.
    #[value(skip)]
    Store,
    /// A folder.
    #[value(skip)]
    Disk,
}

impl fmt::Display for TargetRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rank => "rank",
            Self::Worker => "worker",
            Self::Link => "link",
            Self::Coordinator => "coordinator",
            Self::Store => "store",
            Self::Disk => "disk",
        })
    }
}

/// The target of a fault. Processes start and exit during a run, so a target is an index into the
/// processes that are alive when the fault is due, modulo their count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct FaultTarget {
    /// The kind of target.
    pub role: TargetRole,
    /// The zero-based index among the targets with this role.
    #[serde(rename = "place")]
    pub index: u32,
}

impl FaultTarget {
    /// Returns the target's index among `count` live processes, or `None` if `count` is 0.
    pub fn resolve_index(&self, count: usize) -> Option<usize> {
        (self.index as usize).checked_rem(count)
    }
}

impl fmt::Display for FaultTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.role {
            TargetRole::Store | TargetRole::Disk => write!(f, "{}", self.role),
            _ => write!(f, "{} #{}", self.role, self.index),
        }
    }
}

/// Serializes a duration as whole milliseconds.
#[expect(clippy::ref_option, reason = "the signature that serde calls")]
fn milliseconds<S: Serializer>(
    duration: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    duration.map(|duration| duration.as_millis() as u64).serialize(serializer)
}
