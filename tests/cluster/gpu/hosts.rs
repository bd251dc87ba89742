//! Tests the host settings that NCCL needs, and `cluster check gpu --cluster`.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::check::{assert_contains_all, check_summaries};
use super::{TinyModel, with_gpus, with_mock_libraries};
use crate::common::{
    RunningProcess, build_cli_command, cluster_binary, eventually, free_ports, invoke_cli,
    invoke_cli_json, json_lines, new_scratch_dir, repo_path, roles, run,
};

/// Wraps `inner` to run in new user and mount namespaces, after the shell script `setup` has
/// adjusted files and limits. Returns `None` if this host does not allow that.
fn in_user_namespace(setup: &str, inner: &Command) -> Option<Command> {
    let unshare = || {
        let mut unshare = Command::new("unshare");
        unshare.args(["--user", "--map-root-user", "--mount", "bash", "-ec"]);
        unshare
    };
    if !unshare().arg(setup).output().is_ok_and(|output| output.status.success()) {
        eprintln!("SKIPPED: this host does not allow `{setup}` in a user namespace");
        return None;
    }

    let mut command = unshare();
    command
        .arg(format!("{setup}; exec \"$0\" \"$@\""))
        .arg(inner.get_program())
        .args(inner.get_args());
    for (name, value) in inner.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command.current_dir(inner.get_current_dir().unwrap_or(Path::new(".")));
    Some(command)
}

fn mock_driver_script(version: &str) -> String {
    format!(
        "mount -t tmpfs none /sys/module; mkdir /sys/module/nvidia; echo {version} >/sys/module/nvidia/version"
    )
}

#[test]
fn commands_get_a_raised_memlock_limit_and_cumem_is_off_on_cuda_12_drivers() {
    const CUMEM_VAR: &str = "NCCL_CUMEM_HOST_ENABLE";
    let folder = &*new_scratch_dir();
    let script = format!("echo \"[${CUMEM_VAR}] $(ulimit -l)\"");
    let user_override = format!("--env={CUMEM_VAR}=1");
    // Each case is (driver version, run option, the variable's value on the worker, expected
    // output).
    let cases = [
        ("575.57.08", "--gpus=0", None, "[0] 64"),
        ("580.65.06", "--gpus=0", None, "[] 64"),
        ("575.57.08", user_override.as_str(), None, "[1] 64"),
        ("575.57.08", "--gpus=0", Some("1"), "[1] 64"),
    ];

    for (index, (version, option, worker_value, expected)) in cases.into_iter().enumerate() {
        let args = ["run", "--local", option, "--", "bash", "-c", &script];
        let mut run_command = build_cli_command(&folder.join(index.to_string()), &args);
        run_command.env_remove(CUMEM_VAR).envs(worker_value.map(|value| (CUMEM_VAR, value)));
        let setup = format!("{}; ulimit -l 64; ulimit -S -l 16", mock_driver_script(version));
        let Some(mut run_command) = in_user_namespace(&setup, &run_command) else { return };
        assert_eq!(run(&mut run_command).expect_code(0).stdout.trim(), expected, "case {index}");
    }
}

#[test]
fn cumem_is_off_for_ranks_on_cuda_12_drivers() {
    let folder = &*new_scratch_dir();
    let mut job = TinyModel::Gpt.on_cpu(folder, &["stop.max_steps=100000"]);
    job.env_remove("NCCL_CUMEM_HOST_ENABLE");
    let Some(mut job) = in_user_namespace(&mock_driver_script("560.35.03"), &job) else { return };

    let mut process = RunningProcess::start(&mut job);
    process.wait_for_step(1);
    let environment = std::fs::read(format!("/proc/{}/environ", process.ranks()[0].1));
    process.kill_all();

    let environment = environment.expect("it runs");
    assert!(environment.split(|byte| *byte == 0).any(|it| it == b"NCCL_CUMEM_HOST_ENABLE=0"));
}

#[test]
fn the_check_warns_if_infiniband_has_little_locked_memory() {
    let folder = &*new_scratch_dir();
    let mut check = cluster_binary();
    check.args(["check", "gpu", "--only", "speed", "--time", "0s"]);
    with_gpus(&mut check, folder, 1).env("STANDIN_GPUS", "1");

    let low_memlock_setup = "mount -t tmpfs none /sys/class; ulimit -l 64; ulimit -S -l 16";
    let Some(mut without_infiniband) = in_user_namespace(low_memlock_setup, &check) else { return };
    let text = run(&mut without_infiniband).expect_code(0).stdout;
    assert_contains_all(&text, &["locked memory 64KiB, no InfiniBand"]);
    assert!(!text.contains("warning"), "{text}");

    let setup = format!("{low_memlock_setup}; mkdir -p /sys/class/infiniband/mlx5_0");
    let text = run(&mut in_user_namespace(&setup, &check).expect("allowed")).expect_code(0).stdout;
    assert_contains_all(
        &text,
        &["64KiB, InfiniBand mlx5_0", "warning  locked", "LimitMEMLOCK=infinity"],
    );
}

