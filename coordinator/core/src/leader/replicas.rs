//! The replicas of one variant of an endpoint. They are independent of each other: one that ends is replaced alone,
//! and one with an old model ends as soon as a new one accepts requests. What follows if the new model fails is decided
//! in `kinds/endpoint/reconcile.rs`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use api::ids::{Name, Rank};
use api::protocol::events::ModelFact;
use api::queue::Cause;
use api::records::{Failure, Phase, Placement, ReplicasSpec, SetupAttempts, StartedAs, Wait};
use api::spec::Spec;
use api::spec::command::PING_VARIABLE;

use super::Leader;
use super::engine::stop_clock;
use super::gang::End;
use super::idle::IDLE;
use super::index::Workload;
use super::presence::ended_unseen;
use super::regroup::lowest_free;
use super::room::{self, Rooms};
use super::shares::over_quota;
use super::unconfirmed::describe_unconfirmed;
use super::workers::Worker;
use crate::draft::Draft;
use crate::transaction::RecordKey;

/// If a replica fails after it has accepted requests for this long, earlier failures do not count.
const STEADY_MS: u64 = 1_000;

/// What matters of a replica for the next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Seen {
    rank: Rank,
    /// It has the model that the endpoint should serve now.
    is_current: bool,
    /// It accepts requests.
    is_ready: bool,
}

/// The next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Nothing,
    /// Start one more.
    Start,
    /// Let this one finish its requests and end.
    Retire(Rank),
}

/// The next step towards the wanted number of replicas with the right model. `seen`: those that stay. A new one is
/// ready before an old one ends.
fn next(seen: &[Seen], replicas: usize) -> Next {
    let old: Vec<&Seen> = seen.iter().filter(|seen| !seen.is_current).collect();
    let ready = seen.iter().filter(|seen| seen.is_ready).count();
    let current = seen.len() - old.len();
    if let Some(useless) = old.iter().find(|old| !old.is_ready) {
        return Next::Retire(useless.rank);
    }
    if let Some(old) = old.first().filter(|_| ready > replicas) {
        return Next::Retire(old.rank);
    }
    if current > replicas {
        return seen.last().map_or(Next::Nothing, |last| Next::Retire(last.rank));
    }
    let most = replicas + usize::from(!old.is_empty());
    if current < replicas && seen.len() < most { Next::Start } else { Next::Nothing }
}

impl Leader {
    /// Gives another specification to replicas that have not ended.
    pub(super) fn change_replicas(
        &mut self,
        draft: &mut Draft,
        live: &Workload,
        spec: ReplicasSpec,
        mut model: Option<ModelFact>,
    ) -> RecordKey {
        let mut record = self.accounted(live);
        let status = &mut record.status;
        let is_same = matches!(&live.spec, Spec::Replicas(former) if former.model == spec.model);
        if !is_same {
            status.setup = SetupAttempts::default();
        }
        let serves =
            |place: &Placement| spec.is_for(place) && status.replicas.contains_key(&place.rank);
        if !is_same && status.failures > 0 && status.gang.iter().any(serves) {
            // The failures stay: they tell older clients that their deployment has failed.
            status.reason = format!("returned to model `{}`", spec.model);
        } else {
            status.failures = 0;
            if !is_same {
                status.reason = format!("changing to model `{}`", spec.model);
            } else if status.phase == Phase::Running {
                status.reason = describe_unconfirmed(live, &status.unconfirmed)
                    .unwrap_or_else(|| describe(&status.replicas, &spec));
            }
        }
        if let Some((former, model)) = status.model.as_ref().zip(model.as_mut()).filter(|_| is_same)
        {
            crate::kinds::image::keep_pins(former, model);
        }
        (status.model, record.spec) = (model, Spec::Replicas(spec));
        self.put(draft, record).key()
    }

