//! The steps and the end of a learner, which brings its own loss and update.

use std::time::{Duration, Instant};

use algorithms::{ModelDescriptor, Training};
use api::job::CheckpointPolicy;
use api::protocol::events::{Evaluation, StepMetrics, StepTime};
use api::protocol::session::RankReport;
use api::{Rank, Step};
use learners::{Lanes, Metrics, Tensor};

use super::step::peak_bytes;
use super::{Trainer, stateless};
use crate::error::TrainError;
use crate::recovery::held::Held;

/// A step can take less time than its report, so only one in this time is reported.
const REPORT_EVERY: Duration = Duration::from_millis(100);
/// Shortest time between checkpoints, unless the job has changed `checkpoint.every_steps`.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(10);

/// When a learner last reported and saved, and what it has done since the report.
pub(super) struct Pace {
    reported: Instant,
    saved: Instant,
    steps: u64,
    samples: u64,
}

impl Pace {
    pub(super) fn new() -> Self {
        Self { reported: Instant::now(), saved: Instant::now(), steps: 0, samples: 0 }
    }
}

impl Trainer {
    /// One step, and a checkpoint after it when one is due. Returns what to report, if it is time.
    pub(super) fn learn(&mut self, held: &mut Held) -> Result<Option<StepMetrics>, TrainError> {
        let (Training::Learner(learner), Some(state)) = (&held.training, &mut held.state) else {
            return Err(stateless());
        };
        self.recorder.set_tag(format_args!("step {}", state.step.0));
        let (values, step) = (state.values.on_host(), Step(state.step.0 + 1));
        let mut turn = self.groups.world.turn();
        let mut lanes = Lanes::new(held.spec.batch.lanes.get(), &mut *turn);
        let learners::Step { samples, epoch, loss, metrics, apply } =
            learner.step(values, state.step.0, &mut lanes)?;
        drop(turn);
        if let Some(loss) = loss.filter(|loss| !loss.is_finite()) {
            return Err(diverged(&format!("the loss is {loss} at step {}", step.0)));
        }
        apply(values);
        state.step = step;
        held.end_if_done();
        held.progress.metrics.extend(loss.map(|loss| ("train:loss".to_owned(), loss)));
        self.measured(held, metrics)?;
        let checkpoint = self.checkpoint_if_due(held)?;

        let pace = &mut self.pace;
        (pace.steps, pace.samples) = (pace.steps + 1, pace.samples + samples);
        let spent = pace.reported.elapsed();
        if spent < REPORT_EVERY && step.0 < held.last_step {
            return Ok(None);
        }
        let [total, checkpoint] =
            [spent.as_secs_f64(), checkpoint].map(|all| all / pace.steps as f64);
        let metrics = StepMetrics {
            step,
            last_step: Step(held.last_step),
            epoch,
            loss,
            samples_per_second: pace.samples as f64 / spent.as_secs_f64(),
            time: StepTime {
                total,
                checkpoint,
                compute: total - checkpoint,
                ..StepTime::default()
            },
            memory_bytes: peak_bytes(),
            ..StepMetrics::default()
        };
        *pace = Pace { saved: pace.saved, ..Pace::new() };
        Ok(Some(metrics))
    }

    /// Whether a due checkpoint is left out, because a learner's last one is recent. Rank 0's clock decides.
    pub(super) fn saved_recently(&mut self, held: &Held) -> Result<bool, TrainError> {
        let is_default =
            held.spec.checkpoint.every_steps == CheckpointPolicy::default().every_steps;
        if held.learner().is_none() || !is_default {
            return Ok(false);
        }
        let mut is_recent = [i64::from(self.pace.saved.elapsed() < CHECKPOINT_EVERY)];
        self.groups.world.turn().broadcast((&mut is_recent).into(), Rank(0))?;
        if is_recent == [0] {
            self.pace.saved = Instant::now();
        }
        Ok(is_recent == [1])
    }

    /// Makes and measures the model.
    pub(super) fn conclude(
        &mut self,
        held: &mut Held,
    ) -> Result<Option<(Vec<Tensor>, ModelDescriptor)>, TrainError> {
        let (Some(learner), Some(state)) = (held.learner(), &held.state) else { return Ok(None) };
        self.recorder.set_tag("making the model");
        self.busy("making the model")?;
        let mut turn = self.groups.world.turn();
        let lanes = held.spec.batch.lanes.get();
        let trained = learner.finish(&state.values.read(), &mut Lanes::new(lanes, &mut *turn))?;
        drop(turn);
        let is_broken = |tensor: &&Tensor| !tensor.values.iter().all(|value| value.is_finite());
        if let Some(Tensor { name, .. }) = trained.tensors.iter().find(is_broken) {
            return Err(diverged(&format!("the model's `{name}` are not all finite")));
        }
        self.measured(held, trained.metrics)?;
        let descriptor = ModelDescriptor {
            pictures: trained.pictures,
            ..ModelDescriptor::new(&held.spec.algorithm, &trained.parameters)
        };
        Ok(Some((trained.tensors, descriptor)))
    }

    fn measured(&mut self, held: &mut Held, metrics: Metrics) -> Result<(), TrainError> {
        if metrics.is_empty() {
            return Ok(());
        }
        held.progress.metrics.extend(metrics.clone());
        // They become part of the model's report, whose JSON has no other numbers.
        held.progress.metrics.retain(|_, value| value.is_finite());
        held.progress.evaluated = Some(held.step());
        self.report_evaluation(held, Evaluation { step: held.step(), metrics })
    }

    /// Prints and reports metrics.
    pub(super) fn report_evaluation(
        &self,
        held: &Held,
        found: Evaluation,
    ) -> Result<(), TrainError> {
        if self.is_first() {
            let listed: Vec<String> =
                found.metrics.iter().map(|(name, value)| format!("{name} {value:.4}")).collect();
            println!("step {}/{} {}", found.step.0, held.last_step, listed.join(" "));
            if held.spec.requested.is_some() && held.learner().is_none() {
                print_as_sagemaker(&found, held.spec.evaluate.every_steps);
            }
            self.control.report(&RankReport::Evaluation(found))?;
        }
        Ok(())
    }
}

/// Notebooks draw their curves from lines such as `Epoch[0] Validation-accuracy=0.500000`.
fn print_as_sagemaker(found: &Evaluation, epoch_steps: u64) {
    let epoch = found.step.0.saturating_sub(1) / epoch_steps.max(1);
    for (name, value) in &found.metrics {
        let (first, rest) = name.split_at_checked(1).unwrap_or_default();
        println!("Epoch[{epoch}] {}{}={value:.6}", first.to_uppercase(), rest.replace(':', "-"));
    }
}

fn diverged(what: &str) -> TrainError {
    TrainError::Job(format!(
        "{what}: training diverged; lower the learning rate, or look for huge values in the data"
    ))
}
