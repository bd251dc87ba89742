//! Reads GGUF, the format of llama.cpp: one file with the settings, the tokenizer and the weights of a
//! model.

mod encoding;
mod file;
mod tokenizer;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use inference::Format;
use serde_json::{Value, json};

use self::encoding::Encoding;
use self::file::GgufFile;
use crate::error::AlgorithmError;
use crate::import::{ForeignModel, ForeignTensors};

/// Tensors of a layer, here and in Hugging Face's Llama.
const LAYER: [(&str, &str); 11] = [
    ("attn_norm", "input_layernorm"),
    ("attn_q", "self_attn.q_proj"),
    ("attn_k", "self_attn.k_proj"),
    ("attn_v", "self_attn.v_proj"),
    ("attn_q_norm", "self_attn.q_norm"),
    ("attn_k_norm", "self_attn.k_norm"),
    ("attn_output", "self_attn.o_proj"),
    ("ffn_norm", "post_attention_layernorm"),
    ("ffn_gate", "mlp.gate_proj"),
    ("ffn_up", "mlp.up_proj"),
    ("ffn_down", "mlp.down_proj"),
];

/// Values of `general.architecture`. Each is also the model's `model_type`.
const ARCHITECTURES: [&str; 3] = ["llama", "qwen2", "qwen3"];
/// What matrices of a rare type become. Its rounding is far finer than theirs.
const WIDENED: Format = Format::F16;

/// By how much each pair of features turns slower than without scaling.
const LLAMA3_FACTORS: &str = "rope_freqs.weight";

/// Opens a GGUF file with a Llama or a Qwen.
///
/// # Errors
/// If it is damaged, or has something that cannot be read; the message names it.
pub fn open_gguf(path: &Path) -> Result<ForeignModel, AlgorithmError> {
    let file = GgufFile::open(path)?;
    let config = config(&file)?;
    let tokenizer =
        tokenizer::tokenizer_json(&file.metadata).map_err(|error| file.refuse(error))?;
    let [chat_template, tool_template] =
        ["tokenizer.chat_template", "tokenizer.chat_template.tool_use"]
            .map(|key| file.metadata.get(key).and_then(Value::as_str).map(str::to_owned));
    let weights = file.tensors.keys().filter(|name| *name != LLAMA3_FACTORS);
    let names = weights.map(|name| (foreign_name(name), name.clone())).collect();
    let heads = |key: &str| config[key].as_u64().unwrap_or_default() as usize;
    let heads = (config["model_type"] == "llama")
        .then(|| [heads("num_attention_heads"), heads("num_key_value_heads")]);
    let left_out = Vec::from_iter(about_rare_types(&file));
    let generation = generation(&file.metadata);
    Ok(ForeignModel {
        tokenizer_config: tokenizer::named_tokens(&file.metadata),
        tensors: Box::new(Tensors { file, names, heads }),
        tokenizer: Some(tokenizer),
        config,
        generation,
        left_out,
        chat_template,
        tool_template,
        format: None,
    })
}

/// Says which types the model does not keep.
fn about_rare_types(file: &GgufFile) -> Option<String> {
    let rare = file.tensors.values().filter_map(|stored| match stored.encoding {
        Encoding::Widened(rare) => Some(rare.name),
        Encoding::Kept(_) => None,
    });
    let rare = Vec::from_iter(BTreeSet::from_iter(rare)).join(", ");
    (!rare.is_empty()).then(|| {
        format!(
            "weights of type {rare} are widened to {WIDENED}, unless --weights names another type: a \
             file with Q4_K_M or Q4_0 gives a smaller and faster model"
        )
    })
}

/// The `generation_config.json` that the model has at Hugging Face.
fn generation(metadata: &BTreeMap<String, Value>) -> Value {
    let find = |key: &str| metadata.get(&format!("general.sampling.{key}"));
    json!({
        "eos_token_id": tokenizer::end_tokens(metadata),
        "do_sample": true,
        "temperature": find("temp"),
        "top_k": find("top_k"),
        "top_p": find("top_p"),
        "min_p": find("min_p"),
        "repetition_penalty": find("penalty_repeat"),
    })
}

/// The `config.json` that the model has at Hugging Face.
fn config(file: &GgufFile) -> Result<Value, AlgorithmError> {
    let metadata = &file.metadata;
    let architecture = metadata.get("general.architecture").and_then(Value::as_str);
    let family = architecture.unwrap_or_default();
    if !ARCHITECTURES.contains(&family) {
        let known = ARCHITECTURES.join(", ");
        return Err(file.refuse(format!("its architecture is `{family}`, supported are {known}")));
    }
    if metadata.get("split.count").and_then(Value::as_u64) > Some(1) {
        let text = "is one of several parts: join them with `llama-gguf-split --merge`";
        return Err(file.refuse(text));
    }
    let find = |key: &str| metadata.get(&format!("{family}.{key}")).cloned();
    let missing = |what: &str| file.refuse(format!("{what} is missing"));
    let require =
        |key: &str| find(key).ok_or_else(|| missing(&format!("metadata `{family}.{key}`")));
    let heads = require("attention.head_count")?;
    let vocabulary = file.tensors.get("token_embd.weight").and_then(|table| table.shape.first());
    let mut config = json!({
        "model_type": family,
        "hidden_act": "silu",
        "hidden_size": require("embedding_length")?,
        "intermediate_size": require("feed_forward_length")?,
        "num_hidden_layers": require("block_count")?,
        "num_attention_heads": heads,
        "num_key_value_heads": find("attention.head_count_kv").unwrap_or(heads),
        "max_position_embeddings": require("context_length")?,
        "rms_norm_eps": require("attention.layer_norm_rms_epsilon")?,
        "rope_theta": find("rope.freq_base").unwrap_or(10_000.into()),
        "vocab_size": vocabulary.ok_or_else(|| missing("tensor `token_embd.weight`"))?,
        "tie_word_embeddings": !file.tensors.contains_key("output.weight"),
    });
    let size = config["hidden_size"].as_u64().zip(config["num_attention_heads"].as_u64());
    let size = size.and_then(|(width, heads)| width.checked_div(heads));
    let size = find("attention.key_length").map_or(size, |length| length.as_u64());
    if let Some(found) = find("rope.dimension_count").filter(|found| found.as_u64() != size) {
        let text = format!("`{family}.rope.dimension_count` is {found}, supported is a whole head");
        return Err(file.refuse(text));
    }
    let optional = [
        ("sliding_window", find("attention.sliding_window").filter(|window| *window != 0)),
        ("head_dim", size.map(Value::from)),
        ("rope_scaling", rope_scaling(file, family)?),
        ("bos_token_id", metadata.get("tokenizer.ggml.bos_token_id").cloned()),
        ("pad_token_id", metadata.get("tokenizer.ggml.padding_token_id").cloned()),
        ("eos_token_id", metadata.get("tokenizer.ggml.eos_token_id").cloned()),
    ];
    for (key, value) in optional {
        if let Some(value) = value {
            config[key] = value;
        }
    }
    Ok(config)
}

