//! Simulated training ranks. Ranks form a group once all are present, and adopt the newest state
//! that any of them holds. A rank holds a state only after receiving all of it. Some ranks hang
//! until they are killed, and one host may have different numerics.

use std::collections::BTreeSet;

use api::ids::{Generation, Name, Rank, Step, TaskId};
use api::protocol::events::{ModelFact, StepMetrics, StepTime};
use api::protocol::session::{
    Assignment, ExitCause, RankReport, StopCause, TaskEvent, WorkerMessage,
};
use api::records::Processes;
use api::spec::command::PROGRAM_FINGERPRINT;
use coordinator_core::Input;

use super::World;
use super::processes::{Process, Stage, signal};
use crate::support::metrics;

impl World {
    /// Advances a rank or a spare by one stage.
    pub(super) fn train(&mut self, name: &'static str, task: &TaskId) {
        let fingerprint = self.fingerprint(name, task);
        let job = self.audit.book.workload(&task.workload);
        let is_released = job.is_some_and(|job| job.status.processes == Processes::Released);
        let worker = self.worker(name);
        let is_going = worker.is_going();
        let process = worker.process(task);

        // Hang detection ends with a program's training loop, so the program must not hang after
        // that.
        process.hangs &= !is_released;
        match process.stage {
            _ if process.waits || process.hangs => {}
            Stage::Begins if process.is_stopping && process.command().is_some() => {
                worker.end(task, signal(15));
            }
            Stage::Begins if process.rank.is_none() => {
                process.stage = Stage::Idle;
                worker.report(task, RankReport::Ready { fingerprint });
            }
            Stage::Begins => {
                let report = process.listen(task, fingerprint);
                worker.report(task, report);
            }
            Stage::Listens if process.has_peers => self.meet(name, task),
            // A rank ignores stop orders until it runs, so it misses its worker's deadline.
            Stage::Listens if process.is_stopping && is_going => {
                let reason = "it did not leave in time".to_owned();
                worker.end(task, ExitCause::Killed { reason });
            }
            Stage::Receives => self.receive(name, task),
            Stage::Runs => self.run(name, task),
            Stage::Idle if process.is_stopping => worker.end(task, ExitCause::Completed),
            Stage::Listens | Stage::Idle => {}
        }
    }

    /// Returns the fingerprint that identifies a rank's numerics.
    fn fingerprint(&self, name: &str, task: &TaskId) -> String {
        match self.workers[name].tasks[task].command() {
            Some(_) => PROGRAM_FINGERPRINT.into(),
            None if self.is_mixed && name == "w3" => "other".into(),
            None => "same".into(),
        }
    }

    /// Returns a job's ranks in one generation, with their workers.
    fn members(
        &self,
        job: &Name,
        generation: Generation,
    ) -> impl Iterator<Item = (&'static str, &TaskId, &Process)> {
        let all = self.workers.iter().flat_map(|(name, worker)| {
            worker.tasks.iter().map(move |(task, process)| (*name, task, process))
        });
        all.filter(move |(_, task, it)| {
            task.workload == *job && it.generation == generation && it.rank.is_some()
        })
    }

    /// Returns a rank's group, if all members are present and satisfy `is_ready`.
    fn whole_group(
        &self,
        name: &str,
        task: &TaskId,
        is_ready: impl Fn(&Process) -> bool,
    ) -> Option<Vec<(&'static str, TaskId)>> {
        let own = &self.workers[name].tasks[task];
        let members: Vec<_> = self.members(&task.workload, own.generation).collect();
        let is_whole = members.len() == own.world_size as usize
            && members.iter().all(|(_, _, it)| !it.waits && is_ready(it));
        is_whole.then(|| members.iter().map(|(name, task, _)| (*name, (*task).clone())).collect())
    }

    /// Forms a generation's group. The ranks agree on the newest state held by one of them or by
    /// the store.
    fn meet(&mut self, name: &'static str, task: &TaskId) {
        let is_there = |it: &Process| it.stage == Stage::Listens && it.has_peers;
        let Some(group) = self.whole_group(name, task, is_there) else { return };
        let Process { generation, restore, .. } = self.workers[name].tasks[task];

        let kinds: BTreeSet<_> = group.iter().map(|(on, it)| self.fingerprint(on, it)).collect();
        assert_eq!(kinds.len(), 1, "ranks that compute otherwise meet: `{task}`");
        let members = || group.iter().map(|(name, task)| &self.workers[name].tasks[task]);
        assert!(members().all(|it| it.restore == restore), "other checkpoints: `{task}`");
        let newest = members().filter_map(|it| it.held).max();

        // A generation that keeps surviving processes exists only to reuse the state that they
        // hold.
        let goes_on = self.audit.book.workload(&task.workload).is_some_and(|job| {
            let has_survivors = job.status.gang.iter().any(|place| place.started_as.is_some());
            job.status.generation == generation && has_survivors
        });
        assert!(newest.is_some() || !goes_on, "nobody holds a state: `{task}` in {generation}");

        for (name, task) in &group {
            let process = self.worker(name).process(task);
            (process.stage, process.origin) = (Stage::Receives, newest.max(restore).unwrap_or(0));
        }
    }

    /// Completes the state transfer, unless the group breaks first. A partly received state does
    /// not count.
    fn receive(&mut self, name: &'static str, task: &TaskId) {
        let is_whole = self.whole_group(name, task, |it| it.stage >= Stage::Receives).is_some();
        let worker = self.workers.get_mut(name).expect("a worker");
        let process = worker.process(task);
        let lacks_state = process.held != Some(process.origin);
        self.reach.note(if is_whole { "received" } else { "cut short" }, lacks_state);

        let report = if is_whole {
            (process.stage, process.held) = (Stage::Runs, Some(process.origin));
            RankReport::Running { step: Step(process.origin) }
        } else {
            process.waits = true;
            let (step, message) = (process.held.map(Step), "a peer is gone".to_owned());
            RankReport::Broken { step, message, blames: None }
        };
        worker.report(task, report);
    }

