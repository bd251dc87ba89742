//! Tests DeepAR forecasting.

use learners::{InferenceRequest, SeededRng};
use serde_json::{Value, json};

use crate::{load, predict, train};

const DEEPAR: &str = "forecasting-deepar";

/// Returns a shop's sales record and its noise-free values. The series has missing values, weekly
/// seasonality whose sign depends on the category, and promotions that only the dynamic feature
/// predicts.
fn shop_series(shop_series: u64, length: usize, feature_length: usize) -> (Value, Vec<f64>) {
    let rng = &mut SeededRng::new(shop_series, "shop", &[]);
    let scale = 10_f64.powi(shop_series as i32 % 3);
    let promotions: Vec<f64> = (0..200).map(|_| f64::from(rng.uniform() < 0.2)).collect();
    let weekend_effect = |day: usize| {
        f64::from(day % 7 > 4) * if shop_series.is_multiple_of(2) { 3.0 } else { -3.0 }
    };
    let true_values: Vec<f64> =
        (0..200).map(|day| scale * (10.0 + weekend_effect(day) + 6.0 * promotions[day])).collect();

    let add_noise = |value: &f64| {
        let noisy_value = value + 0.3 * scale * rng.normal();
        (rng.uniform() > 0.1).then_some(noisy_value)
    };
    let target: Vec<_> = true_values[..length].iter().map(add_noise).collect();
    let record = json!({"start": "2024-01-01", "target": target, "cat": [shop_series % 2], "dynamic_feat": [promotions[..feature_length]]});
    (record, true_values)
}

fn shops_jsonl(length: usize) -> String {
    (0..12).map(|index| format!("{}\n", shop_series(index, length, length).0)).collect()
}

const SMALL_MODEL_SETTINGS: &str =
    "time_freq = 'D'\nprediction_length = 7\nnum_cells = 16\nmini_batch_size = 16\n";

