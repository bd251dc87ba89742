//! The state that a process keeps from one generation of its gang to the next.

use std::collections::BTreeMap;

use algorithms::{Frozen, Problem, Table, Training, last_step};
use api::samples::SampleTally;
use api::{JobSpec, Step};
use learners::Learner;
use ops::Device;
use ops::Flat;
use serde::{Deserialize, Serialize};

use crate::error::TrainError;
use crate::parallel::Mesh;
use crate::state::TrainState;
use crate::train::optimizer::Optimizer;

/// The state that a process keeps from generation to generation.
pub struct Held {
    /// The job.
    pub spec: JobSpec,
    /// Model and data.
    pub training: Training,
    /// Where the parameters are in flat buffers.
    pub table: Table,
    /// The weights of this rank's blocks that are not trained.
    pub frozen: Frozen,
    /// Update rule.
    pub optimizer: Optimizer,
    /// Where tensors live.
    pub device: Device,
    /// NCCL, if the device is a GPU and the job can have several ranks.
    pub gpu: Option<collective::nccl::Nccl>,
    /// The step at which the job ends.
    pub last_step: u64,
    /// What this rank has of the job's state; none before the first generation.
    pub state: Option<TrainState>,
    /// A copy of what another rank has, if no third one has it.
    pub copy: Option<TrainState>,
    /// What this rank had before it received its parts for another mesh. The others may still need it, until
    /// all have theirs.
    pub former: Vec<TrainState>,
    /// What the next update applies.
    pub update: Update,
    /// The job's progress besides its state.
    pub progress: Progress,
    /// The first step that this process has finished, and its loss.
    pub first_loss: Option<(Step, f64)>,
}

/// The sum of the gradients of a step, before it is applied: one buffer for each part of a layout.
#[derive(Debug, Default)]
pub struct Update {
    /// Of the elements of [`Held::state`].
    pub gradient: Vec<Flat>,
    /// Of the elements of [`Held::copy`].
    pub copy: Vec<Flat>,
    /// Both are complete. If another rank has finished this step, this one can do so too, even after the
    /// group has broken.
    pub is_ready: bool,
}

/// A job's progress besides its state; the same on every rank.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Progress {
    /// The last value of each metric.
    #[serde(with = "by_bits")]
    pub metrics: BTreeMap<String, f64>,
    /// Steps in a row that changed nothing.
    pub skipped: u32,
    /// The last step at which validation ran.
    pub evaluated: Option<Step>,
    /// Which samples the state was trained on.
    #[serde(default)]
    pub samples: SampleTally,
    /// What the last gradient was multiplied by; none if the step changed nothing.
    pub scale: Option<f32>,
}

/// Metrics on the wire: JSON has neither NaN nor infinity, and a loss may be either.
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

impl Held {
    /// The neural network.
    ///
    /// # Panics
    /// If the job has a learner.
    pub fn problem(&self) -> &Problem {
        self.training.network().expect("only the steps of a network ask for it")
    }

    /// Gets the frozen weights that a rank computes with.
    ///
    /// # Errors
    /// If the model to start from is damaged.
    pub fn load_frozen(&mut self, mesh: &Mesh, rank: u32) -> Result<(), TrainError> {
        let Some(problem) = self.training.network() else { return Ok(()) };
        let blocks = mesh.runs_of(mesh.place(rank).1).into_iter().flatten();
        let place = (mesh.tensor_place(rank) as usize, &self.device);
        Ok(self.frozen.load((problem, &self.table), blocks, place)?)
    }

    /// The learner, if the job has one.
    pub fn learner(&self) -> Option<&dyn Learner> {
        match &self.training {
            Training::Learner(learner) => Some(&**learner),
            Training::Network(_) => None,
        }
    }

    /// The step at which the job ends, unless a learner is done earlier.
    pub fn planned_end(spec: &JobSpec, training: &Training) -> u64 {
        match training {
            Training::Network(problem) => last_step(spec, problem.train.len()),
            Training::Learner(learner) => {
                learner.steps().min(spec.stop.max_steps.unwrap_or(u64::MAX))
            }
        }
    }

    /// Makes this step the last one if the learner is done.
    pub fn end_if_done(&mut self) {
        let both = self.learner().zip(self.state.as_ref());
        if both.is_some_and(|(learner, state)| learner.is_done(&state.values.read())) {
            self.last_step = self.step().0;
        }
    }

    /// Steps applied; 0 without a state.
    pub fn step(&self) -> Step {
        self.state.as_ref().map(|state| state.step).unwrap_or_default()
    }

    /// Whether a checkpoint is due after this step.
    pub fn checkpoint_is_due(&self, step: Step) -> bool {
        let every = self.spec.checkpoint.every_steps;
        every > 0 && step.0.is_multiple_of(every) && step.0 != self.last_step
    }

    /// Whether validation is due before the last step, which has one in any case.
    pub fn evaluation_is_due(&self, step: Step, progress: &Progress) -> bool {
        let every = self.spec.evaluate.every_steps;
        let is_due = every > 0 && step.0.is_multiple_of(every) && step.0 < self.last_step;
        is_due && progress.evaluated != Some(step)
    }

    /// Ends a step: applies the gradient times `scale`, or changes nothing if there is no `scale`.
    pub fn apply(&mut self, scale: Option<f32>) {
        self.progress.scale = scale;
        let update = std::mem::take(&mut self.update);
        let Self { table, optimizer, state, copy, .. } = self;
        for (state, gradient) in [(state, &update.gradient), (copy, &update.copy)] {
            match (state, scale) {
                (Some(state), Some(scale)) => optimizer.apply(table, state, gradient, scale),
                (Some(state), None) => state.step = Step(state.step.0 + 1),
                (None, _) => {}
            }
        }
    }
}
