//! Tokenizes fine-tuning examples and selects the tokens that contribute to the loss.
//!
//! Each response is preceded by exactly the tokens that a serving endpoint would build from the
//! earlier messages. Usually every turn extends the previous one, so a conversation needs only one
//! sequence. If the template rewrites earlier turns, as Qwen3's does, each response needs its own
//! sequence.

use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::text::conversation::{Conversation, Message};
use crate::text::layout::{ChatRenderer, RenderScope, SpecialTokens};
use crate::tokenizer::TextTokenizer;

/// Limits the responses per conversation, because each is rendered with all preceding messages.
const MAX_RESPONSES: usize = 1000;
/// Roles that are known to be either prompt or response. `ipython` is Llama's name for `tool`.
const KNOWN_ROLES: [&str; 6] = ["assistant", "system", "developer", "user", "tool", "ipython"];
/// Rendered in place of a response, to find where the template puts it.
const RESPONSE_PLACEHOLDER: &str = "cohortanswer";

pub(super) const TRUNCATED_RESPONSE_WARNING: &str = "the chat template drops part of a response, \
    such as its reasoning, so that part is not trained on";
pub(super) const DROPPED_TOOL_CALL_WARNING: &str =
    "the chat template leaves out a call to a tool, so that call is not trained on";
const DROPPED_NAME_WARNING: &str = "the chat template leaves out the assistant's `name`";
pub(super) const UNCLOSED_REASONING_WARNING: &str = "the chat template begins every response with \
    a reasoning block, but this response does not close it with </think>, so the model will not \
    learn to answer after it";
const UNPROMPTED_RESPONSE_WARNING: &str =
    "a response before the first user message is not trained on";
const TRAILING_MESSAGES_WARNING: &str = "the messages after the last response are not trained on";

/// Warnings about what a model will not learn.
type TemplateWarnings = BTreeSet<&'static str>;

/// Warns about any part of a response that is missing from `text`, the rendered conversation.
pub(crate) fn find_template_warnings(conversation: &Conversation, text: &str) -> TemplateWarnings {
    let mut warnings = TemplateWarnings::new();
    let mut rest = text;
    for response in conversation.messages.iter().filter(|message| message.role == "assistant") {
        rest = check_response_rendered(response, text, rest, &mut warnings);
    }
    warnings
}

/// Searches for `response` in `rest`, a suffix of `text`, and returns what follows its content.
/// Compares only words, because templates change the whitespace and tags around reasoning.
fn check_response_rendered<'a>(
    response: &Message,
    text: &str,
    rest: &'a str,
    warnings: &mut TemplateWarnings,
) -> &'a str {
    let skip_past = |rest: &'a str, word: &str| Some(rest.split_once(word)?.1);
    let response_parts = [&response.reasoning, &response.content];
    let words = response_parts
        .into_iter()
        .flat_map(|it| it.split(|letter: char| !letter.is_alphanumeric()));
    let after_content =
        words.filter(|word| !word.eq_ignore_ascii_case("think")).try_fold(rest, skip_past);
    warnings.extend(after_content.is_none().then_some(TRUNCATED_RESPONSE_WARNING));

    let after_calls =
        response.tool_calls.iter().map(|call| call.name.as_str()).try_fold(rest, skip_past);
    warnings.extend(after_calls.is_none().then_some(DROPPED_TOOL_CALL_WARNING));
    warnings.extend(
        response.name.as_deref().filter(|name| !text.contains(name)).map(|_| DROPPED_NAME_WARNING),
    );
    after_content.unwrap_or(rest)
}

/// Controls how conversations and completions are tokenized into training examples.
#[derive(Clone, Copy, Debug)]
pub struct FineTuningOptions<'a> {
    /// The model's tokenizer.
    pub tokenizer: &'a TextTokenizer,
    /// The tokens that start the model's prompts and end its responses.
    pub special_tokens: SpecialTokens<'a>,
    /// Whether prompt tokens also contribute to the loss.
    pub loss_on_prompts: bool,
    /// Maximum number of tokens per example.
    pub max_length: usize,
    /// Advice shown to the user when an example exceeds `max_length`.
    pub overlength_hint: &'a str,
}

/// A sequence of tokens that attend to each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TrainingSequence {
    pub(crate) tokens: Vec<u32>,
    /// The ranges that contribute to the loss, in order. There is at least one, and none includes
    /// the first token.
    pub(crate) loss_spans: Vec<Range<usize>>,
}

