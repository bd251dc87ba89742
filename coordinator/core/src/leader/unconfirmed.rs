//! Replicas that a new leader knows only from the records.
//!
//! The gateways keep sending requests to them, so a change of leader disturbs no serving. But they do not count as ready
//! until their workers have connected: they may have died with the former leader.

use std::collections::BTreeSet;

use api::ids::Rank;

use super::Leader;
use super::index::Workload;
use super::policy::workers_of;
use crate::draft::Draft;

impl Leader {
    /// The recorded replicas on workers that have not connected to this leader.
    pub(super) fn unconfirmed_replicas(&self, workload: &Workload) -> BTreeSet<Rank> {
        let unseen = workload.gang().iter().filter(|place| !self.workers.contains(&place.worker));
        unseen
            .map(|place| place.rank)
            .filter(|rank| workload.status.replicas.contains_key(rank))
            .collect()
    }

    /// Marks the unconfirmed replicas of the next inherited workload. All are marked before an endpoint is reconciled.
    pub(super) fn mark_unconfirmed(&mut self, draft: &mut Draft) {
        while !draft.has_writes()
            && let Some(id) = self.work_queue.pop_inherited_replicas()
        {
            let Some(workload) = self.index.get(&id).cloned() else { continue };
            let unconfirmed = self.unconfirmed_replicas(&workload);
            if unconfirmed != workload.status.unconfirmed
                && let Some(reason) = describe_unconfirmed(&workload, &unconfirmed)
            {
                self.change(draft, &workload, |status| {
                    status.unconfirmed = unconfirmed;
                    status.reason = reason;
                });
            }
        }
    }
}

/// "waiting for `w1` to connect to the new leader", if any replica is unconfirmed.
pub(super) fn describe_unconfirmed(
    workload: &Workload,
    unconfirmed: &BTreeSet<Rank>,
) -> Option<String> {
    let places = workload.gang().iter().filter(|place| unconfirmed.contains(&place.rank));
    let places = Vec::from_iter(places.cloned());
    (!places.is_empty())
        .then(|| format!("waiting for {} to connect to the new leader", workers_of(&places)))
}
