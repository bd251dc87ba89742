//! Loss functions and their gradients, computed for all candidates (hyperparameter variants) at
//! once.

use serde::Deserialize;

use super::candidates::Candidate;
use super::settings::LinearSettings;
use crate::adam::flush_to_zero;
use crate::supervised::{PredictionTask, logistic_loss};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) enum LossFunction {
    #[serde(rename = "logistic")]
    Logistic,
    #[serde(rename = "hinge_loss")]
    Hinge,
    #[serde(rename = "softmax_loss")]
    Softmax,
    #[serde(rename = "squared_loss")]
    Squared,
    #[serde(rename = "absolute_loss")]
    Absolute,
    #[serde(rename = "huber_loss")]
    Huber,
    #[serde(rename = "quantile_loss")]
    Quantile,
    #[serde(rename = "eps_insensitive_squared_loss")]
    InsensitiveSquared,
    #[serde(rename = "eps_insensitive_absolute_loss")]
    InsensitiveAbsolute,
}

impl LossFunction {
    /// Returns the job's loss function. Fails if it does not suit the task.
    pub fn from_settings(settings: &LinearSettings) -> Result<Self, String> {
        let expected = match (settings.predictor_type, settings.loss) {
            (PredictionTask::Binary, None | Some(Self::Logistic)) => return Ok(Self::Logistic),
            (PredictionTask::Binary, Some(Self::Hinge)) => return Ok(Self::Hinge),
            (PredictionTask::Binary, _) => "`logistic` or `hinge_loss` for a `binary_classifier`",
            (PredictionTask::Multiclass, None | Some(Self::Softmax)) => return Ok(Self::Softmax),
            (PredictionTask::Multiclass, _) => "`softmax_loss` for a `multiclass_classifier`",
            (PredictionTask::Regression, Some(Self::Logistic | Self::Hinge | Self::Softmax)) => {
                "a regression loss, such as `squared_loss`, for a `regressor`"
            }
            (PredictionTask::Regression, loss) => return Ok(loss.unwrap_or(Self::Squared)),
        };
        Err(format!("hyperparameter `loss` does not match `predictor_type`: expected {expected}"))
    }
}

/// A loss function with its parameter and class weights.
#[derive(Clone, Debug)]
pub(super) struct Objective {
    pub loss: LossFunction,
    /// The margin, the quantile, the delta or the insensitivity.
    pub loss_parameter: f32,
    pub candidate_count: usize,
    /// A `[classes, candidates]` matrix, normalized to a mean weight of 1 over the training rows.
    /// Empty for regression.
    pub class_weights: Vec<f32>,
}

impl Objective {
    pub fn new(
        loss: LossFunction,
        settings: &LinearSettings,
        class_rows: &[u64],
        candidates: &[Candidate],
    ) -> Self {
        let loss_parameter = match loss {
            LossFunction::Hinge => settings.margin,
            LossFunction::Quantile => settings.quantile,
            LossFunction::Huber => settings.huber_delta,
            LossFunction::InsensitiveSquared | LossFunction::InsensitiveAbsolute => {
                settings.loss_insensitivity
            }
            LossFunction::Logistic
            | LossFunction::Softmax
            | LossFunction::Squared
            | LossFunction::Absolute => 0.0,
        };

        let rows = class_rows.iter().sum::<u64>() as f64;
        let mut class_weights = vec![0.0; class_rows.len() * candidates.len()];
        for (index, candidate) in candidates.iter().enumerate() {
            let weight = |class: usize| match loss {
                LossFunction::Softmax if settings.balance_multiclass_weights => {
                    1.0 / class_rows[class].max(1) as f64
                }
                _ if class == 1 => f64::from(candidate.positive_example_weight_mult),
                _ => 1.0,
            };
            let total: f64 =
                class_rows.iter().enumerate().map(|(class, &n)| weight(class) * n as f64).sum();
            for class in 0..class_rows.len() {
                class_weights[class * candidates.len() + index] =
                    (weight(class) * rows / total) as f32;
            }
        }

        Self { loss, loss_parameter, candidate_count: candidates.len(), class_weights }
    }

