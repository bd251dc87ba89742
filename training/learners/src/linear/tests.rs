use super::loss::{LossFunction, Objective};
use crate::random::SeededRng;

#[test]
fn gradients_match_finite_differences_for_every_loss() {
    use LossFunction::*;
    let mut rng = SeededRng::new(1, "test", &[]);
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
        let loss_parameter = if matches!(loss, Squared | Absolute) { 0.0 } else { 0.35 };
        let weights = (0..2 * classes).map(|index| 0.5 + index as f32).collect();
        let objective =
            Objective { loss, loss_parameter, candidate_count: 2, class_weights: weights };

        for _ in 0..50 {
            // Odd multiples of 1/8 avoid the points where the losses are not differentiable.
            let scores: Vec<f32> =
                (0..2 * outputs).map(|_| rng.below(16) as f32 / 4.0 - 1.875).collect();
            let label = [rng.below(classes.max(2)) as f32];
            let gradients_and_losses = |mut scores: Vec<f32>| {
                let mut sums = [0.0; 2];
                objective.compute_gradients(&mut scores, &label, &mut sums);
                (scores, sums)
            };

            for (column, gradient) in gradients_and_losses(scores.clone()).0.into_iter().enumerate()
            {
                let [low, high] = [-0.01, 0.01].map(|delta| {
                    let mut scores = scores.clone();
                    scores[column] += delta;
                    gradients_and_losses(scores).1[column / outputs]
                });
                assert!(((high - low) / 0.02 - gradient).abs() < 1e-3, "{loss:?} {scores:?}");
            }
        }
    }
}
