//! One scheduling cycle: what each workload could do now, given those before it. Nothing is changed here, so the leader's
//! decisions and `cluster queue` have the same reasons.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use api::ids::{Generation, Name, Rank, TaskId};
use api::queue::Cause;
use api::records::Placement;
use api::resources::InstanceSize;
use api::spec::Spec;
use api::units::Span;

use super::Leader;
use super::asks::Asks;
use super::backfill::{Head, Stay};
use super::index::Workload;
use super::preempt::{Claim, Victim};
use super::queue::{Capacity, Entry, Shapes};
use super::room::{self, Room, Rooms, place};
use super::shares::{Holder, over_quota};
use super::usage::Usage;
use crate::decision::Millis;
use crate::text::count;

/// How long the former tasks of a restarting workload may hold up the queue behind it. They are killed, so
/// seconds suffice. A process that the kernel cannot end must not stop the cluster.
const CLEARING_HOLD_MS: u64 = 30_000;
/// Workloads behind the first that get a chance to overtake. There may be thousands.
const CANDIDATES_MAX: usize = 256;
/// Workloads that are first in the queue, each for other hosts.
const HEADS_MAX: usize = 8;
/// Searches for workloads to preempt that find none. Each looks at all that run.
const SEARCHES_MAX: usize = 8;
/// Workloads for which others are being preempted at the same time.
const PROMISED_MAX: usize = 64;

/// What a queued workload does next.
pub(super) enum Step {
    /// With its places, and the digests of the workloads that it overtakes.
    Start(Vec<Placement>, BTreeSet<u64>),
    Preempt(Victim),
    Wait(Waits),
    /// It waits because one before it does.
    Behind,
}

/// Why a queued workload is not placed.
pub(super) struct Waits {
    pub(super) cause: Cause,
    pub(super) text: String,
    /// Whether all behind it wait, too.
    holds_queue: bool,
    /// Whether the text becomes the workload's reason, and is not only logged.
    pub(super) is_recorded: bool,
    /// Whether tasks of its former generation are left.
    pub(super) is_clearing: bool,
}

impl Waits {
    /// It waits for something that is over soon.
    fn shortly(text: String) -> Self {
        Self { cause: Cause::Soon, is_recorded: false, ..Self::for_slots(text) }
    }

    fn for_slots(text: String) -> Self {
        let cause = Cause::Capacity;
        Self { cause, text, holds_queue: true, is_recorded: true, is_clearing: false }
    }
}

pub(super) struct Cycle<'a> {
    leader: &'a Leader,
    /// Absent: nobody can preempt, and there are no quotas.
    usage: Option<&'a Usage>,
    holders: OnceCell<Vec<Holder<'a>>>,
    /// What is free now.
    pub(super) rooms: Rooms,
    available: Shapes,
    /// What is free when the workloads that are ending have ended, without what is kept for those that wait for it.
    soon: OnceCell<Rooms>,
    has_kept: bool,
    pub(super) heads: Vec<Head<'a>>,
    /// The workload that nobody may overtake.
    holder: Option<&'a Workload>,
    /// How many ranks elastic jobs are to give up.
    pub(super) gives: BTreeMap<Name, u32>,
    candidates: usize,
    searches: usize,
    pub(super) capacity: Capacity,
}

impl<'a> Cycle<'a> {
    pub(super) fn new(leader: &'a Leader, usage: Option<&'a Usage>) -> Self {
        let (soon, has_kept, heads, holder, gives, candidates, searches) = Default::default();
        Self {
            leader,
            usage,
            holders: OnceCell::new(),
            rooms: leader.rooms(),
            available: Shapes::default(),
            soon,
            has_kept,
            heads,
            holder,
            gives,
            candidates,
            searches,
            capacity: Capacity::default(),
        }
    }

