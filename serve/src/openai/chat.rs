//! `POST /v1/chat/completions`: continues a conversation.

use std::collections::BTreeMap;

use algorithms::{CallForm, Conversation, Prompt, Reader, Scored, Written, read_messages};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::calls::{Calls, Said};
use super::envelope::{Envelope, failed, logprob, new_id, token_text};
use super::format;
use super::tools::Offer;
use crate::queue::Piece;
use crate::request::CHAT_TOKENS_DEFAULT;
use crate::settings::Settings;
use crate::writing::{Order, Reply};

/// Lists the places in `tools` of those whose arguments need not fit their schema.
const UNCHECKED_HEADER: HeaderName = HeaderName::from_static("x-cohort-unchecked-tools");

/// Reads a request.
pub(crate) fn read(mut settings: Settings, reader: Option<&Reader>) -> Result<Order, String> {
    let messages = read_messages("messages", &settings.prompts("messages")?)?;
    let (mut envelope, mut input) =
        Envelope::read(&mut settings, reader, "chatcmpl-", 1, CHAT_TOKENS_DEFAULT)?;
    let (is_scored, top) = (settings.flag("logprobs")?, settings.count("top_logprobs")?);
    if !is_scored && top.is_some_and(|top| top > 0) {
        return Err("`top_logprobs` needs `\"logprobs\": true`".into());
    }
    input.logprobs = is_scored.then_some(top.unwrap_or_default());
    let format = format::read(&mut settings, "response_format")?;
    envelope.has_format = format.is_some();
    let form = reader.and_then(Reader::call_form).unwrap_or(CallForm::HERMES);
    let offer = Offer::read(&mut settings, form, format)?;
    let variables = variables(&mut settings, offer.is_fixed())?;
    let (grammar, unchecked) = offer.grammar()?;
    input.grammar = grammar;
    let choice = Choice { calls: offer.calls(), count: 0, has_begun: false };
    let talk = Conversation { messages, tools: offer.tools, variables };
    let inputs = settings.finish(&input, vec![Prompt::Chat(talk.into())], envelope.choices)?;
    let (framing, choices) = (envelope.framing, vec![choice; inputs.len()]);
    Ok(Order { inputs, framing, reply: Box::new(Chat { envelope, choices, is_scored, unchecked }) })
}

/// The further variables of the template. An answer that `is_fixed` has no room for thoughts.
fn variables(settings: &mut Settings, is_fixed: bool) -> Result<BTreeMap<String, String>, String> {
    let key = "chat_template_kwargs";
    let given: BTreeMap<String, Box<RawValue>> = settings.take(key)?.unwrap_or_default();
    let ours = ["messages", "tools", "add_generation_prompt"];
    if let Some(name) = ours.into_iter().find(|name| given.contains_key(*name)) {
        return Err(format!("`{key}` has `{name}`, which the request itself sets: leave it out"));
    }
    let effort: Option<String> = settings.take("reasoning_effort")?;
    if effort.as_ref().is_some_and(|effort| effort != "none") {
        return Err("`reasoning_effort` can only be `none`: leave it out".into());
    }
    let no_thoughts = (is_fixed || effort.is_some()).then_some(("enable_thinking", "false"));
    let given = given.iter().map(|(name, value)| (name.as_str(), value.get()));
    Ok(no_thoughts.into_iter().chain(given).map(|(name, it)| (name.into(), it.into())).collect())
}

struct Chat {
    envelope: Envelope,
    choices: Vec<Choice>,
    is_scored: bool,
    unchecked: Vec<usize>,
}

/// An answer in a stream.
#[derive(Clone)]
struct Choice {
    calls: Calls,
    /// Calls so far.
    count: usize,
    has_begun: bool,
}

impl Choice {
    fn delta(&mut self, said: Option<Said>) -> Value {
        let mut delta = match said {
            None => json!({}),
            Some(Said::Text(text)) => json!({ "content": text }),
            Some(Said::Call(name)) => {
                let mut call = call(&name, "");
                call["index"] = self.count.into();
                self.count += 1;
                json!({ "tool_calls": [call] })
            }
            Some(Said::Arguments(text)) => {
                let more = json!({ "index": self.count - 1, "function": { "arguments": text } });
                json!({ "tool_calls": [more] })
            }
        };
        // Only once, because clients join the texts of all parts, also those of `role`.
        if !std::mem::replace(&mut self.has_begun, true) {
            delta["role"] = "assistant".into();
            if self.count == 0 {
                delta["content"] = delta["content"].as_str().unwrap_or_default().into();
            }
        }
        delta
    }
}

