//! The next generation of a gang that goes on without a restart: which processes stay and keep their state,
//! which join, and which leave.
//!
//! After a failure the group is broken: its members are told at once, and the lost step is computed again. A
//! gang that grows, or that gives up ranks of a worker that leaves, is not broken: its ranks are asked to
//! pause, leave their group together between two steps, and lose nothing. In both cases the ranks find out
//! among themselves which state is the newest (`trainer::recovery`). Here it is only decided which
//! processes become ranks.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{Name, Rank, Secret};
use api::protocol::session::{ExitCause, Regroup};
use api::queue::Cause;
use api::records::{Failure, Phase, Placement, StartedAs, Wait};
use api::units::Span;

use super::Leader;
use super::engine::stop_clock;
use super::gang::{Gang, Spare, Why};
use super::index::Job;
use super::policy::workers_of;
use super::room;
use super::train::budget_used;
use crate::decision::Millis;
use crate::draft::Draft;
use crate::text::count;

/// How long too few members wait for a slot before they save their state and the job is queued. A restarted
/// worker is back by then.
const TOO_FEW_WAIT_MS: u64 = 10_000;

impl Spare {
    fn place(&self) -> Placement {
        let started_as = StartedAs { generation: self.task.generation, rank: self.task.rank };
        let place = Placement::new(self.task.rank, self.worker.clone(), self.local_rank);
        Placement { started_as: Some(started_as), ..place }
    }
}

/// Members of a gang that can be ranks of the next generation.
#[derive(Default)]
pub(super) struct Members {
    /// Their places, with what each process was started as.
    pub(super) places: Vec<Placement>,
    /// How many of them hold the job's state.
    pub(super) holders: usize,
}

/// Numbers the ranks of a gang: the given processes, and new ones on free slots up to `ranks`, worker by
/// worker. New ones go to workers of the gang first, then to where most slots are free.
pub(super) fn next_gang(
    processes: &[Placement],
    free: &BTreeMap<Name, u32>,
    ranks: usize,
) -> Vec<Placement> {
    let mut on: BTreeMap<&Name, (Vec<&Placement>, u32)> = BTreeMap::new();
    for process in processes.iter().take(ranks) {
        on.entry(&process.worker).or_default().0.push(process);
    }
    let mut missing = ranks.saturating_sub(processes.len());
    let mut roomy: Vec<(&Name, u32)> = free.iter().map(|(name, slots)| (name, *slots)).collect();
    roomy.sort_by_key(|(name, slots)| {
        (!on.contains_key(name), std::cmp::Reverse(*slots), (*name).clone())
    });
    for (worker, slots) in roomy {
        let taken = missing.min(slots as usize);
        if taken > 0 {
            on.entry(worker).or_default().1 += taken as u32;
            missing -= taken;
        }
    }
    let mut gang: Vec<Placement> = Vec::new();
    for (worker, (mut stay, new)) in on {
        stay.sort_by_key(|process| process.local_rank);
        let mut taken: BTreeSet<u32> = stay.iter().map(|process| process.local_rank).collect();
        gang.extend(stay.into_iter().cloned());
        for _ in 0..new {
            let local_rank = lowest_free(&taken);
            taken.insert(local_rank);
            gang.push(Placement::new(Rank(0), worker.clone(), local_rank));
        }
    }
    gang.iter_mut().zip(0..).for_each(|(place, rank)| place.rank = Rank(rank));
    gang
}

/// The lowest number that is not taken.
pub(super) fn lowest_free(taken: &BTreeSet<u32>) -> u32 {
    (0..).find(|number| !taken.contains(number)).unwrap_or(u32::MAX)
}

impl Leader {
    /// Members of the current gang that can go on: their process lives, on a worker that stays.
    pub(super) fn members(&self, job: Job<'_>, without: Option<Rank>) -> Members {
        let mut members = Members::default();
        let Some(gang) = self.gangs.get(&job.id) else { return members };
        let gone: BTreeSet<Rank> =
            gang.gone().chain(job.status.completed.iter().copied()).chain(without).collect();
        for place in job.gang() {
            if !gone.contains(&place.rank)
                && !gang.is_leaving(place.rank)
                && let Some(task) = self.workers.task(&job, place).filter(|task| !task.kill_sent)
            {
                members.holders += usize::from(task.holds_state);
                let started_as = StartedAs { generation: job.generation(), rank: place.rank };
                let started_as = place.started_as.or(Some(started_as));
                members.places.push(Placement { started_as, ..place.clone() });
            }
        }
        members
    }

