//! Counts the failed and successful setups (a task's preparation before it runs) on each host.
//! Cordons hosts, which closes them to new tasks, by the rules in `cordon.rs`.

use api::ids::{Name, TaskId};

use super::WorkerRegistry;
use crate::decision::Millis;
use crate::draft::DecisionBuilder;
use crate::leader::cordon::HostFailure;
use crate::leader::index::Workload;

impl WorkerRegistry {
    /// Notes a failed setup. It counts against the host once the same setup has succeeded elsewhere.
    pub(in crate::leader) fn record_setup_failure(
        &mut self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        workload: &Workload,
        reason: String,
        now: Millis,
    ) {
        let setup_key = workload.setup_key();
        let other_workers = self.workers.iter().filter(|(name, _)| *name != worker);
        let works_elsewhere = other_workers
            .flat_map(|(_, other_worker)| other_worker.tasks.values())
            .any(|task| task.completed_setup == Some(setup_key));
        let failure =
            HostFailure { workload: workload.id.clone(), key: setup_key, reason, works_elsewhere };

        let Some(host) = self.workers.get_mut(worker) else { return };
        host.health.cordon.record_failure(failure);
        self.impose_cordons(draft, now);
    }

    /// Notes a task's successful setup. A repeated report changes nothing.
    pub(in crate::leader) fn record_setup_success(
        &mut self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        task: &TaskId,
        workload: &Workload,
        now: Millis,
    ) {
        let state = self.task_mut(worker, task);
        let Some(state) = state.filter(|state| state.completed_setup.is_none()) else { return };
        let setup_key = *state.completed_setup.insert(workload.setup_key());

        for (name, host) in &mut self.workers {
            let cordon = &mut host.health.cordon;
            if name == worker {
                cordon.record_success();
            } else {
                cordon.record_success_elsewhere(setup_key);
            }
        }
        self.impose_cordons(draft, now);
    }

    /// Stops blaming hosts for a workload that has failed on all of them.
    pub(in crate::leader) fn forget_setup_failures(&mut self, workload: &Name) {
        for worker in self.workers.values_mut() {
            worker.health.cordon.forget_workload(workload);
        }
    }

    /// Cordons the hosts that keep failing, up to half of all hosts. The cap stops a workload whose
    /// data is on only one host from closing the rest of the cluster.
    fn impose_cordons(&mut self, draft: &mut DecisionBuilder, now: Millis) {
        let live_workers = || self.workers.values().filter(|worker| !worker.is_lost);
        let max_cordoned = live_workers().count().div_ceil(2);
        let mut cordoned_count =
            live_workers().filter(|worker| worker.health.cordon.reason().is_some()).count();

        for (name, worker) in &mut self.workers {
            if cordoned_count < max_cordoned
                && let Some(reason) = worker.health.cordon.impose_if_due(now)
            {
                draft.explain_inaction(format!("worker `{name}` is {reason}"));
                cordoned_count += 1;
            }
        }
    }

    pub(in crate::leader) fn has_cordons(&self) -> bool {
        self.workers.values().any(|worker| worker.health.cordon.reason().is_some())
    }

    /// Suspends the cordons of the workers that the workload has not tried. Its data may exist only
    /// on those workers. If the failure is a user error instead, trying them lets the workload fail
    /// without waiting for the cordons to expire. Returns whether any cordon was suspended.
    pub(in crate::leader) fn suspend_cordons(
        &mut self,
        draft: &mut DecisionBuilder,
        workload: &Workload,
    ) -> bool {
        let mut has_suspended_any = false;
        for (name, worker) in &mut self.workers {
            if !workload.status.setup.failures.contains_key(name) && worker.health.cordon.suspend()
            {
                draft.explain_inaction(format!(
                    "worker `{name}` is probed early: `{}` has no other host left",
                    workload.id
                ));
                has_suspended_any = true;
            }
        }
        has_suspended_any
    }
}
