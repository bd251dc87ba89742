//! The in-memory state of each live workload: its current gang, and history that is not recorded yet.
//!
//! Invariant: when a decision begins, exactly the live workloads have a [`Gang`], each for its recorded generation.

use std::collections::BTreeMap;

use api::ids::{Name, Rank};
use api::records::Moment;

use super::gang::Gang;
use super::index::{Index, Workload};
use super::workers::EXCUSES_MAX;
use crate::decision::Millis;

/// Moments that wait for the next change of a job's record.
const MOMENTS_MAX: usize = 16;

/// Creates, replaces and drops gangs. The code for each kind of workload drives a gang during its generation.
#[derive(Debug)]
pub(super) struct GangTracker {
    gangs: BTreeMap<Name, Gang>,
    /// Moments that are added to a job's history with the next change of its record.
    moments: BTreeMap<Name, Vec<Moment>>,
}

impl GangTracker {
    /// Tracks the live workloads, which an earlier leader has placed or which are still queued.
    pub(super) fn new(index: &Index) -> Self {
        let gangs = index
            .live()
            .map(|workload| (workload.id.clone(), Gang::new(workload.generation(), None)))
            .collect();
        Self { gangs, moments: BTreeMap::new() }
    }

    pub(super) fn get(&self, id: &Name) -> Option<&Gang> {
        self.gangs.get(id)
    }

    pub(super) fn get_mut(&mut self, id: &Name) -> Option<&mut Gang> {
        self.gangs.get_mut(id)
    }

    /// Installs the gang of a generation that this leader has placed. Returns the previous gang.
    pub(super) fn begin_generation(&mut self, id: Name, gang: Gang) -> Option<Gang> {
        self.gangs.insert(id, gang)
    }

    /// Gives a workload an empty gang, unless it has one for its recorded generation.
    pub(super) fn track(&mut self, workload: &Workload) {
        let generation = workload.generation();
        if self.get(&workload.id).is_none_or(|gang| gang.generation != generation) {
            self.gangs.insert(workload.id.clone(), Gang::new(generation, None));
        }
    }

    /// Drops the state of a workload that has ended.
    pub(super) fn forget(&mut self, id: &Name) {
        self.gangs.remove(id);
        self.moments.remove(id);
    }

    /// Extends the timeouts of all gangs by a pause of the leader.
    pub(super) fn extend_deadlines(&mut self, pause_ms: u64, now: Millis) {
        for gang in self.gangs.values_mut() {
            if gang.pace.is_excused(EXCUSES_MAX) {
                gang.times().for_each(|then| *then = then.plus(pause_ms).min(now));
            }
        }
    }

    /// Whether a rank of the current gang is known to have ended.
    pub(super) fn has_ended(&self, workload: &Workload, rank: Rank) -> bool {
        let gang = self.gangs.get(&workload.id);
        let gang = gang.filter(|gang| gang.generation == workload.generation());
        workload.status.completed.contains(&rank)
            || gang.is_some_and(|gang| gang.exit_of(rank).is_some())
    }

    pub(super) fn lacks_task(&self, workload: &Workload) -> bool {
        let has_ends = || self.gangs.get(&workload.id).is_some_and(|gang| !gang.ends.is_empty());
        workload.is_placed() && (workload.gang().len() < workload.tasks().1 as usize || has_ends())
    }

    /// Keeps an entry for the workload's history until its record is next written.
    pub(super) fn defer_moment(&mut self, workload: &Workload, text: &str, now: Millis) {
        let moments = self.moments.entry(workload.id.clone()).or_default();
        if moments.len() < MOMENTS_MAX {
            moments.push(Moment {
                time_ms: now.0,
                generation: workload.generation(),
                phase: workload.phase(),
                text: text.to_owned(),
            });
        }
    }

    pub(super) fn take_deferred_moments(&mut self, id: &Name) -> Vec<Moment> {
        self.moments.remove(id).unwrap_or_default()
    }
}
