//! The step loop of one rank.
//!
//! In each step, the rank computes its blocks' gradients for its *lanes* (fixed groups of
//! microbatches). All lanes are summed in a fixed tree, the sum is divided by the number of
//! targets, and the optimiser applies it. Steps do not involve the coordinator. Between steps, one
//! small all-reduce lets the ranks agree on stopping and on finished checkpoint shards.

mod adapted;
mod archive;
mod device_time;
pub(crate) mod divergence;
mod finish;
mod gpu_meter;
mod learning;
mod mixing;
pub(crate) mod norm;
pub(crate) mod optimizer;
pub(crate) mod order;
mod passes;
mod profiler;
pub(crate) mod progress_reporter;
mod row_gather;
pub(crate) mod sampler;
pub(crate) mod samples;
pub(crate) mod schedule;
mod sharded_model;
pub(crate) mod slowest;
mod stage;
mod step;
mod stream_order;
mod sweeps;

use std::sync::Once;
use std::time::Instant;

use api::protocol::control::ControlSocket;
use api::protocol::events::{Evaluation, SlowestRank, StepMetrics};
use api::protocol::session::{RankReport, StopCause};
use api::{Rank, Step};
use collective::{FlightRecorder, Protocol, ReduceOp};
use planner::PassPlan;

use crate::checkpoints::{CheckpointMetadata, Checkpointer};
use crate::error::TrainError;
use crate::parallel::{
    BlockWeights, GradientReducer, LanePlan, Mesh, ProcessGroups, create_gradient_reducer,
};
use crate::recovery::membership::Membership;
use crate::recovery::rank_state::RankState;
use crate::train::divergence::MicrobatchLosses;
use crate::train::gpu_meter::GpuMeter;
use crate::train::norm::NormSubtrees;
use crate::train::order::SampleOrder;
use crate::train::profiler::Profiler;
use crate::train::progress_reporter::ProgressReporter;
use crate::train::sampler::Sampler;
use crate::train::samples::StepSamples;
use crate::train::slowest::find_slowest_rank;

/// How a rank's work ended, without an error, in one *generation* (the lifetime of a process
/// group).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrainOutcome {
    /// The job ran to its last step and the model is written.
    Finished,
    /// The job was asked to stop, and its state is saved.
    Stopped,
    /// All ranks left the group between two steps, to meet again in the next generation.
    Paused,
}

/// Runs one rank's training loop in one generation.
pub struct Trainer {
    membership: Membership,
    mesh: Mesh,
    lanes: LanePlan,
    passes: PassPlan,
    sampler: Sampler,
    groups: ProcessGroups,
    checkpoints: Checkpointer,
    weights: BlockWeights,
    gradients: Box<dyn GradientReducer>,
    norm_subtrees: NormSubtrees,
    control: ControlSocket,
    recorder: FlightRecorder,
    profiler: Profiler,
    /// `None` on a CPU.
    gpu_meter: Option<GpuMeter>,
    started_at: Instant,
    /// When the last update was enqueued on the GPU. The host does not wait for it, so the next
    /// step's time counts from then.
    update_enqueued_at: Option<Instant>,
    /// This rank's mean compute time per lane in the last step, in microseconds.
    lane_compute_micros: i64,
    /// Time that this rank waited for others in the last step, in microseconds.
    wait_micros: i64,
    /// The previous step's wait time, averaged over all ranks.
    mean_wait_seconds: Option<f64>,
    /// Time that this rank waited for ranks on other hosts in the last step, in microseconds.
    network_wait_micros: i64,
    /// The shortest such wait of any rank in the previous step, unless it is 0.
    network_wait_seconds: Option<f64>,
    /// The slowest rank in the previous step.
    slowest: Option<SlowestRank>,
    /// The losses of this rank's microbatches in the current step.
    losses: MicrobatchLosses,
    learner_pacing: learning::LearnerPacing,
    /// The last step that was reported.
    last_reported_step: Option<u64>,
}

/// A decision between two steps to stop or to pause.
enum BoundaryDecision {
    Stop(StopCause),
    /// This step is the last one.
    Finish,
    Pause,
}