impl TrainingSequence {
    /// Creates a sequence whose loss covers the tokens from `start` onward.
    pub(crate) fn new(tokens: Vec<u32>, start: usize) -> Result<Self, String> {
        let loss_span = start.max(1)..tokens.len();
        if loss_span.is_empty() {
            return Err("has no tokens to train on".into());
        }
        Ok(Self { tokens, loss_spans: Vec::from([loss_span]) })
    }
}

impl FineTuningOptions<'_> {
    /// Tokenizes a plain-text prompt and its completion.
    pub(crate) fn encode_completion(
        &self,
        prompt: &str,
        response: &str,
    ) -> Result<TrainingSequence, String> {
        if self.loss_on_prompts {
            return self.encode_with_full_loss(&format!("{prompt}{response}"), false);
        }
        if response.is_empty() {
            return Err("has no answer: its `completion` is empty".into());
        }

        let (tokens, start) = self.encode_pair(prompt, response)?;
        let (start_token, end_token) =
            self.special_tokens.missing_from(&tokens, false, self.tokenizer);
        let tokens = start_token.into_iter().chain(tokens).chain(end_token).collect();
        TrainingSequence::new(tokens, start + usize::from(start_token.is_some()))
    }

    /// Tokenizes a conversation that the template renders as `text`. `is_trainable` selects, by
    /// index, the messages that may contribute to the loss.
    pub(crate) fn encode_conversation(
        &self,
        conversation: &Conversation,
        text: &str,
        is_trainable: impl Fn(usize) -> bool,
        render: ChatRenderer<'_>,
    ) -> Result<(Vec<TrainingSequence>, TemplateWarnings), String> {
        if self.loss_on_prompts {
            return Ok((
                vec![self.encode_with_full_loss(text, true)?],
                find_template_warnings(conversation, text),
            ));
        }

        let mut roles =
            conversation.messages.iter().map(|message| message.role.as_str()).enumerate();
        if let Some((index, role)) =
            roles.find(|(index, role)| is_trainable(*index) && !KNOWN_ROLES.contains(role))
        {
            return Err(format!(
                "message {} has the role `{role:.40}` and would not be trained on: use `system`, \
                 `user`, `assistant` (also with `tool_calls`) or `tool`, or give it `\"weight\": \
                 0`",
                index + 1
            ));
        }

        // Skip an assistant greeting that opens the conversation, since no request can prompt for
        // it.
        let is_response = |index: &usize| {
            conversation.messages[*index].role == "assistant" && is_trainable(*index)
        };
        let response_indices: Vec<usize> =
            (1..conversation.messages.len()).filter(is_response).collect();
        if response_indices.len() > MAX_RESPONSES {
            return Err(format!(
                "has {} responses, expected at most {MAX_RESPONSES}",
                response_indices.len()
            ));
        }

        let mut sequences = Vec::<TrainingSequence>::new();
        let mut warnings = TemplateWarnings::new();
        warnings.extend(is_response(&0).then_some(UNPROMPTED_RESPONSE_WARNING));
        let is_unanswered =
            conversation.messages.last().is_some_and(|last| last.role != "assistant");
        warnings.extend(is_unanswered.then_some(TRAILING_MESSAGES_WARNING));

        for &index in response_indices.iter().rev() {
            let Message { content, tool_calls, reasoning, .. } = &conversation.messages[index];
            if content.trim().is_empty() && tool_calls.is_empty() && reasoning.is_empty() {
                return Err(format!("has an empty response: message {} has no content", index + 1));
            }

            let turn = match self.encode_turn(conversation, index, render, &mut warnings) {
                Ok(turn) => turn,
                // Some templates cannot render a prompt without a user message.
                Err(_)
                    if !conversation.messages[..index]
                        .iter()
                        .any(|message| message.role == "user") =>
                {
                    warnings.insert(UNPROMPTED_RESPONSE_WARNING);
                    continue;
                }
                Err(reason) => return Err(reason),
            };

            match sequences.last_mut() {
                // This turn is a prefix of the later sequence, so that sequence can train it too.
                Some(later_sequence)
                    if later_sequence.tokens[..later_sequence.loss_spans[0].start]
                        .starts_with(&turn.tokens) =>
                {
                    later_sequence.loss_spans.splice(..0, turn.loss_spans);
                }
                // Stop early, because the caller rejects overlong examples.
                _ if turn.tokens.len() > self.max_length => return Ok((vec![turn], warnings)),
                _ => sequences.push(turn),
            }
        }

        if sequences.is_empty() {
            return Err(
                "has no answer to train on: expected a message from the `assistant` after a prompt"
                    .into(),
            );
        }
        sequences.reverse();
        Ok((sequences, warnings))
    }

    fn encode_with_full_loss(
        &self,
        text: &str,
        is_rendered: bool,
    ) -> Result<TrainingSequence, String> {
        let tokens = self.tokenizer.encode(text)?;
        let (start_token, end_token) =
            self.special_tokens.missing_from(&tokens, is_rendered, self.tokenizer);
        TrainingSequence::new(start_token.into_iter().chain(tokens).chain(end_token).collect(), 0)
    }

    /// Tokenizes the response in message `index`, together with its prompt.
    fn encode_turn(
        &self,
        conversation: &Conversation,
        index: usize,
        render: ChatRenderer<'_>,
        warnings: &mut TemplateWarnings,
    ) -> Result<TrainingSequence, String> {
        let prompt = render(conversation, RenderScope::Prompt(index))?;
        let text = render(conversation, RenderScope::First(index + 1))?;
        let response_offset = if text.starts_with(&prompt) {
            prompt.len()
        } else {
            // The prompt ends with text that a completed turn lacks, such as an opening reasoning
            // tag.
            let mut probe_conversation = conversation.clone();
            probe_conversation.messages[index] = Message::new("assistant", RESPONSE_PLACEHOLDER);
            let probe_text = render(&probe_conversation, RenderScope::First(index + 1))?;
            let probe_prefix = probe_text
                .rsplit_once(RESPONSE_PLACEHOLDER)
                .ok_or("the chat template drops its response")?
                .0;
            let common_prefix = text.chars().zip(probe_prefix.chars()).take_while(|(a, b)| a == b);
            common_prefix.map(|(letter, _)| letter.len_utf8()).sum()
        };

        let response = &conversation.messages[index];
        check_response_rendered(response, &text, &text[response_offset..], warnings);
        let closes_reasoning =
            response.content.contains("</think>") || text[response_offset..].contains("</think>");
        warnings.extend(
            (prompt.trim_end().ends_with("<think>") && !closes_reasoning)
                .then_some(UNCLOSED_REASONING_WARNING),
        );

        let (mut tokens, start) =
            self.encode_pair(&text[..response_offset], &text[response_offset..])?;
        match self.find_end_of_turn(&tokens[start..], &response.content) {
            Some(end) => tokens.truncate(start + end + 1),
            None => tokens.extend(self.special_tokens.ends.first()),
        }
        TrainingSequence::new(tokens, start)
    }

    /// Returns the index of the end token, if the template put one after `content`.
    fn find_end_of_turn(&self, response: &[u32], content: &str) -> Option<usize> {
        let is_end = |token: &u32| self.special_tokens.ends.contains(token);
        let last_end = response.iter().rposition(is_end)?;
        let rest = self.decode_from(response, last_end + 1);
        if !rest.trim().is_empty() && content.trim_end().ends_with(rest.trim()) {
            return None;
        }

        // A conversation may close with a second end token. Generation stops at the first.
        let trailing_run = (0..=last_end).rev().take_while(|&index| {
            is_end(&response[index]) || self.tokenizer.is_blank(&response[index..=index])
        });
        trailing_run.filter(|&index| is_end(&response[index])).last()
    }

    /// Tokenizes a prompt and response. Also returns the index of the response's first token.
    fn encode_pair(&self, prompt: &str, response: &str) -> Result<(Vec<u32>, usize), String> {
        let mut separate_tokens = self.tokenizer.encode(prompt)?;
        let joint_tokens = self.tokenizer.encode(&format!("{prompt}{response}"))?;
        let common_length =
            separate_tokens.iter().zip(&joint_tokens).take_while(|(a, b)| a == b).count();
        let start = separate_tokens.len();
        if common_length == start {
            return Ok((joint_tokens, start));
        }

        // A token spans the boundary between prompt and response. At inference the prompt is
        // tokenized alone, so prefer tokenizing the two separately. Fall back to the joint tokens
        // if that changes the text, as it does with tokenizers that prepend a space.
        separate_tokens.extend(self.tokenizer.encode(response)?);
        let decodes_identically = self.decode_from(&separate_tokens, common_length)
            == self.decode_from(&joint_tokens, common_length);
        Ok(if decodes_identically {
            (separate_tokens, start)
        } else {
            (joint_tokens, common_length)
        })
    }

    /// Decodes the tokens from `offset` onward.
    fn decode_from(&self, tokens: &[u32], offset: usize) -> String {
        let mut stream = self.tokenizer.stream(&tokens[..offset]);
        let text: String = tokens[offset..].iter().map(|&token| stream.push(token)).collect();
        text + &stream.finish()
    }
}
