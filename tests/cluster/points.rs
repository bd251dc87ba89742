//! Tests each source of metric data points, and which points survive when a worker is killed.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::{
    self, cluster_up, eventually, fetch_job_status, invoke_cli, invoke_cli_json, new_scratch_dir,
    roles, wait_for_workers, write_small_job,
};

/// The event file that tensorboardX writes for `add_scalar("accuracy", 0.5, 1)` and
/// `add_scalar("accuracy", inf, 2)`.
const TENSORBOARD_EVENTS_HEX: &str = "1800000000000000a37f4b22097e682ea7dbcbda411a0d627261696e2e4576656e743a321d744c78\
    1e00000000000000d9dc123209f9792ea7dbcbda4110012a110a0f0a086163637572616379150000003f1b7cd52d\
    1e00000000000000d9dc1232092c4b2fa7dbcbda4110022a110a0f0a086163637572616379150000807f8247b07d";

/// The first attempt (generation 1) waits to be killed. The second exceeds the limit on metric
/// names.
const METRICS_SCRIPT: &str = r#"
[ $COHORT_GENERATION = 1 ] || { seq 1500 | sed 's/.*/{"m&": 1}/' > $CLUSTER_METRICS_FILE; exit; }
printf '{"step": 1, "loss": %s}\n{"step": 2, "loss": NaN}\n' $RANK > $CLUSTER_METRICS_FILE
echo "rate: 0.25"
mkdir -p $CLUSTER_TENSORBOARD_DIR/validation
cp $0 $CLUSTER_TENSORBOARD_DIR/validation/events.out.tfevents.$(date +%s).host$RANK
exec sleep 1000
"#;

fn fetch_metrics(cluster_path: &Path, args: &[&str]) -> Value {
    let output = invoke_cli_json(cluster_path, &[&["metrics", "--points", "all"], args].concat());
    if output.code == 0 { output.last_json() } else { Value::Null }
}

fn find_curve<'a>(report: &'a Value, name: &str, rank: u32) -> &'a Value {
    let mut curves = report["curves"].as_array().into_iter().flatten();
    curves.find(|it| it["metric"] == name && it["rank"] == rank).unwrap_or(&Value::Null)
}

#[test]
fn metrics_survive_a_killed_worker_and_the_gap_is_reported() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = common::free_ports(1);
    let cluster_path = &roles::write_config(folder, "c1", 1, ("127.0.0.1", &ports), "");
    let _coordinator = roles::start_coordinator(cluster_path);
    let mut worker = roles::start_worker(folder, "w1", 2, &ports);
    wait_for_workers(cluster_path, 1);

    let events_file = folder.join("events");
    let decode_byte = |offset| {
        u8::from_str_radix(&TENSORBOARD_EVENTS_HEX[offset..offset + 2], 16).expect("hexadecimal")
    };
    fs::write(
        &events_file,
        Vec::from_iter((0..TENSORBOARD_EVENTS_HEX.len()).step_by(2).map(decode_byte)),
    )
    .expect("written");
    let run_args = "run --detach --shared-folder --name fit --ranks 2 --retries 1 --metric";
    let script_args =
        ["rate=rate: (.*)", "--", "sh", "-c", METRICS_SCRIPT, events_file.to_str().expect("UTF-8")];
    invoke_cli(cluster_path, &run_args.split(' ').chain(script_args).collect::<Vec<_>>())
        .expect_code(0);

    let names = ["loss", "rate", "validation/accuracy", "system:memory_bytes"];
    let live_report = eventually("the points of both ranks are stored", || {
        let report = fetch_metrics(cluster_path, &["fit"]);
        let has_all_curves =
            |rank| names.iter().all(|name| !find_curve(&report, name, rank).is_null());
        (has_all_curves(0) && has_all_curves(1)).then_some(report)
    });
    assert_eq!(live_report["gaps"], json!([]));

    worker.kill();
    let _worker = roles::start_worker(folder, "w1", 2, &ports);
    eventually("it ends", || {
        (fetch_job_status(cluster_path, "fit")["phase"] == "succeeded").then_some(())
    });
    let report = fetch_metrics(cluster_path, &["fit"]);
    for rank in [0, 1] {
        assert_eq!(find_curve(&report, "loss", rank)["values"], json!([f64::from(rank), "NaN"]));
        assert_eq!(find_curve(&report, "rate", rank)["values"], json!([0.25]));
        assert_eq!(find_curve(&report, "validation/accuracy", rank)["values"], json!([0.5, "inf"]));
        assert!(
            find_curve(&report, "m1000", rank).is_object()
                && find_curve(&report, "m1001", rank).is_null()
        );
        let gaps =
            report["gaps"].as_array().into_iter().flatten().filter(|gap| gap["rank"] == rank);
        let gaps: Vec<_> = gaps.map(|gap| json!([gap["generation"], gap["points"]])).collect();
        assert_eq!(gaps.len(), 2, "{gaps:?}");
        // The kill lost an unknown number of points. The second attempt exceeded the limit by 500
        // names.
        assert!(gaps.contains(&json!([1, null])) && gaps.contains(&json!([2, 500])), "{gaps:?}");
    }

    for args in [&["job", "fit"][..], &["logs", "fit", "--rank", "1"]] {
        let text = invoke_cli(cluster_path, args).expect_code(0).stdout;
        assert_eq!(text.matches("can have at most 1000 metric names").count(), 1, "{text}");
    }

    let segments_dir = folder.join("store/jobs/fit/metrics/g2/r1");
    let count_segments = || fs::read_dir(&segments_dir).map_or(0, Iterator::count);
    assert_eq!(count_segments(), 1, "they are merged");
    invoke_cli(cluster_path, &["delete", "fit"]).expect_code(0);
    eventually("its points are deleted", || (count_segments() == 0).then_some(()));
}

