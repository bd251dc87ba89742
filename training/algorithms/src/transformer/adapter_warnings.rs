//! Compares an adapter's tokenizer, chat template and generation settings with the base model's.
//! Serving always uses the base model's versions, so a difference can make the adapter behave
//! differently than it did in training.

use std::path::Path;

use data::TextTokenizer;
use serde_json::Value;

use super::import::matches_architecture;
use super::parameters::TransformerConfig;
use super::special_tokens::{named_tokens, rebuild_llama_tokenizer, token_text};
use crate::error::AlgorithmError;
use crate::import::{ConfigFiles, unsupported_generation_settings};

/// Reveals how a tokenizer handles case, digits, whitespace and accents.
const TOKENIZER_PROBE_TEXT: &str =
    " The  hen's 12345 eggs,\r\n\n\tHe said: «Café Cafe\u{301} ﬁn» 中文!";
/// Name prefixes of the files that hold the adapter itself or its training state.
const KNOWN_TENSOR_PREFIXES: [&str; 6] =
    ["adapter_model.", "optimizer", "rng_state", "scaler", "scheduler", "training_args"];
/// Name prefixes of the files that are read or compared, or that only document the adapter and its
/// training.
#[rustfmt::skip]
const KNOWN_FILE_PREFIXES: [&str; 21] = [
    ".", "LICENSE", "README", "adapter_config.json", "added_tokens.json", "all_results", "chat_template.", "cohort.json",
    "config.json", "eval_results", "events.out.", "generation_config.json", "merges.txt", "special_tokens_map.json", "tokenizer.json",
    "tokenizer.model", "tokenizer_config.json", "train_results", "trainer_", "training_", "vocab.json",
];

/// What comes with an adapter, but is not used.
#[derive(Debug)]
pub(super) struct UnusedAdapterFiles {
    /// Differences that would give wrong responses, such as another tokenizer or extra weights.
    pub(super) mismatches: Vec<String>,
    /// Sampling defaults, which a request can set, and files that loading an adapter never reads.
    pub(super) warnings: Vec<String>,
}

fn describe_difference(subject: &str) -> String {
    format!("{subject} differs from the model's and is not used")
}

/// Compares `model` with `adapter_model`, from which it takes an adapter.
pub(super) fn for_model(
    adapter_model: &TransformerConfig,
    model: &TransformerConfig,
) -> UnusedAdapterFiles {
    let templates_differ = adapter_model.chat_template != model.chat_template
        || adapter_model.tool_template != model.tool_template;
    let has_extra_end_token =
        adapter_model.end_tokens.iter().any(|token| !model.end_tokens.contains(token));
    let differences = [
        ("its chat template", templates_differ),
        ("its tokenizer", adapter_model.tokenizer != model.tokenizer),
        ("its end token", has_extra_end_token),
    ];
    let mismatches = differences
        .into_iter()
        .filter(|(_, is_different)| *is_different)
        .map(|(subject, _)| describe_difference(subject))
        .collect();
    UnusedAdapterFiles { mismatches, warnings: Vec::new() }
}

/// Compares the files in a PEFT folder with `model`.
pub(super) fn for_folder(folder: &Path, model: &TransformerConfig) -> UnusedAdapterFiles {
    let UnusedAdapterFiles { mut mismatches, mut warnings } =
        find_config_differences(&ConfigFiles(folder), model).unwrap_or_else(|error| {
            let mismatch = format!("its tokenizer and chat template are not used: {error}");
            UnusedAdapterFiles { mismatches: vec![mismatch], warnings: Vec::new() }
        });

    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<String> =
        entries.map(|it| it.file_name().to_string_lossy().into()).collect();
    names.sort();

    let has_tokenizer_json = folder.join("tokenizer.json").exists();
    let mut unknown_files = Vec::new();
    for name in names {
        let is_known =
            KNOWN_TENSOR_PREFIXES.iter().chain(&KNOWN_FILE_PREFIXES).any(|it| name.starts_with(it));
        let has_tensors =
            [".safetensors", ".bin", ".pt", ".pth"].iter().any(|it| name.ends_with(it));
        let is_tokenizer =
            ["tokenizer.model", "vocab.json", "added_tokens.json"].contains(&name.as_str());
        if has_tensors && !is_known {
            mismatches.push(format!("the weights in {name} are not used"));
        } else if is_tokenizer && !has_tokenizer_json {
            mismatches.push(format!(
                "{name} is not used: the model's tokenizer and chat template are used instead"
            ));
        } else if !name.starts_with("checkpoint-") && super::is_peft_folder(&folder.join(&name)) {
            warnings
                .push(format!("the folder {name} has another adapter, which needs its own --add"));
        } else if !is_known && folder.join(&name).is_file() {
            unknown_files.push(name);
        }
    }

    if !unknown_files.is_empty() {
        warnings.push(format!("these files are not used: {:.400}", unknown_files.join(", ")));
    }
    UnusedAdapterFiles { mismatches, warnings }
}

