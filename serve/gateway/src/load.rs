//! Chooses the replica for a request: the one with the fewest running requests, and in turn if
//! several have equally few. A replica that has refused a request or failed gets no new one for a
//! moment. Requests for one of many models prefer the same replica, which then has it in memory.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::lock;

use crate::demand::Running;
use crate::directory::Replica;

/// Running requests to all replicas, each on its own connection. A process can often open only
/// 1,024 files, and the callers' connections and the coordinator need some of them.
const REQUESTS_MAX: usize = 384;
/// A replica keeps its models until it has this many requests more than twice the fewest.
const LEAD_MAX: usize = 8;

/// The running requests of each replica; cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Loads {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    replicas: HashMap<SocketAddr, Load>,
    turn: usize,
}

#[derive(Default)]
struct Load {
    running: usize,
    rests_until: Option<Instant>,
}

impl Load {
    fn rests(&self, now: Instant) -> bool {
        self.rests_until.is_some_and(|until| now < until)
    }
}

impl Loads {
    /// A place at the best of these replicas. `None` while all of them pause or too many requests
    /// run. `model`: the one of many that the request names.
    pub(crate) fn choose(
        &self,
        replicas: &[Replica],
        model: Option<&[u8]>,
        now: Instant,
    ) -> Option<Place> {
        let mut state = lock(&self.state);
        state.replicas.retain(|_, load| load.running > 0 || load.rests(now));
        if state.replicas.values().map(|load| load.running).sum::<usize>() >= REQUESTS_MAX {
            return None;
        }
        let load = |replica: &Replica| state.replicas.get(&replica.address);
        let running = |replica: &Replica| load(replica).map_or(0, |load| load.running);
        let mut awake: Vec<&Replica> = replicas
            .iter()
            .filter(|replica| !load(replica).is_some_and(|load| load.rests(now)))
            .collect();
        let fewest = awake.iter().map(|replica| running(replica)).min()?;
        let most = if model.is_some() { 2 * fewest + LEAD_MAX } else { fewest };
        awake.retain(|replica| running(replica) <= most);
        // The same on every coordinator. If a replica comes or goes, only its own models move.
        let liking = |replica: &&&Replica| {
            let mut hasher = DefaultHasher::new();
            (model, replica.address).hash(&mut hasher);
            hasher.finish()
        };
        let liked = model.and_then(|_| awake.iter().max_by_key(liking));
        let replica = (*liked.unwrap_or(&awake[state.turn % awake.len()])).clone();
        state.turn = state.turn.wrapping_add(1);
        state.replicas.entry(replica.address).or_default().running += 1;
        Some(Place { replica, running: None, loads: self.clone() })
    }
}

/// Counts as one running request of a replica until it is dropped.
pub(crate) struct Place {
    pub(crate) replica: Replica,
    /// Counts it for the scaling of its variant, too.
    pub(crate) running: Option<Running>,
    loads: Loads,
}

impl Place {
    /// The replica gets no new request for this time.
    pub(crate) fn rest(&self, time: Duration) {
        if let Some(load) = lock(&self.loads.state).replicas.get_mut(&self.replica.address) {
            load.rests_until = Some(Instant::now() + time);
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Some(load) = lock(&self.loads.state).replicas.get_mut(&self.replica.address) {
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
    fn the_least_busy_replica_is_next_and_equals_take_turns() {
        let (loads, all) = (Loads::default(), replicas(3));
        let now = Instant::now();
        let choose = || loads.choose(&all, None, now).expect("a place");
        let mut places: Vec<Place> = (0..3).map(|_| choose()).collect();
        let mut ids: Vec<&str> = places.iter().map(|place| place.replica.id.as_str()).collect();
        ids.sort_unstable();
        assert_eq!(ids, ["r0", "r1", "r2"]);
        let free = places.remove(1).replica.id.clone();
        assert_eq!(choose().replica.id, free, "it has the fewest requests");
        drop(places);
        let turns: Vec<String> = (0..6).map(|_| choose().replica.id.clone()).collect();
        assert_eq!(turns[..3], turns[3..]);
        assert!(turns[0] != turns[1] && turns[1] != turns[2] && turns[0] != turns[2]);
    }

    #[test]
    fn a_replica_that_rests_gets_requests_again_later() {
        let (loads, all) = (Loads::default(), replicas(2));
        let now = Instant::now();
        let rested = loads.choose(&all, None, now).expect("a place");
        rested.rest(Duration::from_secs(60));
        let other = loads.choose(&all, None, now).expect("a place");
        assert_ne!(other.replica, rested.replica);
        other.rest(Duration::from_secs(60));
        assert!(loads.choose(&all, None, now).is_none(), "both rest");
        drop((rested, other));
        assert!(loads.choose(&all, None, now + Duration::from_secs(120)).is_some());
    }

    #[test]
    fn a_model_stays_with_its_replica_unless_that_is_gone_or_much_busier() {
        let (loads, all, now) = (Loads::default(), replicas(3), Instant::now());
        let choose =
            |all: &[Replica], model: u8| loads.choose(all, Some(&[model]), now).expect("a place");
        let homes =
            |all: &[Replica]| Vec::from_iter((0..=255).map(|it| choose(all, it).replica.clone()));
        let before = homes(&all);
        assert!(all.iter().all(|one| before.iter().filter(|home| *home == one).count() > 60));
        assert!(before.iter().zip(homes(&all[..2])).all(|(it, next)| *it == next || *it == all[2]));
        let held: Vec<Place> = (0..=LEAD_MAX).map(|_| choose(&all, 0)).collect();
        assert!(held.iter().all(|place| place.replica == before[0]));
        assert_ne!(choose(&all, 0).replica, before[0]);
    }

    #[test]
    fn running_requests_are_limited() {
        let (loads, all) = (Loads::default(), replicas(2));
        let now = Instant::now();
        let places: Vec<Place> =
            (0..REQUESTS_MAX).map(|_| loads.choose(&all, None, now).expect("a place")).collect();
        assert!(loads.choose(&all, None, now).is_none());
        drop(places);
        assert!(loads.choose(&all, None, now).is_some());
    }
}
