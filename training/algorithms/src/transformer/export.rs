//! The language model for other software: the files of a GPT-2 or Llama as `transformers` reads them.

use serde_json::{Value, json};

use super::adapting::Merging;
use super::architecture::Architecture;
use super::family::{Family, Llama};
use super::graph::graph;
use super::layout::place;
use crate::descriptor::ModelDescriptor;
use crate::error::AlgorithmError;
use crate::export::{ExportedFile, ExportedModel, Weight, read};
use crate::transformer::parameters::Parameters;
use crate::weights::WeightFile;
use ops::{Flat, tensor_into_vec};

/// The model for other software, with its default adapter in the weights. Tokens beyond the tokenizer's, which only fill up the vocabulary and
/// never occur, are left out.
pub(super) fn export(
    descriptor: &ModelDescriptor,
    weights: &WeightFile,
) -> Result<ExportedModel, AlgorithmError> {
    let (parameters, tokenizer) = Parameters::read(descriptor)?;
    let trained = parameters.architecture;
    let architecture = Architecture { vocabulary: tokenizer.vocabulary(), ..trained };
    let merging = Merging::of(&parameters, |spec| weights.values(spec))?;
    let weights = read(&trained.model(0.0), weights, |spec, values| {
        let values = Flat::from(merging.merged(spec, tensor_into_vec(values))).tensor();
        let place = place(&architecture, spec);
        let layout = if place.transposed { Weight::outputs_first } else { Weight::same };
        layout(spec.name.clone(), spec, values).split(place.tensors)
    })?;
    let mut settings = json!({
        "tokenizer_class": "PreTrainedTokenizerFast",
        "clean_up_tokenization_spaces": false,
        "model_max_length": architecture.sequence_length,
    });
    if let Some(template) = &parameters.chat_template {
        settings["chat_template"] = match &parameters.tool_template {
            None => json!(template),
            Some(other) => json!([
                { "name": "default", "template": template },
                { "name": "tool_use", "template": other },
            ]),
        };
    }
    // A name would make `transformers` cut texts in another way at an ordinary token.
    let added = tokenizer.added();
    for (name, token) in parameters.names(&tokenizer) {
        if added.contains(&token) {
            settings[name] = token.into();
        }
    }
    let mut documents = vec![
        ExportedFile::json("config.json", &config(&architecture, &parameters)),
        ExportedFile::text("tokenizer.json", tokenizer.portable_json(parameters.has_start)),
        ExportedFile::json("tokenizer_config.json", &settings),
    ];
    let Parameters { temperature, top_k, shaping, .. } = parameters;
    let is_sampled =
        temperature.is_some() || top_k.is_some() || shaping.top_p.or(shaping.min_p).is_some();
    if is_sampled || !shaping.is_empty() {
        let mut sampling = json!(shaping);
        if is_sampled {
            sampling["do_sample"] = true.into();
            sampling["temperature"] = temperature.unwrap_or(1.0).into();
            sampling["top_k"] = top_k.unwrap_or(0).into();
        }
        let generation = with_tokens(sampling, &parameters);
        documents.push(ExportedFile::json("generation_config.json", &generation));
    }
    Ok(ExportedModel { weights, graph: graph(&architecture), documents, module: None })
}

/// `config.json` of `transformers`.
fn config(architecture: &Architecture, parameters: &Parameters) -> Value {
    let mut config = match architecture.family {
        Family::Gpt2 => gpt2(architecture),
        Family::Llama(llama) => self::llama(architecture, llama),
    };
    config["vocab_size"] = architecture.vocabulary.into();
    config["tie_word_embeddings"] = architecture.tied.into();
    config["dtype"] = "float32".into();
    with_tokens(config, parameters)
}

fn with_tokens(mut config: Value, parameters: &Parameters) -> Value {
    config["bos_token_id"] = parameters.start_token.into();
    config["pad_token_id"] = parameters.pad_token.into();
    config["eos_token_id"] = match parameters.end_tokens.as_slice() {
        [] => Value::Null,
        [one] => json!(one),
        several => json!(several),
    };
    config
}

