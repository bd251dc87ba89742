//! Spares: processes beside a running gang that have read the data and built the model. One of them can take
//! a lost rank's place at once, and a gang can grow without waiting for a start.
//!
//! Only their number is recorded: a new leader does not know them, lets them be killed and starts its own.

use std::collections::BTreeSet;

use api::fingerprint::{Change, change};
use api::ids::{Name, Rank, TaskId};
use api::protocol::session::{Assignment, ExitCause};
use api::records::Placement;

use super::Leader;
use super::gang::Spare;
use super::index::Job;
use super::regroup::lowest_free;
use super::room;
use super::starting::other_fingerprint;
use super::workers::Worker;
use crate::draft::Draft;
use crate::text::clip;

impl Leader {
    /// Starts as many spares as the gang lacks ranks, and those that the job wants beside it, on free slots that
    /// no other workload waits for. Ends those that are too many. Once it has written something, nothing more
    /// may be decided about the job.
    pub(super) fn tend_spares(&mut self, draft: &mut Draft, job: Job<'_>, lacks: usize) {
        let now = self.now;
        let asked = job.recovery().spares as usize;
        let wanted = match asked == 0 || self.has_queue() {
            true => lacks,
            false => (lacks + asked).min(lacks.max(self.allowance(&job) as usize)),
        };
        // Most gangs need none: then the free slots of all workers are not calculated.
        if wanted == 0 && self.gangs.get(&job.id).is_none_or(|gang| gang.spares.is_empty()) {
            return;
        }
        let mut free = self.free_for(job);
        let usable = self.spares(&job.id);
        let Some(gang) = self.gangs.get_mut(&job.id) else { return };
        gang.spares.retain(|spare| usable.iter().any(|other| other.task == spare.task));
        // The newest go first: they have made the least progress.
        gang.spares.truncate(wanted);
        free.retain(|worker, _| gang.excluded.allows(worker, now));
        let slow = gang.replacing.and_then(|slow| {
            let place = job.gang().iter().find(|place| place.rank == slow)?;
            // Its host may be as slow for another process. Where there is no other host, it is tried.
            let is_other = |(name, host): (&Name, &Worker)| *name != place.worker && !host.is_lost;
            self.workers.iter().any(is_other).then_some(&place.worker)
        });
        free.retain(|worker, _| Some(worker) != slow);
        let gone: BTreeSet<Rank> = gang.gone().collect();
        let former = gang.spares.len();
        for number in 0..wanted.saturating_sub(former) as u32 {
            let roomy = free.iter_mut().filter(|(_, slots)| **slots > 0);
            let Some((worker, slots)) = roomy.max_by_key(|(_, slots)| **slots) else { break };
            *slots -= 1;
            let members = job.gang().iter().filter(|place| !gone.contains(&place.rank));
            let members = members.map(|place| (&place.worker, place.local_rank));
            let spares = gang.spares.iter().map(|spare| (&spare.worker, spare.local_rank));
            let here = members.chain(spares).filter(|(other, _)| *other == worker);
            let local_rank = lowest_free(&here.map(|(_, local_rank)| local_rank).collect());
            // Above every rank of the gang, so that no two tasks have the same name. Readers of logs expect no gap.
            let first = if job.is_program() { job.status.ranks_most } else { job.tasks().1 };
            let rank = first + job.status.spares_started + number;
            let (workload, generation) = (job.id.clone(), job.generation());
            let task = TaskId { workload, generation, rank: Rank(rank) };
            let worker = worker.clone();
            gang.spares.push(Spare { task, worker, local_rank, is_ready: false, error: None });
        }
        let new = gang.spares[former..].to_vec();
        if new.is_empty() {
            return;
        }
        // Recorded, because messages of a former leader's spares may still arrive.
        self.change(draft, &job, |status| {
            status.spares_started = status.spares_started.saturating_add(new.len() as u32);
            status.spares_most = status.spares_most.max(status.spares_started);
        });
        for spare in new {
            self.start_spare(draft, job, spare);
        }
    }

