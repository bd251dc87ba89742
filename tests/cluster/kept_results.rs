//! Workers keep results until the store has them, take no work without the store, and leave no process behind.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io, thread};

use nix::sys::signal::Signal;
use serde_json::Value;
use worker::procfs::Stat;

use crate::common::moto::{self, Moto};
use crate::common::roles::{make_certificates, start_coordinator, write_config};
use crate::common::{
    Running, Scratch, ask, ask_json, does, eventually, files_below, free_ports, http, says,
    scratch, small_job, start, status, submit, undisturbed_digest, up_with_slots, wait_for_leader,
};
use crate::sagemaker::{client, python};

/// Counts its starts, and writes its results when the file `go` exists. `$0` is the test's folder.
const FINISHES: &str = r#"
echo start >> "$0/starts-$COHORT_JOB"
until [ -e "$0/go" ]; do sleep 0.05; done
echo weights > "$CLUSTER_MODEL_DIR/weights-$RANK"
echo report > "$CLUSTER_OUTPUT_DIR/report"
"#;

/// The folders of the store that the worker uses. The last one has the mark.
const STORE_FOLDERS: [&str; 4] = ["jobs", "source", "packages", "clusters"];

/// A coordinator, and a worker that reaches the store through a mount point. Links stand in for the mount.
struct Hosts {
    worker: Running,
    _coordinator: Running,
    config: PathBuf,
    folder: Scratch,
}

