//! Tests exporting and importing Hugging Face shards.

use std::cell::Cell;
use std::fs;

use api_job::job::OutputDtype;
use api_job::weight_index::INDEX_FILE;
use data::byte_level_json;
use half::bf16;
use safetensors::SafeTensors;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::open_folder;
use super::tests::{import, read_files};
use crate::algorithm::Algorithm;
use crate::block::Model;
use crate::descriptor::ModelDescriptor;
use crate::export::ExportOptions;
use crate::parameters::ParamTable;
use crate::testing::{perturbed_params, to_weight_file};
use crate::transformer::Transformer;
use crate::transformer::tests::TINY_LLAMA;
use crate::weights::WeightFile;

const MAX_SHARD_BYTES: u64 = 5000;
const BF16_SHARDS: ExportOptions =
    ExportOptions { dtype: Some(OutputDtype::Bf16), max_shard_bytes: Some(MAX_SHARD_BYTES) };

/// Exports a model whose matrices have several blocks, and checks the reported progress.
fn export_test_model(options: ExportOptions) -> (TempDir, Model, WeightFile) {
    let mut architecture = TINY_LLAMA;
    architecture.vocabulary = 257;
    architecture.mlp_width = 150;
    let model = architecture.build_model(0.0);
    let weights = to_weight_file(&model, &perturbed_params(&model, 0.1));
    let parameters = json!({ "architecture": architecture, "tokenizer": byte_level_json() });
    let descriptor = ModelDescriptor::new("transformer", &parameters);

    let folder = tempfile::tempdir().expect("a folder");
    let exported_model = Transformer.export(&descriptor, &weights).expect("exports");
    let export = exported_model.into_folder(options).expect("planned");
    let written = Cell::new(0);
    let on_progress = |bytes: u64| {
        written.set(written.get() + bytes);
        let looks_complete = folder.path().join("config.json").exists();
        assert_eq!(looks_complete, written.get() == export.total_bytes());
    };
    export.write(folder.path(), &on_progress).expect("written");

    let file_bytes: usize = read_files(folder.path()).values().map(Vec::len).sum();
    assert_eq!(file_bytes as u64, export.total_bytes());
    (folder, model, weights)
}

#[test]
fn a_streamed_file_equals_the_one_from_the_safetensors_library() {
    let (folder, ..) = export_test_model(ExportOptions::default());
    let bytes = fs::read(folder.path().join("model.safetensors")).expect("one file");

    let tensors = SafeTensors::deserialize(&bytes).expect("valid").tensors();
    let metadata = [("format".to_owned(), "pt".to_owned())].into();
    assert_eq!(safetensors::serialize(tensors, Some(metadata)).expect("serialized"), bytes);
}

#[test]
fn bf16_shards_match_their_index_and_hold_the_rounded_weights() {
    let (folder, model, weights) = export_test_model(BF16_SHARDS);
    let files = read_files(folder.path());
    let index: Value = serde_json::from_slice(&files[INDEX_FILE]).expect("JSON");
    let config: Value = serde_json::from_slice(&files["config.json"]).expect("JSON");
    assert_eq!(config["dtype"], "bfloat16");

    for (shard, bytes) in files.iter().filter(|(name, _)| name.ends_with(".safetensors")) {
        let tensors = SafeTensors::deserialize(bytes).expect("valid").tensors();
        let size: u64 = tensors.iter().map(|(_, tensor)| tensor.data().len() as u64).sum();
        assert!(size <= MAX_SHARD_BYTES || tensors.len() == 1, "{shard}");
        assert!(tensors.iter().all(|(name, _)| index["weight_map"][name] == *shard), "{shard}");
    }

    let table = ParamTable::from_model(&model);
    assert_eq!(index["metadata"]["total_size"], 2 * table.len);

    let (_, imported) = import(folder.path()).expect("imports");
    for entry in &table.entries {
        let original = weights.read_values(&entry.spec).expect("there");
        let rounded = Vec::from_iter(original.iter().map(|&value| bf16::from_f32(value).to_f32()));
        assert_eq!(imported.read_values(&entry.spec).expect("there"), rounded);
    }
}

#[test]
fn a_wrong_index_is_refused_only_if_weights_are_missing() {
    let (folder, ..) = export_test_model(BF16_SHARDS);
    let folder = folder.path();
    let original: Value = serde_json::from_slice(&read_files(folder)[INDEX_FILE]).expect("JSON");
    let import_with_entry = |tensor: &str, shard: &Value| {
        let mut index = original.clone();
        index["weight_map"][tensor] = shard.clone();
        fs::write(folder.join(INDEX_FILE), index.to_string()).expect("written");
        import(folder)
    };

    // The embedding is alone in its shard.
    let embedding = "model.embed_tokens.weight";
    let first_shard = &original["weight_map"][embedding];
    let last_shard = &original["weight_map"]["model.norm.weight"];
    for (shard, expected) in [
        (last_shard, "which does not have it"),
        (&Value::Null, "is missing from the index and from its shards"),
        (&json!("lost.safetensors"), "lost.safetensors`: is missing (found "),
        (&json!("../model.safetensors"), "expected one in the same folder"),
    ] {
        let error = import_with_entry(embedding, shard).expect_err("refused").to_string();
        assert!(error.contains(expected) && error.contains(INDEX_FILE), "{error}");
    }

    import_with_entry("lm_head.weight", last_shard).expect("a tied model needs no head");
    import_with_entry("model.norm.weight", first_shard).expect("the tensor is in another shard");
    let warnings = open_folder(folder).expect("opens").warnings();
    assert!(warnings.iter().any(|it| it.contains("`model.norm.weight`")), "{warnings:?}");
}

#[test]
fn a_missing_index_is_named_with_or_without_a_config() {
    let (folder, ..) = export_test_model(BF16_SHARDS);
    for name in [INDEX_FILE, "config.json"] {
        fs::remove_file(folder.path().join(name)).expect("removed");
        let error = import(folder.path()).expect_err("refused").to_string();
        assert!(error.contains(INDEX_FILE), "{error}");
    }
}
