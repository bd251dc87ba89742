//! The state of a worker, and requests to drain it.

use serde::{Deserialize, Serialize};

use crate::ids::Name;
use crate::price::HostPrice;
use crate::protocol::tenant::IsolationSupport;
use crate::resources::HostResources;

/// Whether a worker takes tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WorkerState {
    /// The worker accepts tasks.
    #[default]
    Attached,
    /// The worker is not connected.
    Away,
    /// The worker exits as soon as its tasks have ended.
    Leaving,
    /// A user is draining the worker, and its tasks are ending.
    Draining,
    /// The worker has no tasks, and gets none until it is undrained.
    Drained,
    /// The host may be reclaimed soon. Running tasks continue, but no new ones start.
    Avoided,
    /// The host is being checked. Running tasks continue, but no new ones start.
    Checking,
    /// The worker's host failed its check, or is cordoned because setups keep failing there. The
    /// host is retried later.
    Unhealthy,
    /// The worker stopped responding without notice. Appears only in the list of all workers.
    Lost,
    /// The worker exited after announcing it, or after a drain. Appears only in the list of all
    /// workers.
    Left,
}

api_job::impl_display_via_serde!(WorkerState);

/// The state of a worker. The leader persists this struct in its list of workers, so a new field
/// needs a default for old entries to be readable.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WorkerView {
    /// The worker's name.
    pub name: Name,
    /// The host's name.
    pub host: String,
    /// Number of tasks that the worker can run at the same time.
    pub slots: u32,
    /// Number of slots in use.
    #[serde(rename = "used")]
    pub used_slots: u32,
    /// The host's CPUs, memory and GPUs.
    #[serde(default)]
    pub resources: HostResources,
    /// Whether the worker is connected.
    #[serde(rename = "attached")]
    pub is_connected: bool,
    /// Whether the worker accepts tasks.
    #[serde(default)]
    pub state: WorkerState,
    /// Why the worker is leaving, draining, avoided, being checked, unhealthy or on probation.
    /// Otherwise empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Milliseconds until the worker counts as lost if it sends nothing.
    pub lease_ms: u64,
    /// When the worker last sent a message. Set only in the list of all workers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seen_ms: Option<u64>,
    /// Market and prices of its host.
    #[serde(default)]
    pub price: HostPrice,
    /// The worker's tasks.
    pub tasks: Vec<String>,
    /// Whether the worker has its own certificate and key, instead of the cluster token.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_identity: bool,
    /// The reason why the worker serves only some projects, or `None` if it serves all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restriction: Option<IsolationSupport>,
}

/// A user's request to drain or undrain a worker. It is kept until the worker has confirmed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainRecord {
    /// The random id that the worker chose at startup. The request lapses if the worker restarts
    /// with a new id.
    pub incarnation: u64,
    /// True to drain the worker, false to undrain it.
    #[serde(rename = "drains")]
    pub should_drain: bool,
    /// The deadline for the worker's tasks, in milliseconds since the Unix epoch. With `None`, the
    /// worker's own limit applies.
    pub until_ms: Option<u64>,
}
