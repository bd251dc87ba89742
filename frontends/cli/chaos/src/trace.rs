//! The number of available spot nodes over time.
//!
//! Two published formats are read: SkyPilot's (one JSON object) and Parcae's (one JSON array per
//! line). Only the number of nodes is kept, and not their names.

use serde::Serialize;

use crate::{parcae, skypilot};

/// The maximum node count: above that of any published trace, and far too small to overflow sums.
pub(crate) const NODES_MAX: u32 = 1_000_000;
/// The maximum trace length: ten years, in milliseconds.
pub(crate) const END_MS_MAX: u64 = 10 * 365 * 86_400_000;

/// An error from parsing a trace.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct TraceError {
    /// The one-based line number.
    pub line: usize,
    /// Describes the value found and the value expected.
    pub what: String,
}

impl TraceError {
    pub(crate) fn new(line: usize, what: impl Into<String>) -> Self {
        Self { line, what: what.into() }
    }

    /// Converts an error from parsing JSON that starts at `line` of the file.
    pub(crate) fn json(line: usize, error: &serde_json::Error) -> Self {
        let text = error.to_string();
        // Drop serde's line number, which is wrong when the file is parsed one line at a time.
        let what = text.split(" at line ").next().unwrap_or_default();
        let line = line + error.line().saturating_sub(1);
        Self::new(line, format!("column {}: {what}", error.column()))
    }
}

/// A change of the number of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Change {
    /// Milliseconds since the trace's start.
    pub at_ms: u64,
    /// The node count from this time on.
    pub nodes: u32,
}

/// The number of nodes over a window of time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Trace {
    /// Sorted by time, starting at 0. Consecutive entries have different node counts.
    changes: Vec<Change>,
    /// Milliseconds from the start to the end of the window.
    end_ms: u64,
}

/// Statistics of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Statistics {
    /// The length of the trace in hours.
    pub hours: f64,
    /// The highest node count.
    pub peak: u32,
    /// Mean number of nodes over time.
    pub mean: f64,
    /// The fraction of the time without any node.
    pub zero: f64,
    /// How often the node count fell.
    pub drops: usize,
    /// The total number of nodes lost.
    pub lost: u64,
    /// How often the node count rose, not counting the start.
    pub grows: usize,
}

impl Trace {
    /// Creates a trace from chronological changes, merging consecutive ones with the same node
    /// count.
    ///
    /// # Panics
    /// Panics unless the first change is at 0, the times strictly increase, and `end_ms` is after
    /// the last change. The parsers check this first and report the line.
    pub fn new(changes: impl IntoIterator<Item = Change>, end_ms: u64) -> Self {
        let mut kept: Vec<Change> = Vec::new();
        let mut last_ms = None;
        for change in changes {
            assert!(last_ms.map_or(change.at_ms == 0, |last| change.at_ms > last), "in order");
            last_ms = Some(change.at_ms);
            if kept.last().is_none_or(|before| before.nodes != change.nodes) {
                kept.push(change);
            }
        }

        assert!(last_ms.is_some_and(|last| last < end_ms), "it ends after its last change");
        Self { changes: kept, end_ms }
    }

    /// Parses a trace in either format.
    ///
    /// # Errors
    /// Fails on malformed input, reporting the line, the value found and the value expected.
    pub fn parse(text: &str) -> Result<Self, TraceError> {
        // Some editors write a byte order mark.
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);

        let mut lines = text.lines().enumerate();
        let first = lines.find_map(|(index, line)| {
            let line = line.trim_start();
            let first = line.chars().next().filter(|&c| c != '#')?;
            Some((index + 1, first))
        });

        match first {
            Some((_, '{')) => skypilot::parse(text),
            Some((_, '[')) => parcae::parse(text),
            Some((line, other)) => Err(TraceError::new(
                line,
                format!(
                    "found `{other}`, expected `{{` of a SkyPilot trace (one object with \
                     metadata.gap_seconds and data) or `[` of a Parcae trace (one array a line)"
                ),
            )),
            None => Err(TraceError::new(1, "found nothing, expected a trace")),
        }
    }

    /// Returns the node count changes in chronological order. The first is at time 0.
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// Returns the length of the trace in milliseconds.
    pub fn end_ms(&self) -> u64 {
        self.end_ms
    }

    /// Returns `(start_ms, end_ms, nodes)` for each interval with a constant node count.
    pub fn stretches(&self) -> impl Iterator<Item = (u64, u64, u32)> + '_ {
        let ends = self.changes.iter().skip(1).map(|change| change.at_ms).chain([self.end_ms]);
        self.changes.iter().zip(ends).map(|(change, end)| (change.at_ms, end, change.nodes))
    }

    /// Returns a copy that is scaled down to a peak of at most `peak_max` nodes. Non-zero counts
    /// stay non-zero, but small drops may be rounded away.
    #[must_use]
    pub fn scaled_to(&self, peak_max: u32) -> Self {
        let peak = self.statistics().peak;
        if peak <= peak_max || peak == 0 {
            return self.clone();
        }

        let scaled = self.changes.iter().map(|change| {
            let exact = u64::from(change.nodes) * u64::from(peak_max);
            let rounded = (exact + u64::from(peak) / 2) / u64::from(peak);
            let nodes = (rounded as u32).max(u32::from(change.nodes > 0));
            Change { nodes, ..*change }
        });
        Self::new(scaled, self.end_ms)
    }

    /// Computes the trace's summary statistics.
    pub fn statistics(&self) -> Statistics {
        let (mut node_ms, mut zero_ms, mut peak) = (0.0, 0, 0);
        for (start, end, nodes) in self.stretches() {
            node_ms += (end - start) as f64 * f64::from(nodes);
            zero_ms += if nodes == 0 { end - start } else { 0 };
            peak = peak.max(nodes);
        }

        let pairs = || self.changes.iter().zip(self.changes.iter().skip(1));
        let losses = || pairs().filter(|(before, after)| after.nodes < before.nodes);
        let end = self.end_ms as f64;
        Statistics {
            hours: end / 3.6e6,
            peak,
            mean: node_ms / end,
            zero: zero_ms as f64 / end,
            drops: losses().count(),
            lost: losses().map(|(before, after)| u64::from(before.nodes - after.nodes)).sum(),
            grows: pairs().filter(|(before, after)| after.nodes > before.nodes).count(),
        }
    }
}
