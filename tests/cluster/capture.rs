//! Tests that an endpoint captures its requests and that `cluster recommend` replays them.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::{
    build_cli_command, cluster_up_with_slots, eventually, json_lines, new_scratch_dir, run,
};

const HANDLER: &str = r#"
def model_fn(folder): pass
def transform_fn(model, body, kind, accept): return str(sum(map(int, body.split(",")))), "text/csv"
"#;

/// Reads the JSON lines of all files under a folder.
fn read_records(folder: &Path) -> Vec<Value> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    let read_entry = |path: std::path::PathBuf| match fs::read_to_string(&path) {
        Ok(text) => json_lines(&text),
        Err(_) => read_records(&path),
    };
    entries.flat_map(read_entry).collect()
}

#[test]
fn requests_are_captured_or_counted_as_lost_and_replayed_by_recommend() {
    let folder = &*new_scratch_dir();
    let _cluster = cluster_up_with_slots(&folder.join("c"), 3, &[]);
    let run_cli = |args: &str| {
        run(build_cli_command(Path::new("c"), &args.split(' ').collect::<Vec<_>>())
            .current_dir(folder))
    };
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("written");
    write("inference.py", HANDLER);
    write("save.sh", "cp inference.py $CLUSTER_MODEL_DIR");
    write("good.csv", "1,2");
    write("bad.csv", "x");

    run_cli("run --name sum sh save.sh").expect_code(0);
    assert!(run_cli("recommend sum").stderr.contains("there is no request for `sum:1`"));
    assert!(run_cli("deploy sum --capture 5 --capture-to /tmp").stderr.contains("expected s3://"));

    // The second `deploy` replaces the replica, which flushes its captured requests as it stops.
    // The request with which the new replica tests itself is not captured.
    run_cli("deploy sum --capture 100").expect_code(0);
    assert_ne!(run_cli("predict sum --input bad.csv").stderr, "");
    assert_eq!(run_cli("predict sum --input good.csv").stdout.trim(), "3");
    run_cli("deploy sum --threads 1").expect_code(0);

    let capture_dir = folder.join("c/store/buckets/cohort/capture");
    let captured_records = || read_records(&capture_dir.join("sum/AllTraffic"));
    let record = eventually("the file", || captured_records().pop());
    let [input, output] = ["endpointInput", "endpointOutput"].map(|it| &record["captureData"][it]);
    assert_eq!(
        json!([input["data"], input["encoding"], output["data"]]),
        json!(["1,2", "CSV", "3"])
    );

    let grep_output = run_cli(
        "run --data seen=s3://cohort/capture/sum grep -rc endpointInput $CLUSTER_DATA_SEEN",
    );
    assert!(grep_output.expect_code(0).stdout.contains(".jsonl:1"));

    let benchmark_flags = "--replicas 1 --threads 1 --batch-max 1 --duration 200ms";
    let recommendation = run_cli(&format!(
        "--json recommend sum --rate 0.1 --p99 30s {benchmark_flags} --plot a.svg"
    ));
    let recommendation = recommendation.expect_code(0).last_json();
    assert_eq!(
        recommendation["command"],
        "cluster deploy sum:1 --replicas 1 --threads 1 --batch-max 1"
    );
    assert_eq!(recommendation["tests"][0]["measured"]["requests"], 1);
    assert!(fs::read_to_string(folder.join("a.svg")).expect("a chart").contains("CPU cores"));

    let rejection =
        run_cli(&format!("recommend sum --input bad.csv {benchmark_flags}")).expect_code(7).stderr;
    assert!(rejection.contains("the model responded to a request with"), "{rejection}");
    assert_eq!(captured_records().len(), 1);

    // Callers still get responses when a file blocks the capture folder.
    fs::remove_dir_all(&capture_dir).expect("removed");
    fs::write(&capture_dir, "").expect("written");
    assert_eq!(run_cli("predict sum --input good.csv").stdout.trim(), "3");
    run_cli("stop sum --endpoint").expect_code(0);
    eventually("the count of lost requests", || {
        let lost_metric = run_cli("metrics sum --endpoint --metric capture:lost --csv").stdout;
        lost_metric.contains(",1.0,").then_some(())
    });
    assert!(run_cli("logs sum").stdout.contains("cannot write captured requests"));
}
