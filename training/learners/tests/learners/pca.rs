//! Tests principal component analysis.

use learners::{SeededRng, TrainedModel};

use crate::{load, predict, to_csv, train};

const PCA: &str = "pca";

fn tensor<'a>(trained: &'a TrainedModel, name: &str) -> &'a [f32] {
    &trained.tensors.iter().find(|tensor| tensor.name == name).unwrap().values
}

#[track_caller]
fn assert_near(actual: &[f32], expected: &[f32], tolerance: f32) {
    let is_near = actual.iter().zip(expected).all(|(a, b)| (a - b).abs() <= tolerance);
    assert!(is_near && actual.len() == expected.len(), "{actual:?}");
}

#[test]
fn both_modes_find_known_components_far_from_zero() {
    // All combinations of ±15 (0.8, −0.6, 0), ±5 (0.6, 0.8, 0) and ±1 (0, 0, 1).
    let row = |index: u32| {
        let [a, b, c] = [1, 2, 4].map(|bit| if index & bit == 0 { 1.0 } else { -1.0 });
        [1e6 + 12.0 * a + 3.0 * b, 2e6 - 9.0 * a + 4.0 * b, c]
    };
    let rows = to_csv(&(0..1000).flat_map(row).collect::<Vec<_>>(), 3);

    for mode in ["regular", "randomized"] {
        let settings = format!("num_components = 2\nalgorithm_mode = '{mode}'");
        let channels = [("train.csv", rows.as_bytes()), ("test.csv", rows.as_bytes())];
        let trained = train(PCA, &settings, &channels).unwrap();

        assert_near(tensor(&trained, "components"), &[0.6, 0.8, 0.0, 0.8, -0.6, 0.0], 1e-5);
        assert_near(tensor(&trained, "variances"), &[25.0, 225.0], 1e-3);
        assert_near(tensor(&trained, "mean"), &[1e6, 2e6, 0.0], 1e-6);
        let variance_ratios: Vec<f32> =
            trained.metrics.values().map(|&ratio| ratio as f32).collect();
        assert_near(&variance_ratios, &[250.0 / 251.0; 2], 1e-5);

        let response = predict(&mut *load(PCA, &trained), "text/csv", "1000015,1999995,7").unwrap();
        let projection: Vec<f32> =
            serde_json::from_value(response["projections"][0]["projection"].clone()).unwrap();
        assert_near(&projection, &[5.0, 15.0], 1e-4);
    }
}

#[test]
fn the_modes_agree_on_sparse_rows_with_and_without_the_mean() {
    let mut rng = SeededRng::new(1, "test", &[]);
    let mut line = |_| {
        let key = rng.below(150);
        let size = rng.normal() + 2.0;
        let value = size * 40.0 / (1 + key) as f64;
        format!("0 1:{} {}:{value:.3} {}:{size:.3}\n", 50 + key % 3, 2 + key, 200 + key % 7)
    };
    let rows: String = (0..3000).map(&mut line).collect();

    for subtract_mean in [true, false] {
        let [regular, randomized] = ["regular", "randomized"].map(|mode| {
            let settings = format!(
                "num_components = 3\nsubtract_mean = {subtract_mean}\nalgorithm_mode = '{mode}'"
            );
            let channels = [("train.libsvm", rows.as_bytes()), ("test.libsvm", rows.as_bytes())];
            train(PCA, &settings, &channels).unwrap()
        });

        assert_eq!(regular.parameters["is_sparse"], true);
        assert_near(tensor(&regular, "components"), tensor(&randomized, "components"), 2e-3);
        assert_eq!(tensor(&regular, "variances")[2] > 2500.0, !subtract_mean);
        let variance_ratios = regular.metrics.values().chain(randomized.metrics.values());
        let variance_ratios: Vec<f32> = variance_ratios.map(|&ratio| ratio as f32).collect();
        assert_near(&variance_ratios, &[variance_ratios[0]; 4], 1e-4);
    }
}

#[test]
fn identical_rows_train_and_invalid_jobs_are_rejected() {
    for mode in ["regular", "randomized"] {
        let run = |count: u8, rows: &str| {
            let settings = format!("num_components = {count}\nalgorithm_mode = '{mode}'");
            train(PCA, &settings, &[("train.csv", rows.as_bytes())])
        };
        assert_eq!(tensor(&run(2, "1,2\n1,2\n").unwrap(), "variances"), [0.0; 2]);
        assert!(run(3, "1,2\n3,5\n").unwrap_err().contains("only 2 features"));
        assert!(run(1, "1e30,2\n3,5\n").unwrap_err().contains("too large"));
    }
}
