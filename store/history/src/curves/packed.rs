//! The binary format in which a coordinator sends curves. It preserves every bit of a value, and is
//! fast to parse.
//!
//! Each message has a one-letter tag, a length and a payload. Numbers are little-endian, and 8
//! bytes long except for a point's generation. A message can span frames. Readers skip unknown
//! tags.

use super::types::{Curve, CurveGap, CurvePoint, RunCurves};

/// The tag (1 byte) and the payload's length (8).
const HEADER_BYTES: usize = 9;
/// The step, time and value (8 bytes each), the generation (4) and the `is_replaced` flag (1).
const POINT_BYTES: usize = 29;

/// A message in the response to a curve query.
#[derive(Clone, Debug, PartialEq)]
pub enum CurveMessage {
    /// The next run, without its curves.
    Run(RunCurves),
    /// A curve of the most recent run.
    Curve(Curve),
    /// An additional gap in the most recent run.
    Gap(CurveGap),
}

impl CurveMessage {
    pub(super) fn pack(&self, output: &mut Vec<u8>) {
        let start = output.len();
        output.extend([0; HEADER_BYTES]);

        // Serializing strings and integers to memory cannot fail.
        output[start] = match self {
            Self::Run(run) => serde_json::to_writer(&mut *output, run).map_or(0, |()| b'R'),
            Self::Gap(gap) => serde_json::to_writer(&mut *output, gap).map_or(0, |()| b'G'),
            Self::Curve(curve) => {
                pack_curve(curve, output);
                b'C'
            }
        };

        let length = (output.len() - start - HEADER_BYTES) as u64;
        output[start + 1..start + HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
    }

    /// Applies this message to the runs received so far.
    pub fn add_to(self, runs: &mut Vec<RunCurves>) {
        match (self, runs.last_mut()) {
            (Self::Run(run), _) => runs.push(run),
            (Self::Curve(curve), Some(run)) => run.curves.push(curve),
            (Self::Gap(gap), Some(run)) => run.gaps.push(gap),
            (_, None) => {}
        }
    }
}

fn pack_curve(curve: &Curve, output: &mut Vec<u8>) {
    let (min, max) = curve.extremes.unwrap_or((f64::NAN, f64::NAN));
    let numbers = [
        curve.metric.len() as u64,
        curve.variant.len() as u64,
        curve.rank.into(),
        curve.has_steps.into(),
        curve.count,
        curve.non_finite_count,
        curve.replaced_count,
        curve.generation_count,
        min.to_bits(),
        max.to_bits(),
    ];
    numbers.iter().for_each(|number| output.extend_from_slice(&number.to_le_bytes()));
    output.extend_from_slice(curve.metric.as_bytes());
    output.extend_from_slice(curve.variant.as_bytes());

    output.reserve((curve.points.len() + 1) * POINT_BYTES);
    // `curve.last` is written first, followed by the selected points.
    for point in [curve.last.unwrap_or_default()].iter().chain(&curve.points) {
        // Only the final byte keeps this flag. The others are overwritten.
        let mut bytes = [point.is_replaced.into(); POINT_BYTES];
        bytes[..8].copy_from_slice(&point.step.to_le_bytes());
        bytes[8..16].copy_from_slice(&point.time_ms.to_le_bytes());
        bytes[16..24].copy_from_slice(&point.value.to_le_bytes());
        bytes[24..28].copy_from_slice(&point.generation.to_le_bytes());
        output.extend_from_slice(&bytes);
    }
}

fn take_bytes<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (head, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*head)
}

fn unpack_curve(mut bytes: &[u8]) -> Option<Curve> {
    let mut numbers = [0; 10];
    for number in &mut numbers {
        *number = u64::from_le_bytes(take_bytes(&mut bytes)?);
    }
    let [
        metric_length,
        variant_length,
        rank,
        has_steps,
        count,
        non_finite_count,
        replaced_count,
        generation_count,
        min,
        max,
    ] = numbers;

    let mut take_string = |length| {
        let text = bytes.split_off(..usize::try_from(length).ok()?)?;
        String::from_utf8(text.to_vec()).ok()
    };
    let metric = take_string(metric_length)?;
    let variant = take_string(variant_length)?;

    let take_point = |bytes: &mut &[u8]| {
        Some(CurvePoint {
            step: i64::from_le_bytes(take_bytes(bytes)?),
            time_ms: u64::from_le_bytes(take_bytes(bytes)?),
            value: f64::from_le_bytes(take_bytes(bytes)?),
            generation: u32::from_le_bytes(take_bytes(bytes)?),
            is_replaced: take_bytes(bytes)? != [0],
        })
    };
    let last_point = take_point(&mut bytes)?;
    let last = (count > 0).then_some(last_point);
    let mut points = Vec::with_capacity(bytes.len() / POINT_BYTES);
    while !bytes.is_empty() {
        points.push(take_point(&mut bytes)?);
    }

    let min = f64::from_bits(min);
    let max = f64::from_bits(max);
    Some(Curve {
        metric,
        variant,
        rank: rank.try_into().ok()?,
        has_steps: has_steps != 0,
        count,
        non_finite_count,
        replaced_count,
        generation_count,
        extremes: (min <= max).then_some((min, max)),
        last,
        points,
    })
}

/// Reassembles messages from a stream of frames.
#[derive(Debug, Default)]
pub struct MessageDecoder {
    buffer: Vec<u8>,
}

impl MessageDecoder {
    /// Returns the messages that this frame completes, or `None` if the data is malformed.
    pub fn push(&mut self, frame: &[u8]) -> Option<Vec<CurveMessage>> {
        self.buffer.extend_from_slice(frame);
        let mut rest = &self.buffer[..];
        let mut messages = Vec::new();
        while let Some(([tag, length @ ..], remaining)) = rest.split_first_chunk::<HEADER_BYTES>()
            && let Ok(length) = usize::try_from(u64::from_le_bytes(*length))
            && let Some((content, remaining)) = remaining.split_at_checked(length)
        {
            rest = remaining;
            messages.push(match tag {
                b'R' => CurveMessage::Run(serde_json::from_slice(content).ok()?),
                b'G' => CurveMessage::Gap(serde_json::from_slice(content).ok()?),
                b'C' => CurveMessage::Curve(unpack_curve(content)?),
                _ => continue,
            });
        }

        let consumed_bytes = self.buffer.len() - rest.len();
        self.buffer.drain(..consumed_bytes);
        Some(messages)
    }

    /// Returns whether no partial message is buffered.
    pub fn is_between_messages(&self) -> bool {
        self.buffer.is_empty()
    }
}
