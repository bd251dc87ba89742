//! Tests importing `transformers` models, both round-tripped exports and published models.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use serde_json::json;

use super::{ExternalModel, WeightFormat, open_folder};
use crate::algorithm::Algorithm;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::ExportOptions;
use crate::generation::{Completion, GenerateInput};
use crate::parameters::ParamTable;
use crate::registry::convert_model;
use crate::request::{InferenceRequest, InferenceResponse};
use crate::testing::{perturbed_params, to_weight_file};
use crate::transformer::Transformer;
use crate::transformer::tests::{TINY, TINY_LLAMA, compute_logits};
use crate::weights::WeightFile;
use data::{byte_level_json, json_with_start_token};

pub(super) fn import(folder: &Path) -> Result<(ModelDescriptor, WeightFile), AlgorithmError> {
    let mut weights = Vec::new();
    let descriptor = convert_model(open_folder(folder)?, &mut weights)?;
    Ok((descriptor, WeightFile::new(weights.into())?))
}

fn export(folder: &Path, descriptor: &ModelDescriptor, weights: &WeightFile) {
    let model = Transformer.export(descriptor, weights).expect("exports");
    let files = model.into_folder(ExportOptions::default()).expect("planned");
    files.write(folder, &|_| ()).expect("written");
}

pub(super) fn read_files(folder: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(folder).expect("a folder").flatten() {
        let name = entry.file_name().into_string().expect("UTF-8");
        files.insert(name, std::fs::read(entry.path()).expect("a file"));
    }
    files
}

#[test]
fn an_exported_model_can_be_imported() {
    for mut architecture in [TINY, TINY_LLAMA] {
        architecture.vocabulary = 257;
        let model = architecture.build_model(0.0);
        let weights = to_weight_file(&model, &perturbed_params(&model, 0.1));
        let parameters = json!({
            "architecture": architecture, "tokenizer": json_with_start_token(), "start_token": 256,
            "has_start": true, "chat_template": "{{ messages }}", "tool_template": "{{ tools }}", "end_tokens": [5, 6],
        });

        let folder = tempfile::tempdir().expect("a folder");
        let descriptor = ModelDescriptor::new("transformer", &parameters);
        export(folder.path(), &descriptor, &weights);
        let files = read_files(folder.path());
        let (imported_descriptor, imported_weights) = import(folder.path()).expect("imports");
        for key in ["chat_template", "tool_template", "start_token", "has_start", "end_tokens"] {
            assert_eq!(imported_descriptor.parameters[key], parameters[key]);
        }
        export(folder.path(), &imported_descriptor, &imported_weights);
        assert_eq!(read_files(folder.path()), files);

        let warnings = open_folder(folder.path()).expect("opens").warnings();
        assert!(warnings.iter().any(|it| it.contains("`tool_use` is not used")), "{warnings:?}");

        let windows_template = "\u{feff}a\r\n{{ messages }}";
        std::fs::write(folder.path().join("chat_template.jinja"), windows_template)
            .expect("written");
        let template = open_folder(folder.path()).expect("opens").chat_template;
        assert_eq!(template.as_deref(), Some("a\n{{ messages }}"));
    }
}

