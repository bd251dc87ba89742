//! Tests that built-in models served on a GPU return the same predictions as on the CPU.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{TinyModel, assert_near, read_traces, with_gpus, with_mock_libraries};
use crate::common::{
    RunningProcess, build_cli_command, eventually, invoke_cli, invoke_cli_json, new_scratch_dir,
    run, send_http_request, submit,
};

/// Generates more tokens than the context holds, so that the KV cache is also cleared and refilled.
const PROMPT_ARGS: [&str; 6] = ["--text", "let x", "--max-tokens", "12", "--seed", "3"];

/// Starts a cluster with one GPU. `mock_env` holds environment variables for the mock libraries.
fn start_cluster(folder: &Path, mock_env: &[(&str, &str)]) -> (RunningProcess, PathBuf) {
    let dir = folder.join("cluster");
    let mut up_command = build_cli_command(&dir, &["--json", "up", "--port", "0", "--slots", "2"]);
    with_gpus(&mut up_command, folder, 1).envs(mock_env.iter().copied());
    let mut cluster = RunningProcess::start(&mut up_command);
    cluster.wait_for("up", |event| event["event"] == "up");
    (cluster, dir)
}

/// Deploys a model as `tiny` and returns its replica's `/ping` response.
fn deploy(dir: &Path, args: &[&str]) -> Value {
    let endpoint = invoke_cli_json(dir, &[&["deploy"], args].concat()).expect_code(0).last_json();
    let address = endpoint["url"].as_str().and_then(|url| url.split('/').nth(2)).expect("a URL");
    let (status, body) = send_http_request(address, "GET /endpoints/tiny/ping", "", b"");
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).expect("JSON")
}

/// Runs `cluster predict`. The name `tiny` goes to the endpoint, while `tiny:VERSION` runs on the
/// CPU inside the CLI process.
fn predict(dir: &Path, model: &str, request: &[&str]) -> Value {
    invoke_cli_json(dir, &[&["predict", model], request].concat()).expect_code(0).last_json()
}

fn wait_for_log(dir: &Path, name: &str, text: &str) {
    eventually(text, || invoke_cli(dir, &["logs", name]).stdout.contains(text).then_some(()));
}

