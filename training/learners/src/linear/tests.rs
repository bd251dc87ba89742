use super::loss::{Loss, Objective};
use crate::random::Random;

#[test]
fn slopes_are_the_finite_differences_of_every_loss() {
    use Loss::*;
    let mut random = Random::new(1, "test", &[]);
    for loss in [
        Logistic,
        Hinge,
        Softmax,
        Squared,
        Absolute,
        Huber,
        Quantile,
        InsensitiveSquared,
        InsensitiveAbsolute,
    ] {
        let (classes, outputs) = match loss {
            Softmax => (3, 3),
            Logistic | Hinge => (2, 1),
            _ => (0, 1),
        };
        let constant = if matches!(loss, Squared | Absolute) { 0.0 } else { 0.35 };
        let weights = (0..2 * classes).map(|at| 0.5 + at as f32).collect();
        let objective = Objective { loss, constant, candidates: 2, weights };
        for _ in 0..50 {
            // Odd multiples of 1/8 keep away from the corners of the losses.
            let scores: Vec<f32> =
                (0..2 * outputs).map(|_| random.below(16) as f32 / 4.0 - 1.875).collect();
            let label = [random.below(classes.max(2)) as f32];
            let at = |mut scores: Vec<f32>| {
                let mut sums = [0.0; 2];
                objective.slopes(&mut scores, &label, &mut sums);
                (scores, sums)
            };
            for (column, slope) in at(scores.clone()).0.into_iter().enumerate() {
                let [low, high] = [-0.01, 0.01].map(|change| {
                    let mut scores = scores.clone();
                    scores[column] += change;
                    at(scores).1[column / outputs]
                });
                assert!(((high - low) / 0.02 - slope).abs() < 1e-3, "{loss:?} {scores:?}");
            }
        }
    }
}
