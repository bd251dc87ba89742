//! Tests that trained models which exceed one mock GPU are converted and served by a mock of vLLM.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{TinyModel, assert_near, with_mock_libraries};
use crate::common::{
    RunningProcess, build_cli_command, invoke_cli, invoke_cli_json, new_scratch_dir, repo_path,
    send_http_request, submit,
};
use crate::sagemaker::find_python;

/// With these, the weights take 2.4 MiB in f32, and 1.2 MiB in bf16.
const MODEL_SIZES: [&str; 2] = ["hyperparameters.width=128", "hyperparameters.mlp_width=640"];
/// Allows for the rounding of the weights to bf16.
const TOLERANCE: f64 = 0.03;

/// Builds a command for a host with four GPUs of 1 MiB, and the mock of vLLM.
fn command_on_small_gpus(folder: &Path, args: &[&str]) -> Command {
    let mut command = build_cli_command(&folder.join("cluster"), args);
    with_mock_libraries(&mut command, folder)
        .envs([("STANDIN_GPUS", "4"), ("STANDIN_MEMORY_MIB", "1")])
        .env("COHORT_VLLM_PYTHON", folder.join("python"))
        .env("XDG_CACHE_HOME", folder.join("cache"));
    command
}

fn install_mock_vllm(folder: &Path, python: &Path) {
    let mock = repo_path("tests/cluster/gpu/mock_vllm.py");
    let record = folder.join("arguments.json");
    let script = format!("#!/bin/sh\nexec {python:?} {mock:?} {record:?}\n");

    let path = folder.join("python");
    fs::write(&path, script).expect("written");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("executable");
}

fn recorded_arguments(folder: &Path) -> Value {
    let json = fs::read(folder.join("arguments.json")).expect("vLLM has started");
    serde_json::from_slice(&json).expect("JSON")
}

fn count_conversions(folder: &Path) -> usize {
    let entries = fs::read_dir(folder.join("cache/cohort/models")).into_iter().flatten().flatten();
    entries.filter(|entry| entry.path().join("files/config.json").exists()).count()
}

/// Returns the log-probability of the likeliest next token for several prompts.
fn top_logprobs(address: &str, prefix: &str) -> Vec<f64> {
    let prompts = ["let", "x1 =", "4;"];
    let request = json!({ "prompt": prompts, "max_tokens": 1, "temperature": 0, "logprobs": 1 });
    let request_line = format!("POST {prefix}/v1/completions");
    let (status, body) =
        send_http_request(address, &request_line, "", request.to_string().as_bytes());
    assert_eq!(status, 200, "{body}");

    let response: Value = serde_json::from_str(&body).expect("JSON");
    let choices = response["choices"].as_array().expect("a list").iter();
    choices
        .map(|choice| choice["logprobs"]["token_logprobs"][0].as_f64().expect("a number"))
        .collect()
}

fn top_logprobs_of_local_server(folder: &Path, model: &str, options: &[&str]) -> Vec<f64> {
    let args = ["--json", "serve", model, "--listen", "127.0.0.1:0"];
    let mut command = command_on_small_gpus(folder, &args);
    command.args(options).env("CUDA_VISIBLE_DEVICES", "0,1,2,3");

    let mut server = RunningProcess::start(&mut command);
    let event = server.wait_for("serving", |event| event["event"] == "serving");
    top_logprobs(event["address"].as_str().expect("an address"), "")
}

fn start_cluster(folder: &Path, python: &Path) -> RunningProcess {
    install_mock_vllm(folder, python);

    let config = folder.join("gpus.toml");
    fs::write(&config, format!("[worker]\ngpus = {:?}\n", ["Mock:1MiB"; 4])).expect("written");
    let mut up = command_on_small_gpus(folder, &["--json", "up", "--port", "0", "--slots", "4"]);
    // The worker's self-test needs more memory than it offers.
    up.env("COHORT_CONFIG", config).env_remove("STANDIN_MEMORY_MIB");
    let mut cluster = RunningProcess::start(&mut up);
    cluster.wait_for("up", |event| event["event"] == "up");
    cluster
}

