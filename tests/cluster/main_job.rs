//! End-to-end tests of Cohort's main use case: multi-host training with checkpoints in S3 survives
//! the loss of the leader, a spot interruption and the loss of every host. The network namespaces
//! require root.

mod hosts;
pub mod s3;

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use self::hosts::{BRIDGE_IP, ClusterLayout, Device, MultiHostCluster, create_bridged_network};
use self::s3::{BUCKET, S3Server, StallingProxy};
use crate::common::network::NetworkNamespaceGuard;
use crate::common::{
    CommandOutput, ScratchDir, assert_output_contains, build_cli_command, eventually,
    fetch_job_status, invoke_cli_json, invoke_cli_ok, json_lines, new_scratch_dir, repo_path, run,
    submit, submit_local, weights_digest,
};
use crate::gpu::{assert_near, events_of_kind, read_traces, with_gpus};

const TRAINING_TEXT_PATH: &str = "examples/gpt/shakespeare.txt.gz";
/// Each job saves a checkpoint every 4 steps. The first failures are injected after this step.
const FIRST_CHECKPOINT_STEP: u64 = 4;
/// The step of the latest checkpoint at the time all hosts are lost.
const LAST_CHECKPOINT_STEP: u64 = 20;
const LAST_STEP: u64 = 24;

/// The storage and network, which outlive the hosts.
struct TestEnvironment {
    proxy: StallingProxy,
    s3: S3Server,
    folder: ScratchDir,
    _network: NetworkNamespaceGuard,
}

impl TestEnvironment {
    fn start() -> Option<Self> {
        let network = create_bridged_network()?;
        let folder = new_scratch_dir();
        let s3 = S3Server::start(&folder.join("s3"), BRIDGE_IP)?;
        s3.upload(&repo_path(TRAINING_TEXT_PATH), "text.txt.gz");

        let proxy = StallingProxy::start(&s3, BRIDGE_IP);
        proxy.allow_through_step(FIRST_CHECKPOINT_STEP);
        Some(Self { proxy, s3, folder, _network: network })
    }

    /// Writes the job file of a tiny GPT with two pipeline stages and two data-parallel replicas.
    fn write_job(&self, device: Device) -> PathBuf {
        let device = if device == Device::MockGpu { "cuda" } else { "cpu" };
        let job_toml = format!(
            "name = 'gpt'
             algorithm = 'transformer'
             channels.train.uri = 's3://{BUCKET}/text.txt.gz'
             hyperparameters = {{ layers = 2, width = 16, heads = 2, sequence_length = 8, learning_rate = 0.01, warmup_steps = 0, validation_fraction = 0.0005 }}
             batch = {{ global = 4, lanes = 4 }}
             resources = {{ ranks = 4, device = '{device}', precision = 'f32' }}
             parallel.pipeline = 2
             checkpoint.every_steps = 4
             stop.max_steps = {LAST_STEP}"
        );

        let path = self.folder.join("job.toml");
        fs::write(&path, job_toml).expect("written");
        path
    }

    /// Runs the job on one rank, without failures.
    fn run_baseline(&self, job: &Path, device: Device) -> CommandOutput {
        let train_channel =
            format!("channels.train.uri=file://{}", repo_path(TRAINING_TEXT_PATH).display());
        let overrides = [&train_channel, "resources.ranks=1", "parallel.pipeline=1"];
        let mut local_run = submit_local(job, &self.folder.join("undisturbed"), &overrides);
        if device == Device::MockGpu {
            with_gpus(&mut local_run, &self.folder, 1);
        }
        run(&mut local_run).expect_code(0)
    }
}

fn latest_checkpoint_step(cluster: &MultiHostCluster, name: &str) -> Option<u64> {
    let checkpoints = json_lines(&invoke_cli_json(&cluster.config, &["checkpoints", name]).stdout);
    checkpoints.iter().filter_map(|checkpoint| checkpoint["fact"]["step"].as_u64()).max()
}

fn wait_for_checkpoint(cluster: &MultiHostCluster, name: &str, step: u64) {
    eventually(&format!("the checkpoint of step {step}"), || {
        latest_checkpoint_step(cluster, name).filter(|latest_step| *latest_step >= step)
    });
}

/// Sends a host a spot notice with a generous deadline, and waits until the leader has seen it.
fn reclaim_spot_host(cluster: &MultiHostCluster, host: usize) {
    cluster.send_spot_notice(host, 120);
    eventually("the leader to see the notice", || {
        let workers = json_lines(&invoke_cli_json(&cluster.config, &["workers"]).stdout);
        workers.iter().any(|worker| worker["state"] == "leaving").then_some(())
    });
}