    /// A worker of the gang that has not connected to this leader yet: its ranks may be alive.
    pub(super) fn away(&self, job: Job<'_>, now: Millis) -> Option<Name> {
        let is_away = |place: &&Placement| {
            !self.workers.contains(&place.worker) && !self.workers.is_past_grace(now)
        };
        job.gang().iter().find(is_away).map(|place| place.worker.clone())
    }

    /// How many further ranks each worker has room for.
    pub(super) fn free_for(&self, job: Job<'_>) -> BTreeMap<Name, u32> {
        let mut free = room::fits(&self.rooms(), job.asks());
        if job.is_program() {
            free.retain(|name, _| self.workers.get(name).is_some_and(|it| it.has_rank_sockets));
        }
        free
    }

    /// Spares that live on workers that stay; the ready ones first.
    pub(super) fn spares(&self, job: &Name) -> Vec<Spare> {
        let is_usable = |spare: &&Spare| {
            let worker = self.workers.get(&spare.worker);
            let worker = worker.filter(|worker| !worker.is_leaving && worker.health.is_fit());
            worker.is_some_and(|worker| worker.tasks.contains_key(&spare.task))
        };
        let spares = self.gangs.get(job).map(|gang| gang.spares.as_slice()).unwrap_or_default();
        let mut usable: Vec<Spare> = spares.iter().filter(is_usable).cloned().collect();
        usable.sort_by_key(|spare| !spare.is_ready);
        usable
    }

    /// Continues with what the members hold in memory. False when none of them holds a state: then a new gang
    /// must start from the last checkpoint.
    pub(super) fn regroup_job(&mut self, draft: &mut Draft, job: Job<'_>, why: Why) -> bool {
        let now = self.now;
        let name = job.id.clone();
        // A group that broke a second time while all its ranks live: they cannot reach one of them.
        if let Why::Failed(Failure { cause: ExitCause::GroupBroken { .. }, .. }) = &why
            && job.status.failures > 0
            && let Some(blamed) = self.gangs.get(&name).and_then(Gang::blamed)
            && let Some(place) = job.gang().iter().find(|place| place.rank == blamed)
            && let Some(gang) = self.gangs.get_mut(&name)
        {
            // It counts as ended, so that its slot becomes free.
            let reason = "the other ranks lost the connection to it twice".to_owned();
            gang.exited(blamed, &place.worker, ExitCause::Killed { reason }, now);
        }
        if let Some(away) = self.away(job, now) {
            draft.waits(&name, &format!("waiting for `{away}` to connect to the new leader"));
            return true;
        }
        let Members { places: mut members, holders } = self.members(job, None);
        if holders == 0 {
            return false;
        }
        if job.status.stop_asked {
            // Only those that hold a state are needed to save it.
            members.retain(|place| {
                self.workers.task(&job, place).is_some_and(|task| task.holds_state)
            });
        }
        let (min, max) = (job.tasks().0 as usize, job.tasks().1 as usize);
        let mut free = self.free_for(job);
        if let Some(gang) = self.gangs.get(&name) {
            free.retain(|worker, _| gang.excluded.fits(worker));
        }
        let spares = self.spares(&name);
        let ready = spares.iter().filter(|spare| spare.is_ready).count();
        let at_hand = members.len() + ready;
        let room: usize = free.values().map(|slots| *slots as usize).sum();
        let since = match &why {
            Why::Failed(failure) => now.since(Millis(failure.time_ms)),
            _ => u64::MAX,
        };
        let wait = job.recovery().wait_for_replacement.as_millis();
        let former = job.gang().len();
        let size = if job.status.stop_asked {
            members.len()
        } else if at_hand >= min {
            if at_hand < former.min(max) && since < wait {
                self.tend_spares(draft, job, former.min(max) - members.len());
                if !draft.has_writes() {
                    let left = format!("{at_hand} of {former} ranks are left");
                    self.wait_for_more(draft, job, &format!("waiting for a replacement: {left}"));
                }
                return true;
            }
            at_hand.min(max)
        } else if members.len() + spares.len() + room >= min {
            min
        } else if since < wait.max(TOO_FEW_WAIT_MS) {
            let left = format!("{} ranks are left, at least {min} are needed", members.len());
            self.wait_for_more(draft, job, &format!("waiting for a free slot: {left}"));
            return true;
        } else {
            members.len()
        };
        let missing = size.saturating_sub(members.len());
        members.extend(spares.iter().take(missing).map(Spare::place));
        let mut gang = next_gang(&members, &free, size);
        room::assign(&mut self.rooms(), &mut gang, job.asks());
        self.next_generation(draft, job, gang, why);
        true
    }

