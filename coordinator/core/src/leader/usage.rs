//! What the running workloads use, by project and by worker.
//!
//! The leader keeps these sums as it writes each workload, so that a placement need not look at all that run. Those that are
//! about to end do not count.

use std::collections::BTreeMap;

use api::ids::Name;
use api::queue::Quota;
use api::resources::GrantedResources;

use super::index::Workload;
use super::room::{self, Room};
use super::shares::Amount;

/// Workloads of a project that count alike for its quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class {
    priority: i32,
    pub(super) is_preemptible: bool,
}

#[derive(Debug, Default, PartialEq)]
struct Total {
    workloads: u32,
    uses: Amount,
    /// The same if elastic jobs had their fewest ranks.
    least: Amount,
}

#[derive(Debug, PartialEq)]
struct Overtaker {
    project: String,
    class: Class,
    uses: Amount,
    least: Amount,
}

/// The workload of a task, what the task has of its worker, and whether it is small.
type Part = (Name, GrantedResources, bool);

#[derive(Debug, Default, PartialEq)]
pub(super) struct Usage {
    projects: BTreeMap<String, BTreeMap<Class, Total>>,
    /// In the order of the workloads, so that every leader rounds alike.
    workers: BTreeMap<Name, Vec<Part>>,
    /// By the digest of the workload that they have overtaken.
    overtakers: BTreeMap<u64, BTreeMap<Name, Overtaker>>,
}

impl Workload {
    /// Whether it counts.
    pub(super) fn holds(&self) -> bool {
        self.is_placed() && !self.is_ending()
    }

    fn class(&self) -> Class {
        Class { priority: self.priority(), is_preemptible: self.is_preemptible() }
    }

    fn least(&self) -> Amount {
        if self.is_group() { self.needs() } else { self.uses() }
    }
}

/// Changes an entry, and removes it if `change` says that it is empty.
fn update<K: Ord, V: Default>(map: &mut BTreeMap<K, V>, key: K, change: impl Fn(&mut V) -> bool) {
    let mut value = map.remove(&key).unwrap_or_default();
    if !change(&mut value) {
        map.insert(key, value);
    }
}

impl Usage {
    pub(super) fn new<'a>(workloads: impl Iterator<Item = &'a Workload>) -> Self {
        let mut usage = Self::default();
        workloads.for_each(|workload| usage.replace(None, workload));
        usage
    }

    /// Notes a workload. `former`: as it was last noted.
    pub(super) fn replace(&mut self, former: Option<&Workload>, workload: &Workload) {
        if let Some(former) = former.filter(|it| it.holds()) {
            self.remove(former);
        }
        if workload.holds() {
            self.add(workload);
        }
    }

    fn add(&mut self, workload: &Workload) {
        let classes = self.projects.entry(workload.project().to_owned()).or_default();
        let total = classes.entry(workload.class()).or_default();
        let (uses, least) = (workload.uses(), workload.least());
        total.workloads += 1;
        (total.uses, total.least) = (total.uses + uses, total.least + least);
        let (id, asks) = (&workload.id, workload.asks());
        for place in workload.places() {
            let parts = self.workers.entry(place.worker.clone()).or_default();
            let at = parts.partition_point(|(other, ..)| other <= id);
            parts.insert(at, (id.clone(), room::granted(asks, place), asks.is_small));
        }
        for digest in &workload.status.overtook {
            let (project, class) = (workload.project().to_owned(), workload.class());
            let all = self.overtakers.entry(*digest).or_default();
            all.insert(id.clone(), Overtaker { project, class, uses, least });
        }
    }

    fn remove(&mut self, workload: &Workload) {
        update(&mut self.projects, workload.project().to_owned(), |classes| {
            update(classes, workload.class(), |total| {
                total.workloads = total.workloads.saturating_sub(1);
                total.uses = total.uses - workload.uses();
                total.least = total.least - workload.least();
                total.workloads == 0
            });
            classes.is_empty()
        });
        for place in workload.places() {
            update(&mut self.workers, place.worker.clone(), |parts| {
                parts.retain(|(other, ..)| *other != workload.id);
                parts.is_empty()
            });
        }
        for digest in &workload.status.overtook {
            update(&mut self.overtakers, *digest, |all| {
                all.remove(&workload.id);
                all.is_empty()
            });
        }
    }

    /// Takes from the room of a worker what its tasks have.
    pub(super) fn fill(&self, worker: &Name, room: &mut Room) {
        for (_, granted, is_small) in self.workers.get(worker).into_iter().flatten() {
            room.take(granted, *is_small);
        }
    }

    pub(super) fn tasks_on(&self, worker: &Name) -> usize {
        self.workers.get(worker).map_or(0, Vec::len)
    }

    /// The projects that run something.
    pub(super) fn projects(&self) -> impl Iterator<Item = &str> {
        self.projects.keys().map(String::as_str)
    }

    fn classes(&self, project: &str) -> impl Iterator<Item = (&Class, &Total)> {
        self.projects.get(project).into_iter().flatten()
    }

    /// The number of a project's workloads.
    pub(super) fn running(&self, project: &str) -> u32 {
        self.classes(project).map(|(_, total)| total.workloads).sum()
    }

    /// Whether one has a lower priority than this.
    pub(super) fn has_below(&self, priority: i32) -> bool {
        let mut lowest = self.projects.values().filter_map(|classes| classes.keys().next());
        lowest.any(|class| class.priority < priority)
    }

    /// Whether one has started while this one was before it in the queue.
    pub(super) fn is_overtaken(&self, workload: &Workload) -> bool {
        self.overtakers.contains_key(&workload.digest())
    }

    /// What some workloads of a project use.
    pub(super) fn sum(&self, project: &str, counts: impl Fn(Class) -> bool) -> Amount {
        self.classes(project).filter(|(class, _)| counts(**class)).map(|(_, it)| it.uses).sum()
    }

    /// What a workload cannot take from others of its project.
    pub(super) fn kept_from(&self, workload: &Workload, quota: Quota) -> Amount {
        let (project, priority) = (workload.project(), workload.priority());
        // Otherwise one elastic job would fill the quota for as long as it runs.
        let shrinks = !quota.borrows();
        let staying = self.classes(project);
        let staying =
            staying.filter(|(class, _)| !class.is_preemptible || class.priority >= priority);
        let overtakers =
            self.overtakers.get(&workload.digest()).into_iter().flat_map(BTreeMap::values);
        let equal = Class { priority, is_preemptible: true };
        let yielding = overtakers.filter(|it| it.project == project && it.class == equal);
        staying.map(|(_, it)| if shrinks { it.least } else { it.uses }).sum::<Amount>()
            - yielding.map(|it| if shrinks { it.least } else { it.uses }).sum::<Amount>()
    }

    /// If the quota is a limit for the workload: what counts against it.
    pub(super) fn limited(&self, workload: &Workload, quota: Quota) -> Option<Amount> {
        let counts = |class: Class| !quota.borrows() || !class.is_preemptible;
        counts(workload.class()).then(|| self.sum(workload.project(), counts))
    }

    /// How many more tasks the quota allows the workload.
    pub(super) fn allowance(&self, workload: &Workload, quota: Quota) -> u32 {
        self.limited(workload, quota).map_or(u32::MAX, |used| workload.each().fits(quota, used))
    }

    /// The most GPUs that each of so many new tasks may get.
    pub(super) fn gpus_allowed(&self, workload: &Workload, quota: Quota, tasks: u32) -> u32 {
        let limited = self.limited(workload, quota);
        let one_each = Amount::whole(0, tasks);
        limited.map_or(u32::MAX, |used| one_each.fits(quota, used))
    }
}
