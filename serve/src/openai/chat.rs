//! `POST /v1/chat/completions`: continues a conversation.

use std::collections::BTreeMap;

use algorithms::{
    Completion, CompletionDelta, Conversation, GeneratedToolCall, Prompt, PromptPreview,
    RequestPreprocessor, ResponseParsing, ScoredToken, ToolCallFormat, read_messages,
};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::envelope::{ResponseEnvelope, error_events, finite_logprob, new_id, token_text};
use super::format;
use super::tools::{DecodingConstraints, ToolConfig};
use crate::generation::{GenerationRequest, ReplyFormatter};
use crate::queue::StreamEvent;
use crate::request_fields::RequestFields;

/// Lists the indices of the tools whose arguments are not checked against their schema.
const UNCHECKED_TOOLS_HEADER: HeaderName = HeaderName::from_static("x-cohort-unchecked-tools");
/// Lists the parts of `messages` that the chat template does not show to the model.
const OMITTED_PARTS_HEADER: HeaderName = HeaderName::from_static("x-cohort-left-out");
/// The maximum number of entries in `OMITTED_PARTS_HEADER`. Proxies reject long headers.
const MAX_OMITTED_PARTS: usize = 32;

pub(crate) fn parse_request(
    mut fields: RequestFields,
    preprocessor: Option<&RequestPreprocessor>,
) -> Result<GenerationRequest, String> {
    let messages = read_messages("messages", &fields.take_prompts("messages")?)?;
    // A chat has one prompt, and no default token limit.
    let (mut envelope, mut input) =
        ResponseEnvelope::from_request(&mut fields, preprocessor, "chatcmpl-", 1, None)?;

    let wants_logprobs = fields.take_flag("logprobs")?;
    let top_logprobs = fields.take_u32("top_logprobs")?;
    if !wants_logprobs && top_logprobs.is_some_and(|top_logprobs| top_logprobs > 0) {
        return Err("`top_logprobs` needs `\"logprobs\": true`".into());
    }
    input.logprobs = wants_logprobs.then_some(top_logprobs.unwrap_or_default());

    let response_format = format::parse_constraint(&mut fields, "response_format")?;
    envelope.requires_json = response_format.is_some();
    let call_format = preprocessor
        .and_then(RequestPreprocessor::tool_call_format)
        .unwrap_or(ToolCallFormat::HERMES);
    let tool_config = ToolConfig::from_request(&mut fields, call_format, response_format)?;

    let mut variables = parse_template_variables(&mut fields)?;
    let wants_reasoning =
        ["enable_thinking", "thinking"].into_iter().find_map(|key| variables.get(key));
    let wants_reasoning = wants_reasoning.map(|value| value == "true");
    if tool_config.forbids_free_text() {
        variables.entry("enable_thinking".into()).or_insert_with(|| "false".into());
    }

    let conversation = Conversation { messages, tools: tool_config.tools.clone(), variables };
    let PromptPreview { omitted_fields: omitted_parts, reasoning } =
        preprocessor.map(|it| it.preview(&conversation)).unwrap_or_default();
    let may_reason = !reasoning.is_closed && wants_reasoning.unwrap_or(reasoning.is_always_on);
    let DecodingConstraints { grammar, tool_calling, unchecked_tools } =
        tool_config.build_constraints(reasoning, may_reason)?;

    // By default, the reasoning stays in `content`, where clients expect it. It is separated on
    // request, or if the output must be JSON or a tool call.
    let separates_reasoning =
        fields.take_flag("separate_reasoning")? || tool_config.forbids_free_text();
    input.grammar = grammar;
    input.response_parsing =
        Some(ResponseParsing { reasoning, separates_reasoning, tool_calling }.into());

    let inputs = fields.into_inputs(
        &input,
        vec![Prompt::Chat(conversation.into())],
        envelope.choices_per_prompt,
    )?;
    let framing = envelope.framing;
    let choices = vec![ChoiceState::default(); inputs.len()];
    let reply = ChatReply { envelope, choices, wants_logprobs, unchecked_tools, omitted_parts };
    Ok(GenerationRequest { inputs, framing, formatter: Box::new(reply) })
}

/// Reads the extra variables for the chat template.
fn parse_template_variables(
    fields: &mut RequestFields,
) -> Result<BTreeMap<String, String>, String> {
    let key = "chat_template_kwargs";
    let kwargs: BTreeMap<String, Box<RawValue>> = fields.take(key)?.unwrap_or_default();
    let reserved_names = ["messages", "tools", "add_generation_prompt"];
    if let Some(name) = reserved_names.into_iter().find(|name| kwargs.contains_key(*name)) {
        return Err(format!("`{key}` contains `{name}`, which the request itself sets: remove it"));
    }

    let effort: Option<String> = fields.take("reasoning_effort")?;
    if effort.as_ref().is_some_and(|effort| effort != "none") {
        return Err("`reasoning_effort` can only be `none`: remove it".into());
    }

    let disable_reasoning = effort.map(|_| ("enable_thinking", "false"));
    let kwargs = kwargs.iter().map(|(name, value)| (name.as_str(), value.get()));
    Ok(disable_reasoning
        .into_iter()
        .chain(kwargs)
        .map(|(name, it)| (name.into(), it.into()))
        .collect())
}

struct ChatReply {
    envelope: ResponseEnvelope,
    choices: Vec<ChoiceState>,
    wants_logprobs: bool,
    unchecked_tools: Vec<usize>,
    omitted_parts: Vec<String>,
}

/// The streaming state of one choice.
#[derive(Clone, Default)]
struct ChoiceState {
    call_count: usize,
    has_started: bool,
}

