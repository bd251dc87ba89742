//! The kinds of faults, and what each is aimed at.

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
    /// Suspend a process again and again for a few milliseconds, which makes it slow.
    Slow,
    /// Take down the network of a worker for a while.
    Cut,
    /// Fill a folder with a file for a while.
    FillDisk,
    /// Make the object store slow for a while, if its server runs on this host.
    ThrottleStore,
    /// Kill a coordinator, unless the others would be no majority.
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
    /// Its kind.
    pub kind: FaultKind,
    /// Time after which it is undone; none: never for a kill, at the end of the run for a stop.
    #[serde(rename = "lasts_ms", serialize_with = "milliseconds")]
    pub lasts: Option<Duration>,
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
        match self.lasts {
            Some(lasts) => write!(f, " for {:.1} s", lasts.as_secs_f64()),
            None => Ok(()),
        }
    }
}

/// What a fault can be aimed at. `--roles` chooses among those that have a process to signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// Ranks of the job.
    Rank,
    /// Workers that are processes of their own.
    Worker,
    /// The network of a worker that has a namespace of its own.
    #[value(skip)]
    Link,
    /// A coordinator that is a process of its own.
    #[value(skip)]
    Coordinator,
    /// The server of the object store.
    #[value(skip)]
    Store,
    /// A folder.
    #[value(skip)]
    Disk,
}

impl fmt::Display for Role {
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

/// What a fault is aimed at. Processes come and go during a run, so a target is a position among
/// those that are alive when the fault is due, modulo their number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Target {
    /// Its role.
    pub role: Role,
    /// Its position, from 0.
    pub place: u32,
}

impl Target {
    /// Its index among `count` live processes; none if there are none.
    pub fn among(&self, count: usize) -> Option<usize> {
        (self.place as usize).checked_rem(count)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.role {
            Role::Store | Role::Disk => write!(f, "{}", self.role),
            _ => write!(f, "{} #{}", self.role, self.place),
        }
    }
}

/// A duration as whole milliseconds.
#[expect(clippy::ref_option, reason = "the signature that serde calls")]
fn milliseconds<S: Serializer>(span: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    span.map(|span| span.as_millis() as u64).serialize(serializer)
}
