//! Tests that trained models which exceed one mock GPU are converted and served by a mock of vLLM.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::{TinyModel, assert_near, with_mock_libraries};
use crate::common::moto::{MockS3Server, write_s3_config};
use crate::common::network::enter_network_namespace;
use crate::common::{
    RunningProcess, build_cli_command, eventually, invoke_cli, invoke_cli_json, invoke_cli_ok,
    new_scratch_dir, repo_path, run, send_http_request, submit,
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
        .env("COHORT_VLLM_PYTHON", folder.join("mock/python"))
        .env("XDG_CACHE_HOME", folder.join("cache"));
    command
}

/// The mock writes its arguments to `record`.
fn install_mock_vllm(folder: &Path, python: &Path, record: &Path) {
    let mock = repo_path("tests/cluster/gpu/mock_vllm.py");
    let script = format!("#!/bin/sh\nexec {python:?} {mock:?} {record:?}\n");

    let path = folder.join("mock/python");
    fs::create_dir(folder.join("mock")).expect("created");
    fs::write(&path, script).expect("written");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("executable");
}

fn recorded_arguments(folder: &Path) -> Value {
    let json = fs::read(folder.join("arguments.json")).expect("vLLM has started");
    serde_json::from_slice(&json).expect("JSON")
}

fn count_conversions(folder: &Path) -> usize {
    find_conversions(&folder.join("cache")).len()
}

/// Returns the `config.json` of each converted model in a cache.
fn find_conversions(cache: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(cache.join("cohort/models")).into_iter().flatten().flatten();
    let configs = entries.map(|entry| entry.path().join("files/config.json"));
    configs.filter(|config| config.exists()).collect()
}

/// Returns the log-probability of the likeliest next token for several prompts.
fn top_logprobs(address: &str, prefix: &str, headers: &str) -> Vec<f64> {
    top_logprobs_of_adapter(address, prefix, headers, "default")
}

fn top_logprobs_of_adapter(address: &str, prefix: &str, headers: &str, name: &str) -> Vec<f64> {
    let prompts = ["let", "x1 =", "4;"];
    let request = json!({
        "model": name, "prompt": prompts, "max_tokens": 1, "temperature": 0, "logprobs": 1,
    });
    let request_line = format!("POST {prefix}/v1/completions");
    let (status, body) =
        send_http_request(address, &request_line, headers, request.to_string().as_bytes());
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
    top_logprobs(event["address"].as_str().expect("an address"), "", "")
}

fn start_cluster(folder: &Path, python: &Path) -> RunningProcess {
    install_mock_vllm(folder, python, &folder.join("arguments.json"));
    start_cluster_with_settings(folder, "")
}

fn start_cluster_with_settings(folder: &Path, settings: &str) -> RunningProcess {
    let config = folder.join("gpus.toml");
    let text = format!("{settings}[worker]\ngpus = {:?}\n", ["Mock:1MiB"; 4]);
    fs::write(&config, text).expect("written");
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
    assert_near(
        &top_logprobs(address, "/endpoints/tiny", ""),
        &expected,
        TOLERANCE,
        "the endpoint",
    );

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

    for (name, adapter, expected) in [("tiny", "default", &base), ("tuned", "lora", &tuned)] {
        let output = invoke_cli_json(&dir, &["deploy", name, "--gpus", "2"]);
        let endpoint = output.expect_code(0).last_json();
        let address =
            endpoint["url"].as_str().and_then(|url| url.split('/').nth(2)).expect("a URL");
        let prefix = format!("/endpoints/{name}");

        for (adapter, expected) in [("default", expected), ("base", &base), (adapter, expected)] {
            let actual = top_logprobs_of_adapter(address, &prefix, "", adapter);
            assert_near(&actual, expected, TOLERANCE, &format!("`{adapter}` of `{name}`"));
        }
    }
    assert_eq!(recorded_arguments(folder)["max_lora_rank"], 8);
    assert_eq!(count_conversions(folder), 2);
}

/// Enables strict roles, and lets the default project read the mock and its Python.
fn enable_strict_roles(folder: &Path, python: &Path) {
    let dir = folder.join("cluster");
    invoke_cli_ok(&dir, "user add ada --administrator");

    let script = "import sys; print(sys.prefix); print(sys.base_prefix)";
    let python_folders = run(Command::new(python).args(["-c", script])).expect_code(0).stdout;
    let mock_folders = [folder.join("mock"), repo_path("tests/cluster/gpu")];
    let mut grant_folders = build_cli_command(&dir, &["project", "set", "default"]);
    for path in python_folders.lines().map(PathBuf::from).chain(mock_folders) {
        grant_folders.arg("--folder").arg(path);
    }
    run(&mut grant_folders).expect_code(0);

    invoke_cli_ok(&dir, "roles on --strict");
}

