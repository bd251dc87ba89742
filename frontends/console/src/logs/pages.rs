//! Reads a log in pages, by time.
//!
//! A log has one numbered stream of lines for each process, and their lines arrive with different delays. So a place
//! in it is a position in every stream: a [`Cursor`]. Then no line is missed or repeated, whatever the clocks say.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use api::pb::{LogLine, LogPosition, LogsRequest};
use client::ClusterClient;
use futures::StreamExt;
use tokio::time::{Instant, timeout_at};

use crate::page::{Problem, Result};

const PAGE_LINES: usize = 300;
const PAGE_MATCHES: usize = 100;
/// A search answers this long after its first match, so that this can be read while the rest is searched.
const SEARCH_PATIENCE: Duration = Duration::from_secs(1);

/// The number of the next line of each generation and rank; absent: 0. As text: `1.0.25,1.1.7`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Cursor(BTreeMap<(u64, u32), u64>);

impl Cursor {
    fn of(positions: impl IntoIterator<Item = LogPosition>) -> Self {
        Self(positions.into_iter().map(|at| ((at.generation, at.rank), at.sequence)).collect())
    }

    fn positions(&self) -> Vec<LogPosition> {
        let position =
            |(&(generation, rank), &sequence)| LogPosition { generation, rank, sequence };
        self.0.iter().map(position).collect()
    }

    fn after(&self, lines: &[LogLine]) -> Self {
        let read = lines.iter().filter(|line| !is_unread(line));
        let mut after = self.clone();
        after.0.extend(read.map(|it| ((it.generation, it.rank), it.sequence.saturating_add(1))));
        after
    }

    pub(super) fn is_beginning(&self) -> bool {
        self.0.values().all(|number| *number == 0)
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = self.0.iter().map(|((generation, rank), at)| format!("{generation}.{rank}.{at}"));
        f.write_str(&all.collect::<Vec<_>>().join(","))
    }
}

impl FromStr for Cursor {
    type Err = Problem;

    fn from_str(text: &str) -> Result<Self> {
        Ok(Self::of(text.split_terminator(',').map(position).collect::<Result<Vec<_>>>()?))
    }
}

/// Reads the name of a line.
pub(super) fn position(text: &str) -> Result<LogPosition> {
    let mut parts = text.splitn(3, '.');
    let mut read = || {
        let (generation, rank) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
        Some(LogPosition { generation, rank, sequence: parts.next()?.parse().ok()? })
    };
    read().ok_or_else(|| {
        Problem::invalid(format!("the line is `{text:.60}`, expected GENERATION.RANK.NUMBER"))
    })
}

pub(super) fn is_gap(line: &LogLine) -> bool {
    line.stream == "gap"
}

/// Whether it says that the end of a stream could not be read. A later request may get those lines.
pub(super) fn is_unread(line: &LogLine) -> bool {
    is_gap(line) && line.time_ms == 0
}

/// The lines between two places.
#[derive(Default)]
pub(super) struct Part {
    pub(super) from: Cursor,
    pub(super) to: Cursor,
    pub(super) lines: Vec<LogLine>,
    pub(super) has_newer: bool,
    /// The index of the line that was asked for.
    pub(super) target: Option<usize>,
}

/// The lines that a request selects.
pub(super) struct Log<'a> {
    pub(super) client: &'a ClusterClient,
    pub(super) request: LogsRequest,
}

