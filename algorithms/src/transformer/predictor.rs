//! A trained language model that continues prompts.

use std::ops::ControlFlow;
use std::sync::Arc;

use burn::tensor::Device;

use crate::algorithm::{
    GenerateInput, ModelDescriptor, Predictor, Prompt, Request, RequestError, Response,
};
use crate::error::AlgorithmError;
use crate::parameters::Table;
use crate::transformer::chat::ChatTemplate;
use crate::transformer::decoder::Decoder;
use crate::transformer::sampling::next_token;
use crate::transformer::settings::{self, Parameters};
use crate::weights::load_weights;
use data::TextTokenizer;

/// Longest prompt. Only its last window is read, and encoding it must take no more than
/// milliseconds.
const PROMPT_BYTES_MAX: usize = 256 << 10;
/// Most tokens of one answer: a request holds the model while it runs.
const MAX_TOKENS_MAX: u32 = 8192;
/// With a higher one all tokens are equally likely to three digits.
const TEMPERATURE_MAX: f32 = 100.0;

/// A language model ready to answer.
pub(super) struct TextPredictor {
    decoder: Decoder,
    /// Shared, so that a stream of text can borrow it while the decoder moves on.
    tokenizer: Arc<TextTokenizer>,
    /// Tokens of the tokenizer: fewer than the model's if the vocabulary was padded.
    known: usize,
    /// The token with which every text begins.
    start: Option<u32>,
    /// Tokens that end an answer.
    end_tokens: Vec<u32>,
    /// Makes a prompt of a conversation.
    chat: Option<ChatTemplate>,
}

impl TextPredictor {
    pub(super) fn load(
        descriptor: &ModelDescriptor,
        weights: &[u8],
        device: &Device,
    ) -> Result<Self, AlgorithmError> {
        let (parameters, tokenizer) = Parameters::read(descriptor)?;
        let architecture = parameters.architecture;
        let table = Table::of(&architecture.model(0.0));
        let params = table.by_block(&load_weights(&table, weights, device)?);
        let start = parameters.start_token.filter(|_| parameters.has_start);
        let (known, end_tokens) = (tokenizer.vocabulary(), parameters.end_tokens);
        let decoder = Decoder::new(architecture, params, device);
        let name = |token: Option<&u32>| token.and_then(|&token| tokenizer.token(token));
        let chat = parameters.chat_template.map(|template| ChatTemplate {
            template,
            start_token: name(parameters.start_token.as_ref()),
            end_token: name(end_tokens.first()),
        });
        Ok(Self { decoder, tokenizer: Arc::new(tokenizer), known, start, end_tokens, chat })
    }

    fn check_input(&self, input: &GenerateInput) -> Result<(), RequestError> {
        let refuse = |message: String| Err(RequestError(message));
        let (name, is_chat) = match input.prompt {
            Prompt::Text(_) => ("prompt", false),
            Prompt::Chat(_) => ("messages", true),
        };
        if is_chat && self.chat.is_none() {
            return refuse(
                "this model has no chat template, so it cannot read `messages`: send a `prompt`"
                    .into(),
            );
        }
        let found = input.prompt.bytes();
        if found == 0 {
            return refuse(format!("`{name}` is empty, expected some text to continue"));
        }
        if found > PROMPT_BYTES_MAX {
            return refuse(format!(
                "`{name}` has {found} bytes, expected at most {PROMPT_BYTES_MAX}"
            ));
        }
        if input.max_tokens == 0 || input.max_tokens > MAX_TOKENS_MAX {
            let found = input.max_tokens;
            return refuse(format!("`max_tokens` is {found}, expected 1 to {MAX_TOKENS_MAX}"));
        }
        if !(0.0..=TEMPERATURE_MAX).contains(&input.temperature) {
            let found = input.temperature;
            return refuse(format!("`temperature` is {found}, expected 0 to {TEMPERATURE_MAX}"));
        }
        if input.top_k == Some(0) {
            return refuse("`top_k` is 0, expected at least 1, or leave it out".into());
        }
        Ok(())
    }

