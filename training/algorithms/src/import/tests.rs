//! Models of `transformers`: those that are exported here, and published ones.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use serde_json::json;

use super::{ForeignModel, Format, open_folder};
use crate::algorithm::Algorithm;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::ExportedFile;
use crate::generation::{GenerateInput, Written};
use crate::parameters::Table;
use crate::registry::convert;
use crate::request::{Request, Response};
use crate::testing::{perturbed, safetensors};
use crate::transformer::Transformer;
use crate::transformer::tests::{TINY, TINY_LLAMA, logits};
use crate::weights::WeightFile;
use data::{byte_level_json, json_with_start};

fn import(folder: &Path) -> Result<(ModelDescriptor, WeightFile), AlgorithmError> {
    let mut weights = Vec::new();
    let descriptor = convert(open_folder(folder)?, &mut weights)?;
    Ok((descriptor, WeightFile::new(weights.into())?))
}

fn export(folder: &Path, descriptor: &ModelDescriptor, weights: &WeightFile) -> Vec<ExportedFile> {
    let files = Transformer.export(descriptor, weights).and_then(|model| model.into_weights());
    let files = files.expect("exports");
    for file in &files {
        std::fs::write(folder.join(&file.name), &file.bytes).expect("written");
    }
    files
}

#[test]
fn an_exported_model_can_be_imported() {
    for mut architecture in [TINY, TINY_LLAMA] {
        architecture.vocabulary = 257;
        let model = architecture.model(0.0);
        let weights = safetensors(&model, &perturbed(&model, 0.1));
        let parameters = json!({
            "architecture": architecture, "tokenizer": json_with_start(), "start_token": 256,
            "has_start": true, "chat_template": "{{ messages }}", "tool_template": "{{ tools }}", "end_tokens": [5, 6],
        });
        let folder = tempfile::tempdir().expect("a folder");
        let descriptor = ModelDescriptor::new("transformer", &parameters);
        let files = export(folder.path(), &descriptor, &weights);
        let (again, same) = import(folder.path()).expect("imports");
        for key in ["chat_template", "tool_template", "start_token", "has_start", "end_tokens"] {
            assert_eq!(again.parameters[key], parameters[key]);
        }
        assert_eq!(export(folder.path(), &again, &same), files);
        let warnings = open_folder(folder.path()).expect("opens").warnings();
        assert!(warnings.iter().any(|it| it.contains("`tool_use` is not used")), "{warnings:?}");
        let windows = "\u{feff}a\r\n{{ messages }}";
        std::fs::write(folder.path().join("chat_template.jinja"), windows).expect("written");
        let template = open_folder(folder.path()).expect("opens").chat_template;
        assert_eq!(template.as_deref(), Some("a\n{{ messages }}"));
    }
}

#[test]
fn weights_are_converted_to_the_type_that_is_asked_for() {
    for mut architecture in [TINY, TINY_LLAMA] {
        (architecture.vocabulary, architecture.width, architecture.mlp_width) = (257, 96, 40);
        let model = architecture.model(0.0);
        let weights = safetensors(&model, &perturbed(&model, 0.1));
        let parameters = json!({ "architecture": architecture, "tokenizer": byte_level_json() });
        let folder = tempfile::tempdir().expect("a folder");
        export(folder.path(), &ModelDescriptor::new("transformer", &parameters), &weights);
        // The head gets 8 bits, and a matrix with 40 inputs has no blocks.
        let mixed = [Format::Q4_0, Format::Q8_0, Format::F32];
        for (formats, error) in [(&[Format::Bf16][..], 0.004), (&mixed, 0.13)] {
            let foreign = ForeignModel {
                format: Some(formats[0]),
                ..open_folder(folder.path()).expect("opens")
            };
            let mut bytes = Vec::new();
            convert(foreign, &mut bytes).expect("imports");
            let converted = WeightFile::new(bytes.into()).expect("valid");
            assert_eq!(converted.formats(), formats);
            for entry in &Table::of(&model).entries {
                let [old, new] =
                    [&weights, &converted].map(|it| it.values(&entry.spec).expect("there"));
                let most = error * old.iter().fold(0.0, |most, value| value.abs().max(most));
                assert!(
                    old.iter().zip(new).all(|(old, new)| (old - new).abs() <= most),
                    "{}",
                    entry.spec.name
                );
            }
        }
    }
}

