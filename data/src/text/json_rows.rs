//! The shapes that rows of JSON have in data for language models, and the text of a row.

use serde::Deserialize;
use serde_json::{Map, Value};

use crate::text::conversation::{Message, is_blank, read_messages};
use crate::text::layout::{Render, Text, TextLayout};

/// Names of the key or column with the text; the first one that a file has is used.
pub(crate) const NAMES: [&str; 2] = ["text", "content"];
/// Names of the key with a conversation.
const CONVERSATIONS: [&str; 3] = ["messages", "conversations", "conversation"];
/// Keys of exchanges that have no agreed form as a text.
const EXCHANGES: [[&str; 2]; 7] = [
    ["instruction", "output"],
    ["instruction", "response"],
    ["question", "answer"],
    ["prompt", "response"],
    ["input", "output"],
    ["chosen", "rejected"],
    ["role", "content"],
];
/// What to do about rows that cannot be read.
pub(crate) const EXPECTED: &str =
    "write JSON lines with `text`, with `messages`, or with `prompt` and `completion`";
const NO_TEMPLATE: &str = "conversations (`messages`) need a chat template: give the file itself to \
                           a job that starts from a chat model, or write lines with `text`";

/// What the rows of a file hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// A text under this key.
    Text(&'static str),
    /// Messages under this key.
    Conversation(&'static str),
    /// `prompt` and `completion`: two texts, or two lists of messages.
    Completion,
}

/// The keys of an object that may hold its text. Other keys are not parsed.
#[derive(Deserialize)]
struct Line {
    text: Option<Value>,
    content: Option<Value>,
}

fn text_under(row: &str, key: &str) -> Option<String> {
    let Line { text, content } = serde_json::from_str(row).ok()?;
    match if key == NAMES[0] { text } else { content } {
        Some(Value::String(text)) => Some(text),
        _ => None,
    }
}

impl Shape {
    /// The shape of a file with this first row, if it has a known one.
    ///
    /// # Errors
    /// If such rows are meant for training, but cannot be used.
    pub(crate) fn of(row: &str, layout: TextLayout<'_>) -> Result<Option<Self>, String> {
        // A list would be read as the values of `Line`.
        if !layout.texts_only && !row.trim_start().starts_with('{') {
            return Ok(None);
        }
        let text = NAMES.into_iter().find(|key| text_under(row, key).is_some()).map(Self::Text);
        if layout.texts_only || text == Some(Self::Text(NAMES[0])) {
            return Ok(text);
        }
        let Ok(keys) = serde_json::from_str::<Map<String, Value>>(row) else { return Ok(None) };
        let has = |key: &str| keys.get(key).is_some_and(|value| !value.is_null());
        let is_list = |key: &str| keys.get(key).is_some_and(Value::is_array);
        let (shape, is_conversation) = match CONVERSATIONS.into_iter().find(|key| is_list(key)) {
            Some(key) => (Self::Conversation(key), true),
            None if has("prompt") && has("completion") => (Self::Completion, is_list("prompt")),
            None => {
                return match EXCHANGES.into_iter().find(|[one, other]| has(one) && has(other)) {
                    Some([one, other]) => {
                        Err(format!("rows of `{one}` and `{other}` are not supported: {EXPECTED}"))
                    }
                    None => Ok(text),
                };
            }
        };
        match layout.render {
            None if is_conversation => Err(NO_TEMPLATE.into()),
            _ => Ok(Some(shape)),
        }
    }

    /// How the rows are read, for the report.
    pub(crate) fn note(self) -> String {
        match self {
            Self::Text(key) => format!("each `{key}` is a separate text"),
            Self::Conversation(key) => format!("each `{key}` is a separate conversation"),
            Self::Completion => "each `prompt` with its `completion` is a separate text".into(),
        }
    }

    /// The text of a row, or why it has none.
    pub(crate) fn read(self, row: &str, render: Option<Render<'_>>) -> Result<Text, String> {
        if let Self::Text(key) = self {
            return text_under(row, key).map(Text::from).ok_or_else(|| "has no text".into());
        }
        let mut keys: Map<String, Value> =
            serde_json::from_str(row).map_err(|_| "is not an object in JSON")?;
        let mut take = |key: &str| keys.remove(key).unwrap_or_default();
        if let Some(key) = ["tools", "functions"].into_iter().find(|key| !is_blank(&take(key))) {
            return Err(format!("has `{key}`, which are not supported"));
        }
        let mut messages = match take("system") {
            Value::String(content) if !content.is_empty() => {
                vec![Message { role: "system".into(), content }]
            }
            _ => Vec::new(),
        };
        match (self, take("prompt"), take("completion")) {
            (Self::Conversation(key), ..) => messages.extend(read_messages(key, take(key))?),
            (_, Value::String(prompt), Value::String(completion)) if messages.is_empty() => {
                return Ok((prompt + &completion).into());
            }
            (_, prompt, completion) => {
                messages.extend(read_messages("prompt", prompt)?);
                messages.extend(read_messages("completion", completion)?);
            }
        }
        if messages.is_empty() {
            return Err("has no messages".into());
        }
        let render = render.ok_or(NO_TEMPLATE)?;
        Ok(Text { content: render(&messages)?, is_rendered: true })
    }
}
