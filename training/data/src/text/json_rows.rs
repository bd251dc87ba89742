//! The shapes that rows of JSON have in data for language models, and the text of a row.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::error::Category;
use serde_json::value::RawValue;
use serde_json::{Deserializer, Map, Value};

use crate::text::answers::lost_in;
use crate::text::conversation::{Conversation, Message, is_blank, read_messages};
use crate::text::layout::{Part, Text, TextLayout};
use crate::text::tools::read_tools;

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
/// Keys that only describe a row.
#[rustfmt::skip]
const LABELS: [&str; 17] = [
    "__index_level_0__", "category", "dataset", "date", "id", "idx", "index", "lang", "language", "license", "meta", "metadata",
    "source", "split", "timestamp", "url", "uuid",
];
/// The key with further variables of the chat template.
const VARIABLES: &str = "chat_template_kwargs";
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

/// Whether a key or a column may be meant for the model.
pub(crate) fn may_matter(key: &str) -> bool {
    !LABELS.contains(&key) && !key.ends_with("_id")
}

/// The rows of a file whose objects are not one on each line, such as those that `jq` indents.
pub(crate) fn loose_objects(text: &str) -> Option<Vec<&RawValue>> {
    text.trim_start().lines().next().filter(|line| {
        line.starts_with('{') && serde_json::from_str::<IgnoredAny>(line).is_err()
    })?;
    Deserializer::from_str(text).into_iter().collect::<Result<_, _>>().ok()
}

/// What a file without known rows has, as a part of a sentence.
pub(crate) fn instead_of_rows(text: &str, first_row: &str) -> String {
    if let Some(error) =
        Deserializer::from_str(text).into_iter::<IgnoredAny>().find_map(Result::err)
    {
        return format!(", as it is no valid JSON ({error})");
    }
    match serde_json::from_str::<Keys<'_>>(first_row) {
        Ok(keys) => {
            let keys: Vec<String> = keys.keys().take(8).map(|key| format!("`{key:.40}`")).collect();
            format!(" (the keys of the first: {})", keys.join(", "))
        }
        Err(_) => " (the first is not an object)".into(),
    }
}

