//! `cluster train --horizon`, from a raw table to forecasts. `python/tests/arrays/test_forecast.py` has the steps and the features.

use std::fs;

use crate::common::{cluster, run, scratch, up_with_slots, wait_for_workers};

const SHOPS: [(&str, f64); 2] = [("north, 1", 1.0), ("south", 50.0)];
const DAYS: usize = 140;

/// A trend, a week, and a little noise.
fn sales(size: f64, day: usize) -> f64 {
    size * (100 + 2 * day + 40 * usize::from(day % 7 == 5) + day * day * 31 % 11 / 2) as f64
}

/// Days from the 1st of January 2023.
fn date(mut day: usize) -> String {
    let mut month = 1;
    for length in [31, 28, 31, 30, 31] {
        if day < length {
            break;
        }
        (day, month) = (day - length, month + 1);
    }
    format!("2023-{month:02}-{:02}", day + 1)
}

/// The latest rows come first, and one day is missing.
fn table(days: usize) -> String {
    let rows = (0..days).rev().filter(|day| *day != 30).flat_map(|day| {
        SHOPS.map(|(shop, size)| format!("{},\"{shop}\",{},x\n", date(day), sales(size, day)))
    });
    format!("day,shop,sales,remark\n{}", String::from_iter(rows))
}

#[test]
fn series_are_forecast_by_an_endpoint_and_a_transform() {
    if std::env::var("COHORT_TEST_PYTHON").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }
    let folder = &*scratch();
    let dir = folder.join(".cohort");
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("written");
    let ask = |line: &str| {
        run(cluster().args(line.split(' ')).current_dir(folder).env("XDG_CONFIG_HOME", folder))
    };
    write("sales.csv", &table(DAYS));
    let _up = up_with_slots(&dir, 2, &["--workers", "1"]);
    wait_for_workers(&dir, 1);
    let train = "train sales.csv --target sales --horizon 7 --trials 2";
    let refused = ask(train).expect_code(2).stderr;
    assert!(refused.contains("--series is probably missing; try `shop`"), "{refused}");

    let trained = ask(&format!("{train} --series shop --deploy --json")).expect_code(0);
    let report = trained.last_json();
    assert!(trained.stderr.contains("no monitor") && report["endpoint"]["monitor"].is_null());
    let [own, naive] = [&report["test"], &report["baseline"]["test"]]
        .map(|scores| scores["mae"].as_f64().expect("a score"));
    assert!(own < naive / 3.0 && report["rows"]["test"] == 14, "{report}");

    // The mean absolute error of the week after so many days.
    let error = |file: &str, days: usize| {
        let answer =
            ask(&format!("predict sales --input {file} --json")).expect_code(0).last_json();
        let rows = answer["predictions"].as_array().expect("a list");
        let errors = rows.iter().enumerate().map(|(at, row)| {
            let number = |key: &str| row[key].as_f64().expect("a number");
            let (_, size) = SHOPS.into_iter().find(|it| row["shop"] == it.0).expect("a shop");
            assert_eq!(row["day"], date(days + at % 7));
            assert!(number("p10") < number("score") && number("score") < number("p90"), "{row}");
            (number("score") - sales(size, days + at % 7)).abs()
        });
        errors.sum::<f64>() / rows.len() as f64
    };
    write("before.csv", &table(DAYS - 7));
    assert!(
        (error("before.csv", DAYS - 7) / own - 1.0).abs() < 0.001,
        "the test is what is served"
    );
    assert!(error("sales.csv", DAYS) < naive / 3.0);
    write("example.json", &serde_json::json!({ "instances": [report["example"]] }).to_string());
    assert!(error("example.json", DAYS) < 5.0, "the model completes one row");

    write("new.csv", "day,shop,sales\n2023-05-01,west,7\n");
    let new = ask("predict sales --input new.csv --json").expect_code(0);
    assert!(new.stderr.contains("not known from training"), "{}", new.stderr);
    let first = &new.last_json()["predictions"][0];
    assert!(first["score"] == 7.0 && first["p10"].is_null(), "{first}");

    // Other models would get this file in several requests.
    ask("transform sales --data sales.csv --output next.csv").expect_code(0);
    let next = fs::read_to_string(folder.join("next.csv")).expect("an output");
    assert!(next.starts_with("shop,day,score,p10,p50,p90\n\"north, 1\",2023-05-21,"), "{next}");
    assert_eq!(next.lines().count(), 15);
}
