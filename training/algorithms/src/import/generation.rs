//! What a model's files ask of generation. Each setting that changes an answer is used, refused or
//! named in a warning.

use serde_json::Value;

use super::ForeignModel;
use crate::error::AlgorithmError;
use crate::shaping::Shaping;
use crate::transformer::chat::has_call_form;
use data::{TextTokenizer, is_blank};

/// Keys that become the defaults of requests.
const USED: [&str; 8] = [
    "do_sample",
    "temperature",
    "top_k",
    "top_p",
    "min_p",
    "repetition_penalty",
    "presence_penalty",
    "frequency_penalty",
];

/// Keys that change even the most likely answer, and the number with which they do not.
const REFUSED: [(&str, Option<f64>); 20] = [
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

/// Keys that only keep unlikely tokens from being drawn.
const FILTERS: [(&str, Option<f64>); 4] = [
    ("typical_p", Some(1.0)),
    ("top_h", None),
    ("epsilon_cutoff", Some(0.0)),
    ("eta_cutoff", Some(0.0)),
];

impl ForeignModel {
    /// Forgets all of `generation_config.json` but its special tokens.
    pub fn ignore_generation_config(&mut self) {
        if let Some(keys) = self.generation.as_object_mut() {
            keys.retain(|key, _| {
                ["bos_token_id", "eos_token_id", "pad_token_id"].contains(&&**key)
            });
        }
    }

    /// What the model has, and the imported one will not have.
    pub fn warnings(&self) -> Vec<String> {
        let filters = FILTERS.into_iter().filter(|_| self.is_sampled());
        let unused = filters.chain([("max_new_tokens", None)]);
        let unused = unused.filter_map(|key| asked(&self.generation, key));
        let unused = unused.map(|asked| format!("the model recommends {asked}, which is not used"));
        let tools = self.tool_template.as_ref().filter(|it| !has_call_form(it)).map(|_| {
            "the chat template `tool_use` is not used: it writes calls of tools in no form that can be read"
                .to_owned()
        });
        self.left_out
            .iter()
            .cloned()
            .chain(unused)
            .chain(tools)
            .chain(self.about_prompts())
            .collect()
    }

    /// Says if the tokenizer's files ask for other tokens around a prompt than it will get.
    fn about_prompts(&self) -> Option<String> {
        let tokenizer = TextTokenizer::from_json(self.tokenizer.as_ref()?).ok()?;
        let (settings, has_start) = (&self.tokenizer_config, tokenizer.added_start().is_some());
        let asked = if settings["add_bos_token"] == !has_start {
            "`add_bos_token` contradicts tokenizer.json"
        } else if tokenizer.adds_more() || settings["add_eos_token"] == true {
            "the tokenizer's settings add an end token or others to every text"
        } else {
            return None;
        };
        Some(format!(
            "{asked}: prompts get {} start token",
            if has_start { "only the" } else { "no" }
        ))
    }

    /// The temperature and the `top_k` for requests that have none.
    pub(crate) fn sampling(&self) -> Result<(Option<f32>, Option<u32>), AlgorithmError> {
        let asked = unsupported_generation(&self.generation);
        if !asked.is_empty() {
            let message = format!(
                "asks for {}, which is not supported: use --ignore-generation-config to import the \
                 model without it",
                asked.join(" and ")
            );
            return Err(AlgorithmError::foreign("generation_config.json", message));
        }
        let is_wrong = |key: &&str| match &self.generation[*key] {
            Value::Null => false,
            found if *key == "do_sample" => !found.is_boolean(),
            found => !found.is_number(),
        };
        if let Some(key) = USED.into_iter().find(is_wrong) {
            let expected = if key == "do_sample" { "true or false" } else { "a number" };
            let message = format!("`{key}` is {}, expected {expected}", self.generation[key]);
            return Err(AlgorithmError::foreign("generation_config.json", message));
        }
        let number = |key: &str| self.generation[key].as_f64().filter(|_| self.is_sampled());
        let top_k = number("top_k").filter(|top_k| *top_k >= 1.0);
        Ok((number("temperature").map(|value| value as f32), top_k.map(|value| value as u32)))
    }

    /// The penalties and the nucleus for requests that have none.
    pub(crate) fn shaping(&self) -> Result<Shaping, AlgorithmError> {
        let number = |key: &str, neutral| self.generation[key].as_f64().filter(|n| *n != neutral);
        let shaping = Shaping {
            top_p: number("top_p", 1.0).filter(|_| self.is_sampled()),
            min_p: number("min_p", 0.0).filter(|_| self.is_sampled()),
            repetition_penalty: number("repetition_penalty", 1.0),
            presence_penalty: number("presence_penalty", 0.0),
            frequency_penalty: number("frequency_penalty", 0.0),
        };
        shaping.check().map_err(|text| AlgorithmError::foreign("generation_config.json", text))?;
        Ok(shaping)
    }

    /// Without this, `transformers` does not read the settings of sampling.
    fn is_sampled(&self) -> bool {
        self.generation["do_sample"] == true
    }
}

/// The settings of a `generation_config.json` that change even the most likely answer, and are not supported.
pub(crate) fn unsupported_generation(generation: &Value) -> Vec<String> {
    REFUSED.into_iter().filter_map(|key| asked(generation, key)).collect()
}

/// The key and its value, if that asks for something.
fn asked(generation: &Value, (key, neutral): (&str, Option<f64>)) -> Option<String> {
    let found = &generation[key];
    let is_neutral = neutral.is_some() && found.as_f64() == neutral;
    (!is_neutral && !is_blank(found) && *found != false).then(|| format!("`{key}` = {found}"))
}
