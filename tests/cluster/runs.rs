//! `--experiment`, `cluster runs` and `cluster experiments`, with runs of all three kinds.

use std::path::Path;

use serde_json::{Value, json};

use crate::common::{
    ask, ask_json, eventually, http, json_lines, scratch, small_job, status, submit, up,
};

fn documents(dir: &Path, args: &[&str]) -> Vec<Value> {
    let lines = ask_json(dir, args).expect_code(0).stdout;
    json_lines(&lines)
}

#[test]
fn jobs_commands_and_outside_runs_are_one_list() {
    let folder = &*scratch();
    let (dir, job) = (folder.join("cluster"), small_job(folder, ""));
    let up = up(&dir, &[]);
    let told = |args: &[&str]| ask(&dir, args).expect_code(0).stdout;
    let names = |args: &[&str]| {
        let all = documents(&dir, args);
        Vec::from_iter(all.iter().filter_map(|one| one["name"].as_str())).join(" ")
    };

    let mut follow = submit(&job, &dir, &["experiment=rates", "stop.max_steps=1000000000"]);
    follow.wait_for_checkpoint(1);
    told(&["stop", "small"]);
    follow.finish();
    eventually("its end", || (status(&dir, "small")["phase"] == "stopped").then_some(()));
    told(&[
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
    told(&["run", "--name", "other", "true"]);
    assert_eq!(names(&["experiments", "--sort", "name"]), "Default rates");
    let experiment = documents(&dir, &["experiments", "rat"])[0]["id"].clone();

    let variables = documents(&dir, &["env"]).remove(0);
    let variable = |name: &str| variables[name].as_str().expect(name);
    let address = variable("MLFLOW_TRACKING_URI").trim_start_matches("http://");
    let headers = format!(
        "Authorization: Bearer {}\r\nContent-Type: application/json\r\n",
        variable("MLFLOW_TRACKING_TOKEN")
    );
    let post = |route: &str, body: Value| {
        let request = format!("POST /api/2.0/mlflow/runs/{route}");
        let (code, answer) = http(address, &request, &headers, body.to_string().as_bytes());
        assert_eq!(code, 200, "{answer}");
        answer
    };
    post(
        "create",
        json!({ "experiment_id": experiment, "run_name": "my\u{1b}[2J laptop", "start_time": api::now_ms() }),
    );
    let outside = documents(&dir, &["runs", "laptop"]).remove(0);
    let id = outside["id"].as_str().expect("an id");
    let metric = json!({ "key": "train:loss", "value": 0.25, "timestamp": 1, "step": 1 });
    post(
        "log-batch",
        json!({ "run_id": id, "metrics": [metric], "params": [{ "key": "lr", "value": "0.2" }] }),
    );
    told(&["tag", id, "mlflow.runName=laptop", "team=a"]);

    // The job was stopped before it had a model, and still has its last metrics.
    let by_loss = [
        "runs",
        "--experiment",
        "rates",
        "--filter",
        "metrics.train:loss > 0",
        "--sort",
        "train:loss",
    ];
    assert_eq!(names(&by_loss), "laptop small");
    let table = told(&["runs"]);
    assert!(
        ["lr=0.2", "0.2500", "Default", "rates"].iter().all(|it| table.contains(it)),
        "{table}"
    );
    assert!(told(&["job", "script"]).contains("rates"));
    let shown = told(&["job", "laptop"]);
    assert!(["rates", "0.2500", "team=a"].iter().all(|it| shown.contains(it)), "{shown}");
    ask(&dir, &["runs", "--experiment", "rate"]).expect_code(3);

    told(&["stop", id]);
    assert_eq!(names(&["runs", "--state", "stopped"]), "small laptop");
    let refused = ask(&dir, &["delete", "rates", "--kind", "experiment"]);
    assert!(refused.code != 0 && refused.stderr.contains("is not empty"), "{}", refused.stderr);
    // Only `--kind` lets the title of a run stand for it: several can have the same.
    assert!(ask(&dir, &["delete", "laptop"]).stderr.contains("--kind run"));
    told(&["delete", "laptop", "--kind", "run"]);

    up.stop();
    assert_eq!(names(&["runs"]), "small script other");
}
