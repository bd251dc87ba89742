//! Where the tasks of a generation are: the gang of the record compared with what the workers run.
//!
//! Nothing is decided here: see `train.rs` and `replicas.rs`.

use api::protocol::session::ExitCause;
use api::records::Placement;
use api::units::Span;

use super::Leader;
use super::gang::Gang;
use super::index::Workload;
use crate::decision::Millis;

/// What a workload waits for while `WorkerRegistry::is_saving`.
pub(super) const SAVING: &str = "its workers to store what its processes have left";

/// Where the ranks of a current gang are.
#[derive(Debug, Default)]
pub(super) struct Presence {
    /// On a worker that is attached, or was until just now.
    pub(super) present: Vec<Placement>,
    /// On workers that have not connected to this leader yet.
    pub(super) away: Vec<Placement>,
    /// Not started yet, on an attached worker.
    pub(super) unstarted: Vec<Placement>,
    /// Not on their attached worker: they ended, and nobody knows how.
    pub(super) missing: Vec<Placement>,
    /// On a worker that is lost, with what is known of that.
    pub(super) lost: Vec<(Placement, ExitCause)>,
}

impl Presence {
    /// Whether no task of the gang can be anywhere.
    pub(super) fn is_empty(&self) -> bool {
        self.present.is_empty() && self.away.is_empty() && self.unstarted.is_empty()
    }

    /// Notes the ends of the missing and the lost. `missing`: what is assumed of a task that ended
    /// while no coordinator was leading.
    pub(super) fn note_ends(&mut self, gang: &mut Gang, missing: &ExitCause, now: Millis) {
        let missing = self.missing.drain(..).map(|place| (place, missing.clone()));
        for (place, cause) in missing.chain(self.lost.drain(..)) {
            gang.exited(place.rank, &place.worker, cause, now);
        }
    }
}

/// The end of a task that no leader heard of.
pub(super) fn ended_unseen() -> ExitCause {
    let reason = "its process ended while no coordinator was leading".into();
    ExitCause::WorkerLost { reason }
}

impl Leader {
    /// Where the ranks of the current gang are. Ranks known to have ended are left out.
    pub(super) fn presence(&self, workload: &Workload, now: Millis) -> Presence {
        let mut found = Presence::default();
        // Once a gang runs, all orders to start have arrived, whoever led.
        let gang = self.gangs.get(&workload.id);
        let mine = gang.filter(|gang| workload.starts_tasks() && gang.is_mine());
        for place in workload.gang() {
            if self.gangs.has_ended(workload, place.rank) {
                continue;
            }
            // A process of a former generation is not started again, unless the order was lost.
            let may_be_unstarted = mine.is_some_and(|gang| {
                place.started_as.is_none() || gang.lost_starts.contains(&place.rank)
            });
            let lost = |reason: String| (place.clone(), ExitCause::WorkerLost { reason });
            match self.workers.get(&place.worker) {
                Some(worker) if worker.is_lost => {
                    found.lost.push(lost("the worker is gone".into()));
                }
                Some(_) if self.workers.task(workload, place).is_some() => {
                    found.present.push(place.clone());
                }
                Some(worker) if may_be_unstarted && worker.session.is_some() => {
                    found.unstarted.push(place.clone());
                }
                Some(_) if may_be_unstarted => found.away.push(place.clone()),
                Some(_) => found.missing.push(place.clone()),
                None if self.workers.is_past_grace(now) => {
                    let grace = Span::millis(self.options.grace_ms);
                    let text = format!("the worker did not connect to the new leader for {grace}");
                    found.lost.push(lost(text));
                }
                None => found.away.push(place.clone()),
            }
        }
        found
    }

    /// The present rank that has come least far towards running.
    pub(super) fn slowest(&self, workload: &Workload, presence: &Presence) -> Option<Placement> {
        let stage = |place: &&Placement| self.workers.task(workload, place).map(|task| task.stage);
        presence.present.iter().min_by_key(stage).cloned()
    }

    /// What is left of a generation that is over, in words.
    pub(super) fn left_over(&self, workload: &Workload, now: Millis) -> Option<String> {
        if self.workers.is_saving(&workload.id) {
            return Some(SAVING.into());
        }
        workload.gang().iter().find_map(|place| {
            let worker = &place.worker;
            if self.workers.task(workload, place).is_some() {
                return Some(format!("rank {} on `{worker}` to end", place.rank.0));
            }
            let is_away = !self.workers.contains(worker) && !self.workers.is_past_grace(now);
            is_away.then(|| format!("`{worker}` to connect to the new leader"))
        })
    }
}
