//! Who makes room for whom.
//!
//! A workload gives way to one of its own project that has a higher priority, or that it has overtaken. If it borrows, it
//! also gives way to such a one of another project, and to any that is guaranteed. Elastic jobs give up ranks first. Nobody
//! is preempted unless that is enough.
//!
//! A preemption is recorded, so that it goes on under a new leader. The workload then saves its state as when its worker
//! is drained, and returns to the queue. That is not a failure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::ids::{Name, TaskId};
use api::queue::Quota;
use api::records::Phase;

use super::Leader;
use super::index::Workload;
use super::room::{self, Fits, Room, Rooms};
use super::shares::Holder;
use super::usage::Usage;
use super::workers::Worker;
use crate::draft::Draft;

/// A workload that lacks room.
#[derive(Clone, Copy)]
pub(super) struct Claim<'a> {
    pub(super) workload: &'a Workload,
    pub(super) is_guaranteed: bool,
    pub(super) quota: Quota,
}

/// A workload that is to make room, and why.
pub(super) struct Victim {
    workload: Workload,
    why: String,
}

/// How the messages of one workload name another. Names do not leave their project.
pub(super) fn called(other: &Workload, by: &Workload) -> String {
    match other.project() == by.project() {
        true => format!("`{}`", other.name),
        false => "a workload of another project".into(),
    }
}

impl Claim<'_> {
    /// False if it can preempt nobody. That is quick to find out.
    pub(super) fn has_rights(&self, usage: &Usage) -> bool {
        self.is_guaranteed
            || usage.has_below(self.workload.priority())
            || usage.is_overtaken(self.workload)
    }

    fn may_preempt(&self, holder: &Holder<'_>) -> bool {
        let (other, yields) = (holder.workload, holder.workload.yields_to(self.workload));
        match (other.project() == self.workload.project(), holder.is_guaranteed) {
            (true, _) => yields,
            (false, true) => yields && self.is_guaranteed && other.has_overtaken(self.workload),
            (false, false) => yields || self.is_guaranteed && other.is_preemptible(),
        }
    }

    /// One of some workloads whose end gives it room, if there are such ones. None of them could be spared. `rooms`: what
    /// is free without those that end anyway. `fits`: how many of its tasks a worker may get.
    pub(super) fn victim(
        &self,
        usage: &Usage,
        holders: &[Holder<'_>],
        rooms: &Rooms,
        fits: Fits<'_>,
    ) -> Option<Victim> {
        let Self { workload, quota, .. } = *self;
        let mut candidates: Vec<&Holder<'_>> =
            holders.iter().filter(|it| self.may_preempt(it)).collect();
        if candidates.is_empty() {
            return None;
        }
        // The newest have done the least work that could be lost.
        candidates.sort_by_cached_key(|Holder { workload: it, .. }| {
            let since = it.status.running_since_ms.unwrap_or(u64::MAX);
            (!it.has_overtaken(workload), it.priority(), Reverse((since, it.status.submitted_ms)))
        });
        let (needs, each) = (workload.tasks().0, workload.each());
        let (mut rooms, mut used) = (rooms.clone(), usage.limited(workload, quota));
        let mut free = room::total(&rooms, fits);
        // Lets one end, or run on, and says whether the others leave enough then.
        let mut is_enough = |holder: &Holder<'_>, ends: bool| {
            let change = if ends { Room::give } else { Room::take };
            free = room::shift(&mut rooms, holder.workload, change, fits, free);
            if !quota.borrows() && holder.workload.project() == workload.project() {
                used = used.map(|used| if ends { used - holder.uses } else { used + holder.uses });
            }
            free >= needs && used.is_none_or(|used| each.fits(quota, used) >= needs)
        };
        let last = candidates.iter().position(|holder| is_enough(holder, true))?;
        let mut needed = candidates[last];
        for holder in candidates[..last].iter().rev() {
            if !is_enough(holder, false) {
                is_enough(holder, true);
                needed = holder;
            }
        }
        let other = needed.workload;
        let why = match other.yields_to(workload) {
            true if other.priority() < workload.priority() => "has a higher priority",
            true => "was first in line",
            false => "is within its quota",
        };
        let why = format!("preempted for {}, which {why}", called(workload, other));
        Some(Victim { workload: other.clone(), why })
    }
}