    /// Moves an endpoint that is placed one step further.
    pub(super) fn advance_replicas(
        &mut self,
        draft: &mut Draft,
        endpoint: &Workload,
        spec: &ReplicasSpec,
    ) {
        let now = self.now;
        let mut presence = self.presence(endpoint, now);
        let slowest = self.slowest(endpoint, &presence);
        let Some(gang) = self.gangs.get_mut(&endpoint.id) else { return };
        if !gang.is_mine() && endpoint.phase() == Phase::Starting {
            // The former leader's order to start them may be lost: that is not a failure.
            for place in &presence.missing {
                gang.mark_leaving(place.rank, &place.worker);
            }
        }
        presence.note_ends(gang, &ended_unseen(), now);
        let all_ready = endpoint.status.replicas.len() == endpoint.gang().len();
        if let Some(place) = slowest.filter(|_| !all_ready) {
            let own = endpoint.program().and_then(|program| program.environment.get(PING_VARIABLE));
            let seconds = own.and_then(|seconds| seconds.parse::<u64>().ok()).unwrap_or(0);
            gang.give_up_if_overdue(&place, now, seconds.saturating_mul(1000));
        }
        let ended: Vec<End> = gang.ends.iter().filter(|end| end.exit.is_some()).cloned().collect();
        if !ended.is_empty() {
            return self.replicas_ended(draft, endpoint, spec, &ended);
        }
        // Orders to stop that were lost with a session. A worker that leaves stops its replicas itself.
        for place in &presence.present {
            if self.gangs.get(&endpoint.id).is_some_and(|gang| gang.is_leaving(place.rank))
                && self
                    .workers
                    .task(endpoint, place)
                    .is_some_and(|task| !task.stop_sent && !task.kill_sent)
                && self.workers.get(&place.worker).is_some_and(|worker| !worker.is_leaving)
            {
                self.retire_replica(draft, endpoint, place.rank);
            }
        }
        let address = |place: &Placement| {
            let task =
                self.workers.task(endpoint, place).filter(|t| !t.stop_sent && !t.kill_sent)?;
            Some((place.rank, task.address?))
        };
        let mut ready: BTreeMap<Rank, SocketAddr> =
            presence.present.iter().filter_map(address).collect();
        // Replicas go on serving while their workers look for a new leader. None looks for one that only reads.
        let unknown = presence
            .away
            .iter()
            .filter(|it| self.options.reconciles && !self.workers.contains(&it.worker));
        ready.extend(unknown.filter_map(|it| endpoint.status.replicas.get_key_value(&it.rank)));
        if let Some(gang) = self.gangs.get_mut(&endpoint.id) {
            gang.ready_since.retain(|rank, _| ready.contains_key(rank));
            for rank in ready.keys() {
                gang.ready_since.entry(*rank).or_insert(now);
            }
        }
        let mut unconfirmed = self.unconfirmed_replicas(endpoint);
        unconfirmed.retain(|rank| ready.contains_key(rank));
        if ready != endpoint.status.replicas || unconfirmed != endpoint.status.unconfirmed {
            return self.change(draft, endpoint, |status| {
                if !ready.is_empty() {
                    status.phase = Phase::Running;
                    status.started_ms.get_or_insert(now.0);
                    status.running_since_ms.get_or_insert(now.0);
                }
                status.reason = describe_unconfirmed(endpoint, &unconfirmed)
                    .unwrap_or_else(|| describe(&ready, spec));
                status.unconfirmed = unconfirmed;
                status.replicas = ready;
            });
        }
        // Orders to start that were lost with a session.
        for place in &presence.unstarted {
            self.start(draft, endpoint, place);
        }
        self.size_replicas(draft, endpoint, spec);
        self.record_requests(draft, endpoint, spec);
    }

