//! Collects a coordinator's Prometheus metrics. Only the leader reports cluster-wide metrics, so
//! that sums over all coordinators are correct.

use std::collections::BTreeMap;
use std::time::Duration;

use api::Spec;
use api::records::{Desired, Phase, WorkerState, WorkerView, noun};
use coordinator_core::Millis;
use coordinator_core::kinds::RecordOf;
use coordinator_core::kinds::backup::{self, BackupSchedule};
use gateway::Exposition;
use tokio::time::timeout;

use crate::index::Index;
use crate::leader::leadership::Leaderships;
use crate::raft_node::RaftHandle;

/// Slower metrics are omitted, so that the Raft metrics are always served.
const ANSWER_WAIT: Duration = Duration::from_secs(3);

/// Gathers the metrics for one scrape.
#[derive(Clone)]
pub(crate) struct Numbers {
    pub(crate) raft: RaftHandle,
    pub(crate) leaderships: Leaderships,
    pub(crate) index: Index,
}

impl Numbers {
    pub(crate) async fn collect(self) -> Exposition {
        let (mut page, raft) = (Exposition::default(), self.raft.status());
        for (name, help, value) in [
            ("node", "Id of this coordinator.", raft.node.0),
            ("leader", "Id of the leader; 0: none is known.", raft.leader.map_or(0, |it| it.0)),
            ("is_leader", "1 if this coordinator leads.", raft.is_leader.into()),
            ("term", "The current term.", raft.term),
            ("commit_index", "The last entry that a majority has.", raft.commit_index),
            ("applied_index", "The last entry that the records contain.", raft.applied_index),
            ("first_index", "The oldest entry that is not only in the snapshot.", raft.first_index),
        ] {
            page.gauge(&format!("cohort_raft_{name}"), help).add(&[], value);
        }

        let Some(leadership) = self.leaderships.borrow().clone() else { return page };
        add_backups(&backup::all(&self.raft.records()), &mut page);

        let (workers, all, counts) = tokio::join!(
            timeout(ANSWER_WAIT, leadership.workers(false)),
            timeout(ANSWER_WAIT, leadership.workers(true)),
            timeout(ANSWER_WAIT, self.index.counts(&self.raft))
        );
        if let Ok(Ok(workers)) = workers {
            add_workers(&workers, &mut page);
        }
        if let Ok(Ok(all)) = all {
            add_lost(&all, &mut page);
        }
        if let Ok(Ok(counts)) = counts {
            add_workloads(counts, &mut page);
        }

        page
    }
}

fn add_workers(workers: &[WorkerView], page: &mut Exposition) {
    use WorkerState::{Attached, Avoided, Away, Checking, Drained, Draining, Leaving, Unhealthy};
    let mut by_state = page.gauge("cohort_workers", "Workers by state.");
    for state in [Attached, Away, Leaving, Draining, Drained, Avoided, Checking, Unhealthy] {
        let count = workers.iter().filter(|worker| worker.state == state).count();
        by_state.add(&[("state", &state.to_string())], count);
    }

    let sum = |of: fn(&WorkerView) -> u32| workers.iter().map(|it| u64::from(of(it))).sum::<u64>();
    let free =
        |it: &WorkerView| if it.state == Attached { it.slots.saturating_sub(it.used) } else { 0 };
    page.gauge("cohort_slots", "Slots of all workers.").add(&[], sum(|it| it.slots));
    page.gauge("cohort_slots_used", "Slots that have a task.").add(&[], sum(|it| it.used));
    page.gauge("cohort_slots_free", "Slots that can get a task now.").add(&[], sum(free));
}

fn add_lost(all: &[WorkerView], page: &mut Exposition) {
    let lost = Vec::from_iter(all.iter().filter(|it| it.state == WorkerState::Lost));
    page.gauge("cohort_workers_lost", "Workers that have stopped answering without notice.")
        .add(&[], lost.len());

    let mut seen = page.gauge(
        "cohort_lost_worker_last_seen_seconds",
        "When a lost worker last answered, as Unix time.",
    );
    for worker in lost {
        let labels = [("worker", worker.name.as_str()), ("host", worker.host.as_str())];
        seen.add(&labels, worker.last_seen_ms.unwrap_or(0) / 1_000);
    }
}

fn add_backups(schedules: &[RecordOf<BackupSchedule>], page: &mut Exposition) {
    let mut add = |name: &str, help: &str, value: fn(&RecordOf<BackupSchedule>) -> u64| {
        let mut family = page.gauge(name, help);
        for schedule in schedules {
            family.add(&[("schedule", &schedule.id)], value(schedule));
        }
    };

    add("cohort_backup_failed", "1 if the last attempt has failed.", |it| {
        it.status.failure.is_some().into()
    });
    add("cohort_backup_overdue", "1 if a backup still runs at the time of the next.", |it| {
        it.status.is_overdue(Millis(api::now_ms())).into()
    });
    add("cohort_backup_stopped", "1 if the schedule makes no backups.", |it| {
        (it.desired != Desired::Running).into()
    });
    add("cohort_backup_last_success_timestamp_seconds", "The time of the newest backup.", |it| {
        it.status.newest().map_or(0, |newest| newest.created_ms / 1_000)
    });
}

fn add_workloads(counts: Vec<(&str, String, u64)>, page: &mut Exposition) {
    use Phase::{Failed, Queued, Running, Starting, Stopped, Stopping, Succeeded};
    let counts: BTreeMap<_, _> =
        counts.into_iter().map(|(kind, state, n)| ((kind, state), n)).collect();
    let count = |kind, phase: Phase| counts.get(&(kind, phase.to_string())).copied().unwrap_or(0);

    let mut workloads = page.gauge("cohort_workloads", "Workloads by kind and state.");
    for kind in Spec::KINDS {
        for phase in [Queued, Starting, Running, Stopping, Stopped, Succeeded, Failed] {
            workloads
                .add(&[("kind", noun(kind)), ("state", &phase.to_string())], count(kind, phase));
        }
    }

    let queued: u64 = Spec::KINDS.into_iter().map(|kind| count(kind, Queued)).sum();
    page.gauge("cohort_queue_length", "Workloads that wait for slots.").add(&[], queued);
}
