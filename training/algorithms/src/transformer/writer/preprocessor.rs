//! Validates and tokenizes generation requests. This needs no weights, so other threads do it while
//! the model computes.

mod error;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use data::{Conversation, TextTokenizer};
use grammar::Vocabulary;

pub use self::error::GenerateInputError;
use super::sequence::SequenceState;
use crate::generation::{AdapterSelection, GenerateInput, Prompt, ScoredToken};
use crate::request::RequestError;
use crate::transformer::adapter::BASE_MODEL_NAME;
use crate::transformer::chat::{
    ChatTemplate, PromptPreview, ReasoningFormat, RenderPurpose, ToolCallFormat,
};
use crate::transformer::parameters::TransformerConfig;

/// Keeps the time to tokenize a prompt within milliseconds.
const MAX_PROMPT_BYTES: usize = 256 << 10;
const MAX_COMPLETION_TOKENS: u32 = 8192;
/// Above this temperature, all tokens are equally likely to three digits.
const MAX_TEMPERATURE: f32 = 100.0;
/// Stop sequences are limited in number and size, because all are searched for after every token.
const MAX_STOP_SEQUENCES: usize = 64;
const MAX_STOP_BYTES: usize = 1024;
/// Maximum number of alternatives reported per token.
const MAX_TOP_LOGPROBS: u32 = 20;
/// Limits the tokens and alternatives reported for one request body. Each entry takes about 100
/// bytes.
const MAX_LOGPROB_ENTRIES: u64 = 1 << 20;

impl GenerateInput {
    /// Validates the settings that do not depend on the model.
    ///
    /// # Errors
    /// Reports the first setting that is out of range.
    pub fn check(&self) -> Result<(), GenerateInputError> {
        let (field, size) = match &self.prompt {
            Prompt::Text(text) => ("prompt", text.len()),
            Prompt::Chat(conversation) => ("messages", conversation.text_bytes()),
            // For token IDs, only check that the prompt is not empty.
            Prompt::Tokens(tokens) => ("prompt", usize::from(!tokens.is_empty())),
        };
        if size == 0 {
            return Err(GenerateInputError::EmptyPrompt { field });
        }
        if size > MAX_PROMPT_BYTES {
            return Err(GenerateInputError::PromptTooLong { field, bytes: size });
        }

        let max_tokens = if self.is_unlimited { MAX_COMPLETION_TOKENS } else { self.max_tokens };
        for (name, value, min, max) in [
            ("max_tokens", max_tokens, u32::from(!self.echo), MAX_COMPLETION_TOKENS),
            ("min_tokens", self.min_tokens, 0, max_tokens),
            ("logprobs", self.logprobs.unwrap_or(0), 0, MAX_TOP_LOGPROBS),
        ] {
            if !(min..=max).contains(&value) {
                return Err(GenerateInputError::CountOutOfRange { field: name, value, min, max });
            }
        }

        if let Some(temperature) = self.temperature.filter(|t| !(0.0..=MAX_TEMPERATURE).contains(t))
        {
            return Err(GenerateInputError::TemperatureOutOfRange { value: temperature });
        }
        for (name, value) in [("top_k", self.top_k), ("truncate", self.truncate)] {
            if value == Some(0) {
                return Err(GenerateInputError::ZeroLimit { field: name });
            }
        }

        if self.stop.len() > MAX_STOP_SEQUENCES {
            let count = self.stop.len();
            return Err(GenerateInputError::TooManyStops { count });
        }
        let mut lengths = self.stop.iter().map(String::len);
        if let Some(length) = lengths.find(|bytes| !(1..=MAX_STOP_BYTES).contains(bytes)) {
            return Err(GenerateInputError::StopLength { bytes: length });
        }

        if let Some((_, bias)) = self.logit_bias.iter().find(|it| !(-100.0..=100.0).contains(&it.1))
        {
            return Err(GenerateInputError::LogitBiasOutOfRange { value: *bias });
        }

        self.sampling_options.validate()
    }
}

/// Prepares requests using a language model's tokenizer, chat template and settings.
pub struct RequestPreprocessor {
    pub(super) tokenizer: Arc<TextTokenizer>,
    pub(super) parameters: TransformerConfig,
    chat_template: Option<ChatTemplate>,
    reasoning_tags: ReasoningFormat,
    /// The bytes of every token, and whether it is special.
    token_bytes: OnceLock<Vec<(Vec<u8>, bool)>>,
    grammar_vocabulary: OnceLock<Arc<Vocabulary>>,
}

