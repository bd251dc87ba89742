//! Tests k-nearest neighbours.

use learners::{InferenceRequest, SeededRng};
use serde_json::{Value, json};

use crate::{load, to_csv, train};

const KNN: &str = "knn";

fn predict_verbose(settings: &str, rows: &str, query: &str) -> Value {
    let trained = train(KNN, settings, &[("train.csv", rows.as_bytes())]).unwrap();
    let accept = "application/json; verbose=true";
    let request = InferenceRequest::new("text/csv", accept, query.as_bytes());
    let response = load(KNN, &trained).handle_request(&request).unwrap();
    serde_json::from_slice::<Value>(&response.body).unwrap()["predictions"][0].clone()
}

#[test]
fn each_distance_metric_finds_the_expected_neighbours() {
    let rows = "10,1,0\n20,0,1\n30,4,5\n40,0,0\n50,-8,0\n";
    for (metric, query, predicted_label, distances, labels) in [
        ("L2", "1,1", 15.0, [1.0, 1.0], [10.0, 20.0]),
        ("INNER_PRODUCT", "1,2", 25.0, [-14.0, -2.0], [30.0, 20.0]),
        ("COSINE", "-3,0", 35.0, [0.0, 1.0], [50.0, 20.0]),
    ] {
        let settings = format!("predictor_type = 'regressor'\nk = 2\nindex_metric = '{metric}'");
        let expected =
            json!({"predicted_label": predicted_label, "distances": distances, "labels": labels});
        assert_eq!(predict_verbose(&settings, rows, query), expected);
    }
}

#[test]
fn majority_wins_and_nearest_neighbour_breaks_ties() {
    let rows = "label,x\ndog,1\ncat,2\ncat,3\ndog,9\n";
    for (k, class) in [(2, "dog"), (3, "cat"), (4, "dog")] {
        let response =
            predict_verbose(&format!("predictor_type = 'classifier'\nk = {k}"), rows, "0");
        assert_eq!(response["predicted_label"], class);
    }
}

#[test]
fn classifies_after_sampling_and_dimension_reduction() {
    let mut rng = SeededRng::new(1, "test", &[]);
    let mut generate_rows = |count: usize| {
        // Each row has one of 4 classes as its label, followed by 100 features.
        let cells = (0..count * 101).map(|index| match (index / 101 * 4 / count, index % 101) {
            (class, 0) => class as f32,
            (class, column) => f32::from(column % 4 == class) + rng.below(2) as f32,
        });
        to_csv(&cells.collect::<Vec<_>>(), 101)
    };
    let rows = generate_rows(400);
    let test = generate_rows(100);

    for reduction_type in ["sign", "fjlt"] {
        let settings = format!(
            "predictor_type = 'classifier'\nsample_size = 90\n\
             dimension_reduction_type = '{reduction_type}'\ndimension_reduction_target = 40"
        );
        let channels = [("train.csv", rows.as_bytes()), ("test.csv", test.as_bytes())];
        let trained = train(KNN, &settings, &channels).unwrap();
        assert_eq!(trained.tensors[0].shape, [90, 40]);
        assert!(trained.metrics["test:accuracy"] > 0.97, "{reduction_type}: {:?}", trained.metrics);

        let row = test.lines().last().unwrap().split_once(',').unwrap().1;
        assert_eq!(predict_verbose(&settings, &rows, row)["predicted_label"].as_f64(), Some(3.0));
    }
}

#[test]
fn row_is_not_its_own_neighbour_and_invalid_jobs_are_rejected() {
    let run = |settings: &str| {
        let settings = format!("predictor_type = 'regressor'\n{settings}");
        train(KNN, &settings, &[("train.csv", b"1,0\n3,1\n6,5\n")])
    };
    assert_eq!(run("k = 1").unwrap().metrics["train:mse"], 17.0 / 3.0);
    assert_eq!(run("k = 4").unwrap_err(), "k is 4, but train has only 3 rows; set k to at most 3");
    assert!(run("k = 3\nsample_size = 2").unwrap_err().contains("the sample has only 2 rows"));
    assert!(run("dimension_reduction_type = 'sign'").unwrap_err().contains("set both"));
}
