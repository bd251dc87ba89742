//! Tests `cluster check gpu`, the workers' GPU self-test, and the error messages for a missing GPU
//! or library.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::TinyModel;
use crate::common::{
    CommandOutput, RunningProcess, build_cli_command, cluster_binary, eventually, invoke_cli,
    invoke_cli_json, new_scratch_dir, run,
};

/// Builds a `cluster check gpu` command for `gpus` mock GPUs, with the smallest problem sizes.
fn check_command(folder: &Path, gpus: u32, arguments: &[&str]) -> Command {
    let mut command = cluster_binary();
    command.args(["check", "gpu"]).args(arguments);
    if !arguments.contains(&"--time") {
        command.args(["--time", "0s"]);
    }
    with_gpus(&mut command, folder, gpus);
    command
}

/// Sets the number of GPUs for both the worker and the mock driver.
fn with_gpus<'a>(command: &'a mut Command, folder: &Path, gpus: u32) -> &'a mut Command {
    super::with_gpus(command, folder, gpus).env("STANDIN_GPUS", gpus.to_string())
}

/// Creates a folder of mock libraries with an unusable NVRTC: a symlink to libm. If the file were
/// simply missing, the host's real NVRTC might be loaded.
fn libraries_without_nvrtc(folder: &Path) -> PathBuf {
    let mocks_dir = cuda::testing::mock_library_dir();
    let libraries = folder.join("libraries");
    let libm_path =
        cuda::library::Library::find("libm", &["libm.so.6"], &[], "").expect("found").path;

    std::fs::create_dir_all(&libraries).expect("a folder");
    let links = ["libcuda.so.1", "libcublasLt.so.13"].map(|name| (mocks_dir.join(name), name));
    for (file, name) in links.into_iter().chain([(libm_path, "libnvrtc.so.13")]) {
        std::os::unix::fs::symlink(file, libraries.join(name)).expect("linked");
    }
    libraries
}

/// Formats each check in the report as `STATE GPU NAME`.
pub(super) fn check_summaries(report: &Value) -> Vec<String> {
    let field =
        |check: &Value, key: &str| check[key].to_string().replace('"', "").replace("null", "-");
    let summarize = |check: &Value| ["state", "gpu", "name"].map(|key| field(check, key)).join(" ");
    report["checks"].as_array().expect("checks").iter().map(summarize).collect()
}

pub(super) fn assert_contains_all(text: &str, parts: &[&str]) {
    parts.iter().for_each(|part| assert!(text.contains(part), "`{part}` is missing: {text}"));
}

fn assert_one_line_error(output: &CommandOutput, parts: &[&str]) {
    assert_eq!(output.stderr.lines().count(), 1, "{output:?}");
    assert_contains_all(&output.stderr, parts);
}

#[test]
fn the_check_passes_on_mock_gpus() {
    let folder = &*new_scratch_dir();
    let arguments = ["--json", "--time", "300ms", "--max-size", "1KiB"];
    let report = run(&mut check_command(folder, 2, &arguments)).expect_code(0).last_json();

    let precisions = &["f32", "tf32", "bf16", "fp8"];
    let per_gpu_checks = |part: &'static str, count: usize| {
        (0..2).flat_map(move |gpu| {
            precisions[..count].iter().map(move |it| format!("passed {gpu} {part} in {it}"))
        })
    };
    let serving_checks = (0..2).flat_map(|gpu| {
        inference::gpu::CHECKED_FORMATS.map(|format| format!("passed {gpu} serving in {format}"))
    });
    let other_checks = ["all-reduce", "training", "repeated training", "recovery on 2 GPUs"];
    let other_checks = other_checks.map(|name| format!("passed - {name}"));
    let expected: Vec<String> = per_gpu_checks("operations", 4)
        .chain(serving_checks)
        .chain(per_gpu_checks("speed", 3))
        .chain(other_checks)
        .collect();
    assert_eq!((check_summaries(&report), &report["passed"]), (expected, &Value::Bool(true)));

    let names = report["libraries"].as_array().expect("libraries").iter().map(|it| &it["name"]);
    assert!(names.eq(["driver", "NVRTC", "cuBLAS", "NCCL"]), "{report}");
    let all_reduce = &report["all_reduce"][0];
    assert_eq!([&all_reduce["bytes"], &all_reduce["count"], &all_reduce["wrong"]], [8, 2, 0]);
    // With two ranks, the bus bandwidth factor 2 (n - 1) / n is 1.
    assert_eq!(all_reduce["bus_bandwidth"], all_reduce["algorithm_bandwidth"]);
}

