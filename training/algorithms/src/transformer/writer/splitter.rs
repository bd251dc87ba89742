//! Incrementally splits a model's output into reasoning, text and tool calls. The result does not
//! depend on chunk boundaries.
//!
//! Reasoning can only appear at the start of the output, and never contains tool calls. A tool call
//! is a JSON object, formatted in any way, that names one of the tools and appears where the
//! model's format expects calls. Everything else is text.
//!
//! To *repair* an invalid call, the caller rewinds it and generates the rest under a grammar.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::value::RawValue;
use serde_json::{Deserializer, Value};

use crate::generation::{CompletionDelta, GeneratedToolCall, ResponseParsing, ToolCallConfig};

/// Models use these keys interchangeably.
const ARGUMENT_KEYS: [&str; 2] = ["arguments", "parameters"];
/// The keys that a tool call may have besides its arguments.
const METADATA_KEYS: [&str; 3] = ["name", "id", "type"];

/// Whether more output can follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamStatus {
    Ongoing,
    /// The model ended its output.
    Finished,
    /// A token limit or a stop sequence ended the output.
    Truncated,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ParserState {
    Start,
    Reasoning,
    /// Directly after the reasoning, where a call may appear without a tag.
    ContentStart,
    Text,
    /// The object at offset `start` of the buffer may be a call. `sent_bytes` of its arguments have
    /// been emitted.
    Call {
        start: usize,
        is_tagged: bool,
        sent_bytes: Option<usize>,
    },
    AfterCall,
    /// The only permitted call is complete.
    Done,
}

/// The result of matching a pattern against the start of a string.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PrefixMatch {
    Mismatch,
    /// The string ends before the pattern does.
    Partial,
    /// The pattern matched this many bytes.
    Full(usize),
}

/// Matches `parts` in order at the start of `text`, skipping whitespace before each.
fn match_prefix(text: &str, parts: &[&str]) -> PrefixMatch {
    let mut rest = text;
    for part in parts {
        rest = rest.trim_start();
        match rest.strip_prefix(part) {
            Some(after) => rest = after,
            None if part.starts_with(rest) => return PrefixMatch::Partial,
            None => return PrefixMatch::Mismatch,
        }
    }
    PrefixMatch::Full(text.len() - rest.len())
}

/// Finds the first offset at which `parts` match, either fully or up to the end of `text`.
fn find_pattern(text: &str, parts: &[&str]) -> (usize, PrefixMatch) {
    let mut starts = text
        .match_indices(&parts[0][..1])
        .map(|(offset, _)| (offset, match_prefix(&text[offset..], parts)));
    starts
        .find(|(_, prefix_match)| *prefix_match != PrefixMatch::Mismatch)
        .unwrap_or((text.len(), PrefixMatch::Mismatch))
}

/// The classification of a complete JSON object.
enum ObjectKind {
    Text,
    /// A call, and whether it is valid.
    Call(GeneratedToolCall, bool),
}

impl ToolCallConfig {
    /// Returns the tool named at the start of a JSON object, and the offset of its arguments.
    fn parse_call_header(&self, json: &str) -> Option<(&str, usize)> {
        let mut tools =
            self.tools.iter().flat_map(|(name, _)| ARGUMENT_KEYS.map(|key| (name, key)));
        tools.find_map(|(name, key)| {
            let quoted = format!("\"{name}\"");
            let key = format!("\"{key}\"");
            match match_prefix(json, &["{", "\"name\"", ":", &quoted, ",", &key, ":", ""]) {
                PrefixMatch::Full(length) => Some((name.as_str(), length)),
                _ => None,
            }
        })
    }

