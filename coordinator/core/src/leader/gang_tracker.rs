//! The in-memory state of each unfinished workload: its gang (the tasks scheduled together) and
//! history entries that have not been written yet.
//!
//! Invariant: at the start of a decision, every unfinished workload has a [`Gang`] for the
//! generation (placement) in its record, and no other gangs exist.

use std::collections::BTreeMap;

use api::ids::{Name, Rank};
use api::records::PhaseChange;

use super::gang::Gang;
use super::index::{Workload, WorkloadIndex};
use super::workers::MAX_DEADLINE_EXTENSIONS;
use crate::decision::Millis;

/// Limit on history entries waiting for the next write of a job's record.
const MAX_DEFERRED_HISTORY_ENTRIES: usize = 16;

/// Creates, replaces and drops the gang states. In between, each state is updated by the code for
/// its workload type.
#[derive(Debug)]
pub(super) struct GangTracker {
    gangs: BTreeMap<Name, Gang>,
    /// Entries to append to each job's history when its record is next written.
    deferred_history: BTreeMap<Name, Vec<PhaseChange>>,
}

impl GangTracker {
    /// Starts tracking the unfinished workloads, which are either queued or were placed by a
    /// previous leader.
    pub(super) fn new(index: &WorkloadIndex) -> Self {
        let gangs = index
            .live()
            .map(|workload| {
                let gang = Gang::new(workload.generation(), None).with_workers(workload.gang());
                (workload.id.clone(), gang)
            })
            .collect();
        Self { gangs, deferred_history: BTreeMap::new() }
    }

    pub(super) fn get(&self, id: &Name) -> Option<&Gang> {
        self.gangs.get(id)
    }

    pub(super) fn get_mut(&mut self, id: &Name) -> Option<&mut Gang> {
        self.gangs.get_mut(id)
    }

    /// Installs the gang of a generation that this leader has placed. Returns the previous gang.
    pub(super) fn begin_generation(&mut self, id: Name, mut gang: Gang) -> Option<Gang> {
        if let Some(previous_gang) = self.gangs.get_mut(&id) {
            gang.used_workers.append(&mut previous_gang.used_workers);
        }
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
        self.deferred_history.remove(id);
    }

    /// Extends all gang timeouts by the time that the leader was paused.
    pub(super) fn extend_deadlines(&mut self, pause_ms: u64, now: Millis) {
        for gang in self.gangs.values_mut() {
            if gang.progress_monitor.try_extend_deadline(MAX_DEADLINE_EXTENSIONS) {
                gang.timestamps_mut()
                    .for_each(|timestamp| *timestamp = timestamp.plus(pause_ms).min(now));
            }
        }
    }

    /// Returns whether a rank of the current gang is known to have exited.
    pub(super) fn has_rank_exited(&self, workload: &Workload, rank: Rank) -> bool {
        let gang = self.gangs.get(&workload.id);
        let gang = gang.filter(|gang| gang.generation == workload.generation());
        workload.status.completed_ranks.contains(&rank)
            || gang.is_some_and(|gang| gang.exit_cause(rank).is_some())
    }

    pub(super) fn is_missing_tasks(&self, workload: &Workload) -> bool {
        let has_outcomes =
            || self.gangs.get(&workload.id).is_some_and(|gang| !gang.outcomes.is_empty());
        workload.is_placed()
            && (workload.gang().len() < workload.task_count_range().1 as usize || has_outcomes())
    }

    /// Buffers a history entry until the workload's record is next written.
    pub(super) fn defer_history_entry(&mut self, workload: &Workload, text: &str, now: Millis) {
        let deferred_history = self.deferred_history.entry(workload.id.clone()).or_default();
        if deferred_history.len() < MAX_DEFERRED_HISTORY_ENTRIES {
            deferred_history.push(PhaseChange {
                time_ms: now.0,
                generation: workload.generation(),
                phase: workload.phase(),
                text: text.to_owned(),
            });
        }
    }

    pub(super) fn take_deferred_history(&mut self, id: &Name) -> Vec<PhaseChange> {
        self.deferred_history.remove(id).unwrap_or_default()
    }
}