#[test]
fn every_step_of_a_job_and_the_requests_of_its_endpoint_are_stored() {
    let folder = &*new_scratch_dir();
    let cluster_path = &folder.join("c");
    let cluster_process = cluster_up(cluster_path, &[]);
    common::submit(&write_small_job(folder, ""), cluster_path, &["stop.max_steps=6"])
        .finish()
        .expect_code(0);

    let report = fetch_metrics(cluster_path, &["small"]);
    assert_eq!(report["gaps"], json!([]));
    for name in ["train:loss", "train:accuracy", "train:learning_rate", "train:gradient_norm"] {
        assert_eq!(find_curve(&report, name, 0)["steps"], json!([1, 2, 3, 4, 5, 6]), "{name}");
    }
    let final_loss = &fetch_job_status(cluster_path, "small")["model"]["metrics"]["train:loss"];
    assert_eq!(&find_curve(&report, "train:loss", 0)["last"], final_loss);

    let endpoint = invoke_cli_json(cluster_path, &["deploy", "small"]).expect_code(0).last_json();
    // `follow` must pick the finished job, not the endpoint with the same name.
    invoke_cli_json(cluster_path, &["follow", "small"]).expect_code(0);

    let url = endpoint["url"].as_str().expect("an address").trim_start_matches("http://");
    let (address, _) = url.split_once('/').expect("a path");
    let request = "POST /endpoints/small/invocations";
    let content_type_header = "Content-Type: application/json\r\n";
    for (body, code) in [(r#"{"prompt": "a", "max_tokens": 1}"#, 200), ("{", 400)] {
        assert_eq!(
            common::send_http_request(address, request, content_type_header, body.as_bytes()).0,
            code
        );
    }

    invoke_cli(cluster_path, &["stop", "--endpoint", "small"]).expect_code(0);
    let report = eventually("the last requests are stored", || {
        let report = fetch_metrics(cluster_path, &["small", "--endpoint"]);
        (sum_values(&report, "requests") == 2.0).then_some(report)
    });
    assert_eq!((sum_values(&report, "errors:4xx"), sum_values(&report, "errors:5xx")), (1.0, 0.0));
    assert!(sum_values(&report, "latency:p99") > 0.0);
    cluster_process.stop();
}

fn sum_values(report: &Value, name: &str) -> f64 {
    let values = find_curve(report, name, 0)["values"].as_array().into_iter().flatten();
    values.filter_map(Value::as_f64).sum()
}