#[test]
fn the_check_reports_faulty_crashing_and_hanging_gpus_and_continues() {
    let folder = &*new_scratch_dir();
    let mut command = check_command(folder, 3, &["--only", "speed"]);
    command.envs([("STANDIN_WRONG_GPU", "0"), ("STANDIN_CRASHING_GPU", "1")]);
    // With the mocks under `$HOME`, the report abbreviates their path with `~`.
    command.env(
        "HOME",
        cuda::testing::mock_library_dir().join("..").canonicalize().expect("a folder"),
    );
    let text = run(&mut command).expect_code(1).stdout;
    let check_label = "speed: a matrix product of 64 x 64 in f32:";
    assert_contains_all(
        &text,
        &[
            "Cohort 0.1.0",
            "cuBLAS   13.0.0, ~/",
            &format!("FAILED   GPU 0, {check_label} a matrix product has"),
            &format!("FAILED   GPU 1, {check_label} its process crashed (signal: 6"),
            "passed   GPU 2, speed in bf16: ",
            "skipped  training: not in --only",
        ],
    );
    assert!(text.trim_end().ends_with("\n3 passed, 2 failed, 4 skipped"), "{text}");

    let mut command = check_command(folder, 1, &["--only", "speed", "--timeout", "1s"]);
    let text = run(command.env("STANDIN_HANGING_GPU", "0")).expect_code(1).stdout;
    assert_contains_all(
        &text,
        &["FAILED   GPU 0, speed: ", "it hangs", "0 passed, 1 failed, 4 skipped"],
    );

    let faulty_output =
        run(check_command(folder, 1, &["--json", "--only", "operations"])
            .env("STANDIN_WRONG_GPU", "0"));
    let report = faulty_output.expect_code(1).last_json();
    assert_eq!(
        (check_summaries(&report)[0].as_str(), &report["passed"]),
        ("failed 0 operations in f32", &false.into())
    );
    assert_contains_all(
        &report["checks"][0]["detail"].to_string(),
        &["differ from the CPU", "is off by"],
    );

    let mut command = check_command(folder, 1, &["--only", "serving"]);
    let text = run(command.env("STANDIN_WRONG_TENSOR_CORES", "0")).expect_code(1).stdout;
    // The other checks pass by falling back to the plain kernels.
    assert_contains_all(
        &text,
        &["FAILED   GPU 0, serving: the fast kernels: ", "5 passed, 1 failed"],
    );
}

#[test]
fn unsupported_checks_are_skipped_with_a_reason() {
    let folder = &*new_scratch_dir();
    let mut turing_command = check_command(folder, 1, &["--only", "speed,all-reduce,training"]);
    let expected = [
        "skipped  GPU 0, speed in bf16: Stand-in GPU (sm_75) cannot multiply in bf16",
        "skipped  all-reduce: this host has only one usable GPU",
        "passed   recovery on 1 GPU",
        "skipped  recovery on 2 GPUs",
    ];
    assert_contains_all(
        &run(turing_command.env("STANDIN_ARCHITECTURE", "75")).expect_code(0).stdout,
        &expected,
    );

    let mut without_nccl = check_command(folder, 2, &["--only", "all-reduce"]);
    let output =
        run(without_nccl.env("COHORT_NCCL_LIBRARY", folder.join("libnccl.so.2"))).expect_code(1);
    assert_contains_all(&output.stdout, &["skipped  all-reduce: ", "NCCL", "0 passed, 0 failed"]);
    assert_one_line_error(&output, &["nothing was checked"]);
}

