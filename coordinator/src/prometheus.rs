//! Collects a coordinator's Prometheus metrics. Only the leader reports cluster-wide metrics, so
//! that sums over all coordinators are correct.

use std::collections::BTreeMap;
use std::time::Duration;

use api::WorkloadSpec;
use api::records::{DesiredState, Phase, WorkerState, WorkerView, kind_display_name};
use coordinator_core::Millis;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::backup::{self, BackupSchedule};
use gateway::MetricsPage;
use tokio::time::timeout;

use crate::index::RecordIndex;
use crate::leader::leadership::LeaderHandleWatch;
use crate::raft_node::RaftHandle;

/// Metrics that take longer to collect are omitted, so that the Raft metrics are always served.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Gathers the metrics for one scrape.
#[derive(Clone)]
pub(crate) struct MetricsCollector {
    pub(crate) raft: RaftHandle,
    pub(crate) leaderships: LeaderHandleWatch,
    pub(crate) index: RecordIndex,
}

impl MetricsCollector {
    pub(crate) async fn collect(self) -> MetricsPage {
        let mut metrics = MetricsPage::default();
        let raft_status = self.raft.status();
        for (name, help, value) in [
            ("node", "Id of this coordinator.", raft_status.node.0),
            (
                "leader",
                "Id of the leader, or 0 if unknown.",
                raft_status.leader.map_or(0, |it| it.0),
            ),
            ("is_leader", "1 if this coordinator is the leader.", raft_status.is_leader.into()),
            ("term", "The current term.", raft_status.term),
            (
                "commit_index",
                "The last log entry replicated to a majority.",
                raft_status.commit_index,
            ),
            (
                "applied_index",
                "The last log entry applied to the records.",
                raft_status.applied_index,
            ),
            (
                "first_index",
                "The oldest log entry that has not been compacted.",
                raft_status.first_index,
            ),
        ] {
            metrics.gauge(&format!("cohort_raft_{name}"), help).add(&[], value);
        }

        let Some(leadership) = self.leaderships.borrow().clone() else { return metrics };
        add_backups(&backup::list_schedules(&self.raft.records()), &mut metrics);

        // `true` includes the workers that are lost or have left.
        let (workers, all_workers, counts) = tokio::join!(
            timeout(COLLECT_TIMEOUT, leadership.list_workers(false)),
            timeout(COLLECT_TIMEOUT, leadership.list_workers(true)),
            timeout(COLLECT_TIMEOUT, self.index.counts(&self.raft))
        );
        if let Ok(Ok(workers)) = workers {
            add_workers(&workers, &mut metrics);
        }
        if let Ok(Ok(all_workers)) = all_workers {
            add_lost_workers(&all_workers, &mut metrics);
        }
        if let Ok(Ok(counts)) = counts {
            add_workloads(counts, &mut metrics);
        }

        metrics
    }
}

fn add_workers(workers: &[WorkerView], metrics: &mut MetricsPage) {
    use WorkerState::{Attached, Avoided, Away, Checking, Drained, Draining, Leaving, Unhealthy};
    let mut by_state = metrics.gauge("cohort_workers", "Workers by state.");
    for state in [Attached, Away, Leaving, Draining, Drained, Avoided, Checking, Unhealthy] {
        let count = workers.iter().filter(|worker| worker.state == state).count();
        by_state.add(&[("state", &state.to_string())], count);
    }

    let sum = |value_of: fn(&WorkerView) -> u32| {
        workers.iter().map(|it| u64::from(value_of(it))).sum::<u64>()
    };
    let free_slots = |worker: &WorkerView| {
        if worker.state == Attached { worker.slots.saturating_sub(worker.used_slots) } else { 0 }
    };
    metrics.gauge("cohort_slots", "Slots of all workers.").add(&[], sum(|it| it.slots));
    metrics.gauge("cohort_slots_used", "Slots in use by a task.").add(&[], sum(|it| it.used_slots));
    metrics.gauge("cohort_slots_free", "Slots available for new tasks.").add(&[], sum(free_slots));
}

fn add_lost_workers(all_workers: &[WorkerView], metrics: &mut MetricsPage) {
    let lost_workers =
        Vec::from_iter(all_workers.iter().filter(|it| it.state == WorkerState::Lost));
    metrics
        .gauge("cohort_workers_lost", "Workers that have stopped responding without notice.")
        .add(&[], lost_workers.len());

    let mut last_seen = metrics.gauge(
        "cohort_lost_worker_last_seen_seconds",
        "When a lost worker last responded, as Unix time.",
    );
    for worker in lost_workers {
        let labels = [("worker", worker.name.as_str()), ("host", worker.host.as_str())];
        last_seen.add(&labels, worker.last_seen_ms.unwrap_or(0) / 1_000);
    }
}

fn add_backups(schedules: &[RecordOf<BackupSchedule>], metrics: &mut MetricsPage) {
    let mut add_gauge = |name: &str, help: &str, value: fn(&RecordOf<BackupSchedule>) -> u64| {
        let mut family = metrics.gauge(name, help);
        for schedule in schedules {
            family.add(&[("schedule", &schedule.id)], value(schedule));
        }
    };

    add_gauge("cohort_backup_failed", "1 if the last attempt has failed.", |schedule| {
        schedule.status.failure.is_some().into()
    });
    add_gauge(
        "cohort_backup_overdue",
        "1 if a backup is still running when the next one is due.",
        |schedule| schedule.status.is_overdue(Millis(api::now_ms())).into(),
    );
    add_gauge("cohort_backup_stopped", "1 if the backup schedule is stopped.", |schedule| {
        (schedule.desired_state != DesiredState::Running).into()
    });
    add_gauge(
        "cohort_backup_last_success_timestamp_seconds",
        "The time of the newest backup.",
        |schedule| schedule.status.newest_complete().map_or(0, |newest| newest.created_ms / 1_000),
    );
}

fn add_workloads(counts: Vec<(&str, String, u64)>, metrics: &mut MetricsPage) {
    use Phase::{Failed, Queued, Running, Starting, Stopped, Stopping, Succeeded};
    let counts: BTreeMap<_, _> =
        counts.into_iter().map(|(kind, state, n)| ((kind, state), n)).collect();
    let count = |kind, phase: Phase| counts.get(&(kind, phase.to_string())).copied().unwrap_or(0);

    let mut workloads = metrics.gauge("cohort_workloads", "Workloads by kind and state.");
    for kind in WorkloadSpec::KINDS {
        for phase in [Queued, Starting, Running, Stopping, Stopped, Succeeded, Failed] {
            workloads.add(
                &[("kind", kind_display_name(kind)), ("state", &phase.to_string())],
                count(kind, phase),
            );
        }
    }

    let queued: u64 = WorkloadSpec::KINDS.into_iter().map(|kind| count(kind, Queued)).sum();
    metrics.gauge("cohort_queue_length", "Workloads waiting for slots.").add(&[], queued);
}
