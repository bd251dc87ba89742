//! Serverless endpoints on three coordinators. No request is lost while replicas come and go, or when the leader dies.

use std::fs;
use std::time::Duration;

use crate::common::{ask_json, eventually, free_ports, http, roles, scratch, wait_for_workers};

/// Leaves a model that doubles numbers. With any other body, it waits while that file exists.
pub const DOUBLES: &str = r#"cat > $CLUSTER_MODEL_DIR/inference.py <<END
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
    let ask = |line: &str| ask_json(&client, &line.split(' ').collect::<Vec<_>>());
    let leader = eventually("a leader", || {
        let status = ask("status");
        (status.code == 0).then(|| status.last_json()["leader"].as_u64())?
    }) as usize;
    let _worker = roles::start_worker(folder, "w1", 2, ports);
    wait_for_workers(&client, 1);
    ask_json(&client, &["run", "--name", "web", "--", "sh", "-c", DOUBLES]).expect_code(0);
    ask("deploy web --serverless --idle 1s --max-concurrency 1 --memory 256MiB").expect_code(0);

    let follower = format!("127.0.0.1:{}", fronts[leader % 3]);
    let post = |body: &str| http(&follower, "POST /endpoints/web/invocations", "", body.as_bytes());
    // Pings neither keep it awake nor wake it.
    let ping = || http(&follower, "GET /endpoints/web/ping", "", b"");
    let is_idle = || ping() == (200, r#"{"replicas":0,"status":"ok"}"#.to_owned());
    let generation = || {
        // A ping is much cheaper than a command.
        let status =
            is_idle().then(|| ask("endpoints"))?.expect_code(0).last_json()["status"].clone();
        (status["gang"] == serde_json::json!([])).then(|| status["generation"].clone())
    };
    assert_eq!(eventually("no replica", generation), 1);

    let gate = folder.join("gate");
    fs::write(&gate, "").expect("written");
    std::thread::scope(|scope| {
        let slow = scope.spawn(|| post(gate.to_str().expect("UTF-8")));
        eventually("the slow request", || gate.with_extension("seen").exists().then_some(()));
        let (status, text) = post("1");
        // A request that runs for longer than the idle time keeps its replica.
        std::thread::sleep(Duration::from_millis(1_500));
        let replicas = ask("scale web").last_json()["replicas"].clone();
        fs::remove_file(&gate).expect("removed");
        assert!(status == 429 && text.contains("limit of 1 request at a time"), "{status} {text}");
        assert_eq!((slow.join().expect("it ends"), replicas), ((200, "0".into()), 1.into()));
    });

    // This request arrives while the replica stops, and the next one while there is no leader.
    eventually("the replica stops", || is_idle().then_some(()));
    assert_eq!(post("2"), (200, "4".into()));
    eventually("no replica", generation);
    let usage = ask("scale web").last_json()["usage"].clone();
    assert_eq!(usage["requests"], 2, "{usage}");
    assert!(usage["replica_seconds_per_request"].as_f64() > Some(0.0), "{usage}");
    coordinators[leader - 1].kill();
    assert_eq!(post("3"), (200, "6".into()));
    let logs = ask("logs web").expect_code(0).stdout;
    assert!(logs.matches("serving `web`").count() >= 3, "{logs}");
}
