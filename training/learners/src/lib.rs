//! Built-in algorithms for tables, text and time series, with one module each.
//!
//! Each step's work is split into a fixed number of *lanes*. A [`Learner`] computes each lane's
//! contribution and applies the total. It is unaware of ranks and checkpoints: the trainer gives it
//! a [`LaneExecutor`], whose results are bit-identical on any number of ranks.
//!
//! All of a learner's mutable state is one flat buffer, so checkpointing and recovery work as they
//! do for neural networks. Lane results are summed in a fixed tree or, for sparse rows, gathered in
//! lane order. Validation also runs as a step and stores its result in that buffer, so checkpoints
//! include the progress toward early stopping.

#![forbid(unsafe_code)]

mod adam;
mod blazingtext;
mod deepar;
mod error;
mod factorization;
mod forest;
mod geometry;
mod job;
mod kmeans;
mod knn;
mod lanes;
mod learner;
mod linear;
mod metrics;
mod pca;
mod plane;
mod random;
mod state;
mod supervised;

pub use error::LearnError;
pub use job::JobContext;
pub use lanes::{Lane, LaneExecutor};
pub use learner::{
    Learner, LearningAlgorithm, Metrics, Model, SavedModel, StepOutcome, Tensor, TrainedModel,
};
pub use metrics::ConfusionMatrix;
pub use random::{RandomPermutation, SeededRng};
pub use state::StateLayout;
pub use tables::{EncodedResponse, InferenceError, InferenceRequest, ParseNotes};

/// All algorithms in this crate.
#[rustfmt::skip]
pub const BUILTIN_ALGORITHMS: &[&dyn LearningAlgorithm] = &[
    &linear::LinearLearner,
    &factorization::FactorizationMachines,
    &kmeans::KMeans,
    &pca::Pca,
    &knn::Knn,
    &forest::RandomCutForest,
    &blazingtext::BlazingText,
    &deepar::DeepAr,
];
