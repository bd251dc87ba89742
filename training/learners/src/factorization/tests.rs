use super::gradient::{BLOCK, LINEAR, Machine, SCALE, parts_mut, width};
use crate::random::Random;
use crate::supervised::{Task, Touched};

#[test]
fn gradients_and_curvatures_are_the_finite_differences_of_the_expected_loss() {
    let (mut random, width) = (Random::new(1, "test", &[]), width(11));
    for task in [Task::Regression, Task::Binary] {
        let mut records = vec![0.0; 3 * width];
        for (means, variances, own) in records.chunks_mut(width).map(parts_mut) {
            means.as_flattened_mut()[..11].fill_with(|| 0.3 * random.normal() as f32);
            // The curvature of the logistic loss counts as a constant, which is exact only without variance.
            if task == Task::Regression {
                variances.as_flattened_mut()[..11].fill_with(|| 0.2 * random.unit() as f32);
            }
            [own[LINEAR], own[SCALE]] = [random.normal() as f32, 0.5];
        }
        let expected = |records: &[f32]| {
            let (machine, mut sums) =
                (Machine { task, bias: 0.2, records, width }, Touched::new(width));
            let row = machine.add_row(
                ((&[0, 1, 2], &[2.0, -1.0, 3.0]), 1.0),
                &mut [[[0.0; BLOCK]; 3]; 2],
                &mut sums,
            );
            (
                row.loss + 0.5 * row.variance,
                sums.iter().flat_map(|it| it.1.to_vec()).collect::<Vec<_>>(),
            )
        };
        // The slope of the loss for a variance is half the curvature.
        let (means, variances) =
            ((0..11).chain([32]).map(|at| (at, 1.0)), (16..27).chain([33]).map(|at| (at, 0.5)));
        let checked: Vec<_> = means.chain(variances.filter(|_| task == Task::Regression)).collect();
        for (feature, &(at, share)) in
            (0..3).flat_map(|feature| checked.iter().map(move |it| (feature, it)))
        {
            let [low, high] = [-0.01, 0.01].map(|change| {
                let mut records = records.clone();
                records[feature * width + at] += change;
                expected(&records).0
            });
            let found = share * expected(&records).1[feature * width + at];
            assert!(((high - low) / 0.02 - found).abs() < 1e-3, "{task:?} {feature} {at}");
        }
    }
}
