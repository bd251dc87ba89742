//! Tests monitoring rules, which report or stop a job on conditions such as a flat or non-finite
//! loss.

use std::path::Path;

use serde_json::{Value, json};

use crate::common::{
    self, cluster_up_with_slots, fetch_job_status, invoke_cli, invoke_cli_json, new_scratch_dir,
    train_reference_digest, weights_digest, write_small_job,
};

/// Returns the state of each of a job's rules, keyed by rule name.
fn rule_states(cluster_dir: &Path, job: &str) -> Value {
    let rules = fetch_job_status(cluster_dir, job)["rules"].as_array().cloned().unwrap_or_default();
    let name_and_state =
        |it: &Value| (it["rule"].as_str().unwrap_or_default().to_owned(), it["state"].clone());
    Value::Object(rules.iter().map(name_and_state).collect())
}

#[test]
fn rules_report_on_commands_or_stop_them() {
    let folder = &*new_scratch_dir();
    let cluster_dir = &folder.join("c");
    let _cluster_process = cluster_up_with_slots(cluster_dir, 2, &[]);
    let run_with_rules = |name: &str, rules: &[&str], script: &str| {
        let mut args = vec!["run", "--shared-folder", "--name", name, "--metric", "loss=loss (.*)"];
        args.extend(rules.iter().flat_map(|rule| ["--rule", rule]));
        invoke_cli(cluster_dir, &[&args[..], &["--", "sh", "-c", script]].concat())
    };

    let rules = ["loss-not-decreasing", "not-finite:stop", "overfitting"];
    let flat_loss_run =
        run_with_rules("flat", &rules, "for _ in $(seq 30); do echo loss 2; done").expect_code(0);
    assert!(
        flat_loss_run.stderr.contains("`loss-not-decreasing` found a problem: `loss` has"),
        "{flat_loss_run:?}"
    );
    assert!(
        flat_loss_run.stderr.contains("`overfitting` could not be evaluated: it found no pair"),
        "{flat_loss_run:?}"
    );
    let expected = json!({ "loss-not-decreasing": "found", "not-finite": "passed", "overfitting": "unjudged" });
    assert_eq!(rule_states(cluster_dir, "flat"), expected);

    let nan_script =
        r#"echo '{"step": 7, "val_loss": NaN}' > $CLUSTER_METRICS_FILE; exec sleep 1000"#;
    run_with_rules("nan", &["not-finite:stop"], nan_script);
    let reason = "stopped; it violated rule `not-finite`: `val_loss` at step 7 is NaN";
    assert_eq!(fetch_job_status(cluster_dir, "nan")["reason"], reason);

    run_with_rules("hangs", &["hung:check=stall,time=1s,stop"], "exec sleep 1000");
    assert_eq!(fetch_job_status(cluster_dir, "hangs")["stopped_by"], "hung");

    for (filter, expected) in [("findings > 0", 3), ("rule.not-finite = passed", 1)] {
        let output = invoke_cli_json(cluster_dir, &["jobs", "--filter", filter]).expect_code(0);
        assert_eq!(output.stdout.lines().count(), expected, "{filter}: {output:?}");
    }

    let details = invoke_cli(cluster_dir, &["job", "hangs"]).expect_code(0).stdout;
    assert!(details.contains("hung (found): there has been no output"), "{details}");
    assert!(
        run_with_rules("twice", &["stall", "stall"], "true")
            .expect_code(2)
            .stderr
            .contains("twice")
    );
}

#[test]
fn a_job_that_a_rule_has_stopped_continues_to_the_same_weights() {
    let folder = &*new_scratch_dir();
    let cluster_dir = &folder.join("c");
    let _cluster_process = cluster_up_with_slots(cluster_dir, 2, &[]);
    let job = write_small_job(folder, "");
    let rule = "rules.vanishing-gradient={ threshold = 1000, patience = 2, stop = true }";
    common::submit(&job, cluster_dir, &[rule, "rules.not-finite={}"]).finish();

    let stopped_status = fetch_job_status(cluster_dir, "small");
    let reason = stopped_status["reason"].as_str().expect("a text");
    let expected_reason =
        "checkpoint saved; it violated rule `vanishing-gradient`: `train:gradient_norm` at step 2";
    assert!(reason.contains(expected_reason), "{reason}");
    assert_eq!(
        rule_states(cluster_dir, "small"),
        json!({ "vanishing-gradient": "found", "not-finite": "passed" })
    );

    let resume_args =
        ["resume", "small", "--follow", "--set", "rules.vanishing-gradient.threshold=0"];
    let resumed_run = invoke_cli_json(cluster_dir, &resume_args).expect_code(0);
    assert_eq!(weights_digest(&resumed_run), train_reference_digest(&job, folder, &[]));
    assert_eq!(rule_states(cluster_dir, "small")["vanishing-gradient"], "passed");
}
