use super::gradient::{
    INPUT_SCALE, LINEAR_MEAN, ModelView, SIMD_WIDTH, record_width, split_record_mut,
};
use crate::random::SeededRng;
use crate::supervised::{PredictionTask, SparseSums};

#[test]
fn gradients_and_curvatures_match_finite_differences() {
    let mut rng = SeededRng::new(1, "test", &[]);
    let width = record_width(11);
    for task in [PredictionTask::Regression, PredictionTask::Binary] {
        let mut records = vec![0.0; 3 * width];
        for (means, variances, feature_scalars) in records.chunks_mut(width).map(split_record_mut) {
            means.as_flattened_mut()[..11].fill_with(|| 0.3 * rng.normal() as f32);
            // The logistic loss's curvature is treated as constant, which is exact only with zero
            // variance.
            if task == PredictionTask::Regression {
                variances.as_flattened_mut()[..11].fill_with(|| 0.2 * rng.uniform() as f32);
            }
            [feature_scalars[LINEAR_MEAN], feature_scalars[INPUT_SCALE]] =
                [rng.normal() as f32, 0.5];
        }

        let loss_and_sums = |records: &[f32]| {
            let model = ModelView { task, bias: 0.2, records, width };
            let mut sums = SparseSums::new(width);
            let row = model.accumulate_row(
                &[0, 1, 2],
                &[2.0, -1.0, 3.0],
                1.0,
                &mut [[[0.0; SIMD_WIDTH]; 3]; 2],
                &mut sums,
            );
            (
                row.loss + 0.5 * row.variance,
                sums.iter().flat_map(|it| it.1.to_vec()).collect::<Vec<_>>(),
            )
        };

        // The loss's derivative with respect to a variance is half the curvature.
        // 11 factors are padded to 16, so their variances start at index 16. The linear weight's
        // mean and variance are at 32 and 33.
        let means = (0..11).chain([32]).map(|index| (index, 1.0));
        let variances = (16..27).chain([33]).map(|index| (index, 0.5));
        let checked_indices: Vec<_> =
            means.chain(variances.filter(|_| task == PredictionTask::Regression)).collect();

        for (feature, &(index, factor)) in
            (0..3).flat_map(|feature| checked_indices.iter().map(move |it| (feature, it)))
        {
            let [low, high] = [-0.01, 0.01].map(|delta| {
                let mut records = records.clone();
                records[feature * width + index] += delta;
                loss_and_sums(&records).0
            });
            let analytic = factor * loss_and_sums(&records).1[feature * width + index];
            assert!(((high - low) / 0.02 - analytic).abs() < 1e-3, "{task:?} {feature} {index}");
        }
    }
}
