//! Runs `gpu-bench` on the mock libraries.

use std::process::{Command, Output};

use serde_json::Value;

fn run(arguments: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_gpu-bench"))
        .args(arguments.split(' '))
        .env(cuda::library::LIBRARY_DIRS_ENV_VAR, cuda::testing::mock_library_dir())
        .env("STANDIN_MEMORY_MIB", "512")
        .output()
        .expect("it starts")
}

fn report(arguments: &str) -> Value {
    let output = run(&format!("--json {arguments}"));
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

#[test]
fn a_step_learns_with_any_split_of_the_batch_and_is_profiled() {
    for options in ["--microbatch 1", "--lanes 2 --documents 5"] {
        let report = report(&format!("step tiny 2x16 --steps 1 --profile {options}"));
        assert!(report["losses"][1].as_f64() < report["losses"][0].as_f64(), "{report}");

        let kernels = report["profile"]["kernels"].as_array().expect("a profile");
        let calls = |name| kernels.iter().find(|it| it["name"] == name).map(|it| &it["calls"]);
        assert_eq!(calls("adamw"), Some(&1.into()), "{report}");
        assert_eq!(calls("swiglu"), Some(&4.into()), "{report}");
    }
}

#[test]
fn a_folder_replaces_the_embedded_kernels() {
    let folder = tempfile::tempdir().expect("a folder");
    let arguments = format!("check rotary --kernels {}", folder.path().display());
    assert!(String::from_utf8_lossy(&run(&arguments).stderr).contains("found none"));

    let original = include_str!("../../../compute/ops/src/gpu/rotary.cu");
    for (text, is_right) in [(original.into(), true), (original.replace("direction *", ""), false)]
    {
        std::fs::write::<_, String>(folder.path().join("rotary.cu"), text).expect("written");
        let failures = &report(&arguments)["failures"];
        assert_eq!(failures.as_array().is_some_and(Vec::is_empty), is_right, "{failures}");
    }

    std::fs::write(folder.path().join("rotray.cu"), original).expect("written");
    assert!(String::from_utf8_lossy(&run(&arguments).stderr).contains("found rotray.cu"));
}
