//! Parses tool definitions and tool calls in OpenAI's format. Schemas and arguments are stored as
//! JSON strings, because their key order matters to the model.

mod error;

use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

pub use self::error::ToolsError;
use crate::text::conversation::is_blank;

/// The limit per conversation, the same as OpenAI's.
const MAX_TOOLS: usize = 128;
const MAX_NAME_BYTES: usize = 128;

/// A function that the model may call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tool {
    /// The tool's name, which never needs escaping in JSON.
    pub name: String,
    /// The JSON Schema for the arguments. Empty if the tool takes none.
    pub parameters: String,
    /// Whether the client requires the arguments to match the schema.
    pub is_strict: bool,
    /// The whole definition in JSON.
    pub function: String,
}

/// A tool call in an assistant message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ToolCall {
    /// The ID that the result message refers to. Often empty in training data.
    pub id: String,
    /// The tool's name.
    pub name: String,
    /// The arguments, as a JSON-encoded object.
    pub arguments: String,
}

/// The outer object of a tool definition or call. Training data often omits it and gives the
/// function directly.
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
    /// Anthropic's name for `parameters`.
    #[serde(borrow)]
    input_schema: Option<&'a RawValue>,
    /// LangChain's and Anthropic's names for `arguments`.
    #[serde(borrow, alias = "input")]
    args: Option<&'a RawValue>,
}

/// Returns serde_json's message without the line and column, which refer to only a fragment of the
/// user's input.
pub fn json_error_message(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(text.as_str(), |(message, _)| message).to_owned()
}

/// Decodes `json` if it is a JSON string, and otherwise returns it unchanged.
fn unwrap_json_string(json: &str) -> String {
    serde_json::from_str(json).unwrap_or_else(|_| json.to_owned())
}

/// Returns the call ID, the parsed function and the function's raw JSON.
fn parse_function(json: &str) -> Result<(String, Function<'_>, &str), String> {
    let expected = "expected `{\"type\": \"function\", \"function\": {\"name\": …}}`";
    let parse_error =
        |error| format!("cannot be read ({}), {expected}", json_error_message(&error));
    let Wrapper { id, kind, function } = serde_json::from_str(json).map_err(parse_error)?;
    if let Some(kind) = kind.filter(|kind| kind != "function") {
        return Err(format!("has the type `{kind:.80}`, {expected}"));
    }

    let text = function.map_or(json, RawValue::get);
    let function: Function<'_> = serde_json::from_str(text).map_err(parse_error)?;
    let name = &function.name;
    let needs_no_escape = |character: char| !character.is_control() && !"\"\\".contains(character);
    if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.chars().all(needs_no_escape) {
        return Err(format!(
            "has the name `{name:.80}`, expected 1 to {MAX_NAME_BYTES} bytes without quotes, \
             backslashes and line breaks"
        ));
    }

    Ok((id.unwrap_or_default(), function, text))
}

/// Returns a list's elements, treating a missing or blank value as an empty list.
fn parse_optional_list(json: &str) -> Option<Vec<&RawValue>> {
    let is_empty = || json.is_empty() || serde_json::from_str(json).is_ok_and(|it| is_blank(&it));
    serde_json::from_str(json).ok().or_else(|| is_empty().then(Vec::new))
}

/// Parses a JSON list of tools. The list may be encoded inside a string, as in some datasets. `key`
/// names the list in errors.
///
/// # Errors
/// The error identifies the invalid tool and the reason.
pub fn read_tools(key: &str, json: &str) -> Result<Vec<Tool>, ToolsError> {
    let json = unwrap_json_string(json);
    let list =
        parse_optional_list(&json).ok_or_else(|| ToolsError::NotAList { key: key.to_owned() })?;
    if list.len() > MAX_TOOLS {
        return Err(ToolsError::TooMany { key: key.to_owned(), count: list.len() });
    }

    let mut tools: Vec<Tool> = Vec::new();
    for (index, element) in list.into_iter().enumerate() {
        let tool = parse_tool(element.get()).map_err(|error| ToolsError::InvalidTool {
            key: key.to_owned(),
            index,
            problem: error,
        })?;
        if tools.iter().any(|other| other.name == tool.name) {
            return Err(ToolsError::DuplicateName { key: key.to_owned(), index, name: tool.name });
        }
        tools.push(tool);
    }
    Ok(tools)
}

