//! Tests that the console's pages show what the cluster knows to be wrong with a run or a model.

use std::fs;
use std::path::Path;

use super::fetch_console_page;
use crate::common::{CommandOutput, build_cli_command, cluster_up, new_scratch_dir, run};

const PIPELINE: &str = r#"
name = "nightly"

[steps.train.run]
command = "sh train.sh"

[steps.register.register]
model = "{steps.train.model}"
group = "churn"
"#;

const TRAIN_SCRIPT: &str = r#"echo 'def model_fn(folder): pass' > $CLUSTER_MODEL_DIR/inference.py
echo 'it only <b>guesses' > $CLUSTER_MODEL_DIR/failed-check.txt
echo 'warning: the table has <b>3 rows'
"#;

fn run_cli(folder: &Path, args: &[&str]) -> CommandOutput {
    run(build_cli_command(&folder.join("c"), args).current_dir(folder.join("code")))
}

#[test]
fn pages_show_failed_checks_step_warnings_and_rule_findings() {
    let folder = &*new_scratch_dir();
    let _cluster = cluster_up(&folder.join("c"), &[]);
    let assert_shows = |path: &str, expected: &str| {
        let page = fetch_console_page(&folder.join("c"), path);
        assert!(page.contains(expected), "{path} lacks `{expected}`: {page}");
        page
    };

    fs::create_dir(folder.join("code")).expect("a folder");
    fs::write(folder.join("code/pipeline.toml"), PIPELINE).expect("written");
    fs::write(folder.join("code/train.sh"), TRAIN_SCRIPT).expect("written");
    let output = run_cli(folder, &["--json", "pipeline", "run", "pipeline.toml"]).expect_code(0);
    let run_id = output.last_json()["run"].as_str().expect("an id").to_owned();

    let run_path = format!("/records/pipeline-run/{run_id}");
    assert_shows(&run_path, "<code>train</code></a>: the table has &lt;b&gt;3 rows");
    assert_shows("/records/model/churn:1", "its check: </strong>it only &lt;b&gt;guesses");
    assert_shows("/records/model/churn:1/deploy", "its check: </strong>it only &lt;b&gt;guesses");
    assert_shows("/records/model-group/churn", "failed its check");

    // The step's own model is the same one, so only a filter lists it.
    let step_model = format!("id=\"model-{run_id}-train:1\"");
    let models = assert_shows("/records/model", "failed its check");
    assert!(!models.contains(&step_model) && !models.contains("pending"), "{models}");
    assert_shows("/records/model?unfolded=1", &step_model);

    let rising_loss = "awk 'BEGIN { for (step = 0; step < 30; step++) print 1.44 ^ step }'";
    let rule_flags = ["--metric", r"loss=(\S+)", "--rule", "loss-not-decreasing"];
    let args = [&["run", "--name", "rising"], &rule_flags[..], &["--", "sh", "-c", rising_loss]];
    run_cli(folder, &args.concat()).expect_code(0);
    assert_shows("/runs", "href=\"/runs/rising#rules\">1 rule finding");
}
