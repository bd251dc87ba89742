//! Turns a client's log request into a filter on log lines.
//!
//! A *task* is one rank in one generation (one start of the job's ranks). A line's *sequence
//! number* is its line number within its task. A *gap* is a placeholder for lines that were lost.

use std::collections::BTreeMap;
use std::ops::Range;

use api::protocol::session::{LogLine, LogStream};
use api::{Generation, Rank, pb};
use regex::{Regex, RegexBuilder};
use tonic::Status;

const MAX_PATTERN_BYTES: usize = 4 << 10;
const MAX_PATTERNS: usize = 64;
const MAX_COMPILED_REGEX_BYTES: usize = 4 << 20;

/// A sequence number for each task.
pub(crate) type TaskPositions = BTreeMap<(Generation, Rank), u64>;

/// A validated log request. A line is selected only if it lies within all of the bounds.
pub(crate) struct LogFilter {
    pub(crate) rank: Option<Rank>,
    /// The requested range, as `(generation, sequence number)` pairs.
    position_range: Range<(u64, u64)>,
    /// The sequence numbers to select, which are the same for every task.
    per_task_range: Range<u64>,
    /// The first sequence number of individual tasks, used for pagination.
    starts: TaskPositions,
    /// The exclusive end of individual tasks. If any end is given, tasks without an entry are
    /// excluded.
    ends: TaskPositions,
    /// Whether lines are ordered by time alone, instead of by generation first.
    pub(crate) orders_by_time: bool,
    /// Whether terminal escape codes are removed from a line before the patterns are matched.
    strips_terminal_escapes: bool,
    pub(crate) time_range: Range<u64>,
    /// Each pattern, with `true` if a line must match it and `false` if it must not.
    patterns: Vec<(Regex, bool)>,
    pub(crate) tail: Option<u64>,
}

impl LogFilter {
    pub(crate) fn new(request: &pb::LogsRequest) -> Result<Self, Status> {
        let required_patterns = request.patterns.iter().map(|text| (text, true));
        let raw_patterns =
            required_patterns.chain(request.excluded.iter().map(|text| (text, false)));
        let bytes: usize = raw_patterns.clone().map(|(text, _)| text.len()).sum();
        let count = raw_patterns.clone().count();
        if bytes > MAX_PATTERN_BYTES || count > MAX_PATTERNS {
            return Err(Status::invalid_argument(format!(
                "the search has {} and {bytes} bytes, expected at most {MAX_PATTERNS} and \
                 {MAX_PATTERN_BYTES}",
                api::format_count(count, "pattern")
            )));
        }

        let patterns =
            raw_patterns.map(|(text, must_match)| Ok((compile_pattern(text)?, must_match)));
        let to_entry = |position: &pb::LogPosition| {
            ((Generation(position.generation), Rank(position.rank)), position.sequence)
        };
        let end = (request.end_generation.unwrap_or(u64::MAX), request.end_sequence);

        Ok(Self {
            rank: request.rank.map(Rank),
            position_range: (request.generation.max(1), request.sequence)..end,
            per_task_range: request.first_line
                ..request.last_line.unwrap_or(u64::MAX).saturating_add(1),
            starts: request.starts.iter().map(to_entry).collect(),
            ends: request.ends.iter().map(to_entry).collect(),
            orders_by_time: request.by_time,
            strips_terminal_escapes: request.matches_plain,
            time_range: request.since_ms..request.until_ms.unwrap_or(u64::MAX),
            patterns: patterns.collect::<Result<_, Status>>()?,
            tail: request.tail,
        })
    }

    /// Returns the generations up to `newest` that can contain selected lines.
    pub(crate) fn generations(&self, newest: Generation) -> impl Iterator<Item = Generation> {
        (self.position_range.start.0..=self.position_range.end.0.min(newest.0)).map(Generation)
    }

    /// Returns the range of sequence numbers selected for a task.
    pub(crate) fn sequence_range(&self, generation: Generation, rank: Rank) -> Range<u64> {
        if self.rank.is_some_and(|selected_rank| selected_rank != rank) {
            return 0..0;
        }

        // Converts one end of `position_range` to a sequence number in this generation.
        let sequence_bound =
            |(bound_generation, sequence): (u64, u64)| match generation.0.cmp(&bound_generation) {
                std::cmp::Ordering::Less => u64::MAX,
                std::cmp::Ordering::Equal => sequence,
                std::cmp::Ordering::Greater => 0,
            };

        let start = self.starts.get(&(generation, rank)).copied().unwrap_or(0);
        let default_end = if self.ends.is_empty() { u64::MAX } else { 0 };
        let end = self.ends.get(&(generation, rank)).copied().unwrap_or(default_end);
        start.max(self.per_task_range.start).max(sequence_bound(self.position_range.start))
            ..end.min(self.per_task_range.end).min(sequence_bound(self.position_range.end))
    }

    /// Returns whether a line is selected or, for a gap, whether it could hide selected lines.
    pub(crate) fn includes(&self, line: &LogLine, previous_line_ms: u64) -> bool {
        if line.stream == LogStream::Gap {
            // A gap's timestamp is its end time, or 0 if that is unknown.
            let ends_before_range = (1..self.time_range.start).contains(&line.time_ms);
            return !ends_before_range && previous_line_ms < self.time_range.end;
        }

        let text = match self.strips_terminal_escapes {
            true => api::terminal::strip_escapes(&line.text),
            false => line.text.as_str().into(),
        };
        self.time_range.contains(&line.time_ms)
            && self.patterns.iter().all(|(regex, must_match)| regex.is_match(&text) == *must_match)
    }
}

fn compile_pattern(pattern: &str) -> Result<Regex, Status> {
    RegexBuilder::new(pattern).size_limit(MAX_COMPILED_REGEX_BYTES).build().map_err(|error| {
        // The error's last line has the reason. The others only show its position.
        let error = error.to_string();
        let reason = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
        let message =
            format!("`{}` is not a valid regular expression: {reason}", pattern.replace('\n', " "));
        Status::invalid_argument(message)
    })
}
