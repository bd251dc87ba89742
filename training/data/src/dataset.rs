//! Where microbatches come from. Which samples one holds is decided by the trainer from (seed,
//! step, index); a data set only fetches and prepares them.

use std::sync::Arc;

use api_job::data_report::ChannelReport;
use burn::tensor::{Int, Tensor};

use crate::error::DataError;
use ops::{Sequences, StepKey};

/// The input of a block.
#[derive(Clone, Debug)]
pub enum BlockInput {
    /// Token ids `[batch, sequence]`, for the first block of a language model.
    Tokens(Tensor<2, Int>),
    /// The images of a microbatch, or the previous block's output: `[batch, features]`.
    Features(Tensor<2>),
}

impl BlockInput {
    /// The features.
    ///
    /// # Panics
    /// If the input is tokens: then the model's blocks are in the wrong order.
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
    /// The right answers: a class per image, or a token per position that counts.
    pub targets: Tensor<1, Int>,
    /// Samples in it.
    pub samples: u64,
    /// Tokens in it; 0 where samples have none.
    pub tokens: u64,
    /// Of whole examples, whose tokens are one row of the input. None: every row is a sample, and every position counts.
    pub packing: Option<Packing>,
}

impl Microbatch {
    /// Where its examples begin and end, if it is packed.
    pub fn sequences(&self) -> Option<Sequences> {
        self.packing.as_ref().map(|packing| packing.sequences.clone())
    }
}

/// How examples lie in a microbatch.
#[derive(Clone, Debug)]
pub struct Packing {
    /// The tokens of each example.
    pub sequences: Sequences,
    /// For each target, the place of the token before it. They ascend, and each example has one.
    pub counted: Arc<[usize]>,
}

/// A data set held or mapped in memory.
pub trait Dataset: Send + Sync {
    /// Number of samples; never 0.
    fn len(&self) -> u64;

    /// Whether it holds nothing; opening such a set is an error, so: no.
    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The samples at `indices` (each below `len()`). With `augment`, training-time
    /// augmentation is applied, a pure function of the key and the position within `indices`.
    fn microbatch(
        &self,
        indices: &[u64],
        augment: Option<StepKey>,
    ) -> Result<Microbatch, DataError>;

    /// Whether its microbatches have a [`Packing`], which all blocks need.
    fn is_packed(&self) -> bool {
        false
    }

    /// BLAKE3 over what was read (file names excluded, contents and order included), hex. Part of
    /// the job's identity: a resume on other data is refused.
    fn digest(&self) -> &str;

    /// What was found in the channel, the part that was split off included.
    fn report(&self) -> &ChannelReport;
}
