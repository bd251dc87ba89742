//! The losses and their slopes, for the scores of all candidates at once.

use serde::Deserialize;

use super::candidates::Candidate;
use super::settings::Settings;
use crate::adam::flushed;
use crate::supervised::{Task, logistic};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) enum Loss {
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

impl Loss {
    /// The loss of a job, which must fit its task.
    pub fn of(settings: &Settings) -> Result<Self, String> {
        let expected = match (settings.predictor_type, settings.loss) {
            (Task::Binary, None | Some(Self::Logistic)) => return Ok(Self::Logistic),
            (Task::Binary, Some(Self::Hinge)) => return Ok(Self::Hinge),
            (Task::Binary, _) => "`logistic` or `hinge_loss` for a `binary_classifier`",
            (Task::Multiclass, None | Some(Self::Softmax)) => return Ok(Self::Softmax),
            (Task::Multiclass, _) => "`softmax_loss` for a `multiclass_classifier`",
            (Task::Regression, Some(Self::Logistic | Self::Hinge | Self::Softmax)) => {
                "a loss of regression, such as `squared_loss`, for a `regressor`"
            }
            (Task::Regression, loss) => return Ok(loss.unwrap_or(Self::Squared)),
        };
        Err(format!("hyperparameter `loss` does not fit `predictor_type`: expected {expected}"))
    }
}

/// A loss with its constants.
#[derive(Clone, Debug)]
pub(super) struct Objective {
    pub loss: Loss,
    /// The margin, the quantile, the delta or the insensitivity.
    pub constant: f32,
    pub candidates: usize,
    /// For each class, its weight for each candidate. The mean weight of the training rows is 1. Empty for regression.
    pub weights: Vec<f32>,
}

impl Objective {
    pub fn new(
        loss: Loss,
        settings: &Settings,
        class_rows: &[u64],
        candidates: &[Candidate],
    ) -> Self {
        let constant = match loss {
            Loss::Hinge => settings.margin,
            Loss::Quantile => settings.quantile,
            Loss::Huber => settings.huber_delta,
            Loss::InsensitiveSquared | Loss::InsensitiveAbsolute => settings.loss_insensitivity,
            Loss::Logistic | Loss::Softmax | Loss::Squared | Loss::Absolute => 0.0,
        };
        let rows = class_rows.iter().sum::<u64>() as f64;
        let mut weights = vec![0.0; class_rows.len() * candidates.len()];
        for (at, candidate) in candidates.iter().enumerate() {
            let weight = |class: usize| match loss {
                Loss::Softmax if settings.balance_multiclass_weights => {
                    1.0 / class_rows[class].max(1) as f64
                }
                _ if class == 1 => f64::from(candidate.positive_example_weight_mult),
                _ => 1.0,
            };
            let total: f64 =
                class_rows.iter().enumerate().map(|(class, &n)| weight(class) * n as f64).sum();
            for class in 0..class_rows.len() {
                weights[class * candidates.len() + at] = (weight(class) * rows / total) as f32;
            }
        }
        Self { loss, constant, candidates: candidates.len(), weights }
    }

    /// Replaces the scores of some rows by the slopes of the loss, and adds to the sum of each candidate's losses.
    pub fn slopes(&self, scores: &mut [f32], labels: &[f32], sums: &mut [f32]) {
        if self.loss == Loss::Softmax {
            return ops::vectorized!(self.softmax(scores, labels, sums));
        }
        // One long loop over rows and candidates fills the vector registers, however few the candidates are.
        let mut losses = vec![0.0; scores.len()];
        losses
            .chunks_exact_mut(self.candidates)
            .zip(labels)
            .for_each(|(row, &label)| row.fill(label));
        ops::vectorized!(self.elementwise(scores, &mut losses));
        let rows =
            scores.chunks_exact_mut(self.candidates).zip(losses.chunks_exact(self.candidates));
        let ones = vec![1.0; self.candidates];
        for ((slopes, losses), &label) in rows.zip(labels) {
            let weights = if self.weights.is_empty() { &ones } else { self.weights_of(label) };
            for (((slope, loss), sum), weight) in
                slopes.iter_mut().zip(losses).zip(&mut *sums).zip(weights)
            {
                *slope *= weight;
                *sum += weight * loss;
            }
        }
    }

    #[inline(always)]
    fn weights_of(&self, label: f32) -> &[f32] {
        &self.weights[label as usize * self.candidates..][..self.candidates]
    }

    /// Replaces scores by slopes, and labels by losses. A score that is NaN has that loss.
    #[inline(always)]
    fn elementwise(&self, scores: &mut [f32], labels: &mut [f32]) {
        macro_rules! each {
            (|$score:ident, $label:ident| $pair:expr) => {
                for (score, label) in scores.iter_mut().zip(labels) {
                    let ($score, $label) = (*score, *label);
                    (*label, *score) = $pair;
                }
            };
        }
        let constant = self.constant;
        // What is left of an error outside an interval around 0.
        let beyond = |error: f32, bound: f32| error - error.max(-bound).min(bound);
        let sign = |value: f32| if value == 0.0 { 0.0 } else { 1.0_f32.copysign(value) };
        match self.loss {
            Loss::Logistic | Loss::Softmax => each!(|score, label| logistic(score, label)),
            Loss::Hinge => each!(|score, label| {
                let side = 2.0 * label - 1.0;
                let short = constant - side * score;
                if short < 0.0 { (0.0, 0.0) } else { (short, -side) }
            }),
            Loss::Squared | Loss::InsensitiveSquared => each!(|score, label| {
                let error = beyond(score - label, constant);
                (error * error, 2.0 * error)
            }),
            Loss::Absolute | Loss::InsensitiveAbsolute => each!(|score, label| {
                let error = beyond(score - label, constant);
                (error.abs(), sign(error))
            }),
            Loss::Huber => each!(|score, label| {
                let slope = (score - label).max(-constant).min(constant);
                (slope * (score - label - 0.5 * slope), slope)
            }),
            Loss::Quantile => each!(|score, label| {
                let slope = if score > label { 1.0 - constant } else { -constant };
                (slope * (score - label), slope)
            }),
        }
    }

    #[inline(always)]
    fn softmax(&self, scores: &mut [f32], labels: &[f32], sums: &mut [f32]) {
        let classes = self.weights.len() / self.candidates;
        for (row, &label) in scores.chunks_exact_mut(self.weights.len()).zip(labels) {
            let weights = self.weights_of(label);
            for ((scores, sum), weight) in
                row.chunks_exact_mut(classes).zip(&mut *sums).zip(weights)
            {
                let most =
                    scores.iter().fold(f32::MIN, |most, &it| if it > most { it } else { most });
                scores.iter_mut().for_each(|score| *score -= most);
                *sum -= weight * scores[label as usize];
            }
            // Tiny slopes would become subnormal numbers in the product.
            row.iter_mut()
                .for_each(|score| *score = ops::exp(if *score < -40.0 { -40.0 } else { *score }));
            for ((powers, sum), weight) in
                row.chunks_exact_mut(classes).zip(&mut *sums).zip(weights)
            {
                let total: f32 = powers.iter().sum();
                *sum += weight * libm::logf(total);
                let factor = weight / total;
                powers.iter_mut().for_each(|power| *power = flushed(*power * factor));
                powers[label as usize] -= weight;
            }
        }
    }
}
