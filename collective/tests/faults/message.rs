//! The messages between the test and its ranks: one line of JSON each.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::resources::ResourceSnapshot;

/// A command from the test to a rank.
#[derive(Debug, Serialize, Deserialize)]
pub enum RankCommand {
    /// Binds a listener for the next group. The response is `Listening`.
    Listen { address: IpAddr },
    /// Forms a group on that listener. `generation` increases with each new group. The response is
    /// `Formed` or `FormFailed`.
    Form { generation: u64, rank: u32, peers: Vec<SocketAddr>, transport: String },
    /// Repeats the operation of the test case generated from `seed` until a call fails. The
    /// responses are `Running`, then `Failed`.
    Repeat { seed: u64 },
    /// Makes this rank's calls in a mismatch case. The response is `Failed`.
    #[serde(rename = "Differ")]
    RunMismatch { seed: u64 },
    /// Aborts the current group. There is no response.
    Abort { reason: String },
    /// Runs an all-reduce and checks its result. The response is `Summed`.
    Sum,
    /// Leaves the group. The response is `Left`.
    Leave,
    /// Lists the process's resources. The response is `Resources`.
    #[serde(rename = "Count")]
    SnapshotResources,
}

/// A response from a rank to the test.
#[derive(Debug, Serialize, Deserialize)]
pub enum RankReport {
    Ready,
    Listening {
        address: SocketAddr,
    },
    /// The group is connected. `elapsed` counts from the `Listen` command.
    Formed {
        #[serde(rename = "took")]
        elapsed: Duration,
        transport: String,
    },
    #[serde(rename = "Unformed")]
    FormFailed {
        error: String,
    },
    /// The first call has completed, and the rank keeps repeating.
    #[serde(rename = "Inside")]
    Running,
    /// A call has failed, and with it the group.
    Failed(CallFailure),
    Summed,
    Left,
    #[serde(rename = "Counted")]
    Resources(ResourceSnapshot),
}

/// How a call failed.
#[derive(Debug, Serialize, Deserialize)]
pub struct CallFailure {
    /// When the first call began.
    #[serde(rename = "begun")]
    pub started_at: Duration,
    /// When the call that failed returned.
    #[serde(rename = "at")]
    pub failed_at: Duration,
    /// The rank that the error blames, if any.
    pub peer: Option<u32>,
    pub error: String,
}

/// Reads a clock that all processes on this host share.
pub fn monotonic_now() -> Duration {
    clock_gettime(ClockId::CLOCK_MONOTONIC).expect("the system has this clock").into()
}