#[test]
fn a_v100_uses_the_cuda_12_libraries() {
    let folder = &*new_scratch_dir();
    let mocks_dir = cuda::testing::mock_library_dir();
    let check_on_volta = |libraries: &[&Path]| {
        let mut command = check_command(folder, 1, &["--only", "speed"]);
        let search_path = std::env::join_paths(libraries).expect("paths");
        run(command
            .env(cuda::library::LIBRARY_DIRS_ENV_VAR, search_path)
            .env("STANDIN_ARCHITECTURE", "70"))
    };

    let cuda12_dir = folder.join("cuda12");
    std::fs::create_dir(&cuda12_dir).expect("a folder");
    let link =
        |name| std::os::unix::fs::symlink(mocks_dir.join("libcuda.so.1"), cuda12_dir.join(name));
    link("libnvrtc.so.12").expect("linked");

    // Skip this case if the host has a real cuBLAS 12.
    if cuda::library::Library::find("cuBLAS", &["libcublasLt.so.12"], &[], "").is_err() {
        let expected = ["(sm_70) needs the libraries of CUDA 12", "extra `cuda12`", "-cu12"];
        assert_one_line_error(
            &check_on_volta(&[&cuda12_dir, &mocks_dir]).expect_code(1),
            &expected,
        );
    }

    link("libcublasLt.so.12").expect("linked");
    // The CUDA 13 NVRTC comes first in the search path, and would fail if it were chosen.
    let text =
        check_on_volta(&[&libraries_without_nvrtc(folder), &cuda12_dir]).expect_code(0).stdout;
    let expected =
        ["driver   for CUDA 13.0", "passed   GPU 0, speed in f32", "cannot multiply in bf16"];
    assert_contains_all(&text, &expected);
}

#[test]
fn a_missing_prerequisite_gives_a_one_line_error_in_the_check_and_in_jobs() {
    let folder = &*new_scratch_dir();
    let assert_job_rejected = |overrides: &[&str], name: &str, value: &str, expected: &[&str]| {
        let mut command = TinyModel::Gpt.on_gpu(folder, overrides);
        let output = run(with_gpus(&mut command, folder, 2).env(name, value)).expect_code(2);
        assert_one_line_error(
            &output,
            &[expected, &["or set resources.device = \"cpu\""]].concat(),
        );
        assert!(!folder.join("cluster").exists(), "nothing was created");
    };

    let cases: [(_, _, &[&str]); 5] = [
        ("STANDIN_GPUS", "0", &["finds no GPU", "nvidia-smi"]),
        (
            "STANDIN_DRIVER_VERSION",
            "11080",
            &["too old: it supports CUDA 11.8", "install driver 525"],
        ),
        ("STANDIN_ARCHITECTURE", "61", &["(sm_61) is too old", "sm_70"]),
        ("STANDIN_ARCHITECTURE", "990", &["(sm_990) is too new for NVRTC 13.0", "install a newer"]),
        ("STANDIN_NO_POOLS", "1", &["has no memory pools"]),
    ];
    for (name, value, expected) in cases {
        assert_one_line_error(
            &run(check_command(folder, 2, &[]).env(name, value)).expect_code(1),
            expected,
        );
        assert_job_rejected(&[], name, value, expected);
    }

    assert_job_rejected(
        &["resources.precision=bf16"],
        "STANDIN_ARCHITECTURE",
        "75",
        &["cannot multiply in bf16"],
    );
    assert_job_rejected(
        &["resources.ranks=2"],
        "STANDIN_GPUS",
        "1",
        &["2 ranks need a GPU each", "has 1 GPU"],
    );
    assert_job_rejected(
        &["resources.ranks=2"],
        "COHORT_NCCL_LIBRARY",
        "/no/libnccl.so.2",
        &["`NCCL` is not available", "another libnccl.so.2"],
    );

    // Without the mocks, this host has either no driver or no visible GPU.
    let mut command = TinyModel::Gpt.on_cpu(folder, &["resources.device=cuda"]);
    command.env_remove(cuda::library::LIBRARY_DIRS_ENV_VAR).env("CUDA_VISIBLE_DEVICES", "");
    assert_one_line_error(
        &run(&mut command).expect_code(2),
        &["NVIDIA's driver", "resources.device = \"cpu\""],
    );
    assert!(super::read_traces(folder).concat().is_empty(), "no GPU was used");
}

