//! The state of one sequence during generation: samples tokens from logits, decodes them and
//! detects the end.
//!
//! The splitter separates the output into text, reasoning and tool calls. If a tool call is
//! invalid, the sequence rewinds and generates the rest of the call under a grammar.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use data::{StreamingDecoder, TextTokenizer};
use grammar::Matcher;
use inference::{
    Draw, DrawError, LogitRow, Sampler, SamplingParams, SequenceRequest, all_finite, log_sum_exp,
    top_tokens,
};
use ops::random;

use super::preprocessor::RequestPreprocessor;
use super::splitter::{OutputSplitter, StreamStatus};
use super::stops::StopMatcher;
use crate::generation::{Completion, CompletionDelta, GenerateInput, Prompt, ScoredToken};

/// The action that a sequence takes after a step.
pub(super) enum NextAction {
    Token(u32),
    /// A tool call was invalid, so generation resumes from [`SequenceState::scheduler_input`].
    Rewind,
    End,
}

/// A position to which the sequence can rewind: a token boundary at which all decoded text has
/// reached the splitter.
#[derive(Clone, Copy)]
struct RewindPoint {
    tokens: usize,
    bytes: usize,
}

/// A validated request and its output so far.
pub struct SequenceState {
    pub(super) input: GenerateInput,
    pub(super) prompt: Vec<u32>,
    adapter: Option<usize>,
    sampler: Sampler,
    /// Enforces the grammar. Created lazily at the first token, because each matcher copies the
    /// grammar and many sequences can be queued.
    matcher: Option<Matcher>,
    end_tokens: Vec<u32>,
    decoder: StreamingDecoder<Arc<TextTokenizer>>,
    stop_matcher: StopMatcher,
    splitter: Option<OutputSplitter>,
    generated_tokens: Vec<u32>,
    rewind_points: Vec<RewindPoint>,
    was_rewound: bool,
    /// Number of log-probabilities already streamed to the caller.
    emitted_logprobs: usize,
    pub(super) output: Completion,
}

impl SequenceState {
    pub(super) fn new(
        preprocessor: &RequestPreprocessor,
        input: GenerateInput,
        prompt: Vec<u32>,
        adapter: Option<usize>,
    ) -> Self {
        let model = &preprocessor.parameters;
        let options = input.sampling_options.with_defaults(model.sampling_options);
        let sampling = SamplingParams {
            temperature: input.temperature.or(model.temperature).unwrap_or(1.0),
            top_k: input.top_k.or(model.top_k).map_or(usize::MAX, |count| count.max(1) as usize),
            top_p: options.top_p.unwrap_or(1.0),
            min_p: options.min_p.unwrap_or(0.0),
            repetition_penalty: options.repetition_penalty.unwrap_or(1.0),
            presence_penalty: options.presence_penalty.unwrap_or(0.0),
            frequency_penalty: options.frequency_penalty.unwrap_or(0.0),
            logit_bias: input.logit_bias.clone(),
        };

        let end_tokens =
            model.end_tokens.iter().filter(|_| !input.ignore_eos).chain(&input.stop_tokens);
        let mut end_tokens: Vec<u32> = end_tokens.copied().collect();
        end_tokens.sort_unstable();
        end_tokens.dedup();

        let echoed_tokens = prompt.iter().filter(|_| input.echo);
        let output = Completion {
            prompt_tokens: prompt.len() as u32,
            seed: input.seed.unwrap_or_else(|| RandomState::new().hash_one(())),
            prompt: echoed_tokens.map(|token| preprocessor.token_logprob(*token, None)).collect(),
            ..Completion::default()
        };

        Self {
            sampler: Sampler::new(sampling, &prompt),
            decoder: StreamingDecoder::new(
                Arc::clone(&preprocessor.tokenizer),
                preprocessor.decoding_context(&prompt),
            ),
            stop_matcher: StopMatcher::new(input.stop.clone()),
            splitter: input.response_parsing.clone().map(OutputSplitter::new),
            generated_tokens: Vec::new(),
            rewind_points: vec![RewindPoint { tokens: 0, bytes: 0 }],
            was_rewound: false,
            emitted_logprobs: 0,
            input,
            prompt,
            adapter,
            matcher: None,
            end_tokens,
            output,
        }
    }

