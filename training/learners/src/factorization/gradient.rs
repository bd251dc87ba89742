//! The expected loss of a row, and its gradient.
//!
//! Each weight is the mean of a normal distribution. The expected loss is about the loss of the mean score, plus half the
//! curvature of the loss times the variance of the score. That second term is what keeps rare features from overfitting.

use crate::supervised::{Task, Touched, logistic};

/// Factors are padded with zeros to whole blocks, which fill a vector register.
pub(super) const BLOCK: usize = 8;
type Block = [f32; BLOCK];

// A feature's record in the state has the means of its factors, their variances, and then a block with these.
/// The mean and the variance of its linear weight.
pub(super) const LINEAR: usize = 0;
pub(super) const LINEAR_VARIANCE: usize = 1;
/// The number of rows that have it.
pub(super) const ROWS: usize = 2;
/// What its values are multiplied by.
pub(super) const SCALE: usize = 3;
/// The mean squares of recent gradients, and the updates that they come from.
pub(super) const FACTOR_SQUARES: usize = 4;
pub(super) const LINEAR_SQUARES: usize = 5;
pub(super) const UPDATES: usize = 6;
// Its sums over a batch have the same form: gradients for means, curvatures for variances, and its rows in the batch.

/// Unlike `array::from_fn`, this is inlined in every build.
#[inline(always)]
fn block(element: impl Fn(usize) -> f32) -> Block {
    [element(0), element(1), element(2), element(3), element(4), element(5), element(6), element(7)]
}

/// The floats of a record.
pub(super) fn width(factors: usize) -> usize {
    (2 * factors.div_ceil(BLOCK) + 1) * BLOCK
}

/// The three parts of a record.
#[inline(always)]
pub(super) fn parts(record: &[f32]) -> (&[Block], &[Block], &Block) {
    let (own, blocks) = record.as_chunks().0.split_last().expect("a record");
    let (means, variances) = blocks.split_at(blocks.len() / 2);
    (means, variances, own)
}

/// The same, to be changed.
#[inline(always)]
pub(super) fn parts_mut(record: &mut [f32]) -> (&mut [Block], &mut [Block], &mut Block) {
    let (own, blocks) = record.as_chunks_mut().0.split_last_mut().expect("a record");
    let (means, variances) = blocks.split_at_mut(blocks.len() / 2);
    (means, variances, own)
}

/// What one row, or many, add besides the sums of their features.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outcome {
    pub loss: f32,
    /// The gradient of the bias.
    pub slope: f32,
    /// The variance of the score.
    pub variance: f32,
}

/// The model as a batch sees it.
pub(super) struct Machine<'a> {
    pub task: Task,
    pub bias: f32,
    pub records: &'a [f32],
    pub width: usize,
}

impl Machine<'_> {
    /// Adds the gradients and curvatures of a row to `sums`. `scratch` has an element for each block of factors.
    #[inline(always)]
    pub fn add_row(
        &self,
        ((keys, values), label): ((&[u32], &[f32]), f32),
        scratch: &mut [[Block; 3]],
        sums: &mut Touched<f32>,
    ) -> Outcome {
        let record = |key: u32| parts(&self.records[key as usize * self.width..][..self.width]);
        let (mut score, mut squares) = (self.bias, [0.0; BLOCK]);
        scratch.fill([[0.0; BLOCK]; 3]);
        for (&key, &value) in keys.iter().zip(values) {
            let (means, variances, own) = record(key);
            let x = value * own[SCALE];
            score += x * own[LINEAR];
            for (([total, doubt, mixed], means), variances) in
                scratch.iter_mut().zip(means).zip(variances)
            {
                let (term, spread) = (block(|i| means[i] * x), block(|i| variances[i] * x * x));
                *total = block(|i| total[i] + term[i]);
                *doubt = block(|i| doubt[i] + spread[i]);
                *mixed = block(|i| mixed[i] + spread[i] * term[i]);
                squares = block(|i| squares[i] - term[i] * term[i]);
            }
        }
        // The sum over all pairs is half the square of the sum, less the squares (Rendle, 2010).
        for [total, doubt, mixed] in scratch.iter_mut() {
            squares = block(|i| squares[i] + total[i] * total[i]);
            *mixed = block(|i| total[i] * doubt[i] - mixed[i]);
        }
        score += 0.5 * squares.iter().sum::<f32>();
        let (loss, slope, curvature) = if self.task == Task::Binary {
            let (loss, slope) = logistic(score, label);
            (loss, slope, (slope + label) * (1.0 - slope - label))
        } else {
            (0.5 * (score - label) * (score - label), score - label, 1.0)
        };
        let (mut variance, mut variances_of_pairs) = (0.0, [0.0; BLOCK]);
        for (&key, &value) in keys.iter().zip(values) {
            let ((means, variances, own), (gradients, curvatures, counts)) =
                (record(key), parts_mut(sums.at(key)));
            let x = value * own[SCALE];
            counts[LINEAR] += slope * x;
            counts[LINEAR_VARIANCE] += curvature * x * x;
            counts[ROWS] += 1.0;
            variance += own[LINEAR_VARIANCE] * x * x;
            let blocks = scratch.iter().zip(means).zip(variances).zip(gradients).zip(curvatures);
            for (((([total, doubt, mixed], means), variances), gradients), curvatures) in blocks {
                let (others, spread) =
                    (block(|i| total[i] - means[i] * x), block(|i| variances[i] * x * x));
                let (square, rest) =
                    (block(|i| others[i] * others[i]), block(|i| doubt[i] - spread[i]));
                *gradients = block(|i| {
                    gradients[i]
                        + x * (slope * others[i] + curvature * (mixed[i] - spread[i] * others[i]))
                });
                *curvatures = block(|i| curvatures[i] + curvature * x * x * (square[i] + rest[i]));
                variances_of_pairs =
                    block(|i| variances_of_pairs[i] + spread[i] * (square[i] + 0.5 * rest[i]));
            }
        }
        Outcome { loss, slope, variance: variance + variances_of_pairs.iter().sum::<f32>() }
    }
}
