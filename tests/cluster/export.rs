//! Tests that PyTorch, transformers and ONNX Runtime can run the models from `cluster export`.

use std::path::Path;
use std::process::Command;

use crate::common::{
    build_cli_command, cluster_binary, cluster_up, new_scratch_dir, repo_path, run, submit_local,
    write_small_job,
};
use serde_json::{Value, json};

/// Runs tests/export.py, which compares the outputs of the exported models in `folder` with
/// `expected`.
fn verify_in_python(folder: &Path, expected: &Value) {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        eprintln!(
            "SKIPPED: COHORT_TEST_PYTHON is not set: `bash tests/run` installs what it needs"
        );
        return;
    };

    std::fs::write(folder.join("expected.json"), expected.to_string()).expect("written");
    let mut script = Command::new(python);
    let output = run(script.arg(repo_path("tests/export.py")).arg(folder)).expect_code(0);
    println!("{}", output.stdout);
}

fn list_file_names(folder: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(folder).expect("a folder").flatten();
    let mut names: Vec<_> = entries.map(|e| e.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}

#[test]
fn the_exported_digits_model_gives_the_same_probabilities() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("run");
    let job = repo_path("examples/digits/job.toml");
    let training_result = run(&mut submit_local(&job, &dir, &["stop.max_steps=30"])).expect_code(0);
    let training_result = training_result.last_json();
    let model = training_result["model"].as_str().expect("a path");

    let export_dir = folder.join("out");
    std::fs::create_dir(&export_dir).expect("made");
    let export = |args: &[&str]| {
        let mut invocation = cluster_binary();
        run(invocation
            .current_dir(&export_dir)
            .args(["export", model, "--json", "--format"])
            .args(args))
    };

    let onnx = export(&["onnx"]).expect_code(0).last_json();
    assert_eq!(onnx["output"], "digits.onnx", "called after the job");
    let bytes = std::fs::read(export_dir.join("digits.onnx")).expect("written");
    assert_eq!(onnx["bytes"], bytes.len());
    std::fs::rename(export_dir.join("digits.onnx"), export_dir.join("model.onnx"))
        .expect("renamed");

    export(&["safetensors", "--output", "safetensors"]).expect_code(0);
    export(&["pytorch", "--output", "pytorch"]).expect_code(0);
    assert_eq!(
        list_file_names(&export_dir),
        ["model.onnx", "pytorch", "safetensors"],
        "and nothing half-made"
    );
    assert_eq!(
        list_file_names(&export_dir.join("pytorch")),
        ["config.json", "model.py", "model.safetensors"]
    );
    assert_eq!(
        list_file_names(&export_dir.join("safetensors")),
        ["config.json", "model.safetensors"]
    );

    let images: Vec<Vec<usize>> = (0..40)
        .map(|i| (0..64).map(|pixel| (pixel * pixel * (i + 3) + 7 * i) % 17).collect())
        .collect();
    let lines: Vec<String> =
        images.iter().map(|pixels| json!({ "pixels": pixels }).to_string()).collect();
    let requests = folder.join("images.jsonl");
    std::fs::write(&requests, lines.join("\n")).expect("written");

    let mut predict = cluster_binary();
    let responses = run(predict.args(["predict", model, "--json", "--input"]).arg(requests));
    let mut probabilities = Vec::new();
    for line in responses.expect_code(0).stdout.lines() {
        let response: Value = serde_json::from_str(line).expect("JSON");
        let pairs = response["probabilities"].as_array().expect("pairs").clone();
        probabilities.extend(pairs.into_iter().map(|pair| pair[1].clone()));
    }
    assert_eq!(probabilities.len(), 40 * 10);

    let input = images.concat();
    let expected = json!({ "shape": [40, 1, 8, 8], "input": input, "output": probabilities });
    verify_in_python(&export_dir, &expected);
}

