//! The request and response fields shared by chat and text completions.

use std::time::{SystemTime, UNIX_EPOCH};

use algorithms::{AdapterSelection, Completion, GenerateInput, RequestPreprocessor, ScoredToken};
use gateway::openai_error;
use serde_json::{Value, json};

use super::models::{BASE_MODEL_ID, DEFAULT_MODEL_ID};
use crate::generation::{GenerationError, StreamFraming};
use crate::queue::InferenceError;
use crate::request_fields::RequestFields;

/// The largest `n`, as at OpenAI.
const MAX_CHOICES: u32 = 128;

/// Wraps a response's choices, and tracks token usage.
pub(super) struct ResponseEnvelope {
    id: String,
    created: u64,
    /// The name that the client sent. For a model with adapters, the `/v1/models` entry actually
    /// used.
    model: String,
    pub(super) choices_per_prompt: u32,
    pub(super) framing: Option<StreamFraming>,
    pub(super) requires_json: bool,
    /// Whether a stream ends with a usage chunk.
    streams_usage: bool,
    unfinished_choices: usize,
    prompt_tokens: u32,
    cached_tokens: u32,
    completion_tokens: u32,
}

impl ResponseEnvelope {
    /// Reads the shared fields, and also returns the generation settings. Without
    /// `default_max_tokens`, output is unlimited unless the request sets a limit.
    pub(super) fn from_request(
        fields: &mut RequestFields,
        preprocessor: Option<&RequestPreprocessor>,
        id_prefix: &str,
        prompt_count: usize,
        default_max_tokens: Option<u32>,
    ) -> Result<(Self, GenerateInput), String> {
        let mut input = fields.take_sampling()?;
        let limits = [fields.take_u32("max_tokens")?, fields.take_u32("max_completion_tokens")?];
        let limit = limits.into_iter().flatten().min().or(default_max_tokens);
        input.max_tokens = limit.unwrap_or_default();
        input.is_unlimited = limit.is_none();
        input.truncate = fields.take_u32("truncate_prompt_tokens")?;

        let mut model: String = fields.take("model")?.unwrap_or_default();
        let adapters = preprocessor.map(RequestPreprocessor::adapter_names).unwrap_or_default();
        let is_removed_adapter = preprocessor
            .is_some_and(|preprocessor| preprocessor.removed_adapter_message(&model).is_some());
        match &input.adapter {
            AdapterSelection::Named(name) => model.clone_from(name),
            _ if model == BASE_MODEL_ID || adapters.contains(&model) || is_removed_adapter => {
                input.adapter = AdapterSelection::Named(model.clone());
            }
            _ if adapters.is_empty() => {}
            _ => model = DEFAULT_MODEL_ID.into(),
        }

        let choices_per_prompt = fields.take_u32("n")?.unwrap_or(1);
        if !(1..=MAX_CHOICES).contains(&choices_per_prompt) {
            return Err(format!("`n` is {choices_per_prompt}, expected 1 to {MAX_CHOICES}"));
        }
        if let Some(best_of) =
            fields.take_u32("best_of")?.filter(|it| ![1, choices_per_prompt].contains(it))
        {
            return Err(format!("`best_of` is {best_of}, expected the value of `n`: remove it"));
        }

        let options: Value = fields.take("stream_options")?.unwrap_or_default();
        let envelope = Self {
            id: new_id(id_prefix),
            created: unix_seconds(),
            model,
            choices_per_prompt,
            framing: fields.take_flag("stream")?.then_some(StreamFraming::EventsAndDone),
            requires_json: false,
            streams_usage: options["include_usage"] == true,
            unfinished_choices: prompt_count * choices_per_prompt as usize,
            prompt_tokens: 0,
            cached_tokens: 0,
            completion_tokens: 0,
        };
        Ok((envelope, input))
    }

    /// Records a finished choice and returns its `finish_reason`. Each prompt's tokens count once.
    pub(super) fn finish_choice<'a>(
        &mut self,
        index: usize,
        completion: &'a Completion,
    ) -> &'a str {
        if index.is_multiple_of(self.choices_per_prompt as usize) {
            self.prompt_tokens += completion.prompt_tokens;
            self.cached_tokens += completion.cached_tokens;
        }
        self.completion_tokens += completion.tokens;
        self.unfinished_choices -= 1;

        // A stop sequence has cut the JSON short. Report `length`, because clients take `stop` to
        // mean that the JSON is complete.
        if self.requires_json && completion.stop.is_some() {
            "length"
        } else {
            &completion.finish_reason
        }
    }

    /// Builds a response with these choices and the token usage.
    pub(super) fn with_usage(&self, object_type: &str, choices: Vec<Value>) -> Value {
        let mut document = self.wrap_choices(object_type, choices);
        document["usage"] = json!({
            "prompt_tokens": self.prompt_tokens,
            "completion_tokens": self.completion_tokens,
            "total_tokens": self.prompt_tokens + self.completion_tokens,
            "prompt_tokens_details": { "cached_tokens": self.cached_tokens },
        });
        document
    }

    /// Builds one chunk per choice, plus a usage chunk at the end of the stream if requested.
    pub(super) fn stream_chunks(&self, object_type: &str, choices: Vec<Value>) -> Vec<Value> {
        let chunk = |choice| {
            let mut chunk = self.wrap_choices(object_type, vec![choice]);
            if self.streams_usage {
                chunk["usage"] = Value::Null;
            }
            chunk
        };

        let sends_usage_chunk = self.streams_usage && self.unfinished_choices == 0;
        let usage = sends_usage_chunk.then(|| self.with_usage(object_type, Vec::new()));
        choices.into_iter().map(chunk).chain(usage).collect()
    }

    fn wrap_choices(&self, object_type: &str, choices: Vec<Value>) -> Value {
        let Self { id, created, model, .. } = self;
        json!({ "id": id, "object": object_type, "created": created, "model": model, "choices": choices })
    }
}

/// Builds the final event of a failed stream.
pub(super) fn error_events(rejection: &InferenceError) -> Vec<Value> {
    let GenerationError { status, message, code } =
        GenerationError::from_inference_error(rejection, false);
    vec![openai_error(status, &message, code)]
}

pub(super) fn new_id(id_prefix: &str) -> String {
    format!("{id_prefix}{}", api::random::random_hex::<12>().unwrap_or_default())
}

pub(super) fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Returns a token's text. Partial characters use OpenAI's `bytes:` notation, so that tokens stay
/// distinct.
pub(super) fn token_text(token: &ScoredToken) -> String {
    if str::from_utf8(&token.bytes).is_ok() {
        return token.text.clone();
    }
    token.bytes.iter().fold("bytes:".to_owned(), |text, byte| format!("{text}\\x{byte:02x}"))
}

/// Returns a token's log probability. JSON has no infinity, so OpenAI uses -9999 instead.
pub(super) fn finite_logprob(token: &ScoredToken) -> Option<f32> {
    token.logprob.map(|logprob| logprob.max(-9999.0))
}