    /// Logits after appending `token`. If the window is full, half of it is dropped first:
    /// positions are absolute, so dropping one token would mean reading the whole window again for
    /// every token.
    fn advance(&mut self, context: &mut Vec<u32>, token: u32) -> Vec<f32> {
        context.push(token);
        if self.decoder.room() > 0 {
            return self.decoder.read(&[token]);
        }
        let kept = (self.decoder.window() / 2).max(1);
        context.drain(..context.len() - kept);
        self.decoder.clear();
        self.decoder.read(context)
    }
}

impl Predictor for TextPredictor {
    fn predict(&mut self, requests: Vec<Request>) -> Vec<Result<Response, RequestError>> {
        let mut answer = |request: Request| {
            self.check(&request)?;
            match request {
                Request::Generate(input) => {
                    self.generate(&input, &mut |_| ControlFlow::Continue(()))
                }
                Request::Image(_) => Err(wrong_kind()),
            }
        };
        requests.into_iter().map(&mut answer).collect()
    }

    fn generate(
        &mut self,
        input: &GenerateInput,
        emit: &mut dyn FnMut(&str) -> ControlFlow<()>,
    ) -> Result<Response, RequestError> {
        self.check_input(input)?;
        let rendered;
        let prompt = match (&input.prompt, &self.chat) {
            (Prompt::Text(text), _) => text,
            (Prompt::Chat(messages), Some(template)) => {
                rendered = template.render(messages).map_err(RequestError)?;
                &rendered
            }
            (Prompt::Chat(_), None) => return Err(wrong_kind()),
        };
        let mut context = self.tokenizer.encode(prompt).map_err(RequestError)?;
        if context.is_empty() {
            return Err(RequestError("`prompt` has no tokens: give it some text".into()));
        }
        // The template of a conversation puts it where it belongs.
        if matches!(input.prompt, Prompt::Text(_)) {
            context.splice(0..0, self.start);
        }
        let window = self.decoder.window();
        context.drain(..context.len().saturating_sub(window));
        self.decoder.clear();
        let mut logits = self.decoder.read(&context);
        let tokenizer = Arc::clone(&self.tokenizer);
        let (mut stream, mut text) = (tokenizer.stream(), String::new());
        let (mut tokens, mut stopped, mut ended) = (0, false, false);
        while tokens < input.max_tokens && !stopped {
            if !logits.iter().all(|logit| logit.is_finite()) {
                return Err(RequestError("the model's arithmetic overflows on this text".into()));
            }
            let token = next_token(&logits[..self.known], input, u64::from(tokens));
            ended = self.end_tokens.contains(&token);
            if ended {
                break;
            }
            tokens += 1;
            let piece = stream.push(token);
            text.push_str(&piece);
            stopped = !piece.is_empty() && emit(&piece).is_break();
            if tokens < input.max_tokens && !stopped {
                logits = self.advance(&mut context, token);
            }
        }
        let rest = stream.finish();
        if !rest.is_empty() && !stopped {
            text.push_str(&rest);
            stopped = emit(&rest).is_break();
        }
        let finish_reason = match (stopped, ended) {
            (true, _) => "stopped",
            (false, true) => "stop",
            (false, false) => "length",
        };
        Ok(Response::Text { text, tokens, finish_reason: finish_reason.into() })
    }

    fn request_types(&self) -> Vec<String> {
        settings::schema().request_types
    }

    fn check(&self, request: &Request) -> Result<(), RequestError> {
        match request {
            Request::Generate(input) => self.check_input(input),
            Request::Image(_) => Err(wrong_kind()),
        }
    }
}

fn wrong_kind() -> RequestError {
    RequestError("this model continues text, found an image: send a `prompt`".into())
}
