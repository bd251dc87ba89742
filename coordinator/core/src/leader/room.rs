//! The free slots, processors, memory and GPUs of workers, what a task takes of them, and where a gang fits.

use std::collections::BTreeMap;
use std::sync::Arc;

use api::ids::{Name, Rank, TaskId};
use api::protocol::tenant::{Isolation, WORKER_LABEL};
use api::queue::Hosts;
use api::records::Placement;
use api::resources::{GrantedResources, HostResources, InstanceSize};

use super::Leader;
use super::asks::Asks;
use super::index::Workload;
use super::workers::Worker;
use crate::text::count;

/// What is free on one worker. Resources that the worker did not report are unlimited.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Room {
    slots: u32,
    cpus: f64,
    memory: u64,
    /// In the order of their ids.
    gpus: Vec<u32>,
    all_slots: u32,
    /// The small replicas and apps on it. While a model changes, there can be more than endpoint slots; these take other slots.
    small: u32,
    host: Arc<HostResources>,
    /// Absent: it serves all projects.
    restriction: Option<Arc<Isolation>>,
    level: u32,
}

pub(super) type Rooms = BTreeMap<Name, Room>;

/// How many tasks of some workload a worker may get.
pub(super) type Fits<'a> = &'a dyn Fn(&Name, &Room) -> u32;

impl Room {
    fn of(slots: u32, host: &Arc<HostResources>) -> Self {
        let mut gpus: Vec<u32> = host.gpus.iter().map(|gpu| gpu.id).collect();
        gpus.sort_unstable();
        Self {
            slots,
            cpus: if host.cpus == 0 { f64::INFINITY } else { f64::from(host.cpus) },
            memory: if host.memory.0 == 0 { u64::MAX } else { host.memory.0 },
            gpus,
            all_slots: slots,
            small: 0,
            host: Arc::clone(host),
            restriction: None,
            level: 0,
        }
    }

    /// Whether two tasks would take the same kind of slots here.
    pub(super) fn is_shared_by(&self, one: &Asks, other: &Asks) -> bool {
        self.host.endpoint_slots == 0 || one.is_small == other.is_small
    }

    /// What would be free without any task.
    pub(super) fn emptied(&self) -> Self {
        Self {
            restriction: self.restriction.clone(),
            level: self.level,
            ..Self::of(self.all_slots, &self.host)
        }
    }

    /// How many tasks fit that need this.
    pub(super) fn fits(&self, asked: &Asks) -> u32 {
        let mut fits = match asked.is_small && self.host.endpoint_slots > 0 {
            true => self.host.endpoint_slots.saturating_sub(self.small),
            false => self.slots,
        };
        let restricted = self.restriction.as_ref().zip(asked.project.as_ref());
        let is_closed = restricted.is_some_and(|(it, project)| !it.serves(project));
        if fits == 0 || is_closed || asked.level > self.level || !asked.hosts.allows(&self.host) {
            return 0;
        }
        let is_this_worker = |name: &Name| {
            self.host.labels.get(WORKER_LABEL).is_some_and(|own| own == name.as_str())
        };
        if asked.excluded.iter().any(is_this_worker) {
            return 0;
        }
        if let Some(cpus) = asked.cpus {
            fits = fits.min((self.cpus / cpus) as u32);
        }
        if let Some(memory) = asked.memory {
            fits = fits.min(u32::try_from(self.memory / memory.0.max(1)).unwrap_or(u32::MAX));
        }
        match asked.gpus {
            0 => fits,
            gpus => fits.min(self.gpus(&asked.hosts).count() as u32 / gpus),
        }
    }

    /// For how many instances it has the processors and the memory. Instances do not reserve these.
    pub(super) fn holds(&self, size: &InstanceSize) -> u32 {
        let (cpus, memory) = (Some(f64::from(size.cpus.get())), Some(size.memory_needed()));
        self.fits(&Asks { cpus, memory, ..Asks::default() })
    }

    /// Its free GPUs of the right kind.
    pub(super) fn gpus(&self, hosts: &Hosts) -> impl Iterator<Item = u32> {
        self.gpus.iter().copied().filter(move |id| self.is_of_kind(*id, hosts))
    }

