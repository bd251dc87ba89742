//! The main job from end to end: training on several hosts, with checkpoints in S3, survives the loss of the leader, a spot
//! interruption and the loss of every host. Needs root for the network namespaces.

mod hosts;
pub mod s3;

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use self::hosts::{BRIDGE_IP, Cluster, Device, Layout, bridged_network};
use self::s3::{BUCKET, S3Server, StallingProxy};
use crate::common::network::OwnNetwork;
use crate::common::{
    Finished, Scratch, ask_json, command, does, eventually, json_lines, repository, run, says,
    scratch, status, submit, submit_local, weights_digest,
};
use crate::gpu::{assert_near, events, traces, with_gpus};

const TEXT: &str = "examples/gpt/shakespeare.txt.gz";
/// Each job saves every 4 steps. The first failures strike after this checkpoint.
const FIRST_CHECKPOINT: u64 = 4;
/// The newest checkpoint when all hosts are lost.
const LAST_CHECKPOINT: u64 = 20;
const LAST_STEP: u64 = 24;

/// What outlives the hosts.
struct Site {
    proxy: StallingProxy,
    s3: S3Server,
    folder: Scratch,
    _network: OwnNetwork,
}

impl Site {
    fn start() -> Option<Self> {
        let network = bridged_network()?;
        let folder = scratch();
        let s3 = S3Server::start(&folder.join("s3"), BRIDGE_IP)?;
        s3.upload(&repository(TEXT), "text.txt.gz");

        let proxy = StallingProxy::start(&s3, BRIDGE_IP);
        proxy.allow_through_step(FIRST_CHECKPOINT);
        Some(Self { proxy, s3, folder, _network: network })
    }

    /// Writes the job file of a tiny GPT with two pipeline stages and two data-parallel replicas.
    fn write_job(&self, device: Device) -> PathBuf {
        let device = if device == Device::MockGpu { "cuda" } else { "cpu" };
        let text = format!(
            "name = 'gpt'
             algorithm = 'transformer'
             channels.train.uri = 's3://{BUCKET}/text.txt.gz'
             hyperparameters = {{ layers = 2, width = 16, heads = 2, sequence_length = 8, learning_rate = 0.01, warmup_steps = 0, validation_fraction = 0.0005 }}
             batch = {{ global = 4, lanes = 4 }}
             resources = {{ ranks = 4, device = '{device}' }}
             parallel.pipeline = 2
             checkpoint.every_steps = 4
             stop.max_steps = {LAST_STEP}"
        );
        let path = self.folder.join("job.toml");
        fs::write(&path, text).expect("written");
        path
    }

    /// Runs the job on one rank, without failures.
    fn run_undisturbed(&self, job: &Path, device: Device) -> Finished {
        let text = format!("channels.train.uri=file://{}", repository(TEXT).display());
        let sets = [&text, "resources.ranks=1", "parallel.pipeline=1"];
        let mut local = submit_local(job, &self.folder.join("undisturbed"), &sets);
        if device == Device::MockGpu {
            with_gpus(&mut local, &self.folder, 1);
        }
        run(&mut local).expect_code(0)
    }
}

fn newest_checkpoint(cluster: &Cluster, name: &str) -> Option<u64> {
    let listed = json_lines(&ask_json(&cluster.config, &["checkpoints", name]).stdout);
    listed.iter().filter_map(|checkpoint| checkpoint["fact"]["step"].as_u64()).max()
}

fn wait_for_checkpoint(cluster: &Cluster, name: &str, step: u64) {
    eventually(&format!("the checkpoint of step {step}"), || {
        newest_checkpoint(cluster, name).filter(|newest| *newest >= step)
    });
}

/// Gives a host a spot notice with ample time, and waits until the leader knows.
fn reclaim(cluster: &Cluster, host: usize) {
    cluster.send_spot_notice(host, 120);
    eventually("the leader to see the notice", || {
        let workers = json_lines(&ask_json(&cluster.config, &["workers"]).stdout);
        workers.iter().any(|worker| worker["state"] == "leaving").then_some(())
    });
}

