//! Tests workers during store outages. A worker must retain results until they are uploaded, accept
//! no work while the store is unavailable, and leave no processes behind.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io, thread};

use nix::sys::signal::Signal;
use serde_json::Value;
use worker::procfs::ProcessStat;

use crate::common::lease::{SHORT_LEASE, set_lease};
use crate::common::moto::{self, MockS3Server};
use crate::common::roles::{create_certificates, start_coordinator, write_config};
use crate::common::{
    RunningProcess, ScratchDir, assert_output_contains, cluster_up_with_slots, eventually,
    fetch_job_status, free_ports, invoke_cli, invoke_cli_json, invoke_cli_ok, list_files_under,
    new_scratch_dir, send_http_request, spawn_cli, submit, train_reference_digest, wait_for_leader,
    write_small_job,
};
use crate::sagemaker::{find_python, run_client_script};

/// A script that records each start, waits for the file `go`, and then writes its results. `$0` is
/// the test's folder.
const WRITE_RESULTS_SCRIPT: &str = r#"
echo start >> "$0/starts-$COHORT_JOB"
until [ -e "$0/go" ]; do sleep 0.05; done
echo weights > "$CLUSTER_MODEL_DIR/weights-$RANK"
echo report > "$CLUSTER_OUTPUT_DIR/report"
"#;

/// The store folders that the worker uses. `clusters` holds the marker by which the worker
/// recognizes its cluster's store.
const STORE_FOLDERS: [&str; 4] = ["jobs", "source", "packages", "clusters"];

/// A coordinator, and a worker that reaches the store through a mount point. Symlinks simulate the
/// mount.
struct MountedStoreCluster {
    worker: RunningProcess,
    _coordinator: RunningProcess,
    config: PathBuf,
    folder: ScratchDir,
}

impl MountedStoreCluster {
    fn start_unmounted() -> Self {
        Self::start_unmounted_with(|_| ())
    }

    /// `edit_config` changes the coordinator's cluster.toml before the start.
    fn start_unmounted_with(edit_config: impl FnOnce(&Path)) -> Self {
        let folder = new_scratch_dir();
        let ports = free_ports(1);
        create_certificates(&folder);
        let address = ("127.0.0.1", ports.as_slice());
        let config = write_config(&folder, "c1", 1, address, "[http]\nlisten = \"127.0.0.1:0\"\n");
        edit_config(&config);
        let _coordinator = start_coordinator(&config);
        wait_for_leader(&config);

        let worker_config =
            write_config(&folder, "w1", 1, address, "[worker]\nstop_timeout = \"5s\"\n");
        let text = fs::read_to_string(&worker_config).expect("read");
        fs::write(&worker_config, text.replace("/store\"", "/mount\"")).expect("written");
        let worker = start_worker(&folder);
        eventually("the mount point", || folder.join("mount").exists().then_some(()));
        Self { worker, _coordinator, config, folder }
    }

    fn wait_until_store_reported_missing(&self) {
        eventually("the worker's reason", || {
            let workers = invoke_cli_json(&self.config, &["workers"]).stdout;
            workers.contains("is missing this cluster's marker").then_some(())
        });
    }

    fn mount(&self) {
        self.wait_until_store_reported_missing();
        let mount = self.folder.join("mount");
        assert_eq!(list_files_under(&mount), Vec::<PathBuf>::new(), "written to the mount point");

        for name in STORE_FOLDERS {
            let store_dir = self.folder.join("store").join(name);
            fs::create_dir_all(&store_dir).expect("created");
            symlink(store_dir, mount.join(name)).expect("linked");
        }
    }

    /// Simulates a lazy unmount: writes in progress still reach the store.
    fn unmount(&self) {
        let mount = self.folder.join("mount");
        fs::remove_file(mount.join("clusters")).expect("removed");
        self.wait_until_store_reported_missing();
        for name in STORE_FOLDERS.iter().filter(|name| **name != "clusters") {
            fs::remove_file(mount.join(name)).expect("removed");
        }
    }
}