    pub(super) fn is_of_kind(&self, id: u32, hosts: &Hosts) -> bool {
        hosts.gpu_kind.is_none()
            || self.host.gpus.iter().any(|gpu| gpu.id == id && hosts.allows_gpu(gpu))
    }

    /// What stays free if so many tasks get their part, and all the GPUs that they could use.
    pub(super) fn beside(&self, asked: &Asks, tasks: u32) -> Self {
        let gpus = self.gpus(&asked.hosts).filter(|_| asked.gpus > 0).collect();
        let granted = GrantedResources { cpus: asked.cpus, memory: asked.memory, gpus };
        let mut room = self.clone();
        (0..tasks).for_each(|_| room.take(&granted, asked.is_small));
        room
    }

    pub(super) fn take(&mut self, granted: &GrantedResources, is_small: bool) {
        if !is_small || self.small >= self.host.endpoint_slots {
            self.slots = self.slots.saturating_sub(1);
        }
        self.small += u32::from(is_small);
        self.cpus = (self.cpus - granted.cpus.unwrap_or(0.0)).max(0.0);
        self.memory = self.memory.saturating_sub(granted.memory.map_or(0, |memory| memory.0));
        self.gpus.retain(|id| !granted.gpus.contains(id));
    }

    pub(super) fn give(&mut self, granted: &GrantedResources, is_small: bool) {
        self.small = self.small.saturating_sub(u32::from(is_small));
        if !is_small || self.small >= self.host.endpoint_slots {
            self.slots = self.slots.saturating_add(1).min(self.all_slots);
        }
        self.cpus += granted.cpus.unwrap_or(0.0);
        self.memory = self.memory.saturating_add(granted.memory.map_or(0, |memory| memory.0));
        self.gpus.extend(&granted.gpus);
        self.gpus.sort_unstable();
        self.gpus.dedup();
    }
}

/// What a task gets on its worker.
pub(super) fn granted(asked: &Asks, place: &Placement) -> GrantedResources {
    GrantedResources { cpus: asked.cpus, memory: asked.memory, gpus: place.gpus.clone() }
}

/// What each slot must have, such as " with 1 GPU".
pub(super) fn describe(asked: &Asks) -> String {
    let cpus = asked.cpus.map(|cpus| format!("{cpus} processors"));
    let memory = asked.memory.map(|memory| memory.to_string());
    let gpus = (asked.gpus > 0).then(|| count(asked.gpus as usize, "GPU"));
    let parts: Vec<String> = [cpus, memory, gpus].into_iter().flatten().collect();
    let with = (!parts.is_empty()).then(|| format!(" with {}", parts.join(" and ")));
    let on = (!asked.hosts.is_any()).then(|| format!(" on hosts with {}", asked.hosts));
    with.into_iter().chain(on).collect()
}

/// How many tasks that need this fit on each worker.
pub(super) fn fits(rooms: &Rooms, asked: &Asks) -> BTreeMap<Name, u32> {
    rooms.iter().map(|(name, room)| (name.clone(), room.fits(asked))).collect()
}

/// How many tasks all workers may get together.
pub(super) fn total(rooms: &Rooms, fits: Fits<'_>) -> u32 {
    rooms.iter().map(|(name, room)| fits(name, room)).fold(0, u32::saturating_add)
}

/// Gives back or takes what the tasks of a workload have. Returns what [`total`] is then, if it was `total` before.
pub(super) fn shift(
    rooms: &mut Rooms,
    workload: &Workload,
    change: fn(&mut Room, &GrantedResources, bool),
    fits: Fits<'_>,
    mut total: u32,
) -> u32 {
    let asks = workload.asks();
    for place in workload.places() {
        if let Some(room) = rooms.get_mut(&place.worker) {
            total = total.saturating_sub(fits(&place.worker, room));
            change(room, &granted(asks, place), asks.is_small);
            total = total.saturating_add(fits(&place.worker, room));
        }
    }
    total
}