fn trained_steps(finished: &Finished) -> Vec<u64> {
    events(finished, "step").iter().filter_map(|event| event["step"].as_u64()).collect()
}

/// The greedy continuation of a prompt.
fn complete(cluster: &Cluster, model: &str) -> String {
    does(&cluster.config, &format!("predict {model} --text the --max-tokens 4 --temperature 0"))
        .stdout
}

fn gpt_survives_every_loss(device: Device) {
    let Some(site) = Site::start() else { return };
    let job = site.write_job(device);
    let undisturbed = site.run_undisturbed(&job, device);

    let layout = Layout { subnet: 1, hosts: 4, coordinators: 3, device };
    let mut first = Cluster::start(&site.folder, layout, &site.proxy.address);
    submit(&job, &first.config, &[]).wait_for_checkpoint(FIRST_CHECKPOINT);
    first.kill_leader();

    reclaim(&first, 4);
    site.proxy.allow_through_step(LAST_CHECKPOINT);
    first.wait_for_worker_exit(4);
    first.add_host(&site.proxy.address);
    wait_for_checkpoint(&first, "gpt", LAST_CHECKPOINT);
    site.proxy.wait_for_stalled_upload();
    let before_loss = status(&first.config, "gpt");
    assert!(before_loss["gang"].to_string().contains("host5"), "{before_loss}");
    assert_eq!(before_loss["goodput"]["steps_redone"], 0, "{before_loss}");

    first.destroy();
    fs::remove_file(job).expect("deleted");

    let layout = Layout { subnet: 2, hosts: 3, ..layout };
    let second = Cluster::start(&site.folder, layout, &site.s3.address);
    says(&does(&second.config, "store runs"), "gpt");
    let resumed = does(&second.config, "--json resume gpt --set resources.ranks=2 --follow");
    assert_eq!(trained_steps(&resumed), Vec::from_iter(LAST_CHECKPOINT + 1..=LAST_STEP));
    assert_eq!(resumed.last_json()["sha256"], weights_digest(&undisturbed));
    if device == Device::MockGpu {
        let calls = traces(second.folder()).concat();
        assert!(calls.iter().any(|call| call.kind == "exchange"), "the ranks did not use NCCL");
    }

    does(&second.config, "deploy gpt --name served");
    let result = undisturbed.last_json();
    let model_folder =
        result["model"].as_str().expect("a path").trim_end_matches("/model.safetensors");
    assert_eq!(complete(&second, "served"), complete(&second, model_folder));
}

#[test]
fn a_gpt_survives_the_loss_of_the_leader_a_spot_host_and_all_hosts() {
    gpt_survives_every_loss(Device::Cpu);
}

#[test]
fn a_gpt_on_mock_gpus_survives_the_same() {
    gpt_survives_every_loss(Device::MockGpu);
}

#[test]
fn an_upload_cut_off_by_a_spot_deadline_leaves_the_previous_checkpoint_usable() {
    let Some(site) = Site::start() else { return };
    let job = site.write_job(Device::Cpu);
    let undisturbed = site.run_undisturbed(&job, Device::Cpu);

    let layout = Layout { subnet: 1, hosts: 1, coordinators: 1, device: Device::Cpu };
    let mut cluster = Cluster::start(&site.folder, layout, &site.proxy.address);
    let mut following =
        submit(&job, &cluster.config, &["resources.ranks=1", "parallel.pipeline=1"]);
    following.wait_for_checkpoint(FIRST_CHECKPOINT);
    site.proxy.wait_for_stalled_upload();

    cluster.send_spot_notice(1, 2);
    cluster.wait_for_worker_exit(1);
    assert_eq!(newest_checkpoint(&cluster, "gpt"), Some(FIRST_CHECKPOINT));
    does(&cluster.config, "checkpoint verify gpt");

    cluster.add_host(&site.s3.address);
    let finished = following.finish().expect_code(0);
    let steps = trained_steps(&finished);
    let rewind = steps.windows(2).find(|pair| pair[1] <= pair[0]);
    assert_eq!(rewind.map(|pair| pair[1]), Some(FIRST_CHECKPOINT + 1), "{steps:?}");
    assert_eq!(finished.last_json()["sha256"], weights_digest(&undisturbed));
}