#[test]
fn weights_are_converted_to_the_requested_format() {
    for mut architecture in [TINY, TINY_LLAMA] {
        architecture.vocabulary = 257;
        architecture.width = 96;
        architecture.mlp_width = 40;
        let model = architecture.build_model(0.0);
        let weights = to_weight_file(&model, &perturbed_params(&model, 0.1));
        let parameters = json!({ "architecture": architecture, "tokenizer": byte_level_json() });
        let folder = tempfile::tempdir().expect("a folder");
        export(folder.path(), &ModelDescriptor::new("transformer", &parameters), &weights);

        // The first format is the requested one. With `Q4_0`, the head is still quantized to 8
        // bits. A matrix with 40 inputs stays `f32`, because its rows are not whole quantization
        // blocks.
        let mixed_formats = [WeightFormat::Q4_0, WeightFormat::Q8_0, WeightFormat::F32];
        for (formats, relative_error) in
            [(&[WeightFormat::Bf16][..], 0.004), (&mixed_formats, 0.13)]
        {
            let external_model = ExternalModel {
                format: Some(formats[0]),
                ..open_folder(folder.path()).expect("opens")
            };
            let mut bytes = Vec::new();
            convert_model(external_model, &mut bytes).expect("imports");
            let converted = WeightFile::new(bytes.into()).expect("valid");
            assert_eq!(converted.formats(), formats);

            for entry in &ParamTable::from_model(&model).entries {
                let [old, new] =
                    [&weights, &converted].map(|it| it.read_values(&entry.spec).expect("there"));
                let tolerance = relative_error
                    * old.iter().fold(0.0, |largest, value| value.abs().max(largest));
                assert!(
                    old.iter().zip(new).all(|(old, new)| (old - new).abs() <= tolerance),
                    "{}",
                    entry.spec.name
                );
            }
        }
    }
}

