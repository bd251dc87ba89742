//! Exports a language model as the GPT-2 or Llama files that `transformers` loads.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use serde_json::{Value, json};

use super::adapter_merge::MergedWeights;
use super::architecture::Architecture;
use super::family::{Llama, ModelFamily};
use super::graph::build_graph;
use super::layout::transformers_layout;
use crate::block::ParamSpec;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::{ExportedFile, ExportedModel, ExportedWeight, StoredParams, transpose};
use crate::parameters::ParamTable;
use crate::transformer::parameters::{ALGORITHM_NAME, TransformerConfig};
use crate::weights::WeightFile;

/// Exports the model with its default adapter merged in. Tokens beyond the tokenizer's vocabulary
/// are dropped, because they are only padding and never occur.
pub(super) fn export(
    descriptor: &ModelDescriptor,
    weights: &WeightFile,
) -> Result<ExportedModel, AlgorithmError> {
    let (parameters, tokenizer) = TransformerConfig::from_descriptor(descriptor)?;
    let padded_architecture = parameters.architecture;
    let architecture =
        Architecture { vocabulary: tokenizer.vocabulary_size(), ..padded_architecture };

    let params = StoredParams::new(&padded_architecture.build_model(0.0), weights)?;
    let merged = Arc::new(MergedWeights::new(&parameters, weights, BTreeMap::new()));
    let weights =
        params.specs.iter().flat_map(|spec| split_param(&architecture, spec, &merged)).collect();

    let mut tokenizer_config = json!({
        "tokenizer_class": "PreTrainedTokenizerFast",
        "clean_up_tokenization_spaces": false,
        "model_max_length": architecture.sequence_length,
    });
    if let Some(template) = &parameters.chat_template {
        tokenizer_config["chat_template"] = match &parameters.tool_template {
            None => json!(template),
            Some(tool_template) => json!([
                { "name": "default", "template": template },
                { "name": "tool_use", "template": tool_template },
            ]),
        };
    }

    // List only added tokens. Marking an ordinary token as special would change how `transformers`
    // tokenizes text.
    let added_tokens = tokenizer.added_tokens();
    for (name, token) in parameters.special_token_names(&tokenizer) {
        if added_tokens.contains(&token) {
            tokenizer_config[name] = token.into();
        }
    }

    let mut config_files = vec![
        ExportedFile::json("config.json", &build_config(&architecture, &parameters)),
        ExportedFile::text("tokenizer.json", tokenizer.portable_json(parameters.adds_start_token)),
        ExportedFile::json("tokenizer_config.json", &tokenizer_config),
    ];

    let TransformerConfig { temperature, top_k, sampling_options, .. } = parameters;
    let uses_sampling = temperature.is_some()
        || top_k.is_some()
        || sampling_options.top_p.or(sampling_options.min_p).is_some();
    if uses_sampling || !sampling_options.is_empty() {
        let mut sampling = json!(sampling_options);
        if uses_sampling {
            sampling["do_sample"] = true.into();
            sampling["temperature"] = temperature.unwrap_or(1.0).into();
            sampling["top_k"] = top_k.unwrap_or(0).into();
        }
        let generation = with_special_token_ids(sampling, &parameters);
        config_files.push(ExportedFile::json("generation_config.json", &generation));
    }

    Ok(ExportedModel {
        weights,
        sharded_dtype: params.sharded_dtype,
        graph: build_graph(&architecture),
        config_files,
        script_name: None,
    })
}

/// Returns the number of values in a language model's export, or `None` if the descriptor is not
/// that of a valid language model.
pub fn count_exported_parameters(descriptor: &ModelDescriptor) -> Option<usize> {
    if descriptor.algorithm != ALGORITHM_NAME {
        return None;
    }

    let (parameters, tokenizer) = TransformerConfig::from_descriptor(descriptor).ok()?;
    let architecture =
        Architecture { vocabulary: tokenizer.vocabulary_size(), ..parameters.architecture };
    Some(ParamTable::from_model(&architecture.build_model(0.0)).len)
}

