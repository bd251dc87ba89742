//! Exports a language model as the GPT-2 or Llama files that `transformers` loads.

use serde_json::{Value, json};

use super::adapter_editor::AdapterMerger;
use super::architecture::Architecture;
use super::family::{Llama, ModelFamily};
use super::graph::build_graph;
use super::layout::transformers_layout;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::{ExportedFile, ExportedModel, ExportedWeight, convert_weights};
use crate::transformer::parameters::TransformerConfig;
use crate::weights::WeightFile;
use ops::{FlatBuffer, tensor_into_vec};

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

    let merger = AdapterMerger::new(&parameters, |spec| weights.read_values(spec))?;
    let weights =
        convert_weights(&padded_architecture.build_model(0.0), weights, |spec, values| {
            let values =
                FlatBuffer::from(merger.merge_into(spec, tensor_into_vec(values))).into_tensor();
            let hf_layout = transformers_layout(&architecture, spec);
            let convert_layout = if hf_layout.transposed {
                ExportedWeight::with_torch_layout
            } else {
                ExportedWeight::with_native_layout
            };
            convert_layout(spec.name.clone(), spec, values).split_rows(hf_layout.tensors)
        })?;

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
        graph: build_graph(&architecture),
        config_files,
        script_name: None,
    })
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
    use crate::transformer::parameters::ALGORITHM_NAME;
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

        let find_weight =
            |name: &str| exported.weights.iter().find(|w| w.name == name).expect("there");
        assert_eq!(find_weight("transformer.wte.weight").shape, [257, 24]);
        assert_eq!(find_weight("transformer.h.1.attn.c_attn.weight").shape, [24, 72]);
        assert_eq!(find_weight("transformer.h.0.mlp.c_proj.bias").shape, [24]);
        assert_eq!(find_weight("transformer.ln_f.weight").shape, [24]);

        let head = find_weight("lm_head.weight");
        let file = ::safetensors::SafeTensors::deserialize(&weights).expect("valid");
        let native_bytes = file.tensor("head.output.weight").expect("there").data();
        assert_eq!((head.shape.as_slice(), head.bytes.len()), ([257, 24].as_slice(), 4 * 257 * 24));
        // Compare the weight for token 200 and feature 7. The exported matrix is transposed.
        assert_eq!(head.bytes[4 * (200 * 24 + 7)..][..4], native_bytes[4 * (7 * 260 + 200)..][..4]);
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
