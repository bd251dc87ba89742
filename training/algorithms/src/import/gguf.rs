//! Reads GGUF, the format of llama.cpp: one file with the settings, the tokenizer and the weights of a
//! model.

mod encoding;
mod file;
mod tokenizer;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use inference::WeightFormat;
use serde_json::{Value, json};

use self::encoding::TensorEncoding;
use self::file::GgufFile;
use crate::error::AlgorithmError;
use crate::import::{ExternalModel, ExternalTensors};

/// Maps GGUF layer tensor names to those of Hugging Face's Llama.
const LAYER_TENSOR_NAMES: [(&str, &str); 11] = [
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
/// Matrices whose quantization the inference engine does not support are converted ("widened") to
/// this format. It is far more precise than any of the unsupported formats.
const FALLBACK_FORMAT: WeightFormat = WeightFormat::F16;

/// The tensor with Llama 3's RoPE scaling: the factor by which each feature pair rotates more
/// slowly.
const ROPE_FACTORS_TENSOR: &str = "rope_freqs.weight";

/// Opens a GGUF file that holds a Llama or Qwen model.
///
/// # Errors
/// Fails if the file is corrupt or uses an unsupported feature, which the message names.
pub fn open_gguf(path: &Path) -> Result<ExternalModel, AlgorithmError> {
    let file = GgufFile::open(path)?;
    let config = build_config(&file)?;
    let tokenizer =
        tokenizer::tokenizer_json(&file.metadata).map_err(|error| file.file_error(error))?;
    let [chat_template, tool_template] =
        ["tokenizer.chat_template", "tokenizer.chat_template.tool_use"]
            .map(|key| file.metadata.get(key).and_then(Value::as_str).map(str::to_owned));

    let weights = file.tensors.keys().filter(|name| *name != ROPE_FACTORS_TENSOR);
    let names = weights.map(|name| (hugging_face_name(name), name.clone())).collect();
    let head_count = |key: &str| config[key].as_u64().unwrap_or_default() as usize;
    let interleaved_heads = (config["model_type"] == "llama")
        .then(|| [head_count("num_attention_heads"), head_count("num_key_value_heads")]);

    let import_warnings = Vec::from_iter(widened_types_warning(&file));
    let generation_config = build_generation_config(&file.metadata);
    Ok(ExternalModel {
        tokenizer_config: tokenizer::special_tokens_config(&file.metadata),
        tensors: Box::new(GgufTensors { file, names, interleaved_heads }),
        tokenizer: Some(tokenizer),
        config,
        generation_config,
        import_warnings,
        chat_template,
        tool_template,
        format: None,
    })
}

/// Returns a warning that lists the quantization types that will be widened.
fn widened_types_warning(file: &GgufFile) -> Option<String> {
    let widened_types = file.tensors.values().filter_map(|tensor| match tensor.encoding {
        TensorEncoding::Widened(encoding) => Some(encoding.name),
        TensorEncoding::Native(_) => None,
    });
    let widened_types = Vec::from_iter(BTreeSet::from_iter(widened_types)).join(", ");
    (!widened_types.is_empty()).then(|| {
        format!(
            "weights of type {widened_types} are widened to {FALLBACK_FORMAT}, unless --weights \
             specifies another type: a file with Q4_K_M or Q4_0 gives a smaller and faster model"
        )
    })
}

/// Reconstructs the model's Hugging Face `generation_config.json`.
fn build_generation_config(metadata: &BTreeMap<String, Value>) -> Value {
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

/// Reconstructs the model's Hugging Face `config.json`.
fn build_config(file: &GgufFile) -> Result<Value, AlgorithmError> {
    let metadata = &file.metadata;
    let architecture = metadata.get("general.architecture").and_then(Value::as_str);
    let family = architecture.unwrap_or_default();
    if !ARCHITECTURES.contains(&family) {
        let supported = ARCHITECTURES.join(", ");
        return Err(
            file.file_error(format!("its architecture is `{family}`, expected one of {supported}"))
        );
    }
    if metadata.get("split.count").and_then(Value::as_u64) > Some(1) {
        let message = "is one of several parts: join them with `llama-gguf-split --merge`";
        return Err(file.file_error(message));
    }

    let find = |key: &str| metadata.get(&format!("{family}.{key}")).cloned();
    let missing = |item: &str| file.file_error(format!("{item} is missing"));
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

    let head_dim = config["hidden_size"].as_u64().zip(config["num_attention_heads"].as_u64());
    let head_dim = head_dim.and_then(|(width, heads)| width.checked_div(heads));
    let head_dim = find("attention.key_length").map_or(head_dim, |length| length.as_u64());
    if let Some(rope_dims) =
        find("rope.dimension_count").filter(|rope_dims| rope_dims.as_u64() != head_dim)
    {
        let message = format!(
            "`{family}.rope.dimension_count` is {rope_dims}, but only the full head size is supported"
        );
        return Err(file.file_error(message));
    }

    let optional = [
        ("sliding_window", find("attention.sliding_window").filter(|window| *window != 0)),
        ("head_dim", head_dim.map(Value::from)),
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

/// Reconstructs the RoPE scaling settings, if any.
///
/// For Llama 3, the file stores only how much more slowly each feature pair rotates. The largest
/// slowdown is the `factor` setting. The other settings are hard-coded, because all Llama 3
/// versions share them.
fn rope_scaling(file: &GgufFile, family: &str) -> Result<Option<Value>, AlgorithmError> {
    if file.tensors.contains_key(ROPE_FACTORS_TENSOR) {
        let (format, bytes) = file.read_rows(ROPE_FACTORS_TENSOR)?;
        let slowdowns = format.decode(&bytes);
        let factor = slowdowns.iter().copied().fold(1.0, f32::max);
        return Ok(Some(json!({
            "rope_type": "llama3", "factor": factor, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
            "original_max_position_embeddings": 8192, "slowdowns": slowdowns,
        })));
    }

    let find = |key: &str| file.metadata.get(&format!("{family}.rope.{key}")).cloned();
    let factor = find("scaling.factor").or(find("scale_linear")).and_then(|value| value.as_f64());
    // Without a type, llama.cpp scales linearly.
    let linear = factor.filter(|factor| ![0.0, 1.0].contains(factor)).map(|_| json!("linear"));
    let kind = find("scaling.type").or(linear).filter(|kind| *kind != "none");
    Ok(kind.map(|kind| json!({ "rope_type": kind })))
}

/// Returns a tensor's Hugging Face name, or the GGUF name if there is no equivalent.
fn hugging_face_name(name: &str) -> String {
    let (part, suffix) = name.rsplit_once('.').unwrap_or((name, ""));
    match part {
        "token_embd" => return format!("model.embed_tokens.{suffix}"),
        "output_norm" => return format!("model.norm.{suffix}"),
        "output" => return format!("lm_head.{suffix}"),
        _ => {}
    }

    let layer = part.strip_prefix("blk.").and_then(|rest| rest.split_once('.'));
    let layer_name = layer.and_then(|(index, part)| {
        let (_, hf_name) = LAYER_TENSOR_NAMES.iter().find(|(gguf_name, _)| *gguf_name == part)?;
        Some(format!("model.layers.{index}.{hf_name}.{suffix}"))
    });
    layer_name.unwrap_or_else(|| name.to_owned())
}

struct GgufTensors {
    file: GgufFile,
    /// Maps Hugging Face names to GGUF names.
    names: BTreeMap<String, String>,
    /// The query and key/value head counts, if the file interleaves those rows for RoPE.
    interleaved_heads: Option<[usize; 2]>,
}

impl GgufTensors {
    fn gguf_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.names.get(name).map_or(name, String::as_str)
    }

    /// Returns the rows per head, if the tensor's rows are interleaved for RoPE.
    fn interleaved_head_dim(&self, gguf_name: &str) -> Result<Option<usize>, AlgorithmError> {
        let heads = match (gguf_name.split('.').nth(2), self.interleaved_heads) {
            (Some("attn_q"), Some([queries, _])) => queries,
            (Some("attn_k"), Some([_, keys])) => keys,
            _ => return Ok(None),
        };

        let rows = self.file.find_tensor(gguf_name)?.shape[0];
        if !rows.is_multiple_of(heads) || !(rows / heads).is_multiple_of(2) {
            let message = format!(
                "tensor `{gguf_name}` has {rows} rows, which cannot be split across {heads} heads"
            );
            return Err(self.file.file_error(message));
        }
        Ok(Some(rows / heads))
    }
}

impl ExternalTensors for GgufTensors {
    fn list(&self) -> Vec<(String, Vec<usize>)> {
        let shape = |gguf_name: &String| self.file.tensors[gguf_name].shape.clone();
        self.names.iter().map(|(name, gguf_name)| (name.clone(), shape(gguf_name))).collect()
    }

    fn format(&self, name: &str) -> Result<WeightFormat, AlgorithmError> {
        Ok(match self.file.find_tensor(self.gguf_name(name))?.encoding {
            TensorEncoding::Native(format) => format,
            TensorEncoding::Widened(_) => FALLBACK_FORMAT,
        })
    }

    fn read_rows(&mut self, name: &str) -> Result<(WeightFormat, Vec<u8>), AlgorithmError> {
        let gguf_name = self.gguf_name(name);
        let (format, bytes) = self.file.read_rows(gguf_name)?;
        let Some(head_dim) = self.interleaved_head_dim(gguf_name)? else {
            return Ok((format, bytes));
        };

        let rows = self.file.tensors[gguf_name].shape[0];
        Ok((format, deinterleave_rope_rows(&bytes, rows, rows / head_dim)))
    }

    fn read_row_range(
        &mut self,
        name: &str,
        rows: Range<usize>,
    ) -> Result<(WeightFormat, Vec<u8>), AlgorithmError> {
        let gguf_name = self.gguf_name(name);
        let Some(head_dim) = self.interleaved_head_dim(gguf_name)? else {
            return self.file.read_row_range(gguf_name, rows);
        };

        // Rows move within their head, so read whole heads.
        let heads = rows.start / head_dim..rows.end.div_ceil(head_dim);
        let head_rows = heads.start * head_dim..heads.end * head_dim;
        let (format, bytes) = self.file.read_row_range(gguf_name, head_rows.clone())?;
        let bytes = deinterleave_rope_rows(&bytes, head_rows.len(), heads.len());

        let row_bytes = bytes.len() / head_rows.len();
        let start = (rows.start - head_rows.start) * row_bytes;
        Ok((format, bytes[start..start + rows.len() * row_bytes].to_vec()))
    }
}

/// Reorders rows for RoPE, which rotates pairs of features. GGUF stores a pair in adjacent rows,
/// whereas Hugging Face stores it half a head apart.
fn deinterleave_rope_rows(bytes: &[u8], rows: usize, heads: usize) -> Vec<u8> {
    let row_bytes = bytes.len() / rows;
    let head_dim = rows / heads;
    let source_row = |row: usize| {
        let head = row / head_dim;
        let row_in_head = row % head_dim;
        head * head_dim + row_in_head % (head_dim / 2) * 2 + row_in_head / (head_dim / 2)
    };
    Vec::from_iter((0..rows).map(|row| &bytes[source_row(row) * row_bytes..][..row_bytes])).concat()
}
