//! Simulated worker processes: replicas, apps (programs that listen on a port) and plain programs.
//! `ranks.rs` has the processes that train together.
//!
//! A command's first word selects its behaviour. `ranks STEPS` becomes a training rank. `train X`
//! reports the loss X and saves a model. Any other command works for a while and exits.

use std::net::SocketAddr;

use api::ids::{Generation, Rank, TaskId};
use api::protocol::events::ModelArtifact;
use api::protocol::session::{Assignment, ExitCause, RankReport, Regroup};
use api::resources::GrantedResources;
use api::rules::Milestone;
use api::spec::command::CommandSpec;
use api::spec::transform::TransformProgress;

use super::World;

/// The number of steps that a plain program takes on rank 0. Each further rank takes one more.
const BASE_WORK_STEPS: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProcessStage {
    Starting,
    Listening,
    /// The group has formed, and the training state is being transferred.
    ReceivingState,
    Running,
    /// A spare (a standby process that can become a rank) that is ready.
    Idle,
}

/// A task as its worker knows it.
#[derive(Debug)]
pub struct SimulatedProcess {
    pub assignment: Assignment,
    pub resources: GrantedResources,
    /// The generation (incarnation of the workload's group) that the process belongs to.
    pub generation: Generation,
    /// `None` for a spare or a replica.
    pub rank: Option<Rank>,
    pub world_size: u32,
    /// The step of the complete training state that the process holds.
    pub state_step: Option<u64>,
    /// The step of the checkpoint that the leader named for this generation.
    pub restore_step: Option<u64>,
    /// The step from which the group has agreed to continue.
    pub resume_step: u64,
    /// Whether the process has stopped making progress and responding.
    pub is_hung: bool,
    /// Whether the process was ordered to leave its group at its next step.
    pub is_pausing: bool,
    /// Whether the process has left its group and waits for orders.
    pub is_waiting: bool,
    pub address: Option<SocketAddr>,
    pub has_peers: bool,
    /// Whether the order with the addresses of the peers asked for flat collectives.
    pub has_flat_collectives: bool,
    /// Whether the process cannot continue until the store is back.
    pub waits_for_store: bool,
    pub stage: ProcessStage,
    pub is_stopping: bool,
    /// The number of steps that a plain program has taken so far.
    steps_taken: u64,
}

impl SimulatedProcess {
    pub fn is_in_setup(&self) -> bool {
        self.stage == ProcessStage::Starting && self.steps_taken == 0 && self.state_step.is_none()
    }

    pub fn new(assignment: Assignment, resources: GrantedResources) -> Self {
        let (rank, world_size, restore_step) = match &assignment {
            Assignment::Train(it) => (Some(it.rank), it.world_size, it.restore.as_ref()),
            Assignment::Command(it) => (Some(it.rank), it.world_size, it.restore.as_ref()),
            Assignment::Serve(_) => (None, 1, None),
        };

        Self {
            generation: assignment.generation(),
            rank: rank.filter(|_| !assignment.is_spare()),
            world_size,
            restore_step: restore_step.map(|checkpoint| checkpoint.step.0),
            assignment,
            resources,
            state_step: None,
            resume_step: 0,
            is_hung: false,
            is_pausing: false,
            is_waiting: false,
            address: None,
            has_peers: false,
            has_flat_collectives: false,
            waits_for_store: false,
            stage: ProcessStage::Starting,
            is_stopping: false,
            steps_taken: 0,
        }
    }

    pub fn reports_store_wait(&self) -> bool {
        self.waits_for_store && !self.is_hung && !self.is_waiting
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
    pub fn join_generation(&mut self, regroup: Regroup) {
        self.generation = regroup.generation;
        self.rank = Some(regroup.rank);
        self.world_size = regroup.world_size;
        self.is_pausing = false;
        self.is_waiting = false;
        self.waits_for_store = false;
        self.restore_step = regroup.restore.map(|checkpoint| checkpoint.step.0);
        self.stage = ProcessStage::Starting;
        self.address = None;
        self.has_peers = false;
    }

    pub fn listen(&mut self, task: &TaskId, fingerprint: String) -> RankReport {
        let address = SocketAddr::from(([127, 0, 0, 1], 4_000 + task.rank.0 as u16));
        self.stage = ProcessStage::Listening;
        self.address = Some(address);
        RankReport::Listening { address, fingerprint }
    }
}

pub fn killed_by_signal(signal: i32) -> ExitCause {
    ExitCause::Signal { signal, message: String::new() }
}

impl World {
    /// Returns the worker name and task id of every process on a worker that is not frozen.
    fn active_processes(&self) -> Vec<(&'static str, TaskId)> {
        let active_workers = self.workers.iter().filter(|(_, worker)| !worker.is_frozen);
        active_workers
            .flat_map(|(worker_name, it)| it.tasks.keys().map(|task| (*worker_name, task.clone())))
            .collect()
    }

