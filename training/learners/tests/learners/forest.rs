//! Tests Random Cut Forest anomaly detection.

use learners::Model;

use crate::{load, predict, train};

const FOREST: &str = "randomcutforest";

fn to_lines(values: impl Iterator<Item = f32>) -> String {
    values.map(|value| format!("{value}\n")).collect()
}

fn anomaly_scores(model: &mut dyn Model, values: impl Iterator<Item = f32>) -> Vec<f64> {
    let response = predict(model, "text/csv", &to_lines(values)).unwrap();
    response["scores"].as_array().unwrap().iter().map(|it| it["score"].as_f64().unwrap()).collect()
}

fn wave(index: u16) -> f32 {
    (f32::from(index) * 0.5).sin()
}

#[test]
fn outliers_score_high_and_test_metrics_are_reported() {
    let row = |index: u16| format!("{},{}\n", wave(index), wave(3 * index + 1));
    let rows: String = (0..600).map(row).collect();
    let test: String =
        (0..200).map(|index| format!("0,{}", row(index))).collect::<String>() + "1,9,9\n";
    let channels = [("train.csv", rows.as_bytes()), ("test.csv", test.as_bytes())];
    let trained = train(FOREST, "num_trees = 40", &channels).unwrap();
    assert_eq!((trained.metrics["test:f1"], trained.metrics["test:auc"]), (1.0, 1.0));

    let response =
        predict(&mut *load(FOREST, &trained), "text/csv", "0.5,0.5\n3e38,-3e38").unwrap();
    let [inlier_score, outlier_score] =
        [0, 1].map(|index| response["scores"][index]["score"].as_f64().unwrap());
    // The highest possible score is log2(sample size + 1), and each tree has 256 samples.
    assert!(
        inlier_score < 1.5 && (outlier_score - 257_f64.log2()).abs() < 1e-3,
        "{inlier_score} {outlier_score}"
    );

    let invalid_labels = test.replace("1,9,9", "2,9,9");
    let error = train(FOREST, "", &[channels[0], ("test.csv", invalid_labels.as_bytes())]);
    assert!(error.unwrap_err().contains("row 201 of channel `test` has the label 2"));
}

#[test]
fn frequent_anomalies_need_the_best_threshold() {
    let rows = to_lines((0..300).map(wave));
    let test: String = (0..50).map(|index| format!("0,{}\n", wave(index))).collect();
    let test = test + &"1,90\n".repeat(10);
    let channels = [("train.csv", rows.as_bytes()), ("test.csv", test.as_bytes())];
    let trained = train(FOREST, "num_trees = 20", &channels).unwrap();
    assert_eq!((trained.metrics["test:f1"], trained.metrics["test:best_f1"]), (0.0, 1.0));

    let best_threshold = trained.parameters["best_threshold"].as_f64().unwrap();
    let scores = anomaly_scores(&mut *load(FOREST, &trained), [wave(1), 90.0].into_iter());
    assert!(
        scores[0] < best_threshold && best_threshold < scores[1],
        "{scores:?} {best_threshold}"
    );
}

#[test]
fn shingles_detect_normal_values_in_abnormal_order() {
    let rows = to_lines((0..800).map(wave));
    let trained = train(FOREST, "shingle_size = 6", &[("train.csv", rows.as_bytes())]);
    let mut model = load(FOREST, &trained.unwrap());

    let scores = anomaly_scores(
        &mut *model,
        (0..60).map(|index| if index == 41 { -wave(index) } else { wave(index) }),
    );
    assert_eq!(scores.len(), 60);
    // A shingle is a window of 6 rows, so the flipped value affects 6 scores.
    assert!(
        scores.iter().enumerate().all(|(index, score)| (41..47).contains(&index) == (*score > 1.3)),
        "{scores:?}"
    );
    assert!(
        predict(&mut *model, "text/csv", "1\n2")
            .unwrap_err()
            .contains("2 rows, expected at least 6")
    );
}

#[test]
fn streaming_model_adapts_to_a_level_shift() {
    let rows = to_lines((0..300).map(wave));
    let settings = "num_trees = 20\nnum_samples_per_tree = 32";
    let settings = format!("{settings}\nshingle_size = 2\nstream_window = 64");
    let trained = train(FOREST, &settings, &[("train.csv", rows.as_bytes())]).unwrap();

    let mut model = load(FOREST, &trained);
    let shifted_wave = |index| wave(index) + 50.0;
    let single_request_scores = anomaly_scores(&mut *model, (0..600).map(shifted_wave));
    assert!(
        single_request_scores[0] > 4.0 && single_request_scores[599] < 1.5,
        "{single_request_scores:?}"
    );
    assert!(anomaly_scores(&mut *model, (0..2).map(wave))[0] > 4.0);

    let mut model = load(FOREST, &trained);
    let split_request_scores =
        [0..1, 1..250, 250..600].map(|part| anomaly_scores(&mut *model, part.map(shifted_wave)));
    assert_eq!(split_request_scores.concat(), single_request_scores);
}