#[test]
fn a_trained_model_that_exceeds_one_gpu_is_served_by_vllm() {
    let Some(python) = find_python("COHORT_TEST_PYTHON") else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = start_cluster(folder, &python);

    submit(&TinyModel::Llama.write_job(folder), &dir, &MODEL_SIZES).finish().expect_code(0);
    let expected = top_logprobs_of_local_server(folder, "tiny:1", &[]);

    for (name, gpus, message) in [
        ("one", "1", "GPUs have 1 × 1 MiB"),
        ("three", "3", "3 GPUs do not divide its 4 attention heads"),
    ] {
        let args = ["deploy", "tiny:1", "--name", name, "--gpus", gpus, "--engine", "vllm"];
        let output = invoke_cli(&dir, &args);
        assert!(output.code != 0 && output.stderr.contains(message), "{output:?}");
    }
    assert_eq!(count_conversions(folder), 0);

    let args = ["deploy", "tiny:1", "--gpus", "2", "--max-model-len", "7"];
    let endpoint = invoke_cli_json(&dir, &args).expect_code(0).last_json();
    let address = endpoint["url"].as_str().and_then(|url| url.split('/').nth(2)).expect("a URL");
    assert_near(&top_logprobs(address, "/endpoints/tiny"), &expected, TOLERANCE, "the endpoint");

    let deployed = recorded_arguments(folder);
    assert_eq!(deployed["gpus"].as_array().map(Vec::len), Some(2), "{deployed}");
    assert_eq!(deployed["tensor_parallel_size"], 2);
    assert_eq!(deployed["max_model_len"], 7);

    // Here only the model's size selects vLLM.
    let actual = top_logprobs_of_local_server(folder, "tiny:1", &["--gpu"]);
    assert_near(&actual, &expected, TOLERANCE, "`cluster serve`");

    let served = recorded_arguments(folder);
    assert_eq!(served["tensor_parallel_size"], 4);
    assert_eq!(served["max_model_len"], -1);
    assert_eq!(served["model"], deployed["model"], "the host converts the model once");
    assert_eq!(count_conversions(folder), 1);
}

#[test]
fn sharded_and_lora_models_are_served_by_vllm() {
    let Some(python) = find_python("COHORT_TEST_PYTHON") else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = start_cluster(folder, &python);

    let job = TinyModel::Llama.write_job(folder);
    let sharded = ["output.dtype=bf16", "output.shard_size=256KiB"];
    let lora = ["name=tuned", "model.from=tiny:1", "hyperparameters.lora_rank=4"];
    for settings in [&sharded[..], &lora[..]] {
        submit(&job, &dir, &[&MODEL_SIZES[..], settings].concat()).finish().expect_code(0);
    }

    let base = top_logprobs_of_local_server(folder, "tiny:1", &[]);
    let tuned = top_logprobs_of_local_server(folder, "tuned:1", &[]);
    let differs = base.iter().zip(&tuned).any(|(a, b)| (a - b).abs() > 2.0 * TOLERANCE);
    assert!(differs, "the adapter must matter: {base:?}, {tuned:?}");

    let request_for_base = json!({ "model": "base", "prompt": "let", "max_tokens": 1 }).to_string();
    for (name, expected, serves_base) in [("tiny", base, true), ("tuned", tuned, false)] {
        let output = invoke_cli_json(&dir, &["deploy", name, "--gpus", "2"]);
        let endpoint = output.expect_code(0).last_json();
        let address =
            endpoint["url"].as_str().and_then(|url| url.split('/').nth(2)).expect("a URL");
        let prefix = format!("/endpoints/{name}");
        assert_near(&top_logprobs(address, &prefix), &expected, TOLERANCE, name);

        let request_line = format!("POST {prefix}/v1/completions");
        let (status, body) =
            send_http_request(address, &request_line, "", request_for_base.as_bytes());
        assert_eq!(status == 200, serves_base, "{body}");
        assert!(serves_base || body.contains("expected `lora`"), "{body}");
    }
    assert_eq!(count_conversions(folder), 2);
}
