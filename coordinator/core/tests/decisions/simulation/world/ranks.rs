//! The ranks of jobs and programs. They form a group when all of them are there, take the newest state that one of them
//! holds, and hold it only once they have it whole. Some hang until they are killed. On one host they may compute otherwise.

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
    /// A rank or a spare goes one stage further.
    pub(super) fn train(&mut self, name: &'static str, task: &TaskId) {
        let fingerprint = self.fingerprint(name, task);
        let job = self.audit.book.workload(&task.workload);
        let is_released = job.is_some_and(|job| job.status.processes == Processes::Released);
        let worker = self.worker(name);
        let is_going = worker.is_going();
        let process = worker.process(task);
        // Nobody watches a program after its loop.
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
            // It heeds no order to leave before it runs, and overstays.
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

    /// How a rank computes.
    fn fingerprint(&self, name: &str, task: &TaskId) -> String {
        match self.workers[name].tasks[task].command() {
            Some(_) => PROGRAM_FINGERPRINT.into(),
            None if self.is_mixed && name == "w3" => "other".into(),
            None => "same".into(),
        }
    }

    /// The ranks of a job that are in a generation, with their workers.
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

    /// The group of a rank, if all its members are there and are ready for something.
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

    /// The ranks of a generation form their group, and agree on the newest state that one of them or the store holds.
    fn meet(&mut self, name: &'static str, task: &TaskId) {
        let is_there = |it: &Process| it.stage == Stage::Listens && it.has_peers;
        let Some(group) = self.whole_group(name, task, is_there) else { return };
        let Process { generation, restore, .. } = self.workers[name].tasks[task];
        let kinds: BTreeSet<_> = group.iter().map(|(on, it)| self.fingerprint(on, it)).collect();
        assert_eq!(kinds.len(), 1, "ranks that compute otherwise meet: `{task}`");
        let members = || group.iter().map(|(name, task)| &self.workers[name].tasks[task]);
        assert!(members().all(|it| it.restore == restore), "other checkpoints: `{task}`");
        let newest = members().filter_map(|it| it.held).max();
        // A generation out of the one before is begun for the sake of what its members hold.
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

    /// The state is there, or the group breaks first: what came in part is no state.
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

    /// A rank makes a step, or leaves its group with all others.
    fn run(&mut self, name: &'static str, task: &TaskId) {
        let (generation, job) = (self.worker(name).process(task).generation, &task.workload);
        // Steps are made together.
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
            // What a step took is no fact: it is said if somebody hears it.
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

    /// A rank dies, hangs or gives up.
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

    /// What the flight logs of a gang that does not move tell: who hangs, nobody, or anybody.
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