#[test]
fn errors_name_the_unsupported_feature() {
    let folder = tempfile::tempdir().expect("a folder");
    let error_after_writing = |name: &str, content: &str| {
        std::fs::write(folder.path().join(name), content).expect("written");
        import(folder.path()).expect_err("refused").to_string()
    };

    assert!(import(folder.path()).expect_err("refused").to_string().contains("config.json"));
    let text = error_after_writing("config.json", r#"{"model_type": "llama"}"#);
    assert!(text.contains("model.safetensors`: is missing"), "{text}");
    let text = error_after_writing("model.safetensors", "x");
    assert!(text.contains("model.safetensors`: cannot be read"), "{text}");
    assert!(
        error_after_writing("model.safetensors", "version https://git-lfs.github.com")
            .contains("lfs pull")
    );
    let empty_weights =
        String::from_utf8([&8u64.to_le_bytes()[..], b"{}      "].concat()).expect("text");
    let text = error_after_writing("model.safetensors", &empty_weights);
    assert!(text.contains("tokenizer.json`: is missing"), "{text}");
    let text = error_after_writing("tokenizer.json", &byte_level_json());
    assert!(text.contains("`hidden_size` is null, expected a whole number"), "{text}");

    let config = json!({
        "model_type": "llama", "hidden_size": 12, "num_attention_heads": 3, "num_hidden_layers": 1,
        "max_position_embeddings": 8, "vocab_size": 257, "intermediate_size": 4,
    });
    let text = error_after_writing("config.json", &config.to_string());
    assert!(text.contains("tensor `model.embed_tokens.weight` is missing"), "{text}");

    for (key, value, expected) in [
        ("model_type", json!("bert"), "`model_type` is \"bert\", expected one of gpt2, llama"),
        ("hidden_act", json!("gelu"), "`hidden_act` is \"gelu\", expected \"silu\""),
        ("attention_bias", json!(true), "`attention_bias` is true, expected false"),
        ("head_dim", json!(7), "head_size = 7 is odd"),
        ("rope_scaling", json!({"type": "yarn"}), "`rope_scaling` is {\"type\":\"yarn\"}"),
        ("partial_rotary_factor", json!(0.5), "`partial_rotary_factor` is 0.5"),
        ("rope_theta", json!("1e6"), "`rope_theta` is \"1e6\", expected a number"),
        ("quantization_config", json!({"bits": 4}), "has a `quantization_config`"),
        ("suppress_tokens", json!([1]), "requires `suppress_tokens` = [1]"),
        ("temperature", json!("0.5"), "`temperature` is \"0.5\", expected a number"),
        ("vocab_size", json!(100), "vocabulary 100 is less than the tokenizer's 257"),
    ] {
        let mut config = config.clone();
        config[key] = value;
        let text = error_after_writing("config.json", &config.to_string());
        assert!(text.contains(expected), "{text}");
    }
    assert!(error_after_writing("adapter_config.json", "{}").contains("belongs to an adapter"));
}

#[test]
fn import_preserves_tensors_and_special_tokens() {
    let mut architecture = TINY;
    architecture.vocabulary = 259;
    let model = architecture.build_model(0.0);
    let weights = to_weight_file(&model, &perturbed_params(&model, 0.1));
    let mut tokenizer: serde_json::Value = byte_level_json().parse().expect("JSON");
    tokenizer["model"]["vocab"]["<turn>"] = 257.into();
    tokenizer["model"]["vocab"]["<pad>"] = 258.into();
    let parameters = json!({ "architecture": architecture, "tokenizer": tokenizer.to_string() });
    let folder = tempfile::tempdir().expect("a folder");
    let folder = folder.path();
    export(folder, &ModelDescriptor::new("transformer", &parameters), &weights);

    let read = |name: &str| -> serde_json::Value {
        std::fs::read_to_string(folder.join(name)).unwrap_or_default().parse().unwrap_or_default()
    };
    let set = |name: &str, key: &str, value: serde_json::Value| {
        let mut document = read(name);
        document[key] = value;
        std::fs::write(folder.join(name), document.to_string()).expect("written");
    };

    set("config.json", "tie_word_embeddings", json!(true));
    set("tokenizer_config.json", "eos_token", json!({"content": "<turn>"}));
    set("tokenizer_config.json", "pad_token", json!("<pad>"));
    for (key, value) in [("eos_token_id", json!(5)), ("do_sample", json!(true))] {
        set("generation_config.json", key, value);
    }
    set("generation_config.json", "temperature", json!(0.5));
    set("generation_config.json", "top_p", json!(0.9));
    set("generation_config.json", "typical_p", json!(0.1));
    set("generation_config.json", "repetition_penalty", json!(1.1));
    set("tokenizer_config.json", "add_bos_token", json!(true));

    let warnings = open_folder(folder).expect("opens").warnings();
    assert_eq!(
        warnings,
        [
            "the model recommends `typical_p` = 0.1, which is not used",
            "`add_bos_token` contradicts tokenizer.json: prompts get no start token"
        ]
    );

    let (descriptor, imported_weights) = import(folder).expect("imports");
    assert!(descriptor.parameters["architecture"]["tied"].is_null(), "the head is its own");
    export(folder, &descriptor, &imported_weights);
    let generation = read("generation_config.json");
    assert_eq!(generation["eos_token_id"], json!([257, 5]));
    assert_eq!(generation["temperature"], 0.5);
    assert_eq!([&generation["top_p"], &generation["repetition_penalty"]], [0.9, 1.1]);
    assert_eq!(read("config.json")["pad_token_id"], 258);
    assert_eq!(read("tokenizer_config.json")["eos_token"], "<turn>");
    assert_eq!(read("tokenizer.json")["added_tokens"][1]["content"], "<pad>");

    set("config.json", "n_layer", json!(1));
    let error = import(folder).expect_err("refused").to_string();
    assert!(
        error.contains("`transformer.h.1.attn.c_attn.bias` is not part of the model"),
        "{error}"
    );
}

#[test]
fn an_only_template_and_an_appended_end_token_are_used() {
    let mut architecture = TINY;
    architecture.vocabulary = 257;
    let model = architecture.build_model(0.0);
    let weights = to_weight_file(&model, &perturbed_params(&model, 0.1));
    let parameters = json!({ "architecture": architecture, "tokenizer": byte_level_json() });
    let folder = tempfile::tempdir().expect("a folder");
    let folder = folder.path();
    export(folder, &ModelDescriptor::new("transformer", &parameters), &weights);

    let import_with = |name: &str, document: serde_json::Value| {
        std::fs::write(folder.join(name), document.to_string()).expect("written");
        import(folder).map(|it| it.0.parameters).map_err(|error| error.to_string())
    };

    let imported = import_with("chat_template.json", json!({ "chat_template": "a" }));
    assert_eq!(imported.expect("imports")["chat_template"], "a");
    let list = [json!({"name": "x", "template": "b"}), json!({"name": "y", "template": "c"})];
    let error = import_with("tokenizer_config.json", json!({ "chat_template": list }));
    assert!(error.expect_err("ambiguous").contains("none is called `default`"));
    let imported = import_with("tokenizer_config.json", json!({ "chat_template": [list[0]] }));
    assert_eq!(imported.expect("imports")["chat_template"], "b");

    let mut tokenizer: serde_json::Value = json_with_start_token().parse().expect("JSON");
    let [token, text] = [0, 1].map(|index| tokenizer["post_processor"]["single"][index].clone());
    tokenizer["post_processor"]["single"] = json!([text, token]);
    let imported = import_with("tokenizer.json", tokenizer.clone());
    assert_eq!(imported.expect("imports")["end_tokens"], json!([256]));
    tokenizer["post_processor"]["single"] = json!([token, token, text]);
    let error = import_with("tokenizer.json", tokenizer).expect_err("two start tokens");
    assert!(error.contains("adds several tokens"), "{error}");
}

/// Downloads a model from the Hugging Face Hub. Returns its folder and a Python interpreter that
/// has `transformers`.
fn download_model(name: &str) -> Option<(PathBuf, String)> {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        eprintln!(
            "SKIPPED: COHORT_TEST_PYTHON is not set: `bash tests/run` installs what it needs"
        );
        return None;
    };

    let script = "import sys, huggingface_hub as hub\n\
                  print(hub.snapshot_download(sys.argv[1], allow_patterns=['*.json', '*.safetensors']))";
    let output = Command::new(&python).args(["-c", script, name]).output().expect("Python starts");
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        let reason = reason.trim_end().lines().next_back().unwrap_or_default();
        eprintln!("SKIPPED: {name} cannot be downloaded: {reason}");
        return None;
    }
    Some((String::from_utf8_lossy(&output.stdout).trim().into(), python))
}

