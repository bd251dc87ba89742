//! Tests explanations with predictions: SageMaker's `ExplainerConfig`, and `cluster predict --explain`.

use std::fs;

use serde_json::Value;

use super::run_boto3_scripts;
use crate::common::{cluster_binary, new_scratch_dir, run};

#[test]
fn an_explainer_config_gives_exact_attributions() {
    run_boto3_scripts("explainer");
}

#[test]
fn a_trained_model_explains_its_raw_columns() {
    if std::env::var("COHORT_TEST_TABLES").is_err() {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_TABLES is not set");
    }

    let folder = &*new_scratch_dir();
    let cli = |args: &[&str]| {
        run(cluster_binary().args(args).current_dir(folder).env("XDG_CONFIG_HOME", folder))
    };
    let rows = (0..600_u32).map(|row| {
        let area = 20 + row * 37 % 101;
        let (town, premium) = [("Oslo", 0), ("Oslo", 0), ("Rome, IT", 500)][row as usize % 3];
        let rent = 10 * area + premium + row % 7;
        format!("{area},5;{town};2024-{:02}-{:02};{rent}\n", 1 + row % 11, 1 + row % 28)
    });
    let table = format!("area;town;listed;rent\n{}", String::from_iter(rows));
    fs::write(folder.join("flats.csv"), table).expect("written");
    cli(&["train", "flats.csv", "--target", "rent", "--trials", "3"]).expect_code(0);

    // The request has another order of columns, a decimal comma and a missing value.
    let request = "town;listed;area\nRome, IT;2024-03-01;100,5\nOslo;;30,5\n";
    fs::write(folder.join("new.csv"), request).expect("written");
    let predict = ["predict", "flats", "--input", "new.csv", "--explain"];
    let response = cli(&[&predict[..], &["--json"]].concat()).expect_code(0).last_json();

    let data = response["predictions"]["data"].as_str().expect("the model's response");
    let predictions: Value = serde_json::from_str(data).expect("JSON");
    let number = |value: &Value| value.as_f64().expect("a number");
    let effect = |column: &Value| number(&column["attributions"][0]["attribution"][0]);

    for (row, area_effect, town_effect) in [(0, 300.0, 500.0), (1, -400.0, 0.0)] {
        let columns = response["explanations"]["kernel_shap"][row].as_array().expect("columns");
        let expected = number(&response["explanations"]["expected_values"][row][0]);
        let prediction = number(&predictions["predictions"][row]["score"]);
        let total: f64 = columns.iter().map(effect).sum();
        assert!((expected + total - prediction).abs() < 0.01, "{response}");

        assert_eq!(columns[1]["feature_header"], "town");
        assert_eq!(columns[1]["baseline"], "Oslo");
        assert!((effect(&columns[0]) - area_effect).abs() < 50.0, "{response}");
        assert!((effect(&columns[1]) - town_effect).abs() < 50.0, "{response}");
    }

    let text = cli(&predict).expect_code(0).stdout;
    let largest_effect = text.lines().nth(2).expect("a table");
    assert!(largest_effect.contains("Rome, IT") && largest_effect.contains("Oslo"), "{text}");
}
