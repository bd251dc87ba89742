//! Parses the JSON conversations in requests and training data. Anything that a chat template could
//! not pass to the model is rejected.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use crate::text::tools::{Tool, ToolCall, read_tool_calls};

/// The input to a chat template.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conversation {
    /// The messages so far, in order.
    pub messages: Vec<Message>,
    /// The tools that the assistant may call.
    pub tools: Vec<Tool>,
    /// Extra template variables, such as `enable_thinking`, with JSON-encoded values.
    pub variables: BTreeMap<String, String>,
}

impl From<Vec<Message>> for Conversation {
    fn from(messages: Vec<Message>) -> Self {
        Self { messages, ..Self::default() }
    }
}

impl Conversation {
    /// Returns the total size of all strings in the conversation.
    pub fn text_bytes(&self) -> usize {
        let calls = self.messages.iter().flat_map(|message| &message.tool_calls);
        let message_texts =
            self.messages.iter().flat_map(|it| [&it.role, &it.content, &it.reasoning]);
        message_texts
            .chain(calls.flat_map(|call| [&call.id, &call.name, &call.arguments]))
            .chain(self.messages.iter().flat_map(|it| it.tool_call_id.iter().chain(&it.name)))
            .chain(self.tools.iter().map(|tool| &tool.function))
            .chain(self.variables.values())
            .map(String::len)
            .sum()
    }

    /// Returns whether the conversation defines or calls any tools.
    pub fn uses_tools(&self) -> bool {
        !self.tools.is_empty() || self.messages.iter().any(|it| !it.tool_calls.is_empty())
    }
}

/// A message of a conversation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// `system`, `user`, `assistant`, `tool`, or any other role that the chat template supports.
    pub role: String,
    /// The message text.
    pub content: String,
    /// The assistant's reasoning, which precedes the content.
    pub reasoning: String,
    /// The tool calls that the assistant makes.
    pub tool_calls: Vec<ToolCall>,
    /// For a tool result, the ID of the corresponding call.
    pub tool_call_id: Option<String>,
    /// The name of the speaker, or of the tool that produced this result.
    pub name: Option<String>,
}

impl Message {
    /// Creates a text-only message.
    pub fn new(role: &str, content: impl Into<String>) -> Self {
        Self { role: role.into(), content: content.into(), ..Self::default() }
    }
}

/// Serializes in OpenAI's format, which [`read_messages`] parses.
impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let call_to_json = |ToolCall { id, name, arguments }: &ToolCall| json!({ "id": id, "type": "function", "function": { "name": name, "arguments": arguments } });
        let optional_fields = [
            ("reasoning_content", json!(self.reasoning)),
            ("tool_calls", self.tool_calls.iter().map(call_to_json).collect()),
            ("tool_call_id", json!(self.tool_call_id)),
            ("name", json!(self.name)),
        ];

        let required_fields = [("role", json!(self.role)), ("content", json!(self.content))];
        serializer.collect_map(
            required_fields
                .into_iter()
                .chain(optional_fields.into_iter().filter(|it| !is_blank(&it.1))),
        )
    }
}

/// Returns whether `value` is `null`, or an empty string, array or object.
pub fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(object) => object.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Parses a JSON list of messages in OpenAI's or ShareGPT's format. `key` names the list in errors.
///
/// # Errors
/// The error identifies the invalid message and the reason.
pub fn read_messages(key: &str, json: &str) -> Result<Vec<Message>, MessagesError> {
    let Ok(list) = serde_json::from_str::<Vec<&RawValue>>(json) else {
        return Err(MessagesError::NotAList { key: key.to_owned() });
    };

    let parse_element = |(index, element): (usize, &RawValue)| {
        parse_message(element.get()).map_err(|error| MessagesError::InvalidMessage {
            key: key.to_owned(),
            index,
            problem: error,
        })
    };
    list.into_iter().enumerate().map(parse_element).collect()
}

/// A message's tool calls as unparsed JSON.
#[derive(Deserialize)]
struct RawToolCalls<'a> {
    #[serde(borrow)]
    tool_calls: &'a RawValue,
}

fn parse_message(json: &str) -> Result<Message, String> {
    let Ok(mut fields) = serde_json::from_str::<Map<String, Value>>(json) else {
        return Err("must be an object with `role` and `content`".into());
    };

    let is_share_gpt = fields.contains_key("from") && !fields.contains_key("role");
    let names = if is_share_gpt { ["from", "value"] } else { ["role", "content"] };
    let [role, content] = names.map(|name| fields.remove(name));
    let role = match role.as_ref().and_then(Value::as_str) {
        None | Some("") => return Err("has no `role`".into()),
        Some("human") if is_share_gpt => "user",
        Some("gpt") if is_share_gpt => "assistant",
        Some(role) => role,
    };

    let mut message = Message::new(role, "");
    // Agent frameworks set `name` on messages of any role.
    message.name = take_string(&mut fields, "name")?;
    if !["assistant", "tool"].contains(&role) {
        message.name.take_if(|name| name.is_empty());
    }

    if role == "tool" {
        message.tool_call_id = take_string(&mut fields, "tool_call_id")?;
    } else if role == "assistant" {
        message.reasoning = take_string(&mut fields, "reasoning_content")?.unwrap_or_default();
        if fields.remove("tool_calls").is_some() {
            let calls: RawToolCalls<'_> =
                serde_json::from_str(json).map_err(|_| "has `tool_calls` twice")?;
            message.tool_calls = read_tool_calls(calls.tool_calls.get())?;
        }
        // OpenAI's client adds this copy of the content to a response.
        fields.remove("parsed");
    }

    // In training data, `"weight": 1` means "train on this message", which is the default.
    fields.retain(|key, value| key != "weight" || value.as_f64() != Some(1.0));
    reject_remaining_fields(&fields)?;

    message.content = match content {
        Some(Value::String(text)) => text,
        Some(Value::Array(parts)) => {
            parts.into_iter().map(parse_content_part).collect::<Result<_, _>>()?
        }
        None | Some(Value::Null) if !message.tool_calls.is_empty() => String::new(),
        Some(other) if !other.is_null() => {
            return Err(
                "has a `content` that is not a string or a list of parts: encode JSON as a string"
                    .into(),
            );
        }
        _ => return Err("has no `content`, expected a string or a list of parts".into()),
    };
    Ok(message)
}

