//! Counts the samples that a job was trained on, to prove that none was skipped or used twice.

use serde::{Deserialize, Serialize};

/// A tally of the samples in all completed steps, taken at the point where they are fed to the
/// model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SampleTally {
    /// Number of passes over the data in which every sample was used exactly once.
    pub epochs_verified: u64,
    /// The current pass, from 0.
    pub epoch: u64,
    /// Number of samples so far in the current pass.
    pub count: u64,
    /// The sum of the hashes of these samples.
    pub digest: u64,
    /// The samples were not counted from the start of the pass, so it cannot be verified.
    #[serde(default)]
    pub is_partial: bool,
}
