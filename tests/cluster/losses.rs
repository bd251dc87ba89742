//! Golden loss curves of the examples. An optimization may change only the last digits of a loss,
//! and must then bump `Device::numerics_version`. `benches/losses.py` compares longer curves,
//! including Fashion-MNIST.

use serde_json::Value;

use crate::common::{new_scratch_dir, repo_path, run, submit_local, weights_digest};

/// Over 20 steps, a different summation order changes the loss by far less than this.
const TOLERANCE: f64 = 5e-5;

/// Trains an example for 20 steps. `golden_losses` holds the loss of every second step, and
/// `digest` is the hash of the final weights with AVX2.
fn assert_golden_losses(example: &str, digest: &str, golden_losses: [f64; 10]) {
    let job = repo_path(&format!("examples/{example}/job.toml"));
    let folder = new_scratch_dir();
    let output = run(&mut submit_local(&job, &folder, &["stop.max_steps=20"])).expect_code(0);
    let events = output.stdout.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let steps: Vec<_> = events.filter(|event| event["event"] == "step").collect();

    for (step, golden_loss) in (2..).step_by(2).zip(golden_losses) {
        let event =
            steps.iter().find(|event| event["step"] == step).expect("every step is reported");
        let loss = event["loss"].as_f64().expect("a loss");
        assert!(
            (loss - golden_loss).abs() < TOLERANCE,
            "step {step}: loss {loss}, expected {golden_loss}"
        );
    }

    if ops::instruction_set() == "avx2+fma" {
        let actual = (ops::Device::Cpu.numerics_version(), weights_digest(&output));
        assert_eq!(actual, (1, digest.into()), "other bits need a new `Device::numerics_version`");
    }
}

#[test]
fn digits_matches_its_golden_loss_curve() {
    assert_golden_losses(
        "digits",
        "242fc68a72e1f7dec7ac724cfced2915ce959e24b8a5c0f061eb2eed7abd3984",
        [
            2.335569, 2.376425, 2.366627, 2.281813, 2.309323, 2.36017, 2.347246, 2.349026,
            2.286392, 2.282325,
        ],
    );
}

#[test]
fn rust_lm_matches_its_golden_loss_curve() {
    assert_golden_losses(
        "rust-lm",
        "7409effa40e5673cae6a47628cfb77d60823e89f9040802bc2026b72b8e02546",
        [
            5.432352, 4.938461, 4.693721, 4.462439, 4.127043, 3.83082, 3.536614, 3.311889,
            3.371599, 3.167743,
        ],
    );
}