    /// The workload that one waits behind.
    pub(super) fn before(&self, workload: &Workload) -> Option<&'a Workload> {
        let asks = workload.asks();
        let rival = self.heads.iter().find(|head| head.competes(&self.rooms, asks));
        rival.map(|head| head.workload).or(self.holder).or(Some(self.heads.first()?.workload))
    }

    /// The step of the next entry that is not barred.
    pub(super) fn step(&mut self, entry: &Entry<'a>, now: Millis) -> Step {
        // Endpoint slots and the other slots have a line each.
        let is_in_line = |holder: &Workload| {
            self.leader.takes_endpoint_slots(holder)
                == self.leader.takes_endpoint_slots(entry.workload)
        };
        if self.holder.is_some_and(is_in_line) || self.candidates >= CANDIDATES_MAX {
            return Step::Behind;
        }
        let is_behind = !self.heads.is_empty() || self.holder.is_some();
        self.candidates += usize::from(is_behind);
        match self.try_to_start(entry, now) {
            Step::Wait(waits) if waits.holds_queue && is_behind => Step::Behind,
            Step::Wait(waits) if waits.holds_queue => {
                self.holder = Some(entry.workload);
                Step::Wait(waits)
            }
            step => step,
        }
    }

    fn soon(&self) -> &Rooms {
        self.soon.get_or_init(|| self.leader.rooms_soon())
    }

    /// How many tasks a worker may get. `stay`: absent if the heads do not matter.
    fn fits(&self, at: (&Name, &Room), asks: &Asks, stay: Option<Stay>) -> u32 {
        let heads = self.heads.iter().filter_map(|head| Some((head, stay?)));
        heads.fold(at.1.fits(asks), |fits, (head, stay)| match fits {
            0 => 0,
            _ => fits.min(head.leaves(self.leader, at, asks, stay)),
        })
    }

    /// The same for all workers, now.
    fn free(&self, asks: &Asks, stay: Option<Stay>) -> BTreeMap<Name, u32> {
        let unkept = |name: &Name| match self.has_kept {
            true => self.soon().get(name).map_or(0, |room| room.fits(asks)),
            false => u32::MAX,
        };
        let free = self.rooms.iter().map(|at| (at.0, self.fits(at, asks, stay).min(unkept(at.0))));
        free.filter(|(_, tasks)| *tasks > 0).map(|(name, tasks)| (name.clone(), tasks)).collect()
    }

    fn try_to_start(&mut self, entry: &Entry<'a>, now: Millis) -> Step {
        let (leader, workload) = (self.leader, entry.workload);
        let (asks, needs) = (workload.asks(), workload.tasks().0);
        let available = self.available.fit(asks, self.rooms.values());
        let is_first = !self.heads.iter().any(|head| head.competes(&self.rooms, asks));
        let is_above = |usage: &Usage| usage.has_below(workload.priority());
        let may_preempt = is_first || entry.is_guaranteed() || self.usage.is_some_and(is_above);
        // Behind others, it would get fewer of the GPUs that it would like than in its turn.
        let likes_gpus = || workload.prefers().is_some_and(|size| size.gpus > asks.gpus);
        if !is_first && (available < needs && !may_preempt || likes_gpus()) {
            return Step::Behind;
        }
        if let Some(waits) = leader.is_unready(workload, now) {
            return Step::Wait(waits);
        }
        // A quota does not wait for the first in the queue, but gives way to it.
        let has_right = entry.is_guaranteed() && workload.is_preemptible();
        let backfills = leader.scheduler.has_quotas();
        let stay = if backfills { workload.stay(now) } else { Stay::ForGood };
        let stay = (!is_first && !has_right).then_some(stay);
        let quota = leader.scheduler.quota(workload.project());
        let allowed = self.usage.map_or(u32::MAX, |usage| usage.allowance(workload, quota));
        if available.min(allowed) >= needs
            && let Some(step) = self.start(entry, asks.clone(), stay, allowed)
        {
            return step;
        }
        if let Some(waits) = self.is_out_of_reach(workload, now) {
            return Step::Wait(waits);
        }
        // Without time limits: nobody is preempted for a workload that could be preempted in turn.
        let stay = stay.map(|_| Stay::ForGood);
        if self.usage.is_some() && allowed >= needs && self.keep(asks, needs, stay) {
            let text = "waits for other workloads to save their state and end".to_owned();
            let waits = Waits { is_recorded: true, holds_queue: false, ..Waits::shortly(text) };
            return Step::Wait(waits);
        }
        let lacking = || {
            let (total, on) = (leader.fit_in_all(asks), count(self.rooms.len(), "worker"));
            let kept =
                if self.has_kept && available >= needs { ", but kept for others" } else { "" };
            let failed_setup = workload.describe_failed_setup();
            format!(
                "{}, {available} of {total} free on {on}{kept}{failed_setup}",
                leader.what_it_needs(workload)
            )
        };
        let waits = || match allowed < needs {
            true => Waits { cause: Cause::Quota, ..Waits::for_slots(over_quota(workload, quota)) },
            false => Waits::for_slots(lacking()),
        };
        let claim = Claim { workload, is_guaranteed: entry.is_guaranteed(), quota };
        let lacks = needs.saturating_sub(available.min(allowed));
        let holders = || self.holders.get_or_init(|| leader.holders()).as_slice();
        let ask_back = || leader.ask_back(claim, holders, lacks, allowed < needs);
        if let Some(gives) = (is_first && lacks > 0).then(ask_back).flatten() {
            let waits = waits();
            self.gives = gives;
            return Step::Wait(waits);
        }
        let promised = leader.scheduler.promised();
        let has_turn = promised.len() < PROMISED_MAX || promised.contains(&workload.id);
        let searches = self.usage.is_some() && may_preempt && self.searches < SEARCHES_MAX;
        let fits = |name: &Name, room: &Room| self.fits((name, room), asks, stay);
        if searches
            && claim.has_rights(leader.scheduler.usage())
            && let Some(victim) =
                claim.victim(leader.scheduler.usage(), holders(), self.soon(), &fits)
        {
            if has_turn {
                return Step::Preempt(victim);
            }
            // Its turn comes when those before it have started.
            return Step::Wait(Waits::shortly("waits for other preemptions to end".into()));
        }
        let is_head = is_first && allowed >= needs && self.heads.len() < HEADS_MAX;
        let holds_queue = !backfills
            && asks.hosts.is_any()
            && asks.excluded.is_empty()
            && !leader.has_dedicated()
            && leader.workers.values().all(|it| it.is_lost || it.level >= asks.level);
        let waits = (is_head || allowed < needs).then(|| Waits { holds_queue, ..waits() });
        self.searches += usize::from(searches);
        self.heads.extend(is_head.then(|| Head::new(workload)));
        waits.map_or(Step::Behind, Step::Wait)
    }

    /// Places a workload on what is free now, with at most `allowed` tasks.
    fn start(
        &self,
        entry: &Entry<'a>,
        mut asks: Asks,
        stay: Option<Stay>,
        allowed: u32,
    ) -> Option<Step> {
        let (workload, free) = (entry.workload, self.free(&asks, stay));
        let (needs, most) = workload.tasks();
        // The other replicas of an endpoint follow one by one, each where there are fewest.
        let most = if matches!(workload.spec, Spec::Replicas(_)) { needs } else { most };
        let tasks = most.min(allowed).min(free.values().sum()).max(needs);
        let mut gang = place(&free, tasks)?;
        if let Some(size) = workload.prefers() {
            let quota = self.leader.scheduler.quota(workload.project());
            let gpus = self.usage.map_or(u32::MAX, |it| it.gpus_allowed(workload, quota, tasks));
            let size = InstanceSize { gpus: size.gpus.min(gpus), ..size };
            let free = |asks: &Asks| self.free(asks, stay);
            if let Some((places, gpus)) = room::closest(&self.rooms, &free, &asks, &size, tasks) {
                (gang, asks.gpus) = (places, gpus);
            }
        }
        let used = gang.iter().filter_map(|place| self.rooms.get_key_value(&place.worker));
        let mut rooms: Rooms = used.map(|(name, room)| (name.clone(), room.clone())).collect();
        room::assign(&mut rooms, &mut gang, &asks);
        let heads = self.heads.iter().filter(|head| head.competes(&rooms, &asks));
        let overtaken = heads.map(|head| head.workload).chain(entry.behind);
        let gives_way = workload.is_preemptible() && self.leader.scheduler.has_quotas();
        Some(Step::Start(gang, overtaken.filter(|_| gives_way).map(Workload::digest).collect()))
    }

    /// Keeps room for a workload, if it has some as soon as those that are ending have ended.
    fn keep(&mut self, asks: &Asks, needs: u32, stay: Option<Stay>) -> bool {
        if self.soon.get().is_none() && !self.leader.may_have_room_soon() {
            return false;
        }
        let fits = self.soon().iter().map(|at| (at.0, self.fits(at, asks, stay)));
        let free = fits.filter(|(_, tasks)| *tasks > 0).map(|(name, tasks)| (name.clone(), tasks));
        let gang = place(&free.collect(), needs);
        let (Some(mut gang), Some(soon)) = (gang, self.soon.get_mut()) else { return false };
        room::assign(soon, &mut gang, asks);
        self.has_kept = true;
        true
    }
}

