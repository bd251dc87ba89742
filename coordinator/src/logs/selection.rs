//! Turns a client's log request into a filter on log lines.

use std::collections::BTreeMap;
use std::ops::Range;

use api::protocol::session::{LogLine, LogStream};
use api::{Generation, Rank, pb};
use regex::{Regex, RegexBuilder};
use tonic::Status;

const PATTERN_BYTES_MAX: usize = 4 << 10;
const PATTERNS_MAX: usize = 64;
const COMPILED_BYTES_MAX: usize = 4 << 20;

/// A line number for each task.
pub(crate) type Positions = BTreeMap<(Generation, Rank), u64>;

/// A validated log request.
pub(crate) struct Selection {
    pub(crate) rank: Option<Rank>,
    /// The requested range, as `(generation, sequence number)` pairs.
    span: Range<(u64, u64)>,
    numbers: Range<u64>,
    starts: Positions,
    ends: Positions,
    pub(crate) by_time: bool,
    matches_plain: bool,
    pub(crate) times: Range<u64>,
    /// Each pattern, with `true` if a line must match it and `false` if it must not.
    patterns: Vec<(Regex, bool)>,
    pub(crate) tail: Option<u64>,
}

impl Selection {
    pub(crate) fn new(request: &pb::LogsRequest) -> Result<Self, Status> {
        let wanted = request.patterns.iter().map(|text| (text, true));
        let texts = wanted.chain(request.excluded.iter().map(|text| (text, false)));
        let bytes: usize = texts.clone().map(|(text, _)| text.len()).sum();
        let count = texts.clone().count();
        if bytes > PATTERN_BYTES_MAX || count > PATTERNS_MAX {
            return Err(Status::invalid_argument(format!(
                "the search has {} and {bytes} bytes, expected at most {PATTERNS_MAX} and \
                 {PATTERN_BYTES_MAX}",
                api::count(count, "pattern")
            )));
        }

        let patterns = texts.map(|(text, must_match)| Ok((compile(text)?, must_match)));
        let start =
            |at: &pb::LogPosition| ((Generation(at.generation), Rank(at.rank)), at.sequence);
        let end = (request.end_generation.unwrap_or(u64::MAX), request.end_sequence);

        Ok(Self {
            rank: request.rank.map(Rank),
            span: (request.generation.max(1), request.sequence)..end,
            numbers: request.first_line..request.last_line.unwrap_or(u64::MAX).saturating_add(1),
            starts: request.starts.iter().map(start).collect(),
            ends: request.ends.iter().map(start).collect(),
            by_time: request.by_time,
            matches_plain: request.matches_plain,
            times: request.since_ms..request.until_ms.unwrap_or(u64::MAX),
            patterns: patterns.collect::<Result<_, Status>>()?,
            tail: request.tail,
        })
    }

    /// Returns the generations up to `newest` that can contain selected lines.
    pub(crate) fn generations(&self, newest: Generation) -> impl Iterator<Item = Generation> {
        (self.span.start.0..=self.span.end.0.min(newest.0)).map(Generation)
    }

    /// Returns the range of sequence numbers selected for a task.
    pub(crate) fn numbers(&self, generation: Generation, rank: Rank) -> Range<u64> {
        if self.rank.is_some_and(|wanted| wanted != rank) {
            return 0..0;
        }

        let bound = |(other, number): (u64, u64)| match generation.0.cmp(&other) {
            std::cmp::Ordering::Less => u64::MAX,
            std::cmp::Ordering::Equal => number,
            std::cmp::Ordering::Greater => 0,
        };

        let start = self.starts.get(&(generation, rank)).copied().unwrap_or(0);
        let unnamed = if self.ends.is_empty() { u64::MAX } else { 0 };
        let end = self.ends.get(&(generation, rank)).copied().unwrap_or(unnamed);
        start.max(self.numbers.start).max(bound(self.span.start))
            ..end.min(self.numbers.end).min(bound(self.span.end))
    }

    /// Returns whether a line is selected or, for a gap, whether it could hide selected lines.
    pub(crate) fn takes(&self, line: &LogLine, before_ms: u64) -> bool {
        if line.stream == LogStream::Gap {
            // A gap's timestamp is its end time, or 0 if that is unknown.
            let is_earlier = (1..self.times.start).contains(&line.time_ms);
            return !is_earlier && before_ms < self.times.end;
        }

        let text = match self.matches_plain {
            true => api::terminal::plain(&line.text),
            false => line.text.as_str().into(),
        };
        self.times.contains(&line.time_ms)
            && self.patterns.iter().all(|(regex, must)| regex.is_match(&text) == *must)
    }
}

fn compile(text: &str) -> Result<Regex, Status> {
    RegexBuilder::new(text).size_limit(COMPILED_BYTES_MAX).build().map_err(|error| {
        // The error's last line has the reason. The others only show its position.
        let error = error.to_string();
        let why = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
        let text =
            format!("`{}` is not a valid regular expression: {why}", text.replace('\n', " "));
        Status::invalid_argument(text)
    })
}