/// The places at which a gang comes closest to its instance type, and the number of GPUs of each process. `None`: it does
/// not fit. `free`: how many processes each worker may get.
///
/// GPUs count first, then processors and memory. All processes get the same number of GPUs, because they could not work
/// together otherwise.
pub(super) fn closest(
    rooms: &Rooms,
    free: &dyn Fn(&Asks) -> BTreeMap<Name, u32>,
    asked: &Asks,
    size: &InstanceSize,
    ranks: u32,
) -> Option<(Vec<Placement>, u32)> {
    let most = rooms.values().map(|room| room.gpus.len() as u32).max()?.min(size.gpus);
    (asked.gpus..=most).rev().find_map(|gpus| {
        let any = free(&Asks { gpus, ..asked.clone() });
        let large = any.iter().map(|(name, any)| (name.clone(), rooms[name].holds(size).min(*any)));
        let gang = place(&large.collect(), ranks).or_else(|| place(&any, ranks))?;
        Some((gang, gpus))
    })
}

/// Assigns GPUs to new processes: the lowest free ones of their hosts.
pub(super) fn assign(rooms: &mut Rooms, gang: &mut [Placement], asked: &Asks) {
    for place in gang.iter_mut().filter(|place| place.started_as.is_none()) {
        if let Some(room) = rooms.get_mut(&place.worker) {
            place.gpus = room.gpus(&asked.hosts).take(asked.gpus as usize).collect();
            room.take(&granted(asked, place), asked.is_small);
        }
    }
}

impl Leader {
    /// What a worker has without any task.
    pub(super) fn room_of(&self, worker: &Worker) -> Room {
        let restriction = self.restriction(worker).cloned().map(Arc::new);
        Room { restriction, level: worker.level, ..Room::of(worker.slots, &worker.resources) }
    }

    /// Whether a workload takes endpoint slots, on whichever worker it runs.
    pub(super) fn takes_endpoint_slots(&self, workload: &Workload) -> bool {
        workload.asks().is_small && self.all_have_endpoint_slots()
    }

    fn all_have_endpoint_slots(&self) -> bool {
        !self.workers.is_empty() && self.workers.values().all(|it| it.resources.endpoint_slots > 0)
    }

    /// "2 slots with 1 GPU", or "1 endpoint slot".
    pub(super) fn slots_for(&self, workload: &Workload, tasks: u32) -> String {
        let slot = if self.takes_endpoint_slots(workload) { "endpoint slot" } else { "slot" };
        count(tasks as usize, slot) + &describe(workload.asks())
    }

    /// Whether the tasks of a workload use the endpoint slots of this worker.
    pub(super) fn has_endpoint_slot(&self, worker: &Worker, workload: &Name) -> bool {
        worker.resources.endpoint_slots > 0
            && self.index.get(workload).is_some_and(|workload| workload.asks().is_small)
    }

    /// What is free on every worker that accepts tasks. Tasks that still run, and those that are placed but not
    /// started, take their part.
    pub(super) fn rooms(&self) -> Rooms {
        let taking = self.workers.iter().filter(|(_, worker)| worker.takes_tasks());
        let mut rooms: Rooms = taking
            .map(|(name, worker)| {
                let mut room = self.room_of(worker);
                for (id, task) in &worker.tasks {
                    room.take(&task.granted, self.has_endpoint_slot(worker, &id.workload));
                }
                (name.clone(), room)
            })
            .collect();
        for (workload, place) in self.unstarted() {
            if let Some(room) = rooms.get_mut(&place.worker) {
                let asks = workload.asks();
                room.take(&granted(asks, place), asks.is_small);
            }
        }
        rooms
    }

    /// What is free when the workloads that are ending have ended, and the spares.
    pub(super) fn rooms_soon(&self) -> Rooms {
        let taking = self.workers.iter().filter(|(_, worker)| worker.takes_tasks());
        let filled = taking.map(|(name, worker)| {
            let mut room = self.room_of(worker);
            self.scheduler.usage().fill(name, &mut room);
            (name.clone(), room)
        });
        filled.collect()
    }

    /// Whether the other workloads on the worker of a place leave room for all places that this one has there.
    pub(super) fn is_still_free(&self, workload: &Workload, place: &Placement) -> bool {
        let Some(worker) = self.workers.get(&place.worker) else { return false };
        let (mut room, asks) = (self.room_of(worker), workload.asks());
        for (id, task) in worker.tasks.iter().filter(|(id, _)| id.workload != workload.id) {
            room.take(&task.granted, self.has_endpoint_slot(worker, &id.workload));
        }
        let here = workload.places().filter(|it| it.worker == place.worker);
        room.fits(asks) as usize >= here.count()
            && place.gpus.iter().all(|gpu| room.gpus.contains(gpu))
    }

