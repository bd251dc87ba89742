//! Decides which asynchronous request goes to which replica, and which requests fail. A new leader
//! rebuilds this state by listing the queue in the store.
//!
//! The oldest request goes first. A request that was running when its replica crashed is retried
//! alone on a replica. This isolates a request that crashes replicas, without failing any others.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;

use gateway::VariantChoice;

use crate::cluster::Variant;
use crate::ticket::RequestId;

/// A request fails once this many replicas have crashed while running it.
pub(crate) const MAX_REPLICA_CRASHES: u32 = 4;
/// Limits how many requests are being marked as failed at once.
const MAX_CONCURRENT_FAILURES: usize = 16;
/// How long to avoid a busy replica.
const BUSY_BACKOFF_MS: u64 = 100;
/// How long to avoid a replica that does not respond.
const UNREACHABLE_BACKOFF_MS: u64 = 1_000;
/// How long to postpone a request after a store error.
const STORE_ERROR_DELAY_MS: u64 = 5_000;

/// Why the leader fails a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureCause {
    Expired,
    CrashedReplicas,
    Stopped,
}

/// The outcome of one attempt to process a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptOutcome {
    /// The request has its result.
    Completed,
    /// The replica is at capacity.
    Busy,
    /// The replica cannot be reached, or was stopped.
    Unreachable,
    /// The replica crashed or hung.
    Crashed,
    /// The store returned an error.
    Postponed,
}

/// The next action for the dispatcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DispatchAction {
    /// Sends a request to a replica. `variant` is an index into the endpoint's variants.
    Send {
        id: RequestId,
        variant: usize,
        replica: SocketAddr,
    },
    Fail(RequestId, FailureCause),
}

/// A queue's unfinished requests. Each is in exactly one of `waiting`, `postponed`, `to_fail` and
/// `in_flight`.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    waiting: BTreeSet<RequestId>,
    /// Maps each request to the time when it may be retried.
    postponed: BTreeMap<RequestId, u64>,
    to_fail: BTreeMap<RequestId, FailureCause>,
    /// Maps each request to its replica, or to `None` while it is being failed.
    in_flight: BTreeMap<RequestId, Option<SocketAddr>>,
    failures_in_flight: usize,
    crash_counts: HashMap<RequestId, u32>,
    loads: HashMap<SocketAddr, ReplicaLoad>,
    /// Recently completed requests. A store listing that is in progress may still include them, and
    /// must not add them again.
    recently_completed: BTreeSet<RequestId>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ReplicaLoad {
    running: u32,
    /// Whether the replica is retrying a request that was running during a crash. Such a request
    /// must run alone.
    is_reserved: bool,
    backoff_until_ms: u64,
}

