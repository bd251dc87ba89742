//! `cluster train`, from a raw table to a monitored endpoint. `python/tests` has the draft and the search.

use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::common::{Finished, cluster, http, run, scratch, up_with_slots, wait_for_workers};

/// A name that is no placeholder, in a file that has no usable name.
const TARGET: &str = "gone {steps.x}, 'really'";
const FILE: &str = "{item} \"Stays\".csv";
const NAME: &str = "item-stays";

/// What a careful user would write.
const OWN_FLOW: &str = r#"
target = "gone {steps.x}, 'really'"
source.uri = "{item} \"Stays\".csv"
steps = [
    { type = "duplicates" },
    { type = "drop", columns = ["id", "refund"] },
    { type = "split", method = "stratified", test = 0.2 },
    { type = "dates", columns = ["arrival"], parts = ["month", "weekday"] },
]
"#;

/// The same cells with the types of a spreadsheet.
const TO_WORKBOOK: &str = r#"
import csv, datetime, sys, openpyxl
book, rows = openpyxl.Workbook(), csv.reader(open(sys.argv[1]))
book.active.append(next(rows))
for id, arrival, price, zip, nights, refund, gone in rows:
    amount = float(price[1:].replace(",", ""))
    book.active.append([id, datetime.date.fromisoformat(arrival), amount, zip, int(nights) if nights else None, int(refund), gone])
book.save("book.xlsx")
"#;

/// Bookings with dates, amounts, postcodes, gaps, copies, an id, and a refund that follows the target.
fn bookings() -> String {
    let mut text = format!("id,arrival,price,zip,nights,refund,\"{TARGET}\"\n");
    let mut state = 7_u64;
    let mut below = |end: u64| {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) % end
    };
    for row in 0..800 {
        let (month, day, cents, town) = (1 + below(12), 1 + below(28), below(100_000), below(3));
        let is_gone = cents / 1_000 + month * 6 + town * 15 + below(60) > 140;
        let nights = if below(10) == 0 { String::new() } else { (1 + below(9)).to_string() };
        let zip = ["02134", "10115", "94110"][town as usize];
        let (refund, gone) = if is_gone { (50 + below(50), "yes") } else { (0, "no") };
        for _ in 0..=u8::from(row % 50 == 0) {
            let price = format!("\"$1,{:03}.{:02}\"", cents / 100, cents % 100);
            writeln!(
                text,
                "B-{row:04},2024-{month:02}-{day:02},{price},{zip},{nights},{refund},{gone}"
            )
            .expect("a text");
        }
    }
    text
}

/// Runs a command in a folder, in which nothing names a cluster.
fn ask(folder: &Path, words: &[&str]) -> Finished {
    run(cluster().args(words).current_dir(folder).env("XDG_CONFIG_HOME", folder))
}

fn train(folder: &Path, file: &str, more: &[&str]) -> Finished {
    ask(folder, &[&["train", file, "--target", TARGET, "--trials", "3"], more].concat())
}

fn entries(folder: &Path) -> usize {
    fs::read_dir(folder).expect("a folder").count()
}

fn has_python() -> bool {
    let has = std::env::var("COHORT_TEST_PYTHON").is_ok();
    if !has {
        eprintln!("SKIPPED: Python packages: COHORT_TEST_PYTHON is not set");
    }
    has
}

#[test]
fn wrong_options_are_refused_before_anything_starts() {
    let folder = &*scratch();
    fs::write(folder.join(FILE), bookings()).expect("written");
    fs::write(folder.join("own.toml"), OWN_FLOW).expect("written");
    for (file, more, code, expected) in [
        ("none.csv", &[][..], 2, "none.csv`: No such file"),
        (FILE, &["--time", "3s"], 2, "expected at least 10s"),
        (FILE, &["--series", "zip"], 2, "`series` is for a forecast"),
        ("own.toml", &["--ignore", "zip"], 2, "`ignore` has no effect with a flow"),
        (".", &[], 2, "a part of the table"),
        (FILE, &["--dir", "elsewhere"], 5, "no cluster in `elsewhere`"),
    ] {
        let refused = train(folder, file, more).expect_code(code).stderr;
        assert!(refused.contains(expected), "{refused}");
    }
    assert_eq!(entries(folder), 2);
}

