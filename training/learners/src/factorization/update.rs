//! The sparse update step, which reads and writes only the features that occur in the batch.

use tables::SparseRows;

use super::gradient::{
    FACTOR_MEAN_SQUARE, LINEAR_MEAN, LINEAR_MEAN_SQUARE, LINEAR_VARIANCE, ModelView, ROW_COUNT,
    SIMD_WIDTH, UPDATE_COUNT, split_record, split_record_mut,
};
use super::training::{BIAS, ERROR_SUM, FactorizationLearner, MEAN_ROW_LENGTH, NOISE_VARIANCE};
use crate::adam::flush_to_zero;
use crate::error::LearnError;
use crate::lanes::LaneExecutor;
use crate::learner::StepOutcome;
use crate::supervised::{MiniBatch, PredictionTask, SparseSums};

/// The mean squared gradient averages over about this many updates of a feature.
const RMS_WINDOW: f32 = 100.0;

/// RMSProp with one mean squared gradient per group of weights. This avoids storing a running mean
/// for every factor.
struct RmsPropUpdate {
    learning_rate: f32,
    /// An explicit L2 penalty. If `None`, the prior acts as the penalty.
    weight_decay: Option<f32>,
    rescale: f32,
    clip: f32,
    eps: f32,
    /// The variance of the label's noise.
    noise_variance: f32,
}

impl RmsPropUpdate {
    /// Updates a group's means and variances. `row_fraction` is the fraction of the feature's rows
    /// that are in this batch.
    #[inline(always)]
    fn apply(
        &self,
        means: &mut [f32],
        variances: &mut [f32],
        mean_square: &mut f32,
        [gradients, curvatures, precisions]: [&[f32]; 3],
        [row_fraction, updates]: [f32; 2],
        scratch: &mut [f32],
    ) {
        let (prior_weight, weight_decay) = self
            .weight_decay
            .map_or((row_fraction * self.noise_variance * self.rescale, 0.0), |weight_decay| {
                (0.0, weight_decay)
            });
        let scratch = &mut scratch[..precisions.len()];
        for (((total_gradient, gradient), precision), mean) in
            scratch.iter_mut().zip(gradients).zip(precisions).zip(&*means)
        {
            *total_gradient = (gradient * self.rescale).clamp(-self.clip, self.clip)
                + (prior_weight * precision + weight_decay) * mean;
        }

        *mean_square +=
            (ops::dot(scratch, scratch) / scratch.len() as f32 - *mean_square) / updates;
        let rate = self.learning_rate / (mean_square.sqrt() + self.eps);
        for (mean, gradient) in means.iter_mut().zip(&*scratch) {
            let updated = *mean - rate * gradient;
            // Round tiny weights to zero. Otherwise, products with an unused factor would become
            // subnormal numbers.
            *mean = if updated.abs() < 1e-12 { 0.0 } else { updated };
        }
        *mean_square = flush_to_zero(*mean_square);

        if self.weight_decay.is_none() {
            // The posterior precision is the prior precision plus the curvatures of all rows.
            // Replace `row_fraction` of the old precision with this batch's contribution.
            let noise_precision = 1.0 / self.noise_variance;
            for ((variance, curvature), precision) in
                variances.iter_mut().zip(curvatures).zip(precisions)
            {
                *variance /= 1.0 - row_fraction
                    + *variance * (row_fraction * precision + noise_precision * curvature.max(0.0));
            }
        }
    }
}

