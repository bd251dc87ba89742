//! Trains models, serves them with `cluster serve` and `cluster deploy`, and sends HTTP requests.

use crate::common::{
    KEEP_STOPPED_RANKS, RunningProcess, cluster_binary, cluster_up, cluster_up_with_config,
    fetch_job_status, invoke_cli_json, new_scratch_dir, repo_path, run, send_http_request,
    spawn_cli, submit, submit_local, write_small_job,
};
use nix::sys::signal::Signal;

fn post_invocation(address: &str, content_type: &str, body: &str) -> (u16, String) {
    let content_type = format!("content-type: {content_type}\r\n");
    send_http_request(address, "POST /invocations", &content_type, body.as_bytes())
}

#[test]
fn digit_classifier_is_trained_and_served() {
    let folder = &*new_scratch_dir();
    let job = repo_path("examples/digits/job.toml");
    let dir = folder.join("run");
    let output = run(&mut submit_local(&job, &dir, &[])).expect_code(0);
    let final_event = output.last_json();
    let accuracy = final_event["metrics"]["validation:accuracy"].as_f64().expect("an accuracy");
    assert!(accuracy >= 0.97, "the held-out split: {accuracy}");
    let model = final_event["model"].as_str().expect("a path").replace("/model.safetensors", "");

    let mut serve_command = cluster_binary();
    serve_command.args(["serve", &model, "--listen", "127.0.0.1:0", "--json"]);
    let mut server = RunningProcess::start(&mut serve_command);
    let event = server.wait_for("serving", |event| event["event"] == "serving");
    let address = event["address"].as_str().expect("an address");
    assert_eq!(send_http_request(address, "GET /ping", "", b"").0, 200);

    let sample = std::fs::read_to_string(repo_path("examples/digits/sample.json")).expect("there");
    let (status, body) = post_invocation(address, "application/json", &sample);
    assert_eq!(status, 200, "{body}");
    let response: serde_json::Value = serde_json::from_str(&body).expect("JSON");

    let mut predict_command = cluster_binary();
    predict_command
        .args(["predict", &model, "--json", "--input"])
        .arg(repo_path("examples/digits/sample.json"));
    let local_prediction = run(&mut predict_command).expect_code(0).last_json();
    assert_eq!(
        local_prediction["label"], response["label"],
        "the same prediction without a server"
    );

    let overflowing_input = format!("{{\"pixels\":[{}]}}", ["1e38"; 64].join(","));
    let (status, body) = post_invocation(address, "application/json", &overflowing_input);
    assert!(
        status == 400 && body.contains("overflows"),
        "a result that is not a number is an error: {status} {body}"
    );
    let (status, body) = post_invocation(address, "text/csv", "1,2,3\n");
    assert!(status == 400 && body.contains("64"), "{status} {body}");
    server.stop();
}

#[test]
fn a_language_model_is_deployed_on_a_cluster() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = cluster_up(&dir, &[]);
    let run_json = |args: &[&str]| invoke_cli_json(&dir, args);

    let not_found = run_json(&["deploy", "small"]).expect_code(3);
    assert!(not_found.stderr.contains("small"), "{not_found:?}");

    let job = write_small_job(folder, "");
    let job = job.to_str().expect("UTF-8");
    run_json(&["submit", job, "--follow"]).expect_code(0);
    let models = run_json(&["models"]).expect_code(0);
    assert_eq!(models.last_json()["name"], "small");

    let endpoint = run_json(&["deploy", "small", "--name", "talk"]).expect_code(0).last_json();
    let address = endpoint["status"]["replicas"]["0"].as_str().expect("an address");
    let request = r#"{"prompt":"fn step_","max_tokens":12,"temperature":0.7,"seed":3}"#;
    let (status, first_body) = post_invocation(address, "application/json", request);
    assert_eq!(status, 200, "{first_body}");
    assert_eq!(
        post_invocation(address, "application/json", request).1,
        first_body,
        "the same seed, the same text"
    );

    let stream_request = r#"{"prompt":"fn","max_tokens":4,"stream":true}"#;
    let (status, body) = post_invocation(address, "application/json", stream_request);
    assert!(status == 200 && body.contains("[DONE]"), "{body}");

    let prediction = run_json(&["predict", "talk", "--text", "fn "]).expect_code(0);
    assert!(prediction.last_json()["text"].is_string(), "{prediction:?}");
    run_json(&["stop", "talk", "--endpoint"]).expect_code(0);
}

#[test]
fn stopped_job_saves_a_checkpoint_and_resumes_from_it() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let _cluster = cluster_up(&dir, &[]);
    let job = write_small_job(folder, "[resources]\nranks = 2\n");
    let mut job_process = submit(&job, &dir, &["stop.max_steps=2000"]);
    job_process.wait_for_step(12);

    let run_json = |args: &[&str]| invoke_cli_json(&dir, args);
    run_json(&["stop", "small"]).expect_code(0);
    // Exit code 8 means that the job was stopped.
    let output = job_process.finish().expect_code(8);
    assert_eq!(output.last_json()["state"], "stopped", "{output:?}");

    let status = fetch_job_status(&dir, "small");
    let saved_step = status["checkpoint"]["step"].as_u64().expect("a checkpoint");
    assert!(saved_step >= 12, "the state at the stop was saved: {status}");
    let verify_output = run_json(&["checkpoint", "verify", "small"]).expect_code(0);
    assert!(verify_output.last_json()["report"]["ok"] == true, "{verify_output:?}");

    let diff = run_json(&["checkpoint", "diff", "small"]).expect_code(0).last_json();
    assert_eq!(diff["to"].as_u64(), Some(saved_step), "{diff}");
    assert!(diff["from"].as_u64() < Some(saved_step), "{diff}");
    let changed_tensors = diff["report"]["differing"].as_array().expect("tensors");
    assert!(changed_tensors.iter().all(|tensor| tensor["difference"] == "values"), "{diff}");
    assert!(changed_tensors.iter().any(|tensor| tensor["largest"].as_f64() > Some(0.0)), "{diff}");

    let mut resumed_process = spawn_cli(&dir, &["resume", "small", "--follow"]);
    let first_step = resumed_process.wait_for("a step", |event| {
        event["event"] == "step" && event["step"].as_u64() > Some(saved_step)
    });
    assert_eq!(
        first_step["step"].as_u64(),
        Some(saved_step + 1),
        "it continues where it stopped: {first_step}"
    );
    run_json(&["stop", "small"]).expect_code(0);
    resumed_process.finish().expect_code(8);
}

#[test]
fn a_frozen_job_can_be_stopped() {
    let folder = &*new_scratch_dir();
    let config = format!("{KEEP_STOPPED_RANKS}stop_timeout = \"500ms\"\n");
    let (running_cluster, dir) = cluster_up_with_config(folder, &config, 2);
    let job = write_small_job(folder, "[resources]\nranks = 2\n");
    let mut job_process = submit(&job, &dir, &["stop.max_steps=100000"]);
    job_process.wait_for("a checkpoint", |event| event["event"] == "checkpoint");

    let ranks = running_cluster.ranks();
    assert_eq!(ranks.len(), 2, "{ranks:?}");
    for (_, pid) in &ranks {
        nix::sys::signal::kill(*pid, Signal::SIGSTOP).expect("frozen");
    }

    invoke_cli_json(&dir, &["stop", "small"]).expect_code(0);
    let output = job_process.finish().expect_code(8);
    assert_eq!(output.last_json()["state"], "stopped", "{output:?}");
    assert!(running_cluster.ranks().is_empty(), "all ranks have ended");
}