    /// Whether [`Self::rooms_soon`] can have a free slot. This takes much less time than they do.
    pub(super) fn may_have_room_soon(&self) -> bool {
        self.workers.iter().any(|(name, worker)| {
            worker.resources.endpoint_slots > 0
                || self.scheduler.usage().tasks_on(name) < worker.slots as usize
        })
    }

    /// How many tasks that need this would fit on all workers if they were empty.
    pub(super) fn fit_in_all(&self, asked: &Asks) -> u32 {
        self.expected().map(|worker| self.room_of(worker).fits(asked)).sum()
    }

    /// The same in [`Self::rooms_beside_endpoints`].
    pub(super) fn fit_beside_endpoints(&self, asked: &Asks) -> u32 {
        self.rooms_beside_endpoints().map(|room| room.fits(asked)).sum()
    }

    /// What is free beside the endpoints, which do not end by themselves, and the apps in endpoint slots.
    pub(super) fn rooms_beside_endpoints(&self) -> impl Iterator<Item = Room> {
        self.rooms_beside_endpoints_of(self.expected())
    }

    /// The resources that endpoints and apps leave free on each of `workers`.
    pub(super) fn rooms_beside_endpoints_of<'a>(
        &'a self,
        workers: impl Iterator<Item = &'a Worker>,
    ) -> impl Iterator<Item = Room> {
        let has_slots = self.all_have_endpoint_slots();
        let stays = move |task: &TaskId| {
            self.index.is_endpoint(&task.workload)
                || has_slots && self.index.get(&task.workload).is_some_and(|it| it.asks().is_small)
        };
        let room = move |worker: &Worker| {
            let mut room = self.room_of(worker);
            for (id, task) in worker.tasks.iter().filter(|(id, _)| stays(id)) {
                room.take(&task.granted, self.has_endpoint_slot(worker, &id.workload));
            }
            room
        };
        workers.map(room)
    }

    /// Workers that are disconnected or being checked count: they are expected back soon.
    fn expected(&self) -> impl Iterator<Item = &Worker> {
        self.workers.values().filter(|it| !it.is_lost && !it.is_leaving && !it.health.has_failed())
    }
}

/// Places `ranks` on workers with free slots; `None`: they do not all fit.
///
/// If one worker has room for all, the one with the fewest free slots is chosen, so that large gaps stay.
/// Otherwise as few workers as possible are used. Ranks are numbered worker by worker, in the order of their
/// names, so that the reduction tree sums within a host first.
pub(super) fn place(free: &BTreeMap<Name, u32>, ranks: u32) -> Option<Vec<Placement>> {
    let fits_alone = free.iter().filter(|(_, slots)| **slots >= ranks).min_by_key(|(_, s)| **s);
    let mut chosen: Vec<(&Name, u32)> = Vec::new();
    if let Some((name, _)) = fits_alone {
        chosen.push((name, ranks));
    } else {
        let mut emptiest: Vec<_> = free.iter().filter(|(_, slots)| **slots > 0).collect();
        emptiest.sort_by_key(|(_, slots)| std::cmp::Reverse(**slots));
        let mut missing = ranks;
        for (name, slots) in emptiest {
            let taken = missing.min(*slots);
            chosen.push((name, taken));
            missing -= taken;
            if missing == 0 {
                break;
            }
        }
        if missing > 0 {
            return None;
        }
    }
    chosen.sort();
    let workers = chosen.into_iter().flat_map(|(name, n)| std::iter::repeat_n(name, n as usize));
    let mut gang: Vec<Placement> = Vec::new();
    for (worker, rank) in workers.zip(0..) {
        let before = gang.last().filter(|last| last.worker == *worker);
        let local_rank = before.map_or(0, |last| last.local_rank + 1);
        let (rank, worker) = (Rank(rank), worker.clone());
        gang.push(Placement::new(rank, worker, local_rank));
    }
    Some(gang)
}

#[cfg(test)]
mod tests {
    use api::resources::GpuList;
    use api::units::ByteSize;

    use super::*;