    /// Removes replicas that have ended from the record. Unless they were asked to stop, that is a failure.
    fn replicas_ended(
        &mut self,
        draft: &mut Draft,
        endpoint: &Workload,
        spec: &ReplicasSpec,
        ended: &[End],
    ) {
        let now = self.now;
        let relocation = self.decide_relocation(endpoint);
        let has_failed_setup = self.has_failed_setup(endpoint);
        let Some(gang) = self.gangs.get_mut(&endpoint.id) else { return };
        let moves = |end: &End| relocation.is_some() && gang.failed_setups.contains_key(&end.rank);
        let failed =
            ended.iter().find(|end| !gang.is_leaving(end.rank) && !moves(end)).map(|end| Failure {
                generation: endpoint.generation(),
                rank: Some(end.rank),
                worker: end.worker.clone(),
                cause: end.cause(),
                time_ms: end.at.0,
            });
        let served = failed.as_ref().and_then(|failure| gang.ready_since.get(&failure.rank?));
        let was_steady = served.is_some_and(|since| now.since(*since) >= STEADY_MS);
        let gone: BTreeSet<Rank> = ended.iter().map(|end| end.rank).collect();
        gang.remove(&gone);
        let mut left = endpoint.status.replicas.clone();
        left.retain(|rank, _| !gone.contains(rank));
        let is_last = endpoint.gang().iter().all(|place| gone.contains(&place.rank));
        let what = match &failed {
            Some(failure) => endpoint.describe(failure),
            None => format!("the replica on `{}` has stopped", ended[0].worker),
        };
        let is_final = failed.as_ref().is_some_and(|failure| !failure.cause.is_retryable());
        let (phase, reason) = match (left.is_empty(), &failed) {
            (false, None) => (endpoint.phase(), describe(&left, spec)),
            (false, Some(_)) => (endpoint.phase(), format!("{what}; the other replicas go on")),
            (true, _) if is_last && spec.replicas() == 0 => (Phase::Running, IDLE.into()),
            (true, _) if is_final => {
                (Phase::Failed, format!("{what}: trying again would end the same way"))
            }
            (true, _) if is_last => (Phase::Queued, format!("{what}; starting again")),
            (true, _) => (endpoint.phase(), what),
        };
        self.change(draft, endpoint, |status| {
            status.reason = reason;
            if let Some(relocation) = &relocation {
                relocation.record(status);
                if failed.is_none() {
                    status.reason.clone_from(&relocation.reason);
                }
            } else if has_failed_setup {
                status.setup = SetupAttempts::default();
            }
            status.gang.retain(|place| !gone.contains(&place.rank));
            status.replicas = left;
            status.phase = phase;
            if failed.is_some() {
                status.failures = if was_steady { 1 } else { status.failures.saturating_add(1) };
                status.first_cause = failed;
            }
            if phase != Phase::Running || is_last {
                stop_clock(status, now);
            }
            status.ended_ms = phase.is_terminal().then_some(now.0);
        });
    }

    /// Brings the endpoint closer to its number of replicas, all of the model that it should serve.
    fn size_replicas(&mut self, draft: &mut Draft, endpoint: &Workload, spec: &ReplicasSpec) {
        let Some(gang) = self.gangs.get(&endpoint.id) else { return };
        let stays = |place: &&Placement| !gang.is_leaving(place.rank);
        let seen: Vec<Seen> = endpoint
            .gang()
            .iter()
            .filter(stays)
            .map(|place| Seen {
                rank: place.rank,
                is_current: spec.is_for(place),
                // No replica is given up for one that this leader has not heard of.
                is_ready: endpoint.status.replicas.contains_key(&place.rank)
                    && self.workers.task(endpoint, place).is_some(),
            })
            .collect();
        let is_settled = seen.iter().filter(|seen| seen.is_ready).count() == endpoint.gang().len();
        let old = seen.iter().find(|seen| !seen.is_current);
        let replaced = old.filter(|_| !gang.has_retired && seen.iter().any(|seen| seen.is_current));
        match next(&seen, spec.replicas() as usize) {
            // Above the quota, each new replica replaces exactly one: an update neither grows nor shrinks the endpoint.
            Next::Start if replaced.is_some() && self.scheduler.exceeds_quota(endpoint) => {
                if let Some(old) = replaced.filter(|_| is_settled) {
                    self.retire_replica(draft, endpoint, old.rank);
                }
            }
            Next::Start if endpoint.back_off(self.now).is_none() => {
                // Missing replicas come before the queue; one more than needed does not.
                let is_short = seen.len() < spec.replicas() as usize;
                let is_allowed = !is_short || self.allowance(endpoint) > 0;
                let roomiest = if is_allowed && (is_short || !self.has_queue()) {
                    self.roomiest(endpoint, spec)
                } else {
                    None
                };
                match roomiest {
                    Some(worker) => self.add_replica(draft, endpoint, spec, worker),
                    // In the queue, it says what it lacks, and elastic jobs give way to it.
                    None if endpoint.gang().is_empty() => self.change(draft, endpoint, |status| {
                        (status.phase, status.reason) =
                            (Phase::Queued, "it needs a replica".into());
                    }),
                    None if is_short && self.preempt_for_replica(draft, endpoint) => {}
                    None if is_settled && !is_allowed && seen.iter().all(|it| it.is_current) => {
                        let reason = over_quota(endpoint, self.scheduler.quota(endpoint.project()));
                        let reason = format!("a new replica {reason}");
                        if endpoint.status.reason != reason {
                            self.change(draft, endpoint, |status| status.reason = reason);
                        }
                    }
                    None if is_settled => self.share_slot(draft, endpoint, spec),
                    None => {}
                }
            }
            // Unconfirmed replicas may be dead, so they cannot take over from a live one.
            Next::Retire(rank) if is_needed_until_confirmed(endpoint, spec, rank) => {}
            Next::Retire(rank) => self.retire_replica(draft, endpoint, rank),
            Next::Nothing | Next::Start => {}
        }
    }

