//! The request and response types for text generation.

use std::sync::Arc;

use data::Conversation;
use serde::{Deserialize, Serialize};

use crate::sampling_options::SamplingOptions;
use crate::transformer::chat::{ReasoningFormat, ToolCallFormat};

/// The input that a language model continues.
#[derive(Clone, Debug, PartialEq)]
pub enum Prompt {
    /// Plain text.
    Text(String),
    /// A conversation for the assistant to continue. Shared when a request asks for several
    /// completions.
    Chat(Arc<Conversation>),
    /// Raw token IDs. No start token is added.
    Tokens(Vec<u32>),
}

impl Prompt {
    /// Returns the approximate size in memory.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Chat(conversation) => conversation.text_bytes(),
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

/// Selects the LoRA adapter that handles a request. The name `base` selects no adapter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AdapterSelection {
    /// The model's default adapter, if it has one.
    #[default]
    Default,
    /// The adapter with this name. An unknown name is an error.
    Named(String),
}

/// A text generation request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GenerateInput {
    /// The prompt, which must not be empty.
    pub prompt: Prompt,
    /// The maximum number of prompt tokens. A longer prompt loses tokens from its start.
    pub truncate: Option<u32>,
    /// The adapter to generate with.
    pub adapter: AdapterSelection,
    /// The maximum number of tokens to generate. May be 0 only with `echo`.
    pub max_tokens: u32,
    /// Ignores `max_tokens` and generates as many tokens as the context and KV cache can hold.
    pub is_unlimited: bool,
    /// End tokens and stop sequences have no effect until this many tokens are generated.
    pub min_tokens: u32,
    /// Whether to continue past the model's end tokens.
    pub ignore_eos: bool,
    /// The output ends just before the first of these strings.
    pub stop: Vec<String>,
    /// Additional end tokens.
    pub stop_tokens: Vec<u32>,
    /// The sampling temperature, where 0 means greedy decoding. Defaults to the model's setting, or
    /// 1.
    pub temperature: Option<f32>,
    /// Samples from only the `k` most likely tokens. Defaults to the model's setting, or no limit.
    pub top_k: Option<u32>,
    /// Penalties and nucleus sampling. Unset values default to the model's settings.
    pub sampling_options: SamplingOptions,
    /// Biases added to the logits of the given tokens.
    pub logit_bias: Vec<(u32, f32)>,
    /// The same seed and request produce the same text. Defaults to a random seed.
    pub seed: Option<u64>,
    /// Reports each token's log probability, plus this many of the most likely tokens at its
    /// position.
    pub logprobs: Option<u32>,
    /// Whether to report the prompt's tokens too.
    pub echo: bool,
    /// The grammar that the output must match.
    pub grammar: Option<grammar::Grammar>,
    /// How to extract reasoning and tool calls from the output. If `None`, all output is plain
    /// text.
    pub response_parsing: Option<Arc<ResponseParsing>>,
}

/// Describes how a chat response is split into reasoning, text and tool calls.
#[derive(Clone, Debug, PartialEq)]
pub struct ResponseParsing {
    /// The tags that enclose reasoning, and whether the prompt has already opened them.
    pub reasoning: ReasoningFormat,
    /// Whether reasoning is returned separately from the text.
    pub separates_reasoning: bool,
    /// The tool calling setup, or `None` if the response cannot call tools.
    pub tool_calling: Option<ToolCallConfig>,
}

/// The tool calls that a response may contain.
#[derive(Clone, Debug, PartialEq)]
pub struct ToolCallConfig {
    /// The syntax in which the model writes calls.
    pub format: ToolCallFormat,
    /// The name of each tool, and the JSON Schema of its arguments.
    pub tools: Vec<(String, String)>,
    /// Whether generation continues after the first call.
    pub is_parallel: bool,
    /// If set, the model first writes each call without constraints. An invalid call is then
    /// regenerated with this grammar, starting at its opening brace. If `None`, no repair is
    /// needed, because the request's grammar allows only valid calls.
    pub repair_grammar: Option<grammar::Grammar>,
}