fn start_worker(folder: &Path) -> RunningProcess {
    spawn_cli(&folder.join("w1.toml"), &["worker", "--slots", "8", "--name", "w1"])
}

fn run_detached(config: &Path, folder: &Path, options: &str, script: &str) {
    let mut args = vec!["run", "--detach"];
    args.extend(options.split(' '));
    args.extend(["--", "sh", "-c", script, folder.to_str().expect("UTF-8")]);
    invoke_cli(config, &args).expect_code(0);
}

fn start_count(folder: &Path, job: &str) -> usize {
    fs::read_to_string(folder.join(format!("starts-{job}"))).unwrap_or_default().lines().count()
}

fn wait_until_started(folder: &Path, job: &str, processes: usize) {
    eventually("the start", || (start_count(folder, job) == processes).then_some(()));
}

fn wait_until_blocked_on_store(config: &Path, job: &str) {
    eventually("the wait for the store", || {
        let status = fetch_job_status(config, job);
        assert!(status["ended_ms"].is_null(), "{status}");
        (status["reason"] == "waiting for the store").then_some(())
    });
}

fn wait_for_final_phase(config: &Path, job: &str, phase: &str) -> Value {
    let final_status = eventually("the end", || {
        Some(fetch_job_status(config, job)).filter(|it| !it["ended_ms"].is_null())
    });
    assert_eq!(final_status["phase"], phase, "{final_status}");
    final_status
}

/// Checks that a run of [`WRITE_RESULTS_SCRIPT`] succeeds with a complete model, and that each
/// process ran only once.
fn assert_results_stored(config: &Path, folder: &Path, job: &str, processes: usize) {
    wait_for_final_phase(config, job, "succeeded");
    assert_eq!(start_count(folder, job), processes, "`{job}` has run again");

    let model = folder.join(format!("model-{job}"));
    invoke_cli_ok(config, &format!("export {job} --format files --output {}", model.display()));
    for rank in 0..processes {
        let weights = fs::read_to_string(model.join(format!("weights-{rank}")));
        assert_eq!(weights.expect("exported"), "weights\n");
    }
}

#[test]
fn a_worker_takes_no_work_until_its_store_is_mounted() {
    let cluster = MountedStoreCluster::start_unmounted();
    let MountedStoreCluster { config, folder, .. } = &cluster;
    fs::write(folder.join("go"), "").expect("written");

    run_detached(config, folder, "--name early", WRITE_RESULTS_SCRIPT);
    eventually("the job's reason", || {
        fetch_job_status(config, "early")["reason"].as_str()?.contains("mark").then_some(())
    });
    assert_eq!(start_count(folder, "early"), 0);

    cluster.mount();
    assert_results_stored(config, folder, "early", 1);
}

#[test]
fn a_stop_during_an_outage_loses_nothing() {
    let cluster = MountedStoreCluster::start_unmounted();
    let MountedStoreCluster { config, folder, .. } = &cluster;
    cluster.mount();

    run_detached(config, folder, "--name finished", WRITE_RESULTS_SCRIPT);
    let exit_on_sigterm_script =
        format!("trap 'exit 0' TERM; {}", WRITE_RESULTS_SCRIPT.replace("/go", "/go-later"));
    run_detached(config, folder, "--name interrupted", &exit_on_sigterm_script);
    let overrides = ["stop.max_steps=1000000", "checkpoint.every_steps=1000000"];
    submit(&write_small_job(folder, ""), config, &overrides).wait_for_step(3);
    wait_until_started(folder, "finished", 1);
    wait_until_started(folder, "interrupted", 1);

    cluster.unmount();
    fs::write(folder.join("go"), "").expect("written");
    wait_until_blocked_on_store(config, "finished");
    for job in ["finished", "interrupted", "small"] {
        invoke_cli_ok(config, &format!("stop {job}"));
    }
    wait_until_blocked_on_store(config, "small");

    // The outage outlasts `stop_timeout`.
    thread::sleep(Duration::from_secs(6));
    cluster.mount();

    let stopped_status = wait_for_final_phase(config, "small", "stopped");
    assert!(stopped_status["checkpoint"]["step"].as_u64() >= Some(3), "{stopped_status}");

    fs::write(folder.join("go-later"), "").expect("written");
    for job in ["finished", "interrupted"] {
        wait_for_final_phase(config, job, "stopped");
        invoke_cli_ok(config, &format!("resume {job}"));
    }
    assert_results_stored(config, folder, "finished", 1);
    wait_for_final_phase(config, "interrupted", "succeeded");
    assert_eq!(start_count(folder, "interrupted"), 2, "code 0 after SIGTERM is no finished run");
}