/// How positions are scaled for a longer context, if they are. Of Llama 3's settings the file has only
/// what follows from them: how much slower each pair of features turns, at most `factor` times. The others
/// are the same in all versions.
fn rope_scaling(file: &GgufFile, family: &str) -> Result<Option<Value>, AlgorithmError> {
    if file.tensors.contains_key(LLAMA3_FACTORS) {
        let (format, bytes) = file.rows(LLAMA3_FACTORS)?;
        let slowdowns = format.decode(&bytes);
        let factor = slowdowns.iter().copied().fold(1.0, f32::max);
        return Ok(Some(json!({
            "rope_type": "llama3", "factor": factor, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
            "original_max_position_embeddings": 8192, "slowdowns": slowdowns,
        })));
    }
    let find = |key: &str| file.metadata.get(&format!("{family}.rope.{key}")).cloned();
    let factor = find("scaling.factor").or(find("scale_linear")).and_then(|one| one.as_f64());
    // Without a type, llama.cpp scales linearly.
    let linear = factor.filter(|factor| ![0.0, 1.0].contains(factor)).map(|_| json!("linear"));
    let kind = find("scaling.type").or(linear).filter(|kind| *kind != "none");
    Ok(kind.map(|kind| json!({ "rope_type": kind })))
}

/// Hugging Face's name of a tensor; the same name if it has none there.
fn foreign_name(name: &str) -> String {
    let (part, kind) = name.rsplit_once('.').unwrap_or((name, ""));
    match part {
        "token_embd" => return format!("model.embed_tokens.{kind}"),
        "output_norm" => return format!("model.norm.{kind}"),
        "output" => return format!("lm_head.{kind}"),
        _ => {}
    }
    let layer = part.strip_prefix("blk.").and_then(|rest| rest.split_once('.'));
    let known = layer.and_then(|(index, part)| {
        let (_, foreign) = LAYER.iter().find(|(own, _)| *own == part)?;
        Some(format!("model.layers.{index}.{foreign}.{kind}"))
    });
    known.unwrap_or_else(|| name.to_owned())
}

struct Tensors {
    file: GgufFile,
    /// The names in the file by those at Hugging Face.
    names: BTreeMap<String, String>,
    /// Of the queries, and of keys and values, if the file has their rows in another order.
    heads: Option<[usize; 2]>,
}

impl Tensors {
    fn own<'a>(&'a self, name: &'a str) -> &'a str {
        self.names.get(name).map_or(name, String::as_str)
    }
}

impl ForeignTensors for Tensors {
    fn list(&self) -> Vec<(String, Vec<usize>)> {
        let shape = |own: &String| self.file.tensors[own].shape.clone();
        self.names.iter().map(|(name, own)| (name.clone(), shape(own))).collect()
    }

    fn format(&self, name: &str) -> Result<Format, AlgorithmError> {
        Ok(match self.file.find(self.own(name))?.encoding {
            Encoding::Kept(format) => format,
            Encoding::Widened(_) => WIDENED,
        })
    }

    fn rows(&mut self, name: &str) -> Result<(Format, Vec<u8>), AlgorithmError> {
        let own = self.own(name);
        let (format, bytes) = self.file.rows(own)?;
        let heads = match (own.split('.').nth(2), self.heads) {
            (Some("attn_q"), Some([queries, _])) => queries,
            (Some("attn_k"), Some([_, keys])) => keys,
            _ => return Ok((format, bytes)),
        };
        let rows = self.file.tensors[own].shape[0];
        if !rows.is_multiple_of(heads) || !(rows / heads).is_multiple_of(2) {
            let message =
                format!("tensor `{own}` has {rows} rows, which {heads} heads cannot share");
            return Err(self.file.refuse(message));
        }
        Ok((format, with_halves_apart(&bytes, rows, heads)))
    }
}

/// Rotary positions turn pairs of features. GGUF stores the two of a pair beside each other, Hugging
/// Face half a head apart.
fn with_halves_apart(bytes: &[u8], rows: usize, heads: usize) -> Vec<u8> {
    let (width, size) = (bytes.len() / rows, rows / heads);
    let from = |row: usize| {
        let (head, within) = (row / size, row % size);
        head * size + within % (size / 2) * 2 + within / (size / 2)
    };
    Vec::from_iter((0..rows).map(|row| &bytes[from(row) * width..][..width])).concat()
}