    fn start_spare(&mut self, draft: &mut Draft, job: Job<'_>, spare: Spare) {
        let mut place = [Placement::new(spare.task.rank, spare.worker, spare.local_rank)];
        room::assign(&mut self.rooms(), &mut place, job.asks());
        let [place] = place;
        let Some(mut assignment) = self.assignment(&job, &place) else { return };
        let here = place.local_rank + 1;
        match &mut assignment {
            Assignment::Train(it) => {
                (it.local_world_size, it.restore, it.spare) = (here, None, true)
            }
            Assignment::Command(it) => {
                (it.local_world_size, it.restore, it.spare) = (here, None, true);
                if it.spec.resources.gpus == 1 {
                    // A program selects its GPU by its local rank.
                    let tasks =
                        self.workers.get(&place.worker).into_iter().flat_map(|it| &it.tasks);
                    let others = tasks.filter(|(task, _)| task.workload == job.id);
                    let others = others.flat_map(|(_, task)| &task.granted.gpus);
                    let before = others.take(place.local_rank as usize);
                    it.local_gpus = before.chain(&place.gpus).copied().collect();
                }
            }
            Assignment::Serve(_) => return,
        }
        let granted = room::granted(job.asks(), &place);
        self.start_task(draft, spare.task, &place.worker, granted, assignment);
    }

    /// A spare is ready.
    pub(super) fn spare_ready(
        &mut self,
        draft: &mut Draft,
        worker: &Name,
        task: &TaskId,
        fingerprint: String,
    ) {
        self.workers.spare_ready(worker, task, fingerprint.clone());
        let Some(workload) = self.index.get(&task.workload).cloned() else { return };
        let Some(job) = workload.job() else { return };
        let is_strict = job.is_strict();
        let differs = |former: &&String| change(former, &fingerprint) == Change::Other;
        let expected = job.status.fingerprint.as_ref().filter(|_| is_strict).filter(differs);
        if let Some(expected) = expected {
            self.exclude(draft, &job.id, worker, &other_fingerprint(&fingerprint, expected));
        }
        let Some(gang) = self.gangs.get_mut(&job.id) else { return };
        match expected {
            // It is killed, because it is no longer needed.
            Some(_) => gang.spares.retain(|spare| spare.task != *task),
            None => {
                let spare = gang.spares.iter_mut().find(|spare| spare.task == *task);
                spare.into_iter().for_each(|spare| spare.is_ready = true);
            }
        }
    }

    /// A spare reports an error. It ends right after.
    pub(super) fn spare_failed(&mut self, task: &TaskId, message: &str) {
        let spares = self.gangs.get_mut(&task.workload).into_iter().flat_map(|g| &mut g.spares);
        for spare in spares.filter(|spare| spare.task == *task) {
            spare.error = Some(clip(message));
        }
    }

    /// A task has ended that may have been a spare. Its worker is not used for a while, because another spare
    /// would probably end in the same way there.
    pub(super) fn spare_ended(&mut self, draft: &mut Draft, task: &TaskId, cause: &ExitCause) {
        let Some(gang) = self.gangs.get_mut(&task.workload) else { return };
        let Some(index) = gang.spares.iter().position(|spare| spare.task == *task) else { return };
        let spare = gang.spares.remove(index);
        if matches!(cause, ExitCause::WorkerLost { .. } | ExitCause::Killed { .. }) {
            return;
        }
        let wait = gang.excluded.failed(&spare.worker, self.now) / 1000;
        let what = spare.error.unwrap_or_else(|| cause.to_string());
        let text = format!(
            "a spare process on `{}` failed: {what}; no other is started there for {wait} s",
            spare.worker
        );
        draft.note(&task.workload, gang.generation, None, text);
    }

    /// Whether workloads wait for slots: then running gangs take no more. A workload that could not run even if
    /// all slots except those of endpoints were free does not count, nor one that waits for a quota or a budget.
    pub(super) fn has_queue(&self) -> bool {
        let open = self.index.queues().filter(|(project, _)| !self.scheduler.is_barred(project));
        open.flat_map(|(_, queue)| queue)
            .any(|workload| workload.tasks().0 <= self.fit_beside_endpoints(workload.asks()))
    }
}