impl RequestPreprocessor {
    pub(super) fn new(parameters: TransformerConfig, tokenizer: TextTokenizer) -> Self {
        let chat_template = parameters.compile_chat_template(&tokenizer, RenderPurpose::Prompt);
        let reasoning_tags = chat_template.as_ref().map(|chat_template| {
            chat_template.reasoning_format(|tag| tokenizer.token_to_id(tag).is_some())
        });
        Self {
            chat_template,
            reasoning_tags: reasoning_tags.unwrap_or_default(),
            parameters: TransformerConfig { tokenizer: None, ..parameters },
            tokenizer: Arc::new(tokenizer),
            token_bytes: OnceLock::new(),
            grammar_vocabulary: OnceLock::new(),
        }
    }

    /// Returns the names of the model's adapters.
    pub fn adapter_names(&self) -> Vec<String> {
        self.parameters.adapters.keys().cloned().collect()
    }

    /// Returns an error message if only an earlier version of the model had an adapter called
    /// `name`.
    pub fn removed_adapter_message(&self, name: &str) -> Option<String> {
        let TransformerConfig { adapters, removed_adapters, .. } = &self.parameters;
        (removed_adapters.contains(name) && !adapters.contains_key(name)).then(|| {
            format!(
                "the adapter `{name}` has been removed from this model: use one of `{}`",
                self.format_adapter_names()
            )
        })
    }

    fn format_adapter_names(&self) -> String {
        [vec![BASE_MODEL_NAME.to_owned()], self.adapter_names()].concat().join("`, `")
    }

    /// Previews how the chat template renders a conversation. The preview is empty if the template
    /// rejects it; [`Self::prepare_requests`] reports the reason.
    pub fn preview(&self, conversation: &Conversation) -> PromptPreview {
        let chat_template =
            self.chat_template.as_ref().filter(|_| conversation.text_bytes() <= MAX_PROMPT_BYTES);
        chat_template
            .and_then(|chat_template| chat_template.preview(conversation, self.reasoning_tags).ok())
            .unwrap_or_default()
    }

    pub(super) fn special_token_name(&self, token: u32) -> Option<String> {
        self.tokenizer.id_to_token(token).filter(|_| self.tokenizer.is_special(token))
    }

    /// Returns whether `name` delimits reasoning or tool calls. Some tokenizers treat these tags as
    /// special tokens.
    pub(super) fn is_tag(&self, name: &str) -> bool {
        self.tool_call_format().is_some_and(|call_format| {
            [self.reasoning_tags.open, self.reasoning_tags.close, call_format.close.trim()]
                .contains(&name)
                || call_format.tag == Some(name)
        })
    }

    /// Returns the maximum context length in tokens.
    pub fn context_length(&self) -> usize {
        self.parameters.architecture.sequence_length
    }

    /// Returns the model's tool call format, or `None` if it has no chat template.
    pub fn tool_call_format(&self) -> Option<ToolCallFormat> {
        self.chat_template.as_ref().map(ChatTemplate::tool_call_format)
    }

    /// Decodes `tokens`, skipping special tokens.
    pub fn decode(&self, tokens: &[u32]) -> String {
        let mut stream = self.tokenizer.stream(&[]);
        tokens.iter().map(|token| stream.push(*token)).collect::<String>() + &stream.finish()
    }