/// Returns the `transformers` tensors that a parameter consists of, without reading them.
fn split_param(
    architecture: &Architecture,
    spec: &ParamSpec,
    weights: &Arc<MergedWeights>,
) -> Vec<ExportedWeight> {
    let layout = transformers_layout(architecture, spec);
    let is_transposed = layout.transposed;

    let mut tensors = Vec::new();
    let mut next_row = 0;
    for (name, shape) in layout.tensors {
        let first_row = next_row;
        next_row += shape[0];

        let spec = spec.clone();
        let weights = Arc::clone(weights);
        let read_rows = move |rows: Range<usize>| {
            let range = first_row + rows.start..first_row + rows.end;
            match spec.shape[..] {
                [inputs, _] if is_transposed => weights
                    .read_block(&spec, 0..inputs, range)
                    .map(|block| transpose(&block, rows.len())),
                [_, columns] => weights.read_block(&spec, range, 0..columns),
                // A vector is stored as one row.
                _ => weights.read_block(&spec, 0..1, range),
            }
        };
        tensors.push(ExportedWeight { name, shape, read_rows: Box::new(read_rows) });
    }
    tensors
}

/// Builds the `transformers` `config.json`.
fn build_config(architecture: &Architecture, parameters: &TransformerConfig) -> Value {
    let mut config = match architecture.family {
        ModelFamily::Gpt2 => gpt2_config(architecture),
        ModelFamily::Llama(llama) => llama_config(architecture, llama),
    };
    config["vocab_size"] = architecture.vocabulary.into();
    config["tie_word_embeddings"] = architecture.tied.into();
    config["dtype"] = "float32".into();
    // Without a version, `transformers` takes a large tokenizer for Mistral's faulty one, and
    // advises a fix that changes the tokens.
    config["transformers_version"] = "5.0.0".into();
    with_special_token_ids(config, parameters)
}

fn with_special_token_ids(mut config: Value, parameters: &TransformerConfig) -> Value {
    config["bos_token_id"] = parameters.start_token.into();
    config["pad_token_id"] = parameters.pad_token.into();
    config["eos_token_id"] = match parameters.end_tokens.as_slice() {
        [] => Value::Null,
        [token] => json!(token),
        tokens => json!(tokens),
    };
    config
}

fn gpt2_config(architecture: &Architecture) -> Value {
    json!({
        "architectures": ["GPT2LMHeadModel"],
        "model_type": "gpt2",
        "n_positions": architecture.sequence_length,
        "n_embd": architecture.width,
        "n_layer": architecture.layers,
        "n_head": architecture.heads,
        "n_inner": architecture.mlp_width(),
        "activation_function": "gelu_new",
        "layer_norm_epsilon": 1e-5,
        "embd_pdrop": 0.0,
        "resid_pdrop": 0.0,
        "attn_pdrop": 0.0,
    })
}

fn llama_config(architecture: &Architecture, options: Llama) -> Value {
    let (class, model_type) = match options {
        Llama { qk_norm: true, .. } => ("Qwen3ForCausalLM", "qwen3"),
        Llama { qkv_bias: true, .. } => ("Qwen2ForCausalLM", "qwen2"),
        _ => ("LlamaForCausalLM", "llama"),
    };

    // Both old and new versions of `transformers` read `rope_theta` and `rope_scaling`.
    let mut scaling = json!(options.rope_scaling);
    if scaling.is_object() {
        scaling["rope_type"] = "llama3".into();
    }

    json!({
        "architectures": [class],
        "model_type": model_type,
        "max_position_embeddings": architecture.sequence_length,
        "hidden_size": architecture.width,
        "intermediate_size": architecture.mlp_width(),
        "num_hidden_layers": architecture.layers,
        "num_attention_heads": architecture.heads,
        "num_key_value_heads": architecture.attention_heads().kv_heads,
        "head_dim": architecture.attention_heads().head_dim,
        "hidden_act": "silu",
        "rms_norm_eps": options.norm_epsilon,
        "rope_theta": options.rope_theta,
        "rope_scaling": scaling,
        "use_sliding_window": false,
        "attention_dropout": 0.0,
    })
}

