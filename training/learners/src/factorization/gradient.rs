//! Computes a row's expected loss and its gradient.
//!
//! Each weight is the mean of a normal distribution. The expected loss is about the loss of the mean score, plus half the
//! curvature of the loss times the variance of the score. That second term is what keeps rare features from overfitting.

use crate::supervised::{PredictionTask, SparseSums, logistic_loss};

/// Factors are padded with zeros to whole blocks, which fill a vector register.
pub(super) const SIMD_WIDTH: usize = 8;
type SimdBlock = [f32; SIMD_WIDTH];

// A feature's record in the state holds its factor means, their variances, and one block of scalars
// at the indices below.
/// The mean of the feature's linear weight. Its variance comes next.
pub(super) const LINEAR_MEAN: usize = 0;
pub(super) const LINEAR_VARIANCE: usize = 1;
/// The number of rows that contain the feature.
pub(super) const ROW_COUNT: usize = 2;
/// The multiplier that normalizes the feature's values.
pub(super) const INPUT_SCALE: usize = 3;
/// RMSProp's running mean of squared gradients, for the factors and then for the linear weight.
pub(super) const FACTOR_MEAN_SQUARE: usize = 4;
pub(super) const LINEAR_MEAN_SQUARE: usize = 5;
/// The number of updates in those running means.
pub(super) const UPDATE_COUNT: usize = 6;

// A feature's batch sums use the same layout, with gradients in place of means, curvatures in place
// of variances, and the batch's row count.

/// Works like `array::from_fn`, but is inlined in every build profile.
#[inline(always)]
fn block_from_fn(element: impl Fn(usize) -> f32) -> SimdBlock {
    [element(0), element(1), element(2), element(3), element(4), element(5), element(6), element(7)]
}

/// Returns the number of floats in a feature's record.
pub(super) fn record_width(factors: usize) -> usize {
    (2 * factors.div_ceil(SIMD_WIDTH) + 1) * SIMD_WIDTH
}

/// Splits a record into factor means, factor variances and scalars.
#[inline(always)]
pub(super) fn split_record(record: &[f32]) -> (&[SimdBlock], &[SimdBlock], &SimdBlock) {
    let (feature_scalars, blocks) = record.as_chunks().0.split_last().expect("a record");
    let (means, variances) = blocks.split_at(blocks.len() / 2);
    (means, variances, feature_scalars)
}

/// Mutable version of `split_record`.
#[inline(always)]
pub(super) fn split_record_mut(
    record: &mut [f32],
) -> (&mut [SimdBlock], &mut [SimdBlock], &mut SimdBlock) {
    let (feature_scalars, blocks) = record.as_chunks_mut().0.split_last_mut().expect("a record");
    let (means, variances) = blocks.split_at_mut(blocks.len() / 2);
    (means, variances, feature_scalars)
}

/// A row's contribution to a batch, apart from its per-feature sums.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RowLoss {
    pub loss: f32,
    /// The gradient with respect to the score, and so to the bias.
    pub score_gradient: f32,
    /// The variance of the score.
    pub variance: f32,
}

/// A read-only view of the model during one batch.
pub(super) struct ModelView<'a> {
    pub task: PredictionTask,
    pub bias: f32,
    pub records: &'a [f32],
    /// The number of floats in each feature's record.
    pub width: usize,
}

impl ModelView<'_> {
    /// Adds a row's gradients and curvatures to `sums`. `keys` are the indices of the row's
    /// features. `scratch` needs one element per block of factors.
    #[inline(always)]
    pub fn accumulate_row(
        &self,
        keys: &[u32],
        values: &[f32],
        label: f32,
        scratch: &mut [[SimdBlock; 3]],
        sums: &mut SparseSums<f32>,
    ) -> RowLoss {
        let record =
            |key: u32| split_record(&self.records[key as usize * self.width..][..self.width]);
        let mut score = self.bias;
        let mut pair_sums = [0.0; SIMD_WIDTH];
        scratch.fill([[0.0; SIMD_WIDTH]; 3]);
        for (&key, &value) in keys.iter().zip(values) {
            let (means, variances, feature_scalars) = record(key);
            let x = value * feature_scalars[INPUT_SCALE];
            score += x * feature_scalars[LINEAR_MEAN];
            for (([mean_sum, variance_sum, cross_sum], means), variances) in
                scratch.iter_mut().zip(means).zip(variances)
            {
                let term = block_from_fn(|i| means[i] * x);
                let term_variance = block_from_fn(|i| variances[i] * x * x);
                *mean_sum = block_from_fn(|i| mean_sum[i] + term[i]);
                *variance_sum = block_from_fn(|i| variance_sum[i] + term_variance[i]);
                *cross_sum = block_from_fn(|i| cross_sum[i] + term_variance[i] * term[i]);
                pair_sums = block_from_fn(|i| pair_sums[i] - term[i] * term[i]);
            }
        }

        // The sum over all pairs is (square of the sum - sum of the squares) / 2 (Rendle, 2010).
        for [mean_sum, variance_sum, cross_sum] in scratch.iter_mut() {
            pair_sums = block_from_fn(|i| pair_sums[i] + mean_sum[i] * mean_sum[i]);
            *cross_sum = block_from_fn(|i| mean_sum[i] * variance_sum[i] - cross_sum[i]);
        }
        score += 0.5 * pair_sums.iter().sum::<f32>();

        let (loss, score_gradient, curvature) = if self.task == PredictionTask::Binary {
            let (loss, score_gradient) = logistic_loss(score, label);
            // The curvature is p * (1 - p), where the probability p is `score_gradient + label`.
            (loss, score_gradient, (score_gradient + label) * (1.0 - score_gradient - label))
        } else {
            (0.5 * (score - label) * (score - label), score - label, 1.0)
        };

        let mut variance = 0.0;
        let mut pair_variances = [0.0; SIMD_WIDTH];
        for (&key, &value) in keys.iter().zip(values) {
            let (means, variances, feature_scalars) = record(key);
            let (gradients, curvatures, scalar_sums) = split_record_mut(sums.sums_mut(key));
            let x = value * feature_scalars[INPUT_SCALE];
            scalar_sums[LINEAR_MEAN] += score_gradient * x;
            scalar_sums[LINEAR_VARIANCE] += curvature * x * x;
            scalar_sums[ROW_COUNT] += 1.0;
            variance += feature_scalars[LINEAR_VARIANCE] * x * x;

            let blocks = scratch.iter().zip(means).zip(variances).zip(gradients).zip(curvatures);
            for (
                ((([mean_sum, variance_sum, cross_sum], means), variances), gradients),
                curvatures,
            ) in blocks
            {
                let other_means = block_from_fn(|i| mean_sum[i] - means[i] * x);
                let term_variance = block_from_fn(|i| variances[i] * x * x);
                let other_means_squared = block_from_fn(|i| other_means[i] * other_means[i]);
                let other_variances = block_from_fn(|i| variance_sum[i] - term_variance[i]);
                *gradients = block_from_fn(|i| {
                    gradients[i]
                        + x * (score_gradient * other_means[i]
                            + curvature * (cross_sum[i] - term_variance[i] * other_means[i]))
                });
                *curvatures = block_from_fn(|i| {
                    curvatures[i]
                        + curvature * x * x * (other_means_squared[i] + other_variances[i])
                });
                pair_variances = block_from_fn(|i| {
                    pair_variances[i]
                        + term_variance[i] * (other_means_squared[i] + 0.5 * other_variances[i])
                });
            }
        }

        RowLoss { loss, score_gradient, variance: variance + pair_variances.iter().sum::<f32>() }
    }
}
