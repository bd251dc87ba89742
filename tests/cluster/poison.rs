//! Tests "poisoned" data, which makes the loss infinite or NaN. The data is rejected up front where
//! possible. Otherwise the job fails and reports the step, or skips the step if configured to.

use std::path::{Path, PathBuf};

use crate::common::{
    CommandOutput, cluster_up, fetch_job_status, invoke_cli, new_scratch_dir, run, submit_local,
    weights_digest,
};

/// The zero-based row of the bad image.
const POISONED_ROW: usize = 37;

/// Writes 2×2 images with pixels near `f32::MIN`, and one image filled with `poison_value`. If
/// `poison_value` is large and positive, subtracting the mean from it overflows an `f32`.
fn write_data(folder: &Path, poison_value: &str) {
    let mut csv = String::new();
    for line in 0..64 {
        let pixel = match line {
            POISONED_ROW => poison_value,
            _ if line % 2 == 0 => "-3e38",
            _ => "-2.9e38",
        };
        let label = if line % 2 == 0 { "even" } else { "odd" };
        csv.push_str(&format!("{label},{pixel},{pixel},{pixel},{pixel}\n"));
    }
    std::fs::write(folder.join("data.csv"), csv).expect("written");
}

/// Writes a job with eight steps per epoch. The bad image is in one step of each epoch.
fn write_job(folder: &Path, extra_toml: &str) -> PathBuf {
    let job = format!(
        "name = \"poison\"\nalgorithm = \"image-classification\"\n\
         [channels]\ntrain = {{ uri = \"file://data.csv\" }}\n\
         [hyperparameters]\nwidth = 8\nstages = 1\n\
         [batch]\nglobal = 8\nlanes = 8\n[checkpoint]\nevery_steps = 1\n{extra_toml}"
    );
    let path = folder.join("job.toml");
    std::fs::write(&path, job).expect("written");
    path
}

fn train(folder: &Path, dir: &str, ranks: u32, stop_settings: &str) -> CommandOutput {
    let extra_toml =
        format!("[resources]\nranks = {ranks}\n[stop]\nmax_epochs = 2\n{stop_settings}");
    run(&mut submit_local(&write_job(folder, &extra_toml), &folder.join(dir), &[]))
}

#[test]
fn a_non_finite_step_is_reported_and_either_fails_the_job_or_is_skipped() {
    let folder = &*new_scratch_dir();
    write_data(folder, "3e38");

    // By default the job fails and is not restarted, as the same data would make it fail again.
    let failed_run = train(folder, "stops", 2, "").expect_code(7);
    let final_event = failed_run.last_json();
    let reason = final_event["reason"].as_str().expect("a reason");
    assert!(reason.contains("training diverged"), "{reason}");
    assert!(reason.contains("retrying would fail the same way"), "{reason}");

    let (_, step) = reason.split_once(" at step ").expect("a step");
    let step: u64 = step.split(':').next().expect("a number").parse().expect("a number");
    assert!((1..=8).contains(&step), "in the first epoch: {reason}");
    assert_eq!(final_event["restarts"], 0, "{final_event}");
    let cause = final_event["first_cause"]["cause"]["message"].as_str().unwrap_or_default();
    assert!(cause.contains(&format!("at step {step}")), "{final_event}");

    // The message names the rank with the bad image and the sample.
    let rank = &final_event["first_cause"]["rank"];
    let expected_message = format!(
        "in 1 of 8 microbatches, first in the microbatch of r{rank} with sample {POISONED_ROW} of the training data"
    );
    assert!(cause.contains(&expected_message), "{expected_message}: {final_event}");
    {
        // A cluster in that folder shows the same message, with and without --json.
        let dir = folder.join("stops");
        let _cluster_process = cluster_up(&dir, &[]);
        assert_eq!(fetch_job_status(&dir, "poison")["first_cause"], final_event["first_cause"]);
        let text = invoke_cli(&dir, &["job", "poison"]).expect_code(0).stdout;
        assert!(text.contains(&expected_message), "{expected_message}: {text}");
    }

    // With `divergence = "skip"`, the bad step of each epoch is skipped, on one rank and on two.
    let skip_settings = "divergence = \"skip\"\nmax_skips = 1\n";
    let skipping_runs: Vec<CommandOutput> = [("one", 1), ("two", 2)]
        .map(|(dir, ranks)| train(folder, dir, ranks, skip_settings).expect_code(0))
        .into();
    for output in &skipping_runs {
        assert_eq!(output.last_json()["metrics"]["train:skipped_steps"], 2.0, "{output:?}");
    }
    assert_eq!(weights_digest(&skipping_runs[0]), weights_digest(&skipping_runs[1]));

    // The logs name the step.
    let dir = folder.join("two");
    let _cluster_process = cluster_up(&dir, &[]);
    let logs = invoke_cli(&dir, &["logs", "poison", "--rank", "0"]).expect_code(0);
    let expected_message = format!("step {step}/16 skipped: the loss is ");
    assert!(logs.stdout.contains(&expected_message), "{expected_message}: {logs:?}");
}

#[test]
fn non_finite_inputs_are_rejected_before_training() {
    for poison_value in ["NaN", "inf", "1e39"] {
        let folder = &*new_scratch_dir();
        write_data(folder, poison_value);
        let error_output = train(folder, "run", 1, "").expect_code(2);
        let expected =
            format!("line {}: column 2: `{poison_value}` is not a number", POISONED_ROW + 1);
        assert!(error_output.stderr.contains(&expected), "{error_output:?}");
        assert!(!folder.join("run").exists(), "nothing was made");
    }
}