/// Imports a published model and compares its logits and completions with those from
/// `transformers`, which also runs the re-exported model. See tests/import.py.
fn compare_with_transformers(name: &str) {
    let Some((original, python)) = download_model(name) else { return };
    let (descriptor, weights) = import(&original).expect("imports");
    let texts = ["The capital of France is", "fn main() {\n    println!(\"", "2 + 2 = 4, 3 + 3 ="];
    let logits = compute_logits(&descriptor, &weights, &texts);

    let prompts = [
        "Once upon a time",
        "<|im_start|>user\nWhat is the capital of France?<|im_end|>\n<|im_start|>assistant\n",
    ];
    let mut model =
        Transformer.predictor(&descriptor, &weights, &ops::Device::Cpu).expect("a predictor");
    let completions = prompts.map(|prompt| {
        let prompt = prompt.into();
        let started_at = Instant::now();
        let input =
            GenerateInput { prompt, max_tokens: 30, temperature: Some(0.0), ..Default::default() };
        let response = model.predict(vec![InferenceRequest::Generate(input)]).remove(0);
        let InferenceResponse::Text(Completion { text, tokens, finish_reason, .. }) =
            response.expect("answers")
        else {
            panic!("a text")
        };
        let speed = f64::from(tokens) / started_at.elapsed().as_secs_f64();
        println!("{speed:.1} tokens/s, {finish_reason}: {text:?}");
        text
    });
    drop(model);

    let folder = tempfile::tempdir().expect("a folder");
    export(folder.path(), &descriptor, &weights);
    let expected =
        json!({ "texts": texts, "logits": logits, "prompts": prompts, "answers": completions });
    std::fs::write(folder.path().join("expected.json"), expected.to_string()).expect("written");

    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/import.py");
    let output = Command::new(python).arg(script).arg(folder.path()).arg(original).output();
    let output = output.expect("Python starts");
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{stdout}\n{stderr}");
    println!("{stdout}");
}

#[test]
fn a_published_llama_gives_the_same_as_in_transformers() {
    compare_with_transformers("HuggingFaceTB/SmolLM2-135M-Instruct");
}

#[test]
fn a_published_gpt2_matches_transformers() {
    compare_with_transformers("distilbert/distilgpt2");
}
