//! The sources of the points of metrics, and what remains of them when a worker is killed.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::{
    self, ask, ask_json, eventually, roles, scratch, small_job, status, up, wait_for_workers,
};

/// What tensorboardX writes for `add_scalar("accuracy", 0.5, 1)` and `add_scalar("accuracy", inf, 2)`.
const EVENTS: &str = "1800000000000000a37f4b22097e682ea7dbcbda411a0d627261696e2e4576656e743a321d744c78\
    1e00000000000000d9dc123209f9792ea7dbcbda4110012a110a0f0a086163637572616379150000003f1b7cd52d\
    1e00000000000000d9dc1232092c4b2fa7dbcbda4110022a110a0f0a086163637572616379150000807f8247b07d";

/// Its first generation waits to be killed, and the second one exceeds a limit.
const PROGRAM: &str = r#"
[ $COHORT_GENERATION = 1 ] || { seq 1500 | sed 's/.*/{"m&": 1}/' > $CLUSTER_METRICS_FILE; exit; }
printf '{"step": 1, "loss": %s}\n{"step": 2, "loss": NaN}\n' $RANK > $CLUSTER_METRICS_FILE
echo "rate: 0.25"
mkdir -p $CLUSTER_TENSORBOARD_DIR/validation
cp $0 $CLUSTER_TENSORBOARD_DIR/validation/events.out.tfevents.$(date +%s).host$RANK
exec sleep 1000
"#;

fn metrics(at: &Path, words: &[&str]) -> Value {
    let found = ask_json(at, &[&["metrics", "--points", "all"], words].concat());
    if found.code == 0 { found.last_json() } else { Value::Null }
}

fn curve<'a>(run: &'a Value, name: &str, rank: u32) -> &'a Value {
    let mut curves = run["curves"].as_array().into_iter().flatten();
    curves.find(|it| it["metric"] == name && it["rank"] == rank).unwrap_or(&Value::Null)
}

#[test]
fn the_curves_of_a_killed_worker_remain_and_their_gap_is_stated() {
    let folder = &*scratch();
    roles::make_certificates(folder);
    let ports = common::free_ports(1);
    let at = &roles::write_config(folder, "c1", 1, ("127.0.0.1", &ports), "");
    let _coordinator = roles::start_coordinator(at);
    let mut worker = roles::start_worker(folder, "w1", 2, &ports);
    wait_for_workers(at, 1);
    let events = folder.join("events");
    let byte = |at| u8::from_str_radix(&EVENTS[at..at + 2], 16).expect("hexadecimal");
    fs::write(&events, Vec::from_iter((0..EVENTS.len()).step_by(2).map(byte))).expect("written");
    let run = "run --detach --shared-folder --name fit --ranks 2 --retries 1 --metric";
    let program = ["rate=rate: (.*)", "--", "sh", "-c", PROGRAM, events.to_str().expect("UTF-8")];
    ask(at, &run.split(' ').chain(program).collect::<Vec<_>>()).expect_code(0);
    let names = ["loss", "rate", "validation/accuracy", "system:memory_bytes"];
    let running = eventually("the points of both ranks are stored", || {
        let run = metrics(at, &["fit"]);
        let has = |rank| names.iter().all(|name| !curve(&run, name, rank).is_null());
        (has(0) && has(1)).then_some(run)
    });
    assert_eq!(running["gaps"], json!([]));

    worker.kill();
    let _worker = roles::start_worker(folder, "w1", 2, &ports);
    eventually("it ends", || (status(at, "fit")["phase"] == "succeeded").then_some(()));
    let run = metrics(at, &["fit"]);
    for rank in [0, 1] {
        assert_eq!(curve(&run, "loss", rank)["values"], json!([f64::from(rank), "NaN"]));
        assert_eq!(curve(&run, "rate", rank)["values"], json!([0.25]));
        assert_eq!(curve(&run, "validation/accuracy", rank)["values"], json!([0.5, "inf"]));
        assert!(curve(&run, "m1000", rank).is_object() && curve(&run, "m1001", rank).is_null());
        let gaps = run["gaps"].as_array().into_iter().flatten().filter(|gap| gap["rank"] == rank);
        let gaps: Vec<_> = gaps.map(|gap| json!([gap["generation"], gap["points"]])).collect();
        assert_eq!(gaps.len(), 2, "{gaps:?}");
        assert!(gaps.contains(&json!([1, null])) && gaps.contains(&json!([2, 500])), "{gaps:?}");
    }
    for words in [&["job", "fit"][..], &["logs", "fit", "--rank", "1"]] {
        let text = ask(at, words).expect_code(0).stdout;
        assert_eq!(text.matches("can have 1000 names of metrics").count(), 1, "{text}");
    }
    let stored = folder.join("store/jobs/fit/metrics/g2/r1");
    let segments = || fs::read_dir(&stored).map_or(0, Iterator::count);
    assert_eq!(segments(), 1, "they are merged");
    ask(at, &["delete", "fit"]).expect_code(0);
    eventually("its points are deleted", || (segments() == 0).then_some(()));
}

#[test]
fn every_step_of_a_job_and_the_requests_of_its_endpoint_are_stored() {
    let folder = &*scratch();
    let at = &folder.join("c");
    let up = up(at, &[]);
    common::submit(&small_job(folder, ""), at, &["stop.max_steps=6"]).finish().expect_code(0);
    let run = metrics(at, &["small"]);
    assert_eq!(run["gaps"], json!([]));
    for name in ["train:loss", "train:accuracy", "train:learning_rate", "train:gradient_norm"] {
        assert_eq!(curve(&run, name, 0)["steps"], json!([1, 2, 3, 4, 5, 6]), "{name}");
    }
    let last = &status(at, "small")["model"]["metrics"]["train:loss"];
    assert_eq!(&curve(&run, "train:loss", 0)["last"], last);

    let served = ask_json(at, &["deploy", "small"]).expect_code(0).last_json();
    // The job, which has ended, and not its endpoint.
    ask_json(at, &["follow", "small"]).expect_code(0);
    let url = served["url"].as_str().expect("an address").trim_start_matches("http://");
    let (address, _) = url.split_once('/').expect("a path");
    let (request, kind) =
        ("POST /endpoints/small/invocations", "Content-Type: application/json\r\n");
    for (body, code) in [(r#"{"prompt": "a", "max_tokens": 1}"#, 200), ("{", 400)] {
        assert_eq!(common::http(address, request, kind, body.as_bytes()).0, code);
    }
    ask(at, &["stop", "--endpoint", "small"]).expect_code(0);
    let run = eventually("the last requests are stored", || {
        let run = metrics(at, &["small", "--endpoint"]);
        (sum(&run, "requests") == 2.0).then_some(run)
    });
    assert_eq!((sum(&run, "errors:4xx"), sum(&run, "errors:5xx")), (1.0, 0.0));
    assert!(sum(&run, "latency:p99") > 0.0);
    up.stop();
}

fn sum(run: &Value, name: &str) -> f64 {
    let values = curve(run, name, 0)["values"].as_array().into_iter().flatten();
    values.filter_map(Value::as_f64).sum()
}
