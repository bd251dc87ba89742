//! Detects the format of JSON rows in language model data, and converts each row to a training
//! document.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::error::Category;
use serde_json::value::RawValue;
use serde_json::{Deserializer, Map, Value};

use crate::files::limits::MAX_LINE_BYTES;
use crate::text::conversation::{Conversation, Message, is_blank, read_messages};
use crate::text::layout::{RenderScope, TextDocument, TextLayout};
use crate::text::loss_masking::find_template_warnings;
use crate::text::token_rows::read_token_row;
use crate::text::tools::read_tools;

/// Keys or columns that hold the text. The first one present in a file is used.
pub(crate) const TEXT_KEYS: [&str; 2] = ["text", "content"];
pub(crate) const CONVERSATION_KEYS: [&str; 3] = ["messages", "conversations", "conversation"];
/// Common key pairs that have no standard rendering as text.
const UNSUPPORTED_KEY_PAIRS: [[&str; 2]; 7] = [
    ["instruction", "output"],
    ["instruction", "response"],
    ["question", "answer"],
    ["prompt", "response"],
    ["input", "output"],
    ["chosen", "rejected"],
    ["role", "content"],
];
/// Keys that only describe a row and are safe to ignore.
#[rustfmt::skip]
const METADATA_KEYS: [&str; 17] = [
    "__index_level_0__", "category", "dataset", "date", "id", "idx", "index", "lang", "language", "license", "meta", "metadata",
    "source", "split", "timestamp", "url", "uuid",
];
/// Holds extra variables for the chat template.
const TEMPLATE_VARIABLES_KEY: &str = "chat_template_kwargs";
/// Advice for rows in an unsupported format.
pub(crate) const ROW_FORMAT_HINT: &str =
    "write JSON lines with `text`, with `messages`, or with `prompt` and `completion`";
/// Advice for rows whose text is under an unknown key.
pub(crate) const TEXT_COLUMN_HINT: &str =
    "name the text's key in hyperparameters.text_column (`--text-column` for `data pack`)";
/// Stands for a line that is too long to be streamed.
pub(crate) const OVERLONG_ROW: &str = "{overlong row}";
const NO_TEMPLATE_ERROR: &str = "conversations (`messages`) need a chat template: pass the file \
                           directly to a job that starts from a chat model, or write lines with \
                           `text`";

/// The format of a file's rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowFormat {
    /// Plain text under this key.
    Text(&'static str),
    /// Plain text under the key that [`TextLayout::text_column`] names.
    NamedText,
    /// `input_ids`, perhaps with `attention_mask` and `labels`.
    Tokens,
    /// Messages under this key.
    Conversation(&'static str),
    /// `prompt` and `completion`, as two strings or two lists of messages.
    Completion,
}

/// The keys of an object that may hold its text. Other keys are not parsed.
#[derive(Deserialize)]
struct TextFields {
    text: Option<Value>,
    content: Option<Value>,
}

fn text_field(row: &str, key: &str) -> Option<String> {
    let TextFields { text, content } = serde_json::from_str(row).ok()?;
    match if key == TEXT_KEYS[0] { text } else { content } {
        Some(Value::String(text)) => Some(text),
        _ => None,
    }
}

fn named_text_field(row: &str, layout: TextLayout<'_>) -> Option<String> {
    let fields = serde_json::from_str::<RawFields<'_>>(row).ok()?;
    serde_json::from_str(fields.get(layout.text_column?)?.get()).ok()
}

/// Returns whether a line looks like a JSON object, even if it is damaged or cut off.
pub(crate) fn resembles_object(line: &str) -> bool {
    line.trim_start().starts_with('{') && line.contains("\":")
}

/// Replaces the `NaN` and `Infinity` that Python writes, and that JSON lacks, with `null`.
pub(crate) fn without_non_finite<'a>(row: &'a str, layout: TextLayout<'_>) -> Cow<'a, str> {
    if layout.trusts_names() || !(row.contains("NaN") || row.contains("Infinity")) {
        return row.into();
    }

    let mut output = String::with_capacity(row.len());
    let mut is_in_string = false;
    for piece in row.split_inclusive('"') {
        if is_in_string {
            output.push_str(piece);
            let text = piece.strip_suffix('"').unwrap_or(piece);
            let backslashes = text.len() - text.trim_end_matches('\\').len();
            is_in_string = !backslashes.is_multiple_of(2);
        } else {
            let piece = piece.replace("-Infinity", "null").replace("Infinity", "null");
            output.push_str(&piece.replace("NaN", "null"));
            is_in_string = true;
        }
    }
    output.into()
}

/// Returns whether a key or column could hold training data instead of metadata.
pub(crate) fn may_be_training_data(key: &str) -> bool {
    !METADATA_KEYS.contains(&key) && !key.ends_with("_id")
}

/// Parses a stream of JSON objects that are not one per line, such as `jq`'s pretty-printed output.
pub(crate) fn parse_concatenated_objects(text: &str) -> Option<Vec<&RawValue>> {
    text.trim_start().lines().next().filter(|line| {
        line.starts_with('{') && serde_json::from_str::<IgnoredAny>(line).is_err()
    })?;
    Deserializer::from_str(text).into_iter().collect::<Result<_, _>>().ok()
}

/// Describes a file whose rows were not recognized, as a fragment of an error message.
pub(crate) fn describe_unrecognized_rows(text: &str, first_row: &str) -> String {
    if let Some(error) =
        Deserializer::from_str(text).into_iter::<IgnoredAny>().find_map(Result::err)
    {
        return format!(", because it is not valid JSON ({error})");
    }

    match serde_json::from_str::<RawFields<'_>>(first_row) {
        Ok(keys) => {
            let keys: Vec<String> = keys.keys().take(8).map(|key| format!("`{key:.40}`")).collect();
            format!(" (keys of the first row: {})", keys.join(", "))
        }
        Err(_) => " (the first row is not an object)".into(),
    }
}

