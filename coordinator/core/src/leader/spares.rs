//! Manages spares: standby processes that have already read the data and built the model. A spare
//! can replace a lost rank at once, and lets a gang (the ranks of a job) grow without waiting for a
//! process to start. Replica groups get whole groups of spares, and commands that restart as a
//! whole get standbys (`standby.rs`).
//!
//! Only the number of started spares is persisted. A new leader does not know the existing spare
//! processes, so it kills them and starts new ones.

use std::collections::{BTreeMap, BTreeSet};

use api::fingerprint::{FingerprintChange, compare};
use api::ids::{Name, Rank, TaskId};
use api::protocol::session::{Assignment, ExitCause};
use api::records::Placement;

use super::Leader;
use super::free_resources::{self, lowest_unused};
use super::gang::SpareProcess;
use super::index::Workload;
use super::replica_groups::{set_group_variables, take_group_slots};
use super::starting::describe_fingerprint_mismatch;
use super::workers::Worker;
use crate::draft::DecisionBuilder;
use crate::text::truncate_for_record;

impl Leader {
    /// Starts one spare per missing rank, plus the job's configured spares, on free slots that no
    /// other workload is waiting for. Drops surplus spares.
    ///
    /// If this adds a write to `draft` (the pending decision), `job` is outdated, and the caller
    /// must make no further decision about it.
    pub(super) fn reconcile_spares(
        &mut self,
        draft: &mut DecisionBuilder,
        job: &Workload,
        missing_ranks: usize,
    ) {
        let now = self.now;
        let configured_spares = job.recovery().spares as usize;
        let target_count = match configured_spares == 0 || self.has_waiting_workloads() {
            true => missing_ranks,
            false => (missing_ranks + configured_spares)
                .min(missing_ranks.max(self.task_allowance(job) as usize)),
        };
        let target_count = job.round_down_to_groups(target_count);

        // Most gangs need no spares, so avoid computing the free slots of all workers.
        if target_count == 0 && self.gangs.get(&job.id).is_none_or(|gang| gang.spares.is_empty()) {
            return;
        }

        let mut free_slots = self.free_slots_per_worker(job);
        let live_spares = self.usable_spares(&job.id);
        let Some(gang) = self.gangs.get_mut(&job.id) else { return };
        gang.spares.retain(|spare| live_spares.iter().any(|other| other.task == spare.task));
        // Drop the newest spares first, because they have made the least progress.
        gang.spares.truncate(target_count);

        free_slots.retain(|worker, _| gang.excluded_workers.allows(worker, now));
        let slow_worker = gang.straggler_to_replace.and_then(|slow_rank| {
            let placement = job.gang().iter().find(|placement| placement.rank == slow_rank)?;
            // Avoid the slow rank's host, which may be just as slow for a spare, unless it is the
            // only host.
            let is_other_worker =
                |(name, host): (&Name, &Worker)| *name != placement.worker && !host.is_lost;
            self.workers.iter().any(is_other_worker).then_some(&placement.worker)
        });
        free_slots.retain(|worker, _| Some(worker) != slow_worker);

        let missing_count = target_count.saturating_sub(gang.spares.len());
        let mut new_spares: Vec<SpareProcess> = Vec::new();
        while new_spares.len() < missing_count
            && let Some(workers) = self.take_spare_slots(job, &mut free_slots)
        {
            let group = self.add_spares(job, workers, new_spares.len() as u32);
            new_spares.extend(group);
        }
        if new_spares.is_empty() {
            return;
        }

        // Persist the count, so that the next leader does not reuse these numbers while messages
        // from these spares may still arrive.
        self.update_status(draft, job, |status| {
            status.spares_started = status.spares_started.saturating_add(new_spares.len() as u32);
            status.peak_spares = status.peak_spares.max(status.spares_started);
        });
        for spare in new_spares {
            self.start_spare(draft, job, spare);
        }
    }

    /// Takes the slots for one more spare or replica group of spares, and returns their workers.
    fn take_spare_slots(
        &self,
        job: &Workload,
        free_slots: &mut BTreeMap<Name, u32>,
    ) -> Option<Vec<Name>> {
        let used_workers: BTreeSet<&Name> =
            job.gang().iter().map(|placement| &placement.worker).collect();
        if job.group_size() > 1 {
            return take_group_slots(free_slots, &used_workers, job.group_size());
        }

        if !job.is_process_group() {
            // The command's own workers are warm already.
            free_slots.retain(|name, _| !used_workers.contains(name));
        }

        let candidates = free_slots.iter_mut().filter(|(_, slots)| **slots > 0);
        let (worker, slots) = candidates.max_by_key(|(_, slots)| **slots)?;
        *slots -= 1;
        Some(vec![worker.clone()])
    }