    /// Overwrites `scores` with the loss gradients, and adds each candidate's loss to `loss_sums`.
    pub fn compute_gradients(&self, scores: &mut [f32], labels: &[f32], loss_sums: &mut [f32]) {
        if self.loss == LossFunction::Softmax {
            return ops::vectorized!(self.apply_softmax_loss(scores, labels, loss_sums));
        }

        // A single flat loop over rows and candidates fills the vector registers, even with few
        // candidates.
        // `losses` first holds each score's label, which the loss then overwrites.
        let mut losses = vec![0.0; scores.len()];
        losses
            .chunks_exact_mut(self.candidate_count)
            .zip(labels)
            .for_each(|(row, &label)| row.fill(label));
        ops::vectorized!(self.apply_elementwise_loss(scores, &mut losses));

        let rows = scores
            .chunks_exact_mut(self.candidate_count)
            .zip(losses.chunks_exact(self.candidate_count));
        let ones = vec![1.0; self.candidate_count];
        for ((gradients, losses), &label) in rows.zip(labels) {
            let class_weights =
                if self.class_weights.is_empty() { &ones } else { self.weights_for_label(label) };
            for (((gradient, loss), sum), weight) in
                gradients.iter_mut().zip(losses).zip(&mut *loss_sums).zip(class_weights)
            {
                *gradient *= weight;
                *sum += weight * loss;
            }
        }
    }

    #[inline(always)]
    fn weights_for_label(&self, label: f32) -> &[f32] {
        &self.class_weights[label as usize * self.candidate_count..][..self.candidate_count]
    }

    /// Overwrites `scores` with gradients and `labels` with losses. A NaN score gives a NaN loss.
    #[inline(always)]
    fn apply_elementwise_loss(&self, scores: &mut [f32], labels: &mut [f32]) {
        macro_rules! each {
            (|$score:ident, $label:ident| $pair:expr) => {
                for (score, label) in scores.iter_mut().zip(labels) {
                    let ($score, $label) = (*score, *label);
                    (*label, *score) = $pair;
                }
            };
        }

        let loss_parameter = self.loss_parameter;
        // Returns the part of `error` that lies outside `[-bound, bound]`.
        let soft_threshold = |error: f32, bound: f32| error - error.max(-bound).min(bound);
        let sign = |value: f32| if value == 0.0 { 0.0 } else { 1.0_f32.copysign(value) };

        match self.loss {
            LossFunction::Logistic | LossFunction::Softmax => {
                each!(|score, label| logistic_loss(score, label))
            }
            LossFunction::Hinge => each!(|score, label| {
                let label_sign = 2.0 * label - 1.0;
                let margin_violation = loss_parameter - label_sign * score;
                if margin_violation < 0.0 { (0.0, 0.0) } else { (margin_violation, -label_sign) }
            }),
            LossFunction::Squared | LossFunction::InsensitiveSquared => each!(|score, label| {
                let error = soft_threshold(score - label, loss_parameter);
                (error * error, 2.0 * error)
            }),
            LossFunction::Absolute | LossFunction::InsensitiveAbsolute => each!(|score, label| {
                let error = soft_threshold(score - label, loss_parameter);
                (error.abs(), sign(error))
            }),
            LossFunction::Huber => each!(|score, label| {
                let gradient = (score - label).max(-loss_parameter).min(loss_parameter);
                (gradient * (score - label - 0.5 * gradient), gradient)
            }),
            LossFunction::Quantile => each!(|score, label| {
                let gradient = if score > label { 1.0 - loss_parameter } else { -loss_parameter };
                (gradient * (score - label), gradient)
            }),
        }
    }

    #[inline(always)]
    fn apply_softmax_loss(&self, scores: &mut [f32], labels: &[f32], loss_sums: &mut [f32]) {
        let classes = self.class_weights.len() / self.candidate_count;
        for (row, &label) in scores.chunks_exact_mut(self.class_weights.len()).zip(labels) {
            let class_weights = self.weights_for_label(label);
            for ((scores, sum), weight) in
                row.chunks_exact_mut(classes).zip(&mut *loss_sums).zip(class_weights)
            {
                let max_score = scores
                    .iter()
                    .fold(f32::MIN, |max_score, &it| if it > max_score { it } else { max_score });
                scores.iter_mut().for_each(|score| *score -= max_score);
                *sum -= weight * scores[label as usize];
            }

            // Clamp the scores, because tiny gradients would become subnormal in the matrix
            // product.
            row.iter_mut()
                .for_each(|score| *score = ops::exp(if *score < -40.0 { -40.0 } else { *score }));
            for ((exponentials, sum), weight) in
                row.chunks_exact_mut(classes).zip(&mut *loss_sums).zip(class_weights)
            {
                let total: f32 = exponentials.iter().sum();
                *sum += weight * libm::logf(total);
                let factor = weight / total;
                exponentials
                    .iter_mut()
                    .for_each(|exponential| *exponential = flush_to_zero(*exponential * factor));
                exponentials[label as usize] -= weight;
            }
        }
    }
}