    /// Records, once, that a broken gang waits and for what.
    fn wait_for_more(&mut self, draft: &mut Draft, job: Job<'_>, text: &str) {
        let first = self.gangs.get(&job.id).and_then(|gang| gang.ends.first());
        let lost = first.map_or(String::new(), |end| format!("rank {} was lost; ", end.rank.0));
        let reason = format!("{lost}{text}");
        if job.status.reason == reason {
            return draft.waits(&job.id, text);
        }
        // A gang that has lost nobody may go on as it is, and then this reason is taken back.
        let wait = lost.is_empty().then(|| Wait { cause: Cause::Capacity, reason: reason.clone() });
        self.change(draft, &job, |status| (status.reason, status.wait) = (reason, wait));
    }

    /// Records the next generation and tells all its ranks.
    fn next_generation(
        &mut self,
        draft: &mut Draft,
        job: Job<'_>,
        mut gang: Vec<Placement>,
        why: Why,
    ) {
        let now = self.now;
        let name = job.id.clone();
        let generation = job.generation().next();
        // A process keeps its devices for life.
        for place in gang.iter_mut().filter(|place| place.started_as.is_some()) {
            let worker = self.workers.get(&place.worker);
            let task = worker.and_then(|w| w.tasks.get(&place.task(&name, generation)));
            place.gpus = task.map(|task| task.granted.gpus.clone()).unwrap_or_default();
        }
        self.lease_addresses(&job, &mut gang);
        let what = match &why {
            Why::Failed(failure) => job.describe(failure),
            Why::Broken(text) | Why::Reshape(text) => text.clone(),
        };
        let new = gang.iter().filter(|place| place.started_as.is_none()).count();
        let reason = format!(
            "{what}; training continues on {} with {}{}",
            workers_of(&gang),
            count(gang.len(), "rank"),
            if new > 0 { format!(", {new} of them new") } else { String::new() }
        );
        let mut next = Gang::new(generation, Some(now));
        let failures = match &why {
            Why::Failed(failure) => self.failures_with(job, failure),
            _ => job.status.failures,
        };
        if let Some(former) = self.gangs.get_mut(&name) {
            next.incident = match &why {
                Why::Failed(failure) if failures > job.status.failures => {
                    Some(Millis(failure.time_ms))
                }
                _ => former.incident.filter(|_| job.phase() == Phase::Starting),
            };
            let has_joined = |spare: &Spare| {
                gang.iter().any(|place| place.task(&name, generation) == spare.task)
            };
            next.pace = former.pace.carried();
            next.excluded = std::mem::take(&mut former.excluded);
            next.spares = std::mem::take(&mut former.spares);
            next.spares.retain(|spare| !has_joined(spare));
        }
        self.forget_secret(draft, &job);
        let mut record = self.accounted(&job);
        if job.phase() == Phase::Running && !matches!(why, Why::Reshape(_)) {
            self.count_broken(&mut record.status, &name);
        }
        let former = self.gangs.begin_generation(name.clone(), next);
        let status = &mut record.status;
        if let Why::Failed(failure) = &why {
            status.add_failure(failure);
        }
        // Ranks that died at the same time, or could not join.
        let is_own = |failure: &Failure| match failure.cause {
            ExitCause::Signal { .. } | ExitCause::OutOfMemory { .. } => {
                !matches!(why, Why::Reshape(_))
            }
            ExitCause::Code { .. } | ExitCause::NotStarted { .. } => matches!(why, Why::Broken(_)),
            _ => false,
        };
        for failure in former.iter().flat_map(Gang::failures).filter(is_own) {
            status.add_failure(&failure);
        }
        stop_clock(status, now);
        status.restarts += 1;
        status.regroups += 1;
        status.spares_started = 0;
        status.generation = generation;
        status.phase = Phase::Starting;
        status.reason = reason.clone();
        status.gang = gang;
        status.completed.clear();
        // What a process of a command has left at its end is no result.
        status.model = None;
        if let Why::Failed(failure) = why {
            if failures > status.failures {
                status.first_cause = Some(failure);
            }
            status.failures = failures;
        }
        let next = self.put(draft, record);
        draft.note(&name, generation, None, reason);
        for place in next.gang() {
            match (place.started_as, next.job()) {
                (Some(_), Some(next)) => self.order_regroup(draft, next, place, &what),
                _ => self.start(draft, &next, place),
            }
        }
    }

