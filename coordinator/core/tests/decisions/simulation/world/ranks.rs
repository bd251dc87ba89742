//! Simulated training ranks. In each generation (incarnation of a job's group), the ranks form a
//! group once all are present, and adopt the newest state that any of them holds. A rank holds a
//! state only after receiving all of it. Some ranks hang until they are killed, and one host may
//! have different numerics.

use std::collections::BTreeSet;

use api::ids::{Generation, Name, Rank, Step, TaskId};
use api::protocol::events::{ModelArtifact, StepMetrics, StepTime};
use api::protocol::session::{
    Assignment, ExitCause, RankReport, StopCause, TaskEvent, WorkerMessage,
};
use api::records::ProcessMode;
use api::spec::command::{GROUP_ADDRESS_VARIABLE, GROUP_RANK_VARIABLE, PROGRAM_FINGERPRINT};
use coordinator_core::LeaderInput;

use super::World;
use super::processes::{ProcessStage, SimulatedProcess, killed_by_signal};
use crate::support::step_metrics;

/// Asserts that each replica group has the processes that started together, in the same order.
fn check_replica_groups(mut ranks: Vec<&SimulatedProcess>) {
    ranks.sort_by_key(|process| process.rank);
    let specs: Vec<_> = ranks.iter().filter_map(|process| process.command()).collect();
    let group_size = specs.first().map_or(1, |spec| spec.group_size() as usize);
    if group_size == 1 {
        return;
    }

    let mut addresses = BTreeSet::new();
    for group in specs.chunks(group_size) {
        assert_eq!(group.len(), group_size, "a replica group is incomplete");
        let address = &group[0].environment[GROUP_ADDRESS_VARIABLE];
        assert!(addresses.insert(address), "two replica groups meet at {address}");

        for (position, spec) in group.iter().enumerate() {
            assert_eq!(spec.environment[GROUP_ADDRESS_VARIABLE], *address);
            assert_eq!(spec.environment[GROUP_RANK_VARIABLE], position.to_string());
        }
    }
}

impl World {
    /// Advances a rank or a spare (standby process) by one stage.
    pub(super) fn advance_rank(&mut self, worker_name: &'static str, task: &TaskId) {
        let fingerprint = self.fingerprint(worker_name, task);
        let job = self.audit.mirror.workload(&task.workload);
        let is_released = job.is_some_and(|job| job.status.process_mode == ProcessMode::Released);
        let is_store_down = self.store.is_down;
        let worker = self.worker(worker_name);
        let is_departing = worker.is_departing();
        let process = worker.process(task);

        // A program is released once its training loop has finished. The leader no longer detects
        // hangs then, so clear any injected hang.
        process.is_hung &= !is_released;
        match process.stage {
            _ if process.is_waiting || process.is_hung => {}
            ProcessStage::Starting if process.is_stopping && process.command().is_some() => {
                worker.exit_process(task, killed_by_signal(15));
            }
            ProcessStage::Starting if process.rank.is_none() => {
                process.stage = ProcessStage::Idle;
                worker.report(task, RankReport::Ready { fingerprint });
            }
            ProcessStage::Starting => {
                let report = process.listen(task, fingerprint);
                worker.report(task, report);
            }
            ProcessStage::Listening if process.has_peers => self.form_group(worker_name, task),
            // A rank ignores stop orders until it runs, so it misses its worker's deadline.
            ProcessStage::Listening if process.is_stopping && is_departing => {
                let reason = "it did not leave in time".to_owned();
                worker.exit_process(task, ExitCause::Killed { reason });
            }
            ProcessStage::ReceivingState => self.receive_state(worker_name, task),
            // Every simulated step writes a checkpoint.
            ProcessStage::Running if is_store_down => process.waits_for_store = true,
            ProcessStage::Running => self.run_training_step(worker_name, task),
            ProcessStage::Idle if process.is_stopping => {
                worker.exit_process(task, ExitCause::Completed)
            }
            ProcessStage::Listening | ProcessStage::Idle => {}
        }
    }

    /// Returns the fingerprint that identifies a rank's numerics.
    fn fingerprint(&self, worker_name: &str, task: &TaskId) -> String {
        match self.workers[worker_name].tasks[task].command() {
            Some(_) => PROGRAM_FINGERPRINT.into(),
            None if self.has_mixed_numerics && worker_name == "w3" => "other".into(),
            None => "same".into(),
        }
    }

    /// Returns a job's ranks in one generation, with their workers.
    fn generation_members(
        &self,
        job: &Name,
        generation: Generation,
    ) -> impl Iterator<Item = (&'static str, &TaskId, &SimulatedProcess)> {
        let processes = self.workers.iter().flat_map(|(worker_name, worker)| {
            worker.tasks.iter().map(move |(task, process)| (*worker_name, task, process))
        });
        processes.filter(move |(_, task, it)| {
            task.workload == *job && it.generation == generation && it.rank.is_some()
        })
    }