impl Leader {
    /// "needs 2 slots with 1 GPU".
    pub(super) fn what_it_needs(&self, workload: &Workload) -> String {
        format!("needs {}", self.slots_for(workload, workload.tasks().0))
    }

    /// Why a workload cannot start yet, whatever is free.
    pub(super) fn is_unready(&self, workload: &Workload, now: Millis) -> Option<Waits> {
        // A task may be left of a generation that was given up with its worker, which then came back. It is
        // being killed.
        let first =
            TaskId { workload: workload.id.clone(), generation: Generation(0), rank: Rank(0) };
        let left = self.workers.iter().find_map(|(worker, state)| {
            let (task, _) = state.tasks.range(&first..).next()?;
            let text = || format!("waiting for rank {} on `{worker}` to end", task.rank.0);
            (task.workload == workload.id).then(text)
        });
        if !workload.gang().is_empty() || left.is_some() {
            let gang = self.gangs.get(&workload.id);
            let is_asked = gang.is_some_and(|gang| gang.adopt_asked.is_some());
            let since = gang.and_then(|gang| gang.clearing_since).unwrap_or(now);
            let text = left.unwrap_or_else(|| match is_asked {
                true => "searching the store for unrecorded checkpoints".into(),
                false => "waiting for its last tasks to end".into(),
            });
            // One that was preempted keeps no room for itself.
            let holds_queue =
                now.since(since) < CLEARING_HOLD_MS && workload.status.preempted.is_none();
            return Some(Waits { holds_queue, is_clearing: true, ..Waits::shortly(text) });
        }
        let wait = Span::millis(workload.back_off(now)?);
        let text = format!("it starts again {wait} after its last failure");
        Some(Waits { holds_queue: false, ..Waits::shortly(text) })
    }
}