    /// Lists a new spare on each of `workers`, and returns them. Several form a replica group.
    /// `added_count` is the number of spares that this decision has already added.
    fn add_spares(
        &mut self,
        job: &Workload,
        workers: Vec<Name>,
        added_count: u32,
    ) -> Vec<SpareProcess> {
        // Number spares above every rank so that task names are unique. The numbers are
        // consecutive, because log readers expect no gaps.
        let rank_count =
            if job.is_built_in_job() { job.task_count_range().1 } else { job.status.peak_ranks };
        let first_rank = rank_count + job.status.spares_started + added_count;

        let group_address = workers.first().filter(|_| workers.len() > 1).and_then(|worker| {
            let generation_offset = job.generation().0.saturating_mul(u64::from(rank_count));
            let port = self.free_ports(job, generation_offset + u64::from(first_rank)).next()?;
            Some(self.address_on(worker, port))
        });

        let Some(gang) = self.gangs.get_mut(&job.id) else { return Vec::new() };
        let exited_ranks: BTreeSet<Rank> = gang.terminated_ranks().collect();
        let previous_count = gang.spares.len();
        for (group_position, worker) in workers.into_iter().enumerate() {
            let members =
                job.gang().iter().filter(|placement| !exited_ranks.contains(&placement.rank));
            let members = members.map(|placement| (&placement.worker, placement.local_rank));
            let spares = gang.spares.iter().map(|spare| (&spare.worker, spare.local_rank));
            let local_processes = members.chain(spares).filter(|(other, _)| **other == worker);
            let local_rank =
                lowest_unused(&local_processes.map(|(_, local_rank)| local_rank).collect());

            let rank = Rank(first_rank + group_position as u32);
            gang.warm_workers.insert(worker.clone());
            gang.spares.push(SpareProcess {
                task: TaskId { workload: job.id.clone(), generation: job.generation(), rank },
                worker,
                local_rank,
                is_ready: false,
                error: None,
                group_address,
                group_position,
            });
        }
        gang.spares[previous_count..].to_vec()
    }

    fn start_spare(&mut self, draft: &mut DecisionBuilder, job: &Workload, spare: SpareProcess) {
        let mut placement = [Placement::new(spare.task.rank, spare.worker, spare.local_rank)];
        free_resources::assign_gpus(
            &mut self.free_resources(),
            &mut placement,
            job.resource_request(),
        );
        let [placement] = placement;
        let Some(mut assignment) = self.build_assignment(job, &placement) else { return };

        let local_world_size = placement.local_rank + 1;
        match &mut assignment {
            Assignment::Train(training) => {
                (training.local_world_size, training.restore, training.spare) =
                    (local_world_size, None, true)
            }
            Assignment::Command(command) => {
                command.local_world_size = local_world_size;
                command.restore = None;
                command.spare = true;
                if let Some(address) = spare.group_address {
                    set_group_variables(&mut command.spec, spare.group_position, address);
                    // All processes of a group get the same share of their host's threads.
                    let spares = self.gangs.get(&job.id).into_iter().flat_map(|gang| &gang.spares);
                    let local_spares = spares.filter(|other| other.worker == placement.worker);
                    command.local_world_size = local_spares
                        .map(|other| other.local_rank + 1)
                        .fold(local_world_size, u32::max);
                }

                if !job.is_process_group() {
                    command.is_standby = true;
                    command.is_joining = true;
                    // Imports depend on the thread count, so a standby assumes that of the others.
                    let local_sizes = job.gang().iter().map(|other| other.local_rank + 1);
                    command.local_world_size = local_sizes.max().unwrap_or(1);
                }

                if command.spec.resources.gpus == 1 {
                    // A program selects its GPU by its local rank.
                    let tasks =
                        self.workers.get(&placement.worker).into_iter().flat_map(|it| &it.tasks);
                    let job_tasks = tasks.filter(|(task, _)| task.workload == job.id);
                    let job_gpus = job_tasks.flat_map(|(_, task)| &task.granted_resources.gpus);
                    let lower_rank_gpus = job_gpus.take(placement.local_rank as usize);
                    command.local_gpus = lower_rank_gpus.chain(&placement.gpus).copied().collect();
                }
            }
            Assignment::Serve(_) => return,
        }

        let grant = free_resources::granted_resources(job.resource_request(), &placement);
        self.start_task(draft, spare.task, &placement.worker, grant, assignment);
    }