    pub(super) fn scheduler_input(&self) -> SequenceRequest {
        let needs_prompt_logits = self.input.echo && self.input.logprobs.is_some();
        SequenceRequest {
            tokens: [&self.prompt[..], &self.generated_tokens].concat(),
            adapter: self.adapter,
            needs_prompt_logits,
        }
    }

    /// Returns whether the next logits are for the first token of the response.
    pub(super) fn is_new(&self) -> bool {
        self.output.tokens == 0 && !self.was_rewound
    }

    /// Caps a request that has no token limit, so that the model reads at most `capacity` tokens.
    pub(super) fn limit_to_capacity(&mut self, capacity: usize) {
        if self.input.is_unlimited {
            let remaining_tokens = capacity.saturating_sub(self.prompt.len()) + 1;
            self.input.max_tokens = remaining_tokens.min(self.input.max_tokens as usize) as u32;
        }
    }

    /// Returns the maximum number of tokens fed to the model. The last generated token is never fed
    /// back.
    pub(super) fn max_length(&self) -> usize {
        self.prompt.len() + self.input.max_tokens.saturating_sub(1) as usize
    }

    /// Returns an upper bound on the number of reported tokens, including their top alternatives.
    pub(super) fn max_logprob_entries(&self) -> u64 {
        let completion_tokens = self.input.logprobs.map_or(0, |_| self.input.max_tokens);
        let tokens = self.output.prompt.len() as u64 + u64::from(completion_tokens);
        tokens * u64::from(1 + self.input.logprobs.unwrap_or(0))
    }

    /// Consumes one row of logits, emits any new output, and decides how to continue.
    pub(super) fn advance(
        &mut self,
        preprocessor: &RequestPreprocessor,
        row: LogitRow<'_>,
        emit: &mut dyn FnMut(CompletionDelta),
    ) -> Result<NextAction, String> {
        if !all_finite(row.logits) {
            return Err(DrawError::Overflow.to_string());
        }
        if !self.was_rewound {
            self.output.cached_tokens = row.cached_tokens as u32;
            self.output.evicted_tokens = row.truncated_tokens as u32;
        }

        // The model may have more tokens than its tokenizer.
        let vocabulary_size = preprocessor.tokenizer.vocabulary_size();
        let raw_logits = self.input.logprobs.map(|top| (row.logits.to_vec(), top as usize));
        let score = |token: u32| -> Option<ScoredToken> {
            let (logits, top) = raw_logits.as_ref()?;
            let log_normalizer = log_sum_exp(logits);
            let score_token = |id| {
                preprocessor.token_logprob(
                    id,
                    Some((f64::from(logits[id as usize]) - log_normalizer) as f32),
                )
            };
            let top =
                top_tokens(&logits[..vocabulary_size], *top).into_iter().map(score_token).collect();
            Some(ScoredToken { top, ..score_token(token) })
        };

        if let Some(prompt_token) = row.next_prompt_token {
            self.output.prompt[row.position + 1] = score(prompt_token).unwrap_or_default();
            return Ok(NextAction::Token(prompt_token));
        }
        if self.output.tokens == 0 && self.input.echo {
            emit(CompletionDelta {
                prompt: self.output.prompt.clone(),
                ..CompletionDelta::default()
            });
        }
        if self.input.max_tokens == 0 {
            return Ok(self.finish(preprocessor, "length", emit));
        }

        let token = match row.drawn_token {
            Some(token) => {
                token.inspect(|it| self.sampler.record(*it)).map_err(|it| it.to_string())
            }
            None => self.sample_token(preprocessor, &mut row.logits[..vocabulary_size]),
        }?;
        if self.end_tokens.contains(&token) {
            self.output.end_token = score(token);
            return Ok(self.finish(preprocessor, "stop", emit));
        }

        self.output.tokens += 1;
        self.generated_tokens.push(token);
        self.output.logprobs.extend(score(token));
        let text = self.decode_token(preprocessor, token);
        self.append_text(&text, emit);
        if let Some(splitter) = self
            .splitter
            .as_ref()
            .filter(|_| !text.is_empty() && !self.stop_matcher.has_buffered_text())
        {
            self.rewind_points.push(RewindPoint {
                tokens: self.generated_tokens.len(),
                bytes: splitter.total_bytes(),
            });
        }
        if self.rewind_invalid_call(preprocessor) {
            return Ok(NextAction::Rewind);
        }

        let is_grammar_complete = match &mut self.matcher {
            Some(matcher) => {
                matcher.advance(token).map_err(|error| error.to_string())?;
                matcher.must_end()
            }
            None => false,
        };
        let is_splitter_done = self.splitter.as_ref().is_some_and(OutputSplitter::is_done);
        Ok(if is_grammar_complete || is_splitter_done || self.output.stop.is_some() {
            self.finish(preprocessor, "stop", emit)
        } else if self.output.tokens >= self.input.max_tokens {
            self.finish(preprocessor, "length", emit)
        } else {
            NextAction::Token(token)
        })
    }