    /// Runs one training step on a rank, or pauses it together with its whole group.
    fn run(&mut self, name: &'static str, task: &TaskId) {
        let (generation, job) = (self.worker(name).process(task).generation, &task.workload);
        // The ranks step in lockstep.
        if self.members(job, generation).any(|(_, _, it)| it.stage == Stage::Receives || it.hangs) {
            return;
        }

        let pauses = |it: &Process| it.stage == Stage::Runs && it.is_pausing;
        if let Some(group) = self.whole_group(name, task, pauses) {
            return group.iter().for_each(|(name, task)| self.pause(name, task));
        }

        let worker = self.worker(name);
        let process = worker.process(task);
        let step = process.held.expect("a rank that runs holds a state");
        if process.is_stopping {
            worker.report(task, RankReport::Stopped { step: Step(step), why: StopCause::Order });
            return worker.end(task, ExitCause::Completed);
        }

        let last = match &process.assignment {
            Assignment::Train(train) => train.spec.stop.max_steps,
            _ => process.command().and_then(|spec| spec.argv[1].parse().ok()),
        };
        let (step, last) = (step + 1, last.expect("a number of steps"));
        process.held = Some(step);
        if step >= last {
            self.finish(name, task, Step(last));
        } else if process.rank == Some(Rank(0)) {
            let fact = self.store.write(job, generation, step, true);
            self.worker(name).report(task, RankReport::Checkpoint(fact));
            self.reach.add("checkpoints", 1);
            // Step metrics are best effort: the worker sends them only if connected, and never
            // resends them.
            let time = StepTime { compute: 0.5, ..StepTime::default() };
            let report = RankReport::Step(StepMetrics { time, ..metrics(Step(step)) });
            let event = TaskEvent::Report { generation, report };
            self.say(name, WorkerMessage::Task { task: task.clone(), event });
        }
    }

    fn pause(&mut self, name: &'static str, task: &TaskId) {
        let worker = self.worker(name);
        let process = worker.process(task);
        process.waits = true;
        let step = Step(process.held.unwrap_or_default());
        worker.report(task, RankReport::Paused { step });
    }

    fn finish(&mut self, name: &'static str, task: &TaskId, step: Step) {
        self.audit.facts.trained.insert(task.workload.clone());
        let worker = self.worker(name);
        let process = worker.process(task);
        let (is_first, is_program) = (process.rank == Some(Rank(0)), process.command().is_some());
        // The loss of a trial is its hyperparameter.
        let loss = match &process.assignment {
            Assignment::Train(train) => serde_json::json!(train.spec.hyperparameters)["x"].as_f64(),
            _ => None,
        };

        if is_program {
            worker.report(task, RankReport::Released { step });
        }
        if is_first {
            let key = format!("models/{}/{}", task.workload, task.generation);
            let metrics = loss.map(|loss| ("loss".into(), loss)).into_iter().collect();
            let model = ModelFact { key, step, metrics, ..ModelFact::default() };
            worker.report(task, RankReport::Finished(model));
        }
        worker.end(task, ExitCause::Completed);
    }

    /// Makes a rank crash, hang or report a failure.
    pub(super) fn rank_fails(&mut self, name: &'static str, task: &TaskId) {
        let (kind, other) = (self.dice.below(8), self.dice.below(4) as u32);
        let worker = self.workers.get_mut(name).expect("a worker");
        let process = worker.process(task);
        if let Some(step) = process.held.filter(|_| process.stage == Stage::Runs) {
            self.store.write(&task.workload, process.generation, step + 5, false);
            if kind >= 6 {
                return self.reach.note("hangs", !std::mem::replace(&mut process.hangs, true));
            }
        }

        let (step, blames) = (process.held.map(Step), Some(Rank(other)));
        let damaged = process.restore.filter(|_| step.is_none()).map(Step);
        let words = |retryable: bool| RankReport::Failed {
            message: "oh".into(),
            retryable,
            blames: blames.filter(|_| retryable),
            damaged: damaged.filter(|_| !retryable),
        };
        let code = |retryable: bool| {
            let damaged = damaged.filter(|_| !retryable);
            ExitCause::Code { code: 1, message: String::new(), retryable, damaged }
        };

        match kind {
            _ if damaged.is_some() && other > 0 || kind == 2 && other == 0 => {
                worker.report(task, words(false));
                worker.end(task, code(false));
            }
            3 => {
                process.waits = true;
                worker.report(task, RankReport::Broken { step, message: "oh".into(), blames });
            }
            0 => worker.report(task, words(true)),
            1 => {
                worker.report(task, words(true));
                worker.end(task, code(true));
            }
            _ => worker.end(task, signal(9)),
        }
    }

    /// Answers a diagnosis request for a stalled gang. The suspect is the hung rank, nobody, or
    /// sometimes a random rank.
    pub(super) fn diagnose(&mut self) {
        let Some((job, generation)) = self.store.diagnoses.pop_front() else { return };
        let hung = self.members(&job, generation).find(|(_, _, it)| it.hangs);
        let hung = hung.and_then(|(_, _, it)| it.rank);
        let suspect = match self.dice.one_in(4) {
            true => Some(Rank(self.dice.below(6) as u32)),
            false => hung,
        };

        self.reach.add("diagnoses", 1);
        self.feed(Input::Diagnosed { job, generation, suspect, text: "it does not move".into() });
    }
}
