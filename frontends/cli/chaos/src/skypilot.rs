//! Reads and writes SkyPilot's spot traces, which record how many instances of one type were
//! available at each probe.
//!
//! A trace is one JSON object, as described at <https://github.com/skypilot-org/spot-traces>:
//! `{"metadata": {"gap_seconds": 300}, "data": [0, 3, 16]}`. Each number is the count at one probe
//! and holds until the next probe. `data` may also contain one such list per zone or node, in which
//! case the lists are summed. Other keys are ignored.

use std::fmt;

use serde::de::{Deserializer, Error, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Serialize};

use crate::trace::{MAX_NODES, MAX_TRACE_MS, NodeCountChange, Trace, TraceError};

#[derive(Deserialize)]
struct TraceFile {
    metadata: Metadata,
    data: NodeCounts,
}

#[derive(Deserialize)]
struct Metadata {
    gap_seconds: ProbeInterval,
}

/// Parses a trace in SkyPilot's format.
///
/// # Errors
/// Fails on malformed input, reporting the line, the value found and the value expected.
pub fn parse(text: &str) -> Result<Trace, TraceError> {
    // JSON has no comments. Replace them with empty lines, so that errors keep their line numbers.
    let without_comments: String = text
        .split_inclusive('\n')
        .map(|line| if line.trim_start().starts_with('#') { "\n" } else { line })
        .collect();
    let file: TraceFile = serde_json::from_str(&without_comments)
        .map_err(|error| TraceError::from_json_error(1, &error))?;
    let ProbeInterval(probe_interval_ms) = file.metadata.gap_seconds;
    let NodeCounts(counts) = file.data;

    let end_ms = (counts.len() as u64).saturating_mul(probe_interval_ms);
    if end_ms > MAX_TRACE_MS {
        let days = end_ms / 86_400_000;
        return Err(TraceError::new(
            1,
            format!("the trace has {days} days, expected at most ten years"),
        ));
    }

    let changes = counts
        .into_iter()
        .enumerate()
        .map(|(index, nodes)| NodeCountChange { at_ms: index as u64 * probe_interval_ms, nodes });
    Ok(Trace::new(changes, end_ms))
}

/// Formats evenly spaced node counts as a single-line SkyPilot trace.
pub fn format(gap_seconds: u32, counts: &[u32]) -> String {
    #[derive(Serialize)]
    struct Document<'a> {
        metadata: serde_json::Value,
        data: &'a [u32],
    }

    let metadata = serde_json::json!({ "gap_seconds": gap_seconds });
    let text = serde_json::to_string(&Document { metadata, data: counts });
    text.expect("numbers under fixed keys are always JSON") + "\n"
}

/// Milliseconds between two probes.
struct ProbeInterval(u64);

impl<'de> Deserialize<'de> for ProbeInterval {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let seconds = f64::deserialize(deserializer)?;
        let is_in_range = (0.001..=86_400.0).contains(&seconds);
        if !is_in_range {
            return Err(D::Error::invalid_value(
                Unexpected::Float(seconds),
                &"a gap of 0.001 to 86400 seconds",
            ));
        }

        Ok(Self((seconds * 1e3).round() as u64))
    }
}

/// The node count at each probe: the `data` field, with its rows summed.
struct NodeCounts(Vec<u32>);

impl<'de> Deserialize<'de> for NodeCounts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(NodeCountsVisitor)
    }
}

struct NodeCountsVisitor;

impl<'de> Visitor<'de> for NodeCountsVisitor {
    type Value = NodeCounts;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("`data` as a list of node counts, or of one such list per zone or node")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<NodeCounts, A::Error> {
        let mut sums: Vec<u32> = Vec::new();
        let mut row_count = 0;

        while let Some(item) = items.next_element::<DataElement>()? {
            match item {
                DataElement::Count(count) if row_count == 0 => sums.push(count),
                DataElement::Row(row) if row_count == 0 && sums.is_empty() => {
                    (sums, row_count) = (row, 1)
                }
                DataElement::Row(row) if row.len() == sums.len() && row_count > 0 => {
                    row_count += 1;
                    for (sum, count) in sums.iter_mut().zip(row) {
                        *sum = sum.saturating_add(count).min(MAX_NODES);
                    }
                }
                DataElement::Row(row) if row_count > 0 => {
                    let message = format!(
                        "list {} of `data` has {} probes, expected {} like the first list",
                        row_count + 1,
                        row.len(),
                        sums.len()
                    );
                    return Err(A::Error::custom(message));
                }
                _ => return Err(A::Error::custom("`data` mixes numbers and lists")),
            }
        }

        if sums.is_empty() {
            return Err(A::Error::custom("`data` is empty, expected at least one probe"));
        }
        Ok(NodeCounts(sums))
    }
}

/// An element of `data`: either one probe, or all probes of one zone or node.
enum DataElement {
    Count(u32),
    Row(Vec<u32>),
}

impl<'de> Deserialize<'de> for DataElement {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DataElementVisitor)
    }
}

struct DataElementVisitor;

impl<'de> Visitor<'de> for DataElementVisitor {
    type Value = DataElement;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a number of nodes, 0 to {MAX_NODES}")
    }

    fn visit_u64<E: Error>(self, count: u64) -> Result<DataElement, E> {
        let count = u32::try_from(count).ok().filter(|&count| count <= MAX_NODES);
        count
            .map(DataElement::Count)
            .ok_or_else(|| E::custom(format!("expected at most {MAX_NODES} nodes")))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<DataElement, A::Error> {
        let mut row = Vec::new();
        while let Some(item) = items.next_element::<DataElement>()? {
            match item {
                DataElement::Count(count) => row.push(count),
                DataElement::Row(_) => {
                    return Err(A::Error::custom("`data` has lists nested too deeply"));
                }
            }
        }
        Ok(DataElement::Row(row))
    }
}
