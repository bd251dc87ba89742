//! Built-in models that are served on a GPU give the answers of the processor.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{Model, assert_near, traces, with_gpus, with_stand_ins};
use crate::common::{Running, ask, ask_json, command, eventually, http, run, scratch, submit};

/// More tokens than the context holds, so that the cache is also cleared and filled again.
const TEXT: [&str; 6] = ["--text", "let x", "--max-tokens", "12", "--seed", "3"];

/// A cluster with one GPU. `settings` are those of the stand-ins.
fn up(folder: &Path, settings: &[(&str, &str)]) -> (Running, PathBuf) {
    let dir = folder.join("cluster");
    let mut up = command(&dir, &["--json", "up", "--port", "0", "--slots", "2"]);
    with_gpus(&mut up, folder, 1).envs(settings.iter().copied());
    let mut up = Running::start(&mut up);
    up.wait_for("up", |event| event["event"] == "up");
    (up, dir)
}

/// Deploys a model as `tiny`, and returns what its replica says about itself.
fn deploy(dir: &Path, args: &[&str]) -> Value {
    let deployed = ask_json(dir, &[&["deploy"], args].concat()).expect_code(0).last_json();
    let address = deployed["url"].as_str().and_then(|url| url.split('/').nth(2)).expect("a URL");
    let (status, body) = http(address, "GET /endpoints/tiny/ping", "", b"");
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).expect("JSON")
}

/// The endpoint answers for `tiny`, and the processor of the command for `tiny:VERSION`.
fn predict(dir: &Path, model: &str, request: &[&str]) -> Value {
    ask_json(dir, &[&["predict", model], request].concat()).expect_code(0).last_json()
}

fn wait_for_log(dir: &Path, name: &str, text: &str) {
    eventually(text, || ask(dir, &["logs", name]).stdout.contains(text).then_some(()));
}

#[test]
fn texts_and_images_get_the_answers_of_the_processor() {
    let folder = &*scratch();
    let (_up, dir) = up(folder, &[]);
    for model in [Model::Llama, Model::Gpt, Model::Cnn] {
        submit(&model.job(folder), &dir, &["resources.device=cuda"]).finish().expect_code(0);
    }

    let prompts = folder.join("prompts.jsonl");
    let request = json!({ "prompt": "let x", "max_tokens": 12, "temperature": 0 });
    std::fs::write(&prompts, format!("{request}\n")).expect("written");
    let (prompts, output) = (prompts.to_str().expect("UTF-8"), folder.join("answers.jsonl"));
    let mut transform = command(&dir, &["transform", "tiny:2", "--name", "all", "--gpus", "1"]);
    run(transform.args(["--data", prompts, "--output"]).arg(&output)).expect_code(0);
    let answer: Value =
        serde_json::from_slice(&std::fs::read(output).expect("read")).expect("JSON");
    assert_eq!(answer, predict(&dir, "tiny:2", &["--input", prompts]));
    wait_for_log(&dir, "all", "computes on the GPU");

    let described = deploy(&dir, &["tiny:1", "--gpus", "1"]);
    assert!(described["device"] == "cuda" && described["gpu"].is_string(), "{described}");
    wait_for_log(&dir, "tiny", "computes on the GPU");
    let count = |kind| traces(folder).iter().flatten().filter(|call| call.kind == kind).count();
    let before = ["download", "upload"].map(count);
    let answer = predict(&dir, "tiny", &TEXT);
    assert_eq!(answer, predict(&dir, "tiny:1", &TEXT));
    assert_eq!(answer["tokens"], 12, "{answer}");
    assert_eq!(count("download") - before[0], 12, "only the logits of each token");
    assert_eq!(count("upload") - before[1], 12, "only the plan of each step");

    // A new endpoint, because a model of images would fail the check with the last request.
    ask(&dir, &["stop", "tiny", "--endpoint"]).expect_code(0);
    assert_eq!(deploy(&dir, &["tiny:3", "--gpus", "1"])["device"], "cuda");
    let image = folder.join("image.json");
    let pixels: Vec<usize> = (0..64).map(|pixel| pixel * 3 % 17).collect();
    std::fs::write(&image, json!({ "pixels": pixels }).to_string()).expect("written");
    let before = count("download");
    let [found, expected] = ["tiny", "tiny:3"].map(|model| {
        let answer = predict(&dir, model, &["--input", image.to_str().expect("UTF-8")]);
        let all = answer["probabilities"].as_array().expect("a list").iter();
        all.map(|class| class[1].as_f64().expect("a number")).collect::<Vec<_>>()
    });
    assert_near(&found, &expected, 1e-5, "the probabilities");
    assert_eq!(count("download") - before, 1);

    let here = |memory: &str| {
        let mut predict = command(&dir, &["--json", "predict", "tiny:2", "--gpu"]);
        run(with_stand_ins(predict.args(TEXT), folder).env("STANDIN_MEMORY_MIB", memory))
    };
    assert_eq!(here("100").expect_code(0).last_json(), predict(&dir, "tiny:2", &TEXT));
    let refused = here("0");
    assert!(refused.code != 0 && refused.stderr.contains("weights do not fit"), "{refused:?}");
}

