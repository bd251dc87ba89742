//! The start, end and padding tokens of a model of other software. Up to four files name them, and
//! they often disagree.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::architecture::Architecture;
use super::parameters::Parameters;
use crate::error::AlgorithmError;
use crate::import::ForeignModel;
use data::TextTokenizer;

/// Classes of `transformers` that have no special tokens unless their settings name some.
const PLAIN_CLASSES: [&str; 2] = ["PreTrainedTokenizerFast", "TokenizersBackend"];

/// The parameters of a model with its tokenizer and its special tokens.
pub(super) fn with_tokens(
    architecture: Architecture,
    json: &str,
    model: &ForeignModel,
) -> Result<Parameters, AlgorithmError> {
    let settings = &model.tokenizer_config;
    let mut named = named_tokens(settings);
    let tokenizer = complete(json, settings, &named)?;
    named.retain(|_, token| tokenizer.id(token).is_some());
    let id = |name: &str| named.get(name).and_then(|token| tokenizer.id(token));
    let listed = |key: &str| -> Result<[Vec<u32>; 2], AlgorithmError> {
        Ok([
            ids("generation_config.json", &model.generation, key)?,
            ids("config.json", &model.config, key)?,
        ])
    };
    let first = |key: &str| listed(key).map(|lists| lists.concat().first().copied());
    // An answer ends at any of them. Those of config.json may be mere defaults of its class.
    let [generated, mut configured] = listed("eos_token_id")?;
    configured.retain(|&token| generated.is_empty() || tokenizer.is_special(token));
    let mut end_tokens = Vec::new();
    for token in id("eos_token").into_iter().chain(generated).chain(configured) {
        if !end_tokens.contains(&token) {
            end_tokens.push(token);
        }
    }
    let start_token = tokenizer.added_start().or(id("bos_token")).or(first("bos_token_id")?);
    let pad_token = id("pad_token").or(first("pad_token_id")?);
    let is_plain = PLAIN_CLASSES.iter().any(|class| settings["tokenizer_class"] == *class);
    for name in ["bos_token", "eos_token"] {
        if is_plain || settings.get(name).is_some() {
            named.entry(name.into()).or_default();
        }
    }
    Ok(Parameters {
        start_token,
        has_start: tokenizer.added_start().is_some(),
        end_tokens,
        pad_token,
        named_tokens: named,
        ..Parameters::new(architecture, &tokenizer)
    })
}

/// A token is a text, or an object with the text under `content`.
pub(super) fn content(token: &Value) -> Option<&str> {
    token.as_str().or(token["content"].as_str()).filter(|text| !text.is_empty())
}

/// `bos_token`, `pad_token` and so on.
pub(super) fn named_tokens(settings: &Value) -> BTreeMap<String, String> {
    let keys =
        settings.as_object().into_iter().flatten().filter(|(key, _)| key.ends_with("_token"));
    keys.filter_map(|(key, token)| Some((key.clone(), content(token)?.to_owned()))).collect()
}

/// The tokenizer, with the tokens that only its settings add. It would cut those into pieces.
fn complete(
    json: &str,
    settings: &Value,
    named: &BTreeMap<String, String>,
) -> Result<TextTokenizer, AlgorithmError> {
    let read = |json: &str| {
        TextTokenizer::from_json(json)
            .map_err(|error| AlgorithmError::foreign("tokenizer.json", error))
    };
    let refuse = |message: String| AlgorithmError::foreign("tokenizer_config.json", message);
    let tokenizer = read(json)?;
    let mut wanted: BTreeMap<&str, (u32, &Value)> = BTreeMap::new();
    let others = ["additional_special_tokens", "extra_special_tokens"].map(|key| &settings[key]);
    let others = others.into_iter().filter_map(Value::as_array).flatten().filter_map(content);
    for text in named.values().map(String::as_str).chain(others) {
        wanted.extend(tokenizer.id(text).map(|id| (text, (id, &Value::Null))));
    }
    for (id, token) in settings["added_tokens_decoder"].as_object().into_iter().flatten() {
        if let (Ok(id), Some(text)) = (id.parse(), content(token)) {
            wanted.insert(text, (tokenizer.id(text).unwrap_or(id), token));
        }
    }
    for name in ["bos_token", "eos_token"] {
        if let Some(token) = named.get(name).filter(|token| !wanted.contains_key(token.as_str())) {
            return Err(refuse(format!("`{name}` is `{token}`, which tokenizer.json lacks")));
        }
    }
    let added = tokenizer.added();
    wanted.retain(|text, _| !added.contains(*text));
    if wanted.is_empty() {
        return Ok(tokenizer);
    }
    let mut document: Value = serde_json::from_str(json)
        .map_err(|error| AlgorithmError::foreign("tokenizer.json", error.to_string()))?;
    let mut list = document["added_tokens"].as_array().cloned().unwrap_or_default();
    list.extend(wanted.iter().map(|(text, (id, token))| {
        let is = |key: &str, default: bool| token[key].as_bool().unwrap_or(default);
        json!({
            "id": id, "content": text, "special": is("special", true),
            "single_word": is("single_word", false), "normalized": is("normalized", false),
            "lstrip": is("lstrip", false), "rstrip": is("rstrip", false),
        })
    }));
    list.sort_by_key(|token| token["id"].as_u64());
    document["added_tokens"] = list.into();
    let tokenizer = read(&document.to_string())?;
    match wanted.iter().find(|(text, (id, _))| tokenizer.id(text) != Some(*id)) {
        Some((text, (id, _))) => {
            Err(refuse(format!("token {id} is `{text}`, which does not fit tokenizer.json")))
        }
        None => Ok(tokenizer),
    }
}

/// One token, a list of them, or none. Some files write -1 for none.
fn ids(file: &str, settings: &Value, key: &str) -> Result<Vec<u32>, AlgorithmError> {
    let found = &settings[key];
    let list = match found {
        Value::Array(_) => found.clone(),
        one if one.is_null() || *one == -1 => json!([]),
        one => json!([one]),
    };
    serde_json::from_value(list).map_err(|_| {
        let message = format!("`{key}` is {found}, expected a token or a list of them");
        AlgorithmError::foreign(file, message)
    })
}
