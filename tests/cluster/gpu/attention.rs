//! Tests tensor-core attention. Jobs use it by default, and fall back to the plain kernels on a GPU
//! where it gives wrong results.

use std::path::Path;

use super::{TinyModel, assert_near, events_of_kind, losses, read_traces, with_gpus};
use crate::common::{CommandOutput, build_cli_command, cluster_binary, new_scratch_dir, run};

const BF16_OVERRIDES: [&str; 3] =
    ["resources.precision=bf16", "hyperparameters.schedule=constant", "batch.lanes=2"];
/// Set this environment variable to a mock GPU's index to make its tensor cores return wrong
/// results. cuBLAS stays correct on that GPU.
const FAULTY_TENSOR_CORES_VAR: &str = "STANDIN_WRONG_TENSOR_CORES";
const REJECTED_KERNELS: &str = "refused=fast_attention_128,fast_attention_64";

/// Returns the names of the attention kernels launched after the first training step.
fn launched_attention_kernels(folder: &Path) -> Vec<String> {
    let later_calls = read_traces(folder)
        .into_iter()
        .flat_map(|calls| calls.into_iter().skip_while(|call| call.name != "adamw"));
    let kernels =
        later_calls.filter(|call| call.kind == "launch" && call.name.contains("attention"));

    let mut names: Vec<String> = kernels.map(|call| call.name).collect();
    names.sort();
    names.dedup();
    names
}

fn combined_output(job: &CommandOutput) -> String {
    format!("{}{}", job.stdout, job.stderr)
}

#[test]
fn faulty_tensor_cores_cause_a_fallback_to_plain_kernels_with_a_warning() {
    let folder = &*new_scratch_dir();
    let healthy_dir = &folder.join("right");
    let faulty_dir = &folder.join("wrong");
    let fast_run = run(&mut TinyModel::Gpt.on_gpu(healthy_dir, &BF16_OVERRIDES)).expect_code(0);
    let kernels = ["fast_attention_64", "fast_attention_d_keys_64", "fast_attention_d_queries_64"];
    assert_eq!(launched_attention_kernels(healthy_dir), kernels);
    assert!(
        !combined_output(&fast_run).contains("differs from the reference kernel"),
        "{fast_run:?}"
    );

    let fallback_run =
        run(TinyModel::Gpt.on_gpu(faulty_dir, &BF16_OVERRIDES).env(FAULTY_TENSOR_CORES_VAR, "0"))
            .expect_code(0);
    assert_eq!(
        launched_attention_kernels(faulty_dir),
        ["attention", "attention_d_keys", "attention_d_queries"]
    );
    let warning =
        "the kernel fast_attention_64 differs from the reference kernel (its output is off by";
    let log = run(&mut build_cli_command(&faulty_dir.join("cluster"), &["logs", "tiny"])).stdout;
    assert!(log.contains(warning), "{log}");
    let status = events_of_kind(&fallback_run, "status").pop().expect("a status");
    assert!(
        status["warning"].to_string().contains("differs from the reference kernel"),
        "{status}"
    );

    // Omit the first override, so that the CPU reference runs in f32.
    let cpu_run =
        run(&mut TinyModel::Gpt.on_cpu(&folder.join("exact"), &BF16_OVERRIDES[1..])).expect_code(0);
    assert_near(&losses(&fallback_run), &losses(&cpu_run), 1e-2, "with the plain kernels");
    assert_near(&losses(&fast_run), &losses(&cpu_run), 1e-2, "with the fast kernels");

    // Resuming on a GPU that uses the fast kernels is rejected, because the results would not be
    // bit-identical.
    let resume_args = ["--json", "resume", "tiny", "--local", "--set", "stop.max_steps=4"];
    let mut resume = build_cli_command(&faulty_dir.join("cluster"), &resume_args);
    let rejection = combined_output(&run(with_gpus(&mut resume, faulty_dir, 1)));
    assert!(rejection.contains(REJECTED_KERNELS) && rejection.contains("relaxed"), "{rejection}");
}

#[test]
fn ranks_of_a_strict_job_must_use_the_same_kernels() {
    let folder = &*new_scratch_dir();
    let overrides = [&BF16_OVERRIDES[..], &["resources.ranks=2"]].concat();
    let last_event =
        run(TinyModel::Gpt.on_gpu(folder, &overrides).env(FAULTY_TENSOR_CORES_VAR, "1"))
            .expect_code(7)
            .last_json();
    let reason = last_event["reason"].as_str().expect("a reason");
    assert!(
        reason.contains("ranks 0 and 1 differ") && reason.contains(REJECTED_KERNELS),
        "{reason}"
    );
}

#[test]
fn the_check_names_a_kernel_that_differs_from_the_plain_one() {
    let folder = &*new_scratch_dir();
    let mut check = cluster_binary();
    check
        .args(["check", "gpu", "--only", "operations"])
        .env("STANDIN_GPUS", "1")
        .env(FAULTY_TENSOR_CORES_VAR, "0");
    let text = run(with_gpus(&mut check, folder, 1)).expect_code(1).stdout;

    let failure_line =
        text.lines().find(|line| line.contains("FAILED   GPU 0, operations in bf16"));
    for kernel in ["fast_attention_64", "fast_attention_128"] {
        let expected_message = format!("the kernel {kernel} differs from the reference kernel");
        assert!(failure_line.is_some_and(|line| line.contains(&expected_message)), "{text}");
    }
}
