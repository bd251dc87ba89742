//! Tests `cluster train` end to end, from a raw table to a monitored endpoint. A flow is a TOML
//! file of data preparation steps. Flow generation and model search are tested in `python/tests`.

use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::common::{
    CommandOutput, cluster_binary, cluster_up_with_slots, new_scratch_dir, run, send_http_request,
    wait_for_workers,
};

/// The target column. This name and the file name below look like pipeline placeholders and contain
/// quotes, to test escaping.
const TARGET: &str = "gone {steps.x}, 'really'";
const CSV_FILE: &str = "{item} \"Stays\".csv";
const MODEL_NAME: &str = "item-stays";

/// The flow that a careful user would write for the table.
const CUSTOM_FLOW: &str = r#"
target = "gone {steps.x}, 'really'"
source.uri = "{item} \"Stays\".csv"
steps = [
    { type = "duplicates" },
    { type = "drop", columns = ["id", "refund"] },
    { type = "split", method = "stratified", test = 0.2 },
    { type = "dates", columns = ["arrival"], parts = ["month", "weekday"] },
]
"#;

/// Converts the CSV file to an Excel workbook with typed cells.
const CSV_TO_XLSX_SCRIPT: &str = r#"
import csv, datetime, sys, openpyxl
book, rows = openpyxl.Workbook(), csv.reader(open(sys.argv[1]))
book.active.append(next(rows))
for id, arrival, price, zip, nights, refund, gone in rows:
    amount = float(price[1:].replace(",", ""))
    book.active.append([id, datetime.date.fromisoformat(arrival), amount, zip, int(nights) if nights else None, int(refund), gone])
book.save("book.xlsx")
"#;

/// Generates bookings with dates, amounts, postcodes, missing values, duplicates, an ID column, and
/// a `refund` column that leaks the target.
fn generate_bookings_csv() -> String {
    let mut csv = format!("id,arrival,price,zip,nights,refund,\"{TARGET}\"\n");
    let mut rng_state = 7_u64;
    let mut random_below = |bound: u64| {
        rng_state = rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (rng_state >> 33) % bound
    };

    for row in 0..800 {
        let month = 1 + random_below(12);
        let day = 1 + random_below(28);
        let cents = random_below(100_000);
        let town = random_below(3);
        let is_cancelled = cents / 1_000 + month * 6 + town * 15 + random_below(60) > 140;
        let nights =
            if random_below(10) == 0 { String::new() } else { (1 + random_below(9)).to_string() };
        let zip = ["02134", "10115", "94110"][town as usize];
        let (refund, label) = if is_cancelled { (50 + random_below(50), "yes") } else { (0, "no") };

        // Every 50th row is written twice.
        for _ in 0..=u8::from(row % 50 == 0) {
            let price = format!("\"$1,{:03}.{:02}\"", cents / 100, cents % 100);
            writeln!(
                csv,
                "B-{row:04},2024-{month:02}-{day:02},{price},{zip},{nights},{refund},{label}"
            )
            .expect("a text");
        }
    }
    csv
}

/// Runs the CLI in `folder`, with no cluster selected by a flag or a saved login.
fn run_cli(folder: &Path, args: &[&str]) -> CommandOutput {
    run(cluster_binary().args(args).current_dir(folder).env("XDG_CONFIG_HOME", folder))
}

fn train(folder: &Path, file: &str, extra_args: &[&str]) -> CommandOutput {
    run_cli(folder, &[&["train", file, "--target", TARGET, "--trials", "3"], extra_args].concat())
}

fn count_entries(folder: &Path) -> usize {
    fs::read_dir(folder).expect("a folder").count()
}

fn has_python() -> bool {
    let is_configured = std::env::var("COHORT_TEST_PYTHON").is_ok();
    if !is_configured {
        eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }
    is_configured
}