/// Explains that no row has the key that the user named. `detail` is from
/// [`describe_unrecognized_rows`].
pub(crate) fn describe_missing_key(key: &str, detail: &str) -> String {
    format!("has no text under the key `{key:.40}`{detail}: {TEXT_COLUMN_HINT}")
}

impl RowFormat {
    /// Detects a file's format from its first rows. Returns `None` if it is not recognized.
    ///
    /// # Errors
    /// Fails if the rows are training data in a format that cannot be used.
    pub(crate) fn detect<'a>(
        mut rows: impl Iterator<Item = &'a str>,
        layout: TextLayout<'_>,
    ) -> Result<Option<Self>, String> {
        let detect = |row: &str| Self::detect_in_row(&without_non_finite(row, layout), layout);
        let first_format = detect(rows.next().unwrap_or_default())?;
        // Fall back to later rows, so that a malformed first row is reported like any other.
        let is_accepted = |format: &Self| {
            !layout.trusts_names() || (layout.tuning.is_some() && !matches!(format, Self::Text(_)))
        };
        Ok(first_format.or_else(|| rows.filter_map(|row| detect(row).ok()?).find(is_accepted)))
    }

    fn detect_in_row(row: &str, layout: TextLayout<'_>) -> Result<Option<Self>, String> {
        if layout.text_column.is_some() {
            return Ok(named_text_field(row, layout).map(|_| Self::NamedText));
        }
        // Serde would deserialize an array as the fields of `TextFields`.
        if !layout.texts_only && !row.trim_start().starts_with('{') {
            return Ok(None);
        }

        let text_format =
            TEXT_KEYS.into_iter().find(|key| text_field(row, key).is_some()).map(Self::Text);
        // Many datasets store a conversation both as messages and as `text`. Fine-tuning prefers
        // the messages, because only they show which parts are responses.
        let text_key_format = text_format.filter(|text| *text == Self::Text(TEXT_KEYS[0]));
        if layout.texts_only || (text_key_format.is_some() && layout.tuning.is_none()) {
            return Ok(text_format);
        }

        let Ok(keys) = serde_json::from_str::<Map<String, Value>>(row) else {
            return Ok(text_key_format);
        };
        let has = |key: &str| keys.get(key).is_some_and(|value| !value.is_null());
        let is_list = |key: &str| keys.get(key).is_some_and(Value::is_array);
        let (row_format, is_conversation) = match CONVERSATION_KEYS
            .into_iter()
            .find(|key| is_list(key))
        {
            Some(key) => (Self::Conversation(key), true),
            None if has("prompt") && has("completion") => (Self::Completion, is_list("prompt")),
            None if text_key_format.is_some() => return Ok(text_key_format),
            None if is_list("input_ids") && !layout.trusts_names() => {
                return Ok(Some(Self::Tokens));
            }
            None => {
                return match UNSUPPORTED_KEY_PAIRS
                    .into_iter()
                    .find(|[first_key, second_key]| has(first_key) && has(second_key))
                {
                    Some([first_key, second_key]) => Err(format!(
                        "rows of `{first_key}` and `{second_key}` are not supported: {ROW_FORMAT_HINT}"
                    )),
                    None => Ok(text_format),
                };
            }
        };

        match layout.render {
            None if is_conversation => {
                text_key_format.map(Some).ok_or_else(|| NO_TEMPLATE_ERROR.into())
            }
            _ => Ok(Some(row_format)),
        }
    }

    /// Describes how the rows are read, for the channel report.
    pub(crate) fn description(self, layout: TextLayout<'_>) -> String {
        match self {
            Self::NamedText => {
                format!("each `{}` is a separate text", layout.text_column.unwrap_or_default())
            }
            Self::Tokens => "each `input_ids` is a separate text".into(),
            Self::Text(key) => format!("each `{key}` is a separate text"),
            Self::Conversation(key) => format!("each `{key}` is a separate conversation"),
            Self::Completion => "each `prompt` with its `completion` is a separate text".into(),
        }
    }

    /// Returns the row's keys that may hold training data but are not read.
    pub(crate) fn ignored_keys(self, row: &str, layout: TextLayout<'_>) -> Vec<String> {
        // Check plain-text rows only when fine-tuning. Other text corpora are too large to parse
        // twice.
        let is_checked = match self {
            Self::Text(_) => layout.tuning.is_some(),
            Self::NamedText | Self::Tokens => false,
            Self::Conversation(_) | Self::Completion => true,
        };
        let keys = is_checked.then(|| serde_json::from_str::<RawFields<'_>>(row).ok());
        let Some(keys) = keys.flatten() else { return Vec::new() };

        let is_used = |key: &str, value: &str| match (self, key) {
            (Self::Text(data_key), _) => key == data_key,
            // Many datasets also store a rendered copy of the row as `text`.
            (Self::Completion, "prompt" | "completion") | (_, "tools" | "text") => true,
            (_, "system") => value.starts_with('"'),
            (_, TEMPLATE_VARIABLES_KEY) => layout.tuning.is_some(),
            // Many datasets repeat the first question under another key.
            (Self::Conversation(data_key), _) => {
                let is_repeated =
                    || keys.get(data_key).is_some_and(|messages| messages.get().contains(value));
                key == data_key || (value.starts_with('"') && is_repeated())
            }
            (Self::Completion | Self::NamedText | Self::Tokens, _) => false,
        };

        let is_ignored = |key: &str, value: &str| {
            may_be_training_data(key)
                && !["null", "\"\"", "[]", "{}"].contains(&value)
                && !is_used(key, value)
        };
        let ignored = keys.iter().filter(|(key, value)| is_ignored(key, value.get()));
        ignored.map(|(key, _)| key.clone()).collect()
    }

    /// Converts a row to a document, or explains why it is unusable.
    pub(crate) fn read_row(
        self,
        row: &str,
        layout: TextLayout<'_>,
    ) -> Result<TextDocument, String> {
        if row == OVERLONG_ROW {
            return Err(format!(
                "has more than {MAX_LINE_BYTES} bytes: divide it into shorter texts"
            ));
        }
        let to_document = |text: Option<String>| {
            text.map(TextDocument::from).ok_or_else(|| "has no text".to_owned())
        };
        match self {
            Self::Text(key) => return to_document(text_field(row, key)),
            Self::NamedText => return to_document(named_text_field(row, layout)),
            Self::Tokens => return read_token_row(row, layout),
            Self::Conversation(_) | Self::Completion => {}
        }

        let row = JsonRow::parse(row)?;
        if row.has("functions") {
            return Err("has `functions`, which are not supported: write them as `tools`".into());
        }

        let mut conversation = Conversation::default();
        let system = row.text("system").filter(|system| !system.is_empty());
        conversation.messages.extend(system.map(|system| Message::new("system", system)));

        // Indices of the messages that are excluded from the loss.
        let mut masked_messages = BTreeSet::new();
        let keys = match (self, row.text("prompt"), row.text("completion")) {
            (Self::Conversation(key), ..) => vec![key],
            (_, Some(prompt), Some(completion))
                if conversation.messages.is_empty() && !row.has("tools") =>
            {
                let sequence =
                    layout.tuning.map(|tuning| tuning.encode_completion(prompt, completion));
                let sequences = sequence.transpose()?.into_iter().collect();
                return Ok(TextDocument { sequences, ..format!("{prompt}{completion}").into() });
            }
            _ => vec!["prompt", "completion"],
        };

        for key in keys {
            if !row.raw.contains_key(key) {
                return Err(format!(
                    "has no `{key}`: all rows of a file must have the same format as the first"
                ));
            }
            // Earlier messages came from `system` or `prompt`, so exclude them from the loss.
            masked_messages.extend(0..conversation.messages.len());
            let (list, zero_weight_indices) = match layout.tuning {
                Some(tuning) if !tuning.loss_on_prompts => strip_zero_weights(row.raw_json(key)),
                _ => (row.raw_json(key).into(), Vec::new()),
            };
            masked_messages.extend(
                zero_weight_indices.into_iter().map(|index| conversation.messages.len() + index),
            );
            conversation.messages.extend(read_messages(key, &list)?);
        }

        if conversation.messages.is_empty() {
            return Err("has no messages".into());
        }
        // Reject a `name` on other roles. Earlier releases skipped such rows, and accepting them
        // now would change the training data of existing jobs.
        let may_be_named =
            |message: &Message| ["assistant", "tool"].contains(&message.role.as_str());
        if let Some(index) =
            conversation.messages.iter().position(|it| it.name.is_some() && !may_be_named(it))
        {
            return Err(format!("message {} has a `name`: put it into the content", index + 1));
        }

        let render = layout.render.ok_or(NO_TEMPLATE_ERROR)?;
        let Some(tuning) = layout.tuning else {
            // Earlier releases skipped rows with tools or reasoning. Accepting them here would
            // change the training data of existing jobs.
            let is_plain = |message: &Message| {
                *message == Message::new(&message.role, message.content.as_str())
            };
            if row.has("tools") || !conversation.messages.iter().all(is_plain) {
                return Err(
                    "has tools or reasoning, which need `loss_on` = \"answers\" or \"all\"".into(),
                );
            }
            let content = render(&conversation, RenderScope::Whole)?;
            return Ok(TextDocument {
                is_rendered: true,
                warnings: find_template_warnings(&conversation, &content),
                ..content.into()
            });
        };

        if row.has("tools") {
            conversation.tools = read_tools("tools", row.raw_json("tools"))?;
        }
        if row.has(TEMPLATE_VARIABLES_KEY) {
            let variables =
                serde_json::from_str::<RawFields<'_>>(row.raw_json(TEMPLATE_VARIABLES_KEY));
            let variables =
                variables.map_err(|_| format!("`{TEMPLATE_VARIABLES_KEY}` must be an object"))?;
            conversation.variables =
                variables.into_iter().map(|(key, it)| (key, it.get().into())).collect();
        }

        let content = render(&conversation, RenderScope::Whole)?;
        let (sequences, warnings) = tuning.encode_conversation(
            &conversation,
            &content,
            |index| !masked_messages.contains(&index),
            render,
        )?;
        Ok(TextDocument { is_rendered: true, sequences, warnings, ..content.into() })
    }
}

