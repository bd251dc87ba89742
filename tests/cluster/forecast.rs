//! Tests `cluster train --horizon` end to end, from a raw table to forecasts. The individual steps
//! and features are tested in `python/tests/arrays/test_forecast.py`.

use std::fs;

use crate::common::{
    cluster_binary, cluster_up_with_slots, new_scratch_dir, run, wait_for_workers,
};

/// The name and sales scale of each shop.
const SHOPS: [(&str, f64); 2] = [("north, 1", 1.0), ("south", 50.0)];
const DAYS: usize = 140;

/// Returns synthetic sales with a trend, weekly seasonality and a little noise.
fn sales(scale: f64, day: usize) -> f64 {
    scale * (100 + 2 * day + 40 * usize::from(day % 7 == 5) + day * day * 31 % 11 / 2) as f64
}

/// Formats the date `day` days after January 1, 2023.
fn format_date(mut day: usize) -> String {
    let mut month = 1;
    for month_length in [31, 28, 31, 30, 31] {
        if day < month_length {
            break;
        }
        day -= month_length;
        month += 1;
    }
    format!("2023-{month:02}-{:02}", day + 1)
}

/// Builds a sales table with the latest rows first and one day missing.
fn sales_csv(days: usize) -> String {
    let rows = (0..days).rev().filter(|day| *day != 30).flat_map(|day| {
        SHOPS.map(|(shop, scale)| {
            format!("{},\"{shop}\",{},x\n", format_date(day), sales(scale, day))
        })
    });
    format!("day,shop,sales,remark\n{}", String::from_iter(rows))
}

#[test]
fn series_are_forecast_by_an_endpoint_and_a_transform() {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }

    let folder = &*new_scratch_dir();
    let dir = folder.join(".cohort");
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("written");
    let run_cli = |line: &str| {
        run(cluster_binary()
            .args(line.split(' '))
            .current_dir(folder)
            .env("XDG_CONFIG_HOME", folder))
    };

    write("sales.csv", &sales_csv(DAYS));
    let _cluster = cluster_up_with_slots(&dir, 2, &["--workers", "1"]);
    wait_for_workers(&dir, 1);

    let train_command = "train sales.csv --target sales --horizon 7 --trials 2";
    let stderr = run_cli(train_command).expect_code(2).stderr;
    assert!(stderr.contains("--series is probably missing; try `shop`"), "{stderr}");

    let train_output =
        run_cli(&format!("{train_command} --series shop --deploy --json")).expect_code(0);
    let report = train_output.last_json();
    assert!(train_output.stderr.contains("no monitor") && report["endpoint"]["monitor"].is_null());
    let [model_mae, baseline_mae] = [&report["test"], &report["baseline"]["test"]]
        .map(|scores| scores["mae"].as_f64().expect("a score"));
    assert!(model_mae < baseline_mae / 3.0 && report["rows"]["test"] == 14, "{report}");

    // Returns the mean absolute error for the week that follows the first `days` days.
    let forecast_mae = |file: &str, days: usize| {
        let response =
            run_cli(&format!("predict sales --input {file} --json")).expect_code(0).last_json();
        let rows = response["predictions"].as_array().expect("a list");
        let errors = rows.iter().enumerate().map(|(index, row)| {
            let number = |key: &str| row[key].as_f64().expect("a number");
            let (_, scale) = SHOPS.into_iter().find(|it| row["shop"] == it.0).expect("a shop");
            assert_eq!(row["day"], format_date(days + index % 7));
            assert!(number("p10") < number("score") && number("score") < number("p90"), "{row}");
            (number("score") - sales(scale, days + index % 7)).abs()
        });
        errors.sum::<f64>() / rows.len() as f64
    };

    write("before.csv", &sales_csv(DAYS - 7));
    assert!(
        (forecast_mae("before.csv", DAYS - 7) / model_mae - 1.0).abs() < 0.001,
        "the test is what is served"
    );
    assert!(forecast_mae("sales.csv", DAYS) < baseline_mae / 3.0);
    write("example.json", &serde_json::json!({ "instances": [report["example"]] }).to_string());
    assert!(forecast_mae("example.json", DAYS) < 5.0, "the model completes one row");

    write("new.csv", "day,shop,sales\n2023-05-01,west,7\n");
    let new_shop_output = run_cli("predict sales --input new.csv --json").expect_code(0);
    assert!(new_shop_output.stderr.contains("not seen in training"), "{}", new_shop_output.stderr);
    let first_prediction = &new_shop_output.last_json()["predictions"][0];
    assert!(
        first_prediction["score"] == 7.0 && first_prediction["p10"].is_null(),
        "{first_prediction}"
    );

    let refusal = run_cli("optimize sales --data sales.csv").expect_code(2).stderr;
    assert!(refusal.contains("cannot be optimised: it is a model of `cluster train`"), "{refusal}");

    // A batch transform sends the whole file to a forecast model in one request. For other models,
    // it would split the file.
    run_cli("transform sales --data sales.csv --output next.csv").expect_code(0);
    let forecast_csv = fs::read_to_string(folder.join("next.csv")).expect("an output");
    assert!(
        forecast_csv.starts_with("shop,day,score,p10,p50,p90\n\"north, 1\",2023-05-21,"),
        "{forecast_csv}"
    );
    assert_eq!(forecast_csv.lines().count(), 15);
}

fn is_promoted(day: usize) -> bool {
    day * day * day % 17 < 5
}

/// Builds a table whose sales double during promotions. The days from `DAYS` on have no sales yet.
fn promotions_csv(days: usize) -> String {
    let rows = (0..days).map(|day| {
        let (price, usual_sales) = if is_promoted(day) { (7.5, 200) } else { (9.9, 100) };
        let sales = if day < DAYS { (usual_sales + day % 3).to_string() } else { String::new() };
        format!("{},{sales},{price}\n", format_date(day))
    });
    format!("day,sales,price\n{}", String::from_iter(rows))
}

#[test]
fn known_columns_reach_requests_and_transforms() {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }

    let folder = &*new_scratch_dir();
    let dir = folder.join(".cohort");
    let run_cli = |line: &str| {
        run(cluster_binary()
            .args(line.split(' '))
            .current_dir(folder)
            .env("XDG_CONFIG_HOME", folder))
    };

    fs::write(folder.join("sales.csv"), promotions_csv(DAYS)).expect("written");
    fs::write(folder.join("plan.csv"), promotions_csv(DAYS + 7)).expect("written");
    let _cluster = cluster_up_with_slots(&dir, 2, &["--workers", "1"]);
    wait_for_workers(&dir, 1);

    run_cli("train sales.csv --target sales --horizon 7 --known price --trials 1 --deploy")
        .expect_code(0);
    let refusal = run_cli("predict sales --input sales.csv").stderr;
    assert!(refusal.contains("has no row for 2023-05-21, expected the future values"), "{refusal}");

    run_cli("transform sales --data plan.csv --output next.csv").expect_code(0);
    let forecast_csv = fs::read_to_string(folder.join("next.csv")).expect("an output");
    let is_high = |line: &str| {
        let score = line.split(',').nth(1).and_then(|cell| cell.parse::<f64>().ok());
        score.expect("a score") > 150.0
    };
    let high_days = Vec::from_iter(forecast_csv.lines().skip(1).map(is_high));
    assert_eq!(high_days, Vec::from_iter((DAYS..DAYS + 7).map(is_promoted)), "{forecast_csv}");
    assert!(high_days.contains(&true) && high_days.contains(&false));
}
