//! Forecasts of DeepAR.

use learners::{Random, Request};
use serde_json::{Value, json};

use crate::{ask, load, train};

const DEEPAR: &str = "forecasting-deepar";

/// A weekly season whose sign depends on the category, with gaps, and promotions that nothing but their feature announces.
fn shop(shop: u64, length: usize, features: usize) -> (Value, Vec<f64>) {
    let (random, size) = (&mut Random::new(shop, "shop", &[]), 10_f64.powi(shop as i32 % 3));
    let promotions: Vec<f64> = (0..200).map(|_| f64::from(random.unit() < 0.2)).collect();
    let weekend =
        |day: usize| f64::from(day % 7 > 4) * if shop.is_multiple_of(2) { 3.0 } else { -3.0 };
    let clean: Vec<f64> =
        (0..200).map(|day| size * (10.0 + weekend(day) + 6.0 * promotions[day])).collect();
    let noisy =
        |value: &f64| Some(value + 0.3 * size * random.normal()).filter(|_| random.unit() > 0.1);
    let target: Vec<_> = clean[..length].iter().map(noisy).collect();
    let record = json!({"start": "2024-01-01", "target": target, "cat": [shop % 2], "dynamic_feat": [promotions[..features]]});
    (record, clean)
}

fn shops(length: usize) -> String {
    (0..12).map(|index| format!("{}\n", shop(index, length, length).0)).collect()
}

const SMALL: &str =
    "time_freq = 'D'\nprediction_length = 7\nnum_cells = 16\nmini_batch_size = 16\n";

#[test]
fn it_learns_seasons_and_features_and_answers_the_same_each_time() {
    let settings = format!("{SMALL}epochs = 12\nlearning_rate = 0.01");
    let (learned, tested) = (shops(100), shops(107));
    let channels = [("train.json", learned.as_bytes()), ("test.json", tested.as_bytes())];
    let mut trained = train(DEEPAR, &settings, &channels).unwrap();
    let metrics = &trained.metrics;
    assert!(
        metrics["test:mean_wQuantileLoss"] < 0.25 * metrics["test:seasonal_naive_wQuantileLoss"],
        "{metrics:?}"
    );
    let (mut model, (record, clean)) = (load(DEEPAR, &trained), shop(20, 100, 107));
    let configuration = json!({"num_samples": 130, "output_types": ["quantiles", "samples"], "quantiles": ["0.10", 0.9]});
    let request =
        json!({"instances": [record, shop(1, 0, 7).0, record], "configuration": configuration});
    let answer = ask(&mut *model, "application/json", &request.to_string()).unwrap();
    let first = &answer["predictions"][0];
    assert!(*first == answer["predictions"][2] && first.get("mean").is_none());
    assert_eq!(first["samples"].as_array().unwrap().len(), 130);
    for (day, truth) in clean[100..107].iter().enumerate() {
        let [low, high] =
            ["0.10", "0.9"].map(|level| first["quantiles"][level][day].as_f64().unwrap());
        assert!(0.8 * truth < low && low < high && high < 1.2 * truth, "{low} {truth} {high}");
    }

    let mut refusal =
        |request: Value| ask(&mut *model, "application/json", &request.to_string()).unwrap_err();
    assert!(refusal(json!({"instances": [shop(0, 50, 50).0]})).contains("50 values, expected 57"));
    assert!(
        refusal(json!({"instances": [record], "configuration": {"quantile": []}}))
            .contains("unknown field")
    );
    let mut unknown = record.clone();
    unknown["cat"] = json!([2]);
    assert!(refusal(json!({"instances": [record, unknown]})).contains("instance 2: `cat` holds 2"));
    let with = |key: &str| json!({"instances": [{"start": "2024-01-01", "target": [1], key: []}]});
    assert!(refusal(with("dynamic_feats")).contains("did you mean `dynamic_feat`?"));
    assert!(refusal(with("quantile")).contains("belong in `configuration`"));
    assert!(
        refusal(json!({"instances": [record], "quantile": []})).contains("request: `quantile`")
    );
    let mut named = request.clone();
    named["instances"][0]["item_id"] = "shop 20".into();
    let body: Vec<u8> = named.to_string().encode_utf16().flat_map(u16::to_le_bytes).collect();
    let same = model.answer(&Request::new("", "", &body)).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&same.body).unwrap(), answer);

    trained.parameters["environment"] =
        json!({"DEEPAR_INFERENCE_CONFIG": configuration.to_string()});
    let body = format!("{record}\r\n\n{record}\n");
    let request = Request::new("application/jsonlines", "", body.as_bytes());
    let lines = load(DEEPAR, &trained).answer(&request).unwrap().body;
    let lines: Vec<Value> =
        serde_json::Deserializer::from_slice(&lines).into_iter().map(Result::unwrap).collect();
    assert_eq!(lines, [first.clone(), first.clone()]);
}

/// The test channel has the true future, which the forecast must not see.
#[test]
fn the_test_error_is_that_of_a_request_without_the_future() {
    let (learned, (whole, _)) = (shops(60), shop(3, 67, 67));
    let tested = whole.to_string();
    let channels = [("train.json", learned.as_bytes()), ("test.json", tested.as_bytes())];
    let trained = train(DEEPAR, &format!("{SMALL}epochs = 1"), &channels).unwrap();
    let request = json!({"instances": [shop(3, 60, 67).0]}).to_string();
    let answer = ask(&mut *load(DEEPAR, &trained), "", &request).unwrap();
    let error = |day: usize| {
        Some(whole["target"][60 + day].as_f64()? - answer["predictions"][0]["mean"][day].as_f64()?)
    };
    let squares: Vec<f64> = (0..7).filter_map(error).map(|error| error * error).collect();
    let expected = (squares.iter().sum::<f64>() / squares.len() as f64).sqrt();
    assert!((trained.metrics["test:RMSE"] / expected - 1.0).abs() < 1e-4);
}

#[test]
fn early_stopping_keeps_the_best_epoch() {
    let (series, settings) = (shops(40), format!("{SMALL}num_batches_per_epoch = 1\n"));
    let run = |more: &str| {
        train(DEEPAR, &format!("{settings}{more}"), &[("train.json", series.as_bytes())]).unwrap()
    };
    let stopped = run("epochs = 100000\nearly_stopping_patience = 2");
    let best = (1..40)
        .map(|epochs| run(&format!("epochs = {epochs}")))
        .find(|it| it.metrics == stopped.metrics);
    assert!(best.unwrap().tensors == stopped.tensors);
}

#[test]
fn mistakes_in_the_job_and_the_data_are_named() {
    let (good, short) = (shops(30), shops(7));
    let mixed = format!("{good}{}", json!({"start": "2024-01-01", "target": [1, 2]}));
    for (settings, series, expected) in [
        ("likelihood = 'negative-binomial'", &*good, "needs whole numbers from 0"),
        ("likelihood = 'beta'", &good, "needs numbers from 0 to 1"),
        ("cardinality = '[1]'", &good, "`cardinality` is [1], but `cat` needs [2]"),
        ("num_dynamic_feat = '3'", &good, "is 3, but `dynamic_feat` has 1 lists"),
        ("test_quantiles = '[50]'", &good, "`test_quantiles` is `[50]`"),
        ("", &short, "the longest series has only 7 values"),
        ("", &mixed, "line 13: `cat` has 0 entries, expected 1 as in the first series"),
        ("", "day,sales\n1,2\n", "expected one series on each line"),
    ] {
        let error =
            train(DEEPAR, &format!("{SMALL}{settings}"), &[("train.json", series.as_bytes())])
                .unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