    /// Decides whether a complete object is a tool call. An untagged call must have arguments and
    /// no unknown keys.
    fn classify_object(&self, json: &str, is_tagged: bool) -> ObjectKind {
        let mut fields: BTreeMap<String, &RawValue> =
            serde_json::from_str(json).unwrap_or_default();
        let as_string = |raw: &&RawValue| serde_json::from_str::<String>(raw.get()).ok();
        let name = fields.get("name").and_then(as_string);
        let Some((name, schema)) = self.tools.iter().find(|it| Some(&it.0) == name.as_ref()) else {
            return ObjectKind::Text;
        };

        let arguments = ARGUMENT_KEYS.into_iter().find_map(|key| fields.remove(key));
        let has_only_known_keys = fields.keys().all(|key| METADATA_KEYS.contains(&key.as_str()));
        if !(is_tagged || (has_only_known_keys && arguments.is_some())) {
            return ObjectKind::Text;
        }

        // As in OpenAI's API, the arguments may be a JSON-encoded string.
        let arguments =
            arguments.map_or("{}".into(), |it| as_string(&it).unwrap_or(it.get().into()));
        let is_valid = self.repair_grammar.is_none()
            || (has_only_known_keys
                && arguments.starts_with('{')
                && grammar::satisfies_schema(schema, &arguments));
        ObjectKind::Call(GeneratedToolCall { name: name.clone(), arguments }, is_valid)
    }
}

/// A streaming parser for the output of one sequence.
pub(super) struct OutputSplitter {
    rules: Arc<ResponseParsing>,
    state: ParserState,
    /// Output that cannot be classified yet.
    buffer: String,
    /// Number of output bytes before `buffer`.
    consumed_bytes: usize,
    /// Output classified during the current `push`.
    pending_chunk: CompletionDelta,
    has_text: bool,
    has_reasoning: bool,
    /// Whether to drop whitespace before the first text. Set after a tool call, and after reasoning
    /// that is returned separately.
    trim_leading_space: bool,
    has_call: bool,
    has_truncated_call: bool,
    /// Whether the buffered call must be regenerated.
    needs_repair: bool,
    /// Start offset of the most recently regenerated call.
    last_repair_offset: Option<usize>,
}

impl OutputSplitter {
    pub(super) fn new(rules: Arc<ResponseParsing>) -> Self {
        Self {
            state: if rules.reasoning.is_open {
                ParserState::Reasoning
            } else {
                ParserState::Start
            },
            rules,
            buffer: String::new(),
            consumed_bytes: 0,
            pending_chunk: CompletionDelta::default(),
            has_text: false,
            has_reasoning: false,
            trim_leading_space: false,
            has_call: false,
            has_truncated_call: false,
            needs_repair: false,
            last_repair_offset: None,
        }
    }

    /// Appends `text` and returns the output that can now be classified.
    pub(super) fn push(&mut self, text: &str, status: StreamStatus) -> CompletionDelta {
        self.buffer.push_str(text);
        let rules = Arc::clone(&self.rules);
        while let Some(state) = self.step(&rules, status) {
            self.state = state;
        }
        std::mem::take(&mut self.pending_chunk)
    }

    /// Returns the length of the output so far.
    pub(super) fn total_bytes(&self) -> usize {
        self.consumed_bytes + self.buffer.len()
    }

    /// Returns whether no more output is allowed.
    pub(super) fn is_done(&self) -> bool {
        self.state == ParserState::Done
    }

    /// Returns whether the buffered output may have to be regenerated.
    pub(super) fn may_rewind(&self) -> bool {
        matches!(self.state, ParserState::Call { .. }) && !self.is_call_required()
    }

    /// Returns the text of the invalid call, if any, and its offset in the output.
    pub(super) fn invalid_call(&self) -> Option<(&str, usize)> {
        match self.state {
            ParserState::Call { start, .. } if self.needs_repair => {
                Some((&self.buffer[start..], self.consumed_bytes + start))
            }
            _ => None,
        }
    }

    /// Truncates the invalid call to its first `valid_bytes`.
    pub(super) fn rewind(&mut self, valid_bytes: usize) {
        if let ParserState::Call { start, .. } = self.state {
            self.buffer.truncate(start + valid_bytes);
            (self.needs_repair, self.last_repair_offset) =
                (false, Some(self.consumed_bytes + start));
        }
    }

