//! One answer while it is written: from logits to tokens, text and its end.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use data::{TextStream, TextTokenizer};
use grammar::Matcher;
use inference::{Row, Sampler, Sampling, Start, are_finite, log_total, most_likely};
use ops::random;

use super::reader::Reader;
use super::splitter::{Flow, Splitter};
use super::stops::Stops;
use crate::generation::{GenerateInput, Part, Prompt, Scored, Written};

/// What a sequence does after a step.
pub(super) enum Next {
    Token(u32),
    /// It goes on from [`Draft::start`], because a call was not valid.
    Rewind,
    End,
}

/// A place between two tokens at which no text is on its way to the splitter.
#[derive(Clone, Copy)]
struct Mark {
    tokens: usize,
    bytes: usize,
}

/// A checked request, and what has been written for it.
pub struct Draft {
    pub(super) input: GenerateInput,
    pub(super) prompt: Vec<u32>,
    adapter: Option<usize>,
    sampler: Sampler,
    /// Made for the first token, because each has a copy of the grammar, and many drafts can wait.
    matcher: Option<Matcher>,
    /// The tokens that end it.
    ends: Vec<u32>,
    stream: TextStream<Arc<TextTokenizer>>,
    stops: Stops,
    splitter: Option<Splitter>,
    /// The tokens so far.
    answer: Vec<u32>,
    /// The places to which it can go back.
    marks: Vec<Mark>,
    was_rewound: bool,
    /// Log-probabilities that have been passed on.
    scored: usize,
    pub(super) written: Written,
}

impl Draft {
    pub(super) fn new(
        reader: &Reader,
        input: GenerateInput,
        prompt: Vec<u32>,
        adapter: Option<usize>,
    ) -> Self {
        let own = &reader.parameters;
        let shaping = input.shaping.or(own.shaping);
        let sampling = Sampling {
            temperature: input.temperature.or(own.temperature).unwrap_or(1.0),
            top_k: input.top_k.or(own.top_k).map_or(usize::MAX, |count| count.max(1) as usize),
            top_p: shaping.top_p.unwrap_or(1.0),
            min_p: shaping.min_p.unwrap_or(0.0),
            repetition_penalty: shaping.repetition_penalty.unwrap_or(1.0),
            presence_penalty: shaping.presence_penalty.unwrap_or(0.0),
            frequency_penalty: shaping.frequency_penalty.unwrap_or(0.0),
            bias: input.logit_bias.clone(),
        };
        let ends = own.end_tokens.iter().filter(|_| !input.ignore_eos).chain(&input.stop_tokens);
        let mut ends: Vec<u32> = ends.copied().collect();
        ends.sort_unstable();
        ends.dedup();
        let echoed = prompt.iter().filter(|_| input.echo);
        let written = Written {
            prompt_tokens: prompt.len() as u32,
            seed: input.seed.unwrap_or_else(|| RandomState::new().hash_one(())),
            prompt: echoed.map(|token| reader.scored(*token, None)).collect(),
            ..Written::default()
        };
        Self {
            sampler: Sampler::new(sampling, &prompt),
            stream: TextStream::new(Arc::clone(&reader.tokenizer), reader.tail(&prompt)),
            stops: Stops::new(input.stop.clone()),
            splitter: input.splitting.clone().map(Splitter::new),
            answer: Vec::new(),
            marks: vec![Mark { tokens: 0, bytes: 0 }],
            was_rewound: false,
            scored: 0,
            input,
            prompt,
            adapter,
            matcher: None,
            ends,
            written,
        }
    }

    pub(super) fn start(&self) -> Start {
        let is_scored = self.input.echo && self.input.logprobs.is_some();
        Start {
            tokens: [&self.prompt[..], &self.answer].concat(),
            adapter: self.adapter,
            is_scored,
        }
    }

    /// Whether its next row is the first of the answer.
    pub(super) fn is_new(&self) -> bool {
        self.written.tokens == 0 && !self.was_rewound
    }

