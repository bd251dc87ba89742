//! Identifies this cluster's checkpoints in a *contested* folder: one that was written by an
//! earlier release and may be shared with another cluster.
//!
//! A checkpoint does not name its cluster, so it counts as ours only if a garbage collection in
//! this process has seen it in the records. Our checkpoints are therefore never deleted if they are
//! incomplete, or if they left the records before a collection ran.

use std::collections::{BTreeMap, BTreeSet};

use api::Name;
use checkpoint::StoredCheckpoint;
use coordinator_core::CheckpointRetention;
use tracing::warn;

/// The manifest keys that are known to be ours, by job. Only jobs of earlier releases get an entry.
#[derive(Default)]
pub(super) struct OwnCheckpoints(BTreeMap<Name, BTreeSet<String>>);

impl OwnCheckpoints {
    /// Adds the job's recorded checkpoints, and warns once about a job that still runs.
    pub(super) fn add_recorded(&mut self, job: &Name, retention: &CheckpointRetention) {
        if !retention.has_ended && !self.0.contains_key(job) {
            warn!(
                "an earlier release started `{job}`, and another cluster may use its folder `jobs/{job}`: \
                 checkpoints and models of unknown origin stay there"
            );
        }

        let recorded_keys = retention.manifests().map(|(key, _)| key.to_owned());
        self.0.entry(job.clone()).or_default().extend(recorded_keys);
    }

    pub(super) fn contains(&self, job: &Name, checkpoint: &StoredCheckpoint) -> bool {
        self.0.get(job).is_some_and(|keys| keys.contains(&checkpoint.manifest_key))
    }

    /// Forgets the checkpoints that are gone, because the other cluster may use their keys next.
    pub(super) fn forget_deleted(&mut self, job: &Name, remaining: &[StoredCheckpoint]) {
        let remaining_keys: BTreeSet<&String> =
            remaining.iter().map(|checkpoint| &checkpoint.manifest_key).collect();
        if let Some(keys) = self.0.get_mut(job) {
            keys.retain(|key| remaining_keys.contains(key));
        }
    }
}