#[cfg(test)]
mod tests {
    use burn::tensor::{Device, Int, Tensor};

    use super::super::tests::{TINY, TINY_LLAMA, TINY_QWEN3};
    use super::*;
    use crate::testing::{
        compare_with_external_runtimes, forward_output, perturbed_params, to_weight_file,
    };
    use data::BlockInput;
    use data::byte_level_json;
    use ops::Mode;
    use ops::tensor_into_vec;

    /// The vocabulary is padded beyond the tokenizer's 257 tokens.
    const ARCHITECTURE: Architecture = enlarge(TINY);

    const fn enlarge(tiny: Architecture) -> Architecture {
        Architecture { width: 24, sequence_length: 16, vocabulary: 260, ..tiny }
    }

    fn test_model(architecture: Architecture) -> (ModelDescriptor, Vec<f32>, WeightFile) {
        let model = architecture.build_model(0.0);
        let values = perturbed_params(&model, 0.1);
        let weights = to_weight_file(&model, &values);
        let parameters = json!({ "architecture": architecture, "tokenizer": byte_level_json() });
        (ModelDescriptor::new(ALGORITHM_NAME, &parameters), values, weights)
    }

    #[test]
    fn exported_weights_match_gpt2_layout() {
        let (descriptor, _, weights) = test_model(ARCHITECTURE);
        let exported = export(&descriptor, &weights).expect("exports");
        assert_eq!(exported.dangling_names(), Vec::<String>::new());

        let sizes = exported.weights.iter().map(|weight| weight.shape.iter().product::<usize>());
        assert_eq!(count_exported_parameters(&descriptor), Some(sizes.sum::<usize>()));

        let find_weight =
            |name: &str| exported.weights.iter().find(|w| w.name == name).expect("there");
        assert_eq!(find_weight("transformer.wte.weight").shape, [257, 24]);
        assert_eq!(find_weight("transformer.h.1.attn.c_attn.weight").shape, [24, 72]);
        assert_eq!(find_weight("transformer.h.0.mlp.c_proj.bias").shape, [24]);
        assert_eq!(find_weight("transformer.ln_f.weight").shape, [24]);

        let head = find_weight("lm_head.weight");
        let head_bytes = head.to_f32_bytes().expect("read");
        let file =
            ::safetensors::SafeTensors::deserialize(weights.single_file().expect("one file"))
                .expect("valid");
        let native_bytes = file.tensor("head.output.weight").expect("there").data();
        assert_eq!((head.shape.as_slice(), head_bytes.len()), ([257, 24].as_slice(), 4 * 257 * 24));
        // Compare the weight for token 200 and feature 7. The exported matrix is transposed.
        assert_eq!(head_bytes[4 * (200 * 24 + 7)..][..4], native_bytes[4 * (7 * 260 + 200)..][..4]);
    }

    #[test]
    fn transformers_and_onnx_runtime_give_the_same_logits() {
        let llama = ModelFamily::Llama(Llama::default());
        let untied = Architecture { tied: false, family: llama, ..TINY_LLAMA };
        let qwen3 = Architecture { head_size: 10, ..TINY_QWEN3 };
        for architecture in [TINY, TINY_LLAMA, untied, qwen3].map(enlarge) {
            let (descriptor, values, weights) = test_model(architecture);
            let tokens: Vec<i64> = (0..33).map(|i| i * i * 31 % 257).collect();
            let input = Tensor::<1, Int>::from_ints(tokens.as_slice(), &Device::flex());
            let input = BlockInput::Tokens(input.reshape([3, 11]));
            let logits =
                forward_output(&architecture.build_model(0.0), &values, input, Mode::Evaluate);
            let logits = tensor_into_vec(logits.reshape([33, 260]).narrow(1, 0, 257));

            let export = || export(&descriptor, &weights).expect("exports");
            assert_eq!(export().dangling_names(), Vec::<String>::new());
            compare_with_external_runtimes(export, &[3, 11], tokens.into(), &logits);
        }
    }
}