    /// Ends an answer without a limit where the model would have to read more than `tokens`.
    pub(super) fn fit(&mut self, tokens: usize) {
        if self.input.is_unlimited {
            let room = tokens.saturating_sub(self.prompt.len()) + 1;
            self.input.max_tokens = room.min(self.input.max_tokens as usize) as u32;
        }
    }

    /// Most tokens that the model reads for it. It never reads the last one.
    pub(super) fn length_max(&self) -> usize {
        self.prompt.len() + self.input.max_tokens.saturating_sub(1) as usize
    }

    /// Most tokens and alternatives that it reports.
    pub(super) fn scored_max(&self) -> u64 {
        let answer = self.input.logprobs.map_or(0, |_| self.input.max_tokens);
        let tokens = self.written.prompt.len() as u64 + u64::from(answer);
        tokens * u64::from(1 + self.input.logprobs.unwrap_or(0))
    }

    pub(super) fn advance(
        &mut self,
        reader: &Reader,
        row: Row<'_>,
        emit: &mut dyn FnMut(Part),
    ) -> Result<Next, String> {
        if !are_finite(row.logits) {
            return Err("the model's arithmetic overflows on this text".into());
        }
        if !self.was_rewound {
            (self.written.cached_tokens, self.written.forgotten) =
                (row.cached as u32, row.forgotten as u32);
        }
        // The model may have more tokens than its tokenizer.
        let known = reader.tokenizer.vocabulary();
        let raw = self.input.logprobs.map(|top| (row.logits.to_vec(), top as usize));
        let score = |token: u32| -> Option<Scored> {
            let (logits, top) = raw.as_ref()?;
            let total = log_total(logits);
            let one = |id| reader.scored(id, Some((f64::from(logits[id as usize]) - total) as f32));
            let top = most_likely(&logits[..known], *top).into_iter().map(one).collect();
            Some(Scored { top, ..one(token) })
        };
        if let Some(given) = row.given {
            self.written.prompt[row.position + 1] = score(given).unwrap_or_default();
            return Ok(Next::Token(given));
        }
        if self.written.tokens == 0 && self.input.echo {
            emit(Part { prompt: self.written.prompt.clone(), ..Part::default() });
        }
        if self.input.max_tokens == 0 {
            return Ok(self.finish(reader, "length", emit));
        }
        let token = self.choose(reader, &mut row.logits[..known])?;
        if self.ends.contains(&token) {
            self.written.end = score(token);
            return Ok(self.finish(reader, "stop", emit));
        }
        self.written.tokens += 1;
        self.answer.push(token);
        self.written.logprobs.extend(score(token));
        let text = self.spell(reader, token);
        self.append(&text, emit);
        if let Some(splitter) =
            self.splitter.as_ref().filter(|_| !text.is_empty() && !self.stops.holds_text())
        {
            self.marks.push(Mark { tokens: self.answer.len(), bytes: splitter.length() });
        }
        if self.rewind(reader) {
            return Ok(Next::Rewind);
        }
        let is_complete = match &mut self.matcher {
            Some(matcher) => {
                matcher.advance(token).map_err(|error| error.to_string())?;
                matcher.must_end()
            }
            None => false,
        };
        let is_done = self.splitter.as_ref().is_some_and(Splitter::is_done);
        Ok(if is_complete || is_done || self.written.stop.is_some() {
            self.finish(reader, "stop", emit)
        } else if self.written.tokens >= self.input.max_tokens {
            self.finish(reader, "length", emit)
        } else {
            Next::Token(token)
        })
    }

    /// The text that a token adds. Of the special tokens, only tags have one.
    fn spell(&mut self, reader: &Reader, token: u32) -> String {
        let has_tags = matches!(self.input.prompt, Prompt::Chat(_)) || self.input.grammar.is_some();
        match reader.special_name(token) {
            None => self.stream.push(token),
            Some(name) if has_tags && reader.is_tag(&name) => self.stream.finish() + &name,
            Some(name) => {
                self.stops.mention(&name);
                String::new()
            }
        }
    }

