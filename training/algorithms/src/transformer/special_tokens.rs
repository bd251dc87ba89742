//! Resolves the start, end and padding tokens of an imported model. Up to four files specify them,
//! and those files often disagree.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::architecture::Architecture;
use super::parameters::TransformerConfig;
use crate::error::AlgorithmError;
use crate::import::ExternalModel;
use data::TextTokenizer;

/// Tokenizer classes in `transformers` that have no special tokens by default.
const GENERIC_TOKENIZER_CLASSES: [&str; 2] = ["PreTrainedTokenizerFast", "TokenizersBackend"];

/// Builds an imported model's parameters, including its tokenizer and special tokens.
pub(super) fn resolve_special_tokens(
    architecture: Architecture,
    tokenizer_json: &str,
    model: &ExternalModel,
) -> Result<TransformerConfig, AlgorithmError> {
    let tokenizer_config = &model.tokenizer_config;
    let rebuilt_json = rebuild_llama_tokenizer(tokenizer_json, tokenizer_config);
    let tokenizer_json = rebuilt_json.as_deref().unwrap_or(tokenizer_json);
    let mut tokens_by_role = named_tokens(tokenizer_config);
    let tokenizer =
        load_tokenizer_with_added_tokens(tokenizer_json, tokenizer_config, &tokens_by_role)?;
    if tokenizer.adds_other_special_tokens() {
        return Err(AlgorithmError::model_file(
            "tokenizer.json",
            "adds several tokens before or after every text, expected at most one start and one \
             end token: remove the others from its `post_processor`, and write them in prompts or \
             in the chat template",
        ));
    }
    tokens_by_role.retain(|_, token| tokenizer.token_to_id(token).is_some());

    let id_for_role =
        |name: &str| tokens_by_role.get(name).and_then(|token| tokenizer.token_to_id(token));
    let configured_ids = |key: &str| -> Result<[Vec<u32>; 2], AlgorithmError> {
        Ok([
            parse_token_ids("generation_config.json", &model.generation_config, key)?,
            parse_token_ids("config.json", &model.config, key)?,
        ])
    };
    let first_configured_id =
        |key: &str| configured_ids(key).map(|lists| lists.concat().first().copied());

    // Generation stops at any end token. The IDs in config.json may just be the model class's
    // defaults, so they are used only if they are special tokens or generation_config.json has
    // none.
    let [generation_eos_ids, mut model_eos_ids] = configured_ids("eos_token_id")?;
    model_eos_ids.retain(|&token| generation_eos_ids.is_empty() || tokenizer.is_special(token));
    let mut end_tokens = Vec::new();
    let configured_ends =
        id_for_role("eos_token").into_iter().chain(generation_eos_ids).chain(model_eos_ids);
    // A token that the tokenizer appends ends documents and responses. A prompt must not get it,
    // because the model would begin another text.
    for token in configured_ends.chain(tokenizer.added_end_token()) {
        if !end_tokens.contains(&token) {
            end_tokens.push(token);
        }
    }

    let start_token = tokenizer
        .added_start_token()
        .or(id_for_role("bos_token"))
        .or(first_configured_id("bos_token_id")?);
    let pad_token = id_for_role("pad_token").or(first_configured_id("pad_token_id")?);

    let is_generic_class =
        GENERIC_TOKENIZER_CLASSES.iter().any(|class| tokenizer_config["tokenizer_class"] == *class);
    for name in ["bos_token", "eos_token"] {
        if is_generic_class || tokenizer_config.get(name).is_some() {
            tokens_by_role.entry(name.into()).or_default();
        }
    }

    Ok(TransformerConfig {
        start_token,
        adds_start_token: tokenizer.added_start_token().is_some(),
        end_tokens,
        pad_token,
        named_tokens: tokens_by_role,
        ..TransformerConfig::new(architecture, &tokenizer)
    })
}

/// Returns the `tokenizer.json` that `transformers` builds for a `LlamaTokenizer` with
/// `legacy: false`, if the file differs. Such a file adds a space after every special token, but
/// `transformers` only at the start of a text.
pub(super) fn rebuild_llama_tokenizer(
    tokenizer_json: &str,
    tokenizer_config: &Value,
) -> Option<String> {
    let class = tokenizer_config["tokenizer_class"].as_str()?;
    if !matches!(class, "LlamaTokenizer" | "LlamaTokenizerFast")
        || tokenizer_config["legacy"].as_bool() != Some(false)
    {
        return None;
    }

    let mut document: Value = serde_json::from_str(tokenizer_json).ok()?;
    let steps = document["normalizer"]["normalizers"].as_array()?;
    if !steps.iter().any(|step| step["type"] == "Prepend") || !document["pre_tokenizer"].is_null() {
        return None;
    }

    let adds_space = tokenizer_config["add_prefix_space"].as_bool().unwrap_or(true);
    let scheme = if adds_space { "first" } else { "never" };
    document["normalizer"] = Value::Null;
    document["pre_tokenizer"] =
        json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": scheme, "split": false});
    let decoder_steps = document.pointer_mut("/decoder/decoders").and_then(Value::as_array_mut);
    if !adds_space && let Some(steps) = decoder_steps {
        // This step would remove a leading space that is now part of the text.
        steps.retain(|step| step["type"] != "Strip");
    }
    Some(document.to_string())
}

/// Returns a token's text, which is stored either as a string or as an object's `content` field.
pub(super) fn token_text(token: &Value) -> Option<&str> {
    token.as_str().or(token["content"].as_str()).filter(|text| !text.is_empty())
}

