//! The keys of a request to a language model in the format of another server. Each is used, asks for
//! nothing, or is refused.

use std::collections::BTreeMap;

use algorithms::{Adapter, GenerateInput, Prompt, Shaping, is_blank, json_mistake};
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use crate::request::check_count;

/// Most bytes of a request after it has been copied for each of its answers.
const COPIES_BYTES_MAX: usize = 64 << 20;

/// The keys that have not been read yet. Their values stay text, which keeps the order in a schema.
#[derive(Default)]
pub(crate) struct Settings {
    keys: BTreeMap<String, Box<RawValue>>,
    /// Bytes that all answers share.
    bytes: usize,
}

impl Settings {
    /// `what` names the object in an error.
    pub(crate) fn read(what: &str, json: &str) -> Result<Self, String> {
        let keys = serde_json::from_str(json);
        let keys = keys.map_err(|error| format!("{what} is not an object in JSON: {error}"))?;
        Ok(Self { keys, bytes: json.len() })
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.keys.get(key).is_some_and(|value| value.get() != "null")
    }

    /// A key that has not been read, and is not null or one of `idle`.
    pub(crate) fn unread(&self, idle: &[&str]) -> Option<&str> {
        self.keys.keys().map(String::as_str).find(|key| self.has(key) && !idle.contains(key))
    }

    /// A value as it was written, unless it is null or empty.
    pub(crate) fn raw(&mut self, key: &str) -> Option<String> {
        let value = self.keys.remove(key)?;
        let letters = value.get().chars().filter(|letter| !letter.is_whitespace());
        let is_empty = ["null", "[]", "{}"].contains(&letters.take(5).collect::<String>().as_str());
        (!is_empty && value.get() != "\"\"").then(|| value.get().to_owned())
    }

    /// The same for the prompts, of which an answer has only one.
    pub(crate) fn prompts(&mut self, key: &str) -> Result<String, String> {
        let raw = self.raw(key);
        let raw = raw.ok_or_else(|| format!("`{key}` is missing or empty, expected some text"))?;
        self.bytes = self.bytes.saturating_sub(raw.len());
        Ok(raw)
    }

    /// Reads the keys of the object under `key` as if they were outside.
    pub(crate) fn flatten(&mut self, key: &str) -> Result<(), String> {
        let Some(raw) = self.raw(key) else { return Ok(()) };
        for (key, value) in Self::read(&format!("`{key}`"), &raw)?.keys {
            if self.has(&key) && value.get() != "null" {
                return Err(format!("`{key}` is given twice"));
            } else if !self.has(&key) {
                self.keys.insert(key, value);
            }
        }
        Ok(())
    }

    /// Takes these keys out, also from `parameters`.
    pub(crate) fn extract(&mut self, keys: &[String]) -> Result<Map<String, Value>, String> {
        if self.has("parameters") {
            self.flatten("parameters")?;
            // It matters to TGI that there are some.
            self.keys
                .extend(RawValue::from_string("{}".into()).map(|it| ("parameters".to_owned(), it)));
        }
        let mut taken = Map::new();
        for key in keys {
            taken.extend(self.take::<Value>(key)?.map(|value| (key.clone(), value)));
        }
        // Then the default of a format must not end the text.
        let limits = ["max_new_tokens", "max_tokens", "max_completion_tokens"];
        if taken.contains_key("max_length") && !limits.iter().any(|key| self.has(key)) {
            taken.insert("max_tokens".into(), Value::Null);
        }
        Ok(taken)
    }

    pub(crate) fn take<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>, String> {
        let read = |raw: String| serde_json::from_str(&raw);
        let value = self.raw(key).map(read).transpose();
        value.map_err(|error| format!("`{key}` cannot be read: {}", json_mistake(&error)))
    }

    pub(crate) fn flag(&mut self, key: &str) -> Result<bool, String> {
        Ok(self.take(key)? == Some(true))
    }

    /// A whole number, also if it is written as `2.0`.
    pub(crate) fn count(&mut self, key: &str) -> Result<Option<u32>, String> {
        match self.take::<f64>(key)? {
            Some(found) if f64::from(found as u32) != found => {
                Err(format!("`{key}` is {found}, expected a whole number from 0 to {}", u32::MAX))
            }
            found => Ok(found.map(|found| found as u32)),
        }
    }