type RawFields<'a> = BTreeMap<String, &'a RawValue>;

/// A row, both parsed and raw. The raw form preserves the key order of tool definitions, which
/// templates render.
struct JsonRow<'a> {
    parsed: Map<String, Value>,
    raw: RawFields<'a>,
}

impl<'a> JsonRow<'a> {
    fn parse(row: &'a str) -> Result<Self, String> {
        let result = serde_json::from_str(row)
            .and_then(|parsed| Ok(Self { parsed, raw: serde_json::from_str(row)? }));
        result.map_err(|error| match error.classify() {
            Category::Eof => "is not a JSON object: it is cut off".into(),
            Category::Syntax => format!("is not a JSON object: see column {}", error.column()),
            _ => "is not a JSON object".into(),
        })
    }

    fn has(&self, key: &str) -> bool {
        self.parsed.get(key).is_some_and(|value| !is_blank(value))
    }

    fn text(&self, key: &str) -> Option<&str> {
        self.parsed.get(key)?.as_str()
    }

    fn raw_json(&self, key: &str) -> &'a str {
        self.raw.get(key).map_or("null", |value| value.get())
    }
}

/// Removes `"weight": 0`, OpenAI's marker for a message that is excluded from the loss. Also
/// returns the indices of those messages.
fn strip_zero_weights(list: &str) -> (Cow<'_, str>, Vec<usize>) {
    let mut messages = serde_json::from_str::<Vec<RawFields<'_>>>(list).unwrap_or_default();
    let mut indices = Vec::new();
    for (index, keys) in messages.iter_mut().enumerate() {
        if keys.get("weight").is_some_and(|weight| weight.get().parse() == Ok(0.0)) {
            keys.remove("weight");
            indices.push(index);
        }
    }

    if indices.is_empty() {
        return (list.into(), indices);
    }
    (serde_json::to_string(&messages).expect("it was JSON").into(), indices)
}
