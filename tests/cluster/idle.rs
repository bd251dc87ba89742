//! Tests that an idle endpoint makes no store requests, yet handles invocations and reports metrics
//! without delay. `benches/speed/store_requests.py` counts the store requests.

use std::path::Path;

use serde_json::Value;

use crate::common::{
    eventually, free_ports, invoke_cli_json, new_scratch_dir, roles, send_http_request,
    wait_for_workers,
};
use crate::serverless::DOUBLING_MODEL_SCRIPT;

/// Returns the number of data points in one of the endpoint's metrics.
fn count_points(client_config: &Path, metric: &str) -> usize {
    let run = invoke_cli_json(client_config, &["metrics", "web", "--endpoint", "--points", "all"]);
    let run = run.expect_code(0).last_json();
    assert_eq!(run["gaps"], serde_json::json!([]));
    let curves = run["curves"].as_array().expect("curves").iter();
    let matching_curves = curves.filter(|curve| curve["metric"] == metric);
    matching_curves.map(|curve| curve["values"].as_array().map_or(0, Vec::len)).sum()
}

#[test]
fn an_idle_asynchronous_endpoint_sends_no_request_to_the_store() {
    let Some(python) = crate::sagemaker::find_python("COHORT_MOTO_SERVER") else { return };
    let mut benchmark = std::process::Command::new(python);
    benchmark.arg("-B").arg(crate::common::repo_path("benches/speed/store_requests.py"));
    benchmark.arg(crate::common::cluster_binary().get_program()).args(["15", "3", "--idle"]);
    crate::common::run(&mut benchmark).expect_code(0);
}

#[test]
fn an_idle_queue_accepts_requests_at_any_coordinator_and_keeps_reporting_metrics() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = free_ports(6);
    let (ports, http_ports) = ports.split_at(3);
    let start_node = |node: usize| {
        let http_config = format!("[http]\nlisten = \"127.0.0.1:{}\"\n", http_ports[node - 1]);
        let name = format!("c{node}");
        let members = ("127.0.0.1", ports);
        roles::start_coordinator(&roles::write_config(folder, &name, node, members, &http_config))
    };
    let mut coordinators = [1, 2, 3].map(start_node);

    let client_config = folder.join("c1.toml");
    let leader = eventually("a leader", || {
        let status = invoke_cli_json(&client_config, &["status"]);
        (status.code == 0).then(|| status.last_json()["leader"].as_u64())?
    }) as usize;

    let _worker = roles::start_worker(folder, "w1", 2, ports);
    wait_for_workers(&client_config, 1);
    invoke_cli_json(
        &client_config,
        &["run", "--name", "web", "--", "sh", "-c", DOUBLING_MODEL_SCRIPT],
    )
    .expect_code(0);
    invoke_cli_json(&client_config, &["deploy", "web", "--async"]).expect_code(0);

    // Wait for six points. By then, the worker has stopped uploading the idle replica's metrics to
    // the store.
    eventually("the points of an idle replica", || {
        (count_points(&client_config, "requests") > 5).then_some(())
    });

    let assert_request_served = |http_port: u16| {
        let address = format!("127.0.0.1:{http_port}");
        let path = "/endpoints/web/async-invocations";
        let (status, text) = send_http_request(&address, &format!("POST {path}"), "", b"21");
        assert_eq!(status, 202, "{text}");
        let receipt: Value = serde_json::from_str(&text).expect("JSON");
        let request = format!("GET {path}/{}", receipt["id"].as_str().expect("an id"));
        let poll_result =
            || Some(send_http_request(&address, &request, "", b"")).filter(|it| it.0 != 202);
        assert_eq!(eventually("the output", poll_result), (200, "42".to_owned()));
    };
    http_ports.iter().copied().for_each(assert_request_served);

    // The latest backlog points are held in the leader's memory, and must survive a failover.
    let expected_points = count_points(&client_config, "backlog:size") + 3;
    eventually("the points of its queue", || {
        (count_points(&client_config, "backlog:size") >= expected_points).then_some(())
    });

    coordinators[leader - 1].kill();
    let query_metrics = || {
        (invoke_cli_json(&client_config, &["metrics", "web", "--endpoint"]).code == 0).then_some(())
    };
    eventually("a new leader", query_metrics);
    assert!(
        count_points(&client_config, "backlog:size") >= expected_points,
        "the new leader lacks points"
    );
    // `leader` is one-based, so these are the two surviving coordinators.
    assert_request_served(http_ports[leader % 3]);
    assert_request_served(http_ports[(leader + 1) % 3]);
}
