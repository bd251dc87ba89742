//! Tracks the workers on which a workload's setup (data, packages, image) failed, so that the
//! leader can place the workload elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ids::Name;
use crate::protocol::exit_cause::SetupFailure;

/// The failed setups of one workload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SetupAttempts {
    /// The last failure on each worker.
    #[serde(rename = "failed")]
    pub failures: BTreeMap<Name, FailedSetup>,
    /// Whether workers must attempt the setup rather than decline it. Set when no better worker is
    /// left.
    pub is_forced: bool,
}

/// A failed setup on one worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedSetup {
    /// Whether the worker failed or declined to try.
    pub kind: SetupFailure,
    /// Whether the worker declined because its host lacks the command's working folder. This is not
    /// a `kind` of its own, because a coordinator of release 749135a6 may still become the leader
    /// during a rolling upgrade, and cannot read other kinds.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub lacks_folder: bool,
    /// The error message.
    pub reason: String,
    /// Milliseconds since the Unix epoch, by the leader's clock.
    pub time_ms: u64,
}

impl SetupAttempts {
    /// Returns the workers that get no new tasks of the workload.
    pub fn excluded_workers(&self) -> BTreeSet<Name> {
        self.failures.keys().cloned().collect()
    }
}
