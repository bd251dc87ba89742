//! Tests hyperparameter search with `cluster tune`.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::{
    CommandOutput, build_cli_command, cluster_up_with_slots, invoke_cli, invoke_cli_json,
    new_scratch_dir, run, write_small_job,
};

/// Tunes a shell script, which receives the parameter `{x}` as `$0` and prints `loss VALUE`.
fn tune(dir: &Path, options: &str, script: &str) -> CommandOutput {
    let args = ["--json", "tune", "--minimize", "loss", "--metric", r"loss=loss (\S+)"];
    let args = args.into_iter().chain(options.split(' ')).chain(["--", "sh", "-c", script, "{x}"]);
    run(build_cli_command(dir, &Vec::from_iter(args)).current_dir(dir))
}

/// Returns an array with each trial's value at the JSON pointer `pointer`.
fn trial_values(result: &Value, pointer: &str) -> Value {
    let trials = result["trials"].as_array().expect("trials");
    trials.iter().map(|trial| trial.pointer(pointer).cloned().unwrap_or_default()).collect()
}

#[test]
fn search_finds_the_best_trial_of_a_script() {
    let folder = &*new_scratch_dir();
    let dir = &folder.join("c");
    let _cluster = cluster_up_with_slots(dir, 4, &[]);

    // The last reported value is the objective. Neither a failed trial nor NaN stops the search.
    let script = "echo loss -9; case $0 in 1) exit 3;; 2) echo loss nan;; *) echo loss $0; \
                  echo $0 > $CLUSTER_MODEL_DIR/x;; esac";
    let options = "--name grid --param x=int:1..4 --strategy grid --parallel 4";
    let result = tune(dir, options, script).expect_code(0).last_json();
    assert_eq!(
        (&result["best"]["value"], &result["best"]["parameters"]),
        (&json!(3.0), &json!({ "x": "3" }))
    );
    let model = result["best"]["model"].as_str().expect("a model");
    assert!(invoke_cli(dir, &["models"]).stdout.contains(model.trim_end_matches(":1")));
    assert_eq!(invoke_cli_json(dir, &["runs", "--tag", "tuning=grid"]).stdout.lines().count(), 4);
    let summary = invoke_cli(dir, &["tune", "--show", "grid"]).expect_code(0).stdout;
    assert!(
        summary.contains("the objective is NaN") && summary.contains("exited with code 3"),
        "{summary}"
    );

    // A rerun keeps its trial's tags, so scripts can find it.
    invoke_cli(dir, &["rerun", model.trim_end_matches(":1")]).expect_code(0);
    assert_eq!(invoke_cli_json(dir, &["runs", "--tag", "tuning=grid"]).stdout.lines().count(), 5);

    // A warm start does not repeat earlier trials.
    let options = "--param x=int:1..5 --warm-start grid";
    let result = tune(dir, options, script).expect_code(0).last_json();
    assert_eq!(trial_values(&result, "/parameters/x"), json!(["5"]));
    assert_eq!(result["best_of_parents"]["trial"]["value"], 3.0);

    // The objective can come from the metrics file, and a seed makes the search reproducible.
    let script = r#"echo "{\"loss\": $0}" > $CLUSTER_METRICS_FILE"#;
    let search = || tune(dir, "--param x=0..1 --trials 4 --parallel 2 --seed 5", script);
    let [first, second] = [search(), search()].map(|it| it.expect_code(0).last_json());
    assert_eq!(trial_values(&first, "/value"), trial_values(&second, "/value"));
    assert!(first["trials"][3]["value"].is_f64(), "{first}");

    // Later trials are worse than the first and hang, so Hyperband has to stop them.
    let script = "if mkdir first; then echo loss 1; else echo loss 2; exec sleep 600; fi";
    let result = tune(dir, "--param x=0..1 --trials 3 --strategy hyperband", script);
    let states = trial_values(&result.expect_code(0).last_json(), "/state");
    assert_eq!(states, json!(["succeeded", "stopped", "stopped"]));

    let output =
        tune(dir, "--param x=0..1 --trials 50", r#"echo '{"Loss": 1}' > $CLUSTER_METRICS_FILE"#);
    let result = output.last_json();
    assert_eq!(result["reason"], "no trial reported the objective `loss`: found only `Loss`");
    assert_eq!(
        (&result["state"], trial_values(&result, "/number")),
        (&json!("failed"), json!([1, 2, 3]))
    );
}

#[test]
fn a_job_file_is_checked_and_tuned() {
    let folder = &*new_scratch_dir();
    let tune_section = "[tune]\nminimize = \"train:loss\"\nstrategy = \"grid\"\nparallel = 2\n\
                 [tune.param]\nlearning_rate = [1e-7, 0.01]\n";
    let job = write_small_job(folder, "");
    fs::write(&job, fs::read_to_string(&job).expect("readable") + tune_section).expect("written");
    let tune_job_file = |options: &str| {
        let args = ["tune", "--local", job.to_str().expect("UTF-8"), "--set", "stop.max_steps=4"];
        invoke_cli_json(
            &folder.join("c"),
            &Vec::from_iter(args.into_iter().chain(options.split(' '))),
        )
    };

    for (options, expected_error) in [
        ("--param lerning_rate=1,2", "did you mean `learning_rate`?"),
        ("--param learning_rate=1,1e9", "parameter `learning_rate`: hyperparameter"),
        ("--param learning_rate=log:0..1", "parameter `learning_rate`: a logarithmic range"),
        (
            "--strategy random --param warmup_steps=1..9",
            "`warmup_steps` = `1.0`: expected a whole number",
        ),
        ("--param batch.global=7,8", "parameter `batch.global` = `7`"),
        ("--maximize train:loss", "use minimize"),
        ("--minimize train:los", "did you mean `train:loss`?"),
        ("--gpus 1", "a job file accepts are"),
    ] {
        let response = tune_job_file(options).expect_code(2).last_json();
        assert!(
            response["error"].as_str().expect("a text").contains(expected_error),
            "{options}: {response}"
        );
    }
    assert!(!folder.join("c").exists());

    let result = tune_job_file("--name lr").expect_code(0).last_json();
    assert_eq!(result["best"]["parameters"], json!({ "learning_rate": "0.01" }), "{result}");
    let best_job = invoke_cli_json(
        &folder.join("c"),
        &["job", result["best"]["run"].as_str().expect("an id")],
    );
    assert_eq!(
        best_job.last_json()["status"]["model"]["metrics"]["train:loss"],
        result["best"]["value"]
    );
}
