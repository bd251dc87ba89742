//! The built-in algorithms that learn from rows, sentences and series, one folder each.
//!
//! A [`Learner`] computes what the samples of each lane contribute to a step, and applies the total. It knows nothing of
//! ranks or checkpoints: the trainer gives it [`Lanes`], whose results have the same bits on any number of ranks.
//!
//! All that a learner changes is one flat buffer, so checkpoints and recovery are those of a network. Lanes combine as a sum in the
//! fixed tree or, for sparse rows, as a list in their order. A validation is a step, too, so early stopping survives a failure.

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
mod measures;
mod pca;
mod plane;
mod random;
mod state;
mod supervised;

pub use error::LearnError;
pub use job::Job;
pub use lanes::{Lane, Lanes};
pub use learner::{Learner, Method, Metrics, Model, Saved, Step, Tensor, Trained};
pub use measures::Confusion;
pub use random::{Random, Shuffle};
pub use state::Layout;
pub use tables::{Answer, Refusal, Remarks, Request};

/// Every algorithm of this crate.
#[rustfmt::skip]
pub const METHODS: &[&dyn Method] = &[
    &linear::LinearLearner,
    &factorization::FactorizationMachines,
    &kmeans::KMeans,
    &pca::Pca,
    &knn::Knn,
    &forest::RandomCutForest,
    &blazingtext::BlazingText,
    &deepar::DeepAr,
];