    #[test]
    fn every_task_gets_gpus_of_its_own_until_there_are_none() {
        let host =
            HostResources { cpus: 8, gpus: GpuList::Count(2).gpus(), ..HostResources::default() };
        let name: Name = "w1".parse().expect("a name");
        let mut room = Room::of(8, &host.into());
        let asked = |gpus| Asks { gpus, ..Asks::default() };
        assert_eq!((room.fits(&asked(0)), room.fits(&asked(1)), room.fits(&asked(2))), (8, 2, 1));
        let place = Placement::new(Rank(0), name.clone(), 0);
        let mut gang = vec![place.clone(), place];
        assign(&mut BTreeMap::from([(name, room.clone())]), &mut gang, &asked(1));
        assert_eq!([&gang[0].gpus, &gang[1].gpus], [&[0], &[1]]);
        room.take(&granted(&asked(1), &gang[0]), false);
        assert_eq!((room.fits(&asked(1)), room.slots), (1, 7));
    }

    #[test]
    fn small_replicas_have_slots_of_their_own_only_where_a_worker_says_so() {
        let (small, nothing) =
            (Asks { is_small: true, ..Asks::default() }, GrantedResources::default());
        let free = |room: &Room| (room.fits(&Asks::default()), room.fits(&small));
        let host = HostResources { endpoint_slots: 2, ..HostResources::default() };
        let mut room = Room::of(1, &host.into());
        assert_eq!(free(&room.beside(&Asks::default(), 1)), (0, 2));
        // The third one shares a slot while a model changes. The worker would refuse a job then.
        for expected in [(1, 1), (1, 0), (0, 0)] {
            room.take(&nothing, true);
            assert_eq!(free(&room), expected);
        }
        for expected in [(1, 0), (1, 1), (1, 2)] {
            room.give(&nothing, true);
            assert_eq!(free(&room), expected);
        }
        assert_eq!(free(&Room::of(2, &Arc::default()).beside(&small, 1)), (1, 1));
    }

    #[test]
    fn memory_and_processors_run_out() {
        let host = HostResources { cpus: 4, memory: ByteSize(8 << 30), ..HostResources::default() };
        let room = Room::of(16, &host.into());
        let asked = Asks { cpus: Some(1.5), ..Asks::default() };
        assert_eq!(room.fits(&asked), 2);
        let memory = Some(ByteSize(3 << 30));
        assert_eq!(room.fits(&Asks { memory, ..Asks::default() }), 2);
        // A worker of an earlier version says nothing of itself.
        assert_eq!(Room::of(16, &Arc::default()).fits(&asked), 16);
    }

    /// "w1:2 w2:1": two ranks on `w1`, then one on `w2`.
    fn placed(free: &[(&str, u32)], ranks: u32) -> Option<String> {
        let free = free.iter().map(|(name, slots)| (name.parse().expect("a name"), *slots));
        let gang = place(&free.collect(), ranks)?;
        assert!(gang.iter().zip(0..).all(|(place, rank)| place.rank == Rank(rank)));
        let on_one = gang.chunk_by(|place, next| place.worker == next.worker);
        let parts: Vec<String> =
            on_one.map(|places| format!("{}:{}", places[0].worker, places.len())).collect();
        Some(parts.join(" "))
    }

    #[test]
    fn a_gang_is_placed_whole_on_few_workers_and_numbered_host_by_host() {
        type Case = (&'static [(&'static str, u32)], u32, Option<&'static str>);
        let cases: [Case; 7] = [
            (&[], 1, None),
            (&[("w1", 1), ("w2", 1)], 3, None),
            (&[("w1", 2), ("w2", 1)], 1, Some("w2:1")),
            (&[("w1", 2), ("w2", 2)], 2, Some("w1:2")),
            (&[("w1", 1), ("w2", 3)], 4, Some("w1:1 w2:3")),
            (&[("w1", 1), ("w2", 1), ("w3", 2)], 3, Some("w1:1 w3:2")),
            (&[("w1", 0), ("w2", 1), ("w3", 1)], 2, Some("w2:1 w3:1")),
        ];
        for (free, ranks, expected) in cases {
            assert_eq!(placed(free, ranks).as_deref(), expected, "{ranks} ranks on {free:?}");
        }
    }
}