#[test]
fn invalid_options_are_rejected_before_anything_starts() {
    let folder = &*new_scratch_dir();
    fs::write(folder.join(CSV_FILE), generate_bookings_csv()).expect("written");
    fs::write(folder.join("own.toml"), CUSTOM_FLOW).expect("written");

    for (file, extra_args, code, expected) in [
        ("none.csv", &[][..], 2, "none.csv`: No such file"),
        (CSV_FILE, &["--time", "3s"], 2, "expected at least 10s"),
        (CSV_FILE, &["--series", "zip"], 2, "`series` only applies to forecasts"),
        (CSV_FILE, &["--known", "price"], 2, "`known` only applies to forecasts"),
        (
            CSV_FILE,
            &["--horizon", "3", "--weight", "price"],
            2,
            "`weight` does not apply to forecasts",
        ),
        ("own.toml", &["--ignore", "zip"], 2, "`ignore` has no effect with a flow"),
        (".", &[], 2, "a part of the table"),
        (CSV_FILE, &["--dir", "elsewhere"], 5, "no cluster in `elsewhere`"),
    ] {
        let stderr = train(folder, file, extra_args).expect_code(code).stderr;
        assert!(stderr.contains(expected), "{stderr}");
    }
    assert_eq!(count_entries(folder), 2);
}

#[test]
fn unusable_table_gives_a_one_line_error_and_creates_no_files() {
    if !has_python() {
        return;
    }

    let folder = &*new_scratch_dir();
    let rows = String::from_iter((0..60).map(|row| format!("c-{row},{},same\n", row % 7)));
    fs::write(folder.join("a.csv"), format!("customer_id,size,kind\n{rows}")).expect("written");
    fs::write(folder.join("few.csv"), "size,kind\n1,a\n2,b\n3,a\n").expect("written");

    for (file, target, expected) in [
        ("a.csv", "sise", "`size`"),
        ("a.csv", "kind", "`same`"),
        ("a.csv", "customer_id", "an id"),
        ("few.csv", "kind", "3 rows"),
    ] {
        let stderr = run_cli(folder, &["train", file, "--target", target]).expect_code(2).stderr;
        let lines = Vec::from_iter(stderr.lines().skip_while(|it| it.starts_with("checking")));
        assert!(matches!(lines[..], [line] if line.contains(expected)), "{stderr}");
    }
    assert_eq!(count_entries(folder), 2);
}

#[test]
fn messy_table_trains_a_model_without_a_cluster() {
    let Ok(python) = std::env::var("COHORT_TEST_TABLES") else {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_TABLES is not set");
    };

    let folder = &*new_scratch_dir();
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("written");
    write(CSV_FILE, &generate_bookings_csv());

    let auto_report = train(folder, CSV_FILE, &["--json"]).expect_code(0).last_json();
    assert_eq!(auto_report["model"], format!("{MODEL_NAME}:1"));
    let fields = "baseline candidates classes endpoint example files importances job metric model needed notes problem \
                  reason rows run seconds state target test trials validation warnings";
    assert!(fields.split(' ').all(|it| auto_report.get(it).is_some()), "{auto_report}");

    let warnings = auto_report["warnings"].as_array().expect("a list");
    assert!(
        warnings.iter().any(|it| it["kind"] == "leak" && it["column"] == "refund"),
        "{auto_report}"
    );
    let html = fs::read_to_string(folder.join(MODEL_NAME).join("report.html")).expect("a page");
    assert!(html.contains("<svg") && html.contains("<code>refund</code>"), "{html}");

    write("own.toml", CUSTOM_FLOW);
    let custom_report = train(folder, "own.toml", &["--json"]).expect_code(0).last_json();
    let auc = |report: &Value| report["test"]["auc"].as_f64().expect("a score");
    assert!(
        auc(&custom_report) > 0.9 && (auc(&auto_report) - auc(&custom_report)).abs() < 0.03,
        "{auto_report}\n{custom_report}"
    );

    // Reusing the model name registers version 2.
    run(Command::new(python).args(["-c", CSV_TO_XLSX_SCRIPT, CSV_FILE]).current_dir(folder))
        .expect_code(0);
    let stdout = train(folder, "book.xlsx", &["--name", MODEL_NAME]).expect_code(0).stdout;
    let retrain_command =
        format!("cluster train {MODEL_NAME}/flow.toml --name {MODEL_NAME} --trials 3");
    let model = format!("`{MODEL_NAME}:2`");
    let score = format!("{:.4}", auc(&auto_report));
    let expected_parts: [&str; 7] =
        [&model, "warning: `refund`", "█", &score, "use --ignore", "--join", &retrain_command];
    assert!(expected_parts.iter().all(|it| stdout.contains(*it)), "{stdout}");

    write(
        "new.csv",
        "arrival,price,zip,nights\n2025-12-03,\"$1,990.10\",94110,\n2025-01-03,\"$1,001.00\",02134,2\n",
    );
    let [csv_predictions, xlsx_predictions] = [1, 2].map(|version| {
        let args = ["predict", &format!("{MODEL_NAME}:{version}"), "--input", "new.csv", "--json"];
        run_cli(folder, &args).expect_code(0).last_json()["predictions"].clone()
    });
    assert_eq!(
        [&csv_predictions[0]["predicted_label"], &csv_predictions[1]["predicted_label"]],
        ["yes", "no"]
    );
    assert_eq!(csv_predictions, xlsx_predictions);
}

