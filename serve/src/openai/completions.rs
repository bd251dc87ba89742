//! `POST /v1/completions`: continues texts, and scores them.

use algorithms::{GenerateInput, Prompt, Reader, Scored, Written};
use serde_json::{Map, Value, json};

use super::envelope::{Envelope, failed, logprob, token_text};
use super::format;
use crate::queue::Piece;
use crate::settings::{Settings, one_or_more};
use crate::writing::{Order, Reply};

/// OpenAI's default.
const TOKENS_DEFAULT: u32 = 16;
const OBJECT: &str = "text_completion";

/// Reads a request.
pub(crate) fn read(mut settings: Settings, reader: Option<&Reader>) -> Result<Order, String> {
    let raw = settings.prompts("prompt")?;
    let texts = one_or_more(&raw).map(|texts| Vec::from_iter(texts.into_iter().map(Prompt::Text)));
    let prompts = texts
        .or_else(|| Some(one_or_more(&raw)?.into_iter().map(Prompt::Tokens).collect()))
        .ok_or("`prompt` must be a text, a list of token ids, or a list of either")?;
    let (mut envelope, mut input) =
        Envelope::read(&mut settings, reader, "cmpl-", prompts.len(), Some(TOKENS_DEFAULT))?;
    input.echo = settings.flag("echo")?;
    if input.echo && input.truncate.is_some() {
        return Err("`echo` cannot be used with `truncate_prompt_tokens`".into());
    }
    input.logprobs = match settings.take::<Value>("logprobs")? {
        None | Some(Value::Bool(false)) => None,
        Some(top) => Some(serde_json::from_value(top).map_err(
            |_| "`logprobs` must be the number of alternatives for each token, such as 0 or 5",
        )?),
    };
    let format = format::read(&mut settings, "response_format")?;
    envelope.has_format = format.is_some();
    input.grammar = format.map(|it| format::compile("response_format", &it)).transpose()?;
    let inputs = settings.finish(&input, prompts, envelope.choices)?;
    let is_needed = input.echo || input.logprobs.is_some();
    let choices_of = |twins: &[GenerateInput]| {
        let prompt = match (&twins[0].prompt, reader) {
            _ if !is_needed => String::new(),
            (Prompt::Text(text), _) => text.clone(),
            (Prompt::Tokens(ids), Some(reader)) if ids.len() <= reader.window() => {
                reader.decode(ids)
            }
            _ => String::new(),
        };
        vec![Choice { offset: prompt.chars().count(), prompt }; twins.len()]
    };
    let choices = inputs.chunks(envelope.choices as usize).flat_map(choices_of).collect();
    let (framing, is_scored) = (envelope.framing, input.logprobs.is_some());
    Ok(Order { inputs, framing, reply: Box::new(Completions { envelope, choices, is_scored }) })
}

struct Completions {
    envelope: Envelope,
    choices: Vec<Choice>,
    is_scored: bool,
}

#[derive(Clone)]
struct Choice {
    prompt: String,
    /// Characters before the next token.
    offset: usize,
}

impl Completions {
    /// The choice `at`, or a part of it. `echoed` are the tokens of the prompt, if it is repeated.
    fn choice(
        &mut self,
        at: usize,
        echoed: &[Scored],
        text: &str,
        written: &[&Scored],
        reason: Option<&str>,
    ) -> Value {
        let Choice { prompt, offset } = &mut self.choices[at];
        let mut offsets = Vec::new();
        let mut inside = 0;
        for token in echoed {
            offsets.push(inside.min(*offset));
            // A start token is not in the text.
            let is_named = token.special && prompt.contains(&token.text);
            inside += if is_named { token.text.chars().count() } else { width(token) };
        }
        for token in written {
            offsets.push(*offset);
            *offset += width(token);
        }
        let tokens = || echoed.iter().chain(written.iter().copied());
        let logprobs = self.is_scored.then(|| {
            json!({
                "tokens": Value::from_iter(tokens().map(token_text)),
                "token_logprobs": Value::from_iter(tokens().map(logprob)),
                "top_logprobs": Value::from_iter(tokens().map(alternatives)),
                "text_offset": offsets,
            })
        });
        let text = if echoed.is_empty() { text.to_owned() } else { format!("{prompt}{text}") };
        json!({ "index": at, "text": text, "logprobs": logprobs, "finish_reason": reason })
    }
}

/// Characters that begin in a token.
fn width(token: &Scored) -> usize {
    let starts = token.bytes.iter().filter(|&&byte| byte & 0xc0 != 0x80);
    if token.special { 0 } else { starts.count() }
}

/// The most likely tokens at a token's place, and the token itself.
fn alternatives(token: &Scored) -> Option<Map<String, Value>> {
    // Of tokens with the same text, the most likely one stays.
    let all = token.top.iter().chain([token]).rev();
    token.logprob.map(|_| all.map(|it| (token_text(it), logprob(it).into())).collect())
}

impl Reply for Completions {
    fn whole(&mut self, texts: Vec<Written>) -> Value {
        let mut choices = Vec::new();
        for (at, it) in texts.iter().enumerate() {
            let reason = self.envelope.end(at, it);
            // With the end token: programs that score a text ask for one more token, and drop the last.
            let written: Vec<&Scored> = it.logprobs.iter().chain(&it.end).collect();
            choices.push(self.choice(at, &it.prompt, &it.text, &written, Some(reason)));
        }
        self.envelope.whole(OBJECT, choices)
    }

    fn parts(&mut self, piece: Piece) -> Vec<Value> {
        let choice = match piece {
            Piece::Part { at, part } => {
                self.choice(at, &part.prompt, &part.text, &Vec::from_iter(&part.logprobs), None)
            }
            Piece::End { at, written } => {
                let reason = self.envelope.end(at, &written);
                let end = Vec::from_iter(&written.end);
                self.choice(at, &[], "", &end, Some(reason))
            }
            Piece::Failed(refusal) => return failed(&refusal),
        };
        self.envelope.chunks(OBJECT, vec![choice])
    }
}
