//! Training on whole examples, with the loss on their answers.

use std::process::Command;

use crate::common::{
    Running, cluster, repository, run, scratch, small_job, submit_local, weights_digest,
};
use nix::sys::signal::{Signal, kill};
use serde_json::json;

#[test]
fn a_step_of_qwen3_on_conversations_is_that_of_transformers() {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        eprintln!(
            "SKIPPED: COHORT_TEST_PYTHON is not set: `bash tests/run` installs what it needs"
        );
        return;
    };
    let (folder, mut script) = (&*scratch(), Command::new(python));
    script.arg(repository("tests/answers.py")).arg(cluster().get_program()).arg(folder);
    println!("{}", run(&mut script).expect_code(0).stdout);
}

#[test]
fn packed_examples_give_the_same_weights_on_any_mesh_and_after_a_loss() {
    let folder = &*scratch();
    let job = small_job(folder, "");
    let row = |n: usize| {
        let row = json!({"prompt": format!("{n} times:"), "completion": "ab".repeat(1 + n % 9)});
        format!("{row}\n")
    };
    std::fs::write(folder.join("sums.jsonl"), (0..150).map(row).collect::<String>())
        .expect("written");
    let settings = std::fs::read_to_string(&job).expect("read").replace("text.txt", "sums.jsonl");
    std::fs::write(&job, settings).expect("written");
    let model = [
        "hyperparameters.family=qwen3",
        "hyperparameters.head_size=8",
        "hyperparameters.layers=3",
        "hyperparameters.validation_fraction=0.1",
    ];
    let train = |name: &str, mesh: &[&str], is_disturbed: bool| {
        let sets = [&model, mesh].concat();
        let mut running = Running::start(&mut submit_local(&job, &folder.join(name), &sets));
        if is_disturbed {
            running.wait_for_step(2);
            kill(running.ranks().pop().expect("ranks run").1, Signal::SIGKILL).expect("killed");
        }
        let ended = running.finish().expect_code(0);
        assert_eq!(ended.last_json()["restarts"], u8::from(is_disturbed), "{ended:?}");
        let loss = ended.last_json()["metrics"]["validation:loss"].as_f64().expect("a loss");
        (weights_digest(&ended), loss)
    };
    let alone = train("alone", &[], false);
    // The stage in the middle has neither the tokens nor the targets.
    assert_eq!(train("stages", &["resources.ranks=3", "parallel.pipeline=3"], true), alone);
    let divided = ["resources.ranks=4", "parallel.tensor=2", "parallel.zero=3"];
    let (_, loss) = train("divided", &divided, false);
    assert!((loss - alone.1).abs() < 1e-4, "{loss}, not {}", alone.1);
}
