//! The input and the results of a training step.

use burn::tensor::{Device, Tensor};

/// The samples of one forward pass.
#[derive(Debug)]
#[non_exhaustive]
pub struct Batch<'a, S = ()> {
    /// The samples' positions in your dataset. Never empty.
    pub indices: &'a [usize],
    /// Where to create the inputs. It has autodiff in training but not in validation, which is how
    /// Burn's dropout and batch norm tell the two apart.
    pub device: &'a Device,
    /// The step being computed, from 1. In validation, the number of completed steps.
    pub step: u64,
    /// A seed for your own random numbers, such as augmentations. Burn's are already seeded.
    pub seed: u64,
    /// The state given to [`crate::Run::join_with_state`].
    pub state: &'a S,
}

/// The loss of one [`Batch`]. A plain tensor converts to it, as the mean over the batch's samples.
#[derive(Debug)]
pub struct Loss {
    pub(crate) value: Tensor<1>,
    /// The number of terms in a sum, or `None` for a mean.
    pub(crate) count: Option<usize>,
}

impl Loss {
    /// Wraps a sum of `count` terms, such as the tokens that are not padding. The step minimizes
    /// the mean over all terms of the global batch. A batch whose count is 0 is ignored.
    pub fn sum(sum: Tensor<1>, count: usize) -> Self {
        Self { value: sum, count: Some(count) }
    }
}

impl From<Tensor<1>> for Loss {
    fn from(mean: Tensor<1>) -> Self {
        Self { value: mean, count: None }
    }
}

/// A completed step. All ranks get the same values.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Step {
    /// The step's number, from 1.
    pub number: u64,
    /// The step's epoch, from 0.
    pub epoch: u64,
    /// Whether this is the last step of its epoch.
    pub ends_epoch: bool,
    /// The mean loss over the global batch, or 0 if `count` is 0.
    pub loss: f64,
    /// The number of samples in the global batch, or of terms with [`Loss::sum`].
    pub count: u64,
    /// The learning rate that was applied.
    pub learning_rate: f64,
}