fn trained_steps(output: &CommandOutput) -> Vec<u64> {
    events_of_kind(output, "step").iter().filter_map(|event| event["step"].as_u64()).collect()
}

/// Returns the model's greedy continuation of a fixed prompt.
fn complete_prompt(cluster: &MultiHostCluster, model: &str) -> String {
    invoke_cli_ok(
        &cluster.config,
        &format!("predict {model} --text the --max-tokens 4 --temperature 0"),
    )
    .stdout
}

fn check_gpt_survives_all_failures(device: Device) {
    let Some(environment) = TestEnvironment::start() else { return };
    let job = environment.write_job(device);
    let baseline = environment.run_baseline(&job, device);

    let layout = ClusterLayout {
        subnet: 1,
        host_count: 4,
        coordinator_count: 3,
        device,
        runs_scripts: false,
    };
    let mut original_cluster =
        MultiHostCluster::start(&environment.folder, layout, &environment.proxy.address);
    submit(&job, &original_cluster.config, &[]).wait_for_checkpoint(FIRST_CHECKPOINT_STEP);
    original_cluster.kill_leader();

    reclaim_spot_host(&original_cluster, 4);
    environment.proxy.allow_through_step(LAST_CHECKPOINT_STEP);
    original_cluster.wait_for_worker_exit(4);
    original_cluster.add_host(&environment.proxy.address);
    wait_for_checkpoint(&original_cluster, "gpt", LAST_CHECKPOINT_STEP);
    environment.proxy.wait_for_stalled_upload();
    let status_before_loss = fetch_job_status(&original_cluster.config, "gpt");
    // `gang` lists the worker of each rank.
    assert!(status_before_loss["gang"].to_string().contains("host5"), "{status_before_loss}");
    assert_eq!(status_before_loss["goodput"]["steps_redone"], 0, "{status_before_loss}");

    original_cluster.destroy();
    fs::remove_file(job).expect("deleted");

    let layout = ClusterLayout { subnet: 2, host_count: 3, ..layout };
    let new_cluster = MultiHostCluster::start(&environment.folder, layout, &environment.s3.address);
    assert_output_contains(&invoke_cli_ok(&new_cluster.config, "store runs"), "gpt");
    let resumed_run =
        invoke_cli_ok(&new_cluster.config, "--json resume gpt --set resources.ranks=2 --follow");
    assert_eq!(trained_steps(&resumed_run), Vec::from_iter(LAST_CHECKPOINT_STEP + 1..=LAST_STEP));
    assert_eq!(resumed_run.last_json()["sha256"], weights_digest(&baseline));
    if device == Device::MockGpu {
        let calls = read_traces(new_cluster.folder()).concat();
        assert!(calls.iter().any(|call| call.kind == "exchange"), "the ranks did not use NCCL");
    }

    invoke_cli_ok(&new_cluster.config, "deploy gpt --name served");
    let result = baseline.last_json();
    let model_folder =
        result["model"].as_str().expect("a path").trim_end_matches("/model.safetensors");
    assert_eq!(
        complete_prompt(&new_cluster, "served"),
        complete_prompt(&new_cluster, model_folder)
    );
}

#[test]
fn a_gpt_survives_the_loss_of_the_leader_a_spot_host_and_all_hosts() {
    check_gpt_survives_all_failures(Device::Cpu);
}

#[test]
fn a_gpt_on_mock_gpus_survives_leader_and_host_failures() {
    check_gpt_survives_all_failures(Device::MockGpu);
}

#[test]
fn an_upload_cut_off_by_a_spot_deadline_leaves_the_previous_checkpoint_usable() {
    let Some(environment) = TestEnvironment::start() else { return };
    let job = environment.write_job(Device::Cpu);
    let baseline = environment.run_baseline(&job, Device::Cpu);

    let layout = ClusterLayout {
        subnet: 1,
        host_count: 1,
        coordinator_count: 1,
        device: Device::Cpu,
        runs_scripts: false,
    };
    let mut cluster =
        MultiHostCluster::start(&environment.folder, layout, &environment.proxy.address);
    let mut job_process =
        submit(&job, &cluster.config, &["resources.ranks=1", "parallel.pipeline=1"]);
    job_process.wait_for_checkpoint(FIRST_CHECKPOINT_STEP);
    environment.proxy.wait_for_stalled_upload();

    // Give host 1 a deadline of two seconds.
    cluster.send_spot_notice(1, 2);
    cluster.wait_for_worker_exit(1);
    assert_eq!(latest_checkpoint_step(&cluster, "gpt"), Some(FIRST_CHECKPOINT_STEP));
    invoke_cli_ok(&cluster.config, "checkpoint verify gpt");

    cluster.add_host(&environment.s3.address);
    let output = job_process.finish().expect_code(0);
    let steps = trained_steps(&output);
    let rewind = steps.windows(2).find(|pair| pair[1] <= pair[0]);
    assert_eq!(rewind.map(|pair| pair[1]), Some(FIRST_CHECKPOINT_STEP + 1), "{steps:?}");
    assert_eq!(output.last_json()["sha256"], weights_digest(&baseline));
}