impl Trainer {
    /// Creates this rank's trainer once its process groups are formed.
    pub fn new(
        rank_state: &RankState,
        membership: &Membership,
        mesh: Mesh,
        groups: ProcessGroups,
        checkpoints: Checkpointer,
        control: ControlSocket,
        recorder: FlightRecorder,
    ) -> Self {
        let lanes = LanePlan::new(
            &rank_state.spec.batch,
            &mesh,
            mesh.data_rank_and_stage(membership.rank.0).0,
        );
        let own_lanes = lanes.assigned_lanes().iter().map(|assigned| assigned.lane.into());
        let sampler = match rank_state.training.network() {
            Some(problem) => Sampler::new(&rank_state.spec, &*problem.train, own_lanes.collect()),
            // A learner orders its rows itself.
            None => Sampler::InMemory(SampleOrder::new(rank_state.spec.seed, 1)),
        };

        Self {
            sampler,
            membership: membership.clone(),
            weights: BlockWeights::new(&mesh, &rank_state.table, membership.rank.0),
            gradients: create_gradient_reducer(&rank_state.table, &lanes, &mesh, membership.rank.0),
            norm_subtrees: NormSubtrees::new(&rank_state.table, &mesh, membership.rank.0),
            passes: sweeps::plan_passes(rank_state, &mesh, &lanes),
            mesh,
            lanes,
            groups,
            checkpoints,
            profiler: Profiler::new(control.clone(), membership.rank, rank_state.device.gpu()),
            gpu_meter: GpuMeter::new(rank_state, membership.world_size),
            control,
            recorder,
            started_at: Instant::now(),
            update_enqueued_at: None,
            lane_compute_micros: 0,
            wait_micros: 0,
            mean_wait_seconds: None,
            network_wait_micros: 0,
            network_wait_seconds: None,
            slowest: None,
            losses: MicrobatchLosses::default(),
            learner_pacing: learning::LearnerPacing::new(),
            last_reported_step: None,
        }
    }

    /// Trains until the job finishes, stops or pauses. After an error, `rank_state` holds the last
    /// complete step.
    pub fn run(&mut self, rank_state: &mut RankState) -> Result<TrainOutcome, TrainError> {
        let result = self.run_steps(rank_state);
        if result.is_err() {
            algorithms::free_abandoned_passes();
            self.report_committed();
        }
        result
    }

    fn run_steps(&mut self, rank_state: &mut RankState) -> Result<TrainOutcome, TrainError> {
        // Forget any earlier decision to finish early. A rank that has just joined does not know of
        // it, and all ranks must agree on the last step.
        rank_state.last_step = RankState::planned_last_step(&rank_state.spec, &rank_state.training);

        // The previous generation may have been interrupted between a step and its checkpoint or
        // validation, so run those now.
        if rank_state.step().0 > 0 {
            rank_state.stop_if_learner_done();
            self.checkpoint_if_due(rank_state)?;
            self.evaluate_if_due(rank_state)?;
            if let Some(outcome) = self.handle_step_boundary(rank_state)? {
                return Ok(outcome);
            }
        }

        let first_step = rank_state.step().0 + 1;
        while rank_state.step().0 < rank_state.last_step {
            let run_step = if rank_state.learner().is_some() {
                Self::learner_step
            } else {
                Self::network_step
            };
            self.profiler.start_step(Step(rank_state.step().0 + 1));
            self.profiler.enter_phase("compute");
            if let Some(metrics) = run_step(self, rank_state)? {
                self.profiler.enter_phase("report");
                self.report_step(rank_state, metrics)?;
            }
            if rank_state.step().0 == first_step {
                self.finish_gpu_start(rank_state)?;
            }
            self.evaluate_if_due(rank_state)?;
            if let Some(outcome) = self.handle_step_boundary(rank_state)? {
                return Ok(outcome);
            }
            self.profiler.end_step();
        }

        if rank_state.progress.last_evaluated_step != Some(rank_state.step()) {
            self.evaluate(rank_state)?;
        }

        let _progress_reporter = self.report_waits_for_rank_zero();
        self.finish(rank_state)
    }

