//! Nearest neighbours.

use learners::{Random, Request};
use serde_json::{Value, json};

use crate::{csv, load, train};

const KNN: &str = "knn";

fn verbose(settings: &str, rows: &str, query: &str) -> Value {
    let trained = train(KNN, settings, &[("train.csv", rows.as_bytes())]).unwrap();
    let accept = "application/json; verbose=true";
    let request = Request::new("text/csv", accept, query.as_bytes());
    let answer = load(KNN, &trained).answer(&request).unwrap();
    serde_json::from_slice::<Value>(&answer.body).unwrap()["predictions"][0].clone()
}

#[test]
fn each_metric_has_its_neighbours() {
    let rows = "10,1,0\n20,0,1\n30,4,5\n40,0,0\n50,-8,0\n";
    for (metric, query, predicted, distances, labels) in [
        ("L2", "1,1", 15.0, [1.0, 1.0], [10.0, 20.0]),
        ("INNER_PRODUCT", "1,2", 25.0, [-14.0, -2.0], [30.0, 20.0]),
        ("COSINE", "-3,0", 35.0, [0.0, 1.0], [50.0, 20.0]),
    ] {
        let settings = format!("predictor_type = 'regressor'\nk = 2\nindex_metric = '{metric}'");
        let expected =
            json!({"predicted_label": predicted, "distances": distances, "labels": labels});
        assert_eq!(verbose(&settings, rows, query), expected);
    }
}

#[test]
fn most_votes_win_and_then_the_nearest() {
    let rows = "label,x\ndog,1\ncat,2\ncat,3\ndog,9\n";
    for (k, class) in [(2, "dog"), (3, "cat"), (4, "dog")] {
        let answer = verbose(&format!("predictor_type = 'classifier'\nk = {k}"), rows, "0");
        assert_eq!(answer["predicted_label"], class);
    }
}

#[test]
fn a_sample_of_shortened_rows_still_tells_classes_apart() {
    let mut random = Random::new(1, "test", &[]);
    let mut rows = |count: usize| {
        let cells = (0..count * 101).map(|at| match (at / 101 * 4 / count, at % 101) {
            (class, 0) => class as f32,
            (class, column) => f32::from(column % 4 == class) + random.below(2) as f32,
        });
        csv(&cells.collect::<Vec<_>>(), 101)
    };
    let (rows, test) = (rows(400), rows(100));
    for kind in ["sign", "fjlt"] {
        let settings = format!(
            "predictor_type = 'classifier'\nsample_size = 90\n\
             dimension_reduction_type = '{kind}'\ndimension_reduction_target = 40"
        );
        let channels = [("train.csv", rows.as_bytes()), ("test.csv", test.as_bytes())];
        let trained = train(KNN, &settings, &channels).unwrap();
        assert_eq!(trained.tensors[0].shape, [90, 40]);
        assert!(trained.metrics["test:accuracy"] > 0.97, "{kind}: {:?}", trained.metrics);
        let row = test.lines().last().unwrap().split_once(',').unwrap().1;
        assert_eq!(verbose(&settings, &rows, row)["predicted_label"].as_f64(), Some(3.0));
    }
}

#[test]
fn a_row_is_not_its_own_neighbour_and_impossible_jobs_are_refused() {
    let run = |settings: &str| {
        let settings = format!("predictor_type = 'regressor'\n{settings}");
        train(KNN, &settings, &[("train.csv", b"1,0\n3,1\n6,5\n")])
    };
    assert_eq!(run("k = 1").unwrap().metrics["train:mse"], 17.0 / 3.0);
    assert_eq!(run("k = 4").unwrap_err(), "k is 4, but train has only 3 rows; set k to at most 3");
    assert!(run("k = 3\nsample_size = 2").unwrap_err().contains("the sample has only 2 rows"));
    assert!(run("dimension_reduction_type = 'sign'").unwrap_err().contains("set both"));
}
