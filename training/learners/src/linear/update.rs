//! One optimizer step for all of Linear Learner's candidates (hyperparameter variants).
//!
//! Rows are never normalised, so that sparse rows stay sparse. The state holds weights for raw
//! values, and each update is equivalent to the one that normalised features would get.

use super::settings::Optimizer;
use super::training::LinearTrainer;
use crate::adam::{AdamStep, flush_to_zero};
use crate::error::LearnError;
use crate::geometry::RowBlock;
use crate::lanes::{Lane, LaneExecutor};
use crate::learner::StepOutcome;
use crate::supervised::{MiniBatch, SparseSums};

/// Each feature's last update number is stored modulo this, so that an f32 holds it exactly.
const UPDATE_COUNTER_MODULUS: u64 = 1 << 24;

/// The constants for one update of either the feature weights or the intercept.
struct UpdateRule {
    adam: AdamStep,
    /// Set only for the `sgd` optimizer.
    momentum: Option<f32>,
    /// `learning_rates` and `weight_decays` have one entry per column.
    learning_rates: Vec<f32>,
    weight_decays: Vec<f32>,
    l1: f32,
    inverse_batch_size: f32,
}

impl UpdateRule {
    /// Updates one feature's weights. Lazy updates skip features that are absent from a batch, so
    /// this catches up on the penalties of all `elapsed_updates`.
    #[inline(always)]
    fn apply(
        &self,
        [weights, first_moments, second_moments]: [&mut [f32]; 3],
        [gradient, bias_gradient]: [&[f32]; 2],
        [centre, scale, elapsed_updates]: [f32; 3],
    ) {
        let len = weights.len();
        let first_moments = &mut first_moments[..len];
        let second_moments = &mut second_moments[..len];
        let learning_rates = &self.learning_rates[..len];
        let weight_decays = &self.weight_decays[..len];
        let gradient = &gradient[..len];
        let bias_gradient = &bias_gradient[..len];

        for index in 0..len {
            let gradient =
                scale * self.inverse_batch_size * (gradient[index] - centre * bias_gradient[index]);
            let (mean, factor) = match self.momentum {
                None => self.adam.update_moments(
                    &mut first_moments[index],
                    &mut second_moments[index],
                    gradient,
                ),
                Some(momentum) => {
                    first_moments[index] = flush_to_zero(
                        momentum * first_moments[index] + (1.0 - momentum) * gradient,
                    );
                    (first_moments[index], 1.0 / (1.0 - momentum))
                }
            };

            // Apply the penalties as proximal steps, which are stable at any size and let L1 reach
            // exactly 0.
            let rate = learning_rates[index] * factor;
            let stepped = weights[index] - scale * rate * mean;
            let l1_threshold = scale * rate * self.l1 * elapsed_updates;
            let thresholded = if stepped.abs() <= l1_threshold {
                0.0
            } else {
                stepped - l1_threshold.copysign(stepped)
            };
            weights[index] =
                flush_to_zero(thresholded / (1.0 + rate * weight_decays[index] * elapsed_updates));
        }
    }
}

impl LinearTrainer {
    pub(super) fn update(
        &self,
        state: &[f32],
        batch: &MiniBatch,
        lanes: &mut LaneExecutor<'_>,
    ) -> Result<StepOutcome<'_>, LearnError> {
        let columns = self.columns();
        let features = self.features();
        let candidate_count = self.candidates.len();
        let scorer = self.scorer(state, &state[self.ranges.weights.clone()]);

        // `bias_and_losses` receives the intercept gradient, followed by the losses.
        let backpropagate =
            |lane: Lane,
             bias_and_losses: &mut [f32],
             add_gradient: &mut dyn FnMut(&RowBlock, &[f32])| {
                let (bias, losses) = bias_and_losses.split_at_mut(columns);
                for row_indices in batch.row_chunks(lane, self.rows_per_read()) {
                    let (mut rows, mut score_gradients) =
                        scorer.read_and_score(&self.data.train, &row_indices)?;
                    self.objective.compute_gradients(
                        &mut score_gradients,
                        self.normalize_labels(state, rows.labels()),
                        losses,
                    );
                    score_gradients
                        .chunks(columns)
                        .for_each(|score_gradients| ops::add_scaled(bias, 1.0, score_gradients));
                    add_gradient(&rows, &score_gradients);
                }
                Ok::<_, LearnError>(())
            };

        let mut dense_gradient = Vec::new();
        let mut sparse_gradient = SparseSums::new(columns);
        let bias_and_losses = if self.uses_lazy_updates {
            let lane_gradients = lanes.gather(|lane| {
                let mut sparse_gradient = SparseSums::new(columns);
                let mut bias_and_losses = vec![0.0; 2 * columns];
                backpropagate(lane, &mut bias_and_losses, &mut |rows, score_gradients| {
                    let RowBlock::Sparse(rows) = rows else {
                        unreachable!("lazy updates are for sparse rows")
                    };
                    ops::vectorized!(for (index, score_gradients) in
                        score_gradients.chunks(columns).enumerate()
                    {
                        let (keys, values) = rows.row(index);
                        for (&key, &value) in keys.iter().zip(values) {
                            ops::add_scaled(sparse_gradient.sums_mut(key), value, score_gradients);
                        }
                    });
                })?;
                // Two extra keys after the last feature carry the intercept gradient and the
                // losses.
                (features as u32..).zip(bias_and_losses.chunks(columns)).for_each(
                    |(key, bias_and_losses)| {
                        sparse_gradient.sums_mut(key).copy_from_slice(bias_and_losses)
                    },
                );
                Ok(sparse_gradient.into_list())
            })?;
            sparse_gradient = SparseSums::merge(columns, lane_gradients);
            // Centring makes a feature's zeros nonzero, so a centred feature needs an update even
            // if the batch lacks it. `sums_mut` creates its entry.
            self.centres(state)
                .for_each(|(feature, _)| _ = sparse_gradient.sums_mut(feature as u32));
            [0, 1].map(|index| sparse_gradient.sums_mut(features as u32 + index).to_vec()).concat()
        } else {
            dense_gradient = lanes.sum((features + 2) * columns, |lane, sums| {
                let (gradient, bias_and_losses) = sums.split_at_mut(features * columns);
                backpropagate(lane, bias_and_losses, &mut |rows, score_gradients| {
                    rows.add_gradient(score_gradients, columns, gradient)
                })
            })?;
            dense_gradient.split_off(features * columns)
        };

