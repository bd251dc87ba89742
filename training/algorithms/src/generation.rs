//! What a language model is asked, and what it answers.

use std::sync::Arc;

use data::Conversation;
use serde::{Deserialize, Serialize};

use crate::shaping::Shaping;
use crate::transformer::chat::{CallForm, Thought};

/// What a language model continues.
#[derive(Clone, Debug, PartialEq)]
pub enum Prompt {
    /// A text.
    Text(String),
    /// A conversation, to be continued by the assistant. Several answers share it.
    Chat(Arc<Conversation>),
    /// Tokens as they are: no start token is added.
    Tokens(Vec<u32>),
}

impl Prompt {
    /// Its size in memory, roughly.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Chat(conversation) => conversation.bytes(),
            Self::Tokens(tokens) => size_of_val(&tokens[..]),
        }
    }
}

impl Default for Prompt {
    fn default() -> Self {
        Self::Text(String::new())
    }
}

impl From<String> for Prompt {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<&str> for Prompt {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

/// Which adapter of a model answers. The name `base` means none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Adapter {
    /// The one that the model names as its default, if any.
    #[default]
    Default,
    /// This one; an unknown name is an error.
    Named(String),
}

/// A text to continue.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GenerateInput {
    /// Not empty.
    pub prompt: Prompt,
    /// Keep only so many tokens, from the end of the prompt.
    pub truncate: Option<u32>,
    /// Who answers.
    pub adapter: Adapter,
    /// Largest number of tokens to generate; 0 only with `echo`.
    pub max_tokens: u32,
    /// Instead of `max_tokens`: as many as the context and the cache hold.
    pub is_unlimited: bool,
    /// No end token and no stop sequence ends the answer before it has so many.
    pub min_tokens: u32,
    /// The model's end tokens do not end the answer.
    pub ignore_eos: bool,
    /// The answer ends before the first of these texts.
    pub stop: Vec<String>,
    /// Further end tokens.
    pub stop_tokens: Vec<u32>,
    /// 0: always the most likely token; absent: the model's own, or 1.
    pub temperature: Option<f32>,
    /// Choose among this many of the most likely tokens; absent: the model's own number, or all.
    pub top_k: Option<u32>,
    /// Penalties and the nucleus; what is absent is the model's own.
    pub shaping: Shaping,
    /// Added to the logits of these tokens.
    pub logit_bias: Vec<(u32, f32)>,
    /// The same seed and request give the same text; absent: a random one.
    pub seed: Option<u64>,
    /// Report the probability of every token, and so many of the most likely tokens at its place.
    pub logprobs: Option<u32>,
    /// Report the tokens of the prompt, too.
    pub echo: bool,
    /// What the answer must match.
    pub grammar: Option<grammar::Grammar>,
    /// How the answer is taken apart; absent: all of it is text.
    pub splitting: Option<Arc<Splitting>>,
}

/// Which parts the answer in a conversation can have.
#[derive(Clone, Debug, PartialEq)]
pub struct Splitting {
    /// The tags around its thought, and whether the prompt has begun one.
    pub thought: Thought,
    /// Whether the thought is kept out of the text.
    pub separates_thought: bool,
    /// Absent: it has no calls.
    pub calling: Option<Calling>,
}

/// The calls that an answer can have.
#[derive(Clone, Debug, PartialEq)]
pub struct Calling {
    /// How the model writes them.
    pub form: CallForm,
    /// The name of each tool, and the JSON Schema of its arguments.
    pub tools: Vec<(String, String)>,
    /// Whether the answer goes on after the first.
    pub is_parallel: bool,
    /// The model writes a call as it likes. If that is not valid, it writes it again, with this grammar from the opening
    /// brace on. Absent: the grammar of the answer allows nothing but valid calls.
    pub repair: Option<grammar::Grammar>,
}

/// A call of a tool, or a piece of one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Called {
    /// Empty if it continues the call before it.
    pub name: String,
    /// As the model has written them.
    pub arguments: String,
}

impl GenerateInput {
    /// Requests for `count` independent answers. The first one has this seed.
    pub fn choices(self, count: u32) -> Vec<Self> {
        // Not `seed + at`, or requests with neighbouring seeds would share answers.
        let seed = |at| Some(self.seed? ^ u64::from(at).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        (0..count).map(|at| Self { seed: seed(at), ..self.clone() }).collect()
    }
}

/// A generated text.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Written {
    /// What was generated, without the prompt and the stop sequence.
    pub text: String,
    /// With `splitting`: the thought, if it is kept out of the text.
    #[serde(skip)]
    pub thought: String,
    /// With `splitting`: the calls.
    #[serde(skip)]
    pub calls: Vec<Called>,
    /// What the chat template has left out of the prompt, such as `messages[0].name`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_out: Vec<String>,
    /// Tokens generated, without the end token.
    pub tokens: u32,
    /// Tokens of the prompt.
    #[serde(skip)]
    pub prompt_tokens: u32,
    /// Those of them that were computed for another request.
    #[serde(skip)]
    pub cached_tokens: u32,
    /// Tokens at the beginning that the model did not see at the end, because its context was full.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub forgotten: u32,
    /// `stop` at the end of the text, or `length` after `max_tokens` or at the end of the context. With
    /// `splitting`, also `tool_calls`.
    pub finish_reason: String,
    /// The stop sequence that has ended it.
    #[serde(skip)]
    pub stop: Option<String>,
    /// With `logprobs`: the end token that has ended it.
    #[serde(skip)]
    pub end: Option<Scored>,
    /// The seed that gives this text again.
    #[serde(skip)]
    pub seed: u64,
    /// With `logprobs`: every generated token, also those of a stop sequence.
    #[serde(skip)]
    pub logprobs: Vec<Scored>,
    /// With `echo`: every token of the prompt.
    #[serde(skip)]
    pub prompt: Vec<Scored>,
}

impl Written {
    /// Adds the next part.
    pub(crate) fn add(&mut self, part: &Part) {
        self.text.push_str(&part.text);
        self.thought.push_str(&part.thought);
        for call in &part.calls {
            match self.calls.last_mut().filter(|_| call.name.is_empty()) {
                Some(last) => last.arguments.push_str(&call.arguments),
                None => self.calls.push(call.clone()),
            }
        }
    }
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

/// A token and how likely it was.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Scored {
    /// Its number.
    pub id: u32,
    /// Its bytes as a text, with U+FFFD for a part of a character.
    pub text: String,
    /// What it adds to a text; the name of a special token.
    pub bytes: Vec<u8>,
    /// Whether it controls the model, and is no part of a text.
    pub special: bool,
    /// Before penalties, bias, grammar and temperature. The first token of a prompt has none.
    pub logprob: Option<f32>,
    /// The most likely tokens at its place, the most likely first.
    pub top: Vec<Scored>,
}

/// The next part of a text that is being generated.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Part {
    /// Empty while a character is incomplete, or while the text may be the start of a stop sequence.
    pub text: String,
    /// More of [`Written::thought`].
    pub thought: String,
    /// More of [`Written::calls`].
    pub calls: Vec<Called>,
    /// With `logprobs`: the new token, if there is one. Those of a call come together.
    pub logprobs: Vec<Scored>,
    /// With `echo`, in the first part: the tokens of the prompt.
    pub prompt: Vec<Scored>,
}
