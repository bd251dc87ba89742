use super::FactorizationMachines;
use super::gradient::{BLOCK, LINEAR, Machine, SCALE, parts_mut, width};
use crate::random::Random;
use crate::supervised::{Task, Touched};
use crate::testing::{ask, load, train};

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

/// Users like the items of their own half, so no linear model is better than a constant.
fn tastes(seed: u64, label: impl Fn(bool) -> &'static str) -> Vec<u8> {
    let mut random = Random::new(seed, "test", &[]);
    let rows = (0..600).map(|_| {
        let (user, item) = (random.below(20), random.below(20));
        format!("{user},{item},{}\n", label(user % 2 == item % 2))
    });
    format!("user,item,verdict\n{}", rows.collect::<String>()).into_bytes()
}

const COLUMNS: &str = "label = 'verdict'\ncategorical_columns = 'user,item'\nnum_factors = 4\nepochs = 100\nmini_batch_size = 100\n";

#[test]
fn ratings_are_learned_from_pairs() {
    let [rows, held_out] = [1, 2].map(|seed| tastes(seed, |likes| if likes { "50" } else { "10" }));
    let fit = |more: &str| {
        let settings = format!("{COLUMNS}predictor_type = 'regressor'\n{more}");
        train(&FactorizationMachines, &settings, &[("train.csv", &rows), ("test.csv", &held_out)])
    };
    let trained = fit("").unwrap();
    assert!(trained.metrics["test:rmse"] < 1.0, "{:?}", trained.metrics);
    let answer =
        ask(&mut *load(&FactorizationMachines, &trained), "text/csv", "2,4\n2,5\n2,99").unwrap();
    for (at, (expected, tolerance)) in
        [(50.0, 2.0), (10.0, 2.0), (30.0, 10.0)].into_iter().enumerate()
    {
        assert!(
            (answer["predictions"][at]["score"].as_f64().unwrap() - expected).abs() < tolerance,
            "{answer}"
        );
    }
    assert!(
        fit("factors_wd = 10").unwrap().metrics["test:rmse"] > 19.0,
        "a large penalty leaves a linear model"
    );
    assert!(fit("linear_init_method = 'uniform'").unwrap_err().contains("`linear_init_scale`"));
}

#[test]
fn clicks_are_learned_from_pairs() {
    let [rows, held_out] =
        [1, 2].map(|seed| tastes(seed, |likes| if likes { "yes" } else { "no" }));
    let settings = format!("{COLUMNS}predictor_type = 'binary_classifier'");
    let trained =
        train(&FactorizationMachines, &settings, &[("train.csv", &rows), ("test.csv", &held_out)])
            .unwrap();
    assert_eq!(trained.metrics["test:binary_classification_accuracy"], 1.0);
    let answer = ask(&mut *load(&FactorizationMachines, &trained), "text/csv", "2,4").unwrap();
    assert_eq!(answer["predictions"][0]["predicted_label"], "yes");
    assert!((0.8..1.0).contains(&answer["predictions"][0]["score"].as_f64().unwrap()), "{answer}");
}

#[test]
fn a_feature_with_only_tiny_values_is_left_out() {
    let rows = "0 1:1 3:1e-35\n1 2:1 3:1e-35\n".repeat(10);
    let (settings, channels) =
        ("predictor_type = 'regressor'\nepochs = 3", [("train.libsvm", rows.as_bytes())]);
    let trained = train(&FactorizationMachines, settings, &channels).unwrap();
    assert!(trained.metrics["train:rmse"] < 0.5, "{:?}", trained.metrics);
}
