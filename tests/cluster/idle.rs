//! An idle endpoint leaves the store alone, but its requests and metrics do not wait. `benches/store_requests.py` counts the requests.

use std::path::Path;

use serde_json::Value;

use crate::common::{ask_json, eventually, free_ports, http, roles, scratch, wait_for_workers};
use crate::serverless::DOUBLES;

/// The number of points that a metric of the endpoint has.
fn points(client: &Path, metric: &str) -> usize {
    let run = ask_json(client, &["metrics", "web", "--endpoint", "--points", "all"]);
    let run = run.expect_code(0).last_json();
    assert_eq!(run["gaps"], serde_json::json!([]));
    let curves = run["curves"].as_array().expect("curves").iter();
    let own = curves.filter(|curve| curve["metric"] == metric);
    own.map(|curve| curve["values"].as_array().map_or(0, Vec::len)).sum()
}

#[test]
fn an_idle_asynchronous_endpoint_sends_no_request_to_the_store() {
    let Some(python) = crate::sagemaker::python("COHORT_MOTO_SERVER") else { return };
    let mut count = std::process::Command::new(python);
    count.arg("-B").arg(crate::common::repository("benches/store_requests.py"));
    count.arg(crate::common::cluster().get_program()).args(["15", "3", "--idle"]);
    crate::common::run(&mut count).expect_code(0);
}

#[test]
fn an_idle_queue_hears_of_requests_at_any_coordinator_and_has_its_metrics() {
    let folder = &*scratch();
    roles::make_certificates(folder);
    let ports = free_ports(6);
    let (ports, fronts) = ports.split_at(3);
    let start = |node: usize| {
        let http = format!("[http]\nlisten = \"127.0.0.1:{}\"\n", fronts[node - 1]);
        let (name, at) = (format!("c{node}"), ("127.0.0.1", ports));
        roles::start_coordinator(&roles::write_config(folder, &name, node, at, &http))
    };
    let mut coordinators = [1, 2, 3].map(start);
    let client = folder.join("c1.toml");
    let leader = eventually("a leader", || {
        let status = ask_json(&client, &["status"]);
        (status.code == 0).then(|| status.last_json()["leader"].as_u64())?
    }) as usize;
    let _worker = roles::start_worker(folder, "w1", 2, ports);
    wait_for_workers(&client, 1);
    ask_json(&client, &["run", "--name", "web", "--", "sh", "-c", DOUBLES]).expect_code(0);
    ask_json(&client, &["deploy", "web", "--async"]).expect_code(0);

    // The worker has stopped to upload these by then.
    eventually("the points of an idle replica", || (points(&client, "requests") > 5).then_some(()));

    let doubles = |front: u16| {
        let (address, path) = (format!("127.0.0.1:{front}"), "/endpoints/web/async-invocations");
        let (status, text) = http(&address, &format!("POST {path}"), "", b"21");
        assert_eq!(status, 202, "{text}");
        let accepted: Value = serde_json::from_str(&text).expect("JSON");
        let request = format!("GET {path}/{}", accepted["id"].as_str().expect("an id"));
        let result = || Some(http(&address, &request, "", b"")).filter(|it| it.0 != 202);
        assert_eq!(eventually("the output", result), (200, "42".to_owned()));
    };
    fronts.iter().copied().for_each(doubles);

    // The leader holds the last of these in its memory.
    let zeros = points(&client, "backlog:size") + 3;
    eventually("the points of its queue", || {
        (points(&client, "backlog:size") >= zeros).then_some(())
    });
    coordinators[leader - 1].kill();
    let asks = || (ask_json(&client, &["metrics", "web", "--endpoint"]).code == 0).then_some(());
    eventually("a new leader", asks);
    assert!(points(&client, "backlog:size") >= zeros, "the new leader lacks points");
    doubles(fronts[leader % 3]);
    doubles(fronts[(leader + 1) % 3]);
}