    /// Without a free slot, a new replica shares the slot of one with the former model. That one ends before the next slot
    /// is shared, also if replicas are missing. Otherwise the worker would keep more replicas than it has slots.
    fn share_slot(&mut self, draft: &mut Draft, endpoint: &Workload, spec: &ReplicasSpec) {
        let (new, old): (Vec<_>, Vec<_>) =
            endpoint.gang().iter().partition(|place| spec.is_for(place));
        let worker = |place: &Placement| self.workers.get(&place.worker);
        let is_overfull = |worker: &Worker| {
            let is_apart = self.has_endpoint_slot(worker, &endpoint.id);
            let slots = if is_apart { worker.resources.endpoint_slots } else { worker.slots };
            let rivals = worker.tasks.iter().filter(|(id, task)| {
                !task.stop_sent && self.has_endpoint_slot(worker, &id.workload) == is_apart
            });
            rivals.count() > slots as usize
        };
        let shares = |old: &Placement| {
            worker(old).is_some_and(is_overfull) && new.iter().any(|new| new.worker == old.worker)
        };
        let rooms = self.rooms();
        let suits = |old: &Placement| {
            !endpoint.asks().excluded.contains(&old.worker)
                && gpus_on(&old.worker, &rooms, endpoint, spec).len()
                    >= spec.gpus.unwrap_or(0) as usize
                && worker(old).is_none_or(|worker| {
                    spec.serving.hosts.allows(&worker.resources) && self.serves(worker, endpoint)
                })
        };
        if let Some(old) = old.iter().find(|old| shares(old)) {
            self.retire_replica(draft, endpoint, old.rank);
        } else if let Some(old) =
            old.iter().find(|old| worker(old).is_some_and(Worker::takes_tasks) && suits(old))
        {
            self.add_replica(draft, endpoint, spec, old.worker.clone());
        } else if (old.is_empty() && endpoint.asks().gpus > 0) || !old.iter().all(|old| suits(old))
        {
            let reason =
                format!("a new replica waits for a free slot{}", room::describe(endpoint.asks()));
            if endpoint.status.reason != reason {
                let wait = Wait { cause: Cause::Capacity, reason };
                self.change(draft, endpoint, |status| status.wait_for(wait));
            }
        }
    }

    /// The worker for another replica: one with a free slot, the most of the GPUs that it would like, and the fewest
    /// replicas of this endpoint, first on its host and then on itself.
    fn roomiest(&self, endpoint: &Workload, spec: &ReplicasSpec) -> Option<Name> {
        let rooms = self.rooms();
        let free = room::fits(&rooms, endpoint.asks());
        let roomy = free.iter().filter(|(_, slots)| **slots > 0);
        let best = roomy.min_by_key(|&(name, slots)| {
            let here = endpoint.gang().iter().filter(|place| place.worker == *name).count();
            let is_small =
                endpoint.prefers().is_some_and(|size| rooms[name].holds(&size) as usize <= here);
            let host = |worker: &Name| self.workers.get(worker).map(|worker| &worker.host);
            let near = endpoint.gang().iter().filter(|it| host(&it.worker) == host(name)).count();
            let gpus = gpus_on(name, &rooms, endpoint, spec).len();
            (Reverse(gpus), is_small, near, here, Reverse(*slots))
        });
        best.map(|(name, _)| name.clone())
    }

    fn add_replica(
        &mut self,
        draft: &mut Draft,
        endpoint: &Workload,
        spec: &ReplicasSpec,
        worker: Name,
    ) {
        let (former, generation) = (endpoint.generation(), endpoint.generation().next());
        let ranks: BTreeSet<u32> = endpoint.gang().iter().map(|place| place.rank.0).collect();
        let mut place = Placement::new(Rank(lowest_free(&ranks)), worker, 0);
        spec.mark(&mut place);
        place.gpus = gpus_on(&place.worker, &self.rooms(), endpoint, spec);
        if endpoint.gang().iter().all(|other| spec.is_for(other)) {
            let allowed = self.scheduler.usage().gpus_allowed(
                endpoint,
                self.scheduler.quota(endpoint.project()),
                1,
            );
            place.gpus.truncate(allowed.max(endpoint.asks().gpus) as usize);
        }
        if let Some(gang) = self.gangs.get_mut(&endpoint.id) {
            (gang.generation, gang.placed_at) = (generation, Some(self.now));
            gang.has_retired = false;
        }
        let mut record = self.accounted(endpoint);
        let status = &mut record.status;
        status.generation = generation;
        status.reason = format!("a replica of `{}` starts on `{}`", spec.model, place.worker);
        for other in &mut status.gang {
            other.started_as.get_or_insert(StartedAs { generation: former, rank: other.rank });
        }
        status.gang.push(place.clone());
        let endpoint = self.put(draft, record);
        self.start(draft, &endpoint, &place);
    }