#[test]
fn an_unusable_table_gets_one_line_and_leaves_nothing() {
    if !has_python() {
        return;
    }
    let folder = &*scratch();
    let rows = String::from_iter((0..60).map(|row| format!("c-{row},{},same\n", row % 7)));
    fs::write(folder.join("a.csv"), format!("customer_id,size,kind\n{rows}")).expect("written");
    fs::write(folder.join("few.csv"), "size,kind\n1,a\n2,b\n3,a\n").expect("written");
    for (file, target, expected) in [
        ("a.csv", "sise", "`size`"),
        ("a.csv", "kind", "`same`"),
        ("a.csv", "customer_id", "an id"),
        ("few.csv", "kind", "3 rows"),
    ] {
        let refused = ask(folder, &["train", file, "--target", target]).expect_code(2).stderr;
        let lines = Vec::from_iter(refused.lines().skip_while(|it| it.starts_with("checking")));
        assert!(matches!(lines[..], [line] if line.contains(expected)), "{refused}");
    }
    assert_eq!(entries(folder), 2);
}

#[test]
fn a_dirty_table_becomes_a_model_without_a_cluster() {
    let Ok(python) = std::env::var("COHORT_TEST_TABLES") else {
        return eprintln!("SKIPPED: Python packages: COHORT_TEST_TABLES is not set");
    };
    let folder = &*scratch();
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("written");
    write(FILE, &bookings());
    let first = train(folder, FILE, &["--json"]).expect_code(0).last_json();
    assert_eq!(first["model"], format!("{NAME}:1"));
    let fields = "baseline candidates classes endpoint example files importances job metric model needed notes problem \
                  reason rows run seconds state target test trials validation warnings";
    assert!(fields.split(' ').all(|it| first.get(it).is_some()), "{first}");
    let warnings = first["warnings"].as_array().expect("a list");
    assert!(warnings.iter().any(|it| it["kind"] == "leak" && it["column"] == "refund"), "{first}");
    let page = fs::read_to_string(folder.join(NAME).join("report.html")).expect("a page");
    assert!(page.contains("<svg") && page.contains("<code>refund</code>"), "{page}");

    write("own.toml", OWN_FLOW);
    let own = train(folder, "own.toml", &["--json"]).expect_code(0).last_json();
    let auc = |report: &Value| report["test"]["auc"].as_f64().expect("a score");
    assert!(auc(&own) > 0.9 && (auc(&first) - auc(&own)).abs() < 0.03, "{first}\n{own}");

    // The same name, so it is the next version.
    run(Command::new(python).args(["-c", TO_WORKBOOK, FILE]).current_dir(folder)).expect_code(0);
    let shown = train(folder, "book.xlsx", &["--name", NAME]).expect_code(0).stdout;
    let again = format!("cluster train {NAME}/flow.toml --name {NAME} --trials 3");
    let (model, score) = (format!("`{NAME}:2`"), format!("{:.4}", auc(&first)));
    let parts: [&str; 7] =
        [&model, "warning: `refund`", "█", &score, "use --ignore", "--join", &again];
    assert!(parts.iter().all(|it| shown.contains(*it)), "{shown}");

    write(
        "new.csv",
        "arrival,price,zip,nights\n2025-12-03,\"$1,990.10\",94110,\n2025-01-03,\"$1,001.00\",02134,2\n",
    );
    let [of_csv, of_book] = [1, 2].map(|version| {
        let words = ["predict", &format!("{NAME}:{version}"), "--input", "new.csv", "--json"];
        ask(folder, &words).expect_code(0).last_json()["predictions"].clone()
    });
    assert_eq!([&of_csv[0]["predicted_label"], &of_csv[1]["predicted_label"]], ["yes", "no"]);
    assert_eq!(of_csv, of_book);
}

