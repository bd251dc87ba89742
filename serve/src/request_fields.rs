//! Reads the fields of a text generation request in the OpenAI, TGI or DJL format. A field that
//! Cohort does not implement is rejected, unless its value has no effect.

use std::collections::BTreeMap;

use algorithms::{
    AdapterSelection, GenerateInput, Prompt, SamplingOptions, is_blank, json_error_message,
};
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use crate::request::check_count;

/// Limits the total size of a request's copies. One copy is made for each completion to generate.
const MAX_EXPANDED_BYTES: usize = 64 << 20;

/// The fields not yet consumed. Values stay raw JSON, which preserves the key order in schemas.
#[derive(Default)]
pub(crate) struct RequestFields {
    fields: BTreeMap<String, Box<RawValue>>,
    /// The size of the request without its prompts.
    settings_bytes: usize,
}

impl RequestFields {
    /// Parses a JSON object. `description` names it in errors.
    pub(crate) fn parse(description: &str, json: &str) -> Result<Self, String> {
        let fields = serde_json::from_str(json);
        let fields =
            fields.map_err(|error| format!("{description} is not a JSON object: {error}"))?;
        Ok(Self { fields, settings_bytes: json.len() })
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        self.fields.get(key).is_some_and(|value| value.get() != "null")
    }

    /// Returns a string field without consuming it.
    pub(crate) fn peek_string(&self, key: &str) -> Option<String> {
        serde_json::from_str(self.fields.get(key)?.get()).ok()
    }

    /// Adds or replaces a string field.
    pub(crate) fn set_string(&mut self, key: &str, text: &str) {
        let value = serde_json::value::to_raw_value(text).expect("any string is valid JSON");
        self.fields.insert(key.to_owned(), value);
    }

    /// Returns an unconsumed key that is neither null nor in `ignored_keys`.
    pub(crate) fn first_unread(&self, ignored_keys: &[&str]) -> Option<&str> {
        self.fields
            .keys()
            .map(String::as_str)
            .find(|key| self.contains(key) && !ignored_keys.contains(key))
    }

    /// Takes a field's raw JSON, unless it is null or empty.
    pub(crate) fn take_raw(&mut self, key: &str) -> Option<String> {
        let value = self.fields.remove(key)?;
        let characters = value.get().chars().filter(|character| !character.is_whitespace());
        // Five characters suffice, because the longest empty value, `null`, has four.
        let is_empty_value =
            ["null", "[]", "{}"].contains(&characters.take(5).collect::<String>().as_str());
        (!is_empty_value && value.get() != "\"\"").then(|| value.get().to_owned())
    }

    /// Takes the required prompts field, and subtracts its size from `settings_bytes`.
    pub(crate) fn take_prompts(&mut self, key: &str) -> Result<String, String> {
        let raw = self.take_raw(key);
        let raw = raw.ok_or_else(|| format!("`{key}` is missing or empty, expected some text"))?;
        self.settings_bytes = self.settings_bytes.saturating_sub(raw.len());
        Ok(raw)
    }

    /// Moves the fields of the object under `key` to the top level.
    pub(crate) fn flatten(&mut self, key: &str) -> Result<(), String> {
        let Some(raw) = self.take_raw(key) else { return Ok(()) };
        for (key, value) in Self::parse(&format!("`{key}`"), &raw)?.fields {
            if self.contains(&key) && value.get() != "null" {
                return Err(format!("`{key}` is specified twice"));
            } else if !self.contains(&key) {
                self.fields.insert(key, value);
            }
        }
        Ok(())
    }

    /// Takes the named fields, including any nested in `parameters`.
    pub(crate) fn extract(&mut self, names: &[String]) -> Result<Map<String, Value>, String> {
        if self.contains("parameters") {
            self.flatten("parameters")?;
            // Leave an empty `parameters` behind, because TGI's defaults depend on whether it was
            // present.
            self.fields
                .extend(RawValue::from_string("{}".into()).map(|it| ("parameters".to_owned(), it)));
        }

        let mut extracted = Map::new();
        for key in names {
            extracted.extend(self.take::<Value>(key)?.map(|value| (key.clone(), value)));
        }

        // With `max_length`, the format's default token limit must not apply.
        let limit_keys = ["max_new_tokens", "max_tokens", "max_completion_tokens"];
        if extracted.contains_key("max_length") && !limit_keys.iter().any(|key| self.contains(key))
        {
            extracted.insert("max_tokens".into(), Value::Null);
        }
        Ok(extracted)
    }

    pub(crate) fn take<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>, String> {
        let deserialize = |raw: String| serde_json::from_str(&raw);
        let value = self.take_raw(key).map(deserialize).transpose();
        value.map_err(|error| format!("`{key}` cannot be read: {}", json_error_message(&error)))
    }

    pub(crate) fn take_flag(&mut self, key: &str) -> Result<bool, String> {
        Ok(self.take(key)? == Some(true))
    }

    /// Takes an integer, even if it is written as `2.0`.
    pub(crate) fn take_u32(&mut self, key: &str) -> Result<Option<u32>, String> {
        match self.take::<f64>(key)? {
            Some(number) if f64::from(number as u32) != number => {
                Err(format!("`{key}` is {number}, expected a whole number from 0 to {}", u32::MAX))
            }
            number => Ok(number.map(|number| number as u32)),
        }
    }

