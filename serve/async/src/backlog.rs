//! Decides which request goes to which replica, and which ones fail. A new leader begins again with a listing.
//!
//! The oldest request goes first. One that a replica had when it died is then alone on its replica. So a request that kills
//! replicas is found, and takes no others with it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;

use gateway::Choice;

use crate::cluster::Variant;
use crate::ticket::Id;

/// A request fails when so many replicas have died with it.
pub(crate) const DEATHS_MAX: u32 = 4;
/// Requests that are failed at the same time.
const FAILING_MAX: usize = 16;
/// Pause for a replica that is busy.
const REST_SHORT_MS: u64 = 100;
/// Pause for a replica that does not answer.
const REST_LONG_MS: u64 = 1_000;
/// Pause for a request after an error of the store.
const POSTPONED_MS: u64 = 5_000;

/// Why the leader fails a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    Expired,
    Deadly,
    Stopped,
}

/// What has become of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The request has its result.
    Concluded,
    /// The replica has no room.
    Busy,
    /// The replica cannot be reached, or was stopped.
    Absent,
    /// The replica has died or hangs.
    Died,
    /// Something is wrong with the store.
    Postponed,
}

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// The variant by its position.
    Send {
        id: Id,
        variant: usize,
        replica: SocketAddr,
    },
    Fail(Id, Cause),
}

/// The requests of a queue that have not ended. Each is in one of the first four collections.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    waiting: BTreeSet<Id>,
    /// With the time until which they wait.
    postponed: BTreeMap<Id, u64>,
    doomed: BTreeMap<Id, Cause>,
    /// With their replica, unless they are being failed.
    taken: BTreeMap<Id, Option<SocketAddr>>,
    failing: usize,
    deaths: HashMap<Id, u32>,
    loads: HashMap<SocketAddr, Load>,
    /// Those that the listing under way may still show.
    concluded: BTreeSet<Id>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Load {
    running: u32,
    /// Its request must be alone.
    is_reserved: bool,
    rests_until: u64,
}

impl Backlog {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len() + self.postponed.len() + self.doomed.len() + self.taken.len()
    }

    pub(crate) fn oldest(&self) -> Option<Id> {
        let (postponed, doomed) = (self.postponed.keys().next(), self.doomed.keys().next());
        let firsts = [self.waiting.first(), postponed, doomed, self.taken.keys().next()];
        firsts.into_iter().flatten().min().copied()
    }

    pub(crate) fn add(&mut self, id: Id) {
        let is_known = self.taken.contains_key(&id)
            || self.postponed.contains_key(&id)
            || self.doomed.contains_key(&id);
        if !is_known && !self.concluded.contains(&id) {
            self.waiting.insert(id);
        }
    }

    /// Takes a listing that began after the last one had ended.
    pub(crate) fn listed(&mut self, ids: &[Id]) {
        ids.iter().for_each(|id| self.add(*id));
        self.concluded.clear();
    }

    /// Looks at the time. `is_stopped`: the endpoint is gone.
    pub(crate) fn expire(&mut self, now_ms: u64, is_stopped: bool) {
        self.waiting
            .extend(self.postponed.extract_if(.., |_, until| *until <= now_ms).map(|it| it.0));
        self.loads.retain(|_, load| load.running > 0 || load.rests_until > now_ms);
        self.waiting.retain(|id| {
            let cause = cause(&self.deaths, *id, now_ms).or(is_stopped.then_some(Cause::Stopped));
            self.doomed.extend(cause.map(|cause| (*id, cause)));
            cause.is_none()
        });
    }

    /// The next thing to do. [`Self::ended`] must follow it.
    pub(crate) fn next(&mut self, variants: &[Variant], limit: u32, now_ms: u64) -> Option<Step> {
        while let Some(&id) = self.waiting.first()
            && let Some(cause) = cause(&self.deaths, id, now_ms)
        {
            self.waiting.remove(&id);
            self.doomed.insert(id, cause);
        }
        if self.failing < FAILING_MAX
            && let Some((id, cause)) = self.doomed.pop_first()
        {
            self.taken.insert(id, None);
            self.failing += 1;
            return Some(Step::Fail(id, cause));
        }
        let id = *self.waiting.first()?;
        // It waits for its own variant: a canary must not get more than its share.
        let weights = variants.iter().map(|variant| ("", variant.weight));
        let variant = Choice::Weighted(id.point()).among(weights)?;
        let is_suspect = self.deaths.contains_key(&id);
        let load = |replica: &SocketAddr| self.loads.get(replica).copied().unwrap_or_default();
        let free = variants[variant].replicas.iter().filter(|replica| {
            let Load { running, is_reserved, rests_until } = load(replica);
            running < if is_suspect { 1 } else { limit } && !is_reserved && rests_until <= now_ms
        });
        let replica = *free.min_by_key(|replica| load(replica).running)?;
        let load = self.loads.entry(replica).or_default();
        (load.running, load.is_reserved) = (load.running + 1, is_suspect);
        self.waiting.remove(&id);
        self.taken.insert(id, Some(replica));
        Some(Step::Send { id, variant, replica })
    }

    pub(crate) fn ended(&mut self, id: Id, end: End, now_ms: u64) {
        match self.taken.remove(&id).flatten().and_then(|replica| self.loads.get_mut(&replica)) {
            Some(load) => {
                (load.running, load.is_reserved) = (load.running - 1, false);
                match end {
                    End::Busy => load.rests_until = now_ms + REST_SHORT_MS,
                    End::Absent | End::Died => load.rests_until = now_ms + REST_LONG_MS,
                    End::Concluded | End::Postponed => {}
                }
            }
            None => self.failing -= 1,
        }
        match end {
            End::Concluded => {
                self.deaths.remove(&id);
                self.concluded.insert(id);
            }
            End::Postponed => drop(self.postponed.insert(id, now_ms + POSTPONED_MS)),
            End::Busy | End::Absent | End::Died => drop(self.waiting.insert(id)),
        }
        if end == End::Died {
            *self.deaths.entry(id).or_default() += 1;
        }
    }
}

