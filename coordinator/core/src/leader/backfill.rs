//! What a workload may use while one before it in the queue waits for room. Without quotas, only other hosts than
//! those that the first has named. With quotas:
//!
//! - What the first cannot use, in whatever order the others end: other hosts, or the processors beside its GPUs.
//! - What it does not need before the time at which it has room, if the others run until their time limits.
//!
//! The others may end earlier. So a workload that overtakes by time must be preemptible, and is preempted as soon as the
//! first could start without it.

use std::cell::OnceCell;

use api::ids::Name;

use super::Leader;
use super::asks::Asks;
use super::index::Workload;
use super::room::{self, Room, Rooms, place};
use crate::decision::Millis;

/// Time limits do not count the start of a workload, nor its last checkpoint.
const MARGIN_MS: u64 = 120_000;

/// A workload that is first in the queue for its hosts, and has no room.
pub(super) struct Head<'a> {
    pub(super) workload: &'a Workload,
    asks: &'a Asks,
    /// When it has room at the latest, and what is free beside it then. `None`: too few others have a time limit.
    reservation: OnceCell<Option<(Millis, Rooms)>>,
}

/// How a workload may overtake.
#[derive(Clone, Copy)]
pub(super) enum Stay {
    /// It keeps what it gets.
    ForGood,
    /// It can be preempted, and ends by this time if there is one.
    Until(Option<Millis>),
}

impl Workload {
    /// How it would stay if it started now.
    pub(super) fn stay(&self, now: Millis) -> Stay {
        match self.is_preemptible() {
            true => Stay::Until(self.ends_by(now).map(|end| end.plus(MARGIN_MS))),
            false => Stay::ForGood,
        }
    }
}

impl<'a> Head<'a> {
    pub(super) fn new(workload: &'a Workload) -> Self {
        Self { workload, asks: workload.asks(), reservation: OnceCell::new() }
    }

    /// Whether some host could run both, in the same kind of slots.
    pub(super) fn competes(&self, rooms: &Rooms, asks: &Asks) -> bool {
        let shared = rooms.values().filter(|it| it.is_shared_by(self.asks, asks));
        shared.map(Room::emptied).any(|it| it.fits(self.asks) > 0 && it.fits(asks) > 0)
    }

    /// How many tasks another workload may start on a worker.
    pub(super) fn leaves(
        &self,
        leader: &Leader,
        (worker, room): (&Name, &Room),
        asks: &Asks,
        stay: Stay,
    ) -> u32 {
        let here = room.emptied().fits(self.asks).min(self.workload.tasks().1);
        let unneeded = room.beside(self.asks, here).fits(asks);
        let Stay::Until(end) = stay else { return unneeded };
        match self.reservation.get_or_init(|| self.reserve(leader)) {
            Some((start, _)) if end.is_some_and(|end| end <= *start) => u32::MAX,
            Some((_, then)) => unneeded.max(then.get(worker).map_or(0, |room| room.fits(asks))),
            None => unneeded,
        }
    }

    fn reserve(&self, leader: &Leader) -> Option<(Millis, Rooms)> {
        let running = leader.index.placed().filter(|other| !other.is_ending());
        let mut ends: Vec<(Millis, &Workload)> =
            running.filter_map(|other| Some((other.ends_by(leader.now)?, other))).collect();
        ends.sort_by_key(|(end, _)| *end);
        let (mut rooms, needs) = (leader.rooms_soon(), self.workload.tasks().0);
        let fits = |_: &Name, room: &Room| room.fits(self.asks);
        let mut free = room::total(&rooms, &fits);
        let (mut start, mut ends) = (leader.now, ends.into_iter());
        while free < needs {
            let (end, other) = ends.next()?;
            (start, free) = (end, room::shift(&mut rooms, other, Room::give, &fits, free));
        }
        let mut gang = place(&room::fits(&rooms, self.asks), needs)?;
        room::assign(&mut rooms, &mut gang, self.asks);
        Some((start, rooms))
    }
}