    /// If a call is not valid, goes back to the last token of it that the grammar allows, and follows the grammar from there on.
    fn rewind(&mut self, reader: &Reader) -> bool {
        let grammar =
            self.input.splitting.as_ref().and_then(|it| it.calling.as_ref()?.repair.as_ref());
        let (Some(splitter), Some(grammar)) = (&mut self.splitter, grammar) else { return false };
        let Some((call, start)) = splitter.broken() else { return false };
        let mut matcher = Matcher::new(grammar, reader.vocabulary());
        let (mut kept, mut read) = (self.marks.partition_point(|mark| mark.bytes <= start), 0);
        while let Some(mark) = self.marks.get(kept)
            && mark.tokens < self.input.max_tokens as usize
            && matcher.skip(&call[read..mark.bytes - start])
        {
            (kept, read) = (kept + 1, mark.bytes - start);
        }
        splitter.rewind(read);
        self.marks.truncate(kept);
        let tokens = self.marks[kept - 1].tokens;
        self.answer.truncate(tokens);
        self.written.logprobs.truncate(tokens);
        self.scored = self.scored.min(tokens);
        (self.written.tokens, self.written.stop, self.written.end) = (tokens as u32, None, None);
        self.stops.finish();
        self.stream =
            TextStream::new(Arc::clone(&reader.tokenizer), reader.tail(&self.start().tokens));
        self.sampler.rewind(&self.prompt, &self.answer);
        (self.matcher, self.was_rewound) = (Some(matcher), true);
        true
    }

    fn choose(&mut self, reader: &Reader, logits: &mut [f32]) -> Result<u32, String> {
        self.sampler.shape(logits);
        if let Some(grammar) = self.input.grammar.as_ref().filter(|_| self.matcher.is_none()) {
            self.matcher = Some(Matcher::new(grammar, reader.vocabulary()));
        }
        if let Some(matcher) = &mut self.matcher {
            matcher.mask(logits, &self.ends).map_err(|error| error.to_string())?;
        }
        if self.written.tokens < self.input.min_tokens {
            self.ends.iter().for_each(|end| logits[*end as usize] = f32::NEG_INFINITY);
        }
        let (seed, index) = (self.written.seed, u64::from(self.written.tokens));
        let parts: [&[u8]; 2] = [&seed.to_le_bytes(), &index.to_le_bytes()];
        let random = random::unit(&mut random::stream("cohort generated token", &parts));
        self.sampler.choose(logits, random).ok_or_else(|| {
            "no token can come next: `min_tokens` or the format of the answer rules out all".into()
        })
    }

    /// Passes on the text that can no longer be part of a stop sequence.
    fn append(&mut self, text: &str, emit: &mut dyn FnMut(Part)) {
        let (text, stop) = self.stops.push(text, self.written.tokens >= self.input.min_tokens);
        self.written.stop = stop;
        self.pass(text, Flow::GoesOn, emit);
    }

    /// While a call may still be taken back, the parts are empty: they show that the answer goes on.
    fn pass(&mut self, text: String, flow: Flow, emit: &mut dyn FnMut(Part)) {
        let mut part = match &mut self.splitter {
            Some(splitter) => splitter.push(&text, flow),
            None => Part { text, ..Part::default() },
        };
        let is_unsure = self.splitter.as_ref().is_some_and(Splitter::is_unsure);
        if !is_unsure {
            part.logprobs = self.written.logprobs[self.scored..].to_vec();
            self.scored = self.written.logprobs.len();
        }
        if is_unsure || part != Part::default() {
            self.written.add(&part);
            emit(part);
        }
    }

    /// There is no next token.
    fn finish(&mut self, reader: &Reader, reason: &str, emit: &mut dyn FnMut(Part)) -> Next {
        if self.written.stop.is_none() {
            let rest = self.stream.finish();
            self.append(&rest, emit);
        }
        let is_cut = self.written.stop.is_some() || reason == "length";
        let held = self.stops.finish();
        self.pass(held, if is_cut { Flow::Cut } else { Flow::Ended }, emit);
        if self.rewind(reader) {
            return Next::Rewind;
        }
        let reason = if self.written.stop.is_some() { "stop" } else { reason };
        self.written.finish_reason =
            self.splitter.as_ref().map_or(reason, |it| it.reason(reason)).into();
        Next::End
    }
}
