//! The public face of a training run.
//!
//! The state is saved or sent to other ranks only at the start of [`Run::step`]. It therefore
//! always includes the effects of the program's code after the previous step, and that code affects
//! the state exactly once, whichever ranks are lost.

mod recovery;
mod training;
mod validation;
mod voting;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use std::{env, mem, thread};

use burn::lr_scheduler::module_lr_scheduler::ModuleLearningRate;
use burn::module::Module;
use burn::optim::ModuleOptimizer;
use burn::tensor::Device;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::checkpoints::Checkpoints;
use crate::encoding::Signature;
use crate::error::{BoxError, Error, ErrorKind, Result};
use crate::group::Group;
use crate::link::WorkerLink;
use crate::model_files::save_model;
use crate::order::SampleOrder;
use crate::settings::Settings;
use crate::state::TrainingState;
use crate::step::{Batch, Loss, Step};
use crate::weights;

/// Whether this process has had a run in a cluster. A second would load the first's checkpoint.
static HAS_JOINED_CLUSTER: AtomicBool = AtomicBool::new(false);

type Schedule<S> = Box<dyn FnMut(u64, &S) -> ModuleLearningRate>;

enum Phase {
    /// This process does not have the run's state yet.
    Joining,
    /// The program runs its code before the loop, while other ranks may already be inside it.
    BeforeLoop,
    InLoop,
    Finished,
    Failed(Error),
}

/// One rank of a data-parallel training run, with a module `M` and your own state `S`.
///
/// Every rank must make the same calls, except for [`Run::log`] and [`Run::stop`].
pub struct Run<M, S = ()> {
    settings: Settings,
    /// The training device, with autodiff.
    device: Device,
    state: TrainingState<M, S>,
    order: SampleOrder,
    phase: Phase,
    wants_to_stop: bool,
    was_finish_called: bool,

    schedule: Schedule<S>,
    /// The last step that `schedule` was called for, and its result.
    scheduled_rate: (u64, ModuleLearningRate),

    link: Arc<WorkerLink>,
    group: Group,
    /// What must be equal on all ranks.
    signature: Signature,
    warnings: BTreeSet<String>,
    /// The last step whose logged metrics this process has reported.
    reported_step: Option<u64>,

    checkpoints: Checkpoints,
    /// Every rank tracks the last checkpoint's step and time, because any may become rank 0.
    saved_step: u64,
    saved_at: Instant,
    /// Whether a checkpoint is due, but has not been handed over yet.
    is_save_pending: bool,
}

impl<M: Module> Run<M> {
    /// Creates the model, connects to the other ranks, and restores the newest state from them or
    /// from a checkpoint. A spare waits here until it is needed.
    ///
    /// `new_model` receives `device`, seeded and with autodiff enabled.
    ///
    /// # Errors
    /// If a setting is invalid, or the program does not match the other ranks or the checkpoint.
    pub fn join(
        device: &Device,
        new_model: impl FnOnce(&Device) -> M,
        optimizer: impl Into<ModuleOptimizer>,
        settings: Settings,
    ) -> Result<Self, Error> {
        Self::join_with_state(device, new_model, optimizer, settings, ())
    }
}