        // Report the lowest loss, so that training continues while any candidate has not diverged.
        let loss = bias_and_losses[columns..][..candidate_count]
            .iter()
            .fold(f32::NAN, |min, &loss| min.min(loss));
        let rules = [false, true].map(|is_bias| self.update_rule(batch, is_bias));
        let updates = batch.completed_updates;
        let step = StepOutcome::new(batch.rows(), batch.epoch, move |state| {
            let sparse_gradient =
                sparse_gradient.iter().map(|(key, gradient)| (key as usize, gradient));
            let gradients = dense_gradient
                .chunks(columns)
                .enumerate()
                .chain(sparse_gradient.filter(|it| it.0 < features));
            ops::vectorized!(self.apply_gradients(
                state,
                &rules,
                updates,
                gradients,
                &bias_and_losses[..columns]
            ));
        });
        Ok(StepOutcome { loss: Some(f64::from(loss) / batch.rows() as f64), ..step })
    }

    #[inline(always)]
    fn apply_gradients<'a>(
        &self,
        state: &mut [f32],
        [rule, bias_rule]: &[UpdateRule; 2],
        updates: u64,
        gradients: impl Iterator<Item = (usize, &'a [f32])>,
        bias_gradient: &[f32],
    ) {
        let state_ranges = &self.ranges;
        let columns = self.columns();
        let current_update = (updates + 1) % UPDATE_COUNTER_MODULUS;
        let ranges = [
            &state_ranges.weights,
            &state_ranges.first_moments,
            &state_ranges.second_moments,
            &state_ranges.scaler,
        ]
        .map(Clone::clone);
        let [weights, first_moments, second_moments, scaler] =
            state.get_disjoint_mut(ranges).expect("the ranges are disjoint");

        for (feature, gradient) in gradients {
            let [centre, scale, last_update] = &mut scaler.as_chunks_mut().0[feature];
            let elapsed_updates = ((current_update + UPDATE_COUNTER_MODULUS - *last_update as u64)
                % UPDATE_COUNTER_MODULUS) as f32;
            *last_update = current_update as f32;
            let row = feature * columns..(feature + 1) * columns;
            let row = [
                &mut weights[row.clone()],
                &mut first_moments[row.clone()],
                &mut second_moments[row],
            ];
            rule.apply(row, [gradient, bias_gradient], [*centre, *scale, elapsed_updates]);
        }

        if self.settings.use_bias {
            let row = [weights, first_moments, second_moments]
                .map(|part| &mut part[self.features() * columns..]);
            // The intercept has centre 0 and scale 1, and never skips an update.
            bias_rule.apply(row, [bias_gradient; 2], [0.0, 1.0, 1.0]);
        }
    }

    fn update_rule(&self, batch: &MiniBatch, is_bias: bool) -> UpdateRule {
        let settings = &self.settings;
        let schedule_factor = match (settings.lr_scheduler_step, settings.lr_scheduler_factor) {
            _ if !settings.use_lr_scheduler => 1.0,
            (None, None) => batch.remaining_fraction * batch.remaining_fraction,
            (step, factor) => libm::pow(
                factor.unwrap_or(0.99),
                (batch.completed_updates / step.unwrap_or(100)) as f64,
            ) as f32,
        };
        let [rate_multiplier, decay_multiplier, l1] = if is_bias {
            [settings.bias_lr_mult, settings.bias_wd_mult, 0.0]
        } else {
            [1.0, 1.0, settings.l1]
        };

        let columns =
            self.candidates.iter().flat_map(|it| std::iter::repeat_n(it, self.head.output_count()));
        let scheduled_rate = |initial_rate: f32| {
            (initial_rate * schedule_factor).max(settings.lr_scheduler_minimum_lr.min(initial_rate))
        };
        let (learning_rates, weight_decays) = columns
            .map(|it| {
                (rate_multiplier * scheduled_rate(it.learning_rate), decay_multiplier * it.wd)
            })
            .unzip();

        let beta_1 = if settings.optimizer == Optimizer::Adam { settings.beta_1 } else { 0.0 };
        UpdateRule {
            adam: AdamStep::new([beta_1, settings.beta_2], batch.completed_updates),
            momentum: (settings.optimizer == Optimizer::Sgd).then_some(settings.momentum),
            learning_rates,
            weight_decays,
            l1,
            inverse_batch_size: 1.0 / batch.rows() as f32,
        }
    }
}