    /// Returns a rank's group, if all members are present and satisfy `is_ready`.
    fn complete_group(
        &self,
        worker_name: &str,
        task: &TaskId,
        is_ready: impl Fn(&SimulatedProcess) -> bool,
    ) -> Option<Vec<(&'static str, TaskId)>> {
        let process = &self.workers[worker_name].tasks[task];
        let members: Vec<_> = self.generation_members(&task.workload, process.generation).collect();
        let is_complete = members.len() == process.world_size as usize
            && members.iter().all(|(_, _, it)| !it.is_waiting && is_ready(it));
        is_complete.then(|| {
            members.iter().map(|(worker_name, task, _)| (*worker_name, (*task).clone())).collect()
        })
    }

    /// Forms a generation's group. The ranks agree on the newest state held by one of them or by
    /// the store.
    fn form_group(&mut self, worker_name: &'static str, task: &TaskId) {
        let is_ready = |it: &SimulatedProcess| it.stage == ProcessStage::Listening && it.has_peers;
        let Some(group) = self.complete_group(worker_name, task, is_ready) else { return };
        let SimulatedProcess { generation, restore_step: checkpoint_step, .. } =
            self.workers[worker_name].tasks[task];

        let fingerprints: BTreeSet<_> =
            group.iter().map(|(member_worker, it)| self.fingerprint(member_worker, it)).collect();
        assert_eq!(fingerprints.len(), 1, "ranks that compute otherwise meet: `{task}`");
        let members =
            || group.iter().map(|(worker_name, task)| &self.workers[worker_name].tasks[task]);
        assert!(
            members().all(|it| it.restore_step == checkpoint_step),
            "other checkpoints: `{task}`"
        );
        let protocols: BTreeSet<_> = members().map(|it| it.has_flat_collectives).collect();
        assert_eq!(protocols.len(), 1, "ranks with different protocols meet: `{task}`");
        check_replica_groups(members().collect());
        let newest_state = members().filter_map(|it| it.state_step).max();

        // A generation that keeps surviving processes exists only to reuse the state that they
        // hold.
        let continues_with_survivors =
            self.audit.mirror.workload(&task.workload).is_some_and(|job| {
                let has_survivors =
                    job.status.gang.iter().any(|placement| placement.started_as.is_some());
                job.status.generation == generation && has_survivors
            });
        assert!(
            newest_state.is_some() || !continues_with_survivors,
            "nobody holds a state: `{task}` in {generation}"
        );

        for (worker_name, task) in &group {
            let process = self.worker(worker_name).process(task);
            process.stage = ProcessStage::ReceivingState;
            process.resume_step = newest_state.max(checkpoint_step).unwrap_or(0);
        }
    }

    /// Completes the state transfer, unless the group breaks first. A partly received state does
    /// not count.
    fn receive_state(&mut self, worker_name: &'static str, task: &TaskId) {
        let is_complete = self
            .complete_group(worker_name, task, |it| it.stage >= ProcessStage::ReceivingState)
            .is_some();
        let worker = self.workers.get_mut(worker_name).expect("a worker");
        let process = worker.process(task);
        let lacks_state = process.state_step != Some(process.resume_step);
        self.coverage.count_if(if is_complete { "received" } else { "cut short" }, lacks_state);

        let report = if is_complete {
            (process.stage, process.state_step) =
                (ProcessStage::Running, Some(process.resume_step));
            RankReport::Running { step: Step(process.resume_step) }
        } else {
            process.is_waiting = true;
            let step = process.state_step.map(Step);
            let message = "a peer is gone".to_owned();
            RankReport::Broken { step, message, culprit_rank: None }
        };
        worker.report(task, report);
    }

    /// Runs one training step on a rank, or pauses it together with its whole group.
    fn run_training_step(&mut self, worker_name: &'static str, task: &TaskId) {
        let generation = self.worker(worker_name).process(task).generation;
        let job = &task.workload;
        // The ranks step in lockstep.
        if self
            .generation_members(job, generation)
            .any(|(_, _, it)| it.stage == ProcessStage::ReceivingState || it.is_hung)
        {
            return;
        }

        let is_ready_to_pause =
            |it: &SimulatedProcess| it.stage == ProcessStage::Running && it.is_pausing;
        if let Some(group) = self.complete_group(worker_name, task, is_ready_to_pause) {
            return group.iter().for_each(|(worker_name, task)| self.pause_rank(worker_name, task));
        }

        let worker = self.worker(worker_name);
        let process = worker.process(task);
        let step = process.state_step.expect("a rank that runs holds a state");
        if process.is_stopping {
            worker.report(task, RankReport::Stopped { step: Step(step), cause: StopCause::Order });
            return worker.exit_process(task, ExitCause::Completed);
        }

        let final_step = match &process.assignment {
            Assignment::Train(train) => train.spec.stop.max_steps,
            _ => process.command().and_then(|spec| spec.argv[1].parse().ok()),
        };
        let step = step + 1;
        let final_step = final_step.expect("a number of steps");
        process.state_step = Some(step);
        if step >= final_step {
            self.finish_training(worker_name, task, Step(final_step));
        } else if process.rank == Some(Rank(0)) {
            // `true`: the checkpoint is complete.
            let checkpoint = self.store.write_checkpoint(job, generation, step, true);
            self.worker(worker_name).report(task, RankReport::Checkpoint(checkpoint));
            self.coverage.add("checkpoints", 1);
            // Step metrics are best effort: the worker sends them only if connected, and never
            // resends them.
            let time = StepTime { compute: 0.5, ..StepTime::default() };
            let report = RankReport::Step(StepMetrics { time, ..step_metrics(Step(step)) });
            let event = TaskEvent::Report { generation, report };
            self.send_worker_message(
                worker_name,
                WorkerMessage::Task { task: task.clone(), event },
            );
        }
    }

