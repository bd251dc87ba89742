//! Tests that bf16 training stays as close to f32 as PyTorch's autocast does; see
//! `tests/autocast.py`.

use std::process::Command;

use super::{read_traces, with_mock_libraries};
use crate::common::{cluster_binary, new_scratch_dir, repo_path, run};

fn compare_with_autocast(family: &str) {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        eprintln!(
            "SKIPPED: COHORT_TEST_PYTHON is not set: `bash tests/run` installs what it needs"
        );
        return;
    };

    let folder = &*new_scratch_dir();
    let mut script = Command::new(python);
    script.arg(repo_path("tests/autocast.py")).arg(cluster_binary().get_program()).arg(folder);
    // The worker discovers its GPU through the mock `nvidia-smi`.
    let path = std::env::var("PATH").expect("there is a PATH");
    script
        .env("PATH", format!("{}:{path}", repo_path("tests/gpu").display()))
        .env("STANDIN_GPUS", "1");
    println!("{}", run(with_mock_libraries(script.arg(family), folder)).expect_code(0).stdout);

    // A rank's startup check also launches the fast kernel, so require enough launches to cover
    // every step.
    let calls = read_traces(folder).concat();
    let fast_launches =
        calls.iter().filter(|call| call.name.starts_with("fast_attention_d_keys")).count();
    assert!(fast_launches >= 2 * 50, "attention has used tensor cores {fast_launches} times");
}

#[test]
fn a_gpt_in_bf16_stays_as_close_to_f32_as_autocast() {
    compare_with_autocast("gpt2");
}

#[test]
fn a_llama_in_bf16_stays_as_close_to_f32_as_autocast() {
    compare_with_autocast("llama");
}
