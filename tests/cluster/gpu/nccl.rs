//! Tests the NCCL requirements of a multi-GPU job, and which network interface NCCL may listen on.

use super::TinyModel::Gpt;
use crate::common::{RunningProcess, new_scratch_dir, run};

const TWO_RANKS: &str = "resources.ranks=2";

#[test]
fn a_missing_or_unsupported_nccl_gives_a_one_line_error() {
    for (variable, value, expected) in [
        ("COHORT_NCCL_LIBRARY", "/nowhere/libnccl.so.2", ["/nowhere/", "in COHORT_NCCL_LIBRARY"]),
        ("STANDIN_NCCL_VERSION", "22805", ["has version 2.28.5", "nvidia-nccl-cu13>=2.28.9"]),
    ] {
        let folder = new_scratch_dir();
        let output = run(Gpt.on_gpu(&folder, &[TWO_RANKS]).env(variable, value));
        let stderr = output.expect_code(2).stderr;
        let has_expected_parts = expected.iter().all(|part| stderr.contains(part));
        assert!(has_expected_parts && stderr.lines().count() == 1, "{stderr}");
    }
}

#[test]
fn nccl_listens_only_on_the_interface_that_the_ranks_use() {
    let folder = new_scratch_dir();
    let nccl_config = folder.join("nccl.conf");
    std::fs::write(&nccl_config, "#NCCL_SOCKET_IFNAME=eth0\nNCCL_RAS_ENABLE=1\n").expect("written");

    let mut command = Gpt.on_gpu(&folder, &[TWO_RANKS, "stop.max_steps=100000"]);
    command.env("NCCL_CONF_FILE", nccl_config).env_remove("NCCL_SOCKET_IFNAME");
    let mut process = RunningProcess::start(&mut command);
    process.wait_for_step(1);

    let read_environment =
        |(_, pid)| std::fs::read(format!("/proc/{pid}/environ")).expect("it runs");
    let environments: Vec<_> = process.ranks().into_iter().map(read_environment).collect();
    process.kill_all();

    assert_eq!(environments.len(), 2);
    for environment in environments {
        let environment = String::from_utf8_lossy(&environment);
        let has_variable = |variable| environment.split('\0').any(|entry| entry == variable);
        // In NCCL, the value `=lo` matches the interface name exactly.
        assert!(has_variable("NCCL_SOCKET_IFNAME==lo") && !has_variable("NCCL_RAS_ENABLE=0"));
    }
}