/// The values that `train.py` has printed under a key.
fn printed(finished: &Finished, key: &str) -> Vec<Value> {
    let lines = finished.stdout.lines().map(|line| line.trim_start_matches("r0: "));
    let documents = lines.filter_map(|line| serde_json::from_str::<Value>(line).ok());
    documents.filter_map(|document| document.get(key).cloned()).collect()
}

fn printed_weights(finished: &Finished) -> Vec<f64> {
    let rows = printed(finished, "weights");
    rows.iter().filter_map(Value::as_array).flatten().filter_map(Value::as_f64).collect()
}

#[test]
fn a_pytorch_script_survives_the_same_within_rounding() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: cohort.torch: COHORT_TEST_PYTHON is not set");
    };
    let Some(site) = Site::start() else { return };
    let code = site.folder.join("code");
    fs::create_dir(&code).expect("a folder");
    fs::copy(repository("tests/cluster/main_job/train.py"), code.join("train.py")).expect("copied");
    fs::copy(repository(TEXT), code.join("text.gz")).expect("copied");

    let limit_file = site.folder.join("limit");
    let pause_after = |step: u64| fs::write(&limit_file, step.to_string()).expect("written");
    let run_script = |at: &Path, options: &[&str]| {
        let mut script = command(at, &["run", "--name", "script", "--cold"]);
        script.args(options).args(["--", &python, "train.py"]).arg(&limit_file);
        run(script.current_dir(&code)).expect_code(0)
    };
    pause_after(LAST_STEP);
    let undisturbed = run_script(&site.folder.join("undisturbed"), &["--local"]);

    let layout = Layout { subnet: 1, hosts: 3, coordinators: 3, device: Device::Cpu };
    let mut first = Cluster::start(&site.folder, layout, &site.s3.address);
    pause_after(FIRST_CHECKPOINT + 1);
    run_script(&first.config, &["--ranks", "1..3", "--detach"]);
    wait_for_checkpoint(&first, "script", FIRST_CHECKPOINT);
    first.kill_leader();

    reclaim(&first, 3);
    pause_after(LAST_CHECKPOINT + 1);
    first.wait_for_worker_exit(3);
    wait_for_checkpoint(&first, "script", LAST_CHECKPOINT);

    first.destroy();
    fs::remove_dir_all(&code).expect("deleted");

    let layout = Layout { subnet: 2, hosts: 1, coordinators: 1, ..layout };
    let second = Cluster::start(&site.folder, layout, &site.s3.address);
    pause_after(LAST_STEP);
    let resumed = does(&second.config, "resume script --attach");
    assert_eq!(printed(&resumed, "first_step"), [LAST_CHECKPOINT + 1], "{resumed:?}");
    assert_eq!(printed(&resumed, "ranks"), [1]);
    assert_near(&printed_weights(&resumed), &printed_weights(&undisturbed), 1e-5, "the weights");
}

#[test]
fn the_first_command_of_the_readme_reaches_the_undisturbed_weights() {
    let Some(_network) = crate::common::network::own_network() else { return };
    let mut script = std::process::Command::new("bash");
    script.arg(repository("examples/gpt/run.sh")).arg(crate::common::program_under_test());
    script.env(api::outside::OFFLINE_VARIABLE, "1");
    says(&run(&mut script).expect_code(0), "identical, bit for bit");
}