fn gpt2(architecture: &Architecture) -> Value {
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

fn llama(architecture: &Architecture, llama: Llama) -> Value {
    let (class, model_type) = match llama {
        Llama { qk_norm: true, .. } => ("Qwen3ForCausalLM", "qwen3"),
        Llama { qkv_bias: true, .. } => ("Qwen2ForCausalLM", "qwen2"),
        _ => ("LlamaForCausalLM", "llama"),
    };
    // Older and newer versions of the library read these.
    let mut scaling = json!(llama.rope_scaling);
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
        "num_key_value_heads": architecture.attention().keys,
        "head_dim": architecture.attention().size,
        "hidden_act": "silu",
        "rms_norm_eps": llama.norm_epsilon,
        "rope_theta": llama.rope_theta,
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
    use crate::testing::{compare_elsewhere, output, perturbed, safetensors};
    use crate::transformer::parameters::NAME;
    use data::BlockInput;
    use data::byte_level_json;
    use ops::Mode;
    use ops::tensor_into_vec;

    /// Has tokens beyond the 257 of the tokenizer.
    const ARCHITECTURE: Architecture = larger(TINY);

    const fn larger(tiny: Architecture) -> Architecture {
        Architecture { width: 24, sequence_length: 16, vocabulary: 260, ..tiny }
    }

    fn trained(architecture: Architecture) -> (ModelDescriptor, Vec<f32>, WeightFile) {
        let model = architecture.model(0.0);
        let values = perturbed(&model, 0.1);
        let weights = safetensors(&model, &values);
        let parameters = json!({ "architecture": architecture, "tokenizer": byte_level_json() });
        (ModelDescriptor::new(NAME, &parameters), values, weights)
    }

    #[test]
    fn weights_are_those_of_a_gpt_2() {
        let (descriptor, _, weights) = trained(ARCHITECTURE);
        let exported = export(&descriptor, &weights).expect("exports");
        assert_eq!(exported.loose_ends(), Vec::<String>::new());
        let found = |name: &str| exported.weights.iter().find(|w| w.name == name).expect("there");
        assert_eq!(found("transformer.wte.weight").shape, [257, 24]);
        assert_eq!(found("transformer.h.1.attn.c_attn.weight").shape, [24, 72]);
        assert_eq!(found("transformer.h.0.mlp.c_proj.bias").shape, [24]);
        assert_eq!(found("transformer.ln_f.weight").shape, [24]);
        let head = found("lm_head.weight");
        let file = ::safetensors::SafeTensors::deserialize(&weights).expect("valid");
        let ours = file.tensor("head.output.weight").expect("there").data();
        assert_eq!((head.shape.as_slice(), head.bytes.len()), ([257, 24].as_slice(), 4 * 257 * 24));
        assert_eq!(head.bytes[4 * (200 * 24 + 7)..][..4], ours[4 * (7 * 260 + 200)..][..4]);
    }

    #[test]
    fn transformers_and_onnx_runtime_give_the_same_logits() {
        let llama = Family::Llama(Llama::default());
        let untied = Architecture { tied: false, family: llama, ..TINY_LLAMA };
        let qwen3 = Architecture { head_size: 10, ..TINY_QWEN3 };
        for architecture in [TINY, TINY_LLAMA, untied, qwen3].map(larger) {
            let (descriptor, values, weights) = trained(architecture);
            let tokens: Vec<i64> = (0..33).map(|i| i * i * 31 % 257).collect();
            let input = Tensor::<1, Int>::from_ints(tokens.as_slice(), &Device::flex());
            let input = BlockInput::Tokens(input.reshape([3, 11]));
            let logits = output(&architecture.model(0.0), &values, input, Mode::Evaluate);
            let logits = tensor_into_vec(logits.reshape([33, 260]).narrow(1, 0, 257));
            let export = || export(&descriptor, &weights).expect("exports");
            assert_eq!(export().loose_ends(), Vec::<String>::new());
            compare_elsewhere(export, (&[3, 11], tokens.into()), &logits);
        }
    }
}
