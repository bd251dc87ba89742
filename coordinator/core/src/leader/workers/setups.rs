//! Counts the failed and successful setups of each host, and cordons hosts by the rules in `cordon.rs`.

use api::ids::{Name, TaskId};

use super::WorkerRegistry;
use crate::decision::Millis;
use crate::draft::Draft;
use crate::leader::cordon::HostFailure;
use crate::leader::index::Workload;

impl WorkerRegistry {
    /// Notes a failed setup. It counts against the host once the same setup has succeeded elsewhere.
    pub(in crate::leader) fn record_setup_failure(
        &mut self,
        draft: &mut Draft,
        worker: &Name,
        workload: &Workload,
        reason: String,
        now: Millis,
    ) {
        let key = workload.setup_key();
        let others = self.workers.iter().filter(|(name, _)| *name != worker);
        let works_elsewhere = others
            .flat_map(|(_, other)| other.tasks.values())
            .any(|other| other.completed_setup == Some(key));
        let failure = HostFailure { workload: workload.id.clone(), key, reason, works_elsewhere };

        let Some(host) = self.workers.get_mut(worker) else { return };
        host.health.cordon.failed(failure);
        self.impose_cordons(draft, now);
    }

    /// Notes a task's successful setup. A repeated report changes nothing.
    pub(in crate::leader) fn record_setup_success(
        &mut self,
        draft: &mut Draft,
        worker: &Name,
        task: &TaskId,
        workload: &Workload,
        now: Millis,
    ) {
        let state = self.task_mut(worker, task);
        let Some(state) = state.filter(|state| state.completed_setup.is_none()) else { return };
        let key = *state.completed_setup.insert(workload.setup_key());

        for (name, host) in &mut self.workers {
            let cordon = &mut host.health.cordon;
            if name == worker {
                cordon.succeeded();
            } else {
                cordon.succeeded_elsewhere(key);
            }
        }
        self.impose_cordons(draft, now);
    }

    /// Stops blaming hosts for a workload that has failed on all of them.
    pub(in crate::leader) fn forget_setup_failures(&mut self, workload: &Name) {
        for worker in self.workers.values_mut() {
            worker.health.cordon.forget(workload);
        }
    }

    /// Cordons the hosts that keep failing, but at most half of all: data that only one host has must not stop the cluster.
    fn impose_cordons(&mut self, draft: &mut Draft, now: Millis) {
        let present = || self.workers.values().filter(|worker| !worker.is_lost);
        let limit = present().count().div_ceil(2);
        let mut cordoned =
            present().filter(|worker| worker.health.cordon.reason().is_some()).count();
        for (name, worker) in &mut self.workers {
            if cordoned < limit
                && let Some(reason) = worker.health.cordon.impose_if_due(now)
            {
                draft.because(format!("worker `{name}` is {reason}"));
                cordoned += 1;
            }
        }
    }

    pub(in crate::leader) fn has_cordons(&self) -> bool {
        self.workers.values().any(|worker| worker.health.cordon.reason().is_some())
    }

    /// Opens the cordoned workers that the workload has not tried: its data may be only there, and a mistake should not wait.
    /// Returns whether any worker was opened.
    pub(in crate::leader) fn suspend_cordons(
        &mut self,
        draft: &mut Draft,
        workload: &Workload,
    ) -> bool {
        let mut has_opened_hosts = false;
        for (name, worker) in &mut self.workers {
            if !workload.status.setup.failed.contains_key(name) && worker.health.cordon.suspend() {
                draft.because(format!(
                    "worker `{name}` is probed early: `{}` has no other host left",
                    workload.id
                ));
                has_opened_hosts = true;
            }
        }
        has_opened_hosts
    }
}
