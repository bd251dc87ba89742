//! The linear learner.

use std::fmt::Write;

use learners::{Random, Trained};

use crate::{ask, load, train};

const LINEAR: &str = "linear-learner";
const REGRESSOR: &str = "predictor_type = 'regressor'\n";
const BINARY: &str = "predictor_type = 'binary_classifier'\n";

/// Lines from a seeded generator.
fn lines(seed: u64, rows: usize, line: impl Fn(&mut Random) -> String) -> String {
    let mut random = Random::new(seed, "test", &[]);
    (0..rows).map(|_| line(&mut random) + "\n").collect()
}

fn fit(settings: &[&str], channels: &[(&str, &String)]) -> Result<Trained, String> {
    let channels: Vec<_> = channels.iter().map(|(name, text)| (*name, text.as_bytes())).collect();
    train(LINEAR, &settings.concat(), &channels)
}

/// One row in five is positive, and its feature is 2 higher.
fn two_classes(seed: u64) -> String {
    lines(seed, 1000, |random| {
        let label = u8::from(random.below(5) == 0);
        format!("{label},{}", 2.0 * f64::from(label) + random.normal())
    })
}

#[test]
fn every_optimizer_finds_a_line_whatever_the_units() {
    let rows = lines(1, 100, |random| {
        let (year, tiny) = (2000 + random.below(20), random.normal() * 1e-4);
        format!("{},{year},{tiny},7", 300.0 * year as f64 - 2e7 * tiny + 5000.0)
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
        let answer = ask(&mut *load(LINEAR, &trained), "text/csv", "2010,0,7").unwrap();
        assert!(
            (answer["predictions"][0]["score"].as_f64().unwrap() - 608_000.0).abs() < 10.0,
            "{answer}"
        );
    }
}

#[test]
fn penalties_and_quantiles_have_their_known_optima() {
    // Both features have variance 1 and no correlation. The label's noise is uniform from -1 to 1.
    let mut rows = String::new();
    for at in 0..400 {
        let (a, b) = (f64::from(at % 2 * 2 - 1), f64::from(at / 2 % 2 * 2 - 1));
        writeln!(rows, "{},{a},{b}", 2.0 * a + 0.2 * b + (f64::from(at / 4) - 49.5) / 50.0)
            .unwrap();
    }
    let cases = [
        ("wd = 2", [1.0, 0.1, 0.0]),
        ("wd = 0\nl1 = 1", [1.5, 0.0, 0.0]),
        ("loss = 'quantile_loss'\nquantile = 0.9", [2.0, 0.2, 0.8]),
    ];
    for (settings, expected) in cases {
        let fixed = "normalize_label = false\nnum_models = 1\nepochs = 400\nearly_stopping_patience = 400\n";
        let trained = fit(&[REGRESSOR, fixed, settings], &[("train.csv", &rows)]).unwrap();
        let found = [&trained.tensors[0].values[..], &trained.tensors[1].values].concat();
        assert!(
            found.iter().zip(expected).all(|(a, b)| (a - b).abs() < 0.02),
            "{settings}: {found:?}"
        );
        assert_eq!(found[1] == 0.0, settings.contains("l1"));
    }
}

#[test]
fn each_criterion_calibrates_its_threshold() {
    let (rows, held_out) = (two_classes(1), two_classes(2));
    let metrics = |criterion: &str, more: &str| {
        let settings =
            format!("epochs = 30\nbinary_classifier_model_selection_criteria = '{criterion}'\n");
        let trained =
            fit(&[BINARY, &settings, more], &[("train.csv", &rows), ("validation.csv", &held_out)])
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
fn a_lucky_row_does_not_choose_a_half_trained_candidate() {
    for seed in 0..4 {
        let rows = lines(seed, 200, |random| {
            let (x, y) = (random.normal(), random.normal());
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
fn many_classes_are_named_in_answers() {
    let rows = lines(1, 300, |random| {
        let (name, x, y) =
            [("ash", 0.0, 0.0), ("elm", 6.0, 0.0), ("oak", 0.0, 6.0)][random.below(3) as usize];
        format!("{name},{},{}", x + random.normal(), y + random.normal())
    });
    let settings = "predictor_type = 'multiclass_classifier'\nlabel = 'tree'\naccuracy_top_k = 2";
    let trained = fit(&[settings], &[("train.csv", &format!("tree,x,y\n{rows}"))]).unwrap();
    assert!(trained.metrics["train:multiclass_accuracy"] > 0.98);
    assert_eq!(trained.metrics["train:multiclass_top_k_accuracy"], 1.0);
    let answer = ask(&mut *load(LINEAR, &trained), "text/csv", "0,7").unwrap();
    assert_eq!(answer["predictions"][0]["predicted_label"], "oak");
    assert!(
        (0.95..=1.0).contains(&answer["predictions"][0]["score"][2].as_f64().unwrap()),
        "{answer}"
    );
}

#[test]
fn sparse_rows_are_learned_with_few_features_and_with_many() {
    for stride in [1, 500] {
        let rows = lines(1, 1000, |random| {
            let (year, word) = (2000 + random.below(20), 1 + random.below(40));
            format!("{} 0:{year} {}:1", year + word % 7, word * stride)
        });
        let trained =
            fit(&[REGRESSOR, "mini_batch_size = 100"], &[("train.libsvm", &rows)]).unwrap();
        assert!(trained.metrics["train:rmse"] < 0.05, "{stride}: {:?}", trained.metrics);
    }
}

#[test]
fn mistakes_are_named() {
    let (rows, negative) = (two_classes(1), "0,1\n0,2\n".to_owned());
    let cases = [
        (BINARY, "loss = 'huber_loss'", &rows, "expected `logistic` or `hinge_loss`"),
        (
            BINARY,
            "positive_example_weight_mult = 'much'",
            &rows,
            "expected `balanced`, `auto` or a number",
        ),
        (BINARY, "epochs = 1", &negative, "all have the same label"),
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
