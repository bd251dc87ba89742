//! The functions that a language model may call, and its calls of them, in OpenAI's form. Schemas
//! and arguments stay text, because the order of their keys matters to the model.

mod error;

use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

pub use self::error::ToolsError;
use crate::text::conversation::is_blank;

/// Most tools of one conversation, as at OpenAI.
const TOOLS_MAX: usize = 128;
/// Longest name of a tool.
const NAME_BYTES_MAX: usize = 128;

/// A function that the model may call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tool {
    /// Needs no escapes in JSON.
    pub name: String,
    /// The JSON Schema of its arguments; empty if it takes none.
    pub parameters: String,
    /// Whether its caller relies on arguments that fit the schema.
    pub is_strict: bool,
    /// The whole definition in JSON.
    pub function: String,
}

/// A call in a message of the assistant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToolCall {
    /// The message with the result repeats it. Training data often have none.
    pub id: String,
    /// The tool's name.
    pub name: String,
    /// An object in JSON.
    pub arguments: String,
}

/// A tool or a call. Training data often have the function without this wrapper.
#[derive(Deserialize)]
struct Wrapper<'a> {
    id: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    #[serde(borrow)]
    function: Option<&'a RawValue>,
}

#[derive(Deserialize)]
struct Function<'a> {
    name: String,
    strict: Option<bool>,
    #[serde(borrow)]
    parameters: Option<&'a RawValue>,
    #[serde(borrow)]
    arguments: Option<&'a RawValue>,
    /// Anthropic's name of `parameters`.
    #[serde(borrow)]
    input_schema: Option<&'a RawValue>,
    /// LangChain's and Anthropic's names of `arguments`.
    #[serde(borrow, alias = "input")]
    args: Option<&'a RawValue>,
}

/// What serde_json says, without the place in a text that is only a part of what the user sent.
pub fn json_mistake(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(text.as_str(), |(mistake, _)| mistake).to_owned()
}

/// The content of a JSON text if that is a string, and else the text itself.
fn unquoted(json: &str) -> String {
    serde_json::from_str(json).unwrap_or_else(|_| json.to_owned())
}

/// The id, the function and its text.
fn function(json: &str) -> Result<(String, Function<'_>, &str), String> {
    let expected = "expected `{\"type\": \"function\", \"function\": {\"name\": …}}`";
    let wrong = |error| format!("cannot be read ({}), {expected}", json_mistake(&error));
    let Wrapper { id, kind, function } = serde_json::from_str(json).map_err(wrong)?;
    if let Some(kind) = kind.filter(|kind| kind != "function") {
        return Err(format!("has the type `{kind:.80}`, {expected}"));
    }
    let text = function.map_or(json, RawValue::get);
    let function: Function<'_> = serde_json::from_str(text).map_err(wrong)?;
    let name = &function.name;
    let is_plain = |letter: char| !letter.is_control() && !"\"\\".contains(letter);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_plain) {
        return Err(format!(
            "has the name `{name:.80}`, expected 1 to {NAME_BYTES_MAX} bytes without quotes, \
             backslashes and line breaks"
        ));
    }
    Ok((id.unwrap_or_default(), function, text))
}

/// The elements of a list that may be missing or empty.
fn elements(json: &str) -> Option<Vec<&RawValue>> {
    let is_empty = || json.is_empty() || serde_json::from_str(json).is_ok_and(|it| is_blank(&it));
    serde_json::from_str(json).ok().or_else(|| is_empty().then(Vec::new))
}

/// Reads a list of tools from JSON, also from inside a string, as data sets have it. `key` is its
/// name in errors.
///
/// # Errors
/// Names the tool and what is wrong with it.
pub fn read_tools(key: &str, json: &str) -> Result<Vec<Tool>, ToolsError> {
    let json = unquoted(json);
    let list = elements(&json).ok_or_else(|| ToolsError::NotAList { key: key.to_owned() })?;
    if list.len() > TOOLS_MAX {
        return Err(ToolsError::TooMany { key: key.to_owned(), count: list.len() });
    }
    let mut tools: Vec<Tool> = Vec::new();
    for (at, element) in list.into_iter().enumerate() {
        let tool = tool(element.get()).map_err(|error| ToolsError::InvalidTool {
            key: key.to_owned(),
            index: at,
            problem: error,
        })?;
        if tools.iter().any(|other| other.name == tool.name) {
            return Err(ToolsError::DuplicateName {
                key: key.to_owned(),
                index: at,
                name: tool.name,
            });
        }
        tools.push(tool);
    }
    Ok(tools)
}