#[test]
fn a_model_exported_from_an_encrypted_store_generates_the_same_text() {
    let folder = &*new_scratch_dir();
    let dir = folder.join("c");
    let config = folder.join("cluster.toml");
    let key = folder.join("key");
    std::fs::write(&key, "5a".repeat(32)).expect("written");
    let encryption = format!("[store.encryption]\nkey_file = \"{}\"\n", key.display());
    std::fs::write(&config, encryption).expect("written");
    let running_cluster = cluster_up(&dir, &["--config", config.to_str().expect("UTF-8")]);
    let run_cli = |args: &[&str]| {
        run(build_cli_command(&dir, &[&["--json"], args].concat()).current_dir(folder))
    };

    let job = write_small_job(folder, "");
    run_cli(&["submit", job.to_str().expect("UTF-8"), "--follow"]).expect_code(0);
    for (format, output) in
        [("onnx", "model.onnx"), ("safetensors", "safetensors"), ("pytorch", "pytorch")]
    {
        run_cli(&["export", "small", "--format", format, "--output", output]).expect_code(0);
    }
    let files = ["config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"];
    assert_eq!(list_file_names(&folder.join("safetensors")), files);
    assert_eq!(list_file_names(&folder.join("pytorch")), files, "transformers has the module");

    let prompt = "fn step_";
    let greedy_args = ["--temperature", "0", "--max-tokens", "16"];
    let response =
        run_cli(&[&["predict", "small", "--text", prompt], greedy_args.as_slice()].concat());
    let text = response.expect_code(0).last_json()["text"].clone();
    assert!(text.as_str().is_some_and(|text| !text.is_empty()), "{text}");
    verify_in_python(folder, &json!({ "prompt": prompt, "text": text }));
    running_cluster.stop();
}

#[test]
fn invalid_exports_are_reported_and_overwrite_nothing() {
    let folder = &*new_scratch_dir();
    let folder_path = folder.to_str().expect("UTF-8");
    let export = |args: &[&str]| {
        let mut invocation = cluster_binary();
        run(invocation.current_dir(folder).args(["export"]).args(args))
    };

    let unknown_model_error = export(&["nothing", "--format", "onnx"]).expect_code(3);
    assert!(unknown_model_error.stderr.contains("no model `nothing`"), "{unknown_model_error:?}");
    let empty_folder_error =
        export(&[folder_path, "--format", "onnx", "--output", "x.onnx"]).expect_code(3);
    assert!(empty_folder_error.stderr.contains("model.json"), "{empty_folder_error:?}");

    let invalid_model_dir = folder.join("other");
    std::fs::create_dir(&invalid_model_dir).expect("made");
    std::fs::write(invalid_model_dir.join("model.safetensors"), "weights").expect("written");
    std::fs::write(invalid_model_dir.join("model.json"), "{\"layers\": 3}").expect("written");
    let invalid_model_error = export(&["other", "--format", "onnx"]).expect_code(9);
    assert!(
        invalid_model_error.stderr.contains("`model.json`: missing field `algorithm`"),
        "{invalid_model_error:?}"
    );

    let unknown_format_error = export(&[folder_path, "--format", "onyx"]).expect_code(2);
    assert!(unknown_format_error.stderr.contains("'onnx'"), "{unknown_format_error:?}");
    let missing_folder_error =
        export(&[folder_path, "--format", "onnx", "--output", "a/b.onnx"]).expect_code(2);
    assert!(
        missing_folder_error.stderr.contains("there is no folder `a`"),
        "{missing_folder_error:?}"
    );

    std::fs::write(folder.join("mine.onnx"), "mine").expect("written");
    let file_exists_error =
        export(&[folder_path, "--format", "onnx", "--output", "mine.onnx"]).expect_code(4);
    assert!(
        file_exists_error.stderr.contains("delete it, or pass another path"),
        "{file_exists_error:?}"
    );
    assert_eq!(list_file_names(folder), ["mine.onnx", "other"]);
    assert_eq!(std::fs::read(folder.join("mine.onnx")).expect("there"), b"mine");
}
