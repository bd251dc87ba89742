//! Trains on two hosts with two mock GPUs each. The bytes that the mock NCCL sees in a step must
//! equal those that `cluster plan` reports, and the weights those of a single rank.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::TinyModel::Gpt;
use super::counts::last_steps;
use super::{GpuCall, assert_near, losses, with_mock_libraries};
use crate::common::{
    CommandOutput, RunningProcess, build_cli_command, eventually, free_ports, invoke_cli_json,
    json_lines, new_scratch_dir, repo_path, roles, run, submit, weights_digest, with_overrides,
};

const BATCH: [&str; 2] = ["batch.global=8", "batch.lanes=8"];
const FOUR_GPUS: [&str; 2] = ["resources.device=cuda", "resources.ranks=4"];

/// Starts a coordinator and two workers. Returns the client's configuration file and the processes.
fn start_cluster(folder: &Path) -> (PathBuf, Vec<RunningProcess>) {
    roles::create_certificates(folder);
    let ports = free_ports(1);
    let write_config = |name: &str| roles::write_config(folder, name, 1, ("127.0.0.1", &ports), "");
    let client_config = write_config("coordinator");
    let mut processes = vec![roles::start_coordinator(&client_config)];

    let search_path = std::env::var("PATH").unwrap_or_default();
    for (name, gpus) in [("w1", "0,1"), ("w2", "2,3")] {
        let args = ["worker", "--slots", "2", "--name", name];
        let mut worker = build_cli_command(&write_config(name), &args);
        with_mock_libraries(&mut worker, folder)
            .env("PATH", format!("{}:{search_path}", repo_path("tests/gpu").display()))
            .env("CUDA_VISIBLE_DEVICES", gpus)
            .env("STANDIN_GPUS_PER_HOST", "2")
            .env("COHORT_HOST_LABEL", name)
            .env("COHORT_SKIP_GPU_TEST", "1");
        processes.push(RunningProcess::start(&mut worker));
    }

    eventually("both workers take work", || {
        let workers = json_lines(&invoke_cli_json(&client_config, &["workers"]).stdout);
        let attached = workers.iter().filter(|worker| worker["state"] == "attached");
        (attached.count() == 2).then_some(())
    });
    (client_config, processes)
}

/// Trains with the `parallel` settings, and compares the traffic with the plan. Returns the job's
/// output and the calls of its last step.
fn train_and_check_traffic(parallel: &[&str]) -> (CommandOutput, Vec<GpuCall>) {
    let folder = &*new_scratch_dir();
    let job = Gpt.write_job(&folder.join("job"));
    let overrides = [&BATCH[..], &FOUR_GPUS[..], parallel].concat();

    let (client_config, processes) = start_cluster(folder);
    let output = submit(&job, &client_config, &overrides).finish().expect_code(0);
    processes.into_iter().rev().for_each(RunningProcess::stop);
    let calls = last_steps(folder, 4).concat();

    let args = ["plan", job.to_str().expect("UTF-8"), "--json", "--hosts", "2", "--gpus", "2"];
    let plan_command = build_cli_command(&folder.join("plan"), &args);
    let plan_output = run(&mut with_overrides(plan_command, &overrides)).expect_code(0);
    let plan: Value = serde_json::from_str(&plan_output.stdout).expect("JSON");

    for link in ["inside_hosts", "between_hosts"] {
        let measured: u64 =
            calls.iter().filter(|call| call.name == link).map(|call| call.bytes).sum();
        assert!(measured > 0, "{link} with {parallel:?}");
        assert_eq!(plan["given"]["traffic"][link], measured, "{link} with {parallel:?}");
    }
    (output, calls)
}

#[test]
fn the_plan_also_counts_stages_tensor_groups_and_bf16_gathers() {
    train_and_check_traffic(&["parallel.pipeline=2", "parallel.tensor=2"]);
    train_and_check_traffic(&["parallel.zero=1", "resources.precision=bf16"]);
    train_and_check_traffic(&["parallel.gradient_precision=bf16"]);
}

#[test]
fn the_plan_counts_the_bytes_that_nccl_sends() {
    let folder = &*new_scratch_dir();
    let single_rank = run(&mut Gpt.on_gpu(folder, &BATCH)).expect_code(0);
    let expected_digest = weights_digest(&single_rank);

    let ordered_settings: [&[&str]; 3] = [
        &["parallel.zero=0"],
        &["parallel.zero=3"],
        &["parallel.zero=3", "parallel.shard_group=2"],
    ];
    for parallel in ordered_settings {
        let (output, _) = train_and_check_traffic(parallel);
        assert_eq!(output.last_json()["sha256"], expected_digest, "{parallel:?}");
    }

    let (output, calls) =
        train_and_check_traffic(&["parallel.zero=3", "parallel.determinism=relaxed"]);
    assert!(calls.iter().any(|call| call.name == "ncclReduceScatter"));
    assert_near(&losses(&output), &losses(&single_rank), 1e-4, "relaxed");
}
