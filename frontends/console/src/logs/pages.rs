//! Pages through a log in time order.
//!
//! A log has one numbered stream of lines per process, and the streams arrive with different
//! delays. A [`LogCursor`] therefore holds a position in every stream, so that no line is skipped
//! or repeated, regardless of clock skew.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use api::pb::{LogLine, LogPosition, LogsRequest};
use client::ClusterClient;
use futures::StreamExt;
use tokio::time::{Instant, timeout_at};

use crate::page::{PageError, Result};

const LINES_PER_PAGE: usize = 300;
const MATCHES_PER_PAGE: usize = 100;
/// A search returns its results at most this long after its first match, so that the user need not
/// wait until the whole log is searched.
const SEARCH_FLUSH_DELAY: Duration = Duration::from_secs(1);

/// The next line number for each generation (restart number) and rank, defaulting to 0. The string
/// form is a list of `GENERATION.RANK.NUMBER`, such as `1.0.25,1.1.7`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct LogCursor(BTreeMap<(u64, u32), u64>);

impl LogCursor {
    fn from_positions(positions: impl IntoIterator<Item = LogPosition>) -> Self {
        Self(
            positions
                .into_iter()
                .map(|position| ((position.generation, position.rank), position.sequence))
                .collect(),
        )
    }

    fn positions(&self) -> Vec<LogPosition> {
        let to_position =
            |(&(generation, rank), &sequence)| LogPosition { generation, rank, sequence };
        self.0.iter().map(to_position).collect()
    }

    fn advanced_past(&self, lines: &[LogLine]) -> Self {
        let read_lines = lines.iter().filter(|line| !is_read_failure(line));
        let mut cursor = self.clone();
        cursor
            .0
            .extend(read_lines.map(|it| ((it.generation, it.rank), it.sequence.saturating_add(1))));
        cursor
    }

    pub(super) fn is_at_start(&self) -> bool {
        self.0.values().all(|number| *number == 0)
    }
}

impl fmt::Display for LogCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let positions = self
            .0
            .iter()
            .map(|((generation, rank), sequence)| format!("{generation}.{rank}.{sequence}"));
        f.write_str(&positions.collect::<Vec<_>>().join(","))
    }
}

impl FromStr for LogCursor {
    type Err = PageError;

    fn from_str(text: &str) -> Result<Self> {
        Ok(Self::from_positions(
            text.split_terminator(',').map(parse_position).collect::<Result<Vec<_>>>()?,
        ))
    }
}

/// Parses a line ID of the form `GENERATION.RANK.NUMBER`.
pub(super) fn parse_position(text: &str) -> Result<LogPosition> {
    let mut parts = text.splitn(3, '.');
    let mut parse = || {
        let generation = parts.next()?.parse().ok()?;
        let rank = parts.next()?.parse().ok()?;
        Some(LogPosition { generation, rank, sequence: parts.next()?.parse().ok()? })
    };
    parse().ok_or_else(|| {
        PageError::invalid(format!("the line is `{text:.60}`, expected GENERATION.RANK.NUMBER"))
    })
}

/// Returns whether `line` is a placeholder for missing lines.
pub(super) fn is_gap(line: &LogLine) -> bool {
    line.stream == "gap"
}

/// Returns whether `line` reports that the end of a stream could not be read. A later request may
/// get those lines.
pub(super) fn is_read_failure(line: &LogLine) -> bool {
    is_gap(line) && line.time_ms == 0
}

/// The lines between two cursors.
#[derive(Default)]
pub(super) struct LogPage {
    pub(super) from: LogCursor,
    pub(super) to: LogCursor,
    pub(super) lines: Vec<LogLine>,
    pub(super) has_newer: bool,
    /// The index of the requested line.
    pub(super) target: Option<usize>,
}

/// Reads pages of the lines that `request` selects.
pub(super) struct LogPager<'a> {
    pub(super) client: &'a ClusterClient,
    pub(super) request: LogsRequest,
}

