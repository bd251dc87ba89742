//! Checks requests and turns them into tokens. It needs no weights, so other threads do this while
//! the model computes.

mod error;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use data::{Conversation, TextTokenizer};
use grammar::Vocabulary;

pub use self::error::GenerateInputError;
use super::draft::Draft;
use crate::generation::{Adapter, GenerateInput, Prompt, Scored};
use crate::request::RequestError;
use crate::transformer::adapter::BASE;
use crate::transformer::chat::{CallForm, ChatTemplate, Preview, Purpose, Thought};
use crate::transformer::parameters::Parameters;

/// Longest prompt: encoding it must take no more than milliseconds.
const PROMPT_BYTES_MAX: usize = 256 << 10;
/// Most tokens of one answer.
const MAX_TOKENS_MAX: u32 = 8192;
/// With a higher one all tokens are equally likely to three digits.
const TEMPERATURE_MAX: f32 = 100.0;
/// Most stop sequences, and most bytes of each: all are searched for after every token.
const STOPS_MAX: usize = 64;
const STOP_BYTES_MAX: usize = 1024;
/// Most alternatives of a token.
const TOP_MAX: u32 = 20;
/// Most tokens and alternatives that the answers to one body report: each takes some 100 bytes.
const SCORED_MAX: u64 = 1 << 20;

impl GenerateInput {
    /// Checks what is the same for all models.
    ///
    /// # Errors
    /// The first setting that is out of its range.
    pub fn check(&self) -> Result<(), GenerateInputError> {
        let (name, found) = match &self.prompt {
            Prompt::Text(text) => ("prompt", text.len()),
            Prompt::Chat(talk) => ("messages", talk.bytes()),
            Prompt::Tokens(tokens) => ("prompt", usize::from(!tokens.is_empty())),
        };
        if found == 0 {
            return Err(GenerateInputError::EmptyPrompt { field: name });
        }
        if found > PROMPT_BYTES_MAX {
            return Err(GenerateInputError::PromptTooLong { field: name, bytes: found });
        }
        let max_tokens = if self.is_unlimited { MAX_TOKENS_MAX } else { self.max_tokens };
        for (name, found, least, most) in [
            ("max_tokens", max_tokens, u32::from(!self.echo), MAX_TOKENS_MAX),
            ("min_tokens", self.min_tokens, 0, max_tokens),
            ("logprobs", self.logprobs.unwrap_or(0), 0, TOP_MAX),
        ] {
            if !(least..=most).contains(&found) {
                return Err(GenerateInputError::CountOutOfRange {
                    field: name,
                    value: found,
                    min: least,
                    max: most,
                });
            }
        }
        if let Some(found) = self.temperature.filter(|t| !(0.0..=TEMPERATURE_MAX).contains(t)) {
            return Err(GenerateInputError::TemperatureOutOfRange { value: found });
        }
        for (name, value) in [("top_k", self.top_k), ("truncate", self.truncate)] {
            if value == Some(0) {
                return Err(GenerateInputError::ZeroLimit { field: name });
            }
        }
        if self.stop.len() > STOPS_MAX {
            let found = self.stop.len();
            return Err(GenerateInputError::TooManyStops { count: found });
        }
        let mut lengths = self.stop.iter().map(String::len);
        if let Some(found) = lengths.find(|bytes| !(1..=STOP_BYTES_MAX).contains(bytes)) {
            return Err(GenerateInputError::StopLength { bytes: found });
        }
        if let Some((_, found)) =
            self.logit_bias.iter().find(|it| !(-100.0..=100.0).contains(&it.1))
        {
            return Err(GenerateInputError::LogitBiasOutOfRange { value: *found });
        }
        self.shaping.check()
    }
}

/// The tokenizer, the chat template and the settings of a language model.
pub struct Reader {
    pub(super) tokenizer: Arc<TextTokenizer>,
    pub(super) parameters: Parameters,
    chat: Option<ChatTemplate>,
    thought: Thought,
    /// The bytes of every token, and whether it is special.
    spelling: OnceLock<Vec<(Vec<u8>, bool)>>,
    vocabulary: OnceLock<Arc<Vocabulary>>,
}

impl Reader {
    pub(super) fn new(parameters: Parameters, tokenizer: TextTokenizer) -> Self {
        let chat = parameters.chat(&tokenizer, Purpose::Prompt);
        let thought = chat.as_ref().map(|chat| chat.thought(|tag| tokenizer.id(tag).is_some()));
        Self {
            chat,
            thought: thought.unwrap_or_default(),
            parameters: Parameters { tokenizer: None, ..parameters },
            tokenizer: Arc::new(tokenizer),
            spelling: OnceLock::new(),
            vocabulary: OnceLock::new(),
        }
    }

