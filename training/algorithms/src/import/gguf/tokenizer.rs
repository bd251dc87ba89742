//! Converts the tokenizer in a GGUF file's metadata to a `tokenizer.json`.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

/// Llama 3's pre-tokenization regex: `LLAMA_VOCAB_PRE_TYPE_LLAMA3` in llama.cpp.
const LLAMA3_SPLIT_REGEX: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";

/// The token type codes used in the metadata.
const NORMAL: u64 = 1;
const CONTROL: u64 = 3;
const USER_DEFINED: u64 = 4;

/// The tokens at which llama.cpp stops generating, regardless of the metadata.
const KNOWN_END_TOKENS: [&str; 7] = [
    "<|eot_id|>",
    "<|eom_id|>",
    "<|im_end|>",
    "<|end|>",
    "<end_of_turn>",
    "<|endoftext|>",
    "<|end_of_text|>",
];

fn tokens(metadata: &BTreeMap<String, Value>) -> &[Value] {
    metadata.get("tokenizer.ggml.tokens").and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn special_token_id(metadata: &BTreeMap<String, Value>, name: &str) -> Option<usize> {
    Some(metadata.get(&format!("tokenizer.ggml.{name}_token_id"))?.as_u64()? as usize)
}

/// Returns the IDs of the tokens that end a text, turn or message.
pub(super) fn end_tokens(metadata: &BTreeMap<String, Value>) -> Vec<usize> {
    let declared_ids =
        ["eos", "eot", "eom"].into_iter().filter_map(|name| special_token_id(metadata, name));
    let well_known_ids = KNOWN_END_TOKENS
        .iter()
        .filter_map(|end| tokens(metadata).iter().position(|token| token == end));
    declared_ids.chain(well_known_ids).collect()
}

/// Returns the special tokens in `tokenizer_config.json` format.
pub(super) fn special_tokens_config(metadata: &BTreeMap<String, Value>) -> Value {
    let token_types = metadata.get("tokenizer.ggml.token_type").unwrap_or(&Value::Null);
    // Skip ordinary tokens, because listing one here would make it special.
    let token = |name: &str| {
        tokens(metadata)
            .get(special_token_id(metadata, name).filter(|&id| token_types[id] != NORMAL)?)
    };
    json!({
        "bos_token": token("bos"),
        "eos_token": token("eos"),
        "pad_token": token("padding"),
        "unk_token": token("unknown"),
    })
}

/// Builds the contents of `tokenizer.json`.
pub(super) fn tokenizer_json(metadata: &BTreeMap<String, Value>) -> Result<String, String> {
    let find = |key: &str| metadata.get(&format!("tokenizer.ggml.{key}"));
    let string_value = |key: &str| find(key).and_then(Value::as_str).unwrap_or_default();
    let list = |key: &str| find(key).and_then(Value::as_array);
    let model = string_value("model");
    let pre_tokenizer_name = string_value("pre");
    if model != "gpt2" {
        return Err(format!(
            "its tokenizer is `{model}`, and only `gpt2` (byte-level BPE) can be read from a GGUF file: \
             import the model's Hugging Face folder instead"
        ));
    }

    let byte_level = |use_regex: bool| {
        json!({
            "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": use_regex
        })
    };
    let pre_tokenizer = match pre_tokenizer_name {
        "gpt-2" => byte_level(true),
        "smollm" => {
            sequence([json!({"type": "Digits", "individual_digits": true}), byte_level(true)])
        }
        "llama-bpe" | "qwen2" => {
            // Qwen differs only in splitting numbers into single digits.
            let digits = if pre_tokenizer_name == "qwen2" { "" } else { "{1,3}" };
            let pattern = json!({"Regex": LLAMA3_SPLIT_REGEX.replace("{1,3}", digits)});
            let split = json!({"type": "Split", "pattern": pattern, "behavior": "Isolated", "invert": false});
            sequence([split, byte_level(false)])
        }
        other => {
            return Err(format!(
                "its pre-tokenizer is `{other}`, expected `gpt-2`, `smollm`, \
                 `qwen2` or `llama-bpe`: import the model's Hugging Face folder instead"
            ));
        }
    };

    let tokens = list("tokens").ok_or("metadata `tokenizer.ggml.tokens` is missing")?;
    let merges = list("merges").ok_or("metadata `tokenizer.ggml.merges` is missing")?;
    let token_types = list("token_type").map_or(&[][..], Vec::as_slice);
    let mut vocabulary = Map::new();
    let mut added_tokens = Vec::new();
    for (id, token) in tokens.iter().enumerate() {
        let token = token.as_str().ok_or_else(|| format!("token {id} is not a string"))?;
        if vocabulary.insert(token.to_owned(), id.into()).is_some() {
            return Err(format!("token {id} `{token}` appears twice"));
        }
        let token_type = token_types.get(id).and_then(Value::as_u64);
        if matches!(token_type, Some(CONTROL | USER_DEFINED)) {
            added_tokens.push(json!({
                "id": id, "content": token, "special": token_type == Some(CONTROL),
                "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
            }));
        }
    }

    let model = json!({
        "type": "BPE", "vocab": vocabulary, "merges": merges, "ignore_merges": pre_tokenizer_name == "llama-bpe"
    });

    let adds_start =
        find("add_bos_token").and_then(Value::as_bool).unwrap_or(pre_tokenizer_name == "llama-bpe");
    let start = find("bos_token_id").and_then(Value::as_u64).filter(|_| adds_start);
    let start = start.and_then(|id| Some((id, tokens.get(id as usize)?)));
    if start.is_none() && find("add_bos_token") == Some(&Value::Bool(true)) {
        return Err("`add_bos_token` is set, but `bos_token_id` does not refer to a token".into());
    }

    let mut tokenizer = json!({
        "version": "1.0",
        "post_processor": start.map(|(id, token)| start_token_post_processor(id, token)),
        "added_tokens": added_tokens,
        "pre_tokenizer": pre_tokenizer,
        "decoder": byte_level(true),
        "model": model,
    });
    if pre_tokenizer_name == "qwen2" {
        // Qwen was trained with NFC normalization, although the GGUF file does not record it.
        tokenizer["normalizer"] = json!({"type": "NFC"});
    }
    Ok(tokenizer.to_string())
}

fn sequence(steps: [Value; 2]) -> Value {
    json!({"type": "Sequence", "pretokenizers": steps})
}

/// Builds a post-processor that prepends `token` to every input.
fn start_token_post_processor(id: u64, token: &Value) -> Value {
    let sequence_ref = |id: &str| json!({"Sequence": {"id": id, "type_id": 0}});
    json!({
        "type": "TemplateProcessing",
        "single": [{"SpecialToken": {"id": token, "type_id": 0}}, sequence_ref("A")],
        "pair": [sequence_ref("A"), sequence_ref("B")],
        "special_tokens": {token.as_str().unwrap_or_default(): {"id": token, "ids": [id], "tokens": [token]}},
    })
}
