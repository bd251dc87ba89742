//! Tests k-means clustering.

use learners::SeededRng;
use serde_json::json;

use crate::{load, predict, to_csv, train};

const KMEANS: &str = "kmeans";

/// Generates rows around the points of a 4×3 grid far from the origin, sorted by cluster.
fn grid_clusters_csv(rows: usize) -> String {
    let mut rng = SeededRng::new(1, "test", &[]);
    let cells = (0..rows).map(|row| row * 12 / rows).flat_map(|cell| [cell % 4, cell / 4]);
    let values = cells.map(|index| 1e5 + 30.0 * index as f32 + rng.normal() as f32);
    to_csv(&values.collect::<Vec<_>>(), 2)
}

/// Returns the mean squared distance over the first `rows` predictions of a response.
fn mean_squared_distance(response: &serde_json::Value, rows: usize) -> f64 {
    let distance =
        |index: usize| response["predictions"][index]["distance_to_cluster"].as_f64().unwrap();
    (0..rows).map(|index| distance(index).powi(2)).sum::<f64>() / rows as f64
}

#[test]
fn finds_every_cluster_with_and_without_mini_batches() {
    let test = grid_clusters_csv(600);
    for (rows, settings) in
        [(600, ""), (18_000, "epochs = 1"), (18_000, "half_life_time_size = 9000")]
    {
        let rows = grid_clusters_csv(rows);
        let channels = [("train.csv", rows.as_bytes()), ("test.csv", test.as_bytes())];
        let trained =
            train(KMEANS, &format!("k = 12\nlocal_lloyd_num_trials = 2\n{settings}"), &channels)
                .unwrap();

        let msd = trained.metrics["test:msd"];
        assert!((1.7..2.2).contains(&msd), "{settings}: {msd}");
        assert!((trained.metrics["test:ssd"] - 600.0 * msd).abs() < 1e-6);
        let response = predict(&mut *load(KMEANS, &trained), "text/csv", &test).unwrap();
        assert!((mean_squared_distance(&response, 600) - msd).abs() < 1e-4);

        let centres: Vec<_> = trained.tensors[0].values.chunks(2).collect();
        let index = centres
            .iter()
            .position(|centre| {
                (centre[0] - 100_030.0).powi(2) + (centre[1] - 100_060.0).powi(2) < 0.5
            })
            .unwrap();
        let row = to_csv(&[centres[index][0] + 3.0, centres[index][1] - 4.0], 2);
        let response = predict(&mut *load(KMEANS, &trained), "text/csv", &row).unwrap();
        let expected = json!({"closest_cluster": index as f64, "distance_to_cluster": 5.0});
        assert_eq!(response, json!({ "predictions": [expected] }));
    }
}

#[test]
fn empty_clusters_are_reseeded_at_distant_rows() {
    // The random initial centres are all identical, and the sample misses some of the rare rows.
    for rows in [300, 40_000] {
        let row = |index: usize| {
            if index % (rows / 10) == 7 { (index / (rows / 10) + 1) as f32 } else { 0.0 }
        };
        let rows = to_csv(&(0..rows).flat_map(|index| [row(index), 1.0]).collect::<Vec<_>>(), 2);
        let settings = "k = 11\ninit_method = 'random'\nlocal_lloyd_num_trials = 1";
        let trained = train(KMEANS, settings, &[("train.csv", rows.as_bytes())]).unwrap();
        assert!(trained.metrics["train:ssd"] < 1.0, "{:?}", trained.metrics);
    }
}

#[test]
fn sparse_rows_with_a_large_feature_are_clustered() {
    let line = |index: usize| {
        format!("0 1:{} {}:9 {}:1\n", 1_000_000 + index % 2, 2 + index % 3, 10 + index)
    };
    let rows: String = (0..600).map(line).collect();
    let trained = train(KMEANS, "k = 3", &[("train.libsvm", rows.as_bytes())]).unwrap();
    // The first feature contributes 0.25, and the last 1 − 1/200.
    assert!((trained.metrics["train:msd"] - 1.245).abs() < 1e-4, "{:?}", trained.metrics);
    assert_eq!(trained.parameters["is_sparse"], true);

    let response = predict(&mut *load(KMEANS, &trained), "text/libsvm", &rows).unwrap();
    assert!((mean_squared_distance(&response, 600) - 1.245).abs() < 1e-4);
}

#[test]
fn rejects_data_that_cannot_be_clustered() {
    let training_error = |k: u8, rows: &str| {
        train(KMEANS, &format!("k = {k}"), &[("train.csv", rows.as_bytes())]).unwrap_err()
    };
    let rows = "1,2\n3,4\n1,2\n";
    assert_eq!(training_error(4, rows), "k is 4, but train has only 3 rows; set k to at most 3");
    assert!(training_error(3, rows).contains("only 2 distinct rows"));
    assert!(training_error(2, "1e30,2\n3,4\n-1e30,2\n").contains("too large"));
}