    /// Returns the text that `token` adds. Special tokens add none, unless they are the tags around
    /// reasoning or tool calls.
    fn decode_token(&mut self, preprocessor: &RequestPreprocessor, token: u32) -> String {
        let has_tags = matches!(self.input.prompt, Prompt::Chat(_)) || self.input.grammar.is_some();
        match preprocessor.special_token_name(token) {
            None => self.decoder.push(token),
            Some(name) if has_tags && preprocessor.is_tag(&name) => self.decoder.finish() + &name,
            Some(name) => {
                self.stop_matcher.push_special_token(&name);
                String::new()
            }
        }
    }

    /// If a tool call is invalid, rewinds to the longest prefix of the call that the repair grammar
    /// accepts. The rest is then generated under that grammar. Returns whether the sequence was
    /// rewound.
    fn rewind_invalid_call(&mut self, preprocessor: &RequestPreprocessor) -> bool {
        let grammar = self
            .input
            .response_parsing
            .as_ref()
            .and_then(|it| it.tool_calling.as_ref()?.repair_grammar.as_ref());
        let (Some(splitter), Some(grammar)) = (&mut self.splitter, grammar) else { return false };
        let Some((call, call_start)) = splitter.invalid_call() else { return false };

        let mut matcher = Matcher::new(grammar, preprocessor.grammar_vocabulary());
        let mut valid_points =
            self.rewind_points.partition_point(|point| point.bytes <= call_start);
        let mut valid_bytes = 0;
        while let Some(point) = self.rewind_points.get(valid_points)
            && point.tokens < self.input.max_tokens as usize
            && matcher.try_advance_text(&call[valid_bytes..point.bytes - call_start])
        {
            valid_points += 1;
            valid_bytes = point.bytes - call_start;
        }

        splitter.rewind(valid_bytes);
        self.rewind_points.truncate(valid_points);
        let tokens = self.rewind_points[valid_points - 1].tokens;
        self.generated_tokens.truncate(tokens);
        self.output.logprobs.truncate(tokens);
        self.emitted_logprobs = self.emitted_logprobs.min(tokens);
        self.output.tokens = tokens as u32;
        self.output.stop = None;
        self.output.end_token = None;

        self.stop_matcher.finish();
        self.decoder = StreamingDecoder::new(
            Arc::clone(&preprocessor.tokenizer),
            preprocessor.decoding_context(&self.scheduler_input().tokens),
        );
        self.sampler.rewind(&self.prompt, &self.generated_tokens);
        self.matcher = Some(matcher);
        self.was_rewound = true;
        true
    }

