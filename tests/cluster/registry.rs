//! Tests the model registry, from a job's output through approval and deployment to a rollback.

mod failed_checks;

use std::fs;
use std::path::Path;

use serde_json::json;

use crate::common::{build_cli_command, cluster_up_with_slots, eventually, new_scratch_dir, run};

/// Saves a model that always responds with the script's argument.
const SAVE_MODEL_SCRIPT: &str = r#"cat > $CLUSTER_MODEL_DIR/inference.py <<END
def model_fn(folder): return "$1"
def transform_fn(model, body, content_type, accept): return model, "text/plain"
END"#;

#[test]
fn a_version_is_approved_deployed_and_rolled_back() {
    let folder = &*new_scratch_dir();
    let _cluster_process = cluster_up_with_slots(&folder.join("c"), 2, &[]);
    let run_cli = |line: &str| {
        let mut cli_command =
            build_cli_command(Path::new("c"), &line.split(' ').collect::<Vec<_>>());
        run(cli_command.current_dir(folder).env("USER", "ann"))
    };
    let assert_stderr_contains = |line: &str, expected: &str| {
        let output = run_cli(line);
        assert!(output.stderr.contains(expected), "{line}: {}", output.stderr);
    };
    let describe_model =
        |model: &str| run_cli(&format!("--json models {model}")).expect_code(0).last_json();
    let predict = || run_cli("predict churn --text a").expect_code(0).stdout.trim().to_owned();
    let write = |name: &str, text: &str| fs::write(folder.join(name), text).expect("written");

    write("save.sh", SAVE_MODEL_SCRIPT);
    run_cli("run --name first sh save.sh one").expect_code(0);
    run_cli("run --name second sh save.sh two").expect_code(0);

    run_cli("register first --group churn --require-approval --metric auc=0.8").expect_code(0);
    assert_stderr_contains(
        "deploy churn",
        "`churn:1` is not approved, and its group requires approval",
    );
    assert_stderr_contains("deploy first", "has the same files as `churn:1`");
    assert_stderr_contains(
        "transform churn --data save.sh --output out",
        "run `cluster approve churn:1`",
    );
    run_cli("approve churn:1 --reason good").expect_code(0);
    let review = &describe_model("churn:1")["reviews"][0];
    assert_eq!(json!([review["user"], review["reason"]]), json!(["ann", "good"]));

    // The registered version's files outlive the original job and model.
    let model_dir = folder
        .join("c/store")
        .join(describe_model("first:1")["fact"]["key"].as_str().expect("a key"));
    run_cli("delete first first:1").expect_code(0);
    run_cli("deploy churn").expect_code(0);
    assert_eq!(predict(), "one");

    let register_settings = "model = 'second'\ngroup = 'churn'\napprove = true\nalias = ['best']";
    write(
        "register.toml",
        &format!("[register]\n{register_settings}\nmetadata = {{ data = 'may' }}"),
    );
    write("deploy.toml", "[deploy]\nmodel = 'churn@best'");
    run_cli("submit register.toml").expect_code(0);
    run_cli("submit deploy.toml").expect_code(0);
    assert_eq!(
        (predict(), &describe_model("churn@best")["metadata"]["data"]),
        ("two".into(), &json!("may"))
    );

    assert_stderr_contains("reject churn@best --reason drifts", "`cluster rollback churn`");
    run_cli("rollback churn").expect_code(0);
    assert_eq!(predict(), "one");
    assert_stderr_contains("deploy churn:2", "was rejected by `ann` with the reason `drifts`");
    assert_stderr_contains("deploy churn@worst", "has no alias `worst`: it has best");
    assert_eq!(describe_model("churn:1")["serving"], json!(["churn"]));

    run_cli("stop churn --endpoint").expect_code(0);
    let serving_periods = describe_model("churn:1")["served"].as_array().expect("a list").clone();
    assert!(
        serving_periods.len() == 2 && serving_periods.iter().all(|it| it["until_ms"].is_u64()),
        "{serving_periods:?}"
    );

    let has_files = || fs::read_dir(&model_dir).is_ok_and(|mut entries| entries.next().is_some());
    assert!(has_files());
    eventually("the end of the endpoint", || {
        run_cli("delete churn:1").stderr.is_empty().then_some(())
    });
    eventually("the deletion of the files", || (!has_files()).then_some(()));
}