fn cause(deaths: &HashMap<Id, u32>, id: Id, now_ms: u64) -> Option<Cause> {
    if deaths.get(&id).is_some_and(|deaths| *deaths >= DEATHS_MAX) {
        return Some(Cause::Deadly);
    }
    (now_ms >= id.expires_ms()).then_some(Cause::Expired)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variant(weight: f64, ports: std::ops::Range<u16>) -> Variant {
        let replicas = ports.map(|port| ([127, 0, 0, 1], port).into()).collect();
        Variant { workload: "echo".parse().expect("a name"), id: None, weight, replicas }
    }

    /// Replicas answer, refuse and meet a failing store at random, and every tenth request kills its replica.
    #[test]
    fn each_request_ends_once_and_only_the_deadly_and_the_expired_ones_fail() {
        for seed in 1..40_u64 {
            let mut state = seed;
            let mut random = move || {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                state
            };
            let ttl = |number| if number % 7 == 0 { 1 } else { 20_000 };
            let ids: Vec<Id> =
                (0..60).map(|number| Id::new(number, ttl(number), random())).collect();
            let is_deadly = |id: Id| id.received_ms() % 10 == 3;
            let (variants, limit) = ([variant(3.0, 1..3), variant(1.0, 3..4)], 1 + seed as u32 % 4);
            let (mut backlog, mut ends) = (Backlog::default(), BTreeMap::new());
            let (mut running, mut listing) = (Vec::<(Id, SocketAddr)>::new(), ids.clone());
            for now in (0..2_000_000).step_by(200) {
                if now % 1_000 == 0 {
                    backlog.listed(&listing);
                    listing = ids.iter().copied().filter(|id| !ends.contains_key(id)).collect();
                    backlog.expire(now, false);
                }
                while let Some(step) = backlog.next(&variants, limit, now) {
                    match step {
                        Step::Fail(id, cause) => {
                            assert_eq!(ends.insert(id, Some(cause)), None);
                            backlog.ended(id, End::Concluded, now);
                        }
                        Step::Send { id, variant, replica } => {
                            assert!(now < id.expires_ms() && running.iter().all(|it| it.0 != id));
                            assert_eq!(variant, usize::from(id.point() >= 0.75));
                            running.push((id, replica));
                            assert!(
                                running.iter().filter(|it| it.1 == replica).count() as u32 <= limit
                            );
                        }
                    }
                }
                if running.is_empty() {
                    if backlog.len() == 0 {
                        break;
                    }
                    continue;
                }
                let (id, replica) = running[(random() >> 33) as usize % running.len()];
                let ends_at_random = [End::Busy, End::Absent, End::Postponed];
                let end = ends_at_random.get((random() >> 33) as usize % 12);
                let end = if is_deadly(id) { End::Died } else { *end.unwrap_or(&End::Concluded) };
                let is_over = |it: &mut (Id, _)| it.0 == id || end == End::Died && it.1 == replica;
                for (id, _) in running.extract_if(.., is_over) {
                    assert!(end != End::Concluded || ends.insert(id, None).is_none());
                    backlog.ended(id, end, now);
                }
            }
            for id in ids {
                let expected = is_deadly(id).then_some(Cause::Deadly);
                let may_expire = id.ttl_seconds() == 1 && ends[&id] == Some(Cause::Expired);
                assert!(ends[&id] == expected || may_expire, "seed {seed}: {:?}", ends[&id]);
            }
        }
    }

    #[test]
    fn a_request_that_runs_may_finish_when_its_endpoint_stops() {
        let (mut backlog, ids) = (Backlog::default(), [1, 2].map(|time| Id::new(time, 60, 0)));
        backlog.listed(&ids);
        assert!(matches!(backlog.next(&[variant(1.0, 1..2)], 1, 5), Some(Step::Send { .. })));
        backlog.expire(6, true);
        assert_eq!(backlog.next(&[], 1, 6), Some(Step::Fail(ids[1], Cause::Stopped)));
        assert_eq!((backlog.next(&[], 1, 6), backlog.oldest()), (None, Some(ids[0])));
    }
}
