//! How a model writes calls of tools, and how a model whose template knows none is told of them.

use data::{Conversation, Message};

use super::json::{parse, to_json};

/// The text around a model's calls. Each call is `{"name": NAME, KEY: ARGUMENTS}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallForm {
    /// Announces a call anywhere in an answer. None: a call can only begin the answer.
    pub tag: Option<&'static str>,
    /// Before the first call. If it lacks the tag, it also counts alone, at the start of an answer.
    pub open: &'static str,
    /// Between two calls. None: a grammar allows only one.
    pub between: Option<&'static str>,
    /// Whether the template takes a message with several calls.
    pub(crate) repeats: bool,
    /// After the last call.
    pub close: &'static str,
    pub(super) key: &'static str,
}

impl CallForm {
    /// Of Hermes and Qwen, and of every model whose template has none of these forms.
    pub const HERMES: Self = Self {
        tag: Some("<tool_call>"),
        open: "<tool_call>\n",
        between: Some("\n</tool_call>\n<tool_call>\n"),
        repeats: true,
        close: "\n</tool_call>",
        key: "arguments",
    };
    /// Of Llama 3.
    pub const LLAMA: Self =
        Self { tag: None, open: "", between: None, repeats: false, close: "", key: "parameters" };
    /// Of Mistral, after its special token `[TOOL_CALLS]`.
    pub const MISTRAL: Self = Self {
        tag: Some("[TOOL_CALLS]"),
        open: "[",
        between: Some(", "),
        repeats: true,
        close: "]",
        key: "arguments",
    };
    /// A call up to its tool's name.
    const BEFORE_NAME: &str = "{\"name\": \"";

    /// A call up to its arguments.
    pub fn head(self, name: &str) -> String {
        format!("{}{name}\", \"{}\": ", Self::BEFORE_NAME, self.key)
    }

    /// The tag, unless `open` has it.
    pub fn optional_tag(self) -> Option<&'static str> {
        self.tag.filter(|tag| !self.open.starts_with(tag))
    }

    /// What stands between the tag and the first call.
    pub(crate) fn bracket(self) -> &'static str {
        self.open.trim_start_matches(self.tag.unwrap_or_default()).trim()
    }

    /// The form of the call of `name` in `text`.
    pub(super) fn found_in(text: &str, name: &str) -> Option<Self> {
        [Self::HERMES, Self::MISTRAL, Self::LLAMA]
            .into_iter()
            .find(|form| text.contains(&format!("{}{}{{", form.open, form.head(name))))
    }
}

/// The first `count` messages of a conversation for a template that knows no tools. The tools are
/// described in the system message, or in the user's if the template takes none. Results come from
/// the user.
pub(super) fn as_text(
    talk: &Conversation,
    count: usize,
    takes_system: bool,
) -> Result<Vec<Message>, String> {
    let form = CallForm::HERMES;
    let spaced = |json: &str| to_json(&parse(json)?, None).map_err(|error| error.to_string());
    let (mut messages, mut follows_result) = (Vec::<Message>::new(), false);
    for message in talk.messages.iter().take(count) {
        let is_result = message.role == "tool";
        let mut plain = Message::new(&message.role, message.content.as_str());
        plain.reasoning.clone_from(&message.reasoning);
        if is_result {
            let result = format!("<tool_response>\n{}\n</tool_response>", message.content);
            plain = Message::new("user", result);
        }
        for call in &message.tool_calls {
            let (head, arguments) = (form.head(&call.name), spaced(&call.arguments)?);
            append(&mut plain.content, &format!("{}{head}{arguments}}}{}", form.open, form.close));
        }
        match messages.last_mut() {
            // Many templates insist that user and assistant take turns.
            Some(last) if follows_result && plain.role == "user" => {
                append(&mut last.content, &plain.content);
            }
            _ => messages.push(plain),
        }
        follows_result = is_result;
    }
    if talk.tools.is_empty() {
        return Ok(messages);
    }
    let tools: Vec<String> =
        talk.tools.iter().map(|tool| spaced(&tool.function)).collect::<Result<_, _>>()?;
    let guide = format!(
        "You can call these tools:\n<tools>\n{}\n</tools>\nTo call one, write:\n{}{}ARGUMENTS}}{}",
        tools.join("\n"),
        form.open,
        form.head("NAME"),
        form.close
    );
    match messages.first_mut() {
        Some(first) if ["system", "developer"].contains(&first.role.as_str()) => {
            append(&mut first.content, &guide);
        }
        Some(first) if !takes_system => first.content.insert_str(0, &format!("{guide}\n\n")),
        _ => messages.insert(0, Message::new("system", guide)),
    }
    Ok(messages)
}

/// Adds `more` in a line of its own.
fn append(text: &mut String, more: &str) {
    if !text.is_empty() {
        text.push('\n');
    }
    text.push_str(more);
}
