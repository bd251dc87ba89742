//! Explains why each queued workload is waiting, for `cluster queue` and the console.
//!
//! Reasons are computed on demand. The queue may hold thousands of workloads, so only those at the
//! front have a reason stored in their record.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use api::queue::{ProjectUsage, QueueEntry, QueueView, WaitCause};
use api::records::KIND_REPLICAS;
use api::resources::TaskResources;
use api::spec::limit::TimeLimit;

use super::Leader;
use super::cycle::{SchedulingAction, SchedulingCycle};
use super::index::Workload;
use super::preempt::display_name_for;
use super::queue::{ClusterCapacity, QueuedWorkload};
use super::resource_request::ResourceRequest;
use super::shares::describe_quota_wait;
use super::time_limits::used_ms;
use crate::decision::Millis;

impl Leader {
    /// Returns the waiting workloads and each project's resource usage.
    pub fn queue_view(&self, now: Millis) -> QueueView {
        let usage = self.usage_for_queue();
        // Simulate a scheduling cycle only if needed: many console pages request this view, and the
        // queue is usually empty.
        let mut cycle = LazyCell::new(|| SchedulingCycle::new(self, usage));
        let mut waiting = Vec::new();
        let mut add_waiting = |workload: &Workload, tasks, (cause, reason): (WaitCause, String)| {
            let ResourceRequest { cpus, memory, gpus, hosts, .. } =
                workload.resource_request().clone();
            waiting.push(QueueEntry {
                position: waiting.len() as u32 + 1,
                id: workload.id.clone(),
                name: workload.name.clone(),
                kind: workload.spec.kind().to_owned(),
                project: workload.project().to_owned(),
                user: workload.owner.clone(),
                priority: workload.priority(),
                waited_ms: used_ms(TimeLimit::Queued, &workload.status, now),
                tasks,
                task_resources: TaskResources { cpus, memory, gpus },
                hosts,
                cause,
                reason,
            });
        };

        for entry in self.ordered_queue(usage, &mut ClusterCapacity::default(), usize::MAX, now) {
            let explanation = self.explain_wait(&mut cycle, &entry, now);
            add_waiting(entry.workload, entry.workload.task_count_range().0, explanation);
        }

        let replica_workloads = self.index.active().filter(|it| it.spec.kind() == KIND_REPLICAS);
        for endpoint in replica_workloads.filter(|it| !it.is_finishing()) {
            let missing_replicas =
                endpoint.task_count_range().1.saturating_sub(endpoint.gang().len() as u32);
            if missing_replicas > 0 {
                add_waiting(
                    endpoint,
                    missing_replicas,
                    self.explain_missing_replicas(&cycle, endpoint, missing_replicas),
                );
            }
        }

        QueueView { projects: self.project_usages(&waiting), waiting }
    }

    fn explain_wait<'a>(
        &self,
        cycle: &mut SchedulingCycle<'a>,
        entry: &QueuedWorkload<'a>,
        now: Millis,
    ) -> (WaitCause, String) {
        let workload = entry.workload;
        if entry.is_blocked() {
            let (cause, message) = entry.blocking_reason(self);
            let blocker = entry
                .queued_behind
                .map(|blocker| format!("; `{}` is ahead of it in the queue", blocker.name));
            return (cause, message + &blocker.unwrap_or_default());
        }

        let wait_reason = match cycle.next_action(entry, now) {
            SchedulingAction::Start(..) => return (WaitCause::Soon, "it is about to start".into()),
            SchedulingAction::Preempt(_) => {
                return (WaitCause::Soon, "other workloads are being preempted for it".into());
            }
            SchedulingAction::Wait(wait_reason) => Some(wait_reason),
            SchedulingAction::WaitBehindOthers => {
                self.not_ready_reason(workload, now).or_else(|| {
                    let exceeds_capacity =
                        cycle.free_now.is_empty() || !cycle.capacity.could_run(self, workload);
                    exceeds_capacity.then(|| cycle.unschedulable_reason(workload, now)).flatten()
                })
            }
        };

        let explain_blocked = || {
            let blocker = cycle
                .blocking_workload(workload)
                .map(|blocker| display_name_for(blocker, workload));
            let blocker = blocker.unwrap_or_else(|| "another workload".into());
            (
                WaitCause::Capacity,
                format!("{}; {blocker} is first in line", self.describe_requirements(workload)),
            )
        };
        wait_reason
            .map_or_else(explain_blocked, |wait_reason| (wait_reason.cause, wait_reason.message))
    }

    fn explain_missing_replicas(
        &self,
        cycle: &SchedulingCycle<'_>,
        endpoint: &Workload,
        missing_replicas: u32,
    ) -> (WaitCause, String) {
        let request = endpoint.resource_request();
        let has_capacity =
            cycle.free_now.values().any(|resources| resources.task_capacity(request) > 0);

        // If no replica fits on any worker, blame the quota only if it allows no replica at all.
        // Otherwise more workers would help, so report capacity.
        if self.task_allowance(endpoint) < if has_capacity { missing_replicas } else { 1 } {
            (
                WaitCause::Quota,
                describe_quota_wait(endpoint, self.scheduler.quota(endpoint.project())),
            )
        } else if has_capacity {
            (WaitCause::Soon, "its replicas start one after another".into())
        } else {
            (
                WaitCause::Capacity,
                format!(
                    "needs {} for more replicas{}",
                    self.describe_slots(endpoint, missing_replicas),
                    self.describe_missing_capability(endpoint)
                ),
            )
        }
    }

    fn project_usages(&self, waiting: &[QueueEntry]) -> Vec<ProjectUsage> {
        let usage = self.scheduler.usage();
        let mut waiting_counts: BTreeMap<&str, u32> = BTreeMap::new();
        let projects = self.scheduler.projects_with_limits().chain(usage.projects());
        waiting_counts.extend(projects.map(|project| (project, 0)));
        waiting.iter().for_each(|it| *waiting_counts.entry(&it.project).or_default() += 1);

        let build_usage = |(project, waiting): (&str, u32)| {
            let project_usage = usage.project_usage(project, |_| true);
            ProjectUsage {
                project: project.to_owned(),
                quota: self.scheduler.quota(project),
                cpus: project_usage.cores(),
                gpus: project_usage.gpus,
                running: usage.running_count(project),
                waiting,
            }
        };
        waiting_counts.into_iter().map(build_usage).collect()
    }
}