/// Returns the values that `train.py` printed under `key`.
fn printed_values(output: &CommandOutput, key: &str) -> Vec<Value> {
    let lines = output.stdout.lines().map(|line| line.trim_start_matches("r0: "));
    let documents = lines.filter_map(|line| serde_json::from_str::<Value>(line).ok());
    documents.filter_map(|document| document.get(key).cloned()).collect()
}

fn printed_weights(output: &CommandOutput) -> Vec<f64> {
    let rows = printed_values(output, "weights");
    rows.iter().filter_map(Value::as_array).flatten().filter_map(Value::as_f64).collect()
}

#[test]
fn a_pytorch_script_survives_leader_and_host_failures_within_rounding_error() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        return eprintln!("SKIPPED: cohort.torch: COHORT_TEST_PYTHON is not set");
    };
    let Some(environment) = TestEnvironment::start() else { return };

    let code_dir = environment.folder.join("code");
    fs::create_dir(&code_dir).expect("a folder");
    fs::copy(repo_path("tests/cluster/main_job/train.py"), code_dir.join("train.py"))
        .expect("copied");
    fs::copy(repo_path(TRAINING_TEXT_PATH), code_dir.join("text.gz")).expect("copied");

    let step_limit_file = environment.folder.join("limit");
    let pause_after = |step: u64| fs::write(&step_limit_file, step.to_string()).expect("written");
    let run_script = |cluster_path: &Path, options: &[&str]| {
        let mut script = build_cli_command(cluster_path, &["run", "--name", "script", "--cold"]);
        script.args(options).args(["--", &python, "train.py"]).arg(&step_limit_file);
        run(script.current_dir(&code_dir)).expect_code(0)
    };

    pause_after(LAST_STEP);
    let baseline = run_script(&environment.folder.join("undisturbed"), &["--local"]);

    let layout = ClusterLayout {
        subnet: 1,
        host_count: 3,
        coordinator_count: 3,
        device: Device::Cpu,
        runs_scripts: true,
    };
    let mut original_cluster =
        MultiHostCluster::start(&environment.folder, layout, &environment.s3.address);
    pause_after(FIRST_CHECKPOINT_STEP + 1);
    run_script(&original_cluster.config, &["--ranks", "1..3", "--detach"]);
    wait_for_checkpoint(&original_cluster, "script", FIRST_CHECKPOINT_STEP);
    original_cluster.kill_leader();

    reclaim_spot_host(&original_cluster, 3);
    pause_after(LAST_CHECKPOINT_STEP + 1);
    original_cluster.wait_for_worker_exit(3);
    wait_for_checkpoint(&original_cluster, "script", LAST_CHECKPOINT_STEP);

    original_cluster.destroy();
    fs::remove_dir_all(&code_dir).expect("deleted");

    let layout = ClusterLayout { subnet: 2, host_count: 1, coordinator_count: 1, ..layout };
    let new_cluster = MultiHostCluster::start(&environment.folder, layout, &environment.s3.address);
    pause_after(LAST_STEP);
    let resumed_run = invoke_cli_ok(&new_cluster.config, "resume script --attach");
    assert_eq!(
        printed_values(&resumed_run, "first_step"),
        [LAST_CHECKPOINT_STEP + 1],
        "{resumed_run:?}"
    );
    assert_eq!(printed_values(&resumed_run, "ranks"), [1]);
    assert_near(&printed_weights(&resumed_run), &printed_weights(&baseline), 1e-5, "the weights");
}

#[test]
fn the_readme_quickstart_reproduces_the_baseline_weights() {
    let Some(_network) = crate::common::network::enter_network_namespace() else { return };
    let mut script = std::process::Command::new("bash");
    script.arg(repo_path("examples/gpt/run.sh")).arg(crate::common::binary_under_test());
    script.env(api::offline::OFFLINE_VARIABLE, "1");
    assert_output_contains(&run(&mut script).expect_code(0), "identical, bit for bit");
}