fn find_config_differences(
    config_files: &ConfigFiles<'_>,
    model: &TransformerConfig,
) -> Result<UnusedAdapterFiles, AlgorithmError> {
    let parse_tokenizer = |json: &str| {
        TextTokenizer::from_json(json)
            .map_err(|reason| AlgorithmError::model_file("tokenizer.json", reason))
    };
    let model_tokenizer = model
        .tokenizer
        .as_deref()
        .map_or_else(|| Ok(TextTokenizer::byte_level()), parse_tokenizer)?;
    let mut differences = Vec::new();

    let [chat_template, tool_template] = config_files.chat_templates()?;
    let chat_template_differs = chat_template.is_some() && chat_template != model.chat_template;
    if chat_template_differs
        || ((chat_template.is_some() || tool_template.is_some())
            && tool_template != model.tool_template)
    {
        differences
            .push("its chat template (chat_template.jinja or tokenizer_config.json)".to_owned());
    }

    let tokenizer_config = config_files.tokenizer_config()?;
    if let Some(json) = config_files.read_text("tokenizer.json")? {
        let json = rebuild_llama_tokenizer(&json, &tokenizer_config).unwrap_or(json);
        let adapter_tokenizer = parse_tokenizer(&json)?;
        // The model may have more tokens, because importing adds those listed only in the tokenizer
        // config.
        let adapter_tokens = adapter_tokenizer.token_bytes();
        let model_tokens = model_tokenizer.token_bytes();
        let tokenizers_match = adapter_tokens.len() <= model_tokens.len()
            && adapter_tokens
                .iter()
                .zip(&model_tokens)
                .all(|(adapter_token, model_token)| adapter_token.0 == model_token.0)
            && adapter_tokenizer.added_tokens().is_subset(&model_tokenizer.added_tokens())
            && adapter_tokenizer.added_start_token() == model.prompt_start_token()
            && adapter_tokenizer.encode(TOKENIZER_PROBE_TEXT).map_err(String::from)
                == model_tokenizer.encode(TOKENIZER_PROBE_TEXT).map_err(String::from);
        differences.extend((!tokenizers_match).then(|| "its tokenizer.json".to_owned()));
    }

    let names = model.special_token_names(&model_tokenizer);
    let template = model.chat_template.as_deref().unwrap_or_default();
    for (key, token) in named_tokens(&tokenizer_config) {
        let is_used = ["bos_token", "eos_token"].contains(&key.as_str()) || template.contains(&key);
        if is_used && names.get(&key) != Some(&token) {
            differences.push(format!("`{key}` = `{token}` in its tokenizer_config.json"));
        }
    }

    let added_tokens = model_tokenizer.added_tokens();
    let list_keys = ["additional_special_tokens", "extra_special_tokens"];
    let listed_tokens =
        list_keys.into_iter().filter_map(|key| tokenizer_config[key].as_array()).flatten();
    let decoder_tokens =
        tokenizer_config["added_tokens_decoder"].as_object().into_iter().flat_map(|it| it.values());
    if let Some(token) = listed_tokens
        .chain(decoder_tokens)
        .filter_map(token_text)
        .find(|it| !added_tokens.contains(*it))
    {
        differences.push(format!("the token `{token}` in its tokenizer_config.json"));
    }

    let model_config = config_files.read_json("config.json")?;
    if !model_config.is_null() && !matches_architecture(&model_config, model.architecture) {
        differences.push("its config.json".into());
    }

    let generation = config_files.read_json("generation_config.json")?;
    let end_ids = &generation["eos_token_id"];
    let mut end_ids =
        end_ids.as_array().into_iter().flatten().chain([end_ids]).filter_map(Value::as_u64);
    if end_ids.any(|end| !model.end_tokens.contains(&(end as u32))) {
        differences.push("`eos_token_id` in its generation_config.json".into());
    }

    let mut sampling_differences = Vec::new();
    let uses_sampling = generation["do_sample"] == true;
    for (key, model_value, is_used) in [
        ("temperature", model.temperature.map_or(1.0, f64::from), uses_sampling),
        ("top_k", model.top_k.map_or(0.0, f64::from), uses_sampling),
        ("top_p", model.sampling_options.top_p.unwrap_or(1.0), uses_sampling),
        ("min_p", model.sampling_options.min_p.unwrap_or(0.0), uses_sampling),
        ("repetition_penalty", model.sampling_options.repetition_penalty.unwrap_or(1.0), true),
        ("presence_penalty", model.sampling_options.presence_penalty.unwrap_or(0.0), true),
        ("frequency_penalty", model.sampling_options.frequency_penalty.unwrap_or(0.0), true),
    ] {
        if is_used && generation[key].as_f64().is_some_and(|it| (it - model_value).abs() > 1e-6) {
            sampling_differences.push(format!("`{key}` in its generation_config.json"));
        }
    }

    let unsupported = unsupported_generation_settings(&generation).into_iter();
    sampling_differences
        .extend(unsupported.map(|setting| format!("{setting} in its generation_config.json")));
    Ok(UnusedAdapterFiles {
        mismatches: differences.iter().map(|it| describe_difference(it)).collect(),
        warnings: sampling_differences.iter().map(|it| describe_difference(it)).collect(),
    })
}

