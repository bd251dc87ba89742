//! Tests the mark of a model that failed its check, and the warnings that follow from it.

use std::fs;
use std::path::Path;

use serde_json::json;

use super::SAVE_MODEL_SCRIPT;
use crate::common::{
    CommandOutput, build_cli_command, cluster_up_with_slots, new_scratch_dir, run,
};

const CHECKED_PIPELINE: &str = r#"
name = "checked"

[parameters]
least = 0.9

[steps.train.run]
command = "sh train.sh"

[steps.register.register]
model = "{steps.train.model}"
group = "churn"

[steps.good]
after = "register"
condition = "{steps.train.metrics.auc} >= {parameters.least}"

[steps.refuse]
unless = "good"
fail = "its auc is only {steps.train.metrics.auc}"

[steps.deploy]
if = "good"
deploy = { model = "{steps.register.model}", name = "churn", allow-failed-check = true }
"#;

const TRAIN_SCRIPT: &str = r#"sh save.sh one
echo "warning: the table has 3 rows"
echo "warning: the table has 3 rows"
echo "a line with a warning: in its middle"
echo '{"auc": 0.6}' >> "$CLUSTER_METRICS_FILE"
"#;

const BROKEN_MODEL: &str = r#"def model_fn(folder): return None
def transform_fn(model, body, content_type, accept): raise KeyError(f"no column tax in {body}")
"#;

fn run_cli(folder: &Path, line: &str) -> CommandOutput {
    run(build_cli_command(&folder.join("c"), &Vec::from_iter(line.split(' '))).current_dir(folder))
}

fn assert_warns(folder: &Path, line: &str, expected: &str) {
    let stderr = run_cli(folder, line).expect_code(0).stderr;
    let mut warnings = stderr.lines().filter(|it| it.starts_with("warning: "));
    assert!(warnings.any(|it| it.contains(expected)), "{line}: {stderr}");
}

#[test]
fn a_model_that_its_program_marks_is_deployed_only_with_a_flag() {
    let folder = &*new_scratch_dir();
    let _cluster_process = cluster_up_with_slots(&folder.join("c"), 2, &[]);
    let run_json =
        |line: &str| run_cli(folder, &format!("--json {line}")).expect_code(0).last_json();
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("written");

    write("save.sh", SAVE_MODEL_SCRIPT);
    write(
        "weak.sh",
        "sh save.sh weak; printf 'it only\\nguesses\\n' > $CLUSTER_MODEL_DIR/failed-check.txt",
    );
    run_cli(folder, "run --name sound sh save.sh sound").expect_code(0);
    run_cli(folder, "run --name weak sh weak.sh").expect_code(0);
    assert_eq!(run_json("models sound:1")["failed_check"], json!(null));
    assert_eq!(run_json("models weak:1")["failed_check"], "it only guesses");

    let warning = "model `churn:1` failed its check: it only guesses";
    assert_warns(folder, "register weak --group churn --alias best", warning);
    assert_warns(folder, "models churn", warning);
    let stderr = run_cli(folder, "deploy churn@best").expect_code(2).stderr;
    assert!(stderr.contains(warning) && stderr.contains("--allow-failed-check"), "{stderr}");
    fs::create_dir(folder.join("steps")).expect("a folder");
    let pipeline =
        "name = \"plain\"\n[steps.deploy]\ndeploy = { model = \"churn:1\", name = \"churn\" }\n";
    fs::write(folder.join("steps/pipeline.toml"), pipeline).expect("written");
    let refused = run_cli(folder, "pipeline run steps/pipeline.toml").expect_code(7);
    assert!(format!("{refused:?}").contains(warning), "{refused:?}");
    assert_warns(folder, "deploy churn@best --allow-failed-check", warning);
    assert_eq!(run_json("get endpoint churn")["status"]["warnings"], json!([warning]));
    assert_warns(
        folder,
        "transform churn --data save.sh --content-type text/plain --output out",
        warning,
    );

    let stderr = run_cli(folder, "deploy sound --name churn").expect_code(0).stderr;
    assert!(!stderr.contains("failed its check"), "{stderr}");
    assert_eq!(run_json("endpoints")["endpoint"]["warnings"], json!([]));
    assert_warns(folder, "rollback churn", warning);

    // The mark is a file, so it survives an export.
    run_cli(folder, "export churn:1 --format files --output exported").expect_code(0);
    assert_warns(folder, "register ./exported --group copy", "it only guesses");
}

#[test]
fn a_pipeline_shows_its_steps_warnings_and_marks_the_model_that_it_refuses() {
    let folder = &*new_scratch_dir();
    let _cluster_process = cluster_up_with_slots(&folder.join("c"), 2, &[]);
    fs::create_dir(folder.join("code")).expect("a folder");
    for (name, text) in [
        ("code/pipeline.toml", CHECKED_PIPELINE),
        ("code/save.sh", SAVE_MODEL_SCRIPT),
        ("code/train.sh", TRAIN_SCRIPT),
    ] {
        fs::write(folder.join(name), text).expect("written");
    }

    let stderr = run_cli(folder, "pipeline run code/pipeline.toml").expect_code(7).stderr;
    assert_eq!(stderr.matches("warning: ").count(), 1, "{stderr}");
    assert!(stderr.contains("warning: train: the table has 3 rows"), "{stderr}");
    assert!(stderr.contains("false: 0.6 >= 0.9 (auc >= least)"), "{stderr}");

    let run_id = run_cli(folder, "--json pipeline runs").last_json()["run"].take();
    let description =
        run_cli(folder, &format!("pipeline show {}", run_id.as_str().expect("an id"))).stdout;
    assert!(description.contains("warning: train: the table has 3 rows"), "{description}");
    let version = run_cli(folder, "--json models churn:1").last_json();
    let reason = version["failed_check"].as_str().expect("a mark");
    assert!(reason.ends_with("refused it: its auc is only 0.6"), "{reason}");

    let forced =
        run_cli(folder, "--json pipeline run checked -p least=0").expect_code(0).last_json();
    let step = |name: &str| {
        forced["steps"].as_array().expect("steps").iter().find(|it| it["name"] == name).expect(name)
    };
    assert_eq!(step("train")["state"], "cached");
    assert_eq!(step("train")["warnings"], json!(["the table has 3 rows"]));
    assert_eq!(
        step("deploy")["warnings"],
        json!([format!("model `churn:1` failed its check: {reason}")])
    );

    // A model that has passed and is deployed stays unmarked if a stricter run refuses it.
    fs::write(folder.join("code/train.sh"), TRAIN_SCRIPT.replace("0.6", "0.95")).expect("written");
    run_cli(folder, "pipeline run code/pipeline.toml").expect_code(0);
    run_cli(folder, "pipeline run checked -p least=0.99").expect_code(7);
    assert_eq!(run_cli(folder, "--json models churn:2").last_json()["failed_check"], json!(null));

    run_cli(folder, "predict churn --text confidential").expect_code(0);
    fs::create_dir(folder.join("broken")).expect("a folder");
    fs::write(folder.join("broken/inference.py"), BROKEN_MODEL).expect("written");
    let stderr = run_cli(folder, "deploy ./broken --name churn").expect_code(5).stderr;
    assert!(stderr.contains("(KeyError)") && stderr.contains("no column tax in"), "{stderr}");
    assert!(!stderr.contains("confidential"), "{stderr}");
}
