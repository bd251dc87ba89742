//! Tracks unconfirmed replicas, which a new leader knows only from the records.
//!
//! The gateways keep sending requests to them, so a leader change does not disrupt serving. But
//! they do not count as ready until their workers connect, because they may have died with the
//! previous leader.

use std::collections::BTreeSet;

use api::ids::Rank;

use super::Leader;
use super::index::Workload;
use super::policy::describe_workers;
use crate::draft::DecisionBuilder;

impl Leader {
    /// Returns the recorded replicas on workers that have not connected to this leader.
    pub(super) fn unconfirmed_replicas(&self, workload: &Workload) -> BTreeSet<Rank> {
        let unconnected_placements =
            workload.gang().iter().filter(|placement| !self.workers.contains(&placement.worker));
        unconnected_placements
            .map(|placement| placement.rank)
            .filter(|rank| workload.status.replicas.contains_key(rank))
            .collect()
    }

    /// Marks the unconfirmed replicas of workloads inherited from the previous leader, updating at
    /// most one workload per call. All workloads are marked before any endpoint is reconciled.
    pub(super) fn mark_unconfirmed(&mut self, draft: &mut DecisionBuilder) {
        while !draft.has_writes()
            && let Some(id) = self.work_queue.pop_inherited_workload()
        {
            let Some(workload) = self.index.get(&id).cloned() else { continue };
            let unconfirmed = self.unconfirmed_replicas(&workload);
            if unconfirmed != workload.status.unconfirmed_replicas
                && let Some(reason) = describe_unconfirmed(&workload, &unconfirmed)
            {
                self.update_status(draft, &workload, |status| {
                    status.unconfirmed_replicas = unconfirmed;
                    status.reason = reason;
                });
            }
        }
    }
}

/// Returns a reason such as "waiting for `w1` to connect to the new leader" if any replica is
/// unconfirmed.
pub(super) fn describe_unconfirmed(
    workload: &Workload,
    unconfirmed: &BTreeSet<Rank>,
) -> Option<String> {
    let placements =
        workload.gang().iter().filter(|placement| unconfirmed.contains(&placement.rank));
    let placements = Vec::from_iter(placements.cloned());
    (!placements.is_empty()).then(|| {
        format!("waiting for {} to connect to the new leader", describe_workers(&placements))
    })
}