    /// Marks a spare as ready. Drops it instead if its numeric fingerprint shows that it would not
    /// compute bit-identical results.
    pub(super) fn handle_spare_ready(
        &mut self,
        draft: &mut DecisionBuilder,
        worker: &Name,
        task: &TaskId,
        fingerprint: String,
    ) {
        self.workers.mark_spare_ready(worker, task, fingerprint.clone());
        let Some(workload) = self.index.get(&task.workload).cloned() else { return };
        let Some(job) = workload.as_job() else {
            if self.gangs.get(&workload.id).is_some_and(|gang| gang.has_spare(task)) {
                let text = format!("a spare on `{worker}` is ready");
                // Write the record, so that the entry appears in its history now.
                self.gangs.defer_history_entry(&workload, &text, self.now);
                self.update_status(draft, &workload, |_| {});
                draft.publish_note(&workload.id, workload.generation(), None, text);
            }
            return;
        };

        let is_strict = job.is_strictly_deterministic();
        let differs = |job_fingerprint: &&String| {
            compare(job_fingerprint, &fingerprint) == FingerprintChange::Other
        };
        let conflicting_fingerprint =
            job.status.fingerprint.as_ref().filter(|_| is_strict).filter(differs);
        if let Some(conflicting_fingerprint) = conflicting_fingerprint {
            self.exclude_worker(
                draft,
                &job.id,
                worker,
                &describe_fingerprint_mismatch(&fingerprint, conflicting_fingerprint),
            );
        }

        let Some(gang) = self.gangs.get_mut(&job.id) else { return };
        match conflicting_fingerprint {
            // Once it is off the list, the process is killed as unneeded.
            Some(_) => gang.spares.retain(|spare| spare.task != *task),
            None => {
                let spare = gang.spares.iter_mut().find(|spare| spare.task == *task);
                spare.into_iter().for_each(|spare| spare.is_ready = true);
            }
        }
    }

    /// Stores the error that a spare reports just before it exits.
    pub(super) fn handle_spare_error(&mut self, task: &TaskId, message: &str) {
        let spares = self.gangs.get_mut(&task.workload).into_iter().flat_map(|g| &mut g.spares);
        for spare in spares.filter(|spare| spare.task == *task) {
            spare.error = Some(truncate_for_record(message));
        }
    }

    /// Handles the exit of a task that may have been a spare. Its worker is avoided for a while,
    /// because another spare would probably fail there in the same way.
    pub(super) fn handle_spare_exit(
        &mut self,
        draft: &mut DecisionBuilder,
        task: &TaskId,
        cause: &ExitCause,
    ) {
        let Some(gang) = self.gangs.get_mut(&task.workload) else { return };
        let Some(index) = gang.spares.iter().position(|spare| spare.task == *task) else { return };
        let spare = gang.spares.remove(index);
        if spare.group_address.is_some() {
            gang.spares.retain(|other| other.group_address != spare.group_address);
        }
        if matches!(cause, ExitCause::WorkerLost { .. } | ExitCause::Killed { .. }) {
            return;
        }

        let backoff_seconds = gang.excluded_workers.record_failure(&spare.worker, self.now) / 1000;
        let error = spare.error.unwrap_or_else(|| cause.to_string());
        let text = format!(
            "a spare process on `{}` failed: {error}; no new spare will be started there for {backoff_seconds} s",
            spare.worker
        );
        draft.publish_note(&task.workload, gang.generation, None, text);
    }

    /// Returns whether workloads are waiting for slots, in which case running gangs take no more.
    ///
    /// Ignores workloads blocked by a quota or budget, and those that could not run even if every
    /// slot not used by an endpoint were free.
    pub(super) fn has_waiting_workloads(&self) -> bool {
        let unblocked_queues = self
            .index
            .project_queues()
            .filter(|(project, _)| !self.scheduler.is_project_blocked(project));
        unblocked_queues.flat_map(|(_, queue)| queue).any(|workload| {
            workload.task_count_range().0
                <= self.task_capacity_excluding_endpoints(workload.resource_request())
        })
    }
}
