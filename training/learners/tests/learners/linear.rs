//! Tests Linear Learner.

use std::fmt::Write;

use learners::{SeededRng, TrainedModel};

use crate::{load, predict, train};

const LINEAR: &str = "linear-learner";
const REGRESSOR: &str = "predictor_type = 'regressor'\n";
const BINARY: &str = "predictor_type = 'binary_classifier'\n";

/// Generates `rows` lines with a seeded RNG.
fn generate_lines(seed: u64, rows: usize, line: impl Fn(&mut SeededRng) -> String) -> String {
    let mut rng = SeededRng::new(seed, "test", &[]);
    (0..rows).map(|_| line(&mut rng) + "\n").collect()
}

fn fit(settings: &[&str], channels: &[(&str, &String)]) -> Result<TrainedModel, String> {
    let channels: Vec<_> = channels.iter().map(|(name, text)| (*name, text.as_bytes())).collect();
    train(LINEAR, &settings.concat(), &channels)
}

/// Generates rows of which one in five is positive. Positive rows have their feature shifted by 2.
fn binary_dataset(seed: u64) -> String {
    generate_lines(seed, 1000, |rng| {
        let label = u8::from(rng.below(5) == 0);
        format!("{label},{}", 2.0 * f64::from(label) + rng.normal())
    })
}

#[test]
fn every_optimizer_fits_regardless_of_feature_scale() {
    let rows = generate_lines(1, 100, |rng| {
        let year = 2000 + rng.below(20);
        let tiny_feature = rng.normal() * 1e-4;
        format!("{},{year},{tiny_feature},7", 300.0 * year as f64 - 2e7 * tiny_feature + 5000.0)
    });

    for optimizer in ["adam", "sgd", "rmsprop"] {
        let settings = format!("optimizer = '{optimizer}'");
        let trained = fit(&[REGRESSOR, &settings], &[("train.csv", &rows)]).unwrap();
        let weights = &trained.tensors[0].values;
        assert!(
            (weights[0] - 300.0).abs() < 1.0 && (weights[1] + 2e7).abs() < 1e5,
            "{optimizer} {weights:?}"
        );
        assert_eq!(weights[2], 0.0, "a constant has no weight");

        let response = predict(&mut *load(LINEAR, &trained), "text/csv", "2010,0,7").unwrap();
        assert!(
            (response["predictions"][0]["score"].as_f64().unwrap() - 608_000.0).abs() < 10.0,
            "{response}"
        );
    }
}

#[test]
fn penalties_and_quantiles_have_their_known_optima() {
    // Both features have variance 1 and no correlation. The label's noise is uniform from -1 to 1.
    let mut rows = String::new();
    for index in 0..400 {
        let a = f64::from(index % 2 * 2 - 1);
        let b = f64::from(index / 2 % 2 * 2 - 1);
        writeln!(rows, "{},{a},{b}", 2.0 * a + 0.2 * b + (f64::from(index / 4) - 49.5) / 50.0)
            .unwrap();
    }

    // Each case lists the two expected weights, then the intercept.
    let cases = [
        ("wd = 2", [1.0, 0.1, 0.0]),
        ("wd = 0\nl1 = 1", [1.5, 0.0, 0.0]),
        ("loss = 'quantile_loss'\nquantile = 0.9", [2.0, 0.2, 0.8]),
    ];
    for (settings, expected) in cases {
        let base_settings = "normalize_label = false\nnum_models = 1\nepochs = 400\nearly_stopping_patience = 400\n";
        let trained = fit(&[REGRESSOR, base_settings, settings], &[("train.csv", &rows)]).unwrap();
        let coefficients = [&trained.tensors[0].values[..], &trained.tensors[1].values].concat();
        assert!(
            coefficients.iter().zip(expected).all(|(a, b)| (a - b).abs() < 0.02),
            "{settings}: {coefficients:?}"
        );
        assert_eq!(coefficients[1] == 0.0, settings.contains("l1"));
    }
}

