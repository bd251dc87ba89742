//! The order in which queued workloads get their turn.
//!
//! 1. Those for which others are being preempted.
//! 2. Those that the quota of their project guarantees.
//! 3. A higher priority before a lower one.
//! 4. The project that has borrowed least for its weight. A workload that was first in the queue keeps the turn for its
//!    project, so that a large one is not displaced each time that a small one ends.
//! 5. The time of submission.

use std::cell::OnceCell;
use std::cmp::Reverse;

use api::queue::Cause;
use api::records::KIND_REPLICAS;

use super::Leader;
use super::asks::Asks;
use super::index::Workload;
use super::room::Room;
use super::shares::{Amount, over_quota};
use super::usage::Usage;
use crate::decision::Millis;

/// Shapes of tasks whose room is remembered. A queue has few.
const SHAPES_MAX: usize = 32;

/// What the project of a queued workload allows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing<'a> {
    Guaranteed,
    Borrows,
    /// It would have to borrow, and may not.
    OverQuota,
    /// Why the budget holds it back.
    OverBudget(&'a str),
}

/// A workload in the queue.
#[derive(Debug)]
pub(super) struct Entry<'a> {
    pub(super) workload: &'a Workload,
    pub(super) standing: Standing<'a>,
    /// The first one of its project, if that is another one.
    pub(super) behind: Option<&'a Workload>,
    /// What its project borrows if all before it run, for its weight.
    share: u64,
}

impl Entry<'_> {
    pub(super) fn is_guaranteed(&self) -> bool {
        self.standing == Standing::Guaranteed
    }

    /// Whether it may not start, however much is free.
    pub(super) fn is_barred(&self) -> bool {
        matches!(self.standing, Standing::OverQuota | Standing::OverBudget(_))
    }

    /// Why it is barred.
    pub(super) fn bar(&self, leader: &Leader) -> (Cause, String) {
        match self.standing {
            Standing::OverBudget(why) => (Cause::Budget, format!("waits for the budget: {why}")),
            _ => (
                Cause::Quota,
                over_quota(self.workload, leader.scheduler.quota(self.workload.project())),
            ),
        }
    }
}

/// How many tasks of each shape fit into rooms that do not change.
#[derive(Default)]
pub(super) struct Shapes(Vec<(Asks, u32)>);

impl Shapes {
    pub(super) fn fit<'a>(&mut self, asks: &Asks, rooms: impl Iterator<Item = &'a Room>) -> u32 {
        let known = self.0.iter().find(|(shape, _)| shape == asks).map(|(_, tasks)| *tasks);
        known.unwrap_or_else(|| {
            let tasks = rooms.map(|room| room.fits(asks)).fold(0, u32::saturating_add);
            self.0.truncate(SHAPES_MAX);
            self.0.push((asks.clone(), tasks));
            tasks
        })
    }
}

/// What the cluster could run beside its endpoints.
#[derive(Default)]
pub(super) struct Capacity {
    first: OnceCell<Option<Room>>,
    all: OnceCell<Vec<Room>>,
    shapes: Shapes,
}

impl Capacity {
    /// Whether the workload could run once the others have ended.
    pub(super) fn could_run(&mut self, leader: &Leader, workload: &Workload) -> bool {
        let (asks, needs) = (workload.asks(), workload.tasks().0);
        // Most workloads need only one worker.
        let first = self.first.get_or_init(|| leader.rooms_beside_endpoints().next());
        let all = || self.all.get_or_init(|| leader.rooms_beside_endpoints().collect());
        first.as_ref().is_some_and(|room| needs <= room.fits(asks))
            || needs <= self.shapes.fit(asks, all().iter())
    }
}

impl Leader {
    /// What runs, if the order or the rights of queued workloads depend on it. They do not for one team that uses no
    /// priorities, and then the leader saves the time.
    pub(super) fn usage_for_queue(&self) -> Option<&Usage> {
        let mut firsts = self.index.queues().filter_map(|(_, mut queue)| queue.next());
        let is_plain = firsts.next().is_none_or(|first| self.is_equal_to_all(first.priority()))
            && firsts.next().is_none();
        (!is_plain).then(|| self.scheduler.usage())
    }

