//! Tool call formats, and a plain-text fallback for chat templates without tool support.

use data::{Conversation, Message};

use super::json::{parse, to_json};

/// The text around a model's calls. Each call is `{"name": NAME, KEY: ARGUMENTS}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ToolCallFormat {
    /// Marks a call anywhere in a response. If `None`, a call can appear only at the start.
    pub tag: Option<&'static str>,
    /// The text before the first call. If this text does not include `tag`, a response that starts
    /// with it counts as a call even without the tag.
    pub open: &'static str,
    /// The text between two calls. If `None`, constrained decoding allows only one call.
    pub separator: Option<&'static str>,
    /// Whether the template accepts several calls in one message.
    pub(crate) supports_multiple_calls: bool,
    /// The text after the last call.
    pub close: &'static str,
    /// The JSON key of a call's arguments.
    pub(super) arguments_key: &'static str,
}

impl ToolCallFormat {
    /// The Hermes and Qwen format, which is also the fallback for unrecognized templates.
    pub const HERMES: Self = Self {
        tag: Some("<tool_call>"),
        open: "<tool_call>\n",
        separator: Some("\n</tool_call>\n<tool_call>\n"),
        supports_multiple_calls: true,
        close: "\n</tool_call>",
        arguments_key: "arguments",
    };
    /// The Llama 3 format.
    pub const LLAMA: Self = Self {
        tag: None,
        open: "",
        separator: None,
        supports_multiple_calls: false,
        close: "",
        arguments_key: "parameters",
    };
    /// The Mistral format, which follows the special token `[TOOL_CALLS]`.
    pub const MISTRAL: Self = Self {
        tag: Some("[TOOL_CALLS]"),
        open: "[",
        separator: Some(", "),
        supports_multiple_calls: true,
        close: "]",
        arguments_key: "arguments",
    };
    /// The text of a call before the tool name.
    const NAME_PREFIX: &str = "{\"name\": \"";

    /// Returns the text of a call up to its arguments.
    pub fn call_prefix(self, name: &str) -> String {
        format!("{}{name}\", \"{}\": ", Self::NAME_PREFIX, self.arguments_key)
    }

    /// Returns the tag, unless `open` already includes it.
    pub fn optional_tag(self) -> Option<&'static str> {
        self.tag.filter(|tag| !self.open.starts_with(tag))
    }

    /// Returns the text between the tag and the first call.
    pub(crate) fn opening_bracket(self) -> &'static str {
        self.open.trim_start_matches(self.tag.unwrap_or_default()).trim()
    }

    /// Detects the format in which `text` calls the tool `name`.
    pub(super) fn detect(text: &str, name: &str) -> Option<Self> {
        [Self::HERMES, Self::MISTRAL, Self::LLAMA].into_iter().find(|call_format| {
            text.contains(&format!("{}{}{{", call_format.open, call_format.call_prefix(name)))
        })
    }
}

/// Rewrites the first `count` messages for a template without tool support. Tools are described in
/// the system message, or in the first user message if there is no system role. Tool results become
/// user messages.
pub(super) fn inline_tools_as_text(
    conversation: &Conversation,
    count: usize,
    supports_system_role: bool,
) -> Result<Vec<Message>, String> {
    let call_format = ToolCallFormat::HERMES;
    let reformat_json =
        |json: &str| to_json(&parse(json)?, None).map_err(|error| error.to_string());

    let mut messages = Vec::<Message>::new();
    let mut follows_result = false;
    for message in conversation.messages.iter().take(count) {
        let is_result = message.role == "tool";
        let mut plain_message = Message::new(&message.role, message.content.as_str());
        plain_message.reasoning.clone_from(&message.reasoning);
        if is_result {
            let result = format!("<tool_response>\n{}\n</tool_response>", message.content);
            plain_message = Message::new("user", result);
        }
        for call in &message.tool_calls {
            let prefix = call_format.call_prefix(&call.name);
            let arguments = reformat_json(&call.arguments)?;
            append_line(
                &mut plain_message.content,
                &format!("{}{prefix}{arguments}}}{}", call_format.open, call_format.close),
            );
        }

        match messages.last_mut() {
            // Merge this into the preceding tool result, because many templates require user and
            // assistant messages to alternate.
            Some(last) if follows_result && plain_message.role == "user" => {
                append_line(&mut last.content, &plain_message.content);
            }
            _ => messages.push(plain_message),
        }
        follows_result = is_result;
    }

    if conversation.tools.is_empty() {
        return Ok(messages);
    }

    let tools: Vec<String> = conversation
        .tools
        .iter()
        .map(|tool| reformat_json(&tool.function))
        .collect::<Result<_, _>>()?;
    let instructions = format!(
        "You can call these tools:\n<tools>\n{}\n</tools>\nTo call one, write:\n{}{}ARGUMENTS}}{}",
        tools.join("\n"),
        call_format.open,
        call_format.call_prefix("NAME"),
        call_format.close
    );

    match messages.first_mut() {
        Some(first) if ["system", "developer"].contains(&first.role.as_str()) => {
            append_line(&mut first.content, &instructions);
        }
        Some(first) if !supports_system_role => {
            first.content.insert_str(0, &format!("{instructions}\n\n"))
        }
        _ => messages.insert(0, Message::new("system", instructions)),
    }
    Ok(messages)
}

/// Appends `line`, starting a new line if `text` is not empty.
fn append_line(text: &mut String, line: &str) {
    if !text.is_empty() {
        text.push('\n');
    }
    text.push_str(line);
}