#[test]
fn with_strict_roles_the_project_user_converts_a_model_from_s3() {
    let Some(python) = find_python("COHORT_TEST_PYTHON") else { return };
    let Some(_network) = enter_network_namespace() else { return };
    let Some(server) = MockS3Server::start() else { return };
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");

    server.create_bucket("store");
    let s3_config = write_s3_config(folder, &server.address, "store");
    let s3_settings = fs::read_to_string(s3_config).expect("read");
    // The project's user cannot write to the test's folder.
    install_mock_vllm(folder, &python, Path::new("/dev/null"));
    let cluster = start_cluster_with_settings(folder, &s3_settings);

    let settings = [&MODEL_SIZES[..], &["output.shard_size=256KiB"][..]].concat();
    submit(&TinyModel::Llama.write_job(folder), &dir, &settings).finish().expect_code(0);
    let expected = top_logprobs_of_local_server(folder, "tiny:1", &[]);

    enable_strict_roles(folder, &python);
    let key = invoke_cli_ok(&dir, "key create --user ada").stdout;
    let authorization = format!("authorization: Bearer {}\r\n", key.trim());

    let output = invoke_cli_json(&dir, &["deploy", "tiny:1", "--gpus", "2"]);
    let endpoint = output.expect_code(0).last_json();
    let address = endpoint["url"].as_str().and_then(|url| url.split('/').nth(2)).expect("a URL");
    let actual = top_logprobs(address, "/endpoints/tiny", &authorization);
    assert_near(&actual, &expected, TOLERANCE, "the endpoint");

    let conversions = find_conversions(&dir.join("worker-w1/projects/default/home/.cache"));
    assert_eq!(conversions.len(), 1);
    assert_ne!(conversions[0].metadata().expect("it exists").uid(), 0);
    assert_eq!(count_conversions(folder), 0, "the host's shared cache has no copy");
    cluster.stop();
}

/// Creates an endpoint for `model` on an instance type with four GPUs, and returns the cluster's
/// HTTP address.
fn create_sagemaker_endpoint(dir: &Path, name: &str, model: &str) -> String {
    let environment = invoke_cli_json(dir, &["env"]).expect_code(0).last_json();
    let [url, key_id, secret] = ["AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"]
        .map(|variable| environment[variable].as_str().expect("a string"));

    let variant = json!({
        "VariantName": "main", "ModelName": model,
        "InstanceType": "ml.g5.12xlarge", "InitialInstanceCount": 1,
    });
    let config = json!({ "EndpointConfigName": name, "ProductionVariants": [variant] });
    let endpoint = json!({ "EndpointName": name, "EndpointConfigName": name });

    for (operation, request) in [("CreateEndpointConfig", config), ("CreateEndpoint", endpoint)] {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:sagemaker", url]);
        curl.arg("-u").arg(format!("{key_id}:{secret}"));
        curl.args(["-H", "content-type: application/x-amz-json-1.1"]);
        curl.arg("-H").arg(format!("x-amz-target: SageMaker.{operation}"));
        curl.arg("-d").arg(request.to_string());

        let response = run(&mut curl).expect_code(0).stdout;
        assert!(response.contains("Arn"), "{response}");
    }
    url.trim_start_matches("http://").to_owned()
}

#[test]
fn adapters_that_vllm_cannot_serve_stay_on_the_built_in_engine() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("cluster");
    let _cluster = start_cluster(folder, Path::new("/bin/false"));

    let job = TinyModel::Gpt.write_job(folder);
    let lora = ["name=tuned", "model.from=tiny:1", "hyperparameters.lora_rank=4"];
    submit(&job, &dir, &MODEL_SIZES).finish().expect_code(0);
    submit(&job, &dir, &[&MODEL_SIZES[..], &lora[..]].concat()).finish().expect_code(0);

    let base = top_logprobs_of_local_server(folder, "tiny:1", &[]);
    let tuned = top_logprobs_of_local_server(folder, "tuned:1", &[]);
    let differs = base.iter().zip(&tuned).any(|(a, b)| (a - b).abs() > TOLERANCE);
    assert!(differs, "the adapter must matter: {base:?}, {tuned:?}");

    // An explicit request for several GPUs never falls back.
    let output = invoke_cli(&dir, &["deploy", "tuned", "--gpus", "3"]);
    assert!(output.code != 0 && output.stderr.contains("3 GPUs do not divide"), "{output:?}");

    let address = create_sagemaker_endpoint(&dir, "large", "tuned");
    eventually("the endpoint", || {
        let endpoint =
            invoke_cli_json(&dir, &["get", "endpoint", "large"]).expect_code(0).last_json();
        assert_ne!(endpoint["state"], "failed", "{endpoint}");
        (endpoint["state"] == "running").then_some(())
    });
    eventually("the warning", || {
        invoke_cli_ok(&dir, "logs large").stdout.contains("exceeds one GPU").then_some(())
    });

    for (adapter, expected) in [("default", &tuned), ("base", &base), ("lora", &tuned)] {
        let actual = top_logprobs_of_adapter(&address, "/endpoints/large", "", adapter);
        assert_near(&actual, expected, 1e-4, adapter);
    }
    assert_eq!(count_conversions(folder), 0);
}
