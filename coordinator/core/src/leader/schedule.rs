//! Which workload runs next and where. A gang is placed whole or not at all.
//!
//! `queue.rs` orders the queue, and `cycle.rs` finds what each workload can do. While the first in the queue waits for room, the
//! others get only what `backfill.rs` leaves them: otherwise many small ones could keep a large one waiting for ever. One
//! that needs more than the cluster has, not counting the slots of endpoints, cannot run however long the others wait, so
//! they go first.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::Name;
use api::queue::Cause;
use api::records::{Placement, Wait};

use super::Leader;
use super::cycle::{Cycle, Step};
use super::index::Workload;
use super::preempt::Victim;
use super::room;
use super::scheduler::{CycleOutcome, CycleScope};
use crate::decision::Millis;
use crate::draft::Draft;

/// Queued workloads of each project that are looked at between two ticks.
const FRONT: usize = 16;
/// With more workloads, each tick records the reason of only one behind the front: to find it takes a whole cycle.
const REASONS_AT_ONCE: usize = 1_024;

/// Whether a recorded reason would mislead about a workload that only waits behind another one.
fn is_outdated(wait: &Wait) -> bool {
    wait.cause != Cause::Capacity
}

/// What is written about a queued workload.
enum Change {
    Begin(Vec<Placement>, BTreeSet<u64>),
    Preempt(Victim),
    /// With the free slots, and why its project does not let it start, if that is so.
    GiveUp(BTreeMap<Name, u32>, Option<String>),
    Wait(Wait),
}

/// What a scheduling cycle has found.
#[derive(Default)]
struct Found {
    change: Option<(Workload, Change)>,
    /// Those that wait for the tasks of their former generation.
    clearing: Vec<Name>,
    outcome: CycleOutcome,
}

impl Leader {
    /// Places the first queued workload that can run, preempts another one for it, or records why it waits. One
    /// transaction at most.
    ///
    /// Between ticks, only the front of the queue is looked at: there may be thousands behind.
    pub(super) fn schedule(&mut self, draft: &mut Draft) {
        let Some(scope) = self.scheduler.begin_cycle(&self.index) else { return };
        let now = self.now;
        let whole = scope == CycleScope::WholeQueue;
        let has_queued = self.index.queue().next().is_some();

        if whole || has_queued {
            let starting = self.unstarted().map(|(workload, _)| workload.id.clone()).collect();
            self.scheduler.reset_starting(starting);
        }
        if !has_queued {
            return;
        }

        let found = self.look(draft, now, if whole { usize::MAX } else { FRONT });
        self.scheduler.finish_cycle(scope, found.outcome);
        for id in &found.clearing {
            if let Some(gang) = self.gangs.get_mut(id) {
                gang.clearing_since.get_or_insert(now);
            }
        }

        let Some((workload, change)) = found.change else {
            self.scheduler.settle();
            return;
        };
        if whole && !self.is_deferred(&change) {
            self.scheduler.continue_full_cycle();
        }

        match change {
            Change::Begin(mut gang, overtook) => {
                self.lease_addresses(&workload, &mut gang);
                self.begin(draft, &workload, gang, overtook);
            }
            Change::Preempt(victim) => {
                self.scheduler.promise_room(workload.id.clone());
                self.preempt(draft, victim);
            }
            Change::GiveUp(free, bar) => self.give_up(draft, &workload, &free, bar),
            Change::Wait(wait) => self.change(draft, &workload, |status| status.wait_for(wait)),
        }
    }

    fn is_deferred(&self, change: &Change) -> bool {
        matches!(change, Change::Wait(_)) && self.index.len() > REASONS_AT_ONCE
    }

    /// Goes along the queue until something is to be written.
    fn look(&self, draft: &mut Draft, now: Millis, most: usize) -> Found {
        let usage = self.usage_for_queue();
        let (mut cycle, mut found) = (Cycle::new(self, usage), Found::default());
        let queue = self.ordered_queue(usage, &mut cycle.capacity, most, now);
        let mut told = BTreeSet::new();
        for entry in &queue {
            let workload = entry.workload;
            let (mut lacks_room, mut reason) = (workload.gang().is_empty(), None);
            // That workloads wait for those before them is not recorded: there may be thousands.
            let change = if entry.is_barred() {
                reason = (lacks_room && told.insert(workload.project())).then(|| entry.bar(self));
                None
            } else {
                match cycle.step(entry, now) {
                    Step::Start(gang, overtook) => Some(Change::Begin(gang, overtook)),
                    Step::Preempt(victim) => Some(Change::Preempt(victim)),
                    Step::Wait(waits) => {
                        found.clearing.extend(waits.is_clearing.then(|| workload.id.clone()));
                        lacks_room = waits.cause != Cause::Soon;
                        draft.waits(&workload.id, &waits.text);
                        reason = waits.is_recorded.then_some((waits.cause, waits.text));
                        None
                    }
                    Step::Behind => {
                        reason = (workload.status.wait.as_ref().is_some_and(is_outdated))
                            .then(|| (Cause::Capacity, "waits for its turn".into()));
                        None
                    }
                }
            };
            if change.is_none() && lacks_room && self.scheduler.promised().contains(&workload.id) {
                found.outcome.disappointed.push(workload.id.clone());
            }
            let give_up = || {
                (lacks_room && self.has_waited_enough(workload, now)).then(|| {
                    let bar = entry.is_barred().then(|| entry.bar(self).1);
                    Change::GiveUp(room::fits(&cycle.rooms, workload.asks()), bar)
                })
            };
            let wait = reason.map(|(cause, reason)| Wait { cause, reason });
            let wait =
                wait.filter(|it| workload.status.wait.as_ref() != Some(it)).map(Change::Wait);
            if let Some(change) = change.or_else(give_up).or(wait) {
                // Thousands of reasons must not hold up a workload behind them that can start.
                if self.is_deferred(&change) {
                    found.change.get_or_insert((workload.clone(), change));
                    continue;
                }
                found.change = Some((workload.clone(), change));
                break;
            }
        }
        if self.scheduler.projects_with_terms().next().is_some() {
            let barred = queue.iter().filter(|entry| entry.is_barred());
            let mut barred: BTreeSet<&str> = barred.map(|entry| entry.workload.project()).collect();
            for entry in queue.iter().filter(|entry| !entry.is_barred()) {
                barred.remove(entry.workload.project());
            }
            found.outcome.barred = barred.into_iter().map(str::to_owned).collect();
        }
        found.outcome.heads = cycle.heads.iter().map(|head| head.workload.clone()).collect();
        found.outcome.gives = cycle.gives;
        found
    }
}
