//! Computes Shapley values: each feature's share of the difference between a prediction and the
//! baseline's prediction.
//!
//! A *coalition* is a subset of the features that keep the record's values. With few features, all
//! coalitions are evaluated, and the values are exact. Otherwise features are added in random
//! orders, each forwards and backwards. That estimate is exact for a model in which at most two
//! features interact, and its values always add up to the difference.

use learners::SeededRng;

/// A model's scores for one input, with one entry per class.
pub(super) type Scores = Vec<f64>;

/// The coalitions to evaluate. The first is empty. The full coalition is left out, because its
/// scores are the prediction.
#[derive(Debug)]
pub(super) struct Coalitions {
    feature_count: usize,
    /// For each sampled order, the position of every feature. Empty if all coalitions are used.
    orders: Vec<Vec<usize>>,
}

impl Coalitions {
    /// Returns how many coalitions [`Self::new`] chooses.
    pub(super) fn count(feature_count: usize, samples: u64) -> u64 {
        let partial_count = match Self::order_count(feature_count, samples) {
            0 => (1_u64 << feature_count).saturating_sub(2),
            orders => orders.saturating_mul(feature_count as u64 - 1),
        };
        partial_count.saturating_add(1)
    }

    /// Returns 0 if `samples` allows exact values. Otherwise returns an even number, at least 2.
    fn order_count(feature_count: usize, samples: u64) -> u64 {
        if feature_count <= 2 || (feature_count < 63 && (1 << feature_count) - 2 <= samples) {
            return 0;
        }
        2 * (samples / (2 * (feature_count as u64 - 1))).max(1)
    }

    pub(super) fn new(feature_count: usize, samples: u64, seed: u64) -> Self {
        let mut rng = SeededRng::new(seed, "shapley", &[]);
        let mut orders = Vec::new();
        for _ in 0..Self::order_count(feature_count, samples) / 2 {
            let mut positions: Vec<usize> = (0..feature_count).collect();
            for last in (1..feature_count).rev() {
                positions.swap(last, rng.below(last as u64 + 1) as usize);
            }
            orders.push(positions.iter().map(|position| feature_count - 1 - position).collect());
            orders.push(positions);
        }
        Self { feature_count, orders }
    }

    pub(super) fn contains(&self, coalition: usize, feature: usize) -> bool {
        if self.orders.is_empty() || coalition == 0 {
            return coalition != 0 && coalition >> feature & 1 == 1;
        }

        let steps = self.feature_count - 1;
        let order = &self.orders[(coalition - 1) / steps];
        order[feature] <= (coalition - 1) % steps
    }

    /// Returns each feature's attributions, given the scores of each coalition and of the record.
    pub(super) fn attribute(&self, scores: &[Scores], prediction: &Scores) -> Vec<Scores> {
        let count = self.feature_count;
        let mut attributions = vec![vec![0.0; prediction.len()]; count];
        let mut add = |feature: usize, weight: f64, with: &Scores, without: &Scores| {
            for (class, attribution) in attributions[feature].iter_mut().enumerate() {
                *attribution += weight * (with[class] - without[class]);
            }
        };

        for (index, order) in self.orders.iter().enumerate() {
            let scores_after = |added: usize| match added {
                0 => &scores[0],
                _ if added == count => prediction,
                _ => &scores[index * (count - 1) + added],
            };
            let weight = 1.0 / self.orders.len() as f64;
            for (feature, position) in order.iter().enumerate() {
                add(feature, weight, scores_after(position + 1), scores_after(*position));
            }
        }

        if self.orders.is_empty() {
            for (coalition, without) in scores.iter().enumerate() {
                let weight = order_probability(count, coalition.count_ones() as usize);
                for feature in (0..count).filter(|feature| !self.contains(coalition, *feature)) {
                    let with = scores.get(coalition | 1 << feature).unwrap_or(prediction);
                    add(feature, weight, with, without);
                }
            }
        }
        attributions
    }
}

/// The probability that a random order adds a given feature right after a given coalition.
fn order_probability(feature_count: usize, coalition_size: usize) -> f64 {
    let factors = (1..=coalition_size).map(|it| it as f64 / (feature_count - it) as f64);
    factors.product::<f64>() / feature_count as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Explains the record of ones against a baseline of zeros.
    fn explain(count: usize, samples: u64, model: impl Fn(&[f64]) -> f64) -> Vec<f64> {
        let coalitions = Coalitions::new(count, samples, 7);
        let score = |coalition: u64| {
            let is_present = |feature| coalitions.contains(coalition as usize, feature);
            vec![model(&Vec::from_iter((0..count).map(|feature| f64::from(is_present(feature)))))]
        };
        let scores = Vec::from_iter((0..Coalitions::count(count, samples)).map(score));
        coalitions.attribute(&scores, &vec![model(&vec![1.0; count])]).concat()
    }

    fn assert_close(actual: &[f64], expected: &[f64], tolerance: f64) {
        assert_eq!(actual.len(), expected.len());
        let is_close = actual.iter().zip(expected).all(|(a, b)| (a - b).abs() <= tolerance);
        assert!(is_close, "{actual:?} {expected:?}");
    }

    #[test]
    fn a_linear_model_gets_its_weights_with_any_number_of_samples() {
        for (count, samples) in [(0, 1), (1, 1), (2, 1), (5, 30), (5, 1), (40, 500), (70, 10)] {
            let weights = Vec::from_iter((0..count).map(|feature| feature as f64 - 2.5));
            let model =
                |row: &[f64]| 9.0 + row.iter().zip(&weights).map(|(x, w)| x * w).sum::<f64>();
            assert_close(&explain(count, samples, model), &weights, 1e-9);
        }
    }

    #[test]
    fn an_interaction_is_shared_equally_and_the_values_add_up() {
        let model = |row: &[f64]| 6.0 * row[0] * row[1] * row[2] + 4.0 * row[2] * row[3];
        assert_close(&explain(5, 30, model), &[2.0, 2.0, 4.0, 2.0, 0.0], 1e-9);

        let sampled = explain(20, 20_000, model);
        assert_close(&sampled[..5], &[2.0, 2.0, 4.0, 2.0, 0.0], 0.25);
        assert_close(&[sampled.iter().sum()], &[10.0], 1e-9);
    }
}