#[test]
fn network_isolation_with_several_gpu_ranks_prints_a_warning() {
    let folder = &*new_scratch_dir();
    for (ranks, gpus, expected_warnings) in [("2", "1", 1), ("1", "2", 0), ("2", "0", 0)] {
        let args = [
            "run",
            "--local",
            "--network-isolation",
            "--ranks",
            ranks,
            "--gpus",
            gpus,
            "--",
            "true",
        ];
        let mut run_command = build_cli_command(&folder.join(format!("{ranks}-{gpus}")), &args);
        // The warning is printed first, even if this host does not support isolation.
        let stderr =
            run(with_gpus(&mut run_command, folder, 2).env("COHORT_SKIP_GPU_TEST", "1")).stderr;
        assert_eq!(
            stderr.matches("warning: with network isolation").count(),
            expected_warnings,
            "{stderr}"
        );
    }
}

#[test]
fn the_cluster_check_runs_an_all_reduce_across_all_workers() {
    let folder = &*new_scratch_dir();
    roles::create_certificates(folder);
    let ports = free_ports(1);
    let config = |name, extra_config: &str| {
        roles::write_config(folder, name, 1, ("127.0.0.1", &ports), extra_config)
    };
    let coordinator_config = &config("coordinator", "");
    let coordinator = roles::start_coordinator(coordinator_config);

    let start_worker = |name: &'static str, gpus: &str, nccl_version: &str| {
        let extra_config = format!("[worker]\nlabels = {{ nccl = '{nccl_version}' }}\n");
        let mut worker = build_cli_command(
            &config(name, &extra_config),
            &["worker", "--slots", "2", "--name", name],
        );
        with_mock_libraries(&mut worker, folder).env("STANDIN_NCCL_VERSION", nccl_version);
        let path = std::env::var("PATH").unwrap_or_default();
        worker.env("PATH", format!("{}:{path}", repo_path("tests/gpu").display()));
        worker.env("CUDA_VISIBLE_DEVICES", gpus);
        let worker = RunningProcess::start(worker.env("COHORT_SKIP_GPU_TEST", "1"));

        let is_ready = |it: &Value| it["name"] == name && it["state"] == "attached";
        let list_workers = || json_lines(&invoke_cli_json(coordinator_config, &["workers"]).stdout);
        eventually("it takes work", || list_workers().iter().any(is_ready).then_some(()));
        worker
    };

    let check_args = ["check", "gpu", "--cluster", "--max-size", "64B"];
    let worker_1 = start_worker("w1", "4", "23007");
    assert_contains_all(
        &invoke_cli(coordinator_config, &check_args).expect_code(2).stderr,
        &["offer 1 GPU, but"],
    );

    let worker_2 = start_worker("w2", "1,2,3", "23007");
    // This worker has an NCCL version that can hang.
    let worker_3 = start_worker("w3", "5", "22805");
    let healthy_check = invoke_cli_json(
        coordinator_config,
        &[&check_args[..], &["--host-label", "nccl=23007"]].concat(),
    );
    let report = healthy_check.expect_code(0).last_json();
    assert_eq!(check_summaries(&report), ["passed - all-reduce", "skipped - all-reduce on w2"]);
    assert_eq!(report["checks"][0]["detail"], "exact sums from 8B to 64B on 3 GPUs of 2 workers");

    let hosts = report["hosts"].as_array().expect("hosts").iter().map(|host| {
        let has_limit = host["locked_memory"].get("limit_bytes").is_some();
        json!([host["worker"], host["gpus"].as_array().map(Vec::len), has_limit])
    });
    assert_eq!(hosts.collect::<Value>(), json!([["w1", 1, true], ["w2", 2, true]]));
    let largest_all_reduce = &report["all_reduce"][3];
    assert_eq!(
        [&largest_all_reduce["bytes"], &largest_all_reduce["ranks"], &largest_all_reduce["wrong"]],
        [64, 3, 0]
    );

    let text = invoke_cli(coordinator_config, &check_args).expect_code(1).stdout;
    assert_contains_all(
        &text,
        &["worker   w3", "FAILED   GPU 5, all-reduce on w3: ", "0 passed, 1 failed"],
    );
    [worker_3, worker_2, worker_1, coordinator].into_iter().for_each(RunningProcess::stop);
}