    fn sample_token(
        &mut self,
        preprocessor: &RequestPreprocessor,
        logits: &mut [f32],
    ) -> Result<u32, String> {
        let banned = if self.may_end() { &[][..] } else { &self.end_tokens };
        self.sampler.apply_penalties(logits, banned);
        if let Some(grammar) = self.input.grammar.as_ref().filter(|_| self.matcher.is_none()) {
            self.matcher = Some(Matcher::new(grammar, preprocessor.grammar_vocabulary()));
        }
        if let Some(matcher) = &mut self.matcher {
            matcher.mask_logits(logits, &self.end_tokens).map_err(|error| error.to_string())?;
        }
        let token = self.sampler.sample(logits, self.next_random_number());
        token.ok_or_else(|| DrawError::NoValidToken.to_string())
    }

    /// Describes how the backend can draw the next token. Only the host can apply a grammar.
    pub(super) fn plan_draw(&self, preprocessor: &RequestPreprocessor) -> Option<Draw> {
        if self.input.grammar.is_some() || self.matcher.is_some() {
            return None;
        }
        let banned = if self.may_end() { &[][..] } else { &self.end_tokens };
        let vocabulary_size = preprocessor.tokenizer.vocabulary_size();
        let mut draw = self.sampler.plan_draw(vocabulary_size, banned, self.next_random_number());
        draw.keeps_logits = self.input.logprobs.is_some();
        Some(draw)
    }

    fn may_end(&self) -> bool {
        self.output.tokens >= self.input.min_tokens
    }

    fn next_random_number(&self) -> f64 {
        let index = u64::from(self.output.tokens);
        let parts: [&[u8]; 2] = [&self.output.seed.to_le_bytes(), &index.to_le_bytes()];
        random::sample_unit_interval(&mut random::derive_rng("cohort generated token", &parts))
    }

    /// Emits the text that can no longer be part of a stop sequence.
    fn append_text(&mut self, text: &str, emit: &mut dyn FnMut(CompletionDelta)) {
        let (text, stop) = self.stop_matcher.push(text, self.may_end());
        self.output.stop = stop;
        self.emit_text(text, StreamStatus::Ongoing, emit);
    }

    /// Emits a chunk. While a tool call may still be rewound, the chunks are empty and only signal
    /// progress.
    fn emit_text(
        &mut self,
        text: String,
        status: StreamStatus,
        emit: &mut dyn FnMut(CompletionDelta),
    ) {
        let mut delta = match &mut self.splitter {
            Some(splitter) => splitter.push(&text, status),
            None => CompletionDelta { text, ..CompletionDelta::default() },
        };

        let may_rewind = self.splitter.as_ref().is_some_and(OutputSplitter::may_rewind);
        if !may_rewind {
            delta.logprobs = self.output.logprobs[self.emitted_logprobs..].to_vec();
            self.emitted_logprobs = self.output.logprobs.len();
        }
        if may_rewind || delta != CompletionDelta::default() {
            self.output.append(&delta);
            emit(delta);
        }
    }

    /// Flushes buffered text and sets the finish reason, or rewinds if the last tool call is
    /// invalid.
    fn finish(
        &mut self,
        preprocessor: &RequestPreprocessor,
        reason: &str,
        emit: &mut dyn FnMut(CompletionDelta),
    ) -> NextAction {
        if self.output.stop.is_none() {
            let rest = self.decoder.finish();
            self.append_text(&rest, emit);
        }

        let is_truncated = self.output.stop.is_some() || reason == "length";
        let buffered_text = self.stop_matcher.finish();
        self.emit_text(
            buffered_text,
            if is_truncated { StreamStatus::Truncated } else { StreamStatus::Finished },
            emit,
        );
        if self.rewind_invalid_call(preprocessor) {
            return NextAction::Rewind;
        }

        let reason = if self.output.stop.is_some() { "stop" } else { reason };
        self.output.finish_reason =
            self.splitter.as_ref().map_or(reason, |it| it.reason(reason)).into();
        NextAction::End
    }
}