    /// The names of the model's adapters.
    pub fn adapters(&self) -> Vec<String> {
        self.parameters.adapters.keys().cloned().collect()
    }

    /// What to tell a caller, if an earlier version of the model had an adapter of this name.
    pub fn removed_adapter(&self, name: &str) -> Option<String> {
        let Parameters { adapters, removed_adapters, .. } = &self.parameters;
        (removed_adapters.contains(name) && !adapters.contains_key(name)).then(|| {
            format!(
                "the adapter `{name}` has been removed from this model: use one of `{}`",
                self.names()
            )
        })
    }

    fn names(&self) -> String {
        [vec![BASE.to_owned()], self.adapters()].concat().join("`, `")
    }

    /// What the chat template makes of a conversation. Nothing if it refuses it: [`Self::read`] says why.
    pub fn preview(&self, talk: &Conversation) -> Preview {
        let chat = self.chat.as_ref().filter(|_| talk.bytes() <= PROMPT_BYTES_MAX);
        chat.and_then(|chat| chat.preview(talk, self.thought).ok()).unwrap_or_default()
    }

    pub(super) fn special_name(&self, token: u32) -> Option<String> {
        self.tokenizer.token(token).filter(|_| self.tokenizer.is_special(token))
    }

    /// Whether a name stands around thoughts or calls. Some tokenizers make special tokens of those.
    pub(super) fn is_tag(&self, name: &str) -> bool {
        self.call_form().is_some_and(|form| {
            [self.thought.open, self.thought.close, form.close.trim()].contains(&name)
                || form.tag == Some(name)
        })
    }

    /// Tokens of the longest context.
    pub fn window(&self) -> usize {
        self.parameters.architecture.sequence_length
    }

    /// How the model calls tools; `None` if it has no chat template.
    pub fn call_form(&self) -> Option<CallForm> {
        self.chat.as_ref().map(ChatTemplate::call_form)
    }

    /// The text of tokens, without the special ones.
    pub fn decode(&self, tokens: &[u32]) -> String {
        let mut stream = self.tokenizer.stream(&[]);
        tokens.iter().map(|token| stream.push(*token)).collect::<String>() + &stream.finish()
    }

    /// Prepares the requests of one body.
    ///
    /// # Errors
    /// The place of the first request that the model cannot answer, and why.
    pub fn read(&self, inputs: Vec<GenerateInput>) -> Result<Vec<Draft>, (usize, RequestError)> {
        let mut drafts: Vec<Draft> = Vec::with_capacity(inputs.len());
        let (mut scored, share) = (0, SCORED_MAX / inputs.len().max(1) as u64);
        for (at, input) in inputs.into_iter().enumerate() {
            let refuse = |message| (at, RequestError::Invalid(message));
            let mut draft = self.draft(input, drafts.last()).map_err(|error| (at, error))?;
            if let Some(top) = draft.input.logprobs {
                draft.fit(draft.prompt.len() + (share / u64::from(1 + top)) as usize - 1);
            }
            scored += draft.scored_max();
            if scored > SCORED_MAX {
                return Err(refuse(format!(
                    "the body asks for the log-probabilities of more than {SCORED_MAX} tokens and \
                     alternatives: ask for fewer alternatives, or send several bodies"
                )));
            }
            drafts.push(draft);
        }
        Ok(drafts)
    }

    fn draft(
        &self,
        mut input: GenerateInput,
        previous: Option<&Draft>,
    ) -> Result<Draft, RequestError> {
        self.check(&input)?;
        let is_twin = |other: &&Draft| {
            (&other.input.prompt, other.input.truncate) == (&input.prompt, input.truncate)
        };
        let (tokens, left_out) = match previous.filter(is_twin) {
            Some(twin) => (twin.prompt.clone(), twin.written.left_out.clone()),
            None => self.encode(&input)?,
        };
        let room = (self.window() - tokens.len() + 1) as u32;
        if input.is_unlimited || (!self.slides() && input.max_tokens > room) {
            input.max_tokens = room;
        }
        // Now, and not between two steps.
        if input.echo || input.logprobs.is_some() {
            self.spelling();
        }
        if input.grammar.is_some()
            || input.splitting.as_ref().is_some_and(|it| it.calling.is_some())
        {
            self.vocabulary();
        }
        let adapter = self.adapter(&input.adapter)?;
        let mut draft = Draft::new(self, input, tokens, adapter);
        draft.written.left_out = left_out;
        Ok(draft)
    }

