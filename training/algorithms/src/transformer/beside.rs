//! What lies beside an adapter, and changed its prompts or its answers where it was trained. All adapters of a model share
//! the model's tokenizer, templates and settings, so each difference is a warning.

use std::path::Path;

use data::TextTokenizer;
use serde_json::Value;

use super::import::describes;
use super::parameters::Parameters;
use super::special::{content, named_tokens};
use crate::error::AlgorithmError;
use crate::import::{Documents, unsupported_generation};

/// Shows how a tokenizer treats case, digits, white space and accents.
const SAMPLE: &str = " The  hen's 12345 eggs,\r\n\n\tHe said: «Café Cafe\u{301} ﬁn» 中文!";
/// How the files begin that hold the adapter itself, or the state of its training.
const KNOWN_TENSORS: [&str; 6] =
    ["adapter_model.", "optimizer", "rng_state", "scaler", "scheduler", "training_args"];
/// How the other files begin that are read or compared, or that only describe the adapter and its training.
#[rustfmt::skip]
const KNOWN_FILES: [&str; 21] = [
    ".", "LICENSE", "README", "adapter_config.json", "added_tokens.json", "all_results", "chat_template.jinja", "cohort.json",
    "config.json", "eval_results", "events.out.", "generation_config.json", "merges.txt", "special_tokens_map.json", "tokenizer.json",
    "tokenizer.model", "tokenizer_config.json", "train_results", "trainer_", "training_", "vocab.json",
];
const MERGE: &str = "to use it, merge the adapter with PEFT's `merge_and_unload`, save the result with \
                     these files, and import that";

fn differs(what: &str) -> String {
    format!(
        "{what} differs from the model's and is not used, so the adapter may answer otherwise than where it was trained"
    )
}

/// Warnings about the adapter of `other`, for `model`.
pub(super) fn in_model(other: &Parameters, model: &Parameters) -> Vec<String> {
    let is_other =
        other.chat_template != model.chat_template || other.tool_template != model.tool_template;
    let lacks_end = other.end_tokens.iter().any(|token| !model.end_tokens.contains(token));
    let found = [
        ("its chat template", is_other),
        ("its tokenizer", other.tokenizer != model.tokenizer),
        ("its end token", lacks_end),
    ];
    found.into_iter().filter(|(_, is_other)| *is_other).map(|(what, _)| differs(what)).collect()
}

/// Warnings about the folder of an adapter, for `model`.
pub(super) fn in_folder(folder: &Path, model: &Parameters) -> Vec<String> {
    let mut warnings = match different_documents(&Documents(folder), model) {
        Ok(found) => found.iter().map(|what| format!("{}; {MERGE}", differs(what))).collect(),
        Err(error) => vec![format!("its tokenizer and chat template are not used: {error}")],
    };
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<String> =
        entries.map(|it| it.file_name().to_string_lossy().into()).collect();
    names.sort();
    let has_json = folder.join("tokenizer.json").exists();
    let mut unknown = Vec::new();
    for name in names {
        let is_known = KNOWN_TENSORS.iter().chain(&KNOWN_FILES).any(|it| name.starts_with(it));
        let has_tensors =
            [".safetensors", ".bin", ".pt", ".pth"].iter().any(|it| name.ends_with(it));
        let is_tokenizer =
            ["tokenizer.model", "vocab.json", "added_tokens.json"].contains(&name.as_str());
        if has_tensors && !is_known {
            warnings.push(format!("the weights in {name} are not used"));
        } else if name == "chat_template.json" || (is_tokenizer && !has_json) {
            warnings
                .push(format!("{name} is not used: the model's tokenizer and chat template are"));
        } else if !name.starts_with("checkpoint-") && super::is_peft_folder(&folder.join(&name)) {
            warnings
                .push(format!("the folder {name} has another adapter, which needs its own --add"));
        } else if !is_known && folder.join(&name).is_file() {
            unknown.push(name);
        }
    }
    if !unknown.is_empty() {
        warnings.push(format!("these files are not used: {:.400}", unknown.join(", ")));
    }
    warnings
}