#[test]
fn text_and_image_predictions_match_the_cpu() {
    let folder = &*new_scratch_dir();
    let (_cluster, dir) = start_cluster(folder, &[]);
    for model in [TinyModel::Llama, TinyModel::Gpt, TinyModel::Cnn] {
        submit(&model.write_job(folder), &dir, &["resources.device=cuda"]).finish().expect_code(0);
    }

    let prompts = folder.join("prompts.jsonl");
    let request = json!({ "prompt": "let x", "max_tokens": 12, "temperature": 0 });
    std::fs::write(&prompts, format!("{request}\n")).expect("written");
    let prompts = prompts.to_str().expect("UTF-8");
    let output = folder.join("answers.jsonl");
    let mut transform =
        build_cli_command(&dir, &["transform", "tiny:2", "--name", "all", "--gpus", "1"]);
    run(transform.args(["--data", prompts, "--output"]).arg(&output)).expect_code(0);
    let response: Value =
        serde_json::from_slice(&std::fs::read(output).expect("read")).expect("JSON");
    assert_eq!(response, predict(&dir, "tiny:2", &["--input", prompts]));
    wait_for_log(&dir, "all", "runs on the GPU");

    let replica_info = deploy(&dir, &["tiny:1", "--gpus", "1"]);
    assert!(replica_info["device"] == "cuda" && replica_info["gpu"].is_string(), "{replica_info}");
    wait_for_log(&dir, "tiny", "runs on the GPU");

    let count_calls =
        |kind| read_traces(folder).iter().flatten().filter(|call| call.kind == kind).count();
    let calls_before = ["download", "upload"].map(count_calls);
    let response = predict(&dir, "tiny", &PROMPT_ARGS);
    assert_eq!(response, predict(&dir, "tiny:1", &PROMPT_ARGS));
    assert_eq!(response["tokens"], 12, "{response}");
    assert_eq!(count_calls("download") - calls_before[0], 12, "only each token");
    assert_eq!(count_calls("upload") - calls_before[1], 24, "only each step's plan and its draw");

    // Recreate the endpoint instead of updating it. An update tests the new model with the last
    // request, and the image model would reject that text request.
    invoke_cli(&dir, &["stop", "tiny", "--endpoint"]).expect_code(0);
    assert_eq!(deploy(&dir, &["tiny:3", "--gpus", "1"])["device"], "cuda");
    let image = folder.join("image.json");
    let pixels: Vec<usize> = (0..64).map(|pixel| pixel * 3 % 17).collect();
    std::fs::write(&image, json!({ "pixels": pixels }).to_string()).expect("written");

    let downloads_before = count_calls("download");
    let [actual, expected] = ["tiny", "tiny:3"].map(|model| {
        let response = predict(&dir, model, &["--input", image.to_str().expect("UTF-8")]);
        let classes = response["probabilities"].as_array().expect("a list").iter();
        classes.map(|class| class[1].as_f64().expect("a number")).collect::<Vec<_>>()
    });
    assert_near(&actual, &expected, 1e-5, "class probabilities");
    assert_eq!(count_calls("download") - downloads_before, 1);

    let predict_locally = |memory_mib: &str| {
        let mut predict = build_cli_command(&dir, &["--json", "predict", "tiny:2", "--gpu"]);
        run(with_mock_libraries(predict.args(PROMPT_ARGS), folder)
            .env("STANDIN_MEMORY_MIB", memory_mib))
    };
    assert_eq!(
        predict_locally("100").expect_code(0).last_json(),
        predict(&dir, "tiny:2", &PROMPT_ARGS)
    );
    let rejection = predict_locally("0");
    assert!(
        rejection.code != 0 && rejection.stderr.contains("weights do not fit"),
        "{rejection:?}"
    );
}

/// Starts `cluster serve --gpu` with the given mock settings. Returns the process and its address.
fn start_server(folder: &Path, model: &str, mock_env: &[(&str, &str)]) -> (RunningProcess, String) {
    let args = ["--json", "serve", model, "--gpu", "--listen", "127.0.0.1:0"];
    let mut serve_command = build_cli_command(&folder.join("cluster"), &args);
    let mut server = RunningProcess::start(
        with_mock_libraries(&mut serve_command, folder).envs(mock_env.iter().copied()),
    );
    let event = server.wait_for("serving", |event| event["event"] == "serving");
    (server, event["address"].as_str().expect("an address").to_owned())
}

fn request_completions(address: &str, prompts: &[String]) -> (u16, Value) {
    let body = json!({ "prompt": prompts, "max_tokens": 4, "temperature": 0, "logprobs": 1 });
    let (status, body) =
        send_http_request(address, "POST /v1/completions", "", body.to_string().as_bytes());
    (status, serde_json::from_str(&body).expect("JSON"))
}

