//! Simulated worker processes: replicas, apps and plain programs. `ranks.rs` has the processes that
//! train together.
//!
//! A command's first word selects its behaviour. `ranks STEPS` becomes a training rank. `train X`
//! reports the loss X and saves a model. Any other command works for a while and exits.

use std::net::SocketAddr;

use api::ids::{Generation, Rank, TaskId};
use api::protocol::events::ModelFact;
use api::protocol::session::{Assignment, ExitCause, RankReport, Regroup};
use api::resources::GrantedResources;
use api::rules::Mark;
use api::spec::command::CommandSpec;
use api::spec::transform::Progress;

use super::World;

/// The number of steps that a plain program takes on rank 0. Each further rank takes one more.
const WORK: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Begins,
    Listens,
    /// The group has formed, and the training state is being transferred.
    Receives,
    Runs,
    /// A spare that is ready.
    Idle,
}

/// A task as its worker knows it.
#[derive(Debug)]
pub struct Process {
    pub assignment: Assignment,
    pub resources: GrantedResources,
    /// The generation that the process belongs to.
    pub generation: Generation,
    /// `None` for a spare or a replica.
    pub rank: Option<Rank>,
    pub world_size: u32,
    /// The step of the complete training state that the process holds.
    pub held: Option<u64>,
    /// The step of the checkpoint that the leader named for this generation.
    pub restore: Option<u64>,
    /// The step from which the group has agreed to continue.
    pub origin: u64,
    /// Whether the process has stopped making progress and responding.
    pub hangs: bool,
    /// Whether the process was ordered to leave its group at its next step.
    pub is_pausing: bool,
    /// Whether the process has left its group and waits for orders.
    pub waits: bool,
    pub address: Option<SocketAddr>,
    pub has_peers: bool,
    pub stage: Stage,
    pub is_stopping: bool,
    /// The number of steps that a plain program has taken so far.
    worked: u64,
}

impl Process {
    pub fn is_in_setup(&self) -> bool {
        self.stage == Stage::Begins && self.worked == 0 && self.held.is_none()
    }

    pub fn new(assignment: Assignment, resources: GrantedResources) -> Self {
        let (rank, world_size, restore) = match &assignment {
            Assignment::Train(it) => (Some(it.rank), it.world_size, it.restore.as_ref()),
            Assignment::Command(it) => (Some(it.rank), it.world_size, it.restore.as_ref()),
            Assignment::Serve(_) => (None, 1, None),
        };

        Self {
            generation: assignment.generation(),
            rank: rank.filter(|_| !assignment.is_spare()),
            world_size,
            restore: restore.map(|fact| fact.step.0),
            assignment,
            resources,
            held: None,
            origin: 0,
            hangs: false,
            is_pausing: false,
            waits: false,
            address: None,
            has_peers: false,
            stage: Stage::Begins,
            is_stopping: false,
            worked: 0,
        }
    }

    pub fn command(&self) -> Option<&CommandSpec> {
        if let Assignment::Command(it) = &self.assignment { Some(&it.spec) } else { None }
    }

    /// Returns whether the process is a training rank or a spare for one.
    pub fn is_rank(&self) -> bool {
        let is_program = self.command().is_some_and(|spec| spec.argv[0] == "ranks");
        is_program || matches!(self.assignment, Assignment::Train(_))
    }

    /// Moves the process to a new generation, keeping its training state.
    pub fn join(&mut self, next: Regroup) {
        (self.generation, self.rank) = (next.generation, Some(next.rank));
        self.world_size = next.world_size;
        (self.is_pausing, self.waits) = (false, false);
        self.restore = next.restore.map(|fact| fact.step.0);
        (self.stage, self.address, self.has_peers) = (Stage::Begins, None, false);
    }

    pub fn listen(&mut self, task: &TaskId, fingerprint: String) -> RankReport {
        let address = SocketAddr::from(([127, 0, 0, 1], 4_000 + task.rank.0 as u16));
        (self.stage, self.address) = (Stage::Listens, Some(address));
        RankReport::Listening { address, fingerprint }
    }
}

pub fn signal(signal: i32) -> ExitCause {
    ExitCause::Signal { signal, message: String::new() }
}