#[test]
fn learns_seasonality_and_features_and_predicts_deterministically() {
    let settings = format!("{SMALL_MODEL_SETTINGS}epochs = 12\nlearning_rate = 0.01");
    let train_data = shops_jsonl(100);
    let test_data = shops_jsonl(107);
    let channels = [("train.json", train_data.as_bytes()), ("test.json", test_data.as_bytes())];
    let mut trained = train(DEEPAR, &settings, &channels).unwrap();
    let metrics = &trained.metrics;
    assert!(
        metrics["test:mean_wQuantileLoss"] < 0.25 * metrics["test:seasonal_naive_wQuantileLoss"],
        "{metrics:?}"
    );

    let mut model = load(DEEPAR, &trained);
    let (record, true_values) = shop_series(20, 100, 107);
    let configuration = json!({"num_samples": 130, "output_types": ["quantiles", "samples"], "quantiles": ["0.10", 0.9]});
    let request = json!({"instances": [record, shop_series(1, 0, 7).0, record], "configuration": configuration});
    let response = predict(&mut *model, "application/json", &request.to_string()).unwrap();
    let first_forecast = &response["predictions"][0];
    assert!(*first_forecast == response["predictions"][2] && first_forecast.get("mean").is_none());
    assert_eq!(first_forecast["samples"].as_array().unwrap().len(), 130);
    for (day, truth) in true_values[100..107].iter().enumerate() {
        let [low, high] =
            ["0.10", "0.9"].map(|level| first_forecast["quantiles"][level][day].as_f64().unwrap());
        assert!(0.8 * truth < low && low < high && high < 1.2 * truth, "{low} {truth} {high}");
    }

    let mut error_for = |request: Value| {
        predict(&mut *model, "application/json", &request.to_string()).unwrap_err()
    };
    assert!(
        error_for(json!({"instances": [shop_series(0, 50, 50).0]}))
            .contains("50 values, expected 57")
    );
    assert!(
        error_for(json!({"instances": [record], "configuration": {"quantile": []}}))
            .contains("unknown field")
    );

    let mut unknown_category = record.clone();
    unknown_category["cat"] = json!([2]);
    assert!(
        error_for(json!({"instances": [record, unknown_category]}))
            .contains("instance 2: `cat` holds 2")
    );

    let request_with_key =
        |key: &str| json!({"instances": [{"start": "2024-01-01", "target": [1], key: []}]});
    assert!(error_for(request_with_key("dynamic_feats")).contains("did you mean `dynamic_feat`?"));
    assert!(error_for(request_with_key("quantile")).contains("belong in `configuration`"));
    assert!(
        error_for(json!({"instances": [record], "quantile": []})).contains("request: `quantile`")
    );

    let mut request_with_id = request.clone();
    request_with_id["instances"][0]["item_id"] = "shop 20".into();
    let body: Vec<u8> =
        format!("\u{feff}{request_with_id}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let utf16_response = model.handle_request(&InferenceRequest::new("", "", &body)).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&utf16_response.body).unwrap(), response);

    trained.parameters["environment"] =
        json!({"DEEPAR_INFERENCE_CONFIG": configuration.to_string()});
    let body = format!("{record}\r\n\n{record}\n");
    let request = InferenceRequest::new("application/jsonlines", "", body.as_bytes());
    let lines = load(DEEPAR, &trained).handle_request(&request).unwrap().body;
    let lines: Vec<Value> =
        serde_json::Deserializer::from_slice(&lines).into_iter().map(Result::unwrap).collect();
    assert_eq!(lines, [first_forecast.clone(), first_forecast.clone()]);
}

/// The test channel contains the true future values, which must not leak into the forecast.
#[test]
fn test_rmse_matches_a_request_without_future_values() {
    let train_data = shops_jsonl(60);
    let (full_series, _) = shop_series(3, 67, 67);
    let test_data = full_series.to_string();
    let channels = [("train.json", train_data.as_bytes()), ("test.json", test_data.as_bytes())];
    let trained = train(DEEPAR, &format!("{SMALL_MODEL_SETTINGS}epochs = 1"), &channels).unwrap();

    let request = json!({"instances": [shop_series(3, 60, 67).0]}).to_string();
    let response = predict(&mut *load(DEEPAR, &trained), "", &request).unwrap();

    let error = |day: usize| {
        Some(
            full_series["target"][60 + day].as_f64()?
                - response["predictions"][0]["mean"][day].as_f64()?,
        )
    };
    let squares: Vec<f64> = (0..7).filter_map(error).map(|error| error * error).collect();
    let expected = (squares.iter().sum::<f64>() / squares.len() as f64).sqrt();
    assert!((trained.metrics["test:RMSE"] / expected - 1.0).abs() < 1e-4);
}

#[test]
fn early_stopping_keeps_the_best_epoch() {
    // The early-stopped model must equal the model of a run with some fixed, small number of
    // epochs.
    let series = shops_jsonl(40);
    let settings = format!("{SMALL_MODEL_SETTINGS}num_batches_per_epoch = 1\n");
    let run = |extra_settings: &str| {
        train(DEEPAR, &format!("{settings}{extra_settings}"), &[("train.json", series.as_bytes())])
            .unwrap()
    };

    let early_stopped_run = run("epochs = 100000\nearly_stopping_patience = 2");
    let matching_run = (1..40)
        .map(|epochs| run(&format!("epochs = {epochs}")))
        .find(|it| it.metrics == early_stopped_run.metrics);
    assert!(matching_run.unwrap().tensors == early_stopped_run.tensors);
}

#[test]
fn invalid_settings_and_data_give_specific_errors() {
    let valid_series = shops_jsonl(30);
    let short_series = shops_jsonl(7);
    let inconsistent_series =
        format!("{valid_series}{}", json!({"start": "2024-01-01", "target": [1, 2]}));
    for (settings, series, expected) in [
        ("likelihood = 'negative-binomial'", &*valid_series, "needs non-negative whole numbers"),
        ("likelihood = 'beta'", &valid_series, "needs numbers from 0 to 1"),
        ("cardinality = '[1]'", &valid_series, "`cardinality` is [1], but `cat` needs [2]"),
        ("num_dynamic_feat = '3'", &valid_series, "is 3, but `dynamic_feat` has 1 lists"),
        ("test_quantiles = '[50]'", &valid_series, "`test_quantiles` is `[50]`"),
        ("", &short_series, "the longest series has only 7 values"),
        (
            "",
            &inconsistent_series,
            "line 13: `cat` has 0 entries, expected 1 as in the first series",
        ),
        ("", "day,sales\n1,2\n", "expected one series on each line"),
    ] {
        let error = train(
            DEEPAR,
            &format!("{SMALL_MODEL_SETTINGS}{settings}"),
            &[("train.json", series.as_bytes())],
        )
        .unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