impl Backlog {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len() + self.postponed.len() + self.to_fail.len() + self.in_flight.len()
    }

    pub(crate) fn oldest(&self) -> Option<RequestId> {
        let postponed = self.postponed.keys().next();
        let to_fail = self.to_fail.keys().next();
        let candidates = [self.waiting.first(), postponed, to_fail, self.in_flight.keys().next()];
        candidates.into_iter().flatten().min().copied()
    }

    pub(crate) fn add(&mut self, id: RequestId) {
        let is_known = self.in_flight.contains_key(&id)
            || self.postponed.contains_key(&id)
            || self.to_fail.contains_key(&id);
        if !is_known && !self.recently_completed.contains(&id) {
            self.waiting.insert(id);
        }
    }

    /// Adds the requests found by listing the queue in the store. The listing must have started
    /// after the previous one finished.
    pub(crate) fn apply_listing(&mut self, ids: &[RequestId]) {
        ids.iter().for_each(|id| self.add(*id));
        self.recently_completed.clear();
    }

    /// Releases postponed requests that are due, and marks expired ones to fail. `is_stopped` means
    /// that the endpoint is gone.
    pub(crate) fn expire(&mut self, now_ms: u64, is_stopped: bool) {
        self.waiting
            .extend(self.postponed.extract_if(.., |_, until| *until <= now_ms).map(|it| it.0));
        self.loads.retain(|_, load| load.running > 0 || load.backoff_until_ms > now_ms);
        self.waiting.retain(|id| {
            let cause = failure_cause(&self.crash_counts, *id, now_ms)
                .or(is_stopped.then_some(FailureCause::Stopped));
            self.to_fail.extend(cause.map(|cause| (*id, cause)));
            cause.is_none()
        });
    }

    /// Returns the next action. Its outcome must be passed to [`Self::record_outcome`].
    pub(crate) fn next_action(
        &mut self,
        variants: &[Variant],
        max_concurrency: u32,
        now_ms: u64,
    ) -> Option<DispatchAction> {
        while let Some(&id) = self.waiting.first()
            && let Some(cause) = failure_cause(&self.crash_counts, id, now_ms)
        {
            self.waiting.remove(&id);
            self.to_fail.insert(id, cause);
        }

        if self.failures_in_flight < MAX_CONCURRENT_FAILURES
            && let Some((id, cause)) = self.to_fail.pop_first()
        {
            self.in_flight.insert(id, None);
            self.failures_in_flight += 1;
            return Some(DispatchAction::Fail(id, cause));
        }

        let id = *self.waiting.first()?;
        // The request's id determines its variant. It waits for that variant even if another is
        // free, because a canary must not get more than its share.
        let weights = variants.iter().map(|variant| ("", variant.weight));
        let variant = VariantChoice::Weighted(id.variant_draw()).select(weights)?;

        let was_running_in_crash = self.crash_counts.contains_key(&id);
        let load = |replica: &SocketAddr| self.loads.get(replica).copied().unwrap_or_default();
        let available_replicas = variants[variant].replicas.iter().filter(|replica| {
            let ReplicaLoad { running, is_reserved, backoff_until_ms } = load(replica);
            let capacity = if was_running_in_crash { 1 } else { max_concurrency };
            running < capacity && !is_reserved && backoff_until_ms <= now_ms
        });
        let replica = *available_replicas.min_by_key(|replica| load(replica).running)?;

        let load = self.loads.entry(replica).or_default();
        load.running += 1;
        load.is_reserved = was_running_in_crash;
        self.waiting.remove(&id);
        self.in_flight.insert(id, Some(replica));
        Some(DispatchAction::Send { id, variant, replica })
    }

    pub(crate) fn record_outcome(&mut self, id: RequestId, outcome: AttemptOutcome, now_ms: u64) {
        match self.in_flight.remove(&id).flatten().and_then(|replica| self.loads.get_mut(&replica))
        {
            Some(load) => {
                load.running -= 1;
                load.is_reserved = false;
                match outcome {
                    AttemptOutcome::Busy => load.backoff_until_ms = now_ms + BUSY_BACKOFF_MS,
                    AttemptOutcome::Unreachable | AttemptOutcome::Crashed => {
                        load.backoff_until_ms = now_ms + UNREACHABLE_BACKOFF_MS
                    }
                    AttemptOutcome::Completed | AttemptOutcome::Postponed => {}
                }
            }
            None => self.failures_in_flight -= 1,
        }

        match outcome {
            AttemptOutcome::Completed => {
                self.crash_counts.remove(&id);
                self.recently_completed.insert(id);
            }
            AttemptOutcome::Postponed => {
                self.postponed.insert(id, now_ms + STORE_ERROR_DELAY_MS);
            }
            AttemptOutcome::Busy | AttemptOutcome::Unreachable | AttemptOutcome::Crashed => {
                self.waiting.insert(id);
            }
        }
        if outcome == AttemptOutcome::Crashed {
            *self.crash_counts.entry(id).or_default() += 1;
        }
    }
}

