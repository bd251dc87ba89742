//! K-means.

use learners::Random;
use serde_json::json;

use crate::{ask, csv, load, train};

const KMEANS: &str = "kmeans";

/// Rows around the points of a 4×3 grid, one cluster after another, far from 0.
fn grid(rows: usize) -> String {
    let mut random = Random::new(1, "test", &[]);
    let cells = (0..rows).map(|row| row * 12 / rows).flat_map(|cell| [cell % 4, cell / 4]);
    let values = cells.map(|at| 1e5 + 30.0 * at as f32 + random.normal() as f32);
    csv(&values.collect::<Vec<_>>(), 2)
}

/// The mean squared distance in an answer for `rows` rows.
fn mean_square(answer: &serde_json::Value, rows: usize) -> f64 {
    let distance = |at: usize| answer["predictions"][at]["distance_to_cluster"].as_f64().unwrap();
    (0..rows).map(|at| distance(at).powi(2)).sum::<f64>() / rows as f64
}

#[test]
fn finds_every_cluster_with_and_without_mini_batches() {
    let test = grid(600);
    for (rows, settings) in
        [(600, ""), (18_000, "epochs = 1"), (18_000, "half_life_time_size = 9000")]
    {
        let rows = grid(rows);
        let channels = [("train.csv", rows.as_bytes()), ("test.csv", test.as_bytes())];
        let trained =
            train(KMEANS, &format!("k = 12\nlocal_lloyd_num_trials = 2\n{settings}"), &channels)
                .unwrap();
        let msd = trained.metrics["test:msd"];
        assert!((1.7..2.2).contains(&msd), "{settings}: {msd}");
        assert!((trained.metrics["test:ssd"] - 600.0 * msd).abs() < 1e-6);
        let answer = ask(&mut *load(KMEANS, &trained), "text/csv", &test).unwrap();
        assert!((mean_square(&answer, 600) - msd).abs() < 1e-4);

        let centres: Vec<_> = trained.tensors[0].values.chunks(2).collect();
        let at = centres
            .iter()
            .position(|it| (it[0] - 100_030.0).powi(2) + (it[1] - 100_060.0).powi(2) < 0.5)
            .unwrap();
        let row = csv(&[centres[at][0] + 3.0, centres[at][1] - 4.0], 2);
        let answer = ask(&mut *load(KMEANS, &trained), "text/csv", &row).unwrap();
        let expected = json!({"closest_cluster": at as f64, "distance_to_cluster": 5.0});
        assert_eq!(answer, json!({ "predictions": [expected] }));
    }
}

#[test]
fn centres_without_rows_move_to_rows_without_centres() {
    // Random centres are all the same, and the sample misses some of the rare rows.
    for rows in [300, 40_000] {
        let row =
            |at: usize| if at % (rows / 10) == 7 { (at / (rows / 10) + 1) as f32 } else { 0.0 };
        let rows = csv(&(0..rows).flat_map(|at| [row(at), 1.0]).collect::<Vec<_>>(), 2);
        let settings = "k = 11\ninit_method = 'random'\nlocal_lloyd_num_trials = 1";
        let trained = train(KMEANS, settings, &[("train.csv", rows.as_bytes())]).unwrap();
        assert!(trained.metrics["train:ssd"] < 1.0, "{:?}", trained.metrics);
    }
}

#[test]
fn sparse_rows_with_a_large_feature_are_clustered() {
    let line = |at: usize| format!("0 1:{} {}:9 {}:1\n", 1_000_000 + at % 2, 2 + at % 3, 10 + at);
    let rows: String = (0..600).map(line).collect();
    let trained = train(KMEANS, "k = 3", &[("train.libsvm", rows.as_bytes())]).unwrap();
    // 0.25 from the first feature, and 1 − 1/200 from the last.
    assert!((trained.metrics["train:msd"] - 1.245).abs() < 1e-4, "{:?}", trained.metrics);
    assert_eq!(trained.parameters["is_sparse"], true);
    let answer = ask(&mut *load(KMEANS, &trained), "text/libsvm", &rows).unwrap();
    assert!((mean_square(&answer, 600) - 1.245).abs() < 1e-4);
}

#[test]
fn refuses_what_cannot_be_clustered() {
    let refusal = |k: u8, rows: &str| {
        train(KMEANS, &format!("k = {k}"), &[("train.csv", rows.as_bytes())]).unwrap_err()
    };
    let rows = "1,2\n3,4\n1,2\n";
    assert_eq!(refusal(4, rows), "k is 4, but train has only 3 rows; set k to at most 3");
    assert!(refusal(3, rows).contains("only 2 different rows"));
    assert!(refusal(2, "1e30,2\n3,4\n-1e30,2\n").contains("too large"));
}