    /// The first `most` workloads of each project, in their order.
    pub(super) fn ordered_queue(
        &self,
        usage: Option<&Usage>,
        capacity: &mut Capacity,
        most: usize,
        now: Millis,
    ) -> Vec<Entry<'_>> {
        let mut entries = Vec::new();
        let size = self.workers.values().filter(|worker| !worker.is_lost);
        let size = size.fold(Amount::whole(1, 1), |sum, worker| {
            sum + Amount::whole(worker.slots, worker.resources.gpus.len() as u32)
        });
        for (project, queue) in self.index.queues() {
            let start = entries.len();
            let held = self.scheduler.budget_hold(project);
            entries.extend(queue.take(most).map(|workload| {
                // It has not run since it was submitted or resumed.
                let is_new = workload.status.elapsed_ms == workload.status.elapsed_at_resume_ms
                    && workload.spec.kind() != KIND_REPLICAS;
                let standing =
                    held.filter(|_| is_new).map_or(Standing::Borrows, Standing::OverBudget);
                Entry { workload, standing, behind: None, share: 0 }
            }));
            if let Some(usage) = usage {
                let could_start = |workload: &Workload| {
                    workload.gang().is_empty()
                        && workload.back_off(now).is_none()
                        && capacity.could_run(self, workload)
                };
                self.weigh(project, &mut entries[start..], usage, size, could_start);
            }
        }
        let is_promised =
            |entry: &Entry<'_>| self.scheduler.promised().contains(&entry.workload.id);
        if most < usize::MAX
            && entries.iter().filter(|entry| is_promised(entry)).count()
                < self.scheduler.promised().len()
        {
            return self.ordered_queue(usage, capacity, usize::MAX, now);
        }
        if usage.is_some() || !self.scheduler.promised().is_empty() {
            entries.sort_by_cached_key(|entry| {
                let Entry { workload, share, .. } = entry;
                let class = (!is_promised(entry), !entry.is_guaranteed());
                (class, Reverse(workload.priority()), *share, workload.status.submitted_ms)
            });
        }
        entries
    }

    /// Finds the standing and the share of a project's entries. Those that could not start use up nothing.
    fn weigh(
        &self,
        project: &str,
        entries: &mut [Entry<'_>],
        usage: &Usage,
        size: Amount,
        mut could_start: impl FnMut(&Workload) -> bool,
    ) {
        let quota = self.scheduler.quota(project);
        let weight = quota.weight.map_or(1, |weight| u64::from(weight.get()));
        // Of what cannot be preempted; of the entries so far that fit into the quota; of all that may start.
        let mut fixed = usage.sum(project, |class| !class.is_preemptible);
        let (mut within, mut asked) = (Amount::default(), Amount::default());
        let (mut first, mut share) = (None, 0_u64);
        for entry in entries.iter_mut().filter(|entry| !entry.is_barred()) {
            let (workload, needs) = (entry.workload, entry.workload.needs());
            let kept = usage.kept_from(workload, quota);
            let fits = needs.fits(quota, kept + within) > 0;
            let is_allowed = match quota.borrows() {
                true => workload.is_preemptible() || needs.fits(quota, fixed) > 0,
                false => fits,
            };
            if !is_allowed {
                entry.standing = Standing::OverQuota;
            } else if needs.is_guaranteed(quota, kept + within) {
                entry.standing = Standing::Guaranteed;
            }
            let borrowed = kept + asked - Amount::of(quota);
            let (part, all) = match needs.gpus {
                0 => (borrowed.cpus, size.cpus),
                _ => (borrowed.gpus, size.gpus),
            };
            if first.is_some() || !self.scheduler.has_turn(project) {
                // It only grows, so that the project's own order stays. 0 is for the project whose turn it is.
                share = share.max((1.0 + part as f64 / all as f64 / weight as f64 * 1e12) as u64);
            }
            (entry.share, entry.behind) = (share, first);
            // One that may never borrow could wait for an endpoint, so it holds nobody up.
            let has_turn = is_allowed || !quota.borrows() && !workload.is_above(quota);
            if has_turn && could_start(workload) {
                first.get_or_insert(workload);
                let count = |counts: bool| if counts { needs } else { Amount::default() };
                within = within + count(fits);
                asked = asked + count(is_allowed);
                fixed = fixed + count(is_allowed && !workload.is_preemptible());
            }
        }
    }
}
