//! Trains your own [Burn](burn) 0.22.1 model on a Cohort cluster.
//!
//! A program that uses [`Run`] works alone with `cargo run`. Under `cluster run`, each of its
//! processes is a *rank* of a data-parallel run. Ranks can join, leave or die at any time, and the
//! weights do not depend on their number.
//!
//! ```
//! use burn::nn::LinearConfig;
//! use burn::optim::SgdConfig;
//! use burn::prelude::*;
//! use cohort_burn::{Run, Settings};
//!
//! let device = Device::flex();
//! let new_model = |device: &Device| LinearConfig::new(1, 1).init(device);
//! let settings = Settings::new(64, 16).epochs(30).learning_rate(0.5);
//! # let folder = tempfile::tempdir()?;
//! # let settings = settings.model_dir(folder.path());
//!
//! let mut run = Run::join(&device, new_model, SgdConfig::new().init(), settings)?;
//! while let Some(step) = run.step(|model, batch| {
//!     let values: Vec<f32> = batch.indices.iter().map(|index| *index as f32 / 64.0).collect();
//!     let x = Tensor::<1>::from_data(values.as_slice(), batch.device).reshape([-1, 1]);
//!     let error = model.forward(x.clone()) - x * 3.0;
//!     Ok(error.square().mean())
//! })? {
//!     if step.ends_epoch && run.rank() == 0 {
//!         println!("epoch {}: loss {}", step.epoch, step.loss);
//!     }
//! }
//!
//! let model = run.finish()?;
//! assert!((model.weight.val().into_scalar::<f32>() - 3.0).abs() < 0.01);
//! # Ok::<(), cohort_burn::BoxError>(())
//! ```
//!
//! A new rank runs the program from its first line, and enters the loop at the current step. Keep
//! every value that must outlive a step in the run's state: see [`Run::join_with_state`].

mod checkpoints;
mod encoding;
mod error;
mod gradients;
mod group;
mod link;
mod model_files;
mod order;
mod parameters;
mod run;
#[cfg(feature = "serve")]
mod serve;
mod settings;
mod state;
mod step;
#[cfg(test)]
mod tests;
mod weights;

pub use error::{BoxError, Error};
pub use model_files::load_model;
pub use run::Run;
#[cfg(feature = "serve")]
pub use serve::serve_if_deployed;
pub use settings::Settings;
pub use step::{Batch, Loss, Step};