#[test]
fn a_worker_that_is_killed_during_an_outage_loses_nothing() {
    const CHECKPOINT_SCRIPT: &str = r#"
cd "$CLUSTER_CHECKPOINT_DIR"
if [ -e state ]; then echo found $(ls) with $(cat state); exit; fi
echo start >> "$0/starts-$COHORT_JOB"
until [ -e "$0/go" ]; do sleep 0.05; done
echo step-7 > state
exec sleep 600 > unfinished
"#;

    let mut cluster = MountedStoreCluster::start_unmounted();
    let config = &cluster.config.clone();
    let folder = &cluster.folder.to_path_buf();
    cluster.mount();
    run_detached(config, folder, "--name pair --ranks 2", WRITE_RESULTS_SCRIPT);
    run_detached(config, folder, "--name instance --sagemaker", WRITE_RESULTS_SCRIPT);
    run_detached(config, folder, "--name running", CHECKPOINT_SCRIPT);
    for (job, processes) in [("pair", 2), ("instance", 1), ("running", 1)] {
        wait_until_started(folder, job, processes);
    }

    cluster.unmount();
    fs::write(folder.join("go"), "").expect("written");
    wait_until_blocked_on_store(config, "pair");
    wait_until_blocked_on_store(config, "instance");
    let pending_dir = folder.join("w1/worker-w1/pending");
    eventually("the record of the checkpoint", || {
        let record = fs::read_to_string(pending_dir.join("running/w1.json")).ok()?;
        record.contains("unfinished").then_some(())
    });

    cluster.worker.kill();
    cluster.worker = start_worker(folder);
    eventually("the restart", || {
        (fetch_job_status(config, "running")["phase"] == "queued").then_some(())
    });
    cluster.mount();

    assert_results_stored(config, folder, "pair", 2);
    assert_results_stored(config, folder, "instance", 1);
    assert_output_contains(&invoke_cli_ok(config, "logs pair"), "does not run again");
    wait_for_final_phase(config, "running", "succeeded");
    assert_output_contains(&invoke_cli_ok(config, "logs running"), "found state with step-7");
    assert_eq!(list_files_under(&pending_dir), Vec::<PathBuf>::new());
}

