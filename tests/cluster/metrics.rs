//! Tests `cluster metrics` and the Prometheus `/metrics` endpoint. `points.rs` tests how data
//! points are collected.

use std::fs;

use serde_json::json;

use crate::common::{
    cluster_up, eventually, free_ports, invoke_cli, invoke_cli_json, new_scratch_dir,
    send_http_request, spawn_cli,
};

/// Fails after step 4. The second attempt (generation 2) resumes at step 3.
const FAIL_ONCE_SCRIPT: &str = r#"
if [ "$COHORT_GENERATION" = 1 ]; then steps="1 2 3 4"; else steps="3 4 5"; fi
for step in $steps; do echo "{\"step\": $step, \"loss\": $COHORT_GENERATION.$step}"; done >> "$CLUSTER_METRICS_FILE"
[ "$COHORT_GENERATION" = 2 ] && echo '{"step": 5, "=1+<b>": NaN}' >> "$CLUSTER_METRICS_FILE"
"#;

#[test]
fn a_curve_omits_rolled_back_points_and_reports_gaps() {
    let folder = new_scratch_dir();
    let dir = folder.join("cluster");
    let cluster_process = cluster_up(&dir, &[]);
    let run_args =
        ["run", "--name", "fit", "--retries", "1", "--shared-folder", "sh", "-c", FAIL_ONCE_SCRIPT];
    invoke_cli(&dir, &run_args).expect_code(0);
    let run_metrics = |args: &str| {
        invoke_cli(&dir, &["metrics"].into_iter().chain(args.split(' ')).collect::<Vec<_>>())
    };

    let report = run_metrics("fit --json -m loss -m =* --points all").expect_code(0).last_json();
    assert_eq!(report["gaps"], json!([]));
    assert_eq!(report["curves"][0]["values"], json!(["NaN"]));
    assert_eq!(report["curves"][1]["values"], json!([1.1, 1.2, 2.3, 2.4, 2.5]));

    let csv = run_metrics("fit --csv -m loss -m =* --steps 4..").expect_code(0).stdout;
    let drop_time_column = |line: &str| {
        let cells: Vec<_> = line.split(',').collect();
        [&cells[..6], &cells[7..]].concat().join(",")
    };
    let expected = [
        "run,variant,metric,rank,generation,step,value,replaced",
        "fit,,'=1+<b>,0,2,5,NaN,false",
        "fit,,loss,0,1,4,1.4,true",
        "fit,,loss,0,2,4,2.4,false",
        "fit,,loss,0,2,5,2.5,false",
    ];
    assert_eq!(csv.lines().map(drop_time_column).collect::<Vec<_>>(), expected);

    let plot_output = run_metrics("fit --plot").expect_code(0);
    assert!(
        plot_output.stdout.contains("fit: 2.5000") && plot_output.stdout.contains("× NaN"),
        "{plot_output:?}"
    );
    assert!(plot_output.stderr.contains("only --csv has the earlier 2 points"), "{plot_output:?}");
    let png = folder.join("a.png");
    run_metrics(&format!("fit --log --plot {}", png.display())).expect_code(0);
    assert!(fs::read(png).expect("a file").starts_with(b"\x89PNG"));

    for (args, code, expected_message) in [
        ("fat", 3, "did you mean `fit`?"),
        ("fit -m lost", 3, "did you mean `loss`?"),
        ("fit --rank 7", 3, "rank 7 has none"),
        ("fit --plot a.pdf", 2, "ends with .svg or .png"),
        ("fit --since 1m --until 1h", 2, "the start time is after the end time"),
    ] {
        let error_output = run_metrics(args).expect_code(code);
        assert!(error_output.stderr.contains(expected_message), "{error_output:?}");
    }

    // Processes that exit before reporting their first point leave no gap.
    let quick_script = "[ $COHORT_GENERATION = 2 ] && echo loss $RANK";
    let run_args =
        "run --name quick --ranks 2 --retries 1 --shared-folder --metric loss=loss.0 sh -c";
    invoke_cli(&dir, &run_args.split(' ').chain([quick_script]).collect::<Vec<_>>()).expect_code(0);
    assert_eq!(run_metrics("quick --json").expect_code(0).last_json()["gaps"], json!([]));
    let stderr = run_metrics("quick").expect_code(0).stderr;
    assert!(
        stderr.contains("`loss` has no capture group") && !stderr.contains("release"),
        "{stderr}"
    );

    cluster_process.stop();
    fs::remove_dir_all(dir.join("store/jobs/fit/metrics/g1")).expect("removed");
    let table = run_metrics("fit -m loss").expect_code(0);
    let row = table.stdout.lines().nth(1).unwrap_or_default().split_whitespace();
    assert_eq!(row.collect::<Vec<_>>(), ["loss", "0", "2.5000", "5", "2.3000", "2.5000", "3"]);
    assert!(table.stderr.contains("points may be missing in generation 1"), "{table:?}");
}

#[test]
fn coordinators_and_workers_serve_prometheus_metrics() {
    let folder = new_scratch_dir();
    let dir = folder.join("cluster");
    let config = folder.join("cluster.toml");
    let worker_address = format!("127.0.0.1:{}", free_ports(1)[0]);
    fs::write(&config, format!("worker.metrics_listen = \"{worker_address}\"")).expect("written");
    let config = config.to_str().expect("UTF-8");

    let mut cluster_process =
        spawn_cli(&dir, &["up", "--port=0", "--workers=2", "--slots=1", "--config", config]);
    let url = cluster_process.wait_for("up", |event| event["event"] == "up")["http"].clone();
    let coordinator_address = url.as_str().expect("a URL").trim_start_matches("http://");
    invoke_cli_json(&dir, &["run", "--detach", "--shared-folder", "--ranks=3", "true"])
        .expect_code(0);

    let expected = [
        "cohort_raft_is_leader 1",
        "cohort_workers{state=\"attached\"} 2",
        "cohort_slots_free 2",
        "cohort_workloads{kind=\"command\",state=\"queued\"} 1",
        "cohort_queue_length 1",
        "cohort_worker_connected{worker=\"w2\"} 1",
        "cohort_http_responses_total{status=\"200\"} ",
    ];
    eventually("the numbers of the cluster", || {
        let (_, page) = send_http_request(coordinator_address, "GET /metrics", "", b"");
        expected.iter().all(|line| page.contains(line)).then_some(())
    });

    // This page covers only the first worker. The second worker serves its metrics on the next
    // port.
    let (_, page) = send_http_request(&worker_address, "GET /metrics", "", b"");
    assert_eq!(page.matches("cohort_worker_slots{").count(), 1, "{page}");
    cluster_process.stop();
}