    /// Validates and tokenizes all requests in one request body.
    ///
    /// # Errors
    /// Returns the index of the first invalid request, and the reason.
    pub fn prepare_requests(
        &self,
        inputs: Vec<GenerateInput>,
    ) -> Result<Vec<SequenceState>, (usize, RequestError)> {
        let mut sequences: Vec<SequenceState> = Vec::with_capacity(inputs.len());
        let mut logprob_entries = 0;
        let entries_per_request = MAX_LOGPROB_ENTRIES / inputs.len().max(1) as u64;
        for (index, input) in inputs.into_iter().enumerate() {
            let invalid_request = |message| (index, RequestError::Invalid(message));
            let mut sequence =
                self.prepare_sequence(input, sequences.last()).map_err(|error| (index, error))?;
            if let Some(top_logprobs) = sequence.input.logprobs {
                sequence.limit_to_capacity(
                    sequence.prompt.len()
                        + (entries_per_request / u64::from(1 + top_logprobs)) as usize
                        - 1,
                );
            }

            logprob_entries += sequence.max_logprob_entries();
            if logprob_entries > MAX_LOGPROB_ENTRIES {
                return Err(invalid_request(format!(
                    "the body requests the log-probabilities of more than {MAX_LOGPROB_ENTRIES} \
                     tokens and alternatives: request fewer alternatives, or send several requests"
                )));
            }
            sequences.push(sequence);
        }

        Ok(sequences)
    }

    fn prepare_sequence(
        &self,
        mut input: GenerateInput,
        previous: Option<&SequenceState>,
    ) -> Result<SequenceState, RequestError> {
        self.check(&input)?;

        let has_same_prompt = |other: &&SequenceState| {
            (&other.input.prompt, other.input.truncate) == (&input.prompt, input.truncate)
        };
        let (tokens, omitted_fields) = match previous.filter(has_same_prompt) {
            Some(earlier_sequence) => {
                (earlier_sequence.prompt.clone(), earlier_sequence.output.omitted_fields.clone())
            }
            None => self.encode_prompt(&input)?,
        };

        // The last generated token is never fed back to the model, hence the `+ 1`.
        let remaining_tokens = (self.context_length() - tokens.len() + 1) as u32;
        if input.is_unlimited || (!self.has_sliding_window() && input.max_tokens > remaining_tokens)
        {
            input.max_tokens = remaining_tokens;
        }

        // Build the lazy tables now, so that they do not stall the generation loop.
        if input.echo || input.logprobs.is_some() {
            self.token_bytes();
        }
        if input.grammar.is_some()
            || input.response_parsing.as_ref().is_some_and(|it| it.tool_calling.is_some())
        {
            self.grammar_vocabulary();
        }

        let adapter = self.resolve_adapter(&input.adapter)?;
        let mut sequence = SequenceState::new(self, input, tokens, adapter);
        sequence.output.omitted_fields = omitted_fields;
        Ok(sequence)
    }

    /// Runs the checks that do not require tokenizing the prompt.
    pub(super) fn check(&self, input: &GenerateInput) -> Result<(), String> {
        let ids = match &input.prompt {
            Prompt::Text(_) => &[][..],
            Prompt::Chat(_) => self.require_chat_template().map(|_| &[][..])?,
            Prompt::Tokens(tokens) => &tokens[..],
        };
        input.check()?;

        let biased_tokens = Vec::from_iter(input.logit_bias.iter().map(|it| it.0));
        let max_token_id = self.tokenizer.vocabulary_size() as u32 - 1;
        let stops = &input.stop_tokens[..];
        for (name, tokens) in
            [("prompt", ids), ("logit_bias", &biased_tokens), ("stop_token_ids", stops)]
        {
            if let Some(invalid_token) = tokens.iter().find(|token| **token > max_token_id) {
                return Err(format!(
                    "`{name}` has the token {invalid_token}, expected 0 to {max_token_id}"
                ));
            }
        }

        self.resolve_adapter(&input.adapter).map(drop)
    }

    fn require_chat_template(&self) -> Result<&ChatTemplate, String> {
        self.chat_template.as_ref().ok_or_else(|| {
            "this model has no chat template, so it cannot read `messages`: send a `prompt`".into()
        })
    }

    /// Returns the adapter's index, or `None` for the base model.
    fn resolve_adapter(&self, requested: &AdapterSelection) -> Result<Option<usize>, String> {
        let index_of =
            |name: &String| self.parameters.adapters.keys().position(|candidate| candidate == name);
        match requested {
            AdapterSelection::Named(name)
                if name == BASE_MODEL_NAME || index_of(name).is_some() =>
            {
                Ok(index_of(name))
            }
            AdapterSelection::Named(name) => {
                Err(self.removed_adapter_message(name).unwrap_or_else(|| {
                    format!(
                        "this model has no adapter {name:?}, expected one of `{}`",
                        self.format_adapter_names()
                    )
                }))
            }
            AdapterSelection::Default => {
                Ok(self.parameters.default_adapter.as_ref().and_then(index_of))
            }
        }
    }