#[test]
fn a_finished_program_that_runs_again_keeps_its_files() {
    let mut cluster = MountedStoreCluster::start_unmounted();
    let config = &cluster.config.clone();
    let folder = &cluster.folder.to_path_buf();
    cluster.mount();

    let symlink_script =
        format!(r#"{WRITE_RESULTS_SCRIPT}ln -s "$0/go" "$CLUSTER_MODEL_DIR/link""#);
    run_detached(config, folder, "--name linked", &symlink_script);
    // The second instance is still running when the worker is killed.
    let lagging_script =
        format!(r#"{WRITE_RESULTS_SCRIPT}[ "$RANK-$COHORT_GENERATION" != 1-1 ] || sleep 600"#);
    run_detached(config, folder, "--name partial --sagemaker --ranks 2", &lagging_script);
    wait_until_started(folder, "linked", 1);
    wait_until_started(folder, "partial", 2);

    cluster.unmount();
    fs::write(folder.join("go"), "").expect("written");
    wait_until_blocked_on_store(config, "linked");
    wait_until_blocked_on_store(config, "partial");

    cluster.worker.kill();
    cluster.worker = start_worker(folder);
    eventually("the restart", || {
        (fetch_job_status(config, "linked")["phase"] == "queued").then_some(())
    });
    cluster.mount();

    for (job, reason) in [("linked", "a restarted worker"), ("partial", "only some")] {
        wait_for_final_phase(config, job, "succeeded");
        assert_output_contains(
            &invoke_cli_ok(config, &format!("logs {job}")),
            &format!("will run again: {reason}"),
        );
        wait_for_unclaimed_model(folder, job);
    }
}

#[test]
fn a_worker_that_returns_too_late_keeps_the_finished_files() {
    let mut cluster =
        MountedStoreCluster::start_unmounted_with(|config| set_lease(config, SHORT_LEASE));
    let config = &cluster.config.clone();
    let folder = &cluster.folder.to_path_buf();
    cluster.mount();
    run_detached(config, folder, "--name overtaken", WRITE_RESULTS_SCRIPT);
    wait_until_started(folder, "overtaken", 1);

    cluster.unmount();
    fs::write(folder.join("go"), "").expect("written");
    wait_until_blocked_on_store(config, "overtaken");
    cluster.worker.kill();
    let _other_worker = spawn_cli(config, &["worker", "--slots", "1", "--name", "w2"]);
    wait_for_final_phase(config, "overtaken", "succeeded");

    cluster.worker = start_worker(folder);
    wait_for_unclaimed_model(folder, "overtaken");
}

#[test]
fn a_worker_that_was_unreachable_stores_the_model_of_the_first_run() {
    let cluster =
        MountedStoreCluster::start_unmounted_with(|config| set_lease(config, SHORT_LEASE));
    let MountedStoreCluster { config, folder, .. } = &cluster;
    cluster.mount();
    let model_only_script = WRITE_RESULTS_SCRIPT.replace("echo report >", ":");
    run_detached(config, folder, "--name overtaken", &model_only_script);
    wait_until_started(folder, "overtaken", 1);

    cluster.unmount();
    fs::write(folder.join("go"), "").expect("written");
    wait_until_blocked_on_store(config, "overtaken");
    cluster.worker.signal(Signal::SIGSTOP);
    let _other_worker = spawn_cli(config, &["worker", "--slots", "1", "--name", "w2"]);
    wait_for_final_phase(config, "overtaken", "succeeded");

    cluster.worker.signal(Signal::SIGCONT);
    cluster.mount();
    let first_model = folder.join("store/jobs/overtaken/model/g1");
    eventually("the first model", || first_model.join("files-w1.json").exists().then_some(()));
    let is_weights = |file: &PathBuf| fs::read(file).is_ok_and(|bytes| bytes == b"weights\n");
    assert!(list_files_under(&first_model).iter().any(is_weights));
}

#[test]
fn a_job_preserves_a_model_that_another_cluster_wrote_to_its_folder() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("cluster");
    let _cluster = cluster_up_with_slots(dir, 2, &[]);
    submit(&write_small_job(folder, "[resources]\nranks = 2\n"), dir, &[]).finish().expect_code(0);

    // Simulate two clusters that used the same job ID under an earlier release. Such a job has no
    // ownership record in the store.
    let store = dir.join("store");
    let foreign_model = "jobs/small/model/g2/model.json";
    fs::remove_file(store.join("owners/jobs/small")).expect("removed");
    for key in ["clusters/bbbbbbbb", "owners/upgraded/bbbbbbbb", foreign_model] {
        let file = store.join(key);
        fs::create_dir_all(file.parent().expect("a folder")).expect("created");
        fs::write(file, "foreign").expect("written");
    }

    invoke_cli_ok(dir, "resume small --set stop.max_steps=60 --follow");
    assert_eq!(fetch_job_status(dir, "small")["model"]["key"], "jobs/small/model/g3");

    let gc_output = eventually("the end of the ranks", || {
        Some(invoke_cli(dir, &["checkpoint", "gc", "small", "--delete"]))
            .filter(|output| output.code == 0)
    });
    assert_output_contains(&gc_output, "another cluster may use it");
    assert_eq!(fs::read_to_string(store.join(foreign_model)).expect("kept"), "foreign");
}

/// Waits until worker `w1` has moved the job's model to its local `unclaimed` folder.
fn wait_for_unclaimed_model(folder: &Path, job: &str) {
    let unclaimed_dir = folder.join("w1/worker-w1/unclaimed");
    eventually("the kept model", || {
        let entries = fs::read_dir(&unclaimed_dir).ok()?.flatten();
        entries
            .filter(|entry| entry.file_name().to_string_lossy().starts_with(job))
            .flat_map(|entry| list_files_under(&entry.path()))
            .find(|file| file.ends_with("model/weights-0"))
    });
}

/// A proxy that can drop all connections.
struct OutageProxy {
    address: String,
    /// The open connections, or `None` during an outage.
    clients: Arc<Mutex<Option<Vec<TcpStream>>>>,
}

impl OutageProxy {
    fn start(server: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let clients = Arc::new(Mutex::new(Some(Vec::<TcpStream>::new())));

        let shared_clients = Arc::clone(&clients);
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                if let Some(connections) = shared_clients.lock().expect("no panic").as_mut()
                    && let Ok(upstream) = TcpStream::connect(&server)
                {
                    Self::forward(&client, &upstream);
                    Self::forward(&upstream, &client);
                    connections.retain(|other| other.peer_addr().is_ok());
                    connections.push(client);
                }
            }
        });

        Self { address, clients }
    }

    fn forward(from: &TcpStream, to: &TcpStream) {
        let mut from = from.try_clone().expect("cloned");
        let mut to = to.try_clone().expect("cloned");
        thread::spawn(move || {
            let _ = io::copy(&mut from, &mut to);
            let _ = to.shutdown(Shutdown::Write);
        });
    }

    fn disconnect(&self) {
        for client in self.clients.lock().expect("no panic").take().unwrap_or_default() {
            let _ = client.shutdown(Shutdown::Both);
        }
    }

    fn reconnect(&self) {
        *self.clients.lock().expect("no panic") = Some(Vec::new());
    }
}