    fn pause_rank(&mut self, worker_name: &'static str, task: &TaskId) {
        let worker = self.worker(worker_name);
        let process = worker.process(task);
        process.is_waiting = true;
        let step = Step(process.state_step.unwrap_or_default());
        worker.report(task, RankReport::Paused { step });
    }

    fn finish_training(&mut self, worker_name: &'static str, task: &TaskId, step: Step) {
        self.audit.ground_truth.trained_workloads.insert(task.workload.clone());
        let worker = self.worker(worker_name);
        let process = worker.process(task);
        let is_rank_zero = process.rank == Some(Rank(0));
        let is_program = process.command().is_some();
        // A tuning trial reports its hyperparameter `x` as its loss.
        let loss = match &process.assignment {
            Assignment::Train(train) => serde_json::json!(train.spec.hyperparameters)["x"].as_f64(),
            _ => None,
        };

        if is_program {
            worker.report(task, RankReport::Released { step });
        }
        if is_rank_zero {
            let key = format!("models/{}/{}", task.workload, task.generation);
            let metrics = loss.map(|loss| ("loss".into(), loss)).into_iter().collect();
            let model = ModelArtifact { key, step, metrics, ..ModelArtifact::default() };
            worker.report(task, RankReport::Finished(model));
        }
        worker.exit_process(task, ExitCause::Completed);
    }

    /// Makes a rank crash, hang or report a failure.
    pub(super) fn inject_rank_failure(&mut self, worker_name: &'static str, task: &TaskId) {
        // Modes: 0 reports a failure, 1 also exits, 2 sometimes fails fatally, 3 reports a broken
        // group, and 6 and 7 hang a running rank. All other cases get SIGKILL.
        let failure_mode = self.rng.below(8);
        let blamed_rank = self.rng.below(4) as u32;
        let worker = self.workers.get_mut(worker_name).expect("a worker");
        let process = worker.process(task);
        if let Some(step) = process.state_step.filter(|_| process.stage == ProcessStage::Running) {
            // Leave an incomplete checkpoint in the store.
            self.store.write_checkpoint(&task.workload, process.generation, step + 5, false);
            if failure_mode >= 6 {
                return self
                    .coverage
                    .count_if("hangs", !std::mem::replace(&mut process.is_hung, true));
            }
        }

        let step = process.state_step.map(Step);
        let culprit = Some(Rank(blamed_rank));
        let damaged_step = process.restore_step.filter(|_| step.is_none()).map(Step);
        let failure_report = |retryable: bool| RankReport::Failed {
            message: "oh".into(),
            retryable,
            culprit_rank: culprit.filter(|_| retryable),
            damaged_checkpoint: damaged_step.filter(|_| !retryable),
            out_of_gpu_memory: false,
        };
        let exit_cause = |retryable: bool| {
            let damaged_step = damaged_step.filter(|_| !retryable);
            ExitCause::Code {
                code: 1,
                message: String::new(),
                retryable,
                damaged_checkpoint: damaged_step,
            }
        };

        match failure_mode {
            // A fatal failure. `blamed_rank` only serves as a random number here.
            _ if damaged_step.is_some() && blamed_rank > 0
                || failure_mode == 2 && blamed_rank == 0 =>
            {
                worker.report(task, failure_report(false));
                worker.exit_process(task, exit_cause(false));
            }
            3 => {
                process.is_waiting = true;
                worker.report(
                    task,
                    RankReport::Broken { step, message: "oh".into(), culprit_rank: culprit },
                );
            }
            0 => worker.report(task, failure_report(true)),
            1 => {
                worker.report(task, failure_report(true));
                worker.exit_process(task, exit_cause(true));
            }
            _ => worker.exit_process(task, killed_by_signal(9)),
        }
    }

    /// Answers a diagnosis request for a stalled gang. The suspect is the hung rank, nobody, or
    /// sometimes a random rank.
    pub(super) fn run_pending_diagnosis(&mut self) {
        let Some((job, generation)) = self.store.diagnoses.pop_front() else { return };
        let hung_rank = self.generation_members(&job, generation).find(|(_, _, it)| it.is_hung);
        let hung_rank = hung_rank.and_then(|(_, _, it)| it.rank);
        let suspect = match self.rng.one_in(4) {
            true => Some(Rank(self.rng.below(6) as u32)),
            false => hung_rank,
        };

        self.coverage.add("diagnoses", 1);
        self.feed(LeaderInput::Diagnosed {
            job,
            generation,
            suspect,
            text: "it does not move".into(),
        });
    }
}