/// `cluster serve --gpu` with these settings of the stand-ins, and its address.
fn serve(folder: &Path, model: &str, settings: &[(&str, &str)]) -> (Running, String) {
    let args = ["--json", "serve", model, "--gpu", "--listen", "127.0.0.1:0"];
    let mut serve = command(&folder.join("cluster"), &args);
    let mut serving =
        Running::start(with_stand_ins(&mut serve, folder).envs(settings.iter().copied()));
    let event = serving.wait_for("serving", |event| event["event"] == "serving");
    (serving, event["address"].as_str().expect("an address").to_owned())
}

fn complete(address: &str, prompts: &[String]) -> (u16, Value) {
    let body = json!({ "prompt": prompts, "max_tokens": 4, "temperature": 0, "logprobs": 1 });
    let (status, body) = http(address, "POST /v1/completions", "", body.to_string().as_bytes());
    (status, serde_json::from_str(&body).expect("JSON"))
}

#[test]
fn weights_keep_their_format_and_texts_share_steps_and_pages() {
    let folder = &*scratch();
    let (_up, dir) = up(folder, &[]);
    let sizes = ["width=64", "mlp_width=192", "sequence_length=256"];
    let sizes = sizes.map(|size| format!("hyperparameters.{size}"));
    let job = Model::Llama.job(folder);
    std::fs::write(folder.join("text.txt"), "let x = 1;\n".repeat(400)).expect("written");
    submit(&job, &dir, &sizes.each_ref().map(String::as_str)).finish().expect_code(0);
    let exported = folder.join("exported");
    let exported = exported.to_str().expect("UTF-8");
    ask(&dir, &["export", "tiny", "--format", "safetensors", "--output", exported]).expect_code(0);
    let prompts: Vec<String> = (0..8).map(|n| format!("let x = 1; let y = {}", n * 37)).collect();
    let calls = || traces(folder).into_iter().flatten();
    let count = |name: &str| calls().filter(|call| call.name == name || call.kind == name).count();

    for weights in ["bf16", "int4"] {
        ask(&dir, &["import", exported, "--name", weights, "--weights", weights]).expect_code(0);
        let (_serving, address) = serve(folder, weights, &[]);
        let before = ["download", "serve_product_few", "serve_product"].map(count);
        let (status, together) = complete(&address, &prompts);
        assert_eq!(status, 200, "{together}");
        assert_eq!(count("download") - before[0], 4, "all texts are in each step");
        assert!(count("serve_product_few") > before[1], "tensor cores multiply");
        assert_eq!(count("serve_product"), before[2], "and nothing else does");
        for (index, prompt) in prompts.chunks(1).enumerate() {
            let (_, alone) = complete(&address, prompt);
            let scores = &alone["choices"][0]["logprobs"];
            assert!(scores.is_object() && *scores == together["choices"][index]["logprobs"]);
            assert_eq!(alone["usage"]["prompt_tokens_details"]["cached_tokens"], 16, "{alone}");
        }
    }

    let on_gpu = |settings: &[(&str, &str)]| {
        let mut predict = command(&dir, &["--json", "predict", "bf16", "--gpu"]);
        run(with_stand_ins(predict.args(TEXT), folder).envs(settings.iter().copied()))
            .expect_code(0)
    };
    let expected = predict(&dir, "bf16", &TEXT);
    let wrong = on_gpu(&[("STANDIN_WRONG_TENSOR_CORES", "0")]);
    assert!(wrong.stderr.contains("serve_product<Bf16> differs from the plain one"), "{wrong:?}");
    assert!(wrong.stderr.contains("import --weights f32"), "{wrong:?}");
    assert_eq!(wrong.last_json(), expected);
    assert_eq!(on_gpu(&[("STANDIN_ARCHITECTURE", "75")]).last_json(), expected);

    let (_serving, address) = serve(folder, "bf16", &[("STANDIN_WRONG_TENSOR_CORES", "0")]);
    let described = http(&address, "GET /ping", "", b"").1;
    assert!(described.contains(r#""refused_kernels":["the kernel serve_product"#), "{described}");

    let (_serving, address) = serve(folder, "tiny", &[("STANDIN_MEMORY_MIB", "1")]);
    let (status, refused) = complete(&address, &["x".repeat(250)]);
    assert!(status == 500 && refused.to_string().contains("out of memory"), "{refused}");
    assert_eq!(complete(&address, &prompts).0, 200, "it goes on");
}

#[test]
fn a_replica_that_cannot_open_its_gpu_says_why_and_uses_the_processor() {
    let folder = &*scratch();
    let (_up, dir) = up(folder, &[("STANDIN_DRIVER_VERSION", "11000")]);
    submit(&Model::Gpt.job(folder), &dir, &[]).finish().expect_code(0);
    assert_eq!(deploy(&dir, &["tiny", "--gpus", "1"])["device"], "cpu");
    assert_eq!(predict(&dir, "tiny", &TEXT), predict(&dir, "tiny:1", &TEXT));
    wait_for_log(&dir, "tiny", "computes on the processor, not on its GPU: ");
}