impl Hosts {
    fn start_unmounted() -> Self {
        let folder = scratch();
        let ports = free_ports(1);
        make_certificates(&folder);
        let address = ("127.0.0.1", ports.as_slice());
        let config = write_config(&folder, "c1", 1, address, "[http]\nlisten = \"127.0.0.1:0\"\n");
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

    fn wait_until_store_is_missed(&self) {
        eventually("the worker's reason", || {
            let workers = ask_json(&self.config, &["workers"]).stdout;
            workers.contains("lacks this cluster's mark").then_some(())
        });
    }

    fn mount(&self) {
        self.wait_until_store_is_missed();
        let mount = self.folder.join("mount");
        assert_eq!(files_below(&mount), Vec::<PathBuf>::new(), "written to the mount point");
        for name in STORE_FOLDERS {
            let stored = self.folder.join("store").join(name);
            fs::create_dir_all(&stored).expect("created");
            symlink(stored, mount.join(name)).expect("linked");
        }
    }

    /// A write that is under way still reaches the store, as with a lazy unmount.
    fn unmount(&self) {
        let mount = self.folder.join("mount");
        fs::remove_file(mount.join("clusters")).expect("removed");
        self.wait_until_store_is_missed();
        for name in STORE_FOLDERS.iter().filter(|name| **name != "clusters") {
            fs::remove_file(mount.join(name)).expect("removed");
        }
    }
}

fn start_worker(folder: &Path) -> Running {
    start(&folder.join("w1.toml"), &["worker", "--slots", "8", "--name", "w1"])
}

fn detach(at: &Path, folder: &Path, options: &str, script: &str) {
    let mut args = vec!["run", "--detach"];
    args.extend(options.split(' '));
    args.extend(["--", "sh", "-c", script, folder.to_str().expect("UTF-8")]);
    ask(at, &args).expect_code(0);
}

fn starts(folder: &Path, job: &str) -> usize {
    fs::read_to_string(folder.join(format!("starts-{job}"))).unwrap_or_default().lines().count()
}

fn wait_until_started(folder: &Path, job: &str, processes: usize) {
    eventually("the start", || (starts(folder, job) == processes).then_some(()));
}

fn wait_until_blocked(at: &Path, job: &str) {
    eventually("the wait for the store", || {
        let status = status(at, job);
        assert!(status["ended_ms"].is_null(), "{status}");
        (status["reason"] == "waiting for the store").then_some(())
    });
}

fn expect_end(at: &Path, job: &str, phase: &str) -> Value {
    let ended =
        eventually("the end", || Some(status(at, job)).filter(|it| !it["ended_ms"].is_null()));
    assert_eq!(ended["phase"], phase, "{ended}");
    ended
}

/// Checks that a run of [`FINISHES`] succeeds with its whole model, and that each process has run once.
fn expect_results(at: &Path, folder: &Path, job: &str, processes: usize) {
    expect_end(at, job, "succeeded");
    assert_eq!(starts(folder, job), processes, "`{job}` has run again");

    let model = folder.join(format!("model-{job}"));
    does(at, &format!("export {job} --format files --output {}", model.display()));
    for rank in 0..processes {
        let weights = fs::read_to_string(model.join(format!("weights-{rank}")));
        assert_eq!(weights.expect("exported"), "weights\n");
    }
}

#[test]
fn a_worker_takes_no_work_until_its_store_is_mounted() {
    let hosts = Hosts::start_unmounted();
    let Hosts { config, folder, .. } = &hosts;
    fs::write(folder.join("go"), "").expect("written");
    detach(config, folder, "--name early", FINISHES);
    eventually("the job's reason", || {
        status(config, "early")["reason"].as_str()?.contains("mark").then_some(())
    });
    assert_eq!(starts(folder, "early"), 0);

    hosts.mount();
    expect_results(config, folder, "early", 1);
}

#[test]
fn a_stop_during_an_outage_loses_nothing() {
    let hosts = Hosts::start_unmounted();
    let Hosts { config, folder, .. } = &hosts;
    hosts.mount();
    detach(config, folder, "--name finished", FINISHES);
    let exits_early = format!("trap 'exit 0' TERM; {}", FINISHES.replace("/go", "/go-later"));
    detach(config, folder, "--name interrupted", &exits_early);
    let sets = ["stop.max_steps=1000000", "checkpoint.every_steps=1000000"];
    submit(&small_job(folder, ""), config, &sets).wait_for_step(3);
    wait_until_started(folder, "finished", 1);
    wait_until_started(folder, "interrupted", 1);

    hosts.unmount();
    fs::write(folder.join("go"), "").expect("written");
    wait_until_blocked(config, "finished");
    for job in ["finished", "interrupted", "small"] {
        does(config, &format!("stop {job}"));
    }
    wait_until_blocked(config, "small");
    // The outage outlasts `stop_timeout`.
    thread::sleep(Duration::from_secs(6));
    hosts.mount();

    let stopped = expect_end(config, "small", "stopped");
    assert!(stopped["checkpoint"]["step"].as_u64() >= Some(3), "{stopped}");
    fs::write(folder.join("go-later"), "").expect("written");
    for job in ["finished", "interrupted"] {
        expect_end(config, job, "stopped");
        does(config, &format!("resume {job}"));
    }
    expect_results(config, folder, "finished", 1);
    expect_end(config, "interrupted", "succeeded");
    assert_eq!(starts(folder, "interrupted"), 2, "code 0 after SIGTERM is no finished run");
}

#[test]
fn a_worker_that_is_killed_during_an_outage_loses_nothing() {
    const SAVES: &str = r#"
cd "$CLUSTER_CHECKPOINT_DIR"
if [ -e state ]; then echo found $(ls) with $(cat state); exit; fi
echo start >> "$0/starts-$COHORT_JOB"
until [ -e "$0/go" ]; do sleep 0.05; done
echo step-7 > state
exec sleep 600 > unfinished
"#;
    let mut hosts = Hosts::start_unmounted();
    let config = &hosts.config.clone();
    let folder = &hosts.folder.to_path_buf();
    hosts.mount();
    detach(config, folder, "--name pair --ranks 2", FINISHES);
    detach(config, folder, "--name instance --sagemaker", FINISHES);
    detach(config, folder, "--name running", SAVES);
    for (job, processes) in [("pair", 2), ("instance", 1), ("running", 1)] {
        wait_until_started(folder, job, processes);
    }

    hosts.unmount();
    fs::write(folder.join("go"), "").expect("written");
    wait_until_blocked(config, "pair");
    wait_until_blocked(config, "instance");
    let pending = folder.join("w1/worker-w1/pending");
    eventually("the record of the checkpoint", || {
        let record = fs::read_to_string(pending.join("running/w1.json")).ok()?;
        record.contains("unfinished").then_some(())
    });
    hosts.worker.kill();
    hosts.worker = start_worker(folder);
    eventually("the restart", || (status(config, "running")["phase"] == "queued").then_some(()));
    hosts.mount();

    expect_results(config, folder, "pair", 2);
    expect_results(config, folder, "instance", 1);
    says(&does(config, "logs pair"), "does not run again");
    expect_end(config, "running", "succeeded");
    says(&does(config, "logs running"), "found state with step-7");
    assert_eq!(files_below(&pending), Vec::<PathBuf>::new());
}

#[test]
fn a_finished_program_that_runs_again_keeps_its_files() {
    let mut hosts = Hosts::start_unmounted();
    let config = &hosts.config.clone();
    let folder = &hosts.folder.to_path_buf();
    hosts.mount();
    let links_out = format!(r#"{FINISHES}ln -s "$0/go" "$CLUSTER_MODEL_DIR/link""#);
    detach(config, folder, "--name linked", &links_out);
    // The second instance is still running when the worker is killed.
    let lags = format!(r#"{FINISHES}[ "$RANK-$COHORT_GENERATION" != 1-1 ] || sleep 600"#);
    detach(config, folder, "--name partial --sagemaker --ranks 2", &lags);
    wait_until_started(folder, "linked", 1);
    wait_until_started(folder, "partial", 2);

    hosts.unmount();
    fs::write(folder.join("go"), "").expect("written");
    wait_until_blocked(config, "linked");
    wait_until_blocked(config, "partial");
    hosts.worker.kill();
    hosts.worker = start_worker(folder);
    eventually("the restart", || (status(config, "linked")["phase"] == "queued").then_some(()));
    hosts.mount();

    for (job, reason) in [("linked", "a restarted worker"), ("partial", "only some")] {
        expect_end(config, job, "succeeded");
        says(&does(config, &format!("logs {job}")), &format!("runs again: {reason}"));
        expect_unclaimed_model(folder, job);
    }
}

#[test]
fn a_worker_that_returns_too_late_keeps_the_finished_files() {
    let mut hosts = Hosts::start_unmounted();
    let config = &hosts.config.clone();
    let folder = &hosts.folder.to_path_buf();
    hosts.mount();
    detach(config, folder, "--name overtaken", FINISHES);
    wait_until_started(folder, "overtaken", 1);

    hosts.unmount();
    fs::write(folder.join("go"), "").expect("written");
    wait_until_blocked(config, "overtaken");
    hosts.worker.kill();
    let _other = start(config, &["worker", "--slots", "1", "--name", "w2"]);
    expect_end(config, "overtaken", "succeeded");

    hosts.worker = start_worker(folder);
    expect_unclaimed_model(folder, "overtaken");
}

#[test]
fn a_worker_that_was_unreachable_stores_the_model_of_the_first_run() {
    let hosts = Hosts::start_unmounted();
    let Hosts { config, folder, .. } = &hosts;
    hosts.mount();
    let only_a_model = FINISHES.replace("echo report >", ":");
    detach(config, folder, "--name overtaken", &only_a_model);
    wait_until_started(folder, "overtaken", 1);

    hosts.unmount();
    fs::write(folder.join("go"), "").expect("written");
    wait_until_blocked(config, "overtaken");
    hosts.worker.signal(Signal::SIGSTOP);
    let _other = start(config, &["worker", "--slots", "1", "--name", "w2"]);
    expect_end(config, "overtaken", "succeeded");

    hosts.worker.signal(Signal::SIGCONT);
    hosts.mount();
    let first_model = folder.join("store/jobs/overtaken/model/g1");
    eventually("the first model", || first_model.join("files-w1.json").exists().then_some(()));
    let is_weights = |file: &PathBuf| fs::read(file).is_ok_and(|bytes| bytes == b"weights\n");
    assert!(files_below(&first_model).iter().any(is_weights));
}

#[test]
fn a_job_spares_the_model_of_another_cluster_in_its_folder() {
    let folder = &*scratch();
    let dir = &folder.join("cluster");
    let _up = up_with_slots(dir, 2, &[]);
    submit(&small_job(folder, "[resources]\nranks = 2\n"), dir, &[]).finish().expect_code(0);

    // Two clusters of an earlier release have used this id, so it has no claim.
    let store = dir.join("store");
    let foreign_model = "jobs/small/model/g2/model.json";
    fs::remove_file(store.join("owners/jobs/small")).expect("removed");
    for key in ["clusters/bbbbbbbb", "owners/upgraded/bbbbbbbb", foreign_model] {
        let file = store.join(key);
        fs::create_dir_all(file.parent().expect("a folder")).expect("created");
        fs::write(file, "foreign").expect("written");
    }

    does(dir, "resume small --set stop.max_steps=60 --follow");
    assert_eq!(status(dir, "small")["model"]["key"], "jobs/small/model/g3");

    let collected = eventually("the end of the ranks", || {
        Some(ask(dir, &["checkpoint", "gc", "small", "--delete"])).filter(|ended| ended.code == 0)
    });
    says(&collected, "another cluster may use it");
    assert_eq!(fs::read_to_string(store.join(foreign_model)).expect("kept"), "foreign");
}

fn expect_unclaimed_model(folder: &Path, job: &str) {
    let unclaimed = folder.join("w1/worker-w1/unclaimed");
    eventually("the kept model", || {
        let kept = fs::read_dir(&unclaimed).ok()?.flatten();
        kept.filter(|entry| entry.file_name().to_string_lossy().starts_with(job))
            .flat_map(|entry| files_below(&entry.path()))
            .find(|file| file.ends_with("model/weights-0"))
    });
}

/// A proxy that can drop all connections.
struct Cable {
    address: String,
    /// The open connections. `None`: it is cut.
    clients: Arc<Mutex<Option<Vec<TcpStream>>>>,
}

impl Cable {
    fn to(server: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let clients = Arc::new(Mutex::new(Some(Vec::<TcpStream>::new())));
        let shared = Arc::clone(&clients);
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                if let Some(open) = shared.lock().expect("no panic").as_mut()
                    && let Ok(upstream) = TcpStream::connect(&server)
                {
                    Self::forward(&client, &upstream);
                    Self::forward(&upstream, &client);
                    open.retain(|other| other.peer_addr().is_ok());
                    open.push(client);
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

    fn cut(&self) {
        for client in self.clients.lock().expect("no panic").take().unwrap_or_default() {
            let _ = client.shutdown(Shutdown::Both);
        }
    }

    fn repair(&self) {
        *self.clients.lock().expect("no panic") = Some(Vec::new());
    }
}

/// `COHORT_TEST_OUTAGE_SECONDS` sets the length of the outage. A long one outlasts all limits that are set here.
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
    let Some(server) = Moto::start() else { return };
    let seconds =
        std::env::var("COHORT_TEST_OUTAGE_SECONDS").map_or(5, |it| it.parse().expect("a number"));
    server.make_bucket("outage");
    let cable = Cable::to(server.address.clone());
    let folder = &*scratch();
    let here = folder.to_str().expect("UTF-8");
    let job = small_job(folder, "[resources]\nranks = 2\n[recovery]\nhang_min = \"5s\"\n");
    let sets = ["stop.max_steps=200", "checkpoint.every_steps=1000"];
    let expected = undisturbed_digest(&job, folder, &sets);

    let config = moto::config(folder, &cable.address, "outage");
    let dir = &folder.join("cluster");
    let _up = up_with_slots(dir, 4, &["--config", config.to_str().expect("UTF-8")]);
    fs::write(folder.join("inference.py"), HANDLER.replace("FOLDER", here)).expect("written");
    fs::write(folder.join("rows.csv"), "1,2\n").expect("written");
    detach(dir, folder, "--name adder", r#"cp "$0/inference.py" "$CLUSTER_MODEL_DIR""#);
    expect_end(dir, "adder", "succeeded");
    does(
        dir,
        &format!(
            "transform adder --data {here}/rows.csv --output {here}/sums.csv --name answers --detach"
        ),
    );
    wait_until_started(folder, "answers", 1);
    detach(dir, folder, "--name script --max-time 2m", FINISHES);
    wait_until_started(folder, "script", 1);
    submit(&job, dir, &sets).wait_for_step(1);

    cable.cut();
    fs::write(folder.join("go"), "").expect("written");
    let jobs = ["script", "small", "answers"];
    for job in jobs {
        wait_until_blocked(dir, job);
    }
    thread::sleep(Duration::from_secs(seconds));
    cable.repair();

    for job in jobs {
        let ended = expect_end(dir, job, "succeeded");
        assert_eq!(ended["restarts"], 0, "{ended}");
    }
    expect_results(dir, folder, "script", 1);
    assert_eq!(status(dir, "small")["model"]["sha256"], expected.as_str());
    does(dir, "checkpoint verify small");
    assert_eq!(fs::read_to_string(folder.join("sums.csv")).expect("written").trim(), "3");
}

#[test]
fn a_publication_waits_for_the_store_until_it_is_stopped() {
    const SUBMITS: &str = r#"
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
    let Some(server) = Moto::start() else { return };
    let Some(python) = python("COHORT_MOTO_SERVER") else { return };
    server.make_bucket("publication");
    server.make_bucket("publication-outputs");
    let cable = Cable::to(server.address.clone());
    let folder = &*scratch();
    let config = moto::config(folder, &cable.address, "publication");
    let dir = &folder.join("cluster");
    let _up = up_with_slots(dir, 1, &["--config", config.to_str().expect("UTF-8")]);
    // The jobs stay queued behind this one, so they can end during the outage.
    detach(dir, folder, "--name blocker", FINISHES);
    wait_until_started(folder, "blocker", 1);
    let script = folder.join("submit.py");
    fs::write(&script, SUBMITS).expect("written");
    client(&python, dir, &[script.to_str().expect("UTF-8")]).expect_code(0);

    cable.cut();
    for job in ["patient", "abandoned", "abandoned"] {
        does(dir, &format!("stop {job}"));
    }
    let published = |job: &str| {
        eventually("the publication's end", || status(dir, job)["published"].as_object().cloned())
    };
    let error = published("abandoned")["error"].to_string();
    assert!(error.contains("stopped while waiting for the store"), "{error}");

    cable.repair();
    assert!(published("patient").get("error").is_none_or(Value::is_null));
    does(dir, "delete abandoned");
}

#[test]
fn a_checkpoint_that_is_rewritten_faster_than_its_upload_is_saved() {
    const REWRITES: &str = r#"
while :; do
    head -c 20000000 /dev/urandom > "$0/next"
    mv "$0/next" "$CLUSTER_CHECKPOINT_DIR/state"
done
"#;
    let Some(server) = Moto::start() else { return };
    server.make_bucket("rewritten");
    let folder = &*scratch();
    let config = moto::config(folder, &server.address, "rewritten");
    let dir = &folder.join("cluster");
    let _up = up_with_slots(dir, 1, &["--config", config.to_str().expect("UTF-8")]);
    detach(dir, folder, "--name busy", REWRITES);

    let request = "GET /rewritten/prefix/jobs/busy/files/trees/g1/hosts/w1.json";
    let authorization = "authorization: AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request, \
                         SignedHeaders=host, Signature=00\r\n";
    eventually("the stored checkpoint", || {
        let (_, tree) = http(&server.address, request, authorization, b"");
        let tree: Value = serde_json::from_str(&tree).ok()?;
        (tree["checkpoints/state"]["bytes"] == 20_000_000).then_some(())
    });
}

#[test]
fn no_descendant_outlives_its_task_or_a_killed_worker() {
    // Each child notes its id only when it has hidden itself.
    const HIDES: &str = r#"
child="echo \$\$ >> $0/pids-$COHORT_JOB-$COHORT_GENERATION; exec sleep 400"
setsid sh -c "$child" &
env -i sh -c "$child" &
(setsid env -i sh -c "$child" > /dev/null 2>&1 &)
until [ -e "$0/go-$COHORT_JOB" ]; do sleep 0.05; done
"#;
    let folder = &*scratch();
    let dir = &folder.join("cluster");
    let living = |run: &str| {
        let pids = fs::read_to_string(folder.join(format!("pids-{run}"))).unwrap_or_default();
        pids.lines().filter_map(|pid| Stat::of(pid.parse().ok()?)).filter(Stat::is_alive).count()
    };
    let mut first = up_with_slots(dir, 2, &[]);
    detach(dir, folder, "--name short", HIDES);
    detach(dir, folder, "--name long", HIDES);
    eventually("the children", || (living("short-1") + living("long-1") == 6).then_some(()));

    fs::write(folder.join("go-short"), "").expect("written");
    expect_end(dir, "short", "succeeded");
    assert_eq!([living("short-1"), living("long-1")], [0, 3]);

    first.kill();
    let _second = up_with_slots(dir, 2, &[]);
    eventually("the second start", || (living("long-2") == 3).then_some(()));
    assert_eq!(living("long-1"), 0);

    does(dir, "stop long");
    expect_end(dir, "long", "stopped");
    eventually("their end", || (living("long-2") == 0).then_some(()));
}