impl Cycle<'_> {
    /// Why a workload that has no room would have none if others ended, or waits for the check of a host.
    pub(super) fn is_out_of_reach(&mut self, workload: &Workload, now: Millis) -> Option<Waits> {
        let leader = self.leader;
        let kept_back = leader.workers.kept_back().map(|(worker, failed)| match failed {
            None => Waits::shortly(format!("waiting for the check of the host of `{worker}`")),
            Some(why) => Waits::for_slots(format!("waiting for slots: `{worker}` {why}")),
        });
        if self.rooms.is_empty() {
            let text = "no worker is attached".to_owned();
            let none =
                Waits { is_recorded: leader.workers.is_past_grace(now), ..Waits::for_slots(text) };
            return Some(kept_back.unwrap_or(none));
        }
        if self.capacity.could_run(leader, workload) {
            return kept_back.filter(|waits| waits.cause == Cause::Soon);
        }
        let (asks, needs) = (workload.asks(), workload.tasks().0);
        let why = match leader.fit_in_all(asks) {
            0 if !asks.hosts.is_any() => {
                "but the cluster has none: compare with `cluster workers`, or add workers".into()
            }
            total if needs > total => format!("but the cluster has only {total}: add workers"),
            total if leader.takes_endpoint_slots(workload) => format!(
                "but endpoints and notebooks use {} of the cluster's {total}, and the other slots are kept for jobs: stop \
                 one, or start `cluster up` with more --workers or with --slots",
                total - leader.fit_beside_endpoints(asks)
            ),
            total => format!(
                "but endpoints use {} of the cluster's {total}: stop an endpoint or add workers",
                total - leader.fit_beside_endpoints(asks)
            ),
        };
        let (needed, closed) = (leader.what_it_needs(workload), leader.closed_to(workload));
        let failed_setup = workload.describe_failed_setup();
        let text = format!("{needed}, {why}{closed}{failed_setup}; other workloads may run first");
        // Right after an election the cluster only looks small.
        let holds_queue = !leader.workers.is_past_grace(now);
        Some(Waits { holds_queue, ..kept_back.unwrap_or_else(|| Waits::for_slots(text)) })
    }
}