#[test]
fn class_weights_and_both_splits_reach_the_job_and_the_pipeline() {
    if !has_python() {
        return;
    }

    // Each customer has four rows on consecutive days. Large amounts are mostly late.
    let mut csv = String::from("customer,day,amount,share,late\n");
    for row in 0..400 {
        let amount = row * 37 % 101;
        let late = if (amount > 70) != (row % 11 == 0) { 1 } else { -1 };
        writeln!(csv, "c{},{row},{amount},{},{late}", row / 4, 1 + row % 3).expect("a text");
    }
    let folder = &*new_scratch_dir();
    fs::write(folder.join("bills.csv"), csv).expect("written");

    let options = "--positive -1 --weight share";
    let line = format!(
        "train bills.csv --target late --trials 1 {options} --split-group customer --split-time day"
    );
    let stdout = run_cli(folder, &Vec::from_iter(line.split(' '))).expect_code(0).stdout;
    for expected in [
        "95 % INTERVAL OF THE TEST",
        "those of the positive class `-1`",
        "weigh the rows by the column `share`",
        "the model passed its check: ",
        &format!("cluster train bills/flow.toml --trials 1 {options}"),
    ] {
        assert!(stdout.contains(expected), "{expected}: {stdout}");
    }

    let read = |name: &str| fs::read_to_string(folder.join("bills").join(name)).expect("a file");
    let pipeline = read("pipeline.toml");
    assert!(pipeline.contains("positive = \"-1\"\nweight = \"share\""), "{pipeline}");
    let flow = read("flow.toml");
    assert!(flow.contains("method = \"time\"") && flow.contains("group = \"customer\""), "{flow}");

    let arguments = ["train", "bills/flow.toml", "--positive", "-1", "--write-only"];
    let stderr = run_cli(folder, &arguments).expect_code(0).stderr;
    assert!(
        stderr.contains("used --weight, but") && !stderr.contains("--positive, but"),
        "{stderr}"
    );
}

#[test]
fn large_table_is_searched_on_a_sample_and_refitted_on_all_rows() {
    if !has_python() {
        return;
    }

    // The rows are sorted by class, so the first ones would be a useless sample.
    let mut csv = String::from("x,y\n");
    for row in 0..2_100_000 {
        let class = row / 1_050_000;
        let feature = if row % 10 < 7 { class } else { 1 - class };
        writeln!(csv, "{feature},{class}").expect("a text");
    }
    let folder = &*new_scratch_dir();
    fs::write(folder.join("large.csv"), csv).expect("written");

    let args = ["train", "large.csv", "--target", "y", "--trials", "1", "--json"];
    let output = run_cli(folder, &args).expect_code(0);
    let announcement = "the search uses a sample of 420,000 of the 1,680,000 training rows";
    assert!(output.stderr.contains(announcement), "{}", output.stderr);

    let report = output.last_json();
    assert_eq!(report["sampling"]["search_rows"], 420_000, "{report}");
    assert_eq!(report["sampling"]["final_rows"], 1_680_000, "{report}");
    assert!(report["test"]["auc"].as_f64().expect("a score") > 0.68, "{report}");

    let html = fs::read_to_string(folder.join("large/report.html")).expect("a page");
    assert_eq!(html.matches("the final fit used all 1,680,000 training rows").count(), 1, "{html}");
}