impl ChoiceState {
    /// Converts a chunk into separate deltas for reasoning, content and tool calls.
    fn deltas(
        &mut self,
        CompletionDelta { text, reasoning, tool_calls: calls, .. }: &CompletionDelta,
    ) -> Vec<Value> {
        let text_fields = [("reasoning_content", reasoning), ("content", text)];
        let text_fields = text_fields.into_iter().filter(|(_, text)| !text.is_empty());
        let mut deltas: Vec<Value> = text_fields.map(|(key, text)| json!({ key: text })).collect();

        for GeneratedToolCall { name, arguments } in calls {
            if !name.is_empty() {
                let mut call = tool_call_json(name, "");
                call["index"] = self.call_count.into();
                self.call_count += 1;
                deltas.push(json!({ "tool_calls": [call] }));
            }
            if !arguments.is_empty() {
                let arguments_delta =
                    json!({ "index": self.call_count - 1, "function": { "arguments": arguments } });
                deltas.push(json!({ "tool_calls": [arguments_delta] }));
            }
        }

        deltas
    }

    fn with_role(&mut self, mut delta: Value) -> Value {
        // Send the role only once, because clients concatenate every field across deltas, including
        // `role`.
        if !std::mem::replace(&mut self.has_started, true) {
            delta["role"] = "assistant".into();
            if delta["tool_calls"].is_null() {
                delta["content"] = delta["content"].as_str().unwrap_or_default().into();
            }
        }
        delta
    }
}

fn tool_call_json(name: &str, arguments: &str) -> Value {
    let function = json!({ "name": name, "arguments": arguments });
    json!({ "id": new_id("call_"), "type": "function", "function": function })
}

fn logprobs_json(tokens: &[ScoredToken]) -> Value {
    let entry = |it: &ScoredToken| json!({ "token": token_text(it), "logprob": finite_logprob(it), "bytes": it.bytes });
    let with_alternatives = |token: &ScoredToken| {
        let mut token_entry = entry(token);
        token_entry["top_logprobs"] = token.top.iter().map(entry).collect();
        token_entry
    };
    json!({ "content": Value::from_iter(tokens.iter().map(with_alternatives)), "refusal": null })
}

impl ReplyFormatter for ChatReply {
    fn format_response(&mut self, completions: Vec<Completion>) -> Value {
        let mut choices = Vec::new();
        for (index, completion) in completions.iter().enumerate() {
            let Completion { text, reasoning, tool_calls: calls, .. } = completion;
            let finish_reason = self.envelope.finish_choice(index, completion);
            let content = Some(text).filter(|text| !text.is_empty() || calls.is_empty());
            let mut message = json!({ "role": "assistant", "content": content, "refusal": null });
            if !reasoning.is_empty() {
                message["reasoning_content"] = reasoning.as_str().into();
            }
            if !calls.is_empty() {
                message["tool_calls"] =
                    calls.iter().map(|it| tool_call_json(&it.name, &it.arguments)).collect();
            }

            let logprobs = self.wants_logprobs.then(|| logprobs_json(&completion.logprobs));
            choices.push(
                json!({ "index": index, "message": message, "logprobs": logprobs, "finish_reason": finish_reason }),
            );
        }

        self.envelope.with_usage("chat.completion", choices)
    }

    fn format_event(&mut self, stream_event: StreamEvent) -> Vec<Value> {
        let (index, deltas, tokens, finish_reason) = match &stream_event {
            StreamEvent::Chunk { index, part } => {
                (*index, self.choices[*index].deltas(part), &part.logprobs[..], None)
            }
            StreamEvent::Finished { index, completion } => {
                (*index, Vec::new(), &[][..], Some(self.envelope.finish_choice(*index, completion)))
            }
            StreamEvent::Failed(rejection) => return error_events(rejection),
        };

        let choice = &mut self.choices[index];
        // OpenAI's client counts the log-probabilities of the first chunk twice, so start with an
        // empty chunk that has none.
        let opening_delta = (!tokens.is_empty() && !choice.has_started).then(|| json!({}));
        let empty_delta = deltas.is_empty().then(|| json!({}));
        let to_chunk = |delta| json!({ "index": index, "delta": choice.with_role(delta), "logprobs": null, "finish_reason": null });
        let mut chunks: Vec<Value> =
            opening_delta.into_iter().chain(deltas).chain(empty_delta).map(to_chunk).collect();

        if let Some(last) = chunks.last_mut() {
            last["logprobs"] = (!tokens.is_empty()).then(|| logprobs_json(tokens)).into();
            last["finish_reason"] = finish_reason.into();
        }
        self.envelope.stream_chunks("chat.completion.chunk", chunks)
    }

    fn headers(&self) -> HeaderMap {
        let tool_indices: Vec<String> = self.unchecked_tools.iter().map(usize::to_string).collect();
        let mut omitted_parts =
            Vec::from_iter(self.omitted_parts.iter().take(MAX_OMITTED_PARTS).cloned());
        let overflow_count = self.omitted_parts.len() - omitted_parts.len();
        omitted_parts.extend((overflow_count > 0).then(|| format!("and {overflow_count} more")));

        let header = |(name, list): (HeaderName, Vec<String>)| {
            Some((name, HeaderValue::try_from(list.join(",")).ok().filter(|it| !it.is_empty())?))
        };
        [(UNCHECKED_TOOLS_HEADER, tool_indices), (OMITTED_PARTS_HEADER, omitted_parts)]
            .into_iter()
            .filter_map(header)
            .collect()
    }
}
