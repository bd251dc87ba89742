//! Locates a workload's tasks by comparing the placements in its record (its gang) with what the
//! workers report.
//!
//! The decisions based on this are made in `train.rs` and `replicas.rs`.

use api::protocol::session::ExitCause;
use api::records::Placement;
use api::units::TimeSpan;

use super::Leader;
use super::gang::Gang;
use super::index::Workload;
use crate::decision::Millis;

/// Completes the message "waiting for …" while `WorkerRegistry::is_saving` is true.
pub(super) const PENDING_UPLOAD_REASON: &str = "its workers to upload the output of its processes";

/// The placements of the current gang, grouped by the state of their tasks.
#[derive(Debug, Default)]
pub(super) struct TaskPresence {
    /// Tasks on a worker that is connected, or was until moments ago.
    pub(super) present: Vec<Placement>,
    /// Tasks on workers that have not connected to this leader yet.
    pub(super) disconnected: Vec<Placement>,
    /// Tasks that have not been started yet on a connected worker.
    pub(super) unstarted: Vec<Placement>,
    /// Tasks that their connected worker does not report, so they exited for an unknown reason.
    pub(super) missing: Vec<Placement>,
    /// Tasks on a lost worker, each with the cause.
    pub(super) lost: Vec<(Placement, ExitCause)>,
}

impl TaskPresence {
    /// Returns whether no task can still be running or about to start.
    pub(super) fn is_empty(&self) -> bool {
        self.present.is_empty() && self.disconnected.is_empty() && self.unstarted.is_empty()
    }

    /// Records the missing and lost tasks as exited. `assumed_cause` is used for tasks that exited
    /// while there was no leader.
    pub(super) fn record_exits(&mut self, gang: &mut Gang, assumed_cause: &ExitCause, now: Millis) {
        let missing_exits =
            self.missing.drain(..).map(|placement| (placement, assumed_cause.clone()));
        for (placement, cause) in missing_exits.chain(self.lost.drain(..)) {
            gang.record_exit(placement.rank, &placement.worker, cause, now);
        }
    }
}

/// Returns the cause for a task whose exit no leader observed.
pub(super) fn unobserved_exit_cause() -> ExitCause {
    let reason = "its process exited while there was no leader".into();
    ExitCause::WorkerLost { reason }
}

impl Leader {
    /// Locates the tasks of the current gang, omitting those known to have exited.
    pub(super) fn locate_tasks(&self, workload: &Workload, now: Millis) -> TaskPresence {
        let mut presence = TaskPresence::default();
        // Tasks can be unstarted only while start orders may be in flight, and only if this leader
        // placed the gang.
        let gang = self.gangs.get(&workload.id);
        let starting_gang = gang
            .filter(|gang| workload.may_have_pending_starts() && gang.is_placed_by_this_leader());

        for placement in workload.gang() {
            if self.gangs.has_rank_exited(workload, placement.rank) {
                continue;
            }

            // A process carried over from a previous generation is not started again, unless its
            // start order was lost.
            let may_be_unstarted = starting_gang.is_some_and(|gang| {
                placement.started_as.is_none() || gang.lost_starts.contains(&placement.rank)
            });
            let lost_entry = |reason: String| (placement.clone(), ExitCause::WorkerLost { reason });
            match self.workers.get(&placement.worker) {
                Some(worker) if worker.is_lost => {
                    presence.lost.push(lost_entry("the worker is gone".into()));
                }
                Some(_) if self.workers.task(workload, placement).is_some() => {
                    presence.present.push(placement.clone());
                }
                Some(worker) if may_be_unstarted && worker.session.is_some() => {
                    presence.unstarted.push(placement.clone());
                }
                Some(_) if may_be_unstarted => presence.disconnected.push(placement.clone()),
                Some(_) => presence.missing.push(placement.clone()),
                None if self.workers.is_past_grace(now) => {
                    let grace = TimeSpan::millis(self.options.grace_ms);
                    let reason =
                        format!("the worker did not connect to the new leader within {grace}");
                    presence.lost.push(lost_entry(reason));
                }
                None => presence.disconnected.push(placement.clone()),
            }
        }
        presence
    }

    /// Returns the present rank that is at the earliest startup stage.
    pub(super) fn slowest_starting_rank(
        &self,
        workload: &Workload,
        presence: &TaskPresence,
    ) -> Option<Placement> {
        let stage =
            |placement: &&Placement| self.workers.task(workload, placement).map(|task| task.stage);
        presence.present.iter().min_by_key(stage).cloned()
    }

    /// Describes what a finished generation is still waiting for, if anything.
    pub(super) fn describe_cleanup_blocker(
        &self,
        workload: &Workload,
        now: Millis,
    ) -> Option<String> {
        if self.workers.is_uploading(&workload.id) {
            return Some(PENDING_UPLOAD_REASON.into());
        }

        workload.gang().iter().find_map(|placement| {
            let worker = &placement.worker;
            if self.workers.task(workload, placement).is_some() {
                return Some(format!("rank {} on `{worker}` to exit", placement.rank.0));
            }
            let is_disconnected =
                !self.workers.contains(worker) && !self.workers.is_past_grace(now);
            is_disconnected.then(|| format!("`{worker}` to connect to the new leader"))
        })
    }
}