#[test]
fn a_worker_with_a_faulty_gpu_is_unhealthy() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let mut up_command = build_cli_command(&dir, &["--json", "up", "--port", "0"]);
    let mut local_cluster =
        RunningProcess::start(with_gpus(&mut up_command, folder, 2).env("STANDIN_WRONG_GPU", "1"));
    local_cluster.wait_for("up", |event| event["event"] == "up");

    let reason = eventually("its check fails", || {
        let listing = invoke_cli_json(&dir, &["workers"]);
        let worker = (!listing.stdout.is_empty()).then(|| listing.last_json())?;
        assert_ne!(worker["state"], "attached", "it never takes work");
        Some(worker["reason"].to_string())
            .filter(|reason| reason.contains("computes incorrect results"))
    });
    assert!(reason.contains("self-test of GPU 1") && !reason.contains("GPU 0"), "{reason}");
    local_cluster.stop();

    let dir = folder.join("untested");
    let mut up_command = build_cli_command(&dir, &["--json", "up", "--port", "0"]);
    with_gpus(&mut up_command, folder, 2).env("STANDIN_WRONG_GPU", "1");
    let mut local_cluster = RunningProcess::start(up_command.env("COHORT_SKIP_GPU_TEST", "1"));
    local_cluster.wait_for("up", |event| event["event"] == "up");
    invoke_cli(&dir, &["run", "--", "true"]).expect_code(0);
    local_cluster.stop();
}

#[test]
fn a_faulty_gpu_fails_only_the_local_commands_that_use_it() {
    let folder = &*new_scratch_dir();
    let run_on_faulty_gpu =
        |command: &mut Command| run(with_gpus(command, folder, 1).env("STANDIN_WRONG_GPU", "0"));
    let expected = ["computes incorrect results", "CUDA_VISIBLE_DEVICES"];
    let cpu_run =
        run_on_faulty_gpu(&mut TinyModel::Gpt.on_cpu(&folder.join("cpu"), &[])).expect_code(0);
    let gpu_run =
        run_on_faulty_gpu(&mut TinyModel::Gpt.on_gpu(&folder.join("gpu"), &[])).expect_code(7);
    assert_contains_all(&gpu_run.stderr, &expected);

    let run_args = ["run", "--local", "--gpus", "1", "--", "true"];
    assert_contains_all(
        &run_on_faulty_gpu(&mut build_cli_command(&folder.join("run"), &run_args))
            .expect_code(1)
            .stderr,
        &expected,
    );
    run_on_faulty_gpu(
        build_cli_command(&folder.join("skips"), &run_args).env("COHORT_SKIP_GPU_TEST", "1"),
    )
    .expect_code(0);

    let weights = PathBuf::from(cpu_run.last_json()["model"].as_str().expect("a path"));
    let mut predict = cluster_binary();
    predict.args(["predict", "--gpu", "--text", "let"]).arg(weights.parent().expect("a folder"));
    assert_one_line_error(&run_on_faulty_gpu(&mut predict).expect_code(1), &expected);
}

#[test]
fn a_host_without_nvrtc_runs_programs_on_its_mig_instances() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let mut up_command = build_cli_command(&dir, &["--json", "up", "--port", "0", "--slots", "2"]);
    with_gpus(&mut up_command, folder, 2).env("STANDIN_WRONG_GPU", "0");
    up_command.env(cuda::library::LIBRARY_DIRS_ENV_VAR, libraries_without_nvrtc(folder));
    let mut local_cluster =
        RunningProcess::start(up_command.env("CUDA_VISIBLE_DEVICES", "0,MIG-c6d4"));
    local_cluster.wait_for("up", |event| event["event"] == "up");

    let run_args = ["run", "--gpus", "2", "--", "sh", "-c", "echo sees $CUDA_VISIBLE_DEVICES"];
    assert_contains_all(&invoke_cli(&dir, &run_args).expect_code(0).stdout, &["sees 0,MIG-c6d4"]);

    // A missing library is only detected when the rank starts on its host.
    let job = TinyModel::Gpt.write_job(folder);
    let submit_args =
        ["submit", job.to_str().expect("UTF-8"), "--follow", "--set", "resources.device=cuda"];
    let expected = ["libnvrtc.so.13 has no nvrtc", "or set resources.device"];
    assert_contains_all(&invoke_cli(&dir, &submit_args).expect_code(7).stderr, &expected);
    local_cluster.stop();
}