    /// A text or a list of texts.
    pub(crate) fn texts(&mut self, key: &str) -> Result<Vec<String>, String> {
        let Some(raw) = self.raw(key) else { return Ok(Vec::new()) };
        one_or_more(&raw).ok_or_else(|| format!("`{key}` must be a text or a list of texts"))
    }

    /// The settings that all formats name alike.
    pub(crate) fn sampling(&mut self) -> Result<GenerateInput, String> {
        // Other servers take -1 and 0 for all tokens.
        let top_k = self.take::<i64>("top_k")?.map(|top_k| match top_k {
            -1 | 0 => u32::MAX,
            _ => top_k.clamp(0, u32::MAX.into()) as u32,
        });
        let mut stop = [self.texts("stop")?, self.texts("stop_sequences")?].concat();
        stop.retain(|text| !text.is_empty());
        let bias: BTreeMap<u32, f32> = self.take("logit_bias")?.unwrap_or_default();
        Ok(GenerateInput {
            adapter: self.take("adapter")?.map_or(Adapter::Default, Adapter::Named),
            temperature: self.take("temperature")?,
            top_k,
            shaping: Shaping {
                top_p: self.take("top_p")?,
                min_p: self.take("min_p")?,
                // The second name is llama.cpp's.
                repetition_penalty: self
                    .take("repetition_penalty")?
                    .or(self.take("repeat_penalty")?),
                presence_penalty: self.take("presence_penalty")?,
                frequency_penalty: self.take("frequency_penalty")?,
            },
            // OpenAI's seeds have a sign.
            seed: self.take::<i128>("seed")?.map(|seed| seed as u64),
            stop,
            stop_tokens: self.take("stop_token_ids")?.unwrap_or_default(),
            min_tokens: self.count("min_tokens")?.unwrap_or_default(),
            ignore_eos: self.flag("ignore_eos")? | self.flag("ignore_eos_token")?,
            logit_bias: bias.into_iter().collect(),
            ..GenerateInput::default()
        })
    }

    /// Refuses what has not been read, and makes `choices` requests like `input` for each prompt.
    pub(crate) fn finish(
        self,
        input: &GenerateInput,
        prompts: Vec<Prompt>,
        choices: u32,
    ) -> Result<Vec<GenerateInput>, String> {
        for (key, raw) in &self.keys {
            if !serde_json::from_str(raw.get()).is_ok_and(|value| asks_nothing(key, &value)) {
                return Err(format!("`{key:.80}` is not supported with this value: leave it out"));
            }
        }
        check_count(prompts.len().saturating_mul(choices as usize), "prompts (times `n`)")?;
        let bytes = prompts.iter().map(|prompt| self.bytes + prompt.bytes()).sum::<usize>();
        let bytes = bytes * choices as usize;
        if bytes > COPIES_BYTES_MAX {
            return Err(format!(
                "the prompts and settings of all answers have {bytes} bytes, expected at most \
                 {COPIES_BYTES_MAX}: send several requests"
            ));
        }
        let copies = |prompt| GenerateInput { prompt, ..input.clone() }.choices(choices);
        Ok(prompts.into_iter().flat_map(copies).collect())
    }
}

/// A value or a list of such values.
pub(crate) fn one_or_more<T: DeserializeOwned>(json: &str) -> Option<Vec<T>> {
    serde_json::from_str(json).map(|one| vec![one]).or_else(|_| serde_json::from_str(json)).ok()
}

/// Whether the answer is the same with and without a setting.
fn asks_nothing(key: &str, value: &Value) -> bool {
    let number = value.as_f64();
    // An empty object switches this one on.
    let is_unset = value.is_null() || (is_blank(value) && key != "web_search_options");
    is_unset
        || match key {
            "user" | "metadata" | "store" | "service_tier" | "safety_identifier" => true,
            "prompt_cache_key" | "prompt_cache_retention" | "cache_prompt" | "use_cache" => true,
            "model" | "pad_token_id" => true,
            // Those of Hugging Face's hosted API.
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