fn parse_tool(json: &str) -> Result<Tool, String> {
    let (_, function, text) = parse_function(json)?;
    let parameters = function.parameters.or(function.input_schema).map_or("{}", RawValue::get);
    let schema: Map<String, Value> = serde_json::from_str(parameters).map_err(|error| {
        format!("has `parameters` that are not a valid schema: {}", json_error_message(&error))
    })?;

    let parameters = match schema.get("type") {
        None if schema.is_empty() => String::new(),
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
pub(crate) fn read_tool_calls(json: &str) -> Result<Vec<ToolCall>, String> {
    let list = parse_optional_list(json).ok_or("has `tool_calls` that are not a list")?;
    let parse_element = |(index, element): (usize, &RawValue)| {
        parse_call(element.get())
            .map_err(|error| format!("has `tool_calls[{index}]`, which {error}"))
    };
    list.into_iter().enumerate().map(parse_element).collect()
}

fn parse_call(json: &str) -> Result<ToolCall, String> {
    let (id, function, text) = parse_function(json)?;
    let arguments = function.arguments.or(function.parameters).or(function.args);
    if arguments.is_none() {
        // Reject arguments that are outside the function object or under an unknown key.
        let objects = [text, json].map(serde_json::from_str::<Map<String, Value>>);
        let looks_like_arguments = |(key, value): &(String, Value)| {
            key != "function" && (key == "arguments" || value.is_object()) && !is_blank(value)
        };
        if let Some((key, _)) = objects.into_iter().flatten().flatten().find(looks_like_arguments) {
            return Err(format!("has `{key:.80}`, expected `arguments` next to the `name`"));
        }
    }

    let arguments = arguments.map(|it| unwrap_json_string(it.get()));
    let arguments = arguments.filter(|text| !text.trim().is_empty()).unwrap_or_else(|| "{}".into());
    match serde_json::from_str::<Map<String, Value>>(&arguments) {
        Ok(_) => Ok(ToolCall { id, name: function.name, arguments }),
        Err(error) => Err(format!(
            "has `arguments` that are not a JSON object: {}",
            json_error_message(&error)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tools_and_calls_keep_the_order_of_their_keys() {
        let function = r#"{"name": "f", "parameters": {"properties": {"b": {}, "a": {}}}}"#;
        let wrapped_json = format!(r#"[{{"type": "function", "function": {function}}}]"#);
        for json in
            [format!("[{function}]"), Value::from(wrapped_json.as_str()).to_string(), wrapped_json]
        {
            let tool = read_tools("tools", &json).expect(&json).remove(0);
            assert_eq!(tool.parameters, r#"{"type": "object", "properties": {"b": {}, "a": {}}}"#);
            assert_eq!(tool.function, function);
        }

        for arguments in [r#"{"b":1,"a":2}"#, r#""{\"b\":1,\"a\":2}""#] {
            let json = format!(r#"[{{"function": {{"name": "f", "arguments": {arguments}}}}}]"#);
            assert_eq!(read_tool_calls(&json).expect(&json)[0].arguments, r#"{"b":1,"a":2}"#);
        }

        for key in ["args", "input", "parameters"] {
            let json = format!(r#"[{{"name": "f", "{key}": {{"a":1}}}}]"#);
            assert_eq!(read_tool_calls(&json).expect(&json)[0].arguments, r#"{"a":1}"#);
        }

        for json in [
            r#"[{"name": "f", "kwargs": {"a": 1}}]"#,
            r#"[{"function": {"name": "f"}, "arguments": "{\"a\": 1}"}]"#,
        ] {
            assert!(read_tool_calls(json).expect_err(json).contains("expected `arguments`"));
        }

        for (json, expected) in [
            (r#"{"name": "f"}"#, "`tools` must be a list"),
            (r#"[{"type": "web_search"}]"#, "`tools[0]` has the type `web_search`"),
            (r#"[{"name": "a\"b"}]"#, "has the name `a\"b`"),
            (
                r#"[{"name": "f"}, {"name": "f"}]"#,
                "`tools[1]` has the same name as an earlier tool",
            ),
            (r#"[{"name": "f", "parameters": {"type": "string"}}]"#, "expected \"object\""),
        ] {
            let error = read_tools("tools", json).expect_err(json).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