#[test]
fn model_is_deployed_monitored_and_retrained_from_generated_files() {
    if !has_python() {
        return;
    }

    let folder = &*new_scratch_dir();
    let dir = folder.join(".cohort");
    let table = generate_bookings_csv();
    fs::write(folder.join(CSV_FILE), &table).expect("written");
    let _cluster = cluster_up_with_slots(&dir, 2, &["--workers", "2"]);
    wait_for_workers(&dir, 2);

    let run_json =
        |args: &[&str]| run_cli(folder, &[args, &["--json"]].concat()).expect_code(0).last_json();
    let report = train(folder, CSV_FILE, &["--deploy", "--ignore", "nights,id", "--json"])
        .expect_code(0)
        .last_json();
    let job = run_json(&["get", "command", report["job"].as_str().expect("a job")]).to_string();
    assert!(job.contains("\"w1\"") && job.contains("\"w2\""), "{job}");

    let url = report["endpoint"]["url"].as_str().expect("an address");
    let (host, path) = url.trim_start_matches("http://").split_once('/').expect("a path");
    let send_rows = |rows: Vec<Value>| {
        let body = json!({ "instances": rows }).to_string();
        let headers = "content-type: application/json\r\n";
        let (code, response) =
            send_http_request(host, &format!("POST /{path}"), headers, body.as_bytes());
        assert!(code == 200 && response.contains("probability"), "{response}");
    };
    send_rows(vec![report["example"].clone()]);

    let overpriced_row = |index: usize| {
        let arrival = format!("2024-{:02}-{:02}", 1 + index % 12, 1 + index % 28);
        let price = format!("$5,{index:03}.00");
        json!({ "arrival": arrival, "price": price, "zip": (["02134", "10115", "94110"][index / 12 % 3]) })
    };
    send_rows((0..200).map(overpriced_row).collect());
    let monitor_output = run_cli(folder, &["monitor", "run", MODEL_NAME]).stdout;
    let violations = Vec::from_iter(monitor_output.lines().filter(|it| it.contains("_check")));
    assert!(violations.iter().any(|it| it.contains("price")), "{monitor_output}");
    // Requests never contain the leaking column or the target, so their absence is not a violation.
    assert!(
        !violations.iter().any(|it| it.contains("refund") || it.contains("gone")),
        "{monitor_output}"
    );

    // A table of the same name in another folder must not take over the endpoint.
    let other_folder = folder.join("other");
    fs::create_dir(&other_folder)
        .and_then(|()| fs::write(other_folder.join(CSV_FILE), &table))
        .expect("written");
    let stderr = train(&other_folder, CSV_FILE, &["--deploy"]).expect_code(4).stderr;
    assert!(stderr.contains(&format!("--name {MODEL_NAME}")), "{stderr}");

    let flow = folder.join(MODEL_NAME).join("flow.toml");
    let pipeline = format!("{MODEL_NAME}/pipeline.toml");
    let edited_flow = fs::read_to_string(&flow).expect("a flow")
        + "\n[[steps]]\ntype = 'drop'\ncolumns = ['price']\n";
    fs::write(&flow, &edited_flow).expect("written");
    let stderr = train(folder, CSV_FILE, &[]).expect_code(4).stderr;
    assert!(stderr.contains(&format!("cluster pipeline run {pipeline}")), "{stderr}");
    assert_eq!(fs::read_to_string(&flow).expect("a flow"), edited_flow);

    let rerun_training =
        || run_json(&["pipeline", "run", &pipeline, "--only", "train"])["steps"][0].clone();
    let auc_without_price =
        rerun_training()["properties"]["metrics"]["test:auc"].as_f64().expect("a score");
    assert!(
        auc_without_price < report["test"]["auc"].as_f64().expect("a score") - 0.05,
        "{auc_without_price}"
    );
    assert_eq!(rerun_training()["state"], "cached");
    fs::write(folder.join(CSV_FILE), table.replacen("B-0001", "B-9001", 1)).expect("written");
    assert_eq!(rerun_training()["state"], "succeeded");

    // This target is unpredictable, so the resulting model must not replace the deployed one.
    let noise_rows = String::from_iter(
        (0..200).map(|row| format!("{},{}\n", row % 2, ["no", "yes"][row / 2 % 2])),
    );
    fs::write(other_folder.join("noise.csv"), format!("size,gone\n{noise_rows}")).expect("written");
    let run_line = |line: &str| run_cli(folder, &Vec::from_iter(line.split(' ')));
    let endpoint_spec = || run_json(&["get", "endpoint", MODEL_NAME])["spec"].clone();
    let original_spec = endpoint_spec();
    let first_version = run_json(&["models", &format!("{MODEL_NAME}:1")]);
    assert!(first_version["importances"][0]["share"].is_number(), "{first_version}");
    fs::remove_file(&flow).expect("removed");

    let output = run_line(&format!(
        "train other/noise.csv --target gone --trials 1 --deploy --name {MODEL_NAME}"
    ));
    let CommandOutput { stdout, stderr, .. } = output.expect_code(7);
    assert!(stdout.contains("BASELINE") && stdout.contains("-p min_gain=-1"), "{stdout}");
    assert!(stderr.contains("is not deployed: the gain that its check confirms"), "{stderr}");
    assert!(stderr.contains("test auc 0.") && stderr.contains("baseline 0.5000"), "{stderr}");
    assert!(stderr.contains(" (gain "), "{stderr}");
    assert!(stdout.contains("warning: the model fails the check"), "{stdout}");
    assert!(stdout.contains(&format!("still serves `{MODEL_NAME}:1`")), "{stdout}");
    assert_eq!(first_version["failed_check"], Value::Null);
    assert!(run_json(&["models", &format!("{MODEL_NAME}:2")])["failed_check"].is_string());
    assert!(!original_spec.is_null() && endpoint_spec() == original_spec, "{original_spec}");

    let force_command =
        format!("pipeline run {pipeline} -p min_gain=-1 --only train,register,good");
    let stderr = run_line(&force_command).expect_code(0).stderr;
    assert!(stderr.contains("good: succeeded  true"), "{stderr}");
    assert!(stderr.contains("(checked_gain >= min_gain)"), "{stderr}");
    assert!(stderr.contains("warning: train: "), "{stderr}");

    let assert_stderr_contains = |line: String, code, expected: &str| {
        let stderr = run_line(&line).expect_code(code).stderr;
        assert!(stderr.contains(expected), "{line}: {stderr}");
    };
    run_line(&format!("transform {MODEL_NAME} --data other/noise.csv --output s.csv"))
        .expect_code(0);
    let scores = fs::read_to_string(folder.join("s.csv")).expect("written");
    assert!(scores.contains(',') && !scores.contains('{'), "{scores}");
    assert_stderr_contains(format!("schedule submit {pipeline} --every 1w"), 2, "7d");
    assert_stderr_contains(
        format!("schedule submit {pipeline} --every 7d"),
        0,
        "cluster pipeline save",
    );
    assert_stderr_contains(format!("download {MODEL_NAME}:1"), 3, "--format files");
    let train_without_deploy =
        format!("train other/noise.csv --target gone --write-only --name {MODEL_NAME}");
    assert_stderr_contains(train_without_deploy, 0, "no longer deploys");

    for cleanup_command in [
        "schedule delete",
        "monitor delete",
        "stop --kind endpoint",
        "delete --kind endpoint",
        "pipeline delete",
    ] {
        run_line(&format!("{cleanup_command} {MODEL_NAME}")).expect_code(0);
    }
    let not_found_error = run_line(&format!("pipeline delete {MODEL_NAME}")).expect_code(3).stderr;
    assert!(!not_found_error.contains("endpoint"), "{not_found_error}");
}