impl LogPager<'_> {
    async fn tail(&self, request: LogsRequest, count: usize) -> Result<LogPage> {
        let (starts, mut stream) = self.client.read_tail(request, count as u64).await?;
        let from = LogCursor::from_positions(starts);
        let mut lines = Vec::new();
        while let Some(line) = stream.next().await {
            lines.push(line?);
        }
        Ok(LogPage { to: from.advanced_past(&lines), from, lines, ..LogPage::default() })
    }

    pub(super) async fn last_page(&self, count: Option<usize>) -> Result<LogPage> {
        self.tail(self.request.clone(), count.unwrap_or(LINES_PER_PAGE)).await
    }

    pub(super) async fn page_before(&self, to: LogCursor) -> Result<LogPage> {
        if to.is_at_start() {
            return Ok(LogPage::default());
        }
        let request = LogsRequest { ends: to.positions(), ..self.request.clone() };
        Ok(LogPage { to, ..self.tail(request, LINES_PER_PAGE).await? })
    }

    pub(super) async fn page_after(&self, from: LogCursor) -> Result<LogPage> {
        let request = LogsRequest { starts: from.positions(), ..self.request.clone() };
        let is_search = !request.patterns.is_empty();
        let mut stream = self.client.read_logs(request).await?;

        let mut lines = Vec::new();
        let mut deadline = None;
        let has_newer = loop {
            let next = match deadline {
                Some(deadline) => timeout_at(deadline, stream.next()).await,
                None => Ok(stream.next().await),
            };
            let line = match next {
                Ok(None) => break false,
                Ok(Some(line))
                    if lines.len() < if is_search { MATCHES_PER_PAGE } else { LINES_PER_PAGE } =>
                {
                    line?
                }
                _ => break true,
            };
            if is_search && !is_gap(&line) {
                deadline.get_or_insert_with(|| Instant::now() + SEARCH_FLUSH_DELAY);
            }
            lines.push(line);
        };

        let to = from.advanced_past(&lines);
        Ok(LogPage { has_newer: has_newer && to != from, from, to, lines, target: None })
    }

    /// Returns the cursor just after all lines up to `time_ms`.
    async fn cursor_at(&self, time_ms: u64) -> Result<LogCursor> {
        let until_ms = Some(time_ms.saturating_add(1));
        Ok(self.tail(LogsRequest { until_ms, ..self.request.clone() }, 1).await?.to)
    }

    /// Reads one page before and one page after `cursor`. The first line after it is the target.
    async fn page_around(&self, cursor: LogCursor) -> Result<LogPage> {
        let (older, newer) =
            tokio::try_join!(self.page_before(cursor.clone()), self.page_after(cursor))?;
        let older_count = older.lines.len();
        let lines = [older.lines, newer.lines].concat();
        let target = lines.len().checked_sub(1).map(|last| last.min(older_count));
        Ok(LogPage { from: older.from, lines, target, ..newer })
    }

    pub(super) async fn around_time(&self, time_ms: u64) -> Result<LogPage> {
        self.page_around(self.cursor_at(time_ms).await?).await
    }

    pub(super) async fn around_line(&self, target: LogPosition) -> Result<LogPage> {
        let LogPosition { generation, rank, sequence } = target;
        let ends = vec![LogPosition { sequence: sequence.saturating_add(1), ..target }];
        let request = LogsRequest { starts: vec![target], ends, ..self.request.clone() };
        let line = self.client.read_logs(request).await?.next().await.transpose()?;
        let line = line.ok_or_else(|| {
            PageError::not_found(format!(
                "this log has no line {sequence} of rank {rank} in generation {generation}"
            ))
        })?;

        let mut cursor = self.cursor_at(line.time_ms).await?;
        cursor.0.insert((generation, rank), sequence);
        self.page_around(cursor).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_advances_past_lines_and_gaps_but_not_read_failures() {
        let line = |rank, sequence, time_ms, stream: &str| {
            let stream = stream.to_owned();
            LogLine { generation: 1, rank, sequence, time_ms, stream, ..LogLine::default() }
        };

        let lines = [line(0, 5, 9, "stdout"), line(1, 70, 9, "gap"), line(2, 3, 0, "gap")];
        let cursor: LogCursor = "1.0.5,1.2.3,2.0.8".parse().expect("a cursor");
        assert_eq!(cursor.advanced_past(&lines).to_string(), "1.0.6,1.1.71,1.2.3,2.0.8");
        assert!("".parse::<LogCursor>().expect("a cursor").is_at_start());

        for invalid_cursor in ["1.0", "1.0.5.6", "1.-1.5", ",", "1.99999999999.0"] {
            assert!(invalid_cursor.parse::<LogCursor>().is_err(), "{invalid_cursor}");
        }
    }
}