    /// Logs where the time until the first step went, and starts to pin memory for checkpoints.
    fn finish_gpu_start(&mut self, rank_state: &RankState) -> Result<(), TrainError> {
        let Some((gpu, state)) = rank_state.device.gpu().zip(rank_state.state.as_ref()) else {
            return Ok(());
        };
        if let Some(line) = crate::startup::finish().filter(|_| self.is_rank_zero()) {
            println!("{line}");
        }

        if rank_state.spec.checkpoint.every_steps == 0 {
            // This frees the memory of a restore.
            gpu.reserve_pinned_memory(0);
            return Ok(());
        }
        self.checkpoints.reserve(&rank_state.table, state)
    }

    /// Keeps a stop from killing the other ranks while rank 0 completes the last checkpoint.
    fn report_waits_for_rank_zero(&self) -> Option<ProgressReporter> {
        (!self.is_rank_zero()).then(|| ProgressReporter::for_awaiting_rank_zero(&self.control))
    }

    /// Stops or pauses between two steps, if requested.
    fn handle_step_boundary(
        &mut self,
        rank_state: &mut RankState,
    ) -> Result<Option<TrainOutcome>, TrainError> {
        match self.agree_on_boundary(rank_state)? {
            None => Ok(None),
            Some(BoundaryDecision::Stop(cause)) => {
                let _progress_reporter = self.report_waits_for_rank_zero();
                self.save_and_stop(rank_state, cause).map(Some)
            }
            Some(BoundaryDecision::Finish) => {
                rank_state.last_step = rank_state.step().0;
                Ok(None)
            }
            Some(BoundaryDecision::Pause) => {
                self.report_committed();
                if let Some(dropped_step) =
                    self.checkpoints.unfinished_step().filter(|_| self.is_rank_zero())
                {
                    println!(
                        "step {}: pausing before the checkpoint at step {} is complete: that checkpoint is dropped",
                        rank_state.step().0,
                        dropped_step.0
                    );
                }
                Ok(Some(TrainOutcome::Paused))
            }
        }
    }

    fn evaluate_if_due(&mut self, rank_state: &mut RankState) -> Result<(), TrainError> {
        if rank_state.evaluation_is_due(rank_state.step(), &rank_state.progress) {
            self.evaluate(rank_state)?;
        }
        Ok(())
    }

    /// Reports complete checkpoints before the group ends, so that they are not lost.
    fn report_committed(&mut self) {
        for checkpoint_info in self.checkpoints.poll_committed().unwrap_or_default() {
            // Ignore the error: reporting fails if the worker is gone, and then this process exits
            // too.
            let _ = self.control.report(&RankReport::Checkpoint(checkpoint_info));
        }
    }

    fn is_rank_zero(&self) -> bool {
        self.membership.rank == Rank(0)
    }

    /// Stages a checkpoint if one is due, and returns the seconds spent.
    fn checkpoint_if_due(&mut self, rank_state: &RankState) -> Result<f64, TrainError> {
        let step = rank_state.step();
        if !rank_state.checkpoint_is_due(step) || self.saved_recently(rank_state)? {
            return Ok(0.0);
        }
        if self.checkpoints.should_skip() {
            if self.is_rank_zero() {
                println!(
                    "step {}: checkpoint skipped, the previous one is still being written",
                    step.0
                );
            }
            return Ok(0.0);
        }

        self.profiler.enter_phase("checkpoint");
        let started_at = Instant::now();
        self.stage_checkpoint(rank_state)?;
        Ok(started_at.elapsed().as_secs_f64())
    }

    fn stage_checkpoint(&mut self, rank_state: &RankState) -> Result<(), TrainError> {
        let Some(state) = &rank_state.state else { return Err(missing_state_error()) };
        self.recorder.set_tag(format_args!("checkpoint at step {}", state.step.0));
        let mut metrics = rank_state.progress.metrics.clone();
        if rank_state.progress.last_evaluated_step != Some(state.step) {
            // The validation of an earlier step says nothing about this one.
            metrics.retain(|name, _| !name.starts_with("validation:"));
        }

        let mut communicator = self.groups.world.lock();
        let metadata = CheckpointMetadata { metrics, samples: rank_state.progress.samples };
        self.checkpoints.stage(&mut *communicator, state.step, &rank_state.table, state, metadata)
    }

