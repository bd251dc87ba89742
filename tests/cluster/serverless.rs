//! Tests serverless endpoints on three coordinators. No request may be lost while replicas start
//! and stop, or when the leader dies.

use std::fs;
use std::time::Duration;

use crate::common::{
    eventually, free_ports, invoke_cli_json, new_scratch_dir, roles, send_http_request,
    wait_for_workers,
};

/// A shell script that writes a model that doubles numbers. The model treats a non-numeric body as
/// a path, and blocks while that file exists.
pub const DOUBLING_MODEL_SCRIPT: &str = r#"cat > $CLUSTER_MODEL_DIR/inference.py <<END
import os, time
def model_fn(folder): return 2
def transform_fn(model, body, content_type, accept):
    body = body if isinstance(body, str) else bytes(body).decode()
    if not body.isdigit():
        open(body + ".seen", "w").close()
        while os.path.exists(body): time.sleep(0.02)
    return str(int(body) * model if body.isdigit() else 0), "text/plain"
END"#;

#[test]
fn a_request_to_any_coordinator_wakes_an_idle_endpoint() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let all_ports = free_ports(6);
    let (ports, http_ports) = all_ports.split_at(3);
    let start_node = |node: usize| {
        let http_config = format!("[http]\nlisten = \"127.0.0.1:{}\"\n", http_ports[node - 1]);
        let name = format!("c{node}");
        let listen_on = ("127.0.0.1", ports);
        roles::start_coordinator(&roles::write_config(folder, &name, node, listen_on, &http_config))
    };
    let mut coordinators = [1, 2, 3].map(start_node);

    let client_config = folder.join("c1.toml");
    let run_line =
        |line: &str| invoke_cli_json(&client_config, &line.split(' ').collect::<Vec<_>>());
    let leader = eventually("a leader", || {
        let status = run_line("status");
        (status.code == 0).then(|| status.last_json()["leader"].as_u64())?
    }) as usize;

    let _worker = roles::start_worker(folder, "w1", 2, ports);
    wait_for_workers(&client_config, 1);
    invoke_cli_json(
        &client_config,
        &["run", "--name", "web", "--", "sh", "-c", DOUBLING_MODEL_SCRIPT],
    )
    .expect_code(0);
    run_line("deploy web --serverless --idle 1s --max-concurrency 1 --memory 256MiB")
        .expect_code(0);

    // Node IDs start at 1, so this index selects the node after the leader.
    let follower_address = format!("127.0.0.1:{}", http_ports[leader % 3]);
    let post = |body: &str| {
        send_http_request(&follower_address, "POST /endpoints/web/invocations", "", body.as_bytes())
    };
    // Pings neither wake the endpoint nor count as activity.
    let ping = || send_http_request(&follower_address, "GET /endpoints/web/ping", "", b"");
    let is_idle = || ping() == (200, r#"{"replicas":0,"status":"ok"}"#.to_owned());
    let generation_if_idle = || {
        // Ping first, because that is much cheaper than running the CLI.
        let status =
            is_idle().then(|| run_line("endpoints"))?.expect_code(0).last_json()["status"].clone();
        // An empty `gang` means that no replica is assigned to a worker.
        (status["gang"] == serde_json::json!([])).then(|| status["generation"].clone())
    };
    assert_eq!(eventually("no replica", generation_if_idle), 1);

    let blocker_file = folder.join("gate");
    fs::write(&blocker_file, "").expect("written");
    std::thread::scope(|scope| {
        let slow_request = scope.spawn(|| post(blocker_file.to_str().expect("UTF-8")));
        eventually("the slow request", || {
            blocker_file.with_extension("seen").exists().then_some(())
        });
        let (status, body) = post("1");

        // A request that runs for longer than the idle time keeps its replica.
        std::thread::sleep(Duration::from_millis(1_500));
        let replicas = run_line("scale web").last_json()["replicas"].clone();
        fs::remove_file(&blocker_file).expect("removed");
        assert!(status == 429 && body.contains("limit of 1 request at a time"), "{status} {body}");
        assert_eq!(
            (slow_request.join().expect("it ends"), replicas),
            ((200, "0".into()), 1.into())
        );
    });

    // This request arrives while the replica stops, and the next one while there is no leader.
    eventually("the replica stops", || is_idle().then_some(()));
    assert_eq!(post("2"), (200, "4".into()));
    eventually("no replica", generation_if_idle);
    let usage = run_line("scale web").last_json()["usage"].clone();
    assert_eq!(usage["requests"], 2, "{usage}");
    assert!(usage["replica_seconds_per_request"].as_f64() > Some(0.0), "{usage}");

    coordinators[leader - 1].kill();
    assert_eq!(post("3"), (200, "6".into()));
    let logs = run_line("logs web").expect_code(0).stdout;
    assert!(logs.matches("serving `web`").count() >= 3, "{logs}");
}
