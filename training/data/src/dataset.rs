//! The `Dataset` trait, which supplies microbatches. The trainer selects a microbatch's samples
//! from (seed, step, index); a dataset only fetches and prepares them.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use api_job::data_report::ChannelReport;
use burn::tensor::{Int, Tensor};

use crate::error::DataError;
use crate::mixture::MixedSource;
use ops::{Sequences, StepKey};

// The sample order depends on these constants, so changing them would break resumed jobs.

/// The size of a chunk of images. Smaller chunks would shuffle better, but need more requests.
pub(crate) const IMAGE_CHUNK_BYTES: u64 = 256 << 10;
/// Tokens need no decoding, so requests are their main cost, and more memory is left for chunks.
pub(crate) const TOKEN_CHUNK_BYTES: u64 = 384 << 10;
/// A small dataset gets smaller chunks, so that it has at least this many.
const MIN_CHUNKS: u64 = 2_560;

/// Returns the chunk size for a stream whose samples are stored next to each other.
pub(crate) fn samples_per_chunk(sample_count: u64, sample_bytes: u64, chunk_bytes: u64) -> u64 {
    (chunk_bytes / sample_bytes).min(sample_count / MIN_CHUNKS).max(1)
}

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
    /// Joins microbatches into one. Returns `None` if they are packed or differ in size.
    pub fn stack<'a>(microbatches: impl IntoIterator<Item = &'a Self>) -> Option<Self> {
        let microbatches: Vec<&Self> = microbatches.into_iter().collect();
        let sizes = |batch: &Self| (batch.samples, batch.tokens, batch.targets.dims());
        let first = *microbatches.first()?;
        if microbatches.iter().any(|batch| batch.packing.is_some() || sizes(batch) != sizes(first))
        {
            return None;
        }

        let mut tokens = Vec::new();
        let mut features = Vec::new();
        for batch in &microbatches {
            match batch.input.clone() {
                BlockInput::Tokens(input) => tokens.push(input),
                BlockInput::Features(input) => features.push(input),
            }
        }
        let input = match first.input {
            BlockInput::Tokens(_) => BlockInput::Tokens(Tensor::cat(tokens, 0)),
            BlockInput::Features(_) => BlockInput::Features(ops::concat_rows(features)),
        };

        let count = microbatches.len() as u64;
        let targets = microbatches.iter().map(|batch| batch.targets.clone());
        Some(Self {
            input,
            targets: Tensor::cat(targets.collect(), 0),
            samples: count * first.samples,
            tokens: count * first.tokens,
            packing: None,
        })
    }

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

/// The part of a dataset that fetches samples on demand. It fetches whole *chunks*: chunk `i` holds
/// the [`Self::chunk_samples`] consecutive samples from `i * chunk_samples` on.
pub trait SampleStream {
    /// Returns the number of samples per chunk. It depends only on the data and the job.
    fn chunk_samples(&self) -> u64;

    /// Starts fetching these chunks, in this order, and frees all others.
    fn hold_chunks(&self, chunks: &[u64]);

    /// Starts fetching samples that will be read in order, and frees all others. They need no
    /// shuffling, so a stream may fetch more than a chunk at once.
    fn hold_range(&self, samples: Range<u64>) {
        let size = self.chunk_samples();
        self.hold_chunks(&Vec::from_iter(samples.start / size..samples.end.div_ceil(size)));
    }

    /// Announces the next samples, in order, for streams whose samples are expensive to decode.
    fn decode_ahead(&self, _indices: &mut dyn Iterator<Item = u64>) {}

    /// Waits until the samples have arrived. Returns `false` if nothing arrives within `timeout`.
    fn wait_for(&self, indices: &[u64], timeout: Duration) -> Result<bool, DataError>;
}

/// Training or validation samples, which are held in memory or streamed.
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

    /// Returns the dataset's stream, or `None` if it is in memory or is a mixture.
    fn stream(&self) -> Option<&dyn SampleStream> {
        None
    }

    /// Returns the parts of a mixture, or nothing for any other dataset.
    fn mixed_sources(&self) -> &[MixedSource] {
        &[]
    }

    /// Returns whether microbatches have a [`SequencePacking`], which every block then needs.
    fn is_packed(&self) -> bool {
        false
    }

    /// Returns a hex BLAKE3 digest of the data's contents and order, excluding file names. The
    /// digest is part of the job's identity, so resuming on different data is rejected.
    fn digest(&self) -> &str;

    /// Returns whether the digest covers pixels of JPEG or WebP images, which differ between
    /// versions of the decoders.
    fn digest_depends_on_decoders(&self) -> bool {
        false
    }

    /// Returns a report on the whole channel, including any held-out split.
    fn report(&self) -> &ChannelReport;
}
