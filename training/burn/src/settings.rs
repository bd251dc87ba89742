//! The settings of a run, and their validation.

use std::path::PathBuf;
use std::time::Duration;

use crate::encoding::Signature;
use crate::error::{Error, Result};

const DEFAULT_MICROBATCHES: usize = 4;

/// How long to train, on how much data, and when to save.
///
/// ```
/// let settings = cohort_burn::Settings::new(60_000, 256).epochs(5).microbatches(8);
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Settings {
    pub(crate) samples: usize,
    pub(crate) global_batch: usize,
    pub(crate) microbatches: u32,
    epochs: Option<u64>,
    steps: Option<u64>,
    pub(crate) learning_rate: f64,
    pub(crate) seed: u64,
    pub(crate) shuffle: bool,
    pub(crate) checkpoint_steps: Option<u64>,
    pub(crate) checkpoint_interval: Duration,
    pub(crate) checkpoint_dir: Option<PathBuf>,
    pub(crate) model_dir: PathBuf,
}

impl Settings {
    /// Trains on the indices `0..samples`, with `global_batch` of them per step on all ranks
    /// together. The last batch of an epoch may be shorter.
    pub fn new(samples: usize, global_batch: usize) -> Self {
        Self {
            samples,
            global_batch,
            microbatches: global_batch.min(DEFAULT_MICROBATCHES) as u32,
            epochs: None,
            steps: None,
            learning_rate: 1e-3,
            seed: 0,
            shuffle: true,
            checkpoint_steps: None,
            checkpoint_interval: Duration::from_secs(60),
            checkpoint_dir: None,
            model_dir: "model".into(),
        }
    }

    /// Ends after this many passes over the data. The default is 1, unless `steps` is set.
    pub fn epochs(self, epochs: u64) -> Self {
        Self { epochs: Some(epochs), ..self }
    }

    /// Ends after this many steps, or after `epochs` if that is set and comes first.
    pub fn steps(self, steps: u64) -> Self {
        Self { steps: Some(steps), ..self }
    }

    /// Sets a constant learning rate (default 0.001). [`crate::Run::set_schedule`] overrides it.
    pub fn learning_rate(self, learning_rate: f64) -> Self {
        Self { learning_rate, ..self }
    }

    /// Splits each global batch into this many forward passes (default 4), which is also the most
    /// ranks that can work at once. The number affects dropout, batch norm and rounding.
    pub fn microbatches(self, microbatches: u32) -> Self {
        Self { microbatches, ..self }
    }

    /// Seeds the initial weights, the data order and Burn's random numbers (default 0).
    pub fn seed(self, seed: u64) -> Self {
        Self { seed, ..self }
    }

    /// Sets whether each epoch has a new random order (default true).
    pub fn shuffle(self, shuffle: bool) -> Self {
        Self { shuffle, ..self }
    }

    /// Also saves a checkpoint at every multiple of `steps`.
    pub fn checkpoint_steps(self, steps: u64) -> Self {
        Self { checkpoint_steps: Some(steps), ..self }
    }

    /// Sets the time between checkpoints (default 60 s).
    pub fn checkpoint_interval(self, checkpoint_interval: Duration) -> Self {
        Self { checkpoint_interval, ..self }
    }

    /// Outside a cluster, saves to and resumes from this folder. By default, such a run has no
    /// checkpoints. In a cluster, they always go to the store.
    pub fn checkpoint_dir(self, folder: impl Into<PathBuf>) -> Self {
        Self { checkpoint_dir: Some(folder.into()), ..self }
    }

    /// Writes the model to this folder (default `model`), unless `CLUSTER_MODEL_DIR` is set.
    pub fn model_dir(self, folder: impl Into<PathBuf>) -> Self {
        Self { model_dir: folder.into(), ..self }
    }

    pub(crate) fn validate(&self) -> Result<()> {
        let counts = [
            ("samples", Some(self.samples as u64)),
            ("global_batch", Some(self.global_batch as u64)),
            ("microbatches", Some(u64::from(self.microbatches))),
            ("epochs", self.epochs),
            ("steps", self.steps),
            ("checkpoint_steps", self.checkpoint_steps),
        ];
        if let Some((name, _)) = counts.iter().find(|(_, count)| *count == Some(0)) {
            return Err(Error::usage(format!("{name} is 0; expected at least 1")));
        }

        if self.microbatches as usize > self.global_batch {
            return Err(Error::usage(format!(
                "microbatches is {}; expected at most the global batch of {}",
                self.microbatches, self.global_batch
            )));
        }
        Ok(())
    }

    pub(crate) fn steps_per_epoch(&self) -> u64 {
        self.samples.div_ceil(self.global_batch) as u64
    }

    pub(crate) fn last_step(&self) -> u64 {
        // Workers reject larger step numbers, which programs may use to mean "until stopped".
        const MAX_STEP: u64 = 1 << 40;

        let by_epochs = self.epochs.map(|epochs| epochs.saturating_mul(self.steps_per_epoch()));
        let earliest = by_epochs.into_iter().chain(self.steps).min();
        earliest.unwrap_or(self.steps_per_epoch()).min(MAX_STEP)
    }

    /// Returns the settings that determine each step's samples, and so cannot change on resume.
    pub(crate) fn data_order(&self) -> Signature {
        Signature::from([
            ("the number of samples".into(), self.samples.to_string()),
            ("global_batch".into(), self.global_batch.to_string()),
            ("seed".into(), self.seed.to_string()),
            ("shuffle".into(), self.shuffle.to_string()),
        ])
    }
}