#[test]
fn weights_keep_their_format_and_sequences_share_batches_and_cache_pages() {
    let folder = &*new_scratch_dir();
    let (_cluster, dir) = start_cluster(folder, &[]);
    let sizes = ["width=64", "mlp_width=192", "sequence_length=256"];
    let sizes = sizes.map(|size| format!("hyperparameters.{size}"));
    let job = TinyModel::Llama.write_job(folder);
    std::fs::write(folder.join("text.txt"), "let x = 1;\n".repeat(400)).expect("written");
    submit(&job, &dir, &sizes.each_ref().map(String::as_str)).finish().expect_code(0);

    let export_dir = folder.join("exported");
    let export_dir = export_dir.to_str().expect("UTF-8");
    invoke_cli(&dir, &["export", "tiny", "--format", "safetensors", "--output", export_dir])
        .expect_code(0);

    let prompts: Vec<String> = (0..8).map(|n| format!("let x = 1; let y = {}", n * 37)).collect();
    let calls = || read_traces(folder).into_iter().flatten();
    let count_calls =
        |name: &str| calls().filter(|call| call.name == name || call.kind == name).count();

    for weight_format in ["bf16", "int4"] {
        invoke_cli(
            &dir,
            &["import", export_dir, "--name", weight_format, "--weights", weight_format],
        )
        .expect_code(0);
        let (_server, address) = start_server(folder, weight_format, &[]);
        let product = if weight_format == "bf16" { "product" } else { "serve_product_few" };
        let calls_before = ["serve_sample", product, "serve_product"].map(count_calls);
        let (status, batched_response) = request_completions(&address, &prompts);
        assert_eq!(status, 200, "{batched_response}");
        assert_eq!(count_calls("serve_sample") - calls_before[0], 4, "all texts are in each step");
        assert!(count_calls(product) > calls_before[1], "tensor cores multiply");
        assert_eq!(count_calls("serve_product"), calls_before[2], "and nothing else does");

        for (index, prompt) in prompts.chunks(1).enumerate() {
            let (_, single_response) = request_completions(&address, prompt);
            let scores = &single_response["choices"][0]["logprobs"];
            assert!(
                scores.is_object() && *scores == batched_response["choices"][index]["logprobs"]
            );
            assert_eq!(
                single_response["usage"]["prompt_tokens_details"]["cached_tokens"], 16,
                "{single_response}"
            );
        }
    }

    let predict_on_gpu = |mock_env: &[(&str, &str)]| {
        let mut predict = build_cli_command(&dir, &["--json", "predict", "bf16", "--gpu"]);
        run(with_mock_libraries(predict.args(PROMPT_ARGS), folder).envs(mock_env.iter().copied()))
            .expect_code(0)
    };
    let expected = predict(&dir, "bf16", &PROMPT_ARGS);
    let fallback_output = predict_on_gpu(&[("STANDIN_WRONG_TENSOR_CORES", "0")]);
    assert!(
        fallback_output.stderr.contains("serve_product<Bf16> differs from the reference kernel"),
        "{fallback_output:?}"
    );
    assert_eq!(fallback_output.last_json(), expected);

    let plain_output = predict_on_gpu(&[("COHORT_PLAIN_KERNELS", "1")]);
    assert!(plain_output.stderr.contains("turns the kernel serve_product"), "{plain_output:?}");
    assert_eq!(plain_output.last_json(), expected);
    assert_eq!(predict_on_gpu(&[("STANDIN_ARCHITECTURE", "75")]).last_json(), expected);

    let (_server, address) = start_server(folder, "bf16", &[("STANDIN_WRONG_TENSOR_CORES", "0")]);
    let replica_info = send_http_request(&address, "GET /ping", "", b"").1;
    assert!(
        replica_info.contains(r#""refused_kernels":["the kernel serve_product"#),
        "{replica_info}"
    );

    let (_server, address) = start_server(folder, "tiny", &[("STANDIN_MEMORY_MIB", "1")]);
    let (status, rejection) = request_completions(&address, &["x".repeat(250)]);
    assert!(status == 500 && rejection.to_string().contains("out of memory"), "{rejection}");
    assert_eq!(request_completions(&address, &prompts).0, 200, "it continues");
}

#[test]
fn a_replica_that_cannot_open_its_gpu_logs_why_and_falls_back_to_the_cpu() {
    let folder = &*new_scratch_dir();
    let (_cluster, dir) = start_cluster(folder, &[("STANDIN_DRIVER_VERSION", "11000")]);
    submit(&TinyModel::Gpt.write_job(folder), &dir, &[]).finish().expect_code(0);
    assert_eq!(deploy(&dir, &["tiny", "--gpus", "1"])["device"], "cpu");
    assert_eq!(predict(&dir, "tiny", &PROMPT_ARGS), predict(&dir, "tiny:1", &PROMPT_ARGS));
    wait_for_log(&dir, "tiny", "runs on the CPU, not on its GPU: ");
}