fn call(name: &str, arguments: &str) -> Value {
    let function = json!({ "name": name, "arguments": arguments });
    json!({ "id": new_id("call_"), "type": "function", "function": function })
}

fn logprobs(tokens: &[Scored]) -> Value {
    let entry =
        |it: &Scored| json!({ "token": token_text(it), "logprob": logprob(it), "bytes": it.bytes });
    let with_top = |token: &Scored| {
        let mut whole = entry(token);
        whole["top_logprobs"] = token.top.iter().map(entry).collect();
        whole
    };
    json!({ "content": Value::from_iter(tokens.iter().map(with_top)), "refusal": null })
}

impl Reply for Chat {
    fn whole(&mut self, texts: Vec<Written>) -> Value {
        let mut choices = Vec::new();
        for (at, (written, choice)) in texts.iter().zip(&mut self.choices).enumerate() {
            let said = choice.calls.push(&written.text);
            let (rest, reason) = choice.calls.finish(self.envelope.end(at, written));
            let (mut content, mut calls) = (String::new(), Vec::<(String, String)>::new());
            for said in said.into_iter().chain(rest) {
                match (said, calls.last_mut()) {
                    (Said::Call(name), _) => calls.push((name, String::new())),
                    (Said::Arguments(text), Some((_, arguments))) => arguments.push_str(&text),
                    (Said::Text(text) | Said::Arguments(text), _) => content.push_str(&text),
                }
            }
            let content = Some(content).filter(|text| !text.is_empty() || calls.is_empty());
            let mut message = json!({ "role": "assistant", "content": content, "refusal": null });
            if !calls.is_empty() {
                message["tool_calls"] = calls.iter().map(|(name, text)| call(name, text)).collect();
            }
            let logprobs = self.is_scored.then(|| logprobs(&written.logprobs));
            choices.push(
                json!({ "index": at, "message": message, "logprobs": logprobs, "finish_reason": reason }),
            );
        }
        self.envelope.whole("chat.completion", choices)
    }

    fn parts(&mut self, piece: Piece) -> Vec<Value> {
        // What is said, the tokens that are scored, and why the answer ends.
        let (at, said, tokens, reason) = match &piece {
            Piece::Part { at, part } => {
                (*at, self.choices[*at].calls.push(&part.text), &part.logprobs[..], None)
            }
            Piece::End { at, written } => {
                let reason = self.envelope.end(*at, written);
                let (rest, reason) = self.choices[*at].calls.finish(reason);
                (*at, Vec::from_iter(rest), &[][..], Some(reason))
            }
            Piece::Failed(refusal) => return failed(refusal),
        };
        let choice = &mut self.choices[at];
        // OpenAI's client counts the log-probabilities of the first chunk twice.
        let is_opened = !tokens.is_empty() && !choice.has_begun;
        let is_closed = reason.is_some() || (said.is_empty() && !tokens.is_empty());
        let all = is_opened.then_some(None).into_iter().chain(said.into_iter().map(Some));
        let chunk = |said| json!({ "index": at, "delta": choice.delta(said), "logprobs": null, "finish_reason": null });
        let mut chunks: Vec<Value> = all.chain(is_closed.then_some(None)).map(chunk).collect();
        if let Some(last) = chunks.last_mut() {
            last["logprobs"] = (!tokens.is_empty()).then(|| logprobs(tokens)).into();
            last["finish_reason"] = reason.into();
        }
        self.envelope.chunks("chat.completion.chunk", chunks)
    }

    fn headers(&self) -> HeaderMap {
        let places: Vec<String> = self.unchecked.iter().map(usize::to_string).collect();
        let value = HeaderValue::try_from(places.join(",")).ok().filter(|it| !it.is_empty());
        HeaderMap::from_iter(value.map(|value| (UNCHECKED_HEADER, value)))
    }
}