    /// Adjusts the model's finish `reason` for tool calls. A call that was cut off reports
    /// `length`, even if a stop sequence caused that.
    pub(super) fn reason<'a>(&self, reason: &'a str) -> &'a str {
        match reason {
            "stop" if self.has_truncated_call || (self.is_call_required() && !self.has_call) => {
                "length"
            }
            "stop" if self.has_call => "tool_calls",
            _ => reason,
        }
    }

    /// Returns whether the response must be a tool call. The request's grammar then enforces valid
    /// calls, so there is no repair grammar.
    fn is_call_required(&self) -> bool {
        self.rules
            .tool_calling
            .as_ref()
            .is_some_and(|tool_config| tool_config.repair_grammar.is_none())
    }

    /// Consumes as much as possible in the current state. Returns the next state, or `None` if
    /// parsing cannot advance.
    fn step(&mut self, rules: &ResponseParsing, status: StreamStatus) -> Option<ParserState> {
        let is_last = status != StreamStatus::Ongoing;
        match (self.state, &rules.tool_calling) {
            (ParserState::Start, _) => match match_prefix(&self.buffer, &[rules.reasoning.open]) {
                PrefixMatch::Full(length) => {
                    self.consume_reasoning_tag(length);
                    Some(ParserState::Reasoning)
                }
                PrefixMatch::Partial if !is_last => None,
                _ => Some(ParserState::ContentStart),
            },
            (ParserState::Reasoning, _) => self.read_reasoning(is_last),
            (ParserState::Done, _) => None,
            (_, None) => {
                self.emit_text(self.buffer.len());
                None
            }
            (ParserState::ContentStart, Some(ToolCallConfig { format: call_format, .. })) => {
                // True if the format has no tag, or its tag is optional.
                let allows_untagged_call = call_format.tag == call_format.optional_tag();
                match match_prefix(&self.buffer, &[call_format.opening_bracket(), "{"]) {
                    PrefixMatch::Full(length) if allows_untagged_call => {
                        Some(call_state(length, false))
                    }
                    PrefixMatch::Partial if allows_untagged_call && !is_last => None,
                    _ => Some(ParserState::Text),
                }
            }
            (ParserState::Text, Some(ToolCallConfig { format: call_format, .. })) => {
                let no_match = (self.buffer.len(), PrefixMatch::Mismatch);
                let (offset, prefix_match) = call_format.tag.map_or(no_match, |tag| {
                    find_pattern(&self.buffer, &[tag, call_format.opening_bracket(), "{"])
                });
                // Whitespace before a call is part of the call's syntax.
                let text_length = self.buffer[..offset].trim_end().len();
                if let PrefixMatch::Full(length) = prefix_match {
                    self.emit_text(text_length);
                    return Some(call_state(offset - text_length + length, true));
                }

                let should_flush =
                    is_last && (!self.has_call || prefix_match == PrefixMatch::Partial);
                self.emit_text(if should_flush { self.buffer.len() } else { text_length });
                None
            }
            (ParserState::Call { start, is_tagged, sent_bytes }, Some(tool_config)) => {
                self.read_call(tool_config, start, is_tagged, sent_bytes, status)
            }
            (ParserState::AfterCall, Some(ToolCallConfig { format: call_format, .. })) => {
                let next_call =
                    [",", ";", ""].map(|separator| match_prefix(&self.buffer, &[separator, "{"]));
                let next_call = next_call.into_iter().fold(PrefixMatch::Mismatch, PrefixMatch::max);
                match (next_call, match_prefix(&self.buffer, &[call_format.close.trim()])) {
                    (PrefixMatch::Full(length), _) => {
                        Some(call_state(length, call_format.tag.is_some()))
                    }
                    (PrefixMatch::Partial, _) if !is_last => None,
                    _ if call_format.close.is_empty() => Some(ParserState::Text),
                    (_, PrefixMatch::Full(length)) => {
                        self.consume(length);
                        Some(ParserState::Text)
                    }
                    (PrefixMatch::Mismatch, PrefixMatch::Mismatch) => Some(ParserState::Text),
                    _ => None,
                }
            }
        }
    }

    fn read_reasoning(&mut self, is_last: bool) -> Option<ParserState> {
        let (offset, prefix_match) = find_pattern(&self.buffer, &[self.rules.reasoning.close]);
        let is_closed = matches!(prefix_match, PrefixMatch::Full(_));
        let end = if is_last && !is_closed { self.buffer.len() } else { offset };

        if self.rules.separates_reasoning {
            let text = self.consume(self.buffer[..end].trim_end().len());
            let text = if self.has_reasoning { &text } else { text.trim_start() };
            self.has_reasoning |= !text.is_empty();
            self.pending_chunk.reasoning.push_str(text);
        } else {
            self.emit_text(end);
        }

        let PrefixMatch::Full(length) = match_prefix(&self.buffer, &[self.rules.reasoning.close])
        else {
            return None;
        };
        self.consume_reasoning_tag(length);
        self.trim_leading_space = self.rules.separates_reasoning;
        Some(ParserState::ContentStart)
    }

    fn read_call(
        &mut self,
        tool_config: &ToolCallConfig,
        start: usize,
        is_tagged: bool,
        sent_bytes: Option<usize>,
        status: StreamStatus,
    ) -> Option<ParserState> {
        let json = &self.buffer[start..];
        let may_repair = tool_config.repair_grammar.is_some()
            && self.last_repair_offset != Some(self.consumed_bytes + start);

        let mut values = Deserializer::from_str(json).into_iter::<Value>();
        let is_incomplete = match values.next() {
            Some(Ok(_)) => {
                let length = values.byte_offset();
                let ObjectKind::Call(mut call, is_valid) =
                    tool_config.classify_object(&json[..length], is_tagged)
                else {
                    self.emit_text(start + length);
                    return Some(ParserState::Text);
                };

                self.needs_repair = may_repair && !is_valid;
                if self.needs_repair {
                    return None;
                }

                if let Some(sent_bytes) = sent_bytes {
                    call = GeneratedToolCall {
                        name: String::new(),
                        arguments: call.arguments.get(sent_bytes..).unwrap_or_default().into(),
                    };
                }

                self.pending_chunk.tool_calls.push(call);
                self.consume(start + length);
                self.has_call = true;
                self.trim_leading_space = true;
                return Some(
                    match (tool_config.is_parallel, tool_config.format.supports_multiple_calls) {
                        (false, _) => ParserState::Done,
                        (true, true) => ParserState::AfterCall,
                        // The chat template would reject a second call when the client sends it back.
                        (true, false) => ParserState::Text,
                    },
                );
            }
            Some(Err(error)) => error.is_eof(),
            None => true,
        };

        if is_incomplete && status == StreamStatus::Ongoing && tool_config.repair_grammar.is_some()
        {
            return None;
        }

        let Some((name, arguments_start)) = tool_config.parse_call_header(json) else {
            if is_incomplete && status == StreamStatus::Ongoing {
                return None;
            }
            self.has_truncated_call |= self.is_call_required();
            self.emit_text(start + json.len().min(1));
            return Some(ParserState::Text);
        };

        self.needs_repair = may_repair && (!is_incomplete || status == StreamStatus::Finished);
        if self.needs_repair {
            return None;
        }

        let arguments = &json[arguments_start..];
        if sent_bytes != Some(arguments.len()) {
            let name = if sent_bytes.is_none() { name } else { "" }.into();
            self.pending_chunk.tool_calls.push(GeneratedToolCall {
                name,
                arguments: arguments[sent_bytes.unwrap_or(0)..].into(),
            });
        }

        if status == StreamStatus::Ongoing {
            self.state = ParserState::Call { start, is_tagged, sent_bytes: Some(arguments.len()) };
            return None;
        }

        self.has_truncated_call = true;
        Some(ParserState::Done)
    }

    fn consume_reasoning_tag(&mut self, length: usize) {
        if self.rules.separates_reasoning {
            drop(self.consume(length))
        } else {
            self.emit_text(length)
        }
    }

    /// Emits `length` buffered bytes as text, or discards them if the response must be a tool call.
    fn emit_text(&mut self, length: usize) {
        let text = self.consume(length);
        let text =
            if self.trim_leading_space && !self.has_text { text.trim_start() } else { &text };
        if !self.is_call_required() {
            self.has_text |= !text.is_empty();
            self.pending_chunk.text.push_str(text);
        }
    }

    fn consume(&mut self, length: usize) -> String {
        self.consumed_bytes += length;
        self.buffer.drain(..length).collect()
    }
}

/// Returns the state for a call whose opening brace is at offset `length - 1` in the buffer.
fn call_state(length: usize, is_tagged: bool) -> ParserState {
    ParserState::Call { start: length - 1, is_tagged, sent_bytes: None }
}