impl<M: Module, S: Serialize + DeserializeOwned> Run<M, S> {
    /// Like [`Run::join`], with a small value of your own that is saved and recovered with the
    /// model. Change it inside the loop, in the same way on every rank; each step checks this.
    ///
    /// This run stops after three epochs without improvement, and keeps its best model:
    ///
    /// ```
    /// # use burn::{nn::{Linear, LinearConfig}, optim::SgdConfig, prelude::*};
    /// # use cohort_burn::{Run, Settings};
    /// # let folder = tempfile::tempdir()?;
    /// # let settings = Settings::new(4, 4).epochs(9).learning_rate(0.0).model_dir(folder.path());
    /// # let device = Device::flex();
    /// # let optimizer = SgdConfig::new().init();
    /// # let new_model = |device: &Device| LinearConfig::new(1, 1).init(device);
    /// # let loss = |model: &Linear, _: &[usize]| model.weight.val().square().mean();
    /// let mut run = Run::join_with_state(&device, new_model, optimizer, settings, 0_u32)?;
    /// while let Some(step) = run.step(|model, batch| Ok(loss(model, batch.indices)))? {
    ///     if step.ends_epoch {
    ///         let [score] = run.validate(["loss"], 10, |model, batch| {
    ///             Ok([loss(model, batch.indices).into_scalar()])
    ///         })?;
    ///
    ///         let stale_epochs = if run.keep_if_lowest(score) { 0 } else { run.state() + 1 };
    ///         *run.state_mut() = stale_epochs;
    ///         if stale_epochs == 3 {
    ///             run.stop();
    ///         }
    ///     }
    /// }
    /// # assert_eq!(run.completed(), 4);
    /// let best_model = run.finish()?;
    /// # Ok::<(), cohort_burn::BoxError>(())
    /// ```
    ///
    /// # Errors
    /// As for [`Run::join`], or if `state` cannot be serialized and deserialized.
    pub fn join_with_state(
        device: &Device,
        new_model: impl FnOnce(&Device) -> M,
        optimizer: impl Into<ModuleOptimizer>,
        settings: Settings,
        state: S,
    ) -> Result<Self, Error> {
        settings.validate()?;
        let device = device.clone().autodiff();
        device.seed(settings.seed);
        let state = TrainingState::new(new_model(&device), optimizer.into(), state)?;

        let checkpoints = Checkpoints::open(settings.checkpoint_dir.as_deref())?;
        let is_in_cluster = matches!(checkpoints, Checkpoints::Worker(_));
        if is_in_cluster && HAS_JOINED_CLUSTER.swap(true, Ordering::Relaxed) {
            return Err(Error::usage(
                "this process has already had a Run; use one `cluster run` for each",
            ));
        }

        let learning_rate = settings.learning_rate;
        let mut run = Self {
            settings,
            device,
            state,
            order: SampleOrder::default(),
            phase: Phase::Joining,
            wants_to_stop: false,
            was_finish_called: false,
            schedule: Box::new(move |_, _| learning_rate.into()),
            scheduled_rate: Default::default(),
            link: WorkerLink::open()?,
            group: Group::alone(),
            signature: Signature::new(),
            warnings: BTreeSet::new(),
            reported_step: None,
            checkpoints,
            saved_step: 0,
            saved_at: Instant::now(),
            is_save_pending: false,
        };
        run.signature = run.describe_program()?;
        run.regroup().map_err(|error| run.fail(error))?;
        run.enter_user_code();
        Ok(run)
    }

    /// Computes the learning rate from the step's number and your state. Call it before the loop.
    ///
    /// `schedule` is called once for every step in order, including the steps before this process
    /// joined. One of Burn's schedulers therefore works too: `move |_, _| scheduler.step()`. Those
    /// earlier calls get the current state, so do not accumulate anything from it in the closure.
    ///
    /// ```
    /// # fn example(run: &mut cohort_burn::Run<burn::nn::Linear>) {
    /// run.set_schedule(|step, _| 0.01 * (step as f64 / 100.0).min(1.0));
    /// # }
    /// ```
    pub fn set_schedule<R: Into<ModuleLearningRate>>(
        &mut self,
        mut schedule: impl FnMut(u64, &S) -> R + 'static,
    ) {
        if matches!(self.phase, Phase::InLoop) {
            self.fail(Error::usage(
                "set_schedule was called inside the loop, so a new rank would miss it; call it \
                 before the loop, and let the schedule read the run's state",
            ));
        }
        self.schedule = Box::new(move |step, state| schedule(step, state).into());
    }

