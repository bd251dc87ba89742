//! Tests spot interruption notices. A job moves to another host, or saves a checkpoint if no other
//! host exists. The notices come from a local mock of the AWS instance metadata service (IMDSv2).

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, SystemTime};

use crate::common::roles::{create_certificates, start_coordinator, start_worker, write_config};
use crate::common::{
    RunningProcess, eventually, fetch_job_status, free_ports, invoke_cli, new_scratch_dir,
    spawn_cli, submit, train_reference_digest, write_small_job,
};
use serde_json::Value;

/// A mock metadata server that reports a configurable spot instance action.
struct MockMetadataServer {
    endpoint: String,
    action: Arc<Mutex<Option<String>>>,
}

impl MockMetadataServer {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let endpoint = format!("http://{}", listener.local_addr().expect("an address"));
        let action = Arc::new(Mutex::new(None));

        let shared_action = action.clone();
        thread::spawn(move || {
            // Ignore errors, because a client may close its connection early.
            listener
                .incoming()
                .flatten()
                .for_each(|stream| drop(handle_request(stream, &shared_action)));
        });
        Self { endpoint, action }
    }

    /// Announces that the host will be terminated in `seconds`.
    fn announce_termination(&self, seconds: u64) {
        let deadline = SystemTime::now() + Duration::from_secs(seconds);
        let deadline = chrono::DateTime::<chrono::Utc>::from(deadline).format("%FT%TZ");
        let action = format!("{{\"action\": \"terminate\", \"time\": \"{deadline}\"}}");
        *self.action.lock().expect("no panic") = Some(action);
    }
}

fn handle_request(stream: TcpStream, action: &Mutex<Option<String>>) -> std::io::Result<()> {
    let mut lines = BufReader::new(stream.try_clone()?).lines();
    let request = lines.next().transpose()?.unwrap_or_default();
    let mut has_token = false;
    for line in lines {
        let line = line?.to_lowercase();
        has_token |= line == "x-aws-ec2-metadata-token: t0k3n";
        if line.is_empty() {
            break;
        }
    }

    let action = action.lock().expect("no panic").clone();
    let (status, body) = match request.split(' ').take(2).collect::<Vec<_>>()[..] {
        ["PUT", "/latest/api/token"] => ("200 OK", "t0k3n".to_owned()),
        _ if !has_token => ("401 Unauthorized", String::new()),
        ["GET", "/latest/meta-data/spot/instance-action"] => match action {
            Some(action) => ("200 OK", action),
            None => ("404 Not Found", String::new()),
        },
        _ => ("404 Not Found", String::new()),
    };

    let length = body.len();
    let mut stream = stream;
    write!(
        stream,
        "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )
}

/// A cluster with one coordinator and, initially, no workers.
struct TestCluster {
    folder: PathBuf,
    config: PathBuf,
    ports: Vec<u16>,
    _coordinator: RunningProcess,
}

impl TestCluster {
    fn start(folder: &Path) -> Self {
        create_certificates(folder);
        let ports = free_ports(1);
        let config = write_config(folder, "n1", 1, ("127.0.0.1", &ports), "");
        let _coordinator = start_coordinator(&config);
        let cluster = Self { folder: folder.to_owned(), config, ports, _coordinator };
        eventually("a leader", || {
            (invoke_cli(&cluster.config, &["status"]).code == 0).then_some(())
        });
        cluster
    }

    /// Starts a single-slot worker that polls the mock metadata server.
    fn start_spot_worker(&self, name: &str, metadata: &MockMetadataServer) -> RunningProcess {
        let notices = format!(
            "[worker.notices]\nsources = [\"aws\"]\nendpoint = \"{}\"\ninterval = \"50ms\"\n",
            metadata.endpoint
        );
        let config = write_config(&self.folder, name, 1, ("127.0.0.1", &self.ports), &notices);
        spawn_cli(&config, &["worker", "--slots", "1", "--name", name])
    }

    /// Returns the status of the job `small`.
    fn job_status(&self) -> Value {
        fetch_job_status(&self.config, "small")
    }
}

/// Disables periodic checkpoints, and tolerates no failures.
const JOB_OVERRIDES: [&str; 3] =
    ["stop.max_steps=300", "checkpoint.every_steps=0", "recovery.max_failures=0"];

/// Counts the entries in the job's history that mention the spot notice.
fn count_notice_entries(status: &Value) -> usize {
    let history = status["history"].as_array().expect("a list");
    let mentions_notice = |entry: &&Value| {
        entry["text"].as_str().is_some_and(|text| text.contains("AWS reclaims it at "))
    };
    history.iter().filter(mentions_notice).count()
}

#[test]
fn a_reclaimed_host_hands_over_its_rank_and_exits() {
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "[resources]\nranks = { min = 1, max = 2 }\n");
    let expected_digest = train_reference_digest(&job, folder, &JOB_OVERRIDES);

    let cluster = TestCluster::start(folder);
    let metadata = MockMetadataServer::start();
    let _on_demand_worker = start_worker(folder, "w1", 1, &cluster.ports);
    let spot_worker = cluster.start_spot_worker("w2", &metadata);

    let mut job_process = submit(&job, &cluster.config, &JOB_OVERRIDES);
    let is_running_with = |ranks| {
        move |event: &Value| {
            let rank_count = event["gang"].as_array().map_or(0, Vec::len);
            event["event"] == "status" && event["phase"] == "running" && rank_count == ranks
        }
    };
    job_process.wait_for("two ranks run", is_running_with(2));

    metadata.announce_termination(120);
    job_process.wait_for("one rank runs", is_running_with(1));
    spot_worker.finish().expect_code(0);
    job_process.finish().expect_code(0);

    let status = cluster.job_status();
    assert_eq!(status["model"]["sha256"], expected_digest.as_str(), "{status}");
    assert_eq!((&status["failures"], &status["first_cause"]), (&0.into(), &Value::Null));
    // A regroup is a restart in which the surviving ranks keep their processes.
    assert_eq!(status["regroups"], status["restarts"], "in place: {status}");
    assert_eq!(status["goodput"]["lost_ms"], 0, "{status}");
    assert_eq!(count_notice_entries(&status), 1, "{status}");
}

#[test]
fn the_only_host_saves_a_checkpoint_before_the_deadline() {
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "");
    let expected_digest = train_reference_digest(&job, folder, &JOB_OVERRIDES);

    let cluster = TestCluster::start(folder);
    let metadata = MockMetadataServer::start();
    let spot_worker = cluster.start_spot_worker("w1", &metadata);
    let mut job_process = submit(&job, &cluster.config, &JOB_OVERRIDES);
    job_process.wait_for_step(30);

    metadata.announce_termination(30);
    spot_worker.finish().expect_code(0);
    let status = eventually("the job waits", || {
        Some(cluster.job_status()).filter(|status| status["phase"] == "queued")
    });
    assert!(status["checkpoint"]["step"].as_u64() >= Some(30), "{status}");
    assert_eq!((count_notice_entries(&status), &status["failures"]), (1, &0.into()), "{status}");

    let _replacement_worker = start_worker(folder, "w2", 1, &cluster.ports);
    job_process.finish().expect_code(0);
    assert_eq!(cluster.job_status()["model"]["sha256"], expected_digest.as_str());
}
