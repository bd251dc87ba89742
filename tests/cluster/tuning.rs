//! `cluster tune`.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::{Finished, ask, ask_json, command, run, scratch, small_job, up_with_slots};

/// Searches with a shell script, which gets `{x}` as `$0` and prints `loss VALUE`.
fn tune(dir: &Path, options: &str, script: &str) -> Finished {
    let words = ["--json", "tune", "--minimize", "loss", "--metric", r"loss=loss (\S+)"];
    let words =
        words.into_iter().chain(options.split(' ')).chain(["--", "sh", "-c", script, "{x}"]);
    run(command(dir, &Vec::from_iter(words)).current_dir(dir))
}

fn column(result: &Value, pointer: &str) -> Value {
    let trials = result["trials"].as_array().expect("trials");
    trials.iter().map(|trial| trial.pointer(pointer).cloned().unwrap_or_default()).collect()
}

#[test]
fn a_search_finds_the_best_trial_of_a_program() {
    let folder = &*scratch();
    let dir = &folder.join("c");
    let _up = up_with_slots(dir, 4, &[]);

    // The last value counts, and neither a failure nor NaN ends the search.
    let script = "echo loss -9; case $0 in 1) exit 3;; 2) echo loss nan;; *) echo loss $0; \
                  echo $0 > $CLUSTER_MODEL_DIR/x;; esac";
    let options = "--name grid --param x=int:1..4 --strategy grid --parallel 4";
    let result = tune(dir, options, script).expect_code(0).last_json();
    assert_eq!(
        (&result["best"]["value"], &result["best"]["parameters"]),
        (&json!(3.0), &json!({ "x": "3" }))
    );
    let model = result["best"]["model"].as_str().expect("a model");
    assert!(ask(dir, &["models"]).stdout.contains(model.trim_end_matches(":1")));
    assert_eq!(ask_json(dir, &["runs", "--tag", "tuning=grid"]).stdout.lines().count(), 4);
    let shown = ask(dir, &["tune", "--show", "grid"]).expect_code(0).stdout;
    assert!(
        shown.contains("the objective is NaN") && shown.contains("exited with code 3"),
        "{shown}"
    );

    // Scripts find the reruns of trials by the same tags.
    ask(dir, &["rerun", model.trim_end_matches(":1")]).expect_code(0);
    assert_eq!(ask_json(dir, &["runs", "--tag", "tuning=grid"]).stdout.lines().count(), 5);

    // A warm start repeats no trial.
    let options = "--param x=int:1..5 --warm-start grid";
    let result = tune(dir, options, script).expect_code(0).last_json();
    assert_eq!(column(&result, "/parameters/x"), json!(["5"]));
    assert_eq!(result["best_of_parents"]["trial"]["value"], 3.0);

    // The metrics file, and a seed.
    let script = r#"echo "{\"loss\": $0}" > $CLUSTER_METRICS_FILE"#;
    let search = || tune(dir, "--param x=0..1 --trials 4 --parallel 2 --seed 5", script);
    let [first, second] = [search(), search()].map(|it| it.expect_code(0).last_json());
    assert_eq!(column(&first, "/value"), column(&second, "/value"));
    assert!(first["trials"][3]["value"].is_f64(), "{first}");

    // The later trials are worse than the first one, and would not end by themselves.
    let script = "if mkdir first; then echo loss 1; else echo loss 2; exec sleep 600; fi";
    let result = tune(dir, "--param x=0..1 --trials 3 --strategy hyperband", script);
    let states = column(&result.expect_code(0).last_json(), "/state");
    assert_eq!(states, json!(["succeeded", "stopped", "stopped"]));

    let failed =
        tune(dir, "--param x=0..1 --trials 50", r#"echo '{"Loss": 1}' > $CLUSTER_METRICS_FILE"#);
    let result = failed.last_json();
    assert_eq!(result["reason"], "no trial reported the objective `loss`: found only `Loss`");
    assert_eq!(
        (&result["state"], column(&result, "/number")),
        (&json!("failed"), json!([1, 2, 3]))
    );
}

#[test]
fn a_job_file_is_checked_and_tuned() {
    let folder = &*scratch();
    let table = "[tune]\nminimize = \"train:loss\"\nstrategy = \"grid\"\nparallel = 2\n\
                 [tune.param]\nlearning_rate = [1e-7, 0.01]\n";
    let job = small_job(folder, "");
    fs::write(&job, fs::read_to_string(&job).expect("readable") + table).expect("written");
    let tune = |options: &str| {
        let words = ["tune", "--local", job.to_str().expect("UTF-8"), "--set", "stop.max_steps=4"];
        ask_json(&folder.join("c"), &Vec::from_iter(words.into_iter().chain(options.split(' '))))
    };
    for (options, told) in [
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
        ("--gpus 1", "a job file takes only"),
    ] {
        let refused = tune(options).expect_code(2).last_json();
        assert!(refused["error"].as_str().expect("a text").contains(told), "{options}: {refused}");
    }
    assert!(!folder.join("c").exists());
    let result = tune("--name lr").expect_code(0).last_json();
    assert_eq!(result["best"]["parameters"], json!({ "learning_rate": "0.01" }), "{result}");
    let best =
        ask_json(&folder.join("c"), &["job", result["best"]["run"].as_str().expect("an id")]);
    assert_eq!(
        best.last_json()["status"]["model"]["metrics"]["train:loss"],
        result["best"]["value"]
    );
}