fn failure_cause(
    crash_counts: &HashMap<RequestId, u32>,
    id: RequestId,
    now_ms: u64,
) -> Option<FailureCause> {
    if crash_counts.get(&id).is_some_and(|count| *count >= MAX_REPLICA_CRASHES) {
        return Some(FailureCause::CrashedReplicas);
    }
    (now_ms >= id.expires_ms()).then_some(FailureCause::Expired)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variant(weight: f64, ports: std::ops::Range<u16>) -> Variant {
        let replicas = ports.map(|port| ([127, 0, 0, 1], port).into()).collect();
        Variant { workload: "echo".parse().expect("a name"), id: None, weight, replicas }
    }

    /// Replicas randomly respond, reject or hit store errors, and every tenth request crashes its
    /// replica.
    #[test]
    fn each_request_completes_once_and_only_crashing_or_expired_ones_fail() {
        for seed in 1..40_u64 {
            let mut state = seed;
            let mut random = move || {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                state
            };
            let ttl = |number| if number % 7 == 0 { 1 } else { 20_000 };
            let ids: Vec<RequestId> =
                (0..60).map(|number| RequestId::new(number, ttl(number), random())).collect();
            let crashes_replica = |id: RequestId| id.received_ms() % 10 == 3;
            let variants = [variant(3.0, 1..3), variant(1.0, 3..4)];
            let max_concurrency = 1 + seed as u32 % 4;
            let mut backlog = Backlog::default();
            let mut results = BTreeMap::new();
            let mut running = Vec::<(RequestId, SocketAddr)>::new();
            let mut listing = ids.clone();

            for now in (0..2_000_000).step_by(200) {
                if now % 1_000 == 0 {
                    backlog.apply_listing(&listing);
                    listing = ids.iter().copied().filter(|id| !results.contains_key(id)).collect();
                    backlog.expire(now, false);
                }

                while let Some(action) = backlog.next_action(&variants, max_concurrency, now) {
                    match action {
                        DispatchAction::Fail(id, cause) => {
                            assert_eq!(results.insert(id, Some(cause)), None);
                            backlog.record_outcome(id, AttemptOutcome::Completed, now);
                        }
                        DispatchAction::Send { id, variant, replica } => {
                            assert!(now < id.expires_ms() && running.iter().all(|it| it.0 != id));
                            assert_eq!(variant, usize::from(id.variant_draw() >= 0.75));
                            running.push((id, replica));
                            assert!(
                                running.iter().filter(|it| it.1 == replica).count() as u32
                                    <= max_concurrency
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
                let transient_outcomes =
                    [AttemptOutcome::Busy, AttemptOutcome::Unreachable, AttemptOutcome::Postponed];
                let outcome = transient_outcomes.get((random() >> 33) as usize % 12);
                let outcome = if crashes_replica(id) {
                    AttemptOutcome::Crashed
                } else {
                    *outcome.unwrap_or(&AttemptOutcome::Completed)
                };
                let is_finished = |it: &mut (RequestId, _)| {
                    it.0 == id || outcome == AttemptOutcome::Crashed && it.1 == replica
                };
                for (id, _) in running.extract_if(.., is_finished) {
                    assert!(
                        outcome != AttemptOutcome::Completed || results.insert(id, None).is_none()
                    );
                    backlog.record_outcome(id, outcome, now);
                }
            }

            for id in ids {
                let expected = crashes_replica(id).then_some(FailureCause::CrashedReplicas);
                let may_expire =
                    id.ttl_seconds() == 1 && results[&id] == Some(FailureCause::Expired);
                assert!(results[&id] == expected || may_expire, "seed {seed}: {:?}", results[&id]);
            }
        }
    }

    #[test]
    fn a_request_that_runs_may_finish_when_its_endpoint_stops() {
        let mut backlog = Backlog::default();
        let ids = [1, 2].map(|time| RequestId::new(time, 60, 0));
        backlog.apply_listing(&ids);
        assert!(matches!(
            backlog.next_action(&[variant(1.0, 1..2)], 1, 5),
            Some(DispatchAction::Send { .. })
        ));
        backlog.expire(6, true);
        assert_eq!(
            backlog.next_action(&[], 1, 6),
            Some(DispatchAction::Fail(ids[1], FailureCause::Stopped))
        );
        assert_eq!((backlog.next_action(&[], 1, 6), backlog.oldest()), (None, Some(ids[0])));
    }
}