    /// Asks a replica to finish its requests and end.
    fn retire_replica(&mut self, draft: &mut Draft, endpoint: &Workload, rank: Rank) {
        let Some(place) = endpoint.gang().iter().find(|place| place.rank == rank) else { return };
        let task = endpoint.task(place);
        let reason = "its endpoint no longer needs it";
        if self.workers.stop_task(draft, &place.worker, &task, reason) {
            draft.because(format!("{task} is asked to stop: {reason}"));
            if let Some(gang) = self.gangs.get_mut(&endpoint.id) {
                gang.mark_leaving(rank, &place.worker);
                gang.has_retired = true;
            }
        }
    }
}

/// Whether too few replicas would be left without this one, should the unconfirmed ones be dead.
fn is_needed_until_confirmed(endpoint: &Workload, spec: &ReplicasSpec, rank: Rank) -> bool {
    let status = &endpoint.status;
    !status.unconfirmed.is_empty()
        && status.replicas.contains_key(&rank)
        && status.ready_replicas().count() <= spec.replicas() as usize
}

/// The GPUs that a new replica gets on a worker: free ones, and then those of replicas with the former model. Otherwise a
/// change of the model would leave an endpoint without its GPUs.
fn gpus_on(worker: &Name, rooms: &Rooms, endpoint: &Workload, spec: &ReplicasSpec) -> Vec<u32> {
    let held = |is_new: bool| -> BTreeSet<u32> {
        let here = endpoint.gang().iter().filter(|place| place.worker == *worker);
        let here = here.filter(|place| spec.is_for(place) == is_new);
        here.flat_map(|place| place.gpus.iter().copied()).collect()
    };
    let (room, hosts) = (rooms.get(worker), &spec.serving.hosts);
    let free: BTreeSet<u32> = room.into_iter().flat_map(|room| room.gpus(hosts)).collect();
    let mut former = &(&held(false) - &held(true)) - &free;
    former.retain(|id| room.is_none_or(|room| room.is_of_kind(*id, hosts)));
    let wanted = endpoint.asks().gpus.max(endpoint.prefers().map_or(0, |size| size.gpus));
    free.into_iter().chain(former).take(wanted as usize).collect()
}

/// "2 of 3 replicas accept requests".
fn describe(ready: &BTreeMap<Rank, SocketAddr>, spec: &ReplicasSpec) -> String {
    match (ready.iter().next(), spec.replicas()) {
        (Some((_, address)), 1) if ready.len() == 1 => format!("listens on {address}"),
        (None, 0) => IDLE.into(),
        (Some(_), 0) => "it needs no replica now".into(),
        (_, all) => format!("{} of {all} replicas accept requests", ready.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// "Cr": current and ready, "o": old and not ready.
    fn seen(text: &str) -> Vec<Seen> {
        let each = text.split_whitespace().zip(0..).map(|(word, rank)| Seen {
            rank: Rank(rank),
            is_current: word.starts_with('C'),
            is_ready: word.ends_with('r'),
        });
        each.collect()
    }

    #[test]
    fn replicas_are_exchanged_one_by_one_and_somebody_always_serves() {
        let table = [
            ("", 1, Next::Start),
            ("Cr", 1, Next::Nothing),
            ("Cr", 3, Next::Start),
            ("Cr Cr Cr", 2, Next::Retire(Rank(2))),
            // Another model: the new one first.
            ("or", 1, Next::Start),
            ("or C", 1, Next::Nothing),
            ("or Cr", 1, Next::Retire(Rank(0))),
            ("or or Cr", 2, Next::Retire(Rank(0))),
            ("or Cr", 2, Next::Start),
            // One that never came to serve is of no use.
            ("o Cr", 1, Next::Retire(Rank(0))),
        ];
        for (replicas, wanted, expected) in table {
            let found = next(&seen(replicas), wanted);
            assert_eq!(found, expected, "`{replicas}` of {wanted}");
        }
    }
}
