//! What the passes find out about microbatches: losses and counts.

use data::Microbatch;
use ops::Flat;

use crate::block::Loss;

/// Length of [`Sums`].
pub const SUMS: usize = 5;
/// Sums over microbatches: the loss, the number of targets, of samples and of tokens, and how many
/// targets were predicted right.
pub type Sums = [f64; SUMS];

/// The [`Sums`] of a microbatch, which a GPU may still be computing.
#[derive(Clone, Debug)]
pub struct PendingSums {
    /// The loss and the number of right answers, for some targets at a time.
    chunks: Vec<[Flat; 2]>,
    /// Targets, samples and tokens.
    counts: [f64; 3],
}

impl PendingSums {
    pub(crate) fn new(batch: &Microbatch) -> Self {
        let [targets] = batch.targets.dims();
        Self {
            chunks: Vec::new(),
            counts: [targets as f64, batch.samples as f64, batch.tokens as f64],
        }
    }

    pub(crate) fn add(&mut self, loss: &Loss) {
        self.chunks.push([loss.sum.clone().into(), loss.right.clone()]);
    }

    /// The sums of microbatches, and the elements of `also`. What is on a GPU comes in one download.
    pub fn read(all: &[Self], also: Flat) -> (Vec<Sums>, Vec<f32>) {
        let numbers = all.iter().flat_map(|sums| sums.chunks.as_flattened()).cloned();
        let numbers = Flat::joined(numbers.chain([also])).read().into_owned();
        let mut rest = &numbers[..];
        let sums = |Self { chunks, counts: [targets, samples, tokens] }: &Self| {
            let own = rest.split_off(..2 * chunks.len()).expect("two numbers for each chunk");
            let sum =
                |first| own.iter().skip(first).step_by(2).fold(0.0, |sum, x| sum + f64::from(*x));
            [sum(0), *targets, *samples, *tokens, sum(1)]
        };
        (all.iter().map(sums).collect(), rest.to_vec())
    }
}
