//! The bytes in which a coordinator sends curves. They keep every bit of a value, and are quick to read.
//!
//! Each part has a letter, its length and its content. Numbers have 8 bytes and are little-endian. A part can continue in
//! the next frame. Readers skip parts whose letter they do not know.

use super::types::{Curve, Gap, Point, Run};

const HEAD_BYTES: usize = 9;
const POINT_BYTES: usize = 29;

/// A part of the answer to a selection.
#[derive(Clone, Debug, PartialEq)]
pub enum Part {
    /// The next run, without its curves.
    Run(Run),
    /// A curve of the last run.
    Curve(Curve),
    /// A further gap of the last run.
    Gap(Gap),
}

impl Part {
    pub(super) fn pack(&self, to: &mut Vec<u8>) {
        let start = to.len();
        to.extend([0; HEAD_BYTES]);
        // JSON of texts and whole numbers can always be written to memory.
        to[start] = match self {
            Self::Run(run) => serde_json::to_writer(&mut *to, run).map_or(0, |()| b'R'),
            Self::Gap(gap) => serde_json::to_writer(&mut *to, gap).map_or(0, |()| b'G'),
            Self::Curve(curve) => {
                pack_curve(curve, to);
                b'C'
            }
        };
        let length = (to.len() - start - HEAD_BYTES) as u64;
        to[start + 1..start + HEAD_BYTES].copy_from_slice(&length.to_le_bytes());
    }

    /// Adds it to the runs that were received before.
    pub fn add_to(self, runs: &mut Vec<Run>) {
        match (self, runs.last_mut()) {
            (Self::Run(run), _) => runs.push(run),
            (Self::Curve(curve), Some(run)) => run.curves.push(curve),
            (Self::Gap(gap), Some(run)) => run.gaps.push(gap),
            (_, None) => {}
        }
    }
}

fn pack_curve(curve: &Curve, to: &mut Vec<u8>) {
    let (min, max) = curve.extremes.unwrap_or((f64::NAN, f64::NAN));
    let numbers = [
        curve.metric.len() as u64,
        curve.variant.len() as u64,
        curve.rank.into(),
        curve.has_steps.into(),
        curve.count,
        curve.not_finite,
        curve.replaced,
        curve.generations,
        min.to_bits(),
        max.to_bits(),
    ];
    numbers.iter().for_each(|number| to.extend_from_slice(&number.to_le_bytes()));
    to.extend_from_slice(curve.metric.as_bytes());
    to.extend_from_slice(curve.variant.as_bytes());
    to.reserve((curve.points.len() + 1) * POINT_BYTES);
    for point in [curve.last.unwrap_or_default()].iter().chain(&curve.points) {
        let mut bytes = [point.is_replaced.into(); POINT_BYTES];
        bytes[..8].copy_from_slice(&point.step.to_le_bytes());
        bytes[8..16].copy_from_slice(&point.time_ms.to_le_bytes());
        bytes[16..24].copy_from_slice(&point.value.to_le_bytes());
        bytes[24..28].copy_from_slice(&point.generation.to_le_bytes());
        to.extend_from_slice(&bytes);
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (head, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*head)
}

fn unpack_curve(mut bytes: &[u8]) -> Option<Curve> {
    let mut numbers = [0; 10];
    for number in &mut numbers {
        *number = u64::from_le_bytes(take(&mut bytes)?);
    }
    let [metric, variant, rank, has_steps, count, not_finite, replaced, generations, min, max] =
        numbers;
    let mut text = |length| {
        let text = bytes.split_off(..usize::try_from(length).ok()?)?;
        String::from_utf8(text.to_vec()).ok()
    };
    let (metric, variant) = (text(metric)?, text(variant)?);
    let point = |bytes: &mut &[u8]| {
        Some(Point {
            step: i64::from_le_bytes(take(bytes)?),
            time_ms: u64::from_le_bytes(take(bytes)?),
            value: f64::from_le_bytes(take(bytes)?),
            generation: u32::from_le_bytes(take(bytes)?),
            is_replaced: take(bytes)? != [0],
        })
    };
    let last = Some(point(&mut bytes)?).filter(|_| count > 0);
    let mut points = Vec::with_capacity(bytes.len() / POINT_BYTES);
    while !bytes.is_empty() {
        points.push(point(&mut bytes)?);
    }
    let (min, max) = (f64::from_bits(min), f64::from_bits(max));
    Some(Curve {
        metric,
        variant,
        rank: rank.try_into().ok()?,
        has_steps: has_steps != 0,
        count,
        not_finite,
        replaced,
        generations,
        extremes: (min <= max).then_some((min, max)),
        last,
        points,
    })
}

/// Finds the parts in a stream of frames.
#[derive(Debug, Default)]
pub struct Unpacker {
    bytes: Vec<u8>,
}

impl Unpacker {
    /// The parts that are complete with this frame. `None`: the bytes are no parts.
    pub fn push(&mut self, frame: &[u8]) -> Option<Vec<Part>> {
        self.bytes.extend_from_slice(frame);
        let (mut rest, mut parts) = (&self.bytes[..], Vec::new());
        while let Some(([letter, length @ ..], after)) = rest.split_first_chunk::<HEAD_BYTES>()
            && let Ok(length) = usize::try_from(u64::from_le_bytes(*length))
            && let Some((content, after)) = after.split_at_checked(length)
        {
            rest = after;
            parts.push(match letter {
                b'R' => Part::Run(serde_json::from_slice(content).ok()?),
                b'G' => Part::Gap(serde_json::from_slice(content).ok()?),
                b'C' => Part::Curve(unpack_curve(content)?),
                _ => continue,
            });
        }
        let used = self.bytes.len() - rest.len();
        self.bytes.drain(..used);
        Some(parts)
    }

    /// Whether no part has been begun.
    pub fn is_between_parts(&self) -> bool {
        self.bytes.is_empty()
    }
}
