//! One answer while it is written: from logits to tokens, text and its end.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use data::{TextStream, TextTokenizer};
use grammar::Matcher;
use inference::{Row, Sampler, Sampling, Start, are_finite, log_total, most_likely};
use ops::random;

use super::reader::Reader;
use super::stops::Stops;
use crate::generation::{GenerateInput, Part, Scored, Written};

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
        Start { tokens: self.prompt.clone(), adapter: self.adapter, is_scored }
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

    /// Returns the next token, or `None` if the answer is complete.
    pub(super) fn advance(
        &mut self,
        reader: &Reader,
        row: Row<'_>,
        emit: &mut dyn FnMut(Part),
    ) -> Result<Option<u32>, String> {
        if !are_finite(row.logits) {
            return Err("the model's arithmetic overflows on this text".into());
        }
        (self.written.cached_tokens, self.written.forgotten) =
            (row.cached as u32, row.forgotten as u32);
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
            return Ok(Some(given));
        }
        if self.written.tokens == 0 && self.input.echo {
            emit(Part { prompt: self.written.prompt.clone(), ..Part::default() });
        }
        if self.input.max_tokens == 0 {
            return Ok(self.finish("length", emit));
        }
        let token = self.choose(reader, &mut row.logits[..known])?;
        if self.ends.contains(&token) {
            self.written.end = score(token);
            return Ok(self.finish("stop", emit));
        }
        self.written.tokens += 1;
        let text = self.stream.push(token);
        self.append(&text, score(token), emit);
        let is_complete = match &mut self.matcher {
            Some(matcher) => {
                matcher.advance(token).map_err(|error| error.to_string())?;
                matcher.must_end()
            }
            None => false,
        };
        Ok(if is_complete || self.written.stop.is_some() {
            self.finish("stop", emit)
        } else if self.written.tokens == self.input.max_tokens {
            self.finish("length", emit)
        } else {
            Some(token)
        })
    }

    fn choose(&mut self, reader: &Reader, logits: &mut [f32]) -> Result<u32, String> {
        self.sampler.shape(logits);
        if let Some(grammar) = &self.input.grammar {
            let new = || Matcher::new(grammar, reader.vocabulary());
            let matcher = self.matcher.get_or_insert_with(new);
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
    fn append(&mut self, text: &str, token: Option<Scored>, emit: &mut dyn FnMut(Part)) {
        let (text, stop) = self.stops.push(text, self.written.tokens >= self.input.min_tokens);
        self.written.stop = stop;
        self.pass(text, token, emit);
    }

    fn pass(&mut self, text: String, token: Option<Scored>, emit: &mut dyn FnMut(Part)) {
        if !text.is_empty() || token.is_some() {
            self.written.text.push_str(&text);
            self.written.logprobs.extend(token.clone());
            emit(Part { text, logprobs: Vec::from_iter(token), prompt: Vec::new() });
        }
    }

    /// There is no next token.
    fn finish(&mut self, reason: &str, emit: &mut dyn FnMut(Part)) -> Option<u32> {
        if self.written.stop.is_none() {
            let rest = self.stream.finish();
            self.append(&rest, None, emit);
            let held = self.stops.finish();
            self.pass(held, None, emit);
        }
        self.written.finish_reason =
            if self.written.stop.is_some() { "stop" } else { reason }.into();
        None
    }
}
