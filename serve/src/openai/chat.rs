//! `POST /v1/chat/completions`: continues a conversation.

use std::collections::BTreeMap;

use algorithms::{
    CallForm, Called, Conversation, Part, Preview, Prompt, Reader, Scored, Splitting, Written,
    read_messages,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::envelope::{Envelope, failed, logprob, new_id, token_text};
use super::format;
use super::tools::{Offer, Rules};
use crate::queue::Piece;
use crate::settings::Settings;
use crate::writing::{Order, Reply};

/// Lists the places in `tools` of those whose arguments need not fit their schema.
const UNCHECKED_HEADER: HeaderName = HeaderName::from_static("x-cohort-unchecked-tools");
/// Lists the parts of `messages` that the chat template does not show to the model.
const LEFT_OUT_HEADER: HeaderName = HeaderName::from_static("x-cohort-left-out");
/// Most parts that it lists: proxies refuse long headers.
const LEFT_OUT_MAX: usize = 32;

/// Reads a request.
pub(crate) fn read(mut settings: Settings, reader: Option<&Reader>) -> Result<Order, String> {
    let messages = read_messages("messages", &settings.prompts("messages")?)?;
    let (mut envelope, mut input) = Envelope::read(&mut settings, reader, "chatcmpl-", 1, None)?;
    let (is_scored, top) = (settings.flag("logprobs")?, settings.count("top_logprobs")?);
    if !is_scored && top.is_some_and(|top| top > 0) {
        return Err("`top_logprobs` needs `\"logprobs\": true`".into());
    }
    input.logprobs = is_scored.then_some(top.unwrap_or_default());
    let format = format::read(&mut settings, "response_format")?;
    envelope.has_format = format.is_some();
    let form = reader.and_then(Reader::call_form).unwrap_or(CallForm::HERMES);
    let offer = Offer::read(&mut settings, form, format)?;
    let mut variables = variables(&mut settings)?;
    let wish = ["enable_thinking", "thinking"].into_iter().find_map(|key| variables.get(key));
    let wish = wish.map(|value| value == "true");
    if offer.is_fixed() {
        variables.entry("enable_thinking".into()).or_insert_with(|| "false".into());
    }
    let talk = Conversation { messages, tools: offer.tools.clone(), variables };
    let Preview { left_out, thought } = reader.map(|it| it.preview(&talk)).unwrap_or_default();
    let may_think = !thought.is_over && wish.unwrap_or(thought.is_usual);
    let Rules { grammar, calling, unchecked } = offer.rules(thought, may_think)?;
    // Otherwise a thought stays in `content`, where programs look for it.
    let separates_thought = settings.flag("separate_reasoning")? || offer.is_fixed();
    input.grammar = grammar;
    input.splitting = Some(Splitting { thought, separates_thought, calling }.into());
    let inputs = settings.finish(&input, vec![Prompt::Chat(talk.into())], envelope.choices)?;
    let (framing, choices) = (envelope.framing, vec![Choice::default(); inputs.len()]);
    let reply = Chat { envelope, choices, is_scored, unchecked, left_out };
    Ok(Order { inputs, framing, reply: Box::new(reply) })
}

/// The further variables of the template.
fn variables(settings: &mut Settings) -> Result<BTreeMap<String, String>, String> {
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
    let no_thoughts = effort.map(|_| ("enable_thinking", "false"));
    let given = given.iter().map(|(name, value)| (name.as_str(), value.get()));
    Ok(no_thoughts.into_iter().chain(given).map(|(name, it)| (name.into(), it.into())).collect())
}

struct Chat {
    envelope: Envelope,
    choices: Vec<Choice>,
    is_scored: bool,
    unchecked: Vec<usize>,
    left_out: Vec<String>,
}

/// An answer in a stream.
#[derive(Clone, Default)]
struct Choice {
    /// Calls so far.
    count: usize,
    has_begun: bool,
}

impl Choice {
    /// What a part says, as a delta for each of its pieces.
    fn deltas(&mut self, Part { text, thought, calls, .. }: &Part) -> Vec<Value> {
        let texts = [("reasoning_content", thought), ("content", text)];
        let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
        let mut deltas: Vec<Value> = texts.map(|(key, text)| json!({ key: text })).collect();
        for Called { name, arguments } in calls {
            if !name.is_empty() {
                let mut call = call(name, "");
                call["index"] = self.count.into();
                self.count += 1;
                deltas.push(json!({ "tool_calls": [call] }));
            }
            if !arguments.is_empty() {
                let more =
                    json!({ "index": self.count - 1, "function": { "arguments": arguments } });
                deltas.push(json!({ "tool_calls": [more] }));
            }
        }
        deltas
    }

    fn with_role(&mut self, mut delta: Value) -> Value {
        // Only once, because clients join the texts of all parts, also those of `role`.
        if !std::mem::replace(&mut self.has_begun, true) {
            delta["role"] = "assistant".into();
            if delta["tool_calls"].is_null() {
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
        for (at, written) in texts.iter().enumerate() {
            let (Written { text, thought, calls, .. }, reason) =
                (written, self.envelope.end(at, written));
            let content = Some(text).filter(|text| !text.is_empty() || calls.is_empty());
            let mut message = json!({ "role": "assistant", "content": content, "refusal": null });
            if !thought.is_empty() {
                message["reasoning_content"] = thought.as_str().into();
            }
            if !calls.is_empty() {
                message["tool_calls"] =
                    calls.iter().map(|it| call(&it.name, &it.arguments)).collect();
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
                (*at, self.choices[*at].deltas(part), &part.logprobs[..], None)
            }
            Piece::End { at, written } => {
                (*at, Vec::new(), &[][..], Some(self.envelope.end(*at, written)))
            }
            Piece::Failed(refusal) => return failed(refusal),
        };
        let choice = &mut self.choices[at];
        // OpenAI's client counts the log-probabilities of the first chunk twice.
        let opening = (!tokens.is_empty() && !choice.has_begun).then(|| json!({}));
        let filler = said.is_empty().then(|| json!({}));
        let chunk = |delta| json!({ "index": at, "delta": choice.with_role(delta), "logprobs": null, "finish_reason": null });
        let mut chunks: Vec<Value> =
            opening.into_iter().chain(said).chain(filler).map(chunk).collect();
        if let Some(last) = chunks.last_mut() {
            last["logprobs"] = (!tokens.is_empty()).then(|| logprobs(tokens)).into();
            last["finish_reason"] = reason.into();
        }
        self.envelope.chunks("chat.completion.chunk", chunks)
    }

    fn headers(&self) -> HeaderMap {
        let places: Vec<String> = self.unchecked.iter().map(usize::to_string).collect();
        let mut left_out = Vec::from_iter(self.left_out.iter().take(LEFT_OUT_MAX).cloned());
        let more = self.left_out.len() - left_out.len();
        left_out.extend((more > 0).then(|| format!("and {more} more")));
        let header = |(name, list): (HeaderName, Vec<String>)| {
            Some((name, HeaderValue::try_from(list.join(",")).ok().filter(|it| !it.is_empty())?))
        };
        [(UNCHECKED_HEADER, places), (LEFT_OUT_HEADER, left_out)]
            .into_iter()
            .filter_map(header)
            .collect()
    }
}