impl FactorizationLearner {
    pub(super) fn update(
        &self,
        state: &[f32],
        batch: &MiniBatch,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let width = self.width();
        let factors = self.settings.num_factors;
        let scalars = &state[self.scalars.clone()];
        let records = &state[self.records.clone()];
        let model = ModelView { task: self.data.task, bias: scalars[BIAS], records, width };

        // An extra key after the last feature carries the summed loss, bias gradient and variance.
        let totals_key = self.data.train.features() as u32;
        let [label_mean, label_std] = self.label_normalization(state);
        // Each lane is a fixed share of the batch, independent of the number of ranks.
        let lane_sums = lanes.gather(|lane| {
            let mut sums = SparseSums::new(width);
            let mut rows = SparseRows::default();
            let mut total = [0.0; 3];
            let mut scratch = vec![[[0.0; SIMD_WIDTH]; 3]; factors.div_ceil(SIMD_WIDTH)];
            for row_indices in batch.row_chunks(lane, 128) {
                self.data.train.read_sparse_into(&row_indices[..], &mut rows)?;
                ops::vectorized!(for (index, label) in rows.labels.iter().enumerate() {
                    let (keys, values) = rows.row(index);
                    let row = model.accumulate_row(
                        keys,
                        values,
                        (label - label_mean) / label_std,
                        &mut scratch,
                        &mut sums,
                    );
                    total = [
                        total[0] + row.loss,
                        total[1] + row.score_gradient,
                        total[2] + row.variance,
                    ];
                });
            }
            sums.sums_mut(totals_key)[..3].copy_from_slice(&total);
            Ok(sums.into_list())
        })?;

        let mut sums = SparseSums::merge(width, lane_sums);
        let rows = batch.rows() as f32;
        let [loss, bias_gradient, variance] =
            [0, 1, 2].map(|index| sums.sums_mut(totals_key)[index]);

        // Use smaller rates for long rows, whose score moves by the sum of many small changes.
        let rate = 0.015 * libm::powf(2.0 / scalars[MEAN_ROW_LENGTH].max(2.0), 0.75);
        let rates = [0.015, rate, rate * (16.0 / factors as f32).sqrt().sqrt()];
        let [bias_rule, linear_rule, factor_rule] = [0, 1, 2].map(|index| RmsPropUpdate {
            learning_rate: self.weight_groups[index].lr.unwrap_or(rates[index])
                * batch.remaining_fraction,
            weight_decay: self.weight_groups[index].wd.or((index == 0).then_some(0.0)),
            rescale: self.settings.rescale_grad.unwrap_or(1.0 / rows),
            clip: self.settings.clip_gradient.filter(|clip| *clip > 0.0).unwrap_or(f32::MAX),
            eps: self.settings.eps,
            noise_variance: scalars[NOISE_VARIANCE],
        });

        let updates = RMS_WINDOW.min(batch.completed_updates as f32 + 1.0);
        let step = StepOutcome::new(batch.rows(), batch.epoch, move |state| {
            let ranges = [&self.records, &self.precisions, &self.scalars].map(Clone::clone);
            let [records, precisions, scalars] =
                state.get_disjoint_mut(ranges).expect("the ranges are disjoint");
            let mut scratch = vec![0.0; factors];
            let (precisions, linear_precision) = precisions.split_at(factors);
            ops::vectorized!(for (key, sums) in sums.iter().filter(|(key, _)| *key < totals_key) {
                let (means, variances, feature_scalars) =
                    split_record_mut(&mut records[key as usize * width..][..width]);
                let (gradients, curvatures, scalar_sums) = split_record(sums);
                // This feature's values were too small to scale, so it has no variances to update.
                if feature_scalars[ROW_COUNT] == 0.0 {
                    continue;
                }
                feature_scalars[UPDATE_COUNT] = RMS_WINDOW.min(feature_scalars[UPDATE_COUNT] + 1.0);
                let fraction_and_updates = [
                    (scalar_sums[ROW_COUNT] / feature_scalars[ROW_COUNT]).min(1.0),
                    feature_scalars[UPDATE_COUNT],
                ];
                factor_rule.apply(
                    means.as_flattened_mut(),
                    variances.as_flattened_mut(),
                    &mut feature_scalars[FACTOR_MEAN_SQUARE],
                    [gradients.as_flattened(), curvatures.as_flattened(), precisions],
                    fraction_and_updates,
                    &mut scratch,
                );

                let (mut mean, mut variance) =
                    ([feature_scalars[LINEAR_MEAN]], [feature_scalars[LINEAR_VARIANCE]]);
                let sums: [&[f32]; 3] = [
                    &[scalar_sums[LINEAR_MEAN]],
                    &[scalar_sums[LINEAR_VARIANCE]],
                    &[linear_precision[0]],
                ];
                linear_rule.apply(
                    &mut mean,
                    &mut variance,
                    &mut feature_scalars[LINEAR_MEAN_SQUARE],
                    sums,
                    fraction_and_updates,
                    &mut scratch,
                );
                [feature_scalars[LINEAR_MEAN], feature_scalars[LINEAR_VARIANCE]] =
                    [mean[0], variance[0]];
            });

            // The bias has no variance, curvature or prior, and it occurs in every row.
            let (bias, mean_square) = scalars[BIAS..].split_at_mut(1);
            bias_rule.apply(
                bias,
                &mut [],
                &mut mean_square[0],
                [&[bias_gradient], &[], &[0.0]],
                [1.0, updates],
                &mut scratch,
            );
            scalars[ERROR_SUM] += (2.0 * loss + variance) / rows;
            scalars[ERROR_SUM + 1] += 1.0;
        });

        // For regression, report the mean squared error in the label's units.
        let loss_scale = if self.data.task == PredictionTask::Binary {
            1.0
        } else {
            2.0 * f64::from(label_std) * f64::from(label_std)
        };
        Ok(StepOutcome { loss: Some(loss_scale * f64::from(loss / rows)), ..step })
    }
}