#[cfg(test)]
mod tests {
    use data::{byte_level_json, json_with_start_token};

    use super::*;
    use crate::transformer::tests::TINY_LLAMA;

    #[test]
    fn finds_files_that_differ_from_the_model() {
        let tokenizer = TextTokenizer::from_json(&byte_level_json()).expect("valid");
        let model = TransformerConfig {
            chat_template: Some("A".into()),
            end_tokens: vec![0],
            ..TransformerConfig::new(TINY_LLAMA, &tokenizer)
        };
        let altered_tokenizer = byte_level_json().replace("\"he\"", "\"eh\"").replace("h e", "e h");

        for (name, content, expected) in [
            ("tokenizer.json", &*byte_level_json(), None),
            ("chat_template.jinja", "A", None),
            ("tokenizer_config.json", r#"{"eos_token": "!", "chat_template": "A"}"#, None),
            ("generation_config.json", r#"{"eos_token_id": [0], "temperature": 0.1}"#, None),
            ("optimizer.pt", "", None),
            ("tokenizer.json", &*json_with_start_token(), Some("its tokenizer.json differs")),
            ("tokenizer.json", &*altered_tokenizer, Some("its tokenizer.json differs")),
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
            let UnusedAdapterFiles { mismatches, warnings } = for_folder(folder.path(), &model);
            let is_harmless = name == "system_prompt.txt"
                || ["repetition_penalty", "stop_strings"].iter().any(|it| content.contains(*it));
            assert_eq!(warnings.len(), usize::from(is_harmless), "{name}: {warnings:?}");

            let findings = [mismatches, warnings].concat();
            assert_eq!(findings.len(), usize::from(expected.is_some()), "{name}: {findings:?}");
            assert!(expected.is_none_or(|fragment| findings[0].contains(fragment)), "{findings:?}");
        }

        assert!(for_model(&model, &model).mismatches.is_empty());
        let other = TransformerConfig { chat_template: None, ..model.clone() };
        assert!(for_model(&other, &model).mismatches[0].starts_with("its chat template"));
    }
}
