//! Trains a *learner*: a classical algorithm that supplies its own loss and update rule.

use std::time::{Duration, Instant};

use algorithms::{ModelDescriptor, TrainingTask};
use api::job::CheckpointPolicy;
use api::protocol::events::{Evaluation, StepMetrics, StepTime};
use api::protocol::session::RankReport;
use api::{Rank, Step};
use data::DataError;
use learners::{LaneExecutor, Learner, Metrics, Tensor};

use super::sampler::ABORT_POLL_INTERVAL;
use super::step::peak_memory_bytes;
use super::{Trainer, interrupted_error, missing_state_error};
use crate::error::TrainError;
use crate::recovery::rank_state::RankState;

/// A step can take less time than sending its report, so at most one step per interval is reported.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// Shortest time between checkpoints, unless the job has changed `checkpoint.every_steps`.
const MIN_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// Shortest time between reports that a rank has loaded more of its share of a table.
const LOADING_REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// When a learner last reported and saved, and its progress since that report.
pub(super) struct LearnerPacing {
    last_reported_at: Instant,
    last_saved_at: Instant,
    steps: u64,
    samples: u64,
}

impl LearnerPacing {
    pub(super) fn new() -> Self {
        Self {
            last_reported_at: Instant::now(),
            last_saved_at: Instant::now(),
            steps: 0,
            samples: 0,
        }
    }
}

impl Trainer {
    /// Runs one step, then a checkpoint if due. Returns the step metrics when it is time to report.
    pub(super) fn learner_step(
        &mut self,
        rank_state: &mut RankState,
    ) -> Result<Option<StepMetrics>, TrainError> {
        let (TrainingTask::Learner(learner), Some(state)) =
            (&rank_state.training, &mut rank_state.state)
        else {
            return Err(missing_state_error());
        };

        self.recorder.set_tag(format_args!("step {}", state.step.0));
        let values = state.values.host_slice_mut();
        let step = Step(state.step.0 + 1);
        let mut communicator = self.groups.world.lock();
        let mut lanes = LaneExecutor::new(rank_state.spec.batch.lanes.get(), &mut *communicator);
        self.load_partitions(&**learner, &lanes)?;
        let learners::StepOutcome { samples, epoch, loss, metrics, apply } =
            learner.step(values, state.step.0, &mut lanes)?;
        drop(communicator);

        if let Some(loss) = loss.filter(|loss| !loss.is_finite()) {
            return Err(divergence_error(&format!("the loss is {loss} at step {}", step.0)));
        }

        apply(values);
        state.step = step;
        rank_state.stop_if_learner_done();
        rank_state.progress.metrics.extend(loss.map(|loss| ("train:loss".to_owned(), loss)));
        self.record_metrics(rank_state, metrics)?;
        let checkpoint = self.checkpoint_if_due(rank_state)?;

        let pacing = &mut self.learner_pacing;
        (pacing.steps, pacing.samples) = (pacing.steps + 1, pacing.samples + samples);
        let elapsed = pacing.last_reported_at.elapsed();
        if elapsed < MIN_REPORT_INTERVAL && step.0 < rank_state.last_step {
            return Ok(None);
        }

        let [total, checkpoint] =
            [elapsed.as_secs_f64(), checkpoint].map(|seconds| seconds / pacing.steps as f64);
        let metrics = StepMetrics {
            step,
            last_step: Step(rank_state.last_step),
            epoch,
            loss,
            samples_per_second: pacing.samples as f64 / elapsed.as_secs_f64(),
            time: StepTime {
                total,
                checkpoint,
                compute: total - checkpoint,
                ..StepTime::default()
            },
            memory_bytes: peak_memory_bytes(),
            ..StepMetrics::default()
        };
        *pacing = LearnerPacing { last_saved_at: pacing.last_saved_at, ..LearnerPacing::new() };
        Ok(Some(metrics))
    }

