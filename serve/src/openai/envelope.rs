//! What the requests and answers of chats and of completions have in common.

use std::time::{SystemTime, UNIX_EPOCH};

use algorithms::{Adapter, GenerateInput, Reader, Scored, Written};
use gateway::openai_error;
use serde_json::{Value, json};

use super::models::{BASE, DEFAULT};
use crate::queue::Refusal;
use crate::settings::Settings;
use crate::writing::{Failure, Framing};

/// Most answers to one prompt, as at OpenAI.
const CHOICES_MAX: u32 = 128;

/// Surrounds the choices of an answer, and counts their tokens.
pub(super) struct Envelope {
    id: String,
    created: u64,
    /// As the caller named it. Of a model with adapters, the entry that answers.
    model: String,
    /// Answers to each prompt.
    pub(super) choices: u32,
    pub(super) framing: Option<Framing>,
    /// Whether the answers must be JSON.
    pub(super) has_format: bool,
    /// Whether a stream ends with the numbers of tokens.
    streams_usage: bool,
    /// Answers that have not ended.
    running: usize,
    prompt_tokens: u32,
    cached_tokens: u32,
    tokens: u32,
}

impl Envelope {
    /// Also gives the settings of an answer. The id begins with `prefix`. Without `tokens_default`, an answer has no limit unless it asks for one.
    pub(super) fn read(
        settings: &mut Settings,
        reader: Option<&Reader>,
        prefix: &str,
        prompts: usize,
        tokens_default: Option<u32>,
    ) -> Result<(Self, GenerateInput), String> {
        let mut input = settings.sampling()?;
        let limits = [settings.count("max_tokens")?, settings.count("max_completion_tokens")?];
        let limit = limits.into_iter().flatten().min().or(tokens_default);
        (input.max_tokens, input.is_unlimited) = (limit.unwrap_or_default(), limit.is_none());
        input.truncate = settings.count("truncate_prompt_tokens")?;
        let mut model: String = settings.take("model")?.unwrap_or_default();
        let adapters = reader.map(Reader::adapters).unwrap_or_default();
        let is_removed = reader.is_some_and(|reader| reader.removed_adapter(&model).is_some());
        match &input.adapter {
            Adapter::Named(name) => model.clone_from(name),
            _ if model == BASE || adapters.contains(&model) || is_removed => {
                input.adapter = Adapter::Named(model.clone());
            }
            _ if adapters.is_empty() => {}
            _ => model = DEFAULT.into(),
        }
        let choices = settings.count("n")?.unwrap_or(1);
        if !(1..=CHOICES_MAX).contains(&choices) {
            return Err(format!("`n` is {choices}, expected 1 to {CHOICES_MAX}"));
        }
        if let Some(found) = settings.count("best_of")?.filter(|it| ![1, choices].contains(it)) {
            return Err(format!("`best_of` is {found}, expected the value of `n`: leave it out"));
        }
        let options: Value = settings.take("stream_options")?.unwrap_or_default();
        let envelope = Self {
            id: new_id(prefix),
            created: now(),
            model,
            choices,
            framing: settings.flag("stream")?.then_some(Framing::EventsAndDone),
            has_format: false,
            streams_usage: options["include_usage"] == true,
            running: prompts * choices as usize,
            prompt_tokens: 0,
            cached_tokens: 0,
            tokens: 0,
        };
        Ok((envelope, input))
    }

    /// Notes the end of the choice `at`, and gives its `finish_reason`. Each prompt counts once.
    pub(super) fn end<'a>(&mut self, at: usize, written: &'a Written) -> &'a str {
        if at.is_multiple_of(self.choices as usize) {
            self.prompt_tokens += written.prompt_tokens;
            self.cached_tokens += written.cached_tokens;
        }
        self.tokens += written.tokens;
        self.running -= 1;
        // Clients take `stop` for whole JSON, which a stop sequence has cut.
        if self.has_format && written.stop.is_some() { "length" } else { &written.finish_reason }
    }

    /// A document with these choices and the numbers of tokens.
    pub(super) fn whole(&self, object: &str, choices: Vec<Value>) -> Value {
        let mut document = self.document(object, choices);
        document["usage"] = json!({
            "prompt_tokens": self.prompt_tokens,
            "completion_tokens": self.tokens,
            "total_tokens": self.prompt_tokens + self.tokens,
            "prompt_tokens_details": { "cached_tokens": self.cached_tokens },
        });
        document
    }

    /// A chunk for each choice, and perhaps the numbers of tokens after the last.
    pub(super) fn chunks(&self, object: &str, choices: Vec<Value>) -> Vec<Value> {
        let chunk = |choice| {
            let mut chunk = self.document(object, vec![choice]);
            if self.streams_usage {
                chunk["usage"] = Value::Null;
            }
            chunk
        };
        let is_last = self.streams_usage && self.running == 0;
        let usage = is_last.then(|| self.whole(object, Vec::new()));
        choices.into_iter().map(chunk).chain(usage).collect()
    }

    fn document(&self, object: &str, choices: Vec<Value>) -> Value {
        let Self { id, created, model, .. } = self;
        json!({ "id": id, "object": object, "created": created, "model": model, "choices": choices })
    }
}

/// The last event of a stream that fails.
pub(super) fn failed(refusal: &Refusal) -> Vec<Value> {
    let Failure { status, message, code } = Failure::of(refusal, false);
    vec![openai_error(status, &message, code)]
}

pub(super) fn new_id(prefix: &str) -> String {
    format!("{prefix}{}", api::random::random_hex::<12>().unwrap_or_default())
}

/// Seconds since 1970.
pub(super) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// A token's text. A part of a character is written as OpenAI does, so that no two look alike.
pub(super) fn token_text(token: &Scored) -> String {
    if str::from_utf8(&token.bytes).is_ok() {
        return token.text.clone();
    }
    token.bytes.iter().fold("bytes:".to_owned(), |text, byte| format!("{text}\\x{byte:02x}"))
}

/// A token's log-probability. JSON has no infinity, and this is OpenAI's number for it.
pub(super) fn logprob(token: &Scored) -> Option<f32> {
    token.logprob.map(|logprob| logprob.max(-9999.0))
}