/// Collects `bos_token`, `pad_token` and the other `*_token` settings.
pub(super) fn named_tokens(tokenizer_config: &Value) -> BTreeMap<String, String> {
    let entries = tokenizer_config
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, _)| key.ends_with("_token"));
    entries.filter_map(|(key, token)| Some((key.clone(), token_text(token)?.to_owned()))).collect()
}

/// Loads the tokenizer and registers the added tokens that only `tokenizer_config.json` declares.
/// They would otherwise be split into subwords.
fn load_tokenizer_with_added_tokens(
    tokenizer_json: &str,
    tokenizer_config: &Value,
    tokens_by_role: &BTreeMap<String, String>,
) -> Result<TextTokenizer, AlgorithmError> {
    let parse_tokenizer = |json: &str| {
        TextTokenizer::from_json(json)
            .map_err(|error| AlgorithmError::model_file("tokenizer.json", error))
    };
    let config_error =
        |message: String| AlgorithmError::model_file("tokenizer_config.json", message);
    let tokenizer = parse_tokenizer(tokenizer_json)?;

    // Maps a token's text to its ID and its `added_tokens_decoder` entry, or null.
    let mut tokens_to_add: BTreeMap<&str, (u32, &Value)> = BTreeMap::new();
    let extra_tokens =
        ["additional_special_tokens", "extra_special_tokens"].map(|key| &tokenizer_config[key]);
    let extra_tokens =
        extra_tokens.into_iter().filter_map(Value::as_array).flatten().filter_map(token_text);
    for text in tokens_by_role.values().map(String::as_str).chain(extra_tokens) {
        tokens_to_add.extend(tokenizer.token_to_id(text).map(|id| (text, (id, &Value::Null))));
    }
    for (id, token) in tokenizer_config["added_tokens_decoder"].as_object().into_iter().flatten() {
        if let (Ok(id), Some(text)) = (id.parse(), token_text(token)) {
            tokens_to_add.insert(text, (tokenizer.token_to_id(text).unwrap_or(id), token));
        }
    }

    for name in ["bos_token", "eos_token"] {
        if let Some(token) =
            tokens_by_role.get(name).filter(|token| !tokens_to_add.contains_key(token.as_str()))
        {
            return Err(config_error(format!("`{name}` is `{token}`, which tokenizer.json lacks")));
        }
    }

    let already_added = tokenizer.added_tokens();
    tokens_to_add.retain(|text, _| !already_added.contains(*text));
    if tokens_to_add.is_empty() {
        return Ok(tokenizer);
    }

    let mut document: Value = serde_json::from_str(tokenizer_json)
        .map_err(|error| AlgorithmError::model_file("tokenizer.json", error.to_string()))?;
    let mut added_tokens = document["added_tokens"].as_array().cloned().unwrap_or_default();
    added_tokens.extend(tokens_to_add.iter().map(|(text, (id, token))| {
        let flag = |key: &str, default: bool| token[key].as_bool().unwrap_or(default);
        json!({
            "id": id, "content": text, "special": flag("special", true),
            "single_word": flag("single_word", false), "normalized": flag("normalized", false),
            "lstrip": flag("lstrip", false), "rstrip": flag("rstrip", false),
        })
    }));
    added_tokens.sort_by_key(|token| token["id"].as_u64());
    document["added_tokens"] = added_tokens.into();

    let tokenizer = parse_tokenizer(&document.to_string())?;
    match tokens_to_add.iter().find(|(text, (id, _))| tokenizer.token_to_id(text) != Some(*id)) {
        Some((text, (id, _))) => Err(config_error(format!(
            "token {id} is `{text}`, which does not match tokenizer.json"
        ))),
        None => Ok(tokenizer),
    }
}

/// Parses a setting that holds one token ID, a list of IDs, or none. Some files use -1 for none.
fn parse_token_ids(file: &str, settings: &Value, key: &str) -> Result<Vec<u32>, AlgorithmError> {
    let value = &settings[key];
    let list = match value {
        Value::Array(_) => value.clone(),
        scalar if scalar.is_null() || *scalar == -1 => json!([]),
        scalar => json!([scalar]),
    };

    serde_json::from_value(list).map_err(|_| {
        let message = format!("`{key}` is {value}, expected a token or a list of them");
        AlgorithmError::model_file(file, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_llama_tokenizer_without_legacy_adds_no_space_after_a_special_token() {
        let file = json!({
            "version": "1.0",
            "added_tokens": [{
                "id": 2, "content": "</s>", "special": true,
                "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
            }],
            "normalizer": {"type": "Sequence", "normalizers": [
                {"type": "Prepend", "prepend": "▁"},
                {"type": "Replace", "pattern": {"String": " "}, "content": "▁"},
            ]},
            "model": {"type": "BPE", "vocab": {"▁": 0, "a": 1, "</s>": 2}, "merges": []},
        })
        .to_string();
        let rebuild = |legacy: bool| {
            let config = json!({"tokenizer_class": "LlamaTokenizer", "legacy": legacy});
            rebuild_llama_tokenizer(&file, &config)
        };

        assert_eq!(rebuild(true), None);
        let tokenizer = TextTokenizer::from_json(&rebuild(false).expect("rebuilt")).expect("valid");
        assert_eq!(tokenizer.encode("a</s>a").expect("encodes"), [0, 1, 2, 1]);
    }
}