    /// Loads any partitions of streamed tables that this rank lacks, as after a resume or a resize.
    /// Fails if the process group is aborted, so that this rank can join the next one with its state.
    fn load_partitions(
        &self,
        learner: &dyn Learner,
        lanes: &LaneExecutor<'_>,
    ) -> Result<(), TrainError> {
        let mut last_report_at = None::<Instant>;
        for table in learner.partitioned_tables() {
            let mut reported_progress = None;
            while !table
                .load_partitions(lanes.local_lanes(), ABORT_POLL_INTERVAL)
                .map_err(loading_error)?
            {
                if self.control.is_interrupted() {
                    return Err(interrupted_error());
                }

                // A stuck load must fall silent, so that the leader detects the hang. The store
                // reports its own outages.
                let progress = Some(table.load_progress());
                let is_due =
                    last_report_at.is_none_or(|time| time.elapsed() >= LOADING_REPORT_INTERVAL);
                if is_due && progress != reported_progress {
                    reported_progress = progress;
                    last_report_at = Some(Instant::now());
                    self.control.report(&RankReport::Busy { activity: "the data".into() })?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether to skip a due checkpoint because the learner's last one is recent. Rank 0's
    /// clock decides.
    pub(super) fn saved_recently(&mut self, rank_state: &RankState) -> Result<bool, TrainError> {
        let is_default =
            rank_state.spec.checkpoint.every_steps == CheckpointPolicy::default().every_steps;
        if rank_state.learner().is_none() || !is_default {
            return Ok(false);
        }

        let mut is_recent =
            [i64::from(self.learner_pacing.last_saved_at.elapsed() < MIN_CHECKPOINT_INTERVAL)];
        self.groups.world.lock().broadcast((&mut is_recent).into(), Rank(0))?;
        if is_recent == [0] {
            self.learner_pacing.last_saved_at = Instant::now();
        }
        Ok(is_recent == [1])
    }

    /// Builds and evaluates a learner's final model. Returns `None` for a neural network.
    pub(super) fn finalize_learner(
        &mut self,
        rank_state: &mut RankState,
    ) -> Result<Option<(Vec<Tensor>, ModelDescriptor)>, TrainError> {
        let (Some(learner), Some(state)) = (rank_state.learner(), &rank_state.state) else {
            return Ok(None);
        };
        self.recorder.set_tag("making the model");
        self.report_busy("making the model")?;
        let mut communicator = self.groups.world.lock();
        let mut lanes = LaneExecutor::new(rank_state.spec.batch.lanes.get(), &mut *communicator);
        self.load_partitions(learner, &lanes)?;
        let trained = learner.finish(&state.values.read(), &mut lanes)?;
        drop(communicator);

        let has_non_finite =
            |tensor: &&Tensor| !tensor.values.iter().all(|value| value.is_finite());
        if let Some(Tensor { name, .. }) = trained.tensors.iter().find(has_non_finite) {
            return Err(divergence_error(&format!("the model's `{name}` are not all finite")));
        }

        self.record_metrics(rank_state, trained.metrics)?;
        let descriptor = ModelDescriptor {
            visualizations: trained.charts,
            ..ModelDescriptor::new(&rank_state.spec.algorithm, &trained.parameters)
        };
        Ok(Some((trained.tensors, descriptor)))
    }

    fn record_metrics(
        &mut self,
        rank_state: &mut RankState,
        metrics: Metrics,
    ) -> Result<(), TrainError> {
        if metrics.is_empty() {
            return Ok(());
        }
        rank_state.progress.metrics.extend(metrics.clone());
        // The metrics go into the model's report, and JSON supports only finite numbers.
        rank_state.progress.metrics.retain(|_, value| value.is_finite());
        rank_state.progress.last_evaluated_step = Some(rank_state.step());
        self.report_evaluation(rank_state, Evaluation { step: rank_state.step(), metrics })
    }

    /// Prints and reports metrics.
    pub(super) fn report_evaluation(
        &self,
        rank_state: &RankState,
        evaluation: Evaluation,
    ) -> Result<(), TrainError> {
        if self.is_rank_zero() {
            let formatted: Vec<String> = evaluation
                .metrics
                .iter()
                .map(|(name, value)| format!("{name} {value:.4}"))
                .collect();
            println!("step {}/{} {}", evaluation.step.0, rank_state.last_step, formatted.join(" "));
            if rank_state.spec.requested.is_some() && rank_state.learner().is_none() {
                print_as_sagemaker(&evaluation, rank_state.spec.evaluate.every_steps);
            }
            self.control.report(&RankReport::Evaluation(evaluation))?;
        }
        Ok(())
    }
}

/// Prints lines such as `Epoch[0] Validation-accuracy=0.500000`, from which SageMaker notebooks
/// plot their curves.
fn print_as_sagemaker(evaluation: &Evaluation, epoch_steps: u64) {
    let epoch = evaluation.step.0.saturating_sub(1) / epoch_steps.max(1);
    for (name, value) in &evaluation.metrics {
        let (first, rest) = name.split_at_checked(1).unwrap_or_default();
        println!("Epoch[{epoch}] {}{}={value:.6}", first.to_uppercase(), rest.replace(':', "-"));
    }
}

/// Makes I/O errors retryable: some rank has read the partition before, so a restart may help.
fn loading_error(error: DataError) -> TrainError {
    match error {
        DataError::Preparation(_) | DataError::Unreadable { .. } => {
            TrainError::Fetch(error.to_string())
        }
        _ => error.into(),
    }
}

fn divergence_error(symptom: &str) -> TrainError {
    TrainError::Job(format!(
        "{symptom}: training diverged; lower the learning rate, or check for huge values in the data"
    ))
}
