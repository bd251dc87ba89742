//! Conversations in JSON, as requests and training data have them. What a chat template could not
//! pass on to the model is an error.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::value::RawValue;
use serde_json::{Map, Value, json};

use crate::text::tools::{Tool, ToolCall, read_calls};

/// What a chat template is given.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conversation {
    /// What was said so far.
    pub messages: Vec<Message>,
    /// What the assistant may call.
    pub tools: Vec<Tool>,
    /// Further variables of the template, such as `enable_thinking`, each in JSON.
    pub variables: BTreeMap<String, String>,
}

impl From<Vec<Message>> for Conversation {
    fn from(messages: Vec<Message>) -> Self {
        Self { messages, ..Self::default() }
    }
}

impl Conversation {
    /// Bytes of text.
    pub fn bytes(&self) -> usize {
        let calls = self.messages.iter().flat_map(|message| &message.tool_calls);
        let said = self.messages.iter().flat_map(|it| [&it.role, &it.content, &it.reasoning]);
        said.chain(calls.flat_map(|call| [&call.id, &call.name, &call.arguments]))
            .chain(self.messages.iter().flat_map(|it| it.tool_call_id.iter().chain(&it.name)))
            .chain(self.tools.iter().map(|tool| &tool.function))
            .chain(self.variables.values())
            .map(String::len)
            .sum()
    }

    /// Whether it offers or calls tools.
    pub fn uses_tools(&self) -> bool {
        !self.tools.is_empty() || self.messages.iter().any(|it| !it.tool_calls.is_empty())
    }
}

/// A message of a conversation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// `system`, `user`, `assistant` or `tool`, or what else the model's chat template knows.
    pub role: String,
    /// What was said.
    pub content: String,
    /// What the assistant has thought before.
    pub reasoning: String,
    /// What the assistant calls.
    pub tool_calls: Vec<ToolCall>,
    /// The call whose result this is.
    pub tool_call_id: Option<String>,
    /// The tool whose result this is, or who speaks.
    pub name: Option<String>,
}

impl Message {
    /// A message of only a text.
    pub fn new(role: &str, content: impl Into<String>) -> Self {
        Self { role: role.into(), content: content.into(), ..Self::default() }
    }
}

/// In OpenAI's form, which [`read_messages`] reads.
impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let call = |ToolCall { id, name, arguments }: &ToolCall| json!({ "id": id, "type": "function", "function": { "name": name, "arguments": arguments } });
        let more = [
            ("reasoning_content", json!(self.reasoning)),
            ("tool_calls", self.tool_calls.iter().map(call).collect()),
            ("tool_call_id", json!(self.tool_call_id)),
            ("name", json!(self.name)),
        ];
        let always = [("role", json!(self.role)), ("content", json!(self.content))];
        serializer
            .collect_map(always.into_iter().chain(more.into_iter().filter(|it| !is_blank(&it.1))))
    }
}

/// Whether a value is `null`, or a text, list or object with nothing in it.
pub fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(object) => object.is_empty(),
        Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Reads a list of messages in OpenAI's form, or in ShareGPT's, from JSON. `key` is its name in
/// errors.
///
/// # Errors
/// Names the message and what is wrong with it.
pub fn read_messages(key: &str, json: &str) -> Result<Vec<Message>, MessagesError> {
    let Ok(list) = serde_json::from_str::<Vec<&RawValue>>(json) else {
        return Err(MessagesError::NotAList { key: key.to_owned() });
    };
    let read = |(at, element): (usize, &RawValue)| {
        message(element.get()).map_err(|error| MessagesError::InvalidMessage {
            key: key.to_owned(),
            index: at,
            problem: error,
        })
    };
    list.into_iter().enumerate().map(read).collect()
}

/// The calls of a message as they were written.
#[derive(Deserialize)]
struct Calls<'a> {
    #[serde(borrow)]
    tool_calls: &'a RawValue,
}