/// A tool call, or a streamed fragment of one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GeneratedToolCall {
    /// The tool's name, or empty if this fragment continues the previous call.
    pub name: String,
    /// The arguments exactly as the model wrote them.
    pub arguments: String,
}

impl GenerateInput {
    /// Expands this request into `count` independently seeded requests. The first keeps the
    /// original seed.
    pub fn into_choices(self, count: u32) -> Vec<Self> {
        // Scramble the index with the golden-ratio constant. With a plain `seed + index`, requests
        // with neighboring seeds would share outputs.
        let seed = |index| Some(self.seed? ^ u64::from(index).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        (0..count).map(|index| Self { seed: seed(index), ..self.clone() }).collect()
    }
}

/// The result of a text generation request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Completion {
    /// The generated text, without the prompt or stop sequence.
    pub text: String,
    /// The reasoning, if `response_parsing` separates it from the text.
    #[serde(skip)]
    pub reasoning: String,
    /// The tool calls extracted by `response_parsing`.
    #[serde(skip)]
    pub tool_calls: Vec<GeneratedToolCall>,
    /// The request fields that the chat template left out of the prompt, such as
    /// `messages[0].name`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "left_out")]
    pub omitted_fields: Vec<String>,
    /// The number of generated tokens, excluding the end token.
    pub tokens: u32,
    /// The number of prompt tokens.
    #[serde(skip)]
    pub prompt_tokens: u32,
    /// The number of prompt tokens reused from another request's computation.
    #[serde(skip)]
    pub cached_tokens: u32,
    /// The number of leading tokens that were dropped because the context was full.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "forgotten")]
    pub evicted_tokens: u32,
    /// `stop` if the text ended, or `length` if it reached `max_tokens` or the context limit. With
    /// `response_parsing`, this can also be `tool_calls`.
    pub finish_reason: String,
    /// The stop sequence that ended generation.
    #[serde(skip)]
    pub stop: Option<String>,
    /// The end token that ended generation. Set only with `logprobs`.
    #[serde(skip)]
    pub end_token: Option<ScoredToken>,
    /// The seed that reproduces this text.
    #[serde(skip)]
    pub seed: u64,
    /// Every generated token, including those of a stop sequence. Set only with `logprobs`.
    #[serde(skip)]
    pub logprobs: Vec<ScoredToken>,
    /// Every prompt token. Set only with `echo`.
    #[serde(skip)]
    pub prompt: Vec<ScoredToken>,
}

impl Completion {
    /// Appends a streamed delta.
    pub(crate) fn append(&mut self, delta: &CompletionDelta) {
        self.text.push_str(&delta.text);
        self.reasoning.push_str(&delta.reasoning);
        for call in &delta.tool_calls {
            match self.tool_calls.last_mut().filter(|_| call.name.is_empty()) {
                Some(last) => last.arguments.push_str(&call.arguments),
                None => self.tool_calls.push(call.clone()),
            }
        }
    }
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

/// A token with its log probability.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ScoredToken {
    /// The token ID.
    pub id: u32,
    /// The token's bytes as a string, with U+FFFD for incomplete characters.
    pub text: String,
    /// The bytes that the token adds to the text, or the name of a special token.
    pub bytes: Vec<u8>,
    /// Whether this is a control token rather than part of the text.
    pub special: bool,
    /// The log probability before penalties, bias, grammar and temperature. `None` for the first
    /// prompt token.
    pub logprob: Option<f32>,
    /// The most likely tokens at this position, in descending order.
    pub top: Vec<ScoredToken>,
}

/// An increment of a streamed completion.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CompletionDelta {
    /// The new text. Empty while a character is incomplete or the text may be the start of a stop
    /// sequence.
    pub text: String,
    /// Extends [`Completion::reasoning`].
    pub reasoning: String,
    /// Extends [`Completion::tool_calls`].
    pub tool_calls: Vec<GeneratedToolCall>,
    /// The new token, if any. A tool call's tokens arrive together. Set only with `logprobs`.
    pub logprobs: Vec<ScoredToken>,
    /// The prompt's tokens. Set only with `echo`, in the first delta.
    pub prompt: Vec<ScoredToken>,
}