    /// Takes a string or a list of strings.
    pub(crate) fn take_strings(&mut self, key: &str) -> Result<Vec<String>, String> {
        let Some(raw) = self.take_raw(key) else { return Ok(Vec::new()) };
        parse_one_or_many(&raw)
            .ok_or_else(|| format!("`{key}` must be a string or a list of strings"))
    }

    /// Takes the sampling options, which have the same names in all formats.
    pub(crate) fn take_sampling(&mut self) -> Result<GenerateInput, String> {
        // As in other servers, -1 and 0 disable top-k filtering.
        let top_k = self.take::<i64>("top_k")?.map(|top_k| match top_k {
            -1 | 0 => u32::MAX,
            _ => top_k.clamp(0, u32::MAX.into()) as u32,
        });
        let mut stop = [self.take_strings("stop")?, self.take_strings("stop_sequences")?].concat();
        stop.retain(|text| !text.is_empty());
        let bias: BTreeMap<u32, f32> = self.take("logit_bias")?.unwrap_or_default();

        Ok(GenerateInput {
            adapter: self
                .take("adapter")?
                .map_or(AdapterSelection::Default, AdapterSelection::Named),
            temperature: self.take("temperature")?,
            top_k,
            sampling_options: SamplingOptions {
                top_p: self.take("top_p")?,
                min_p: self.take("min_p")?,
                // The second name is llama.cpp's.
                repetition_penalty: self
                    .take("repetition_penalty")?
                    .or(self.take("repeat_penalty")?),
                presence_penalty: self.take("presence_penalty")?,
                frequency_penalty: self.take("frequency_penalty")?,
            },
            // OpenAI's seeds are signed.
            seed: self.take::<i128>("seed")?.map(|seed| seed as u64),
            stop,
            stop_tokens: self.take("stop_token_ids")?.unwrap_or_default(),
            min_tokens: self.take_u32("min_tokens")?.unwrap_or_default(),
            ignore_eos: self.take_flag("ignore_eos")? | self.take_flag("ignore_eos_token")?,
            logit_bias: bias.into_iter().collect(),
            ..GenerateInput::default()
        })
    }

    /// Rejects unconsumed fields, and creates `choices_per_prompt` copies of `input` for each
    /// prompt.
    pub(crate) fn into_inputs(
        self,
        input: &GenerateInput,
        prompts: Vec<Prompt>,
        choices_per_prompt: u32,
    ) -> Result<Vec<GenerateInput>, String> {
        for (key, raw) in &self.fields {
            if !serde_json::from_str(raw.get()).is_ok_and(|value| is_no_op(key, &value)) {
                return Err(format!("`{key:.80}` is not supported with this value: remove it"));
            }
        }

        check_count(
            prompts.len().saturating_mul(choices_per_prompt as usize),
            "prompts (times `n`)",
        )?;
        let expanded_bytes =
            prompts.iter().map(|prompt| self.settings_bytes + prompt.bytes()).sum::<usize>();
        let expanded_bytes = expanded_bytes * choices_per_prompt as usize;
        if expanded_bytes > MAX_EXPANDED_BYTES {
            return Err(format!(
                "the prompts and settings of all completions total {expanded_bytes} bytes, \
                 expected at most {MAX_EXPANDED_BYTES}: send several requests"
            ));
        }

        let expand_choices =
            |prompt| GenerateInput { prompt, ..input.clone() }.into_choices(choices_per_prompt);
        Ok(prompts.into_iter().flat_map(expand_choices).collect())
    }
}

/// Parses a single value or a list of values.
pub(crate) fn parse_one_or_many<T: DeserializeOwned>(json: &str) -> Option<Vec<T>> {
    serde_json::from_str(json).map(|value| vec![value]).or_else(|_| serde_json::from_str(json)).ok()
}

/// Returns whether a field has no effect on the response.
fn is_no_op(key: &str, value: &Value) -> bool {
    let number = value.as_f64();
    // An empty value counts as unset, except for `web_search_options`, where `{}` enables the
    // search.
    let is_unset = value.is_null() || (is_blank(value) && key != "web_search_options");
    is_unset
        || match key {
            "user" | "metadata" | "store" | "service_tier" | "safety_identifier" => true,
            "prompt_cache_key" | "prompt_cache_retention" | "cache_prompt" | "use_cache" => true,
            "model" | "pad_token_id" => true,
            // Options of Hugging Face's hosted API.
            "options" => value.as_object().is_some_and(|options| {
                options.keys().all(|key| key == "wait_for_model" || key == "use_cache")
            }),
            // Without `tools`, there is nothing to call.
            "parallel_tool_calls" => true,
            "function_call" => value == "none" || value == "auto",
            "echo" | "use_beam_search" | "watermark" | "early_stopping" => *value == false,
            "include_stop_str_in_output" | "continue_final_message" => *value == false,
            "add_generation_prompt" | "skip_special_tokens" => *value == true,
            "n" | "best_of" | "num_beams" | "num_return_sequences" => number == Some(1.0),
            "typical_p" | "length_penalty" => number == Some(1.0),
            "no_repeat_ngram_size" => number == Some(0.0),
            "modalities" => *value == json!(["text"]),
            "verbosity" => value == "medium",
            _ => false,
        }
}