impl World {
    /// Returns the worker name and task id of every process on a worker that is not frozen.
    fn processes(&self) -> Vec<(&'static str, TaskId)> {
        let awake = self.workers.iter().filter(|(_, worker)| !worker.is_frozen);
        awake.flat_map(|(name, it)| it.tasks.keys().map(|task| (*name, task.clone()))).collect()
    }

    pub(super) fn progress_any(&mut self) {
        let chosen = self.dice.among(self.processes());
        chosen.into_iter().for_each(|(name, task)| self.progress(name, &task));
    }

    pub(super) fn progress_all(&mut self) {
        self.processes().into_iter().for_each(|(name, task)| self.progress(name, &task));
    }

    fn progress(&mut self, name: &'static str, task: &TaskId) {
        let worker = self.worker(name);
        let Some(process) = worker.tasks.get_mut(task) else { return };
        let (is_replica, is_app) = process.command().map_or((true, false), |it| (false, it.app));

        match process.stage {
            _ if process.is_rank() => self.train(name, task),
            _ if process.is_stopping && !is_replica => worker.end(task, signal(15)),
            Stage::Begins if is_replica || is_app => {
                let report = process.listen(task, String::new());
                worker.report(task, report);
            }
            _ if process.is_stopping => worker.end(task, ExitCause::Completed),
            _ if is_replica => {}
            _ => self.work(name, task),
        }
    }

    /// Runs one step of a plain program or an app.
    fn work(&mut self, name: &'static str, task: &TaskId) {
        let worker = self.workers.get_mut(name).expect("a worker");
        let process = worker.process(task);
        process.worked += 1;

        let Assignment::Command(command) = &process.assignment else { return };
        let (spec, count) = (&command.spec, process.worked);
        let is_last = count >= WORK + u64::from(task.rank.0) + 3 * u64::from(spec.app);
        let loss = spec.argv.get(1).filter(|_| spec.argv[0] == "train");
        let loss: Option<f64> = loss.and_then(|text| text.parse().ok());

        let mut reports = Vec::new();
        if spec.transform.is_some() {
            let (records, bytes, sent, all_files, all_bytes) = (count, count, count, 1, 100);
            let progress = Progress { records, bytes, sent, all_files, all_bytes, is_last };
            reports.push(RankReport::Answered(progress));
        } else if task.rank == Rank(0) {
            // A labeling job starts its editor unless the check reports that everything is
            // labelled.
            let (metric, value) = loss.map_or(("complete", f64::from(spec.app)), |loss| ("loss", loss));
            reports.push(RankReport::Measured { metrics: [(metric.into(), value)].into() });
            if command.watch.marks.as_ref().is_some_and(|marks| marks.at.contains(&count)) {
                let mark = Mark { count, value: loss, mean: loss, least: loss, most: loss };
                reports.push(RankReport::Judged { verdicts: Vec::new(), marks: vec![mark] });
            }
            if is_last && (loss.is_some() || spec.model.is_some()) {
                let key = format!("models/{}/{}", task.workload, task.generation);
                let program = Some(Box::new(CommandSpec::new(spec.name.clone(), vec!["a".into()])));
                reports.push(RankReport::Finished(ModelFact {
                    key,
                    program,
                    ..Default::default()
                }));
            }
            self.audit.facts.losses.extend(loss.map(|loss| (task.workload.to_string(), loss)));
        }

        reports.into_iter().for_each(|report| worker.report(task, report));
        if is_last {
            self.audit.facts.finished.entry(task.clone()).or_default().push(name);
            worker.end(task, ExitCause::Completed);
        }
    }

    /// Makes a random process crash or report a failure.
    pub(super) fn accident(&mut self) {
        let Some((name, task)) = self.dice.among(self.processes()) else { return };
        self.tell(|| format!("to {task} on {name}"));
        if self.worker(name).process(&task).is_rank() {
            return self.rank_fails(name, &task);
        }

        let (message, retryable) = ("oh".to_owned(), !self.dice.one_in(4));
        let (is_killed, damaged) = (self.dice.one_in(2), None);
        let worker = self.worker(name);
        if !is_killed && worker.process(&task).command().is_none() {
            let message = message.clone();
            worker.report(&task, RankReport::Failed { message, retryable, blames: None, damaged });
        }

        let code = ExitCause::Code { code: 1, message, retryable, damaged };
        worker.end(&task, if is_killed { signal(9) } else { code });
    }
}
