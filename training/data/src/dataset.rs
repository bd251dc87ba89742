//! The `Dataset` trait, which supplies microbatches. The trainer selects a microbatch's samples
//! from (seed, step, index); a dataset only fetches and prepares them.

use std::sync::Arc;

use api_job::data_report::ChannelReport;
use burn::tensor::{Int, Tensor};

use crate::error::DataError;
use ops::{Sequences, StepKey};

/// The input to one block of a model.
#[derive(Clone, Debug)]
pub enum BlockInput {
    /// Token ids `[batch, sequence]`, for the first block of a language model.
    Tokens(Tensor<2, Int>),
    /// The images of a microbatch, or the previous block's output: `[batch, features]`.
    Features(Tensor<2>),
}

impl BlockInput {
    /// Unwraps the feature tensor.
    ///
    /// # Panics
    /// Panics on token input, which means that the model's blocks are in the wrong order.
    pub fn features(self) -> Tensor<2> {
        match self {
            Self::Features(features) => features,
            Self::Tokens(_) => panic!("only the first block of a language model takes tokens"),
        }
    }
}

/// Samples prepared for one forward pass.
#[derive(Clone, Debug)]
pub struct Microbatch {
    /// The input of the first block.
    pub input: BlockInput,
    /// The labels: a class per image, or a token per position that contributes to the loss.
    pub targets: Tensor<1, Int>,
    /// Number of samples.
    pub samples: u64,
    /// Number of tokens, or 0 for non-text data.
    pub tokens: u64,
    /// Set when whole examples are packed into one input row. If `None`, each row is a sample and
    /// every position contributes to the loss.
    pub packing: Option<SequencePacking>,
}

impl Microbatch {
    /// Returns the example boundaries, if the microbatch is packed.
    pub fn sequences(&self) -> Option<Sequences> {
        self.packing.as_ref().map(|packing| packing.sequences.clone())
    }
}

/// The layout of the examples in a packed microbatch.
#[derive(Clone, Debug)]
pub struct SequencePacking {
    /// The token range of each example.
    pub sequences: Sequences,
    /// For each target token, the input position that predicts it, in ascending order. Each example
    /// has at least one target.
    pub loss_positions: Arc<[usize]>,
}

/// A data set held or mapped in memory.
pub trait Dataset: Send + Sync {
    /// Returns the number of samples, which is never 0.
    fn len(&self) -> u64;

    /// Returns `false` in practice, because opening an empty dataset fails.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Builds a microbatch from the samples at `indices` (each below `len()`). If `augment` is set,
    /// applies augmentation that depends only on that key and the position within `indices`.
    fn microbatch(
        &self,
        indices: &[u64],
        augment: Option<StepKey>,
    ) -> Result<Microbatch, DataError>;

    /// Returns whether microbatches have a [`SequencePacking`], which every block then needs.
    fn is_packed(&self) -> bool {
        false
    }

    /// Returns a hex BLAKE3 digest of the data's contents and order, excluding file names. The
    /// digest is part of the job's identity, so resuming on different data is rejected.
    fn digest(&self) -> &str;

    /// Returns a report on the whole channel, including any held-out split.
    fn report(&self) -> &ChannelReport;
}