    /// Reports the step, and the checkpoints that have been completed meanwhile.
    fn report_step(
        &mut self,
        rank_state: &RankState,
        metrics: StepMetrics,
    ) -> Result<(), TrainError> {
        if !self.is_rank_zero() {
            return Ok(());
        }

        let steps_per_line = (rank_state.last_step / 20).max(1);
        // A learner (classical algorithm) does not report every step, so check whether a multiple
        // of `steps_per_line` has passed since the last report.
        let previous_step =
            self.last_reported_step.replace(metrics.step.0).unwrap_or(metrics.step.0 - 1);
        if metrics.step.0 / steps_per_line > previous_step / steps_per_line
            || metrics.step.0 == rank_state.last_step
        {
            let loss = metrics.loss.map_or(String::new(), |loss| format!(" loss {loss:.4}"));
            let rate =
                metrics.learning_rate.map_or(String::new(), |rate| format!(" rate {rate:.3e}"));
            let step = metrics.step.0;
            let speed = metrics.samples_per_second;
            let gpu = metrics.gpu.as_ref().map_or(String::new(), |gpu| format!(", {gpu}"));
            println!("step {step}/{}{loss}{rate} {speed:.1} samples/s{gpu}", rank_state.last_step);
        }

        self.control.report(&RankReport::Step(metrics))?;
        for checkpoint_info in self.checkpoints.poll_committed()? {
            self.control.report(&RankReport::Checkpoint(checkpoint_info))?;
        }
        Ok(())
    }

    /// Sums all ranks' votes in one small all-reduce: whether any rank wants to stop, whether all
    /// can pause, and whether all shards of the pending checkpoint are written.
    fn agree_on_boundary(
        &mut self,
        rank_state: &RankState,
    ) -> Result<Option<BoundaryDecision>, TrainError> {
        let elapsed = self.started_at.elapsed() + self.membership.elapsed.0;
        let timeout_votes = rank_state.spec.stop.max_time.is_some_and(|limit| elapsed >= limit.0);
        let step = rank_state.step().0;
        self.profiler.enter_phase("agree with the other ranks");
        self.recorder.set_tag(format_args!("agreement after step {step}"));

        let stop_votes = self.control.stop_requested();
        let finish_votes = self.control.model_requested().into();
        let pause_votes = self.control.pause_requested();
        let written_shards = self.checkpoints.poll_shard_written()?;
        let stop_votes = stop_votes.into();
        let timeout_votes = timeout_votes.into();
        let pause_votes = pause_votes.into();
        let mut votes = vec![
            stop_votes,
            timeout_votes,
            written_shards,
            pause_votes,
            self.wait_micros,
            finish_votes,
        ];
        // Each rank gets a slot for its lane time.
        let time_slots = votes.len()..votes.len() + self.membership.world_size as usize;
        votes.resize(time_slots.end, 0);
        votes[time_slots.start + self.membership.rank.0 as usize] = self.lane_compute_micros;
        // With hierarchical collectives, each also gets a slot for its wait for the network.
        let network_start = votes.len();
        if self.mesh.protocol == Protocol::Hierarchical {
            votes.resize(network_start + time_slots.len(), 0);
            votes[network_start + self.membership.rank.0 as usize] = self.network_wait_micros;
        }
        let network_slots = network_start..votes.len();
        // On GPUs, a final slot counts the operations that fell back to the CPU.
        votes.extend(rank_state.device.gpu().map(|_| ops::gpu::fallback_count() as i64));
        self.groups.world.lock().all_reduce(votes.as_mut_slice().into(), ReduceOp::Sum)?;

        if votes.get(network_slots.end).is_some_and(|fallbacks| *fallbacks > 0)
            && self.is_rank_zero()
        {
            warn_of_fallback(step);
        }
        self.slowest = find_slowest_rank(&votes[time_slots]);
        let [
            stop_votes,
            timeout_votes,
            written_shards,
            pause_votes,
            total_wait_micros,
            finish_votes,
        ] = votes[..6]
        else {
            return Err(missing_state_error());
        };
        let mean_wait = total_wait_micros as f64 / 1e6 / f64::from(self.membership.world_size);
        self.mean_wait_seconds = Some(mean_wait);
        // The slowest rank waits for no other, so the shortest wait is that for the network alone.
        let shortest_wait = votes[network_slots].iter().min().filter(|micros| **micros > 0);
        self.network_wait_seconds = shortest_wait.map(|micros| *micros as f64 / 1e6);
        self.checkpoints.commit_if_all_written(&mut *self.groups.world.lock(), written_shards)?;
        if step >= rank_state.last_step {
            return Ok(None);
        }

        // The time limit takes precedence over a stop order. A pause order goes to every rank, and
        // takes effect once all have received it.
        let by_time = (timeout_votes > 0).then_some(BoundaryDecision::Stop(StopCause::MaxTime));
        let by_order = (stop_votes > 0).then_some(BoundaryDecision::Stop(StopCause::Order));
        let all_pause = pause_votes == i64::from(self.membership.world_size);
        let by_order = (finish_votes > 0).then_some(BoundaryDecision::Finish).or(by_order);
        Ok(by_time.or(by_order).or(all_pause.then_some(BoundaryDecision::Pause)))
    }