fn different_documents(
    documents: &Documents<'_>,
    model: &Parameters,
) -> Result<Vec<String>, AlgorithmError> {
    let read = |json: &str| {
        TextTokenizer::from_json(json).map_err(|why| AlgorithmError::foreign("tokenizer.json", why))
    };
    let own = model.tokenizer.as_deref().map_or_else(|| Ok(TextTokenizer::bytes()), read)?;
    let mut found = Vec::new();
    let [chat, tools] = documents.templates()?;
    let is_other = chat.is_some() && chat != model.chat_template;
    if is_other || ((chat.is_some() || tools.is_some()) && tools != model.tool_template) {
        found.push("its chat template (chat_template.jinja or tokenizer_config.json)".to_owned());
    }
    if let Some(json) = documents.text("tokenizer.json")? {
        let other = read(&json)?;
        // An import adds the tokens that only the tokenizer's settings have.
        let (spelling, own_spelling) = (other.spelling(), own.spelling());
        let is_same = spelling.len() <= own_spelling.len()
            && spelling.iter().zip(&own_spelling).all(|(one, own)| one.0 == own.0)
            && other.added().is_subset(&own.added())
            && other.added_start() == model.start()
            && other.encode(SAMPLE).map_err(String::from)
                == own.encode(SAMPLE).map_err(String::from);
        found.extend((!is_same).then(|| "its tokenizer.json".to_owned()));
    }
    let (config, names) = (documents.tokenizer_config()?, model.names(&own));
    let template = model.chat_template.as_deref().unwrap_or_default();
    for (key, token) in named_tokens(&config) {
        let is_read = ["bos_token", "eos_token"].contains(&key.as_str()) || template.contains(&key);
        if is_read && names.get(&key) != Some(&token) {
            found.push(format!("`{key}` = `{token}` in its tokenizer_config.json"));
        }
    }
    let added = own.added();
    let listed = ["additional_special_tokens", "extra_special_tokens"];
    let listed = listed.into_iter().filter_map(|key| config[key].as_array()).flatten();
    let numbered =
        config["added_tokens_decoder"].as_object().into_iter().flat_map(|it| it.values());
    if let Some(token) = listed.chain(numbered).filter_map(content).find(|it| !added.contains(*it))
    {
        found.push(format!("the token `{token}` in its tokenizer_config.json"));
    }
    let settings = documents.json("config.json")?;
    if !settings.is_null() && !describes(&settings, model.architecture) {
        found.push("its config.json".into());
    }
    let generation = documents.json("generation_config.json")?;
    let ends = &generation["eos_token_id"];
    let mut ends = ends.as_array().into_iter().flatten().chain([ends]).filter_map(Value::as_u64);
    if ends.any(|end| !model.end_tokens.contains(&(end as u32))) {
        found.push("`eos_token_id` in its generation_config.json".into());
    }
    let is_sampled = generation["do_sample"] == true;
    for (key, own, is_read) in [
        ("temperature", model.temperature.map_or(1.0, f64::from), is_sampled),
        ("top_k", model.top_k.map_or(0.0, f64::from), is_sampled),
        ("top_p", model.shaping.top_p.unwrap_or(1.0), is_sampled),
        ("min_p", model.shaping.min_p.unwrap_or(0.0), is_sampled),
        ("repetition_penalty", model.shaping.repetition_penalty.unwrap_or(1.0), true),
        ("presence_penalty", model.shaping.presence_penalty.unwrap_or(0.0), true),
        ("frequency_penalty", model.shaping.frequency_penalty.unwrap_or(0.0), true),
    ] {
        if is_read && generation[key].as_f64().is_some_and(|it| (it - own).abs() > 1e-6) {
            found.push(format!("`{key}` in its generation_config.json"));
        }
    }
    let unsupported = unsupported_generation(&generation).into_iter();
    found.extend(unsupported.map(|asked| format!("{asked} in its generation_config.json")));
    Ok(found)
}

#[cfg(test)]
mod tests {
    use data::{byte_level_json, json_with_start};

    use super::*;
    use crate::transformer::tests::TINY_LLAMA;

    #[test]
    fn a_file_is_named_if_it_differs_from_the_model() {
        let tokenizer = TextTokenizer::from_json(&byte_level_json()).expect("valid");
        let model = Parameters {
            chat_template: Some("A".into()),
            end_tokens: vec![0],
            ..Parameters::new(TINY_LLAMA, &tokenizer)
        };
        let renamed = byte_level_json().replace("\"he\"", "\"eh\"").replace("h e", "e h");
        for (name, content, expected) in [
            ("tokenizer.json", &*byte_level_json(), None),
            ("chat_template.jinja", "A", None),
            ("tokenizer_config.json", r#"{"eos_token": "!", "chat_template": "A"}"#, None),
            ("generation_config.json", r#"{"eos_token_id": [0], "temperature": 0.1}"#, None),
            ("optimizer.pt", "", None),
            ("tokenizer.json", &*json_with_start(), Some("its tokenizer.json differs")),
            ("tokenizer.json", &*renamed, Some("its tokenizer.json differs")),
            ("tokenizer.json", "{", Some("is not a tokenizer.json")),
            ("chat_template.jinja", "B", Some("its chat template")),
            ("tokenizer_config.json", r#"{"chat_template": "B"}"#, Some("its chat template")),
            (
                "special_tokens_map.json",
                r#"{"eos_token": {"content": "a"}}"#,
                Some("`eos_token` = `a`"),
            ),
            ("generation_config.json", r#"{"eos_token_id": 7}"#, Some("`eos_token_id`")),
            (
                "generation_config.json",
                r#"{"repetition_penalty": 1.2}"#,
                Some("`repetition_penalty`"),
            ),
            ("README.md", "", None),
            ("tokenizer_config.json", r#"{"pad_token": "a"}"#, None),
            ("tokenizer_config.json", r#"{"extra_special_tokens": ["<a>"]}"#, Some("`<a>`")),
            ("generation_config.json", r#"{"stop_strings": ["."]}"#, Some("`stop_strings`")),
            ("config.json", r#"{"model_type": "gpt2"}"#, Some("its config.json differs")),
            ("system_prompt.txt", "", Some("not used: system_prompt.txt")),
            ("embeddings.safetensors", "", Some("the weights in embeddings.safetensors")),
            ("tokenizer.model", "", Some("tokenizer.model is not used")),
        ] {
            let folder = tempfile::tempdir().expect("a folder");
            std::fs::write(folder.path().join(name), content).expect("written");
            let found = in_folder(folder.path(), &model);
            assert_eq!(found.len(), usize::from(expected.is_some()), "{name}: {found:?}");
            assert!(expected.is_none_or(|words| found[0].contains(words)), "{found:?}");
        }
        assert!(in_model(&model, &model).is_empty());
        let other = Parameters { chat_template: None, ..model.clone() };
        assert!(in_model(&other, &model)[0].starts_with("its chat template"));
    }
}
