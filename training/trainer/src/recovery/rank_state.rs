//! The state that a rank process retains across generations, that is, when the job's set of ranks
//! changes. A job trains either a neural network or a *learner* (a classical algorithm).

use std::collections::BTreeMap;

use algorithms::{NetworkProblem, ParamTable, TrainingTask, last_step};
use api::samples::SampleTally;
use api::{JobSpec, Step};
use learners::Learner;
use ops::Device;
use ops::FlatBuffer;
use serde::{Deserialize, Serialize};

use crate::error::TrainError;
use crate::parallel::{FrozenState, Mesh};
use crate::state::TrainState;
use crate::train::optimizer::Optimizer;

/// The state that a process keeps from generation to generation.
pub struct RankState {
    /// The job.
    pub spec: JobSpec,
    /// Model and data.
    pub training: TrainingTask,
    /// Ends an error about different data with the files that were removed or changed since the job
    /// began. Empty if there are none.
    pub changed_files_hint: String,
    /// Whether to accept a checkpoint whose data digest covers pixels from other image decoders.
    pub accepts_other_pixels: bool,
    /// Where the parameters are in flat buffers.
    pub table: ParamTable,
    /// The weights of this rank's blocks that are not trained.
    pub frozen_weights: FrozenState,
    /// Update rule.
    pub optimizer: Optimizer,
    /// Where tensors live.
    pub device: Device,
    /// NCCL, if the device is a GPU and the job can have several ranks.
    pub nccl: Option<collective::nccl::Nccl>,
    /// The step at which the job ends.
    pub last_step: u64,
    /// This rank's part of the training state. `None` before the first generation.
    pub state: Option<TrainState>,
    /// A backup of another rank's part, kept when that part is not otherwise replicated.
    pub backup: Option<TrainState>,
    /// The parts that this rank held before the state was redistributed. They are kept until every
    /// rank has received its new part.
    pub previous_states: Vec<TrainState>,
    /// The gradients for the next update.
    pub update: PendingUpdate,
    /// Metrics and counters that accompany the state.
    pub progress: TrainProgress,
    /// The first step that this process has finished, and its loss.
    pub first_loss: Option<(Step, f64)>,
}

/// A step's summed gradients before they are applied, with one buffer per parameter slice.
#[derive(Debug, Default)]
pub struct PendingUpdate {
    /// The gradient for [`RankState::state`].
    pub gradient: Vec<FlatBuffer>,
    /// The gradient for [`RankState::backup`].
    pub backup_gradient: Vec<FlatBuffer>,
    /// Whether both gradients are complete. If so, this rank can finish a step that another rank
    /// has finished, even after the group breaks.
    pub is_ready: bool,
}

/// A job's metrics and counters. Identical on every rank.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TrainProgress {
    /// The last value of each metric.
    #[serde(with = "by_bits")]
    pub metrics: BTreeMap<String, f64>,
    /// The number of consecutive steps whose update was skipped.
    #[serde(rename = "skipped")]
    pub skipped_steps: u32,
    /// The last step at which validation ran.
    #[serde(rename = "evaluated")]
    pub last_evaluated_step: Option<Step>,
    /// Which samples the state was trained on.
    #[serde(default)]
    pub samples: SampleTally,
    /// The factor applied to the last gradient, or `None` if the update was skipped.
    #[serde(rename = "scale")]
    pub gradient_scale: Option<f32>,
}

/// Serializes metrics as raw bits, because JSON has neither NaN nor infinity and a loss may be
/// either.
mod by_bits {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(
        metrics: &BTreeMap<String, f64>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_map(metrics.iter().map(|(name, value)| (name, value.to_bits())))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<String, f64>, D::Error> {
        let bits: BTreeMap<String, u64> = BTreeMap::deserialize(deserializer)?;
        Ok(bits.into_iter().map(|(name, value)| (name, f64::from_bits(value))).collect())
    }
}

impl RankState {
    /// Returns the neural network and its data.
    ///
    /// # Panics
    /// If the job has a learner.
    pub fn problem(&self) -> &NetworkProblem {
        self.training.network().expect("only the steps of a network ask for it")
    }

    /// Loads the frozen weights that a rank needs.
    ///
    /// # Errors
    /// Fails if the base model is damaged.
    pub fn load_frozen(&mut self, mesh: &Mesh, rank: u32) -> Result<(), TrainError> {
        let Some(problem) = self.training.network() else { return Ok(()) };
        Ok(self.frozen_weights.load(problem, &self.table, mesh, rank, &self.device)?)
    }

    /// Frees all parts of the state and their gradients, to make room for new ones.
    pub fn free_state(&mut self) {
        self.state = None;
        self.backup = None;
        self.previous_states.clear();
        self.update = PendingUpdate::default();
    }

    /// Returns the learner, if the job has one.
    pub fn learner(&self) -> Option<&dyn Learner> {
        match &self.training {
            TrainingTask::Learner(learner) => Some(&**learner),
            TrainingTask::Network(_) => None,
        }
    }

    /// Returns the job's last step, assuming that a learner does not finish early.
    pub fn planned_last_step(spec: &JobSpec, training: &TrainingTask) -> u64 {
        match training {
            TrainingTask::Network(problem) => last_step(spec, problem.train.len()),
            TrainingTask::Learner(learner) => {
                learner.total_steps().min(spec.stop.max_steps.unwrap_or(u64::MAX))
            }
        }
    }

    /// Makes this step the last one if the learner is done.
    pub fn stop_if_learner_done(&mut self) {
        let learner_and_state = self.learner().zip(self.state.as_ref());
        if learner_and_state.is_some_and(|(learner, state)| learner.is_done(&state.values.read())) {
            self.last_step = self.step().0;
        }
    }

    /// Returns the number of steps applied, or 0 without a state.
    pub fn step(&self) -> Step {
        self.state.as_ref().map(|state| state.step).unwrap_or_default()
    }

    /// Returns whether a checkpoint is due after `step`.
    pub fn checkpoint_is_due(&self, step: Step) -> bool {
        let interval = self.spec.checkpoint.every_steps;
        interval > 0 && step.0.is_multiple_of(interval) && step.0 != self.last_step
    }

    /// Returns whether a periodic validation is due. The last step is excluded, because it is
    /// always validated.
    pub fn evaluation_is_due(&self, step: Step, progress: &TrainProgress) -> bool {
        let interval = self.spec.evaluate.every_steps;
        let is_due = interval > 0 && step.0.is_multiple_of(interval) && step.0 < self.last_step;
        is_due && progress.last_evaluated_step != Some(step)
    }

    /// Finishes a step by applying the gradient times `scale`. With `None`, only advances the step
    /// counter.
    pub fn apply_update(&mut self, scale: Option<f32>) {
        self.progress.gradient_scale = scale;
        let update = std::mem::take(&mut self.update);
        let Self { table, optimizer, state, backup, .. } = self;
        for (state, gradient) in [(state, &update.gradient), (backup, &update.backup_gradient)] {
            match (state, scale) {
                (Some(state), Some(scale)) => optimizer.apply(table, state, gradient, scale),
                (Some(state), None) => state.step = Step(state.step.0 + 1),
                (None, _) => {}
            }
        }
    }
}