    /// Tokenizes the prompt and checks that it fits in the context. Also returns what the chat
    /// template omitted.
    fn encode_prompt(
        &self,
        input: &GenerateInput,
    ) -> Result<(Vec<u32>, Vec<String>), RequestError> {
        let rendered;
        let mut omitted_fields = Vec::new();
        // For conversations, the chat template inserts the start token.
        let (field, text, start_token) = match &input.prompt {
            Prompt::Text(text) => ("prompt", text.as_str(), self.parameters.prompt_start_token()),
            Prompt::Tokens(_) => ("prompt", "", None),
            Prompt::Chat(conversation) => {
                (rendered, omitted_fields) =
                    self.require_chat_template()?.render_checked(conversation)?;
                ("messages", rendered.as_str(), None)
            }
        };

        let mut tokens = match &input.prompt {
            Prompt::Tokens(tokens) => tokens.clone(),
            Prompt::Text(_) | Prompt::Chat(_) => {
                self.tokenizer.encode(text).map_err(String::from)?
            }
        };
        if tokens.is_empty() {
            return Err(format!("`{field}` has no tokens: provide some text").into());
        }

        tokens.splice(0..0, start_token);
        if let Some(max_length) = input.truncate.map(|max_length| max_length as usize) {
            let first_dropped = usize::from(start_token.is_some() && max_length > 1);
            tokens.drain(first_dropped..first_dropped + tokens.len().saturating_sub(max_length));
        }

        let token_count = tokens.len();
        let context_length = self.context_length();
        if token_count > context_length {
            return Err(RequestError::ContextLengthExceeded(format!(
                "`{field}` has {token_count} tokens, but this model's maximum context length is {context_length} \
                 tokens: shorten it"
            )));
        }
        match self.tokenizer.find_unknown_character(text) {
            Some(character) => Err(format!(
                "`{field}` has the character {character:?}, for which the model's tokenizer has no token"
            ).into()),
            None => Ok((tokens, omitted_fields)),
        }
    }

    /// Returns whether generation may continue once the context is full, by dropping the oldest
    /// tokens. This works only for models trained from scratch in Cohort, whose training windows
    /// start at arbitrary positions.
    fn has_sliding_window(&self) -> bool {
        let TransformerConfig { is_imported, start_token, chat_template, .. } = &self.parameters;
        !is_imported && start_token.is_none() && chat_template.is_none()
    }

    /// Returns the prompt suffix needed to decode the next tokens. The suffix starts at a character
    /// boundary.
    pub(super) fn decoding_context<'a>(&self, prompt: &'a [u32]) -> &'a [u32] {
        let mut tails = (0..prompt.len()).rev().take(16).map(|from| &prompt[from..]);
        let first_char = |tail: &[u32]| self.decode(tail).chars().next();
        let is_complete_char = |character| character != char::REPLACEMENT_CHARACTER;
        tails.find(|tail| first_char(tail).is_some_and(is_complete_char)).unwrap_or(prompt)
    }

    fn token_bytes(&self) -> &[(Vec<u8>, bool)] {
        self.token_bytes.get_or_init(|| self.tokenizer.token_bytes())
    }

    pub(super) fn grammar_vocabulary(&self) -> Arc<Vocabulary> {
        Arc::clone(self.grammar_vocabulary.get_or_init(|| {
            let end_tokens: BTreeSet<u32> = self.parameters.end_tokens.iter().copied().collect();
            let visible_bytes = |(id, (bytes, is_special)): (u32, &(Vec<u8>, bool))| {
                let is_hidden =
                    *is_special && !str::from_utf8(bytes).is_ok_and(|it| self.is_tag(it));
                if is_hidden || end_tokens.contains(&id) { Vec::new() } else { bytes.clone() }
            };
            Arc::new(Vocabulary::new(&Vec::from_iter(
                (0..).zip(self.token_bytes()).map(visible_bytes),
            )))
        }))
    }

    pub(super) fn token_logprob(&self, id: u32, logprob: Option<f32>) -> ScoredToken {
        let (bytes, special) = self.token_bytes()[id as usize].clone();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        ScoredToken { id, text, bytes, special, logprob, top: Vec::new() }
    }
}