    /// Checks all that needs no tokenising.
    pub(super) fn check(&self, input: &GenerateInput) -> Result<(), String> {
        let ids = match &input.prompt {
            Prompt::Text(_) => &[][..],
            Prompt::Chat(_) => self.template().map(|_| &[][..])?,
            Prompt::Tokens(tokens) => &tokens[..],
        };
        input.check()?;
        let biased = Vec::from_iter(input.logit_bias.iter().map(|it| it.0));
        let last = self.tokenizer.vocabulary() as u32 - 1;
        let stops = &input.stop_tokens[..];
        for (name, tokens) in [("prompt", ids), ("logit_bias", &biased), ("stop_token_ids", stops)]
        {
            if let Some(found) = tokens.iter().find(|token| **token > last) {
                return Err(format!("`{name}` has the token {found}, expected 0 to {last}"));
            }
        }
        self.adapter(&input.adapter).map(drop)
    }

    fn template(&self) -> Result<&ChatTemplate, String> {
        self.chat.as_ref().ok_or_else(|| {
            "this model has no chat template, so it cannot read `messages`: send a `prompt`".into()
        })
    }

    /// The index of an adapter; `None` is the base model.
    fn adapter(&self, wanted: &Adapter) -> Result<Option<usize>, String> {
        let place = |name: &String| self.parameters.adapters.keys().position(|own| own == name);
        match wanted {
            Adapter::Named(name) if name == BASE || place(name).is_some() => Ok(place(name)),
            Adapter::Named(name) => Err(self.removed_adapter(name).unwrap_or_else(|| {
                format!("this model has no adapter {name:?}, expected one of `{}`", self.names())
            })),
            Adapter::Default => Ok(self.parameters.default_adapter.as_ref().and_then(place)),
        }
    }

    /// All tokens of a prompt, if they fit the context, and what the chat template has left out.
    fn encode(&self, input: &GenerateInput) -> Result<(Vec<u32>, Vec<String>), RequestError> {
        let rendered;
        let mut left_out = Vec::new();
        // The template of a conversation puts the start token where it belongs.
        let (name, text, start) = match &input.prompt {
            Prompt::Text(text) => ("prompt", text.as_str(), self.parameters.start()),
            Prompt::Tokens(_) => ("prompt", "", None),
            Prompt::Chat(talk) => {
                (rendered, left_out) = self.template()?.render_checked(talk)?;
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
            return Err(format!("`{name}` has no tokens: give it some text").into());
        }
        tokens.splice(0..0, start);
        if let Some(kept) = input.truncate.map(|kept| kept as usize) {
            let first = usize::from(start.is_some() && kept > 1);
            tokens.drain(first..first + tokens.len().saturating_sub(kept));
        }
        let (found, window) = (tokens.len(), self.window());
        if found > window {
            return Err(RequestError::ContextLengthExceeded(format!(
                "`{name}` has {found} tokens, but this model's maximum context length is {window} \
                 tokens: shorten it"
            )));
        }
        match self.tokenizer.unknown_character(text) {
            Some(letter) => Err(format!(
                "`{name}` has the character {letter:?}, for which the model's tokenizer has no token"
            ).into()),
            None => Ok((tokens, left_out)),
        }
    }

    /// Whether a text may go on when the context is full. Only models that were trained here from the
    /// beginning have learnt from windows that begin anywhere.
    fn slides(&self) -> bool {
        let Parameters { is_imported, start_token, chat_template, .. } = &self.parameters;
        !is_imported && start_token.is_none() && chat_template.is_none()
    }

    /// The end of a prompt that the text of the next tokens depends on: from a whole character on.
    pub(super) fn tail<'a>(&self, prompt: &'a [u32]) -> &'a [u32] {
        let mut tails = (0..prompt.len()).rev().take(16).map(|from| &prompt[from..]);
        let first = |tail: &[u32]| self.decode(tail).chars().next();
        let is_whole = |letter| letter != char::REPLACEMENT_CHARACTER;
        tails.find(|tail| first(tail).is_some_and(is_whole)).unwrap_or(prompt)
    }

    fn spelling(&self) -> &[(Vec<u8>, bool)] {
        self.spelling.get_or_init(|| self.tokenizer.spelling())
    }

    pub(super) fn vocabulary(&self) -> Arc<Vocabulary> {
        Arc::clone(self.vocabulary.get_or_init(|| {
            let ends: BTreeSet<u32> = self.parameters.end_tokens.iter().copied().collect();
            let text = |(id, (bytes, is_special)): (u32, &(Vec<u8>, bool))| {
                let is_hidden =
                    *is_special && !str::from_utf8(bytes).is_ok_and(|it| self.is_tag(it));
                if is_hidden || ends.contains(&id) { Vec::new() } else { bytes.clone() }
            };
            Arc::new(Vocabulary::new(&Vec::from_iter((0..).zip(self.spelling()).map(text))))
        }))
    }

    pub(super) fn scored(&self, id: u32, logprob: Option<f32>) -> Scored {
        let (bytes, special) = self.spelling()[id as usize].clone();
        let text = String::from_utf8_lossy(&bytes).into_owned();
        Scored { id, text, bytes, special, logprob, top: Vec::new() }
    }
}