impl Log<'_> {
    async fn tail(&self, request: LogsRequest, count: usize) -> Result<Part> {
        let (starts, mut stream) = self.client.read_tail(request, count as u64).await?;
        let (from, mut lines) = (Cursor::of(starts), Vec::new());
        while let Some(line) = stream.next().await {
            lines.push(line?);
        }
        Ok(Part { to: from.after(&lines), from, lines, ..Part::default() })
    }

    pub(super) async fn end(&self, count: Option<usize>) -> Result<Part> {
        self.tail(self.request.clone(), count.unwrap_or(PAGE_LINES)).await
    }

    pub(super) async fn older(&self, to: Cursor) -> Result<Part> {
        if to.is_beginning() {
            return Ok(Part::default());
        }
        let request = LogsRequest { ends: to.positions(), ..self.request.clone() };
        Ok(Part { to, ..self.tail(request, PAGE_LINES).await? })
    }

    pub(super) async fn newer(&self, from: Cursor) -> Result<Part> {
        let request = LogsRequest { starts: from.positions(), ..self.request.clone() };
        let is_search = !request.patterns.is_empty();
        let mut stream = self.client.read_logs(request).await?;
        let (mut lines, mut deadline) = (Vec::new(), None);
        let has_newer = loop {
            let next = match deadline {
                Some(deadline) => timeout_at(deadline, stream.next()).await,
                None => Ok(stream.next().await),
            };
            let line = match next {
                Ok(None) => break false,
                Ok(Some(line))
                    if lines.len() < if is_search { PAGE_MATCHES } else { PAGE_LINES } =>
                {
                    line?
                }
                _ => break true,
            };
            if is_search && !is_gap(&line) {
                deadline.get_or_insert_with(|| Instant::now() + SEARCH_PATIENCE);
            }
            lines.push(line);
        };
        let to = from.after(&lines);
        Ok(Part { has_newer: has_newer && to != from, from, to, lines, target: None })
    }

    /// The place after all lines up to this time.
    async fn cursor_at(&self, time_ms: u64) -> Result<Cursor> {
        let until_ms = Some(time_ms.saturating_add(1));
        Ok(self.tail(LogsRequest { until_ms, ..self.request.clone() }, 1).await?.to)
    }

    /// A page before a place, and one after it, whose first line is the target.
    async fn around(&self, at: Cursor) -> Result<Part> {
        let (older, newer) = tokio::try_join!(self.older(at.clone()), self.newer(at))?;
        let (count, lines) = (older.lines.len(), [older.lines, newer.lines].concat());
        let target = lines.len().checked_sub(1).map(|last| last.min(count));
        Ok(Part { from: older.from, lines, target, ..newer })
    }

    pub(super) async fn around_time(&self, time_ms: u64) -> Result<Part> {
        self.around(self.cursor_at(time_ms).await?).await
    }

    pub(super) async fn around_line(&self, at: LogPosition) -> Result<Part> {
        let LogPosition { generation, rank, sequence } = at;
        let ends = vec![LogPosition { sequence: sequence.saturating_add(1), ..at }];
        let request = LogsRequest { starts: vec![at], ends, ..self.request.clone() };
        let line = self.client.read_logs(request).await?.next().await.transpose()?;
        let line = line.ok_or_else(|| {
            Problem::missing(format!(
                "this log has no line {sequence} of rank {rank} in generation {generation}"
            ))
        })?;
        let mut cursor = self.cursor_at(line.time_ms).await?;
        cursor.0.insert((generation, rank), sequence);
        self.around(cursor).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_passes_lines_and_gaps_but_not_what_could_not_be_read() {
        let line = |rank, sequence, time_ms, stream: &str| {
            let stream = stream.to_owned();
            LogLine { generation: 1, rank, sequence, time_ms, stream, ..LogLine::default() }
        };
        let lines = [line(0, 5, 9, "stdout"), line(1, 70, 9, "gap"), line(2, 3, 0, "gap")];
        let cursor: Cursor = "1.0.5,1.2.3,2.0.8".parse().expect("a cursor");
        assert_eq!(cursor.after(&lines).to_string(), "1.0.6,1.1.71,1.2.3,2.0.8");
        assert!("".parse::<Cursor>().expect("a cursor").is_beginning());
        for wrong in ["1.0", "1.0.5.6", "1.-1.5", ",", "1.99999999999.0"] {
            assert!(wrong.parse::<Cursor>().is_err(), "{wrong}");
        }
    }
}
