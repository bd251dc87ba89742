//! The messages of `cluster profile`, which records where the time of a few steps goes.
//!
//! A rank keeps its recording in memory. The client repeats one [`ProfileRequest`]: the first
//! starts the recording, and later ones read it page by page. Every request is answered at once,
//! however long a step takes, and neither the leader nor the store keeps anything.

use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Name, Rank, Step};

/// The most steps in one profile. A rank keeps two GPU events for each of their kernels.
pub const MAX_PROFILED_STEPS: u32 = 20;
/// The most ranks in one profile, so that a page from each fits into one response.
pub const MAX_PROFILED_RANKS: usize = 8;
/// The most spans in a page, which must fit into one message of a rank.
pub const SPANS_PER_PAGE: usize = 4096;

/// Asks a rank to record its next steps, or for a page of that recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProfileRequest {
    /// A random number that the client uses in all requests for one profile.
    pub id: u64,
    /// The number of steps to record.
    pub steps: u32,
    /// The page to send, from 0.
    pub page: usize,
}

/// A rank's response to a [`ProfileRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProfileResponse {
    /// The steps have not ended yet.
    Recording,
    /// The recording, with only the spans of the requested page. A page past the end has none.
    Page(Box<RankProfile>),
    /// Why the rank cannot serve the request.
    Refused(String),
}

/// The response to [`Command::Profile`](crate::protocol::command::Command::Profile).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProfileProgress {
    /// The job's id.
    pub job: Name,
    /// The generation whose ranks were asked.
    pub generation: Generation,
    /// The requested page of each rank. `None` while any rank is still recording.
    pub pages: Option<Vec<RankProfile>>,
}

/// The recorded steps of one rank.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankProfile {
    /// The rank.
    pub rank: Rank,
    /// The GPU's model. `None` on a CPU.
    pub gpu: Option<String>,
    /// The first recorded step, from 1.
    pub first_step: Step,
    /// The start of the recording by the host's clock, in microseconds since the Unix epoch.
    pub started_us: u64,
    /// The recorded work.
    pub spans: Vec<ProfileSpan>,
}

/// Where recorded work ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Track {
    /// Whole steps, by the host's clock.
    Steps,
    /// The phases of a step on the host's training thread.
    Host,
    /// The GPU's compute stream.
    Compute,
    /// The GPU's communication stream.
    Communication,
}

/// A step, a phase of a step, or a kernel or library call on the GPU.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProfileSpan {
    /// The name of the step, phase or kernel.
    pub name: String,
    /// Where it ran.
    pub track: Track,
    /// Nanoseconds since the start of the recording.
    pub start_ns: u64,
    /// How long it ran, in nanoseconds.
    pub duration_ns: u64,
    /// The bytes that it read and wrote, or 0 if unknown.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub bytes: u64,
    /// The number of floating-point operations, or 0 if unknown.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub flops: u64,
}