    /// Evaluates the whole validation set. It is split by lane, so the result is bitwise identical
    /// for any number of ranks.
    fn evaluate(&mut self, rank_state: &mut RankState) -> Result<(), TrainError> {
        let step = rank_state.step();
        rank_state.progress.last_evaluated_step = Some(step);
        if rank_state.training.network().is_none_or(|problem| problem.validation.is_none()) {
            return Ok(());
        }

        self.profiler.enter_phase("validation");
        self.recorder.set_tag(format_args!("validation at step {}", step.0));
        self.report_busy("validation")?;
        self.update_enqueued_at = None;

        let progress_reporter = ProgressReporter::for_validation(&self.control);
        let sums = self
            .validate(rank_state)
            .inspect_err(|_| rank_state.progress.last_evaluated_step = None)?;
        drop(progress_reporter);

        let names = ["validation:loss", "validation:accuracy"].map(str::to_owned);
        rank_state.progress.metrics.extend(names.into_iter().zip(loss_and_accuracy(&sums)));
        self.checkpoints.add_validation_metrics(step, &rank_state.progress.metrics);
        self.report_evaluation(
            rank_state,
            Evaluation { step, metrics: rank_state.progress.metrics.clone() },
        )
    }

    /// Returns a microbatch's offset within the step, and its sample indices.
    fn draw_samples(&mut self, step: &StepSamples, microbatch: u64) -> (u64, Vec<u64>) {
        let (offset, count) = self.lanes.samples(microbatch);
        (offset, self.sampler.samples(step.first + offset, count))
    }

    /// Reports that no step will finish for a while.
    fn report_busy(&self, activity: &str) -> Result<(), TrainError> {
        if self.is_rank_zero() {
            self.control.report(&RankReport::Busy { activity: activity.to_owned() })?;
        }
        Ok(())
    }
}

/// Warns, once, that an operation fell back from the GPU to the CPU.
fn warn_of_fallback(step: u64) {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        println!(
            "step {step}: an operation without a GPU kernel ran on the CPU: the results are correct, but steps are slower"
        );
    });
}

/// Returns the error for a group that was aborted while this rank was computing.
fn interrupted_error() -> TrainError {
    let reason = "the step was abandoned: its process group was aborted".to_owned();
    collective::CollectiveError::Aborted { reason }.into()
}

fn missing_state_error() -> TrainError {
    api::protocol::control::ControlError("a step without a state".into()).into()
}

/// Computes the mean loss and accuracy per target from the sums over all microbatches.
fn loss_and_accuracy(sums: &[f64]) -> [f64; 2] {
    // The sums are: 0 loss, 1 targets, 2 samples, 3 tokens, 4 correct predictions.
    let targets = sums[1].max(1.0);
    [sums[0] / targets, sums[4] / targets]
}