impl Shape {
    /// The shape of a file with these first rows, if it has a known one.
    ///
    /// # Errors
    /// If such rows are meant for training, but cannot be used.
    pub(crate) fn of_rows<'a>(
        mut rows: impl Iterator<Item = &'a str>,
        layout: TextLayout<'_>,
    ) -> Result<Option<Self>, String> {
        let first = Self::of(rows.next().unwrap_or_default(), layout)?;
        // A damaged first example is named like any other.
        let later = rows.filter_map(|row| Self::of(row, layout).ok()?);
        let mut examples =
            later.filter(|it| layout.tuning.is_some() && !matches!(it, Self::Text(_)));
        Ok(first.or_else(|| examples.next()))
    }

    fn of(row: &str, layout: TextLayout<'_>) -> Result<Option<Self>, String> {
        // A list would be read as the values of `Line`.
        if !layout.texts_only && !row.trim_start().starts_with('{') {
            return Ok(None);
        }
        let text = NAMES.into_iter().find(|key| text_under(row, key).is_some()).map(Self::Text);
        // Many sets have a conversation both as messages and as a `text`. Only the messages show what the answers are.
        let named = text.filter(|text| *text == Self::Text(NAMES[0]));
        if layout.texts_only || (named.is_some() && layout.tuning.is_none()) {
            return Ok(text);
        }
        let Ok(keys) = serde_json::from_str::<Map<String, Value>>(row) else { return Ok(named) };
        let has = |key: &str| keys.get(key).is_some_and(|value| !value.is_null());
        let is_list = |key: &str| keys.get(key).is_some_and(Value::is_array);
        let (shape, is_conversation) = match CONVERSATIONS.into_iter().find(|key| is_list(key)) {
            Some(key) => (Self::Conversation(key), true),
            None if has("prompt") && has("completion") => (Self::Completion, is_list("prompt")),
            None if named.is_some() => return Ok(named),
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
            None if is_conversation => named.map(Some).ok_or_else(|| NO_TEMPLATE.into()),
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

    /// The keys of a row that may be meant for the model, and are not read.
    pub(crate) fn unused(self, row: &str, layout: TextLayout<'_>) -> Vec<String> {
        // The corpus of a pack is too large to parse twice.
        let keys = (layout.tuning.is_some() || !matches!(self, Self::Text(_)))
            .then(|| serde_json::from_str::<Keys<'_>>(row).ok());
        let Some(keys) = keys.flatten() else { return Vec::new() };
        let is_used = |key: &str, value: &str| match (self, key) {
            (Self::Text(own), _) => key == own,
            // Many sets have their rows also as a `text`.
            (Self::Completion, "prompt" | "completion") | (_, "tools" | "text") => true,
            (_, "system") => value.starts_with('"'),
            (_, VARIABLES) => layout.tuning.is_some(),
            // Many sets repeat their first question there.
            (Self::Conversation(own), _) => {
                let is_repeated = || keys.get(own).is_some_and(|all| all.get().contains(value));
                key == own || (value.starts_with('"') && is_repeated())
            }
            (Self::Completion, _) => false,
        };
        let is_lost = |key: &str, value: &str| {
            may_matter(key)
                && !["null", "\"\"", "[]", "{}"].contains(&value)
                && !is_used(key, value)
        };
        let lost = keys.iter().filter(|(key, value)| is_lost(key, value.get()));
        lost.map(|(key, _)| key.clone()).collect()
    }

    /// The text of a row, or why it has none.
    pub(crate) fn read(self, row: &str, layout: TextLayout<'_>) -> Result<Text, String> {
        if let Self::Text(key) = self {
            return text_under(row, key).map(Text::from).ok_or_else(|| "has no text".into());
        }
        let row = Row::parse(row)?;
        if row.has("functions") {
            return Err("has `functions`, which are not supported: write them as `tools`".into());
        }
        let mut talk = Conversation::default();
        let system = row.text("system").filter(|system| !system.is_empty());
        talk.messages.extend(system.map(|system| Message::new("system", system)));
        // Those that the loss does not count.
        let mut left_out = BTreeSet::new();
        let keys = match (self, row.text("prompt"), row.text("completion")) {
            (Self::Conversation(key), ..) => vec![key],
            (_, Some(prompt), Some(completion))
                if talk.messages.is_empty() && !row.has("tools") =>
            {
                let passage = layout.tuning.map(|tuning| tuning.completion(prompt, completion));
                let passages = passage.transpose()?.into_iter().collect();
                return Ok(Text { passages, ..format!("{prompt}{completion}").into() });
            }
            _ => vec!["prompt", "completion"],
        };
        for key in keys {
            if !row.1.contains_key(key) {
                return Err(format!(
                    "has no `{key}`: all rows of a file need the form of the first"
                ));
            }
            left_out.extend(0..talk.messages.len());
            let (list, unweighted) = match layout.tuning {
                Some(tuning) if !tuning.counts_all => without_weights(row.json(key)),
                _ => (row.json(key).into(), Vec::new()),
            };
            left_out.extend(unweighted.into_iter().map(|at| talk.messages.len() + at));
            talk.messages.extend(read_messages(key, &list)?);
        }
        if talk.messages.is_empty() {
            return Err("has no messages".into());
        }
        // Earlier releases have left such rows out, and their jobs must find the same tokens.
        let may_be_named = |one: &Message| ["assistant", "tool"].contains(&one.role.as_str());
        if let Some(at) = talk.messages.iter().position(|it| it.name.is_some() && !may_be_named(it))
        {
            return Err(format!("message {} has a `name`: put it into the content", at + 1));
        }
        let render = layout.render.ok_or(NO_TEMPLATE)?;
        let Some(tuning) = layout.tuning else {
            // Earlier releases have left such rows out, and their jobs must find the same tokens.
            let is_plain = |one: &Message| *one == Message::new(&one.role, one.content.as_str());
            if row.has("tools") || !talk.messages.iter().all(is_plain) {
                return Err(
                    "has tools or reasoning, which need `loss_on` = \"answers\" or \"all\"".into(),
                );
            }
            let content = render(&talk, Part::Whole)?;
            return Ok(Text {
                is_rendered: true,
                lost: lost_in(&talk, &content),
                ..content.into()
            });
        };
        if row.has("tools") {
            talk.tools = read_tools("tools", row.json("tools"))?;
        }
        if row.has(VARIABLES) {
            let variables = serde_json::from_str::<Keys<'_>>(row.json(VARIABLES));
            let variables = variables.map_err(|_| format!("`{VARIABLES}` must be an object"))?;
            talk.variables =
                variables.into_iter().map(|(key, it)| (key, it.get().into())).collect();
        }
        let content = render(&talk, Part::Whole)?;
        let (passages, lost) =
            tuning.conversation((&talk, &content), |at| !left_out.contains(&at), render)?;
        Ok(Text { content, is_rendered: true, passages, lost })
    }
}

type Keys<'a> = BTreeMap<String, &'a RawValue>;

/// An object, also as it was written: templates show the keys of tools in their order.
struct Row<'a>(Map<String, Value>, Keys<'a>);

impl<'a> Row<'a> {
    fn parse(row: &'a str) -> Result<Self, String> {
        let both =
            serde_json::from_str(row).and_then(|all| Ok(Self(all, serde_json::from_str(row)?)));
        both.map_err(|error| match error.classify() {
            Category::Eof => "is not an object in JSON: it is cut off".into(),
            Category::Syntax => format!("is not an object in JSON: see column {}", error.column()),
            _ => "is not an object in JSON".into(),
        })
    }

    fn has(&self, key: &str) -> bool {
        self.0.get(key).is_some_and(|value| !is_blank(value))
    }

    fn text(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.as_str()
    }

    fn json(&self, key: &str) -> &'a str {
        self.1.get(key).map_or("null", |value| value.get())
    }
}

/// A list of messages without `"weight": 0`, OpenAI's mark of a message that is not to be learnt, and the places of those.
fn without_weights(list: &str) -> (Cow<'_, str>, Vec<usize>) {
    let mut messages = serde_json::from_str::<Vec<Keys<'_>>>(list).unwrap_or_default();
    let mut places = Vec::new();
    for (at, keys) in messages.iter_mut().enumerate() {
        if keys.get("weight").is_some_and(|weight| weight.get().parse() == Ok(0.0)) {
            keys.remove("weight");
            places.push(at);
        }
    }
    if places.is_empty() {
        return (list.into(), places);
    }
    (serde_json::to_string(&messages).expect("it was JSON").into(), places)
}
