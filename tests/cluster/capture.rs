//! An endpoint captures its requests, and `cluster recommend` sends them again.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::{command, eventually, json_lines, run, scratch, up_with_slots};

const HANDLER: &str = r#"
def model_fn(folder): pass
def transform_fn(model, body, kind, accept): return str(sum(map(int, body.split(",")))), "text/csv"
"#;

/// The lines of all files below a folder.
fn lines(folder: &Path) -> Vec<Value> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let of = |path: std::path::PathBuf| match fs::read_to_string(&path) {
        Ok(text) => json_lines(&text),
        Err(_) => lines(&path),
    };
    entries.flat_map(of).collect()
}

#[test]
fn answered_requests_are_captured_or_counted_and_serve_as_a_load() {
    let folder = &*scratch();
    let _up = up_with_slots(&folder.join("c"), 3, &[]);
    let ask = |line: &str| {
        run(command(Path::new("c"), &line.split(' ').collect::<Vec<_>>()).current_dir(folder))
    };
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("written");
    write("inference.py", HANDLER);
    write("save.sh", "cp inference.py $CLUSTER_MODEL_DIR");
    write("good.csv", "1,2");
    write("bad.csv", "x");
    ask("run --name sum sh save.sh").expect_code(0);
    assert!(ask("recommend sum").stderr.contains("there is no request for `sum:1`"));
    assert!(ask("deploy sum --capture 5 --capture-to /tmp").stderr.contains("expected s3://"));

    // A replica that stops writes what it has. The request with which the next one checks itself is not captured.
    ask("deploy sum --capture 100").expect_code(0);
    assert_ne!(ask("predict sum --input bad.csv").stderr, "");
    assert_eq!(ask("predict sum --input good.csv").stdout.trim(), "3");
    ask("deploy sum --threads 1").expect_code(0);
    let capture = folder.join("c/store/buckets/cohort/capture");
    let captured = || lines(&capture.join("sum/AllTraffic"));
    let line = eventually("the file", || captured().pop());
    let [input, output] = ["endpointInput", "endpointOutput"].map(|it| &line["captureData"][it]);
    assert_eq!(
        json!([input["data"], input["encoding"], output["data"]]),
        json!(["1,2", "CSV", "3"])
    );

    let found =
        ask("run --data seen=s3://cohort/capture/sum grep -rc endpointInput $CLUSTER_DATA_SEEN");
    assert!(found.expect_code(0).stdout.contains(".jsonl:1"));

    let grid = "--replicas 1 --threads 1 --batch-max 1 --duration 200ms";
    let found = ask(&format!("--json recommend sum --rate 0.1 --p99 30s {grid} --plot a.svg"));
    let found = found.expect_code(0).last_json();
    assert_eq!(found["command"], "cluster deploy sum:1 --replicas 1 --threads 1 --batch-max 1");
    assert_eq!(found["tests"][0]["measured"]["requests"], 1);
    assert!(fs::read_to_string(folder.join("a.svg")).expect("a chart").contains("processor cores"));
    let refused = ask(&format!("recommend sum --input bad.csv {grid}")).expect_code(7).stderr;
    assert!(refused.contains("the model answers a request with"), "{refused}");
    assert_eq!(captured().len(), 1);

    // With a file in the place of the folder, callers still get answers.
    fs::remove_dir_all(&capture).expect("removed");
    fs::write(&capture, "").expect("written");
    assert_eq!(ask("predict sum --input good.csv").stdout.trim(), "3");
    ask("stop sum --endpoint").expect_code(0);
    eventually("the count of lost requests", || {
        let lost = ask("metrics sum --endpoint --metric capture:lost --csv").stdout;
        lost.contains(",1.0,").then_some(())
    });
    assert!(ask("logs sum").stdout.contains("cannot write captured requests"));
}