fn message(json: &str) -> Result<Message, String> {
    let Ok(mut keys) = serde_json::from_str::<Map<String, Value>>(json) else {
        return Err("must be an object with `role` and `content`".into());
    };
    let is_share_gpt = keys.contains_key("from") && !keys.contains_key("role");
    let names = if is_share_gpt { ["from", "value"] } else { ["role", "content"] };
    let [role, content] = names.map(|name| keys.remove(name));
    let role = match role.as_ref().and_then(Value::as_str) {
        None | Some("") => return Err("has no `role`".into()),
        Some("human") if is_share_gpt => "user",
        Some("gpt") if is_share_gpt => "assistant",
        Some(role) => role,
    };
    let mut message = Message::new(role, "");
    // Agents sign their messages, whatever their role.
    message.name = take_text(&mut keys, "name")?;
    if !["assistant", "tool"].contains(&role) {
        message.name.take_if(|name| name.is_empty());
    }
    if role == "tool" {
        message.tool_call_id = take_text(&mut keys, "tool_call_id")?;
    } else if role == "assistant" {
        message.reasoning = take_text(&mut keys, "reasoning_content")?.unwrap_or_default();
        if keys.remove("tool_calls").is_some() {
            let calls: Calls<'_> =
                serde_json::from_str(json).map_err(|_| "has `tool_calls` twice")?;
            message.tool_calls = read_calls(calls.tool_calls.get())?;
        }
        // OpenAI's client adds this copy of the content to an answer.
        keys.remove("parsed");
    }
    // In training data, it says that the message is to be learnt, as all are.
    keys.retain(|key, value| key != "weight" || value.as_f64() != Some(1.0));
    refuse_rest(&keys)?;
    message.content = match content {
        Some(Value::String(text)) => text,
        Some(Value::Array(parts)) => parts.into_iter().map(part).collect::<Result<_, _>>()?,
        None | Some(Value::Null) if !message.tool_calls.is_empty() => String::new(),
        Some(other) if !other.is_null() => {
            return Err(
                "has a `content` that is not a text or a list of parts: write JSON as a text"
                    .into(),
            );
        }
        _ => return Err("has no `content`, expected a text or a list of parts".into()),
    };
    Ok(message)
}

fn take_text(keys: &mut Map<String, Value>, key: &str) -> Result<Option<String>, String> {
    match keys.remove(key) {
        Some(Value::String(text)) => Ok(Some(text)),
        Some(other) if !is_blank(&other) => Err(format!("has a `{key}` that is not a text")),
        _ => Ok(None),
    }
}

fn part(value: Value) -> Result<String, String> {
    let expected = "expected `{\"type\": \"text\", \"text\": …}`";
    let Value::Object(mut keys) = value else {
        return Err(format!("has a part that is not an object, {expected}"));
    };
    if let Some(kind) = keys.remove("type").filter(|kind| kind != "text") {
        return Err(format!("has a part of the type {kind}, but the model reads only text"));
    }
    let Some(Value::String(text)) = keys.remove("text") else {
        return Err(format!("has a part without text, {expected}"));
    };
    // A hint for other servers, which changes no answer.
    keys.remove("cache_control");
    refuse_rest(&keys).map(|()| text)
}

fn refuse_rest(keys: &Map<String, Value>) -> Result<(), String> {
    match keys.iter().find(|(_, value)| !is_blank(value)) {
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

    fn read(message: &Value) -> Result<Vec<Message>, String> {
        read_messages("messages", &format!("[{message}]")).map_err(String::from)
    }

    #[test]
    fn calls_and_results_are_written_as_they_are_read() {
        let call =
            json!({"id": "1", "type": "function", "function": {"name": "f", "arguments": "{}"}});
        for message in [
            json!({"role": "assistant", "content": "", "tool_calls": [call], "reasoning_content": "a"}),
            json!({"role": "assistant", "content": "a", "name": "agent"}),
            json!({"role": "user", "content": "a", "name": "Ann"}),
            json!({"role": "tool", "content": "b", "tool_call_id": "1", "name": "f"}),
        ] {
            assert_eq!(json!(read(&message).expect("a message")), json!([message]));
        }
    }

    #[test]
    fn a_message_is_read_whole_or_refused() {
        let text = |text: &str| json!({"type": "text", "text": text});
        for message in [
            json!({"role": "user", "content": "ab"}),
            json!({"role": "user", "content": [text("a"), text("b")], "name": null}),
            json!({"role": "user", "content": "ab", "tool_calls": [], "weight": 1}),
            json!({"from": "human", "value": "ab"}),
        ] {
            assert_eq!(read(&message), Ok(vec![Message::new("user", "ab")]));
        }
        let picture = json!({"type": "image_url", "image_url": {"url": "a"}, "text": "b"});
        for (message, expected) in [
            (json!("ab"), "must be an object"),
            (json!({"content": "ab"}), "has no `role`"),
            (json!({"role": "user", "content": null}), "has no `content`"),
            (json!({"role": "tool", "content": {"a": 1}}), "write JSON as a text"),
            (json!({"role": "user", "content": "ab", "name": 1}), "has a `name` that"),
            (json!({"role": "assistant", "tool_calls": [{}]}), "has `tool_calls[0]`"),
            (json!({"role": "user", "content": "", "tool_calls": [{}]}), "has `tool_calls`"),
            (json!({"role": "assistant", "tool_calls": [{"name": "f", "arguments": "{"}]}), "JSON"),
            (json!({"role": "assistant", "content": "ab", "weight": 0}), "has `weight`"),
            (json!({"role": "user", "content": [text("a"), picture]}), "type \"image_url\""),
            (json!({"role": "user", "content": [{"text": "a", "file": "b"}]}), "has `file`"),
        ] {
            let error = read(&message).expect_err(expected);
            assert!(error.starts_with("`messages[0]` ") && error.contains(expected), "{error}");
        }
    }
}