#[test]
fn a_model_is_deployed_watched_and_trained_again_from_its_files() {
    if !has_python() {
        return;
    }
    let folder = &*scratch();
    let (dir, table) = (folder.join(".cohort"), bookings());
    fs::write(folder.join(FILE), &table).expect("written");
    let _up = up_with_slots(&dir, 2, &["--workers", "2"]);
    wait_for_workers(&dir, 2);
    let json =
        |words: &[&str]| ask(folder, &[words, &["--json"]].concat()).expect_code(0).last_json();
    let report = train(folder, FILE, &["--deploy", "--ignore", "nights,id", "--json"])
        .expect_code(0)
        .last_json();
    let job = json(&["get", "command", report["job"].as_str().expect("a job")]).to_string();
    assert!(job.contains("\"w1\"") && job.contains("\"w2\""), "{job}");

    let url = report["endpoint"]["url"].as_str().expect("an address");
    let (host, path) = url.trim_start_matches("http://").split_once('/').expect("a path");
    let send = |rows: Vec<Value>| {
        let (body, headers) =
            (json!({ "instances": rows }).to_string(), "content-type: application/json\r\n");
        let (code, answer) = http(host, &format!("POST /{path}"), headers, body.as_bytes());
        assert!(code == 200 && answer.contains("probability"), "{answer}");
    };
    send(vec![report["example"].clone()]);
    let dearer = |at: usize| {
        let (arrival, price) =
            (format!("2024-{:02}-{:02}", 1 + at % 12, 1 + at % 28), format!("$5,{at:03}.00"));
        json!({ "arrival": arrival, "price": price, "zip": (["02134", "10115", "94110"][at / 12 % 3]) })
    };
    send((0..200).map(dearer).collect());
    let found = ask(folder, &["monitor", "run", NAME]).stdout;
    let violations = Vec::from_iter(found.lines().filter(|it| it.contains("_check")));
    assert!(violations.iter().any(|it| it.contains("price")), "{found}");
    // Requests do not have these.
    assert!(!violations.iter().any(|it| it.contains("refund") || it.contains("gone")), "{found}");

    // A table of the same name in another folder must not take over the endpoint.
    let other = folder.join("other");
    fs::create_dir(&other).and_then(|()| fs::write(other.join(FILE), &table)).expect("written");
    let refused = train(&other, FILE, &["--deploy"]).expect_code(4).stderr;
    assert!(refused.contains(&format!("--name {NAME}")), "{refused}");

    let (flow, pipeline) = (folder.join(NAME).join("flow.toml"), format!("{NAME}/pipeline.toml"));
    let edited = fs::read_to_string(&flow).expect("a flow")
        + "\n[[steps]]\ntype = 'drop'\ncolumns = ['price']\n";
    fs::write(&flow, &edited).expect("written");
    let refused = train(folder, FILE, &[]).expect_code(4).stderr;
    assert!(refused.contains(&format!("cluster pipeline run {pipeline}")), "{refused}");
    assert_eq!(fs::read_to_string(&flow).expect("a flow"), edited);
    let again = || json(&["pipeline", "run", &pipeline, "--only", "train"])["steps"][0].clone();
    let worse = again()["properties"]["metrics"]["test:auc"].as_f64().expect("a score");
    assert!(worse < report["test"]["auc"].as_f64().expect("a score") - 0.05, "{worse}");
    assert_eq!(again()["state"], "cached");
    fs::write(folder.join(FILE), table.replacen("B-0001", "B-9001", 1)).expect("written");
    assert_eq!(again()["state"], "succeeded");

    // Nothing predicts this target, so its model must not replace the one that serves.
    let same = String::from_iter(
        (0..200).map(|row| format!("{},{}\n", row % 2, ["no", "yes"][row / 2 % 2])),
    );
    fs::write(other.join("noise.csv"), format!("size,gone\n{same}")).expect("written");
    let typed = |line: &str| ask(folder, &Vec::from_iter(line.split(' ')));
    let served = || json(&["get", "endpoint", NAME])["spec"].clone();
    let before = served();
    fs::remove_file(&flow).expect("removed");
    let refused =
        typed(&format!("train other/noise.csv --target gone --trials 1 --deploy --name {NAME}"));
    let Finished { stdout, stderr, .. } = refused.expect_code(7);
    assert!(stdout.contains("BASELINE") && stdout.contains("-p min_gain=-1"), "{stdout}");
    assert!(stderr.contains("is not deployed: its test score is 0."), "{stderr}");
    assert!(stderr.contains("test auc 0.") && stderr.contains("baseline 0.5000"), "{stderr}");
    assert!(!before.is_null() && served() == before, "{before}");
    let anyway = format!("pipeline run {pipeline} -p min_gain=-1 --only train,register,good");
    let said = typed(&anyway).expect_code(0).stderr;
    assert!(said.contains("good: succeeded  true"), "{said}");

    let says = |line: String, code, expected: &str| {
        let said = typed(&line).expect_code(code).stderr;
        assert!(said.contains(expected), "{line}: {said}");
    };
    says(format!("transform {NAME} --data other/noise.csv --output s.csv"), 0, "--accept text/csv");
    says(format!("schedule submit {pipeline} --every 1w"), 2, "7d");
    says(format!("schedule submit {pipeline} --every 7d"), 0, "cluster pipeline save");
    says(format!("download {NAME}:1"), 3, "--format files");
    let without = format!("train other/noise.csv --target gone --write-only --name {NAME}");
    says(without, 0, "no longer deploys");
    for undo in [
        "schedule delete",
        "monitor delete",
        "stop --kind endpoint",
        "delete --kind endpoint",
        "pipeline delete",
    ] {
        typed(&format!("{undo} {NAME}")).expect_code(0);
    }
    let gone = typed(&format!("pipeline delete {NAME}")).expect_code(3).stderr;
    assert!(!gone.contains("endpoint"), "{gone}");
}