fn tool(json: &str) -> Result<Tool, String> {
    let (_, function, text) = function(json)?;
    let parameters = function.parameters.or(function.input_schema).map_or("{}", RawValue::get);
    let keys: Map<String, Value> = serde_json::from_str(parameters).map_err(|error| {
        format!("has `parameters` that are no schema: {}", json_mistake(&error))
    })?;
    let parameters = match keys.get("type") {
        None if keys.is_empty() => String::new(),
        None => parameters.replacen('{', "{\"type\": \"object\", ", 1),
        Some(kind) if kind == "object" => parameters.to_owned(),
        Some(kind) => {
            return Err(format!("has `parameters` of the type {kind}, expected \"object\""));
        }
    };
    let is_strict = function.strict == Some(true);
    Ok(Tool { name: function.name, parameters, is_strict, function: text.into() })
}

/// Reads the `tool_calls` of a message.
pub(crate) fn read_calls(json: &str) -> Result<Vec<ToolCall>, String> {
    let list = elements(json).ok_or("has `tool_calls` that are not a list")?;
    let read = |(at, element): (usize, &RawValue)| {
        call(element.get()).map_err(|error| format!("has `tool_calls[{at}]`, which {error}"))
    };
    list.into_iter().enumerate().map(read).collect()
}

fn call(json: &str) -> Result<ToolCall, String> {
    let (id, function, text) = function(json)?;
    let arguments = function.arguments.or(function.parameters).or(function.args);
    if arguments.is_none() {
        // They may stand beside the function, or have yet another name.
        let keys = [text, json].map(serde_json::from_str::<Map<String, Value>>);
        let has_some = |(key, value): &(String, Value)| {
            key != "function" && (key == "arguments" || value.is_object()) && !is_blank(value)
        };
        if let Some((key, _)) = keys.into_iter().flatten().flatten().find(has_some) {
            return Err(format!("has `{key:.80}`, expected `arguments` beside the `name`"));
        }
    }
    let arguments = arguments.map(|it| unquoted(it.get()));
    let arguments = arguments.filter(|text| !text.trim().is_empty()).unwrap_or_else(|| "{}".into());
    match serde_json::from_str::<Map<String, Value>>(&arguments) {
        Ok(_) => Ok(ToolCall { id, name: function.name, arguments }),
        Err(error) => {
            Err(format!("has `arguments` that are no object in JSON: {}", json_mistake(&error)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tools_and_calls_keep_the_order_of_their_keys() {
        let function = r#"{"name": "f", "parameters": {"properties": {"b": {}, "a": {}}}}"#;
        let wrapped = format!(r#"[{{"type": "function", "function": {function}}}]"#);
        for json in [format!("[{function}]"), Value::from(wrapped.as_str()).to_string(), wrapped] {
            let tool = read_tools("tools", &json).expect(&json).remove(0);
            assert_eq!(tool.parameters, r#"{"type": "object", "properties": {"b": {}, "a": {}}}"#);
            assert_eq!(tool.function, function);
        }
        for arguments in [r#"{"b":1,"a":2}"#, r#""{\"b\":1,\"a\":2}""#] {
            let json = format!(r#"[{{"function": {{"name": "f", "arguments": {arguments}}}}}]"#);
            assert_eq!(read_calls(&json).expect(&json)[0].arguments, r#"{"b":1,"a":2}"#);
        }
        for key in ["args", "input", "parameters"] {
            let json = format!(r#"[{{"name": "f", "{key}": {{"a":1}}}}]"#);
            assert_eq!(read_calls(&json).expect(&json)[0].arguments, r#"{"a":1}"#);
        }
        for json in [
            r#"[{"name": "f", "kwargs": {"a": 1}}]"#,
            r#"[{"function": {"name": "f"}, "arguments": "{\"a\": 1}"}]"#,
        ] {
            assert!(read_calls(json).expect_err(json).contains("expected `arguments`"));
        }
        for (json, expected) in [
            (r#"{"name": "f"}"#, "`tools` must be a list"),
            (r#"[{"type": "web_search"}]"#, "`tools[0]` has the type `web_search`"),
            (r#"[{"name": "a\"b"}]"#, "has the name `a\"b`"),
            (r#"[{"name": "f"}, {"name": "f"}]"#, "`tools[1]` has the name of an earlier tool"),
            (r#"[{"name": "f", "parameters": {"type": "string"}}]"#, "expected \"object\""),
        ] {
            let error = read_tools("tools", json).expect_err(json).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