/// `COHORT_TEST_OUTAGE_SECONDS` sets the length of the outage. Use a large value to outlast every
/// timeout in this test.
#[test]
fn jobs_that_end_during_an_s3_outage_succeed_without_running_again() {
    const HANDLER: &str = r#"
import os, time
def model_fn(folder): pass
def transform_fn(model, body, kind, accept):
    with open("FOLDER/starts-answers", "a") as starts: starts.write("start\n")
    while not os.path.exists("FOLDER/go"): time.sleep(0.05)
    return "3", "text/csv"
"#;

    let Some(server) = MockS3Server::start() else { return };
    let outage_seconds =
        std::env::var("COHORT_TEST_OUTAGE_SECONDS").map_or(5, |it| it.parse().expect("a number"));
    server.create_bucket("outage");
    let proxy = OutageProxy::start(server.address.clone());

    let folder = &*new_scratch_dir();
    let folder_path = folder.to_str().expect("UTF-8");
    let job = write_small_job(folder, "[resources]\nranks = 2\n[recovery]\nhang_min = \"5s\"\n");
    let overrides = ["stop.max_steps=200", "checkpoint.every_steps=1000"];
    let expected_digest = train_reference_digest(&job, folder, &overrides);

    let config = moto::write_s3_config(folder, &proxy.address, "outage");
    let dir = &folder.join("cluster");
    let _cluster = cluster_up_with_slots(dir, 4, &["--config", config.to_str().expect("UTF-8")]);

    fs::write(folder.join("inference.py"), HANDLER.replace("FOLDER", folder_path))
        .expect("written");
    fs::write(folder.join("rows.csv"), "1,2\n").expect("written");
    run_detached(dir, folder, "--name adder", r#"cp "$0/inference.py" "$CLUSTER_MODEL_DIR""#);
    wait_for_final_phase(dir, "adder", "succeeded");

    invoke_cli_ok(
        dir,
        &format!(
            "transform adder --data {folder_path}/rows.csv --output {folder_path}/sums.csv --name answers --detach"
        ),
    );
    wait_until_started(folder, "answers", 1);
    run_detached(dir, folder, "--name script --max-time 2m", WRITE_RESULTS_SCRIPT);
    wait_until_started(folder, "script", 1);
    submit(&job, dir, &overrides).wait_for_step(1);

    proxy.disconnect();
    fs::write(folder.join("go"), "").expect("written");
    let jobs = ["script", "small", "answers"];
    for job in jobs {
        wait_until_blocked_on_store(dir, job);
    }
    thread::sleep(Duration::from_secs(outage_seconds));
    proxy.reconnect();

    for job in jobs {
        let final_status = wait_for_final_phase(dir, job, "succeeded");
        assert_eq!(final_status["restarts"], 0, "{final_status}");
    }

    assert_results_stored(dir, folder, "script", 1);
    assert_eq!(fetch_job_status(dir, "small")["model"]["sha256"], expected_digest.as_str());
    invoke_cli_ok(dir, "checkpoint verify small");
    assert_eq!(fs::read_to_string(folder.join("sums.csv")).expect("written").trim(), "3");
}

#[test]
fn publishing_outputs_waits_for_the_store_unless_stopped() {
    const SUBMIT_SCRIPT: &str = r#"
import boto3
for name in ("patient", "abandoned"):
    boto3.client("sagemaker").create_training_job(
        TrainingJobName=name,
        RoleArn="arn:aws:iam::000000000000:role/cohort",
        AlgorithmSpecification={
            "TrainingImage": "x/sagemaker-scikit-learn:1.2-1-cpu-py3",
            "TrainingInputMode": "File",
            "ContainerEntrypoint": ["true"],
        },
        OutputDataConfig={"S3OutputPath": "s3://publication-outputs/out"},
        ResourceConfig={"InstanceType": "ml.m5.large", "InstanceCount": 1, "VolumeSizeInGB": 1},
    )
"#;

    let Some(server) = MockS3Server::start() else { return };
    let Some(python) = find_python("COHORT_MOTO_SERVER") else { return };
    server.create_bucket("publication");
    server.create_bucket("publication-outputs");
    let proxy = OutageProxy::start(server.address.clone());
    let folder = &*new_scratch_dir();
    let config = moto::write_s3_config(folder, &proxy.address, "publication");
    let dir = &folder.join("cluster");
    let _cluster = cluster_up_with_slots(dir, 1, &["--config", config.to_str().expect("UTF-8")]);

    // `blocker` takes the only slot, so the SageMaker jobs are still queued when they are stopped
    // during the outage.
    run_detached(dir, folder, "--name blocker", WRITE_RESULTS_SCRIPT);
    wait_until_started(folder, "blocker", 1);
    let script = folder.join("submit.py");
    fs::write(&script, SUBMIT_SCRIPT).expect("written");
    run_client_script(&python, dir, &[script.to_str().expect("UTF-8")]).expect_code(0);

    proxy.disconnect();
    // Stopping `abandoned` a second time makes it give up waiting for the store.
    for job in ["patient", "abandoned", "abandoned"] {
        invoke_cli_ok(dir, &format!("stop {job}"));
    }
    let wait_for_publication = |job: &str| {
        eventually("the publication's end", || {
            fetch_job_status(dir, job)["published"].as_object().cloned()
        })
    };
    let error = wait_for_publication("abandoned")["error"].to_string();
    assert!(error.contains("stopped while waiting for the store"), "{error}");

    proxy.reconnect();
    assert!(wait_for_publication("patient").get("error").is_none_or(Value::is_null));
    invoke_cli_ok(dir, "delete abandoned");
}

#[test]
fn a_checkpoint_that_is_rewritten_faster_than_its_upload_is_saved() {
    const REWRITE_CHECKPOINT_SCRIPT: &str = r#"
while :; do
    head -c 20000000 /dev/urandom > "$0/next"
    mv "$0/next" "$CLUSTER_CHECKPOINT_DIR/state"
done
"#;

    let Some(server) = MockS3Server::start() else { return };
    server.create_bucket("rewritten");
    let folder = &*new_scratch_dir();
    let config = moto::write_s3_config(folder, &server.address, "rewritten");
    let dir = &folder.join("cluster");
    let _cluster = cluster_up_with_slots(dir, 1, &["--config", config.to_str().expect("UTF-8")]);
    run_detached(dir, folder, "--name busy", REWRITE_CHECKPOINT_SCRIPT);

    let request = "GET /rewritten/prefix/jobs/busy/files/trees/g1/hosts/w1.json";
    let authorization = "authorization: AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request, \
                         SignedHeaders=host, Signature=00\r\n";
    eventually("the stored checkpoint", || {
        let (_, tree) = send_http_request(&server.address, request, authorization, b"");
        let tree: Value = serde_json::from_str(&tree).ok()?;
        (tree["checkpoints/state"]["bytes"] == 20_000_000).then_some(())
    });
}

#[test]
fn no_descendant_outlives_its_task_or_a_killed_worker() {
    // Each child records its PID only after it has left the session or cleared its environment.
    const DETACHED_CHILDREN_SCRIPT: &str = r#"
child="echo \$\$ >> $0/pids-$COHORT_JOB-$COHORT_GENERATION; exec sleep 400"
setsid sh -c "$child" &
env -i sh -c "$child" &
(setsid env -i sh -c "$child" > /dev/null 2>&1 &)
until [ -e "$0/go-$COHORT_JOB" ]; do sleep 0.05; done
"#;

    let folder = &*new_scratch_dir();
    let dir = &folder.join("cluster");
    // `run` has the form `JOB-GENERATION`. The generation increases with each restart.
    let count_live_children = |run: &str| {
        let pids = fs::read_to_string(folder.join(format!("pids-{run}"))).unwrap_or_default();
        pids.lines()
            .filter_map(|pid| ProcessStat::read(pid.parse().ok()?))
            .filter(ProcessStat::is_alive)
            .count()
    };

    let mut cluster = cluster_up_with_slots(dir, 2, &[]);
    run_detached(dir, folder, "--name short", DETACHED_CHILDREN_SCRIPT);
    run_detached(dir, folder, "--name long", DETACHED_CHILDREN_SCRIPT);
    eventually("the children", || {
        (count_live_children("short-1") + count_live_children("long-1") == 6).then_some(())
    });

    fs::write(folder.join("go-short"), "").expect("written");
    wait_for_final_phase(dir, "short", "succeeded");
    assert_eq!([count_live_children("short-1"), count_live_children("long-1")], [0, 3]);

    cluster.kill();
    let _restarted_cluster = cluster_up_with_slots(dir, 2, &[]);
    eventually("the second start", || (count_live_children("long-2") == 3).then_some(()));
    assert_eq!(count_live_children("long-1"), 0);

    invoke_cli_ok(dir, "stop long");
    wait_for_final_phase(dir, "long", "stopped");
    eventually("their end", || (count_live_children("long-2") == 0).then_some(()));
}