    /// Tells a living process its part in the current generation.
    pub(super) fn order_regroup(
        &mut self,
        draft: &mut Draft,
        job: Job<'_>,
        place: &Placement,
        reason: &str,
    ) {
        let order = Regroup {
            generation: job.generation(),
            rank: place.rank,
            world_size: job.gang().len() as u32,
            restore: job.status.checkpoint.clone(),
            secret: Secret::new(""),
            elapsed: Span::millis(budget_used(&job.status)),
            reason: reason.to_owned(),
        };
        self.workers.regroup_task(draft, &place.worker, &job.task(place), order);
    }

    /// Asks the ranks of a job that is preempted to save its state and end. True if they were asked. Ranks that pause
    /// must form their next group first.
    fn make_room(&mut self, draft: &mut Draft, job: Job<'_>) -> bool {
        let Some(why) = job.status.preempted.clone() else { return false };
        let is_paused =
            job.gang().iter().any(|it| self.workers.task(&job, it).is_some_and(|t| t.is_paused));
        let gang = self.gangs.get_mut(&job.id).filter(|gang| gang.pausing.is_none() && !is_paused);
        let Some(gang) = gang else { return false };
        gang.is_preempted = true;
        self.order_stop(draft, &job, &why);
        true
    }

    /// Whether the ranks that stay can continue without a checkpoint.
    fn keeps_whole_state(&self, job: Job<'_>, staying: &[Placement]) -> bool {
        let Some(spec) = job.spec else { return true };
        let mut hosts = Vec::new();
        let mut leaving = Vec::new();
        for (index, place) in job.gang().iter().enumerate() {
            hosts.push(self.workers.get(&place.worker).map_or("", |worker| worker.host.as_str()));
            if staying.iter().all(|other| other.rank != place.rank) {
                leaving.push(index);
            }
        }
        crate::redundancy::state_survives(&spec.parallel, &hosts, &leaving)
    }