    /// Trains on the next global batch. Returns `None` when training is over.
    ///
    /// `loss` is called for each of this rank's microbatches, and returns their mean loss or a
    /// [`Loss::sum`]. If a rank is lost, the step is computed again, so avoid side effects in it.
    /// A rank can also miss a step that the others have applied. It then copies their state, which
    /// includes what your code did after that step, and returns the following step.
    ///
    /// When the cluster stops the run, this saves a checkpoint and **exits the process**, so that
    /// the code after the loop never sees a half-trained model.
    ///
    /// # Errors
    /// If `loss` fails or is not finite, the ranks disagree, or a checkpoint cannot be used. Later
    /// calls return the same error.
    pub fn step<L: Into<Loss>>(
        &mut self,
        mut loss: impl FnMut(&M, &Batch<'_, S>) -> Result<L, BoxError>,
    ) -> Result<Option<Step>, Error> {
        self.with_recovery(|run| {
            let Some(checkpoint_time) = run.agree_on_next_step()? else { return Ok(None) };
            run.train_step(&mut loss, checkpoint_time).map(Some)
        })
    }

    /// Keeps the current weights for [`Run::finish`] if `score` is the lowest so far, and returns
    /// whether it is. Negate a score where higher is better. NaN is never the lowest.
    pub fn keep_if_lowest(&mut self, score: f64) -> bool {
        self.refuse_before_loop("keep_if_lowest");
        let is_best = score < self.state.progress.best_score.unwrap_or(f64::INFINITY);
        if is_best {
            self.state.progress.best_score = Some(score);
            self.state.best_weights = weights::read(&self.state.module);
        }
        is_best
    }

    /// Ends training on all ranks, as if the last completed step were the final one.
    pub fn stop(&mut self) {
        self.wants_to_stop = true;
    }

    /// Ends training, and returns the best model, or the last if none was kept, in inference mode.
    /// Rank 0 also writes it to `model.bpk` in the model folder.
    ///
    /// # Errors
    /// If the run has failed, or the last checkpoint or the model cannot be written.
    pub fn finish(mut self) -> Result<M, Error> {
        self.was_finish_called = true;
        self.stop();
        self.with_recovery(Self::agree_on_next_step)?;

        let best_weights = mem::take(&mut self.state.best_weights);
        if !best_weights.is_empty() {
            self.state.set_weights(best_weights);
        }

        if self.rank() == 0 {
            let cluster_folder = env::var_os("CLUSTER_MODEL_DIR").map(PathBuf::from);
            let folder = cluster_folder.as_ref().unwrap_or(&self.settings.model_dir);
            save_model(self.model(), self.settings.seed, folder).map_err(|error| {
                Error::retryable(format!("cannot write the model to {}: {error}", folder.display()))
            })?;
        }
        Ok(self.model())
    }

    /// Returns the current model in inference mode. No tensor is copied.
    pub fn model(&self) -> M {
        self.state.module.valid()
    }

    /// Returns your state.
    pub fn state(&self) -> &S {
        &self.state.user
    }

    /// Returns your state, to be changed inside the loop, in the same way on every rank.
    pub fn state_mut(&mut self) -> &mut S {
        self.refuse_before_loop("state_mut");
        &mut self.state.user
    }

    /// Returns the number of completed steps, including those before this process joined.
    pub fn completed(&self) -> u64 {
        self.state.progress.completed
    }

    /// Returns this process's rank, which can change at any step.
    pub fn rank(&self) -> u32 {
        self.group.rank
    }

    /// Returns the number of ranks, which can change at any step.
    pub fn world_size(&self) -> u32 {
        self.group.size
    }

    /// Repeats `action` until no change of the ranks interrupts it.
    fn with_recovery<T>(&mut self, mut action: impl FnMut(&mut Self) -> Result<T>) -> Result<T> {
        if let Phase::Failed(error) = &self.phase {
            return Err(error.clone());
        }

        self.link.state().in_user_code_since = None;
        loop {
            match action(self) {
                Ok(value) => return Ok(value),
                Err(error) if error.is_interruption() => {
                    self.report_interruption(&error);
                    self.regroup().map_err(|error| self.fail(error))?;
                }
                Err(error) => return Err(self.fail(error)),
            }
        }
    }

    /// Makes an error permanent, and tells the cluster if a retry cannot help.
    fn fail(&mut self, error: Error) -> Error {
        if error.kind == ErrorKind::Usage {
            let fields = json!({ "message": error.to_string(), "retryable": false });
            self.link.report("failed", fields);
        }
        self.phase = Phase::Failed(error.clone());
        error
    }

    fn refuse_before_loop(&mut self, method: &str) {
        if matches!(self.phase, Phase::BeforeLoop) {
            self.fail(Error::usage(format!(
                "{method} was called before the first step, where a new rank would repeat it on \
                 the restored state; call it inside the loop"
            )));
        }
    }

    fn enter_user_code(&self) {
        let mut link_state = self.link.state();
        link_state.in_user_code_since = (!link_state.is_released).then(Instant::now);
    }

    fn warn_once(&mut self, text: String) {
        if self.rank() == 0 && self.warnings.insert(text.clone()) {
            eprintln!("warning: {text}");
            self.link.report("warning", json!({ "text": text }));
        }
    }
}

impl<M, S> Drop for Run<M, S> {
    fn drop(&mut self) {
        let has_trained = matches!(self.phase, Phase::InLoop | Phase::Finished);
        if has_trained && !self.was_finish_called && self.group.rank == 0 && !thread::panicking() {
            eprintln!("warning: no model was written, because the program did not call finish()");
        }
    }
}
