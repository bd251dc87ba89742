//! Imports a model's generation settings. Every setting that affects the output is applied,
//! rejected or reported in a warning.

use serde_json::Value;

use super::ExternalModel;
use crate::error::AlgorithmError;
use crate::sampling_options::SamplingOptions;
use crate::transformer::chat::supports_tool_calls;
use data::{TextTokenizer, is_blank};

/// The keys that become request defaults.
const SUPPORTED_KEYS: [&str; 8] = [
    "do_sample",
    "temperature",
    "top_k",
    "top_p",
    "min_p",
    "repetition_penalty",
    "presence_penalty",
    "frequency_penalty",
];

/// Unsupported keys that affect even greedy decoding, each with the numeric value that disables it.
const REJECTED_KEYS: [(&str, Option<f64>); 20] = [
    ("encoder_repetition_penalty", Some(1.0)),
    ("no_repeat_ngram_size", Some(0.0)),
    ("encoder_no_repeat_ngram_size", Some(0.0)),
    ("min_length", Some(0.0)),
    ("min_new_tokens", Some(0.0)),
    ("num_beams", Some(1.0)),
    ("guidance_scale", Some(1.0)),
    ("penalty_alpha", Some(0.0)),
    ("stop_strings", None),
    ("bad_words_ids", None),
    ("force_words_ids", None),
    ("suppress_tokens", None),
    ("begin_suppress_tokens", None),
    ("sequence_bias", None),
    ("forced_bos_token_id", None),
    ("forced_eos_token_id", None),
    ("exponential_decay_length_penalty", None),
    ("token_healing", None),
    ("dola_layers", None),
    ("watermarking_config", None),
];

/// Unsupported keys that only exclude unlikely tokens from sampling, each with the value that
/// disables it. They cause a warning instead of an error.
const IGNORED_SAMPLING_FILTERS: [(&str, Option<f64>); 4] = [
    ("typical_p", Some(1.0)),
    ("top_h", None),
    ("epsilon_cutoff", Some(0.0)),
    ("eta_cutoff", Some(0.0)),
];

impl ExternalModel {
    /// Discards everything in `generation_config.json` except the special tokens.
    pub fn ignore_generation_config(&mut self) {
        if let Some(keys) = self.generation_config.as_object_mut() {
            keys.retain(|key, _| {
                ["bos_token_id", "eos_token_id", "pad_token_id"].contains(&&**key)
            });
        }
    }

    /// Returns warnings about the features that the import drops.
    pub fn warnings(&self) -> Vec<String> {
        let filters = IGNORED_SAMPLING_FILTERS.into_iter().filter(|_| self.uses_sampling());
        let ignored_settings = filters.chain([("max_new_tokens", None)]);
        let ignored_settings = ignored_settings
            .filter_map(|(key, neutral)| describe_if_set(&self.generation_config, key, neutral));
        let ignored_settings = ignored_settings
            .map(|setting| format!("the model recommends {setting}, which is not used"));

        let tool_template_warning =
            self.tool_template.as_ref().filter(|it| !supports_tool_calls(it)).map(|_| {
                "the chat template `tool_use` is not used: its tool call format cannot be parsed"
                    .to_owned()
            });

        self.import_warnings
            .iter()
            .cloned()
            .chain(ignored_settings)
            .chain(tool_template_warning)
            .chain(self.prompt_token_warning())
            .collect()
    }

    /// Returns a warning if the tokenizer files disagree about the start token.
    fn prompt_token_warning(&self) -> Option<String> {
        let tokenizer = TextTokenizer::from_json(self.tokenizer.as_ref()?).ok()?;
        let adds_start_token = tokenizer.added_start_token().is_some();
        (self.tokenizer_config["add_bos_token"] == !adds_start_token).then(|| {
            format!(
                "`add_bos_token` contradicts tokenizer.json: prompts get {} start token",
                if adds_start_token { "the" } else { "no" }
            )
        })
    }

    /// Returns the default temperature and `top_k`.
    pub(crate) fn default_sampling(&self) -> Result<(Option<f32>, Option<u32>), AlgorithmError> {
        let unsupported_settings = unsupported_generation_settings(&self.generation_config);
        if !unsupported_settings.is_empty() {
            let message = format!(
                "requires {}, which is not supported: use --ignore-generation-config to import \
                 the model without it",
                unsupported_settings.join(" and ")
            );
            return Err(AlgorithmError::model_file("generation_config.json", message));
        }

        let has_wrong_type = |key: &&str| match &self.generation_config[*key] {
            Value::Null => false,
            setting_value if *key == "do_sample" => !setting_value.is_boolean(),
            setting_value => !setting_value.is_number(),
        };
        if let Some(key) = SUPPORTED_KEYS.into_iter().find(has_wrong_type) {
            let expected = if key == "do_sample" { "true or false" } else { "a number" };
            let message =
                format!("`{key}` is {}, expected {expected}", self.generation_config[key]);
            return Err(AlgorithmError::model_file("generation_config.json", message));
        }

        let number =
            |key: &str| self.generation_config[key].as_f64().filter(|_| self.uses_sampling());
        let top_k = number("top_k").filter(|top_k| *top_k >= 1.0);
        Ok((number("temperature").map(|value| value as f32), top_k.map(|value| value as u32)))
    }

    /// Returns the default penalties and nucleus sampling settings.
    pub(crate) fn default_sampling_options(&self) -> Result<SamplingOptions, AlgorithmError> {
        let number =
            |key: &str, neutral| self.generation_config[key].as_f64().filter(|n| *n != neutral);
        let options = SamplingOptions {
            top_p: number("top_p", 1.0).filter(|_| self.uses_sampling()),
            min_p: number("min_p", 0.0).filter(|_| self.uses_sampling()),
            repetition_penalty: number("repetition_penalty", 1.0),
            presence_penalty: number("presence_penalty", 0.0),
            frequency_penalty: number("frequency_penalty", 0.0),
        };
        options
            .validate()
            .map_err(|message| AlgorithmError::model_file("generation_config.json", message))?;
        Ok(options)
    }

    /// Returns whether `do_sample` is set. Without it, `transformers` ignores the sampling
    /// settings.
    fn uses_sampling(&self) -> bool {
        self.generation_config["do_sample"] == true
    }
}

/// Lists the unsupported settings in a `generation_config.json` that affect even greedy decoding.
pub(crate) fn unsupported_generation_settings(generation: &Value) -> Vec<String> {
    REJECTED_KEYS
        .into_iter()
        .filter_map(|(key, neutral)| describe_if_set(generation, key, neutral))
        .collect()
}

/// Formats a setting for a message, or returns `None` if it is unset or has its neutral value.
fn describe_if_set(generation: &Value, key: &str, neutral: Option<f64>) -> Option<String> {
    let setting_value = &generation[key];
    let is_neutral = neutral.is_some() && setting_value.as_f64() == neutral;
    (!is_neutral && !is_blank(setting_value) && *setting_value != false)
        .then(|| format!("`{key}` = {setting_value}"))
}
