//! Balances requests across replicas: the one with the fewest running requests wins, and ties go
//! round-robin. A replica that rejected a request or failed is avoided briefly. On a multi-model
//! endpoint, requests for the same model prefer the same replica, which already has it in memory.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::lock;

use crate::demand::RunningGuard;
use crate::directory::Replica;

/// Limits the running requests across all replicas, each of which uses its own connection. A
/// process can often open only 1,024 files, and the callers' connections and the coordinator need
/// some of them.
const MAX_REQUESTS: usize = 384;
/// A model's preferred replica is skipped once its running requests exceed
/// `2 * lowest_load + AFFINITY_SLACK`.
const AFFINITY_SLACK: usize = 8;

/// Tracks each replica's running requests. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct LoadBalancer {
    state: Arc<Mutex<BalancerState>>,
}

#[derive(Default)]
struct BalancerState {
    replicas: HashMap<SocketAddr, ReplicaLoad>,
    round_robin_index: usize,
}

#[derive(Default)]
struct ReplicaLoad {
    running: usize,
    backoff_until: Option<Instant>,
}

impl ReplicaLoad {
    fn is_backing_off(&self, now: Instant) -> bool {
        self.backoff_until.is_some_and(|until| now < until)
    }
}

impl LoadBalancer {
    /// Reserves a slot on the best replica. Returns `None` if all are backing off or too many
    /// requests are running. `model` is the target model on a multi-model endpoint.
    pub(crate) fn choose(
        &self,
        replicas: &[Replica],
        model: Option<&[u8]>,
        now: Instant,
    ) -> Option<ReplicaSlot> {
        let mut state = lock(&self.state);
        state.replicas.retain(|_, load| load.running > 0 || load.is_backing_off(now));
        if state.replicas.values().map(|load| load.running).sum::<usize>() >= MAX_REQUESTS {
            return None;
        }

        let load = |replica: &Replica| state.replicas.get(&replica.address);
        let running = |replica: &Replica| load(replica).map_or(0, |load| load.running);
        let mut candidates: Vec<&Replica> = replicas
            .iter()
            .filter(|replica| !load(replica).is_some_and(|load| load.is_backing_off(now)))
            .collect();
        let min_running = candidates.iter().map(|replica| running(replica)).min()?;
        let max_running =
            if model.is_some() { 2 * min_running + AFFINITY_SLACK } else { min_running };
        candidates.retain(|replica| running(replica) <= max_running);

        // Rendezvous hashing gives the same result on every coordinator. If a replica joins or
        // leaves, only its own models move.
        let affinity = |replica: &&&Replica| {
            let mut hasher = DefaultHasher::new();
            (model, replica.address).hash(&mut hasher);
            hasher.finish()
        };
        let preferred = model.and_then(|_| candidates.iter().max_by_key(affinity));
        let replica =
            (*preferred.unwrap_or(&candidates[state.round_robin_index % candidates.len()])).clone();

        state.round_robin_index = state.round_robin_index.wrapping_add(1);
        state.replicas.entry(replica.address).or_default().running += 1;
        Some(ReplicaSlot { replica, demand_guard: None, balancer: self.clone() })
    }
}

/// Counts as one running request of a replica until it is dropped.
pub(crate) struct ReplicaSlot {
    pub(crate) replica: Replica,
    /// Also counts the request for the variant's autoscaling.
    pub(crate) demand_guard: Option<RunningGuard>,
    balancer: LoadBalancer,
}

impl ReplicaSlot {
    /// Avoids the replica for `duration`.
    pub(crate) fn back_off(&self, duration: Duration) {
        if let Some(load) = lock(&self.balancer.state).replicas.get_mut(&self.replica.address) {
            load.backoff_until = Some(Instant::now() + duration);
        }
    }
}

impl Drop for ReplicaSlot {
    fn drop(&mut self) {
        if let Some(load) = lock(&self.balancer.state).replicas.get_mut(&self.replica.address) {
            load.running -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replicas(count: u16) -> Vec<Replica> {
        let replica = |port| Replica {
            workload: String::new(),
            variant: String::new(),
            address: SocketAddr::from(([127, 0, 0, 1], port)),
            id: format!("r{port}"),
        };
        (0..count).map(replica).collect()
    }

    #[test]
    fn least_busy_replica_is_chosen_and_ties_go_round_robin() {
        let balancer = LoadBalancer::default();
        let pool = replicas(3);
        let now = Instant::now();
        let choose = || balancer.choose(&pool, None, now).expect("a place");
        let mut slots: Vec<ReplicaSlot> = (0..3).map(|_| choose()).collect();
        let mut ids: Vec<&str> = slots.iter().map(|slot| slot.replica.id.as_str()).collect();
        ids.sort_unstable();
        assert_eq!(ids, ["r0", "r1", "r2"]);

        let freed_id = slots.remove(1).replica.id.clone();
        assert_eq!(choose().replica.id, freed_id, "it has the fewest requests");

        drop(slots);
        let picks: Vec<String> = (0..6).map(|_| choose().replica.id.clone()).collect();
        assert_eq!(picks[..3], picks[3..]);
        assert!(picks[0] != picks[1] && picks[1] != picks[2] && picks[0] != picks[2]);
    }

    #[test]
    fn replica_gets_requests_again_after_its_backoff() {
        let balancer = LoadBalancer::default();
        let pool = replicas(2);
        let now = Instant::now();
        let first = balancer.choose(&pool, None, now).expect("a place");
        first.back_off(Duration::from_secs(60));
        let other = balancer.choose(&pool, None, now).expect("a place");
        assert_ne!(other.replica, first.replica);

        other.back_off(Duration::from_secs(60));
        assert!(balancer.choose(&pool, None, now).is_none(), "both rest");
        drop((first, other));
        assert!(balancer.choose(&pool, None, now + Duration::from_secs(120)).is_some());
    }

    #[test]
    fn a_model_stays_with_its_replica_unless_that_is_gone_or_much_busier() {
        let balancer = LoadBalancer::default();
        let pool = replicas(3);
        let now = Instant::now();
        let choose = |pool: &[Replica], model: u8| {
            balancer.choose(pool, Some(&[model]), now).expect("a place")
        };
        let assignments =
            |pool: &[Replica]| Vec::from_iter((0..=255).map(|it| choose(pool, it).replica.clone()));

        let initial = assignments(&pool);
        assert!(
            pool.iter().all(|replica| initial
                .iter()
                .filter(|assigned| *assigned == replica)
                .count()
                > 60)
        );
        assert!(
            initial
                .iter()
                .zip(assignments(&pool[..2]))
                .all(|(it, next)| *it == next || *it == pool[2])
        );

        let slots: Vec<ReplicaSlot> = (0..=AFFINITY_SLACK).map(|_| choose(&pool, 0)).collect();
        assert!(slots.iter().all(|slot| slot.replica == initial[0]));
        assert_ne!(choose(&pool, 0).replica, initial[0]);
    }

    #[test]
    fn running_requests_are_limited() {
        let balancer = LoadBalancer::default();
        let pool = replicas(2);
        let now = Instant::now();
        let slots: Vec<ReplicaSlot> = (0..MAX_REQUESTS)
            .map(|_| balancer.choose(&pool, None, now).expect("a place"))
            .collect();
        assert!(balancer.choose(&pool, None, now).is_none());
        drop(slots);
        assert!(balancer.choose(&pool, None, now).is_some());
    }
}
