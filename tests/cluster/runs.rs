//! Tests `--experiment`, `cluster runs` and `cluster experiments` with all three kinds of run:
//! built-in jobs, user commands and external MLflow runs.

use std::path::Path;

use serde_json::{Value, json};

use crate::common::{
    cluster_up, eventually, fetch_job_status, invoke_cli, invoke_cli_json, json_lines,
    new_scratch_dir, send_http_request, submit, write_small_job,
};

fn run_json(dir: &Path, args: &[&str]) -> Vec<Value> {
    let lines = invoke_cli_json(dir, args).expect_code(0).stdout;
    json_lines(&lines)
}

#[test]
fn jobs_commands_and_external_runs_are_listed_together() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let job = write_small_job(folder, "");
    let cluster_process = cluster_up(&dir, &[]);
    let run_ok = |args: &[&str]| invoke_cli(&dir, args).expect_code(0).stdout;
    let list_names = |args: &[&str]| {
        let records = run_json(&dir, args);
        Vec::from_iter(records.iter().filter_map(|record| record["name"].as_str())).join(" ")
    };

    let mut job_process = submit(&job, &dir, &["experiment=rates", "stop.max_steps=1000000000"]);
    job_process.wait_for_checkpoint(1);
    run_ok(&["stop", "small"]);
    job_process.finish();
    eventually("its end", || (fetch_job_status(&dir, "small")["phase"] == "stopped").then_some(()));

    run_ok(&[
        "run",
        "--experiment",
        "rates",
        "--name",
        "script",
        "--",
        "sh",
        "-c",
        "true",
        "--lr",
        "0.1",
    ]);
    run_ok(&["run", "--name", "other", "true"]);
    assert_eq!(list_names(&["experiments", "--sort", "name"]), "Default rates");
    let experiment_id = run_json(&dir, &["experiments", "rat"])[0]["id"].clone();

    let variables = run_json(&dir, &["env"]).remove(0);
    let variable = |name: &str| variables[name].as_str().expect(name);
    let address = variable("MLFLOW_TRACKING_URI").trim_start_matches("http://");
    let headers = format!(
        "Authorization: Bearer {}\r\nContent-Type: application/json\r\n",
        variable("MLFLOW_TRACKING_TOKEN")
    );
    let post = |route: &str, body: Value| {
        let request = format!("POST /api/2.0/mlflow/runs/{route}");
        let (code, response) =
            send_http_request(address, &request, &headers, body.to_string().as_bytes());
        assert_eq!(code, 200, "{response}");
        response
    };

    // The run name contains a terminal escape sequence.
    post(
        "create",
        json!({ "experiment_id": experiment_id, "run_name": "my\u{1b}[2J laptop", "start_time": api::now_ms() }),
    );
    let external_run = run_json(&dir, &["runs", "laptop"]).remove(0);
    let id = external_run["id"].as_str().expect("an id");
    let metric = json!({ "key": "train:loss", "value": 0.25, "timestamp": 1, "step": 1 });
    post(
        "log-batch",
        json!({ "run_id": id, "metrics": [metric], "params": [{ "key": "lr", "value": "0.2" }] }),
    );
    run_ok(&["tag", id, "mlflow.runName=laptop", "team=a"]);

    // The job `small` was stopped before it produced a model, but still has its last metrics.
    let sort_by_loss_args = [
        "runs",
        "--experiment",
        "rates",
        "--filter",
        "metrics.train:loss > 0",
        "--sort",
        "train:loss",
    ];
    assert_eq!(list_names(&sort_by_loss_args), "laptop small");

    let table = run_ok(&["runs"]);
    assert!(
        ["lr=0.2", "0.2500", "Default", "rates"].iter().all(|it| table.contains(it)),
        "{table}"
    );
    assert!(run_ok(&["job", "script"]).contains("rates"));
    let details = run_ok(&["job", "laptop"]);
    assert!(["rates", "0.2500", "team=a"].iter().all(|it| details.contains(it)), "{details}");
    invoke_cli(&dir, &["runs", "--experiment", "rate"]).expect_code(3);

    run_ok(&["stop", id]);
    assert_eq!(list_names(&["runs", "--state", "stopped"]), "small laptop");
    let delete_output = invoke_cli(&dir, &["delete", "rates", "--kind", "experiment"]);
    assert!(
        delete_output.code != 0 && delete_output.stderr.contains("is not empty"),
        "{}",
        delete_output.stderr
    );

    // `laptop` is the run's display name. Display names are not unique, so deleting by name
    // requires `--kind`.
    assert!(invoke_cli(&dir, &["delete", "laptop"]).stderr.contains("--kind run"));
    run_ok(&["delete", "laptop", "--kind", "run"]);

    cluster_process.stop();
    assert_eq!(list_names(&["runs"]), "small script other");
}
