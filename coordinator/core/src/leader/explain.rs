//! Why each workload waits. Only the reasons of the first ones are recorded, because there may be thousands.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use api::queue::{Cause, QueueView, Share, Waiting};
use api::records::KIND_REPLICAS;
use api::resources::TaskResources;
use api::spec::limit::Limit;

use super::Leader;
use super::asks::Asks;
use super::cycle::{Cycle, Step};
use super::index::Workload;
use super::preempt::called;
use super::queue::{Capacity, Entry};
use super::shares::over_quota;
use super::wait::used_ms;
use crate::decision::Millis;

impl Leader {
    /// The queue, and what the projects use.
    pub fn queue(&self, now: Millis) -> QueueView {
        let usage = self.usage_for_queue();
        // Many pages of the console ask, and mostly nothing waits.
        let mut cycle = LazyCell::new(|| Cycle::new(self, usage));
        let mut waiting = Vec::new();
        let mut add = |workload: &Workload, tasks, (cause, reason): (Cause, String)| {
            let Asks { cpus, memory, gpus, hosts, .. } = workload.asks().clone();
            waiting.push(Waiting {
                position: waiting.len() as u32 + 1,
                id: workload.id.clone(),
                name: workload.name.clone(),
                kind: workload.spec.kind().to_owned(),
                project: workload.project().to_owned(),
                user: workload.owner.clone(),
                priority: workload.priority(),
                waited_ms: used_ms(Limit::Queued, &workload.status, now),
                tasks,
                each: TaskResources { cpus, memory, gpus },
                hosts,
                cause,
                reason,
            });
        };
        for entry in self.ordered_queue(usage, &mut Capacity::default(), usize::MAX, now) {
            let why = self.why(&mut cycle, &entry, now);
            add(entry.workload, entry.workload.tasks().0, why);
        }
        let served = self.index.active().filter(|it| it.spec.kind() == KIND_REPLICAS);
        for endpoint in served.filter(|it| !it.is_ending()) {
            let missing = endpoint.tasks().1.saturating_sub(endpoint.gang().len() as u32);
            if missing > 0 {
                add(endpoint, missing, self.why_no_replica(&cycle, endpoint, missing));
            }
        }
        QueueView { projects: self.shares(&waiting), waiting }
    }

    fn why<'a>(&self, cycle: &mut Cycle<'a>, entry: &Entry<'a>, now: Millis) -> (Cause, String) {
        let workload = entry.workload;
        if entry.is_barred() {
            let (cause, text) = entry.bar(self);
            let first = entry.behind.map(|first| format!("; `{}` is before it", first.name));
            return (cause, text + &first.unwrap_or_default());
        }
        let waits = match cycle.step(entry, now) {
            Step::Start(..) => return (Cause::Soon, "it is about to start".into()),
            Step::Preempt(_) => return (Cause::Soon, "others are being preempted for it".into()),
            Step::Wait(waits) => Some(waits),
            Step::Behind => self.is_unready(workload, now).or_else(|| {
                let is_large = cycle.rooms.is_empty() || !cycle.capacity.could_run(self, workload);
                is_large.then(|| cycle.is_out_of_reach(workload, now)).flatten()
            }),
        };
        let behind = || {
            let first = cycle.before(workload).map(|first| called(first, workload));
            let first = first.unwrap_or_else(|| "another workload".into());
            (Cause::Capacity, format!("{}; {first} is first in line", self.what_it_needs(workload)))
        };
        waits.map_or_else(behind, |waits| (waits.cause, waits.text))
    }

    fn why_no_replica(
        &self,
        cycle: &Cycle<'_>,
        endpoint: &Workload,
        missing: u32,
    ) -> (Cause, String) {
        let asks = endpoint.asks();
        let has_room = cycle.rooms.values().any(|room| room.fits(asks) > 0);
        // While some may start and have no room, more workers would help.
        if self.allowance(endpoint) < if has_room { missing } else { 1 } {
            (Cause::Quota, over_quota(endpoint, self.scheduler.quota(endpoint.project())))
        } else if has_room {
            (Cause::Soon, "its replicas start one after another".into())
        } else {
            (
                Cause::Capacity,
                format!("needs {} for more replicas", self.slots_for(endpoint, missing)),
            )
        }
    }

    fn shares(&self, waiting: &[Waiting]) -> Vec<Share> {
        let usage = self.scheduler.usage();
        let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
        let known = self.scheduler.projects_with_terms().chain(usage.projects());
        counts.extend(known.map(|project| (project, 0)));
        waiting.iter().for_each(|it| *counts.entry(&it.project).or_default() += 1);
        let share = |(project, waiting): (&str, u32)| {
            let used = usage.sum(project, |_| true);
            Share {
                project: project.to_owned(),
                quota: self.scheduler.quota(project),
                cpus: used.cores(),
                gpus: used.gpus,
                running: usage.running(project),
                waiting,
            }
        };
        counts.into_iter().map(share).collect()
    }
}
