//! Maps Cohort's language model parameters to `transformers` tensors, for import and export.

use crate::block::ParamSpec;
use crate::transformer::architecture::Architecture;
use crate::transformer::family::ModelFamily;

/// Maps each Cohort module name to its `transformers` names. Several names mean that Cohort fuses
/// those layers by concatenating their outputs. `#` stands for the layer index.
type NameMapping = &'static [(&'static str, &'static [&'static str])];

const GPT2_NAMES: NameMapping = &[
    ("embedding.tokens", &["transformer.wte"]),
    ("embedding.positions", &["transformer.wpe"]),
    ("attention.norm", &["transformer.h.#.ln_1"]),
    ("attention.qkv", &["transformer.h.#.attn.c_attn"]),
    ("attention.output", &["transformer.h.#.attn.c_proj"]),
    ("mlp.norm", &["transformer.h.#.ln_2"]),
    ("mlp.up", &["transformer.h.#.mlp.c_fc"]),
    ("mlp.down", &["transformer.h.#.mlp.c_proj"]),
    ("head.norm", &["transformer.ln_f"]),
    ("head.output", &["lm_head"]),
];

const LLAMA_NAMES: NameMapping = &[
    ("embedding.tokens", &["model.embed_tokens"]),
    ("attention.norm", &["model.layers.#.input_layernorm"]),
    (
        "attention.qkv",
        &[
            "model.layers.#.self_attn.q_proj",
            "model.layers.#.self_attn.k_proj",
            "model.layers.#.self_attn.v_proj",
        ],
    ),
    ("attention.query_norm", &["model.layers.#.self_attn.q_norm"]),
    ("attention.key_norm", &["model.layers.#.self_attn.k_norm"]),
    ("attention.output", &["model.layers.#.self_attn.o_proj"]),
    ("mlp.norm", &["model.layers.#.post_attention_layernorm"]),
    ("mlp.up", &["model.layers.#.mlp.gate_proj", "model.layers.#.mlp.up_proj"]),
    ("mlp.down", &["model.layers.#.mlp.down_proj"]),
    ("head.norm", &["model.norm"]),
    ("head.output", &["lm_head"]),
];

/// The `transformers` tensors that make up one Cohort parameter.
#[derive(Debug, PartialEq)]
pub(super) struct TransformersLayout {
    /// Each tensor's name and shape. Stacking their rows gives the parameter.
    pub(super) tensors: Vec<(String, Vec<usize>)>,
    /// Whether the tensors are transposed relative to Cohort's matrix.
    pub(super) transposed: bool,
}

/// Returns the `transformers` tensors that correspond to a parameter.
pub(super) fn transformers_layout(
    architecture: &Architecture,
    spec: &ParamSpec,
) -> TransformersLayout {
    let (module_path, suffix) = spec.name.rsplit_once('.').expect("a weight or a bias");
    let (layer, part) =
        match module_path.strip_prefix("layers.").and_then(|rest| rest.split_once('.')) {
            Some(layer_and_part) => layer_and_part,
            None => ("", module_path),
        };

    let is_llama = architecture.family != ModelFamily::Gpt2;
    let names = if is_llama { LLAMA_NAMES } else { GPT2_NAMES };
    let (_, names) =
        names.iter().find(|(native_name, _)| *native_name == part).expect("every part has names");

    // Apart from the head, GPT-2 stores matrices as `[inputs, outputs]`, as Cohort does.
    let is_outputs_first = part == "head.output" || (is_llama && part != "embedding.tokens");
    let transposed = is_outputs_first && spec.shape.len() == 2;
    let mut shape = spec.shape.clone();
    if transposed {
        shape.reverse();
    }

    let heads = architecture.attention_heads();
    // Two fused tensors are the gate and up projections. Three are queries, keys and values.
    let rows = match (part, names.len()) {
        ("embedding.tokens" | "head.output", _) => vec![architecture.vocabulary],
        (_, 1) => vec![shape[0]],
        (_, 2) => vec![shape[0] / 2; 2],
        _ => [heads.query_heads, heads.kv_heads, heads.kv_heads]
            .map(|count| count * heads.head_dim)
            .to_vec(),
    };

    let tensor = |(name, rows): (&&str, usize)| {
        let shape = [&[rows], &shape[1..]].concat();
        (format!("{}.{suffix}", name.replace('#', layer)), shape)
    };
    TransformersLayout { tensors: names.iter().zip(rows).map(tensor).collect(), transposed }
}