#[test]
fn each_criterion_calibrates_its_threshold() {
    let rows = binary_dataset(1);
    let held_out = binary_dataset(2);
    // Returns `[accuracy, F score, precision, recall]`.
    let metrics = |criterion: &str, extra_settings: &str| {
        let settings =
            format!("epochs = 30\nbinary_classifier_model_selection_criteria = '{criterion}'\n");
        let trained = fit(
            &[BINARY, &settings, extra_settings],
            &[("train.csv", &rows), ("validation.csv", &held_out)],
        )
        .unwrap();
        let names = ["binary_classification_accuracy", "binary_f_beta", "precision", "recall"];
        names.map(|name| trained.metrics[&format!("validation:{name}")])
    };

    let [accuracy, f_score, _, recall] = metrics("accuracy", "f_beta = 3");
    assert!(accuracy > 0.87 && accuracy >= metrics("loss_function", "")[0]);
    assert!(metrics("f_beta", "f_beta = 3")[1] > f_score + 0.05);
    assert!(
        (0.95..0.97).contains(&metrics("recall_at_target_precision", "target_precision = 0.95")[2])
    );
    assert!(
        (0.95..0.97).contains(&metrics("precision_at_target_recall", "target_recall = 0.95")[3])
    );
    assert!(
        metrics("loss_function", "positive_example_weight_mult = 'balanced'")[3] > recall + 0.1
    );
}

#[test]
fn accuracy_noise_does_not_select_an_undertrained_model() {
    for seed in 0..4 {
        let rows = generate_lines(seed, 200, |rng| {
            let x = rng.normal();
            let y = rng.normal();
            format!("{},{x},{y}", u8::from(x + y > 0.0))
        });
        let [by_accuracy, by_loss] = ["accuracy", "loss_function"].map(|criterion| {
            let settings = format!("binary_classifier_model_selection_criteria = '{criterion}'");
            let trained = fit(&[BINARY, &settings], &[("train.csv", &rows)]).unwrap();
            trained.metrics["train:objective_loss"]
        });
        assert!(by_accuracy < 1.6 * by_loss, "{seed}: {by_accuracy} {by_loss}");
    }
}

#[test]
fn multiclass_responses_contain_class_names() {
    let rows = generate_lines(1, 300, |rng| {
        let (name, x, y) =
            [("ash", 0.0, 0.0), ("elm", 6.0, 0.0), ("oak", 0.0, 6.0)][rng.below(3) as usize];
        format!("{name},{},{}", x + rng.normal(), y + rng.normal())
    });

    let settings = "predictor_type = 'multiclass_classifier'\nlabel = 'tree'\naccuracy_top_k = 2";
    let trained = fit(&[settings], &[("train.csv", &format!("tree,x,y\n{rows}"))]).unwrap();
    assert!(trained.metrics["train:multiclass_accuracy"] > 0.98);
    assert_eq!(trained.metrics["train:multiclass_top_k_accuracy"], 1.0);

    let response = predict(&mut *load(LINEAR, &trained), "text/csv", "0,7").unwrap();
    assert_eq!(response["predictions"][0]["predicted_label"], "oak");
    assert!(
        (0.95..=1.0).contains(&response["predictions"][0]["score"][2].as_f64().unwrap()),
        "{response}"
    );
}

#[test]
fn sparse_rows_are_learned_with_few_features_and_with_many() {
    for stride in [1, 500] {
        let rows = generate_lines(1, 1000, |rng| {
            let year = 2000 + rng.below(20);
            let word = 1 + rng.below(40);
            format!("{} 0:{year} {}:1", year + word % 7, word * stride)
        });
        let trained =
            fit(&[REGRESSOR, "mini_batch_size = 100"], &[("train.libsvm", &rows)]).unwrap();
        assert!(trained.metrics["train:rmse"] < 0.05, "{stride}: {:?}", trained.metrics);
    }
}

#[test]
fn a_calibration_sample_with_one_class_is_enlarged() {
    let rows = binary_dataset(1);
    let files = [("train.csv", &rows)];
    fit(&[BINARY, "epochs = 1\nnum_calibration_samples = 1"], &files).expect("a threshold");
}

#[test]
fn invalid_settings_give_specific_errors() {
    let rows = binary_dataset(1);
    let negative_rows = "0,1\n0,2\n".to_owned();
    let cases = [
        (BINARY, "loss = 'huber_loss'", &rows, "expected `logistic` or `hinge_loss`"),
        (
            BINARY,
            "positive_example_weight_mult = 'much'",
            &rows,
            "expected `balanced`, `auto` or a number",
        ),
        (BINARY, "epochs = 1", &negative_rows, "all have the same label"),
        (
            REGRESSOR,
            "optimizer = 'sgd'\nlearning_rate = 1000\nmini_batch_size = 10",
            &rows,
            "lower the learning rate",
        ),
    ];

    for (task, settings, held_out, expected) in cases {
        let error = fit(&[task, settings], &[("train.csv", &rows), ("validation.csv", held_out)])
            .unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