    pub(super) fn advance_random_process(&mut self) {
        let selected_process = self.rng.choose(self.active_processes());
        selected_process
            .into_iter()
            .for_each(|(worker_name, task)| self.advance_process(worker_name, &task));
    }

    pub(super) fn advance_all_processes(&mut self) {
        self.active_processes()
            .into_iter()
            .for_each(|(worker_name, task)| self.advance_process(worker_name, &task));
    }

    fn advance_process(&mut self, worker_name: &'static str, task: &TaskId) {
        let is_store_down = self.store.is_down;
        let worker = self.worker(worker_name);
        let Some(process) = worker.tasks.get_mut(task) else { return };
        let (is_replica, is_app) = process.command().map_or((true, false), |it| (false, it.app));

        match process.stage {
            _ if process.is_rank() => self.advance_rank(worker_name, task),
            // A program that has done some work must save it, even if it is stopped.
            _ if is_store_down && process.steps_taken > 0 => process.waits_for_store = true,
            _ if process.is_stopping && !is_replica => {
                worker.exit_process(task, killed_by_signal(15))
            }
            ProcessStage::Starting if is_replica || is_app => {
                let report = process.listen(task, String::new());
                worker.report(task, report);
            }
            _ if process.is_stopping => worker.exit_process(task, ExitCause::Completed),
            _ if is_replica => {}
            _ => self.run_program_step(worker_name, task),
        }
    }

    /// Runs one step of a plain program or an app.
    fn run_program_step(&mut self, worker_name: &'static str, task: &TaskId) {
        let worker = self.workers.get_mut(worker_name).expect("a worker");
        let process = worker.process(task);
        process.steps_taken += 1;

        let Assignment::Command(command) = &process.assignment else { return };
        let spec = &command.spec;
        let count = process.steps_taken;
        // Apps run for three extra steps.
        let is_last_step =
            count >= BASE_WORK_STEPS + u64::from(task.rank.0) + 3 * u64::from(spec.app);
        let loss = spec.argv.get(1).filter(|_| spec.argv[0] == "train");
        let loss: Option<f64> = loss.and_then(|text| text.parse().ok());

        let mut reports = Vec::new();
        if spec.transform.is_some() {
            let records = count;
            let bytes = count;
            let records_sent = count;
            let total_files = 1;
            let total_bytes = 100;
            let progress = TransformProgress {
                records,
                bytes,
                records_sent,
                total_files,
                total_bytes,
                is_finished: is_last_step,
            };
            reports.push(RankReport::TransformProgress(progress));
        } else if task.rank == Rank(0) {
            // A labeling job runs a check and then, if labels are missing, an editor app. Report
            // `complete` as 0 from the check and 1 from the app, so that both run.
            let (metric, value) =
                loss.map_or(("complete", f64::from(spec.app)), |loss| ("loss", loss));
            reports.push(RankReport::Measured { metrics: [(metric.into(), value)].into() });
            if command.watch.marks.as_ref().is_some_and(|marks| marks.positions.contains(&count)) {
                let milestone = Milestone { count, value: loss, mean: loss, min: loss, max: loss };
                reports.push(RankReport::RulesEvaluated {
                    verdicts: Vec::new(),
                    milestones: vec![milestone],
                });
            }
            if is_last_step && (loss.is_some() || spec.model.is_some()) {
                let key = format!("models/{}/{}", task.workload, task.generation);
                let program = Some(Box::new(CommandSpec::new(spec.name.clone(), vec!["a".into()])));
                reports.push(RankReport::Finished(ModelArtifact {
                    key,
                    program,
                    ..Default::default()
                }));
            }
            self.audit
                .ground_truth
                .losses
                .extend(loss.map(|loss| (task.workload.to_string(), loss)));
        }

        reports.into_iter().for_each(|report| worker.report(task, report));
        if is_last_step {
            self.audit
                .ground_truth
                .finished_tasks
                .entry(task.clone())
                .or_default()
                .push(worker_name);
            worker.exit_process(task, ExitCause::Completed);
        }
    }

    /// Makes a random process crash or report a failure.
    pub(super) fn inject_process_failure(&mut self) {
        let Some((worker_name, task)) = self.rng.choose(self.active_processes()) else { return };
        self.append_to_transcript(|| format!("to {task} on {worker_name}"));
        if self.worker(worker_name).process(&task).is_rank() {
            return self.inject_rank_failure(worker_name, &task);
        }

        let message = "oh".to_owned();
        let retryable = !self.rng.one_in(4);
        let is_killed = self.rng.one_in(2);
        let damaged_checkpoint = None;
        let worker = self.worker(worker_name);
        if !is_killed && worker.process(&task).command().is_none() {
            let message = message.clone();
            worker.report(
                &task,
                RankReport::Failed {
                    message,
                    retryable,
                    culprit_rank: None,
                    damaged_checkpoint,
                    out_of_gpu_memory: false,
                },
            );
        }

        let error_exit = ExitCause::Code { code: 1, message, retryable, damaged_checkpoint };
        worker.exit_process(&task, if is_killed { killed_by_signal(9) } else { error_exit });
    }
}