impl Leader {
    pub(super) fn preempt(&mut self, draft: &mut Draft, Victim { workload, why }: Victim) {
        draft.note(&workload.id, workload.generation(), None, why.clone());
        self.change(draft, &workload, |status| {
            status.reason = format!("{why}; {}", workload.last_work());
            status.preempted = Some(why);
            status.preemptions = status.preemptions.saturating_add(1);
        });
    }

    /// Makes room for another replica of an endpoint that runs. True if a workload was preempted.
    pub(super) fn preempt_for_replica(&mut self, draft: &mut Draft, endpoint: &Workload) -> bool {
        if self.is_equal_to_all(endpoint.priority()) {
            return false;
        }
        let (usage, quota) = (self.scheduler.usage(), self.scheduler.quota(endpoint.project()));
        let (rooms, asks) = (self.rooms_soon(), endpoint.asks());
        let fits = |_: &Name, room: &Room| room.fits(asks);
        if room::total(&rooms, &fits) > 0 && usage.allowance(endpoint, quota) > 0 {
            return false;
        }
        let is_guaranteed = endpoint.each().is_guaranteed(quota, usage.kept_from(endpoint, quota));
        let claim = Claim { workload: endpoint, is_guaranteed, quota };
        let Some(victim) = claim.victim(usage, &self.holders(), &rooms, &fits) else {
            return false;
        };
        self.preempt(draft, victim);
        true
    }

    /// How many ranks each elastic job gives up, if together they have as many as a workload `lacks`. Slots that are about
    /// to become free anyway are not asked for. `is_own`: only ranks of its own project help.
    pub(super) fn ask_back<'a>(
        &self,
        claim: Claim<'_>,
        holders: impl Fn() -> &'a [Holder<'a>],
        lacks: u32,
        is_own: bool,
    ) -> Option<BTreeMap<Name, u32>> {
        let (project, hosts) = (claim.workload.project(), &claim.workload.asks().hosts);
        let gives = |job: &Workload| {
            let is_lower = job.priority() <= claim.workload.priority();
            let is_it = |holder: &Holder<'_>| holder.is_guaranteed && holder.workload.id == job.id;
            let borrows = || !holders().iter().any(is_it);
            let excluded = &claim.workload.asks().excluded;
            let places = job.gang().iter().filter(|place| !excluded.contains(&place.worker));
            let mut workers = places.filter_map(|it| self.workers.get(&it.worker));
            let is_any = hosts.is_any() && !self.scheduler.is_strict() && excluded.is_empty();
            (is_any
                || workers.any(|it| hosts.allows(&it.resources) && self.serves(it, claim.workload)))
                && match job.project() == project {
                    true => is_lower,
                    false => !is_own && (is_lower || claim.is_guaranteed) && borrows(),
                }
        };
        let running = self.index.grown().filter(|workload| workload.phase() == Phase::Running);
        let surplus = running.filter(|workload| workload.is_group()).filter_map(|job| {
            let ranks = (job.gang().len() as u32).saturating_sub(job.tasks().0);
            (ranks > 0 && !job.is_ending() && gives(job)).then_some((&job.id, ranks))
        });
        let surplus: Vec<(&Name, u32)> = surplus.collect();
        if surplus.is_empty() {
            return None;
        }
        let is_going = |(name, worker): (&Name, &Worker)| {
            let stays = |task: &TaskId| {
                let workload = self.index.get(&task.workload);
                workload.is_some_and(|workload| workload.place_of(name, task).is_some())
            };
            worker.tasks.keys().filter(|task| !stays(task)).count() as u32
        };
        let mut lacks = lacks.saturating_sub(self.workers.iter().map(is_going).sum());
        let mut given = BTreeMap::new();
        for (id, ranks) in surplus {
            if lacks > 0 {
                given.insert(id.clone(), ranks.min(lacks));
                lacks = lacks.saturating_sub(ranks);
            }
        }
        (lacks == 0).then_some(given)
    }
}
