//! Tells a command's workers where to copy their snapshots (in-memory checkpoints), and where to
//! look for them after a restart. The leader never learns which snapshots exist.

use std::collections::BTreeSet;

use api::ids::Name;
use api::spec::command::SnapshotPeers;

use super::Leader;
use super::index::Workload;
use super::workers::Worker;

impl Leader {
    /// Returns the snapshot peers of a command's processes on `worker`.
    pub(super) fn snapshot_peers(&self, command: &Workload, worker: &Name) -> SnapshotPeers {
        let mut other_workers: BTreeSet<&Name> =
            command.gang().iter().map(|placement| &placement.worker).collect();
        other_workers.remove(worker);

        // The workers form a ring in the order of their names.
        let later_workers = other_workers.iter().filter(|name| **name > worker);
        let earlier_workers = other_workers.iter().filter(|name| **name < worker);
        let own_host = self.workers.get(worker).map(|worker| &worker.host);
        let neighbor = later_workers
            .chain(earlier_workers)
            .filter_map(|name| self.snapshot_worker(name))
            .min_by_key(|other| Some(&other.host) == own_host)
            .and_then(|other| other.snapshot_address);

        if let Some(gang) = self.gangs.get(&command.id) {
            other_workers.extend(gang.used_workers.iter().filter(|name| *name != worker));
        }
        let holders = other_workers
            .iter()
            .filter_map(|name| self.snapshot_worker(name)?.snapshot_address)
            .collect();

        let status = &command.status;
        let epoch = status.submitted_ms.saturating_add(status.generation_at_resume.0);
        SnapshotPeers { epoch, neighbor, holders }
    }

    /// Returns the worker if it is connected and keeps snapshots.
    fn snapshot_worker(&self, name: &Name) -> Option<&Worker> {
        let worker = self.workers.get(name)?;
        (worker.session.is_some() && worker.snapshot_address.is_some()).then_some(worker)
    }
}
