//! The tokenizer in the metadata of a GGUF file, as a `tokenizer.json`.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

/// How Llama 3 cuts a text into words: `LLAMA_VOCAB_PRE_TYPE_LLAMA3` in llama.cpp.
const LLAMA3_WORDS: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";

/// Types of tokens in the metadata.
const NORMAL: u64 = 1;
const CONTROL: u64 = 3;
const USER_DEFINED: u64 = 4;

/// Tokens at which llama.cpp ends an answer, whatever the metadata say.
const ENDS: [&str; 7] = [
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

fn id(metadata: &BTreeMap<String, Value>, name: &str) -> Option<usize> {
    Some(metadata.get(&format!("tokenizer.ggml.{name}_token_id"))?.as_u64()? as usize)
}

/// The tokens that end a text, a turn or a message.
pub(super) fn end_tokens(metadata: &BTreeMap<String, Value>) -> Vec<usize> {
    let named = ["eos", "eot", "eom"].into_iter().filter_map(|name| id(metadata, name));
    let known = ENDS.iter().filter_map(|end| tokens(metadata).iter().position(|one| one == end));
    named.chain(known).collect()
}

/// The special tokens as in a `tokenizer_config.json`.
pub(super) fn named_tokens(metadata: &BTreeMap<String, Value>) -> Value {
    let kinds = metadata.get("tokenizer.ggml.token_type").unwrap_or(&Value::Null);
    // A name would make an ordinary token special.
    let token =
        |name: &str| tokens(metadata).get(id(metadata, name).filter(|&id| kinds[id] != NORMAL)?);
    json!({
        "bos_token": token("bos"),
        "eos_token": token("eos"),
        "pad_token": token("padding"),
        "unk_token": token("unknown"),
        "add_eos_token": metadata.get("tokenizer.ggml.add_eos_token"),
    })
}

/// The text of a `tokenizer.json`.
pub(super) fn tokenizer_json(metadata: &BTreeMap<String, Value>) -> Result<String, String> {
    let find = |key: &str| metadata.get(&format!("tokenizer.ggml.{key}"));
    let text = |key: &str| find(key).and_then(Value::as_str).unwrap_or_default();
    let list = |key: &str| find(key).and_then(Value::as_array);
    let (model, words) = (text("model"), text("pre"));
    if model != "gpt2" {
        return Err(format!(
            "its tokenizer is `{model}`, and only `gpt2` (byte-level BPE) can be read from a GGUF file: \
             import the model's Hugging Face folder instead"
        ));
    }
    let bytes = |use_regex: bool| {
        json!({
            "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": use_regex
        })
    };
    let pre_tokenizer = match words {
        "gpt-2" => bytes(true),
        "smollm" => sequence([json!({"type": "Digits", "individual_digits": true}), bytes(true)]),
        "llama-bpe" | "qwen2" => {
            // Qwen's only difference: each digit is a word.
            let digits = if words == "qwen2" { "" } else { "{1,3}" };
            let pattern = json!({"Regex": LLAMA3_WORDS.replace("{1,3}", digits)});
            let split = json!({"type": "Split", "pattern": pattern, "behavior": "Isolated", "invert": false});
            sequence([split, bytes(false)])
        }
        other => {
            return Err(format!(
                "its tokenizer cuts texts into words as `{other}`, expected `gpt-2`, `smollm`, \
                 `qwen2` or `llama-bpe`: import the model's Hugging Face folder instead"
            ));
        }
    };
    let tokens = list("tokens").ok_or("metadata `tokenizer.ggml.tokens` is missing")?;
    let merges = list("merges").ok_or("metadata `tokenizer.ggml.merges` is missing")?;
    let kinds = list("token_type").map_or(&[][..], Vec::as_slice);
    let (mut vocabulary, mut added) = (Map::new(), Vec::new());
    for (id, token) in tokens.iter().enumerate() {
        let token = token.as_str().ok_or_else(|| format!("token {id} is not a text"))?;
        if vocabulary.insert(token.to_owned(), id.into()).is_some() {
            return Err(format!("token {id} `{token}` is there twice"));
        }
        let kind = kinds.get(id).and_then(Value::as_u64);
        if matches!(kind, Some(CONTROL | USER_DEFINED)) {
            added.push(json!({
                "id": id, "content": token, "special": kind == Some(CONTROL),
                "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
            }));
        }
    }
    let model = json!({
        "type": "BPE", "vocab": vocabulary, "merges": merges, "ignore_merges": words == "llama-bpe"
    });
    let adds_start = find("add_bos_token").and_then(Value::as_bool).unwrap_or(words == "llama-bpe");
    let start = find("bos_token_id").and_then(Value::as_u64).filter(|_| adds_start);
    let start = start.and_then(|id| Some((id, tokens.get(id as usize)?)));
    if start.is_none() && find("add_bos_token") == Some(&Value::Bool(true)) {
        return Err("`add_bos_token` is set, but `bos_token_id` names no token".into());
    }
    let mut tokenizer = json!({
        "version": "1.0",
        "post_processor": start.map(|(id, token)| starting_with(id, token)),
        "added_tokens": added,
        "pre_tokenizer": pre_tokenizer,
        "decoder": bytes(true),
        "model": model,
    });
    if words == "qwen2" {
        // The model was trained with it, although the file does not say so.
        tokenizer["normalizer"] = json!({"type": "NFC"});
    }
    Ok(tokenizer.to_string())
}

fn sequence(steps: [Value; 2]) -> Value {
    json!({"type": "Sequence", "pretokenizers": steps})
}

/// Puts a token before every text.
fn starting_with(id: u64, token: &Value) -> Value {
    let text = |id: &str| json!({"Sequence": {"id": id, "type_id": 0}});
    json!({
        "type": "TemplateProcessing",
        "single": [{"SpecialToken": {"id": token, "type_id": 0}}, text("A")],
        "pair": [text("A"), text("B")],
        "special_tokens": {token.as_str().unwrap_or_default(): {"id": token, "ids": [id], "tokens": [token]}},
    })
}
