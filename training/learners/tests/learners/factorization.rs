//! Tests factorization machines.

use learners::SeededRng;

use crate::{load, predict, train};

const FACTORIZATION_MACHINES: &str = "factorization-machines";

/// Generates ratings in which users like the items with the same ID parity, so no linear model
/// beats a constant.
fn preferences_csv(seed: u64, label: impl Fn(bool) -> &'static str) -> Vec<u8> {
    let mut rng = SeededRng::new(seed, "test", &[]);
    let rows = (0..600).map(|_| {
        let user = rng.below(20);
        let item = rng.below(20);
        format!("{user},{item},{}\n", label(user % 2 == item % 2))
    });
    format!("user,item,verdict\n{}", rows.collect::<String>()).into_bytes()
}

const BASE_SETTINGS: &str = "label = 'verdict'\ncategorical_columns = 'user,item'\nnum_factors = 4\nepochs = 100\nmini_batch_size = 100\n";

#[test]
fn ratings_are_learned_from_pairs() {
    let [rows, held_out] =
        [1, 2].map(|seed| preferences_csv(seed, |likes| if likes { "50" } else { "10" }));
    let fit = |extra_settings: &str| {
        let settings = format!("{BASE_SETTINGS}predictor_type = 'regressor'\n{extra_settings}");
        train(FACTORIZATION_MACHINES, &settings, &[("train.csv", &rows), ("test.csv", &held_out)])
    };

    let trained = fit("").unwrap();
    assert!(trained.metrics["test:rmse"] < 1.0, "{:?}", trained.metrics);

    let response =
        predict(&mut *load(FACTORIZATION_MACHINES, &trained), "text/csv", "2,4\n2,5\n2,99")
            .unwrap();
    for (index, (expected, tolerance)) in
        [(50.0, 2.0), (10.0, 2.0), (30.0, 10.0)].into_iter().enumerate()
    {
        assert!(
            (response["predictions"][index]["score"].as_f64().unwrap() - expected).abs()
                < tolerance,
            "{response}"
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
        [1, 2].map(|seed| preferences_csv(seed, |likes| if likes { "yes" } else { "no" }));
    let settings = format!("{BASE_SETTINGS}predictor_type = 'binary_classifier'");
    let trained =
        train(FACTORIZATION_MACHINES, &settings, &[("train.csv", &rows), ("test.csv", &held_out)])
            .unwrap();
    assert_eq!(trained.metrics["test:binary_classification_accuracy"], 1.0);

    let response =
        predict(&mut *load(FACTORIZATION_MACHINES, &trained), "text/csv", "2,4").unwrap();
    assert_eq!(response["predictions"][0]["predicted_label"], "yes");
    assert!(
        (0.8..1.0).contains(&response["predictions"][0]["score"].as_f64().unwrap()),
        "{response}"
    );
}

#[test]
fn feature_with_only_tiny_values_is_ignored() {
    let rows = "0 1:1 3:1e-35\n1 2:1 3:1e-35\n".repeat(10);
    let settings = "predictor_type = 'regressor'\nepochs = 3";
    let channels = [("train.libsvm", rows.as_bytes())];
    let trained = train(FACTORIZATION_MACHINES, settings, &channels).unwrap();
    assert!(trained.metrics["train:rmse"] < 0.5, "{:?}", trained.metrics);
}
