//! Where `transformers` keeps the parameters of a language model: for import and export.

use crate::block::ParamSpec;
use crate::transformer::architecture::Architecture;
use crate::transformer::family::Family;

/// Every part of the model here, and what `transformers` calls it. Where that library has several
/// layers for one of ours, their outputs lie side by side. `#` is the number of the layer.
type Names = &'static [(&'static str, &'static [&'static str])];

const GPT2: Names = &[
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

const LLAMA: Names = &[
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

/// The tensors of `transformers` that hold one parameter.
#[derive(Debug, PartialEq)]
pub(super) struct Place {
    /// Name and shape of each; one below the other they are the parameter.
    pub(super) tensors: Vec<(String, Vec<usize>)>,
    /// Whether they are the transpose of the matrix here.
    pub(super) transposed: bool,
}

/// Where a parameter of a model of this architecture is.
pub(super) fn place(architecture: &Architecture, spec: &ParamSpec) -> Place {
    let (owner, kind) = spec.name.rsplit_once('.').expect("a weight or a bias");
    let (layer, part) = match owner.strip_prefix("layers.").and_then(|rest| rest.split_once('.')) {
        Some(layer_and_part) => layer_and_part,
        None => ("", owner),
    };
    let is_llama = architecture.family != Family::Gpt2;
    let names = if is_llama { LLAMA } else { GPT2 };
    let (_, names) = names.iter().find(|(ours, _)| *ours == part).expect("every part has names");
    // GPT-2 keeps its other matrices inputs first, as they are here.
    let is_outputs_first = part == "head.output" || (is_llama && part != "embedding.tokens");
    let transposed = is_outputs_first && spec.shape.len() == 2;
    let mut shape = spec.shape.clone();
    if transposed {
        shape.reverse();
    }
    let heads = architecture.attention();
    let rows = match (part, names.len()) {
        ("embedding.tokens" | "head.output", _) => vec![architecture.vocabulary],
        (_, 1) => vec![shape[0]],
        (_, 2) => vec![shape[0] / 2; 2],
        _ => [heads.queries, heads.keys, heads.keys].map(|count| count * heads.size).to_vec(),
    };
    let tensor = |(name, rows): (&&str, usize)| {
        let shape = [&[rows], &shape[1..]].concat();
        (format!("{}.{kind}", name.replace('#', layer)), shape)
    };
    Place { tensors: names.iter().zip(rows).map(tensor).collect(), transposed }
}