    /// Changes the size of a running gang that is complete: it gives up ranks of workers that leave, and grows
    /// into free slots. True when something was decided.
    pub(super) fn reshape_job(&mut self, draft: &mut Draft, job: Job<'_>) -> bool {
        let name = job.id.clone();
        if self.make_room(draft, job) {
            return false;
        }
        let Some(gang) = self.gangs.get(&name) else { return false };
        let leaving = gang.leaving_worker().cloned();
        let (min, max) = (job.tasks().0 as usize, job.tasks().1 as usize);
        let former = job.gang().len();
        if leaving.is_none() && former < min {
            let why = "too few ranks are left: saving the state until there are slots";
            self.order_stop(draft, &job, why);
            return false;
        }
        let replacing = gang.replacing.filter(|_| leaving.is_none());
        let given = self.scheduler.ranks_to_release(&name);
        let Members { places: mut members, holders } = self.members(job, replacing);
        let how = leaving.map(|worker| self.workers.how_it_leaves(&worker));
        if let Some(how) = how.as_ref().filter(|_| holders == 0) {
            // New ranks could not get the state from anyone.
            let why = format!("{how}, and no other rank holds the state");
            self.order_stop(draft, &job, &why);
            return false;
        }
        // Ranks that are pausing take no further order to save.
        if let Some(how) = how.as_ref().filter(|_| gang.pausing.is_none())
            && !self.keeps_whole_state(job, &members)
        {
            let why = format!("{how}, and the other ranks may lack a part of the state");
            self.order_stop(draft, &job, &why);
            return false;
        }
        let spares = self.spares(&name);
        let ready = spares.iter().filter(|spare| spare.is_ready).count();
        let wanted = match &how {
            Some(_) => former.max(min),
            None if replacing.is_some() => former,
            None if given > 0 && self.has_queue() => former - given.min(former),
            None if former >= max => max,
            None if self.has_queue() => former,
            None => max.min(former.saturating_add(self.allowance(&job) as usize)),
        };
        let at_hand = (members.len() + ready).min(wanted);
        self.tend_spares(draft, job, wanted.saturating_sub(members.len()));
        if draft.has_writes() {
            return true;
        }
        let is_paused =
            |place: &Placement| self.workers.task(&job, place).is_some_and(|t| t.is_paused);
        let all_paused = job.gang().iter().all(is_paused);
        if let Some(gang) = self.gangs.get_mut(&name).filter(|_| all_paused) {
            // A former leader paused them; only it knew why.
            gang.pausing.get_or_insert_with(|| {
                "another coordinator took over while the ranks were paused".into()
            });
        }
        let is_pausing = self.gangs.get(&name).is_some_and(|gang| gang.pausing.is_some());
        let text = match (how, replacing) {
            _ if is_pausing => String::new(),
            (Some(how), _) => {
                // More spares will be ready soon.
                if at_hand < former && self.spares(&name).len() > ready {
                    return false;
                }
                if at_hand < min {
                    let why = format!("{how}, and no other worker can run its ranks");
                    self.order_stop(draft, &job, &why);
                    return false;
                }
                how
            }
            (None, Some(_)) if at_hand < former => return false,
            (None, Some(Rank(rank))) => {
                format!("rank {rank} is replaced because it is slower than the others")
            }
            (None, None) if at_hand > former => {
                format!("{} joined", count(at_hand - former, "rank"))
            }
            (None, None) if at_hand < former && given > 0 => {
                format!("other jobs need {}", count(former - at_hand, "slot"))
            }
            (None, None) => return false,
        };
        let Some(gang) = self.gangs.get_mut(&name) else { return false };
        let reason = gang.pausing.get_or_insert(text).clone();
        if !self.workers.pause_ranks(draft, job, &reason) {
            return false;
        }
        // If a spare has ended meanwhile, too few are left: they form a group once more to save their state.
        let missing = at_hand.saturating_sub(members.len());
        members.extend(spares.iter().take(missing).map(Spare::place));
        members.truncate(at_hand.max(1));
        let gang = next_gang(&members, &BTreeMap::new(), members.len());
        self.next_generation(draft, job, gang, Why::Reshape(reason));
        true
    }
}

#[cfg(test)]
mod tests {
    use api::Generation;

    use super::*;

    fn process(worker: &str, generation: u64, rank: u32, local_rank: u32) -> Placement {
        let started_as = Some(StartedAs { generation: Generation(generation), rank: Rank(rank) });
        let place = Placement::new(Rank(rank), worker.parse().expect("a name"), local_rank);
        Placement { started_as, ..place }
    }

    fn described(processes: &[Placement], free: &[(&str, u32)], ranks: usize) -> String {
        let free = free.iter().map(|(name, slots)| (name.parse().expect("a name"), *slots));
        let gang = next_gang(processes, &free.collect(), ranks);
        let each = gang.iter().map(|place| {
            let from = place.started_as.map(|s| format!("={}/{}", s.generation, s.rank));
            let from = from.unwrap_or_default();
            format!("{}:{}#{}{from}", place.rank, place.worker, place.local_rank)
        });
        each.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn survivors_keep_their_device_and_ranks_stay_in_order_of_workers() {
        let stay = [process("w2", 1, 2, 0), process("w1", 1, 1, 1)];
        assert_eq!(described(&stay, &[], 2), "r0:w1#1=g1/r1 r1:w2#0=g1/r2");
        // The lost rank's device on w1 is the new one's; hosts of the gang come first.
        let free = [("w0", 4), ("w1", 1)];
        assert_eq!(described(&stay, &free, 3), "r0:w1#1=g1/r1 r1:w1#0 r2:w2#0=g1/r2");
        assert_eq!(described(&stay, &free, 4), "r0:w0#0 r1:w1#1=g1/r1 r2:w1#0 r3:w2#0=g1/r2");
        assert_eq!(described(&stay, &free, 1), "r0:w2#0=g1/r2");
    }
}
