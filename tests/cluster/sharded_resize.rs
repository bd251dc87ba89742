//! Tests that elastic jobs with sharded state grow and shrink in place, with identical weights.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::common::lease::{SHORT_LEASE, set_lease};
use crate::common::{
    RunningProcess, eventually, fetch_job_status, free_ports, invoke_cli_ok, new_scratch_dir,
    roles, run, submit, submit_local, train_reference_digest, wait_for_leader, write_small_job,
};
use crate::lora::model_folder;

/// A tied Llama with dropout, and two microbatches in each of its 8 lanes. The learning rate is
/// constant, so that the last step can be chosen after the resizing.
const JOB_OVERRIDES: &[&str] = &[
    "hyperparameters.family=llama",
    "hyperparameters.tied=true",
    "hyperparameters.dropout=0.1",
    "hyperparameters.sequence_length=8",
    "hyperparameters.schedule=constant",
    "hyperparameters.warmup_steps=0",
    "batch.microbatch=1",
    "resources.precision=bf16",
    "checkpoint.every_steps=0",
];

/// A job that trains until it is stopped, on a cluster whose workers come and go.
struct ElasticJob {
    folder: PathBuf,
    config: PathBuf,
    ports: Vec<u16>,
    follower: RunningProcess,
    _coordinator: RunningProcess,
}

impl ElasticJob {
    /// Starts a coordinator without workers, and submits the job.
    fn submit(folder: &Path, job_file: &Path, overrides: &[&str]) -> Self {
        let ports = free_ports(1);
        roles::create_certificates(folder);
        let http = "[http]\nlisten = \"127.0.0.1:0\"\n";
        let config = roles::write_config(folder, "n1", 1, ("127.0.0.1", &ports), http);
        set_lease(&config, SHORT_LEASE);
        let coordinator = roles::start_coordinator(&config);
        wait_for_leader(&config);

        let overrides = [overrides, &["stop.max_steps=1000000"]].concat();
        let follower = submit(job_file, &config, &overrides);
        Self { folder: folder.to_owned(), config, ports, follower, _coordinator: coordinator }
    }

    fn add_worker(&self, name: &str, slots: u32) -> RunningProcess {
        roles::start_worker(&self.folder, name, slots, &self.ports)
    }

    /// Waits until the job has trained for a few steps on this number of ranks.
    fn wait_for_training(&mut self, ranks: usize) {
        let status = self.follower.wait_for(&format!("{ranks} ranks"), |event| {
            let rank_count = event["gang"].as_array().map_or(0, Vec::len);
            event["event"] == "status" && event["phase"] == "running" && rank_count == ranks
        });
        assert_eq!(status["regroups"], status["restarts"], "in place: {status}");

        let event = self.follower.wait_for_step(1);
        self.follower.wait_for_step(event["step"].as_u64().expect("a step") + 3);
    }

    fn wait_for_phase(&self, phase: &str) -> Value {
        eventually(phase, || {
            Some(fetch_job_status(&self.config, "small")).filter(|status| status["phase"] == phase)
        })
    }

    /// Finishes the job, and compares its model with that of an unsharded job on one rank.
    fn assert_matches_one_rank(&self, job_file: &Path, overrides: &[&str]) {
        invoke_cli_ok(&self.config, "stop small");
        let stopped = self.wait_for_phase("stopped");

        // A job that lost a shard would start over, and reach the same weights.
        let log = invoke_cli_ok(&self.config, "logs small").stdout;
        assert!(log.contains("regrouped at step"), "{log}");
        assert!(!log.contains("a part of the state"), "{log}");

        let saved_step = stopped["checkpoint"]["step"].as_u64().expect("a checkpoint");
        let step_limit = format!("stop.max_steps={}", saved_step + 1);
        invoke_cli_ok(&self.config, &format!("resume small --set {step_limit}"));
        let status = self.wait_for_phase("succeeded");

        let overrides = [overrides, &["resources.ranks=1", step_limit.as_str()]].concat();
        let expected_digest = train_reference_digest(job_file, &self.folder, &overrides);
        assert_eq!(status["model"]["sha256"], expected_digest.as_str(), "{status}");
    }
}

#[test]
fn shard_groups_grow_and_shrink_without_copies() {
    let folder = &*new_scratch_dir();
    let job_file = write_small_job(folder, "");
    let mesh = [
        "resources.ranks={ min = 2, max = 6 }",
        "parallel.zero=3",
        "parallel.shard_group=2",
        "parallel.copies=false",
    ];
    let mut job = ElasticJob::submit(folder, &job_file, &[JOB_OVERRIDES, &mesh].concat());

    let leaving_worker = job.add_worker("leaving", 2);
    job.wait_for_training(2);

    // Five ranks form a single group, and six form three groups with unequal numbers of lanes.
    let _staying_worker = job.add_worker("staying", 3);
    job.wait_for_training(5);
    let mut failing_worker = job.add_worker("failing", 1);
    job.wait_for_training(6);

    // Only the other groups have the state of the ranks that leave.
    leaving_worker.stop();
    job.wait_for_training(4);
    failing_worker.kill_all();
    job.wait_for_training(3);

    job.assert_matches_one_rank(&job_file, JOB_OVERRIDES);
}

#[test]
fn a_resized_lora_job_reshards_its_frozen_weights() {
    let folder = &*new_scratch_dir();
    let job_file = write_small_job(folder, "");
    let base_overrides = [JOB_OVERRIDES, &["stop.max_steps=2"]].concat();
    let base_run = run(&mut submit_local(&job_file, &folder.join("base"), &base_overrides));
    let base_model = format!("model.from={}", model_folder(&base_run.expect_code(0)).display());

    // Matrices with and without an adapter get their frozen weights in different ways.
    let adapter = [
        base_model.as_str(),
        "hyperparameters.lora_rank=2",
        "hyperparameters.lora_dropout=0.2",
        "hyperparameters.lora_targets=q_proj,down_proj",
    ];
    let overrides = [JOB_OVERRIDES, &adapter].concat();
    let mesh = ["resources.ranks={ min = 1, max = 3 }", "parallel.zero=3"];
    let mut job = ElasticJob::submit(folder, &job_file, &[&overrides[..], &mesh].concat());

    let mut failing_worker = job.add_worker("failing", 1);
    job.wait_for_training(1);
    let leaving_worker = job.add_worker("leaving", 1);
    let _staying_worker = job.add_worker("staying", 1);
    job.wait_for_training(3);

    failing_worker.kill_all();
    job.wait_for_training(2);
    leaving_worker.stop();
    job.wait_for_training(1);

    job.assert_matches_one_rank(&job_file, &overrides);
}
