//! The number of available spot nodes over time.
//!
//! Two published formats are read: SkyPilot's (one JSON object) and Parcae's (one JSON array per
//! line). Only the number of nodes is kept, and not their names.

use serde::Serialize;

use crate::{parcae, skypilot};

/// The maximum node count: above that of any published trace, and far too small to overflow sums.
pub(crate) const MAX_NODES: u32 = 1_000_000;
/// The maximum trace length: ten years, in milliseconds.
pub(crate) const MAX_TRACE_MS: u64 = 10 * 365 * 86_400_000;

/// An error from parsing a trace.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct TraceError {
    /// The one-based line number.
    pub line: usize,
    /// Describes the value found and the value expected.
    pub message: String,
}

impl TraceError {
    pub(crate) fn new(line: usize, message: impl Into<String>) -> Self {
        Self { line, message: message.into() }
    }

    /// Converts an error from parsing JSON that starts at `line` of the file.
    pub(crate) fn from_json_error(line: usize, error: &serde_json::Error) -> Self {
        let text = error.to_string();
        // Drop serde's line number from the message, because it is relative to the parsed text and
        // not to the file.
        let message = text.split(" at line ").next().unwrap_or_default();
        let line = line + error.line().saturating_sub(1);
        Self::new(line, format!("column {}: {message}", error.column()))
    }
}

/// A change of the number of nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct NodeCountChange {
    /// Milliseconds since the trace's start.
    pub at_ms: u64,
    /// The node count from this time on.
    pub nodes: u32,
}

/// The number of nodes over a window of time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Trace {
    /// Sorted by time, starting at 0. Consecutive entries have different node counts.
    changes: Vec<NodeCountChange>,
    /// Milliseconds from the start to the end of the window.
    end_ms: u64,
}

/// Statistics of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct TraceStatistics {
    /// The length of the trace in hours.
    pub hours: f64,
    /// The highest node count.
    #[serde(rename = "peak")]
    pub peak_nodes: u32,
    /// Mean number of nodes over time.
    #[serde(rename = "mean")]
    pub mean_nodes: f64,
    /// The fraction of the time without any node.
    #[serde(rename = "zero")]
    pub outage_fraction: f64,
    /// How often the node count fell.
    #[serde(rename = "drops")]
    pub shrink_events: usize,
    /// The total number of nodes lost.
    #[serde(rename = "lost")]
    pub nodes_lost: u64,
    /// How often the node count rose, not counting the start.
    #[serde(rename = "grows")]
    pub growth_events: usize,
}

impl Trace {
    /// Creates a trace from chronological changes, merging consecutive ones with the same node
    /// count.
    ///
    /// # Panics
    /// Panics unless the first change is at 0, the times strictly increase, and `end_ms` is after
    /// the last change. The parsers check this first and report the line.
    pub fn new(changes: impl IntoIterator<Item = NodeCountChange>, end_ms: u64) -> Self {
        let mut merged_changes: Vec<NodeCountChange> = Vec::new();
        let mut last_ms = None;
        for change in changes {
            assert!(
                last_ms.map_or(change.at_ms == 0, |last| change.at_ms > last),
                "changes must be in chronological order"
            );
            last_ms = Some(change.at_ms);
            if merged_changes.last().is_none_or(|previous| previous.nodes != change.nodes) {
                merged_changes.push(change);
            }
        }

        assert!(
            last_ms.is_some_and(|last| last < end_ms),
            "the trace must end after its last change"
        );
        Self { changes: merged_changes, end_ms }
    }

    /// Parses a trace in either format.
    ///
    /// # Errors
    /// Fails on malformed input, reporting the line, the value found and the value expected.
    pub fn parse(text: &str) -> Result<Self, TraceError> {
        // Some editors write a byte order mark.
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);

        let mut lines = text.lines().enumerate();
        let first_content = lines.find_map(|(index, line)| {
            let line = line.trim_start();
            let first_char = line.chars().next().filter(|&c| c != '#')?;
            Some((index + 1, first_char))
        });

        match first_content {
            Some((_, '{')) => skypilot::parse(text),
            Some((_, '[')) => parcae::parse(text),
            Some((line, other)) => Err(TraceError::new(
                line,
                format!(
                    "found `{other}`, expected `{{` of a SkyPilot trace (one object with \
                     metadata.gap_seconds and data) or `[` of a Parcae trace (one array per line)"
                ),
            )),
            None => Err(TraceError::new(1, "found nothing, expected a trace")),
        }
    }

    /// Returns the node count changes in chronological order. The first is at time 0.
    pub fn changes(&self) -> &[NodeCountChange] {
        &self.changes
    }

    /// Returns the length of the trace in milliseconds.
    pub fn end_ms(&self) -> u64 {
        self.end_ms
    }

    /// Returns `(start_ms, end_ms, nodes)` for each interval with a constant node count.
    pub fn intervals(&self) -> impl Iterator<Item = (u64, u64, u32)> + '_ {
        let ends = self.changes.iter().skip(1).map(|change| change.at_ms).chain([self.end_ms]);
        self.changes.iter().zip(ends).map(|(change, end)| (change.at_ms, end, change.nodes))
    }

    /// Returns a copy that is scaled down to a peak of at most `max_peak` nodes. Non-zero counts
    /// stay non-zero, but small drops may be rounded away.
    #[must_use]
    pub fn scaled_to(&self, max_peak: u32) -> Self {
        let peak = self.statistics().peak_nodes;
        if peak <= max_peak || peak == 0 {
            return self.clone();
        }

        let scaled_changes = self.changes.iter().map(|change| {
            let numerator = u64::from(change.nodes) * u64::from(max_peak);
            let rounded_count = (numerator + u64::from(peak) / 2) / u64::from(peak);
            let nodes = (rounded_count as u32).max(u32::from(change.nodes > 0));
            NodeCountChange { nodes, ..*change }
        });
        Self::new(scaled_changes, self.end_ms)
    }

    /// Computes the trace's summary statistics.
    pub fn statistics(&self) -> TraceStatistics {
        let mut node_ms = 0.0;
        let mut outage_ms = 0;
        let mut peak = 0;
        for (start, end, nodes) in self.intervals() {
            node_ms += (end - start) as f64 * f64::from(nodes);
            outage_ms += if nodes == 0 { end - start } else { 0 };
            peak = peak.max(nodes);
        }

        let pairs = || self.changes.iter().zip(self.changes.iter().skip(1));
        let losses = || pairs().filter(|(before, after)| after.nodes < before.nodes);
        let end = self.end_ms as f64;
        TraceStatistics {
            hours: end / 3.6e6,
            peak_nodes: peak,
            mean_nodes: node_ms / end,
            outage_fraction: outage_ms as f64 / end,
            shrink_events: losses().count(),
            nodes_lost: losses().map(|(before, after)| u64::from(before.nodes - after.nodes)).sum(),
            growth_events: pairs().filter(|(before, after)| after.nodes > before.nodes).count(),
        }
    }
}