#[test]
fn what_is_not_supported_is_named() {
    let folder = tempfile::tempdir().expect("a folder");
    let error = |name: &str, content: &str| {
        std::fs::write(folder.path().join(name), content).expect("written");
        import(folder.path()).expect_err("refused").to_string()
    };
    assert!(import(folder.path()).expect_err("refused").to_string().contains("config.json"));
    let text = error("config.json", r#"{"model_type": "llama"}"#);
    assert!(text.contains("model.safetensors`: is missing"), "{text}");
    let text = error("model.safetensors", "x");
    assert!(text.contains("model.safetensors`: cannot be read"), "{text}");
    assert!(error("model.safetensors", "version https://git-lfs.github.com").contains("lfs pull"));
    let empty = String::from_utf8([&8u64.to_le_bytes()[..], b"{}      "].concat()).expect("text");
    let text = error("model.safetensors", &empty);
    assert!(text.contains("tokenizer.json`: is missing"), "{text}");
    let text = error("tokenizer.json", &byte_level_json());
    assert!(text.contains("`hidden_size` is null, expected a whole number"), "{text}");
    let config = json!({
        "model_type": "llama", "hidden_size": 12, "num_attention_heads": 3, "num_hidden_layers": 1,
        "max_position_embeddings": 8, "vocab_size": 257, "intermediate_size": 4,
    });
    let text = error("config.json", &config.to_string());
    assert!(text.contains("tensor `model.embed_tokens.weight` is missing"), "{text}");
    for (key, value, expected) in [
        ("model_type", json!("bert"), "`model_type` is \"bert\", supported are gpt2, llama"),
        ("hidden_act", json!("gelu"), "`hidden_act` is \"gelu\", supported is \"silu\""),
        ("attention_bias", json!(true), "`attention_bias` is true, supported is false"),
        ("head_dim", json!(7), "head_size = 7 is odd"),
        ("rope_scaling", json!({"type": "yarn"}), "`rope_scaling` is {\"type\":\"yarn\"}"),
        ("partial_rotary_factor", json!(0.5), "`partial_rotary_factor` is 0.5"),
        ("rope_theta", json!("1e6"), "`rope_theta` is \"1e6\", expected a number"),
        ("quantization_config", json!({"bits": 4}), "has a `quantization_config`"),
        ("suppress_tokens", json!([1]), "asks for `suppress_tokens` = [1]"),
        ("temperature", json!("0.5"), "`temperature` is \"0.5\", expected a number"),
        ("vocab_size", json!(100), "vocabulary 100 is less than the tokenizer's 257"),
    ] {
        let mut config = config.clone();
        config[key] = value;
        let text = error("config.json", &config.to_string());
        assert!(text.contains(expected), "{text}");
    }
    assert!(error("adapter_config.json", "{}").contains("belongs to an adapter"));
}

#[test]
fn no_tensor_and_no_special_token_is_lost() {
    let mut architecture = TINY;
    architecture.vocabulary = 259;
    let model = architecture.model(0.0);
    let weights = safetensors(&model, &perturbed(&model, 0.1));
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
    let (descriptor, same) = import(folder).expect("imports");
    assert!(descriptor.parameters["architecture"]["tied"].is_null(), "the head is its own");
    export(folder, &descriptor, &same);
    let generation = read("generation_config.json");
    assert_eq!(generation["eos_token_id"], json!([257, 5]));
    assert_eq!(generation["temperature"], 0.5);
    assert_eq!([&generation["top_p"], &generation["repetition_penalty"]], [0.9, 1.1]);
    assert_eq!(read("config.json")["pad_token_id"], 258);
    assert_eq!(read("tokenizer_config.json")["eos_token"], "<turn>");
    assert_eq!(read("tokenizer.json")["added_tokens"][1]["content"], "<pad>");

    set("config.json", "n_layer", json!(1));
    let error = import(folder).expect_err("refused").to_string();
    assert!(error.contains("`transformer.h.1.attn.c_attn.bias` has no place"), "{error}");
}

/// The folder of a model of the Hugging Face hub, and Python with `transformers`.
fn published(name: &str) -> Option<(PathBuf, String)> {
    let Ok(python) = std::env::var("COHORT_TEST_PYTHON") else {
        eprintln!(
            "SKIPPED: COHORT_TEST_PYTHON is not set: `bash tests/run` installs what it needs"
        );
        return None;
    };
    let script = "import sys, huggingface_hub as hub\n\
                  print(hub.snapshot_download(sys.argv[1], allow_patterns=['*.json', '*.safetensors']))";
    let ended = Command::new(&python).args(["-c", script, name]).output().expect("Python starts");
    if !ended.status.success() {
        let reason = String::from_utf8_lossy(&ended.stderr);
        let reason = reason.trim_end().lines().next_back().unwrap_or_default();
        eprintln!("SKIPPED: {name} cannot be downloaded: {reason}");
        return None;
    }
    Some((String::from_utf8_lossy(&ended.stdout).trim().into(), python))
}

/// Imports a published model, and compares its logits and texts with those of `transformers`, which
/// also runs the model exported again; see tests/import.py.
fn compare_with_transformers(name: &str) {
    let Some((original, python)) = published(name) else { return };
    let (descriptor, weights) = import(&original).expect("imports");
    let texts = ["The capital of France is", "fn main() {\n    println!(\"", "2 + 2 = 4, 3 + 3 ="];
    let logits = logits(&descriptor, &weights, &texts);
    let prompts = [
        "Once upon a time",
        "<|im_start|>user\nWhat is the capital of France?<|im_end|>\n<|im_start|>assistant\n",
    ];
    let mut model =
        Transformer.predictor(&descriptor, &weights, &ops::Device::Processor).expect("a predictor");
    let answers = prompts.map(|prompt| {
        let (prompt, started) = (prompt.into(), Instant::now());
        let input =
            GenerateInput { prompt, max_tokens: 30, temperature: Some(0.0), ..Default::default() };
        let answer = model.predict(vec![Request::Generate(input)]).remove(0);
        let Response::Text(Written { text, tokens, finish_reason, .. }) = answer.expect("answers")
        else {
            panic!("a text")
        };
        let speed = f64::from(tokens) / started.elapsed().as_secs_f64();
        println!("{speed:.1} tokens/s, {finish_reason}: {text:?}");
        text
    });
    drop(model);
    let folder = tempfile::tempdir().expect("a folder");
    export(folder.path(), &descriptor, &weights);
    let expected =
        json!({ "texts": texts, "logits": logits, "prompts": prompts, "answers": answers });
    std::fs::write(folder.path().join("expected.json"), expected.to_string()).expect("written");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/import.py");
    let ended = Command::new(python).arg(script).arg(folder.path()).arg(original).output();
    let ended = ended.expect("Python starts");
    let [stdout, stderr] = [&ended.stdout, &ended.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(ended.status.success(), "{stdout}\n{stderr}");
    println!("{stdout}");
}

#[test]
fn a_published_llama_gives_the_same_as_in_transformers() {
    compare_with_transformers("HuggingFaceTB/SmolLM2-135M-Instruct");
}

#[test]
fn a_published_gpt_2_gives_the_same_as_in_transformers() {
    compare_with_transformers("distilbert/distilgpt2");
}
