//! Accumulates the loss and counts for microbatches.

use data::Microbatch;
use ops::{FlatBuffer, Stack};

use crate::block::Loss;

/// The length of [`LossSums`].
pub const LOSS_SUMS_LEN: usize = 5;
/// Totals over microbatches, in the order `[loss, targets, samples, tokens, correct predictions]`.
pub type LossSums = [f64; LOSS_SUMS_LEN];

/// A microbatch's [`LossSums`], which a GPU may still be computing.
#[derive(Clone, Debug)]
pub struct PendingLossSums {
    /// The loss and the number of correct predictions for each chunk of targets.
    chunks: Vec<[FlatBuffer; 2]>,
    /// The numbers of targets, samples and tokens.
    counts: [f64; 3],
}

impl PendingLossSums {
    pub(crate) fn new(batch: &Microbatch) -> Self {
        let [targets] = batch.targets.dims();
        Self {
            chunks: Vec::new(),
            counts: [targets as f64, batch.samples as f64, batch.tokens as f64],
        }
    }

    pub(crate) fn add(&mut self, loss: &Loss) {
        self.chunks.push([loss.sum.clone().into(), loss.correct_count.clone()]);
    }

    /// Splits the sums of a stack into those of its equally large microbatches.
    pub fn unstack(&self, stack: Stack) -> Vec<Self> {
        let counts = self.counts.map(|count| count / stack.microbatches() as f64);
        let microbatch_sums = |microbatch: usize| {
            let own_value = |values: &FlatBuffer| values.view(microbatch..microbatch + 1);
            let chunks = self.chunks.iter().map(|chunk| chunk.each_ref().map(own_value));
            Self { chunks: chunks.collect(), counts }
        };
        (0..stack.microbatches()).map(microbatch_sums).collect()
    }

    /// Reads each microbatch's sums together with `extra_values`, using a single GPU-to-host
    /// transfer.
    pub fn read(pending_sums: &[Self], extra_values: FlatBuffer) -> (Vec<LossSums>, Vec<f32>) {
        let numbers = pending_sums.iter().flat_map(|sums| sums.chunks.as_flattened()).cloned();
        let numbers = FlatBuffer::concat(numbers.chain([extra_values])).read().into_owned();

        let mut rest = &numbers[..];
        let take_sums = |Self { chunks, counts: [targets, samples, tokens] }: &Self| {
            let chunk_values =
                rest.split_off(..2 * chunks.len()).expect("two numbers for each chunk");
            // Losses are at even offsets, and correct prediction counts at odd ones.
            let sum_from = |offset| {
                chunk_values.iter().skip(offset).step_by(2).fold(0.0, |sum, x| sum + f64::from(*x))
            };
            [sum_from(0), *targets, *samples, *tokens, sum_from(1)]
        };
        (pending_sums.iter().map(take_sums).collect(), rest.to_vec())
    }
}
