//! Tests training on whole examples, with the loss computed only on their completions.

use std::process::Command;

use crate::common::{
    RunningProcess, cluster_binary, new_scratch_dir, repo_path, run, submit_local, weights_digest,
    write_small_job,
};
use nix::sys::signal::{Signal, kill};
use serde_json::json;

#[test]
fn a_qwen3_training_step_on_conversations_matches_transformers() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        eprintln!(
            "SKIPPED: COHORT_TEST_PYTHON is not set: `bash tests/run` installs what it needs"
        );
        return;
    };

    let folder = &*new_scratch_dir();
    let mut script = Command::new(python);
    script.arg(repo_path("tests/answers.py")).arg(cluster_binary().get_program()).arg(folder);
    println!("{}", run(&mut script).expect_code(0).stdout);
}

#[test]
fn packed_examples_give_the_same_weights_on_any_mesh_and_after_a_rank_failure() {
    let folder = &*new_scratch_dir();
    let job = write_small_job(folder, "");
    let format_row = |n: usize| {
        let row = json!({"prompt": format!("{n} times:"), "completion": "ab".repeat(1 + n % 9)});
        format!("{row}\n")
    };
    std::fs::write(folder.join("sums.jsonl"), (0..150).map(format_row).collect::<String>())
        .expect("written");
    let settings = std::fs::read_to_string(&job).expect("read").replace("text.txt", "sums.jsonl");
    std::fs::write(&job, settings).expect("written");

    let model_overrides = [
        "hyperparameters.family=qwen3",
        "hyperparameters.head_size=8",
        "hyperparameters.layers=3",
        "hyperparameters.validation_fraction=0.1",
    ];
    let train = |name: &str, parallelism_overrides: &[&str], kill_a_rank: bool| {
        let overrides = [&model_overrides, parallelism_overrides].concat();
        let mut training =
            RunningProcess::start(&mut submit_local(&job, &folder.join(name), &overrides));
        if kill_a_rank {
            training.wait_for_step(2);
            kill(training.ranks().pop().expect("ranks run").1, Signal::SIGKILL).expect("killed");
        }

        let output = training.finish().expect_code(0);
        assert_eq!(output.last_json()["restarts"], u8::from(kill_a_rank), "{output:?}");
        let loss = output.last_json()["metrics"]["validation:loss"].as_f64().expect("a loss");
        (weights_digest(&output), loss)
    };

    let single_rank_result = train("alone", &[], false);
    // Use three pipeline stages, so that the middle stage has neither the tokens nor the targets.
    // Also kill a rank.
    assert_eq!(
        train("stages", &["resources.ranks=3", "parallel.pipeline=3"], true),
        single_rank_result
    );

    let sharded_mesh = ["resources.ranks=4", "parallel.tensor=2", "parallel.zero=3"];
    let (_, loss) = train("divided", &sharded_mesh, false);
    assert!((loss - single_rank_result.1).abs() < 1e-4, "{loss}, not {}", single_rank_result.1);
}
