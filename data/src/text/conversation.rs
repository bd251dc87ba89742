//! Conversations in JSON, as requests and training data have them. What a chat template could not
//! pass on to the model is an error.

use serde::Serialize;
use serde_json::{Map, Value};

/// A message of a conversation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Message {
    /// `system`, `user` or `assistant`, or what else the model's chat template knows.
    pub role: String,
    /// What was said.
    pub content: String,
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

/// Reads a list of messages in OpenAI's form, or in ShareGPT's. `key` is its name in errors.
///
/// # Errors
/// Names the message and what is wrong with it.
pub fn read_messages(key: &str, list: Value) -> Result<Vec<Message>, String> {
    let Value::Array(list) = list else {
        return Err(format!("`{key}` must be a list of objects with `role` and `content`"));
    };
    let read = |(at, value)| message(value).map_err(|error| format!("`{key}[{at}]` {error}"));
    list.into_iter().enumerate().map(read).collect()
}

fn message(value: Value) -> Result<Message, String> {
    let Value::Object(mut keys) = value else {
        return Err("must be an object with `role` and `content`".into());
    };
    let is_share_gpt = keys.contains_key("from") && !keys.contains_key("role");
    let names = if is_share_gpt { ["from", "value"] } else { ["role", "content"] };
    let [role, content] = names.map(|name| keys.remove(name));
    // In training data, it says that the message is to be learnt, as all are.
    keys.retain(|key, value| key != "weight" || value.as_f64() != Some(1.0));
    refuse_rest(&keys)?;
    let role = match role.as_ref().and_then(Value::as_str) {
        None | Some("") => return Err("has no `role`".into()),
        Some("human") if is_share_gpt => "user",
        Some("gpt") if is_share_gpt => "assistant",
        Some(role) => role,
    };
    let content = match content {
        Some(Value::String(text)) => text,
        Some(Value::Array(parts)) => parts.into_iter().map(part).collect::<Result<_, _>>()?,
        _ => return Err("has no `content`, expected a text or a list of parts".into()),
    };
    Ok(Message { role: role.into(), content })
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
        Some((key, _)) => Err(format!(
            "has `{key}`, which is not supported: the model reads only a role and a text"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_message_is_read_whole_or_refused() {
        let text = |text: &str| json!({"type": "text", "text": text});
        for message in [
            json!({"role": "user", "content": "ab"}),
            json!({"role": "user", "content": [text("a"), text("b")], "name": null}),
            json!({"role": "user", "content": "ab", "tool_calls": [], "weight": 1}),
            json!({"from": "human", "value": "ab"}),
        ] {
            let expected = Message { role: "user".into(), content: "ab".into() };
            assert_eq!(read_messages("messages", json!([message])), Ok(vec![expected]));
        }
        let picture = json!({"type": "image_url", "image_url": {"url": "a"}, "text": "b"});
        for (message, expected) in [
            (json!("ab"), "must be an object"),
            (json!({"content": "ab"}), "has no `role`"),
            (json!({"role": "user", "content": null}), "has no `content`"),
            (json!({"role": "user", "content": "ab", "name": "Ann"}), "has `name`"),
            (json!({"role": "assistant", "tool_calls": [{}]}), "has `tool_calls`"),
            (json!({"role": "assistant", "content": "ab", "weight": 0}), "has `weight`"),
            (json!({"role": "user", "content": [text("a"), picture]}), "type \"image_url\""),
            (json!({"role": "user", "content": [{"text": "a", "file": "b"}]}), "has `file`"),
        ] {
            let error = read_messages("messages", json!([message])).expect_err(expected);
            assert!(error.starts_with("`messages[0]` ") && error.contains(expected), "{error}");
        }
    }
}