fn take_string(fields: &mut Map<String, Value>, key: &str) -> Result<Option<String>, String> {
    match fields.remove(key) {
        Some(Value::String(text)) => Ok(Some(text)),
        Some(other) if !is_blank(&other) => Err(format!("has a `{key}` that is not a string")),
        _ => Ok(None),
    }
}

fn parse_content_part(value: Value) -> Result<String, String> {
    let expected = "expected `{\"type\": \"text\", \"text\": …}`";
    let Value::Object(mut fields) = value else {
        return Err(format!("has a part that is not an object, {expected}"));
    };
    if let Some(kind) = fields.remove("type").filter(|kind| kind != "text") {
        return Err(format!("has a part of the type {kind}, but the model reads only text"));
    }
    let Some(Value::String(text)) = fields.remove("text") else {
        return Err(format!("has a part without text, {expected}"));
    };

    // `cache_control` is a prompt caching hint for other servers, and does not affect the response.
    fields.remove("cache_control");
    reject_remaining_fields(&fields).map(|()| text)
}

fn reject_remaining_fields(fields: &Map<String, Value>) -> Result<(), String> {
    match fields.iter().find(|(_, value)| !is_blank(value)) {
        Some((key, _)) => {
            Err(format!("has `{key}`, which is not supported there: it would not reach the model"))
        }
        None => Ok(()),
    }
}

/// A list of chat messages cannot be read.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum MessagesError {
    /// The value is not a JSON list.
    #[error("`{key}` must be a list of objects with `role` and `content`")]
    NotAList {
        /// The JSON key of the list.
        key: String,
    },
    /// An element is not a valid message.
    #[error("`{key}[{index}]` {problem}")]
    InvalidMessage {
        /// The JSON key of the list.
        key: String,
        /// The element's position.
        index: usize,
        /// A description of the mistake.
        problem: String,
    },
}

api_job::error_into_message!(MessagesError);

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_one(message: &Value) -> Result<Vec<Message>, String> {
        read_messages("messages", &format!("[{message}]")).map_err(String::from)
    }

    #[test]
    fn tool_calls_and_results_round_trip() {
        let call =
            json!({"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}});
        for message in [
            json!({"role": "assistant", "content": "", "tool_calls": [call], "reasoning_content": "a"}),
            json!({"role": "assistant", "content": "a", "name": "agent"}),
            json!({"role": "user", "content": "a", "name": "Ann"}),
            json!({"role": "tool", "content": "b", "tool_call_id": "1", "name": "f"}),
        ] {
            assert_eq!(json!(parse_one(&message).expect("a message")), json!([message]));
        }
    }

    #[test]
    fn message_is_fully_parsed_or_rejected() {
        let text = |text: &str| json!({"type": "text", "text": text});
        for message in [
            json!({"role": "user", "content": "ab"}),
            json!({"role": "user", "content": [text("a"), text("b")], "name": null}),
            json!({"role": "user", "content": "ab", "tool_calls": [], "weight": 1}),
            json!({"from": "human", "value": "ab"}),
        ] {
            assert_eq!(parse_one(&message), Ok(vec![Message::new("user", "ab")]));
        }

        let image_part = json!({"type": "image_url", "image_url": {"url": "a"}, "text": "b"});
        for (message, expected) in [
            (json!("ab"), "must be an object"),
            (json!({"content": "ab"}), "has no `role`"),
            (json!({"role": "user", "content": null}), "has no `content`"),
            (json!({"role": "tool", "content": {"a": 1}}), "encode JSON as a string"),
            (json!({"role": "user", "content": "ab", "name": 1}), "has a `name` that"),
            (json!({"role": "assistant", "tool_calls": [{}]}), "has `tool_calls[0]`"),
            (json!({"role": "user", "content": "", "tool_calls": [{}]}), "has `tool_calls`"),
            (json!({"role": "assistant", "tool_calls": [{"name": "f", "arguments": "{"}]}), "JSON"),
            (json!({"role": "assistant", "content": "ab", "weight": 0}), "has `weight`"),
            (json!({"role": "user", "content": [text("a"), image_part]}), "type \"image_url\""),
            (json!({"role": "user", "content": [{"text": "a", "file": "b"}]}), "has `file`"),
        ] {
            let error = parse_one(&message).expect_err(expected);
            assert!(error.starts_with("`messages[0]` ") && error.contains(expected), "{error}");
        }
    }
}
